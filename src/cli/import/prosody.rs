//! Reads the data folder of Prosody (`data_path`, `/var/lib/prosody` on Debian). Its layout is
//! `HOST/STORE/FILE`, with one file per account. A store is Prosody's word for a kind of data, such
//! as rosters. The files of `mod_storage_xep0227` lie directly in the data folder, and are read by
//! the module `pie`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::admin::import::{PIE, PIE_SCRAM, preferences_element};
use crate::cli::import::archived_message::{archive_element, without_sender_address};
use crate::cli::import::lua::{LuaParser, LuaTable, LuaValue};
use crate::cli::import::pie;
use crate::cli::import::source::{
    ImportFileError, ImportOrigin, ImportRecord, ImportSink, decode_hex, decode_percent, read_text,
};
use crate::router::archive::config::ArchivePolicy;
use crate::xml::element::Element;
use crate::xmpp::date::utc;
use crate::xmpp::namespaces::{
    BLOCKING, CLIENT, DATA, DELAY, MUC_ADMIN, PRIVACY, PRIVATE, PUBSUB, PUBSUB_OWNER, ROSTER,
};

/// Maximum size of a file in bytes; a larger one ends the import. The limit is high because Prosody
/// keeps an account's whole message archive in one file.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// Prefix of the names of stores that contain the items of a PEP node. The name of the node
/// follows.
const PEP_PREFIX: &str = "pep_";

/// Character between the namespace and the name of an attribute in Prosody's files.
const NS_DIVIDER: char = '\u{1}';

/// Names of the imported Prosody stores with one Lua table per account, such as the roster.
pub(super) const ACCOUNT_VALUES: [&str; 8] =
    ["accounts", "roster", "vcard", "private", "blocklist", "privacy", "pep", "archive_prefs"];

/// Names of the imported Prosody stores with one list of messages per account.
const ACCOUNT_LISTS: [&str; 2] = ["offline", "archive"];

/// The store with the archives of chat rooms.
pub(super) const ROOM_ARCHIVES: &str = "muc_log";

/// Stores that are not imported, each with the reason that the import report gives. Stores that
/// hold only runtime state are not listed here, and are skipped silently.
pub(super) const LEFT_STORES: [(&str, &str); 3] = [
    ("cloud_notify", "clients register again for push notifications"),
    ("uploads", "uploaded files are not supported"),
    ("groups", "`jabiru group add` creates shared groups"),
];

/// Whether this is a data folder of Prosody, or the folder of one host in it.
pub(super) fn is_data_folder(path: &Path) -> bool {
    is_host_folder(path) || host_folders(path).next().is_some() || xml_files(path).next().is_some()
}

fn is_host_folder(path: &Path) -> bool {
    // if another service checks the passwords, there may be no folder `accounts`
    ["accounts", "roster", "offline", "config"].iter().any(|store| path.join(store).is_dir())
}

fn host_folders(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    folder_entries(path).into_iter().filter(|entry| is_host_folder(entry))
}

/// The files of `mod_storage_xep0227`: one for each account.
fn xml_files(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let is_xml = |file: &PathBuf| file.extension().is_some_and(|ending| ending == "xml");
    folder_entries(path).into_iter().filter(is_xml)
}

/// The files and folders in a folder, sorted.
fn folder_entries(path: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.sort();
    files
}

/// Reads Prosody's data and passes it to `sink`. `path` is either Prosody's data folder, which has
/// a subfolder for each host (domain), or the folder of a single host.
pub(super) fn read_all(path: &Path, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
    // other stores of the same accounts may be in the folders of the hosts
    xml_files(path).try_for_each(|file| pie::read(&file, sink))?;
    if is_host_folder(path) {
        return read_host(path, sink);
    }
    host_folders(path).try_for_each(|path| read_host(&path, sink))
}

/// Decodes the local part of an account or chat room from the name of its file. Returns `None` if
/// the name is not valid.
///
/// The file extension is removed first. A dot in the local part cannot be mistaken for the start of
/// the extension, because Prosody writes it as `%2e`.
fn decoded_name(path: &Path) -> Option<String> {
    decode_percent(path.file_stem()?.to_str()?).map(String::from)
}

/// The domain of a host, decoded from the name of its folder; `None` if the name is not valid.
fn host_domain(path: &Path) -> Result<Option<String>, ImportFileError> {
    // paths like `.` do not have the name of the folder in them
    let path = match path.file_name() {
        Some(_) => path.to_owned(),
        None => path.canonicalize().map_err(ImportFileError::file(path))?,
    };
    Ok(path.file_name().and_then(|name| decode_percent(name.to_str()?)).map(String::from))
}

