//! Open files.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use self::Handle::{Real, Simulated};
use super::{Metadata, OpenFile, Permissions, TryLockError, simulated};

/// How a file is opened.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs, reason = "the fields are for a simulator; the methods describe them")]
pub struct OpenOptions {
    pub read: bool,
    pub write: bool,
    pub append: bool,
    pub truncate: bool,
    pub create: bool,
    pub create_new: bool,
    pub mode: Option<u32>,
}

impl OpenOptions {
    /// Options that allow nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Allows reading.
    pub fn read(&mut self, read: bool) -> &mut Self {
        self.read = read;
        self
    }

    /// Allows writing.
    pub fn write(&mut self, write: bool) -> &mut Self {
        self.write = write;
        self
    }

    /// Allows writing, always at the end.
    pub fn append(&mut self, append: bool) -> &mut Self {
        self.append = append;
        self
    }

    /// Empties the file.
    pub fn truncate(&mut self, truncate: bool) -> &mut Self {
        self.truncate = truncate;
        self
    }

    /// Creates the file if it is missing.
    pub fn create(&mut self, create: bool) -> &mut Self {
        self.create = create;
        self
    }

    /// Creates the file, and fails if it exists.
    pub fn create_new(&mut self, create_new: bool) -> &mut Self {
        self.create_new = create_new;
        self
    }

    /// The mode of a new file, before the umask.
    pub fn mode(&mut self, mode: u32) -> &mut Self {
        self.mode = Some(mode);
        self
    }

    /// Opens the file.
    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.open_path(path.as_ref())
    }

    fn open_path(&self, path: &Path) -> io::Result<File> {
        if let Some(disk) = simulated() {
            return Ok(File(Simulated(disk.open(path, self)?)));
        }
        let mut real = std::fs::OpenOptions::new();
        real.read(self.read).write(self.write).append(self.append).truncate(self.truncate);
        real.create(self.create).create_new(self.create_new).mode(self.mode.unwrap_or(0o666));
        real.open(path).map(File::from)
    }
}

/// An open file or folder.
#[derive(Debug)]
pub struct File(Handle);

#[derive(Debug)]
enum Handle {
    Real(std::fs::File),
    Simulated(Arc<dyn OpenFile>),
}

impl File {
    /// Opens a file or a folder for reading.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::options().read(true).open(path)
    }

    /// Creates or empties a file, and opens it for writing.
    pub fn create(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::options().write(true).create(true).truncate(true).open(path)
    }

    /// Standard output, as a file that can be passed to another process.
    pub fn stdout() -> io::Result<Self> {
        match simulated() {
            Some(disk) => Ok(Self(Simulated(disk.stdout()?))),
            None => crate::process::stdout().descriptor().map(Self::from),
        }
    }

    /// Options that allow nothing.
    pub fn options() -> OpenOptions {
        OpenOptions::new()
    }

    /// The file of the system, for a library that needs one. A simulated file comes back.
    pub fn into_std(self) -> Result<std::fs::File, Self> {
        match self.0 {
            Real(real) => Ok(real),
            Simulated(_) => Err(self),
        }
    }

    /// Another handle with the same position and the same lock.
    pub fn try_clone(&self) -> io::Result<Self> {
        match &self.0 {
            Real(real) => real.try_clone().map(Self::from),
            Simulated(file) => Ok(Self(Simulated(Arc::clone(file)))),
        }
    }

    /// Its properties.
    pub fn metadata(&self) -> io::Result<Metadata> {
        match &self.0 {
            Real(real) => real.metadata().map(Metadata::from),
            Simulated(file) => file.metadata(),
        }
    }

    /// Sets its mode.
    pub fn set_permissions(&self, permissions: Permissions) -> io::Result<()> {
        match &self.0 {
            Real(real) => real.set_permissions(permissions),
            Simulated(file) => file.set_mode(permissions.mode()),
        }
    }

    /// Cuts it, or extends it with zeros that take no space.
    pub fn set_len(&self, bytes: u64) -> io::Result<()> {
        match &self.0 {
            Real(real) => real.set_len(bytes),
            Simulated(file) => file.set_len(bytes),
        }
    }

    /// Allocates the space for an empty file that will get exactly `bytes`. On some systems it has
    /// that size at once. Its position stays.
    pub fn reserve(&self, bytes: u64) -> io::Result<()> {
        match &self.0 {
            Real(real) => reserve(real.as_fd(), bytes),
            Simulated(file) => file.reserve(bytes),
        }
    }

    /// Waits until the disk has its content and properties. Its name needs a sync of the folder.
    pub fn sync_all(&self) -> io::Result<()> {
        match &self.0 {
            Real(real) => real.sync_all(),
            Simulated(file) => file.sync(),
        }
    }

    /// Waits until the disk has its content and size.
    pub fn sync_data(&self) -> io::Result<()> {
        match &self.0 {
            Real(real) => real.sync_data(),
            Simulated(file) => file.sync(),
        }
    }

    /// Takes its exclusive, advisory lock, until it is closed.
    pub fn try_lock(&self) -> Result<(), TryLockError> {
        match &self.0 {
            Real(real) => real.try_lock(),
            Simulated(file) => file.try_lock(),
        }
    }

    /// Releases the lock, if this handle has it.
    pub fn unlock(&self) -> io::Result<()> {
        match &self.0 {
            Real(real) => real.unlock(),
            Simulated(file) => file.unlock(),
        }
    }
}

