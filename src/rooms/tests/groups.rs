//! Limits against floods, options, writing without entering, and the removal of many occupants.

use std::time::Duration;

use jabiru_router::archive::ArchivePosition;
use jabiru_router::archive::rooms::RoomArchiveState;
use jabiru_session_manager::dedup::DedupId;

use super::{JOIN, RoomScenario, check};
use crate::config::FloodLimits;
use crate::occupancy::departures::announce_departures;
use crate::stanzas::fan_out::STANZAS_MAX;

const BODY: &str = "<body>x</body>";

/// Sends a stanza `count` times in the same second. Returns how many of them have reached ann.
fn flood(scenario: &mut RoomScenario, who: &str, count: usize, stanza: &str) -> usize {
    let reaches_ann = |number: &usize| {
        scenario.now -= Duration::from_secs(1);
        let lines = scenario.send(who, &stanza.replace("{}", &number.to_string()));
        lines.iter().any(|line| line.starts_with("ann: "))
    };
    (0..count).filter(reaches_ann).count()
}

fn message(kind: &str, to: &str, payload: &str) -> String {
    format!("<message to='hall@conference.im{to}' type='{kind}'>{payload}</message>")
}

#[test]
fn floods_of_an_account_are_limited_unless_it_moderates() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob", "bob/2", "cyd"]);
    let text = message("groupchat", "", BODY);
    assert_eq!(flood(&mut scenario, "bob", 300, &text), 60);
    assert!(scenario.sent().contains("type='wait' by='hall@conference.im'><policy-violation"));
    assert_eq!(flood(&mut scenario, "bob/2", 5, &text), 0, "another device");
    assert_eq!(flood(&mut scenario, "bob", 5, &message("chat", "/ann", BODY)), 0);
    let typing = "<composing xmlns='http://jabber.org/protocol/chatstates'/>";
    assert_eq!(flood(&mut scenario, "bob", 300, &message("groupchat", "", typing)), 180);
    assert_eq!(scenario.sent(), "", "a client shows no error for what it has sent by itself");
    assert_eq!(flood(&mut scenario, "ann", 300, &text), 300);
    scenario.now += Duration::from_secs(60);
    assert_eq!(flood(&mut scenario, "bob", 300, &text), 60);

    assert_eq!(flood(&mut scenario, "cyd", 100, "<presence to='hall@conference.im/cyd{}'/>"), 20);
    scenario.now -= Duration::from_secs(1);
    check(
        scenario.enter_as("cyd", "cyd19", "<show>xa</show>"),
        &["cyd: +cyd19 participant cyd@im/x 110"],
    );
    scenario.leave("cyd");
    check(scenario.enter("cyd"), &["cyd: not policy-violation"]);

    scenario.config.flood = FloodLimits::OFF;
    assert_eq!(flood(&mut scenario, "bob", 300, &text), 300);
}

#[test]
fn visitor_can_neither_flood_the_moderators_nor_speak_in_its_status() {
    let mut scenario = RoomScenario::with_occupants("moderatedroom=1", &["ann"]);
    scenario.enter_as("bob", "bob", &format!("{JOIN}<show>xa</show><status>spam</status>"));
    assert!(scenario.sent().contains("<show>xa</show>") && !scenario.sent().contains("spam"));
    scenario.enter_as("bob", "bob", "<status xml:lang='en'>spam</status>");
    assert!(!scenario.sent().contains("spam"));
    let request = "<x xmlns='jabber:x:data' type='submit'><field var='FORM_TYPE'>\
                   <value>http://jabber.org/protocol/muc#request</value></field></x>";
    assert_eq!(flood(&mut scenario, "bob", 50, &message("normal", "", request)), 10);
    scenario.administer("ann", "nick='bob' role='participant'");
    scenario.enter_as("bob", "bob", "<status>hello</status>");
    assert!(scenario.sent().contains("hello"));
    scenario.administer("ann", "nick='bob' role='visitor'");
    assert!(!scenario.sent().contains("hello"));
    let goodbye =
        "<presence to='hall@conference.im/bob' type='unavailable'><status>spam</status></presence>";
    scenario.send("bob", goodbye);
    assert!(!scenario.sent().contains("spam"));
}

#[test]
fn slow_mode_holds_back_texts_only() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    check(scenario.configure("ann", "slow_mode_duration=-1"), &["ann: not not-acceptable"]);
    let changed = ["ann: result", "ann: the room status 104", "bob: the room status 104"];
    check(scenario.configure("ann", "slow_mode_duration=3"), &changed);
    assert_eq!(scenario.speak("bob", BODY).len(), 2);
    check(scenario.speak("bob", BODY), &["bob: not policy-violation"]);
    assert!(scenario.sent().contains("every 3 seconds"));
    let reaction = "<reactions xmlns='urn:xmpp:reactions:0' id='1'/>";
    assert_eq!(scenario.speak("bob", reaction).len(), 2);
    assert_eq!(scenario.speak("bob", BODY).len(), 2, "three seconds later");
    assert_eq!(flood(&mut scenario, "ann", 5, &message("groupchat", "", BODY)), 5);
}

