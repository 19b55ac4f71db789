//! Element tree for the XML that the server itself reads and writes: negotiation, requests to the
//! server, presence.
//!
//! The tree is parsed by quick-xml, which does not limit size or depth. The XML must therefore
//! first pass the validating stream parser (`framer`), which limits both. Forwarded XML is never
//! parsed into a tree.

use quick_xml::Reader;
use quick_xml::events::{BytesStart, Event};

use crate::attributes::Attributes;
use crate::bindings::{AttributePrefix, Bindings};
use crate::escape::{attribute_value, character_of_reference, escape_text, write_attribute};

/// An element with its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Element {
    /// The local name.
    pub name: String,
    /// The namespace.
    pub ns: String,
    /// Name and value of each attribute. A name includes its prefix, as in `a:x`. For each prefix
    /// used, the list also has the declaration, such as `xmlns:a`. The element therefore keeps its
    /// meaning when it is inserted into other XML.
    attributes: Attributes,
    children: Vec<Node>,
}

/// Content of an element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Node {
    /// Another element.
    Element(Element),
    /// Text with resolved references.
    Text(String),
}

/// The bytes are not a complete element.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not one whole element")]
pub struct NotAnElement;

/// What a tree is parsed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Any,
    /// See [`Element::parse_to_read`].
    Reading,
}

impl Element {
    /// An empty element.
    pub fn new(name: &str, ns: &str) -> Self {
        Self {
            name: name.into(),
            ns: ns.into(),
            attributes: Attributes::default(),
            children: Vec::new(),
        }
    }

    /// Parses an element. `default_ns` is the default namespace that applies around the element.
    ///
    /// # Errors
    /// [`NotAnElement`]. XML that the framer has accepted fails only if the element's name has a
    /// prefix that is not declared in `bytes`. An example is `stream:features`, whose prefix is
    /// declared in the stream header.
    pub fn parse(bytes: &[u8], default_ns: &str) -> Result<Self, NotAnElement> {
        Self::parse_all(bytes, default_ns)?.into_iter().next().ok_or(NotAnElement)
    }

    /// As [`Self::parse`], for XML that the framer has accepted and that is not written out again.
    /// Leaves out attributes with a prefix other than `xml`, and does not look for duplicates.
    #[doc(hidden)]
    pub fn parse_to_read(bytes: &[u8], default_ns: &str) -> Result<Self, NotAnElement> {
        Self::parse_for(Purpose::Reading, bytes, default_ns)?.into_iter().next().ok_or(NotAnElement)
    }

    /// Parses all elements of a payload, without the text between them.
    ///
    /// # Errors
    /// [`NotAnElement`].
    pub fn parse_all(bytes: &[u8], default_ns: &str) -> Result<Vec<Self>, NotAnElement> {
        Self::parse_for(Purpose::Any, bytes, default_ns)
    }

    pub(super) fn parse_for(
        purpose: Purpose,
        bytes: &[u8],
        default_ns: &str,
    ) -> Result<Vec<Self>, NotAnElement> {
        let mut reader = Reader::from_str(std::str::from_utf8(bytes).map_err(|_| NotAnElement)?);
        let mut bindings = Bindings::default();
        let mut outside = Self::new("", "");
        let mut open: Vec<Self> = Vec::new();
        loop {
            match reader.read_event().map_err(|_| NotAnElement)? {
                Event::Start(tag) if open.len() < usize::from(u16::MAX) => {
                    open.push(Self::of(&tag, &mut bindings, default_ns, purpose)?);
                }
                Event::Empty(tag) => {
                    let element = Self::of(&tag, &mut bindings, default_ns, purpose)?;
                    bindings.close();
                    open.last_mut().unwrap_or(&mut outside).children.push(Node::Element(element));
                }
                Event::End(_) => {
                    let element = open.pop().ok_or(NotAnElement)?;
                    bindings.close();
                    open.last_mut().unwrap_or(&mut outside).children.push(Node::Element(element));
                }
                Event::Text(text) => push_text(&mut open, &text),
                Event::CData(text) => push_text(&mut open, &text),
                Event::GeneralRef(name) => match character_of_reference(&name) {
                    Some(character) => push_text(&mut open, character.encode_utf8(&mut [0; 4])),
                    None => push_text(&mut open, &format!("&{};", &*name)),
                },
                Event::Eof if open.is_empty() => break,
                _ => return Err(NotAnElement),
            }
        }
        Ok(outside.into_elements().collect())
    }

