//! Several nodes are stopped, drained or removed at the same time. The nodes that stay get all data
//! first, and a restart of one node waits for no copies.

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use jabiru_simulator::{disk, network, seed, simulated};

use crate::copies::{Upload, expect_files, stored, upload};
use crate::drain::run_command;
use crate::support::crowds::{enter_room, import_accounts, open_room, room_message};
use crate::support::raw::Raw;
use crate::support::resumption::ResumableClient;
use crate::support::{Node, Nodes, Placement, wait_for};

/// A tenth of the accounts and files is on any three of five nodes.
const ACCOUNTS: usize = 30;
const FILES: usize = 24;

/// With these times for packets and for disks, copying takes longer than a stop.
const LINK_DELAY: Duration = Duration::from_millis(10);
const SYNC_TIME: Duration = Duration::from_millis(60);

const ROOM: &str = "hall@conference.localhost";

/// How long a stop may take if it does not wait for copies.
const PROMPT: Duration = Duration::from_secs(2);

/// A cluster in which each account has one archived message that waits for it.
struct FilledCluster {
    nodes: Nodes,
    uploads: Vec<Upload>,
}

fn users() -> Vec<String> {
    (0..ACCOUNTS).map(|number| format!("u{number}")).collect()
}

fn log_in(node: &Node, user: &str, password: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, password, "desk");
    raw
}

/// The arguments of the preStop hook in the manifest for Kubernetes.
fn pre_stop_hook() -> Vec<&'static str> {
    let manifest = include_str!("../../packaging/kubernetes/jabiru.yaml");
    let (_, hook) = manifest.split_once("preStop:").expect("a hook");
    let (_, command) = hook.split_once("command: [").expect("a command");
    let (command, _) = command.split_once(']').expect("a list");
    command.split(", ").skip(1).map(|word| word.trim_matches('"')).collect()
}

impl FilledCluster {
    /// `zones` has a letter for each node, or `-` for a node without a zone.
    fn start(zones: &str) -> Self {
        Self::start_from(Nodes::prepare_at(Placement::separate(zones.len()), ""), zones)
    }

    fn start_from(mut nodes: Nodes, zones: &str) -> Self {
        for (node, zone) in nodes.list.iter_mut().zip(zones.chars()) {
            if zone != '-' {
                node.placement.set("JABIRU_CLUSTER__ZONE", &zone.to_string());
            }
            node.start();
        }
        nodes.wait_until_all_agree();
        import_accounts(&nodes, &users(), |_| Vec::new());
        nodes.account("nurse", "secret");
        let mut nurse = log_in(&nodes.list[0], "nurse", "secret");
        nurse.send(b"<enable xmlns='urn:xmpp:sm:3'/>");
        for user in users() {
            let body = format!("<body>for {user}.</body>");
            nurse.send(
                format!("<message to='{user}@localhost' type='chat'>{body}</message>").as_bytes(),
            );
        }
        nurse.send(b"<r xmlns='urn:xmpp:sm:3'/>");
        nurse.read_until(&format!("h='{ACCOUNTS}'"));
        let sizes = Vec::from_iter((0..FILES).map(|number| 2_000 + number));
        // the node that receives a file has one of its copies
        let parts = nodes.list.iter().zip(sizes.chunks(FILES.div_ceil(zones.len())));
        let uploads = parts.flat_map(|(node, sizes)| upload(node, "nurse", sizes)).collect();
        drop(nurse);
        // virtual time: a stop would wait for the connections of the uploads, and copies be made meanwhile
        sleep(Duration::from_secs(6));
        nodes.wait_until_all_agree();
        for (at, one) in nodes.list.iter().enumerate() {
            for other in &nodes.list[..at] {
                network::set_delay(one.placement.host, other.placement.host, LINK_DELAY);
                network::set_delay(other.placement.host, one.placement.host, LINK_DELAY);
            }
        }
        for node in &nodes.list {
            disk::set_sync_time(node.folder.join("data"), SYNC_TIME);
        }
        Self { nodes, uploads }
    }

