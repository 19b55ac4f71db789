//! TLS settings for connections to external authentication services.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use crate::session_manager::auth::{ServiceError, unreadable};

/// Returns a TLS configuration that trusts the certificate authorities in `ca_file`, or those of
/// the system if `ca_file` is `None`.
pub(super) fn client_config(ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, ServiceError> {
    let certificates = match ca_file {
        Some(path) => CertificateDer::pem_file_iter(path)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
            .map_err(|error| unreadable(path, &error))?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    let (count, _) = roots.add_parsable_certificates(certificates);
    if count == 0 {
        let nothing = "this machine trusts no certificate authority: install ca-certificates, or name a ca_file";
        return Err(match ca_file {
            Some(path) => unreadable(path, &"it contains no certificate in PEM"),
            None => ServiceError::new(nothing),
        });
    }
    let config =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(ServiceError::new)?
            .with_root_certificates(roots)
            .with_no_client_auth();
    Ok(Arc::new(config))
}
