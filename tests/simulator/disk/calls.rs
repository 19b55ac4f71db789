//! The calls that take paths, with the errors of Linux.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jabiru_host::fs::{self, DirBuilder, Disk, Metadata, OpenFile, OpenOptions, Space};

use super::open_file::{OpenInode, OutputPipe};
use super::tree::Inode;
use super::{DISK_BYTES, failure, resolve, state, writable_state};
use crate::{Process, random};

pub(super) struct SimulatedDisk;

impl Disk for SimulatedDisk {
    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<Arc<dyn OpenFile>> {
        let writes = options.write || options.append;
        let creates = options.create || options.create_new;
        let is_valid = if writes {
            !(options.append && options.truncate) || options.create_new
        } else {
            options.read && !creates && !options.truncate
        };
        if !is_valid {
            return Err(ErrorKind::InvalidInput.into());
        }
        let path = resolve(path);
        let is_change = creates && !fs::exists(&path);
        let mut state = if is_change { writable_state(&path)? } else { state() };
        let id = match state.tree.find(&path) {
            Ok(_) if options.create_new => return failure(libc::EEXIST),
            Ok(id) if writes && state.tree[&id].is_folder => return failure(libc::EISDIR),
            Err(_) if creates => state.tree.create(&path, false, options.mode.unwrap_or(0o666))?,
            found => found?,
        };
        let file = OpenInode::new(&mut state.tree, id, options);
        drop(state);
        if options.truncate {
            file.set_len(0)?;
        }
        Ok(Arc::new(file))
    }

    fn stdout(&self) -> io::Result<Arc<dyn OpenFile>> {
        Ok(Arc::new(OutputPipe(Process::current())))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let tree = &state().tree;
        Ok(tree.metadata(&tree.find(&resolve(path))?))
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let path = self.canonicalize(path)?;
        let state = state();
        let limited = state.limited_space(&path);
        Ok(limited.unwrap_or_else(|| state.space_below(Path::new("/"), DISK_BYTES)))
    }

    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        let path = resolve(path);
        state().tree.find(&path).map(|_| path)
    }

    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.open(path, OpenOptions::new().read(true))?.set_mode(mode)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<u64> {
        let metadata = self.metadata(from)?;
        if !metadata.is_file() {
            return Err(ErrorKind::InvalidInput.into());
        }
        fs::write(to, fs::read(from)?)?;
        self.set_mode(to, metadata.mode).map(|()| metadata.len)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let [from, to] = [from, to].map(resolve);
        let tree = &mut writable_state(&to)?.tree;
        let source = tree.place(&from)?;
        let target = tree.place(&to)?;
        let id = tree.find(&from)?;
        match tree.at(&target) {
            Some(old) if old == id => return Ok(()),
            _ if to.starts_with(&from) => return failure(libc::EINVAL),
            _ if from.starts_with(&to) => return failure(libc::ENOTEMPTY),
            Some(old) => check_removal(&tree[&old], tree[&id].is_folder)?,
            None => {}
        }
        tree.change(vec![(source, None), (target, Some(id))]);
        Ok(())
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let [from, to] = [from, to].map(resolve);
        let tree = &mut writable_state(&to)?.tree;
        let id = tree.find(&from)?;
        let target = tree.free_place(&to)?;
        if tree[&id].is_folder {
            return failure(libc::EPERM);
        }
        tree.change(vec![(target, Some(id))]);
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        remove(&self.canonicalize(path)?, false)
    }

    fn create_dir(&self, path: &Path, options: &DirBuilder) -> io::Result<()> {
        let path = resolve(path);
        let is_done = || options.recursive && (path.as_os_str().is_empty() || fs::is_dir(&path));
        if is_done() {
            return Ok(());
        }
        if let Some(parent) =
            path.parent().filter(|parent| options.recursive && !fs::exists(parent))
        {
            self.create_dir(parent, options)?;
        }
        let created = writable_state(&path)?.tree.create(&path, true, options.mode);
        // another thread may have been faster
        if is_done() { Ok(()) } else { created.map(drop) }
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let tree = &state().tree;
        let folder = &tree[&tree.find_folder(&resolve(path))?];
        let mut names = Vec::from_iter(folder.entries.keys().cloned());
        names.sort_by_cached_key(|_| random(0..u64::MAX));
        Ok(names)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        remove(&self.canonicalize(path)?, true)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        for entry in self.read_dir(path)?.into_iter().map(|name| path.join(name)) {
            let remove = if fs::is_dir(&entry) { Self::remove_dir_all } else { Self::remove_file };
            match remove(self, &entry) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => result?,
            }
        }
        self.remove_dir(path)
    }
}

fn remove(path: &Path, expects_folder: bool) -> io::Result<()> {
    let tree = &mut writable_state(path)?.tree;
    check_removal(&tree[&tree.find(path)?], expects_folder)?;
    tree.change(vec![(tree.place(path)?, None)]);
    Ok(())
}

fn check_removal(inode: &Inode, expects_folder: bool) -> io::Result<()> {
    match (inode.is_folder, expects_folder) {
        (true, false) => failure(libc::EISDIR),
        (false, true) => failure(libc::ENOTDIR),
        _ if !inode.entries.is_empty() => failure(libc::ENOTEMPTY),
        _ => Ok(()),
    }
}
