//! Starts other programs without the secrets in this process's environment.

use std::collections::BTreeSet;
use std::io;
use std::process::Command;

use jabiru_host::process::{self, ProcessLocal};
use parking_lot::Mutex;

/// The environment variables that the configuration has named as holding a secret.
static SECRET_VARIABLES: ProcessLocal<Mutex<BTreeSet<String>>> = ProcessLocal::new(Mutex::default);

/// The variables that a program needs to be found, to start, and to write temporary files.
const BASIC_VARIABLES: [&str; 3] = ["PATH", "LD_LIBRARY_PATH", "TMPDIR"];

/// Keeps these environment variables from all programs that are started later.
pub fn hide_variables(names: impl IntoIterator<Item = String>) {
    SECRET_VARIABLES.lock().extend(names);
}

/// A command for a program of the operator, which may have settings of its own in the environment.
/// It gets all variables except the cookie, configuration keys, those of [`hide_variables`], and the
/// socket by which the node reports to its service manager.
pub fn command(program: &str) -> io::Result<Command> {
    let mut command = process::command(program)?;
    let hidden = SECRET_VARIABLES.lock();
    for (name, _) in process::vars_os() {
        let text = name.to_string_lossy();
        let is_key = text.starts_with("JABIRU_") && text.contains("__");
        if is_key || matches!(&*text, "JABIRU_COOKIE" | "NOTIFY_SOCKET") || hidden.contains(&*text)
        {
            command.env_remove(&name);
        }
    }
    Ok(command)
}

/// A command for a tool that needs no settings. It gets only the variables that it needs to start.
pub fn bare_command(program: &str) -> io::Result<Command> {
    let mut command = process::command(program)?;
    command.env_clear();
    command.envs(BASIC_VARIABLES.iter().filter_map(|name| Some((name, process::var_os(name)?))));
    Ok(command)
}
