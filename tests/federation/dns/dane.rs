//! Certificates that a domain names in DNS (DANE), protected by DNSSEC.

use hickory_resolver::proto::rr::rdata::TLSA;
use hickory_resolver::proto::rr::{RData, RecordType};
use jabiru_host::fs;
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};

use super::{A, B, PRIVATE, XMPP, assert_reaches};
use crate::servers::authority::CertificateKind;
use crate::servers::dns::{Dns, DnsAnswer, srv};
use crate::servers::person::Person;
use crate::servers::service::{Plan, Service, prepare};
use crate::support;
use crate::support::{TempDir, read_pem, tempdir};

/// Two services. The second is found by signed records.
struct Fixture {
    dns: Dns,
    one: Service,
    other: Service,
    _folder: TempDir,
}

/// `trusted_domain`: the domain whose key is trusted.
fn fixture(kind: CertificateKind, rules: &str, trusted_domain: &str) -> Fixture {
    let (dns, folder) = (Dns::start(), tempdir());
    let anchor = dns.sign_zone(B);
    // the key of another zone, if this one is not to be trusted
    let anchor = if trusted_domain == B { anchor } else { anchor_with_other_key(trusted_domain) };
    let file = folder.path().join("anchors");
    fs::write(&file, anchor).expect("writable");
    let rules = format!("{PRIVATE}\n{rules}\ndane_anchors = {file:?}\nqueue_time_max = '8s'");
    let plans =
        vec![Plan::new(A).resolver(&dns).rules(&rules), Plan::new(B).in_dns().certificate(kind)];
    let mut services: Vec<Service> = prepare(plans).into_iter().map(Service::started).collect();
    let other = services.pop().expect("two services");
    let one = services.pop().expect("two services");
    dns.service(XMPP, vec![srv(0, other.ports[0].starttls, "xmpp.b.example.")]);
    dns.address("xmpp.b.example", [127, 0, 0, 1]);
    Fixture { dns, one, other, _folder: folder }
}

fn anchor_with_other_key(domain: &str) -> String {
    let anchor = Dns::start().sign_zone(domain);
    anchor.replace(domain, B)
}

impl Fixture {
    /// Publishes a TLSA record with the key of the certificate in this file of the second service.
    fn publish_tlsa(&self, file: &str) {
        let path = self.other.nodes.folder.path().join("tls").join(file);
        let certificate = read_pem::<CertificateDer>(path);
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).expect("a certificate");
        let hash = Sha256::digest(parsed.public_key().raw).to_vec();
        let record = TLSA::new(3.into(), 1.into(), 1.into(), hash);
        let name = format!("_{}._tcp.xmpp.b.example", self.other.ports[0].starttls);
        self.dns.set_answer(&name, RecordType::TLSA, DnsAnswer::Records(vec![RData::TLSA(record)]));
    }

    /// Checks that a message is returned, and the reason in the log.
    #[track_caller]
    fn assert_refused(&self, why: &str) {
        let mut juliet = Person::online(&self.one, 0, "juliet");
        juliet.send("<message to='romeo@b.example' type='chat' id='m'><body>hi</body></message>");
        juliet.read_until("id='m' type='error'>");
        self.one.wait_for_log(why);
    }

    fn check(&self, what: &str) -> String {
        let config = self.one.nodes.list[0].folder.join("jabiru.toml");
        let output = support::run(&["check", what, B, "-c", config.to_str().expect("UTF-8")], "");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

#[test]
fn tlsa_record_authenticates_a_self_signed_certificate() {
    let fixture = fixture(CertificateKind::SelfSigned, "dane = true", B);
    fixture.publish_tlsa("cert.pem");
    let output = fixture.check("dns");
    assert!(output.contains("TLSA 3 1 1: its certificate, whoever has signed it"), "{output}");
    let output = fixture.check("s2s");
    assert!(output.contains("a TLSA record names it"), "{output}");
    assert_reaches(&fixture.one, &fixture.other);
    fixture.one.wait_for_log("is_certain=true");
}

#[test]
fn certificate_without_a_matching_tlsa_record_is_refused() {
    let fixture = fixture(CertificateKind::Valid, "dane = true\ndialback = true", B);
    fixture.publish_tlsa("ca.pem");
    fixture.assert_refused("matches none of its domain's TLSA records");
    let output = fixture.check("s2s");
    assert!(output.contains("it is not as any of the TLSA records wants it"), "{output}");
}

#[test]
fn tlsa_records_need_dane_and_dnssec() {
    // without `dane`, the records are not used
    let off = fixture(CertificateKind::Valid, "", B);
    off.publish_tlsa("ca.pem");
    assert_reaches(&off.one, &off.other);
    let off = fixture(CertificateKind::SelfSigned, "", B);
    off.publish_tlsa("cert.pem");
    off.assert_refused("its certificate is not valid for its domain");
    // signed with a key that is not trusted
    let forged = fixture(CertificateKind::SelfSigned, "dane = true", "c.example");
    forged.publish_tlsa("cert.pem");
    forged.assert_refused("DNS does not answer for b.example");
}
