//! Commands for an account's data: roster, offline messages, vCard. The content of messages is
//! never shown.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use jabiru_router::im::config::Config;
use jabiru_router::im::roster_admin::mirrored;
use jabiru_session_manager::account_commands::{AccountCommand, AccountCommandError};
use jabiru_session_manager::contact::{Contact, RosterItem};
use jabiru_session_manager::subscription::SubscriptionState;
use jabiru_store::Table;
use jabiru_util::unix_time::system_time;
use jabiru_xml::element::Element;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::VCARD;
use jabiru_xmpp::stanza::Stanza;

use crate::Admin;
use crate::accounts::send_command;
use crate::actions::messages::check_text;
use crate::control_protocol::{
    ContactSettings, ControlResponse, OfflineMessageInfo, RosterContact,
};
use crate::responses::{command_response, done, failed, parse_bare_jid, stored_on};

/// Maximum size of a vCard in bytes, including its photo. The limit ensures that the vCard fits
/// into one request between nodes.
const VCARD_BYTES_MAX: usize = 256 << 10;

/// Parses `text` as the bare JID of an account, and checks that the account exists. If either step
/// fails, returns the error response for the operator.
fn existing_account(admin: &Admin, text: &str) -> Result<BareJid, ControlResponse> {
    let jid = parse_bare_jid(text)?;
    match admin.modules.accounts.exists(&jid) {
        Ok(true) => Ok(jid),
        Ok(false) => Err(failed(format!("{jid}: {}", AccountCommandError::NoAccount))),
        Err(error) => Err(failed(format!("{jid}: {error}"))),
    }
}

/// Lists the roster of an account, including pending subscription requests. `text` is the account's
/// bare JID.
pub fn list_roster(admin: &Admin, text: &str) -> ControlResponse {
    let contacts = existing_account(admin, text).map(|jid| admin.modules.contacts.all(&jid));
    match contacts {
        Ok(Ok(contacts)) => {
            ControlResponse::Roster { contacts: contacts.into_iter().map(roster_contact).collect() }
        }
        Ok(Err(error)) => failed(error),
        Err(failed) => failed,
    }
}

fn roster_contact(contact: Contact) -> RosterContact {
    let state = contact.subscription.state;
    let pending = match (state.is_pending_out(), state.is_pending_in()) {
        (false, false) => "",
        (true, false) => "out",
        (false, true) => "in",
        (true, true) => "both",
    };
    let is_in_roster = contact.item.is_some();
    let RosterItem { name, groups } = contact.item.unwrap_or_default();
    RosterContact {
        jid: contact.jid.as_str().to_owned(),
        name,
        groups,
        subscription: state.word().to_owned(),
        pending: pending.to_owned(),
        is_in_roster,
    }
}

/// Adds `contact` to an account's roster. `text` is the account's bare JID. If the contact is
/// already in the roster, only the properties given in `settings` are changed.
///
/// If `settings` sets a subscription and the contact is a local account, the contact's roster gets
/// the matching subscription.
pub async fn add_contact(
    admin: &Admin,
    text: &str,
    contact: &str,
    settings: ContactSettings,
) -> ControlResponse {
    match try_add_contact(admin, text, contact, settings).await {
        Ok(response) | Err(response) => response,
    }
}

async fn try_add_contact(
    admin: &Admin,
    text: &str,
    contact: &str,
    settings: ContactSettings,
) -> Result<ControlResponse, ControlResponse> {
    let jid = existing_account(admin, text)?;
    let contact = parse_bare_jid(contact)?;
    let is_silent = settings.name.is_none() && settings.groups.is_empty();
    let known = admin.modules.contacts.own_contact(&jid, &contact).map_err(failed)?;
    let known = known.item.unwrap_or_default();
    let item = RosterItem {
        name: settings.name.unwrap_or(known.name),
        groups: match settings.groups.as_slice() {
            [] => known.groups,
            [none] if none.is_empty() => BTreeSet::new(),
            groups => groups.iter().cloned().collect(),
        },
    };
    if !is_silent {
        check_roster_item(&admin.roster_limits, &item).map_err(failed)?;
    }
    let state = settings.subscription.as_deref().map(parse_subscription).transpose()?;
    let is_local = admin.modules.serves(contact.domain());
    if is_local {
        existing_account(admin, contact.as_str())?;
    }
    let item = (!is_silent).then_some(item);
    let command = AccountCommand::Contact { jid: contact.clone(), item, state };
    let result = send_command(admin, &jid, command).await;
    let response = command_response(result.clone(), &jid, &format!("has {contact} in its roster"));
    if let (Ok(_), Some(state), true) = (result, state, is_local) {
        let other =
            AccountCommand::Contact { jid: jid.clone(), item: None, state: Some(mirrored(state)) };
        if let Err(error) = send_command(admin, &contact, other).await {
            return Err(failed(format!("{jid} was changed, but not {contact}: {error}")));
        }
    }
    Ok(response)
}

