//! Delivers missed messages from an archive to the sessions of this node.
//!
//! A session has missed a message if it does not remember the message's deduplication id. While a node is
//! absent, each session therefore remembers up to 8,192 more ids. If it forgets one, the client gets that
//! message twice, with the same archive id.
//! If a client has missed more than `[c2s] outbox_bytes_max`, it gets the messages as fast as it reads. If
//! that takes over 30 s, or the client sleeps, its session ends with `reset`, and it reads the archive.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery::{self, DeliveryPlan};
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::description::Description;
use jabiru_session_manager::session::{BoundSession, DISCONNECTED, READS_ARCHIVE, SessionRef};
use jabiru_util::unix_time::now_millis;
use jabiru_util::{debug, info, warn};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{MAM, RESULT_SET};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{appended, room_history};
use crate::archive::id::ArchiveId;
use crate::archive::period::{Coverage, Period, PeriodMessage, PeriodPage};
use crate::archive::rooms::Sending;
use crate::domain_service::SubscribedRoom;
use crate::extension::reach::Way;
use crate::extension::{CopySide, Effect};
use crate::offline::with_delay;
use crate::{Router, delivery_candidate, room_events, session_ref};

/// Asks the home node of an account or a room for a page of its archive. `None` if the read fails.
pub(super) const READ: Service<(BareJid, Period), Option<ReadPage>> =
    Service::new(144, "messages of a period", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(45))
        .repeatable();

/// How long missed messages wait for the answers to a client's archive queries. After that, the client may
/// get a message twice: from the round and from its query. This is an unmeasured default.
const QUERY_TIME_MAX: Duration = Duration::from_secs(2);

/// Timeout for looking up the rooms to which the sessions' accounts are subscribed. An unmeasured default.
const SUBSCRIPTIONS_TIME_MAX: Duration = Duration::from_secs(2);

/// How long to wait before checking again whether a client has made space in its queue.
const QUEUE_PAUSE: Duration = Duration::from_millis(10);

/// After this many `QUEUE_PAUSE`s (30 s in all), a session is ended, because it delays the round.
const QUEUE_PAUSES_MAX: u32 = 3_000;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ReadPage {
    pub(super) page: PeriodPage,
    /// The full JIDs of the room's occupants, sorted. Empty for the archive of an account.
    pub(super) occupants: Vec<Jid>,
    /// Whether `page` may lack messages. Left out of the encoded answer if nothing is missing.
    #[serde(skip_serializing_if = "Coverage::is_whole", deserialize_with = "appended")]
    pub(super) coverage: Coverage,
}

/// A session that catches up.
#[derive(Debug)]
pub(super) struct Recipient {
    pub(super) session: Arc<BoundSession>,
    /// The session gets no message from before this time, in microseconds of cluster time.
    since: u64,
    /// When its client has logged in, in the same unit.
    login: u64,
    pause_count: AtomicU32,
    /// The rooms to which its account is subscribed, and in which the session is no occupant.
    pub(super) subscribed: Vec<SubscribedRoom>,
}

impl Recipient {
    pub(super) fn new(router: &Router, session: Arc<BoundSession>) -> Self {
        let age = now_millis().saturating_sub(session.login_millis());
        let login = router.modules.durable.cluster_time_millis().saturating_sub(age);
        let login = login.saturating_mul(1_000);
        // A client that queries its archive also gets missed messages from before its login, because its
        // queries may not have returned them.
        let since = if reads_archive(&session) { 0 } else { login };
        Self { session, since, login, pause_count: AtomicU32::new(0), subscribed: Vec::new() }
    }

    fn lacks(&self, owner: &BareJid, message: &PeriodMessage) -> bool {
        let known = self.session.dedup_window();
        message.micros >= self.since
            && !known.contains(message.dedup_id)
            && !known.contains(message.dedup_id.carbon())
            && !known.contains(message.dedup_id.fetched_from(owner.as_str().as_bytes()))
    }

    /// The round skips messages that the client has fetched by a query. This marks them as delivered too, so
    /// that the mailbox or another session's queue cannot bring them again, behind later messages.
    fn note_fetched(&self, owner: &BareJid, page: &PeriodPage) {
        let session = &self.session;
        for dedup_id in page.messages.iter().map(|message| message.dedup_id) {
            let fetched = dedup_id.fetched_from(owner.as_str().as_bytes());
            if session.known_id(dedup_id).is_none() && session.dedup_window().contains(fetched) {
                session.note_seen(dedup_id);
                session.note_seen(dedup_id.carbon());
            }
        }
    }

