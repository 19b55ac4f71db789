//! Tokens of the HTTP API. A token grants a set of permissions (scopes) until it expires. The
//! hashes of all tokens are stored in rows that are replicated to all nodes, so every node accepts
//! every token.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use data_encoding::HEXLOWER;
use jabiru_features::operator::catalog::Catalog;
use jabiru_features::operator::command::Printed;
use jabiru_features::operator::scope::Scope;
use jabiru_features::operator::text::{format_timestamp, table};
use jabiru_features::operator::{ActionError, ActionResult, NoInput, done};
use jabiru_sasl::hash::HashFunction;
use jabiru_store::change::{ChangeError, Precondition};
use jabiru_store::engine::StoreError;
use jabiru_store::schema::Place;
use jabiru_store::table::GlobalTable;
use jabiru_util::compact::CompactCollect;
use jabiru_util::units::Span;
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::jid::Domain;
use rand::TryRng;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use crate::Admin;

/// The tokens, by their ids.
pub(crate) const API_TOKENS: GlobalTable<str, bytes::Bytes> =
    GlobalTable::global(43, "API tokens").stored_at(Place::settings("API tokens"));

/// Prefix of every token. It lets secret scanners recognise a leaked token.
const PREFIX: &str = "jabiru_";

/// Number of random bytes in a token's id, which is written as hex.
const ID_BYTES: usize = 6;

/// Number of random bytes in a token's secret. Only a hash of the secret is stored. That hash needs
/// no salt and no iterations, because a secret of this length is too long to guess.
const SECRET_BYTES: usize = 32;

/// Maximum number of stored tokens. At this limit, the expired tokens are removed to make room for
/// a new one. If no token has expired, the new one is refused.
///
/// This is an unmeasured default, chosen to be higher than the number of scripts that an operator
/// normally has.
const TOKENS_MAX: usize = 1_000;

/// Maximum length of a token's name in bytes.
const NAME_BYTES_MAX: usize = 255;

/// Maximum lifetime of a token.
const LIFETIME_MAX: Duration = Duration::from_secs(5 * 366 * 86_400);

/// Maximum number of domains to which a token can be limited.
const DOMAINS_MAX: usize = 100;

/// Among the stored scopes of a token, this stands before each domain to which it is limited.
const DOMAIN_PREFIX: &str = "domain=";

/// Stands before each scope of a limited token. A version that cannot limit tokens knows no such
/// scope, and so grants nothing.
const LIMITED_PREFIX: &str = "limited=";

/// The scopes that the help desk page needs. On the monitoring port, a token has no others.
pub(crate) const HELP_DESK_SCOPES: &[Scope] = &[
    Scope::AccountsRead,
    Scope::AccountsWrite,
    Scope::SessionsRead,
    Scope::SessionsWrite,
    Scope::InvitationsRead,
    Scope::InvitationsWrite,
    Scope::RoomsRead,
    Scope::GroupsRead,
    Scope::ReportsRead,
    Scope::ReportsWrite,
    Scope::ReportsModerate,
    Scope::AnnouncementsRead,
    Scope::AnnouncementsWrite,
];

/// A job for which a token gets all the scopes that it needs.
#[derive(Clone, Copy, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum TokenRole {
    /// All that the help desk page does.
    HelpDesk,
}

/// Stored form of a token. New fields are only ever added at the end.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredApiToken {
    /// SHA-256 of the secret.
    secret_hash: Vec<u8>,
    name: String,
    /// Names of the token's scopes. An unknown name, written by a newer version, grants nothing.
    scopes: Vec<String>,
    /// When the token was created, in seconds since 1970.
    created: u64,
    /// When the token expires, in seconds since 1970.
    expires: u64,
}

/// A token in a list, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiTokenInfo {
    /// The token's id, which is needed to remove the token.
    pub id: String,
    /// Name that says what the token is for.
    pub name: String,
    /// Names of the token's scopes.
    pub scopes: Vec<String>,
    /// The domains to which the token is limited; empty if it is not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// When the token was created, as an XEP-0082 timestamp.
    pub made: String,
    /// When the token expires, as an XEP-0082 timestamp.
    pub ends: String,
    /// Whether the token has expired.
    pub has_ended: bool,
}

/// The id and the scopes of a token that has proved valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidApiToken {
    /// The token's id.
    pub id: String,
    /// What the token allows.
    pub scopes: BTreeSet<Scope>,
    /// The domains to which the token is limited; empty if it is not.
    pub domains: Vec<String>,
}

impl fmt::Debug for StoredApiToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredApiToken").field("name", &self.name).finish_non_exhaustive()
    }
}

impl StoredApiToken {
    fn decode(stored: &[u8]) -> Option<Self> {
        postcard::take_from_bytes(stored).ok().map(|(row, _)| row)
    }

