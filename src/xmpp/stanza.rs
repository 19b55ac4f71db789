//! A stanza whose attributes are parsed, and whose content (the payload) is kept as unparsed bytes.
//!
//! The payload is forwarded as it arrived, and has the same meaning on every stream. If the
//! stanza's own tag declares namespace prefixes, the declarations are kept in `extra`, and are also
//! copied into the child elements that use them. The stream parser (the framer) rejects undeclared
//! prefixes.

mod message;
mod presence;

use bytes::{Bytes, BytesMut};
use jabiru_util::debug;
use jabiru_xml::element::{Element, NotAnElement};
use jabiru_xml::error::XmlError;
use jabiru_xml::escape::{attribute_value, write_quoted};
use jabiru_xml::framer::{Frame, Framer, skim};
use jabiru_xml::head::Raw;
use jabiru_xml::limits::Limits;
use jabiru_xml::pieces::children;
use jabiru_xml::portable::{NOT_PORTABLE, is_portable};
use jabiru_xml::tag::as_empty_element;
use jabiru_xml::view::{View, inspect, inspect_all};

use crate::error::{StanzaCondition, StanzaError};
use crate::jid::Jid;
use crate::kind::{IqType, Kind, MessageType, PresenceType, StanzaClass};
use crate::namespaces;

/// Name and namespace of an element.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ChildName {
    /// The local name.
    pub name: Box<str>,
    /// The namespace.
    pub ns: Box<str>,
}

/// A stanza with normalised addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stanza {
    /// Name and type.
    pub kind: Kind,
    /// The addressee.
    pub to: Option<Jid>,
    /// The sender.
    pub from: Option<Jid>,
    /// Id of the stanza, which an answer repeats.
    pub id: Option<Box<str>>,
    /// Default language of the texts in the stanza.
    pub lang: Option<Box<str>>,
    /// The raw XML of the stanza's remaining attributes: those without a field in this struct,
    /// including declarations of namespace prefixes. Each attribute is preceded by a space.
    pub extra: Bytes,
    /// The XML between the stanza's start and end tags. It is kept as received, with one exception:
    /// if a child element uses a prefix declared in the stanza's start tag, the declaration is
    /// copied into that child.
    pub payload: Bytes,
    /// The first child element of an IQ, which says what is requested. `None` for messages,
    /// presence, and stanzas that this server creates.
    pub child: Option<ChildName>,
}

/// Why an element of a stream is not accepted as a stanza.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadError {
    /// The element is not a stanza.
    NotAStanza,
    /// The element has the name of a stanza, but another namespace.
    WrongNamespace,
    /// The element is an invalid stanza.
    Bad(Fault),
}

/// Maximum length of an address in bytes (RFC 7622 §3.1). If the `to` of an invalid stanza is
/// longer, it is not echoed in the error answer.
const ADDRESS_BYTES_MAX: usize = 3_071;

/// An invalid stanza, with the error for its sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    name: &'static str,
    id: Option<Box<str>>,
    /// The `to` attribute as the sender wrote it, which may be an invalid address. `None` if the
    /// attribute is missing, or is longer than any valid address.
    to: Option<Box<str>>,
    /// The error for the sender.
    pub error: StanzaError,
    is_answer: bool,
}

/// Attributes of a stanza's start tag. Their values are still XML-escaped.
#[derive(Default)]
struct Tag<'a> {
    to: Option<&'a str>,
    from: Option<&'a str>,
    id: Option<&'a str>,
    kind: Option<&'a str>,
    lang: Option<&'a str>,
    extra: Vec<u8>,
    /// Whether the tag declares a namespace prefix.
    declares_prefix: bool,
}

impl Stanza {
    /// A stanza that this server creates, without an id.
    pub fn new(kind: Kind, from: Option<Jid>, to: Option<Jid>, payload: Bytes) -> Self {
        Self { kind, to, from, id: None, lang: None, extra: Bytes::new(), payload, child: None }
    }

