//! Protocol of the control socket: commands to a running node and its responses, one JSON object
//! per line.

use std::collections::BTreeSet;
use std::path::PathBuf;

use jabiru_cluster::history::ClusterHistoryEvent;
use jabiru_component::instance::InstanceNumber;
use jabiru_features::upload::imported_files::{FileImportOutcome, ImportedFile};
use jabiru_store::node_registry::Removal;
use jabiru_util::units::Span;
use serde::{Deserialize, Serialize};

use crate::actions::groups::{GroupInfo, GroupMembers, GroupSettings};
use crate::actions::purge::{PurgeResult, StoredMessageKind};
use crate::api_tokens::{ApiTokenInfo, Scope};
use crate::import::{ImportPart, ImportResult};
use crate::logins::LoginReport;
use crate::report::ClusterStatus;

/// Maximum length of a request in bytes: enough for a vCard with a photo. A longer one is refused.
/// Responses may be longer.
pub const LINE_BYTES_MAX: usize = 1 << 20;

/// The answer to a request that has more than [`LINE_BYTES_MAX`] bytes.
pub const LINE_TOO_LONG: &str = "a command and its data may have at most 1 MiB";

/// How the answer to an unknown request begins, in all versions.
pub const NO_SUCH_COMMAND: &str = "no such command";

/// The words in the answer to [`ControlRequest::Reload`] before the keys that need a restart.
pub const NEEDS_RESTART: &str = "needs a restart";

