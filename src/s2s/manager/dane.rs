//! Checks a server's certificate against the TLSA records of its domain (DANE: RFC 6698, 7671; for
//! servers named by SRV records: RFC 7673). Pure functions; the caller looks up the records and
//! passes only those that DNSSEC has proved.

use jabiru_net::peer_certificate::{ReferenceIdentity, Roots, matches_identity, verify_chain};
use jabiru_xmpp::jid::Domain;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use sha2::{Digest, Sha256, Sha512};
use webpki::anchor_from_trusted_cert;

/// Maximum number of TLSA records of a server that are checked; further ones are ignored. This is
/// an unmeasured default. During a key change a server has two records, or four if it publishes two
/// record types.
pub const RECORDS_MAX: usize = 32;

/// A TLSA record (RFC 6698 §2.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tlsa {
    /// The certificate usage: `PKIX_TA`, `PKIX_EE`, `DANE_TA` or `DANE_EE`. It says which
    /// certificate of the chain the record describes, and whether the chain must also lead to a
    /// trusted authority.
    pub usage: u8,
    /// The part of the certificate that is compared: all of it (0), or the public key (1).
    pub selector: u8,
    /// The form in which the record holds the certificate or public key: in full (0), as a SHA-256
    /// hash (1) or as a SHA-512 hash (2).
    pub matching: u8,
    /// The part of the certificate that `selector` names, or its hash.
    pub association: Vec<u8>,
}

/// The certificate that a server has presented, with the domain and host name to check it against.
#[derive(Debug, Clone, Copy)]
pub struct PresentedCertificate<'a> {
    /// The certificate chain, the server's own certificate first.
    pub chain: &'a [CertificateDer<'a>],
    /// The server's domain.
    pub domain: &'a Domain,
    /// The host that the domain's SRV record names.
    pub host: &'a str,
}

impl<'a> PresentedCertificate<'a> {
    fn identity(self) -> ReferenceIdentity<'a> {
        ReferenceIdentity { domain: self.domain, host: Some(self.host) }
    }
}

/// The result of comparing a certificate with TLSA records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaneResult {
    /// There are no usable records, so the certificate is checked as without DANE.
    NoRecords,
    /// A record names the server's own certificate or its key (DANE-EE). Then the names and the
    /// expiry in the certificate do not matter (RFC 7671 §5.1).
    EndEntityMatch,
    /// All of these hold:
    /// - A record matches the server's certificate or one of its issuers.
    /// - The certificate chain is valid.
    /// - The certificate names the server's domain, or the host in the SRV record.
    ChainMatch,
    /// There are usable records, and the certificate satisfies none of them.
    NoMatch,
}

/// Certificate usage of a TLSA record (RFC 7218 §2.1): the record names a certificate authority in
/// the peer's chain. The chain must also lead to an authority that this server trusts.
const PKIX_TA: u8 = 0;
/// Certificate usage of a TLSA record: the record names the peer's own certificate. That
/// certificate must also be signed by an authority that this server trusts.
const PKIX_EE: u8 = 1;
/// Certificate usage of a TLSA record: the record names a certificate authority in the peer's
/// chain. The record alone makes this authority trusted.
const DANE_TA: u8 = 2;
/// Certificate usage of a TLSA record: the record names the peer's own certificate. It does not
/// matter who has signed that certificate.
const DANE_EE: u8 = 3;

impl Tlsa {
    /// Whether the record can be used: its parameters are supported, and its hash has the right
    /// length. Unusable records are ignored (RFC 6698 §4.1).
    pub fn is_usable(&self) -> bool {
        let is_whole = match self.matching {
            0 => !self.association.is_empty(),
            1 => self.association.len() == 32,
            2 => self.association.len() == 64,
            _ => false,
        };
        self.usage <= DANE_EE && self.selector <= 1 && is_whole
    }

