//! The room commands in a cluster, and those that Debian's ejabberd is too old for.

use jabiru_simulator::simulated;
use serde_json::json;

use crate::domains::{has, log_in};
use crate::http_api::{answer, nodes};
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

fn ctl(node: &Node, line: &str) -> String {
    let line = format!("ctl --version 3 {line}").replace("$C", "conference.localhost");
    String::from_utf8(node.run(&Vec::from_iter(line.split(' ')), "").stdout).expect("text")
}

fn enter(client: &mut Raw, room: &str, nick: &str) -> String {
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    client.send(
        format!("<presence to='{room}@conference.localhost/{nick}'>{x}</presence>").as_bytes(),
    );
    client.read_more_until_any(String::new(), &["<subject", "</error>"])
}

#[test]
fn nickname_holds_in_all_rooms_until_its_account_ends() {
    simulated!();
    let nodes = Nodes::start(3);
    let [a, b, c] = &nodes.list[..] else { panic!("three nodes") };
    nodes.account("ann", "secret");
    nodes.account("bob", "secret");
    assert_eq!(ctl(a, "muc_register_nick First ann localhost $C"), "");
    assert_eq!(ctl(b, "muc_register_nick Boss ann localhost $C"), "");
    has(&ctl(c, "muc_register_nick BOSS bob localhost $C"), &["already registered"], &[]);
    assert_eq!(ctl(a, "muc_get_registered_nick ann localhost $C"), "Boss\n");
    assert_eq!(ctl(c, "muc_get_registered_nicks $C"), "ann\tlocalhost\tBoss\n");
    let mut bob = log_in(c, "bob@localhost", "desk");
    for room in ["one", "two", "three", "four"] {
        has(&enter(&mut bob, room, "boss"), &["<conflict"], &[]);
        has(&enter(&mut bob, room, "First"), &["code='201'"], &[]);
        has(&enter(&mut bob, room, "Boss"), &["<conflict"], &[]);
    }
    assert_eq!(ctl(a, "get_user_rooms bob localhost").lines().count(), 4);
    assert_eq!(ctl(b, "muc_online_rooms_count global"), "4\n");
    ctl(a, "unregister ann localhost");
    wait_for("the nickname is free", || {
        nodes.list.iter().all(|node| ctl(node, "muc_get_registered_nicks $C").is_empty())
    });
    has(&enter(&mut bob, "five", "Boss"), &["code='201'"], &[]);
}

#[test]
fn options_and_history_outlast_a_restart() {
    simulated!();
    let mut nodes = Nodes::start(1);
    nodes.account("ann", "secret");
    let node = &mut nodes.list[0];
    let options = "moderated:false,members_by_default:false,public_list:true,subject:Today";
    assert_eq!(ctl(node, &format!("create_room_with_opts hall $C localhost {options}")), "");
    ctl(node, "create_room_with_opts safe $C localhost password:sesame,mam:false");
    let long = format!("create_room_with_opts long $C localhost subject:{}", "<".repeat(3_000));
    has(&ctl(node, &long), &["a subject has at most"], &[]);
    assert_eq!(ctl(node, "get_room_options long $C"), "");
    ctl(node, "create_room empty $C localhost");
    ctl(node, "set_room_affiliation hall $C bob localhost admin");
    node.jabiru(&["room", "send", "hall@conference.localhost", "welcome"], "");
    node.stop();
    node.start();
    has(
        &ctl(node, "get_room_options hall $C"),
        &["moderated\tfalse", "members_by_default\tfalse", "public_list\ttrue"],
        &[],
    );
    has(&ctl(node, "get_room_options safe $C"), &["password_protected\ttrue"], &["sesame"]);
    has(&ctl(node, "get_room_history hall $C"), &["Z\t<message", "<body>welcome"], &[]);
    assert_eq!(ctl(node, "get_room_affiliations hall $C"), "bob@localhost\tadmin\t\n");
    assert_eq!(ctl(node, "rooms_empty_destroy global"), "Destroyed rooms: 1\n");
    ctl(node, "change_room_option hall $C moderated true");
    let mut ann = log_in(node, "ann@localhost", "desk");
    let welcome = enter(&mut ann, "hall", "Ann");
    has(&ann.read_more_until(welcome, "</subject>"), &["role='visitor'", "Today"], &[]);
}

#[test]
fn global_means_the_rooms_of_a_limited_token() {
    simulated!();
    let (nodes, ports) = nodes(1, "");
    let node = &nodes.list[0];
    ctl(node, "create_room hall $C localhost");
    ctl(node, "create_room own conference.other.localhost other.localhost");
    let add = "api token add own --scope rooms:read --scope rooms:write --domain other.localhost";
    let token = node.jabiru(&Vec::from_iter(add.split(' ')), "");
    for command in ["muc_online_rooms", "rooms_empty_list", "rooms_empty_destroy"] {
        let call = |service: &str| {
            let body = json!({ "service": service }).to_string();
            answer(ports[0], &format!("POST /{command}"), token.trim(), Some(&body))
        };
        assert_eq!([call("localhost").0, call("conference.localhost").0], [403; 2]);
        assert_eq!(call("global"), (200, json!(["own@conference.other.localhost"])));
    }
    assert_eq!(ctl(node, "muc_online_rooms global"), "hall@conference.localhost\n");
}
