//! The supported SASL mechanisms, and on which channels each can be offered.
//!
//! The mechanisms are implemented in `scram` and `plain`.

use serde::{Deserialize, Serialize};

use crate::hash::HashFunction;

/// A supported mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Mechanism {
    /// SCRAM (RFC 5802, RFC 7677, draft-melnikov-scram-sha-512).
    Scram {
        /// The hash function.
        hash: HashFunction,
        /// Whether this is the `-PLUS` variant, which uses channel binding.
        is_bound: bool,
    },
    /// `PLAIN` (RFC 4616); only with TLS.
    Plain,
    /// `OAUTHBEARER` (RFC 7628): the client sends a signed token; only with TLS. Offered
    /// automatically for domains whose accounts log in with signed tokens. The configured list of
    /// mechanisms cannot contain it.
    Bearer,
    /// `EXTERNAL` (RFC 4422, appendix A): the client's certificate names the account (XEP-0178 §2).
    /// Offered automatically to clients with such a certificate. The configured list of mechanisms
    /// cannot contain it.
    External,
    /// `ANONYMOUS` (RFC 4505): the client becomes a guest (XEP-0175); only with TLS. Offered
    /// automatically for domains that allow guests. The configured list of mechanisms cannot
    /// contain it.
    Anonymous,
}

/// Whether a stream is encrypted, and whether authentication can be bound to its TLS connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChannelSecurity {
    /// No encryption.
    Plain,
    /// TLS without channel binding.
    Tls,
    /// TLS with channel binding.
    Bindable,
}

/// The configuration names a mechanism that does not exist or that operators cannot choose.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "no such mechanism; there are SCRAM-SHA-512-PLUS, SCRAM-SHA-256-PLUS, SCRAM-SHA-1-PLUS, \
     SCRAM-SHA-512, SCRAM-SHA-256, SCRAM-SHA-1 and PLAIN"
)]
pub struct UnknownMechanism;

impl Mechanism {
    /// All mechanisms that can be configured, the best first.
    pub const ALL: [Self; 7] = [
        Self::scram(HashFunction::Sha512, true),
        Self::scram(HashFunction::Sha256, true),
        Self::scram(HashFunction::Sha1, true),
        Self::scram(HashFunction::Sha512, false),
        Self::scram(HashFunction::Sha256, false),
        Self::scram(HashFunction::Sha1, false),
        Self::Plain,
    ];

    /// The mechanisms that are offered by default. SCRAM-SHA-512 is not among them, because
    /// accounts that have no keys for it would fail to log in. The server cannot offer it to some
    /// accounts only: a client chooses a mechanism before it names its account.
    pub const DEFAULT: [Self; 5] = [
        Self::scram(HashFunction::Sha256, true),
        Self::scram(HashFunction::Sha1, true),
        Self::scram(HashFunction::Sha256, false),
        Self::scram(HashFunction::Sha1, false),
        Self::Plain,
    ];

    const fn scram(hash: HashFunction, is_bound: bool) -> Self {
        Self::Scram { hash, is_bound }
    }

    /// The hash function of a SCRAM mechanism; `None` for other mechanisms.
    pub fn hash(self) -> Option<HashFunction> {
        match self {
            Self::Scram { hash, .. } => Some(hash),
            Self::Plain | Self::Bearer | Self::External | Self::Anonymous => None,
        }
    }

    /// The registered name (RFC 5802 §4, RFC 7677 §2).
    pub fn name(self) -> &'static str {
        match self {
            Self::Scram { hash, is_bound } => match (hash, is_bound) {
                (HashFunction::Sha512, true) => "SCRAM-SHA-512-PLUS",
                (HashFunction::Sha512, false) => "SCRAM-SHA-512",
                (HashFunction::Sha256, true) => "SCRAM-SHA-256-PLUS",
                (HashFunction::Sha1, true) => "SCRAM-SHA-1-PLUS",
                (HashFunction::Sha256, false) => "SCRAM-SHA-256",
                (HashFunction::Sha1, false) => "SCRAM-SHA-1",
            },
            Self::Plain => "PLAIN",
            Self::Bearer => "OAUTHBEARER",
            Self::External => "EXTERNAL",
            Self::Anonymous => "ANONYMOUS",
        }
    }

    /// Finds the mechanism with this name. Names are in capitals (RFC 4422 §3.1).
    pub fn find(name: &str) -> Option<Self> {
        let mut all = Self::ALL.into_iter().chain([Self::Bearer, Self::External, Self::Anonymous]);
        all.find(|mechanism| mechanism.name() == name)
    }

    /// Whether this is a `-PLUS` mechanism.
    pub fn is_bound(self) -> bool {
        matches!(self, Self::Scram { is_bound: true, .. })
    }

    /// Whether the mechanism is possible and safe on a stream with this security.
    pub fn fits(self, channel: ChannelSecurity) -> bool {
        match channel {
            ChannelSecurity::Plain => matches!(self, Self::Scram { is_bound: false, .. }),
            ChannelSecurity::Tls => !self.is_bound(),
            ChannelSecurity::Bindable => true,
        }
    }
}

impl TryFrom<String> for Mechanism {
    type Error = UnknownMechanism;

    fn try_from(name: String) -> Result<Self, UnknownMechanism> {
        Self::find(&name).filter(|found| Self::ALL.contains(found)).ok_or(UnknownMechanism)
    }
}

impl From<Mechanism> for String {
    fn from(mechanism: Mechanism) -> Self {
        mechanism.name().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(channel: ChannelSecurity, expected: &str) {
        let fits = Mechanism::DEFAULT.into_iter().filter(|mechanism| mechanism.fits(channel));
        let names: Vec<_> = fits.map(Mechanism::name).collect();
        assert_eq!(names.join(" "), expected);
    }

    #[test]
    fn plain_is_offered_only_with_tls() {
        check(ChannelSecurity::Plain, "SCRAM-SHA-256 SCRAM-SHA-1");
        check(ChannelSecurity::Tls, "SCRAM-SHA-256 SCRAM-SHA-1 PLAIN");
        check(
            ChannelSecurity::Bindable,
            "SCRAM-SHA-256-PLUS SCRAM-SHA-1-PLUS SCRAM-SHA-256 SCRAM-SHA-1 PLAIN",
        );
    }

    #[test]
    fn mechanism_name_round_trip() {
        for mechanism in Mechanism::ALL {
            assert_eq!(Mechanism::find(mechanism.name()), Some(mechanism));
        }
        assert_eq!(Mechanism::find("OAUTHBEARER"), Some(Mechanism::Bearer));
        assert_eq!(Mechanism::find("EXTERNAL"), Some(Mechanism::External));
        for unconfigurable in ["OAUTHBEARER", "EXTERNAL", "ANONYMOUS"] {
            assert!(Mechanism::try_from(unconfigurable.to_owned()).is_err());
        }
        for unknown in ["", "scram-sha-1", "SCRAM-SHA-1 ", "DIGEST-MD5"] {
            assert_eq!(Mechanism::find(unknown), None, "{unknown}");
            assert!(Mechanism::try_from(unknown.to_owned()).is_err());
        }
    }
}
