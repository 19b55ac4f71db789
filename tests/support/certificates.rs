//! The certificates of the test clusters, and files in the format PEM.

use std::path::{Path, PathBuf};

use jabiru_host::fs;
use rustls::pki_types::pem::PemObject;

use super::folders::made_once;
use super::{DOMAIN, succeed};

/// The folder with the certificate authority that test clients trust, and a certificate signed by
/// it.
pub fn tls() -> PathBuf {
    made_once("tls", |folder| {
        let out = folder.to_str().expect("UTF-8");
        succeed(&["cert", "--domain", DOMAIN, "--domain", "other.localhost", "--out", out], "");
    })
}

/// The first certificate or key in a file.
pub fn read_pem<T: PemObject>(file: impl AsRef<Path>) -> T {
    T::from_pem_slice(&fs::read(file).expect("readable")).expect("PEM")
}

/// All certificates in a file.
pub fn read_pem_chain<T: PemObject>(file: impl AsRef<Path>) -> Vec<T> {
    let text = fs::read(file).expect("readable");
    T::pem_slice_iter(&text).map(|item| item.expect("PEM")).collect()
}
