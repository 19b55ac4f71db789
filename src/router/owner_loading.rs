//! Lets a stanza wait until this node has the rows that it needs for an account. These are the account's rows
//! from the database and, just after the node's start, the rows of the account's sessions. Stanzas that wait
//! for one account keep their order, and delay no others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, ThreadId};

use dashmap::DashMap;
use jabiru_cluster::node::NodeState;
use jabiru_util::debug;
use jabiru_util::supervision::{for_each_caught, spawn};
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;

use crate::extension::Modules;
use crate::route_context::RouteContext;
use crate::{Router, RouterRef};

/// How many bytes of stanzas may wait for one account, and on the node. Further stanzas are
/// returned with `resource-constraint`. Unmeasured defaults.
const ACCOUNT_BYTES_MAX: usize = 8 << 20;
const NODE_BYTES_MAX: usize = 256 << 20;

/// Estimated memory of a waiting stanza besides its content.
const STANZA_OVERHEAD_BYTES: usize = 1 << 10;

type NextStep = Box<dyn FnOnce(&Router) + Send>;

#[derive(Default)]
struct AccountWait {
    /// For each waiting stanza, the closure that routes it on. The mutex only makes the closures `Sync`.
    steps: Mutex<Vec<NextStep>>,
    bytes: usize,
    /// The thread that runs `steps` after the wait. `awaited` lets the stanzas of this thread pass, or else
    /// they would join the queue again.
    running: Option<ThreadId>,
}

/// The stanzas that wait for the rows of accounts.
pub(crate) struct OwnerLoading {
    router: RouterRef,
    modules: Arc<Modules>,
    /// The waiting stanzas, by account. Each entry has a task that loads the account's rows.
    accounts: DashMap<Box<str>, AccountWait>,
    /// The number of entries in `accounts`. It is kept separately because every stanza checks it.
    account_count: AtomicUsize,
    bytes: AtomicUsize,
    has_joined: AtomicBool,
}

impl OwnerLoading {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            accounts: DashMap::new(),
            account_count: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            has_joined: AtomicBool::new(false),
        })
    }

    pub(crate) fn count(&self) -> usize {
        self.accounts.len()
    }

    pub(crate) fn has_waiting(&self, account: &str) -> bool {
        self.accounts.contains_key(account)
    }

    /// Whether this node is joining, and still lacks session rows of another node. Even a joining node can be
    /// a home node, if all other nodes are leaving or cannot write to their disks.
    fn lacks_sessions(&self) -> bool {
        if self.has_joined.load(Ordering::Relaxed) {
            return false;
        }
        let cluster = &self.modules.cluster;
        let members = cluster.members();
        if members.get(members.me()).is_some_and(|me| me.state != NodeState::Joining) {
            self.has_joined.store(true, Ordering::Relaxed);
            return false;
        }
        cluster.peers().iter().any(|peer| {
            peer.is_visible && peer.announced_version.is_none_or(|version| peer.version < version)
        })
    }

    /// Returns the account of `address` if a stanza for it must wait: for the account's rows, or behind
    /// earlier stanzas that wait for them.
    pub(crate) fn awaited(&self, address: Option<&Jid>) -> Option<Box<str>> {
        let durable = &self.modules.durable;
        let lacks_sessions = self.lacks_sessions();
        let may_wait = lacks_sessions
            || durable.is_in_database()
            || self.account_count.load(Ordering::SeqCst) > 0;
        let address = address.filter(|_| may_wait)?;
        let account = address.bare_str();
        let must_wait = match self.accounts.get(account).map(|wait| wait.running) {
            Some(running) => running != Some(thread::current().id()),
            None => {
                (lacks_sessions || !durable.is_loaded(account))
                    && address.local().is_some()
                    && self.modules.serves(address.domain())
            }
        };
        must_wait.then(|| account.into())
    }

    /// Calls `next` when the rows of `account` are loaded. If loading fails, `next` is called too, and
    /// refuses the stanza when its own reads fail.
    pub(crate) fn wait(
        self: &Arc<Self>,
        account: Box<str>,
        (stanza, mut context): (Stanza, RouteContext),
        next: impl FnOnce(&Router, Stanza, RouteContext) + Send + 'static,
    ) {
        let bytes = STANZA_OVERHEAD_BYTES + stanza.payload.len() + stanza.extra.len();
        let account_bytes = self.accounts.get(&account).map_or(0, |wait| wait.bytes);
        if account_bytes > ACCOUNT_BYTES_MAX || self.bytes.load(Ordering::Relaxed) > NODE_BYTES_MAX
        {
            debug!(%account, "stanza refused: too many wait for the rows of its account");
            let error = StanzaCondition::ResourceConstraint.into();
            return self.router.return_to_sender(&stanza, context, error);
        }
        context.token = self.router.recoverable_token(&stanza, context.token);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut is_first = false;
        let mut wait = self.accounts.entry(account.clone()).or_insert_with(|| {
            is_first = true;
            self.account_count.fetch_add(1, Ordering::SeqCst);
            AccountWait::default()
        });
        wait.bytes += bytes;
        wait.steps.get_mut().push(Box::new(move |router| next(router, stanza, context)));
        drop(wait);
        if is_first {
            spawn(Arc::clone(self).load_and_continue(account));
        }
    }

    async fn load_and_continue(self: Arc<Self>, account: Box<str>) {
        if self.lacks_sessions() {
            self.modules.cluster.barrier().await;
        }
        loop {
            if let Err(error) = self.modules.durable.load(&account).await {
                debug!(%account, %error, "cannot load an account: its stanzas are refused");
            }
            let steps = self.accounts.get_mut(&account).map(|mut wait| {
                wait.running = Some(thread::current().id());
                self.bytes.fetch_sub(std::mem::take(&mut wait.bytes), Ordering::Relaxed);
                std::mem::take(wait.steps.get_mut())
            });
            for_each_caught(steps.unwrap_or_default(), |step| step(&self.router));
            let is_done = |_: &_, wait: &mut AccountWait| {
                wait.running = None;
                wait.steps.get_mut().is_empty()
            };
            if self.accounts.remove_if_mut(&account, is_done).is_some() {
                self.account_count.fetch_sub(1, Ordering::SeqCst);
                return;
            }
            // more stanzas have arrived: yield, so that a fast sender cannot occupy this thread
            tokio::task::yield_now().await;
        }
    }
}
