//! Files with the passwords, keys and tokens of connections to other programs.
//!
//! Each line that is not blank is a secret, without the white space around it. A file is read at
//! each use, so a secret that has been replaced needs neither a reload nor a restart.
//!
//! A file may be UTF-8 or UTF-16. A user's password that is given to a command is not such a secret: it
//! keeps the white space around it.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use jabiru_host::fs::{self, File};
use jabiru_util::text_lines::{lines, trim};
use jabiru_util::units::utf8;
use jabiru_util::{info, warn};
use parking_lot::Mutex;
use zeroize::Zeroizing;

/// A larger file is refused. Unmeasured default, enough for hundreds of public keys.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The secrets of one file, in its order.
pub type Secrets = Arc<[Zeroizing<String>]>;

/// A file with secrets, and the last usable ones that it had.
pub struct SecretFile {
    path: PathBuf,
    is_valid: fn(&str) -> bool,
    last: Mutex<LastRead>,
}

struct LastRead {
    secrets: Secrets,
    has_failed: bool,
}

/// The secrets in a text.
pub fn parse_secrets(text: &str) -> Secrets {
    let filled = lines(text).map(trim).filter(|line| !line.is_empty());
    filled.map(|line| Zeroizing::new(line.to_owned())).collect()
}

/// The content of a file with secrets, as it is.
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn read_secret_bytes(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::new());
    if File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it has more than 1 MiB"));
    }
    Ok(bytes)
}

/// The text of a file with secrets, for [`parse_secrets`]. A file in UTF-8 is returned as it is.
///
/// # Errors
/// The file cannot be read, or is not text.
pub fn read_secret_text(path: &Path) -> io::Result<Zeroizing<String>> {
    let bytes = std::mem::take(&mut *read_secret_bytes(path)?);
    let text =
        String::from_utf8(bytes).or_else(|error| String::from_utf8(utf8(error.into_bytes())));
    text.map(Zeroizing::new)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is not text: save it as UTF-8"))
}

/// The secrets that a file has, if any.
///
/// # Errors
/// The file cannot be read, or is not text.
pub fn read_secrets(path: &Path) -> io::Result<Secrets> {
    read_secret_text(path).map(|text| parse_secrets(&text))
}

fn read_usable(path: &Path, is_valid: fn(&str) -> bool) -> io::Result<Secrets> {
    let secrets = read_secrets(path)?;
    if secrets.is_empty() {
        Err(io::Error::new(io::ErrorKind::InvalidInput, "the file is empty"))
    } else if secrets.iter().all(|secret| is_valid(secret)) {
        Ok(secrets)
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidInput, "a line is not a valid secret"))
    }
}

impl SecretFile {
    /// Opens a file that has a secret.
    ///
    /// # Errors
    /// As [`read_secrets`], and `InvalidInput` if it has none.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::open_checked(path, |_| true)
    }

    /// Opens a file whose secrets must all pass `is_valid`, at each use.
    ///
    /// # Errors
    /// As [`Self::open`], and `InvalidInput` if one does not.
    pub fn open_checked(path: &Path, is_valid: fn(&str) -> bool) -> io::Result<Self> {
        Ok(Self::new(path, is_valid, read_usable(path, is_valid)?))
    }

    /// Opens a file that may be empty.
    ///
    /// # Errors
    /// As [`read_secrets`].
    pub fn open_optional(path: &Path) -> io::Result<Self> {
        Ok(Self::new(path, |_| true, read_secrets(path)?))
    }

    fn new(path: &Path, is_valid: fn(&str) -> bool, secrets: Secrets) -> Self {
        let last = Mutex::new(LastRead { has_failed: secrets.is_empty(), secrets });
        Self { path: path.to_owned(), is_valid, last }
    }

    /// All secrets. While the file is missing or unusable, as in the middle of its replacement,
    /// these are the former ones.
    pub fn all(&self) -> Secrets {
        // a pipe can be read only once
        if fs::metadata(&self.path).is_ok_and(|metadata| !metadata.is_file()) {
            return Arc::clone(&self.last.lock().secrets);
        }
        let read = read_usable(&self.path, self.is_valid);
        let path = self.path.display();
        let mut last = self.last.lock();
        let had_failed = std::mem::replace(&mut last.has_failed, read.is_err());
        match read {
            Ok(secrets) if secrets != last.secrets => {
                info!(%path, "a secret has changed: the new one is used");
                last.secrets = secrets;
            }
            Err(error) if !had_failed => {
                warn!(%path, %error, "cannot read a secret again: the old one stays in use");
            }
            _ => {}
        }
        Arc::clone(&last.secrets)
    }

    /// The first of [`Self::all`].
    pub fn first(&self) -> Zeroizing<String> {
        self.all().first().cloned().unwrap_or_default()
    }
}

impl fmt::Debug for SecretFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretFile").field("path", &self.path).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn secret_files_are_read_as_people_save_them() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let utf_16 = "\u{feff}a bö\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let texts = ["a bö", "a bö  \n", "\u{feff}\r\n\ta bö\u{a0}\r\n\x1a", "a bö\u{200b}\rold\r"];
        for bytes in texts.map(Vec::from).into_iter().chain([utf_16]) {
            fs::write(&file, &bytes).expect("writable");
            assert_eq!(
                *SecretFile::open(file.path()).expect("usable").first(),
                "a bö",
                "{bytes:?}"
            );
        }
    }

    #[test]
    fn secret_is_replaced_only_by_a_usable_one() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        assert!(SecretFile::open(file.path()).is_err());
        fs::write(&file, "old").expect("writable");
        let secret = SecretFile::open_checked(file.path(), |line| line.len() == 3).expect("usable");
        for (text, expected) in [("", "old"), ("ne", "old"), ("new", "new"), (" \n", "new")] {
            fs::write(&file, text).expect("writable");
            assert_eq!(*secret.first(), expected);
        }
        drop(file);
        assert_eq!(*secret.first(), "new");
    }
}
