//! What a component may do beyond its own domain if the configuration allows it: privileges
//! (XEP-0356) and delegation (XEP-0355).

use crate::routing::{wait_for_components, wait_for_state};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

#[test]
fn privileged_component_acts_for_accounts() {
    let extra = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n\
        [component.domains.\"gw.localhost\".privileges]\nmessage = true\nroster = \"both\"\n\
        iq = { \"jabber:iq:private\" = \"both\" }\n\
        [component.domains.\"other.gw\"]\nsecret = \"s3cret\"\n";
    let nodes = Nodes::start_with(3, extra);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    romeo.say(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq><presence/>");
    romeo.hear("<presence from='romeo@localhost/orchard'");
    let mut wire = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let response = wire.hear("</privilege></message>");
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
    wire.say(&message("juliet@localhost"));
    let heard = romeo.hear("<body>hi</body>");
    assert!(heard.contains("from='juliet@localhost'"), "{heard}");
    wire.say(&message("juliet@elsewhere.example"));
    assert!(wire.hear("</message>").contains("<forbidden "));
    // on every home node
    for (at, user) in ["romeo", "juliet"].into_iter().enumerate() {
        let query =
            "<query xmlns='jabber:iq:roster'><item jid='nurse@localhost' name='N'/></query>";
        wire.say(&format!(
            "<iq from='gw.localhost' to='{user}@localhost' type='set' id='s{at}'>{query}</iq>"
        ));
        wire.hear(&format!("from='{user}@localhost' to='gw.localhost' id='s{at}' type='result'/>"));
        wire.say(&format!("<iq from='gw.localhost' to='{user}@localhost' type='get' id='g{at}'><query xmlns='jabber:iq:roster'/></iq>"));
        let roster = wire.hear("</iq>");
        assert!(
            roster.contains("<item jid='nurse@localhost' subscription='none' name='N'/>"),
            "{roster}"
        );
    }
    romeo.hear("jid='nurse@localhost'");
    let private = |kind: &str, inside: &str| {
        format!(
            "<iq from='gw.localhost' to='juliet@localhost' type='{kind}' id='p'><privileged_iq \
             xmlns='urn:xmpp:privilege:2'><iq xmlns='jabber:client' type='{kind}' id='x'>\
             <query xmlns='jabber:iq:private'>{inside}</query></iq></privileged_iq></iq>"
        )
    };
    wire.say(&private("set", "<a xmlns='u'>kept</a>"));
    wire.hear("type='result'/></forwarded></privilege></iq>");
    wire.say(&private("get", "<a xmlns='u'/>"));
    let answer = wire.hear("</privilege></iq>");
    assert!(answer.contains("<a xmlns='u'>kept</a>"), "{answer}");
    // the component may also send a request in juliet's name to another user
    let asked = private("get", "<a xmlns='u'/>");
    wire.say(&asked.replace(" id='x'", " id='x' to='romeo@localhost/orchard'"));
    let heard = romeo.hear("<query xmlns='jabber:iq:private'><a xmlns='u'/></query></iq>");
    let (_, question) = heard.rsplit_once("<iq ").expect("a question");
    assert!(question.contains("from='juliet@localhost"), "{question}");
    let value = |name: &str| {
        let (_, rest) = question.split_once(&format!("{name}='")).expect("an attribute");
        rest.split('\'').next().expect("a value").to_owned()
    };
    let (id, from) = (value("id"), value("from"));
    romeo.say(
        format!(
            "<iq type='result' id='{id}' to='{from}'><query xmlns='jabber:iq:private'>\
             <a xmlns='u'>his</a></query></iq>"
        )
        .as_bytes(),
    );
    let answer = wire.hear("</privilege></iq>");
    assert!(answer.contains("<a xmlns='u'>his</a>"), "{answer}");
    // a component without privileges gets only errors
    let mut other = Component::online(&nodes.list[2], "other.gw", "s3cret");
    let stranger = |stanza: String| stanza.replace("from='gw.localhost'", "from='other.gw'");
    other.say(&stranger(private("get", "<a xmlns='u'/>")));
    let answer = other.hear("id='p' type='error'");
    assert!(!answer.contains("kept"), "{answer}");
    other.say("<iq from='other.gw' to='romeo@localhost' type='get' id='g'><query xmlns='jabber:iq:roster'/></iq>");
    let answer = other.hear("type='error'");
    assert!(!answer.contains("nurse"), "{answer}");
    other.say(&stranger(message("juliet@localhost")));
    other.say("<iq from='other.gw' to='localhost' type='get' id='last'><ping xmlns='urn:xmpp:ping'/></iq>");
    other.hear("id='last' type='result'");
    assert!(!romeo.gather().contains("<body>hi</body>"));
}

#[test]
fn delegated_namespaces_are_answered_by_the_component() {
    let extra =
        "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\ndelegation = [\"u:one\"]\n";
    let nodes = Nodes::start_with(3, extra);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    let ask = |id: &str, to: &str, kind: &str| {
        format!("<iq type='{kind}' id='{id}'{to}><q xmlns='u:one'><x/></q></iq>")
    };
    romeo.say(ask("0", " to='localhost'", "get").as_bytes());
    assert!(romeo.hear("</iq>").contains("<service-unavailable "), "nobody is there");
    let mut wire = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    wait_for_components(&nodes, 1);
    wire.hear(
        "<delegation xmlns='urn:xmpp:delegation:2'><delegated namespace='u:one'/></delegation>",
    );
    let forwarded = |inner: &str| {
        format!(
            "<delegation xmlns='urn:xmpp:delegation:2'><forwarded xmlns='urn:xmpp:forward:0'>{inner}</forwarded></delegation>"
        )
    };
    features_are_nested(&mut wire, &mut romeo);
    let (me, mut ids) = ("romeo@localhost/orchard", Vec::new());
    for (id, to, whom, kind) in [
        ("1", " to='localhost'", "localhost", "get"),
        ("2", "", "romeo@localhost", "set"),
        ("3", " to='juliet@localhost'", "juliet@localhost", "get"),
        ("4", " to='localhost'", "localhost", "set"),
    ] {
        romeo.say(ask(id, to, kind).as_bytes());
        let asked = wire.hear("</delegation></iq>");
        let inner = format!(
            "<iq xmlns='jabber:client' from='{me}' to='{whom}' id='{id}' type='{kind}'><q xmlns='u:one'><x/></q></iq>"
        );
        assert!(asked.ends_with(&format!("{}</iq>", forwarded(&inner))), "{asked}");
        let wrapped = asked.split("id='jd.").nth(1).and_then(|rest| rest.split('\'').next());
        ids.push(format!("jd.{}", wrapped.expect("an id of ours")));
        let answer = format!(
            "<iq xmlns='jabber:client' from='{whom}' to='{me}' id='{id}' type='result'><a xmlns='u:one'/></iq>"
        );
        wire.say(&format!(
            "<iq from='gw.localhost' to='localhost' id='{}' type='result'>{}</iq>",
            ids.last().expect("one"),
            forwarded(&answer)
        ));
        let heard = romeo.hear("</iq>");
        let expected =
            format!("<iq from='{whom}' to='{me}' id='{id}' type='result'><a xmlns='u:one'/></iq>");
        assert_eq!(heard, expected);
    }
    // the component sends an invalid answer or an error, or disconnects
    romeo.say(ask("5", " to='localhost'", "get").as_bytes());
    let asked = wire.hear("</delegation></iq>");
    let id = asked.split(" id='").nth(1).and_then(|rest| rest.split('\'').next()).expect("an id");
    let forged = forwarded(&format!(
        "<iq xmlns='jabber:client' from='localhost' to='{me}' id='f' type='result'><a xmlns='u:one'/></iq>"
    ));
    wire.say(&format!(
        "<iq from='gw.localhost' to='localhost' id='jd.{}' type='result'>{forged}</iq>",
        "0".repeat(80)
    ));
    wire.say(&format!("<iq from='gw.localhost' to='localhost' id='{id}' type='error'/>"));
    let heard = romeo.hear("</iq>");
    assert!(
        heard.contains("id='5' type='error'") && heard.contains("<service-unavailable "),
        "{heard}"
    );
    romeo.say(ask("6", " to='localhost'", "get").as_bytes());
    wire.hear("</delegation></iq>");
    drop(wire);
    let heard = romeo.hear("</iq>");
    assert!(
        heard.contains("id='6' type='error'") && heard.contains("<service-unavailable "),
        "{heard}"
    );
}

/// The server adds the features that the component reports to its own, and to those of the
/// accounts.
#[track_caller]
fn features_are_nested(wire: &mut Component, romeo: &mut Raw) {
    let (info, asks) = ("http://jabber.org/protocol/disco#info", "jabiru-nested ");
    for (node, says) in [
        ("urn:xmpp:delegation:2::u:one", "<feature var='u:one'/><feature var='u:host'/>"),
        (
            "urn:xmpp:delegation:2:bare:u:one",
            "<identity category='pubsub' type='pep'/><feature var='u:mine'/>",
        ),
    ] {
        wire.hear(&format!(
            "id='{asks}{node}' type='get'><query xmlns='{info}' node='{node}'/></iq>"
        ));
        // the namespace `u:other` is not delegated, so this answer is ignored
        for id in [format!("{asks}urn:xmpp:delegation:2::u:other"), format!("{asks}{node}")] {
            let says = if id.ends_with("other") { "<feature var='u:bad'/>" } else { says };
            wire.say(&format!(
                "<iq from='gw.localhost' to='localhost' id='{id}' type='result'>\
                 <query xmlns='{info}' node='{node}'>{says}</query></iq>"
            ));
        }
    }
    for (to, has, lacks) in [
        ("localhost", vec!["<feature var='u:one'/>", "<feature var='u:host'/>"], "u:mine"),
        (
            "romeo@localhost",
            vec!["<feature var='u:mine'/>", "<identity category='pubsub' type='pep'/>"],
            "u:host",
        ),
    ] {
        wait_for("its features are there", || {
            romeo.say(
                format!("<iq type='get' to='{to}' id='i'><query xmlns='{info}'/></iq>").as_bytes(),
            );
            let heard = romeo.hear("</iq>");
            assert!(!heard.contains(lacks) && !heard.contains("u:bad"), "{heard}");
            has.iter().all(|one| heard.contains(one))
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
    raw.say(b"<presence/>");
    raw.hear(&format!("<presence from='{user}@localhost/r' to='{user}@localhost"));
    raw
}

#[test]
fn privileged_component_receives_presence() {
    let extra = format!("{OBSERVER}[component.domains.\"other.gw\"]\nsecret = \"s3cret\"\n");
    let mut nodes = Nodes::start_with(3, &extra);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut romeo = available(&nodes.list[1], "romeo");
    let mut other = Component::online(&nodes.list[1], "other.gw", "s3cret");
    let mut wire = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let response = wire.hear("</privilege></message>");
    assert!(response.contains("<perm access='presence' type='managed_entity'/>"), "{response}");
    // users who were available before the component connected
    wire.hear("<presence from='romeo@localhost/r' to='gw.localhost'/>");
    romeo.say(b"<presence><show>away</show></presence>");
    wire.hear("<presence from='romeo@localhost/r' to='gw.localhost'><show>away</show></presence>");
    // the server adds the hash of a new avatar to the last presence
    romeo.say(
        b"<iq type='set' id='avatar'><vCard xmlns='vcard-temp'><PHOTO><TYPE>image/png</TYPE>\
          <BINVAL>QQ==</BINVAL></PHOTO></vCard></iq>",
    );
    wire.hear("<photo>6dcd4ce23d88e2ee9568ba546c007c63d9131c1b</photo></x></presence>");
    // presence that is addressed to one contact is not sent to the component
    romeo.say(b"<presence to='juliet@localhost'><status>you</status></presence>");
    let _juliet = available(&nodes.list[2], "juliet");
    let heard = wire.hear("<presence from='juliet@localhost/r' to='gw.localhost'/>");
    assert!(!heard.contains("you"), "{heard}");
    nodes.list[2].kill();
    wire.hear("<presence from='juliet@localhost/r' to='gw.localhost' type='unavailable'/>");
    drop(romeo);
    let heard =
        wire.hear("<presence from='romeo@localhost/r' to='gw.localhost' type='unavailable'/>");
    assert_eq!(heard.matches("unavailable").count(), 1, "{heard}");
    // a component without this privilege receives no presence
    other.say("<iq from='other.gw' to='localhost' type='get' id='last'><ping xmlns='urn:xmpp:ping'/></iq>");
    let heard = other.hear("id='last' type='result'");
    assert!(!heard.contains("<presence"), "{heard}");
}

#[test]
fn instances_share_the_presence_of_users() {
    let extra = format!(
        "{OBSERVER}[domain_balancing.\"gw.localhost\"]\ntype = \"bare_source\"\n\
         component_number = 100\n"
    );
    let nodes = Nodes::start_with(2, &extra);
    let users: Vec<String> = (0..12).map(|number| format!("user{number}")).collect();
    let mut raws = Vec::new();
    for (at, user) in users.iter().enumerate() {
        nodes.account(user, "secret");
        raws.push(available(&nodes.list[at % 2], user));
    }
    let mut all_say = |status: &str| {
        let presence = format!("<presence><status>{status}</status></presence>");
        raws.iter_mut().for_each(|raw| raw.say(presence.as_bytes()));
    };
    let said = |user: &str, status: &str| {
        let tag = format!("<presence from='{user}@localhost/r' to='gw.localhost'>");
        format!("{tag}<status>{status}</status></presence>")
    };
    let hears = |instance: &mut Component, users: &[&String], status: &str| {
        for user in users {
            let words = said(user, status);
            wait_for(&words, || instance.has(&words));
        }
    };
    let mut one = Component::online(&nodes.list[0], "gw.localhost/one", "s3cret");
    for user in &users {
        let words = format!("<presence from='{user}@localhost/r' to='gw.localhost'/>");
        wait_for(&words, || one.has(&words));
    }
    let mut two = Component::online(&nodes.list[1], "gw.localhost/two", "s3cret");
    wait_for_components(&nodes, 2);
    all_say("1");
    let mut of_two = Vec::new();
    for user in &users {
        let words = said(user, "1");
        wait_for(&words, || one.has(&words) || two.has(&words));
        let is_of_two = two.has(&words);
        assert_ne!(is_of_two, one.has(&words), "{user} is the one's or the other's");
        of_two.extend(is_of_two.then_some(user));
    }
    assert!((1..users.len()).contains(&of_two.len()), "{of_two:?}");
    // an instance is notified of users that are reassigned to it, even if they send nothing
    nodes.list[0].jabiru(&["component", "drain", "gw.localhost", "two"], "");
    hears(&mut one, &of_two, "1");
    wait_for_state(&nodes, "two", "draining");
    all_say("2");
    hears(&mut one, &users.iter().collect::<Vec<_>>(), "2");
    nodes.list[0].jabiru(&["component", "undrain", "gw.localhost", "two"], "");
    hears(&mut two, &of_two, "2");
    wait_for_state(&nodes, "two", "serving");
    all_say("3");
    hears(&mut two, &of_two, "3");
    drop(two);
    hears(&mut one, &of_two, "3");
    let mut two = Component::online(&nodes.list[1], "gw.localhost/two", "s3cret");
    hears(&mut two, &of_two, "3");
}

#[test]
fn component_of_a_frozen_node_receives_the_presence_that_it_has_missed() {
    let nodes = Nodes::start_with(2, OBSERVER);
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    nodes.account("romeo", "secret");
    let mut romeo = available(n1, "romeo");
    let mut wire = Component::online(n0, "gw.localhost", "s3cret");
    wire.hear("<presence from='romeo@localhost/r' to='gw.localhost'/>");
    n0.signal("-STOP");
    wait_for("the other gives it up", || n1.verdict().as_deref() == Some("1 node, alone"));
    romeo.say(b"<presence><show>away</show></presence>");
    romeo.hear("<show>away</show>");
    n0.signal("-CONT");
    let heard = wire.hear("<show>away</show></presence>");
    assert!(heard.contains("<show>away</show>"), "the stream has ended: {heard}");
}
