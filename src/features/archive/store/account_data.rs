//! Export and import of archived messages, for accounts that move between servers (XEP-0227).
//!
//! Messages are stored in the archive log, or as rows of the durable table `Archive`, a database
//! table that every node has a full copy of. A message's position is the timestamp that orders it
//! in its archive.

use std::time::{Duration, UNIX_EPOCH};

use jabiru_cluster::hash::stable_hash;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::{ArchiveExport, ArchivePosition};
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::log::requests::APPEND_BYTES_MAX;
use jabiru_store::row_owners::AccountIncarnation;
use jabiru_store::{Table, key_of};
use jabiru_xml::element::Element;
use jabiru_xmpp::date;
use jabiru_xmpp::date::utc_millis;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{CLIENT, DELAY, FORWARD, MAM, MUC_USER};
use jabiru_xmpp::stanza::Stanza;

use crate::archive::store::ArchiveStore;
use crate::archive::store::imported_ids::{IMPORTED_ID_BYTES_MAX, index_rows};
use crate::archive::store::record::{ArchiveEntry, ArchiveRecord, LoggedMessage};

/// The length of an encoded [`ArchiveId`].
const KEY_BYTES: usize = 16;

/// How far the clock of the cluster that has made an export may be ahead, in microseconds. An id
/// with a later time only looks like an [`ArchiveId`]. This is an unmeasured default.
const CLOCK_AHEAD_MICROS_MAX: u64 = 60_000_000;

impl ArchiveStore {
    /// Exports a page of an account's messages as XEP-0313 results. `from` is the cursor returned
    /// with the previous page, or empty for the first page. Implements
    /// `MessageArchive::export_messages`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn export_messages(
        &self,
        account: &BareJid,
        from: &[u8],
    ) -> Result<ArchiveExport, StoreError> {
        // the key of the last message of the page before, and a further byte
        let after = from.first_chunk::<KEY_BYTES>().and_then(|key| ArchiveId::of_key(key));
        let entries = self.export_page(account, after).await?;
        let next = entries.last().map(|entry| entry.id.key());
        let results = entries.iter().filter_map(|entry| result_element(account, entry));
        Ok((results.collect(), next))
    }

    /// Stores imported messages, given as `rows`, in the log. `account` is the account or chat room
    /// that owns the archive. Repeating an import does not change the log. Implements
    /// `MessageArchive::store_imported`.
    ///
    /// A deletion in the log is final: storing a message with the same id again does not bring the
    /// message back.
    ///
    /// Returns the rows that were not stored, which the caller must write to the durable tables:
    /// - Rows that are not archived messages, or are too large for the log.
    /// - The index of the messages' imported ids.
    /// - All rows, if the log is not in use.
    /// - All rows, if the account was removed and created again. The log may have deleted messages
    ///   of the former account that had the same ids.
    /// - For the same reason, some rows of a chat room that was closed and created again. These are
    ///   the messages that are older than the closing.
    ///
    /// # Errors
    /// [`ChangeError`]; some of the messages may be stored.
    pub async fn store_imported(
        &self,
        account: &BareJid,
        rows: Vec<DurableChange>,
    ) -> Result<Vec<DurableChange>, ChangeError> {
        let (mut messages, mut others) = (Vec::new(), Vec::new());
        for row in rows {
            match message_of_row(account, &row) {
                Some(message) => messages.push(message),
                None => others.push(row),
            }
        }
        others.extend(index_rows(account, &mut messages));
        let to_row = |entry: &ArchiveEntry| message_row(account, entry);
        // The former account may have had the same messages with the same ids. A record of the log
        // never changes, and its removal is final.
        let name = account.as_str().as_bytes();
        let recreated = self.durable.recreated_accounts(name, 1)?.rows;
        let is_recreated = recreated.first().is_some_and(|first| first.as_bytes() == name);
        let Some(log) = self.log.as_ref().filter(|log| log.is_in_use() && !is_recreated) else {
            others.extend(messages.iter().map(to_row));
            return Ok(others);
        };
        let incarnation = self.durable.incarnation(account.as_str())?;
        let incarnation = incarnation.map_or(0, AccountIncarnation::tag);
        let first_visible = self.deletions.end_of_closed_room(account.as_str())?;
        let (mut records, mut bytes) = (Vec::new(), 0);
        for entry in messages {
            let message =
                LoggedMessage { incarnation, is_imported: true, record: entry.record.clone() };
            let record = message.to_record(account.as_str(), entry.id);
            if !record.is_valid() || record.record.id < first_visible {
                others.push(to_row(&entry));
                continue;
            }
            if bytes + record.encoded_bytes() > APPEND_BYTES_MAX {
                log.append(std::mem::take(&mut records)).await?;
                bytes = 0;
            }
            bytes += record.encoded_bytes();
            records.push(record);
        }
        if !records.is_empty() {
            log.append(records).await?;
        }
        Ok(others)
    }

    /// Converts an exported message to a row: see `MessageArchive::import_message`.
    ///
    /// `last` is the position of the previously converted message, and is updated. A message's
    /// position is normally its time. If that time is not later than `last`, the message is placed
    /// one microsecond after `last`, so that messages keep their order. Clients go on knowing the
    /// message by the `id` of `result`, if it has one. The attribute `seed` takes the place of that
    /// id in the hash by which a repeated import recognises the message.
    ///
    /// # Errors
    /// The reason why the message cannot be imported.
    pub fn import_message(
        &self,
        owner: &BareJid,
        with: Option<&Jid>,
        result: &Element,
        last: &mut ArchivePosition,
    ) -> Result<DurableChange, &'static str> {
        if !self.is_on() {
            return Err("archives are turned off here ([archive] enabled)");
        }
        let forwarded = result.find("forwarded", FORWARD).filter(|_| result.is("result", MAM));
        let message = forwarded.and_then(|forwarded| forwarded.find("message", CLIENT));
        let stamp =
            forwarded.and_then(|forwarded| forwarded.find("delay", DELAY)?.attribute("stamp"));
        let micros = stamp.and_then(|stamp| u64::try_from(date::parse(stamp)?).ok());
        let (message, micros) =
            message.zip(micros).ok_or("an archived message has no time or no content")?;
        let stanza = Stanza::parse_bytes(message.to_bytes(CLIENT))
            .map_err(|_| "an archived message is not a valid stanza")?;
        let is_own = |jid: &Jid| jid.bare() == *owner;
        let sender = stanza.from.as_ref().filter(|from| !is_own(from));
        let with =
            with.or(sender).or(stanza.to.as_ref()).ok_or("an archived message has no address")?;
        let message = stanza.write();
        let old_id = result.attribute("id").unwrap_or_default();
        if old_id.len() > IMPORTED_ID_BYTES_MAX {
            return Err("the id of an archived message is too long");
        }
        // Other servers export times in seconds or milliseconds, so many messages have the same
        // one.
        let earliest = micros.max(last.micros.saturating_add(1));
        // the id of a message that this program has archived already says where it is
        let latest = self.now_micros().saturating_add(CLOCK_AHEAD_MICROS_MAX);
        let own_id = old_id.parse::<ArchiveId>().ok();
        let own_id = own_id.filter(|id| (earliest..=latest).contains(&id.micros));
        // a repeated import puts each message at the same place, so that none is stored twice
        let seed = result.attribute("seed").unwrap_or(old_id);
        let id = own_id.unwrap_or_else(|| ArchiveId {
            micros: earliest,
            dedup_id: stable_hash(&[seed.as_bytes(), &message].concat()),
        });
        *last = ArchivePosition { micros: id.micros, number: last.number + 1 };
        let record = ArchiveRecord {
            number: last.number,
            archived_millis: if own_id.is_some() { micros } else { id.micros } / 1_000,
            with: with.as_str().into(),
            message,
            imported_id: (own_id.is_none() && !old_id.is_empty()).then(|| old_id.into()),
        };
        Ok(message_row(owner, &ArchiveEntry { id, record }))
    }
}

