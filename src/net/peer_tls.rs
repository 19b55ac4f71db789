//! TLS between servers. Both sides present certificates, and the handshake accepts any: whether a
//! certificate is valid for a domain is checked later, when the stream names the domain.

use std::fmt;
use std::sync::Arc;

use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};

use crate::tls::Certificates;

/// The ALPN protocol id of server-to-server streams (XEP-0368 §3).
pub const ALPN: &[u8] = b"xmpp-server";

/// Properties of a TLS connection, known after its handshake.
#[derive(Clone)]
pub struct PeerTlsInfo {
    /// The peer's certificate chain, its own certificate first; empty if it presented none.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// `TLSv1.3` or `TLSv1.2`.
    pub version: &'static str,
    /// The cipher suite's registered name.
    pub cipher: &'static str,
}

/// Builds the TLS configuration for incoming connections. `domain` is the local domain to which the
/// stream is addressed, or `None` if that is not known yet. If `alpn` is empty, no protocol is
/// negotiated.
///
/// The server presents the certificate for the name that the peer sends in SNI. If there is no such
/// certificate, it presents the certificate of `domain`.
///
/// # Errors
/// Only if the crypto provider lacks TLS 1.2 or 1.3.
pub fn server_config(
    certificates: &Arc<Certificates>,
    domain: Option<&str>,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_provider(crate::crypto::provider())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .with_client_cert_verifier(AnyCertificateVerifier::new())
        .with_cert_resolver(certificates.resolver(domain));
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.max_early_data_size = 0;
    Ok(Arc::new(config))
}

/// TLS configuration for outgoing connections from the local domain `domain`. This server presents
/// the certificate of that domain. With an empty `alpn`, no protocol is negotiated.
///
/// # Errors
/// Only if the crypto provider lacks TLS 1.2 or 1.3.
pub fn client_config(
    certificates: &Arc<Certificates>,
    domain: &str,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, Error> {
    let resolver =
        ClientCertResolver { certificates: Arc::clone(certificates), domain: domain.to_owned() };
    let mut config = ClientConfig::builder_with_provider(crate::crypto::provider())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .dangerous()
        .with_custom_certificate_verifier(AnyCertificateVerifier::new())
        .with_client_cert_resolver(Arc::new(resolver));
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    Ok(Arc::new(config))
}

impl PeerTlsInfo {
    /// Reads the properties from the state of a TLS connection after its handshake.
    pub fn from_handshake(state: &CommonState) -> Self {
        let chain = state.peer_certificates().unwrap_or_default();
        let version = match state.protocol_version() {
            Some(rustls::ProtocolVersion::TLSv1_3) => "TLSv1.3",
            _ => "TLSv1.2",
        };
        let cipher = state.negotiated_cipher_suite().and_then(|suite| suite.suite().as_str());
        let chain = chain.iter().map(|certificate| certificate.clone().into_owned()).collect();
        Self { chain, version, cipher: cipher.unwrap_or("unknown") }
    }
}

impl fmt::Debug for PeerTlsInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerTlsInfo").field("version", &self.version).finish_non_exhaustive()
    }
}

/// Presents the current certificate of a local domain to the remote server.
#[derive(Debug)]
struct ClientCertResolver {
    certificates: Arc<Certificates>,
    domain: String,
}

impl ResolvesClientCert for ClientCertResolver {
    fn resolve(&self, _: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let certified_key = self.certificates.certified_key(&self.domain)?;
        certified_key.key.choose_scheme(schemes).is_some().then_some(certified_key)
    }

    fn has_certs(&self) -> bool {
        self.certificates.certified_key(&self.domain).is_some()
    }
}

/// A certificate verifier that does not check who the peer is. It accepts any certificate, provided
/// that the peer proves that it has the private key. Use it where the peer's identity is checked
/// elsewhere, or does not matter.
#[derive(Debug)]
pub struct AnyCertificateVerifier {
    provider: Arc<CryptoProvider>,
}

impl AnyCertificateVerifier {
    /// Creates a verifier that uses the algorithms of [`crate::crypto::provider`].
    pub fn new() -> Arc<Self> {
        Arc::new(Self { provider: crate::crypto::provider() })
    }

    fn check_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn check_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for AnyCertificateVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}

impl ClientCertVerifier for AnyCertificateVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}
