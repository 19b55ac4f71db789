//! Entry points for the fuzz targets of the import's readers.

use std::path::Path;

use jabiru_xmpp::namespaces::CLIENT;

use crate::compressed_message::parse_message;
use crate::erlang::ErlangTerm;
use crate::format::read_source;
use crate::source::{ImportRecord, ReadOptions};

/// Reads a file or folder as `jabiru import` does, and drops the result.
pub fn read_input(path: &Path) {
    let options = ReadOptions { domain: Some("example.org"), dialect: None };
    let _ = read_source(path, options, &mut |_, record| {
        if let ImportRecord::Data(element) = record {
            drop(element.to_bytes(CLIENT));
        }
        Ok(())
    });
}

/// Reads `bytes` in each of the formats in which ejabberd and MongooseIM store values.
pub fn read_erlang(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ = ErlangTerm::decode(bytes);
    let _ = ErlangTerm::parse(&text);
    let _ = parse_message(&text, "romeo@example.org", "juliet@example.org");
}