    /// Adds an attribute.
    #[must_use]
    pub fn attr(mut self, name: &str, value: impl Into<String>) -> Self {
        self.attributes.push(name, &value.into());
        self
    }

    /// Adds a child element.
    #[must_use]
    pub fn child(mut self, child: Self) -> Self {
        self.children.push(Node::Element(child));
        self
    }

    /// Adds text.
    #[must_use]
    pub fn text(mut self, text: impl Into<String>) -> Self {
        self.children.push(Node::Text(text.into()));
        self
    }

    /// Whether this is the element `name` of `ns`.
    pub fn is(&self, name: &str, ns: &str) -> bool {
        self.name == name && self.ns == ns
    }

    /// The value of the attribute `name`. For a prefixed attribute, pass the full name, such as
    /// `xml:lang`.
    pub fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.iter().find(|(known, _)| *known == name).map(|(_, value)| value)
    }

    /// Name and value of each attribute.
    pub fn attributes(&self) -> impl Iterator<Item = (&str, &str)> {
        self.attributes.iter()
    }

    /// The child elements.
    pub fn elements(&self) -> impl Iterator<Item = &Self> {
        self.children.iter().filter_map(|node| match node {
            Node::Element(element) => Some(element),
            Node::Text(_) => None,
        })
    }

    /// The first child element with this name and namespace.
    pub fn find(&self, name: &str, ns: &str) -> Option<&Self> {
        self.elements().find(|element| element.is(name, ns))
    }

    /// The text directly in the element, without that of its child elements.
    pub fn own_text(&self) -> String {
        let texts = self.children.iter().filter_map(|node| match node {
            Node::Text(text) => Some(text.as_str()),
            Node::Element(_) => None,
        });
        texts.collect()
    }

    /// Serialises the element to `out`. `outer_ns` is the default namespace in effect where the
    /// element is written. The element gets an `xmlns` attribute only if its namespace differs from
    /// `outer_ns`.
    pub fn write(&self, outer_ns: &str, out: &mut Vec<u8>) {
        out.push(b'<');
        out.extend_from_slice(self.name.as_bytes());
        if self.ns != outer_ns {
            write_attribute("xmlns", self.ns.as_str(), out);
        }
        for (name, value) in self.attributes() {
            write_attribute(name, value, out);
        }
        if self.children.is_empty() {
            out.extend_from_slice(b"/>");
            return;
        }
        out.push(b'>');
        for child in &self.children {
            match child {
                Node::Element(element) => element.write(&self.ns, out),
                Node::Text(text) => escape_text(text, out),
            }
        }
        out.extend_from_slice(b"</");
        out.extend_from_slice(self.name.as_bytes());
        out.push(b'>');
    }

    /// Serialises the element. `outer_ns` is the default namespace in effect where the result will
    /// be inserted.
    pub fn to_bytes(&self, outer_ns: &str) -> bytes::Bytes {
        let mut out = Vec::new();
        self.write(outer_ns, &mut out);
        out.into()
    }

    /// Creates the element that a start tag begins, and opens it in `bindings`.
    fn of(
        tag: &BytesStart<'_>,
        bindings: &mut Bindings,
        default_ns: &str,
        purpose: Purpose,
    ) -> Result<Self, NotAnElement> {
        bindings.open();
        let mut attributes = None;
        let mut has_prefixes = false;
        for attribute in tag.attributes().with_checks(purpose == Purpose::Any) {
            let attribute = attribute.map_err(|_| NotAnElement)?;
            let name = attribute.key.as_ref();
            let declared = match split_prefix(name) {
                None if name == "xmlns" => "",
                Some(("xmlns", prefix)) => prefix,
                Some((prefix, _)) if purpose == Purpose::Reading && prefix != "xml" => continue,
                parts => {
                    has_prefixes |= parts.is_some_and(|(prefix, _)| prefix != "xml");
                    attributes
                        .get_or_insert_with(|| {
                            Attributes::with_capacity(tag.attributes_raw().len())
                        })
                        .push(name, &attribute_value(&attribute.value));
                    continue;
                }
            };
            if !bindings.declare(declared, &attribute.value) {
                return Err(NotAnElement);
            }
        }
        let mut attributes = attributes.unwrap_or_default();
        if has_prefixes {
            attributes = with_declarations(&attributes, bindings);
        }
        let whole = tag.name();
        let (prefix, name) = match split_prefix(whole.0) {
            Some((prefix, name)) => (Some(prefix), name),
            None => (None, whole.0),
        };
        let ns = bindings.of_element(prefix, default_ns).ok_or(NotAnElement)?;
        Ok(Self { name: name.to_owned(), ns, attributes, children: Vec::new() })
    }

    /// The child elements, taken out of this element without a copy.
    pub fn into_elements(self) -> impl Iterator<Item = Self> {
        self.children.into_iter().filter_map(|node| match node {
            Node::Element(element) => Some(element),
            Node::Text(_) => None,
        })
    }
}

