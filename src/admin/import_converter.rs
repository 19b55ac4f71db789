//! Converts the data of an account or a chat room from elements of XEP-0227 to rows of the durable
//! tables, which are stored on every node. The data of one account or room arrives in one or more
//! pieces, called parts. Each part gets its own converter.

pub(super) mod archive_preferences;
mod room_message;

use std::collections::BTreeMap;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::admin::Admin;
use crate::features::muc::room_parts::StoredRoom;
use crate::features::pep::bookmarks;
use crate::features::pep::options::PepNodeOptions;
use crate::features::pep::store::{self, PepStore};
use crate::features::private;
use crate::router::archive::ArchivePosition;
use crate::session_manager::access_model::AccessModel;
use crate::session_manager::contact::{Contact, RosterItem};
use crate::session_manager::contacts::ContactStore;
use crate::session_manager::offline::OfflineStore;
use crate::session_manager::subscription::{SubscriptionStanza, SubscriptionState};
use crate::store::change::DurableChange;
use crate::store::{Table, key_of};
use crate::util::unix_time::micros;
use crate::xml::element::Element;
use crate::xmpp::date;
use crate::xmpp::jid::{BareJid, Jid};
use crate::xmpp::namespaces::{
    BLOCKING, BOOKMARKS, CLIENT, DATA, DELAY, FORWARD, MAM, OLD_BOOKMARKS, PRIVACY, PRIVATE,
    PUBSUB, PUBSUB_OWNER, ROSTER, VCARD,
};
use crate::xmpp::stanza::Stanza;

/// Tolerance for archived messages whose timestamps are out of order, in microseconds. Other
/// servers export timestamps in whole seconds, so only the file shows the exact order.
///
/// A message may be slightly older than the previous one in the file. Within this tolerance, the
/// archive keeps the order of the file. Beyond it, the message is placed by its own timestamp.
const SAME_TIME_MICROS: u64 = 1_000_000;

/// Timestamps of an account's last imported archived message and last imported offline message, in
/// microseconds since 1970. A field is 0 until a message of its kind has been imported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastTimes {
    /// Time of the last archived message.
    pub archived: u64,
    /// Time of the last offline message.
    pub offline: u64,
}

/// Converts one part of the data of an account or chat room, and collects the rows until they are
/// written.
pub(super) struct ImportConverter<'a> {
    admin: &'a Admin,
    account: &'a BareJid,
    /// The account's contacts, collected until all elements have been read. They cannot be
    /// converted to rows earlier: a contact's roster item and subscription request are stored
    /// together, but come in separate elements.
    contacts: BTreeMap<BareJid, Contact>,
    /// The account's PEP nodes.
    pep_nodes: BTreeMap<String, PepNodeOptions>,
    /// State of the converted chat room; `None` if no element has described one.
    room: Option<StoredRoom>,
    changes: Vec<DurableChange>,
    /// Position of the last converted message in the account's archive.
    last_archived: ArchivePosition,
    /// Time of the last offline message, in microseconds since 1970. The next message is stored
    /// with a later time, so that the messages keep their order.
    last_offline_time: u64,
    /// Timestamp assigned to the last converted PEP item, in microseconds since 1970. Each item
    /// gets a later timestamp than the previous one, so that the items keep their order.
    last_item_time: u64,
}

/// Result of the conversion of one element. The error says why the element, or a part of it, was
/// left out.
type ConversionResult = Result<(), String>;

fn left_out(why: &str) -> ConversionResult {
    Err(why.to_owned())
}

/// Parses a timestamp (XEP-0082) into microseconds since 1970. Returns `None` if it is invalid or
/// before 1970.
fn parse_micros(text: &str) -> Option<u64> {
    u64::try_from(date::parse(text)?).ok()
}

impl<'a> ImportConverter<'a> {
    /// Creates the converter for one part of the data of `account`. `archived` is the number of
    /// archived messages in the earlier parts. `last_times` holds the timestamps of the last
    /// archived message and the last offline message imported so far.
    pub(super) fn new(
        admin: &'a Admin,
        account: &'a BareJid,
        archived: u64,
        last_times: LastTimes,
    ) -> Self {
        Self {
            admin,
            account,
            contacts: BTreeMap::new(),
            pep_nodes: BTreeMap::new(),
            room: None,
            changes: Vec::new(),
            last_archived: ArchivePosition { micros: last_times.archived, number: archived },
            last_offline_time: last_times.offline,
            last_item_time: micros(SystemTime::now()),
        }
    }

