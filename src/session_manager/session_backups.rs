//! Gives each resumable session of this node a backup node, and keeps the copies of other nodes'
//! sessions.
//!
//! The backup node is the other node that hashes highest with the account, if possible in another zone. A
//! session gets a new backup node if the old one is lost, or if the old one is in the session's zone while a
//! node in another zone is available.
//!
//! A backup node that falls silent might adopt its copies. A stream then has two sessions that cannot reach
//! each other ([`Fork`](crate::stream_life::Fork)). The silent node refuses a client that has received more
//! stanzas than the copy has. This node makes use of that: before it acknowledges anything more, it sends the
//! client the marker, a ping that no copy has. Until the client has the marker, it can resume on either side.
//! So this node resumes it only if it has sent and received nothing that the other side might lack.
//!
//! Limits:
//! - A client waits at most 4 s for a backup node that does not answer but is not lost yet.
//! - If both nodes of a session are lost, only stored messages are left. A chat message goes to the mailbox
//!   after its client has not acknowledged it for three seconds; until then it is only in the archive
//!   (`router/offline/copies`).
//! - The copy does not record the server's count at the start of a fork. So if this node is lost too, the
//!   adopting node refuses a client that lacks the marker. But it does so only if it has itself lost the
//!   silent backup node within the last 15 minutes. If it has not, it resumes the client, and might tell it a
//!   higher count than the silent node would tell it afterwards.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::core::envelope_token::{EnvelopeObserver, EnvelopeToken};
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::replicated::mirror::{BrokenStream, CopyChange, Held, MirrorCopies};
use jabiru_cluster::services::{Codec, Service};
use jabiru_net::outbox::OutboxItem;
use jabiru_util::beat::{BEAT, Pace};
use jabiru_util::debug;
use jabiru_util::supervision::{for_each_caught, spawn};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::PING;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::RwLock;
use tokio::sync::{Mutex, oneshot};
use tokio::task::{consume_budget, yield_now};
use tokio::time::{sleep, timeout};

use crate::copy::SessionCopy;
use crate::copy::mirror::{BackupLink, COPY_TIME_MAX};
use crate::delivery_token::DeliveryToken;
use crate::session::{BoundSession, SessionNumber};
use crate::session_description::SessionDescription;
use crate::sessions::SessionRegistry;
use crate::stream_life::StreamEvent;

/// Tells a node that its backup node has lost the copies of its sessions. The value identifies the link over
/// which those copies came: it is the link's epoch (serial number).
const COPIES_LOST: Service<u64, ()> =
    Service::new(123, "lost copies of sessions", Codec::POSTCARD, Codec::POSTCARD);

/// The id of the [`ping`] that serves as the marker of a fork. The client's answer is ignored.
pub const MARKER_ID: &str = "backup";

/// The links to the backup nodes of this node's sessions, and the copies that it keeps for other nodes.
#[derive(Debug)]
pub struct SessionBackups {
    cluster: Arc<Cluster>,
    sessions: Arc<SessionRegistry>,
    /// The header of each batch. It makes the other node pass the envelope to [`Self::receive`].
    header: Bytes,
    /// At most one working link for each node. A failed link stays here until its sessions have other links.
    ///
    /// A link keeps each delivery token or guard until the backup node has its stanza. The link cannot limit
    /// their number: dropping one would acknowledge a stanza that no copy has. Instead, the senders are
    /// limited. Another node has a limited queue of unacknowledged envelopes. This node throttles its own
    /// streams while the backup node does not answer barriers. A failed link keeps its tokens only for one
    /// barrier (at most 30 s) and one [`Self::refill`].
    links: RwLock<Vec<Arc<BackupLink>>>,
    last_epoch: AtomicU64,
    /// Held by the task that looks for sessions without a backup node.
    refilling: Mutex<()>,
    /// The copies of other nodes' sessions.
    pub copies: MirrorCopies<SessionCopy>,
}

/// Tells the link's task that the backup node has processed a batch. Just dropped if the delivery fails.
#[derive(Debug)]
struct BatchObserver(oneshot::Sender<()>);

