//! Merges of the changes that both sides of a network split have made.

use jabiru_cluster::replicated::ReplicatedState;
use jabiru_session_manager::dedup::DedupId;
use jabiru_xmpp::jid::BareJid;
use proptest::prelude::*;

use super::{RoomScenario, check, jid, session_ref};
use crate::affiliation::{Affiliation, Role};
use crate::limits::MERGED_ROW_BYTES_MAX;
use crate::merge::readmission::readmit;
use crate::merge::replica_merge::merge_replicas;
use crate::merge::{become_stored_room, merge_changes, merge_row};
use crate::parts::creation::Creation;
use crate::parts::{AffiliationEntry, StoredRoom};
use crate::state::RoomState;
use crate::state::fork::Fork;
use crate::state::step::{RoomChange, RoomRowAction};

const WORDS: [&str; 5] = ["outcast", "none", "member", "admin", "owner"];

/// Makes one change to `room`. `what` selects the field: a setting (0 to 2), the subject (3) or an
/// account's affiliation (4 and above). The field's new value is derived from `value`.
fn write(room: &mut StoredRoom, what: usize, value: usize) {
    let text = || format!("{value}").into_boxed_str();
    match what {
        0 => room.settings.name = text(),
        1 => room.settings.description = text(),
        2 => room.settings.is_members_only = value % 2 == 1,
        3 => room.subject = text().into_boxed_bytes().into_vec().into(),
        _ => {
            let account = BareJid::parse(&format!("user{what}@im")).expect("an address");
            let affiliation = Affiliation::read(WORDS[value % WORDS.len()]).expect("a word");
            let entry = AffiliationEntry::of(affiliation);
            match affiliation {
                Affiliation::None => drop(room.affiliations.remove(&account)),
                _ => drop(room.affiliations.insert(account, entry)),
            }
        }
    }
}

fn merged(base: &StoredRoom, ours: &StoredRoom, theirs: &StoredRoom) -> StoredRoom {
    let room = BareJid::parse("hall@conference.im").expect("an address");
    let mut state = RoomState::new(room, ours.clone());
    merge_changes(base, ours, theirs).iter().for_each(|change| state.apply(change));
    state.stored
}

fn affiliation(room: &StoredRoom, account: &BareJid) -> Affiliation {
    room.affiliations.get(account).map_or(Affiliation::None, |entry| entry.affiliation)
}

fn owned() -> StoredRoom {
    let owner = BareJid::parse("owner@im").expect("an address");
    let entry = AffiliationEntry::of(Affiliation::Owner);
    StoredRoom { affiliations: [(owner, entry)].into(), ..StoredRoom::default() }
}

type Edits = Vec<(usize, usize)>;

fn edits() -> impl Strategy<Value = Edits> {
    prop::collection::vec((0..9_usize, 0..10_usize), 0..12)
}

proptest! {
    #[test]
    fn merge_keeps_changes_of_one_side(
        before in edits(), local in edits(), remote in edits(), split in 0..9_usize
    ) {
        let mut base = owned();
        before.iter().for_each(|(what, value)| write(&mut base, *what, *value));
        // in this test, each field is changed by one side only
        let (mut ours, mut theirs, mut both) = (base.clone(), base.clone(), base.clone());
        for (what, value) in local.iter().filter(|(what, _)| *what < split) {
            write(&mut ours, *what, *value);
            write(&mut both, *what, *value);
        }
        for (what, value) in remote.iter().filter(|(what, _)| *what >= split) {
            write(&mut theirs, *what, *value);
            write(&mut both, *what, *value);
        }
        prop_assert_eq!(merged(&base, &ours, &theirs), both.clone());
        prop_assert_eq!(merged(&base, &theirs, &ours), both);
    }

    #[test]
    fn merge_keeps_new_bans(
        before in edits(), local in edits(), remote in edits()
    ) {
        let mut base = owned();
        before.iter().for_each(|(what, value)| write(&mut base, *what, *value));
        let (mut ours, mut theirs) = (base.clone(), base.clone());
        local.iter().for_each(|(what, value)| write(&mut ours, *what, *value));
        remote.iter().for_each(|(what, value)| write(&mut theirs, *what, *value));
        let merged = merged(&base, &ours, &theirs);
        prop_assert!(merged.affiliations.values().any(|entry| entry.affiliation == Affiliation::Owner));
        for account in ours.affiliations.keys().chain(theirs.affiliations.keys()) {
            let of = |room: &StoredRoom| affiliation(room, account);
            let is_new = |side: &StoredRoom| {
                of(side) == Affiliation::Outcast && of(&base) != Affiliation::Outcast
            };
            if is_new(&ours) || is_new(&theirs) {
                prop_assert_eq!(of(&merged), Affiliation::Outcast, "{}", account);
            }
        }
    }
}

