//! The configuration section `[abuse]`: what strangers may send, and lists of known spammers. A
//! stranger is a sender that is not in the recipient's roster, and that the recipient has not
//! written to.

use std::collections::BTreeSet;
use std::path::PathBuf;

use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};

/// Maximum length in bytes of a PubSub node name in `spammer_lists`. The name is limited because it
/// is part of the key under which each item of the list is stored. This is an unmeasured default.
const NODE_BYTES_MAX: usize = 255;

/// The section `[abuse]`.
///
/// An address is a stranger to an account if it is not in the account's roster, and the account has
/// not written to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Maximum number of messages per day that a stranger may send to one account, as long as the
    /// account has not answered. 0 means no limit.
    pub messages_max: u32,
    /// Maximum number of accounts per hour that one sender may write to as a stranger. 0 means no
    /// limit.
    pub accounts_max: u32,
    /// Maximum number of strangers per hour that may write to one account. 0 means no limit.
    pub strangers_max: u32,
    /// Whether strangers may send messages and invitations at all.
    pub messages: bool,
    /// Whether strangers may send links.
    pub links: bool,
    /// Whether strangers may send files.
    pub files: bool,
    /// Whether the rules for strangers also apply to messages that this server's own accounts send.
    ///
    /// If the recipient is on another server, this server cannot read the recipient's roster. In
    /// that case the local sender counts as a stranger until the recipient writes to the sender, or
    /// requests or approves a subscription.
    pub own_accounts: bool,
    /// Accounts and domains to which neither the rules for strangers nor the lists of spammers
    /// apply, as senders or as recipients.
    pub exempt: Vec<String>,
    /// Path of a file that lists known spammers, one per line. An entry is an account, a domain, or
    /// the hexadecimal SHA-256 hash of either. If the path is empty, no file is read.
    pub spammers_file: PathBuf,
    /// Lists of known spammers that other services publish in real time, through PubSub.
    pub spammer_lists: Vec<SpammerList>,
}

/// A real-time list of known spammers: a PubSub node with one item for each spammer. An item's id
/// is the spammer's address, or the hexadecimal SHA-256 hash of that address.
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
        // These are unmeasured defaults, chosen to be higher than a person needs. `messages_max` is
        // off, because a service may send many alerts to one account, and the user can block it.
        Self {
            messages_max: 0,
            accounts_max: 200,
            strangers_max: 1_000,
            messages: true,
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
            || self.forbids_content()
    }

    /// Whether strangers may not send messages, links or files.
    pub fn forbids_content(&self) -> bool {
        !self.messages || !self.links || !self.files
    }

    /// Whether the server must record the addresses that each account writes to. This is so if a
    /// limit for strangers or a list of spammers is configured. These limits and lists do not apply
    /// to senders that the account has written to.
    pub fn needs_contacted_addresses(&self) -> bool {
        self.limits_strangers()
            || !self.spammers_file.as_os_str().is_empty()
            || !self.spammer_lists.is_empty()
    }

    /// Returns a copy with only the settings that must be the same on all nodes, so that nodes can
    /// compare them. These are all settings except `spammers_file`, which each node reads from its
    /// own disk.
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

    /// Returns the errors in this section. Each is a configuration key and a message that says what
    /// is wrong with its value.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let exempt = self.exempt.iter().filter(|entry| BareJid::parse(entry).is_err());
        let exempt = exempt
            .map(|entry| ("abuse.exempt", format!("{entry:?} is not an account or a domain")));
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
