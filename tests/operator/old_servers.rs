//! Debian's ejabberd and Prosody, filled by clients: they register accounts, add contacts, write to
//! each other and talk in chat rooms.

use std::fs::{self, File};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use jabiru::sasl::hash::HashFunction;
use jabiru_host::net::blocking::TcpStream;
use tempfile::TempDir;

use crate::support::deadline::{terminate, wait_for_exit_within};
use crate::support::raw::{HEADER, Raw};
use crate::support::{DOMAIN, STEP_TIME_MAX, erlang, free_port, wait_within};

/// Accounts per chat room.
pub(super) const ACCOUNTS_PER_ROOM: usize = 100;

/// Number of clients that work at the same time. They need less CPU time than the servers.
const CLIENTS: usize = 8;

/// Maximum time until a server has started: ejabberd is slow on a busy machine.
const START_TIME_MAX: Duration = Duration::from_secs(90);

/// Maximum time until ejabberd has exported its data.
const EXPORT_TIME_MAX: Duration = Duration::from_secs(600);

/// ejabberd prints this when it has started completely. It listens before that.
const READY: &str = "ready for clients";

/// A server of another project. Its data is in its folder.
pub(super) struct OldServer {
    folder: TempDir,
    address: SocketAddr,
    child: Child,
}

/// The password of an account on the old server, and so on the new one.
pub(super) fn password(number: usize) -> String {
    format!("secret {number}")
}

/// Calls `work` for each number below `count`, for several of them at the same time.
pub(super) fn for_each(count: usize, work: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(|| {
                loop {
                    match next.fetch_add(1, Ordering::Relaxed) {
                        number if number < count => work(number),
                        _ => break,
                    }
                }
            });
        }
    });
}

impl OldServer {
    /// Starts ejabberd, which has its data in its own database. When it stops, it exports all data
    /// to `move.sql`, and the accounts to files of XEP-0227.
    pub(super) fn ejabberd() -> OldServer {
        OldServer::ejabberd_with("", "")
    }

    /// Starts ejabberd, and lets it import a file of XEP-0227, which must succeed.
    pub(super) fn ejabberd_importing(file: &str) -> OldServer {
        let import = format!("ok = ejabberd_piefxis:import_file(<<\"{file}\">>), ");
        OldServer::ejabberd_with("  mod_blocking: {}\n  mod_privacy: {}\n", &import)
    }

    /// `modules` are further lines of the configuration, and `first` is Erlang code that runs before
    /// clients connect.
    fn ejabberd_with(modules: &str, first: &str) -> OldServer {
        let (folder, port) = (tempfile::tempdir().expect("a folder"), free_port());
        let path = folder.path().display().to_string();
        // the export looks for an SQL database, and must give up soon
        let config = format!(
            "hosts: [{DOMAIN}]\nloglevel: none\nsql_query_timeout: 1 second\n\
             listen:\n  - {{ port: {port}, ip: 127.0.0.1, module: ejabberd_c2s, shaper: none }}\n\
             auth_method: internal\nauth_password_format: scram\nregistration_timeout: infinity\n\
             modules:\n  mod_mam: {{ default: always }}\n\
             \x20 mod_muc: {{ default_room_options: {{ mam: true }} }}\n  mod_muc_admin: {{}}\n\
             \x20 mod_offline: {{}}\n  mod_private: {{}}\n  mod_register: {{ ip_access: all }}\n\
             \x20 mod_roster: {{}}\n  mod_vcard: {{}}\n{modules}"
        );
        fs::write(folder.path().join("ejabberd.yml"), config).expect("writable");
        let script = format!(
            "{{ok, _}} = application:ensure_all_started(ejabberd), {first}io:format(\"{READY}~n\"), \
             io:get_line(\"\"), \
             0 = ejabberd_ctl:process([\"export2sql\", \"{DOMAIN}\", \"{path}/move.sql\"]), \
             0 = ejabberd_ctl:process([\"export_piefxis\", \"{path}\"]), halt(0)."
        );
        let mut command = erlang::prepare(Command::new("erl"));
        command
            .args(["-noshell", "+K", "true", "-mnesia", "dir", &format!("\"{path}/data\"")])
            .args(["-eval", &script])
            .env("EJABBERD_CONFIG_PATH", "ejabberd.yml")
            .env("EJABBERD_LOG_PATH", "log")
            .env("ERL_CRASH_DUMP", "dump")
            .env("HOME", &path)
            .stdin(Stdio::piped());
        OldServer::start(folder, port, command, READY)
    }