/// Checks that a contact's name and groups are within the roster limits and contain only characters
/// that XML allows. The error says what is wrong.
pub(super) fn check_roster_item(limits: &Config, item: &RosterItem) -> Result<(), String> {
    let bytes_max = limits.roster_name_bytes_max;
    let is_too_long = |text: &str| text.len() > bytes_max;
    if is_too_long(&item.name)
        || item.groups.iter().any(|group| group.is_empty() || is_too_long(group))
    {
        return Err(format!("a name or a group is empty or has more than {bytes_max} bytes"));
    }
    if item.groups.len() > limits.roster_groups_max {
        return Err(format!("more than {} groups", limits.roster_groups_max));
    }
    let texts = item.groups.iter().chain([&item.name]).filter(|text| !text.is_empty());
    texts.into_iter().try_for_each(|text| check_text(text)).map_err(|error| error.to_string())
}

fn parse_subscription(word: &str) -> Result<SubscriptionState, ControlResponse> {
    match word {
        "none" => Ok(SubscriptionState::None),
        "to" => Ok(SubscriptionState::To),
        "from" => Ok(SubscriptionState::From),
        "both" => Ok(SubscriptionState::Both),
        _ => Err(failed(format!(
            "{word:?} is not a subscription state: expected none, to, from or both"
        ))),
    }
}

/// Removes `contact` from an account's roster. `text` is the account's bare JID.
pub async fn remove_contact(admin: &Admin, text: &str, contact: &str) -> ControlResponse {
    match (existing_account(admin, text), parse_bare_jid(contact)) {
        (Ok(jid), Ok(contact)) => {
            let command = AccountCommand::ContactRemove(contact.clone());
            let what = format!("has {contact} no longer in its roster");
            command_response(send_command(admin, &jid, command).await, &jid, &what)
        }
        (Err(failed), _) | (_, Err(failed)) => failed,
    }
}

/// Lists the metadata of an account's offline messages.
pub fn list_offline(admin: &Admin, text: &str) -> ControlResponse {
    let messages = existing_account(admin, text).map(|jid| admin.modules.offline.all(&jid));
    match messages {
        Ok(Ok(messages)) => ControlResponse::Offline {
            messages: messages.into_iter().map(offline_message_info).collect(),
        },
        Ok(Err(error)) => failed(error),
        Err(failed) => failed,
    }
}

/// Summarises an offline message for operators: sender, time and size. The time is read from the
/// start of `key`, which says when the message was stored, in microseconds since 1970.
fn offline_message_info((key, message): (Vec<u8>, Bytes)) -> OfflineMessageInfo {
    let micros = key.first_chunk().map_or(0, |time| u64::from_be_bytes(*time));
    let when = system_time(Duration::from_micros(micros));
    let bytes = message.len();
    let from = Stanza::parse_bytes(message).ok().and_then(|stanza| stanza.from);
    let from = from.map(|from| from.as_str().to_owned()).unwrap_or_default();
    OfflineMessageInfo { from, when: utc(when), bytes }
}

/// Deletes the offline messages of an account.
pub async fn clear_offline(admin: &Admin, text: &str) -> ControlResponse {
    let jid = match parse_bare_jid(text) {
        Ok(jid) => jid,
        Err(failed) => return failed,
    };
    match send_command(admin, &jid, AccountCommand::OfflineClear).await {
        Ok(outcome) if outcome.count == 1 => done(format!("1 message to {jid} deleted")),
        Ok(outcome) => done(format!("{} messages to {jid} deleted", outcome.count)),
        Err(error) => failed(format!("{jid}: {error}")),
    }
}

/// Returns the vCard of an account.
pub fn show_vcard(admin: &Admin, text: &str) -> ControlResponse {
    let jid = match existing_account(admin, text) {
        Ok(jid) => jid,
        Err(failed) => return failed,
    };
    match admin.modules.durable.get(Table::Vcard, jid.as_str().as_bytes()) {
        Ok(Some(vcard)) => {
            ControlResponse::Vcard { vcard: String::from_utf8_lossy(&vcard).into_owned() }
        }
        Ok(None) => failed(format!("{jid} has no vCard")),
        Err(error) => failed(error),
    }
}

/// Sets the vCard of an account. An empty `<vCard/>` element deletes it.
pub async fn set_vcard(admin: &Admin, text: &str, vcard: &str) -> ControlResponse {
    let jid = match parse_bare_jid(text) {
        Ok(jid) => jid,
        Err(failed) => return failed,
    };
    let parsed = Element::parse(vcard.trim().as_bytes(), "").ok();
    let Some(element) = parsed.filter(|element| element.is("vCard", VCARD)) else {
        return failed(format!("not a vCard: expected <vCard xmlns='{VCARD}'>"));
    };
    // Serialised again as one self-contained element. An empty vCard counts as none.
    let vcard_bytes = match element.elements().next() {
        Some(_) => element.to_bytes(""),
        None => Bytes::new(),
    };
    if vcard_bytes.len() > VCARD_BYTES_MAX {
        return failed(format!("a vCard has at most {VCARD_BYTES_MAX} bytes"));
    }
    match send_command(admin, &jid, AccountCommand::Vcard(vcard_bytes)).await {
        Ok(outcome) => done(format!("{jid} has a new vCard ({})", stored_on(outcome.confirmation))),
        Err(error) => failed(format!("{jid}: {error}")),
    }
}
