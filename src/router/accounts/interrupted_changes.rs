//! If a node has stored a change of a contact and is lost before it announces the change, the next home node
//! sends the roster push and the subscription stanzas (`accounts/unfinished_changes`).

use std::sync::Arc;
use std::time::Duration;

use jabiru_accounts::account_commands::{self, AccountCommand, AccountCommandError};
use jabiru_accounts::contact::Contact;
use jabiru_accounts::subscription::{SubscriptionStanza, SubscriptionState};
use jabiru_accounts::unfinished_changes::{ChangeKind, UNFINISHED, UnfinishedChange};
use jabiru_session_manager::delivery_token::{DeliveryToken, Transit};
use jabiru_store::budget::Payer;
use jabiru_store::engine::StoreError;
use jabiru_util::debug;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use crate::Router;
use crate::extension::Effect;
use crate::extension::reach::Way;
use crate::im::roster_admin::mirrored;
use crate::im::{presence, repetitions, roster, subscriptions};
use crate::request_identity::id_of_effect;
use crate::route_context::RouteContext;

/// The pause before a failed search for interrupted changes, or a failed announcement, is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Returns a guard that the caller attaches to the stanzas that announce `change`. When the guard is dropped
/// and the backup nodes have the roster pushes, the row that marks the change as unfinished is removed.
pub(crate) fn track(router: &Router, change: UnfinishedChange) -> Transit {
    let (transit, finished) = finishing(router, change);
    spawn(Payer::follow_up(Payer::current(), finished));
    transit
}

fn finishing(
    router: &Router,
    change: UnfinishedChange,
) -> (Transit, impl Future<Output = ()> + use<>) {
    let (guard, arrived) = oneshot::channel::<()>();
    let router = router.shared();
    let finished = async move {
        let _ = arrived.await;
        let (guard, mirrored) = oneshot::channel::<()>();
        let token = DeliveryToken::default().with_transit(Transit::of(guard));
        router.adoption.backups.forward_when_mirrored(token);
        let _ = mirrored.await;
        if let Err(error) = change.finish(&router.modules.durable).await {
            debug!(account = %change.account, %error, "a change of a contact may be announced again");
        }
    };
    (Transit::of(guard), finished)
}

/// The roster changes that lost nodes had stored but not announced, and that this node is announcing now.
type Running = Arc<Mutex<Vec<UnfinishedChange>>>;

/// Searches for roster changes that a lost node has stored but not announced, whenever a node joins or
/// leaves, or a row that marks a change as unfinished arrives. Runs forever.
pub async fn finish_interrupted_changes(router: Arc<Router>) {
    let has_rows = Arc::new(Notify::new());
    let modules = &router.modules;
    modules.durable.on_arrival(UNFINISHED.schema(), &has_rows, |has_rows, _| has_rows.notify_one());
    let mut members = modules.cluster.watch_members();
    let running = Running::default();
    loop {
        while let Err(error) = search(&router, &running).await {
            debug!(%error, "cannot search for interrupted changes of contacts");
            sleep(RETRY_PAUSE).await;
        }
        tokio::select! {
            Ok(()) = members.changed() => {}
            () = has_rows.notified() => {}
        }
    }
}

async fn search(router: &Arc<Router>, running: &Running) -> Result<(), StoreError> {
    let cluster = &router.modules.cluster;
    let durable = &router.modules.durable;
    if !cluster.members().is_home_candidate() {
        return Ok(());
    }
    // waits until the last rows of a lost node are on this node's disk
    cluster.barrier().await;
    durable.flush().await;
    for (owner, key) in durable.find_by_time(&UNFINISHED, 0..u64::MAX >> 16).await?.0 {
        if cluster.members().home_node(owner.as_bytes()) != router.me() {
            continue;
        }
        durable.refresh(&owner).await?;
        let Some(change) = durable.load(&owner).await?.get(&UNFINISHED, &key)? else { continue };
        if !cluster.members().contains(change.process) && !running.lock().contains(&change) {
            running.lock().push(change.clone());
            spawn(repeat(Arc::clone(router), change, Arc::clone(running)));
        }
    }
    Ok(())
}

