//! Which addresses get the events of a node.

use jabiru_simulator::simulated;

use super::{GATEWAY, of_owner, operate, publication, pubsub, service, set, start, subscribe};
use crate::client::{Client, online, wait_for_sessions};
use crate::rooms::between;
use crate::support::component::Component;
use crate::support::postgres::{self, Postgres};
use crate::support::wait_for;

/// Reads up to the event of the item `last`, and returns the ids of all published items.
#[track_caller]
fn events_until(client: &mut Client, last: &str) -> String {
    let events = client.read_until(&format!("<item id='{last}'"));
    events.split("<item id='").skip(1).filter_map(|rest| rest.split('\'').next()).collect()
}

#[test]
fn each_device_has_its_own_subscription() {
    simulated!();
    let nodes = start(2, "");
    let mut romeo = online(&nodes.list[0], "romeo", "a");
    let mut desk = online(&nodes.list[0], "juliet", "desk");
    let mut laptop = online(&nodes.list[1], "juliet", "laptop");
    wait_for_sessions(&nodes, 3);
    let of_device = |verb: &str, device: &str| {
        pubsub(&format!("<{verb} node='n' jid='juliet@localhost/{device}'/>"))
    };
    for to in [&*service(), "romeo@localhost"] {
        let options = ["--option=access_model=open", "--option=send_last_published_item=never"];
        romeo.succeed("set", to, &pubsub("<create node='n'/>"));
        nodes.list[0].jabiru(&["pubsub", "set", to, "n", options[0], options[1]], "");
        let mut publish = |id| {
            nodes.wait_until_all_agree();
            romeo.succeed("set", to, &publication("n", id, ""));
        };
        desk.succeed("set", to, &of_device("subscribe", "desk"));
        laptop.succeed("set", to, &of_device("subscribe", "laptop"));
        publish("1");
        let own = desk.succeed("get", to, &pubsub("<subscriptions/>"));
        assert!(own.matches("<subscription ").count() == 2, "{own}");
        assert_eq!(events_until(&mut laptop, "1"), "1");
        laptop.succeed("set", to, &of_device("unsubscribe", "laptop"));
        laptop.fail("set", to, &of_device("unsubscribe", "laptop"), "unexpected-request");
        publish("2");
        assert_eq!(events_until(&mut desk, "2"), "12");
        // addresses that are left behind do not push out one that is in use
        for device in (0..31).map(|number| number.to_string()).chain(["laptop".into()]) {
            laptop.succeed("set", to, &of_device("subscribe", &device));
        }
        publish("3");
        assert_eq!([&mut desk, &mut laptop].map(|it| events_until(it, "3")), ["3", "3"]);
        let list = of_owner("<subscriptions node='n'/>");
        assert_eq!(romeo.succeed("get", to, &list).matches("<subscription ").count(), 32);
        nodes.list[0].jabiru(&["pubsub", "affiliate", to, "n", "juliet@localhost", "outcast"], "");
        assert!(!romeo.succeed("get", to, &list).contains("juliet"));
    }
}

#[test]
fn blocked_user_does_not_reach_the_blocker_through_a_node() {
    simulated!();
    let nodes = start(2, "");
    let node = &nodes.list[0];
    let mut romeo = online(node, "romeo", "a");
    let mut juliet = online(&nodes.list[1], "juliet", "a");
    wait_for_sessions(&nodes, 2);
    let entry = |name: &str, word: &str| {
        let entry = format!("<{name} jid='juliet@localhost' {name}='{word}'/>");
        of_owner(&format!("<{name}s node='n'>{entry}</{name}s>"))
    };
    for kind in ["headline", "normal"] {
        let options = format!("--option itemreply=owner --option notification_type={kind}");
        operate(node, &format!("add {kind} --owner romeo@localhost {options}"));
        subscribe(&mut juliet, "juliet", kind);
    }
    let block = "<block xmlns='urn:xmpp:blocking'><item jid='romeo@localhost'/></block>";
    juliet.succeed("set", "", block);
    nodes.wait_until_all_agree();
    for to in [&*service(), "romeo@localhost"] {
        romeo.succeed("set", to, &pubsub("<create node='n'/>"));
        node.jabiru(&["pubsub", "set", to, "n", "--option=access_model=open"], "");
        romeo.fail("set", to, &entry("subscription", "subscribed"), "not-acceptable");
        romeo.fail("set", to, &entry("affiliation", "owner"), "not-acceptable");
        romeo.succeed("set", to, &entry("affiliation", "outcast"));
    }
    operate(node, "add hers --owner juliet@localhost --option access_model=authorize");
    subscribe(&mut romeo, "romeo", "hers");
    for kind in ["headline", "normal"] {
        set(&mut romeo, &publication(kind, "of-romeo", ""));
        operate(node, &format!("publish {kind} last <a\txmlns='urn:a'/>"));
        let heard = juliet.read_until("<item id='last'");
        assert!(!heard.contains("romeo"), "{heard}");
    }
}

