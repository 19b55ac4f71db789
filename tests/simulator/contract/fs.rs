//! Files: what both hosts do alike.

use std::fmt::Debug;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use jabiru_host::fs::{
    self, DirBuilder, File, OpenOptions, Permissions, TryLockError, asynchronous,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::{Run, enter, simulated};

macro_rules! on_both_hosts {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn real() {
                super::$name(tempfile::tempdir().unwrap().path()).unwrap();
            }

            #[test]
            fn simulated() {
                crate::simulated!();
                super::$name("/tmp".as_ref()).unwrap();
            }
        }
    )*};
}

on_both_hosts!(
    open_file_survives_rename_and_removal,
    lock_ends_with_its_last_handle,
    holes_take_no_space_and_reservations_do,
    modes_times_and_paths,
    tasks_write_and_read,
);

fn open_file_survives_rename_and_removal(folder: &Path) -> io::Result<()> {
    let [a, b] = ["a", "b"].map(|name| folder.join(name));
    fs::write(&b, "replaced")?;
    let replaced = File::open(&b)?;
    let mut file = File::options().read(true).write(true).create_new(true).open(&a)?;
    fs::rename(&a, &b)?;
    file.write_all(b"one")?;
    assert_eq!(fs::read_to_string(&b)?, "one");
    assert_eq!(fs::metadata(&b)?.ino(), file.metadata()?.ino());
    fs::remove_file(&b)?;
    File::open(folder)?.sync_all()?;
    file.try_clone()?.write_all(b" two")?;
    file.rewind()?;
    assert_eq!(io::read_to_string(file)?, "one two");
    assert_eq!(io::read_to_string(replaced)?, "replaced");
    assert_eq!(fs::read_dir(folder)?.count(), 0);
    Ok(())
}

fn lock_ends_with_its_last_handle(folder: &Path) -> io::Result<()> {
    let path = folder.join("lock");
    let first = File::create(&path)?;
    let second = File::open(&path)?;
    second.try_lock()?;
    second.unlock()?;
    first.try_lock()?;
    let clone = first.try_clone()?;
    drop(first);
    second.unlock()?;
    assert!(matches!(second.try_lock(), Err(TryLockError::WouldBlock)));
    drop(clone);
    // a process that another test is starting has a copy of each descriptor until its `exec`
    assert!((0..10_000).any(|_| {
        std::thread::sleep(Duration::from_millis(1));
        second.try_lock().is_ok()
    }));
    Ok(())
}

fn holes_take_no_space_and_reservations_do(folder: &Path) -> io::Result<()> {
    let sparse = File::create(folder.join("sparse"))?;
    sparse.set_len(1 << 30)?;
    sparse.write_all_at(b"x", 1 << 29)?;
    assert_eq!(sparse.metadata()?.len(), 1 << 30);
    assert!(sparse.metadata()?.blocks() * 512 < 1 << 24);
    let reserved = File::create(folder.join("reserved"))?;
    reserved.reserve(100_000)?;
    assert!(reserved.metadata()?.blocks() * 512 >= 100_000);
    let space = fs::space(folder)?;
    assert!(space.used_bytes >= 100_000 && space.free_bytes > 0);
    assert_eq!(outcome(fs::space(folder.join("missing"))), "NotFound");
    Ok(())
}

fn modes_times_and_paths(folder: &Path) -> io::Result<()> {
    let inner = folder.join("a/b");
    let path = inner.join("file");
    let mode = |path: &Path| fs::metadata(path).map(|metadata| metadata.permissions().mode());
    DirBuilder::new().recursive(true).mode(0o700).create(&inner)?;
    let mut file = File::options().write(true).create(true).mode(0o600).open(&path)?;
    assert_eq!([mode(&folder.join("a"))? & 0o777, mode(&path)?], [0o700, 0o100_600]);
    let before = file.metadata()?.modified()?;
    // the kernel's clock for files ticks at least every 10 ms
    std::thread::sleep(Duration::from_millis(30));
    file.write_all(&[0xff])?;
    assert!(file.metadata()?.modified()? > before);
    fs::set_permissions(&path, Permissions::from_mode(0o666))?;
    fs::copy(&path, inner.join("copy"))?;
    assert_eq!(mode(&inner.join("copy"))?, 0o100_666);
    assert!(fs::metadata(&inner)?.modified()? > before);
    assert_eq!(fs::canonicalize(inner.join("./../b/file"))?, fs::canonicalize(&path)?);
    assert_eq!(fs::absolute("x")?, jabiru_host::process::current_dir()?.join("x"));
    assert_eq!(outcome(fs::read_to_string(&path)), "InvalidData");
    assert_eq!(outcome(fs::write("", "")), "NotFound");
    assert_eq!(outcome(fs::write(folder.join("x".repeat(256)), "")), "InvalidFilename");
    Ok(())
}

