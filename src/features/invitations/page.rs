//! The web page of an invitation: HTML without scripts and without resources of other servers. It
//! recommends apps, and contains a link that opens the invitation in an app, a QR code that opens
//! the page on another device, and a form for people who create their account in the browser.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru_sasl::hash::HashFunction;
use qrcodegen::{QrCode, QrCodeEcc};
use time::OffsetDateTime;

use crate::invitations::Invites;
use crate::invitations::apps::{App, System};
use crate::invitations::invitation::{Invitation, InvitationToken, LinkPurpose};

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

/// Style sheet of the pages. All text has a contrast of at least 4.5:1 to its background, in light
/// and in dark mode.
const STYLE: &str = "\
:root{color-scheme:light dark;--ink:#1c2128;--soft:#57606a;--paper:#f4f5f7;--card:#fff;--line:#d0d7de;\
--accent:#1a5fb4;--on-accent:#fff;--wrong:#b3261e}\
@media(prefers-color-scheme:dark){:root{--ink:#e8eaed;--soft:#a8b0ba;--paper:#15181c;--card:#1f2329;\
--line:#3a414a;--accent:#8ab8f5;--on-accent:#10233c;--wrong:#f2b8b5}}\
*{box-sizing:border-box}\
body{margin:0;background:var(--paper);color:var(--ink);font:1.0625rem/1.5 system-ui,sans-serif}\
main{max-width:36rem;margin:0 auto;padding:1.5rem 1rem 3rem}\
h1{font-size:1.625rem;line-height:1.25;margin:0 0 .5rem;overflow-wrap:anywhere}\
h2{font-size:1.125rem;margin:0 0 .5rem}\
p{margin:0 0 .75rem}\
section{background:var(--card);border:1px solid var(--line);border-radius:.75rem;padding:1rem;margin:1rem 0}\
section>:last-child{margin-bottom:0}\
a{color:var(--accent)}\
ul{margin:0 0 .75rem;padding-left:1.25rem}\
li{padding:.25rem 0}\
.soft{color:var(--soft);font-size:.9375rem}\
.wrong{color:var(--wrong);font-weight:600}\
.go,button{display:block;width:100%;padding:.75rem 1rem;border:0;border-radius:.5rem;\
background:var(--accent);color:var(--on-accent);font:inherit;font-weight:600;text-align:center;\
text-decoration:none;cursor:pointer;margin:0 0 .75rem}\
:focus-visible{outline:3px solid var(--accent);outline-offset:2px}\
summary{cursor:pointer;padding:.25rem 0}\
label{display:block;margin:0 0 .75rem}\
input{display:block;width:100%;padding:.625rem;border:1px solid var(--soft);border-radius:.5rem;\
background:var(--paper);color:var(--ink);font:inherit}\
code{overflow-wrap:anywhere;user-select:all}\
svg{display:block;width:100%;max-width:13rem;margin:0 auto .75rem;border-radius:.5rem}";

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

/// The value of the `Content-Security-Policy` header. The policy allows only the style sheet
/// `STYLE`, and lets forms be submitted only to this server.
pub fn content_security_policy() -> String {
    let hash = STANDARD.encode(HashFunction::Sha256.digest(STYLE.as_bytes()));
    format!(
        "default-src 'none'; style-src 'sha256-{hash}'; form-action 'self'; base-uri 'none'; \
         frame-ancestors 'none'"
    )
}

/// Renders an error page, for example for an unusable invitation: a heading and an explanation.
pub fn error_page(title: &str, text: &str) -> String {
    let title = escape_html(title);
    html_page(&title, &format!("<h1>{title}</h1><p>{}</p>", escape_html(text)))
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
        let shortest = self.policy().rules.password_characters_min;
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

/// A whole page. `title` and `content` are HTML.
fn html_page(title: &str, content: &str) -> String {
    format!(
        "<!DOCTYPE html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <meta name=\"robots\" content=\"noindex\">\
         <title>{title}</title><style>{STYLE}</style></head><body><main>{content}</main></body>\
         </html>"
    )
}

/// Escapes a text for HTML content and attributes.
fn escape_html(text: &str) -> String {
    let mut out = Vec::with_capacity(text.len());
    jabiru_xml::escape::escape_attribute(text, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn html_is_escaped() {
        assert_eq!(escape_html("<a b='c\" & d>"), "&lt;a b=&apos;c&quot; &amp; d&gt;");
        let page = error_page("<script>", "\"");
        assert!(!page.contains("<script") && page.contains("<title>&lt;script&gt;"), "{page}");
    }

    #[test]
    fn the_style_sheet_is_the_one_that_the_policy_allows() {
        let page = error_page("a", "b");
        let style = page.split("<style>").nth(1).and_then(|rest| rest.split("</style>").next());
        let hash =
            STANDARD.encode(HashFunction::Sha256.digest(style.expect("a style sheet").as_bytes()));
        assert!(content_security_policy().contains(&format!("style-src 'sha256-{hash}'")));
        assert!(!page.contains(" style="), "the policy allows no other style");
    }

    #[test]
    fn apps_of_the_own_system_come_first() {
        let page = created_page("juliet@im", Some(System::Windows));
        let position = |text: &str| page.find(text).unwrap_or_else(|| panic!("{text} in {page}"));
        assert!(position("gajim.org") < position("For other systems"));
        assert!(position("For other systems") < position("conversations.im"));
        assert!(position("juliet@im") < position("gajim.org"));
    }
}
