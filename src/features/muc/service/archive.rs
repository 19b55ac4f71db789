//! Archives of rooms. Each room has a home node, which makes all changes of the room and archives
//! its messages while they are delivered. It also reads the archive for clients that may see the
//! messages. Delivery waits for a disk only if too many messages are not stored yet.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::features::muc::affiliation::Role;
use crate::features::muc::handler::{self, RoomContext, RoomInput};
use crate::features::muc::retraction;
use crate::features::muc::service::MucService;
use crate::features::muc::service::replica::RoomReplica;
use crate::features::muc::step::RoomStep;
use crate::router::archive::id::ArchiveId;
use crate::router::archive::rooms::SenderVisibility;
use crate::util::supervision::spawn;
use crate::xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use crate::xmpp::jid::BareJid;
use crate::xmpp::kind::{IqType, Kind};
use crate::xmpp::stanza::Stanza;

/// Maximum number of archive requests that wait at a time. One more is refused, and its client may
/// repeat it. Unmeasured default: enough if all occupants of a large room reconnect at once.
const WAITING_MAX: usize = 1_000;

/// Maximum number of archive requests that are answered at a time. The limit saves memory: each
/// page may have about 256 KiB.
const READING_MAX: usize = 32;

/// How long a room waits for the disks if too many of its messages are not stored yet. After that,
/// the room continues. If this node is then lost, messages are lost too: the backup node has only
/// the latest of those that are not stored.
const DISK_TIME_MAX: Duration = Duration::from_secs(5);

/// Pause between attempts to delete an archive if the disks fail.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Semaphores that enforce [`WAITING_MAX`] and [`READING_MAX`] for archive requests on this node.
#[derive(Debug)]
pub(super) struct ArchiveReadLimits {
    waiting: Arc<Semaphore>,
    reading: Semaphore,
}

impl Default for ArchiveReadLimits {
    fn default() -> Self {
        let waiting = Arc::new(Semaphore::new(WAITING_MAX));
        Self { waiting, reading: Semaphore::new(READING_MAX) }
    }
}

impl MucService {
    /// Lets a room on this node handle a stanza, and returns the changes of the room and the
    /// stanzas to send. If the stanza is to be archived, it gets its position in the room's
    /// archive. `None`: this node is not the room's home node.
    pub(super) fn compute_room_step(
        &self,
        name: &BareJid,
        input: &RoomInput,
        room_context: RoomContext<'_>,
    ) -> Option<RoomStep> {
        let mut step = None;
        self.router.archive().with_room_archive(name, &mut |archive| {
            let mut replica = self.replicas.get_mut(name.as_str());
            let Some(RoomReplica::Home(home)) = replica.as_deref_mut() else { return None };
            let context = RoomContext { archive, ..room_context };
            let result = step.insert(handler::handle_stanza(&mut home.state, input, context));
            result.archived_message().map(|message| message.position)
        });
        step
    }

    /// Turns the archive of a room on or off, as the owner asks in `request`. Returns what the room
    /// then sends.
    ///
    /// # Errors
    /// The answer to the owner if the choice could not be stored. Then the request has no effect.
    pub(super) async fn change_archive_choice(
        &self,
        name: &BareJid,
        request: &RoomInput,
        room_context: RoomContext<'_>,
        is_on: bool,
    ) -> Result<RoomStep, StanzaError> {
        if let Some(change) = self.router.archive().room_choice_change(name, is_on) {
            self.modules.durable.change([change]).await.inspect_err(|error| {
                warn!(%error, room = %name, "cannot store whether a room has an archive");
            })?;
        }
        let room_context = RoomContext { stored_archive_choice: Some(is_on), ..room_context };
        let step = self.compute_room_step(name, request, room_context);
        step.ok_or_else(|| StanzaCondition::ItemNotFound.into())
    }

    /// The archived message that a moderator asks to retract; `None`: the stanza is no such
    /// request, or the archive has no such message. For senders who are not moderators, the disk is
    /// not read.
    pub(super) async fn find_retracted_message(
        &self,
        name: &BareJid,
        stanza: &Stanza,
    ) -> Option<Bytes> {
        let id: ArchiveId = retraction::requested_id(stanza)?.parse().ok()?;
        if !self.is_from_moderator(name, stanza) {
            return None;
        }
        // if the disk is slower, the message is retracted only in the history, not in the archive
        let found =
            timeout(DISK_TIME_MAX, self.router.archive().find_room_message(name, id)).await.ok()?;
        found.unwrap_or_else(|error| {
            warn!(%error, room = %name, "cannot read the archive of a room");
            None
        })
    }

    /// Whether a moderator of a room has sent the stanza. Always false if this node is not the
    /// room's home node.
    fn is_from_moderator(&self, name: &BareJid, stanza: &Stanza) -> bool {
        let replica = self.replicas.get(name.as_str());
        let Some(RoomReplica::Home(home)) = replica.as_deref() else { return false };
        let occupant = stanza.from.as_ref().and_then(|from| home.state.occupant_by_jid(from));
        occupant.is_some_and(|occupant| occupant.role == Role::Moderator)
    }

    /// Replaces a message that a moderator has retracted by its tombstone.
    pub(super) async fn store_tombstone(&self, name: &BareJid, id: ArchiveId, tombstone: &Bytes) {
        let archive = self.router.archive();
        if let Err(error) = archive.replace_room_message(name, id, tombstone.clone()).await {
            warn!(%error, room = %name, "a retracted message is still in the archive of its room");
        }
    }

    /// Deletes the archive of a room that was removed, or of a former room with this name. A new
    /// room cannot be entered before the archive is deleted, because its occupants must not see the
    /// old messages.
    pub(super) async fn clear_archive(&self, name: &BareJid) {
        while let Err(error) = self.router.archive().clear_room(name).await {
            warn!(%error, room = %name, "cannot delete the archive of a room; trying again");
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Waits for the disks if too many of the room's messages are not stored yet: the backup node
    /// keeps only a limited number of them.
    pub(super) async fn wait_for_disks(&self, name: &BareJid) {
        let is_behind = match self.replicas.get(name.as_str()).as_deref() {
            Some(RoomReplica::Home(home)) => home.is_behind(),
            _ => false,
        };
        if is_behind && self.modules.durable.store_error().is_none() {
            let flushed = timeout(DISK_TIME_MAX, self.router.archive().flush()).await;
            if flushed.is_err() {
                warn!(room = %name, "the disks are too slow for the messages of a room");
            }
        }
    }

    /// Answers a request for a room's archive, in parallel to the room's own work.
    pub(super) fn answer_archive_request(
        &self,
        name: BareJid,
        request: Stanza,
        visibility: SenderVisibility,
    ) {
        let Some(service) = self.this.upgrade() else { return };
        let Ok(waiting_permit) = Arc::clone(&self.archive_read_limits.waiting).try_acquire_owned()
        else {
            debug!(room = %name, "refused an archive request: too many are waiting");
            let busy = StanzaError::from(StanzaCondition::ResourceConstraint);
            return self.router.bounce(&request, busy.with_type(ErrorType::Wait));
        };
        spawn(async move {
            let reading_permit = service.archive_read_limits.reading.acquire().await;
            if request.kind == Kind::Iq(IqType::Set) {
                service.router.wait_for_lost_node_changes().await;
            }
            let archive = Arc::clone(service.router.archive());
            match archive.answer_room_request(&name, &request, visibility).await {
                Ok(stanzas) => service.answer_occupant(&request, stanzas),
                Err(error) => service.router.bounce(&request, error),
            }
            drop((waiting_permit, reading_permit));
        });
    }
}
