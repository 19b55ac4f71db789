//! Ad-hoc commands (XEP-0050) that features declare: their forms, and their outcomes as users see
//! them. They call the same functions as the actions.

use std::pin::Pin;

use jabiru_accounts::account_commands::AccountCommandError;
use jabiru_router::archive::MessageArchive;
use jabiru_router::authority::{Act, Caller};
use jabiru_router::extension::Modules;
use jabiru_router::request_identity::is_repeated;
use jabiru_store::change::ChangeError;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::COMMANDS;

use crate::operator::form::{self, DataForm, FormField, FormFieldType, FormValues};
use crate::operator::text::counted;
use crate::operator::{ActionError, ActionResult};

/// The `FORM_TYPE` that XEP-0133 defines. The forms of all administrator commands use it.
pub const ADMIN: &str = "http://jabber.org/protocol/admin";

/// Maximum number of entries in a list that a command returns. Further entries are left out,
/// because the size of a stanza is limited.
pub const LISTED_MAX: usize = 1_000;

/// The field for one account.
pub const ACCOUNT: FormField = FormField::required("accountjid", FormFieldType::Jid, "The account");

/// The field for several accounts: see [`AdHocRequest::for_each_account`].
pub const ACCOUNTS: FormField =
    FormField::required("accountjids", FormFieldType::Jids, "The accounts");

/// The outcome of an ad-hoc command, or why it failed.
pub type AdHocResult = Result<AdHocOutcome, AdHocError>;

/// Carries out an ad-hoc command. After the loss of a node it may run again ([`is_repeated`]), and must
/// then succeed without a second effect.
pub type RunAdHoc = fn(AdHocRequest<'_>) -> Pin<Box<dyn Future<Output = AdHocResult> + Send + '_>>;

/// An ad-hoc command.
#[derive(Debug, Clone)]
pub struct AdHocCommand {
    /// The command's service discovery node.
    pub node: &'static str,
    /// The command's name for users.
    pub name: &'static str,
    /// The form that the user must fill in. A command without a form runs immediately.
    pub form: Option<DataForm>,
    /// Whether a user may use the command.
    pub is_for: fn(&AdHocUser, &Modules) -> bool,
    /// What the command does.
    pub run: RunAdHoc,
}

impl AdHocCommand {
    /// Keeps the command from the administrators of single domains, because it concerns all.
    pub fn for_server_admins(&mut self) -> &mut Self {
        self.is_for =
            |user, modules| modules.permits(Caller::Account(&user.account), Act::ManageServer);
        self
    }

    /// Gives the command a form of the type [`ADMIN`].
    pub fn form(&mut self, title: &'static str, fields: &[FormField]) {
        self.form = Some(DataForm { form_type: ADMIN, title, fields: fields.to_vec() });
    }
}

/// The user who runs a command: either an administrator, or an account of the domain to which the
/// command was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdHocUser {
    /// The user's account.
    pub account: BareJid,
    /// The local domain to which the command was sent.
    pub domain: String,
    /// Whether the account administers that domain, or the whole server.
    pub is_admin: bool,
}

/// One call of an ad-hoc command, by a user who may use it.
#[derive(Debug, Clone, Copy)]
pub struct AdHocRequest<'a> {
    /// The parts of the server.
    pub modules: &'a Modules,
    /// The message archives.
    pub archive: &'a dyn MessageArchive,
    /// The local domain to which the command was sent.
    pub domain: &'a str,
    /// The user.
    pub user: &'a AdHocUser,
    /// The values of the submitted form.
    pub values: &'a FormValues,
}

