//! Deletes all copies of a deleted text. Code that deletes messages *raises* (announces) an [`Erasure`], and
//! each module that keeps texts is an [`ErasureListener`].
//!
//! 1. The home node of the account or room calls [`ErasureListener::at_home`] for stored texts.
//! 2. All nodes call [`ErasureListener::on_each_node`] for texts that wait to be sent. A listener describes
//!    each text as a [`TextCopy`], and [`ErasureSet::select`] says which ones are deleted.
//! 3. Each node remembers the erasure for some minutes ([`Erasures::recent`]), so that a listener can check
//!    the copies that reach it later, from another module or node.
//! 4. A node that rejoins the cluster is sent the recent erasures. After a standstill, a listener waits for
//!    [`Erasures::settled`] before it sends a text.
//!
//! Search, the list of conversations and exports keep no text: they read archives and mailboxes.

mod copy;
mod event;
mod facts;
mod mailboxes;
mod message;
mod previews;
mod queues;
mod recent;

use std::collections::BTreeMap;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jabiru_accounts::guests::is_guest;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_session_manager::delivery_token::Transit;
use jabiru_store::change::ChangeError;
use jabiru_util::supervision::spawn;
use jabiru_util::unix_time::micros;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use self::copy::TextCopy;
pub use self::event::{Erasure, ErasureSet, Scope};
pub use self::facts::Author;
use self::mailboxes::Mailboxes;
pub use self::message::ErasedMessage;
use self::queues::SessionQueues;
use self::recent::RecentErasures;
use crate::RouterRef;
use crate::archive::chat_retraction::Retraction;

/// Asks a node to call [`ErasureListener::on_each_node`]. This request times out sooner than a command that
/// changes an account. A timeout does not stop the listeners.
const ERASE: Service<(Vec<Erasure>, Telling), Result<(), ChangeError>> =
    Service::new(240, "erasure of texts", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(8))
        .repeatable()
        .since(Protocol::V6);

/// When a node is told of erasures. Part of the protocol between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Telling {
    /// The node is told while the texts are being deleted.
    AtOnce,
    /// The node was away, and is told when it joins. It may have got newer messages since the erasures.
    Late,
}

/// The future of a hook of [`ErasureListener`].
pub type ErasureFuture<'a, T = ()> =
    Pin<Box<dyn Future<Output = Result<T, ChangeError>> + Send + 'a>>;

/// A part of the server that keeps texts of messages. After an error, a caller might announce the same
/// erasure again, so repeating a hook must be harmless. The caller may be in the queue of the account or
/// room, so no hook may wait for a job of that queue.
pub trait ErasureListener: Send + Sync {
    /// Deletes what is stored for the owner of `erasure`, at the owner's home node. If the scope is an
    /// [archive](Scope::Archive), returns the number of deleted messages.
    fn at_home<'a>(&'a self, erasure: &'a Erasure) -> ErasureFuture<'a, usize> {
        let _ = erasure;
        Box::pin(ready(Ok(0)))
    }

    /// Returns the accounts whose mailboxes might hold a room's deleted messages ([`Erasure::readers`]).
    fn readers<'a>(&'a self, erasure: &'a Erasure) -> ErasureFuture<'a, Vec<BareJid>> {
        let _ = erasure;
        Box::pin(ready(Ok(Vec::new())))
    }

    /// Deletes this node's copies of the texts that `erasures` select.
    fn on_each_node<'a>(&'a self, erasures: &'a Arc<ErasureSet>) -> ErasureFuture<'a> {
        let _ = erasures;
        Box::pin(ready(Ok(())))
    }
}

/// Announces deleted texts to the listeners on all nodes, so that they delete their copies.
pub struct Erasures {
    router: RouterRef,
    listeners: RwLock<Vec<Arc<dyn ErasureListener>>>,
    recent: Mutex<RecentErasures>,
    /// Number of requests with missed erasures (`Telling::Late`) that this node is still carrying out.
    late_count: watch::Sender<usize>,
}

impl Erasures {
    pub(crate) fn new(router: &RouterRef) -> Arc<Self> {
        let listeners: Vec<Arc<dyn ErasureListener>> =
            vec![Arc::new(SessionQueues::new(router)), Arc::new(Mailboxes(router.clone()))];
        let listeners = RwLock::new(listeners);
        let (recent, late_count) = (Mutex::default(), watch::Sender::new(0));
        Arc::new(Self { router: router.clone(), listeners, recent, late_count })
    }

