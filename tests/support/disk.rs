//! A small file system in memory, for tests with a full disk. The real one needs root.

use std::path::{Path, PathBuf};
use std::process::Command;

use jabiru_host::fs;

use super::deadline::output;

/// The folder at which it is mounted.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts it at a folder, which is created if necessary. `size` is in MiB, as in `8m`.
    /// `None`: the test is skipped.
    #[track_caller]
    pub fn mount(at: &Path, size: &str) -> Option<Self> {
        fs::create_dir_all(at).expect("writable");
        if jabiru_simulator::is_active() {
            let mebibytes = size.strip_suffix('m').and_then(|number| number.parse::<u64>().ok());
            jabiru_simulator::disk::set_capacity(at, Some(mebibytes.expect("a size") << 20));
            return Some(Self(at.to_owned()));
        }
        let size = format!("size={size},mode=700");
        let mut mount = Command::new("mount");
        let mount = mount.args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(at);
        if !output(mount, "").status.success() {
            super::skip("this machine does not allow mounting a file system");
            return None;
        }
        Some(Self(at.to_owned()))
    }

    fn filler(&self) -> PathBuf {
        self.0.join("ballast")
    }

    /// Fills it completely.
    pub fn fill(&self) {
        use std::io::Write;
        let mut filler = fs::File::create(self.filler()).expect("writable");
        while filler.write_all(&[0; 4096]).is_ok() {}
    }

    /// Frees the space again.
    pub fn free_space(&self) {
        fs::remove_file(self.filler()).expect("`fill` was called");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if jabiru_simulator::is_active() {
            jabiru_simulator::disk::set_capacity(&self.0, None);
            return;
        }
        // lazily: a node of a test that failed may still have files there
        output(Command::new("umount").arg("-l").arg(&self.0), "");
    }
}
