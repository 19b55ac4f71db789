//! Converts the tables of ejabberd's SQL storage (`sql/mysql.sql` and the like, old and new schema)
//! to XEP-0227. Also converts those of MongooseIM (`priv/mysql.sql` and the like), most of which
//! are the same.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use crate::admin::import::{PIE, preferences_element};
use crate::cli::import::archives::{self, jid_of};
use crate::cli::import::erlang::ErlangTerm;
use crate::cli::import::mongooseim::{self, PreferenceRows};
use crate::cli::import::prosody::form_field;
use crate::cli::import::source::{
    ImportFileError, ImportOrigin, ImportRecord, ImportSink, scram_credentials,
};
use crate::cli::import::sql::{SqlRow, read_rows};
use crate::router::archive::config::ArchivePolicy;
use crate::xml::element::Element;
use crate::xmpp::namespaces::{
    BLOCKING, CLIENT, DATA, MUC_ADMIN, PRIVATE, PUBSUB, PUBSUB_OWNER, ROSTER, VCARD,
};

/// The tables that are read completely into memory before they are imported. The data of an account
/// must be sent to the node together, but it is spread over these tables, which come in any order.
///
/// The archive tables are not listed here: the module `archives` reads them in a second pass.
const TABLES: [&str; 21] = [
    "users",
    "rosterusers",
    "rostergroups",
    "spool",
    "vcard",
    "private_storage",
    "privacy_default_list",
    "privacy_list",
    "privacy_list_data",
    "archive_prefs",
    "muc_room",
    "pubsub_node",
    "pubsub_node_option",
    "pubsub_item",
    // of MongooseIM alone
    "offline_message",
    "muc_rooms",
    "muc_room_aff",
    "pubsub_nodes",
    "pubsub_items",
    "mam_server_user",
    "mam_config",
];

/// Maximum total size in bytes of the rows of [`TABLES`] that are held in memory. A larger dump is
/// refused. The operator can then export the data from ejabberd in the format of XEP-0227, which is
/// read incrementally.
pub(super) const TABLES_BYTES_MAX: usize = 4 << 30;

/// The data of one account or chat room.
#[derive(Default)]
struct EjabberdAccount {
    /// The place in the dump that defines the account or chat room. `None` if the dump has only
    /// data for the account, but no definition.
    origin: Option<ImportOrigin>,
    password: Option<String>,
    /// The account's data, each record with a sort key. The key of an offline message is its column
    /// `seq`, or `timestamp` if the table has no `seq`. Other records have the key 0.
    records: Vec<(u64, ImportOrigin, ImportRecord)>,
    contacts: BTreeMap<String, (ImportOrigin, Element)>,
    /// The roster groups of each contact.
    groups: HashMap<String, BTreeSet<String>>,
    /// The name of the account's default privacy list (XEP-0016), from the table
    /// `privacy_default_list`. It is not the "active list" of XEP-0016, which lasts for only one
    /// session.
    active_privacy_list: Option<String>,
}

/// A row of `pubsub_item`.
struct PubsubItemRow {
    origin: ImportOrigin,
    node_id: String,
    /// The time of publication, in a format that sorts by time.
    modified: String,
    element: Element,
}

/// A row of `privacy_list_data`.
struct PrivacyRuleRow {
    origin: ImportOrigin,
    list_id: String,
    /// The address that the rule blocks completely; `None` for other rules.
    blocked_jid: Option<String>,
}

#[derive(Default)]
struct EjabberdReader {
    accounts: BTreeMap<String, EjabberdAccount>,
    /// The owner and the name of each PEP node, by its id in ejabberd.
    pubsub_nodes: HashMap<String, (String, String)>,
    node_options: BTreeMap<String, (ImportOrigin, Element)>,
    pubsub_items: Vec<PubsubItemRow>,
    /// Maps ejabberd's id of each privacy list to the list's position in the dump, its owner and
    /// its name.
    privacy_lists: BTreeMap<String, (ImportOrigin, String, String)>,
    privacy_rules: Vec<PrivacyRuleRow>,
    /// Maps the id of each MongooseIM chat room to the room's position in the dump, its address and
    /// its options.
    mongooseim_rooms: BTreeMap<String, (ImportOrigin, String, String)>,
    /// The affiliations of each chat room of MongooseIM, by the id of the room.
    affiliations: HashMap<String, Vec<ErlangTerm>>,
    /// Maps the ids in MongooseIM's archive tables to the addresses of accounts and chat rooms.
    archive_owners: HashMap<String, String>,
    /// The archive preferences of each MongooseIM account, by the account's id in `archive_owners`.
    /// The value holds the account's rows of `mam_config`, and the position of the first of them in
    /// the dump.
    archive_preferences: BTreeMap<String, (ImportOrigin, PreferenceRows)>,
    bytes: usize,
    /// Whether the dump has an account whose domain is unknown. The import then fails, because the
    /// operator must name the domain.
    lacks_domain: bool,
}

/// Whether this is a table of ejabberd or MongooseIM from which data is imported.
pub(super) fn is_table(name: &str) -> bool {
    name == "archive" || TABLES.contains(&name)
}

