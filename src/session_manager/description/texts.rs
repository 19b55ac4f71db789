//! Extracts texts and links from a message: either what clients normally show, or all that a client might.

use std::borrow::Cow;
use std::ops::Range;

use jabiru_xml::element::Element;
use jabiru_xml::escape::unescape;
use jabiru_xml::tag::EndOfTag;
use jabiru_xml::view::Inspect;
use jabiru_xmpp::namespaces::{CLIENT, DATA, MUC_USER};

use crate::description::Description;
use crate::description::part::{FALLBACK, Part, REPLY};

/// The content of XHTML-IM (XEP-0071).
const XHTML: &str = "http://www.w3.org/1999/xhtml";

/// The prefix of an Off-the-Record (OTR) message, whose body is cipher text.
const OTR: &str = "?OTR";

/// Attributes whose value is a URL that a client links to or loads.
const LINK_ATTRIBUTES: [&str; 2] = ["href", "src"];

/// The attributes besides `LINK_ATTRIBUTES` whose values clients show or open.
const TEXT_ATTRIBUTES: [&str; 8] =
    ["reason", "alt", "title", "label", "desc", "url", "uri", "target"];

/// Attributes whose values can look like links, but are only namespaces or other identifiers.
const NAME_ATTRIBUTES: [&str; 6] = ["node", "namespace", "ns", "var", "type", "for"];

/// The bodies that a person reads, one for each language. In a reply, the quote for clients that lack
/// XEP-0461 is left out. The result is empty if the bodies are only a fallback or a cipher text.
pub fn shown_bodies<E: Inspect>(children: &[E]) -> impl Iterator<Item = Cow<'_, str>> {
    let is_shown = !Description::of_children(children).has_fallback_body();
    bodies(if is_shown { children } else { &[] }).take_while(|text| !text.starts_with(OTR))
}

/// Like [`shown_bodies`], but also returns fallback bodies and cipher texts.
pub fn bodies<E: Inspect>(children: &[E]) -> impl Iterator<Item = Cow<'_, str>> {
    // a message can have thousands of bodies, so the quote is looked up only once
    let quote = quote_of_reply(children);
    let bodies = children.iter().filter(|child| child.is("body", CLIENT));
    bodies.map(move |body| without_quote(body.own_text(), quote.as_ref()))
}

fn without_quote<'a>(text: Cow<'a, str>, quote: Option<&Range<usize>>) -> Cow<'a, str> {
    let Some(quote) = quote else { return text };
    let own = text.chars().enumerate().filter(|(at, _)| !quote.contains(at));
    own.map(|(_, character)| character).collect()
}

/// A reply can quote the original message in its body. Returns the range of that quote, in characters.
/// Callers leave the quote out, because the original might have been deleted since.
fn quote_of_reply(children: &[impl Inspect]) -> Option<Range<usize>> {
    let fallback = children.iter().find(|child| {
        child.is("fallback", FALLBACK) && child.attribute("for").as_deref() == Some(REPLY)
    })?;
    let range = fallback.elements().find(|child| child.is("body", FALLBACK))?;
    let number = |name| range.attribute(name)?.parse().ok();
    Some(number("start")?..number("end")?)
}

/// Returns, in order, all texts and links in a message's `children` that any client might show.
pub fn all_texts(children: &[Element]) -> Vec<String> {
    let mut all = Vec::new();
    for child in children {
        collect_texts(child, Part::of(child), false, &mut all);
    }
    all.retain(|text| !is_blank(text));
    all
}

/// Returns a message's first body that is not blank, or else the first other text that a client might show.
pub fn main_text(children: &[Element]) -> Option<String> {
    let bodies = children.iter().filter(|child| child.is("body", CLIENT));
    bodies
        .map(without_tags)
        .find(|body| !is_blank(body))
        .or_else(|| all_texts(children).into_iter().next())
}

/// Whether a client may show or open a link in this child of a stanza.
pub fn has_link(child: &Element) -> bool {
    let part = Part::of(child);
    let mut text = String::new();
    let mut pending = vec![child];
    while let Some(element) = pending.pop() {
        if element.is("field", DATA) && element.attribute("var") == Some("FORM_TYPE") {
            continue;
        }
        if Part::of(element) == Part::File
            || LINK_ATTRIBUTES.iter().any(|name| element.attribute(name).is_some())
            || shown_attributes(element, part).any(is_link_in)
        {
            return true;
        }
        // the texts are joined, because markup may divide a link
        text.push_str(&element.own_text());
        let first_child = pending.len();
        pending.extend(element.elements());
        pending.split_at_mut(first_child).1.reverse();
    }
    is_link_in(&text)
}

fn is_link_in(text: &str) -> bool {
    let text = text.to_lowercase();
    ["://", "www.", "xmpp:"].iter().any(|prefix| text.contains(prefix))
}

/// Whether clients show or open the value of an attribute with this name.
pub fn is_text_attribute(name: &str) -> bool {
    LINK_ATTRIBUTES.contains(&name) || TEXT_ATTRIBUTES.contains(&name)
}

/// Returns the attribute values of `element` that a client might show. `element` is or is within a child of a
/// message, and `part` is the kind of that child. In a file or in unknown content, almost any attribute can
/// have a link, so values that look like URLs count too.
fn shown_attributes(element: &Element, part: Part) -> impl Iterator<Item = &str> {
    let is_shown = move |(name, value): &(&str, &str)| {
        is_text_attribute(name)
            || matches!(part, Part::Unknown | Part::File)
                && value.contains("://")
                && !NAME_ATTRIBUTES.contains(name)
    };
    element.attributes().filter(is_shown).map(|(_, value)| value)
}

/// Whether the content of an element is meant for programs and not shown: a thread id or a room's password.
pub fn is_opaque(element: &Element) -> bool {
    (element.is("thread", CLIENT) || element.is("password", MUC_USER))
        && element.elements().next().is_none()
}

/// Whether a text has only white space.
pub fn is_blank(text: &str) -> bool {
    text.trim_ascii().is_empty()
}

/// Whether a client might show all character data in an element, including that of its children. Clients in
/// browsers often find such an element by its name alone, at any depth.
fn is_shown_whole(element: &Element) -> bool {
    element.ns == XHTML || matches!(element.name.as_str(), "body" | "subject" | "reason")
}

/// Adds the texts of `element` to `all`. `is_collected` means that its character data was already added with
/// that of an ancestor.
fn collect_texts(element: &Element, part: Part, is_collected: bool, all: &mut Vec<String>) {
    if is_opaque(element) {
        return;
    }
    // markup must not split a word
    let is_whole = is_shown_whole(element);
    if !is_collected {
        all.push(if is_whole { without_tags(element) } else { element.own_text() });
    }
    all.extend(shown_attributes(element, part).map(str::to_owned));
    for child in element.elements() {
        collect_texts(child, part, is_collected || is_whole, all);
    }
}

fn without_tags(element: &Element) -> String {
    if element.elements().next().is_none() {
        return element.own_text();
    }
    let xml = element.to_bytes(&element.ns);
    let mut rest = &xml[..];
    let mut text = Vec::new();
    while let Some(after_tag) = EndOfTag::default().find(rest).and_then(|end| rest.get(end..)) {
        let Some(length) = memchr::memchr(b'<', after_tag) else { break };
        let (data, next) = after_tag.split_at(length);
        text.extend_from_slice(data);
        rest = next;
    }
    unescape(&String::from_utf8_lossy(&text)).into_owned()
}
