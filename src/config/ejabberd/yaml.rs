//! Reads `ejabberd.yml` into a tree, and resolves aliases, included files, macros and keywords.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use jabiru_host::{fs, process};
use jabiru_util::units::utf8;
use saphyr_parser::{Event, Parser, ScalarStyle};

use super::tree::Entry;
use crate::config::source::ConfigError;

/// Values and bytes in all files together, with each copy that an alias or a macro makes. Unmeasured
/// defaults; the file that ejabberd ships has 200 values.
const VALUES_MAX: usize = 200_000;
const BYTES_MAX: usize = 16 << 20;
/// Nesting of values, of included files and of macros. It bounds all recursion over the tree.
const DEPTH_MAX: usize = 32;

type Macros = BTreeMap<String, Rc<Entry>>;

/// The configuration as ejabberd sees it.
pub(super) struct Document {
    pub(super) root: Entry,
    /// Keys that were used up in reading, for the report.
    pub(super) resolved: Vec<Entry>,
}

#[derive(Default)]
struct Reader {
    values: usize,
    bytes: usize,
    /// The chain of included files that leads to the current one.
    open_files: Vec<PathBuf>,
    macros: Macros,
    resolved: Vec<Entry>,
}

/// Reads `path`, whose absolute folder is `folder`.
pub(super) fn read(path: &Path, folder: &Path) -> Result<Document, ConfigError> {
    let mut reader = Reader::default();
    let variables = process::vars().filter_map(|(name, value)| {
        Some((name.strip_prefix("EJABBERD_MACRO_")?.to_owned(), value))
    });
    for (name, value) in variables.chain([("CONFIG_PATH".into(), folder.display().to_string())]) {
        reader.macros.insert(name, Rc::new(Entry { scalar: Some(value), ..Entry::default() }));
    }
    let text = read_text(path).map_err(|error| ConfigError {
        source_name: path.display().to_string(),
        line: None,
        key: None,
        message: format!("cannot be read: {error}"),
    })?;
    let mut root = reader.load(path, &text)?;
    reader.expand_all(&mut root)?;
    Ok(Document { root, resolved: reader.resolved })
}

/// Reads a file of limited size. Comments may be in any encoding.
pub(super) fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if fs::File::open(path)?.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > BYTES_MAX {
        return Err(io::Error::other(format!("it has more than {} MiB", BYTES_MAX >> 20)));
    }
    Ok(String::from_utf8_lossy(&utf8(bytes)).into_owned())
}

/// A list or map whose end the parser has not reached.
struct OpenCollection {
    entry: Entry,
    anchor: usize,
    is_map: bool,
    key: Option<Entry>,
}

impl OpenCollection {
    fn push(&mut self, mut value: Entry) -> Result<(), ConfigError> {
        if self.is_map {
            let Some(key) = self.key.take() else {
                self.key = Some(value);
                return Ok(());
            };
            let name = key.scalar.clone();
            let name = name.ok_or_else(|| key.error("expected a name; is this a template?"))?;
            if name.contains(':') && value.scalar.is_none() && value.line == 0 {
                return Err(key.error("expected a space after the colon"));
            }
            value.key = if name.is_empty() { "\"\"".into() } else { name };
            value.line = key.line;
        }
        if value.line == 0 {
            value.line = self.entry.line;
        }
        self.entry.children.push(value);
        Ok(())
    }

    /// Ends the collection, and resolves the merge key `<<`.
    fn close(mut self) -> (Entry, usize) {
        let children = &mut self.entry.children;
        let merged = Vec::from_iter(children.extract_if(.., |child| child.key == "<<"));
        let mut keys = BTreeSet::from_iter(children.iter().map(|c| c.key.clone()));
        let merged = merged.iter().flat_map(Entry::items);
        children.extend(merged.filter(|entry| keys.insert(entry.key.clone())).cloned());
        (self.entry, self.anchor)
    }
}

