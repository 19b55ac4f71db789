//! Finds links and files in what a stranger sends. Pure functions.

use jabiru_xml::element::Element;
use jabiru_xmpp::namespaces::DATA;

use crate::abuse::AbuseRefusal;
use crate::abuse::config::Config;

/// Names and namespaces of elements that point to a file: XEP-0066, XEP-0385, XEP-0447.
const FILES: [(&str, &str); 3] = [
    ("x", "jabber:x:oob"),
    ("reference", "urn:xmpp:reference:0"),
    ("file-sharing", "urn:xmpp:sfs:0"),
];

/// Attributes that make an element a link or load something, as in XHTML-IM (XEP-0071).
const LINK_ATTRIBUTES: [&str; 2] = ["href", "src"];

/// Attributes whose text clients show or open, such as the reason of an invitation (XEP-0249).
/// Others often hold namespaces, which look like links.
const SHOWN_ATTRIBUTES: [&str; 7] = ["reason", "title", "alt", "label", "url", "uri", "target"];

/// Checks the children of a stranger's stanza against `links` and `files`.
pub(super) fn check(rules: &Config, elements: &[Element]) -> Result<(), AbuseRefusal> {
    if !rules.files && elements.iter().any(is_file) {
        return Err(AbuseRefusal::Files);
    }
    if !rules.links && elements.iter().any(has_link) {
        return Err(AbuseRefusal::Links);
    }
    Ok(())
}

fn is_file(element: &Element) -> bool {
    FILES.iter().any(|(name, ns)| element.is(name, ns))
}

fn has_link(element: &Element) -> bool {
    let (mut text, mut pending) = (String::new(), vec![element]);
    while let Some(element) = pending.pop() {
        if element.is("field", DATA) && element.attribute("var") == Some("FORM_TYPE") {
            continue;
        }
        let mut shown = SHOWN_ATTRIBUTES.iter().filter_map(|name| element.attribute(name));
        let is_link = LINK_ATTRIBUTES.iter().any(|name| element.attribute(name).is_some());
        if is_file(element) || is_link || shown.any(is_link_in) {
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

#[cfg(test)]
mod tests {
    use jabiru_xmpp::namespaces::CLIENT;

    use super::*;

    #[test]
    fn links_are_found_wherever_clients_show_them() {
        let rules = Config { links: false, ..Config::default() };
        for (payload, has_link) in [
            ("<status>www.spam.example</status>", true),
            ("<nick xmlns='n'>https://spam.example</nick>", true),
            ("<x xmlns='jabber:x:conference' jid='a@b' reason='see www.spam.example'/>", true),
            ("<x xmlns='u'><invite><reason>xmpp:a@b?join</reason></invite></x>", true),
            ("<html xmlns='h'><body><a href='//spam.example'>hi</a></body></html>", true),
            ("<html xmlns='h'><body><b>https:/</b><i>/spam.example</i></body></html>", true),
            ("<x xmlns='jabber:x:oob'/>", true),
            ("<body>hi</body><c xmlns='http://caps' node='https://client.example'/>", false),
            ("<encryption xmlns='urn:xmpp:eme:0' namespace='urn:xmpp:omemo:2'/>", false),
        ] {
            let elements = Element::parse_all(payload.as_bytes(), CLIENT).expect("XML");
            assert_eq!(check(&rules, &elements).is_err(), has_link, "{payload}");
        }
    }
}
