//! Who is in a room after pings, lost nodes and splits.

use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::session::SessionRef;

use super::{JOIN, RoomScenario, check, jid, session_ref};
use crate::merge::replica_merge::merge_replicas;
use crate::occupancy::exit::{SESSION_ENDED_ID, remove_lost_sessions};

#[test]
fn self_ping_and_probe_show_whether_it_is_in_the_room() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    let ping = |nick: &str| {
        let ping = "<ping xmlns='urn:xmpp:ping'/>";
        format!("<iq to='hall@conference.im/{nick}' type='get' id='i'>{ping}</iq>")
    };
    check(scenario.send("bob", &ping("bob")), &["bob: result"]);
    check(scenario.send("bob", &ping("dan")), &["bob: not item-not-found"]);
    check(scenario.send("cyd", &ping("bob")), &["cyd: not not-acceptable"]);
    // the room forwards the request to the other occupant, without the sender's real address
    check(scenario.send("bob", &ping("ann")), &["ann: result"]);
    let probe = "<presence to='hall@conference.im/bob' type='probe'/>";
    check(scenario.send("bob", probe), &[]);
    check(scenario.send("cyd", probe), &["cyd: -bob 110 332 333"]);
}

#[test]
fn exit_is_confirmed_unless_the_session_has_ended() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob", "cyd"]);
    let leave = |nick: &str, id: &str| {
        format!("<presence to='hall@conference.im/{nick}' type='unavailable' id='{id}'/>")
    };
    check(scenario.send("cyd", &leave("cyd", SESSION_ENDED_ID)), &["ann: -cyd", "bob: -cyd"]);
    check(scenario.send("bob", &leave("bob", "own")), &["bob: -bob 110", "ann: -bob"]);
}

#[test]
fn sessions_of_a_lost_node_leave_once_and_others_stay() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob", "cyd/a", "cyd/b"]);
    let lost = [session_ref("bob"), session_ref("cyd/b")];
    let is_lost = |session: SessionRef| lost.contains(&session);
    let step = remove_lost_sessions(&mut scenario.state, is_lost, DedupId::from_bits(1_000));
    check(
        scenario.deliver(&step),
        &["ann: -bob 333", "cyd/a: -bob 333", "ann: +cyd participant cyd@im/a"],
    );
    let step = remove_lost_sessions(&mut scenario.state, is_lost, DedupId::from_bits(1_001));
    assert!(!step.is_replicated());
    // a late presence of an ended session does not remove a new one with the same address
    let stanza = "<presence to='hall@conference.im/ann' type='unavailable'/>";
    assert!(!scenario.handle_from(&jid("ann"), session_ref("other"), stanza).is_replicated());
    assert_eq!(scenario.state.occupant_count(), 2);
}

#[test]
fn repeated_stanza_has_no_effect() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    assert_eq!(scenario.speak("ann", "<body>x</body>").len(), 1);
    scenario.dedup_id -= 1;
    check(scenario.speak("ann", "<body>x</body>"), &[]);
    assert_eq!(scenario.state.history.len(), 1);
}

#[test]
fn merge_keeps_occupants_of_both_replicas() {
    let mut local = RoomScenario::with_occupants("", &["ann", "bob"]);
    let mut remote = RoomScenario::with_occupants("", &["cyd", "dan"]);
    remote.enter_as("eve", "bob", JOIN);
    remote.speak("cyd", "<body>x</body>");
    let step = merge_replicas(&mut local.state, remote.state, 1_000);
    check(
        local.deliver(&step),
        &[
            "eve: -bob 110 332 333",
            "bob: +ann moderator",
            "cyd: +ann moderator",
            "dan: +ann moderator",
            "ann: +bob participant bob@im/x",
            "cyd: +bob participant",
            "dan: +bob participant",
            "cyd: +cyd participant cyd@im/x 110",
            "ann: +cyd participant cyd@im/x",
            "bob: +cyd participant",
            "dan: +cyd participant",
            "ann: +dan participant dan@im/x",
            "bob: +dan participant",
            "cyd: +dan participant",
        ],
    );
}
