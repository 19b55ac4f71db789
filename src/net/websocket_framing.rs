//! WebSocket framing of XMPP (RFC 7395 §3.3): each element is a document of its own, and so are the
//! opening and the closing of the stream. This module converts between WebSocket messages and the
//! bytes of an ordinary stream, so that other modules need not distinguish them. No I/O.
//!
//! `websocket` transports the messages. The same [`Framer`] as on other connections finds the
//! elements.

use bytes::{Buf, Bytes, BytesMut};
use jabiru_xml::characters::is_space;
use jabiru_xml::error::XmlError;
use jabiru_xml::escape::{unescape, write_attribute};
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xml::head::{Header, Ns, Raw};
use jabiru_xml::header::{Prolog, declaration, write_header};
use jabiru_xml::limits::Limits;
use jabiru_xml::pieces::pieces;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::namespaces::{CLIENT, FRAMING, STREAM, STREAM_ERRORS};

/// Converts a received WebSocket message into bytes of a stream. The caller has checked the size of
/// the message. The other limits for XML are checked later, when the stream is parsed.
///
/// # Errors
/// [`XmlError`] if the message is not a complete XML document, or is not allowed by RFC 7395.
pub fn decode_message(message: Bytes) -> Result<Bytes, XmlError> {
    if message.first() != Some(&b'<') {
        return Err(XmlError::TextBetweenStanzas);
    }
    let mut rest = BytesMut::from(message);
    match declaration(&rest)? {
        Prolog::Cut => return Err(XmlError::NotWellFormed),
        Prolog::Ends(length) => rest.advance(length),
    }
    let Some(Frame::Element(raw)) = Framer::inside(Limits::checked_again()).next(&mut rest)? else {
        return Err(XmlError::NotWellFormed);
    };
    if !rest.iter().all(|byte| is_space(*byte)) {
        return Err(XmlError::NotWellFormed);
    }
    decode_element(raw)
}

/// As [`decode_message`], for an element that is already parsed.
///
/// # Errors
/// [`XmlError::NotWellFormed`] for a stream header.
pub fn decode_element(raw: Raw) -> Result<Bytes, XmlError> {
    match (raw.name(), &*raw.ns("")) {
        ("open", ns) => Ok(stream_header(&raw, if ns == FRAMING { STREAM } else { CLIENT })),
        ("close", FRAMING) => Ok("</stream:stream>".into()),
        // a stream header that is not in the framing's namespace
        ("stream", STREAM) => Err(XmlError::NotWellFormed),
        _ => Ok(raw.bytes),
    }
}

/// Converts an `<open/>` element to an ordinary stream header. `ns` is the namespace to declare for
/// the prefix `stream`.
///
/// The header begins with an XML declaration, which the framer accepts only at the start of a
/// stream. That is how a second `<open/>` within an open stream becomes an error.
fn stream_header(open: &Raw, ns: &str) -> Bytes {
    write_header(&[
        ("xmlns", Some(CLIENT)),
        ("xmlns:stream", Some(ns)),
        ("to", open.attribute("to").as_deref()),
        ("from", open.attribute("from").as_deref()),
        ("version", open.attribute("version").as_deref()),
        ("xml:lang", open.attribute("xml:lang").as_deref()),
    ])
}

/// Converts the bytes of an outgoing stream into WebSocket messages.
#[derive(Debug)]
pub struct WebSocketEncoder {
    framer: Framer,
    /// Bytes of an incomplete element. Allocates no memory while there are none.
    incomplete: BytesMut,
    /// URI to which the client is redirected; sent with `<close/>`.
    redirect_uri: Option<String>,
}

impl Default for WebSocketEncoder {
    fn default() -> Self {
        Self {
            framer: Framer::new(Limits::passed()),
            incomplete: BytesMut::new(),
            redirect_uri: None,
        }
    }
}

impl WebSocketEncoder {
    /// Converts the next bytes of the stream, and calls `send` once for each complete WebSocket
    /// message. `send` gets a list of byte slices that form the message when concatenated.
    ///
    /// # Errors
    /// [`XmlError`] if the bytes are not a valid stream.
    pub fn encode(&mut self, bytes: &[u8], mut send: impl FnMut(&[&[u8]])) -> Result<(), XmlError> {
        self.incomplete.extend_from_slice(bytes);
        loop {
            // the stream restarts after authentication
            if self.incomplete.starts_with(b"<?xml") {
                self.framer.restart();
            }
            match self.framer.next(&mut self.incomplete)? {
                None => break,
                Some(Frame::Open(header)) => send(&[&open_element(&header)]),
                Some(Frame::Element(raw)) => self.send_element(&raw, &mut send),
                Some(Frame::Close) => send(&[&self.close_element()]),
            }
        }
        if self.incomplete.is_empty() {
            self.incomplete = BytesMut::new();
        }
        Ok(())
    }

