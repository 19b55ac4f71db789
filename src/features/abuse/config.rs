//! The configuration section `[abuse]`: what strangers may send, and lists of known spammers.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::xmpp::jid::{BareJid, Jid};

/// Maximum length of a PubSub node's name. The name is a part of the keys under which the node's
/// items are stored. Unmeasured default.
const NODE_BYTES_MAX: usize = 255;

/// The section `[abuse]`.
///
/// An address is a stranger to an account if it is not in the account's roster, and the account has
/// not written to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Messages that a stranger may send to one account in a day, until the account answers. 0: no
    /// limit.
    pub messages_max: u32,
    /// Accounts that one address may write to as a stranger in an hour. 0: no limit.
    pub accounts_max: u32,
    /// Strangers that may write to one account in an hour. 0: no limit.
    pub strangers_max: u32,
    /// Whether strangers may send links.
    pub links: bool,
    /// Whether strangers may send files.
    pub files: bool,
    /// Whether the rules for strangers also apply to messages that accounts of this server send.
    /// This server cannot read the roster of a recipient on another server. The sender counts as a
    /// stranger to such a recipient until the recipient has requested or approved a subscription,
    /// or has written to the sender.
    pub own_accounts: bool,
    /// Accounts and domains to which neither the rules for strangers nor the lists of spammers
    /// apply, as senders or as recipients.
    pub exempt: Vec<String>,
    /// File with known spammers, one in each line: an account, a domain, or the SHA-256 of one of
    /// these in hexadecimal. Empty: there is no such file.
    pub spammers_file: PathBuf,
    /// Lists of known spammers that other services publish in real time, through PubSub.
    pub spammer_lists: Vec<SpammerList>,
}

/// A real-time list of known spammers: a PubSub node with one item for each spammer. The id of the
/// item is the spammer's address or its SHA-256 in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SpammerList {
    /// The address of the PubSub service.
    pub service: String,
    /// The name of the PubSub node.
    pub node: String,
}

impl Default for Config {
    fn default() -> Self {
        // Unmeasured defaults, above what a person does. `messages_max` is off: a service may send
        // many alerts to one account, and the user of the account can block the service.
        Self {
            messages_max: 0,
            accounts_max: 200,
            strangers_max: 1_000,
            links: true,
            files: true,
            own_accounts: false,
            exempt: Vec::new(),
            spammers_file: PathBuf::new(),
            spammer_lists: Vec::new(),
        }
    }
}

impl Config {
    /// Whether any limit or prohibition for strangers is configured.
    pub fn limits_strangers(&self) -> bool {
        self.messages_max > 0
            || self.accounts_max > 0
            || self.strangers_max > 0
            || !self.links
            || !self.files
    }

    /// Whether the server must record to whom each account writes. It must if there are limits for
    /// strangers or lists of spammers, because these do not apply to an address to which the
    /// account has written.
    pub fn needs_contacted_addresses(&self) -> bool {
        self.limits_strangers()
            || !self.spammers_file.as_os_str().is_empty()
            || !self.spammer_lists.is_empty()
    }

    /// The settings that must be equal on all nodes: all except `spammers_file`, which each node
    /// reads from its own disk. Nodes compare them to find differences.
    pub fn shared(&self) -> Self {
        Self { spammers_file: PathBuf::new(), ..self.clone() }
    }

    /// The accounts and domains of the setting `exempt` as normalised JIDs. Invalid entries are
    /// left out.
    pub fn exempt(&self) -> BTreeSet<Box<str>> {
        self.exempt
            .iter()
            .filter_map(|entry| Some(BareJid::parse(entry).ok()?.as_str().into()))
            .collect()
    }

    /// The mistakes in this section: for each, the key, and what is wrong with its value.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let exempt = self.exempt.iter().filter(|entry| BareJid::parse(entry).is_err());
        let exempt =
            exempt.map(|entry| ("abuse.exempt", format!("{entry:?} is no account or domain")));
        let lists = self.spammer_lists.iter().filter_map(|SpammerList { service, node }| {
            let fault = match Jid::parse(service) {
                Err(_) => format!("{service:?} is not the address of a service"),
                Ok(_) if node.is_empty() || node.len() > NODE_BYTES_MAX || node.contains('\0') => {
                    format!("the name of a node has 1 to {NODE_BYTES_MAX} bytes")
                }
                Ok(_) => return None,
            };
            Some(("abuse.spammer_lists", fault))
        });
        exempt.chain(lists).collect()
    }
}
