//! Addresses (RFC 6122, RFC 7622). Values of these types are always normalised; `prep` defines how.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::plain::{self, PlainJidParts};
use crate::prep;
pub use crate::prep::JidError;

/// Version of the rules for normalising addresses. A node refuses to connect to nodes with a
/// different version, because the two nodes could normalise the same user's address differently.
pub const NORMALISER: u16 = 1;

/// Maximum length of a resource that a bare address keeps in memory by sharing the text of a full
/// one, in bytes. This is an unmeasured default, above what clients choose.
const SHARED_RESOURCE_BYTES_MAX: usize = 64;

/// Any address: `domain`, `local@domain`, `domain/resource` or `local@domain/resource`.
#[derive(Clone)]
pub struct Jid {
    /// Begins with the address. A bare address may share the text of a full one.
    text: Arc<str>,
    /// Length of the address in bytes.
    length: u16,
    /// Length of the local part in bytes; 0 if there is none.
    local: u16,
    /// Length of everything before the `/` in bytes.
    bare: u16,
}

/// An address without a resource.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BareJid(Jid);

/// An address with a resource.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FullJid(Jid);

/// An address that consists of a domain only.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Domain(Jid);

impl Jid {
    /// Splits a text at the first `/`, then at the first `@` (RFC 7622 §3.1), and normalises its
    /// parts.
    ///
    /// # Errors
    /// [`JidError`] for the invalid part.
    pub fn parse(text: &str) -> Result<Self, JidError> {
        match plain::parts(text) {
            Some(PlainJidParts { local, bare }) => Ok(Self::new(text, local, bare)),
            None => Self::prepare(text),
        }
    }

    fn new(text: &str, local: usize, bare: usize) -> Self {
        Self {
            text: text.into(),
            length: small(text.len()),
            local: small(local),
            bare: small(bare),
        }
    }

    fn prepare(text: &str) -> Result<Self, JidError> {
        let (bare, resource) = match text.split_once('/') {
            Some((bare, resource)) => (bare, Some(prep::resource(resource)?)),
            None => (text, None),
        };
        let (local, domain) = match bare.split_once('@') {
            Some((local, domain)) => (Some(prep::local(local)?), domain),
            None => (None, bare),
        };
        Ok(Self::join(local.as_deref(), &prep::domain(domain)?, resource.as_deref()))
    }

    /// The part before the `@`.
    #[inline]
    pub fn local(&self) -> Option<&str> {
        self.text.get(..usize::from(self.local)).filter(|local| !local.is_empty())
    }

    /// The domain.
    #[inline]
    pub fn domain(&self) -> &str {
        let start = if self.local == 0 { 0 } else { usize::from(self.local) + 1 };
        self.text.get(start..usize::from(self.bare)).unwrap_or_default()
    }

    /// The part after the `/`.
    #[inline]
    pub fn resource(&self) -> Option<&str> {
        self.text.get(usize::from(self.bare) + 1..usize::from(self.length))
    }

    /// The whole address as text.
    #[inline]
    pub fn as_str(&self) -> &str {
        self.text.get(..usize::from(self.length)).unwrap_or_default()
    }

    /// The address without its resource, as text.
    #[inline]
    pub fn bare_str(&self) -> &str {
        self.text.get(..usize::from(self.bare)).unwrap_or_default()
    }

    /// The address without its resource.
    pub fn bare(&self) -> BareJid {
        let is_shared = self.resource().map_or(0, str::len) <= SHARED_RESOURCE_BYTES_MAX;
        let text = if is_shared { Arc::clone(&self.text) } else { Arc::from(self.bare_str()) };
        BareJid(Self { text, length: self.bare, local: self.local, bare: self.bare })
    }

    /// Returns the same address as a [`FullJid`], or `None` if it has no resource.
    pub fn to_full(&self) -> Option<FullJid> {
        self.resource().is_some().then(|| FullJid(self.clone()))
    }

