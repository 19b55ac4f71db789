//! What faults cost the devices: new logins and lost connections, and which of them are allowed.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::deliveries::MEETING_TIME_MAX;
use super::history::{
    DeviceHistory, Doubt, History, Interruption, PastFault, Setback, SetbackKind, Stay,
};
use super::schedule::Fault;
use super::timeline::time_of_log_line;

/// A node logs these words when it gives up a stream whose counts it cannot know.
const DOUBT: &str = "count is in doubt";

/// How long a successor waits for the queue of a lost predecessor, as in `router/adoption/absence.rs`.
const MERGE_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a handover can go on after `<resumed/>`, if the links have no delay. Unmeasured default.
const HANDOVER_REST_MAX: Duration = Duration::from_millis(5);

/// How many link delays add to [`HANDOVER_REST_MAX`]. Measured with 40 ms: more than 3, and fewer than 8.
const HANDOVER_REST_HOPS: u32 = 8;

/// The new sessions of a run, apart from the first of each device. Each is counted once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Logins {
    /// The former stream had been only at nodes without a fault.
    healthy: usize,
    /// A struck node had the former stream, or was asked for it.
    struck: usize,
    /// A node has given up the former stream because a count was in doubt.
    in_doubt: usize,
}

impl Logins {
    pub fn of(history: &History) -> Self {
        let mut logins = Self::default();
        for device in &history.devices {
            for login in device.setbacks.iter().filter(|it| it.kind == SetbackKind::Login) {
                if is_in_doubt(history, device, login) {
                    logins.in_doubt += 1;
                } else if faults_met(history, login).is_empty() {
                    logins.healthy += 1;
                } else {
                    logins.struck += 1;
                }
            }
        }
        logins
    }

    pub fn without_doubt(self) -> usize {
        self.healthy + self.struck
    }
}

impl Display for Logins {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { healthy, struck, in_doubt } = self;
        write!(out, "logins: {healthy} healthy, {struck} struck, {in_doubt} in doubt")
    }
}

/// The doubt that a line of a node's log reports.
pub fn doubt_in(line: &str) -> Option<Doubt> {
    let (_, fields) = line.split_once(DOUBT)?;
    let mut fields = fields.split(' ');
    let jid =
        fields.find_map(|field| field.strip_prefix("jid=").or(field.strip_prefix("account=")))?;
    Some(Doubt { jid: jid.to_owned(), at: time_of_log_line(line)? })
}

/// When a node has first logged a doubt about the stream, since its device last got it.
fn first_doubt(history: &History, device: &DeviceHistory, setback: &Setback) -> Option<SystemTime> {
    let last = setback.stays.iter().find(|stay| stay.until.is_none())?;
    let jid = device.jid();
    let is_about_it = |doubt: &&Doubt| {
        (last.since..=setback.at).contains(&doubt.at)
            && (doubt.jid == jid || jid.split('/').next() == Some(&doubt.jid))
    };
    history.doubts.iter().filter(is_about_it).map(|doubt| doubt.at).min()
}

fn is_in_doubt(history: &History, device: &DeviceHistory, setback: &Setback) -> bool {
    first_doubt(history, device, setback).is_some()
}

/// Whether `interruption` is the end of a stream whose count was in doubt. It must lie between the doubt and
/// the time by which the other devices have heard of the new login.
pub fn follows_doubt(history: &History, interruption: &Interruption) -> bool {
    let Some(device) = history.devices.iter().find(|it| it.jid() == interruption.jid) else {
        return false;
    };
    device.setbacks.iter().filter(|it| it.kind == SetbackKind::Login).any(|login| {
        first_doubt(history, device, login)
            .is_some_and(|doubt| (doubt..=login.at + MEETING_TIME_MAX).contains(&interruption.at))
    })
}

/// Where the stream has been since the cluster last had recovered from all faults.
fn recent_stays<'a>(history: &History, setback: &'a Setback) -> impl Iterator<Item = &'a Stay> {
    let onset = history.onsets.iter().rfind(|onset| onset.is_alone && onset.at <= setback.at);
    let since = onset.map_or(UNIX_EPOCH, |onset| onset.at);
    setback.stays.iter().filter(move |stay| stay.until.is_none_or(|until| until >= since))
}

/// The faults that have struck a node while it had the stream, or was asked for it.
fn faults_met<'a>(history: &'a History, setback: &Setback) -> Vec<&'a PastFault> {
    let is_met = |past: &&PastFault| {
        recent_stays(history, setback).any(|stay| {
            past.nodes.contains(&stay.node)
                && past.time.start <= stay.until.unwrap_or(setback.at)
                && stay.since < past.time.end + MEETING_TIME_MAX
        })
    };
    history.faults.iter().filter(is_met).collect()
}

