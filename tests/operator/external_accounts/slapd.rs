//! Debian's slapd with the directory of a small company, on loopback.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::support::deadline::succeed;
use crate::support::{free_port, tls, wait_for};

const BASE_ENTRIES: &str = "
dn: dc=company
objectClass: dcObject
objectClass: organization
o: Company
dc: company

dn: ou=people,dc=company
objectClass: organizationalUnit

dn: ou=groups,dc=company
objectClass: organizationalUnit

dn: cn=jabiru,dc=company
objectClass: organizationalRole
objectClass: simpleSecurityObject
userPassword: searches
";

/// `cn=jabiru` may read everything but passwords, and every entry with a password may log in.
const ACCESS_RULES: &str = "
access to attrs=userPassword by anonymous auth by * none
access to * by dn.exact=\"cn=jabiru,dc=company\" read by * none
";

pub(crate) struct Slapd {
    pub(crate) port: u16,
    folder: TempDir,
    child: Option<Child>,
}

/// The entry of a person with this user name and password.
fn person(name: &str, password: &str) -> String {
    format!(
        "\ndn: uid={name},ou=people,dc=company\nobjectClass: inetOrgPerson\nuid: {name}\ncn: {name}\n\
         sn: {name}\nuserPassword: {password}\n"
    )
}

fn group(name: &str, members: &[&str]) -> String {
    let members = members.iter().map(|name| format!("member: uid={name},ou=people,dc=company\n"));
    let members: String = members.collect();
    format!("\ndn: cn={name},ou=groups,dc=company\nobjectClass: groupOfNames\n{members}")
}

impl Slapd {
    /// Starts slapd with these people. `chat`: the members of the group of that name.
    pub(crate) fn start(people: &[(&str, &str)], chat: &[&str]) -> Slapd {
        let folder = tempfile::tempdir().expect("a folder");
        let (path, tls) = (folder.path().display(), tls());
        let tls = tls.display();
        fs::create_dir(folder.path().join("data")).expect("writable");
        let config = format!(
            "include /etc/ldap/schema/core.schema\ninclude /etc/ldap/schema/cosine.schema\n\
             include /etc/ldap/schema/inetorgperson.schema\n\
             include /etc/ldap/schema/nis.schema\n\
             modulepath /usr/lib/ldap\nmoduleload back_mdb\n\
             TLSCertificateFile {tls}/cert.pem\nTLSCertificateKeyFile {tls}/key.pem\n\
             database mdb\nsuffix dc=company\nrootdn cn=root,dc=company\nrootpw root\n\
             directory {path}/data\nmaxsize 1073741824\n{ACCESS_RULES}"
        );
        fs::write(folder.path().join("slapd.conf"), config).expect("writable");
        let people: String = people.iter().map(|(name, password)| person(name, password)).collect();
        let data = format!("{}{people}{}", BASE_ENTRIES.trim_start(), group("chat", chat));
        fs::write(folder.path().join("data.ldif"), data).expect("writable");
        fs::write(folder.path().join("root.password"), "root").expect("writable");
        let mut slapd = Slapd { port: free_port(), folder, child: None };
        let (config, data) = (slapd.file("slapd.conf"), slapd.file("data.ldif"));
        let mut slapadd = Command::new("/usr/sbin/slapadd");
        slapadd.arg("-q");
        succeed(slapadd.arg("-f").arg(config).arg("-l").arg(data), "");
        slapd.run();
        slapd
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Starts or restarts the process.
    pub(crate) fn run(&mut self) {
        let child = Command::new("/usr/sbin/slapd")
            .arg("-f")
            .arg(self.file("slapd.conf"))
            .args(["-h", &format!("ldap://127.0.0.1:{}", self.port), "-d", "0"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        self.child = Some(child.expect("slapd starts"));
        let port = self.port;
        wait_for("slapd listens", || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
    }

    /// Restarts the process with a changed `slapd.conf`.
    pub(crate) fn restart_with(&mut self, change: impl FnOnce(String) -> String) {
        self.stop();
        let path = self.file("slapd.conf");
        fs::write(&path, change(fs::read_to_string(&path).expect("readable"))).expect("writable");
        self.run();
    }

    /// The keys of a section `[[auth]]` for this directory, without TLS.
    pub(crate) fn section(&self) -> String {
        format!(
            "ldap.servers = ['ldap://127.0.0.1:{}']\nldap.start_tls = false\nldap.base = 'dc=company'\n\
             ldap.bind_dn = 'cn=root,dc=company'\nldap.password_file = {:?}\n",
            self.port,
            self.file("root.password")
        )
    }

    pub(crate) fn stop(&mut self) {
        let mut child = self.child.take().expect("slapd is running");
        child.kill().expect("a child process");
        child.wait().expect("an exit status");
    }

    /// Runs a tool as the administrator of the directory.
    pub(crate) fn run_tool(&self, tool: &str, args: &[&str], input: &str) {
        let url = format!("ldap://127.0.0.1:{}", self.port);
        let mut command = Command::new(tool);
        command.args(["-x", "-H", &url, "-D", "cn=root,dc=company", "-w", "root"]);
        succeed(command.args(args), input);
    }

    pub(crate) fn set_password(&self, name: &str, password: &str) {
        let dn = format!("uid={name},ou=people,dc=company");
        self.run_tool("ldappasswd", &["-s", password, &dn], "");
    }
}

impl Drop for Slapd {
    fn drop(&mut self) {
        if self.child.is_some() {
            self.stop();
        }
    }
}
