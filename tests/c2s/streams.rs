//! Client streams that violate the protocol or a limit, on real sockets. `stream_protocol` tests
//! the framer and the negotiation without sockets.

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::support::raw::{HEADER, Raw, open_and_close};
use crate::support::{Node, Nodes, wait_for};

/// One node with two accounts.
pub(crate) fn start() -> Nodes {
    let nodes = Nodes::start(1);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    nodes
}

/// A stream error with this condition.
fn stream_error(condition: &str) -> String {
    format!("<{condition} xmlns='urn:ietf:params:xml:ns:xmpp-streams'/>")
}

#[track_caller]
fn assert_refused(node: &Node, opening: &str, condition: &str) {
    let mut raw = Raw::plain(node);
    raw.send(opening.as_bytes());
    let received = raw.read_until_closed();
    let expected = format!("<stream:error>{}", stream_error(condition));
    assert!(received.contains("<stream:stream "), "{opening}: no header in {received}");
    assert!(received.contains(&expected), "{opening}: no {condition} in {received}");
    assert!(received.ends_with("</stream:stream>"), "{opening}: not closed: {received}");
}

#[test]
fn invalid_stream_headers_are_refused() {
    simulated!();
    let nodes = start();
    let with = |from: &str, to: &str| HEADER.replace(from, to);
    assert_refused(&nodes.list[0], "GET / HTTP/1.1\r\n\r\n", "not-well-formed");
    assert_refused(
        &nodes.list[0],
        &with("to='localhost'", "to='elsewhere.example'"),
        "host-unknown",
    );
    assert_refused(&nodes.list[0], &with(" to='localhost'", ""), "improper-addressing");
    assert_refused(&nodes.list[0], &with(" version='1.0'>", ">"), "unsupported-version");
    assert_refused(
        &nodes.list[0],
        &with("version='1.0'>", "version='0.9'>"),
        "unsupported-version",
    );
    assert_refused(&nodes.list[0], &with("jabber:client", "jabber:server"), "invalid-namespace");
    assert_refused(
        &nodes.list[0],
        &with("http://etherx.jabber.org/streams", "urn:x"),
        "invalid-namespace",
    );
    assert_refused(
        &nodes.list[0],
        &with("<?xml version='1.0'?>", "<?xml version='1.0' encoding='ISO-8859-1'?>"),
        "unsupported-encoding",
    );
    assert_refused(&nodes.list[0], &format!("{HEADER}<!-- x -->"), "restricted-xml");
    assert_refused(&nodes.list[0], &format!("{HEADER}<message/>"), "not-authorized");
    assert_refused(&nodes.list[0], &format!("{HEADER}<a><b></a>"), "not-well-formed");
}

/// The stanza consists of quotation marks. As character references they would take six times as
/// much space, and fit into no frame between nodes.
#[test]
fn largest_stanza_reaches_another_node() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    for node in &mut nodes.list {
        node.configure("[c2s]\n", "[c2s]\nstanza_bytes_max = \"512KiB\"\n");
        node.start();
    }
    nodes.wait_until_all_agree();
    let clients = [("romeo", 0), ("juliet", 1)].map(|(user, at)| {
        nodes.account(user, "secret");
        let mut client = Raw::direct(&nodes.list[at]);
        client.bind(user, "secret", "here");
        client.send(b"<presence/><iq type='get' id='there'><ping xmlns='urn:xmpp:ping'/></iq>");
        client.read_until("id='there'");
        client
    });
    wait_for("all nodes list both sessions", || {
        nodes.list.iter().all(|node| node.sessions().len() == 2)
    });
    let [mut romeo, mut juliet] = clients;
    let to = "to='juliet@localhost/here'";
    let lang = "'".repeat(500_000);
    for (id, lang) in [("before", "en"), ("large", &lang), ("after", "en")] {
        let message =
            format!("<message {to} id='{id}' xml:lang=\"{lang}\"><body>x</body></message>");
        romeo.send(message.as_bytes());
    }
    let received = juliet.read_until("id='after'");
    let places = ["id='before'", "id='large'", &lang].map(|part| received.find(part));
    assert!(places[0].is_some() && places.is_sorted(), "{places:?}");
    let text = "x".repeat((512 << 10) - 100);
    romeo.send(format!("<message {to}><body>{text}</body></message>").as_bytes());
    assert!(romeo.read_until("</error>").contains("too large for the archive"));
    // the connection between the nodes is not affected
    nodes.wait_until_all_agree();
    assert!(!nodes.list[0].http("/metrics").contains("jabiru_cluster_too_large_total 1"));
}

#[test]
fn unauthenticated_clients_have_a_small_size_limit() {
    simulated!();
    let nodes = start();
    let mut raw = Raw::direct(&nodes.list[0]);
    raw.send(HEADER.as_bytes());
    raw.read_until("</stream:features>");
    raw.send(b"<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>");
    raw.send(&[b'A'; 20_000]);
    let received = raw.read_until_closed();
    assert!(received.contains(&stream_error("policy-violation")[..30]), "{received}");
}

#[test]
fn five_wrong_passwords_close_the_stream() {
    simulated!();
    let nodes = start();
    let mut raw = Raw::direct(&nodes.list[0]);
    raw.send(HEADER.as_bytes());
    raw.read_until("</stream:features>");
    let mut last = String::new();
    for attempt in 1..=5 {
        // \0romeo\0wrong
        raw.send(b"<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>AHJvbWVvAHdyb25n</auth>");
        let received = raw.read_until("</failure>");
        assert!(received.contains("<not-authorized/>"), "{attempt}: {received}");
        last = received;
    }
    let received = last + &raw.read_until_closed();
    assert!(received.contains(&stream_error("policy-violation")[..30]), "{received}");
}

