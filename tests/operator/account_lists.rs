//! `jabiru user add --list`. The forms of lists are tested beside their reader.

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::run_command;
use crate::support::Nodes;
use crate::support::raw::Raw;

#[test]
fn list_is_read_by_its_header_with_a_domain_and_as_a_dry_run() {
    simulated!();
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    let path = node.folder.join("people.csv");
    let lines =
        "Staff\rPassword;Name;Account\rr0m30 ;Romeo;romeo\r\"hunter2;Nurse;nurse\rj0l13t;;juliet\r";
    fs::write(&path, lines).expect("writable");
    let (socket, path) = (node.socket(), path.to_str().expect("text"));
    let add = |flags: &[&str]| {
        let words = [&["user", "--socket", &socket, "add", "--list", path], flags].concat();
        let (exit, text) = run_command(&words, "");
        assert!(exit != 0 && !text.contains("hunter2") && !text.contains("r0m30"), "{text}");
        text
    };
    assert!(add(&[]).contains("name one with --domain"));
    assert!(add(&["--domain", "other.example"]).contains("other.example is not served here"));
    assert!(add(&["--domain", "localhost", "--dry-run"]).contains("2 accounts would be"));
    assert!(node.accounts().is_empty());
    let text = add(&["--domain", "LOCALHOST"]);
    assert!(text.contains("people.csv:4: ") && text.contains("stray quotation mark"), "{text}");
    assert!(Raw::direct(node).can_log_in("romeo", "r0m30"));
    assert!(Raw::direct(node).can_log_in("juliet", "j0l13t"));
}
