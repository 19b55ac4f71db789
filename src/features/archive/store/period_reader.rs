//! Reads the messages of a period for the sessions that may have missed them.

use jabiru_router::archive::chat_retraction::RetractionSearch;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::period::{Period, PeriodMessage, PeriodPage};
use jabiru_router::archive::rooms::Founder;
use jabiru_router::archive::stanza_id::with_stanza_id;
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::stanza::Stanza;

use crate::archive::store::ArchiveStore;
use crate::archive::store::paging::ArchiveEntries;
use crate::archive::store::record::ArchiveEntry;
use crate::archive::store::retractions::RETRACTIONS;
use crate::archive::store::storage::ArchiveReader;

/// Number of messages that are read at once.
const READ_MAX: usize = 32;

/// Size after which a page ends. This is an unmeasured default.
const PAGE_BYTES: usize = 128 << 10;

impl ArchiveStore {
    /// Implements `MessageArchive::read_period`.
    pub(in crate::archive) async fn read_period(
        &self,
        owner: &BareJid,
        room: Option<Founder>,
        period: Period,
    ) -> Result<PeriodPage, StoreError> {
        if !self.is_on_for(owner) {
            return Ok(PeriodPage::default());
        }
        let is_partial = !self.gather(owner).await?;
        // the rows first: one that is carried out meanwhile has then left a tombstone
        let retractions = self.durable.load(owner.as_str()).await?.all(&RETRACTIONS)?;
        if room.is_some() && !self.is_room_archived(owner) {
            return Ok(PeriodPage::default());
        }
        let read = move |reader: &ArchiveReader<'_>| {
            read_entries(&reader.of_room(room.unwrap_or(Founder::ANY))?, period)
        };
        let (entries, rest) = self.storage.page(owner.as_str(), read).await?;
        let mut search = RetractionSearch::new(owner);
        for (_, retraction) in &retractions {
            search.add(retraction, ());
        }
        let mut messages = Vec::new();
        // the search goes from the newest message to the oldest
        for entry in entries.iter().rev() {
            let message = Stanza::parse_bytes(entry.record.message.clone());
            let (Ok(message), Some(id)) = (message, entry.own_id()) else { continue };
            if search.check(&message).is_some() {
                continue;
            }
            let message = if room.is_some() { message } else { with_stanza_id(message, owner, id) };
            messages.push(PeriodMessage {
                dedup_id: entry.id.dedup_id,
                micros: entry.time(),
                message: message.write(),
            });
        }
        messages.reverse();
        Ok(PeriodPage { messages, rest, is_partial })
    }
}

fn read_entries(
    reader: &ArchiveReader<'_>,
    period: Period,
) -> Result<(Vec<ArchiveEntry>, Option<Period>), StoreError> {
    let mut after = ArchiveId { micros: period.first, dedup_id: 0 }.previous();
    let mut entries = Vec::new();
    let mut bytes = 0;
    loop {
        let batch = reader.after(after, READ_MAX)?;
        if batch.is_empty() {
            return Ok((entries, None));
        }
        for entry in batch {
            let micros = entry.id.micros;
            if micros > period.last {
                return Ok((entries, None));
            }
            if bytes >= PAGE_BYTES && after.is_some_and(|after| after.micros < micros) {
                return Ok((entries, Some(Period { first: micros, ..period })));
            }
            after = Some(entry.id);
            bytes += entry.record.message.len();
            if !entry.record.is_tombstone() && !reader.keeps_place(entry.id)? {
                entries.push(entry);
            }
        }
    }
}
