//! Recognises a message that a client sends again in a new session, because the message was not acknowledged
//! when the former session ended. The repetition has a new deduplication id, so only its content identifies
//! it.
//!
//! Simple clients reuse ids such as `1`, even for equal texts. So an id identifies a message only if it is a
//! UUID.
//!
//! If no node within reach has the first message, the repetition is archived too. The new session
//! cannot wait for a node that may never return.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use jabiru_session_manager::dedup::is_uuid;
use jabiru_session_manager::description::Description;
use jabiru_session_manager::session::BoundSession;
use jabiru_xml::head::Raw;
use jabiru_xml::pieces::pieces;
use jabiru_xmpp::namespaces::{CLIENT, DELAY, STANZA_ID};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem::Finder;

/// For how long after its login a client's messages can be repetitions from its former session. A client may
/// first read its archive and enter its rooms before it repeats them. This is an unmeasured default.
const LOGIN_AGE_MAX: Duration = Duration::from_secs(60);

static DELAY_NAMESPACE: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(DELAY));

/// The content of a message, and the UUID that its client has given to it.
#[derive(Debug)]
pub struct NamedMessage {
    /// Its origin id (XEP-0359) or its `id`.
    pub name: String,
    /// Its elements, without the `<delay/>` that a client may add to a repetition.
    content: Vec<Bytes>,
    /// Its first `<body/>`.
    body: Option<Bytes>,
    is_encrypted: bool,
}

impl NamedMessage {
    /// Returns `None` if the message has no UUID.
    pub fn of(message: &Stanza) -> Option<Self> {
        let children = pieces(&message.payload).ok()?;
        let origin = children.iter().find(|child| child.is("origin-id", STANZA_ID, CLIENT));
        let origin_id = origin.and_then(|origin| origin.attribute("id")).map(String::from);
        let mut ids = origin_id.into_iter().chain(message.id.as_deref().map(String::from));
        let name = ids.find(|id| is_uuid(id))?;
        let body = children.iter().find(|child| child.is("body", CLIENT, CLIENT)).map(Raw::content);
        let is_encrypted = Description::of(message).is_encrypted();
        let is_content = |child: &Raw| !child.is("delay", DELAY, CLIENT);
        let content = children.into_iter().filter(is_content).map(|child| child.bytes).collect();
        Some(Self { name, content, body, is_encrypted })
    }

    /// Whether this message repeats `earlier`. The caller must compare the addresses.
    ///
    /// The UUIDs must be equal. A client builds a repetition anew, so the rest need not be identical: it is
    /// enough that both messages are encrypted, that their bodies are equal, or that `earlier` has all
    /// elements of this message. A room may have added further elements to `earlier`.
    pub fn repeats(&self, earlier: &Self) -> bool {
        let mut others = earlier.content.iter();
        self.name == earlier.name
            && (self.is_encrypted && earlier.is_encrypted
                || self.body.is_some() && self.body == earlier.body
                || self.content.iter().all(|child| others.any(|other| other == child)))
    }

    /// The UUID, followed by the part of the content that is the same in [every repetition](Self::repeats).
    pub fn identity(&self) -> Vec<u8> {
        let text = self.body.as_ref().map_or(&self.content[..], std::slice::from_ref);
        let content = if self.is_encrypted { Vec::new() } else { text.concat() };
        [self.name.as_bytes(), b"\0", &content].concat()
    }
}

/// Whether the client might have sent `message` in its former session too. The login must be recent, and the
/// message must have a UUID. Also, a resumption must have failed, or the message must have a `<delay/>`.
pub(crate) fn may_be_resent(session: &BoundSession, message: &Stanza) -> bool {
    (session.follows_failed_resumption() || DELAY_NAMESPACE.find(&message.payload).is_some())
        && session.age() <= LOGIN_AGE_MAX
        && NamedMessage::of(message).is_some()
}
