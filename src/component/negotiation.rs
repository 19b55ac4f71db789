//! Negotiation of a component's stream (XEP-0114 §3): a header, and the proof that the component
//! knows the secret.
//!
//! Several instances of a component can be connected at a time. An instance may give its name in
//! the header's `to`, after a slash: `to='gateway.example.org/paris'`. Otherwise the caller chooses
//! a name.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use jabiru_net::secret_file::SecretFile;
use jabiru_net::stanza_limit;
use jabiru_util::random_id::random_id;
use jabiru_xml::head::{Header, Raw};
use jabiru_xml::header::write_header;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Domain;
use jabiru_xmpp::namespaces::{COMPONENT, STREAM};
use rand::Rng;
use sha1::{Digest, Sha1};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// Maximum length of an instance's name in bytes: that of a DNS label.
pub const INSTANCE_NAME_BYTES_MAX: usize = 63;

/// Shared secret of a component.
pub enum ComponentSecret {
    /// One from the configuration or the environment.
    Text(Zeroizing<String>),
    /// Any line that a file has at the time of the handshake.
    File(SecretFile),
}

/// Settings for the negotiation of components' streams, the same for all components.
#[derive(Debug)]
pub struct ComponentStreamSettings {
    /// The domains that this server serves itself. If a stream fails before the component's header
    /// is accepted, the server's stream header has the first of these domains as its `from`.
    pub local_domains: Vec<Domain>,
    /// The secrets of each component domain. A component may use any secret of its domain.
    pub secrets: BTreeMap<Domain, Vec<ComponentSecret>>,
    /// Maximum size of a stanza in bytes. It is announced in the stream features (XEP-0478). The
    /// server sends stream features only if the component's header has a `version`.
    pub stanza_bytes_max: usize,
}

/// Input of [`ComponentStreamMachine`].
#[derive(Debug)]
pub enum ComponentStreamEvent<'a> {
    /// The peer opened a stream.
    Opened(Header),
    /// The peer sent a first-level element.
    Element(&'a Raw),
}

/// Action that the caller has to carry out. Several actions are carried out in the order in which
/// the state machine returns them.
#[derive(Debug, PartialEq, Eq)]
pub enum ComponentStreamAction {
    /// Write these bytes.
    Send(Bytes),
    /// Log that the component sent a wrong handshake. Then pause before carrying out the next
    /// action, to slow down attempts to guess the secret.
    WrongProof,
    /// Write these bytes, then close the stream.
    Close(Bytes, StreamError),
    /// The component is authenticated; only stanzas follow. The caller has to send [`WELCOME`].
    Established(EstablishedComponentStream),
}

/// An authenticated component.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EstablishedComponentStream {
    /// The component's domain.
    pub domain: Domain,
    /// The name of the instance, if the component gave one.
    pub instance: Option<Box<str>>,
}

/// Tells the component that it may send stanzas (XEP-0114 §3).
pub const WELCOME: &str = "<handshake/>";

/// State machine that negotiates the stream of one component.
#[derive(Debug)]
pub struct ComponentStreamMachine {
    settings: Arc<ComponentStreamSettings>,
    state: State,
}

#[derive(Debug)]
enum State {
    /// Expects the stream header.
    ExpectHeader,
    /// Expects the component's `<handshake/>`. The string is the stream id.
    ExpectProof(EstablishedComponentStream, String),
    /// No more input is processed.
    Over,
}

type ComponentStreamStep = Result<State, StreamError>;

impl ComponentSecret {
    /// Whether `proof` is the expected handshake value (XEP-0114 §3). To compute that value, this
    /// secret is appended to the stream's `id`. The result is hashed with SHA-1, and written in
    /// lower-case hexadecimal digits. The check takes the same time for every proof of the same
    /// length.
    fn matches_proof(&self, id: &str, proof: &[u8]) -> bool {
        let matches = |secret: &str| -> bool {
            let digest = Sha1::new().chain_update(id).chain_update(secret).finalize();
            HEXLOWER.encode(&digest).as_bytes().ct_eq(proof).into()
        };
        match self {
            Self::Text(secret) => matches(secret),
            Self::File(file) => file.all().iter().fold(false, |any, secret| any | matches(secret)),
        }
    }
}

