//! Finds out whether a backslash in the texts of a dump starts an escape sequence. It does for
//! MySQL, and does not for PostgreSQL and SQLite. `ejabberdctl export2sql` writes escape sequences
//! unless its `sql_type` is `sqlite`, and does not say which it has done.

use std::io::{self, BufRead};

use crate::source::SqlDialect;
use crate::sql::lexer::{SqlLexer, SqlToken};

/// What a dump shows about its backslashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Backslashes {
    /// The dump shows whether it has escape sequences, or it has no backslash.
    Known { are_escapes: bool },
    /// An export of ejabberd can be read in both ways, and one is far more likely. `line` has the
    /// first text that depends on it.
    Likely { are_escapes: bool, line: u64 },
    /// Nothing shows how to read the backslash at `line`.
    Unknown { line: u64 },
}

const ESCAPES: Backslashes = Backslashes::Known { are_escapes: true };
const PLAIN: Backslashes = Backslashes::Known { are_escapes: false };

/// Reads as much of a dump as is needed to tell. `dialect` is what the operator has named.
pub(super) fn detect(input: impl BufRead, dialect: Option<SqlDialect>) -> io::Result<Backslashes> {
    match dialect {
        Some(SqlDialect::Mysql) => return Ok(ESCAPES),
        Some(SqlDialect::Sqlite) => return Ok(PLAIN),
        Some(SqlDialect::Postgresql) | None => {}
    }
    let mut lexer = SqlLexer::new(input, false);
    let (mut second_last, mut last) = (SqlToken::End, SqlToken::End);
    loop {
        let token = lexer.next_token()?;
        match &token {
            SqlToken::End | SqlToken::Truncated => return Ok(PLAIN),
            SqlToken::Comment(text) if contains(text, "Mnesia table") => {
                return if dialect.is_some() { Ok(ESCAPES) } else { detect_in_export(lexer) };
            }
            // old versions of PostgreSQL have escape sequences in all texts
            _ if second_last.is_word("standard_conforming_strings") => {
                return Ok(Backslashes::Known { are_escapes: token.is_word("off") });
            }
            SqlToken::Quoted { quote: b'\'', content } if content.contains(&b'\\') => {
                let line = lexer.token_line;
                return Ok(if dialect.is_some() { PLAIN } else { Backslashes::Unknown { line } });
            }
            _ if dialect.is_some() => {}
            _ if is_sign_of_mysql(&last, &token) => return Ok(ESCAPES),
            _ if is_sign_of_others(&last, &token) => return Ok(PLAIN),
            _ => {}
        }
        second_last = std::mem::replace(&mut last, token);
    }
}

fn contains(text: &[u8], part: &str) -> bool {
    memchr::memmem::find(text, part.as_bytes()).is_some()
}

/// Whether only MySQL and MariaDB write `token` after `last`.
fn is_sign_of_mysql(last: &SqlToken, token: &SqlToken) -> bool {
    match token {
        SqlToken::Comment(text) => {
            let mut names = ["MySQL", "MariaDB", "phpMyAdmin"].into_iter();
            text.starts_with(b"!") || text.starts_with(b"M!") || names.any(|it| contains(text, it))
        }
        // SQLite repeats such quotes where the statement that created a table had them
        SqlToken::Quoted { quote: b'`', .. } => last.is_word("into"),
        SqlToken::Symbol(b'=') => last.is_word("engine"),
        _ => last.is_word("lock") && token.is_word("tables"),
    }
}

/// Whether only PostgreSQL and SQLite write `token` after `last`.
fn is_sign_of_others(last: &SqlToken, token: &SqlToken) -> bool {
    let is_in_schema = matches!(token, SqlToken::Word(name) if name.starts_with(b"public."));
    is_in_schema
        || token.is_word("pragma")
        || token.is_word("stdin")
        || last.is_word("begin") && token.is_word("transaction")
}

