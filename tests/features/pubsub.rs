//! The publish-subscribe service in a cluster, and as operators use it. `tests/plays/pubsub.play`
//! has the protocol.

mod pages;
mod removed_creators;
mod subscriptions;

use std::time::Instant;

use jabiru_host::fs;
use jabiru_simulator::simulated;
use sha1::{Digest, Sha1};

use crate::client::{Client, online, wait_for_sessions};
use crate::rooms::between;
use crate::support::component::Component;
use crate::support::{self, DOMAIN, Node, Nodes, tempdir, wait_for};

const PUBSUB: &str = "http://jabber.org/protocol/pubsub";
const GATEWAY: &str = "gateway.localhost";

fn service() -> String {
    format!("pubsub.{DOMAIN}")
}

fn pubsub(inside: &str) -> String {
    format!("<pubsub xmlns='{PUBSUB}'>{inside}</pubsub>")
}

fn of_owner(inside: &str) -> String {
    format!("<pubsub xmlns='{PUBSUB}#owner'>{inside}</pubsub>")
}

fn publication(node: &str, id: &str, text: &str) -> String {
    pubsub(&format!(
        "<publish node='{node}'><item id='{id}'><a xmlns='urn:a'>{text}</a></item></publish>"
    ))
}

#[track_caller]
fn set(client: &mut Client, request: &str) {
    client.succeed("set", &service(), request);
}

#[track_caller]
fn subscribe(client: &mut Client, user: &str, node: &str) {
    set(client, &pubsub(&format!("<subscribe node='{node}' jid='{user}@{DOMAIN}'/>")));
}

/// Runs `jabiru pubsub COMMAND SERVICE ARGUMENTS`.
#[track_caller]
fn operate(node: &Node, words: &str) -> String {
    let (service, mut words) = (service(), words.split(' '));
    let start = ["pubsub", words.next().expect("a command"), &service];
    node.jabiru(&start.into_iter().chain(words).collect::<Vec<_>>(), "")
}

fn start(count: usize, extra: &str) -> Nodes {
    let nodes = Nodes::start_with(count, extra);
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    nodes
}

/// Publishes to a client on each of three nodes, and to `count` users of a component.
fn check_fan_out(count: usize) {
    let nodes = start(3, &format!("[component.domains.\"{GATEWAY}\"]\nsecret = \"s3cret\"\n"));
    let mut gateway = Component::online(&nodes.list[2], GATEWAY, "s3cret");
    let mut romeo = online(&nodes.list[0], "romeo", "garden");
    let mut juliets: Vec<_> =
        (0..3).map(|at| online(&nodes.list[at], "juliet", &format!("r{at}"))).collect();
    wait_for_sessions(&nodes, 4);
    set(&mut romeo, &pubsub("<create node='news'/>"));
    subscribe(&mut juliets[0], "juliet", "news");
    for first in (0..count).step_by(500) {
        let entry = |number| {
            format!("<subscription jid='u{number:05}@{GATEWAY}' subscription='subscribed'/>")
        };
        let entries: String = (first..first + 500).map(entry).collect();
        set(
            &mut romeo,
            &of_owner(&format!("<subscriptions node='news'>{entries}</subscriptions>")),
        );
        gateway.read_until(&format!("jid='u{:05}@", first + 499));
    }
    let started = Instant::now();
    set(&mut romeo, &publication("news", "1", "first"));
    let answered = started.elapsed();
    // the events for the component are not read yet
    juliets[1].succeed("get", &service(), &pubsub("<items node='news'/>"));
    let other = started.elapsed();
    juliets.iter_mut().for_each(|juliet| drop(juliet.read_until("<item id='1'")));
    gateway.read_until(&format!("to='u{:05}@{GATEWAY}' id='", count - 1));
    gateway.read_until(&format!("' type='headline'><event xmlns='{PUBSUB}#event'><items"));
    println!(
        "result: {answered:?}, another user's: {other:?}, last event: {:?}",
        started.elapsed()
    );
    let sum = |name| nodes.list.iter().map(|node| node.metric(name)).sum::<f64>() as usize;
    assert_eq!(sum("jabiru_pubsub_events_total"), 3, "one for each node");
    assert_eq!(sum("jabiru_pubsub_notifications_total"), count + 3);
}

