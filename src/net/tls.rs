//! Chooses the certificate for a domain, and configures TLS 1.2 and 1.3 with it.
//!
//! The listeners decide which ports use TLS and when. This module does not check who issued the
//! certificates.

use std::collections::HashMap;
use std::error::Error as _;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use jabiru_host::fs;
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::now_seconds;
use jabiru_util::warn;
use parking_lot::RwLock;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ProducesTickets, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, ServerConnection};
use sha2::{Digest, Sha256, Sha384, Sha512};
use webpki::EndEntityCert;

use crate::acme_challenges::{self, AcmeChallenges};
use crate::pem::{CertificateConfig, TlsError, parse_pair, read_pair};
use crate::tls_tickets::{TICKET_LIFETIME, TicketKeys};

/// The label of the exporter for channel binding (RFC 9266 §2).
const EXPORTER_LABEL: &[u8] = b"EXPORTER-Channel-Binding";

/// Channel binding data and properties of a TLS connection.
#[derive(Clone)]
pub struct ClientTlsInfo {
    /// `tls-exporter` (RFC 9266); `None` for TLS 1.2 without an extended master secret.
    pub exporter: Option<[u8; 32]>,
    /// `tls-server-end-point` (RFC 5929 §4): the hash of the server's certificate.
    pub end_point: Vec<u8>,
    /// The domain name that the client requested (SNI), or `None` if it sent no name.
    pub sni: Option<String>,
    /// `TLSv1.3` or `TLSv1.2`.
    pub version: &'static str,
    /// The cipher suite's registered name.
    pub cipher: String,
}

impl fmt::Debug for ClientTlsInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTlsInfo").field("version", &self.version).finish_non_exhaustive()
    }
}

/// All certificates of this node, replaced as a whole when files change.
#[derive(Debug)]
pub struct Certificates {
    files: RwLock<Vec<CertificateConfig>>,
    /// The entries of the field `files` that are no longer in the configuration. Each entry names
    /// the PEM files of one certificate.
    ///
    /// After a switch to ACME, this node orders no certificates until it is restarted. So it keeps
    /// using the old certificates, even if their PEM files are deleted.
    removed: RwLock<Vec<CertificateConfig>>,
    /// The folder with the certificates that the cluster has obtained by ACME. Each file contains a
    /// certificate chain and its private key.
    acme_folder: Option<PathBuf>,
    loaded: RwLock<Arc<LoadedCertificates>>,
    /// Why the last [`Certificates::reload`] failed: the file with the fault, and the reason.
    reload_fault: RwLock<Option<(PathBuf, String)>>,
    ticket_keys: TicketKeys,
    challenges: AcmeChallenges,
}

/// The certificates as they were last read.
#[derive(Debug)]
struct LoadedCertificates {
    /// Each file with its certificate, in the configured order.
    files: Vec<(PathBuf, Arc<CertifiedKey>)>,
    /// The [`end_point_hash`] of each certificate in `files`, in the same order.
    end_points: Vec<Vec<u8>>,
    /// The certificates that are configured for particular domains. The key is the domain in ASCII
    /// form, as [`dns_name`] returns it.
    by_domain: HashMap<String, Arc<CertifiedKey>>,
    /// The default certificates: those whose configuration lists no domains. They are used for
    /// every domain that has no certificate of its own.
    fallbacks: Vec<DatedCertificate>,
    /// Certificates that the cluster has obtained by ACME. If one of them is valid for a domain, it
    /// is preferred to those in `fallbacks`.
    acme: Vec<DatedCertificate>,
    modified_times: Vec<Option<SystemTime>>,
    /// Hash of the certificates, equal on all nodes that have the same ones. Session tickets are
    /// valid only as long as it does not change.
    digest: [u8; 32],
}

/// A certificate and its expiry time, in seconds since 1970.
#[derive(Debug)]
struct DatedCertificate {
    key: Arc<CertifiedKey>,
    expires_at: u64,
}

impl DatedCertificate {
    fn new(key: Arc<CertifiedKey>) -> Self {
        let parsed = key.cert.first().and_then(|der| x509_parser::parse_x509_certificate(der).ok());
        let not_after = parsed.map_or(0, |(_, parsed)| parsed.validity().not_after.timestamp());
        Self { key, expires_at: u64::try_from(not_after).unwrap_or(0) }
    }

