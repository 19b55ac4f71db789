//! Rows of the ephemeral tables, which say who is connected to which node. Each row is owned by one
//! node, which alone changes it, and disappears with that node. Upper modules, which use the
//! cluster, define what rows mean for routing.

use std::hash::Hasher;

use serde::{Deserialize, Serialize};

use super::node::NodeId;
use super::support::hash::SipHasher;

/// Text of a full JID.
pub type FullJidText = Box<str>;

/// A client session with a bound resource, on the node that owns the row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRow {
    /// The session's full JID.
    pub jid: FullJidText,
    /// Priority of the session (RFC 6121 §4.7.2.3). `None` if the session is bound but not
    /// available.
    pub priority: Option<i8>,
    /// Bit flags for the properties of the session that other nodes need to know. The flags are
    /// defined in `session_manager`.
    pub flags: u8,
    /// Orders the sessions of an account by the time when their resources were bound. The upper
    /// bits hold milliseconds since 1970, and the lower bits hold a counter.
    pub bound: u64,
}

/// The row for one component instance. The instance is connected to the node that owns the row.
///
/// On the wire and in the table, the fields behind `instance` are appended to its text. A node thus
/// keeps the fields that it does not know, and all copies of the row have the same checksum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WireComponentRow", into = "WireComponentRow")]
pub struct ComponentRow {
    /// The component's domain.
    pub domain: Box<str>,
    /// Name of the component instance. Several instances may serve one domain, each with its own
    /// stream.
    pub instance: Box<str>,
    /// Weight of this component instance in load balancing, never 0. The instances of a domain
    /// share the domain's traffic in proportion to their weights.
    pub weight: u8,
    /// Whether an operator is draining this component instance. A draining instance gets only the
    /// stanzas that no other instance of the same domain can take.
    pub is_draining: bool,
    /// When the component connected, in microseconds since 1970 on the clock of the node that owns
    /// the row.
    pub since: u64,
    /// Display name from the component's service discovery; empty while unknown.
    pub title: Box<str>,
    /// The features and identities that the component adds to the service discovery of the server
    /// and of accounts (XEP-0355 §7.2), one per line. A line consists of:
    ///
    /// - `h` if it applies to the server's domain, or `a` if it applies to accounts;
    /// - `f` for a feature, or `i` for an identity;
    /// - the feature, or the identity's category, type and name, separated by tabs.
    pub nested: Box<str>,
    /// Unknown fields from a newer version of the server, each preceded by a separator. This node
    /// does not interpret the fields. It keeps them because all copies of the row must have the
    /// same checksum.
    pub later_fields: Box<str>,
}

/// Wire format of a [`ComponentRow`]. It has two strings: `domain`, and `rest` with all other
/// fields of the row.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct WireComponentRow {
    domain: Box<str>,
    rest: Box<str>,
}

/// Separates the fields in the text of a [`ComponentRow`]. No name or title contains this
/// character.
const FIELD_END: char = '\0';

/// A stream that the row's owner has to another server, from one local domain to one remote domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct S2sLinkRow {
    /// The local domain.
    pub ours: Box<str>,
    /// The other server's domain.
    pub theirs: Box<str>,
    /// State of the stream.
    pub state: S2sLinkState,
}

/// State of a stream to another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum S2sLinkState {
    /// The stream is being opened; stanzas wait.
    Opening,
    /// The stream is open, and stanzas are sent.
    Open,
    /// Connecting has failed. The node that owns this row does not try again while the row exists.
    /// The value is a code for the reason, defined in `s2s::manager`.
    Failed(u8),
}

/// Row of any ephemeral table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EphemeralRow {
    /// A row of `sessions`.
    Session(SessionRow),
    /// A row of `components`.
    Component(ComponentRow),
    /// A row of `s2s_links`.
    S2sLink(S2sLinkRow),
}

/// One of the ephemeral tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EphemeralTableKind {
    /// The table `sessions`.
    Session,
    /// The table `components`.
    Component,
    /// The table `s2s_links`.
    S2sLink,
}

/// A change of a row in an ephemeral table. Upper modules get only changes of rows whose owner is a
/// member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    /// Owner of the row.
    pub owner: NodeId,
    /// Number of the row, assigned by its owner.
    pub number: u64,
    /// The row before the change, or `None` if the row is new.
    pub old: Option<EphemeralRow>,
    /// The row after the change, or `None` if the row was removed.
    pub new: Option<EphemeralRow>,
}

/// Compact representation of an ephemeral row, with the same fields for all tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedRow {
    /// The row's string fields, joined: first the key, then a `/`, then the rest. No key contains a
    /// `/`.
    pub text: Box<str>,
    /// The row's 64-bit field: [`SessionRow::bound`] for a session, and 0 in the other tables.
    pub wide: u64,
    /// The row's single-byte fields. Their meaning depends on the table: see the `pack` function of
    /// each row type.
    pub small: [u8; 3],
}

/// Maximum number of bytes that an encoded row takes in addition to its strings.
pub(super) const ROW_OVERHEAD_BYTES_MAX: usize = 32;

