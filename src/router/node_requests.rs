//! Answers requests from other nodes. Administrative commands for an account are carried out at its
//! home node, which makes all changes of the account, one after the other in the account queue.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::node_request::NodeRequest;
use jabiru_sasl::credentials::Credentials;
use jabiru_session_manager::account_commands::{
    self, AccountCommand, AccountCommandDone, AccountCommandError, AccountCommandResult,
};
use jabiru_session_manager::accounts::AccountBan;
use jabiru_session_manager::all_nodes::{self, Announcement};
use jabiru_session_manager::congestion;
use jabiru_session_manager::offline_copies;
use jabiru_session_manager::session::SessionRef;
use jabiru_store::Table;
use jabiru_store::change::{ChangeConfirmation, ChangeError, DurableChange};
use jabiru_util::supervision::for_each_caught;
use jabiru_util::{info, warn};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

use crate::Router;
use crate::account_end_delivery::is_account_end;
use crate::dispatch::RouteContext;
use crate::extension::Effect;
use crate::im::roster_admin;
use crate::operator_stanzas;

impl Router {
    /// Answers a request from another node. Returns the request if its topic is unknown.
    pub fn answer_node_request(&self, request: NodeRequest) -> Option<NodeRequest> {
        match request.topic {
            account_commands::TOPIC => self.queue_account_command(request),
            all_nodes::topic::KICK if is_account_end(&request) => self.answer_account_end(request),
            all_nodes::topic::KICK => {
                let address = std::str::from_utf8(&request.body).ok();
                let ended = address.and_then(|text| Jid::parse(text).ok()).map_or(0, |address| {
                    let error =
                        StreamError::new(StreamCondition::PolicyViolation, "ended by the operator");
                    self.modules.sessions.end(&address.bare(), address.resource(), &error)
                });
                request.answer(all_nodes::encode_count(ended));
            }
            all_nodes::topic::ADDRESSES => {
                let address = |number| Some(self.modules.sessions.local(number)?.address);
                let addresses = all_nodes::answer_addresses(&request.body, address);
                request.answer(addresses);
            }
            all_nodes::topic::ANNOUNCE => self.handle_announcement(request),
            operator_stanzas::TOPIC => self.answer_refusal_report(request),
            offline_copies::TOPIC => self.answer_offline_copy_request(request),
            congestion::topic::SESSION | congestion::topic::DOMAIN => {
                drop(self.modules.sessions.congestion.answer(request));
            }
            _ => {
                let request = self
                    .services()
                    .try_fold(request, |request, service| service.answer_node_request(request))?;
                let request = self.archive().answer_node_request(request)?;
                return self.answer_offline_request(request);
            }
        }
        None
    }

    /// Routes a stanza that an operator has submitted, as if the address in its `from` had sent it.
    pub fn inject(&self, stanza: Stanza) {
        let is_sender_local =
            stanza.from.as_ref().is_some_and(|from| self.modules.serves(from.domain()));
        match stanza.kind.is_subscription() && is_sender_local {
            true => self.send_subscription_stanza(stanza, RouteContext::default()),
            false => self.route(stanza),
        }
    }

    fn queue_account_command(&self, request: NodeRequest) {
        let Some((account, command)) = account_commands::decode(&request.body) else {
            return warn!("unknown command from another node; does it run a newer version?");
        };
        let Some(router) = self.this.upgrade() else { return };
        let name = account.clone();
        let queued = self.account_queues.push(name.as_str(), async move {
            let answer = router.execute_account_command(&account, command).await;
            let answer = postcard::to_stdvec(&answer).expect("an answer can be written");
            request.answer(answer.into());
        });
        if queued.is_err() {
            // the request is dropped, and the other node runs into its timeout
            warn!(account = %name, "account queue is full");
        }
    }