/// A command to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ControlRequest {
    /// Show the status of all nodes.
    Status,
    /// List the sessions of all nodes.
    Sessions {
        /// Only sessions of this account.
        account: Option<String>,
        /// Maximum number of sessions in the response. The first ones by full JID are listed.
        limit: usize,
    },
    /// Create an account.
    UserAdd {
        /// The account's bare JID.
        account: String,
        /// The account's password.
        password: String,
    },
    /// Remove an account, and close its sessions.
    UserRemove {
        /// The account's bare JID.
        account: String,
    },
    /// Change the password of an account.
    UserPassword {
        /// The account's bare JID.
        account: String,
        /// The new password.
        password: String,
    },
    /// Report whether an account can log in, what prevents it, and which logins have failed.
    UserStatus {
        /// The account's bare JID.
        account: String,
    },
    /// List accounts.
    UserList {
        /// The position at which the page starts, taken from `next` in the previous response. It is
        /// empty for the first page.
        from: String,
        /// Only accounts of this domain.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
        /// Only accounts that have had no session for at least this long.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        inactive: Option<Span>,
        /// Whether to list only accounts without keys for SCRAM-SHA-512.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        without_scram_sha_512: bool,
    },
    /// Count accounts.
    UserCount {
        /// Only accounts of this domain.
        domain: Option<String>,
        /// Only accounts that have had no session for at least this long.
        inactive: Option<Span>,
        /// Whether to count only accounts without keys for SCRAM-SHA-512.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        without_scram_sha_512: bool,
    },
    /// Show when an account was created and last used, and whether it is banned.
    UserShow {
        /// The account's bare JID.
        account: String,
    },
    /// Check whether an account can log in with the given password.
    UserCheck {
        /// The account's bare JID.
        account: String,
        /// The password to check.
        password: String,
    },
    /// Forget the issuer and subject of an account's signed tokens.
    UserResetIdentity {
        /// The account's bare JID.
        account: String,
    },
    /// Ban an account, and close its sessions.
    Ban {
        /// The account's bare JID.
        account: String,
        /// Reason of the ban; may be empty.
        reason: String,
    },
    /// Lift the ban of an account.
    Unban {
        /// The account's bare JID.
        account: String,
    },
    /// List a page of the banned accounts.
    Bans {
        /// The position at which the page starts, taken from `next` in the previous response. It is
        /// empty for the first page.
        from: String,
    },
    /// List the roster of an account.
    Roster {
        /// The account's bare JID.
        account: String,
    },
    /// Add or change a contact in a roster.
    RosterAdd {
        /// The account with the roster.
        account: String,
        /// The contact's bare JID.
        contact: String,
        /// Name, groups and subscription of the contact.
        place: ContactSettings,
    },
    /// Remove a contact from a roster.
    RosterRemove {
        /// The account with the roster.
        account: String,
        /// The contact's bare JID.
        contact: String,
    },
    /// List the offline messages of an account.
    Offline {
        /// The account's bare JID.
        account: String,
    },
    /// Delete the offline messages of an account.
    OfflineClear {
        /// The account's bare JID.
        account: String,
    },
    /// Show the vCard of an account.
    Vcard {
        /// The account's bare JID.
        account: String,
    },
    /// Set the vCard of an account.
    VcardSet {
        /// The account's bare JID.
        account: String,
        /// The `<vCard/>` element.
        vcard: String,
    },
    /// Send a message in the name of a local account or domain.
    Send {
        /// JID of the sender.
        from: String,
        /// JID of the recipient.
        to: String,
        /// Type of the message.
        kind: TextMessageType,
        /// Text of the message.
        text: String,
    },
    /// Send a stanza.
    SendStanza {
        /// The stanza as XML, with the attributes `from` and `to`.
        stanza: String,
    },
    /// Send a message to all online users.
    Announce {
        /// Only users of this domain.
        domain: Option<String>,
        /// Subject of the message.
        subject: Option<String>,
        /// Text of the message.
        text: String,
    },
    /// Close the sessions of a bare JID, or the session of a full JID.
    Kick {
        /// A bare or full JID.
        address: String,
    },
    /// Back up all persistent data (the durable rows) to a file.
    ///
    /// `jabiru backup` opens the file and passes its descriptor with this request. If there is no
    /// descriptor, as with older versions of that command, the node opens `file` itself.
    Backup {
        /// Absolute path of the backup to write.
        file: PathBuf,
    },
    /// Restore the rows of a backup.
    ///
    /// `jabiru restore` opens the file and passes its descriptor with this request. If there is no
    /// descriptor, as with older versions of that command, the node opens `file` itself.
    Restore {
        /// Absolute path of the backup.
        file: PathBuf,
        /// Whether to replace rows that have changed since the backup. Otherwise they stay as they
        /// are.
        overwrite: bool,
        /// Whether to also restore the rows that are normally skipped:
        /// - rows that were removed since the backup;
        /// - rows that may be outdated, such as offline messages that have since been delivered.
        ///
        /// This field is serialised only if it is `true`, because nodes that run an older version
        /// refuse requests with unknown fields.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        everything: bool,
        /// If not empty: restore only these accounts. Serialised only then, like `everything`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        accounts: Vec<jabiru_xmpp::jid::BareJid>,
    },
    /// Join the cluster of another node.
    Join {
        /// Address of a node in the cluster to join, such as `name:4369`.
        seed: String,
    },
    /// Start a new cluster, with this node as its first member.
    Bootstrap,
    /// Remove a node from the cluster. The node can only rejoin through the `Join` command.
    Leave {
        /// Name of the node to remove. If it is `None`, this node is removed.
        node: Option<String>,
    },
    /// List the nodes of the cluster: running, missing and removed.
    Nodes,
    /// Show the event history of all nodes.
    Events {
        /// Maximum number of events; the newest are shown.
        limit: usize,
    },
    /// Command about other XMPP servers.
    Servers(ServersRequest),
    /// Command for invitations and registrations.
    Invitations(InvitationsRequest),
    /// Command for shared groups.
    Group(GroupRequest),
    /// Delete old messages, or accounts that are no longer used.
    Purge(PurgeRequest),
    /// Command against spam and abuse.
    Abuse(AbuseRequest),
    /// Drain this node: send new clients to other nodes.
    Drain {
        /// How long until this node tells its remaining clients to reconnect. If it is `None`, they
        /// stay connected.
        deadline: Option<Span>,
    },
    /// End the drain of this node, so that it accepts new clients again.
    Undrain,
    /// List the components of all nodes.
    Components,
    /// Start or stop draining a component instance. While an instance is being drained, new traffic
    /// goes to the other instances.
    ComponentDrain {
        /// One of the component's domains.
        domain: String,
        /// Name of the component instance.
        instance: String,
        /// `true` starts draining the instance, and `false` stops draining it.
        drains: bool,
    },
    /// Report whether this node serves clients.
    Ready,
    /// Stop this node gracefully.
    Stop,
    /// Reload the configuration of this node.
    Reload,
    /// Export a page of the data of an account or a chat room (XEP-0227).
    Export {
        /// Bare JID of an account or a chat room.
        account: String,
        /// The position at which the page starts, taken from `next` in the previous response. It is
        /// `None` for the first page.
        from: Option<ExportCursor>,
    },
    /// List a page of the persistent chat rooms.
    RoomList {
        /// The position at which the page starts, taken from `next` in the previous response. It is
        /// empty for the first page.
        from: String,
    },
    /// Import accounts and chat rooms of another server.
    Import {
        /// The data to import. Each entry holds all or some of the data of one account or chat
        /// room.
        parts: Vec<ImportPart>,
        /// Whether to write nothing, and only report what the import would do.
        is_dry: bool,
    },
    /// Import a file that was uploaded to another server. The open file comes with the request.
    ImportFile {
        /// The file's old link, and what else is known of it.
        file: ImportedFile,
        /// Whether to write nothing, and only report what the import would do.
        is_dry: bool,
        /// In a dry run, the size of the files that would have been stored before this one.
        pending_bytes: u64,
    },
    /// Order new certificates by ACME.
    AcmeRenew {
        /// Only the certificate of this domain.
        domain: Option<String>,
    },
    /// Run an `ejabberdctl` command. Arguments and output have the same format as in ejabberd.
    Ctl {
        /// Name of the command, then its arguments.
        words: Vec<String>,
    },
    /// Create a token for the HTTP API.
    TokenAdd {
        /// Name that says what the token is for.
        name: String,
        /// What the token allows.
        scopes: BTreeSet<Scope>,
        /// How long the token is valid.
        life: Span,
    },
    /// List the tokens of the HTTP API.
    Tokens,
    /// Revoke a token.
    TokenRemove {
        /// Id of the token.
        id: String,
    },
}

