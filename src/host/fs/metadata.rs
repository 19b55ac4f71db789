//! What the system knows about a file and about its disk.

use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::SystemTime;

use super::{Permissions, simulated};

/// What a path leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileType {
    /// A regular file.
    File,
    /// A folder.
    Folder,
    /// A pipe, a socket or a device, for example.
    Other,
}

/// The properties of a file or a folder.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are for a simulator; the methods describe them")]
pub struct Metadata {
    pub file_type: FileType,
    pub len: u64,
    pub blocks: u64,
    pub mode: u32,
    pub modified: Option<SystemTime>,
    pub dev: u64,
    pub ino: u64,
}

impl Metadata {
    /// Whether it is a regular file.
    pub fn is_file(&self) -> bool {
        self.file_type == FileType::File
    }

    /// Whether it is a folder.
    pub fn is_dir(&self) -> bool {
        self.file_type == FileType::Folder
    }

    /// Its size in bytes.
    #[expect(clippy::len_without_is_empty, reason = "as in `std`")]
    pub fn len(&self) -> u64 {
        self.len
    }

    /// The space that it takes, in units of 512 bytes.
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Its mode.
    pub fn permissions(&self) -> Permissions {
        Permissions::from_mode(self.mode)
    }

    /// The time of the last change of its content.
    pub fn modified(&self) -> io::Result<SystemTime> {
        self.modified.ok_or_else(|| ErrorKind::InvalidData.into())
    }

    /// The number of its file system.
    pub fn dev(&self) -> u64 {
        self.dev
    }

    /// Its number in that file system.
    pub fn ino(&self) -> u64 {
        self.ino
    }
}

impl From<std::fs::Metadata> for Metadata {
    fn from(real: std::fs::Metadata) -> Self {
        let file_type = match real.file_type() {
            kind if kind.is_file() => FileType::File,
            kind if kind.is_dir() => FileType::Folder,
            _ => FileType::Other,
        };
        Self {
            file_type,
            len: real.len(),
            blocks: real.blocks(),
            mode: real.mode(),
            modified: real.modified().ok(),
            dev: real.dev(),
            ino: real.ino(),
        }
    }
}

/// The properties of what `path` leads to.
pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    match simulated() {
        Some(disk) => disk.metadata(path.as_ref()),
        None => std::fs::metadata(path).map(Metadata::from),
    }
}

/// Whether `path` leads to something. Fails if that is unknown.
pub fn try_exists(path: impl AsRef<Path>) -> io::Result<bool> {
    match metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result.map(|_| true),
    }
}

/// Whether `path` is known to lead to something, like `Path::exists`.
pub fn exists(path: impl AsRef<Path>) -> bool {
    metadata(path).is_ok()
}

/// Whether `path` is known to lead to a regular file.
pub fn is_file(path: impl AsRef<Path>) -> bool {
    metadata(path).is_ok_and(|metadata| metadata.is_file())
}

/// Whether `path` is known to lead to a folder.
pub fn is_dir(path: impl AsRef<Path>) -> bool {
    metadata(path).is_ok_and(|metadata| metadata.is_dir())
}

/// The space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// What a process without privileges can still use.
    pub free_bytes: u64,
    /// What its files take.
    pub used_bytes: u64,
}

/// The space of the file system that contains `path`.
pub fn space(path: impl AsRef<Path>) -> io::Result<Space> {
    if let Some(disk) = simulated() {
        return disk.space(path.as_ref());
    }
    let disk = rustix::fs::statvfs(path.as_ref())?;
    Ok(Space {
        free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        used_bytes: disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize),
    })
}
