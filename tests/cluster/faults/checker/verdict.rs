//! The invariants, as functions of a history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use jabiru::router::archive::id::ArchiveId;

use super::absences::{repeated_departures, unreported_absences};
use super::deliveries::{misdelivered, overtaken, repeated, wrongly_shown};
use super::history::{DeviceHistory, DeviceKind, ErrandHistory, History, Publication, ROOM, Seen};
use super::logins::{follows_doubt, needless_setbacks};
use super::schedule::Fault;

/// Number of messages that a room sends to a newcomer.
const HISTORY_MAX: usize = 50;

/// Time after which all nodes must know that a session is available.
const SPREAD_TIME: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// An acknowledged message is in the archives of its sender and its recipient, or of its room.
    Stored,
    /// An acknowledged message to an absent account is delivered once, though its sender has left.
    Offline,
    /// An account, a block, a room or an affiliation is as its last confirmed change, or a later
    /// one, has left it.
    Changes,
    /// A message has one id in the archive of an account, unless its client has sent it again. No
    /// id that a client has seen is void.
    StableIds,
    /// Catching up after an id misses nothing.
    CatchUp,
    /// An archive has each message once. It has those of a session in their order, and the
    /// acknowledged ones of a device also across its sessions.
    Order,
    /// The history of the room is the end of its archive.
    History,
    /// No file has text that was removed, retracted or purged, or is far beyond its archive's limit.
    Erased,
    /// Every node serves a confirmed file; all or none serve an unconfirmed one.
    Files,
    /// Every device has every acknowledged message of its account.
    Devices,
    /// Every device has every acknowledged message of the room.
    Rooms,
    /// Every device has the roster, and that has every confirmed contact.
    Roster,
    /// Every device knows the status of its contacts.
    Presence,
    /// Every stream resumes, no contact becomes unavailable, and nobody enters the room again. The only
    /// exception is a stream whose count is in doubt.
    Seamless,
    /// Every device lists all devices as the occupants of the room.
    Occupants,
    /// A confirmed item is in its node.
    Items,
    /// A session is notified of every confirmed item that was published while it was available.
    Events,
    /// A device shows each acknowledged message once, and in its sender's order.
    Shown,
    /// A session gets the messages from one session to one address in their order, unless the earlier
    /// one is out of reach.
    Arrival,
    /// A session gets no message twice, unless its node was lost just as it had written it.
    Once,
    /// Every node knows exactly one session of each device.
    Sessions,
    /// An acknowledged message to the room is in its archive, unless its sender has got an error.
    /// `Stored` covers those that a device has seen.
    Posted,
    /// No `<a/>`, `<resumed/>` or `<failed/>` tells a device a lower count than it knows.
    Counts,
    /// While there is only one fault, a device keeps its connection and its stream, unless its node
    /// is taken away or it moves to or from a struck node.
    Connected,
    /// A chatter gets only messages to its account.
    Addressed,
    /// A chatter never sees a contact become unavailable twice in a row.
    Departures,
    /// A chatter sees each long absence of a contact, once.
    Absences,
    /// No node gives up another one that runs and that it can reach.
    Members,
}

#[derive(Debug, Clone)]
pub struct Violation {
    pub invariant: Invariant,
    pub text: String,
}

/// Returns the violations of `invariants`, and always the losses of what was confirmed.
pub fn judge(history: &History, invariants: &[Invariant]) -> Vec<Violation> {
    let losses = [Invariant::Stored, Invariant::Offline, Invariant::Changes];
    judge_only(history, &[invariants, &losses].concat())
}