/// A type of rows that a table can store.
pub trait PackableRow: Clone + std::fmt::Debug {
    /// The table that contains rows of this type.
    const KIND: EphemeralTableKind;

    /// Converts the row to its compact representation.
    fn pack(&self) -> PackedRow;

    /// Restores the row from its compact representation.
    fn unpack(packed: PackedRow, owner: NodeId) -> Self;
}

impl SessionRow {
    /// Extracts the [`flags`](Self::flags) of a session from [`PackedRow::small`].
    pub(super) fn packed_flags([_, _, flags]: [u8; 3]) -> u8 {
        flags
    }
}

impl PackableRow for SessionRow {
    const KIND: EphemeralTableKind = EphemeralTableKind::Session;

    fn pack(&self) -> PackedRow {
        let available = u8::from(self.priority.is_some());
        let priority = self.priority.unwrap_or_default().cast_unsigned();
        PackedRow {
            text: self.jid.clone(),
            wide: self.bound,
            small: [available, priority, self.flags],
        }
    }

    fn unpack(packed: PackedRow, _owner: NodeId) -> SessionRow {
        let [available, priority, flags] = packed.small;
        SessionRow {
            jid: packed.text,
            priority: (available != 0).then(|| priority.cast_signed()),
            flags,
            bound: packed.wide,
        }
    }
}

impl PackableRow for ComponentRow {
    const KIND: EphemeralTableKind = EphemeralTableKind::Component;

    fn pack(&self) -> PackedRow {
        pack_texts(&self.domain, &self.fields_text())
    }

    fn unpack(packed: PackedRow, _owner: NodeId) -> ComponentRow {
        let (domain, rest) = packed.key_and_rest();
        ComponentRow::from_fields_text(domain.into(), rest)
    }
}

impl ComponentRow {
    fn fields_text(&self) -> String {
        let Self { instance, weight, is_draining, since, title, nested, later_fields, .. } = self;
        let is_draining = u8::from(*is_draining);
        format!("{instance}\0{weight}\0{is_draining}\0{since}\0{title}\0{nested}{later_fields}")
    }

    /// Parses the text that [`Self::fields_text`] returns. Fields that are missing or invalid get
    /// their defaults.
    fn from_fields_text(domain: Box<str>, rest: &str) -> Self {
        let mut fields = rest.splitn(6, FIELD_END);
        let mut next = || fields.next().unwrap_or_default();
        let mut row = Self {
            domain,
            instance: next().into(),
            weight: next().parse().unwrap_or(1).max(1),
            is_draining: next() == "1",
            since: next().parse().unwrap_or(0),
            title: next().into(),
            nested: Box::default(),
            later_fields: Box::default(),
        };
        let last = next();
        let (nested, later_fields) = last.split_at(last.find(FIELD_END).unwrap_or(last.len()));
        (row.nested, row.later_fields) = (nested.into(), later_fields.into());
        row
    }
}

impl From<WireComponentRow> for ComponentRow {
    fn from(row: WireComponentRow) -> Self {
        Self::from_fields_text(row.domain, &row.rest)
    }
}

impl From<ComponentRow> for WireComponentRow {
    fn from(row: ComponentRow) -> Self {
        Self { rest: row.fields_text().into(), domain: row.domain }
    }
}

impl PackableRow for S2sLinkRow {
    const KIND: EphemeralTableKind = EphemeralTableKind::S2sLink;

    fn pack(&self) -> PackedRow {
        let small = match self.state {
            S2sLinkState::Opening => [0, 0, 0],
            S2sLinkState::Open => [1, 0, 0],
            S2sLinkState::Failed(reason) => [2, reason, 0],
        };
        PackedRow { small, ..pack_texts(&self.theirs, &self.ours) }
    }

    fn unpack(packed: PackedRow, _owner: NodeId) -> S2sLinkRow {
        let (theirs, ours) = packed.key_and_rest();
        let state = match packed.small {
            [0, ..] => S2sLinkState::Opening,
            [1, ..] => S2sLinkState::Open,
            [_, reason, _] => S2sLinkState::Failed(reason),
        };
        S2sLinkRow { ours: ours.into(), theirs: theirs.into(), state }
    }
}

impl PackedRow {
    /// Key by which the row is found: a bare JID or a domain.
    pub fn key(&self) -> &str {
        self.key_and_rest().0
    }

    /// Returns the hash of the row. Adding up the hashes of all rows that a node owns gives that
    /// node's checksum ([`super::frame::EphemeralChecksum`]).
    pub fn hash(&self, kind: EphemeralTableKind, number: u64) -> u64 {
        let mut sip = SipHasher::default();
        sip.write(&number.to_le_bytes());
        sip.write(&self.wide.to_le_bytes());
        let [a, b, c] = self.small;
        sip.write(&[kind as u8, a, b, c]);
        sip.write(self.text.as_bytes());
        sip.finish()
    }

    fn key_and_rest(&self) -> (&str, &str) {
        self.text.split_once('/').unwrap_or((&self.text, ""))
    }
}

