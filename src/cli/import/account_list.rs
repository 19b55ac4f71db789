//! Reads lists of accounts with their passwords: two columns, as CSV or separated by white space.

use std::io::{BufRead, Read};
use std::path::Path;

use csv::{ErrorKind, ReaderBuilder, StringRecord, Trim};

use crate::cli::import::source::{
    ImportFileError, ImportOrigin, ImportRecord, ImportSink, open_text,
};
use crate::xmpp::jid::BareJid;

/// Maximum number of bytes at the start of the first line that are searched for the column
/// separator.
const FIRST_LINE_BYTES_MAX: u64 = 8 << 10;

/// Characters that may separate the columns.
const DELIMITERS: [u8; 4] = [b'\t', b';', b',', b' '];

/// Detects the column separator from the first line of the file.
///
/// - If the line begins with a JID, the separator is the character after the JID.
/// - Otherwise the line is a header, and the separator is the first entry of [`DELIMITERS`] that
///   occurs in it. The space is tried last, because it may be part of a column name.
fn delimiter(line: &[u8]) -> u8 {
    let line = line.trim_ascii();
    let first = line.iter().position(|byte| DELIMITERS.contains(byte));
    match first.and_then(|at| line.split_at_checked(at)) {
        Some((account, [delimiter, ..])) if account.contains(&b'@') => *delimiter,
        _ => DELIMITERS.into_iter().find(|delimiter| line.contains(delimiter)).unwrap_or(b' '),
    }
}

/// Reads a list of accounts. If the first line has no JID, it is skipped as a header.
pub(super) fn read(path: &Path, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
    let mut text = open_text(path).map_err(ImportFileError::file(path))?;
    let mut first = Vec::new();
    let read = text.by_ref().take(FIRST_LINE_BYTES_MAX).read_until(b'\n', &mut first);
    read.map_err(ImportFileError::file(path))?;
    let delimiter = delimiter(&first);
    let mut rows = ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(delimiter)
        .trim(Trim::None)
        .from_reader(first.chain(text));
    let origin = |line: u64| ImportOrigin { file: path.into(), line };
    let mut row = StringRecord::new();
    let mut is_first = true;
    loop {
        let line = rows.position().line();
        match rows.read_record(&mut row) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error) => {
                let why = match error.into_kind() {
                    ErrorKind::Io(error) => return Err(ImportFileError::file(path)(error)),
                    ErrorKind::Utf8 { .. } => "it is not valid UTF-8".to_owned(),
                    other => format!("it cannot be read: {other:?}"),
                };
                return Err(ImportFileError::Content { origin: origin(line), why });
            }
        }
        let line = row.position().map_or(line, |position| position.line());
        let account = row.get(0).unwrap_or_default().trim();
        let has_names = std::mem::take(&mut is_first) && !account.contains('@');
        if has_names || account.is_empty() && row.len() < 2 {
            continue;
        }
        // the columns may be separated by several spaces
        let columns = row.iter().skip(1).take(if delimiter == b' ' { usize::MAX } else { 1 });
        let password = columns.into_iter().find(|column| !column.is_empty());
        let skipped = |account: &str, why: &str| ImportRecord::AccountSkipped {
            account: account.to_owned(),
            why: why.to_owned(),
        };
        let record = match (BareJid::parse(account), password) {
            (Err(_), _) => skipped(account, "it is not a valid account address"),
            (Ok(jid), None) => skipped(jid.as_str(), "it has no password"),
            (Ok(jid), Some(password)) => ImportRecord::Account {
                jid: jid.as_str().to_owned(),
                password: Some(password.to_owned()),
            },
        };
        sink(origin(line), record)?;
        sink(origin(line), ImportRecord::AccountEnd)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::import::source::tests::describe_records;

    #[test]
    fn account_lists_are_read_in_common_formats() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("accounts.csv");
        let utf_16 = |text: &str| -> Vec<u8> {
            [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect()
        };
        let two = ["romeo@im \"wherefore, art\"", "juliet@im \"x\""];
        for text in [
            b"romeo@im,\"wherefore, art\"\njuliet@im,x\n".to_vec(),
            b"\xef\xbb\xbfaccount;password\r\nromeo@im;wherefore, art\r\njuliet@im;x".to_vec(),
            utf_16("Account\tPassword\tNote\r\nromeo@im\twherefore, art\t1\r\njuliet@im\tx\t\r\n"),
            b"romeo@im  \"wherefore, art\"\n\njuliet@im x\n".to_vec(),
        ] {
            std::fs::write(&path, &text).expect("writable");
            let found = describe_records(|sink| read(&path, sink));
            assert_eq!(found, two, "{}", String::from_utf8_lossy(&text));
        }
    }

    #[test]
    fn an_empty_password_is_a_missing_one() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("accounts.csv");
        for delimiter in [',', ';', '\t'] {
            let text =
                "account,password,name\na@im,1,A\nb@im,,B\n".replace(',', &delimiter.to_string());
            std::fs::write(&path, text).expect("writable");
            let expected = ["a@im \"1\"", "line 3: b@im: it has no password"];
            assert_eq!(describe_records(|sink| read(&path, sink)), expected);
        }
    }

    #[test]
    fn invalid_accounts_are_reported_with_their_line() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("accounts.csv");
        std::fs::write(&path, "a@im,1\nb@im\nromeo im,3\n,4\nc@im,5\n").expect("writable");
        let expected = [
            "a@im \"1\"",
            "line 2: b@im: it has no password",
            "line 3: romeo im: it is not a valid account address",
            "line 4: : it is not a valid account address",
            "c@im \"5\"",
        ];
        assert_eq!(describe_records(|sink| read(&path, sink)), expected);
    }
}
