//! ejabberd's commands for chat rooms.

use jabiru_features::operator::scope::Scope;
use jabiru_features::operator::{ActionError, LIST_LIMIT_MAX, parse_account};
use jabiru_rooms::actions::{self as rooms, RoomAffiliation, RoomError};
use jabiru_rooms::operator_commands::{RoomPurge, form_field, purge};
use jabiru_rooms::requests::{self, FormFields, RoomAnswer, RoomOccupant, RoomRequest};
use jabiru_rooms::service::admin::PAGE_MAX;
use jabiru_xmpp::jid::BareJid;

use super::argument::{Argument, DAYS, HOST, USER};
use super::call::Call;
use super::outcome::{Failure, Outcome, Shape, Value, record};
use super::table::{Table, Target};

const NAME: Argument = Argument::text("name").or("room");
const SERVICE: Argument = Argument::domain("service").or("host");
const ROOM: Target = Target::Address("name", "service");
const PASSWORD: &str = "password_protected has no effect: the option password alone decides";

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

pub(super) fn declare(table: &mut Table) {
    table.subject("Rooms");
    let [option, value, jid, affiliation] =
        ["option", "value", "jid", "affiliation"].map(Argument::text);
    let service = Target::Domain("service");
    table
        .command("create_room", &[NAME, SERVICE, HOST], create_plain)
        .needs(Scope::RoomsWrite, ROOM)
        .summary("make a persistent chat room");
    table
        .command(
            "create_room_with_opts",
            &[NAME, SERVICE, HOST, Argument::options("options")],
            create,
        )
        .needs(Scope::RoomsWrite, ROOM)
        .summary("the same with settings, such as title:Hall,members_only:true");
    table
        .command("destroy_room", &[NAME, SERVICE], destroy)
        .needs(Scope::RoomsWrite, ROOM)
        .summary("close a chat room");
    table
        .command("change_room_option", &[NAME, SERVICE, option, value], change)
        .needs(Scope::RoomsWrite, ROOM)
        .summary("change a setting of a chat room");
    for (version, arguments) in [
        (0, &[NAME, SERVICE, jid, affiliation][..]),
        (3, &[NAME, SERVICE, USER, HOST, affiliation]),
    ] {
        table
            .command("set_room_affiliation", arguments, affiliate)
            .since(version)
            .needs(Scope::RoomsWrite, ROOM)
            .summary("make an account the owner, admin, member or outcast of a chat room, or none");
    }
    table
        .command("get_room_affiliations", &[NAME, SERVICE], affiliations)
        .returns(Shape::Records(&["username", "domain", "affiliation", "reason"]))
        .needs(Scope::RoomsRead, ROOM)
        .summary("list the owners, admins, members and bans of a room");
    table
        .command("get_room_occupants", &[NAME, SERVICE], list_occupants)
        .returns(Shape::Records(&["jid", "nick", "role"]))
        .needs(Scope::RoomsRead, ROOM)
        .summary("list who is in a chat room");
    table
        .command("get_room_occupants_number", &[NAME, SERVICE], count_occupants)
        .returns(Shape::Number("occupants"))
        .needs(Scope::RoomsRead, ROOM)
        .summary("count who is in a chat room");
    table
        .command("muc_online_rooms", &[SERVICE], list)
        .returns(Shape::List)
        .needs(Scope::RoomsRead, service)
        .summary("list the chat rooms of a domain, or of all: global");
    table
        .command("rooms_unused_list", &[SERVICE, DAYS], list_unused)
        .returns(Shape::List)
        .needs(Scope::RoomsRead, service)
        .summary("list the chat rooms not used for this many days");
    table
        .command("rooms_unused_destroy", &[SERVICE, DAYS], destroy_unused)
        .returns(Shape::List)
        .needs(Scope::RoomsWrite, service)
        .summary("close the chat rooms not used for this many days");
}

fn service(call: &Call) -> Outcome<&str> {
    Some(call.text("service"))
        .filter(|name| call.modules().muc_domains.contains(name))
        .ok_or_else(|| Failure::invalid("Invalid 'service'"))
}

fn room(call: &Call) -> Outcome<String> {
    service(call)?;
    let room = parse_account(&call.address("name", "service"));
    room.map(|room| room.to_string()).map_err(|_| Failure::invalid("Invalid 'name'"))
}

fn failure(error: RoomError) -> Failure {
    match error {
        RoomError::Exists => Failure::invalid("Room already exists"),
        RoomError::Missing => Failure::invalid("Room doesn't exists"),
        error => ActionError::from(error).into(),
    }
}

async fn ask(call: &Call, request: RoomRequest) -> Outcome<RoomAnswer> {
    requests::send(call.modules(), &room(call)?, request).await.map_err(failure)
}

fn check_host(call: &Call) -> Outcome<()> {
    let host = call.served("host")?;
    if !call.modules().is_service_of(service(call)?, host) {
        call.warn("the host has no effect: the room belongs to the domain of its service");
    }
    Ok(())
}

async fn create_plain(call: &Call) -> Outcome {
    check_host(call)?;
    rooms::create(call.modules(), &room(call)?, None).await.map(|()| Value::Done).map_err(failure)
}

async fn destroy(call: &Call) -> Outcome {
    rooms::close(call.modules(), &room(call)?, "").await.map(|()| Value::Done).map_err(failure)
}