/// Returns the violations of `invariants` alone, for a history that lacks the archives.
pub fn judge_only(history: &History, invariants: &[Invariant]) -> Vec<Violation> {
    let all: BTreeSet<Invariant> = invariants.iter().copied().collect();
    let check = |invariant| {
        let texts = match invariant {
            Invariant::Stored => unstored(history),
            Invariant::Offline => undelivered(&history.errands),
            Invariant::Changes => undone_changes(&history.errands),
            Invariant::StableIds => unstable_ids(history),
            Invariant::CatchUp => incomplete_catch_ups(history),
            Invariant::Order => disorder(history),
            Invariant::History => wrong_history(history),
            Invariant::Erased => history.remains.clone(),
            Invariant::Files => lost_files(history),
            Invariant::Devices => {
                missed(history, |device, archive| is_online(device) && archive != ROOM)
            }
            Invariant::Rooms => {
                missed(history, |device, archive| is_online(device) && archive == ROOM)
            }
            Invariant::Roster => wrong_rosters(history),
            Invariant::Presence => wrong_statuses(history),
            Invariant::Seamless => interruptions(history),
            Invariant::Occupants => wrong_occupants(history),
            Invariant::Items => lost_items(history),
            Invariant::Events => missed_events(history),
            Invariant::Shown => wrongly_shown(history),
            Invariant::Arrival => overtaken(history),
            Invariant::Once => repeated(history),
            Invariant::Sessions => wrong_sessions(history),
            Invariant::Posted => vanished_posts(history),
            Invariant::Counts => lower_counts(history),
            Invariant::Connected => needless_setbacks(history),
            Invariant::Addressed => misdelivered(history),
            Invariant::Departures => repeated_departures(history),
            Invariant::Absences => unreported_absences(history),
            Invariant::Members => history.evictions.clone(),
        };
        texts.into_iter().map(move |text| Violation { invariant, text })
    };
    all.into_iter().flat_map(check).collect()
}

fn is_online(device: &DeviceHistory) -> bool {
    device.kind != DeviceKind::Reader
}

fn seen_texts(history: &History) -> BTreeSet<&str> {
    let seen = history.devices.iter().flat_map(|device| &device.seen);
    seen.map(|seen| seen.text.as_str()).collect()
}

/// The archive and the text of each message that must not be lost.
fn promised(history: &History) -> Vec<(&str, &str)> {
    let seen = seen_texts(history);
    let mut promised = Vec::new();
    for (device, sent) in
        history.sent().filter(|(_, sent)| sent.is_acknowledged && !sent.is_refused)
    {
        let text = sent.text.as_str();
        if sent.to != ROOM {
            promised.extend([(device.user.as_str(), text), (sent.to.as_str(), text)]);
        } else if seen.contains(text) {
            // `vanished_posts` judges the others
            promised.push((ROOM, text));
        }
    }
    promised
}

fn keys<'a>(seen: impl IntoIterator<Item = &'a Seen>) -> BTreeSet<(&'a str, &'a str)> {
    seen.into_iter().map(|seen| (seen.archive.as_str(), seen.text.as_str())).collect()
}

fn unstored(history: &History) -> Vec<String> {
    let stored = keys(history.archives.values().flatten());
    let offline = history.errands.accepted().map(|sent| (sent.to.as_str(), sent.text.as_str()));
    let lost =
        promised(history).into_iter().chain(offline).filter(|message| !stored.contains(message));
    lost.map(|(archive, text)| format!("the archive of {archive} lacks {text}")).collect()
}

fn vanished_posts(history: &History) -> Vec<String> {
    let seen = seen_texts(history);
    let stored = keys(history.archives.get(ROOM).into_iter().flatten());
    let accepted = history.sent().map(|(_, sent)| sent);
    let accepted =
        accepted.filter(|sent| sent.to == ROOM && sent.is_acknowledged && !sent.is_refused);
    let texts = accepted.map(|sent| sent.text.as_str());
    let lost = texts.filter(|text| !seen.contains(text) && !stored.contains(&(ROOM, text)));
    lost.map(|text| format!("the room has neither archived nor refused {text}")).collect()
}

fn undelivered(errands: &ErrandHistory) -> Vec<String> {
    let Some(delivered) = &errands.delivered else { return Vec::new() };
    let wrong = errands.accepted().filter_map(|sent| {
        let count = delivered.iter().filter(|text| **text == sent.text).count();
        (count != 1).then(|| format!("{} got {} {count} times", sent.to, sent.text))
    });
    wrong.collect()
}

