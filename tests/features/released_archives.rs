//! The archives in the data directories and backups of released versions (`tests/released`). Their
//! nodes `n1` to `n3` served `sut.lab`.

use std::path::PathBuf;
use std::process::Command;

use jabiru::store::engine::embedded::EmbeddedStore;
use jabiru::store::engine::{Store, StoreReader, StoreWrite};
use jabiru::store::nodes::node_registry::NodeRow;
use jabiru::store::row::DurableRow;
use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::support::raw::Raw;
use crate::support::{Node, Nodes, deadline, wait_for};

const CONFIG: &str = "[archive]\nkeep = \"36500d\"";

/// Each archive, with an account that may read it.
const ARCHIVES: [(&str, &str); 4] = [
    ("keep-a@sut.lab", "keep-a"),
    ("keep-b@sut.lab", "keep-b"),
    ("keep-c@sut.lab", "keep-c"),
    ("keephall@conference.sut.lab", "keep-a"),
];

/// A release, and the number of messages in each of [`ARCHIVES`].
type Sample = (&'static str, [usize; 4]);

/// Has all messages in rows of a durable table.
const WITH_ROWS: Sample = ("4ab93df", [2, 1, 1, 1]);
const WITH_LOG: Sample = ("f6f866b", [2, 301, 1, 1]);

fn sample_file(release: &str, name: &str) -> PathBuf {
    crate::support::fixture(format!("tests/released/{release}/{name}"))
}

fn prepare(count: usize) -> Nodes {
    let nodes = Nodes::prepare(count, CONFIG);
    nodes.list.iter().for_each(|node| node.configure("other.localhost", "sut.lab"));
    nodes
}

/// Three stopped nodes with the data of a release.
fn unpack(release: &str) -> Nodes {
    let mut nodes = prepare(4);
    nodes.list.remove(0);
    let packed = std::fs::File::open(sample_file(release, "data.tar.zst")).expect("a sample");
    let tar = nodes.folder.path().join("data.tar");
    fs::write(&tar, zstd::decode_all(packed).expect("zstd")).expect("writable");
    let mut unpack = Command::new("tar");
    unpack.arg("-xf").arg(&tar).arg("-C").arg(nodes.folder.path()).args(["n1", "n2", "n3"]);
    deadline::succeed(&mut unpack, "");
    nodes.list.iter().for_each(forget_addresses);
    nodes
}

/// Keeps a node from connecting to the addresses that the nodes of the sample had.
fn forget_addresses(node: &Node) {
    fs::remove_file(node.folder.join("data/nodes")).expect("a file of addresses");
    let store = EmbeddedStore::open(&node.folder.join("data/store.redb")).expect("a store");
    for (key, stored) in store.scan(&[9], b"", 9).expect("the table of nodes") {
        let mut row = DurableRow::decode(&stored).expect("a row");
        let known: NodeRow = postcard::from_bytes(&row.value.expect("a node")).expect("a node");
        let value = postcard::to_vec(&NodeRow { address: String::new(), ..known });
        row.value = Some(value.expect("a node").into());
        store.write(&[StoreWrite::Put(key, row.encode())]).expect("writable");
    }
    store.close();
}

/// The ids of all messages in an archive.
fn ids(node: &Node, (owner, reader): (&str, &str)) -> Vec<String> {
    let mut raw = Raw::direct(node);
    raw.scram_at("sut.lab", reader, "pw", "reader");
    let (mut ids, mut after) = (Vec::new(), String::new());
    loop {
        let set = format!("<set xmlns='http://jabber.org/protocol/rsm'>{after}</set>");
        let query = format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>");
        raw.send(format!("<iq type='set' id='a' to='{owner}'>{query}</iq>").as_bytes());
        let page = raw.read_until("</iq>");
        assert!(page.contains("<fin"), "{page}");
        let results = page.split("<result xmlns='urn:xmpp:mam:2' id='").skip(1);
        ids.extend(results.filter_map(|rest| rest.split('\'').next()).map(str::to_owned));
        match ids.last().filter(|_| !page.contains("complete='true'")) {
            Some(last) => after = format!("<after>{last}</after>"),
            None => return ids,
        }
    }
}

/// Checks that a node returns each message of the sample once, with the id in the sample's backup.
#[track_caller]
fn check_archives(node: &Node, (release, counts): Sample) {
    let backup = fs::read(sample_file(release, "backup")).expect("a sample");
    for (archive, count) in ARCHIVES.into_iter().zip(counts) {
        let ids = ids(node, archive);
        assert_eq!(ids.len(), count, "{release}: {archive:?}");
        assert!(ids.is_sorted_by(|id, next| id < next), "{release}: {ids:?}");
        for id in ids {
            let bytes = u128::from_str_radix(&id, 16).expect("an id").to_be_bytes();
            let key = [archive.0.as_bytes(), &[0], &bytes].concat();
            assert!(memchr::memmem::find(&backup, &key).is_some(), "{release}: {id} is new");
        }
    }
}

fn start_all(nodes: &mut Nodes) {
    nodes.list.iter_mut().filter(|node| !node.is_running()).for_each(Node::spawn);
    nodes.wait_until_all_agree();
}

fn restart_without_log(node: &mut Node) {
    node.kill();
    fs::remove_dir_all(node.folder.join("data/archives")).expect("a folder of archives");
    node.start();
    // the node cannot know what the folder had, and would refuse all queries
    node.jabiru(&["store", "accept-loss"], "");
}

#[test]
fn released_archive_log_opens_whole() {
    let mut nodes = unpack(WITH_LOG.0);
    start_all(&mut nodes);
    check_archives(&nodes.list[0], WITH_LOG);
}

#[test]
fn released_archive_rows_move_into_the_log_and_stay_until_two_disks_have_them() {
    let mut nodes = unpack(WITH_ROWS.0);
    nodes.list[0].start();
    check_archives(&nodes.list[0], WITH_ROWS);
    restart_without_log(&mut nodes.list[0]);
    check_archives(&nodes.list[0], WITH_ROWS);
    start_all(&mut nodes);
    wait_for("the rows are moved without a query", || {
        let logs: String = nodes.list.iter().map(Node::log).collect();
        let counts = logs.split("from the durable tables into the log count=").skip(1);
        let counts = counts.filter_map(|rest| rest.lines().next()?.parse::<usize>().ok());
        counts.sum::<usize>() >= WITH_ROWS.1.iter().sum()
    });
    nodes.list[0].kill();
    nodes.wait_until_all_agree();
    check_archives(&nodes.list[1], WITH_ROWS);
}

#[test]
fn archives_of_released_backups_are_restored_into_the_log() {
    simulated!();
    for sample in [WITH_ROWS, WITH_LOG] {
        let mut nodes = prepare(1);
        let (node, backup) = (&mut nodes.list[0], sample_file(sample.0, "backup"));
        node.start();
        node.jabiru(&["restore", backup.to_str().expect("text")], "");
        check_archives(node, sample);
        restart_without_log(node);
        assert_eq!(ids(node, ARCHIVES[1]), [""; 0], "no row is left");
    }
}
