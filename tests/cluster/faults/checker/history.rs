//! What the clients of a run have recorded, and what the cluster has at its end.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use super::schedule::Fault;

/// The room in which all devices are. Its archive has this name, those of accounts their user name.
pub const ROOM: &str = "hall@conference.localhost";

/// The kinds of devices. In a schedule, each account has a phone, a laptop and a reader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DeviceKind {
    /// Loses its connection every few seconds, and resumes on any node.
    Phone,
    /// Stays connected, and so has no reason to catch up.
    #[default]
    Laptop,
    /// Is never available, and keeps asking the archives for what follows its last message.
    Reader,
    /// Is the only device of its account, and reads no archive: see [`super::chatters`].
    Chatter,
}

/// A message that a device has sent.
#[derive(Debug, Clone, Default)]
pub struct Sent {
    /// The body, which is unique.
    pub text: String,
    /// A user name, or [`ROOM`].
    pub to: String,
    pub is_acknowledged: bool,
    /// Whether it came back as an error.
    pub is_refused: bool,
    /// Whether it was sent again after a resumption.
    pub is_resent: bool,
    /// The number of the device's session. A resumption does not change it.
    pub session: usize,
    /// Where and when it was written, and written again.
    pub writes: Vec<Passage>,
}

/// A message passes between a device and a node.
#[derive(Debug, Clone, Copy)]
pub struct Passage {
    pub node: IpAddr,
    pub at: SystemTime,
}

/// How a device has received a message.
#[derive(Debug, Clone)]
pub struct Receipt {
    pub seen: Seen,
    pub passage: Passage,
    /// The `id` that its sender has given it.
    pub origin_id: Option<String>,
    /// The time in the server's `<delay/>`.
    pub stamp: Option<SystemTime>,
    /// Whether it is the result of an archive query.
    pub is_fetched: bool,
    /// Whether a chatter has got it from offline storage. Such messages are ordered among themselves,
    /// but may arrive after later ones that were not stored (XEP-0160).
    pub is_stored: bool,
    /// The numbers of the device's session and connection.
    pub session: usize,
    pub connection: usize,
    /// When the session became available, or entered the room if the message is from there.
    pub listens_since: SystemTime,
}

/// A fault that is over.
#[derive(Debug, Clone)]
pub struct PastFault {
    pub fault: Fault,
    pub nodes: Vec<IpAddr>,
    pub time: Range<SystemTime>,
}

/// The fault of a step has begun.
#[derive(Debug, Clone, Copy)]
pub struct Onset {
    pub at: SystemTime,
    /// Whether the cluster had recovered from all earlier faults.
    pub is_alone: bool,
}

/// A node has had a device's stream, or was asked for it, until another connection got the stream.
#[derive(Debug, Clone, Copy)]
pub struct Stay {
    pub node: IpAddr,
    pub since: SystemTime,
    pub until: Option<SystemTime>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetbackKind {
    /// The device has lost a connection that it wanted to keep.
    Disconnection,
    /// The device has begun a new session, after its first.
    Login,
}

/// A device has lost its connection or its stream.
#[derive(Debug, Clone)]
pub struct Setback {
    pub kind: SetbackKind,
    pub at: SystemTime,
    /// Where that stream has been.
    pub stays: Vec<Stay>,
}

/// Something that a user would have noticed.
#[derive(Debug, Clone)]
pub struct Interruption {
    /// The address of the device whose session or stay in the room has ended.
    pub jid: String,
    pub at: SystemTime,
    pub what: String,
}

/// A node has logged that it gives up a stream because a count is in doubt.
#[derive(Debug, Clone)]
pub struct Doubt {
    /// The address of the client, or that of its account.
    pub jid: String,
    pub at: SystemTime,
}

/// Another node has begun to count `node` as a member.
#[derive(Debug, Clone, Copy)]
pub struct Join {
    pub node: IpAddr,
    pub at: SystemTime,
}

/// A message that a client has received, at once or from an archive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Seen {
    pub archive: String,
    pub id: Option<String>,
    pub text: String,
}

/// An item that a device has published at the node to which all accounts subscribe.
#[derive(Debug, Clone)]
pub struct Publication {
    pub id: String,
    pub sent_at: Instant,
    pub is_confirmed: bool,
}

/// A session of a chatter.
#[derive(Debug, Clone)]
pub struct Stream {
    pub node: IpAddr,
    pub since: SystemTime,
    pub end: Option<SystemTime>,
    pub presences: Vec<PresenceChange>,
}

/// A presence that has arrived from another account.
#[derive(Debug, Clone)]
pub struct PresenceChange {
    /// The user name of that account.
    pub contact: String,
    pub is_available: bool,
    pub at: SystemTime,
}

