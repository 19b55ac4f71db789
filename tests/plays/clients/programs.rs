//! Runs the clients that Debian has: in a terminal or on a virtual display, with keyboard input.
//!
//! They run in a network namespace in which only the nodes can be reached, and as an unprivileged
//! user, because some refuse root.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::connection::StepError;
use super::servers::{ServerAddresses, TestServer};
use crate::support::deadline::{lines, output, wait_for_exit, wait_for_exit_within};
use crate::support::{self, wait_for};

/// Longest wait for a client to show or send something. Some start slowly.
pub const TIMEOUT: Duration = Duration::from_secs(40);

/// Time limit for all clients together; the same as in `.config/nextest.toml`.
const TEST_TIME_MAX: Duration = Duration::from_secs(900);

/// User id and group id of `nobody`.
const NOBODY: u32 = 65_534;

/// Set in the process that runs in the network namespace.
const IN_NAMESPACE_VARIABLE: &str = "JABIRU_CLIENTS_INSIDE";

/// Folder of the screenshots.
const SCREENSHOT_FOLDER: &str = "target/clients";

/// What a client is displayed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisplayKind {
    Terminal,
    Screen,
}

/// A running client.
pub struct ClientProgram {
    name: String,
    kind: DisplayKind,
    folder: TempDir,
    /// The X display.
    display: String,
    children: Vec<Child>,
}

/// Whether the process runs in the network namespace of the clients. If not, starts the test again
/// inside of one.
pub fn is_in_namespace(test: &str) -> bool {
    if std::env::var_os(IN_NAMESPACE_VARIABLE).is_some() {
        return true;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name);
    fs::write(path("hosts"), "127.0.0.1 localhost\n").expect("writable");
    fs::write(path("resolv.conf"), "nameserver 127.0.0.1\n").expect("writable");
    fs::create_dir(path("certs")).expect("writable");
    fs::copy(support::tls().join("ca.pem"), path("certs/ca-certificates.crt")).expect("readable");
    fs::copy(support::tls().join("ca.pem"), path("certs/tests.pem")).expect("readable");
    let script = "set -e\n\
        openssl rehash \"$1/certs\"\n\
        ip link set lo up\n\
        mount --bind \"$1/hosts\" /etc/hosts\n\
        mount --bind \"$1/resolv.conf\" /etc/resolv.conf\n\
        mount --bind \"$1/certs\" /etc/ssl/certs\n\
        shift\n\
        exec \"$@\"";
    let mut command = Command::new("unshare");
    // when it ends, all processes that a client has started end too
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child"]);
    command.args(["sh", "-c", script, "sh"]).arg(folder.path());
    command.arg(std::env::current_exe().expect("this program"));
    command.args([test, "--exact", "--ignored", "--nocapture"]).env(IN_NAMESPACE_VARIABLE, "1");
    let mut inside = command.spawn().expect("unshare");
    assert!(wait_for_exit_within(&mut inside, TEST_TIME_MAX).success(), "clients fail: see above");
    false
}

/// A DNS server with the SRV records of a node.
pub struct NameServer(Child);

