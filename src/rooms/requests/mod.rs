//! Operators' requests to a room's home node, and their answers. `service::operator_requests` carries them
//! out. A few basic actions are in `actions` instead.

pub mod groups;
pub mod operator_message;

use std::time::Duration;

use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_feature_base::operator::reach::Reach;
use jabiru_router::extension::Modules;
use jabiru_session_manager::dedup::DedupId;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::actions::{self, RoomAffiliation, RoomError, parse_room};
use crate::parts::subscriber::EventNode;
use crate::settings::AddressViewers;
use crate::settings::options::PrivateMessages;

/// Carries out a request at the room's home node. The deadline is an unmeasured default, chosen to
/// be shorter than the timeout of the `jabiru` command line.
pub(super) const ROOM_REQUEST: Service<(BareJid, RoomRequest), Result<RoomAnswer, RoomError>> =
    Service::new(45, "request for a room", Codec::JSON, Codec::JSON)
        .deadline(Duration::from_secs(10))
        .elsewhere(|answer| matches!(answer, Ok(RoomAnswer::Elsewhere)));

/// Fields of the configuration form, each with its value.
pub type FormFields = Vec<(String, String)>;

/// What an operator wants of a room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RoomRequest {
    /// Create a persistent room.
    Create {
        /// Its owner, if it gets one.
        owner: Option<BareJid>,
        /// The settings that differ from the configured defaults.
        fields: FormFields,
    },
    /// Change some settings.
    Configure(FormFields),
    /// Give accounts or domains an affiliation.
    Affiliate {
        /// The accounts and domains.
        accounts: Vec<BareJid>,
        /// Their new affiliation.
        affiliation: RoomAffiliation,
        /// Stored with the affiliation; may be empty.
        reason: String,
    },
    /// Remove an occupant.
    Kick {
        /// The occupant's nickname.
        nick: String,
        /// Shown to the occupants; may be empty.
        reason: String,
    },
    /// Invite an account. In a room for members only, it becomes a member.
    Invite {
        /// The account.
        account: BareJid,
        /// Shown in the invitation; may be empty.
        reason: String,
    },
    /// Send a message to all occupants.
    Post {
        /// The message with its author, as XML.
        message: String,
        /// Lets the room recognise a repetition.
        dedup_id: DedupId,
        /// Whether the caller does not administer the room, so that only the author's own rights apply.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_outsider: bool,
    },
    /// Describe the room.
    Show,
    /// List a page of the affiliations.
    Members {
        /// Only those with this affiliation.
        affiliation: Option<RoomAffiliation>,
        /// The address at which the page begins.
        from: String,
        /// The maximum length of the page.
        limit: usize,
    },
    /// List the occupants.
    Occupants,
    /// Close the room, unless it has been used recently.
    CloseIfUnused {
        /// The room stays open if it has been used since this time, in seconds since 1970.
        since: u64,
        /// Only say whether it would be closed.
        is_dry: bool,
    },
    /// Return the membership of this account in the room.
    Membership(BareJid),
    /// List the room's settings that the answer to [`Self::Show`] leaves out.
    FurtherOptions,
    /// List the messages that a user gets on entering.
    History,
    /// Close the room if it is archived and has neither messages nor occupants.
    CloseIfEmpty {
        /// Only say whether it would be closed.
        is_dry: bool,
    },
    /// Subscribe an account, or change its subscription.
    Subscribe {
        /// The account.
        account: BareJid,
        /// Its nickname. If it is empty, the room chooses one.
        nick: String,
        /// What it gets.
        events: Vec<EventNode>,
    },
    /// End the subscription of an account, if it has one.
    Unsubscribe(BareJid),
    /// List a page of the subscribers.
    Subscribers {
        /// The address at which the page begins.
        from: String,
        /// The maximum length of the page.
        limit: usize,
    },
    /// Create a room with subscribed and invited members, or complete one that a failed request has begun.
    CreateGroup(NewGroup),
    /// Carry out a request of a caller who administers only some domains.
    Limited {
        /// The accounts outside these domains. They can get an affiliation, but no subscription.
        outsiders: Vec<BareJid>,
        /// The request to carry out.
        request: Box<Self>,
    },
}

/// A room whose members are subscribed and invited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewGroup {
    /// Its owner, if it gets one.
    pub owner: Option<BareJid>,
    /// The other members.
    pub members: Vec<BareJid>,
    /// The settings that differ from the configured defaults.
    pub fields: FormFields,
}

