//! Checks the rows of conversations, and what nodes send about them, against `tests/wire`.

use jabiru_store::table::RowValue;
use jabiru_util::wire_format::WireFormatTest;
use jabiru_xmpp::jid::{BareJid, Jid};

use crate::conversations::changes::{CHANGE, Change, Destination, ReadChange};
use crate::conversations::listing::{ConversationPage, LIST, Selection};
use crate::conversations::model::{Conversation, ConversationError, Folder, NewestMessage};
use crate::conversations::rooms::{RoomQuestion, RoomSummary, SUMMARY};
use crate::conversations::settings::{MUTES, PLACEMENTS, Placement, UNREAD_MARKS, UnreadMark};
use crate::conversations::summary::{NamedMessage, ReadPosition, Reading, Summary};

fn bare(text: &str) -> BareJid {
    BareJid::parse(text).expect("an address")
}

fn newest() -> NewestMessage {
    NewestMessage {
        archive_id: "1".into(),
        archived_millis: 2,
        sender: Some("b@im".into()),
        is_own: false,
        is_corrected: true,
        stanza: "<message/>".into(),
    }
}

#[test]
fn rows_keep_their_format() {
    let mut wire_format = WireFormatTest::load("conversations", "rows");
    wire_format.check_encoding("a key of a mute", MUTES.remove("a@im", "b@im").stored_key());
    wire_format.check_encoding("a key of a box", PLACEMENTS.remove("a@im", "b@im").stored_key());
    wire_format.check_encoding("a key of a mark", UNREAD_MARKS.remove("a@im", "b@im").stored_key());
    wire_format.check_encoding("a time", &300_u64.to_row());
    let placement = Placement { folder: Some(Folder::Bin), newest_micros: 300 };
    let decode = |row: &[u8]| Placement::from_row(row.to_vec().into());
    wire_format.check_codec("a box", &placement, |one| one.to_row().to_vec(), decode);
    let mark = UnreadMark { micros: 300, position: Some("1".into()) };
    let decode = |row: &[u8]| UnreadMark::from_row(row.to_vec().into());
    wire_format.check_codec("a mark", &mark, |one| one.to_row().to_vec(), decode);
    wire_format.finish();
}

#[test]
fn services_keep_their_format() {
    let mut wire_format = WireFormatTest::load("conversations", "services");
    let with = Jid::from(bare("b@im"));
    let selection = Selection {
        with: Some(with.clone()),
        folders: Folder::ALL.into(),
        needs_unread: true,
        is_for_inbox: false,
        start_micros: Some(1),
        end_micros: Some(2),
        is_oldest_first: true,
        after: "00000000000000030000000000000004".parse().ok(),
        limit: 5,
    };
    let conversation = Conversation {
        with: "r@c".into(),
        room_name: Some("R".into()),
        micros: 1,
        unread: 2,
        muted_until_millis: Some(3),
        folder: Folder::Archive,
        newest: Some(newest()),
    };
    let page = ConversationPage { conversations: vec![conversation], unread: 4, is_last: true };
    wire_format.check_encoding("a page", &LIST.sample(&(bare("a@im"), selection), &Ok(page)));

    let change = Change {
        read: Some(ReadChange::UpTo("1".into())),
        mute_seconds: Some(2),
        destination: Some(Destination::Folder(Folder::Bin)),
    };
    wire_format.check_encoding("a change", &CHANGE.sample(&(bare("a@im"), with, change), &Ok(())));
    wire_format
        .check_encoding("a clearing", &super::clearing::CLEAR_ROOMS.sample(&bare("a@im"), &Ok(())));
    let others = ([ReadChange::All, ReadChange::Unread], Destination::Nowhere, NamedMessage::Read);
    wire_format.check_encoding("other variants", &postcard::to_vec(&others).expect("bytes"));
    let errors = [
        ConversationError::NoArchives,
        ConversationError::OlderNodes,
        ConversationError::NoConversation,
        ConversationError::NoMessage,
        ConversationError::Full,
        ConversationError::PositionRefused("x".into()),
        ConversationError::Unable("y".into()),
    ];
    wire_format.check_encoding("the errors", &postcard::to_vec(&errors).expect("bytes"));

    let question = RoomQuestion {
        room: bare("r@c"),
        account: bare("a@im"),
        bookmark: Some("p".into()),
        reading: Reading {
            position: Some(ReadPosition { archive_id: "1".into(), stored_micros: 2 }),
            since_micros: 3,
            marked_micros: Some(4),
            named: Some("5".into()),
        },
        stanza_bytes_max: 6,
    };
    let answer = RoomSummary {
        name: "R".into(),
        subscribed_micros: 1,
        summary: Summary { newest_micros: Some(2), unread: 3, named: Some(NamedMessage::Unread) },
        newest: Some(newest()),
    };
    wire_format.check_encoding("a room", &SUMMARY.sample(&question, &Ok(Some(answer))));
    wire_format.finish();
}
