//! Waits with a deadline: for a state, a connection or a process.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use jabiru_host::net::blocking::{TcpListener, TcpStream};

use super::{STEP_TIME_MAX, require_real_host};

/// Maximum time that a process takes to end by itself, also on a busy machine.
pub(super) const END_TIME_MAX: Duration = Duration::from_secs(600);

/// Bounds of the pause between two checks of a state.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// A deadline for a whole operation that waits several times.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Instant);

impl Deadline {
    pub fn after(time: Duration) -> Deadline {
        Deadline(Instant::now() + time)
    }

    /// The remaining time; zero if the deadline has passed.
    pub fn left(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Lets the next read of a socket wait until the deadline, and no longer.
    pub fn limit(self, tcp: &TcpStream) -> io::Result<()> {
        match self.left() {
            Duration::ZERO => Err(ErrorKind::TimedOut.into()),
            left => tcp.set_read_timeout(Some(left)),
        }
    }
}

/// Waits for a state.
#[track_caller]
pub fn wait_for(what: &str, condition: impl FnMut() -> bool) {
    wait_within(STEP_TIME_MAX, what, condition);
}

/// As [`wait_for`], for a state that may take this long.
#[track_caller]
pub fn wait_within(time: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < time, "timed out waiting for: {what}");
        pause(begin);
    }
}

/// Sleeps between two checks of a state. A long wait makes few checks, and ends at most a tenth late.
pub fn pause(waiting_since: Instant) {
    std::thread::sleep(pause_time(waiting_since));
}

/// The length of a [`pause`], for asynchronous waits.
pub fn pause_time(waiting_since: Instant) -> Duration {
    (waiting_since.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Waits for the next incoming connection.
#[track_caller]
pub fn accept(listener: &TcpListener) -> TcpStream {
    listener.set_nonblocking(true).expect("a socket");
    let mut accepted = None;
    wait_for("a connection comes in", || {
        accepted = listener.accept().ok();
        accepted.is_some()
    });
    let (tcp, _) = accepted.expect("a connection");
    tcp.set_nonblocking(false).expect("a socket");
    tcp
}

/// Waits until a process has ended by itself. One that does not is killed, and the test fails.
#[track_caller]
pub fn wait_for_exit(child: &mut Child) -> ExitStatus {
    wait_for_exit_within(child, END_TIME_MAX)
}

/// As [`wait_for_exit`], for a process that may take this long.
#[track_caller]
pub fn wait_for_exit_within(child: &mut Child, time: Duration) -> ExitStatus {
    require_real_host("a child process");
    let deadline = Deadline::after(time);
    loop {
        if let Some(status) = child.try_wait().expect("a child process") {
            return status;
        }
        if deadline.left().is_zero() {
            let _ = child.kill();
            panic!("process {} did not end", child.id());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Ends a process by SIGTERM, or by SIGKILL if it does not end in time.
pub fn terminate(child: &mut Child) {
    let _ = Command::new("kill").args(["-TERM", &child.id().to_string()]).status();
    let deadline = Deadline::after(STEP_TIME_MAX);
    while child.try_wait().is_ok_and(|end| end.is_none()) && !deadline.left().is_zero() {
        std::thread::sleep(Duration::from_millis(5));
    }
    let _ = child.kill();
    let _ = child.wait();
}

/// Runs a command until it ends, and returns its output. If it still runs after [`END_TIME_MAX`],
/// it is killed and the test fails.
#[track_caller]
pub fn output(command: &mut Command, input: &str) -> Output {
    require_real_host(&command.get_program().to_string_lossy());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| {
        panic!("{command:?}: {error}; `scripts/test --setup` installs what the tests need")
    });
    let (mut stdin, input) = (child.stdin.take().expect("piped"), input.to_owned());
    // in a thread, because the command may block on its output before it has read all input. The
    // write fails if the command has already ended
    std::thread::spawn(move || stdin.write_all(input.as_bytes()));
    wait_for_output(child)
}

/// As [`output`], for a command that must succeed. Returns its standard output.
#[track_caller]
pub fn succeed(command: &mut Command, input: &str) -> String {
    let output = output(command, input);
    let [text, errors] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command:?}: {text}{errors}");
    text.into_owned()
}

/// As [`wait_for_exit`], with all that the process has printed.
#[track_caller]
pub fn wait_for_output(child: Child) -> Output {
    require_real_host("a child process");
    let (id, (sender, receiver)) = (child.id().to_string(), channel());
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    if let Ok(output) = receiver.recv_timeout(END_TIME_MAX) {
        return output.expect("a child process");
    }
    // the process has not been reaped, so its id has not been reused
    let _ = Command::new("kill").args(["-KILL", &id]).status();
    // other processes that it has started may still have its output open
    let output = receiver.recv_timeout(Duration::from_secs(1));
    panic!("process {id} did not end: {output:?}");
}

/// The lines that a process prints, for tests that wait for one of them.
pub fn lines(output: impl Read + Send + 'static) -> Receiver<String> {
    require_real_host("a child process");
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        BufReader::new(output).lines().map_while(Result::ok).all(|line| sender.send(line).is_ok())
    });
    lines
}