fn message_row(owner: &BareJid, ArchiveEntry { id, record }: &ArchiveEntry) -> DurableChange {
    DurableChange::put(Table::Archive, key_of(owner.as_str(), &id.key()), record.encode())
}

/// The message in a row that [`message_row`] has made; `None` for any other row.
fn message_of_row(owner: &BareJid, row: &DurableChange) -> Option<ArchiveEntry> {
    let (table, key, _) = row.summary();
    let id = key.get(owner.as_str().len() + 1..).and_then(ArchiveId::of_key);
    let id = id.filter(|_| table == Table::Archive)?;
    Some(ArchiveEntry { id, record: ArchiveRecord::decode(row.value()?)? })
}

/// Converts an archived message to an XEP-0313 `<result/>` element. For a room's archive, the
/// sender's real address is added as an XEP-0045 `<item/>`. Returns `None` if the stored message
/// cannot be parsed.
fn result_element(owner: &BareJid, entry: &ArchiveEntry) -> Option<Element> {
    let record = &entry.record;
    let mut message = Element::parse(&record.message, CLIENT).ok()?;
    let is_from_owner = |from| Jid::parse(from).is_ok_and(|from| from.bare() == *owner);
    let is_in_room = message.attribute("type") == Some("groupchat")
        && message.attribute("from").is_some_and(is_from_owner);
    // messages of the room itself have no sender
    if is_in_room && *record.with != *owner.as_str() {
        let item = Element::new("item", MUC_USER).attr("jid", &*record.with);
        message = message.child(Element::new("x", MUC_USER).child(item));
    }
    let stamp = utc_millis(UNIX_EPOCH.checked_add(Duration::from_millis(record.archived_millis))?);
    let delay = Element::new("delay", DELAY).attr("stamp", stamp);
    let forwarded = Element::new("forwarded", FORWARD).child(delay).child(message);
    Some(Element::new("result", MAM).attr("id", entry.public_id()).child(forwarded))
}
