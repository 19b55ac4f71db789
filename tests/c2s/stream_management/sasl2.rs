//! SASL2 and Bind 2 (XEP-0388, XEP-0386): a phone sends everything at once, and the first answer
//! resumes its session.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::sasl::hash::HashFunction;
use jabiru_simulator::{seed, simulated};

use super::{SM, attribute, juliet, message_numbers, send_numbered, start};
use crate::support::raw::Raw;
use crate::support::{Nodes, wait_for};

const DEVICE: &str = "<user-agent id='d4565fa7-4d72-4749-b3d3-740edbf87770'/>";

/// Opens a stream and authenticates at once, before it reads anything.
fn authenticate(nodes: &Nodes, at: usize, first: (&str, &[u8]), inside: &str) -> Raw {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.send_sasl2(first, inside);
    raw
}

/// Authenticates with a password.
fn with_password(nodes: &Nodes, at: usize, inside: &str) -> Raw {
    authenticate(nodes, at, ("PLAIN", b"\0romeo\0r0m30"), &format!("{DEVICE}{inside}"))
}

/// Authenticates with a login token.
fn with_token(nodes: &Nodes, at: usize, name: &str, token: &str, inside: &str) -> Raw {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.send_fast_token(name, token, inside);
    raw
}

const FAST: &str = "<fast xmlns='urn:xmpp:fast:0'/>";
const REQUEST_TOKEN: &str = "<request-token xmlns='urn:xmpp:fast:0' mechanism='HT-SHA-256-NONE'/>";

/// Requests a new session with stream management and carbons.
fn new_session() -> String {
    format!(
        "<bind xmlns='urn:xmpp:bind:0'><tag>phone</tag><enable xmlns='urn:xmpp:carbons:2'/>\
         <enable xmlns='{SM}' resume='true'/></bind>"
    )
}

/// Reads the `<success/>` element and, unless it resumes a stream, the stream features that follow it.
fn read_success(raw: &mut Raw) -> String {
    let received = raw.read_until("</success>");
    let (before, response) =
        received.split_at(received.find("<success").expect("a success element"));
    assert!(before.contains("</stream:features>"), "the features come first: {received}");
    let end = if response.contains("<resumed") { "</success>" } else { "</stream:features>" };
    raw.read_more_until(response.to_owned(), end)
}

fn jid(response: &str) -> String {
    let (_, rest) = response.split_once("<authorization-identifier>").expect("an address");
    rest.split('<').next().expect("its end").to_owned()
}

#[test]
fn sasl2_resumes_on_another_node_with_the_first_answer() {
    simulated!();
    let nodes = start(2, "");
    let mut romeo = with_password(&nodes, 0, &new_session());
    let first = read_success(&mut romeo);
    let (own, id) = (jid(&first), attribute(&first, " id"));
    assert!(own.starts_with("romeo@localhost/phone/"), "{own}");
    romeo.send(b"<presence/>");
    romeo.read_until("<presence");
    let mut juliet = juliet(&nodes, 1);
    juliet.read_until(&format!("from='{own}'"));
    romeo.read_until("from='juliet@localhost/balcony'");
    // the connection is lost, and two messages arrive meanwhile
    drop(romeo);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    send_numbered(&mut juliet, &own, 2);
    let resume = format!("<resume xmlns='{SM}' h='2' previd='{id}'/>{}", new_session());
    let mut romeo = with_password(&nodes, 1, &resume);
    let again = read_success(&mut romeo);
    assert!(again.contains("<resumed") && !again.contains("<bound"), "{again}");
    assert_eq!(jid(&again), own);
    let again = romeo.read_more_until(again, "word 2.");
    assert_eq!(message_numbers(&again), [1, 2]);
    assert!(!again.contains("<stream:features"), "none follow a resumption: {again}");
    // if the old session is unknown, the client gets a new one instead
    let other = resume.replace(&id, "other");
    let mut romeo = with_password(&nodes, 0, &other);
    let new = read_success(&mut romeo);
    assert!(new.contains("<failed") && new.contains("<bound"), "{new}");
    assert_eq!(jid(&new), own);
    send_numbered(&mut juliet, &own, 3);
    romeo.send(b"<presence/>");
    romeo.read_until("word 3.");
}

#[test]
fn sasl2_resumes_after_a_kill() {
    let mut nodes = start(2, "");
    let mut romeo = with_password(&nodes, 0, &new_session());
    let first = read_success(&mut romeo);
    let (own, id) = (jid(&first), attribute(&first, " id"));
    romeo.send(b"<presence/>");
    super::wait_for_ack(&mut romeo, 1);
    nodes.list[0].kill();
    send_numbered(&mut juliet(&nodes, 1), &own, 1);
    let resume = format!("<resume xmlns='{SM}' h='1' previd='{id}'/>{}", new_session());
    let mut romeo = with_password(&nodes, 1, &resume);
    let again = read_success(&mut romeo);
    assert!(again.contains("<resumed") && !again.contains("<bound"), "{again}");
    assert_eq!(message_numbers(&romeo.read_more_until(again, "word 1.")), [1]);
}

