//! An event as it is stored and posted: its id, the account whose order it keeps, and its JSON.

use std::time::Duration;

use bytes::Bytes;
use jabiru_router::archive::content::{amends_earlier_message, is_user_content};
use jabiru_router::extension::Modules;
use jabiru_session_manager::guests::is_guest;
use jabiru_session_manager::server_events::{EventKind, ServerEvent};
use jabiru_util::unix_time::{now_millis, system_time};
use jabiru_xml::element::Element;
use jabiru_xmpp::date::utc_millis;
use jabiru_xmpp::jid::{FullJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, STANZA_ID};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// Largest stanza that an event carries. Of a larger one it has the beginning of the text. So an
/// event is below 200 KiB even if JSON escapes each character, and fits into one durable change.
const STANZA_BYTES_MAX: usize = 48 << 10;

/// Longest id of a stanza that an event repeats.
const ID_BYTES_MAX: usize = 1 << 10;

/// What an event takes in memory and in a row besides its texts.
const OVERHEAD_BYTES: usize = 64;

/// An event in an outbox. Stored, and part of the protocol between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Event {
    /// The same if a node reports the event again after a fault.
    pub(super) id: [u8; 16],
    /// The account or room whose events are delivered in order.
    pub(super) account: Box<str>,
    /// When it happened, in milliseconds since 1970.
    pub(super) millis: u64,
    /// The body of the request.
    pub(super) body: Bytes,
}

#[derive(Serialize)]
struct Payload {
    #[serde(rename = "type")]
    kind: EventKind,
    timestamp: String,
    data: Value,
}

impl Event {
    /// `None` for a message that no person has written, such as a receipt.
    pub(super) fn of(modules: &Modules, event: ServerEvent<'_>) -> Option<Self> {
        let random_if_none = |id| if id == 0 { rand::random() } else { id };
        let (account, (address, number), mut data) = match event {
            ServerEvent::MessageSent(message, dedup_id) => {
                let (from, to) = message.from.as_ref().zip(message.to.as_ref())?;
                let is_local = modules.serves(from.domain());
                let is_for_here = modules.serves(to.domain());
                // the message of a group is an event of its room
                let is_direct = !matches!(
                    message.kind,
                    Kind::Message(MessageType::Groupchat | MessageType::Error)
                );
                if !is_direct || !(is_local || is_for_here) {
                    return None;
                }
                let account = if is_local { from } else { to }.bare_str();
                (account, (account, random_if_none(dedup_id)), message_data(message, None)?)
            }
            ServerEvent::MessageOffline(message, dedup_id) => {
                let account = message.to.as_ref()?.bare_str();
                let data = message_data(message, Some(account))?;
                (account, (account, random_if_none(dedup_id)), data)
            }
            ServerEvent::RoomMessage { room, sender, message, dedup_id } => {
                let message = Stanza::parse_bytes(message.clone()).ok()?;
                let mut data = message_data(&message, Some(room.as_str()))?;
                data["nick"] = json!(message.from.as_ref().and_then(Jid::resource));
                (data["from"], data["to"]) = (json!(sender.as_str()), json!(room.as_str()));
                (room.as_str(), (room.as_str(), random_if_none(dedup_id)), data)
            }
            ServerEvent::AccountCreated(account, created)
            | ServerEvent::AccountRemoved(account, created) => {
                (account.as_str(), (account.as_str(), created), json!({}))
            }
            ServerEvent::SessionStarted(jid, bound) => {
                (jid.as_jid().bare_str(), (jid.as_str(), bound), session_data(jid))
            }
            ServerEvent::SessionEnded { jid, bound, is_replaced } => {
                let mut data = session_data(jid);
                data["is_replaced"] = is_replaced.into();
                (jid.as_jid().bare_str(), (jid.as_str(), bound), data)
            }
            ServerEvent::ReportMade { id, reporter, reported, reason, text } => {
                let data =
                    json!({ "id": id, "reported": reported, "reason": reason, "text": text });
                (reporter.as_str(), (id, 0), data)
            }
        };
        let kind = event.kind();
        data[if kind == EventKind::RoomMessage { "room" } else { "account" }] = account.into();
        let digest = Sha256::new()
            .chain_update([kind as u8])
            .chain_update(number.to_be_bytes())
            .chain_update(address)
            .finalize();
        let millis = now_millis();
        let timestamp = utc_millis(system_time(Duration::from_millis(millis)));
        let body = serde_json::to_vec(&Payload { kind, timestamp, data }).ok()?.into();
        Some(Self { id: *digest.first_chunk()?, account: account.into(), millis, body })
    }

    /// What the event counts against limits.
    pub(super) fn bytes(&self) -> usize {
        self.body.len() + self.account.len() + OVERHEAD_BYTES
    }
}

fn session_data(jid: &FullJid) -> Value {
    json!({ "jid": jid.as_str(), "is_guest": is_guest(jid.as_str()) })
}

/// The fields of a message. `archive` is the owner of the archive that has added its id.
fn message_data(message: &Stanza, archive: Option<&str>) -> Option<Value> {
    let children = message.elements().ok()?;
    if !children.iter().any(|child| is_user_content(child) || amends_earlier_message(child)) {
        return None;
    }
    let cut =
        |text: &str, bytes_max| text.get(..text.floor_char_boundary(bytes_max)).map(Value::from);
    let body = children.iter().find(|child| child.is("body", CLIENT)).map(Element::own_text);
    let xml = message.write();
    let xml = (xml.len() <= STANZA_BYTES_MAX).then(|| String::from_utf8_lossy(&xml));
    let mut data = json!({
        "from": message.from.as_ref().map(Jid::as_str),
        "to": message.to.as_ref().map(Jid::as_str),
        "type": message.kind.word().unwrap_or("normal"),
        "id": message.id.as_deref().and_then(|id| cut(id, ID_BYTES_MAX)),
        "body": body.and_then(|body| cut(&body, STANZA_BYTES_MAX)),
        "stanza": xml,
    });
    if archive.is_some() {
        let is_id =
            |child: &&Element| child.is("stanza-id", STANZA_ID) && child.attribute("by") == archive;
        let id = children.iter().rfind(is_id).and_then(|id| id.attribute("id"));
        data["archive_id"] = json!(id.and_then(|id| cut(id, ID_BYTES_MAX)));
    }
    Some(data)
}
