//! Compares `jabiru ctl` with Debian's `ejabberdctl`: with the same arguments, both must print the
//! same and end with the same exit code. `ejabberdctl` starts Erlang for each command, and lets the
//! server carry it out by `ejabberd_ctl:process`. Here one server reads all commands.

use std::fs;
use std::io::{Read, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use jabiru_host::net::blocking::TcpStream;
use jabiru_simulator::simulated;
use tempfile::TempDir;

use crate::accounts::check;
use crate::domains::{add_account, has, log_in};
use crate::support::deadline::{Deadline, lines};
use crate::support::raw::{HEADER, Raw};
use crate::support::{Nodes, STEP_TIME_MAX, erlang, free_port, run, wait_for};

/// Erlang code that reads one command per line, with its arguments separated by `|`, and prints the
/// exit code after the command's output.
const COMMAND_LOOP: &str = r#"spawn(fun() -> F = fun(F) -> case io:get_line("") of eof -> halt(0); L ->
    Words = string:split(string:trim(L, trailing, "\n"), "|", all),
    io:format("\x{1}~p~n", [catch ejabberd_ctl:process(Words)]), F(F) end end, F(F) end)."#;

/// Maximum time until ejabberd has started, also on a busy machine.
const START_TIME_MAX: Duration = Duration::from_secs(120);

/// Debian's ejabberd. It listens only on this machine, and has no other nodes.
struct Ejabberd {
    _folder: TempDir,
    port: u16,
    child: Child,
    input: ChildStdin,
    lines: Receiver<String>,
}

