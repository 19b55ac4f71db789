//! Tests the table of roles, and the invariants that hold after any sequence of events.

use jabiru_cluster::node::NodeId;
use proptest::prelude::*;

use super::StreamEvent as E;
use super::*;

const LOST: NodeId = NodeId { generation: 1, random: 2 };

fn new_facts() -> StreamFacts {
    StreamFacts::new("id".into(), 7, None)
}

fn life_with(facts: StreamFacts) -> StreamLife {
    let mut life = StreamLife::default();
    assert_eq!(life.apply(E::Begin(Box::new(facts))), Change::Facts);
    life
}

fn facts_of(life: &StreamLife) -> StreamFacts {
    life.facts().expect("it is resumable").clone()
}

fn suspend() -> StreamEvent {
    E::Suspend { sent: 3, now: Since::now() }
}

fn adopted(facts: StreamFacts, is_silent: bool) -> StreamFacts {
    let from = AdoptedFrom { node: LOST, known_count: 2, is_silent, has_merged: false };
    facts.adopted(from, 1, Since::now())
}

fn events() -> impl Strategy<Value = Vec<StreamEvent>> {
    let now = Instant::now();
    let others = vec![
        E::Begin(Box::new(new_facts())),
        E::Push(Since::now()),
        E::Record,
        E::Copy,
        E::Fork { acknowledged: 1, marker: 4, is_asleep: true },
        E::DemandMerge(now, Duration::ZERO),
        E::Merge(Instant::now()),
        E::ForgoMerge,
        E::Inherit(now),
        E::Announce,
        E::SkipGap,
        E::EndInheritance,
        E::EndFork,
        E::Acknowledge(4),
        E::Adopt,
        E::EndAdoption,
        E::OpenGap,
        E::CloseGap,
        E::AwaitRound(now),
        E::EndRound(now),
        E::Release,
    ];
    let event = prop_oneof![
        4 => Just(suspend()),
        4 => (0..3_u32).prop_map(E::Resume),
        8 => prop::sample::select(others),
        3 => prop::sample::select(role_events().to_vec()),
    ];
    prop::collection::vec(event, 0..40)
}

fn role_events() -> [StreamEvent; 7] {
    [
        E::Offer,
        E::Contest,
        E::EndContest,
        E::Leave,
        E::HandOver(Successor::Remote),
        E::Redirect,
        E::Dismiss,
    ]
}

#[test]
fn stream_roles_follow_the_table_in_the_documentation() {
    let documentation = include_str!("../../../docs/internals/streams.md");
    let name = |role: Role| format!("{role:?}").replace("(Remote)", "");
    for role in [
        Role::Owner,
        Role::Offered,
        Role::Contested,
        Role::Leaving,
        Role::HandedOver(Successor::Remote),
        Role::Succeeded(Successor::Remote),
        Role::Redirected,
        Role::Dismissed,
    ] {
        let cells = role_events().map(|event| {
            let mut life = StreamLife { role, ..life_with(new_facts()) };
            if life.apply(event) == Change::Refused { "-".into() } else { name(life.role) }
        });
        let row = format!("| {} | {} |", name(role), cells.join(" | "));
        assert!(documentation.contains(&row), "{row}");
    }
}

#[test]
fn stream_goes_on_leaving_through_a_contest() {
    let mut life = life_with(new_facts());
    assert!(!life.is_leaving());
    for event in [E::Leave, E::Contest, E::EndContest] {
        assert_eq!(life.apply(event), Change::Local);
        assert!(life.is_leaving(), "{life:?}");
    }
}

