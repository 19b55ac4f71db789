//! The web page of an invitation: HTML without scripts and without resources of other servers. It
//! recommends apps, and contains a link that opens the invitation in an app, a QR code that opens
//! the page on another device, and a form for people who create their account in the browser.

use std::fmt::Write as _;

use qrcodegen::{QrCode, QrCodeEcc};
use time::OffsetDateTime;

use crate::invitations::Invites;
use crate::invitations::apps::{App, System};
use crate::invitations::invitation::{Invitation, InvitationToken, LinkPurpose};
use crate::web_page::{escape_html, html_page};

/// URL path of the invitation pages; the token follows.
pub const PATH: &str = "/invite/";

/// Name of the form field for the username.
pub const USERNAME: &str = "username";

/// Name of the form field for the password.
pub const PASSWORD: &str = "password";

/// Name of the form field in which the password is repeated.
pub const REPEATED: &str = "repeated";

/// Width of the empty border around a QR code, measured in modules (the code's small squares,
/// ISO/IEC 18004).
const QR_BORDER: i32 = 4;

/// What the server knows about the visitor of an invitation's page.
#[derive(Debug, Clone, Copy, Default)]
pub struct Visitor<'a> {
    /// The operating system of the visitor's browser; `None`: unknown.
    pub system: Option<System>,
    /// The username that the visitor has entered in the form; empty before the first attempt.
    pub username: &'a str,
    /// Why the account could not be created; empty before the first attempt.
    pub error: &'a str,
}

/// The page that is shown after a visitor has created an account in the browser.
pub fn created_page(account: &str, system: Option<System>) -> String {
    let account = escape_html(account);
    let title = "Your account is ready";
    let content = format!(
        "<h1>{title}</h1>\
         <p>Your address is <strong>{account}</strong>. People use it to write to you.</p>\
         {}\
         <section><h2>2. Log in</h2>\
         <p>Open the app and log in with your address and the password that you have just \
         chosen.</p></section>",
        apps_section(system)
    );
    html_page(title, &content)
}

impl Invites {
    /// Renders the page for a valid invitation.
    pub fn invitation_page(
        &self,
        invitation: &Invitation,
        token: &InvitationToken,
        visitor: Visitor<'_>,
    ) -> String {
        let domain = escape_html(&invitation.domain);
        let title = match (invitation.inviter.as_str(), invitation.purpose) {
            ("", _) => format!("You are invited to chat on {domain}"),
            (inviter, LinkPurpose::Contact) => {
                format!("{} wants to chat with you", escape_html(inviter))
            }
            (inviter, LinkPurpose::Account) => {
                format!("{} invites you to chat on {domain}", escape_html(inviter))
            }
        };
        let about = "Messages, calls and files over XMPP, an open network: each person chooses an \
                     app and a server.";
        let mut content = format!(
            "<h1>{title}</h1><p class=\"soft\">{about}</p>{}",
            apps_section(visitor.system)
        );
        let has_app = visitor.system.is_none_or(System::takes_invitations);
        if has_app || !invitation.allows_registration {
            content += &app_link_section(invitation, token);
        }
        if invitation.allows_registration {
            let form = self.form(invitation, token, visitor);
            content += &match has_app {
                false => format!("<section><h2>2. Create your account</h2>{form}</section>"),
                true => format!(
                    "<section><details{}><summary>The app asks for an address and a password?\
                     </summary>{form}</details></section>",
                    if visitor.error.is_empty() { "" } else { " open" }
                ),
            };
        }
        if let Some(address) = self.page_url(invitation, token)
            && let Some(code) = qr_code(&address)
        {
            content += &format!(
                "<section><h2>On another device?</h2>{code}\
                 <p>Scan this code with its camera.</p></section>"
            );
        }
        let end = OffsetDateTime::from(invitation.expiry_time()).date();
        let once = if invitation.is_reusable { "" } else { "once, " };
        content += &format!(
            "<p class=\"soft\">The invitation can be used {once}until {} {} {}.</p>",
            end.day(),
            end.month(),
            end.year()
        );
        html_page(&title, &content)
    }

