//! The elements that servers exchange during the negotiation, and the parsing of dialback answers.

use bytes::Bytes;
use jabiru_net::stanza_limit;
use jabiru_sasl as sasl;
use jabiru_xml::escape::{escape_text, write_attribute};
use jabiru_xml::head::Raw;
use jabiru_xml::header::write_header;
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Domain;
use jabiru_xmpp::namespaces::{BIDI, DIALBACK, SASL, SERVER, STREAM, TLS};

use crate::negotiation::{DialbackResult, domain_attribute};

/// Whether our header contains a version (RFC 6120 §4.7.5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderVersion {
    /// `version='1.0'`.
    One,
    /// Our header has no `version` attribute. Used in reply to a peer whose header has no version,
    /// or a version below 1.0.
    None,
}

/// Builds our stream header. `id` is the stream id for an incoming stream. It is `None` for an
/// outgoing stream, whose id the peer chooses.
///
/// The header of an outgoing stream has no `xml:lang`, because that attribute would set the default
/// language of all stanzas that we send.
pub fn header(from: &str, to: Option<&str>, id: Option<&str>, version: HeaderVersion) -> Bytes {
    write_header(&[
        ("xmlns", Some(SERVER)),
        ("xmlns:stream", Some(STREAM)),
        ("xmlns:db", Some(DIALBACK)),
        ("id", id),
        ("from", Some(from)),
        ("to", to),
        ("version", (version == HeaderVersion::One).then_some("1.0")),
        ("xml:lang", id.map(|_| "en")),
    ])
}

/// Requests TLS (RFC 6120 §5.4.2.1).
pub fn starttls() -> Bytes {
    format!("<starttls xmlns='{TLS}'/>").into()
}

/// `<proceed/>`: the peer may start TLS.
pub fn proceed() -> Bytes {
    format!("<proceed xmlns='{TLS}'/>").into()
}

/// Requests authentication by our certificate (XEP-0178 §3).
pub fn external_auth(ours: &str) -> Bytes {
    let name = sasl::encode(ours.as_bytes());
    format!("<auth xmlns='{SASL}' mechanism='EXTERNAL'>{name}</auth>").into()
}

/// Builds the `<challenge/>` that asks for the peer's authorization identity. Sent if the peer's
/// `<auth/>` was empty.
pub fn challenge() -> Bytes {
    format!("<challenge xmlns='{SASL}'/>").into()
}

/// `<success/>`: the peer's certificate was accepted.
pub fn success() -> Bytes {
    format!("<success xmlns='{SASL}'/>").into()
}

/// `<bidi/>`: asks the peer to send its own stanzas on this stream too (XEP-0288 §2.2).
/// `stanza_bytes_max` is the size of the largest stanza that we accept (XEP-0478 §3.2).
pub fn bidi(stanza_bytes_max: usize) -> Bytes {
    format!("<bidi xmlns='{BIDI}'>{}</bidi>", stanza_limit::write(stanza_bytes_max)).into()
}

/// Builds the `<db:result/>` that sends our dialback key to the remote domain `pair.theirs`
/// (XEP-0220 §2.1.1).
pub fn result(pair: &DomainPair, key: &str) -> Bytes {
    dialback("result", pair, None, None, |out| escape_text(key, out))
}

/// `<db:verify/>`: asks the server of `pair.theirs` whether it made this key for the stream `id`
/// (XEP-0220 §2.1.2).
pub fn verify(pair: &DomainPair, id: &str, key: &str) -> Bytes {
    dialback("verify", pair, Some(id), None, |out| escape_text(key, out))
}

/// Our answer to a dialback key that the server of `pair.theirs` has sent. If `verdict` is `Err`,
/// it gives the reason why the key could not be verified.
pub fn result_answer(pair: &DomainPair, verdict: Result<DialbackResult, StanzaCondition>) -> Bytes {
    answer("result", pair, None, verdict)
}

/// Builds our answer to a server that asks whether we generated a given dialback key for the stream
/// `id`. An `Err` in `verdict` is the reason why we cannot check the key.
pub fn verify_answer(
    pair: &DomainPair,
    id: &str,
    verdict: Result<DialbackResult, StanzaCondition>,
) -> Bytes {
    answer("verify", pair, Some(id), verdict)
}

/// Parses the answer to a dialback request that we sent to the server of `pair.theirs`. `name` is
/// the element name of the request, `result` or `verify`.
///
/// Returns:
/// - `Some(Some(_))` with the verdict, if `raw` is an answer for `pair`.
/// - `Some(None)` if `raw` is an answer for a different pair of domains.
/// - `None` if `raw` is not an answer to a request of this kind.
pub fn read_answer(raw: &Raw, name: &str, pair: &DomainPair) -> Option<Option<DialbackResult>> {
    let result_type = raw.attribute("type").filter(|_| raw.is(name, DIALBACK, SERVER))?;
    let is = |name: &str, expected: &Domain| domain_attribute(raw, name).as_ref() == Some(expected);
    let is_for_pair = is("from", &pair.theirs) && is("to", &pair.ours);
    Some(is_for_pair.then(|| DialbackResult::read(&result_type)))
}

fn answer(
    name: &str,
    pair: &DomainPair,
    id: Option<&str>,
    verdict: Result<DialbackResult, StanzaCondition>,
) -> Bytes {
    let condition = match verdict {
        Ok(DialbackResult::Valid) => return dialback(name, pair, id, Some("valid"), |_| {}),
        Ok(DialbackResult::Invalid) => return dialback(name, pair, id, Some("invalid"), |_| {}),
        Ok(DialbackResult::Unknown) => StanzaCondition::RemoteServerTimeout,
        Err(condition) => condition,
    };
    let error = StanzaError::from(condition);
    dialback(name, pair, id, Some("error"), |out| error.write(out))
}

fn dialback(
    name: &str,
    pair: &DomainPair,
    id: Option<&str>,
    result_type: Option<&str>,
    content: impl FnOnce(&mut Vec<u8>),
) -> Bytes {
    let mut out = format!("<db:{name}").into_bytes();
    write_attribute("from", pair.ours.as_str(), &mut out);
    write_attribute("to", pair.theirs.as_str(), &mut out);
    write_attribute("id", id, &mut out);
    write_attribute("type", result_type, &mut out);
    out.push(b'>');
    content(&mut out);
    out.extend_from_slice(format!("</db:{name}>").as_bytes());
    out.into()
}
