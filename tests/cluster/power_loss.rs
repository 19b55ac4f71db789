//! All nodes lose power at once, so no copy in another node's memory can hide a missing sync.

use std::collections::{BTreeSet, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::sync_channel;
use std::thread::{self, sleep};
use std::time::Duration;

use jabiru_host::fs;
use jabiru_simulator::{Process, disk, network, random, seed, simulated};

use crate::copies::{Upload, expect_files, slot, stored};
use crate::failed_writes::{acknowledged, log_in, say, with_acks};
use crate::support::files::exchange;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, Placement, STEP_TIME_MAX, succeed, wait_for};

/// Something that a node has confirmed to a client.
enum Write {
    Contact(String),
    Message(String),
    File(Upload),
}

/// Makes one write with a name, and returns when it is confirmed.
type Writer = Box<dyn FnMut(String) -> Write + Send>;

fn writers(node: &Node) -> [Writer; 3] {
    let mut collector = log_in(node, "collector");
    let add_contact = move |name| {
        let query =
            format!("<query xmlns='jabber:iq:roster'><item jid='{name}@localhost'/></query>");
        collector.send(format!("<iq type='set' id='r'>{query}</iq>").as_bytes());
        let answer = collector.read_until("/>");
        assert!(answer.contains("type='result'"), "{answer}");
        Write::Contact(name)
    };
    let mut romeo = with_acks(log_in(node, "romeo"));
    let mut sent = 0;
    let send_message = move |text: String| {
        say(&mut romeo, "juliet@localhost", &text);
        sent += 1;
        while acknowledged(&mut romeo) != sent.to_string() {}
        Write::Message(text)
    };
    let mut painter = log_in(node, "painter");
    let address = (node.placement.host, node.ports.web).into();
    let upload_file = move |name: String| {
        let content = name.repeat(random(1..2_000) as usize).into_bytes();
        let url = slot(&mut painter, content.len());
        let length = format!("Content-Length: {}\r\n", content.len());
        assert_eq!(exchange(Raw::https_at(address), "PUT", &url, &length, &content).status(), 201);
        Write::File((url, content))
    };
    [Box::new(add_contact), Box::new(send_message), Box::new(upload_file)]
}

/// Lets clients write at all nodes, and kills them amid their writes: at a confirmation, or a
/// little later. Returns the confirmed writes, which are of all kinds.
fn write_for_a_while(nodes: &Nodes) -> Vec<Write> {
    let clients = Process::new("clients", Process::TEST.address());
    let (sender, confirmations) = sync_channel(1_000);
    for mut writer in Vec::from_iter(nodes.list.iter().flat_map(writers)) {
        let sender = sender.clone();
        clients.spawn(move || {
            let mut write = || writer(format!("{:x}", random(0..u64::MAX)));
            while sender.send(catch_unwind(AssertUnwindSafe(&mut write))).is_ok() {
                sleep(Duration::from_micros(random(0..20_000)));
            }
        });
    }
    let mut confirmed = Vec::new();
    let mut kinds = HashSet::new();
    while kinds.len() < 3 || random(0..8) > 0 {
        let write =
            confirmations.recv_timeout(STEP_TIME_MAX).expect("in time").expect("no refusal");
        kinds.insert(std::mem::discriminant(&write));
        confirmed.push(write);
    }
    sleep(Duration::from_micros(random(0..2) * random(0..10_000)));
    clients.kill();
    confirmed.extend(confirmations.try_iter().map(|write| write.expect("no refusal")));
    confirmed
}

fn texts<'a>(xml: &'a str, tag: &'a str) -> impl Iterator<Item = String> {
    xml.split(tag).skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.to_owned()))
}

fn archive(node: &Node, user: &str) -> BTreeSet<String> {
    let mut client = log_in(node, user);
    let mut bodies = BTreeSet::new();
    let mut after = String::new();
    loop {
        let set = format!("<set xmlns='http://jabber.org/protocol/rsm'>{after}</set>");
        let query = format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>");
        client.send(format!("<iq type='set' id='q'>{query}</iq>").as_bytes());
        let page = client.read_until("</iq>");
        assert!(page.contains("<fin"), "{page}");
        bodies.extend(texts(&page, "<body>"));
        let Some(last) = texts(&page, "<last>").next() else { return bodies };
        after = format!("<after>{last}</after>");
    }
}

