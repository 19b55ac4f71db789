//! Authentication by an external program. This server writes questions to the program's standard
//! input and reads the answers from its standard output, in the protocol of ejabberd's external
//! authentication. Each question and each answer begins with its length in two bytes.
//!
//! A question is a text such as `auth:romeo:example.org:r0m30`, and the answer is 1 or 0. The program
//! gets no secrets in its environment, and its standard error goes to the log.
//!
//! Other output, two answers to one question, no answer in time and the program's exit count as an
//! outage. The program is then started again.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jabiru_host::fs;
use jabiru_util::child_process;
use jabiru_util::pool::Pool;
use jabiru_util::supervision::spawn;
use jabiru_util::{info, warn};
use jabiru_xmpp::jid::BareJid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::auth::{
    Abilities, AuthAnswer, AuthBackend, AuthOperation, AuthReply, ServiceError, config,
};

/// How long a new process may take to start and answer its first question. This is an unmeasured
/// default.
///
/// A login does not wait this long: it fails after `[[auth]] timeout`. But the process is not
/// killed before this limit, so a program that starts slowly can serve later logins.
const START_TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct ProgramBackend {
    command: Vec<String>,
    timeout: Duration,
    pool: Arc<Pool<ProgramProcess>>,
}

/// A running process of the program. Dropping this value kills the process. It is dropped when a
/// question times out, so that a late answer is not taken for the answer to the next question.
#[derive(Debug)]
struct ProgramProcess {
    child: Child,
    input: ChildStdin,
    output: ChildStdout,
    is_new: bool,
}

impl ProgramBackend {
    pub(super) fn new(
        section: &config::AuthProgramConfig,
        timeout: Duration,
    ) -> Result<Self, ServiceError> {
        let program = section.command.first().map_or("", String::as_str);
        // a program name without a directory is looked up in PATH when the program is started
        if program.contains('/') && !fs::is_file(program) {
            return Err(ServiceError(format!("auth.program.command: there is no file {program}")));
        }
        let pool = Pool::new(section.processes_max, Duration::MAX);
        Ok(Self { command: section.command.clone(), timeout, pool })
    }

    fn start(&self) -> Result<ProgramProcess, ServiceError> {
        let (program, arguments) = self.command.split_first().expect("the configuration names it");
        let child = child_process::command(program).and_then(|command| {
            Command::from(command)
                .args(arguments)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .kill_on_drop(true)
                .spawn()
        });
        let mut child =
            child.map_err(|error| ServiceError(format!("cannot start {program}: {error}")))?;
        let (input, output) = (child.stdin.take(), child.stdout.take());
        let (Some(input), Some(output)) = (input, output) else {
            return Err(ServiceError::new("the program has no standard input or output"));
        };
        info!(program, process = child.id(), "started the authentication program");
        Ok(ProgramProcess { child, input, output, is_new: true })
    }

    /// Returns the process `idle` if it is still running. Otherwise starts a new process and
    /// returns it.
    fn running_process(
        &self,
        idle: Option<ProgramProcess>,
    ) -> Result<ProgramProcess, ServiceError> {
        let Some(mut process) = idle else { return self.start() };
        match process.child.try_wait() {
            Ok(None) => Ok(process),
            Ok(Some(status)) => {
                log_exit(status);
                self.start()
            }
            Err(error) => Err(ServiceError::new(error)),
        }
    }
}

fn log_exit(status: ExitStatus) {
    warn!(%status, "the authentication program has exited");
}

impl ProgramProcess {
    async fn ask_with_timeout(
        &mut self,
        question: &[u8],
        limit: Duration,
    ) -> Result<bool, ServiceError> {
        match timeout(limit, self.ask(question)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => {
                // a program that has closed its output is about to end
                let status = match error.kind() {
                    io::ErrorKind::UnexpectedEof => timeout(limit, self.child.wait()).await.ok(),
                    _ => None,
                };
                match status {
                    Some(Ok(status)) => log_exit(status),
                    _ => warn!(%error, "killing the authentication program"),
                }
                Err(ServiceError(format!("the program has failed: {error}")))
            }
            Err(_) => {
                warn!(
                    process = self.child.id(),
                    "killing the authentication program: it does not answer"
                );
                Err(ServiceError(format!("the program has not answered within {limit:?}")))
            }
        }
    }

