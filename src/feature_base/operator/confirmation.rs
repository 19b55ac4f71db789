//! The question before a command deletes many things.

use std::io::Write;

use clap::Args;
use jabiru_host::process;

use crate::operator::command::Exit;

/// The argument of commands that ask before they delete.
#[derive(Debug, Args)]
pub struct ConfirmationArgs {
    /// Delete without asking. The command asks only at a terminal.
    #[arg(short, long, global = true)]
    yes: bool,
}

impl ConfirmationArgs {
    /// Whether to ask. Scripts are not asked: a person must both see the question and type.
    pub fn is_needed(&self) -> bool {
        !self.yes && process::stdin().is_terminal() && process::stderr().is_terminal()
    }
}

/// Asks whether to delete `what`.
///
/// # Errors
/// [`Exit::Failed`] after any answer but yes.
pub fn confirm_deletion(what: &str) -> Result<(), Exit> {
    let _ = write!(process::stderr(), "Delete {what}? This cannot be undone. [y/N] ");
    let mut answer = String::new();
    let is_read = process::stdin().read_line(&mut answer).is_ok();
    if is_read && matches!(&*answer.trim().to_lowercase(), "y" | "yes") {
        return Ok(());
    }
    let _ = writeln!(process::stderr(), "jabiru: nothing was deleted");
    Err(Exit::Failed)
}