/// Judges the texts of `ejabberdctl export2sql`. It doubles single quotes in both of its forms, so
/// the texts can be found without knowing the form.
fn detect_in_export(mut lexer: SqlLexer<impl BufRead>) -> io::Result<Backslashes> {
    let (mut first_line, mut has_clear_escape, mut has_path) = (None, false, false);
    let (mut is_after_into, mut is_account) = (false, false);
    loop {
        let token = lexer.next_token()?;
        is_account = if is_after_into { token.is_word("users") } else { is_account };
        is_after_into = token.is_word("into");
        let text = match token {
            SqlToken::End | SqlToken::Truncated => break,
            // written only for PostgreSQL
            SqlToken::Word(_) if token.is_word("cast") => return Ok(ESCAPES),
            SqlToken::Quoted { quote: b'\'', content } => content,
            _ => continue,
        };
        let mut at = 0;
        while let Some(&byte) = text.get(at) {
            match (byte, text.get(at + 1)) {
                (b'\\', Some(b'"' | b'\\')) => has_clear_escape = true,
                // names and passwords have no control characters
                (b'\\', Some(b'n' | b'r' | b't')) if !is_account => {
                    has_path |= is_after_drive_letter(&text, at);
                }
                // the form with escape sequences has none of these, and XML has no `\0` or `\b`
                (b'\\' | b'"' | b'\n' | b'\r' | b'\t', _) => return Ok(PLAIN),
                _ => {}
            }
            if byte == b'\\' {
                first_line = first_line.or(Some(lexer.token_line));
                at += 1;
            }
            at += 1;
        }
    }
    Ok(match first_line {
        Some(line) if !has_clear_escape => Backslashes::Likely { are_escapes: !has_path, line },
        _ => ESCAPES,
    })
}

/// Whether the backslash at `at` is the first one of a path such as `C:\temp`. As an escape
/// sequence, it would be a tab or a carriage return between a drive letter and the rest of a word.
fn is_after_drive_letter(text: &[u8], at: usize) -> bool {
    let Some((before, after)) = text.split_at_checked(at) else { return false };
    let is_drive = match before {
        [.., other, b'A'..=b'Z', b':'] => !other.is_ascii_alphanumeric(),
        _ => matches!(before, [b'A'..=b'Z', b':']),
    };
    is_drive && matches!(after, [_, b't' | b'r', b'a'..=b'z', ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dump_shows_how_to_read_its_backslashes() {
        let export = |table: &str, values: &str| {
            format!("-- \n-- Mnesia table: x\n--\ninsert into {table}(a) values ({values});")
        };
        let row = r"INSERT INTO a VALUES ('it\'s');";
        let likely = |are_escapes| Backslashes::Likely { are_escapes, line: 4 };
        for (dump, expected) in [
            (format!("-- phpMyAdmin SQL Dump\n{row}"), ESCAPES),
            (format!("/*!40101 SET NAMES utf8 */;\n{row}"), ESCAPES),
            (format!("CREATE TABLE a (b text) ENGINE=InnoDB;\n{row}"), ESCAPES),
            (row.replace(" a ", " `a` "), ESCAPES),
            (format!("SET standard_conforming_strings = off;\n{row}"), ESCAPES),
            (format!("SET standard_conforming_strings = on;\n{row}"), PLAIN),
            (row.replace(" a ", " public.a "), PLAIN),
            (format!("PRAGMA foreign_keys=OFF;\nCREATE TABLE `a` (b);\n{row}"), PLAIN),
            (format!("CREATE TABLE `a` (b);\n{row}"), Backslashes::Unknown { line: 2 }),
            ("INSERT INTO a VALUES ('MySQL dump');".into(), PLAIN),
            (export("a", r#"'C:\\temp', '<<\"a\">>'"#), ESCAPES),
            (export("a", r"'a\nb', CAST(1 as boolean)"), ESCAPES),
            (export("a", r#"'a\nb', '<<"a">>'"#), PLAIN),
            (export("a", "'a\\nb', 'a\nb'"), PLAIN),
            (export("a", r"'a\nb', 'C:\users'"), PLAIN),
            (export("a", r"'a\', 'b'"), PLAIN),
            (export("users", r"'pa\nss'"), PLAIN),
            (export("a", r"'in C:\temp\new'"), likely(false)),
            (export("a", r"'Plan B:\nrun\tnow'"), likely(true)),
        ] {
            assert_eq!(detect(dump.as_bytes(), None).expect("in memory"), expected, "{dump}");
        }
        for (dump, dialect, expected) in [
            (row.to_owned(), SqlDialect::Mysql, ESCAPES),
            (row.to_owned(), SqlDialect::Postgresql, PLAIN),
            (export("a", r"'a\nb'"), SqlDialect::Postgresql, ESCAPES),
            (export("a", r"'a\nb'"), SqlDialect::Sqlite, PLAIN),
        ] {
            let found = detect(dump.as_bytes(), Some(dialect)).expect("in memory");
            assert_eq!(found, expected, "{dump}");
        }
    }
}
