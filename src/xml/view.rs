//! Looks at the elements of validated XML in place. That takes a fraction of the time of a tree, and no
//! allocation for a usual stanza.
//!
//! A view knows no prefixes and no CDATA sections. XML that has them is first rewritten without, by way of
//! a tree, so callers see no difference.

use std::borrow::Cow;

use smallvec::SmallVec;

use crate::element::{Element, NotAnElement, Purpose};
use crate::escape::{attribute_value, escape_text, unescape, write_attribute};
use crate::tag::EndOfTag;

/// What rules ask of an element. With it, a rule is written once for trees and views.
pub trait Inspect {
    /// The local name.
    fn name(&self) -> &str;

    /// The namespace. In a view, characters of markup may be escaped or replaced.
    fn ns(&self) -> &str;

    /// The value of an attribute without a prefix.
    fn attribute(&self, name: &str) -> Option<Cow<'_, str>>;

    /// The child elements.
    fn elements(&self) -> impl Iterator<Item = impl Inspect>;

    /// The text directly in the element, without that of its child elements.
    fn own_text(&self) -> Cow<'_, str>;

    /// Whether [`Self::own_text`] is not empty.
    fn has_text(&self) -> bool {
        !self.own_text().is_empty()
    }

    /// Whether this is the element `name` of `ns`.
    fn is(&self, name: &str, ns: &str) -> bool {
        self.name() == name && self.ns() == ns
    }
}

/// An element within the bytes of a stanza.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    name: &'a str,
    ns: &'a str,
    /// The default namespace around the whole XML. As in a tree, `xmlns=''` returns to it.
    outer_ns: &'a str,
    /// The start tag behind the name.
    attributes: &'a [u8],
    content: &'a [u8],
}

type Views<'a> = SmallVec<[View<'a>; 8]>;

/// Reads the elements of one level.
struct Scanner<'a> {
    rest: &'a [u8],
    default_ns: &'a str,
    outer_ns: &'a str,
    /// Whether the XML so far needs a rewrite.
    is_unusual: bool,
}