#[test]
fn stream_is_resumed_in_its_session_once_for_each_epoch() {
    let mut life = life_with(new_facts());
    assert_eq!(life.apply(E::Resume(0)), Change::Refused, "it has a connection");
    life.apply(suspend());
    assert_eq!(life.apply(E::Resume(0)), Change::Facts);
    life.apply(suspend());
    assert_eq!(life.apply(E::Resume(0)), Change::Refused);
    let fork = E::Fork { acknowledged: 1, marker: 4, is_asleep: false };
    for obstacle in [E::Offer, E::Contest, E::OpenGap, E::Dismiss, fork] {
        let mut life = life.clone();
        life.apply(obstacle);
        assert_eq!(life.apply(E::Resume(1)), Change::Refused, "{life:?}");
    }
    assert_eq!(life.apply(E::Resume(1)), Change::Facts);
}

#[test]
fn stream_is_undisputed_again_when_its_client_has_the_marker() {
    let mut life = life_with(new_facts());
    life.apply(E::Fork { acknowledged: 1, marker: 4, is_asleep: false });
    for (h, epoch) in [(3, None), (4, Some(0))] {
        life.apply(E::Acknowledge(h));
        assert_eq!(life.undisputed_epoch(), epoch);
    }
}

#[test]
fn second_fork_of_a_stream_does_not_end_the_first() {
    for (acknowledged, common) in [(1, 1), (2, 3)] {
        let mut life = life_with(new_facts());
        life.apply(E::Fork { acknowledged: 1, marker: 2, is_asleep: false });
        life.apply(suspend());
        life.apply(E::Fork { acknowledged, marker: 5, is_asleep: true });
        assert_eq!(life.facts().and_then(|facts| facts.fork), Some(Fork { common, marker: 5 }));
    }
}

#[test]
fn stream_awaits_no_merge_that_has_come_before_its_demand() {
    let mut life = life_with(new_facts());
    let merged = Instant::now();
    let now = merged + Duration::from_secs(2);
    life.apply(E::Merge(merged));
    for (seconds, awaited) in [(3, None), (1, Some(now))] {
        life.apply(E::DemandMerge(now, Duration::from_secs(seconds)));
        assert_eq!(life.awaited_merge(), awaited);
    }
}

#[test]
fn stream_keeps_the_mark_of_a_merge_unless_its_node_may_still_have_the_queue() {
    let mut life = life_with(adopted(new_facts(), true));
    assert_eq!(life.apply(E::Merge(Instant::now())), Change::Facts);
    life.apply(E::DemandMerge(Instant::now() + Duration::from_secs(1), Duration::ZERO));
    let marks = [false, true].map(|is_silent| adopted(facts_of(&life), is_silent).has_merged());
    assert_eq!(marks, [true, false]);
}

#[test]
fn stream_awaits_the_round_for_its_latest_separation() {
    let mut life = StreamLife::default();
    let first = Instant::now();
    let second = first + Duration::from_secs(2);
    life.apply(E::AwaitRound(first));
    life.apply(E::AwaitRound(second));
    let changes = [first, second, second].map(|begin| life.apply(E::EndRound(begin)));
    assert_eq!(changes, [Change::Refused, Change::Local, Change::Refused]);
}

#[test]
fn stream_of_an_ended_session_expects_no_missed_messages_but_keeps_its_hold() {
    let mut life = StreamLife::default();
    let now = Instant::now();
    life.apply(E::AwaitRound(now));
    assert!(life.expects_missed_messages());
    assert_eq!(life.apply(E::Release), Change::Local);
    assert!(!life.expects_missed_messages());
    assert_eq!(life.awaited_round(), Some(now));
}

#[test]
fn stream_shows_a_wait_for_its_queue_that_has_begun_and_ended_since_a_mark() {
    let now = Instant::now();
    let demand = E::DemandMerge(now, Duration::ZERO);
    for (begin, end) in [
        (demand.clone(), E::Merge(now)),
        (demand, E::ForgoMerge),
        (E::Inherit(now), E::EndInheritance),
    ] {
        let mut life = life_with(new_facts());
        let mark = life.whole_queue_mark().expect("it waits for nothing");
        life.apply(E::Leave);
        assert_eq!(life.whole_queue_mark(), Some(mark));
        life.apply(begin);
        assert_eq!(life.whole_queue_mark(), None);
        life.apply(end);
        assert_ne!(life.whole_queue_mark().expect("the wait has ended"), mark);
    }
}

