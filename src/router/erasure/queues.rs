//! Deletes erased texts from the queues of resumable sessions, and from their copies on backup nodes.
//!
//! No stanza is taken out of a queue, because the client may already have counted it. An empty message takes
//! its place (`SessionMirror::erase`).

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use jabiru_cluster::protocol::Protocol;
use jabiru_session_manager::copy::mirror::QueuedMessage;
use jabiru_session_manager::session::BoundSession;
use jabiru_session_manager::written_stanza::written_attribute;
use jabiru_util::unix_time::micros;
use parking_lot::Mutex;
use tokio::task::consume_budget;
use tokio::time::sleep_until;

use super::{ErasureFuture, ErasureListener, ErasureSet, Erasures, TextCopy};
use crate::{Router, RouterRef};

/// The pause between two searches of all sessions for erased texts, as a multiple of the last search's
/// duration. It limits the load, because any occupant of a room can cause a search. Erasures that arrive
/// meanwhile share a search.
const PAUSE_FACTOR: u32 = 4;

/// The longest pause between two searches, so that the node that asks for an erasure is answered in time.
const PAUSE_MAX: Duration = Duration::from_secs(2);

pub(super) struct SessionQueues {
    router: RouterRef,
    /// Erasures that wait for the next search. A room's messages can be in any queue, so all are searched.
    waiting: Mutex<ErasureSet>,
    /// Locked during a search. The value is the earliest time for the next search.
    turn: tokio::sync::Mutex<Instant>,
}

impl SessionQueues {
    pub(super) fn new(router: &RouterRef) -> Self {
        let turn = tokio::sync::Mutex::new(Instant::now());
        Self { router: router.clone(), waiting: Mutex::default(), turn }
    }

    async fn search_all(&self, erasures: &ErasureSet) {
        self.waiting.lock().extend(erasures);
        let mut next_at = self.turn.lock().await;
        if self.waiting.lock().owners().next().is_none() {
            return;
        }
        sleep_until((*next_at).into()).await;
        let (erasures, begin) = (std::mem::take(&mut *self.waiting.lock()), Instant::now());
        for session in self.router.modules.sessions.all_local() {
            erase(&self.router, &session, &erasures);
            consume_budget().await;
        }
        *next_at = Instant::now() + (begin.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
    }
}

impl ErasureListener for SessionQueues {
    fn on_each_node<'a>(&'a self, erasures: &'a Arc<ErasureSet>) -> ErasureFuture<'a> {
        Box::pin(async move {
            let modules = &self.router.modules;
            if erasures.owners().any(|owner| modules.muc_domains.contains(owner.domain())) {
                self.search_all(erasures).await;
                return Ok(());
            }
            for session in
                erasures.owners().flat_map(|owner| modules.sessions.local_sessions(owner))
            {
                erase(&self.router, &session, erasures);
            }
            Ok(())
        })
    }
}

impl Erasures {
    /// Applies the recent erasures to the queue that `session` has got by a handover or an adoption.
    pub(crate) fn check_inherited_queue(&self, session: &BoundSession) {
        if let Some(recent) = self.recent() {
            erase(&self.router, session, &recent);
        }
    }
}

fn erase(router: &Router, session: &BoundSession, erasures: &ErasureSet) {
    let Some(mirror) = session.mirror() else { return };
    let account = session.jid.as_jid().bare_str();
    let is_of_owner = erasures.has_owner(account);
    let may_be_erased = |stanza: &Bytes| {
        let from = written_attribute(stanza, b" from='").split(|byte| *byte == b'/').next();
        match from.and_then(|from| str::from_utf8(from).ok()).unwrap_or_default() {
            _ if is_of_owner => true,
            // a result from the account's own archive or list of conversations can wrap a room's message
            from if from.is_empty() || from == account => {
                memchr::memmem::find(stanza, b"groupchat").is_some()
            }
            from => erasures.may_select(from, stanza),
        }
    };
    let messages = mirror.queued_messages(may_be_erased);
    if messages.is_empty() {
        return;
    }
    let bound = SystemTime::now() - session.age();
    let describe = |QueuedMessage { stanza, dedup_id, since }: &QueuedMessage| {
        let copy = TextCopy::of_delivery(account, stanza.clone())?;
        Some(TextCopy { dedup_id: *dedup_id, ..copy }.kept_since(micros(since.unwrap_or(bound))))
    };
    let copies = Vec::from_iter(messages.iter().map(describe));
    let selected = erasures.select(&copies).into_iter().zip(&copies);
    // a message without text stays: it may be a retraction that the device needs to remove the erased text
    let selected =
        selected.map(|(is_selected, copy)| is_selected && copy.iter().any(TextCopy::has_text));
    let erased = messages.iter().zip(selected).filter(|(_, is_selected)| *is_selected);
    let members = router.modules.cluster.members();
    let can_replace = |node| members.protocol_of(node) >= Some(Protocol::V6);
    mirror.erase(erased.map(|(message, _)| &message.stanza), can_replace);
}
