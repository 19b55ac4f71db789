//! Tells clients when shared groups change. A shared group is defined by an administrator, and adds
//! contacts to rosters automatically. Clients first get roster pushes for the contacts that were
//! added or removed, and then the presence of these contacts. Each node does this for its own
//! sessions.
//!
//! An account queue runs the jobs of one account on this node one after the other, such as requests
//! for the roster.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use jabiru_accounts::contact::Contact;
use jabiru_accounts::roster_summary::RosterSummary;
use jabiru_accounts::shared_contacts::SharedContactView;
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_router::extension::{Modules, RouterHandle};
use jabiru_router::im::{presence, roster};
use jabiru_session_manager::session::{BoundSession, INTERESTED};
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::compact::CompactCollect;
use jabiru_util::supervision::{for_each_caught, spawn_critical};
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::PresenceType;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::shared_groups::SharedGroups;
use crate::shared_groups::announced::GroupUpdate;
use crate::shared_groups::snapshot::{ContactChange, GroupSnapshot};

/// After a write to the database, this node waits this long before it checks whether groups have
/// changed. All changes made during the pause are announced together.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

/// How often groups are checked while nothing is written to the database. These checks find changes
/// that involve no write, such as a new configuration.
const REST_INTERVAL: Duration = Duration::from_secs(1);