/// Calls `look` with the elements of a payload, around which `default_ns` applies.
///
/// # Errors
/// [`NotAnElement`]; never for XML that the framer has accepted.
pub fn inspect_all<T>(
    payload: &[u8],
    default_ns: &str,
    look: impl FnOnce(&[View<'_>]) -> T,
) -> Result<T, NotAnElement> {
    let (views, is_plain) = Scanner::new(payload, default_ns).all();
    if is_plain {
        return Ok(look(&views));
    }
    let plain = rewritten(payload, default_ns)?;
    Ok(look(&Scanner::new(&plain, default_ns).all().0))
}

/// Calls `look` with the one element that `xml` consists of, and with its children.
///
/// # Errors
/// As [`inspect_all`].
pub fn inspect<T>(
    xml: &[u8],
    default_ns: &str,
    look: impl FnOnce(View<'_>, &[View<'_>]) -> T,
) -> Result<T, NotAnElement> {
    if let Some((element, children, true)) = Scanner::new(xml, default_ns).whole() {
        return Ok(look(element, &children));
    }
    let plain = rewritten(xml, default_ns)?;
    let (element, children, _) = Scanner::new(&plain, default_ns).whole().ok_or(NotAnElement)?;
    Ok(look(element, &children))
}

fn rewritten(xml: &[u8], default_ns: &str) -> Result<Vec<u8>, NotAnElement> {
    let mut plain = Vec::new();
    for element in Element::parse_for(Purpose::Reading, xml, default_ns)? {
        write_plain(&element, default_ns, &mut plain);
    }
    Ok(plain)
}

/// Writes only what a view shows. [`Element::write`] repeats an escaped namespace for each use of a
/// prefix, which can make a stanza a hundred times as large.
fn write_plain(element: &Element, outer_ns: &str, out: &mut Vec<u8>) {
    out.push(b'<');
    out.extend_from_slice(element.name.as_bytes());
    if element.ns != outer_ns {
        let harmless = |byte: u8| if matches!(byte, b'\'' | b'<' | b'&') { b' ' } else { byte };
        out.extend_from_slice(b" xmlns='");
        out.extend(element.ns.bytes().map(harmless));
        out.push(b'\'');
    }
    for (name, value) in element.attributes() {
        write_attribute(name, value, out);
    }
    out.push(b'>');
    escape_text(&element.own_text(), out);
    for child in element.elements() {
        write_plain(child, &element.ns, out);
    }
    out.extend_from_slice(b"</");
    out.extend_from_slice(element.name.as_bytes());
    out.push(b'>');
}

impl<'a> Scanner<'a> {
    fn new(rest: &'a [u8], default_ns: &'a str) -> Self {
        Self { rest, default_ns, outer_ns: default_ns, is_unusual: false }
    }

    /// The remaining elements, and whether they can be believed.
    fn all(mut self) -> (Views<'a>, bool) {
        let views = self.by_ref().collect();
        (views, !self.is_unusual)
    }

    /// As [`Self::all`] for the children of the only element, whose content is thus read once.
    fn whole(mut self) -> Option<(View<'a>, Views<'a>, bool)> {
        let tag = self.tag()?;
        let mut element = self.opened(tag)?;
        if !tag.ends_with(b"/>") {
            element.content = self.rest.get(..memchr::memrchr(b'<', self.rest)?)?;
        }
        let (children, is_plain) = element.children().all();
        Some((element, children, is_plain && !self.is_unusual))
    }

    /// Skips text, and reads the next tag.
    fn tag(&mut self) -> Option<&'a [u8]> {
        let rest = self.rest.get(memchr::memchr(b'<', self.rest)?..)?;
        let parts = EndOfTag::default().find(rest).and_then(|end| rest.split_at_checked(end));
        let Some((tag, rest)) = parts else {
            self.is_unusual = true;
            return None;
        };
        self.rest = rest;
        if !tag.starts_with(b"</") {
            // a numeric reference can stand for a letter of a namespace
            let is_numeric = |at: usize| tag.get(at + 1) == Some(&b'#');
            self.is_unusual |= name_of(tag).iter().any(|byte| matches!(byte, b':' | b'!'))
                || memchr::memchr_iter(b'&', tag).any(is_numeric);
        }
        Some(tag)
    }

    /// The element that a start tag begins, without content.
    fn opened(&self, tag: &'a [u8]) -> Option<View<'a>> {
        let name = name_of(tag);
        let attributes = tag.get(1 + name.len()..)?;
        let ns = raw_attribute(attributes, "xmlns").unwrap_or(self.default_ns);
        let outer_ns = self.outer_ns;
        let ns = if ns.is_empty() { outer_ns } else { ns };
        Some(View { name: str::from_utf8(name).ok()?, ns, outer_ns, attributes, content: &[] })
    }

    /// Reads the rest of the element that `tag` begins.
    fn element(&mut self, tag: &'a [u8]) -> Option<View<'a>> {
        let mut element = self.opened(tag).filter(|_| !tag.starts_with(b"</"))?;
        let inside = self.rest;
        let mut depth = usize::from(!tag.ends_with(b"/>"));
        while depth > 0 {
            let tag = self.tag()?;
            if tag.starts_with(b"</") {
                depth -= 1;
                element.content = inside.get(..inside.len() - self.rest.len() - tag.len())?;
            } else if !tag.ends_with(b"/>") {
                depth += 1;
            }
        }
        Some(element)
    }
}

impl<'a> Iterator for Scanner<'a> {
    type Item = View<'a>;

    fn next(&mut self) -> Option<View<'a>> {
        let tag = self.tag()?;
        let element = self.element(tag);
        self.is_unusual |= element.is_none();
        element
    }
}

/// The name in a start tag.
fn name_of(tag: &[u8]) -> &[u8] {
    let mut parts =
        tag.get(1..).unwrap_or_default().split(|byte| matches!(byte, 0..=b' ' | b'/' | b'>'));
    parts.next().unwrap_or_default()
}

/// The value of an attribute as it is written.
fn raw_attribute<'a>(mut attributes: &'a [u8], wanted: &str) -> Option<&'a str> {
    loop {
        let opening = attributes.iter().position(|byte| matches!(byte, b'\'' | b'"'))?;
        let (name, [quote, rest @ ..]) = attributes.split_at(opening) else { return None };
        let (value, rest) = rest.split_at(memchr::memchr(*quote, rest)?);
        if name.trim_ascii().strip_suffix(b"=")?.trim_ascii_end() == wanted.as_bytes() {
            return str::from_utf8(value).ok();
        }
        attributes = rest.get(1..)?;
    }
}

impl<'a> View<'a> {
    fn children(&self) -> Scanner<'a> {
        Scanner { outer_ns: self.outer_ns, ..Scanner::new(self.content, self.ns) }
    }

    /// The pieces of text between the child elements, as they are written.
    fn texts(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut scanner = Some(self.children());
        std::iter::from_fn(move || {
            let rest = scanner.as_ref()?.rest;
            let tag = memchr::memchr(b'<', rest);
            if tag.is_none() || scanner.as_mut()?.next().is_none() {
                scanner = None;
            }
            rest.get(..tag.unwrap_or(rest.len()))
        })
    }
}

impl Inspect for View<'_> {
    #[inline]
    fn name(&self) -> &str {
        self.name
    }

    #[inline]
    fn ns(&self) -> &str {
        self.ns
    }

    fn attribute(&self, name: &str) -> Option<Cow<'_, str>> {
        raw_attribute(self.attributes, name).filter(|_| name != "xmlns").map(attribute_value)
    }

    fn elements(&self) -> impl Iterator<Item = impl Inspect> {
        self.children()
    }

    fn own_text(&self) -> Cow<'_, str> {
        let mut texts = self.texts().map(|text| unescape(str::from_utf8(text).unwrap_or_default()));
        let first = texts.next().unwrap_or_default();
        texts.fold(first, |all, text| all + text)
    }

    fn has_text(&self) -> bool {
        self.texts().any(|text| !text.is_empty())
    }
}

