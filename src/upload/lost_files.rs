//! The recorded files that no member has intact. Finding them takes a scrub or a search of all records,
//! so a node keeps the list in a file until they are back or an operator accepts the loss.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use jabiru_host::thread::spawn_blocking;
use jabiru_store::log::state_file::{read_state_file, replace_state_file};
use jabiru_util::warn;
use parking_lot::Mutex;

use crate::slot::FileId;

/// The file beside the folder of uploads. Another format gets another name.
const FILE_NAME: &str = "lost-files-1";

/// See the top of this file.
#[derive(Debug)]
pub(super) struct LostFiles {
    path: PathBuf,
    files: Mutex<BTreeSet<FileId>>,
    /// What the disk has. Locked while the list is written.
    saved: tokio::sync::Mutex<BTreeSet<FileId>>,
}

impl LostFiles {
    /// Reads the list for the files in `folder`. If that fails, the next scrub finds them again.
    pub(super) fn open(folder: &Path) -> Self {
        let path = folder.with_file_name(FILE_NAME);
        let content = read_state_file(&path).ok().flatten().unwrap_or_default();
        let files: BTreeSet<FileId> = postcard::from_bytes(&content).unwrap_or_default();
        Self { path, saved: tokio::sync::Mutex::new(files.clone()), files: Mutex::new(files) }
    }

    pub(super) fn count(&self) -> usize {
        self.files.lock().len()
    }

    pub(super) fn list(&self) -> BTreeSet<FileId> {
        self.files.lock().clone()
    }

    pub(super) fn insert(&self, file: FileId) {
        self.files.lock().insert(file);
    }

    pub(super) fn replace(&self, files: BTreeSet<FileId>) {
        *self.files.lock() = files;
    }

    /// Writes the list if it has changed.
    pub(super) async fn save(&self) {
        let mut saved = self.saved.lock().await;
        let files = self.list();
        if files == *saved {
            return;
        }
        let (path, content) = (self.path.clone(), encode(&files));
        match spawn_blocking(move || replace_state_file(&path, &content)).await {
            Ok(Ok(())) => *saved = files,
            Ok(Err(error)) => warn!(%error, "cannot note which uploaded files are lost"),
            // a panic, which has been logged, or the end of the process
            Err(_) => {}
        }
    }
}

fn encode(files: &BTreeSet<FileId>) -> Vec<u8> {
    postcard::to_vec(files).expect("postcard can encode all fields")
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn list_of_lost_uploads_keeps_its_format() {
        let mut wire_format = WireFormatTest::load("upload", "lost files");
        let file = FileId::from_file_name(&format!("{:010x}{:032x}", 300, 7)).expect("a name");
        wire_format.check_encoding("one file", &encode(&BTreeSet::from([file])));
        wire_format.finish();
    }
}