    /// Returns the timestamps of the last converted messages. The caller passes them to the
    /// converter for the account's next part.
    pub(super) fn last_times(&self) -> LastTimes {
        LastTimes { archived: self.last_archived.micros, offline: self.last_offline_time }
    }

    /// The converted chat room. `None` if no element has described one.
    pub(super) fn converted_room(&self) -> Option<&StoredRoom> {
        self.room.as_ref()
    }

    /// The rows of all converted elements.
    pub(super) fn into_changes(mut self) -> Vec<DurableChange> {
        let pep_store = PepStore::of(&self.admin.durable, self.account);
        let mut changes: Vec<DurableChange> = self
            .pep_nodes
            .iter()
            .map(|(node, options)| pep_store.put_node(node, options))
            .collect();
        for contact in self.contacts.values() {
            let stranger = Contact::stranger(contact.jid.clone());
            changes.extend(ContactStore::rows(self.account, &stranger, contact));
        }
        let room = self.room.as_ref().map(StoredRoom::encode);
        changes
            .extend(room.map(|row| DurableChange::put(Table::Rooms, self.account.as_str(), row)));
        changes.append(&mut self.changes);
        changes
    }

    /// Converts one element.
    ///
    /// # Errors
    ///
    /// The element, or some of its content, cannot be imported. The error says why.
    pub(super) fn convert(&mut self, element: &Element) -> ConversionResult {
        let each = |this: &mut Self, convert_child: fn(&mut Self, &Element) -> ConversionResult| {
            element.elements().map(|child| convert_child(this, child)).fold(Ok(()), Result::and)
        };
        match (element.name.as_str(), element.ns.as_str()) {
            ("query", ROSTER) => each(self, Self::convert_contact),
            ("presence", CLIENT) => self.convert_subscription_request(element),
            ("offline-messages", _) => each(self, Self::convert_offline_message),
            ("vCard", VCARD) => {
                let vcard = element.to_bytes("");
                self.changes.push(DurableChange::put(Table::Vcard, self.account.as_str(), vcard));
                Ok(())
            }
            ("query", PRIVATE) => each(self, Self::convert_private_xml),
            ("query", PRIVACY) => self.convert_privacy_lists(element),
            ("blocklist", BLOCKING) => each(self, Self::convert_blocked_item),
            ("pubsub", PUBSUB_OWNER) => each(self, Self::convert_pep_node),
            ("pubsub", PUBSUB) => each(self, Self::convert_pep_items),
            ("prefs", MAM) => self.convert_archive_preferences(element),
            ("archive", _) => each(self, Self::convert_archived_message),
            ("room", _) => self.convert_room(element),
            (name, ns) => Err(format!("<{name} xmlns='{ns}'/> is not supported")),
        }
    }

    fn convert_contact(&mut self, item: &Element) -> ConversionResult {
        let jid = item.attribute("jid").and_then(|jid| Jid::parse(jid).ok()).map(|jid| jid.bare());
        let Some(jid) = jid else { return left_out("a contact has no address") };
        if jid == *self.account {
            return left_out("an account cannot be its own contact");
        }
        let name = item.attribute("name").unwrap_or_default().to_owned();
        let groups =
            item.elements().filter(|child| child.is("group", ROSTER)).map(Element::own_text);
        let groups: std::collections::BTreeSet<String> =
            groups.filter(|group| !group.is_empty()).collect();
        let limits = &self.admin.roster_limits;
        let is_long = |text: &String| text.len() > limits.roster_name_bytes_max;
        if is_long(&name) || groups.iter().any(is_long) || groups.len() > limits.roster_groups_max {
            return Err(format!("the contact {jid}: its name or its groups are too long"));
        }
        let mut state = match item.attribute("subscription") {
            Some("to") => SubscriptionState::To,
            Some("from") => SubscriptionState::From,
            Some("both") => SubscriptionState::Both,
            Some("remove") => return Ok(()),
            _ => SubscriptionState::None,
        };
        if item.attribute("ask") == Some("subscribe") {
            state = state.send(SubscriptionStanza::Subscribe).state;
        }
        let contact = self.contacts.entry(jid.clone()).or_insert_with(|| Contact::stranger(jid));
        if contact.subscription.request.is_some() {
            state = state.receive(SubscriptionStanza::Subscribe).state;
        }
        contact.item = Some(RosterItem { name, groups });
        contact.subscription.state = state;
        contact.subscription.is_approved = matches!(item.attribute("approved"), Some("true" | "1"));
        Ok(())
    }