/// Creates a room with the occupants `people`, and returns its two copies on the two sides of a
/// network split. `configuration` lists fields of the configuration form, such as `membersonly=1`.
fn split(configuration: &str, people: &[&str]) -> (RoomScenario, RoomScenario) {
    let mut local = RoomScenario::with_occupants(configuration, people);
    local.state.begin_fork("there");
    local.copy = local.state.clone();
    let mut remote = RoomScenario::of(local.state.clone());
    // each side has its own deduplication ids
    (remote.dedup_id, remote.now) = (1_000, local.now);
    (local, remote)
}

/// Merges `remote` into `local`, and returns the stanzas that users receive.
fn deliver_merge(local: &mut RoomScenario, remote: RoomState) -> Vec<String> {
    let step = merge_replicas(&mut local.state, remote, 5_000);
    local.copy.fork = None;
    local.deliver(&step)
}

#[test]
fn merge_keeps_bans_and_settings_of_both_sides() {
    let (mut local, mut remote) = split("whois=anyone", &["ann", "bob", "cyd"]);
    remote.affiliate("ann", "bob", "outcast");
    remote.configure("ann", "roomdesc=tea");
    remote.speak("ann", "<subject>Verona</subject>");
    local.affiliate("ann", "cyd", "admin");
    local.configure("ann", "roomname=Hall");
    check(
        deliver_merge(&mut local, remote.state),
        &[
            "ann: ann subject 'Verona' before",
            "cyd: ann subject 'Verona' before",
            "bob: -bob 110 301",
            "ann: -bob 301",
            "cyd: -bob 301",
            "ann: the room status 104",
            "cyd: the room status 104",
            "cyd: +cyd moderator cyd@im/x 110",
            "ann: +cyd moderator cyd@im/x",
        ],
    );
    let settings = &local.state.stored.settings;
    assert_eq!((&*settings.name, &*settings.description), ("Hall", "tea"));
    let of = |name: &str| local.state.affiliation(&jid(name).bare()).word();
    assert_eq!(["ann", "bob", "cyd"].map(of), ["owner", "outcast", "admin"]);
}

#[test]
fn unreplicated_ban_survives_the_merge() {
    let mut local = RoomScenario::with_occupants("", &["ann", "bob"]);
    // the link is broken already, but no node has noticed yet
    let ban = "<query xmlns='http://jabber.org/protocol/muc#admin'>\
        <item jid='bob@im' affiliation='outcast'/></query>";
    local.handle(&jid("ann"), &format!("<iq to='hall@conference.im' type='set' id='i'>{ban}</iq>"));
    let mut remote = local.copy.clone();
    local.state.begin_fork("there");
    remote.begin_fork("here");
    let bob = jid("bob").bare();
    let mut both = [(local.state.clone(), remote.clone()), (remote, local.state)];
    for (ours, theirs) in &mut both {
        merge_replicas(ours, theirs.clone(), 5_000);
        assert_eq!(ours.affiliation(&bob), Affiliation::Outcast);
    }
}

#[test]
fn merge_base_lacks_only_the_changes_that_are_not_confirmed() {
    let mut local = RoomScenario::with_occupants("", &["ann"]);
    let before = local.state.stored.clone();
    let groupchat = |payload: &str| {
        format!("<message to='hall@conference.im' type='groupchat'>{payload}</message>")
    };
    let first = local.state.steps + 1;
    for payload in ["<body>one</body>", "<subject>two</subject>", "<body>three</body>"] {
        local.handle(&jid("ann"), &groupchat(payload));
    }
    for (confirmed, base) in [(first, &before), (first + 1, &local.state.stored)] {
        let mut state = local.state.clone();
        state.confirm(confirmed);
        state.begin_fork("there");
        assert_eq!(state.merge_base().as_ref(), Some(base), "{confirmed}");
    }
}