async fn change(call: &Call) -> Outcome {
    if call.text("option") == "password_protected" && call.text("value") == "true" {
        call.warn(PASSWORD);
    }
    let fields = FormFields::from_iter(form_field_of(call.text("option"), call.text("value"))?);
    ask(call, RoomRequest::Configure(fields)).await.map(|_| Value::Done)
}

async fn affiliate(call: &Call) -> Outcome {
    let affiliation = RoomAffiliation::read(call.text("affiliation"))
        .ok_or_else(|| Failure::invalid("Invalid affiliation"))?;
    let room = room(call)?;
    let account = parse_account(&call.optional("jid").map_or_else(|| call.account(), Into::into))?;
    rooms::set_affiliation(call.modules(), &room, account, affiliation)
        .await
        .map(|()| Value::Done)
        .map_err(failure)
}

async fn list(call: &Call) -> Outcome {
    let domain = if call.text("service") == "global" { None } else { Some(service(call)?) };
    let mut rooms = Vec::new();
    let mut from = Some(String::new());
    while let Some(at) = from {
        let page = call
            .admin
            .rooms
            .list_all_rooms(domain, &at, PAGE_MAX)
            .await
            .map_err(|error| ActionError::Unable(error.to_string()))?;
        rooms.extend(page.rooms.iter().map(|room| Value::from(room.room.as_str())));
        from = page.next;
    }
    Ok(Value::List(rooms))
}

/// The field of a room's form for an option, or `None` if the option changes nothing.
fn form_field_of(option: &str, value: &str) -> Outcome<Option<(String, String)>> {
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
    let unknown = || Failure::other(format!("the option {option}:{value} is not supported"));
    Ok(Some((field.ok_or_else(unknown)?.to_owned(), value.to_owned())))
}

/// Creates a room. `options` is `name:value,name:value`, and the value of `affiliations` is
/// `owner=ann@example.org;member=bob@example.org`.
async fn create(call: &Call) -> Outcome {
    check_host(call)?;
    let options = call.options("options");
    let invalid = |text: &str| Failure::other(format!("'{text}' is not a valid option"));
    let (mut fields, mut affiliated) = (FormFields::new(), Vec::new());
    for (name, value) in options {
        match (name.as_str(), value.as_str()) {
            ("affiliations", list) => {
                for entry in list.split(';').filter(|entry| !entry.is_empty()) {
                    let parsed = entry.split_once(['=', ':']).and_then(|(word, account)| {
                        RoomAffiliation::read(word).zip(BareJid::parse(account).ok())
                    });
                    affiliated.push(parsed.ok_or_else(|| invalid(entry))?);
                }
            }
            // a room without occupants exists only if it is persistent
            ("persistent", "false") => {
                call.warn("persistent:false has no effect: an empty room must be persistent")
            }
            ("password_protected", "true")
                if options.iter().all(|(name, _)| name != "password") =>
            {
                call.warn(PASSWORD)
            }
            (name, value) => {
                let field = form_field_of(name, value)?;
                fields.retain(|(known, _)| field.as_ref().is_none_or(|(new, _)| new != known));
                fields.extend(field);
            }
        }
    }
    ask(call, RoomRequest::Create { owner: None, fields }).await?;
    for affiliation in RoomAffiliation::ALL {
        let accounts = affiliated.iter().filter(|(own, _)| *own == affiliation);
        let accounts: Vec<BareJid> = accounts.map(|(_, account)| account.clone()).collect();
        if !accounts.is_empty() {
            let reason = String::new();
            ask(call, RoomRequest::Affiliate { accounts, affiliation, reason }).await?;
        }
    }
    Ok(Value::Done)
}

async fn occupants(call: &Call) -> Outcome<Vec<Value>> {
    let RoomAnswer::Occupants(occupants) = ask(call, RoomRequest::Occupants).await? else {
        return Err(failure(RoomError::Silent));
    };
    let mut rows = Vec::new();
    for RoomOccupant { nick, role, sessions, .. } in occupants {
        rows.extend(sessions.into_iter().map(|jid| record![jid, nick.as_str(), role.as_str()]));
    }
    Ok(rows)
}

async fn list_occupants(call: &Call) -> Outcome {
    occupants(call).await.map(Value::List)
}

async fn count_occupants(call: &Call) -> Outcome {
    Ok(occupants(call).await?.len().into())
}

async fn list_unused(call: &Call) -> Outcome {
    unused(call, true).await
}

async fn destroy_unused(call: &Call) -> Outcome {
    unused(call, false).await
}

async fn affiliations(call: &Call) -> Outcome {
    let (mut output, mut next) = (Vec::new(), Some(String::new()));
    while let Some(from) = next {
        let request = RoomRequest::Members { affiliation: None, from, limit: LIST_LIMIT_MAX };
        let RoomAnswer::Members(page) = ask(call, request).await? else {
            return Err(failure(RoomError::Silent));
        };
        for member in page.members {
            let (user, domain) = member.account.split_once('@').unwrap_or(("", &member.account));
            output.push(record![user, domain, member.affiliation.word(), member.reason]);
        }
        next = page.next;
    }
    Ok(Value::list(output))
}

async fn unused(call: &Call, dry_run: bool) -> Outcome {
    let domain = Some(call.text("service").to_owned()).filter(|service| service != "global");
    let older_than = call.days()?;
    let (mut output, mut from) = (Vec::new(), Some(String::new()));
    while from.is_some() {
        let request = RoomPurge { older_than, domain: domain.clone(), dry_run, from };
        let page = purge(&call.admin.rooms, request).await?;
        output.extend(page.rooms);
        from = page.next;
    }
    Ok(Value::list(output))
}
