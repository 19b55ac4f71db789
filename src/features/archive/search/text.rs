//! Finds the text of an archived message that a search looks at: its bodies, without what is only a
//! fallback for clients that lack an extension.

use std::borrow::Cow;

use jabiru_router::archive::content::{amends_earlier_message, texts_without_quote};
use jabiru_xml::view::{Inspect, View};
use jabiru_xmpp::namespaces::OLD_OPENPGP;

/// The children that make the body a notice about encryption: XEP-0380, OMEMO and XEP-0373.
const ENCRYPTING: [&str; 3] = ["encryption", "encrypted", "openpgp"];

/// Begins each message of Off-the-Record, which has its cipher text in the body.
const OTR: &str = "?OTR";

/// The bodies among a message's children, in all its languages. `None` if they are only a fallback.
pub(super) fn shown_text<'a>(children: &'a [View<'_>]) -> Option<Cow<'a, str>> {
    let replaces_body = |child: &View<'_>| {
        ENCRYPTING.contains(&child.name())
            || child.is("x", OLD_OPENPGP)
            || amends_earlier_message(child)
    };
    if children.iter().any(replaces_body) {
        return None;
    }
    let texts = texts_without_quote(children);
    texts.reduce(|all, text| all + " " + text).filter(|text| !text.starts_with(OTR))
}
