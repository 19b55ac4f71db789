//! What a component may do beyond its own domain if the configuration allows it: privileges
//! (XEP-0356) and delegation (XEP-0355).

use jabiru_simulator::simulated;

use crate::routing::{wait_for_components, wait_for_state};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

#[test]
fn privileged_component_acts_for_accounts() {
    simulated!();
    let extra = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n\
        [component.domains.\"gw.localhost\".privileges]\nmessage = true\nroster = \"both\"\n\
        iq = { \"jabber:iq:private\" = \"both\" }\n\
        [component.domains.\"other.gw\"]\nsecret = \"s3cret\"\n";
    let nodes = Nodes::start_with(3, extra);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    romeo.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq><presence/>");
    romeo.read_until("<presence from='romeo@localhost/orchard'");
    let mut component = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let response = component.read_until("</privilege></message>");
    assert!(
        response.contains(
            "<perm access='roster' type='both'/><perm access='message' type='outgoing'/>"
        ),
        "{response}"
    );
    let message = |from: &str| {
        format!(
            "<message from='gw.localhost' to='localhost' id='m'><privilege xmlns='urn:xmpp:privilege:2'>\
             <forwarded xmlns='urn:xmpp:forward:0'><message xmlns='jabber:client' from='{from}' \
             to='romeo@localhost/orchard' type='chat'><body>hi</body></message></forwarded></privilege></message>"
        )
    };
    component.send(&message("juliet@localhost"));
    let received = romeo.read_until("<body>hi</body>");
    assert!(received.contains("from='juliet@localhost'"), "{received}");
    component.send(&message("juliet@elsewhere.example"));
    assert!(component.read_until("</message>").contains("<forbidden "));
    // on every home node
    for (at, user) in ["romeo", "juliet"].into_iter().enumerate() {
        let query =
            "<query xmlns='jabber:iq:roster'><item jid='nurse@localhost' name='N'/></query>";
        component.send(&format!(
            "<iq from='gw.localhost' to='{user}@localhost' type='set' id='s{at}'>{query}</iq>"
        ));
        component.read_until(&format!(
            "from='{user}@localhost' to='gw.localhost' id='s{at}' type='result'/>"
        ));
        component.send(&format!("<iq from='gw.localhost' to='{user}@localhost' type='get' id='g{at}'><query xmlns='jabber:iq:roster'/></iq>"));
        let roster = component.read_until("</iq>");
        assert!(
            roster.contains("<item jid='nurse@localhost' subscription='none' name='N'/>"),
            "{roster}"
        );
    }
    romeo.read_until("jid='nurse@localhost'");
    let private = |kind: &str, inside: &str| {
        format!(
            "<iq from='gw.localhost' to='juliet@localhost' type='{kind}' id='p'><privileged_iq \
             xmlns='urn:xmpp:privilege:2'><iq xmlns='jabber:client' type='{kind}' id='x'>\
             <query xmlns='jabber:iq:private'>{inside}</query></iq></privileged_iq></iq>"
        )
    };
    component.send(&private("set", "<a xmlns='u'>kept</a>"));
    component.read_until("type='result'/></forwarded></privilege></iq>");
    component.send(&private("get", "<a xmlns='u'/>"));
    let answer = component.read_until("</privilege></iq>");
    assert!(answer.contains("<a xmlns='u'>kept</a>"), "{answer}");
    // the component may also send a request in juliet's name to another user
    let request = private("get", "<a xmlns='u'/>");
    component.send(&request.replace(" id='x'", " id='x' to='romeo@localhost/orchard'"));
    let received = romeo.read_until("<query xmlns='jabber:iq:private'><a xmlns='u'/></query></iq>");
    let (_, forwarded) = received.rsplit_once("<iq ").expect("a request");
    assert!(forwarded.contains("from='juliet@localhost"), "{forwarded}");
    let value = |name: &str| {
        let (_, rest) = forwarded.split_once(&format!("{name}='")).expect("an attribute");
        rest.split('\'').next().expect("a value").to_owned()
    };
    let (id, from) = (value("id"), value("from"));
    romeo.send(
        format!(
            "<iq type='result' id='{id}' to='{from}'><query xmlns='jabber:iq:private'>\
             <a xmlns='u'>his</a></query></iq>"
        )
        .as_bytes(),
    );
    let answer = component.read_until("</privilege></iq>");
    assert!(answer.contains("<a xmlns='u'>his</a>"), "{answer}");
    // a component without privileges gets only errors
    let mut other = Component::online(&nodes.list[2], "other.gw", "s3cret");
    let from_other = |stanza: String| stanza.replace("from='gw.localhost'", "from='other.gw'");
    other.send(&from_other(private("get", "<a xmlns='u'/>")));
    let answer = other.read_until("id='p' type='error'");
    assert!(!answer.contains("kept"), "{answer}");
    other.send("<iq from='other.gw' to='romeo@localhost' type='get' id='g'><query xmlns='jabber:iq:roster'/></iq>");
    let answer = other.read_until("type='error'");
    assert!(!answer.contains("nurse"), "{answer}");
    other.send(&from_other(message("juliet@localhost")));
    other.send("<iq from='other.gw' to='localhost' type='get' id='last'><ping xmlns='urn:xmpp:ping'/></iq>");
    other.read_until("id='last' type='result'");
    assert!(!romeo.read_available().contains("<body>hi</body>"));
}

#[test]
fn gateway_writes_adds_contacts_and_uploads_as_slidge_does() {
    simulated!();
    let extra = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n\
        [component.domains.\"gw.localhost\".privileges]\nmessage = true\nroster = \"both\"\n\
        upload = true\niq = { \"urn:xmpp:http:upload:0\" = \"get\" }\n\
        [component.domains.\"other.gw\"]\nsecret = \"s3cret\"\n[archive]\n";
    let nodes = Nodes::start_with(3, extra);
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    romeo.send(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
    romeo.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq><presence/>");
    let received = romeo.read_until("<presence from='romeo@localhost/orchard'");
    romeo.read_more_until(received, "id='r'");
    let mut gateway = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let mut other = Component::online(&nodes.list[2], "other.gw", "s3cret");
    wait_for_components(&nodes, 2);
    // a contact with a subscription sees the user at once
    gateway.send(
        "<iq from='gw.localhost' to='romeo@localhost' type='set' id='s'><query xmlns='jabber:iq:roster'>\
         <item jid='ann@gw.localhost' subscription='both' name='Ann'><group>G</group></item></query></iq>",
    );
    let push = romeo.read_until("</query></iq>");
    assert!(push.contains("jid='ann@gw.localhost' subscription='both' name='Ann'"), "{push}");
    gateway.read_until("<presence from='romeo@localhost/orchard' to='ann@gw.localhost'");
    // what the user has written on the other network
    let message = "<message from='gw.localhost' to='localhost' id='m'><privilege xmlns='urn:xmpp:privilege:2'>\
        <forwarded xmlns='urn:xmpp:forward:0'><message xmlns='jabber:client' from='romeo@localhost' \
        to='ann@gw.localhost' type='chat'><body>from the phone</body></message></forwarded></privilege></message>";
    gateway.send(message);
    gateway.read_until("<body>from the phone</body>");
    let copy = romeo.read_until("</sent>");
    assert!(copy.contains("from the phone") && copy.contains("<stanza-id "), "{copy}");
    romeo.send(b"<iq type='set' id='q'><query xmlns='urn:xmpp:mam:2'/></iq>");
    let archive = romeo.read_until("<fin ");
    assert_eq!(archive.matches("from the phone").count(), 1, "{archive}");
    romeo.send(b"<iq type='set' id='b'><block xmlns='urn:xmpp:blocking'><item jid='ann@gw.localhost'/></block></iq>");
    romeo.read_until("id='b' type='result'");
    wait_for("a message to a blocked contact is refused", || {
        gateway.send(message);
        gateway.read_until("</message>").contains("<blocked ")
    });
    // slots in its own name and in the user's
    let request = "<request xmlns='urn:xmpp:http:upload:0' filename='a.png' size='4'/>";
    let own =
        |from| format!("<iq from='{from}' to='upload.localhost' type='get' id='u'>{request}</iq>");
    gateway.send(&own("gw.localhost"));
    gateway.read_until("id='u' type=");
    let slot = gateway.read_until("</iq>");
    let url = slot.split("<put url='").nth(1).and_then(|rest| rest.split('\'').next());
    let path = url.and_then(|url| url.splitn(4, '/').nth(3)).unwrap_or_else(|| panic!("{slot}"));
    for (node, request, expected) in [
        (0, format!("PUT /{path} HTTP/1.1\r\nContent-Length: 4\r\n"), " 201 "),
        (2, format!("GET /{path} HTTP/1.1\r\n"), "\r\n\r\nfile"),
    ] {
        let body = if node == 0 { "file" } else { "" };
        let mut web = Raw::https(nodes.list[node].ports.web);
        web.send(format!("{request}Host: localhost\r\nConnection: close\r\n\r\n{body}").as_bytes());
        let response = web.read_until(expected);
        assert!(response.contains(expected), "{response}");
    }
    gateway.send(&format!(
        "<iq from='gw.localhost' to='romeo@localhost' type='get' id='p'><privileged_iq \
         xmlns='urn:xmpp:privilege:2'><iq xmlns='jabber:client' from='romeo@localhost' \
         to='upload.localhost' type='get' id='x'>{request}</iq></privileged_iq></iq>"
    ));
    let slot = gateway.read_until("</privilege></iq>");
    assert!(slot.contains("<put url="), "{slot}");
    other.send(&own("other.gw"));
    other.read_until("id='u' type=");
    assert!(other.read_until("</iq>").contains("<not-allowed "));
}

#[test]
fn delegated_namespaces_are_answered_by_the_component() {
    simulated!();
    let extra =
        "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\ndelegation = [\"u:one\"]\n";
    let nodes = Nodes::start_with(3, extra);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    let request = |id: &str, to: &str, kind: &str| {
        format!("<iq type='{kind}' id='{id}'{to}><q xmlns='u:one'><x/></q></iq>")
    };
    romeo.send(request("0", " to='localhost'", "get").as_bytes());
    assert!(
        romeo.read_until("</iq>").contains("<service-unavailable "),
        "no component is connected"
    );
    let mut component = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    wait_for_components(&nodes, 1);
    component.read_until(
        "<delegation xmlns='urn:xmpp:delegation:2'><delegated namespace='u:one'/></delegation>",
    );
    let forwarded = |inner: &str| {
        format!(
            "<delegation xmlns='urn:xmpp:delegation:2'><forwarded xmlns='urn:xmpp:forward:0'>{inner}</forwarded></delegation>"
        )
    };
    check_nested_features(&mut component, &mut romeo);
    let (sender, mut ids) = ("romeo@localhost/orchard", Vec::new());
    for (id, to, recipient, kind) in [
        ("1", " to='localhost'", "localhost", "get"),
        ("2", "", "romeo@localhost", "set"),
        ("3", " to='juliet@localhost'", "juliet@localhost", "get"),
        ("4", " to='localhost'", "localhost", "set"),
    ] {
        romeo.send(request(id, to, kind).as_bytes());
        let delegated = component.read_until("</delegation></iq>");
        let inner = format!(
            "<iq xmlns='jabber:client' from='{sender}' to='{recipient}' id='{id}' type='{kind}'><q xmlns='u:one'><x/></q></iq>"
        );
        assert!(delegated.ends_with(&format!("{}</iq>", forwarded(&inner))), "{delegated}");
        let wrapped = delegated.split("id='jd.").nth(1).and_then(|rest| rest.split('\'').next());
        ids.push(format!("jd.{}", wrapped.expect("an id assigned by the server")));
        let answer = format!(
            "<iq xmlns='jabber:client' from='{recipient}' to='{sender}' id='{id}' type='result'><a xmlns='u:one'/></iq>"
        );
        component.send(&format!(
            "<iq from='gw.localhost' to='localhost' id='{}' type='result'>{}</iq>",
            ids.last().expect("an id"),
            forwarded(&answer)
        ));
        let received = romeo.read_until("</iq>");
        let expected = format!(
            "<iq from='{recipient}' to='{sender}' id='{id}' type='result'><a xmlns='u:one'/></iq>"
        );
        assert_eq!(received, expected);
    }
    // the component sends an invalid answer or an error, or disconnects
    romeo.send(request("5", " to='localhost'", "get").as_bytes());
    let delegated = component.read_until("</delegation></iq>");
    let id =
        delegated.split(" id='").nth(1).and_then(|rest| rest.split('\'').next()).expect("an id");
    let forged = forwarded(&format!(
        "<iq xmlns='jabber:client' from='localhost' to='{sender}' id='f' type='result'><a xmlns='u:one'/></iq>"
    ));
    component.send(&format!(
        "<iq from='gw.localhost' to='localhost' id='jd.{}' type='result'>{forged}</iq>",
        "0".repeat(80)
    ));
    component.send(&format!("<iq from='gw.localhost' to='localhost' id='{id}' type='error'/>"));
    let received = romeo.read_until("</iq>");
    assert!(
        received.contains("id='5' type='error'") && received.contains("<service-unavailable "),
        "{received}"
    );
    romeo.send(request("6", " to='localhost'", "get").as_bytes());
    component.read_until("</delegation></iq>");
    drop(component);
    let received = romeo.read_until("</iq>");
    assert!(
        received.contains("id='6' type='error'") && received.contains("<service-unavailable "),
        "{received}"
    );
}

/// The server adds the features that the component reports to its own, and to those of the
/// accounts.
#[track_caller]
fn check_nested_features(component: &mut Component, romeo: &mut Raw) {
    let (info, id_prefix) = ("http://jabber.org/protocol/disco#info", "jabiru-nested ");
    for (node, features) in [
        ("urn:xmpp:delegation:2::u:one", "<feature var='u:one'/><feature var='u:host'/>"),
        (
            "urn:xmpp:delegation:2:bare:u:one",
            "<identity category='pubsub' type='pep'/><feature var='u:mine'/>",
        ),
    ] {
        component.read_until(&format!(
            "id='{id_prefix}{node}' type='get'><query xmlns='{info}' node='{node}'/></iq>"
        ));
        // the namespace `u:other` is not delegated, so this answer is ignored
        for id in
            [format!("{id_prefix}urn:xmpp:delegation:2::u:other"), format!("{id_prefix}{node}")]
        {
            let features = if id.ends_with("other") { "<feature var='u:bad'/>" } else { features };
            component.send(&format!(
                "<iq from='gw.localhost' to='localhost' id='{id}' type='result'>\
                 <query xmlns='{info}' node='{node}'>{features}</query></iq>"
            ));
        }
    }
    for (to, expected, unexpected) in [
        ("localhost", vec!["<feature var='u:one'/>", "<feature var='u:host'/>"], "u:mine"),
        (
            "romeo@localhost",
            vec!["<feature var='u:mine'/>", "<identity category='pubsub' type='pep'/>"],
            "u:host",
        ),
    ] {
        wait_for("the component's features are listed", || {
            romeo.send(
                format!("<iq type='get' to='{to}' id='i'><query xmlns='{info}'/></iq>").as_bytes(),
            );
            let received = romeo.read_until("</iq>");
            assert!(!received.contains(unexpected) && !received.contains("u:bad"), "{received}");
            expected.iter().all(|one| received.contains(one))
        });
    }
}

/// A component that receives the presence of all accounts.
const OBSERVER: &str = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n\
    [component.domains.\"gw.localhost\".privileges]\npresence = \"managed_entity\"\n";

/// A client that is available.
fn available(node: &Node, user: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", "r");
    raw.send(b"<presence/>");
    raw.read_until(&format!("<presence from='{user}@localhost/r' to='{user}@localhost"));
    raw
}

#[test]
fn privileged_component_receives_presence() {
    simulated!();
    let extra = format!("{OBSERVER}[component.domains.\"other.gw\"]\nsecret = \"s3cret\"\n");
    let mut nodes = Nodes::start_with(3, &extra);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut romeo = available(&nodes.list[1], "romeo");
    let mut other = Component::online(&nodes.list[1], "other.gw", "s3cret");
    let mut component = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let response = component.read_until("</privilege></message>");
    assert!(response.contains("<perm access='presence' type='managed_entity'/>"), "{response}");
    // users who were available before the component connected
    component.read_until("<presence from='romeo@localhost/r' to='gw.localhost'/>");
    romeo.send(b"<presence><show>away</show></presence>");
    component.read_until(
        "<presence from='romeo@localhost/r' to='gw.localhost'><show>away</show></presence>",
    );
    // the server adds the hash of a new avatar to the last presence
    romeo.send(
        b"<iq type='set' id='avatar'><vCard xmlns='vcard-temp'><PHOTO><TYPE>image/png</TYPE>\
          <BINVAL>QQ==</BINVAL></PHOTO></vCard></iq>",
    );
    component.read_until("<photo>6dcd4ce23d88e2ee9568ba546c007c63d9131c1b</photo></x></presence>");
    // presence that is addressed to one contact is not sent to the component
    romeo.send(b"<presence to='juliet@localhost'><status>you</status></presence>");
    let _juliet = available(&nodes.list[2], "juliet");
    let received = component.read_until("<presence from='juliet@localhost/r' to='gw.localhost'/>");
    assert!(!received.contains("you"), "{received}");
    nodes.wait_until_all_agree();
    nodes.list[2].kill();
    component
        .read_until("<presence from='juliet@localhost/r' to='gw.localhost' type='unavailable'/>");
    drop(romeo);
    let received = component
        .read_until("<presence from='romeo@localhost/r' to='gw.localhost' type='unavailable'/>");
    assert_eq!(received.matches("unavailable").count(), 1, "{received}");
    // a component without this privilege receives no presence
    other.send("<iq from='other.gw' to='localhost' type='get' id='last'><ping xmlns='urn:xmpp:ping'/></iq>");
    let received = other.read_until("id='last' type='result'");
    assert!(!received.contains("<presence"), "{received}");
}

#[test]
fn instances_share_the_presence_of_users() {
    simulated!();
    let extra = format!(
        "{OBSERVER}[domain_balancing.\"gw.localhost\"]\ntype = \"bare_source\"\n\
         component_number = 100\n"
    );
    let nodes = Nodes::start_with(2, &extra);
    let users: Vec<String> = (0..12).map(|number| format!("user{number}")).collect();
    let mut clients = Vec::new();
    for (at, user) in users.iter().enumerate() {
        nodes.account(user, "secret");
        clients.push(available(&nodes.list[at % 2], user));
    }
    let mut send_status = |status: &str| {
        let presence = format!("<presence><status>{status}</status></presence>");
        clients.iter_mut().for_each(|raw| raw.send(presence.as_bytes()));
    };
    let status_presence = |user: &str, status: &str| {
        let tag = format!("<presence from='{user}@localhost/r' to='gw.localhost'>");
        format!("{tag}<status>{status}</status></presence>")
    };
    let wait_for_status = |instance: &mut Component, users: &[&String], status: &str| {
        for user in users {
            let expected = status_presence(user, status);
            wait_for(&expected, || instance.has_received(&expected));
        }
    };
    let mut one = Component::online(&nodes.list[0], "gw.localhost/one", "s3cret");
    for user in &users {
        let expected = format!("<presence from='{user}@localhost/r' to='gw.localhost'/>");
        wait_for(&expected, || one.has_received(&expected));
    }
    let mut two = Component::online(&nodes.list[1], "gw.localhost/two", "s3cret");
    wait_for_components(&nodes, 2);
    send_status("1");
    let mut users_of_two = Vec::new();
    for user in &users {
        let expected = status_presence(user, "1");
        wait_for(&expected, || one.has_received(&expected) || two.has_received(&expected));
        let is_on_two = two.has_received(&expected);
        assert_ne!(
            is_on_two,
            one.has_received(&expected),
            "{user} belongs to exactly one instance"
        );
        users_of_two.extend(is_on_two.then_some(user));
    }
    assert!((1..users.len()).contains(&users_of_two.len()), "{users_of_two:?}");
    // an instance is notified of users that are reassigned to it, even if they send nothing
    nodes.list[0].jabiru(&["component", "drain", "gw.localhost", "two"], "");
    wait_for_status(&mut one, &users_of_two, "1");
    wait_for_state(&nodes, "two", "draining");
    send_status("2");
    wait_for_status(&mut one, &users.iter().collect::<Vec<_>>(), "2");
    nodes.list[0].jabiru(&["component", "undrain", "gw.localhost", "two"], "");
    wait_for_status(&mut two, &users_of_two, "2");
    wait_for_state(&nodes, "two", "serving");
    send_status("3");
    wait_for_status(&mut two, &users_of_two, "3");
    drop(two);
    wait_for_status(&mut one, &users_of_two, "3");
    let mut two = Component::online(&nodes.list[1], "gw.localhost/two", "s3cret");
    wait_for_status(&mut two, &users_of_two, "3");
}

#[test]
fn component_of_a_frozen_node_receives_the_presence_that_it_has_missed() {
    simulated!();
    let nodes = Nodes::start_with(2, OBSERVER);
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    nodes.account("romeo", "secret");
    let mut romeo = available(n1, "romeo");
    let mut component = Component::online(n0, "gw.localhost", "s3cret");
    component.read_until("<presence from='romeo@localhost/r' to='gw.localhost'/>");
    n0.signal("-STOP");
    wait_for("n1 considers n0 failed", || n1.verdict().as_deref() == Some("1 node, alone"));
    romeo.send(b"<presence><show>away</show></presence>");
    romeo.read_until("<show>away</show>");
    n0.signal("-CONT");
    let received = component.read_until("<show>away</show></presence>");
    assert!(received.contains("<show>away</show>"), "the stream has ended: {received}");
}

#[test]
fn thawed_node_routes_the_message_of_a_component_by_current_tables() {
    simulated!(0..3);
    let nodes = Nodes::start_with(2, OBSERVER);
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    nodes.account("romeo", "secret");
    let mut component = Component::online(n0, "gw.localhost", "s3cret");
    n0.signal("-STOP");
    wait_for("n1 considers n0 failed", || n1.verdict().as_deref() == Some("1 node, alone"));
    let mut romeo = available(n1, "romeo");
    // only a node that knows the session delivers this
    component.send("<message from='gw.localhost' to='romeo@localhost/r' type='headline'><body>news</body></message>");
    n0.signal("-CONT");
    assert!(romeo.read_until("</body>").contains("news"));
}