    /// Joins normalised parts.
    fn join(local: Option<&str>, domain: &str, resource: Option<&str>) -> Self {
        let length = |part: Option<&str>| part.map_or(0, |part| part.len() + 1);
        let mut text = String::with_capacity(length(local) + domain.len() + length(resource));
        if let Some(local) = local {
            text.push_str(local);
            text.push('@');
        }
        text.push_str(domain);
        let bare = text.len();
        if let Some(resource) = resource {
            text.push('/');
            text.push_str(resource);
        }
        Self::new(&text, local.map_or(0, str::len), bare)
    }
}

/// Converts a length to 16 bits, which suffice because each part has at most 1023 bytes.
fn small(length: usize) -> u16 {
    u16::try_from(length).expect("parts are at most 1023 bytes")
}

impl BareJid {
    /// The address as text, without a copy if possible.
    #[inline]
    pub fn shared_str(&self) -> Arc<str> {
        let text = self.as_str();
        if text.len() == self.0.text.len() { Arc::clone(&self.0.text) } else { text.into() }
    }

    /// Parses an address that must not have a resource.
    ///
    /// # Errors
    /// [`JidError`] for the invalid part.
    pub fn parse(text: &str) -> Result<Self, JidError> {
        Jid::parse(text)?.try_into()
    }

    /// Address of an account, from a local part that is not normalised yet.
    ///
    /// # Errors
    /// [`JidError::Local`].
    pub fn of_account(local: &str, domain: &Domain) -> Result<Self, JidError> {
        Ok(Self(Jid::join(Some(&prep::local(local)?), domain.as_str(), None)))
    }

    /// Address of a session of this account, with a resource that its client has chosen.
    ///
    /// # Errors
    /// [`JidError::Resource`].
    pub fn with_resource(&self, resource: &str) -> Result<FullJid, JidError> {
        let resource = prep::chosen_resource(resource)?;
        Ok(FullJid(Jid::join(self.0.local(), self.0.domain(), Some(&resource))))
    }

    /// The part before the `@`.
    #[inline]
    pub fn local(&self) -> Option<&str> {
        self.0.local()
    }

    /// The domain.
    #[inline]
    pub fn domain(&self) -> &str {
        self.0.domain()
    }

    /// The address as text.
    #[inline]
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// The address as a [`Jid`].
    #[inline]
    pub fn as_jid(&self) -> &Jid {
        &self.0
    }
}

impl FullJid {
    /// Parses an address that must have a resource.
    ///
    /// # Errors
    /// [`JidError`] for the invalid part.
    pub fn parse(text: &str) -> Result<Self, JidError> {
        Jid::parse(text)?.try_into()
    }

    /// The address without its resource.
    pub fn bare(&self) -> BareJid {
        self.0.bare()
    }

    /// The part after the `/`.
    #[inline]
    pub fn resource(&self) -> &str {
        self.0.resource().unwrap_or_default()
    }

    /// The domain.
    #[inline]
    pub fn domain(&self) -> &str {
        self.0.domain()
    }

    /// The address as text.
    #[inline]
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// The address as a [`Jid`].
    #[inline]
    pub fn as_jid(&self) -> &Jid {
        &self.0
    }
}

impl Domain {
    /// Parses an address that consists of a domain only.
    ///
    /// # Errors
    /// [`JidError`] for the invalid part.
    pub fn parse(text: &str) -> Result<Self, JidError> {
        let jid = Jid::parse(text)?;
        let alone = jid.local == 0 && jid.resource().is_none();
        if alone { Ok(Self(jid)) } else { Err(JidError::Form) }
    }

    /// The domain as text.
    #[inline]
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }
}

impl From<BareJid> for Jid {
    fn from(jid: BareJid) -> Self {
        jid.0
    }
}

impl From<FullJid> for Jid {
    fn from(jid: FullJid) -> Self {
        jid.0
    }
}

impl From<Domain> for Jid {
    fn from(domain: Domain) -> Self {
        domain.0
    }
}

impl TryFrom<Jid> for BareJid {
    type Error = JidError;

    fn try_from(jid: Jid) -> Result<Self, JidError> {
        if jid.resource().is_none() { Ok(Self(jid)) } else { Err(JidError::Form) }
    }
}

