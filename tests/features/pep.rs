//! Personal Eventing Protocol (XEP-0163).

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::client::{Client, log_in, online, wait_for_sessions};
use crate::support::{Nodes, wait_for};

fn pubsub(inside: &str) -> String {
    format!("<pubsub xmlns='http://jabber.org/protocol/pubsub'>{inside}</pubsub>")
}

/// A form with the options in `words`, such as `max_items=max`.
fn form(words: &str) -> String {
    let field = |word: &str| {
        let (name, value) = word.split_once('=').expect("name=value");
        format!("<field var='pubsub#{name}'><value>{value}</value></field>")
    };
    let fields: String = words.split_whitespace().map(field).collect();
    format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>")
}

fn publication(node: &str, id: &str, text: &str, options: &str) -> String {
    let item = format!("<item id='{id}'><a xmlns='u'>{text}</a></item>");
    let options = format!("<publish-options>{}</publish-options>", form(options));
    pubsub(&format!("<publish node='{node}'>{item}</publish>{options}"))
}

fn configure(client: &mut Client, node: &str, options: &str) {
    let configure = format!("<configure node='{node}'>{}</configure>", form(options));
    let ns = "http://jabber.org/protocol/pubsub#owner";
    client.succeed("set", "", &format!("<pubsub xmlns='{ns}'>{configure}</pubsub>"));
}

fn items(client: &mut Client, node: &str) -> String {
    client.succeed("get", "", &pubsub(&format!("<items node='{node}'/>")))
}

/// Whether a row on the disk of the node with this index contains `text`.
fn is_stored(nodes: &Nodes, index: usize, text: &str) -> bool {
    let path = nodes.folder.path().join("backup");
    nodes.list[index].jabiru(&["backup", &path.display().to_string()], "");
    String::from_utf8_lossy(&fs::read(path).expect("a backup")).contains(text)
}

#[test]
fn limits_and_removal_with_the_account() {
    simulated!();
    let limits = "[xep.pep]\nnodes_max = 1\nitems_max = 100\nitem_bytes_max = \"50B\"\n\
                  bytes_max = \"324000B\"\n";
    let nodes = Nodes::start_with(1, limits);
    nodes.account("romeo", "secret");
    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    // ids of the maximum length, so that their keys do not fit into one change
    let id = |number: usize| format!("{number:03071}");
    let publish = |node: &str, number: usize, text: &str| {
        let item = format!("<item id='{}'><a xmlns='u'>{text}</a></item>", id(number));
        pubsub(&format!("<publish node='{node}'>{item}</publish>"))
    };
    let options = "<publish-options><x xmlns='jabber:x:data' type='submit'>\
                <field var='pubsub#max_items'><value>max</value></field></x></publish-options>";
    let first = publish("n", 0, "").replace("</pubsub>", &format!("{options}</pubsub>"));
    romeo.succeed("set", "", &first);
    for number in 1..=100 {
        romeo.succeed("set", "", &publish("n", number, ""));
    }
    let items = romeo.succeed("get", "", &pubsub("<items node='n'/>"));
    assert_eq!(items.matches("<item ").count(), 100);
    assert!(!items.contains(&id(0)) && items.contains(&id(1)), "the oldest item is deleted");
    romeo.fail("set", "", &publish("n", 1, &"x".repeat(50)), "not-acceptable");
    romeo.fail("set", "", &publish("m", 1, ""), "resource-constraint");
    for number in 101..=200 {
        let text = "x".repeat(20);
        let answer = romeo.request("set", "", &publish("n", number, &text));
        if answer.contains("<resource-constraint ") {
            break;
        }
        assert!(number < 200, "`bytes_max` is not enforced");
    }
    // a new account with the same name does not get the old data
    nodes.list[0].jabiru(&["user", "remove", "romeo@localhost"], "");
    nodes.account("romeo", "secret");
    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    romeo.fail("get", "", &pubsub("<items node='n'/>"), "item-not-found");
    romeo.succeed("set", "", &publish("n", 7, ""));
    let items = romeo.succeed("get", "", &pubsub("<items node='n'/>"));
    assert_eq!(items.matches("<item ").count(), 1);
}