    fn is_valid_for(&self, name: &ServerName<'_>) -> bool {
        let certificate =
            self.key.cert.first().and_then(|certificate| EndEntityCert::try_from(certificate).ok());
        certificate
            .is_some_and(|certificate| certificate.verify_is_valid_for_subject_name(name).is_ok())
    }
}

/// Parses a text that contains both a certificate chain and its private key. `path` is used only in
/// error messages.
///
/// # Errors
/// [`TlsError`].
pub fn parse_combined(path: &Path, text: &[u8]) -> Result<CertifiedKey, TlsError> {
    parse_pair(&combined_file(path.to_owned()), text, text)
}

/// Returns the configuration entry for a file that contains both a certificate chain and its
/// private key.
fn combined_file(path: PathBuf) -> CertificateConfig {
    CertificateConfig { domains: Vec::new(), certificate: path.clone(), key: path }
}

impl Certificates {
    /// Reads the certificates and keys in these files.
    ///
    /// # Errors
    /// [`TlsError`], with the path of the file.
    pub fn read(files: Vec<CertificateConfig>) -> Result<Self, TlsError> {
        Self::read_with_acme(files, None)
    }

    /// Reads the certificates and keys listed in `files`, and the ACME certificates in
    /// `acme_folder`. The folder need not exist yet.
    ///
    /// # Errors
    /// [`TlsError`], with the path of one of the `files`.
    pub fn read_with_acme(
        files: Vec<CertificateConfig>,
        acme_folder: Option<PathBuf>,
    ) -> Result<Self, TlsError> {
        let loaded = LoadedCertificates::read(&files, &acme_files(acme_folder.as_deref()), &[])?;
        Ok(Self {
            files: RwLock::new(files),
            removed: RwLock::default(),
            acme_folder,
            loaded: RwLock::new(Arc::new(loaded)),
            reload_fault: RwLock::default(),
            ticket_keys: TicketKeys::new(Instant::now()),
            challenges: AcmeChallenges::default(),
        })
    }

    /// Reads all files again. Open connections keep their certificate; after an error the old
    /// certificates stay in use.
    ///
    /// # Errors
    /// [`TlsError`], with the path of the file.
    pub fn reload(&self) -> Result<(), TlsError> {
        let removed = self.removed.read().clone();
        self.read_files(self.files(), removed).inspect_err(|error| {
            let cause = error.source().map(|source| format!(": {source}")).unwrap_or_default();
            let fault = (error.path().to_owned(), format!("{error}{cause}"));
            *self.reload_fault.write() = Some(fault);
        })
    }

    /// Why the last [`Self::reload`] failed: the file with the fault, and the reason. `None`: all
    /// files could be read.
    pub fn reload_fault(&self) -> Option<(PathBuf, String)> {
        self.reload_fault.read().clone()
    }

    /// Uses these files from now on instead of the previous ones.
    ///
    /// # Errors
    /// [`TlsError`], with the path of the file; the old certificates stay in use.
    pub fn replace(&self, files: Vec<CertificateConfig>) -> Result<(), TlsError> {
        self.read_files(files, Vec::new())
    }

    /// Like [`Self::replace`], but a domain that has no certificate in `files` keeps its old one.
    /// Returns all files in use, new and old.
    ///
    /// This is needed when a new configuration switches from certificate files to ACME. The node
    /// orders no certificates until it is restarted, so it needs the old ones until then.
    ///
    /// # Errors
    /// As [`Self::replace`]. It is no error if an old file no longer exists.
    pub fn replace_and_keep_removed(
        &self,
        files: Vec<CertificateConfig>,
    ) -> Result<Vec<CertificateConfig>, TlsError> {
        let mut removed = self.files();
        removed.retain(|file| !files.contains(file));
        let (named, others): (Vec<_>, Vec<_>) =
            removed.iter().cloned().partition(|file| !file.domains.is_empty());
        // this order gives the new files priority over removed ones. For a domain, the last file
        // that is configured for it is used, or else the first file without domains.
        let files = [named, files, others].concat();
        self.read_files(files.clone(), removed)?;
        Ok(files)
    }

