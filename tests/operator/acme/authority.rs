//! A certificate authority on loopback: Pebble, the ACME server that Let's Encrypt uses for tests,
//! and its DNS server, which returns the address of this machine for every name.

#![allow(unreachable_pub)]

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;

use jabiru_host::net::blocking::{TcpListener, TcpStream};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Node, Nodes, STEP_TIME_MAX, free_port, tls, wait_for};

/// The key of an account that exists already, as base64url.
pub const ACCOUNT_KEY: &str = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W";

pub struct Authority {
    folder: TempDir,
    port: u16,
    dns_port: u16,
    management_port: u16,
    dns: Child,
    pebble: Option<Child>,
}

fn start(program: &str, args: &[&str], environment: &[(&str, &str)], log: &Path) -> Child {
    let log = std::fs::File::options().create(true).append(true).open(log).expect("writable");
    let child = Command::new(program)
        .args(args)
        .envs(environment.iter().copied())
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a file"))
        .stderr(log)
        .spawn();
    child.unwrap_or_else(|error| panic!("{program}: {error}; this test needs Debian's pebble"))
}

fn kill(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}

impl Authority {
    /// `challenge_port`: where Pebble validates challenges. `settings`: additional Pebble settings.
    pub fn start(challenge_port: u16, settings: Value) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let (port, dns_port, management_port) = (free_port(), free_port(), free_port());
        let mut config = json!({
            "listenAddress": format!("127.0.0.1:{port}"),
            "managementListenAddress": format!("127.0.0.1:{}", free_port()),
            "certificate": tls().join("cert.pem"),
            "privateKey": tls().join("key.pem"),
            "httpPort": challenge_port,
            "tlsPort": challenge_port,
            "certificateValidityPeriod": 86_400,
        });
        let overrides = settings.as_object().expect("settings").clone();
        config.as_object_mut().expect("settings").extend(overrides);
        let text = json!({ "pebble": config }).to_string();
        std::fs::write(folder.path().join("pebble.json"), text).expect("writable");
        let (dns, management) =
            (format!("127.0.0.1:{dns_port}"), format!("127.0.0.1:{management_port}"));
        let disabled = ["-http01", "", "-https01", "", "-tlsalpn01", "", "-defaultIPv6", ""];
        let args = [&["-dns01", &dns, "-management", &management][..], &disabled].concat();
        let dns = start("pebble-challtestsrv", &args, &[], &folder.path().join("dns.log"));
        let mut authority = Self { folder, port, dns_port, management_port, dns, pebble: None };
        authority.start_pebble();
        authority
    }

    /// Starts Pebble. A restart loses all accounts and orders.
    pub fn start_pebble(&mut self) {
        let config = self.folder.path().join("pebble.json");
        let args = ["-config", config.to_str().expect("text"), "-dnsserver"];
        let dns = format!("127.0.0.1:{}", self.dns_port);
        let args = [&args[..], &[dns.as_str()]].concat();
        let environment = [("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0")];
        self.pebble = Some(start("pebble", &args, &environment, &self.folder.path().join("log")));
        let ports = [self.port, self.management_port];
        let listens = |port: &u16| TcpStream::connect(("127.0.0.1", *port)).is_ok();
        wait_for("the authority listens", || ports.iter().all(listens));
    }

    pub fn stop_pebble(&mut self) {
        kill(&mut self.pebble.take().expect("Pebble is running"));
    }

    /// Sets the address of a name.
    pub fn set_address(&self, name: &str, address: &str) {
        let body = json!({ "host": format!("{name}."), "addresses": [address] }).to_string();
        for path in ["clear-a", "add-a"] {
            let mut tcp =
                TcpStream::connect(("127.0.0.1", self.management_port)).expect("the port is open");
            tcp.set_read_timeout(Some(STEP_TIME_MAX)).expect("a timeout");
            let length = body.len();
            write!(tcp, "POST /{path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}")
                .expect("sent");
            let mut answer = String::new();
            tcp.read_to_string(&mut answer).expect("an answer");
            assert!(answer.contains(" 200 "), "{answer}");
        }
    }

    /// Nodes that order certificates from this authority. Each answers challenges at one of the
    /// returned ports.
    pub fn nodes(&self, count: usize, extra: &str) -> (Nodes, Vec<u16>) {
        let directory = format!("https://localhost:{}/dir", self.port);
        nodes(&directory, count, extra)
    }

    /// Starts an ACME directory that uses this authority, and suggests renewing each certificate at
    /// once. It answers the first request for a suggestion with an error.
    pub fn start_early_renewal_directory(&self) -> String {
        self.start_directory(Arc::default())
    }

    /// As [`Self::start_early_renewal_directory`]. While `fault` has a status line with headers and a
    /// body, that is the answer to every request.
    pub fn start_directory(&self, fault: Arc<Mutex<Option<(&'static str, String)>>>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let base_url =
            format!("https://localhost:{}", listener.local_addr().expect("bound").port());
        let pebble_url = |path: &str| format!("https://localhost:{}/{path}", self.port);
        let directory = json!({
            "newNonce": pebble_url("nonce-plz"),
            "newAccount": pebble_url("sign-me-up"),
            "newOrder": pebble_url("order-plz"),
            "renewalInfo": format!("{base_url}/renewal"),
        });
        let window = json!({ "start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z" });
        let window = json!({ "suggestedWindow": window });
        let chain = CertificateDer::pem_file_iter(tls().join("cert.pem")).expect("a file");
        let chain = chain.collect::<Result<Vec<_>, _>>().expect("PEM");
        let key = PrivateKeyDer::from_pem_file(tls().join("key.pem")).expect("a key");
        let provider = jabiru_net::crypto::provider();
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(chain, key);
        let config = Arc::new(config.expect("a matching key"));
        thread::spawn(move || {
            let mut was_asked = false;
            for tcp in listener.incoming() {
                let connection = ServerConnection::new(Arc::clone(&config)).expect("TLS");
                let mut tls = StreamOwned::new(connection, tcp.expect("a connection"));
                let (mut request, mut buffer) = (Vec::new(), [0; 4_096]);
                while !request.ends_with(b"\r\n\r\n") {
                    match tls.read(&mut buffer) {
                        Ok(count) if count > 0 => request.extend(&buffer[..count]),
                        _ => break,
                    }
                }
                let is_renewal = request.starts_with(b"GET /renewal/");
                let body = if is_renewal { &window } else { &directory }.to_string();
                let (head, body) = match fault.lock().expect("no panic").clone() {
                    Some(fault) => fault,
                    None if is_renewal && !std::mem::replace(&mut was_asked, true) => {
                        ("500 Internal Server Error", String::new())
                    }
                    None => ("200 OK\r\nRetry-After: 3600", body),
                };
                let length = body.len();
                let _ = write!(
                    tls,
                    "HTTP/1.1 {head}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
                );
                tls.conn.send_close_notify();
                let _ = tls.flush();
            }
        });
        format!("{base_url}/directory")
    }
}