#[test]
fn event_travels_once_to_each_node() {
    simulated!();
    check_fan_out(500);
}

#[test]
#[ignore = "stores 10,000 subscriptions"]
fn event_for_ten_thousand_travels_once_to_each_node() {
    check_fan_out(10_000);
}

#[test]
fn publications_in_a_burst_keep_their_order_and_get_their_own_answers() {
    simulated!();
    let nodes = start(3, "");
    let (mut romeo, mut juliet) =
        (online(&nodes.list[0], "romeo", "a"), online(&nodes.list[1], "juliet", "a"));
    wait_for_sessions(&nodes, 2);
    set(&mut romeo, &pubsub("<create node='news'/>"));
    subscribe(&mut juliet, "juliet", "news");
    // one has two payloads, and one is for a node of another user
    set(&mut juliet, &pubsub("<create node='other'/>"));
    let (malformed, elsewhere) = (10, 20);
    let request = |number: usize| {
        let node = if number == elsewhere { "other" } else { "news" };
        let mut request = publication(node, &format!("i{number}"), "");
        if number == malformed {
            request = request.replace("</item>", "<b xmlns='urn:b'/></item>");
        }
        format!("<iq type='set' id='p{number}' to='{}'>{request}</iq>", service())
    };
    romeo.send(&String::from_iter((0..60).map(request)));
    let numbers = |text: &str, mark: &str| -> Vec<usize> {
        text.split(mark).skip(1).filter_map(|rest| rest.split('\'').next()?.parse().ok()).collect()
    };
    let published = Vec::from_iter((0..60).filter(|it| ![malformed, elsewhere].contains(it)));
    assert_eq!(numbers(&juliet.read_until("<item id='i59'"), "<item id='i"), published);
    let answers = romeo.read_until("<item id='i59'");
    assert_eq!(numbers(&answers, " id='p"), Vec::from_iter(0..60));
    assert_eq!(numbers(&answers, "<item id='i"), published);
}

#[test]
fn nodes_outlive_their_home_node() {
    simulated!();
    let mut nodes = start(3, "");
    let (mut romeo, mut juliet) =
        (online(&nodes.list[0], "romeo", "a"), online(&nodes.list[1], "juliet", "a"));
    // most likely, some of them have the third node as their home
    let names: Vec<String> = (0..12).map(|number| format!("n{number}")).collect();
    for name in &names {
        set(&mut romeo, &pubsub(&format!("<create node='{name}'/>")));
        subscribe(&mut juliet, "juliet", name);
        set(&mut romeo, &publication(name, "before", ""));
    }
    nodes.list[2].kill();
    for name in &names {
        set(&mut romeo, &publication(name, "after", ""));
        juliet.read_until(&format!("<items node='{name}'><item id='after'"));
        let items = romeo.succeed("get", &service(), &pubsub(&format!("<items node='{name}'/>")));
        assert!(items.contains("id='before'") && items.contains("id='after'"), "{items}");
    }
}

#[test]
fn changes_on_both_sides_of_a_split_are_merged() {
    simulated!();
    let mut nodes = start(2, "");
    operate(&nodes.list[0], "add news");
    nodes.list[1].stop();
    for words in [
        "publish news left <a:a\txmlns:a='urn:a'/>",
        &format!("affiliate news romeo@{DOMAIN} member"),
        "set news --option access_model=whitelist",
    ] {
        operate(&nodes.list[0], words);
    }
    nodes.list[0].stop();
    nodes.list[1].start();
    for words in [
        "publish news right <a:a\txmlns:a='urn:a'/>",
        &format!("subscribe news romeo@{DOMAIN}"),
        &format!("subscribe news juliet@{DOMAIN}"),
        "affiliate news nurse@example.net publisher",
        "set news --option title=Later",
    ] {
        operate(&nodes.list[1], words);
    }
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    for node in &nodes.list {
        wait_for("the changes are merged", || {
            let all = operate(node, "show news") + &operate(node, "items news");
            ["left", "right", "member", "publisher\n", "whitelist", "Later"]
                .iter()
                .all(|it| all.contains(it))
        });
    }
    // the subscription of someone whom the other side has shut out brings no events
    let (mut romeo, mut juliet) =
        (online(&nodes.list[0], "romeo", "a"), online(&nodes.list[0], "juliet", "a"));
    wait_for_sessions(&nodes, 2);
    operate(&nodes.list[0], "publish news secret <a:a\txmlns:a='urn:a'/>");
    romeo.read_until("id='secret'");
    assert!(!juliet.read_until_marker(&mut romeo, &format!("juliet@{DOMAIN}")).contains("secret"));
}