/// Response to a command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum ControlResponse {
    /// The command succeeded.
    Done {
        /// Description of the result.
        message: String,
    },
    /// The command failed.
    Failed {
        /// Description of the error.
        message: String,
    },
    /// The command has not finished yet: send the same request again to get the result.
    ///
    /// Only `Join` gets this response, from a node that had been removed from the cluster. It means
    /// that the cluster has readmitted the node. The node must complete its start-up before it can
    /// give the result.
    Again {
        /// Description of the progress.
        message: String,
    },
    /// Status of all nodes.
    Status(Box<ClusterStatus>),
    /// The nodes of the cluster: running, missing and removed.
    Nodes {
        /// Sorted by name.
        nodes: Vec<NodeInfo>,
    },
    /// Event history: what happened to the nodes.
    Events {
        /// The oldest first.
        events: Vec<NodeEvent>,
        /// Names of the nodes that did not answer. Their events are missing.
        silent: Vec<String>,
    },
    /// Client sessions of all nodes.
    Sessions {
        /// The sessions that match the command, sorted by full JID. The command's `limit` is the
        /// maximum length of the list.
        sessions: Vec<SessionInfo>,
        /// Total number of sessions that match the command, including those beyond the command's
        /// `limit`.
        count: usize,
    },
    /// Connected components.
    Components {
        /// Sorted by domain and name.
        components: Vec<ComponentInstanceInfo>,
        /// Names of the nodes that did not answer. The components connected to those nodes are
        /// listed without details.
        silent: Vec<String>,
    },
    /// A page of accounts, or of chat rooms if the command was `RoomList`.
    Users {
        /// Sorted by address.
        accounts: Vec<String>,
        /// First account or chat room of the next page; `None` on the last page.
        next: Option<String>,
    },
    /// Whether an account can log in.
    UserStatus(Box<LoginReport>),
    /// The number of accounts that match a command.
    Count {
        /// Number of accounts that match the command.
        count: usize,
    },
    /// When an account was created and last used, and whether it is banned.
    User(UserInfo),
    /// Shared groups.
    Groups {
        /// Sorted by name.
        groups: Vec<GroupInfo>,
    },
    /// A shared group with its members.
    Group(GroupMembers),
    /// What was deleted, or what a dry run would delete.
    Purged(PurgeResult),
    /// A page of banned accounts.
    Bans {
        /// Sorted by address.
        bans: Vec<BannedAccount>,
        /// First account of the next page; `None` on the last page.
        next: Option<String>,
    },
    /// A roster.
    Roster {
        /// All contacts.
        contacts: Vec<RosterContact>,
    },
    /// Offline messages of an account.
    Offline {
        /// Metadata of all messages, the oldest first.
        messages: Vec<OfflineMessageInfo>,
    },
    /// vCard of an account.
    Vcard {
        /// The `<vCard/>` element.
        vcard: String,
    },
    /// One page of the export of an account or a chat room. An export is split into pages, which
    /// the caller requests one after the other.
    Exported {
        /// Elements as XEP-0227 defines them.
        elements: Vec<String>,
        /// Where the next page begins; `None` on the last page.
        next: Option<ExportCursor>,
    },
    /// Result of an import.
    Imported {
        /// The result of importing each entry of the request's `parts`, in the same order.
        taken: Vec<ImportResult>,
    },
    /// Result of the import of a file.
    FileImported {
        /// What was done with the file.
        outcome: FileImportOutcome,
    },
    /// Streams from and to other servers.
    Servers {
        /// Streams of all nodes.
        servers: Vec<S2sStreamInfo>,
    },
    /// Servers blocked by commands or through the API.
    Blocked {
        /// Sorted by domain.
        servers: Vec<ServerBlockInfo>,
    },
    /// A new invitation.
    Invited {
        /// The invitation with its links.
        invitation: NewInvitation,
    },
    /// The invitations.
    Invitations {
        /// The oldest first.
        invitations: Vec<InvitationInfo>,
    },
    /// Registrations that wait for an administrator.
    Registrations {
        /// Sorted by account.
        registrations: Vec<PendingRegistration>,
    },
    /// Blocked servers, accounts and addresses.
    Blocks {
        /// Servers first, then accounts, then addresses.
        blocks: Vec<BlockInfo>,
    },
    /// A page of the reports of abuse.
    Reports {
        /// The oldest first.
        reports: Vec<AbuseReportInfo>,
        /// Id of the first report on the next page; `None` on the last page.
        next: Option<String>,
    },
    /// Result of an `ejabberdctl` command.
    Ctl {
        /// The output of the command.
        output: String,
        /// Whether the command succeeded: its exit code is then 0, otherwise 1.
        is_done: bool,
        /// A warning for standard error, which scripts do not read.
        #[serde(default)]
        warning: Option<String>,
    },
    /// The tokens of the HTTP API.
    Tokens {
        /// Sorted by id.
        tokens: Vec<ApiTokenInfo>,
    },
}

