//! A row of an SQL dump. It remembers which of its columns were read, so that the import can name
//! the others.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::source::decode_hex;

/// A table, with the columns for which a statement has values.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SqlTable {
    /// Tells the `SqlTable`s of one dump apart.
    pub(crate) number: usize,
    pub(crate) name: String,
    /// In lower case. Empty if the dump does not name them.
    pub(crate) columns: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SqlValue {
    Null,
    Text(String),
    /// Bytes that are not UTF-8. The cell holds them as text, once they have been read as that.
    Binary(Bytes, #[serde(skip)] OnceCell<String>),
    /// A value that is too large to be read.
    Oversized,
    /// An expression that is not understood.
    Unknown,
}

impl SqlValue {
    pub(super) fn of_bytes(bytes: Vec<u8>) -> Self {
        match String::from_utf8(bytes) {
            Ok(text) => Self::Text(text),
            Err(error) => Self::Binary(error.into_bytes().into(), OnceCell::new()),
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Text(text) => text.len(),
                Self::Binary(bytes, _) => bytes.len(),
                _ => 0,
            }
    }
}

/// The values of a row, each with whether it was read.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SqlValues(Vec<(SqlValue, Cell<bool>)>);

impl SqlValues {
    pub(super) fn new(values: Vec<SqlValue>) -> Self {
        Self(values.into_iter().map(|value| (value, Cell::new(false))).collect())
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.0.iter().map(|(value, _)| value.size_bytes()).sum()
    }

    /// Whether both rows have the same values, whichever were read.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.0.iter().map(|(value, _)| value).eq(other.0.iter().map(|(value, _)| value))
    }
}

#[derive(Debug)]
pub(crate) struct SqlRow {
    pub(crate) table: Arc<SqlTable>,
    /// The line at which the row begins; the first is 1.
    pub(crate) line: u64,
    pub(crate) values: SqlValues,
}

impl SqlRow {
    fn value(&self, column: &str) -> Option<&SqlValue> {
        let at = self.table.columns.iter().position(|known| known == column)?;
        let (value, is_read) = self.values.0.get(at)?;
        is_read.set(true);
        Some(value)
    }

    /// Whether the table has this column.
    pub(crate) fn has(&self, column: &str) -> bool {
        self.table.columns.iter().any(|known| known == column)
    }

    /// The value of a column; `None` for NULL, or if there is no such column. Bytes that are not
    /// UTF-8 become U+FFFD, and a value that could not be read is empty: see [`Self::damage`].
    pub(crate) fn get(&self, column: &str) -> Option<&str> {
        match self.value(column)? {
            SqlValue::Null => None,
            SqlValue::Text(text) => Some(text),
            SqlValue::Binary(bytes, text) => {
                Some(text.get_or_init(|| String::from_utf8_lossy(bytes).into_owned()))
            }
            SqlValue::Oversized | SqlValue::Unknown => Some(""),
        }
    }

    /// Like [`Self::get`], but an empty text instead of `None`.
    pub(crate) fn text(&self, column: &str) -> &str {
        self.get(column).unwrap_or_default()
    }

    /// The value of a boolean column, as any of the databases writes it.
    pub(crate) fn is_true(&self, column: &str) -> bool {
        matches!(self.text(column), "1" | "t" | "true" | "TRUE" | "\u{1}")
    }

    /// The value of a binary column. PostgreSQL writes it as `\x` and hexadecimal digits.
    pub(crate) fn bytes(&self, column: &str) -> Bytes {
        match self.value(column) {
            Some(SqlValue::Binary(bytes, _)) => bytes.clone(),
            Some(SqlValue::Text(text)) => {
                let decoded = text.strip_prefix("\\x").and_then(decode_hex);
                decoded.unwrap_or_else(|| text.as_bytes().to_vec()).into()
            }
            _ => Bytes::new(),
        }
    }

    fn columns(&self) -> impl Iterator<Item = (&str, &SqlValue, bool)> {
        let all = self.table.columns.iter().zip(&self.values.0);
        all.map(|(name, (value, is_read))| (name.as_str(), value, is_read.get()))
    }

    /// The columns that were not read, although they have a value other than NULL, 0, false or the
    /// empty text.
    pub(crate) fn unread_columns(&self) -> impl Iterator<Item = &str> {
        self.columns().filter_map(|(name, value, is_read)| match value {
            _ if is_read => None,
            SqlValue::Null => None,
            SqlValue::Text(text) if matches!(&**text, "" | "0" | "f" | "false" | "FALSE") => None,
            _ => Some(name),
        })
    }

    /// The columns that were read, but did not give their true value, each with the reason.
    pub(crate) fn damage(&self) -> impl Iterator<Item = (&str, &'static str)> {
        self.columns().filter_map(|(name, value, is_read)| match value {
            _ if !is_read => None,
            SqlValue::Binary(_, text) if text.get().is_some() => {
                Some((name, "it is not UTF-8: the characters that cannot be read are replaced"))
            }
            SqlValue::Oversized => Some((name, "it has more than 8 MiB")),
            SqlValue::Unknown => Some((name, "it is an SQL expression that is not understood")),
            _ => None,
        })
    }
}
