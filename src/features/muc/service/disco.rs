//! The chat room service itself, at its domain (XEP-0045 §6.1 to §6.3): its features and the list
//! of rooms.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::node_request::NodeRequest;
use jabiru_store::Table;
use jabiru_store::change::DurableChange;
use jabiru_store::fields::without_field_times;
use jabiru_util::supervision::spawn;
use jabiru_util::unix_time::now_seconds;
use jabiru_util::{debug, warn};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, DISCO_INFO, DISCO_ITEMS, PING};
use jabiru_xmpp::stanza::Stanza;

use crate::muc::closed_room::ClosedRoom;
use crate::muc::disco;
use crate::muc::room_parts::StoredRoom;
use crate::muc::service::MucService;
use crate::muc::service::replica::RoomReplica;
use crate::muc::service::topic::LIST_PUBLIC;
use crate::muc::state::RoomState;

/// Maximum number of rooms in the list that a client receives. Further rooms are left out. This is
/// an unmeasured default, chosen to be more than a user would read.
const LISTED_MAX: usize = 1_000;

/// Maximum size in bytes of the XML list of rooms that a client receives. The list must fit both
/// into a response between nodes and into a stanza. This is an unmeasured default, enough for 1,000
/// rooms with long names.
const LISTED_BYTES_MAX: usize = 512 << 10;

/// Number of rows that are read from the disk at a time. One can have more than 500 KiB.
const READ_ROWS: usize = 16;

/// How long to wait for another node's list of rooms. After this time, the client receives a list
/// without that node's rooms. This is an unmeasured default.
const LIST_TIME_MAX: Duration = Duration::from_secs(2);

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

    /// Answers with the public rooms of all nodes.
    fn answer_disco_items(&self, stanza: Stanza) {
        let (Some(service), Some(to)) = (self.this.upgrade(), stanza.to.clone()) else { return };
        spawn(async move {
            let domain = Bytes::copy_from_slice(to.domain().as_bytes());
            let members = service.modules.cluster.members();
            let requests = members.others().map(|other| {
                let (id, cluster) = (other.node.id, Arc::clone(&service.modules.cluster));
                let domain = domain.clone();
                spawn(async move { cluster.request(id, LIST_PUBLIC, domain, LIST_TIME_MAX).await })
            });
            let requests: Vec<_> = requests.collect();
            let mut names = service.public_rooms_here(to.domain());
            names.extend(service.public_rooms_on_disk(to.domain()));
            for answer in requests {
                if let Ok(Ok(answer)) = answer.await
                    && let Ok(more) = postcard::from_bytes::<RoomNames>(&answer)
                {
                    names.extend(more);
                }
            }
            let list = disco::room_items(limit_room_list(names.into_iter())).to_bytes(CLIENT);
            if let Some(result) = stanza.result(list) {
                service.router.route_with(result, Default::default());
            }
        });
    }

    /// Answers another node's request for the public rooms that this node currently hosts in
    /// memory. Backup copies of other nodes' rooms are not included.
    pub(super) fn answer_public_rooms_request(&self, request: NodeRequest) {
        let names = self.public_rooms_here(&String::from_utf8_lossy(&request.body));
        let answer = postcard::to_stdvec(&names).expect("names can be written");
        request.answer(answer.into());
    }

    fn public_rooms_here(&self, domain: &str) -> RoomNames {
        let is_listed =
            |state: &RoomState| state.stored.settings.is_public && state.jid.domain() == domain;
        let name = |state: &RoomState| (state.jid.clone(), state.title().into());
        let replicas = self.replicas.iter();
        let rooms = replicas.filter_map(|replica| match replica.value() {
            RoomReplica::Home(home) => is_listed(&home.state).then(|| name(&home.state)),
            RoomReplica::Backup(_) => None,
        });
        limit_room_list(first_rooms(rooms).into_iter()).collect()
    }

    /// Reads the public persistent rooms of `domain` from disk, including those without occupants.
    fn public_rooms_on_disk(&self, domain: &str) -> RoomNames {
        let (mut names, mut from) = (RoomNames::new(), Vec::new());
        while names.len() < LISTED_MAX {
            let (rows, next) = match self.modules.durable.scan(Table::Rooms, &from, READ_ROWS) {
                Ok(page) => page,
                Err(error) => {
                    warn!(%error, "cannot read the rows of rooms");
                    break;
                }
            };
            let now = now_seconds();
            let expired = rows
                .iter()
                .filter(|(_, row)| ClosedRoom::is_expired_row(without_field_times(row), now));
            self.remove_expired_closed_rooms(expired.map(|(key, _)| key.clone()).collect());
            names.extend(rows.into_iter().filter_map(|(key, row)| {
                let settings = StoredRoom::decode_settings(&row).filter(|room| room.is_public)?;
                let jid = Jid::parse(std::str::from_utf8(&key).ok()?).ok()?.bare();
                let state = RoomState::new(jid, StoredRoom { settings, ..StoredRoom::default() });
                (state.jid.domain() == domain).then(|| (state.jid.clone(), state.title().into()))
            }));
            match next {
                Some(next) => from = next,
                None => break,
            }
        }
        names
    }

    /// Deletes the expired records of closed (destroyed) rooms from the database. `keys` are the
    /// addresses of the rooms. Each deletion runs in the room's queue, so that it cannot race with
    /// the creation of a new room at the same address.
    fn remove_expired_closed_rooms(&self, keys: Vec<Vec<u8>>) {
        let (members, me) = (self.modules.cluster.members(), self.router.me());
        for key in keys.into_iter().filter(|key| members.home_node(key) == me) {
            let (durable, room) =
                (Arc::clone(&self.modules.durable), String::from_utf8_lossy(&key).into_owned());
            // if the queue is full, the row is deleted the next time that rooms are listed
            let _ = self.router.account_queues.push(&room, async move {
                let row = durable.get(Table::Rooms, &key).ok().flatten();
                let now = now_seconds();
                if row.is_none_or(|row| !ClosedRoom::is_expired_row(without_field_times(&row), now))
                {
                    return;
                }
                if let Err(error) = durable.change([DurableChange::remove(Table::Rooms, key)]).await
                {
                    debug!(%error, "cannot delete the row of a room that was closed long ago");
                }
            });
        }
    }
}

/// Sorts rooms by address, and keeps the first [`LISTED_MAX`].
fn first_rooms(rooms: impl Iterator<Item = (BareJid, Box<str>)>) -> RoomNames {
    let mut first = RoomNames::new();
    for (room, name) in rooms {
        first.insert(room, name);
        if first.len() > LISTED_MAX {
            first.pop_last();
        }
    }
    first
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
        let rooms = (0..LISTED_MAX + 100).rev().map(|number| (address(number), "".into()));
        let listed: Vec<BareJid> = first_rooms(rooms).into_keys().collect();
        assert_eq!(listed, (0..LISTED_MAX).map(address).collect::<Vec<_>>());
    }
}