#[test]
fn ids_count_towards_the_quota_and_removals_free_it() {
    simulated!();
    let nodes = Nodes::start_with(1, "[xep.pep]\nbytes_max = \"32KiB\"\n");
    nodes.account("romeo", "secret");
    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    let id = |number: usize| format!("{number:03000}");
    let publish = |node: &str, number: usize| publication(node, &id(number), "", "max_items=max");
    for number in 0..10 {
        romeo.succeed("set", "", &publish(["a", "b"][number % 2], number));
    }
    romeo.fail("set", "", &publish("a", 10), "resource-constraint");
    for _ in 0..3 {
        romeo.succeed("set", "", &publish("a", 0));
    }
    let retract = format!("<retract node='b'><item id='{}'/></retract>", id(1));
    romeo.succeed("set", "", &pubsub(&retract));
    romeo.succeed("set", "", &publish("a", 10));
    romeo.fail("set", "", &publish("c", 11), "resource-constraint");
    // a full node drops its oldest item, which makes room for the new one
    configure(&mut romeo, "b", "max_items=4");
    for number in 20..30 {
        romeo.succeed("set", "", &publication("b", &id(number), "", ""));
    }
    romeo.fail("set", "", &publish("a", 11), "resource-constraint");
    let counts = ["a", "b"].map(|node| items(&mut romeo, node).matches("<item ").count());
    assert_eq!(counts, [6, 4]);
}

#[test]
fn bookmarks_have_a_limit_of_their_own() {
    simulated!();
    let nodes = Nodes::start(1);
    nodes.account("romeo", "secret");
    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    let text = "x".repeat(170 << 10);
    let publish = |room: &str| publication("urn:xmpp:bookmarks:1", room, &text, "");
    for room in ["a@rooms", "b@rooms", "c@rooms"] {
        romeo.succeed("set", "", &publish(room));
    }
    romeo.fail("set", "", &publish("d@rooms"), "resource-constraint");
}

#[test]
fn expired_items_are_removed_from_all_disks() {
    simulated!();
    let nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    romeo.succeed("set", "", &publication("posts", "1", "lasting", "item_expire=86400"));
    romeo.succeed("set", "", &publication("notes", "1", "fleeting", ""));
    wait_for("both nodes have the item", || (0..2).all(|node| is_stored(&nodes, node, "fleeting")));
    configure(&mut romeo, "notes", "item_expire=1");
    wait_for("the note is removed", || !(0..2).any(|node| is_stored(&nodes, node, "fleeting")));
    romeo.succeed("set", "", &publication("stories", "1", "passing", "item_expire=1"));
    wait_for("the story expires", || !items(&mut romeo, "stories").contains("passing"));
    wait_for("the story is removed", || !(0..2).any(|node| is_stored(&nodes, node, "passing")));
    assert!(items(&mut romeo, "posts").contains("lasting"));
}

#[test]
fn expired_item_is_neither_served_nor_counted() {
    simulated!();
    let mut nodes = Nodes::start_with(1, "[xep.pep]\nbytes_max = \"32KiB\"\n");
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    let large = "x".repeat(20_000);
    romeo.succeed("set", "", &publication("stories", "story", &large, "item_expire=86400"));
    let mut juliet = log_in(&nodes.list[0], "juliet", "balcony");
    juliet.succeed("set", "", &publication("notes", "note", "", "item_expire=86400"));
    romeo.fail("set", "", &publication("posts", "post", &large, ""), "resource-constraint");
    drop((romeo, juliet));
    nodes.list[0].stop();
    nodes.list[0].placement.shift_clock("+2d");
    nodes.list[0].start();

    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    let story = "<item id='story'/>";
    for request in [
        pubsub("<items node='stories'/>"),
        pubsub(&format!("<items node='stories'>{story}</items>")),
        "<query xmlns='http://jabber.org/protocol/disco#items' node='stories'/>".to_owned(),
    ] {
        let answer = romeo.succeed("get", "romeo@localhost", &request);
        assert!(!answer.contains("<item "), "{request}");
    }
    let retract = pubsub(&format!("<retract node='stories'>{story}</retract>"));
    romeo.fail("set", "", &retract, "item-not-found");
    romeo.succeed("set", "", &publication("posts", "post", &large, ""));
    // a longer lifetime does not bring an item back
    let mut juliet = log_in(&nodes.list[0], "juliet", "balcony");
    configure(&mut juliet, "notes", "item_expire=max");
    assert!(!items(&mut juliet, "notes").contains("<item "));

    // the clock was wrong, and nothing is lost
    nodes.list[0].kill();
    nodes.list[0].placement.environment.clear();
    nodes.list[0].start();
    let is_served =
        |(user, node)| items(&mut log_in(&nodes.list[0], user, "a"), node).contains("<item ");
    assert_eq!([("romeo", "stories"), ("juliet", "notes")].map(is_served), [true, true]);
}

