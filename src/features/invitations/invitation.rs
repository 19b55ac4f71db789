//! An invitation as it is stored, its token, and the links that contain the token.

use std::fmt::{self, Write as _};
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use jabiru_sasl::hash::HashFunction;
use jabiru_util::unix_time::system_time;
use rand::TryRng;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// Characters of a token: no two look the same in most fonts, and none needs an escape in a URL.
const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";

/// Length of a token in characters. It gives 120 random bits; XEP-0379 suggests at least 80. Brute
/// force cannot recover such a token from its stored hash, so the hash needs no salt and no
/// iterations.
const TOKEN_CHARACTERS: usize = 24;

/// Length of an invitation's id in bytes, before hex encoding. The id is a prefix of the token's
/// hash.
const ID_BYTES: usize = 6;

/// The secret of an invitation. It is shown once and never stored or logged.
#[derive(Clone, PartialEq, Eq)]
pub struct InvitationToken(Zeroizing<String>);

/// What an invitation's link tells the invited person's app to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkPurpose {
    /// Becoming a contact of the inviter.
    Contact,
    /// Creating an account.
    Account,
}

/// An invitation as it is stored. New fields are only ever added at the end.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// SHA-256 of the token.
    pub(super) token_hash: Vec<u8>,
    /// What the invitation's link tells the app to do. The invitation may allow more than that: see
    /// `allows_registration` and `adds_contact`.
    pub purpose: LinkPurpose,
    /// The domain on which an account can be created.
    pub domain: String,
    /// Bare JID of the inviting account. Empty if an operator created the invitation.
    pub inviter: String,
    /// Whether the invitation allows the creation of an account.
    pub allows_registration: bool,
    /// The username that the new account must have. Empty if any username is allowed.
    pub username: String,
    /// Whether the inviter and the invited person become contacts.
    pub adds_contact: bool,
    /// Whether the invitation can be used several times.
    pub is_reusable: bool,
    /// When the invitation was created, in seconds since 1970.
    pub created_at: u64,
    /// When the invitation expires, in seconds since 1970.
    pub expires_at: u64,
    /// Whether `username` was not that of an administrator when the invitation was created, and
    /// must not be when it is used. It is encoded only if it is true.
    #[serde(skip)]
    pub(super) is_for_user: bool,
}

impl InvitationToken {
    /// Generates a random token. Returns `None` if the operating system provides no random bytes.
    pub(super) fn new() -> Option<Self> {
        let mut random = Zeroizing::new([0; TOKEN_CHARACTERS]);
        rand::rngs::SysRng.try_fill_bytes(&mut *random).ok()?;
        Some(Self::of_bytes(&*random))
    }

    /// The token for a request, which gets the same one if it is repeated. `key` is secret.
    pub(super) fn of_request(key: &[u8], inviter: &str, seed: u128) -> Self {
        let name = format!("invitation {seed} {inviter}");
        Self::of_bytes(&Zeroizing::new(HashFunction::Sha256.hmac(key, name.as_bytes())))
    }

    fn of_bytes(random: &[u8]) -> Self {
        // 32 divides 256, so all characters are equally likely
        let character = |byte: &u8| char::from(ALPHABET[usize::from(byte % 32)]);
        Self(Zeroizing::new(random.iter().take(TOKEN_CHARACTERS).map(character).collect()))
    }

    /// Parses a token that may have been typed by hand: ignores case and surrounding spaces.
    /// `None`: the text cannot be a token.
    ///
    /// The token of an imported invitation is in URL-safe Base64, and its case matters.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let own = Zeroizing::new(text.to_ascii_lowercase());
        if own.len() == TOKEN_CHARACTERS && own.bytes().all(|byte| ALPHABET.contains(&byte)) {
            return Some(Self(own));
        }
        let is_imported = (16..=64).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && text.bytes().any(|byte| byte.is_ascii_uppercase());
        is_imported.then(|| Self(Zeroizing::new(text.to_owned())))
    }

    /// The token as text, as links and web pages contain it.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn hash(&self) -> Vec<u8> {
        HashFunction::Sha256.digest(self.0.as_bytes())
    }

    /// The id of the token's invitation. Operators use the id in commands.
    pub(super) fn invitation_id(&self) -> String {
        let mut hash = self.hash();
        hash.truncate(ID_BYTES);
        HEXLOWER.encode(&hash)
    }
}

impl fmt::Debug for InvitationToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InvitationToken(..)")
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let about = (&self.domain, &self.inviter, &self.username);
        f.debug_tuple("Invitation").field(&about).finish_non_exhaustive()
    }
}

impl Invitation {
    /// Creates an invitation with the given token, purpose and domain. All other fields are left
    /// empty for the caller to fill in.
    pub(super) fn with_token(token: &InvitationToken, purpose: LinkPurpose, domain: &str) -> Self {
        Self {
            token_hash: token.hash(),
            purpose,
            domain: domain.to_owned(),
            inviter: String::new(),
            allows_registration: false,
            username: String::new(),
            adds_contact: false,
            is_reusable: false,
            created_at: 0,
            expires_at: 0,
            is_for_user: false,
        }
    }

    pub(super) fn decode(stored: &[u8]) -> Option<Self> {
        let (invitation, rest) = postcard::take_from_bytes(stored).ok()?;
        Some(Self { is_for_user: rest.first() == Some(&1), ..invitation })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut row = postcard::to_vec(self).expect("it has only fields that postcard knows");
        row.extend(self.is_for_user.then_some(1));
        row
    }

