//! Export and import of archived messages, for accounts that move between servers (XEP-0227).
//!
//! Messages are stored in the archive log, or as rows of the durable table `Archive`, a database
//! table that every node has a full copy of. A message's position is the timestamp that orders it
//! in its archive.

use std::time::{Duration, UNIX_EPOCH};

use crate::cluster::hash::stable_hash;
use crate::features::archive::log::record::OwnedRecord;
use crate::features::archive::log::requests::APPEND_BYTES_MAX;
use crate::features::archive::store::ArchiveStore;
use crate::features::archive::store::record::{ArchiveEntry, ArchiveRecord, LoggedMessage};
use crate::router::archive::id::ArchiveId;
use crate::router::archive::{ArchiveExport, ArchivePosition};
use crate::store::change::{ChangeError, DurableChange};
use crate::store::engine::StoreError;
use crate::store::row_owners::AccountIncarnation;
use crate::store::{Table, key_of};
use crate::xml::element::Element;
use crate::xmpp::date;
use crate::xmpp::date::utc_millis;
use crate::xmpp::jid::{BareJid, Jid};
use crate::xmpp::namespaces::{CLIENT, DELAY, FORWARD, MAM, MUC_USER};
use crate::xmpp::stanza::Stanza;

/// The length of an encoded [`ArchiveId`].
const KEY_BYTES: usize = 16;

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
        let Some(log) = self.log.as_ref().filter(|log| log.is_in_use()) else { return Ok(rows) };
        // The former account may have had the same messages with the same ids. A record of the log
        // never changes, and its removal is final.
        let name = account.as_str().as_bytes();
        let (recreated, _) = self.durable.recreated_accounts(name, 1)?;
        if recreated.first().is_some_and(|first| first == name) {
            return Ok(rows);
        }
        let incarnation = self.durable.incarnation(account.as_str())?;
        let incarnation = incarnation.map_or(0, AccountIncarnation::tag);
        let first_visible = self.deletions.end_of_closed_room(account.as_str())?;
        let is_for_log =
            |record: &OwnedRecord| record.is_valid() && record.record.id >= first_visible;
        let to_record = |row: &DurableChange| {
            let (table, key, _) = row.summary();
            let id = key.get(account.as_str().len() + 1..).and_then(ArchiveId::of_key);
            let id = id.filter(|_| table == Table::Archive)?;
            let record = ArchiveRecord::decode(row.value()?)?;
            let message = LoggedMessage { incarnation, is_imported: true, record };
            Some(message.to_record(account.as_str(), id))
        };
        let (mut others, mut records, mut bytes) = (Vec::new(), Vec::new(), 0);
        for row in rows {
            let Some(record) = to_record(&row).filter(is_for_log) else {
                others.push(row);
                continue;
            };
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
    /// one microsecond after `last`, so that messages keep their order.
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
        // A repeated import gives each message the same id, so that no message is stored twice.
        // Other servers export times in seconds or milliseconds, so many messages have the same
        // one.
        let micros = micros.max(last.micros.saturating_add(1));
        *last = ArchivePosition { micros, number: last.number + 1 };
        let dedup_id = stable_hash(
            &[result.attribute("id").unwrap_or_default().as_bytes(), &message].concat(),
        );
        let id = ArchiveId { micros: last.micros, dedup_id };
        let record = ArchiveRecord {
            number: last.number,
            archived_millis: last.micros / 1_000,
            with: with.as_str().into(),
            message,
        };
        let key = key_of(owner.as_str(), &id.key());
        Ok(DurableChange::put(Table::Archive, key, record.encode()))
    }
}

/// Converts an archived message to an XEP-0313 `<result/>` element. For a room's archive, the
/// sender's real address is added as an XEP-0045 `<item/>`. Returns `None` if the stored message
/// cannot be parsed.
fn result_element(owner: &BareJid, entry: &ArchiveEntry) -> Option<Element> {
    let ArchiveEntry { id, record } = entry;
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
    Some(Element::new("result", MAM).attr("id", id.to_string()).child(forwarded))
}
