//! Collects the keys of `jabiru.toml`, and the files that they name.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use jabiru_util::units::{Size, Span};
use toml::{Table, Value};

use super::FILES_FOLDER;
use super::tree::Entry;

/// A key of Jabiru that takes an amount, and the amounts that it allows.
pub(super) struct Limit(pub(super) &'static str, pub(super) Unit, pub(super) RangeInclusive<u64>);

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Count,
    Bytes,
    Seconds,
}

impl Limit {
    fn read(&self, entry: &Entry) -> Option<u64> {
        if matches!(self.1, Unit::Seconds) { entry.seconds() } else { entry.number() }
    }

    /// The allowed amount that is closest to `amount`, which comes from `source`.
    pub(super) fn fit(&self, amount: u64, source: Option<&Entry>) -> (u64, Value) {
        let Self(key, unit, range) = self;
        let fitted = amount.clamp(*range.start(), *range.end());
        let value = match unit {
            Unit::Count => Value::from(i64::try_from(fitted).unwrap_or(i64::MAX)),
            Unit::Bytes if fitted % 1024 == 0 => Size::kibibytes(fitted >> 10).to_string().into(),
            Unit::Bytes => format!("{fitted}B").into(),
            Unit::Seconds => Span::seconds(fitted).to_string().into(),
        };
        match source {
            Some(entry) if fitted == amount => entry.take(key),
            Some(entry) => {
                entry.leave_out(&format!("{key} is {value}, the closest that it allows"))
            }
            None => {}
        }
        (fitted, value)
    }
}

/// An amount as a number and as it is written, and the key that has asked for it.
type AskedAmount<'a> = (u64, Value, Option<&'a Entry>);

#[derive(Default)]
pub(super) struct Output<'a> {
    /// Where the relative paths of `ejabberd.yml` start.
    pub(super) source_folder: PathBuf,
    keys: Table,
    /// Keys that may differ by domain, with the value of each host.
    by_host: BTreeMap<&'static str, BTreeMap<&'a str, Value>>,
    /// Amounts that cannot differ by host or port, each with all that were asked for.
    amounts: BTreeMap<&'static str, Vec<AskedAmount<'a>>>,
    /// The path of each file, by its content.
    pub(super) files: BTreeMap<String, String>,
}

impl<'a> Output<'a> {
    pub(super) fn new(source_folder: PathBuf) -> Self {
        Self { source_folder, ..Self::default() }
    }

    fn slot<'k>(&mut self, path: impl IntoIterator<Item = &'k str>) -> &mut Value {
        let mut path = path.into_iter();
        let first = self.keys.entry(path.next().unwrap_or_default()).or_insert(Table::new().into());
        path.fold(first, |value, name| {
            let table = value.as_table_mut().expect("no key is also a section");
            table.entry(name).or_insert(Table::new().into())
        })
    }

    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>) {
        *self.slot(key.split('.')) = value.into();
    }

    /// Sets `key` in the section `[section."name"]`.
    pub(super) fn set_in(&mut self, section: &str, name: &str, key: &str, value: impl Into<Value>) {
        *self.slot(section.split('.').chain([name]).chain(key.split('.'))) = value.into();
    }

    /// Adds a value to a list that does not have it.
    pub(super) fn push(&mut self, key: &str, value: impl Into<Value>) {
        let value = value.into();
        match self.slot(key.split('.')) {
            Value::Array(list) if list.contains(&value) => {}
            Value::Array(list) => list.push(value),
            new => *new = Value::Array(vec![value]),
        }
    }

    pub(super) fn set_for(&mut self, host: &'a str, key: &'static str, value: impl Into<Value>) {
        self.by_host.entry(key).or_default().insert(host, value.into());
    }

    /// Takes over the amount in `source` for one host.
    pub(super) fn copy_for(&mut self, host: &'a str, source: Option<&Entry>, limit: Limit) {
        if let Some(amount) = source.and_then(|entry| limit.read(entry)) {
            self.set_for(host, limit.0, limit.fit(amount, source).1);
        }
    }

    /// Sets an amount for the whole server. The largest one holds.
    pub(super) fn raise(&mut self, amount: u64, source: Option<&'a Entry>, limit: Limit) {
        let (amount, value) = limit.fit(amount, source);
        self.amounts.entry(limit.0).or_default().push((amount, value, source));
    }

    /// As [`raise`](Self::raise), with the amount in `source`.
    pub(super) fn copy(&mut self, source: Option<&'a Entry>, limit: Limit) {
        if let Some(amount) = source.and_then(|entry| limit.read(entry)) {
            self.raise(amount, source, limit);
        }
    }

    /// Adds a file, and returns its path for `jabiru.toml`.
    pub(super) fn file(&mut self, name: &str, content: &str) -> String {
        let path = format!("{FILES_FOLDER}/{}-{name}", self.files.len() + 1);
        self.files.entry(content.to_owned()).or_insert(path).clone()
    }

    /// Adds a file with the secret in `source`, if such a file can hold it.
    pub(super) fn secret_file(&mut self, name: &str, source: &Entry) -> Option<String> {
        let secret = source.text()?;
        if secret.is_empty() || secret.trim() != secret || secret.contains(['\n', '\r']) {
            source.leave_out("a secret must be one line, without spaces at its ends");
            return None;
        }
        let path = self.file(name, secret);
        source.take(&path);
        Some(path)
    }

    /// Returns all keys. A value on which all hosts agree goes into the general section.
    pub(super) fn finish(&mut self, host_count: usize) -> Table {
        for (key, all) in std::mem::take(&mut self.amounts) {
            let Some((largest, value, _)) = all.iter().max_by_key(|one| one.0) else { continue };
            for source in all.iter().filter(|one| one.0 != *largest).filter_map(|one| one.2) {
                source.leave_out(&format!("{key} is {value} for all hosts and ports"));
            }
            self.set(key, value.clone());
        }
        for (key, values) in std::mem::take(&mut self.by_host) {
            let is_common = |one: &&Value| {
                values.len() == host_count && values.values().all(|other| other == *one)
            };
            if let Some(common) = values.values().next().filter(is_common) {
                self.set(key, common.clone());
                continue;
            }
            for (host, value) in values {
                self.set_in("domain", host, key, value);
            }
        }
        std::mem::take(&mut self.keys)
    }
}

pub(super) fn table<const N: usize>(keys: [(&str, Value); N]) -> Table {
    keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}
