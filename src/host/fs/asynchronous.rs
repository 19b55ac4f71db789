//! Files for tasks, like those of Tokio: each call runs on a thread that may block.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::Path;

use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

use self::Handle::{Real, Simulated};
use super::{Metadata, OpenOptions};
use crate::thread::spawn_blocking;

/// Runs blocking calls, such as the functions of [`fs`](super).
pub async fn unblock<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}

async fn with_file<T: Send + 'static>(
    file: &super::File,
    work: impl FnOnce(&mut super::File) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let mut file = file.try_clone()?;
    unblock(move || work(&mut file)).await
}

/// An open file.
#[derive(Debug)]
pub struct File(Handle);

#[derive(Debug)]
enum Handle {
    Real(tokio::fs::File),
    Simulated(super::File),
}

impl From<super::File> for File {
    fn from(file: super::File) -> Self {
        Self(file.into_std().map_or_else(Simulated, |real| Real(real.into())))
    }
}

impl File {
    /// Opens a file for reading.
    pub async fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::open_with(OpenOptions::new().read(true), path.as_ref()).await
    }

    /// Opens a file with these options.
    pub async fn open_with(options: &OpenOptions, path: &Path) -> io::Result<Self> {
        let options = options.clone();
        let path = path.to_owned();
        unblock(move || options.open(path)).await.map(Self::from)
    }

    /// Another handle with the same position.
    pub async fn try_clone(&self) -> io::Result<Self> {
        match &self.0 {
            Real(real) => Ok(Self(Real(real.try_clone().await?))),
            Simulated(file) => file.try_clone().map(Self::from),
        }
    }

    /// Its properties.
    pub async fn metadata(&self) -> io::Result<Metadata> {
        match &self.0 {
            Real(real) => real.metadata().await.map(Metadata::from),
            Simulated(file) => with_file(file, |file| file.metadata()).await,
        }
    }

    /// Sets the position, and returns it.
    pub async fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        match &mut self.0 {
            Real(real) => real.seek(to).await,
            Simulated(file) => file.seek(to),
        }
    }

    /// Reads some bytes, and returns their number: 0 at the end.
    pub async fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Real(real) => real.read(buffer).await,
            Simulated(_) => Read::read(&mut &*self.read_up_to(buffer.len() as u64).await?, buffer),
        }
    }

    /// Reads `bytes_max` bytes, or fewer at the end.
    pub async fn read_up_to(&mut self, bytes_max: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match &mut self.0 {
            Real(real) => real.take(bytes_max).read_to_end(&mut bytes).await.map(|_| bytes),
            Simulated(file) => {
                with_file(file, move |file| {
                    file.take(bytes_max).read_to_end(&mut bytes).map(|_| bytes)
                })
                .await
            }
        }
    }

    /// Fills `buffer`.
    pub async fn read_exact(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        match &mut self.0 {
            Real(real) => real.read_exact(buffer).await.map(drop),
            Simulated(file) => {
                let mut bytes = buffer.to_vec();
                let read = with_file(file, |file| file.read_exact(&mut bytes).map(|()| bytes));
                buffer.copy_from_slice(&read.await?);
                Ok(())
            }
        }
    }

    /// Writes all bytes. A later write or [`Self::flush`] may report its failure.
    pub async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.0 {
            Real(real) => real.write_all(bytes).await,
            Simulated(file) => {
                let bytes = bytes.to_vec();
                with_file(file, move |file| file.write_all(&bytes)).await
            }
        }
    }

    /// Waits until the system has all that was written.
    pub async fn flush(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Real(real) => real.flush().await,
            Simulated(file) => file.flush(),
        }
    }

    /// Waits until the disk has it.
    pub async fn sync_all(&self) -> io::Result<()> {
        match &self.0 {
            Real(real) => real.sync_all().await,
            Simulated(file) => with_file(file, |file| file.sync_all()).await,
        }
    }

    /// See [`super::File::reserve`]. Blocks the calling thread.
    pub fn blocking_reserve(&self, bytes: u64) -> io::Result<()> {
        match &self.0 {
            Real(real) => super::file::reserve(real.as_fd(), bytes),
            Simulated(file) => file.reserve(bytes),
        }
    }
}
