//! The rows in which the cluster stores its ACME certificates and the state of their orders. They
//! all have the same home node, which orders the certificates.
//!
//! Private keys are encrypted with the cluster's cookie, a secret that all nodes share.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_store::DurableTables;
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::Place;
use jabiru_store::table::GlobalTable;
use serde::{Deserialize, Serialize};

/// The name that decides the home node of the rows.
pub(super) const OWNER: &str = "ACME";

/// All rows. The tag at the beginning of a key says what the value is.
pub(super) const ROWS: GlobalTable<str, Bytes> =
    GlobalTable::global(44, OWNER).stored_at(Place::settings(OWNER));

/// Key tag for certificates. The certificate's domain follows.
const CERTIFICATE: &str = "certificate ";
/// Key tag for former certificates. `former_name` follows.
const FORMER: &str = "former ";
/// Key tag for [`OrderAttempt`] rows. The certificate's domain follows.
const ATTEMPT: &str = "attempt ";
/// Key tag for the cluster's ACME account. The URL of the authority's directory follows.
#[cfg(feature = "acme")]
const ACCOUNT: &str = "account ";

/// Stored form of an issued certificate. Add new fields only at the end, so that older versions can
/// still decode the row.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IssuedCertificate {
    /// The address of the authority's directory.
    pub(super) directory: String,
    /// The certificate chain in PEM, beginning with the certificate of this server.
    pub(super) chain: String,
    /// The private key in PEM, encrypted with the cluster's cookie.
    pub(super) key: Vec<u8>,
}

/// Stored record of the last attempt to order a certificate. Add new fields only at the end, so
/// that older versions can still decode the row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OrderAttempt {
    /// The node that started the attempt. If it is no longer in the cluster while `is_running` is
    /// still set, a crash has interrupted the attempt.
    pub(super) node: NodeId,
    /// Whether the attempt has not finished yet.
    pub(super) is_running: bool,
    /// The address of the authority's directory.
    pub(super) directory: String,
    /// The names for which the certificate was ordered.
    pub(super) names: Vec<String>,
    /// Failed attempts since the last success. A running attempt counts as failed until it
    /// succeeds.
    pub(super) failures: u32,
    /// Earliest time at which the certificate may be ordered again, in seconds since 1970. The
    /// value 0 means immediately.
    pub(super) retry_at: u64,
    /// Why the latest finished attempt failed; empty if none has failed since the last success.
    pub(super) error: String,
    /// Whether an operator has requested a new certificate, whatever the age of the present one.
    pub(super) is_renewal_requested: bool,
}

impl fmt::Debug for IssuedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IssuedCertificate")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

/// Encoding and keys of the rows about certificates.
pub(super) trait AcmeRow: Serialize + for<'a> Deserialize<'a> {
    /// Marks the type of the row. A row's key consists of this text and the domain.
    const KEY_PREFIX: &'static str;

    /// Decodes a row. Additional fields that a newer version has written are ignored.
    fn decode(stored: &[u8]) -> Option<Self> {
        postcard::take_from_bytes(stored).ok().map(|(row, _)| row)
    }

    /// Encodes the row.
    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("it has only fields that postcard knows")
    }

    /// The key of the row about `domain`.
    fn key(domain: &str) -> String {
        [Self::KEY_PREFIX, domain].concat()
    }

    /// The change that stores this row for `domain`.
    fn put(&self, domain: &str) -> DurableChange {
        ROWS.put(&Self::key(domain), &self.encode().into())
    }
}

impl AcmeRow for IssuedCertificate {
    const KEY_PREFIX: &'static str = CERTIFICATE;
}

impl AcmeRow for OrderAttempt {
    const KEY_PREFIX: &'static str = ATTEMPT;
}

/// The key of the row with the cluster's account at an authority. `directory` is the address of the
/// authority's ACME directory.
#[cfg(feature = "acme")]
pub(super) fn account_key(directory: &str) -> String {
    [ACCOUNT, directory].concat()
}

