//! Checks for which domains a server's certificate is valid (RFC 6120 §13.7.2). `rustls-webpki`
//! verifies the chain. The certificate may name the domain in three forms: DNS-ID, SRV-ID and
//! XmppAddr.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jabiru_host::fs;
use jabiru_util::units::utf8;
use jabiru_util::warn;
use jabiru_xmpp::jid::Domain;
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use webpki::{
    ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert,
};
use x509_parser::asn1_rs::{Any, Class, Error, FromDer, Sequence, Tag, ToDer};
use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints};

use crate::dns_name::{server_name, to_ascii};
use crate::pem_blocks;

/// Maximum number of certificates that are checked besides the server's own; further ones are
/// ignored. This is an unmeasured default; real chains have 2 to 4 certificates.
const CHAIN_MAX: usize = 16;

/// Object identifier of names in the form SRV-ID (`id-on-dnsSRV`, RFC 4985).
const DNS_SRV: &str = "1.3.6.1.5.5.7.8.7";
/// Object identifier of names in the form XmppAddr (`id-on-xmppAddr`, RFC 6120 §13.7.1.4).
const XMPP_ADDR: &str = "1.3.6.1.5.5.7.8.5";

/// The prefix of an SRV-ID, before the domain.
const SERVICE: &str = "_xmpp-server.";

/// The trusted certificate authorities.
#[derive(Debug)]
pub struct Roots(Vec<TrustAnchor<'static>>);

/// The file of trusted authorities cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RootsError {
    /// The file cannot be read.
    #[error("cannot read {path} (s2s_manager.roots)")]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file contains no valid PEM certificates.
    #[error("{path} holds no certificates in PEM (s2s_manager.roots)")]
    Pem {
        /// Path of the file.
        path: PathBuf,
    },
}

/// Why a certificate is not valid for a domain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum S2sCertificateError {
    /// The server presented no certificate.
    #[error("it shows no certificate")]
    Missing,
    /// The certificate does not name the domain.
    #[error("its certificate is for other names")]
    WrongName,
    /// The certificate has expired or is not valid yet.
    #[error("its certificate is not valid at this time")]
    OutsideValidity,
    /// No trusted authority has signed the certificate.
    #[error("its certificate is not signed by a trusted authority")]
    UntrustedIssuer,
    /// A reason that no other variant describes.
    #[error("its certificate is not valid")]
    Other(#[source] webpki::Error),
}

/// Reads the certificates of `file`, or the authorities of the system. The file is in PEM, or has
/// one certificate in DER, as Windows exports it. Damaged PEM is `InvalidData`.
pub(crate) fn read_authorities(file: Option<&Path>) -> io::Result<Vec<CertificateDer<'static>>> {
    let Some(file) = file else {
        if jabiru_host::is_simulated() {
            // the library would read the environment and the files of the real machine
            let file = jabiru_host::process::var_os("SSL_CERT_FILE");
            return file.map_or(Ok(Vec::new()), |file| read_authorities(Some(file.as_ref())));
        }
        #[expect(clippy::disallowed_methods, reason = "the process is real")]
        let native = rustls_native_certs::load_native_certs();
        for error in &native.errors {
            warn!(%error, "cannot read some of the system's certificate authorities");
        }
        return Ok(native.certs);
    };
    let bytes = utf8(fs::read(file)?);
    if x509_parser::parse_x509_certificate(&bytes).is_ok() {
        return Ok(vec![bytes.into()]);
    }
    let text = String::from_utf8_lossy(&bytes);
    let damaged = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
    let blocks = pem_blocks::blocks(&text).map_err(damaged)?.into_iter();
    Ok(blocks.filter(|(label, _)| *label == "CERTIFICATE").map(|(_, der)| der.into()).collect())
}