fn undone_changes(errands: &ErrandHistory) -> Vec<String> {
    let mut allowed = BTreeMap::new();
    for change in &errands.changes {
        if change.is_confirmed {
            allowed.insert(change.subject, vec![change.state]);
        } else if let Some(states) = allowed.get_mut(&change.subject) {
            states.push(change.state);
        }
    }
    let wrong = allowed.into_iter().filter_map(|(subject, states)| {
        let state = errands.states[&subject];
        (!states.contains(&state)).then(|| format!("{subject:?} is {state:?}, not {states:?}"))
    });
    wrong.collect()
}

/// The archive and the text of each message that clients know by more than one id, with these ids.
pub fn messages_with_two_ids(history: &History) -> BTreeMap<(&str, &str), BTreeSet<&str>> {
    let mut ids = BTreeMap::<_, BTreeSet<&str>>::new();
    let seen = history.devices.iter().flat_map(|device| &device.seen);
    for seen in seen.chain(history.archives.values().flatten()) {
        ids.entry((seen.archive.as_str(), seen.text.as_str()))
            .or_default()
            .extend(seen.id.as_deref());
    }
    ids.retain(|_, ids| ids.len() > 1);
    ids
}

/// Whether an id was given while a replaced process was still running. The other nodes cannot know of that
/// process, so they call its ids unknown until it is back. The device then reads its archive anew.
fn is_from_a_replacement(history: &History, id: &str) -> bool {
    let Ok(id) = id.parse::<ArchiveId>() else { return false };
    let given = UNIX_EPOCH + Duration::from_micros(id.micros);
    history
        .faults
        .iter()
        .any(|past| past.fault == Fault::ReplaceIsolated && past.time.contains(&given))
}

fn unstable_ids(history: &History) -> Vec<String> {
    let is_resent =
        |text: &str| history.sent().any(|(_, sent)| sent.is_resent && sent.text == text);
    let changed = messages_with_two_ids(history).into_iter();
    let changed = changed.filter(|((archive, text), _)| *archive != ROOM && !is_resent(text));
    let mut found: Vec<String> =
        changed.map(|(message, ids)| format!("{message:?} has the ids {ids:?}")).collect();
    for device in &history.devices {
        let void = device.void_ids.iter().filter(|id| !is_from_a_replacement(history, id));
        found.extend(void.map(|id| format!("{id} was void for {}", device.jid())));
    }
    let refused = history.probes.iter().filter(|probe| probe.texts.is_none());
    found.extend(refused.map(|probe| format!("{:?} is void", probe.after)));
    found
}

fn missed(history: &History, is_meant: impl Fn(&DeviceHistory, &str) -> bool) -> Vec<String> {
    let (promised, mut found) = (promised(history), Vec::new());
    for device in &history.devices {
        let seen = keys(&device.seen);
        let to_others = device.sent.iter().filter(|sent| sent.to != device.user);
        let own: BTreeSet<&str> = to_others.map(|sent| sent.text.as_str()).collect();
        for (archive, text) in promised.iter().copied() {
            let is_due = (archive == ROOM || archive == device.user) && is_meant(device, archive);
            if is_due && !seen.contains(&(archive, text)) && !own.contains(text) {
                found.push(format!("{} lacks {text} of {archive}", device.jid()));
            }
        }
    }
    found
}

pub fn incomplete_catch_ups(history: &History) -> Vec<String> {
    let mut found = missed(history, |device, _| !is_online(device));
    for (probe, texts) in
        history.probes.iter().filter_map(|probe| Some((probe, probe.texts.as_ref()?)))
    {
        let archive = history.archives.get(&probe.after.archive).into_iter().flatten();
        let mut later = archive.skip_while(|seen| seen.id != probe.after.id).skip(1);
        let lacking = later.find(|seen| !texts.contains(&seen.text));
        found.extend(lacking.map(|seen| format!("{} is not after {:?}", seen.text, probe.after)));
    }
    found
}