/// One node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The name of the node.
    pub node: String,
    /// The state of the node, one of:
    /// - `serving`, `joining` or `leaving`;
    /// - `draining`: it sends new clients to other nodes;
    /// - `silent`: it seems to be running, but does not answer;
    /// - `gone`: it belongs to the cluster, but is not connected;
    /// - `removed`: an operator has removed it from the cluster.
    pub state: String,
    /// The address at which other nodes connect to the node. If the node is not running, this is
    /// its last known address.
    pub address: String,
    /// The software version of the node; empty if the node runs but does not answer.
    pub version: String,
    /// When the node was removed from the cluster, and on which node the operator ran the command.
    /// It is `None` if the node has not been removed.
    pub removed: Option<Removal>,
}

/// Entry of the event history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEvent {
    /// Time in milliseconds since 1970, by the clock of the node that recorded the event.
    pub at: u64,
    /// Name of the node that recorded the event.
    pub node: String,
    /// The event in words.
    pub words: String,
    /// The event in machine-readable form.
    pub what: ClusterHistoryEvent,
}

/// A client session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SessionInfo {
    /// The full JID of the session.
    pub jid: String,
    /// The name of the node to which the client is connected.
    pub node: String,
    /// The priority of the session; null until the client has sent available presence.
    pub priority: Option<i8>,
    /// When the resource was bound, in milliseconds since 1970.
    pub bound: u64,
    /// Remote address of the client; null if the node of the session did not report it.
    #[serde(default)]
    pub address: Option<String>,
    /// Whether the client has lost its connection but can still resume the session.
    #[serde(default)]
    pub is_away: bool,
}