/// xmpp.js answers a request while it still verifies `<success/>`. It does not count that answer, and
/// writes it ahead of the stanzas that it sends again.
fn check_no_ping_follows_success(is_frozen: bool) {
    let mut nodes = start(2, "");
    let mut romeo = with_password(&nodes, 0, &new_session());
    let first = read_success(&mut romeo);
    let (own, id) = (jid(&first), attribute(&first, " id"));
    romeo.send(b"<presence/>");
    super::wait_for_ack(&mut romeo, 1);
    if is_frozen {
        nodes.list[0].signal("-STOP");
    } else {
        nodes.list[0].kill();
    }
    wait_for("the node is given up", || nodes.list[1].metric("jabiru_cluster_nodes_gone") > 0.0);
    let resume = format!("<resume xmlns='{SM}' h='0' previd='{id}'/>");
    let mut romeo = with_password(&nodes, 1, &resume);
    let again = read_success(&mut romeo);
    assert!(again.contains("<resumed"), "{again}");
    romeo.send(format!("<a xmlns='{SM}' h='0'/>").as_bytes());
    let received = again + romeo.read_available().as_str();
    assert!(!received.contains("<iq"), "{received}");
    romeo.send(format!("<r xmlns='{SM}'/>").as_bytes());
    let received = romeo.read_until("id='resumed-");
    assert!(!is_frozen || received.contains("id='backup'"), "{received}");
    send_numbered(&mut juliet(&nodes, 1), &own, 1);
    romeo.read_until("word 1.");
}

#[test]
fn sasl2_resumption_after_a_kill_gets_its_ping_when_the_client_has_spoken() {
    simulated!();
    check_no_ping_follows_success(false);
}

#[test]
fn sasl2_resumption_after_a_freeze_gets_its_ping_when_the_client_has_spoken() {
    simulated!();
    check_no_ping_follows_success(true);
}

/// Odd seeds resume at the other node. With seeds 2 and 3, the client sends nothing afterwards.
fn check_pause_after_resumption(has_token: bool) {
    let nodes = start(2, "");
    let mut romeo = with_password(&nodes, 0, &format!("{REQUEST_TOKEN}{}", new_session()));
    let first = read_success(&mut romeo);
    let (own, id, token) = (jid(&first), attribute(&first, " id"), attribute(&first, " token"));
    drop(romeo);
    let mut juliet = juliet(&nodes, 0);
    send_numbered(&mut juliet, &own, 1);
    let ping = format!("<iq type='get' id='there' to='{own}'><ping xmlns='urn:xmpp:ping'/></iq>");
    juliet.send(ping.as_bytes());
    send_numbered(&mut juliet, &own, 2);
    juliet.read_available();
    let (at, resume) = (seed() as usize % 2, format!("<resume xmlns='{SM}' h='0' previd='{id}'/>"));
    let mut romeo = match has_token {
        true => with_token(&nodes, at, "romeo", &token, &format!("{DEVICE}{FAST}{resume}")),
        false => with_password(&nodes, at, &resume),
    };
    let early = read_success(&mut romeo) + romeo.read_available().as_str();
    assert!(early.contains("<resumed") && !early.contains("<iq"), "{early}");
    assert_eq!(message_numbers(&early), if has_token { &[][..] } else { &[1] });
    let all = if seed() % 4 < 2 {
        romeo.send(b"<active xmlns='urn:xmpp:csi:0'/>");
        early + romeo.read_available().as_str()
    } else {
        romeo.read_more_until(early, "word 2.")
    };
    assert!(all.contains("id='there'") && message_numbers(&all) == [1, 2], "{all}");
}

#[test]
fn sasl2_resumption_gets_a_request_when_the_client_has_spoken_or_stays_silent() {
    simulated!(0..4);
    check_pause_after_resumption(false);
}

/// An app on xmpp.js can send a receipt while the library still verifies the server's proof of the token.
#[test]
fn resumption_with_an_unbound_token_gets_no_stanza_behind_success() {
    simulated!(0..4);
    check_pause_after_resumption(true);
}

/// While xmpp.js verifies `<success/>`, it answers `<r/>` with the count of its previous stream.
#[test]
fn bind2_with_a_frozen_backup_node_gets_its_marker_when_the_client_has_spoken() {
    simulated!();
    let nodes = start(2, "");
    nodes.list[1].signal("-STOP");
    let mut romeo = with_password(&nodes, 0, &new_session());
    let received = read_success(&mut romeo) + romeo.read_available().as_str();
    assert!(!received.contains("<iq") && !received.contains("<r "), "{received}");
    romeo.send(b"<presence/>");
    romeo.read_until("id='backup'");
}

