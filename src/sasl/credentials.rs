//! Salted keys, which are stored instead of a password (RFC 5802 §3). This module computes the keys
//! but does not store them.
//!
//! Decoy credentials are made-up keys that no password matches. They stand in for an account that
//! does not exist, so that clients cannot find out which accounts exist.

use std::fmt;

use precis_profiles::OpaqueString;
use precis_profiles::precis_core::profile::PrecisFastInvocation as _;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;
use unicode_normalization::UnicodeNormalization as _;
use zeroize::{Zeroize, Zeroizing};

use crate::hash::HashFunction;
use crate::salted_password;

/// Length of a salt in bytes. RFC 5802 specifies no length. With 16 random bytes, salts do not
/// repeat in practice.
pub const SALT_BYTES: usize = 16;

/// Maximum length of a password in bytes. A longer one is refused before it is hashed, because
/// hashing takes time.
pub const PASSWORD_BYTES_MAX: usize = 1024;

/// Length in bytes of a [`Credentials::fingerprint`]. 16 bytes are enough to give each password
/// that an account has ever had a different fingerprint.
const FINGERPRINT_BYTES: usize = 16;

/// An iteration count for the password hash, guaranteed to be within the allowed range. Decoding
/// stored keys fails if their count is outside that range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Iterations(u32);

/// Error for an iteration count outside the allowed range. A lower count would not protect the
/// password, and a higher one would take a client seconds to compute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the iteration count must be from 4096 to 1000000")]
pub struct InvalidIterations;

/// The SCRAM keys of a password for one hash function. Zeroized on drop.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScramKeys {
    /// A random salt, generated anew for each password.
    pub salt: Vec<u8>,
    /// Iteration count of the password hash.
    pub iterations: Iterations,
    /// Verifies the client's proof.
    pub stored_key: Vec<u8>,
    /// The key with which the server proves its identity to the client.
    pub server_key: Vec<u8>,
}

/// The stored credentials of an account.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    sha1: ScramKeys,
    sha256: ScramKeys,
    /// The account is disabled.
    pub is_disabled: bool,
    /// The keys for SCRAM-SHA-512, if the account has any.
    ///
    /// They are serialized separately, by [`Self::encode_sha512`]. So versions of the server
    /// without SCRAM-SHA-512 can still decode `Credentials`.
    #[serde(skip)]
    sha512: Option<Box<ScramKeys>>,
}

/// The serialized form of the keys for SCRAM-SHA-512. New fields may only be appended.
#[derive(Serialize, Deserialize)]
struct Sha512Keys {
    /// The account's [`Credentials::fingerprint`] from the time when `keys` were made. If the
    /// account has another fingerprint now, `keys` belong to an earlier password.
    password: Vec<u8>,
    keys: Box<ScramKeys>,
}

/// Why a text is not a valid password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.text())]
pub enum InvalidPassword {
    /// The text is empty.
    Empty,
    /// The text has more than [`PASSWORD_BYTES_MAX`] bytes.
    TooLong,
    /// The text has a character that RFC 8265 §4.2 does not allow, because not all clients would
    /// encode it in the same way.
    ForbiddenCharacter,
}

impl InvalidPassword {
    /// A human-readable description of the reason.
    pub fn text(self) -> &'static str {
        match self {
            Self::Empty => "the password is empty",
            Self::TooLong => "the password has more than 1024 bytes",
            Self::ForbiddenCharacter => {
                "the password has an invisible character: a control character, or one that joins \
                 or changes others"
            }
        }
    }
}

impl Iterations {
    /// Minimum iteration count of RFC 7677 §4.
    const MIN: u32 = 4096;

    /// Maximum iteration count. This is an unmeasured default, chosen so that a phone can compute
    /// the hash within a second.
    const MAX: u32 = 1_000_000;

    /// The iteration count.
    pub fn get(self) -> u32 {
        self.0
    }
}

impl Default for Iterations {
    /// 10,000 iterations, as in other servers. A phone computes them in a few milliseconds.
    fn default() -> Self {
        Self(10_000)
    }
}

impl TryFrom<u32> for Iterations {
    type Error = InvalidIterations;

