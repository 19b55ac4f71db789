//! Standard input, output and error. Those of a simulated process are never a terminal.

use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::os::fd::{AsFd, OwnedFd};

use super::system::simulated;

/// Standard input.
#[derive(Debug, Clone, Copy)]
pub struct Stdin;

/// Standard input of this process.
pub fn stdin() -> Stdin {
    Stdin
}

impl Stdin {
    /// Whether a person types it.
    pub fn is_terminal(&self) -> bool {
        simulated().is_none() && io::stdin().is_terminal()
    }

    /// Appends the next line to `line`, with its line feed.
    pub fn read_line(&self, line: &mut String) -> io::Result<usize> {
        // the stream has a buffer; a second one would swallow the lines that follow
        BufReader::with_capacity(1, Self).read_line(line)
    }
}

impl Read for Stdin {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match simulated() {
            Some(system) => system.read_stdin(buffer),
            None => io::stdin().read(buffer),
        }
    }
}

macro_rules! output {
    ($text:literal, $name:ident, $function:ident, $write:ident) => {
        #[doc = concat!($text, ". The bytes of one `write_all` stay together.")]
        #[derive(Debug, Clone, Copy)]
        pub struct $name;

        #[doc = concat!($text, " of this process.")]
        pub fn $function() -> $name {
            $name
        }

        impl $name {
            /// Whether a person sees it.
            pub fn is_terminal(&self) -> bool {
                simulated().is_none() && io::$function().is_terminal()
            }

            /// A copy of its file descriptor. A simulated stream has none.
            pub fn descriptor(&self) -> io::Result<OwnedFd> {
                if simulated().is_some() {
                    return Err(io::ErrorKind::Unsupported.into());
                }
                io::$function().as_fd().try_clone_to_owned()
            }
        }

        impl Write for $name {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                match simulated() {
                    Some(system) => system.$write(bytes).map(|()| bytes.len()),
                    None => io::$function().write(bytes),
                }
            }

            fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
                match simulated() {
                    Some(system) => system.$write(bytes),
                    None => io::$function().write_all(bytes),
                }
            }

            fn flush(&mut self) -> io::Result<()> {
                if simulated().is_some() { Ok(()) } else { io::$function().flush() }
            }
        }
    };
}

output!("Standard output", Stdout, stdout, write_stdout);
output!("Standard error", Stderr, stderr, write_stderr);
