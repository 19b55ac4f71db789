//! Parses and writes the `<body/>` elements of BOSH (XEP-0124 §7 to §13, XEP-0206). No I/O.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use jabiru_net::websocket_framing::{decode_element, decode_message};
use jabiru_xml::error::XmlError;
use jabiru_xml::escape::{attribute_value, write_attribute};
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xml::head::Raw;
use jabiru_xml::header::{Prolog, declaration};
use jabiru_xml::limits::Limits;
use jabiru_xml::tag::as_empty_element;
use jabiru_xmpp::namespaces::{FRAMING, HTTP_BIND, STREAM, XBOSH};

/// The version of BOSH that this server supports: major and minor number.
const VERSION: (u32, u32) = (1, 6);

/// Maximum request id (XEP-0124 §14.1: 2^53 - 1).
const RID_MAX: u64 = 9_007_199_254_740_991;

/// Maximum size of the start tag of a request, with the XML declaration. This is an unmeasured
/// default: clients send some hundred bytes.
pub(super) const START_TAG_BYTES_MAX: usize = 16 << 10;

/// Maximum number of child elements of `<body/>`. This is an unmeasured default.
const PAYLOAD_ELEMENTS_MAX: usize = 8_192;

/// Each child element of a request gets a copy of the namespace declarations that it inherits from `<body/>`.
/// This is the maximum number of bytes that these copies add to a request, an unmeasured default.
const INHERITED_BYTES_MAX: usize = 64 << 10;

/// Number of bytes that the framer gets at a time. The value is small because the framer copies its input
/// whenever an element inherits a namespace declaration.
const FRAMED_BYTES: usize = 4 << 10;

/// A BOSH request: the parsed `<body/>` element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BoshBody {
    /// Request id; increases by one with each request.
    pub(crate) rid: u64,
    /// Session id. `None` if the request starts a new session.
    pub(crate) sid: Option<String>,
    /// The client has received the responses to all requests up to this request id (XEP-0124 §9).
    pub(crate) ack: Option<u64>,
    /// What the client wants besides transferring `payload`.
    pub(crate) purpose: BoshPurpose,
    /// The child elements of `<body/>`: what the client sends on its XMPP stream. Empty until
    /// [`BoshBody::read_payload`] has read them.
    pub(crate) payload: Vec<Bytes>,
}

/// The purpose of a request, apart from transferring elements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BoshPurpose {
    /// An ordinary request, which only carries elements. A request without elements waits for data
    /// from the server.
    Transfer,
    /// Start a session (XEP-0124 §7.1).
    Begin(BoshSessionParameters),
    /// Restart the stream after authentication (XEP-0206 §5). The value is the new stream header.
    Restart(Bytes),
    /// The client will send no requests for this time (XEP-0124 §10).
    Pause(Duration),
    /// End the session (XEP-0124 §13).
    Terminate,
}

/// Parameters that the client proposes for a new BOSH session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BoshSessionParameters {
    /// Header that opens the XMPP stream, made from attributes of the request.
    pub(crate) header: Bytes,
    /// Maximum number of requests that may wait for an answer at the same time.
    pub(crate) hold: usize,
    /// Maximum time for which a request waits for its answer.
    pub(crate) wait: Duration,
    /// Whether the client acknowledges answers (attribute `ack`, XEP-0124 §9).
    pub(crate) acknowledges: bool,
    /// The highest version of BOSH that both sides support: major and minor number.
    pub(crate) version: (u32, u32),
}

/// Error: a request is not valid. The server then ends the BOSH session (`bad-request`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BadRequest;

/// Error: the payload of a request is refused. The server then ends the BOSH session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BoshPayloadError {
    /// The payload is not a sequence of well-formed elements.
    Malformed,
    /// The payload exceeds a limit on size or structure.
    TooLarge,
}

impl BoshPayloadError {
    /// The terminal condition (XEP-0124 §17.2).
    pub(crate) fn condition(self) -> &'static str {
        match self {
            Self::Malformed => "bad-request",
            Self::TooLarge => "policy-violation",
        }
    }
}