impl NameServer {
    pub fn start(addresses: &ServerAddresses) -> NameServer {
        let mut command = Command::new("dnsmasq");
        command.args([
            "--keep-in-foreground",
            "--no-resolv",
            "--no-hosts",
            "--conf-file=/dev/null",
        ]);
        command.args(["--pid-file=", "--user=root", "--local=/localhost/"]);
        command.arg("--host-record=localhost,127.0.0.1");
        for (service, address) in
            [("xmpp-client", addresses.starttls), ("xmpps-client", addresses.tls)]
        {
            let record = format!("_{service}._tcp.localhost,localhost,{},1,1", address.port());
            command.arg(format!("--srv-host={record}"));
        }
        let server = NameServer(command.stdin(Stdio::null()).spawn().expect("dnsmasq"));
        wait_for("the DNS server answers", || std::net::TcpStream::connect("127.0.0.1:53").is_ok());
        server
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl ClientProgram {
    /// Starts `programs/NAME.sh`, which writes the settings of the client and runs it. The folders
    /// of the repository that its lines `# needs FOLDER` name are copied into the client's folder.
    pub fn start(
        name: &str,
        kind: DisplayKind,
        server: &TestServer,
        jid: &str,
        password: &str,
    ) -> Result<ClientProgram, StepError> {
        let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/plays/clients/programs");
        let script = folder.path().join("start.sh");
        fs::copy(scripts.join(format!("{name}.sh")), &script)
            .map_err(|error| format!("{name}.sh: {error}"))?;
        let text = fs::read_to_string(&script).map_err(|error| error.to_string())?;
        for needed in text.lines().filter_map(|line| line.strip_prefix("# needs ")) {
            let needed = Path::new(env!("CARGO_MANIFEST_DIR")).join(needed);
            let mut copy = Command::new("cp");
            copy.arg("-r").arg(needed).arg(folder.path());
            run(copy)?;
        }
        for path in [folder.path(), &script] {
            chown(path, Some(NOBODY), Some(NOBODY)).map_err(|error| error.to_string())?;
        }
        let (name, children) = (name.to_owned(), Vec::new());
        let mut program = ClientProgram { name, kind, folder, display: String::new(), children };
        if kind == DisplayKind::Screen {
            program.open_screen()?;
        }
        let mut command = match kind {
            DisplayKind::Terminal => {
                program.tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "150"])
            }
            DisplayKind::Screen => program.command("bash"),
        };
        if kind == DisplayKind::Terminal {
            command.args(["-y", "50", "bash"]);
        }
        let web = server.addresses[0].web.port().to_string();
        command.arg(&script).env("JID", jid).env("PASSWORD", password).env("WEB", web);
        let log = fs::File::create(program.folder.path().join("log"));
        let log = log.map_err(|error| error.to_string())?;
        let errors = log.try_clone().map_err(|error| error.to_string())?;
        let child = command.stdin(Stdio::null()).stdout(log).stderr(errors).spawn();
        let mut child = child.map_err(|error| error.to_string())?;
        // the tmux command returns once the terminal exists; until then, it cannot be read
        if kind == DisplayKind::Terminal && !wait_for_exit(&mut child).success() {
            return Err(format!("{} gets no terminal: {}", program.name, program.log()));
        }
        program.children.push(child);
        Ok(program)
    }

    /// A command with the user and the environment of the client.
    fn command(&self, program: &str) -> Command {
        let home = self.folder.path();
        let id = NOBODY.to_string();
        let mut command = Command::new("setpriv");
        command
            .args(["--reuid", &id, "--regid", &id, "--clear-groups", program])
            .env_clear()
            .env("PATH", "/usr/bin:/bin:/usr/games")
            .env("HOME", home)
            .env("XDG_RUNTIME_DIR", home)
            .env("TMUX_TMPDIR", home)
            .env("DISPLAY", &self.display)
            .env("LANG", "C.UTF-8")
            .env("TERM", "xterm-256color")
            .env("GSETTINGS_BACKEND", "memory")
            .env("GIO_USE_VFS", "local")
            .env("GSK_RENDERER", "cairo")
            .env("NO_AT_BRIDGE", "1")
            .current_dir(home);
        command
    }

    fn tmux(&self, args: &[&str]) -> Command {
        let mut command = self.command("tmux");
        command.args(args);
        command
    }

    fn open_screen(&mut self) -> Result<(), StepError> {
        let mut command = Command::new("Xvfb");
        command.args(["-displayfd", "1", "-screen", "0", "1200x800x24", "-nolisten", "tcp", "-ac"]);
        let child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut child = child.map_err(|error| format!("Xvfb: {error}"))?;
        let lines = lines(child.stdout.take().ok_or("Xvfb has no output")?);
        self.children.push(child);
        let number = lines.recv_timeout(TIMEOUT).map_err(|_| "Xvfb does not start")?;
        self.display = format!(":{}", number.trim());
        // the window that was opened last fills the screen and gets the keyboard
        let mut manager = self.command("ratpoison");
        let child = manager.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.children.push(child.spawn().map_err(|error| format!("ratpoison: {error}"))?);
        Ok(())
    }

