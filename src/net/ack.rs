//! The elements of stream management (XEP-0198), for streams of clients and servers. Unacknowledged
//! stanzas are kept in `net/ack_window`.

use std::fmt::Write as _;

use bytes::Bytes;
use jabiru_xml::escape::write_attribute;
use jabiru_xmpp::namespaces::STREAM_MANAGEMENT;

/// Whether a remote server acknowledges the stanzas that we send on our stream to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckSupport {
    /// The remote server offers stream management. It will acknowledge our stanzas once we have
    /// enabled stream management.
    Offered,
    /// Stream management is not available on this stream.
    None,
    /// We have resumed an earlier stream to the remote server. The value is the number of our
    /// stanzas that the remote server has received since the earlier stream began (`h` in
    /// `<resumed/>`).
    Resumed(u32),
}

/// The data needed to resume a stream to another server after its connection was lost
/// (XEP-0198 §5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S2sResumeParams {
    /// The id that the peer gave to the stream.
    pub id: String,
    /// Number of stanzas received from the peer since the stream began.
    pub handled: u32,
    /// Number of stanzas that the peer has acknowledged since the stream began.
    pub acknowledged: u32,
}

/// `<enable/>`, with a request for resumption.
pub fn enable() -> Bytes {
    format!("<enable xmlns='{STREAM_MANAGEMENT}' resume='true'/>").into()
}

/// Builds `<enabled/>`, which confirms that stream management is enabled. If the stream is
/// resumable, `resumption` holds its id and the number of seconds for which it can be resumed after
/// the connection is lost.
pub fn enabled(resumption: Option<(&str, u64)>) -> Bytes {
    match resumption {
        Some((id, seconds)) => format!(
            "<enabled xmlns='{STREAM_MANAGEMENT}' id='{id}' resume='true' max='{seconds}'/>"
        ),
        None => format!("<enabled xmlns='{STREAM_MANAGEMENT}'/>"),
    }
    .into()
}

/// `<resume/>`: asks to resume the stream `id`. `h` is the number of stanzas that we have received
/// on it.
pub fn resume(id: &str, h: u32) -> Bytes {
    resume_element("resume", id, h)
}

/// `<resumed/>`: the stream is resumed, and we have received `h` stanzas.
pub fn resumed(id: &str, h: u32) -> Bytes {
    resume_element("resumed", id, h)
}

fn resume_element(name: &str, id: &str, h: u32) -> Bytes {
    let mut out = format!("<{name} xmlns='{STREAM_MANAGEMENT}' h='{h}'").into_bytes();
    write_attribute("previd", id, &mut out);
    out.extend_from_slice(b"/>");
    out.into()
}

/// `<failed/>`: stream management was not enabled, or the stream was not resumed. `condition` is
/// the stanza error condition that gives the reason.
pub fn failed(condition: &str) -> Bytes {
    let errors = jabiru_xmpp::namespaces::STANZA_ERRORS;
    format!("<failed xmlns='{STREAM_MANAGEMENT}'><{condition} xmlns='{errors}'/></failed>").into()
}

/// `<failed/>` for a stream that has ended, of which this server had handled `h` stanzas.
pub fn failed_after(h: u32) -> Bytes {
    let errors = jabiru_xmpp::namespaces::STANZA_ERRORS;
    format!(
        "<failed xmlns='{STREAM_MANAGEMENT}' h='{h}'><item-not-found xmlns='{errors}'/></failed>"
    )
    .into()
}

/// `<failed/>` for a peer that wants to resume with the impossible count `h`, after `sent` stanzas.
/// The element does not have this server's count: the peer may be right, and this side's counts outdated.
pub fn failed_count(h: u32, sent: u32) -> Bytes {
    let errors = jabiru_xmpp::namespaces::STANZA_ERRORS;
    let detail = match h.wrapping_sub(sent) < u32::MAX / 2 {
        true => format!(
            "<handled-count-too-high xmlns='{STREAM_MANAGEMENT}' h='{h}' send-count='{sent}'/>"
        ),
        false => String::new(),
    };
    format!(
        "<failed xmlns='{STREAM_MANAGEMENT}'>\
         <undefined-condition xmlns='{errors}'/>{detail}</failed>"
    )
    .into()
}

/// The stream error and the closing tag for a peer that acknowledges `h` stanzas although only
/// `sent` were sent (XEP-0198 §6).
pub fn too_high(h: u32, sent: u32) -> Bytes {
    let errors = jabiru_xmpp::namespaces::STREAM_ERRORS;
    format!(
        "<stream:error><undefined-condition xmlns='{errors}'/>\
         <text xmlns='{errors}' xml:lang='en'>you acknowledge {h} stanzas and were sent {sent}</text>\
         <handled-count-too-high xmlns='{STREAM_MANAGEMENT}' h='{h}' send-count='{sent}'/>\
         </stream:error></stream:stream>"
    )
    .into()
}

/// `<r/>`: requests an acknowledgement.
pub fn request() -> Bytes {
    format!("<r xmlns='{STREAM_MANAGEMENT}'/>").into()
}

/// `<a/>`: acknowledges `h` stanzas.
pub fn answer(h: u32) -> Bytes {
    const START: &str = "<a xmlns='urn:xmpp:sm:3' h='";
    const END: &str = "'/>";
    let digits = h.checked_ilog10().map_or(1, |log| log as usize + 1);
    // with spare capacity, `Bytes` would allocate a second time
    let mut answer = String::with_capacity(START.len() + digits + END.len());
    answer.push_str(START);
    // writing to a string cannot fail
    let _ = write!(answer, "{h}");
    answer.push_str(END);
    answer.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_has_the_namespace_and_the_count() {
        for h in [0, 9, 10, u32::MAX] {
            assert_eq!(answer(h), format!("<a xmlns='{STREAM_MANAGEMENT}' h='{h}'/>"));
        }
    }
}