pub(super) fn reserve(file: BorrowedFd<'_>, bytes: u64) -> io::Result<()> {
    if bytes == 0 {
        return Ok(());
    }
    #[cfg(target_os = "linux")]
    if !crate::is_portable() {
        use rustix::fs::{FallocateFlags, fallocate};
        return Ok(fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes)?);
    }
    reserve_portably(file, bytes)
}

fn reserve_portably(file: BorrowedFd<'_>, bytes: u64) -> io::Result<()> {
    let zeros = vec![0; 1 << 16];
    let mut offset = 0;
    while offset < bytes {
        let length = (bytes - offset).min(zeros.len() as u64) as usize;
        offset += rustix::io::pwrite(file, &zeros[..length], offset)? as u64;
    }
    Ok(())
}

impl From<std::fs::File> for File {
    fn from(real: std::fs::File) -> Self {
        Self(Real(real))
    }
}

impl From<OwnedFd> for File {
    fn from(descriptor: OwnedFd) -> Self {
        Self(Real(descriptor.into()))
    }
}

impl AsFd for File {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.0 {
            Real(real) => real.as_fd(),
            Simulated(_) => panic!("a simulated file has no descriptor"),
        }
    }
}

impl FileExt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        match &self.0 {
            Real(real) => real.read_at(buffer, offset),
            Simulated(file) => file.read(buffer, Some(offset)),
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        match &self.0 {
            Real(real) => real.write_at(bytes, offset),
            Simulated(file) => file.write(bytes, Some(offset)),
        }
    }
}

macro_rules! stream {
    ($type:ty) => {
        impl Read for $type {
            fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
                match &self.0 {
                    Real(real) => Read::read(&mut &*real, buffer),
                    Simulated(file) => file.read(buffer, None),
                }
            }
        }

        impl Write for $type {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                match &self.0 {
                    Real(real) => Write::write(&mut &*real, bytes),
                    Simulated(file) => file.write(bytes, None),
                }
            }

            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }

        impl Seek for $type {
            fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
                match &self.0 {
                    Real(real) => Seek::seek(&mut &*real, to),
                    Simulated(file) => file.seek(to),
                }
            }
        }
    };
}

stream!(File);
stream!(&File);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portable_reservation_takes_space_and_keeps_the_position() {
        let path = std::env::temp_dir().join(format!("jabiru-{:x}", rand::random::<u64>()));
        let mut file = File::options().write(true).create_new(true).open(&path).unwrap();
        std::fs::remove_file(path).unwrap();
        reserve_portably(file.as_fd(), 200_001).unwrap();
        assert!(file.metadata().unwrap().blocks() * 512 >= 200_001);
        file.write_all(&vec![1; 200_001]).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 200_001);
    }
}
