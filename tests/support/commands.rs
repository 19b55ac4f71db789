//! Commands of `jabiru` that run until they end.

use std::process::{Command, Output};

use jabiru_simulator::Process;

use super::{JABIRU, deadline, program};

/// Runs a command of this build.
pub fn run(args: &[&str], input: &str) -> Output {
    run_program(JABIRU, args, input)
}

/// Runs a command of any build.
pub fn run_program(program: &str, args: &[&str], input: &str) -> Output {
    if jabiru_simulator::is_active() && program == JABIRU {
        let child = program::start("command", Process::TEST.address(), args, &[], input);
        let has_ended = child.wait_within(deadline::END_TIME_MAX).is_some();
        assert!(has_ended, "{args:?} did not end: {}", String::from_utf8_lossy(&child.stderr()));
        return child.wait_with_output();
    }
    deadline::output(Command::new(program).args(args), input)
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub fn succeed(args: &[&str], input: &str) -> String {
    checked_stdout(args, &run(args, input))
}

#[track_caller]
pub(super) fn checked_stdout(args: &[&str], output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{args:?}: {stderr}");
    String::from_utf8(output.stdout.clone()).expect("text")
}