    /// Waits for the client's running archive queries if the session lacks messages from before its login.
    /// The queries may return those messages, and the round then need not send them.
    async fn wait_for_queries(&self, account: &BareJid, page: &PeriodPage) {
        if page.messages.iter().any(|one| one.micros < self.login && self.lacks(account, one)) {
            let _ = timeout(QUERY_TIME_MAX, self.session.wait_for_changes()).await;
        }
    }

    /// Returns the time from which the session gets missed messages of `room`. Usually that is 0: it gets
    /// all. It gets only those since its join in two cases: the client never queries archives; or the client
    /// joined without history, and already has a message that is newer than the oldest missed one.
    async fn due_since(&self, router: &Router, room: &BareJid, page: &PeriodPage) -> u64 {
        let oldest =
            page.messages.iter().filter(|one| self.lacks(room, one)).map(|one| one.micros).min();
        let Some(oldest) = oldest else { return 0 };
        let life = self.login..=router.modules.durable.cluster_time_micros();
        if !reads_archive(&self.session) {
            // the room's history may have brought any message from before the join, so these are left out
            return room_history::welcomed_at(&self.session, room.as_str(), life);
        }
        let entry = room_history::declined_until(&self.session, room.as_str(), life);
        let Some(entry) = entry.filter(|entry| oldest < *entry) else { return 0 };
        // looks for newer messages up to now, because the client may have joined after the period ended
        let request = (room.clone(), Period { first: oldest.max(self.login), last: u64::MAX });
        let Ok(Some(later)) = read_at_home(router, &request).await else { return entry };
        let has_later = later.page.rest.is_some()
            || later.page.messages.iter().any(|one| !self.lacks(room, one));
        if has_later { entry } else { 0 }
    }

    /// Waits until the client has read enough of its missed messages. If the client sleeps or takes too long,
    /// ends the session and returns `false`.
    async fn wait_for_space(&self, router: &Router) -> bool {
        let session = &self.session;
        let outbox = session.outbox();
        while outbox.len().saturating_sub(outbox.counted_bytes()) > outbox.bytes_max() {
            if session.row().flags & DISCONNECTED != 0
                || self.pause_count.fetch_add(1, Ordering::Relaxed) >= QUEUE_PAUSES_MAX
            {
                if router.adoption.absences.end(session) {
                    info!(jid = %session.jid, "ended a session that has missed more than its queue holds");
                }
                return false;
            }
            sleep(QUEUE_PAUSE).await;
        }
        true
    }

    /// Writes a missed message. It usually waits among the held-back messages, and is sorted in when the hold
    /// ends. It goes out at once if the caller sets `is_next`, or if the outbox is full.
    fn write(&self, router: &Router, message: &Stanza, dedup_id: DedupId, is_next: bool) {
        let session = &self.session;
        let bytes = message.write();
        let token = DeliveryToken::default();
        let token = router.offline.token_of_uncertain(session, &bytes, Some(dedup_id), token);
        let is_new = !session.dedup_window().contains(dedup_id);
        let item = OutboxItem::new(bytes.clone(), token);
        // a session that has ended or moved is skipped here; `Sweep::serve` notices that later
        let write = if is_next { BoundSession::write_ahead } else { BoundSession::write_archived };
        if !session.stream.is_handed_over() && write(session, item, Some(dedup_id)).is_ok() {
            // also notes the carbon copy's id, so that the message does not come again in its other form
            session.note_seen(dedup_id.carbon());
            if is_new && session.has_reported_queue() {
                router.hooks.report_messages_of_session(session, &[bytes]);
            }
        }
    }
}

pub(super) fn reads_archive(session: &BoundSession) -> bool {
    session.row().flags & READS_ARCHIVE != 0
}

/// A client that queries its account's archive for the messages after X already has X. If `request` is such a
/// query, returns the id under which the session notes that the client has fetched X.
pub(super) fn id_before_query(session: &BoundSession, request: &Stanza) -> Option<DedupId> {
    let elements = request.elements().ok()?;
    let query = elements.first().filter(|child| child.is("query", MAM))?;
    let after = query.find("set", RESULT_SET)?.find("after", RESULT_SET)?;
    let id: ArchiveId = after.own_text().parse().ok()?;
    Some(id.dedup_id().fetched_from(session.jid.as_jid().bare_str().as_bytes()))
}

fn is_room(router: &Router, jid: &Jid) -> bool {
    router.services().any(|service| service.has_rooms_at(jid.domain()))
}

