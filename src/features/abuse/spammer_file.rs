//! Finds the entries in the operator's file of spammers: a plain list, or a table from a
//! spreadsheet.
//!
//! A table has its entries in a column `jid` or `domain`.

use jabiru_util::text_lines::{column_name, lines, trim};

const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];

/// Names of the column with the spammers. If a header has several of them, the first one counts.
const COLUMN_NAMES: [&str; 12] = [
    "spammer", "spammers", "jid", "account", "address", "domain", "domains", "server", "host",
    "hash", "sha256", "entry",
];

/// Returns the number of each line that is meant to have an entry, and the text of that entry.
/// The text is `None` if the line has several addresses, and no header says which is the spammer's.
pub(super) fn entries(text: &str) -> impl Iterator<Item = (usize, Option<&str>)> {
    let (mut column, mut has_begun) = (None, false);
    let lines = || lines(text).map(|line| line.split('#').next().unwrap_or_default());
    let has_addresses = lines().any(|line| cells(line).into_iter().any(is_address));
    lines().zip(1..).filter_map(move |(line, number)| {
        let cells = cells(line);
        let mut filled = cells.iter().copied().filter(|cell| !cell.is_empty());
        let first = filled.next().filter(|cell| !cell.to_ascii_lowercase().starts_with("sep="))?;
        let mut addresses = cells.iter().copied().filter(|cell| is_address(cell));
        let address = addresses.next();
        if address.is_none() && !has_begun {
            let position = |name: &&str| cells.iter().position(|cell| column_name(cell) == *name);
            if let Some(at) = COLUMN_NAMES.iter().find_map(position) {
                column = Some(at);
                return None;
            }
        }
        has_begun |= address.is_some();
        let entry = match (column.filter(|_| cells.len() > 1), address) {
            (Some(at), _) => {
                Some(cells.get(at).copied().filter(|cell| is_address(cell)).unwrap_or_default())
            }
            // the end of a quoted remark with several lines
            _ if cells.len() == 1 && line.matches('"').count() == 1 => Some(""),
            // in a line of words, the others are a remark; a title may have an address, too
            _ if !line.contains(SEPARATORS) && cells.len() > 1 && address != Some(first) => {
                Some(trim(line))
            }
            (None, Some(address)) => addresses.next().is_none().then_some(address),
            // a title of one word
            (None, None) if has_addresses && !has_begun && column.is_none() => Some(""),
            // a domain without a dot is valid, but only alone in its line
            (None, None) => Some(if filled.next().is_none() { first } else { "" }),
        };
        Some((number, entry.map(|entry| entry.strip_prefix("xmpp:").unwrap_or(entry))))
    })
}

/// Splits a line at the separators of tables outside of quotation marks, or else at spaces.
fn cells(line: &str) -> Vec<&str> {
    let (is_table, mut is_quoted) = (line.contains(SEPARATORS), false);
    let line = if is_table { line } else { trim(line) };
    let cells = line.split(|c: char| {
        is_quoted ^= c == '"';
        !is_quoted && if is_table { SEPARATORS.contains(&c) } else { c.is_whitespace() }
    });
    let cells = cells.map(|cell| trim(trim(cell).trim_matches('"')));
    cells.filter(|cell| is_table || !cell.is_empty()).collect()
}

/// Whether a cell looks like an account, a domain or a hash, and not like a date or a remark.
fn is_address(cell: &str) -> bool {
    let is_hash = cell.len() == 64 && cell.bytes().all(|byte| byte.is_ascii_hexdigit());
    let ending = cell.trim_end_matches('.').rsplit_once(['.', '@']).map(|(_, ending)| ending);
    let is_name = ending.is_some_and(|ending| ending.starts_with(char::is_alphabetic));
    is_hash || is_name && !cell.contains([' ', '/'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spammer_files_are_read_as_people_save_them() {
        for text in [
            "# known\ra.example # old\r\rb@c.example\r",
            "\u{feff} a.example \r\n\u{feff}xmpp:b@c.example\r\n\x1a",
            "sep=;\nDomain\n\"a.example\";;\n;;\nb@c.example;",
            "1.5.2024,a.example,\"spam, d.example says\"\n2.5.2024,b@c.example,",
            "Reporter\tJID\nx@im\ta.example\ny@im\tb@c.example",
            "a.example  since May\nb@c.example",
        ] {
            let found: Vec<_> = entries(text).map(|(_, entry)| entry).collect();
            assert_eq!(found, [Some("a.example"), Some("b@c.example")], "{text:?}");
        }
    }

    #[test]
    fn title_of_a_spammer_file_is_no_entry() {
        for text in ["Blocklist\na.example\nlan", "2026;;\nDomain;;\na.example;;\nlan"] {
            let found: Vec<_> = entries(text).map(|(_, entry)| entry).collect();
            assert_eq!(found, [Some(""), Some("a.example"), Some("lan")], "{text:?}");
        }
        assert_eq!(Vec::from_iter(entries("lan")), [(1, Some("lan"))]);
    }

    #[test]
    fn unclear_lines_of_spammer_files_block_no_address() {
        let found: Vec<_> =
            entries("List by a.example\r\rb@c.example,x@d.example\rno,entry").collect();
        assert_eq!(found, [(1, Some("List by a.example")), (3, None), (4, Some(""))]);
        let found: Vec<_> = entries("jid,why\nwho,text\na.example,\"see\nb.example\"").collect();
        assert_eq!(found, [(2, Some("")), (3, Some("a.example")), (4, Some(""))]);
    }
}
