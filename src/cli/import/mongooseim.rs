//! Converts the values in MongooseIM's SQL tables that have a different format than in ejabberd:
//! passwords, offline and archived messages, chat rooms and published items.

use std::collections::HashMap;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Map, Value};

use crate::admin::import::preferences_element;
use crate::cli::import::archived_message::{ArchivedMessage, DataOwner, room_message};
use crate::cli::import::erlang::{self, ErlangTerm};
use crate::cli::import::prosody::{form_field, offline_message};
use crate::cli::import::source::{decode_hex, scram_credentials};
use crate::cli::import::sql::SqlRow;
use crate::router::archive::config::ArchivePolicy;
use crate::xml::element::Element;
use crate::xml::escape::{escape_text, write_attribute};
use crate::xmpp::date::utc_millis;
use crate::xmpp::jid::{BareJid, Jid};
use crate::xmpp::namespaces::{CLIENT, DATA, PUBSUB};
use crate::xmpp::stanza::Stanza;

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

/// The message in a row of `offline_message`. Returns `None` if its XML or its time is not valid.
pub(super) fn stored_message(row: &SqlRow<'_>) -> Option<Element> {
    let message = Element::parse(row.text("packet").as_bytes(), CLIENT).ok()?;
    let message = match message.attribute("from") {
        Some(_) => message,
        None => message.attr("from", row.text("from_jid")),
    };
    let micros = Duration::from_micros(row.text("timestamp").parse().ok()?);
    let stamp = utc_millis(UNIX_EPOCH.checked_add(micros)?);
    let to = format!("{}@{}", row.text("username"), row.text("server"));
    Some(offline_message(message, Some(stamp), &to))
}

/// Reads an archived message from a row of `table`, which is either `mam_muc_message` (archives of
/// chat rooms) or `mam_message` (archives of accounts). `owners` maps the ids in these tables to
/// the addresses of accounts and rooms. Returns `None` if the owner of the archive is not in
/// `owners`.
pub(super) fn archived_message(
    table: &str,
    row: &SqlRow<'_>,
    owners: &HashMap<String, String>,
) -> Option<ArchivedMessage> {
    // the last byte of an id is the number of the node that has archived the message
    let micros = row.text("id").parse::<u64>().unwrap_or_default() >> 8;
    let message = archived_element(row.text("message"));
    let (owner, message) = if table == "mam_muc_message" {
        let room = owners.get(row.text("room_id"))?;
        let sender = owners.get(row.text("sender_id")).map(String::as_str);
        let nick = row.text("nick_name");
        let message = message.and_then(|message| room_message(&message, room, nick, sender));
        (DataOwner::Room(room.clone()), message)
    } else {
        let account = owners.get(row.text("user_id"))?;
        let message = message.and_then(|message| exchanged_message(&message, account, row));
        (DataOwner::Account(account.clone()), message)
    };
    Some(ArchivedMessage { owner, micros, message })
}

