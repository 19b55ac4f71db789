//! What is archived of a room, and who may read it (XEP-0313 §6.1.2).

use jabiru_router::archive::ArchivePosition;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::rooms::{RoomArchiveState, SenderVisibility};
use jabiru_xmpp::namespaces::STANZA_ID;
use jabiru_xmpp::stanza::Stanza;

use super::{RoomScenario, check, jid};

const FIRST: ArchivePosition = ArchivePosition { micros: 10, number: 1 };

fn stanza_id(message: &[u8]) -> Option<String> {
    let message = Stanza::parse_bytes(message.to_vec().into()).expect("a message");
    let elements = message.elements().expect("elements");
    let element = elements.iter().find(|element| element.is("stanza-id", STANZA_ID))?;
    assert_eq!(element.attribute("by"), Some("hall@conference.im"));
    element.attribute("id").map(Into::into)
}

#[test]
fn groupchat_messages_are_archived_with_their_stanza_id() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    scenario.archive = RoomArchiveState::On(FIRST);
    check(scenario.speak("bob", "<body>1</body>"), &["ann: bob said 1", "bob: bob said 1"]);
    scenario.speak("ann", "<subject>tea</subject>");
    let to = "hall@conference.im/ann";
    scenario.send("bob", &format!("<message to='{to}' type='chat'><body>hush</body></message>"));
    scenario.speak("bob", "<subject>no</subject>");
    scenario.speak("dan", "<body>not there</body>");
    scenario.speak("bob", "<body>3</body><x xmlns='http://jabber.org/protocol/muc#user'/>");
    let positions: Vec<u64> =
        scenario.archived.iter().map(|(_, message)| message.position.micros).collect();
    assert_eq!(positions, [10, 20, 30], "no private messages, and none that were refused");
    for (dedup_id, message) in &scenario.archived {
        let id = ArchiveId { micros: message.position.micros, suffix: *dedup_id };
        assert_eq!(stanza_id(&message.message), Some(id.to_string()));
        assert!(!String::from_utf8_lossy(&message.message).contains("muc#user"));
    }
    let senders: Vec<_> =
        scenario.archived.iter().map(|(_, message)| message.sender.clone()).collect();
    assert_eq!(senders, [jid("bob"), jid("ann"), jid("bob")]);
    // the history and the archive use the same id, by which a client recognises a message that it already has
    let archived_id = |index: usize| stanza_id(&scenario.archived[index].1.message);
    assert_eq!(stanza_id(&scenario.state.history[1].message), archived_id(2));
    assert_eq!(stanza_id(&scenario.state.stored.subject), archived_id(1));
}

#[test]
fn messages_outside_the_archive_get_no_archive_id() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    let typing = "<composing xmlns='http://jabber.org/protocol/chatstates'/>";
    for (archive, expected) in [(RoomArchiveState::On(FIRST), false), (RoomArchiveState::Off, true)]
    {
        scenario.archive = archive;
        scenario.speak("ann", typing);
        let outputs = format!("{:?}", scenario.last.outputs);
        assert_eq!(outputs.contains("<stanza-id"), expected, "{archive:?}");
    }
    assert!(scenario.archived.is_empty());
}

#[test]
fn who_may_enter_may_read_the_archive() {
    for (configuration, reader, expected) in [
        ("", "bob", Ok(SenderVisibility::Nicknames)),
        ("", "ann", Ok(SenderVisibility::Addresses)),
        ("", "stranger", Ok(SenderVisibility::Nicknames)),
        ("", "admin", Ok(SenderVisibility::Addresses)),
        ("", "outcast", Err("forbidden")),
        ("whois=anyone", "stranger", Ok(SenderVisibility::Addresses)),
        ("membersonly=1", "stranger", Err("forbidden")),
        ("membersonly=1", "member", Ok(SenderVisibility::Nicknames)),
        ("roomsecret=x", "stranger", Err("forbidden")),
        ("roomsecret=x", "member", Err("forbidden")),
        ("roomsecret=x", "ann", Ok(SenderVisibility::Addresses)),
    ] {
        let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
        for affiliation in ["member", "admin", "outcast"] {
            scenario.affiliate("ann", affiliation, affiliation);
        }
        scenario.configure("ann", configuration);
        scenario.archive = RoomArchiveState::On(FIRST);
        let query = "<query xmlns='urn:xmpp:mam:2'/>";
        let received = scenario.request(reader, "set", query);
        let visibility = scenario.last.archive_access.ok_or(received.join(""));
        let expected = expected.map_err(|condition| format!("{reader}: not {condition}"));
        assert_eq!(visibility, expected, "{reader} {configuration:?}");
        scenario.archive = RoomArchiveState::Off;
        let refusal = format!("{reader}: not service-unavailable");
        check(scenario.request(reader, "set", query), &[&refusal]);
    }
}

