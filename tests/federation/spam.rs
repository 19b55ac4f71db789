//! Spam from other servers: limits for non-contacts, blocked accounts and lists of spammers.

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::servers::person::Person;
use crate::servers::service::{Plan, start};
use crate::services::{A, B};
use crate::support::component::Component;
use crate::support::wait_for;

/// Sends a message with an id, and returns whether the other server has refused it.
fn is_refused(from: &mut Person, to: &str, id: &str, body: &str) -> bool {
    from.send(&format!("<message to='{to}' type='chat' id='{id}'><body>{body}</body></message>"));
    // the answer to a later request comes after the error
    let (_, domain) = to.split_once('@').expect("an account");
    from.send(&format!(
        "<iq type='get' to='{domain}' id='{id}p'><ping xmlns='urn:xmpp:ping'/></iq>"
    ));
    let received = from.read_until(&format!("id='{id}p' type='"));
    let is_refused = received.contains(&format!("id='{id}' type='error'"));
    // the text may begin with the rest of an earlier ping's answer, which may be the same error
    let message = received.split_once("<message").map_or("", |(_, message)| message);
    assert_eq!(is_refused, message.contains("<policy-violation"), "{received}");
    is_refused
}

#[test]
fn messages_of_strangers_are_limited_until_answered() {
    simulated!();
    let rules = "[abuse]\nmessages_max = 1\nlinks = false\n";
    let services = start(vec![Plan::new(A).nodes(2).add_config(rules), Plan::new(B)]);
    // the other server is connected to the first node
    let mut juliet = Person::online(&services[0], 1, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let to = juliet.jid.clone();
    assert!(is_refused(&mut romeo, &to, "m1", "see https://spam.example"), "a link");
    assert!(!is_refused(&mut romeo, &to, "m2", "hi"), "the first contact");
    juliet.read_until("<body>hi</body>");
    assert!(is_refused(&mut romeo, &to, "m3", "hello?"));
    romeo.send(&format!(
        "<message to='{to}' type='chat'><propose xmlns='urn:xmpp:jingle-message:0' id='c'>\
         <description xmlns='urn:xmpp:jingle:apps:rtp:1' media='audio'/></propose></message>\
         <iq type='set' to='{to}/phone' id='j'>\
         <jingle xmlns='urn:xmpp:jingle:1' action='session-initiate' sid='c'/></iq>"
    ));
    let received = juliet.read_until("action='session-initiate'");
    assert!(received.contains("<propose") && !received.contains("hello?"), "{received}");
    juliet.send_chat(&romeo, "who are you?");
    romeo.read_until("<body>who are you?</body>");
    let mut tries = 0;
    wait_for("all nodes know that she has answered", || {
        tries += 1;
        !is_refused(&mut romeo, &to, &format!("n{tries}"), "see https://montague.example")
    });
    juliet.read_until("montague.example");
}

#[test]
fn remote_account_is_blocked_for_a_time() {
    simulated!();
    let services = start(vec![Plan::new(A).nodes(2), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let (to, from) = (juliet.jid.clone(), romeo.jid.clone());
    let operator = &services[0].nodes.list[1];
    let output = operator.jabiru(&["block", &from, "--for", "1h", "--reason", "spam"], "");
    assert_eq!(output, "romeo@b.example is blocked for 1h\n");
    let mut tries = 0;
    wait_for("all nodes know the block", || {
        tries += 1;
        is_refused(&mut romeo, &to, &format!("m{tries}"), "hi")
    });
    juliet.send_chat(&romeo, "hi");
    juliet.read_until("the administrators of this server have blocked this address");
    assert!(operator.jabiru(&["block"], "").contains("romeo@b.example"));
    operator.jabiru(&["unblock", &from], "");
    wait_for("all nodes know that the block has ended", || {
        tries += 1;
        !is_refused(&mut romeo, &to, &format!("m{tries}"), "again")
    });
    juliet.read_until("<body>again</body>");
}

#[test]
fn spammer_lists_from_a_file_and_a_service() {
    simulated!();
    let service = "lists.a.example";
    let rules = format!(
        "[abuse]\naccounts_max = 0\nstrangers_max = 0\nspammers_file = 'spammers'\n\
         spammer_lists = [{{ service = '{service}', node = 'spam' }}]\n\
         [component.domains.\"{service}\"]\nsecret = \"s3cret\"\n"
    );
    let services = start(vec![Plan::new(A).nodes(2).add_config(&rules), Plan::new(B)]);
    let mut component = Component::online(&services[0].nodes.list[0], service, "s3cret");
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let [mut romeo, mut tybalt] =
        ["romeo", "tybalt"].map(|user| Person::online(&services[1], 0, user));
    let to = juliet.jid.clone();

    // one node subscribes and requests all items; the server also requests the features of the
    // component
    let mut request = component.read_until("</iq>");
    while !request.contains("<subscribe") {
        request = component.read_until("</iq>");
    }
    assert!(request.contains("jid='a.example'"), "{request}");
    let response = |request: &str, inside: &str| {
        let id = request.split("id='").nth(1).and_then(|rest| rest.split('\'').next());
        let id = id.expect("an id");
        format!("<iq type='result' from='{service}' to='a.example' id='{id}'>{inside}</iq>")
    };
    component.send(&response(&request, ""));
    let request = component.read_until("</iq>");
    assert!(request.contains("<items"), "{request}");
    let items = |items: &str| {
        let ns = "http://jabber.org/protocol/pubsub";
        format!("<pubsub xmlns='{ns}'><items node='spam'>{items}</items></pubsub>")
    };
    let retract = |id: &str| {
        format!(
            "<message from='{service}' to='a.example' type='headline'>\
             <event xmlns='http://jabber.org/protocol/pubsub#event'>\
             <items node='spam'><retract id='{id}'/></items></event></message>"
        )
    };
    // an entry is removed while the server is still processing the list, so the server requests it
    // again
    let rows = || -> Vec<u64> {
        let status = services[0].nodes.list[0].status().expect("a status");
        let nodes = status["nodes"].as_array().expect("a list").iter();
        nodes.map(|node| node["durable_rows"].as_u64().unwrap_or_default()).collect()
    };
    let before = rows();
    component.send(&retract("romeo@b.example"));
    wait_for("both nodes have stored the removal", || {
        rows().iter().zip(&before).all(|(rows, before)| rows > before)
    });
    component.send(&response(&request, &items("<item id='romeo@b.example'/>")));
    let request = component.read_until("</iq>");
    assert!(request.contains("<items"), "{request}");
    // SHA-256 of tybalt@b.example, and an entry that would block the server itself
    let hash = "62908bbaaa099c2fc55781803e2b005c98d807e5030e29b9dd0ebcae0e73f8ba";
    component
        .send(&response(&request, &items(&format!("<item id='{hash}'/><item id='a.example'/>"))));
    let mut tries = 0;
    wait_for("all nodes know the list", || {
        tries += 1;
        is_refused(&mut tybalt, &to, &format!("m{tries}"), "buy")
    });
    assert!(!is_refused(&mut romeo, &to, "m", "hi"));
    services[0]
        .wait_for_log("this server, its administrators and exempt addresses cannot be blocked");
    component.send(&retract(hash));
    wait_for("the entry is removed", || {
        tries += 1;
        !is_refused(&mut tybalt, &to, &format!("m{tries}"), "sorry")
    });

    // the lists do not affect contacts
    juliet.send("<presence type='subscribe' to='romeo@b.example'/>");
    romeo.read_until("type='subscribe'");
    for node in &services[0].nodes.list {
        fs::write(node.folder.join("spammers"), "# ours\nb.example\n*\n").expect("writable");
    }
    wait_for("the file is read", || {
        tries += 1;
        is_refused(&mut tybalt, &to, &format!("m{tries}"), "buy")
    });
    assert!(!is_refused(&mut romeo, &to, "m0", "hi"));
    // nor people to whom she has written, although there are no limits for non-contacts
    juliet.send_chat(&tybalt, "who are you?");
    wait_for("all nodes know that she has written to him", || {
        tries += 1;
        !is_refused(&mut tybalt, &to, &format!("m{tries}"), "Tybalt")
    });
}

#[test]
fn links_in_group_messages_come_only_from_rooms_that_were_entered() {
    simulated!();
    let rules = "[abuse]\nlinks = false\n";
    let services = start(vec![Plan::new(A).nodes(2).add_config(rules), Plan::new(B)]);
    // the other server is connected to the first node
    let mut juliet = Person::online(&services[0], 1, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let to = format!("{}/phone", juliet.jid);
    let link = |id| {
        format!(
            "<message to='{to}' type='groupchat' id='{id}'><body>www.{id}.example</body></message>"
        )
    };
    romeo.send(&link("spam"));
    romeo.read_until("<policy-violation");
    // a room is entered by directed presence
    juliet.send(&format!("<presence to='{}'><status>entering</status></presence>", romeo.jid));
    romeo.read_until("entering");
    romeo.send(&link("news"));
    assert!(!juliet.read_until("www.news.example").contains("spam"));
}

#[test]
fn links_arrive_from_an_archive_that_was_asked_for_them() {
    simulated!();
    let rules = "[abuse]\nlinks = false\n";
    let services = start(vec![Plan::new(A).nodes(2).add_config(rules), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 1, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    // Romeo's client stands for the room
    let [to, room] = [&juliet, &romeo].map(|person| format!("{}/phone", person.jid));
    let result = |to: &str, id: &str, more: &str| {
        format!(
            "<message to='{to}' id='{id}'><result xmlns='urn:xmpp:mam:2' id='1'>\
             <forwarded xmlns='urn:xmpp:forward:0'><message xmlns='jabber:client'>\
             <body>www.{id}.example</body></message></forwarded></result>{more}</message>"
        )
    };
    for to in [&to, &format!("{to}-that-is-away")] {
        romeo.send(&result(to, "spam", ""));
        romeo.read_until("<policy-violation");
    }
    juliet.send(&format!("<iq type='set' to='{room}' id='q'><query xmlns='urn:xmpp:mam:2'/></iq>"));
    juliet.send(&format!("<iq type='get' to='{B}' id='p'><ping xmlns='urn:xmpp:ping'/></iq>"));
    juliet.read_until("id='p'");
    romeo.send(&result(&to, "spam", "<body>hi</body>"));
    romeo.send(&result(&to, "news", ""));
    assert!(!juliet.read_until("www.news.example").contains("spam"));
}

#[test]
fn stamps_in_the_name_of_the_server_are_removed() {
    simulated!();
    let services = start(vec![Plan::new(A), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let nurse = Person::online(&services[0], 0, "nurse");
    let romeo = Person::online(&services[1], 0, "romeo");
    let delay = |from: &str, year: u16| {
        format!("<delay xmlns='urn:xmpp:delay'{from} stamp='{year}-01-01T00:00:00Z'/>")
    };
    let forged = delay(&format!(" from='{A}'"), 2001);
    let to = juliet.jid.clone();
    for mut sender in [nurse, romeo] {
        let own = [delay("", 2002), delay(&format!(" from='{}'", sender.jid), 2002)].concat();
        let body = format!("<body>I am {}</body>", sender.jid);
        sender.send(&format!("<message to='{to}' type='chat'>{forged}{own}{body}</message>"));
        let received = juliet.read_until(&body);
        assert!(received.contains(&own) && !received.contains(&forged), "{received}");
        // text between the elements prevents the removal
        sender.send(&format!("<message to='{to}' type='chat'>{forged}text{body}</message>"));
        sender.read_until("<not-acceptable");
    }
}