#[test]
fn owner_decides_who_may_write_privately() {
    let mut scenario = RoomScenario::with_occupants("moderatedroom=1", &["ann", "bob", "cyd"]);
    scenario.administer("ann", "nick='bob' role='participant'");
    for (setting, expected) in [
        ("none", ""),
        ("moderators", "ann"),
        ("participants", "ann bob"),
        ("anyone", "ann bob cyd"),
    ] {
        scenario.configure("ann", &format!("allowpm={setting}"));
        let mut people = vec!["ann", "bob", "cyd"];
        people.retain(|who| scenario.send(who, &message("chat", "/ann", BODY))[0].contains("said"));
        assert_eq!(people.join(" "), expected);
        scenario.query("cyd", "get", "disco#info", "");
        let field = format!("'muc#roomconfig_allowpm' type='text-single'><value>{setting}<");
        assert!(scenario.sent().contains(&field), "{}", scenario.sent());
    }
    check(scenario.configure("ann", "allowpm=friends roomname=x"), &["ann: not not-acceptable"]);
    assert_eq!(&*scenario.state.stored.settings.name, "");
}

#[test]
fn member_writes_to_a_group_without_entering() {
    let mut scenario = RoomScenario::with_occupants("membersonly=1 whois=anyone", &["ann"]);
    scenario.affiliate("ann", "bob", "member");
    check(scenario.speak("bob", BODY), &["ann: bob said x", "bob: bob said x"]);
    check(scenario.speak("eve", BODY), &["eve: not not-acceptable"]);
    check(scenario.speak("bob", "<subject>x</subject>"), &["bob: not forbidden"]);
    scenario.administer("ann", "jid='bob@im' affiliation='member' nick='Bobby'");
    check(scenario.speak("bob", BODY), &["ann: Bobby said x", "bob: Bobby said x"]);
    scenario.administer("ann", "jid='bob@im' affiliation='member' nick=''");
    scenario.configure("ann", "whois=moderators");
    assert!(scenario.speak("bob", BODY)[0].starts_with("ann: member-"), "the address stays hidden");
    scenario.enter_as("bob/2", "B", JOIN);
    scenario.administer("ann", "nick='B' role='visitor'");
    check(scenario.speak("bob", BODY), &["bob: not forbidden"]);
    scenario.leave("bob/2");
    scenario.configure("ann", "roomsecret=rose");
    check(scenario.speak("bob", BODY), &["bob: not not-acceptable"]);
    scenario.configure("ann", "roomsecret= membersonly=0");
    check(scenario.speak("bob", BODY), &["bob: not not-acceptable"]);
}

#[test]
fn only_its_author_retracts_a_message() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    scenario.archive = RoomArchiveState::On(ArchivePosition { micros: 1, number: 1 });
    scenario.speak("bob", "<body>oops</body>");
    let (dedup_id, archived) = scenario.archived.pop().expect("it is archived");
    let id = format!("{:016x}{dedup_id:016x}", archived.position.micros);
    scenario.archived_message = Some(archived.message);
    let retraction = format!("<retract xmlns='urn:xmpp:message-retract:1' id='{id}'/>");
    check(scenario.speak("ann", &retraction), &["ann: not forbidden"]);
    scenario.enter_as("bob", "robert", "");
    assert_eq!(scenario.speak("bob", &retraction).len(), 2);
    let (replaced, tombstone) = scenario.last.tombstone.clone().expect("a tombstone");
    let tombstone = String::from_utf8_lossy(&tombstone).into_owned();
    assert!(replaced == id && tombstone.contains("<retracted") && !tombstone.contains("oops"));
    let welcome = scenario.enter("cyd");
    assert!(welcome.iter().all(|line| !line.contains("oops")), "{welcome:?}");
    assert_eq!(scenario.state.history.len(), 2, "the tombstone and the retraction");
}

#[test]
fn administrator_of_the_server_may_do_what_the_owner_may() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    check(scenario.configure("root", "roomname=x"), &["root: not forbidden"]);
    scenario.is_admin = true;
    assert_eq!(scenario.configure("root", "roomname=x")[0], "root: result");
    assert!(scenario.administer("root", "nick='bob' role='none'").contains(&"root: result".into()));
    assert_eq!(scenario.affiliate("root", "bob", "owner")[0], "root: result");
}

#[test]
fn removal_of_many_occupants_is_announced_in_parts() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    let name = |number: usize| format!("u{number}");
    for number in 0..240 {
        let entry = format!("<presence to='hall@conference.im/u{number}'>{JOIN}</presence>");
        scenario.handle(&super::jid(&name(number)), &entry);
        if number % 2 == 0 {
            let item = format!("<item jid='u{number}@im' affiliation='member'/>");
            let query =
                format!("<query xmlns='http://jabber.org/protocol/muc#admin'>{item}</query>");
            let request = format!("<iq to='hall@conference.im' type='set' id='i'>{query}</iq>");
            scenario.handle(&super::jid("ann"), &request);
        }
    }
    scenario.state.mark_replicated();
    scenario.copy = scenario.state.clone();
    let at_once = scenario.configure("ann", "membersonly=1");
    assert_eq!(at_once.len(), 120 + 1 + 121, "the removed, the result, and the new settings");
    assert_eq!(scenario.state.occupant_count(), 121);
    check(scenario.speak("u1", BODY), &["u1: not not-acceptable"]);
    let mut heard = 0;
    while scenario.state.sizes().departed > 0 {
        let step =
            announce_departures(&mut scenario.state, DedupId::from_bits(9_000 + heard as u64));
        let lines = scenario.deliver(&step);
        assert!(lines.len() <= STANZAS_MAX);
        heard +=
            lines.iter().filter(|line| line.starts_with("u0: -u") && line.ends_with("322")).count();
    }
    assert_eq!(heard, 120);
}
