//! Translates `certfiles` and `acme`. ejabberd finds keys and chains in any of its files; Jabiru
//! gets one file for each certificate.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use glob::Pattern;
use jabiru_host::fs;
use jabiru_util::compact::CompactSort;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::parse_x509_certificate;

use super::output::{Output, table};
use super::tree::{Entry, Options};
use super::yaml::read_text;

/// Certificates in one chain; an unmeasured default. It ends circles of cross-signed authorities.
const CHAIN_MAX: usize = 8;

/// The items of the keys that name files with certificates.
pub(super) fn named_in<'a>(options: &Options<'a>) -> Vec<&'a Entry> {
    let keys = ["certfiles", "certfile", "domain_certfile", "c2s_certfile", "s2s_certfile"];
    keys.into_iter().flat_map(|key| options.list(key, "[[tls]]")).collect()
}

pub(super) fn translate(mut sources: Vec<&Entry>, output: &mut Output<'_>) {
    let mut seen = BTreeSet::new();
    sources.retain(|source| seen.insert(std::ptr::from_ref(*source)));
    let mut certificates = Vec::new();
    let mut keys = Vec::new();
    for source in &sources {
        let paths = find_files(&output.source_folder.join(source.text().unwrap_or_default()));
        if paths.is_empty() {
            source.leave_out("no such file is found; name the certificate in [[tls]]");
        }
        for path in paths {
            let text = read_text(&path).unwrap_or_else(|error| {
                source.leave_out(&format!("{} cannot be read: {error}", path.display()));
                String::new()
            });
            let found = CertificateDer::pem_slice_iter(text.as_bytes()).map_while(Result::ok);
            certificates.extend(found.map(|der| (der, *source)));
            let found = PrivateKeyDer::pem_slice_iter(text.as_bytes()).map_while(Result::ok);
            keys.extend(found.filter_map(|key| Some((public_key(&key)?, key, *source))));
        }
    }
    let mut parsed = Vec::from_iter(
        certificates
            .iter()
            .filter_map(|(der, source)| Some((parse_x509_certificate(der).ok()?.1, der, *source))),
    );
    // the node uses the first certificate that has a domain's name
    parsed.compact_sort_by_key(|(one, ..)| Reverse(one.validity().not_after.timestamp()));
    for leaf in parsed.iter().filter(|(one, ..)| one.version().0 == 2) {
        let own = keys.iter().find(|(public, ..)| public == leaf.0.public_key().raw);
        let Some((_, key, source)) = own else { continue };
        let label = match key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        let mut text = pem(label, key.secret_der());
        let chain = std::iter::successors(Some(leaf), |(last, ..)| {
            let issuer =
                Some(last.issuer().as_raw()).filter(|it| *it != last.subject().as_raw())?;
            parsed.iter().find(|(one, ..)| one.subject().as_raw() == issuer)
        });
        for (_, der, source) in chain.take(CHAIN_MAX) {
            text += &pem("CERTIFICATE", der);
            seen.remove(&std::ptr::from_ref(*source));
        }
        seen.remove(&std::ptr::from_ref(*source));
        let path = output.file("certificate.pem", &text);
        output.push("tls", table([("certificate", path.clone().into()), ("key", path.into())]));
    }
    for source in sources.iter().filter(|source| seen.contains(&std::ptr::from_ref(**source))) {
        source.leave_out("it adds no certificate of X.509 version 3 with a usable key");
    }
}

fn public_key(key: &PrivateKeyDer<'_>) -> Option<Vec<u8>> {
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(key).ok()?;
    Some(key.public_key()?.to_vec())
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines = String::from_iter(der.chunks(48).map(|line| STANDARD.encode(line) + "\n"));
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

/// The files that match an absolute path with wildcards.
fn find_files(pattern: &Path) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::from([PathBuf::new()]);
    for part in pattern {
        let wildcard = Pattern::new(&part.to_string_lossy()).unwrap_or_default();
        for folder in std::mem::take(&mut paths) {
            if fs::exists(folder.join(part)) {
                paths.insert(folder.join(part));
                continue;
            }
            let all = fs::read_dir(&folder).into_iter().flatten().flatten();
            let found = all.filter(|one| wildcard.matches(&one.file_name().to_string_lossy()));
            paths.extend(found.map(|one| one.path()));
        }
    }
    paths.retain(|path| fs::is_file(path));
    paths
}

/// Prepares `[acme]`. Only the operator can accept the terms of the authority.
pub(super) fn translate_acme(general: &Options<'_>, output: &mut Output<'_>) {
    let Some(entry) = general.last("acme") else { return };
    let acme = entry.options();
    entry.take("[acme]");
    if acme.take("auto", "").is_none_or(Entry::is_on) {
        entry.leave_out("[acme] is prepared; set its keys enabled and accept_terms");
    }
    let directory = acme.take("ca_url", "acme.directory").and_then(Entry::text);
    let directory = directory.filter(|url| !url.contains("//acme-v01."));
    output.set(
        "acme.directory",
        directory.unwrap_or("https://acme-v02.api.letsencrypt.org/directory"),
    );
    for contact in acme.list("contact", "acme.contact").into_iter().filter_map(Entry::text) {
        output.push("acme.contact", contact.trim_start_matches("mailto:"));
    }
}
