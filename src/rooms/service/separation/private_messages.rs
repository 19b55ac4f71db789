//! Namesakes share one archive. So a private room tags the messages that it archives, and a room shows only
//! the tagged messages that belong to it (`merge::namesakes`). This file stores which tags those are.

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
    /// Writes the room's unstored tags to the store, and waits only briefly for the result. If the write
    /// fails, the next stanza tries again, even at another home node. Must run in the room's queue.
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

    /// If the room has unstored tags, sends the backup node a whole new copy, because steps do not carry
    /// tags. Must run in the room's queue, after its latest step was committed.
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
