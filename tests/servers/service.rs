//! A service under test: nodes of this build with their own domain.

use crate::servers::authority::{Authority, CertificateKind};
use crate::servers::dns::Dns;
use crate::support::{Nodes, free_port, wait_for};

/// The password of all accounts.
pub const PASSWORD: &str = "secret";

/// Describes a service before it is started.
pub struct Plan {
    domain: &'static str,
    nodes: usize,
    certificate: CertificateKind,
    rules: String,
    extra: String,
    peers: String,
    is_in_dns: bool,
    ports: Vec<Port>,
}

/// The ports on which a node accepts other servers.
#[derive(Clone, Copy, Debug)]
pub struct Port {
    pub starttls: u16,
    pub direct: u16,
}

/// A running service.
pub struct Service {
    pub domain: &'static str,
    pub nodes: Nodes,
    pub ports: Vec<Port>,
}

impl Plan {
    pub fn new(domain: &'static str) -> Plan {
        let plan = Plan {
            domain,
            nodes: 1,
            certificate: CertificateKind::Valid,
            rules: String::new(),
            extra: String::new(),
            peers: String::new(),
            is_in_dns: false,
            ports: Vec::new(),
        };
        plan.nodes(1)
    }

    pub fn nodes(self, nodes: usize) -> Plan {
        let port = |_| Port { starttls: free_port(), direct: free_port() };
        Plan { nodes, ports: (0..nodes).map(port).collect(), ..self }
    }

    pub fn certificate(self, certificate: CertificateKind) -> Plan {
        Plan { certificate, ..self }
    }

    /// Adds lines to `[s2s_manager]`.
    pub fn rules(self, rules: &str) -> Plan {
        Plan { rules: format!("{}{rules}\n", self.rules), ..self }
    }

    /// Other services find it only by DNS.
    pub fn in_dns(self) -> Plan {
        Plan { is_in_dns: true, ..self }
    }

    /// Uses this DNS server.
    pub fn resolver(self, dns: &Dns) -> Plan {
        self.rules(&format!("resolvers = ['127.0.0.1:{}']", dns.port))
    }

    /// Sets the address of a server that is not one of the services.
    pub fn peer(self, domain: &str, port: u16) -> Plan {
        Plan { peers: format!("{}{domain:?} = ['127.0.0.1:{port}']\n", self.peers), ..self }
    }

    /// Adds whole sections to the configuration.
    pub fn add_config(self, extra: &str) -> Plan {
        Plan { extra: format!("{}{extra}\n", self.extra), ..self }
    }

    pub fn ports(&self) -> Vec<Port> {
        self.ports.clone()
    }
}

/// Starts all services. Each knows the addresses of the others.
pub fn start(plans: Vec<Plan>) -> Vec<Service> {
    let services = prepare(plans);
    services.into_iter().map(Service::started).collect()
}

/// As [`start`], without starting them.
pub fn prepare(plans: Vec<Plan>) -> Vec<Service> {
    let authority = Authority::new();
    let hosts: Vec<String> = plans
        .iter()
        .filter(|plan| !plan.is_in_dns)
        .map(|plan| {
            let at = plan.ports.iter().map(|port| format!("\"127.0.0.1:{}\"", port.starttls));
            let at = at.collect::<Vec<_>>().join(", ");
            let names = plan.names();
            let lines = names.iter().map(|name| format!("{name:?} = [{at}]\n"));
            lines.collect::<String>()
        })
        .collect();
    let hosts = hosts.concat();
    plans.into_iter().map(|plan| plan.prepare(&authority, &hosts)).collect()
}

impl Plan {
    /// All domains that it serves.
    fn names(&self) -> Vec<String> {
        let others = match &self.certificate {
            CertificateKind::Names(names) => names.clone(),
            _ => Vec::new(),
        };
        std::iter::once(self.domain.to_owned()).chain(others).collect()
    }

    fn prepare(self, authority: &Authority, hosts: &str) -> Service {
        let names = self.names();
        let Plan { domain, nodes, certificate, rules, extra, peers, ports, is_in_dns: _ } = self;
        let nodes = Nodes::prepare(nodes, &extra);
        let tls = authority.write(nodes.folder.path(), domain, &certificate);
        for (node, port) in nodes.list.iter().zip(&ports) {
            let ours = |file: &str| format!("{:?}", tls.join(file));
            let theirs = |file: &str| format!("{:?}", crate::support::tls().join(file));
            node.configure("[\"localhost\", \"other.localhost\"]", &format!("{names:?}"));
            for file in ["cert.pem", "key.pem"] {
                node.configure(&theirs(file), &ours(file));
            }
            node.configure("[c2s]", "[c2s]\nrequire_tls = false");
            let Port { starttls, direct } = port;
            let listen = format!(
                "listen = [\"127.0.0.1:{starttls}\"]\ndirect_tls_listen = [\"127.0.0.1:{direct}\"]"
            );
            node.configure("listen = []\ndirect_tls_listen = []", &listen);
            let roots = ours("ca.pem");
            // a DNS resolver that does not exist, so that no test depends on the internet
            let rules = match rules.contains("resolvers") {
                true => rules.clone(),
                false => format!("resolvers = ['127.0.0.1:{}']\n{rules}", free_port()),
            };
            let table = format!(
                "[s2s_manager]\n{rules}roots = {roots}\n[s2s_manager.hosts]\n{hosts}{peers}"
            );
            node.configure("[s2s_manager]\nenabled = false\n", &table);
        }
        Service { domain, nodes, ports }
    }
}

impl Service {
    pub fn started(mut self) -> Service {
        for node in &mut self.nodes.list {
            node.start();
        }
        self.nodes.wait_until_all_agree();
        self
    }

    /// Creates an account, and returns its address.
    pub fn account(&self, user: &str) -> String {
        let jid = format!("{user}@{}", self.domain);
        let node = self.nodes.list.iter().find(|node| node.is_running()).expect("a node runs");
        let answer = node.jabiru(&["user", "add", &jid], PASSWORD);
        self.nodes.wait_for_account(&jid, &answer);
        jid
    }

    /// Waits until one of the nodes has logged this text.
    #[track_caller]
    pub fn wait_for_log(&self, message: &str) {
        wait_for(message, || self.has_logged(message));
    }

    pub fn has_logged(&self, message: &str) -> bool {
        let strip_escapes = |text: String| {
            text.replace("\u{1b}[3m", "").replace("\u{1b}[0m", "").replace("\u{1b}[2m", "")
        };
        self.nodes.list.iter().any(|node| strip_escapes(node.log()).contains(message))
    }
}