/// The name of a former certificate: one that was replaced, but stays in use for names that its
/// successor lacks. `not_after` is its expiry time.
///
/// The name is also that of its file. Of several files with a name, the first in byte order is used,
/// so the `_` puts it after the successor's `DOMAIN.pem`.
#[cfg(feature = "acme")]
pub(super) fn former_name(domain: &str, not_after: u64) -> String {
    format!("{domain}_{not_after}")
}

/// The key of the row with a former certificate. Its value is an [`IssuedCertificate`].
#[cfg(feature = "acme")]
pub(super) fn former_key(name: &str) -> String {
    [FORMER, name].concat()
}

/// All rows about certificates, by domain.
#[derive(Debug, Default)]
pub(super) struct AcmeRows {
    pub(super) issued: BTreeMap<String, IssuedCertificate>,
    pub(super) attempts: BTreeMap<String, OrderAttempt>,
    /// Former certificates, by `former_name`.
    former: BTreeMap<String, IssuedCertificate>,
}

impl AcmeRows {
    /// Reads this node's copy of the rows.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn load(durable: &DurableTables) -> Result<Self, StoreError> {
        fn insert_row<T: AcmeRow>(into: &mut BTreeMap<String, T>, key: &str, row: &Bytes) {
            if let Some((domain, row)) = key.strip_prefix(T::KEY_PREFIX).zip(T::decode(row)) {
                into.insert(domain.to_owned(), row);
            }
        }
        let mut rows = Self::default();
        for (key, row) in durable.global().all(&ROWS)? {
            insert_row(&mut rows.issued, &key, &row);
            insert_row(&mut rows.attempts, &key, &row);
            if let Some(name) = key.strip_prefix(FORMER) {
                rows.former
                    .extend(IssuedCertificate::decode(&row).map(|row| (name.to_owned(), row)));
            }
        }
        Ok(rows)
    }

    /// The former certificates of `domain`, each with its name.
    pub(super) fn former_of<'a>(
        &'a self,
        domain: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a IssuedCertificate)> {
        self.former
            .iter()
            .filter(move |(name, _)| name.rsplit_once('_').is_some_and(|(of, _)| of == domain))
    }
}

#[cfg(test)]
mod tests {
    use jabiru_net::acme_challenges::AcmeChallenge;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn certificate_row_format() {
        let mut wire_format = WireFormatTest::load("acme", "rows");
        let stored = |key: String| ROWS.remove(&key).stored_key()[1..].to_vec();
        wire_format
            .check_encoding("key of a certificate", &stored(IssuedCertificate::key("im.example")));
        wire_format.check_encoding("key of an attempt", &stored(OrderAttempt::key("im.example")));
        #[cfg(feature = "acme")]
        wire_format.check_encoding(
            "key of a former certificate",
            &stored(former_key(&former_name("im.example", 9))),
        );
        let directory = "https://ca.example/directory".to_owned();
        let issued = IssuedCertificate {
            directory: directory.clone(),
            chain: "PEM".into(),
            key: vec![1, 2],
        };
        wire_format.check_codec(
            "a certificate",
            &issued,
            IssuedCertificate::encode,
            IssuedCertificate::decode,
        );
        let attempt = OrderAttempt {
            node: NodeId::new(7, 9),
            is_running: true,
            directory,
            names: vec!["im.example".into(), "conference.im.example".into()],
            failures: 2,
            retry_at: 1_790_000_000,
            error: "no answer".into(),
            is_renewal_requested: false,
        };
        wire_format.check_codec("an attempt", &attempt, OrderAttempt::encode, OrderAttempt::decode);
        let (name, token) = ("im.example".to_owned(), "token".to_owned());
        let challenges = vec![AcmeChallenge { name, token, answer: "token.thumbprint".into() }];
        let written = |all: &Vec<AcmeChallenge>| postcard::to_vec(all).expect("texts");
        let read = |bytes: &[u8]| postcard::take_from_bytes(bytes).ok().map(|(all, _)| all);
        wire_format.check_codec("challenges", &challenges, written, read);
        wire_format.finish();
    }
}