#[test]
fn stream_copy_is_confirmed_only_when_complete_and_stays_ended() {
    use CopyPhase::{Begun, Complete, Confirmed, Ended, Missing};
    let mut phase = Missing;
    let steps = [Complete, Begun, Confirmed, Complete, Confirmed, Complete, Begun, Ended, Begun];
    let taken = steps.into_iter().filter(|next| phase.advance(*next));
    assert_eq!(Vec::from_iter(taken), [Begun, Complete, Confirmed, Begun, Ended]);
}

#[test]
fn stream_of_a_silent_node_is_adopted_with_an_exact_count() {
    for (is_silent, expected) in [(true, None), (false, Some(2))] {
        let suspension = adopted(new_facts(), is_silent).suspension().expect("no connection");
        assert_eq!(suspension.received_count(1, 4), expected);
    }
    let twice = adopted(adopted(new_facts(), true), false);
    assert!(twice.adoption().is_some_and(|from| from.is_silent), "the first node may come back");
}

#[test]
fn stream_facts_have_the_fields_of_release_0_2() {
    let mut life = life_with(new_facts());
    life.apply(suspend());
    for facts in [new_facts().resumed(), facts_of(&life), adopted(new_facts(), true)] {
        let counts = ("id", 7_u64, facts.epoch, 0_u32, None::<u32>, false, facts.may_repeat);
        let fields = (counts, facts.suspension(), facts.adoption(), None::<Fork>);
        let released = postcard::to_vec(&fields).expect("plain fields");
        let decoded: StreamFacts = postcard::from_bytes(&released).expect("readable");
        for facts in [facts, decoded] {
            assert_eq!(postcard::to_vec(&facts).as_ref(), Ok(&released));
        }
    }
}

proptest! {
    #[test]
    fn stream_reports_each_change_for_the_backup_node(events in events()) {
        let mut life = StreamLife::default();
        for event in events {
            let before = life.clone();
            match life.apply(event) {
                Change::Refused => prop_assert_eq!(&life, &before),
                Change::Local => prop_assert_eq!(life.facts(), before.facts()),
                Change::Facts => prop_assert!(life.facts().is_some()),
            }
        }
    }

    #[test]
    fn stream_never_returns_to_a_session_that_has_lost_it(events in events()) {
        let mut life = life_with(new_facts());
        for event in events {
            let before = life.clone();
            let is_handover = matches!(event, E::HandOver(_));
            let change = life.apply(event);
            prop_assert!(before.role.has_stream() || !life.role.has_stream());
            if before.role.successor().is_some() {
                prop_assert!(life.has_gap() && (!is_handover || change == Change::Refused));
            }
            // Once a session leaves the role `Owner`, another session might take the stream with the counts
            // that it was told. So the first session is never `Owner` again, and is never resumed.
            if before.role != Role::Owner {
                prop_assert_ne!(life.role, Role::Owner);
                prop_assert_eq!(facts_of(&life).epoch, facts_of(&before).epoch);
            }
        }
    }

    #[test]
    fn stream_belongs_to_its_owner_until_the_client_resumes_an_adoption(
        before in events(),
        at_owner in events(),
        at_backup in events(),
        is_silent: bool,
    ) {
        let run = |mut life: StreamLife, events: Vec<StreamEvent>| {
            for event in events {
                life.apply(event);
            }
            life
        };
        let copied = run(life_with(new_facts()), before);
        let stand_in = facts_of(&run(life_with(adopted(facts_of(&copied), is_silent)), at_backup));
        let owner = facts_of(&run(copied, at_owner));
        prop_assert!(owner.rank() > stand_in.rank());
        if owner.epoch == stand_in.epoch {
            prop_assert!(stand_in.resumed().rank() > owner.rank());
        }
    }
}
