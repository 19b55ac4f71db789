//! Looks up recipients in domains whose accounts are managed by an external service. If this node
//! does not know an account yet, stanzas to it wait until the service has said whether it exists.
//! If it does, a database row is created for the account, and later stanzas do not wait.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jabiru_util::compact::CompactCollect;
use jabiru_util::{debug, info};
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::stanza::Stanza;

use crate::Router;
use crate::route_context::RouteContext;
use jabiru_util::account_queues::AccountQueueFull;

/// How often this node checks whether the accounts of its sessions still exist in the external
/// service. This is an unmeasured default.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the name of the queue in which stanzas wait while `account` is looked up.
///
/// This is not the account's usual queue. A lookup waits until the account's row is created, and a
/// job in the usual queue creates that row. If they shared a queue, the lookup and the job would
/// wait for each other.
fn lookup_queue(account: &BareJid) -> String {
    format!("directory {account}")
}

impl Router {
    /// Whether a stanza to this address has to wait: either the external service must first be asked whether
    /// the account exists, or earlier stanzas to the account still wait for the answer.
    pub(crate) fn needs_account_lookup(&self, to: &Jid) -> bool {
        let accounts = &self.modules.accounts;
        if accounts.auth_services().is_empty() {
            return false;
        }
        let account = to.bare();
        accounts.auth_service(&account).is_some()
            && (self.account_queues.is_busy(&lookup_queue(&account))
                || self.modules.sessions.of(account.as_str()).is_empty()
                    && accounts.needs_lookup(&account))
    }

    /// Looks up the recipient of a stanza, then delivers the stanza. If the external service does
    /// not answer, the sender gets an error.
    pub(crate) fn route_after_account_lookup(
        &self,
        stanza: Stanza,
        to: Jid,
        context: RouteContext,
    ) {
        let router = self.shared();
        let context =
            RouteContext { token: self.recoverable_token(&stanza, context.token), ..context };
        let account = to.bare();
        let queue = lookup_queue(&account);
        let queued = self.account_queues.push_with(&queue, (stanza, context), |(stanza, context)| async move {
            let accounts = &router.modules.accounts;
            // the lookup for an earlier stanza may have found the account
            let looked_up = match accounts.needs_lookup(&account) {
                true => accounts.look_up(&account).await.map(drop),
                false => Ok(()),
            };
            match looked_up {
                Ok(()) => router.deliver_to_account(stanza, &to, context),
                Err(error) => {
                    // not a warning: other servers could flood the log, and `accounts::auth` logs the outage
                    debug!(%account, %error, "cannot find out whether an account exists: returned a stanza to its sender");
                    router.return_to_sender(&stanza, context, error.into());
                }
            }
        });
        if let Err(AccountQueueFull((stanza, context))) = queued {
            self.return_to_sender(&stanza, context, StanzaCondition::ResourceConstraint.into());
        }
    }

    /// Periodically closes this node's sessions of accounts that no longer exist in the external
    /// service. Runs forever, but returns at once if no external service is configured.
    pub async fn watch_directories(self: Arc<Self>) {
        while !self.modules.accounts.auth_services().is_empty() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let sessions = self.modules.sessions.all_local();
            let accounts: BTreeSet<BareJid> =
                sessions.iter().map(|session| session.jid.bare()).collect_set();
            for account in accounts {
                if self.modules.accounts.has_gone(&account).await {
                    info!(%account, "closing the sessions of an account that its directory no longer has");
                    self.end_sessions_here(&account);
                }
            }
        }
    }
}