#[test]
fn thousands_of_bans_survive_the_merge() {
    let account = |name: String| BareJid::parse(&format!("{name}@im")).expect("an address");
    let accounts: Vec<BareJid> = (0..4_200).map(|number| account(number.to_string())).collect();
    // changing these accounts produces more previous affiliations than a room remembers
    let long = "x".repeat(1_000);
    let others: Vec<BareJid> = (0..600).map(|number| account(format!("{long}{number}"))).collect();
    for is_split_noticed_before in [false, true] {
        let mut local = RoomScenario::with_occupants("", &["ann"]).state;
        let mut remote = local.clone();
        if is_split_noticed_before {
            local.begin_fork("there");
        }
        let ban = AffiliationEntry::of(Affiliation::Outcast);
        for account in accounts.iter().chain(&others) {
            local.apply(&RoomChange::Affiliation(account.clone(), Some(ban.clone())));
        }
        others.iter().for_each(|other| local.apply(&RoomChange::Affiliation(other.clone(), None)));
        local.begin_fork("there");
        remote.begin_fork("here");
        assert_eq!(local.merge_base(), None, "the node has forgotten the previous affiliations");
        // the room moves to another node before it is merged
        local.fork = local.fork.and_then(|fork| Fork::decode(&fork.encode()));
        let mut both = [(local.clone(), remote.clone()), (remote, local)];
        for (ours, theirs) in &mut both {
            merge_replicas(ours, theirs.clone(), 5_000);
            let is_banned =
                |account: &BareJid| affiliation(&ours.stored, account) == Affiliation::Outcast;
            assert!(accounts.iter().all(is_banned), "{is_split_noticed_before}");
        }
    }
}

#[test]
fn merge_base_is_known_until_the_merge() {
    let mut local = RoomScenario::with_occupants("roomname=First", &["ann"]);
    local.state.begin_fork("there");
    let before = local.state.stored.clone();
    local.state.apply(&RoomChange::Subject("one".into()));
    // the lost node has returned for a moment, and is lost again
    local.state.begin_fork("there");
    local.state.begin_fork("elsewhere");
    assert_eq!(local.state.merge_base(), Some(before));
    assert_eq!(local.state.lost_node(), Some("there"));
    local.state.mark_replicated();
    local.state.end_fork();
    local.state.begin_fork("elsewhere");
    assert_eq!(local.state.merge_base(), Some(local.state.stored.clone()));
    assert_eq!(local.state.lost_node(), Some("elsewhere"));
}

#[test]
fn merge_result_overwrites_both_rows() {
    let (mut local, mut remote) = split("persistentroom=1", &["ann", "bob", "cyd"]);
    local.affiliate("ann", "bob", "outcast");
    local.speak("ann", "<subject>Here</subject>");
    remote.affiliate("ann", "bob", "member");
    remote.affiliate("ann", "cyd", "outcast");
    remote.speak("ann", "<subject>There</subject>");
    let (ours, theirs) = (local.state.stored.clone(), remote.state.stored.clone());
    let step = merge_replicas(&mut local.state, remote.state, 5_000);
    assert_eq!(step.row_action, RoomRowAction::Write);
    let (stored, before) = (&local.state.stored, step.row_before.expect("what it is written over"));
    let accounts = ["ann", "bob", "cyd"].map(|name| jid(name).bare());
    let words = accounts.each_ref().map(|account| affiliation(stored, account).word());
    assert_eq!(words, ["owner", "outcast", "outcast"]);
    assert!(stored.subject == ours.subject && before.subject == theirs.subject);
    let differs = accounts
        .map(|account| stored.affiliations.get(&account) != before.affiliations.get(&account));
    assert_eq!(differs, [false, true, true]);
    // the row is also written if the merge changes nothing on this side, but the other side has
    // another subject
    let (mut local, mut remote) = split("persistentroom=1", &["ann"]);
    local.speak("ann", "<subject>Here</subject>");
    remote.speak("ann", "<subject>There</subject>");
    let step = merge_replicas(&mut local.state, remote.state, 5_000);
    assert_eq!(step.row_action, RoomRowAction::Write);
}

#[test]
fn merged_settings_are_announced() {
    let (mut local, mut remote) = split("whois=moderators", &["ann", "bob"]);
    remote.configure("ann", "whois=anyone membersonly=1");
    check(
        deliver_merge(&mut local, remote.state),
        &["bob: -bob 110 322", "ann: -bob 322", "ann: the room status 172"],
    );
}

