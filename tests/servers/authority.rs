//! The certificate authority that all services of a test trust, and the certificates of these
//! services.

use std::path::{Path, PathBuf};

use jabiru_host::fs;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    SanType, date_time_ymd,
};

/// The certificate of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateKind {
    /// For its domain, signed by the authority.
    Valid,
    /// Signed by itself.
    SelfSigned,
    /// Expired.
    Expired,
    /// Expires after this number of seconds.
    ExpiresIn(i64),
    /// For another domain.
    Other(String),
    /// Valid for its domain and for these.
    Names(Vec<String>),
    /// Valid, but not for client authentication.
    ServerOnly,
}

/// The authority that all services trust.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// Default name of an authority.
const NAME: &str = "tests";

impl Authority {
    pub fn new() -> Authority {
        Authority::named(NAME)
    }

    /// Creates an authority with this name.
    pub fn named(name: &str) -> Authority {
        let key = KeyPair::generate().expect("a key");
        let params = params(name);
        let own = params.self_signed(&key).expect("signed");
        Authority { pem: own.pem(), issuer: Issuer::new(params, key) }
    }

    /// Reads the authority from the files in a folder.
    pub fn read(folder: &Path) -> Authority {
        let text = |file: &str| fs::read_to_string(folder.join(file)).expect("readable");
        let (pem, key) = (text("ca.pem"), text("ca-key.pem"));
        let key = KeyPair::from_pem(&key).expect("a key");
        Authority { pem, issuer: Issuer::new(params(NAME), key) }
    }

    /// Its own certificate, in PEM.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Writes `ca.pem`, `cert.pem` and `key.pem` into a folder.
    pub fn write(&self, folder: &Path, domain: &str, kind: &CertificateKind) -> PathBuf {
        let folder = folder.join("tls");
        fs::create_dir_all(&folder).expect("writable");
        let name = match kind {
            CertificateKind::Other(name) => name.as_str(),
            _ => domain,
        };
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::DnsName(name.try_into().expect("a name"))];
        if let CertificateKind::Names(names) = kind {
            let name = |name: &String| SanType::DnsName(name.as_str().try_into().expect("a name"));
            params.subject_alt_names.extend(names.iter().map(name));
        }
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        if *kind == CertificateKind::ServerOnly {
            params.extended_key_usages.truncate(1);
        }
        let now = time::OffsetDateTime::now_utc();
        params.not_before = now - time::Duration::days(1);
        params.not_after = now + time::Duration::days(30);
        if *kind == CertificateKind::Expired {
            params.not_before = date_time_ymd(2019, 1, 1);
            params.not_after = date_time_ymd(2020, 1, 1);
        }
        if let CertificateKind::ExpiresIn(seconds) = kind {
            params.not_after = now + time::Duration::seconds(*seconds);
        }
        let certificate = match kind {
            CertificateKind::SelfSigned => params.self_signed(&key),
            _ => params.signed_by(&key, &self.issuer),
        };
        let certificate = certificate.expect("signed");
        fs::write(folder.join("ca.pem"), &self.pem).expect("writable");
        fs::write(folder.join("ca-key.pem"), self.issuer.key().serialize_pem()).expect("writable");
        fs::write(folder.join("cert.pem"), certificate.pem()).expect("writable");
        fs::write(folder.join("key.pem"), key.serialize_pem()).expect("writable");
        folder
    }
}

/// Writes a certificate whose chain contains `length` authorities between it and `authority`.
pub fn write_long_chain(
    authority: &Authority,
    folder: &Path,
    domain: &str,
    length: usize,
) -> PathBuf {
    let folder = authority.write(folder, domain, &CertificateKind::Valid);
    let (mut last, mut pem) = (None, String::new());
    for number in 0..length {
        let key = KeyPair::generate().expect("a key");
        let params = params(&format!("{number}"));
        let own = params.signed_by(&key, last.as_ref().unwrap_or(&authority.issuer));
        pem.insert_str(0, &own.expect("signed").pem());
        last = Some(Issuer::new(params, key));
    }
    let last = Authority { issuer: last.expect("one or more"), pem: String::new() };
    last.write(&folder, domain, &CertificateKind::Valid);
    let own = fs::read_to_string(folder.join("tls/cert.pem")).expect("readable");
    fs::write(folder.join("tls/cert.pem"), own + &pem).expect("writable");
    folder.join("tls")
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    // ejabberd does not accept certificates that are valid for thousands of years
    let (now, year) = (time::OffsetDateTime::now_utc(), time::Duration::days(365));
    (params.not_before, params.not_after) = (now - year, now + year);
    params
}