#[test]
fn subscription_ends_if_its_address_is_gone_and_outlasts_an_outage() {
    simulated!();
    check_returned_events("");
}

#[test]
fn subscription_ends_if_its_address_is_gone_and_outlasts_an_outage_in_a_database() {
    let server = Postgres::start();
    check_returned_events(&postgres::section(&server.url()).0);
}

fn check_returned_events(sections: &str) {
    let nodes =
        start(2, &format!("[component.domains.\"{GATEWAY}\"]\nsecret = \"s3cret\"\n{sections}"));
    let mut gateway = Component::online(&nodes.list[1], GATEWAY, "s3cret");
    let mut romeo = online(&nodes.list[0], "romeo", "a");
    set(&mut romeo, &pubsub("<create node='all-news'/>"));
    for user in ["away", "device", "left"] {
        operate(&nodes.list[0], &format!("subscribe all-news {user}@{GATEWAY}"));
        // the address is told
        gateway.read_until("</message>");
    }
    for number in 0..20 {
        set(&mut romeo, &publication("all-news", "1", "text"));
        let [.., event] = [(); 3].map(|()| gateway.read_until("</message>"));
        let id = between(&event, " id='", "'").expect("an id");
        let last = if number == 19 { "gone" } else { "remote-server-not-found" };
        for (user, resource, condition) in
            [("away", "", "service-unavailable"), ("device", "/old", "gone"), ("left", "", last)]
        {
            gateway.send(&format!(
                "<message type='error' id='{id}' from='{user}@{GATEWAY}{resource}' to='{}'>\
                 <error type='cancel'><{condition} xmlns='urn:ietf:params:xml:ns:xmpp-stanzas'/>\
                 </error></message>",
                service()
            ));
        }
    }
    let has = |user: &str| operate(&nodes.list[0], "show all-news").contains(user);
    wait_for("the subscription has ended", || !has("left@"));
    assert!(has("away@") && has("device@"));
}

#[test]
fn subscription_to_the_node_of_an_account_ends_if_its_address_is_gone() {
    simulated!();
    let nodes = start(2, &format!("[component.domains.\"{GATEWAY}\"]\nsecret = \"s3cret\"\n"));
    let mut gateway = Component::online(&nodes.list[1], GATEWAY, "s3cret");
    let run = |command: &str, rest: &[&str]| {
        nodes.list[0]
            .jabiru(&[&["pubsub", command, "romeo@localhost", "diary"][..], rest].concat(), "")
    };
    run("add", &["--option", "access_model=open"]);
    let answers = [("away", "service-unavailable"), ("left", "gone")];
    for (user, _) in answers {
        run("subscribe", &[format!("{user}@{GATEWAY}").as_str()]);
        gateway.read_until("</message>");
    }
    run("publish", &["1", "<entry xmlns='urn:example'/>"]);
    for (user, condition) in answers {
        let event = gateway.read_until("</message>");
        let id = between(&event, " id='", "'").expect("an id");
        gateway.send(&format!(
            "<message type='error' id='{id}' from='{user}@{GATEWAY}' to='romeo@localhost'>\
             <error type='cancel'><{condition} xmlns='urn:ietf:params:xml:ns:xmpp-stanzas'/>\
             </error></message>"
        ));
    }
    wait_for("the subscription has ended", || !run("show", &[]).contains("left@"));
    assert!(run("show", &[]).contains("away@"));
}
