//! TLS settings for connections to services that the operator has configured: directories,
//! databases and HTTP services.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use jabiru_host::fs;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme, SupportedProtocolVersion, WantsVerifier,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;

use crate::peer_certificate::read_authorities;
use crate::pem::{CertificateConfig, TlsError, read_client_pair};

/// The certificates for a service cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// The file cannot be used, for this reason.
    #[error("cannot read {0}: {1}")]
    File(PathBuf, String),
    /// No file is named, and the system has no authorities.
    #[error(
        "this machine trusts no certificate authority: install ca-certificates, or name a ca_file"
    )]
    NoSystemAuthority,
    /// The client's own certificate or key cannot be used.
    #[error(transparent)]
    Identity(#[from] TlsError),
}

/// What a client trusts, and how it proves who it is.
#[derive(Debug, Default)]
pub struct ServiceTls {
    /// The trusted certificates, as authorities and as servers. `None`: the system's authorities.
    pub ca_file: Option<PathBuf>,
    /// Whether the server's certificate may be for any name.
    pub ignores_name: bool,
    /// Lists of revoked certificates, in PEM.
    pub revocations_file: Option<PathBuf>,
    /// The client's own certificate.
    pub identity: Option<CertificateConfig>,
    /// The only version of TLS to use.
    pub version: Option<&'static SupportedProtocolVersion>,
}

/// Accepts a server whose own certificate is in `ca_file`, whatever names and extensions it has.
/// Other servers need a certificate for their name from a trusted authority.
#[derive(Debug)]
struct PinningVerifier {
    pinned: Vec<CertificateDer<'static>>,
    authorities: Arc<WebPkiServerVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
    ignores_name: bool,
}

/// Returns a TLS configuration that trusts the certificates in `ca_file`, as authorities and as
/// servers. If `ca_file` is `None`, it trusts the authorities of the system.
///
/// # Errors
/// [`TrustError`].
pub fn client_config(ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, TrustError> {
    let tls = ServiceTls { ca_file: ca_file.map(Path::to_owned), ..ServiceTls::default() };
    tls.client_config().map(Arc::new)
}

/// A configuration for libraries that want one also for connections without TLS.
pub fn trusting_none() -> ClientConfig {
    builder(None).with_root_certificates(RootCertStore::empty()).with_no_client_auth()
}

fn builder(
    version: Option<&'static SupportedProtocolVersion>,
) -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let versions = if version.is_some() { version.as_slice() } else { rustls::DEFAULT_VERSIONS };
    ClientConfig::builder_with_provider(crate::crypto::provider())
        .with_protocol_versions(versions)
        .expect("AWS-LC has cipher suites for TLS 1.2 and 1.3")
}

fn read_revocations(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TrustError> {
    let unusable = |reason: String| TrustError::File(path.to_owned(), reason);
    let text = fs::read(path).map_err(|error| unusable(error.to_string()))?;
    let lists: Result<_, _> = CertificateRevocationListDer::pem_slice_iter(&text).collect();
    let lists: Vec<_> = lists.map_err(|error| unusable(error.to_string()))?;
    if lists.is_empty() {
        return Err(unusable("it contains no revocation list in PEM".into()));
    }
    Ok(lists)
}

impl ServiceTls {
    /// Reads the files.
    ///
    /// # Errors
    /// [`TrustError`].
    pub fn client_config(&self) -> Result<ClientConfig, TrustError> {
        let verifier = Arc::new(self.verifier()?);
        let builder = builder(self.version).dangerous().with_custom_certificate_verifier(verifier);
        Ok(match self.identity.as_ref().map(read_client_pair).transpose()? {
            Some(pair) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair))),
            None => builder.with_no_client_auth(),
        })
    }

    fn verifier(&self) -> Result<PinningVerifier, TrustError> {
        let ca_file = self.ca_file.as_deref();
        let unusable = |file: Option<&Path>, reason: String| match file {
            Some(path) => TrustError::File(path.to_owned(), reason),
            None => TrustError::NoSystemAuthority,
        };
        let certificates =
            read_authorities(ca_file).map_err(|error| unusable(ca_file, error.to_string()))?;
        let pinned = if ca_file.is_some() { certificates.clone() } else { Vec::new() };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            return Err(unusable(ca_file, "it contains no certificate in PEM".into()));
        }
        let provider = crate::crypto::provider();
        let algorithms = provider.signature_verification_algorithms;
        let revocations = self.revocations_file.as_deref();
        let authorities = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .with_crls(revocations.map(read_revocations).transpose()?.unwrap_or_default())
            .build()
            .map_err(|error| unusable(revocations, error.to_string()))?;
        Ok(PinningVerifier { pinned, authorities, algorithms, ignores_name: self.ignores_name })
    }
}

