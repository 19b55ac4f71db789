//! Administrative commands that change one account. Each command is sent to the account's home
//! node, the only node that may change the account. The home node executes the account's commands
//! one at a time. It answers once all reachable nodes have acknowledged the change, or after a time
//! limit. The receiving side is `router::accounts::commands`.

use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::services::{Codec, Service};
use jabiru_sasl::credentials::Credentials;
use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeConfirmation, ChangeError};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::contact::RosterItem;
use crate::subscription::SubscriptionState;

/// The deadline must allow for the slowest command, removing an account, which needs several
/// transactions that may each wait for slow nodes. It is shorter than the timeout of the `jabiru`
/// command-line tool.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(12);

/// Carries out a command at the account's home node.
pub const COMMAND: Service<(BareJid, AccountCommand), AccountCommandResult> =
    Service::new(12, "account commands", REQUEST, Codec::POSTCARD);

/// A command and its account. The encoding of `Credentials` leaves out the keys for SCRAM-SHA-512,
/// so for a command that sets a password, these keys are appended.
pub(super) const REQUEST: Codec<(BareJid, AccountCommand)> = Codec { encode, decode };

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
    /// Replace the account's vCard with this XML element. A value of zero bytes deletes the vCard.
    Vcard(Bytes),
    /// Delete one batch of the oldest messages of an account or chat room. To delete all old
    /// messages, repeat the command until the answer reports 0 deleted messages.
    DeleteOldMessages {
        /// Whether to delete archived messages or, if `false`, offline messages.
        is_archive: bool,
        /// The cutoff time in microseconds since 1970. Only messages that were stored earlier are
        /// deleted.
        before: u64,
    },
    /// [`Self::Add`] as [`send`] passes it on, with the cluster time in milliseconds
    /// since 1970. If home nodes on both sides of a split carry it out, they create the same account.
    AddAt(Credentials, u64),
}

/// The result of an [`AccountCommand`] that was executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountCommandDone {
    /// How many nodes have stored the change.
    pub confirmation: ChangeConfirmation,
    /// A number whose meaning depends on the command:
    /// - For a command that deletes messages, the number of deleted messages.
    /// - For `Unban`, 1 if the account had been disabled before the command, and otherwise 0.
    /// - For all other commands, always 1.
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

impl From<jabiru_store::engine::StoreError> for AccountCommandError {
    fn from(error: jabiru_store::engine::StoreError) -> Self {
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

/// How long the home node may take for a command, with the wait for a database that is away.
pub fn time_max(durable: &DurableTables) -> Duration {
    COMMAND_TIME_MAX + durable.outage_wait_max()
}

/// Sends a command to the account's home node, and returns its answer. If the home node dies, the
/// command is sent again, to the account's new home node.
///
/// # Errors
/// [`AccountCommandError`]. `Add` may create the account and still report that it already exists.
/// That happens if the first home node creates the account and dies before it answers.
pub async fn send(
    durable: &DurableTables,
    account: &BareJid,
    command: &AccountCommand,
) -> AccountCommandResult {
    let command = match command.clone() {
        AccountCommand::Add(keys) => AccountCommand::AddAt(keys, durable.cluster_time_millis()),
        command => command,
    };
    let request = (account.clone(), command);
    let service = COMMAND.deadline(time_max(durable));
    let answer = durable.cluster().call_home(service, account.as_str(), &request).await;
    answer.unwrap_or(Err(AccountCommandError::NoAnswer))
}

fn encode(request: &(BareJid, AccountCommand)) -> Bytes {
    let mut body = postcard::to_vec(request).expect("a command can be encoded");
    if let AccountCommand::Add(credentials)
    | AccountCommand::AddAt(credentials, _)
    | AccountCommand::Password(credentials) = &request.1
    {
        body.extend(credentials.encode_sha512());
    }
    body.into()
}

fn decode(body: Bytes) -> Option<(BareJid, AccountCommand)> {
    let ((account, mut command), rest) =
        postcard::take_from_bytes::<(BareJid, AccountCommand)>(&body).ok()?;
    if let AccountCommand::Add(credentials)
    | AccountCommand::AddAt(credentials, _)
    | AccountCommand::Password(credentials) = &mut command
    {
        credentials.decode_sha512(rest);
    }
    Some((account, command))
}
