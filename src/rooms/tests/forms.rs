//! Data forms of a room: an ambiguous form is refused, and a text field without a value is cleared.

use super::{RoomScenario, check};

fn field(var: &str, values: &[&str]) -> String {
    let values: String = values.iter().map(|value| format!("<value>{value}</value>")).collect();
    format!("<field var='{var}'>{values}</field>")
}

fn setting(name: &str, values: &[&str]) -> String {
    field(&format!("muc#roomconfig_{name}"), values)
}

fn form(fields: &str) -> String {
    format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>")
}

#[test]
fn unclear_configuration_changes_nothing() {
    let mut scenario = RoomScenario::with_occupants("membersonly=1 roomsecret=s", &["ann"]);
    let before = scenario.state.clone();
    for fields in [
        setting("membersonly", &["yes"]),
        setting("membersonly", &[""]),
        setting("membersonly", &[]),
        setting("membersonly", &["0", "1"]),
        setting("membersonly", &["0"]) + &setting("membersonly", &["1"]),
        setting("passwordprotectedroom", &["on"]),
        setting("enablearchiving", &["yes"]),
        setting("whois", &[]),
        setting("whois", &["anyone", "moderators"]),
        setting("roomdesc", &["a", "b"]),
        "<field><value>1</value></field>".to_owned(),
    ] {
        let fields = setting("roomname", &["New"]) + &fields;
        let received = scenario.query("ann", "set", "muc#owner", &form(&fields));
        assert_eq!(received, ["ann: not not-acceptable"], "{fields}");
        assert_eq!(scenario.state, before, "{fields}");
    }
    let two_forms = form("") + &form(&setting("publicroom", &["0"]));
    check(scenario.query("ann", "set", "muc#owner", &two_forms), &["ann: not bad-request"]);
}

#[test]
fn text_without_a_value_is_cleared() {
    for values in [&[][..], &[""]] {
        let texts = "roomname=n roomdesc=d roomsecret=s maxusers=5";
        let mut scenario = RoomScenario::with_occupants(texts, &["ann"]);
        let fields = ["roomname", "roomdesc", "roomsecret", "maxusers"];
        let fields = fields.map(|name| setting(name, values)).concat();
        let others = "<field type='fixed'><value>Title</value></field><field var='mam'/>";
        scenario.query("ann", "set", "muc#owner", &form(&(fields + others)));
        assert_eq!(scenario.state.stored.settings, Default::default(), "{values:?}");
    }
}

#[test]
fn unclear_decision_on_voice_is_refused() {
    let mut scenario = RoomScenario::with_occupants("moderatedroom=1", &["ann", "bob"]);
    let mut decide = |fields: String| {
        let kind = field("FORM_TYPE", &["http://jabber.org/protocol/muc#request"]);
        let form = form(&(kind + &field("muc#roomnick", &["bob"]) + &fields));
        scenario.send("ann", &format!("<message to='hall@conference.im'>{form}</message>"))
    };
    let allow = |value| field("muc#request_allow", &[value]);
    for fields in
        [allow("yes"), allow("1") + &allow("0"), allow("1") + &field("muc#role", &["moderator"])]
    {
        check(decide(fields), &["ann: not not-acceptable"]);
    }
    assert_eq!(decide(allow("true") + &field("muc#role", &["participant"])).len(), 2);
}
