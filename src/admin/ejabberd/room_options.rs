//! Translates between ejabberd's options of a chat room and its settings here.

use jabiru_rooms::operator::operator_commands::form_field;
use jabiru_rooms::requests::RoomDetails;
use jabiru_rooms::settings::AddressViewers;
use jabiru_rooms::settings::options::{PUBLIC_LIST, PrivateMessages};
use jabiru_rooms::settings::voice::{MEMBERS_BY_DEFAULT, MODERATED};

use super::call::Call;
use super::outcome::{Failure, Outcome, Value, record};

/// ejabberd's names of options, and the names of the same settings here.
const OPTIONS: [(&str, &str); 13] = [
    ("title", "name"),
    ("description", "description"),
    ("allow_change_subj", "anyone_changes_subject"),
    ("allow_subscription", "allow_subscription"),
    ("allow_user_invites", "members_invite"),
    ("allowpm", "private_messages"),
    ("lang", "language"),
    ("mam", "archive"),
    ("max_users", "occupants_max"),
    ("members_only", "members_only"),
    ("password", "password"),
    ("persistent", "persistent"),
    ("public", "public"),
];

/// Options that are no settings here, each with the value that describes what all rooms do.
const FIXED_OPTIONS: [(&str, &str); 10] = [
    ("allow_private_messages_from_visitors", "anyone"),
    ("allow_query_users", "true"),
    ("allow_visitor_nickchange", "true"),
    ("allow_visitor_status", "false"),
    ("allow_voice_requests", "true"),
    ("captcha_protected", "false"),
    ("enable_hats", "true"),
    ("logging", "false"),
    ("presence_broadcast", "[moderator,participant,visitor]"),
    ("pubsub", ""),
];

/// The field of a room's form for an option, or `None` if the option changes nothing.
pub(super) fn field_of(option: &str, value: &str) -> Outcome<Option<(String, String)>> {
    let (field, value) = match (option, value) {
        _ if FIXED_OPTIONS.contains(&(option, value)) => return Ok(None),
        ("presence_broadcast", _) if names_all_roles(value) => return Ok(None),
        // the password alone decides here
        ("password_protected", "true") => return Ok(None),
        ("password_protected", "false") => (form_field("password"), ""),
        ("anonymous", "true") => (form_field("whois"), "moderators"),
        ("anonymous", "false") => (form_field("whois"), "anyone"),
        ("allow_private_messages", "true") => (form_field("private_messages"), "anyone"),
        ("allow_private_messages", "false") => (form_field("private_messages"), "none"),
        (MODERATED | MEMBERS_BY_DEFAULT | PUBLIC_LIST, "true" | "false" | "1" | "0") => {
            (Some(option), if matches!(value, "true" | "1") { "true" } else { "false" })
        }
        _ => {
            let known = OPTIONS.iter().find(|(own, _)| *own == option);
            (known.and_then(|(_, setting)| form_field(setting)), value)
        }
    };
    let unknown = || Failure::other(format!("the option {option}:{value} is not supported"));
    Ok(Some((field.ok_or_else(unknown)?.to_owned(), value.to_owned())))
}

fn names_all_roles(list: &str) -> bool {
    let is_named = |role| list.split([',', ';']).any(|named| named == role);
    ["moderator", "participant", "visitor"].into_iter().all(is_named)
}

/// Names the options that do less than their caller may expect.
pub(super) fn warn(call: &Call, options: &[(String, String)]) {
    let value = |name| options.iter().find(|(own, _)| own == name).map(|(_, value)| &**value);
    if value("password_protected") == Some("true") && value("password").is_none() {
        call.warn("password_protected has no effect: the option password alone decides");
    }
    // in 0.2.0, it alone took the voice of newcomers
    if call.is_jabiru_ctl()
        && value(MODERATED) == Some("true")
        && value(MEMBERS_BY_DEFAULT).is_none()
    {
        call.warn("as in ejabberd, newcomers have voice unless members_by_default is false");
    }
}

/// All options of a room, except a password that is set.
pub(super) fn list(room: &RoomDetails, further: &[(String, bool)]) -> Value {
    let settings = serde_json::to_value(&room.settings).unwrap_or_default();
    let own = OPTIONS.into_iter().filter_map(|(option, setting)| {
        let value = settings.get(setting)?;
        Some(record![option, value.as_str().map_or_else(|| value.to_string(), str::to_owned)])
    });
    let flags = [
        ("allow_private_messages", room.settings.private_messages != PrivateMessages::None),
        ("anonymous", room.settings.whois == AddressViewers::Moderators),
        ("password_protected", room.has_password),
    ];
    let flags = flags.into_iter().chain(further.iter().map(|(name, is_on)| (&**name, *is_on)));
    let flags = flags.map(|(option, is_on)| record![option, is_on.to_string()]);
    let fixed = FIXED_OPTIONS.into_iter().chain((!room.has_password).then_some(("password", "")));
    Value::list(own.chain(flags).chain(fixed.map(|(option, value)| record![option, value])))
}
