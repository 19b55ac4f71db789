//! A phone resumes its stream while the database is away, and sends again what is unacknowledged.

use super::outages::wait_until_away;
use super::*;
use crate::support::wire::attribute;

const SM: &str = "xmlns='urn:xmpp:sm:3'";

/// Resumes a stream of which the server has acknowledged nothing.
fn resume(node: &Node, id: &str) -> Person {
    let mut raw = Raw::direct(node);
    raw.authenticate("romeo", "secret");
    let mut phone = Person { raw, received: String::new(), requests: 0 };
    phone.send(&format!("<resume {SM} previd='{id}' h='0'/>"));
    phone.hear("/>");
    assert!(phone.received.starts_with("<resumed"), "{}", phone.received);
    assert_eq!(attribute(&phone.received, "h"), Some("0"));
    phone
}

#[test]
fn resent_messages_pass_a_waiting_change_and_arrive_once() {
    let mut server = Postgres::start();
    let sections = format!("{}wait_time_max = '5m'\n", Schema::at(&server.url()).sections);
    let mut nodes = start(1, &sections, &["romeo", "juliet", "nurse", "tybalt"]);
    // afterwards, messages to the absent accounts wait for their rows
    kill_and_empty(&mut nodes);
    start_all(&mut nodes);
    let node = &nodes.list[0];
    let mut juliet = Person::online(node, "juliet");
    let mut phone = Person::online(node, "romeo");
    for person in [&mut juliet, &mut phone] {
        assert_eq!(person.archive(""), [""; 0]);
    }
    phone.send(&format!("<enable {SM} resume='true'/><r {SM}/>"));
    phone.hear("<a ");
    let enabled = phone.received.split_once("<enabled").expect("an answer").1;
    let id = attribute(enabled, "id").expect("resumable").to_owned();

    server.stop();
    wait_until_away(&nodes, true);
    let change = "<query xmlns='jabber:iq:roster'><item jid='paris@example.org'/></query>";
    juliet.send(&format!("<iq type='set' id='change'>{change}</iq>"));
    juliet.ask("type='get' to='localhost'", "<ping xmlns='urn:xmpp:ping'/>");
    let messages =
        [("nurse", "a"), ("juliet", "b"), ("tybalt", "c"), ("juliet", "d"), ("juliet", "e")];
    for count in [2, 4, 5] {
        if count > 2 {
            // this connection is lost before the phone sends anything
            drop(resume(node, &id));
            phone = resume(node, &id);
        }
        messages[..count].iter().for_each(|(to, text)| phone.say(to, text));
        juliet.hear(&format!("<body>{}</body>", messages[count - 1].1));
    }
    assert_eq!(bodies(&juliet.received), ["b", "d", "e"]);

    server.run();
    wait_until_away(&nodes, false);
    phone.send(&format!("<r {SM}/>"));
    phone.hear("h='5'");
    assert_eq!(phone.archive(""), messages.map(|(_, text)| text));
    assert_eq!(juliet.archive(""), ["b", "d", "e"]);
    for (user, text) in [("nurse", "a"), ("tybalt", "c")] {
        let mut person = Person::online(node, user);
        person.hear("</body>");
        juliet.say(user, "last");
        person.hear("<body>last</body>");
        assert_eq!(bodies(&person.received), [text, "last"]);
        assert_eq!(person.archive(""), [text, "last"]);
    }
}