    fn read_files(
        &self,
        files: Vec<CertificateConfig>,
        removed: Vec<CertificateConfig>,
    ) -> Result<(), TlsError> {
        let former = self.loaded();
        let former_key = |file: &CertificateConfig| {
            let (_, key) = former.files.iter().find(|(path, _)| *path == file.certificate)?;
            Some((file.clone(), Arc::clone(key)))
        };
        let removed_keys: Vec<_> = removed.iter().filter_map(former_key).collect();
        let acme_files = acme_files(self.acme_folder.as_deref());
        let loaded = Arc::new(LoadedCertificates::read(&files, &acme_files, &removed_keys)?);
        *self.files.write() = files;
        *self.removed.write() = removed;
        *self.loaded.write() = loaded;
        *self.reload_fault.write() = None;
        Ok(())
    }

    /// Returns the path and the certificate chain of each loaded certificate file. A chain begins
    /// with the server's certificate.
    pub fn chains(&self) -> Vec<(PathBuf, Vec<CertificateDer<'static>>)> {
        let loaded = self.loaded();
        loaded.files.iter().map(|(path, key)| (path.clone(), key.cert.clone())).collect()
    }

    /// Returns the certificate that is used for `domain` and the path of its file, or `None` if the
    /// domain has no certificate.
    pub fn certificate_for(&self, domain: &str) -> Option<(PathBuf, CertificateDer<'static>)> {
        let loaded = self.loaded();
        let certified_key = loaded.find(domain)?;
        let (path, _) = loaded.files.iter().find(|(_, key)| Arc::ptr_eq(key, &certified_key))?;
        Some((path.clone(), certified_key.cert.first()?.clone()))
    }

    /// Whether the cluster has obtained the certificate in this file by ACME.
    pub fn is_from_acme(&self, file: &Path) -> bool {
        self.acme_folder.as_deref().is_some_and(|folder| file.starts_with(folder))
    }

    /// Returns this node's answers to the ACME challenges of certificate authorities.
    pub fn challenges(&self) -> &AcmeChallenges {
        &self.challenges
    }

    /// The keys of session tickets.
    pub fn ticket_keys(&self) -> &TicketKeys {
        &self.ticket_keys
    }

    /// Whether a file was changed, added or removed since the files were read.
    pub fn are_stale(&self) -> bool {
        let acme = acme_files(self.acme_folder.as_deref());
        self.loaded().modified_times != modified_times(self.files().iter().chain(&acme))
    }

    /// Creates the TLS configuration for an incoming stream. The client gets the certificate for
    /// the name in its SNI or, if there is no such certificate, the one for `domain`. `domain` is
    /// the domain that the stream is addressed to, or `None` if the stream has not named one yet.
    ///
    /// `alpn` lists the protocols that the server accepts. If the list is empty, no protocol is
    /// negotiated. If it is not empty, the configuration also answers ACME challenges (RFC 8737).
    ///
    /// # Errors
    /// Only if the crypto provider lacks TLS 1.2 or 1.3.
    pub fn server_config(
        self: &Arc<Self>,
        domain: Option<&str>,
        alpn: &[&[u8]],
    ) -> Result<Arc<ServerConfig>, rustls::Error> {
        self.server_config_with(domain, alpn, WebPkiClientVerifier::no_client_auth())
    }

    /// Like [`Self::server_config`]; `verifier` decides about certificates of clients.
    ///
    /// # Errors
    /// Only if the crypto provider lacks TLS 1.2 or 1.3.
    pub fn server_config_with(
        self: &Arc<Self>,
        domain: Option<&str>,
        alpn: &[&[u8]],
        verifier: Arc<dyn ClientCertVerifier>,
    ) -> Result<Arc<ServerConfig>, rustls::Error> {
        let provider = crate::crypto::provider();
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(self.resolver(domain));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        if !alpn.is_empty() {
            config.alpn_protocols.push(acme_challenges::ALPN.to_vec());
        }
        config.max_early_data_size = 0;
        // one ticket is enough for the next connection, at which the client gets another
        config.send_tls13_tickets = 1;
        config.ticketer = Arc::new(Ticketer(Arc::clone(self)));
        // the state of a TLS session is stored only by the client, in its ticket
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(Arc::new(config))
    }

