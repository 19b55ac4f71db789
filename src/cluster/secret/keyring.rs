//! The valid cookies, which are secrets that all nodes of the cluster share. This node uses the
//! first cookie to authenticate itself and to encrypt, and accepts any valid cookie from other
//! nodes. To change the cookie of a running cluster, add the new one on all nodes, then put it
//! first on all nodes, then remove the old one.

use std::fmt;
use std::path::Path;
use std::sync::{Arc, Once};

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use data_encoding::HEXLOWER;
use jabiru_host::process::ProcessLocal;
use jabiru_net::secret_file::parse_secrets;
use jabiru_util::warn;
use parking_lot::RwLock;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::secret::cookie::{Cookie, CookieError, CookieKeyPurpose};

/// Maximum number of valid cookies: two, so that a running cluster can change from one to the
/// other.
pub const COOKIES_MAX: usize = 2;

/// Length of a cookie's fingerprint in hex digits: enough to distinguish two cookies, too few to
/// reveal one.
const FINGERPRINT_DIGITS: usize = 8;

/// Length in bytes of the random nonce that `Keyring::seal` prepends to each value that it
/// encrypts.
const NONCE_BYTES: usize = 24;

/// Keys derived from the valid cookies.
///
/// Each purpose, such as gossip or dialback, has a list with one key per cookie, in the order of
/// the cookies. This node signs and encrypts with the first key, and accepts any key of the list
/// from other nodes.
pub struct CookieKeys {
    pub(crate) mesh: Vec<Zeroizing<[u8; 32]>>,
    pub(crate) gossip: Vec<XChaCha20Poly1305>,
    fingerprints: Vec<String>,
    dialback: Vec<Zeroizing<[u8; 32]>>,
    /// Key for generating fake login parameters for accounts that do not exist, so that clients
    /// cannot find out which accounts exist. It is derived from the first cookie.
    decoy_accounts: Zeroizing<[u8; 32]>,
    secrets: Vec<XChaCha20Poly1305>,
}

/// A decrypted secret from a durable table, as [`Keyring::open`] returns it.
pub struct OpenedSecret {
    /// The decrypted secret.
    pub secret: Zeroizing<Vec<u8>>,
    /// Whether the secret was encrypted with a cookie other than the first. If so, the caller
    /// should encrypt it again, so that it stays readable when that cookie is removed.
    pub is_old: bool,
}

/// Keys derived from the valid cookies, shared by all modules that use them. [`Keyring::reload`]
/// replaces them.
pub struct Keyring(RwLock<Arc<CookieKeys>>);

impl CookieKeys {
    fn of(cookies: &[Cookie]) -> Self {
        let ciphers = |purpose| -> Vec<XChaCha20Poly1305> {
            let keys = cookies.iter().map(|cookie| cookie.key(purpose));
            keys.map(|key| XChaCha20Poly1305::new((&*key).into())).collect()
        };
        Self {
            mesh: cookies.iter().map(|cookie| cookie.key(CookieKeyPurpose::Mesh)).collect(),
            gossip: ciphers(CookieKeyPurpose::Gossip),
            secrets: ciphers(CookieKeyPurpose::StoredSecrets),
            fingerprints: cookies.iter().map(fingerprint).collect(),
            dialback: cookies.iter().map(|cookie| cookie.key(CookieKeyPurpose::Dialback)).collect(),
            decoy_accounts: cookies
                .first()
                .map(|cookie| cookie.key(CookieKeyPurpose::DecoyAccounts))
                .unwrap_or_default(),
        }
    }
}

impl Keyring {
    /// Keyring with one cookie.
    pub fn of(cookie: &Cookie) -> Arc<Self> {
        Arc::new(Self(RwLock::new(Arc::new(CookieKeys::of(std::slice::from_ref(cookie))))))
    }

    /// Creates a keyring from the cookies in `text`, one per line.
    ///
    /// # Errors
    /// [`CookieError`].
    pub fn new(text: &str) -> Result<Arc<Self>, CookieError> {
        Ok(Arc::new(Self(RwLock::new(Arc::new(CookieKeys::of(&parse_cookies(text)?))))))
    }

    /// Reads a keyring from the cookie file at `path`. Only the file's owner may have read access.
    ///
    /// # Errors
    /// [`CookieError`].
    pub fn read(path: &Path) -> Result<Arc<Self>, CookieError> {
        Self::new(&Cookie::read_file(path)?)
    }

    /// Replaces the cookies by those in the file at `path`, and returns whether they have changed.
    /// New cookies apply at once; existing connections stay.
    ///
    /// # Errors
    /// [`CookieError`]; then nothing changes.
    pub fn reload(&self, path: &Path) -> Result<bool, CookieError> {
        let keys = CookieKeys::of(&parse_cookies(&Cookie::read_file(path)?)?);
        let mut current = self.0.write();
        let has_changed = current.fingerprints != keys.fingerprints;
        if has_changed {
            *current = Arc::new(keys);
        }
        Ok(has_changed)
    }

    /// The keys of the cookies that are valid now.
    pub fn keys(&self) -> Arc<CookieKeys> {
        Arc::clone(&self.0.read())
    }

    /// Returns the key for generating fake login parameters for accounts that do not exist, so that
    /// clients cannot find out which accounts exist. The key is derived from the first cookie.
    pub fn decoy_account_key(&self) -> Zeroizing<[u8; 32]> {
        self.keys().decoy_accounts.clone()
    }

    /// Returns the keys for server dialback (XEP-0220), one for each valid cookie. This node signs
    /// with the first key, and accepts signatures made with any of them. All nodes of the cluster
    /// have the same keys.
    pub fn dialback_keys(&self) -> Vec<Zeroizing<[u8; 32]>> {
        self.keys().dialback.clone()
    }

