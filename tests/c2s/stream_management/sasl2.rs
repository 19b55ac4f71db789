//! SASL2 and Bind 2 (XEP-0388, XEP-0386): a phone sends everything at once, and the first answer
//! resumes its session.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::sasl::hash::HashFunction;

use super::{SM, attribute, juliet, say, start, words};
use crate::support::Nodes;
use crate::support::raw::Raw;

const DEVICE: &str = "<user-agent id='d4565fa7-4d72-4749-b3d3-740edbf87770'/>";

/// Opens a stream and authenticates at once, before it reads anything.
fn say_all(nodes: &Nodes, at: usize, first: (&str, &[u8]), inside: &str) -> Raw {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.say_all(first, inside);
    raw
}

/// Authenticates with a password.
fn knock(nodes: &Nodes, at: usize, inside: &str) -> Raw {
    say_all(nodes, at, ("PLAIN", b"\0romeo\0r0m30"), &format!("{DEVICE}{inside}"))
}

/// Authenticates with a login token.
fn redeem(nodes: &Nodes, at: usize, name: &str, token: &str, inside: &str) -> Raw {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.redeem(name, token, inside);
    raw
}

const FAST: &str = "<fast xmlns='urn:xmpp:fast:0'/>";
const WISH: &str = "<request-token xmlns='urn:xmpp:fast:0' mechanism='HT-SHA-256-NONE'/>";

/// Requests a new session with stream management and carbons.
fn new_session() -> String {
    format!(
        "<bind xmlns='urn:xmpp:bind:0'><tag>phone</tag><enable xmlns='urn:xmpp:carbons:2'/>\
         <enable xmlns='{SM}' resume='true'/></bind>"
    )
}

/// The answer after the first stream features.
fn answer(raw: &mut Raw) -> String {
    let heard = raw.hear("</success>");
    let (before, answer) = heard.split_at(heard.find("<success").expect("an answer"));
    assert!(before.contains("</stream:features>"), "in their order: {heard}");
    raw.hear_on(answer.to_owned(), "</stream:features>")
}

fn jid(answer: &str) -> String {
    let (_, rest) = answer.split_once("<authorization-identifier>").expect("an address");
    rest.split('<').next().expect("its end").to_owned()
}

#[test]
fn sasl2_resumes_on_another_node_with_the_first_answer() {
    let nodes = start(2, "");
    let mut romeo = knock(&nodes, 0, &new_session());
    let first = answer(&mut romeo);
    let (own, id) = (jid(&first), attribute(&first, " id"));
    assert!(own.starts_with("romeo@localhost/phone/"), "{own}");
    romeo.say(b"<presence/>");
    romeo.hear("<presence");
    let mut juliet = juliet(&nodes, 1);
    juliet.hear(&format!("from='{own}'"));
    romeo.hear("from='juliet@localhost/balcony'");
    // the connection is lost, and two messages arrive meanwhile
    drop(romeo);
    say(&mut juliet, "romeo@localhost", 1);
    say(&mut juliet, &own, 2);
    let resume = format!("<resume xmlns='{SM}' h='2' previd='{id}'/>{}", new_session());
    let mut romeo = knock(&nodes, 1, &resume);
    let again = answer(&mut romeo);
    assert!(again.contains("<resumed") && !again.contains("<bound"), "{again}");
    assert_eq!(jid(&again), own);
    assert_eq!(words(&romeo.hear_on(again, "word 2.")), [1, 2]);
    // if the old session is unknown, the client gets a new one instead
    let other = resume.replace(&id, "other");
    let mut romeo = knock(&nodes, 0, &other);
    let new = answer(&mut romeo);
    assert!(new.contains("<failed") && new.contains("<bound"), "{new}");
    assert_eq!(jid(&new), own);
    say(&mut juliet, &own, 3);
    romeo.say(b"<presence/>");
    romeo.hear("word 3.");
}

#[test]
fn bind2_enables_carbons_and_stream_management() {
    let nodes = start(1, "");
    let mut phone = knock(&nodes, 0, &new_session());
    assert!(answer(&mut phone).contains("<enabled xmlns='urn:xmpp:sm:3' id="));
    let mut desk = Raw::direct(&nodes.list[0]);
    desk.bind("romeo", "r0m30", "desk");
    say(&mut desk, "juliet@localhost", 1);
    let copy = phone.hear("</message>");
    assert!(copy.contains("<sent xmlns='urn:xmpp:carbons:2'>"), "{copy}");
    phone.say(format!("<a xmlns='{SM}' h='1'/><r xmlns='{SM}'/>").as_bytes());
    assert!(phone.hear("<a ").contains("h='0'"));
}