/// Whether the struck node cannot serve its clients.
fn takes_node_away(fault: Fault) -> bool {
    use Fault::{
        Drain, Freeze, KillAll, KillRestart, PowerLoss, PowerLossAll, ReplaceIsolated,
        ReplaceNodes, StopRestart,
    };
    matches!(
        fault,
        Drain
            | Freeze
            | KillAll
            | KillRestart
            | PowerLoss
            | PowerLossAll
            | ReplaceIsolated
            | ReplaceNodes
            | StopRestart
    )
}

/// Whether the stream had just left a node when that node was lost, and another fault struck at about the
/// same time. The successor may then wait in vain for its predecessor's queue, and end the stream. By that
/// time the nodes may agree again, so the next fault may have begun as a single one.
fn follows_broken_handover(history: &History, setback: &Setback) -> bool {
    history.faults.iter().filter(|past| takes_node_away(past.fault)).any(|past| {
        let start = past.time.start;
        let around = start - MEETING_TIME_MAX..start + MEETING_TIME_MAX;
        let has_just_left = |stay: &Stay| {
            past.nodes.contains(&stay.node) && stay.until.is_some_and(|at| around.contains(&at))
        };
        (start..around.end + MERGE_TIME_MAX).contains(&setback.at)
            && setback.stays.iter().any(has_just_left)
            && history.onsets.iter().any(|onset| !onset.is_alone && around.contains(&onset.at))
    })
}

/// Whether the stream was still moving to a node when that node was cut off. A stay ends with `<resumed/>`,
/// but the handover ends later. The successor then waits in vain for a merge, and ends the stream.
fn follows_cut_during_handover(history: &History, setback: &Setback) -> bool {
    let rest = HANDOVER_REST_MAX + history.link_delay * HANDOVER_REST_HOPS;
    faults_met(history, setback).into_iter().any(|past| {
        let start = past.time.start;
        let wait_end = start + MERGE_TIME_MAX;
        let has_just_left = |stay: &Stay| {
            !past.nodes.contains(&stay.node)
                && stay.until.is_some_and(|at| (start - rest..=start).contains(&at))
        };
        matches!(past.fault, Fault::Isolate | Fault::Split)
            && past.time.end > wait_end
            && (wait_end..wait_end + MEETING_TIME_MAX * 2).contains(&setback.at)
            && setback.stays.iter().any(has_just_left)
    })
}

/// Whether a setback is allowed: a second fault has begun before the cluster recovered, or the device has
/// lost its node, or it has moved to or from a struck one.
fn is_allowed(history: &History, setback: &Setback) -> bool {
    let onset = history.onsets.iter().rfind(|onset| onset.at <= setback.at);
    let nodes = BTreeSet::from_iter(recent_stays(history, setback).map(|stay| stay.node));
    onset.is_some_and(|onset| !onset.is_alone)
        || follows_broken_handover(history, setback)
        || follows_cut_during_handover(history, setback)
        || faults_met(history, setback)
            .iter()
            .any(|past| nodes.len() > 1 || takes_node_away(past.fault))
}

