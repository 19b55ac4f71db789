//! `jabiru top` in a terminal.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use crate::support::{JABIRU, Node, Nodes, deadline, wait_for};
use crate::{check, run_command};

/// Escape sequences that leave the alternate screen, and that show the cursor.
const LEAVE_SCREEN: &str = "\u{1b}[?1049l";
const SHOW_CURSOR: &str = "\u{1b}[?25h";

/// Part of the sequences that choose a colour.
const COLOUR: &str = "38;5;";

const COLUMNS: usize = 80;
const LINES: usize = 24;

/// `jabiru top` in a terminal of 80 columns and 24 lines, which `script` (util-linux) provides.
struct Terminal {
    child: Child,
    keys: ChildStdin,
    output: PathBuf,
}

impl Terminal {
    fn open(node: &Node, folder: &Path, prefix: &str) -> Self {
        let output = folder.join("typescript");
        let socket = node.socket();
        let command = format!(
            "stty cols {COLUMNS} rows {LINES}; {prefix} exec '{JABIRU}' top --socket '{socket}'"
        );
        let mut child = Command::new("script")
            .args(["--quiet", "--flush", "--return", "--command", &command])
            .arg(&output)
            .env("TERM", "xterm-256color")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("this test needs `script`: apt install bsdutils");
        let keys = child.stdin.take().expect("piped");
        Self { child, keys, output }
    }

    /// All output so far.
    fn written(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.output).unwrap_or_default()).into_owned()
    }

    /// The screen, reconstructed from the output, which contains only changes.
    fn screen(&self) -> String {
        let mut screen = vec![vec![' '; COLUMNS]; LINES];
        let (mut line, mut column) = (0, 0);
        let written = self.written();
        let mut rest = written.chars();
        while let Some(one) = rest.next() {
            if one != '\u{1b}' {
                let cell = screen.get_mut(line).and_then(|line| line.get_mut(column));
                cell.into_iter().for_each(|cell| *cell = one);
                column += 1;
                continue;
            }
            // ESC [ numbers letter
            let text = rest.as_str();
            let text = text.strip_prefix('[').unwrap_or(text);
            let end = text.find(|one: char| one.is_ascii_alphabetic()).unwrap_or(0);
            let (numbers, letter) = text.split_at(end);
            if letter.starts_with('H') {
                let mut numbers = numbers.split(';').map(|one| one.parse().unwrap_or(1));
                line = numbers.next().unwrap_or(1) - 1;
                column = numbers.next().unwrap_or(1) - 1;
            }
            rest = letter.get(1..).unwrap_or_default().chars();
        }
        screen.iter().map(|line| line.iter().collect::<String>() + "\n").collect()
    }

    fn wait_for(&self, text: &str) {
        wait_for(text, || self.screen().contains(text));
    }

    /// Presses a key that ends `jabiru top`, and checks that the terminal is restored.
    fn quit(mut self, key: &[u8]) {
        self.keys.write_all(key).expect("an open pipe");
        assert!(deadline::wait_for_exit(&mut self.child).success(), "{}", self.screen());
        let written = self.written();
        assert!(written.contains(LEAVE_SCREEN) && written.contains(SHOW_CURSOR), "{written:?}");
    }
}

#[test]
fn top_survives_a_restart_of_its_node() {
    let mut nodes = Nodes::start(2);
    let folder = nodes.folder.path().to_owned();
    let terminal = Terminal::open(&nodes.list[0], &folder, "");
    terminal.wait_for("all is well");
    assert!(terminal.written().contains(COLOUR));
    nodes.list[0].kill();
    terminal.wait_for("does not answer");
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    nodes.list[1].kill();
    terminal.wait_for("n1 is gone");
    terminal.quit(b"q");
}

#[test]
fn top_respects_no_color_and_sigterm() {
    let nodes = Nodes::start(1);
    let folder = nodes.folder.path();
    let command = "export NO_COLOR=1; echo $$ > pid;";
    let terminal =
        Terminal::open(&nodes.list[0], folder, &format!("cd '{}'; {command}", folder.display()));
    terminal.wait_for("all is well");
    assert!(!terminal.written().contains(COLOUR), "{:?}", terminal.screen());
    let pid = fs::read_to_string(folder.join("pid")).expect("written");
    deadline::succeed(Command::new("kill").args(["-TERM", pid.trim()]), "");
    wait_for("the terminal is restored", || terminal.written().contains(LEAVE_SCREEN));
}

#[test]
fn top_needs_a_terminal() {
    check(&["top", "--socket", "/nowhere"], 2, "needs a terminal");
    assert_eq!(run_command(&["top", "--help"], "").0, 0);
}
