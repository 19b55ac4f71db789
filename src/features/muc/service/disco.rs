//! The chat room service itself, at its domain (XEP-0045 §6.1 to §6.3): its features and the list
//! of rooms.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::services::{Codec, Service};
use jabiru_store::engine::StoreError;
use jabiru_store::fields::without_field_times;
use jabiru_util::supervision::spawn;
use jabiru_util::unix_time::now_seconds;
use jabiru_util::{debug, warn};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, DISCO_INFO, DISCO_ITEMS, PING};
use jabiru_xmpp::stanza::Stanza;

use crate::muc::closed_room::ClosedRoom;
use crate::muc::disco;
use crate::muc::fields::ROOMS;
use crate::muc::room_parts::StoredRoom;
use crate::muc::service::MucService;
use crate::muc::service::room_rows::scan_rooms;
use crate::muc::state::RoomState;

/// Maximum number of rooms in the list that a client receives. Further rooms are left out. This is
/// an unmeasured default, chosen to be more than a user would read.
const LISTED_MAX: usize = 1_000;

/// Maximum size in bytes of the XML list of rooms that a client receives. The list must fit both
/// into a response between nodes and into a stanza. This is an unmeasured default, enough for 1,000
/// rooms with long names.
const LISTED_BYTES_MAX: usize = 512 << 10;

/// Asks a node for the public rooms of a domain that it runs.
pub(super) const PUBLIC_ROOMS: Service<String, RoomNames> =
    Service::new(41, "public rooms", Codec::TEXT, Codec::POSTCARD);

/// Addresses and names of rooms.
pub(super) type RoomNames = BTreeMap<BareJid, Box<str>>;

impl MucService {
    /// Handles a stanza for the service itself.
    pub(super) fn handle_service_stanza(&self, stanza: Stanza) {
        let child = stanza.child.as_ref().map(|child| child.ns.clone()).unwrap_or_default();
        let has_node = || {
            let query = Element::parse(&stanza.payload, CLIENT);
            query.is_ok_and(|query| query.attribute("node").is_some_and(|node| !node.is_empty()))
        };
        let payload = match (stanza.kind, &*child) {
            // the service ignores presence
            (Kind::Presence(_), _) => return,
            (Kind::Iq(IqType::Get), DISCO_INFO | DISCO_ITEMS) if has_node() => {
                return self.router.bounce(&stanza, StanzaCondition::ItemNotFound.into());
            }
            (Kind::Iq(IqType::Get), DISCO_INFO) => disco::service_info().to_bytes(CLIENT),
            (Kind::Iq(IqType::Get), DISCO_ITEMS) => return self.answer_disco_items(stanza),
            (Kind::Iq(IqType::Get), PING) => Bytes::new(),
            _ => return self.router.bounce(&stanza, StanzaCondition::ServiceUnavailable.into()),
        };
        if let Some(result) = stanza.result(payload) {
            self.router.route_with(result, Default::default());
        }
    }

    /// Answers with the public rooms of all nodes that answer in time.
    fn answer_disco_items(&self, stanza: Stanza) {
        let (Some(service), Some(to)) = (self.this.upgrade(), stanza.to.clone()) else { return };
        spawn(async move {
            let domain = to.domain().to_owned();
            let answers = service.modules.cluster.call_all(PUBLIC_ROOMS, &domain).await;
            let reader = Arc::clone(&service);
            let read = tokio::task::spawn_blocking(move || reader.public_rooms_on_disk(&domain));
            let Ok(Ok(mut names)) = read.await else {
                return service.router.bounce(&stanza, StanzaCondition::InternalServerError.into());
            };
            names.extend(answers.into_iter().filter_map(|(_, answer)| answer.ok()).flatten());
            let list = disco::room_items(limit_room_list(names.into_iter())).to_bytes(CLIENT);
            if let Some(result) = stanza.result(list) {
                service.router.route_with(result, Default::default());
            }
        });
    }