impl Inspect for Element {
    #[inline]
    fn name(&self) -> &str {
        &self.name
    }

    #[inline]
    fn ns(&self) -> &str {
        &self.ns
    }

    fn attribute(&self, name: &str) -> Option<Cow<'_, str>> {
        Self::attribute(self, name).map(Cow::Borrowed)
    }

    fn elements(&self) -> impl Iterator<Item = impl Inspect> {
        Self::elements(self)
    }

    fn own_text(&self) -> Cow<'_, str> {
        Self::own_text(self).into()
    }
}

impl<T: Inspect> Inspect for &T {
    fn name(&self) -> &str {
        T::name(self)
    }

    fn ns(&self) -> &str {
        T::ns(self)
    }

    fn attribute(&self, name: &str) -> Option<Cow<'_, str>> {
        T::attribute(self, name)
    }

    fn elements(&self) -> impl Iterator<Item = impl Inspect> {
        T::elements(self)
    }

    fn own_text(&self) -> Cow<'_, str> {
        T::own_text(self)
    }

    fn has_text(&self) -> bool {
        T::has_text(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pieces of content, among them each way to write the same thing differently.
    const PIECES: [&str; 16] = [
        "",
        "text &amp; &#228; > ' \" xmlns='x'",
        "<a/>",
        "<a id='1'></a >",
        "<b xmlns='one' id = \"it's > /\" />",
        "<b\nid='xmlns=\"no\"'\txmlns\n=\n'two'>é</b>",
        "<b xmlns=''>x<c/>y</b>",
        "<b xmlns='&#111;ne' id='&lt;&#10;\t'/>",
        "<p:b xmlns:p='one' p:id='2' id='3'><c/></p:b>",
        "<b xmlns:p='one' xmlnsid='4'><p:c/></b>",
        "<b xid='5' xml:lang='en' id='/'>/></b>",
        "<![CDATA[<a id='no'/>&amp;]]>",
        "<![CDATA[']]>",
        "<![CDATA[]]>",
        "<ü><ü><ü/></ü></ü>",
        " \n",
    ];

    fn facts(element: &impl Inspect) -> String {
        let (name, ns, id) = (element.name(), element.ns(), element.attribute("id"));
        let xmlns = element.attribute("xmlns");
        format!("{name} {ns} {id:?} {xmlns:?} {:?} {}", element.own_text(), element.has_text())
    }

    fn described(elements: &[impl Inspect]) -> Vec<String> {
        let mut all = Vec::new();
        for element in elements {
            all.push(facts(element));
            for child in element.elements() {
                all.push(format!("- {}", facts(&child)));
                all.extend(child.elements().map(|inner| format!("- - {}", facts(&inner))));
            }
        }
        all
    }

    #[test]
    fn view_shows_what_the_tree_has() {
        for first in PIECES {
            for second in PIECES {
                let content = format!("{first}<n xmlns='n'>{second}{first}</n>{second}");
                let tree = Element::parse_all(content.as_bytes(), "outer").expect("a tree");
                let seen = inspect_all(content.as_bytes(), "outer", |views| described(views));
                assert_eq!(seen, Ok(described(&tree)), "{content}");
                for whole in [format!("<m id='7'>{first}{second}</m>"), "<m xmlns='m'/>".into()] {
                    let tree = Element::parse(whole.as_bytes(), "outer").expect("a tree");
                    let children = described(&Vec::from_iter(tree.elements()));
                    let seen = inspect(whole.as_bytes(), "outer", |element, children| {
                        (facts(&element), described(children))
                    });
                    assert_eq!(seen, Ok((facts(&tree), children)), "{whole}");
                }
            }
        }
    }

    #[test]
    fn view_of_a_usual_message_needs_no_tree() {
        let payload = b"<body>a: &#10; b</body><x xmlns='urn:x' url='a&amp;b' xml:lang='en'/>";
        assert!(Scanner::new(payload, "outer").all().1);
    }

    #[test]
    fn rewrite_has_one_unescaped_namespace_for_each_element() {
        let ns = "'".repeat(100);
        let xml = format!("<a xmlns:p=\"{ns}\">{}</a>", "<p:b p:c=''/>".repeat(10));
        let plain = rewritten(xml.as_bytes(), "outer").expect("a tree");
        assert!(plain.len() < 10 * (ns.len() + 20), "{}", plain.len());
        assert_eq!(inspect(xml.as_bytes(), "outer", |_, children| children.len()), Ok(10));
    }

    #[test]
    fn view_refuses_xml_that_is_cut() {
        for xml in ["<a>", "<a", "</a>", "<a><b></a>", "<a x='>"] {
            assert_eq!(inspect_all(xml.as_bytes(), "", |_| ()), Err(NotAnElement), "{xml}");
        }
    }
}
