//! Changes of roles and affiliations (XEP-0045 §8.2 to §9.8, §10.3 to §10.8). A request is executed
//! completely or not at all.

use std::collections::{BTreeSet, HashMap, HashSet};

use jabiru_util::compact::CompactCollect;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::MUC_ADMIN;
use jabiru_xmpp::stanza::Stanza;

use crate::affiliation::{Affiliation, Role, may_affiliate, may_demote};
use crate::handler::{Origin, RoomHandler};
use crate::limits::{LIST_BYTES_MAX, REASON_LIMIT, escaped_bytes};
use crate::membership::members::NewEntry;
use crate::occupancy::entry::SelfPresence;
use crate::parts::nickname::FoldedNick;
use crate::parts::{AffiliationEntry, Occupant};
use crate::rows::row_access::RowChanges;
use crate::settings::RoomSettings;
use crate::stanzas::fan_out::FanOut;
use crate::stanzas::pages::{PagePlace, PageRequest};
use crate::stanzas::{self, PresenceDetails};
use crate::state::step::{RoomChange, RoomRecipients};

/// A lower bound for the size of an `<item/>` in a list of affiliations, in bytes.
const ITEM_BYTES_MIN: usize = 32;

/// A requested change of a role or an affiliation. `parse_item` has checked the sender's right to make it.
enum AdminItem {
    Role { nick: Box<str>, role: Role, details: PresenceDetails },
    Affiliation { account: BareJid, entry: AffiliationEntry, details: PresenceDetails },
}

impl AdminItem {
    fn new_entry(&self) -> Option<NewEntry<'_>> {
        let Self::Affiliation { account, entry, .. } = self else { return None };
        Some((account, entry))
    }
}

