//! The interface of the filter, which allows, replaces or refuses a message where it enters the cluster.

use std::pin::Pin;

use jabiru_xml::element::Element;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, STANZA_ERRORS};
use jabiru_xmpp::stanza::Stanza;
use serde::Serialize;

/// Decides about messages before anything is stored, copied or delivered.
pub trait MessageFilter: Send + Sync {
    /// Returns the pending decision about a message, or `None` if it needs none. Its `from` must be set.
    fn decision(&self, message: &Stanza, origin: MessageOrigin) -> Option<Decision>;

    /// Notes that a message was refused because too many messages are waiting for decisions.
    fn note_overflow(&self);
}

/// A decision that is yet to be made. It begins when it is first polled, and ends within a time limit.
pub type Decision = Pin<Box<dyn Future<Output = Verdict> + Send>>;

/// The way by which a message enters the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MessageOrigin {
    /// The client of an account.
    Client,
    /// A client without an account.
    Guest,
    /// Another server.
    Server,
    /// A component, also in the name of an account.
    Component,
    /// The API, or a command of an operator.
    Api,
}

/// What becomes of a message.
#[derive(Debug, Default)]
pub enum Verdict {
    /// The message is routed unchanged.
    #[default]
    Allow,
    /// The given message is routed instead.
    Replace(Box<Stanza>),
    /// The message is not routed.
    Refuse(Refusal),
}

/// Why a message goes no further.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The filter has dropped it. Its sender is not told.
    Dropped,
    /// The filter has rejected it, with this text for its sender.
    Rejected(String),
    /// The filter has not decided, for the given reason. The sender can try again.
    Undecided(&'static str),
}

impl Verdict {
    /// Returns the message to route: `message` or its replacement.
    ///
    /// # Errors
    /// The reason, if the message is refused.
    pub fn apply(self, message: Stanza) -> Result<Stanza, Refusal> {
        match self {
            Self::Allow => Ok(message),
            Self::Replace(replacement) => Ok(*replacement),
            Self::Refuse(refusal) => Err(refusal),
        }
    }
}

impl Refusal {
    /// Returns the error stanza for the sender of `message`, or `None` if the sender is not told.
    pub fn answer(&self, message: &Stanza) -> Option<Stanza> {
        // a room gets no error, because it would remove the occupant to whom it has sent the message
        let is_of_room = message.kind == Kind::Message(MessageType::Groupchat)
            && message.to.as_ref().is_some_and(|to| to.resource().is_some());
        match self {
            _ if is_of_room => None,
            Self::Dropped => None,
            Self::Undecided(reason) => {
                let error = StanzaError::from(StanzaCondition::ResourceConstraint);
                message.error(error.with_type(ErrorType::Wait).with_text(reason))
            }
            Self::Rejected(text) => {
                let condition = StanzaCondition::PolicyViolation;
                // the element is built here, because the text of a `StanzaError` must be a constant
                let error = Element::new("error", CLIENT)
                    .attr("type", "modify")
                    .child(Element::new(condition.word(), STANZA_ERRORS))
                    .child(Element::new("text", STANZA_ERRORS).text(text.as_str()));
                Some(Stanza { payload: error.to_bytes(CLIENT), ..message.error(condition.into())? })
            }
        }
    }
}