/// The setbacks that the rule "one fault goes unnoticed" forbids. A count in doubt stands above that rule.
pub fn needless_setbacks(history: &History) -> Vec<String> {
    let mut found = Vec::new();
    for device in &history.devices {
        for setback in &device.setbacks {
            if is_allowed(history, setback) || is_in_doubt(history, device, setback) {
                continue;
            }
            let what = match setback.kind {
                SetbackKind::Disconnection => "has lost its connection",
                SetbackKind::Login => "has logged in again",
            };
            found.push(format!("{} {what}", device.jid()));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::history::Onset;
    use super::*;

    fn time(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn stay(node: u8, since: u64, until: Option<u64>) -> Stay {
        Stay { node: [10, 0, 0, node].into(), since: time(since), until: until.map(time) }
    }

    /// Node 1 has `fault` from second 10 to 14. A device logs in again in second 20.
    fn history(fault: Fault, stays: &[Stay]) -> History {
        let login = Setback { kind: SetbackKind::Login, at: time(20), stays: stays.to_vec() };
        let device =
            DeviceHistory { user: "a".into(), setbacks: vec![login], ..DeviceHistory::default() };
        let nodes = vec![stay(1, 0, None).node];
        History {
            devices: vec![device],
            faults: vec![PastFault { fault, nodes, time: time(10)..time(14) }],
            onsets: vec![Onset { at: time(10), is_alone: true }],
            ..History::default()
        }
    }

    #[test]
    fn one_fault_may_end_a_stream_only_if_its_node_is_away_or_it_moves() {
        let healthy = Logins { healthy: 1, ..Logins::default() };
        let struck = Logins { struck: 1, ..Logins::default() };
        let cases = [
            (Fault::Freeze, vec![stay(1, 0, None)], struck, 0),
            (Fault::Freeze, vec![stay(2, 0, None)], healthy, 1),
            (Fault::Freeze, vec![stay(1, 0, Some(9)), stay(2, 9, None)], healthy, 1),
            (Fault::Freeze, vec![stay(2, 0, Some(18)), stay(1, 18, None)], healthy, 1),
            (Fault::Isolate, vec![stay(1, 0, None)], struck, 1),
            (Fault::Isolate, vec![stay(2, 0, Some(12)), stay(1, 12, None)], struck, 0),
            (Fault::Isolate, vec![stay(2, 0, Some(12)), stay(3, 12, None)], healthy, 1),
        ];
        for (fault, stays, logins, violations) in cases {
            let history = history(fault, &stays);
            assert_eq!(Logins::of(&history), logins, "{fault:?} {stays:?}");
            assert_eq!(needless_setbacks(&history).len(), violations, "{fault:?} {stays:?}");
        }
    }

    #[test]
    fn second_fault_allows_a_login_only_from_its_onset_to_the_recovery() {
        let onset = |at, is_alone| Onset { at: time(at), is_alone };
        for (onsets, violations) in [
            (vec![onset(12, false)], 0),
            (vec![onset(21, false)], 1),
            (vec![onset(12, false), onset(19, true)], 1),
        ] {
            let mut history = history(Fault::Freeze, &[stay(2, 0, None)]);
            history.onsets.extend(onsets);
            assert_eq!(needless_setbacks(&history).len(), violations, "{:?}", history.onsets);
        }
    }

    #[test]
    fn two_faults_in_a_handover_allow_a_login_until_the_wait_for_the_merge_has_ended() {
        for (left, is_alone, login, violations) in
            [(10, false, 15, 0), (10, true, 15, 1), (8, false, 15, 1), (10, false, 17, 1)]
        {
            let stays = [stay(1, 0, Some(left)), stay(2, left, None)];
            let mut history = history(Fault::KillRestart, &stays);
            history.devices[0].setbacks[0].at = time(login);
            history.onsets.push(Onset { at: time(11), is_alone });
            history.onsets.push(Onset { at: time(14), is_alone: true });
            assert_eq!(needless_setbacks(&history).len(), violations, "{left} {is_alone} {login}");
        }
    }

    #[test]
    fn long_cut_allows_a_login_if_the_stream_was_still_moving_to_that_node() {
        for (from, to, left, end, login, violations) in [
            (2, 1, 9, 20, 16, 0),
            (2, 1, 8, 20, 16, 1),
            (1, 2, 9, 20, 16, 1),
            (2, 1, 9, 14, 16, 1),
            (2, 1, 9, 20, 14, 1),
            (2, 1, 9, 20, 19, 1),
        ] {
            let stays = [stay(from, 0, Some(left)), stay(to, left, None)];
            let mut history = history(Fault::Isolate, &stays);
            history.link_delay = Duration::from_millis(125);
            history.faults[0].time.end = time(end);
            history.devices[0].setbacks[0].at = time(login);
            assert_eq!(needless_setbacks(&history).len(), violations, "{to} {left} {end} {login}");
        }
    }

    #[test]
    fn login_is_in_doubt_only_if_a_node_has_logged_that_for_its_last_connection() {
        for (second, field, in_doubt) in [
            (19, "jid=a@localhost/laptop", 1),
            (19, "account=a@localhost", 1),
            (19, "jid=a@localhost/phone", 0),
            (11, "jid=a@localhost/laptop", 0),
            (21, "jid=a@localhost/laptop", 0),
        ] {
            let mut history = history(Fault::Isolate, &[stay(1, 0, Some(12)), stay(1, 12, None)]);
            let line = format!("1970-01-01T00:00:{second}.000Z INFO its {DOUBT} {field} session=1");
            history.doubts.extend(doubt_in(&line));
            assert_eq!(Logins::of(&history).in_doubt, in_doubt, "{line}");
            assert_eq!(needless_setbacks(&history).len(), 1 - in_doubt, "{line}");
        }
    }

    #[test]
    fn doubt_excuses_only_the_end_of_its_own_stream() {
        let laptop = "a@localhost/laptop";
        let mut history = history(Fault::Isolate, &[stay(1, 0, None)]);
        let interruption =
            |jid: &str, at| Interruption { jid: jid.into(), at: time(at), what: String::new() };
        assert!(!follows_doubt(&history, &interruption(laptop, 20)));
        history.doubts.push(Doubt { jid: laptop.into(), at: time(19) });
        for (jid, at, is_excused) in [
            (laptop, 18, false),
            (laptop, 19, true),
            (laptop, 21, true),
            (laptop, 22, false),
            ("b@localhost/laptop", 20, false),
        ] {
            assert_eq!(follows_doubt(&history, &interruption(jid, at)), is_excused, "{jid} {at}");
        }
    }
}
