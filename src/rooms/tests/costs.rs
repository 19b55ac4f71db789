//! The work that one request causes in a large room is bounded, even if the request repeats its items.

use bytes::Bytes;
use jabiru_xmpp::jid::BareJid;

use super::{RoomScenario, check, jid};
use crate::affiliation::{Affiliation, Role};
use crate::parts::{AffiliationEntry, Occupant, OccupantSession};
use crate::state::step::RoomChange;

/// A room with the owner `ann`, the occupants `g0`, `g1` … and the absent members `m0`, `m1` ….
fn large_room(configuration: &str, guests: usize, members: usize) -> RoomScenario {
    let mut scenario = RoomScenario::with_occupants(configuration, &["ann"]);
    for name in (0..guests).map(|number| format!("g{number}")) {
        let session = OccupantSession {
            jid: jid(&name),
            session_ref: None,
            entry_step: 0,
            presence: Bytes::new(),
        };
        scenario.state.apply(&RoomChange::Occupant(Occupant {
            address: scenario.state.jid.with_resource(&name).expect("a nickname"),
            account: jid(&name).bare(),
            role: Role::Participant,
            id: name.into(),
            sessions: vec![session],
        }));
    }
    for number in 0..members {
        let account = BareJid::parse(&format!("m{number}@im")).expect("an address");
        let (nick, reason) = (format!("M{number}").into(), "".into());
        let entry = AffiliationEntry { affiliation: Affiliation::Member, nick, reason };
        scenario.state.apply(&RoomChange::Affiliation(account, Some(entry)));
    }
    scenario.state.mark_replicated();
    scenario.copy = scenario.state.clone();
    scenario
}

fn items(count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).map(|number| format!("<item {}/>", item(number))).collect()
}

#[test]
fn each_list_is_answered_once() {
    let mut scenario = large_room("whois=anyone", 10, 1_000);
    let lists = "<item affiliation='member'/><item affiliation='owner'/>".repeat(100);
    check(scenario.query("g0", "get", "muc#admin", &lists), &["g0: result"]);
    assert_eq!(scenario.sent().matches("<item ").count(), 1_001);
    let with_bans = format!("{lists}<item affiliation='outcast'/>");
    check(scenario.query("g0", "get", "muc#admin", &with_bans), &["g0: not forbidden"]);
}

#[test]
fn only_the_last_change_of_an_occupant_is_made() {
    let mut scenario = large_room("", 20, 0);
    let role = |number: usize| ["moderator", "visitor"][number % 2];
    let changes = items(600, |number| format!("nick='g0' role='{}'", role(number)));
    assert_eq!(scenario.admin_request("ann", &changes).len(), 1 + 21);
    assert_eq!(scenario.state.occupant_by_nick("g0").expect("inside").role, Role::Visitor);
}

#[test]
fn repeated_removal_frees_its_space_once() {
    let mut scenario = large_room("", 0, 0);
    let reason = format!("<reason>{}</reason>", "x".repeat(4_000));
    let ban = |number| format!("<item jid='b{number}@im' affiliation='outcast'>{reason}</item>");
    let bans = |numbers: std::ops::Range<usize>| numbers.map(ban).collect::<String>();
    scenario.admin_request("ann", &bans(0..110));
    let removals = "<item jid='b0@im' affiliation='none'/>".repeat(50);
    let received = scenario.admin_request("ann", &(removals + &bans(110..150)));
    check(received, &["ann: not resource-constraint"]);
}

#[test]
fn request_that_causes_too_many_stanzas_changes_nothing() {
    let mut scenario = large_room("whois=anyone", 999, 0);
    let before = scenario.state.clone();
    for changes in [
        items(11, |number| format!("nick='g{number}' role='visitor'")),
        items(11, |number| format!("jid='g{number}@im' affiliation='member'")),
        items(11, |number| format!("jid='absent{number}@im' affiliation='member'")),
        items(1, |_| "jid='im' affiliation='admin'".into()),
    ] {
        check(scenario.admin_request("ann", &changes), &["ann: not policy-violation"]);
        assert!(scenario.sent().contains("10000"), "{}", scenario.sent());
        assert_eq!(scenario.state, before);
    }
    let few = items(3, |number| format!("nick='g{number}' role='visitor'"));
    assert_eq!(scenario.admin_request("ann", &few).len(), 1 + 3_000);
    // a flood can always be ended
    scenario.administer("ann", "jid='im' affiliation='outcast'");
    assert_eq!(scenario.state.occupant_count(), 1);
}

#[test]
fn long_list_of_affiliations_is_refused_before_its_items_are_judged() {
    let mut scenario = large_room("whois=anyone", 999, 0);
    let members = |accounts: usize| {
        items(50, |number| format!("jid='absent{}@im' affiliation='member'", number % accounts))
    };
    let invalid = "<item affiliation='member'/>";
    let list = format!("{invalid}{}", members(50));
    check(scenario.admin_request("ann", &list), &["ann: not policy-violation"]);
    check(scenario.admin_request("g0", &members(50)), &["g0: not forbidden"]);
    // an account counts once
    assert_eq!(scenario.admin_request("ann", &members(9)).len(), 1 + 9_000);
}

#[test]
fn new_moderators_count_with_the_addresses_that_they_get() {
    let mut scenario = large_room("", 999, 0);
    let moderators = items(6, |number| format!("nick='g{number}' role='moderator'"));
    check(scenario.admin_request("ann", &moderators), &["ann: not policy-violation"]);
}

#[test]
fn invitations_are_sent_once_and_limited_by_their_announcements() {
    let mut scenario = large_room("membersonly=1 whois=anyone", 299, 0);
    let invitations: String =
        (0..50).map(|number| format!("<invite to='i{number}@im'/>")).collect();
    check(scenario.mediate("ann", &invitations), &["ann: not policy-violation"]);
    assert_eq!(scenario.mediate("ann", &"<invite to='dan@im'/>".repeat(50)).len(), 1 + 300);
    let x = "<x xmlns='http://jabber.org/protocol/muc#user'><invite to='eve@im'/></x>";
    let long_id = format!("<message to='hall@conference.im' id='{:02000}'>{x}</message>", 0);
    check(scenario.send("ann", &long_id), &["ann: not not-acceptable"]);
}

#[test]
fn message_is_limited_by_the_size_of_its_copies() {
    let mut scenario = large_room("", 199, 0);
    let long = "x".repeat(200 << 10);
    check(scenario.speak("g0", &format!("<body>{long}</body>")), &["g0: not policy-violation"]);
    let in_id = format!("<message to='hall@conference.im' type='groupchat' id='{long}'/>");
    check(scenario.send("g0", &in_id), &["g0: not policy-violation"]);
    let body = format!("<body>{}</body>", "x".repeat(100 << 10));
    let shorter = format!("<message to='hall@conference.im' type='groupchat'>{body}</message>");
    assert!(scenario.handle(&jid("g0"), &shorter).is_replicated());
}

#[test]
fn reason_counts_as_the_room_writes_it() {
    let mut scenario = large_room("", 1, 0);
    let reason = format!("<reason><![CDATA[{}]]></reason>", "&".repeat(4_000));
    let kick = format!("<item nick='g0' role='none'>{reason}</item>");
    check(scenario.admin_request("ann", &kick), &["ann: not not-acceptable"]);
}