fn read_host(path: &Path, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
    let Some(domain) = host_domain(path)? else {
        let (what, why) =
            ("all data in this folder".into(), "its name is not a valid domain".into());
        let origin = ImportOrigin { file: path.into(), line: 1 };
        return sink(origin, ImportRecord::Skipped { what, why });
    };
    for (file_stem, first_file) in account_files(path) {
        let Some(name) = decode_percent(&file_stem) else { continue };
        let jid = format!("{name}@{domain}");
        let mut account = ProsodyAccount {
            host_folder: path,
            file_stem: &file_stem,
            jid,
            shows_addresses: false,
            sink,
        };
        account.read_account(&first_file)?;
        account.send_record(&first_file, 1, ImportRecord::AccountEnd)?;
    }
    let mut rooms_with_addresses = BTreeSet::new();
    for file in folder_entries(&path.join("config")) {
        let Some(name) = decoded_name(&file) else { continue };
        let Some(room) = read_table(&file, sink)? else { continue };
        let (jid, origin) =
            (format!("{name}@{domain}"), ImportOrigin { file: file.into(), line: 1 });
        send_room(&origin, &jid, &room, sink)?;
        if shows_addresses(&room) {
            rooms_with_addresses.insert(jid);
        }
    }
    let archives = folder_entries(&path.join(ROOM_ARCHIVES));
    // newer versions of Prosody have an index beside each list
    for file in archives.iter().filter(|file| file.extension().is_some_and(|end| end == "list")) {
        let Some(file_stem) = file.file_stem().and_then(|stem| stem.to_str()) else { continue };
        let Some(name) = decode_percent(file_stem) else { continue };
        let jid = format!("{name}@{domain}");
        let start = ImportRecord::RoomArchive { jid: jid.clone() };
        let shows_addresses = rooms_with_addresses.contains(&jid);
        let mut room = ProsodyAccount { host_folder: path, file_stem, jid, shows_addresses, sink };
        room.send_record(file, 1, start)?;
        room.read_list_file(ROOM_ARCHIVES)?;
        room.send_record(file, 1, ImportRecord::AccountEnd)?;
    }
    for (store, why) in LEFT_STORES {
        let Some(file) = folder_entries(&path.join(store)).into_iter().next() else { continue };
        let what = format!("the store {store} of {domain}");
        let origin = ImportOrigin { file: file.into(), line: 1 };
        sink(origin, ImportRecord::Skipped { what, why: why.into() })?;
    }
    Ok(())
}

/// Finds the accounts of a host by listing the files in its stores.
///
/// An account's files have the same name in every store, apart from the extension. The result maps
/// that name to the path of one of the files, for example `juliet` to `HOST/accounts/juliet.dat`.
fn account_files(host_folder: &Path) -> BTreeMap<String, PathBuf> {
    let mut accounts = BTreeMap::new();
    let stores = ACCOUNT_VALUES.iter().chain(&ACCOUNT_LISTS);
    for file in stores.flat_map(|store| folder_entries(&host_folder.join(store))) {
        if let Some(stem) = file.file_stem().and_then(|stem| stem.to_str()) {
            accounts.entry(stem.to_owned()).or_insert(file);
        }
    }
    accounts
}

/// An account or a chat room whose files are being read.
struct ProsodyAccount<'a, 'b> {
    host_folder: &'a Path,
    /// The name of the account's files, without extension.
    file_stem: &'a str,
    jid: String,
    /// For a chat room, whether its occupants see each other's real addresses. Always `false` for
    /// an account.
    shows_addresses: bool,
    sink: &'a mut ImportSink<'b>,
}

/// Reads a file that contains one Lua table. Returns `None` if the file does not exist or contains
/// no valid table. A syntax error is also reported to `sink`.
fn read_table(path: &Path, sink: &mut ImportSink<'_>) -> Result<Option<LuaTable>, ImportFileError> {
    if !path.exists() {
        return Ok(None);
    }
    let text = read_text(path, FILE_BYTES_MAX)?;
    match LuaParser::new(&text).parse_return() {
        Ok(LuaValue::Table(table)) => Ok(Some(table)),
        Ok(_) => Ok(None),
        Err(error) => {
            let origin = ImportOrigin { file: path.into(), line: error.line };
            let what = "the rest of this file".into();
            sink(origin, ImportRecord::Skipped { what, why: error.why.into() })?;
            Ok(None)
        }
    }
}

impl ProsodyAccount<'_, '_> {
    fn store_path(&self, store: &str, ending: &str) -> PathBuf {
        self.host_folder.join(store).join(format!("{}.{ending}", self.file_stem))
    }

    fn send_record(
        &mut self,
        path: &Path,
        line: u64,
        record: ImportRecord,
    ) -> Result<(), ImportFileError> {
        (self.sink)(ImportOrigin { file: path.into(), line }, record)
    }

    /// Reads all data of the account. `first_file` is reported as the place where the account was
    /// found.
    fn read_account(&mut self, first_file: &Path) -> Result<(), ImportFileError> {
        let path = self.store_path("accounts", "dat");
        let records = match path.exists() {
            true => match read_table(&path, self.sink)? {
                Some(account) => account_records(self.jid.clone(), &account),
                None => {
                    let (account, why) = (self.jid.clone(), "its password cannot be read".into());
                    return self.send_record(
                        &path,
                        1,
                        ImportRecord::AccountSkipped { account, why },
                    );
                }
            },
            false => vec![ImportRecord::AccountData { jid: self.jid.clone() }],
        };
        for record in records {
            self.send_record(first_file, 1, record)?;
        }
        // older versions store blocked addresses as privacy lists
        let is_old = !self.store_path("blocklist", "dat").exists();
        let blocked = if is_old { "privacy" } else { "blocklist" };
        for store in ["roster", "vcard", "private", blocked, "pep", "archive_prefs"] {
            let path = self.store_path(store, "dat");
            let Some(table) = read_table(&path, self.sink)? else { continue };
            for element in store_elements(store, &table) {
                self.send_record(&path, 1, ImportRecord::Data(element))?;
            }
            if store == "pep" {
                self.read_pubsub_items(&table)?;
            }
        }
        self.read_list_file("offline")?;
        self.read_list_file("archive")
    }