impl PinningVerifier {
    /// Parses `certificate` if it is pinned. The parser of rustls refuses X.509 version 1.
    fn pinned<'a>(&self, certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
        self.pinned.iter().find(|pinned| pinned.as_ref() == certificate.as_ref())?;
        parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed)
    }

    fn pinned_key(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> Option<SubjectPublicKeyInfoDer<'static>> {
        self.pinned(certificate).map(|parsed| parsed.public_key().raw.to_vec().into())
    }
}

impl ServerCertVerifier for PinningVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(pinned) = self.pinned(certificate) else {
            let verified =
                self.authorities.verify_server_cert(certificate, intermediates, name, ocsp, now);
            return match verified {
                // rustls compares the name last, when the chain has passed
                Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                    ..
                })) if self.ignores_name => Ok(ServerCertVerified::assertion()),
                verified => verified,
            };
        };
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if now < pinned.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > pinned.validity().not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = self.pinned_key(certificate) else {
            return self.authorities.verify_tls12_signature(message, certificate, signed);
        };
        let key = webpki::RawPublicKeyEntity::try_from(&key);
        let key = key.map_err(|_| CertificateError::BadEncoding)?;
        // in TLS 1.2, a scheme does not name the curve, so it stands for several algorithms
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| algorithms.iter());
        match algorithms.any(|one| key.verify_signature(*one, message, signed.signature()).is_ok())
        {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.pinned_key(certificate) {
            Some(key) => {
                verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            }
            None => self.authorities.verify_tls13_signature(message, certificate, signed),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::ServerConfig;
    use rustls::pki_types::PrivatePkcs8KeyDer;
    use rustls::sign::CertifiedKey;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// Whether a client that has pinned `certificate` accepts a server with it and with `key`.
    async fn is_accepted(
        certificate: &rcgen::Certificate,
        key: &rcgen::KeyPair,
        version: &'static SupportedProtocolVersion,
    ) -> bool {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), certificate.der()).expect("writable");
        let client = TlsConnector::from(client_config(Some(file.path())).expect("a certificate"));
        let provider = crate::crypto::provider();
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let key = provider.key_provider.load_private_key(key.into()).expect("a key");
        let pair = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.der().clone()], key));
        let server =
            ServerConfig::builder_with_provider(provider).with_protocol_versions(&[version]);
        let server =
            server.expect("a version").with_no_client_auth().with_cert_resolver(Arc::new(pair));
        let (near, far) = tokio::io::duplex(16 << 10);
        let name = ServerName::try_from("ldap.example").expect("a name");
        let accept = TlsAcceptor::from(Arc::new(server)).accept(far);
        tokio::join!(client.connect(name, near), accept).0.is_ok()
    }

    #[tokio::test]
    async fn pinned_certificate_needs_its_key_and_must_not_have_expired() {
        let [key, other] = [(); 2].map(|()| rcgen::KeyPair::generate().expect("a key"));
        let mut params = rcgen::CertificateParams::default();
        let certificate = params.self_signed(&key).expect("signed");
        params.not_after = rcgen::date_time_ymd(2000, 1, 1);
        let expired = params.self_signed(&key).expect("signed");
        for version in rustls::ALL_VERSIONS {
            assert!(is_accepted(&certificate, &key, version).await, "{version:?}");
            assert!(!is_accepted(&certificate, &other, version).await, "{version:?}");
            assert!(!is_accepted(&expired, &key, version).await, "{version:?}");
        }
    }
}
