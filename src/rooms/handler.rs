//! Handles a stanza for a room, by dispatching it according to its kind. The result is a [`RoomStep`]: the
//! changes to the room's state, and the stanzas to send. The caller, the room service, does the I/O.

use std::collections::HashSet;
use std::sync::OnceLock;
use std::time::SystemTime;

use bytes::Bytes;
use jabiru_accounts::accounts::AccountNonce;
use jabiru_router::archive::rooms::{RoomArchiveState, Sending};
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::session::SessionRef;
use jabiru_util::unix_time::since_1970;
use jabiru_xml::element::{Element, NotAnElement};
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, MessageType, PresenceType};
use jabiru_xmpp::namespaces::{CLIENT, MUC, MUC_OWNER};
use jabiru_xmpp::stanza::Stanza;

use crate::affiliation::{Affiliation, Role};
use crate::config::Config;
use crate::limits::{LIST_BYTES_MAX, list_too_long};
use crate::rows::row_access::RowAccess;
use crate::settings::RoomSettings;
use crate::settings::form::parse_configuration;
use crate::stanzas;
use crate::state::RoomState;
use crate::state::step::{RoomChange, RoomOutput, RoomRecipients, RoomRowAction, RoomStep};

/// What a room needs to know to handle a stanza, besides the stanza and its own state. The room
/// service provides it.
#[derive(Debug, Clone, Copy)]
pub struct RoomContext<'a> {
    /// The configuration of the service.
    pub config: &'a Config,
    /// The key for computing occupant ids (XEP-0421); the same on all nodes.
    pub secret: &'a [u8],
    /// The random nonce of the sender's account, from which its occupant id is computed. Set only if the room
    /// might have to compute that id.
    pub nonce: Option<AccountNonce>,
    /// The current time.
    pub now: SystemTime,
    /// The error for an attempt to create a room. `None` if the sender is allowed to create rooms.
    pub creation_error: Option<StanzaError>,
    /// Whether the sender administers the service, and may therefore do what an owner may.
    pub is_admin: bool,
    /// Whether the sender's address is in a domain of this server.
    pub is_local: bool,
    /// Whether the stanza asks for a nickname that another account has reserved for all rooms of the domain.
    pub is_nick_taken: bool,
    /// Whether a presence asks for the nickname of a guest (anonymous login) that has lost its connection.
    pub is_nick_abandoned: bool,
    /// The accounts named in the stanza that the sender is not allowed to subscribe to the room, for example
    /// because they block the sender.
    pub unwilling: &'a [BareJid],
    /// The addresses of this server that the stanza would subscribe, but that have no account.
    pub unregistered: &'a [BareJid],
    /// Whether the room is archived.
    pub archive: RoomArchiveState,
    /// The archive setting that the room service has just stored: on (`true`) or off (`false`).
    ///
    /// An owner's request to turn the archive on or off is handled in two passes:
    /// 1. The room asks the room service to store the setting ([`RoomStep::archive_choice`]).
    /// 2. The service passes the same request to the room again, with this field set.
    ///
    /// In all other cases, the field is `None`.
    pub stored_archive_choice: Option<bool>,
    /// If the stanza is a retraction request, the message to retract, as read from the archive.
    /// [`requested_id`](crate::messages::retraction::requested_id) gives that message's id.
    pub archived_message: Option<&'a Bytes>,
    /// The room's vCard, if the stanza needs it: see [`needs_vcard`](crate::iq::vcard::needs_vcard).
    pub vcard: Option<&'a Bytes>,
    /// The parsed child of an IQ request to the room. Cached, because a request that changes the disk is
    /// handled again after the write (`rows::row_access`).
    pub query: &'a OnceLock<Result<Element, NotAnElement>>,
}