fn expect_all(node: &Node, confirmed: &[Write]) {
    let mut collector = log_in(node, "collector");
    collector.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
    let roster = collector.read_until("</iq>");
    let archives = ["romeo", "juliet"].map(|user| archive(node, user));
    for write in confirmed {
        match write {
            Write::Contact(name) => assert!(roster.contains(name), "{} lacks {name}", node.name),
            Write::Message(text) => {
                let found = archives.each_ref().map(|archive| archive.contains(text));
                assert_eq!(found, [true; 2], "message {text} at {}", node.name);
            }
            Write::File(upload) => expect_files(node, std::slice::from_ref(upload)),
        }
    }
}

fn start_all(nodes: &mut Nodes) {
    nodes.list.iter_mut().for_each(Node::spawn);
    nodes.list.iter_mut().for_each(Node::wait_until_serving);
    nodes.wait_until_all_agree();
}

fn prepare(count: usize) -> Nodes {
    Nodes::prepare_at(Placement::separate(count), "[archive]\nenabled = true\n")
}

#[test]
fn confirmed_rows_messages_and_files_survive() {
    simulated!(0..6);
    let mut nodes = prepare(1 + seed() as usize % 3);
    start_all(&mut nodes);
    for user in ["romeo", "juliet", "collector", "painter"] {
        nodes.account(user, "secret");
    }
    let mut confirmed = Vec::new();
    for _ in 0..3 {
        for node in &nodes.list {
            disk::set_sync_time(&node.folder, Duration::from_millis(random(0..10)));
        }
        confirmed.extend(write_for_a_while(&nodes));
        nodes.list.iter_mut().for_each(Node::lose_power);
        if random(0..2) == 0 {
            // and again while they recover
            nodes.list.iter_mut().for_each(Node::spawn);
            sleep(Duration::from_micros(random(0..100_000)));
            nodes.list.iter_mut().for_each(Node::lose_power);
        }
        start_all(&mut nodes);
        nodes.list.iter().for_each(|node| expect_all(node, &confirmed));
    }
    let mut juliet = log_in(&nodes.list[0], "juliet");
    juliet.send(b"<presence/>");
    let mut offline = String::new();
    for write in &confirmed {
        if let Write::Message(text) = write {
            offline = juliet.read_more_until(offline, text);
            assert!(offline.contains(text), "{offline}");
        }
    }
}

#[test]
fn message_that_a_killed_node_has_not_synced_survives_once_it_was_shown() {
    simulated!(0..3);
    let mut nodes = prepare(1);
    start_all(&mut nodes);
    nodes.account("romeo", "secret");
    let node = &mut nodes.list[0];
    let mut romeo = log_in(node, "romeo");
    let folder = node.folder.join("data/archives");
    disk::set_sync_time(&folder, STEP_TIME_MAX);
    say(&mut romeo, "romeo@localhost", "unsynced");
    sleep(Duration::from_secs(1));
    node.kill();
    disk::set_sync_time(&folder, Duration::ZERO);
    for _ in 0..2 {
        node.start();
        assert!(archive(node, "romeo").contains("unsynced"));
        node.lose_power();
    }
}

/// The first two nodes find each other at once, but their disks lack the last message.
#[test]
fn first_nodes_to_start_again_wait_for_those_with_the_last_message() {
    simulated!(0..2);
    let mut nodes = prepare(5);
    start_all(&mut nodes);
    nodes.account("romeo", "secret");
    let mut romeo = with_acks(log_in(&nodes.list[2], "romeo"));
    let (first, others) = nodes.list.split_at_mut(2);
    first.iter().for_each(|node| disk::hang_syncs(&node.folder, true));
    say(&mut romeo, "romeo@localhost", "last");
    assert_eq!(acknowledged(&mut romeo), "1");
    first.iter_mut().chain(&mut *others).for_each(Node::lose_power);
    // a starting node waits for a seed whose host does not answer
    others.iter().for_each(|node| network::power_on(node.placement.host));
    for node in &mut *first {
        disk::hang_syncs(&node.folder, false);
        node.spawn();
    }
    thread::scope(|scope| {
        scope.spawn(|| {
            // virtual time
            sleep(Duration::from_millis(800));
            others.iter_mut().for_each(Node::spawn);
        });
        first[0].wait_until_serving();
        wait_for("n0 is ready", || first[0].http("/readyz").contains(" 200 "));
        let found = archive(&first[0], "romeo");
        assert!(found.contains("last"), "{found:?}");
    });
}

