//! What a chat room has to know of its archive (XEP-0313 §6.1.2). The access rules are in
//! `rooms::archive_access`.

use bytes::Bytes;
use jabiru_xmpp::jid::Jid;
use serde::{Deserialize, Serialize};

use crate::archive::ArchivePosition;

/// Whether a room is archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoomArchiveState {
    /// This server has no archives.
    Unavailable,
    /// This room is not archived.
    Off,
    /// The room is archived. The next message gets this position in the archive.
    On(ArchivePosition),
}

impl RoomArchiveState {
    /// Whether the room is archived; `None`: this server has no archives.
    pub fn is_on(self) -> Option<bool> {
        match self {
            Self::Unavailable => None,
            Self::Off => Some(false),
            Self::On(_) => Some(true),
        }
    }
}

/// A message for the archive of a chat room. Part of the protocol between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedRoomMessage {
    /// The position of the message in the room's archive.
    pub position: ArchivePosition,
    /// The real address of the sender.
    pub sender: Jid,
    /// The message as the occupants get it, without `to`.
    pub message: Bytes,
}

/// What a reader of a room's archive may see of the senders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SenderVisibility {
    /// The senders' nicknames.
    Nicknames,
    /// The senders' nicknames and real addresses.
    Addresses,
}