impl Roots {
    /// Reads the authorities from the file at `path`, or those of the system if the path is empty.
    ///
    /// # Errors
    /// [`RootsError`]: the file cannot be read, or contains no valid certificates.
    pub fn read(path: &Path) -> Result<Self, RootsError> {
        let file = Some(path).filter(|path| !path.as_os_str().is_empty());
        let no_pem = || RootsError::Pem { path: path.to_owned() };
        let certificates = read_authorities(file).map_err(|source| match source.kind() {
            io::ErrorKind::InvalidData => no_pem(),
            _ => RootsError::Read { path: path.to_owned(), source },
        })?;
        if file.is_some() && certificates.is_empty() {
            return Err(no_pem());
        }
        let anchor = |certificate: &CertificateDer<'_>| {
            anchor_from_trusted_cert(certificate).map(|anchor| anchor.to_owned()).ok()
        };
        Ok(Self(certificates.iter().filter_map(anchor).collect()))
    }

    /// An empty list of authorities, with which no certificate is trusted.
    pub fn none() -> Self {
        Self(Vec::new())
    }

    /// Trusts these certificates and no others.
    pub fn from_certificates(certificates: &[CertificateDer<'_>]) -> Self {
        let anchor = |certificate: &CertificateDer<'_>| {
            anchor_from_trusted_cert(certificate).expect("a root").to_owned()
        };
        Self(certificates.iter().map(anchor).collect())
    }

    /// The trusted authorities, as `webpki` takes them.
    pub fn anchors(&self) -> &[TrustAnchor<'static>] {
        &self.0
    }

    /// The number of authorities.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Checks whether a certificate is valid for a domain. `chain` are the certificates that the
    /// server has presented, its own first.
    ///
    /// # Errors
    /// [`S2sCertificateError`]: why the certificate is not valid for the domain.
    pub fn verify_domain(
        &self,
        chain: &[CertificateDer<'_>],
        domain: &Domain,
        now: UnixTime,
    ) -> Result<(), S2sCertificateError> {
        let leaf = chain.first().ok_or(S2sCertificateError::Missing)?;
        let identity = ReferenceIdentity { domain, host: None };
        verify_chain(&self.0, chain, identity, now, None)?;
        match matches_identity(leaf, identity) {
            true => Ok(()),
            false => Err(S2sCertificateError::WrongName),
        }
    }
}

/// The names by which a server can be identified: its XMPP domain and, optionally, its host name.
/// The server's certificate must contain one of them.
#[derive(Debug, Clone, Copy)]
pub struct ReferenceIdentity<'a> {
    /// The domain that the peer claims.
    pub domain: &'a Domain,
    /// The target host of the domain's SRV record, if DNSSEC has validated that record. If this is
    /// `None`, the certificate must name the domain.
    pub host: Option<&'a str>,
}

/// Decides whether a certificate in the chain satisfies a TLSA record.
pub(super) type TlsaMatcher<'a> = &'a dyn Fn(&CertificateDer<'_>) -> bool;

/// A check that accepts or rejects a certification path. The path leads from a server's certificate
/// to a trust anchor.
pub type PathRule<'a> = dyn Fn(&VerifiedPath<'_>) -> Result<(), webpki::Error> + 'a;

