//! Actions that remove one message from a chat or a room, and tell the devices.
//!
//! In a chat, the home node of each party replaces its copy by a tombstone, raises its erasure, and then delivers a retraction
//! (XEP-0424) in the author's name to that party alone. The retraction passes no filter, so neither a ban nor
//! a block stops it. In a room, the room says a moderation (XEP-0425). Each step can be repeated, and the
//! message that the caller has named goes last, so a repeated request completes one that has failed.
//!
//! In a room without an archive, a removal succeeds even if no message has that id.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use jabiru_accounts::guests::is_guest;
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{Codec, Service};
use jabiru_features::operator::catalog::Catalog;
use jabiru_features::operator::reach::Reach;
use jabiru_features::operator::scope::Scope;
use jabiru_features::operator::{ActionError, ActionResult, check_text_within, done};
use jabiru_rooms::actions::RoomError;
use jabiru_rooms::handler::Origin;
use jabiru_rooms::requests::operator_message;
use jabiru_rooms::requests::{self, RoomAnswer, RoomRequest};
use jabiru_router::archive::chat_retraction::{ID_BYTES_MAX, Retraction};
use jabiru_router::archive::removal::{MessageVersions, is_of_former_account};
use jabiru_router::archive::{DISKS_BEHIND, QueriedMessage};
use jabiru_router::erasure::{ErasedMessage, Scope as ErasureScope};
use jabiru_router::route_context::RouteContext;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::recovery::QueueDuty;
use jabiru_session_manager::submission::Submission;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{
    CLIENT, FASTENING, HINTS, MODERATION, MUC_USER, OCCUPANT_ID, OLD_MODERATION, OLD_RETRACTION,
    RETRACTION,
};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::ToSchema;

use crate::Admin;
use crate::chat::archives::{has_archives, parse_room};
use crate::chat::delivery::SAFE_TIME_MAX;
use crate::chat::{Failure, load_account, refusal, wait_for_offline_store};
use crate::messages::check_remote;

/// Finds a message at the home node of its archive.
pub(super) const FIND: Service<(BareJid, String), Result<Option<MessageVersions>, Failure>> =
    Service::new(197, "versions of a message", Codec::POSTCARD, Codec::POSTCARD)
        .long_answer()
        .deadline(Duration::from_secs(20));

/// Removes a message for one party of a chat, at that party's home node.
pub(super) const REMOVE: Service<ChatRemoval, Result<(), Failure>> =
    Service::new(198, "removal of a message", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(30));

/// Maximum size of a reason, as for a moderator.
const REASON_BYTES_MAX: usize = 4_096;

/// The request of [`REMOVE`]. Part of the protocol between nodes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ChatRemoval {
    pub(super) party: BareJid,
    /// As the archive of either party has it.
    pub(super) message: QueriedMessage,
    /// See [`MessageVersions::names`].
    pub(super) names: Vec<String>,
    /// Whether the retractions also go to a recipient on another server.
    pub(super) is_passed_on: bool,
}

pub(super) fn declare(catalog: &mut Catalog) {
    catalog
        .action(of_account)
        .command(
            "message remove",
            "Remove a message of a chat with its corrections, for both parties, and tell their devices.",
        )
        .http("remove_message", "DELETE /accounts/{account}/messages/{id}", Scope::MessagesDelete)
        .status(204, "the text is gone; also if it was removed before")
        .missing("there is no such account, or its archive has no such message")
        .status(409, "the domain has no archives");
    catalog
        .action(of_room)
        .command(
            "message remove-room",
            "Remove a message of a chat room with its corrections, and tell the devices.",
        )
        .http("remove_room_message", "DELETE /rooms/{room}/messages/{id}", Scope::MessagesDelete)
        .status(204, "the text is gone; also if it was removed before")
        .missing("there is no such room, or it has no such message");
}

