//! Text tables for the output of commands.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use jabiru_admin::acme_certificates::AcmeCertificateInfo;
use jabiru_admin::certificates::ClusterCertificateFault;
use jabiru_admin::control_protocol::{
    BannedAccount, ComponentInstanceInfo, NodeEvent, NodeInfo, OfflineMessageInfo, RosterContact,
    SessionInfo, UserInfo,
};
use jabiru_admin::gone_nodes::GoneNode;
use jabiru_admin::report::{ClusterStatus, NodeStatus};
use jabiru_util::shell::shell_operand;
use jabiru_util::terminal::single_line;
use jabiru_util::unix_time::{since_1970, system_time};
use jabiru_xmpp::date::utc;

/// Maximum width of a column, in characters. A longer cell is printed in full, but does not widen
/// the other rows.
const COLUMN_WIDTH_MAX: usize = 120;

/// Formats the output of `jabiru status`: a table of all nodes, followed by a summary, all
/// problems, and informational notes.
pub fn status(status: &ClusterStatus) -> String {
    let head = [
        "NODE",
        "STATE",
        "ADDRESS",
        "VERSION",
        "UPTIME",
        "SESSIONS",
        "ROUTES",
        "ROWS",
        "HEARD",
        "ROUND TRIP",
        "LAG",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(status.nodes.iter().map(|node| status_row(node, &status.from)));
    // the column for late changes is shown only if there are any
    if status.nodes.iter().any(|node| node.durable_late > 0) {
        let late = status.nodes.iter().map(|node| node.durable_late.to_string());
        let cells = std::iter::once("LATE".to_owned()).chain(late);
        rows.iter_mut().zip(cells).for_each(|(row, cell)| row.push(cell));
    }
    for gone in &status.gone {
        let cells = [&gone.node, "gone", &gone.address, &gone.version].map(str::to_owned);
        let rest = std::iter::repeat_n("-".to_owned(), head.len() - cells.len());
        rows.push(cells.into_iter().chain(rest).collect());
    }
    let verdict = std::iter::once(status.verdict.clone());
    // the verdict contains the faults without their cures, so each cure follows once
    let cures = status.alarms.iter().filter(|alarm| status.verdict.contains(&alarm.words));
    let cures = cures.filter(|alarm| !alarm.cure.is_empty());
    let cures = cures.map(|alarm| format!("{}: {}", alarm.node, alarm.cure));
    let cures: BTreeSet<String> = cures.collect();
    let certificates = status.certificates.iter().map(certificate_fault);
    let lines = verdict.chain(cures).chain(status.gone.iter().map(gone_node)).chain(certificates);
    let lines = lines.chain(acme_certificates(&status.acme)).chain(notes(status));
    format!("{}\n{}", format_columns(&rows), join_lines(lines))
}

/// Returns one line for each entry of `status.notes`. If `status.alarms` has advice for the
/// operator about a note, the advice is appended to the line.
fn notes(status: &ClusterStatus) -> impl Iterator<Item = String> {
    status.notes.iter().map(|note| {
        let alarm = status.alarms.iter().find(|alarm| alarm.words == *note);
        match alarm.filter(|alarm| !alarm.cure.is_empty()) {
            Some(alarm) => format!("{note}: {}", alarm.cure),
            None => note.clone(),
        }
    })
}

/// What is wrong with a certificate, and on which nodes.
fn certificate_fault(fault: &ClusterCertificateFault) -> String {
    format!("{}: the certificate {}", fault.nodes.join(", "), fault.fault.words)
}

/// Describes the certificates that the cluster obtains by ACME. Each certificate with a fault gets
/// its own line. All others are summarized in one line.
fn acme_certificates(certificates: &[AcmeCertificateInfo]) -> Vec<String> {
    let (fine, others): (Vec<_>, Vec<_>) =
        certificates.iter().partition(|certificate| certificate.is_fine());
    let first = fine.iter().filter_map(|certificate| certificate.ends.as_deref()).min();
    let fine = match (&fine[..], first) {
        ([single], _) => Some(single.describe()),
        (many, Some(first)) => {
            Some(format!("{} certificates (ACME) are valid until {first} or later", many.len()))
        }
        (_, None) => None,
    };
    others.iter().map(|certificate| certificate.describe()).chain(fine).collect()
}

/// Describes a node that belongs to the cluster but is not connected, and says what to do about it.
fn gone_node(gone: &GoneNode) -> String {
    let now = since_1970(SystemTime::now());
    let since =
        gone.since.map(|since| format_duration(now.saturating_sub(Duration::from_millis(since))));
    let name = &gone.node;
    let what = match since {
        Some(since) => format!("{name} has been gone for {since} ({})", gone.how),
        None => format!("{name} is gone"),
    };
    format!(
        "{what}: start it again (`systemctl start jabiru` on its machine), or remove it with `jabiru leave {}`",
        shell_operand(name)
    )
}

fn status_row(node: &NodeStatus, from: &str) -> Vec<String> {
    let number = |number: Option<u64>| number.map_or("-".into(), |number| number.to_string());
    let millis = |number: Option<u64>| number.map_or("-".into(), |number| format!("{number} ms"));
    let here = if node.node == from { "*" } else { "" };
    vec![
        format!("{}{here}", node.node),
        node_state(node),
        node.address.clone(),
        node.version.clone(),
        node.uptime.map_or("-".into(), |seconds| format_duration(Duration::from_secs(seconds))),
        number(node.sessions),
        number(node.routes),
        number(node.durable_rows),
        millis(node.heard),
        node.round_trip.map_or("-".into(), |millis| format!("{millis:.1} ms")),
        number(node.lag),
    ]
}

/// Describes the state of a node. For a draining node, the text also says how many sessions are
/// left, and how much time remains until their clients are told to reconnect.
fn node_state(node: &NodeStatus) -> String {
    match (node.state.as_str(), node.sessions, node.draining_for) {
        ("draining", Some(left), Some(seconds)) => {
            format!(
                "draining, {left} left, {} to go",
                format_duration(Duration::from_secs(seconds))
            )
        }
        ("draining", Some(left), None) => format!("draining, {left} left"),
        (word, ..) => word.to_owned(),
    }
}

/// Formats client sessions as a table. `sessions` holds the ones to show. `count` is the total
/// number of sessions, which may be larger.
pub fn sessions(sessions: &[SessionInfo], count: usize) -> String {
    let mut rows =
        vec![["JID", "NODE", "ADDRESS", "PRIORITY", "SINCE"].map(str::to_owned).to_vec()];
    let now = since_1970(SystemTime::now());
    rows.extend(sessions.iter().map(|session| {
        let since = now.saturating_sub(Duration::from_millis(session.bound));
        let priority = session.priority.map_or("-".into(), |priority| priority.to_string());
        let address = match session.is_away {
            true => "away".to_owned(),
            false => session.address.clone().unwrap_or("-".into()),
        };
        vec![session.jid.clone(), session.node.clone(), address, priority, format_duration(since)]
    }));
    match sessions.len() {
        shown if shown < count => format!("{}\n{shown} of {count} sessions", format_columns(&rows)),
        1 => format!("{}\n1 session", format_columns(&rows)),
        _ => format!("{}\n{count} sessions", format_columns(&rows)),
    }
}

/// Table of the connected components, on all nodes.
pub fn components(components: &[ComponentInstanceInfo]) -> String {
    let now = since_1970(SystemTime::now());
    let row = |instance: &ComponentInstanceInfo| {
        let number = |number: Option<u64>| number.map_or("-".into(), |number| number.to_string());
        let details = instance.busy.as_ref();
        vec![
            instance.domain.clone(),
            instance.instance.clone(),
            instance.node.clone(),
            instance.state.clone(),
            format_duration(now.saturating_sub(Duration::from_millis(instance.since))),
            number(details.map(|details| details.got)),
            number(details.map(|details| details.sent)),
            number(details.map(|details| details.waiting_bytes as u64)),
            instance.buckets.map_or("-".into(), |buckets| buckets.to_string()),
            instance.title.clone(),
        ]
    };
    let head = [
        "DOMAIN", "INSTANCE", "NODE", "STATE", "SINCE", "GOT", "SENT", "WAITING", "BUCKETS", "NAME",
    ];
    counted_table(&head, components.iter().map(row), "component")
}

/// Table of all nodes of the cluster, whether they run or not.
pub fn nodes(nodes: &[NodeInfo]) -> String {
    let row = |node: &NodeInfo| {
        let state = match &node.removed {
            Some(removal) => format!("removed on {}, {}", removal.by, format_time(removal.at)),
            None => node.state.clone(),
        };
        vec![node.node.clone(), state, node.address.clone(), node.version.clone()]
    };
    counted_table(&["NODE", "STATE", "ADDRESS", "VERSION"], nodes.iter().map(row), "node")
}

/// Table of the event history: when something happened, which node recorded it, and what it was.
pub fn events(events: &[NodeEvent]) -> String {
    let row =
        |event: &NodeEvent| vec![format_time(event.at), event.node.clone(), event.words.clone()];
    counted_table(&["TIME", "NODE", "EVENT"], events.iter().map(row), "event")
}

/// Formats milliseconds since 1970 as XEP-0082 does.
fn format_time(millis: u64) -> String {
    utc(system_time(Duration::from_millis(millis)))
}

/// Table with the data of one account.
pub fn user(user: &UserInfo) -> String {
    let or_default = |text: &Option<String>, none: &str| text.clone().unwrap_or(none.to_owned());
    let last = match user.is_online {
        true => "online".to_owned(),
        false => or_default(&user.last, "never, as far as known"),
    };
    let rows = [
        ("ACCOUNT", user.account.clone()),
        ("CREATED", or_default(&user.made, "unknown")),
        ("LAST ONLINE", last),
        ("BANNED SINCE", or_default(&user.banned, "-")),
    ];
    format_columns(&rows.map(|(name, value)| vec![name.to_owned(), value]))
}

/// Table of the banned accounts.
pub fn bans(bans: &[BannedAccount]) -> String {
    let row =
        |ban: &BannedAccount| vec![ban.account.clone(), ban.since.clone(), ban.reason.clone()];
    counted_table(&["ACCOUNT", "SINCE", "REASON"], bans.iter().map(row), "banned account")
}

/// Formats a roster as a table. A JID in parentheses is not in the roster, but has sent a
/// subscription request.
pub fn roster(contacts: &[RosterContact]) -> String {
    let row = |contact: &RosterContact| {
        let jid = match contact.is_in_roster {
            true => contact.jid.clone(),
            false => format!("({})", contact.jid),
        };
        let groups: Vec<&str> = contact.groups.iter().map(String::as_str).collect();
        let (subscription, pending) = (contact.subscription.clone(), contact.pending.clone());
        vec![jid, contact.name.clone(), subscription, pending, groups.join(", ")]
    };
    let head = ["JID", "NAME", "SUBSCRIPTION", "ASKED", "GROUPS"];
    counted_table(&head, contacts.iter().map(row), "contact")
}

/// Table of the offline messages of an account.
pub fn offline(messages: &[OfflineMessageInfo]) -> String {
    let row = |message: &OfflineMessageInfo| {
        vec![message.from.clone(), message.when.clone(), message.bytes.to_string()]
    };
    counted_table(&["FROM", "WHEN", "BYTES"], messages.iter().map(row), "message")
}

fn counted_table(head: &[&str], lines: impl Iterator<Item = Vec<String>>, what: &str) -> String {
    let mut rows = vec![head.iter().map(|word| (*word).to_owned()).collect()];
    rows.extend(lines);
    match rows.len() - 1 {
        1 => format!("{}\n1 {what}", format_columns(&rows)),
        count => format!("{}\n{count} {what}s", format_columns(&rows)),
    }
}

/// Formats a duration with its two largest units: `3d 4h`, `5m 6s`.
pub(super) fn format_duration(span: Duration) -> String {
    let seconds = span.as_secs();
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m {}s", seconds % 60),
        (0, ..) => format!("{hours}h {minutes}m"),
        _ => format!("{days}d {hours}h"),
    }
}

