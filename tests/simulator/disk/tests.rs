//! The faults of the disk.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt;
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, channel};

use jabiru_host::fs::File;

use super::*;
use crate::program::Program;
use crate::{now, simulated};

const SECOND: Duration = Duration::from_secs(1);

/// Starts `work` in a process that notices faults.
fn start<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
    let (sender, receiver) = channel();
    Process::new("node", Ipv4Addr::LOCALHOST.into()).spawn(move || drop(sender.send(work())));
    receiver
}

fn run<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    start(work).recv().unwrap()
}

fn sync(path: &str) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn overwrite(bytes: &[u8]) -> io::Result<()> {
    File::options().write(true).open("/tmp/a")?.write_all(bytes)
}

/// All states of /tmp that losses of power leave after `work`, which finds the file `a` with two
/// sectors of `0`. A state has each name, and the byte that fills each of its sectors.
fn states_after(work: fn() -> io::Result<()>) -> Vec<String> {
    let describe = |entry: fs::DirEntry| {
        let bytes = fs::read(entry.path()).unwrap_or_default();
        assert!(bytes.chunks(512).all(|sector| sector == [sector[0]; 512]));
        let sectors = String::from_iter(bytes.iter().step_by(512).map(|byte| char::from(*byte)));
        format!("{}={}", entry.file_name().display(), sectors.replace('\0', "_"))
    };
    let state = |_| {
        fs::remove_dir_all("/tmp").and_then(|()| fs::create_dir("/tmp")).unwrap();
        fs::write("/tmp/a", [b'0'; 1_024]).unwrap();
        run(work).unwrap();
        lose_power("/tmp");
        let mut files = Vec::from_iter(fs::read_dir("/tmp").unwrap().flatten().map(describe));
        files.sort();
        files.join(" ")
    };
    Vec::from_iter(BTreeSet::from_iter((0..200).map(state)))
}

#[test]
fn loss_of_power_tears_unsynced_content_at_sectors() {
    simulated!();
    assert_eq!(states_after(|| overwrite(&[b'1'; 1_024])), ["a=00", "a=01", "a=10", "a=11"]);
    assert_eq!(states_after(|| overwrite(&[b'1'; 1_024]).and(sync("/tmp/a"))), ["a=11"]);
    assert_eq!(states_after(|| overwrite(&[b'0'; 1_536])), ["a=00", "a=000", "a=00_"]);
    assert_eq!(states_after(|| fs::write("/tmp/a", "")), ["a=", "a=00"]);
}

#[test]
fn loss_of_power_may_leave_a_size_between_two_syncs() {
    simulated!();
    assert!(states_after(|| fs::write("/tmp/a", [b'1'; 1_024])).contains(&"a=".into()));
    let states = states_after(|| overwrite(&[b'1'; 5_120]));
    let sectors = BTreeSet::from_iter(states.iter().map(|state| state.len() - "a=".len()));
    assert_eq!(sectors, [2, 8, 10].into());
}

#[test]
fn names_need_the_sync_of_their_folder() {
    simulated!();
    fn create() -> io::Result<()> {
        fs::write("/tmp/b", [b'1'; 512])
    }
    fn replace() -> io::Result<()> {
        create().and(sync("/tmp/b")).and(fs::rename("/tmp/b", "/tmp/a"))
    }
    assert_eq!(states_after(replace), ["a=00", "a=00 b=1", "a=1"]);
    assert_eq!(states_after(|| replace().and(sync("/tmp"))), ["a=1"]);
    assert_eq!(states_after(|| create().and(sync("/tmp"))), ["a=00 b=", "a=00 b=1", "a=00 b=_"]);
    assert_eq!(states_after(|| fs::remove_file("/tmp/a")), ["", "a=00"]);
    assert_eq!(states_after(|| fs::create_dir("/tmp/b").and(sync("/tmp/b"))), ["a=00", "a=00 b="]);
    assert_eq!(states_after(|| create().map(|()| sync_all("/tmp"))), ["a=00 b=1"]);
}

#[test]
fn loss_of_power_spares_other_folders() {
    simulated!();
    run(|| fs::write("/tmp/ab", "unsynced")).unwrap();
    (0..20).for_each(|_| lose_power("/tmp/a"));
    assert_eq!(fs::read("/tmp/ab").unwrap(), b"unsynced");
}

