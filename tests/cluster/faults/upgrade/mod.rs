//! Nodes of an older build are replaced by this one, one after the other, while people chat, and
//! one is replaced by an older node again. No message is lost, and all tables are equal.
//!
//! `JABIRU_BEFORE` is the path of the older program. `scripts/before` builds the one that the file
//! `before` names. Without this variable, this build takes its place, and speaks the oldest
//! protocol.

mod archives;
mod belongings;

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::cluster::protocol::Protocol;
use jabiru::sasl::credentials::{Credentials, Iterations};
use jabiru::sasl::hash::HashFunction;

use self::belongings::Belongings;
use crate::faults::load::{Endpoint, Load, Phase};
use crate::faults::{alone, invariants};
use crate::support::raw::Raw;
use crate::support::wire::{Wire, trust};
use crate::support::{self, DOMAIN, Node, Nodes, SOON};

/// Number of users that chat. Each is a contact of one other.
const USERS: usize = 12;

/// Number of users that connect only at the end, to fetch their stored messages.
const SLEEPERS: usize = 3;

/// How long the users chat between two replacements.
const CHAT: Duration = Duration::from_millis(1_500);

const COOKIE: &str = "cookie_file = \"../cookie\"";
const OLDEST: &str = "cookie_file = \"../cookie\"\nprotocol_max = 1";

/// Lets a stopped node use the older build.
fn set_back(node: &mut Node) {
    match std::env::var("JABIRU_BEFORE") {
        Ok(program) => node.place.program = program,
        Err(_) => node.configure(COOKIE, OLDEST),
    }
}

/// Lets a stopped node use this build.
fn bring_forward(node: &mut Node) {
    match std::env::var("JABIRU_BEFORE") {
        Ok(_) => support::JABIRU.clone_into(&mut node.place.program),
        Err(_) => node.configure(OLDEST, COOKIE),
    }
}

/// Stops a node, and starts it with another build. Its clients use other nodes meanwhile.
async fn replace(nodes: &mut Nodes, load: &Load, at: usize, how: fn(&mut Node)) {
    load.set_endpoint(at, false);
    let node = &mut nodes.list[at];
    node.stop();
    how(node);
    node.start();
    nodes.wait_until_all_agree();
    load.set_endpoint(at, true);
    tokio::time::sleep(CHAT).await;
}

