//! Invitations (XEP-0401, XEP-0445, XEP-0379) and approval by administrators, as clients use them.

use std::thread;
use std::time::Duration;

use jabiru_simulator::{disk, simulated};

use crate::ad_hoc_commands::{COMMANDS, command_at, form, session_id};
use crate::registration::{log_in, open_stream, registration, send_iq};
use crate::support::raw::{HEADER, Raw};
use crate::support::{Node, Nodes, wait_for, wait_within};

const USERS_INVITE: &str = "[invitations]\naccounts = \"users\"\n";

/// The token in an invitation link.
pub(crate) fn token(link: &str) -> String {
    let rest = link.split("preauth=").nth(1).or_else(|| link.split("/invite/").nth(1));
    let rest = rest.unwrap_or_else(|| panic!("a token in {link}"));
    rest.chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// Runs an invitation command from a user's client, and returns the result.
fn invite(raw: &mut Raw, node: &str) -> String {
    let command =
        format!("<command xmlns='{COMMANDS}' node='urn:xmpp:invite#{node}' action='execute'/>");
    send_iq(raw, "type='set' to='localhost'", &command)
}

fn preauth(token: &str) -> String {
    format!("<preauth xmlns='urn:xmpp:pars:0' token='{token}'/>")
}

/// Registers an account as Conversations does.
pub(crate) fn register(node: &Node, token: &str, name: &str, password: &str) -> String {
    let mut raw = open_stream(node);
    let response = send_iq(&mut raw, "type='set'", &preauth(token));
    if response.contains("type='error'") {
        return response;
    }
    send_iq(&mut raw, "type='get'", "<query xmlns='jabber:iq:register'/>");
    let from = format!("type='set' from='{name}@localhost'");
    send_iq(&mut raw, &from, &registration(name, password))
}

/// Sends an HTTP request as a browser does, and returns the response.
pub(crate) fn browse(node: &Node, request: &str, body: &str) -> String {
    let mut raw = Raw::https(node.ports.web);
    let length = body.len();
    let head = format!("{request} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n");
    let agent = "user-agent: Mozilla/5.0 (X11; Linux x86_64)\r\n";
    raw.send(format!("{head}{agent}sec-fetch-site: same-origin\r\n\r\n{body}").as_bytes());
    raw.read_until_closed()
}

#[test]
fn invited_person_registers_on_any_node_and_becomes_a_contact() {
    simulated!();
    let nodes = Nodes::start_with(3, USERS_INVITE);
    let [n0, n1, n2] = [&nodes.list[0], &nodes.list[1], &nodes.list[2]];
    nodes.account("romeo", "secret");
    let mut romeo = log_in(n0, "romeo", "secret", "a");
    send_iq(&mut romeo, "type='get'", "<query xmlns='jabber:iq:roster'/>");
    romeo.send(b"<presence/>");

    let items = "http://jabber.org/protocol/disco#items";
    let items = format!("<query xmlns='{items}' node='{COMMANDS}'/>");
    let listed = send_iq(&mut romeo, "type='get' to='localhost'", &items);
    assert!(listed.contains("node='urn:xmpp:invite#invite'"), "{listed}");
    assert!(listed.contains("node='urn:xmpp:invite#create-account'"), "{listed}");
    let invitation = invite(&mut romeo, "invite");
    assert!(invitation.contains("status='completed'"), "{invitation}");
    assert!(invitation.contains("<value>xmpp:romeo@localhost?roster;preauth="), "{invitation}");
    assert!(
        invitation.contains(";ibr=y</value>") && invitation.contains("var='landing-url'"),
        "{invitation}"
    );
    let token = token(&invitation);
    assert!(!nodes.list.iter().any(|node| node.log().contains(&token)), "the token is not logged");

    // a user name that is taken does not use up the invitation
    let taken = register(n1, &token, "romeo", "balcony1");
    assert!(taken.contains("<conflict"), "{taken}");
    let done = register(n1, &token, "juliet", "balcony1");
    assert!(done.contains("type='result'"), "{done}");
    let pushed = romeo.read_until("subscription='both'");
    assert!(pushed.contains("jid='juliet@localhost'"), "{pushed}");
    let mut juliet = log_in(n2, "juliet", "balcony1", "b");
    let roster = send_iq(&mut juliet, "type='get'", "<query xmlns='jabber:iq:roster'/>");
    assert!(roster.contains("jid='romeo@localhost'"), "{roster}");
    assert!(roster.contains("subscription='both'"), "{roster}");
    juliet.send(b"<presence/>");
    juliet.read_until("from='romeo@localhost/a'");

    // a client that has not received the result can repeat its registration; others cannot
    let again = register(n2, &token, "juliet", "balcony1");
    assert!(again.contains("type='result'"), "{again}");
    for (name, password) in [("juliet", "balcony2"), ("nurse", "balcony1")] {
        let refused = register(n0, &token, name, password);
        assert!(refused.contains("type='error'"), "{name}: {refused}");
    }
    assert!(browse(n2, &format!("GET /invite/{token}"), "").starts_with("HTTP/1.1 410"));
    assert_eq!(n0.accounts(), ["juliet@localhost", "romeo@localhost"]);
}

#[test]
fn invitation_creates_one_account_while_nodes_are_killed() {
    simulated!();
    let mut nodes = Nodes::start(3);
    // three clients use the same invitation at the same time, each at another node
    let link = nodes.list[0].jabiru(&["invite", "--domain", "localhost"], "");
    let shared_token = token(&link);
    let names = ["tybalt", "mercutio", "benvolio"];
    let created = thread::scope(|scope| {
        let one = |(node, name)| {
            let token = &shared_token;
            scope.spawn(move || register(node, token, name, "balcony1").contains("type='result'"))
        };
        let all: Vec<_> = nodes.list.iter().zip(names).map(one).collect();
        all.into_iter().map(|one| one.join().expect("no panic")).filter(|created| *created).count()
    });
    assert_eq!((created, nodes.list[1].accounts().len()), (1, 1));
    // the node is killed before it has answered the client
    for victim in 0..3 {
        let other = (victim + 1) % 3;
        let link = nodes.list[other].jabiru(&["invite", "--domain", "localhost"], "");
        let (token, name) = (token(&link), format!("nurse{victim}"));
        let mut raw = open_stream(&nodes.list[victim]);
        send_iq(&mut raw, "type='set'", &preauth(&token));
        raw.send(
            format!("<iq type='set' id='x'>{}</iq>", registration(&name, "balcony1")).as_bytes(),
        );
        nodes.list[victim].kill();
        let node = &nodes.list[other];
        wait_for("the client registers at another node", || {
            register(node, &token, &name, "balcony1").contains("type='result'")
        });
        assert!(register(node, &token, "peter", "balcony1").contains("type='error'"));
        log_in(node, &name, "balcony1", "x");
        nodes.list[victim].start();
        nodes.wait_until_all_agree();
    }
    assert_eq!(nodes.list[0].accounts().len(), 4);
}

#[test]
fn inviter_becomes_a_contact_although_the_node_is_killed_during_the_registration() {
    simulated!();
    let mut nodes = Nodes::start(1);
    nodes.account("romeo", "secret");
    let node = &mut nodes.list[0];
    let link = node.jabiru(&["invite", "--contact", "romeo@localhost"], "");
    let mut raw = open_stream(node);
    send_iq(&mut raw, "type='set'", &preauth(&token(&link)));
    // the account and each of the two rosters take a sync
    disk::set_sync_time(&node.folder, Duration::from_millis(500));
    raw.send(
        format!("<iq type='set' id='x'>{}</iq>", registration("juliet", "balcony1")).as_bytes(),
    );
    wait_for("the account exists", || node.accounts().len() == 2);
    node.kill();
    disk::set_sync_time(&node.folder, Duration::ZERO);
    node.start();

    // the client does not repeat its registration, which counts as abandoned after a minute
    wait_within(Duration::from_secs(120), "the inviter is a contact", || {
        let state = node.subscription_state("juliet@localhost", "romeo@localhost");
        state.is_some_and(|(subscription, _)| subscription == "both")
    });
    for (user, password) in [("juliet", "balcony1"), ("romeo", "secret")] {
        let mut client = log_in(node, user, password, "a");
        let roster = send_iq(&mut client, "type='get'", "<query xmlns='jabber:iq:roster'/>");
        assert!(roster.contains("subscription='both'"), "{user}: {roster}");
    }
}

#[test]
fn invited_person_registers_in_a_browser() {
    simulated!();
    let nodes = Nodes::start(2);
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    nodes.account("romeo", "secret");
    let offers = |node: &Node| {
        let mut raw = Raw::direct(node);
        raw.send(HEADER.as_bytes());
        raw.read_until("</stream:features>").contains("iq-register")
    };
    assert!(!offers(n1), "there is no invitation");
    let args = ["invite", "--account", "Nurse@localhost", "--contact", "romeo@localhost", "--json"];
    let invitation: serde_json::Value = serde_json::from_str(&n0.jabiru(&args, "")).expect("JSON");
    let uri = invitation["uri"].as_str().expect("a link");
    assert!(uri.starts_with("xmpp:nurse@localhost?register;preauth="), "{uri}");
    let path = format!("/invite/{}", token(invitation["page"].as_str().expect("a page")));
    wait_for("registration is offered", || offers(n1));

    let page = browse(n1, &format!("GET {path}"), "");
    for part in [
        "HTTP/1.1 200",
        "content-security-policy: default-src 'none'; style-src 'sha256-",
        "referrer-policy: same-origin",
        "cache-control: no-store",
        "romeo@localhost invites you",
        "value=\"nurse\" readonly",
        uri,
        "<svg",
    ] {
        assert!(page.contains(part), "{part} in {page}");
    }
    let send = |form: &str| browse(n1, &format!("POST {path}"), form);
    let differ = send("username=nurse&password=angelica1&repeated=angelica2");
    assert!(
        differ.contains("HTTP/1.1 422") && differ.contains("The passwords differ."),
        "{differ}"
    );
    let other = send("username=peter&password=angelica1&repeated=angelica1");
    assert!(other.contains("The invitation is for another username."), "{other}");
    let done = send("username=nurse&password=angelica1&repeated=angelica1");
    assert!(done.contains("HTTP/1.1 200") && done.contains("nurse@localhost"), "{done}");
    let mut nurse = log_in(n0, "nurse", "angelica1", "x");
    let roster = send_iq(&mut nurse, "type='get'", "<query xmlns='jabber:iq:roster'/>");
    assert!(roster.contains("jid='romeo@localhost'"), "{roster}");
    assert!(browse(n0, &format!("GET {path}"), "").starts_with("HTTP/1.1 410"));

    let list = n1.jabiru(&["invite", "list", "--json"], "");
    let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
    assert_eq!(list[0]["state"], "used", "{list}");
    assert_eq!(list[0]["used_by"][0], "nurse@localhost", "{list}");
    n1.jabiru(&["invite", "revoke", list[0]["id"].as_str().expect("an id")], "");
    let gone = || browse(n0, &format!("GET {path}"), "").starts_with("HTTP/1.1 404");
    wait_for("the other node sees the revocation", gone);
    let link = n0.jabiru(&["invite", "--contact", "romeo@localhost"], "");
    n0.jabiru(&["user", "remove", "romeo@localhost"], "");
    let gone = || browse(n1, &format!("GET /invite/{}", token(&link)), "");
    wait_for("the invitation expires with its inviter", || gone().starts_with("HTTP/1.1 410"));
    assert!(gone().contains("This invitation has expired"), "{}", gone());
}

#[test]
fn contact_invitation_is_accepted_automatically() {
    simulated!();
    let nodes = Nodes::start(2);
    for user in ["romeo", "juliet", "nurse"] {
        nodes.account(user, "secret");
    }
    let roster = "<query xmlns='jabber:iq:roster'/>";
    let online = |at: usize, user: &str| {
        let mut raw = log_in(&nodes.list[at], user, "secret", "x");
        send_iq(&mut raw, "type='get'", roster);
        raw.send(b"<presence/>");
        raw.read_until("<presence");
        raw
    };
    let (mut romeo, mut juliet, mut nurse) =
        (online(0, "romeo"), online(1, "juliet"), online(1, "nurse"));
    let invitation = invite(&mut romeo, "invite");
    assert!(
        !invitation.contains("ibr=y"),
        "only operators invite to create accounts: {invitation}"
    );
    assert!(invite(&mut romeo, "create-account").contains("<forbidden"));
    let preauth = preauth(&token(&invitation));
    let subscribe = format!("<presence to='romeo@localhost' type='subscribe'>{preauth}</presence>");
    juliet.send(subscribe.as_bytes());
    // both may arrive together
    let received = juliet.read_until("type='subscribed'");
    juliet.read_more_until(received, "type='subscribe'");
    juliet.send(b"<presence to='romeo@localhost' type='subscribed'/>");
    romeo.read_until("subscription='both'");
    let response = send_iq(&mut juliet, "type='get'", roster);
    assert!(response.contains("subscription='both'"), "{response}");
    // the invitation was for one person, so the next request waits for the user's decision
    nurse.send(subscribe.as_bytes());
    let request = romeo.read_until("type='subscribe'");
    assert!(request.contains("from='nurse@localhost'"), "{request}");
    let response = send_iq(&mut nurse, "type='get'", roster);
    assert!(
        response.contains("ask='subscribe'") && !response.contains("subscription='to'"),
        "{response}"
    );
}

#[test]
fn invited_contact_waits_if_the_roster_is_full() {
    simulated!();
    let nodes = Nodes::start_with(1, "[im]\nroster_items_max = 1\n");
    let node = &nodes.list[0];
    for user in ["romeo", "juliet"] {
        nodes.account(user, "secret");
    }
    node.jabiru(&["roster", "romeo@localhost", "add", "nurse@elsewhere.example"], "");
    let mut romeo = log_in(node, "romeo", "secret", "x");
    romeo.send(b"<presence/>");
    romeo.read_until("<presence");
    let preauth = preauth(&token(&invite(&mut romeo, "invite")));
    let mut juliet = log_in(node, "juliet", "secret", "x");
    juliet.send(
        format!("<presence to='romeo@localhost' type='subscribe'>{preauth}</presence>").as_bytes(),
    );
    assert!(romeo.read_until("type='subscribe'").contains("from='juliet@localhost'"));
    let roster = send_iq(&mut romeo, "type='get'", "<query xmlns='jabber:iq:roster'/>");
    assert!(!roster.contains("juliet@localhost"), "{roster}");
}

#[test]
fn administrator_approves_registrations() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "[register]\nenabled = true\napproval = true\n");
    for node in &mut nodes.list {
        node.configure("[admin]\n", "[admin]\nadmins = [\"romeo@localhost\"]\n");
        node.start();
    }
    nodes.wait_until_all_agree();
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    nodes.account("romeo", "secret");
    let mut romeo = log_in(n0, "romeo", "secret", "a");
    romeo.send(b"<presence/>");
    let try_register = |node: &Node, name: &str, password: &str| {
        send_iq(&mut open_stream(node), "type='set'", &registration(name, password))
    };
    let pending = try_register(n1, "juliet", "balcony1");
    assert!(pending.contains("<resource-constraint") && pending.contains("approve"), "{pending}");
    assert!(romeo.read_until("</message>").contains("juliet@localhost waits for approval"));
    assert!(
        try_register(n0, "juliet", "balcony1").contains("<resource-constraint"),
        "a repeated request"
    );
    assert!(try_register(n0, "juliet", "balcony2").contains("<conflict"), "the name is reserved");
    let failure = |password: &str| {
        let mut raw = Raw::direct(n0);
        raw.send(HEADER.as_bytes());
        raw.read_until("</stream:features>");
        use base64::Engine as _;
        let plain =
            base64::engine::general_purpose::STANDARD.encode(format!("\0juliet\0{password}"));
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        raw.send(format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>").as_bytes());
        raw.read_until("</failure>")
    };
    assert!(failure("balcony1").contains("<account-disabled"), "approval is pending");
    assert!(failure("balcony2").contains("<not-authorized"), "the request is not revealed");
    assert!(n1.jabiru(&["user", "requests"], "").contains("juliet@localhost"));
    assert!(!n1.jabiru(&["user", "list"], "").contains("juliet"));
    n1.jabiru(&["user", "accept", "juliet@localhost"], "");
    log_in(n0, "juliet", "balcony1", "x");
    assert!(try_register(n1, "juliet", "balcony1").contains("type='result'"), "a retry succeeds");
    try_register(n1, "tybalt", "rapier12");
    let prompt = command_at(&mut romeo, "refuse-registrations", "", "");
    let complete = format!("sessionid='{}' action='complete'", session_id(&prompt));
    let submitted = form(&[("accountjids", &["tybalt@localhost"])]);
    let refused = command_at(&mut romeo, "refuse-registrations", &complete, &submitted);
    assert!(refused.contains("1 user refused"), "{refused}");
    assert!(try_register(n0, "tybalt", "rapier12").contains("<not-allowed"));
    // an invited person needs no approval, and others cannot register the reserved name
    let prompt = invite(&mut romeo, "create-account");
    assert!(prompt.contains("var='roster-subscription' type='boolean'"), "{prompt}");
    let complete = format!("sessionid='{}' action='complete'", session_id(&prompt));
    let submitted = form(&[("username", &["mercutio"]), ("roster-subscription", &["1"])]);
    let invitation =
        command_at(&mut romeo, "urn:xmpp:invite#create-account", &complete, &submitted);
    assert!(
        invitation.contains("<value>xmpp:mercutio@localhost?register;preauth="),
        "{invitation}"
    );
    assert!(try_register(n0, "mercutio", "queenmab").contains("<conflict"));
    assert!(register(n1, &token(&invitation), "mercutio", "queenmab").contains("type='result'"));
}
