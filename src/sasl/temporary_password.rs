//! Further passwords of an account that the server makes up, and that hold for a short time.
//!
//! A SCRAM server names the salt before it knows which password the client has. So the keys of a
//! temporary password are derived with the salt of the account's own, and every client can use it
//! with every mechanism.

use std::fmt;

use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use crate::credentials::{Credentials, ScramKeys};
use crate::hash::HashFunction;

/// What verifies a temporary password. New fields may only be appended.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryPassword {
    /// SHA-256 of the password, which is too long to guess.
    digest: Vec<u8>,
    /// Keys for each hash function for which the account has some.
    keys: Vec<ScramKeys>,
}

impl TemporaryPassword {
    /// Derives the keys of `password`, random letters and digits, for an account with these
    /// credentials. Takes some milliseconds of processor time.
    pub fn derive(password: &str, account: &Credentials) -> Self {
        let derive = |hash| {
            let own = account.keys(hash)?;
            Some(ScramKeys::derive(hash, password, own.salt.clone(), own.iterations))
        };
        let hashes = [HashFunction::Sha1, HashFunction::Sha256, HashFunction::Sha512];
        Self {
            digest: HashFunction::Sha256.digest(password.as_bytes()),
            keys: hashes.into_iter().filter_map(derive).collect(),
        }
    }

    /// Whether `password` is this one.
    pub fn matches(&self, password: &str) -> bool {
        HashFunction::Sha256.digest(password.as_bytes()).ct_eq(&self.digest).into()
    }

    /// The keys for SCRAM with `hash`.
    pub(super) fn keys(&self, hash: HashFunction) -> Option<&ScramKeys> {
        self.keys.iter().find(|keys| keys.stored_key.len() == hash.length())
    }
}

impl fmt::Debug for TemporaryPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TemporaryPassword").finish_non_exhaustive()
    }
}
