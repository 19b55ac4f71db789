//! Login with client certificates (SASL EXTERNAL, XEP-0178 §2). A client can log in without a
//! password to an account that is named in its certificate.

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};

use jabiru_host::fs;
use jabiru_net::peer_certificate::{permits_domain, verify_path, xmpp_addresses};
use jabiru_util::debug;
use jabiru_util::units::utf8;
use jabiru_xmpp::jid::{BareJid, Domain};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};

/// The authorities that sign certificates of clients.
#[derive(Debug)]
pub struct ClientAuthorities(Vec<TrustAnchor<'static>>);

/// Why the file with the certificate authorities for clients cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ClientAuthoritiesError {
    /// The file cannot be read.
    #[error("cannot read {path} (c2s.client_certificate_authorities)")]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file contains no valid PEM certificates.
    #[error("{path} holds no certificates in PEM (c2s.client_certificate_authorities)")]
    Pem {
        /// Path of the file.
        path: PathBuf,
    },
}

impl ClientAuthorities {
    /// Reads the certificate authorities from the file at `path`. Returns `None` if the path is empty.
    ///
    /// # Errors
    /// [`ClientAuthoritiesError`]: the file cannot be read, or contains no valid certificates.
    pub fn read(path: &Path) -> Result<Option<Self>, ClientAuthoritiesError> {
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let failed = |source| ClientAuthoritiesError::Read { path: path.to_owned(), source };
        let text = fs::read(path).map(utf8).map_err(failed)?;
        let unusable = || ClientAuthoritiesError::Pem { path: path.to_owned() };
        let mut anchors = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(&text) {
            let certificate = certificate.map_err(|_| unusable())?;
            let anchor = anchor_from_trusted_cert(&certificate).map_err(|_| unusable())?;
            anchors.push(anchor.to_owned());
        }
        if anchors.is_empty() { Err(unusable()) } else { Ok(Some(Self(anchors))) }
    }

    /// Returns the accounts that a client may log in to with its certificate. `chain` holds the
    /// certificates that the client presented, beginning with its own.
    ///
    /// The client's certificate names the accounts. An account is left out if X.509 name constraints in the
    /// certificate's chain of trust do not permit the account's domain. The result is empty if the
    /// certificate has expired, or if `chain` leads to none of the configured authorities.
    pub fn accounts(&self, chain: &[CertificateDer<'_>]) -> Vec<BareJid> {
        let Some((own, others)) = chain.split_first() else { return Vec::new() };
        let addresses = xmpp_addresses(own);
        let accounts = addresses.iter().filter_map(|address| BareJid::parse(address).ok());
        let accounts: Vec<_> = accounts.filter(|account| account.local().is_some()).collect();
        if accounts.is_empty() {
            debug!("the client's certificate names no account as XmppAddr");
            return accounts;
        }
        let permitted = RefCell::new(Vec::new());
        let check_path = |path: &VerifiedPath<'_>| {
            let permits = |account: &&BareJid| {
                let domain = Domain::parse(account.domain());
                domain.is_ok_and(|domain| permits_domain(path, &domain))
            };
            permitted.replace(accounts.iter().filter(permits).cloned().collect());
            match permitted.borrow().is_empty() {
                true => Err(webpki::Error::NameConstraintViolation),
                false => Ok(()),
            }
        };
        let (now, usage) = (UnixTime::now(), KeyUsage::client_auth());
        let verified = EndEntityCert::try_from(own).and_then(|certificate| {
            verify_path(&certificate, others, &self.0, now, usage, &check_path)
        });
        match verified {
            Ok(()) => permitted.into_inner(),
            Err(error) => {
                debug!(%error, "the client's certificate is not accepted");
                Vec::new()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, GeneralSubtree, IsCa, Issuer, KeyPair,
        NameConstraints, OtherNameValue, SanType,
    };

    use super::*;

    /// The object identifier `id-on-xmppAddr` (RFC 6120 §13.7.1.4).
    const XMPP_ADDR: [u64; 9] = [1, 3, 6, 1, 5, 5, 7, 8, 5];

    #[track_caller]
    fn check(permitted: &[&str], excluded: &[&str], expected: &[&str]) {
        let subtrees = |names: &[&str]| {
            names.iter().map(|name| GeneralSubtree::DnsName((*name).to_owned())).collect()
        };
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: subtrees(permitted),
            excluded_subtrees: subtrees(excluded),
        });
        let key = KeyPair::generate().expect("a key");
        let root = params.self_signed(&key).expect("signed");
        let anchor = anchor_from_trusted_cert(root.der()).expect("a root").to_owned();
        let mut params = CertificateParams::default();
        let names = ["romeo@example.org", "romeo@im.example.org", "romeo@bank.example"];
        let name = |name: &str| {
            SanType::OtherName((XMPP_ADDR.to_vec(), OtherNameValue::Utf8String(name.into())))
        };
        params.subject_alt_names = names.map(name).to_vec();
        let issuer = Issuer::new(CertificateParams::default(), key);
        let own = params.signed_by(&KeyPair::generate().expect("a key"), &issuer).expect("signed");
        let accounts = ClientAuthorities(vec![anchor]).accounts(&[own.der().clone()]);
        let accounts: Vec<&str> = accounts.iter().map(BareJid::as_str).collect();
        assert_eq!(accounts, expected, "permitted {permitted:?}, excluded {excluded:?}");
    }

    #[test]
    fn name_constraints_limit_the_accounts_in_client_certificates() {
        check(&["example.org"], &[], &["romeo@example.org", "romeo@im.example.org"]);
        check(&[".example.org"], &[], &["romeo@im.example.org"]);
        check(&["example.org"], &["im.example.org"], &["romeo@example.org"]);
        check(&[], &["example.org"], &["romeo@bank.example"]);
        check(&["ample.org"], &[], &[]);
    }
}