    /// Encrypts a secret with the first cookie, so that it can be stored on disk. `context` says
    /// what the secret belongs to, such as a domain. The same `context` is required to decrypt the
    /// secret. Returns `None` if there is no cookie.
    pub fn seal(&self, context: &str, secret: &[u8]) -> Option<Vec<u8>> {
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let secret = Payload { msg: secret, aad: context.as_bytes() };
        let sealed = self.keys().secrets.first()?.encrypt(&XNonce::from(nonce), secret);
        Some([&nonce[..], &sealed.ok()?].concat())
    }

    /// Decrypts a secret that any node has encrypted with [`Self::seal`]. Returns `None` if the
    /// secret is damaged, if `context` does not match, or if this node does not have the cookie
    /// that was used.
    pub fn open(&self, context: &str, sealed: &[u8]) -> Option<OpenedSecret> {
        let (nonce, sealed) = sealed.split_first_chunk::<NONCE_BYTES>()?;
        self.keys().secrets.iter().enumerate().find_map(|(index, cipher)| {
            let sealed = Payload { msg: sealed, aad: context.as_bytes() };
            let secret = cipher.decrypt(&XNonce::from(*nonce), sealed).ok()?;
            Some(OpenedSecret { secret: Zeroizing::new(secret), is_old: index > 0 })
        })
    }

    /// Fingerprints of the valid cookies; the first cookie is the one in use. Fingerprints show
    /// whether two nodes have the same cookies, without revealing them.
    pub fn fingerprints(&self) -> Vec<String> {
        self.keys().fingerprints.clone()
    }
}

/// Reads cookies as other secrets are read, with one exception. Released versions take invisible
/// marks for a part of the cookie. They stay, because other nodes and stored secrets depend on it.
fn parse_cookies(text: &str) -> Result<Vec<Cookie>, CookieError> {
    let secrets = parse_secrets(text);
    let clean = secrets.iter().map(|secret| secret.as_str());
    let Ok(marked) = cookies_of(text.lines().filter(|line| !line.trim().is_empty())) else {
        return cookies_of(clean);
    };
    if marked.iter().map(Cookie::text).ne(clean) {
        // the file is read every few seconds
        static WARNING: ProcessLocal<Once> = ProcessLocal::new(Once::new);
        WARNING.call_once(|| { warn!(
            "a cookie has an invisible character, such as a byte-order mark: it differs from one \
             that looks the same. Give all nodes exact copies of one file"
        );});
    }
    Ok(marked)
}

fn cookies_of<'a>(lines: impl Iterator<Item = &'a str>) -> Result<Vec<Cookie>, CookieError> {
    let cookies = lines.map(Cookie::new).collect::<Result<Vec<_>, _>>()?;
    match cookies.len() {
        0 => Err(CookieError::TooShort),
        count if count > COOKIES_MAX => Err(CookieError::TooMany),
        _ => Ok(cookies),
    }
}

fn fingerprint(cookie: &Cookie) -> String {
    let hash = Sha256::digest(*cookie.key(CookieKeyPurpose::Fingerprint));
    let mut digits = HEXLOWER.encode(&hash);
    digits.truncate(FINGERPRINT_DIGITS);
    digits
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyring").field(&self.fingerprints()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const OLD: &str = "0123456789abcdef";
    const NEW: &str = "fedcba9876543210";

    #[test]
    fn keyring_uses_the_first_cookie_and_accepts_both() {
        let both = Keyring::new(&format!("{OLD}\n{NEW}\n")).expect("two cookies");
        let new = Keyring::of(&Cookie::new(NEW).expect("long enough"));
        let (both, new) = (both.keys(), new.keys());
        assert_eq!((both.mesh.len(), both.gossip.len()), (2, 2));
        assert_eq!(both.mesh.get(1), new.mesh.first());
        assert!(matches!(Keyring::new(""), Err(CookieError::TooShort)));
        assert!(matches!(Keyring::new(&format!("{OLD}\nshort")), Err(CookieError::TooShort)));
        let three = format!("{OLD}\n{NEW}\n{OLD}x");
        assert!(matches!(Keyring::new(&three), Err(CookieError::TooMany)));
    }

    #[test]
    fn sealed_secret_is_opened_while_its_cookie_is_accepted() {
        let ring = |text: &str| Keyring::new(text).expect("cookies");
        let sealed = ring(OLD).seal("a key", b"secret").expect("sealed");
        let opened = ring(&format!("{NEW}\n{OLD}")).open("a key", &sealed).expect("it is accepted");
        assert!(*opened.secret == b"secret" && opened.is_old);
        assert!(ring(OLD).open("a key", &sealed).is_some_and(|opened| !opened.is_old));
        assert!(ring(NEW).open("a key", &sealed).is_none());
        assert!(ring(OLD).open("another key", &sealed).is_none());
        assert!(ring(OLD).open("a key", &sealed[..NONCE_BYTES - 1]).is_none());
    }

    #[test]
    fn keyring_stays_the_same_if_its_file_becomes_invalid() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("cookie");
        fs::write(&path, OLD).expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("mode");
        let ring = Keyring::read(&path).expect("a cookie");
        let before = ring.fingerprints();
        assert_eq!(ring.reload(&path).ok(), Some(false));
        fs::write(&path, "short").expect("written");
        assert!(ring.reload(&path).is_err());
        assert_eq!(ring.fingerprints(), before);
        fs::write(&path, format!("{NEW}\n{OLD}")).expect("written");
        assert_eq!(ring.reload(&path).ok(), Some(true));
        assert_eq!(ring.fingerprints().get(1), before.first());
    }
}
