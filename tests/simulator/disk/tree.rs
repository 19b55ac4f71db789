//! Inodes and their names. A change of names is atomic, and reaches the disk with the sync of a
//! folder that it touches. Only changes of the same name reach it in order.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::ops::{Index, IndexMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use jabiru_host::fs::{FileType, Metadata};

use super::content::Content;
use super::{failure, is_test};
use crate::Process;

const UMASK: u32 = 0o022;
const NAME_BYTES_MAX: usize = 255;

/// The number of an inode, which is never used again. Each copy keeps the inode in memory.
pub(super) type InodeId = Arc<u64>;

pub(super) struct Inode {
    pub(super) is_folder: bool,
    pub(super) mode: u32,
    pub(super) modified: SystemTime,
    /// Its latest name, which decides what faults it has.
    pub(super) path: PathBuf,
    pub(super) content: Content,
    pub(super) entries: BTreeMap<OsString, InodeId>,
    synced_entries: BTreeMap<OsString, InodeId>,
    name_count: usize,
    /// Its open files, by their numbers.
    pub(super) openers: BTreeMap<u64, Opener>,
}

pub(super) struct Opener {
    pub(super) process: Process,
    pub(super) has_lock: bool,
}

/// A name in a folder, whether it is taken or not.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    folder: InodeId,
    name: OsString,
}

/// What one call has put at some places.
struct Change {
    number: u64,
    edits: Vec<(Place, Option<InodeId>)>,
}

pub(super) struct Tree {
    /// The time of the change that is being made.
    pub(super) now: SystemTime,
    root: InodeId,
    inodes: BTreeMap<InodeId, Inode>,
    /// The inodes without a name. An open file or a loss of power may still need them.
    orphans: BTreeSet<u64>,
    unsynced: Vec<Change>,
    last_number: u64,
}

impl Default for Tree {
    fn default() -> Self {
        let mut tree = Self {
            now: SystemTime::UNIX_EPOCH,
            root: InodeId::default(),
            inodes: BTreeMap::new(),
            orphans: BTreeSet::new(),
            unsynced: Vec::new(),
            last_number: 0,
        };
        tree.root = tree.new_inode(true, 0o777);
        tree.count_names();
        tree
    }
}

impl Index<&InodeId> for Tree {
    type Output = Inode;

    fn index(&self, id: &InodeId) -> &Inode {
        &self.inodes[id]
    }
}

impl IndexMut<&InodeId> for Tree {
    fn index_mut(&mut self, id: &InodeId) -> &mut Inode {
        self.inodes.get_mut(id).expect("an id keeps its inode")
    }
}