/// A stanza for a room or one of its occupants.
#[derive(Debug, Clone)]
pub struct RoomInput {
    /// The stanza. Its `from` is the sender's real address.
    pub stanza: Stanza,
    /// The session that sent the stanza. `None` if the session is unknown, or if the sender is
    /// outside this cluster.
    pub session_ref: Option<SessionRef>,
    /// The deduplication id, by which a repeated stanza is recognised.
    pub dedup_id: DedupId,
    /// When the stanza entered the cluster, and whether it is resent. Set for a user's message to all
    /// occupants, and for any stanza that might have been handled before.
    pub sending: Option<Sending>,
}

impl RoomInput {
    /// Whether the stanza is resent, so that a lost node might have handled it already.
    pub(super) fn is_repeated(&self) -> bool {
        self.sending.is_some_and(|sending| sending.is_repeated)
    }
}

/// Who has sent a stanza.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A client, a component or another server.
    User,
    /// An operator, who gets [`RoomStep::refusal`] instead of answers. The stanza is from the room's
    /// own address, or is a message in the name of an account.
    Operator,
    /// An application that posts a message in the name of an account, and does not administer the room. It
    /// has only that account's rights, and gets [`RoomStep::refusal`] instead of answers.
    Application,
}

/// Handles one stanza for a room, and collects the changes and stanzas that result from it.
pub(super) struct RoomHandler<'a> {
    pub(super) state: &'a mut RoomState,
    pub(super) context: RoomContext<'a>,
    pub(super) input: &'a RoomInput,
    /// The sender's real address.
    pub(super) from: Jid,
    /// The result so far.
    pub(super) step: RoomStep,
    /// Stanzas that are sent after those in `step`.
    pub(super) last_outputs: Vec<RoomOutput>,
    pub(super) access: RowAccess<'a>,
    pub(super) origin: Origin,
    /// The accounts whose new affiliations are stored in the table `MEMBERS` instead of `ROOMS`.
    pub(super) in_rows: HashSet<BareJid>,
    /// Whether the remaining occupants are told of removals only in later steps (`departures`).
    pub(super) defers_departures: bool,
}