impl fmt::Debug for ComponentSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ComponentSecret(..)")
    }
}

impl ComponentStreamSettings {
    fn error_sender(&self) -> &str {
        self.local_domains.first().map_or("", Domain::as_str)
    }
}

impl ComponentStreamMachine {
    /// Starts the negotiation of a new stream.
    pub fn new(settings: Arc<ComponentStreamSettings>) -> Self {
        Self { settings, state: State::ExpectHeader }
    }

    /// Processes one event and appends the resulting actions to `out`. The caller must carry them
    /// out before it passes the next event. `random` is used to generate stream ids, and must be
    /// unpredictable.
    pub fn handle(
        &mut self,
        event: ComponentStreamEvent<'_>,
        random: &mut dyn Rng,
        out: &mut Vec<ComponentStreamAction>,
    ) {
        let state = std::mem::replace(&mut self.state, State::Over);
        let has_header = !matches!(state, State::ExpectHeader);
        let result = match (state, event) {
            (State::ExpectHeader, ComponentStreamEvent::Opened(header)) => {
                self.handle_header(&header, random, out)
            }
            (State::ExpectProof(component, id), ComponentStreamEvent::Element(raw)) => {
                self.handle_proof(component, &id, raw, out)
            }
            _ => Err(StreamCondition::BadFormat.into()),
        };
        match result {
            Ok(state) => self.state = state,
            Err(error) => {
                let last_bytes = self.closing_bytes(has_header, &error, random);
                out.push(ComponentStreamAction::Close(last_bytes, error));
            }
        }
    }

    /// Ends the stream for an external reason, such as invalid XML or a timeout. Returns the bytes
    /// to write.
    pub fn fail(&mut self, error: &StreamError, random: &mut dyn Rng) -> Bytes {
        let state = std::mem::replace(&mut self.state, State::Over);
        self.closing_bytes(!matches!(state, State::ExpectHeader), error, random)
    }

    /// Returns the last bytes to write on a failed stream: the stream error, preceded by a stream
    /// header if the server has not sent one yet (RFC 6120 §4.9.1.2).
    fn closing_bytes(&self, has_header: bool, error: &StreamError, random: &mut dyn Rng) -> Bytes {
        let mut last_bytes = Vec::new();
        if !has_header {
            last_bytes.extend_from_slice(&header(
                self.settings.error_sender(),
                &random_id(random),
                false,
            ));
        }
        last_bytes.extend_from_slice(&error.last_words());
        last_bytes.into()
    }

    fn handle_header(
        &self,
        head: &Header,
        random: &mut dyn Rng,
        out: &mut Vec<ComponentStreamAction>,
    ) -> ComponentStreamStep {
        if head.name != "stream" {
            return Err(StreamCondition::InvalidXml.into());
        }
        if head.ns != STREAM || head.default_ns != COMPONENT {
            return Err(StreamCondition::InvalidNamespace.into());
        }
        let to = head.to.as_deref().ok_or(StreamCondition::ImproperAddressing)?;
        let (domain, name) = match to.split_once('/') {
            Some((domain, name)) => (domain, Some(name)),
            None => (to, None),
        };
        if name.is_some_and(|name| !is_instance_name(name)) {
            let text = "an instance name must have at most 63 letters, digits, '.', '_' and '-'";
            return Err(StreamError::new(StreamCondition::ImproperAddressing, text));
        }
        let domain = Domain::parse(domain).map_err(|_| StreamCondition::HostUnknown)?;
        if self.settings.local_domains.contains(&domain) {
            let text = "this domain is served by the server itself";
            return Err(StreamError::new(StreamCondition::Conflict, text));
        }
        if !self.settings.secrets.contains_key(&domain) {
            return Err(StreamCondition::HostUnknown.into());
        }
        let id = random_id(random);
        let supports_features = head.version.is_some();
        out.push(ComponentStreamAction::Send(header(domain.as_str(), &id, supports_features)));
        if supports_features {
            let limits = stanza_limit::write(self.settings.stanza_bytes_max);
            let features = format!("<stream:features>{limits}</stream:features>");
            out.push(ComponentStreamAction::Send(features.into()));
        }
        Ok(State::ExpectProof(
            EstablishedComponentStream { domain, instance: name.map(Into::into) },
            id,
        ))
    }

