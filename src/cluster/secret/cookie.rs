//! The cookie: the secret that all nodes of a cluster share. A node that knows it is trusted
//! completely, as with Erlang's cookie.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hkdf::Hkdf;
use jabiru_host::fs;
use jabiru_net::secret_file::read_secret_text;
use jabiru_util::shell::{shell_operand, shell_word};
use rand::TryRng;
use sha2::Sha256;
use zeroize::Zeroizing;

/// Minimum length of a cookie in bytes: 128 bits.
const BYTES_MIN: usize = 16;

/// Number of random bytes in a generated cookie.
const GENERATED_BYTES: usize = 32;

/// Environment variable that may contain the cookie.
pub const COOKIE_VARIABLE: &str = "JABIRU_COOKIE";

/// Purpose of a key that is derived from the cookie. Each purpose has its own key, so that a leaked
/// key does not expose the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CookieKeyPurpose {
    /// Encrypting gossip datagrams.
    Gossip,
    /// Proving in the handshake with another node that this node knows the cookie.
    Mesh,
    /// Generating login parameters for accounts that do not exist (decoy accounts).
    DecoyAccounts,
    /// Dialback keys (XEP-0185).
    Dialback,
    /// Encrypting secrets in the durable tables.
    StoredSecrets,
    /// Computing a fingerprint that lets operators check whether all nodes have the same cookie.
    Fingerprint,
}

/// A cookie of at least 16 bytes; erased from memory when dropped.
pub struct Cookie(Zeroizing<Vec<u8>>);

/// Why there is no valid cookie.
#[derive(Debug, thiserror::Error)]
pub enum CookieError {
    /// The file cannot be read.
    #[error(
        "cannot read the cookie file {path}; `jabiru cookie --write {}` creates one, and all nodes need the same cookie",
        shell_word(.path.display())
    )]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// Other users can read the file.
    #[error(
        "the cookie file {path} can be read by others (mode {mode:03o}); run `chmod 600 {}`",
        shell_operand(.path.display())
    )]
    NotPrivate {
        /// Path of the file.
        path: PathBuf,
        /// Permissions of the file.
        mode: u32,
    },
    /// The cookie is shorter than 16 bytes.
    #[error("a cookie needs at least {BYTES_MIN} bytes; `jabiru cookie` generates one")]
    TooShort,
    /// The file has more than two cookies.
    #[error(
        "at most two cookies are allowed, one per line: the one in use, then another accepted one"
    )]
    TooMany,
}

impl Cookie {
    /// Generates a cookie from the kernel's random source.
    ///
    /// # Errors
    /// If the kernel provides no random bytes.
    pub fn generate() -> io::Result<Self> {
        let mut bytes = Zeroizing::new([0; GENERATED_BYTES]);
        rand::rngs::SysRng.try_fill_bytes(&mut *bytes).map_err(io::Error::other)?;
        Ok(Self(Zeroizing::new(URL_SAFE_NO_PAD.encode(*bytes).into_bytes())))
    }

    /// Creates a cookie from `text`, trimming white space at both ends. Fails if fewer than 16
    /// bytes remain.
    pub fn new(text: &str) -> Result<Self, CookieError> {
        let text = text.trim();
        if text.len() < BYTES_MIN {
            return Err(CookieError::TooShort);
        }
        Ok(Self(Zeroizing::new(text.as_bytes().to_vec())))
    }

    /// Returns the text of the cookie file at `path`. Fails if other users can read the file.
    ///
    /// The file has one cookie, or two while the operator changes the cookie: the old and the new
    /// one.
    ///
    /// # Errors
    /// [`CookieError`].
    pub fn read_file(path: &Path) -> Result<Zeroizing<String>, CookieError> {
        use std::os::unix::fs::PermissionsExt;
        let read_error = |source| CookieError::Read { path: path.to_owned(), source };
        let mode = fs::metadata(path).map_err(read_error)?.permissions().mode() & 0o777;
        if mode & 0o077 != 0 {
            return Err(CookieError::NotPrivate { path: path.to_owned(), mode });
        }
        read_secret_text(path).map_err(read_error)
    }

    /// Text of the cookie, to be written to a file or shown to the operator.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }

    /// Derives the key for one purpose from the cookie (HKDF-SHA256, RFC 5869).
    pub fn key(&self, purpose: CookieKeyPurpose) -> Zeroizing<[u8; 32]> {
        let label: &[u8] = match purpose {
            CookieKeyPurpose::Gossip => b"jabiru 1 gossip",
            CookieKeyPurpose::Mesh => b"jabiru 1 mesh",
            CookieKeyPurpose::DecoyAccounts => b"jabiru 1 made-up accounts",
            CookieKeyPurpose::Dialback => b"jabiru 1 dialback",
            CookieKeyPurpose::StoredSecrets => b"jabiru 1 stored secrets",
            CookieKeyPurpose::Fingerprint => b"jabiru 1 fingerprint",
        };
        let mut key = Zeroizing::new([0; 32]);
        Hkdf::<Sha256>::new(None, &self.0)
            .expand(label, &mut *key)
            .expect("32 bytes are far below the limit of HKDF");
        key
    }
}

impl fmt::Debug for Cookie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cookie(..)")
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn cookie_file_that_others_can_read_is_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("cookie");
        let cookie = Cookie::generate().expect("random bytes");
        fs::write(&path, cookie.text()).expect("written");
        for (mode, is_fine) in [(0o600, true), (0o400, true), (0o640, false), (0o604, false)] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("mode");
            assert_eq!(Cookie::read_file(&path).is_ok(), is_fine, "{mode:o}");
        }
    }

    #[test]
    fn short_cookie_is_refused_and_debug_output_hides_it() {
        assert!(matches!(Cookie::new("monster"), Err(CookieError::TooShort)));
        let cookie = Cookie::new(" 0123456789abcdef\n").expect("long enough");
        assert_eq!(cookie.text(), "0123456789abcdef");
        assert_eq!(format!("{cookie:?}"), "Cookie(..)");
    }

    #[test]
    fn cookie_derives_a_distinct_key_for_each_purpose() {
        let cookie = Cookie::new("0123456789abcdef").expect("long enough");
        assert_ne!(cookie.key(CookieKeyPurpose::Gossip), cookie.key(CookieKeyPurpose::Mesh));
        let other = Cookie::new("0123456789abcdeF").expect("long enough");
        assert_ne!(cookie.key(CookieKeyPurpose::Gossip), other.key(CookieKeyPurpose::Gossip));
    }
}