async fn wait(what: &str, mut is_so: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !is_so() {
        assert!(begin.elapsed() < SOON, "waited in vain: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Whether all nodes have the same sessions, and so many.
fn all_agree_on_sessions(nodes: &Nodes, count: usize) -> bool {
    let sessions = |node: &Node| {
        let mut sessions = node.sessions();
        sessions.sort();
        sessions
    };
    let all: Vec<_> = nodes.list.iter().map(sessions).collect();
    all.iter().all(|one| one.len() == count && *one == all[0])
}

#[test]
fn rolling_upgrade_while_users_chat() {
    let _alone = alone();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(upgrade_one_by_one());
}

async fn upgrade_one_by_one() {
    let mut nodes = Nodes::prepare(3, "");
    nodes.list.iter_mut().for_each(set_back);
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    let users = USERS + SLEEPERS;
    let names: Vec<String> = (0..users).map(|user| format!("u{user}")).collect();
    for (at, name) in names.iter().enumerate() {
        nodes.list[at % 3].jabiru(&["user", "add", &format!("{name}@{DOMAIN}")], name);
    }
    for pair in (0..USERS).step_by(2) {
        let [one, other] = [pair, pair + 1].map(|user| format!("u{user}@{DOMAIN}"));
        nodes.list[0].jabiru(&["roster", &one, "add", &other, "--subscription", "both"], "");
    }
    let belongings = Belongings::leave(&nodes.list[0], &names[0]);
    let endpoint = |node: &Node| {
        let address = SocketAddr::new(node.place.host, node.ports.direct);
        Endpoint { address, is_open: true }
    };
    let mut load = Load::new(users, nodes.list.iter().map(endpoint).collect());
    (0..USERS).for_each(|user| load.enter(user));
    wait("all users are there", || load.present() == USERS).await;
    load.set_phase(Phase::Talking);
    tokio::time::sleep(CHAT).await;

    for at in [1, 0, 2] {
        replace(&mut nodes, &load, at, bring_forward).await;
    }
    all_speak(&nodes, Protocol::NEWEST);
    replace(&mut nodes, &load, 1, set_back).await;
    replace(&mut nodes, &load, 1, bring_forward).await;

    load.set_phase(Phase::Listening);
    wait("all users are there again", || load.present() == USERS).await;
    nodes.wait_until_all_agree();
    (USERS..users).for_each(|user| load.enter(user));
    wait("all are there", || load.present() == users).await;
    wait("tables are equal", || all_agree_on_sessions(&nodes, users)).await;
    let contacts: Vec<(usize, usize)> = (0..USERS).map(|user| (user, user ^ 1)).collect();
    let is_whole = || {
        let history = load.history();
        let lost = invariants::vanished(&history);
        lost.is_empty() && invariants::wrongly_seen(&history, &contacts).is_empty()
    };
    let begin = Instant::now();
    while !is_whole() && begin.elapsed() < SOON {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let wrong = {
        let history = load.history();
        let (sent, heard) = (history.sent.len(), history.heard.len());
        let stored = history.heard.iter().filter(|heard| heard.was_stored).count();
        eprintln!("    {sent} messages, {heard} heard, {stored} of them stored in between");
        assert!(stored > 0, "nothing was stored for those who came late");
        [
            invariants::vanished(&history),
            invariants::repeated(&history),
            invariants::wrongly_seen(&history, &contacts),
            invariants::disordered(&history),
            invariants::gone_twice(&history),
        ]
        .concat()
    };
    assert!(wrong.is_empty(), "{} wrongs:\n{}", wrong.len(), wrong.join("\n"));
    load.end().await;

    nodes.wait_until_all_agree();
    let trust = trust();
    for node in &nodes.list {
        let mut accounts = names.iter().map(|name| format!("{name}@{DOMAIN}")).collect::<Vec<_>>();
        accounts.sort();
        assert_eq!(node.accounts(), accounts, "{}", node.name);
        belongings.are_at(node);
        let address = SocketAddr::new(node.place.host, node.ports.direct);
        for name in &names {
            let login = Wire::open(&trust, address, name, "again").await;
            assert!(login.is_ok(), "{name} at {}: {:?}", node.name, login.err());
        }
    }
}

/// The only node that still has the token is of a build without login tokens.
#[test]
fn login_token_survives_on_an_older_node() {
    let _alone = alone();
    let mut nodes = Nodes::prepare(3, "");
    set_back(&mut nodes.list[0]);
    nodes.list[..2].iter_mut().for_each(Node::start);
    nodes.wait_until_those_agree(&[0, 1]);
    nodes.account("romeo", "r0m30");
    let device = "<user-agent id='phone'/>";
    let wish = "<request-token xmlns='urn:xmpp:fast:0' mechanism='HT-SHA-256-NONE'/>";
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.say_all(("PLAIN", b"\0romeo\0r0m30"), &format!("{device}{wish}"));
    let heard = romeo.hear("</success>");
    let (_, token) = heard.split_once(" token='").expect("a token");
    let token = token.split('\'').next().expect("its end");
    drop(romeo);
    nodes.list[1].kill();
    nodes.list[2].start();
    nodes.wait_until_those_agree(&[0, 2]);
    let mut romeo = Raw::direct(&nodes.list[2]);
    romeo.redeem("romeo", token, &format!("{device}<fast xmlns='urn:xmpp:fast:0'/>"));
    romeo.hear("<authorization-identifier>romeo@localhost<");
}

/// Data of operators and users that the older build does not know survives on its node, also while
/// no other node runs.
#[test]
fn newer_settings_survive_on_an_older_node() {
    let _alone = alone();
    let mut nodes = Nodes::prepare(3, "");
    set_back(&mut nodes.list[0]);
    nodes.list[..2].iter_mut().for_each(Node::start);
    nodes.wait_until_those_agree(&[0, 1]);
    for user in ["romeo", "juliet", "tybalt"] {
        nodes.account(user, user);
    }
    let node = &nodes.list[1];
    for words in [
        &["invite", "--domain", DOMAIN, "--contact", "romeo@localhost"][..],
        &["group", "add", "Staff", "romeo@localhost", "juliet@localhost"],
        &["api", "token", "add", "billing", "--scope", "accounts:read"],
        &["block", "spam.example"],
    ] {
        node.jabiru(words, "");
    }
    let blocked = node.jabiru(&["block", "192.0.2.7", "--for", "1d"], "");
    let older = format!("nodes with an older version do not apply this: {}\n", nodes.list[0].name);
    assert!(blocked.ends_with(&older), "{blocked}");
    let mut juliet = Raw::direct(node);
    juliet.bind("juliet", "juliet", "home");
    juliet.say(
        b"<iq type='set' id='b'><block xmlns='urn:xmpp:blocking'><item jid='x@spam.example'>\
          <report xmlns='urn:xmpp:reporting:1' reason='urn:xmpp:reporting:spam'/></item></block></iq>",
    );
    juliet.hear("id='b'");
    let lists = |node: &Node| {
        let lists: [&[&str]; 5] = [
            &["invite", "list", "--json"],
            &["group", "list", "Staff", "--json"],
            &["api", "token", "list", "--json"],
            &["block", "--json"],
            &["reports", "--json"],
        ];
        lists.map(|words| node.jabiru(words, ""))
    };
    let before = lists(node);
    for (list, part) in before.iter().zip(["romeo", "juliet", "billing", "192.0.2.7", "x@spam"]) {
        assert!(list.contains(part), "{list}");
    }

    nodes.list[1].kill();
    nodes.wait_until_those_agree(&[0]);
    nodes.list[0].jabiru(&["user", "remove", "tybalt@localhost"], "");
    nodes.list[0].stop();
    nodes.list[0].start();
    nodes.list[2].start();
    nodes.wait_until_those_agree(&[0, 2]);
    assert_eq!(lists(&nodes.list[2]), before);
    let mut romeo = Raw::direct(&nodes.list[2]);
    romeo.bind("romeo", "romeo", "home");
    romeo.say(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
    let roster = romeo.hear("</query>");
    assert!(roster.contains("juliet@localhost"), "{roster}");
}

/// Number of imported accounts; each node is the home node of some.
const IMPORTED: usize = 12;

/// Writes a file of XEP-0227 with these accounts.
fn write_export(folder: &Path, name: &str, users: &str) -> String {
    let path = folder.join(name);
    let host = format!("<host jid='{DOMAIN}'>{users}</host>");
    let text = format!("<server-data xmlns='urn:xmpp:pie:0'>{host}</server-data>");
    std::fs::write(&path, text).expect("writable");
    path.to_str().expect("text").to_owned()
}

/// An account whose former server had keys for SCRAM-SHA-1 only.
fn user_with_sha1_keys(name: &str, password: &str) -> String {
    let credentials = Credentials::from_password(password, [7; 16], Iterations::default());
    let credentials = credentials.expect("a password");
    let keys = credentials.keys(HashFunction::Sha1).expect("new accounts have them");
    let [salt, server_key, stored_key] =
        [&keys.salt, &keys.server_key, &keys.stored_key].map(|bytes| STANDARD.encode(bytes));
    format!(
        "<user name='{name}'><scram-credentials xmlns='urn:xmpp:pie:0#scram' \
         mechanism='SCRAM-SHA-1'><iter-count>{}</iter-count><salt>{salt}</salt>\
         <server-key>{server_key}</server-key><stored-key>{stored_key}</stored-key>\
         </scram-credentials></user>",
        keys.iterations.get()
    )
}

/// Accounts that are imported at a new node log in at an older one, and commands at the new nodes
/// reach them there. An account that could not log in there is left out until that node is replaced.
#[test]
fn imported_accounts_are_used_on_an_older_node() {
    let _alone = alone();
    let mut nodes = Nodes::prepare(3, "");
    set_back(&mut nodes.list[0]);
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    let user = |number: usize| {
        format!(
            "<user name='u{number}' password='secret'><query xmlns='jabber:iq:roster'>\
             <item jid='friend@{DOMAIN}' subscription='both'/></query><offline-messages>\
             <message xmlns='jabber:client' from='friend@{DOMAIN}' type='chat'><body>waiting</body>\
             </message></offline-messages></user>"
        )
    };
    let folder = tempfile::tempdir().expect("a folder");
    let whole = write_export(folder.path(), "whole", &(0..IMPORTED).map(user).collect::<String>());
    let sha1 = write_export(folder.path(), "sha1", &user_with_sha1_keys("hashed", "secret"));
    let summary = nodes.list[1].jabiru(&["import", &whole], "");
    assert_eq!(summary, format!("{IMPORTED} accounts taken over\n"));
    let socket = format!("--socket={}", nodes.list[1].socket());
    let refused = support::run(&["import", &socket, &sha1], "");
    let why = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && why.contains("runs an older version"), "{why}");

    for number in 0..IMPORTED {
        let (name, node) = (format!("u{number}"), &nodes.list[1 + number % 2]);
        let contact = ["late", DOMAIN, "Late", "", "none"];
        let add = [&["ctl", "add_rosteritem", &name, DOMAIN], &contact[..]].concat();
        node.jabiru(&add, "");
        node.jabiru(&["ctl", "change_password", &name, DOMAIN, "new"], "");
        let mut client = Raw::direct(&nodes.list[0]);
        client.bind(&name, "new", "home");
        client.say(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
        let roster = client.hear("</query>");
        assert!(["friend@", "late@"].iter().all(|part| roster.contains(part)), "{roster}");
        client.say(b"<presence/>");
        let heard = client.hear("waiting</body>");
        assert!(heard.contains("waiting</body>"), "the stream has ended: {heard}");
    }

    nodes.list[0].stop();
    bring_forward(&mut nodes.list[0]);
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    assert_eq!(nodes.list[1].jabiru(&["import", &sha1], ""), "1 account taken over\n");
    Raw::direct(&nodes.list[0]).bind("hashed", "secret", "home");
}

/// Checks that all nodes speak this version of the protocol with each other.
#[track_caller]
fn all_speak(nodes: &Nodes, protocol: Protocol) {
    for node in &nodes.list {
        let status = node.status().expect("it runs");
        for other in status["nodes"].as_array().expect("nodes") {
            let own = other["node"] == *node.name;
            let wanted = (!own).then_some(u64::from(protocol.number()));
            assert_eq!(other["protocol"].as_u64(), wanted, "{}: {other}", node.name);
        }
    }
}
