//! Hashes of entity capabilities (XEP-0115): computes them, and evaluates those that clients send.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use jabiru_util::compact::CompactSort;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{FORM_TYPE, SubmittedField, unchecked_fields};
use jabiru_xmpp::namespaces::{CAPS, CLIENT, DATA, DISCO_INFO};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem;
use sha1::{Digest, Sha1};
use sha2::Sha256;

/// Maximum length of `ClientCaps::name`, in bytes. That string has the form `ALGORITHM HASH`. A
/// client's capabilities are ignored if the string is longer. Real values are far shorter.
const NAME_BYTES_MAX: usize = 256;

/// Maximum total length, in bytes, of the PEP node names for which one client can request
/// notifications. Names beyond the limit are ignored. This is an unmeasured default, chosen to be
/// several times what clients need.
const NOTIFIED_BYTES_MAX: usize = 8 << 10;

/// Suffix of a feature by which a client requests notifications of a PEP node (XEP-0060 §9.2).
const NOTIFY: &str = "+notify";

/// Capabilities that a client names in its presence (§4).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCaps {
    /// Hash algorithm and hash of the client's features, separated by a space.
    name: String,
    /// Service discovery node under which the client lists its features (§6.2).
    node: String,
}

impl ClientCaps {
    /// Reads the capabilities from a presence stanza; `None`: the stanza has none, or they are
    /// invalid.
    pub fn in_presence(presence: &Stanza) -> Option<Self> {
        memmem::find(&presence.payload, CAPS.as_bytes())?;
        let elements = presence.elements().ok()?;
        let caps = elements.iter().find(|element| element.is("c", CAPS))?;
        let hash = caps.attribute("hash").unwrap_or_default();
        let (node, version) = (caps.attribute("node")?, caps.attribute("ver")?);
        let name = format!("{hash} {version}");
        let node = format!("{node}#{version}");
        (name.len() <= NAME_BYTES_MAX).then_some(Self { name, node })
    }

    /// A key that identifies the client's set of features. It consists of the hash algorithm, a
    /// space and the hash. Clients with the same features have the same key.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The service discovery query that asks the client for its features.
    pub fn disco_query(&self) -> Bytes {
        Element::new("query", DISCO_INFO).attr("node", self.node.as_str()).to_bytes(CLIENT)
    }
}

/// Whether a client's features match the hash that the client has announced. Returns `false` if the
/// hash algorithm is unknown.
///
/// `text` is the client's disco#info answer, flattened by [`hash_input`]. `name` is the algorithm,
/// a space and the hash ([`ClientCaps::name()`]).
pub fn has_hash(text: &str, name: &str) -> bool {
    match name.split_once(' ') {
        Some(("sha-1", hash)) => STANDARD.encode(Sha1::digest(text)) == hash,
        Some(("sha-256", hash)) => STANDARD.encode(Sha256::digest(text)) == hash,
        _ => false,
    }
}

/// Returns the PEP nodes for which a client wants notifications. `text` is the client's disco#info
/// answer, flattened by [`hash_input`].
///
/// The nodes are read from the text, because the hash protects only the text. Reading them from the
/// XML would be unsafe: an attacker can forge XML that has other features but flattens to the same
/// text.
pub fn notified_nodes(text: &str) -> BTreeSet<Box<str>> {
    let mut bytes_left = NOTIFIED_BYTES_MAX;
    let nodes = text.split('<').filter_map(|part| part.strip_suffix(NOTIFY));
    let fits = |node: &&str| {
        let fits = node.len() <= bytes_left;
        bytes_left -= node.len().min(bytes_left);
        fits
    };
    nodes.take_while(fits).map(Into::into).collect()
}

/// Base64 of the SHA-1 hash of an answer to disco#info (§5.1).
pub fn verification_string(info: &Element) -> String {
    STANDARD.encode(Sha1::digest(hash_input(info)))
}

/// The text whose hash identifies an answer to disco#info (§5.1).
pub fn hash_input(info: &Element) -> String {
    let identities = sorted_texts(info, "identity", DISCO_INFO, |identity| {
        let part = |name| identity.attribute(name).unwrap_or_default();
        let names = ["category", "type", "xml:lang", "name"].map(part);
        format!("{}<", names.join("/"))
    });
    let features = sorted_texts(info, "feature", DISCO_INFO, |feature| {
        format!("{}<", feature.attribute("var").unwrap_or_default())
    });
    let forms = sorted_texts(info, "x", DATA, form_text);
    [identities, features, forms].concat().concat()
}

/// The part of [`hash_input`] that describes a form: its type, then each field with its values.
fn form_text(form: &Element) -> String {
    let is_type = |field: &SubmittedField<'_>| field.var() == FORM_TYPE;
    let values = |field: SubmittedField<'_>| {
        let mut values: Vec<String> = field.lines().map(|value| value + "<").collect();
        sort_texts(&mut values);
        values.concat()
    };
    let kind = unchecked_fields(form).find(is_type).map(values).unwrap_or_default();
    let fields = unchecked_fields(form).filter(|field| !is_type(field));
    let mut fields: Vec<String> =
        fields.map(|field| format!("{}<{}", field.var(), values(field))).collect();
    sort_texts(&mut fields);
    kind + &fields.concat()
}