async fn repeat(router: Arc<Router>, change: UnfinishedChange, running: Running) {
    let (transit, finished) = finishing(&router, change.clone());
    while try_to_repeat(&router, &change, transit.clone()).await.is_none() {
        sleep(RETRY_PAUSE).await;
    }
    drop(transit);
    finished.await;
    running.lock().retain(|other| *other != change);
}

async fn try_to_repeat(
    router: &Arc<Router>,
    change: &UnfinishedChange,
    transit: Transit,
) -> Option<()> {
    let (answer, answered) = oneshot::channel();
    let shared = Arc::clone(router);
    let queued = change.clone();
    let job = async move {
        let _ = answer.send(announce(&shared, &queued, &transit).await);
    };
    router.account_queues.push(change.account.as_str(), job).ok()?;
    let state = answered.await.ok()?.ok()?;
    if change.kind != ChangeKind::Mutual(state) {
        return Some(());
    }
    let jid = change.account.clone();
    let command = AccountCommand::Contact { jid, item: None, state: Some(mirrored(state)) };
    match account_commands::send(&router.modules.durable, &change.contact, &command).await {
        Err(AccountCommandError::NoAnswer | AccountCommandError::Change(_)) => None,
        _ => Some(()),
    }
}

/// Sends the roster push for `change`. Also sends the contact the subscription stanzas of the change, unless
/// the subscription state has since made them obsolete. Returns the current subscription state.
async fn announce(
    router: &Router,
    change: &UnfinishedChange,
    transit: &Transit,
) -> Result<SubscriptionState, StoreError> {
    let modules = &router.modules;
    let account = &change.account;
    modules.durable.load(account.as_str()).await?;
    let contact = modules.contacts.own_contact(account, &change.contact)?;
    let state = contact.subscription.state;
    if change.kind == ChangeKind::PendingIn {
        show_request(router, account, &contact, transit);
        return Ok(state);
    }
    let sees_presence = modules.contacts.shows_presence(account, &contact.jid)?;
    if contact.item.is_some() || change.kind == ChangeKind::Removal {
        router.apply_effects(roster::push(modules, account, &contact));
    }
    for stanza in repetitions::due_stanzas(change, state) {
        let Kind::Presence(kind) = stanza.kind else { continue };
        if kind == PresenceType::Unsubscribed && !sees_presence {
            let farewell = presence::of_account(PresenceType::Unavailable, account, &contact.jid);
            router.apply_effects(vec![farewell]);
        }
        let token = DeliveryToken::default().with_transit(transit.clone());
        let dedup_id = id_of_effect(modules, change.id, &stanza);
        router.route_with(
            stanza,
            RouteContext { token, is_repeated: true, dedup_id, ..RouteContext::default() },
        );
        if kind == PresenceType::Subscribed && !modules.serves(contact.jid.domain()) {
            let viewer = contact.jid.clone().into();
            router.apply_effects(vec![Effect::SendPresence { account: account.clone(), viewer }]);
        }
    }
    Ok(state)
}

/// Delivers the pending subscription request of `contact`, unless it is blocked, to the available sessions.
fn show_request(router: &Router, account: &BareJid, contact: &Contact, transit: &Transit) {
    if let Some(stored) = &contact.subscription.request
        && let Ok(request) = Stanza::parse_bytes(stored.clone())
        && router.modules.may_reach(Way::ToAccount(&request)).is_pass()
    {
        let kind = SubscriptionStanza::Subscribe;
        let sessions = subscriptions::recipient_sessions(&router.modules, account, kind);
        let token = DeliveryToken::default().with_transit(transit.clone());
        let context = RouteContext { token, ..RouteContext::default() };
        router.deliver(&request, sessions.into_iter().collect(), context);
    }
}
