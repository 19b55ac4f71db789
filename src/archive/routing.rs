//! Routes messages through the archives of their sender and their recipient. Each account has one
//! home node, which makes all changes to its archive, so that the archive has a single order. A
//! message passes through the home nodes of both accounts. Each node adds the message to its
//! account's archive and assigns an id. The recipient's home node then delivers the message, and
//! the sender's home node sends copies to the sender's other sessions. Delivery does not wait for a
//! disk. While a message is on its way by the recipient's home node, other stanzas between the same
//! addresses take that way too, so that they do not overtake it.
//!
//! A home node acknowledges a message only when another node has it on disk too. If the home node
//! dies before that, the node where the message entered the cluster resends it to the new home
//! node. A resent message may already be in the archive. The sending client gets its
//! acknowledgement once the message is on the disks of both archives (`stored_notices`).
//!
//! A message gets its place only when the earlier ones of its sender have theirs. So each node on its way
//! passes on a sender's messages in the order in which it has got them:
//!
//! - The node where they enter sends them to one home node at a time (`transfers`).
//! - At the home node, they wait behind one that is searched for in the archive (`retries`). If the
//!   role moves meanwhile, they all follow it.
//! - A client that resumes sends all of them again from the first unacknowledged one, and the first copy
//!   of each stays.

use std::collections::{HashMap, HashSet};
use std::mem::take;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dashmap::DashMap;
use jabiru_accounts::guests::is_guest;
use jabiru_cluster::node::NodeId;
use jabiru_router::archive::chat_retraction::Retraction;
use jabiru_router::archive::content::{is_archivable, is_conversation};
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::outline::is_reading;
use jabiru_router::archive::routing::ArchiveRouting;
use jabiru_router::archive::stanza_id::{ForgedStanzaId, with_stanza_id, without_forged_ids};
use jabiru_router::dispatch::HOPS_MAX;
use jabiru_router::envelope::{ArchiveParty, EnvelopeCommand, EnvelopeHeader};
use jabiru_router::erasure::Scope;
use jabiru_router::extension::reach::Way;
use jabiru_router::route_context::RouteContext;
use jabiru_router::{RoutePlan, Router};
use jabiru_session_manager::archive_ids::ArchiveIdSender;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty, TokenWatch, Transit};
use jabiru_util::account_queues::{AccountQueueFull, JobOrder};
use jabiru_util::flow_order::{FlowGuard, FlowOrder, FlowWaiter};
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, warn};
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::Kind;
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::id_notices::IdNotices;
use crate::metrics;
use crate::store::retractions::Retractions;
use crate::store::{ArchiveStore, ArchivedConversation, MessageOrigin, Tail};
use crate::stored_notices::StoredNotices;

/// Limit for one account's queue of resent messages. They wait there while this node checks whether
/// they are already archived. Further messages are refused. This is an unmeasured default, chosen
/// to exceed the number of messages in flight to one archive when a node is lost.
const ARCHIVE_RETRIES_MAX: usize = 10_000;

/// Maximum time that a message is held back after its account's home node has changed. The wait
/// keeps the order, because earlier messages may still be on their way to the former home node. At
/// the limit, the message is sent to the new home node anyway.
///
/// This is an unmeasured default, chosen to be far longer than it takes to detect a lost node and
/// resend its messages.
const WAIT_TIME_MAX: Duration = Duration::from_secs(5);

/// How many messages of one account are held back in that way. Further ones are refused. The limit
/// for short ones is above what the default rate limit lets a client send in [`WAIT_TIME_MAX`].
const HELD_SHORT_MAX: usize = 10_000;
const HELD_LONG_MAX: usize = 1_000;
const SHORT_BYTES_MAX: usize = 8 << 10;

/// How long a node that is not the home node searches an archive for resent messages, before it passes
/// them on. Its disk may hang, and later messages wait only for [`WAIT_TIME_MAX`]. This is an unmeasured
/// default.
const LOOKUP_TIME: Duration = Duration::from_millis(500);

/// How long the home node searches. Its role moves much earlier if another disk answers. As in a round of
/// catching up, a disk that is silent for so long must not stop all chat.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(30);

