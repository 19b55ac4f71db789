//! The list of the files that the log should have. Without it, a file that was deleted or emptied
//! while the node was down could not be told from one that never existed.
//!
//! The list may lag behind the files, but never names more than they have: a file enters it after
//! it was synced, and leaves it before it is deleted.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use jabiru_host::fs;
use jabiru_util::folders::sync_name;
use parking_lot::Mutex;

use crate::log::state_file::{read_state_file, replace_state_file};

/// The name of the list, in the folder of the log.
const MANIFEST_FILE: &str = "files";

/// The name of each file, and the number of bytes that it has at least.
pub(super) type FileList = Vec<(String, u64)>;

/// The list on the disk.
#[derive(Debug)]
pub(super) struct Manifest {
    path: PathBuf,
    /// What the disk has; `None` if that is unknown. Locked while the list is written.
    saved: Mutex<Option<FileList>>,
}

impl Manifest {
    pub(super) fn new(folder: &Path) -> Self {
        Self { path: folder.join(MANIFEST_FILE), saved: Mutex::default() }
    }

    fn read(&self) -> io::Result<FileList> {
        let stored = read_state_file(&self.path)?.unwrap_or_default();
        Ok(postcard::from_bytes(&stored).unwrap_or_default())
    }

    /// Whether the disk has an intact list.
    pub(super) fn is_readable(&self) -> io::Result<bool> {
        Ok(read_state_file(&self.path)?.is_some())
    }

    /// How much of a file the saved list shows as synced.
    pub(super) fn synced_bytes(&self, path: &Path) -> io::Result<u64> {
        let listed = self.read()?.into_iter().find(|(name, _)| path.ends_with(name));
        Ok(listed.map_or(0, |(_, bytes)| bytes))
    }

    /// The files of the saved list that are missing or shorter than they were.
    pub(super) fn lost_files(&self) -> io::Result<Vec<PathBuf>> {
        // the list is replaced in one step, so an empty one was cut, probably with other files
        let is_cut = size_of_file(&self.path)? == Some(0);
        let mut lost = Vec::from_iter(is_cut.then(|| self.path.clone()));
        for (name, bytes) in self.read()? {
            let path = self.path.with_file_name(name);
            if size_of_file(&path)?.is_none_or(|size| size < bytes) {
                lost.push(path);
            }
        }
        Ok(lost)
    }

    /// Saves what `list` returns, unless the disk has it. If that fails, for example because the
    /// disk is full, the old list is deleted: it may name files that are about to go.
    pub(super) fn save(&self, list: impl FnOnce() -> FileList) -> io::Result<()> {
        let mut saved = self.saved.lock();
        let list = list();
        if saved.as_ref() == Some(&list) {
            return Ok(());
        }
        *saved = None;
        let encoded = postcard::to_vec(&list).map_err(io::Error::other)?;
        if replace_state_file(&self.path, &encoded).is_ok() {
            *saved = Some(list);
            return Ok(());
        }
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => sync_name(&self.path),
        }
    }

    /// The number of files in the saved list.
    pub(super) fn file_count(&self) -> Option<usize> {
        self.saved.lock().as_ref().map(Vec::len)
    }
}

/// The size of a file, or `None` if there is none.
pub(super) fn size_of_file(path: &Path) -> io::Result<Option<u64>> {
    match fs::metadata(path) {
        Ok(metadata) => Ok(Some(metadata.len())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn archive_log_list_of_files_keeps_its_format() {
        let folder = tempfile::tempdir().expect("a folder");
        let manifest = Manifest::new(folder.path());
        manifest.save(|| vec![("a.segment".into(), 300)]).expect("written");
        let mut wire_format = WireFormatTest::load("archive", "list of files");
        let content = read_state_file(&manifest.path).expect("readable").expect("a list");
        wire_format.check_encoding("one file", &content);
        wire_format.finish();
        assert_eq!(manifest.lost_files().expect("readable"), [folder.path().join("a.segment")]);
    }
}