#[test]
fn node_that_two_users_create_during_a_split_is_that_of_one() {
    simulated!();
    let mut nodes = start(2, "");
    let create = |node: &Node, user: &str, model: &str| {
        operate(node, &format!("add n --owner {user}@{DOMAIN} --option access_model={model}"));
        operate(node, &format!("publish n of-{user} <a:a\txmlns:a='urn:a'/>"));
        operate(node, &format!("subscribe n {user}@{DOMAIN}"));
    };
    nodes.list[1].stop();
    create(&nodes.list[0], "romeo", "whitelist");
    nodes.list[0].stop();
    nodes.list[1].start();
    create(&nodes.list[1], "juliet", "open");
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    for node in &nodes.list {
        wait_for("the later node has arrived", || operate(node, "items n").contains("of-juliet"));
        let all = operate(node, "show n") + &operate(node, "items n");
        assert!(all.contains("juliet@") && !all.contains("romeo"), "{all}");
    }
}

#[test]
fn creator_has_one_quota_for_all_nodes() {
    simulated!();
    let nodes = start(1, "[pubsub]\naccount_bytes_max = \"128KiB\"\n");
    let (mut romeo, text) = (online(&nodes.list[0], "romeo", "a"), "x".repeat(80 << 10));
    ["a", "b"]
        .iter()
        .for_each(|name| set(&mut romeo, &pubsub(&format!("<create node='{name}'/>"))));
    set(&mut romeo, &publication("a", "1", &text));
    romeo.fail("set", &service(), &publication("b", "1", &text), "resource-constraint");
    set(&mut romeo, &publication("a", "1", &text));
    set(&mut romeo, &of_owner("<purge node='a'/>"));
    set(&mut romeo, &publication("b", "1", &text));
}

#[test]
fn next_account_with_a_name_inherits_nothing() {
    simulated!();
    let nodes = start(1, "");
    let (node, account, juliet) =
        (&nodes.list[0], format!("romeo@{DOMAIN}"), format!("juliet@{DOMAIN}"));
    operate(node, &format!("add club --owner {juliet} --option publish_model=open"));
    node.jabiru(&["pubsub", "add", &juliet, "diary"], "");
    node.jabiru(&["pubsub", "affiliate", &juliet, "diary", &account, "member"], "");
    let mut romeo = online(node, "romeo", "a");
    set(&mut romeo, &pubsub("<create node='own'/>"));
    subscribe(&mut romeo, "romeo", "club");
    set(&mut romeo, &publication("club", "1", ""));
    node.jabiru(&["user", "remove", &account], "");
    wait_for("the account is gone from the nodes", || {
        let of_account = node.jabiru(&["pubsub", "show", &juliet, "diary"], "");
        !(operate(node, "show own") + &operate(node, "show club") + &of_account).contains(&account)
    });
    nodes.account("romeo", "secret");
    let mut romeo = online(node, "romeo", "a");
    romeo.fail(
        "set",
        &service(),
        &pubsub("<retract node='club'><item id='1'/></retract>"),
        "forbidden",
    );
    romeo.fail("set", &service(), &of_owner("<delete node='own'/>"), "forbidden");
}