    fn try_from(number: u32) -> Result<Self, InvalidIterations> {
        let is_allowed = (Self::MIN..=Self::MAX).contains(&number);
        is_allowed.then_some(Self(number)).ok_or(InvalidIterations)
    }
}

impl From<Iterations> for u32 {
    fn from(iterations: Iterations) -> Self {
        iterations.0
    }
}

impl Credentials {
    /// Makes the keys of a new password. The caller must pass a random `salt`. Slow by design.
    ///
    /// # Errors
    /// [`InvalidPassword`].
    pub fn from_password(
        password: &str,
        salt: [u8; SALT_BYTES],
        iterations: Iterations,
    ) -> Result<Self, InvalidPassword> {
        let prepared = prepare_password(password)?;
        let (sha1, sha256) =
            salted_password::sha1_and_sha256(prepared.as_bytes(), &salt, iterations.get());
        let keys = |hash: HashFunction, salted: &[u8]| {
            ScramKeys::from_salted(hash, salted, salt.to_vec(), iterations)
        };
        Ok(Self {
            sha1: keys(HashFunction::Sha1, &sha1),
            sha256: keys(HashFunction::Sha256, &sha256),
            is_disabled: false,
            sha512: None,
        })
    }

    /// Creates credentials that have no keys and match no password. They are used for accounts
    /// whose passwords are checked by an external service.
    pub fn without_keys() -> Self {
        let none = || ScramKeys {
            salt: Vec::new(),
            iterations: Iterations::default(),
            stored_key: Vec::new(),
            server_key: Vec::new(),
        };
        Self { sha1: none(), sha256: none(), is_disabled: false, sha512: None }
    }

    /// Creates credentials from keys that were imported from another server.
    ///
    /// Returns `None` unless there are usable keys for SHA-1 or SHA-256. Keys are usable if they
    /// have a salt and the right length.
    pub fn from_keys(keys: impl IntoIterator<Item = (HashFunction, ScramKeys)>) -> Option<Self> {
        let mut credentials = Self::without_keys();
        for (hash, keys) in keys {
            match hash {
                HashFunction::Sha1 => credentials.sha1 = keys,
                HashFunction::Sha256 => credentials.sha256 = keys,
                HashFunction::Sha512 => credentials.sha512 = Some(Box::new(keys)),
            }
        }
        (credentials.keys(HashFunction::Sha1).is_some()
            || credentials.keys(HashFunction::Sha256).is_some())
        .then_some(credentials)
    }

    /// Whether `self` and `other` were made from the same password and salt. Callers use this to
    /// recognise a repeated import or registration, and to detect a password change.
    pub fn shares_keys_with(&self, other: &Self) -> bool {
        let is_same = |hash| match (self.keys(hash), other.keys(hash)) {
            (Some(own), Some(other)) => bool::from(own.stored_key.ct_eq(&other.stored_key)),
            _ => false,
        };
        is_same(HashFunction::Sha1) || is_same(HashFunction::Sha256)
    }

    /// Returns a hash that identifies the account's current password. The hash changes whenever a
    /// password is set, even the same one again. Data that a password change must invalidate, such
    /// as login tokens, is stored together with this hash.
    pub fn fingerprint(&self) -> Vec<u8> {
        let data = self.main_keys().map(|keys| [&keys.salt[..], &keys.stored_key].concat());
        let mut fingerprint = HashFunction::Sha256.digest(&data.unwrap_or_default());
        fingerprint.truncate(FINGERPRINT_BYTES);
        fingerprint
    }

    /// Creates decoy credentials for an account that does not exist, so that a login attempt fails
    /// in the same way as with a wrong password. The same `name` and `secret` always give the same
    /// credentials, on every node. `name` must be normalised, so that all spellings of a name give
    /// the same result.
    pub fn decoy(name: &str, secret: &[u8], iterations: Iterations) -> Self {
        let mut salt = decoy_bytes(HashFunction::Sha256, "salt", name, secret);
        salt.truncate(SALT_BYTES);
        let keys = |hash| ScramKeys::decoy(hash, name, secret, salt.clone(), iterations);
        Self {
            sha1: keys(HashFunction::Sha1),
            sha256: keys(HashFunction::Sha256),
            is_disabled: false,
            sha512: None,
        }
    }

