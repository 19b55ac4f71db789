//! Reads certificates and keys from PEM files. Tolerates a byte-order mark, UTF-16, and a chain in
//! the wrong order, because operators have such files. Errors say how to repair the file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jabiru_host::fs;
use jabiru_util::shell::shell_word;
use jabiru_util::units::utf8;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use serde::{Deserialize, Serialize};
use x509_parser::parse_x509_certificate;

/// Strings that identify an encrypted key. The first is the opening line of an encrypted PEM block
/// (RFC 7468 §11). The second is a header line in the older format (RFC 1421 §4.6.1.1).
const ENCRYPTED_MARKERS: [&[u8]; 2] = [b"BEGIN ENCRYPTED PRIVATE KEY", b"Proc-Type: 4,ENCRYPTED"];

/// Configuration entry for one certificate: the paths of its files, and the domains that use it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateConfig {
    /// The domains that the certificate is used for. An empty list makes it a default certificate.
    ///
    /// Default certificates serve the domains for which no certificate is configured. Each of these
    /// domains gets the first default certificate that is valid for its name. If none is valid, the
    /// domain gets the first default certificate anyway.
    #[serde(default)]
    pub domains: Vec<String>,
    /// The file with the certificate and its chain, in PEM.
    pub certificate: PathBuf,
    /// The file with the private key, in PEM.
    pub key: PathBuf,
}

/// Why a certificate or key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is missing or unreadable.
    #[error("cannot read {path}")]
    Read {
        /// The file that is missing or unreadable.
        path: PathBuf,
        /// Error of the system.
        source: io::Error,
    },
    /// A file has no valid PEM.
    #[error("{path} holds no usable PEM")]
    Pem {
        /// The file without valid PEM.
        path: PathBuf,
        /// Error of the parser.
        source: rustls::pki_types::pem::Error,
    },
    /// The certificate file contains no certificate.
    #[error("{path} holds no certificate")]
    NoCertificate {
        /// The file that contains no certificate.
        path: PathBuf,
    },
    /// The key is encrypted with a password.
    #[error(
        "{path} is encrypted, and the server cannot ask for its password; `openssl pkey -in {} -out NEW` writes it without one",
        shell_word(.path.display())
    )]
    Encrypted {
        /// The file with the encrypted key.
        path: PathBuf,
    },
    /// Certificate and key do not belong together, or rustls refuses them.
    #[error("certificate {certificate} and key {key} do not match")]
    Pair {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
        /// Error of rustls.
        source: rustls::Error,
    },
}

impl TlsError {
    /// The path of the file that caused the error. If a certificate and a key do not match, this is
    /// the path of the certificate.
    pub(super) fn path(&self) -> &Path {
        match self {
            Self::Read { path, .. }
            | Self::Pem { path, .. }
            | Self::NoCertificate { path }
            | Self::Encrypted { path } => path,
            Self::Pair { certificate, .. } => certificate,
        }
    }
}

/// Reads a certificate with its chain, and its private key.
///
/// # Errors
/// [`TlsError`], with the path of the file.
pub(super) fn read_pair(file: &CertificateConfig) -> Result<CertifiedKey, TlsError> {
    parse_pair(file, &read(&file.certificate)?, &read(&file.key)?)
}

/// As [`read_pair`], for a client. Its certificate may have version 1, as `openssl x509 -req` makes
/// them: rustls cannot parse that, but only has to send it.
pub(super) fn read_client_pair(file: &CertificateConfig) -> Result<CertifiedKey, TlsError> {
    let pair = parse_unmatched(file, &read(&file.certificate)?, &read(&file.key)?)?;
    match pair.keys_match() {
        Err(rustls::Error::InvalidCertificate(_)) => Ok(pair),
        _ => matched(file, pair),
    }
}

/// Parses a certificate with its chain, and its private key. `file` only provides the paths for
/// error messages.
///
/// # Errors
/// [`TlsError`].
pub(super) fn parse_pair(
    file: &CertificateConfig,
    certificate: &[u8],
    key_text: &[u8],
) -> Result<CertifiedKey, TlsError> {
    matched(file, parse_unmatched(file, certificate, key_text)?)
}

fn pair_error(file: &CertificateConfig, source: rustls::Error) -> TlsError {
    TlsError::Pair { certificate: file.certificate.clone(), key: file.key.clone(), source }
}

fn parse_unmatched(
    file: &CertificateConfig,
    certificate: &[u8],
    key_text: &[u8],
) -> Result<CertifiedKey, TlsError> {
    let chain = CertificateDer::pem_slice_iter(certificate)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|source| TlsError::Pem { path: file.certificate.clone(), source })?;
    if chain.is_empty() {
        return Err(TlsError::NoCertificate { path: file.certificate.clone() });
    }
    let contains = |marker: &&[u8]| key_text.windows(marker.len()).any(|window| window == *marker);
    if ENCRYPTED_MARKERS.iter().any(contains) {
        return Err(TlsError::Encrypted { path: file.key.clone() });
    }
    let key = PrivateKeyDer::from_pem_slice(key_text)
        .map_err(|source| TlsError::Pem { path: file.key.clone(), source })?;
    let provider = crate::crypto::provider();
    let key =
        provider.key_provider.load_private_key(key).map_err(|error| pair_error(file, error))?;
    Ok(CertifiedKey::new(order_chain(chain, &key), key))
}

