//! The keys of `ejabberd.yml` as a tree. Each remembers its line, and what has become of it.
//!
//! A method that finds a value of the wrong form marks its key as invalid and returns nothing. So
//! the translation goes on, and names all mistakes at its end.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use jabiru_xmpp::jid::Domain;

use crate::config::source::ConfigError;

/// The value of `infinity`.
pub(super) const UNLIMITED: u64 = u64::MAX;

/// What has become of a key. If hosts differ in it, the later variant is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Needless,
    TakenOver,
    LeftOut,
    Invalid,
}

/// A key with its value, or an item of a list. As in ejabberd, a map is a list of keys.
#[derive(Clone, Default)]
pub(super) struct Entry {
    pub(super) file: Rc<str>,
    pub(super) line: usize,
    /// Empty for an item of a list.
    pub(super) key: String,
    pub(super) scalar: Option<String>,
    pub(super) children: Vec<Entry>,
    /// The outcome and its reason, which never quotes a value: it may be a secret.
    pub(super) verdict: RefCell<Option<(Outcome, String)>>,
    /// Whether the children are judged one by one. Otherwise they share this entry's verdict.
    pub(super) is_opened: Cell<bool>,
}

impl Entry {
    pub(super) fn error(&self, message: impl Into<String>) -> ConfigError {
        ConfigError {
            source_name: self.file.to_string(),
            line: Some(self.line),
            key: Some(self.key.clone()).filter(|key| !key.is_empty()),
            message: message.into(),
        }
    }

    fn judge(&self, outcome: Outcome, reason: &str) {
        let mut verdict = self.verdict.borrow_mut();
        if verdict.as_ref().is_none_or(|(former, _)| *former < outcome) {
            *verdict = Some((outcome, reason.to_owned()));
        }
    }

    pub(super) fn needless(&self, reason: &str) {
        self.judge(Outcome::Needless, reason);
    }

    pub(super) fn take(&self, target: &str) {
        self.judge(Outcome::TakenOver, target);
    }

    pub(super) fn leave_out(&self, reason: &str) {
        self.judge(Outcome::LeftOut, reason);
    }

    pub(super) fn refuse(&self, expected: &str) {
        self.judge(Outcome::Invalid, &format!("expected {expected}"));
    }

    pub(super) fn parse<'a, T>(
        &'a self,
        expected: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Option<T> {
        let value = self.scalar.as_deref().and_then(parse);
        if value.is_none() {
            self.refuse(expected);
        }
        value
    }

    pub(super) fn text(&self) -> Option<&str> {
        self.parse("a single value", Some)
    }

    pub(super) fn is(&self, text: &str) -> bool {
        self.scalar.as_deref() == Some(text)
    }

    pub(super) fn one_of(&self, words: &[&str]) -> Option<&str> {
        let expected = format!("one of {}", words.join(", "));
        self.parse(&expected, |text| words.contains(&text).then_some(text))
    }

    pub(super) fn is_on(&self) -> bool {
        let flag = self.parse("true or false", |text| match &*text.to_lowercase() {
            "true" | "on" | "yes" | "y" => Some(true),
            "false" | "off" | "no" | "n" => Some(false),
            _ => None,
        });
        flag == Some(true)
    }

    pub(super) fn number(&self) -> Option<u64> {
        self.parse("a whole number", parse_number)
    }