impl BoshBody {
    /// Parses only the start tag of `<body/>`, which names the session. The limits for the child elements
    /// depend on the session, so [`Self::read_payload`] parses them later.
    ///
    /// # Errors
    /// The request does not begin with a `<body/>` of BOSH, or an attribute is missing or invalid.
    pub(crate) fn read_start_tag(request: &[u8]) -> Result<Self, BadRequest> {
        let start = request.get(..START_TAG_BYTES_MAX).unwrap_or(request);
        let Ok(Prolog::Ends(length)) = declaration(start) else { return Err(BadRequest) };
        let mut element = start.get(length..).and_then(as_empty_element).ok_or(BadRequest)?;
        let frame = Framer::inside(Limits::checked_again()).next(&mut element);
        let Ok(Some(Frame::Element(body))) = frame else { return Err(BadRequest) };
        if !body.is("body", HTTP_BIND, "") {
            return Err(BadRequest);
        }
        let rid = number(&body, "rid")?.filter(|rid| *rid <= RID_MAX).ok_or(BadRequest)?;
        let sid = body.attribute("sid").map(|sid| sid.into_owned());
        let is_restart = matches!(xbosh_attribute(&body, "restart").as_deref(), Some("true" | "1"));
        let purpose = match (&sid, body.attribute("type").as_deref()) {
            (None, _) => BoshPurpose::Begin(BoshSessionParameters::read(&body)?),
            (Some(_), Some("terminate")) => BoshPurpose::Terminate,
            (Some(_), _) if is_restart => BoshPurpose::Restart(stream_header(&body)?),
            (Some(_), _) => match number(&body, "pause")? {
                Some(seconds) => BoshPurpose::Pause(Duration::from_secs(seconds)),
                None => BoshPurpose::Transfer,
            },
        };
        Ok(Self { rid, sid, ack: number(&body, "ack")?, purpose, payload: Vec::new() })
    }

    /// Parses the child elements in the body of the HTTP request. `bytes_max` is the size limit of
    /// the whole request, and `limits` apply to each element.
    ///
    /// Reading stops within the first element that exceeds `limits`. The part that was read becomes the last
    /// element of the payload, so that the XMPP stream refuses it with the same stream error as on any other
    /// connection.
    ///
    /// # Errors
    /// The child elements are malformed, or the request is too large.
    pub(crate) fn read_payload(
        &mut self,
        request: &[u8],
        bytes_max: usize,
        limits: Limits,
    ) -> Result<(), BoshPayloadError> {
        if request.len() > bytes_max {
            return Err(BoshPayloadError::TooLarge);
        }
        let elements = read_children(request, limits)?;
        // the payload of a request that begins or restarts the stream is ignored (XEP-0206 §5)
        if !matches!(self.purpose, BoshPurpose::Begin(_) | BoshPurpose::Restart(_)) {
            self.payload = elements;
        }
        Ok(())
    }

    /// Whether the client only waits for data: the request transfers no elements and has no other purpose.
    pub(super) fn is_empty(&self) -> bool {
        self.purpose == BoshPurpose::Transfer && self.payload.is_empty()
    }
}

impl BoshSessionParameters {
    fn read(body: &Raw) -> Result<Self, BadRequest> {
        let hold = number(body, "hold")?.unwrap_or(1);
        let wait = number(body, "wait")?.unwrap_or(u64::from(u16::MAX));
        Ok(Self {
            header: stream_header(body)?,
            hold: usize::try_from(hold).unwrap_or(usize::MAX),
            wait: Duration::from_secs(wait),
            acknowledges: number(body, "ack")?.is_some(),
            version: client_version(body).map_or(VERSION, |version| version.min(VERSION)),
        })
    }
}

