//! Blocking (XEP-0191): a blocked account cannot reach the account that has blocked it, gets
//! nothing from it, and does not learn why, on any node.

use jabiru_simulator::simulated;

use crate::client::{Client, befriend, online, wait_for_sessions};
use crate::support::Nodes;

fn list(name: &str, addresses: &[&str]) -> String {
    let items = addresses.iter().map(|address| format!("<item jid='{address}'/>"));
    format!("<{name} xmlns='urn:xmpp:blocking'>{}</{name}>", items.collect::<String>())
}

#[test]
fn blocked_address_is_cut_off_on_all_nodes() {
    simulated!();
    let nodes = Nodes::start_with(3, "[xep]\nblocked_max = 3");
    for user in ["romeo", "nurse", "juliet"] {
        nodes.account(user, "secret");
    }
    let mut romeo = online(&nodes.list[0], "romeo", "garden");
    let mut juliet = online(&nodes.list[1], "juliet", "balcony");
    befriend(&mut romeo, &mut juliet);
    let mut phone = online(&nodes.list[2], "juliet", "phone");
    romeo.read_until("from='juliet@localhost/phone'");
    romeo.read_until("/>");
    let get = "<blocklist xmlns='urn:xmpp:blocking'/>";
    for client in [&mut juliet, &mut phone] {
        let empty = client.succeed("get", "", get);
        assert!(empty.contains(get), "{empty}");
    }
    juliet.fail("get", "romeo@localhost", get, "forbidden");
    juliet.fail("set", "romeo@localhost", &list("block", &["a@b"]), "forbidden");
    juliet.fail("set", "", &list("block", &[]), "bad-request");
    juliet.fail("set", "", &list("dance", &["a@b"]), "bad-request");
    juliet.fail("set", "", &list("block", &["@"]), "jid-malformed");
    juliet.fail("set", "", &list("block", &["juliet@localhost"]), "not-allowed");
    juliet.fail("set", "", &list("block", &["a", "b", "c", "d"]), "resource-constraint");

    let block = list("block", &["romeo@localhost"]);
    juliet.succeed("set", "", &block);
    phone.read_until(&block);
    juliet.read_until(&block);
    romeo.read_until("type='unavailable'/>");
    romeo.read_until("type='unavailable'/>");
    let expect_error = |client: &mut Client, stanza: &str, condition: &str| {
        client.send(stanza);
        client.read_until("id='refused' type='error'");
        let error = client.read_until("</error>");
        assert!(error.contains(condition), "{stanza}: {error}");
        error
    };
    let to = "to='romeo@localhost/garden' id='refused'";
    for stanza in [
        format!("<message {to} type='chat'><body>x</body></message>"),
        format!("<iq {to} type='get'><ping xmlns='urn:xmpp:ping'/></iq>"),
        format!("<presence {to}/>"),
        format!("<presence {to} type='subscribe'/>"),
    ] {
        let error = expect_error(&mut phone, &stanza, "<not-acceptable");
        assert!(error.contains("<blocked xmlns='urn:xmpp:blocking:errors'/>"), "{error}");
    }
    for to in ["juliet@localhost", "juliet@localhost/phone"] {
        let message =
            format!("<message to='{to}' id='refused' type='chat'><body>x</body></message>");
        let error = expect_error(&mut romeo, &message, "<service-unavailable");
        assert!(!error.contains("blocked"), "{error}");
        let iq = format!("<iq to='{to}' id='refused' type='get'><vCard xmlns='vcard-temp'/></iq>");
        expect_error(&mut romeo, &iq, "<service-unavailable");
    }
    // neither account sees the presence of the other, also at a new login
    juliet.send("<presence><show>dnd</show></presence>");
    romeo.send("<presence><show>away</show></presence>");
    romeo.send("<presence to='juliet@localhost/phone'><show>xa</show></presence>");
    romeo.send("<presence to='juliet@localhost' type='probe'/>");
    let mut lane = online(&nodes.list[2], "romeo", "lane");
    lane.read_until("from='romeo@localhost/garden'");
    let mut nurse = online(&nodes.list[0], "nurse", "kitchen");
    for (client, name) in [(&mut juliet, "balcony"), (&mut phone, "phone")] {
        let received = client.read_until_marker(&mut nurse, &format!("juliet@localhost/{name}"));
        assert!(!received.contains("from='romeo@localhost"), "{received}");
    }
    for (client, name) in [(&mut romeo, "garden"), (&mut lane, "lane")] {
        let received = client.read_until_marker(&mut nurse, &format!("romeo@localhost/{name}"));
        assert!(!received.contains("<presence from='juliet@localhost"), "{received}");
    }
    let stored = phone.succeed("get", "", get);
    assert!(stored.contains(&list("blocklist", &["romeo@localhost"])), "{stored}");

    let unblock = list("unblock", &["romeo@localhost"]);
    phone.succeed("set", "", &unblock);
    // presence from a third node can overtake the push
    let before = juliet.read_until(&unblock);
    juliet.received.insert_str(0, &before);
    lane.read_until("from='juliet@localhost/balcony'");
    lane.read_until("<show>dnd</show>");
    juliet.read_until("from='romeo@localhost/garden'");
    juliet.read_until("<show>away</show>");
    let received = juliet.read_until_marker(&mut romeo, "juliet@localhost/balcony");
    assert!(!received.contains("error"), "{received}");
}

