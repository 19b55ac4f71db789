//! Tests that the session manager keeps the wire format of its durable tables and of its requests
//! to other nodes. The expected bytes are in `tests/wire/session_manager`. Tables without values,
//! and tables whose values are standard XML, are not tested here.

use std::fmt::Debug;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_util::wire_format::WireFormatTest;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::all_nodes::{self, Announcement};
use crate::dedup::DedupId;
use crate::node_drain;
use crate::offline;
use crate::offline::delivery::{self, OfflinePage, OfflinePageRequest};
use crate::session::SessionRef;

const FILE: &str = "session_manager";

/// Checks that postcard encodes `value` as the test vector `name`, and decodes the vector to `value`.
pub(crate) fn check_postcard<T: Serialize + for<'a> Deserialize<'a> + Debug>(
    wire_format: &mut WireFormatTest,
    name: &str,
    value: &T,
) {
    let encode = |value: &T| postcard::to_vec(value).expect("plain");
    wire_format.check_codec(name, value, encode, |bytes| postcard::from_bytes(bytes).ok());
}

fn jid(text: &str) -> BareJid {
    BareJid::parse(text).expect("an address")
}

#[test]
fn table_rows_keep_their_wire_format() {
    let mut wire_format = WireFormatTest::load(FILE, "tables");
    let key = offline::message_key(
        &jid("romeo@example.org"),
        1_790_000_000_000_000,
        DedupId::from_bits(300),
    );
    wire_format.check_encoding("offline: a key", &key);
    wire_format.finish();
}

#[test]
fn node_requests_keep_their_wire_format() {
    let mut wire_format = WireFormatTest::load(FILE, "orders");
    let topics = [
        delivery::HAND_OUT.topic(),
        delivery::DELIVERED.topic(),
        all_nodes::KICK.topic(),
        all_nodes::ANNOUNCE.topic(),
        all_nodes::ADDRESSES.topic(),
    ];
    wire_format.check_encoding("topics: hand out, taken, kick, announce, addresses", &topics);
    wire_format.check_encoding("where clients come: topic", &[node_drain::ENDPOINT.topic()]);
    wire_format
        .check_encoding("where clients come: by WebSocket", node_drain::WEBSOCKET.as_bytes());
    let (domain, subject, text) = ("example.org".into(), "Hear".into(), "All".into());
    let announcement = Announcement { domain, subject, text, id: None };
    check_postcard(&mut wire_format, "announcement", &announcement);
    let announcement = Announcement { id: Some(DedupId::from_bits(7)), ..announcement };
    check_postcard(&mut wire_format, "announcement with an id", &announcement);
    let session_ref = SessionRef { owner: NodeId::new(300, 7), number: 5 };
    let (account, after) = ("romeo@example.org".into(), b"after".to_vec());
    check_postcard(
        &mut wire_format,
        "hand out",
        &OfflinePageRequest { account, session_ref, after },
    );
    let messages = vec![(b"key".to_vec(), Bytes::from_static(b"<message/>"))];
    check_postcard(&mut wire_format, "handed out", &OfflinePage { messages, has_more: true });
    wire_format.finish();
}
