//! Voice, kicks, bans and affiliations (XEP-0045 §8 to §10).

use jabiru_xmpp::jid::{BareJid, FullJid};

use super::{RoomScenario, check};
use crate::affiliation::Affiliation;
use crate::handler::Origin;
use crate::parts::Occupant;
use crate::state::step::{RoomChange, RoomRowAction};

#[test]
fn moderators_grant_voice_and_kick() {
    let mut scenario = RoomScenario::with_occupants("moderatedroom=1", &["ann", "bob", "cyd"]);
    check(scenario.speak("bob", "<body>x</body>"), &["bob: not forbidden"]);
    check(scenario.administer("cyd", "nick='bob' role='participant'"), &["cyd: not forbidden"]);
    check(
        scenario.administer("ann", "nick='bob' role='participant'"),
        &[
            "bob: +bob participant bob@im/x 110",
            "ann: result",
            "ann: +bob participant bob@im/x",
            "cyd: +bob participant",
        ],
    );
    assert_eq!(scenario.speak("bob", "<body>x</body>").len(), 3);
    check(scenario.administer("ann", "nick='dan' role='none'"), &["ann: not item-not-found"]);
    scenario.administer("ann", "nick='cyd' role='moderator'");
    check(scenario.administer("cyd", "nick='ann' role='none'"), &["cyd: not not-allowed"]);
    check(scenario.administer("cyd", "nick='ann' role='visitor'"), &["cyd: not not-allowed"]);
    check(
        scenario.administer("cyd", "nick='bob' role='none'"),
        &["bob: -bob 110 307", "cyd: result", "ann: -bob 307", "cyd: -bob 307"],
    );
    assert_eq!(scenario.enter("bob").len(), 7, "a kicked user may enter again");
}

#[test]
fn occupants_with_invalid_nicknames_can_be_kicked() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    check(scenario.enter_as("bob", "ann\u{200F}", ""), &["bob: not jid-malformed"]);
    // older versions have accepted such nicknames
    let bob = scenario.state.occupant_by_nick("bob").cloned().expect("he is there");
    let address = FullJid::parse("hall@conference.im/ann\u{200F}").expect("an address");
    scenario.state.apply(&RoomChange::Left("bob".into()));
    scenario.state.apply(&RoomChange::Occupant(Occupant { address, ..bob }));
    scenario.copy = scenario.state.clone();
    assert_eq!(scenario.enter_as("bob", "ann\u{200F}", "<show>away</show>").len(), 2);
    check(
        scenario.administer("ann", "nick='ann\u{200F}' role='none'"),
        &["bob: -ann\u{200F} 110 307", "ann: result", "ann: -ann\u{200F} 307"],
    );
}

#[test]
fn admins_ban_and_change_affiliations() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob", "cyd"]);
    check(scenario.affiliate("bob", "cyd", "outcast"), &["bob: not forbidden"]);
    check(scenario.affiliate("ann", "ann", "outcast"), &["ann: not conflict"]);
    check(scenario.affiliate("ann", "ann", "admin"), &["ann: not conflict"]);
    check(
        scenario.affiliate("ann", "bob", "admin"),
        &[
            "bob: +bob moderator bob@im/x 110",
            "ann: result",
            "ann: +bob moderator bob@im/x",
            "cyd: +bob moderator",
            "bob: +ann moderator ann@im/x",
            "bob: +cyd participant cyd@im/x",
        ],
    );
    check(scenario.affiliate("bob", "ann", "outcast"), &["bob: not not-allowed"]);
    check(scenario.affiliate("bob", "cyd", "admin"), &["bob: not forbidden"]);
    check(
        scenario.affiliate("bob", "cyd", "outcast"),
        &["cyd: -cyd 110 301", "bob: result", "ann: -cyd 301", "bob: -cyd 301"],
    );
    check(
        scenario.query("bob", "get", "muc#admin", "<item affiliation='outcast'/>"),
        &["bob: result"],
    );
    check(scenario.enter("cyd"), &["cyd: not forbidden"]);
    scenario.affiliate("bob", "cyd", "none");
    scenario.enter("cyd");
    check(
        scenario.query("cyd", "get", "muc#admin", "<item affiliation='outcast'/>"),
        &["cyd: not forbidden"],
    );
    // a request is executed completely or not at all
    let both = "<item jid='cyd@im' affiliation='outcast'/><item jid='ann@im' affiliation='none'/>";
    check(scenario.admin_request("bob", both), &["bob: not not-allowed"]);
    assert_eq!(scenario.speak("cyd", "<body>x</body>").len(), 3);
}