    pub(super) fn public_rooms_here(&self, domain: String) -> RoomNames {
        let mut names = RoomNames::new();
        self.replicas.for_each(|state| {
            if state.stored.settings.is_public && state.jid.domain() == domain {
                add_to_first_rooms(&mut names, state.jid.clone(), state.title().into());
            }
        });
        limit_room_list(names.into_iter()).collect()
    }

    /// Reads the public persistent rooms of `domain` from disk, including those without occupants.
    fn public_rooms_on_disk(&self, domain: &str) -> Result<RoomNames, StoreError> {
        let (mut names, now) = (RoomNames::new(), now_seconds());
        let scanned = scan_rooms(&self.modules.durable, "", |jid, row| {
            if ClosedRoom::is_expired_row(row, now) {
                self.remove_expired_closed_room(jid);
            } else if let Some(settings) = StoredRoom::decode_settings(row)
                && settings.is_public
                && jid.domain() == domain
            {
                let state = RoomState::new(jid, StoredRoom { settings, ..StoredRoom::default() });
                names.insert(state.jid.clone(), state.title().into());
            }
            match names.len() < LISTED_MAX {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        });
        scanned.inspect_err(|error| warn!(%error, "cannot read the rows of rooms"))?;
        Ok(names)
    }

    /// Deletes the expired record of a closed (destroyed) room, if this is its home node. The
    /// deletion runs in the room's queue, so that it cannot race with the creation of a new room at
    /// the same address.
    fn remove_expired_closed_room(&self, room: BareJid) {
        let is_home = self.node_of(&room) == self.router.me();
        let Some(service) = self.this.upgrade().filter(|_| is_home) else { return };
        // if the queue is full, the row is deleted the next time that rooms are listed
        let _ = self.router.account_queues.push(&room.to_string(), async move {
            if let Ok(Some((_, row))) = service.read_row(&room).await
                && ClosedRoom::is_expired_row(without_field_times(&row), now_seconds())
                && let Err(error) =
                    service.modules.durable.change([ROOMS.remove(room.as_str(), &())]).await
            {
                debug!(%error, "cannot delete the row of a room that was closed long ago");
            }
        });
    }
}

/// Adds a room to `first`, of which the first [`LISTED_MAX`] by address are kept.
fn add_to_first_rooms(first: &mut RoomNames, room: BareJid, name: Box<str>) {
    first.insert(room, name);
    if first.len() > LISTED_MAX {
        first.pop_last();
    }
}

/// Keeps the first rooms, as many as [`LISTED_MAX`] and [`LISTED_BYTES_MAX`] permit.
fn limit_room_list(
    rooms: impl Iterator<Item = (BareJid, Box<str>)>,
) -> impl Iterator<Item = (BareJid, Box<str>)> {
    const MARKUP_BYTES: usize = 32;
    let mut bytes_left = LISTED_BYTES_MAX;
    // an escaped character takes six bytes at most
    let escaped_len =
        |text: &str| text.len() + 5 * text.matches(['&', '<', '>', '\'', '"']).count();
    let fits = move |(jid, name): &(BareJid, Box<str>)| {
        let rest =
            bytes_left.checked_sub(escaped_len(jid.as_str()) + escaped_len(name) + MARKUP_BYTES);
        bytes_left = rest.unwrap_or(0);
        rest.is_some()
    };
    rooms.take(LISTED_MAX).take_while(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_list_has_the_first_rooms_by_address() {
        let address = |number: usize| {
            BareJid::parse(&format!("room{number:04}@conference.im")).expect("an address")
        };
        let mut first = RoomNames::new();
        for number in (0..LISTED_MAX + 100).rev() {
            add_to_first_rooms(&mut first, address(number), "".into());
        }
        let listed: Vec<BareJid> = first.into_keys().collect();
        assert_eq!(listed, (0..LISTED_MAX).map(address).collect::<Vec<_>>());
    }
}