/// An account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserInfo {
    /// The account's bare JID.
    pub account: String,
    /// When the account was created, as an XEP-0082 timestamp; null if unknown.
    pub made: Option<String>,
    /// Whether the account has a session.
    pub is_online: bool,
    /// When the account's last session ended, as an XEP-0082 timestamp; null if none has ended yet.
    pub last: Option<String>,
    /// When the account was banned, as an XEP-0082 timestamp; null if it is not banned.
    pub banned: Option<String>,
}

/// A banned account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BannedAccount {
    /// The account's bare JID.
    pub account: String,
    /// When the account was banned, as an XEP-0082 timestamp.
    pub since: String,
    /// Reason; may be empty.
    pub reason: String,
}

/// A contact in a roster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterContact {
    /// The contact's bare JID.
    pub jid: String,
    /// The contact's name; may be empty.
    pub name: String,
    /// The roster groups that contain the contact.
    pub groups: BTreeSet<String>,
    /// State of the subscription: `none`, `to`, `from` or `both`.
    pub subscription: String,
    /// Pending subscription requests: empty, `out` (sent by the account), `in` (sent by the
    /// contact) or `both`.
    pub pending: String,
    /// Whether the roster contains the contact. If it is `false`, the contact is listed only
    /// because it has sent a subscription request.
    pub is_in_roster: bool,
}

/// Command for shared groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "kebab-case", deny_unknown_fields)]
pub enum GroupRequest {
    /// List all groups.
    List,
    /// Show a group with its members.
    Show {
        /// The name of the group.
        group: String,
    },
    /// Create a group.
    Add {
        /// The name of the group.
        group: String,
        /// The settings of the group. By default, the group appears in rosters under the name
        /// `group`, and the members see only each other.
        rules: GroupSettings,
        /// The initial members. Each is an account (`user@domain` or `Name <user@domain>`), or a
        /// domain, which stands for all its accounts.
        members: Vec<String>,
    },
    /// Change a group's settings: its label in rosters, and which groups its members see.
    Set {
        /// The name of the group.
        group: String,
        /// The new settings; those that are `None` stay as they are.
        rules: GroupSettings,
    },
    /// Remove a group.
    Remove {
        /// The name of the group.
        group: String,
    },
    /// Add members to a group, or change the names that rosters show for existing members.
    Join {
        /// The name of the group.
        group: String,
        /// The members to add. Each is an account (`user@domain`), or a domain, which stands for
        /// all its accounts. The form `Name <user@domain>` also sets the name that rosters show for
        /// the account, even if the account is already a member.
        members: Vec<String>,
    },
    /// Remove members from a group.
    Leave {
        /// The name of the group.
        group: String,
        /// Accounts (`user@domain`), and domains that were added as a whole.
        members: Vec<String>,
    },
}

/// Command for invitations and registrations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "kebab-case", deny_unknown_fields)]
pub enum InvitationsRequest {
    /// Create an invitation.
    Invite {
        /// Domain of the new account. If it is `None`, it defaults to the domain of `contact`, or
        /// else to the server's only domain.
        domain: Option<String>,
        /// Username of the new account. If it is `None`, the invited person chooses the username.
        account: Option<String>,
        /// Existing account that becomes a contact of the invited person.
        contact: Option<String>,
        /// Whether several accounts can be created with the invitation. Must be `false` if the
        /// invitation is for a specific username.
        is_reusable: bool,
        /// How long the invitation is valid. If it is `None`, the configured lifetime applies.
        life: Option<Span>,
    },
    /// List the invitations.
    List,
    /// Revoke an invitation.
    Revoke {
        /// The id of the invitation.
        id: String,
    },
    /// List the registrations that wait for an administrator.
    Registrations,
    /// Accept a registration.
    Accept {
        /// Bare JID of the account.
        account: String,
    },
    /// Refuse a registration.
    Refuse {
        /// Bare JID of the account.
        account: String,
    },
}

