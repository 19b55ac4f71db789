//! Nicknames that an operator has reserved for accounts in all rooms of a domain. The domain's home
//! node makes the changes one at a time, so that a nickname has one holder.

use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::services::{Codec, Service};
use jabiru_router::account_end::EndedAccounts;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::reads::owner_rows::OwnerRows;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};

use crate::actions::RoomError;
use crate::parts::nickname::FoldedNick;
use crate::rows::tables::{DOMAIN_NICK_HOLDERS, DOMAIN_NICKS, Detail, NickHolder};
use crate::service::MucService;

/// Changes a registration at the domain's home node. The deadline is that of other room commands.
pub(super) const REGISTER_NICK: Service<NickRegistration, Result<(), RoomError>> =
    Service::new(48, "nickname for all rooms", Codec::JSON, Codec::JSON)
        .deadline(Duration::from_secs(10));

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NickRegistration {
    pub(super) domain: String,
    pub(super) account: BareJid,
    pub(super) nick: String,
}

fn holder(rows: &OwnerRows<'_>, nick: &FoldedNick) -> Result<Option<BareJid>, StoreError> {
    let Some(NickHolder(account)) = rows.get(&DOMAIN_NICK_HOLDERS, &nick.key()[..])? else {
        return Ok(None);
    };
    let own = rows.get(&DOMAIN_NICKS, &account)?;
    Ok(own.filter(|Detail(own)| nick.matches(own)).map(|_| account))
}

/// The nickname that an account holds. After a network split, two accounts might have registered the same
/// nickname, and only one of them holds it.
fn held_nick(rows: &OwnerRows<'_>, account: &BareJid) -> Result<Option<String>, StoreError> {
    let Some(Detail(nick)) = rows.get(&DOMAIN_NICKS, account)? else { return Ok(None) };
    Ok((holder(rows, &FoldedNick::of(&nick))?.as_ref() == Some(account)).then_some(nick))
}

/// The changes that give an account `nick`, or that remove its nickname if `nick` is empty.
fn changes(
    rows: &OwnerRows<'_>,
    account: &BareJid,
    nick: &str,
) -> Result<Vec<DurableChange>, StoreError> {
    let domain = rows.owner();
    let key = FoldedNick::of(nick).key();
    let former = held_nick(rows, account)?.map(|former| FoldedNick::of(&former).key());
    let former = former.filter(|former| *former != key);
    let mut changes = Vec::from_iter(former.map(|key| DOMAIN_NICK_HOLDERS.remove(domain, &key)));
    if nick.is_empty() {
        changes.push(DOMAIN_NICKS.remove(domain, account));
    } else {
        changes.push(DOMAIN_NICKS.put(domain, account, &Detail(nick.to_owned())));
        changes.push(DOMAIN_NICK_HOLDERS.put(domain, &key, &NickHolder(account.clone())));
    }
    Ok(changes)
}

impl MucService {
    /// Reserves `nick` for an account in all rooms of `domain`, in place of its former one. An empty
    /// `nick` ends the registration. Occupants who already use the nickname stay.
    ///
    /// # Errors
    /// [`RoomError::Conflict`] if another account holds it, and others.
    pub async fn register_nick(
        &self,
        domain: &str,
        account: BareJid,
        nick: &str,
    ) -> Result<(), RoomError> {
        if !nick.is_empty() {
            FoldedNick::of_new(nick)?;
        }
        let request = NickRegistration { domain: domain.into(), account, nick: nick.into() };
        let answer = self.modules.cluster.call_home(REGISTER_NICK, domain, &request).await;
        answer.map_err(|error| RoomError::Unable(error.to_string()))?
    }

    /// Must run in the domain's queue.
    pub(super) async fn register_nick_here(
        self: Arc<Self>,
        NickRegistration { domain, account, nick }: NickRegistration,
    ) -> Result<(), RoomError> {
        let durable = &self.modules.durable;
        let rows = durable.load(&domain).await?;
        if holder(&rows, &FoldedNick::of(&nick))?.is_some_and(|holder| holder != account) {
            return Err(RoomError::Conflict("another account has registered this nickname".into()));
        }
        durable.change(changes(&rows, &account, &nick)?).await?;
        durable.flush().await;
        Ok(())
    }

    /// Lists the accounts that hold a nickname in `domain`, with their nicknames. `only` selects one account.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn registered_nicks(
        &self,
        domain: &str,
        only: Option<BareJid>,
    ) -> Result<Vec<(BareJid, String)>, StoreError> {
        let rows = self.modules.durable.load(domain).await?;
        let accounts = match only {
            Some(account) => vec![account],
            None => rows.all(&DOMAIN_NICKS)?.into_iter().map(|(account, _)| account).collect(),
        };
        let mut registered = Vec::new();
        for account in accounts {
            registered.extend(held_nick(&rows, &account)?.map(|nick| (account, nick)));
            tokio::task::consume_budget().await;
        }
        Ok(registered)
    }

    /// Whether `presence` asks for another account's registered nickname. `false` if the nickname is in use.
    pub(super) async fn is_nick_of_another(
        &self,
        room: &BareJid,
        presence: &Stanza,
    ) -> Result<bool, StoreError> {
        let Some(nick) = presence.to.as_ref().and_then(Jid::resource) else { return Ok(false) };
        if self.read_room(room, |state| state.occupant_by_nick(nick).is_some()) == Some(true) {
            return Ok(false);
        }
        let rows = self.modules.durable.load(room.domain()).await?;
        let holder = holder(&rows, &FoldedNick::of(nick))?;
        Ok(holder.is_some() && holder != presence.from.as_ref().map(Jid::bare))
    }

    /// Releases the registered nicknames of the accounts in `ended`.
    pub(super) async fn release_nicks(&self, ended: &EndedAccounts) -> Result<(), ChangeError> {
        let durable = &self.modules.durable;
        for domain in durable.find_by_address(&DOMAIN_NICKS, &ended.names()).await?.owners() {
            let Ok(owner) = BareJid::parse(&domain) else { continue };
            let rows = durable.load(&domain).await?;
            let named = ended.named_in(&self.modules, &DOMAIN_NICKS, &owner)?;
            for account in ended.unused(&self.modules, &named)? {
                durable.change(changes(&rows, &account, "")?).await?;
            }
        }
        Ok(())
    }
}