#[test]
fn merge_of_full_rooms_keeps_admins_and_bans() {
    let (mut local, mut remote) = split("", &["ann", "bob"]);
    let reason = "x".repeat(4_000);
    for (side, letter) in [(&mut local, 'h'), (&mut remote, 't')] {
        for number in 0..100 {
            let item = format!(
                "<item jid='{letter}{number}@im' affiliation='member'><reason>{reason}</reason></item>"
            );
            side.admin_request("ann", &item);
        }
    }
    local.affiliate("ann", "bob", "admin");
    remote.affiliate("ann", "zed", "outcast");
    let mut both = [(local.state.clone(), remote.state.clone()), (remote.state, local.state)];
    for (ours, theirs) in &mut both {
        merge_replicas(ours, theirs.clone(), 5_000);
        let of = |name: &str| ours.affiliation(&jid(name).bare()).word();
        assert_eq!(["ann", "bob", "zed"].map(of), ["owner", "admin", "outcast"]);
        let bytes = ours.stored.encode().len();
        assert!(bytes <= MERGED_ROW_BYTES_MAX, "{bytes}");
        assert!((110..200).contains(&ours.stored.affiliations.len()), "some members are lost");
    }
    assert_eq!(both[0].0.stored, both[1].0.stored, "the result is the same on both nodes");
}

#[test]
fn merge_does_not_demote_temporary_moderators() {
    let (mut local, mut remote) = split("", &["ann", "bob"]);
    local.administer("ann", "nick='bob' role='moderator'");
    remote.affiliate("ann", "bob", "member");
    merge_replicas(&mut local.state, remote.state, 5_000);
    let bob = local.state.occupant_by_nick("bob").expect("he is there");
    assert_eq!(bob.role, Role::Moderator);
    assert_eq!(local.state.affiliation(&bob.account), Affiliation::Member);
}

#[test]
fn unrelated_room_is_not_merged() {
    let mut local = RoomScenario::with_occupants("", &["ann", "bob"]);
    local.state.begin_fork("there");
    local.copy = local.state.clone();
    let mut remote = RoomScenario::with_occupants("roomname=Mine", &["eve"]);
    remote.affiliate("eve", "ann", "outcast");
    let before = local.state.stored.clone();
    deliver_merge(&mut local, remote.state);
    assert_eq!(local.state.stored, before);
}

#[test]
fn private_room_is_not_opened_by_one_that_its_owner_has_created_elsewhere() {
    for configuration in ["membersonly=1", "passwordprotectedroom=1 roomsecret=x"] {
        let private = split(configuration, &["ann"]).0.state;
        let mut open = RoomScenario::new();
        open.dedup_id = 1_000;
        open.enter("ann/y");
        open.configure("ann/y", "");
        open.enter("eve");
        open.affiliate("ann/y", "eve", "member");
        for (ours, theirs) in [(&private, &open.state), (&open.state, &private)] {
            let mut merged = ours.clone();
            merge_replicas(&mut merged, theirs.clone(), 5_000);
            assert_eq!(merged.stored.settings, private.stored.settings);
            let is_in = |name: &str| merged.occupant_by_jid(&jid(name)).is_some();
            assert_eq!(["ann", "ann/y", "eve"].map(is_in), [true, true, false], "{configuration}");
        }
    }
}

#[test]
fn room_that_one_side_has_opened_stays_open() {
    let (mut local, mut remote) = split("membersonly=1", &["ann"]);
    remote.configure("ann", "membersonly=0");
    merge_replicas(&mut local.state, remote.state, 5_000);
    assert!(!local.state.stored.settings.is_members_only);
}

#[test]
fn stalled_node_takes_changes_only_from_the_same_room() {
    let (local, mut remote) = split("", &["ann", "bob"]);
    remote.affiliate("ann", "bob", "outcast");
    let mut stalled = local.state;
    stalled.end_fork();
    let unrelated = RoomScenario::with_occupants("", &["eve"]).state;
    for (mut state, expected) in [(stalled, Affiliation::Outcast), (unrelated, Affiliation::None)] {
        merge_replicas(&mut state, remote.state.clone(), 5_000);
        assert_eq!(state.affiliation(&jid("bob").bare()), expected);
    }
}

#[test]
fn merge_keeps_an_owner_unless_the_last_one_has_ended() {
    assert_eq!(merged(&owned(), &owned(), &StoredRoom::default()).owners().count(), 0);
    // each side removes one of two owners
    let (mut base, mut theirs) = (owned(), StoredRoom::default());
    write(&mut base, 4, 4);
    write(&mut theirs, 4, 4);
    assert_eq!(merged(&base, &owned(), &theirs), owned());
    assert_eq!(merged(&base, &owned(), &StoredRoom::default()), owned());
}