/// Splits the content of `<body/>` into elements. The framer reads `<body/>` as the root of a
/// stream, so that it applies `limits` to each child.
fn read_children(request: &[u8], limits: Limits) -> Result<Vec<Bytes>, BoshPayloadError> {
    use BoshPayloadError::{Malformed, TooLarge};
    let mut framer = Framer::new(Limits { attributes_max: u16::MAX, ..Limits::checked_again() });
    let (mut buffer, mut unread) = (BytesMut::new(), request);
    let (mut elements, mut elements_bytes) = (Vec::new(), 0);
    loop {
        match framer.next(&mut buffer) {
            Ok(None) if unread.is_empty() => return Err(Malformed),
            Ok(None) => {
                let (next, rest) = unread.split_at(unread.len().min(FRAMED_BYTES));
                buffer.extend_from_slice(next);
                unread = rest;
            }
            Ok(Some(Frame::Open(_))) => framer.set_limits(limits),
            Ok(Some(Frame::Element(element))) => {
                elements_bytes += element.bytes.len();
                if elements.len() >= PAYLOAD_ELEMENTS_MAX
                    || elements_bytes > request.len() + INHERITED_BYTES_MAX
                {
                    return Err(TooLarge);
                }
                // copy the bytes, because a slice would keep the whole buffer of the framer alive
                elements
                    .push(Bytes::copy_from_slice(&decode_element(element).map_err(|_| Malformed)?));
            }
            Ok(Some(Frame::Close)) => {
                let is_end = buffer.iter().chain(unread).all(u8::is_ascii_whitespace);
                return if is_end { Ok(elements) } else { Err(Malformed) };
            }
            Err(
                XmlError::TooLarge
                | XmlError::TooDeep
                | XmlError::TooManyAttributes
                | XmlError::TooManyNamespaces
                | XmlError::TooManyElements,
            ) => {
                elements.push(buffer.freeze());
                return Ok(elements);
            }
            Err(_) => return Err(Malformed),
        }
    }
}

