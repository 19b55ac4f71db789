//! Commands that send messages: in the name of an account, or to all online users.

use bytes::Bytes;

use crate::admin::Admin;
use crate::admin::actions::messages;
use crate::admin::control_protocol::{ControlResponse, TextMessageType};
use crate::admin::responses::{done, failed, parse_jid};
use crate::session_manager::all_nodes::AllNodesResult;
use crate::xml::element::Element;
use crate::xmpp::jid::{Domain, Jid};
use crate::xmpp::kind::{Kind, MessageType};
use crate::xmpp::namespaces::CLIENT;
use crate::xmpp::stanza::Stanza;

/// Sends a message as if the client `from` had sent it. If the message cannot be delivered, `from`
/// gets the error. If `subject` is empty, the message has no subject.
pub fn send(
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
    };
    let mut payload = Vec::new();
    if !subject.is_empty() {
        if let Err(error) = messages::check_text(subject) {
            return failed(error);
        }
        Element::new("subject", CLIENT).text(subject).write(CLIENT, &mut payload);
    }
    Element::new("body", CLIENT).text(text).write(CLIENT, &mut payload);
    let message = Stanza::new(Kind::Message(kind), Some(from), Some(to), payload.into());
    let id = format!("sent-{:016x}", rand::random::<u64>());
    route(admin, Stanza { id: Some(id.into()), ..message })
}

/// Sends a stanza as if a client had sent it. `text` is the stanza's XML, which must have the
/// attributes `from` and `to`.
pub fn send_stanza(admin: &Admin, text: String) -> ControlResponse {
    match Stanza::parse_bytes(Bytes::from(text.trim().to_owned())) {
        Ok(stanza) => route(admin, stanza),
        Err(_) => failed("not one stanza: expected a <message/>, <presence/> or <iq/>"),
    }
}

fn route(admin: &Admin, stanza: Stanza) -> ControlResponse {
    let (Some(from), Some(to)) = (stanza.from.clone(), stanza.to.clone()) else {
        return failed("a stanza needs the attributes `from` and `to`");
    };
    // accounts are checked only on domains of this server: it does not know those of components and
    // other servers
    let check_recipient = || match to.domain() {
        domain if admin.modules.serves(domain) => check_local(admin, &to),
        domain if admin.modules.muc_domains.contains(domain) => Ok(()),
        domain if admin.components.serves(domain) => Ok(()),
        _ if admin.router.serves_subdomain(&to) => Ok(()),
        _ => check_remote(admin, &to),
    };
    if let Err(failed) = check_local(admin, &from).and_then(|()| check_recipient()) {
        return failed;
    }
    let name = stanza.kind.name();
    admin.router.inject(stanza);
    done(format!("{name} from {from} to {to} sent"))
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
fn check_local(admin: &Admin, jid: &Jid) -> Result<(), ControlResponse> {
    if !admin.modules.serves(jid.domain()) {
        return Err(failed(format!("{jid}: its domain is not served here")));
    }
    if jid.local().is_none() {
        return Ok(());
    }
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
