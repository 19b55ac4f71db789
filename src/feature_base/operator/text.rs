//! Tables, numbers and times in the output of commands.

use std::time::{Duration, SystemTime};

use jabiru_util::terminal::{is_terminal_control, single_line};
use jabiru_util::unix_time::{since_1970, system_time};
use jabiru_xmpp::date::utc;

/// Maximum width of a column, in characters. A longer cell is printed in full, but does not widen
/// the other rows.
const COLUMN_WIDTH_MAX: usize = 120;

/// Formats a table with a line for each of `rows`.
pub fn table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    table_of(&head, &mut rows.into_iter().map(Vec::from))
}

fn table_of(head: &[&str], rows: &mut dyn Iterator<Item = Vec<String>>) -> String {
    let head = head.iter().copied().map(str::to_owned).collect();
    format_columns(&Vec::from_iter(std::iter::once(head).chain(rows)))
}

/// As [`table`], with a last line that counts the rows, each of which is a `noun`.
pub fn counted_table<const N: usize>(
    head: [&str; N],
    rows: impl ExactSizeIterator<Item = [String; N]>,
    noun: &str,
) -> String {
    let count = counted(rows.len() as u64, noun);
    format!("{}\n{count}", table(head, rows))
}

/// The cell for a value that may be missing.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".into(), |value| value.to_string())
}

/// Joins names with commas.
pub fn join_names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}

/// Formats how long ago a time was, which is in milliseconds since 1970.
pub fn format_age(millis: u64) -> String {
    format_duration(since_1970(SystemTime::now()).saturating_sub(Duration::from_millis(millis)))
}

/// Formats a duration with its two largest units: `3d 4h`, `5m 6s`.
pub fn format_duration(span: Duration) -> String {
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
pub fn join_lines(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| single_line(&line).into_owned()).collect::<Vec<_>>().join("\n")
}

/// Aligns the cells of all rows in columns. Control characters are replaced with spaces, because
/// some cells contain text from users, and a terminal would interpret such characters as commands.
pub fn format_columns(rows: &[Vec<String>]) -> String {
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

/// Formats milliseconds since 1970 as XEP-0082 does.
pub fn format_time(millis: u64) -> String {
    utc(system_time(Duration::from_millis(millis)))
}

/// Returns JSON with the same value, in which no string has a raw control character.
pub fn escape_json(json: &str) -> String {
    escape_controls(json, |code| format!("\\u{code:04x}"))
}

/// Returns XML with the same content, in which control characters are character references.
pub fn escape_xml(xml: &str) -> String {
    // a parser reads each raw line end as a line feed (XML 1.0 §2.11)
    let xml = xml.replace("\r\n", "\n").replace('\r', "\n");
    escape_controls(&xml, |code| format!("&#x{code:x};"))
}

fn escape_controls(text: &str, escape: fn(u32) -> String) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match is_terminal_control(character) && !matches!(character, '\n' | '\t') {
            true => escaped += &escape(character.into()),
            false => escaped.push(character),
        }
    }
    escaped
}

/// Formats a number with its noun: `1 account`, `2 accounts`.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a time, in seconds since 1970, as an XEP-0082 timestamp.
pub fn format_timestamp(seconds: u64) -> String {
    utc(system_time(Duration::from_secs(seconds)))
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
