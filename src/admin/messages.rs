//! Commands that send messages: in the name of an account, or to all online users.

use bytes::Bytes;
use jabiru_features::muc::actions::RoomError;
use jabiru_features::muc::operator_message;
use jabiru_session_manager::all_nodes::AllNodesResult;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{Domain, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

use crate::Admin;
use crate::actions::account_lookup::look_up;
use crate::actions::messages;
use crate::control_protocol::{ControlResponse, TextMessageType};
use crate::responses::{done, failed, parse_jid};

/// Sends a message as if the client `from` had sent it. If `to` is a chat room of this server, the
/// room says it. If `subject` is empty, the message has no subject.
pub async fn send(
    admin: &Admin,
    (from, to): (&str, &str),
    kind: TextMessageType,
    subject: &str,
    text: &str,
) -> ControlResponse {
    let (from, to) = match (parse_jid(from), parse_jid(to)) {
        (Ok(from), Ok(to)) => (from, to),
        (Err(failed), _) | (_, Err(failed)) => return failed,
    };
    if let Err(error) = messages::check_text(text) {
        return failed(error);
    }
    let kind = match kind {
        TextMessageType::Chat => MessageType::Chat,
        TextMessageType::Normal => MessageType::Normal,
        TextMessageType::Headline => MessageType::Headline,
        TextMessageType::Groupchat => MessageType::Groupchat,
    };
    let mut payload = Vec::new();
    if !subject.is_empty() {
        if let Err(error) = messages::check_text(subject) {
            return failed(error);
        }
        Element::new("subject", CLIENT).text(subject).write(CLIENT, &mut payload);
    }
    Element::new("body", CLIENT).text(text).write(CLIENT, &mut payload);
    let message =
        Stanza::new(Kind::Message(kind), Some(from.clone()), Some(to.clone()), payload.into());
    if !admin.modules.muc_domains.contains(to.domain()) {
        return route(admin, message).await;
    }
    if let Err(failed) = check_local(admin, &from).await {
        return failed;
    }
    match (from.resource(), to.resource()) {
        (_, None) => match operator_message::send(&admin.modules, &to.bare(), &message).await {
            Ok(()) => done(format!("message sent: {to} has said it")),
            Err(RoomError::Silent) => failed(format!(
                "{to}: the room's node did not answer, or runs an older version; the message may not have been sent"
            )),
            Err(error) => failed(format!("{to}: {error}")),
        },
        (None, Some(_)) => failed(format!(
            "{to}: only a session that is in the room can write to an occupant; name the room alone"
        )),
        (Some(_), Some(_)) => route(admin, message).await,
    }
}

/// Sends a stanza as if a client had sent it. `text` is the stanza's XML, which must have the
/// attributes `from` and `to`.
pub async fn send_stanza(admin: &Admin, text: String) -> ControlResponse {
    match Stanza::parse_bytes(Bytes::from(text.trim().to_owned())) {
        Ok(stanza) => route(admin, stanza).await,
        Err(_) => failed("not one stanza: expected a <message/>, <presence/> or <iq/>"),
    }
}

async fn route(admin: &Admin, stanza: Stanza) -> ControlResponse {
    let (Some(from), Some(to)) = (stanza.from.clone(), stanza.to.clone()) else {
        return failed("a stanza needs the attributes `from` and `to`");
    };
    if let Err(failed) = check_local(admin, &from).await {
        return failed;
    }
    // accounts are checked only on domains of this server: it does not know those of components and
    // other servers
    let recipient = match to.domain() {
        domain if admin.modules.serves(domain) => check_local(admin, &to).await,
        domain if admin.modules.muc_domains.contains(domain) => {
            let is_groupchat = stanza.kind == Kind::Message(MessageType::Groupchat);
            match is_groupchat && from.resource().is_none() {
                true => {
                    Err(failed(format!("{from} is not in {to}: only a session can be in a room")))
                }
                false => Ok(()),
            }
        }
        domain if admin.components.serves(domain) => Ok(()),
        _ if admin.router.serves_subdomain(&to) => Ok(()),
        _ => check_remote(admin, &to),
    };
    if let Err(failed) = recipient {
        return failed;
    }
    let what = format!("{} from {from} to {to}", stanza.kind.name());
    match admin.router.operator_stanzas.send(stanza).await {
        Ok(()) => done(format!("{what} sent")),
        Err(reason) => failed(format!("{what} was refused: {reason}")),
    }
}

/// Checks that this server may exchange stanzas with the remote domain of `jid`. If not, the error
/// is the response to give to the operator.
fn check_remote(admin: &Admin, jid: &Jid) -> Result<(), ControlResponse> {
    let domain = Domain::parse(jid.domain()).ok();
    let policy = domain.and_then(|domain| admin.s2s_links.trust().policy(&domain));
    match policy {
        Some(_) => Ok(()),
        None => {
            Err(failed(format!("{jid}: its domain is neither served here nor an allowed server")))
        }
    }
}

/// Checks that `jid` is a local domain or an existing local account. The error is the response for
/// the operator.
async fn check_local(admin: &Admin, jid: &Jid) -> Result<(), ControlResponse> {
    if !admin.modules.serves(jid.domain()) {
        return Err(failed(format!("{jid}: its domain is not served here")));
    }
    if jid.local().is_none() {
        return Ok(());
    }
    look_up(&admin.modules, jid.as_str()).await.map_err(failed)?;
    match admin.modules.accounts.exists(&jid.bare()) {
        Ok(true) => Ok(()),
        Ok(false) => Err(failed(format!("{}: there is no such account", jid.bare()))),
        Err(error) => Err(failed(error)),
    }
}

/// Sends a message to all available sessions of the local domain `domain`. If `domain` is `None`,
/// the message goes to the sessions of all local domains.
pub async fn announce(
    admin: &Admin,
    domain: Option<String>,
    subject: Option<String>,
    text: String,
) -> ControlResponse {
    let subject = subject.unwrap_or_default();
    let result = messages::announce(&admin.modules, domain.as_deref(), &subject, &text).await;
    let AllNodesResult { sessions, silent_nodes: silent } = match result {
        Ok(result) => result,
        Err(error) => return failed(error),
    };
    let text_sent = match sessions {
        1 => "said to 1 session".to_owned(),
        count => format!("said to {count} sessions"),
    };
    match silent {
        0 => done(text_sent),
        1 => failed(format!("{text_sent}, but 1 node did not answer")),
        silent => failed(format!("{text_sent}, but {silent} nodes did not answer")),
    }
}