#[test]
fn bind2_enables_carbons_and_stream_management() {
    simulated!();
    let nodes = start(1, "");
    let mut phone = with_password(&nodes, 0, &new_session());
    assert!(read_success(&mut phone).contains("<enabled xmlns='urn:xmpp:sm:3' id="));
    let mut desk = Raw::direct(&nodes.list[0]);
    desk.bind("romeo", "r0m30", "desk");
    send_numbered(&mut desk, "juliet@localhost", 1);
    let copy = phone.read_until("</message>");
    assert!(copy.contains("<sent xmlns='urn:xmpp:carbons:2'>"), "{copy}");
    phone.send(format!("<a xmlns='{SM}' h='1'/><r xmlns='{SM}'/>").as_bytes());
    assert!(phone.read_until("<a ").contains("h='0'"));
}

#[test]
fn fast_token_is_valid_on_all_nodes_and_outlives_its_node() {
    simulated!();
    let mut nodes = start(3, "");
    let mut romeo = with_password(&nodes, 0, &format!("{REQUEST_TOKEN}{}", new_session()));
    let first = read_success(&mut romeo);
    let (own, id, token) = (jid(&first), attribute(&first, " id"), attribute(&first, " token"));
    drop(romeo);
    // the client resumes its session at another node with a single request
    let resume = format!("{DEVICE}{FAST}<resume xmlns='{SM}' h='0' previd='{id}'/>");
    let mut romeo = with_token(&nodes, 1, "romeo", &token, &format!("{resume}{}", new_session()));
    let again = read_success(&mut romeo);
    assert!(again.contains("<resumed") && jid(&again) == own, "{again}");
    let server_proof = STANDARD.encode(HashFunction::Sha256.hmac(token.as_bytes(), b"Responder"));
    assert!(again.contains(&format!("<additional-data>{server_proof}<")), "{again}");
    nodes.list[0].kill();
    let mut romeo =
        with_token(&nodes, 2, "romeo", &token, &format!("{DEVICE}{FAST}{}", new_session()));
    assert!(read_success(&mut romeo).contains("<bound"));
}

#[test]
fn invalid_fast_token_is_refused_with_the_reason() {
    simulated!();
    let nodes = start(2, "");
    let device_and_fast = format!("{DEVICE}{FAST}");
    let new_token = |password: &str| {
        let plain = format!("\0romeo\0{password}");
        let inside = format!("{DEVICE}{REQUEST_TOKEN}");
        let mut raw = authenticate(&nodes, 0, ("PLAIN", plain.as_bytes()), &inside);
        attribute(&read_success(&mut raw), " token")
    };
    let check = |name: &str, token: &str, inside: &str, expected: &str| {
        let received =
            with_token(&nodes, 1, name, token, inside).read_until("</authorization-identifier>");
        assert!(received.contains(expected), "{expected}: {received}");
    };
    let refused = |token: &str, condition: &str| {
        let mut raw = with_token(&nodes, 1, "romeo", token, &device_and_fast);
        let received = raw.read_until("</failure>");
        assert!(received.contains(&format!("<{condition} ")), "{condition}: {received}");
    };
    // a login with a counter is stored before it is confirmed
    let first_use = device_and_fast.replace("<fast ", "<fast count='1' ");
    let used = new_token("r0m30");
    check("romeo", &used, &first_use, "romeo@localhost");
    let unused = new_token("r0m30");
    let token = new_token("r0m30");
    check("romeo", &token, &first_use, "romeo@localhost");
    refused(&used, "credentials-expired");
    refused(&unused, "credentials-expired");
    check("romeo", &token, &device_and_fast, "romeo@localhost");
    // tokens of another account, of another device, and an invented one
    for (name, token, inside) in [
        ("juliet", &*token, device_and_fast.clone()),
        ("romeo", &*token, device_and_fast.replace("d4565fa7", "00000000")),
        ("romeo", "made up", device_and_fast.clone()),
    ] {
        let received = with_token(&nodes, 1, name, token, &inside).read_until("</failure>");
        assert!(received.contains("<not-authorized "), "{name}: {received}");
    }
    // a login with a counter cannot be repeated
    let counted = device_and_fast.replace("<fast ", "<fast count='7' ");
    check("romeo", &token, &counted, "romeo@localhost");
    let received = with_token(&nodes, 0, "romeo", &token, &counted).read_until("</failure>");
    assert!(received.contains("<not-authorized "), "{received}");
    // the client invalidates its token
    let last = device_and_fast.replace("<fast ", "<fast invalidate='true' ");
    check("romeo", &token, &last, "romeo@localhost");
    refused(&token, "credentials-expired");
    let token = new_token("r0m30");
    nodes.list[1].jabiru(&["ban", "romeo@localhost"], "");
    nodes.list[1].jabiru(&["unban", "romeo@localhost"], "");
    refused(&token, "not-authorized");
    let token = new_token("r0m30");
    nodes.list[1].jabiru(&["user", "password", "romeo@localhost"], "second");
    refused(&token, "credentials-expired");
    let token = new_token("second");
    nodes.list[1].jabiru(&["user", "remove", "romeo@localhost"], "");
    nodes.account("romeo", "second");
    refused(&token, "not-authorized");
}