/// A new invitation. Only this response contains the invitation's links; they cannot be retrieved
/// later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NewInvitation {
    /// The id of the invitation.
    pub id: String,
    /// The link for XMPP apps.
    pub uri: String,
    /// The address of the invitation's web page; null if browsers cannot reach the web pages of the
    /// account's domain.
    pub page: Option<String>,
    /// When the invitation expires, as an XEP-0082 timestamp.
    pub ends: String,
}

/// An invitation in a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct InvitationInfo {
    /// The id of the invitation.
    pub id: String,
    /// The domain on which an account can be created.
    pub domain: String,
    /// Username of the new account; null if the invited person chooses it, or if the invitation
    /// cannot be used to create an account.
    pub account: Option<String>,
    /// The inviting account. If an operator created the invitation, this is the account that the
    /// operator gave as `contact`, or null if none was given.
    pub inviter: Option<String>,
    /// Whether the invitation can be used to create an account. If not, it only makes the invited
    /// person a contact of the inviter.
    pub registers: bool,
    /// Whether the invitation can be used several times.
    pub is_reusable: bool,
    /// `open`, `used` or `expired`.
    pub state: String,
    /// The accounts that have used the invitation.
    pub used_by: Vec<String>,
    /// When the invitation was created, as an XEP-0082 timestamp.
    pub made: String,
    /// When the invitation expires, as an XEP-0082 timestamp.
    pub ends: String,
}

/// A registration that waits for an administrator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PendingRegistration {
    /// Bare JID of the requested account.
    pub account: String,
    /// The IP address of the client that sent the registration.
    pub address: String,
    /// When the account was requested, as an XEP-0082 timestamp.
    pub since: String,
}

/// Command that deletes old messages or unused accounts. The node works on it for a few seconds and
/// then answers, even if it has not finished. The client repeats the command until
/// [`PurgeResult::next`] is `None`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PurgeRequest {
    /// Which messages to delete. If it is `None`, unused accounts are deleted instead of messages.
    pub messages: Option<StoredMessageKind>,
    /// Minimum age of the data to delete. A message is deleted if it is older than this. An account
    /// is deleted if it has been offline for longer than this.
    pub age: Span,
    /// Only accounts and rooms of this domain.
    pub domain: Option<String>,
    /// Only count what would be deleted.
    pub is_dry: bool,
    /// The position at which to continue, taken from [`PurgeResult::next`] of the previous
    /// response. It is empty for the first request.
    pub from: String,
}

/// Type of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum TextMessageType {
    /// Message of a conversation.
    Chat,
    /// Single message outside a conversation.
    Normal,
    /// Notification such as an alert, to which no answer is expected. It is not stored for offline
    /// accounts.
    Headline,
    /// Message to all occupants of a chat room.
    Groupchat,
}

/// An operator's command about other XMPP servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ServersRequest {
    /// List the streams from and to other servers.
    List,
    /// Close the streams from and to a server.
    Close {
        /// Domain of the server.
        domain: String,
    },
    /// Block a server.
    Block {
        /// Domain of the server.
        domain: String,
        /// Reason of the block; may be empty.
        reason: String,
        /// How long the server stays blocked. If it is `None`, the block lasts until it is removed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        life: Option<Span>,
    },
    /// Unblock a server.
    Unblock {
        /// Domain of the server.
        domain: String,
    },
    /// List blocked servers.
    Blocked,
}

