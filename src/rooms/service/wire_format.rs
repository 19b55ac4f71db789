//! Wire-format tests for the messages by which nodes replicate rooms, and for the rows of rooms on
//! disk. The expected bytes are in `tests/wire/router`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::replicated::ReplicatedState;
use jabiru_cluster::replicated::message::{HandedOver, ReplicaMessage, Snapshot};
use jabiru_router::archive::ArchivePosition;
use jabiru_router::archive::rooms::{ArchivedRoomMessage, Founder};
use jabiru_router::preview::{Preview, WakeReason};
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::session::SessionRef;
use jabiru_store::change::DurableChange;
use jabiru_util::wire_format::WireFormatTest;
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use postcard::serialized_size;
use serde::{Deserialize, Serialize};

use crate::affiliation::{Affiliation, Role};
use crate::merge::namesakes::{
    creation_in, displacement_key, encode_row, founder_in, is_opened_in, lacks_mark, start_key,
};
use crate::parts::creation::Creation;
use crate::parts::nickname::FoldedNick;
use crate::parts::rates::Traffic;
use crate::parts::subscriber::{EventNode, Subscriber, SubscriberChoice};
use crate::parts::{AffiliationEntry, HistoryMessage, Occupant, OccupantSession, StoredRoom};
use crate::requests::RoomRequest;
use crate::rows::fields::ROOMS;
use crate::rows::row_access::{RowAccess, RowChanges};
use crate::rows::tables::{
    CREATED_ROOMS, DOMAIN_NICKS, Detail, FormerOwner, Hat, NickHolder, Registration, WornHats,
    succession_key,
};
use crate::service::REPLICA;
use crate::service::absent_members::{AbsentMember, WakeRequest};
use crate::service::admin::OCCUPIED_ROOMS;
use crate::service::clearing::put_time;
use crate::service::disco::{PublicPage, RoomNames};
use crate::service::occupant_delivery::OccupantStanza;
use crate::service::own_rows::note_of;
use crate::service::registered_nicks::{NickRegistration, REGISTER_NICK};
use crate::service::separation::awaited::{
    AWAIT, Awaited, AwaitedChange, COLLECT, EmptiedRoom, INHERIT, Inheritance, Record,
};
use crate::service::separation::occupant_lists::{CORRECT_LISTS, DoubtfulLists};
use crate::service::separation::roll_call::{ATTENDANCE, Attendees, ListedSession, ROLL_CALL};
use crate::settings::{AddressViewers, RoomSettings};
use crate::stanzas::pages::PagePlace;
use crate::state::RoomState;
use crate::state::fork::Fork;
use crate::state::step::{
    HistoryRequest, RemovedOccupant, RoomChange, RoomOutput, RoomRecipients, RoomStep,
};

const NODE: NodeId = NodeId { generation: 300, random: 2 };
const MESSAGE: Bytes = Bytes::from_static(b"<message/>");

fn check_postcard<T: Serialize + for<'a> Deserialize<'a> + Debug>(
    wire_format: &mut WireFormatTest,
    name: &str,
    value: &T,
) {
    let encode = |value: &T| postcard::to_vec(value).expect("plain");
    wire_format.check_codec(name, value, encode, |bytes| postcard::from_bytes(bytes).ok());
}

fn room() -> BareJid {
    BareJid::parse("hall@conference.example.org").expect("an address")
}

fn romeo() -> Jid {
    Jid::parse("romeo@example.org/garden").expect("an address")
}

fn affiliation_entry() -> AffiliationEntry {
    AffiliationEntry {
        affiliation: Affiliation::Member,
        nick: "romeo".into(),
        reason: "love".into(),
    }
}

fn settings() -> RoomSettings {
    RoomSettings {
        name: "Hall".into(),
        whois: AddressViewers::Anyone,
        occupants_max: 300,
        ..RoomSettings::default()
    }
}

fn occupant() -> Occupant {
    let session_ref = Some(SessionRef { owner: NODE, number: 7 });
    let presence = Bytes::from_static(b"<show>away</show>");
    Occupant {
        address: FullJid::parse("hall@conference.example.org/romeo").expect("an address"),
        account: romeo().bare(),
        role: Role::Participant,
        id: "id".into(),
        sessions: vec![OccupantSession { jid: romeo(), session_ref, entry_step: 300, presence }],
    }
}