    /// Runs `tell` for each node from `first` on, with `gap` between the beginnings.
    fn tell_from(&self, first: usize, gap: Duration, tell: impl Fn(&Node) + Sync) {
        thread::scope(|scope| {
            for node in &self.nodes.list[first..] {
                scope.spawn(|| tell(node));
                sleep(gap);
            }
        });
    }

    fn wait_for_ends_from(&mut self, first: usize) {
        for node in &mut self.nodes.list[first..] {
            assert_eq!(node.wait(), Some(0), "{}", node.log());
            assert!(!node.log().contains(" ERROR "), "{}", node.log());
        }
    }

    /// Makes each write of the first two nodes take so long that they cannot fetch in time.
    fn slow_down_first_two(&self) {
        for node in &self.nodes.list[..2] {
            disk::set_sync_time(node.folder.join("data"), Duration::from_secs(1));
        }
    }

    #[track_caller]
    fn expect_all_data(&self) {
        let node = &self.nodes.list[0];
        expect_files(node, &self.uploads);
        for user in users() {
            let (mut client, text) = (log_in(node, &user, &user), format!("for {user}."));
            client.send(b"<iq type='set' id='a'><query xmlns='urn:xmpp:mam:2'/></iq>");
            let archive = client.read_until("</iq>");
            assert!(archive.contains(&text) && archive.contains("<fin"), "{user}: {archive}");
            client.send(b"<presence/>");
            client.read_until(&text);
        }
    }
}

#[test]
fn nodes_that_get_sigterm_together_leave_all_data_to_the_others() {
    simulated!(0..6);
    let (zones, staying, gap) = [
        ("-----", 2, 0),
        ("-----", 1, 0),
        ("-----", 2, 300),
        ("-----", 1, 150),
        ("aabbcc", 1, 0),
        ("aaabb", 2, 100),
    ][seed() as usize % 6];
    let mut cluster = FilledCluster::start(zones);
    cluster.tell_from(staying, Duration::from_millis(gap), |node| node.signal("-TERM"));
    cluster.wait_for_ends_from(staying);
    cluster.expect_all_data();
}

/// The first node then counts as joining, until its disk has worked again for ten seconds.
fn fail_first_disk(nodes: &Nodes) {
    let node = &nodes.list[0];
    disk::fail_writes(node.folder.join("data"), true);
    nodes.list[1].jabiru(&["user", "add", "tybalt@localhost"], "secret");
    wait_for("the store fails", || node.log().contains("the store has failed"));
}

#[test]
fn nodes_that_stop_wait_for_a_node_whose_disk_has_just_recovered() {
    simulated!(0..2);
    let gap = Duration::from_millis([0, 400][seed() as usize % 2]);
    let mut cluster = FilledCluster::start("-----");
    fail_first_disk(&cluster.nodes);
    let node = &cluster.nodes.list[0];
    disk::fail_writes(node.folder.join("data"), false);
    wait_for("the store recovers", || node.log().contains("the store works again"));
    cluster.tell_from(1, gap, |node| node.signal("-TERM"));
    cluster.wait_for_ends_from(1);
    cluster.expect_all_data();
}