    /// Makes a stanza from an element of a stream whose default namespace is `default_ns`. Only the
    /// attributes and the name of the first child are parsed.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn read(raw: &Raw, default_ns: &str) -> Result<Self, ReadError> {
        Self::read_unless(raw, default_ns, None)
    }

    /// As [`Stanza::read`], for a stanza that enters the cluster. It is refused if its recipient's
    /// parser might fail on it ([`is_portable`]). An answer cannot be refused, so its recipient gets
    /// the error in its place. Stanzas that are already stored stay readable.
    /// A presence gets a valid `<show/>` and `<priority/>`, or loses them. Only an error keeps an `<error/>`.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn receive(raw: &Raw, default_ns: &str) -> Result<Self, ReadError> {
        if is_portable(&raw.bytes) {
            let mut stanza = Self::read(raw, default_ns)?;
            let repaired = match stanza.kind {
                Kind::Message(_) => message::repaired_payload(&stanza),
                Kind::Presence(_) => presence::repaired_payload(&stanza),
                Kind::Iq(_) => None,
            };
            if let Some(payload) = repaired {
                stanza.payload = payload;
            }
            return Ok(stanza);
        }
        let error = StanzaError::from(StanzaCondition::NotAcceptable).with_text(NOT_PORTABLE);
        let Some(answer) = Self::read(raw, default_ns).ok().filter(|it| it.kind.is_answer()) else {
            return Self::read_unless(raw, default_ns, Some(error));
        };
        let to = answer.to.as_ref().map(Jid::as_str);
        debug!(to, "an error takes the place of an answer: {NOT_PORTABLE}");
        let mut payload = Vec::new();
        error.write(&mut payload);
        let replacement = Self::new(answer.kind.to_error(), answer.from, answer.to, payload.into());
        Ok(Self { id: answer.id, ..replacement })
    }

    /// As [`Stanza::receive`], for a stanza of a client of `account`, a bare address. A request for its
    /// private XML (XEP-0049) has to name the stored element, and reaches no other parser, so it passes.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn receive_from(account: &str, raw: &Raw) -> Result<Self, ReadError> {
        let is_for_private_xml = |request: &Self| {
            request.kind.is_request()
                && request.to.as_ref().is_none_or(|to| to.as_str() == account)
                && request.child.as_ref().is_some_and(|child| *child.ns == *namespaces::PRIVATE)
        };
        match Self::receive(raw, namespaces::CLIENT) {
            Err(error) => {
                Self::read(raw, namespaces::CLIENT).ok().filter(is_for_private_xml).ok_or(error)
            }
            received => received,
        }
    }

    fn read_unless(
        raw: &Raw,
        default_ns: &str,
        refusal: Option<StanzaError>,
    ) -> Result<Self, ReadError> {
        let name = raw.name();
        if Kind::read(name, None).is_none() {
            return Err(ReadError::NotAStanza);
        }
        let tag = Tag::of(raw);
        let word = tag.kind.map(attribute_value);
        let Some(kind) = Kind::read(name, word.as_deref()) else {
            return Err(ReadError::NotAStanza);
        };
        if raw.ns(default_ns) != default_ns || raw.head.is_prefixed {
            return Err(ReadError::WrongNamespace);
        }
        let text = |raw: &str| attribute_value(raw).into();
        let id: Option<Box<str>> = tag.id.map(text);
        let fault = |error: StanzaError| {
            let name = match name {
                "message" => "message",
                "presence" => "presence",
                _ => "iq",
            };
            let is_answer = matches!(word.as_deref(), Some("error" | "result"));
            let to = tag.to.map(attribute_value).filter(|to| to.len() <= ADDRESS_BYTES_MAX);
            ReadError::Bad(Fault { name, id: id.clone(), to: to.map(Into::into), error, is_answer })
        };
        if let Some(error) = refusal {
            return Err(fault(error));
        }
        let kind = kind.ok_or_else(|| fault(StanzaCondition::BadRequest.into()))?;
        if kind.is_request() && (raw.head.children != 1 || id.is_none()) {
            return Err(fault(StanzaCondition::BadRequest.into()));
        }
        let address = |raw: Option<&str>| {
            let jid = raw.map(|raw| Jid::parse(&attribute_value(raw))).transpose();
            jid.map_err(|_| fault(StanzaCondition::JidMalformed.into()))
        };
        let child = match kind {
            Kind::Iq(_) => raw.child(default_ns),
            _ => None,
        };
        Ok(Self {
            kind,
            to: address(tag.to)?,
            from: address(tag.from)?,
            lang: tag.lang.map(text),
            extra: tag.extra.into(),
            payload: payload(raw, tag.declares_prefix),
            child: child.map(|(name, ns)| ChildName { name: name.into(), ns: ns.as_ref().into() }),
            id,
        })
    }

    /// Parses a stanza that [`Stanza::write`] has serialised on this or another node.
    ///
    /// # Errors
    /// `XmlError` if `bytes` are not exactly one valid stanza.
    pub fn parse_bytes(bytes: Bytes) -> Result<Self, XmlError> {
        let mut framer = Framer::inside(Limits::passed());
        let mut buffer = BytesMut::from(bytes);
        match framer.next(&mut buffer)? {
            Some(Frame::Element(raw)) if buffer.is_empty() => {
                Self::read(&raw, namespaces::CLIENT).map_err(|_| XmlError::NotWellFormed)
            }
            _ => Err(XmlError::NotWellFormed),
        }
    }

    /// As [`Stanza::parse_bytes`], but the payload of a message is not checked again.
    /// Only for a stanza that a node of this cluster has accepted and serialised.
    #[doc(hidden)]
    pub fn parse_checked(bytes: Bytes) -> Result<Self, XmlError> {
        let Some(read) = Self::skim_message(&bytes) else { return Self::parse_bytes(bytes) };
        // `bytes` may be a part of a large buffer, which a waiting message must not keep alive
        Ok(Self { payload: Bytes::copy_from_slice(&read.payload), ..read })
    }

    /// As [`Stanza::parse_checked`], for a stanza that is not kept: its payload may stay in `bytes`.
    #[doc(hidden)]
    pub fn parse_to_inspect(bytes: Bytes) -> Result<Self, XmlError> {
        Self::skim_message(&bytes).map_or_else(|| Self::parse_bytes(bytes), Ok)
    }

    /// Reads the outer tags of a message that declares no namespace in them.
    fn skim_message(bytes: &Bytes) -> Option<Self> {
        let raw = Some(bytes).filter(|bytes| bytes.starts_with(b"<message ")).and_then(skim)?;
        if raw.attributes().any(|(name, _)| name.starts_with("xmlns")) {
            return None;
        }
        Self::read(&raw, namespaces::CLIENT).ok()
    }

    /// As [`Stanza::parse_bytes`] for a message or presence, but reads only the start tag. The
    /// payload of the result is empty.
    #[doc(hidden)]
    pub fn parse_start_tag(bytes: &[u8]) -> Result<Self, XmlError> {
        Self::parse_bytes(as_empty_element(bytes).ok_or(XmlError::NotWellFormed)?.freeze())
    }

    /// The child elements.
    ///
    /// # Errors
    /// [`NotAnElement`]; never for a stanza that the framer has accepted.
    pub fn elements(&self) -> Result<Vec<Element>, NotAnElement> {
        if self.extra.is_empty() {
            return Element::parse_all(&self.payload, namespaces::CLIENT);
        }
        Ok(Element::parse(&self.with_declarations(), namespaces::CLIENT)?.into_elements().collect())
    }

    /// Calls `look` with the child elements. Much faster than [`Self::elements`].
    ///
    /// # Errors
    /// As [`Self::elements`].
    pub fn inspect<T>(&self, look: impl FnOnce(&[View<'_>]) -> T) -> Result<T, NotAnElement> {
        if self.extra.is_empty() {
            return inspect_all(&self.payload, namespaces::CLIENT, look);
        }
        inspect(&self.with_declarations(), namespaces::CLIENT, |_, children| look(children))
    }

    /// The payload in an element that declares the prefixes of the stanza's own tag.
    fn with_declarations(&self) -> Vec<u8> {
        [b"<x", &self.extra[..], b">", &self.payload, b"</x>"].concat()
    }

    /// Serialises the stanza. The result does not declare a default namespace in its outer tag, so
    /// it can be sent on any stream.
    pub fn write(&self) -> Bytes {
        self.write_behind(&[])
    }

    /// As [`Self::write`], with `header` before the stanza.
    #[doc(hidden)]
    pub fn write_behind(&self, header: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(header.len() + self.written_bytes());
        out.extend_from_slice(header);
        self.write_before_to(&mut out);
        attribute(" to=", self.to.as_ref().map(Jid::as_str), &mut out);
        self.write_after_to(&mut out);
        Bytes::from(out)
    }

    /// Estimates the length of the serialised stanza. The estimate is exact unless an attribute
    /// needs escaping, which is rare. It is used as the capacity of the output buffer, because a
    /// `Vec` that is exactly full converts to `Bytes` without another allocation.
    pub(super) fn written_bytes(&self) -> usize {
        let length = |opening: &str, value: Option<&str>| {
            value.map_or(0, |value| opening.len() + value.len() + 1)
        };
        let name = self.kind.name().len();
        let content = match self.payload.len() {
            0 => "/>".len(),
            payload => ">".len() + payload + "</>".len() + name,
        };
        "<".len()
            + name
            + length(" from='", self.from.as_ref().map(Jid::as_str))
            + length(" to='", self.to.as_ref().map(Jid::as_str))
            + length(" id='", self.id.as_deref())
            + length(" type='", self.kind.word())
            + length(" xml:lang='", self.lang.as_deref())
            + self.extra.len()
            + content
    }

    pub(super) fn write_before_to(&self, out: &mut Vec<u8>) {
        out.push(b'<');
        out.extend_from_slice(self.kind.name().as_bytes());
        attribute(" from=", self.from.as_ref().map(Jid::as_str), out);
    }

    pub(super) fn write_after_to(&self, out: &mut Vec<u8>) {
        attribute(" id=", self.id.as_deref(), out);
        if let Some(word) = self.kind.word() {
            out.extend_from_slice(b" type='");
            out.extend_from_slice(word.as_bytes());
            out.push(b'\'');
        }
        attribute(" xml:lang=", self.lang.as_deref(), out);
        out.extend_from_slice(&self.extra);
        if self.payload.is_empty() {
            out.extend_from_slice(b"/>");
        } else {
            out.push(b'>');
            out.extend_from_slice(&self.payload);
            out.extend_from_slice(b"</");
            out.extend_from_slice(self.kind.name().as_bytes());
            out.push(b'>');
        }
    }

    /// The error answer to this stanza; `None` if it is an answer itself (RFC 6120 §8.3.1).
    pub fn error(&self, error: StanzaError) -> Option<Self> {
        if self.kind.is_answer() {
            return None;
        }
        let mut payload = Vec::new();
        error.write(&mut payload);
        Some(self.answer(self.kind.to_error(), payload.into()))
    }

    /// Whether this is an error of type `wait` with which a server or a service refuses a message.
    ///
    /// A client's error does not count. Its `from` does not suffice to tell, because a refusal comes from
    /// the message's `to`, which can be a full JID too. But [`Self::error`] sets no `xml:lang`, whereas the
    /// server gives one to such an error of its own clients.
    pub fn is_temporary_refusal(&self) -> bool {
        let is_of_client =
            || self.lang.is_some() && self.from.as_ref().and_then(Jid::resource).is_some();
        self.kind == Kind::Message(MessageType::Error)
            && !is_of_client()
            && message::has_temporary_error(self)
    }

    /// Builds the IQ result that answers this request, with `payload` as its content. Returns
    /// `None` if this stanza is not a request.
    pub fn result(&self, payload: Bytes) -> Option<Self> {
        self.kind.is_request().then(|| self.answer(Kind::Iq(IqType::Result), payload))
    }

    fn answer(&self, kind: Kind, payload: Bytes) -> Self {
        Self {
            kind,
            to: self.from.clone(),
            from: self.to.clone(),
            id: self.id.clone(),
            lang: None,
            extra: Bytes::new(),
            payload,
            child: None,
        }
    }
}

impl Fault {
    /// Builds the error answer to the invalid stanza, as a stanza that can be routed. `from` is the
    /// address on this server that answers, and `to` is the sender of the invalid stanza. Returns
    /// `None` if the invalid stanza was itself an answer (an error or an IQ result).
    pub fn returned(&self, from: Jid, to: Jid) -> Option<Stanza> {
        let kind = match self.name {
            "message" => Kind::Message(MessageType::Error),
            "presence" => Kind::Presence(PresenceType::Error),
            _ => Kind::Iq(IqType::Error),
        };
        let mut payload = Vec::new();
        self.error.write(&mut payload);
        let answer = Stanza::new(kind, Some(from), Some(to), payload.into());
        (!self.is_answer).then(|| Stanza { id: self.id.clone(), ..answer })
    }

    /// Builds the error answer to the invalid stanza, as XML for the stream on which the stanza
    /// arrived. Pass the sender of the invalid stanza as `to`. The answer comes from the address
    /// that the sender tried to reach. If that is invalid, it comes from its valid bare address, or else
    /// from the sender's domain (RFC 6120 §8.3.1).
    ///
    /// Returns `None` if the invalid stanza was itself an answer (an error or an IQ result).
    pub fn answer(&self, to: &Jid) -> Option<Bytes> {
        if self.is_answer {
            return None;
        }
        let mut out = vec![b'<'];
        out.extend_from_slice(self.name.as_bytes());
        // `from` tells the client what has failed, for example which room it could not enter
        let from = self.to.as_deref().filter(|tried| !tried.is_empty()).map(|tried| {
            let bare = tried.split_once('/').map_or(tried, |(bare, _)| bare);
            [tried, bare].into_iter().find(|one| Jid::parse(one).is_ok()).unwrap_or(to.domain())
        });
        attribute(" from=", from, &mut out);
        attribute(" to=", Some(to.as_str()), &mut out);
        attribute(" id=", self.id.as_deref(), &mut out);
        out.extend_from_slice(b" type='error'>");
        self.error.write(&mut out);
        out.extend_from_slice(b"</");
        out.extend_from_slice(self.name.as_bytes());
        out.push(b'>');
        Some(out.into())
    }
}

impl<'a> Tag<'a> {
    fn of(raw: &'a Raw) -> Self {
        let mut tag = Self::default();
        for attribute in &raw.head.attributes {
            let value = attribute.value.of(&raw.bytes);
            match attribute.name.bytes(&raw.bytes) {
                b"to" => tag.to = Some(value),
                b"from" => tag.from = Some(value),
                b"id" => tag.id = Some(value),
                b"type" => tag.kind = Some(value),
                b"xml:lang" => tag.lang = Some(value),
                b"xmlns" => {}
                name => {
                    tag.declares_prefix |= name.starts_with(b"xmlns:");
                    let quote: &[u8] = if value.contains('\'') { b"\"" } else { b"'" };
                    let parts = [b" ", name, b"=", quote, value.as_bytes(), quote];
                    parts.iter().for_each(|part| tag.extra.extend_from_slice(part));
                }
            }
        }
        tag
    }
}

/// Returns the XML between the start and end tags of a stanza.
///
/// If the start tag declares prefixes, the declarations are copied into the child elements that use
/// them. Each child then keeps its meaning outside the stanza. If the declarations cannot be
/// copied, for example because there are too many children, the XML is returned unchanged.
fn payload(raw: &Raw, declares_prefix: bool) -> Bytes {
    match declares_prefix.then(|| children(raw)) {
        Some(Ok(parts)) => parts.iter().flat_map(|part| part.bytes.iter().copied()).collect(),
        _ => raw.content(),
    }
}

/// Writes an attribute, if it has a value. `opening` is everything before the quote, for example
/// ` to=`.
pub(super) fn attribute(opening: &str, value: Option<&str>, out: &mut Vec<u8>) {
    let Some(value) = value else { return };
    out.extend_from_slice(opening.as_bytes());
    write_quoted(value, out);
}

/// Whether `piece`, a direct child of a stream's root, is a stanza. See [`StanzaClass::of`].
#[inline]
pub fn is_stanza(piece: &[u8]) -> bool {
    StanzaClass::of(piece).is_stanza()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorType;

    fn read(text: &str) -> Result<Stanza, ReadError> {
        let mut framer = Framer::inside(Limits::client());
        let mut buffer = BytesMut::from(text.as_bytes());
        match framer.next(&mut buffer) {
            Ok(Some(Frame::Element(raw))) => Stanza::read(&raw, namespaces::CLIENT),
            other => panic!("{text}: {other:?}"),
        }
    }

    /// Checks that `text` is read as a stanza, which is then written as `written`.
    #[track_caller]
    fn check(text: &str, written: &str) {
        let stanza = read(text).unwrap_or_else(|error| panic!("{text}: {error:?}"));
        let bytes = stanza.write();
        assert_eq!(String::from_utf8_lossy(&bytes), written);
        if !written.contains('&') {
            assert_eq!(stanza.written_bytes(), bytes.len(), "no second allocation: {written}");
        }
        assert_eq!(Stanza::parse_bytes(bytes), Ok(stanza), "it reads back");
    }

    /// Checks that `text` is refused as a stanza, with an error for its sender that has the
    /// condition `word`.
    #[track_caller]
    fn fault(text: &str, word: &str) {
        match read(text) {
            Err(ReadError::Bad(fault)) => assert_eq!(fault.error.condition.word(), word, "{text}"),
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn a_stanza_is_written_once_in_one_form() {
        check("<message to='A@b'/>", "<message to='a@b'/>");
        check(
            "<message xmlns='jabber:client' type=\"chat\" id='1' to='a@b/C'><body> hi </body></message>",
            "<message to='a@b/C' id='1' type='chat'><body> hi </body></message>",
        );
        check("<message type='wild'/>", "<message/>");
        check(
            "<presence xml:lang='de'><show>away</show></presence>",
            "<presence xml:lang='de'><show>away</show></presence>",
        );
        check(
            "<iq type='get' id='a&apos;&lt;' xmlns:q='u' q:x=\"it's\"><q:y/></iq>",
            "<iq id='a&apos;&lt;' type='get' xmlns:q='u' q:x=\"it's\"><q:y xmlns:q='u'/></iq>",
        );
    }

    #[test]
    fn elements_resolve_prefixes_of_the_stanzas_own_tag() {
        let stanza = read("<message xmlns:q='u' q:x='1'><body/>t<q:y/></message>");
        let elements = stanza.expect("a message").elements().expect("elements");
        let names: Vec<_> = elements.iter().map(|element| (&*element.name, &*element.ns)).collect();
        assert_eq!(names, [("body", namespaces::CLIENT), ("y", "u")]);
    }

    #[test]
    fn stanzas_beyond_the_limits_of_clients_are_read_back() {
        let deep = format!("<message>{}{}</message>", "<a>".repeat(500), "</a>".repeat(500));
        let attributes: String = (0..500).map(|number| format!(" a{number}='1'")).collect();
        for text in [deep, format!("<message><a{attributes}/></message>")] {
            let bytes = Bytes::from(text);
            let stanza = Stanza::parse_bytes(bytes.clone()).expect("it is one");
            assert_eq!(stanza.write(), bytes);
        }
    }

    #[test]
    fn checked_stanza_is_read_like_any_other() {
        for text in [
            "<message to='a@b' id='&lt;>' type='chat' xml:lang='de' x='1'><body>hi</body></message>",
            "<message to='a@b'></message>",
            "<message to='a@b'/>",
            "<message to='a@b'><a/></message >",
            "<message xmlns:q='u'><q:a/></message>",
            "<message xmlns='u'><a/></message>",
            "<message to='@'><a/></message>",
            "<message to='a@b'><a/>",
            "<message to='a@b",
            "<iq id='1' type='get'><a/></iq>",
        ] {
            let bytes = Bytes::from(text);
            assert_eq!(Stanza::parse_checked(bytes.clone()), Stanza::parse_bytes(bytes), "{text}");
        }
    }

    #[test]
    fn invalid_stanzas_have_an_error_condition() {
        fault("<iq type='get' id='1'/>", "bad-request");
        fault("<iq type='get' id='1'><a/><b/></iq>", "bad-request");
        fault("<iq type='get'><a/></iq>", "bad-request");
        fault("<iq type='wrong' id='1'><a/></iq>", "bad-request");
        fault("<iq id='1'><a/></iq>", "bad-request");
        fault("<presence type='wrong'/>", "bad-request");
        fault("<message to='a@b@c'/>", "jid-malformed");
        fault("<message to=''/>", "jid-malformed");
        fault("<iq type='result' id='1' to='@'/>", "jid-malformed");
    }

    #[test]
    fn errors_come_from_the_addressee() {
        let answer = |text: &str| {
            let me = Jid::parse("a@b/c").expect("an address");
            let Err(ReadError::Bad(fault)) = read(text) else { panic!("{text} is wrong") };
            String::from_utf8(fault.answer(&me).expect("it is no answer").to_vec()).expect("text")
        };
        let error = answer("<presence id='1' to='room@c/&lt;&#x9;&apos;'/>");
        assert!(error.starts_with("<presence from='room@c' "), "{error}");
        assert!(error.contains(" to='a@b/c' id='1' type='error'>"), "{error}");
        assert!(answer("<message to='a@b@c'/>").starts_with("<message from='b' "));
        assert!(answer("<iq to='c/d'/>").starts_with("<iq from='c/d' "));
        for none in [String::new(), "x".repeat(ADDRESS_BYTES_MAX + 1) + "@@"] {
            let error = answer(&format!("<message to='{none}'/>"));
            assert!(error.starts_with("<message to='a@b/c'"), "{error}");
        }
    }

    #[test]
    fn other_elements_are_refused() {
        assert_eq!(read("<foo/>"), Err(ReadError::NotAStanza));
        assert_eq!(read("<message xmlns='jabber:server'/>"), Err(ReadError::WrongNamespace));
        assert_eq!(read("<c:message xmlns:c='jabber:client'/>"), Err(ReadError::WrongNamespace));
        assert_eq!(
            read("<message xmlns='jabber:client&#x20;iq'/>"),
            Err(ReadError::WrongNamespace)
        );
    }

    #[test]
    fn answers_swap_the_addresses_and_are_not_answered() {
        let text = "<iq from='a@b/c' to='b' id='7' type='get'><q xmlns='u'/></iq>";
        let request = read(text).expect("a request");
        assert_eq!(request.child, Some(ChildName { name: "q".into(), ns: "u".into() }));
        let result = request.result(Bytes::new()).expect("a request has a result");
        assert_eq!(result.write(), "<iq from='b' to='a@b/c' id='7' type='result'/>");
        let error = StanzaError::from(StanzaCondition::Conflict).with_type(ErrorType::Wait);
        let error = request.error(error).expect("a request can fail");
        assert!(error.write().starts_with(
            b"<iq from='b' to='a@b/c' id='7' type='error'><error type='wait' code='409'><conflict "
        ));
        assert_eq!(error.error(StanzaCondition::BadRequest.into()), None);
        assert_eq!(result.error(StanzaCondition::BadRequest.into()), None);
        assert_eq!(result.result(Bytes::new()), None);
    }

    #[test]
    fn invalid_requests_are_answered_with_their_id() {
        let to = Jid::parse("a@b/c").expect("an address");
        let Err(ReadError::Bad(fault)) = read("<iq type='get' id='&lt;1'/>") else { panic!() };
        let answer = fault.answer(&to).expect("a request is answered");
        assert!(answer.starts_with(
            b"<iq to='a@b/c' id='&lt;1' type='error'><error type='modify' code='400'>"
        ));
        let Err(ReadError::Bad(fault)) = read("<iq type='error' to='@'/>") else { panic!() };
        assert_eq!(fault.answer(&to), None);
    }
}