/// The pause after which messages that were passed on are looked at again.
const PASS_ON_PAUSE: Duration = Duration::from_millis(20);

type WaitingMessage = (Stanza, ArchiveParty, RouteContext);

/// The messages that were sent again to one account's archive, which may already contain them, and the
/// later ones of their senders.
#[derive(Debug, Default)]
struct ArchiveRetries {
    /// The messages that wait for the next search of the archive.
    waiting: Vec<WaitingMessage>,
    /// The senders of the waiting messages, and of those that are being searched for.
    senders: HashSet<Option<Jid>>,
    /// The messages that were sent on to another home node, and have not come back. Later ones follow them.
    passed_on: HashSet<Option<DedupId>>,
    /// Number of the messages at the front of `waiting` that have come back from that node.
    returned_count: usize,
}

impl ArchiveRetries {
    fn add(&mut self, message: WaitingMessage) {
        self.senders.insert(message.0.from.clone());
        if self.passed_on.remove(&message.2.dedup_id) {
            self.waiting.insert(self.returned_count, message);
            self.returned_count += 1;
        } else {
            self.waiting.push(message);
        }
    }

    fn take(&mut self) -> Vec<WaitingMessage> {
        self.returned_count = 0;
        take(&mut self.waiting)
    }
}

/// A message for the archive of one account, at that account's home node.
struct Arrival<'a> {
    conversation: ArchivedConversation<'a>,
    party: ArchiveParty,
    message: Stanza,
    context: RouteContext,
    /// The id under which the archive has the message already.
    known: Option<ArchiveId>,
}

/// A message that retracts an earlier one. `token` keeps its sender waiting until the retraction is stored.
struct PendingRetraction {
    retraction: Retraction,
    message: Stanza,
    token: DeliveryToken,
}

/// What is to be delivered after an archive has decided about a message.
struct Delivery<'a> {
    /// The message, with its `<stanza-id/>` if it is archived.
    message: Stanza,
    receivers: Receivers<'a>,
    context: RouteContext,
    id: Option<ArchiveId>,
}

#[expect(clippy::large_enum_variant, reason = "it is only on the stack, and mostly the large one")]
enum Receivers<'a> {
    /// The recipient with this address. The plan may also be an error for the sender.
    Recipient(Jid, RoutePlan<'a>),
    /// The sender's other sessions, which get carbon copies.
    SendersSessions,
    /// A chat room has delivered the message already.
    None,
}

impl Delivery<'_> {
    /// Delivers the message, and returns its id in the archive.
    fn send(self, router: &Router) -> Option<ArchiveId> {
        let Self { message, receivers, mut context, id } = self;
        match receivers {
            Receivers::Recipient(to, plan) => {
                if is_only_here(router, &context) {
                    context.dedup_id = None;
                }
                context.is_first = true;
                router.deliver_by_plan(plan, message, &to, context);
            }
            Receivers::SendersSessions => {
                router.copy_to_senders_sessions(&message, context.dedup_id, &context);
                context.token.delivered();
            }
            Receivers::None => context.token.delivered(),
        }
        id
    }
}

/// Whether sessions need not remember the deduplication id of a message: only this node has ever had the
/// message, its token has the id too, and its client cannot send it again.
fn is_only_here(router: &Router, context: &RouteContext) -> bool {
    let Some(Duty::RecipientArchive(_, sender)) = context.token.duty() else { return false };
    !context.is_repeated
        && matches!(sender.duty(), Some(Duty::Client(client)) if !client.may_be_repeated())
        && context.token.dedup_id() == context.dedup_id
        && router.catch_up.is_needless()
}

