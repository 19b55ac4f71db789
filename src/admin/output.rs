//! All output of commands for terminals. The macros replace those of the standard library:
//!
//! - They replace control characters ([`jabiru_util::terminal`]). `eprintln!` prints exactly one
//!   line. The others keep line feeds and tabs, so a caller that puts text of users into a line or
//!   a column passes it through [`single_line`].
//! - They do not panic if the reader closes the pipe early, as in `jabiru user list | head`.
//!
//! JSON and XML keep their exact values: `escape_json` and `escape_xml` write the control
//! characters as escapes, which leaves nothing to replace.

use std::fmt;
use std::io::{ErrorKind, Write};

use jabiru_host::process;
use jabiru_util::terminal::{multi_line, single_line};

/// Writes to standard output, or ends the process if that is not possible.
pub fn write_stdout(text: fmt::Arguments<'_>) {
    write_unchanged(&multi_line(&text.to_string()));
}

/// Clears the terminal, and moves the cursor to its top.
pub fn clear_screen() {
    write_unchanged("\x1b[2J\x1b[H");
}

fn write_unchanged(text: &str) {
    let Err(error) = process::stdout().write_all(text.as_bytes()) else { return };
    if error.kind() == ErrorKind::BrokenPipe {
        process::exit(0);
    }
    write_stderr_line(format_args!("jabiru: cannot write to standard output: {error}"));
    process::exit(1);
}

/// Writes to standard error. A carriage return at the end stays: it lets the next line of progress
/// replace this one. Errors are ignored: there is no place to report them.
pub fn write_stderr(text: fmt::Arguments<'_>) {
    let text = text.to_string();
    let (text, end) = text.strip_suffix('\r').map_or((&*text, ""), |text| (text, "\r"));
    let _ = process::stderr().write_all(format!("{}{end}", multi_line(text)).as_bytes());
}

/// Writes one line to standard error.
pub fn write_stderr_line(text: fmt::Arguments<'_>) {
    write_stderr(format_args!("{}\n", single_line(&text.to_string())));
}

/// Prints text to standard output.
#[macro_export]
macro_rules! print {
    ($($text:tt)*) => { $crate::output::write_stdout(format_args!($($text)*)) };
}

/// Prints one or more lines to standard output.
#[macro_export]
macro_rules! println {
    () => { $crate::output::write_stdout(format_args!("\n")) };
    ($($text:tt)*) => {{
        $crate::output::write_stdout(format_args!("{}\n", format_args!($($text)*)))
    }};
}

/// Prints exactly one line to standard error.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => {{ $crate::output::write_stderr_line(format_args!($($text)*)) }};
}

/// Prints text to standard error, which may have several lines.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)*) => { $crate::output::write_stderr(format_args!($($text)*)) };
}