fn disorder(history: &History) -> Vec<String> {
    let numbered = history.sent().enumerate();
    let sent: BTreeMap<&str, _> = numbered
        .map(|(number, (device, sent))| (sent.text.as_str(), (device.jid(), sent, number)))
        .collect();
    let mut found = Vec::new();
    for (name, archive) in &history.archives {
        let (mut latest, mut all) = (BTreeMap::new(), BTreeSet::new());
        for text in archive.iter().map(|seen| seen.text.as_str()) {
            if !all.insert(text) {
                found.push(format!("the archive of {name} has {text} twice"));
                continue;
            }
            let Some((device, sent, number)) = sent.get(text) else { continue };
            // `None` stands for all sessions
            let orders =
                sent.is_acknowledged.then_some(None).into_iter().chain([Some(sent.session)]);
            let before = orders.filter_map(|order| latest.insert((device, order), (*number, text)));
            let later = before.filter(|(last, _)| last > number).max();
            found.extend(
                later.map(|(_, later)| format!("the archive of {name} has {text} after {later}")),
            );
        }
    }
    found
}

fn wrong_history(history: &History) -> Vec<String> {
    let archive = history.archives.get(ROOM).map_or(&[][..], Vec::as_slice);
    let end = &archive[archive.len().saturating_sub(HISTORY_MAX)..];
    let texts = |all: &[Seen]| all.iter().map(|seen| seen.text.clone()).collect::<Vec<_>>();
    let (end, past) = (texts(end), texts(&history.room_history));
    Vec::from_iter(
        (end != past).then(|| format!("the history is {past:?}, the archive ends {end:?}")),
    )
}

fn lost_files(history: &History) -> Vec<String> {
    let lost = history.uploads.iter().filter(|upload| {
        upload.served.contains(&false) && (upload.is_confirmed || upload.served.contains(&true))
    });
    lost.map(|upload| format!("{upload:?}")).collect()
}

fn wrong_rosters(history: &History) -> Vec<String> {
    let mut found = Vec::new();
    for device in history.devices.iter().filter(|device| is_online(device)) {
        let roster = history.rosters.get(&device.user).cloned().unwrap_or_default();
        let wrong = roster.symmetric_difference(&device.roster);
        let lost = device.added.difference(&roster);
        found.extend(lost.map(|contact| format!("the roster of {} lacks {contact}", device.user)));
        found.extend(
            wrong.map(|contact| format!("{} and the server differ in {contact}", device.jid())),
        );
    }
    found
}

fn wrong_statuses(history: &History) -> Vec<String> {
    let online = || history.devices.iter().filter(|device| is_online(device));
    let pairs = online().flat_map(|one| online().map(move |other| (one, other)));
    let wrong =
        pairs.filter(|(one, other)| one.has_contact(&other.user)).filter_map(|(one, other)| {
            let (known, jid) = (one.statuses.get(&other.jid()), other.jid());
            let text = format!("{} has {known:?} for {jid}, not {}", one.jid(), other.status);
            (known != Some(&other.status)).then_some(text)
        });
    wrong.collect()
}

fn interruptions(history: &History) -> Vec<String> {
    let of = |device: &DeviceHistory| {
        let needless = device.interruptions.iter().filter(|one| !follows_doubt(history, one));
        Vec::from_iter(needless.map(|one| format!("{}: {}", device.jid(), one.what)))
    };
    history.devices.iter().filter(|device| is_online(device)).flat_map(of).collect()
}

fn lower_counts(history: &History) -> Vec<String> {
    let of = |device: &DeviceHistory| {
        Vec::from_iter(device.lower_counts.iter().map(|what| format!("{}: {what}", device.jid())))
    };
    history.devices.iter().flat_map(of).collect()
}