/// Verifies that a certificate leads to one of the trust anchors, on a path that `rule` accepts.
/// `others` are the other certificates that were presented with it.
///
/// # Errors
/// Why there is no such path.
pub fn verify_path(
    certificate: &EndEntityCert<'_>,
    others: &[CertificateDer<'_>],
    anchors: &[TrustAnchor<'_>],
    now: UnixTime,
    usage: KeyUsage,
    rule: &PathRule<'_>,
) -> Result<(), webpki::Error> {
    let others = others.get(..others.len().min(CHAIN_MAX)).unwrap_or_default();
    let algorithms = ALL_VERIFICATION_ALGS;
    certificate
        .verify_for_usage(algorithms, anchors, others, now, usage, None, Some(rule))
        .map(drop)
}

/// Verifies that a server's certificate chain leads to one of the trust anchors. `chain` begins
/// with the server's own certificate, the leaf.
///
/// The authorities on the certification path must meet two further conditions:
/// - If `tlsa_matcher` is given, at least one authority must satisfy a TLSA record (DANE).
/// - If the leaf names the domain of `identity` only by SRV-ID or XmppAddr, the name constraints of
///   every authority must permit that domain.
///
/// A leaf for another domain passes too, so the caller must also call [`matches_identity`].
pub fn verify_chain(
    anchors: &[TrustAnchor<'_>],
    chain: &[CertificateDer<'_>],
    identity: ReferenceIdentity<'_>,
    now: UnixTime,
    tlsa_matcher: Option<TlsaMatcher<'_>>,
) -> Result<(), S2sCertificateError> {
    let (leaf, others) = chain.split_first().ok_or(S2sCertificateError::Missing)?;
    let others = others.get(..others.len().min(CHAIN_MAX)).unwrap_or_default();
    let certificate = EndEntityCert::try_from(leaf).map_err(S2sCertificateError::Other)?;
    let check_path = |path: &VerifiedPath<'_>| {
        if !has_dns_id(&certificate, identity)
            && has_xmpp_id(leaf, identity.domain)
            && !permits_domain(path, identity.domain)
        {
            return Err(webpki::Error::NameConstraintViolation);
        }
        let Some(tlsa_matcher) = tlsa_matcher else { return Ok(()) };
        let is_anchor = |candidate: &CertificateDer<'_>| {
            anchor_from_trusted_cert(candidate).is_ok_and(|anchor| anchor == *path.anchor())
        };
        let is_intermediate_matched =
            path.intermediate_certificates().any(|candidate| tlsa_matcher(&candidate.der()));
        match is_intermediate_matched
            || others.iter().any(|candidate| is_anchor(candidate) && tlsa_matcher(candidate))
        {
            true => Ok(()),
            false => Err(webpki::Error::UnknownIssuer),
        }
    };
    let verify = |usage| verify_path(&certificate, others, anchors, now, usage, &check_path);
    // a certificate for client authentication is also accepted, whichever server has opened the
    // connection
    verify(KeyUsage::server_auth())
        .or_else(|error| match error {
            webpki::Error::RequiredEkuNotFoundContext(_) => verify(KeyUsage::client_auth()),
            error => Err(error),
        })
        .map_err(certificate_error)
}

/// Whether a certificate names the server that `identity` describes. `identity` has the server's
/// XMPP domain, and optionally its host name. A match with either name is enough.
pub fn matches_identity(leaf: &CertificateDer<'_>, identity: ReferenceIdentity<'_>) -> bool {
    let Ok(certificate) = EndEntityCert::try_from(leaf) else {
        return false;
    };
    has_dns_id(&certificate, identity) || has_xmpp_id(leaf, identity.domain)
}

/// Whether a certificate names a domain, in any of the forms that XMPP permits.
pub fn names_domain(leaf: &CertificateDer<'_>, domain: &Domain) -> bool {
    matches_identity(leaf, ReferenceIdentity { domain, host: None })
}

/// Whether all authorities on a certification path may issue SRV-IDs and XmppAddrs for `domain`.
///
/// This depends on the name constraints of each authority (RFC 5280 §4.2.1.10):
/// - An authority without constraints may issue such names for every domain.
/// - An authority with constraints for DNS names may do so if `domain` satisfies them.
/// - An authority with constraints only for other kinds of names may do so for no domain.
pub fn permits_domain(path: &VerifiedPath<'_>, domain: &Domain) -> bool {
    let host = to_ascii(domain);
    let permits = |constraints: &NameConstraints<'_>| {
        host.as_deref().is_some_and(|host| permits_host(constraints, host))
    };
    let anchor_permits = path.anchor().name_constraints.as_ref().is_none_or(|constraints| {
        let encoded = Sequence::new(constraints.as_ref().into()).to_der_vec();
        encoded.is_ok_and(|encoded| {
            NameConstraints::from_der(&encoded).is_ok_and(|(_, constraints)| permits(&constraints))
        })
    });
    let intermediate_permits = |der: &CertificateDer<'_>| {
        let parsed = x509_parser::parse_x509_certificate(der);
        parsed.is_ok_and(|(_, parsed)| match parsed.name_constraints() {
            Ok(constraints) => constraints.is_none_or(|constraints| permits(constraints.value)),
            Err(_) => false,
        })
    };
    anchor_permits
        && path
            .intermediate_certificates()
            .all(|intermediate| intermediate_permits(&intermediate.der()))
}

fn permits_host(constraints: &NameConstraints<'_>, host: &str) -> bool {
    // for each constraint on DNS names, whether it covers the host
    let covers = |subtrees: &Option<Vec<GeneralSubtree<'_>>>| -> Vec<bool> {
        let subtrees = subtrees.iter().flatten();
        let covers = subtrees.filter_map(|subtree| match subtree.base {
            GeneralName::DNSName(base) => Some(is_within(host, base)),
            _ => None,
        });
        covers.collect()
    };
    let (permitted, excluded) =
        (covers(&constraints.permitted_subtrees), covers(&constraints.excluded_subtrees));
    let has_dns_constraints = !permitted.is_empty() || !excluded.is_empty();
    has_dns_constraints
        && !excluded.contains(&true)
        && (permitted.is_empty() || permitted.contains(&true))
}

