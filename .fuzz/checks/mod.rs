//! What each fuzz target does with an input. The tests run the same checks on the seeds, and on the
//! inputs in `found`: see `tests/operator/fuzzing.rs`.

pub mod archive_file;
pub mod bosh;
pub mod erlang;
pub mod framer;
pub mod lua;
pub mod mesh_frame;
pub mod proxy_header;
pub mod sql;
pub mod websocket;
pub mod xep_0227;

use std::fs;
use std::path::PathBuf;

use bytes::BytesMut;
use jabiru::xml::framer::{Frame, Framer};
use jabiru::xml::limits::Limits;
use tempfile::TempDir;

/// Writes a file into a folder of this thread, and returns its path.
fn write_file(name: &str, content: &[u8]) -> PathBuf {
    thread_local!(static FOLDER: TempDir = tempfile::tempdir().expect("a folder"));
    let path = FOLDER.with(|folder| folder.path().join(name));
    fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
    fs::write(&path, content).expect("writable");
    path
}

/// Checks that `bytes` are one well-formed element.
#[track_caller]
fn assert_one_element(bytes: &[u8]) {
    let mut input = BytesMut::from(bytes);
    let frame = Framer::inside(Limits::checked_again()).next(&mut input);
    let is_one = matches!(frame, Ok(Some(Frame::Element(_)))) && input.is_empty();
    assert!(is_one, "{frame:?}: {}", String::from_utf8_lossy(bytes));
}
