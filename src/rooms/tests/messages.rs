//! Messages, history, subject and invitations (XEP-0045 §7.2.13 to §7.8, §8.1).

use jabiru_xmpp::stanza::Stanza;

use super::{JOIN, RoomScenario, check};

#[test]
fn messages_reach_occupants_and_the_history() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    check(scenario.speak("bob", "<body>1</body>"), &["ann: bob said 1", "bob: bob said 1"]);
    scenario.speak("ann", "<body>2</body>");
    check(scenario.speak("ann", "<composing xmlns='u'/>"), &["ann: ann ", "bob: ann "]);
    scenario.speak("bob", "<body>3</body>");
    let mut history_for = |who: &str, history: &str| {
        let x = JOIN.replace("/>", &format!("><history {history}/></x>"));
        let received = scenario.enter_as(who, who, &x);
        scenario.leave(who);
        let bodies = received.into_iter().filter_map(|line| {
            Some(line.split_once(" said ")?.1.strip_suffix(" before")?.to_owned())
        });
        bodies.collect::<Vec<_>>().join("")
    };
    for (history, expected) in [
        ("", "123"),
        ("maxstanzas='2'", "23"),
        ("maxstanzas='0'", ""),
        ("maxchars='0'", ""),
        ("maxchars='600'", "3"),
        ("seconds='1000'", "123"),
        ("seconds='0'", ""),
        ("since='1970-01-01T00:00:00Z'", "123"),
        ("since='2100-01-01T00:00:00Z'", ""),
        ("since='nonsense'", "123"),
    ] {
        assert_eq!(history_for("cyd", history), expected, "{history}");
    }
    check(scenario.speak("dan", "<body>4</body>"), &["dan: not not-acceptable"]);
    let to = "hall@conference.im/ann";
    let whisper = format!("<message to='{to}' type='chat'><body>hush</body></message>");
    check(scenario.send("bob", &whisper), &["ann: bob said hush"]);
    check(scenario.send("dan", &whisper), &["dan: not not-acceptable"]);
    check(scenario.send("bob", &whisper.replace("/ann", "/dan")), &["bob: not item-not-found"]);
    check(scenario.send("bob", &whisper.replace("chat'", "groupchat'")), &["bob: not bad-request"]);
}

#[test]
fn history_is_limited() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    scenario.config.history_max = 2;
    for body in ["1", "2", "3"] {
        scenario.speak("ann", &format!("<body>{body}</body>"));
    }
    assert_eq!(scenario.state.history.len(), 2);
    scenario.config.history_bytes_max = jabiru_util::units::Size::kibibytes(1);
    scenario.config.history_max = 50;
    scenario.speak("ann", &format!("<body>{}</body>", "x".repeat(600)));
    assert_eq!(scenario.state.history.len(), 1);
    scenario.speak("ann", &format!("<body>{}</body>", "x".repeat(2_000)));
    assert_eq!(scenario.state.history.len(), 1, "a message above the limit is not added");
}

#[test]
fn forged_room_elements_are_removed() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    let forged = "<body>x</body><occupant-id xmlns='urn:xmpp:occupant-id:0' id='bob'/>\
         <stanza-id xmlns='urn:xmpp:sid:0' by='hall@conference.im' id='1'/>\
         <x xmlns='http://jabber.org/protocol/muc#user'><status code='172'/></x>\
         <y xmlns='http://jabber.org/protocol/mu&#x63;#user'/>\
         <delay xmlns='urn:xmpp:delay' from='hall@conference.im' stamp='2000-01-01T00:00:00Z'/>";
    scenario.speak("ann", forged);
    let message = &scenario.state.history.back().expect("a message").message;
    let elements =
        Stanza::parse_bytes(message.clone()).expect("a message").elements().expect("elements");
    let names: Vec<&str> = elements.iter().map(|element| element.name.as_str()).collect();
    assert_eq!(names, ["body", "occupant-id", "stanza-id", "delay"]);
    let id = elements[1].attribute("id").expect("an id").to_owned();
    assert_eq!((id.len(), id == "bob"), (32, false));
    assert!(!String::from_utf8_lossy(message).contains("2000-01-01"));
    scenario.leave("ann");
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    scenario.speak("ann", "<body/>");
    let again = String::from_utf8_lossy(&scenario.state.history[0].message).into_owned();
    assert!(again.contains(&id), "it is the same after leaving and entering again");
}

#[test]
fn subject_is_sent_last_on_entry() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    let subject = "<subject>Verona</subject>";
    check(scenario.speak("bob", subject), &["bob: not forbidden"]);
    check(
        scenario.speak("ann", subject),
        &["ann: ann subject 'Verona'", "bob: ann subject 'Verona'"],
    );
    scenario.speak("ann", "<subject>no</subject><body>subject</body>");
    assert_eq!(scenario.enter("cyd").get(4), Some(&"cyd: ann subject 'Verona' before".to_owned()));
    scenario.configure("ann", "changesubject=1");
    assert_eq!(scenario.speak("bob", "<subject/>").len(), 3);
    assert_eq!(scenario.enter("dan").get(5), Some(&"dan: bob subject '' before".to_owned()));
}

#[test]
fn invitations_pass_through_the_room() {
    let mut scenario = RoomScenario::with_occupants("membersonly=1", &["ann"]);
    scenario.affiliate("ann", "bob", "member");
    scenario.enter("bob");
    let invite = "<invite to='cyd@im'><reason>come</reason></invite>";
    check(scenario.mediate("bob", invite), &["bob: not forbidden"]);
    check(scenario.mediate("dan", invite), &["dan: not not-acceptable"]);
    check(scenario.mediate("ann", invite), &["cyd: the room invite", "ann: the room item"]);
    let decline = "<decline to='hall@conference.im/ann'/>";
    check(scenario.mediate("cyd", decline), &["ann: the room decline"]);
    check(scenario.mediate("cyd", "<decline to='eve@im'/>"), &[]);
    assert_eq!(scenario.enter("cyd").len(), 6, "an invited user becomes a member");
    check(scenario.mediate("ann", ""), &["ann: not bad-request"]);
}
