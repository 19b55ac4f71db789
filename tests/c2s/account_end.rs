//! The end of an account: a later account of the same name inherits nothing, by whichever way.

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::http_upload::slot;
use crate::invitations::{browse, register, token};
use crate::registration::{log_in, open_stream, registration, send_iq};
use crate::support::files::{get, put};
use crate::support::raw::{HEADER, Raw};
use crate::support::resumption::attribute;
use crate::support::{Node, Nodes, run, wait_for};

const MUC: &str = "http://jabber.org/protocol/muc";
const PUBSUB: &str = "http://jabber.org/protocol/pubsub";
const BIND: &str = "<bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>a</resource></bind>";

fn with_accounts(count: usize, config: &str, users: &[&str]) -> Nodes {
    let nodes = Nodes::start_with(count, config);
    users.iter().for_each(|user| nodes.account(user, "secret"));
    nodes
}

fn remove(node: &Node, user: &str) {
    node.jabiru(&["user", "remove", &format!("{user}@localhost")], "");
}

/// Gives a name to another person.
fn replace(nodes: &Nodes, user: &str) {
    remove(&nodes.list[0], user);
    nodes.account(user, "newcomer");
}

#[track_caller]
fn set(client: &mut Raw, to: &str, payload: &str) {
    let answer = send_iq(client, &format!("type='set' to='{to}'"), payload);
    assert!(answer.contains("type='result'") && !answer.contains("<error"), "{answer}");
}

/// Tries to enter a room, and returns the answer.
pub(crate) fn enter(client: &mut Raw, room: &str, nick: &str) -> String {
    let presence = format!("<presence to='{room}@conference.localhost/{nick}'>");
    client.send(format!("{presence}<x xmlns='{MUC}'/></presence>").as_bytes());
    client.read_more_until_any(String::new(), &["<subject", "</error></presence>"])
}

/// Creates a room for members only. `items` are further affiliations.
pub(crate) fn create_room(owner: &mut Raw, room: &str, is_persistent: bool, items: &str) {
    enter(owner, room, "owner");
    let field = |name, is_on| {
        let value = u8::from(is_on);
        format!("<field var='muc#roomconfig_{name}'><value>{value}</value></field>")
    };
    let fields = field("persistentroom", is_persistent) + &field("membersonly", true);
    let form = format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>");
    let room = format!("{room}@conference.localhost");
    set(owner, &room, &format!("<query xmlns='{MUC}#owner'>{form}</query>"));
    if !items.is_empty() {
        set(owner, &room, &format!("<query xmlns='{MUC}#admin'>{items}</query>"));
    }
}

fn leave(client: &mut Raw, room: &str) {
    let to = format!("{room}@conference.localhost/owner");
    client.send(format!("<presence to='{to}' type='unavailable'/>").as_bytes());
    client.read_until("type='unavailable'");
}

#[track_caller]
fn check_kept_out(client: &mut Raw, room: &str) {
    let answer = enter(client, room, "new");
    assert!(answer.contains("<registration-required"), "{room}: {answer}");
}

const ROMEO_IS_MEMBER: &str = "<item jid='romeo@localhost' affiliation='member' nick='Romeo'/>";

#[test]
fn newcomer_has_no_affiliation_in_any_room_and_bans_stay() {
    simulated!();
    let nodes = with_accounts(3, "", &["romeo", "juliet"]);
    let mut romeo = log_in(&nodes.list[0], "romeo", "secret", "a");
    let mut juliet = log_in(&nodes.list[1], "juliet", "secret", "a");
    // several of each kind, so that all nodes have some
    let rooms = |kind: &'static str| (0..4).map(move |number| format!("{kind}{number}"));
    for room in rooms("stored") {
        create_room(&mut romeo, &room, true, "");
        leave(&mut romeo, &room);
    }
    rooms("loaded").for_each(|room| create_room(&mut juliet, &room, true, ROMEO_IS_MEMBER));
    rooms("temporary").for_each(|room| create_room(&mut juliet, &room, false, ROMEO_IS_MEMBER));
    create_room(&mut juliet, "ban", true, "<item jid='romeo@localhost' affiliation='outcast'/>");

    // a user's own request ends the account like an operator's command
    romeo.send(b"<iq type='set' id='r'><query xmlns='jabber:iq:register'><remove/></query></iq>");
    romeo.read_until_closed();
    let mut told = String::new();
    while told.matches("affiliation='none' jid='romeo@localhost'").count() < 8 {
        told += &juliet.read_until(">");
    }
    nodes.account("romeo", "newcomer");
    let mut newcomer = log_in(&nodes.list[2], "romeo", "newcomer", "a");
    for room in ["stored", "loaded", "temporary"].into_iter().flat_map(rooms) {
        check_kept_out(&mut newcomer, &room);
    }
    assert!(enter(&mut newcomer, "ban", "new").contains("<forbidden"));
    // the nickname is free
    let item = "<item jid='nurse@localhost' affiliation='member' nick='Romeo'/>";
    let query = format!("<query xmlns='{MUC}#admin'>{item}</query>");
    set(&mut juliet, "loaded0@conference.localhost", &query);
}