/// Calls `text` for each child with this name and namespace. Returns the results sorted by bytes,
/// so that the hash does not depend on the order of the children.
fn sorted_texts(
    parent: &Element,
    name: &str,
    ns: &str,
    text: impl Fn(&Element) -> String,
) -> Vec<String> {
    let mut texts: Vec<String> =
        parent.elements().filter(|child| child.is(name, ns)).map(text).collect();
    sort_texts(&mut texts);
    texts
}

/// Sorts as if the separators were not there yet (§5.1): `urn:a` comes before `urn:a#b`, although
/// `#` comes before `<`.
fn sort_texts(texts: &mut [String]) {
    texts.compact_sort_by(|a, b| a.split('<').cmp(b.split('<')));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(inside: &str, expected: &str) {
        let info = format!("<query xmlns='{DISCO_INFO}'>{inside}</query>");
        let info = Element::parse(info.as_bytes(), CLIENT).expect("an element");
        assert_eq!(verification_string(&info), expected);
    }

    /// The features of both examples in XEP-0115 §5.
    const FEATURES: &str = "<feature var='http://jabber.org/protocol/disco#info'/>\
        <feature var='http://jabber.org/protocol/muc'/>\
        <feature var='http://jabber.org/protocol/caps'/>\
        <feature var='http://jabber.org/protocol/disco#items'/>";

    #[test]
    fn verification_string_of_the_simple_example() {
        let identity = "<identity category='client' type='pc' name='Exodus 0.9.1'/>";
        check(&format!("{FEATURES}{identity}"), "QgayPKawpkPSDYmwT/WM94uAlu0=");
    }

    #[test]
    fn text_is_sorted_before_its_longer_forms() {
        let text = text_of(&format!(
            "<query xmlns='{DISCO_INFO}'><feature var='a+notify'/><feature var='a'/>\
             <x xmlns='jabber:x:data'><field var='FORM_TYPE'><value>f</value></field>\
             <field var='b-c'><value>1.0</value><value>1</value></field>\
             <field var='b'><value>2</value></field></x></query>"
        ));
        assert_eq!(text, "a<a+notify<f<b<2<b-c<1<1.0<");
    }

    #[test]
    fn notified_nodes_depend_only_on_the_hashed_text() {
        let read = |text: &str| text_of(&format!("<query xmlns='{DISCO_INFO}'>{text}</query>"));
        let wants = |text: &str| notified_nodes(text).into_iter().collect::<Vec<_>>().join(" ");
        let honest = read(
            "<identity category='client' type='pc'/><feature var='urn:a'/>\
             <feature var='urn:b+notify'/><feature var='urn:c+notify'/>",
        );
        assert_eq!(wants(&honest), "urn:b urn:c");
        // a forged answer that would suppress `urn:c` for others
        let other = read(
            "<identity category='client' type='pc'/><feature var='urn:a'/>\
             <feature var='urn:b+notify'/><x xmlns='jabber:x:data'>\
             <field var='FORM_TYPE'><value>urn:c+notify</value></field></x>",
        );
        assert_eq!((other.as_str(), wants(&other)), (honest.as_str(), "urn:b urn:c".into()));
        let hash = STANDARD.encode(Sha1::digest(&honest));
        assert!(has_hash(&honest, &format!("sha-1 {hash}")));
        assert!(!has_hash(&honest, &format!("sha-256 {hash}")) && !has_hash(&honest, &hash));
        let many: String = (0..10_000).map(|number| format!("urn:{number:08}+notify<")).collect();
        assert_eq!(notified_nodes(&many).len(), NOTIFIED_BYTES_MAX / "urn:00000000".len());
    }

    fn text_of(info: &str) -> String {
        hash_input(&Element::parse(info.as_bytes(), CLIENT).expect("an element"))
    }

    #[test]
    fn capabilities_are_read_from_presence() {
        let read = |payload: &str| {
            let presence = format!("<presence from='a@b/c'>{payload}</presence>");
            let presence = Stanza::parse_bytes(presence.into()).expect("a presence");
            ClientCaps::in_presence(&presence).map(|caps| (caps.name, caps.node))
        };
        let caps = format!("<c xmlns='{CAPS}' hash='sha-1' node='urn:n' ver='x='/>");
        assert_eq!(read(&caps), Some(("sha-1 x=".into(), "urn:n#x=".into())));
        assert_eq!(read("<show>away</show>"), None);
        assert_eq!(read(&caps.replace("x=", &"x".repeat(NAME_BYTES_MAX))), None);
    }

    #[test]
    fn verification_string_of_the_complex_example() {
        let identities = "<identity xml:lang='en' category='client' name='Psi 0.11' type='pc'/>\
            <identity xml:lang='el' category='client' name='Ψ 0.11' type='pc'/>";
        let form = "<x xmlns='jabber:x:data' type='result'>\
            <field var='FORM_TYPE' type='hidden'><value>urn:xmpp:dataforms:softwareinfo</value></field>\
            <field var='ip_version'><value>ipv4</value><value>ipv6</value></field>\
            <field var='os'><value>Mac</value></field>\
            <field var='os_version'><value>10.5.1</value></field>\
            <field var='software'><value>Psi</value></field>\
            <field var='software_version'><value>0.11</value></field></x>";
        check(&format!("{identities}{FEATURES}{form}"), "q07IKJEyjvHSyhy//CH0CxmKi8w=");
    }
}
