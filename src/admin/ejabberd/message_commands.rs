//! ejabberd's commands that send stanzas and announcements, and read stored messages.
//!
//! `send_stanza_c2s` sets `to` to the session: if that session ends, the stanza must not reach
//! another account. `send_message` to a room needs no occupant, because a back end has no session.

use std::time::Duration;

use bytes::Bytes;
use jabiru_features::operator::reach::Reach;
use jabiru_features::operator::scope::Scope;
use jabiru_features::operator::submission::{Admitted, check_caller};
use jabiru_features::operator::{ActionError, parse_account};
use jabiru_features::stored_announcements::actions::{self as announcements, NewAnnouncement};
use jabiru_pubsub::service::Pubsub;
use jabiru_session_manager::offline::time_of;
use jabiru_util::unix_time::system_time;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

use super::argument::{Argument, HOST, RESOURCE, USER};
use super::call::Call;
use super::outcome::{Failure, Outcome, Shape, Value, if_found, record};
use super::table::{ACCOUNT, LOGIN, Table, Target};
use crate::actions::messages::announce;
use crate::actions::sessions;
use crate::actions::stanzas::parse_stanza;
use crate::chat::{self, archives, load_account};
use crate::messages::{self, parse_jid};

const DOMAIN: Target = Target::Domain("host");
const STORED: Shape = Shape::Records(&["time", "from", "to", "packet"]);

pub(super) fn declare(table: &mut Table) {
    table.subject("Messages");
    let [kind, from, to, subject, body, stanza] =
        ["type", "from", "to", "subject", "body", "stanza"].map(Argument::text);
    table
        .command("send_message", &[kind, from, to, subject, body], send_message)
        .needs(Scope::MessagesSend, Target::Jid("from"))
        .summary("send a message: normal, chat, headline or groupchat");
    table
        .command("send_stanza", &[from, to, stanza], send_stanza)
        .needs(Scope::MessagesSend, Target::Jid("from"))
        .summary("send any stanza; for a presence or an IQ, a token also needs logins:write");
    table
        .command("send_stanza_c2s", &[USER, HOST, RESOURCE, stanza], write_to_session)
        .needs(Scope::MessagesSend, LOGIN)
        .summary(
            "write a stanza to a client; for a presence or an IQ, a token also needs logins:write",
        );
    table
        .command("get_offline_count", &[USER, HOST], count_offline)
        .returns(Shape::Number("value"))
        .needs(Scope::AccountsRead, ACCOUNT)
        .summary("count the messages that wait for an account");
    table
        .command("get_offline_messages", &[USER, HOST], list_offline)
        .returns(STORED)
        .needs(Scope::MessagesRead, ACCOUNT)
        .summary("list the messages that wait for an account");
    table
        .command("get_mam_count", &[USER, HOST], count_archived)
        .returns(Shape::Number("value"))
        .needs(Scope::MessagesRead, ACCOUNT)
        .summary("count the messages in the archive of an account");
    table
        .command("get_mam_messages", &[USER, HOST], list_archived)
        .returns(STORED)
        .needs(Scope::MessagesRead, ACCOUNT)
        .summary("list the messages in the archive of an account");
    table
        .command("announce_send_online", &[HOST, subject, body], announce_online)
        .needs(Scope::AnnouncementsWrite, DOMAIN)
        .summary("send a message to all who are online in a domain, or in all: all");
    for name in ["announce_send_all", "announce_motd_set_online"] {
        table
            .command(name, &[HOST, subject, body], announce_to_all)
            .needs(Scope::AnnouncementsWrite, DOMAIN)
            .summary("send a message to all who are online, or log in within seven days");
    }
    table
        .command("announce_motd_get", &[HOST], latest_announcement)
        .returns(Shape::Record(&["subject", "body"]))
        .needs(Scope::AnnouncementsRead, DOMAIN)
        .summary("show the latest announcement that waits");
    table
        .command("announce_motd_delete", &[HOST], withdraw_announcements)
        .needs(Scope::AnnouncementsWrite, DOMAIN)
        .summary("withdraw the announcements that wait");
}

