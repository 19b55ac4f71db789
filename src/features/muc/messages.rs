//! Messages to the room and to single occupants, and the subject (XEP-0045 §7.4, §7.5, §8.1).

use bytes::Bytes;
use jabiru_router::archive::content::is_archivable_in_room;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::rooms::{ArchivedRoomMessage, RoomArchiveState};
use jabiru_xml::element::Element;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, DELAY, MUC_USER};
use jabiru_xmpp::stanza::Stanza;

use crate::muc::affiliation::Role;
use crate::muc::fan_out;
use crate::muc::handler::RoomHandler;
use crate::muc::limits::{ROOM_BYTES_MAX, SUBJECT_LIMIT};
use crate::muc::room_parts::{HistoryMessage, Occupant};
use crate::muc::stanzas;
use crate::muc::state::RoomState;
use crate::muc::step::{RoomChange, RoomOutput, RoomRecipients};

/// What a message changes in the room, besides being delivered.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MessageEffect {
    /// The message is added to the history.
    History,
    /// The message sets the subject.
    Subject,
    /// The message is only delivered: it is a typing notification, a receipt or a marker.
    None,
}

impl RoomHandler<'_> {
    /// Handles a message to all occupants.
    pub(super) fn handle_groupchat(&mut self) -> Result<(), StanzaError> {
        let occupant = self.sender()?;
        let effect = message_effect(&self.input.stanza);
        let may_speak = match effect {
            MessageEffect::Subject => {
                let has_voice = occupant.role >= Role::Participant;
                let anyone = self.state.stored.settings.anyone_changes_subject;
                occupant.role == Role::Moderator || (anyone && has_voice)
            }
            MessageEffect::History | MessageEffect::None => occupant.role >= Role::Participant,
        };
        if !may_speak {
            return Err(StanzaCondition::Forbidden.into());
        }
        let stanza = &self.input.stanza;
        fan_out::check_message(self.state, stanza)?;
        self.send_to_all(effect, |state, id| {
            stanzas::occupant_message(state, &occupant, stanza, id)
        })
    }

    /// Sends the handled message to all occupants, and archives it. `build` gets the room's stanza
    /// id for the message, and returns the message as the occupants receive it.
    pub(super) fn send_to_all(
        &mut self,
        effect: MessageEffect,
        build: impl FnOnce(&RoomState, Option<&str>) -> Result<Stanza, StanzaError>,
    ) -> Result<(), StanzaError> {
        let dedup_id = self.input.dedup_id;
        let position = match self.context.archive {
            RoomArchiveState::On(position) if is_archivable_in_room(&self.input.stanza) => {
                Some(position)
            }
            _ => None,
        };
        let stanza_id = match (self.context.archive, position) {
            (_, Some(position)) => {
                Some(ArchiveId { micros: position.micros, dedup_id }.to_string())
            }
            // a message that is not archived gets no id: clients would look for it in the archive
            (RoomArchiveState::On(_), None) => None,
            (RoomArchiveState::Off | RoomArchiveState::Unavailable, None) => {
                Some(format!("{dedup_id:016x}"))
            }
        };
        let message = build(self.state, stanza_id.as_deref())?;
        match effect {
            MessageEffect::History => self.add_to_history(&message),
            MessageEffect::Subject => {
                SUBJECT_LIMIT.check(message.payload.len())?;
                let message = self.with_delay(&message);
                self.try_apply_change(RoomChange::Subject(message))?;
            }
            MessageEffect::None => {}
        }
        match position {
            Some(position) => {
                let (sender, message) = (self.from.clone(), stanzas::without_recipient(&message));
                self.push_output(RoomOutput::ArchivedMessage(ArchivedRoomMessage {
                    position,
                    sender,
                    message,
                }));
            }
            None => self.send(RoomRecipients::All, &message),
        }
        Ok(())
    }

    /// The occupant who has sent the stanza; `not-acceptable` if the sender is not in the room.
    fn sender(&self) -> Result<Occupant, StanzaError> {
        let occupant = self.state.occupant_by_jid(&self.from).cloned();
        occupant.ok_or_else(|| {
            StanzaError::from(StanzaCondition::NotAcceptable).with_text("you are not in the room")
        })
    }

    fn add_to_history(&mut self, message: &Stanza) {
        let message = self.with_delay(message);
        let config = self.context.config;
        // the history may only use the space that the rest of the room leaves
        let sizes = self.state.sizes();
        let left = ROOM_BYTES_MAX.saturating_sub(sizes.total() - sizes.history);
        let mut bytes_left = config.history_bytes_max.bytes().min(left);
        if message.len() > bytes_left || config.history_max == 0 {
            return;
        }
        bytes_left -= message.len();
        // count the messages that stay, the latest first
        let mut remaining = 0;
        for past in self.state.history.iter().rev().take(config.history_max - 1) {
            let Some(rest) = bytes_left.checked_sub(past.message.len()) else { break };
            bytes_left = rest;
            remaining += 1;
        }
        let removed = self.state.history.len() - remaining;
        let past = HistoryMessage { step: self.state.steps + 1, at: self.seconds(), message };
        let removed = u32::try_from(removed).unwrap_or(u32::MAX);
        self.apply_change(RoomChange::HistoryMessage { message: past, removed });
    }

    /// Serialises a message, leaving out `to` and adding a `<delay/>` with the current time
    /// (§7.2.13).
    fn with_delay(&self, message: &Stanza) -> Bytes {
        let delay = Element::new("delay", DELAY)
            .attr("from", self.state.jid.as_str())
            .attr("stamp", utc(self.context.now))
            .to_bytes(CLIENT);
        let payload = [&message.payload[..], &delay].concat().into();
        Stanza { payload, to: None, ..message.clone() }.write()
    }

    /// Handles a private message to one occupant.
    pub(super) fn handle_private_message(&mut self) -> Result<(), StanzaError> {
        let sender = self.sender()?;
        let stanza = &self.input.stanza;
        let nick = stanza.to.as_ref().and_then(Jid::resource).unwrap_or_default();
        let recipient = self.state.occupant_by_nick(nick).ok_or(StanzaCondition::ItemNotFound)?;
        let mut message = stanzas::occupant_message(self.state, &sender, stanza, None)?;
        let x = Element::new("x", MUC_USER).to_bytes(CLIENT);
        message.payload = [&message.payload[..], &x].concat().into();
        let (jids, to) =
            (recipient.jids(), recipient.shown_session().map(|session| session.jid.clone()));
        self.send(RoomRecipients::Addresses(jids), &message);
        self.step.private_message = to.map(|to| Stanza { to: Some(to), ..message });
        Ok(())
    }
}