    pub(crate) fn serve(self: &Arc<Self>) {
        let cluster = &self.router.modules.cluster;
        cluster.serve(ERASE, self, |this, (erasures, telling), reply| {
            // counted here and not in the task, so that `settled` cannot miss a request that has arrived
            let late = usize::from(telling == Telling::Late);
            this.late_count.send_modify(|count| *count += late);
            spawn(async move {
                let result = this.hear(erasures, telling).await;
                this.late_count.send_modify(|count| *count -= late);
                // The copies of the sessions must lose the texts too. A node that adopts a session cannot
                // tell whether a message without an archive id is older than the erasure, and keeps it.
                this.router.adoption.backups.wait_until_mirrored().await;
                reply.send(&result);
            });
        });
    }

    /// Sends the recent erasures to a node that has just joined, because it may have missed them.
    pub(crate) fn tell_joined_node(&self, node: NodeId) {
        let mut erasures = self.recent.lock().first_hand();
        if erasures.is_empty() {
            return;
        }
        // Clearing `readers` keeps an erasure away from the mailboxes of a room's readers. Only the erasure
        // of a single message is safe there. A wider one could delete newer messages too: if the room has no
        // archive, the joining node cannot tell which messages are newer.
        for erasure in erasures.iter_mut().filter(|it| !matches!(it.scope, Scope::Message(_))) {
            erasure.readers.clear();
        }
        let answer = self.router.modules.cluster.call(ERASE, node, &(erasures, Telling::Late));
        spawn(async move {
            if let Ok(Err(error)) = answer.await {
                warn!(%node, %error, "a device or a webhook may still get a deleted text");
            }
        });
    }

    /// Waits until this node has carried out the erasures that it has missed in a standstill.
    pub async fn settled(&self) {
        self.router.modules.cluster.standstill.settled().await;
        if *self.late_count.borrow() > 0 {
            let _ = self.late_count.subscribe().wait_for(|count| *count == 0).await;
        }
    }

    /// Adds a listener. To be called while the server starts.
    pub fn listen(&self, listener: Arc<dyn ErasureListener>) {
        self.listeners.write().push(listener);
    }

    /// Builds an erasure for the texts of `owner` that `scope` selects, up to the present time.
    pub fn of(&self, owner: &BareJid, scope: Scope) -> Erasure {
        // the newest archive id can be in the future, if it comes from a node whose clock is ahead
        let newest = self.router.archive().log().map_or(0, |log| log.last_micros());
        let until_micros = self.router.modules.durable.cluster_time_micros().max(newest);
        Erasure { owner: owner.clone(), scope, until_micros, readers: Vec::new() }
    }

    /// Deletes on all nodes the texts of `owner`, an account or a room, that `scope` selects. For an account,
    /// call this at its home node. If `scope` is an archive, returns the number of deleted messages.
    ///
    /// # Errors
    /// If a listener has failed, or a node has not answered. The call can be repeated.
    pub async fn raise(&self, owner: &BareJid, scope: Scope) -> Result<usize, ChangeError> {
        self.raise_all(vec![self.of(owner, scope)]).await
    }

    /// Like [`Self::raise`] for several erasures, which share one request to each node.
    ///
    /// # Errors
    /// As for `raise`. All listeners are called in spite of an error.
    pub async fn raise_all(&self, mut erasures: Vec<Erasure>) -> Result<usize, ChangeError> {
        let listeners = self.listeners.read().clone();
        let mut count = 0;
        let mut result = Ok(());
        for erasure in &mut erasures {
            for listener in &listeners {
                result = result.and(listener.at_home(erasure).await.map(|own| count += own));
                let readers = listener.readers(erasure).await;
                result = result.and(readers.map(|readers| erasure.readers.extend(readers)));
            }
        }
        while !erasures.is_empty() {
            let has_lost_node = self.tell_nodes(&erasures).await;
            // If a node was lost, its mailboxes have new home nodes, so erasures for mailboxes are sent
            // again. Its other texts need no repeat: the nodes that take them over apply the recent erasures.
            erasures.retain(|erasure| has_lost_node == Ok(true) && !erasure.readers.is_empty());
            result = result.and(has_lost_node.map(drop));
        }
        result.map(|()| count)
    }

    /// Sends the erasures to all nodes. Returns `true` if a node was lost before it answered.
    async fn tell_nodes(&self, erasures: &[Erasure]) -> Result<bool, ChangeError> {
        let cluster = &self.router.modules.cluster;
        let mut has_lost_node = false;
        let mut result = Ok(());
        let request = (erasures.to_vec(), Telling::AtOnce);
        for (node, mut answer) in cluster.call_all(ERASE, &request).await {
            if matches!(answer, Err(CallError::Unreachable)) {
                // A node that has just died is still a member for a moment. The barrier ends when the node
                // is lost or can be reached again.
                cluster.barrier_with(node.id).await;
                answer = cluster.call(ERASE, node.id, &request).await;
            }
            result = result.and(match answer {
                Ok(result) => result,
                // this node is set to an older protocol without `ERASE`, so it calls its listeners directly
                Err(CallError::OlderVersion) if node.id == self.router.me() => {
                    self.hear(erasures.to_vec(), Telling::AtOnce).await
                }
                Err(CallError::OlderVersion) => Ok(()),
                Err(error) if error == CallError::Lost || !cluster.members().contains(node.id) => {
                    has_lost_node = true;
                    Ok(())
                }
                Err(error) => Err(ChangeError::Store(format!("{}: {error}", node.id))),
            });
        }
        result.map(|()| has_lost_node)
    }

