//! Temporary folders and files, and files of the repository, on either host.

use std::path::{Path, PathBuf};

use jabiru_host::fs;

/// A folder that is removed with its contents when this is dropped.
#[derive(Debug)]
pub struct TempDir(PathBuf);

/// A file that is removed when this is dropped.
pub struct TempFile {
    path: PathBuf,
    _folder: TempDir,
}

/// Creates an empty folder.
pub fn tempdir() -> TempDir {
    let root = if jabiru_simulator::is_active() { "/tmp".into() } else { std::env::temp_dir() };
    TempDir::new_in(&root)
}

/// Creates an empty file that only its owner can read.
pub fn temp_file() -> TempFile {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempdir();
    let path = folder.path().join("file");
    fs::write(&path, "").expect("writable");
    fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).expect("our own file");
    TempFile { path, _folder: folder }
}

impl TempDir {
    pub fn new_in(parent: &Path) -> Self {
        let path = parent.join(format!(".tmp{:010x}", rand::random::<u64>() >> 24));
        fs::create_dir(&path).expect("a new folder");
        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // a process of a test that has failed may still write there
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl TempFile {
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// A folder that all tests share, also those of later runs. If it is missing, `create` makes it.
pub(super) fn made_once(name: &str, create: impl FnOnce(&Path)) -> PathBuf {
    let root = Path::new(if jabiru_simulator::is_active() {
        "/tmp"
    } else {
        concat!(env!("CARGO_MANIFEST_DIR"), "/target/tests")
    });
    let folder = root.join(name);
    if !fs::exists(&folder) {
        fs::create_dir_all(root).expect("writable");
        let temporary = TempDir::new_in(root);
        let created = temporary.path().join(name);
        create(&created);
        // if several processes create the files at the same time, all use those of the first
        let _ = fs::rename(&created, &folder);
    }
    folder
}

/// The path of a file or folder of the repository. A simulation gets a copy on its disk.
pub fn fixture(relative: impl AsRef<Path>) -> PathBuf {
    let real = Path::new(env!("CARGO_MANIFEST_DIR")).join(&relative);
    if !jabiru_simulator::is_active() {
        return real;
    }
    let copy = Path::new("/tmp/repository").join(&relative);
    if real.is_dir() {
        let entries = std::fs::read_dir(real).expect("readable");
        let mut names: Vec<_> = entries.map(|entry| entry.expect("readable").file_name()).collect();
        names.sort();
        for name in names {
            fixture(relative.as_ref().join(name));
        }
    } else {
        fs::create_dir_all(copy.parent().expect("a folder")).expect("writable");
        fs::write(&copy, std::fs::read(real).expect("readable")).expect("writable");
    }
    copy
}