#[test]
fn blocked_user_does_not_reach_the_blocker_through_a_third_account() {
    simulated!();
    const NURSE: &str = "nurse@localhost";
    let nodes = Nodes::start(2);
    for user in ["romeo", "juliet", "nurse", "paris"] {
        nodes.account(user, "secret");
    }
    let mut nurse = log_in(&nodes.list[0], "nurse", "a");
    let mut romeo = log_in(&nodes.list[0], "romeo", "a");
    let options = "access_model=open publish_model=open max_items=max notification_type=normal";
    nurse.succeed("set", "", &publication("n", "first", "", options));
    romeo.succeed("set", NURSE, &publication("n", "of-romeo-1", "", ""));
    let block = "<block xmlns='urn:xmpp:blocking'><item jid='romeo@localhost'/></block>";
    let subscription = |jid| pubsub(&format!("<subscribe node='n' jid='{jid}'/>"));
    // Paris is not available, so his events are stored
    let mut paris = log_in(&nodes.list[0], "paris", "a");
    paris.succeed("set", "", block);
    let mut devices =
        [(0, "a"), (1, "b")].map(|(at, name)| online(&nodes.list[at], "juliet", name));
    devices[0].succeed("set", "", block);
    nodes.wait_until_all_agree();
    paris.succeed("set", NURSE, &subscription("paris@localhost"));
    devices[0].succeed("set", NURSE, &subscription("juliet@localhost/a"));
    devices[1].succeed("set", NURSE, &subscription("juliet@localhost/b"));
    drop(paris);
    wait_for_sessions(&nodes, 4);
    nodes.wait_until_all_agree();
    romeo.succeed("set", NURSE, &publication("n", "of-romeo-2", "", ""));
    nurse.succeed("set", "", &publication("n", "last", "", ""));
    for device in &mut devices {
        let heard = device.read_until("<item id='last'");
        assert!(!heard.contains("of-romeo"), "{heard}");
    }
    let mut paris = log_in(&nodes.list[0], "paris", "b");
    paris.send("<presence/>");
    let heard = paris.read_until("<item id='last'");
    assert!(!heard.contains("of-romeo"), "{heard}");
}

#[test]
fn last_item_follows_publications_and_retractions() {
    simulated!();
    let nodes = Nodes::start(1);
    nodes.account("romeo", "secret");
    let mut romeo = log_in(&nodes.list[0], "romeo", "publisher");
    let publish = |id| publication("n", id, "", "max_items=max");
    let retraction = pubsub("<retract node='n'><item id='a'/></retract>");
    for (request, last) in [(publish("b"), "b"), (publish("a"), "a"), (retraction, "b")] {
        romeo.succeed("set", "", &request);
        let mut reader = log_in(&nodes.list[0], "romeo", "reader");
        let target = "node='n' jid='romeo@localhost/reader'";
        reader.send(&format!(
            "<iq type='set' id='s'>{}</iq>",
            pubsub(&format!("<subscribe {target}/>"))
        ));
        let heard = reader.read_until("</event>");
        assert!(heard.contains(&format!("<item id='{last}'")), "{heard}");
        reader.succeed("set", "", &pubsub(&format!("<unsubscribe {target}/>")));
    }
}
