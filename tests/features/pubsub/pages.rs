//! Pages of items and of other lists (XEP-0059).

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use jabiru_simulator::simulated;

use super::{publication, pubsub, service, set, start};
use crate::client::{Client, online};
use crate::rooms::between;
use crate::support::{JABIRU, Nodes};

fn page(list: &str, max: usize, place: &str) -> String {
    let set = format!("<set xmlns='http://jabber.org/protocol/rsm'><max>{max}</max>{place}</set>");
    pubsub(&format!("{list}{set}"))
}

/// The values behind each `mark` in the answer to `request`, and the answer's `<last/>`.
#[track_caller]
fn read(client: &mut Client, to: &str, request: &str, mark: &str) -> (String, String) {
    let answer = client.succeed("get", to, request);
    let values = answer.split(mark).skip(1).filter_map(|rest| rest.split('\'').next());
    (values.collect(), between(&answer, "<last>", "<").unwrap_or_default().to_owned())
}

#[test]
fn pages_of_items_follow_the_time() {
    simulated!();
    let nodes = start(1, "");
    let mut romeo = online(&nodes.list[0], "romeo", "a");
    for to in [&*service(), "romeo@localhost"] {
        romeo.succeed("set", to, &pubsub("<create node='n'/>"));
        nodes.list[0].jabiru(&["pubsub", "set", to, "n", "--option=max_items=max"], "");
        for id in 1..=9 {
            romeo.succeed("set", to, &publication("n", &id.to_string(), &"x".repeat(60_000)));
        }
        let mut items = |request: String| read(&mut romeo, to, &request, "<item id='");
        let three = |place: &str| page("<items node='n'/>", 3, place);
        for (first, direction, expected) in [
            (pubsub("<items node='n' max_items='3'/>"), "before", ["987", "654", "321"]),
            (three("<before/>"), "before", ["987", "654", "321"]),
            (three(""), "after", ["123", "456", "789"]),
            (pubsub("<items node='n'/>"), "after", ["98765432", "1", ""]),
        ] {
            let mut request = first;
            for expected in expected {
                let (ids, last) = items(request);
                assert_eq!(ids, expected, "{to}");
                request = three(&format!("<{direction}>{last}</{direction}>"));
            }
        }
        // XEP-0059 §2.3 goes backwards from `<first/>`, and Movim forwards
        let mut first = String::new();
        for (direction, expected) in
            [("before", "987"), ("before", "654"), ("before", "321"), ("after", "456")]
        {
            let request = three(&format!("<{direction}>{first}</{direction}>"));
            assert_eq!(read(&mut romeo, to, &request, "<item id='").0, expected, "{to}");
            let answer = romeo.succeed("get", to, &request);
            let element = between(&answer, "<first ", "<").expect("a set");
            first = element.split_once('>').expect("a tag").1.to_owned();
        }
    }
}

#[test]
fn page_of_own_list_reads_only_its_nodes() {
    simulated!();
    let mut nodes = start(1, "");
    let node = &mut nodes.list[0];
    let mut romeo = online(node, "romeo", "a");
    let closed = "<configure><x xmlns='jabber:x:data' type='submit'>\
        <field var='pubsub#access_model'><value>whitelist</value></field></x></configure>";
    for name in (10..62).map(|number| number.to_string()).chain(["3-unreadable".into()]) {
        set(&mut romeo, &pubsub(&format!("<create node='{name}'/>{closed}")));
    }
    node.kill();
    node.placement.set("JABIRU_FAULT", "read:3-unreadable:1000");
    node.start();
    let mut romeo = online(node, "romeo", "a");
    for (place, expected) in [
        ("", "1011"),
        ("<after>11</after>", "1213"),
        ("<before/>", "6061"),
        ("<before>60</before>", "5859"),
    ] {
        let discovery =
            page("", 2, place).replace("pubsub'", "disco#items'").replace("pubsub", "query");
        for request in [page("<affiliations/>", 2, place), discovery] {
            assert_eq!(read(&mut romeo, &service(), &request, " node='").0, expected);
        }
    }
    let all = romeo.request("get", &service(), &pubsub("<affiliations/>"));
    assert!(all.contains("type='error'"), "{all}");
}

/// Imports the nodes `n0000` and so on. A ban is found only by the index, like the rights of a user
/// who was added among many.
fn import_nodes_that_ban_juliet(nodes: &Nodes, count: usize) {
    let mut xml = "<server-data xmlns='urn:xmpp:pie:0'><host jid='localhost'>".to_owned();
    for number in 0..count {
        let attributes = format!("xmlns='{}#owner' node='n{number:04}'", super::PUBSUB);
        xml += &format!(
            "<pubsub-node xmlns='urn:jabiru:pie:0' service='pubsub.localhost'>\
             <configure {attributes}/><affiliations {attributes}>\
             <affiliation jid='juliet@localhost' affiliation='outcast'/></affiliations></pubsub-node>"
        );
    }
    let file = nodes.folder.path().join("nodes.xml");
    jabiru_host::fs::write(&file, xml + "</host></server-data>").expect("writable");
    nodes.list[0].jabiru(&["import", file.to_str().expect("text")], "");
}

#[test]
fn own_list_has_all_nodes_that_only_the_index_finds() {
    simulated!();
    let nodes = start(1, "");
    import_nodes_that_ban_juliet(&nodes, 5_002);
    let mut juliet = online(&nodes.list[0], "juliet", "a");
    let last = juliet.succeed("get", &service(), &page("<affiliations/>", 1, "<before/>"));
    assert!(last.contains("node='n5001'"), "{last}");
}

#[test]
fn export_writes_nodes_before_it_has_read_all() {
    const COUNT: usize = 500;
    let nodes = start(1, "");
    import_nodes_that_ban_juliet(&nodes, COUNT);
    let node = &nodes.list[0];
    let mut command = Command::new(JABIRU);
    command.args(["export", "--socket", &node.socket()]).stdout(Stdio::piped());
    let mut export = command.spawn().expect("a program");
    let output = BufReader::new(export.stdout.take().expect("a pipe"));
    let mut parts = output.lines().map_while(Result::ok).filter(|line| line.contains("<configure"));
    parts.next().expect("the first node");
    // the export waits at the full pipe
    super::operate(node, &format!("set n{:04} --option title=Later", COUNT - 1));
    let others = Vec::from_iter(parts);
    assert!(export.wait().expect("an end").success());
    assert_eq!(others.len(), COUNT - 1);
    assert!(others[COUNT - 2].contains("Later"));
}
