//! Uploaded files in a bucket of a real S3 server.

use std::fs;
use std::process::{Command, Stdio};

use miniz_oxide::inflate::decompress_to_vec;
use rawzip::ZipArchive;

use crate::copies::{expect_files, log_in, replace, slot, stored, upload};
use crate::drain::run_command;
use crate::support::files::{get, put, send_request};
use crate::support::s3::{ACCESS_KEY_ID, BUCKET, S3Server, SECRET_KEY};
use crate::support::{JABIRU, Node, Nodes, STEP_TIME_MAX, deadline, free_port, tls, wait_for};

/// The most memory that a node has had, in MiB.
fn peak_memory(node: &Node) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", node.id())).expect("a process");
    let line = status.lines().find(|line| line.starts_with("VmHWM")).expect("a peak");
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<usize>().ok()).expect("KiB") >> 10
}

#[test]
fn files_pass_through_the_nodes_and_outlive_their_disks() {
    let Some(s3) = S3Server::start() else { return };
    let expired = format!("{:010x}{:032x}", 1_000_000_000, 1);
    s3.put(&expired, b"old");
    s3.put("of-someone-else", b"kept");
    let mut nodes = Nodes::start_with(2, &s3.section());
    wait_for("the expired file is deleted", || s3.objects() == ["of-someone-else"]);
    nodes.account("romeo", "secret");
    let mut uploads = upload(&nodes.list[0], "romeo", &[1, 1_000_000]);
    expect_files(&nodes.list[0], &uploads);
    let before = peak_memory(&nodes.list[0]);
    let large = upload(&nodes.list[0], "romeo", &[64 << 20]);
    expect_files(&nodes.list[0], &large);
    let growth = peak_memory(&nodes.list[0]) - before;
    assert!(growth < 48, "{growth} MiB of memory for a file of 64");
    assert_eq!(s3.objects().len(), 4);
    assert!(nodes.list.iter().all(|node| stored(node, "uploads").is_empty()));
    replace(&mut nodes.list[0]);
    nodes.wait_until_all_agree();
    assert!(nodes.list[0].jabiru(&["status"], "").contains("files in S3"));
    uploads.extend(upload(&nodes.list[1], "romeo", &[2]));
    let (url, video) = &uploads[1];
    for node in &nodes.list {
        expect_files(node, &uploads);
        assert_eq!(put(node, url, video), 409);
        let head = send_request(node, "HEAD", url, "", b"");
        assert_eq!((head.header("content-length"), head.body.len()), ("1000000", 0));
        assert_eq!(head.header("content-type"), "video/mp4");
        let part = send_request(node, "GET", url, "Range: bytes=300000-300002\r\n", b"");
        assert_eq!(part.header("content-range"), "bytes 300000-300002/1000000");
        assert_eq!((part.status(), &part.body[..]), (206, &video[300_000..300_003]));
    }
    let unused = slot(&mut log_in(&nodes.list[0], "romeo"), 5);
    assert_eq!(get(&nodes.list[0], &unused).status(), 404);
    nodes.list[1].jabiru(&["user", "remove", "romeo@localhost"], "");
    wait_for("the account's files are erased", || s3.objects() == ["of-someone-else"]);
    assert_eq!(get(&nodes.list[0], url).status(), 404);
}

#[test]
fn files_move_to_the_bucket_and_its_failure_is_not_a_missing_file() {
    let Some(mut s3) = S3Server::start() else { return };
    let mut nodes = Nodes::start_with(2, "[log]\nlevel = \"debug\"\n# bucket");
    nodes.account("romeo", "secret");
    let mut uploads = upload(&nodes.list[0], "romeo", &[1, 1_000, 6_000_000]);
    assert!(run_command(&nodes.list[0], &["store", "move"]).1.contains("[upload.s3]"));
    for node in &mut nodes.list {
        node.kill();
        node.configure("# bucket", &s3.section());
        node.start();
    }
    nodes.wait_until_all_agree();
    expect_files(&nodes.list[1], &uploads);
    assert!(s3.objects().is_empty());
    // a move that is interrupted continues
    let mut command = Command::new(JABIRU);
    command.args(["store", "move", "--socket", &nodes.list[0].socket()]);
    let mut moving = command.stdout(Stdio::piped()).spawn().expect("the command starts");
    let lines = deadline::lines(moving.stdout.take().expect("its output"));
    let first = lines.recv_timeout(STEP_TIME_MAX).expect("the progress");
    assert!(first.contains("file"), "{first}");
    nodes.list[0].kill();
    deadline::wait_for_exit(&mut moving);
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    let (code, printed) = run_command(&nodes.list[1], &["store", "move"]);
    assert!(code == 0 && printed.ends_with("all files are in the bucket\n"), "{printed}");
    assert_eq!(s3.objects().len(), 3);
    assert!(nodes.list.iter().all(|node| stored(node, "uploads").is_empty()));
    uploads.extend(upload(&nodes.list[0], "romeo", &[7]));
    expect_files(&nodes.list[1], &uploads);

    let node = &nodes.list[0];
    let url = slot(&mut log_in(node, "romeo"), 5);
    s3.kill();
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(get(node, &uploads[0].0).status(), 503));
        assert_eq!(put(node, &url, b"12345"), 503);
    });
    let (code, printed) = run_command(node, &["status"]);
    assert!(code == 1 && printed.contains("files cannot be stored"), "{printed}");
    assert!(nodes.list.iter().all(|node| !node.log().contains(SECRET_KEY)));
}

