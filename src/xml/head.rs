//! Name, attributes and first child of a first-level element (a child of the stream's root, such as
//! a stanza). They are stored as positions in the element's bytes, so that no tree has to be built.

use std::borrow::Cow;
use std::ops::Range;
use std::str::FromStr;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::escape::attribute_value;

/// Start and end of a part of an element, as positions in the element's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Span {
    start: u32,
    end: u32,
}

impl Span {
    /// Creates a span from a range of byte positions. They are stored in 32 bits, which is enough
    /// because elements are limited to far less than 4 GiB.
    pub fn new(range: Range<usize>) -> Self {
        let small = |at: usize| u32::try_from(at).unwrap_or(u32::MAX);
        Self { start: small(range.start), end: small(range.end) }
    }

    /// The positions as a range of `usize`.
    #[inline]
    pub fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }

    /// This part of `bytes` as text; the framer has checked that it is UTF-8.
    #[inline]
    pub fn of(self, bytes: &[u8]) -> &str {
        std::str::from_utf8(self.bytes(bytes)).unwrap_or_default()
    }

    /// This part of `bytes` without conversion to text, for comparisons.
    #[inline]
    pub fn bytes(self, bytes: &[u8]) -> &[u8] {
        bytes.get(self.range()).unwrap_or_default()
    }
}

/// Namespace of an element's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ns {
    /// The stream's default namespace, because the element declares none.
    Inherited,
    /// The namespace is declared within the first-level element. The span locates the declaration's
    /// value, which is still XML-escaped.
    Declared(Span),
    /// The stream namespace, `http://etherx.jabber.org/streams`. The element has a prefix, usually
    /// `stream`, that the stream header declares for this namespace.
    Stream,
    /// The dialback namespace, `jabber:server:dialback`. The element has a prefix, usually `db`,
    /// that the stream header declares for this namespace.
    Dialback,
    /// The namespace of the prefix `xml`, which needs no declaration.
    Xml,
}

/// An attribute as written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attribute {
    /// Full name, with its prefix.
    pub name: Span,
    /// Value without quotes; references are not resolved.
    pub value: Span,
}

/// Name, attributes, content and first child of a first-level element, as positions in its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// The local name.
    pub name: Span,
    /// Whether the name has a prefix.
    pub is_prefixed: bool,
    /// The namespace.
    pub ns: Ns,
    /// Attributes and namespace declarations, in order.
    pub attributes: SmallVec<[Attribute; 6]>,
    /// Everything between the tags.
    pub content: Span,
    /// Local name and namespace of the first child element.
    pub child: Option<(Span, Ns)>,
    /// Number of child elements.
    pub children: u32,
    /// Whether there is text other than white space directly in the element.
    pub has_text: bool,
}

/// A complete first-level element, such as a stanza.
///
/// The element is self-contained: it declares all prefixes that it uses. So its bytes have the same
/// meaning in any context with the same default namespace.
///
/// Stream and dialback elements, such as `stream:features`, are the only exception. The prefix in
/// their name may be declared in the stream header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Raw {
    /// The element from `<` to `>`.
    pub bytes: Bytes,
    /// Positions of the element's parts in `bytes`.
    pub head: Head,
}

/// The stream header: name, namespaces and attributes of the stream's root tag. References such as
/// `&amp;` are resolved in all values.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Header {
    /// Local name of the root; must be `stream`.
    pub name: String,
    /// The root's namespace.
    pub ns: String,
    /// The default namespace for stanzas.
    pub default_ns: String,
    /// The attribute `to`.
    pub to: Option<String>,
    /// The attribute `from`.
    pub from: Option<String>,
    /// The attribute `id`.
    pub id: Option<String>,
    /// The attribute `version`.
    pub version: Option<String>,
    /// The attribute `xml:lang`.
    pub lang: Option<String>,
}

impl Raw {
    /// The local name.
    #[inline]
    pub fn name(&self) -> &str {
        self.head.name.of(&self.bytes)
    }

    /// The namespace. `default` is the stream's default namespace.
    pub fn ns<'a>(&'a self, default: &'a str) -> Cow<'a, str> {
        self.resolve(self.head.ns, default)
    }

    /// Whether this is the element `name` of namespace `ns`. `default` is the stream's default
    /// namespace.
    pub fn is(&self, name: &str, ns: &str, default: &str) -> bool {
        self.name() == name && self.ns(default) == ns
    }

    /// Returns the unescaped value of the attribute `name`. If the attribute has a prefix, `name`
    /// must include it, as in `xml:lang`.
    pub fn attribute(&self, name: &str) -> Option<Cow<'_, str>> {
        let mut attributes = self.head.attributes.iter();
        let found =
            attributes.find(|attribute| attribute.name.bytes(&self.bytes) == name.as_bytes());
        found.map(|attribute| attribute_value(attribute.value.of(&self.bytes)))
    }

    /// Parses the attribute `name` as a number. Returns `None` if the attribute is missing, or is
    /// not a valid `N`.
    pub fn number<N: FromStr>(&self, name: &str) -> Option<N> {
        self.attribute(name)?.parse().ok()
    }

    /// Whether the attribute `name` has the value `true` or `1`.
    pub fn is_true(&self, name: &str) -> bool {
        matches!(self.attribute(name).as_deref(), Some("true" | "1"))
    }

    /// Full names and raw values of all attributes and declarations, in order.
    pub fn attributes(&self) -> impl Iterator<Item = (&str, &str)> {
        let attributes = self.head.attributes.iter();
        attributes
            .map(|attribute| (attribute.name.of(&self.bytes), attribute.value.of(&self.bytes)))
    }

    /// Everything between the tags; does not copy.
    pub fn content(&self) -> Bytes {
        self.bytes.slice(self.head.content.range())
    }

    /// Local name and namespace of the first child element. `default` is the stream's default
    /// namespace.
    pub fn child<'a>(&'a self, default: &'a str) -> Option<(&'a str, Cow<'a, str>)> {
        let (name, ns) = self.head.child?;
        Some((name.of(&self.bytes), self.resolve(ns, default)))
    }

    fn resolve<'a>(&'a self, ns: Ns, default: &'a str) -> Cow<'a, str> {
        match ns {
            Ns::Inherited => Cow::Borrowed(default),
            Ns::Declared(span) => attribute_value(span.of(&self.bytes)),
            Ns::Stream => Cow::Borrowed("http://etherx.jabber.org/streams"),
            Ns::Dialback => Cow::Borrowed("jabber:server:dialback"),
            Ns::Xml => Cow::Borrowed("http://www.w3.org/XML/1998/namespace"),
        }
    }
}
