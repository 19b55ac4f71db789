//! The stanzas of a device, with the elements that current clients send.

use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jabiru::sasl::hash::HashFunction;
use rand::RngExt as _;
use rand::rngs::StdRng;

const OMEMO: &str = "eu.siacs.conversations.axolotl";
const PUBSUB: &str = "http://jabber.org/protocol/pubsub";
const DISCO_INFO: &str = "http://jabber.org/protocol/disco#info";
pub const STORE: &str = "<store xmlns='urn:xmpp:hints'/>";
pub const ENABLE_CARBONS: &str =
    "<iq type='set' id='carbons'><enable xmlns='urn:xmpp:carbons:2'/></iq>";

/// In the order in which XEP-0115 hashes them.
const FEATURES: [&str; 5] = [
    "eu.siacs.conversations.axolotl.devicelist+notify",
    "http://jabber.org/protocol/caps",
    DISCO_INFO,
    "urn:xmpp:chat-markers:0",
    "urn:xmpp:receipts",
];

/// The body that clients without OMEMO show.
const NOTICE: &str = "This message is encrypted with OMEMO, which your client does not support.";

/// A text has between 10 and this many characters.
const TEXT_CHARS_MAX: usize = 150;

/// The size of the key for one device.
const KEY_BYTES: usize = 98;

static CAPS_NODE: LazyLock<(&str, String)> = LazyLock::new(|| {
    let hashed = format!("client/phone//<{}<", FEATURES.join("<"));
    ("https://example.org/load", STANDARD.encode(HashFunction::Sha1.digest(hashed.as_bytes())))
});

fn message(kind: &str, to: &str, id: &str, content: &str) -> String {
    format!("<message type='{kind}' to='{to}' id='{id}'>{content}</message>")
}

/// A text. Half of those in chats are encrypted, for the recipient's two devices and the sender's other one.
pub fn text(is_for_room: bool, to: &str, id: &str, random: &mut StdRng) -> String {
    let length = random.random_range(10..=TEXT_CHARS_MAX);
    let body = if !is_for_room && random.random() {
        encrypted(length, random)
    } else {
        let text: String = "See you at nine, café Zürich. ".chars().cycle().take(length).collect();
        format!("<body>{text}</body>")
    };
    let content = body + &beside_body(id, !is_for_room);
    message(if is_for_room { "groupchat" } else { "chat" }, to, id, &content)
}

/// The elements that accompany each text.
pub fn beside_body(id: &str, wants_receipt: bool) -> String {
    let request = if wants_receipt { "<request xmlns='urn:xmpp:receipts'/>" } else { "" };
    format!(
        "{request}<markable xmlns='urn:xmpp:chat-markers:0'/>\
         <origin-id xmlns='urn:xmpp:sid:0' id='{id}'/>\
         <active xmlns='http://jabber.org/protocol/chatstates'/>"
    )
}

fn encrypted(length: usize, random: &mut StdRng) -> String {
    let mut noise =
        |bytes: usize| STANDARD.encode(Vec::from_iter((0..bytes).map(|_| random.random::<u8>())));
    let keys = String::from_iter(
        (1..=3).map(|device| format!("<key rid='170000000{device}'>{}</key>", noise(KEY_BYTES))),
    );
    let (iv, payload) = (noise(12), noise(length));
    format!(
        "<encrypted xmlns='{OMEMO}'><header sid='1700000000'>{keys}<iv>{iv}</iv></header>\
         <payload>{payload}</payload></encrypted><body>{NOTICE}</body>{STORE}\
         <encryption xmlns='urn:xmpp:eme:0' name='OMEMO' namespace='{OMEMO}'/>"
    )
}

/// Says that the text `of` has arrived (XEP-0184).
pub fn receipt(to: &str, id: &str, of: &str) -> String {
    message("chat", to, id, &format!("<received xmlns='urn:xmpp:receipts' id='{of}'/>{STORE}"))
}

/// Says that the text `of` was read (XEP-0333).
pub fn marker(to: &str, id: &str, of: &str) -> String {
    let content = format!("<displayed xmlns='urn:xmpp:chat-markers:0' id='{of}'/>{STORE}");
    message("chat", to, id, &content)
}

fn caps() -> String {
    let (node, hash) = &*CAPS_NODE;
    format!("<c xmlns='{}' hash='sha-1' node='{node}' ver='{hash}'/>", FEATURES[1])
}

pub fn presence(status: &str) -> String {
    format!("<presence><status>{status}</status>{}</presence>", caps())
}

pub fn room_entry(occupant: &str) -> String {
    format!(
        "<presence to='{occupant}'><x xmlns='http://jabber.org/protocol/muc'/>{}</presence>",
        caps()
    )
}

/// Opens a new room with its default settings.
pub fn room_opening(room: &str) -> String {
    format!(
        "<iq type='set' id='open' to='{room}'><query xmlns='http://jabber.org/protocol/muc#owner'>\
         <x xmlns='jabber:x:data' type='submit'/></query></iq>"
    )
}

/// The result for the server's `request`: a ping, a roster push, or a question for the features.
pub fn result(request: &str, id: &str, to: Option<&str>) -> String {
    let to = to.map(|to| format!(" to='{to}'")).unwrap_or_default();
    if !request.contains(DISCO_INFO) {
        return format!("<iq type='result' id='{id}'{to}/>");
    }
    let (node, hash) = &*CAPS_NODE;
    let features = String::from_iter(FEATURES.map(|name| format!("<feature var='{name}'/>")));
    format!(
        "<iq type='result' id='{id}'{to}><query xmlns='{DISCO_INFO}' node='{node}#{hash}'>\
         <identity category='client' type='phone'/>{features}</query></iq>"
    )
}

/// What a device asks before it becomes available.
pub fn first_requests() -> [String; 3] {
    [
        ENABLE_CARBONS.into(),
        "<iq type='get' id='roster'><query xmlns='jabber:iq:roster'/></iq>".into(),
        format!(
            "<iq type='get' id='devices'><pubsub xmlns='{PUBSUB}'>\
             <items node='{OMEMO}.devicelist'/></pubsub></iq>"
        ),
    ]
}

/// Publishes the account's devices, which the server then tells each contact at its logins.
pub fn device_list() -> String {
    format!(
        "<iq type='set' id='publish'><pubsub xmlns='{PUBSUB}'><publish node='{OMEMO}.devicelist'>\
         <item id='current'><list xmlns='{OMEMO}'><device id='1700000001'/><device id='1700000002'/>\
         </list></item></publish></pubsub></iq>"
    )
}

/// Asks for the page of the account's archive that follows an id, or else for the first one.
pub fn archive_query(after: Option<&str>) -> String {
    let after = after.map(|id| format!("<after>{id}</after>")).unwrap_or_default();
    format!(
        "<iq type='set' id='archive'><query xmlns='urn:xmpp:mam:2'>\
         <set xmlns='http://jabber.org/protocol/rsm'><max>50</max>{after}</set></query></iq>"
    )
}
