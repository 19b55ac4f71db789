//! Files and folders. An item with a name from `std::fs` or `Path` behaves as it does there.

pub mod asynchronous;
mod disk;
mod file;
mod folders;
mod metadata;

pub use std::fs::{Permissions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

#[cfg(feature = "simulated")]
pub use disk::install;
use disk::simulated;
pub use disk::{Disk, OpenFile};
pub use file::{File, OpenOptions};
pub use folders::{
    DirBuilder, DirEntry, ReadDir, create_dir, create_dir_all, read_dir, remove_dir, remove_dir_all,
};
pub use metadata::{
    FileType, Metadata, Space, exists, is_dir, is_file, metadata, space, try_exists,
};

/// The content of a file.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    if simulated().is_none() {
        return std::fs::read(path);
    }
    let mut content = Vec::new();
    File::open(path)?.read_to_end(&mut content)?;
    Ok(content)
}

/// The content of a file in UTF-8.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    match simulated() {
        Some(_) => io::read_to_string(File::open(path)?),
        None => std::fs::read_to_string(path),
    }
}

/// Creates a file, or replaces its content. Syncs nothing.
pub fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
    File::create(path)?.write_all(content.as_ref())
}

/// Copies the content and the permissions of a file, and returns its size.
pub fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
    match simulated() {
        Some(disk) => disk.copy(from.as_ref(), to.as_ref()),
        None => std::fs::copy(from, to),
    }
}

/// Moves a file or a folder, and replaces what is at `to`.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    match simulated() {
        Some(disk) => disk.rename(from.as_ref(), to.as_ref()),
        None => std::fs::rename(from, to),
    }
}

/// Gives a file a further name, which must be free.
pub fn hard_link(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    match simulated() {
        Some(disk) => disk.hard_link(from.as_ref(), to.as_ref()),
        None => std::fs::hard_link(from, to),
    }
}

/// Removes a name of a file. An open file stays usable.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    match simulated() {
        Some(disk) => disk.remove_file(path.as_ref()),
        None => std::fs::remove_file(path),
    }
}

/// Sets the mode of a file or a folder.
pub fn set_permissions(path: impl AsRef<Path>, permissions: Permissions) -> io::Result<()> {
    match simulated() {
        Some(disk) => disk.set_mode(path.as_ref(), permissions.mode()),
        None => std::fs::set_permissions(path, permissions),
    }
}

/// Sets the owner of a file or a folder. A simulated disk has no users.
pub fn chown(path: impl AsRef<Path>, user: Option<u32>, group: Option<u32>) -> io::Result<()> {
    match simulated() {
        Some(_) => Err(ErrorKind::Unsupported.into()),
        None => std::os::unix::fs::chown(path, user, group),
    }
}

/// The absolute path of something that exists, without `..` and symbolic links.
pub fn canonicalize(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    match simulated() {
        Some(disk) => disk.canonicalize(path.as_ref()),
        None => std::fs::canonicalize(path),
    }
}

/// Puts the working folder before a relative path.
pub fn absolute(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    if simulated().is_none() || path.as_ref().as_os_str().is_empty() {
        return std::path::absolute(path);
    }
    std::path::absolute(crate::process::current_dir()?.join(path))
}