fn matched(file: &CertificateConfig, certified: CertifiedKey) -> Result<CertifiedKey, TlsError> {
    match certified.keys_match() {
        // if the key does not reveal its public half, the pair is accepted, as in rustls
        Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {
            Ok(certified)
        }
        Err(source) => Err(pair_error(file, source)),
    }
}

/// Sorts a certificate chain for TLS (RFC 8446 §4.4.2). The certificate that belongs to `key` comes
/// first, and each certificate is followed by that of its issuer. Unrelated certificates go to the
/// end.
fn order_chain(
    mut rest: Vec<CertificateDer<'static>>,
    key: &Arc<dyn SigningKey>,
) -> Vec<CertificateDer<'static>> {
    let is_own = |certificate: &CertificateDer<'static>| {
        CertifiedKey::new(vec![certificate.clone()], Arc::clone(key)).keys_match().is_ok()
    };
    let Some(index) = rest.iter().position(is_own) else { return rest };
    let mut chain = vec![rest.remove(index)];
    while let Some(next) = chain.last().and_then(|last| issuer_index(last, &rest)) {
        chain.push(rest.remove(next));
    }
    chain.append(&mut rest);
    chain
}

/// Index in `candidates` of the certificate whose subject is the issuer of `certificate`.
fn issuer_index(
    certificate: &CertificateDer<'_>,
    candidates: &[CertificateDer<'_>],
) -> Option<usize> {
    let (_, certificate) = parse_x509_certificate(certificate).ok()?;
    candidates.iter().position(|other| {
        parse_x509_certificate(other)
            .is_ok_and(|(_, other)| other.subject().as_raw() == certificate.issuer().as_raw())
    })
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    fs::read(path).map(utf8).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    /// The certificates of a server, an intermediate authority and a root authority, in this order,
    /// and the server's private key.
    fn chain() -> ([String; 3], String) {
        let authority = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            (params, KeyPair::generate().expect("a key"))
        };
        let (root, root_key) = authority("root");
        let root_text = root.self_signed(&root_key).expect("signed").pem();
        let root = Issuer::new(root, root_key);
        let (intermediate, intermediate_key) = authority("intermediate");
        let intermediate_text =
            intermediate.signed_by(&intermediate_key, &root).expect("signed").pem();
        let intermediate = Issuer::new(intermediate, intermediate_key);
        let key = KeyPair::generate().expect("a key");
        let leaf = CertificateParams::new(vec!["im.example".to_owned()]).expect("a name");
        let leaf = leaf.signed_by(&key, &intermediate).expect("signed").pem();
        ([leaf, intermediate_text, root_text], key.serialize_pem())
    }

    fn read_texts(certificate: &[u8], key: &[u8]) -> Result<CertifiedKey, TlsError> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |name: &str| folder.path().join(name);
        fs::write(path("cert.pem"), certificate).expect("written");
        fs::write(path("key.pem"), key).expect("written");
        let (certificate, key) = (path("cert.pem"), path("key.pem"));
        read_pair(&CertificateConfig { domains: Vec::new(), certificate, key })
    }

    #[test]
    fn chain_is_put_in_order() {
        let ([leaf, intermediate, root], key) = chain();
        let expected =
            read_texts([&*leaf, &intermediate, &root].concat().as_bytes(), key.as_bytes());
        let expected = expected.expect("a pair").cert;
        assert_eq!(expected.len(), 3);
        for order in [
            [&root, &intermediate, &leaf],
            [&intermediate, &leaf, &root],
            [&leaf, &root, &intermediate],
        ] {
            let text = order.map(String::as_str).concat();
            let read = read_texts(text.as_bytes(), key.as_bytes()).expect("a pair");
            assert_eq!(read.cert, expected);
        }
        let (_, other) = chain();
        let error = read_texts(leaf.as_bytes(), other.as_bytes()).expect_err("another key");
        assert!(error.to_string().contains("do not match"), "{error}");
    }

    #[test]
    fn byte_order_mark_and_utf16_are_accepted() {
        let ([leaf, ..], key) = chain();
        let with_mark = |text: &str| [b"\xef\xbb\xbf", text.as_bytes()].concat();
        let utf16 = |text: &str| -> Vec<u8> {
            [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect()
        };
        assert!(read_texts(&with_mark(&leaf), &with_mark(&key)).is_ok());
        assert!(read_texts(&utf16(&leaf), &utf16(&key)).is_ok());
    }

    #[test]
    fn error_for_an_encrypted_key_contains_the_command() {
        let ([leaf, ..], _) = chain();
        for key in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMAA=\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nMAA=\n-----END RSA PRIVATE KEY-----\n",
        ] {
            let error = read_texts(leaf.as_bytes(), key.as_bytes()).expect_err("encrypted");
            assert!(error.to_string().contains("openssl pkey -in"), "{error}");
        }
    }
}
