//! In-band registration (XEP-0077), with or without an invitation (XEP-0445): parses the requests,
//! builds the forms, and checks usernames and passwords. No I/O.

use std::fmt;

use bytes::Bytes;
use jabiru_sasl::credentials::PASSWORD_BYTES_MAX;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{Field, FieldType, Form, unchecked_fields};
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Domain};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, DATA, REGISTER};
use jabiru_xmpp::stanza::Stanza;
use zeroize::Zeroizing;

/// Text of the error for a username that only operators may assign.
pub const USERNAME_RESERVED: &str = "this username is reserved";

/// Text of the error if a required invitation is missing.
pub const INVITATION_NEEDED: &str = "an invitation is needed to register here";

/// Whether registration needs or accepts invitations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum InvitationRequirement {
    /// Invitations are not supported.
    #[default]
    Off,
    /// Clients may register without an invitation. An invitation is still useful: it can grant a
    /// particular username, or spare the client an administrator's approval.
    Optional,
    /// Clients cannot register without an invitation.
    Required,
}

/// An invitation that a client has presented.
#[derive(Clone, PartialEq, Eq)]
pub struct PresentedInvitation {
    /// The invitation's token.
    pub token: Zeroizing<String>,
    /// The username that the invitation is for. Empty if the invitation allows any username, or has
    /// not been checked yet.
    pub username: String,
    /// Whether the server has already checked the invitation and found it valid. The client can
    /// then register even if the invitation expires while the person fills in the form.
    pub is_checked: bool,
}

/// Rules for names and passwords of new accounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationRules {
    /// Usernames that only operators may assign, in normalised form.
    pub reserved: Vec<String>,
    /// Minimum length of a password in characters.
    pub password_characters_min: usize,
}

/// A request in the namespace of registration (XEP-0077).
#[derive(PartialEq, Eq)]
pub enum RegisterQuery {
    /// Request for the registration form.
    Fields,
    /// Request to delete the account.
    Remove,
    /// Request for an account, or for a new password.
    Set {
        /// The name as the client sent it.
        username: String,
        /// The password.
        password: Zeroizing<String>,
        /// The invitation token, if the user has typed one into the registration form.
        invitation: Option<Zeroizing<String>>,
    },
}

/// An account to be created.
pub struct NewAccountRequest {
    /// The account's address.
    pub account: BareJid,
    /// The password, already checked against the [`RegistrationRules`]. It may still contain
    /// characters that SCRAM forbids. Those are detected later, when the SCRAM keys are derived.
    pub password: Zeroizing<String>,
    /// The invitation that the client presented. `None` only if the server requires no invitation
    /// and the username is not reserved.
    pub invitation: Option<PresentedInvitation>,
}

impl PresentedInvitation {
    /// An invitation that was not checked yet.
    pub fn new(token: impl Into<String>) -> Self {
        let token = Zeroizing::new(token.into());
        Self { token, username: String::new(), is_checked: false }
    }
}

impl RegisterQuery {
    /// Parses a request in the registration namespace.
    ///
    /// # Errors
    /// The stanza error to send to the client:
    /// - `bad-request` if the payload is not a registration `<query/>`.
    /// - `bad-request` if the query has `<remove/>` together with other children.
    /// - `not-acceptable` if the username or the password is missing.
    pub fn read(request: &Stanza) -> Result<Self, StanzaError> {
        let query = Element::parse(&request.payload, CLIENT).ok();
        let query = query.filter(|query| query.is("query", REGISTER));
        let query = query.ok_or(StanzaCondition::BadRequest)?;
        if request.kind == Kind::Iq(IqType::Get) {
            return Ok(Self::Fields);
        }
        if query.find("remove", REGISTER).is_some() {
            // `<remove/>` must be the only child (§3.2)
            return match query.elements().count() {
                1 => Ok(Self::Remove),
                _ => Err(StanzaCondition::BadRequest.into()),
            };
        }
        let form = query.find("x", DATA);
        let field = |name| {
            let plain = query.find(name, REGISTER).map(Element::own_text);
            plain.or_else(|| submitted_value(form?, name))
        };
        match (field("username"), field("password").map(Zeroizing::new)) {
            (Some(username), Some(password)) => {
                let token = form.and_then(|form| submitted_value(form, INVITATION_FIELD));
                let invitation = token.map(Zeroizing::new).filter(|token| !token.trim().is_empty());
                Ok(Self::Set { username, password, invitation })
            }
            _ => Err(StanzaError::from(StanzaCondition::NotAcceptable)
                .with_text("a username and a password are required")),
        }
    }
}

impl RegistrationRules {
    /// The address of the account with this username.
    ///
    /// # Errors
    /// `not-acceptable` if the name is invalid.
    pub fn account(&self, username: &str, domain: &Domain) -> Result<BareJid, StanzaError> {
        BareJid::of_account(username, domain)
            .map_err(|_| not_acceptable("this cannot be a username"))
    }