/// The fast disks of the nodes that go are the first to store that the others have all records.
#[test]
fn remaining_disks_have_noted_the_hand_over_when_the_nodes_have_stopped() {
    simulated!(0..4);
    let mut nodes = Nodes::prepare_at(Placement::separate(6), "");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("nurse", "secret");
    let mut nurse = log_in(&nodes.list[0], "nurse", "secret");
    nurse.send(b"<message to='nurse@localhost/desk' type='chat'><body>note</body></message>");
    nurse.read_until("</message>");
    drop(nurse);
    nodes.wait_until_all_agree();
    let (staying, going) = nodes.list.split_at_mut(2);
    for node in &*staying {
        disk::set_sync_time(node.folder.join("data"), Duration::from_millis(300));
    }
    going.iter().for_each(|node| node.signal("-TERM"));
    going.iter_mut().for_each(|node| assert_eq!(node.wait(), Some(0)));
    staying.iter_mut().for_each(Node::lose_power);
    for node in staying {
        disk::set_sync_time(node.folder.join("data"), Duration::ZERO);
        node.start();
    }
    for node in &nodes.list[..2] {
        wait_for("the node is ready", || node.http("/readyz").contains(" 200 "));
    }
    let (_, status) = run_command(&nodes.list[0], &["status"]);
    assert!(!status.contains("archives are out of reach"), "{status}");
    let mut nurse = log_in(&nodes.list[0], "nurse", "secret");
    nurse.send(b"<iq type='set' id='a'><query xmlns='urn:xmpp:mam:2'/></iq>");
    let archive = nurse.read_until("</iq>");
    assert!(archive.contains("note</body>"), "{archive}");
}

#[test]
fn node_that_stops_while_the_only_other_disk_fails_says_that_it_has_not_handed_over() {
    simulated!();
    let mut nodes = Nodes::start(2);
    fail_first_disk(&nodes);
    let (node, begin) = (&mut nodes.list[1], Instant::now());
    let printed = node.jabiru(&["stop"], "");
    assert!(printed.contains("keep its data directory"), "{printed}");
    assert_eq!(node.wait(), Some(0));
    assert!(begin.elapsed() < Duration::from_secs(30), "{:?}", begin.elapsed());
}

#[test]
fn nodes_that_stop_together_hand_over_to_nodes_with_the_older_protocol() {
    simulated!();
    let nodes = Nodes::prepare_at(Placement::separate(5), "");
    nodes.list[0].configure("[cluster]\n", "[cluster]\nprotocol_max = 5\n");
    let mut cluster = FilledCluster::start_from(nodes, "-----");
    cluster.tell_from(1, Duration::ZERO, |node| node.signal("-TERM"));
    cluster.wait_for_ends_from(1);
    cluster.expect_all_data();
}

#[test]
fn pods_that_are_scaled_down_have_handed_over_when_their_hooks_end() {
    simulated!(0..3);
    // a pod whose grace period is over is killed
    let (staying, gap, signal) =
        [(2, 0, "-TERM"), (1, 300, "-TERM"), (2, 200, "-KILL")][seed() as usize % 3];
    let mut cluster = FilledCluster::start("-----");
    cluster.tell_from(staying, Duration::from_millis(gap), |node| {
        node.jabiru(&pre_stop_hook(), "");
        node.signal(signal);
    });
    for node in &mut cluster.nodes.list[staying..] {
        node.wait();
    }
    cluster.nodes.wait_until_all_agree();
    cluster.expect_all_data();
}

#[test]
fn copies_on_nodes_that_drain_together_do_not_make_a_stop_safe() {
    simulated!();
    let mut cluster = FilledCluster::start("-----");
    cluster.tell_from(2, Duration::ZERO, |node| drop(node.jabiru(&["drain"], "")));
    cluster.tell_from(2, Duration::ZERO, |node| {
        node.jabiru(&["ready", "--safe-to-stop", "--wait", "30s"], "");
    });
    cluster.nodes.list[2..].iter_mut().for_each(Node::kill);
    cluster.nodes.wait_until_all_agree();
    cluster.expect_all_data();
}

#[test]
fn nodes_leave_and_stop_at_the_same_time() {
    simulated!(0..2);
    let mut cluster = FilledCluster::start("-----");
    let stopping = ["", "n3"][seed() as usize % 2];
    cluster.tell_from(1, Duration::ZERO, |node| {
        node.jabiru(&[if node.name == stopping { "stop" } else { "leave" }], "");
    });
    cluster.wait_for_ends_from(1);
    cluster.expect_all_data();
}