#[test]
fn fast_token_is_valid_on_all_nodes_and_outlives_its_node() {
    let mut nodes = start(3, "");
    let mut romeo = knock(&nodes, 0, &format!("{WISH}{}", new_session()));
    let first = answer(&mut romeo);
    let (own, id, token) = (jid(&first), attribute(&first, " id"), attribute(&first, " token"));
    drop(romeo);
    // the client resumes its session at another node with a single request
    let resume = format!("{DEVICE}{FAST}<resume xmlns='{SM}' h='0' previd='{id}'/>");
    let mut romeo = redeem(&nodes, 1, "romeo", &token, &format!("{resume}{}", new_session()));
    let again = answer(&mut romeo);
    assert!(again.contains("<resumed") && jid(&again) == own, "{again}");
    let theirs = STANDARD.encode(HashFunction::Sha256.hmac(token.as_bytes(), b"Responder"));
    assert!(again.contains(&format!("<additional-data>{theirs}<")), "{again}");
    nodes.list[0].kill();
    let mut romeo = redeem(&nodes, 2, "romeo", &token, &format!("{DEVICE}{FAST}{}", new_session()));
    assert!(answer(&mut romeo).contains("<bound"));
}

#[test]
fn invalid_fast_token_is_refused_with_the_reason() {
    let nodes = start(2, "");
    let device_and_fast = format!("{DEVICE}{FAST}");
    let given = |password: &str| {
        let plain = format!("\0romeo\0{password}");
        let inside = format!("{DEVICE}{WISH}");
        let mut raw = say_all(&nodes, 0, ("PLAIN", plain.as_bytes()), &inside);
        attribute(&answer(&mut raw), " token")
    };
    let check = |name: &str, token: &str, inside: &str, expected: &str| {
        let heard = redeem(&nodes, 1, name, token, inside).hear("</authorization-identifier>");
        assert!(heard.contains(expected), "{expected}: {heard}");
    };
    let refused = |token: &str, why: &str| {
        let mut raw = redeem(&nodes, 1, "romeo", token, &device_and_fast);
        let heard = raw.hear("</failure>");
        assert!(heard.contains(&format!("<{why} ")), "{why}: {heard}");
    };
    let token = given("r0m30");
    check("romeo", &token, &device_and_fast, "romeo@localhost");
    // tokens of another account, of another device, and an invented one
    for (name, token, inside) in [
        ("juliet", &*token, device_and_fast.clone()),
        ("romeo", &*token, device_and_fast.replace("d4565fa7", "00000000")),
        ("romeo", "made up", device_and_fast.clone()),
    ] {
        let heard = redeem(&nodes, 1, name, token, &inside).hear("</failure>");
        assert!(heard.contains("<not-authorized "), "{name}: {heard}");
    }
    // a login with a counter cannot be repeated
    let counted = device_and_fast.replace("<fast ", "<fast count='7' ");
    check("romeo", &token, &counted, "romeo@localhost");
    let heard = redeem(&nodes, 0, "romeo", &token, &counted).hear("</failure>");
    assert!(heard.contains("<not-authorized "), "{heard}");
    // the client invalidates its token
    let last = device_and_fast.replace("<fast ", "<fast invalidate='true' ");
    check("romeo", &token, &last, "romeo@localhost");
    refused(&token, "not-authorized");
    let token = given("r0m30");
    nodes.list[1].jabiru(&["ban", "romeo@localhost"], "");
    nodes.list[1].jabiru(&["unban", "romeo@localhost"], "");
    refused(&token, "not-authorized");
    let token = given("r0m30");
    nodes.list[1].jabiru(&["user", "password", "romeo@localhost"], "second");
    refused(&token, "credentials-expired");
    let token = given("second");
    nodes.list[1].jabiru(&["user", "remove", "romeo@localhost"], "");
    nodes.account("romeo", "second");
    refused(&token, "not-authorized");
}