    /// Adds decoy keys for SCRAM-SHA-512 if the account has no real ones. A login with that
    /// mechanism then fails in the same way as for an account that does not exist.
    ///
    /// The decoy keys are derived from `secret` and the normalised account name `name`, so they are
    /// the same on every node.
    #[must_use]
    pub fn with_decoy_sha512(mut self, name: &str, secret: &[u8]) -> Self {
        if self.sha512.is_none()
            && let Some((salt, iterations)) = self.salt()
        {
            let keys =
                ScramKeys::decoy(HashFunction::Sha512, name, secret, salt.to_vec(), iterations);
            self.sha512 = Some(Box::new(keys));
        }
        self
    }

    /// Returns the salt and the iteration count of the account's keys, or `None` if the account has
    /// no keys.
    ///
    /// Keys for SCRAM-SHA-512 must use these values when they are added to the account. Decoy
    /// credentials use the same values for all mechanisms. So values that differ between mechanisms
    /// would tell a client that the account exists.
    pub fn salt(&self) -> Option<(&[u8], Iterations)> {
        self.main_keys().map(|keys| (&keys.salt[..], keys.iterations))
    }

    /// Adds the keys for SCRAM-SHA-512. `password` must be the account's password. Slow by design.
    pub fn add_sha512(&mut self, password: &str) {
        let Some((salt, iterations)) = self.salt() else { return };
        if let Ok(prepared) = prepare_password(password) {
            let salt = salt.to_vec();
            let keys = ScramKeys::derive(HashFunction::Sha512, &prepared, salt, iterations);
            self.sha512 = Some(Box::new(keys));
        }
    }

    /// Adds the keys for SCRAM-SHA-512 without knowing the password. `salted` is the
    /// `SaltedPassword` (RFC 5802 §3) that the client has computed from the password and
    /// [`Self::salt`]. The server cannot verify that value.
    ///
    /// Returns `false` and adds nothing if `salted` has the wrong length, or if the account has
    /// keys for neither SHA-1 nor SHA-256.
    pub fn add_salted_sha512(&mut self, salted: &[u8]) -> bool {
        let hash = HashFunction::Sha512;
        let Some((salt, iterations)) = self.salt().filter(|_| salted.len() == hash.length()) else {
            return false;
        };
        let keys = ScramKeys::from_salted(hash, salted, salt.to_vec(), iterations);
        self.sha512 = Some(Box::new(keys));
        true
    }

    /// Encodes only the SCRAM-SHA-512 keys, which are stored and sent separately from the other
    /// keys. The result is empty if there are no SCRAM-SHA-512 keys.
    pub fn encode_sha512(&self) -> Vec<u8> {
        let Some(keys) = self.sha512.clone() else { return Vec::new() };
        let encoded = postcard::to_vec(&Sha512Keys { password: self.fingerprint(), keys });
        encoded.expect("the keys have only fields that postcard knows")
    }

    /// Restores the keys for SCRAM-SHA-512 from the output of [`Self::encode_sha512`]. Keys that
    /// belong to an earlier password are ignored. Such keys can remain in storage because older
    /// versions of this server do not update them when the password changes.
    pub fn decode_sha512(&mut self, encoded: &[u8]) {
        let decoded = postcard::take_from_bytes::<Sha512Keys>(encoded).ok().map(|(keys, _)| keys);
        let current = decoded.filter(|decoded| decoded.password == self.fingerprint());
        self.sha512 = current.map(|current| current.keys);
    }

    /// Returns the keys for SCRAM-SHA-256, or the keys for SCRAM-SHA-1 if an imported account has
    /// only those. [`Self::salt`] and [`Self::fingerprint`] are based on the returned keys.
    fn main_keys(&self) -> Option<&ScramKeys> {
        self.keys(HashFunction::Sha256).or_else(|| self.keys(HashFunction::Sha1))
    }