    async fn ask(&mut self, question: &[u8]) -> io::Result<bool> {
        // a second answer to the last question could accept the password in this one
        let mut surplus = [0];
        if !self.is_new
            && matches!(timeout(Duration::ZERO, self.output.read(&mut surplus)).await, Ok(Ok(1)))
        {
            return Err(io::Error::other("it has written more than one answer to a question"));
        }
        let length = u16::try_from(question.len()).map_err(io::Error::other)?;
        let frame = Zeroizing::new([&length.to_be_bytes(), question].concat());
        self.input.write_all(&frame).await?;
        self.input.flush().await?;
        let mut answer = [0; 4];
        self.output.read_exact(&mut answer).await?;
        match answer {
            [0, 2, 0, 1] => Ok(true),
            [0, 2, 0, 0] => Ok(false),
            other => Err(io::Error::other(format!("its answer is not understood: {other:?}"))),
        }
    }
}

#[async_trait]
impl AuthBackend for ProgramBackend {
    fn abilities(&self) -> Abilities {
        Abilities { registers: true, takes_tokens: false }
    }

    fn start_time_max(&self) -> Duration {
        START_TIME_MAX
    }

    async fn ask(
        &self,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Result<AuthReply, ServiceError> {
        let (name, domain) = (account.local().unwrap_or_default(), account.domain());
        let (question, refusal) = match operation {
            AuthOperation::LogIn(password) => {
                (format!("auth:{name}:{domain}:{password}"), AuthAnswer::No)
            }
            AuthOperation::Exists => (format!("isuser:{name}:{domain}"), AuthAnswer::Unknown),
            AuthOperation::SetPassword(password) => {
                (format!("setpass:{name}:{domain}:{password}"), AuthAnswer::No)
            }
            AuthOperation::Register(password) => {
                (format!("tryregister:{name}:{domain}:{password}"), AuthAnswer::No)
            }
            AuthOperation::Remove => (format!("removeuser:{name}:{domain}"), AuthAnswer::No),
        };
        let question = Zeroizing::new(question);
        let slot = self.pool.acquire().await;
        let mut process = self.running_process(slot.take_idle())?;
        let limit = if process.is_new { START_TIME_MAX } else { self.timeout };
        // ask in a separate task, which waits for the answer even if the client gives up, so that
        // the process can be reused
        let asking = spawn(async move {
            let answer = process.ask_with_timeout(question.as_bytes(), limit).await;
            if answer.is_ok() {
                process.is_new = false;
                slot.put_back(process);
            }
            answer
        });
        let is_yes = asking.await.map_err(ServiceError::new)??;
        // the protocol has no answer for a fault, so programs answer 0 while their database is away
        Ok(match is_yes {
            true => AuthAnswer::Yes.into(),
            false => AuthReply { is_doubtful: true, ..refusal.into() },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(script: &str) -> ProgramBackend {
        let command = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
        let section = config::AuthProgramConfig { command, processes_max: 1 };
        ProgramBackend::new(&section, Duration::from_millis(200)).expect("a shell")
    }

    #[tokio::test]
    async fn a_program_may_start_slowly_and_one_that_hangs_is_replaced() {
        // each process says yes once, after longer than an answer may take
        let program = program("sleep 0.4; printf '\\0\\2\\0\\1'; cat > /dev/null");
        let account = BareJid::parse("romeo@example.org").expect("an address");
        for _ in 0..2 {
            let answer = program.ask(&account, AuthOperation::Exists).await;
            assert_eq!(answer, Ok(AuthAnswer::Yes.into()), "of a new process");
            let late = program.ask(&account, AuthOperation::Exists).await;
            assert!(late.is_err(), "{late:?}");
        }
    }

    #[tokio::test]
    async fn invalid_output_and_exit_are_errors() {
        let account = BareJid::parse("romeo@example.org").expect("an address");
        for script in ["echo hello; cat > /dev/null", "exit 3", "printf '\\0\\2'"] {
            let answer = program(script).ask(&account, AuthOperation::LogIn("x")).await;
            assert!(answer.is_err(), "{script}: {answer:?}");
        }
    }
}
