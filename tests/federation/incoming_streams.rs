//! Streams that other servers open. The test sends each byte: authentication, errors, limits and
//! stream management.

use std::path::PathBuf;

use jabiru_simulator::simulated;

use crate::servers::authority::{Authority, CertificateKind, write_long_chain};
use crate::servers::initiator::{Initiator, SASL, TLS, header};
use crate::servers::person::Person;
use crate::servers::service::{Plan, Service, start};
use crate::{servers, support};

const A: &str = "a.example";
const B: &str = "b.example";
const DIALBACK: &str = "urn:xmpp:features:dialback";

/// A service, and the other server that connects to it.
struct Fixture {
    service: Service,
    /// The folder with a valid certificate of `b.example`; `forged` has one that the service does
    /// not trust.
    theirs: PathBuf,
    forged: PathBuf,
    port: u16,
}

fn fixture(rules: &str) -> Fixture {
    let mut services = start(vec![Plan::new(A).rules(rules).peer(B, support::free_port())]);
    let service = services.pop().expect("one service");
    let folder = service.nodes.folder.path().to_owned();
    let authority = Authority::read(&folder.join("tls"));
    let theirs = authority.write(&folder.join("theirs"), B, &CertificateKind::Valid);
    let forged = authority.write(&folder.join("forged"), B, &CertificateKind::SelfSigned);
    let port = service.ports[0].starttls;
    Fixture { service, theirs, forged, port }
}

#[test]
fn invalid_headers_are_refused() {
    simulated!();
    let fixture = fixture("");
    for (xml, condition) in [
        (header(B, "c.example"), "host-unknown"),
        (header(B, ""), "improper-addressing"),
        (header(A, A), "invalid-from"),
        (header("a b", A), "invalid-from"),
        (header(B, A).replace("jabber:server'", "jabber:client'"), "invalid-namespace"),
        (header(B, A).replace("etherx", "other"), "invalid-namespace"),
        ("<!DOCTYPE a>".to_owned(), "restricted-xml"),
        (header(B, A).replace("version='1.0'>", "to='x'>"), "not-well-formed"),
    ] {
        let mut initiator = Initiator::plain(fixture.port);
        initiator.send(&xml);
        initiator.expect_stream_error(condition);
    }
}

