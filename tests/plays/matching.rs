//! Compares received stanzas with those that a scenario expects.
//!
//! `*` stands for any value or text, `?` for a value that may also be missing, and `{name}` for a
//! value that is the same wherever the name is written. Child elements may be in any order. `...`
//! allows further ones.

use std::collections::BTreeMap;

use super::tree::{Name, Tree};

/// The values that the names of a scenario stand for so far.
pub type Bindings = BTreeMap<String, String>;

/// Allows further child elements.
const MORE: &str = "...";

/// How two trees are compared.
#[derive(Clone, Copy)]
struct Rule<'a> {
    /// The full JID of the session that has received the stanza; `None` for elements inside it.
    me: Option<&'a str>,
    /// Whether there may be attributes, texts and children that are not expected.
    is_open: bool,
    /// Whether a message may have one `stanza-id` where none is expected.
    skips_id: bool,
}

/// Compares a received stanza with the expected one, and records the values of names. `me` is the
/// full JID of the client: a stanza without `from` is from its own account, and one without `to` is
/// for it (RFC 6120 §8.1).
pub fn compare(
    expected: &Tree,
    received: &Tree,
    me: &str,
    known: &mut Bindings,
) -> Result<(), String> {
    check(expected, received, Rule { me: Some(me), is_open: false, skips_id: false }, known)
}

/// As [`compare`], but a message may have the id of an archive where none is expected.
pub fn compare_skipping_id(
    expected: &Tree,
    received: &Tree,
    me: &str,
    known: &mut Bindings,
) -> Result<(), String> {
    check(expected, received, Rule { me: Some(me), is_open: false, skips_id: true }, known)
}

/// As [`compare`], but the stanza may contain more than is expected.
pub fn includes(
    expected: &Tree,
    received: &Tree,
    me: &str,
    known: &mut Bindings,
) -> Result<(), String> {
    check(expected, received, Rule { me: Some(me), is_open: true, skips_id: false }, known)
}

fn check(
    expected: &Tree,
    received: &Tree,
    rule: Rule<'_>,
    known: &mut Bindings,
) -> Result<(), String> {
    let mut tried = known.clone();
    match_element(expected, received, rule, &mut tried)?;
    *known = tried;
    Ok(())
}

impl Rule<'_> {
    /// Whether the address may be missing, because its absence means the same.
    fn may_be_absent(self, (ns, name): &Name, value: &str) -> bool {
        let Some(me) = self.me else { return false };
        let own = me.split('/').next().unwrap_or_default();
        match (ns.as_str(), name.as_str()) {
            ("", "from") => value == own,
            ("", "to") => value == own || value == me,
            _ => false,
        }
    }
}

fn match_element(
    expected: &Tree,
    received: &Tree,
    rule: Rule<'_>,
    known: &mut Bindings,
) -> Result<(), String> {
    let name = &expected.name.1;
    if expected.name != received.name {
        let ((ns, name), (other_ns, other)) = (&expected.name, &received.name);
        return Err(format!("<{other} xmlns='{other_ns}'> is not <{name} xmlns='{ns}'>"));
    }
    for (key, wanted) in &expected.attributes {
        match received.attributes.get(key) {
            Some(value) => match_value(wanted, value, known)
                .map_err(|why| format!("{} of <{name}>: {why}", key.1))?,
            None if wanted == "?" => {}
            None if rule.is_open && rule.may_be_absent(key, wanted) => {}
            None => return Err(format!("<{name}> has no {}", key.1)),
        }
    }
    for (key, value) in received.attributes.iter().filter(|_| !rule.is_open) {
        let is_lang = key.0 == "http://www.w3.org/XML/1998/namespace" && key.1 == "lang";
        if !expected.attributes.contains_key(key) && !is_lang && !rule.may_be_absent(key, value) {
            return Err(format!("<{name}> has {}='{value}'", key.1));
        }
    }
    let text = expected.text.trim();
    let allows_more = rule.is_open || text.contains(MORE);
    let text =
        if allows_more { text.replace(MORE, "").trim().to_owned() } else { expected.text.clone() };
    if !allows_more || !text.is_empty() {
        match_value(&text, &received.text, known)
            .map_err(|why| format!("text of <{name}>: {why}"))?;
    }
    let inner = Rule { me: None, ..rule };
    let mut children = Vec::from_iter(&received.children);
    if rule.skips_id
        && name == "message"
        && !expected.children.iter().any(is_stanza_id)
        && let Some(at) = children.iter().position(|child| is_stanza_id(child))
    {
        children.remove(at);
    }
    match_children(&expected.children, &children, allows_more, inner, known)
        .map_err(|why| format!("in <{name}>: {why}"))
}

