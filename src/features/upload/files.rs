//! The uploaded files on this node's disk. File names begin with the time at which the slot was
//! granted. Incomplete files have other names, in a folder that is emptied at start.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jabiru_util::{info, warn};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::fs::{File, OpenOptions};
use tokio::io::AsyncWriteExt;
use tokio::task::spawn_blocking;

use crate::upload::file_records::{FileHasher, FileRecord};
use crate::upload::retention::Retention;
use crate::upload::slot::{FileId, FilePurpose};

/// The folder of incomplete files.
const PARTIAL_FOLDER: &str = "half";

/// Maximum number of uploads that may run at the same time for one slot. Further ones are refused.
const UPLOADS_PER_SLOT_MAX: u32 = 2;

/// Divisor for the share of the storage that is reserved for profile files, such as avatars. The
/// share is `bytes_max / PROFILE_SHARE`, where `bytes_max` is the limit for all files together. As
/// long as profile files fit into their share, none is removed to make room for files sent in
/// messages.
const PROFILE_SHARE: u64 = 4;

/// Maximum length of [`UploadFiles::displaced`]. Further files are taken for lost until they expire.
const DISPLACED_MAX: usize = 100_000;

#[derive(Debug)]
pub(super) struct UploadFiles {
    folder: PathBuf,
    retention: Retention,
    bytes_max: u64,
    /// Total size of all complete files, in bytes. Locked while files are removed, so that only one
    /// task at a time removes files.
    bytes: Mutex<u64>,
    /// Files whose uploads may still fail. They are not listed, so that no node copies them.
    unconfirmed: Mutex<Vec<FileId>>,
    /// Files that were removed to keep the limit, until the caller takes them.
    displaced: Mutex<Vec<FileId>>,
}

/// Some of a node's files with their sizes, in the order of their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileListing {
    pub(super) files: Vec<(FileId, u64)>,
    pub(super) is_last: bool,
    pub(super) room: StorageRoom,
}

/// What `[upload] bytes_max` lets a node take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StorageRoom {
    /// The size of the files that fit without the removal of others.
    pub(super) bytes: u64,
    /// When the slots of the oldest message file and the oldest profile file were granted.
    pub(super) oldest: [Option<u64>; 2],
}

/// Keeps a file out of the listings until it is dropped.
#[derive(Debug)]
pub(super) struct Unconfirmed<'a>(&'a UploadFiles, FileId);

impl FileListing {
    /// The file behind which the next listing begins, or `None` if this is the last.
    pub(super) fn next(&self) -> Option<FileId> {
        self.files.last().filter(|_| !self.is_last).map(|(file, _)| *file)
    }
}

impl StorageRoom {
    /// Whether the node has a file that it would remove before this one.
    pub(super) fn has_older_than(&self, file: FileId) -> bool {
        let [message, profile] = self.oldest;
        match file.purpose() {
            FilePurpose::Message => message.is_some_and(|oldest| oldest < file.granted_at()),
            // profile files have a share of their own
            FilePurpose::Profile => profile.is_none_or(|oldest| oldest < file.granted_at()),
        }
    }
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        let mut files = self.0.unconfirmed.lock();
        if let Some(at) = files.iter().position(|file| *file == self.1) {
            files.swap_remove(at);
        }
    }
}

/// A file that is being written. Dropping it removes the incomplete file.
#[derive(Debug)]
pub struct PartialFile {
    file: File,
    path: PathBuf,
    final_path: PathBuf,
    /// Whether it takes the place of a file with the same name.
    replaces: bool,
    hasher: FileHasher,
    /// Number of bytes written.
    pub bytes: u64,
}

impl PartialFile {
    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// The size and the checksum of what was written.
    pub(super) fn record(&self) -> FileRecord {
        self.hasher.record()
    }

    /// Opens what was written for reading.
    pub(super) async fn reopen(&mut self) -> io::Result<File> {
        self.file.flush().await?;
        File::open(&self.path).await
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// Fails on a disk error, which may have been caused by an earlier write.
    pub async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes += bytes.len() as u64;
        self.hasher.update(bytes);
        self.file.write_all(bytes).await
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // if this fails, the file is removed at the next start
        let _ = fs::remove_file(&self.path);
    }
}

