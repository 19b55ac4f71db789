//! Debian's Prosody and ejabberd, each on a host of its own.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::world::{CertificateFiles, World, wait_for_port};
use crate::support::deadline::succeed;
use crate::support::erlang;

/// The server software.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Prosody,
    Ejabberd,
}

impl Kind {
    /// The domain of the server.
    pub fn domain(self) -> &'static str {
        match self {
            Kind::Prosody => "prosody.example",
            Kind::Ejabberd => "ejabberd.example",
        }
    }

    /// The servers detect the format of their configuration by the file extension.
    fn config_name(self) -> &'static str {
        match self {
            Kind::Prosody => "prosody.cfg.lua",
            Kind::Ejabberd => "ejabberd.yml",
        }
    }
}

/// How other servers authenticate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// Only by a certificate.
    External,
    /// By dialback inside TLS.
    Dialback,
    /// By a certificate, and one stream carries the stanzas of both sides.
    Bidirectional,
}

/// A running server.
pub struct Peer {
    pub kind: Kind,
    pub domain: &'static str,
    pub address: IpAddr,
    host: usize,
    folder: PathBuf,
    child: Option<Child>,
}

/// The users of each server; the password of each is the user name.
pub const USERS: [&str; 2] = ["anna", "ben"];

impl Peer {
    /// Starts a server on this host.
    pub fn start(
        world: &World,
        host: usize,
        kind: Kind,
        certificate_files: &CertificateFiles,
        proof: Proof,
    ) -> Peer {
        let domain = kind.domain();
        let folder = world.folder.path().join(domain);
        fs::create_dir_all(folder.join("data")).expect("writable");
        let address = world.address(host);
        let config = match kind {
            Kind::Prosody => {
                prosody_config(&folder, domain, address, certificate_files, &world.root(), proof)
            }
            Kind::Ejabberd => ejabberd_config(domain, certificate_files, &world.root(), proof),
        };
        fs::write(folder.join(kind.config_name()), config).expect("writable");
        let mut peer = Peer { kind, domain, address, host, folder, child: None };
        if kind == Kind::Prosody {
            peer.register_prosody_users(world);
        }
        peer.launch(world);
        peer
    }

    /// Starts the process, with the data of earlier runs, and waits until it serves.
    pub fn launch(&mut self, world: &World) {
        let log = fs::File::options().create(true).append(true).open(self.folder.join("out"));
        let log = log.expect("writable");
        let mut command = match self.kind {
            Kind::Prosody => {
                let mut command = world.command(self.host, "prosody");
                command.arg("-F").arg("--config").arg(self.config());
                command
            }
            Kind::Ejabberd => self.ejabberd_command(world),
        };
        let child = command.stderr(log.try_clone().expect("a file")).stdout(log).spawn();
        self.child = Some(child.expect("the server starts"));
        wait_for_port(&format!("{} serves clients", self.domain), self.address, 5223);
        wait_for_port(&format!("{} serves servers", self.domain), self.address, 5269);
        if self.kind == Kind::Ejabberd {
            wait_for_port("ejabberd has created its accounts", self.address, 5280);
        }
    }

    /// Kills the process, as a crash would.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends a signal to the process, to freeze it or to let it go on.
    pub fn signal(&self, signal: &str) {
        let id = self.child.as_ref().expect("the server is running").id().to_string();
        succeed(Command::new("kill").args([signal, &id]), "");
    }

    /// The address at which clients reach it by direct TLS.
    pub fn endpoint(&self) -> SocketAddr {
        (self.address, 5223).into()
    }

    /// The output and the log file of the server.
    pub fn log(&self) -> String {
        ["out", "log"]
            .map(|name| fs::read_to_string(self.folder.join(name)).unwrap_or_default())
            .concat()
    }

    fn config(&self) -> PathBuf {
        self.folder.join(self.kind.config_name())
    }

    fn register_prosody_users(&self, world: &World) {
        for name in USERS {
            let mut command = world.command(self.host, "prosodyctl");
            command.args(["--root", "--config"]).arg(self.config());
            succeed(command.args(["register", name, self.domain, name]), "");
        }
    }