#[test]
fn archive_answers_while_a_torn_journal_is_replaced() {
    simulated!();
    let mut nodes = prepare(1);
    start_all(&mut nodes);
    nodes.account("romeo", "secret");
    let node = &mut nodes.list[0];
    let mut romeo = with_acks(log_in(node, "romeo"));
    say(&mut romeo, "romeo@localhost", "whole");
    assert_eq!(acknowledged(&mut romeo), "1");
    node.lose_power();
    let mut files = stored(node, "archives").into_iter();
    let journal = files.find(|path| path.extension().is_some_and(|end| end == "journal")).unwrap();
    fs::write(&journal, [&fs::read(&journal).unwrap()[..], b"torn"].concat()).unwrap();
    disk::set_sync_time(node.folder.join("data/archives"), Duration::from_secs(1));
    node.start();
    wait_for("the journal is replaced", || {
        assert!(archive(node, "romeo").contains("whole"));
        !fs::exists(&journal)
    });
}

#[test]
fn first_start_can_be_interrupted_at_any_sync() {
    simulated!();
    const SYNC_TIME: Duration = Duration::from_millis(200);
    let mut nodes = prepare(1);
    let node = &mut nodes.list[0];
    for finished_syncs in 0.. {
        disk::set_sync_time(&node.folder, SYNC_TIME);
        node.spawn();
        sleep(SYNC_TIME * finished_syncs + SYNC_TIME / 2);
        let has_started = fs::exists(node.socket());
        node.lose_power();
        disk::set_sync_time(&node.folder, Duration::ZERO);
        node.start();
        node.kill();
        if has_started {
            assert!(finished_syncs > 5, "{finished_syncs}");
            break;
        }
        fs::remove_dir_all(node.folder.join("data")).unwrap();
        fs::remove_file(node.socket()).unwrap();
    }
}

#[test]
fn saved_addresses_and_events_survive() {
    simulated!(0..2);
    let mut nodes = prepare(2);
    start_all(&mut nodes);
    sleep(Duration::from_millis(1_750));
    for node in &mut nodes.list {
        let paths = ["data/nodes", "data/events"].map(|name| node.folder.join(name));
        let read = || paths.each_ref().map(|path| fs::read_to_string(path).unwrap());
        let saved = read();
        node.lose_power();
        assert_eq!(read(), saved);
        node.configure("seeds = ", "# seeds = ");
    }
    start_all(&mut nodes);
}

#[test]
fn generation_of_a_start_on_a_full_disk_survives() {
    simulated!();
    let mut nodes = prepare(2);
    start_all(&mut nodes);
    let node = &mut nodes.list[0];
    let path = node.folder.join("data/generation");
    let generation = || fs::read_to_string(&path).unwrap().parse::<u64>().unwrap();
    let first = generation();
    node.stop();
    disk::set_capacity(node.folder.join("data"), Some(0));
    node.start();
    node.lose_power();
    assert!(generation() > first);
}

#[test]
fn files_of_init_survive() {
    simulated!(0..3);
    succeed(&["init", "--domain=localhost", "/tmp/new/jabiru"], "");
    let read = || {
        let names = ["jabiru.toml", "cookie", "tls/ca.pem", "tls/cert.pem", "tls/key.pem"];
        names.map(|name| fs::read(format!("/tmp/new/jabiru/{name}")).expect(name))
    };
    let written = read();
    disk::lose_power("/tmp");
    assert!(read() == written);
}
