//! Converts XML from the Lua tables in which Prosody stores it.

use jabiru_xml::characters::is_name;
use jabiru_xml::escape::{escape_text, write_attribute};

use crate::lua::{LuaTable, LuaValue};
use crate::stored_xml::{XmlResult, parse_xml};

const INVALID: &str = "it is not a valid stanza";

/// Character between the namespace and the name of an attribute.
const NS_DIVIDER: char = '\u{1}';

const XML_NS: &str = "http://www.w3.org/XML/1998/namespace";

/// Converts a table with `name`, `attr` and a list of children.
pub(crate) fn stanza_element(table: &LuaTable) -> XmlResult {
    let mut xml = Vec::new();
    write_element(table, true, &mut xml).ok_or(INVALID)?;
    parse_xml(xml)
}

/// Returns `name` unless it would change the structure of the XML. The parser checks the rest.
fn checked_name(name: &str) -> Option<&str> {
    name.chars().all(|character| character == ':' || is_name(character)).then_some(name)
}

fn write_element(table: &LuaTable, is_outermost: bool, out: &mut Vec<u8>) -> Option<()> {
    let name = checked_name(table.get("name")?.text()?)?;
    out.push(b'<');
    out.extend_from_slice(name.as_bytes());
    let attributes = table.get("attr").and_then(LuaValue::table).into_iter();
    for (number, (name, value)) in attributes.flat_map(LuaTable::named).enumerate() {
        let name = match name.split_once(NS_DIVIDER) {
            // Prosody adds the time of storage
            None if is_outermost && matches!(name, "stamp" | "stamp_legacy") => continue,
            None => name.to_owned(),
            Some((XML_NS, name)) => format!("xml:{name}"),
            Some((ns, name)) => {
                write_attribute(&format!("xmlns:ns{number}"), ns, out);
                format!("ns{number}:{name}")
            }
        };
        let number = value.number().map(|number| number.to_string());
        write_attribute(checked_name(&name)?, value.text().or(number.as_deref())?, out);
    }
    out.push(b'>');
    for child in &table.list {
        match child {
            LuaValue::Table(child) => write_element(child, false, out)?,
            _ => escape_text(child.text()?, out),
        }
    }
    out.extend_from_slice(format!("</{name}>").as_bytes());
    Some(())
}