impl RoomRequest {
    /// The accounts that this request might make members, and that the room might therefore subscribe.
    fn new_members(&self) -> &[BareJid] {
        match self {
            Self::Affiliate { accounts, .. } => accounts,
            Self::Invite { account, .. } => std::slice::from_ref(account),
            _ => &[],
        }
    }
}

/// The answer to a [`RoomRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RoomAnswer {
    /// The change was made.
    Done,
    /// This node is not the room's home node.
    Elsewhere,
    /// The id of the message in the archive, if it is archived.
    Posted(Option<String>),
    /// The room.
    Shown(Box<RoomDetails>),
    /// A page of affiliations.
    Members(RoomMemberList),
    /// The occupants.
    Occupants(Vec<RoomOccupant>),
    /// Whether the room was unused.
    Unused(bool),
    /// `None` if the account is not at least a member.
    Membership(Option<AccountRoom>),
    /// Whether each option is on, by the name of its form field.
    FurtherOptions(Vec<(String, bool)>),
    /// The time and the XML of each message.
    History(Vec<(String, String)>),
    /// A page of subscribers.
    Subscribers(RoomSubscriberList),
}

/// A chat room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoomDetails {
    /// Address of the room.
    pub room: String,
    /// The subject; empty if there is none.
    pub subject: String,
    /// Number of occupants.
    pub occupants: usize,
    /// Number of accounts with the affiliation `member`. In a room with more than 64, it is
    /// approximate after a network split or a restore.
    pub members: usize,
    /// The owners.
    pub owners: Vec<String>,
    /// Whether a password is needed to enter.
    pub has_password: bool,
    /// When the room was last entered, written to or changed, to within an hour.
    pub last_used: String,
    /// The settings.
    pub settings: ShownRoomSettings,
}

/// The settings of a chat room, except its password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShownRoomSettings {
    /// Name that users see.
    pub name: String,
    /// Description that users see.
    pub description: String,
    /// Whether the room remains when it is empty.
    pub persistent: bool,
    /// Whether the room is in the list that clients can request.
    pub public: bool,
    /// Whether only members may enter.
    pub members_only: bool,
    /// Whether occupants without an affiliation have no voice.
    pub moderated: bool,
    /// Who sees real addresses.
    pub whois: AddressViewers,
    /// Whether members may invite others to a room for members only.
    pub members_invite: bool,
    /// Whether all with voice may change the subject.
    pub anyone_changes_subject: bool,
    /// Maximum number of occupants; 0 stands for the limit of the service.
    pub occupants_max: u32,
    /// Whether messages are archived.
    pub archive: bool,
    /// Who may send private messages.
    pub private_messages: PrivateMessages,
    /// Language of the discussions; may be empty.
    pub language: String,
    /// Maximum number of messages that a user gets on entering.
    pub history_max: usize,
    /// Pause between two messages of an account, or 0.
    pub slow_mode_seconds: u32,
    /// Whether accounts may hear the room without entering it.
    #[serde(default)]
    pub allow_subscription: bool,
    /// Whether such a room subscribes and invites each new member.
    #[serde(default)]
    pub subscribe_members: bool,
}

/// An affiliation with a chat room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoomMember {
    /// The account, or a whole domain.
    pub account: String,
    /// Its affiliation.
    pub affiliation: RoomAffiliation,
    /// The reserved nickname; may be empty.
    pub nick: String,
    /// The reason that was given; may be empty.
    pub reason: String,
}

/// A page of affiliations, ordered by address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoomMemberList {
    /// The affiliations.
    pub members: Vec<RoomMember>,
    /// First account of the next page; null on the last page.
    pub next: Option<String>,
}

/// An account that hears a chat room without entering it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoomSubscriber {
    /// The account.
    pub account: String,
    /// The nickname under which it writes; may be empty.
    pub nick: String,
    /// What it gets.
    pub events: Vec<EventNode>,
}

/// A page of subscribers, ordered by address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoomSubscriberList {
    /// The subscribers.
    pub subscribers: Vec<RoomSubscriber>,
    /// First account of the next page; null on the last page.
    pub next: Option<String>,
}

/// An occupant of a chat room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoomOccupant {
    /// The nickname.
    pub nick: String,
    /// The account.
    pub account: String,
    /// `moderator`, `participant` or `visitor`.
    pub role: String,
    /// The account's affiliation.
    pub affiliation: RoomAffiliation,
    /// The addresses of the sessions that have entered under this nickname.
    pub sessions: Vec<String>,
}