impl TryFrom<Jid> for FullJid {
    type Error = JidError;

    fn try_from(jid: Jid) -> Result<Self, JidError> {
        if jid.resource().is_some() { Ok(Self(jid)) } else { Err(JidError::Form) }
    }
}

impl PartialEq for Jid {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Jid {}

impl PartialOrd for Jid {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Jid {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl Hash for Jid {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

/// Parses a deserialised text without copying it first.
struct Parser<T>(fn(&str) -> Result<T, JidError>);

impl<T> de::Visitor<'_> for Parser<T> {
    type Value = Result<T, JidError>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok((self.0)(text))
    }
}

/// Implements the conversion of address types to text and back, also by serde. Deserialised
/// addresses are validated and normalised like any other.
macro_rules! as_text {
    ($($form:ident: $text:expr;)*) => { $(
        impl fmt::Display for $form {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let text: fn(&$form) -> &str = $text;
                f.write_str(text(self))
            }
        }

        impl fmt::Debug for $form {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl std::str::FromStr for $form {
            type Err = JidError;

            fn from_str(text: &str) -> Result<Self, JidError> {
                Self::parse(text)
            }
        }

        impl Serialize for $form {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let text: fn(&$form) -> &str = $text;
                serializer.serialize_str(text(self))
            }
        }

        impl<'de> Deserialize<'de> for $form {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_string(Parser(Self::parse))?.map_err(de::Error::custom)
            }
        }
    )* };
}