    /// Returns the channel binding data and the properties of a TLS connection after its handshake.
    /// `domain` must be the value that was passed to [`Certificates::server_config`].
    ///
    /// `has_extended_secret` says whether the client offered the extended master secret. Without
    /// that secret, `tls-exporter` is unsafe in TLS 1.2 and is left out (RFC 9266 §4).
    ///
    /// # Errors
    /// The handshake is not finished.
    pub fn client_tls_info(
        &self,
        connection: &ServerConnection,
        domain: Option<&str>,
        has_extended_secret: bool,
    ) -> Result<ClientTlsInfo, rustls::Error> {
        let sni = connection.server_name().map(str::to_owned);
        let loaded = self.loaded();
        let certified_key = loaded.choose(sni.as_deref(), domain);
        let exporter = connection.export_keying_material([0u8; 32], EXPORTER_LABEL, Some(&[]))?;
        let version = match connection.protocol_version() {
            Some(rustls::ProtocolVersion::TLSv1_3) => "TLSv1.3",
            _ => "TLSv1.2",
        };
        let exporter = (has_extended_secret || version == "TLSv1.3").then_some(exporter);
        let cipher = connection
            .negotiated_cipher_suite()
            .and_then(|suite| suite.suite().as_str())
            .unwrap_or("unknown")
            .to_owned();
        let end_point = certified_key.and_then(|key| loaded.end_point(&key)).unwrap_or_default();
        Ok(ClientTlsInfo { exporter, end_point, sni, version, cipher })
    }

    /// Returns the certificate that a local domain presents on outgoing connections, or `None` if
    /// the domain has no certificate.
    pub(super) fn certified_key(&self, domain: &str) -> Option<Arc<CertifiedKey>> {
        self.loaded().find(domain)
    }

    /// Returns the object that selects the certificate of each incoming connection, by the rules of
    /// [`Certificates::server_config`].
    pub(super) fn resolver(self: &Arc<Self>, domain: Option<&str>) -> Arc<dyn ResolvesServerCert> {
        let certificates = Arc::clone(self);
        Arc::new(ServerCertResolver { certificates, domain: domain.map(str::to_owned) })
    }

    fn files(&self) -> Vec<CertificateConfig> {
        self.files.read().clone()
    }

    fn loaded(&self) -> Arc<LoadedCertificates> {
        Arc::clone(&self.loaded.read())
    }
}

impl LoadedCertificates {
    /// Reads the certificates and private keys from the disk. Each entry of `files` and
    /// `acme_files` has the paths for one certificate and its key.
    ///
    /// After a switch to ACME, the node needs its old certificates until it is restarted. So
    /// `files` may have entries that are no longer configured. If reading fails for such an entry,
    /// the copy in `removed_keys` is used, which was loaded earlier.
    fn read(
        files: &[CertificateConfig],
        acme_files: &[CertificateConfig],
        removed_keys: &[(CertificateConfig, Arc<CertifiedKey>)],
    ) -> Result<Self, TlsError> {
        let mut loaded = Self {
            files: Vec::new(),
            end_points: Vec::new(),
            by_domain: HashMap::new(),
            fallbacks: Vec::new(),
            acme: Vec::new(),
            modified_times: modified_times(files.iter().chain(acme_files)),
            digest: [0; 32],
        };
        for file in files {
            let removed_key = removed_keys.iter().find(|(removed, _)| removed == file);
            let key = match (read_pair(file), removed_key) {
                (Ok(key), _) => Arc::new(key),
                (Err(_), Some((_, key))) => Arc::clone(key),
                (Err(error), None) => return Err(error),
            };
            loaded.files.push((file.certificate.clone(), Arc::clone(&key)));
            for domain in &file.domains {
                loaded.by_domain.insert(dns_name(domain), Arc::clone(&key));
            }
            if file.domains.is_empty() {
                loaded.fallbacks.push(DatedCertificate::new(key));
            }
        }
        for file in acme_files {
            match read_pair(file) {
                Ok(key) => {
                    let key = Arc::new(key);
                    loaded.files.push((file.certificate.clone(), Arc::clone(&key)));
                    loaded.acme.push(DatedCertificate::new(key));
                }
                // no error for the caller, because the cluster writes this file again
                Err(error) => warn!(%error, "cannot read an ordered certificate"),
            }
        }
        for (_, key) in &loaded.files {
            let hash = key.cert.first().map(|certificate| end_point_hash(certificate));
            loaded.end_points.push(hash.unwrap_or_default());
        }
        loaded.digest = loaded.compute_digest();
        Ok(loaded)
    }