/// Routes messages to the archives of accounts. It tracks the messages that are on their way to
/// home nodes, and checks whether resent messages are already archived.
#[derive(Debug)]
pub(super) struct ArchiveRouter {
    this: Weak<Self>,
    store: Arc<ArchiveStore>,
    /// For each account, the node to which its messages are in flight. Keeps the messages in order
    /// when the account's home node changes.
    ///
    /// After a change, new messages wait until the earlier messages have reached the former home
    /// node. If that node has died, the earlier messages are first resent to the new home node.
    transfers: Arc<FlowOrder<BareJid, NodeId>>,
    /// For each account, the resent messages that this node has received. They wait here until this
    /// node checks whether they are already archived.
    retries: DashMap<Box<str>, ArchiveRetries>,
    /// The size of `retries`, which each message looks at.
    retrying_count: AtomicUsize,
    notices: Arc<StoredNotices>,
    id_notices: Arc<IdNotices>,
    retractions: Arc<Retractions>,
}

fn queue_full() -> StanzaError {
    StanzaCondition::ResourceConstraint.into()
}

/// The ids under which an account's archive has the `repeated` messages, by their deduplication ids.
async fn look_up(
    router: &Router,
    store: &Arc<ArchiveStore>,
    account: &BareJid,
    mut repeated: Vec<(DedupId, Stanza)>,
) -> HashMap<DedupId, ArchiveId> {
    if repeated.is_empty() {
        return HashMap::new();
    }
    let dedup_ids: Vec<DedupId> = repeated.iter().map(|(dedup_id, _)| *dedup_id).collect();
    let mut ids = HashMap::new();
    let search = async {
        router.flush_after_loss().await;
        ids = Arc::clone(store).recent_ids(account).await;
        repeated.retain(|(id, stanza)| is_conversation(stanza.kind) && !ids.contains_key(id));
        ids.extend(store.find_originals(account, repeated).await);
    };
    if timeout(LOOKUP_TIME_MAX, search).await.is_err() {
        warn!(%account, "an archive does not answer: messages may be archived twice; check the disks");
    }
    let has_later_sessions = dedup_ids
        .iter()
        .filter_map(|dedup_id| ids.get(dedup_id))
        .any(|id| !router.sessions_since(account, *id).is_empty());
    if has_later_sessions {
        router.modules.cluster.barrier().await;
    }
    ids
}

/// Waits for [`LOOKUP_TIME`], and then until another node is the account's home node.
async fn wait_for_other_home(router: &Router, account: &BareJid) -> NodeId {
    loop {
        sleep(LOOKUP_TIME).await;
        let home = router.home_node_of(account);
        if home != router.me() {
            return home;
        }
    }
}

impl ArchiveRouting for ArchiveRouter {
    /// Sends a message to its sender's archive if both of these conditions hold:
    /// - The message's type is `chat` or `normal`.
    /// - The message is not addressed to the sender's own account.
    ///
    /// Returns whether the message was sent.
    fn archive_for_sender(
        &self,
        router: &Router,
        stanza: &Stanza,
        context: &RouteContext,
        archive_id: Option<ArchiveIdSender>,
    ) -> bool {
        let is_to_oneself = ArchiveParty::Sender
            .account_and_contact(stanza)
            .is_none_or(|(account, to)| account == to.bare());
        if is_to_oneself || !is_conversation(stanza.kind) {
            return false;
        }
        let (token, is_repeated) = (context.token.share(), context.is_repeated);
        let context = RouteContext { token, is_repeated, archive_id, ..RouteContext::default() };
        self.send_to_archive_in_order(router, stanza.clone(), ArchiveParty::Sender, context);
        true
    }

    fn route_via_archive(&self, router: &Router, stanza: Stanza, to: &Jid, context: RouteContext) {
        if is_conversation(stanza.kind) {
            return self.send_to_archive_in_order(router, stanza, ArchiveParty::Recipient, context);
        }
        let checked = match stanza.kind {
            Kind::Message(_) => without_forged_ids(stanza, &to.bare()),
            Kind::Presence(_) | Kind::Iq(_) => Ok(stanza),
        };
        match checked {
            Ok(stanza) if router.order.must_follow_detour(&stanza) => {
                self.send_to_archive_in_order(router, stanza, ArchiveParty::Recipient, context);
            }
            Ok(stanza) => router.plan_and_deliver(stanza, to, context),
            Err(ForgedStanzaId(stanza)) => {
                router.return_to_sender(&stanza, context, StanzaCondition::NotAcceptable.into());
            }
        }
    }

