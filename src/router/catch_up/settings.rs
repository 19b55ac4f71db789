//! Pushes the changes of a block list that an account's sessions have missed in a split. The home node sends
//! the pushes, in order with the other changes of the account.
//!
//! Each node also hides its sessions from the contacts that are no longer allowed to see them, because the
//! other side of the split has hidden only the sessions that it knew.

use std::sync::Arc;

use jabiru_accounts::contacts::SUBSCRIPTIONS;
use jabiru_cluster::services::{Codec, Service};
use jabiru_session_manager::session::BoundSession;
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::{BareJid, Jid};

use super::pushes::ask_home_node;
use crate::Router;
use crate::archive::period::Period;
use crate::extension::Effect;

/// Asks an account's home node to push the settings that changed in a period. It answers `true` on success.
pub(super) const PUSH_SETTINGS: Service<(BareJid, Period), bool> =
    Service::new(149, "late changes of settings", Codec::POSTCARD, Codec::POSTCARD).repeatable();

pub(super) fn serve(router: &Arc<Router>) {
    router.modules.cluster.serve_in_queue(
        PUSH_SETTINGS,
        (router, &router.account_queues),
        |(account, _)| account.as_str(),
        async |router, (account, period)| {
            let pushes = pushes_of(&router, &account, period).await;
            pushes.map(|pushes| router.apply_effects(pushes)).is_ok()
        },
    );
}

async fn pushes_of(
    router: &Router,
    account: &BareJid,
    period: Period,
) -> Result<Vec<Effect>, StoreError> {
    let modules = &router.modules;
    modules.durable.refresh(account.as_str()).await?;
    let _rows = modules.durable.load(account.as_str()).await?;
    let mut pushes = Vec::new();
    for extension in router.local_router.extensions() {
        pushes.extend(extension.missed_pushes(modules, account, period)?);
    }
    Ok(pushes)
}

/// Hides `sessions` from the contacts that `account` has blocked or unsubscribed in `period`.
pub(super) async fn hide_sessions(
    router: &Router,
    account: &BareJid,
    sessions: &[Arc<BoundSession>],
    period: Period,
) -> Result<(), StoreError> {
    if !sessions.iter().any(|session| session.is_available()) {
        return Ok(());
    }
    let modules = &router.modules;
    modules.durable.refresh(account.as_str()).await?;
    let rows = modules.durable.load(account.as_str()).await?;
    let millis = period.first / 1_000..=period.last / 1_000;
    let mut contacts = Vec::new();
    // without a database, `rosters::push_arrived` hides the sessions when the changed subscriptions arrive
    if modules.durable.is_in_database() {
        contacts.extend(rows.changed_in(&SUBSCRIPTIONS, &millis)?.into_iter().map(Jid::from));
    }
    for extension in router.local_router.extensions() {
        contacts.extend(extension.missed_blocks(modules, account, period)?);
    }
    for session in sessions {
        router.presence.hide_from(session, &contacts);
    }
    Ok(())
}

pub(super) async fn push_changed(router: &Router, account: &BareJid, period: Period) -> bool {
    let Ok(pushes) = pushes_of(router, account, period).await else { return false };
    let request = (account.clone(), period);
    pushes.is_empty() || ask_home_node(router, PUSH_SETTINGS, account, &request).await
}
