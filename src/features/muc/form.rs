//! The data forms of a room (XEP-0004): configuration, service discovery and voice requests.

use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{SubmittedForm, invalid_form};
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::namespaces::DATA;

use crate::muc::limits::SETTING_LIMIT;
use crate::muc::settings::{RoomSettings, Whois};

/// The `FORM_TYPE` of a voice request.
pub(super) const VOICE_REQUEST: &str = "http://jabber.org/protocol/muc#request";
const CONFIGURATION: &str = "http://jabber.org/protocol/muc#roomconfig";
const INFO: &str = "http://jabber.org/protocol/muc#roominfo";

/// The fields of the configuration form, as `(name, type, label)`. The names omit the prefix
/// `muc#roomconfig_`.
const LABELS: [(&str, &str, &str); 12] = [
    ("roomname", "text-single", "Name"),
    ("roomdesc", "text-single", "Description"),
    ("persistentroom", "boolean", "The room stays when all have left"),
    ("publicroom", "boolean", "The room is in the list of rooms"),
    ("membersonly", "boolean", "Only members may enter"),
    ("moderatedroom", "boolean", "Only those with voice may speak"),
    ("passwordprotectedroom", "boolean", "A password is needed to enter"),
    ("roomsecret", "text-private", "The password"),
    ("whois", "list-single", "Who sees real addresses"),
    ("allowinvites", "boolean", "Members may invite others"),
    ("changesubject", "boolean", "All with voice may change the subject"),
    ("maxusers", "list-single", "Maximum number of people"),
];

/// Choices that the configuration form offers for the maximum number of occupants. The room's
/// current limit and the service's limit are offered too.
const OCCUPANT_LIMITS: [u32; 6] = [10, 20, 50, 100, 200, 500];

fn field(var: &str, kind: &str, label: &str, value: &str) -> Element {
    let field = Element::new("field", DATA).attr("var", var).attr("type", kind);
    let field = if label.is_empty() { field } else { field.attr("label", label) };
    field.child(Element::new("value", DATA).text(value))
}

fn form(kind: &str, form_type: &str) -> Element {
    let form = Element::new("x", DATA).attr("type", kind);
    form.child(field("FORM_TYPE", "hidden", "", form_type))
}

fn option(field: Element, label: &str, value: &str) -> Element {
    let value = Element::new("value", DATA).text(value);
    field.child(Element::new("option", DATA).attr("label", label).child(value))
}

fn bit(value: bool) -> &'static str {
    if value { "1" } else { "0" }
}

/// The form field that turns the archive on and off. Clients know this name from Prosody; no XEP
/// defines it.
const ARCHIVE: &str = "muc#roomconfig_enablearchiving";

/// Builds the configuration form, filled in with the current settings. `service_max` is the
/// service's limit for the number of occupants in a room. `is_archived` is the value of the field
/// that turns the archive on or off. If it is `None`, that field is omitted.
pub(super) fn configuration_form(
    settings: &RoomSettings,
    service_max: u32,
    is_archived: Option<bool>,
) -> Element {
    let occupants_max = if settings.occupants_max == 0 {
        service_max
    } else {
        settings.occupants_max.min(service_max)
    };
    let occupants_max = occupants_max.to_string();
    let title = Element::new("title", DATA).text("Configuration of the room");
    let form = form("form", CONFIGURATION).child(title);
    let form = LABELS.into_iter().fold(form, |form, (name, kind, label)| {
        let value: &str = match name {
            "roomname" => &settings.name,
            "roomdesc" => &settings.description,
            "persistentroom" => bit(settings.is_persistent),
            "publicroom" => bit(settings.is_public),
            "membersonly" => bit(settings.is_members_only),
            "moderatedroom" => bit(settings.is_moderated),
            "passwordprotectedroom" => bit(!settings.password.is_empty()),
            "roomsecret" => &settings.password,
            "whois" if settings.whois == Whois::Anyone => "anyone",
            "whois" => "moderators",
            "allowinvites" => bit(settings.members_invite),
            "changesubject" => bit(settings.anyone_changes_subject),
            _ => &occupants_max,
        };
        let field = field(&format!("muc#roomconfig_{name}"), kind, label, value);
        form.child(match name {
            "whois" => option(option(field, "Moderators", "moderators"), "Everybody", "anyone"),
            "maxusers" => {
                let mut limits: Vec<u32> =
                    OCCUPANT_LIMITS.into_iter().filter(|limit| *limit < service_max).collect();
                limits.push(service_max);
                let limits = limits.into_iter().map(|limit| limit.to_string());
                let is_missing = limits.clone().all(|limit| limit != occupants_max);
                let limits = limits.chain(is_missing.then(|| occupants_max.clone()));
                limits.fold(field, |field, limit| option(field, &limit, &limit))
            }
            _ => field,
        })
    });
    let label = "Messages are archived for all who may enter";
    is_archived.into_iter().fold(form, |form, is_archived| {
        form.child(field(ARCHIVE, "boolean", label, bit(is_archived)))
    })
}