#[test]
fn removal_is_continued_when_the_node_that_began_it_is_killed() {
    simulated!(0..12);
    let mut nodes = with_accounts(3, "", &["romeo"]);
    let rooms = ["one", "two", "three", "four"];
    let mut romeo = log_in(&nodes.list[0], "romeo", "secret", "a");
    for room in rooms {
        create_room(&mut romeo, room, true, "");
        leave(&mut romeo, room);
    }
    // the answer comes when the account is marked, before its removal begins
    romeo.send(b"<iq type='set' id='r'><query xmlns='jabber:iq:register'><remove/></query></iq>");
    romeo.read_until("id='r'");
    let is_home = |node: &Node| node.log().contains("account removed at the request of its user");
    wait_for("the home node is known", || nodes.list.iter().any(is_home));
    let home = nodes.list.iter().position(is_home).expect("one node");
    nodes.list[home].kill();
    let other = &nodes.list[(home + 1) % 3];
    let add = ["user", "--socket", &other.socket(), "add", "romeo@localhost"];
    wait_for("the name is free", || run(&add, "newcomer").status.success());
    let mut newcomer = log_in(other, "romeo", "newcomer", "a");
    rooms.into_iter().for_each(|room| check_kept_out(&mut newcomer, room));
    // a removal that was queued behind the new account's creation must have spared it
    other.jabiru(&["user", "password", "romeo@localhost"], "another");
}

#[test]
fn node_that_was_frozen_gives_a_newcomer_no_room() {
    simulated!();
    let nodes = with_accounts(2, "", &["romeo", "juliet"]);
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    let mut romeo = log_in(n0, "romeo", "secret", "a");
    let mut juliet = log_in(n0, "juliet", "secret", "a");
    // several of each kind, so that the frozen node has some
    let rooms = |kind: &'static str| (0..6).map(move |number| format!("{kind}{number}"));
    rooms("owned").for_each(|room| create_room(&mut romeo, &room, true, ""));
    rooms("temporary").for_each(|room| create_room(&mut juliet, &room, false, ROMEO_IS_MEMBER));
    n1.signal("-STOP");
    wait_for("n0 considers n1 failed", || n0.verdict().as_deref() == Some("1 node, alone"));
    remove(n0, "romeo");
    let add = ["user", "--socket", &n0.socket(), "add", "romeo@localhost"];
    wait_for("the name is free", || run(&add, "newcomer").status.success());
    n1.signal("-CONT");
    nodes.wait_until_all_agree();
    let mut newcomer = log_in(n0, "romeo", "newcomer", "b");
    let members = format!("<query xmlns='{MUC}#admin'><item affiliation='member'/></query>");
    let list = |client: &mut Raw, room: &str| {
        send_iq(client, &format!("type='get' to='{room}@conference.localhost'"), &members)
    };
    // the copies of a room are merged a moment after the nodes agree
    for room in rooms("owned") {
        wait_for("Romeo is not the owner", || list(&mut newcomer, &room).contains("<forbidden"));
        check_kept_out(&mut newcomer, &room);
    }
    for room in rooms("temporary") {
        wait_for("Romeo is not a member", || !list(&mut juliet, &room).contains("'member'"));
        check_kept_out(&mut newcomer, &room);
    }
}