impl EphemeralRow {
    /// The row's table and compact representation.
    pub fn pack(&self) -> (EphemeralTableKind, PackedRow) {
        match self {
            EphemeralRow::Session(row) => (EphemeralTableKind::Session, row.pack()),
            EphemeralRow::Component(row) => (EphemeralTableKind::Component, row.pack()),
            EphemeralRow::S2sLink(row) => (EphemeralTableKind::S2sLink, row.pack()),
        }
    }

    /// Restores a row of the table `kind` from its compact representation.
    pub fn unpack(kind: EphemeralTableKind, packed: PackedRow, owner: NodeId) -> EphemeralRow {
        match kind {
            EphemeralTableKind::Session => EphemeralRow::Session(SessionRow::unpack(packed, owner)),
            EphemeralTableKind::Component => {
                EphemeralRow::Component(ComponentRow::unpack(packed, owner))
            }
            EphemeralTableKind::S2sLink => EphemeralRow::S2sLink(S2sLinkRow::unpack(packed, owner)),
        }
    }

    /// Upper bound of the row's size in a frame, in bytes.
    pub fn wire_bytes_max(&self) -> usize {
        let text = match self {
            EphemeralRow::Session(row) => row.jid.len(),
            // 32 bytes for numbers and separators
            EphemeralRow::Component(row) => {
                let texts = row.instance.len() + row.title.len() + row.nested.len();
                let texts = texts + row.later_fields.len();
                row.domain.len() + texts + 32
            }
            EphemeralRow::S2sLink(row) => row.ours.len() + row.theirs.len(),
        };
        text + ROW_OVERHEAD_BYTES_MAX
    }
}

fn pack_texts(key: &str, rest: &str) -> PackedRow {
    PackedRow { text: format!("{key}/{rest}").into(), wide: 0, small: [0; 3] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(row: EphemeralRow, key: &str) {
        let (kind, packed) = row.pack();
        assert_eq!(packed.key(), key);
        assert_eq!(EphemeralRow::unpack(kind, packed, NodeId::default()), row);
    }

    #[test]
    fn row_is_unpacked_as_it_was_packed() {
        for priority in [None, Some(0), Some(-128), Some(127)] {
            let jid = "juliet@example.org/balcony/left".into();
            let row = SessionRow { jid, priority, flags: 5, bound: 77 };
            assert_eq!(SessionRow::packed_flags(row.pack().small), 5);
            check(EphemeralRow::Session(row), "juliet@example.org");
        }
        let component = ComponentRow {
            domain: "chat.example.org".into(),
            instance: "a/b".into(),
            weight: 3,
            is_draining: true,
            since: u64::MAX,
            title: "Chat / rooms".into(),
            nested: "hfu:one\nafu:two".into(),
            later_fields: "\0one\0".into(),
        };
        check(EphemeralRow::Component(component), "chat.example.org");
        for state in [S2sLinkState::Opening, S2sLinkState::Open, S2sLinkState::Failed(7)] {
            let (ours, theirs) = ("example.org".into(), "example.net".into());
            check(EphemeralRow::S2sLink(S2sLinkRow { ours, theirs, state }), "example.net");
        }
    }

    #[test]
    fn component_row_is_compatible_with_its_first_format() {
        let old = postcard::to_vec(&("chat.example.org", "a/b")).unwrap();
        let row: ComponentRow = postcard::from_bytes(&old).unwrap();
        assert_eq!((&*row.instance, row.weight, row.is_draining), ("a/b", 1, false));
        let titled = ComponentRow { title: "Chat".into(), ..row };
        let written = postcard::to_vec(&titled).unwrap();
        assert_eq!(postcard::from_bytes::<ComponentRow>(&written).unwrap(), titled);
        let pair: (String, String) = postcard::from_bytes(&written).unwrap();
        assert_eq!(
            pair,
            ("chat.example.org".into(), ["a/b", "1", "0", "0", "Chat", ""].join("\0"))
        );
    }

    #[test]
    fn component_row_keeps_the_fields_of_newer_versions() {
        let text = ["a#1", "1", "0", "7", "Chat", "hfu:one", "new", ""].join("\0");
        let wire = postcard::to_vec(&("chat.example.org", &text)).unwrap();
        let row: ComponentRow = postcard::from_bytes(&wire).unwrap();
        assert_eq!(&*row.nested, "hfu:one");
        assert_eq!(*row.pack().text, format!("chat.example.org/{text}"));
        assert_eq!(postcard::to_vec(&row).unwrap(), wire);
    }

    #[test]
    fn row_hash_covers_every_field() {
        let row = |priority, flags, bound| {
            let jid = "juliet@example.org/balcony".into();
            SessionRow { jid, priority, flags, bound }.pack()
        };
        let rows = [row(None, 0, 0), row(Some(0), 0, 0), row(Some(0), 1, 0), row(Some(0), 0, 1)];
        let mut hashes: Vec<u64> =
            rows.iter().map(|row| row.hash(EphemeralTableKind::Session, 1)).collect();
        hashes.push(rows[0].hash(EphemeralTableKind::Session, 2));
        hashes.push(rows[0].hash(EphemeralTableKind::Component, 1));
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), 6);
    }
}
