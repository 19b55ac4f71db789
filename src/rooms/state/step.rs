//! A step is the result of one event in a room, usually an incoming stanza. It consists of changes
//! to the room's state and stanzas to send. A replicated step ([`RoomStep::is_replicated`]) is
//! copied to the room's backup node before its stanzas are sent, so these types are part of the
//! protocol between nodes.

use bytes::Bytes;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::rooms::{ArchivedRoomMessage, SenderVisibility};
use jabiru_router::erasure::ErasedMessage;
use jabiru_session_manager::dedup::{DedupId, encoded_id};
use jabiru_store::change::DurableChange;
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};

use crate::parts::closed_room::ClosedRoom;
use crate::parts::subscriber::SubscriberChoice;
use crate::parts::{AffiliationEntry, HistoryMessage, Occupant, StoredRoom};
use crate::settings::RoomSettings;
use crate::state::RoomState;

/// A change of a room's state. Part of the protocol between nodes: append new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoomChange {
    /// An occupant has entered or changed.
    Occupant(Occupant),
    /// The occupant with this nickname has left.
    Left(Box<str>),
    /// An account's affiliation has changed. The entry is `None` if the affiliation was removed.
    Affiliation(BareJid, Option<AffiliationEntry>),
    /// The configuration has changed.
    Settings(RoomSettings),
    /// The room was locked (`Some`) or unlocked (`None`). A room is locked while it waits for its
    /// first configuration. The number is the time at which it was locked, in seconds since 1970.
    Locked(Option<u64>),
    /// The subject has changed. Contains the message that set the subject, which becomes the value
    /// of [`StoredRoom::subject`].
    Subject(Bytes),
    /// A message was added to the history, and the oldest ones were removed.
    HistoryMessage {
        /// The message that was added to the room's history.
        message: HistoryMessage,
        /// The number of messages that were removed from the room's history.
        removed: u32,
    },
}

impl RoomChange {
    /// The change that stores `occupant`, or removes it from the room if it has no session left.
    pub(crate) fn update_or_remove(occupant: Occupant) -> Self {
        if occupant.sessions.is_empty() {
            Self::Left(occupant.address.resource().into())
        } else {
            Self::Occupant(occupant)
        }
    }

    /// Whether the change concerns what a persistent room has on disk.
    pub(crate) fn is_stored(&self) -> bool {
        matches!(self, Self::Affiliation(..) | Self::Settings(_) | Self::Subject(_))
    }
}

/// The receivers of a stanza. Part of the protocol between nodes: append new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoomRecipients {
    /// All occupants who were in the room before the event that has caused the stanza.
    All,
    /// The occupants who may see real addresses, except the one with the nickname `except`.
    SeeingAddresses {
        /// The nickname of the occupant to leave out. If it is empty, no occupant is left out.
        except: Box<str>,
    },
    /// The occupants who may not see real addresses, except the one with the nickname `except`.
    NotSeeingAddresses {
        /// The nickname of the occupant to leave out. If it is empty, no occupant is left out.
        except: Box<str>,
    },
    /// The sessions or accounts with these real addresses, in the room or not.
    Addresses(Vec<Jid>),
    /// Subscribers. The stanza is an event.
    Subscribers(SubscriberChoice),
}

/// How much of the history an entering occupant requests (§7.2.14). `None` in a field means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRequest {
    /// The maximum number of messages.
    pub messages_max: Option<u32>,
    /// The maximum number of characters in all requested messages together.
    pub characters_max: Option<u32>,
    /// Only messages from this time on are requested. The time is in seconds since 1970.
    pub since: Option<u64>,
}