/// The record of one device.
#[derive(Debug, Clone, Default)]
pub struct DeviceHistory {
    pub user: String,
    pub kind: DeviceKind,
    /// The users whose presence it gets. `None`: all others.
    pub contacts: Option<Vec<String>>,
    pub streams: Vec<Stream>,
    pub sent: Vec<Sent>,
    pub seen: Vec<Seen>,
    pub receipts: Vec<Receipt>,
    pub published: Vec<Publication>,
    /// The ids of the items of which it was notified.
    pub events: BTreeSet<String>,
    /// When the server confirmed the first presence of its current session.
    pub available_since: Option<Instant>,
    /// The nicknames in its list of the room's occupants.
    pub occupants: BTreeSet<String>,
    /// Whether it has yet to read an archive to its end.
    pub is_catching_up: bool,
    /// The ids after which it could not catch up, because they were not found.
    pub void_ids: Vec<String>,
    /// Its copy of the roster.
    pub roster: BTreeSet<String>,
    /// The contacts whose addition was confirmed to it.
    pub added: BTreeSet<String>,
    /// The status that it has sent last.
    pub status: String,
    /// The status of each available device of its contacts.
    pub statuses: BTreeMap<String, String>,
    /// What a user would have noticed: new sessions, entries into the room, unavailable contacts.
    pub interruptions: Vec<Interruption>,
    pub setbacks: Vec<Setback>,
    /// The elements that have told it a lower count of its stanzas than it knew.
    pub lower_counts: Vec<String>,
    /// How many `<a/>` it has received. The number grows only while it has a working stream.
    pub acknowledgement_count: usize,
}

/// The answer to a query for all messages after one that a device has seen.
#[derive(Debug, Clone, Default)]
pub struct Probe {
    pub after: Seen,
    /// `None` if the query was refused.
    pub texts: Option<BTreeSet<String>>,
}

/// A file that a client has sent.
#[derive(Debug, Clone, Default)]
pub struct Upload {
    pub url: String,
    pub is_confirmed: bool,
    /// For each node, whether it serves the file at the end.
    pub served: Vec<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubjectKind {
    /// An account; its states are passwords.
    Account,
    /// An entry of a list of blocked addresses.
    Block,
    /// A persistent room; its states are names.
    Room,
    /// A member of [`ROOM`], who is then banned.
    Affiliation,
}

/// What a change is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub kind: SubjectKind,
    pub number: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    First,
    Second,
    Absent,
}

#[derive(Debug, Clone, Copy)]
pub struct Change {
    pub subject: Subject,
    pub state: State,
    /// Without a confirmation, the change may have been made or not.
    pub is_confirmed: bool,
}

/// The record of the short sessions.
#[derive(Debug, Clone, Default)]
pub struct ErrandHistory {
    /// Messages to absent accounts, from senders who have left.
    pub sent: Vec<Sent>,
    /// The texts that these accounts have got, once they have logged in.
    pub delivered: Option<Vec<String>>,
    pub changes: Vec<Change>,
    /// What the cluster has at the end.
    pub states: BTreeMap<Subject, State>,
}

/// All that the verdict is about.
#[derive(Debug, Clone, Default)]
pub struct History {
    pub devices: Vec<DeviceHistory>,
    pub faults: Vec<PastFault>,
    pub onsets: Vec<Onset>,
    pub joins: Vec<Join>,
    pub doubts: Vec<Doubt>,
    /// The cases in which a node has given up a healthy one.
    pub evictions: Vec<String>,
    /// The delay of each packet between nodes.
    pub link_delay: Duration,
    pub errands: ErrandHistory,
    pub archives: BTreeMap<String, Vec<Seen>>,
    pub probes: Vec<Probe>,
    /// What the room sends to a newcomer.
    pub room_history: Vec<Seen>,
    pub rosters: BTreeMap<String, BTreeSet<String>>,
    pub uploads: Vec<Upload>,
    /// The files that have text that was deleted.
    pub remains: Vec<String>,
    /// The ids of the published items.
    pub items: BTreeSet<String>,
    /// For each node, the addresses of the sessions that it knows in the cluster.
    pub sessions: BTreeMap<String, Vec<String>>,
}

impl SubjectKind {
    pub const ALL: [Self; 4] = [Self::Account, Self::Block, Self::Room, Self::Affiliation];
}

impl ErrandHistory {
    /// The messages that their senders take for sent.
    pub fn accepted(&self) -> impl Iterator<Item = &Sent> {
        self.sent.iter().filter(|sent| sent.is_acknowledged && !sent.is_refused)
    }
}

impl DeviceHistory {
    pub fn resource(&self) -> String {
        format!("{:?}", self.kind).to_lowercase()
    }

    pub fn has_contact(&self, user: &str) -> bool {
        user != self.user
            && self.contacts.as_ref().is_none_or(|all| all.iter().any(|it| it == user))
    }

    pub fn nickname(&self) -> String {
        format!("{}-{}", self.user, self.resource())
    }

    pub fn jid(&self) -> String {
        format!("{}@localhost/{}", self.user, self.resource())
    }
}

impl History {
    /// All sent messages, each with its device.
    pub fn sent(&self) -> impl Iterator<Item = (&DeviceHistory, &Sent)> {
        self.devices.iter().flat_map(|device| device.sent.iter().map(move |sent| (device, sent)))
    }
}