/// Sets `from` and `to` on a message from the archive of `account`.
///
/// The other party's address and the direction of the message are read from `row`. Returns `None`
/// if the message or an address is not valid.
fn exchanged_message(message: &Element, account: &str, row: &SqlRow<'_>) -> Option<Element> {
    let account = BareJid::parse(account).ok()?;
    let contact = expand_address(row.text("remote_bare_jid"), &account);
    let contact = match row.text("remote_resource") {
        "" => contact,
        resource => format!("{contact}/{resource}"),
    };
    let (account, contact) = (Some(account.into()), Some(Jid::parse(&contact).ok()?));
    let message = Stanza::parse_bytes(message.to_bytes(CLIENT)).ok()?;
    let (from, to) =
        if row.text("direction") == "I" { (contact, account) } else { (account, contact) };
    Element::parse(&Stanza { from, to, ..message }.write(), CLIENT).ok()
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

/// One account's archive preferences, as rows of `mam_config`. Each row has a contact's address and
/// a letter that says when to archive: `A` (always) or `N` (never). The row with an empty address
/// gives the default, which can also be `R` (roster contacts only).
pub(super) type PreferenceRows = Vec<(String, String)>;

/// Converts an account's rows of `mam_config` to a `<prefs/>` element (XEP-0441). Each row gives
/// the archiving policy for one contact's address. The row without an address gives the default
/// policy.
pub(super) fn archive_preferences(rows: PreferenceRows) -> Element {
    let default = rows.iter().find(|(address, _)| address.is_empty());
    let default = match default.map(|(_, letter)| letter.as_str()) {
        Some("N") => ArchivePolicy::Never,
        Some("R") => ArchivePolicy::Roster,
        _ => ArchivePolicy::Always,
    };
    let exceptions = rows.into_iter().filter(|(address, _)| !address.is_empty());
    preferences_element(default, exceptions.map(|(address, letter)| (address, letter == "A")))
}

/// Parses the column `message` of an archive table. MongooseIM stores a compressed Erlang term
/// there by default, but can also store XML. Returns `None` if the message is not valid.
fn archived_element(stored: &str) -> Option<Element> {
    let bytes = match stored.strip_prefix("\\x") {
        Some(digits) => decode_hex(digits)?,
        None => stored.as_bytes().to_vec(),
    };
    if !bytes.starts_with(&[erlang::FORMAT_VERSION]) {
        return Element::parse(&bytes, CLIENT).ok();
    }
    let mut text = Vec::new();
    write_xml(&ErlangTerm::decode(&bytes)?, &mut text)?;
    Element::parse(&text, CLIENT).ok()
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

/// Converts a MongooseIM chat room to ejabberd's format: one Erlang term that holds both the
/// options and the affiliations. `options` is the JSON from the table `muc_rooms`. Returns `None`
/// if it cannot be parsed.
pub(super) fn room_options(options: &str, affiliations: Vec<ErlangTerm>) -> Option<ErlangTerm> {
    let pair = |name: String, value| ErlangTerm::Tuple(vec![ErlangTerm::Word(name), value]);
    let value = |value| match value {
        Value::String(text) => ErlangTerm::Text(text),
        other => ErlangTerm::Word(other.to_string()),
    };
    let options: Map<String, Value> = serde_json::from_str(options).ok()?;
    let options = options.into_iter().map(|(name, option)| pair(name, value(option)));
    let affiliations = pair("affiliations".into(), ErlangTerm::List(affiliations));
    Some(ErlangTerm::List(options.chain([affiliations]).collect()))
}

/// Converts a row of `muc_room_aff` to an affiliation in ejabberd's format.
pub(super) fn affiliation(row: &SqlRow<'_>) -> ErlangTerm {
    let word = match row.text("aff") {
        "1" => "owner",
        "2" => "member",
        "3" => "admin",
        "4" => "outcast",
        _ => "none",
    };
    let text = |column: &str| ErlangTerm::Text(row.text(column).to_owned());
    let account = ErlangTerm::Tuple(vec![text("luser"), text("lserver"), text("resource")]);
    ErlangTerm::Tuple(vec![account, ErlangTerm::Word(word.into())])
}

/// The configuration of a PEP node, from the column `options` of `pubsub_nodes`.
pub(super) fn node_form(options: &str) -> Element {
    let options: Map<String, Value> = serde_json::from_str(options).unwrap_or_default();
    let fields = options.into_iter().filter_map(|(name, value)| {
        let value = match value {
            Value::String(text) => text,
            Value::Bool(_) | Value::Number(_) => value.to_string(),
            _ => return None,
        };
        Some(form_field(&format!("pubsub#{name}"), &value))
    });
    fields.fold(Element::new("x", DATA).attr("type", "submit"), Element::child)
}

/// The item in a row of `pubsub_items`.
pub(super) fn published_item(row: &SqlRow<'_>) -> Element {
    let item = Element::new("item", PUBSUB).attr("id", row.text("itemid"));
    // the column has the payload within `<item/>`
    let stored = Element::parse(row.text("payload").as_bytes(), CLIENT).ok();
    stored.iter().flat_map(Element::elements).cloned().fold(item, Element::child)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;
    use crate::sasl::hash::HashFunction;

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