/// Reads a dump. `domain` is used for accounts whose tables have no column for the domain.
pub(super) fn read(
    path: &Path,
    domain: Option<&str>,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    let mut reader = EjabberdReader::default();
    let wants = |table: &str| TABLES.contains(&table);
    read_rows(path, wants, &mut |origin, table, row| {
        row.report_damage(&origin, table, sink)?;
        reader.add_row(origin, table, row, domain)
    })?;
    if reader.lacks_domain {
        let origin = ImportOrigin { file: path.into(), line: 1 };
        let why = "the tables do not say of which domain the accounts are: --domain names it";
        return Err(ImportFileError::Content { origin, why: why.into() });
    }
    reader.assign_rows();
    let archive_owners = std::mem::take(&mut reader.archive_owners);
    reader.send_records(sink)?;
    archives::read(path, domain, &archive_owners, sink)
}

impl EjabberdReader {
    fn add_row(
        &mut self,
        origin: ImportOrigin,
        table: &str,
        row: &SqlRow<'_>,
        domain: Option<&str>,
    ) -> Result<(), ImportFileError> {
        self.bytes += row.size_bytes();
        if self.bytes > TABLES_BYTES_MAX {
            let why = "more than fits in memory: export XEP-0227 instead (export_piefxis)".into();
            return Err(ImportFileError::Content { origin, why });
        }
        let text = |column: &str| row.text(column).to_owned();
        match table {
            "pubsub_node" => {
                self.pubsub_nodes.insert(text("nodeid"), (text("host"), text("node")));
            }
            "pubsub_node_option" => {
                let first = || (origin, Element::new("x", DATA).attr("type", "submit"));
                let (origin, form) =
                    self.node_options.remove(row.text("nodeid")).unwrap_or_else(first);
                let name = format!("pubsub#{}", row.text("name"));
                let form = form.child(form_field(&name, row.text("val")));
                self.node_options.insert(text("nodeid"), (origin, form));
            }
            "pubsub_item" => {
                let element = Element::new("item", PUBSUB).attr("id", row.text("itemid"));
                // some items have only an id
                let payload = Element::parse(row.text("payload").as_bytes(), CLIENT);
                let element = payload.into_iter().fold(element, Element::child);
                let (node_id, modified) = (text("nodeid"), text("modification"));
                self.pubsub_items.push(PubsubItemRow { origin, node_id, modified, element });
            }
            "privacy_list_data" => {
                let is_all = matches!(row.text("match_all"), "1" | "t" | "true");
                let is_block = row.text("t") == "j" && row.text("action") == "d" && is_all;
                let blocked_jid = is_block.then(|| text("value"));
                self.privacy_rules.push(PrivacyRuleRow {
                    origin,
                    list_id: text("id"),
                    blocked_jid,
                });
            }
            "muc_room" => {
                let jid = format!("{}@{}", row.text("name"), row.text("host"));
                add_room(&mut self.accounts, jid, origin, ErlangTerm::parse(row.text("opts")));
            }
            "muc_rooms" => {
                let jid = format!("{}@{}", row.text("room_name"), row.text("muc_host"));
                self.mongooseim_rooms.insert(text("id"), (origin, jid, text("options")));
            }
            "muc_room_aff" => {
                let affiliations = self.affiliations.entry(text("room_id")).or_default();
                affiliations.push(mongooseim::affiliation(row));
            }
            "mam_server_user" => {
                let jid = format!("{}@{}", row.text("user_name"), row.text("server"));
                self.archive_owners.insert(text("id"), jid);
            }
            "mam_config" => {
                let first = || (origin, PreferenceRows::new());
                let (_, rows) =
                    self.archive_preferences.entry(text("user_id")).or_insert_with(first);
                rows.push((text("remote_jid"), text("behaviour")));
            }
            "pubsub_nodes" => {
                let form = mongooseim::node_form(row.text("options"));
                self.node_options.insert(text("nidx"), (origin, form));
                self.pubsub_nodes.insert(text("nidx"), (text("p_key"), text("name")));
            }
            "pubsub_items" => {
                let element = mongooseim::published_item(row);
                let (node_id, modified) = (text("nidx"), text("modified_at"));
                self.pubsub_items.push(PubsubItemRow { origin, node_id, modified, element });
            }
            _ => match jid_of(row, domain) {
                Some(jid) if table == "privacy_list" => {
                    self.privacy_lists.insert(text("id"), (origin, jid, text("name")));
                }
                Some(jid) => self.accounts.entry(jid).or_default().add_row(origin, table, row),
                None => self.lacks_domain = true,
            },
        }
        Ok(())
    }