impl Tree {
    /// A number for an inode, an open file or a change, above all earlier ones.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn inodes_mut(&mut self) -> impl Iterator<Item = &mut Inode> {
        self.inodes.values_mut()
    }

    /// Fails unless the folder around `path` exists.
    pub(super) fn place(&self, path: &Path) -> io::Result<Place> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else {
            return failure(if path.has_root() { libc::EEXIST } else { libc::ENOENT });
        };
        let folder = self.find_folder(parent)?;
        if name.len() > NAME_BYTES_MAX {
            return failure(libc::ENAMETOOLONG);
        }
        Ok(Place { folder, name: name.to_owned() })
    }

    pub(super) fn free_place(&self, path: &Path) -> io::Result<Place> {
        let place = self.place(path)?;
        if self.at(&place).is_some() { failure(libc::EEXIST) } else { Ok(place) }
    }

    pub(super) fn at(&self, place: &Place) -> Option<InodeId> {
        self[&place.folder].entries.get(&place.name).cloned()
    }

    pub(super) fn find(&self, path: &Path) -> io::Result<InodeId> {
        if path.as_os_str() == "/" {
            return Ok(self.root.clone());
        }
        self.at(&self.place(path)?).map_or(failure(libc::ENOENT), Ok)
    }

    pub(super) fn find_folder(&self, path: &Path) -> io::Result<InodeId> {
        let id = self.find(path)?;
        if self[&id].is_folder { Ok(id) } else { failure(libc::ENOTDIR) }
    }

    pub(super) fn metadata(&self, id: &InodeId) -> Metadata {
        let inode = &self[id];
        Metadata {
            file_type: if inode.is_folder { FileType::Folder } else { FileType::File },
            len: inode.content.len(),
            blocks: inode.content.used_bytes() / 512,
            mode: inode.mode & 0o7777 | if inode.is_folder { libc::S_IFDIR } else { libc::S_IFREG },
            modified: Some(inode.modified),
            dev: 1,
            ino: **id,
        }
    }

    pub(super) fn used_bytes(&self, folder: &Path) -> u64 {
        let below = self.inodes.values().filter(|inode| inode.path.starts_with(folder));
        let used = below.filter(|inode| inode.name_count + inode.openers.len() > 0);
        used.map(|inode| inode.content.used_bytes()).sum()
    }

    pub(super) fn create(
        &mut self,
        path: &Path,
        is_folder: bool,
        mode: u32,
    ) -> io::Result<InodeId> {
        let place = self.free_place(path)?;
        let id = self.new_inode(is_folder, mode);
        self.change(vec![(place, Some(id.clone()))]);
        Ok(id)
    }

    fn new_inode(&mut self, is_folder: bool, mode: u32) -> InodeId {
        let id = InodeId::new(self.next_number());
        let inode = Inode {
            is_folder,
            mode: mode & !UMASK,
            modified: self.now,
            path: PathBuf::new(),
            content: Content::default(),
            entries: BTreeMap::new(),
            synced_entries: BTreeMap::new(),
            name_count: 0,
            openers: BTreeMap::new(),
        };
        self.inodes.insert(id.clone(), inode);
        id
    }

    /// Fills or frees some places in one step.
    pub(super) fn change(&mut self, edits: Vec<(Place, Option<InodeId>)>) {
        for (place, new) in &edits {
            self[&place.folder].modified = self.now;
            if let Some(old) = set_entry(&mut self[&place.folder].entries, place, new.clone()) {
                self[&old].name_count -= 1;
                if self[&old].name_count == 0 {
                    self.orphans.insert(*old);
                }
            }
            if let Some(new) = new {
                self[new].name_count += 1;
                self.orphans.remove(&**new);
                self.set_paths(new, self.path_of(place), &|_| {});
            }
        }
        let number = self.next_number();
        self.unsynced.push(Change { number, edits });
        if is_test() {
            self.sync_changes(|_, change| change.number == number);
        }
    }

    /// Syncs the changes of `folder` with numbers below `end`.
    pub(super) fn sync_folder(&mut self, folder: &InodeId, end: u64) {
        self.sync_changes(|_, change| {
            change.number < end && change.edits.iter().any(|(place, _)| place.folder == *folder)
        });
    }

    pub(super) fn sync_all(&mut self, folder: &Path) {
        self.sync_changes(|tree, change| tree.is_below(change, folder));
        for inode in self.inodes_mut().filter(|inode| inode.path.starts_with(folder)) {
            inode.content.sync();
        }
    }

    /// `is_kept` decides on each thing below `folder` that was not synced.
    pub(super) fn lose_power(&mut self, folder: &Path, is_kept: &dyn Fn() -> bool) {
        for inode in self.inodes_mut().filter(|inode| inode.path.starts_with(folder)) {
            inode.content.lose_power(is_kept);
        }
        self.sync_changes(|tree, change| tree.is_below(change, folder) && is_kept());
        for change in std::mem::take(&mut self.unsynced) {
            if !self.is_below(&change, folder) {
                self.unsynced.push(change);
                continue;
            }
            for (place, _) in change.edits {
                let Inode { entries, synced_entries, .. } = &mut self[&place.folder];
                set_entry(entries, &place, synced_entries.get(&place.name).cloned());
            }
        }
        self.count_names();
    }

    /// Syncs the chosen changes, and the earlier ones of the same places.
    fn sync_changes(&mut self, is_chosen: impl Fn(&Self, &Change) -> bool) {
        let mut synced = BTreeSet::new();
        for change in std::mem::take(&mut self.unsynced).into_iter().rev() {
            let is_needed = change.edits.iter().any(|(place, _)| synced.contains(place));
            if !is_needed && !is_chosen(self, &change) {
                self.unsynced.push(change);
                continue;
            }
            for (place, id) in change.edits {
                if synced.insert(place.clone()) {
                    set_entry(&mut self[&place.folder].synced_entries, &place, id);
                }
            }
        }
        self.unsynced.reverse();
        self.orphans.retain(|number| {
            let (id, _) = self.inodes.get_key_value(number).expect("only removed here");
            Arc::strong_count(id) > 1 || self.inodes.remove(number).is_none()
        });
    }

    fn is_below(&self, change: &Change, folder: &Path) -> bool {
        change.edits.iter().any(|(place, _)| self.path_of(place).starts_with(folder))
    }

    fn path_of(&self, place: &Place) -> PathBuf {
        self[&place.folder].path.join(&place.name)
    }

    fn count_names(&mut self) {
        self.inodes_mut().for_each(|inode| inode.name_count = 0);
        self.set_paths(&self.root.clone(), "/".into(), &|inode| inode.name_count += 1);
        let orphans = self.inodes.iter().filter(|(_, inode)| inode.name_count == 0);
        self.orphans = orphans.map(|(id, _)| **id).collect();
    }

    /// Notes the paths of an inode and of all below it, and calls `on_name` for each.
    fn set_paths(&mut self, id: &InodeId, path: PathBuf, on_name: &dyn Fn(&mut Inode)) {
        for (name, entry) in self[id].entries.clone() {
            self.set_paths(&entry, path.join(name), on_name);
        }
        self[id].path = path;
        on_name(&mut self[id]);
    }
}

/// Returns what was there.
fn set_entry(
    entries: &mut BTreeMap<OsString, InodeId>,
    place: &Place,
    id: Option<InodeId>,
) -> Option<InodeId> {
    match id {
        Some(id) => entries.insert(place.name.clone(), id),
        None => entries.remove(&place.name),
    }
}