    /// Whether `token` belongs to this invitation. The comparison takes constant time.
    pub(super) fn matches(&self, token: &InvitationToken) -> bool {
        self.token_hash.ct_eq(&token.hash()).into()
    }

    /// Whether the invitation is by or for an account of which `is_account` is true.
    pub(super) fn names(&self, is_account: impl Fn(&str) -> bool) -> bool {
        self.accounts().iter().any(|account| is_account(account))
    }

    /// The addresses of the inviter and of the invited account.
    pub(super) fn accounts(&self) -> [String; 2] {
        [self.inviter.clone(), format!("{}@{}", self.username, self.domain)]
    }

    /// When the invitation was created.
    pub fn creation_time(&self) -> SystemTime {
        system_time(Duration::from_secs(self.created_at))
    }

    /// When the invitation expires.
    pub fn expiry_time(&self) -> SystemTime {
        system_time(Duration::from_secs(self.expires_at))
    }

    /// The `xmpp:` link that opens the invitation in an app (XEP-0401 §5).
    pub fn uri(&self, token: &InvitationToken) -> String {
        let (domain, token) = (encode_uri(&self.domain), token.as_str());
        match self.purpose {
            LinkPurpose::Contact => {
                let inviter = self.inviter.split_once('@').unwrap_or((&self.inviter, &self.domain));
                let (name, domain) = (encode_uri(inviter.0), encode_uri(inviter.1));
                let registers = if self.allows_registration { ";ibr=y" } else { "" };
                format!("xmpp:{name}@{domain}?roster;preauth={token}{registers}")
            }
            LinkPurpose::Account if self.username.is_empty() => {
                format!("xmpp:{domain}?register;preauth={token}")
            }
            LinkPurpose::Account => {
                format!("xmpp:{}@{domain}?register;preauth={token}", encode_uri(&self.username))
            }
        }
    }
}

/// Percent-encodes a part of an address for an `xmpp:` link (RFC 5122 §2.2): everything but the
/// unreserved characters of RFC 3986 §2.3.
fn encode_uri(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'-' | b'.' | b'_' | b'~' => out.push(char::from(byte)),
            byte if byte.is_ascii_alphanumeric() => out.push(char::from(byte)),
            byte => {
                let _ = write!(out, "%{byte:02X}");
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    fn token() -> InvitationToken {
        InvitationToken::parse("abcdefghijkmnpqrstuvwxyz").expect("a token")
    }

    fn invitation() -> Invitation {
        Invitation {
            inviter: "romeo@im.example".into(),
            allows_registration: true,
            adds_contact: true,
            created_at: 1_790_000_000,
            expires_at: 1_790_604_800,
            ..Invitation::with_token(&token(), LinkPurpose::Contact, "im.example")
        }
    }

    #[test]
    fn tokens_are_random_and_parsed_leniently() {
        let (first, second) =
            (InvitationToken::new().expect("random"), InvitationToken::new().expect("random"));
        assert!(first != second && first.invitation_id() != second.invitation_id());
        assert_eq!(InvitationToken::parse(first.as_str()), Some(first.clone()));
        assert_eq!(
            InvitationToken::parse(&format!(" {}\n", first.as_str().to_uppercase())),
            Some(first)
        );
        for invalid in ["", "a", "abcdefghijkmnpqrstuvwxy1", "abcdefghijkmnpqrstuvwxyé"] {
            assert_eq!(InvitationToken::parse(invalid), None, "{invalid}");
        }
        assert_eq!(format!("{:?}", token()), "InvitationToken(..)");
    }

    #[test]
    fn uri_follows_the_purpose() {
        let check = |change: fn(&mut Invitation), expected: &str| {
            let mut invitation = invitation();
            change(&mut invitation);
            let expected = expected.replace("TOKEN", token().as_str());
            assert_eq!(invitation.uri(&token()), expected);
        };
        check(|_| (), "xmpp:romeo@im.example?roster;preauth=TOKEN;ibr=y");
        check(
            |invitation| invitation.allows_registration = false,
            "xmpp:romeo@im.example?roster;preauth=TOKEN",
        );
        check(
            |invitation| invitation.purpose = LinkPurpose::Account,
            "xmpp:im.example?register;preauth=TOKEN",
        );
        let odd = |invitation: &mut Invitation| {
            (invitation.purpose, invitation.username) = (LinkPurpose::Account, "d?s;é".into());
        };
        check(odd, "xmpp:d%3Fs%3B%C3%A9@im.example?register;preauth=TOKEN");
    }

    #[test]
    fn invitation_row_format() {
        let mut wire_format = WireFormatTest::load("invites", "invitations");
        wire_format.check_encoding("an id", token().invitation_id().as_bytes());
        wire_format.check_codec(
            "an invitation",
            &invitation(),
            Invitation::encode,
            Invitation::decode,
        );
        wire_format.finish();
    }

    #[test]
    fn invitation_for_a_user_keeps_its_wire_format() {
        let mut wire_format = WireFormatTest::load("invites", "invitations for users");
        let invitation = Invitation { is_for_user: true, ..invitation() };
        wire_format.check_codec("one", &invitation, Invitation::encode, Invitation::decode);
        wire_format.finish();
    }
}
