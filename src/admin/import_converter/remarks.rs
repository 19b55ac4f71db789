//! Collects what the import leaves out of an element that it takes over: attributes, children and
//! options that this server has no place for.

use jabiru_xml::element::Element;
use jabiru_xmpp::namespaces::DATA;
use serde::{Deserialize, Serialize};

/// A part of an element that was not imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRemark {
    /// The index of the element in its part.
    pub element: usize,
    /// The row in the table at the end of the report. It names no account.
    pub kind: String,
    /// What was left out, and why.
    pub why: String,
}

/// What the report says about one part of an import, besides the elements that were left out.
#[derive(Debug, Default)]
pub(crate) struct Remarks {
    /// The index of the element that is being converted.
    pub(crate) element: usize,
    pub(crate) all: Vec<ImportRemark>,
    /// Advice for the operator, which the report prints once.
    pub(crate) warnings: Vec<String>,
}

impl Remarks {
    pub(crate) fn add(&mut self, kind: &str, why: impl Into<String>) {
        self.all.push(ImportRemark { element: self.element, kind: kind.into(), why: why.into() });
    }

    pub(crate) fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Names each attribute and child of `element` that is not in the lists of what the caller
    /// reads or knows not to matter.
    pub(crate) fn add_unread(&mut self, element: &Element, attributes: &[&str], children: &[&str]) {
        self.add_unread_attributes(element, attributes);
        for child in element.elements().filter(|child| !children.contains(&child.name.as_str())) {
            self.add_unsupported(&format!("<{}/> of <{}/>", child.name, element.name));
        }
    }

    /// As [`Self::add_unread`], for an element whose children are all read.
    pub(super) fn add_unread_attributes(&mut self, element: &Element, attributes: &[&str]) {
        let is_known = |name: &str| attributes.contains(&name) || name.starts_with("xml");
        for (name, _) in element.attributes().filter(|(name, _)| !is_known(name)) {
            self.add_unsupported(&format!("attribute {name} of <{}/>", element.name));
        }
    }

    fn add_unsupported(&mut self, kind: &str) {
        self.add(kind, format!("{kind}: it is not supported"));
    }

    /// Names each field of `form` that `own_form` lacks, unless it is without a value or
    /// `has_no_effect` for its name and first value. `kind` says what the fields are.
    pub(super) fn add_unknown_fields(
        &mut self,
        kind: &str,
        (form, own_form): (&Element, &Element),
        has_no_effect: impl Fn(&str, &str) -> bool,
    ) {
        for field in fields(form) {
            let name = field.attribute("var").unwrap_or_default();
            let value = field.find("value", DATA).map(Element::own_text).unwrap_or_default();
            let is_known = fields(own_form).any(|own| own.attribute("var") == Some(name));
            if !is_known && !value.is_empty() && !has_no_effect(name, &value) {
                self.add_unsupported(&format!("{kind} {name}"));
            }
        }
    }
}

/// The fields of a data form.
pub(super) fn fields(form: &Element) -> impl Iterator<Item = &Element> {
    form.elements().filter(|child| child.is("field", DATA))
}
