//! In-band registration (XEP-0077): users create, change and cancel accounts.

use jabiru_simulator::simulated;

use crate::support::raw::{HEADER, Raw};
use crate::support::{Node, Nodes, wait_for};

const REGISTER: &str = "jabber:iq:register";

const OPEN_REGISTRATION: &str = "[register]\nenabled = true\nper_address_max = 2\n";

pub(crate) fn log_in(node: &Node, user: &str, password: &str, resource: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, password, resource);
    raw
}

/// A stream before authentication.
pub(crate) fn open_stream(node: &Node) -> Raw {
    let mut raw = Raw::direct(node);
    raw.send(HEADER.as_bytes());
    raw.read_until("</stream:features>");
    raw
}

/// Sends an IQ request, and returns the response.
#[track_caller]
pub(crate) fn send_iq(raw: &mut Raw, attributes: &str, payload: &str) -> String {
    raw.send(format!("<iq {attributes} id='ask'>{payload}</iq>").as_bytes());
    let mut received = String::new();
    loop {
        received += &raw.read_until(">");
        let is_complete = |text: &str| {
            let rest = text.split("id='ask'").nth(1).unwrap_or_default();
            rest.starts_with(" type='result'/>") || rest.contains("</iq>")
        };
        if is_complete(&received) {
            return received;
        }
        assert!(!received.contains("</stream:stream>"), "{received}");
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
    simulated!();
    let nodes = Nodes::start_with(2, OPEN_REGISTRATION);
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    let register = |node: &Node, name: &str| {
        send_iq(&mut open_stream(node), "type='set'", &registration(name, "balcony1"))
    };
    assert!(register(n0, "Juliet").contains("type='result'"));
    // all nodes have the account at once
    log_in(n1, "juliet", "balcony1", "x");
    assert!(register(n1, "juliet").contains("<conflict"));
    assert!(register(n0, "postmaster").contains("<not-acceptable"));
    assert!(register(n0, "romeo").contains("type='result'"));
    let limited = register(n0, "nurse");
    assert!(limited.contains("<resource-constraint") && limited.contains("type='wait'"));
    assert!(register(n1, "nurse").contains("type='result'"), "the limit applies to each node");
    // registration is not offered before TLS
    let mut plain = Raw::plain(n0);
    plain.send(HEADER.as_bytes());
    assert!(!plain.read_until("</stream:features>").contains("iq-register"));
}

#[test]
fn disabled_registration_is_refused() {
    simulated!();
    let nodes = Nodes::start(1);
    let mut raw = open_stream(&nodes.list[0]);
    let request = format!("<iq type='set' id='1'>{}</iq>", registration("romeo", "balcony1"));
    raw.send(request.as_bytes());
    assert!(raw.read_until("</iq>").contains("<service-unavailable"));
    assert_eq!(nodes.list[0].jabiru(&["user", "list"], ""), "");
}

#[test]
fn only_the_owner_changes_a_password() {
    simulated!();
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
        let response = send_iq(&mut romeo, "type='get' to='localhost'", &get);
        assert!(response.contains("<registered/><username>romeo</username>"), "{response}");
        for to in ["", "to='localhost'", "to='romeo@localhost'"] {
            let attributes = format!("type='set' {to}");
            let forbidden = send_iq(&mut romeo, &attributes, &registration("juliet", &new));
            assert!(forbidden.contains("<forbidden"), "{to}: {forbidden}");
            let weak = send_iq(&mut romeo, &attributes, &registration("romeo", "short"));
            assert!(weak.contains("<not-acceptable"), "{to}: {weak}");
            let empty = send_iq(
                &mut romeo,
                &attributes,
                &registration("romeo", "\u{ad}".repeat(9).as_str()),
            );
            assert!(empty.contains("<not-acceptable"), "{to}: {empty}");
            let done = send_iq(&mut romeo, &attributes, &registration("Romeo", &new));
            assert!(done.contains("type='result'"), "{to}: {done}");
        }
        let other_account =
            send_iq(&mut romeo, "type='set' to='juliet@localhost'", &registration("juliet", &new));
        assert!(other_account.contains("<forbidden"), "{other_account}");
        let other_domain =
            send_iq(&mut romeo, "type='set' to='other.localhost'", &registration("romeo", &new));
        assert!(other_domain.contains("<not-allowed"), "{other_domain}");
        let ping =
            send_iq(&mut other, "type='get' to='localhost'", "<ping xmlns='urn:xmpp:ping'/>");
        assert!(ping.contains("type='result'"), "the other session stays: {ping}");
        log_in(&nodes.list[(at + 2) % 3], "romeo", &new, "c");
    }
}

#[test]
fn owner_cancels_the_account_on_any_node() {
    simulated!();
    let nodes = Nodes::start(3);
    nodes.account("juliet", "secret");
    for (at, to) in ["", "to='localhost'", "to='romeo@localhost'"].into_iter().enumerate() {
        nodes.account("romeo", "secret");
        let both = ["add", "juliet@localhost", "--subscription", "both"];
        nodes.list[0].jabiru(&[&["roster", "romeo@localhost"][..], &both].concat(), "");
        let mut romeo = log_in(&nodes.list[at], "romeo", "secret", "a");
        let mut other = log_in(&nodes.list[(at + 1) % 3], "romeo", "secret", "b");
        let remove_and_username = format!("<query xmlns='{REGISTER}'><remove/><username/></query>");
        let refused = send_iq(&mut romeo, &format!("type='set' {to}"), &remove_and_username);
        assert!(refused.contains("<bad-request"), "{to}: {refused}");
        let remove = format!("<query xmlns='{REGISTER}'><remove/></query>");
        romeo.send(format!("<iq type='set' {to} id='ask'>{remove}</iq>").as_bytes());
        let received = romeo.read_until_closed();
        let result = received.find("id='ask' type='result'").expect("a result");
        let end = received.find("<not-authorized").expect("a stream error");
        assert!(result < end, "{to}: the result comes first: {received}");
        assert!(other.read_until_closed().contains("<not-authorized"), "{to}");
        let list = || nodes.list[0].jabiru(&["user", "list"], "");
        wait_for("the account is removed", || list() == "juliet@localhost\n");
        let roster = || nodes.list[2].jabiru(&["roster", "juliet@localhost"], "");
        wait_for("juliet's subscription ends", || roster().contains("none"));
    }
}
