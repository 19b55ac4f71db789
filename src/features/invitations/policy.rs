//! Who may register at a domain, as several sections of the configuration say it.

use crate::invitations::config::{Config, Inviters};
use crate::register::request::RegistrationRules;
use crate::upload::config::DomainBaseUrl;

/// Rules for registration at one domain; the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationPolicy {
    /// The configuration section `[invitations]`.
    pub config: Config,
    /// Whether anyone may register without an invitation.
    pub is_open: bool,
    /// Whether an administrator has to approve accounts that are created without an invitation.
    pub needs_approval: bool,
    /// Rules for names and passwords.
    pub rules: RegistrationRules,
    /// The usernames that are reserved for administrators.
    pub administrators: Vec<String>,
    /// Base URL of the invitations' web pages. `None` if browsers cannot reach them.
    pub pages: Option<DomainBaseUrl>,
}

impl RegistrationPolicy {
    /// Whether administrators may invite people to create an account.
    pub fn may_admins_invite(&self) -> bool {
        self.config.accounts != Inviters::Nobody
    }

    /// Whether a user who is not an administrator may invite people to create an account.
    pub fn may_users_invite(&self) -> bool {
        self.config.accounts == Inviters::Users
    }
}
