//! Changes of roles and affiliations (XEP-0045 §8.2 to §9.8, §10.3 to §10.8). A request is executed
//! completely or not at all.

use std::collections::BTreeSet;

use crate::features::muc::affiliation::{Affiliation, Role, may_affiliate, may_demote};
use crate::features::muc::entry::SelfPresence;
use crate::features::muc::handler::RoomHandler;
use crate::features::muc::limits::REASON_LIMIT;
use crate::features::muc::room_parts::{AffiliationEntry, Occupant};
use crate::features::muc::settings::{RoomSettings, Whois};
use crate::features::muc::stanzas::{self, PresenceDetails};
use crate::features::muc::step::{RoomChange, RoomRecipients};
use crate::xml::element::Element;
use crate::xmpp::error::{StanzaCondition, StanzaError};
use crate::xmpp::jid::{BareJid, FullJid, Jid};
use crate::xmpp::kind::{IqType, Kind};
use crate::xmpp::namespaces::{CLIENT, MUC_ADMIN};
use crate::xmpp::stanza::Stanza;

/// A requested change of a role or an affiliation. `parse_item` has checked that the sender may
/// make it.
enum AdminItem {
    Role { nick: Box<str>, role: Role, details: PresenceDetails },
    Affiliation { account: BareJid, entry: AffiliationEntry, details: PresenceDetails },
}

impl AdminItem {
    /// The change that this item makes to the room's stored affiliations. Returns `None` for an
    /// item that changes a role, because roles are not stored.
    fn affiliation_change(&self) -> Option<RoomChange> {
        let Self::Affiliation { account, entry, .. } = self else { return None };
        let is_stored = entry.affiliation != Affiliation::None;
        Some(RoomChange::Affiliation(account.clone(), is_stored.then(|| entry.clone())))
    }
}

