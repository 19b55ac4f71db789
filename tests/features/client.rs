//! A client whose received text is examined step by step.

use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

/// A client, with the received text that no test has examined yet.
pub(crate) struct Client {
    pub(crate) raw: Raw,
    pub(crate) received: String,
}

pub(crate) fn log_in(node: &Node, user: &str, resource: &str) -> Client {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", resource);
    Client { raw, received: String::new() }
}

/// As [`log_in`], and available.
pub(crate) fn online(node: &Node, user: &str, resource: &str) -> Client {
    let mut client = log_in(node, user, resource);
    client.send("<presence/>");
    // its own presence
    client.read_until("<presence");
    client.read_until(">");
    client
}

/// Waits until all nodes know `count` sessions. From then on, each session gets presence from every
/// node.
#[track_caller]
pub(crate) fn wait_for_sessions(nodes: &Nodes, count: usize) {
    for node in &nodes.list {
        wait_for("the node lists all sessions", || node.sessions().len() == count);
    }
}

impl Client {
    pub(crate) fn send(&mut self, text: &str) {
        self.raw.send(text.as_bytes());
    }

    /// Reads until this text has arrived. Returns everything up to its end.
    #[track_caller]
    pub(crate) fn read_until(&mut self, text: &str) -> String {
        if !self.received.contains(text) {
            let already = std::mem::take(&mut self.received);
            self.received = self.raw.read_more_until(already, text);
        }
        let end = self.received.find(text).unwrap_or_else(|| panic!("the stream has ended"));
        let rest = self.received.split_off(end + text.len());
        std::mem::replace(&mut self.received, rest)
    }

    /// Reads the response with this id. Stanzas that have arrived before it are kept.
    #[track_caller]
    pub(crate) fn read_response(&mut self, id: &str) -> String {
        let before = self.read_until(&format!(" id='{id}'"));
        let start = before.rfind("<iq").expect("a response");
        let mut response = before[start..].to_owned() + &self.read_until(">");
        if !response.ends_with("/>") {
            response += &self.read_until("</iq>");
        }
        self.received.insert_str(0, &before[..start]);
        response
    }

    /// Sends a request, and returns the response. `to` may be empty.
    #[track_caller]
    pub(crate) fn request(&mut self, kind: &str, to: &str, child: &str) -> String {
        let id = format!("ask-{:08x}", rand::random::<u32>());
        let to = if to.is_empty() { String::new() } else { format!(" to='{to}'") };
        self.send(&format!("<iq type='{kind}' id='{id}'{to}>{child}</iq>"));
        self.read_response(&id)
    }

    #[track_caller]
    pub(crate) fn succeed(&mut self, kind: &str, to: &str, child: &str) -> String {
        let response = self.request(kind, to, child);
        assert!(response.contains(" type='result'"), "{child}: {response}");
        response
    }

    /// Sends a request that must fail with this condition.
    #[track_caller]
    pub(crate) fn fail(&mut self, kind: &str, to: &str, child: &str, condition: &str) {
        let response = self.request(kind, to, child);
        assert!(response.contains(&format!("<{condition} xmlns=")), "{child}: {response}");
    }

    pub(crate) fn send_chat(&mut self, to: &str, body: &str) {
        self.send(&format!("<message to='{to}' type='chat'><body>{body}</body></message>"));
    }

    /// Sends a marker message from `sender`, and returns all that was received up to its end.
    #[track_caller]
    pub(crate) fn read_until_marker(&mut self, sender: &mut Client, to: &str) -> String {
        let marker = format!("mark-{:08x}", rand::random::<u32>());
        sender.send_chat(to, &marker);
        self.read_until(&marker) + &self.read_until("</message>")
    }
}

/// Subscribes Romeo and Juliet to each other's presence.
pub(crate) fn befriend(romeo: &mut Client, juliet: &mut Client) {
    for (one, other) in [("romeo", "juliet"), ("juliet", "romeo")] {
        let (requester, approver) = match one {
            "romeo" => (&mut *romeo, &mut *juliet),
            _ => (&mut *juliet, &mut *romeo),
        };
        requester.send(&format!("<presence to='{other}@localhost' type='subscribe'/>"));
        approver.read_until("type='subscribe'");
        approver.send(&format!("<presence to='{one}@localhost' type='subscribed'/>"));
        requester.read_until(&format!("from='{other}@localhost/"));
    }
}