    /// The form with which the visitor creates an account.
    fn form(
        &self,
        invitation: &Invitation,
        token: &InvitationToken,
        visitor: Visitor<'_>,
    ) -> String {
        let error = match visitor.error {
            "" => String::new(),
            error => format!("<p class=\"wrong\" role=\"alert\">{}</p>", escape_html(error)),
        };
        let username = match invitation.username.as_str() {
            "" => format!("value=\"{}\"", escape_html(visitor.username)),
            fixed => format!("value=\"{}\" readonly", escape_html(fixed)),
        };
        let shortest = self.policy(&invitation.domain).rules.password_characters_min;
        let password = "type=\"password\" autocomplete=\"new-password\" required";
        format!(
            "<p>Create your account here, then log in with the app.</p>{error}\
             <form method=\"post\">\
             <label>Username <input name=\"{USERNAME}\" {username} autocomplete=\"username\" \
             autocapitalize=\"none\" spellcheck=\"false\" required></label>\
             <label>Password (at least {shortest} characters) \
             <input name=\"{PASSWORD}\" {password} minlength=\"{shortest}\"></label>\
             <label>The same password again <input name=\"{REPEATED}\" {password}></label>\
             <button>Create my account</button></form>\
             <p class=\"soft\">Some apps can create it themselves: <a href=\"{}\">open the \
             invitation</a>, or enter the server <code>{}</code> and the invitation code \
             <code>{}</code>.</p>",
            escape_html(&invitation.uri(token)),
            escape_html(&invitation.domain),
            token.as_str()
        )
    }
}

/// Page section with the link that opens the invitation in an app.
fn app_link_section(invitation: &Invitation, token: &InvitationToken) -> String {
    let what = if invitation.allows_registration {
        let domain = escape_html(&invitation.domain);
        format!("The app creates your account on {domain} with this invitation.")
    } else {
        "The app adds your new contact. You need an account on any XMPP server.".to_owned()
    };
    let uri = escape_html(&invitation.uri(token));
    format!(
        "<section><h2>2. Open the invitation</h2><p>{what}</p>\
         <a class=\"go\" href=\"{uri}\">Open it in the app</a></section>"
    )
}

/// Page section with all apps, beginning with those for the visitor's system.
fn apps_section(system: Option<System>) -> String {
    let list = |apps: &[App]| {
        let line = |app: &App| {
            format!("<li><a href=\"{}\" rel=\"noreferrer\">{}</a></li>", app.url, app.name)
        };
        format!("<ul>{}</ul>", apps.iter().map(line).collect::<String>())
    };
    let others = System::ALL.into_iter().filter(|other| Some(*other) != system);
    let others = others.map(|other| format!("<p>{}</p>{}", other.name(), list(other.apps())));
    let others: String = others.collect();
    let content = match system {
        Some(system) => format!(
            "<p>For {}, one of these:</p>{}<details><summary>For other systems</summary>{others}\
             </details>",
            system.name(),
            list(system.apps())
        ),
        None => others,
    };
    format!("<section><h2>1. Get an app</h2>{content}</section>")
}

/// A QR code as an image in the page. `None`: the text is too long.
fn qr_code(text: &str) -> Option<String> {
    let code = QrCode::encode_text(text, QrCodeEcc::Medium).ok()?;
    let mut path = String::new();
    for y in 0..code.size() {
        for x in (0..code.size()).filter(|x| code.get_module(*x, y)) {
            let _ = write!(path, "M{x} {y}h1v1h-1z");
        }
    }
    let (start, size) = (-QR_BORDER, code.size() + 2 * QR_BORDER);
    Some(format!(
        "<svg viewBox=\"{start} {start} {size} {size}\" role=\"img\" aria-label=\"QR code\" \
         shape-rendering=\"crispEdges\"><rect x=\"{start}\" y=\"{start}\" width=\"{size}\" \
         height=\"{size}\" fill=\"#fff\"/><path d=\"{path}\" fill=\"#000\"/></svg>"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apps_of_the_own_system_come_first() {
        let page = created_page("juliet@im", Some(System::Windows));
        let position = |text: &str| page.find(text).unwrap_or_else(|| panic!("{text} in {page}"));
        assert!(position("gajim.org") < position("For other systems"));
        assert!(position("For other systems") < position("conversations.im"));
        assert!(position("juliet@im") < position("gajim.org"));
    }
}