/// Decides whether a message is added to the room's history, sets the subject, or is only
/// delivered. Only a message that has a subject, but neither a body nor a thread, sets the subject
/// (§8.1).
fn message_effect(stanza: &Stanza) -> MessageEffect {
    // most messages are texts, which need not be parsed
    if stanza.payload.starts_with(b"<body>") {
        return MessageEffect::History;
    }
    let elements = stanza.elements().unwrap_or_default();
    let has = |name| elements.iter().any(|element| element.is(name, CLIENT));
    match has("body") {
        true => MessageEffect::History,
        false if has("subject") && !has("thread") => MessageEffect::Subject,
        false => MessageEffect::None,
    }
}

impl RoomState {
    /// Returns the message that set the room's subject. If no subject is set, returns a message
    /// with an empty `<subject/>` (§7.2.15).
    pub(super) fn subject_message(&self) -> Bytes {
        if !self.stored.subject.is_empty() {
            return self.stored.subject.clone();
        }
        let subject = Element::new("subject", CLIENT).to_bytes(CLIENT);
        let kind = Kind::Message(MessageType::Groupchat);
        Stanza::new(kind, Some(self.jid.clone().into()), None, subject).write()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_elements_of_the_message_itself_count() {
        for (payload, effect) in [
            ("<body>x</body><subject>x</subject>", MessageEffect::History),
            ("<subject>x</subject><body xml:lang='en'>x</body>", MessageEffect::History),
            ("<c:body xmlns:c='jabber:client'>x</c:body>", MessageEffect::History),
            ("<fallback xmlns='urn:xmpp:fallback:0'><body/></fallback>", MessageEffect::None),
            ("<body xmlns='http://www.w3.org/1999/xhtml'>x</body>", MessageEffect::None),
            ("<subject/>", MessageEffect::Subject),
            ("<subject/><x xmlns='u'><body/></x>", MessageEffect::Subject),
            ("<subject/><thread>x</thread>", MessageEffect::None),
        ] {
            let kind = Kind::Message(MessageType::Groupchat);
            let payload = Bytes::from_static(payload.as_bytes());
            let stanza = Stanza::new(kind, None, None, payload);
            assert_eq!(message_effect(&stanza), effect, "{:?}", stanza.payload);
        }
    }
}