    /// Reads the items of the account's PEP nodes. The keys of `nodes` are the names of the nodes.
    fn read_pubsub_items(&mut self, nodes: &LuaTable) -> Result<(), ImportFileError> {
        nodes.named().try_for_each(|(node, _)| self.read_list_file(&format!("{PEP_PREFIX}{node}")))
    }

    fn read_list_file(&mut self, store: &str) -> Result<(), ImportFileError> {
        let path = self.store_path(&encode_store(store), "list");
        let path = path.as_path();
        if !path.exists() {
            return Ok(());
        }
        let text = read_text(path, FILE_BYTES_MAX)?;
        let file: Arc<Path> = path.into();
        let mut reader = LuaParser::new(&text);
        // Prosody can also log who enters a chat room, but does not return that to clients
        let is_presence =
            |item: &LuaTable| item.get("name").and_then(LuaValue::text) == Some("presence");
        let mut is_readable = true;
        while is_readable {
            let (line, record) = match reader.next_item() {
                Ok(None) => return Ok(()),
                Ok(Some(item)) if store == ROOM_ARCHIVES && is_presence(&item) => continue,
                Ok(Some(item)) => {
                    let (what, why) = ("an entry".into(), "it is not a valid stanza".into());
                    let element = self.list_element(store, &item);
                    let skipped = ImportRecord::Skipped { what, why };
                    (reader.item_line(), element.map_or(skipped, ImportRecord::Data))
                }
                Err(error) => {
                    is_readable = reader.skip_damaged_item();
                    let what = if is_readable { "an entry" } else { "the rest of this file" };
                    let (what, why) = (what.into(), error.why.into());
                    (error.line, ImportRecord::Skipped { what, why })
                }
            };
            (self.sink)(ImportOrigin { file: Arc::clone(&file), line }, record)?;
        }
        Ok(())
    }

    fn list_element(&self, store: &str, item: &LuaTable) -> Option<Element> {
        let when = item.get("when").and_then(LuaValue::number).and_then(storage_time);
        // messages that versions before 0.10 have stored have the time only as an attribute
        let stamp = || Some(item.get("attr")?.table()?.get("stamp")?.text()?.to_owned());
        let entry = ProsodyListEntry {
            key: item.get("key").and_then(LuaValue::text).map(ToOwned::to_owned),
            stamp: when.or_else(stamp),
            stanza: stanza_element(item)?,
        };
        entry.into_element(store, &self.jid, self.shows_addresses)
    }
}

/// One entry of a list in Prosody's data: an offline or archived message, or an item of a PEP node.
pub(super) struct ProsodyListEntry {
    pub(super) key: Option<String>,
    /// When the entry was stored (XEP-0082).
    pub(super) stamp: Option<String>,
    pub(super) stanza: Element,
}

impl ProsodyListEntry {
    /// Whether the entries of the store with this name can be converted.
    pub(super) fn is_supported(store: &str) -> bool {
        matches!(store, "offline" | "archive" | ROOM_ARCHIVES) || store.starts_with(PEP_PREFIX)
    }

    /// Converts this entry to XEP-0227. `store` is the store that it comes from, and `jid` is the
    /// account or chat room that owns it. `shows_addresses` says whether `jid` is a non-anonymous
    /// chat room.
    ///
    /// Returns `None` if the store is not supported. Also returns `None` for an archived message
    /// that is invalid or has no timestamp.
    pub(super) fn into_element(
        self,
        store: &str,
        jid: &str,
        shows_addresses: bool,
    ) -> Option<Element> {
        match store {
            "offline" => {
                let message = offline_message(self.stanza, self.stamp, jid);
                Some(Element::new("offline-messages", PIE).child(message))
            }
            "archive" | ROOM_ARCHIVES => {
                let id = self.key.unwrap_or_default();
                // Prosody adds the sender's address only in non-anonymous rooms. In other rooms,
                // any such address was put there by the sender and may be forged. Prosody does not
                // return it to clients either.
                let message = match store == ROOM_ARCHIVES && !shows_addresses {
                    true => without_sender_address(self.stanza)?,
                    false => self.stanza,
                };
                Some(archive_element(&id, self.stamp?, message))
            }
            _ => {
                let node = store.strip_prefix(PEP_PREFIX)?;
                let id = self.key.unwrap_or_else(|| "current".into());
                let published = Element::new("item", PUBSUB).attr("id", id).child(self.stanza);
                let items = Element::new("items", PUBSUB).attr("node", node).child(published);
                Some(Element::new("pubsub", PUBSUB).child(items))
            }
        }
    }
}