/// A chat room of which an account is a member, an admin or an owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccountRoom {
    /// Address of the room.
    pub room: String,
    /// Name that users see.
    pub name: String,
    /// The account's affiliation.
    pub affiliation: RoomAffiliation,
    /// Id of the newest message in the room's archive; null if there is none.
    pub newest_id: Option<String>,
    /// Time of that message.
    pub newest_time: Option<String>,
}

/// Sends a request to the home node of `room`.
///
/// # Errors
/// [`RoomError`].
pub async fn send(
    modules: &Modules,
    room: &str,
    request: RoomRequest,
) -> Result<RoomAnswer, RoomError> {
    let reach = Reach::current();
    let outsiders = request.new_members().iter().filter(|account| !reach.has(account.as_str()));
    let outsiders = Vec::from_iter(outsiders.cloned());
    send_limited(modules, room, request, outsiders).await
}

/// Changes an account's affiliation. If the caller does not administer the account's domain, the room does
/// not subscribe the account.
///
/// # Errors
/// [`RoomError`].
pub async fn set_affiliation(
    modules: &Modules,
    room: &str,
    account: BareJid,
    affiliation: RoomAffiliation,
) -> Result<(), RoomError> {
    if Reach::current().has(account.as_str()) {
        actions::set_affiliation(modules, room, account, affiliation).await
    } else {
        set_affiliation_of_outsider(modules, room, account, affiliation).await
    }
}

/// Changes the affiliation of an account whose domain the caller does not administer, without subscribing it.
pub(super) async fn set_affiliation_of_outsider(
    modules: &Modules,
    room: &str,
    account: BareJid,
    affiliation: RoomAffiliation,
) -> Result<(), RoomError> {
    let outsiders = vec![account.clone()];
    let request =
        RoomRequest::Affiliate { accounts: vec![account], affiliation, reason: String::new() };
    send_limited(modules, room, request, outsiders).await.map(drop)
}

/// The affiliation of `account` with a room, or else that of its domain.
///
/// # Errors
/// [`RoomError`].
pub async fn affiliation(
    modules: &Modules,
    room: &BareJid,
    account: &BareJid,
) -> Result<RoomAffiliation, RoomError> {
    for address in [account.as_str(), account.domain()] {
        let request =
            RoomRequest::Members { affiliation: None, from: address.to_owned(), limit: 1 };
        let RoomAnswer::Members(page) = send(modules, room.as_str(), request).await? else {
            return Err(RoomError::Silent);
        };
        if let Some(entry) = page.members.first().filter(|entry| entry.account == address) {
            return Ok(entry.affiliation);
        }
    }
    Ok(RoomAffiliation::None)
}

/// Sends a request to the home node of `room`. `outsiders` are accounts in domains that the caller does not
/// administer: the room must not subscribe them.
async fn send_limited(
    modules: &Modules,
    room: &str,
    mut request: RoomRequest,
    outsiders: Vec<BareJid>,
) -> Result<RoomAnswer, RoomError> {
    if !outsiders.is_empty() {
        request = RoomRequest::Limited { outsiders, request: Box::new(request) };
    }
    let request = (parse_room(modules, room)?, request);
    let (cluster, room) = (&modules.cluster, request.0.as_str());
    let answer = match cluster.call_home_once(ROOM_REQUEST, room, &request).await {
        Err(CallError::Lost) => match cluster.call_home(ROOM_REQUEST, room, &request).await {
            // the first attempt got no answer, but has probably removed the occupant: counts as success
            Ok(Err(RoomError::NoOccupant)) => Ok(Ok(RoomAnswer::Done)),
            answer => answer,
        },
        answer => answer,
    };
    answer.unwrap_or(Err(RoomError::Silent))
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn posts_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("router", "posts to rooms");
        let encode = |post: &RoomRequest| serde_json::to_vec(post).expect("plain");
        for (name, is_outsider) in [("of an operator", false), ("of an outsider", true)] {
            let post = RoomRequest::Post {
                message: "m".into(),
                dedup_id: DedupId::from_bits(3),
                is_outsider,
            };
            wire_format
                .check_codec(name, &post, encode, |bytes| serde_json::from_slice(bytes).ok());
        }
        wire_format.finish();
    }
}