    /// The [`end_point_hash`] of one of these certificates.
    fn end_point(&self, key: &Arc<CertifiedKey>) -> Option<Vec<u8>> {
        let index = self.files.iter().position(|(_, other)| Arc::ptr_eq(other, key))?;
        self.end_points.get(index).cloned()
    }

    fn compute_digest(&self) -> [u8; 32] {
        let by_domain = self.by_domain.iter().map(|(domain, key)| (domain.as_str(), key));
        let leaf = |key: &CertifiedKey| key.cert.first().map(Sha256::digest);
        let others = self.fallbacks.iter().chain(&self.acme);
        let certificates = by_domain.chain(others.map(|certificate| ("", &certificate.key)));
        let mut certificates: Vec<_> =
            certificates.map(|(domain, key)| (domain, leaf(key))).collect();
        certificates.compact_sort();
        let mut hash = Sha256::new();
        for (domain, leaf) in certificates {
            hash.update([domain.as_bytes(), &[0]].concat());
            hash.update(leaf.unwrap_or_default());
        }
        hash.finalize().into()
    }

    fn find(&self, domain: &str) -> Option<Arc<CertifiedKey>> {
        self.find_own(domain).or_else(|| self.fallback()).cloned()
    }

    /// Finds a certificate for `domain`, without falling back to the default certificate. A
    /// certificate that is configured for the domain has priority. Otherwise `find_valid` searches
    /// by the names in the certificates.
    fn find_own(&self, domain: &str) -> Option<&Arc<CertifiedKey>> {
        let name = dns_name(domain);
        self.by_domain.get(&name).or_else(|| self.find_valid(&name))
    }

    /// Returns the default certificate, which is used when no certificate matches a domain. Returns
    /// `None` if every certificate is configured for particular domains.
    fn fallback(&self) -> Option<&Arc<CertifiedKey>> {
        self.fallbacks.first().or(self.acme.first()).map(|certificate| &certificate.key)
    }

    /// Returns a certificate that is issued for `name`, preferably an unexpired one. The candidates
    /// are the ACME certificates, and the certificates whose configuration lists no domains. `name`
    /// must be in ASCII form, as [`dns_name`] returns it.
    ///
    /// Returns `None` if no candidate matches. Also returns `None` if there is only one candidate,
    /// because `fallback` then supplies that certificate for every name.
    fn find_valid(&self, name: &str) -> Option<&Arc<CertifiedKey>> {
        // a single certificate is used whatever names it contains
        if self.fallbacks.len() + self.acme.len() < 2 {
            return None;
        }
        let name = ServerName::try_from(name).ok()?;
        let now = now_seconds();
        let valid = self
            .acme
            .iter()
            .chain(&self.fallbacks)
            .filter(|certificate| certificate.is_valid_for(&name));
        valid
            .min_by_key(|certificate| certificate.expires_at < now)
            .map(|certificate| &certificate.key)
    }

    /// Chooses the certificate of a connection. The name in the SNI has priority over the stream's
    /// domain.
    fn choose(&self, sni: Option<&str>, domain: Option<&str>) -> Option<Arc<CertifiedKey>> {
        sni.and_then(|name| self.find_own(name).cloned())
            .or_else(|| domain.and_then(|domain| self.find(domain)))
            .or_else(|| self.fallback().cloned())
            .or_else(|| self.by_domain.values().next().filter(|_| sni.is_none()).cloned())
    }
}