fn tasks_write_and_read(folder: &Path) -> io::Result<()> {
    let path = folder.join("file");
    jabiru_host::runtime::current_thread().build()?.block_on(async {
        let mut options = OpenOptions::new();
        let mut file =
            asynchronous::File::open_with(options.write(true).create(true), &path).await?;
        file.blocking_reserve(10)?;
        file.write_all(b"0123456789").await?;
        file.flush().await?;
        file.sync_all().await?;
        let mut file = asynchronous::File::open(&path).await?;
        assert_eq!(file.metadata().await?.len(), 10);
        file.try_clone().await?.seek(SeekFrom::Start(2)).await?;
        let mut buffer = [0; 3];
        file.read_exact(&mut buffer).await?;
        assert_eq!(&buffer, b"234");
        assert_eq!(file.read_up_to(3).await?, b"567");
        assert_eq!((file.read(&mut buffer).await?, &buffer), (2, b"894"));
        assert_eq!(outcome(file.read_exact(&mut buffer).await), "UnexpectedEof");
        Ok(())
    })
}

#[test]
fn files_of_the_real_machine_are_absent() {
    simulated!();
    for path in ["/proc/self/status", "/etc/passwd", "Cargo.toml"] {
        assert_eq!(fs::read(path).unwrap_err().kind(), ErrorKind::NotFound);
    }
}

#[test]
fn random_calls_have_the_same_results_on_both_hosts() {
    if let Some(_simulation) = enter() {
        println!("\n{}", random_calls("/tmp".as_ref()).join("\n"));
        return;
    }
    let real = random_calls(tempfile::tempdir().unwrap().path());
    let output = Run::new(1).finish().output;
    let mut simulated = output.lines().filter(|line| line.starts_with("call "));
    for line in &real {
        assert_eq!(simulated.next(), Some(&**line));
    }
}

/// Makes the same calls each time, and describes each with its result.
fn random_calls(folder: &Path) -> Vec<String> {
    const NAMES: [&str; 7] = ["a", "b", "c", "a/a", "a/b", "b/a", "a/a/a"];
    let mut random = StdRng::seed_from_u64(1);
    let mut files = [(); 3].map(|()| File::create(folder.join("c")).unwrap());
    let digest = |bytes: &[u8]| {
        bytes.iter().fold(1_u32, |sum, byte| sum.wrapping_mul(31) ^ u32::from(*byte))
    };
    let call = |step: usize| {
        let names = [(); 2].map(|()| NAMES[random.random_range(0..NAMES.len())]);
        let [path, other] = names.map(|name| folder.join(name));
        let file = &mut files[random.random_range(0..3)];
        let offset = random.random_range(0..13_000);
        let mut bytes = vec![step as u8; random.random_range(1..9_000)];
        let kind = random.random_range(0..20);
        let result = match kind {
            0 => outcome(fs::create_dir(path)),
            1 => outcome(fs::create_dir_all(path)),
            2 => outcome(fs::remove_dir(path)),
            3 => outcome(fs::remove_dir_all(path)),
            4 => outcome(fs::remove_file(path)),
            5 => outcome(fs::rename(path, other)),
            6 => outcome(fs::hard_link(path, other)),
            7 => outcome(fs::write(path, bytes)),
            8 => outcome(fs::read(path).map(|bytes| digest(&bytes))),
            9 => outcome(fs::read_dir(path).map(Iterator::count)),
            10 => outcome(fs::metadata(path).map(|found| found.is_file().then_some(found.len()))),
            11 => outcome(file.write(&bytes)),
            12 => outcome(file.write_at(&bytes, offset)),
            13 => outcome(file.read(&mut bytes).map(|count| digest(&bytes[..count]))),
            14 => outcome(file.read_at(&mut bytes, offset).map(|count| digest(&bytes[..count]))),
            15 => outcome(file.set_len(offset)),
            16 => outcome(file.seek(SeekFrom::End(4_000 - offset as i64))),
            _ => {
                let [read, write, append, truncate, create, create_new] =
                    [0.8, 0.8, 0.2, 0.2, 0.5, 0.2].map(|chance| random.random_bool(chance));
                let options =
                    OpenOptions { read, write, append, truncate, create, create_new, mode: None };
                // positions in a folder differ between file systems
                outcome(options.open(&path).map(|opened| fs::is_file(path).then(|| *file = opened)))
            }
        };
        format!("call {step} of kind {kind} {names:?}: {result}")
    };
    (0..10_000).map(call).collect()
}

fn outcome(result: io::Result<impl Debug>) -> String {
    result.map_or_else(|error| format!("{:?}", error.kind()), |value| format!("{value:?}"))
}
