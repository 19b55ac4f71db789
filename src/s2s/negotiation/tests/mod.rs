//! Tests of the state machines for streams between servers. The peer's XML goes through the real
//! framer, and the resulting actions are compared as text.

mod authentication;
mod bidirectional;
mod incoming;
mod outgoing;
mod resumption;

use bytes::BytesMut;
use jabiru_net::stanza_limit;
use jabiru_xml::element::Element;
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xml::head::Raw;
use jabiru_xml::limits::Limits;
use jabiru_xmpp::jid::Domain;
use jabiru_xmpp::namespaces::{DIALBACK, SASL, SERVER, STREAM};
use zeroize::Zeroizing;

use crate::negotiation::dialback_key::DialbackSecrets;
use crate::negotiation::features::S2sFeatures;
use crate::negotiation::{S2sEnvironment, S2sPolicy, stream_error_text};

/// Environment of the state machines: we serve `a.example` and `c.a.example`, `bad.example` is
/// blocked, and the peer's certificate is valid for `certified_domains`.
struct S2sTestEnvironment {
    policy: S2sPolicy,
    certified_domains: Vec<&'static str>,
}

/// The largest stanza that we accept.
const STANZA_BYTES_MAX: usize = 20_000;

/// Requires TLS and a valid certificate.
const STRICT: S2sPolicy = S2sPolicy {
    require_tls: true,
    require_valid_certificate: true,
    dialback: false,
    bidirectional: false,
};

/// Requires TLS, and a valid certificate or dialback.
const LENIENT: S2sPolicy = S2sPolicy { dialback: true, ..STRICT };

/// Requires neither TLS nor a valid certificate.
const CARELESS: S2sPolicy =
    S2sPolicy { require_tls: false, require_valid_certificate: false, ..LENIENT };

impl S2sTestEnvironment {
    fn new(policy: S2sPolicy, certified_domains: &[&'static str]) -> S2sTestEnvironment {
        S2sTestEnvironment { policy, certified_domains: certified_domains.to_vec() }
    }
}

impl S2sEnvironment for S2sTestEnvironment {
    fn serves(&self, domain: &str) -> bool {
        matches!(domain, "a.example" | "c.a.example")
    }

    fn policy(&self, theirs: &Domain) -> Option<S2sPolicy> {
        (theirs.as_str() != "bad.example").then_some(self.policy)
    }

    fn has_valid_certificate(&self, theirs: &Domain) -> bool {
        self.certified_domains.contains(&theirs.as_str())
    }

    fn dialback_secrets(&self) -> DialbackSecrets {
        DialbackSecrets::new(vec![Zeroizing::new([1; 32])])
    }

    fn new_stream_id(&self) -> String {
        "one".to_owned()
    }

    fn resume_seconds_max(&self) -> u64 {
        10
    }

    fn stanza_bytes_max(&self) -> usize {
        STANZA_BYTES_MAX
    }
}

fn domain(text: &str) -> Domain {
    Domain::parse(text).expect("a domain")
}

/// A stream header with these attributes.
fn header(attributes: &str) -> String {
    format!(
        "<stream:stream xmlns='{SERVER}' xmlns:stream='{STREAM}' xmlns:db='{DIALBACK}' {attributes}>"
    )
}

/// Parses what the peer or our side sends on a stream.
struct TestStreamReader {
    framer: Framer,
    buffer: BytesMut,
}

impl TestStreamReader {
    fn new() -> TestStreamReader {
        TestStreamReader { framer: Framer::new(Limits::client()), buffer: BytesMut::new() }
    }

    /// Resets the parser for a stream restart, which follows TLS or SASL negotiation.
    fn restart(&mut self) {
        *self = TestStreamReader::new();
    }

    fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    fn next(&mut self) -> Option<Frame> {
        self.framer.next(&mut self.buffer).expect("XML")
    }

    /// Parses `bytes`, which our side has sent, and returns a short text for each element, for
    /// tests to compare.
    fn describe(&mut self, bytes: &[u8]) -> Vec<String> {
        self.push(bytes);
        let mut output = Vec::new();
        while let Some(frame) = self.next() {
            output.push(match frame {
                Frame::Open(header) => match header.version {
                    Some(_) => "header".to_owned(),
                    None => "header without version".to_owned(),
                },
                Frame::Close => "end".to_owned(),
                Frame::Element(raw) => describe_element(&raw),
            });
        }
        assert!(self.buffer.is_empty(), "only complete elements are sent");
        output
    }
}

/// Describes an element that our side has sent: its name, and the contents that the tests compare.
fn describe_element(raw: &Raw) -> String {
    if let Some(features) = S2sFeatures::read(raw) {
        return describe_features(features);
    }
    let ns = raw.ns(SERVER).into_owned();
    let attribute = |name: &str| raw.attribute(name).unwrap_or_default().into_owned();
    let children = || Element::parse_all(&raw.content(), SERVER).unwrap_or_default();
    let mut parts = match (raw.name(), ns.as_str()) {
        ("error", STREAM) => return format!("error {}", stream_error_text(raw)),
        (name, DIALBACK) => {
            let key = String::from_utf8_lossy(&raw.content()).into_owned();
            let content = match attribute("type").as_str() {
                "" => key,
                "error" => children()
                    .iter()
                    .flat_map(Element::elements)
                    .map(|condition| condition.name.clone())
                    .collect(),
                word => word.to_owned(),
            };
            return format!("{name} {} {} {content}", attribute("from"), attribute("to"));
        }
        ("auth", SASL) => vec!["auth".to_owned(), attribute("mechanism")],
        ("bidi", _) => {
            assert_eq!(stanza_limit::read(children().iter()), Some(STANZA_BYTES_MAX));
            return "bidi".to_owned();
        }
        (name, _) => vec![name.to_owned()],
    };
    parts.extend(children().first().map(|child| child.name.clone()));
    for name in ["h", "previd", "resume"] {
        parts.extend(raw.attribute(name).map(|value| format!("{name}={value}")));
    }
    parts.join(" ")
}

/// Lists the offered features. `tls!` means that TLS is required.
fn describe_features(features: S2sFeatures) -> String {
    let S2sFeatures { tls, is_tls_required, external, dialback, bidi, acks, stanza_bytes_max } =
        features;
    assert_eq!(stanza_bytes_max, Some(STANZA_BYTES_MAX), "the limit is always announced");
    let features_offered = [
        (tls && !is_tls_required, " tls"),
        (tls && is_tls_required, " tls!"),
        (external, " external"),
        (dialback, " dialback"),
        (bidi, " bidi"),
        (acks, " sm"),
    ];
    let names =
        features_offered.into_iter().filter_map(|(is_offered, word)| is_offered.then_some(word));
    "features".to_owned() + &names.collect::<String>()
}