    /// Whether the record contains this certificate or its public key, in full or as a hash.
    fn matches(&self, certificate: &CertificateDer<'_>) -> bool {
        let key = match x509_parser::parse_x509_certificate(certificate) {
            Ok((_, parsed)) => parsed.public_key().raw.to_vec(),
            Err(_) => return false,
        };
        let part: &[u8] = if self.selector == 0 { certificate } else { &key };
        match self.matching {
            0 => *part == *self.association,
            1 => Sha256::digest(part)[..] == self.association[..],
            2 => Sha512::digest(part)[..] == self.association[..],
            _ => false,
        }
    }

    /// The record in words, for operators.
    pub fn description(&self) -> String {
        if !self.is_usable() {
            let Self { usage, selector, matching, .. } = self;
            return format!("{usage} {selector} {matching}: not usable");
        }
        let subject = match self.usage {
            PKIX_TA => "an authority, which must also be trusted here",
            PKIX_EE => "its certificate, which must also be valid",
            DANE_TA => "an authority of its own",
            _ => "its certificate, whoever has signed it",
        };
        let part = if self.selector == 0 { "whole" } else { "by its key" };
        let encoding = ["in full", "by SHA-256", "by SHA-512"];
        let encoding = encoding.get(usize::from(self.matching)).unwrap_or(&"");
        let Self { usage, selector, matching, .. } = self;
        format!("{usage} {selector} {matching}: {subject}; {part}, {encoding}")
    }
}

/// Checks a server's certificate against all its TLSA records. One match is enough.
pub fn verify_certificate(
    records: &[Tlsa],
    roots: &Roots,
    presented: PresentedCertificate<'_>,
    now: UnixTime,
) -> DaneResult {
    let usable = usable_records(records);
    let identity = presented.identity();
    let Some(leaf) = presented.chain.first() else {
        return if usable.is_empty() { DaneResult::NoRecords } else { DaneResult::NoMatch };
    };
    if usable.is_empty() {
        return DaneResult::NoRecords;
    }
    let with_usage = |usage: u8| usable.iter().copied().filter(move |record| record.usage == usage);
    if with_usage(DANE_EE).any(|record| record.matches(leaf)) {
        return DaneResult::EndEntityMatch;
    }
    let has_valid_chain = || {
        let is_trusted = |accept: &dyn Fn(&CertificateDer<'_>) -> bool| {
            verify_chain(roots.anchors(), presented.chain, identity, now, Some(accept)).is_ok()
        };
        with_usage(PKIX_EE).any(|record| record.matches(leaf)) && is_trusted(&|_| true)
            || with_usage(PKIX_TA).any(|record| is_trusted(&|authority| record.matches(authority)))
            || with_usage(DANE_TA).any(|record| matches_trust_anchor(record, presented, now))
    };
    match has_valid_chain() && matches_identity(leaf, identity) {
        true => DaneResult::ChainMatch,
        false => DaneResult::NoMatch,
    }
}

/// Whether the presented certificate chain leads to the certificate authority named by `record`.
/// The authority's certificate must be in the chain or in `record`.
fn matches_trust_anchor(record: &Tlsa, presented: PresentedCertificate<'_>, now: UnixTime) -> bool {
    let full_certificate = CertificateDer::from(record.association.as_slice());
    let has_full_certificate = record.selector == 0 && record.matching == 0;
    let presented_authorities =
        presented.chain.iter().skip(1).filter(|certificate| record.matches(certificate));
    let authorities =
        presented_authorities.chain(has_full_certificate.then_some(&full_certificate));
    let anchors: Vec<TrustAnchor<'_>> =
        authorities.filter_map(|certificate| anchor_from_trusted_cert(certificate).ok()).collect();
    !anchors.is_empty()
        && verify_chain(&anchors, presented.chain, presented.identity(), now, None).is_ok()
}

