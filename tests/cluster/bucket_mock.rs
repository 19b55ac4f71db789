//! A bucket that misbehaves, and the services that give the keys of roles: one mock on loopback.
//! The S3 client opens its own sockets, so these tests cannot be simulated.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use crate::copies::{expect_files, log_in, slot, upload};
use crate::drain::run_command;
use crate::support::files::put;
use crate::support::{Node, Nodes, run, wait_for};

/// What a client proves its identity with, to get the key of the role.
const IDENTITY: &str = "identity-of-the-pod";

/// A bucket whose name is in the host.
#[derive(Default)]
struct State {
    objects: BTreeMap<String, String>,
    /// Only `id-N` with `token-N` is accepted. Signatures are left to the tests with a real server.
    key: u32,
    refuses_writes: bool,
    refused_writes: usize,
    busy_until: Option<Instant>,
    /// Whether it has room only for probes.
    is_full: bool,
    deletions: usize,
    /// How many further requests for a key fail.
    throttled: usize,
}

struct Mock {
    url: String,
    state: Arc<Mutex<State>>,
}

fn error(status: u16, code: &str) -> (u16, String) {
    (status, format!("<Error><Code>{code}</Code></Error>"))
}

impl State {
    fn give_key(&self, is_entitled: bool, is_xml: bool) -> (u16, String) {
        let end = jabiru::xmpp::date::utc(SystemTime::now() + Duration::from_secs(3_600));
        let fields = BTreeMap::from([
            ("AccessKeyId", format!("id-{}", self.key)),
            ("SecretAccessKey", "secret".into()),
            (if is_xml { "SessionToken" } else { "Token" }, format!("token-{}", self.key)),
            ("Expiration", end),
        ]);
        let xml = fields.iter().map(|(name, text)| format!("<{name}>{text}</{name}>"));
        match (is_entitled, is_xml) {
            (false, _) => error(400, "InvalidIdentityToken"),
            (true, true) => (200, format!("<Credentials>{}</Credentials>", String::from_iter(xml))),
            (true, false) => (200, serde_json::json!(fields).to_string()),
        }
    }

    fn list(&self, query: &str) -> String {
        let query = query.replace("%2F", "/");
        let value = |name| query.split('&').find_map(|pair| pair.strip_prefix(name)).unwrap_or("");
        let names = self.objects.keys().map(|path| &path[1..]);
        let names = names
            .filter(|name| name.starts_with(value("prefix=")) && *name > value("start-after="));
        let rest = "<Size>1</Size><LastModified>2020-01-01T00:00:00Z</LastModified>";
        let entries = names.map(|name| format!("<Contents><Key>{name}</Key>{rest}</Contents>"));
        format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(entries))
    }

    fn answer(&mut self, head: &str, body: String) -> (u16, String) {
        let words: Vec<&str> = head.split(' ').collect();
        let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
        let has_key = head.contains(&format!("Credential=id-{}/", self.key))
            && head.contains(&format!("x-amz-security-token: token-{}\r", self.key));
        let has_identity = head.contains(&format!(": {IDENTITY}\r"));
        match (words[0], path) {
            ("POST", "/sts") if self.throttled > 0 => {
                self.throttled -= 1;
                error(400, "Throttling")
            }
            ("POST", "/sts") => {
                let token = format!("WebIdentityToken={IDENTITY}");
                let wanted = ["Action=AssumeRoleWithWebIdentity", "RoleArn=arn%3Afiles", &token];
                self.give_key(wanted.iter().all(|one| body.split('&').any(|it| it == *one)), true)
            }
            ("PUT", "/latest/api/token") => (200, IDENTITY.into()),
            ("GET", "/latest/meta-data/iam/security-credentials/") => (200, "files".into()),
            ("GET", "/pod" | "/latest/meta-data/iam/security-credentials/files") => {
                self.give_key(has_identity, false)
            }
            ("GET", "/task") => self.give_key(true, false),
            _ if !has_key => error(400, "ExpiredToken"),
            _ if self.busy_until.is_some_and(|end| Instant::now() < end) => error(503, "SlowDown"),
            ("GET", "/") => (200, self.list(query)),
            ("PUT", _) if self.refuses_writes => {
                self.refused_writes += 1;
                error(403, "AccessDenied")
            }
            ("PUT", _) if self.is_full && !path.contains("probe") => error(403, "QuotaExceeded"),
            ("PUT", _) => {
                self.objects.insert(path.to_owned(), body);
                (200, String::new())
            }
            ("DELETE", _) => {
                self.deletions += 1;
                self.objects.remove(path);
                (204, String::new())
            }
            _ => match self.objects.get(path) {
                Some(object) if head.contains("range: bytes=1-2") => (206, object[1..3].into()),
                Some(object) => (200, object.clone()),
                None => error(404, "NoSuchKey"),
            },
        }
    }
}

fn serve(mut tcp: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(tcp);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Ok(());
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let body = io::read_to_string(reader.take(length.unwrap_or(0)))?;
    let (status, body) = state.lock().expect("no panic").answer(&head, body);
    let range = if status == 206 { "Content-Range: bytes 1-2/6\r\n" } else { "" };
    let headers =
        format!("{range}ETag: \"1\"\r\nConnection: close\r\nContent-Length: {}", body.len());
    tcp.write_all(format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}").as_bytes())
}

