//! What tests with many accounts need.

use jabiru_host::fs;

use super::{DOMAIN, Nodes, wait_for};

/// The number in an environment variable, with which a long test can be tried at another size.
pub fn size(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Creates accounts whose passwords are their names. Each sees the presence of its `contacts`, and
/// they see its own.
pub fn import_accounts(nodes: &Nodes, users: &[String], contacts: impl Fn(usize) -> Vec<usize>) {
    let item = |at: usize| format!("<item jid='{}@{DOMAIN}' subscription='both'/>", users[at]);
    let user = |(at, name): (usize, &String)| {
        let items: String = contacts(at).into_iter().map(item).collect();
        let roster = format!("<query xmlns='jabber:iq:roster'>{items}</query>");
        format!("<user name='{name}' password='{name}'>{roster}</user>")
    };
    let path = nodes.folder.path().join("accounts.xml");
    let numbered: Vec<_> = users.iter().enumerate().collect();
    // in parts, because each command has a time limit
    for part in numbered.chunks(1_000) {
        let all: String = part.iter().copied().map(user).collect();
        let host = format!("<host jid='{DOMAIN}'>{all}</host>");
        fs::write(&path, format!("<server-data xmlns='urn:xmpp:pie:0'>{host}</server-data>"))
            .expect("writable");
        nodes.list[0].jabiru(&["import", path.to_str().expect("text")], "");
    }
    let last = format!("{}@{DOMAIN}", users.last().expect("an account"));
    for node in nodes.list.iter().filter(|node| node.is_running()) {
        wait_for("all nodes have the accounts", || node.subscription_state(&last, "").is_some());
    }
}

/// Presence that enters `room`.
pub fn enter_room(room: &str, nick: &str) -> String {
    format!("<presence to='{room}/{nick}'><x xmlns='http://jabber.org/protocol/muc'/></presence>")
}

/// The request, with the id `open`, by which the first occupant opens a new room.
pub fn open_room(room: &str) -> String {
    let form = "<x xmlns='jabber:x:data' type='submit'/>";
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
    format!("<iq type='set' id='open' to='{room}'>{query}</iq>")
}

pub fn room_message(room: &str, text: &str) -> String {
    format!("<message to='{room}' type='groupchat'><body>{text}</body></message>")
}
