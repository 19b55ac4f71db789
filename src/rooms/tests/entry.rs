//! Who may enter, under which nickname, and who sees real addresses (XEP-0045 §7.2 to §7.7, §10.1).

use std::time::Duration;

use jabiru_xmpp::error::StanzaCondition;

use super::{JOIN, RoomScenario, check};

#[test]
fn first_occupant_owns_the_room_and_configures_it() {
    let mut scenario = RoomScenario::new();
    check(
        scenario.enter("ann"),
        &["ann: +ann moderator ann@im/x 110 201", "ann: the room subject ''"],
    );
    check(scenario.enter("bob"), &["bob: not item-not-found"]);
    check(scenario.configure("bob", ""), &["bob: not forbidden"]);
    check(scenario.configure("ann", ""), &["ann: result"]);
    check(
        scenario.enter("bob"),
        &[
            "bob: +ann moderator",
            "bob: +bob participant bob@im/x 110",
            "bob: the room subject ''",
            "ann: +bob participant bob@im/x",
        ],
    );
    check(scenario.leave("bob"), &["bob: -bob 110", "ann: -bob"]);
    assert!(scenario.state.exists());
    check(scenario.leave("ann"), &["ann: -ann 110"]);
    assert!(!scenario.state.exists(), "it was temporary");
    // an owner who cancels the first configuration closes the room
    let mut scenario = RoomScenario::new();
    scenario.enter("ann");
    let cancel = "<x xmlns='jabber:x:data' type='cancel'/>";
    check(scenario.owner_request("ann", cancel), &["ann: -ann 110", "ann: result"]);
    assert!(!scenario.state.exists());
    // the room is unlocked if its owner never configures it
    let mut scenario = RoomScenario::new();
    scenario.enter("ann");
    scenario.now += Duration::from_secs(300);
    assert_eq!(scenario.enter("bob").len(), 4);
    scenario.creation_error = Some(StanzaCondition::NotAllowed.into());
    let mut other = RoomScenario { creation_error: scenario.creation_error, ..RoomScenario::new() };
    check(other.enter("bob"), &["bob: not not-allowed"]);
    assert!(!other.state.exists());
}

#[test]
fn refused_entry_has_the_right_error() {
    for (configuration, before, nick, x, expected) in [
        ("", "affiliation='outcast' jid='cyd@im'", "cyd", "", "forbidden"),
        ("", "affiliation='outcast' jid='im'", "cyd", "", "forbidden"),
        ("membersonly=1", "", "cyd", "", "registration-required"),
        ("roomsecret=x", "", "cyd", "", "not-authorized"),
        ("roomsecret=x", "", "cyd", "<password>y</password>", "not-authorized"),
        ("maxusers=2", "", "cyd", "", "service-unavailable"),
        ("", "", "ann", "", "conflict"),
        ("", "affiliation='member' jid='dan@im' nick='dan'", "dan", "", "conflict"),
        ("", "", "%20", "", "jid-malformed"),
        // nicknames that look like another one
        ("", "", "ann\u{200F}", "", "jid-malformed"),
        ("", "", "\u{202E}nna", "", "jid-malformed"),
    ] {
        let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
        scenario.configure("ann", configuration);
        if !before.is_empty() {
            assert!(scenario.administer("ann", before).contains(&"ann: result".to_owned()));
        }
        let x = JOIN.replace("/>", &format!(">{x}</x>"));
        let nick = nick.replace("%20", " ");
        check(scenario.enter_as("cyd", &nick, &x), &[&format!("cyd: not {expected}")]);
    }
    let mut scenario = RoomScenario::with_occupants("roomsecret=x membersonly=1", &["ann"]);
    scenario.administer("ann", "affiliation='member' jid='cyd@im'");
    let x = JOIN.replace("/>", "><password>x</password></x>");
    assert_eq!(scenario.enter_as("cyd", "cyd", &x).len(), 4);
    check(scenario.send("cyd", "<presence to='hall@conference.im'/>"), &["cyd: not jid-malformed"]);
    // presence without the `<x/>` for entering, from a user who is not in the room, is answered with an exit
    check(scenario.enter_as("dan", "dan", ""), &["dan: -dan 110 307 333"]);
}

#[test]
fn nickname_change_names_old_and_new() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    check(
        scenario.enter_as("bob", "ben", ""),
        &[
            "bob: -bob ben 110 303",
            "bob: +ben participant bob@im/x 110",
            "ann: -bob ben 303",
            "ann: +ben participant bob@im/x",
        ],
    );
    check(scenario.enter_as("bob", "ann", ""), &["bob: not conflict"]);
    check(
        scenario.enter_as("bob", "ben", "<show>away</show>"),
        &["bob: +ben participant bob@im/x 110", "ann: +ben participant bob@im/x"],
    );
}

#[test]
fn several_sessions_under_one_nickname_are_one_occupant() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob/a"]);
    check(
        scenario.enter("bob/b"),
        &[
            "bob/b: +ann moderator",
            "bob/b: +bob participant bob@im/b 110",
            "bob/b: the room subject ''",
            "bob/a: +bob participant bob@im/b 110",
            "ann: +bob participant bob@im/b",
        ],
    );
    assert_eq!(scenario.state.occupant_count(), 2);
    assert_eq!(scenario.speak("bob/a", "<body>x</body>").len(), 3);
    check(
        scenario.leave("bob/b"),
        &[
            "bob/b: -bob 110",
            "bob/a: +bob participant bob@im/a 110",
            "ann: +bob participant bob@im/a",
        ],
    );
    check(scenario.leave("bob/a"), &["bob/a: -bob 110", "ann: -bob"]);
    check(scenario.leave("bob/a"), &[]);
}

#[test]
fn real_addresses_follow_the_whois_setting() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob", "cyd"]);
    let received = scenario.enter("dan");
    assert_eq!(received.iter().filter(|line| line.contains("dan@im")).count(), 2, "{received:?}");
    check(
        scenario.configure("ann", "whois=anyone"),
        &[
            "ann: result",
            "ann: the room status 172",
            "bob: the room status 172",
            "cyd: the room status 172",
            "dan: the room status 172",
        ],
    );
    let received = scenario.enter("eve");
    assert_eq!(received.iter().filter(|line| line.contains("@im")).count(), 9, "{received:?}");
    let own = "eve: +eve participant eve@im/x 110 100".to_owned();
    assert!(received.contains(&own), "{received:?}");
}
