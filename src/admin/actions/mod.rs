//! Actions of operators and administrators. The command line, the HTTP API and ad-hoc commands
//! share one implementation of each action, and differ only in how they present the result.

pub mod account_lookup;
pub mod accounts;
pub mod blocks;
pub mod groups;
pub mod invitations;
pub mod messages;
pub mod purge;
pub mod sessions;

use jabiru_session_manager::account_commands::AccountCommandError;
use jabiru_store::engine::StoreError;
use jabiru_xmpp::jid::BareJid;

/// Why an action failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ActionError {
    /// An argument is invalid.
    #[error("{message}")]
    Argument {
        /// The name of the argument.
        name: &'static str,
        /// What is wrong with the argument.
        message: String,
    },
    /// The account does not exist, or its home node refused the action or did not answer.
    #[error("{account}: {reason}")]
    Account {
        /// The account on which the action failed.
        account: BareJid,
        /// The reason for the refusal, or `NoAnswer` if the home node did not answer.
        reason: AccountCommandError,
    },
    /// The group, invitation or other object of the action does not exist.
    #[error("{0}")]
    Missing(String),
    /// The current state does not allow the action, for example because the name is taken.
    #[error("{0}")]
    Refused(String),
    /// The action could not be carried out now, for example because the store or another service
    /// has failed.
    #[error("{0}")]
    Unable(String),
}

impl ActionError {
    fn argument(name: &'static str, message: impl ToString) -> Self {
        Self::Argument { name, message: message.to_string() }
    }
}

impl From<StoreError> for ActionError {
    fn from(error: StoreError) -> Self {
        Self::Unable(error.to_string())
    }
}