    /// Types a line. The first letter is typed alone, because some clients open their input line
    /// with it.
    pub fn type_line(&self, text: &str) -> Result<(), StepError> {
        let start = text.chars().next().map_or(0, char::len_utf8);
        let (first, rest) = text.split_at(start);
        for piece in [first, rest] {
            match self.kind {
                DisplayKind::Terminal => run(self.tmux(&["send-keys", "-l", "--", piece]))?,
                DisplayKind::Screen => run(self.xdotool(&["type", "--delay", "30", "--", piece]))?,
            };
        }
        match self.kind {
            DisplayKind::Terminal => run(self.tmux(&["send-keys", "Enter"])),
            DisplayKind::Screen => run(self.xdotool(&["key", "Return"])),
        }
        .map(drop)
    }

    /// Clicks at `point`, which is `X Y`.
    pub fn click(&self, point: &str) -> Result<(), StepError> {
        let (x, y) = point.split_once(' ').ok_or("a point is X Y")?;
        run(self.xdotool(&["mousemove", x, y, "click", "1"])).map(drop)
    }

    fn xdotool(&self, args: &[&str]) -> Command {
        let mut command = self.command("xdotool");
        command.args(args);
        command
    }

    /// Waits until the terminal contains this text, or the title of a window does.
    pub fn wait_for(&self, text: &str) -> Result<(), StepError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let seen = match self.kind {
                DisplayKind::Terminal => self.text()?,
                DisplayKind::Screen => self.titles(),
            };
            if seen.contains(text) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("{} does not show {text:?}, but:\n{seen}", self.name));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn text(&self) -> Result<String, StepError> {
        run(self.tmux(&["capture-pane", "-p", "-J"]))
    }

    fn titles(&self) -> String {
        let search = ["search", "--onlyvisible", "--name", "."];
        let windows = run(self.xdotool(&search)).unwrap_or_default();
        let title = |window: &str| run(self.xdotool(&["getwindowname", window])).ok();
        windows.lines().filter_map(title).collect()
    }

    /// Saves the contents of the display, as a picture or as text.
    pub fn capture(&self, name: &str) -> Result<PathBuf, StepError> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(SCREENSHOT_FOLDER);
        fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
        if self.kind == DisplayKind::Terminal {
            let path = folder.join(format!("{name}.txt"));
            fs::write(&path, self.text()?).map_err(|error| error.to_string())?;
            return Ok(path);
        }
        let (path, screenshot) =
            (folder.join(format!("{name}.png")), self.folder.path().join("png"));
        let mut command = self.command("scrot");
        run({
            command.arg("-o").arg(screenshot.with_extension("png"));
            command
        })?;
        fs::copy(screenshot.with_extension("png"), &path).map_err(|error| error.to_string())?;
        Ok(path)
    }

    /// The end of its log.
    pub fn log(&self) -> String {
        let log = fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
        let from = log.len().saturating_sub(2_000);
        log.get(from..).unwrap_or_default().to_owned()
    }

    /// Writes a file into its folder.
    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<(), StepError> {
        fs::write(self.folder.path().join(name), bytes).map_err(|error| error.to_string())
    }
}

impl Drop for ClientProgram {
    fn drop(&mut self) {
        if self.kind == DisplayKind::Terminal {
            let _ = run(self.tmux(&["kill-server"]));
        }
        // the display is stopped last
        for child in self.children.iter_mut().rev() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Runs a command, and returns its output.
fn run(mut command: Command) -> Result<String, StepError> {
    let done = output(&mut command, "");
    match done.status.success() {
        true => Ok(String::from_utf8_lossy(&done.stdout).into_owned()),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&done.stderr))),
    }
}
