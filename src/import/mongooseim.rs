//! Converts the values in MongooseIM's SQL tables that have a different format than in ejabberd:
//! passwords, offline and archived messages, chat rooms and published items.

use std::collections::HashMap;

use jabiru_admin::import::{PIE_MAM, preferences_element};
use jabiru_admin::import_elements::push_registration;
use jabiru_pubsub::options::PUBLISH_OPTIONS;
use jabiru_router::archive::config::ArchivePolicy;
use jabiru_xml::element::Element;
use jabiru_xml::escape::{escape_text, write_attribute};
use jabiru_xmpp::data_form::{FORM_TYPE, Field, Form};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;
use serde_json::Value;

use crate::archived_message::{archive_result, room_message};
use crate::erlang::{self, ErlangTerm};
use crate::source::scram_credentials;
use crate::sql::row::SqlRow;
use crate::stored_xml::{
    NOT_WELL_FORMED, XmlResult, offline_message, parse_json, parse_xml, stamp_of_micros,
};

/// Length of the marker that names a hash function in the column `pass_details`, such as
/// `===SHA1===` or `==SHA256==`.
const HASH_NAME_BYTES: usize = 10;

/// Parses the SCRAM keys in the column `pass_details` of the table `users`. Returns an empty list
/// if the value is not valid. The value has one of these forms:
///
/// - `==MULTI_SCRAM==,ITERATIONS,===SHA1===SALT|STORED_KEY|SERVER_KEY,==SHA256==…`
/// - `==SCRAM==,STORED_KEY,SERVER_KEY,SALT,ITERATIONS` (SHA-1; versions up to 3.6)
pub(super) fn password_keys(details: &str) -> Vec<Element> {
    if let Some(keys) = details.strip_prefix("==SCRAM==,") {
        let keys: Vec<&str> = keys.split(',').collect();
        return match keys[..] {
            [stored_key, server_key, salt, iterations] => {
                vec![scram_credentials(iterations, salt, server_key, stored_key)]
            }
            _ => Vec::new(),
        };
    }
    let all = details.strip_prefix("==MULTI_SCRAM==,").and_then(|all| all.split_once(','));
    let Some((iterations, hashes)) = all else { return Vec::new() };
    let of_hash = |keys: &str| {
        let mut keys = keys.get(HASH_NAME_BYTES..)?.split('|');
        let (salt, stored_key, server_key) = (keys.next()?, keys.next()?, keys.next()?);
        Some(scram_credentials(iterations, salt, server_key, stored_key))
    };
    hashes.split(',').filter_map(of_hash).collect()
}

/// Joins the parts of an address. `name` and `resource` may be empty.
pub(super) fn address(name: &str, domain: &str, resource: &str) -> String {
    let at = if name.is_empty() { "" } else { "@" };
    let slash = if resource.is_empty() { "" } else { "/" };
    format!("{name}{at}{domain}{slash}{resource}")
}

/// Converts a row of `offline_message`, which waits for the account `to`.
pub(super) fn stored_message(to: &str, row: &SqlRow) -> XmlResult {
    let (from, micros) = (row.text("from_jid"), row.text("timestamp").parse());
    let message = parse_xml(row.bytes("packet"))?;
    let has_sender = message.attribute("from").is_some();
    let message = if has_sender { message } else { message.attr("from", from) };
    let stamp = stamp_of_micros(micros.map_err(|_| "its time is not valid")?)?;
    Ok(offline_message(message, Some(stamp), to))
}

/// Converts a row of `mam_message` or `mam_muc_message`, in the archive of `owner`. `senders` maps
/// the ids in these tables to addresses.
pub(super) fn archived_message(
    owner: &str,
    row: &SqlRow,
    senders: &HashMap<String, String>,
) -> XmlResult {
    let [id, sender, nick] = ["id", "sender_id", "nick_name"].map(|column| row.text(column));
    let parties = ["remote_bare_jid", "remote_resource", "from_jid", "direction"];
    let parties = parties.map(|column| row.text(column));
    let message = archived_element(&row.bytes("message"))?;
    let message = match row.table.name == "mam_muc_message" {
        true => room_message(&message, owner, nick, senders.get(sender).map(String::as_str)),
        false => exchanged_message(&message, owner, parties),
    };
    let id: u64 = id.parse().map_err(|_| "its id is not valid")?;
    // the last byte of an id is the number of the node that has archived the message
    let micros = id >> 8;
    let (stamp, message) = (stamp_of_micros(micros)?, message.ok_or("it is not a valid stanza")?);
    // a build before release 0.1.0 derives the message's position here from its time
    let result = archive_result(&external_id(id), stamp, message).attr("seed", micros.to_string());
    Ok(Element::new("archive", PIE_MAM).child(result))
}