impl<'a> AdHocRequest<'a> {
    /// The first submitted value of a field; empty if there is none.
    pub fn value(&self, var: &str) -> &'a str {
        form::value_of(self.values, var)
    }

    /// The submitted values of a field.
    pub fn all_values(&self, var: &str) -> &'a [String] {
        form::values_of(self.values, var)
    }

    /// Checks that the user administers an account or a room. A command must call this for each one
    /// that its form names.
    ///
    /// # Errors
    /// [`ActionError::Forbidden`] if it belongs to another domain, or is the account of an
    /// administrator with further domains.
    pub fn reaches(&self, address: &str) -> ActionResult<()> {
        let object = Jid::parse(address).map(|jid| jid.bare());
        let act = object.as_ref().map_or(Act::ManageServer, Act::Control);
        match self.modules.permits(Caller::Account(&self.user.account), act) {
            true => Ok(()),
            false => Err(ActionError::Forbidden(format!("{address}: you do not administer it"))),
        }
    }

    /// Applies `task` to each account in the field [`ACCOUNTS`]. The outcome is a note such as "3
    /// users deleted", followed by the error of each failure. `verb` is `deleted` in this example.
    ///
    /// # Errors
    /// None: the note has them.
    pub async fn for_each_account<T, F: Future<Output = ActionResult<T>>>(
        self,
        verb: &str,
        task: impl Fn(&'a Modules, &'a str) -> F,
    ) -> AdHocResult {
        let (mut done, mut faults) = (0, Vec::new());
        for account in self.all_values(ACCOUNTS.var) {
            if let Err(refusal) = self.reaches(account) {
                faults.push(refusal.to_string());
                continue;
            }
            match task(self.modules, account).await {
                Ok(_) => done += 1,
                Err(fault) => faults.push(fault.to_string()),
            }
        }
        let note_type = match (done, faults.len()) {
            (_, 0) => NoteType::Info,
            (0, _) => NoteType::Error,
            _ => NoteType::Warn,
        };
        faults.insert(0, format!("{} {verb}", counted(done, "user")));
        Ok(AdHocOutcome { note_type, ..AdHocOutcome::note(faults.join("\n")) })
    }
}

/// The result of a removal. If the client may have sent its form before, a missing object is a success.
///
/// # Errors
/// All others of `result`.
pub fn removed<T>(result: ActionResult<T>) -> ActionResult<()> {
    use AccountCommandError::{Change, NoAccount};
    match result {
        Err(
            ActionError::Missing(_)
            | ActionError::Account { reason: NoAccount | Change(ChangeError::Missing), .. },
        ) if is_repeated() => Ok(()),
        result => result.map(drop),
    }
}

/// Why an ad-hoc command failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdHocError {
    /// The request gets this error. Nothing was changed, and the user can correct the form.
    Stanza(StanzaError),
    /// The command ends with this note. It is no stanza error, because the request itself was valid
    /// and some clients do not show errors.
    Note(String),
}

impl From<StanzaError> for AdHocError {
    fn from(error: StanzaError) -> Self {
        Self::Stanza(error)
    }
}

impl From<ActionError> for AdHocError {
    fn from(error: ActionError) -> Self {
        Self::Note(error.to_string())
    }
}

/// The error for a client that has submitted an invalid form.
pub fn bad_payload() -> StanzaError {
    StanzaError::from(StanzaCondition::BadRequest).with_application("bad-payload", COMMANDS)
}

/// Result of an ad-hoc command.
#[derive(Debug, Default)]
pub struct AdHocOutcome {
    /// A form with the data that the command returns. It is `None` if the command returns only a
    /// note.
    pub form: Option<Element>,
    /// Text that the client shows to the user; may be empty.
    pub note: String,
    /// Whether the command succeeded.
    pub note_type: NoteType,
    /// The progress of a command that has done only part of its work, as form values. If the user
    /// chooses to continue, the command runs again with these values. `None` if the command has
    /// finished.
    pub next_values: Option<FormValues>,
}

/// Whether a command succeeded; determines the type of its note (XEP-0050 §4.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NoteType {
    /// The command succeeded completely.
    #[default]
    Info,
    /// The command succeeded in part.
    Warn,
    /// The command failed.
    Error,
}

impl AdHocOutcome {
    /// The outcome of a command that has succeeded, with a text for the user.
    pub fn note(note: impl Into<String>) -> Self {
        Self { note: note.into(), ..Self::default() }
    }

    /// Adds a form of the type [`ADMIN`] with the name, type and values of each field.
    #[must_use]
    pub fn with_fields(self, fields: &[(&str, FormFieldType, Vec<String>)]) -> Self {
        Self { form: Some(form::result(ADMIN, fields)), ..self }
    }

    /// The outcome that lists addresses in the field `var`: the first ones of `count`.
    pub fn list(var: &str, names: Vec<String>, count: usize) -> Self {
        let note = match names.len() {
            shown if shown < count => format!("{shown} of {count}"),
            _ => String::new(),
        };
        Self::note(note).with_fields(&[(var, FormFieldType::Jids, names)])
    }
}

impl NoteType {
    /// Value of the note's `type` attribute.
    pub fn word(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
        }
    }
}
