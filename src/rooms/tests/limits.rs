//! Limits for the texts that users write, and for the whole state of a room.

use jabiru_cluster::replicated::ReplicatedState;

use super::{JOIN, RoomScenario, check, jid};
use crate::limits::{ROOM_BYTES_MAX, ROW_BYTES_MAX};
use crate::state::step::RoomOutput;

/// Returns the error with which the room has answered the most recent stanza. The result is empty
/// if the room has sent nothing.
fn refusal(scenario: &RoomScenario) -> String {
    let Some(RoomOutput::Stanza(_, answer)) = scenario.last.outputs.last() else {
        return String::new();
    };
    String::from_utf8_lossy(answer).into_owned()
}

type UserAction<'a> = &'a dyn Fn(&mut RoomScenario);

#[test]
fn too_long_text_is_refused_with_its_limit() {
    let long = "x".repeat(240 << 10);
    let reason = format!("<reason>{long}</reason>");
    let invite = format!("<invite to='dan@im'>{reason}</invite>");
    let decline = format!("<decline to='hall@conference.im/ann'>{reason}</decline>");
    let destroy = format!("<destroy>{reason}</destroy>");
    let password = format!("<destroy><password>{long}</password></destroy>");
    let kick = format!("<item nick='bob' role='none'>{reason}</item>");
    let ban = format!("<item jid='bob@im' affiliation='outcast'>{reason}</item>");
    let status = format!("<status>{long}</status>");
    let actions: [(&str, UserAction<'_>); 10] = [
        ("4096", &|scenario| drop(scenario.owner_request("ann", &destroy))),
        ("1023", &|scenario| drop(scenario.owner_request("ann", &password))),
        ("4096", &|scenario| drop(scenario.admin_request("ann", &kick))),
        ("4096", &|scenario| drop(scenario.admin_request("ann", &ban))),
        ("4096", &|scenario| drop(scenario.mediate("ann", &invite))),
        ("4096", &|scenario| drop(scenario.mediate("dan", &decline))),
        ("1023", &|scenario| drop(scenario.configure("ann", &format!("roomname={long}")))),
        ("1023", &|scenario| drop(scenario.configure("ann", &format!("roomsecret={long}")))),
        ("8192", &|scenario| drop(scenario.speak("ann", &format!("<subject>{long}</subject>")))),
        ("4096", &|scenario| drop(scenario.enter_as("bob", "bob", &status))),
    ];
    for (index, (limit, act)) in actions.into_iter().enumerate() {
        let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
        let before = scenario.state.clone();
        act(&mut scenario);
        let refusal = refusal(&scenario);
        assert!(
            refusal.contains("not-acceptable") && refusal.contains(limit),
            "{index}: {refusal}"
        );
        assert_eq!(scenario.state, before, "{index}: nothing has changed");
    }
    // leaving always succeeds
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    let leave =
        format!("<presence to='hall@conference.im/bob' type='unavailable'>{status}</presence>");
    check(scenario.send("bob", &leave), &["bob: -bob 110", "ann: -bob"]);
    assert!(scenario.sent().len() < 4_096);
}

#[test]
fn closing_reason_is_encoded_once() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    for number in 0..300 {
        scenario.enter(&format!("guest{number}"));
    }
    let reason = "x".repeat(2_000);
    let destroy = format!("<destroy><reason>{reason}</reason></destroy>");
    let received = scenario.owner_request("ann", &destroy);
    assert_eq!(received.iter().filter(|line| line.contains(": -")).count(), 301);
    let written = postcard::to_vec(&scenario.last).expect("plain");
    assert_eq!(String::from_utf8_lossy(&written).matches(&reason).count(), 1);
}

#[test]
fn full_room_refuses_additions_and_allows_removals() {
    let mut scenario = RoomScenario::with_occupants("membersonly=1", &["ann"]);
    let account = |number: usize| format!("{}{number}@im", "a".repeat(1_000));
    let invitations = |first: usize| -> String {
        (first..first + 50).map(|number| format!("<invite to='{}'/>", account(number))).collect()
    };
    let refused = (0..26).find(|batch| {
        let received = scenario.mediate("ann", &invitations(batch * 50));
        assert!(scenario.state.sizes().row <= ROW_BYTES_MAX);
        received.first().is_some_and(|line| line == "ann: not resource-constraint")
    });
    let refused = refused.expect("1,300 long addresses are too many");
    assert!(refusal(&scenario).contains("448 KiB"), "{}", refusal(&scenario));
    let members = scenario.state.stored.affiliations.len();
    assert_eq!(members, 1 + refused * 50, "all of a message, or nothing");
    assert!(scenario.state.stored.encode().len() <= ROW_BYTES_MAX);
    let last = account(refused * 50 - 1);
    check(
        scenario.administer("ann", &format!("jid='{last}' affiliation='none'")),
        &["ann: result", "ann: the room item"],
    );
    assert_eq!(scenario.state.stored.affiliations.len(), members - 1);
    assert_eq!(scenario.configure("ann", "membersonly=0").first(), Some(&"ann: result".to_owned()));
}

#[test]
fn occupants_history_and_affiliations_have_one_limit() {
    let mut scenario = RoomScenario::new();
    scenario.config.occupants_max = 5_000;
    scenario.config.history_bytes_max = jabiru_util::units::Size::kibibytes(256);
    scenario.enter("ann");
    scenario.configure("ann", "");
    scenario.speak("ann", &format!("<body>{}</body>", "x".repeat(200 << 10)));
    let status = format!("{JOIN}<status>{}</status>", "x".repeat(4_000));
    let refused = (0..2_000).find(|number| {
        let who = format!("guest{number}");
        let stanza = format!("<presence to='hall@conference.im/{who}'>{status}</presence>");
        let step = scenario.handle(&jid(&who), &stanza);
        if step.is_replicated() {
            scenario.copy.apply_step(&step);
        }
        scenario.state.occupant_by_jid(&jid(&who)).is_none()
    });
    assert!(refused.is_some_and(|number| number > 900), "{refused:?}");
    assert!(refusal(&scenario).contains("4 MiB"), "{}", refusal(&scenario));
    assert!(scenario.state.sizes().total() <= ROOM_BYTES_MAX);
    // the history shrinks, and everyone can still write
    let received = scenario.speak("ann", &format!("<body>{}</body>", "y".repeat(20_000)));
    assert_eq!(received.len(), refused.unwrap_or(0) + 1);
    assert!(scenario.state.sizes().total() <= ROOM_BYTES_MAX);
    let written = postcard::to_vec(&scenario.state).expect("plain");
    assert!(written.len() <= ROOM_BYTES_MAX + (64 << 10), "{}", written.len());
}