/// Answers once a node has sent its clients the roster pushes for the groups with a fingerprint.
///
/// A client should know a new contact before the presence of that contact arrives, which may come
/// from another node. A barrier cannot tell that, because each node finds the change in its own
/// store. The deadline is for a node that never has these groups, as after a reload on one node.
const PUSHED: Service<u64, ()> =
    Service::new(150, "roster pushes of shared groups", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(PUSHED_TIME_MAX);

/// How long a node waits for the roster pushes of the others. This is an unmeasured default.
const PUSHED_TIME_MAX: Duration = Duration::from_secs(2);

/// The time that the other nodes get for their roster pushes even if the groups change again.
/// This is an unmeasured default, chosen to be a few times [`CHECK_PAUSE`].
const PUSHED_TIME_MIN: Duration = Duration::from_millis(300);

/// Number of accounts that are sent their roster pushes in one batch. The next batch starts when
/// the account queues have sent all pushes of the current one.
const ACCOUNTS_AT_ONCE: usize = 32;
/// Maximum time to wait for the roster pushes of one batch of [`ACCOUNTS_AT_ONCE`] accounts. After
/// this time, the next batch starts anyway.
const QUEUES_TIME_MAX: Duration = Duration::from_secs(2);

/// After this many presence stanzas, a node pauses for [`PRESENCE_BATCH_PAUSE`]. This is an
/// unmeasured default. It limits each node to about 100,000 stanzas per second when a group with
/// thousands of members is created.
const PRESENCE_BATCH_MAX: usize = 10_000;
/// Pause after each `PRESENCE_BATCH_MAX` presence stanzas.
const PRESENCE_BATCH_PAUSE: Duration = Duration::from_millis(100);

/// Starts to tell clients of changes of shared groups.
pub(super) fn start(router: &Arc<dyn RouterHandle>) {
    let pushed = Arc::new(watch::Sender::new(0));
    router.modules().cluster.serve_async(PUSHED, &pushed, |pushed, wanted| async move {
        let mut pushed = pushed.subscribe();
        let _ = timeout(PUSHED_TIME_MAX, pushed.wait_for(|pushed| *pushed == wanted)).await;
    });
    spawn_critical("shared groups", announce_changes(Arc::clone(router), pushed));
}

/// Runs until the process ends. `pushed` gets the fingerprint of the groups for which this node has
/// sent the roster pushes.
async fn announce_changes(router: Arc<dyn RouterHandle>, pushed: Arc<watch::Sender<u64>>) {
    let groups = Arc::clone(SharedGroups::of(router.modules()));
    // no client is connected yet, so there is nothing to announce
    groups.announced().set_known_to_all(groups.snapshot());
    pushed.send_replace(groups.announced().known_to_all().fingerprint());
    let mut commits = groups.watch_commits();
    loop {
        tokio::select! {
            _ = commits.changed() => sleep(CHECK_PAUSE).await,
            () = aligned_sleep(REST_INTERVAL) => {}
        }
        commits.mark_unchanged();
        let before = groups.announced().known_to_all();
        if !groups.is_outdated(before.number()) {
            continue;
        }
        let reader = Arc::clone(&groups);
        let refreshed = spawn_blocking(move || reader.snapshot_with_accounts()).await;
        // an error means a panic, which has been logged, or the end of the process
        let Ok(now) = refreshed else { continue };
        if now.number() == before.number() {
            continue;
        }
        let update = Arc::new(GroupUpdate::new(before, Arc::clone(&now)));
        push_contacts(&router, &update).await;
        let fingerprint = now.fingerprint();
        pushed.send_replace(fingerprint);
        wait_for_other_pushes(router.modules(), now.number(), fingerprint).await;
        let sender = Arc::clone(&router);
        let _ = spawn_blocking(move || send_presence(&*sender, &update)).await;
        groups.announced().set_known_to_all(now);
    }
}

/// Waits until the other nodes have sent their roster pushes for the snapshot with this number and
/// fingerprint. Does not wait on if the groups change again: the others may skip this state.
async fn wait_for_other_pushes(modules: &Modules, number: u64, fingerprint: u64) {
    let answers = modules.cluster.call_all(PUSHED, &fingerprint);
    let next_change = async {
        sleep(PUSHED_TIME_MIN).await;
        while !SharedGroups::of(modules).is_outdated(number) {
            sleep(CHECK_PAUSE).await;
        }
    };
    tokio::select! {
        _ = answers => {}
        () = next_change => {}
    }
}

/// Sends roster pushes for a change of shared groups to the clients of this node. The pushes go
/// through the account queues, so that a client with a pending roster request gets the roster
/// before the push.
async fn push_contacts(router: &Arc<dyn RouterHandle>, update: &Arc<GroupUpdate>) {
    let sessions = router.modules().sessions.all_local();
    let interested = sessions.iter().filter(|session| session.row().flags & INTERESTED != 0);
    let accounts: BTreeSet<BareJid> = interested.map(|session| session.jid.bare()).collect_set();
    let accounts: Vec<BareJid> = accounts.into_iter().collect();
    for batch in accounts.chunks(ACCOUNTS_AT_ONCE) {
        let (done, mut all_done) = mpsc::channel::<()>(1);
        for account in batch {
            let (handle, name) = (Arc::clone(router), account.clone());
            let (update, done) = (Arc::clone(update), done.clone());
            let job = async move {
                push_account_contacts(&*handle, &name, &update);
                drop(done);
            };
            if !router.run_in_account_queue(account.as_str(), Box::pin(job)) {
                warn!(%account, "account queue is full; its clients are not told that a shared group has changed");
            }
        }
        drop(done);
        // the wait ends when all jobs have dropped their clone of `done`
        let _ = timeout(QUEUES_TIME_MAX, all_done.recv()).await;
    }
}

/// Sends roster pushes for the contacts that have changed because of shared groups. The pushes go
/// to the sessions that `account` has on this node.
fn push_account_contacts(router: &dyn RouterHandle, account: &BareJid, update: &GroupUpdate) {
    let modules = router.modules();
    for session in modules.sessions.local_sessions(account) {
        let diff = SharedGroups::of(modules).announced().roster_diff(update, session.number);
        let changed = diff.map(|diff| diff.contact_changes(account)).unwrap_or_default();
        if changed.is_empty() || session.row().flags & INTERESTED == 0 {
            continue;
        }
        match modules.contacts.all_own(account) {
            Ok(own) => push_changed_contacts(router, &session, changed, &own, &update.new),
            Err(error) => {
                warn!(%account, %error, "cannot read a roster; its clients are not told that a shared group has changed");
            }
        }
    }
}

/// Sends a session the roster pushes for a change of shared groups.
///
/// `changed` lists the affected contacts as the groups define them, before and after the change.
/// `own` lists the contacts that the account has stored itself. A contact's entries in these two
/// lists are merged into one roster item. No push is sent for an unchanged item.
fn push_changed_contacts(
    router: &dyn RouterHandle,
    session: &BoundSession,
    changed: Vec<(BareJid, ContactChange)>,
    own: &[Contact],
    groups: &Arc<GroupSnapshot>,
) {
    let account = session.jid.bare();
    let by_jid: HashMap<&BareJid, &Contact> =
        own.iter().map(|contact| (&contact.jid, contact)).collect();
    let pushed: Vec<Contact> = changed
        .into_iter()
        .filter_map(|(jid, (before, after))| {
            let own = by_jid.get(&jid).map(|own| (*own).clone());
            let own = own.unwrap_or_else(|| Contact::stranger(jid));
            let merge = |shared: Option<Contact>| match shared {
                Some(shared) => own.clone().merged_with(shared),
                None => own.clone(),
            };
            let (before, after) = (merge(before), merge(after));
            roster::looks_different(&before, &after).then_some(after)
        })
        .collect();
    debug!(jid = %session.jid, contacts = pushed.len(), "shared groups have changed");
    let version = match groups.view(&account) {
        Some(view) => view.version(own),
        None => RosterSummary::of(own).version(),
    };
    // if the account has just changed its roster itself, the push for that change may still be on
    // its way
    let is_sure = !session.has_pending_change();
    for (index, contact) in pushed.iter().enumerate() {
        // only the last push has the roster version, because the client knows the whole change only
        // then
        let is_whole = is_sure && index + 1 == pushed.len();
        let query = roster::push_query(contact, is_whole.then(|| version.clone()));
        let push = roster::push_stanza(&account, &session.jid, query);
        router.write_to_session(session, push.write());
    }
}

/// Sends the presence of this node's sessions to accounts that have just been allowed to see it,
/// and unavailable presence to accounts that may no longer see it.
fn send_presence(router: &dyn RouterHandle, update: &GroupUpdate) {
    let (modules, mut count) = (router.modules(), 0);
    for_each_caught(modules.sessions.all_local(), |session| {
        if !session.is_available() {
            return;
        }
        let diff = SharedGroups::of(modules).announced().presence_diff(update, session.number);
        let changed = diff.map(|diff| diff.contact_changes(&session.jid.bare()));
        let Some(changed) = changed.filter(|changed| !changed.is_empty()) else { return };
        count += send_presence_of_session(router, &session, &changed, &update.new);
        if count >= PRESENCE_BATCH_MAX {
            std::thread::sleep(PRESENCE_BATCH_PAUSE);
            count = 0;
        }
    });
}

/// Updates who sees the presence of one session, after shared groups have changed. `changed` lists
/// the affected contacts. Those that may now see the session get its presence, unless they already
/// have it. Those that may no longer see the session get unavailable presence.
///
/// Returns how many online contacts have gained or lost the right to see the session. The caller
/// uses the number to limit the rate of presence stanzas.
fn send_presence_of_session(
    router: &dyn RouterHandle,
    session: &BoundSession,
    changed: &[(BareJid, ContactChange)],
    new: &Arc<GroupSnapshot>,
) -> usize {
    let modules = router.modules();
    let contacts = modules.presence_contacts(&session.jid.bare());
    let is_viewer = |shared: &Option<Contact>| shared.as_ref().is_some_and(Contact::is_subscriber);
    let is_seen = |shared: &Option<Contact>| shared.as_ref().is_some_and(Contact::is_subscribed_to);
    let (mut new_viewers, mut former_viewers, mut newly_seen) =
        (Vec::new(), Vec::new(), Vec::new());
    for (jid, (before, after)) in changed {
        if !contacts.has_own_subscriber(jid) && modules.is_online(jid) {
            match (is_viewer(before), is_viewer(after)) {
                (false, true) => new_viewers.push(jid.clone()),
                (true, false) => former_viewers.push(jid.clone()),
                _ => {}
            }
        }
        if !is_seen(before) && is_seen(after) {
            newly_seen.push(jid.clone());
        }
    }
    let count = new_viewers.len() + former_viewers.len();
    {
        // the lock is held, so that the client's next presence follows this one
        let sent_presence = session.sent_presence();
        let Some(last) = &sent_presence.last else { return 0 };
        router.add_viewers(session, last, new_viewers);
        if !former_viewers.is_empty() {
            let from = session.jid.as_jid().clone();
            let unavailable = presence::empty_presence(PresenceType::Unavailable, from, None);
            router.broadcast_presence(&unavailable, former_viewers);
        }
        SharedGroups::of(modules).announced().note_presence(session.number, Arc::clone(new));
    }
    router.add_visible_accounts(session, newly_seen);
    count
}