#[test]
fn sessions_and_rooms_go_on_when_four_of_five_nodes_stop() {
    simulated!(0..4);
    let gap = Duration::from_millis([0, 15, 40, 200][seed() as usize % 4]);
    let mut cluster = FilledCluster::start("-----");
    cluster.nodes.account("romeo", "r0m30");
    // the rooms are temporary, so only the nodes' memory has them
    let room = |number: usize| format!("{number}{ROOM}");
    let enter = |number: usize| {
        let mut client =
            ResumableClient::online(&cluster.nodes, 1 + number % 4, &format!("r{number}"));
        client
            .raw
            .send((enter_room(&room(number), "romeo") + &open_room(&room(number))).as_bytes());
        client.read_until("id='open'");
        client.raw.send(room_message(&room(number), "before").as_bytes());
        client.read_until("before</body>");
        client
    };
    let mut clients = Vec::from_iter((0..8).map(enter));
    cluster.tell_from(1, gap, |node| node.signal("-TERM"));
    for client in &mut clients {
        client.raw.read_until_closed();
        client.raw.tcp().shutdown(std::net::Shutdown::Both).ok();
    }
    cluster.wait_for_ends_from(1);
    for (number, client) in clients.iter_mut().enumerate() {
        let answer = client.resume(&cluster.nodes, 0);
        assert!(answer.contains("<resumed"), "{number}: {answer}");
        client.raw.send(room_message(&room(number), "after").as_bytes());
        client.read_until("after</body>");
        assert!(!client.received.contains("type='error'"), "{}", client.received);
    }
}

#[test]
fn whole_cluster_stops_promptly_and_has_all_data_afterwards() {
    simulated!(0..3);
    let (gap, has_hook) = [(0, false), (200, false), (200, true)][seed() as usize % 3];
    let mut cluster = FilledCluster::start("-----");
    cluster.slow_down_first_two();
    cluster.nodes.list.reverse();
    let begin = Instant::now();
    cluster.tell_from(0, Duration::from_millis(gap), |node| {
        if has_hook {
            run_command(node, &pre_stop_hook());
        }
        node.signal("-TERM");
    });
    cluster.wait_for_ends_from(0);
    // the slow disks need some seconds to close, and load balancers get five
    assert!(begin.elapsed() < Duration::from_secs(20), "{:?}", begin.elapsed());
    for node in &mut cluster.nodes.list {
        disk::set_sync_time(node.folder.join("data"), Duration::ZERO);
        node.start();
    }
    cluster.nodes.wait_until_all_agree();
    cluster.expect_all_data();
}

#[test]
fn rolling_restart_of_three_nodes_copies_nothing() {
    simulated!();
    let mut cluster = FilledCluster::start("---");
    let copied = |node: &Node| node.metric("jabiru_copies_repaired_bytes_total");
    for at in 0..3 {
        let before: f64 = cluster.nodes.list.iter().map(copied).sum();
        let own = copied(&cluster.nodes.list[at]);
        cluster.nodes.list[at].jabiru(&pre_stop_hook(), "");
        cluster.nodes.list[at].stop();
        cluster.nodes.list[at].start();
        cluster.nodes.wait_until_all_agree();
        assert_eq!(cluster.nodes.list.iter().map(copied).sum::<f64>(), before - own);
    }
}

