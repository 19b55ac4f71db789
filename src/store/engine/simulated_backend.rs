//! Lets redb use a file of a simulated host. Its own backend needs a file of the system.

use std::ops::Bound::{self, Included, Unbounded};
use std::os::unix::fs::FileExt;

use jabiru_host::fs::{File, TryLockError};
use redb::{BackendError, StorageBackend};

#[derive(Debug)]
pub(super) struct SimulatedBackend(pub(super) File);

impl StorageBackend for SimulatedBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_all_at(data, offset)?)
    }

    fn close(&self) -> Result<(), BackendError> {
        Ok(self.0.unlock()?)
    }

    /// redb locks the whole file if it cannot lock parts.
    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        if !matches!((start, end), (Unbounded | Included(0), Unbounded)) {
            return Err(BackendError::Unsupported);
        }
        match self.0.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }

    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(self.0.unlock()?)
    }
}