    /// Starts Prosody with this value of `storage`. Its data is in the folder `data`.
    pub(super) fn prosody(storage: &str) -> OldServer {
        OldServer::prosody_with(storage, "", |_| {})
    }

    /// Starts Prosody with further `modules`, after `prepare` has filled its folder of data.
    pub(super) fn prosody_with(
        storage: &str,
        modules: &str,
        prepare: impl FnOnce(&Path),
    ) -> OldServer {
        let (folder, port) = (tempfile::tempdir().expect("a folder"), free_port());
        let path = folder.path().display();
        fs::create_dir(folder.path().join("data")).expect("writable");
        prepare(&folder.path().join("data"));
        // Prosody has one thread, so these settings reduce its work: fewer iterations for each
        // password, no archive expiry (which rewrites a list of all accounts for each new one), and
        // less frequent garbage collection (by default after each 5 % of growth).
        let config = format!(
            "run_as_root = true\ndaemonize = false\npidfile = \"{path}/pid\"\n\
             data_path = \"{path}/data\"\nlog = {{ error = \"*console\" }}\n\
             interfaces = {{ \"127.0.0.1\" }}\nc2s_ports = {{ {port} }}\n\
             c2s_require_encryption = false\nstorage = {storage}\n\
             authentication = \"internal_hashed\"\ndefault_iteration_count = 4096\n\
             archive_expires_after = \"never\"\ngc = {{ threshold = 400 }}\n\
             modules_disabled = {{ \"s2s\" }}\n\
             modules_enabled = {{ \"roster\"; \"saslauth\"; \"register_ibr\"; \"vcard\"; \"mam\"; {modules} }}\n\
             VirtualHost \"{DOMAIN}\"\n\
             Component \"conference.{DOMAIN}\" \"muc\"\nmodules_enabled = {{ \"muc_mam\" }}\n"
        );
        fs::write(folder.path().join("prosody.cfg.lua"), config).expect("writable");
        let mut command = Command::new("prosody");
        command.args(["-F", "--config", "prosody.cfg.lua"]).stdin(Stdio::null());
        OldServer::start(folder, port, command, "")
    }