/// Converts a domain to the form that certificates and the SNI contain: `München.example` becomes
/// `xn--mnchen-3ya.example`.
fn dns_name(domain: &str) -> String {
    idna::domain_to_ascii(domain).unwrap_or_else(|_| domain.to_lowercase())
}

/// Selects the certificate during the handshake, from those that are loaded at that time.
#[derive(Debug)]
struct ServerCertResolver {
    certificates: Arc<Certificates>,
    domain: Option<String>,
}

impl ResolvesServerCert for ServerCertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // a certificate authority offers only this ALPN protocol (RFC 8737 §3)
        let is_acme_challenge = hello.alpn().is_some_and(|mut names| {
            names.next() == Some(acme_challenges::ALPN) && names.next().is_none()
        });
        if is_acme_challenge {
            return self.certificates.challenges.certificate(hello.server_name()?);
        }
        self.certificates.loaded().choose(hello.server_name(), self.domain.as_deref())
    }
}

/// Encrypts and decrypts session tickets.
///
/// Tickets become invalid when the node's certificates change. The reason is channel binding: a
/// resumed TLS session is bound to the certificate of its first connection (RFC 5929 §4), which the
/// node may no longer have.
#[derive(Debug)]
struct Ticketer(Arc<Certificates>);

impl ProducesTickets for Ticketer {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        u32::try_from(TICKET_LIFETIME.as_secs()).unwrap_or(u32::MAX)
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.0.ticket_keys.seal(plain, &self.0.loaded().digest)
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        self.0.ticket_keys.open(cipher, &self.0.loaded().digest)
    }
}

/// The certificates obtained by ACME: all `.pem` files in `folder`, sorted by name.
fn acme_files(folder: Option<&Path>) -> Vec<CertificateConfig> {
    let entries = folder.and_then(|folder| fs::read_dir(folder).ok()).into_iter().flatten();
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let mut paths: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "pem")).collect();
    paths.compact_sort();
    paths.into_iter().map(combined_file).collect()
}

fn modified_times<'a>(
    files: impl Iterator<Item = &'a CertificateConfig>,
) -> Vec<Option<SystemTime>> {
    let paths = files.flat_map(|file| [&file.certificate, &file.key]);
    paths.map(|path| fs::metadata(path).and_then(|meta| meta.modified()).ok()).collect()
}

/// Hashes the certificate with the hash function that its signature uses. If that function is MD5
/// or SHA-1, SHA-256 is used instead (RFC 5929 §4.1).
fn end_point_hash(certificate: &[u8]) -> Vec<u8> {
    match signature_hash(certificate) {
        SignatureHash::Sha256 => Sha256::digest(certificate).to_vec(),
        SignatureHash::Sha384 => Sha384::digest(certificate).to_vec(),
        SignatureHash::Sha512 => Sha512::digest(certificate).to_vec(),
    }
}

enum SignatureHash {
    Sha256,
    Sha384,
    Sha512,
}