    /// Assigns rows that contain only an id, and no address, to their accounts and chat rooms. For
    /// example, the row of a published item has only the id of its PEP node.
    ///
    /// Other tables map these ids to addresses. So call this function only after all tables have
    /// been read.
    fn assign_rows(&mut self) {
        let accounts = &mut self.accounts;
        for (id, (origin, jid, options)) in std::mem::take(&mut self.mongooseim_rooms) {
            let affiliations = self.affiliations.remove(&id).unwrap_or_default();
            add_room(accounts, jid, origin, mongooseim::room_options(&options, affiliations));
        }
        for (id, (origin, rows)) in std::mem::take(&mut self.archive_preferences) {
            let Some(owner) = self.archive_owners.get(&id) else { continue };
            let preferences = mongooseim::archive_preferences(rows);
            add_record(accounts, owner, origin, ImportRecord::Data(preferences));
        }
        for (number, (origin, form)) in std::mem::take(&mut self.node_options) {
            let Some((host, node)) = self.pubsub_nodes.get(&number) else { continue };
            let configure = Element::new("configure", PUBSUB_OWNER).attr("node", node.as_str());
            let pubsub = Element::new("pubsub", PUBSUB_OWNER).child(configure.child(form));
            if host.contains('@') {
                add_record(accounts, host, origin, ImportRecord::Data(pubsub));
            }
        }
        self.pubsub_items.sort_by(|one, other| one.modified.cmp(&other.modified));
        for item in self.pubsub_items.drain(..) {
            let Some((host, node)) = self.pubsub_nodes.get(&item.node_id) else { continue };
            let items = Element::new("items", PUBSUB).attr("node", node.as_str());
            let pubsub = Element::new("pubsub", PUBSUB).child(items.child(item.element));
            add_record(accounts, host, item.origin, ImportRecord::Data(pubsub));
        }
        let default = |jid: &String, accounts: &BTreeMap<String, EjabberdAccount>| {
            accounts.get(jid).and_then(|account| account.active_privacy_list.clone())
        };
        let mut in_force: HashMap<String, String> = HashMap::new();
        for (number, (origin, jid, name)) in std::mem::take(&mut self.privacy_lists) {
            match default(&jid, accounts) {
                Some(default) if default == name => {
                    in_force.insert(number, jid);
                }
                _ => {
                    let what = format!("the privacy list {name}");
                    add_record(accounts, &jid, origin, skipped(&what, "it was not in force"));
                }
            }
        }
        for rule in self.privacy_rules.drain(..) {
            let Some(jid) = in_force.get(&rule.list_id) else { continue };
            let record = match rule.blocked_jid {
                Some(address) => {
                    let item = Element::new("item", BLOCKING).attr("jid", address);
                    ImportRecord::Data(Element::new("blocklist", BLOCKING).child(item))
                }
                None => skipped(
                    "a rule of a privacy list",
                    "only blocked addresses are supported (XEP-0191)",
                ),
            };
            add_record(accounts, jid, rule.origin, record);
        }
    }

    fn send_records(self, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
        for (jid, mut account) in self.accounts {
            account.records.sort_by_key(|(number, _, _)| *number);
            let first = account.records.first().map(|(_, origin, _)| origin);
            let contact = || account.contacts.values().next().map(|(origin, _)| origin);
            let Some(origin) = account.origin.as_ref().or(first).or_else(contact).cloned() else {
                continue;
            };
            let record = match (account.origin, jid.contains('@')) {
                (Some(_), _) => ImportRecord::Account { jid, password: account.password },
                (None, true) => ImportRecord::AccountData { jid },
                (None, false) => {
                    let why = "publishing services without an account are not supported";
                    sink(origin, skipped(&format!("what belongs to {jid}"), why))?;
                    continue;
                }
            };
            sink(origin.clone(), record)?;
            for (jid, (origin, item)) in account.contacts {
                let groups = account.groups.remove(&jid).unwrap_or_default();
                let group = |name: String| Element::new("group", ROSTER).text(name);
                let item = groups.into_iter().map(group).fold(item, Element::child);
                sink(origin, ImportRecord::Data(Element::new("query", ROSTER).child(item)))?;
            }
            account.records.into_iter().try_for_each(|(_, origin, record)| sink(origin, record))?;
            sink(origin, ImportRecord::AccountEnd)?;
        }
        Ok(())
    }
}

impl EjabberdAccount {
    /// Adds a row of `table` that belongs to this account.
    fn add_row(&mut self, origin: ImportOrigin, table: &str, row: &SqlRow<'_>) {
        let element = |column: &str| Element::parse(row.text(column).as_bytes(), CLIENT).ok();
        let child = |outer: Element, column: &str| element(column).map(|inner| outer.child(inner));
        let (element, what) = match table {
            "users" => {
                let keys = password_keys(row);
                self.password = keys.is_empty().then(|| row.text("password").to_owned());
                self.origin = Some(origin.clone());
                let keys =
                    keys.into_iter().map(|keys| (0, origin.clone(), ImportRecord::Data(keys)));
                return self.records.extend(keys);
            }
            "rosterusers" => return self.add_contact(origin, row),
            "rostergroups" => {
                let groups = self.groups.entry(row.text("jid").to_owned()).or_default();
                groups.insert(row.text("grp").to_owned());
                return;
            }
            "privacy_default_list" => {
                self.active_privacy_list = Some(row.text("name").to_owned());
                return;
            }
            "archive_prefs" => {
                let unreadable = || skipped("archive preferences", "they cannot be read");
                let record = archive_preferences(row).map_or_else(unreadable, ImportRecord::Data);
                return self.records.push((0, origin, record));
            }
            "spool" => (child(Element::new("offline-messages", PIE), "xml"), "a stored message"),
            "offline_message" => {
                let message = mongooseim::stored_message(row);
                let list = |message| Element::new("offline-messages", PIE).child(message);
                (message.map(list), "a stored message")
            }
            "vcard" => (element("vcard").filter(|vcard| vcard.is("vCard", VCARD)), "a vCard"),
            _ => (child(Element::new("query", PRIVATE), "data"), "private XML"),
        };
        let record =
            element.map_or_else(|| skipped(what, "it is not well-formed XML"), ImportRecord::Data);
        // PostgreSQL reuses the space of deleted rows, so rows are not in order
        let number = row.get("seq").or_else(|| row.get("timestamp")).unwrap_or_default();
        let number = number.parse().unwrap_or_default();
        self.records.push((number, origin, record));
    }

