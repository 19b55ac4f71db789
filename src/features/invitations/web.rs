//! The web pages of invitations (module `page`): shows them, and creates accounts
//! from their forms.

use axum::body::Body;
use axum::http::header::USER_AGENT;
use axum::http::{Method, Request, Response, StatusCode};
use jabiru_router::extension::RouterHandle;
use jabiru_util::warn;
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::Domain;
use zeroize::Zeroizing;

use crate::feature::ClientContext;
use crate::invitations::InvitationLookup;
use crate::invitations::Invites;
use crate::invitations::apps::System;
use crate::invitations::invitation::{Invitation, InvitationToken};
use crate::invitations::page::{self, Visitor};
use crate::invitations::registration::RegisterError;
use crate::register::request::{NewAccountRequest, PresentedInvitation};
use crate::web_page::{self, error_page, sentence};

/// The HTTP status and the page of an answer.
type InvitationPageResponse = (StatusCode, String);

/// The fields of the registration form.
#[derive(Default)]
struct InvitationForm {
    username: String,
    password: Zeroizing<String>,
    repeated: Zeroizing<String>,
}

/// Answers a request for the page of an invitation: shows the page, or creates an account from its
/// form.
pub(super) async fn answer(client: ClientContext<'_>, request: Request<Body>) -> Response<Body> {
    let invites = Invites::of(client.router.modules());
    let agent = request.headers().get(USER_AGENT).and_then(|agent| agent.to_str().ok());
    let system = agent.and_then(System::of);
    let token = request.uri().path().strip_prefix(page::PATH).and_then(InvitationToken::parse);
    let (status, page) = match *request.method() {
        Method::GET | Method::HEAD => show(invites, token.as_ref(), system),
        Method::POST => match (find_invitation(invites, token.as_ref()), token) {
            (Ok((invitation, _)), Some(token)) => {
                register(invites, client, request, (&invitation, &token), system).await
            }
            (Err(response), _) => response,
            (Ok(_), None) => unknown_page(),
        },
        _ => (StatusCode::METHOD_NOT_ALLOWED, error_page("This does not work", "")),
    };
    web_page::response((status, page))
}

fn show(
    invites: &Invites,
    token: Option<&InvitationToken>,
    system: Option<System>,
) -> InvitationPageResponse {
    match (find_invitation(invites, token), token) {
        (Ok((invitation, true)), Some(token)) => {
            let visitor = Visitor { system, ..Visitor::default() };
            (StatusCode::OK, invites.invitation_page(&invitation, token, visitor))
        }
        (Ok((_, false)), _) => used_page(),
        (Err(response), _) => response,
        (Ok(_), None) => unknown_page(),
    }
}

/// Returns the invitation for `token`, and whether it can still be used. If the invitation is
/// unknown, has expired or cannot be read, the error is the page to show.
///
/// A used invitation is not an error: if a browser submits the same form twice, the second
/// submission should get the success page too.
fn find_invitation(
    invites: &Invites,
    token: Option<&InvitationToken>,
) -> Result<(Invitation, bool), InvitationPageResponse> {
    let Some(token) = token else { return Err(unknown_page()) };
    match invites.find(token) {
        Ok(InvitationLookup::Open(invitation)) => Ok((invitation, true)),
        Ok(InvitationLookup::Used(invitation)) => Ok((invitation, false)),
        Ok(InvitationLookup::Expired) => Err((
            StatusCode::GONE,
            error_page(
                "This invitation has expired",
                "Ask the person who has sent it for a new one.",
            ),
        )),
        Ok(InvitationLookup::Unknown) => Err(unknown_page()),
        Err(error) => {
            warn!(%error, "cannot read an invitation");
            let text = "The server has a problem. Try again in a few minutes.";
            Err((StatusCode::SERVICE_UNAVAILABLE, error_page("Not now", text)))
        }
    }
}

fn unknown_page() -> InvitationPageResponse {
    let text = "Is the link complete? If it is, the invitation was withdrawn, or expired long ago.";
    (StatusCode::NOT_FOUND, error_page("There is no such invitation", text))
}

fn used_page() -> InvitationPageResponse {
    let text = "If it was you, log in with your app. If not, ask the person who has sent it for a \
                new one.";
    (StatusCode::GONE, error_page("This invitation was used", text))
}

async fn register(
    invites: &Invites,
    client: ClientContext<'_>,
    request: Request<Body>,
    (invitation, token): (&Invitation, &InvitationToken),
    system: Option<System>,
) -> InvitationPageResponse {
    let body = match web_page::read_form(request, "invitation").await {
        Ok(body) => body,
        Err(refusal) => return refusal,
    };
    let form = InvitationForm::read(&body);
    let result = match read_registration(invites, &form, invitation, token) {
        Ok(account_request) => {
            let result = invites.register_client(client, &account_request).await;
            result.map(|_| account_request.account).map_err(|error| match error {
                RegisterError::Invitation => None,
                error => Some(error.to_string()),
            })
        }
        Err(reason) => Err(Some(reason)),
    };
    match result {
        Ok(account) => (StatusCode::OK, page::created_page(account.as_str(), system)),
        Err(None) => used_page(),
        Err(Some(reason)) => {
            let error = sentence(&reason);
            let visitor = Visitor { system, username: &form.username, error: &error };
            let page = invites.invitation_page(invitation, token, visitor);
            (StatusCode::UNPROCESSABLE_ENTITY, page)
        }
    }
}

/// Builds the request for a new account from the submitted form. Returns an error text if the two
/// passwords differ, or if the username or the password is not allowed.
fn read_registration(
    invites: &Invites,
    form: &InvitationForm,
    invitation: &Invitation,
    token: &InvitationToken,
) -> Result<NewAccountRequest, String> {
    if form.password != form.repeated {
        return Err("the passwords differ".into());
    }
    let rules = &invites.policy(&invitation.domain).rules;
    let error_text = |error: StanzaError| error.text.unwrap_or("this is not possible").to_owned();
    let domain = Domain::parse(&invitation.domain).map_err(|error| error.to_string())?;
    let account = rules.account(&form.username, &domain).map_err(error_text)?;
    rules.check_password(&account, &form.password).map_err(error_text)?;
    let invitation = Some(PresentedInvitation::new(token.as_str()));
    Ok(NewAccountRequest { account, password: form.password.clone(), invitation })
}

impl InvitationForm {
    fn read(body: &[u8]) -> Self {
        let mut form = Self::default();
        for (name, value) in form_urlencoded::parse(body) {
            match &*name {
                page::USERNAME => form.username = value.trim().to_owned(),
                page::PASSWORD => form.password = Zeroizing::new(value.into_owned()),
                page::REPEATED => form.repeated = Zeroizing::new(value.into_owned()),
                _ => {}
            }
        }
        form
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_form_is_parsed() {
        let form =
            InvitationForm::read(b"username=+J%C3%BCrgen+&password=a+b%26c&repeated=x&other=1");
        assert_eq!((form.username.as_str(), form.password.as_str()), ("J\u{fc}rgen", "a b&c"));
        assert_eq!(form.repeated.as_str(), "x");
        assert_eq!(InvitationForm::read(b"&&=%").username, "");
    }
}
