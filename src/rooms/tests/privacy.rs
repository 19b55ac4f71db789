//! What a room tells users outside it, and what occupants cannot say in its name.

use super::{JOIN, RoomScenario, check};

#[test]
fn decline_does_not_tell_who_is_inside() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    scenario.affiliate("ann", "eve", "outcast");
    let decline =
        |to: &str, reason: &str| format!("<decline to='{to}'><reason>{reason}</reason></decline>");
    for (inside, absent) in
        [("ann@im", "bob@im"), ("hall@conference.im/ann", "hall@conference.im/bob")]
    {
        check(scenario.mediate("dan", &decline(inside, "no")), &["ann: the room decline"]);
        check(scenario.mediate("dan", &decline(absent, "no")), &[]);
        for to in [inside, absent] {
            check(scenario.mediate("eve", &decline(to, "spam")), &["eve: not forbidden"]);
            let long = decline(to, &"x".repeat(5_000));
            check(scenario.mediate("dan", &long), &["dan: not not-acceptable"]);
        }
    }
    scenario.configure("ann", "membersonly=1");
    check(scenario.mediate("dan", &decline("ann@im", "spam")), &["dan: not forbidden"]);
}

#[test]
fn subject_is_shown_only_to_those_who_may_enter() {
    for (configuration, readers) in
        [("", "ann bob dan"), ("membersonly=1", "ann bob"), ("roomsecret=s", "ann")]
    {
        let mut scenario = RoomScenario::with_occupants(configuration, &["ann"]);
        scenario.speak("ann", "<subject>Plans</subject>");
        scenario.affiliate("ann", "bob", "member");
        scenario.affiliate("ann", "eve", "outcast");
        for who in ["ann", "bob", "dan", "eve"] {
            check(scenario.query(who, "get", "disco#info", ""), &[&format!("{who}: result")]);
            let sees = scenario.sent().contains("Plans");
            assert_eq!(sees, readers.contains(who), "{configuration}: {who}");
        }
    }
}

#[test]
fn occupant_cannot_put_on_a_hat() {
    for hats in [
        "<hats xmlns='urn:xmpp:hats:0'><hat uri='u' title='Administrator'/></hats>",
        "<h:hats xmlns:h='urn:xmpp:h&#97;ts:0'><h:hat uri='u' title='Administrator'/></h:hats>",
        "<hats xmlns='xmpp:prosody.im/protocol/hats:1'><hat title='Administrator'/></hats>",
    ] {
        let mut scenario = RoomScenario::with_occupants("", &["ann"]);
        let payload = format!("<status>here</status>{hats}");
        let to = "to='hall@conference.im/bob'";
        for stanza in [
            format!("<presence {to}>{JOIN}{payload}</presence>"),
            format!("<presence {to}>{payload}</presence>"),
            format!("<message to='hall@conference.im' type='groupchat'>{payload}</message>"),
            format!("<presence {to} type='unavailable'>{payload}</presence>"),
        ] {
            scenario.send("bob", &stanza);
            let sent = scenario.sent();
            assert!(sent.contains(">here<") && !sent.contains("Administrator"), "{sent}");
        }
    }
}

#[test]
fn discovery_of_nodes_and_of_occupants_has_its_errors() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    let mut get = |who: &str, to: &str, child: &str| {
        scenario
            .send(who, &format!("<iq to='hall@conference.im{to}' type='get' id='i'>{child}</iq>"))
    };
    let disco = |kind: &str, node: &str| {
        format!("<query xmlns='http://jabber.org/protocol/disco#{kind}' node='{node}'/>")
    };
    let commands = disco("items", "http://jabber.org/protocol/commands");
    check(get("ann", "", &commands), &["ann: result"]);
    check(get("ann", "", &disco("items", "unknown")), &["ann: not item-not-found"]);
    check(get("ann", "", &disco("items", "")), &["ann: result"]);
    for to in ["/ann", "/absent"] {
        check(get("dan", to, &disco("info", "")), &["dan: not bad-request"]);
        check(get("dan", to, &disco("items", "")), &["dan: not bad-request"]);
        check(get("dan", to, "<ping xmlns='urn:xmpp:ping'/>"), &["dan: not not-acceptable"]);
    }
}