    /// The names of the scopes, and the domains to which the token is limited.
    fn grants(&self) -> (Vec<String>, Vec<String>) {
        let behind = |prefix: &str| -> Vec<String> {
            self.scopes
                .iter()
                .filter_map(|word| word.strip_prefix(prefix))
                .map(Into::into)
                .collect()
        };
        match behind(DOMAIN_PREFIX) {
            domains if domains.is_empty() => (self.scopes.clone(), domains),
            domains => (behind(LIMITED_PREFIX), domains),
        }
    }

    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("it has only fields that postcard knows")
    }
}

pub(crate) fn declare(catalog: &mut Catalog) {
    catalog.command_group("api", "Create, list and remove tokens of the HTTP API.");
    catalog.command_group(
        "api token",
        "Create, list and remove tokens. A token is valid on all nodes.",
    );
    catalog
        .action(add)
        .on_socket("token-add")
        .command("api token add", "Create a token and print it. It cannot be shown again.");
    catalog
        .action(list)
        .on_socket("tokens")
        .command("api token list", "List all tokens, without their secrets.");
    catalog
        .action(remove)
        .on_socket("token-remove")
        .command("api token remove", "Remove a token. It stops working at once on all nodes.");
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NewToken {
    /// A name that says what the token is for.
    name: String,
    /// What the token allows; can be given several times.
    #[arg(long = "scope", value_name = "SCOPE", required_unless_present = "role", value_enum)]
    scopes: Vec<Scope>,
    /// Give the token the scopes for this job, in addition to those of --scope.
    #[arg(long, value_enum)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    role: Option<TokenRole>,
    /// Limit the token to the accounts and rooms of this domain; can be given several times.
    #[arg(long = "domain", value_name = "DOMAIN")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    domains: Vec<String>,
    /// How long the token is valid.
    #[arg(long, value_name = "TIME", default_value = "90d")]
    life: Span,
}

/// Creates a token, and returns the string that clients must send with their requests. This string
/// cannot be retrieved later, because only a hash of the token's secret is stored.
async fn add(admin: &Admin, token: NewToken) -> ActionResult {
    let NewToken { name, mut scopes, role, domains, life } = token;
    if let Some(TokenRole::HelpDesk) = role {
        scopes.extend(HELP_DESK_SCOPES);
    }
    let scopes = stored_scopes(admin, scopes, &domains)?;
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(ActionError::argument(
            "name",
            format!("a name has 1 to {NAME_BYTES_MAX} bytes"),
        ));
    }
    let lifetime = life.get();
    if lifetime.as_secs() == 0 || lifetime > LIFETIME_MAX {
        return Err(ActionError::argument(
            "life",
            "the lifetime of a token is 1 second to 5 years",
        ));
    }
    let known = list(admin, NoInput {}).await?.tokens;
    let (expired, valid): (Vec<ApiTokenInfo>, Vec<ApiTokenInfo>) =
        known.into_iter().partition(|token| token.has_ended);
    if valid.len() >= TOKENS_MAX {
        return Err(ActionError::Refused(format!("there are {TOKENS_MAX} tokens: remove one")));
    }
    // expired tokens stay in the list until new tokens need their space
    let is_full = valid.len() + expired.len() >= TOKENS_MAX;
    let mut random = [0; ID_BYTES + SECRET_BYTES];
    let drawn = rand::rngs::SysRng.try_fill_bytes(&mut random);
    drawn.map_err(|error| ActionError::Unable(format!("no random bytes: {error}")))?;
    let (id, secret) = random.split_at(ID_BYTES);
    let id = HEXLOWER.encode(id);
    let secret = URL_SAFE_NO_PAD.encode(secret);
    let created = now_seconds();
    let row = StoredApiToken {
        secret_hash: HashFunction::Sha256.digest(secret.as_bytes()),
        name,
        scopes,
        created,
        expires: created.saturating_add(lifetime.as_secs()),
    };
    let new = API_TOKENS.put(&id, &row.encode().into()).with_precondition(Precondition::Absent);
    let removals = expired.iter().filter(|_| is_full).map(|token| API_TOKENS.remove(&token.id));
    admin.durable.change(removals.chain([new]).collect::<Vec<_>>()).await?;
    done(format!("{PREFIX}{id}_{secret}"))
}

/// The scopes and the domains of a new token, as they are stored.
fn stored_scopes(
    admin: &Admin,
    scopes: Vec<Scope>,
    domains: &[String],
) -> ActionResult<Vec<String>> {
    if domains.len() > DOMAINS_MAX {
        let message = format!("a token has at most {DOMAINS_MAX} domains");
        return Err(ActionError::argument("domain", message));
    }
    let prefix = if domains.is_empty() { "" } else { LIMITED_PREFIX };
    let scopes = scopes.into_iter().collect_set().into_iter();
    let mut words: Vec<String> = scopes.map(|scope| format!("{prefix}{}", scope.word())).collect();
    let is_here = |domain: &Domain| {
        admin.modules.serves(domain.as_str()) || admin.modules.muc_domains.contains(domain.as_str())
    };
    for text in domains {
        let foreign = || ActionError::argument("domain", format!("{text:?} is not served here"));
        let domain = Domain::parse(text).ok().filter(is_here).ok_or_else(foreign)?;
        words.push(format!("{DOMAIN_PREFIX}{domain}"));
    }
    Ok(words)
}