impl EnvelopeObserver for BatchObserver {
    fn has_own_limit(&self) -> bool {
        true
    }

    fn on_processed(self: Arc<Self>) {
        if let Some(Self(confirmed)) = Arc::into_inner(self) {
            let _ = confirmed.send(());
        }
    }
}

impl SessionBackups {
    /// Creates the empty state, and begins to listen for `COPIES_LOST` notices from backup nodes.
    pub fn new(
        cluster: &Arc<Cluster>,
        sessions: &Arc<SessionRegistry>,
        header: Bytes,
    ) -> Arc<Self> {
        let backups = Arc::new(Self {
            cluster: Arc::clone(cluster),
            sessions: Arc::clone(sessions),
            header,
            links: RwLock::default(),
            last_epoch: AtomicU64::new(0),
            refilling: Mutex::new(()),
            copies: MirrorCopies::default(),
        });
        cluster.serve(COPIES_LOST, &backups, |backups, epoch, reply| {
            let link = working_link(&backups.links.read(), reply.from());
            link.iter().filter(|link| link.epoch() == epoch).for_each(|link| link.fail());
        });
        backups
    }

    /// Begins a copy of a resumable session, unless it has one or no other node can keep it.
    pub fn fill(self: &Arc<Self>, session: &BoundSession) {
        if session.mirror().is_some() {
            self.fork_if_silent(session);
            begin_copy(session, self.link_for(session));
        }
    }

    /// Calls [`Self::fill`], and waits until the copy exists. Call this for a successor before it takes the
    /// stream from another node.
    pub async fn fill_ahead(self: &Arc<Self>, session: &BoundSession) {
        self.fill(session);
        if let Some(mirror) = session.mirror() {
            mirror.wait_for_copy().await;
        }
    }

    /// Checks that the backup node still answers, and replaces it if not. Call this before a handover. A
    /// silent backup node might adopt the session, and a successor on another node would not know that.
    pub async fn check_backup(self: &Arc<Self>, session: &BoundSession) {
        let Some(mirror) = session.mirror() else { return };
        mirror.wait_for_answer().await;
        if !mirror.has_backup()
            && let Some(node) = mirror.last_backup_node()
        {
            self.cluster.barrier_with(node).await;
            self.fill(session);
        }
    }

    /// Like [`Self::fill`], for the successor of this node's session `former`. The successor gets the same
    /// backup node, which keeps the copy of `former` until the new copy is complete.
    pub fn fill_behind(self: &Arc<Self>, session: &BoundSession, former: SessionNumber) {
        match self.sessions.local(former).and_then(|former| former.mirror()?.backup_node()) {
            Some(node) => begin_copy(session, Some(self.link_to(node))),
            None => self.fill(session),
        }
    }

    /// Ends `token` as forwarded, but only once the backup nodes have all stanzas that are queued so far.
    pub fn forward_when_mirrored(&self, token: DeliveryToken) {
        if token.duty().is_none() {
            return token.forwarded();
        }
        let held = token.into_held();
        self.links.read().iter().for_each(|link| link.hold(&held));
    }

    /// Waits until the backup nodes have all steps so far, but no longer than `COPY_TIME_MAX`.
    pub async fn wait_until_mirrored(&self) {
        let (on_mirrored, mirrored) = oneshot::channel::<()>();
        let held: Held = Arc::new(on_mirrored);
        self.links.read().iter().for_each(|link| link.hold(&held));
        drop(held);
        let _ = timeout(COPY_TIME_MAX, mirrored).await;
    }

    /// Applies a batch of steps from the node `from` to the copies of that node's sessions.
    pub fn receive(&self, from: NodeId, batch: &[u8]) {
        if let Err(BrokenStream { epoch }) = self.copies.receive(from, batch) {
            debug!(%from, "the copies of a node's sessions are outdated");
            self.cluster.send_notice(COPIES_LOST, from, &epoch);
        }
    }