/// Whether the name constraint `base` covers a host: `example.org` covers itself and all names
/// below it, `.example.org` only the names below it, and an empty constraint all names.
fn is_within(host: &str, base: &str) -> bool {
    let base = base.trim_end_matches('.').to_ascii_lowercase();
    let below = host.strip_suffix(&base);
    below.is_some_and(|below| {
        below.is_empty() || below.ends_with('.') || base.is_empty() || base.starts_with('.')
    })
}

/// How long the first certificate of a chain remains valid: zero if it has expired, `None` if it is
/// missing or cannot be read.
pub fn remaining_validity(chain: &[CertificateDer<'_>], now: UnixTime) -> Option<Duration> {
    let (_, parsed) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    let end = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or_default();
    // valid through its last second
    Some(Duration::from_secs((end + 1).saturating_sub(now.as_secs())))
}

fn certificate_error(error: webpki::Error) -> S2sCertificateError {
    match error {
        webpki::Error::CertExpired { .. } | webpki::Error::CertNotValidYet { .. } => {
            S2sCertificateError::OutsideValidity
        }
        // `InvalidSignatureForPublicKey`: the issuer has only the name of a trusted authority
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
            S2sCertificateError::UntrustedIssuer
        }
        error => S2sCertificateError::Other(error),
    }
}

/// Whether the certificate has a DNS-ID (RFC 6125) that matches `identity.domain` or
/// `identity.host`. A wildcard in a DNS-ID must be the whole first label.
fn has_dns_id(certificate: &EndEntityCert<'_>, identity: ReferenceIdentity<'_>) -> bool {
    let host = identity.host.and_then(|host| ServerName::try_from(host.trim_end_matches('.')).ok());
    let mut names = server_name(identity.domain).into_iter().chain(host);
    names.any(|name| certificate.verify_is_valid_for_subject_name(&name).is_ok())
}

/// Whether one of the certificate's SRV-IDs or XmppAddrs names the domain.
fn has_xmpp_id(certificate: &[u8], domain: &Domain) -> bool {
    other_names(certificate).iter().any(|(kind, text)| match kind.as_str() {
        DNS_SRV => {
            let host = text.strip_prefix(SERVICE);
            let ascii = to_ascii(domain);
            host.is_some_and(|host| ascii.is_some_and(|name| name.eq_ignore_ascii_case(host)))
        }
        XMPP_ADDR => Domain::parse(text).is_ok_and(|named| named == *domain),
        _ => false,
    })
}

/// The JIDs that a certificate, in DER, contains in the form XmppAddr.
pub fn xmpp_addresses(certificate: &[u8]) -> Vec<String> {
    let names = other_names(certificate).into_iter();
    names.filter(|(kind, _)| kind == XMPP_ADDR).map(|(_, text)| text).collect()
}

/// Returns a certificate's subject alternative names of type `otherName`, as pairs of object
/// identifier and text.
fn other_names(certificate: &[u8]) -> Vec<(String, String)> {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return Vec::new();
    };
    let Ok(Some(names)) = parsed.subject_alternative_name() else {
        return Vec::new();
    };
    let names = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::OtherName(kind, value) => {
            Some((kind.to_id_string(), other_name_text(value)?.to_owned()))
        }
        _ => None,
    });
    names.collect()
}