#[test]
fn export_and_import_keep_nodes() {
    simulated!();
    let (old, new) = (start(1, ""), Nodes::start(1));
    let (old, new) = (&old.list[0], &new.list[0]);
    operate(
        old,
        &format!(
            "add club --owner romeo@{DOMAIN} --option access_model=authorize --option title=Club"
        ),
    );
    let (mut romeo, mut juliet) = (online(old, "romeo", "a"), online(old, "juliet", "a"));
    subscribe(&mut juliet, "juliet", "club");
    ["2", "1"].iter().for_each(|id| set(&mut romeo, &publication("club", id, "text")));
    operate(old, "subscribe club nurse@example.net");
    operate(old, "subscribe club paris@example.net/desk");
    operate(old, "subscribe club paris@example.net/laptop");
    assert_eq!(operate(old, "show club").matches("paris@").count(), 2);
    old.jabiru(&["pubsub", "add", "romeo@localhost", "diary", "--option=access_model=open"], "");
    for device in ["paris@example.net/desk", "paris@example.net/laptop"] {
        old.jabiru(&["pubsub", "subscribe", "romeo@localhost", "diary", device], "");
    }
    let folder = tempdir();
    let file = folder.path().join("all.xml").display().to_string();
    old.jabiru(&["export", "--output", &file], "");
    new.jabiru(&["import", &file], "");
    let diary = new.jabiru(&["pubsub", "show", "romeo@localhost", "diary"], "");
    assert_eq!(diary.matches("paris@").count(), 2, "{diary}");
    for words in ["list", "show club", "items club"] {
        assert_eq!(operate(new, words), operate(old, words), "{words}");
    }
    let subscriptions =
        online(new, "juliet", "a").succeed("get", &service(), &pubsub("<subscriptions/>"));
    assert!(subscriptions.contains("subscription='pending'"), "{subscriptions}");
}

#[test]
fn component_keeps_the_default_name() {
    simulated!();
    let extra = format!(
        "[pubsub]\ndomains = ['spaces.{DOMAIN}']\n[component.domains.\"{}\"]\nsecret = \"s3cret\"\n",
        service()
    );
    let nodes = start(1, &extra);
    let mut component = Component::online(&nodes.list[0], &service(), "s3cret");
    let mut romeo = online(&nodes.list[0], "romeo", "a");
    romeo.send(&format!(
        "<iq type='set' id='1' to='{}'>{}</iq>",
        service(),
        pubsub("<create node='n'/>")
    ));
    component.read_until("<create node='n'/>");
    romeo.succeed("set", &format!("spaces.{DOMAIN}"), &pubsub("<create node='n'/>"));
}

/// As slidge 0.4 does: it neither subscribes nor reads, and its presence is from its domain.
#[test]
fn gateway_that_is_a_member_gets_read_markers() {
    simulated!();
    const MARKERS: &str = "urn:xmpp:mds:displayed:0";
    let nodes = start(2, &format!("[component.domains.\"{GATEWAY}\"]\nsecret = \"s3cret\"\n"));
    let mut gateway = Component::online(&nodes.list[1], GATEWAY, "s3cret");
    let mut romeo = online(&nodes.list[0], "romeo", "a");
    nodes.wait_until_all_agree();
    let head = format!("from='{GATEWAY}' to='romeo@{DOMAIN}'");
    gateway.send(&format!("<presence type='subscribe' {head}/>"));
    romeo.read_until("type='subscribe'");
    romeo.send(&format!("<presence type='subscribed' to='{GATEWAY}'/>"));
    gateway.read_until("type='subscribed'");
    romeo.succeed("set", "", &pubsub(&format!("<create node='{MARKERS}'/>")));
    let member = format!("<affiliation jid='{GATEWAY}' affiliation='member'/>");
    let members = of_owner(&format!("<affiliations node='{MARKERS}'>{member}</affiliations>"));
    romeo.succeed("set", "", &members);

    let digest = Sha1::digest(format!("gateway/x//<{MARKERS}+notify<"));
    let hash = data_encoding::BASE64.encode(&digest);
    let caps =
        format!("<c xmlns='http://jabber.org/protocol/caps' hash='sha-1' node='n' ver='{hash}'/>");
    gateway.send(&format!("<presence {head}>{caps}</presence>"));
    let question = gateway.read_until(&format!("node='n#{hash}'"));
    let question = question.rsplit("<iq ").next().expect("a request");
    let id = between(question, "id='", "'").expect("an id");
    gateway.send(&format!(
        "<iq type='result' id='{id}' {head}><query xmlns='http://jabber.org/protocol/disco#info' \
         node='n#{hash}'><identity category='gateway' type='x'/><feature var='{MARKERS}+notify'/>\
         </query></iq><message type='chat' {head}><body>ready</body></message>"
    ));
    romeo.read_until("<body>ready</body>");
    let item = format!(
        "<item id='nurse@{GATEWAY}'><displayed xmlns='{MARKERS}'>\
        <stanza-id xmlns='urn:xmpp:sid:0' by='romeo@{DOMAIN}' id='1'/></displayed></item>"
    );
    romeo.succeed("set", "", &pubsub(&format!("<publish node='{MARKERS}'>{item}</publish>")));
    gateway.read_until(&format!("<items node='{MARKERS}'><item id='nurse@"));
}