/// Splits a name at its colon. Names are too short for the search of [`str::split_once`] to pay.
fn split_prefix(name: &str) -> Option<(&str, &str)> {
    let colon = name.bytes().position(|byte| byte == b':')?;
    Some((name.get(..colon)?, name.get(colon + 1..)?))
}

/// Inserts the declaration of each prefix before the first attribute that uses it. Leaves out the
/// attributes whose prefix is [`AttributePrefix::Unusable`].
fn with_declarations(attributes: &Attributes, bindings: &mut Bindings) -> Attributes {
    let mut all = Attributes::default();
    for (name, value) in attributes.iter() {
        if let Some((prefix, _)) = split_prefix(name).filter(|(prefix, _)| *prefix != "xml") {
            match bindings.of_attribute(prefix) {
                AttributePrefix::Undeclared(ns) => all.push_declaration(prefix, ns),
                AttributePrefix::Declared => {}
                AttributePrefix::Unusable => continue,
            }
        }
        all.push(name, value);
    }
    all
}

/// Adds text to the last of the `open` elements, which is the innermost one. Does nothing if no
/// element is open.
fn push_text(open: &mut [Element], text: &str) {
    let Some(element) = open.last_mut() else {
        return;
    };
    match element.children.last_mut() {
        Some(Node::Text(before)) => before.push_str(text),
        Some(Node::Element(_)) => element.children.push(Node::Text(text.to_owned())),
        // most texts are the only child, and `push` would reserve room for four
        None => element.children = vec![Node::Text(text.to_owned())],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bindings::{LONG_NS_BYTES_MAX, NS_CHARS_MAX, SHORT_NS_BYTES_MAX};

    #[test]
    fn element_is_parsed_and_written() {
        let text = "<a xmlns:p='v' k='&lt;&apos;'><p:b x='1'>t &amp; u<![CDATA[<]]></p:b><c/></a>";
        let element = Element::parse(text.as_bytes(), "u").expect("one element");
        assert!(element.is("a", "u"));
        assert_eq!(element.attribute("k"), Some("<'"));
        let b = element.find("b", "v").expect("b");
        assert_eq!((b.attribute("x"), b.own_text().as_str()), (Some("1"), "t & u<"));
        let written = element.to_bytes("u");
        assert_eq!(
            String::from_utf8_lossy(&written),
            "<a k='&lt;&apos;'><b xmlns='v' x='1'>t &amp; u&lt;</b><c/></a>"
        );
        let again = Element::parse(&written, "u").expect("one element");
        assert_eq!(again, element);
    }

    #[test]
    fn attributes_keep_the_declarations_of_their_prefixes() {
        for (text, expected) in [
            ("<x xmlns='u' xmlns:p='v' p:a='1'/>", "<x xmlns='u' xmlns:p='v' p:a='1'/>"),
            (
                "<x xmlns:p='v&amp;' xmlns:q='w' q:b='2'><y p:a='1' xml:lang='de' p:b='3'/></x>",
                "<x xmlns:q='w' q:b='2'><y xmlns:p='v&amp;' p:a='1' xml:lang='de' p:b='3'/></x>",
            ),
            // of an element that was cut out of another one
            ("<x p:a='1' b='2'/>", "<x b='2'/>"),
        ] {
            let element = Element::parse(text.as_bytes(), "c").expect("one element");
            let written = element.to_bytes("c");
            assert_eq!(String::from_utf8_lossy(&written), expected);
            assert_eq!(Element::parse(&written, "c"), Ok(element));
        }
    }

    #[test]
    fn tree_to_read_lacks_only_prefixed_attributes() {
        let text = b"<p:a xmlns:p='u' p:x='1' x='2' xml:lang='de'>t<b p:y=''/></p:a>";
        let expected = Element::new("a", "u").attr("x", "2").attr("xml:lang", "de").text("t");
        assert_eq!(Element::parse_to_read(text, "c"), Ok(expected.child(Element::new("b", "c"))));
        assert_eq!(Element::parse(b"<a x='' x=''/>", "c"), Err(NotAnElement));
    }

    #[test]
    fn as_many_declarations_are_read_as_the_framer_accepts() {
        let declarations: Vec<String> =
            (0..16).map(|number| format!(" xmlns:p{number}='u'")).collect();
        let tag = format!("<a{}>", declarations.concat());
        let text = [tag.repeat(64), "</a>".repeat(64)].concat();
        assert!(Element::parse(text.as_bytes(), "c").is_ok());
    }

    #[test]
    fn declaration_of_the_prefix_xml_may_have_references() {
        let text = b"<a xmlns:xml='http://www.w3.org/XML/1998/namespac&#101;'/>";
        assert_eq!(Element::parse(text, "c"), Ok(Element::new("a", "c")));
    }

    #[test]
    fn long_namespace_is_cut() {
        let long = "\u{e9}".repeat(100_000);
        let text = format!("<a xmlns='{long}' xmlns:p='{long}' p:c='1'><b/></a>");
        let element = Element::parse(text.as_bytes(), "c").expect("one element");
        assert_eq!(element.ns, "\u{e9}".repeat(NS_CHARS_MAX));
        assert!(element.elements().all(|child| child.ns == element.ns));
        assert_eq!(element.attribute("p:c"), None);
    }

    #[test]
    fn copies_of_a_long_namespace_are_limited() {
        let long = "u".repeat(NS_CHARS_MAX);
        let children = "<b p:c=''/>".repeat(8_000);
        let text = format!("<a xmlns='{long}' xmlns:p='{long}'>{children}<d xmlns='v'/></a>");
        let element = Element::parse(text.as_bytes(), "c").expect("one element");
        assert_eq!(element.elements().count(), 8_001);
        assert!(element.find("b", &long).is_some() && element.find("d", "v").is_some());
        let written = element.to_bytes("c").len();
        assert!(written < LONG_NS_BYTES_MAX + 8_000 * (SHORT_NS_BYTES_MAX + 20), "{written}");
    }

    #[test]
    fn declarations_end_with_their_element() {
        let text = "<a xmlns:p='u'><p:b xmlns:p='v' xmlns='w'><c/></p:b><p:d/><e/></a>";
        let element = Element::parse(text.as_bytes(), "c").expect("one element");
        assert_eq!(
            element.to_bytes("c"),
            "<a><b xmlns='v'><c xmlns='w'/></b><d xmlns='u'/><e/></a>"
        );
        assert_eq!(Element::parse(b"<a><b xmlns:p='u'/><p:c/></a>", "c"), Err(NotAnElement));
    }

    #[test]
    fn incomplete_elements_are_refused() {
        for text in ["", "<a>", "</a>", "<a></b>", "<p:a/>", "text"] {
            assert_eq!(Element::parse(text.as_bytes(), "u"), Err(NotAnElement), "{text}");
        }
    }
}
