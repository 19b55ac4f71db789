//! What users of two services do: they chat, send requests, become contacts, see each other's
//! presence, and receive messages that were stored while they were away.

use super::Fixture;
use super::ours::OURS;
use super::peer::{Kind, Proof};
use super::person::Person;

/// Checks chat, requests, subscriptions, presence and offline messages, in this order.
pub async fn check_common_features(kind: Kind, proof: Proof, count: usize) {
    let fixture = Fixture::start(kind, proof, count, "");
    let mut romeo = fixture.local_client("romeo", 0).await;
    let mut anna = fixture.remote_client("anna").await;
    // in both directions, and each side sends first once
    romeo.send_chat(&anna.jid.clone(), "first").await;
    let first = anna.read_message("first").await;
    assert!(first.contains("<body>first</body>"), "{first}");
    anna.send_chat(&romeo.jid.clone(), "second").await;
    romeo.read_message("second").await;
    for node in 0..count {
        let mut juliet = fixture.local_client("juliet", node).await;
        let text = format!("by{node}");
        juliet.send_chat(&anna.jid.clone(), &text).await;
        anna.read_message(&text).await;
        anna.send_chat(&juliet.jid.clone(), &format!("re{text}")).await;
        juliet.read_message(&format!("re{text}")).await;
        juliet.log_out().await;
    }
    // requests to servers, accounts and clients are answered
    let disco = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
    let vcard = "<vCard xmlns='vcard-temp'/>";
    let peer_domain = fixture.peer.domain;
    let (anna_jid, romeo_jid) = (anna_of(peer_domain), format!("romeo@{OURS}"));
    for (theirs, ours, payload, expected) in
        [(peer_domain, OURS, disco, "identity"), (&anna_jid, &romeo_jid, vcard, "<iq")]
    {
        for answer in
            [romeo.request("get", theirs, payload).await, anna.request("get", ours, payload).await]
        {
            assert!(answer.contains(expected), "{answer}");
        }
    }
    let name = "<vCard xmlns='vcard-temp'><FN>Romeo Montague</FN></vCard>";
    romeo.request("set", &format!("romeo@{OURS}"), name).await;
    fixture.ours.nodes.wait_until_all_agree();
    let seen = anna.request("get", &format!("romeo@{OURS}"), vcard).await;
    assert!(seen.contains("Romeo Montague"), "{seen}");
    let unknown = anna.request("get", &format!("nobody@{OURS}"), vcard).await;
    assert!(unknown.contains("service-unavailable"), "{unknown}");
    // they become contacts, and see each other's presence
    befriend(&mut romeo, &mut anna).await;
    anna.log_out().await;
    romeo.read_presence(&anna_of(peer_domain), "unavailable").await;
    let mut anna = fixture.remote_client("anna").await;
    anna.read_presence(&format!("romeo@{OURS}"), "").await;
    romeo.read_presence(&anna_of(peer_domain), "").await;
    romeo.log_out().await;
    anna.read_presence(&format!("romeo@{OURS}"), "unavailable").await;
    // messages are stored while they are away
    anna.send_chat(&format!("romeo@{OURS}"), "later").await;
    // the home node has the message when a later request to the account is answered
    anna.request("get", &romeo_jid, vcard).await;
    let mut romeo = fixture.local_client("romeo", count - 1).await;
    let later = romeo.read_message("later").await;
    assert!(later.contains("<delay"), "{later}");
    anna.read_presence(&format!("romeo@{OURS}"), "").await;
    anna.log_out().await;
    romeo.read_presence(&anna_of(peer_domain), "unavailable").await;
    romeo.send_chat(&anna_of(peer_domain), "soon").await;
    romeo.request("get", peer_domain, disco).await;
    let mut anna = fixture.remote_client("anna").await;
    anna.read_message("soon").await;
}

/// The service that sends first opens the stream that both use.
pub async fn check_shared_stream(count: usize) {
    for is_opened_locally in [true, false] {
        let fixture = Fixture::start(Kind::Prosody, Proof::Bidirectional, count, "");
        let mut romeo = fixture.local_client("romeo", count - 1).await;
        let mut anna = fixture.remote_client("anna").await;
        let (local_jid, remote_jid) = (romeo.jid.clone(), anna.jid.clone());
        let direction = match is_opened_locally {
            true => "to+from",
            false => {
                anna.send_chat(&local_jid, "zero").await;
                romeo.read_message("zero").await;
                "from+to"
            }
        };
        for round in 0..3 {
            romeo.send_chat(&remote_jid, &format!("hi{round}")).await;
            anna.read_message(&format!("hi{round}")).await;
            anna.send_chat(&local_jid, &format!("ho{round}")).await;
            romeo.read_message(&format!("ho{round}")).await;
        }
        let output = fixture.ours.nodes.list[0].jabiru(&["s2s", "--json"], "");
        let lines: Vec<serde_json::Value> = serde_json::from_str(&output).expect("JSON");
        let seen: Vec<_> = lines.iter().map(|line| line["direction"].clone()).collect();
        assert_eq!(seen, [direction], "{output}");
    }
}

/// Clients on each of three nodes query the archive of a room at Prosody. One of them is neither on
/// the node of the connection nor on the account's home node.
pub async fn check_room_history() {
    const MESSAGES: usize = 3;
    let fixture = Fixture::start(Kind::Prosody, Proof::Dialback, 3, "[archive]");
    let room = format!("tea@rooms.{}", fixture.peer.domain);
    let mut anna = fixture.remote_client("anna").await;
    let join = "<x xmlns='http://jabber.org/protocol/muc'/>";
    anna.send(&format!("<presence to='{room}/anna'>{join}</presence>")).await;
    for id in 0..MESSAGES {
        let body = "<body>hi</body>";
        anna.send(&format!("<message to='{room}' type='groupchat' id='{id}'>{body}</message>"))
            .await;
        anna.read_message(&id.to_string()).await;
    }
    for (user, node) in
        ["romeo", "juliet"].into_iter().flat_map(|user| [0, 1, 2].map(|at| (user, at)))
    {
        let mut reader = fixture.local_client(user, node).await;
        for _ in 0..5 {
            let query = "<query xmlns='urn:xmpp:mam:2'/>";
            reader.send(&format!("<iq type='set' id='query' to='{room}'>{query}</iq>")).await;
            for at in 0..=MESSAGES {
                let next = reader.read_until("the history", |stanza| stanza.contains(&room)).await;
                let expected = if at < MESSAGES { "<result " } else { "<fin " };
                assert!(next.contains(expected), "{user} on node {node}: {next}");
            }
        }
        reader.log_out().await;
    }
}

fn anna_of(domain: &str) -> String {
    format!("anna@{domain}")
}

/// Makes the two contacts of each other.
async fn befriend(one: &mut Person, other: &mut Person) {
    let [first, second] = [one.bare().to_owned(), other.bare().to_owned()];
    one.send(&format!("<presence type='subscribe' to='{second}'/>")).await;
    other.read_presence(&first, "subscribe").await;
    other.send(&format!("<presence type='subscribed' to='{first}'/>")).await;
    one.read_presence(&second, "subscribed").await;
    one.read_presence(&second, "").await;
    other.send(&format!("<presence type='subscribe' to='{first}'/>")).await;
    one.read_presence(&second, "subscribe").await;
    one.send(&format!("<presence type='subscribed' to='{second}'/>")).await;
    other.read_presence(&first, "subscribed").await;
    other.read_presence(&first, "").await;
}