    /// Sends an element as a WebSocket message. The message is a document of its own, so this
    /// function declares the namespace that the element would inherit from the stream.
    ///
    /// A stream error that redirects the client (`<see-other-host/>`) is not sent, because a
    /// WebSocket client can only be redirected to a URI. Instead:
    /// - If the error contains a URI, that URI is sent later in `<close/>`.
    /// - Otherwise the stream error `<reset/>` is sent, which makes the client reconnect.
    fn send_element(&mut self, raw: &Raw, send: &mut impl FnMut(&[&[u8]])) {
        let declared = match raw.head.ns {
            Ns::Inherited => format!(" xmlns='{CLIENT}'"),
            Ns::Stream if self.is_redirect(raw) => {
                let reset = StreamError::new(StreamCondition::Reset, "connect again").element();
                let mut reset = BytesMut::from(&*reset);
                if self.redirect_uri.is_none()
                    && let Ok(Some(Frame::Element(reset))) = self.framer.next(&mut reset)
                {
                    self.send_element(&reset, send);
                }
                return;
            }
            Ns::Stream => format!(" xmlns:stream='{STREAM}'"),
            Ns::Declared(_) | Ns::Dialback | Ns::Xml => String::new(),
        };
        let (name, rest) = raw.bytes.split_at(raw.head.name.range().end.min(raw.bytes.len()));
        send(&[name, declared.as_bytes(), rest]);
    }

    /// Whether an element is a stream error that redirects the client to another node. If the error
    /// has a URI, stores it for `<close/>`, which redirects WebSocket clients (RFC 7395 §3.6.1).
    fn is_redirect(&mut self, raw: &Raw) -> bool {
        if raw.name() != "error" {
            return false;
        }
        let children = pieces(&raw.content()).unwrap_or_default();
        let uri = children.iter().find(|child| child.is("see-other-uri", FRAMING, CLIENT));
        self.redirect_uri = uri.map(|uri| {
            let content = uri.content();
            unescape(std::str::from_utf8(&content).unwrap_or_default()).into_owned()
        });
        let host = StreamCondition::SeeOtherHost.word();
        uri.is_some() || children.iter().any(|child| child.is(host, STREAM_ERRORS, CLIENT))
    }

    fn close_element(&self) -> Vec<u8> {
        let mut out = format!("<close xmlns='{FRAMING}'").into_bytes();
        write_attribute("see-other-uri", self.redirect_uri.as_deref(), &mut out);
        out.extend_from_slice(b"/>");
        out
    }
}

