//! The network of the tests: a host for each server, and a DNS server that all of them use.

use std::fs;
use std::net::{IpAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::net::TestNetwork;
use crate::servers::authority::{Authority, CertificateKind};
use crate::support::{Placement, wait_for};

/// Files in this folder replace those in `/etc` inside a network namespace.
const NETNS: &str = "/etc/netns";

/// The files of a certificate.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The certificate chain.
    pub chain: PathBuf,
    /// The private key.
    pub key: PathBuf,
    /// Both in one file, for ejabberd.
    pub both: PathBuf,
}

/// The hosts, their DNS names, and the certificate authority.
pub struct World {
    pub network: TestNetwork,
    pub authority: Authority,
    pub folder: TempDir,
    /// Folders to be removed at the end.
    netns_folders: Vec<PathBuf>,
    dnsmasq: Option<Child>,
}

impl World {
    /// Creates `hosts` hosts for servers, and one for the DNS server.
    pub fn build(hosts: usize) -> World {
        let network = TestNetwork::build(hosts + 1);
        let folder = tempfile::tempdir().expect("a folder");
        let authority = Authority::new();
        fs::write(folder.path().join("root.pem"), authority.pem()).expect("writable");
        let mut world =
            World { network, authority, folder, netns_folders: Vec::new(), dnsmasq: None };
        let name_server = format!("nameserver {}\n", world.network.host(hosts));
        for at in 0..=hosts {
            let folder = PathBuf::from(NETNS).join(world.network.namespace(at));
            fs::create_dir_all(&folder).expect("running as root");
            fs::write(folder.join("resolv.conf"), &name_server).expect("writable");
            world.netns_folders.push(folder);
        }
        world
    }

    /// The file with the authority that all servers trust.
    pub fn root(&self) -> PathBuf {
        self.folder.path().join("root.pem")
    }

    /// Writes a certificate for this name.
    pub fn certificate_files(&self, name: &str, kind: &CertificateKind) -> CertificateFiles {
        self.certificate_files_of(&self.authority, name, kind)
    }

    /// Writes a valid certificate by an authority that no server trusts.
    pub fn untrusted_certificate_files(&self, name: &str) -> CertificateFiles {
        self.certificate_files_of(&Authority::named("a stranger"), name, &CertificateKind::Valid)
    }

    fn certificate_files_of(
        &self,
        authority: &Authority,
        name: &str,
        kind: &CertificateKind,
    ) -> CertificateFiles {
        let folder = authority.write(&self.folder.path().join("papers").join(name), name, kind);
        let (chain, key) = (folder.join("cert.pem"), folder.join("key.pem"));
        let text = |path: &PathBuf| fs::read_to_string(path).expect("readable");
        let both = folder.join("both.pem");
        fs::write(&both, text(&key) + &text(&chain)).expect("writable");
        CertificateFiles { chain, key, both }
    }

    /// The environment of a server on this host.
    pub fn placement(&self, at: usize) -> Placement {
        self.network.placements().swap_remove(at)
    }

    /// The address of a host.
    pub fn address(&self, at: usize) -> IpAddr {
        self.network.host(at).into()
    }

    /// Sets the DNS records of these domains: SRV records for all hosts of a domain, and an address
    /// record for the first.
    pub fn set_dns_records(&mut self, domains: &[(&str, &[usize])]) {
        let mut args = vec![
            "--keep-in-foreground".to_owned(),
            "--no-resolv".to_owned(),
            "--no-hosts".to_owned(),
            "--conf-file=/dev/null".to_owned(),
            "--pid-file=".to_owned(),
            "--user=root".to_owned(),
            "--local=/example/".to_owned(),
        ];
        for (domain, hosts) in domains {
            for at in *hosts {
                let (host, address) = (format!("h{at}.{domain}"), self.address(*at));
                args.push(format!("--srv-host=_xmpp-server._tcp.{domain},{host},5269,1,1"));
                args.push(format!("--host-record={host},{address}"));
            }
            args.push(format!("--host-record={domain},{}", self.address(hosts[0])));
        }
        self.stop_dns_server();
        let at = self.netns_folders.len() - 1;
        let log = fs::File::create(self.folder.path().join("names.log")).expect("writable");
        let child = self.command(at, "dnsmasq").args(args).stderr(log).spawn();
        self.dnsmasq = Some(child.expect("dnsmasq is installed"));
        let address = (self.address(at), 53);
        wait_for("the DNS server listens", || TcpStream::connect(address).is_ok());
    }

    /// A command that runs on one of the hosts.
    pub fn command(&self, at: usize, command: &str) -> Command {
        let placement = self.placement(at);
        let (first, rest) = placement.wrapper.split_first().expect("a namespace");
        let mut wrapped = Command::new(first);
        wrapped.args(rest).arg(command).stdin(Stdio::null()).stdout(Stdio::null());
        wrapped
    }

    fn stop_dns_server(&mut self) {
        if let Some(mut dnsmasq) = self.dnsmasq.take() {
            let _ = dnsmasq.kill();
            let _ = dnsmasq.wait();
        }
    }
}

/// Waits until this port accepts connections.
#[track_caller]
pub fn wait_for_port(what: &str, address: IpAddr, port: u16) {
    let endpoint = (address, port).into();
    let second = Duration::from_secs(1);
    wait_for(what, || TcpStream::connect_timeout(&endpoint, second).is_ok());
}

impl Drop for World {
    fn drop(&mut self) {
        self.stop_dns_server();
        for folder in &self.netns_folders {
            let _ = fs::remove_dir_all(folder);
        }
    }
}
