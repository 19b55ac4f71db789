//! Resolves the namespace prefixes within an element.

use smallvec::SmallVec;

use crate::xml::error::XmlError;
use crate::xml::escape::attribute_value;
use crate::xml::head::{Ns, Span};
use crate::xml::tag::QName;

const XML_URI: &str = "http://www.w3.org/XML/1998/namespace";
const XMLNS_URI: &str = "http://www.w3.org/2000/xmlns/";

/// A namespace declaration that is in force at the current position in the element.
#[derive(Debug, Clone, Copy)]
struct NamespaceDeclaration {
    /// Empty for the default namespace.
    prefix: Span,
    uri: Span,
}

/// The namespace declarations in force at the current position, outermost first. The list is empty
/// after each stanza, but is reused for the next stanza to avoid allocations.
#[derive(Debug, Default)]
pub struct Scope {
    declarations: SmallVec<[NamespaceDeclaration; 2]>,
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
        self.declarations.push(NamespaceDeclaration { prefix, uri });
        Ok(true)
    }

    /// Resolves the namespace of an element's name. Returns `None` if the name's prefix is not
    /// declared within the stanza.
    pub fn of_element(&self, name: QName, bytes: &[u8]) -> Option<Ns> {
        let prefix = name.prefix.bytes(bytes);
        match self.find(prefix, bytes) {
            Some(uri) => Some(Ns::Declared(uri)),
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
            Some(uri) => Ok(uri.of(bytes)),
            None if prefix == b"xml" => Ok(XML_URI),
            None => Err(XmlError::NotWellFormed),
        }
    }

    fn find(&self, prefix: &[u8], bytes: &[u8]) -> Option<Span> {
        let innermost_first = self.declarations.iter().rev();
        innermost_first
            .into_iter()
            .find(|declaration| declaration.prefix.bytes(bytes) == prefix)
            .map(|declaration| declaration.uri)
    }
}