    /// Like `raise`, but only logs a failure. For a deletion that can no longer be refused or repeated.
    pub async fn raise_or_warn(&self, erasure: Erasure) {
        let owner = erasure.owner.clone();
        if let Err(error) = self.raise_all(vec![erasure]).await {
            warn!(%owner, %error, "a device or a webhook may still get a deleted text");
        }
    }

    /// Carries out an erasure on all nodes in the background. `receipt` is a guard that is dropped
    /// afterwards, so that the caller can delay the confirmation of a retraction until then.
    pub fn raise_later(self: &Arc<Self>, erasure: Erasure, receipt: Transit) {
        let (this, owner) = (Arc::clone(self), erasure.owner.clone());
        let queue = format!("erasures {owner}");
        let job = async move {
            this.raise_or_warn(erasure).await;
            drop(receipt);
        };
        if self.router.account_queues.push(&queue, job).is_err() {
            warn!(%owner, "too many retractions wait: a device or a webhook may still get a deleted text");
        }
    }

    /// Handles a `message` that goes to no archive. If it is a retraction, erases the copies of the retracted
    /// text that are kept for `party`, the sender or the recipient.
    pub(crate) fn note_unarchived(self: &Arc<Self>, message: &Stanza, party: Option<&Jid>) {
        let Some(account) = party.filter(|_| Retraction::may_be_in(message)).map(Jid::bare) else {
            return;
        };
        if let Some(retraction) = Retraction::read(message, &account) {
            self.raise_later(self.of(&account, Scope::Retracted(retraction)), Transit::default());
        }
    }

    /// Erases this node's texts of removed accounts. `ended` has the times of removal, in milliseconds since
    /// 1970. No other node is called, because each node learns of the removals itself. Guests are skipped.
    pub(crate) async fn hear_of_ended(
        &self,
        ended: &BTreeMap<BareJid, u64>,
    ) -> Result<(), ChangeError> {
        let mut erasures = Vec::new();
        for (account, millis) in ended {
            if !is_guest(account.as_str()) {
                let until_micros = millis.saturating_mul(1_000);
                erasures.push(Erasure { until_micros, ..self.of(account, Scope::Owner) });
            }
        }
        self.hear(erasures, Telling::AtOnce).await
    }

    async fn hear(&self, erasures: Vec<Erasure>, telling: Telling) -> Result<(), ChangeError> {
        if erasures.is_empty() {
            return Ok(());
        }
        let heard = Arc::new(match telling {
            Telling::AtOnce => ErasureSet::heard_at(erasures, micros(SystemTime::now())),
            Telling::Late => ErasureSet::heard_late(erasures),
        });
        self.recent.lock().add(&heard, telling == Telling::AtOnce);
        let listeners = self.listeners.read().clone();
        let mut result = Ok(());
        for listener in listeners {
            result = result.and(listener.on_each_node(&heard).await);
        }
        result
    }

    /// The erasures of the last minutes. `None` if there are none.
    pub fn recent(&self) -> Option<Arc<ErasureSet>> {
        self.recent.lock().current()
    }
}

impl std::fmt::Debug for Erasures {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Erasures").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn erasures_keep_their_wire_format() {
        let jid = |text| BareJid::parse(text).expect("an address");
        let message = "<message from='r@c/n' to='a@im' id='i'><body>b</body>\
                       <retract xmlns='urn:xmpp:message-retract:1' id='t'/></message>";
        let message = Stanza::parse_bytes(message.into()).expect("a stanza");
        let scopes = [
            Scope::Message(ErasedMessage::of(&message, true).with_archive_ids(["7".into()])),
            Scope::Retracted(Retraction::read(&message, &jid("a@im")).expect("a retraction")),
            Scope::Conversations { with: Some(jid("b@im")) },
            Scope::Archive { before_micros: 9, with: None },
            Scope::Owner,
        ];
        let readers = vec![jid("c@im")];
        let erasure = |scope| Erasure {
            owner: jid("a@im"),
            scope,
            until_micros: 300,
            readers: readers.clone(),
        };
        let mut wire_format = WireFormatTest::load("router", "erasures");
        let request = (scopes.map(erasure).into(), Telling::Late);
        wire_format.check_encoding("all scopes", &ERASE.sample(&request, &Ok(())));
        wire_format.finish();
    }
}