    /// Waits until the server accepts connections and has printed `ready`.
    fn start(folder: TempDir, port: u16, mut command: Command, ready: &str) -> OldServer {
        let out = File::create(folder.path().join("out")).expect("writable");
        command.current_dir(folder.path()).stderr(out.try_clone().expect("a file")).stdout(out);
        let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let server = OldServer { folder, address: (Ipv4Addr::LOCALHOST, port).into(), child };
        wait_within(START_TIME_MAX, &format!("{command:?} starts"), || {
            server.log().contains(ready) && TcpStream::connect(server.address).is_ok()
        });
        server
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("out")).unwrap_or_default()
    }

    pub(super) fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Stops the server. ejabberd exports its data first.
    pub(super) fn stop(&mut self) {
        match &mut self.child.stdin {
            Some(stdin) => {
                stdin.write_all(b"\n").expect("an open pipe");
                let status = wait_for_exit_within(&mut self.child, EXPORT_TIME_MAX);
                assert!(status.success(), "the export has failed: {}", self.log());
            }
            None => terminate(&mut self.child),
        }
    }

    /// Creates an even number of accounts: `user0` and `user1` are contacts of each other, and so
    /// on. Each of them has an offline message, and some have created a chat room.
    pub(super) fn fill(&self, accounts: usize) {
        for_each(accounts / 2, |pair| self.fill_pair(2 * pair, accounts));
    }

    fn fill_pair(&self, first: usize, accounts: usize) {
        let second = first + 1;
        let [mut one, mut other] =
            [first, second].map(|number| self.set_up_account(number, accounts));
        one.send(presence("subscribe", second).as_bytes());
        other.read_until("type='subscribe'");
        other.send((presence("subscribed", first) + &presence("subscribe", first)).as_bytes());
        one.read_until("type='subscribe'");
        one.send(presence("subscribed", second).as_bytes());
        other.read_until("type='subscribed'");
        if first.is_multiple_of(ACCOUNTS_PER_ROOM) {
            talk_in_room(first, &mut one, &mut other);
        }
        for (client, to) in [(&mut one, second), (&mut other, first)] {
            let message = format!("<body>a word for user{to}</body>");
            client.send(
                format!("<message to='{}' type='chat'>{message}</message>", jid(to)).as_bytes(),
            );
            // the answer shows that the server has processed everything before
            client.send(b"<iq type='get' id='end'><query xmlns='jabber:iq:roster'/></iq>");
            client.read_until("id='end'");
        }
    }

    /// Registers an account, logs in, and stores data.
    fn set_up_account(&self, number: usize, accounts: usize) -> Raw {
        let (user, password) = (format!("user{number}"), password(number));
        let mut client = self.connect();
        client.send(HEADER.as_bytes());
        client.read_until("</stream:features>");
        let account = format!("<username>{user}</username><password>{password}</password>");
        client.send(
            format!(
                "<iq type='set' id='r' to='{DOMAIN}'><query xmlns='jabber:iq:register'>{account}\
                 </query></iq>"
            )
            .as_bytes(),
        );
        let answer = client.read_more_until_any(String::new(), &["type='result'", "type='error'"]);
        assert!(answer.contains("type='result'"), "{user}: {answer}");

        let mut client = self.connect();
        let mechanism = (HashFunction::Sha1, "SCRAM-SHA-1");
        client.scram_by(mechanism, DOMAIN, (&user, &password), "old");
        // only clients that have requested the roster get roster pushes
        let mut stanzas = "<iq type='get' id='l'><query xmlns='jabber:iq:roster'/></iq>".to_owned();
        for friend in [2, 4, 6].map(|offset| (number + offset) % accounts) {
            let item = format!("jid='{}' name='Friend {friend}'", jid(friend));
            let item = format!("<item {item}><group>Friends</group></item>");
            let query = format!("<query xmlns='jabber:iq:roster'>{item}</query>");
            stanzas += &format!("<iq type='set' id='c{friend}'>{query}</iq>");
        }
        // with a negative priority, messages for the account are stored offline
        stanzas += "<presence><priority>-1</priority></presence>";
        let vcard = format!("<vCard xmlns='vcard-temp'><FN>Person {number}</FN></vCard>");
        stanzas += &format!("<iq type='set' id='v'>{vcard}</iq>");
        client.send(stanzas.as_bytes());
        client.read_until("id='v'");
        client
    }

    pub(super) fn connect(&self) -> Raw {
        let tcp = TcpStream::connect(self.address).expect("the server listens");
        tcp.set_read_timeout(Some(STEP_TIME_MAX)).expect("a timeout");
        tcp.set_nodelay(true).expect("a socket");
        Raw::Plain(tcp)
    }
}

impl Drop for OldServer {
    fn drop(&mut self) {
        // it has ended already, unless the test fails
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            eprintln!("--- log of the old server\n{}", self.log());
        }
    }
}

fn jid(number: usize) -> String {
    format!("user{number}@{DOMAIN}")
}

fn presence(kind: &str, to: usize) -> String {
    format!("<presence type='{kind}' to='{}'/>", jid(to))
}

/// One client creates a persistent room, and both send a message there.
fn talk_in_room(number: usize, one: &mut Raw, other: &mut Raw) {
    const FORM: &str = "http://jabber.org/protocol/muc#roomconfig";
    let room = format!("room{number}@conference.{DOMAIN}");
    let enter = |nick: &str| {
        let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
        format!("<presence to='{room}/{nick}'>{x}</presence>")
    };
    let groupchat =
        |text: &str| format!("<message type='groupchat' to='{room}'><body>{text}</body></message>");
    one.send(enter("host").as_bytes());
    one.read_until("code='201'");
    let field =
        |name: &str, value: &str| format!("<field var='{name}'><value>{value}</value></field>");
    let fields = field("FORM_TYPE", FORM) + &field("muc#roomconfig_persistentroom", "1");
    let form = format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>");
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
    one.send(format!("<iq type='set' id='room' to='{room}'>{query}</iq>").as_bytes());
    let answer = one.read_until("id='room'");
    assert!(!answer.contains("type='error'"), "{room}: {answer}");
    other.send(enter("guest").as_bytes());
    other.read_until("code='110'");
    one.send(groupchat("welcome").as_bytes());
    other.read_until("welcome");
    other.send(groupchat("thank you").as_bytes());
    one.read_until("thank you");
}
