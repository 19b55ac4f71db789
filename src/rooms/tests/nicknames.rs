//! Nicknames that look alike, blank and long ones, and reserved ones.

use super::{JOIN, RoomScenario, check, jid};
use crate::affiliation::Affiliation;
use crate::parts::AffiliationEntry;
use crate::state::step::RoomChange;

fn reserve(name: &str, nick: &str) -> String {
    format!("<item jid='{name}@im' affiliation='member' nick='{nick}'/>")
}

#[test]
fn nickname_that_looks_like_another_is_a_conflict() {
    let mut scenario = RoomScenario::with_occupants("", &["al", "bob"]);
    scenario.admin_request("al", &reserve("cyd", "Cyd"));
    for nick in ["al ", " al", "AL", "al\u{3164}", "cyd", "CYD "] {
        check(scenario.enter_as("eve", nick, JOIN), &["eve: not conflict"]);
        check(scenario.enter_as("bob", nick, ""), &["bob: not conflict"]);
    }
    scenario.enter_as("bob", "Bob", "");
    scenario.enter_as("cyd", "cyd", JOIN);
    let nicks = scenario.state.occupants().map(|occupant| occupant.address.resource());
    assert_eq!(nicks.collect::<Vec<_>>(), ["Bob", "al", "cyd"]);
}

#[test]
fn blank_and_long_nicknames_are_refused() {
    let long = "x".repeat(129);
    for (nick, error) in [
        ("\u{3164}", "jid-malformed"),
        ("\u{2800} ", "jid-malformed"),
        ("\u{301}\u{20dd}", "jid-malformed"),
        (&long, "not-acceptable"),
    ] {
        let refusal = format!("ann: not {error}");
        let mut scenario = RoomScenario::new();
        check(scenario.enter_as("ann", nick, JOIN), &[&refusal]);
        scenario.enter("ann");
        check(scenario.enter_as("ann", nick, ""), &[&refusal]);
        check(scenario.enter_as("ann/2", nick, JOIN), &[&format!("ann/2: not {error}")]);
        check(scenario.admin_request("ann", &reserve("bob", nick)), &[&refusal]);
    }
}

#[test]
fn nickname_is_reserved_for_one_account() {
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    let mut request = |items: String| scenario.admin_request("ann", &items).remove(0);
    assert_eq!(request(reserve("bob", "x") + &reserve("cyd", "x")), "ann: not conflict");
    assert_eq!(request(reserve("bob", "x") + &reserve("cyd", "X ")), "ann: not conflict");
    assert_eq!(request(reserve("bob", "x") + &reserve("cyd", "y")), "ann: result");
    assert_eq!(request(reserve("dan", "X")), "ann: not conflict");
    assert_eq!(request(reserve("bob", "x") + &reserve("dan", "x")), "ann: not conflict");
    assert_eq!(request(reserve("bob", "y") + &reserve("cyd", "x")), "ann: result");
}

#[test]
fn nickname_in_use_is_reserved_only_for_its_occupant() {
    let mut scenario = RoomScenario::with_occupants("", &["ann", "bob"]);
    for nick in ["bob", "BOB"] {
        let received = scenario.admin_request("ann", &reserve("cyd", nick));
        check(received, &["ann: not conflict"]);
    }
    let received = scenario.admin_request("ann", &reserve("bob", "Bob"));
    assert!(received.contains(&"ann: result".to_owned()), "{received:?}");
}

#[test]
fn stored_nicknames_go_on_working() {
    let long = "x".repeat(1_000);
    let stored = [("bob", "al"), ("cyd", "AL"), ("dan", &long), ("eve", "two"), ("fay", "two")];
    let mut scenario = RoomScenario::with_occupants("", &["ann"]);
    for (name, nick) in stored {
        let (affiliation, reason) = (Affiliation::Member, "".into());
        let entry = AffiliationEntry { affiliation, nick: nick.into(), reason };
        scenario.state.apply(&RoomChange::Affiliation(jid(name).bare(), Some(entry)));
    }
    scenario.state.mark_replicated();
    scenario.copy = scenario.state.clone();
    for (name, nick) in &stored[..4] {
        scenario.enter_as(name, nick, JOIN);
        let again = scenario.admin_request("ann", &reserve(name, nick));
        assert!(again.contains(&"ann: result".to_owned()), "{again:?}");
        // after the reservation is removed, the occupant's other devices can still enter under the nickname
        scenario.admin_request("ann", &reserve(name, ""));
        scenario.enter_as(&format!("{name}/2"), nick, JOIN);
        let occupant = scenario.state.occupant_by_nick(nick).expect("inside");
        assert_eq!(occupant.sessions.len(), 2, "{name}");
    }
    check(scenario.enter_as("fay", "two", JOIN), &["fay: not conflict"]);
}
