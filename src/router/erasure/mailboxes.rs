//! Deletes erased texts from mailboxes.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_session_manager::dedup::DedupId;
use jabiru_store::change::ChangeError;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::stanza::Stanza;

use super::{Erasure, ErasureFuture, ErasureListener, ErasureSet, Erasures, Scope, TextCopy};
use crate::archive::chat_retraction::Retraction;
use crate::room_events::is_event;
use crate::{Router, RouterRef};

pub(super) struct Mailboxes(pub(super) RouterRef);

impl ErasureListener for Mailboxes {
    /// Skips `Scope::Retracted`: [`Erasures::note_stored`] handles a retraction when the mailbox stores it.
    fn at_home<'a>(&'a self, erasure: &'a Erasure) -> ErasureFuture<'a, usize> {
        Box::pin(async move {
            if matches!(erasure.scope, Scope::Message(_) | Scope::Conversations { .. })
                && self.0.modules.serves(erasure.owner.domain())
            {
                erase_own(&self.0, &erasure.owner, vec![erasure.scope.clone()]).await?;
            }
            Ok(0)
        })
    }

    fn on_each_node<'a>(&'a self, erasures: &'a Arc<ErasureSet>) -> ErasureFuture<'a> {
        Box::pin(async move {
            let readers = erasures.iter().flat_map(|erasure| &erasure.readers);
            for account in readers.filter(|account| self.0.home_node_of(account) == self.0.me()) {
                let describe = |_, stanza| TextCopy::of_delivery(account.as_str(), stanza);
                erase(&self.0, account, erasures, describe).await?;
            }
            Ok(())
        })
    }
}

impl Erasures {
    /// Call this after the messages `stored` have entered the mailbox of `account`. If one is a retraction,
    /// the retracted message is removed from the mailbox, even if it entered long after the retraction was
    /// sent. If one is a room's event whose message was erased in the meantime, that event is removed.
    pub(crate) fn note_stored<'a>(
        &self,
        account: &BareJid,
        stored: impl Iterator<Item = &'a Stanza> + Clone,
    ) {
        let retractions = stored.clone().filter_map(|message| Retraction::read(message, account));
        let scopes = Vec::from_iter(retractions.map(Scope::Retracted));
        let is_erased = |event: &Stanza| {
            let recent = self.recent()?;
            event.from.as_ref().filter(|room| recent.has_owner(room.as_str()))?;
            recent.covers(&late_event(account, event.write())?).then_some(recent)
        };
        let recent = stored.filter(|message| is_event(message)).find_map(is_erased);
        if scopes.is_empty() && recent.is_none() {
            return;
        }
        let (router, owner) = (self.router.shared(), account.clone());
        let job = async move {
            let mut result = Ok(());
            if !scopes.is_empty() {
                result = erase_own(&router, &owner, scopes).await;
            }
            if let Some(recent) = recent {
                let describe = |_, stanza| late_event(&owner, stanza);
                result = result.and(erase(&router, &owner, &recent, describe).await);
            }
            if let Err(error) = result {
                warn!(account = %owner, %error, "cannot remove a retracted offline message");
            }
        };
        // if the account queue is full, nothing is removed: the recipient gets the message and its retraction
        let _ = self.router.account_queues.push(account.as_str(), job);
    }
}

/// Describes the message inside a room's event. If the message's time is unknown, it might be newer than the
/// recent erasures. So it is treated as newer, and only an erasure that has its id deletes it.
fn late_event(account: &BareJid, stanza: Bytes) -> Option<TextCopy> {
    let copy = TextCopy::of_delivery(account.as_str(), stanza)?;
    copy.is_of_room.then(|| copy.kept_since(u64::MAX))
}

/// Deletes the messages that `scopes` select from the mailbox of `account`, whatever their time. A room's
/// event counts as a message from the room's address.
async fn erase_own(
    router: &Router,
    account: &BareJid,
    scopes: Vec<Scope>,
) -> Result<(), ChangeError> {
    let erasure = |scope| Erasure { until_micros: u64::MAX, ..router.erasures.of(account, scope) };
    let erasures = ErasureSet::heard_at(scopes.into_iter().map(erasure), u64::MAX);
    let describe = |dedup_id, stanza| {
        let copy = erasures.describe(account.as_str(), Stanza::parse_to_inspect(stanza).ok()?)?;
        Some(TextCopy { dedup_id: Some(dedup_id), ..copy })
    };
    erase(router, account, &erasures, describe).await
}

async fn erase(
    router: &Router,
    account: &BareJid,
    erasures: &ErasureSet,
    describe: impl Fn(DedupId, Bytes) -> Option<TextCopy>,
) -> Result<(), ChangeError> {
    let select = |messages: Vec<(DedupId, Bytes)>| {
        let copies = messages.into_iter().map(|(dedup_id, stanza)| describe(dedup_id, stanza));
        erasures.select(&Vec::from_iter(copies))
    };
    router.modules.offline.remove_selected(account, select).await
}