#[test]
fn purge_of_many_accounts_ends_all_their_affiliations() {
    simulated!();
    let users: Vec<String> = (0..36).map(|number| format!("user{number}")).collect();
    let nodes = with_accounts(1, "", &["juliet"]);
    let node = &nodes.list[0];
    users.iter().for_each(|user| nodes.account(user, "secret"));
    let item = |user| format!("<item jid='{user}@localhost' affiliation='member'/>");
    let mut juliet = log_in(node, "juliet", "secret", "a");
    create_room(&mut juliet, "hall", true, &users.iter().map(item).collect::<String>());
    node.jabiru(&["purge", "accounts", "--older-than", "0s"], "");
    let members = format!("<query xmlns='{MUC}#admin'><item affiliation='member'/></query>");
    wait_for("the room has no members", || {
        let list = send_iq(&mut juliet, "type='get' to='hall@conference.localhost'", &members);
        !list.contains("affiliation='member'")
    });
    wait_for("all names are free", || node.log().matches("account removed").count() == users.len());
}

#[test]
fn newcomer_has_no_subscription_approval_or_access_to_published_data() {
    simulated!();
    let nodes = with_accounts(3, "", &["romeo", "juliet", "nurse"]);
    let node = &nodes.list[0];
    let mut juliet = log_in(node, "juliet", "secret", "a");
    // neither of these appears in Romeo's own roster
    juliet.send(b"<presence type='subscribed' to='romeo@localhost'/>");
    let item = "<item jid='romeo@localhost'><group>Friends</group><group>Verona</group></item>";
    set(
        &mut juliet,
        "juliet@localhost",
        &format!("<query xmlns='jabber:iq:roster'>{item}</query>"),
    );
    let field = |name, value| format!("<field var='pubsub#{name}'><value>{value}</value></field>");
    let for_friends = field("access_model", "roster") + &field("roster_groups_allowed", "Friends");
    for (name, fields) in [("news", field("access_model", "open")), ("diary", for_friends)] {
        let kind = format!("<field var='FORM_TYPE'><value>{PUBSUB}#node_config</value></field>");
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{kind}{fields}</x>");
        let create = format!("<create node='{name}'/><configure>{form}</configure>");
        set(
            &mut juliet,
            "juliet@localhost",
            &format!("<pubsub xmlns='{PUBSUB}'>{create}</pubsub>"),
        );
    }
    let ask = |client: &mut Raw, request: &str| {
        let request = format!("<pubsub xmlns='{PUBSUB}'>{request}</pubsub>");
        send_iq(client, "type='get' to='juliet@localhost'", &request)
    };
    let mut romeo = log_in(&nodes.list[1], "romeo", "secret", "a");
    let subscribe = "<subscribe node='news' jid='romeo@localhost'/>";
    set(&mut romeo, "juliet@localhost", &format!("<pubsub xmlns='{PUBSUB}'>{subscribe}</pubsub>"));
    assert!(ask(&mut romeo, "<subscriptions/>").contains("node='news'"));
    assert!(!ask(&mut romeo, "<items node='diary'/>").contains("<error"));
    let roster =
        |juliet: &mut Raw| send_iq(juliet, "type='get'", "<query xmlns='jabber:iq:roster'/>");
    assert!(roster(&mut juliet).contains("approved='true'"));
    drop(juliet);

    replace(&nodes, "romeo");
    let mut newcomer = log_in(&nodes.list[1], "romeo", "newcomer", "a");
    assert!(!ask(&mut newcomer, "<subscriptions/>").contains("node='news'"));
    assert!(ask(&mut newcomer, "<items node='diary'/>").contains("<error"));
    let roster = roster(&mut log_in(node, "juliet", "secret", "b"));
    assert!(roster.contains("<group>Verona</group>") && !roster.contains("approved"), "{roster}");
}