    /// Whether only operators may assign this username.
    pub fn is_reserved(&self, account: &BareJid) -> bool {
        let name = account.local().unwrap_or_default();
        self.reserved.iter().any(|reserved| reserved.as_str() == name)
    }

    /// Checks a password against the rules.
    ///
    /// # Errors
    /// `not-acceptable` if the password is too short, too long, or the same as the username.
    pub fn check_password(&self, account: &BareJid, password: &str) -> Result<(), StanzaError> {
        let refuse = |text| Err(not_acceptable(text));
        if password.len() > PASSWORD_BYTES_MAX {
            return refuse("the password is too long");
        }
        // an empty password is refused whatever the minimum is
        if password.chars().count() < self.password_characters_min.max(1) {
            return refuse("the password is too short");
        }
        if account.local().is_some_and(|name| name == password.to_lowercase()) {
            return refuse("the password is the username");
        }
        Ok(())
    }
}

/// Instructions in the registration form.
const INSTRUCTIONS: &str = "Choose a username and a password.";

/// Name of the form field for the invitation's token. Clients without support for XEP-0445 show
/// this field to the person.
const INVITATION_FIELD: &str = "invitation";

/// Builds the registration form for a client that has already logged in (XEP-0077 §3.1.1).
/// `username` is the local part of the client's JID. With `None`, the username field stays empty.
pub fn registered_fields(username: Option<&str>) -> Bytes {
    query_element(Element::new("registered", REGISTER), username, false)
}

/// Builds the payload that lists the fields required for a new account. If `invitation` is for a
/// particular username, that name is filled in.
pub fn new_account_fields(
    invitation: Option<&PresentedInvitation>,
    invitations: InvitationRequirement,
) -> Bytes {
    let wants_invitation = invitation.is_none() && invitations == InvitationRequirement::Required;
    let username =
        invitation.map(|invitation| invitation.username.as_str()).filter(|name| !name.is_empty());
    let first = Element::new("instructions", REGISTER).text(INSTRUCTIONS);
    query_element(first, username, wants_invitation)
}

/// Builds the `<query/>` element that answers a request for the registration form. Its first child
/// is `first`, which is either the instructions or `<registered/>`. The required fields follow,
/// both as plain elements and as a data form (XEP-0077 §4), because some clients support only one
/// of the two formats.
fn query_element(first: Element, username: Option<&str>, wants_invitation: bool) -> Bytes {
    let field = |name| Element::new(name, REGISTER);
    Element::new("query", REGISTER)
        .child(first)
        .child(username.into_iter().fold(field("username"), Element::text))
        .child(field("password"))
        .child(registration_form(username, wants_invitation))
        .to_bytes(CLIENT)
}

/// Builds the data form with the required fields. If `username` is given, it is filled in. If
/// `wants_invitation` is true, the form also has a field for an invitation.
fn registration_form(username: Option<&str>, wants_invitation: bool) -> Element {
    let field = |var, kind, label| Field::new(var, kind).label(label).required();
    let invitation = || field(INVITATION_FIELD, FieldType::TextSingle, "Invitation code");
    Form::request()
        .instructions(INSTRUCTIONS)
        .form_type(REGISTER)
        .field(field("username", FieldType::TextSingle, "Username").values(username))
        .field(field("password", FieldType::TextPrivate, "Password"))
        .fields(wants_invitation.then(invitation))
        .into()
}

/// The value of the field `name` in a data form, or `None` if the client has not submitted one.
fn submitted_value(form: &Element, name: &str) -> Option<String> {
    let is_submitted = form.attribute("type").is_none_or(|kind| kind == "submit");
    unchecked_fields(form).find(|field| is_submitted && field.var() == name)?.lines().next()
}

/// The error if too many accounts were created from the client's IP address.
pub fn too_many_accounts() -> StanzaError {
    StanzaError::from(StanzaCondition::ResourceConstraint)
        .with_type(ErrorType::Wait)
        .with_text("too many accounts were made from your address: try later")
}

/// The error if registration needs an invitation and the client has presented none.
pub fn invitation_needed() -> StanzaError {
    StanzaError::from(StanzaCondition::NotAllowed).with_text(INVITATION_NEEDED)
}

/// The error for a registration whose data is refused.
pub fn not_acceptable(text: &'static str) -> StanzaError {
    StanzaError::from(StanzaCondition::NotAcceptable).with_text(text)
}

impl fmt::Debug for PresentedInvitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PresentedInvitation")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for RegisterQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fields => "Fields",
            Self::Remove => "Remove",
            Self::Set { .. } => "Set",
        })
    }
}

impl fmt::Debug for NewAccountRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewAccountRequest").field("account", &self.account).finish_non_exhaustive()
    }
}