/// The other nodes begin to make the third copies when a node stops, and cease when it is back. So what
/// a restart copies follows from the time for which the node is away.
#[test]
fn rolling_restart_of_five_nodes_waits_for_no_copies() {
    simulated!(0..2);
    let waits_for_agreement = seed().is_multiple_of(2);
    let mut cluster = FilledCluster::start("-----");
    let files = |nodes: &Nodes| nodes.list.iter().map(|node| stored(node, "uploads").len()).sum();
    for at in 0..5 {
        let before: usize = files(&cluster.nodes);
        if waits_for_agreement {
            cluster.nodes.list[at].jabiru(&pre_stop_hook(), "");
            assert_eq!(files(&cluster.nodes), before, "the drain of one node copies nothing");
        }
        let (begin, own) = (Instant::now(), stored(&cluster.nodes.list[at], "uploads").len());
        cluster.nodes.list[at].signal("-TERM");
        let gone = format!("node gone node=n{at} ");
        while !cluster.nodes.list[(at + 1) % 5].log().contains(&gone) && begin.elapsed() < PROMPT {
            sleep(Duration::from_millis(2));
        }
        if waits_for_agreement {
            let copied = files(&cluster.nodes) - before;
            assert!(copied < own, "it has waited for the third copies of its {own} files");
        }
        assert_eq!(cluster.nodes.list[at].wait(), Some(0));
        assert!(begin.elapsed() < PROMPT, "{:?}", begin.elapsed());
        let log = cluster.nodes.list[at].log();
        assert!(!log.contains("stops when other nodes have its data"), "{log}");
        cluster.nodes.list[at].start();
        if waits_for_agreement {
            cluster.nodes.wait_until_all_agree();
        } else {
            wait_for("the node is ready", || {
                cluster.nodes.list[at].http("/readyz").contains(" 200 ")
            });
        }
    }
    cluster.nodes.wait_until_all_agree();
    cluster.expect_all_data();
}

#[test]
fn node_that_cannot_hand_over_stops_at_its_limit_and_says_so() {
    simulated!();
    let mut cluster = FilledCluster::start("-----");
    cluster.slow_down_first_two();
    cluster.nodes.list[3..].iter_mut().for_each(Node::kill);
    let node = &mut cluster.nodes.list[2];
    node.configure("[server]\n", "[server]\nhand_over_time_max = \"1500ms\"\n");
    node.jabiru(&["reload"], "");
    let printed = node.jabiru(&["stop"], "");
    assert!(printed.contains("keep its data directory"), "{printed}");
    assert_eq!(node.wait(), Some(0));
    assert!(node.log().contains("keep its data directory"), "{}", node.log());
}

#[test]
fn node_that_stops_while_the_only_other_one_is_frozen_says_that_it_has_not_handed_over() {
    simulated!();
    let mut nodes = Nodes::start(2);
    nodes.list[0].signal("-STOP");
    let node = &mut nodes.list[1];
    wait_for("n1 is alone", || node.verdict().as_deref() == Some("1 node, alone"));
    let printed = node.jabiru(&["stop"], "");
    assert!(printed.contains("keep its data directory"), "{printed}");
    assert_eq!(node.wait(), Some(0));
}

#[test]
fn leave_names_what_it_gives_up_and_asks_no_script() {
    simulated!(0..2);
    let has_handed_over = seed().is_multiple_of(2);
    let mut cluster = FilledCluster::start("-----");
    if has_handed_over {
        cluster.tell_from(2, Duration::ZERO, |node| node.signal("-TERM"));
        cluster.wait_for_ends_from(2);
    } else {
        cluster.nodes.list[2..].iter_mut().for_each(Node::kill);
    }
    let node = &cluster.nodes.list[0];
    wait_for("the status tells what is left", || {
        let part = if has_handed_over { "n4 is gone" } else { "archives are out of reach" };
        run_command(node, &["status"]).1.contains(part)
    });
    let (code, printed) = run_command(node, &["leave", "n3"]);
    assert_eq!(code, 0, "{printed}");
    assert!(printed.contains("n3 does not run, so it cannot hand over"), "{printed}");
    assert!(printed.contains("gives up:\n- "), "the list has lines: {printed}");
    assert!(!printed.contains("[y/N]"), "{printed}");
    if has_handed_over {
        assert!(printed.contains("Nothing else is known to be only on n3"), "{printed}");
        ["n2", "n4"].iter().for_each(|name| drop(node.jabiru(&["leave", name], "")));
        wait_for("the cluster is well", || run_command(node, &["status"]).0 == 0);
        cluster.expect_all_data();
    } else {
        let named = "some archives are out of reach: only n2, n3, n4 have them";
        assert!(printed.contains(named) && printed.contains("start n3"), "{printed}");
    }
}