    /// A time in seconds, or one with a unit, such as `5 min`.
    pub(super) fn seconds(&self) -> Option<u64> {
        let with_unit = |text: &str| {
            let (count, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
            let millis = match &*unit.trim().to_lowercase() {
                "ms" | "msec" | "millisec" | "millisecond" | "milliseconds" => 1,
                "s" | "sec" | "secs" | "second" | "seconds" => 1_000,
                "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
                "h" | "hour" | "hours" => 3_600_000,
                "d" | "day" | "days" => 86_400_000,
                _ => return None,
            };
            Some(count.parse::<u64>().ok()?.saturating_mul(millis).div_ceil(1_000))
        };
        self.parse("a time, as 30 or 5 min", |text| parse_number(text).or_else(|| with_unit(text)))
    }

    pub(super) fn key_as_domain(&self) -> Option<String> {
        let domain = parse_domain(&self.key);
        if domain.is_none() {
            self.refuse("a domain as the key");
        }
        domain
    }

    /// The keys and scalars in this value, however its lists are nested. A scalar is a list of one.
    pub(super) fn items(&self) -> Vec<&Self> {
        if self.scalar.is_some() {
            return vec![self];
        }
        let children = self.children.iter();
        children.flat_map(|one| if one.key.is_empty() { one.items() } else { vec![one] }).collect()
    }

    /// The [`items`](Self::items) of a list of scalars.
    pub(super) fn texts(&self) -> Vec<&str> {
        self.items().into_iter().filter_map(Self::text).collect()
    }

    /// The keys of a map. Each then needs a verdict, or is reported as left out.
    pub(super) fn options(&self) -> Options<'_> {
        self.is_opened.set(true);
        let mut entries = self.items();
        entries.retain(|entry| {
            let is_key = self.scalar.is_none() && !entry.key.is_empty();
            if !is_key {
                entry.refuse("options, each as `name: value` with a space after the colon");
            }
            is_key
        });
        Options(entries)
    }
}

/// The keys of a map.
#[derive(Clone, Default)]
pub(super) struct Options<'a>(pub(super) Vec<&'a Entry>);

impl<'a> Options<'a> {
    pub(super) fn of(entry: Option<&'a Entry>) -> Self {
        entry.map(Entry::options).unwrap_or_default()
    }

    pub(super) fn all(&self, key: &str) -> Vec<&'a Entry> {
        self.0.iter().copied().filter(|entry| entry.key == key).collect()
    }

    /// The entry of a key that may have only one value.
    pub(super) fn get(&self, key: &str) -> Option<&'a Entry> {
        let all = self.all(key);
        let (first, others) = all.split_first()?;
        for other in others {
            other.needless("repeated");
            if other.scalar.is_none() || other.scalar != first.scalar {
                other.refuse(&format!("this key only once; it is in line {} too", first.line));
            }
        }
        Some(first)
    }

    /// The entry of a key whose last value holds.
    pub(super) fn last(&self, key: &str) -> Option<&'a Entry> {
        let mut all = self.all(key);
        let last = all.pop();
        all.iter().for_each(|entry| entry.needless("replaced by a later value"));
        last
    }

    /// As [`get`](Self::get), and notes that the value goes into `target`.
    pub(super) fn take(&self, key: &str, target: &str) -> Option<&'a Entry> {
        self.get(key).inspect(|entry| entry.take(target))
    }

    pub(super) fn is_on(&self, key: &str, target: &str) -> bool {
        self.take(key, target).is_some_and(Entry::is_on)
    }

    /// The keys of all maps with this name, which ejabberd joins.
    pub(super) fn joined(&self, key: &str) -> Self {
        let maps = self.all(key).into_iter().inspect(|map| map.take(""));
        Self(maps.flat_map(|map| map.options().0).collect())
    }

    /// The items of all lists with this name, which ejabberd joins.
    pub(super) fn list(&self, key: &str, target: &str) -> Vec<&'a Entry> {
        self.all(key).into_iter().inspect(|list| list.take(target)).flat_map(Entry::items).collect()
    }
}

pub(super) fn parse_number(text: &str) -> Option<u64> {
    match text {
        "infinity" | "infinite" | "unlimited" => Some(UNLIMITED),
        _ => text.parse().ok(),
    }
}

/// The normalised form of a domain.
pub(super) fn parse_domain(text: &str) -> Option<String> {
    Domain::parse(text).ok().map(|domain| domain.as_str().to_owned())
}