#[test]
fn owner_turns_the_archive_on_and_off() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    let archive = |scenario: &mut RoomScenario, value: &str| {
        scenario.configure("ann", &format!("enablearchiving={value}"));
        scenario.last.archive_choice
    };
    assert_eq!(archive(&mut scenario, "1"), None, "there are no archives here");
    scenario.archive = RoomArchiveState::Off;
    assert_eq!(archive(&mut scenario, "0"), None);
    assert_eq!(archive(&mut scenario, "1"), Some(true));
    scenario.archive = RoomArchiveState::On(FIRST);
    assert_eq!(archive(&mut scenario, "1"), None);
    // the room answers only after the room service has stored the choice
    let turn_off = "enablearchiving=0 roomname=Hall";
    check(scenario.configure("ann", turn_off), &[]);
    assert_eq!(scenario.last.archive_choice, Some(false));
    assert!(scenario.last.changes.is_empty());
    (scenario.archive, scenario.stored_archive_choice) = (RoomArchiveState::Off, Some(false));
    check(
        scenario.configure("ann", turn_off),
        &["ann: result", "ann: the room status 104 171", "bob: the room status 104 171"],
    );
    assert_eq!(scenario.last.archive_choice, None);
    scenario.stored_archive_choice = None;
    let mut answer_to = |archive: RoomArchiveState, ns: &str| {
        scenario.archive = archive;
        scenario.query("ann", "get", ns, "");
        format!("{:?}", scenario.last.outputs)
    };
    for (archive, is_offered, is_on) in [
        (RoomArchiveState::Unavailable, false, false),
        (RoomArchiveState::Off, true, false),
        (RoomArchiveState::On(FIRST), true, true),
    ] {
        let form = answer_to(archive, "muc#owner");
        let field = form.split("enablearchiving").nth(1);
        assert_eq!(field.is_some(), is_offered, "{form}");
        assert_eq!(field.is_some_and(|field| field.contains("<value>1</value>")), is_on, "{form}");
        assert_eq!(answer_to(archive, "disco#info").contains("urn:xmpp:mam:2#extended"), is_on);
    }
    check(
        scenario.enter("cyd").split_off(3),
        &["cyd: the room subject ''", "ann: +cyd participant cyd@im/x", "bob: +cyd participant"],
    );
}

#[test]
fn moderator_retracts_a_message_from_history_and_archive() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    scenario.archive = RoomArchiveState::On(FIRST);
    // a client may say when a message was written
    let delay = "<delay xmlns='urn:xmpp:delay' from='bob@im' stamp='2000-01-01T00:00:00Z'/>";
    for text in ["1", "2", "3"] {
        scenario.speak("bob", &format!("<body>{text}</body>{delay}"));
    }
    let message = scenario.archived[1].1.message.clone();
    let id = stanza_id(&message).expect("an id");
    let moderate = |id: &str| {
        let retract = "<retract xmlns='urn:xmpp:message-retract:1'/><reason>spam</reason>";
        format!("<moderate xmlns='urn:xmpp:message-moderate:1' id='{id}'>{retract}</moderate>")
    };
    check(scenario.request("bob", "set", &moderate(&id)), &["bob: not forbidden"]);
    check(scenario.request("ann", "set", &moderate("unknown")), &["ann: not item-not-found"]);
    let announced = ["ann: the room ", "bob: the room ", "ann: result"];
    scenario.archived_message = Some(message);
    check(scenario.request("ann", "set", &moderate(&id)), &announced);
    let (replaced, tombstone) = scenario.last.tombstone.clone().expect("a tombstone");
    assert_eq!(replaced, id);
    for remaining in [&tombstone, &scenario.state.history[1].message] {
        assert_eq!(stanza_id(remaining), Some(id.clone()));
        let remaining = String::from_utf8_lossy(remaining);
        assert!(remaining.contains("hall@conference.im/bob"), "{remaining}");
        assert!(remaining.contains("<retracted ") && !remaining.contains("<body"), "{remaining}");
        assert!(!remaining.contains("from='bob@im'"), "{remaining}");
    }
    let in_history = String::from_utf8_lossy(&scenario.state.history[1].message).into_owned();
    assert!(in_history.contains("<delay "), "the time from the room stays: {in_history}");
    // the history has the retraction too, because a client that enters again might still show the message
    assert_eq!(scenario.state.history.len(), 4);
    assert!(String::from_utf8_lossy(&scenario.state.history[3].message).contains("<retract "));
    // the retraction is archived as well, with the elements of both versions of the protocol
    let (_, retraction) = scenario.archived.last().expect("a message");
    let retraction = String::from_utf8_lossy(&retraction.message).into_owned();
    for part in ["<retract ", "<apply-to ", "by='hall@conference.im/ann'", "spam"] {
        assert!(retraction.contains(part), "{part} in {retraction}");
    }
    // without an archive, the message is only in the history
    (scenario.archive, scenario.archived_message) = (RoomArchiveState::Off, None);
    let id = stanza_id(&scenario.state.history[2].message).expect("an id");
    let retract = "<retract xmlns='urn:xmpp:message-retract:0'/>";
    let moderate = format!("<moderate xmlns='urn:xmpp:message-moderate:0'>{retract}</moderate>");
    let older = format!("<apply-to xmlns='urn:xmpp:fasten:0' id='{id}'>{moderate}</apply-to>");
    check(scenario.request("ann", "set", &older), &announced);
    assert_eq!(scenario.last.tombstone, None);
    assert!(!String::from_utf8_lossy(&scenario.state.history[2].message).contains("<body"));
}