fn open_element(header: &Header) -> Vec<u8> {
    let mut out = format!("<open xmlns='{FRAMING}'").into_bytes();
    let Header { from, to, id, version, lang, .. } = header;
    for (name, value) in
        [("from", from), ("to", to), ("id", id), ("version", version), ("xml:lang", lang)]
    {
        write_attribute(name, value.as_deref(), &mut out);
    }
    out.extend_from_slice(b"/>");
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "<?xml version='1.0'?><stream:stream xmlns='jabber:client' \
        xmlns:stream='http://etherx.jabber.org/streams'";

    fn decode(message: &str) -> Result<String, XmlError> {
        let bytes = decode_message(Bytes::copy_from_slice(message.as_bytes()))?;
        Ok(String::from_utf8(bytes.to_vec()).expect("UTF-8"))
    }

    #[test]
    fn message_is_converted_to_an_element_of_the_stream() {
        let check = |message: &str, expected: &str| {
            assert_eq!(decode(message).as_deref(), Ok(expected), "{message}");
        };
        let same = "<message xmlns='jabber:client' to='a@b'><body>x</body></message>";
        check(same, same);
        check(&format!("<?xml version=\"1.0\"?>{same}\n"), same);
        check("<a xmlns='u'/>", "<a xmlns='u'/>");
        check(
            "<open xmlns='urn:ietf:params:xml:ns:xmpp-framing' to=\"it's\" version='1.0' x='y' xml:lang='de'/>",
            &format!("{HEADER} to='it&apos;s' version='1.0' xml:lang='de'>"),
        );
        check("<f:open xmlns:f='urn:ietf:params:xml:ns:xmpp-framing'/>", &format!("{HEADER}>"));
        check("<close xmlns='urn:ietf:params:xml:ns:xmpp-framing'/>", "</stream:stream>");
        // an element outside the framing's namespace opens no stream
        let other = HEADER.replace(STREAM, CLIENT);
        check("<open xmlns='u' to='b'/>", &format!("{other} to='b'>"));
        check("<close xmlns='u'/>", "<close xmlns='u'/>");
    }

    #[test]
    fn message_that_is_no_complete_document_is_refused() {
        use XmlError::{NotWellFormed, Restricted, TextBetweenStanzas, UnsupportedEncoding};
        for (message, expected) in [
            ("", TextBetweenStanzas),
            (" ", TextBetweenStanzas),
            (" <a/>", TextBetweenStanzas),
            ("\u{FEFF}<a/>", TextBetweenStanzas),
            ("hello", TextBetweenStanzas),
            ("<", NotWellFormed),
            ("<?xml", NotWellFormed),
            ("<a>", NotWellFormed),
            ("<a><b></a>", NotWellFormed),
            ("<a b='>", NotWellFormed),
            ("</a>", NotWellFormed),
            ("</stream:stream>", NotWellFormed),
            ("<a/><b/>", NotWellFormed),
            ("<a/>b", NotWellFormed),
            ("<a/><!-- b -->", NotWellFormed),
            ("<p:a/>", NotWellFormed),
            ("<stream:features/>", NotWellFormed),
            (
                "<stream:stream xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams' to='im' version='1.0'>",
                NotWellFormed,
            ),
            (
                "<stream:stream xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams' to='im' version='1.0'/>",
                NotWellFormed,
            ),
            ("<stream xmlns='http://etherx.jabber.org/streams'/>", NotWellFormed),
            ("<!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>", Restricted),
            ("<?xml version='1.0'?><!DOCTYPE a><a/>", Restricted),
            ("<!-- a --><a/>", Restricted),
            ("<?php ?>", Restricted),
            ("<a>&b;</a>", Restricted),
            ("<?xml version='1.0' encoding='latin1'?><a/>", UnsupportedEncoding),
        ] {
            assert_eq!(decode(message), Err(expected), "{message}");
        }
    }

    /// The messages made from these parts of a stream.
    #[track_caller]
    fn encode_stream(stream_parts: &[&str]) -> Vec<String> {
        let (mut encoder, mut messages) = (WebSocketEncoder::default(), Vec::new());
        for stream_part in stream_parts {
            let send = |parts: &[&[u8]]| {
                messages.push(String::from_utf8(parts.concat()).expect("UTF-8"));
            };
            encoder.encode(stream_part.as_bytes(), send).expect("a stream");
        }
        assert_eq!(encoder.incomplete.capacity(), 0);
        messages
    }

    #[test]
    fn element_is_converted_to_a_complete_document() {
        let header = format!("{HEADER} id='1' from='im' version='1.0' xml:lang='en'>");
        let open = "<open xmlns='urn:ietf:params:xml:ns:xmpp-framing' from='im' id='1' version='1.0' xml:lang='en'/>";
        let features = "<features xmlns='http://etherx.jabber.org/streams'/>";
        let messages = encode_stream(&[
            &header,
            "<stream:features><bind xmlns='b'/></stream:features>",
            "<success xmlns='s'/>",
            &header,
            features,
            // several elements written together, and one cut anywhere
            "<message from='a'/><iq/><r xmlns='urn:xmpp:sm:3'/><mess",
            "age><body>ä",
            "</body></message>",
            "</stream:stream>",
        ]);
        assert_eq!(
            messages,
            [
                open,
                "<stream:features xmlns:stream='http://etherx.jabber.org/streams'><bind xmlns='b'/></stream:features>",
                "<success xmlns='s'/>",
                open,
                features,
                "<message xmlns='jabber:client' from='a'/>",
                "<iq xmlns='jabber:client'/>",
                "<r xmlns='urn:xmpp:sm:3'/>",
                "<message xmlns='jabber:client'><body>ä</body></message>",
                "<close xmlns='urn:ietf:params:xml:ns:xmpp-framing'/>",
            ]
        );
        for message in messages {
            decode_message(Bytes::from(message)).expect("a document of its own");
        }
    }

    #[test]
    fn redirect_is_sent_with_the_closing_element() {
        let header = format!("{HEADER} from='im' version='1.0'>");
        let end = |error: StreamError| {
            let last_bytes = error.last_words();
            let mut messages =
                encode_stream(&[&header, std::str::from_utf8(&last_bytes).expect("UTF-8")]);
            messages.remove(0);
            messages
        };
        let close = "<close xmlns='urn:ietf:params:xml:ns:xmpp-framing'/>";
        let redirect = StreamError::see_other_host("b.example:5222");
        let reset = end(redirect.clone());
        assert!(reset[0].contains("<reset ") && reset[0].contains(" xmlns:stream="), "{reset:?}");
        assert_eq!(reset[1..], [close]);
        let uri = "wss://b.example/ws?a=1&b=2";
        assert_eq!(
            end(redirect.or_uri(uri)),
            [close.replace("/>", " see-other-uri='wss://b.example/ws?a=1&amp;b=2'/>")]
        );
        let conflict = end(StreamCondition::Conflict.into());
        assert!(conflict[0].contains("<conflict "), "{conflict:?}");
        assert_eq!(conflict[1..], [close]);
    }
}