/// All tokens, sorted by id.
#[derive(Serialize, Deserialize)]
struct TokenList {
    tokens: Vec<ApiTokenInfo>,
}

impl Printed for TokenList {
    const TAG: &str = "tokens";

    fn text(&self) -> String {
        let row = |token: ApiTokenInfo| {
            let ends = if token.has_ended { "over".to_owned() } else { token.ends };
            let mut scopes = token.scopes.join(" ");
            if !token.domains.is_empty() {
                scopes += &format!(" (only {})", token.domains.join(", "));
            }
            [token.id, token.name, ends, scopes]
        };
        table(["ID", "NAME", "ENDS", "SCOPES"], self.tokens.iter().cloned().map(row))
    }

    fn json(&self) -> impl Serialize {
        &self.tokens
    }
}

async fn list(admin: &Admin, _: NoInput) -> ActionResult<TokenList> {
    let (rows, now) = (admin.durable.global().all(&API_TOKENS)?, now_seconds());
    let info = |(id, row): (String, bytes::Bytes)| {
        let row = StoredApiToken::decode(&row)?;
        let (scopes, domains) = row.grants();
        Some(ApiTokenInfo {
            id,
            name: row.name,
            scopes,
            domains,
            made: format_timestamp(row.created),
            ends: format_timestamp(row.expires),
            has_ended: row.expires <= now,
        })
    };
    Ok(TokenList { tokens: rows.into_iter().filter_map(info).collect() })
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct OfToken {
    /// The id of the token, as in `jabiru api token list`.
    id: String,
}

async fn remove(admin: &Admin, OfToken { id }: OfToken) -> ActionResult {
    // the home node decides whether the token exists, because this node may not have received the
    // row yet
    let change = API_TOKENS.remove(&id).with_precondition(Precondition::Present);
    match admin.durable.change([change]).await {
        Ok(_) => done(format!("the token {id} is removed")),
        Err(ChangeError::Missing) => Err(ActionError::Missing(format!(
            "there is no token {id}; `jabiru api token list` shows all"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Checks the token that a client has sent with a request. Returns `None` if it is unknown or has
/// expired.
///
/// # Errors
///
/// [`StoreError`].
pub async fn find_valid(admin: &Admin, token: &str) -> Result<Option<ValidApiToken>, StoreError> {
    let Some((id, secret)) = split_token(token) else { return Ok(None) };
    admin.durable.make_current("", &[API_TOKENS.schema()]).await?;
    let row =
        admin.durable.global().get(&API_TOKENS, id)?.and_then(|row| StoredApiToken::decode(&row));
    Ok(row.and_then(|row| row.verify(id, secret, now_seconds())))
}

impl StoredApiToken {
    fn verify(&self, id: &str, secret: &str, now: u64) -> Option<ValidApiToken> {
        let is_match: bool =
            HashFunction::Sha256.digest(secret.as_bytes()).ct_eq(&self.secret_hash).into();
        let (words, domains) = self.grants();
        let is_known = |scope: &&Scope| words.iter().any(|word| word == scope.word());
        let scopes = Scope::ALL.iter().filter(is_known).copied().collect_set();
        (is_match && now < self.expires).then(|| ValidApiToken {
            id: id.to_owned(),
            scopes,
            domains,
        })
    }
}

/// Splits a token into its id and its secret. Returns `None` if the text is not a well-formed
/// token.
fn split_token(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.strip_prefix(PREFIX)?.split_once('_')?;
    let is_id = id.len() == 2 * ID_BYTES && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id.then_some((id, secret))
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    fn row() -> StoredApiToken {
        StoredApiToken {
            secret_hash: HashFunction::Sha256.digest(b"secret"),
            name: "billing".into(),
            scopes: vec!["accounts:read".into(), "dances:lead".into()],
            created: 1_790_000_000,
            expires: 1_790_086_400,
        }
    }

    #[test]
    fn api_token_row_format() {
        let mut wire_format = WireFormatTest::load("admin", "tokens");
        wire_format.check_encoding("a key", &API_TOKENS.remove("0123456789ab").stored_key()[1..]);
        wire_format.check_codec("a token", &row(), StoredApiToken::encode, StoredApiToken::decode);
        wire_format.finish();
    }

    #[test]
    fn api_token_is_valid_for_known_scopes_until_it_expires() {
        let find = |secret: &str, now| row().verify("0123456789ab", secret, now);
        let found = find("secret", 1_790_086_399).expect("it is good");
        assert_eq!(found.scopes, BTreeSet::from([Scope::AccountsRead]));
        assert_eq!(find("secret", 1_790_086_400), None);
        assert_eq!(find("Secret", 1_790_000_000), None);
        assert_eq!(split_token("jabiru_0123456789ab_a_b"), Some(("0123456789ab", "a_b")));
        for other in ["", "jabiru_", "jabiru_0123456789ab", "jabiru_0123456789a\0_x", "x"] {
            assert_eq!(split_token(other), None, "{other}");
        }
    }
}
