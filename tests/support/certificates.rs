//! The certificates of the test clusters, and files in the format PEM.

use std::path::{Path, PathBuf};

use jabiru_host::fs;
use rustls::pki_types::pem::PemObject;

use super::{DOMAIN, TempDir, succeed};

/// The folder with the certificate authority that test clients trust, and a certificate signed by
/// it.
pub fn tls() -> PathBuf {
    let root = Path::new(if jabiru_simulator::is_active() {
        "/tmp"
    } else {
        concat!(env!("CARGO_MANIFEST_DIR"), "/target/tests")
    });
    let folder = root.join("tls");
    if !fs::exists(folder.join("ca.pem")) {
        fs::create_dir_all(root).expect("writable");
        let temporary = TempDir::new_in(root);
        let created = temporary.path().join("tls");
        let out = created.to_str().expect("UTF-8");
        succeed(&["cert", "--domain", DOMAIN, "--domain", "other.localhost", "--out", out], "");
        // if several processes create the files at the same time, all use those of the first
        let _ = fs::rename(&created, &folder);
    }
    folder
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