/// The text in the value of an `otherName`: a string within the context-specific tag 0 (RFC
/// 5280 §4.2.1.6). Returns `None` if the value contains no string.
fn other_name_text(value: &[u8]) -> Option<&str> {
    let class = Class::ContextSpecific;
    let text = Any::from_der_and_then::<_, Any<'_>, Error>(class, 0, value, Any::from_der);
    let (_, text) = text.ok()?;
    match text.tag() {
        Tag::Utf8String | Tag::Ia5String => std::str::from_utf8(text.data).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
        Issuer, KeyPair, NameConstraints, OtherNameValue, SanType,
    };

    use super::*;

    struct Authority {
        roots: Roots,
        issuer: Issuer<'static, KeyPair>,
    }

    fn authority() -> Authority {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let own = params.self_signed(&key).expect("signed");
        let anchor = anchor_from_trusted_cert(own.der()).expect("a root").to_owned();
        Authority { roots: Roots(vec![anchor]), issuer: Issuer::new(params, key) }
    }

    fn certificate(
        authority: &Authority,
        names: Vec<SanType>,
        change: impl FnOnce(&mut CertificateParams),
    ) -> CertificateDer<'static> {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.subject_alt_names = names;
        change(&mut params);
        params.signed_by(&key, &authority.issuer).expect("signed").der().clone()
    }

    fn dns_name(name: &str) -> SanType {
        SanType::DnsName(name.try_into().expect("a name"))
    }

    fn other_name(kind: &[u64], text: &str) -> SanType {
        SanType::OtherName((kind.to_vec(), OtherNameValue::Utf8String(text.into())))
    }

    #[track_caller]
    fn check(names: Vec<SanType>, domain: &str, expected: Result<(), S2sCertificateError>) {
        let authority = authority();
        let leaf = certificate(&authority, names, |_| {});
        let domain = Domain::parse(domain).expect("a domain");
        assert_eq!(
            authority.roots.verify_domain(&[leaf], &domain, UnixTime::now()),
            expected,
            "{domain}"
        );
    }

    #[test]
    fn certificate_is_valid_for_its_names() {
        let srv = &[1, 3, 6, 1, 5, 5, 7, 8, 7];
        let addr = &[1, 3, 6, 1, 5, 5, 7, 8, 5];
        check(vec![dns_name("im.example")], "im.example", Ok(()));
        check(vec![dns_name("im.example")], "example", Err(S2sCertificateError::WrongName));
        check(vec![dns_name("*.example.org")], "im.example.org", Ok(()));
        check(
            vec![dns_name("*.example.org")],
            "a.im.example.org",
            Err(S2sCertificateError::WrongName),
        );
        check(vec![dns_name("*.org")], "a.example.org", Err(S2sCertificateError::WrongName));
        check(vec![dns_name("xn--bcher-kva.example")], "bücher.example", Ok(()));
        check(vec![other_name(srv, "_xmpp-server.im.example")], "im.example", Ok(()));
        check(
            vec![other_name(srv, "_xmpp-client.im.example")],
            "im.example",
            Err(S2sCertificateError::WrongName),
        );
        check(
            vec![other_name(srv, "_xmpp-server.im.example")],
            "example",
            Err(S2sCertificateError::WrongName),
        );
        check(vec![other_name(addr, "im.example")], "im.example", Ok(()));
        check(
            vec![other_name(addr, "romeo@im.example")],
            "im.example",
            Err(S2sCertificateError::WrongName),
        );
        check(
            vec![other_name(&[1, 2, 3], "im.example")],
            "im.example",
            Err(S2sCertificateError::WrongName),
        );
        check(vec![], "im.example", Err(S2sCertificateError::WrongName));
        let long = format!("{0}.{0}.{0}.example", "a".repeat(63));
        check(vec![other_name(addr, &long)], &long, Ok(()));
        check(vec![other_name(srv, &format!("_xmpp-server.{long}"))], &long, Ok(()));
    }

    /// Creates an authority whose certificate is signed by `authority`. Returns this certificate
    /// and the new authority.
    fn subordinate_authority(
        authority: &Authority,
        constraints: Option<NameConstraints>,
    ) -> (CertificateDer<'static>, Authority) {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, rand::random::<u32>().to_string());
        params.name_constraints = constraints;
        let own = params.signed_by(&key, &authority.issuer).expect("signed").der().clone();
        (own, Authority { roots: Roots::none(), issuer: Issuer::new(params, key) })
    }

    /// Name constraints that permit only `example.org`.
    fn name_constraints() -> Option<NameConstraints> {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("example.org".into())];
        Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() })
    }

    #[test]
    fn name_constraints_limit_an_authority() {
        let root = authority();
        let addr = &[1, 3, 6, 1, 5, 5, 7, 8, 5];
        let srv = &[1, 3, 6, 1, 5, 5, 7, 8, 7];
        let check = |names: Vec<SanType>, domain: &str, expected: bool| {
            for constraints in [None, name_constraints()] {
                let is_constrained = constraints.is_some();
                let (intermediate, signer) = subordinate_authority(&root, constraints);
                let chain = [certificate(&signer, names.clone(), |_| {}), intermediate];
                let domain = Domain::parse(domain).expect("a domain");
                let result = root.roots.verify_domain(&chain, &domain, UnixTime::now());
                assert_eq!(result.is_ok(), expected || !is_constrained, "{domain}: {result:?}");
            }
        };
        check(vec![dns_name("im.example.org")], "im.example.org", true);
        check(vec![dns_name("bank.example")], "bank.example", false);
        check(vec![dns_name("im.example.org"), dns_name("bank.example")], "im.example.org", false);
        // constraints on DNS names apply to the domains of XmppAddrs and SRV-IDs
        check(vec![other_name(addr, "im.example.org")], "im.example.org", true);
        check(vec![other_name(srv, "_xmpp-server.im.example.org")], "im.example.org", true);
        check(vec![other_name(addr, "bank.example")], "bank.example", false);
        check(vec![other_name(srv, "_xmpp-server.bank.example")], "bank.example", false);
        check(
            vec![dns_name("im.example.org"), other_name(addr, "bank.example")],
            "bank.example",
            false,
        );
        check(
            vec![dns_name("im.example.org"), other_name(addr, "im.example.org")],
            "im.example.org",
            true,
        );
    }

    #[test]
    fn certificate_chain_has_a_maximum_length() {
        let root = authority();
        let chain = |length: usize| {
            let (mut last, mut signer) = subordinate_authority(&root, None);
            let mut chain = Vec::new();
            for _ in 1..length {
                chain.push(last);
                (last, signer) = subordinate_authority(&signer, None);
            }
            chain.extend([last, certificate(&signer, vec![dns_name("im.example")], |_| {})]);
            chain.reverse();
            chain
        };
        let domain = Domain::parse("im.example").expect("a domain");
        let verify = |chain: &[CertificateDer<'_>]| {
            root.roots.verify_domain(chain, &domain, UnixTime::now())
        };
        assert_eq!(verify(&chain(3)), Ok(()));
        assert_eq!(
            verify(&chain(100)),
            Err(S2sCertificateError::Other(webpki::Error::MaximumPathDepthExceeded))
        );
        // any authority in this chain may have signed any other, so there are too many paths to try
        // all
        let untrusted = authority();
        let same_name_authority = |_| {
            let key = untrusted.issuer.key();
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.self_signed(key).expect("signed").der().clone()
        };
        let leaf = certificate(&untrusted, vec![dns_name("im.example")], |_| {});
        let chain: Vec<_> = std::iter::once(leaf).chain((0..99).map(same_name_authority)).collect();
        assert!(verify(&chain).is_err());
    }

    #[test]
    fn certificate_needs_valid_time_issuer_and_usage() {
        let authority = authority();
        let domain = Domain::parse("im.example").expect("a domain");
        let now = UnixTime::now();
        let names = || vec![dns_name("im.example")];
        let verify =
            |chain: &[CertificateDer<'_>]| authority.roots.verify_domain(chain, &domain, now);
        let expired = certificate(&authority, names(), |params| {
            params.not_after = rcgen::date_time_ymd(2020, 1, 1);
        });
        assert_eq!(verify(&[expired]), Err(S2sCertificateError::OutsideValidity));
        let untrusted = self::authority();
        let untrusted_leaf = certificate(&untrusted, names(), |_| {});
        assert_eq!(verify(&[untrusted_leaf]), Err(S2sCertificateError::UntrustedIssuer));
        assert_eq!(verify(&[]), Err(S2sCertificateError::Missing));
        for usage in [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth] {
            let leaf = certificate(&authority, names(), |params| {
                params.extended_key_usages = vec![usage.clone()];
            });
            assert_eq!(verify(&[leaf]), Ok(()), "{usage:?}");
        }
        let mail = certificate(&authority, names(), |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::EmailProtection];
        });
        assert!(matches!(verify(&[mail]), Err(S2sCertificateError::Other(_))));
        let later = UnixTime::since_unix_epoch(Duration::from_secs(70_000_000_000));
        let leaf = certificate(&authority, names(), |_| {});
        assert_eq!(
            authority.roots.verify_domain(&[leaf], &domain, later),
            Err(S2sCertificateError::OutsideValidity)
        );
    }
}
