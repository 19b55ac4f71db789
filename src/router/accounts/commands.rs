//! Carries out administrative commands for an account at its home node, one after the other in the
//! account queue.

use std::sync::Arc;

use jabiru_accounts::account_commands::{
    AccountCommand, AccountCommandDone, AccountCommandError, AccountCommandResult, COMMAND,
};
use jabiru_accounts::accounts::{ACCOUNTS, AccountBan};
use jabiru_accounts::guests::is_guest;
use jabiru_accounts::vcards::VCARDS;
use jabiru_cluster::status::standstill::request_start;
use jabiru_sasl::credentials::Credentials;
use jabiru_store::change::{ChangeConfirmation, ChangeError};
use jabiru_util::info;
use jabiru_xmpp::jid::BareJid;

use crate::RouterRef;
use crate::erasure::Scope;
use crate::extension::{Effect, Modules};
use crate::im::roster_admin;

/// Carries out the commands of operators for accounts whose home node is this one.
#[derive(Debug)]
pub(crate) struct AccountCommands {
    router: RouterRef,
    modules: Arc<Modules>,
}

impl AccountCommands {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self { router: router.clone(), modules: Arc::clone(modules) })
    }

    pub(crate) fn serve(self: &Arc<Self>) {
        self.modules.cluster.serve_in_queue(
            COMMAND,
            (self, &self.router.account_queues),
            |(account, _)| account.as_str(),
            |this, (account, command)| async move {
                let work = Box::pin(this.execute(&account, command));
                this.modules
                    .durable
                    .unless_overtaken(ACCOUNTS.schema(), account.as_str(), work)
                    .await?
            },
        );
    }

    async fn execute(&self, account: &BareJid, command: AccountCommand) -> AccountCommandResult {
        let accounts = &self.modules.accounts;
        // after a standstill or a split, the account's rows might exist only on other nodes
        self.modules.durable.make_current(account.as_str(), &[]).await?;
        self.modules.durable.wait_for_rows_of_lost_nodes().await;
        self.modules.offline.wait_for_sync().await;
        // with PostgreSQL, this waits while the database is unreachable
        self.modules.durable.load(account.as_str()).await?;
        self.modules.durable.refresh(account.as_str()).await?;
        let exists = matches!(command, AccountCommand::Add(_) | AccountCommand::AddAt(..))
            || accounts.exists(account)?;
        if !exists {
            accounts.check_not_awaited(account)?;
        }
        match command {
            AccountCommand::Add(credentials) => {
                Ok(self.add_account(account, credentials, None).await?.into())
            }
            AccountCommand::AddAt(credentials, millis) => {
                Ok(self.add_account(account, credentials, Some(millis)).await?.into())
            }
            AccountCommand::Password(credentials) => {
                Ok(accounts.set_credentials(account, credentials).await?.into())
            }
            // runs even if the account no longer exists, so that it can continue an interrupted removal
            AccountCommand::Remove => Ok(self.router.removal.remove_account(account).await?.into()),
            AccountCommand::Ban(reason) => {
                let confirmation = accounts.set_ban(account, Some(AccountBan::now(reason))).await?;
                info!(%account, "account disabled");
                self.router.apply_effects(vec![Effect::CloseSessions(account.clone())]);
                accounts.revoke_tokens(account).await?;
                Ok(confirmation.into())
            }
            AccountCommand::Unban => self.unban_account(account).await,
            AccountCommand::DeleteOldMessages { is_archive, before } => {
                let count = match is_archive {
                    true => {
                        let scope = Scope::Archive { before_micros: before, with: None };
                        self.router.erasures.raise(account, scope).await?
                    }
                    false => self.modules.offline.remove_before(account, before).await?,
                };
                Ok(self.deletion_result(count))
            }
            _ if !exists => Err(AccountCommandError::NoAccount),
            AccountCommand::Contact { jid, item, state } => {
                let entry = (item, state);
                self.contact_result(
                    roster_admin::set_contact(&self.modules, account, &jid, entry).await,
                )
            }
            AccountCommand::ContactRemove(jid) => self
                .contact_result(roster_admin::remove_contact(&self.modules, account, &jid).await),
            AccountCommand::OfflineClear => {
                let offline = &self.modules.offline;
                let count = match self.modules.durable.interruption(request_start()) {
                    Some(found) => offline.remove_before(account, found.start_micros()).await?,
                    None => offline.clear(account).await?,
                };
                Ok(self.deletion_result(count))
            }
            AccountCommand::Vcard(vcard) => {
                let change = match vcard.is_empty() {
                    true => VCARDS.remove(account.as_str(), &()),
                    false => VCARDS.put(account.as_str(), &(), &vcard),
                };
                Ok(self.modules.durable.change([change]).await?.into())
            }
        }
    }

    /// Creates an account, after deleting the remaining data of a former account with the same name.
    async fn add_account(
        &self,
        account: &BareJid,
        credentials: Credentials,
        asked_millis: Option<u64>,
    ) -> Result<ChangeConfirmation, AccountCommandError> {
        if !self.modules.serves(account.domain()) {
            return Err(AccountCommandError::DomainNotServed);
        }
        if is_guest(account.as_str()) || self.modules.accounts.exists(account)? {
            return Err(ChangeError::Exists.into());
        }
        self.router.removal.free_name(account).await?;
        self.router.account_queues.outdate_waiting(account.as_str());
        let adding = self.modules.accounts.add(account, credentials, asked_millis);
        let confirmation = self.modules.sessions.events.creation(account, adding).await??;
        info!(%account, "account added");
        self.router.hooks.welcome_account(account);
        Ok(confirmation)
    }

    async fn unban_account(&self, account: &BareJid) -> AccountCommandResult {
        let is_banned = self.modules.accounts.ban(account)?.is_some();
        // an older version may have disabled the account without revoking its login tokens
        self.modules.accounts.revoke_tokens(account).await?;
        let confirmation = self.modules.accounts.set_ban(account, None).await?;
        Ok(AccountCommandDone { confirmation, count: u64::from(is_banned) })
    }

    fn deletion_result(&self, count: usize) -> AccountCommandDone {
        let nodes = u32::try_from(self.modules.cluster.members().count()).unwrap_or(1);
        AccountCommandDone {
            confirmation: ChangeConfirmation { nodes, late: 0 },
            count: count as u64,
        }
    }

    fn contact_result(&self, result: roster_admin::RosterChangeResult) -> AccountCommandResult {
        let (confirmation, effects) = result?;
        self.router.apply_effects(effects);
        Ok(confirmation.into())
    }
}