/// Joins lines of output. Text of users in one of them cannot begin another line.
pub(super) fn join_lines(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| single_line(&line).into_owned()).collect::<Vec<_>>().join("\n")
}

/// Aligns the cells of all rows in columns. Control characters are replaced with spaces, because
/// some cells contain text from users, and a terminal would interpret such characters as commands.
pub(super) fn format_columns(rows: &[Vec<String>]) -> String {
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |at: usize| {
        let cells = rows.iter().filter_map(|row| row.get(at));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0).min(COLUMN_WIDTH_MAX)
    };
    let widths: Vec<usize> = (0..count).map(width).collect();
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths);
        let cells = cells.map(|(cell, width)| format!("{:width$}", single_line(cell)));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_they_must_be() {
        let rows = [vec!["A".into(), "B".into()], vec!["long".into(), "x".into()]];
        assert_eq!(format_columns(&rows), "A     B\nlong  x");
    }

    #[test]
    fn cells_cannot_control_the_terminal() {
        let rows = [vec!["a\nb".into(), "\u{1b}[2J\u{9b}2J".into()]];
        assert_eq!(format_columns(&rows), "a b   [2J 2J");
    }

    #[test]
    fn durations_have_two_units() {
        let found =
            [5, 65, 3_660, 90_000].map(|seconds| format_duration(Duration::from_secs(seconds)));
        assert_eq!(found, ["5s", "1m 5s", "1h 1m", "1d 1h"]);
    }
}
