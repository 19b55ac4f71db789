//! What clients send and expect beyond the text of XEP-0045.

use std::time::Duration;

use jabiru_session_manager::dedup::DedupId;
use jabiru_util::unix_time::since_1970;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::namespaces::{CLIENT, CONFERENCE, MUC_USER, STANZA_ERRORS};
use jabiru_xmpp::stanza::Stanza;

use super::{RoomScenario, check, jid};
use crate::handler::RoomInput;
use crate::iq::vcard::announce_vcard;
use crate::parts::StoredRoom;
use crate::parts::closed_room::{ClosedRoom, persistent_room};
use crate::state::step::{RoomOutput, RoomStep};

/// The stanzas that a step sends, without their recipients.
fn sent_stanzas(step: &RoomStep) -> Vec<Stanza> {
    let stanzas = step.outputs.iter().filter_map(|output| match output {
        RoomOutput::Stanza(_, stanza) => Some(stanza.clone()),
        RoomOutput::ArchivedMessage(message) => Some(message.message.clone()),
        RoomOutput::Welcome { .. } | RoomOutput::Closed { .. } => None,
    });
    stanzas.map(|stanza| Stanza::parse_bytes(stanza).expect("a stanza")).collect()
}

/// The payload of the last stanza that the room has sent.
fn last_payload(scenario: &RoomScenario) -> String {
    let stanza = sent_stanzas(&scenario.last).pop().expect("a stanza");
    String::from_utf8_lossy(&stanza.payload).into_owned()
}

#[test]
fn invitation_is_mediated_and_direct() {
    let mut scenario = RoomScenario::with_occupants("roomsecret=sesame", &["ann"]);
    let invite =
        "<invite to='cyd@im'><reason>tea &amp; cake</reason><continue thread='t'/></invite>";
    check(scenario.mediate("ann", invite), &["cyd: the room invite"]);
    let [message] = &sent_stanzas(&scenario.last)[..] else { panic!("one message") };
    let elements = message.elements().expect("elements");
    let of = |name: &str, ns: &str| {
        elements.iter().find(|element| element.is(name, ns)).expect("it is there")
    };
    let x = of("x", MUC_USER);
    let invite = x.find("invite", MUC_USER).expect("an invitation");
    assert_eq!(invite.attribute("from"), Some("ann@im"));
    let text = |element: &Element, name: &str| element.find(name, MUC_USER).map(Element::own_text);
    assert_eq!(text(invite, "reason").as_deref(), Some("tea & cake"));
    let thread = invite.find("continue", MUC_USER).and_then(|element| element.attribute("thread"));
    assert_eq!(thread, Some("t"));
    assert_eq!(text(x, "password").as_deref(), Some("sesame"));
    let body = of("body", CLIENT).own_text();
    assert!(["ann@im", "hall@conference.im", "tea & cake"].iter().all(|part| body.contains(part)));
    let direct = of("x", CONFERENCE);
    let direct = ["jid", "reason", "password", "thread"].map(|name| direct.attribute(name));
    assert_eq!(direct, ["hall@conference.im", "tea & cake", "sesame", "t"].map(Some));
}

#[test]
fn affiliation_of_an_absent_account_is_announced() {
    for (whois, expected) in [
        ("anyone", &["ann: result", "ann: the room item", "bob: the room item"][..]),
        ("moderators", &["ann: result", "ann: the room item"]),
    ] {
        let mut scenario = RoomScenario::with_occupants(&format!("whois={whois}"), &["ann", "bob"]);
        for affiliation in ["member", "outcast", "none"] {
            check(scenario.affiliate("ann", "cyd", affiliation), expected);
            let message = sent_stanzas(&scenario.last).pop().expect("a message");
            let elements = message.elements().expect("elements");
            let item = elements.first().and_then(|x| x.find("item", MUC_USER)).expect("an item");
            assert_eq!(item.attribute("jid"), Some("cyd@im"));
            assert_eq!(item.attribute("affiliation"), Some(affiliation));
            check(scenario.affiliate("ann", "cyd", affiliation), &["ann: result"]);
        }
    }
    // an invitation makes the invited user a member as well
    let mut scenario = RoomScenario::with_occupants("membersonly=1 whois=anyone", &["ann"]);
    let invite = "<invite to='cyd@im'/>";
    check(scenario.mediate("ann", invite), &["cyd: the room invite", "ann: the room item"]);
    check(scenario.mediate("ann", invite), &["cyd: the room invite"]);
}

#[test]
fn unreachable_occupants_are_removed() {
    for (condition, stays) in [
        ("service-unavailable", false),
        ("recipient-unavailable", false),
        ("remote-server-timeout", false),
        ("internal-server-error", false),
        ("undefined-condition", false),
        ("not-acceptable", true),
        ("policy-violation", true),
        ("resource-constraint", true),
    ] {
        let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
        let error = format!("<error type='cancel'><{condition} xmlns='{STANZA_ERRORS}'/></error>");
        let bounce = format!("<message to='hall@conference.im' type='error'>{error}</message>");
        let received = scenario.send("bob", &bounce);
        match stays {
            true => check(received, &[]),
            false => check(received, &["bob: -bob 110 333", "ann: -bob 333"]),
        }
    }
}