/// The id of an archived message as clients know it: in base 32, with capital letters.
fn external_id(id: u64) -> String {
    let places = (0..=id.max(1).ilog2() / 5).rev();
    let digits = places.filter_map(|place| char::from_digit(((id >> (5 * place)) & 31) as u32, 32));
    digits.map(|digit| digit.to_ascii_uppercase()).collect()
}

/// Sets `from` and `to` on a message from the archive of `account`, from the columns that name
/// the two parties. Returns `None` if the message or an address is not valid.
fn exchanged_message(
    message: &Element,
    account: &str,
    [contact, contact_resource, sender, direction]: [&str; 4],
) -> Option<Element> {
    let contact = expand_address(contact, &BareJid::parse(account).ok()?);
    let contact = Jid::parse(&address("", &contact, contact_resource)).ok()?;
    let (from, to) = match direction {
        "I" => (contact, Jid::parse(account).ok()?),
        _ => {
            let (_, resource) = sender.split_once('/').unwrap_or_default();
            (Jid::parse(&address("", account, resource)).ok()?, contact)
        }
    };
    let message = Stanza::parse_bytes(message.to_bytes(CLIENT)).ok()?;
    Element::parse(&Stanza { from: Some(from), to: Some(to), ..message }.write(), CLIENT).ok()
}

/// Expands a bare address that MongooseIM has shortened in the archive of `account`. The short
/// forms are:
///
/// - An empty string for `account` itself.
/// - The local part for another account of the same domain.
/// - `DOMAIN:NAME` for an address in another domain.
fn expand_address(short: &str, account: &BareJid) -> String {
    match short.split_once(':') {
        Some(("", "")) => account.domain().to_owned(),
        Some((domain, "")) => domain.to_owned(),
        Some((domain, name)) => format!("{name}@{domain}"),
        None if short.is_empty() => account.as_str().to_owned(),
        // with `db_jid_format = "mam_jid_rfc"`, addresses are not shortened
        None if short.contains('@') => short.to_owned(),
        None => format!("{short}@{}", account.domain()),
    }
}

/// Converts an account's rows of `mam_config` to a `<prefs/>` element (XEP-0441). Each row has a
/// contact's address and a letter that says when to archive: `A` (always) or `N` (never). The row
/// with an empty address gives the default, which can also be `R` (roster contacts only).
pub(super) fn archive_preferences(rows: &[SqlRow]) -> Element {
    let rows = rows.iter().map(|row| (row.text("remote_jid"), row.text("behaviour")));
    let default = match rows.clone().find(|(address, _)| address.is_empty()) {
        None | Some((_, "A")) => ArchivePolicy::Always,
        Some((_, "R")) => ArchivePolicy::Roster,
        Some(_) => ArchivePolicy::Never,
    };
    let exceptions = rows.filter(|(address, _)| !address.is_empty());
    preferences_element(default, exceptions.map(|(address, it)| (address.to_owned(), it == "A")))
}

/// Parses the column `message` of an archive table. MongooseIM stores a compressed Erlang term
/// there by default, but can also store XML.
fn archived_element(stored: &[u8]) -> XmlResult {
    if !stored.starts_with(&[erlang::FORMAT_VERSION]) {
        return parse_xml(stored);
    }
    let term = ErlangTerm::decode(stored).ok_or("it is no valid Erlang term, or too large")?;
    let mut text = Vec::new();
    write_xml(&term, &mut text).ok_or(NOT_WELL_FORMED)?;
    parse_xml(text)
}

/// Converts an Erlang term to XML and appends it to `out`. An element is stored as
/// `{xmlel, NAME, ATTRIBUTES, CHILDREN}`. Text is stored as `{xmlcdata, TEXT}` or
/// `{xmlcdata, TEXT, STYLE}`. Returns `None` for any other term.
fn write_xml(node: &ErlangTerm, out: &mut Vec<u8>) -> Option<()> {
    match node.parts() {
        [kind, name, attributes, children] if kind.text() == Some("xmlel") => {
            let name = name.text()?;
            out.extend_from_slice(format!("<{name}").as_bytes());
            for attribute in attributes.parts() {
                let [name, value] = attribute.parts() else { return None };
                write_attribute(name.text()?, value.text()?, out);
            }
            out.push(b'>');
            children.parts().iter().try_for_each(|child| write_xml(child, out))?;
            out.extend_from_slice(format!("</{name}>").as_bytes());
        }
        [kind, text, ..] if kind.text() == Some("xmlcdata") => escape_text(text.text()?, out),
        _ => return None,
    }
    Some(())
}