impl UploadFiles {
    /// Opens `folder`, or creates it, and removes incomplete files. `bytes_max` limits
    /// the total size of the files.
    pub(super) fn new(folder: PathBuf, retention: Retention, bytes_max: u64) -> io::Result<Self> {
        match fs::remove_dir_all(folder.join(PARTIAL_FOLDER)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => fs::create_dir_all(folder.join(PARTIAL_FOLDER))?,
        }
        // an earlier version may have created the folder readable for all users
        if let Err(error) = fs::set_permissions(&folder, Permissions::from_mode(0o700)) {
            warn!(%error, folder = %folder.display(), "cannot restrict the folder's permissions: other users of this machine may read uploaded files");
        }
        let (bytes, unconfirmed, displaced) = Default::default();
        let files = Self { folder, retention, bytes_max, bytes, unconfirmed, displaced };
        files.remove_expired(0)?;
        Ok(files)
    }

    fn path(&self, file: FileId) -> PathBuf {
        self.folder.join(file.file_name())
    }

    /// Whether a further file of this size fits into the limit without the removal of others.
    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        let stored = *self.bytes.lock();
        stored.saturating_add(bytes) <= self.bytes_max
    }

    /// Opens a file, if this node has it.
    pub(super) async fn open(&self, file: FileId) -> Option<File> {
        match File::open(self.path(file)).await {
            Ok(file) => Some(file),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                warn!(%error, "cannot read an uploaded file");
                None
            }
        }
    }

    /// Like [`Self::open`], if the file has this size.
    pub(super) async fn open_whole(&self, file: FileId, bytes: u64) -> Option<File> {
        let file = self.open(file).await?;
        (file.metadata().await.ok()?.len() == bytes).then_some(file)
    }

    /// Lists at most `limit` files behind `after`. May block.
    pub(super) fn list(&self, after: FileId, limit: usize) -> io::Result<FileListing> {
        // the folder may have been deleted with all files
        DirBuilder::new().recursive(true).mode(0o700).create(self.folder.join(PARTIAL_FOLDER))?;
        let (mut found, mut room) = (Vec::new(), StorageRoom::default());
        for entry in fs::read_dir(&self.folder)? {
            let Some(file) = entry?.file_name().to_str().and_then(FileId::from_file_name) else {
                continue;
            };
            let oldest = &mut room.oldest[usize::from(file.purpose() == FilePurpose::Profile)];
            *oldest = Some(oldest.unwrap_or(u64::MAX).min(file.granted_at()));
            found.extend((file > after).then_some(file));
        }
        found.sort_unstable();
        let unconfirmed = self.unconfirmed.lock().clone();
        let confirmed = found.into_iter().filter(|file| !unconfirmed.contains(file));
        // a file may have been removed meanwhile, and an empty one is damaged
        let sized =
            confirmed.filter_map(|file| Some((file, fs::metadata(self.path(file)).ok()?.len())));
        let files: Vec<_> = sized.filter(|(_, bytes)| *bytes > 0).take(limit).collect();
        room.bytes = self.bytes_max.saturating_sub(*self.bytes.lock());
        Ok(FileListing { is_last: files.len() < limit, files, room })
    }

    pub(super) fn unconfirmed(&self, file: FileId) -> Unconfirmed<'_> {
        self.unconfirmed.lock().push(file);
        Unconfirmed(self, file)
    }

    /// The files that were removed to keep the limit since the last call.
    pub(super) fn take_displaced(&self) -> Vec<FileId> {
        std::mem::take(&mut self.displaced.lock())
    }

    /// Starts writing a file that takes the place of this node's copy, if it has one.
    pub(super) async fn begin_replacement(&self, file: FileId) -> io::Result<PartialFile> {
        let name = format!("{:032x}", rand::random::<u128>());
        let mut partial = self.create_partial(self.path(file), &name).await?;
        partial.replaces = true;
        Ok(partial)
    }

    /// Starts writing a copy of another node's file.
    ///
    /// # Errors
    /// Fails with `AlreadyExists` if this node already has the file. Also fails on disk errors.
    pub(super) async fn begin(&self, file: FileId) -> io::Result<PartialFile> {
        let final_path = self.path(file);
        if tokio::fs::try_exists(&final_path).await? {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.create_partial(final_path, &format!("{:032x}", rand::random::<u128>())).await
    }

    /// Starts writing a file that a client uploads. The client may start a second upload for the
    /// same slot while the first one hangs. A third one fails with `StorageFull`, to limit the disk
    /// space that one slot can reserve. Other errors are as for [`UploadFiles::begin`].
    pub(super) async fn begin_upload(&self, file: FileId) -> io::Result<PartialFile> {
        let final_path = self.path(file);
        if tokio::fs::try_exists(&final_path).await? {
            return Err(ErrorKind::AlreadyExists.into());
        }
        for attempt in 0..UPLOADS_PER_SLOT_MAX {
            let partial = self
                .create_partial(final_path.clone(), &format!("{}.{attempt}", file.file_name()))
                .await;
            match partial {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                partial => return partial,
            }
        }
        Err(ErrorKind::StorageFull.into())
    }

    async fn create_partial(&self, final_path: PathBuf, name: &str) -> io::Result<PartialFile> {
        let path = self.folder.join(PARTIAL_FOLDER).join(name);
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).await?;
        let hasher = FileHasher::default();
        Ok(PartialFile { file, path, final_path, replaces: false, hasher, bytes: 0 })
    }

    /// Syncs a complete file to the disk, then gives it its final name.
    ///
    /// # Errors
    /// Fails like [`UploadFiles::begin`]. In particular, if two tasks write the same file, the
    /// second to finish gets `AlreadyExists`. Fails with `StorageFull` if the limit on the total
    /// size of all files leaves no room for this file.
    pub(super) async fn finish(self: &Arc<Self>, mut partial: PartialFile) -> io::Result<()> {
        partial.file.flush().await?;
        partial.file.sync_all().await?;
        let files = Arc::clone(self);
        let linked = spawn_blocking(move || {
            match fs::metadata(&partial.final_path) {
                Ok(old) if partial.replaces => {
                    fs::rename(&partial.path, &partial.final_path)?;
                    files.subtract(old.len());
                }
                _ => fs::hard_link(&partial.path, &partial.final_path)?,
            }
            // on failure the file is removed, because it would block another upload to the same
            // slot
            files.keep(&partial).inspect_err(|_| remove(&partial.final_path))
        });
        linked.await?
    }

    /// Adds a completed file to the total size, and removes old files if the total exceeds the
    /// limit. Then syncs the folder, so that the file's final name survives a crash.
    fn keep(&self, file: &PartialFile) -> io::Result<()> {
        let bytes = {
            let mut bytes = self.bytes.lock();
            *bytes += file.bytes;
            *bytes
        };
        if bytes > self.bytes_max {
            self.remove_expired(0)?;
            if !fs::exists(&file.final_path)? {
                return Err(ErrorKind::StorageFull.into());
            }
        }
        fs::File::open(&self.folder)?.sync_all()
    }

    fn subtract(&self, removed: u64) {
        let mut bytes = self.bytes.lock();
        *bytes = bytes.saturating_sub(removed);
    }

    /// Removes a complete file, if this node has it. A failure is logged.
    pub(super) async fn remove(self: &Arc<Self>, file: FileId) {
        if let Err(error) = self.remove_checked(file).await {
            warn!(%error, "cannot remove an uploaded file");
        }
    }

    /// Like [`Self::remove`], and returns the failure.
    pub(super) async fn remove_checked(self: &Arc<Self>, file: FileId) -> io::Result<()> {
        let (files, path) = (Arc::clone(self), self.path(file));
        let remove = move || -> io::Result<()> {
            let bytes = fs::metadata(&path)?.len();
            fs::remove_file(&path).map(|()| files.subtract(bytes))
        };
        match spawn_blocking(remove).await? {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Removes the files that have expired at `now`, in seconds since 1970. If the remaining files
    /// exceed the limit on their total size, also removes the oldest files.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub(super) fn remove_expired(&self, now: u64) -> io::Result<()> {
        let mut bytes = self.bytes.lock();
        let (mut message_files, mut profile_files) = (Vec::new(), Vec::new());
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let file = entry.file_name().to_str().and_then(FileId::from_file_name);
            // the file may have been removed meanwhile
            let (Some(file), Ok(metadata)) = (file, entry.metadata()) else { continue };
            if self.retention.expires_at(file) < now {
                remove(&entry.path());
                continue;
            }
            let files = match file.purpose() {
                FilePurpose::Message => &mut message_files,
                FilePurpose::Profile => &mut profile_files,
            };
            files.push((file.granted_at(), metadata.len(), entry.path()));
        }
        // message files cannot displace all profile files, nor the reverse
        let message_bytes: u64 = message_files.iter().map(|(_, size, _)| size).sum();
        let profile_bytes_max =
            (self.bytes_max / PROFILE_SHARE).max(self.bytes_max.saturating_sub(message_bytes));
        let mut removed = Vec::new();
        let profile_bytes = remove_oldest(profile_files, profile_bytes_max, &mut removed);
        let message_bytes_max = self.bytes_max - profile_bytes;
        *bytes = profile_bytes + remove_oldest(message_files, message_bytes_max, &mut removed);
        let mut displaced = self.displaced.lock();
        displaced.extend(removed);
        displaced.truncate(DISPLACED_MAX);
        Ok(())
    }
}