/// Handles a stanza. If the stanza changes stored data, call this twice: first to plan the write, and again
/// after the write (`rows::row_access`). Changes nothing if the stanza was completely handled before.
pub fn handle_with_rows(
    state: &mut RoomState,
    input: &RoomInput,
    context: RoomContext<'_>,
    (access, origin): (RowAccess<'_>, Origin),
) -> RoomStep {
    let Some(from) = input.stanza.from.clone() else { return RoomStep::default() };
    // after the loss of a node, a stanza may arrive again although it was handled completely
    if state.has_processed(input.dedup_id) {
        return confirm_repetition(input, from);
    }
    let was_persistent = state.stored.settings.is_persistent;
    let step = RoomStep::new(input.dedup_id);
    if !access.is_stored && !state.home.awaits_store {
        state.forget_absent_accounts();
    }
    let mut handler = RoomHandler {
        state,
        context,
        input,
        from,
        step,
        last_outputs: Vec::new(),
        access,
        origin,
        in_rows: HashSet::new(),
        defers_departures: false,
    };
    if let Err(error) = handler.dispatch() {
        handler.reply_error(error);
    }
    let RoomHandler { mut step, last_outputs, .. } = handler;
    step.outputs.extend(last_outputs);
    finish_step(state, step, was_persistent)
}

/// Whether `input` is a repeated request that can end a room. An owner can end a room by `<destroy/>`, by
/// cancelling its first configuration, or by making an empty room temporary.
pub(super) fn repeats_end(input: &RoomInput) -> bool {
    let persistent = RoomSettings { is_persistent: true, ..RoomSettings::default() };
    let is_end = |child: &Element| {
        child.is("destroy", MUC_OWNER)
            || child.attribute("type") == Some("cancel")
            || parse_configuration(&persistent, child).is_ok_and(|it| !it.is_persistent)
    };
    input.is_repeated()
        && input.stanza.kind == Kind::Iq(IqType::Set)
        && Element::parse_to_read(&input.stanza.payload, CLIENT)
            .is_ok_and(|query| query.is("query", MUC_OWNER) && query.elements().any(is_end))
}

/// The step for a repeated stanza that the room has already handled. An IQ request gets a result again, in
/// case the first result was lost.
fn confirm_repetition(input: &RoomInput, from: Jid) -> RoomStep {
    let request = Some(&input.stanza).filter(|stanza| stanza.kind.is_request());
    let Some(result) = request.and_then(|request| request.result(Bytes::new())) else {
        return RoomStep::default();
    };
    let outputs = vec![stanza_output(RoomRecipients::Addresses(vec![from]), &result)];
    // this step needs its own id, or a session could drop the original step's stanzas as duplicates
    RoomStep { outputs, ..RoomStep::new(input.dedup_id.answer_to_repetition()) }
}

/// Does the bookkeeping at the end of a step, whose changes must already be applied to `state`.
///
/// Remembers the step's deduplication id, so that a repeated stanza is recognised. Also decides whether to
/// write the room to disk or remove it. `was_persistent` says whether it was persistent before the step.
pub(super) fn finish_step(state: &mut RoomState, step: RoomStep, was_persistent: bool) -> RoomStep {
    if step.is_replicated() {
        state.record_step(step.dedup_id);
    }
    let is_persistent = state.stored.settings.is_persistent;
    let row_action = match (was_persistent, is_persistent) {
        (_, true) if step.changes.iter().any(RoomChange::is_stored) => RoomRowAction::Write,
        (true, false) => RoomRowAction::Remove,
        _ => RoomRowAction::Keep,
    };
    RoomStep { has_room_ended: !state.exists(), row_action, ..step }
}

/// Like [`finish_step`], for a step that does not change whether the room is persistent.
pub(super) fn finish_plain_step(state: &mut RoomState, step: RoomStep) -> RoomStep {
    let was_persistent = state.stored.settings.is_persistent;
    finish_step(state, step, was_persistent)
}

impl RoomHandler<'_> {
    fn dispatch(&mut self) -> Result<(), StanzaError> {
        let stanza = &self.input.stanza;
        let is_to_occupant = stanza.to.as_ref().is_some_and(|to| to.resource().is_some());
        if self.state.home.rows.may_have_account_rows() {
            self.learn(&self.account())?;
        }
        match stanza.kind {
            Kind::Presence(PresenceType::Available) => self.handle_available_presence(),
            Kind::Presence(PresenceType::Unavailable) => {
                self.handle_unavailable_presence();
                Ok(())
            }
            Kind::Presence(PresenceType::Probe) => self.handle_probe(),
            Kind::Presence(PresenceType::Error) | Kind::Message(MessageType::Error) => {
                self.handle_delivery_error()
            }
            // a room refuses subscriptions to its presence
            Kind::Presence(PresenceType::Subscribe) => {
                let kind = Kind::Presence(PresenceType::Unsubscribed);
                let answer = Stanza::new(kind, Some(self.room_jid()), None, Bytes::new());
                self.send(RoomRecipients::Addresses(vec![self.from.bare().into()]), &answer);
                Ok(())
            }
            Kind::Presence(_) => Ok(()),
            Kind::Iq(_) if is_to_occupant => self.handle_occupant_iq(),
            Kind::Iq(IqType::Result | IqType::Error) => Ok(()),
            // the first request might have ended the room, so its repetition gets a result, not an error
            _ if !self.state.exists() && repeats_end(self.input) => {
                self.reply_result(Bytes::new());
                Ok(())
            }
            _ if !self.state.exists() => Err(StanzaCondition::ItemNotFound.into()),
            Kind::Iq(_) => self.handle_room_iq(),
            Kind::Message(MessageType::Groupchat) if is_to_occupant => {
                Err(StanzaCondition::BadRequest.into())
            }
            Kind::Message(MessageType::Groupchat)
                if self.from.as_str() == self.state.jid.as_str() =>
            {
                self.handle_operator_message()
            }
            Kind::Message(MessageType::Groupchat) => self.handle_groupchat(),
            Kind::Message(_) if is_to_occupant => self.handle_private_message(),
            Kind::Message(_) => self.handle_room_message(),
        }
    }

    pub(super) fn room_jid(&self) -> Jid {
        self.state.jid.clone().into()
    }

    pub(super) fn account(&self) -> BareJid {
        self.from.bare()
    }

    /// The affiliation that decides what the sender may change in the room. Administrators of the
    /// service and operators count as owners.
    pub(super) fn authority(&self) -> Affiliation {
        match self.context.is_admin || self.origin == Origin::Operator {
            true => Affiliation::Owner,
            false => self.state.affiliation(&self.account()),
        }
    }

    /// The sender's role. A sender who is not in the room gets the role that it would have after entering.
    pub(super) fn role(&self) -> Role {
        let affiliation = self.state.affiliation(&self.account());
        let initial = Role::initial(affiliation, self.state.stored.settings.is_moderated);
        self.state.occupant_by_jid(&self.from).map_or(initial, |occupant| occupant.role)
    }

    /// Now, in seconds since 1970.
    pub(super) fn seconds(&self) -> u64 {
        since_1970(self.context.now).as_secs()
    }

    pub(super) fn apply_change(&mut self, change: RoomChange) {
        self.step.apply(self.state, change);
    }

    /// Applies a change, or returns `resource-constraint` if the room would exceed its size limits.
    pub(super) fn try_apply_change(&mut self, change: RoomChange) -> Result<(), StanzaError> {
        self.state.check_size_limits(std::slice::from_ref(&change))?;
        self.apply_change(change);
        Ok(())
    }

    /// Sends a copy of `stanza` to each recipient, with that recipient's address in `to`.
    pub(super) fn send(&mut self, recipients: RoomRecipients, stanza: &Stanza) {
        self.step.outputs.push(stanza_output(recipients, stanza));
    }

    /// Queues a stanza to be sent at the end of the step, after the stanzas queued with `send`.
    pub(super) fn send_last(&mut self, recipients: RoomRecipients, stanza: &Stanza) {
        self.last_outputs.push(stanza_output(recipients, stanza));
    }

    /// Like [`Self::send_last`], for a serialised stanza.
    pub(super) fn send_serialized_last(&mut self, recipients: RoomRecipients, stanza: Bytes) {
        self.last_outputs.push(RoomOutput::Stanza(recipients, stanza));
    }

    pub(super) fn reply(&mut self, stanza: &Stanza) {
        if self.origin == Origin::User {
            self.send(RoomRecipients::Addresses(vec![self.from.clone()]), stanza);
        }
    }

    /// Gives `answer` the id of the handled stanza, by which the client library Smack finds the answer.
    pub(super) fn with_request_id(&self, answer: Stanza) -> Stanza {
        Stanza { id: self.input.stanza.id.clone(), ..answer }
    }

    /// The payload of an IQ result with a list, such as the room's members: a `<query/>` of the
    /// namespace `ns` around `items`. Fails as soon as the list is too long for one stanza.
    pub(super) fn list_payload(
        ns: &str,
        items: impl Iterator<Item = Element>,
    ) -> Result<Bytes, StanzaError> {
        let mut list = Vec::new();
        for item in items {
            item.write(ns, &mut list);
            if list.len() > LIST_BYTES_MAX {
                return Err(list_too_long());
            }
        }
        Ok(stanzas::query_payload(ns, &list))
    }

    pub(super) fn reply_result(&mut self, payload: Bytes) {
        if let Some(result) = self.input.stanza.result(payload) {
            self.reply(&result);
        }
    }

    fn reply_error(&mut self, error: StanzaError) {
        self.step.refusal = Some(error);
        let Some(mut answer) = stanzas::error_by(&self.input.stanza, error) else { return };
        if let Kind::Presence(_) = answer.kind {
            // this element tells the client that the error comes from a room
            let payload = [format!("<x xmlns='{MUC}'/>").as_bytes(), &answer.payload].concat();
            answer.payload = payload.into();
        }
        self.reply(&answer);
    }
}

pub(super) fn stanza_output(recipients: RoomRecipients, stanza: &Stanza) -> RoomOutput {
    RoomOutput::Stanza(recipients, stanzas::without_recipient(stanza))
}