#[test]
fn unauthenticated_servers_deliver_nothing() {
    simulated!();
    let fixture = fixture("");
    let message = "<message from='x@b.example' to='juliet@a.example'><body>x</body></message>";
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    for (xml, condition) in [
        (message, "not-authorized"),
        // an answer to a request that was never sent (CVE-2012-3525)
        ("<db:result type='valid' from='b.example' to='a.example'/>", "policy-violation"),
        ("<db:verify type='valid' id='1' from='b.example' to='a.example'/>", "policy-violation"),
        ("<db:result from='a.example' to='a.example'>k</db:result>", "invalid-from"),
        ("<db:result to='a.example'>k</db:result>", "improper-addressing"),
        ("<db:verify from='b.example' to='a.example'>k</db:verify>", "improper-addressing"),
        ("<message xmlns='jabber:client'/>", "invalid-namespace"),
        ("<what xmlns='is:this'/>", "unsupported-stanza-type"),
        ("<a><b><c></a>", "not-well-formed"),
    ] {
        let (mut initiator, features) =
            Initiator::secured(fixture.port, Some(&fixture.theirs), B, A);
        assert!(features.contains("EXTERNAL"), "{features}");
        initiator.send(xml);
        // a message that would be accepted after authentication
        initiator.send(message);
        initiator.expect_stream_error(condition);
    }
    let large = "x".repeat(20_000);
    let (mut initiator, _) = Initiator::secured(fixture.port, None, B, A);
    initiator.send(&format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'>{large}</auth>"));
    initiator.expect_stream_error("policy-violation");
    assert!(!juliet.read_until_ping().contains("<body>x</body>"));
}

#[test]
fn authenticated_servers_speak_for_their_domain_only() {
    simulated!();
    let fixture = fixture("");
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    for (xml, condition) in [
        ("<message from='x@c.example' to='juliet@a.example'/>", "invalid-from"),
        ("<message from='romeo@a.example' to='juliet@a.example'/>", "invalid-from"),
        ("<message from='x@b.example'/>", "improper-addressing"),
        ("<message to='juliet@a.example'/>", "improper-addressing"),
        ("<message from='x@b.example' to='x@c.example'/>", "host-unknown"),
        ("<message from='@' to='juliet@a.example'/>", "invalid-from"),
        (
            "<s:message xmlns:s='jabber:server' from='x@b.example' to='juliet@a.example'/>",
            "bad-namespace-prefix",
        ),
        (
            "<message xmlns='jabber:client' from='x@b.example' to='a@a.example'/>",
            "invalid-namespace",
        ),
    ] {
        let mut initiator = Initiator::authenticated(fixture.port, &fixture.theirs, B, A);
        initiator.send(xml);
        initiator.expect_stream_error(condition);
    }
    let mut initiator = Initiator::authenticated(fixture.port, &fixture.theirs, B, A);
    initiator.send(
        "<message from='x@b.example' to='juliet@a.example' id='1'>\
         <body xmlns='jabber:server'>in</body>\
         <f xmlns='u'><message xmlns='jabber:client'/></f></message>",
    );
    juliet
        .read_until("<body>in</body><f xmlns='u'><message xmlns='jabber:client'/></f><stanza-id ");
}

#[test]
fn untrusted_certificates_do_not_authenticate() {
    simulated!();
    let fixture = fixture("");
    let (mut initiator, features) = Initiator::secured(fixture.port, Some(&fixture.forged), B, A);
    assert!(!features.contains("EXTERNAL") && !features.contains(DIALBACK), "{features}");
    initiator.send(&format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'>=</auth>"));
    initiator.read_until("<not-authorized/></failure>");
    initiator.send("<db:result from='b.example' to='a.example'>k</db:result>");
    initiator.expect_stream_error("policy-violation");
    // the certificate is not for the domain in the stream header
    let (mut initiator, features) =
        Initiator::secured(fixture.port, Some(&fixture.theirs), "c.example", A);
    assert!(!features.contains("EXTERNAL"), "{features}");
    for (response, condition) in [
        // b.example in Base64
        ("Yi5leGFtcGxl", "invalid-authzid"),
        ("*", "incorrect-encoding"),
        ("=", "not-authorized"),
    ] {
        initiator.send(&format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'>{response}</auth>"));
        initiator.read_until(&format!("<{condition}/></failure>"));
    }
    initiator.send(&format!("<auth xmlns='{SASL}' mechanism='PLAIN'>=</auth>"));
    initiator.read_until("<invalid-mechanism/></failure>");
    // without an initial response, the server sends a challenge
    let (mut initiator, _) = Initiator::secured(fixture.port, Some(&fixture.theirs), B, A);
    initiator.send(&format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'/>"));
    initiator.read_until("<challenge");
    initiator.send(&format!("<response xmlns='{SASL}'>Yi5leGFtcGxl</response>"));
    initiator.read_until("<success");
    initiator.send(&header("c.example", A));
    initiator.expect_stream_error("invalid-from");
}

#[test]
fn overlong_certificate_chain_is_refused() {
    simulated!();
    let fixture = fixture("");
    let folder = fixture.service.nodes.folder.path();
    let authority = Authority::read(&folder.join("tls"));
    for (length, is_trusted) in [(2, true), (100, false)] {
        let theirs = write_long_chain(&authority, &folder.join(format!("long{length}")), B, length);
        let (mut initiator, features) = Initiator::secured(fixture.port, Some(&theirs), B, A);
        assert_eq!(features.contains("EXTERNAL"), is_trusted, "{features}");
        initiator.send(&format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'>=</auth>"));
        match is_trusted {
            true => initiator.read_until("<success"),
            false => initiator.read_until("<not-authorized/></failure>"),
        };
    }
}

#[test]
fn foreign_dialback_keys_are_invalid() {
    simulated!();
    let fixture = fixture("dialback = true");
    let (mut initiator, _) = Initiator::secured(fixture.port, None, B, A);
    for key in ["", "0", "37c69b1cf07a3f67c04a5ef5902fa5114f2c76fe4a2686482ba5b89323075643"] {
        let verify = format!("<db:verify id='7' from='{B}' to='{A}'>{key}</db:verify>");
        initiator.send(&verify);
        initiator.read_until(&format!(
            "<db:verify from='{A}' to='{B}' id='7' type='invalid'></db:verify>"
        ));
    }
    initiator.send(&format!("<db:verify id='7' from='{B}' to='c.example'>k</db:verify>"));
    initiator.read_until("<item-not-found");
    // the server of the domain cannot be reached, so the key cannot be checked
    initiator.send(&format!("<db:result from='{B}' to='{A}'>k</db:result>"));
    initiator.read_until(&format!("<db:result from='{A}' to='{B}' type='error'>"));
}

#[test]
fn domains_per_stream_are_limited() {
    simulated!();
    let fixture = fixture("dialback = true");
    let (mut initiator, _) = Initiator::secured(fixture.port, None, B, A);
    for number in 0..51 {
        initiator.send(&format!("<db:result from='c{number}.example' to='{A}'>k</db:result>"));
    }
    let received = initiator.read_until("<resource-constraint");
    assert!(received.contains("to='c50.example' type='error'"), "{received}");
}

#[test]
fn starttls_discards_data_sent_before_tls() {
    simulated!();
    let fixture = fixture("");
    let mut initiator = Initiator::plain(fixture.port);
    initiator.send(&header(B, A));
    let features = initiator.read_until("</stream:features>");
    assert!(features.contains("<required/>") && !features.contains(DIALBACK), "{features}");
    initiator.send(&format!(
        "<starttls xmlns='{TLS}'/><db:verify id='7' from='{B}' to='{A}'>k</db:verify>"
    ));
    initiator.read_until("<proceed");
    let mut initiator = initiator.over(None, &[]);
    initiator.send(&header(B, A));
    let received = initiator.read_until("</stream:features>");
    assert!(!received.contains("db:verify"), "{received}");
    // before TLS, a server that requires it accepts no authentication
    let mut initiator = Initiator::plain(fixture.port);
    initiator.send(&header(B, A));
    initiator.read_until("</stream:features>");
    initiator.send(&format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'>=</auth>"));
    initiator.read_until("<encryption-required/></failure>");
    initiator.send(&format!("<db:result from='{B}' to='{A}'>k</db:result>"));
    initiator.expect_stream_error("policy-violation");
}

#[test]
fn negotiation_timeout_ends_the_stream() {
    simulated!();
    let mut services = servers::service::prepare(vec![Plan::new(A)]);
    let service = services.pop().expect("one service");
    service.nodes.list[0].configure("[s2s]", "[s2s]\nnegotiation_timeout = '2s'");
    let service = service.started();
    let port = service.ports[0].starttls;
    let mut silent = Initiator::plain(port);
    let (mut idle, _) = Initiator::secured(port, None, B, A);
    silent.expect_stream_error("connection-timeout");
    idle.expect_stream_error("connection-timeout");
    // a client that connects for direct TLS, and sends nothing
    let mut stuck = Initiator::plain(service.ports[0].direct);
    assert_eq!(stuck.read_until(""), "");
}

#[test]
fn direct_tls_is_supported() {
    simulated!();
    let fixture = fixture("");
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    let mut initiator = Initiator::direct(fixture.service.ports[0].direct, &fixture.theirs);
    initiator.send(&header(B, A));
    let features = initiator.read_until("</stream:features>");
    assert!(features.contains("EXTERNAL"), "{features}");
    initiator.send(&format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'>Yi5leGFtcGxl</auth>"));
    initiator.read_until("<success");
    initiator.send(&header(B, A));
    initiator.read_until("</stream:features>");
    initiator.send("<message from='x@b.example' to='juliet@a.example'><body>in</body></message>");
    juliet.read_until("<body>in</body>");
}

#[test]
fn proxy_protocol_gives_the_server_address() {
    simulated!();
    let mut services = servers::service::prepare(vec![Plan::new(A)]);
    let service = services.pop().expect("one service");
    let proxy_port = support::free_port();
    let section = format!(
        "[s2s.per_address]\nconnections_max = 1\n\
         [s2s.proxy_protocol]\nlisten = ['127.0.0.1:{proxy_port}']\ntrusted = ['127.0.0.1']\n[s2s_manager]"
    );
    service.nodes.list[0].configure("[s2s_manager]\n", &format!("{section}\n"));
    let service = service.started();
    let proxied = |from: &str| {
        let mut initiator = Initiator::plain(proxy_port);
        initiator.send(&format!("PROXY TCP4 {from} 192.0.2.9 4000 5269\r\n"));
        initiator.send(&header(B, A));
        initiator
    };
    let mut first = proxied("198.51.100.1");
    first.read_until("</stream:features>");
    // this address has reached its limit, and another one has not
    assert_eq!(proxied("198.51.100.1").read_until(""), "");
    proxied("198.51.100.2").read_until("</stream:features>");
    let mut without_proxy_header = Initiator::plain(proxy_port);
    without_proxy_header.send(&header(B, A));
    assert_eq!(without_proxy_header.read_until(""), "");
    let metrics = service.nodes.list[0].http("/metrics");
    assert!(metrics.contains("jabiru_s2s_refused_total{reason=\"address\"} 1"), "{metrics}");
}

#[test]
fn stream_management_acknowledges_stanzas() {
    simulated!();
    let fixture = fixture("");
    let sm = "urn:xmpp:sm:3";
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    let (mut early, _) = Initiator::secured(fixture.port, Some(&fixture.theirs), B, A);
    early.send(&format!("<enable xmlns='{sm}'/>"));
    early.read_until("<failed xmlns='urn:xmpp:sm:3'><unexpected-request");
    let mut initiator = Initiator::authenticated(fixture.port, &fixture.theirs, B, A);
    initiator.send(&format!("<enable xmlns='{sm}'/>"));
    initiator.read_until(&format!("<enabled xmlns='{sm}'/>"));
    for _ in 0..3 {
        initiator
            .send("<message from='x@b.example' to='juliet@a.example'><body>in</body></message>");
    }
    // an invalid stanza counts as handled as well
    initiator.send("<iq from='x@b.example' to='juliet@a.example' type='get' id='1'/>");
    initiator.send(&format!("<r xmlns='{sm}'/>"));
    initiator.read_until(&format!("<a xmlns='{sm}' h='4'/>"));
    initiator.send(&format!("<resume xmlns='{sm}' previd='1' h='0'/>"));
    initiator.read_until("<item-not-found");
    juliet.read_until("<body>in</body>");
    // an acknowledgement of more stanzas than were sent
    initiator.send(&format!("<a xmlns='{sm}' h='7'/>"));
    initiator.read_until(&format!("<handled-count-too-high xmlns='{sm}' h='7' send-count='0'/>"));
}

#[test]
fn stream_management_resumes() {
    simulated!();
    let fixture = fixture("");
    let sm = "urn:xmpp:sm:3";
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    let authenticate = || Initiator::authenticated(fixture.port, &fixture.theirs, B, A);
    let message = |text: &str| {
        format!("<message from='x@b.example' to='juliet@a.example'><body>{text}</body></message>")
    };
    let mut first = authenticate();
    first.send(&format!("<enable xmlns='{sm}' resume='true'/>"));
    let enabled = first.read_until("resume='true' max='10'/>");
    let id =
        enabled.split_once("id='").and_then(|(_, rest)| rest.split_once('\'')).expect("an id").0;
    first.send(&message("one"));
    first.send(&message("two"));
    juliet.read_until("<body>two</body>");
    let resume = |h: u32| {
        let mut initiator = authenticate();
        initiator.send(&format!("<resume xmlns='{sm}' previd='nobody' h='0'/>"));
        initiator.read_until("<item-not-found");
        initiator.send(&format!("<resume xmlns='{sm}' previd='{id}' h='0'/>"));
        initiator.read_until(&format!("<resumed xmlns='{sm}' h='{h}' previd='{id}'/>"));
        initiator.send(&message("more"));
        initiator.send(&format!("<r xmlns='{sm}'/>"));
        initiator.read_until(&format!("<a xmlns='{sm}' h='{}'/>", h + 1));
        initiator
    };
    drop(first);
    let second = resume(2);
    juliet.read_until("<body>more</body>");
    // the old connection may still be open
    let mut third = resume(3);
    juliet.read_until("<body>more</body>");
    drop(second);
    // a closed stream cannot be resumed
    third.send("</stream:stream>");
    third.read_until("</stream:stream>");
    let mut last = authenticate();
    last.send(&format!("<resume xmlns='{sm}' previd='{id}' h='0'/>"));
    last.read_until("<item-not-found");
}