fn signature_hash(certificate: &[u8]) -> SignatureHash {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return SignatureHash::Sha256;
    };
    match parsed.signature_algorithm.algorithm.to_id_string().as_str() {
        // sha384WithRSAEncryption, ecdsa-with-SHA384
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => SignatureHash::Sha384,
        // sha512WithRSAEncryption, ecdsa-with-SHA512
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => SignatureHash::Sha512,
        _ => SignatureHash::Sha256,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};
    use tempfile::TempDir;

    use super::*;

    fn create_certificate(folder: &TempDir, name: &str) -> CertificateConfig {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        let path = |suffix: &str| folder.path().join([name, suffix].concat());
        let (certificate, key_file) = (path(".pem"), path(".key"));
        fs::write(&certificate, params.self_signed(&key).expect("signed").pem()).expect("written");
        fs::write(&key_file, key.serialize_pem()).expect("written");
        CertificateConfig { domains: Vec::new(), certificate, key: key_file }
    }

    #[test]
    fn certificate_that_contains_the_domain_is_chosen() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = vec![
            create_certificate(&folder, "one.example"),
            create_certificate(&folder, "xn--mnchen-3ya.example"),
        ];
        let certificates = Certificates::read(files.clone()).expect("pairs");
        let certificate_index = |domain: &str| {
            let (path, _) = certificates.certificate_for(domain).expect("a certificate");
            files.iter().position(|file| file.certificate == path)
        };
        assert_eq!(certificate_index("one.example"), Some(0));
        assert_eq!(certificate_index("m\u{fc}nchen.example"), Some(1));
        assert_eq!(certificate_index("other.example"), Some(0), "the first is the fallback");
        let chosen =
            certificates.loaded().choose(Some("XN--mnchen-3ya.example"), Some("one.example"));
        let second = certificates.certified_key("xn--mnchen-3ya.example").expect("a certificate");
        assert!(chosen.is_some_and(|chosen| Arc::ptr_eq(&chosen, &second)), "the SNI has priority");
    }

    #[test]
    fn international_domain_matches_in_both_forms() {
        let (unicode, ascii) = ("M\u{fc}nchen.example", "xn--mnchen-3ya.example");
        let folder = tempfile::tempdir().expect("a folder");
        for configured in [unicode, ascii] {
            let file = create_certificate(&folder, ascii);
            let file = CertificateConfig { domains: vec![configured.to_owned()], ..file };
            let certificates = Certificates::read(vec![file]).expect("a pair");
            for domain in [unicode, "m\u{fc}nchen.example", ascii] {
                assert!(certificates.loaded().find(domain).is_some(), "{configured}: {domain}");
                let chosen = certificates.loaded().choose(Some(domain), None);
                assert!(chosen.is_some(), "{configured}: {domain} in the SNI");
            }
            assert!(certificates.loaded().find("nchen.example").is_none());
        }
    }

    #[test]
    fn certificate_of_a_removed_section_outlives_its_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = ["one.example", "two.example"].map(|name| create_certificate(&folder, name));
        let [one, two] = files.clone();
        let certificates = Certificates::read(files.to_vec()).expect("pairs");
        let path_for = |domain: &str| certificates.certificate_for(domain).map(|(path, _)| path);
        fs::remove_file(&one.key).expect("it was written");
        assert!(certificates.replace(files.to_vec()).is_err(), "a configured file is needed");
        let kept = certificates.replace_and_keep_removed(vec![two.clone()]).expect("a pair");
        assert_eq!(kept, [two.clone(), one.clone()]);
        assert_eq!(path_for("one.example"), Some(one.certificate));
        assert!(!certificates.are_stale());
        certificates.reload().expect("the file is not needed");
        certificates.replace(vec![two.clone()]).expect("a pair");
        assert_eq!(path_for("one.example"), Some(two.certificate));
    }

    #[test]
    fn acme_certificate_has_priority_until_it_expires() {
        let (folder, acme_folder) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir());
        let acme_folder = acme_folder.expect("a folder");
        let files = vec![create_certificate(&folder, "one.example")];
        let read = || {
            let path = Some(acme_folder.path().to_owned());
            Certificates::read_with_acme(files.clone(), path).expect("pairs")
        };
        let certificates = read();
        let write_certificate = |name: &str, expiry_year: i32| {
            let key = KeyPair::generate().expect("a key");
            let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
            params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
            let text = key.serialize_pem() + &params.self_signed(&key).expect("signed").pem();
            fs::write(acme_folder.path().join(name).with_extension("pem"), text).expect("written");
        };
        let is_from_acme = |certificates: &Certificates, domain: &str| {
            certificates
                .certificate_for(domain)
                .is_some_and(|(path, _)| certificates.is_from_acme(&path))
        };
        assert!(!certificates.are_stale() && !is_from_acme(&certificates, "one.example"));
        write_certificate("one.example", 4_000);
        assert!(certificates.are_stale());
        certificates.reload().expect("pairs");
        assert!(is_from_acme(&certificates, "one.example"));
        assert!(!is_from_acme(&certificates, "other.example"), "it does not contain this name");
        write_certificate("one.example", 2_001);
        assert!(!is_from_acme(&read(), "one.example"));
        fs::write(acme_folder.path().join("one.pem"), "half of a fi").expect("written");
        assert!(!is_from_acme(&read(), "one.example"), "the others are used");
    }
}
