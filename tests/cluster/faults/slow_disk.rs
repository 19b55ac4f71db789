//! A slow disk. A real node gets a library that replaces `fsync` and `fdatasync` (`LD_PRELOAD`).

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use jabiru_simulator::{disk, is_active};

use crate::support::Placement;
use crate::support::deadline::succeed;

/// Additional time of each sync, in microseconds.
const SYNC_DELAY_MICROS: u64 = 150_000;

/// The source of the library.
const SHIM: &str = "#define _GNU_SOURCE\n\
    #include <dlfcn.h>\n\
    #include <unistd.h>\n\
    static int slow(const char *name, int fd) {\n\
        int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);\n\
        if (access(BEGUN, F_OK) == 0) usleep(SLOW);\n\
        while (access(HANGING, F_OK) == 0) usleep(10000);\n\
        return real(fd);\n\
    }\n\
    int fsync(int fd) { return slow(\"fsync\", fd); }\n\
    int fdatasync(int fd) { return slow(\"fdatasync\", fd); }\n";

/// A disk that can be made slow.
pub struct SlowDisk {
    folder: PathBuf,
    marker_file: PathBuf,
}

impl SlowDisk {
    /// Makes all syncs wait, or lets them go on.
    pub fn set_hanging(&self, is_hanging: bool) {
        if is_active() {
            return disk::hang_syncs(&self.folder, is_hanging);
        }
        let file = self.marker_file.with_extension("hanging");
        let result = if is_hanging { std::fs::write(file, "") } else { std::fs::remove_file(file) };
        result.expect("writable");
    }

    /// Makes the disk slow.
    pub fn begin(&self) {
        if is_active() {
            return disk::set_sync_time(&self.folder, Duration::from_micros(SYNC_DELAY_MICROS));
        }
        std::fs::write(&self.marker_file, "").expect("writable");
    }
}

impl Placement {
    /// Prepares a slow disk for a node. It is slow only after [`SlowDisk::begin`]. A simulated
    /// one has all that is below `folder`.
    pub fn slow_disk(&mut self, folder: &Path) -> SlowDisk {
        let marker_file = folder.join("slow.begun");
        if is_active() {
            return SlowDisk { folder: folder.to_owned(), marker_file };
        }
        let (source, library) = (folder.join("slow.c"), folder.join("slow.so"));
        std::fs::write(&source, SHIM).expect("writable");
        let mut compiler = Command::new("cc");
        let compiler = compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source);
        compiler
            .arg(format!("-DSLOW={SYNC_DELAY_MICROS}"))
            .arg(format!("-DBEGUN=\"{}\"", marker_file.display()))
            .arg(format!("-DHANGING=\"{}\"", marker_file.with_extension("hanging").display()))
            .arg("-ldl");
        succeed(compiler, "");
        let library = library.display().to_string();
        self.set("LD_PRELOAD", &library);
        SlowDisk { folder: folder.to_owned(), marker_file }
    }
}
