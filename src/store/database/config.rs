//! The section `[database]`.

use std::fmt;
use std::path::{Path, PathBuf};

use jabiru_util::units::{Size, Span};
use serde::{Deserialize, Serialize};

/// Where the database is, and how much of it a node holds in memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The URL of the database. Empty: the data is in the embedded store.
    pub url: DatabaseUrl,
    /// A file with the URL, in place of `url`.
    pub url_file: PathBuf,
    /// A file with the password, in place of one in the URL.
    pub password_file: PathBuf,
    /// The authorities that may sign the server's certificate. Empty: those of the system.
    pub ca_file: PathBuf,
    /// Where the relative paths in the URL begin.
    #[serde(skip)]
    pub folder: PathBuf,
    /// The schema that has the tables and views.
    pub schema: String,
    /// Maximum number of statements that this node has in progress.
    pub connections_max: usize,
    /// Size of the cache. Online accounts, open rooms and rows of the cluster stay beyond it.
    pub cache_bytes_max: Size,
    /// How many bytes of messages this node spools while the database is away.
    pub spool_bytes_max: Size,
    /// How long a stanza or a change waits for the database.
    pub wait_time_max: Span,
}

/// A URL that may contain a password, and is therefore never printed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DatabaseUrl(pub String);

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DatabaseUrl(..)")
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            url: DatabaseUrl::default(),
            url_file: PathBuf::new(),
            password_file: PathBuf::new(),
            ca_file: PathBuf::new(),
            folder: PathBuf::new(),
            schema: "jabiru".into(),
            connections_max: 10,
            cache_bytes_max: Size::kibibytes(256 << 10),
            spool_bytes_max: Size::kibibytes(4 << 20),
            wait_time_max: Span::seconds(30),
        }
    }
}

pub(super) fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

impl Config {
    /// Whether a database is configured.
    pub fn is_on(&self) -> bool {
        !self.url.0.is_empty() || is_set(&self.url_file)
    }

    /// The keys with wrong values, and what is wrong with each.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let is_plain =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
        let is_name = (1..=63).contains(&self.schema.len()) && self.schema.bytes().all(is_plain);
        let has_files = is_set(&self.password_file) || is_set(&self.ca_file);
        let checks = [
            (
                !self.url.0.is_empty() && is_set(&self.url_file),
                "database.url_file",
                "give either url or url_file",
            ),
            (has_files && !self.is_on(), "database.url", "files are named, but no database"),
            (
                self.is_on() && !cfg!(feature = "postgres"),
                "database.url",
                "this program was built without the feature `postgres`",
            ),
            (!is_name, "database.schema", "expected 1 to 63 of the characters a-z, 0-9 and _"),
            (
                self.schema.starts_with("pg_"),
                "database.schema",
                "PostgreSQL reserves the prefix pg_",
            ),
            (
                !(2..=1_000).contains(&self.connections_max),
                "database.connections_max",
                "expected a number from 2 to 1000",
            ),
            (
                !(1..=600).contains(&self.wait_time_max.get().as_secs()),
                "database.wait_time_max",
                "expected a time from 1s to 10m",
            ),
        ];
        checks
            .into_iter()
            .filter(|check| check.0)
            .map(|(_, key, text)| (key, text.into()))
            .collect()
    }

    /// The paths of the files that are named, and the folder of those in the URL.
    pub fn files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let folder = self.is_on().then_some(&mut self.folder);
        let files = [&mut self.url_file, &mut self.password_file, &mut self.ca_file];
        files.into_iter().filter(|path| is_set(path)).chain(folder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_that_would_change_a_statement_is_refused() {
        assert_eq!(Config::default().faults(), []);
        for schema in ["", "a\"b", "a;b", "A", "a b", "pg_a", &"a".repeat(64)] {
            let faults = Config { schema: schema.into(), ..Config::default() }.faults();
            assert_eq!(faults.first().map(|(key, _)| *key), Some("database.schema"), "{schema}");
        }
    }

    #[test]
    fn url_is_not_printed() {
        let config = Config { url: DatabaseUrl("postgres://a:hush@b".into()), ..Config::default() };
        assert!(!format!("{config:?}").contains("hush"));
    }
}