/// Returns the first records of an account: an `Account` record, then a `Data` record if there are
/// SCRAM keys. `account` is the user's Lua table from Prosody's store `accounts`.
pub(super) fn account_records(jid: String, account: &LuaTable) -> Vec<ImportRecord> {
    let password = account.get("password").and_then(LuaValue::text).map(ToOwned::to_owned);
    let keys = scram_credentials(account).map(ImportRecord::Data);
    std::iter::once(ImportRecord::Account { jid, password }).chain(keys).collect()
}

/// Converts the data of one account in `store` to XEP-0227.
pub(super) fn store_elements(store: &str, table: &LuaTable) -> Vec<Element> {
    let stanzas = || table.named().filter_map(|(_, value)| stanza_element(value.table()?));
    match store {
        "roster" => roster_elements(table),
        "vcard" => stanza_element(table).into_iter().collect(),
        "private" => stanzas().map(|stanza| Element::new("query", PRIVATE).child(stanza)).collect(),
        "blocklist" => {
            let item = |(jid, _)| Element::new("item", BLOCKING).attr("jid", jid);
            let list = table.named().map(item);
            vec![list.fold(Element::new("blocklist", BLOCKING), Element::child)]
        }
        "privacy" => active_privacy_list(table).into_iter().collect(),
        "archive_prefs" => vec![archive_preferences(table)],
        "pep" => table
            .named()
            .filter_map(|(node, options)| {
                let options = options.table()?.get("config")?.table()?;
                let configure = Element::new("configure", PUBSUB_OWNER).attr("node", node);
                let configure = configure.child(node_form(options));
                Some(Element::new("pubsub", PUBSUB_OWNER).child(configure))
            })
            .collect(),
        _ => Vec::new(),
    }
}

/// The contacts of a roster, and the subscription requests that wait for an answer.
fn roster_elements(roster: &LuaTable) -> Vec<Element> {
    let mut elements = Vec::new();
    for (jid, item) in roster.named() {
        let Some(item) = item.table() else { continue };
        let text = |name: &str| item.get(name).and_then(LuaValue::text);
        let mut entry = Element::new("item", ROSTER)
            .attr("jid", jid)
            .attr("subscription", text("subscription").unwrap_or("none"));
        for name in ["name", "ask", "approved"] {
            let value = match item.get(name) {
                Some(LuaValue::Boolean(true)) => Some("true"),
                value => value.and_then(LuaValue::text),
            };
            if let Some(value) = value {
                entry = entry.attr(name, value);
            }
        }
        let groups = item.get("groups").and_then(LuaValue::table);
        for (group, _) in groups.into_iter().flat_map(LuaTable::named) {
            entry = entry.child(Element::new("group", ROSTER).text(group));
        }
        elements.push(Element::new("query", ROSTER).child(entry));
    }
    let pending = roster.metadata().and_then(|metadata| metadata.get("pending")?.table());
    for (jid, request) in pending.into_iter().flat_map(LuaTable::named) {
        let written = request.table().and_then(stanza_element);
        let request = written.unwrap_or_else(|| Element::new("presence", CLIENT));
        elements.push(match request.attribute("from") {
            Some(_) => request,
            None => request.attr("from", jid).attr("type", "subscribe"),
        });
    }
    elements
}

/// Encodes a store's name as Prosody does for its folder. All bytes except ASCII letters, digits
/// and `_` are percent-encoded in lower case: `.` becomes `%2e`.
fn encode_store(name: &str) -> String {
    let part = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' => char::from(byte).to_string(),
        _ => format!("%{byte:02x}"),
    };
    name.bytes().map(part).collect()
}

/// Converts the SCRAM keys that Prosody stores with `authentication = "internal_hashed"`. Prosody
/// writes the keys in hexadecimal and the salt as plain text. Returns `None` if the keys are
/// missing or not valid.
fn scram_credentials(account: &LuaTable) -> Option<Element> {
    let text = |name: &str| account.get(name).and_then(LuaValue::text);
    let stored = decode_hex(text("stored_key")?)?;
    let server = decode_hex(text("server_key")?)?;
    let iterations = account.get("iteration_count").and_then(LuaValue::number)?;
    let mechanism = if stored.len() == 20 { "SCRAM-SHA-1" } else { "SCRAM-SHA-256" };
    let child = |name: &str, text: String| Element::new(name, PIE_SCRAM).text(text);
    Some(
        Element::new("scram-credentials", PIE_SCRAM)
            .attr("mechanism", mechanism)
            .child(child("iter-count", format!("{iterations:.0}")))
            .child(child("salt", STANDARD.encode(text("salt")?)))
            .child(child("server-key", STANDARD.encode(server)))
            .child(child("stored-key", STANDARD.encode(stored))),
    )
}

/// Converts a stanza from Prosody's format, which is a table with `name`, `attr` and a list of
/// children. Returns `None` if the table is not valid.
fn stanza_element(table: &LuaTable) -> Option<Element> {
    table_element(table, CLIENT, true)
}

