//! After a busy time, a node returns its memory to the system.

use std::fs;
use std::time::Duration;

use crate::support::deadline::Deadline;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

const ACCOUNTS: usize = 4;

/// Number of sessions of each account. Ten are allowed, and one more sends the messages.
const SESSIONS: usize = 9;

/// Number of contacts of each account. Each session requests all of them.
const CONTACTS: usize = 2_000;

/// Number of messages that wait for each session. Each is nearly as large as a stanza may be.
const MESSAGES: usize = 12;
const MESSAGE_BYTES: usize = 240_000;

/// Maximum time until an idle node has returned its memory.
const RETURN_TIME_MAX: Duration = Duration::from_secs(60);

/// Maximum additional memory of the node after that, in MiB: twice what was measured.
const RETAINED_MIB_MAX: u64 = 30;

/// Memory of a node's process without the pages of its program file, in MiB.
fn memory_mib(node: &Node) -> u64 {
    let status =
        fs::read_to_string(format!("/proc/{}/status", node.id())).expect("the node is running");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kibibytes = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kibibytes.expect("a number") >> 10
}

/// Writes a file with accounts that have large rosters.
fn write_accounts(folder: &std::path::Path) -> String {
    let item = |number| format!("<item jid='c{number}@localhost' subscription='both'/>");
    let roster = (0..CONTACTS).map(item).collect::<String>();
    let roster = format!("<query xmlns='jabber:iq:roster'>{roster}</query>");
    let user = |number| format!("<user name='u{number}' password='secret'>{roster}</user>");
    let users = (0..ACCOUNTS).map(user).collect::<String>();
    let path = folder.join("people.xml");
    let host = format!("<host jid='localhost'>{users}</host>");
    fs::write(&path, format!("<server-data xmlns='urn:xmpp:pie:0'>{host}</server-data>"))
        .expect("writable");
    path.display().to_string()
}

#[test]
fn memory_is_returned_within_a_minute() {
    if !cfg!(feature = "jemalloc") {
        return eprintln!("not tested: without jemalloc, the C library keeps most of the memory");
    }
    let mut nodes = Nodes::prepare(1, "[c2s.per_account]\nbytes_per_second_max = \"0B\"");
    let node = &mut nodes.list[0];
    // the clients acknowledge nothing, and must stay connected also on a slow machine
    let limits = "outbox_bytes_max = \"16MiB\"\nacknowledgement_timeout = \"5m\"\n";
    node.configure("[c2s]\n", &format!("[c2s]\nrequire_tls = false\n{limits}"));
    node.start();
    node.jabiru(&["import", &write_accounts(&node.folder)], "");
    node.stop();
    node.start();
    let before = memory_mib(node);

    let mut clients: Vec<(String, Raw)> = Vec::new();
    for number in 0..ACCOUNTS * SESSIONS {
        let (user, resource) = (format!("u{}", number % ACCOUNTS), format!("r{number}"));
        let mut client = Raw::plain(node);
        client.scram(&user, "secret", &resource);
        // the node keeps each message until the client acknowledges it
        client.send(b"<enable xmlns='urn:xmpp:sm:3'/>");
        client.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
        let roster = client.read_until("</query>");
        assert_eq!(roster.matches("<item ").count(), CONTACTS);
        clients.push((format!("{user}@localhost/{resource}"), client));
    }
    // headlines are not stored when the clients leave
    let mut sender = Raw::plain(node);
    sender.scram("u0", "secret", "sender");
    let body = format!("<body>{}</body>", "x".repeat(MESSAGE_BYTES));
    for (address, _) in &clients {
        let message = format!("<message to='{address}' type='headline'>{body}</message>");
        (0..MESSAGES).for_each(|_| sender.send(message.as_bytes()));
    }
    sender.send(b"<iq type='get' id='p'><ping xmlns='urn:xmpp:ping'/></iq>");
    sender.read_until("id='p'");
    let busy = memory_mib(node);
    eprintln!("    {before} MiB, {busy} MiB while busy");
    assert!(
        busy > before + 3 * RETAINED_MIB_MAX,
        "{before} MiB, {busy} MiB while busy: the load was too small"
    );

    drop((clients, sender));
    let deadline = Deadline::after(RETURN_TIME_MAX);
    while memory_mib(node) > before + RETAINED_MIB_MAX {
        let now = memory_mib(node);
        assert!(!deadline.left().is_zero(), "{before} MiB, {busy} MiB while busy, {now} MiB later");
        std::thread::sleep(Duration::from_millis(100));
    }
    eprintln!("    {} MiB after {:?}", memory_mib(node), RETURN_TIME_MAX - deadline.left());
}

#[test]
fn threads_of_a_wave_of_logins_end_while_single_logins_go_on() {
    const WAVE: usize = 40;
    let mut nodes = Nodes::prepare(1, "");
    // the checks of passwords must be slow enough to overlap
    nodes.list[0].configure("iterations = 4096", "iterations = 200000");
    nodes.list[0].start();
    nodes.account("romeo", "secret");
    let node = &nodes.list[0];
    let before = node.threads();
    let mut clients = Vec::from_iter((0..WAVE).map(|_| Raw::direct(node)));
    let ((), most) = node.most_threads_during(|| {
        for client in &mut clients {
            client.send_sasl2(("PLAIN", b"\0romeo\0secret"), "");
        }
        for mut client in clients {
            client.read_until("<success");
        }
    });
    assert!(most > before + 5, "{before} threads before the wave, {most} in it");
    wait_for("the threads end", || {
        Raw::direct(node).authenticate("romeo", "secret");
        node.threads() <= before + 2
    });
}