/// The rooms whose archives may have messages for `session`.
pub(super) fn rooms_of(router: &Router, session: &BoundSession) -> Vec<BareJid> {
    let is_reader = reads_archive(session);
    let presence = session.sent_presence();
    let is_due = |to: &&Jid| is_room(router, to) && (is_reader || !presence.entering.contains(*to));
    let mut rooms: Vec<BareJid> =
        presence.directed_to.iter().filter(is_due).map(Jid::bare).collect();
    rooms.dedup();
    rooms
}

pub(super) async fn subscriptions(
    router: &Router,
    sessions: &[Arc<BoundSession>],
) -> HashMap<BareJid, Vec<SubscribedRoom>> {
    let accounts = Vec::from_iter(sessions.iter().map(|session| session.jid.as_jid().bare_str()));
    let mut by_account = HashMap::<_, Vec<_>>::new();
    let services = Vec::from_iter(router.services().filter(|_| !accounts.is_empty()));
    for service in services {
        let found = timeout(SUBSCRIPTIONS_TIME_MAX, service.subscribed_rooms(&accounts)).await;
        let Ok(Ok(found)) = found else {
            warn!("cannot read subscriptions to rooms: subscribers must query their archives");
            continue;
        };
        for one in found {
            by_account.entry(one.account.clone()).or_default().push(one);
        }
    }
    by_account
}

pub(super) fn serve(router: &Arc<Router>) {
    router.modules.cluster.serve_async(READ, router, |router, (owner, period)| async move {
        read(&router, &owner, period).await
    });
}

async fn read(router: &Router, owner: &BareJid, mut period: Period) -> Option<ReadPage> {
    let service = router.services().find(|service| service.has_rooms_at(owner.domain()));
    let (room_reader, mut occupants) = match service {
        Some(service) => {
            let (room_reader, occupants, merged_micros) = service.archive_readers(owner).await?;
            // extends the period: occupants missed messages until the two sides of the room were merged
            if merged_micros > period.last {
                period.last = merged_micros.saturating_add(Sending::WAIT_MICROS_MAX);
            }
            (Some(room_reader), occupants)
        }
        None => (None, Vec::new()),
    };
    let page = router.archive().read_period(owner, room_reader, period).await;
    let page =
        page.inspect_err(|error| debug!(%owner, %error, "cannot read missed messages")).ok()?;
    if page.messages.is_empty() {
        occupants.clear();
    }
    occupants.sort_unstable();
    Some(ReadPage { coverage: page.coverage, page, occupants })
}

/// Asks the home node for a page. Gives up if the home node changes: one whose disk hangs never answers.
async fn read_at_home(
    router: &Router,
    request: &(BareJid, Period),
) -> Result<Option<ReadPage>, CallError> {
    let cluster = &router.modules.cluster;
    let key = request.0.as_str();
    let mut members = cluster.watch_members();
    let home = members.borrow().home_node(key.as_bytes());
    tokio::select! {
        biased;
        answer = cluster.call_home(READ, key, request) => answer,
        _ = members.wait_for(|members| members.home_node(key.as_bytes()) != home) => Ok(None),
    }
}

/// Reads `period` from the archive of `owner`, and gives each recipient the messages that it lacks. Returns
/// how completely the archive was read: [`Coverage::Partial`] after a failure.
pub(super) async fn deliver(
    router: &Router,
    owner: &BareJid,
    period: Period,
    recipients: &[Arc<Recipient>],
) -> Coverage {
    let is_account = router.modules.serves(owner.domain());
    let mut rest = router.archive().is_on().then_some(period);
    let mut is_long = false;
    let mut overall = Coverage::Whole;
    while let Some(period) = rest {
        let request = (owner.clone(), period);
        let answer = read_at_home(router, &request).await.ok().flatten();
        let Some(ReadPage { page, occupants, coverage }) = answer else { return Coverage::Partial };
        overall = overall.least(coverage);
        is_long |= page.rest.is_some();
        for recipient in recipients {
            let session = &recipient.session;
            if is_account {
                recipient.wait_for_queries(owner, &page).await;
            } else if occupants.binary_search(session.jid.as_jid()).is_err() {
                continue;
            }
            let subscription = recipient.subscribed.iter().find(|one| one.room == *owner);
            let first = match subscription {
                Some(subscription) => subscription.since_micros.max(recipient.login),
                None if is_account => 0,
                None => recipient.due_since(router, owner, &page).await,
            };
            let is_due = |one: &PeriodMessage| one.micros >= first && recipient.lacks(owner, one);
            if !page.messages.iter().any(is_due) {
                continue;
            }
            match router.removal.close_if_revoked(session).await {
                Ok(false) => {}
                Ok(true) => continue,
                Err(_) => return Coverage::Partial,
            }
            // Missed messages normally wait among the held-back ones. If the outbox might overflow, those
            // that are older than every held-back message go out at once.
            let outbox = session.outbox();
            let ahead_until = if is_long || outbox.counted_bytes() > outbox.bytes_max() / 4 {
                session.holds().oldest_held_micros(owner.as_str()).unwrap_or(u64::MAX)
            } else {
                0
            };
            for missed in &page.messages {
                if !is_due(missed) || !recipient.wait_for_space(router).await {
                    continue;
                }
                let form = if is_account {
                    for_device(router, session, missed)
                } else if subscription.is_some() {
                    for_subscriber(router, session, owner, missed)
                } else {
                    for_occupant(router, session, owner, missed)
                };
                if let Some((message, dedup_id)) = form {
                    recipient.write(router, &message, dedup_id, missed.micros < ahead_until);
                }
            }
        }
        for recipient in recipients {
            recipient.note_fetched(owner, &page);
        }
        rest = page.rest;
    }
    overall
}

