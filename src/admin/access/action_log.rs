//! The log of actions: one line for each, with its caller, its object and its result.
//!
//! Only the fields in [`OBJECT_FIELDS`] are logged, so a new input cannot bring a password or the
//! text of a message into the log.
//!
//! The targets for `[log] level` are `jabiru::admin::socket` for commands, `jabiru::admin::api` for the
//! HTTP API and the help desk, `jabiru::admin::api::messages` for messages by the API, and
//! `jabiru::admin::ad_hoc_commands` for an administrator's XMPP client.

use std::fmt::Write as _;

use axum::http::Method;
use jabiru_features::operator::ActionError;
use jabiru_features::operator::scope::Scope;
use jabiru_util::info;
use jabiru_xmpp::stanza::Stanza;
use serde_json::Value;

/// The fields of inputs and forms that say on what an action works.
const OBJECT_FIELDS: &str = "account accounts accountjid accountjids user jid contact room service \
    node group member members nick affiliation domain domains host target instance name id ids \
    role scopes file seed from to with username server localuser localhost localserver grouphost";

/// The fields with which an action only reports what it would do.
const DRY_RUN_FIELDS: [&str; 3] = ["is_dry", "is_dry_run", "dry_run"];

/// An object or a result is cut after this many bytes. This is an unmeasured default.
const TEXT_BYTES_MAX: usize = 1_024;

/// The last words in the names of actions that only look something up. All others are logged.
const LOOKUPS: &str = "list show status count check sessions domains components tokens bans blocks \
    blocked reports registrations announcements members occupants of items storage presence roster \
    offline vcard";

/// The result of an action that has succeeded.
pub(crate) const DONE: &str = "done";

/// Who has asked for what.
pub(crate) enum Request {
    /// A command on the control socket, by its name there.
    Command(String),
    /// A request of the HTTP API, with the id of its token and the scope that it needs.
    Api { token: String, method: Method, path: String, scope: Scope },
    /// An ad-hoc command of an administrator.
    AdHoc { jid: String, command: &'static str },
}

impl Request {
    /// Whether the request changes something, sends in the name of an account or reads messages.
    fn is_logged(&self) -> bool {
        match self {
            Self::Command(name) => {
                let last = name.rsplit([' ', '-']).next().unwrap_or_default();
                name.starts_with("message ") || !LOOKUPS.split(' ').any(|word| word == last)
            }
            Self::Api {
                scope:
                    Scope::AccountsExport
                    | Scope::MessagesRead
                    | Scope::PasswordsCheck
                    | Scope::ReportsModerate,
                ..
            } => true,
            Self::Api { method, scope, .. } => !method.is_safe() && !scope.only_reads(),
            Self::AdHoc { .. } => true,
        }
    }
}

/// A running action. Its line is also written if it is dropped unfinished, because a caller who
/// hangs up may have changed something.
pub(crate) struct ActionRecord {
    request: Request,
    object: String,
    result: Option<String>,
}

impl ActionRecord {
    pub(crate) fn new(request: Request) -> Self {
        Self { request, object: String::new(), result: None }
    }

    /// Takes the object from the fields of an input.
    pub(crate) fn note_object(&mut self, input: &Value) {
        for field in OBJECT_FIELDS.split(' ') {
            // without a recipient, this is the position in a list
            if field == "from" && input.get("to").is_none() {
                continue;
            }
            let Some(value) = input.get(field) else { continue };
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            for value in values {
                match value {
                    Value::String(text) => self.note(field, text),
                    nested => self.note_object(nested),
                }
            }
        }
        if DRY_RUN_FIELDS.iter().any(|field| input.get(*field) == Some(&Value::Bool(true))) {
            self.object.insert_str(0, "(dry run)");
        }
        if let Some(text) = input.get("stanza").and_then(Value::as_str)
            && let Ok(stanza) = Stanza::parse_bytes(text.trim().to_owned().into())
        {
            for (field, address) in [("from", &stanza.from), ("to", &stanza.to)] {
                self.note(field, address.as_ref().map_or("", |jid| jid.as_str()));
            }
        }
    }

    fn note(&mut self, field: &str, value: &str) {
        if !value.is_empty() && self.object.len() <= TEXT_BYTES_MAX {
            let _ = write!(self.object, " {field}={value}");
        }
    }

    /// Writes the line. `result` is [`DONE`], a status or the reason of a failure.
    pub(crate) fn finish(mut self, result: impl Into<String>) {
        self.result = Some(result.into());
    }
}

impl Drop for ActionRecord {
    // log filters of operators know the lines by the modules that take the requests
    fn drop(&mut self) {
        if !self.request.is_logged() {
            return;
        }
        let object = shortened(self.object.trim_start());
        let object = Some(&*object).filter(|object| !object.is_empty());
        let result = &*shortened(self.result.as_deref().unwrap_or("interrupted"));
        match &self.request {
            Request::Command(command) => info!(
                target: "jabiru::admin::socket",
                command = command.as_str(), object, result, "command of an operator"
            ),
            Request::Api { token, path, scope: Scope::MessagesSend, .. } => info!(
                target: "jabiru::admin::api::messages",
                %token, %path, object, result, "API request that sends a message"
            ),
            Request::Api {
                token,
                path,
                scope: Scope::AccountsExport | Scope::MessagesRead,
                ..
            } => info!(
                target: "jabiru::admin::api",
                %token, %path, object, result, "API request that reads messages"
            ),
            Request::Api { token, method, path, .. } => info!(
                target: "jabiru::admin::api",
                %token, %method, %path, object, result, "API request that changes data"
            ),
            Request::AdHoc { jid, command } => info!(
                target: "jabiru::admin::ad_hoc_commands",
                %jid, command, object, result, "ad-hoc command of an administrator"
            ),
        }
    }
}

/// The result of an action that has failed. The message about an invalid input may quote it.
pub(crate) fn failure(error: &ActionError) -> String {
    match error {
        ActionError::Argument { name, .. } => format!("failed: invalid {name}"),
        ActionError::Input { .. } => "failed: invalid input".into(),
        error => format!("failed: {error}"),
    }
}

fn shortened(text: &str) -> String {
    let (start, rest) = text.split_at(text.floor_char_boundary(TEXT_BYTES_MAX));
    format!("{start}{}", if rest.is_empty() { "" } else { "..." })
}
