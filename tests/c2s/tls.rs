//! TLS of client connections: STARTTLS, versions, channel binding and certificates.

use std::process::Command;

use jabiru_host::fs;
use jabiru_simulator::simulated;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, OtherNameValue, SanType};
use rustls::{HandshakeKind, NamedGroup};

use crate::streams::start;
use crate::support::client::{TlsMode, XmppClient};
use crate::support::deadline::output;
use crate::support::raw::{HEADER, Raw};
use crate::support::{self, Nodes};

#[test]
fn starttls_discards_data_sent_before_tls() {
    let nodes = start();
    let mut raw = Raw::plain(&nodes.list[0]);
    raw.send(HEADER.as_bytes());
    let features = raw.read_until("</stream:features>");
    assert!(features.contains("<required/>") && !features.contains("<mechanisms"), "{features}");
    let id = |header: &str| {
        header
            .split(" id='")
            .nth(1)
            .and_then(|rest| rest.split('\'').next())
            .unwrap_or("")
            .to_owned()
    };
    let first = id(&features);
    // an attacker appends a stanza to the request for TLS
    raw.send(b"<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/><presence/>");
    raw.read_until("<proceed");
    let mut raw = raw.secured();
    raw.send(HEADER.as_bytes());
    let features = raw.read_until("</stream:features>");
    assert!(features.contains("<mechanism>SCRAM-SHA-256-PLUS</mechanism>"), "{features}");
    assert!(features.contains("<channel-binding type='tls-exporter'/>"), "{features}");
    assert!(!id(&features).is_empty() && id(&features) != first, "a new id after a restart");
}

#[test]
fn tls_1_2_is_supported() {
    simulated!();
    let nodes = start();
    let mut raw = Raw::direct_with(&nodes.list[0], &[&rustls::version::TLS12]);
    raw.bind("romeo", "r0m30", "tls12");
}

/// TLS 1.2 without the extension of RFC 7627. Its exporter is no channel binding (RFC 9266 §4.2).
#[test]
fn tls_without_extended_master_secret_offers_no_tls_exporter() {
    let nodes = start();
    let config = nodes.folder.path().join("openssl.cnf");
    let sections = "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\n\
        Options = -ExtendedMasterSecret\n";
    fs::write(&config, sections).expect("writable");
    let starttls = ["-starttls", "xmpp", "-xmpphost", "localhost"];
    let ports = &nodes.list[0].ports;
    for (port, extra_args) in [(ports.direct, &[][..]), (ports.plain, &starttls)] {
        let address = format!("127.0.0.1:{port}");
        let common = ["s_client", "-quiet", "-tls1_2", "-servername", "localhost"];
        let mut client = Command::new("openssl");
        client
            .args(common)
            .args(["-connect", &address])
            .args(extra_args)
            .env("OPENSSL_CONF", &config);
        let result = output(&mut client, &format!("{HEADER}</stream:stream>"));
        let features = String::from_utf8(result.stdout).expect("text");
        assert!(features.contains("<mechanism>SCRAM-SHA-256-PLUS</mechanism>"), "{features}");
        assert!(features.contains("<channel-binding type='tls-server-end-point'/>"), "{features}");
        assert!(!features.contains("tls-exporter"), "{features}");
    }
}

#[test]
fn client_with_a_certificate_needs_no_password() {
    let authority = || {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("signed").pem();
        (certificate, Issuer::new(params, key))
    };
    let ((trusted, issuer), (_, unknown)) = (authority(), authority());
    let mut nodes = Nodes::prepare(1, "");
    let file = |name: &str| nodes.folder.path().join(name);
    let (authorities, cert_file) = (file("clients.pem"), file("romeo.pem"));
    fs::write(authorities, trusted).expect("writable");
    let key = "client_certificate_authorities = '../clients.pem'";
    nodes.list[0].configure("[c2s]", &format!("[c2s]\n{key}"));
    nodes.list[0].start();
    nodes.account("romeo", "r0m30");
    for (issuer, is_admitted) in [(&issuer, true), (&unknown, false)] {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        let name = OtherNameValue::Utf8String("romeo@localhost".into());
        params.subject_alt_names =
            vec![SanType::OtherName((vec![1, 3, 6, 1, 5, 5, 7, 8, 5], name))];
        let certificate = params.signed_by(&key, issuer).expect("signed").pem();
        fs::write(&cert_file, certificate + &key.serialize_pem()).expect("writable");
        let mut client = Command::new("openssl");
        client
            .args(["s_client", "-quiet", "-servername", "localhost", "-connect"])
            .arg(format!("127.0.0.1:{}", nodes.list[0].ports.direct))
            .arg("-cert")
            .arg(&cert_file);
        let (sasl, bind) = ("urn:ietf:params:xml:ns:xmpp-sasl", "urn:ietf:params:xml:ns:xmpp-bind");
        let input = format!(
            "{HEADER}<auth xmlns='{sasl}' mechanism='EXTERNAL'>=</auth>{HEADER}\
             <iq type='set' id='b'><bind xmlns='{bind}'/></iq></stream:stream>"
        );
        let received = String::from_utf8(output(&mut client, &input).stdout).expect("text");
        assert_eq!(received.contains("<jid>romeo@localhost/"), is_admitted, "{received}");
        assert_eq!(received.contains("<mechanism>EXTERNAL</mechanism>"), is_admitted, "{received}");
    }
}

#[test]
fn each_domain_has_its_own_certificate() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "");
    let folder = nodes.list[0].folder.join("other");
    let out = folder.to_str().expect("text");
    support::succeed(&["cert", "--domain", "other.localhost", "--out", out], "");
    let section = format!(
        "[[tls]]\ndomains = ['other.localhost']\ncertificate = '{out}/cert.pem'\nkey = '{out}/key.pem'\n[c2s]"
    );
    nodes.list[0].configure("[c2s]", &section);
    nodes.list[0].start();
    let cert_file = support::tls().join("cert.pem");
    for (domain, file) in [("localhost", cert_file), ("other.localhost", folder.join("cert.pem"))] {
        let expected = support::raw::certificate(&file);
        assert_eq!(
            support::raw::certificate_for(&nodes.list[0], domain),
            expected,
            "{domain} by SNI"
        );
        let by_to = support::raw::certificate_after_starttls(&nodes.list[0], domain);
        assert_eq!(by_to, expected, "{domain} by `to`");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scram_plus_binds_to_the_tls_channel() {
    for mechanism in ["SCRAM-SHA-256-PLUS", "SCRAM-SHA-1-PLUS"] {
        let nodes = Nodes::start_with(1, &format!("mechanisms = [\"{mechanism}\"]"));
        nodes.account("romeo", "r0m30");
        for tls_mode in [TlsMode::StartTls, TlsMode::Direct] {
            XmppClient::online(&nodes.list[0], tls_mode, "romeo", "garden", "r0m30").await;
        }
    }
}

#[test]
fn key_exchange_resists_a_quantum_computer_without_a_second_round_trip() {
    simulated!();
    let nodes = start();
    let client = support::raw::config(&[b"xmpp-client"], &[&rustls::version::TLS13]);
    let mut raw = Raw::direct_as(&nodes.list[0], &client.into());
    raw.send(HEADER.as_bytes());
    raw.read_until("</stream:features>");
    let Raw::Tls(tls) = &raw else { panic!("a connection with TLS") };
    let group = tls.conn.negotiated_key_exchange_group().expect("a finished handshake");
    assert_eq!(group.name(), NamedGroup::X25519MLKEM768);
    assert_eq!(tls.conn.handshake_kind(), Some(HandshakeKind::Full));
}