#[test]
fn invalid_stanzas_are_answered_and_a_forged_sender_ends_the_stream() {
    simulated!();
    let nodes = start();
    let mut raw = Raw::direct(&nodes.list[0]);
    raw.bind("romeo", "r0m30", "stanzas");
    let mut exchange = |stanza: &str, end: &str| {
        raw.send(stanza.as_bytes());
        raw.read_until(end)
    };
    let pong =
        exchange("<iq type='get' id='1' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>", "/>");
    assert!(pong.contains("type='result'") && pong.contains("id='1'"), "{pong}");
    let unknown = exchange("<iq type='get' id='2' to='localhost'><x xmlns='urn:x'/></iq>", "</iq>");
    assert!(unknown.contains("<service-unavailable"), "{unknown}");
    let empty = exchange("<iq type='get' id='3'/>", "</iq>");
    assert!(empty.contains("<bad-request"), "{empty}");
    let malformed = exchange("<message to='@' id='4'><body>x</body></message>", "</message>");
    assert!(malformed.contains("<jid-malformed"), "{malformed}");
    let disco = exchange(
        "<iq type='get' id='5' to='localhost'><query xmlns='http://jabber.org/protocol/disco#info'/></iq>",
        "</iq>",
    );
    assert!(
        disco.contains("var='urn:xmpp:ping'") && disco.contains("category='server'"),
        "{disco}"
    );
    let version = exchange(
        "<iq type='get' id='6' to='localhost'><query xmlns='jabber:iq:version'/></iq>",
        "</iq>",
    );
    assert!(version.contains("Jabiru"), "{version}");
    let last =
        exchange("<iq type='get' id='7' to='localhost'><query xmlns='jabber:iq:last'/></iq>", "/>");
    assert!(last.contains("seconds='"), "{last}");
    let time = exchange(
        "<iq type='get' id='8' to='localhost'><time xmlns='urn:xmpp:time'/></iq>",
        "</iq>",
    );
    assert!(time.contains("<utc>") || time.contains("utc"), "{time}");
    let forged = exchange(
        "<message from='juliet@localhost' to='romeo@localhost'><body>x</body></message>",
        "</stream:stream>",
    );
    assert!(forged.contains(&stream_error("invalid-from")), "{forged}");
}

#[test]
fn oversized_and_deeply_nested_stanzas_end_the_stream() {
    simulated!();
    let nodes = start();
    let deep = format!("<message>{}", "<a>".repeat(100));
    let large = format!("<message><body>{}", "x".repeat(300_000));
    for (name, stanza) in [("deep", deep), ("large", large)] {
        let mut raw = Raw::direct(&nodes.list[0]);
        raw.bind("romeo", "r0m30", name);
        raw.send(stanza.as_bytes());
        let received = raw.read_until_closed();
        assert!(received.contains("<policy-violation"), "{name}: {received}");
    }
}

#[test]
fn malformed_stanza_is_not_delivered() {
    simulated!();
    let nodes = start();
    let mut juliet = Raw::direct(&nodes.list[0]);
    juliet.bind("juliet", "jul13t", "ears");
    juliet.send(b"<presence/>");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "mouth");
    romeo.send(b"<message to='juliet@localhost/ears'><body>half</bodi></message>");
    assert!(romeo.read_until_closed().contains("<not-well-formed"));
    juliet.send(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    let received = juliet.read_until("id='p'");
    assert!(!received.contains("half"), "{received}");
}

#[test]
fn each_domain_has_its_own_stream() {
    simulated!();
    let nodes = start();
    let mut raw = Raw::direct(&nodes.list[0]);
    raw.send(HEADER.replace("to='localhost'", "to='other.localhost'").as_bytes());
    let received = raw.read_until("</stream:features>");
    assert!(received.contains("from='other.localhost'"), "{received}");
}

#[test]
fn negotiation_timeout_ends_the_stream() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "");
    let path = nodes.list[0].folder.join("jabiru.toml");
    let config = fs::read_to_string(&path).expect("a config");
    // the minimum, so that the test is short
    let config = config.replace("[c2s]", "[c2s]\nnegotiation_timeout = '1s'");
    fs::write(&path, config).expect("writable");
    nodes.list[0].start();
    let mut raw = Raw::plain(&nodes.list[0]);
    raw.send(HEADER.as_bytes());
    let received = raw.read_until_closed();
    assert!(received.contains("<connection-timeout"), "{received}");
}

#[test]
fn address_that_guesses_passwords_is_refused_for_a_while() {
    simulated!();
    let nodes = Nodes::start_with(1, "[c2s.per_address]\nexempt = []\nattempts_max = 1\n");
    nodes.account("romeo", "secret");
    let node = &nodes.list[0];
    Raw::direct(node).bind("romeo", "secret", "orchard");
    let mut guesser = Raw::direct(node);
    guesser.send(HEADER.as_bytes());
    guesser.read_until("</stream:features>");
    // NUL romeo NUL wrong
    let auth =
        "<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>AHJvbWVvAHdyb25n</auth>";
    guesser.send(auth.as_bytes());
    guesser.read_until("</failure>");
    let mut next = Raw::plain(node);
    next.send(HEADER.as_bytes());
    let received = next.read_until_closed();
    assert!(
        received.contains("<policy-violation") && received.contains("too many attempts"),
        "{received}"
    );
    assert!(node.http("/metrics").contains("jabiru_c2s_authentication_failed_total 1"));
    wait_for("the address is admitted again", || {
        open_and_close(Raw::plain(node)).contains("<stream:features")
    });
}