/// Parses JSON to the term that ejabberd stores in its place: an object becomes a list of pairs.
/// Returns `None` if the text is not valid.
pub(super) fn json_term(text: &str) -> Option<ErlangTerm> {
    fn term(value: Value) -> ErlangTerm {
        let pair = |(name, value)| ErlangTerm::Tuple(vec![ErlangTerm::Word(name), term(value)]);
        match value {
            Value::String(text) => ErlangTerm::Text(text),
            Value::Array(values) => ErlangTerm::List(values.into_iter().map(term).collect()),
            Value::Object(pairs) => ErlangTerm::List(pairs.into_iter().map(pair).collect()),
            Value::Null => ErlangTerm::List(Vec::new()),
            other => ErlangTerm::Word(other.to_string()),
        }
    }
    parse_json(text).map(term)
}

/// The address and the affiliation in a row of `muc_room_aff`.
pub(super) fn affiliation(row: &SqlRow) -> (String, &str) {
    let word = match row.text("aff") {
        "1" => "owner",
        "2" => "member",
        "3" => "admin",
        "4" => "outcast",
        "5" => "none",
        unknown => unknown,
    };
    (address(row.text("luser"), row.text("lserver"), ""), word)
}

/// Converts a row of `event_pusher_push_subscription`.
pub(super) fn push_subscription(row: &SqlRow) -> XmlResult {
    let (service, node) = (row.text("pubsub_jid"), row.text("node"));
    let at = row.text("created_at").parse::<u64>().unwrap_or_default() / 1_000_000;
    let form = json_term(row.text("form"));
    let form = form.as_ref().and_then(ErlangTerm::properties).ok_or("its form cannot be read")?;
    let fields = form.iter().filter(|(name, _)| *name != FORM_TYPE);
    let fields = fields.map(|(name, value)| {
        let values = value.parts().iter().filter_map(ErlangTerm::text);
        Field::untyped(name).values(value.text()).values(values)
    });
    let options = Form::submission().field(Field::untyped(FORM_TYPE).value(PUBLISH_OPTIONS));
    let options = (!form.is_empty()).then(|| options.fields(fields).into());
    Ok(push_registration(service, node, "", at, options))
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use jabiru_sasl::hash::HashFunction;

    use super::*;

    /// The expected texts are those of Erlang's `integer_to_binary(Id, 32)`.
    #[test]
    fn id_of_an_archived_message_is_in_base_32() {
        for (id, expected) in [(0, "0"), (31, "V"), (32, "10"), (u64::MAX, "FVVVVVVVVVVVV")] {
            assert_eq!(external_id(id), expected);
        }
    }

    /// Checks the examples in MongooseIM's description of its password format against their
    /// passwords.
    #[test]
    fn keys_belong_to_the_password() {
        let multiple = "==MULTI_SCRAM==,4096,\
            ===SHA1===QClQsw/sfPEnwj4AEp6E1w==|ys1104hRhqMoRputBY5sLHKXoSw=|EJvxXWM42tO7BgW21lNZyBc1dD0=,\
            ==SHA224==dk0ImXFVPoUfqD5FveV7YA==|G0ibQ/YYuCtoun4I+1IF2zJ7Q8x2T23ETnq5Gg==|\
            EvE2EkZcUb3k4CooeOcVFy95P32t+NDX0xbQUA==,\
            ==SHA256==M7BYKSo04XbzBr4C7b056g==|A779MC05nSGQln5no0hKTGHFSaQ7oguKBZgORW3s+es=|\
            XhtGFf6NDWsnVSCO4xkzPD3qc046fPL0pATZi7RmaWo=";
        let single = "==SCRAM==,tmi5IE+9pceRV/jkPLFHEaVY33c=,MiWNa8T3dniVDwmh77ufJ41fpAQ=,\
            inKXODlSY5y5SCsLxibi0w==,4096";
        let check = |keys: &Element, hash: HashFunction, password: &str| {
            let text = |name: &str| {
                let child = keys.elements().find(|child| child.name == name);
                child.map(Element::own_text).expect("it is there")
            };
            let decoded = |name: &str| STANDARD.decode(text(name)).expect("base64");
            let iterations = text("iter-count").parse().expect("a number");
            let salted = hash.pbkdf2(password.as_bytes(), &decoded("salt"), iterations);
            let stored_key = hash.digest(&hash.hmac(&salted, b"Client Key"));
            assert_eq!(decoded("stored-key"), stored_key, "{password}");
            assert_eq!(decoded("server-key"), hash.hmac(&salted, b"Server Key"), "{password}");
        };
        let keys = password_keys(multiple);
        assert_eq!(keys.len(), 3);
        check(&keys[0], HashFunction::Sha1, "padthai");
        check(&keys[2], HashFunction::Sha256, "padthai");
        check(&password_keys(single)[0], HashFunction::Sha1, "misio");
        for invalid in ["", "x", "==SCRAM==,a,b", "==MULTI_SCRAM==,4096", "==MULTI_SCRAM==,1,a|b"] {
            assert!(password_keys(invalid).is_empty(), "{invalid}");
        }
    }
}