#[test]
fn subscription_request_of_a_blocked_address_is_hidden() {
    simulated!();
    let nodes = Nodes::start(2);
    for user in ["tybalt", "paris", "juliet"] {
        nodes.account(user, "secret");
    }
    let mut tybalt = online(&nodes.list[0], "tybalt", "street");
    let mut paris = online(&nodes.list[1], "paris", "house");
    let subscribe = "<presence to='juliet@localhost' type='subscribe'/>";
    tybalt.send(subscribe);
    tybalt.succeed("get", "", "<query xmlns='jabber:iq:roster'/>");
    let mut juliet = online(&nodes.list[1], "juliet", "balcony");
    juliet.read_until("from='tybalt@localhost'");
    juliet.succeed("set", "", &list("block", &["tybalt@localhost", "other.localhost"]));
    juliet.send("<presence type='unavailable'/><presence/>");
    juliet.read_until("<presence from='juliet@localhost/balcony'");
    paris.send(subscribe);
    let received = juliet.read_until("from='paris@localhost'");
    assert!(!received.contains("tybalt"), "{received}");
    // blocking a whole domain
    juliet.send("<message to='other.localhost' id='whole'><body>x</body></message>");
    juliet.read_until("id='whole' type='error'");
    assert!(juliet.read_until("</error>").contains("<blocked"));
    juliet.succeed("set", "", &list("unblock", &[]));
    let empty = juliet.succeed("get", "", "<blocklist xmlns='urn:xmpp:blocking'/>");
    assert!(empty.contains("<blocklist xmlns='urn:xmpp:blocking'/>"), "{empty}");
}

#[test]
fn killed_node_reveals_no_presence_to_a_blocked_contact() {
    simulated!();
    let mut nodes = Nodes::start(3);
    for user in ["romeo", "nurse", "juliet"] {
        nodes.account(user, "secret");
    }
    let mut romeo = online(&nodes.list[0], "romeo", "garden");
    let mut juliet = online(&nodes.list[2], "juliet", "balcony");
    befriend(&mut romeo, &mut juliet);
    juliet.succeed("set", "", &list("block", &["romeo@localhost"]));
    romeo.read_until("type='unavailable'/>");
    // the presence reaches the nurse, who is not blocked, so it would have reached Romeo as well
    let mut nurse = online(&nodes.list[0], "nurse", "kitchen");
    wait_for_sessions(&nodes, 3);
    juliet.send("<presence to='nurse@localhost/kitchen'/>");
    nurse.read_until("from='juliet@localhost/balcony'");
    nodes.list[2].kill();
    nurse.read_until("type='unavailable'/>");
    let received = romeo.read_until_marker(&mut nurse, "romeo@localhost/garden");
    assert!(!received.contains("juliet"), "{received}");
}
