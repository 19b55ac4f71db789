//! Builds the presence and the messages that a room sends. Some elements may be added only by the
//! room (XEP-0045 §7.2.2). This module adds them to presence, and removes them from what occupants
//! send.

use bytes::Bytes;
use jabiru_xml::element::Element;
use jabiru_xml::head::Raw;
use jabiru_xml::pieces::pieces;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType, PresenceType};
use jabiru_xmpp::namespaces::{
    CLIENT, DELAY, HATS, MUC, MUC_USER, OCCUPANT_ID, OLD_HATS, STANZA_ID,
};
use jabiru_xmpp::stanza::Stanza;

use crate::muc::affiliation::{Affiliation, Role};
use crate::muc::limits::PRESENCE_LIMIT;
use crate::muc::room_parts::Occupant;
use crate::muc::state::RoomState;
use crate::muc::step::RemovedOccupant;
use crate::muc::step::{RoomOutput, RoomRecipients};

/// What the room adds to an occupant's presence.
#[derive(Debug, Clone, Default)]
pub(super) struct PresenceDetails {
    /// Payload of the unavailable presence, if the occupant leaves the room or gives up the
    /// nickname. It is sent instead of the payload of the occupant's last presence. `None` for
    /// available presence.
    pub(super) leave_payload: Option<Bytes>,
    /// Status codes (§16.6.2).
    pub(super) status_codes: Vec<u16>,
    /// The new nickname; `None` if the occupant does not change it.
    pub(super) new_nick: Option<Box<str>>,
    /// The nickname of the moderator who has removed the occupant, or changed the role or
    /// affiliation.
    pub(super) actor: Option<Box<str>>,
    /// The reason that the moderator has given.
    pub(super) reason: Option<Box<str>>,
}

/// Builds an occupant's presence for one group of recipients. `sees_address` says whether they may
/// see the occupant's real address. `is_own` says whether they are the occupant's own sessions.
pub(super) fn presence(
    state: &RoomState,
    occupant: &Occupant,
    details: &PresenceDetails,
    (sees_address, is_own): (bool, bool),
) -> Stanza {
    let affiliation = state.affiliation(&occupant.account);
    let role = match &details.leave_payload {
        // without a new nickname, the occupant leaves the room
        Some(_) if details.new_nick.is_none() => Role::None,
        _ => occupant.role,
    };
    let mut item = Element::new("item", MUC_USER)
        .attr("affiliation", affiliation.word())
        .attr("role", role.word());
    if let Some(session) = occupant.shown_session().filter(|_| sees_address || is_own) {
        item = item.attr("jid", session.jid.as_str());
    }
    if let Some(nick) = &details.new_nick {
        item = item.attr("nick", &**nick);
    }
    if let Some(actor) = &details.actor {
        item = item.child(Element::new("actor", MUC_USER).attr("nick", &**actor));
    }
    if let Some(reason) = &details.reason {
        item = item.child(Element::new("reason", MUC_USER).text(&**reason));
    }
    let own = is_own.then_some(110);
    let x =
        muc_user_element(item, None, own.into_iter().chain(details.status_codes.iter().copied()));
    let client_payload = match &details.leave_payload {
        Some(goodbye) => goodbye.clone(),
        None => {
            occupant.shown_session().map(|session| session.presence.clone()).unwrap_or_default()
        }
    };
    let kind = match details.leave_payload {
        Some(_) => PresenceType::Unavailable,
        None => PresenceType::Available,
    };
    let payload =
        [&client_payload[..], &x.to_bytes(CLIENT), &occupant_id_element(&occupant.id)].concat();
    let from = occupant.address.as_jid().clone();
    Stanza::new(Kind::Presence(kind), Some(from), None, payload.into())
}

/// An occupant's presence for all other occupants, with or without the real address.
pub(super) fn presence_to_others(
    state: &RoomState,
    occupant: &Occupant,
    details: &PresenceDetails,
) -> [RoomOutput; 2] {
    // recipients are chosen at the end of the step, when the occupant already has the new nickname
    let except = details.new_nick.as_deref().unwrap_or(occupant.address.resource());
    let output = |recipients, sees_address| {
        let stanza = presence(state, occupant, details, (sees_address, false));
        RoomOutput::Stanza(recipients, stanza.write())
    };
    [
        output(RoomRecipients::SeeingAddresses { except: except.into() }, true),
        output(RoomRecipients::NotSeeingAddresses { except: except.into() }, false),
    ]
}

impl PresenceDetails {
    /// The details of an occupant who is removed, with the status code that says why.
    pub(super) fn removal(code: u16) -> Self {
        Self { leave_payload: Some(Bytes::new()), status_codes: vec![code], ..Self::default() }
    }
}

/// The payload of the unavailable presence that all occupants receive when the room is closed
/// (§10.9). `destroy` is the `<destroy/>` element with the reason and the alternate venue.
pub(super) fn closing_payload(destroy: Element) -> Bytes {
    let item = Element::new("item", MUC_USER)
        .attr("affiliation", Affiliation::None.word())
        .attr("role", Role::None.word());
    muc_user_element(item, Some(destroy), [110].into_iter()).to_bytes(CLIENT)
}

/// Builds the unavailable presence that `occupant` receives when the room is closed. `farewell` is
/// the payload that all occupants get, with the `<destroy/>` element (see `closing_payload`).
pub fn closing_presence(occupant: &RemovedOccupant, farewell: &Bytes) -> Bytes {
    let payload = [farewell, &occupant_id_element(&occupant.id)[..]].concat().into();
    let from = Some(occupant.address.as_jid().clone());
    Stanza::new(Kind::Presence(PresenceType::Unavailable), from, None, payload).write()
}

