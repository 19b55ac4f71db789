//! Writes the log to standard error. If that is the journal of systemd, each line begins with its
//! level (`sd-daemon(3)`), so that `journalctl` can select lines by level and show them in colour.

use std::io::{self, Write};
use std::os::fd::AsFd;

use jabiru_host::process::{self, ProcessLocal};
use jabiru_util::terminal::single_line;
use rustix::fs::fstat;
use tracing::{Level, Metadata};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FormatFields, MakeWriter};

/// Environment variable that systemd sets if the output of a service goes to the journal. It
/// contains the device and inode numbers of that output stream.
const JOURNAL_VARIABLE: &str = "JOURNAL_STREAM";

static IS_JOURNAL: ProcessLocal<bool> = ProcessLocal::new(|| {
    let stream = process::var(JOURNAL_VARIABLE).ok();
    stream.is_some_and(|stream| {
        process::stderr().descriptor().is_ok_and(|output| is_stream(output, &stream))
    })
});

/// Whether `file` has the device and inode numbers given in `stream`, which has the form
/// `DEVICE:INODE`.
fn is_stream(file: impl AsFd, stream: &str) -> bool {
    fstat(file).is_ok_and(|file| format!("{}:{}", file.st_dev, file.st_ino) == stream)
}

/// Returns the prefix for log lines of this level. The prefix is empty unless standard error goes
/// to the systemd journal.
pub(super) fn level_prefix(level: Level) -> &'static str {
    if *IS_JOURNAL { journal_prefix(level) } else { "" }
}

fn journal_prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        Level::DEBUG | Level::TRACE => "<7>",
    }
}

/// Formats the message and the fields of a text log entry as one line without control characters.
/// Text of users can then neither control a terminal nor forge an entry, for example for fail2ban.
#[derive(Debug)]
pub(super) struct SingleLineFields;

impl<'a> FormatFields<'a> for SingleLineFields {
    fn format_fields<R: RecordFields>(&self, mut line: Writer<'a>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        line.write_str(&single_line(&text))
    }
}

/// Sends the log to standard error. Each log message gets its own [`LineWriter`], which holds the
/// prefix for the message's level.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogOutput;

impl<'a> MakeWriter<'a> for LogOutput {
    type Writer = LineWriter<process::Stderr>;

    fn make_writer(&'a self) -> Self::Writer {
        LineWriter { prefix: "", output: process::stderr() }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self::Writer {
        LineWriter { prefix: level_prefix(*metadata.level()), output: process::stderr() }
    }
}

/// Writes log lines to `output`, and starts each line with the prefix for its level.
#[derive(Debug)]
pub(super) struct LineWriter<W> {
    prefix: &'static str,
    output: W,
}

impl<W: Write> Write for LineWriter<W> {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        if self.prefix.is_empty() {
            return self.output.write(lines);
        }
        // in a single write, because several threads write to the log
        let lines_with_prefix: Vec<u8> = lines
            .split_inclusive(|byte| *byte == b'\n')
            .flat_map(|line| [self.prefix.as_bytes(), line].concat())
            .collect();
        self.output.write_all(&lines_with_prefix)?;
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn each_line_in_the_journal_has_its_level() {
        let write = |prefix| {
            let mut writer = LineWriter { prefix, output: Vec::new() };
            writer.write_all(b"one\ntwo\n").expect("written");
            String::from_utf8(writer.output).expect("text")
        };
        assert_eq!(write(journal_prefix(Level::WARN)), "<4>one\n<4>two\n");
        assert_eq!(write(""), "one\ntwo\n");
    }

    #[test]
    fn text_of_users_stays_within_its_log_entry() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let log = tracing_subscriber::fmt().with_ansi(false).fmt_fields(SingleLineFields);
        let log = log.with_writer(file.reopen().expect("a file")).finish();
        let text = "a\nb\u{1b}c\u{9b}d";
        tracing::subscriber::with_default(log, || tracing::warn!(%text, "one\ntwo"));
        let written = std::fs::read_to_string(file.path()).expect("text");
        assert!(written.ends_with(" one two text=a b c d\n"), "{written:?}");
    }

    #[test]
    fn the_journal_is_recognised_by_device_and_inode() {
        let file = tempfile::tempfile().expect("a file");
        let metadata = file.metadata().expect("an open file");
        let (device, inode) = (metadata.dev(), metadata.ino());
        assert!(is_stream(&file, &format!("{device}:{inode}")));
        assert!(!is_stream(&file, &format!("{device}:{}", inode + 1)));
    }
}