    fn add_contact(&mut self, origin: ImportOrigin, row: &SqlRow<'_>) {
        let subscription = match row.text("subscription") {
            "B" => "both",
            "T" => "to",
            "F" => "from",
            _ => "none",
        };
        let contact = row.text("jid").to_owned();
        let mut item = Element::new("item", ROSTER)
            .attr("jid", contact.clone())
            .attr("subscription", subscription);
        if !row.text("nick").is_empty() {
            item = item.attr("name", row.text("nick"));
        }
        let ask = row.text("ask");
        if matches!(ask, "O" | "B" | "S") {
            item = item.attr("ask", "subscribe");
        }
        if matches!(ask, "I" | "B") {
            let mut request = Element::new("presence", CLIENT)
                .attr("from", contact.clone())
                .attr("type", "subscribe");
            if !row.text("askmessage").is_empty() {
                request =
                    request.child(Element::new("status", CLIENT).text(row.text("askmessage")));
            }
            self.records.push((0, origin.clone(), ImportRecord::Data(request)));
            if subscription == "none" && ask == "I" {
                // a subscription request does not make a contact
                return;
            }
        }
        self.contacts.insert(contact, (origin, item));
    }
}

fn add_record(
    accounts: &mut BTreeMap<String, EjabberdAccount>,
    jid: &str,
    origin: ImportOrigin,
    record: ImportRecord,
) {
    accounts.entry(jid.to_owned()).or_default().records.push((0, origin, record));
}

fn skipped(what: &str, why: &str) -> ImportRecord {
    ImportRecord::Skipped { what: what.into(), why: why.into() }
}

/// Adds a chat room to `accounts`. `options` are the room's options in ejabberd's format, or `None`
/// if they could not be parsed.
fn add_room(
    accounts: &mut BTreeMap<String, EjabberdAccount>,
    jid: String,
    origin: ImportOrigin,
    options: Option<ErlangTerm>,
) {
    let records: Vec<ImportRecord> = match options {
        Some(options) => {
            let vcard = options.get("vcard").and_then(ErlangTerm::text).unwrap_or_default();
            let vcard = Element::parse(vcard.as_bytes(), CLIENT).ok();
            let vcard = vcard.filter(|vcard| vcard.is("vCard", VCARD));
            let elements = std::iter::once(room_element(&jid, &options)).chain(vcard);
            elements.map(ImportRecord::Data).collect()
        }
        None => vec![skipped("the room", "its options cannot be read")],
    };
    let room = accounts.entry(jid).or_default();
    room.origin = Some(origin.clone());
    room.records.extend(records.into_iter().map(|record| (0, origin.clone(), record)));
}

/// Returns the SCRAM keys in a row of the table `users`. The list is empty if the password is
/// stored as plain text.
fn password_keys(row: &SqlRow<'_>) -> Vec<Element> {
    if let Some(details) = row.get("pass_details").filter(|details| !details.is_empty()) {
        return mongooseim::password_keys(details);
    }
    let salt = row.get("salt").filter(|salt| !salt.is_empty());
    let keys = salt.map(|salt| {
        let (server_key, stored_key) = (row.text("serverkey"), row.text("password"));
        scram_credentials(row.text("iterationcount"), salt, server_key, stored_key)
    });
    keys.into_iter().collect()
}

/// The archive preferences in a row of `archive_prefs`. Returns `None` if they are not valid.
fn archive_preferences(row: &SqlRow<'_>) -> Option<Element> {
    let default = ArchivePolicy::of_word(row.text("def"))?;
    let always = ErlangTerm::parse(row.text("always"))?;
    let never = ErlangTerm::parse(row.text("never"))?;
    let always = always.parts().iter().filter_map(bare_address).map(|address| (address, true));
    let never = never.parts().iter().filter_map(bare_address).map(|address| (address, false));
    Some(preferences_element(default, always.chain(never)))
}

/// Returns the bare address in a tuple `{NAME, DOMAIN, RESOURCE}`, or `None` if the term is not
/// such a tuple.
fn bare_address(tuple: &ErlangTerm) -> Option<String> {
    let [name, domain, ..] = tuple.parts() else { return None };
    Some(match (name.text().unwrap_or_default(), domain.text().unwrap_or_default()) {
        ("", domain) => domain.to_owned(),
        (name, domain) => format!("{name}@{domain}"),
    })
}

/// Builds the message that sets the subject of a chat room, from the room's options. Returns `None`
/// if the room has no subject.
fn subject_message(room: &str, options: &ErlangTerm) -> Option<Element> {
    // a list of `{text, LANGUAGE, TEXT}`; older versions and MongooseIM store a single text
    let subject = options.get("subject")?;
    let subject = match subject.parts().first() {
        Some(text) => text.parts().last()?.text()?,
        None => subject.text().filter(|subject| !subject.is_empty())?,
    };
    // newer versions add the real address to the nickname
    let author = options.get("subject_author");
    let nick = author.and_then(|author| author.parts().first().unwrap_or(author).text());
    let from = match nick.unwrap_or_default() {
        "" => room.to_owned(),
        nick => format!("{room}/{nick}"),
    };
    let message = Element::new("message", CLIENT).attr("type", "groupchat").attr("from", from);
    Some(message.child(Element::new("subject", CLIENT).text(subject)))
}