pub(super) fn serve(admin: &Arc<Admin>) {
    admin.cluster.serve_async(FIND, admin, async |admin, (owner, id)| {
        admin.router.wait_for_lost_node_changes().await;
        let found = Arc::clone(admin.router.archive()).find_versions(&owner, &id).await;
        found.map_err(|error| Failure::Unable(error.to_string()))
    });
    admin.cluster.serve_async(REMOVE, admin, async |admin, removal| {
        remove_here(&admin, removal).await.map_err(Failure::from)
    });
}

/// Names a message of a chat.
#[derive(Debug, Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AccountMessage {
    /// The sender or the recipient, as user@domain.
    account: String,
    /// The id in the archive of this account.
    id: String,
    /// Remove the message only if it is from this account or domain.
    #[arg(long, value_name = "ADDRESS")]
    author: Option<String>,
}

/// Names a message of a room.
#[derive(Debug, Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RoomMessage {
    /// The room, as room@domain.
    room: String,
    /// The id in the archive of the room.
    id: String,
    /// Remove the message only if it is from this account or domain.
    #[arg(long, value_name = "ADDRESS")]
    author: Option<String>,
    /// Why it is removed. The occupants see this.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

fn no_message() -> ActionError {
    ActionError::Missing("there is no such message".into())
}

fn parse_author(author: Option<&str>) -> ActionResult<Option<Jid>> {
    let invalid = |_| ActionError::argument("author", "this is not an address");
    author.map(Jid::parse).transpose().map_err(invalid)
}

async fn of_account(admin: &Admin, input: AccountMessage) -> ActionResult {
    let account = load_account(&admin.modules, &input.account).await?;
    let author = parse_author(input.author.as_deref())?;
    if !has_archives(admin, &account) {
        return Err(ActionError::Refused("this domain has no archives".into()));
    }
    let found = find_own(admin, &account, &input.id, author.as_ref()).await?;
    remove_from_chat(admin, &account, found.ok_or_else(no_message)?).await?;
    done("message removed")
}

async fn of_room(admin: &Admin, input: RoomMessage) -> ActionResult {
    let room = parse_room(admin, &input.room)?;
    let author = parse_author(input.author.as_deref())?;
    let reason = input.reason.as_deref().filter(|reason| !reason.is_empty());
    if let Some(reason) = reason {
        check_text_within(reason, REASON_BYTES_MAX)
            .map_err(|error| ActionError::argument("reason", error))?;
    }
    check_text_within(&input.id, ID_BYTES_MAX).map_err(|_| no_message())?;
    match find_own(admin, &room, &input.id, author.as_ref()).await? {
        Some(found) => remove_from_room(admin, &room, &found, reason).await?,
        // its history may have the message, but not the author's address
        None if author.is_none() => match moderate(admin, &room, &input.id, reason).await {
            Err(RoomError::Conflict(_)) => return Err(no_message()),
            Err(error) => return Err(error.into()),
            Ok(()) => erase_from_room(admin, &room, vec![input.id]).await?,
        },
        None => return Err(no_message()),
    }
    done("message removed")
}

/// Finds the message `id` in the archive of an account or a room, unless it is not from `author`.
pub(super) async fn find(
    admin: &Admin,
    owner: &BareJid,
    id: &str,
    author: Option<&Jid>,
) -> ActionResult<Option<MessageVersions>> {
    if !has_archives(admin, owner) || id.len() > ID_BYTES_MAX {
        return Ok(None);
    }
    let request = (owner.clone(), id.to_owned());
    let answer = admin.cluster.call_home(FIND, owner.as_str(), &request).await;
    let found = answer.map_err(|error| ActionError::Unable(error.to_string()))??;
    Ok(found.filter(|found| author.is_none_or(|author| is_from(admin, &found.message, author))))
}

/// As [`find`], but an account is not the author of what a former account of its name has written.
async fn find_own(
    admin: &Admin,
    owner: &BareJid,
    id: &str,
    author: Option<&Jid>,
) -> ActionResult<Option<MessageVersions>> {
    let found = find(admin, owner, id, author).await?;
    let account = author.filter(|it| it.local().is_some() && admin.modules.serves(it.domain()));
    if let Some((account, found)) = account.zip(found.as_ref())
        && is_of_former_account(&admin.durable, account.bare_str(), &found.message.id).await?
    {
        return Ok(None);
    }
    Ok(found)
}