    /// Finds new backup nodes for the sessions whose backup node is lost, or is in the wrong zone.
    pub fn members_changed(self: &Arc<Self>, members: &ClusterMembers) {
        let mut links = self.links.read().clone();
        links.retain(|link| !link.has_failed());
        links.iter().filter(|link| !members.contains(link.to())).for_each(|link| link.fail());
        for node in links.iter().map(|link| link.to()) {
            if members.contains(node) && members.needs_other_zone(&[members.me(), node]) {
                self.begin_anew(node);
            }
        }
        spawn(Arc::clone(self).refill());
    }

    /// Makes `node` delete its copies of this node's sessions, and copies the sessions again. Call this when
    /// the two nodes meet again after a loss.
    pub fn begin_anew(self: &Arc<Self>, node: NodeId) {
        let former = working_link(&self.links.read(), node);
        former.iter().for_each(|link| link.fail());
        // a dummy change, which makes the link send its first batch; no session has the number 0
        self.link_to(node).push(0, CopyChange::End, Bytes::new());
    }

    /// Whether sessions are getting new copies.
    pub fn is_filling(&self) -> bool {
        self.refilling.try_lock().is_err()
    }

    /// Whether all changes of this node's sessions have reached their backup nodes.
    pub fn is_idle(&self) -> bool {
        self.links.read().iter().all(|link| link.is_idle())
    }

    fn link_for(self: &Arc<Self>, session: &BoundSession) -> Option<Arc<BackupLink>> {
        let members = self.cluster.members();
        let account = session.jid.as_jid().bare_str();
        let node = members.backup_node(account.as_bytes(), members.me())?;
        Some(self.link_to(node))
    }

    fn link_to(self: &Arc<Self>, node: NodeId) -> Arc<BackupLink> {
        if let Some(link) = working_link(&self.links.read(), node) {
            return link;
        }
        let mut links = self.links.write();
        if let Some(link) = working_link(&links, node) {
            return link;
        }
        let link = BackupLink::new(node, self.last_epoch.fetch_add(1, Ordering::Relaxed) + 1);
        links.push(Arc::clone(&link));
        spawn(Arc::clone(self).run_link(Arc::clone(&link)));
        link
    }

    async fn run_link(self: Arc<Self>, link: Arc<BackupLink>) {
        let mut pace = Pace::default();
        let session_of = |number: SessionNumber| self.sessions.local_or_handing_over(number);
        while !link.has_failed() {
            link.due().await;
            match pace.pause() {
                // yield, because the task that has woken this one might add more changes to the batch
                Duration::ZERO => yield_now().await,
                pause => sleep(pause).await,
            }
            while let Some(number) = link.next_behind() {
                let mirror = session_of(number).and_then(|one| one.mirror().cloned());
                if !mirror.is_some_and(|mirror| mirror.copy_anew(&link)) {
                    link.push(number, CopyChange::End, Bytes::new());
                }
            }
            let postponed = link.take_postponed();
            let touched = link.take_touched().into_iter();
            for_each_caught(touched.filter_map(session_of), |session| {
                if let Some(mirror) = session.mirror() {
                    mirror.catch_up(|| {
                        Some((
                            SessionDescription::of(&session)?.encode()?,
                            !session.stream.is_being_adopted(),
                        ))
                    });
                }
            });
            link.note_caught_up();
            for held in postponed {
                link.hold(&held);
            }
            while let Some((number, batch)) = link.next_batch(&self.header) {
                if let Some(state) = self.sessions.ahead_of_copies.get() {
                    state.send_ahead(&self.cluster);
                }
                let (observer, confirmed) = oneshot::channel();
                let token = EnvelopeToken::of(BatchObserver(observer));
                self.cluster.deliver_with_token(link.to(), batch, token);
                let link = Arc::clone(&link);
                spawn(async move {
                    match confirmed.await {
                        Ok(()) => link.confirm(number),
                        Err(_) => link.fail(),
                    }
                });
            }
        }
        // The link has failed. Wait until its node answers or is lost, so that `refill` can tell whether the
        // node is silent. Then give the sessions new links.
        self.cluster.barrier_with(link.to()).await;
        Arc::clone(&self).refill().await;
        self.close_link(&link);
    }