as_text! {
    Jid: Jid::as_str;
    BareJid: BareJid::as_str;
    FullJid: FullJid::as_str;
    Domain: Domain::as_str;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, proptest};

    use super::*;

    #[track_caller]
    fn good(text: &str, normal: &str) {
        let jid = Jid::parse(text).unwrap_or_else(|error| panic!("{text:?}: {error}"));
        assert_eq!(jid.as_str(), normal);
        assert_eq!(Jid::parse(normal), Ok(jid), "the normal form is its own normal form");
    }

    #[track_caller]
    fn bad(text: &str, error: JidError) {
        assert_eq!(Jid::parse(text), Err(error), "{text:?}");
    }

    #[test]
    fn addresses_have_one_normal_form() {
        good("example.org", "example.org");
        good("EXAMPLE.org.", "example.org");
        good("Juliet@Example.ORG/Balcony", "juliet@example.org/Balcony");
        good("juliet@example.org/a@b/c d", "juliet@example.org/a@b/c d");
        good("example.org/res", "example.org/res");
        good("192.0.2.7", "192.0.2.7");
        good("juliet@[2001:DB8:0::1]/x", "juliet@[2001:db8::1]/x");
        good("fussball.example", "fussball.example");
        good("JULIÉ@example.org", "julié@example.org");
        good("ａdmin@example.org", "admin@example.org");
        good("admin\u{ad}@example.org", "admin@example.org");
        good("xn--bcher-kva.example", "bücher.example");
        good("BÜCHER.example", "bücher.example");
        good("a@example.org/\u{2168}", "a@example.org/IX");
    }

    #[test]
    fn resources_of_other_servers_are_accepted() {
        for resource in ["café ☕", "\u{1F468}\u{200D}\u{1F469}", "\u{627}1", "\u{202E}x"] {
            good(&format!("room@example.net/{resource}"), &format!("room@example.net/{resource}"));
        }
        let account = BareJid::parse("a@example.org").expect("an address");
        assert!(account.with_resource("café ☕").is_ok(), "newer characters may be chosen");
        for odd in ["\u{202E}x", "\u{E000}", "\u{FFFD}"] {
            assert_eq!(account.with_resource(odd), Err(JidError::Resource), "{odd:?}");
        }
    }

    #[test]
    fn invalid_addresses_name_the_wrong_part() {
        bad("", JidError::Domain);
        bad("@example.org", JidError::Local);
        bad("juliet@", JidError::Domain);
        bad("juliet@example.org/", JidError::Resource);
        bad("ju liet@example.org", JidError::Local);
        bad("ju:liet@example.org", JidError::Local);
        bad("ju\u{200b}\u{0}liet@example.org", JidError::Local);
        bad("juliet@exa mple.org", JidError::Domain);
        bad("juliet@example..org", JidError::Domain);
        bad("juliet@-example.org", JidError::Domain);
        bad("juliet@[::g]", JidError::Domain);
        bad("juliet@[::1", JidError::Domain);
        bad("juliet@xn--example-.org", JidError::Domain);
        bad("a@b@example.org", JidError::Domain);
        bad("juliet@example.org/\u{7}", JidError::Resource);
        bad(&format!("{}@example.org", "a".repeat(1024)), JidError::Local);
        bad(&format!("a@example.org/{}", "é".repeat(512)), JidError::Resource);
        bad(&format!("{}.org", "a".repeat(64)), JidError::Domain);
    }

    #[test]
    fn names_that_a_second_normalisation_changes_are_refused() {
        // Accounts of a music service were once taken over with names like this one, because
        // applying nodeprep twice gives another result than applying it once.
        let spotted = Jid::parse("ᴮᴵᴳᴮᴵᴿᴰ@example.org");
        if let Ok(jid) = spotted {
            assert_eq!(Jid::parse(jid.as_str()).expect("normal"), jid);
        }
    }

    #[test]
    fn address_types_check_their_form() {
        assert_eq!(BareJid::parse("a@example.org/r"), Err(JidError::Form));
        assert_eq!(FullJid::parse("a@example.org"), Err(JidError::Form));
        assert_eq!(Domain::parse("a@example.org"), Err(JidError::Form));
        let full = FullJid::parse("a@example.org/r").expect("it is full");
        assert_eq!(full.bare().as_str(), "a@example.org");
        assert_eq!(full.as_jid().local(), Some("a"));
        assert_eq!(full.domain(), "example.org");
        assert_eq!(full.resource(), "r");
    }

    #[test]
    fn bare_address_shows_nothing_of_the_resource() {
        let parsed = BareJid::parse("a@example.org").expect("an address");
        let hasher = std::hash::BuildHasherDefault::<std::hash::DefaultHasher>::default();
        let hash = |jid: &BareJid| std::hash::BuildHasher::hash_one(&hasher, jid);
        for length in [1, SHARED_RESOURCE_BYTES_MAX + 1] {
            let full = parsed.with_resource(&"r".repeat(length)).expect("an address");
            let bare = full.bare();
            assert_eq!(bare, parsed);
            assert_eq!(bare.cmp(&parsed), std::cmp::Ordering::Equal);
            assert_eq!(hash(&bare), hash(&parsed));
            assert_eq!(bare.as_jid().resource(), None);
            assert_ne!(bare.as_jid(), full.as_jid());
            assert_eq!(Arc::ptr_eq(&bare.0.text, &full.0.text), length == 1);
        }
    }

    proptest! {
        #[test]
        fn no_text_breaks_the_parser(text in any::<String>()) {
            if let Ok(jid) = Jid::parse(&text) {
                assert_eq!(Jid::parse(jid.as_str()), Ok(jid));
            }
        }

        #[test]
        fn plain_addresses_are_parsed_as_by_normalisation(
            text in "([a-zA-Z0-9.+_@-]{0,6}@)?[a-zA-Z0-9._-]{0,9}(xn--)?[a-z0-9.-]{0,4}(/[ -~]{0,5})?"
        ) {
            assert_eq!(Jid::parse(&text), Jid::prepare(&text));
            if let (Ok(one), Ok(other)) = (Jid::parse(&text), Jid::prepare(&text)) {
                assert_eq!((one.local, one.bare), (other.local, other.bare));
            }
        }

        #[test]
        fn no_text_like_an_address_breaks_the_parser(text in "\\PC{0,9}@[a-zA-Zé.-]{0,9}/\\PC{0,9}") {
            if let Ok(jid) = Jid::parse(&text) {
                assert_eq!(Jid::parse(jid.as_str()), Ok(jid));
            }
        }
    }
}