/// Returns the records that are well-formed and have supported parameters. A SHA-256 record is left
/// out if there is a SHA-512 record with the same usage and selector (RFC 7671 §9).
fn usable_records(records: &[Tlsa]) -> Vec<&Tlsa> {
    let usable: Vec<&Tlsa> =
        records.iter().take(RECORDS_MAX).filter(|record| record.is_usable()).collect();
    let has_stronger_hash = |record: &Tlsa| {
        let mut others = usable
            .iter()
            .filter(|other| (other.usage, other.selector) == (record.usage, record.selector));
        record.matching == 1 && others.any(|other| other.matching == 2)
    };
    usable.iter().copied().filter(|record| !has_stronger_hash(record)).collect()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType};

    use super::*;

    /// A certificate and the authority that has signed it.
    struct Signed {
        authority: CertificateDer<'static>,
        own: CertificateDer<'static>,
    }

    /// A certificate for `name`, signed by an authority named `by`.
    fn signed(by: &str, name: &str) -> Signed {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, by);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = params.self_signed(&key).expect("signed").der().clone();
        let issuer = Issuer::new(params, key);
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::DnsName(name.try_into().expect("a name"))];
        if name == "late.example" {
            params.not_after = rcgen::date_time_ymd(2020, 1, 1);
        }
        let own = params.signed_by(&key, &issuer).expect("signed").der().clone();
        Signed { authority, own }
    }

    fn record(usage: u8, selector: u8, matching: u8, certificate: &CertificateDer<'_>) -> Tlsa {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).expect("a certificate");
        let part =
            if selector == 0 { certificate.to_vec() } else { parsed.public_key().raw.to_vec() };
        let association = match matching {
            1 => Sha256::digest(&part).to_vec(),
            2 => Sha512::digest(&part).to_vec(),
            _ => part,
        };
        Tlsa { usage, selector, matching, association }
    }

    /// Parses records: `EE 3 1 1` describes the server's own certificate, `TA 2 0 0` its authority.
    /// The numbers are `usage`, `selector` and `matching`. With `!` before it, a record describes a
    /// certificate or authority of another server.
    fn records(text: &str, signed: &Signed) -> Vec<Tlsa> {
        let other = self::signed("others", "im.example");
        let parse_record = |word: &str| {
            let (source, word) = match word.trim().strip_prefix('!') {
                Some(word) => (&other, word),
                None => (signed, word.trim()),
            };
            let numbers: Vec<u8> = word[2..]
                .split_whitespace()
                .map(|number| number.parse().expect("a number"))
                .collect();
            let certificate = if word.starts_with("EE") { &source.own } else { &source.authority };
            record(numbers[0], numbers[1], numbers[2], certificate)
        };
        text.split(',').filter(|word| !word.is_empty()).map(parse_record).collect()
    }

    struct DaneCase {
        name: &'static str,
        is_trusted: bool,
        shows_authority: bool,
    }

    const GOOD: DaneCase = DaneCase { name: "im.example", is_trusted: true, shows_authority: true };
    const UNKNOWN: DaneCase = DaneCase { is_trusted: false, ..GOOD };

    #[track_caller]
    fn check(case: &DaneCase, records_text: &str, expected: DaneResult) {
        let signed = signed("tests", case.name);
        let roots = match case.is_trusted {
            true => Roots::from_certificates(std::slice::from_ref(&signed.authority)),
            false => Roots::none(),
        };
        let mut chain = vec![signed.own.clone()];
        if case.shows_authority {
            chain.push(signed.authority.clone());
        }
        let domain = Domain::parse("im.example").expect("a domain");
        let presented =
            PresentedCertificate { chain: &chain, domain: &domain, host: "xmpp.example.net." };
        let records = records(records_text, &signed);
        assert_eq!(
            verify_certificate(&records, &roots, presented, UnixTime::now()),
            expected,
            "{records_text}"
        );
    }

    #[test]
    fn unusable_tlsa_records_count_as_none() {
        check(&GOOD, "", DaneResult::NoRecords);
        for records in ["EE 4 1 1", "EE 3 2 1", "EE 3 1 3", "EE 255 0 0"] {
            check(&GOOD, records, DaneResult::NoRecords);
        }
        let mut short = records("EE 3 1 1", &signed("tests", "im.example"));
        short[0].association.pop();
        assert!(!short[0].is_usable());
        // a usable record counts beside unusable ones
        check(&GOOD, "EE 3 1 3, !EE 3 1 1", DaneResult::NoMatch);
    }

    #[test]
    fn dane_ee_matches_a_certificate_of_any_issuer() {
        for records in [
            "EE 3 0 0",
            "EE 3 0 1",
            "EE 3 0 2",
            "EE 3 1 0",
            "EE 3 1 1",
            "EE 3 1 2",
            "!EE 3 1 1, EE 3 1 1",
        ] {
            check(&UNKNOWN, records, DaneResult::EndEntityMatch);
            check(
                &DaneCase { name: "other.example", ..UNKNOWN },
                records,
                DaneResult::EndEntityMatch,
            );
            check(
                &DaneCase { name: "late.example", ..UNKNOWN },
                records,
                DaneResult::EndEntityMatch,
            );
        }
        // a record that does not match is binding, even if the certificate is valid otherwise
        for records in ["!EE 3 1 1", "!EE 3 0 0", "TA 3 1 1", "!EE 3 1 1, !TA 2 0 1"] {
            check(&GOOD, records, DaneResult::NoMatch);
        }
    }

    #[test]
    fn dane_ta_matches_a_private_authority() {
        for records in ["TA 2 0 0", "TA 2 0 1", "TA 2 0 2", "TA 2 1 0", "TA 2 1 1", "TA 2 1 2"] {
            check(&UNKNOWN, records, DaneResult::ChainMatch);
            check(
                &DaneCase { name: "xmpp.example.net", ..UNKNOWN },
                records,
                DaneResult::ChainMatch,
            );
            check(&DaneCase { name: "other.example", ..UNKNOWN }, records, DaneResult::NoMatch);
            check(&DaneCase { name: "late.example", ..UNKNOWN }, records, DaneResult::NoMatch);
        }
        // the authority must be in the chain or in the record
        let alone = DaneCase { shows_authority: false, ..UNKNOWN };
        check(&alone, "TA 2 0 0", DaneResult::ChainMatch);
        check(&alone, "TA 2 0 1", DaneResult::NoMatch);
        check(&UNKNOWN, "!TA 2 0 0", DaneResult::NoMatch);
        check(&UNKNOWN, "!TA 2 1 1", DaneResult::NoMatch);
        check(&UNKNOWN, "EE 2 1 1", DaneResult::NoMatch);
    }

    #[test]
    fn pkix_usages_also_require_a_trusted_authority() {
        for records in ["EE 1 0 1", "EE 1 1 2", "TA 0 0 1", "TA 0 1 1", "TA 0 1 0"] {
            check(&GOOD, records, DaneResult::ChainMatch);
            check(&UNKNOWN, records, DaneResult::NoMatch);
            check(&DaneCase { name: "other.example", ..GOOD }, records, DaneResult::NoMatch);
            check(&DaneCase { name: "late.example", ..GOOD }, records, DaneResult::NoMatch);
        }
        for records in ["!EE 1 1 1", "!TA 0 1 1", "TA 1 1 1", "EE 0 1 1"] {
            check(&GOOD, records, DaneResult::NoMatch);
        }
    }

    #[test]
    fn dane_uses_the_strongest_hash() {
        // the SHA-256 matches, the SHA-512 does not
        check(&GOOD, "EE 3 1 1, !EE 3 1 2", DaneResult::NoMatch);
        check(&GOOD, "!EE 3 1 1, EE 3 1 2", DaneResult::EndEntityMatch);
        // records for another part or usage are independent
        check(&GOOD, "EE 3 1 1, !EE 3 0 2", DaneResult::EndEntityMatch);
        check(&GOOD, "EE 1 1 1, !TA 2 1 2", DaneResult::ChainMatch);
        check(&GOOD, "EE 3 1 0, !EE 3 1 2", DaneResult::EndEntityMatch);
    }

    #[test]
    fn dane_without_a_certificate_matches_nothing() {
        let domain = Domain::parse("im.example").expect("a domain");
        let presented = PresentedCertificate { chain: &[], domain: &domain, host: "im.example." };
        let records = records("EE 3 1 1", &signed("tests", "im.example"));
        let now = UnixTime::now();
        assert_eq!(
            verify_certificate(&records, &Roots::none(), presented, now),
            DaneResult::NoMatch
        );
        assert_eq!(verify_certificate(&[], &Roots::none(), presented, now), DaneResult::NoRecords);
        assert!(records[0].description().starts_with("3 1 1: its certificate"));
    }
}
