//! The namespace declarations in force while `element` builds a tree.
//!
//! The resolver of quick-xml searches all declarations for each name, and each element of a tree
//! holds a copy of its namespace. Here a lookup does not depend on the number of declarations, and
//! the size of the copies is limited.

use std::collections::HashMap;

use crate::escape::attribute_value;
use crate::namespaces::{XML_URI, XMLNS_URI};

/// Maximum number of characters in a namespace. Longer namespaces are truncated. This is an
/// unmeasured default, well above the length of any known namespace.
pub(super) const NS_CHARS_MAX: usize = 1_000;

/// Size up to which a namespace is always copied whole. This is an unmeasured default, above the
/// length of all namespaces that the server interprets.
pub(super) const SHORT_NS_BYTES_MAX: usize = 128;

/// Maximum total size of the copies of longer namespaces in one tree. Further copies are truncated
/// to [`SHORT_NS_BYTES_MAX`]. This is an unmeasured default.
pub(super) const LONG_NS_BYTES_MAX: usize = 256 << 10;

/// One declaration.
#[derive(Debug)]
struct Binding {
    /// Empty for the default namespace.
    prefix: String,
    /// The namespace, with resolved references.
    ns: String,
    is_truncated: bool,
    /// Depth of the element that declares it.
    depth: usize,
    /// Position of the declaration of the same prefix that this one hides.
    hidden: Option<usize>,
    /// Number of the last tag that got a copy of this declaration.
    copied_to: usize,
}

/// The declarations in force, outermost first.
#[derive(Debug, Default)]
pub(super) struct Bindings {
    all: Vec<Binding>,
    /// Position of the innermost declaration of the default namespace.
    default: Option<usize>,
    /// Position of the innermost declaration of each prefix.
    prefixes: HashMap<String, usize>,
    depth: usize,
    /// Number of start tags so far.
    tags: usize,
    /// Total size of the copies of long namespaces so far.
    long_ns_bytes: usize,
}

/// What an element needs in order to keep a prefixed attribute.
#[derive(Debug)]
pub(super) enum AttributePrefix<'a> {
    /// A declaration of the prefix, with this namespace.
    Undeclared(&'a str),
    /// Nothing: it got the declaration with an earlier attribute.
    Declared,
    /// The attribute cannot be kept. An unknown prefix would make the written element malformed,
    /// and a truncated namespace could turn two attributes into duplicates.
    Unusable,
}

impl Bindings {
    /// Begins an element.
    pub(super) fn open(&mut self) {
        self.depth += 1;
        self.tags += 1;
    }

    /// Ends an element, and removes its declarations.
    pub(super) fn close(&mut self) {
        while let Some(binding) = self.all.pop_if(|binding| binding.depth == self.depth) {
            match binding.hidden {
                hidden if binding.prefix.is_empty() => self.default = hidden,
                Some(hidden) => drop(self.prefixes.insert(binding.prefix, hidden)),
                None => drop(self.prefixes.remove(&binding.prefix)),
            }
        }
        self.depth = self.depth.saturating_sub(1);
    }

    /// Adds a declaration of the current element. `prefix` is empty for the default namespace, and
    /// `raw` is the value as written. Returns `false` if "Namespaces in XML" forbids it.
    pub(super) fn declare(&mut self, prefix: &str, raw: &str) -> bool {
        let position = self.all.len();
        let hidden = match (prefix, raw) {
            ("", _) => self.default.replace(position),
            ("xml", _) => return attribute_value(raw) == XML_URI,
            ("xmlns", _) | (_, XML_URI | XMLNS_URI) => return false,
            _ => self.prefixes.insert(prefix.to_owned(), position),
        };
        let is_truncated = raw.len() > NS_CHARS_MAX;
        let end = is_truncated.then(|| raw.char_indices().nth(NS_CHARS_MAX)).flatten();
        let ns = attribute_value(end.and_then(|(end, _)| raw.get(..end)).unwrap_or(raw));
        self.all.push(Binding {
            prefix: prefix.to_owned(),
            ns: ns.into_owned(),
            is_truncated,
            depth: self.depth,
            hidden,
            copied_to: 0,
        });
        true
    }

    /// The namespace of an element whose name has this prefix, or `None` if the prefix is unknown.
    /// `outer_ns` is the default namespace around the tree.
    pub(super) fn of_element(&mut self, prefix: Option<&str>, outer_ns: &str) -> Option<String> {
        let position = match prefix {
            None => self.default,
            Some("xml") => return Some(XML_URI.to_owned()),
            Some(prefix) => self.prefixes.get(prefix).copied(),
        };
        let ns = position.and_then(|position| self.all.get(position)).map(|binding| &binding.ns);
        let Some(ns) = ns.filter(|ns| !ns.is_empty()) else {
            return prefix.is_none().then(|| outer_ns.to_owned());
        };
        match may_copy(ns, &mut self.long_ns_bytes) {
            true => Some(ns.clone()),
            false => ns.get(..ns.floor_char_boundary(SHORT_NS_BYTES_MAX)).map(str::to_owned),
        }
    }

    /// Says what the current element needs for an attribute with this prefix.
    pub(super) fn of_attribute(&mut self, prefix: &str) -> AttributePrefix<'_> {
        let binding = self.prefixes.get(prefix).and_then(|position| self.all.get_mut(*position));
        let Some(binding) = binding.filter(|one| !one.is_truncated && !one.ns.is_empty()) else {
            return AttributePrefix::Unusable;
        };
        if binding.copied_to == self.tags {
            return AttributePrefix::Declared;
        }
        if !may_copy(&binding.ns, &mut self.long_ns_bytes) {
            return AttributePrefix::Unusable;
        }
        binding.copied_to = self.tags;
        AttributePrefix::Undeclared(&binding.ns)
    }
}

/// Whether a namespace may be copied whole. Adds the size of a long one to `long_ns_bytes`.
fn may_copy(ns: &str, long_ns_bytes: &mut usize) -> bool {
    if ns.len() <= SHORT_NS_BYTES_MAX {
        return true;
    }
    *long_ns_bytes = long_ns_bytes.saturating_add(ns.len());
    *long_ns_bytes <= LONG_NS_BYTES_MAX
}