#[test]
fn merged_row_applies_to_occupants() {
    let mut scenario = RoomScenario::with_occupants("persistentroom=1", &["ann", "bob"]);
    let known = scenario.state.stored.clone();
    let mut row = known.clone();
    let mut other = RoomScenario::of(RoomState::new(scenario.state.jid.clone(), known.clone()));
    other.affiliate("ann", "bob", "outcast");
    row.affiliations = other.state.stored.affiliations.clone();
    scenario.configure("ann", "roomname=Hall");
    let step = merge_row(&mut scenario.state, &known, &row, true, DedupId::from_bits(5_000));
    check(scenario.deliver(&step), &["bob: -bob 110 301", "ann: -bob 301"]);
    assert_eq!(&*scenario.state.stored.settings.name, "Hall");
    let step = merge_row(&mut scenario.state, &known, &known, true, DedupId::from_bits(5_001));
    assert!(!step.is_replicated(), "nothing was changed there");
    assert_eq!(step.row_action, RoomRowAction::Write, "but here");
    let stored = scenario.state.stored.clone();
    let step = merge_row(&mut scenario.state, &known, &stored, true, DedupId::from_bits(5_002));
    assert_eq!(step.row_action, RoomRowAction::Keep);
}

/// Merges into `state` another copy of the room, in which a password was set. With `is_row`, only that copy's
/// row is merged. If `is_same` is `false`, the other copy is a separately created namesake.
fn merge_password(state: &mut RoomState, is_same: bool, is_row: bool) {
    let known = state.stored.clone();
    let mut other = RoomState::new(state.jid.clone(), known.clone());
    other.home.creation = Creation(u32::from(!is_same));
    other.begin_fork("n1");
    let mut settings = known.settings.clone();
    settings.password = "word".into();
    other.apply(&RoomChange::Settings(settings));
    if is_row {
        merge_row(state, &known, &other.stored, is_same, DedupId::from_bits(5_000));
    } else {
        merge_replicas(state, other, 5_000);
    }
}

#[test]
fn lost_guest_gets_behind_a_merged_password_only_in_the_same_room() {
    for (is_same, is_row) in [(true, true), (false, true), (true, false), (false, false)] {
        let mut state = RoomScenario::with_occupants("persistentroom=1", &["ann", "bob"]).state;
        let lost = state.lost_sessions(0, |known| known == session_ref("bob")).remove(0);
        state.apply(&RoomChange::Left("bob".into()));
        merge_password(&mut state, is_same, is_row);
        assert_eq!(&*state.stored.settings.password, "word");
        let step = readmit(&mut state, lost, DedupId::from_bits(5_001));
        assert_eq!(step.is_some(), is_same, "{is_row}");
    }
}

#[test]
fn lost_guest_of_a_mixed_room_gets_behind_a_password_only_if_it_had_one() {
    for (is_private, is_row) in [(true, true), (false, true), (true, false), (false, false)] {
        let mut state = RoomScenario::with_occupants("persistentroom=1", &["ann", "bob"]).state;
        state.home.creation = Creation::MIXED;
        let mut lost = state.lost_sessions(0, |known| known == session_ref("bob")).remove(0);
        lost.was_private = is_private;
        state.apply(&RoomChange::Left("bob".into()));
        merge_password(&mut state, false, is_row);
        let step = readmit(&mut state, lost, DedupId::from_bits(5_001));
        assert_eq!(step.is_some(), is_private, "{is_row}");
    }
}

#[test]
fn temporary_room_becomes_the_stored_room() {
    let mut scenario = RoomScenario::new();
    scenario.enter("bob");
    let mut row = owned();
    row.settings.is_persistent = true;
    let step = become_stored_room(&mut scenario.state, &row, false, DedupId::from_bits(5_000));
    assert_eq!(step.row_action, RoomRowAction::Keep);
    check(
        scenario.deliver(&step),
        &["bob: +bob participant bob@im/x 110", "bob: the room status 104"],
    );
    assert_eq!((&scenario.state.stored, scenario.state.locked_since), (&row, None));
    scenario.leave("bob");
    assert!(!scenario.last.has_room_ended);
}