/// A stream from or to another server, or a failed attempt to open one. Optional fields are `None`
/// if they do not apply, or are not known while the stream is opening.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct S2sStreamInfo {
    /// Remote domains; only an incoming stream can have more than one.
    pub theirs: Vec<String>,
    /// Local domain; `None` for an incoming stream, which may be for all local domains.
    pub ours: Option<String>,
    /// Name of the node that has the stream.
    pub node: String,
    /// The direction of the stream: `to` (outgoing) or `from` (incoming). A bidirectional stream is
    /// `to+from` if this server opened it, and `from+to` if the other server opened it.
    pub direction: String,
    /// `opening`, `open` or `failed`.
    pub state: String,
    /// How the server that opened the stream authenticated: `certificate` or `dialback`.
    pub proof: Option<String>,
    /// Whether the other server's certificate is valid for the remote domain. `None` if the stream
    /// is not open, or if `direction` is `from`. In the second case, `proof` says how the other
    /// server was authenticated.
    pub is_certain: Option<bool>,
    /// TLS version and cipher suite.
    pub tls: Option<String>,
    /// Remote address.
    pub address: Option<String>,
    /// Seconds for which the stream has been in its present state; 0 if it could not be opened.
    pub since: u64,
    /// Total number of stanzas on the stream so far, in both directions. An outgoing stanza counts
    /// as soon as it is queued.
    pub stanzas: u64,
    /// Bytes that wait to be sent.
    pub queue: usize,
    /// Whether this server is throttling the stream, because the other server exceeds its rate
    /// limit.
    #[serde(default)]
    pub is_held: bool,
    /// Why the stream could not be opened.
    pub error: Option<String>,
    /// Seconds until this server tries again to open the stream.
    pub next_try: Option<u64>,
}

/// A server that was blocked by a command or through the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ServerBlockInfo {
    /// Domain of the server.
    pub domain: String,
    /// When the server was blocked (XEP-0082).
    pub since: String,
    /// When the block ends. It is null if the block is permanent.
    #[serde(default)]
    pub until: Option<String>,
    /// Reason; may be empty.
    pub reason: String,
}

/// Command against spam and abuse.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "kebab-case", deny_unknown_fields)]
pub enum AbuseRequest {
    /// Block a server, an account on another server, or the IP address or network of clients.
    Block {
        /// A domain, an account on another server, an IP address or a network.
        target: String,
        /// Reason of the block; may be empty.
        reason: String,
        /// How long the block lasts. If it is `None`, the block lasts until it is removed.
        life: Option<Span>,
    },
    /// Unblock a target.
    Unblock {
        /// The blocked domain, account, IP address or network.
        target: String,
    },
    /// List all blocks.
    Blocks,
    /// List a page of the abuse reports that users have made.
    Reports {
        /// The id of the first report on the page; empty for the first page.
        from: String,
    },
    /// Remove reports.
    ReportsRemove {
        /// The ids of the reports.
        ids: Vec<String>,
    },
}

/// A blocked server, account, IP address or network. The block was set by a command or through the
/// API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BlockInfo {
    /// What is blocked: a domain, an account, an IP address or a network.
    pub target: String,
    /// Kind of the blocked target: `server`, `account`, or `address` for an IP address or network.
    pub kind: String,
    /// When the target was blocked, as an XEP-0082 timestamp.
    pub since: String,
    /// When the block ends. It is null if the block is permanent.
    pub until: Option<String>,
    /// Reason; may be empty.
    pub reason: String,
}

/// A report of abuse.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AbuseReportInfo {
    /// The id of the report.
    pub id: String,
    /// When the report was made, as an XEP-0082 timestamp.
    pub time: String,
    /// The account that has made the report.
    pub reporter: String,
    /// The reported address.
    pub reported: String,
    /// The reason: `spam`, `abuse` or `other`.
    pub reason: String,
    /// What the reporter has written; may be empty.
    pub text: String,
    /// The ids of the reported messages.
    pub messages: Vec<ReportedMessage>,
}

/// A reported message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReportedMessage {
    /// The JID of the entity that assigned the stanza id. The message is in that entity's archive.
    pub by: String,
    /// The message's stanza id (XEP-0359).
    pub id: String,
}

/// An instance of an external component: one of the component's connections to the cluster. An
/// instance is listed once for each of its domains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentInstanceInfo {
    /// The domain for which the instance gets stanzas.
    pub domain: String,
    /// Name of the instance.
    pub instance: String,
    /// The name of the node to which the instance is connected.
    pub node: String,
    /// Title of the instance in service discovery; may be empty.
    pub title: String,
    /// The state of the instance:
    /// - `serving`: it gets its share of the domain's stanzas.
    /// - `draining`: it gets only stanzas that no other instance can take.
    /// - `standing by`: it gets stanzas only if other instances fail, because all buckets (groups
    ///   of addresses) are assigned to them.
    pub state: String,
    /// When the instance connected, in milliseconds since 1970.
    pub since: u64,
    /// How much of the domain's traffic the instance gets, relative to the weights of the other
    /// instances.
    pub weight: u8,
    /// Number of buckets that the instance owns. A bucket is a group of senders or recipients whose
    /// stanzas all go to the same instance. `None` if the domain uses no buckets, or if each node
    /// prefers its own instances, so that buckets have no fixed owner.
    pub buckets: Option<usize>,
    /// Details from the instance's node; `None` if that node did not answer.
    pub busy: Option<ComponentInstanceDetails>,
}