#[test]
fn stanza_ids_of_others_are_kept() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    let ids = "<body>x</body><origin-id xmlns='urn:xmpp:sid:0' id='o'/>\
         <stanza-id xmlns='urn:xmpp:sid:0' by='ann@im' id='a'/>\
         <stanza-id xmlns='urn:xmpp:sid:0' by='Hall@conference.im' id='forged'/>\
         <stanza-id xmlns='urn:xmpp:sid:0' id='nobody'/>";
    scenario.speak("ann", ids);
    let message = last_payload(&scenario);
    assert!(message.contains("id='o'") && message.contains("id='a'"), "{message}");
    assert!(!message.contains("forged") && !message.contains("nobody"), "{message}");
}

#[test]
fn disco_info_shows_invitation_and_subject_rights() {
    for (configuration, invites, subject) in [
        ("", "1", "0"),
        ("membersonly=1", "0", "0"),
        ("membersonly=1 allowinvites=1 changesubject=1", "1", "1"),
    ] {
        let mut scenario = RoomScenario::with_occupants(configuration, &["ann"]);
        scenario.query("ann", "get", "disco#info", "");
        let info = last_payload(&scenario);
        for (field, value) in [
            ("muc#roomconfig_allowinvites", invites),
            ("muc#roominfo_changesubject", subject),
            ("muc#roomconfig_changesubject", subject),
        ] {
            let value_text = info.split(field).nth(1).and_then(|rest| rest.split("<value>").nth(1));
            assert_eq!(value_text.and_then(|rest| rest.get(..1)), Some(value), "{field} in {info}");
        }
    }
}

#[test]
fn closed_room_names_its_successor() {
    let mut scenario = RoomScenario::with_occupants("persistentroom=1", &["ann", "bob"]);
    let destroy = "<destroy jid='new hall@conference.im'/>";
    scenario.owner_request("ann", destroy);
    assert!(scenario.last.closed.is_some(), "an invalid address is ignored");
    let mut scenario = RoomScenario::with_occupants("persistentroom=1", &["ann", "bob"]);
    let destroy = "<destroy jid='caf\u{e9}@conference.im'><reason>too small</reason></destroy>";
    scenario.owner_request("ann", destroy);
    let row = scenario.last.closed.clone().expect("it is remembered").encode();
    assert!(!StoredRoom::decode(&row).expect("a row").settings.is_persistent);
    let later = |days: u64| since_1970(scenario.now).as_secs() + days * 24 * 3_600;
    assert!(ClosedRoom::decode(&row, later(31)).is_none());
    assert!(ClosedRoom::is_expired_row(&row, later(31)));
    assert!(!ClosedRoom::is_expired_row(&row, later(29)));
    let closed = ClosedRoom::decode(&row, later(29));
    let after_closing = || {
        let mut scenario = RoomScenario::new();
        scenario.state.closed = closed.clone();
        scenario.copy = scenario.state.clone();
        scenario.now += Duration::from_secs(60);
        scenario
    };
    let mut scenario = after_closing();
    check(scenario.enter("bob"), &["bob: not gone"]);
    assert!(!scenario.state.exists());
    let answer = last_payload(&scenario);
    assert!(answer.contains("xmpp:caf%C3%A9@conference.im?join</gone>"), "{answer}");
    assert!(answer.contains("too small"), "{answer}");
    // former owners enter from bookmarks too
    check(after_closing().enter("ann"), &["ann: not gone"]);
    let not_allowed = Some(StanzaCondition::NotAllowed.into());
    let mut restricted = RoomScenario { creation_error: not_allowed, ..after_closing() };
    check(restricted.enter("eve"), &["eve: not gone"]);
    let mut as_admin = RoomScenario { is_admin: true, ..after_closing() };
    assert_eq!(as_admin.enter("eve").len(), 2, "made anew");
    assert!(
        persistent_room(&row).is_none(),
        "a new room takes nothing from the row of a closed one"
    );
    // the address of a temporary room can be used again
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    scenario.owner_request("ann", destroy);
    assert!(scenario.last.closed.is_none());
}

