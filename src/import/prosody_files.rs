//! Reads the data folder of Prosody (`data_path`, `/var/lib/prosody` on Debian). Its layout is
//! `HOST/STORE/USER.dat` for tables and `HOST/STORE/USER.list` for lists. Data of the host itself
//! is in `HOST/STORE.dat`. The files of `mod_storage_xep0227` lie directly in the data folder, and
//! are read by the module `pie`.

#[cfg(test)]
mod tests;

use std::ffi::{OsStr, OsString};
use std::io::BufReader;
use std::path::{Path, PathBuf};

use jabiru_host::fs::{self, File};
use jabiru_xmpp::date;

use crate::lua::{self, LuaEntry, LuaList, LuaValue};
use crate::pie;
use crate::prosody::stanza::stanza_element;
use crate::prosody::{ListEntry, ProsodyConverter, StoreKey};
use crate::source::{ImportFileError, ImportOrigin, ImportSink, decode_percent};
use crate::spool::{SortKey, Spool};
use crate::stored_xml::skipped;
use crate::tally::Tally;

/// Endings of files that do not matter: indexes of lists, and unfinished copies.
const IGNORED_ENDINGS: [&str; 4] = ["lidx", "dat~", "list~", "lidx~"];

/// Folders in the data folder that are no hosts, and have no data of accounts.
const IGNORED_FOLDERS: [&str; 3] = ["certs", "custom_plugins", "lost+found"];

/// The files that are imported, each with what it holds. Files of XEP-0227 have no key.
struct FoundFiles {
    files: Spool<(Option<StoreKey>, OsString)>,
    tally: Tally,
}

/// Whether this is a data folder of Prosody, or the folder of one host in it.
pub(super) fn is_data_folder(path: &Path) -> bool {
    let mut entries = fs::read_dir(path).into_iter().flatten().flatten().map(|it| it.path());
    is_host_folder(path) || entries.any(|entry| is_host_folder(&entry) || is_xml(&entry))
}

fn is_host_folder(path: &Path) -> bool {
    // if another service checks the passwords, there may be no folder `accounts`
    ["accounts", "roster", "offline", "config", "pubsub_nodes"]
        .iter()
        .any(|store| fs::is_dir(path.join(store)))
}

fn is_xml(file: &Path) -> bool {
    file.extension().is_some_and(|ending| ending == "xml")
}

fn start_of(file: &Path) -> ImportOrigin {
    ImportOrigin { file: file.into(), line: 1 }
}

/// Decodes a name in which Prosody has written each byte but letters and digits as `%XX`.
fn decoded(name: Option<&OsStr>) -> Option<String> {
    decode_percent(name?.to_str()?).map(String::from)
}

fn for_each_entry(
    folder: &Path,
    mut each: impl FnMut(&Path) -> Result<(), ImportFileError>,
) -> Result<(), ImportFileError> {
    let mut entries = fs::read_dir(folder).map_err(ImportFileError::file(folder))?;
    entries.try_for_each(|entry| each(&entry.map_err(ImportFileError::file(folder))?.path()))
}

/// Reads Prosody's data and passes it to `sink`. `path` is either Prosody's data folder, which has
/// a subfolder for each host (domain), or the folder of a single host.
pub(super) fn read(path: &Path, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
    let mut found = FoundFiles { files: Spool::new(), tally: Tally::default() };
    match is_host_folder(path) {
        true => found.add_host(path)?,
        false => for_each_entry(path, |entry| found.add_top_entry(entry))?,
    }
    let (mut files, mut converter) = (found.files.into_sorted()?, ProsodyConverter::default());
    while let Some((key, file)) = files.next_value()? {
        let file = PathBuf::from(file);
        match key {
            None => pie::read(&file, sink)?,
            Some(key) if is_list(&file) => read_list(&mut converter, &key, &file, sink)?,
            Some(key) => read_table(&mut converter, &key, &file, sink)?,
        }
    }
    converter.finish(sink)?;
    found.tally.report(sink)
}

fn is_list(file: &Path) -> bool {
    file.extension().is_some_and(|ending| ending == "list")
}

impl FoundFiles {
    fn add_top_entry(&mut self, entry: &Path) -> Result<(), ImportFileError> {
        let name = entry.file_name().unwrap_or_default().to_string_lossy();
        if is_xml(entry) {
            // these come first: other stores of the same accounts may be in the folders of hosts
            let key = SortKey::default().number(0).text("").text("").text(&name);
            return self.files.add(key, &(None, entry.into()));
        }
        // the other files are certificates, sockets and the SQLite database
        if !fs::is_dir(entry) || name.starts_with('.') || IGNORED_FOLDERS.contains(&&*name) {
            return Ok(());
        }
        match &*name {
            "http_upload" => self.add_store("", entry),
            _ => self.add_host(entry),
        }
    }

