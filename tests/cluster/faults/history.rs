//! Records what clients have sent and received, and when. `invariants` checks only this record, not
//! the logs of the servers.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

/// Time since the beginning of the test.
pub type Time = Duration;

/// Index of a session in the history.
pub type SessionId = usize;

/// Identifies a message: the session of its sender, and the number of the message in this session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId {
    pub session: SessionId,
    pub number: u32,
}

/// A session, from the bound stream to its end.
#[derive(Clone, Debug)]
pub struct Session {
    pub user: usize,
    pub node: usize,
    pub begun: Time,
    pub ended: Option<(Time, End)>,
}

/// How a stream has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The client has closed it.
    Closed,
    /// The server has closed it with this stream error.
    StreamError(String),
    /// The connection was lost.
    Broken,
}

/// A message that a client has sent.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    pub id: MessageId,
    pub to: usize,
    pub at: Time,
    /// When a later request of the same stream was answered. The server has processed the message
    /// by then.
    pub acknowledged: Option<Time>,
}

/// A message that a client has received.
#[derive(Clone, Copy, Debug)]
pub struct Received {
    pub id: MessageId,
    pub session: SessionId,
    /// Whether it is marked as stored (XEP-0203).
    pub was_stored: bool,
    pub at: Time,
}

/// A presence change of a contact. Each contact has only one resource.
#[derive(Clone, Copy, Debug)]
pub struct PresenceChange {
    pub session: SessionId,
    pub contact: usize,
    pub is_available: bool,
    pub at: Time,
}

/// The whole record. Each list is ordered by time.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub sessions: Vec<Session>,
    pub sent: Vec<Sent>,
    pub received: Vec<Received>,
    pub bounced: Vec<(MessageId, Time)>,
    pub presence_changes: Vec<PresenceChange>,
    sent_indexes: HashMap<MessageId, usize>,
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.session, self.number)
    }
}

impl MessageId {
    pub fn parse(text: &str) -> Option<MessageId> {
        let (session, number) = text.split_once('-')?;
        Some(MessageId { session: session.parse().ok()?, number: number.parse().ok()? })
    }
}

impl History {
    pub fn begin(&mut self, user: usize, node: usize, at: Time) -> SessionId {
        self.sessions.push(Session { user, node, begun: at, ended: None });
        self.sessions.len() - 1
    }

    pub fn end(&mut self, session: SessionId, at: Time, end: End) {
        self.sessions[session].ended.get_or_insert((at, end));
    }

    pub fn record_sent(&mut self, id: MessageId, to: usize, at: Time) {
        self.sent_indexes.insert(id, self.sent.len());
        self.sent.push(Sent { id, to, at, acknowledged: None });
    }

    /// Records that the server has processed all messages of a session below this number.
    pub fn acknowledge(&mut self, session: SessionId, below: u32, at: Time) {
        for number in (0..below).rev() {
            let Some(index) = self.sent_indexes.get(&MessageId { session, number }) else { return };
            let acknowledged = &mut self.sent[*index].acknowledged;
            if acknowledged.is_some() {
                return;
            }
            *acknowledged = Some(at);
        }
    }

    /// The message with this id.
    pub fn message(&self, id: MessageId) -> Option<&Sent> {
        self.sent_indexes.get(&id).map(|index| &self.sent[*index])
    }

    /// The sessions of a user, ordered by time.
    pub fn sessions_of(&self, user: usize) -> impl Iterator<Item = &Session> {
        self.sessions.iter().filter(move |session| session.user == user)
    }
}
