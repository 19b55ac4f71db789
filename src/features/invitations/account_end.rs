//! Ends the invitations that an ended account has made, and those for its username. Also drops
//! what is left of its registration, which could otherwise create the account again.

use std::sync::Arc;

use jabiru_router::account_end::{AccountEndFuture, AccountEndListener, EndedAccounts, search};
use jabiru_router::extension::Modules;
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::jid::BareJid;

use crate::invitations::invitation::Invitation;
use crate::invitations::uses::{self, InvitationUse, Progress};
use crate::invitations::{INVITATIONS, Invites};

/// Maximum number of rows in one transaction. A row has at most 5 KiB, so they fit.
const ROWS_PER_CHANGE_MAX: usize = 64;

impl AccountEndListener for Invites {
    fn begin(
        self: Arc<Self>,
        modules: Arc<Modules>,
        ended: Arc<EndedAccounts>,
    ) -> AccountEndFuture<Vec<BareJid>> {
        Box::pin(async move {
            let changes = search(move || {
                let mut registrations = Vec::new();
                for (account, ended_millis) in &ended.0 {
                    registrations.extend(self.registration_removal(account, ended_millis / 1_000)?);
                }
                Ok([self.ended_invitations(&ended)?, self.ended_uses(&ended)?, registrations])
            });
            // the rows of one transaction must be of one kind
            for kind in changes.await? {
                for part in kind.chunks(ROWS_PER_CHANGE_MAX) {
                    modules.durable.change(part.to_vec()).await?;
                }
            }
            Ok(Vec::new())
        })
    }
}

impl Invites {
    /// The invitations stay as expired ones, so that their pages can say so.
    fn ended_invitations(&self, ended: &EndedAccounts) -> Result<Vec<DurableChange>, StoreError> {
        let mut changes = Vec::new();
        for id in
            self.durable.find_by_label_blocking(&INVITATIONS, &ended.names(), usize::MAX)?.keys()
        {
            let Some(row) = self.durable.global().get(&INVITATIONS, &id)? else { continue };
            let Some(invitation) = Invitation::decode(&row) else { continue };
            let is_ended = |account: &str| has_ended_since(ended, account, invitation.created_at);
            let allows_anything = invitation.allows_registration || invitation.adds_contact;
            if allows_anything && invitation.names(is_ended) {
                let expired = Invitation {
                    allows_registration: false,
                    adds_contact: false,
                    expires_at: invitation.expires_at.min(now_seconds()),
                    ..invitation
                };
                changes.push(INVITATIONS.put(&id, &expired.encode().into()));
            }
        }
        Ok(changes)
    }

    fn ended_uses(&self, ended: &EndedAccounts) -> Result<Vec<DurableChange>, StoreError> {
        let mut changes = Vec::new();
        for key in
            self.durable.find_by_label_blocking(&uses::USES, &ended.names(), usize::MAX)?.keys()
        {
            let Some(row) = self.durable.global().get(&uses::USES, &key)? else { continue };
            let unfinished = InvitationUse::decode(&row).filter(|used| {
                matches!(used.progress, Progress::Begun | Progress::Created)
                    && has_ended_since(ended, &used.used_by, used.began_at)
            });
            if let Some(used) = unfinished {
                let done = InvitationUse { progress: Progress::Done, credentials: None, ..used };
                changes.push(uses::USES.put(&key, &done.encode().into()));
            }
        }
        Ok(changes)
    }
}

/// Whether `account` has ended at or after this time, in seconds since 1970.
fn has_ended_since(ended: &EndedAccounts, account: &str, seconds: u64) -> bool {
    let ended_millis = BareJid::parse(account).ok().and_then(|account| ended.0.get(&account));
    ended_millis.is_some_and(|ended_millis| seconds <= ended_millis / 1_000)
}
