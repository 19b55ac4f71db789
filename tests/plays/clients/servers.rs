//! The servers that scenarios run on: nodes of this build, and Debian's ejabberd and Prosody with
//! the modules that current clients use.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tempfile::TempDir;

use super::connection::{ScenarioConnection, StepError, TIMEOUT};
use super::scenario::{Participant, Transport};
use crate::support::{Nodes, erlang, free_port, tls, wait_within};
use crate::tree::HEADER;

/// Longest time in which ejabberd or Prosody starts. With other work on two slow cores, ejabberd
/// needs more than the usual deadline.
const START_TIME_MAX: Duration = Duration::from_secs(90);

/// Where clients connect to one node.
#[derive(Debug, Clone, Copy)]
pub struct ServerAddresses {
    pub starttls: SocketAddr,
    pub tls: SocketAddr,
    pub web: SocketAddr,
}

pub struct TestServer {
    pub name: &'static str,
    pub addresses: Vec<ServerAddresses>,
    process: ServerProcess,
}

enum ServerProcess {
    Nodes(Mutex<Nodes>),
    Peer { child: Child, folder: TempDir },
}

/// Features that a public server has enabled.
const JABIRU_CONFIG: &str = "[register]\nenabled = true\nper_address_max = 1000000\n\
    [archive]\nenabled = true\n\
    [[xep.external_services]]\ntype = \"turn\"\nhost = \"turn.localhost\"\nsecret = \"s3cret\"\n";

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

impl TestServer {
    /// Starts a cluster of this build with `count` nodes.
    pub fn jabiru(count: usize) -> TestServer {
        let nodes = Nodes::start_with(count, JABIRU_CONFIG);
        let addresses = nodes.list.iter().map(|node| ServerAddresses {
            starttls: loopback(node.ports.plain),
            tls: loopback(node.ports.direct),
            web: loopback(node.ports.web),
        });
        TestServer {
            name: "Jabiru",
            addresses: addresses.collect(),
            process: ServerProcess::Nodes(Mutex::new(nodes)),
        }
    }

    pub fn prosody() -> TestServer {
        TestServer::peer("Prosody", "prosody.cfg.lua", prosody, |folder| {
            let mut command = Command::new("prosody");
            command.arg("-F").arg("--config").arg(folder.join("prosody.cfg.lua"));
            command
        })
    }

    pub fn ejabberd() -> TestServer {
        TestServer::peer("ejabberd", "ejabberd.yml", ejabberd, |folder| {
            let mut command = erlang::prepare(Command::new("erl"));
            command
                .args(["-noinput", "+K", "true", "-mnesia", "dir"])
                .arg(format!("\"{}\"", folder.join("data").display()))
                .args(["-s", "ejabberd"])
                .env("EJABBERD_CONFIG_PATH", folder.join("ejabberd.yml"))
                .env("EJABBERD_LOG_PATH", folder.join("log"))
                .env("ERL_CRASH_DUMP", folder.join("dump"));
            command
        })
    }

    fn peer(
        name: &'static str,
        file: &str,
        config: fn(&Path, &ServerAddresses) -> String,
        command: fn(&Path) -> Command,
    ) -> TestServer {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path();
        fs::create_dir_all(path.join("data")).expect("writable");
        let addresses = ServerAddresses {
            starttls: loopback(free_port()),
            tls: loopback(free_port()),
            web: loopback(free_port()),
        };
        fs::write(path.join(file), config(path, &addresses)).expect("writable");
        let log = fs::File::create(path.join("out")).expect("writable");
        let mut command = command(path);
        command.env("HOME", path).current_dir(path).stdin(Stdio::null());
        let child = command.stderr(log.try_clone().expect("a file")).stdout(log).spawn();
        let child = child.unwrap_or_else(|error| panic!("{name}: {error}"));
        let process = ServerProcess::Peer { child, folder };
        let server = TestServer { name, addresses: vec![addresses], process };
        wait_within(START_TIME_MAX, &format!("{name} starts"), || {
            let addresses = [addresses.starttls, addresses.tls, addresses.web];
            addresses.iter().all(|at| TcpStream::connect(at).is_ok())
                && server.create_account("first", "x").is_ok()
        });
        server
    }

    /// Creates an account by in-band registration (XEP-0077).
    pub fn create_account(&self, user: &str, password: &str) -> Result<(), StepError> {
        let participant = Participant {
            name: String::new(),
            jid: String::new(),
            identity: Default::default(),
            features: Vec::new(),
        };
        let address = &self.addresses[0];
        let mut connection =
            ScenarioConnection::connect(address, Transport::Tls, &participant, TIMEOUT)?;
        connection.queue(HEADER);
        connection.wait_for_features()?;
        connection.queue(&format!(
            "<iq type='set' id='new' to='localhost'><query xmlns='jabber:iq:register'>\
             <username>{user}</username><password>{password}</password></query></iq>"
        ));
        let answer =
            connection.wait_for("an account", |tree| tree.attribute("id") == Some("new"))?;
        match answer.attribute("type") {
            Some("result") => Ok(()),
            _ => Err(format!("no account: {answer}")),
        }
    }