#[test]
fn files_slots_and_invitations_end_with_their_account() {
    simulated!();
    let nodes = with_accounts(2, "", &["romeo"]);
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    let for_name =
        token(&n0.jabiru(&["invite", "--domain", "localhost", "--account", "juliet"], ""));
    nodes.account("juliet", "secret");
    // without any valid invitation, a request to register would end the stream
    n0.jabiru(&["invite", "--domain", "localhost"], "");
    let by_romeo = token(&n0.jabiru(&["invite", "--contact", "romeo@localhost"], ""));
    let mut romeo = log_in(n0, "romeo", "secret", "a");
    let [file, unused] = ["a", "b"].map(|name| slot(&mut romeo, 2, name, "text/plain"));
    assert_eq!((put(n0, &file, b"hi"), get(n1, &file).status()), (201, 200));
    let file_count = |node: &Node| {
        let files = fs::read_dir(node.folder.join("data/uploads")).expect("a folder");
        files.flatten().filter(|file| fs::is_file(file.path())).count()
    };
    assert_eq!([n0, n1].map(file_count), [1, 1]);

    replace(&nodes, "romeo");
    remove(n0, "juliet");
    for node in [n0, n1] {
        assert_eq!((get(node, &file).status(), put(node, &unused, b"hi")), (404, 404));
        assert_eq!(file_count(node), 0);
        assert!(browse(node, &format!("GET /invite/{by_romeo}"), "").starts_with("HTTP/1.1 410"));
        assert!(register(node, &for_name, "juliet", "balcony1").contains("type='error'"));
    }
}