impl Drop for Authority {
    fn drop(&mut self) {
        self.pebble.iter_mut().chain([&mut self.dns]).for_each(kill);
        if thread::panicking() {
            let log = std::fs::read_to_string(self.folder.path().join("log"));
            eprintln!("--- log of the authority\n{}", log.unwrap_or_default());
        }
    }
}

/// Nodes that order certificates from this ACME directory.
pub fn nodes(directory: &str, count: usize, extra: &str) -> (Nodes, Vec<u16>) {
    let ca = tls().join("ca.pem");
    let section = format!(
        "[acme]\nenabled = true\naccept_terms = true\ncontact = [\"admin@im.example\"]\n\
         directory = \"{directory}\"\nroots = {ca:?}\nretry_interval = \"1s\"\n\
         listen = [\"own\"]\n{extra}"
    );
    let nodes = Nodes::prepare(count, &section);
    let ports: Vec<u16> = nodes.list.iter().map(|_| free_port()).collect();
    for (node, port) in nodes.list.iter().zip(&ports) {
        node.configure("\"own\"", &format!("\"127.0.0.1:{port}\""));
    }
    (nodes, ports)
}

/// The names in the certificate that a client gets for `name`; none if that is the one in the
/// configuration.
pub fn names(node: &Node, name: &str) -> BTreeSet<String> {
    let der = crate::support::raw::certificate_for(node, name);
    if der == crate::support::raw::certificate(&tls().join("cert.pem")) {
        return BTreeSet::new();
    }
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).expect("DER");
    let key_bits = parsed.public_key().parsed().expect("a key").key_size();
    assert_eq!(key_bits, 256, "a longer key makes each handshake dearer");
    let names = parsed.subject_alternative_name().expect("valid").expect("names");
    let text = |name: &x509_parser::extensions::GeneralName<'_>| match name {
        x509_parser::extensions::GeneralName::DNSName(name) => (*name).to_owned(),
        other => panic!("{other}"),
    };
    names.value.general_names.iter().map(text).collect()
}