/// Whether the submitted form turns the archive on or off; `None`: the form lacks this field.
///
/// # Errors
/// `not-acceptable` if the form or the field is invalid.
pub(super) fn archive_choice(form: &Element) -> Result<Option<bool>, StanzaError> {
    SubmittedForm::read(form)?.boolean(ARCHIVE)
}

/// Parses a submitted configuration form, and returns the new settings. A setting that the form
/// lacks keeps the value that it has in `before`. A text without a value is cleared. Unknown fields
/// are ignored (XEP-0004 §3.2): clients send the names that several servers have for a setting.
///
/// # Errors
/// `not-acceptable` if a field is repeated, or its value is invalid or too long; the error's text
/// tells which.
pub(super) fn parse_configuration(
    before: &RoomSettings,
    form: &Element,
) -> Result<RoomSettings, StanzaError> {
    let form = SubmittedForm::read(form)?;
    let value = |name: &str| form.text(&format!("muc#roomconfig_{name}"));
    let boolean = |name: &str| form.boolean(&format!("muc#roomconfig_{name}"));
    let text = |name: &str, before: &str| -> Result<Box<str>, StanzaError> {
        let text = value(name)?.unwrap_or_else(|| before.to_owned());
        SETTING_LIMIT.check(text.len())?;
        Ok(text.into())
    };
    let bit = |name: &str, before: bool| boolean(name).map(|value| value.unwrap_or(before));
    let mut password = text("roomsecret", &before.password)?;
    match boolean("passwordprotectedroom")? {
        Some(true) if password.is_empty() => return Err(invalid_form("the password is missing")),
        Some(false) => password = "".into(),
        _ => {}
    }
    let occupants_max = match value("maxusers")?.as_deref() {
        None => before.occupants_max,
        Some("" | "none") => 0,
        Some(number) => number.parse().map_err(|_| invalid_form("maxusers must be a number"))?,
    };
    Ok(RoomSettings {
        name: text("roomname", &before.name)?,
        description: text("roomdesc", &before.description)?,
        is_persistent: bit("persistentroom", before.is_persistent)?,
        is_public: bit("publicroom", before.is_public)?,
        is_members_only: bit("membersonly", before.is_members_only)?,
        is_moderated: bit("moderatedroom", before.is_moderated)?,
        password,
        whois: match value("whois")?.as_deref() {
            None => before.whois,
            Some("anyone") => Whois::Anyone,
            Some("moderators") => Whois::Moderators,
            Some(_) => return Err(invalid_form("whois must be moderators or anyone")),
        },
        members_invite: bit("allowinvites", before.members_invite)?,
        anyone_changes_subject: bit("changesubject", before.anyone_changes_subject)?,
        occupants_max,
    })
}

/// The room's form for service discovery (XEP-0045 §6.4). `occupants` is the current number of
/// occupants, and `history` is the maximum number of messages in the history. Without `subject`,
/// the form has no such field.
pub(super) fn info_form(
    settings: &RoomSettings,
    subject: Option<&str>,
    occupants: usize,
    history: usize,
) -> Element {
    let count = occupants.to_string();
    let changes = bit(settings.anyone_changes_subject);
    let invites = bit(settings.members_invite || !settings.is_members_only);
    [
        ("muc#roominfo_description", "text-single", &*settings.description),
        ("muc#roomconfig_roomname", "text-single", &*settings.name),
        ("muc#roominfo_subject", "text-single", subject.unwrap_or_default()),
        ("muc#roominfo_subjectmod", "boolean", changes),
        ("muc#roominfo_changesubject", "boolean", changes),
        ("muc#roomconfig_changesubject", "boolean", changes),
        ("muc#roomconfig_allowinvites", "boolean", invites),
        ("muc#roominfo_occupants", "text-single", &count),
        ("muc#maxhistoryfetch", "text-single", &history.to_string()),
    ]
    .into_iter()
    .filter(|(var, ..)| subject.is_some() || *var != "muc#roominfo_subject")
    .fold(form("result", INFO), |form, (var, kind, value)| form.child(field(var, kind, "", value)))
}

/// The form that moderators get when a visitor requests voice (XEP-0045 §8.6). `jid` and `nick` are
/// the visitor's real address and nickname.
pub(super) fn voice_request_form(jid: &str, nick: &str) -> Element {
    let title = Element::new("title", DATA).text("A visitor requests voice");
    form("form", VOICE_REQUEST)
        .child(title)
        .child(field("muc#role", "list-single", "Requested role", "participant"))
        .child(field("muc#jid", "jid-single", "Address", jid))
        .child(field("muc#roomnick", "text-single", "Nickname", nick))
        .child(field("muc#request_allow", "boolean", "Give this person voice?", "false"))
}