fn stored_room() -> StoredRoom {
    let affiliations = [(romeo().bare(), affiliation_entry())].into();
    StoredRoom { settings: settings(), affiliations, subject: MESSAGE }
}

fn changes() -> [(&'static str, RoomChange); 7] {
    let message = HistoryMessage { step: 300, at: 1_790_000_000, message: MESSAGE };
    [
        ("occupant", RoomChange::Occupant(occupant())),
        ("left", RoomChange::Left("romeo".into())),
        ("standing", RoomChange::Affiliation(romeo().bare(), Some(affiliation_entry()))),
        ("settings", RoomChange::Settings(settings())),
        ("locked", RoomChange::Locked(Some(1_790_000_000))),
        ("subject", RoomChange::Subject(MESSAGE)),
        ("said", RoomChange::HistoryMessage { message, removed: 300 }),
    ]
}

fn outputs() -> [(&'static str, RoomOutput); 7] {
    let except = || "romeo".into();
    let history = HistoryRequest {
        messages_max: Some(300),
        characters_max: None,
        since: Some(1_790_000_000),
    };
    let id = Some("id".into());
    let Occupant { address, .. } = occupant();
    let removed = RemovedOccupant { address, id: "id".into(), jids: vec![romeo()] };
    let position = ArchivePosition { micros: 1_790_000_000_000_000, number: 300 };
    [
        ("to all", RoomOutput::Stanza(RoomRecipients::All, MESSAGE)),
        (
            "to who knows",
            RoomOutput::Stanza(RoomRecipients::SeeingAddresses { except: except() }, MESSAGE),
        ),
        (
            "to who does not",
            RoomOutput::Stanza(RoomRecipients::NotSeeingAddresses { except: except() }, MESSAGE),
        ),
        ("to these", RoomOutput::Stanza(RoomRecipients::Addresses(vec![romeo()]), MESSAGE)),
        ("welcome", RoomOutput::Welcome { jid: romeo(), codes: vec![201], id, history }),
        (
            "said, and kept",
            RoomOutput::ArchivedMessage(ArchivedRoomMessage {
                position,
                sender: romeo(),
                message: MESSAGE,
            }),
        ),
        ("closed", RoomOutput::Closed { occupants: vec![removed], payload: MESSAGE }),
    ]
}

#[test]
fn wire_format_of_room_messages_is_stable() {
    let mut wire_format = WireFormatTest::load("router", "rooms");
    wire_format.check_encoding("topic: take", &[REPLICA.topic()]);
    for (name, change) in changes() {
        check_postcard(&mut wire_format, name, &change);
    }
    for (name, output) in outputs() {
        check_postcard(&mut wire_format, name, &output);
    }
    let changes = vec![RoomChange::Left("romeo".into())];
    let outputs = vec![RoomOutput::Stanza(RoomRecipients::All, MESSAGE)];
    let step = RoomStep { changes, outputs, ..RoomStep::new(DedupId::from_bits(300)) };
    let mut state = RoomState::new(room(), stored_room());
    apply_all_changes(&mut state);
    state.founder = Founder::ANY;
    let snapshot = Snapshot { epoch: 300, state, recent_steps: vec![(300, step.clone())] };
    for (name, message) in [
        ("whole", ReplicaMessage::Snapshot(snapshot.clone())),
        (
            "step",
            ReplicaMessage::Step {
                epoch: 300,
                number: 7,
                finished_up_to: 5,
                step: Cow::Owned(step),
            },
        ),
        ("forget", ReplicaMessage::DeleteCopy),
        ("look", ReplicaMessage::HasReplica),
        ("part", ReplicaMessage::Part { offset: 300, length: 400, bytes: MESSAGE }),
    ] {
        wire_format.check_encoding(name, &message.encode(room().as_str()));
    }
    let handed_over = Some(HandedOver { snapshot, copy_of: Some(NODE) });
    wire_format.check_encoding("given", &postcard::to_vec(&handed_over).expect("plain"));
    for (name, is_for_unlisted, private_room) in [
        ("pieces", false, None),
        ("pieces for unlisted sessions", true, None),
        ("pieces of a private room", false, Some(Creation(9))),
    ] {
        let stanzas = vec![OccupantStanza {
            recipients: vec![300, 7],
            stanza: MESSAGE,
            is_for_unlisted,
            private_room,
        }];
        wire_format.check_codec(
            name,
            &stanzas,
            |stanzas| OccupantStanza::encode_all(stanzas),
            OccupantStanza::decode_all,
        );
    }
    check_postcard(&mut wire_format, "names", &RoomNames::from([(room(), "Hall".into())]));
    let mut forked = RoomState::new(room(), stored_room());
    forked.begin_fork("n1");
    apply_all_changes(&mut forked);
    let fork = forked.fork.expect("a node was lost");
    wire_format.check_codec("fork", &fork, Fork::encode, Fork::decode);
    wire_format.finish();
}

#[test]
fn envelope_with_unreadable_marks_is_refused() {
    let one = OccupantStanza {
        recipients: vec![7],
        stanza: MESSAGE,
        is_for_unlisted: false,
        private_room: None,
    };
    let body = OccupantStanza::encode_all(&[one]);
    let is_read = |marks: &[u8]| OccupantStanza::decode_all(&[&body[..], marks].concat()).is_some();
    assert!(is_read(&[]) && is_read(&[1, 0]));
    assert!(!is_read(&[2, 0]), "the list is cut off");
    assert!(!is_read(&[1, 1]), "there is no such stanza");
}

/// Checks that the encoded fork of `state` ends with `suffix`, and restores it into a new room.
#[track_caller]
fn restored_copy(state: &RoomState, suffix: &[u8]) -> RoomState {
    let sent = state.encode_fork();
    assert!(sent.ends_with(suffix));
    assert_eq!(Fork::decode(&sent), state.fork);
    let mut copy = RoomState::new(room(), stored_room());
    copy.restore(&sent);
    copy
}

#[test]
fn founder_follows_the_fork_where_released_versions_ignore_it() {
    let mut state = RoomState::new(room(), stored_room());
    state.founder = Founder(0x0403_0201);
    for _ in 0..2 {
        let copy = restored_copy(&state, &[1, 2, 3, 4, 0xff]);
        assert_eq!(copy, state);
        state.begin_fork("n1");
    }
}

#[test]
fn creation_precedes_the_founder_behind_the_fork() {
    let mut state = RoomState::new(room(), stored_room());
    state.founder = Founder(1);
    state.home.creation = Creation(7);
    for _ in 0..2 {
        let copy = restored_copy(&state, &[7, 0, 0, 0, 0xff, 1, 0, 0, 0, 0xff]);
        assert_eq!((copy.founder, copy.home.creation), (Founder(1), Creation(7)));
        state.begin_fork("n1");
    }
}

#[test]
fn times_of_load_and_merge_follow_the_counts_where_released_versions_ignore_them() {
    let mut state = RoomState::new(room(), stored_room());
    (state.home.unread_before, state.home.merged_micros) = (300, 7);
    for round in 0..3 {
        let copy = restored_copy(&state, &[0, 0xac, 2, 7]);
        assert_eq!((copy.home.unread_before, copy.home.merged_micros), (300, 7), "{round}");
        match round {
            0 => assert!(state.home.rates.admit(&romeo().bare(), Traffic::Message, 60, 1)),
            _ => state.begin_fork("n1"),
        }
    }
}

#[test]
fn unstored_tags_follow_the_times_to_another_node() {
    let mut state = RoomState::new(room(), stored_room());
    state.home.unstored_tags = vec![(300, 7)];
    for _ in 0..2 {
        let copy = restored_copy(&state, &[0, 0, 0, 1, 0xac, 2, 7]);
        assert_eq!(copy.home.unstored_tags, state.home.unstored_tags);
        state.begin_fork("n1");
    }
}

#[test]
fn mark_of_a_stand_in_follows_the_tags_to_another_node() {
    let mut state = RoomState::new(room(), stored_room());
    state.home.is_stand_in = true;
    let sent = state.encode_fork();
    assert!(sent.ends_with(&[0, 0, 0, 0, 1]));
    let mut copy = RoomState::new(room(), stored_room());
    copy.restore(&sent);
    assert!(copy.home.is_stand_in && copy.home.unstored_tags.is_empty());
}

#[test]
fn format_of_own_rows_is_stable() {
    let mut wire_format = WireFormatTest::load("router", "own rows of rooms");
    let room = BareJid::parse("r@d").expect("an address");
    let note = |value| note_of(&room, Founder(300), &DurableChange::of(b"romeo".into(), value));
    wire_format.check_encoding("a key", note(None).stored_key());
    for (name, value) in [("a removal", None), ("a row", Some(Bytes::from_static(b"x")))] {
        wire_format.check_encoding(name, note(value).value().expect("it is written"));
    }
    wire_format.finish();
}

#[test]
fn format_of_rows_that_hide_messages_is_stable() {
    let mut wire_format = WireFormatTest::load("router", "hidden messages of rooms");
    let room = BareJid::parse("r@d").expect("an address");
    let founder = Founder(300);
    let mut changes = RowChanges::new(&room, RowAccess::default());
    changes.set_opened(founder, true).expect("nothing is read");
    let opened = changes.finish().expect("nothing is read").remove(0);
    let mut changes = RowChanges::new(&room, RowAccess::default());
    changes.keep_tag(founder, Founder(7));
    let tag = changes.finish().expect("nothing is read").remove(0);
    let time = |key: String| put_time(&room, &key, 7, founder);
    for (name, row) in [
        ("opened", opened),
        ("tag", tag),
        ("displacement", time(displacement_key(founder))),
        ("start", time(start_key(founder))),
        ("succession", time(succession_key(founder))),
    ] {
        wire_format.check_encoding(&format!("the key of {name}"), row.stored_key());
        wire_format.check_encoding(name, row.value().expect("it is written"));
    }
    let mut stored = stored_room();
    for (name, is_members_only) in [("behind an open room", false), ("behind a private one", true)]
    {
        stored.settings.is_members_only = is_members_only;
        let row = encode_row(&stored, founder, Creation(0));
        wire_format.check_encoding(name, &row[stored.encode().len()..]);
    }
    let row = encode_row(&stored, founder, Creation(7));
    wire_format.check_encoding("with a creation", &row[stored.encode().len()..]);
    wire_format.finish();
}

#[test]
fn room_that_a_released_version_opens_counts_as_opened() {
    let founder = Founder(300);
    let mut private = stored_room();
    private.settings.is_members_only = true;
    let row = encode_row(&private, founder, Creation(7));
    // An older version makes the room non-private: it rewrites the settings, but not the bytes after them.
    let mut opened = stored_room().encode();
    opened.extend_from_slice(&row[private.encode().len()..]);
    let rows = [row, opened, encode_row(&stored_room(), founder, Creation(7))];
    assert_eq!(rows.each_ref().map(|row| founder_in(row)), [founder; 3]);
    assert_eq!(rows.each_ref().map(|row| is_opened_in(row, founder)), [false, true, false]);
    assert!(!is_opened_in(&rows[1], Founder(301)));
}

#[test]
fn room_that_a_released_version_closes_lacks_the_mark() {
    let founder = Founder(300);
    let open = stored_room();
    let mut private = stored_room();
    private.settings.is_members_only = true;
    let row = encode_row(&open, founder, Creation(7));
    let closed = [&private.encode()[..], &row[open.encode().len()..]].concat();
    assert!(lacks_mark(&closed));
    assert_eq!((founder_in(&closed), creation_in(&closed)), (founder, Creation::MIXED));
}

#[test]
fn private_row_with_the_creation_of_an_open_one_is_of_neither() {
    let mut open = stored_room();
    open.settings.is_members_only = false;
    open.settings.password = Box::default();
    let mut private = open.clone();
    private.settings.password = "word".into();
    let open_row = encode_row(&open, Founder(300), Creation(7));
    let private_row = encode_row(&private, Founder(300), Creation(8));
    let mut merged = private.encode();
    merged.extend_from_slice(&open_row[open.encode().len()..]);
    let creations = [open_row, private_row, merged, private.encode()].map(|row| creation_in(&row));
    assert_eq!(creations, [Creation(7), Creation(8), Creation::MIXED, Creation(0)]);
}

fn apply_all_changes(state: &mut RoomState) {
    for (_, change) in changes().into_iter().filter(|(name, _)| *name != "left") {
        state.apply_step(&RoomStep {
            changes: vec![change],
            ..RoomStep::new(DedupId::from_bits(300))
        });
    }
}

#[test]
fn format_of_room_rows_is_stable() {
    let mut wire_format = WireFormatTest::load("router", "rooms on disk");
    wire_format.check_codec("a room", &stored_room(), StoredRoom::encode, StoredRoom::decode);
    let parts = (ROOMS.schema().fields.expect("merged by fields").split)(&stored_room().encode())
        .expect("it can be read");
    wire_format.check_encoding("its parts", &postcard::to_vec(&parts).expect("plain"));
    wire_format.finish();
    let more = [stored_room().encode(), vec![1, 2, 3]].concat();
    assert_eq!(
        StoredRoom::decode(&more),
        Some(stored_room()),
        "fields of later versions are ignored"
    );
}

#[test]
fn formats_of_groups_are_stable() {
    let mut wire_format = WireFormatTest::load("router", "groups");
    let account = romeo().bare();
    let registration =
        Registration { nick: "romeo".into(), wants_messages: Some(true), password_hash: 300 };
    let former = FormerOwner { removed_micros: 1_790_000_000_000_000, remaining: account.clone() };
    let hat = Hat { id: 300, title: "Host".into(), hue: "7".into() };
    check_postcard(&mut wire_format, "a member", &affiliation_entry());
    check_postcard(&mut wire_format, "a registration", &registration);
    let nodes = [EventNode::Messages, EventNode::Config].into_iter().collect();
    let subscriber = Subscriber { nick: "romeo".into(), nodes, since_micros: 300 };
    check_postcard(&mut wire_format, "a subscriber", &subscriber);
    for (name, choice) in [
        ("to subscribers", SubscriberChoice::All(EventNode::System)),
        ("to subscribers who know", SubscriberChoice::SeeingAddresses(EventNode::Affiliations)),
        ("to subscribers who do not", SubscriberChoice::NotSeeingAddresses(EventNode::Subscribers)),
        ("to former subscribers", SubscriberChoice::Former(vec![account.clone()])),
    ] {
        check_postcard(&mut wire_format, name, &RoomRecipients::Subscribers(choice));
    }
    check_postcard(&mut wire_format, "a holder", &NickHolder(account.clone()));
    wire_format.check_encoding("the key of a nickname", &FoldedNick::of("Romeo").key());
    check_postcard(&mut wire_format, "a detail", &Detail("300".into()));
    let created = CREATED_ROOMS.put(account.as_str(), &room(), &());
    wire_format.check_encoding("the key of a created room", created.stored_key());
    check_postcard(&mut wire_format, "a hat", &hat);
    check_postcard(&mut wire_format, "worn hats", &WornHats(vec![300, 7]));
    check_postcard(&mut wire_format, "a former owner", &former);
    let member =
        AbsentMember { account, messages: 300, present: vec!["pc".into()], has_asked: true };
    check_postcard(
        &mut wire_format,
        "wake",
        &WakeRequest { room: room(), members: vec![member], latest: None },
    );
    let full = Preview {
        id: 300,
        reason: WakeReason::Call,
        from: Jid::parse("r@d/n").ok(),
        is_groupchat: true,
        author: BareJid::parse("a@b").ok(),
        occupant_id: Some("o".into()),
        text: Some("t".into()),
        archive_id: Some("i".into()),
        call_id: Some("c".into()),
        is_key_exchange: true,
    };
    let reasons = [WakeReason::Message, WakeReason::CallEnd, WakeReason::Reconnect];
    let previews = reasons.map(|reason| Preview { reason, ..Preview::default() });
    let latest = Some(Vec::from_iter([full].into_iter().chain(previews).map(Into::into)));
    let request = WakeRequest { room: room(), members: Vec::new(), latest };
    check_postcard(&mut wire_format, "wake with previews", &request);
    let session_ref = SessionRef { owner: NODE, number: 7 };
    let [jid, address] = ["a@b/c", "r@d/n"].map(|jid| Jid::parse(jid).expect("an address"));
    let listed = vec![ListedSession { jid, address, session_ref }];
    wire_format.check_encoding("roll call", &ROLL_CALL.sample(&listed, &()));
    let viewers = vec![listed[0].jid.clone()];
    let changed = listed[0].address.to_full().into_iter().collect();
    let lists =
        DoubtfulLists { room: listed[0].address.bare(), viewers, changed, is_complete: true };
    wire_format.check_encoding("lists", &CORRECT_LISTS.sample(&lists, &Some(Vec::new())));
    let present: Vec<_> = listed.into_iter().map(|one| (one, true)).collect();
    let asked = (lists.room, lists.viewers);
    let mut attendees = Attendees { present, adopted: None, private_rooms: None };
    wire_format.check_encoding("attendance", &ATTENDANCE.sample(&asked, &attendees));
    attendees.adopted = Some(BTreeMap::from([(7, NODE)]));
    wire_format.check_encoding("adopted attendees", &ATTENDANCE.sample(&asked, &attendees));
    attendees.private_rooms = Some(BTreeMap::from([(7, 9)]));
    wire_format.check_encoding("private attendees", &ATTENDANCE.sample(&asked, &attendees));
    let present = attendees.present;
    let name = BareJid::parse("r@d").expect("an address");
    let adopted = AwaitedChange::Adopted(present[0].0.jid.clone(), session_ref, 9);
    wire_format.check_encoding("awaited", &AWAIT.sample(&(name.clone(), adopted), &()));
    let listed = AwaitedChange::Listed(vec![present[0].0.address.clone()]);
    wire_format.check_encoding("listed", &AWAIT.sample(&(name.clone(), listed), &()));
    let removed = AwaitedChange::Removed(vec![present[0].0.jid.clone()]);
    wire_format.check_encoding("put out", &AWAIT.sample(&(name.clone(), removed), &()));
    let kept = EmptiedRoom::of(&RoomState::new(name.clone(), stored_room()));
    let kept = AwaitedChange::Kept(Some(Box::new(kept)));
    wire_format.check_encoding("kept room", &AWAIT.sample(&(name.clone(), kept), &()));
    let mut inheritance = Inheritance {
        silent_nodes: vec![(NODE, "n".parse().expect("a name"))],
        records: vec![(name.clone(), Record::default())],
        times: None,
    };
    wire_format.check_encoding("awaited so far", &INHERIT.sample(&(), &inheritance));
    inheritance.times = Some(BTreeMap::from([(NODE, Duration::from_secs(7))]));
    wire_format.check_encoding("times of silence", &INHERIT.sample(&(), &inheritance));
    let encode = |it: &Inheritance| INHERIT.sample(&(), it);
    let decode = |sample: &[u8]| postcard::from_bytes(&sample[1..]).ok();
    wire_format.check_decoding("revisions", &inheritance, encode, decode);
    let (asked, awaited) = ((name, vec![NODE], true), Awaited::default());
    let encode = |it: &Awaited| COLLECT.sample(&asked, it);
    wire_format.check_encoding("returning", &encode(&awaited));
    let answer_start = 1 + serialized_size(&asked).expect("plain");
    let decode = |sample: &[u8]| postcard::from_bytes(&sample[answer_start..]).ok();
    wire_format.check_decoding("returning with a revision", &awaited, encode, decode);
    let place = PagePlace::Before(Some("hall".into()));
    let page = PublicPage { domain: "example.org".into(), place, limit: 300 };
    check_postcard(&mut wire_format, "page of public rooms", &page);
    let request = (room(), RoomRequest::Kick { nick: "romeo".into(), reason: "love".into() });
    wire_format.check_encoding("request", &serde_json::to_vec(&request).expect("plain"));
    wire_format.finish();
}

#[test]
fn formats_of_nicknames_for_all_rooms_are_stable() {
    let mut wire_format = WireFormatTest::load("router", "occupants of all rooms");
    let account = romeo().bare();
    let row = DOMAIN_NICKS.put("c", &account, &Detail("R".into()));
    wire_format.check_encoding("key", row.stored_key());
    wire_format.check_encoding("rooms", &OCCUPIED_ROOMS.sample(&account, &vec!["r@c".into()]));
    let request = NickRegistration { domain: "c".into(), account, nick: "R".into() };
    wire_format.check_encoding("registration", &REGISTER_NICK.sample(&request, &Ok(())));
    wire_format.finish();
}