    fn add_host(&mut self, folder: &Path) -> Result<(), ImportFileError> {
        // paths like `.` do not have the name of the folder in them
        let named = match folder.file_name() {
            Some(_) => folder.to_owned(),
            None => fs::canonicalize(folder).map_err(ImportFileError::file(folder))?,
        };
        let Some(host) = decoded(named.file_name()) else {
            self.tally.add(&start_of(folder), "folder of a host", "its name is not a valid domain");
            return Ok(());
        };
        for_each_entry(folder, |entry| match fs::is_dir(entry) {
            true => self.add_store(&host, entry),
            false => self.add_file(&host, decoded(entry.file_stem()), Some(String::new()), entry),
        })
    }

    fn add_store(&mut self, host: &str, folder: &Path) -> Result<(), ImportFileError> {
        let store = decoded(folder.file_name());
        // a dot in a name is written as `%2e`, and cannot be mistaken for the start of the ending
        for_each_entry(folder, |file| {
            self.add_file(host, store.clone(), decoded(file.file_stem()), file)
        })
    }

    fn add_file(
        &mut self,
        host: &str,
        store: Option<String>,
        user: Option<String>,
        file: &Path,
    ) -> Result<(), ImportFileError> {
        let (origin, ending) = (start_of(file), file.extension().unwrap_or_default());
        if IGNORED_ENDINGS.iter().any(|ignored| ending == *ignored) {
            return Ok(());
        }
        let Some((store, user)) = store.zip(user) else {
            self.tally.add(&origin, "other files", "its name is not valid");
            return Ok(());
        };
        let key = StoreKey { host: host.to_owned(), user, store };
        match key.sort_key(is_list(file), &origin, &mut self.tally) {
            Some(position) if (is_list(file) || ending == "dat") && fs::is_file(file) => {
                return self.files.add(position, &(Some(key), file.into()));
            }
            Some(_) => self.tally.add(&origin, "other files", "Prosody does not read it"),
            None => {}
        }
        Ok(())
    }
}

fn read_table(
    converter: &mut ProsodyConverter,
    key: &StoreKey,
    file: &Path,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    let value = File::open(file).and_then(lua::read_value).map_err(ImportFileError::file(file))?;
    let line = value.as_ref().map_or_else(|error| error.line, |_| 1);
    let origin = ImportOrigin { file: file.into(), line };
    let table = value.as_ref().map(|entry| &entry.table).map_err(|error| error.why);
    converter.send_table(key, &origin, table, sink)?;
    // a salt may have any bytes
    if value.is_ok_and(|entry| entry.has_bytes) && key.store != "accounts" {
        sink(origin, skipped(format!("a text in the store {}", key.store), "it is not UTF-8"))?;
    }
    Ok(())
}

fn read_list(
    converter: &mut ProsodyConverter,
    key: &StoreKey,
    file: &Path,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    let opened = File::open(file).map_err(ImportFileError::file(file))?;
    let (mut list, mut origin) = (LuaList::new(BufReader::new(opened)), start_of(file));
    for position in 1_u64.. {
        let Some(item) = list.next_item().map_err(ImportFileError::file(file))? else { break };
        origin.line = item.as_ref().map_or_else(|error| error.line, |item| item.line);
        let entry = match item {
            Ok(item) => list_entry(&item, position),
            Err(error) => {
                ListEntry { key: String::new(), when: None, stanza: Err(error.why), with: None }
            }
        };
        converter.send_entry(key, &origin, entry, sink)?;
    }
    Ok(())
}

/// `position` counts from 1. Prosody shows it to clients as the id of an item that has no key.
fn list_entry(LuaEntry { table, .. }: &LuaEntry, position: u64) -> ListEntry {
    // messages that versions before 0.10 have stored have the time only as an attribute
    let stamp = || date::parse(table.get("attr")?.table()?.get("stamp")?.text()?);
    let when = table.get("when").and_then(LuaValue::number);
    let key = table.get("key").and_then(LuaValue::text);
    ListEntry {
        key: key.map_or_else(|| position.to_string(), str::to_owned),
        when: when.or_else(|| stamp().map(|micros| micros as f64 / 1e6)),
        stanza: stanza_element(table),
        with: table
            .get("with")
            .and_then(LuaValue::text)
            .filter(|it| !it.is_empty())
            .map(str::to_owned),
    }
}
