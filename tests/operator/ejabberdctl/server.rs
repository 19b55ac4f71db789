//! Debian's ejabberd, with its own folder and only on loopback.
//!
//! `ejabberdctl` starts Erlang for each command, and lets the server carry it out by
//! `ejabberd_ctl:process`. [`Ejabberd::ctl`] calls that function without the start.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use jabiru_host::net::blocking::TcpStream;
use tempfile::TempDir;

use crate::support::deadline::{Deadline, lines};
use crate::support::raw::Raw;
use crate::support::{STEP_TIME_MAX, erlang, free_port};

/// Evaluates each expression of the input, and prints its value after its output.
const EVALUATION_LOOP: &str = r#"spawn(fun Loop() -> case io:parse_erl_exprs("") of
    {ok, Code, _} -> {value, Value, _} = erl_eval:exprs(Code, []),
        io:format("\x{1}~w~n", [Value]), Loop();
    _ -> halt(0) end end)."#;

/// Maximum time for an answer. The first one waits for the start, which is slow on a busy machine.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(120);

pub(super) const NODE: &str = "ejabberd@localhost";

/// The names and types of the arguments of each command.
pub(super) type Signatures = BTreeMap<String, Vec<(String, String)>>;

pub(super) struct Ejabberd {
    pub(super) folder: TempDir,
    pub(super) http_port: u16,
    pub(super) child: Child,
    client_port: u16,
    node_port: u16,
    lines: Receiver<String>,
}

impl Ejabberd {
    /// Starts it with a configuration that has `CLIENT_PORT` and `HTTP_PORT` for its ports.
    pub(super) fn start(config: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let [client_port, http_port, node_port] = [(); 3].map(|()| free_port());
        let config = config
            .replace("CLIENT_PORT", &client_port.to_string())
            .replace("HTTP_PORT", &http_port.to_string());
        fs::write(folder.path().join("ejabberd.yml"), config).expect("writable");
        let mut child = erlang::prepare(Command::new("erl"))
            .args(["-noshell", "-mnesia", "dir", "\"mnesia\"", "-sname", NODE])
            .args(["-start_epmd", "false", "-erl_epmd_port", &node_port.to_string()])
            .args(["-kernel", "inet_dist_use_interface", "{127,0,0,1}"])
            .args(["-ejabberd", "quiet", "true", "-s", "ejabberd", "-eval", EVALUATION_LOOP])
            .env("EJABBERD_CONFIG_PATH", folder.path().join("ejabberd.yml"))
            .env("EJABBERD_LOG_PATH", folder.path().join("log"))
            .env("HOME", folder.path())
            .current_dir(folder.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("Erlang is installed: `scripts/test --setup` installs ejabberd");
        let lines = lines(child.stdout.take().expect("piped"));
        let ejabberd = Self { folder, http_port, child, client_port, node_port, lines };
        assert_eq!(ejabberd.ctl(&["status"]).0, 0);
        ejabberd
    }

    pub(super) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns the value and the output of Erlang code.
    fn evaluate(&self, code: &str) -> (String, String) {
        writeln!(self.child.stdin.as_ref().expect("piped"), "{code}.").expect("an open pipe");
        let deadline = Deadline::after(ANSWER_TIME_MAX);
        let mut output = String::new();
        loop {
            let line = self.lines.recv_timeout(deadline.left()).unwrap_or_else(|_| {
                panic!("no value of {code}: {output}{:?}", fs::read_to_string(self.path("log")))
            });
            match line.split_once('\u{1}') {
                Some((last, value)) => return (value.to_owned(), output + last),
                None => output += &(line + "\n"),
            }
        }
    }

    /// Returns the exit code and the output of a command.
    pub(super) fn ctl(&self, words: &[&str]) -> (i32, String) {
        // discards what commands have printed that were called by HTTP
        self.evaluate("ok");
        let words = words.iter().map(|word| Vec::from_iter(word.chars().map(u32::from)));
        let (code, output) =
            self.evaluate(&format!("catch ejabberd_ctl:process({:?})", Vec::from_iter(words)));
        (code.parse().unwrap_or_else(|_| panic!("no exit code: {code}")), output)
    }

    pub(super) fn signatures(&self) -> Signatures {
        let (_, output) = self.evaluate(
            r#"[io:format("~s~s~n", [Name, [io_lib:format(" ~s:~w", [Argument, Type])
                || {Argument, Type} <- element(1, ejabberd_commands:get_command_format(Name, admin))]])
                || {Name, _, _} <- ejabberd_commands:list_commands()]"#,
        );
        let signature = |line: &str| {
            let (name, arguments) = line.split_once(' ').unwrap_or((line, ""));
            let arguments = arguments.split(' ').filter_map(|argument| argument.split_once(':'));
            (name.to_owned(), arguments.map(|(name, kind)| (name.into(), kind.into())).collect())
        };
        output.lines().map(signature).collect()
    }

    /// A script that runs Debian's `ejabberdctl` for this server. It needs root.
    pub(super) fn ejabberdctl_script(&self) -> String {
        let folder = self.folder.path().display();
        let erl = erlang::prepare(Command::new("erl"));
        let options = Vec::from_iter(erl.get_args().map(|word| word.to_string_lossy())).join(" ");
        let mut config = format!(
            "EXEC_CMD=as_current_user\nERL_DIST_PORT={}\nERL_OPTIONS='{options}'\n",
            self.node_port
        );
        for (name, value) in erl.get_envs() {
            config += &format!("export {}='{}'\n", name.display(), value.expect("set").display());
        }
        fs::write(self.path("ejabberdctl.cfg"), config).expect("writable");
        fs::write(self.path("inetrc"), "").expect("writable");
        format!(
            "HOME={folder} exec /usr/sbin/ejabberdctl -d {folder} -s {folder} -l {folder} \"$@\""
        )
    }

    /// Connects to the port for clients, also if another server has taken it over.
    pub(super) fn connect(&self) -> Raw {
        let tcp = TcpStream::connect(("127.0.0.1", self.client_port)).expect("a server listens");
        tcp.set_read_timeout(Some(STEP_TIME_MAX)).expect("a timeout");
        tcp.set_nodelay(true).expect("a socket");
        Raw::Plain(tcp)
    }
}

impl Drop for Ejabberd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
