//! Keeps the sessions that rooms await from silent nodes in a file, because all members may be down at the
//! same time. It is no table: the records hold only for this side of a split, which may reach no database.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use jabiru_host::fs;
use jabiru_host::thread::spawn_blocking;
use jabiru_store::log::state_file::{read_state_file, replace_state_file};
use jabiru_util::warn;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::service::MucService;
use crate::service::awaited::Inheritance;

/// The file in the data directory. It exists only while it has records. Another format gets another name.
const FILE_NAME: &str = "occupants-1";

/// Pause after a write, so that the records of many rooms share the next one. Unmeasured default.
const WRITE_PAUSE: Duration = Duration::from_millis(500);

/// What the previous process of this node has left in `data_dir`.
pub(super) fn read_awaited(data_dir: &Path) -> Inheritance {
    let path = data_dir.join(FILE_NAME);
    let stored: io::Result<Inheritance> = match read_state_file(&path) {
        Ok(None) if !fs::exists(&path) => Ok(Inheritance::default()),
        Ok(content) => content
            .and_then(|content| postcard::from_bytes(&content).ok())
            .ok_or_else(|| io::Error::other("the file is damaged")),
        Err(error) => Err(error),
    };
    let mut stored = stored.unwrap_or_else(|error| {
        warn!(%error, path = %path.display(), "cannot read a file: occupants of rooms who are cut off may have to enter again");
        Inheritance::default()
    });
    stored.assign_revisions();
    for (_, record) in &mut stored.records {
        record.revision.is_from_disk = true;
    }
    stored
}

fn write_awaited(path: &Path, mut awaited: Inheritance) -> io::Result<()> {
    if awaited.records.is_empty() {
        return if fs::exists(path) { fs::remove_file(path) } else { Ok(()) };
    }
    awaited.times = Some(BTreeMap::new());
    for (_, record) in &mut awaited.records {
        record.outlast_members();
    }
    let content = postcard::to_stdvec(&awaited).expect("it has only fields that postcard knows");
    replace_state_file(path, &content)
}

impl MucService {
    /// Writes the file after each of the `changes`, until the service ends. The disk may hang, so nothing
    /// waits for it.
    pub(super) async fn keep_awaited(this: Weak<Self>, mut changes: watch::Receiver<()>) {
        let mut may_have_file = true;
        let mut has_failed = false;
        loop {
            let Some(service) = this.upgrade() else { return };
            let path = service.modules.data_dir.join(FILE_NAME);
            let awaited = service.answer_heir(());
            drop(service);
            let has_records = !awaited.records.is_empty();
            if has_records || may_have_file {
                let result = spawn_blocking(move || write_awaited(&path, awaited)).await;
                if let (Ok(Err(error)), false) = (&result, has_failed) {
                    warn!(%error, "cannot note which occupants rooms await from silent nodes: after a restart, they may have to enter again");
                }
                has_failed = !matches!(result, Ok(Ok(())));
                may_have_file = has_records || has_failed;
            }
            if may_have_file {
                sleep(WRITE_PAUSE).await;
            }
            if !has_failed && changes.changed().await.is_err() {
                return;
            }
        }
    }
}
