//! `jabiru top` in a terminal.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use crate::support::{JABIRU, Node, Nodes, deadline, wait_for};
use crate::{check, run_command};

/// Escape sequences that leave the screen of a program, and that show the cursor.
const LEFT: &str = "\u{1b}[?1049l";
const CURSOR: &str = "\u{1b}[?25h";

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
    fn open(node: &Node, folder: &Path, more: &str) -> Self {
        let output = folder.join("typescript");
        let socket = node.socket();
        let command = format!(
            "stty cols {COLUMNS} rows {LINES}; {more} exec '{JABIRU}' top --socket '{socket}'"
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

    /// All that it has written.
    fn written(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.output).unwrap_or_default()).into_owned()
    }

    /// What is on the screen: only what changes is written.
    fn shown(&self) -> String {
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

    fn wait_for(&self, words: &str) {
        wait_for(words, || self.shown().contains(words));
    }

    /// Presses a key that ends it, and checks that the terminal is as before.
    fn end(mut self, key: &[u8]) {
        self.keys.write_all(key).expect("it reads");
        assert!(deadline::ended(&mut self.child).success(), "{}", self.shown());
        let written = self.written();
        assert!(written.contains(LEFT) && written.contains(CURSOR), "{written:?}");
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
    terminal.end(b"q");
}

#[test]
fn top_respects_no_color_and_sigterm() {
    let nodes = Nodes::start(1);
    let folder = nodes.folder.path();
    let command = "export NO_COLOR=1; echo $$ > pid;";
    let terminal =
        Terminal::open(&nodes.list[0], folder, &format!("cd '{}'; {command}", folder.display()));
    terminal.wait_for("all is well");
    assert!(!terminal.written().contains(COLOUR), "{:?}", terminal.shown());
    let pid = fs::read_to_string(folder.join("pid")).expect("written");
    deadline::succeed(Command::new("kill").args(["-TERM", pid.trim()]), "");
    wait_for("the terminal is as before", || terminal.written().contains(LEFT));
}

#[test]
fn top_needs_a_terminal() {
    check(&["top", "--socket", "/nowhere"], 2, "needs a terminal");
    assert_eq!(run_command(&["top", "--help"], "").0, 0);
}