    /// Converts a subscription request that was not answered yet.
    fn convert_subscription_request(&mut self, presence: &Element) -> ConversionResult {
        if presence.attribute("type") != Some("subscribe") {
            return left_out("presence other than subscription requests is not imported");
        }
        let parsed = Stanza::parse_bytes(presence.to_bytes(CLIENT)).ok();
        let Some((mut request, from)) =
            parsed.and_then(|stanza| Some((stanza.clone(), stanza.from?.bare())))
        else {
            return left_out("a request without an address");
        };
        request.to = Some(self.account.clone().into());
        request.from = Some(from.clone().into());
        let contact = self.contacts.entry(from.clone()).or_insert_with(|| Contact::stranger(from));
        contact.subscription.state =
            contact.subscription.state.receive(SubscriptionStanza::Subscribe).state;
        contact.subscription.request = Some(request.write());
        Ok(())
    }

    fn convert_offline_message(&mut self, message: &Element) -> ConversionResult {
        let Ok(mut stanza) = Stanza::parse_bytes(message.to_bytes(CLIENT)) else {
            return left_out("a stored message is not a valid stanza");
        };
        let stamps = message.elements().filter(|child| child.is("delay", DELAY));
        // the last stamp was added by the server that stored the message
        let time = stamps.filter_map(|child| parse_micros(child.attribute("stamp")?)).last();
        stanza.to.get_or_insert_with(|| self.account.clone().into());
        // Many stamps are whole seconds, so each message gets a distinct time to keep the order of
        // the file. These times are the same in each run, so a repeated import adds no message
        // twice.
        let time = time.unwrap_or(0).max(self.last_offline_time + 1);
        self.last_offline_time = time;
        self.changes.push(OfflineStore::import_change(self.account, time, stanza.write()));
        Ok(())
    }

    fn convert_private_xml(&mut self, element: &Element) -> ConversionResult {
        if element.is("storage", OLD_BOOKMARKS) {
            let pep_store = PepStore::of(&self.admin.durable, self.account);
            let now = SystemTime::now();
            let plan = bookmarks::plan_changes(&pep_store, &element.to_bytes(""), now);
            let plan = plan.map_err(|_| "its bookmarks cannot be read".to_owned())?;
            self.changes.extend(plan.changes.into_iter().filter(|change| !change.summary().2));
            if plan.other_elements.elements().next().is_none() {
                return Ok(());
            }
            self.changes.extend(private::import_change(self.account, &plan.other_elements));
            return Ok(());
        }
        match private::import_change(self.account, element) {
            Some(row) => self.changes.push(row),
            None => return left_out("private XML without a namespace"),
        }
        Ok(())
    }

    /// Converts privacy lists to blocked addresses (XEP-0191). Only the default list is used,
    /// because the other lists were not in force. Each rule that denies all stanzas for one address
    /// becomes a block. Without a default list, nothing is blocked.
    fn convert_privacy_lists(&mut self, query: &Element) -> ConversionResult {
        let default = query.find("default", PRIVACY).and_then(|child| child.attribute("name"));
        let mut result = Ok(());
        for list in query.elements().filter(|child| child.is("list", PRIVACY)) {
            let name = list.attribute("name");
            if default.is_none() || name != default {
                let name = name.unwrap_or_default();
                result = Err(format!("the privacy list {name}: it was not in force"));
                continue;
            }
            for item in list.elements() {
                let is_block = item.attribute("type") == Some("jid")
                    && item.attribute("action") == Some("deny")
                    && item.elements().next().is_none();
                match item.attribute("value").filter(|_| is_block) {
                    Some(value) => result = result.and(self.add_block(value)),
                    None => {
                        let why = "a rule of a privacy list: only blocked addresses are supported";
                        result = left_out(why);
                    }
                }
            }
        }
        result
    }

    fn convert_blocked_item(&mut self, item: &Element) -> ConversionResult {
        self.add_block(item.attribute("jid").unwrap_or_default())
    }

    fn add_block(&mut self, address: &str) -> ConversionResult {
        let Ok(jid) = Jid::parse(address) else { return left_out("a blocked address is invalid") };
        let key = key_of(self.account.as_str(), jid.as_str().as_bytes());
        self.changes.push(DurableChange::put(Table::Blocked, key, ""));
        Ok(())
    }

