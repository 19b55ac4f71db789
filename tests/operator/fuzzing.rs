//! The checks of the fuzz targets (`.fuzz`), on their seeds and on the inputs with which fuzzing has
//! found a fault. The seeds come from the files of other tests; `scripts/fuzz` finds them in
//! `target/tmp/fuzz-seeds`.

#[path = "../../.fuzz/checks/mod.rs"]
mod checks;

use std::fs;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;

/// All files in a folder of the project, and in the folders below it.
fn files(folder: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder));
    let paths = entries.into_iter().flatten().map(|entry| entry.expect("readable").path());
    let mut all: Vec<PathBuf> =
        paths.flat_map(|path| if path.is_dir() { files(path) } else { vec![path] }).collect();
    all.sort();
    all
}

fn files_ending(folder: &str, endings: &[&str]) -> impl Iterator<Item = (PathBuf, Vec<u8>)> {
    let is_wanted =
        |path: &PathBuf| endings.iter().any(|ending| path.extension() == Some(ending.as_ref()));
    files(folder).into_iter().filter(is_wanted).map(|path| {
        let content = fs::read(&path).expect("readable");
        (path, content)
    })
}

/// The stanzas that clients send in the scenarios.
fn stanzas() -> Vec<String> {
    let mut stanzas = Vec::new();
    for (_, text) in files_ending("tests/plays", &["play"]) {
        let text = String::from_utf8(text).expect("text").replace("\n ", " ");
        stanzas
            .extend(text.lines().filter_map(|line| Some(line.split_once(" says: ")?.1.to_owned())));
    }
    stanzas
}

/// The byte strings in these files of `tests/wire`.
fn wire(names: &[&str]) -> Vec<Vec<u8>> {
    let is_wanted = |path: &PathBuf| names.iter().any(|name| path.ends_with(name));
    let texts = files("tests/wire").into_iter().filter(is_wanted).map(fs::read_to_string);
    let text: String = texts.map(|text| text.expect("readable")).collect();
    text.lines()
        .filter_map(|line| HEXLOWER.decode(line.split_once(" = ")?.1.as_bytes()).ok())
        .collect()
}

/// Pieces of the SQL dumps that are small enough to be varied quickly: each row with the definition
/// of its table, if the dump has one.
fn sql_pieces() -> Vec<String> {
    let mut pieces = Vec::new();
    for (_, dump) in files_ending("tests/operator", &["sql"]) {
        let dump = String::from_utf8_lossy(&dump).into_owned();
        let mut definition = "";
        for statement in dump.split_inclusive(";\n").filter(|statement| statement.len() < 4_000) {
            match statement.contains("CREATE TABLE") {
                true => definition = statement,
                false => pieces.push(format!("{definition}{statement}")),
            }
        }
        let copies = dump.split_inclusive("\n\\.\n").filter_map(|text| text.rsplit_once("\nCOPY "));
        pieces.extend(copies.map(|(_, copy)| format!("COPY {copy}")));
    }
    pieces
}

/// Runs a target's check on its seeds and findings, and writes the seeds for `scripts/fuzz`.
fn replay<T: AsRef<[u8]>>(target: &str, check: fn(&[u8]), seeds: impl IntoIterator<Item = T>) {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("fuzz-seeds").join(target);
    fs::create_dir_all(&folder).expect("writable");
    let mut count = 0;
    for seed in seeds {
        check(seed.as_ref());
        fs::write(folder.join(count.to_string()), seed).expect("writable");
        count += 1;
    }
    assert!(count > 0, "{target} has no seeds");
    for found in files(format!(".fuzz/found/{target}")) {
        println!("{}", found.display());
        check(&fs::read(found).expect("readable"));
    }
}

#[test]
fn framer() {
    replay("framer", checks::framer::check, stanzas());
}

#[test]
fn bosh() {
    let start =
        "<body xmlns='http://jabber.org/protocol/httpbind' xmlns:xmpp='urn:xmpp:xbosh' rid='7'";
    let first = format!("{start} to='localhost' wait='60' hold='1' ver='1.6' xmpp:version='1.0'/>");
    let restart = format!("<?xml version='1.0'?>{start} sid='s' ack='6' xmpp:restart='true'/>");
    let others = stanzas().into_iter().map(|stanza| format!("{start} sid='s'>{stanza}</body>"));
    replay("bosh", checks::bosh::check, others.chain([first, restart]));
}

#[test]
fn websocket() {
    let open =
        format!("<open xmlns='{}' to='localhost' version='1.0'/>", crate::support::web::FRAMING);
    let seeds = stanzas().into_iter().chain([open]).flat_map(|message| {
        // a ping and a text frame, both with a mask of zeros
        let length = u16::try_from(message.len()).unwrap_or(u16::MAX).to_be_bytes();
        let header = [&[0x89, 0x80, 0, 0, 0, 0, 0x81, 0xfe][..], &length, &[0; 4]].concat();
        [[&header, message.as_bytes()].concat(), message.into_bytes()]
    });
    replay("websocket", checks::websocket::check, seeds);
}

#[test]
fn proxy_header() {
    let seeds: [&[u8]; 4] = [
        b"PROXY TCP4 192.0.2.1 192.0.2.2 5000 5222\r\n<stream",
        b"PROXY TCP6 2001:db8::1 2001:db8::2 5000 5222\r\n",
        b"PROXY UNKNOWN\r\n",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x01\xc0\0\x02\x02\x13\x88\x14\x66",
    ];
    replay("proxy_header", checks::proxy_header::check, seeds);
}

#[test]
fn mesh_frame() {
    replay("mesh_frame", checks::mesh_frame::check, wire(&["cluster", "router"]));
}

#[test]
fn archive_file() {
    replay("archive_file", checks::archive_file::check, wire(&["archive"]));
}

#[test]
fn sql() {
    replay("sql", checks::sql::check, sql_pieces());
}

#[test]
fn lua() {
    let seeds = files_ending("tests/operator/moved", &["dat", "list"]).map(|(path, content)| {
        let store = path.parent().and_then(Path::file_name).expect("a folder");
        [store.as_encoded_bytes(), b"\n", &content].concat()
    });
    replay("lua", checks::lua::check, seeds);
}

#[test]
fn erlang() {
    let options = sql_pieces().into_iter().filter_map(|piece| {
        let (start, end) = (piece.find("[{")?, piece.rfind("}]")?);
        Some(piece.get(start..end + 2)?.as_bytes().to_vec())
    });
    // `{xmlel, <<"a">>, [], []}` in the external format, and a message that ejabberd has compressed
    let others = [&b"\x83h\x04d\0\x05xmlelm\0\0\0\x01ajj"[..], b"\x01\x07\x04\x04"];
    replay("erlang", checks::erlang::check, options.chain(others.map(<[u8]>::to_vec)));
}

#[test]
fn xep_0227() {
    let seeds = files_ending("tests/operator", &["xml"]).map(|(_, content)| content);
    replay("xep_0227", checks::xep_0227::check, seeds);
}
