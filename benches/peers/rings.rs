//! Imports very many accounts into Jabiru, in rings whose neighbours are contacts.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::Command;

use crate::server::DOMAIN;
use crate::support::Node;
use crate::with_postgres::{ITERATIONS, scram_keys};

/// All accounts have this password and the same salt, so that a load generator hashes it only once. A login
/// costs the server the same as with different ones.
pub const PASSWORD: &str = "pw-of-all";

/// The accounts of several load generators, with a ring for each.
#[derive(Clone, Copy, Debug)]
pub struct Rings {
    pub count: usize,
    /// Number of accounts in each ring.
    pub accounts: usize,
    /// Number of contacts of each account. It is even, and lower than `accounts`.
    pub contacts: usize,
}

impl Rings {
    pub fn import(self, node: &Node) {
        let path = node.folder.join("accounts.xml");
        self.write(&path).expect("writable");
        let mut import = Command::new(&node.placement.program);
        import.args(["import", "--socket", &node.socket()]).arg(&path);
        assert!(import.stdout(io::stderr()).status().expect("it starts").success());
        fs::remove_file(&path).expect("removable");
    }

    /// Writes the accounts in the format of XEP-0227.
    fn write(self, path: &Path) -> io::Result<()> {
        let Rings { count, accounts, contacts } = self;
        let keys = format!("scram:{},{ITERATIONS}", scram_keys(PASSWORD).join(","));
        let mut file = BufWriter::new(File::create(path)?);
        write!(file, "<server-data xmlns='urn:xmpp:pie:0'><host jid='{DOMAIN}'>")?;
        for number in 0..count * accounts {
            let first = number - number % accounts;
            write!(file, "<user name='load{number}' password='{keys}'>")?;
            write!(file, "<query xmlns='jabber:iq:roster'>")?;
            for step in (1..=contacts / 2).flat_map(|step| [step, accounts - step]) {
                let contact = first + (number + step) % accounts;
                write!(file, "<item jid='load{contact}@{DOMAIN}' ")?;
                write!(file, "name='Contact {contact}' subscription='both'/>")?;
            }
            writeln!(file, "</query></user>")?;
        }
        writeln!(file, "</host></server-data>")?;
        file.flush()
    }
}
