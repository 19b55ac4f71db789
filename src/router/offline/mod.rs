//! Offline messages (XEP-0160): `storage` stores those for which no session is there, `copies` those
//! that a client has not acknowledged, and `fetch` brings them to a session. The rows are in
//! `session_manager/offline`.

mod admission;
mod copies;
mod ended_sessions;
mod fetch;
mod postponed;
mod storage;

use std::sync::Arc;

use dashmap::DashMap;
use jabiru_session_manager::offline_copies::STORE_COPIES;
use jabiru_session_manager::offline_delivery::{DELIVERED, HAND_OUT};
use parking_lot::Mutex;

pub(crate) use self::copies::{PendingOfflineCopies, is_worth_storing};
use self::postponed::{PostponedMessages, UnstoredMessages};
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
}

impl OfflineMessages {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            unstored_messages: DashMap::default(),
            postponed: Mutex::default(),
        })
    }

    /// The number of accounts whose messages wait until the store works again.
    pub(crate) fn postponed_count(&self) -> usize {
        self.postponed.lock().count()
    }

    /// Answers the requests of all nodes to this one as a home node.
    pub(crate) fn serve(self: &Arc<Self>) {
        let cluster = &self.modules.cluster;
        cluster.serve(STORE_COPIES, self, Self::answer_copy_request);
        cluster.serve(HAND_OUT, self, Self::answer_page_request);
        cluster.serve(DELIVERED, self, Self::answer_delivered);
        cluster.serve_now(fetch::OFFER, self, |this: &Self, account| {
            this.handle_stored_messages(&[account])
        });
    }
}