/// Whether a message is from an account, a domain, or an occupant of a room.
fn is_from(admin: &Admin, message: &QueriedMessage, author: &Jid) -> bool {
    let Ok(stanza) = Stanza::parse_bytes(message.message.clone()) else { return false };
    let is_in_room = stanza.kind == Kind::Message(MessageType::Groupchat);
    let sender = if is_in_room { Jid::parse(&message.with).ok() } else { stanza.from.clone() };
    // the other resources of a room are other persons
    let names_occupant = !is_in_room
        && author.resource().is_some()
        && !admin.modules.serves(author.domain())
        && !occupant_marks(&stanza).is_empty();
    let address = if names_occupant { author.as_str() } else { author.bare_str() };
    stanza.from.as_ref() == Some(author)
        || sender.is_some_and(|sender| {
            sender.bare_str() == address || sender.domain() == author.as_str()
        })
}

/// Removes what [`find`] has found in the archive of `room`.
pub(super) async fn remove_from_room(
    admin: &Admin,
    room: &BareJid,
    found: &MessageVersions,
    reason: Option<&str>,
) -> ActionResult<()> {
    if admin.cluster.members().version() < Protocol::V6 {
        clear_subject(admin, room, &found.message).await?;
    }
    let ids = Vec::from_iter(found.others.iter().chain([&found.message.id]).cloned());
    for id in &ids {
        moderate(admin, room, id, reason).await?;
    }
    erase_from_room(admin, room, ids).await
}

/// Gives a room an empty subject if `message` has set the present one. From protocol 6 on, the room does that
/// itself.
async fn clear_subject(
    admin: &Admin,
    room: &BareJid,
    message: &QueriedMessage,
) -> Result<(), RoomError> {
    let message = Element::parse(&message.message, CLIENT).ok();
    let message = message.filter(|message| message.find("body", CLIENT).is_none());
    let subject = message.and_then(|message| Some(message.find("subject", CLIENT)?.own_text()));
    let Some(subject) = subject.filter(|subject| !subject.is_empty()) else { return Ok(()) };
    match requests::send(&admin.modules, room.as_str(), RoomRequest::Show).await? {
        RoomAnswer::Shown(details) if details.subject == subject => {
            let payload = Element::new("subject", CLIENT).to_bytes(CLIENT);
            let empty = Stanza::new(Kind::Message(MessageType::Groupchat), None, None, payload);
            operator_message::send(&admin.modules, room, &empty).await
        }
        _ => Ok(()),
    }
}

/// A room raises the erasure of what it moderates, but does not wait for it, nor repeat it with a request.
async fn erase_from_room(admin: &Admin, room: &BareJid, ids: Vec<String>) -> ActionResult<()> {
    let message = ErasedMessage::default().with_archive_ids(ids);
    admin.router.erasures.raise(room, ErasureScope::Message(message)).await?;
    Ok(())
}

/// Lets a room retract its message `id`, also in the form before version 0.3 of XEP-0425.
async fn moderate(
    admin: &Admin,
    room: &BareJid,
    id: &str,
    reason: Option<&str>,
) -> Result<(), RoomError> {
    let moderated = |ns| Element::new("moderated", ns).attr("by", room.as_str());
    let with_reason = |element: Element| {
        let reason = reason.map(|reason| Element::new("reason", &element.ns).text(reason));
        reason.into_iter().fold(element, Element::child)
    };
    let retract = Element::new("retract", RETRACTION).attr("id", id).child(moderated(MODERATION));
    let old = moderated(OLD_MODERATION).child(Element::new("retract", OLD_RETRACTION));
    let apply_to = Element::new("apply-to", FASTENING).attr("id", id).child(with_reason(old));
    let payload = [with_reason(retract), apply_to].map(|one| one.to_bytes(CLIENT)).concat();
    let message = Stanza::new(Kind::Message(MessageType::Groupchat), None, None, payload.into());
    let dedup_id = dedup_id(room.as_str(), id);
    operator_message::post(&admin.modules, room, &message, dedup_id, Origin::Operator)
        .await
        .map(drop)
}