fn delayed(missed: &PeriodMessage, by: &str) -> Option<Stanza> {
    let message = Stanza::parse_bytes(missed.message.clone()).ok()?;
    let sent = UNIX_EPOCH.checked_add(Duration::from_micros(missed.micros))?;
    Stanza::parse_bytes(with_delay(&message, Some(missed.dedup_id), by, sent)).ok()
}

fn for_occupant(
    router: &Router,
    session: &BoundSession,
    room: &BareJid,
    missed: &PeriodMessage,
) -> Option<(Stanza, DedupId)> {
    let message =
        Stanza { to: Some(session.jid.as_jid().clone()), ..delayed(missed, room.as_str())? };
    // changes of the subject are left out, because the room itself sends its current subject
    let is_subject = Description::of(&message).sets_subject();
    (!is_subject && router.modules.may_reach(Way::ToAccount(&message)).is_pass())
        .then_some((message, missed.dedup_id))
}

fn for_subscriber(
    router: &Router,
    session: &BoundSession,
    room: &BareJid,
    missed: &PeriodMessage,
) -> Option<(Stanza, DedupId)> {
    let (message, dedup_id) = for_occupant(router, session, room, missed)?;
    let children = message.elements().ok()?;
    let id = room_events::stanza_id(&children, room)?;
    let event = room_events::event(room, "messages", id, &Stanza { to: None, ..message }.write());
    Some((room_events::for_session(&event, &session.jid.bare()), dedup_id))
}

/// Returns an archived message in the form that `session` would have got: original, carbon copy, or `None`.
fn for_device(
    router: &Router,
    session: &BoundSession,
    missed: &PeriodMessage,
) -> Option<(Stanza, DedupId)> {
    let mut message = delayed(missed, session.jid.domain())?;
    let to = message.to.clone()?;
    let own = SessionRef { owner: router.me(), number: session.number };
    let copy = |message: &Stanza, side: CopySide<'_>| {
        let copies = router.local_router.copies_for_sessions(message, side);
        copies.into_iter().find_map(|effect| match effect {
            Effect::Write(to, copy) if to.contains(&own) => Some((copy, missed.dedup_id.carbon())),
            _ => None,
        })
    };
    if to.bare_str() != session.jid.as_jid().bare_str() {
        return copy(&message, CopySide::Sent);
    }
    if !router.modules.may_reach(Way::ToAccount(&message)).is_pass() {
        return None;
    }
    if message.from.as_ref().is_some_and(|from| from.resource().is_some() && is_room(router, from))
    {
        return (to == *session.jid.as_jid()).then_some((message, missed.dedup_id));
    }
    let entries = router.modules.sessions.of(to.bare_str());
    let candidates: Vec<_> = entries.iter().map(delivery_candidate).collect();
    let is_chosen = match delivery::plan(message.kind, None, &candidates) {
        _ if to.resource().is_some() => to == *session.jid.as_jid(),
        DeliveryPlan::Sessions(indexes) => {
            indexes.iter().any(|index| entries.get(*index).map(session_ref) == Some(own))
        }
        _ => false,
    };
    if !is_chosen {
        return copy(&message, CopySide::Received(&entries, &[]));
    }
    router.local_router.clean_for_delivery(&mut message);
    Some((message, missed.dedup_id))
}
