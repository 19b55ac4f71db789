//! In-band registration (XEP-0077): users create, change and cancel accounts.

use crate::support::raw::{HEADER, Raw};
use crate::support::{Node, Nodes, wait_for};

const REGISTER: &str = "jabber:iq:register";

const OPEN: &str = "[register]\nenabled = true\nper_address_max = 2\n";

pub(crate) fn log_in(node: &Node, user: &str, password: &str, resource: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, password, resource);
    raw
}

/// A stream before authentication.
pub(crate) fn open(node: &Node) -> Raw {
    let mut raw = Raw::direct(node);
    raw.say(HEADER.as_bytes());
    raw.hear("</stream:features>");
    raw
}

/// Sends a request, and returns the answer.
#[track_caller]
pub(crate) fn ask(raw: &mut Raw, attributes: &str, payload: &str) -> String {
    raw.say(format!("<iq {attributes} id='ask'>{payload}</iq>").as_bytes());
    let mut heard = String::new();
    loop {
        heard += &raw.hear(">");
        let is_whole = |text: &str| {
            let rest = text.split("id='ask'").nth(1).unwrap_or_default();
            rest.starts_with(" type='result'/>") || rest.contains("</iq>")
        };
        if is_whole(&heard) {
            return heard;
        }
        assert!(!heard.contains("</stream:stream>"), "{heard}");
    }
}

pub(crate) fn registration(username: &str, password: &str) -> String {
    format!(
        "<query xmlns='{REGISTER}'><username>{username}</username>\
         <password>{password}</password></query>"
    )
}

#[test]
fn accounts_are_registered_up_to_the_limit_per_address() {
    let nodes = Nodes::start_with(2, OPEN);
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    let make = |node: &Node, name: &str| {
        ask(&mut open(node), "type='set'", &registration(name, "balcony1"))
    };
    assert!(make(n0, "Juliet").contains("type='result'"));
    // all nodes have the account at once
    log_in(n1, "juliet", "balcony1", "x");
    assert!(make(n1, "juliet").contains("<conflict"));
    assert!(make(n0, "postmaster").contains("<not-acceptable"));
    assert!(make(n0, "romeo").contains("type='result'"));
    let limited = make(n0, "nurse");
    assert!(limited.contains("<resource-constraint") && limited.contains("type='wait'"));
    assert!(make(n1, "nurse").contains("type='result'"), "each node counts for itself");
    // registration is not offered before TLS
    let mut plain = Raw::plain(n0);
    plain.say(HEADER.as_bytes());
    assert!(!plain.hear("</stream:features>").contains("iq-register"));
}

#[test]
fn disabled_registration_is_refused() {
    let nodes = Nodes::start(1);
    let mut raw = open(&nodes.list[0]);
    let asked = format!("<iq type='set' id='1'>{}</iq>", registration("romeo", "balcony1"));
    raw.say(asked.as_bytes());
    assert!(raw.rest().contains("<not-authorized"));
}

#[test]
fn only_the_owner_changes_a_password() {
    let nodes = Nodes::start(3);
    for user in ["romeo", "juliet"] {
        nodes.account(user, "secret");
    }
    // one of the nodes is the home node of the account
    for (at, node) in nodes.list.iter().enumerate() {
        let (old, new) = (format!("secret{at}-old"), format!("secret{at}-new"));
        node.jabiru(&["user", "password", "romeo@localhost"], &old);
        let mut romeo = log_in(node, "romeo", &old, "a");
        let mut other = log_in(&nodes.list[(at + 1) % 3], "romeo", &old, "b");
        let get = format!("<query xmlns='{REGISTER}'/>");
        let response = ask(&mut romeo, "type='get' to='localhost'", &get);
        assert!(response.contains("<registered/><username>romeo</username>"), "{response}");
        for to in ["", "to='localhost'", "to='romeo@localhost'"] {
            let attributes = format!("type='set' {to}");
            let forbidden = ask(&mut romeo, &attributes, &registration("juliet", &new));
            assert!(forbidden.contains("<forbidden"), "{to}: {forbidden}");
            let weak = ask(&mut romeo, &attributes, &registration("romeo", "short"));
            assert!(weak.contains("<not-acceptable"), "{to}: {weak}");
            let none =
                ask(&mut romeo, &attributes, &registration("romeo", "\u{ad}".repeat(9).as_str()));
            assert!(none.contains("<not-acceptable"), "{to}: {none}");
            let done = ask(&mut romeo, &attributes, &registration("Romeo", &new));
            assert!(done.contains("type='result'"), "{to}: {done}");
        }
        let theirs =
            ask(&mut romeo, "type='set' to='juliet@localhost'", &registration("juliet", &new));
        assert!(theirs.contains("<forbidden"), "{theirs}");
        let elsewhere =
            ask(&mut romeo, "type='set' to='other.localhost'", &registration("romeo", &new));
        assert!(elsewhere.contains("<not-allowed"), "{elsewhere}");
        let ping = ask(&mut other, "type='get' to='localhost'", "<ping xmlns='urn:xmpp:ping'/>");
        assert!(ping.contains("type='result'"), "the other session stays: {ping}");
        log_in(&nodes.list[(at + 2) % 3], "romeo", &new, "c");
    }
}

#[test]
fn owner_cancels_the_account_on_any_node() {
    let nodes = Nodes::start(3);
    nodes.account("juliet", "secret");
    for (at, to) in ["", "to='localhost'", "to='romeo@localhost'"].into_iter().enumerate() {
        nodes.account("romeo", "secret");
        let both = ["add", "juliet@localhost", "--subscription", "both"];
        nodes.list[0].jabiru(&[&["roster", "romeo@localhost"][..], &both].concat(), "");
        let mut romeo = log_in(&nodes.list[at], "romeo", "secret", "a");
        let mut other = log_in(&nodes.list[(at + 1) % 3], "romeo", "secret", "b");
        let not_alone = format!("<query xmlns='{REGISTER}'><remove/><username/></query>");
        let refused = ask(&mut romeo, &format!("type='set' {to}"), &not_alone);
        assert!(refused.contains("<bad-request"), "{to}: {refused}");
        let remove = format!("<query xmlns='{REGISTER}'><remove/></query>");
        romeo.say(format!("<iq type='set' {to} id='ask'>{remove}</iq>").as_bytes());
        let heard = romeo.rest();
        let result = heard.find("id='ask' type='result'").expect("a result");
        let end = heard.find("<not-authorized").expect("the end");
        assert!(result < end, "{to}: the result comes first: {heard}");
        assert!(other.rest().contains("<not-authorized"), "{to}");
        let list = || nodes.list[0].jabiru(&["user", "list"], "");
        wait_for("it is gone", || list() == "juliet@localhost\n");
        let roster = || nodes.list[2].jabiru(&["roster", "juliet@localhost"], "");
        wait_for("juliet knows", || roster().contains("none"));
    }
}
