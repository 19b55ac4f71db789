//! Many accounts with contacts, OMEMO keys and archives, and the rows that PostgreSQL has read.

use std::ops::Range;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::sasl::hash::HashFunction;
use jabiru_host::fs;

use super::{Node, postgres};

/// So many consecutive accounts are contacts of each other.
pub const CIRCLE: usize = 5;

const PUBSUB: &str = "http://jabber.org/protocol/pubsub";

/// The name of an account: its circle, and its place in it.
pub fn user(number: usize) -> String {
    format!("c{:07}u{}", number / CIRCLE, number % CIRCLE)
}

pub fn jid(number: usize) -> String {
    format!("{}@localhost", user(number))
}

/// The keys of the password `secret`. Deriving them for each account would take most of the time.
fn credentials() -> String {
    let hash = HashFunction::Sha256;
    let salt = b"0123456789abcdef";
    let salted = hash.pbkdf2(b"secret", salt, 4_096);
    format!(
        "<scram-credentials xmlns='urn:xmpp:pie:0#scram' mechanism='SCRAM-SHA-256'>\
         <iter-count>4096</iter-count><salt>{}</salt><server-key>{}</server-key>\
         <stored-key>{}</stored-key></scram-credentials>",
        STANDARD.encode(salt),
        STANDARD.encode(hash.hmac(&salted, b"Server Key")),
        STANDARD.encode(hash.digest(&hash.hmac(&salted, b"Client Key"))),
    )
}

fn data(number: usize) -> String {
    let first = number - number % CIRCLE;
    let now = jabiru::xmpp::date::utc(SystemTime::now());
    let mut roster = String::new();
    let mut archive = String::new();
    for contact in (first..first + CIRCLE).filter(|other| *other != number).map(jid) {
        roster += &format!("<item jid='{contact}' subscription='both'/>");
        archive += &format!(
            "<result xmlns='urn:xmpp:mam:2' id='{contact}'><forwarded xmlns='urn:xmpp:forward:0'>\
             <delay xmlns='urn:xmpp:delay' stamp='{now}'/><message xmlns='jabber:client' \
             type='chat' from='{contact}/r' to='{}'><body>hello</body></message></forwarded></result>",
            jid(number)
        );
    }
    let keys = "a2V5".repeat(600);
    format!(
        "<query xmlns='jabber:iq:roster'>{roster}</query><pubsub xmlns='{PUBSUB}'>\
         <items node='urn:xmpp:omemo:2:devices'><item id='current'>\
         <devices xmlns='urn:xmpp:omemo:2'><device id='1'/></devices></item></items>\
         <items node='urn:xmpp:omemo:2:bundles'><item id='1'>\
         <bundle xmlns='urn:xmpp:omemo:2'><prekeys>{keys}</prekeys></bundle></item></items>\
         </pubsub><archive xmlns='urn:xmpp:pie:0#mam'>{archive}</archive>"
    )
}

/// Imports whole circles of accounts.
pub fn import(node: &Node, numbers: Range<usize>) {
    let credentials = credentials();
    let path = node.folder.join("population.xml");
    // a command has a deadline
    for numbers in Vec::from_iter(numbers).chunks(200) {
        let account =
            |at: &usize| format!("<user name='{}'>{credentials}{}</user>", user(*at), data(*at));
        let users: String = numbers.iter().map(account).collect();
        let host = format!("<host jid='localhost'>{users}</host>");
        fs::write(&path, format!("<server-data xmlns='urn:xmpp:pie:0'>{host}</server-data>"))
            .expect("writable");
        node.jabiru(&["import", path.to_str().expect("text")], "");
    }
}

/// SQL that copies the first circle under other names, until `schema` has `accounts` accounts.
pub fn copies(schema: &str, accounts: usize) -> String {
    let variables = format!("\\set schema {schema}\n\\set circles {}\n", accounts / CIRCLE);
    variables + include_str!("population.sql")
}

/// The rows and index entries that the server has read in a schema. A connection reports its share
/// when it ends, or after ten idle seconds.
pub fn rows_read(url: &str, schema: &str) -> u64 {
    let tables = format!("schemaname = '{schema}' AND relname IN ('items', 'owners', 'records')");
    let sql = format!(
        "SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables WHERE {tables}) \
         + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE {tables})"
    );
    postgres::psql(url, &sql).parse().expect("a number")
}

/// The number of connections to the database of `url`, without the one that asks.
pub fn connections(url: &str) -> u64 {
    let sql = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
               AND backend_type = 'client backend' AND application_name <> 'psql'";
    postgres::psql(url, sql).parse().expect("a number")
}