impl Mock {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let mock = Self { url, state: Arc::default() };
        let state = Arc::clone(&mock.state);
        std::thread::spawn(move || {
            // fails if the node has ended
            listener.incoming().flatten().for_each(|tcp| drop(serve(&tcp, &state)));
        });
        mock
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }

    /// A node with `keys`, in which `MOCK` stands for the address, and with the files for them.
    fn prepare(&self, keys: &str) -> Nodes {
        let section = format!("[upload.s3]\nurl = 'MOCK/chat/files'\n{keys}");
        let nodes = Nodes::prepare(1, &section.replace("MOCK", &self.url));
        write_key(&nodes.list[0], 0);
        nodes
    }
}

fn write_key(node: &Node, key: u32) {
    let [id, token] = ["id", "token"].map(|part| format!("{part}-{key}"));
    for (name, text) in [("id", &*id), ("token", &token), ("secret", "s"), ("identity", IDENTITY)] {
        fs::write(node.folder.join(name), format!("{text} \r\n")).expect("writable");
    }
}

const OWN_KEY: &str =
    "access_key_id_file = 'id'\nsecret_key_file = 'secret'\nsession_token_file = 'token'";
const WEB_IDENTITY: &str =
    "sts_url = 'MOCK/sts'\nrole_arn = 'arn:files'\nweb_identity_token_file = 'identity'";

fn has_alarm(node: &Node) -> bool {
    run_command(node, &["status"]).1.contains("files cannot be stored")
}

#[test]
fn bucket_gets_its_key_from_the_source_that_is_named() {
    let mock = Mock::start();
    for (keys, expected) in [
        (OWN_KEY, "works"),
        (WEB_IDENTITY, "works"),
        ("container_url = 'MOCK/pod'\ncontainer_token_file = 'identity'", "works"),
        ("container_url = 'MOCK/task'", "works"),
        ("metadata_url = 'MOCK'", "works"),
        ("access_key_id = 'id-0'\nsecret_key_file = 'secret'", "ExpiredToken"),
        ("container_url = 'MOCK/pod'", "container_url gives no key"),
        (&WEB_IDENTITY.replace("arn:files", "arn:other"), "it answers InvalidIdentityToken"),
    ] {
        let nodes = mock.prepare(keys);
        let config = nodes.list[0].folder.join("jabiru.toml").display().to_string();
        let output = run(&["check", "-c", &config], "");
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        assert!(printed.contains(expected) && !printed.contains(IDENTITY), "{keys}: {printed}");
        assert_eq!(output.status.success(), expected == "works", "{keys}: {printed}");
    }
    assert!(mock.state().objects.is_empty());
}

#[test]
fn bucket_that_refuses_writes_is_an_alarm_and_a_busy_one_is_waited_for() {
    let mock = Mock::start();
    let expired = format!("/chat/files/{:010x}{:032x}", 1_000_000_000, 1);
    mock.state().objects.insert(expired, "old".into());
    mock.state().refuses_writes = true;
    let mut nodes = mock.prepare(OWN_KEY);
    nodes.list[0].start();
    nodes.account("romeo", "secret");
    let node = &nodes.list[0];
    wait_for("the expired file is deleted", || mock.state().objects.is_empty());
    wait_for("the node tries again", || mock.state().refused_writes > 1);
    assert!(has_alarm(node) && !node.log().contains("works again"));
    mock.state().refuses_writes = false;
    wait_for("the alarm ends", || !has_alarm(node));

    write_key(node, 1);
    mock.state().key = 1;
    mock.state().busy_until = Some(Instant::now() + Duration::from_secs(2));
    expect_files(node, &upload(node, "romeo", &[5]));
    assert!(node.jabiru(&["reload"], "").contains("changed: the secret in "));
}

#[test]
fn bucket_gets_a_new_key_when_that_of_its_role_is_revoked() {
    let mock = Mock::start();
    mock.state().throttled = 3;
    let mut nodes = mock.prepare(WEB_IDENTITY);
    nodes.list[0].start();
    nodes.account("romeo", "secret");
    let node = &nodes.list[0];
    let uploads = upload(node, "romeo", &[5]);
    let url = slot(&mut log_in(node, "romeo"), 5);
    mock.state().key = 1;
    assert_eq!(put(node, &url, b"12345"), 201);
    mock.state().key = 2;
    expect_files(node, &uploads);
}

#[test]
fn bucket_with_room_only_for_probes_is_an_alarm() {
    let mock = Mock::start();
    mock.state().is_full = true;
    let mut nodes = mock.prepare(OWN_KEY);
    nodes.list[0].start();
    nodes.account("romeo", "secret");
    let node = &nodes.list[0];
    wait_for("the first probe", || mock.state().deletions > 0);
    let url = slot(&mut log_in(node, "romeo"), 5);
    assert_eq!(put(node, &url, b"12345"), 503);
    wait_for("a further probe passes", || mock.state().deletions > 1);
    wait_for("the alarm", || has_alarm(node));
    assert!(!node.log().contains("works again"));
    mock.state().is_full = false;
    assert_eq!(put(node, &url, b"12345"), 201);
    wait_for("the alarm ends", || !has_alarm(node));
}