/// Removes the oldest files until the rest fit into `bytes_max`, and returns the total size of the
/// remaining files. Each entry of `files` holds the time at which the file's slot was granted, the
/// file's size, and its path. A file that is larger than `bytes_max` by itself is always removed,
/// and does not cause the removal of other files. The removed files are added to `removed`.
fn remove_oldest(
    mut files: Vec<(u64, u64, PathBuf)>,
    bytes_max: u64,
    removed: &mut Vec<FileId>,
) -> u64 {
    files.sort_unstable_by(|left, right| right.cmp(left));
    let (mut kept_bytes, mut removed_count, mut is_full) = (0, 0, false);
    for (_, size, path) in files {
        is_full |= size <= bytes_max && kept_bytes + size > bytes_max;
        if size <= bytes_max && !is_full {
            kept_bytes += size;
            continue;
        }
        removed_count += 1;
        removed.extend(path.file_name().and_then(|name| FileId::from_file_name(name.to_str()?)));
        remove(&path);
    }
    if removed_count > 0 {
        info!(
            files = removed_count,
            "removed the oldest uploaded files: [upload] bytes_max was exceeded"
        );
    }
    kept_bytes
}

/// Removes a file, unless another task has removed it already.
fn remove(path: &Path) {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            warn!(%error, "cannot remove an uploaded file");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::unix_time::now_seconds;

    use super::*;
    use crate::upload::slot;

    const RETENTION: Retention = Retention { message_seconds: 1_000, profile_seconds: 9_000 };

    fn id(granted_at: u64, nonce: u32) -> FileId {
        slot::open(b"", &slot::seal(b"", granted_at, 1, "", nonce)).expect("a slot").file
    }

    async fn write(files: &Arc<UploadFiles>, file: FileId, bytes: &[u8]) -> io::Result<()> {
        let mut partial = files.begin(file).await?;
        partial.write(bytes).await?;
        files.finish(partial).await
    }

    fn count(folder: &Path) -> usize {
        fs::read_dir(folder).expect("a folder").count()
    }

    #[tokio::test]
    async fn oldest_uploads_are_removed_above_the_limit() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = UploadFiles::new(folder.path().into(), RETENTION, 10);
        let files = Arc::new(files.expect("writable"));
        let now = now_seconds();
        let [old, young, last] = [id(now - 10, 1), id(now, 1), id(now, 2)];
        write(&files, young, b"12345").await.expect("written");
        write(&files, old, b"12345").await.expect("written");
        assert!(files.open(old).await.is_some());
        write(&files, last, b"1").await.expect("written");
        assert!(files.open(old).await.is_none());
        assert!(files.open(young).await.is_some() && files.open(last).await.is_some());
        write(&files, id(now - 2_000, 1), b"1").await.expect("written");
        files.remove_expired(now).expect("readable");
        // two files, and the folder of incomplete ones
        assert_eq!(count(folder.path()), 3);
    }

    #[tokio::test]
    async fn files_of_profiles_stay_longer() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = UploadFiles::new(folder.path().into(), RETENTION, 20).expect("writable");
        let (files, now) = (Arc::new(files), now_seconds());
        let [expired, old, young] =
            [10_000, 8_000, 0].map(|age| id(FilePurpose::Profile.stamp(now - age), 1));
        for file in [expired, old, young] {
            write(&files, file, b"1234").await.expect("written");
        }
        files.remove_expired(now).expect("readable");
        assert!(files.open(expired).await.is_none() && files.open(old).await.is_some());
        // files of chats take up the rest
        let [first, last] = [10, 0].map(|age| id(now - age, 2));
        write(&files, first, b"12345678").await.expect("written");
        write(&files, last, b"12345678").await.expect("written");
        assert!(files.open(old).await.is_none() && files.open(young).await.is_some());
        assert!(files.open(first).await.is_some() && files.open(last).await.is_some());
    }

    #[tokio::test]
    async fn small_upload_does_not_outlive_a_later_one() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = UploadFiles::new(folder.path().into(), RETENTION, 10);
        let files = Arc::new(files.expect("writable"));
        let [first, second, third] = [20, 10, 0].map(|age| id(now_seconds() - age, 1));
        write(&files, first, b"1").await.expect("written");
        write(&files, second, b"12345").await.expect("written");
        write(&files, third, b"123456").await.expect("written");
        assert!(files.open(first).await.is_none() && files.open(second).await.is_none());
        assert!(files.open(third).await.is_some());
    }

    #[tokio::test]
    async fn upload_without_room_fails_and_displaces_no_others() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = UploadFiles::new(folder.path().into(), RETENTION, 20);
        let (files, now) = (Arc::new(files.expect("writable")), now_seconds());
        let [profile, message] = [id(FilePurpose::Profile.stamp(now), 1), id(now - 1, 2)];
        write(&files, profile, b"12345").await.expect("written");
        write(&files, message, b"1").await.expect("written");
        let error = write(&files, id(now, 3), &[0; 16]).await.expect_err("15 bytes are left");
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert!(files.open(profile).await.is_some() && files.open(message).await.is_some());
    }

    #[tokio::test]
    async fn upload_that_failed_can_be_repeated() {
        let folder = tempfile::tempdir().expect("a folder");
        let open = |name: &str, bytes_max| {
            let files = UploadFiles::new(folder.path().join(name), RETENTION, bytes_max);
            Arc::new(files.expect("writable"))
        };
        let (files, file) = (open("files", 10), id(now_seconds(), 1));
        // without its folder, the first cannot remove other files, and the second cannot sync
        for bytes_max in [0, 10] {
            let broken = open("broken", bytes_max);
            fs::remove_dir_all(&broken.folder).expect("ours");
            let mut partial = files.begin(file).await.expect("the slot is free");
            partial.write(b"1").await.expect("written");
            let error = broken.finish(partial).await.expect_err("there is no folder");
            assert_eq!(error.kind(), ErrorKind::NotFound);
        }
        write(&files, file, b"1").await.expect("written");
    }

    #[tokio::test]
    async fn uploaded_files_are_private_to_the_server() {
        let folder = tempfile::tempdir().expect("a folder");
        let folder = folder.path().join("uploads");
        // as an earlier version left it
        fs::create_dir(&folder).expect("writable");
        fs::set_permissions(&folder, Permissions::from_mode(0o755)).expect("ours");
        let files = UploadFiles::new(folder.clone(), RETENTION, 10).expect("writable");
        let file = id(now_seconds(), 1);
        let files = Arc::new(files);
        write(&files, file, b"1").await.expect("written");
        let mode = |path: &Path| fs::metadata(path).expect("there").permissions().mode() & 0o777;
        assert_eq!((mode(&folder), mode(&files.path(file))), (0o700, 0o600));
    }

    #[tokio::test]
    async fn slot_has_at_most_two_uploads_at_a_time() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = UploadFiles::new(folder.path().into(), RETENTION, 10);
        let (files, file) = (files.expect("writable"), id(now_seconds(), 1));
        let first = files.begin_upload(file).await.expect("the first");
        let _second = files.begin_upload(file).await.expect("the second");
        let third = files.begin_upload(file).await.expect_err("one too many");
        assert_eq!(third.kind(), ErrorKind::StorageFull);
        drop(first);
        assert!(files.begin_upload(file).await.is_ok());
    }

    #[tokio::test]
    async fn partial_upload_is_not_served() {
        let folder = tempfile::tempdir().expect("a folder");
        let open = || UploadFiles::new(folder.path().into(), RETENTION, 10);
        let files = Arc::new(open().expect("writable"));
        let file = id(now_seconds(), 1);
        let mut partial = files.begin(file).await.expect("a partial file");
        partial.write(b"1").await.expect("written");
        assert!(files.open(file).await.is_none());
        // another task was faster
        write(&files, file, b"2").await.expect("written");
        let error = files.finish(partial).await.expect_err("it is there");
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        let error = files.begin(file).await.expect_err("it is there");
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        assert_eq!(count(&folder.path().join(PARTIAL_FOLDER)), 0);
        // as a killed node leaves it
        std::mem::forget(files.begin(id(now_seconds(), 2)).await.expect("a partial file"));
        assert_eq!(count(&folder.path().join(PARTIAL_FOLDER)), 1);
        open().expect("readable");
        assert_eq!(count(&folder.path().join(PARTIAL_FOLDER)), 0);
        assert_eq!(count(folder.path()), 2);
    }
}
