//! Closes the sessions of accounts that were removed or disabled while this node was out of reach.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jabiru_accounts::accounts::ACCOUNTS;
use jabiru_accounts::guests::is_guest;
use jabiru_host::hash::HashMap;
use jabiru_host::thread::spawn_blocking;
use jabiru_session_manager::session::{BoundSession, SessionNumber};
use jabiru_session_manager::sessions::bound_at;
use jabiru_store::engine::StoreError;
use jabiru_store::table::row_owners::AccountIncarnation;
use jabiru_util::info;
use jabiru_util::supervision::for_each_caught;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::BareJid;

use super::AccountRemoval;

/// How often this node searches for sessions of removed accounts. This unmeasured default finds them soon
/// after a split ends, at little cost in processor time.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// When the periodic check finds sessions of a removed or disabled account, it waits this long
/// before closing them. This gives the command that removes or disables the account time to send
/// unavailable presence to the contacts, and to close the sessions itself.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(2);

/// Assumed maximum difference between the clocks of two nodes, in milliseconds.
/// `belongs_to_former_account` allows for it when it compares the creation time of an account with
/// the time at which a session was bound.
const CLOCK_SKEW_MILLIS_MAX: u64 = 2_000;

/// The sessions that a check has found valid, each with the count of writes to its account at that time.
type ValidSessions = HashMap<SessionNumber, u64>;

/// Whether a session's account has been removed and created again since the session was bound.
///
/// Normally this compares two incarnations: the account's current one, and the one that it had when
/// the session was bound. But accounts that an older version of the server has created have no
/// incarnation:
/// - If `account_incarnation` is `None`, the result is `false`.
/// - If only `session_incarnation` is `None`, the result is whether the current account was created
///   after the session was bound. `bound_millis` is the time of binding, in milliseconds since
///   1970.
fn belongs_to_former_account(
    session_incarnation: Option<AccountIncarnation>,
    bound_millis: u64,
    account_incarnation: Option<AccountIncarnation>,
) -> bool {
    match (session_incarnation, account_incarnation) {
        (Some(session_incarnation), Some(account_incarnation)) => {
            session_incarnation != account_incarnation
        }
        (None, Some(account_incarnation)) => {
            account_incarnation.created_millis()
                > bound_millis.saturating_add(CLOCK_SKEW_MILLIS_MAX)
        }
        (_, None) => false,
    }
}

impl AccountRemoval {
    /// Periodically closes sessions of accounts that were removed or disabled, in case the command
    /// to close them did not reach this node. Also closes sessions that belong to a former account
    /// with the same name as a current one. Runs forever.
    pub async fn close_sessions_of_removed_accounts(self: Arc<Self>) {
        let mut valid = ValidSessions::default();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let this = Arc::clone(&self);
            let check = spawn_blocking(move || this.check_sessions(&valid));
            let unusable;
            // an error means a panic, which has been logged
            (valid, unusable) = check.await.unwrap_or_default();
            if unusable.is_empty() {
                continue;
            }
            tokio::time::sleep(COMMAND_TIME_MAX).await;
            for_each_caught(unusable, |account| {
                let sessions = self.modules.sessions.of(account.as_str());
                let has_sessions = sessions.iter().any(|entry| entry.owner == self.router.me());
                if has_sessions && self.is_unusable(&account) {
                    info!(%account, "closing sessions of a removed or disabled account");
                    self.router.end_sessions_here(&account);
                }
            });
        }
    }

    /// Closes the sessions of former accounts. Returns the valid sessions, and the accounts that were removed
    /// or disabled. An account is read only for a new session, or if it may have changed. May block.
    fn check_sessions(&self, before: &ValidSessions) -> (ValidSessions, BTreeSet<BareJid>) {
        let (mut valid, mut unusable) = (ValidSessions::default(), BTreeSet::new());
        let mut check = |session: &BoundSession| -> Result<(), StoreError> {
            let account = session.jid.bare();
            let writes = self.modules.durable.loaded(account.as_str())?.write_count(&ACCOUNTS);
            if before.get(&session.number) == Some(&writes) {
                valid.insert(session.number, writes);
                return Ok(());
            }
            if self.close_if_of_former_account(session)? {
                return Ok(());
            }
            if self.modules.accounts.may_go_on(&account)? {
                valid.insert(session.number, writes);
            } else {
                unusable.insert(account);
            }
            Ok(())
        };
        for_each_caught(self.modules.sessions.all_local(), |session| {
            // if the account cannot be read, the session is checked again after `CHECK_INTERVAL`
            let _ = check(&session);
        });
        (valid, unusable)
    }

    fn close_if_of_former_account(&self, session: &BoundSession) -> Result<bool, StoreError> {
        let account = session.jid.bare();
        let bound_millis = bound_at(session.row().bound);
        let incarnation = self.modules.accounts.incarnation(&account)?;
        let is_former = belongs_to_former_account(session.incarnation, bound_millis, incarnation);
        if is_former {
            info!(%account, "closing a session: its account was deleted and created again");
            let error = StreamError::new(StreamCondition::NotAuthorized, "the account was removed");
            self.modules.sessions.end(&account, Some(session.jid.resource()), &error);
        }
        Ok(is_former)
    }

    /// Closes `session` if its account was removed or disabled while this node was out of reach. Returns
    /// whether the session was closed.
    pub(crate) async fn close_if_revoked(
        &self,
        session: &BoundSession,
    ) -> Result<bool, StoreError> {
        let account = session.jid.bare();
        if is_guest(account.as_str()) {
            return Ok(false);
        }
        self.modules.durable.refresh(account.as_str()).await?;
        let _rows = self.modules.durable.load(account.as_str()).await?;
        if self.is_unusable(&account) {
            info!(%account, "closing sessions of a removed or disabled account");
            self.router.end_sessions_here(&account);
            return Ok(true);
        }
        self.close_if_of_former_account(session)
    }

    /// Whether the account was removed or disabled. `false` if the store cannot be read.
    fn is_unusable(&self, account: &BareJid) -> bool {
        self.modules.accounts.may_go_on(account).is_ok_and(|may_go_on| !may_go_on)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_of_former_accounts_are_recognised_despite_wrong_clocks() {
        let created_at = |at| Some(AccountIncarnation::of(at));
        let (now, ahead) = (1_790_000_000_000, 1_790_007_200_000);
        assert!(
            !belongs_to_former_account(created_at(ahead), now, created_at(ahead)),
            "the same account"
        );
        assert!(
            belongs_to_former_account(created_at(now - 9), now, created_at(now - 5)),
            "another account, whatever the clock"
        );
        assert!(belongs_to_former_account(created_at(ahead), now, created_at(now)));
        // the former account was created by an older version
        assert!(
            belongs_to_former_account(None, now, created_at(ahead))
                && !belongs_to_former_account(None, now, created_at(now))
        );
        assert!(
            !belongs_to_former_account(created_at(now), now, None),
            "a removed account is not a former one"
        );
    }
}
