//! Converts a vCard of XEP-0292 to one of XEP-0054. With `mod_vcard_legacy`, Prosody stores only
//! the former, and derives the latter for each request.

use jabiru_xml::element::Element;
use jabiru_xmpp::namespaces::{VCARD, VCARD4};

/// Properties with a single value, which has the same name in capitals in XEP-0054.
const SIMPLE: [&str; 9] =
    ["fn", "nickname", "title", "role", "categories", "note", "url", "bday", "tz"];

/// Properties with parts: the name of each part in XEP-0292 and in XEP-0054.
const COMPOUND: [(&str, &[(&str, &str)]); 5] = [
    (
        "n",
        &[
            ("surname", "FAMILY"),
            ("given", "GIVEN"),
            ("additional", "MIDDLE"),
            ("prefix", "PREFIX"),
            ("suffix", "SUFFIX"),
        ],
    ),
    (
        "adr",
        &[
            ("pobox", "POBOX"),
            ("ext", "EXTADD"),
            ("street", "STREET"),
            ("locality", "LOCALITY"),
            ("region", "REGION"),
            ("code", "PCODE"),
            ("country", "CTRY"),
        ],
    ),
    ("org", &[("text", "ORGNAME")]),
    ("email", &[("text", "USERID")]),
    ("tel", &[("uri", "NUMBER"), ("text", "NUMBER")]),
];

/// Properties that XEP-0054 lacks are not lost: the vCard of XEP-0292 is imported as well.
pub(super) fn legacy_vcard(vcard: &Element) -> Element {
    vcard.elements().filter_map(legacy_field).fold(Element::new("vCard", VCARD), Element::child)
}

fn legacy_field(property: &Element) -> Option<Element> {
    let field = Element::new(&property.name.to_ascii_uppercase(), VCARD);
    let value = || property.elements().find(|it| it.name != "parameters").map(Element::own_text);
    if SIMPLE.contains(&property.name.as_str()) {
        return Some(field.text(value()?));
    }
    if property.name == "impp" {
        return Some(Element::new("JABBERID", VCARD).text(value()?.strip_prefix("xmpp:")?));
    }
    let (_, parts) = COMPOUND.iter().find(|(name, _)| *name == property.name)?;
    let types = property.find("parameters", VCARD4).and_then(|all| all.find("type", VCARD4));
    let types =
        types.into_iter().flat_map(Element::elements).map(|it| it.own_text().to_uppercase());
    let types = types.filter(|it| ["HOME", "WORK", "CELL", "FAX", "VOICE"].contains(&it.as_str()));
    let parts = parts.iter().filter_map(|(name, legacy_name)| {
        let text = property.find(name, VCARD4)?.own_text();
        let number = text.strip_prefix("tel:").filter(|_| *name == "uri");
        Some(Element::new(legacy_name, VCARD).text(number.unwrap_or(&text)))
    });
    Some(types.map(|it| Element::new(&it, VCARD)).chain(parts).fold(field, Element::child))
}
