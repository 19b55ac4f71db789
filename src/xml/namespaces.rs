//! Resolves the namespace prefixes within an element.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hasher, RandomState};
use std::sync::LazyLock;

use smallvec::SmallVec;

use crate::error::XmlError;
use crate::escape::attribute_value;
use crate::head::{Ns, Span};
use crate::tag::QName;

pub(super) const XML_URI: &str = "http://www.w3.org/XML/1998/namespace";
pub(super) const XMLNS_URI: &str = "http://www.w3.org/2000/xmlns/";

/// Number of declarations that are searched one by one. Further ones are found by the hash of their
/// prefix, so that the time of a lookup does not grow with their number. This is an unmeasured
/// default: few stanzas have more declarations in force at a time.
const SCANNED_MAX: usize = 8;

/// Hashes prefixes and namespaces. Its key is random, so a peer cannot produce collisions.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// A random odd number. Multiplication with it is a universal hash function for short prefixes.
static MULTIPLIER: LazyLock<u64> = LazyLock::new(|| HASHER.hash_one(()) | 1);

/// A stanza can have 50,000 prefixed attributes, and is read several times on its way, so prefixes
/// that fit into a word are hashed by one multiplication.
fn hash_of_prefix(prefix: &[u8]) -> u64 {
    if prefix.len() > size_of::<u64>() {
        return HASHER.hash_one(prefix);
    }
    let word = prefix.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    // the high bits of the product are the random ones, and a table takes the low bits of a hash
    word.wrapping_mul(*MULTIPLIER).swap_bytes()
}

/// The hasher for keys that are hashes.
#[derive(Debug, Default)]
struct Prehashed(u64);

impl Hasher for Prehashed {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |hash, byte| hash.rotate_left(8) ^ u64::from(*byte));
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// A namespace declaration that is in force at the current position in the element.
#[derive(Debug, Clone, Copy)]
struct NamespaceDeclaration {
    /// Empty for the default namespace.
    prefix: Span,
    uri: Span,
    /// Hash of the unescaped namespace. It is 0 for the default namespace and the prefix `xml`.
    uri_hash: u64,
}

/// Finds the declarations after the first [`SCANNED_MAX`] by the hash of their prefix.
#[derive(Debug, Default)]
struct PrefixIndex {
    /// For each hash, the position of the innermost declaration in `entries`.
    innermost: HashMap<u64, usize, BuildHasherDefault<Prehashed>>,
    /// For each declaration, the hash of its prefix, and the position of the declaration with the
    /// same hash that it hides.
    entries: Vec<(u64, Option<usize>)>,
}

impl PrefixIndex {
    fn push(&mut self, prefix: &[u8]) {
        let hash = hash_of_prefix(prefix);
        let hidden = self.innermost.insert(hash, self.entries.len());
        self.entries.push((hash, hidden));
    }

    fn truncate(&mut self, length: usize) {
        for (hash, hidden) in self.entries.drain(length.min(self.entries.len())..).rev() {
            match hidden {
                Some(hidden) => self.innermost.insert(hash, hidden),
                None => self.innermost.remove(&hash),
            };
        }
    }

    /// Positions of the declarations whose prefix has the same hash, innermost first.
    fn candidates(&self, prefix: &[u8]) -> impl Iterator<Item = usize> {
        let innermost = self.innermost.get(&hash_of_prefix(prefix)).copied();
        std::iter::successors(innermost, |position| self.entries.get(*position)?.1)
    }
}

/// The namespace declarations in force at the current position, outermost first. The list is empty
/// after each stanza, but is reused for the next stanza to avoid allocations.
#[derive(Debug, Default)]
pub struct Scope {
    declarations: SmallVec<[NamespaceDeclaration; 2]>,
    /// Exists only while more than [`SCANNED_MAX`] declarations are in force.
    index: Option<Box<PrefixIndex>>,
}

impl Scope {
    /// Returns the number of declarations in force. Pass it to [`Self::back`] later to remove all
    /// declarations added since this call.
    pub fn mark(&self) -> usize {
        self.declarations.len()
    }

