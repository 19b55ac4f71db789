//! Stores what a room needs in order to go on showing its own private messages (`namesakes`).

use jabiru_router::archive::rooms::{Founder, RoomReader};
use jabiru_store::change::ChangeError;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;
use tokio::time::timeout;

use crate::fields::ROOMS;
use crate::namesakes::{lacks_mark, with_mark};
use crate::row_access::{RowAccess, RowChanges};
use crate::service::MucService;
use crate::service::room_rows::MERGED_ROW_TIME_MAX;
use crate::state::RoomState;

/// What the home node has yet to store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PrivateMessages {
    /// Each with its founder. A merge adds at most three.
    tags: Vec<(Founder, Founder)>,
    /// See [`lacks_mark`].
    pub(super) lacks_mark: bool,
}

impl PrivateMessages {
    /// Notes that the `former` room has become `room`.
    pub(super) fn follow(&mut self, former: RoomReader, room: &RoomState) {
        let tag = room.message_tag();
        if former.founder == room.founder && former.tag != tag {
            // the new one too, because other copies may keep the former creation
            for kept in [former.tag, tag].map(|tag| (room.founder, tag)) {
                if kept.1 != room.founder && !self.tags.contains(&kept) {
                    self.tags.push(kept);
                }
            }
        }
    }
}

impl MucService {
    /// Stores a room's [`PrivateMessages`]. After a failure, the next stanza tries again. Must run in the
    /// room's queue.
    pub(super) async fn keep_private_messages(&self, name: &BareJid) -> Option<()> {
        let key = name.as_str();
        let due = self.replicas.read(key, |home| home.local.private_messages.clone());
        let due = due.filter(|due| *due != PrivateMessages::default())?;
        let durable = &self.modules.durable;
        // the room must not wait for the database
        if durable.is_in_database() && durable.database_status()?.away_since.is_some() {
            return None;
        }
        let stored = timeout(MERGED_ROW_TIME_MAX, Box::pin(self.store_private(name, due))).await;
        if let Err(error) = stored.ok()? {
            warn!(%error, room = %name, "cannot store which private messages a room shows");
            return None;
        }
        self.replicas.update(key, |home| home.local.private_messages = PrivateMessages::default())
    }

    async fn store_private(&self, name: &BareJid, due: PrivateMessages) -> Result<(), ChangeError> {
        let mut changes = {
            let mut changes = RowChanges::new(name, RowAccess::default());
            due.tags.iter().for_each(|(founder, tag)| changes.keep_tag(*founder, *tag));
            changes.finish()?
        };
        if let Some((_, row)) = self.read_row(name).await?.filter(|(_, row)| lacks_mark(row)) {
            changes.push(ROOMS.put(name.as_str(), &(), &with_mark(&row).into()).based_on(row));
        }
        self.store_unnoted_rows(name, changes).await
    }
}
