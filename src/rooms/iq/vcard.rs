//! The vCard of a room, which contains the room's avatar (XEP-0486). The room service stores the
//! vCard, and reads it for the stanzas that need it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use jabiru_sasl::hash::HashFunction;
use jabiru_xml::element::Element;
use jabiru_xml::pieces::pieces;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{IqType, Kind, PresenceType};
use jabiru_xmpp::namespaces::{CLIENT, DISCO_INFO, MUC, VCARD, VCARD_UPDATE};
use jabiru_xmpp::stanza::Stanza;

use crate::affiliation::Affiliation;
use crate::handler::{RoomHandler, RoomInput, finish_plain_step, stanza_output};
use crate::limits::VCARD_LIMIT;
use crate::stanzas;
use crate::state::RoomState;
use crate::state::step::{RoomOutput, RoomRecipients, RoomStep};

/// Whether the room needs its vCard to answer `stanza`. That is the case for presence that enters
/// the room, for vCard requests and for `disco#info` requests.
pub fn needs_vcard(stanza: &Stanza) -> bool {
    let is_to_room = stanza.to.as_ref().is_some_and(|to| to.resource().is_none());
    match stanza.kind {
        Kind::Iq(IqType::Get) => {
            let child = stanza.child.as_ref().map(|child| &*child.ns);
            is_to_room && matches!(child, Some(VCARD | DISCO_INFO))
        }
        Kind::Presence(PresenceType::Available) => {
            memchr::memmem::find(&stanza.payload, MUC.as_bytes()).is_some()
        }
        _ => false,
    }
}

/// The SHA-1 hashes of the pictures in a vCard (XEP-0153 §3.1), in hexadecimal digits.
pub(super) fn avatar_hashes(vcard: &[u8]) -> Vec<String> {
    let vcard = Element::parse(vcard, VCARD).ok();
    let photos = vcard.iter().flat_map(Element::elements);
    let photos = photos.filter(|element| element.is("PHOTO", VCARD));
    let hash = |photo: &Element| {
        let data: String =
            photo.find("BINVAL", VCARD)?.own_text().split_ascii_whitespace().collect();
        let picture = STANDARD.decode(data).ok().filter(|picture| !picture.is_empty())?;
        Some(HEXLOWER.encode(&HashFunction::Sha1.digest(&picture)))
    };
    photos.filter_map(hash).collect()
}

/// Builds the room's own presence, which announces the `hash` of the room's avatar. `None`
/// announces that there is no avatar. Several clients learn of a room's avatar only from this
/// presence.
fn avatar_presence(room: &BareJid, hash: Option<&String>) -> Stanza {
    let photo = Element::new("photo", VCARD_UPDATE);
    let photo = hash.into_iter().fold(photo, |photo, hash| photo.text(hash.as_str()));
    let payload = Element::new("x", VCARD_UPDATE).child(photo).to_bytes(CLIENT);
    let kind = Kind::Presence(PresenceType::Available);
    Stanza::new(kind, Some(room.clone().into()), None, payload)
}

/// Builds the stanzas that a room sends after a room owner has changed the room's vCard with the IQ
/// `request`. That owner gets an IQ result, and all occupants get the new avatar hash.
pub fn announce_vcard(state: &mut RoomState, request: &RoomInput, vcard: &Bytes) -> RoomStep {
    let owner = request.stanza.from.iter().cloned().collect();
    let result = request.stanza.result(Bytes::new());
    let result = result.map(|result| stanza_output(RoomRecipients::Addresses(owner), &result));
    let changed = stanzas::configuration_message(&state.jid, [104]);
    let presence = avatar_presence(&state.jid, avatar_hashes(vcard).first());
    let to_all = [
        RoomOutput::Stanza(RoomRecipients::All, changed),
        stanza_output(RoomRecipients::All, &presence),
    ];
    let outputs = result.into_iter().chain(to_all).collect();
    let step = RoomStep { outputs, ..RoomStep::new(request.dedup_id) };
    finish_plain_step(state, step)
}

impl RoomHandler<'_> {
    pub(super) fn handle_vcard(&mut self) -> Result<(), StanzaError> {
        if self.input.stanza.kind == Kind::Iq(IqType::Get) {
            let vcard = self.context.vcard.cloned();
            self.reply_result(
                vcard.unwrap_or_else(|| Element::new("vCard", VCARD).to_bytes(CLIENT)),
            );
            return Ok(());
        }
        if self.authority() != Affiliation::Owner {
            return Err(StanzaCondition::Forbidden.into());
        }
        let vcard = pieces(&self.input.stanza.payload).ok().and_then(|mut pieces| pieces.pop());
        let vcard = vcard.filter(|vcard| vcard.is("vCard", VCARD, CLIENT));
        let vcard = vcard.ok_or(StanzaCondition::BadRequest)?;
        VCARD_LIMIT.check(vcard.bytes.len())?;
        // the answer is sent when the room service has stored the vCard: see `announce_vcard`
        let is_empty = vcard.head.children == 0;
        self.step.vcard_change = Some(if is_empty { Bytes::new() } else { vcard.bytes });
        Ok(())
    }

    /// Sends the hash of the room's avatar, if there is one, to the session that is entering the room.
    pub(crate) fn send_avatar_hash(&mut self) {
        let hashes = self.context.vcard.map(|vcard| avatar_hashes(vcard)).unwrap_or_default();
        if !hashes.is_empty() {
            let presence = avatar_presence(&self.state.jid, hashes.first());
            self.send_last(RoomRecipients::Addresses(vec![self.from.clone()]), &presence);
        }
    }
}