/// The same for each repetition of a request, so that devices are told once.
fn dedup_id(place: &str, id: &str) -> DedupId {
    DedupId::of_content(format!("removal\0{place}\0{id}").as_bytes())
}

/// Removes what [`find`] has found in the archive of `account`, and the other party's copy if the caller
/// reaches it.
pub(super) async fn remove_from_chat(
    admin: &Admin,
    account: &BareJid,
    MessageVersions { message, names, .. }: MessageVersions,
) -> ActionResult<()> {
    let other = Jid::parse(&message.with).ok().map(|other| other.bare());
    let is_reached = |other: &BareJid| Reach::current().check_represent(other.as_str()).is_ok();
    let other = other.filter(|other| other != account && is_reached(other));
    let mut removal = ChatRemoval { party: account.clone(), message, names, is_passed_on: false };
    // a room does not tell who has got a private message
    if let Some(other) = other.filter(|other| !admin.modules.muc_domains.contains(other.domain())) {
        if !admin.modules.serves(other.domain()) {
            removal.is_passed_on = admin.components.serves(other.domain())
                || check_remote(admin, &other.into()).is_ok();
        } else if has_devices(admin, &other).await? {
            removal.party = other;
            call_home(admin, &removal).await?;
            removal.party = account.clone();
        }
    }
    call_home(admin, &removal).await
}

/// Whether an address of this server is an account, or a guest who has not left.
async fn has_devices(admin: &Admin, party: &BareJid) -> ActionResult<bool> {
    if is_guest(party.as_str()) {
        return Ok(!admin.modules.sessions.of(party.as_str()).is_empty());
    }
    let _rows = admin.durable.load(party.as_str()).await?;
    Ok(party.local().is_some() && admin.modules.accounts.exists(party)?)
}

async fn call_home(admin: &Admin, removal: &ChatRemoval) -> ActionResult<()> {
    let answer = admin.cluster.call_home(REMOVE, removal.party.as_str(), removal).await;
    Ok(answer.map_err(|error| ActionError::Unable(error.to_string()))??)
}

async fn remove_here(admin: &Admin, removal: ChatRemoval) -> ActionResult<()> {
    let ChatRemoval { party, message, mut names, is_passed_on } = removal;
    admin.router.wait_for_lost_node_changes().await;
    wait_for_offline_store(admin, &party).await?;
    let _rows = admin.durable.load(party.as_str()).await?;
    let unreadable = || ActionError::Unable("the archived message cannot be read".into());
    let mut original = Stanza::parse_bytes(message.message.clone()).map_err(|_| unreadable())?;
    for address in [&mut original.from, &mut original.to] {
        address.get_or_insert_with(|| party.clone().into());
    }
    let archive_id = message.id.clone();
    let id_for = |name: &str| dedup_id(&archive_id, name);
    let mut copy = None;
    if has_archives(admin, &party) && !is_guest(party.as_str()) {
        let name = names.first().map_or("", String::as_str);
        let first = Retraction::read(&retraction_of(&original, name, id_for(name)), &party);
        let first = first.ok_or_else(unreadable)?;
        copy = Arc::clone(admin.router.archive()).remove_message(&party, message, &first).await?;
    }
    // a party without an archive may have the message in its mailbox, or in the queue of a device
    let (ids, all_names) = match &copy {
        Some(copy) => (copy.version_ids.clone(), copy.names.clone()),
        None => (vec![archive_id.clone()], names.clone()),
    };
    let is_outside =
        original.from.as_ref().is_some_and(|from| !admin.modules.serves(from.domain()));
    let is_occupant = is_outside && !occupant_marks(&original).is_empty();
    let erased =
        ErasedMessage::of(&original, is_occupant).with_archive_ids(ids).with_names(all_names);
    admin.router.erasures.raise(&party, ErasureScope::Message(erased)).await?;
    let is_repeated = copy.as_ref().is_none_or(|copy| !copy.had_content);
    let is_passed_on = is_passed_on
        && !names.is_empty()
        && original.from.as_ref().is_some_and(|from| from.bare() == party)
        && occupant_marks(&original).is_empty();
    if names.is_empty() {
        // devices know the message by nothing else
        names.extend(copy.map(|copy| copy.id));
    }
    for name in &names {
        let retraction = retraction_of(&original, name, id_for(name));
        deliver(admin, &party, retraction.clone(), id_for(name), is_repeated).await?;
        if is_passed_on {
            admin.router.route(retraction);
        }
    }
    Ok(())
}