    /// Removes the declarations that were added after [`Self::mark`] returned `mark`.
    pub fn back(&mut self, mark: usize) {
        self.declarations.truncate(mark);
        match &mut self.index {
            Some(index) if mark > SCANNED_MAX => index.truncate(mark - SCANNED_MAX),
            Some(_) => self.index = None,
            None => {}
        }
    }

    /// Adds a namespace declaration to this scope if the attribute `name` is `xmlns` or
    /// `xmlns:prefix`. `uri` locates the attribute's value in `bytes`. Returns `false` for any
    /// other attribute.
    ///
    /// # Errors
    /// [`XmlError::NotWellFormed`] for what "Namespaces in XML" forbids: rebinding `xml` or
    /// `xmlns`, or a prefix with an empty namespace.
    pub fn declare(&mut self, name: QName, uri: Span, bytes: &[u8]) -> Result<bool, XmlError> {
        let prefix = if name.prefix.range().is_empty() {
            if name.local.bytes(bytes) != b"xmlns" {
                return Ok(false);
            }
            name.prefix
        } else {
            if name.prefix.bytes(bytes) != b"xmlns" {
                return Ok(false);
            }
            name.local
        };
        let value = attribute_value(uri.of(bytes));
        let allowed = match prefix.of(bytes) {
            "" => value != XML_URI && value != XMLNS_URI,
            "xml" => value == XML_URI,
            "xmlns" => false,
            _ => !value.is_empty() && value != XML_URI && value != XMLNS_URI,
        };
        if !allowed {
            return Err(XmlError::NotWellFormed);
        }
        let uri_hash = match prefix.bytes(bytes) {
            b"" | b"xml" => 0,
            _ => HASHER.hash_one(&value),
        };
        if self.declarations.len() >= SCANNED_MAX {
            self.index.get_or_insert_default().push(prefix.bytes(bytes));
        }
        self.declarations.push(NamespaceDeclaration { prefix, uri, uri_hash });
        Ok(true)
    }

    /// Resolves the namespace of an element's name. Returns `None` if the name's prefix is not
    /// declared within the stanza.
    pub fn of_element(&self, name: QName, bytes: &[u8]) -> Option<Ns> {
        let prefix = name.prefix.bytes(bytes);
        match self.find(prefix, bytes) {
            Some(declaration) => Some(Ns::Declared(declaration.uri)),
            None if prefix.is_empty() => Some(Ns::Inherited),
            None if prefix == b"xml" => Some(Ns::Xml),
            None => None,
        }
    }

    /// Returns the namespace that an attribute's prefix is bound to, still XML-escaped. Returns an
    /// empty string if the attribute has no prefix.
    ///
    /// # Errors
    /// [`XmlError::NotWellFormed`] for an undeclared prefix.
    pub fn of_attribute<'a>(&self, name: QName, bytes: &'a [u8]) -> Result<&'a str, XmlError> {
        let prefix = name.prefix.bytes(bytes);
        match self.find(prefix, bytes) {
            _ if prefix.is_empty() => Ok(""),
            Some(declaration) => Ok(declaration.uri.of(bytes)),
            None if prefix == b"xml" => Ok(XML_URI),
            None => Err(XmlError::NotWellFormed),
        }
    }

    /// Returns a hash of the namespace of a prefixed attribute, or `None` if the prefix is not
    /// declared. Unlike [`Self::of_attribute`], it takes no longer for a long namespace.
    pub(super) fn hash_of_attribute(&self, name: QName, bytes: &[u8]) -> Option<u64> {
        match name.prefix.bytes(bytes) {
            b"xml" => Some(0),
            prefix => self.find(prefix, bytes).map(|declaration| declaration.uri_hash),
        }
    }

    fn find(&self, prefix: &[u8], bytes: &[u8]) -> Option<&NamespaceDeclaration> {
        let has_prefix =
            |declaration: &&NamespaceDeclaration| declaration.prefix.bytes(bytes) == prefix;
        let Some(index) = &self.index else {
            return self.declarations.iter().rev().find(has_prefix);
        };
        let (scanned, indexed) = self.declarations.split_at_checked(SCANNED_MAX)?;
        let candidates = index.candidates(prefix).filter_map(|position| indexed.get(position));
        candidates.chain(scanned.iter().rev()).find(has_prefix)
    }
}
