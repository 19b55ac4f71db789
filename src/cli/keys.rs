//! Commands `cookie` and `cert`: the secrets of a new cluster.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use jabiru_cluster::secret::cookie::Cookie;
use jabiru_host::fs::OpenOptions;
use jabiru_net::crypto::generate_key;
use jabiru_util::folders::{create_synced_folder, sync_name};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyUsagePurpose,
};

use crate::cli::Exit;

/// How many days a test certificate is valid. The value must not exceed 825: some clients refuse a
/// certificate from a private authority if it is valid for longer.
const CERTIFICATE_DAYS: i64 = 397;

/// Arguments of `jabiru cookie`.
#[derive(Debug, Args)]
pub struct CookieArgs {
    /// Write the cookie into this new file, which only you can read. Default: standard output.
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
}

/// Arguments of `jabiru cert`.
#[derive(Debug, Args)]
pub struct CertArgs {
    /// A domain of the certificate; can be given several times.
    #[arg(long = "domain", required = true, value_name = "DOMAIN")]
    domains: Vec<String>,
    /// The folder for the new files ca.pem, cert.pem and key.pem.
    #[arg(long, default_value = ".", value_name = "FOLDER")]
    out: PathBuf,
}

/// Generates a cookie.
pub fn cookie(args: &CookieArgs) -> Exit {
    match &args.write {
        None => match Cookie::generate() {
            Ok(cookie) => println!("{}", cookie.text()),
            Err(error) => return report_failure(format!("no random bytes: {error}")),
        },
        Some(path) => {
            if let Err(error) = write_cookie(path) {
                return report_failure(format!("{}: {error}", path.display()));
            }
            println!("{} written: give every node of the cluster this file", path.display());
        }
    }
    Exit::Done
}

/// Writes a new cookie into a new file.
pub(super) fn write_cookie(path: &Path) -> io::Result<()> {
    write_new_file(path, Cookie::generate()?.text().as_bytes(), 0o600)
}

/// Generates a certificate authority and a certificate.
pub fn cert(args: &CertArgs) -> Exit {
    if let Err(error) = write_certificate(&args.domains, &args.out) {
        return report_failure(error);
    }
    println!("{}: clients that trust it trust this server", args.out.join("ca.pem").display());
    println!("{}: [[tls]] certificate", args.out.join("cert.pem").display());
    println!("{}: [[tls]] key", args.out.join("key.pem").display());
    Exit::Done
}

/// Generates a certificate authority and a certificate for `domains`. Writes both certificates and
/// the server's private key into new files in `folder`.
pub(super) fn write_certificate(domains: &[String], folder: &Path) -> Result<(), String> {
    let generated =
        generate_certificate(domains).map_err(|error| format!("no certificate: {error}"))?;
    let with_path = |path: &Path, error| format!("{}: {error}", path.display());
    create_synced_folder(folder, 0o777).map_err(|error| with_path(folder, error))?;
    let files = [
        ("ca.pem", &generated.ca, 0o644),
        ("cert.pem", &generated.chain, 0o644),
        ("key.pem", &generated.key, 0o600),
    ];
    for (name, text, mode) in files {
        let path = folder.join(name);
        write_new_file(&path, text.as_bytes(), mode).map_err(|error| with_path(&path, error))?;
    }
    Ok(())
}

struct GeneratedCertificate {
    ca: String,
    chain: String,
    key: String,
}

fn generate_certificate(domains: &[String]) -> Result<GeneratedCertificate, rcgen::Error> {
    let validity = certificate_validity();
    let mut ca = CertificateParams::new(Vec::new())?;
    ca.distinguished_name.push(DnType::CommonName, "Jabiru, for trying out");
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    (ca.not_before, ca.not_after) = validity;
    let ca = CertifiedIssuer::self_signed(ca, generate_key()?)?;
    let ascii = |domain: &String| idna::domain_to_ascii(domain).unwrap_or_else(|_| domain.clone());
    let mut server = CertificateParams::new(domains.iter().map(ascii).collect::<Vec<_>>())?;
    let common_name = domains.first().map_or("", String::as_str);
    server.distinguished_name.push(DnType::CommonName, common_name);
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    server.use_authority_key_identifier_extension = true;
    (server.not_before, server.not_after) = validity;
    let key = generate_key()?;
    let server = server.signed_by(&key, &ca)?;
    Ok(GeneratedCertificate {
        ca: ca.pem(),
        chain: server.pem() + &ca.pem(),
        key: key.serialize_pem(),
    })
}

/// Start and end of the validity of new certificates. The start is yesterday, for clients whose
/// clocks are behind.
fn certificate_validity() -> (time::OffsetDateTime, time::OffsetDateTime) {
    let today = time::OffsetDateTime::now_utc();
    (today - time::Duration::days(1), today + time::Duration::days(CERTIFICATE_DAYS))
}

/// Writes a new file; fails if it exists.
pub(super) fn write_new_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    file.write_all(if bytes.ends_with(b"\n") { b"" } else { b"\n" })?;
    file.sync_all()?;
    sync_name(path)
}

fn report_failure(error: String) -> Exit {
    eprintln!("jabiru: {error}");
    Exit::Failed
}