    /// Returns the keys for one hash function, or `None` if they are missing or incomplete.
    pub fn keys(&self, hash: HashFunction) -> Option<&ScramKeys> {
        let keys = match hash {
            HashFunction::Sha1 => &self.sha1,
            HashFunction::Sha256 => &self.sha256,
            HashFunction::Sha512 => self.sha512.as_deref()?,
        };
        let is_complete = keys.stored_key.len() == hash.length()
            && keys.server_key.len() == hash.length()
            && !keys.salt.is_empty();
        is_complete.then_some(keys)
    }

    /// Whether `password` is the account's password. Slow by design. A malformed password, such as
    /// one with forbidden characters, takes as long to check as one that is merely wrong.
    pub fn matches(&self, password: &str) -> bool {
        // accounts imported from other servers may have keys for one hash function only
        let available = [HashFunction::Sha256, HashFunction::Sha1].into_iter();
        let available = available.filter_map(|hash| Some((hash, self.keys(hash)?))).next();
        let Some((hash, keys)) = available else { return false };
        let prepared = prepare_password(password);
        let text = prepared.as_ref().map_or("", |prepared| prepared.as_str());
        let derived = ScramKeys::derive(hash, text, keys.salt.clone(), keys.iterations);
        prepared.is_ok() & bool::from(derived.stored_key.ct_eq(&keys.stored_key))
    }
}

impl ScramKeys {
    /// Derives the keys from a prepared password (RFC 5802 §3).
    pub(super) fn derive(
        hash: HashFunction,
        prepared: &str,
        salt: Vec<u8>,
        iterations: Iterations,
    ) -> Self {
        let salted = hash.pbkdf2(prepared.as_bytes(), &salt, iterations.get());
        Self::from_salted(hash, &Zeroizing::new(salted), salt, iterations)
    }

    fn from_salted(
        hash: HashFunction,
        salted: &[u8],
        salt: Vec<u8>,
        iterations: Iterations,
    ) -> Self {
        let client_key = Zeroizing::new(hash.hmac(salted, b"Client Key"));
        Self {
            salt,
            iterations,
            stored_key: hash.digest(&client_key),
            server_key: hash.hmac(salted, b"Server Key"),
        }
    }

    /// Keys that no password matches; see [`Credentials::decoy`].
    fn decoy(
        hash: HashFunction,
        name: &str,
        secret: &[u8],
        salt: Vec<u8>,
        iterations: Iterations,
    ) -> Self {
        Self {
            salt,
            iterations,
            stored_key: decoy_bytes(hash, "stored", name, secret),
            server_key: decoy_bytes(hash, "server", name, secret),
        }
    }
}

/// Pseudorandom bytes for decoy credentials. `label` says what they are for, such as the salt. The
/// same arguments always give the same bytes.
fn decoy_bytes(hash: HashFunction, label: &str, name: &str, secret: &[u8]) -> Vec<u8> {
    hash.hmac(secret, &[label.as_bytes(), &[0], name.as_bytes()].concat())
}

impl Drop for ScramKeys {
    fn drop(&mut self) {
        self.stored_key.zeroize();
        self.server_key.zeroize();
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("is_disabled", &self.is_disabled)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for ScramKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScramKeys").field("iterations", &self.iterations).finish_non_exhaustive()
    }
}

/// Rejects a new password that is empty or too long, because every login with that password would
/// fail.
///
/// # Errors
/// [`InvalidPassword`].
pub fn check_password_length(password: &str) -> Result<(), InvalidPassword> {
    match password.len() {
        0 => Err(InvalidPassword::Empty),
        1..=PASSWORD_BYTES_MAX => Ok(()),
        _ => Err(InvalidPassword::TooLong),
    }
}

/// Checks that `password` is acceptable as a new password. Does not hash the password.
///
/// # Errors
/// [`InvalidPassword`].
pub fn check_password(password: &str) -> Result<(), InvalidPassword> {
    prepare_password(password).map(drop)
}

