//! Makes the names in a folder survive a loss of power. The sync of a file covers only its content.

use std::io::{self, ErrorKind};
use std::path::Path;

use jabiru_host::fs::{self, DirBuilder, File};

/// Waits until the disk has all names in `folder`.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(if folder.as_os_str().is_empty() { Path::new(".") } else { folder })?.sync_all()
}

/// Waits until the disk has the name of this file or folder. Does nothing if the folder around it
/// allows no sync: the parent of a mounted volume may be unreadable, or in a read-only image.
pub fn sync_name(path: &Path) -> io::Result<()> {
    use ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    path.parent().map_or(Ok(()), sync_folder).or_else(|error| match error.kind() {
        InvalidInput | PermissionDenied | ReadOnlyFilesystem | Unsupported => Ok(()),
        _ => Err(error),
    })
}

/// Creates `folder` and its parents with `mode`, where they are missing, and syncs their names.
pub fn create_synced_folder(folder: &Path, mode: u32) -> io::Result<()> {
    let missing_count = folder.ancestors().take_while(|path| !fs::exists(path)).count();
    DirBuilder::new().recursive(true).mode(mode).create(folder)?;
    // also a folder that exists: the process that created it may have died before the sync
    folder.ancestors().take(missing_count.max(1)).try_for_each(sync_name)
}
