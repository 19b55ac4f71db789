//! Creates, lists and removes folders.

use std::ffi::OsString;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{io, vec};

use super::{Metadata, simulated};

/// How a folder is created.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are for a simulator; the methods describe them")]
pub struct DirBuilder {
    pub recursive: bool,
    pub mode: u32,
}

impl DirBuilder {
    /// For one folder, with the mode that the umask leaves.
    #[expect(clippy::new_without_default, reason = "as in `std`")]
    pub fn new() -> Self {
        Self { recursive: false, mode: 0o777 }
    }

    /// Creates missing parents too, and accepts a folder that exists.
    pub fn recursive(&mut self, recursive: bool) -> &mut Self {
        self.recursive = recursive;
        self
    }

    /// The mode of new folders, before the umask.
    pub fn mode(&mut self, mode: u32) -> &mut Self {
        self.mode = mode;
        self
    }

    /// Creates the folder.
    pub fn create(&self, path: impl AsRef<Path>) -> io::Result<()> {
        if let Some(disk) = simulated() {
            return disk.create_dir(path.as_ref(), self);
        }
        std::fs::DirBuilder::new().recursive(self.recursive).mode(self.mode).create(path)
    }
}

/// Creates a new folder.
pub fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    DirBuilder::new().create(path)
}

/// Creates a folder and its parents, where they are missing.
pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    DirBuilder::new().recursive(true).create(path)
}

/// Removes an empty folder.
pub fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    match simulated() {
        Some(disk) => disk.remove_dir(path.as_ref()),
        None => std::fs::remove_dir(path),
    }
}

/// Removes a folder with all that it contains.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    match simulated() {
        Some(disk) => disk.remove_dir_all(path.as_ref()),
        None => std::fs::remove_dir_all(path),
    }
}

/// Lists a folder, in any order.
pub fn read_dir(path: impl AsRef<Path>) -> io::Result<ReadDir> {
    let path = path.as_ref();
    Ok(ReadDir(match simulated() {
        Some(disk) => Listing::Simulated(path.to_owned(), disk.read_dir(path)?.into_iter()),
        None => Listing::Real(std::fs::read_dir(path)?),
    }))
}

/// The entries of a folder.
#[derive(Debug)]
pub struct ReadDir(Listing);

#[derive(Debug)]
enum Listing {
    Real(std::fs::ReadDir),
    Simulated(PathBuf, vec::IntoIter<OsString>),
}

impl Iterator for ReadDir {
    type Item = io::Result<DirEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        let entry = match &mut self.0 {
            Listing::Real(real) => real.next()?.map(Entry::Real),
            Listing::Simulated(folder, names) => Ok(Entry::Simulated(folder.join(names.next()?))),
        };
        Some(entry.map(DirEntry))
    }
}

/// An entry of a folder.
#[derive(Debug)]
pub struct DirEntry(Entry);

#[derive(Debug)]
enum Entry {
    Real(std::fs::DirEntry),
    Simulated(PathBuf),
}

impl DirEntry {
    /// The path of the folder, with this name.
    pub fn path(&self) -> PathBuf {
        match &self.0 {
            Entry::Real(real) => real.path(),
            Entry::Simulated(path) => path.clone(),
        }
    }

    /// Its name.
    pub fn file_name(&self) -> OsString {
        match &self.0 {
            Entry::Real(real) => real.file_name(),
            Entry::Simulated(path) => path.file_name().unwrap_or_default().to_owned(),
        }
    }

    /// Its properties. A symbolic link is not followed.
    pub fn metadata(&self) -> io::Result<Metadata> {
        match &self.0 {
            Entry::Real(real) => real.metadata().map(Metadata::from),
            Entry::Simulated(path) => super::metadata(path),
        }
    }
}
