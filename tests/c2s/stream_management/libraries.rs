//! Libraries of other projects keep their sessions while nodes are killed: slixmpp behind HAProxy,
//! and xmpp.js over WebSocket. `JABIRU_CLIENTS` and `JABIRU_KILLS` change the size of the runs.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::Nodes;
use crate::support::balancer::BalancedNodes;
use crate::support::crowds::{enter_room, import_accounts, open_room, room_message, size};
use crate::support::raw::Raw;
use crate::support::resumption::send_numbered;
use crate::support::slix::Slix;

const ARCHIVES: &str = "[archive]\nenabled = true";
const ROOM: &str = "hall@conference.localhost";

/// Number of messages to each client before a kill, and again after it.
const BURST: usize = 3;

/// Creates accounts that are all contacts of each other, and one for the sender.
fn create_accounts(nodes: &Nodes, count: usize) -> Vec<String> {
    let users: Vec<String> = (0..count).map(|at| format!("user{at}")).collect();
    import_accounts(nodes, &users, |own| (0..count).filter(|at| *at != own).collect());
    nodes.account("juliet", "juliet");
    users
}

/// Kills the node `victim` amid messages for all clients and for the room, waits until they have
/// arrived in order, and starts the node again. Returns how many have come twice.
fn kill_amid_messages(
    (nodes, clients): (&mut Nodes, &mut Slix),
    users: &[String],
    (round, victim): (usize, usize),
    is_in_room: bool,
) -> usize {
    let mut juliet = Raw::direct(&nodes.list[(victim + 1) % nodes.list.len()]);
    juliet.bind("juliet", "juliet", "balcony");
    if is_in_room {
        juliet.send(enter_room(ROOM, "juliet").as_bytes());
        juliet.read_until("<subject");
    }
    let numbers = round * 2 * BURST..(round + 1) * 2 * BURST;
    for number in numbers.clone() {
        if number == numbers.start + BURST {
            nodes.list[victim].kill();
        }
        users.iter().for_each(|to| send_numbered(&mut juliet, &format!("{to}@localhost"), number));
        if is_in_room {
            juliet.send(room_message(ROOM, &format!("word {number}.")).as_bytes());
        }
    }
    let mut repeated = 0;
    let ways =
        [("heard", "juliet@localhost/balcony".to_owned()), ("room", format!("{ROOM}/juliet"))];
    for user in users {
        for (verb, from) in ways.iter().take(1 + usize::from(is_in_room)) {
            let (begin, mut next) = (format!("{user} {verb} {from} word "), numbers.start);
            while next < numbers.end {
                let line = clients.wait_for(&begin);
                let number: usize = line[begin.len()..line.len() - 1].parse().expect("a number");
                let may_repeat = (numbers.start..numbers.start + BURST).contains(&number);
                assert!(number == next || (number < next && may_repeat), "{line}, not {next}");
                repeated += usize::from(number < next);
                next = next.max(number + 1);
            }
        }
        let answer = format!("{user} {round}.");
        clients.send_command(&format!("say {user} juliet@localhost/balcony {answer}"));
        juliet.read_until(&answer);
    }
    juliet.send(b"</stream:stream>");
    juliet.read_until_closed();
    nodes.list[victim].start();
    nodes.wait_until_all_agree();
    repeated
}

/// No client has logged in again or has seen another one leave, and some have resumed.
#[track_caller]
fn check_nobody_noticed(clients: &mut Slix, repeated: usize) {
    clients.read_available();
    let has_verb = |line: &&String, verb| line.split(' ').nth(1) == Some(verb);
    let is_interruption = |line: &&String| {
        ["online", "loses", "misses"].iter().any(|verb| has_verb(line, verb))
            && !line.ends_with("/juliet")
    };
    assert_eq!(Vec::from_iter(clients.received.iter().filter(is_interruption)), [""; 0]);
    let resumptions = clients.received.iter().filter(|line| has_verb(line, "resumed")).count();
    eprintln!("{resumptions} resumptions, {repeated} messages came twice");
    assert!(resumptions > 0, "no client was on a node that was killed");
}

#[test]
#[ignore = "takes a minute: scripts/test --long"]
fn slixmpp_does_not_notice_kills() {
    let mut balanced = BalancedNodes::start(3, ARCHIVES);
    let users = create_accounts(&balanced.nodes, size("JABIRU_CLIENTS", 12));
    let (haproxy, mut slix) = (balanced.haproxy(), Slix::start());
    let mut owner = Raw::direct(&balanced.nodes.list[0]);
    owner.bind("juliet", "juliet", "owner");
    owner.send((enter_room(ROOM, "juliet") + &open_room(ROOM)).as_bytes());
    owner.read_until("id='open'");
    for user in &users {
        slix.send_command(&format!("manage {user} {user}@localhost/r {user} {}", haproxy.direct));
        slix.wait_for(&format!("{user} online"));
        slix.send_command(&format!("return {user} {}", haproxy.direct));
        slix.send_command(&format!("enter {user} {ROOM} {user}"));
        slix.wait_for(&format!("{user} entered"));
    }
    owner.send(b"</stream:stream>");
    owner.read_until_closed();
    let (mut random, mut repeated) = (StdRng::seed_from_u64(0), 0);
    for round in 0..size("JABIRU_KILLS", 10) {
        let kill = (round, random.random_range(0..3));
        repeated += kill_amid_messages((&mut balanced.nodes, &mut slix), &users, kill, true);
    }
    check_nobody_noticed(&mut slix, repeated);
}

#[test]
#[ignore = "takes a minute: scripts/test --long"]
fn xmpp_js_does_not_notice_kills() {
    let mut nodes = Nodes::start_with(3, ARCHIVES);
    let (users, mut web) = (create_accounts(&nodes, size("JABIRU_CLIENTS", 12)), Slix::web());
    let url = |port: u16| format!("wss://localhost:{port}/xmpp-websocket");
    let urls: Vec<String> = nodes.list.iter().map(|node| url(node.ports.web)).collect();
    for user in &users {
        web.send_command(&format!("connect {user} {user}@localhost/r {user} {}", urls[0]));
        web.wait_for(&format!("{user} online"));
    }
    let mut repeated = 0;
    for round in 0..size("JABIRU_KILLS", 10) {
        for user in &users {
            web.send_command(&format!("return {user} {}", urls[(round + 1) % 3]));
            web.wait_for(&format!("{user} returns"));
        }
        repeated += kill_amid_messages((&mut nodes, &mut web), &users, (round, round % 3), false);
    }
    check_nobody_noticed(&mut web, repeated);
}