async fn send_message(call: &Call) -> Outcome {
    let kind = match call.text("type") {
        "normal" | "" => MessageType::Normal,
        "chat" => MessageType::Chat,
        "headline" => MessageType::Headline,
        "groupchat" => MessageType::Groupchat,
        other if call.is_jabiru_ctl() => {
            return Err(Failure::other(format!("unknown type of message '{other}'")));
        }
        other => {
            call.warn(format!("unknown type of message '{other}': normal is used"));
            MessageType::Normal
        }
    };
    let address = |name| match parse_jid(name, call.text(name)) {
        Err(_) if !call.is_jabiru_ctl() => {
            let text = format!(
                "Bad value of attribute '{name}' in tag <message/> qualified by namespace 'jabber:client'"
            );
            Err(Failure::other(&text).printed(format!("Error: error\nError: <<\"{text}\">>")))
        }
        parsed => Ok(parsed?),
    };
    let from = address("from")?;
    let to = address("to")?;
    let payload = messages::text_payload(call.text("subject"), call.text("body"))?;
    submit(call, &from, &to, Stanza::new(Kind::Message(kind), None, None, payload)).await
}

async fn send_stanza(call: &Call) -> Outcome {
    let address = |name| {
        let text = call.text(name);
        let printed = format!("malformed JID: {text}\nError: error\nError: \"JID malformed\"");
        Jid::parse(text).map_err(|_| Failure::other("JID malformed").printed(printed))
    };
    submit(call, &address("from")?, &address("to")?, read_stanza(call)?).await
}

fn read_stanza(call: &Call) -> Outcome<Stanza> {
    let stanza = parse_stanza("stanza", call.text("stanza"))?;
    // these can do all that a client can, such as changing the password
    if !matches!(stanza.kind, Kind::Message(_)) {
        call.require(Scope::LoginsWrite)?;
    }
    Ok(stanza)
}

/// Whether `from` is of a room or a publish-subscribe service. A token needs its scope to write as one.
fn check_service(call: &Call, from: &Jid) -> Outcome<bool> {
    let modules = call.modules();
    if modules.muc_domains.contains(from.domain()) {
        call.require(Scope::RoomsWrite)?;
    } else if Pubsub::of(modules).serves(modules, from.domain()) {
        call.require(Scope::PubsubWrite)?;
    } else {
        return Ok(false);
    }
    Ok(true)
}

/// Sends a stanza from an address of this server, which need not be an account.
async fn submit(call: &Call, from: &Jid, to: &Jid, stanza: Stanza) -> Outcome {
    let modules = call.modules();
    let stanza = Stanza { from: Some(from.clone()), to: Some(to.clone()), ..stanza };
    if !check_service(call, from)? && !modules.serves(from.domain()) {
        return Err(Failure::other(format!("{from}: its domain is not served here")));
    }
    let account = match from.local() {
        Some(_) if modules.serves(from.domain()) => {
            if_found(load_account(modules, from.bare_str()).await)?
        }
        _ => None,
    };
    let is_for_room = modules.muc_domains.contains(to.domain());
    // a message that no service takes as a request
    let is_chat = to.local().is_some()
        && match stanza.kind {
            Kind::Message(MessageType::Error) => false,
            Kind::Message(MessageType::Groupchat) => is_for_room && to.resource().is_none(),
            Kind::Message(_) => !is_for_room,
            _ => false,
        };
    let reach = Reach::current();
    if is_for_room && may_change_room(&stanza) {
        reach.check_control(from.as_str())?;
        if account.is_none() {
            call.require(Scope::RoomsWrite)?;
        }
    }
    let is_released = call.is_jabiru_ctl() && call.optional("body").is_some();
    if is_chat && account.is_some() && !is_released {
        chat::send_stanza(&call.admin, &stanza).await?;
        return Ok(Value::Done);
    }
    if !is_chat {
        reach.check_control(from.as_str())?;
    }
    match &account {
        Some(account) if !is_released && !modules.accounts.may_be_used(account)? => {
            return Err(ActionError::Forbidden(format!("{account} is banned")).into());
        }
        Some(account) => modules.uses.note(account.as_str()),
        // no quota, ban or rule of a room restrains a sender without an account
        None => reach.check(to.as_str())?,
    }
    if is_for_room && (is_chat || is_released) {
        messages::send_to_room(&call.admin, (from, to), stanza).await?;
        if to.resource().is_none() {
            call.warn(
                "type and sender have no effect: the room has said it; see `jabiru message send`",
            );
        }
    } else {
        messages::route_from_any(&call.admin, (from, to), stanza).await?;
    }
    Ok(Value::Done)
}