/// One or more stanzas to send. Part of the protocol between nodes: append new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoomOutput {
    /// A serialised stanza without a `to` attribute, which is added later for each recipient.
    Stanza(RoomRecipients, Bytes),
    /// Everything that an entering session receives: the presence of the other occupants, its own
    /// presence, the history and the subject.
    Welcome {
        /// The real address of the session that enters the room.
        jid: Jid,
        /// The status codes of the entering session's own presence, in addition to 110.
        codes: Vec<u16>,
        /// The id of the presence stanza with which the session has entered the room.
        id: Option<Box<str>>,
        /// The part of the room's history that the entering session has requested.
        history: HistoryRequest,
    },
    /// A message that is to be archived and sent to all occupants.
    ArchivedMessage(ArchivedRoomMessage),
    /// The presence that tells the occupants that the room is closed ("destroyed" in XEP-0045).
    /// Each occupant receives unavailable presence from its own occupant address.
    Closed {
        /// The occupants of the closed room.
        occupants: Vec<RemovedOccupant>,
        /// The payload of the unavailable presence that each occupant of the closed room gets.
        payload: Bytes,
    },
}

/// What is needed to tell an occupant that the room is closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedOccupant {
    /// The occupant's address in the room.
    pub address: FullJid,
    /// The occupant id (XEP-0421).
    pub id: Box<str>,
    /// The real addresses of the occupant's sessions.
    pub jids: Vec<Jid>,
}

/// A message that a room has sent to all occupants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SaidMessage {
    /// The real address of the author, or the room's own.
    pub author: Jid,
    /// The message as the occupants get it, without `to`.
    pub message: Bytes,
    /// Whether the message deserves a notification: a text does, a receipt does not.
    pub is_user_content: bool,
}

/// What happens to the room's row in the table of rooms after a [`RoomStep`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RoomRowAction {
    /// The row does not change.
    #[default]
    Keep,
    /// The row must be written.
    Write,
    /// The row must be removed.
    Remove,
}

/// The result of one event in a room, usually a stanza that the room has handled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoomStep {
    /// The deduplication id of the stanza that caused the step. This id stays the same if the
    /// stanza is resent after a node failure. When the step's own stanzas go to other nodes, they
    /// get ids derived from this one, so that no session receives them twice. A step without stanzas
    /// needs no id.
    #[serde(with = "encoded_id")]
    pub dedup_id: Option<DedupId>,
    /// The changes of the room's state, in order.
    pub changes: Vec<RoomChange>,
    /// The stanzas to send, in order.
    pub outputs: Vec<RoomOutput>,
    /// The encoded counters of the sender's rate limits. They are appended to the step for the backup node.
    #[serde(skip)]
    pub rates: Vec<u8>,
    /// The room has ended: it has no occupants, and is not persistent.
    #[serde(skip)]
    pub has_room_ended: bool,
    /// What happens to the room's row in the table of rooms.
    #[serde(skip)]
    pub row_action: RoomRowAction,
    /// A write of the room's row stores only the fields that differ from this value. Usually it is `None`,
    /// and the row as this node last read or wrote it is used instead.
    ///
    /// A merge of two copies sets it, because either copy might be on disk. The value then has the outdated
    /// fields of both copies, so that the write replaces them all.
    #[serde(skip)]
    pub row_before: Option<StoredRoom>,
    /// The owner's choice in a configuration form to turn the archive on (`true`) or off (`false`).
    /// If this field is `Some`, the room is unchanged. The room service first stores the choice,
    /// with the other rows of the step. Then it passes the form to the room again.
    #[serde(skip)]
    pub archive_choice: Option<bool>,
    /// Permission for the room service to answer an archive query. `Some` only if the room has
    /// received a query and allows it. The value says whether the answer shows the authors' real
    /// addresses or only their nicknames.
    #[serde(skip)]
    pub archive_access: Option<SenderVisibility>,
    /// A private message between occupants, which the room service adds to the archive of the
    /// recipient's account. Its `to` is the real address of the recipient.
    #[serde(skip)]
    pub private_message: Option<Stanza>,
    /// The archive id of a message that a moderator has retracted, and the tombstone that replaces
    /// the message in the archive. `None` if the step retracts no archived message.
    #[serde(skip)]
    pub tombstone: Option<(String, Bytes)>,
    /// The room's new vCard, if the owner asks to change it; empty to remove it. The step then contains
    /// nothing else. The room service stores the vCard, and then calls `announce_vcard`.
    #[serde(skip)]
    pub vcard_change: Option<Bytes>,
    /// The record that the room was closed (destroyed). `Some` only if this step closes a persistent room.
    ///
    /// The record is stored in the room's database row, in place of the room's data. Until the
    /// record expires, attempts to enter the room get the error `gone`, with the recorded reason
    /// and successor room. Administrators of the service are exempt.
    #[serde(skip)]
    pub closed: Option<ClosedRoom>,
    /// Rows that the room service has to store. A step with such rows leaves the room unchanged, and the
    /// stanza is handled again when they are stored ([`row_access`](crate::rows::row_access)).
    #[serde(skip)]
    pub row_changes: Vec<DurableChange>,
    /// The room as it will be after the request. The room service writes it to the room's row, together with
    /// `row_changes`. If the room will not be persistent, the row is removed, or replaced by `closed`.
    #[serde(skip)]
    pub planned_room: Option<Box<StoredRoom>>,
    /// The fields of `planned_room` that are written even if this node's row already has the same values.
    #[serde(skip)]
    pub stated_fields: Vec<Vec<u8>>,
    /// Whether the room's row was already written or removed (`row_action`) before the step changed the room.
    #[serde(skip)]
    pub is_row_stored: bool,
    /// The message that the step sends to all occupants.
    #[serde(skip)]
    pub said: Option<SaidMessage>,
    /// Whether another home node might already have sent the step's message.
    #[serde(skip)]
    pub is_repeated: bool,
    /// The archive id of the original message, if the stanza repeats one that the room has already sent.
    #[serde(skip)]
    pub original: Option<ArchiveId>,
    /// Whether the step reacts to the loss of a node. Its stanzas might be true on only one side of a split.
    #[serde(skip)]
    pub is_one_sided: bool,
    /// The accounts and domains that this step newly allows to be notified of the room's later messages.
    #[serde(skip)]
    pub admitted: Vec<BareJid>,
    /// The real addresses of the sessions that the step removes from the room, as by a kick or a ban.
    #[serde(skip)]
    pub removed: Vec<Jid>,
    /// The message that the step retracts.
    #[serde(skip)]
    pub retracted: Option<Box<ErasedMessage>>,
    /// The version of the list of affiliations (XEP-0463), for the session that enters.
    #[serde(skip)]
    pub list_version: Option<Box<str>>,
    /// Why the room has refused the stanza. A user also gets the error, among the step's outputs.
    #[serde(skip)]
    pub refusal: Option<StanzaError>,
}