    fn handle_proof(
        &self,
        component: EstablishedComponentStream,
        id: &str,
        raw: &Raw,
        out: &mut Vec<ComponentStreamAction>,
    ) -> ComponentStreamStep {
        if !raw.is("handshake", COMPONENT, COMPONENT) {
            return Err(StreamCondition::NotAuthorized.into());
        }
        let proof = raw.content().trim_ascii().to_ascii_lowercase();
        let secrets = self.settings.secrets.get(&component.domain);
        // all secrets are tried, so that the time does not depend on which one matches
        let matches = secrets.into_iter().flatten().map(|secret| secret.matches_proof(id, &proof));
        if !matches.fold(false, |has_match, is_match| has_match | is_match) {
            out.push(ComponentStreamAction::WrongProof);
            return Err(StreamCondition::NotAuthorized.into());
        }
        out.push(ComponentStreamAction::Established(component));
        Ok(State::Over)
    }
}

/// Whether `name` is a valid name for an instance: 1 to 63 ASCII letters, digits, `.`, `_` and `-`.
pub fn is_instance_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=INSTANCE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn header(from: &str, id: &str, has_features: bool) -> Bytes {
    write_header(&[
        ("xmlns", Some(COMPONENT)),
        ("xmlns:stream", Some(STREAM)),
        ("id", Some(id)),
        ("from", Some(from)),
        ("version", has_features.then_some("1.0")),
    ])
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use jabiru_xml::framer::{Frame, Framer};
    use jabiru_xml::limits::Limits;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn settings() -> Arc<ComponentStreamSettings> {
        let domain = |text| Domain::parse(text).expect("a domain");
        let secrets =
            Vec::from(["old", "s3cret"].map(|text| ComponentSecret::Text(text.to_owned().into())));
        Arc::new(ComponentStreamSettings {
            local_domains: vec![domain("im"), domain("other.im")],
            secrets: BTreeMap::from([(domain("gw.im"), secrets)]),
            stanza_bytes_max: 10_000,
        })
    }

    /// Sends `input` as a component, with `{proof}` replaced by the proof of `secret`. Returns what
    /// the server has sent, and the component if it was authenticated.
    fn run_component(input: &str, secret: &str) -> (String, Option<EstablishedComponentStream>) {
        let mut machine = ComponentStreamMachine::new(settings());
        let mut framer = Framer::new(Limits::unauthenticated());
        let mut random = StdRng::seed_from_u64(1);
        let (mut output, mut established) = (String::new(), None);
        let (first, second) = match input.split_once("{proof}") {
            Some((first, second)) => (first, Some(second)),
            None => (input, None),
        };
        let mut buffer = BytesMut::from(first.as_bytes());
        let mut rest = second;
        loop {
            let frame = framer.next(&mut buffer).expect("well-formed");
            let mut out = Vec::new();
            match frame {
                Some(Frame::Open(header)) => {
                    machine.handle(ComponentStreamEvent::Opened(*header), &mut random, &mut out);
                }
                Some(Frame::Element(raw)) => {
                    machine.handle(ComponentStreamEvent::Element(&raw), &mut random, &mut out);
                }
                Some(Frame::Close) => break,
                None => match rest.take() {
                    None => break,
                    Some(rest) => {
                        let id =
                            output.split("id='").nth(1).and_then(|rest| rest.split('\'').next());
                        let id = id.unwrap_or_default().to_owned();
                        let proof = Sha1::new().chain_update(id).chain_update(secret).finalize();
                        buffer.extend_from_slice(HEXLOWER.encode(&proof).as_bytes());
                        buffer.extend_from_slice(rest.as_bytes());
                    }
                },
            }
            for action in out {
                match action {
                    ComponentStreamAction::Send(bytes) | ComponentStreamAction::Close(bytes, _) => {
                        output.push_str(&String::from_utf8_lossy(&bytes));
                    }
                    ComponentStreamAction::WrongProof => output.push_str("[failed]"),
                    ComponentStreamAction::Established(stream) => established = Some(stream),
                }
            }
        }
        (output, established)
    }

    fn header_with(attributes: &str) -> String {
        format!("<stream:stream xmlns='{COMPONENT}' xmlns:stream='{STREAM}'{attributes}>")
    }

    #[track_caller]
    fn check_refused(input: &str, condition: &str) {
        let (output, established) = run_component(input, "s3cret");
        assert!(output.contains(&format!("<{condition} ")), "{input}: {output}");
        assert!(output.starts_with("<?xml version='1.0'?><stream:stream "), "{output}");
        assert!(output.ends_with("</stream:stream>"), "{output}");
        assert_eq!(established, None);
    }

    #[test]
    fn component_authenticates_with_any_of_its_secrets() {
        for secret in ["s3cret", "old"] {
            for (to, instance) in [("GW.im", None), ("gw.im/paris-1", Some("paris-1".into()))] {
                let input = format!(
                    "{}<handshake>{{proof}}</handshake>",
                    header_with(&format!(" to='{to}'"))
                );
                let (output, established) = run_component(&input, secret);
                let domain = Domain::parse("gw.im").expect("a domain");
                assert_eq!(
                    established,
                    Some(EstablishedComponentStream { domain, instance }),
                    "{output}"
                );
                assert!(output.contains(" from='gw.im'>"), "{output}");
            }
        }
    }

    #[test]
    fn component_with_a_wrong_proof_is_refused() {
        let input = format!("{}<handshake>{{proof}}</handshake>", header_with(" to='gw.im'"));
        let (output, established) = run_component(&input, "S3cret");
        assert!(output.contains("[failed]<stream:error><not-authorized "), "{output}");
        assert_eq!(established, None);
        for proof in ["", "x", "0000000000000000000000000000000000000000"] {
            check_refused(
                &format!("{}<handshake>{proof}</handshake>", header_with(" to='gw.im'")),
                "not-authorized",
            );
        }
        check_refused(&format!("{}<message/>", header_with(" to='gw.im'")), "not-authorized");
        check_refused(
            &format!("{}<handshake xmlns='x'/>", header_with(" to='gw.im'")),
            "not-authorized",
        );
    }

    #[test]
    fn component_header_must_be_valid() {
        check_refused(&header_with(" to='im'"), "conflict");
        check_refused(&header_with(" to='other.im/x'"), "conflict");
        check_refused(&header_with(" to='elsewhere'"), "host-unknown");
        check_refused(&header_with(" to='a@b@c'"), "host-unknown");
        check_refused(&header_with(""), "improper-addressing");
        check_refused(&header_with(" to='gw.im/'"), "improper-addressing");
        check_refused(&header_with(" to='gw.im/a b'"), "improper-addressing");
        check_refused(
            &header_with(&format!(" to='gw.im/{}'", "a".repeat(64))),
            "improper-addressing",
        );
        let client = header_with(" to='gw.im'").replace(COMPONENT, "jabber:client");
        check_refused(&client, "invalid-namespace");
        check_refused(&header_with(" to='gw.im'").replace(STREAM, "x"), "invalid-namespace");
        check_refused(
            "<stream xmlns='http://etherx.jabber.org/streams' to='gw.im'>",
            "invalid-namespace",
        );
        check_refused(&format!("<x xmlns='{COMPONENT}' to='gw.im'>"), "invalid-xml");
    }

    #[test]
    fn component_with_a_version_gets_stanza_limits() {
        let (output, _) = run_component(&header_with(" to='gw.im' version='1.0'"), "");
        let limits = "<stream:features><limits xmlns='urn:xmpp:stream-limits:0'><max-bytes>10000</max-bytes></limits></stream:features>";
        assert!(output.contains(limits), "{output}");
        let (output, _) = run_component(&header_with(" to='gw.im'"), "");
        assert!(!output.contains("features") && !output.contains(" version='1.0'>"), "{output}");
    }
}