#[test]
fn slow_sync_covers_only_what_came_before_it() {
    simulated!();
    set_sync_time("/tmp", 2 * SECOND);
    let states = states_after(|| {
        let begin = now();
        let synced = start(|| overwrite(&[b'1'; 1_024]).and(sync("/tmp/a")));
        thread::sleep(SECOND);
        overwrite(&[b'2'; 512]).and(synced.recv().unwrap())?;
        assert_eq!((now() - begin).as_secs(), 2);
        Ok(())
    });
    assert_eq!(states, ["a=11", "a=21"]);
}

#[test]
fn later_sync_does_not_make_up_for_a_failed_one() {
    simulated!();
    let states = states_after(|| {
        overwrite(&[b'1'; 1_024])?;
        fail_writes("/tmp", true);
        for result in [sync("/tmp/a"), overwrite(b"2"), fs::remove_file("/tmp/a")] {
            assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::EIO));
        }
        assert_eq!(fs::read("/tmp/a")?, [b'1'; 1_024]);
        fail_writes("/tmp", false);
        sync("/tmp/a")
    });
    assert_eq!(states, ["a=00"]);
}

#[test]
fn reads_fail_until_the_disk_is_mended() {
    simulated!();
    fail_reads("/tmp", true);
    run(|| fs::write("/tmp/a", "x")).unwrap();
    assert_eq!(run(|| fs::read("/tmp/a")).unwrap_err().raw_os_error(), Some(libc::EIO));
    fail_reads("/tmp", false);
    assert_eq!(run(|| fs::read("/tmp/a")).unwrap(), b"x");
}

#[test]
fn hanging_disk_holds_back_changes_and_syncs() {
    simulated!();
    hang("/tmp", true);
    fs::write("/tmp/a", "old").unwrap();
    let waiting = [start(|| overwrite(b"new")), start(|| sync("/tmp/a"))];
    assert!(waiting.iter().all(|result| result.recv_timeout(60 * SECOND).is_err()));
    assert_eq!(run(|| fs::write("/elsewhere", "").and(fs::read("/tmp/a"))).unwrap(), b"old");
    hang("/tmp", false);
    assert!(waiting.iter().all(|result| result.recv_timeout(SECOND).unwrap().is_ok()));
    assert_eq!(fs::read("/tmp/a").unwrap(), b"new");
}

#[test]
fn hanging_syncs_let_changes_pass() {
    simulated!();
    hang_syncs("/tmp", true);
    let synced = start(|| fs::write("/tmp/a", "new").and(sync("/tmp/a")));
    assert!(synced.recv_timeout(60 * SECOND).is_err());
    assert_eq!(fs::read("/tmp/a").unwrap(), b"new");
    hang_syncs("/tmp", false);
    synced.recv_timeout(SECOND).unwrap().unwrap();
}

#[test]
fn full_disk_takes_only_writes_that_have_their_space() {
    simulated!();
    set_capacity("/tmp", Some(3 * 4_096));
    let [mut reserved, mut filler] = ["/tmp/a", "/tmp/b"].map(|path| File::create(path).unwrap());
    reserved.reserve(4_000).unwrap();
    assert_eq!(filler.reserve(9_000).unwrap_err().kind(), ErrorKind::StorageFull);
    assert_eq!(filler.write(&[1; 9_000]).unwrap(), 8_192);
    assert_eq!(filler.write(&[1]).unwrap_err().kind(), ErrorKind::StorageFull);
    filler.write_all_at(&[2; 8_192], 0).unwrap();
    reserved.write_all(&[1; 4_000]).unwrap();
    fs::remove_file("/tmp/b").unwrap();
    assert_eq!(fs::space("/tmp").unwrap().free_bytes, 0, "it is still open");
    drop(filler);
    assert_eq!(fs::space("/tmp").unwrap(), Space { free_bytes: 8_192, used_bytes: 4_096 });
}

#[test]
fn killed_process_loses_its_locks_but_not_its_writes() {
    simulated!();
    let child = Program { folder: "/tmp".into(), ..Program::default() }.start(|| {
        let mut file = File::create("lock").unwrap();
        file.try_lock().unwrap();
        file.write_all(b"mine").unwrap();
        File::stdout().unwrap().write_all(b"locked").unwrap();
        thread::sleep(60 * SECOND);
        ExitCode::SUCCESS
    });
    assert_eq!((child.wait_within(SECOND), &*child.stdout()), (None, &b"locked"[..]));
    let file = File::open("/tmp/lock").unwrap();
    assert!(file.try_lock().is_err());
    child.kill();
    file.try_lock().unwrap();
    assert_eq!(io::read_to_string(file).unwrap(), "mine");
}