fn wrong_occupants(history: &History) -> Vec<String> {
    let online = || history.devices.iter().filter(|device| is_online(device));
    let all: BTreeSet<String> = online().map(DeviceHistory::nickname).collect();
    let mut found = Vec::new();
    for device in online() {
        let jid = device.jid();
        found.extend(
            all.difference(&device.occupants).map(|nick| format!("{jid} does not list {nick}")),
        );
        found.extend(
            device.occupants.difference(&all).map(|nick| format!("{jid} still lists {nick}")),
        );
    }
    found
}

fn confirmed_items(history: &History) -> impl Iterator<Item = &Publication> {
    history.devices.iter().flat_map(|device| &device.published).filter(|item| item.is_confirmed)
}

fn lost_items(history: &History) -> Vec<String> {
    let lost = confirmed_items(history).filter(|item| !history.items.contains(&item.id));
    lost.map(|item| format!("the node lacks {}", item.id)).collect()
}

fn missed_events(history: &History) -> Vec<String> {
    let mut found = Vec::new();
    for device in &history.devices {
        let Some(since) = device.available_since else { continue };
        let due = confirmed_items(history).filter(|item| item.sent_at >= since + SPREAD_TIME);
        let missed = due.filter(|item| !device.events.contains(&item.id));
        found
            .extend(missed.map(|item| format!("{} was not notified of {}", device.jid(), item.id)));
    }
    found
}