/// Whether a message may set the subject or retract a message.
fn may_change_room(message: &Stanza) -> bool {
    let children = message.elements().unwrap_or_default();
    let has = |name: &str| children.iter().any(|child| child.name == name);
    let has_text = children
        .iter()
        .any(|child| child.is("body", CLIENT) && !child.own_text().trim().is_empty());
    has("subject") && !has_text || has("retract") || has("apply-to")
}

async fn write_to_session(call: &Call) -> Outcome {
    let stanza = read_stanza(call)?;
    if let Some(from) = &stanza.from {
        check_service(call, from)?;
    }
    check_caller(call.modules(), &stanza)?;
    let missing = || Failure::other("no_session").printed("Error: error\nError: no_session");
    let session = sessions::find(call.modules(), &call.session()).ok_or_else(missing)?;
    // if the session has just ended, the stanza is routed again: never to another account
    let to = parse_jid("resource", &call.session())?;
    let (router, account) = (&call.admin.router, to.bare());
    let admitted = Admitted::new(router, Stanza { to: Some(to), ..stanza }).await?;
    admitted.write(router, &account, session).await?;
    Ok(Value::Done)
}

async fn offline(call: &Call) -> Outcome<Vec<(Vec<u8>, Bytes)>> {
    let account = parse_account(&call.account())?;
    call.modules().durable.load(account.as_str()).await?;
    Ok(call.modules().offline.mailboxes.all(account.as_str()).await?)
}

async fn count_offline(call: &Call) -> Outcome {
    Ok(offline(call).await?.len().into())
}

/// `time` is in the form of XEP-0082.
fn stored_message(time: &str, message: Bytes) -> Value {
    let time = time.split(['.', 'Z']).next().unwrap_or_default().replace('T', " ");
    let xml = String::from_utf8_lossy(&message).into_owned();
    let addresses = Stanza::parse_bytes(message).map(|stanza| [stanza.from, stanza.to]);
    let [from, to] = addresses.unwrap_or_default().map(|jid| jid.map(|jid| jid.to_string()));
    record![time, from.unwrap_or_default(), to.unwrap_or_default(), xml]
}

async fn list_offline(call: &Call) -> Outcome {
    Ok(Value::list(offline(call).await?.into_iter().map(|(key, message)| {
        let time = system_time(Duration::from_micros(time_of(&key).unwrap_or_default()));
        stored_message(&utc(time), message)
    })))
}

async fn count_archived(call: &Call) -> Outcome {
    Ok(archives::read_all(&call.admin, &parse_account(&call.account())?, |_, _| ())
        .await?
        .len()
        .into())
}

async fn list_archived(call: &Call) -> Outcome {
    Ok(Value::List(
        archives::read_all(&call.admin, &parse_account(&call.account())?, stored_message).await?,
    ))
}

async fn announce_online(call: &Call) -> Outcome {
    let result =
        announce(call.modules(), call.host_or_all()?, call.text("subject"), call.text("body"))
            .await?;
    if result.silent_nodes > 0 {
        return Err(ActionError::Unable("sent, but not all nodes answered".into()).into());
    }
    Ok(Value::Done)
}

fn domains(call: &Call) -> Outcome<Vec<String>> {
    Ok(match call.host_or_all()? {
        Some(host) => vec![host.to_owned()],
        None => call.modules().domains.iter().map(ToString::to_string).collect(),
    })
}

async fn announce_to_all(call: &Call) -> Outcome {
    for domain in domains(call)? {
        let new = NewAnnouncement {
            domain: Some(domain),
            subject: Some(call.text("subject").to_owned()),
            text: call.text("body").to_owned(),
            valid_seconds: None,
        };
        announcements::add(call.modules(), new).await?;
    }
    Ok(Value::Done)
}

async fn latest_announcement(call: &Call) -> Outcome {
    let latest = announcements::latest(call.modules(), call.served("host")?)?;
    let (subject, body) = latest.unwrap_or_default();
    Ok(record![subject, body])
}

async fn withdraw_announcements(call: &Call) -> Outcome {
    for domain in domains(call)? {
        announcements::withdraw_all(call.modules(), &domain).await?;
    }
    Ok(Value::Done)
}