#[test]
fn vcard_answer_comes_from_the_addressed_nickname() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    scenario.enter_as("bob/a", "Bob", super::JOIN);
    scenario.enter_as("bob/b", "4:x", super::JOIN);
    for nick in ["Bob", "4:x"] {
        let vcard = "<vCard xmlns='vcard-temp'/>";
        let to = format!("hall@conference.im/{nick}");
        scenario.send("ann", &format!("<iq to='{to}' type='get' id='v:1'>{vcard}</iq>"));
        let request = sent_stanzas(&scenario.last).pop().expect("a request");
        let id = request.id.expect("an id");
        // bob's server answers the vCard request from his bare address
        let to = "hall@conference.im/ann";
        let account = Jid::parse("bob@im").expect("an address");
        scenario.handle(&account, &format!("<iq to='{to}' type='result' id='{id}'>{vcard}</iq>"));
        let answer = sent_stanzas(&scenario.last).pop().expect("an answer");
        assert_eq!(answer.from.as_ref().and_then(Jid::resource), Some(nick));
        assert_eq!(answer.id.as_deref(), Some("v:1"));
    }
}

#[test]
fn private_message_is_archived_once() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob/a", "bob/b"]);
    let whisper = "<message to='hall@conference.im/bob' type='chat'><body>hush</body></message>";
    check(scenario.send("ann", whisper), &["bob/a: ann said hush", "bob/b: ann said hush"]);
    let private = scenario.last.private_message.take().expect("it is kept once");
    assert_eq!(private.to.as_ref().map(Jid::as_str), Some("bob@im/b"));
    assert_eq!(private.from.as_ref().map(Jid::as_str), Some("hall@conference.im/ann"));
    scenario.speak("ann", "<body>x</body>");
    assert!(scenario.last.private_message.is_none());
}

#[test]
fn new_moderator_gets_real_addresses() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob", "cyd"]);
    check(
        scenario.administer("ann", "nick='bob' role='moderator'"),
        &[
            "bob: +bob moderator bob@im/x 110",
            "ann: result",
            "ann: +bob moderator bob@im/x",
            "cyd: +bob moderator",
            "bob: +ann moderator ann@im/x",
            "bob: +cyd participant cyd@im/x",
        ],
    );
    let again = scenario.administer("ann", "nick='bob' role='moderator'");
    assert_eq!(again.len(), 4, "the real addresses were sent already");
}

#[test]
fn adding_and_inviting_a_member_sends_one_invitation() {
    let mut scenario = RoomScenario::with_occupants("membersonly=1", &["ann"]);
    let added = scenario.affiliate("ann", "cyd", "member");
    let invited = scenario.mediate("ann", "<invite to='cyd@im'/>");
    let all = [added, invited].concat();
    assert_eq!(all.iter().filter(|line| line.contains("invite")).count(), 1, "{all:?}");
}

#[test]
fn owner_changes_the_avatar_of_the_room() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    let photo = "<PHOTO><TYPE>image/png</TYPE><BINVAL>QQ==</BINVAL></PHOTO>";
    let vcard = format!("<vCard xmlns='vcard-temp'>{photo}</vCard>");
    check(scenario.request("bob", "set", &vcard), &["bob: not forbidden"]);
    let long = vcard.replace("QQ==", &"Q".repeat(131_072));
    check(scenario.request("ann", "set", &long), &["ann: not not-acceptable"]);
    let changed = [
        "ann: result",
        "ann: the room status 104",
        "bob: the room status 104",
        "ann: +the room",
        "bob: +the room",
    ];
    check(scenario.request("ann", "set", &vcard), &[]);
    assert_eq!(scenario.last.vcard_change.as_deref(), Some(vcard.as_bytes()));
    let stored = scenario.last.vcard_change.clone().expect("checked before");
    // does what the room service does after it has stored the vCard
    let request = format!("<iq to='hall@conference.im' type='set' id='i'>{vcard}</iq>");
    let stanza = Stanza::parse_bytes(request.into()).expect("a stanza");
    let stanza = Stanza { from: Some(jid("ann")), ..stanza };
    let input =
        RoomInput { stanza, session_ref: None, dedup_id: DedupId::from_bits(5_000), sending: None };
    let step = announce_vcard(&mut scenario.state, &input, &stored);
    check(scenario.deliver(&step), &changed);
    scenario.vcard = Some(stored);
    // the SHA-1 hash of "A"
    let hash = "6dcd4ce23d88e2ee9568ba546c007c63d9131c1b";
    let entered = scenario.enter("cyd");
    assert_eq!(entered.last().map(String::as_str), Some("cyd: +the room"));
    for (answer, expected) in [
        (last_payload(&scenario), hash),
        (query_room(&mut scenario, "<query xmlns='http://jabber.org/protocol/disco#info'/>"), hash),
        (query_room(&mut scenario, "<vCard xmlns='vcard-temp'/>"), photo),
    ] {
        assert!(answer.contains(expected), "{answer}");
    }
    scenario.request("ann", "set", "<vCard xmlns='vcard-temp'/>");
    assert_eq!(scenario.last.vcard_change.as_deref(), Some(&b""[..]));
}

/// Sends the room an IQ request with the child element `inside`, and returns the answer.
fn query_room(scenario: &mut RoomScenario, inside: &str) -> String {
    scenario.request("bob", "get", inside);
    last_payload(scenario)
}