/// Normalises a password for hashing, in the same way as clients do.
///
/// SASLprep (RFC 5802 §2.2) is tried first, because existing keys were made with it. But SASLprep
/// refuses characters newer than Unicode 3.2. A refused password goes through two steps instead:
/// 1. `OpaqueString` (RFC 8265 §4.2), the successor of SASLprep, rejects forbidden characters.
/// 2. Unicode NFKC makes the result match that of the many clients that apply only NFKC.
fn prepare_password(password: &str) -> Result<Zeroizing<String>, InvalidPassword> {
    check_password_length(password)?;
    if let Ok(prepared) = stringprep::saslprep(password)
        && !prepared.is_empty()
    {
        return Ok(Zeroizing::new(prepared.into_owned()));
    }
    let prepared =
        OpaqueString::enforce(password).map_err(|_| InvalidPassword::ForbiddenCharacter)?;
    let prepared = Zeroizing::new(prepared.into_owned());
    Ok(Zeroizing::new(prepared.nfkc().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(password: &str) -> Credentials {
        let iterations = Iterations::try_from(4096).expect("allowed");
        Credentials::from_password(password, [7; 16], iterations).expect("a password")
    }

    #[test]
    fn only_the_password_matches() {
        let credentials = credentials("r0m30 ünd");
        assert!(credentials.matches("r0m30 ünd"));
        for wrong in ["", "r0m30", "r0m30 ünd ", "\u{7}", &"x".repeat(1025)] {
            assert!(!credentials.matches(wrong), "{wrong}");
        }
        assert!(!format!("{credentials:?}").contains('['), "keys stay out of logs");
    }

    #[test]
    fn a_password_is_prepared_before_it_is_hashed() {
        // RFC 4013 §3 and §2.1: two spellings of one password
        for (one, other) in [
            ("I\u{ad}X", "IX"),
            ("\u{2168}", "IX"),
            ("\u{aa}", "a"),
            ("a\u{a0}b", "a b"),
            ("u\u{308}", "ü"),
        ] {
            assert!(credentials(one).matches(other), "{one}");
            assert!(credentials(other).matches(one), "{other}");
        }
        assert!(!credentials("IX").matches("ix"), "case matters");
    }

    #[test]
    fn invalid_password_is_refused_with_the_reason() {
        let longest = "x".repeat(PASSWORD_BYTES_MAX);
        assert!(Credentials::from_password(&longest, [7; 16], Iterations::default()).is_ok());
        let too_long = "x".repeat(PASSWORD_BYTES_MAX + 1);
        for (password, reason) in [
            ("", InvalidPassword::Empty),
            ("\u{ad}", InvalidPassword::ForbiddenCharacter),
            ("\u{7}", InvalidPassword::ForbiddenCharacter),
            ("\u{1F469}\u{200D}\u{1F680}", InvalidPassword::ForbiddenCharacter),
            (too_long.as_str(), InvalidPassword::TooLong),
        ] {
            let result = Credentials::from_password(password, [7; 16], Iterations::default());
            assert_eq!(result.err(), Some(reason), "{password:?}");
        }
    }

    #[test]
    fn length_of_new_passwords_is_limited() {
        let longest = "x".repeat(PASSWORD_BYTES_MAX);
        assert_eq!(check_password_length(&longest), Ok(()));
        assert_eq!(check_password_length(&format!("{longest}x")), Err(InvalidPassword::TooLong));
        assert_eq!(check_password_length(""), Err(InvalidPassword::Empty));
    }

    #[test]
    fn password_may_have_characters_newer_than_saslprep() {
        // emoji, a letter of Unicode 5.0, and text in both directions
        for password in ["correct 🐴 battery", "\u{1E9E}ß", "\u{627}1"] {
            assert!(credentials(password).matches(password), "{password}");
            assert!(!credentials(password).matches("x"), "{password}");
        }
        assert!(credentials("🐴u\u{308}").matches("🐴ü"), "two spellings of one password");
        // clients that normalise to NFKC use this text for SCRAM
        assert_eq!(
            prepare_password("🐴…").map(|prepared| prepared.to_string()),
            Ok("🐴...".into())
        );
    }

    /// Keys that were stored when only SASLprep was supported stay valid.
    #[test]
    fn keys_made_with_saslprep_stay_valid() {
        let iterations = Iterations::try_from(4096).expect("allowed");
        for (password, prepared) in [("I\u{ad}X", "IX"), ("\u{2168}", "IX"), ("pencil", "pencil")] {
            let keys = |hash| ScramKeys::derive(hash, prepared, vec![7; 16], iterations);
            let (sha1, sha256) = (keys(HashFunction::Sha1), keys(HashFunction::Sha256));
            let stored = Credentials { sha1, sha256, is_disabled: false, sha512: None };
            assert!(stored.matches(password) && stored == credentials(password), "{password}");
        }
    }

    #[test]
    fn decoy_credentials_are_stable_and_match_no_password() {
        let decoy = |name, secret| Credentials::decoy(name, secret, Iterations::default());
        let juliet = decoy("juliet", b"secret");
        assert_eq!(juliet, decoy("juliet", b"secret"));
        assert_ne!(juliet, decoy("romeo", b"secret"));
        assert_ne!(juliet, decoy("juliet", b"other"));
        assert!(!juliet.matches("") && !juliet.matches("secret"));
    }

    #[test]
    fn decoy_credentials_look_like_real_ones() {
        let iterations = Iterations::try_from(4096).expect("allowed");
        let (real, decoy) = (credentials("x"), Credentials::decoy("juliet", b"secret", iterations));
        for hash in [HashFunction::Sha1, HashFunction::Sha256] {
            let real = real.keys(hash).expect("whole");
            let decoy = decoy.keys(hash).expect("whole");
            assert_eq!(real.salt.len(), decoy.salt.len());
            assert_eq!(real.iterations, decoy.iterations);
        }
    }

    #[test]
    fn sha_512_keys_belong_to_one_password() {
        let mut complete = credentials("pencil");
        complete.add_sha512("pencil");
        let salted = HashFunction::Sha512.pbkdf2(b"pencil", &[7; 16], 4096);
        let mut upgraded = credentials("pencil");
        assert!(!upgraded.add_salted_sha512(&salted[1..]), "of another length");
        assert!(upgraded.add_salted_sha512(&salted) && upgraded == complete);

        let encoded = complete.encode_sha512();
        let decode = |password| {
            let mut credentials = credentials(password);
            credentials.decode_sha512(&encoded);
            credentials
        };
        assert_eq!(decode("pencil"), complete);
        assert!(decode("another").keys(HashFunction::Sha512).is_none());
        assert!(credentials("pencil").encode_sha512().is_empty());
    }

    #[test]
    fn decoy_sha_512_keys_have_the_salt_of_the_others() {
        let decoy = Credentials::decoy("juliet", b"secret", Iterations::default());
        for credentials in [credentials("x"), decoy] {
            let filled = credentials.with_decoy_sha512("juliet", b"secret");
            let salt = |hash| filled.keys(hash).map(|keys| (keys.salt.clone(), keys.iterations));
            assert!(salt(HashFunction::Sha512).is_some());
            assert_eq!(salt(HashFunction::Sha512), salt(HashFunction::Sha256));
        }
        let mut own = credentials("x");
        own.add_sha512("x");
        assert_eq!(own.clone().with_decoy_sha512("juliet", b"secret"), own);
    }

    #[test]
    fn stored_iteration_count_must_be_within_bounds() {
        let stored = serde_json::to_string(&credentials("x")).expect("text");
        assert_eq!(serde_json::from_str::<Credentials>(&stored).ok(), Some(credentials("x")));
        for count in ["0", "4095", "1000001", "2147483648"] {
            let stored = stored.replace("4096", count);
            assert!(serde_json::from_str::<Credentials>(&stored).is_err(), "{count}");
        }
    }

    #[test]
    fn incomplete_scram_keys_are_ignored() {
        let cuts: [fn(&mut ScramKeys); 3] = [
            |keys| keys.stored_key.truncate(20),
            |keys| keys.server_key.clear(),
            |keys| keys.salt.clear(),
        ];
        for cut in cuts {
            let mut credentials = credentials("x");
            cut(&mut credentials.sha256);
            assert!(
                credentials.keys(HashFunction::Sha256).is_none()
                    && credentials.keys(HashFunction::Sha1).is_some()
            );
            assert!(credentials.matches("x") && !credentials.matches("y"), "the others are enough");
        }
    }
}
