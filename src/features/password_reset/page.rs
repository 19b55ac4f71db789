//! The web page on which a user chooses a new password. Only its form uses the link up, because
//! mail servers and apps fetch the links in messages.

use axum::body::Body;
use axum::http::{Method, Request, Response, StatusCode};
use jabiru_accounts::accounts::HashError;
use jabiru_router::extension::Modules;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;
use zeroize::Zeroizing;

use crate::feature::ClientContext;
use crate::password_reset::link::{LinkProof, PATH, ResetToken};
use crate::password_reset::redemption::{Redemption, redeem};
use crate::register::config::Config as RegisterConfig;
use crate::web_page::{self, WebPage, error_page, escape_html, html_page, sentence};

pub(super) async fn answer(client: ClientContext<'_>, request: Request<Body>) -> Response<Body> {
    let page = page_for(&client.router.modules, request).await;
    web_page::response(page.unwrap_or_else(|refusal| refusal))
}

async fn page_for(modules: &Modules, request: Request<Body>) -> Result<WebPage, WebPage> {
    if !matches!(*request.method(), Method::GET | Method::HEAD | Method::POST) {
        return Err((StatusCode::METHOD_NOT_ALLOWED, error_page("This does not work", "")));
    }
    let token = request.uri().path().strip_prefix(PATH).and_then(ResetToken::parse);
    let proof = token.ok_or_else(invalid_page)?.proof();
    let is_valid = proof.is_valid(modules).await.map_err(|error| {
        warn!(%error, "cannot read a link that resets a password");
        unavailable_page()
    })?;
    match (is_valid, request.method() == Method::POST) {
        (false, _) => Err(invalid_page()),
        (true, false) => Ok((StatusCode::OK, form_page(modules, &proof.account, ""))),
        (true, true) => submit(modules, proof, &web_page::read_form(request, "link").await?).await,
    }
}

async fn submit(modules: &Modules, proof: LinkProof, form: &[u8]) -> Result<WebPage, WebPage> {
    let account = proof.account.clone();
    let field = |wanted: &str| {
        let value = form_urlencoded::parse(form).find(|(name, _)| name == wanted);
        Zeroizing::new(value.map(|(_, value)| value.into_owned()).unwrap_or_default())
    };
    let again = |why: &str| (StatusCode::UNPROCESSABLE_ENTITY, form_page(modules, &account, why));
    let password = field("password");
    if password != field("repeated") {
        return Err(again("the passwords differ"));
    }
    let rules = modules.settings::<RegisterConfig>(account.domain()).rules();
    let checked = rules.check_password(&account, &password);
    checked.map_err(|error| again(error.text.unwrap_or("this password is not allowed")))?;
    let credentials = modules.accounts.hash(&password).await.map_err(|error| match error {
        HashError::Password(reason) => again(reason.text()),
        HashError::Random => unavailable_page(),
    })?;
    match redeem(modules, proof, credentials).await {
        Redemption::Done => Ok((StatusCode::OK, done_page(&account))),
        Redemption::Refused => Err(invalid_page()),
        Redemption::Unable => Err(unavailable_page()),
    }
}

fn form_page(modules: &Modules, account: &BareJid, error: &str) -> String {
    let shortest = modules.settings::<RegisterConfig>(account.domain()).password_characters_min;
    let account = escape_html(account.as_str());
    let error = match error {
        "" => String::new(),
        error => format!("<p class=\"wrong\" role=\"alert\">{}</p>", escape_html(&sentence(error))),
    };
    let (title, password) =
        ("Choose a new password", "type=\"password\" autocomplete=\"new-password\" required");
    let content = format!(
        "<h1>{title}</h1><section>{error}<form method=\"post\">\
         <label>Account <input value=\"{account}\" autocomplete=\"username\" readonly></label>\
         <label>New password (at least {shortest} characters) \
         <input name=\"password\" {password} minlength=\"{shortest}\" autofocus></label>\
         <label>The same password again <input name=\"repeated\" {password}></label>\
         <button>Set my password</button></form></section>\
         <p class=\"soft\">This link works once. All your apps will be logged out.</p>"
    );
    html_page(title, &content)
}

fn done_page(account: &BareJid) -> String {
    let (title, account) = ("Your password is set", escape_html(account.as_str()));
    let text = format!("Log in to <strong>{account}</strong> with it, in each of your apps.");
    html_page(title, &format!("<h1>{title}</h1><p>{text}</p>"))
}

/// The page does not say why, so that a made-up link tells nothing about an account.
fn invalid_page() -> WebPage {
    let text = "It was used, has expired, or is not complete. If you have just set a password with \
                it, log in with that one. If not, ask for a new link.";
    (StatusCode::GONE, error_page("This link does not work", text))
}

fn unavailable_page() -> WebPage {
    let text = "The server has a problem. Try again in a few minutes.";
    (StatusCode::SERVICE_UNAVAILABLE, error_page("Not now", text))
}