    async fn execute_account_command(
        &self,
        account: &BareJid,
        command: AccountCommand,
    ) -> AccountCommandResult {
        let accounts = &self.modules.accounts;
        let exists = matches!(command, AccountCommand::Add(_)) || accounts.exists(account)?;
        match command {
            AccountCommand::Add(credentials) => {
                Ok(self.add_account(account, credentials).await?.into())
            }
            AccountCommand::Password(credentials) => {
                Ok(accounts.set_credentials(account, credentials).await?.into())
            }
            // done even if the account does not exist any more: an interrupted removal is continued
            AccountCommand::Remove => Ok(self.remove_account(account).await?.into()),
            AccountCommand::Ban(reason) => {
                let confirmation = accounts.set_ban(account, Some(AccountBan::now(reason))).await?;
                info!(%account, "account disabled");
                self.apply_effects(vec![Effect::CloseSessions(account.clone())]);
                accounts.revoke_tokens(account).await?;
                Ok(confirmation.into())
            }
            AccountCommand::Unban => self.unban_account(account).await,
            AccountCommand::DeleteOldMessages { is_archive, before } => {
                let count = match is_archive {
                    true => Arc::clone(self.archive()).remove_before(account, before).await?,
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
                let count = self.modules.offline.clear(account).await?;
                Ok(self.deletion_result(count))
            }
            AccountCommand::Vcard(vcard) => {
                let change = match vcard.is_empty() {
                    true => DurableChange::remove(Table::Vcard, account.as_str()),
                    false => DurableChange::put(Table::Vcard, account.as_str(), vcard),
                };
                Ok(self.modules.durable.change([change]).await?.into())
            }
        }
    }

    /// Creates an account, after deleting the remaining data of a former account with the same
    /// name.
    async fn add_account(
        &self,
        account: &BareJid,
        credentials: Credentials,
    ) -> Result<ChangeConfirmation, AccountCommandError> {
        if !self.modules.serves(account.domain()) {
            return Err(AccountCommandError::DomainNotServed);
        }
        if self.modules.accounts.exists(account)? {
            return Err(ChangeError::Exists.into());
        }
        self.free_name(account).await?;
        let confirmation = self.modules.accounts.add(account, credentials).await?;
        info!(%account, "account added");
        Ok(confirmation)
    }

    async fn unban_account(&self, account: &BareJid) -> AccountCommandResult {
        let is_banned = self.modules.accounts.ban(account)?.is_some();
        // an older version may have disabled the account without revoking its login tokens
        self.modules.accounts.revoke_tokens(account).await?;
        let confirmation = self.modules.accounts.set_ban(account, None).await?;
        Ok(AccountCommandDone { confirmation, count: u64::from(is_banned) })
    }

    /// Builds the result of a command that has deleted `count` messages.
    fn deletion_result(&self, count: usize) -> AccountCommandDone {
        let nodes = u32::try_from(self.modules.cluster.members().count()).unwrap_or(1);
        AccountCommandDone {
            confirmation: ChangeConfirmation { nodes, late: 0 },
            count: count as u64,
        }
    }

    fn contact_result(&self, result: roster_admin::RosterChangeResult) -> AccountCommandResult {
        let (confirmation, effects) = result?;
        self.apply_effects(effects);
        Ok(confirmation.into())
    }

    /// Sends an operator's announcement to this node's available sessions in the domain that the
    /// announcement names. Answers `request` with the number of recipients.
    fn handle_announcement(&self, request: NodeRequest) {
        let Ok(announcement) = postcard::from_bytes::<Announcement>(&request.body) else {
            return warn!("cannot decode an announcement");
        };
        let Some(router) = self.this.upgrade() else { return };
        tokio::task::spawn_blocking(move || {
            let count = router.send_announcement_here(&announcement);
            request.answer(all_nodes::encode_count(count));
        });
    }

    fn send_announcement_here(self: &Arc<Self>, announcement: &Announcement) -> usize {
        let Ok(domain) = Jid::parse(&announcement.domain) else { return 0 };
        let payload = announcement_payload(announcement);
        let mut count = 0;
        for_each_caught(self.modules.sessions.all_local(), |session| {
            if session.jid.domain() != domain.as_str() || session.row().priority.is_none() {
                return;
            }
            let to = Some(session.jid.as_jid().clone());
            let kind = Kind::Message(MessageType::Headline);
            let message = Stanza::new(kind, Some(domain.clone()), to, payload.clone());
            let session_ref = SessionRef { owner: self.me(), number: session.number };
            self.apply_effects(vec![Effect::Write(vec![session_ref], message)]);
            count += 1;
        });
        count
    }
}

fn announcement_payload(announcement: &Announcement) -> Bytes {
    let mut payload = Vec::new();
    if !announcement.subject.is_empty() {
        Element::new("subject", CLIENT).text(&announcement.subject).write(CLIENT, &mut payload);
    }
    Element::new("body", CLIENT).text(&announcement.text).write(CLIENT, &mut payload);
    payload.into()
}
