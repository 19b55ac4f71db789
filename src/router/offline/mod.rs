//! Offline messages (XEP-0160): `storage` stores those for which no device is connected, `queues` gives
//! them to sleeping sessions too, `copies` stores those that a client has not acknowledged, and `fetch`
//! brings them to a new session. The mailbox is in `session_manager/offline`.

mod admission;
mod copies;
mod ended_sessions;
mod fetch;
mod postponed;
mod queues;
mod storage;

use std::collections::BTreeSet;
use std::sync::Arc;

use dashmap::DashMap;
use jabiru_session_manager::offline::copies::STORE_COPIES;
use jabiru_session_manager::offline::delivery::{DELIVERED, HAND_OUT, WITHDRAW};
use jabiru_session_manager::session::SessionNumber;
use parking_lot::Mutex;

use self::postponed::{PostponedMessages, UnstoredMessages};
pub use self::queues::are_all_disconnected;
pub(crate) use self::queues::needs_mailbox;
pub(crate) use self::storage::with_delay;
use crate::RouterRef;
use crate::extension::Modules;

/// Brings messages into the offline store, and from there to sessions.
#[derive(Debug)]
pub struct OfflineMessages {
    router: RouterRef,
    modules: Arc<Modules>,
    /// Messages that wait to be written to the offline store, by account.
    unstored_messages: DashMap<Box<str>, UnstoredMessages>,
    postponed: Mutex<PostponedMessages>,
    /// Sessions whose fetch the home node has not answered. They have stopped holding back new messages.
    failing_fetches: Mutex<BTreeSet<SessionNumber>>,
}

impl OfflineMessages {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            unstored_messages: DashMap::default(),
            postponed: Mutex::default(),
            failing_fetches: Mutex::default(),
        })
    }

    pub(crate) fn postponed_count(&self) -> usize {
        self.postponed.lock().count()
    }

    pub(crate) fn serve(self: &Arc<Self>) {
        let cluster = &self.modules.cluster;
        cluster.serve(STORE_COPIES, self, Self::answer_copy_request);
        cluster.serve(HAND_OUT, self, Self::answer_page_request);
        cluster.serve(DELIVERED, self, Self::answer_delivered);
        cluster.serve_async(WITHDRAW, self, |this, (number, dedup_ids)| async move {
            this.withdraw(number, dedup_ids).await;
        });
        cluster.serve_now(fetch::FETCH, self, |this: &Self, number| this.fetch_for(number, None));
        cluster.serve_now(fetch::OFFER, self, |this: &Self, account| {
            this.handle_stored_messages(&[account])
        });
    }
}