impl Ejabberd {
    fn start() -> Ejabberd {
        let folder = tempfile::tempdir().expect("a folder");
        let port = free_port();
        let config = format!(
            "hosts:\n  - localhost\n  - other.localhost\nlisten:\n\
             \x20 - {{ port: {port}, ip: \"127.0.0.1\", module: ejabberd_c2s }}\n\
             auth_method: internal\nauth_use_cache: false\nmodules:\n\
             \x20 mod_admin_extra: {{}}\n  mod_last: {{}}\n  mod_mam: {{}}\n  mod_muc: {{}}\n\
             \x20 mod_muc_admin: {{}}\n  mod_offline: {{}}\n  mod_roster: {{}}\n\
             \x20 mod_shared_roster: {{}}\n  mod_vcard: {{}}\n"
        );
        let at = |name: &str| folder.path().join(name);
        fs::write(at("ejabberd.yml"), config).expect("writable");
        let mut child = erlang::prepare(Command::new("erl"))
            .args(["-noshell", "+K", "true", "-mnesia", "dir"])
            .arg(format!("\"{}\"", at("data").display()))
            .args(["-ejabberd", "quiet", "true", "-s", "ejabberd", "-eval", COMMAND_LOOP])
            .env("EJABBERD_CONFIG_PATH", at("ejabberd.yml"))
            .env("EJABBERD_LOG_PATH", at("log"))
            .env("ERL_CRASH_DUMP", at("dump"))
            .env("HOME", folder.path())
            .current_dir(folder.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("Erlang is installed: `scripts/test --setup` installs ejabberd");
        let input = child.stdin.take().expect("piped");
        let lines = lines(child.stdout.take().expect("piped"));
        let mut ejabberd = Ejabberd { _folder: folder, port, child, input, lines };
        // ejabberd answers as soon as it has started
        writeln!(ejabberd.input, "status").expect("an open pipe");
        assert_eq!(ejabberd.read_result("status", START_TIME_MAX).0, 0);
        ejabberd
    }

    /// Runs a command. Returns its exit code and its output.
    fn run_command(&mut self, line: &str) -> (i32, String) {
        writeln!(self.input, "{line}").expect("an open pipe");
        self.read_result(line, STEP_TIME_MAX)
    }

    fn read_result(&self, line: &str, timeout: Duration) -> (i32, String) {
        let deadline = Deadline::after(timeout);
        let mut output = String::new();
        loop {
            let received = self.lines.recv_timeout(deadline.left());
            let received = received.unwrap_or_else(|_| panic!("no exit code for {line}: {output}"));
            let Some((last, code)) = received.split_once('\u{1}') else {
                output += &(received + "\n");
                continue;
            };
            let output = (output + last).replace("nonode@nohost", "n0");
            let output = output.replace("ejabberd 23.01-1", "SERVER");
            // ejabberd stores no value for a contact without a pending request
            return (code.parse().unwrap_or(-1), output.replace("\tundefined\t", "\tnone\t"));
        }
    }

    /// Connects a client and makes it available.
    fn online(&self, user: &str, resource: &str) -> TcpStream {
        use base64::Engine as _;
        let mut tcp = TcpStream::connect(("127.0.0.1", self.port)).expect("ejabberd listens");
        let plain = base64::engine::general_purpose::STANDARD.encode(format!("\0{user}\0secret"));
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        let bind = "urn:ietf:params:xml:ns:xmpp-bind";
        for (xml, end) in [
            (HEADER.to_owned(), "</stream:features>"),
            (format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>"), "<success"),
            (HEADER.to_owned(), "</stream:features>"),
            (
                format!(
                    "<iq type='set' id='b'><bind xmlns='{bind}'><resource>{resource}</resource>\
                     </bind></iq>"
                ),
                "</iq>",
            ),
            ("<presence/>".to_owned(), "<presence"),
        ] {
            tcp.write_all(xml.as_bytes()).expect("sent");
            let deadline = Deadline::after(STEP_TIME_MAX);
            let (mut received, mut buffer) = (String::new(), [0; 4_096]);
            while !received.contains(end) {
                let read = deadline.limit(&tcp).and_then(|()| tcp.read(&mut buffer));
                let count = read.expect("an answer");
                assert!(count > 0, "ejabberd has closed the connection: {received}");
                received += &String::from_utf8_lossy(&buffer[..count]);
            }
        }
        tcp
    }
}

impl Drop for Ejabberd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn jabiru_ctl(nodes: &Nodes, args: &[&str]) -> (i32, String) {
    let socket = format!("--socket={}", nodes.list[0].socket());
    let output = run(&[&["ctl", &socket], args].concat(), "");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let version = concat!("jabiru ", env!("CARGO_PKG_VERSION"));
    (output.status.code().unwrap_or(-1), text.replace(version, "SERVER"))
}

/// The sorted lines, with a placeholder for each time.
fn sorted(text: &str) -> Vec<String> {
    let is_time =
        |field: &str| field.len() >= 20 && field.ends_with('Z') && field.starts_with("20");
    let line = |line: &str| {
        let fields = line.split('\t').map(|field| if is_time(field) { "TIME" } else { field });
        fields.collect::<Vec<_>>().join("\t")
    };
    let mut lines: Vec<String> = text.lines().map(line).collect();
    lines.sort();
    lines
}

#[test]
fn output_and_exit_codes_match_ejabberdctl() {
    let (nodes, mut ejabberd) = (Nodes::start(1), Ejabberd::start());
    let compare = |ejabberd: &mut Ejabberd, line: &str| {
        let args: Vec<&str> = line.split('|').collect();
        let (theirs, ours) = (ejabberd.run_command(line), jabiru_ctl(&nodes, &args));
        assert_eq!((ours.0, sorted(&ours.1)), (theirs.0, sorted(&theirs.1)), "{line}");
    };
    for line in [
        "status",
        "register|romeo|localhost|secret",
        "register|romeo|localhost|secret",
        "register|romeo|nowhere|secret",
        "register|a b|localhost|secret",
        "register|x|localhost|",
        "register|juliet|localhost|secret",
        "registered_users|localhost",
        "registered_users|nowhere",
        "registered_vhosts",
        "check_account|romeo|localhost",
        "check_account|nobody|localhost",
        "check_password|romeo|localhost|secret",
        "check_password|romeo|localhost|wrong",
        "change_password|nobody|localhost|new",
        "change_password|juliet|localhost|",
        "get_last|romeo|localhost",
        "get_last|nobody|localhost",
        "connected_users_number",
    ] {
        compare(&mut ejabberd, line);
    }
    let their_clients = [ejabberd.online("romeo", "garden"), ejabberd.online("juliet", "home")];
    let our_clients = [("romeo", "garden"), ("juliet", "home")].map(|(user, resource)| {
        let mut raw = Raw::direct(&nodes.list[0]);
        raw.bind(user, "secret", resource);
        raw.send(b"<presence/>");
        raw.read_until("<presence");
        raw
    });
    for line in [
        "connected_users",
        "connected_users_number",
        "connected_users_vhost|localhost",
        "user_resources|romeo|localhost",
        "num_resources|romeo|localhost",
        "stats|registeredusers",
        "stats|onlineusers",
        "stats_host|onlineusers|other.localhost",
        "get_last|romeo|localhost",
        "kick_session|juliet|localhost|home|go away",
        "kick_user|romeo|localhost",
        "kick_user|nobody|localhost",
    ] {
        compare(&mut ejabberd, line);
    }
    // ejabberd answers before it has ended the sessions
    wait_for("the sessions have ended", || {
        ejabberd.run_command("connected_users_number").1.trim() == "0"
    });
    for line in [
        "connected_users",
        "add_rosteritem|juliet|localhost|romeo|localhost|Romy|Friends;Montague|both",
        "get_roster|juliet|localhost",
        "get_roster|romeo|localhost",
        "delete_rosteritem|juliet|localhost|romeo|localhost",
        "get_roster|juliet|localhost",
        "send_message|chat|juliet@localhost|romeo@localhost||hello",
        "create_room|hall|conference.localhost|localhost",
        "create_room|hall|conference.localhost|localhost",
        "create_room|hall|nowhere|localhost",
        "set_room_affiliation|hall|conference.localhost|romeo@localhost|owner",
        "set_room_affiliation|hall|conference.localhost|romeo@localhost|king",
        "set_room_affiliation|cellar|conference.localhost|romeo@localhost|owner",
        "muc_online_rooms|global",
        "muc_online_rooms|conference.localhost",
        "destroy_room|hall|conference.localhost",
        "destroy_room|hall|conference.localhost",
        "muc_online_rooms|global",
        "get_offline_count|romeo|localhost",
        "get_offline_count|juliet|localhost",
        "get_vcard|romeo|localhost|FN",
        "set_vcard|romeo|localhost|FN|Romeo <3",
        "set_vcard|romeo|localhost|URL|example.org",
        "get_vcard|romeo|localhost|FN",
        "get_vcard|romeo|localhost|EMAIL",
        "srg_create|bots|localhost|Bots|Robots|bots",
        "srg_create|staff|localhost|Staff|All of us|staff",
        "srg_create|staff|localhost|Our staff|All of us|staff\\nbots",
        "srg_create|quiet|localhost|Quiet||",
        "srg_list|localhost",
        "srg_delete|quiet|localhost",
        "srg_user_add|romeo|localhost|staff|localhost",
        "srg_user_add|romeo|localhost|staff|localhost",
        "srg_get_members|staff|localhost",
        "srg_get_members|none|localhost",
        "srg_user_del|romeo|localhost|staff|localhost",
        "srg_user_del|romeo|localhost|staff|localhost",
        "srg_get_members|staff|localhost",
        "srg_delete|staff|localhost",
        "srg_delete|staff|localhost",
        "srg_delete|bots|localhost",
        "srg_list|localhost",
        "reload_config",
        "ban_account|romeo|localhost|spam",
        "check_password|romeo|localhost|secret",
        "unregister|romeo|localhost",
        "unregister|romeo|localhost",
        "unregister|romeo|nowhere",
        "delete_old_messages|30",
        "delete_old_mam_messages|chat|30",
        "delete_old_mam_messages|all|30",
        "delete_old_users|1000",
        "delete_old_users|0",
        "registered_users|localhost",
    ] {
        compare(&mut ejabberd, line);
    }
    drop((their_clients, our_clients));
}

#[test]
fn commands_work_on_any_node_while_one_is_killed() {
    simulated!();
    let mut nodes = Nodes::start(3);
    nodes.list[0].kill();
    let [_, one, other] = &nodes.list[..] else { panic!("three nodes") };
    one.jabiru(&["ctl", "register", "romeo", "localhost", "secret"], "");
    other.jabiru(&["ctl", "check_password", "romeo", "localhost", "secret"], "");
    other.jabiru(&["ctl", "change_password", "romeo", "localhost", "fresh"], "");
    one.jabiru(&["ctl", "check_password", "romeo", "localhost", "fresh"], "");
    other.jabiru(&["ctl", "register", "juliet", "localhost", "secret"], "");
    for node in [one, other] {
        let listed = node.jabiru(&["ctl", "registered_users", "localhost"], "");
        assert_eq!(listed, "juliet\nromeo\n", "{}", node.name);
    }
}

#[test]
fn invalid_commands_are_explained_and_passwords_warned_about() {
    simulated!();
    let nodes = Nodes::start(1);
    let (exit, text) = jabiru_ctl(&nodes, &["register", "romeo", "localhost"]);
    assert!(exit == 1 && text.ends_with("requires 1 more argument.\n"), "{text}");
    assert_eq!(jabiru_ctl(&nodes, &["dance"]), (1, "Error: unknown command 'dance'.\n".into()));
    let (exit, text) = jabiru_ctl(&nodes, &["help"]);
    assert!(exit == 0 && text.contains("unregister user host"), "{text}");
    let socket = format!("--socket={}", nodes.list[0].socket());
    let output = run(&["ctl", &socket, "register", "romeo", "localhost", "-secret"], "");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success() && stderr.contains("can see a password"), "{stderr}");
    assert_eq!(jabiru_ctl(&nodes, &["check_password", "romeo", "localhost", "-secret"]).0, 0);
    assert_eq!(jabiru_ctl(&nodes, &["unban_account", "romeo", "localhost"]), (0, String::new()));
    let no_node = run(&["ctl", "--socket=/nowhere", "status"], "");
    assert_eq!(no_node.status.code(), Some(3));
}

#[test]
fn lists_have_the_forms_of_old_and_new_versions_of_ejabberd() {
    simulated!();
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let ctl = |line: &str| node.jabiru(&format!("ctl|{line}").split('|').collect::<Vec<_>>(), "");
    let groups = || {
        let roster = ctl("get_roster|romeo|localhost");
        roster.lines().filter_map(|line| line.rsplit('\t').next()).collect::<Vec<_>>().join("|")
    };
    for (list, expected) in [("A, B", "A|B"), ("A;B", "A|B"), ("Klein, Bert;", "Klein, Bert")] {
        ctl(&format!("add_rosteritem|romeo|localhost|j|elsewhere|J|{list}|both"));
        assert_eq!(groups(), expected);
    }
    ctl("delete_rosteritem|romeo|localhost|j|elsewhere");
    ctl("srg_create|staff|localhost|Staff||staff,bots");
    for user in ["romeo", "juliet"] {
        ctl(&format!("srg_user_add|{user}|localhost|staff|localhost"));
    }
    wait_for("the members see each other", || groups() == "Staff");
    ctl("srg_create|staff|localhost|Staff||");
    wait_for("the members see no group", || groups().is_empty());

    assert_eq!(crate::accounts::run_command(node, &["ctl", "reload_config"]), (0, String::new()));
    node.configure("iterations = 4096", "iterations = 4097");
    check(node, &["ctl", "reload_config"], 0, "needs a restart: sasl.iterations");
    assert_eq!(ctl("reload_config"), "", "standard output is as that of ejabberdctl");
}

#[test]
fn accounts_of_a_service_are_found_before_their_first_login() {
    let accounts = tempfile::tempdir().expect("a folder");
    for name in ["romeo", "juliet", "nurse", "paris"] {
        fs::write(accounts.path().join(name), "secret").expect("writable");
    }
    let script =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/operator/external_accounts/accounts.py");
    let command = format!("['/usr/bin/env', 'python3', {script:?}, {:?}]", accounts.path());
    let nodes =
        Nodes::start_with(1, &format!("[[auth]]\ntimeout = '20s'\nprogram.command = {command}"));
    assert_eq!(jabiru_ctl(&nodes, &["check_account", "romeo", "localhost"]), (0, String::new()));
    assert_eq!(
        jabiru_ctl(&nodes, &["check_account", "x", "localhost"]),
        (1, "Error: false\n".into())
    );
    assert_eq!(jabiru_ctl(&nodes, &["set_vcard", "juliet", "localhost", "FN", "J"]).0, 0);
    assert_eq!(jabiru_ctl(&nodes, &["get_vcard", "juliet", "localhost", "FN"]), (0, "J\n".into()));
    check(&nodes.list[0], &["send", "localhost", "nurse@localhost", "x"], 0, "sent");
    check(&nodes.list[0], &["roster", "paris@localhost"], 0, "0 contacts");
    // the program ends when it gets this password
    let (exit, text) = jabiru_ctl(&nodes, &["check_password", "romeo", "localhost", "die"]);
    assert!(exit == 1 && text.contains("does not answer"), "{text}");
}

#[test]
fn each_domain_has_its_own_groups_and_no_argument_is_ignored() {
    simulated!();
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    let ctl = |line: &str| node.jabiru(&format!("ctl|{line}").split('|').collect::<Vec<_>>(), "");
    let hosts = ["localhost", "other.localhost"];
    for host in hosts {
        ctl(&format!("srg_create|staff|{host}||Of {host}|staff,bots"));
    }
    // the first domain has named this group, and the second one creates it first
    for host in hosts.into_iter().rev() {
        ctl(&format!("srg_create|bots|{host}|Bots||"));
        for (user, group) in [("ann", "staff"), ("bob", "staff"), ("bot", "bots")] {
            add_account(node, &format!("{user}@{host}"));
            ctl(&format!("srg_user_add|{user}|{host}|{group}|{host}"));
        }
    }
    for host in hosts {
        assert_eq!(
            ctl(&format!("srg_get_members|staff|{host}")),
            format!("ann@{host}\nbob@{host}\n")
        );
        assert_eq!(ctl(&format!("srg_list|{host}")), "bots\nstaff\n");
        has(
            &ctl(&format!("srg_get_info|staff|{host}")),
            &[&format!("\tOf {host}\n"), "\tbots,staff\n"],
            &[],
        );
        let roster = || ctl(&format!("get_roster|ann|{host}"));
        wait_for("the roster has the groups", || roster().contains(&format!("bot@{host}")));
        assert_eq!(roster().matches('@').count(), 2, "{}", roster());
    }
    node.jabiru(&["group", "add", "both", "ann@localhost", "ann@other.localhost"], "");
    for group in ["staff", "staff", "both"] {
        ctl(&format!("srg_delete|{group}|localhost"));
    }
    assert_eq!(ctl("srg_list|localhost"), "bots\n");
    assert_eq!(ctl("srg_list|other.localhost"), "both\nbots\nstaff\n");

    let mut ann = log_in(node, "ann@localhost", "desk");
    ctl("kick_session|ann|localhost|desk|moved to <new>");
    has(&ann.read_until("</stream:error>"), &["moved to &lt;new"], &[]);
    has(&ctl("help|srg_list"), &["srg_list"], &["unregister"]);
    for (line, warning) in [
        ("create_room a conference.localhost other.localhost", "the host has no effect"),
        ("create_room_with_opts b conference.localhost localhost persistent:false", "persistent"),
        ("change_room_option b conference.localhost password_protected true", "no effect"),
        ("send_message chat ann@localhost b@conference.localhost s text", "sender have no effect"),
    ] {
        check(node, &Vec::from_iter(["ctl"].into_iter().chain(line.split(' '))), 0, warning);
    }
}
