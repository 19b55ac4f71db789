//! Administrative changes of one account. A command is sent to the account's home node, the one
//! node that changes the account. It executes one command after the other, in the account queue,
//! and answers when the reachable nodes have acknowledged the change, or a time limit has passed.
//! The receiving side is `router::node_requests`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cluster::handle::Cluster;
use crate::cluster::node_request::NodeRequestError;
use crate::sasl::credentials::Credentials;
use crate::session_manager::contact::RosterItem;
use crate::session_manager::subscription::SubscriptionState;
use crate::store::change::{ChangeConfirmation, ChangeError};
use crate::xmpp::jid::BareJid;

/// Identifies, among all requests between nodes, those that carry account commands.
pub const TOPIC: u8 = 12;

/// How long the home node may take to answer. Removing an account takes longest: it needs several
/// transactions, and each may wait for slow nodes. Shorter than the timeout of the `jabiru`
/// command.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(12);

/// Pause before an unreachable home node is asked again.
const PAUSE: Duration = Duration::from_millis(500);

/// Maximum number of attempts to reach the home node. With the pauses between them, they last
/// longer than the cluster needs to notice the loss of a node.
const TRIES_MAX: u32 = 4;

/// A change of an account. New variants may only be appended, because other versions of this server
/// identify a variant by its position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccountCommand {
    /// Create the account, without any data.
    Add(Credentials),
    /// Set the account's password.
    Password(Credentials),
    /// Remove the account with all its data.
    Remove,
    /// Disable the account. The text is the reason.
    Ban(String),
    /// Enable the account again.
    Unban,
    /// Add a contact to the account's roster, or change the contact.
    Contact {
        /// The contact's address.
        jid: BareJid,
        /// The contact's new name and roster groups. `None` leaves them unchanged.
        item: Option<RosterItem>,
        /// The new subscription state. `None` leaves it unchanged.
        state: Option<SubscriptionState>,
    },
    /// Remove a contact from the account's roster.
    ContactRemove(BareJid),
    /// Delete the account's offline messages.
    OfflineClear,
    /// Replace the account's vCard by this XML element, or delete the vCard if the element is
    /// empty.
    Vcard(Bytes),
    /// Delete some of the account's oldest messages. The sender repeats the command until the count
    /// in the answer is 0. The account may be a chat room.
    DeleteOldMessages {
        /// Whether to delete archived messages or, if `false`, offline messages.
        is_archive: bool,
        /// Only messages that were stored before this time are deleted, in microseconds since 1970.
        before: u64,
    },
}

/// The result of an [`AccountCommand`] that was executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountCommandDone {
    /// How many nodes have stored the change.
    pub confirmation: ChangeConfirmation,
    /// Number of messages that the command has deleted. For commands that delete no messages: 1, or
    /// 0 if nothing had to be changed.
    pub count: u64,
}

/// Why an [`AccountCommand`] was not executed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum AccountCommandError {
    /// The change was not stored, for example because the account to be created exists already.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The account does not exist.
    #[error("there is no such account")]
    NoAccount,
    /// The account's domain is not served by this cluster.
    #[error("its domain is not served here")]
    DomainNotServed,
    /// The contact is not in the roster.
    #[error("there is no such contact")]
    NoContact,
    /// The account's roster already has the maximum number of contacts.
    #[error("the roster is full")]
    RosterFull,
    /// An account cannot be its own contact.
    #[error("an account cannot be its own contact")]
    SelfContact,
    /// The home node did not answer in time. It may have executed the command.
    #[error(
        "the account's home node did not answer: the change may have been made; repeat the command"
    )]
    NoAnswer,
}

impl From<crate::store::engine::StoreError> for AccountCommandError {
    fn from(error: crate::store::engine::StoreError) -> Self {
        Self::Change(error.into())
    }
}

impl From<ChangeConfirmation> for AccountCommandDone {
    fn from(made: ChangeConfirmation) -> Self {
        Self { confirmation: made, count: 1 }
    }
}

/// The home node's answer to a command.
pub type AccountCommandResult = Result<AccountCommandDone, AccountCommandError>;

/// Sends a command to the account's home node, and returns its answer.
///
/// # Errors
/// [`AccountCommandError`]. If the home node dies, the command is repeated at the account's next
/// home node. An account that the first attempt has created is then reported as existing already.
pub async fn send(
    cluster: &Arc<Cluster>,
    account: &BareJid,
    command: &AccountCommand,
) -> AccountCommandResult {
    let body = Bytes::from(encode(account, command));
    for _ in 0..TRIES_MAX {
        let home = cluster.members().home_node(account.as_str().as_bytes());
        if matches!(command, AccountCommand::DeleteOldMessages { .. })
            && let Some(node) = cluster.first_release_nodes().iter().find(|node| node.id == home)
        {
            let reason =
                format!("its home node {} runs an older version: upgrade it first", node.name);
            return Err(ChangeError::Store(reason).into());
        }
        match cluster.request(home, TOPIC, body.clone(), COMMAND_TIME_MAX).await {
            Ok(answer) => {
                return postcard::from_bytes(&answer).unwrap_or(Err(AccountCommandError::NoAnswer));
            }
            Err(NodeRequestError::Unreachable) => tokio::time::sleep(PAUSE).await,
            Err(NodeRequestError::TimedOut | NodeRequestError::TooLong) => break,
        }
    }
    Err(AccountCommandError::NoAnswer)
}

/// Encodes a command and its account. If the command sets a password, the keys for SCRAM-SHA-512
/// are appended, so that older versions of this server can still decode the command: they ignore
/// the bytes after it.
pub(super) fn encode(account: &BareJid, command: &AccountCommand) -> Vec<u8> {
    let mut body = postcard::to_stdvec(&(account, command)).expect("a command can be encoded");
    if let AccountCommand::Add(credentials) | AccountCommand::Password(credentials) = command {
        body.extend(credentials.encode_sha512());
    }
    body
}

/// Decodes a command and its account. Returns `None` if the command is unknown, because a newer
/// version of this server has sent it.
pub fn decode(body: &[u8]) -> Option<(BareJid, AccountCommand)> {
    let ((account, mut command), rest) =
        postcard::take_from_bytes::<(BareJid, AccountCommand)>(body).ok()?;
    if let AccountCommand::Add(credentials) | AccountCommand::Password(credentials) = &mut command {
        credentials.decode_sha512(rest);
    }
    Some((account, command))
}