impl Reader {
    /// Counts `value`, which is inserted at `place` and at this depth, against the limits.
    fn count(&mut self, value: &Entry, place: &Entry, depth: usize) -> Result<(), ConfigError> {
        self.values += 1;
        self.bytes += value.key.len() + value.scalar.as_ref().map_or(0, String::len);
        if depth > DEPTH_MAX {
            let text = format!("values or macros are nested in a circle, or over {DEPTH_MAX} deep");
            return Err(place.error(text));
        }
        if self.values > VALUES_MAX || self.bytes > BYTES_MAX {
            return Err(place.error(format!(
                "with its aliases, macros and included files, the configuration has more than \
                 {VALUES_MAX} values or {} MiB",
                BYTES_MAX >> 20
            )));
        }
        value.children.iter().try_for_each(|child| self.count(child, place, depth + 1))
    }

    fn parse(&mut self, path: &Path, text: &str) -> Result<Entry, ConfigError> {
        let file: Rc<str> = path.display().to_string().into();
        let at = |line| Entry { file: Rc::clone(&file), line, ..Entry::default() };
        // the parser takes NUL for the end of the file
        if let Some((before, _)) = text.split_once('\0') {
            return Err(at(before.split('\n').count()).error("this is not text in UTF-8"));
        }
        self.bytes += text.len();
        let mut anchors = BTreeMap::<usize, Entry>::new();
        let mut open = Vec::<OpenCollection>::new();
        let mut root = None;
        for event in Parser::new_from_str(text) {
            let (event, span) = event.map_err(|error| {
                at(error.marker().line()).error(format!("this is not YAML: {}", error.info()))
            })?;
            let here = at(span.start.line());
            let (value, anchor) = match event {
                Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                    self.count(&here, &here, open.len())?;
                    let is_map = matches!(event, Event::MappingStart(..));
                    open.push(OpenCollection { entry: here, anchor, is_map, key: None });
                    continue;
                }
                Event::SequenceEnd | Event::MappingEnd => match open.pop() {
                    Some(collection) => collection.close(),
                    None => continue,
                },
                Event::Scalar(text, style, anchor, _) => {
                    self.count(&here, &here, open.len())?;
                    if text.contains(char::REPLACEMENT_CHARACTER) {
                        return Err(here.error("this is not text in UTF-8"));
                    }
                    // a missing value has no line of its own
                    if style == ScalarStyle::Plain && matches!(&*text, "" | "~" | "null") {
                        (at(0), anchor)
                    } else {
                        (Entry { scalar: Some(text.into_owned()), ..here.clone() }, anchor)
                    }
                }
                Event::Alias(anchor) => {
                    let value = anchors.get(&anchor);
                    let value = value.ok_or_else(|| here.error("this alias contains itself"))?;
                    self.count(value, &here, open.len())?;
                    (value.clone(), 0)
                }
                _ => continue,
            };
            if anchor != 0 {
                self.count(&value, &here, 0)?;
                anchors.insert(anchor, value.clone());
            }
            match open.last_mut() {
                Some(parent) => parent.push(value)?,
                None if value.line == 0 => {}
                None if root.is_some() => return Err(value.error("expected one YAML document")),
                None if value.scalar.is_some() => {
                    return Err(value.error("expected the keys of ejabberd.yml, such as `hosts:`"));
                }
                None => root = Some(value),
            }
        }
        Ok(root.unwrap_or_else(|| at(1)))
    }

    fn load(&mut self, path: &Path, text: &str) -> Result<Entry, ConfigError> {
        let mut root = self.parse(path, text)?;
        self.open_files.push(fs::canonicalize(path).unwrap_or_default());
        self.include_files(&mut root, path.parent().unwrap_or(path))?;
        self.open_files.pop();
        Ok(root)
    }

    /// Replaces each `include_config_file` in `map` by the keys of its files.
    fn include_files(&mut self, map: &mut Entry, folder: &Path) -> Result<(), ConfigError> {
        for mut entry in std::mem::take(&mut map.children) {
            if entry.key != "include_config_file" {
                self.include_files(&mut entry, folder)?;
                map.children.push(entry);
                continue;
            }
            self.expand(&mut entry, &Macros::new(), 0)?;
            for file in entry.items() {
                map.children.extend(self.include(file, folder)?);
            }
            entry.take("the keys of the file are read");
            self.resolved.push(entry);
        }
        Ok(())
    }

    fn include(&mut self, file: &Entry, folder: &Path) -> Result<Vec<Entry>, ConfigError> {
        let path = folder.join(file.scalar.as_ref().unwrap_or(&file.key));
        let failed = |why: String| file.error(format!("{} {why}", path.display()));
        let unreadable = |error| failed(format!("cannot be read: {error}"));
        if self.open_files.contains(&fs::canonicalize(&path).map_err(unreadable)?) {
            return Err(failed("is included in a circle".into()));
        }
        if !fs::is_file(&path) {
            return Err(failed("is not a file".into()));
        }
        self.count(file, file, self.open_files.len())?;
        let mut keys = self.load(&path, &read_text(&path).map_err(unreadable)?)?.children;
        for filter in file.items().into_iter().filter(|_| file.scalar.is_none()) {
            let is_allowed = match &*filter.key {
                "allow_only" => true,
                "disallow" => false,
                _ => return Err(filter.error("expected allow_only or disallow")),
            };
            let names = filter.texts();
            for entry in keys.extract_if(.., |entry| names.contains(&&*entry.key) != is_allowed) {
                entry.needless("include_config_file excludes it");
                self.resolved.push(entry);
            }
        }
        Ok(keys)
    }

    /// Removes the definitions with this key from `map`. The first one of a name holds.
    fn take_definitions(&mut self, map: &mut Entry, key: &str) -> Macros {
        let mut macros = Macros::new();
        for block in map.children.extract_if(.., |entry| entry.key == key) {
            for one in block.options().0 {
                if macros.contains_key(&one.key) {
                    one.leave_out("the first definition holds");
                }
                macros.entry(one.key.clone()).or_insert_with(|| Rc::new(one.clone()));
                one.take("replaced where it is used");
            }
            block.take("");
            self.resolved.push(block);
        }
        macros
    }

    fn expand_all(&mut self, root: &mut Entry) -> Result<(), ConfigError> {
        for key in ["define_macro", "define_keyword"] {
            for (name, value) in self.take_definitions(root, key) {
                self.macros.entry(name).or_insert(value);
            }
        }
        let is_modules = |entry: &Entry| entry.key == "modules";
        let modules = Vec::from_iter(root.children.iter().filter(|one| is_modules(one)).cloned());
        let blocks = root.children.iter_mut().filter(|entry| entry.key == "host_config");
        for host in blocks.flat_map(|block| &mut block.children) {
            let keywords = self.take_definitions(host, "define_keyword");
            if keywords.is_empty() {
                continue;
            }
            // a host's keywords also apply to the general modules, so it gets a copy of them
            if !host.children.iter().any(is_modules) {
                modules.iter().try_for_each(|entry| self.count(entry, host, 0))?;
                host.children.extend(modules.iter().cloned());
            }
            self.expand(host, &keywords, 0)?;
        }
        self.expand(root, &Macros::new(), 0)
    }

    /// Replaces values that are the name of a macro, and `@NAME@` in texts. `@HOST@` stays.
    fn expand(&mut self, entry: &mut Entry, own: &Macros, depth: usize) -> Result<(), ConfigError> {
        let Some(text) = entry.scalar.take() else {
            return entry.children.iter_mut().try_for_each(|one| self.expand(one, own, depth + 1));
        };
        if let Some(value) = own.get(&text).or(self.macros.get(&text)).cloned() {
            self.count(&value, entry, depth)?;
            entry.scalar.clone_from(&value.scalar);
            entry.children.clone_from(&value.children);
            return self.expand(entry, own, depth + 1);
        }
        let mut expanded = String::new();
        let mut rest = &*text;
        while let Some((before, tail)) = rest.split_once('@') {
            expanded += before;
            let is_defined = |name| own.contains_key(name) || self.macros.contains_key(name);
            match tail.split_once('@').filter(|(name, _)| *name != "HOST" && is_defined(*name)) {
                Some((name, after)) => {
                    let mut part = Entry { scalar: Some(name.into()), ..entry.clone() };
                    self.expand(&mut part, own, depth + 1)?;
                    expanded += &part.scalar.ok_or_else(|| entry.error("its keyword is a list"))?;
                    rest = after;
                }
                None => {
                    expanded.push('@');
                    rest = tail;
                }
            }
        }
        entry.scalar = Some(expanded + rest);
        Ok(())
    }
}
