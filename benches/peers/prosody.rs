//! Runs Debian's Prosody as a measured service, in a single process.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Child;

use crate::server::{DOMAIN, Service, accepts_connections, command, kill, write};
use crate::support::free_port;

/// Turns message archives on. Appended to the settings of the host, with which the configuration
/// ends.
pub const ARCHIVES: &str = "modules_enabled = { \"mam\"; }\ndefault_archive_policy = true\n";

/// A Prosody server with its files and its process.
pub struct Prosody {
    wrapper: Vec<String>,
    folder: PathBuf,
    plain: u16,
    direct: u16,
    child: Option<Child>,
}

impl Prosody {
    /// Starts the server. `extra` is appended to the settings of the host.
    pub fn start(
        wrapper: Vec<String>,
        folder: &Path,
        chain: &Path,
        key: &Path,
        extra: &str,
    ) -> Prosody {
        let folder = folder.join("prosody");
        fs::create_dir_all(folder.join("data")).expect("writable");
        let (plain, direct) = (free_port(), free_port());
        let folder_path = folder.display();
        let config = format!(
            "run_as_root = true\ndaemonize = false\n\
             pidfile = \"{folder_path}/pid\"\ndata_path = \"{folder_path}/data\"\n\
             plugin_paths = {{ \"{folder_path}\" }}\n\
             log = {{ error = \"{folder_path}/log\" }}\ninterfaces = {{ \"127.0.0.1\" }}\n\
             c2s_ports = {{ {plain} }}\nc2s_direct_tls_ports = {{ {direct} }}\ns2s_ports = {{}}\n\
             c2s_require_encryption = false\nallow_unencrypted_plain_auth = true\n\
             allow_registration = true\nregistration_notification = \"\"\n\
             modules_enabled = {{ \"roster\"; \"saslauth\"; \"tls\"; \"disco\"; \"ping\"; \
             \"register\"; \"register_ibr\"; \"smacks\"; }}\n\
             modules_disabled = {{ \"s2s\" }}\n\
             authentication = \"internal_hashed\"\n\
             ssl = {{ certificate = {chain:?}; key = {key:?} }}\n\
             VirtualHost \"{DOMAIN}\"\n{extra}"
        );
        write(&folder.join("prosody.cfg.lua"), &config);
        let mut prosody = Prosody { wrapper, folder, plain, direct, child: None };
        assert!(prosody.heal(), "Prosody does not start");
        prosody
    }
}

impl Service for Prosody {
    fn name(&self) -> &'static str {
        "Prosody"
    }

    fn pids(&self) -> Vec<u32> {
        self.child.iter().map(Child::id).collect()
    }

    fn client_addresses(&self, tls: bool) -> Vec<SocketAddr> {
        vec![([127, 0, 0, 1], if tls { self.direct } else { self.plain }).into()]
    }

    fn heal(&mut self) -> bool {
        if self.child.is_none() {
            let mut prosody = command(&self.wrapper, "prosody");
            prosody.arg("-F").arg("--config").arg(self.folder.join("prosody.cfg.lua"));
            self.child = Some(prosody.spawn().expect("Prosody is installed"));
        }
        accepts_connections(self.client_addresses(false)[0])
    }

    fn kill_last(&mut self) {
        kill(&mut self.child);
    }
}

impl Drop for Prosody {
    fn drop(&mut self) {
        kill(&mut self.child);
    }
}
