//! The commands of `jabiru ctl` that look into a chat room, change its settings or find unused rooms.

use std::fmt::Write as _;

use jabiru_features::operator::LIST_LIMIT_MAX;
use jabiru_rooms::actions::{RoomAffiliation, RoomError};
use jabiru_rooms::operator_commands::{RoomPurge, form_field, purge};
use jabiru_rooms::requests::{self, FormFields, RoomAnswer, RoomOccupant, RoomRequest};
use jabiru_util::terminal::single_line;
use jabiru_util::units::Span;
use jabiru_xmpp::jid::BareJid;

use super::{
    CtlResult, check_served, error_text, output_line, output_lines, parse_days, parse_room,
    room_result,
};
use crate::Admin;

/// ejabberd's names of options, and the names of the same settings here.
const OPTIONS: [(&str, &str); 13] = [
    ("allow_change_subj", "anyone_changes_subject"),
    ("allow_user_invites", "members_invite"),
    ("allowpm", "private_messages"),
    ("description", "description"),
    ("lang", "language"),
    ("mam", "archive"),
    ("max_users", "occupants_max"),
    ("members_only", "members_only"),
    ("moderated", "moderated"),
    ("password", "password"),
    ("persistent", "persistent"),
    ("public", "public"),
    ("title", "name"),
];

/// Options that are no settings here, each with the value that describes what all rooms do.
const FIXED_OPTIONS: [(&str, &str); 7] = [
    ("allow_query_users", "true"),
    ("allow_subscription", "false"),
    ("allow_visitor_nickchange", "true"),
    ("allow_visitor_status", "false"),
    ("allow_voice_requests", "true"),
    ("captcha_protected", "false"),
    ("logging", "false"),
];

pub(super) async fn run(admin: &Admin, name: &str, arguments: &[&str]) -> CtlResult {
    match (name, arguments) {
        ("create_room_with_opts", [name, service, host, options]) => {
            check_served(admin, host)?;
            create(admin, &parse_room(admin, name, service)?, options).await
        }
        ("change_room_option", [name, service, option, value]) => {
            let fields = FormFields::from_iter(form_field_of(option, value)?);
            let room = parse_room(admin, name, service)?;
            ask(admin, &room, RoomRequest::Configure(fields)).await.map(|_| String::new())
        }
        ("get_room_occupants", [name, service]) => {
            let mut output = String::new();
            for RoomOccupant { nick, role, sessions, .. } in occupants(admin, name, service).await?
            {
                for session in sessions {
                    let _ = writeln!(
                        output,
                        "{}\t{}\t{role}",
                        single_line(&session),
                        single_line(&nick)
                    );
                }
            }
            Ok(output)
        }
        ("get_room_occupants_number", [name, service]) => {
            let occupants = occupants(admin, name, service).await?;
            Ok(output_line(occupants.iter().map(|one| one.sessions.len()).sum::<usize>()))
        }
        ("get_room_affiliations", [name, service]) => {
            affiliations(admin, &parse_room(admin, name, service)?).await
        }
        ("rooms_unused_list", [service, days]) => unused(admin, service, days, true).await,
        ("rooms_unused_destroy", [service, days]) => unused(admin, service, days, false).await,
        _ => Err(format!("Error: unknown command '{name}'.\n")),
    }
}

/// Names the arguments of a command that have no effect here. Scripts pass them, so they are no
/// errors.
pub(super) fn without_effect(admin: &Admin, words: &[String]) -> Option<String> {
    const PASSWORD: &str = "password_protected has no effect: the option password alone decides";
    let mut notes = Vec::new();
    match Vec::from_iter(words.iter().map(String::as_str))[..] {
        ["create_room" | "create_room_with_opts", _, service, host, ref options @ ..] => {
            let has = |start| {
                options.iter().flat_map(|all| all.split(',')).any(|one| one.starts_with(start))
            };
            if !admin.modules.is_service_of(service, host) {
                notes.push("the host has no effect: the room belongs to the domain of its service");
            }
            if has("persistent:false") {
                notes.push("persistent:false has no effect: an empty room must be persistent");
            }
            if has("password_protected:true") && !has("password:") {
                notes.push(PASSWORD);
            }
        }
        ["change_room_option", _, _, "password_protected", "true"] => notes.push(PASSWORD),
        ["send_message", _, _, to, ..]
            if !to.contains('/')
                && BareJid::parse(to)
                    .is_ok_and(|to| admin.modules.muc_domains.contains(to.domain())) =>
        {
            notes.push("type and sender have no effect: the room has said it; see `jabiru room send --from`");
        }
        _ => {}
    }
    (!notes.is_empty()).then(|| notes.join("; "))
}