    /// The command that runs ejabberd without Erlang's distribution, which would need a port. It
    /// listens on port 5280 when its accounts exist.
    fn ejabberd_command(&self, world: &World) -> Command {
        let registrations = USERS.map(|name| {
            format!(
                "ejabberd_auth:try_register(<<\"{name}\">>,<<\"{}\">>,<<\"{name}\">>)",
                self.domain
            )
        });
        let ready = "gen_tcp:listen(5280,[{reuseaddr,true}])";
        // the listening socket closes when the process that has opened it ends, so this process
        // stays
        let stay = "receive stop -> ok end";
        let expression = format!("spawn(fun()->{},{ready},{stay} end).", registrations.join(","));
        let mut command = erlang::prepare(world.command(self.host, "erl"));
        command
            .args(["-noinput", "+K", "true", "-mnesia", "dir"])
            .arg(format!("\"{}\"", self.folder.join("data").display()))
            .args(["-s", "ejabberd", "-eval", &expression])
            .env("EJABBERD_CONFIG_PATH", self.config())
            .env("EJABBERD_LOG_PATH", self.folder.join("log"))
            .env("ERL_CRASH_DUMP", self.folder.join("dump"))
            .env("HOME", &self.folder)
            .current_dir(&self.folder)
            .stdin(Stdio::null());
        command
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(200)..];
            eprintln!("--- end of the log of {}\n{}", self.domain, last.join("\n"));
        }
    }
}

fn prosody_config(
    folder: &Path,
    domain: &str,
    address: IpAddr,
    certificate_files: &CertificateFiles,
    root: &Path,
    proof: Proof,
) -> String {
    let folder = folder.display();
    let (secure, extra) = match proof {
        Proof::External => (true, ""),
        Proof::Dialback => (false, "\"dialback\";"),
        Proof::Bidirectional => (true, "\"s2s_bidi\";"),
    };
    format!(
        "run_as_root = true\nprosody_user = \"root\"\nprosody_group = \"root\"\n\
         daemonize = false\n\
         pidfile = \"{folder}/pid\"\ndata_path = \"{folder}/data\"\n\
         log = {{ debug = \"{folder}/log\" }}\n\
         interfaces = {{ \"{address}\" }}\n\
         c2s_direct_tls_ports = {{ 5223 }}\n\
         s2s_secure_auth = {secure}\ns2s_require_encryption = true\n\
         modules_enabled = {{ \"disco\"; \"roster\"; \"saslauth\"; \"tls\"; \"private\"; \
         \"vcard_legacy\"; \"pep\"; \"ping\"; \"smacks\"; {extra} }}\n\
         {disabled}\
         authentication = \"internal_hashed\"\n\
         ssl = {{ certificate = {chain:?}; key = {key:?}; cafile = {root:?}; \
         capath = \"{folder}/data\" }}\n\
         VirtualHost \"{domain}\"\n\
         Component \"rooms.{domain}\" \"muc\"\n\
         modules_enabled = {{ \"muc_mam\" }}\nmuc_room_locking = false\n",
        disabled =
            if proof != Proof::Dialback { "modules_disabled = { \"dialback\" }\n" } else { "" },
        chain = certificate_files.chain,
        key = certificate_files.key,
    )
}

fn ejabberd_config(
    domain: &str,
    certificate_files: &CertificateFiles,
    root: &Path,
    proof: Proof,
) -> String {
    let dialback = match proof {
        // Debian's ejabberd does not support bidirectional streams
        Proof::External | Proof::Bidirectional => "",
        Proof::Dialback => "  mod_s2s_dialback: {}\n",
    };
    format!(
        "hosts:\n  - {domain}\nloglevel: info\n\
         certfiles:\n  - {:?}\nca_file: {root:?}\n\
         listen:\n\
         \x20 - {{ port: 5223, module: ejabberd_c2s, tls: true, shaper: none }}\n\
         \x20 - {{ port: 5269, module: ejabberd_s2s_in, shaper: none }}\n\
         s2s_use_starttls: required\nauth_method: internal\n\
         modules:\n  mod_disco: {{}}\n  mod_roster: {{}}\n  mod_offline: {{}}\n\
         \x20 mod_vcard: {{}}\n  mod_ping: {{}}\n  mod_last: {{}}\n  mod_private: {{}}\n{dialback}",
        certificate_files.both,
    )
}