    fn archive_room_message(&self, router: &Router, stanza: &Stanza, context: RouteContext) {
        let is_recipient_local =
            stanza.to.as_ref().is_some_and(|to| router.modules.serves(to.domain()));
        if is_recipient_local
            && is_conversation(stanza.kind)
            && router.modules.may_reach(Way::ToAccount(stanza)).is_pass()
        {
            self.send_to_archive_in_order(
                router,
                stanza.clone(),
                ArchiveParty::RoomReader,
                context,
            );
        } else {
            context.token.returned();
        }
    }

    /// Archives and delivers a message. For a resent message, first checks whether the archive
    /// already contains it.
    fn archive_on_this_node(
        &self,
        router: &Router,
        stanza: Stanza,
        party: ArchiveParty,
        context: RouteContext,
    ) {
        if !context.is_repeated && !self.has_retries() {
            return self.archive_and_deliver(router, stanza, party, context, None);
        }
        let Some((account, _)) = party.account_and_contact(&stanza) else {
            return context.token.returned();
        };
        let queue = if context.is_repeated {
            Some(self.retries.entry(account.as_str().into()).or_insert_with(|| {
                self.retrying_count.fetch_add(1, Ordering::SeqCst);
                ArchiveRetries::default()
            }))
        } else {
            self.retries.get_mut(account.as_str()).filter(|it| it.senders.contains(&stanza.from))
        };
        let Some(mut retries) = queue else {
            return self.archive_and_deliver(router, stanza, party, context, None);
        };
        let refused = match retries.waiting.len() {
            ARCHIVE_RETRIES_MAX.. => {
                drop(retries);
                Some((stanza, context))
            }
            waiting_count => {
                retries.add((stanza, party, context));
                drop(retries);
                if waiting_count == 0 {
                    self.process_archive_retries(router, account);
                }
                None
            }
        };
        if let Some((stanza, context)) = refused {
            self.refuse_archive(router, &stanza, party, context, queue_full());
        }
    }

    fn resend_to_archive(
        &self,
        router: &Router,
        stanza: Stanza,
        party: ArchiveParty,
        context: RouteContext,
    ) {
        let Some((account, _)) = party.account_and_contact(&stanza) else {
            return context.token.returned();
        };
        // the lost home node may be back before this message is handled
        self.transfers.divert(&account);
        let home = router.home_node_of(&account);
        self.send_to_archive(router, stanza, party, context, home);
    }
}