fn wrong_sessions(history: &History) -> Vec<String> {
    let mut found = Vec::new();
    for (node, sessions) in &history.sessions {
        for jid in history.devices.iter().map(DeviceHistory::jid) {
            let count = sessions.iter().filter(|other| **other == jid).count();
            if count != 1 {
                found.push(format!("{node} knows {count} sessions of {jid}"));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::time::{Instant, SystemTime};

    use super::super::history::{
        Change, Interruption, Probe, Sent, Setback, SetbackKind, State, Subject, SubjectKind,
        Upload,
    };
    use super::*;

    /// The laptop of `a` has sent two messages to `b` and two to the room, which has refused one. All is well.
    fn good_history() -> History {
        let seen = |archive: &str, text: &str| Seen {
            archive: archive.into(),
            id: Some(format!("id of {text}")),
            text: text.into(),
        };
        let begin = Instant::now();
        let chat = |archive: &str| vec![seen(archive, "1"), seen(archive, "2")];
        let device = |user: &str, kind, other: &str| DeviceHistory {
            user: user.into(),
            kind,
            seen: [chat(user), vec![seen(ROOM, "3")]].concat(),
            statuses: [(format!("{other}@localhost/laptop"), String::new())].into(),
            occupants: ["a-laptop".into(), "b-laptop".into()].into(),
            events: ["item".into()].into(),
            available_since: Some(begin),
            ..DeviceHistory::default()
        };
        let sent = |(to, text): (&str, &str)| Sent {
            text: text.into(),
            to: to.into(),
            is_acknowledged: true,
            ..Sent::default()
        };
        let subject = Subject { kind: SubjectKind::Account, number: 0 };
        let change = |state, is_confirmed| Change { subject, state, is_confirmed };
        let errands = ErrandHistory {
            sent: vec![sent(("c", "1"))],
            delivered: Some(vec!["1".into()]),
            changes: vec![change(State::First, true), change(State::Second, false)],
            states: [(subject, State::First)].into(),
        };
        let refused = Sent { is_refused: true, ..sent((ROOM, "4")) };
        let mut sent = Vec::from([("b", "1"), ("b", "2"), (ROOM, "3")].map(sent));
        sent.push(refused);
        let item =
            Publication { id: "item".into(), sent_at: begin + SPREAD_TIME, is_confirmed: true };
        let sender =
            DeviceHistory { sent, published: vec![item], ..device("a", DeviceKind::Laptop, "b") };
        let archives =
            [("a", chat("a")), ("b", chat("b")), ("c", chat("c")), (ROOM, vec![seen(ROOM, "3")])];
        History {
            errands,
            devices: vec![
                sender,
                device("b", DeviceKind::Laptop, "a"),
                device("b", DeviceKind::Reader, "a"),
            ],
            archives: archives.map(|(name, all)| (name.to_owned(), all)).into(),
            probes: vec![Probe { after: seen("a", "1"), texts: Some(["2".into()].into()) }],
            room_history: vec![seen(ROOM, "3")],
            uploads: vec![Upload { url: String::new(), is_confirmed: true, served: vec![true; 2] }],
            items: ["item".into()].into(),
            ..History::default()
        }
    }

    #[test]
    fn each_invariant_notices_its_own_defect_and_no_other() {
        type Defect = fn(&mut History);
        let defects: [(Invariant, Defect); 29] = [
            (Invariant::Posted, |all| all.devices[0].sent[3].is_refused = false),
            (Invariant::Counts, |all| all.devices[2].lower_counts.push("<a h='0'/>".into())),
            (Invariant::Connected, |all| {
                let login =
                    Setback { kind: SetbackKind::Login, at: SystemTime::now(), stays: Vec::new() };
                all.devices[2].setbacks.push(login);
            }),
            (Invariant::Occupants, |all| all.devices[0].occupants.clear()),
            (Invariant::Occupants, |all| all.devices[0].occupants.extend(["c".to_owned()])),
            (Invariant::Items, |all| all.items.clear()),
            (Invariant::Members, |all| all.evictions.push("n0 gave up n1".into())),
            (Invariant::Events, |all| all.devices[1].events.clear()),
            (Invariant::Sessions, |all| all.sessions.extend([("n0".into(), Vec::new())])),
            (Invariant::Stored, |all| drop(all.archives.remove("c"))),
            (Invariant::Offline, |all| all.errands.delivered = Some(Vec::new())),
            (Invariant::Offline, |all| all.errands.delivered = Some(vec!["1".into(); 2])),
            (Invariant::Changes, |all| all.errands.changes[1].is_confirmed = true),
            (Invariant::Stored, |all| all.archives.get_mut("b").expect("there").clear()),
            (Invariant::StableIds, |all| all.devices[1].seen[0].id = Some("other".into())),
            (Invariant::StableIds, |all| all.devices[2].void_ids.push("id".into())),
            (Invariant::StableIds, |all| all.probes[0].texts = None),
            (Invariant::CatchUp, |all| all.probes[0].texts = Some(BTreeSet::new())),
            (Invariant::CatchUp, |all| all.devices[2].seen.clear()),
            (Invariant::Order, |all| all.archives.get_mut("b").expect("there").reverse()),
            (Invariant::Order, |all| {
                all.devices[0].sent[0].is_acknowledged = false;
                all.archives.get_mut("b").expect("there").reverse();
            }),
            (Invariant::History, |all| all.room_history.clear()),
            (Invariant::Erased, |all| all.remains.push("a file".into())),
            (Invariant::Files, |all| all.uploads[0].served[1] = false),
            (Invariant::Devices, |all| drop(all.devices[1].seen.remove(0))),
            (Invariant::Rooms, |all| drop(all.devices[1].seen.pop())),
            (Invariant::Roster, |all| all.devices[0].added.extend(["c".to_owned()])),
            (Invariant::Presence, |all| all.devices[0].status = "away".into()),
            (Invariant::Seamless, |all| {
                let (jid, at) = (all.devices[0].jid(), SystemTime::now());
                all.devices[0].interruptions.push(Interruption { jid, at, what: "a login".into() });
            }),
        ];
        let invariants = defects.map(|(invariant, _)| invariant);
        assert!(judge(&good_history(), &invariants).is_empty());
        for (invariant, plant) in defects {
            let mut history = good_history();
            plant(&mut history);
            let broken = judge(&history, &invariants).into_iter().map(|one| one.invariant);
            assert_eq!(BTreeSet::from_iter(broken), [invariant].into());
        }
    }
}