    /// Converts the options of a PEP node. An access model that is not supported becomes
    /// `whitelist`.
    fn convert_pep_node(&mut self, configure: &Element) -> ConversionResult {
        let Some(node) = configure.attribute("node") else { return left_out("a node has no name") };
        let mut options = default_node_options(node);
        let mut result = Ok(());
        let fields = configure.find("x", DATA).into_iter().flat_map(Element::elements);
        for field in fields.filter(|child| child.is("field", DATA)) {
            let form = Element::new("x", DATA).attr("type", "submit").child(field.clone());
            let name = field.attribute("var").unwrap_or_default();
            match options.apply(&form) {
                Ok(changed) => options = changed,
                Err(_) if name == "pubsub#access_model" => {
                    options.access = AccessModel::Whitelist;
                    result =
                        Err(format!("the node {node}: only its owner may read it from now on"));
                }
                // other options only affect how many items are kept and who is notified
                Err(_) => {}
            }
        }
        self.pep_nodes.insert(node.to_owned(), options);
        result
    }

    fn convert_pep_items(&mut self, items: &Element) -> ConversionResult {
        let Some(node) = items.attribute("node") else { return left_out("a node has no name") };
        self.pep_nodes.entry(node.to_owned()).or_insert_with(|| default_node_options(node));
        let pep_store = PepStore::of(&self.admin.durable, self.account);
        for item in items.elements().filter(|child| child.is("item", PUBSUB)) {
            let payload = item.elements().next().map(|payload| payload.to_bytes(""));
            self.last_item_time = self.last_item_time.saturating_add(1);
            let stored =
                store::PepItem { time: self.last_item_time, payload: payload.unwrap_or_default() };
            let id = item.attribute("id").unwrap_or("current");
            self.changes.push(pep_store.put_item(node, id, &stored));
        }
        Ok(())
    }

    /// Converts the archive preferences of an account or chat room. For a chat room, they only
    /// determine whether its messages are archived.
    fn convert_archive_preferences(&mut self, prefs: &Element) -> ConversionResult {
        if self.admin.modules.muc_domains.contains(self.account.domain()) {
            let is_archived = prefs.attribute("default") != Some("never");
            let archive = self.admin.router.archive();
            self.changes.extend(archive.room_choice_change(self.account, is_archived));
            return Ok(());
        }
        archive_preferences::convert(self.account, prefs, &mut self.changes)
    }

    fn convert_archived_message(&mut self, result: &Element) -> ConversionResult {
        let archive = self.admin.router.archive();
        // An archive may be read in blocks that are not in order, and a clock may have been wrong
        // for a while. So only messages of about the same time are moved behind the last one.
        let time = archived_time(result).unwrap_or(u64::MAX);
        if self.last_archived.micros.saturating_sub(time) > SAME_TIME_MICROS {
            self.last_archived.micros = 0;
        }
        let last = &mut self.last_archived;
        let row = match self.admin.modules.muc_domains.contains(self.account.domain()) {
            true => room_message::to_row(&**archive, self.account, result, last)?,
            false => archive.import_message(self.account, None, result, last)?,
        };
        self.changes.push(row);
        Ok(())
    }

    fn convert_room(&mut self, room: &Element) -> ConversionResult {
        if !self.admin.modules.muc_domains.contains(self.account.domain()) {
            return left_out("its domain has no chat rooms here ([muc] domains)");
        }
        let default_reason = "its configuration is not supported";
        let (stored, archive_choice) = StoredRoom::import(self.account, room)
            .map_err(|error| error.text.unwrap_or(default_reason).to_owned())?;
        let affiliation_count = stored.affiliations.len();
        let stored = stored.without_excess_affiliations();
        let excess = affiliation_count - stored.affiliations.len();
        self.room = Some(stored);
        let archive = self.admin.router.archive();
        self.changes.extend(
            archive_choice.and_then(|is_on| archive.room_choice_change(self.account, is_on)),
        );
        match excess {
            0 => Ok(()),
            _ => Err(format!("{excess} of its {affiliation_count} affiliations: they do not fit")),
        }
    }
}

/// Returns the time at which the other server archived a message (XEP-0313), in microseconds
/// since 1970. Returns `None` if `result` has no valid timestamp.
fn archived_time(result: &Element) -> Option<u64> {
    let delay = result.find("forwarded", FORWARD)?.find("delay", DELAY)?;
    parse_micros(delay.attribute("stamp")?)
}

/// Returns the options for a PEP node that is imported without a configuration. If the node holds
/// private data, such as bookmarks, only its owner may read it.
fn default_node_options(node: &str) -> PepNodeOptions {
    let is_private = [BOOKMARKS, OLD_BOOKMARKS].contains(&node) || node.starts_with("urn:xmpp:mds");
    match is_private {
        true => PepNodeOptions {
            access: AccessModel::Whitelist,
            items_max: None,
            ..PepNodeOptions::default()
        },
        false => PepNodeOptions::default(),
    }
}
