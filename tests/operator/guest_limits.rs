//! Guests as strangers, what they may ask of services, and the account that they write to.

use jabiru_simulator::simulated;

use crate::chat_api::online;
use crate::domains::{enter, has, log_in};
use crate::guests::guest;
use crate::support::Nodes;
use crate::support::component::Component;
use crate::support::raw::Raw;

const GUESTS: &str = "[guests]\nenabled = true\n[session_manager]\noffline_messages_max = 16\n";

fn write(client: &mut Raw, to: &str, text: &str) {
    let message =
        format!("<message to='{to}' type='chat' id='{text}'><body>{text}</body></message>");
    client.send(message.as_bytes());
}

#[test]
fn guests_have_their_own_share_of_an_offline_store() {
    simulated!();
    let nodes = Nodes::start_with(1, GUESTS);
    let node = &nodes.list[0];
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut visitors = [guest(node).0, guest(node).0];
    for (visitor, name) in visitors.iter_mut().zip(["first", "second"]) {
        (0..10).for_each(|at| write(visitor, "juliet@localhost", &format!("{name}{at}")));
        visitor.read_until(&format!("id='{name}9'"));
    }
    assert_eq!(node.metric("jabiru_session_manager_offline_stored_total"), 4.0);
    let mut romeo = online(node, "romeo");
    write(&mut romeo, "juliet@localhost", "colleague");
    crate::support::wait_for("it is stored", || {
        node.metric("jabiru_session_manager_offline_stored_total") == 5.0
    });
    let mut juliet = Raw::direct(node);
    juliet.bind("juliet", "secret", "a");
    juliet.send(b"<presence/>");
    let received = juliet.read_until("colleague");
    assert!(received.contains("first0") && received.contains("second0"), "{received}");
}

#[test]
fn error_of_a_full_offline_store_says_that_the_archive_has_the_message() {
    simulated!();
    let nodes = Nodes::start_with(1, GUESTS);
    nodes.account("juliet", "secret");
    let (mut visitor, _) = guest(&nodes.list[0]);
    (0..4).for_each(|at| write(&mut visitor, "juliet@localhost", &format!("question{at}")));
    has(&visitor.read_until("</message>"), &["question3", "only in its archive"], &[]);
    let mut juliet = log_in(&nodes.list[0], "juliet@localhost", "r");
    juliet.send(b"<iq type='set' id='m'><query xmlns='urn:xmpp:mam:2'/></iq>");
    has(&juliet.read_until("<fin"), &["<body>question3"], &[]);
}

#[test]
fn guest_sends_links_only_after_an_answer() {
    simulated!();
    let nodes = Nodes::start_with(1, &format!("{GUESTS}[abuse]\nlinks = false\n"));
    nodes.account("romeo", "secret");
    let mut romeo = online(&nodes.list[0], "romeo");
    let (mut visitor, bound) = guest(&nodes.list[0]);
    let jid = bound.split("<jid>").nth(1).and_then(|rest| rest.split('<').next()).unwrap();
    write(&mut visitor, "romeo@localhost", "https://spam.example/");
    write(&mut visitor, "romeo@localhost", "hello");
    assert!(!romeo.read_until("hello").contains("spam.example"));
    visitor.read_until("send no links");
    write(&mut romeo, jid, "https://manual.example/");
    visitor.read_until("manual.example");
    write(&mut visitor, "romeo@localhost", "https://order.example/");
    romeo.read_until("order.example");
}

#[test]
fn guest_sends_no_links_in_errors_or_to_an_occupant() {
    simulated!();
    let nodes = Nodes::start_with(1, &format!("{GUESTS}[abuse]\nlinks = false\n"));
    let node = &nodes.list[0];
    let hall = "hall@conference.localhost";
    nodes.account("romeo", "secret");
    node.jabiru(&["room", "create", hall], "");
    let mut romeo = log_in(node, "romeo@localhost", "r");
    let (mut visitor, _) = guest(node);
    for (client, nick) in [(&mut romeo, "Romeo"), (&mut visitor, "Visitor")] {
        client.send(enter(&format!("{hall}/{nick}")).as_bytes());
        client.read_until("<subject");
    }
    for (to, kind) in [("romeo@localhost/r".to_owned(), "error"), (format!("{hall}/Romeo"), "chat")]
    {
        let harmless = format!("harmless {kind}");
        for text in ["https://spam.example/", harmless.as_str()] {
            let message = format!("<message to='{to}' type='{kind}'><body>{text}</body></message>");
            visitor.send(message.as_bytes());
        }
        has(&romeo.read_until(&harmless), &[harmless.as_str()], &["spam.example"]);
    }
    visitor.read_until("cannot send this link");
    write(&mut romeo, &format!("{hall}/Visitor"), "https://manual.example/");
    visitor.read_until("manual.example");
}

#[test]
fn guest_uses_components_and_stun_but_gets_no_credentials() {
    simulated!();
    let service = "[[xep.external_services]]\nhost = 'localhost'\n";
    let sections = format!(
        "{GUESTS}{service}type = 'stun'\n{service}type = 'turn'\nsecret = 'a long secret of coturn'\n\
         [component.domains.'shop.localhost']\nsecret = 'a long secret of the shop'\n"
    );
    let nodes = Nodes::start_with(1, &sections);
    let mut shop = Component::online(&nodes.list[0], "shop.localhost", "a long secret of the shop");
    let (mut visitor, _) = guest(&nodes.list[0]);
    visitor
        .send(b"<iq type='get' id='1' to='localhost'><services xmlns='urn:xmpp:extdisco:2'/></iq>");
    let services = visitor.read_until("</iq>");
    assert!(services.contains("'stun'") && !services.contains("'turn'"), "{services}");
    for (kind, to) in [("set", "shop.localhost"), ("get", "cart@shop.localhost")] {
        visitor.send(
            format!("<iq type='{kind}' id='2' to='{to}'><{kind} xmlns='a:b'/></iq>").as_bytes(),
        );
        shop.read_until(&format!("<{kind} xmlns='a:b'"));
    }
}

#[test]
fn account_without_an_offline_store_has_all_messages_in_its_archive() {
    simulated!();
    let storage = "[archive]\n[storage]\nwithout_offline_store = ['support@localhost']\n";
    let nodes = Nodes::start_with(1, &format!("{GUESTS}{storage}"));
    let node = &nodes.list[0];
    nodes.account("support", "secret");
    let (mut visitor, _) = guest(node);
    (0..20).for_each(|at| write(&mut visitor, "support@localhost", &format!("question{at}")));
    // the server answers this in the account's queue, behind the messages
    visitor.send(b"<iq type='get' id='v' to='support@localhost'><vCard xmlns='vcard-temp'/></iq>");
    let answers = visitor.read_until("id='v'");
    assert!(!answers.contains("<message"), "{answers}");
    let unarchived = "<body>lost</body><no-permanent-store xmlns='urn:xmpp:hints'/>";
    visitor.send(
        format!("<message to='support@localhost' type='chat' id='u'>{unarchived}</message>")
            .as_bytes(),
    );
    assert!(visitor.read_until("id='u'").contains("<service-unavailable"));
    let mut support = online(node, "support");
    support.send(b"<iq type='set' id='m'><query xmlns='urn:xmpp:mam:2'/></iq>");
    assert_eq!(support.read_until("<fin").matches("<body>question").count(), 20);
    assert_eq!(node.metric("jabiru_session_manager_offline_stored_total"), 0.0);
    write(&mut visitor, "support@localhost", "directly");
    support.read_until("directly");
}
