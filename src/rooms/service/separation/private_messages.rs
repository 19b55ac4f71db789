//! Stores the tags by which a room selects, in an archive that it shares with namesakes, the messages that
//! were written while it was private (`namesakes`).

use std::sync::Arc;

use jabiru_router::archive::rooms::Founder;
use jabiru_store::change::ChangeError;
use jabiru_util::debug;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::jid::BareJid;
use tokio::time::timeout;

use crate::rows::row_access::{RowAccess, RowChanges};
use crate::service::MucService;
use crate::service::room_rows::MERGED_ROW_TIME_MAX;

impl MucService {
    /// Stores the tags that select the room's private messages in the archive, and waits only briefly. After
    /// a failure, the next stanza tries again, even at another home node. Must run in the room's queue.
    pub(in crate::service) async fn keep_private_messages(&self, name: &BareJid) -> Option<()> {
        let is_due = self.replicas.read(name.as_str(), |home| {
            !home.local.is_storing_tags && !home.state.home.unstored_tags.is_empty()
        })?;
        let durable = &self.modules.durable;
        // does not try while the database is unreachable, because the room would have to wait
        if !is_due || durable.is_in_database() && durable.database_status()?.away_since.is_some() {
            return None;
        }
        let service = Arc::clone(&self.this);
        let room = name.clone();
        let tags = self.replicas.update(name.as_str(), |home| {
            home.local.is_storing_tags = true;
            home.state.home.unstored_tags.clone()
        })?;
        let task = spawn(async move {
            let stored = service.store_tags(&room, &tags).await;
            if let Err(error) = &stored {
                debug!(%error, %room, "cannot store which private messages a room shows");
            }
            service.replicas.update(room.as_str(), |home| {
                home.local.is_storing_tags = false;
                if stored.is_ok() {
                    home.state.home.unstored_tags.retain(|tag| !tags.contains(tag));
                }
            });
        });
        timeout(MERGED_ROW_TIME_MAX, task).await.ok().map(drop)
    }

    /// Sends the backup node a new copy of the room if tags of its private messages are not stored yet,
    /// because steps do not carry them. Must run in the room's queue, after its latest step was committed.
    pub(in crate::service) async fn copy_unstored_tags(&self, name: &BareJid) {
        if self.read_room(name, |state| state.home.unstored_tags.is_empty()) == Some(false) {
            self.replicas.renew_copy(name.as_str()).await;
        }
    }

    async fn store_tags(&self, name: &BareJid, tags: &[(u32, u32)]) -> Result<(), ChangeError> {
        let mut changes = RowChanges::new(name, RowAccess::default());
        for &(founder, tag) in tags {
            changes.keep_tag(Founder(founder), Founder(tag));
        }
        self.store_unnoted_rows(name, changes.finish()?).await
    }
}