/// The children that make a message a private one in a room, and say whose it is.
fn occupant_marks(message: &Stanza) -> Vec<Element> {
    let children = message.elements().unwrap_or_default();
    let mark = |(name, ns): (&str, &str)| {
        let id = children.iter().find(|child| child.is(name, ns))?.attribute("id");
        Some(id.into_iter().fold(Element::new(name, ns), |mark, id| mark.attr("id", id)))
    };
    [("occupant-id", OCCUPANT_ID), ("x", MUC_USER)].into_iter().filter_map(mark).collect()
}

/// The message with which the author of `original` would retract the id `name`, also in the form before
/// version 0.4 of XEP-0424. It has no fallback text, which would wake phones and seem to be the author's.
fn retraction_of(original: &Stanza, name: &str, dedup_id: DedupId) -> Stanza {
    let old = Element::new("retract", OLD_RETRACTION);
    let mut children = vec![
        Element::new("retract", RETRACTION).attr("id", name),
        Element::new("apply-to", FASTENING).attr("id", name).child(old),
        Element::new("store", HINTS),
    ];
    children.extend(occupant_marks(original));
    let mut payload = Vec::new();
    children.iter().for_each(|child| child.write(CLIENT, &mut payload));
    let (from, to) = (original.from.clone(), original.to.clone());
    let message = Stanza::new(Kind::Message(MessageType::Chat), from, to, payload.into());
    Stanza { id: Some(format!("removed-{dedup_id:016x}").into()), ..message }
}

/// Archives a retraction for `party` and gives it to all devices of that account, but not to the other party.
async fn deliver(
    admin: &Admin,
    party: &BareJid,
    mut retraction: Stanza,
    dedup_id: DedupId,
    is_repeated: bool,
) -> ActionResult<()> {
    let router = &admin.router;
    let off = || ActionError::Unable("archives are turned off at the account's home node".into());
    let routing = router.archive_routing().ok_or_else(off)?;
    let own = Jid::from(party.clone());
    let is_recipient = retraction.to.as_ref().is_some_and(|to| to.bare() == *party);
    // with a resource, one device would be the only one, or be left out
    *(if is_recipient { &mut retraction.to } else { &mut retraction.from }) = Some(own.clone());
    let submission = Submission::until_stored();
    let token =
        QueueDuty::new(router.recovery(), &retraction).submitted(&submission, Some(dedup_id));
    let context = RouteContext { token, is_repeated, is_first: true, ..RouteContext::default() };
    if is_recipient {
        routing.route_via_archive(router, retraction, &own, context);
    } else {
        routing.archive_for_sender(router, &retraction, &context, None);
        context.token.forwarded();
    }
    let late = |_| ActionError::Unable("the devices may not have been told yet".into());
    timeout(SAFE_TIME_MAX, submission.wait_until_safe()).await.map_err(late)?;
    // after other refusals, such as that of a full offline store, devices learn it from the archive
    let is_unarchived = submission.refusal().filter(|error| {
        error.text == Some(DISKS_BEHIND) || error.condition == StanzaCondition::InternalServerError
    });
    is_unarchived.map_or(Ok(()), |error| Err(refusal("the retraction", error)))
}