/// Details of one connection of an external component (an "instance"). Only the node that has the
/// connection knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ComponentInstanceDetails {
    /// Number that identifies the pair of instance and domain on the instance's node. An instance
    /// with several domains is listed once for each, with different numbers.
    pub number: InstanceNumber,
    /// Address from which the instance has connected.
    pub address: String,
    /// Total number of stanzas that this server has routed to the instance since the instance
    /// connected.
    pub got: u64,
    /// Total number of stanzas that the instance has sent to this server since connecting.
    pub sent: u64,
    /// Bytes queued for the instance.
    pub waiting_bytes: usize,
    /// Features of the instance (XEP-0030).
    pub features: Vec<String>,
}

/// New properties of a contact. Those that are not given stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContactSettings {
    /// The contact's name.
    pub name: Option<String>,
    /// The roster groups that are to contain the contact. Two values are special:
    /// - `[]` leaves the contact's groups unchanged.
    /// - `[""]` removes the contact from all groups.
    pub groups: Vec<String>,
    /// The state of the subscription: `none`, `to`, `from` or `both`.
    pub subscription: Option<String>,
}

/// Metadata of one offline message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineMessageInfo {
    /// The sender of the message.
    pub from: String,
    /// When the message was stored, as an XEP-0082 timestamp.
    pub when: String,
    /// The size of the message in bytes.
    pub bytes: usize,
}

/// Position at which the next page of an export begins. The first page contains everything except
/// offline messages, published items (PEP) and archived messages. Later pages contain those three
/// kinds of data, in that order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExportCursor {
    /// Continue with the offline messages, starting at this key. An empty key means the first
    /// offline message.
    Offline(Vec<u8>),
    /// Continue with the published items of the next PEP node. The value is the name of the last
    /// exported PEP node. If the value is empty, the export begins with the first PEP node.
    Published(String),
    /// Continue with the archived messages, starting at this key. An empty key means the first
    /// archived message. Any other key points just past the last exported message: it is that
    /// message's key plus a zero byte.
    Archive(Vec<u8>),
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use super::*;

    /// Checks that the fields of `released`, the output of a released version, are still read and
    /// written. There may be further fields.
    #[track_caller]
    fn check_fields<T: Serialize + DeserializeOwned>(released: &str) {
        let released: Value = serde_json::from_str(released).expect("JSON");
        let read: T = serde_json::from_value(released.clone()).expect("the names and types remain");
        let written = serde_json::to_value(&read).expect("JSON");
        for (name, value) in released.as_object().expect("an object") {
            assert_eq!(written.get(name), Some(value), "{name}");
        }
    }

    // `tests/operator/released_json.rs` checks the output of the other commands with `--json`
    #[test]
    fn released_json_fields_of_servers_and_components_remain() {
        check_fields::<S2sStreamInfo>(
            r#"{"theirs": ["b.example"], "ours": "a.example", "node": "n0", "direction": "to",
                "state": "open", "proof": "certificate", "is_certain": true, "tls": "TLSv1.3",
                "address": "192.0.2.1:5269", "since": 1, "stanzas": 2, "queue": 3,
                "is_held": true, "error": "closed", "next_try": 4}"#,
        );
        check_fields::<ComponentInstanceInfo>(
            r#"{"domain": "gw.example", "instance": "a#1", "node": "n0", "title": "Gateway",
                "state": "serving", "since": 1, "weight": 2, "buckets": 3, "busy": null}"#,
        );
        check_fields::<ComponentInstanceDetails>(
            r#"{"number": 1, "address": "192.0.2.1:4000", "got": 2, "sent": 3,
                "waiting_bytes": 4, "features": ["urn:xmpp:ping"]}"#,
        );
    }
}
