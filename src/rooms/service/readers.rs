//! Says whether an account is allowed to read a room's archive, for the account's list of conversations. The
//! rules are those of `archive_access`, but the room is not loaded.

use jabiru_router::archive::rooms::RoomReader;
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::BareJid;

use crate::affiliation::Affiliation;
use crate::merge::namesakes::stored_reader;
use crate::parts::StoredRoom;
use crate::rows::row_access::RowAccess;
use crate::rows::tables::SUBSCRIBERS;
use crate::service::MucService;
use crate::state::RoomState;

/// What a room shows to an account that may read it.
#[derive(Debug, Clone)]
pub struct ReadingRight {
    /// Selects the room's messages in the archive.
    pub reader: RoomReader,
    /// The name that users see.
    pub title: String,
    /// Whether every reader is allowed to see the real addresses of senders.
    pub shows_addresses: bool,
    /// Whether the account itself is at least a member, or has subscribed.
    pub belongs: bool,
    /// When the account subscribed, in microseconds since 1970. It is 0 for members and non-subscribers.
    pub subscribed_micros: u64,
}

impl MucService {
    /// Returns what `account` sees of `room`, or `None` if the room does not exist or the account may not
    /// read it. `password` comes from the account's bookmark. Must be called at the room's home node.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn reading_right(
        &self,
        room: &BareJid,
        account: &BareJid,
        password: &str,
    ) -> Result<Option<ReadingRight>, StoreError> {
        let rows = self.modules.durable.load(room.as_str()).await?;
        // prefers the stored row, because a running room applies changes of its row only with the next stanza
        let found = match self.read_stored_room(room).await? {
            Some(stored) => Some((stored, stored_reader(&rows)?)),
            None => self.read_room(room, temporary_room).flatten(),
        };
        let Some((stored, reader)) = found else { return Ok(None) };
        let entry = match stored.affiliations.get(account) {
            None => RowAccess::of(&rows).member(reader.founder, account)?,
            inline => inline.cloned(),
        };
        let subscription = rows.get(&SUBSCRIBERS, account)?.and_then(|row| row.by(reader.founder));
        let is_member = entry.as_ref().is_some_and(|one| one.affiliation >= Affiliation::Member);
        let affiliation = entry.map_or_else(|| stored.of_domain(account), |one| one.affiliation);
        let is_inside = |state: &RoomState| state.occupants().any(|one| one.account == *account);
        let settings = &stored.settings;
        let knows_password = settings.password.is_empty()
            || *settings.password == *password
            || subscription.is_some()
            || self.read_room(room, is_inside) == Some(true);
        let is_admitted = settings.admits(affiliation)
            && self.read_room(room, |state| state.locked_since.is_some()) != Some(true);
        if affiliation != Affiliation::Owner && !(knows_password && is_admitted) {
            return Ok(None);
        }
        let shows_addresses = settings.shows_addresses();
        let title = RoomState::new(room.clone(), stored).title().to_owned();
        Ok(Some(ReadingRight {
            reader,
            title,
            shows_addresses,
            belongs: is_member || subscription.is_some(),
            subscribed_micros: subscription.filter(|_| !is_member).map_or(0, |it| it.since_micros),
        }))
    }
}

fn temporary_room(state: &RoomState) -> Option<(StoredRoom, RoomReader)> {
    (state.exists() && !state.stored.settings.is_persistent)
        .then(|| (state.stored.clone(), state.archive_reader()))
}
