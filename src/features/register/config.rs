//! Configuration section `[register]`: registration of accounts by clients.

use jabiru_util::units::Span;
use serde::{Deserialize, Serialize};

use crate::operator::check_text;
use crate::register::request::RegistrationRules;

/// The section `[register]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether clients may create accounts without an invitation.
    pub enabled: bool,
    /// Whether an administrator has to approve accounts that are created without an invitation.
    pub approval: bool,
    /// Whether users may change their password.
    pub password_change: bool,
    /// Whether users may remove their account.
    pub removal: bool,
    /// Minimum number of characters in a password that a user chooses.
    pub password_characters_min: usize,
    /// User names that cannot be registered.
    pub reserved: Vec<String>,
    /// Maximum number of accounts created from one IP address per interval, on each node. For IPv6,
    /// a /64 network counts as one address.
    pub per_address_max: u32,
    /// The interval to which `per_address_max` applies.
    pub per_address_interval: Span,
    /// For how long clients cannot register the name of a removed account, even with an invitation.
    pub removed_names_kept: Span,
    /// The text that each new account gets from its domain. `{user}` and `{domain}` stand for the
    /// two parts of its address. Empty: no message.
    pub welcome: String,
}

impl Default for Config {
    fn default() -> Self {
        // users would trust messages from accounts with these names (RFC 2142)
        let reserved = [
            "abuse",
            "admin",
            "administrator",
            "hostmaster",
            "info",
            "noc",
            "postmaster",
            "root",
            "security",
            "support",
            "webmaster",
            "xmpp",
        ];
        Self {
            enabled: false,
            approval: false,
            password_change: true,
            removal: true,
            // NIST SP 800-63B §5.1.1.1
            password_characters_min: 8,
            reserved: reserved.map(str::to_owned).to_vec(),
            per_address_max: 5,
            per_address_interval: Span::seconds(3_600),
            removed_names_kept: Span::seconds(0),
            welcome: String::new(),
        }
    }
}

impl Config {
    /// The key and the message for a value that is not allowed.
    pub fn faults(&self) -> Option<(&'static str, String)> {
        let error = check_text(&self.welcome).err().filter(|_| !self.welcome.is_empty())?;
        Some(("register.welcome", error.to_string()))
    }

    /// The rules for user names and passwords that this section sets.
    pub fn rules(&self) -> RegistrationRules {
        RegistrationRules {
            reserved: self.reserved.iter().map(|name| name.to_lowercase()).collect(),
            password_characters_min: self.password_characters_min,
        }
    }
}
