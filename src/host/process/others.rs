//! Other processes of this machine.

use std::process::Command;
use std::{fs, io};

use super::system::simulated;

/// Prepares a child process.
///
/// # Errors
/// In a simulation, which the child would not be a part of.
pub fn command(program: &str) -> io::Result<Command> {
    if simulated().is_some() {
        let reason = "a simulated process cannot start other programs";
        return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
    }
    Ok(Command::new(program))
}

/// Asks a POSIX tool, on a system without `/proc`. The tool gets no secrets from the environment.
pub(super) fn output_of(tool: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(tool).args(arguments).env_clear().output().ok()?;
    String::from_utf8(output.stdout).ok().filter(|_| output.status.success())
}

/// Whether a process has ended and closed its files. Also true if the system does not tell.
pub fn has_ended(id: u32) -> bool {
    if let Some(system) = simulated() {
        return system.has_ended(id);
    }
    if crate::is_portable() {
        let state = output_of("ps", &["-o", "stat=", "-p", &id.to_string()]);
        return state.is_none_or(|state| state.trim_start().starts_with('Z'));
    }
    let stat = fs::read_to_string(format!("/proc/{id}/stat"));
    let threads = fs::read_dir(format!("/proc/{id}/task"));
    shows_end(stat.ok().as_deref(), threads.map_or(0, Iterator::count))
}

/// Whether a process has ended. `stat` is the content of `/proc/PID/stat`, or `None` if that file
/// does not exist. `threads` is the number of threads that the process has.
///
/// A zombie (an exited process that its parent has not reaped) counts as ended only if at most one
/// thread is left. If there are more, a thread is still waiting for disk I/O and keeps the files of
/// the process open.
fn shows_end(stat: Option<&str>, threads: usize) -> bool {
    let state = stat.and_then(|stat| stat.rsplit_once(") ")).map(|(_, state)| state);
    state.is_none_or(|state| state.starts_with(['Z', 'X']) && threads <= 1)
}

#[cfg(test)]
mod tests {
    use super::shows_end;

    #[test]
    fn a_process_has_ended_when_no_thread_of_it_is_left() {
        assert!(shows_end(None, 0));
        assert!(shows_end(Some("7 (jabiru) Z 1 7"), 1));
        assert!(!shows_end(Some("7 (jabiru) Z 1 7"), 2), "one waits for a disk");
        assert!(!shows_end(Some("7 (a) Z b) S 1 7"), 9));
    }
}