#[test]
fn change_for_a_domain_keeps_roles_of_accounts_with_their_own_affiliation() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob", "cyd"]);
    scenario.affiliate("ann", "bob", "member");
    scenario.administer("ann", "nick='bob' role='moderator'");
    let mut roles_after = |affiliation: &str| {
        scenario.administer("ann", &format!("jid='im' affiliation='{affiliation}'"));
        scenario.state.occupants().map(|occupant| occupant.role.word()).collect::<Vec<_>>()
    };
    assert_eq!(roles_after("admin"), ["moderator", "moderator", "moderator"]);
    assert_eq!(roles_after("none"), ["moderator", "moderator", "participant"]);
}

#[test]
fn room_without_an_owner_has_moderators() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob", "cyd"]);
    let ann = BareJid::parse("ann@im").expect("an address");
    let mut entry = scenario.state.stored.affiliations.get(&ann).cloned().expect("she owns it");
    entry.affiliation = Affiliation::Admin;
    scenario.state.apply(&RoomChange::Affiliation(ann, Some(entry)));
    scenario.copy = scenario.state.clone();
    check(
        scenario.administer("ann", "nick='bob' role='none'"),
        &["bob: -bob 110 307", "ann: result", "ann: -bob 307", "cyd: -bob 307"],
    );
    check(
        scenario.affiliate("ann", "cyd", "outcast"),
        &["cyd: -cyd 110 301", "ann: result", "ann: -cyd 301"],
    );
}

#[test]
fn members_only_room_removes_others() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob", "cyd"]);
    scenario.affiliate("ann", "cyd", "member");
    check(
        scenario.configure("ann", "membersonly=1"),
        &[
            "bob: -bob 110 322",
            "ann: result",
            "ann: -bob 322",
            "cyd: -bob 322",
            "ann: the room status 104",
            "cyd: the room status 104",
        ],
    );
    check(
        scenario.affiliate("ann", "cyd", "none"),
        &["cyd: -cyd 110 321", "ann: result", "ann: -cyd 321"],
    );
    check(scenario.affiliate("ann", "bob", "member"), &["ann: result", "ann: the room item"]);
}

#[test]
fn destroyed_room_informs_each_occupant() {
    let mut scenario = RoomScenario::with_occupants("persistentroom=1", &["ann", "bob"]);
    scenario.leave("ann");
    scenario.leave("bob");
    assert!(scenario.state.exists(), "it stays");
    scenario.enter("ann");
    scenario.enter("bob");
    let destroy = "<destroy jid='other@conference.im'><reason>late</reason></destroy>";
    check(scenario.owner_request("bob", destroy), &["bob: not forbidden"]);
    check(
        scenario.owner_request("ann", destroy),
        &["ann: -ann 110", "bob: -bob 110", "ann: result"],
    );
    assert!(!scenario.state.exists());
}

#[test]
fn visitor_requests_voice() {
    let form = |fields: &str| {
        let form_type = "<value>http://jabber.org/protocol/muc#request</value>";
        let fields = format!("<field var='FORM_TYPE'>{form_type}</field>{fields}");
        let x = format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>");
        format!("<message to='hall@conference.im'>{x}</message>")
    };
    let mut scenario = RoomScenario::with_occupants("moderatedroom=1", &["ann", "bob"]);
    check(scenario.send("bob", &form("")), &["ann: the room "]);
    let allowed = "<field var='muc#roomnick'><value>bob</value></field>\
         <field var='muc#request_allow'><value>true</value></field>";
    check(
        scenario.send("ann", &form(allowed)),
        &["bob: +bob participant bob@im/x 110", "ann: +bob participant bob@im/x"],
    );
}

#[test]
fn operators_change_affiliations_without_being_in_the_room() {
    let mut scenario = RoomScenario::with_occupants("persistentroom=1", &["ann", "bob", "cyd"]);
    scenario.origin = Origin::Operator;
    check(scenario.affiliate("operator", "ann", "admin"), &[]);
    let text = scenario.last.refusal.expect("she is the only owner").text.expect("it says why");
    assert!(text.contains("only owner"), "{text}");
    check(
        scenario.affiliate("operator", "bob", "owner"),
        &[
            "bob: +bob moderator bob@im/x 110",
            "ann: +bob moderator bob@im/x",
            "cyd: +bob moderator",
            "bob: +ann moderator ann@im/x",
            "bob: +cyd participant cyd@im/x",
        ],
    );
    assert_eq!(scenario.last.row_action, RoomRowAction::Write);
    // a moderator whose role does not come from an affiliation keeps the role on becoming a member
    scenario.administer("ann", "nick='cyd' role='moderator'");
    check(
        scenario.affiliate("operator", "cyd", "member"),
        &[
            "cyd: +cyd moderator cyd@im/x 110",
            "ann: +cyd moderator cyd@im/x",
            "bob: +cyd moderator cyd@im/x",
        ],
    );
    scenario.affiliate("operator", "ann", "none");
    let ann = BareJid::parse("ann@im").expect("an address");
    assert_eq!(scenario.state.affiliation(&ann), Affiliation::None);
}