/// Builds the unavailable presence for a client that wrongly believes it is in the room (§7.2.18).
/// `address` is the occupant address that the client believes it has. `codes` are the status codes
/// to include.
pub(super) fn not_in_room(address: &Jid, codes: &[u16]) -> Stanza {
    let item = Element::new("item", MUC_USER)
        .attr("affiliation", Affiliation::None.word())
        .attr("role", Role::None.word())
        .child(Element::new("reason", MUC_USER).text("You are not in the room."));
    let x = muc_user_element(item, None, codes.iter().copied());
    let kind = Kind::Presence(PresenceType::Unavailable);
    Stanza::new(kind, Some(address.clone()), None, x.to_bytes(CLIENT))
}

fn muc_user_element(
    item: Element,
    extra: Option<Element>,
    codes: impl Iterator<Item = u16>,
) -> Element {
    let x = Element::new("x", MUC_USER).child(item);
    let x = extra.into_iter().fold(x, Element::child);
    codes.fold(x, |x, code| x.child(status(code)))
}

/// The element `<status/>` with this status code (§16.6.2).
pub(super) fn status(code: u16) -> Element {
    Element::new("status", MUC_USER).attr("code", code.to_string())
}

/// The message that tells occupants that the room's configuration has changed. The status `codes`
/// say what has changed (§10.2.1).
pub(super) fn configuration_message(room: &BareJid, codes: impl IntoIterator<Item = u16>) -> Bytes {
    let codes = codes.into_iter().map(status);
    let x = codes.fold(Element::new("x", MUC_USER), Element::child).to_bytes(CLIENT);
    let kind = Kind::Message(MessageType::Groupchat);
    Stanza::new(kind, Some(room.clone().into()), None, x).write()
}

fn occupant_id_element(id: &str) -> Bytes {
    Element::new("occupant-id", OCCUPANT_ID).attr("id", id).to_bytes(CLIENT)
}

/// Builds an occupant's message in the form in which the room delivers it. If `id` is given, it is
/// added as the room's stanza id (XEP-0359).
pub(super) fn occupant_message(
    state: &RoomState,
    occupant: &Occupant,
    stanza: &Stanza,
    id: Option<&str>,
) -> Result<Stanza, StanzaError> {
    let mut payload = without_room_elements(stanza)?.to_vec();
    payload.extend_from_slice(&occupant_id_element(&occupant.id));
    if let Some(id) = id {
        Element::new("stanza-id", STANZA_ID)
            .attr("by", state.jid.as_str())
            .attr("id", id)
            .write(CLIENT, &mut payload);
    }
    let from = Some(occupant.address.as_jid().clone());
    Ok(Stanza { from, to: None, payload: payload.into(), ..stanza.clone() })
}

/// The payload of an occupant's presence as the room passes it on.
///
/// # Errors
/// Those of [`PRESENCE_LIMIT`] and [`without_room_elements`].
pub(super) fn presence_payload(stanza: &Stanza) -> Result<Bytes, StanzaError> {
    // what is removed is small, so a far larger presence need not be parsed
    PRESENCE_LIMIT.check(stanza.payload.len() / 8)?;
    let payload = without_room_elements(stanza)?;
    PRESENCE_LIMIT.check(payload.len())?;
    Ok(payload)
}

/// The payload of a stanza to the room, without elements that only the room may add.
pub(super) fn without_room_elements(stanza: &Stanza) -> Result<Bytes, StanzaError> {
    const ROOM_NAMESPACES: [&str; 6] = [MUC, OCCUPANT_ID, STANZA_ID, DELAY, HATS, OLD_HATS];
    // most messages declare no namespace at all
    if memchr::memmem::find(&stanza.payload, b"xmlns").is_none() {
        return Ok(stanza.payload.clone());
    }
    let has = |ns: &str| memchr::memmem::find(&stanza.payload, ns.as_bytes()).is_some();
    // character references may hide a namespace
    let may_hide = memchr::memmem::find(&stanza.payload, b"&#").is_some();
    if !may_hide && !ROOM_NAMESPACES.iter().any(|ns| has(ns)) {
        return Ok(stanza.payload.clone());
    }
    let unclear = |_| {
        StanzaError::from(StanzaCondition::BadRequest)
            .with_text("a prefix must be declared where it is used")
    };
    let room = stanza.to.as_ref().map(Jid::bare);
    let author = |piece: &Raw, attribute: &str| {
        let element = Element::parse(&piece.bytes, CLIENT).ok()?;
        Jid::parse(element.attribute(attribute)?).ok().map(|author| author.bare())
    };
    let is_room_element = |piece: &Raw| match &*piece.ns(CLIENT) {
        MUC | MUC_USER | OCCUPANT_ID | HATS | OLD_HATS => true,
        // remove only ids that this room has assigned; those of other entities stay (XEP-0359 §3)
        STANZA_ID if piece.name() == "stanza-id" => {
            author(piece, "by").is_none_or(|by| Some(by) == room)
        }
        // a client that sends a message late may say so, but not in the name of the room
        DELAY => room.is_some() && author(piece, "from") == room,
        _ => false,
    };
    let pieces = pieces(&stanza.payload).map_err(unclear)?;
    let own = pieces.iter().filter(|piece| !is_room_element(piece));
    Ok(own.flat_map(|piece| piece.bytes.iter().copied()).collect())
}

/// Serialises a stanza without its `to` attribute. That attribute is added later, for each
/// recipient.
pub fn without_recipient(stanza: &Stanza) -> Bytes {
    match stanza.to {
        None => stanza.write(),
        Some(_) => Stanza { to: None, ..stanza.clone() }.write(),
    }
}