/// The version of BOSH that the client supports; `None` if it names none.
fn client_version(body: &Raw) -> Option<(u32, u32)> {
    let version = body.attribute("ver")?;
    let (major, minor) = version.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

fn number(body: &Raw, name: &str) -> Result<Option<u64>, BadRequest> {
    body.attribute(name).map(|text| text.parse().map_err(|_| BadRequest)).transpose()
}

/// The value of the attribute `name` in the namespace of XEP-0206, whichever prefix the client uses.
fn xbosh_attribute(body: &Raw, name: &str) -> Option<String> {
    let declared = body.attributes().filter(|(_, uri)| attribute_value(uri) == XBOSH);
    let mut prefixes = declared.filter_map(|(name, _)| name.strip_prefix("xmlns:"));
    prefixes.find_map(|prefix| Some(body.attribute(&format!("{prefix}:{name}"))?.into_owned()))
}

/// Builds the XMPP stream header from the attributes of a request. If the request specifies no XMPP
/// version, the header gets version 1.0.
fn stream_header(body: &Raw) -> Result<Bytes, BadRequest> {
    let version = xbosh_attribute(body, "version").unwrap_or_else(|| "1.0".into());
    let mut open = format!("<open xmlns='{FRAMING}'").into_bytes();
    write_attribute("version", version.as_str(), &mut open);
    for name in ["to", "xml:lang"] {
        write_attribute(name, body.attribute(name).as_deref(), &mut open);
    }
    open.extend_from_slice(b"/>");
    decode_message(open.into()).map_err(|_| BadRequest)
}

/// Serialises a `<body/>` element whose child elements are `payload`.
pub(super) fn write_body(attributes: &[(&str, String)], payload: &[Bytes]) -> Bytes {
    let mut out = format!("<body xmlns='{HTTP_BIND}'").into_bytes();
    // clients expect stream features and errors with the prefix `stream`
    if payload.iter().any(|element| element.starts_with(b"<stream:")) {
        write_attribute("xmlns:stream", STREAM, &mut out);
    }
    if attributes.iter().any(|(name, _)| name.starts_with("xmpp:")) {
        write_attribute("xmlns:xmpp", XBOSH, &mut out);
    }
    attributes.iter().for_each(|(name, value)| write_attribute(name, value.as_str(), &mut out));
    if payload.is_empty() {
        out.extend_from_slice(b"/>");
        return out.into();
    }
    out.push(b'>');
    payload.iter().for_each(|element| out.extend_from_slice(element));
    out.extend_from_slice(b"</body>");
    out.into()
}

/// Builds the response that ends a session (XEP-0124 §17.2). `condition` is the error condition, or
/// `None` if the session ends without an error.
pub(crate) fn terminate_body(condition: Option<&str>) -> Bytes {
    let mut attributes = vec![("type", "terminate".to_owned())];
    attributes.extend(condition.map(|condition| ("condition", condition.to_owned())));
    write_body(&attributes, &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(attributes: &str, payload: &str) -> Result<BoshBody, BadRequest> {
        read_whole(&format!("<body xmlns='{HTTP_BIND}' {attributes}>{payload}</body>"))
    }

    fn read_whole(text: &str) -> Result<BoshBody, BadRequest> {
        let mut body = BoshBody::read_start_tag(text.as_bytes())?;
        body.read_payload(text.as_bytes(), 1 << 20, Limits::client()).map_err(|_| BadRequest)?;
        Ok(body)
    }

    fn session_parameters(attributes: &str) -> BoshSessionParameters {
        let request = read(&format!("rid='4' to='a' {attributes}"), "").expect("a request");
        let BoshPurpose::Begin(parameters) = request.purpose else { panic!("{attributes}") };
        parameters
    }

    #[test]
    fn session_request_contains_the_stream_header() {
        let strophe = "rid='4' to='im.example' xml:lang='en' wait='60' hold='1' \
            content='text/xml; charset=utf-8' ver='1.6' xmpp:version='1.0' xmlns:xmpp='urn:xmpp:xbosh'";
        let request = read(strophe, "").expect("a request");
        let header = "<?xml version='1.0'?><stream:stream xmlns='jabber:client' \
            xmlns:stream='http://etherx.jabber.org/streams' to='im.example' version='1.0' xml:lang='en'>";
        let wait = Duration::from_secs(60);
        let header = header.into();
        let parameters =
            BoshSessionParameters { header, hold: 1, wait, acknowledges: false, version: (1, 6) };
        let purpose = BoshPurpose::Begin(parameters);
        assert_eq!(request, BoshBody { rid: 4, sid: None, ack: None, purpose, payload: vec![] });
        let parameters = session_parameters("ack='1'");
        assert!(parameters.acknowledges && parameters.hold == 1);
        for (ver, expected) in [("1.5", (1, 5)), ("1.10", (1, 6)), ("2.0", (1, 6)), ("x", (1, 6))] {
            assert_eq!(session_parameters(&format!("ver='{ver}'")).version, expected, "{ver}");
        }
        assert!(parameters.header.ends_with(b" to='a' version='1.0'>"), "{:?}", parameters.header);
    }

    #[test]
    fn tag_with_too_many_attributes_is_refused() {
        let many = |count: u32| -> String {
            (0..count)
                .map(|number| format!(" xmlns:a{number}='u{number}' a{number}:x=''"))
                .collect()
        };
        assert!(read(&format!("rid='4' to='a'{}", many(50)), "").is_ok());
        assert_eq!(read(&format!("rid='4' to='a'{}", many(20_000)), ""), Err(BadRequest));
    }

    #[test]
    fn reading_stops_within_an_element_that_exceeds_the_limits() {
        let payload = format!("<presence/>{}", "<a>".repeat(100_000));
        let request = read("rid='5' sid='s'", &payload).expect("a request");
        let [presence, rest] = &request.payload[..] else { panic!("{request:?}") };
        assert_eq!(presence, "<presence/>");
        assert!(rest.len() <= FRAMED_BYTES);
        let framed = Framer::inside(Limits::client()).next(&mut BytesMut::from(&rest[..]));
        assert_eq!(framed, Err(XmlError::TooDeep));
    }

    #[test]
    fn number_and_growth_of_elements_are_limited() {
        let count = |declared: &str, element: &str, count: usize| {
            let request = read(&format!("rid='5' sid='s' {declared}"), &element.repeat(count));
            request.map(|request| request.payload.len())
        };
        assert_eq!(count("", "<a/>", PAYLOAD_ELEMENTS_MAX), Ok(PAYLOAD_ELEMENTS_MAX));
        assert_eq!(count("", "<a/>", PAYLOAD_ELEMENTS_MAX + 1), Err(BadRequest));
        let long = format!("xmlns:p='{}'", "u".repeat(1_000));
        assert_eq!(count(&long, "<p:a/>", 50), Ok(50));
        assert_eq!(count(&long, "<p:a/>", 100), Err(BadRequest));
    }

    #[test]
    fn payload_is_passed_on_unchanged() {
        let message = "<message xmlns='jabber:client' to='a@b'><body>x</body></message>";
        let request = read("rid='5' sid='s' ack='3'", &format!("{message} <presence/>"));
        let request = request.expect("a request");
        assert_eq!(request.payload, [message, "<presence/>"]);
        assert_eq!((request.ack, request.purpose), (Some(3), BoshPurpose::Transfer));
        let prefixed = read("rid='5' sid='s' xmlns:p='u'", "<p:a/>").expect("a request");
        assert_eq!(prefixed.payload, ["<p:a xmlns:p='u'/>"]);
    }

    #[test]
    fn request_purpose_is_parsed() {
        let purpose =
            |more: &str| read(&format!("rid='5' sid='s' {more}"), "").expect("a request").purpose;
        assert_eq!(purpose("type='terminate'"), BoshPurpose::Terminate);
        assert_eq!(purpose("pause='60'"), BoshPurpose::Pause(Duration::from_secs(60)));
        let restart = purpose("x:restart='true' xmlns:x='urn:xmpp:xbosh' to='b'");
        assert!(matches!(restart, BoshPurpose::Restart(_)), "{restart:?}");
        assert_eq!(purpose("xmpp:restart='true' xmlns:xmpp='u'"), BoshPurpose::Transfer);
        assert!(read("rid='5' sid='s'", "").expect("a request").is_empty());
        assert!(!read("rid='5' sid='s'", "<a xmlns='u'/>").expect("a request").is_empty());
    }

    #[test]
    fn invalid_request_is_refused() {
        for text in [
            "",
            "rid=5",
            "<body/>",
            "<body rid='1' sid='s'/>",
            "<body xmlns='http://jabber.org/protocol/httpbind' sid='s'/>",
            "<body xmlns='http://jabber.org/protocol/httpbind' rid='-1' sid='s'/>",
            "<body xmlns='http://jabber.org/protocol/httpbind' rid='9007199254740992' sid='s'/>",
            "<body xmlns='http://jabber.org/protocol/httpbind' rid='1' sid='s'>text</body>",
            "<body xmlns='http://jabber.org/protocol/httpbind' rid='1' sid='s'><a></body>",
            "<body xmlns='http://jabber.org/protocol/httpbind' rid='1' sid='s'/><a/>",
            "<body xmlns='http://jabber.org/protocol/httpbind' rid='1' sid='s' pause='x'/>",
            "<!DOCTYPE a><body xmlns='http://jabber.org/protocol/httpbind' rid='1' sid='s'/>",
        ] {
            assert_eq!(read_whole(text), Err(BadRequest), "{text}");
        }
    }

    #[test]
    fn answer_declares_the_namespaces_of_its_payload() {
        let text = |attributes: &[(&str, String)], payload: &[&'static str]| {
            let payload: Vec<Bytes> = payload.iter().map(|element| Bytes::from(*element)).collect();
            String::from_utf8(write_body(attributes, &payload).to_vec()).expect("text")
        };
        let body = format!("<body xmlns='{HTTP_BIND}'");
        assert_eq!(text(&[], &[]), format!("{body}/>"));
        assert_eq!(text(&[], &["<a/>", "<b/>"]), format!("{body}><a/><b/></body>"));
        assert_eq!(
            text(&[("xmpp:version", "1.0".into())], &["<stream:features/>"]),
            format!(
                "{body} xmlns:stream='{STREAM}' xmlns:xmpp='{XBOSH}' xmpp:version='1.0'>\
                 <stream:features/></body>"
            )
        );
        let ended = terminate_body(Some("item-not-found"));
        assert_eq!(ended, format!("{body} type='terminate' condition='item-not-found'/>"));
    }
}
