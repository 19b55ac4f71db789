//! Refuses a message that is too large to be archived, before it is delivered.

use jabiru_store::log::record::VALUE_BYTES_MAX;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::stanza::Stanza;

use crate::archive::content::{is_archivable, is_archivable_in_room};

/// Space that a record needs beyond the message: its own fields, and the ids and nickname that a room adds.
const RECORD_BYTES: usize = 1 << 10;

/// If a message's content, `id` and language total at most this size, it fits into a record however many
/// characters must be escaped, so its exact size is not computed.
const SMALL_BYTES_MAX: usize = VALUE_BYTES_MAX / 8;

/// Returns an error if `message` is too large for an archive. `is_archived` says whether its sender or
/// recipient has an archive on this server.
#[inline]
pub(crate) fn check(
    message: &Stanza,
    is_archived: impl FnOnce() -> bool,
) -> Result<(), StanzaError> {
    let texts: usize = message.id.iter().chain(&message.lang).map(|text| text.len()).sum();
    if message.payload.len() + message.extra.len() + texts <= SMALL_BYTES_MAX {
        return Ok(());
    }
    let addresses: usize =
        message.from.iter().chain(&message.to).map(|jid| jid.as_str().len()).sum();
    let is_groupchat = message.kind == Kind::Message(MessageType::Groupchat);
    if message.write().len() + 2 * addresses + RECORD_BYTES > VALUE_BYTES_MAX
        && is_archived()
        && (is_archivable(message) || is_groupchat && is_archivable_in_room(message))
    {
        let error = StanzaError::from(StanzaCondition::PolicyViolation);
        return Err(error.with_text("the message is too large for the archive"));
    }
    Ok(())
}
