//! Reads the message archives in a dump of ejabberd or MongooseIM. The archives may not fit in
//! memory, so they are read in a separate pass after the other tables. Their messages are buffered
//! in a block of limited size (`AccountDataBlock`), which is passed to the import's sink whenever
//! it is full.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use crate::cli::import::archived_message::{
    ArchivedMessage, DataOwner, archive_element, room_message,
};
use crate::cli::import::compressed_message::parse_message;
use crate::cli::import::mongooseim;
use crate::cli::import::source::{ImportFileError, ImportOrigin, ImportRecord, ImportSink};
use crate::cli::import::sql::{SqlRow, read_rows};
use crate::xmpp::date::utc_millis;

/// An [`AccountDataBlock`] is flushed when it holds more than this many bytes. This is an
/// unmeasured default.
const BLOCK_BYTES_MAX: usize = 64 << 20;

/// The tables that contain archived messages. The first is ejabberd's, and the other two are
/// MongooseIM's.
const ARCHIVE_TABLES: [&str; 3] = ["archive", "mam_message", "mam_muc_message"];

/// Tables of ejabberd and MongooseIM that are not imported, each with the reason that the import
/// report gives. Tables that hold only runtime state are not listed here, and are skipped silently.
const LEFT_TABLES: [(&str, &str); 6] = [
    ("sr_group", "`jabiru group add` creates shared groups"),
    ("push_session", "clients register again for push notifications"),
    ("muc_registered", "nicknames registered in chat rooms are not supported"),
    ("muc_room_subscribers", "subscriptions to chat rooms are not supported"),
    ("muc_light_rooms", "rooms of MUC Light are not supported"),
    ("event_pusher_push_subscription", "clients register again for push notifications"),
];

/// Returns the bare JID of the account that a row belongs to. If the row names no domain,
/// `default_domain` is used. Returns `None` if the user name or the domain is missing.
pub(super) fn jid_of(row: &SqlRow<'_>, default_domain: Option<&str>) -> Option<String> {
    let name = row.get("username")?;
    if name.contains('@') {
        return Some(name.to_owned());
    }
    let domain = row.get("server_host").filter(|host| !host.is_empty());
    // MongooseIM has the domain in `server`; ejabberd's column of that name holds a single letter
    let domain = domain.or_else(|| row.get("server").filter(|server| server.len() > 1));
    let domain = domain.or(default_domain)?;
    Some(format!("{name}@{domain}"))
}

/// Buffer that groups records by their owner, which is an account or a chat room.
///
/// The rows of a dump come in any order. A flush of this buffer passes on the records of each owner
/// together, sorted by a key such as the time of the message.
#[derive(Default)]
pub(super) struct AccountDataBlock {
    records: BTreeMap<DataOwner, Vec<(u64, ImportOrigin, ImportRecord)>>,
    bytes: usize,
}

/// Reads the archives in a dump of ejabberd or MongooseIM. Each unsupported table is reported once
/// as skipped. MongooseIM's archive tables refer to accounts and chat rooms by id, and
/// `mongooseim_owners` maps these ids to addresses.
pub(super) fn read(
    path: &Path,
    domain: Option<&str>,
    mongooseim_owners: &HashMap<String, String>,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    let mut block = AccountDataBlock::default();
    let mut skipped: BTreeMap<String, (ImportOrigin, &str)> = BTreeMap::new();
    let why_left = |table: &str| LEFT_TABLES.iter().find(|(name, _)| *name == table);
    let wants = |table: &str| ARCHIVE_TABLES.contains(&table) || why_left(table).is_some();
    read_rows(path, wants, &mut |origin, table, row| {
        if let Some(&(_, why)) = why_left(table) {
            skipped.entry(format!("the table {table}")).or_insert((origin, why));
            return Ok(());
        }
        row.report_damage(&origin, table, sink)?;
        let archived = match table {
            "archive" => ejabberd_message(row, domain),
            _ => mongooseim::archived_message(table, row, mongooseim_owners),
        };
        let Some(ArchivedMessage { owner, micros, message }) = archived else {
            let what = format!("messages in the table {table}");
            skipped.entry(what).or_insert((origin, "the dump does not say whose they are"));
            return Ok(());
        };
        let (what, why) = ("an archived message".into(), "it is not a valid stanza".into());
        let time = UNIX_EPOCH.checked_add(Duration::from_micros(micros));
        let element = message
            .zip(time)
            .map(|(message, time)| archive_element(&micros.to_string(), utc_millis(time), message));
        let record = element.map_or(ImportRecord::Skipped { what, why }, ImportRecord::Data);
        block.add(owner, micros, origin, record, row.size_bytes(), sink)
    })?;
    block.flush(sink)?;
    skipped.into_iter().try_for_each(|(what, (origin, why))| {
        sink(origin, ImportRecord::Skipped { what, why: why.into() })
    })
}

impl AccountDataBlock {
    /// Adds a record that belongs to `owner`. `number` is the record's sort key, and `bytes` is its
    /// size. If the block is then full, flushes it to `sink`.
    pub(super) fn add(
        &mut self,
        owner: DataOwner,
        number: u64,
        origin: ImportOrigin,
        record: ImportRecord,
        bytes: usize,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        self.records.entry(owner).or_default().push((number, origin, record));
        self.bytes += bytes;
        if self.bytes > BLOCK_BYTES_MAX { self.flush(sink) } else { Ok(()) }
    }

    /// Empties the block into `sink`, one account or chat room after the other. The data of each is
    /// sorted by the `number` that was passed to `add`. Duplicates are dropped.
    pub(super) fn flush(&mut self, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
        self.bytes = 0;
        for (owner, mut records) in std::mem::take(&mut self.records) {
            records.sort_by_key(|(number, _, _)| *number);
            // `ejabberdctl export2sql` writes the archives of chat rooms twice
            records.dedup_by(|(number, _, record), (kept_number, _, kept)| {
                number == kept_number && record == kept
            });
            let Some((_, first, _)) = records.first() else { continue };
            let first = first.clone();
            let start = match owner {
                DataOwner::Account(jid) => ImportRecord::AccountData { jid },
                DataOwner::Room(jid) => ImportRecord::RoomArchive { jid },
            };
            sink(first.clone(), start)?;
            records.into_iter().try_for_each(|(_, origin, record)| sink(origin, record))?;
            sink(first, ImportRecord::AccountEnd)?;
        }
        Ok(())
    }
}

/// The message in a row of ejabberd's table `archive`. Returns `None` if the owner of the archive
/// is unknown.
fn ejabberd_message(row: &SqlRow<'_>, domain: Option<&str>) -> Option<ArchivedMessage> {
    let jid = jid_of(row, domain)?;
    let message = parse_message(row.text("xml"), &jid, row.text("peer"));
    // in a row of a chat room's archive, the user name is the whole address of the room
    let (owner, message) = match row.text("username").contains('@') {
        true => {
            let (nick, sender) = (row.text("nick"), row.get("peer"));
            let message = message.and_then(|message| room_message(&message, &jid, nick, sender));
            (DataOwner::Room(jid), message)
        }
        false => (DataOwner::Account(jid), message),
    };
    let micros = row.text("timestamp").parse().unwrap_or_default();
    Some(ArchivedMessage { owner, micros, message })
}