/// The uploads in the download of a person's data, sorted.
fn files_in(zip: &[u8]) -> Vec<Vec<u8>> {
    let archive = ZipArchive::from_slice(zip).expect("a ZIP file");
    let mut entries = archive.entries();
    let mut files = Vec::new();
    while let Some(entry) = entries.next_entry().expect("an entry") {
        if String::from_utf8_lossy(entry.file_path().as_ref()).starts_with("files/") {
            let stored = archive.get_entry(entry.wayfinder()).expect("its data");
            files.push(decompress_to_vec(stored.data()).expect("DEFLATE"));
        }
    }
    files.sort();
    files
}

#[test]
fn download_of_a_person_has_the_files_in_the_bucket_or_fails() {
    let Some(mut s3) = S3Server::start() else { return };
    let nodes = Nodes::start_with(1, &s3.section());
    let node = &nodes.list[0];
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    let uploads = upload(node, "romeo", &[1, 1_000_000]);
    upload(node, "juliet", &[2]);
    slot(&mut log_in(node, "romeo"), 5);
    assert!(stored(node, "uploads").is_empty());
    let path = nodes.folder.path().join("romeo.zip");
    let export = ["export", "--person", "romeo@localhost", "-o", path.to_str().expect("text")];
    node.jabiru(&export, "");
    let mut expected = Vec::from_iter(uploads.into_iter().map(|(_, content)| content));
    expected.sort();
    assert!(files_in(&fs::read(&path).expect("a file")) == expected);

    fs::remove_file(&path).expect("a file");
    s3.kill();
    let (code, printed) = run_command(node, &export);
    assert!(code != 0 && printed.contains("does not answer"), "{printed}");
    assert!(!path.exists());
}

#[test]
fn check_says_what_is_wrong_with_the_bucket() {
    let Some(s3) = S3Server::start() else { return };
    let nodes = Nodes::prepare(1, &s3.section());
    let path = nodes.list[0].folder.join("jabiru.toml");
    let config = fs::read_to_string(&path).expect("a configuration");
    let url = format!("\"http://127.0.0.1:{}/{BUCKET}\"", s3.port);
    let secure = format!("\"https://localhost:{}/{BUCKET}\"", s3.tls_port);
    let trusted = format!("{secure}\nca_file = {:?}", tls().join("ca.pem"));
    let closed = format!("\"http://127.0.0.1:{}/{BUCKET}\"", free_port());
    let id = format!("access_key_id = \"{ACCESS_KEY_ID}\"");
    fs::write(nodes.list[0].folder.join("wrong"), "wrong").expect("writable");
    for (from, to, expected) in [
        (&*url, &*url, "works"),
        (&url, &trusted, "works"),
        (&url, &secure, "certificate is refused"),
        (&url, &closed, "cannot be reached"),
        (&url, &url.replace(BUCKET, "missing"), "the bucket does not exist"),
        (&id, "access_key_id = \"stranger\"", "does not know access_key_id"),
        (&id, "", "needs access_key_id and secret_key_file"),
        ("secret_key_file = ", "secret_key_file = \"wrong\" # ", "secret_key_file is wrong"),
    ] {
        fs::write(&path, config.replace(from, to)).expect("writable");
        let mut check = Command::new(JABIRU);
        // without this variable, the authority of the tests is not one of the system's
        check.args(["check", "-c"]).arg(&path).env_remove("SSL_CERT_FILE");
        let output = deadline::output(&mut check, "");
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        assert!(printed.contains(expected) && !printed.contains(SECRET_KEY), "{to}: {printed}");
        assert_eq!(output.status.success(), expected == "works", "{to}: {printed}");
    }
    assert!(s3.objects().is_empty());
}
