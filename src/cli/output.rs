//! Replacements for the printing macros of the standard library. The standard macros panic if the
//! reader closes the pipe early, as in `jabiru user list | head`. If standard output is closed, the
//! replacements end the command without a panic. On standard error, they ignore failures.

use std::fmt;
use std::io::{self, ErrorKind, Write};

/// Writes to standard output, or ends the process if that is not possible.
pub(super) fn write_stdout(text: fmt::Arguments<'_>) {
    let Err(error) = io::stdout().lock().write_fmt(text) else { return };
    if error.kind() == ErrorKind::BrokenPipe {
        std::process::exit(0);
    }
    write_stderr(format_args!("jabiru: cannot write to standard output: {error}\n"));
    std::process::exit(1);
}

/// Writes to standard error. Errors are ignored: there is no place to report them.
pub(super) fn write_stderr(text: fmt::Arguments<'_>) {
    let _ = io::stderr().lock().write_fmt(text);
}

/// Like the macro of the standard library, but ends the process instead of panicking if it cannot
/// write.
macro_rules! print {
    ($($text:tt)*) => { $crate::cli::output::write_stdout(format_args!($($text)*)) };
}

/// Like the macro of the standard library, but ends the process instead of panicking if it cannot
/// write.
macro_rules! println {
    () => { $crate::cli::output::write_stdout(format_args!("\n")) };
    ($($text:tt)*) => {{
        $crate::cli::output::write_stdout(format_args!("{}\n", format_args!($($text)*)))
    }};
}

/// Like the macro of the standard library, but ignores errors instead of panicking.
macro_rules! eprintln {
    ($($text:tt)*) => {{
        $crate::cli::output::write_stderr(format_args!("{}\n", format_args!($($text)*)))
    }};
}

/// Like the macro of the standard library, but ignores errors instead of panicking.
macro_rules! eprint {
    ($($text:tt)*) => { $crate::cli::output::write_stderr(format_args!($($text)*)) };
}