/// Whether this is the id that an archive gives to a message (XEP-0359).
fn is_stanza_id(element: &Tree) -> bool {
    element.name.0 == "urn:xmpp:sid:0" && element.name.1 == "stanza-id"
}

/// Finds a received element for each expected one.
fn match_children(
    expected: &[Tree],
    received: &[&Tree],
    allows_more: bool,
    rule: Rule<'_>,
    known: &mut Bindings,
) -> Result<(), String> {
    let Some((first, rest)) = expected.split_first() else {
        return match received.first() {
            Some(other) if !allows_more => Err(format!("nobody expects {other}")),
            _ => Ok(()),
        };
    };
    let mut reasons = Vec::new();
    for (at, candidate) in received.iter().enumerate() {
        let mut tried = known.clone();
        let mut left = received.to_vec();
        left.remove(at);
        let fits = match_element(first, candidate, rule, &mut tried)
            .and_then(|()| match_children(rest, &left, allows_more, rule, &mut tried));
        match fits {
            Ok(()) => {
                *known = tried;
                return Ok(());
            }
            Err(why) if candidate.name == first.name => reasons.push(why),
            Err(_) => {}
        }
    }
    match reasons.len() {
        0 => Err(format!("there is no {first}")),
        1 => Err(reasons.remove(0)),
        _ => Err(format!("no element matches {first}")),
    }
}

fn match_value(wanted: &str, value: &str, known: &mut Bindings) -> Result<(), String> {
    if wanted == "*" || wanted == "?" {
        return Ok(());
    }
    let wanted = match name_of(wanted) {
        Some(name) => match known.get(name) {
            Some(known) => known.clone(),
            None => {
                known.insert(name.to_owned(), value.to_owned());
                return Ok(());
            }
        },
        None => wanted.to_owned(),
    };
    if wanted == value { Ok(()) } else { Err(format!("'{value}' is not '{wanted}'")) }
}