async fn ask(admin: &Admin, room: &str, request: RoomRequest) -> Result<RoomAnswer, String> {
    let answer = requests::send(&admin.modules, room, request).await;
    answer.map_err(|error| room_result(Err(error)).err().unwrap_or_default())
}

/// The field of a room's form for an option, or `None` if the option changes nothing.
fn form_field_of(option: &str, value: &str) -> Result<Option<(String, String)>, String> {
    let (field, value) = match (option, value) {
        _ if FIXED_OPTIONS.contains(&(option, value)) => return Ok(None),
        // the password alone decides here
        ("password_protected", "true") => return Ok(None),
        ("password_protected", "false") => (form_field("password"), ""),
        ("anonymous", "true") => (form_field("whois"), "moderators"),
        ("anonymous", "false") => (form_field("whois"), "anyone"),
        ("allow_private_messages", "true") => (form_field("private_messages"), "anyone"),
        ("allow_private_messages", "false") => (form_field("private_messages"), "none"),
        _ => {
            let known = OPTIONS.iter().find(|(own, _)| *own == option);
            (known.and_then(|(_, setting)| form_field(setting)), value)
        }
    };
    let unknown = || error_text(format_args!("the option {option}:{value} is not supported"));
    Ok(Some((field.ok_or_else(unknown)?.to_owned(), value.to_owned())))
}

/// Creates a room. `options` is `name:value,name:value`, and the value of `affiliations` is
/// `owner=ann@example.org;member=bob@example.org`.
async fn create(admin: &Admin, room: &str, options: &str) -> CtlResult {
    let invalid = |text: &str| error_text(format_args!("'{text}' is not a valid option"));
    let (mut fields, mut affiliated) = (FormFields::new(), Vec::new());
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once(':').ok_or_else(|| invalid(option))? {
            ("affiliations", list) => {
                for entry in list.split(';').filter(|entry| !entry.is_empty()) {
                    let parsed = entry.split_once(['=', ':']).and_then(|(word, account)| {
                        RoomAffiliation::read(word).zip(BareJid::parse(account).ok())
                    });
                    affiliated.push(parsed.ok_or_else(|| invalid(entry))?);
                }
            }
            // a room without occupants exists only if it is persistent
            ("persistent", "false") => {}
            (name, value) => {
                let field = form_field_of(name, value)?;
                fields.retain(|(known, _)| field.as_ref().is_none_or(|(new, _)| new != known));
                fields.extend(field);
            }
        }
    }
    ask(admin, room, RoomRequest::Create { owner: None, fields }).await?;
    for affiliation in RoomAffiliation::ALL {
        let accounts = affiliated.iter().filter(|(own, _)| *own == affiliation);
        let accounts: Vec<BareJid> = accounts.map(|(_, account)| account.clone()).collect();
        if !accounts.is_empty() {
            let reason = String::new();
            ask(admin, room, RoomRequest::Affiliate { accounts, affiliation, reason }).await?;
        }
    }
    Ok(String::new())
}

async fn occupants(admin: &Admin, name: &str, service: &str) -> Result<Vec<RoomOccupant>, String> {
    match ask(admin, &parse_room(admin, name, service)?, RoomRequest::Occupants).await? {
        RoomAnswer::Occupants(occupants) => Ok(occupants),
        _ => Err(error_text(RoomError::Silent)),
    }
}

async fn affiliations(admin: &Admin, room: &str) -> CtlResult {
    let (mut output, mut next) = (String::new(), Some(String::new()));
    while let Some(from) = next {
        let request = RoomRequest::Members { affiliation: None, from, limit: LIST_LIMIT_MAX };
        let RoomAnswer::Members(page) = ask(admin, room, request).await? else {
            return Err(error_text(RoomError::Silent));
        };
        for member in page.members {
            let (user, domain) = member.account.split_once('@').unwrap_or(("", &member.account));
            let (affiliation, reason) = (member.affiliation.word(), single_line(&member.reason));
            let _ = writeln!(output, "{user}\t{domain}\t{affiliation}\t{reason}");
        }
        next = page.next;
    }
    Ok(output)
}

async fn unused(admin: &Admin, service: &str, days: &str, dry_run: bool) -> CtlResult {
    let domain = Some(service.to_owned()).filter(|service| service != "global");
    let older_than = Span::seconds(parse_days(days)?.as_secs());
    let (mut output, mut from) = (String::new(), Some(String::new()));
    while from.is_some() {
        let request = RoomPurge { older_than, domain: domain.clone(), dry_run, from };
        let page = purge(&admin.rooms, request).await.map_err(error_text)?;
        output += &output_lines(page.rooms.iter().map(String::as_str));
        from = page.next;
    }
    Ok(output)
}
