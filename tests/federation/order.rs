//! Stanzas from one address to another arrive in the order in which they were sent, whatever their
//! kinds (RFC 6120 §10.1). The recipients are on three nodes with archives.

use jabiru_simulator::simulated;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::servers::person::Person;
use crate::servers::service::{Plan, Service, start};
use crate::services::{A, B};
use crate::support::component::Component;

/// Enough accounts that some have a home node that is neither the sender's nor their own.
const RECIPIENTS: usize = 6;

/// A stanza's name, its attributes and its content.
type Shape = (&'static str, &'static str, &'static str);

const CHAT: Shape = ("message", "type='chat'", "<body>hi</body>");
const RESULT: Shape = ("message", "", "<result xmlns='urn:xmpp:mam:2' id='1'/>");
const SUBSCRIBE: Shape = ("presence", "type='subscribe'", "");
const UNSUBSCRIBE: Shape = ("presence", "type='unsubscribe'", "");

/// The stanzas that do not pass the recipient's home node by themselves.
const STRAIGHT: [Shape; 7] = [
    ("iq", "type='result'", "<fin xmlns='urn:xmpp:mam:2'/>"),
    ("iq", "type='get'", "<ping xmlns='urn:xmpp:ping'/>"),
    ("presence", "", ""),
    ("presence", "type='unavailable'", ""),
    ("message", "type='headline'", "<body>news</body>"),
    ("message", "type='groupchat'", "<body>all</body>"),
    (
        "message",
        "type='error'",
        "<error type='cancel'><gone xmlns='urn:ietf:params:xml:ns:xmpp-stanzas'/></error>",
    ),
];

fn cluster() -> Plan {
    let sections = "[archive]\n[component.domains.\"gw.example\"]\nsecret = \"s3cret\"\n";
    Plan::new(A).nodes(3).add_config(sections)
}

fn recipients(service: &Service) -> Vec<Person> {
    (0..RECIPIENTS).map(|at| Person::online(service, 1 + at % 2, &format!("romeo{at}"))).collect()
}

/// Reads until the stanzas with the ids `{prefix}0` to `{prefix}{count - 1}` have arrived, and
/// checks their order.
#[track_caller]
fn check_arrival(recipient: &mut Person, prefix: &str, count: usize) {
    for expected in 0..count {
        recipient.read_until(&format!(" id='{prefix}"));
        let number = recipient.read_until("'");
        assert_eq!(number, format!("{expected}'"), "{} in try {prefix}", recipient.jid);
    }
}

/// Sends short sequences, each after the one before has arrived, and then a long one. `from` is
/// the attribute that the sender needs.
fn check_order(name: &str, from: &str, recipients: &mut [Person], mut send: impl FnMut(&str)) {
    let mut random = StdRng::seed_from_u64(1);
    let mut tries: Vec<Vec<Shape>> = Vec::new();
    for other in STRAIGHT {
        tries.extend([vec![CHAT, other], vec![RESULT, RESULT, other], vec![other, CHAT, other]]);
    }
    tries.push(vec![CHAT, SUBSCRIBE, CHAT, STRAIGHT[0], UNSUBSCRIBE, STRAIGHT[2], CHAT]);
    let all = [&STRAIGHT[..], &[CHAT, CHAT, RESULT]].concat();
    tries.push((0..40).map(|_| *all.choose(&mut random).expect("some")).collect());
    for (number, shapes) in tries.iter().enumerate() {
        let prefix = format!("{name}{number}-");
        for recipient in recipients.iter() {
            let stanzas = shapes.iter().enumerate().map(|(at, shape)| {
                let (name, attributes, content) = shape;
                let is_bare = [SUBSCRIBE, UNSUBSCRIBE].contains(shape)
                    || ([CHAT, STRAIGHT[2], STRAIGHT[4]].contains(shape) && random.random());
                let to = format!("{}{}", recipient.jid, if is_bare { "" } else { "/phone" });
                format!(
                    "<{name} {from} to='{to}' id='{prefix}{at}' {attributes}>{content}</{name}>"
                )
            });
            send(&stanzas.collect::<String>());
        }
        recipients.iter_mut().for_each(|recipient| check_arrival(recipient, &prefix, shapes.len()));
    }
}

#[test]
fn no_stanza_of_a_client_a_component_or_another_server_overtakes_another() {
    simulated!();
    let services = start(vec![cluster(), Plan::new(B)]);
    let mut recipients = recipients(&services[0]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    check_order("client", "", &mut recipients, |stanzas| juliet.send(stanzas));
    let mut gateway = Component::online(&services[0].nodes.list[0], "gw.example", "s3cret");
    let from = "from='room@gw.example'";
    check_order("component", from, &mut recipients, |stanzas| gateway.send(stanzas));
    let mut remote = Person::online(&services[1], 0, "anna");
    check_order("server", "", &mut recipients, |stanzas| remote.send(stanzas));
}

#[test]
fn broadcast_presence_and_the_end_of_a_session_keep_their_order_with_messages() {
    simulated!();
    let services = start(vec![cluster()]);
    let mut recipients = recipients(&services[0]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    for recipient in &mut recipients {
        recipient.send(&format!("<presence type='subscribe' to='{}'/>", juliet.jid));
        juliet.read_until("type='subscribe'");
        juliet.send(&format!("<presence type='subscribed' to='{}'/>", recipient.jid));
        recipient.read_until(&format!("<presence from='{}/phone'", juliet.jid));
    }
    for number in 0..10 {
        let messages = |at: usize| {
            let message = |to: &Person| {
                let attributes = format!("to='{}' type='chat' id='try{number}-{at}'", to.jid);
                format!("<message {attributes}><body>hi</body></message>")
            };
            recipients.iter().map(message).collect::<String>()
        };
        let (first, second) = (messages(0), messages(2));
        juliet.send(&format!("{first}<presence id='try{number}-1'/>{second}</stream:stream>"));
        for recipient in &mut recipients {
            check_arrival(recipient, &format!("try{number}-"), 3);
            recipient.read_until("type='unavailable'");
        }
        juliet = Person::bound(&services[0], 0, "juliet");
        juliet.send("<presence/>");
    }
}

#[test]
fn roster_request_stays_in_order_behind_a_subscription_that_waits_for_a_message() {
    simulated!();
    let services = start(vec![cluster()]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    for at in 0..RECIPIENTS {
        let to = services[0].account(&format!("romeo{at}"));
        juliet.send(&format!(
            "<message to='{to}' type='chat'><body>hi</body></message><presence to='{to}' \
             type='subscribe'/><iq type='get' id='r{at}'><query xmlns='jabber:iq:roster'/></iq>"
        ));
        juliet.read_until(&format!("id='r{at}' type='result'"));
        let roster = juliet.read_until("</iq>");
        assert!(roster.contains(&to), "{roster}");
    }
}