/// Converts the options of the persistent chat room `jid` from ejabberd's format to an element
/// `<room/>`, which contains the configuration form, the affiliations and the subject.
fn room_element(jid: &str, options: &ErlangTerm) -> Element {
    let text = |name: &str| options.get(name).and_then(ErlangTerm::text).unwrap_or_default();
    let is_so = |name: &str| if text(name) == "true" { "1" } else { "0" };
    let whois = if text("anonymous") == "false" { "anyone" } else { "moderators" };
    // in a room that is not moderated, visitors may write as well
    let is_moderated = text("members_by_default") == "false" && text("moderated") != "false";
    let fields = [
        ("roomname", text("title")),
        ("roomdesc", text("description")),
        ("persistentroom", "1"),
        ("publicroom", is_so("public")),
        ("membersonly", is_so("members_only")),
        ("moderatedroom", if is_moderated { "1" } else { "0" }),
        ("allowinvites", is_so("allow_user_invites")),
        ("changesubject", is_so("allow_change_subj")),
        ("passwordprotectedroom", is_so("password_protected")),
        ("roomsecret", text("password")),
        ("whois", whois),
    ];
    let form = fields
        .into_iter()
        .fold(Element::new("x", DATA).attr("type", "submit"), |form, (name, value)| {
            form.child(form_field(&format!("muc#roomconfig_{name}"), value))
        });
    let mut affiliations = Element::new("query", MUC_ADMIN);
    for entry in options.get("affiliations").map(ErlangTerm::parts).unwrap_or_default() {
        let [who, what] = entry.parts() else { continue };
        let Some(jid) = bare_address(who) else { continue };
        // the affiliation, with or without a reason
        let (affiliation, reason) = match what.parts() {
            [affiliation, reason] => (affiliation.text(), reason.text().unwrap_or_default()),
            _ => (what.text(), ""),
        };
        let item = Element::new("item", MUC_ADMIN)
            .attr("jid", jid)
            .attr("affiliation", affiliation.unwrap_or("none"));
        affiliations = affiliations.child(match reason {
            "" => item,
            reason => item.child(Element::new("reason", MUC_ADMIN).text(reason)),
        });
    }
    let room = Element::new("room", PIE).child(form).child(affiliations);
    subject_message(jid, options).into_iter().fold(room, Element::child)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::import::source::tests::describe_records;

    /// A short dump in the format of `ejabberdctl export2sql` in ejabberd 23.01.
    const DUMP: &str = "-- Mnesia table: passwd\n\
        INSERT INTO users(username, password, serverkey, salt, iterationcount) VALUES ('romeo', 'txWD', '7jUO', 'm4fU', 4096);\n\
        INSERT INTO users(username, password, serverkey, salt, iterationcount) VALUES ('nurse', 'plain', '', '', 0);\n\
        INSERT INTO archive(username, timestamp, peer, bare_peer, xml, txt, kind, nick) VALUES ('romeo', 1797617578706270, 'j@d', 'j@d', '<message to=''j@d'' xmlns=''jabber:client''><body>1</body></message>', '1', 'chat', '');\n\
        insert into pubsub_node(host,node,nodeid,parent,plugin) values ('romeo@d', 'urn:n', 1, '', 'pep');\n\
        insert into pubsub_node_option(nodeid,name,val) values (1, 'access_model', 'open');\n\
        insert into pubsub_item(itemid,nodeid,creation,modification,publisher,payload) values ('x', 1, '', '', '', '<a xmlns=''urn:n''/>');\n\
        INSERT INTO rosterusers(username, jid, nick, subscription, ask, askmessage, server, subscribe, type) VALUES ('romeo', 'j@d', 'J \\\"m\\\"', 'B', 'N', '', 'N', '', 'item');\n\
        INSERT INTO rostergroups(username, jid, grp) VALUES ('romeo', 'j@d', 'G');\n\
        INSERT INTO rosterusers(username, jid, nick, subscription, ask, askmessage, server, subscribe, type) VALUES ('nurse', 'romeo@d', '', 'N', 'I', 'hi', 'N', '', 'item');\n\
        INSERT INTO vcard(username, vcard) VALUES ('ghost', '<vCard xmlns=''vcard-temp''/>');\n";

    fn read_dump(text: &str, domain: Option<&str>) -> Vec<String> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("dump.sql");
        std::fs::write(&path, text).expect("writable");
        let found = describe_records(|sink| read(&path, domain, sink));
        let folder_name = folder.path().display().to_string();
        found.into_iter().map(|line| line.replace(&folder_name, "")).collect()
    }

    #[test]
    fn data_of_an_account_is_returned_together() {
        assert_eq!(
            read_dump(DUMP, Some("d")),
            [
                "data of ghost@d",
                "<vCard xmlns='vcard-temp'/>",
                "nurse@d \"plain\"",
                "<presence xmlns='jabber:client' from='romeo@d' type='subscribe'><status>hi</status></presence>",
                "romeo@d",
                "<query xmlns='jabber:iq:roster'><item jid='j@d' subscription='both' \
                 name='J &quot;m&quot;'><group>G</group></item></query>",
                "<scram-credentials xmlns='urn:xmpp:pie:0#scram'><iter-count>4096</iter-count>\
                 <salt>m4fU</salt><server-key>7jUO</server-key><stored-key>txWD</stored-key>\
                 </scram-credentials>",
                "<pubsub xmlns='http://jabber.org/protocol/pubsub#owner'><configure node='urn:n'>\
                 <x xmlns='jabber:x:data' type='submit'><field var='pubsub#access_model'>\
                 <value>open</value></field></x></configure></pubsub>",
                "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='urn:n'>\
                 <item id='x'><a xmlns='urn:n'/></item></items></pubsub>",
                "data of romeo@d",
                "<archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' \
                 id='1797617578706270'><forwarded xmlns='urn:xmpp:forward:0'>\
                 <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:12:58.706Z'/>\
                 <message xmlns='jabber:client' to='j@d'><body>1</body></message></forwarded>\
                 </result></archive>",
            ]
        );
    }

    /// The same tables as each database writes them with its own tool. In the dump of PostgreSQL,
    /// the tables are sorted by name.
    #[test]
    fn dumps_of_all_databases_give_the_same_records() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/operator/dumps");
        for name in ["mariadb-10.11", "postgresql-15", "sqlite-3.40", "sqlite-3.53"] {
            let path = folder.join(format!("{name}.sql"));
            let found = describe_records(|sink| read(&path, Some("old.example"), sink));
            let (room, found) = found.split_at(2);
            assert!(room[1].contains("<value>The \"Hall\"</value>"), "{name}: {room:?}");
            // the line numbers differ
            let without_line = |record: &String| match record.strip_prefix("line ") {
                Some(left) => left.split_once(": ").expect("a reason").1.to_owned(),
                None => record.clone(),
            };
            let expected = [
                "juliet@old.example \"jul!et\"",
                "the privacy list unused: it was not in force",
                "<offline-messages xmlns='urn:xmpp:pie:0'><message xmlns='jabber:client' \
                 to='juliet@old.example' from='romeo@old.example/pc' type='chat'><body>line 1\n\
                 line 2&#xD;\n\t\\n is no line; it's \"text\" é</body></message></offline-messages>",
                "romeo@old.example \"r0m30 \\\\ 'q'\"",
                "<query xmlns='jabber:iq:roster'><item jid='juliet@old.example' \
                 subscription='both' name='J &quot;q&quot;'><group>Capulet</group>\
                 <group>Friends &amp; Co</group></item></query>",
                "<pubsub xmlns='http://jabber.org/protocol/pubsub#owner'><configure node='urn:x:1'>\
                 <x xmlns='jabber:x:data' type='submit'><field var='pubsub#access_model'>\
                 <value>open</value></field></x></configure></pubsub>",
                "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='urn:x:1'>\
                 <item id='current'><a xmlns='urn:x:1'/></item></items></pubsub>",
                "the privacy list holiday: it was not in force",
                "<blocklist xmlns='urn:xmpp:blocking'><item jid='spam@old.example'/></blocklist>",
                "data of romeo@old.example",
                "<archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' \
                 id='1797617578706270'><forwarded xmlns='urn:xmpp:forward:0'>\
                 <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:12:58.706Z'/>\
                 <message xmlns='jabber:client' to='juliet@old.example'><body>said</body>\
                 </message></forwarded></result></archive>",
                "archive of hall@rooms.old.example",
                "<archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' \
                 id='1797617578706270'><forwarded xmlns='urn:xmpp:forward:0'>\
                 <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:12:58.706Z'/>\
                 <message xmlns='jabber:client' from='hall@rooms.old.example/r' type='groupchat'>\
                 <body>said in the room</body><x xmlns='http://jabber.org/protocol/muc#user'>\
                 <item jid='hall@rooms.old.example/r'/></x></message></forwarded></result></archive>",
            ];
            assert_eq!(found.iter().map(without_line).collect::<Vec<_>>(), expected, "{name}");
        }
    }

    #[test]
    fn messages_are_returned_in_the_order_in_which_they_were_sent() {
        let row = |table: &str, at: u32| match table {
            "spool" => format!(
                "INSERT INTO spool(username, xml, seq) VALUES ('a', '<message>{at}</message>', {at});\n"
            ),
            _ => format!(
                "INSERT INTO archive(username, xml, timestamp) VALUES ('a', '<message>{at}</message>', {at});\n"
            ),
        };
        let user = "INSERT INTO users(username, password) VALUES ('a', 'x');\n";
        let rows = ["spool", "archive"].map(|table| row(table, 10) + &row(table, 9)).concat();
        let found = read_dump(&format!("{rows}{user}"), Some("d"));
        let at = |text: &str| found.iter().filter(|record| record.contains(text)).count();
        assert_eq!((found.len(), at(">9</message>"), at(">10</message>")), (6, 2, 2), "{found:?}");
        for (first, second) in [(1, 2), (4, 5)] {
            assert!(found[first].contains(">9<") && found[second].contains(">10<"), "{found:?}");
        }
    }

    #[test]
    fn a_dump_without_domains_needs_an_option() {
        let found = read_dump(DUMP, None);
        assert!(found.last().is_some_and(|last| last.contains("--domain names it")), "{found:?}");
    }

    /// Rows of the tables of MongooseIM 6, in the format of `pg_dump`.
    #[test]
    fn tables_of_mongooseim_are_read() {
        let row = |columns: &str, values: &[&str]| {
            format!("COPY public.{columns} FROM stdin;\n{}\n\\.\n", values.join("\t"))
        };
        let keys = "==SCRAM==,c3RvcmVk,c2VydmVy,c2FsdA==,4096";
        let rooms = "{\"title\":\"The \\\\\"Hall\\\\\"\",\"public\":true,\"anonymous\":false}";
        let message = "<message type='chat'><body>hi</body></message>";
        let options = "{\"access_model\":\"open\",\"max_items\":1,\"roster_groups_allowed\":[]}";
        let dump = [
            row("users (username, server, password, pass_details)", &["romeo", "im", "", keys]),
            row("users (username, server, password, pass_details)", &["nurse", "im", "x", "\\N"]),
            row(
                "rosterusers (server, username, jid, nick, subscription, ask, askmessage)",
                &["im", "romeo", "j@im", "", "B", "N", ""],
            ),
            row(
                "offline_message (id, \"timestamp\", expire, server, username, from_jid, packet)",
                &["1", "1797617602000000", "\\N", "im", "nurse", "romeo@im/pc", message],
            ),
            row(
                "muc_room_aff (room_id, luser, lserver, resource, aff)",
                &["7", "romeo", "im", "", "1"],
            ),
            row("muc_rooms (id, muc_host, room_name, options)", &["7", "r.im", "hall", rooms]),
            row("pubsub_nodes (nidx, p_key, name, options)", &["3", "nurse@im", "urn:n", options]),
            row(
                "pubsub_items (nidx, itemid, modified_at, payload)",
                &["3", "x", "1", "<item><a xmlns='urn:n'/></item>"],
            ),
            row("mam_message (id, user_id, message)", &["1", "99", "\\\\x83"]),
        ];
        let found = read_dump(&dump.concat(), None);
        let expected = [
            "nurse@im \"x\"",
            "<pubsub xmlns='http://jabber.org/protocol/pubsub#owner'><configure node='urn:n'>\
             <x xmlns='jabber:x:data' type='submit'><field var='pubsub#access_model'>\
             <value>open</value></field><field var='pubsub#max_items'><value>1</value></field></x>\
             </configure></pubsub>",
            "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='urn:n'>\
             <item id='x'><a xmlns='urn:n'/></item></items></pubsub>",
            "<offline-messages xmlns='urn:xmpp:pie:0'><message xmlns='jabber:client' type='chat' \
             from='romeo@im/pc' to='nurse@im'><body>hi</body>\
             <delay xmlns='urn:xmpp:delay' from='im' stamp='2026-12-18T18:13:22.000Z'/></message>\
             </offline-messages>",
            "romeo@im",
            "<query xmlns='jabber:iq:roster'><item jid='j@im' subscription='both'/></query>",
            "<scram-credentials xmlns='urn:xmpp:pie:0#scram'><iter-count>4096</iter-count>\
             <salt>c2FsdA==</salt><server-key>c2VydmVy</server-key><stored-key>c3RvcmVk</stored-key>\
             </scram-credentials>",
        ];
        assert_eq!(found[0], "hall@r.im", "{found:?}");
        for part in [
            "<field var='muc#roomconfig_roomname'><value>The \"Hall\"</value></field>",
            "<field var='muc#roomconfig_whois'><value>anyone</value></field>",
            "<item jid='romeo@im' affiliation='owner'/>",
        ] {
            assert!(found[1].contains(part), "{part} is not in {}", found[1]);
        }
        assert_eq!(found[2..9], expected);
        let why = "the dump does not say whose they are";
        assert!(found[9].ends_with(&format!("messages in the table mam_message: {why}")));
        assert_eq!(found.len(), 10, "{found:?}");
    }

    /// Messages as MongooseIM stores them by default: as compressed Erlang terms. One is from
    /// `pg_dump`, the other from `mysqldump --hex-blob`.
    #[test]
    fn archives_of_mongooseim_are_read() {
        const IN_ROOM: &str = "8350000001a6789c5550cb6ac4300cccab6ccbfe8461a1a7b2b99752f62b7a57622576\
            b0a3202b64f7ef1bc74bdaf8e291468c46632a9dbddcbd43e7b32c3b790c017a742b2e\
            4d115b953c268ce0ad679aa7d68024a2b03a7e393c4ba16dca807337be5a3f4491c21c\
            f4ab86f463237253eaec75255a0d0291fbe92c07515f0bb10edfea5d7962545ba5eca8\
            c4a08ada1f6a31b813f08746bdcf281b76acb313861626d4c3d14b7e4f3e36f7b13d86\
            882e4664faaceb019a06f94adcd71393504baef6737b9903f2f382e36956d0ffcbed0c\
            5d679d05b1346e1b68199113570e29bb339347ba595fafb9a6b4995c4adb934606211e\
            d6f70b38be7607";
        const TO_NURSE: &str = "836804640005786d6c656c6d000000076d65737361676574000000016d00000002746f\
            6d000000086e7572736540696d6c000000016804640005786d6c656c6d00000004626f\
            647974000000006c000000016802640008786d6c63646174616d0000000268696a6a";
        let postgresql = format!(
            "COPY public.mam_muc_message (id, room_id, sender_id, nick_name, message) FROM stdin;\n\
             460190100148805121\t2\t1\tRomeo\t\\\\x{IN_ROOM}\n\\.\n\
             COPY public.mam_server_user (id, server, user_name) FROM stdin;\n\
             1\tim\tromeo\n2\tr.im\thall\n\\.\n"
        );
        let found = read_dump(&postgresql, None);
        assert_eq!((found.len(), found[0].as_str()), (2, "archive of hall@r.im"), "{found:?}");
        for part in [
            "stamp='2026-12-18T18:12:58.706Z'",
            "<message xmlns='jabber:client' from='hall@r.im/Romeo' id='a' type='groupchat'>",
            "<body>first &lt;words&gt; &amp; more words",
            "jid='romeo@im/pc'",
        ] {
            assert!(found[1].contains(part), "{part} is not in {}", found[1]);
        }
        let mysql = format!(
            "-- MySQL dump 10.13\n\
             INSERT INTO `mam_message` (`id`, `user_id`, `remote_bare_jid`, `remote_resource`, \
             `direction`, `message`) VALUES (460190100148805121,1,'nurse','','O',0x{TO_NURSE});\n\
             INSERT INTO `mam_server_user` (`id`, `server`, `user_name`) VALUES (1,'im','romeo');\n"
        );
        let found = read_dump(&mysql, None);
        assert_eq!((found.len(), found[0].as_str()), (2, "data of romeo@im"), "{found:?}");
        let message = "from='romeo@im' to='nurse@im'><body>hi</body></message>";
        assert!(found[1].contains(message), "{}", found[1]);
    }

    #[test]
    fn archive_preferences_are_read() {
        let ejabberd = "INSERT INTO archive_prefs(username, def, always, never) VALUES \
            ('a', 'never', '[{<<\"b\">>,<<\"d\">>,<<>>},{<<>>,<<\"x\">>,<<>>}]', '[]'), ('b', 'no', '', '');\n";
        let mongooseim = "COPY public.mam_config (user_id, remote_jid, behaviour) FROM stdin;\n\
            1\tb@d\tN\n1\t\tR\n1\tx\tA\n2\t\tN\n\\.\n\
            COPY public.mam_server_user (id, server, user_name) FROM stdin;\n1\td\ta\n\\.\n";
        let found = read_dump(ejabberd, Some("d"));
        let expected = [
            "data of a@d",
            "<prefs xmlns='urn:xmpp:mam:2' default='never'><always><jid>b@d</jid><jid>x</jid>\
             </always><never/></prefs>",
            "data of b@d",
            "line 1: archive preferences: they cannot be read",
        ];
        assert_eq!(found, expected);
        let expected = "<prefs xmlns='urn:xmpp:mam:2' default='roster'><always><jid>x</jid></always>\
                        <never><jid>b@d</jid></never></prefs>";
        assert_eq!(read_dump(mongooseim, None), ["data of a@d", expected]);
    }

    /// A message that ejabberd 23.01 has stored with `compress_xml: true`, in the format of
    /// `pg_dump`.
    #[test]
    fn compressed_messages_are_read() {
        let found = read_dump(
            "COPY public.archive (username, \"timestamp\", peer, xml, kind, nick) FROM stdin;\n\
             hall@r.d\t1797617578706270\tjuliet@d/pc\t\x01\x06\x07\x03\\f\x02\\b\x02\x01\x05hello\x04\x04\
             \tgroupchat\tJuliet\n\\.\n",
            None,
        );
        assert_eq!((found.len(), found[0].as_str()), (2, "archive of hall@r.d"), "{found:?}");
        let message = "<message xmlns='jabber:client' from='hall@r.d/Juliet' type='groupchat'>\
                       <body>hello</body>";
        assert!(found[1].contains(message), "{}", found[1]);
    }

    /// `ejabberdctl export2sql` writes the archives of chat rooms twice, which must not duplicate
    /// the messages.
    #[test]
    fn archive_of_a_room_has_each_message_once() {
        let row = |micros: u32, text: &str| {
            format!(
                "INSERT INTO archive(username, timestamp, peer, xml, kind, nick) VALUES ('hall@r.d', \
                 {micros}, 'a@d/pc', '<message type=''groupchat'' from=''a@d/pc'' to=''hall@r.d''>\
                 <body>{text}</body></message>', 'groupchat', 'Ann');\n"
            )
        };
        let rows = row(2_000, "two") + &row(1_000, "one");
        let found = read_dump(&format!("{rows}{rows}"), Some("d"));
        assert_eq!((found.len(), found[0].as_str()), (3, "archive of hall@r.d"), "{found:?}");
        for (element, text) in found[1..].iter().zip(["one", "two"]) {
            let message = format!(
                "<message xmlns='jabber:client' from='hall@r.d/Ann' type='groupchat'>\
                 <body>{text}</body><x xmlns='http://jabber.org/protocol/muc#user'>\
                 <item jid='a@d/pc'/></x></message>"
            );
            assert!(element.contains(&message), "{element}");
        }
    }

    #[test]
    fn rooms_are_read_with_their_affiliations() {
        let dump = "INSERT INTO muc_room(name, host, opts) VALUES ('hall', 'r.d', \
            '[{title,<<\"The Hall\">>},{public,true},{anonymous,false},{members_by_default,true},\
            {affiliations,[{{<<\"a\">>,<<\"d\">>,<<>>},{owner,<<>>}},{{<<>>,<<\"x\">>,<<>>},outcast}]},\
            {vcard,<<\"<vCard xmlns=''vcard-temp''/>\">>},{subject,[{text,<<\"en\">>,<<\"Tea\">>}]},\
            {subject_author,{<<\"Ann\">>,{jid,<<\"a\">>,<<\"d\">>,<<>>}}}]');";
        let found = read_dump(dump, None);
        assert_eq!((found.len(), found[0].as_str()), (3, "hall@r.d"), "{found:?}");
        assert_eq!(found[2], "<vCard xmlns='vcard-temp'/>");
        for part in [
            "<field var='muc#roomconfig_roomname'><value>The Hall</value></field>",
            "<field var='muc#roomconfig_whois'><value>anyone</value></field>",
            "<field var='muc#roomconfig_moderatedroom'><value>0</value></field>",
            "<item jid='a@d' affiliation='owner'/><item jid='x' affiliation='outcast'/>",
            "type='groupchat' from='hall@r.d/Ann'><subject>Tea</subject></message>",
        ] {
            assert!(found[1].contains(part), "{part} is not in {}", found[1]);
        }
    }
}
