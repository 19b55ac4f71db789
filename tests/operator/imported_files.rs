//! Files that were uploaded to another server (`jabiru import-files`).

use std::path::Path;

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::run_command;
use crate::support::files::{get, put};
use crate::support::{DOMAIN, Nodes, tempdir};

/// ejabberd's folder of `romeo@localhost`, and two random parts as it makes them.
const USER: &str = "681e712f6c8536009a88f2e971a6c239c4aaba87";
const RANDOM: [&str; 2] =
    ["zKq0Vf4mXb7LrT2sYw9NcH1dGe6PaU3jBo8iE5tM", "Wd3Hn8Qa1Zx6Cv0Bm5Lk9Jg2Fs7Ry4TpUe1IoA3s"];

fn write(folder: &Path, path: &str, content: &[u8]) {
    let path = folder.join(path);
    fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
    fs::write(path, content).expect("writable");
}

fn import(nodes: &Nodes, folder: &Path, flags: &[&str]) -> (i32, String) {
    let (socket, folder) = (nodes.list[0].socket(), folder.to_str().expect("text"));
    run_command(&[&["import-files", "--socket", &socket, folder][..], flags].concat(), "")
}

#[test]
fn links_of_imported_files_work_at_every_node() {
    simulated!();
    let mut nodes = Nodes::start(3);
    nodes.account("romeo", "pw");
    let old = tempdir();
    let picture: Vec<u8> = (0..600_000_u32).map(|number| (number % 251) as u8).collect();
    write(old.path(), &format!("upload/{USER}/{}/Bälkon.JPG", RANDOM[0]), &picture);
    write(old.path(), &format!("upload/{USER}/{}/page.html", RANDOM[1]), b"<script/>");
    write(old.path(), "share/http_file_share/x7Gq%2dw1%5fTz0Lm4Ne8Rb2Ya6K.bin", b"voice");
    let list = format!(
        "item({{ [\"key\"] = \"x7Gq-w1_Tz0Lm4Ne8Rb2Ya6K\"; [\"with\"] = \"romeo@{DOMAIN}\";\n\
         [\"attr\"] = {{ [\"content-type\"] = \"audio/ogg\"; }}; }});\n"
    );
    write(old.path(), "share/uploads.list", list.as_bytes());
    let (ejabberd, prosody) = (old.path().join("upload"), old.path().join("share/http_file_share"));
    let link = format!("https://old/upload/{USER}/{}/B%c3%a4lkon.JPG", RANDOM[0]);

    let counts = |text: &str| (0, format!("files: {text} here already, 0 left out\n"));
    assert_eq!(
        import(&nodes, &ejabberd, &["--dry-run"]),
        counts("2 read, 2 would be taken over, 0")
    );
    assert_eq!(get(&nodes.list[0], &link).status(), 404);
    assert_eq!(import(&nodes, &ejabberd, &[]), counts("2 read, 2 taken over, 0"));
    assert_eq!(import(&nodes, &prosody, &[]), counts("1 read, 1 taken over, 0"));
    assert_eq!(import(&nodes, &ejabberd, &[]), counts("2 read, 0 taken over, 2"));
    nodes.wait_until_all_agree();
    nodes.list[0].kill();

    for node in &nodes.list[1..] {
        let answer = get(node, &link);
        assert_eq!((answer.status(), answer.header("content-type")), (200, "image/jpeg"));
        assert!(answer.body == picture);
        let answer = get(node, "https://old/file_share/x7Gq-w1_Tz0Lm4Ne8Rb2Ya6K/any%20name.ogg");
        assert_eq!((&answer.body[..], answer.header("content-type")), (&b"voice"[..], "audio/ogg"));
        let answer = get(node, &format!("https://old/a/b/{USER}/{}/page.html", RANDOM[1]));
        assert_eq!((answer.status(), answer.header("content-disposition")), (200, "attachment"));
        assert_eq!(get(node, &link.replace("lkon", "lken")).status(), 404);
        assert_eq!(get(node, &link.replace("zKq0", "zKq1")).status(), 404);
        assert_eq!(put(node, &link, b"other"), 404);
    }
}

#[test]
fn files_that_are_not_imported_are_named() {
    let nodes = Nodes::start_with(1, "[upload]\nfile_bytes_max = \"1KiB\"\nbytes_max = \"1KiB\"");
    let old = tempdir();
    assert_eq!(import(&nodes, old.path(), &[]).0, 1, "there is no file");
    for random in RANDOM {
        write(old.path(), &format!("{USER}/{random}/large"), &[0; 600]);
    }
    write(old.path(), "accounts/romeo.dat", b"a password");
    let link = old.path().join(format!("{USER}/{}/link", RANDOM[0]));
    std::os::unix::fs::symlink(old.path().join("accounts/romeo.dat"), link).expect("writable");
    for flags in [&["--dry-run"][..], &[]] {
        let (exit, text) = import(&nodes, old.path(), flags);
        assert!(exit == 1 && text.contains("0 here already, 3 left out"), "{text}");
        for part in ["romeo.dat: left out", "link: left out", "[upload] bytes_max"] {
            assert!(text.contains(part), "no {part} in {text}");
        }
    }
    assert_eq!(get(&nodes.list[0], "https://old/accounts/romeo.dat").status(), 404);
}