impl RoomHandler<'_> {
    pub(super) fn handle_admin_query(&mut self, query: &Element) -> Result<(), StanzaError> {
        let items = query.elements().filter(|element| element.is("item", MUC_ADMIN));
        let items: Vec<&Element> = items.collect();
        if items.is_empty() {
            return Err(StanzaCondition::BadRequest.into());
        }
        if self.input.stanza.kind == Kind::Iq(IqType::Get) {
            let list =
                items.into_iter().try_fold(Element::new("query", MUC_ADMIN), |list, item| {
                    Ok::<_, StanzaError>(
                        self.list_items(item)?.into_iter().fold(list, Element::child),
                    )
                })?;
            return self.reply_list(list.to_bytes(CLIENT));
        }
        let admin_items: Result<Vec<AdminItem>, StanzaError> =
            items.into_iter().map(|item| self.parse_item(item)).collect();
        let admin_items = admin_items?;
        self.check_owner_remains(&admin_items)?;
        let changes: Vec<RoomChange> =
            admin_items.iter().filter_map(AdminItem::affiliation_change).collect();
        self.state.check_size_limits(&changes)?;
        for item in admin_items {
            match item {
                AdminItem::Role { nick, role, details } => {
                    if let Some(occupant) = self.state.occupant_by_nick(&nick).cloned() {
                        self.change_role(&occupant, role, &details);
                    }
                }
                AdminItem::Affiliation { account, entry, details } => {
                    self.change_affiliation(&account, entry, &details);
                }
            }
        }
        self.reply_result(bytes::Bytes::new());
        Ok(())
    }

    /// Parses an `<item/>` of a request, and checks that the sender may make the change.
    fn parse_item(&self, item: &Element) -> Result<AdminItem, StanzaError> {
        let reason: Option<Box<str>> =
            item.find("reason", MUC_ADMIN).map(|reason| reason.own_text().into());
        REASON_LIMIT.check(reason.as_ref().map_or(0, |reason| reason.len()))?;
        let actor =
            self.state.occupant_by_jid(&self.from).map(|actor| actor.address.resource().into());
        let details = PresenceDetails { actor, reason, ..PresenceDetails::default() };
        match (item.attribute("role"), item.attribute("affiliation")) {
            (Some(role), None) => {
                let role = Role::read(role).ok_or(StanzaCondition::BadRequest)?;
                let nick = item.attribute("nick").ok_or(StanzaCondition::BadRequest)?;
                // the nickname is only parsed, not checked like a new one, because an older version
                // of this server may have accepted it
                let address = FullJid::parse(&format!("{}/{nick}", self.state.jid));
                let address = address.map_err(|_| StanzaCondition::JidMalformed)?;
                self.may_change_role(address.resource(), role)?;
                Ok(AdminItem::Role { nick: address.resource().into(), role, details })
            }
            (None, Some(affiliation)) => {
                let affiliation =
                    Affiliation::read(affiliation).ok_or(StanzaCondition::BadRequest)?;
                let jid = item.attribute("jid").ok_or(StanzaCondition::BadRequest)?;
                let account = Jid::parse(jid).map_err(|_| StanzaCondition::JidMalformed)?.bare();
                let before = self.state.stored.affiliations.get(&account);
                let nick = match (item.attribute("nick"), before) {
                    _ if affiliation < Affiliation::Member => "".into(),
                    (Some(""), _) | (None, None) => "".into(),
                    (Some(nick), _) => {
                        let address = self.state.jid.with_resource(nick);
                        address.map_err(|_| StanzaCondition::JidMalformed)?.resource().into()
                    }
                    (None, Some(before)) => before.nick.clone(),
                };
                let reason = details.reason.clone().unwrap_or_default();
                let entry = AffiliationEntry { affiliation, nick, reason };
                self.may_change_affiliation(&account, &entry)?;
                Ok(AdminItem::Affiliation { account, entry, details })
            }
            _ => Err(StanzaCondition::BadRequest.into()),
        }
    }

    fn may_change_role(&self, nick: &str, role: Role) -> Result<(), StanzaError> {
        let own = self.state.affiliation(&self.account());
        let is_moderator = match self.state.occupant_by_jid(&self.from) {
            Some(actor) => actor.role == Role::Moderator,
            None => own >= Affiliation::Admin,
        };
        if !is_moderator {
            return Err(StanzaCondition::Forbidden.into());
        }
        let occupant = self.state.occupant_by_nick(nick).ok_or(StanzaCondition::ItemNotFound)?;
        let other = self.state.affiliation(&occupant.account);
        let about_moderators = role == Role::Moderator || occupant.role == Role::Moderator;
        let is_own = occupant.account == self.account();
        if role != Role::None && about_moderators && own < Affiliation::Admin {
            return Err(StanzaCondition::Forbidden.into());
        }
        let is_privileged = role != Role::None && other >= Affiliation::Admin;
        let is_demoted = role < occupant.role;
        if is_demoted && (is_privileged || !(may_demote(own, other) || is_own)) {
            return Err(StanzaCondition::NotAllowed.into());
        }
        Ok(())
    }

    fn may_change_affiliation(
        &self,
        account: &BareJid,
        to: &AffiliationEntry,
    ) -> Result<(), StanzaError> {
        let own = self.state.affiliation(&self.account());
        if own < Affiliation::Admin {
            return Err(StanzaCondition::Forbidden.into());
        }
        if *account == self.account() && to.affiliation == Affiliation::Outcast {
            return Err(StanzaCondition::Conflict.into());
        }
        let from = self.state.affiliation(account);
        if from != to.affiliation && !may_affiliate(own, from, to.affiliation) {
            return Err(match to.affiliation >= Affiliation::Admin {
                true => StanzaCondition::Forbidden.into(),
                false => StanzaCondition::NotAllowed.into(),
            });
        }
        let mut others = self.state.stored.affiliations.iter();
        if !to.nick.is_empty() && others.any(|(jid, entry)| entry.nick == to.nick && jid != account)
        {
            return Err(StanzaCondition::Conflict.into());
        }
        Ok(())
    }

    /// Refuses a request that would remove the room's last owner (§10.4). A room that has no owner
    /// anyway, such as an imported one, is not affected.
    fn check_owner_remains(&self, items: &[AdminItem]) -> Result<(), StanzaError> {
        let entries = self.state.stored.affiliations.iter();
        let owners = entries.filter(|(_, entry)| entry.affiliation == Affiliation::Owner);
        let mut owners: BTreeSet<&BareJid> = owners.map(|(jid, _)| jid).collect();
        let had_owner = !owners.is_empty();
        for item in items {
            if let AdminItem::Affiliation { account, entry, .. } = item {
                match entry.affiliation {
                    Affiliation::Owner => owners.insert(account),
                    _ => owners.remove(account),
                };
            }
        }
        match had_owner && owners.is_empty() {
            true => Err(StanzaCondition::Conflict.into()),
            false => Ok(()),
        }
    }

    /// Changes an occupant's role. An occupant whose new role is [`Role::None`] is removed from the
    /// room.
    pub(super) fn change_role(
        &mut self,
        occupant: &Occupant,
        role: Role,
        details: &PresenceDetails,
    ) {
        if role == Role::None {
            return self.remove_occupant(
                occupant,
                PresenceDetails { status_codes: vec![307], ..details.clone() },
            );
        }
        let saw_addresses = self.state.may_see_addresses(occupant);
        let occupant = Occupant { role, ..occupant.clone() };
        self.apply_change(RoomChange::Occupant(occupant.clone()));
        self.send_presence(&occupant, details, SelfPresence::Separate);
        if !saw_addresses && self.state.may_see_addresses(&occupant) {
            self.send_real_addresses(&occupant);
        }
    }

    /// Sends the real addresses of all other occupants to an occupant who has become a moderator.
    fn send_real_addresses(&mut self, occupant: &Occupant) {
        let others = self.state.occupants().filter(|other| other.address != occupant.address);
        let details = PresenceDetails::default();
        let presences =
            others.map(|other| stanzas::presence(self.state, other, &details, (true, false)));
        for presence in presences.collect::<Vec<Stanza>>() {
            self.send_last(RoomRecipients::Addresses(occupant.jids()), &presence);
        }
    }

    fn change_affiliation(
        &mut self,
        account: &BareJid,
        entry: AffiliationEntry,
        details: &PresenceDetails,
    ) {
        let (from, to) = (self.state.affiliation(account), entry.affiliation);
        let is_domain = account.local().is_none();
        let is_affected = |occupant: &&Occupant| {
            occupant.account == *account
                || (is_domain && occupant.account.domain() == account.as_str())
        };
        let occupants = self.state.occupants().filter(is_affected);
        let occupants: Vec<(Occupant, Affiliation)> = occupants
            .map(|occupant| (occupant.clone(), self.state.affiliation(&occupant.account)))
            .collect();
        let is_stored = to != Affiliation::None;
        let announced = entry.clone();
        self.apply_change(RoomChange::Affiliation(account.clone(), is_stored.then_some(entry)));
        let RoomSettings { is_members_only, is_moderated, .. } = self.state.stored.settings;
        if occupants.is_empty() && from != to {
            // no invitation is sent: clients that add members invite them themselves
            return self.announce_affiliation(account, &announced);
        }
        for (occupant, from) in occupants {
            let to = self.state.affiliation(&occupant.account);
            if to == Affiliation::Outcast {
                self.remove_occupant(
                    &occupant,
                    PresenceDetails { status_codes: vec![301], ..details.clone() },
                );
            } else if is_members_only && to < Affiliation::Member {
                self.remove_occupant(
                    &occupant,
                    PresenceDetails { status_codes: vec![321], ..details.clone() },
                );
            } else {
                let role = occupant.role.after_affiliation_change(from, to, is_moderated);
                self.change_role(&occupant, role, details);
            }
        }
    }

    /// Lists the occupants that have a given role, or the accounts that have a given affiliation.
    /// `item` is the `<item/>` of an admin query, and names the role or the affiliation. Fails if
    /// the sender may not see the list.
    fn list_items(&self, item: &Element) -> Result<Vec<Element>, StanzaError> {
        let own = self.state.affiliation(&self.account());
        let requester = self.state.occupant_by_jid(&self.from);
        if let Some(role) = item.attribute("role") {
            let role = Role::read(role).ok_or(StanzaCondition::BadRequest)?;
            let is_moderator = requester.is_some_and(|occupant| occupant.role == Role::Moderator);
            if !is_moderator && own < Affiliation::Admin {
                return Err(StanzaCondition::Forbidden.into());
            }
            let matching = self.state.occupants().filter(|occupant| occupant.role == role);
            return Ok(matching.map(|occupant| self.occupant_item(occupant)).collect());
        }
        let wanted = item.attribute("affiliation").and_then(Affiliation::read);
        let wanted = wanted.ok_or(StanzaCondition::BadRequest)?;
        let is_open = self.state.stored.settings.whois == Whois::Anyone
            && wanted >= Affiliation::Member
            && (own >= Affiliation::Member || requester.is_some());
        if own < Affiliation::Admin && !is_open {
            return Err(StanzaCondition::Forbidden.into());
        }
        let entries = self.state.stored.affiliations.iter();
        let matching = entries.filter(|(_, entry)| entry.affiliation == wanted);
        Ok(matching.map(|(jid, entry)| affiliation_item(jid, entry)).collect())
    }

    fn occupant_item(&self, occupant: &Occupant) -> Element {
        let affiliation = self.state.affiliation(&occupant.account);
        let item = Element::new("item", MUC_ADMIN)
            .attr("affiliation", affiliation.word())
            .attr("nick", occupant.address.resource())
            .attr("role", occupant.role.word());
        match occupant.shown_session() {
            Some(session) => item.attr("jid", session.jid.as_str()),
            None => item,
        }
    }
}

fn affiliation_item(jid: &BareJid, entry: &AffiliationEntry) -> Element {
    let mut item = Element::new("item", MUC_ADMIN)
        .attr("affiliation", entry.affiliation.word())
        .attr("jid", jid.as_str());
    if !entry.nick.is_empty() {
        item = item.attr("nick", &*entry.nick);
    }
    match entry.reason.is_empty() {
        true => item,
        false => item.child(Element::new("reason", MUC_ADMIN).text(&*entry.reason)),
    }
}