    /// Closes a failed link. It may still hold delivery tokens and guards, whose stanzas need a copy. They
    /// move to the other links, and wait there for the new copies. Without another link, they end at once.
    fn close_link(&self, link: &Arc<BackupLink>) {
        let mut links = self.links.write();
        links.retain(|other| !Arc::ptr_eq(other, link));
        let held: Held = Arc::new(link.close());
        links.iter().for_each(|other| other.postpone(&held));
        // unlock before `held` is dropped: that can end tokens, and so run the code that waits for them
        drop(links);
    }

    /// If the session's backup node has fallen silent, records a fork and queues the marker for the client.
    /// Call this before a new copy begins, because the session can then acknowledge stanzas again.
    fn fork_if_silent(&self, session: &BoundSession) {
        let Some(mirror) = session.mirror().filter(|mirror| !mirror.has_backup()) else { return };
        let former = mirror.last_backup_node();
        let members = self.cluster.members();
        if let Some(former) = former.filter(|former| members.is_silent(*former)) {
            // Remember which node might adopt the session. If an earlier backup node is still silent and has
            // caused a fork, keep that node: `former` might have fallen silent before it got a copy.
            if session.stream.facts(|facts| facts.fork).flatten().is_none()
                || mirror.silent_backup_node().is_none_or(|first| !members.is_silent(first))
            {
                mirror.note_silent_backup(former);
            }
            // queue the marker; this fails only if the session is ending
            let _ = session.write_missed(ping(session, MARKER_ID), None);
            let (acknowledged, queued) =
                mirror.copy(|copy| (copy.acknowledged, copy.ready.len() as u32));
            let (marker, is_asleep) = (acknowledged.wrapping_add(queued), session.is_asleep());
            // Record the server's count at the start of the fork. If the client can still resume at the
            // silent node of an earlier fork, keep the lower count of that fork.
            if session.stream.facts(|facts| facts.open_fork(acknowledged)).flatten().is_none() {
                mirror.client_tokens.note_fork();
            }
            session.stream.apply(StreamEvent::Fork { acknowledged, marker, is_asleep });
        }
    }

    /// Gives a backup node to each session that lacks one. The future is boxed because it is recursive: it
    /// can start the task of a link to a backup node, which calls this function when the link fails.
    fn refill(self: Arc<Self>) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let _turn = self.refilling.lock().await;
            for session in self.sessions.all_local_or_handing_over() {
                consume_budget().await;
                if session.mirror().is_none_or(|mirror| mirror.has_backup()) {
                    continue;
                }
                let link = self.link_for(&session);
                while link.as_ref().is_some_and(|link| link.is_busy()) {
                    sleep(BEAT).await;
                }
                self.fork_if_silent(&session);
                begin_copy(&session, link);
            }
        })
    }
}

fn working_link(links: &[Arc<BackupLink>], node: NodeId) -> Option<Arc<BackupLink>> {
    links.iter().find(|link| link.to() == node && !link.has_failed()).cloned()
}

fn begin_copy(session: &BoundSession, link: Option<Arc<BackupLink>>) {
    let Some(mirror) = session.mirror() else { return };
    if link.is_some() && !mirror.has_backup() {
        session.stream.apply(StreamEvent::Copy);
    }
    mirror.fill(link);
}

/// A ping (XEP-0199) from the server to the client of `session`.
pub fn ping(session: &BoundSession, id: &str) -> OutboxItem<DeliveryToken> {
    let (from, to) = (Jid::parse(session.jid.domain()).ok(), session.jid.as_jid().clone());
    let payload = format!("<ping xmlns='{PING}'/>").into();
    let iq = Stanza::new(Kind::Iq(IqType::Get), from, Some(to), payload);
    OutboxItem::from(Stanza { id: Some(id.into()), ..iq }.write())
}

/// Whether `stanza` is such a [`ping`]. It has a meaning only in the stream for which it was made.
pub fn is_ping_of_stream(stanza: &Stanza) -> bool {
    stanza.kind.is_request()
        && stanza.child.as_ref().is_some_and(|child| &*child.ns == PING)
        && (stanza.from.iter().zip(&stanza.to)).any(|(from, to)| from.as_str() == to.domain())
}