fn table_element(table: &LuaTable, outer_ns: &str, is_outermost: bool) -> Option<Element> {
    let attributes = table.get("attr").and_then(LuaValue::table);
    let attribute = |name| attributes.and_then(|all| all.get(name)?.text());
    let ns = attribute("xmlns").unwrap_or(outer_ns);
    let mut element = Element::new(table.get("name")?.text()?, ns);
    for (name, value) in attributes.into_iter().flat_map(LuaTable::named) {
        // Prosody adds the time of storage as an attribute
        let belongs_to_stanza = name != "xmlns" && !(is_outermost && name.starts_with("stamp"));
        if let Some(value) =
            value.text().filter(|_| belongs_to_stanza && !name.contains(NS_DIVIDER))
        {
            element = element.attr(name, value);
        }
    }
    for child in &table.list {
        element = match child {
            LuaValue::Text(text) => element.text(text.as_str()),
            LuaValue::Table(child) => element.child(table_element(child, ns, false)?),
            _ => element,
        };
    }
    Some(element)
}

fn active_privacy_list(table: &LuaTable) -> Option<Element> {
    let name = table.get("default")?.text()?;
    let list = table.get("lists")?.table()?.get(name)?.table()?;
    let items =
        list.get("items").and_then(LuaValue::table).into_iter().flat_map(|items| &items.list);
    let item = |item: &LuaTable| {
        let element = Element::new("item", PRIVACY);
        let element =
            ["type", "value", "action", "order"].into_iter().fold(element, |element, name| {
                match item.get(name) {
                    Some(LuaValue::Text(text)) => element.attr(name, text.as_str()),
                    Some(LuaValue::Number(number)) => element.attr(name, number.to_string()),
                    _ => element,
                }
            });
        let kinds = ["message", "iq", "presence-in", "presence-out"].into_iter();
        let kinds = kinds.filter(|kind| item.get(kind) == Some(&LuaValue::Boolean(true)));
        kinds.fold(element, |element, kind| element.child(Element::new(kind, PRIVACY)))
    };
    let items = items.filter_map(LuaValue::table).map(item);
    let list = items.fold(Element::new("list", PRIVACY).attr("name", name), Element::child);
    let default = Element::new("default", PRIVACY).attr("name", name);
    Some(Element::new("query", PRIVACY).child(default).child(list))
}

/// Converts the archive preferences of an account. `table` maps addresses to `true` (always
/// archive) or `false` (never archive). Prosody puts the default policy into the same table, using
/// the boolean `false` as the key in place of an address.
fn archive_preferences(table: &LuaTable) -> Element {
    let default = match table.common_value() {
        Some(LuaValue::Boolean(true)) => ArchivePolicy::Always,
        Some(LuaValue::Text(policy)) if policy == "roster" => ArchivePolicy::Roster,
        // without a default, Prosody archives nothing
        _ => ArchivePolicy::Never,
    };
    let exceptions = table.named().filter_map(|(address, value)| match value {
        LuaValue::Boolean(is_archived) => Some((address.to_owned(), *is_archived)),
        _ => None,
    });
    preferences_element(default, exceptions)
}

/// Converts a time in seconds since 1970 to the format of XEP-0082. A negative or invalid number
/// counts as 0. Returns `None` if the system cannot represent the time.
pub(super) fn storage_time(seconds: f64) -> Option<String> {
    Some(utc(UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(seconds).unwrap_or_default())?))
}

/// Completes an offline message with its recipient and the time at which it was stored. The
/// parameter `to` becomes the attribute of that name, and `stamp` becomes a `<delay/>` element.
/// Each is added only if the message lacks it.
pub(super) fn offline_message(message: Element, stamp: Option<String>, to: &str) -> Element {
    let message = if message.attribute("to").is_some() { message } else { message.attr("to", to) };
    let has_delay = message.find("delay", DELAY).is_some();
    match stamp.filter(|_| !has_delay) {
        Some(stamp) => {
            let from = to.split_once('@').map_or(to, |(_, domain)| domain);
            let delay = Element::new("delay", DELAY).attr("from", from).attr("stamp", stamp);
            message.child(delay)
        }
        None => message,
    }
}

/// A field of a data form (XEP-0004).
pub(super) fn form_field(var: &str, value: &str) -> Element {
    let value = Element::new("value", DATA).text(value);
    Element::new("field", DATA).attr("var", var).child(value)
}

/// The configuration form of a PEP node. Prosody stores the names of its fields without the prefix
/// `pubsub#`.
fn node_form(options: &LuaTable) -> Element {
    let form = Element::new("x", DATA).attr("type", "submit");
    options.named().fold(form, |form, (name, value)| {
        let value = match value {
            LuaValue::Text(text) => text.clone(),
            LuaValue::Number(number) => number.to_string(),
            LuaValue::Boolean(truth) => u8::from(*truth).to_string(),
            _ => return form,
        };
        match name.starts_with('_') {
            true => form,
            false => form.child(form_field(&format!("pubsub#{name}"), &value)),
        }
    })
}

/// Whether all occupants of a chat room see each other's real addresses. `room` is the room's Lua
/// table from Prosody's store `config`.
pub(super) fn shows_addresses(room: &LuaTable) -> bool {
    let whois = room.get("_data").and_then(|data| data.table()?.get("whois")?.text());
    whois == Some("anyone")
}