/// The name in `{name}`.
fn name_of(wanted: &str) -> Option<&str> {
    let name = wanted.strip_prefix('{')?.strip_suffix('}')?;
    let is_word = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    is_word.then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: &str = "romeo@localhost/garden";

    fn parse_one(text: &str) -> Tree {
        Tree::parse_all(text).expect("XML").remove(0)
    }

    #[track_caller]
    fn assert_match(expected: &str, received: &str) -> Bindings {
        let mut known = Bindings::new();
        compare(&parse_one(expected), &parse_one(received), ME, &mut known).expect("a match");
        known
    }

    #[track_caller]
    fn assert_mismatch(expected: &str, received: &str, why: &str) {
        let found = compare(&parse_one(expected), &parse_one(received), ME, &mut Bindings::new());
        assert_eq!(found.expect_err("a mismatch"), why, "{expected} and {received}");
    }

    #[test]
    fn attributes_match_in_any_order_and_texts_exactly() {
        assert_match(
            "<message from='a' type='chat'/>",
            "<message type='chat' from='a' xml:lang='en'/>",
        );
        assert_mismatch("<message/>", "<message type='chat'/>", "<message> has type='chat'");
        assert_mismatch("<message type='chat'/>", "<message/>", "<message> has no type");
        assert_mismatch(
            "<presence id='1'/>",
            "<presence id='2'/>",
            "id of <presence>: '2' is not '1'",
        );
        assert_mismatch(
            "<message><body>x</body></message>",
            "<message><body>x </body></message>",
            "in <message>: text of <body>: 'x ' is not 'x'",
        );
        assert_mismatch(
            "<message><x xmlns='a'/></message>",
            "<message><x xmlns='b'/></message>",
            "in <message>: there is no <x xmlns='a'/>",
        );
        assert_mismatch(
            "<message xml:lang='de'/>",
            "<message xml:lang='en'/>",
            "lang of <message>: 'en' is not 'de'",
        );
    }

    #[test]
    fn star_matches_any_value_and_question_mark_also_none() {
        assert_match("<iq id='*'><x xmlns='a'>*</x></iq>", "<iq id='7'><x xmlns='a'>long</x></iq>");
        assert_mismatch("<iq id='*'/>", "<iq/>", "<iq> has no id");
        assert_match("<iq id='?'/>", "<iq/>");
        assert_match("<iq id='?'/>", "<iq id='3'/>");
    }

    #[test]
    fn name_binds_to_one_value() {
        let known = assert_match(
            "<iq id='{x}'><a>{x}</a><b>{y}</b></iq>",
            "<iq id='7'><a>7</a><b>8</b></iq>",
        );
        assert_eq!((known["x"].as_str(), known["y"].as_str()), ("7", "8"));
        assert_mismatch(
            "<iq id='{x}'><a>{x}</a></iq>",
            "<iq id='7'><a>8</a></iq>",
            "in <iq>: text of <a>: '8' is not '7'",
        );
        // the first element that matches does not decide the value, if later ones need another
        let known = assert_match(
            "<iq><a k='{x}'/><b>{x}</b>...</iq>",
            "<iq><a k='1'/><a k='2'/><b>2</b></iq>",
        );
        assert_eq!(known["x"], "2");
    }

    #[test]
    fn all_children_must_match_in_any_order() {
        assert_match("<iq><a/><b/></iq>", "<iq><b/><a/></iq>");
        assert_mismatch("<iq><a/></iq>", "<iq><a/><b/></iq>", "in <iq>: nobody expects <b/>");
        assert_mismatch("<iq><a/><a/></iq>", "<iq><a/></iq>", "in <iq>: there is no <a/>");
        assert_match("<iq><a/>...</iq>", "<iq><b/><a/></iq>");
        assert_mismatch("<iq><a/>...</iq>", "<iq><b/></iq>", "in <iq>: there is no <a/>");
        assert_mismatch("<iq/>", "<iq>text</iq>", "text of <iq>: 'text' is not ''");
    }

    #[test]
    fn missing_address_means_the_own_one() {
        assert_match("<iq/>", "<iq from='romeo@localhost' to='romeo@localhost/garden'/>");
        assert_match("<iq/>", "<iq to='romeo@localhost'/>");
        assert_mismatch("<iq/>", "<iq from='localhost'/>", "<iq> has from='localhost'");
        assert_mismatch(
            "<iq/>",
            "<iq from='romeo@localhost/x'/>",
            "<iq> has from='romeo@localhost/x'",
        );
        assert_mismatch("<iq/>", "<iq to='juliet@localhost'/>", "<iq> has to='juliet@localhost'");
        assert_mismatch(
            "<iq><m xmlns='a'/></iq>",
            "<iq><m xmlns='a' to='romeo@localhost'/></iq>",
            "in <iq>: <m> has to='romeo@localhost'",
        );
    }

    #[test]
    fn one_stanza_id_is_skipped_unless_the_line_names_one() {
        let message = |ids: &str| {
            let id = |id| format!("<stanza-id xmlns='urn:xmpp:sid:0' id='{id}'/>");
            parse_one(&format!("<message>{}</message>", String::from_iter(ids.chars().map(id))))
        };
        for (expected, received, fits) in [
            ("", "1", true),
            ("1", "1", true),
            ("", "12", false),
            ("1", "2", false),
            ("1", "", false),
        ] {
            let found = compare_skipping_id(
                &message(expected),
                &message(received),
                ME,
                &mut Bindings::new(),
            );
            assert_eq!(found.is_ok(), fits, "{expected:?} and {received:?}");
        }
        assert!(compare(&message(""), &message("1"), ME, &mut Bindings::new()).is_err());
    }

    #[test]
    fn open_comparison_ignores_unexpected_parts() {
        let received = parse_one("<iq type='result' id='1'><a k='1' l='2'><b/>x</a><c/></iq>");
        let mut known = Bindings::new();
        let mut open = |expected: &str| includes(&parse_one(expected), &received, ME, &mut known);
        assert_eq!(open("<iq id='1'><a l='{l}'/></iq>"), Ok(()));
        assert_eq!(open("<iq from='romeo@localhost'/>"), Ok(()));
        assert_eq!(open("<iq from='localhost'/>"), Err("<iq> has no from".into()));
        assert_eq!(open("<iq><a k='2'/></iq>"), Err("in <iq>: k of <a>: '1' is not '2'".into()));
        assert_eq!(open("<iq><a>y</a></iq>"), Err("in <iq>: text of <a>: 'x' is not 'y'".into()));
        assert_eq!(known["l"], "2");
    }
}