#[test]
fn login_in_progress_fails_when_the_account_has_changed() {
    simulated!();
    let nodes = with_accounts(1, "", &["romeo", "juliet", "nurse", "tybalt"]);
    let node = &nodes.list[0];
    let authenticated = |user: &str| {
        let mut client = Raw::direct(node);
        client.authenticate(user, "secret");
        client
    };
    let is_refused =
        |mut client: Raw| send_iq(&mut client, "type='set'", BIND).contains("<not-authorized");
    let [romeo, juliet, nurse, tybalt] = ["romeo", "juliet", "nurse", "tybalt"].map(authenticated);
    let (mut sasl2, mut resuming) = (Raw::direct(node), authenticated("juliet"));
    sasl2.send_sasl2(("PLAIN", b"\0romeo\0secret"), "");
    sasl2.read_until("</success>");
    let mut former = log_in(node, "juliet", "secret", "b");
    former.send(b"<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    let id = attribute(&former.read_until("/>"), "id");

    // even the same password is that of another account
    remove(node, "romeo");
    nodes.account("romeo", "secret");
    let mut newcomer = log_in(node, "romeo", "secret", "a");
    node.jabiru(&["user", "password", "juliet@localhost"], "another");
    node.jabiru(&["ban", "nurse@localhost"], "");
    resuming.send(format!("<resume xmlns='urn:xmpp:sm:3' previd='{id}' h='0'/>").as_bytes());
    assert!(resuming.read_until("/>").contains("<failed"));
    assert_eq!(
        [romeo, sasl2, juliet, nurse, tybalt].map(is_refused),
        [true, true, true, true, false]
    );
    // the refused login has not replaced the session with the same resource
    let pong = send_iq(&mut newcomer, "type='get'", "<ping xmlns='urn:xmpp:ping'/>");
    assert!(pong.contains("type='result'"), "{pong}");
}

#[test]
fn removed_name_is_kept_from_clients_but_not_from_operators() {
    simulated!();
    let config = "[register]\nenabled = true\nremoved_names_kept = \"30d\"\n";
    let mut nodes = with_accounts(1, config, &["romeo"]);
    let sign_up = |node: &Node, name| {
        send_iq(&mut open_stream(node), "type='set'", &registration(name, "balcony1"))
    };
    let node = &nodes.list[0];
    remove(node, "romeo");
    assert!(sign_up(node, "romeo").contains("<conflict"));
    let invitation = token(&node.jabiru(&["invite", "--domain", "localhost"], ""));
    assert!(register(node, &invitation, "romeo", "balcony1").contains("<conflict"));
    let invited =
        run(&["invite", "--socket", &node.socket(), "--domain=localhost", "--account=romeo"], "");
    assert!(String::from_utf8_lossy(&invited.stderr).contains("removed_names_kept"), "{invited:?}");
    assert!(sign_up(node, "juliet").contains("type='result'"));
    nodes.account("romeo", "newcomer");

    remove(node, "juliet");
    node.configure("30d", "1ms");
    nodes.list[0].stop();
    nodes.list[0].start();
    assert!(sign_up(&nodes.list[0], "juliet").contains("type='result'"));
}

#[test]
fn earlier_link_creates_no_account_when_invitations_are_turned_off() {
    simulated!();
    let mut nodes =
        Nodes::start_with(1, "[invitations]\naccounts = \"admins\"\n[register]\nenabled = true\n");
    let link = token(&nodes.list[0].jabiru(&["invite", "--domain", "localhost"], ""));
    nodes.list[0].stop();
    nodes.list[0].configure("\"admins\"", "\"nobody\"");
    nodes.list[0].start();
    let node = &nodes.list[0];
    let page = browse(node, &format!("POST /invite/{link}"), "username=romeo&password=balcony1");
    assert!(page.starts_with("HTTP/1.1 410"), "{page}");
    let mut client = Raw::direct(node);
    client.send(HEADER.as_bytes());
    assert!(!client.read_until("</stream:features>").contains("ibr-token"));
    assert_eq!(node.accounts(), Vec::<String>::new());
}

#[test]
fn restore_gives_a_newcomer_nothing_unless_the_account_is_named() {
    simulated!();
    let nodes = with_accounts(1, "", &["romeo", "juliet", "nurse"]);
    let node = &nodes.list[0];
    let private = |content: &str| {
        format!("<query xmlns='jabber:iq:private'><note xmlns='urn:note'>{content}</note></query>")
    };
    let has_note = |user, password| {
        let mut client = log_in(node, user, password, "b");
        send_iq(&mut client, "type='get'", &private("")).contains("poison")
    };
    for user in ["romeo", "nurse"] {
        let mut client = log_in(node, user, "secret", "a");
        set(&mut client, &format!("{user}@localhost"), &private("poison"));
        create_room(&mut client, user, true, "");
        leave(&mut client, user);
    }
    let mut juliet = log_in(node, "juliet", "secret", "a");
    juliet.send(b"<presence type='subscribed' to='romeo@localhost'/>");
    let roster =
        |juliet: &mut Raw| send_iq(juliet, "type='get'", "<query xmlns='jabber:iq:roster'/>");
    wait_for("Romeo is approved", || roster(&mut juliet).contains("approved"));
    drop(juliet);
    let file = nodes.folder.path().join("backup").display().to_string();
    node.jabiru(&["backup", &file], "");
    replace(&nodes, "romeo");
    remove(node, "nurse");

    // the room of an account that stays removed does not wait for the next holder of its name
    node.jabiru(&["restore", "--overwrite", &file], "");
    nodes.account("nurse", "newcomer");
    check_kept_out(&mut log_in(node, "nurse", "newcomer", "a"), "nurse");
    remove(node, "nurse");

    for flags in [&["--all"][..], &["--all", "--overwrite"]] {
        let printed = node.jabiru(&[&["restore", &file], flags].concat(), "");
        assert!(
            printed.contains("another account than in the backup: romeo@localhost\n"),
            "{printed}"
        );
        assert!(!has_note("romeo", "newcomer"));
        check_kept_out(&mut log_in(node, "romeo", "newcomer", "a"), "romeo");
        assert!(!roster(&mut log_in(node, "juliet", "secret", "a")).contains("approved"));
        // a removed account comes back with its room
        assert!(has_note("nurse", "secret"));
        let entered = enter(&mut log_in(node, "nurse", "secret", "a"), "nurse", "owner");
        assert!(entered.contains("affiliation='owner'"), "{entered}");
    }

    remove(node, "juliet");
    let socket = node.socket();
    let unknown = run(&["restore", "--socket", &socket, "--account", "paris@localhost", &file], "");
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("has no account"), "{unknown:?}");
    node.jabiru(&["restore", "--account", "romeo@localhost", &file], "");
    assert!(has_note("romeo", "newcomer"));
    let entered = enter(&mut log_in(node, "romeo", "newcomer", "a"), "romeo", "owner");
    assert!(entered.contains("affiliation='owner'"), "{entered}");
    assert_eq!(node.accounts(), ["nurse@localhost", "romeo@localhost"]);
}