/// Passes a chat room with its configuration and affiliations to `sink`. Rooms that are not
/// persistent, or were destroyed, are skipped.
pub(super) fn send_room(
    origin: &ImportOrigin,
    jid: &str,
    table: &LuaTable,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    let data = table.get("_data").and_then(LuaValue::table).cloned().unwrap_or_default();
    let is_true = |name: &str| data.get(name) == Some(&LuaValue::Boolean(true));
    // Prosody keeps a record of a destroyed room for a month
    if !is_true("persistent") || is_true("destroyed") {
        return Ok(());
    }
    let is_set = |name: &str| if is_true(name) { "1" } else { "0" };
    let text = |name: &str| data.get(name).and_then(LuaValue::text).unwrap_or_default();
    let public = if is_true("hidden") { "0" } else { "1" };
    let whois = if shows_addresses(table) { "anyone" } else { "moderators" };
    let fields = [
        ("roomname", text("name")),
        ("roomdesc", text("description")),
        ("persistentroom", "1"),
        ("publicroom", public),
        ("membersonly", is_set("members_only")),
        ("moderatedroom", is_set("moderated")),
        ("allowinvites", is_set("allow_member_invites")),
        ("changesubject", is_set("changesubject")),
        ("roomsecret", text("password")),
        ("passwordprotectedroom", if text("password").is_empty() { "0" } else { "1" }),
        ("whois", whois),
    ];
    // missing unless the owner has chosen
    let archiving = data.get("archiving").map(|_| ("enablearchiving", is_set("archiving")));
    let form = fields
        .into_iter()
        .chain(archiving)
        .fold(Element::new("x", DATA).attr("type", "submit"), |form, (name, value)| {
            form.child(form_field(&format!("muc#roomconfig_{name}"), value))
        });
    let affiliation_data = table.get("_affiliation_data").and_then(LuaValue::table);
    // rooms that have not changed since an older version have a table of affiliations
    let listed = table.get("_affiliations").and_then(LuaValue::table).unwrap_or(table);
    let mut affiliations = Element::new("query", MUC_ADMIN);
    for (account, affiliation) in listed.named().filter(|(name, _)| !name.starts_with('_')) {
        let Some(affiliation) = affiliation.text() else { continue };
        let mut item =
            Element::new("item", MUC_ADMIN).attr("jid", account).attr("affiliation", affiliation);
        let details = affiliation_data.and_then(|all| all.get(account)?.table());
        let detail = |name: &str| details.and_then(|details| details.get(name)?.text());
        if let Some(nick) = detail("reserved_nickname") {
            item = item.attr("nick", nick);
        }
        if let Some(reason) = detail("reason") {
            item = item.child(Element::new("reason", MUC_ADMIN).text(reason));
        }
        affiliations = affiliations.child(item);
    }
    sink(origin.clone(), ImportRecord::Account { jid: jid.to_owned(), password: None })?;
    let room = Element::new("room", PIE).child(form).child(affiliations);
    let room = match (text("subject"), text("subject_from")) {
        ("", _) => room,
        (subject, from) => {
            let subject = Element::new("subject", CLIENT).text(subject);
            let message = Element::new("message", CLIENT).attr("type", "groupchat");
            let message = if from.is_empty() { message } else { message.attr("from", from) };
            room.child(message.child(subject))
        }
    };
    sink(origin.clone(), ImportRecord::Data(room))?;
    sink(origin.clone(), ImportRecord::AccountEnd)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::import::source::tests::describe_records;

    /// A small data folder in the format of Prosody 0.12.
    fn data_folder(files: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().expect("a folder");
        for (name, text) in files {
            let path = folder.path().join("old%2eexample").join(name);
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
            std::fs::write(path, text).expect("writable");
        }
        folder
    }

    const ACCOUNT: &str = "return {\n\t[\"iteration_count\"] = 10000;\n\
        \t[\"server_key\"] = \"5ef8124cdc678c19d0e6aaaf7b2d82d6c5b088e2\";\n\
        \t[\"stored_key\"] = \"121a9ec6ab32de394ac7837fabf041e4c13ae937\";\n\
        \t[\"salt\"] = \"c0d2\";\n};\n";

    #[test]
    fn an_account_is_gathered_from_all_folders() {
        let folder = data_folder(&[
            ("accounts/romeo.dat", ACCOUNT),
            (
                "roster/romeo.dat",
                "return { [false] = { [\"pending\"] = { [\"nurse@old.example\"] = true; }; };\n\
                 [\"juliet@old.example\"] = { [\"subscription\"] = \"both\"; [\"name\"] = \"J <3\";\n\
                 [\"groups\"] = { [\"Capulet\"] = true; }; }; };",
            ),
            (
                "offline/romeo.list",
                "item({ { \"hi\"; [\"name\"] = \"body\"; [\"attr\"] = {}; }; [\"attr\"] = {\n\
                 [\"stamp\"] = \"x\"; [\"from\"] = \"nurse@old.example/pc\"; }; [\"when\"] = 1797617602;\n\
                 [\"name\"] = \"message\"; });\nitem({ broken",
            ),
            (
                "pep/romeo.dat",
                "return { [\"urn:x:1\"] = { [\"config\"] = { [\"access_model\"] = \"open\"; }; }; };",
            ),
            (
                "pep_urn%3ax%3a1/romeo.list",
                "item({ [\"name\"] = \"a\"; [\"attr\"] = { [\"xmlns\"] = \"urn:x:1\"; }; [\"key\"] = \"k\"; });",
            ),
        ]);
        assert!(
            is_data_folder(folder.path()) && is_data_folder(&folder.path().join("old%2eexample"))
        );
        let found = describe_records(|sink| read_all(folder.path(), sink));
        assert_eq!(
            found,
            [
                "romeo@old.example",
                "<scram-credentials xmlns='urn:xmpp:pie:0#scram' mechanism='SCRAM-SHA-1'>\
                 <iter-count>10000</iter-count><salt>YzBkMg==</salt>\
                 <server-key>XvgSTNxnjBnQ5qqvey2C1sWwiOI=</server-key>\
                 <stored-key>Ehqexqsy3jlKx4N/q/BB5ME66Tc=</stored-key></scram-credentials>",
                "<query xmlns='jabber:iq:roster'><item jid='juliet@old.example' \
                 subscription='both' name='J &lt;3'><group>Capulet</group></item></query>",
                "<presence xmlns='jabber:client' from='nurse@old.example' type='subscribe'/>",
                "<pubsub xmlns='http://jabber.org/protocol/pubsub#owner'><configure node='urn:x:1'>\
                 <x xmlns='jabber:x:data' type='submit'><field var='pubsub#access_model'>\
                 <value>open</value></field></x></configure></pubsub>",
                "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='urn:x:1'>\
                 <item id='k'><a xmlns='urn:x:1'/></item></items></pubsub>",
                "<offline-messages xmlns='urn:xmpp:pie:0'><message xmlns='jabber:client' \
                 from='nurse@old.example/pc' to='romeo@old.example'><body>hi</body>\
                 <delay xmlns='urn:xmpp:delay' from='old.example' stamp='2026-12-18T18:13:22Z'/>\
                 </message></offline-messages>",
                "line 4: the rest of this file: expected a value",
            ]
        );
    }

    #[test]
    fn messages_after_a_damaged_one_are_read() {
        let item = |text: &str| {
            format!(
                "item({{ [\"name\"] = \"message\"; [\"attr\"] = {{ [\"stamp\"] = \
                 \"2014-12-18T18:13:22Z\"; }}; \"{text}\"; }});\n"
            )
        };
        let list = item("one") + "item({ [\"na\n" + &item("two");
        let folder = data_folder(&[("offline/romeo.list", list.as_str())]);
        let found = describe_records(|sink| read_all(folder.path(), sink));
        assert_eq!(found.len(), 4, "{found:?}");
        assert!(found[1].contains(">one<delay ") && found[1].contains("stamp='2014-12-18T18:13"));
        assert_eq!(found[2], "line 3: an entry: a line ends within a text");
        assert!(found[3].contains(">two<delay "), "{}", found[3]);
    }

    #[test]
    fn privacy_list_is_read_without_a_block_list() {
        let list = "return { [\"default\"] = \"daily\"; [\"lists\"] = { [\"daily\"] = { [\"items\"] = { {\n\
                    [\"type\"] = \"jid\"; [\"value\"] = \"spam@x\"; [\"action\"] = \"deny\"; [\"order\"] = 1;\n\
                    [\"message\"] = true; }; }; }; }; };";
        let files = [("accounts/romeo.dat", "return {};"), ("privacy/romeo.dat", list)];
        let folder = data_folder(&files);
        let expected = [
            "romeo@old.example",
            "<query xmlns='jabber:iq:privacy'><default name='daily'/><list name='daily'>\
             <item type='jid' value='spam@x' action='deny' order='1'><message/></item></list></query>",
        ];
        assert_eq!(describe_records(|sink| read_all(folder.path(), sink)), expected);
        let folder = data_folder(&[&files[..], &[("blocklist/romeo.dat", "return {};")]].concat());
        let found = describe_records(|sink| read_all(folder.path(), sink));
        assert_eq!(found, [expected[0], "<blocklist xmlns='urn:xmpp:blocking'/>"]);
    }

    #[test]
    fn archive_preferences_are_read() {
        for (stored, expected) in [
            ("[false] = false; [\"a@b\"] = true;", ("never", "<jid>a@b</jid>", "")),
            ("[false] = \"roster\"; [\"a@b\"] = false;", ("roster", "", "<jid>a@b</jid>")),
            ("[false] = true;", ("always", "", "")),
        ] {
            let stored = format!("return {{ {stored} }};");
            let folder = data_folder(&[
                ("accounts/romeo.dat", "return {};"),
                ("archive_prefs/romeo.dat", &stored),
            ]);
            let found = describe_records(|sink| read_all(folder.path(), sink));
            let list = |name: &str, inside: &str| match inside {
                "" => format!("<{name}/>"),
                _ => format!("<{name}>{inside}</{name}>"),
            };
            let (default, always, never) = expected;
            let lists = list("always", always) + &list("never", never);
            let prefs =
                format!("<prefs xmlns='urn:xmpp:mam:2' default='{default}'>{lists}</prefs>");
            assert_eq!(found, ["romeo@old.example", &prefs]);
        }
    }

    #[test]
    fn host_folder_is_read_from_within() {
        let folder = data_folder(&[("accounts/romeo.dat", "return {};")]);
        let accounts = folder.path().join("old%2eexample/accounts");
        // like `.`, this path does not end with the name of the host
        let found = describe_records(|sink| read_all(&accounts.join(".."), sink));
        assert_eq!(found, ["romeo@old.example"]);
    }

    #[test]
    fn account_without_a_password_and_stores_that_are_left_out() {
        let folder = data_folder(&[
            ("roster/romeo.dat", "return { [\"j@x\"] = { [\"subscription\"] = \"to\"; }; };"),
            ("uploads/romeo.list", "item({ });"),
        ]);
        let expected = [
            "data of romeo@old.example",
            "<query xmlns='jabber:iq:roster'><item jid='j@x' subscription='to'/></query>",
            "line 1: the store uploads of old.example: uploaded files are not supported",
        ];
        assert_eq!(describe_records(|sink| read_all(folder.path(), sink)), expected);
    }

    #[test]
    fn account_with_a_damaged_file_is_reported() {
        let files = [("accounts/romeo.dat", "return { broken"), ("roster/romeo.dat", "return {};")];
        let found = describe_records(|sink| read_all(data_folder(&files).path(), sink));
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(found[1], "line 1: romeo@old.example: its password cannot be read");
    }

    #[test]
    fn archive_of_a_room_has_its_messages() {
        let item = |name: &str| {
            format!(
                "item({{ [\"name\"] = \"{name}\"; [\"key\"] = \"k\"; [\"when\"] = 1797617602;\n\
                 [\"attr\"] = {{ [\"from\"] = \"hall@old.example/R\"; }}; }});\n"
            )
        };
        let folder = data_folder(&[
            ("config/hall.dat", "return {};"),
            ("muc_log/hall.lidx", "an index"),
            ("muc_log/hall.list", &(item("presence") + &item("message"))),
        ]);
        let expected = [
            "archive of hall@old.example",
            "<archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' id='k'>\
             <forwarded xmlns='urn:xmpp:forward:0'>\
             <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:13:22Z'/>\
             <message xmlns='jabber:client' from='hall@old.example/R'/></forwarded></result>\
             </archive>",
        ];
        assert_eq!(describe_records(|sink| read_all(folder.path(), sink)), expected);
    }

    #[test]
    fn address_in_a_room_message_counts_only_if_the_room_shows_addresses() {
        let list = "item({ [\"name\"] = \"message\"; [\"when\"] = 1797617602;\n\
                    [\"attr\"] = { [\"from\"] = \"hall@old.example/R\"; };\n\
                    { [\"name\"] = \"body\"; \"hi\"; }; { [\"name\"] = \"x\";\n\
                    [\"attr\"] = { [\"xmlns\"] = \"http://jabber.org/protocol/muc#user\"; }; }; });";
        for (data, is_kept) in [
            ("[\"whois\"] = \"anyone\";", true),
            ("[\"whois\"] = \"moderators\";", false),
            ("", false),
        ] {
            let room = format!("return {{ [\"_data\"] = {{ {data} }}; }};");
            let folder = data_folder(&[("config/hall.dat", &room), ("muc_log/hall.list", list)]);
            let found = describe_records(|sink| read_all(folder.path(), sink));
            assert!(found.len() == 2 && found[1].contains("<body>hi</body>"), "{found:?}");
            assert_eq!(found[1].contains("muc#user"), is_kept, "{data}: {}", found[1]);
        }
    }

    #[test]
    fn persistent_rooms_are_read_with_their_affiliations() {
        let room = |persistent: bool| {
            format!(
                "return {{ [\"_data\"] = {{ [\"archiving\"] = false; [\"hidden\"] = true; [\"name\"] = \"The Hall\"; \
                 [\"persistent\"] = {persistent}; }}; [\"romeo@old.example\"] = \"owner\"; \
                 [\"_jid\"] = \"hall@old.example\"; }};"
            )
        };
        let (persistent, temporary) = (room(true), room(false));
        let destroyed = persistent.replace("[\"hidden\"]", "[\"destroyed\"]");
        let folder = data_folder(&[
            ("config/hall.dat", persistent.as_str()),
            ("config/x.dat", temporary.as_str()),
            ("config/y.dat", destroyed.as_str()),
        ]);
        let found = describe_records(|sink| read_all(folder.path(), sink));
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(found[0], "hall@old.example");
        for part in [
            "<field var='muc#roomconfig_roomname'><value>The Hall</value></field>",
            "<field var='muc#roomconfig_publicroom'><value>0</value></field>",
            "<field var='muc#roomconfig_enablearchiving'><value>0</value></field>",
            "<item jid='romeo@old.example' affiliation='owner'/>",
        ] {
            assert!(found[1].contains(part), "{part} is not in {}", found[1]);
        }
        let old = "return { [\"jid\"] = \"hall@old.example\"; [\"_data\"] = { [\"persistent\"] = true; };\n\
                   [\"_affiliations\"] = { [\"romeo@old.example\"] = \"owner\"; }; };";
        let folder = data_folder(&[("config/hall.dat", old)]);
        let found = describe_records(|sink| read_all(folder.path(), sink));
        let owner = "muc#admin'><item jid='romeo@old.example' affiliation='owner'/></query>";
        assert!(found.len() == 2 && found[1].contains(owner), "{found:?}");
    }
}