impl RoomStep {
    /// An empty step with this id.
    pub fn new(dedup_id: DedupId) -> Self {
        Self { dedup_id: Some(dedup_id), ..Self::default() }
    }

    /// Applies `change` to the room, and adds it to this step, so that the backup node applies it too.
    pub(crate) fn apply(&mut self, state: &mut RoomState, change: RoomChange) {
        state.apply(&change);
        self.changes.push(change);
    }

    /// Whether the room service has to store something before the room can carry out the stanza
    /// (`rows::row_access`).
    pub(crate) fn has_planned_writes(&self) -> bool {
        !self.row_changes.is_empty()
            || self.planned_room.is_some()
            || self.archive_choice.is_some()
            || self.tombstone.is_some()
    }

    /// Whether the step changes the room's state or sends a stanza to all occupants. Only such
    /// steps are numbered and sent to the backup node. A step that only answers a request or passes
    /// on a private message is not replicated.
    pub fn is_replicated(&self) -> bool {
        let is_for_all = |output: &RoomOutput| {
            !matches!(output, RoomOutput::Stanza(RoomRecipients::Addresses(_), _))
        };
        !self.changes.is_empty() || self.outputs.iter().any(is_for_all)
    }

    /// The message that this step adds to the room's archive, if any.
    pub fn archived_message(&self) -> Option<&ArchivedRoomMessage> {
        self.outputs.iter().find_map(|output| match output {
            RoomOutput::ArchivedMessage(message) => Some(message),
            RoomOutput::Stanza(..) | RoomOutput::Welcome { .. } | RoomOutput::Closed { .. } => None,
        })
    }
}