    /// The nodes of this build.
    pub fn nodes(&self) -> Result<MutexGuard<'_, Nodes>, StepError> {
        match &self.process {
            ServerProcess::Nodes(nodes) => nodes.lock().map_err(|error| error.to_string()),
            ServerProcess::Peer { .. } => Err(format!("{} has no nodes", self.name)),
        }
    }

    /// The URL of the same file at another node, if there is one.
    pub fn url_at_other_node(&self, url: &str) -> String {
        let port = |addresses: &ServerAddresses| format!(":{}/", addresses.web.port());
        let here = self.addresses.iter().position(|addresses| url.contains(&port(addresses)));
        let Some(here) = here else { return url.to_owned() };
        let there = &self.addresses[(here + 1) % self.addresses.len()];
        url.replacen(&port(&self.addresses[here]), &port(there), 1)
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        let ServerProcess::Peer { child, folder } = &mut self.process else { return };
        let _ = child.kill();
        let _ = child.wait();
        if std::thread::panicking() {
            let read = |name| fs::read_to_string(folder.path().join(name)).unwrap_or_default();
            eprintln!("--- log of {}\n{}{}", self.name, read("out"), read("log"));
        }
    }
}

/// The modules that Prosody's documentation recommends for current clients, with rooms, files and
/// calls (<https://prosody.im/doc/modules_enabled>), and push notifications of Debian's package
/// `prosody-modules`. That package has SASL2 too, but for later versions of Prosody: with Debian's,
/// no client gets stream features.
fn prosody(folder: &Path, addresses: &ServerAddresses) -> String {
    const CONFIG: &str = r#"
run_as_root = true
daemonize = false
pidfile = "{folder}/pid"
data_path = "{folder}/data"
log = { info = "{folder}/log" }
interfaces = { "127.0.0.1" }
c2s_ports = { {starttls} }
c2s_direct_tls_ports = { {tls} }
http_ports = {}
https_ports = { {web} }
http_external_url = "https://localhost:{web}/"
ssl = { certificate = "{certificates}/cert.pem"; key = "{certificates}/key.pem" }
https_ssl = ssl
modules_disabled = { "s2s" }
modules_enabled = {
    "disco"; "roster"; "saslauth"; "tls"; "blocklist"; "bookmarks"; "carbons"; "pep"; "private";
    "smacks"; "vcard4"; "vcard_legacy"; "csi_simple"; "invites"; "ping"; "register"; "time";
    "uptime"; "version"; "mam"; "turn_external"; "bosh"; "websocket"; "admin_adhoc";
    "register_ibr"; "lastactivity"; "cloud_notify";
}
allow_registration = true
registration_notification = ""
authentication = "internal_hashed"
turn_external_host = "turn.localhost"
turn_external_secret = "s3cret"
VirtualHost "localhost"
Component "conference.localhost" "muc"
    modules_enabled = { "muc_mam"; "muc_moderation" }
Component "upload.localhost" "http_file_share"
    http_host = "localhost"
"#;
    fill_template(CONFIG, folder, addresses)
}

/// The `ejabberd.yml` of Debian's package without shapers, with archives, files and registration,
/// which are commented out there (<https://docs.ejabberd.im/admin/configuration/modules>).
fn ejabberd(folder: &Path, addresses: &ServerAddresses) -> String {
    const CONFIG: &str = r#"
hosts: [localhost]
loglevel: info
certfiles: ["{folder}/both.pem"]
listen:
  - { port: {starttls}, ip: 127.0.0.1, module: ejabberd_c2s, starttls_required: true }
  - { port: {tls}, ip: 127.0.0.1, module: ejabberd_c2s, tls: true }
  - port: {web}
    ip: 127.0.0.1
    module: ejabberd_http
    tls: true
    request_handlers:
      /xmpp-websocket: ejabberd_http_ws
      /bosh: mod_bosh
      /upload: mod_http_upload
acl: { local: { user_regexp: "" } }
# uploads and calls are only for those whom this rule allows
access_rules: { local: { allow: local } }
disable_sasl_mechanisms: [digest-md5, X-OAUTH2]
auth_password_format: scram
registration_timeout: infinity
modules:
  mod_adhoc: {}
  mod_avatar: {}
  mod_blocking: {}
  mod_bosh: {}
  mod_caps: {}
  mod_carboncopy: {}
  mod_client_state: {}
  mod_disco: {}
  mod_http_upload: { put_url: "https://localhost:{web}/upload", docroot: "{folder}/files" }
  mod_last: {}
  mod_mam: { assume_mam_usage: true, default: always }
  mod_muc: { default_room_options: { mam: true } }
  mod_offline: {}
  mod_ping: {}
  mod_privacy: {}
  mod_private: {}
  mod_pubsub:
    plugins: [flat, pep]
    force_node_config:
      "eu.siacs.conversations.axolotl.*": { access_model: open }
      storage:bookmarks: { access_model: whitelist }
  mod_push: {}
  mod_push_keepalive: {}
  mod_register: { ip_access: all }
  mod_roster: { versioning: true }
  mod_stream_mgmt: { resend_on_timeout: if_offline }
  mod_stun_disco:
    secret: s3cret
    services: [{ host: 127.0.0.1, port: 3478, type: turn, transport: udp }]
  mod_time: {}
  mod_vcard: { search: false }
  mod_vcard_xupdate: {}
  mod_version: {}
"#;
    let read = |name: &str| fs::read_to_string(tls().join(name)).expect("readable");
    fs::write(folder.join("both.pem"), read("key.pem") + &read("cert.pem")).expect("writable");
    fill_template(CONFIG, folder, addresses)
}

fn fill_template(config: &str, folder: &Path, addresses: &ServerAddresses) -> String {
    config
        .replace("{folder}", &folder.display().to_string())
        .replace("{certificates}", &tls().display().to_string())
        .replace("{starttls}", &addresses.starttls.port().to_string())
        .replace("{tls}", &addresses.tls.port().to_string())
        .replace("{web}", &addresses.web.port().to_string())
}