impl RoomHandler<'_> {
    pub(crate) fn handle_admin_query(&mut self, query: &Element) -> Result<(), StanzaError> {
        let items = query.elements().filter(|element| element.is("item", MUC_ADMIN));
        let items: Vec<&Element> = items.collect();
        if items.is_empty() {
            return Err(StanzaCondition::BadRequest.into());
        }
        if self.input.stanza.kind == Kind::Iq(IqType::Get) {
            return self.reply_lists(&items, PageRequest::read(query)?);
        }
        if self.repeats_resignation(&items) {
            self.reply_result(bytes::Bytes::new());
            return Ok(());
        }
        self.check_length(&items)?;
        let admin_items = items.into_iter().map(|item| self.parse_item(item));
        let admin_items = last_of_each_target(admin_items.collect::<Result<_, _>>()?);
        let entries: Vec<_> = admin_items.iter().filter_map(AdminItem::new_entry).collect();
        self.check_owner_remains(&entries)?;
        self.check_reserved_nicks(&admin_items)?;
        self.check_fan_out(&admin_items)?;
        if !self.prepare_entries(&entries, RowChanges::new(&self.state.jid, self.access))? {
            return Ok(());
        }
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

    /// Whether the sender has given up its rights as an admin or owner, and now repeats that request. The
    /// repetition gets a result, although the sender may no longer change affiliations.
    fn repeats_resignation(&self, items: &[&Element]) -> bool {
        let own = self.authority();
        let is_done = |item: &&Element| {
            item.attribute("jid") == Some(self.from.bare_str())
                && item.attribute("affiliation") == Some(own.word())
        };
        self.input.is_repeated() && own < Affiliation::Admin && items.iter().all(is_done)
    }

    /// Refuses a request that changes too many affiliations, before the rows of its accounts are read. This
    /// only saves work: `check_fan_out` would refuse the request too.
    fn check_length(&self, items: &[&Element]) -> Result<(), StanzaError> {
        let check = |count: usize| match count {
            0 | 1 => Ok(()),
            _ => FanOut::new(self.state).add_affiliations(count),
        };
        if self.authority() < Affiliation::Admin || check(items.len()).is_ok() {
            return Ok(());
        }
        let affiliations = items.iter().filter(|item| item.attribute("role").is_none());
        let mut accounts = HashSet::with_capacity(items.len());
        accounts.extend(
            affiliations.filter_map(|item| Some(Jid::parse(item.attribute("jid")?).ok()?.bare())),
        );
        check(accounts.len())
    }

    /// Parses an `<item/>` of a request, and checks that the sender may make the change.
    fn parse_item(&mut self, item: &Element) -> Result<AdminItem, StanzaError> {
        let reason: Option<Box<str>> =
            item.find("reason", MUC_ADMIN).map(|reason| reason.own_text().into());
        REASON_LIMIT.check_text(reason.as_deref())?;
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
                self.learn(&account)?;
                let before = self.state.entry(&account);
                let nick = match (item.attribute("nick"), before) {
                    _ if affiliation < Affiliation::Member => "".into(),
                    (Some(""), _) | (None, None) => "".into(),
                    (Some(nick), Some(before)) if *nick == *before.nick => before.nick.clone(),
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
        let own = self.authority();
        let is_moderator = match self.state.occupant_by_jid(&self.from) {
            Some(actor) => actor.role == Role::Moderator || self.context.is_admin,
            None => own >= Affiliation::Admin,
        };
        if !is_moderator {
            return Err(StanzaCondition::Forbidden.into());
        }
        let occupant = self.state.occupant_by_nick(nick).ok_or(StanzaCondition::ItemNotFound)?;
        let other = self.state.affiliation(&occupant.account);
        let about_moderators = role == Role::Moderator || occupant.role == Role::Moderator;
        let is_own = occupant.account == self.account();
        let is_privileged = role != Role::None && other >= Affiliation::Admin;
        let is_demoted = role < occupant.role;
        // checked first: §8.4 and §9.7 require `not-allowed` if the occupant has a higher affiliation
        if is_demoted && (is_privileged || !(may_demote(own, other) || is_own)) {
            return Err(StanzaCondition::NotAllowed.into());
        }
        if role != Role::None && about_moderators && own < Affiliation::Admin {
            return Err(StanzaCondition::Forbidden.into());
        }
        Ok(())
    }

    fn may_change_affiliation(
        &self,
        account: &BareJid,
        to: &AffiliationEntry,
    ) -> Result<(), StanzaError> {
        let own = self.authority();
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
        Ok(())
    }

    /// Checks that each nickname that the request newly reserves is valid, and that afterwards only
    /// one account has reserved it or uses it.
    fn check_reserved_nicks(&self, items: &[AdminItem]) -> Result<(), StanzaError> {
        let entries = &self.state.stored.affiliations;
        let (mut changed, mut new_nicks) = (HashSet::new(), HashMap::new());
        for item in items {
            let AdminItem::Affiliation { account, entry, .. } = item else { continue };
            if self.state.entry(account).is_some_and(|before| before.nick == entry.nick) {
                continue;
            }
            changed.insert(account);
            if !entry.nick.is_empty()
                && new_nicks.insert(FoldedNick::of_new(&entry.nick)?, account).is_some()
            {
                return Err(StanzaCondition::Conflict.into());
            }
        }
        if new_nicks.is_empty() {
            return Ok(());
        }
        for (nick, account) in &new_nicks {
            let holder = self.nick_holder(nick)?;
            if holder.is_some_and(|holder| holder != **account && !changed.contains(&holder)) {
                return Err(StanzaCondition::Conflict.into());
            }
        }
        let kept = entries.iter().filter(|(jid, _)| !changed.contains(jid));
        let reserved = kept.map(|(jid, entry)| (jid, &*entry.nick));
        let used = self.state.occupants().map(|one| (&one.account, one.address.resource()));
        let is_taken = |(holder, nick): (&BareJid, &str)| {
            new_nicks.get(&FoldedNick::of(nick)).is_some_and(|account| *account != holder)
        };
        match reserved.chain(used).any(is_taken) {
            true => Err(StanzaCondition::Conflict.into()),
            false => Ok(()),
        }
    }

    /// Refuses a request if the room would have to send too many stanzas to announce its changes.
    ///
    /// A request with one item that concerns one occupant is never refused. Neither is a single item that
    /// only removes occupants, such as the ban of a flooding domain. Each occupant can be removed only once,
    /// and many removals are announced gradually (`departures`).
    fn check_fan_out(&self, items: &[AdminItem]) -> Result<(), StanzaError> {
        let settings = &self.state.stored.settings;
        match items {
            [AdminItem::Role { .. }] => return Ok(()),
            [AdminItem::Affiliation { account, entry, .. }] => {
                let removes = entry.affiliation == Affiliation::Outcast
                    || settings.is_members_only
                        && entry.affiliation == Affiliation::None
                        && !self.has_domain_entry(account);
                let is_single = self.affected_occupants(account).count() <= 1;
                if removes || is_single || self.origin == Origin::Operator {
                    return Ok(());
                }
            }
            _ => {}
        }
        let mut fan_out = FanOut::new(self.state);
        for item in items {
            let (occupants, makes_moderators, details): (Vec<&Occupant>, _, _) = match item {
                AdminItem::Role { nick, role, details } => {
                    let occupant = self.state.occupant_by_nick(nick);
                    (occupant.into_iter().collect(), *role == Role::Moderator, details)
                }
                AdminItem::Affiliation { account, entry, details } => {
                    let occupants: Vec<_> = self.affected_occupants(account).collect();
                    if occupants.is_empty() {
                        fan_out.add_announcement(account.as_str().len() + entry.nick.len())?;
                    }
                    (occupants, entry.affiliation >= Affiliation::Admin, details)
                }
            };
            let texts = [&details.actor, &details.reason].into_iter().flatten();
            let details_bytes: usize = texts.map(|text| escaped_bytes(text)).sum();
            for occupant in occupants {
                let shown = occupant.shown_session();
                let bytes =
                    shown.map_or(0, |shown| shown.presence.len() + shown.jid.as_str().len());
                fan_out.add_presence(bytes + details_bytes)?;
                if makes_moderators && !self.state.may_see_addresses(occupant) {
                    fan_out.add_moderator(occupant.sessions.len())?;
                }
            }
        }
        Ok(())
    }

    /// Whether `account` is a user's address whose domain has an affiliation with the room.
    pub(crate) fn has_domain_entry(&self, account: &BareJid) -> bool {
        let domain = BareJid::parse(account.domain()).ok().filter(|domain| domain != account);
        domain.is_some_and(|domain| self.state.stored.affiliations.contains_key(&domain))
    }

    /// The occupants to whom the affiliation of `account` applies. If `account` is a domain, these are its
    /// users who have no affiliation of their own.
    fn affected_occupants<'a>(
        &'a self,
        account: &'a BareJid,
    ) -> impl Iterator<Item = &'a Occupant> {
        let is_domain = account.local().is_none();
        self.state.occupants().filter(move |occupant| {
            occupant.account == *account
                || is_domain
                    && occupant.account.domain() == account.as_str()
                    && self.state.entry(&occupant.account).is_none()
        })
    }

    /// Refuses a request that would remove the room's last owner (§10.4). A room that has no owner
    /// anyway, such as an imported one, is not affected.
    pub(super) fn check_owner_remains(&self, entries: &[NewEntry<'_>]) -> Result<(), StanzaError> {
        let stored = &self.state.stored;
        let changed: BTreeSet<&BareJid> =
            entries.iter().map(|one| one.0).filter(|jid| stored.is_owner(jid)).collect_set();
        if changed.is_empty()
            || entries.iter().any(|(_, entry)| entry.affiliation == Affiliation::Owner)
            || stored.owners().any(|owner| !changed.contains(owner))
        {
            return Ok(());
        }
        let text = "this is the only owner of the room: make another account its owner first";
        Err(StanzaError::from(StanzaCondition::Conflict).with_text(text))
    }

    /// Changes an occupant's role. [`Role::None`] removes the occupant from the room.
    pub(crate) fn change_role(
        &mut self,
        occupant: &Occupant,
        role: Role,
        details: &PresenceDetails,
    ) {
        if role == Role::None {
            return self.remove_occupant(occupant, details.with_status(307));
        }
        let saw_addresses = self.state.may_see_addresses(occupant);
        let mut occupant = Occupant { role, ..occupant.clone() };
        for session in &mut occupant.sessions {
            session.presence = role.allowed_presence(session.presence.clone());
        }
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

    /// Applies and announces a new affiliation. Store it first: [`Self::prepare_entries`] must return `true`.
    pub(crate) fn change_affiliation(
        &mut self,
        account: &BareJid,
        entry: AffiliationEntry,
        details: &PresenceDetails,
    ) {
        let (from, to) = (self.state.affiliation(account), entry.affiliation);
        let occupants: Vec<(Occupant, Affiliation)> = self
            .affected_occupants(account)
            .map(|occupant| (occupant.clone(), self.state.affiliation(&occupant.account)))
            .collect();
        let announced = entry.clone();
        self.set_entry(account, entry);
        self.plan_removals(occupants.len());
        let RoomSettings { is_members_only, is_moderated, .. } = self.state.stored.settings;
        if occupants.is_empty() && from != to {
            // a new member gets no invitation from the room: the client that adds a member also invites it
            return self.announce_affiliation(account, &announced);
        }
        if from != to {
            self.announce_to_subscribers(account, to);
        }
        for (occupant, from) in occupants {
            let to = self.state.affiliation(&occupant.account);
            if to == Affiliation::Outcast {
                self.remove_occupant(&occupant, details.with_status(301));
            } else if is_members_only && to < Affiliation::Member {
                self.remove_occupant(&occupant, details.with_status(321));
            } else {
                let role = occupant.role.after_affiliation_change(from, to, is_moderated);
                self.change_role(&occupant, role, details);
            }
        }
    }

    /// Answers with the lists that `items` ask for, each of them once.
    fn reply_lists(
        &mut self,
        items: &[&Element],
        page: Option<PageRequest>,
    ) -> Result<(), StanzaError> {
        let (mut roles, mut affiliations) = (Vec::new(), Vec::new());
        for item in items {
            let is_allowed = if let Some(role) = item.attribute("role") {
                let role = Role::read(role).ok_or(StanzaCondition::BadRequest)?;
                if roles.contains(&role) {
                    continue;
                }
                roles.push(role);
                self.is_moderator()
            } else {
                let affiliation = item.attribute("affiliation").and_then(Affiliation::read);
                let affiliation = affiliation.ok_or(StanzaCondition::BadRequest)?;
                if affiliations.contains(&affiliation) {
                    continue;
                }
                affiliations.push(affiliation);
                self.may_see_affiliations(affiliation)
            };
            if !is_allowed {
                return Err(StanzaCondition::Forbidden.into());
            }
        }
        if roles.is_empty() {
            return self.reply_affiliations(&affiliations, page);
        }
        // lists of occupants have no pages, so lists of affiliations in the same request are not paged either
        let is_wanted = |affiliation| affiliations.contains(&affiliation);
        let whole = (&PagePlace::From(String::new()), LIST_BYTES_MAX / ITEM_BYTES_MIN);
        let entries = self.state.affiliation_page(self.access, is_wanted, whole)?;
        let occupants = roles
            .into_iter()
            .flat_map(|role| self.state.occupants().filter(move |occupant| occupant.role == role));
        let items = occupants.map(|occupant| self.occupant_item(occupant));
        let items = items.chain(entries.iter().map(|(jid, entry)| entry.to_item(jid)));
        let payload = Self::list_payload(MUC_ADMIN, items)?;
        self.reply_result(payload);
        Ok(())
    }

    /// Whether the sender is a moderator in the room, or at least an admin of it.
    pub(crate) fn is_moderator(&self) -> bool {
        let occupant = self.state.occupant_by_jid(&self.from);
        occupant.is_some_and(|occupant| occupant.role == Role::Moderator)
            || self.authority() >= Affiliation::Admin
    }

    pub(super) fn may_see_affiliations(&self, wanted: Affiliation) -> bool {
        let own = self.authority();
        own >= Affiliation::Admin
            || self.state.stored.settings.shows_addresses()
                && wanted >= Affiliation::Member
                && (own >= Affiliation::Member || self.state.occupant_by_jid(&self.from).is_some())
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

fn last_of_each_target(mut items: Vec<AdminItem>) -> Vec<AdminItem> {
    let (mut nicks, mut accounts) = (HashSet::new(), HashSet::new());
    items.reverse();
    items.retain(|item| match item {
        AdminItem::Role { nick, .. } => nicks.insert(nick.clone()),
        AdminItem::Affiliation { account, .. } => accounts.insert(account.clone()),
    });
    items.reverse();
    items
}