/// `scripts/test --setup` installs the libraries.
#[test]
fn client_libraries_use_the_service() {
    let (nodes, root) = (start(2, ""), env!("CARGO_MANIFEST_DIR"));
    let (python, script) =
        (format!("{root}/.venv/bin/python"), format!("{root}/tests/support/pubsub_clients.py"));
    let ca = support::tls().join("ca.pem").display().to_string();
    let [first, second] = [0, 1].map(|at| nodes.list[at].ports.plain.to_string());
    for library in ["slixmpp", "aioxmpp"] {
        let output = support::run_program(&python, &[&script, library, &ca, &first, &second], "");
        assert!(output.status.success(), "{library}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// Imports `files`, which have the node `news` of the service in the form of another server.
#[track_caller]
fn check_import(files: &[(&str, String)], source: &str) {
    let (nodes, folder) = (start(1, ""), tempdir());
    for (name, text) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
        fs::write(path, text).expect("writable");
    }
    let node = &nodes.list[0];
    node.jabiru(&["import", &folder.path().join(source).display().to_string()], "");
    let mut juliet = online(node, "juliet", "a");
    let items = juliet.succeed("get", &service(), &pubsub("<items node='news'/>"));
    let item =
        |id, by| format!("<item id='{id}' publisher='{by}@{DOMAIN}'><a xmlns='urn:a'/></item>");
    assert!(items.contains(&(item("a", "juliet") + &item("z", "romeo"))), "{items}");
    set(&mut online(node, "romeo", "a"), &publication("news", "new", ""));
    juliet.read_until("<item id='new'");
    assert!(operate(node, "list").contains("whitelist"));
}

#[test]
fn nodes_of_prosody_are_imported() {
    simulated!();
    let node = "return { config = { access_model = \"whitelist\" }; name = \"news\";\n\
        subscribers = { [\"juliet@localhost\"] = true };\n\
        affiliations = { [\"juliet@localhost\"] = \"member\"; [\"romeo@localhost\"] = \"owner\" } };";
    let item = |(id, by)| {
        format!(
            "item({{ key = \"{id}\"; with = \"{by}@localhost\"; when = 1798296435; name = \"a\";\n\
             attr = {{ stamp = \"2026-12-26T14:47:15Z\"; xmlns = \"urn:a\" }} }});\n"
        )
    };
    let files = [
        ("pubsub%2elocalhost/pubsub_nodes/news.dat", node.to_owned()),
        (
            "pubsub%2elocalhost/pubsub_news.list",
            [("z", "romeo"), ("a", "juliet")].map(item).concat(),
        ),
    ];
    check_import(&files, "");
}

#[test]
fn nodes_of_ejabberd_are_imported() {
    simulated!();
    let node = "insert into pubsub_node(host,node,nodeid,parent,plugin) values ('pubsub.localhost', 'news', 1, '', 'flat');\n\
        insert into pubsub_node_option(nodeid,name,val) values (1, 'access_model', 'whitelist');\n\
        insert into pubsub_state(nodeid,jid,affiliation,subscriptions) values (1, 'romeo@localhost', 'o', '');\n\
        insert into pubsub_state(nodeid,jid,affiliation,subscriptions) values (1, 'juliet@localhost', 'm', 's:1');\n";
    let item = |(id, by, time)| {
        format!(
            "insert into pubsub_item(itemid,nodeid,modification,publisher,payload) values \
             ('{id}', 1, '001797:617578:{time}', '{by}@localhost/x', '<a xmlns=''urn:a''/>');\n"
        )
    };
    let items = [("a", "juliet", "000002"), ("z", "romeo", "000001")].map(item).concat();
    check_import(&[("move.sql", node.to_owned() + &items)], "move.sql");
}

#[test]
fn publication_creates_no_node_where_users_may_not() {
    simulated!();
    let nodes = start(1, "[pubsub]\ncreation = \"operators\"\n");
    let mut romeo = online(&nodes.list[0], "romeo", "a");
    romeo.fail("set", &service(), &publication("n", "1", ""), "item-not-found");
}