impl ArchiveRouter {
    pub(super) fn new(
        store: Arc<ArchiveStore>,
        notices: Arc<StoredNotices>,
        id_notices: Arc<IdNotices>,
        retractions: Arc<Retractions>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            store,
            transfers: Arc::default(),
            retries: DashMap::new(),
            retrying_count: AtomicUsize::new(0),
            notices,
            id_notices,
            retractions,
        })
    }

    /// Sends a message for archiving to the home node of `party` (the sender or the recipient). The
    /// message does not overtake earlier messages for the same archive.
    fn send_to_archive_in_order(
        &self,
        router: &Router,
        stanza: Stanza,
        party: ArchiveParty,
        mut context: RouteContext,
    ) {
        let Some((account, _)) = party.account_and_contact(&stanza) else {
            return context.token.returned();
        };
        context.dedup_id = match (context.token.dedup_id(), party) {
            // a request has its id from its stream, and the answer of a component from its request
            _ if (stanza.kind.is_request() || stanza.kind.is_answer())
                && context.dedup_id.is_some() =>
            {
                context.dedup_id
            }
            (_, ArchiveParty::RoomReader) if context.dedup_id.is_some() => context.dedup_id,
            (None, _) => Some(DedupId::random()),
            (dedup_id, ArchiveParty::Recipient) => dedup_id,
            // each archive has its own deduplication id for the message
            (Some(id), ArchiveParty::Sender | ArchiveParty::RoomReader) => {
                Some(id.in_other_archive())
            }
        };
        let home = router.home_node_of(&account);
        let transfer = self.transfers.begin(&account, home);
        let is_delivered_at_once =
            home == router.me() && transfer.is_ok() && !context.is_repeated && !self.has_retries();
        if party == ArchiveParty::Recipient && !is_delivered_at_once {
            if transfer.is_err() {
                context.token = router.recoverable_token(&stanza, context.token);
            }
            context.token = router.order.begin_detour(&stanza, context.token);
            context.transit = Transit::default();
        }
        context.token.expect_archive();
        match transfer {
            Ok(transfer) => {
                self.start_archive_transfer(router, stanza, party, context, home, transfer)
            }
            Err(waiter) => {
                self.wait_for_former_home_node(router, account, stanza, party, context, waiter)
            }
        }
    }

    /// Queues a message whose account has a new home node. The message is sent there when the
    /// former home node has handled all earlier messages.
    fn wait_for_former_home_node(
        &self,
        router: &Router,
        account: BareJid,
        stanza: Stanza,
        party: ArchiveParty,
        context: RouteContext,
        waiter: FlowWaiter<BareJid, NodeId>,
    ) {
        let Some(this) = self.this.upgrade() else { return };
        let shared = router.shared();
        let queue = format!("archive {account}");
        let context = RouteContext {
            token: context.token.with_queue_duty(router.recovery(), &stanza),
            ..context
        };
        let is_short = stanza.write().len() <= SHORT_BYTES_MAX;
        let held_max = if is_short { HELD_SHORT_MAX } else { HELD_LONG_MAX };
        let queued = router.account_queues.push_within(
            &queue,
            (JobOrder::default(), held_max),
            (stanza, context),
            |(stanza, context)| async move {
                let router = shared;
                let home = || router.home_node_of(&account);
                let (home, transfer) = waiter.wait(WAIT_TIME_MAX, home).await;
                this.start_archive_transfer(&router, stanza, party, context, home, transfer);
                drop(waiter);
            },
        );
        if let Err(AccountQueueFull((stanza, context))) = queued {
            self.refuse_archive(router, &stanza, party, context, queue_full());
        }
    }

    /// Handles a message that cannot be archived because of `error`. The outcome depends on
    /// whose archive it is (`party`):
    /// - `Recipient`: the message is not delivered, and its sender gets an error.
    /// - `Sender`: the message is delivered, but is missing from the sender's archive, and its
    ///   sender gets an error.
    /// - `RoomReader`: a chat room has delivered the message to a user, but it is missing from that
    ///   user's own archive.
    fn refuse_archive(
        &self,
        router: &Router,
        stanza: &Stanza,
        party: ArchiveParty,
        context: RouteContext,
        error: StanzaError,
    ) {
        match party {
            ArchiveParty::Recipient => router.return_to_sender(stanza, context, error),
            _ if !is_archivable(stanza) => context.token.returned(),
            ArchiveParty::Sender => {
                metrics::ARCHIVE_REFUSED.add(1);
                let text = "the message may have been delivered, but is not in your archive";
                router.return_to_sender(stanza, context, error.with_text(text));
            }
            // the room would take an error for a sign that its occupant is gone
            ArchiveParty::RoomReader => {
                metrics::ARCHIVE_REFUSED.add(1);
                context.token.returned();
            }
        }
    }

    fn start_archive_transfer(
        &self,
        router: &Router,
        stanza: Stanza,
        party: ArchiveParty,
        mut context: RouteContext,
        home: NodeId,
        transfer: FlowGuard<BareJid, NodeId>,
    ) {
        // a room has told its occupant an id with the time of its own delivery
        if party != ArchiveParty::RoomReader {
            // after any wait, so that it is later than the places which a former home node has given
            context.time = router.modules.offline.next_sent_time();
        }
        let awaits_notice = home != router.me()
            && router.archive().is_on()
            && is_conversation(stanza.kind)
            && context.token.is_awaited();
        context.token = DeliveryToken::new(match party {
            ArchiveParty::Recipient => Duty::RecipientArchive(transfer, context.token),
            ArchiveParty::Sender | ArchiveParty::RoomReader => {
                Duty::SenderArchive(transfer, context.token)
            }
        });
        if let Some(sender) = context.archive_id.take()
            && let Some((account, _)) = party.account_and_contact(&stanza)
        {
            self.id_notices.expect(router, account, &context, sender);
        }
        if awaits_notice {
            self.notices.expect(context.dedup_id, &context.token);
        }
        self.send_to_archive(router, stanza, party, context, home);
    }

    fn send_to_archive(
        &self,
        router: &Router,
        stanza: Stanza,
        party: ArchiveParty,
        context: RouteContext,
        home: NodeId,
    ) {
        if home == router.me() || context.hops >= HOPS_MAX {
            return self.archive_on_this_node(
                router,
                stanza,
                party,
                RouteContext { hops: 0, ..context },
            );
        }
        let command = EnvelopeCommand::Archive {
            party,
            time: context.time,
            is_repeated: context.is_repeated,
        };
        let header = EnvelopeHeader { command, hops: context.hops + 1, dedup_id: context.dedup_id };
        router.send_envelope(home, header.pack_stanza(&stanza), context.token);
    }

    /// Archives and delivers the messages that nodes have resent for the archive of `account`. No
    /// message is archived twice.
    ///
    /// A resent message may already be in the archive: this node or a former home node may have
    /// added it without acknowledging it. So each message is first looked up by its deduplication
    /// id among the archive's recent messages, including those that are not on disk yet.
    fn process_archive_retries(&self, router: &Router, account: BareJid) {
        let Some(this) = self.this.upgrade() else { return };
        let shared = router.shared();
        let name = account.clone();
        // In the account's own queue, a change that waits for the store would hold up the chat.
        // Later jobs of that queue still follow the messages, unless it is full.
        let (on_handled, handled) = oneshot::channel::<()>();
        let _ = router.account_queues.push(name.as_str(), async move {
            let _ = handled.await;
        });
        let queued = router.account_queues.push(&format!("resent {name}"), async move {
            let router = shared;
            let retries = this.take_retries(&account);
            let repeated = retries.iter().filter(|(.., context)| context.is_repeated);
            let repeated: Vec<_> = repeated
                .filter_map(|(stanza, _, context)| Some((context.dedup_id?, stanza.clone())))
                .collect();
            let home = router.home_node_of(&account);
            let must_follow = home != router.me()
                && this.retries.get(account.as_str()).is_some_and(|it| !it.passed_on.is_empty());
            let found = tokio::select! {
                biased;
                () = std::future::ready(()), if must_follow => Err(home),
                known_ids = look_up(&router, &this.store, &account, repeated) => Ok(known_ids),
                home = wait_for_other_home(&router, &account) => Err(home),
            };
            let known_ids = match found {
                Ok(known_ids) => known_ids,
                Err(home) => {
                    drop(on_handled);
                    this.pass_on(&router, (&account, home), retries).await;
                    return this.end_retries(&account);
                }
            };
            let mut known_tokens = Vec::new();
            for (stanza, party, mut context) in retries {
                let known = context.dedup_id.and_then(|id| known_ids.get(&id).copied());
                if let Some(id) = known {
                    let notice = this.id_notices.prepare(&router, &context);
                    // sessions know a message from a former session by the id of the original
                    context.dedup_id = Some(id.dedup_id());
                    context.later_sessions = router.sessions_since(&account, id);
                    let mut token = this.notices.share_with_archive(&mut context);
                    if let Some(notice) = notice {
                        notice.note_id(id);
                        token = notice.until_stored(token);
                    }
                    known_tokens.push(token);
                }
                this.archive_and_deliver(&router, stanza, party, context, known);
            }
            this.end_retries(&account);
            drop(on_handled);
            if !known_tokens.is_empty() {
                // these messages must be on another node's disk too, but neither their delivery
                // nor later messages of the account wait for that
                spawn(async move {
                    router.archive().flush().await;
                    known_tokens.into_iter().for_each(DeliveryToken::returned);
                });
            }
        });
        if queued.is_err() {
            for (stanza, party, context) in self.take_retries(&name) {
                self.refuse_archive(router, &stanza, party, context, queue_full());
            }
            self.end_retries(&name);
        }
    }

    fn has_retries(&self) -> bool {
        self.retrying_count.load(Ordering::SeqCst) > 0
    }

    fn take_retries(&self, account: &BareJid) -> Vec<WaitingMessage> {
        let retries = self.retries.get_mut(account.as_str());
        retries.map(|mut retries| retries.take()).unwrap_or_default()
    }

    /// Called when the messages from [`Self::take_retries`] are archived, refused or sent on.
    fn end_retries(&self, account: &BareJid) {
        if self.retries.remove_if(account.as_str(), |_, it| it.waiting.is_empty()).is_some() {
            self.retrying_count.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// Sends messages to their new home node, and waits until that has handled them, or they are back.
    async fn pass_on(
        &self,
        router: &Router,
        (account, home): (&BareJid, NodeId),
        messages: Vec<WaitingMessage>,
    ) {
        if let Some(mut retries) = self.retries.get_mut(account.as_str()) {
            retries.passed_on = messages.iter().map(|(.., context)| context.dedup_id).collect();
        }
        let mut sent = Vec::new();
        for (stanza, party, context) in messages {
            if is_conversation(stanza.kind) {
                self.notices.expect(context.dedup_id, &context.token);
            }
            sent.push((context.dedup_id, context.token.watch()));
            self.send_to_archive(router, stanza, party, context, home);
        }
        let deadline = Instant::now() + WAIT_TIME_MAX;
        let is_under_way = |(id, watch): &(Option<DedupId>, TokenWatch)| {
            !watch.has_ended()
                && self.retries.get(account.as_str()).is_some_and(|it| it.passed_on.contains(id))
        };
        while sent.iter().any(is_under_way) && Instant::now() < deadline {
            sleep(PASS_ON_PAUSE).await;
        }
    }

    /// Adds a message to an account's archive, and then delivers the message. `party` says whose
    /// archive is meant, and what is delivered:
    /// - `Recipient`: the recipient's archive. The message goes to the recipient.
    /// - `Sender`: the sender's archive. Copies go to the sender's other sessions.
    /// - `RoomReader`: the archive of an account that has received the message as a private message
    ///   in a chat room. Nothing is sent, because the room has already delivered the message.
    ///
    /// For a message that is already archived, the caller passes the archive id as `known`. The
    /// message is then not added again.
    fn archive_and_deliver(
        &self,
        router: &Router,
        stanza: Stanza,
        party: ArchiveParty,
        mut context: RouteContext,
        known: Option<ArchiveId>,
    ) {
        let Some((account, contact)) = party.account_and_contact(&stanza) else {
            return context.token.returned();
        };
        if !is_conversation(stanza.kind) {
            // this stanza came here only to stay behind earlier messages
            let Some(to) = stanza.to.clone() else { return context.token.returned() };
            let context = RouteContext { is_first: true, ..context };
            return router.plan_and_deliver(stanza, &to, context);
        }
        let notice = if known.is_none() { self.id_notices.prepare(router, &context) } else { None };
        let stanza = match (without_forged_ids(stanza, &account), party) {
            (Ok(stanza), _) => stanza,
            (Err(ForgedStanzaId(stanza)), ArchiveParty::Recipient) => {
                let error = StanzaCondition::NotAcceptable.into();
                return router.return_to_sender(&stanza, context, error);
            }
            (Err(_), ArchiveParty::Sender | ArchiveParty::RoomReader) => {
                debug!(%account, "message not archived: it has a forged stanza id");
                return context.token.returned();
            }
        };
        if let Err(error) = router.archive().check_space(party != ArchiveParty::Recipient)
            && known.is_none()
            && is_archivable(&stanza)
        {
            return self.refuse_archive(router, &stanza, party, context, error);
        }
        let settings = match self.store.settings_if_on(&account) {
            Ok(settings) => settings,
            Err(error) => {
                warn!(%account, %error, "cannot read archiving preferences: the message is refused");
                return self.refuse_archive(router, &stanza, party, context, error.into());
            }
        };
        router.catch_up.note_work();
        // the archive's share of the delivery token
        let mut stored = if known.is_none() && self.store.is_on() {
            self.notices.share_with_archive(&mut context)
        } else {
            DeliveryToken::default()
        };
        let mut report = None;
        if party == ArchiveParty::Recipient && router.hooks.wants_archived_messages(&account) {
            let receipt = (Transit::delaying_ack(&context.token), context.receipt.clone());
            report = Some((stanza.clone(), Transit::of(receipt)));
        }
        let retraction = Retraction::read(&stanza, &account).map(|retraction| PendingRetraction {
            retraction,
            message: stanza.clone(),
            token: stored.share(),
        });
        if let Some(notice) = &notice {
            stored = notice.until_stored(stored);
        }
        if let Some(sender) = stanza.from.as_ref().filter(|_| party == ArchiveParty::Sender) {
            let reading = router.hooks.begin_reading(sender, &|| is_reading(&stanza));
            if !reading.is_empty() {
                stored = stored.with_transit(reading);
            }
        }

        let conversation =
            ArchivedConversation { account: &account, settings: &settings, with: &contact };
        let arrival = Arrival { conversation, party, message: stanza, context, known };
        let tail = self.store.tail_for_message(&account);
        // the lock covers the delivery too, so sessions get messages in the order of the archive
        let mut locked = tail.lock();
        let id = self.archive(router, &mut locked, arrival, &mut stored).send(router);
        drop(locked);
        stored.returned();

        if let Some((notice, id)) = notice.zip(id) {
            notice.note_id(id);
        }
        if let Some(retraction) = retraction {
            self.retract(router, &account, party, retraction, id);
        }
        if let Some(((message, receipt), id)) = report.zip(id) {
            let message = with_stanza_id(message, &account, id);
            router.hooks.report_archived_message(&account, &message, &receipt);
        }
    }

    /// Adds a message to an archive, unless its recipient cannot get it, and returns what is to be
    /// delivered. If the archive is offered the message, it takes the token `stored`.
    fn archive<'a>(
        &self,
        router: &'a Router,
        tail: &mut Tail,
        Arrival { conversation, party, mut message, context, known }: Arrival<'_>,
        stored: &mut DeliveryToken,
    ) -> Delivery<'a> {
        let receivers = match (party, &message.to) {
            (ArchiveParty::Recipient, Some(to)) => {
                Receivers::Recipient(to.clone(), router.plan(&message, to, &context))
            }
            (ArchiveParty::RoomReader, _) => Receivers::None,
            _ => Receivers::SendersSessions,
        };
        let account = conversation.account;
        let is_refused = matches!(&receivers, Receivers::Recipient(_, plan) if !plan.is_accepted());
        let id = if is_refused || is_guest(account.as_str()) {
            None
        } else if let Some(id) = known {
            tail.note_repetition(&message, id);
            Some(id)
        } else {
            let RouteContext { dedup_id, time: sent_micros, is_repeated, .. } = context;
            let dedup_id = dedup_id.unwrap_or_else(DedupId::random);
            let origin = MessageOrigin { dedup_id, sent_micros, is_repeated };
            self.store.archive_message(tail, conversation, &message, origin, take(stored))
        };
        if let Some(id) = id {
            if let Some(submission) = context.token.submission() {
                submission.note_archived(account, id.to_string());
            }
            message = with_stanza_id(message, account, id);
        }
        Delivery { message, receivers, context, id }
    }

    /// Starts to erase the text that a delivered retraction names. `id` is the id of the retraction
    /// itself, if the archive has taken it.
    fn retract(
        &self,
        router: &Router,
        account: &BareJid,
        party: ArchiveParty,
        PendingRetraction { retraction, message, token }: PendingRetraction,
        id: Option<ArchiveId>,
    ) {
        let Some(id) = id else {
            let erasure = router.erasures.of(account, Scope::Retracted(retraction));
            router.erasures.raise_later(erasure, Transit::delaying(&token));
            return token.returned();
        };
        if let Err(token) = self.retractions.add(router, account, (id, retraction), token) {
            let context = RouteContext { token, ..RouteContext::default() };
            self.refuse_archive(router, &message, party, context, queue_full());
        }
    }
}
