//! Reads a data form that a client has filled in (XEP-0004). A form that can be understood in more
//! than one way is refused, because its fields decide who may enter a room or read a PEP node.

use std::collections::BTreeMap;

use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::namespaces::DATA;

/// The fields of a form, by name.
#[derive(Debug)]
pub(super) struct SubmittedForm<'a>(BTreeMap<&'a str, FormField<'a>>);

/// A field of a [`SubmittedForm`].
#[derive(Debug, Clone, Copy)]
pub(super) struct FormField<'a>(&'a Element);

/// The error for a form with an invalid field.
pub(super) fn invalid_form(text: &'static str) -> StanzaError {
    StanzaError::from(StanzaCondition::NotAcceptable).with_text(text)
}

impl<'a> SubmittedForm<'a> {
    /// Collects the fields of `form`, except those of the type `fixed`, which only describe others.
    ///
    /// # Errors
    /// `not-acceptable` if a field is repeated or has no name.
    pub(super) fn read(form: &'a Element) -> Result<Self, StanzaError> {
        let mut fields = BTreeMap::new();
        for field in form.elements().filter(|child| child.is("field", DATA)) {
            let Some(var) = field.attribute("var") else {
                if field.attribute("type") == Some("fixed") {
                    continue;
                }
                return Err(invalid_form("a field of the form has no name"));
            };
            if fields.insert(var, FormField(field)).is_some() {
                return Err(invalid_form("a field of the form is repeated"));
            }
        }
        Ok(Self(fields))
    }

    /// All fields with their names.
    pub(super) fn fields(&self) -> impl Iterator<Item = (&'a str, FormField<'a>)> {
        self.0.iter().map(|(var, field)| (*var, *field))
    }

    /// [`FormField::text`] of the field `var`; `None` if the form lacks the field.
    pub(super) fn text(&self, var: &str) -> Result<Option<String>, StanzaError> {
        self.0.get(var).map(|field| field.text()).transpose()
    }

    /// [`FormField::boolean`] of the field `var`; `None` if the form lacks the field.
    pub(super) fn boolean(&self, var: &str) -> Result<Option<bool>, StanzaError> {
        self.0.get(var).map(|field| field.boolean()).transpose()
    }
}

impl FormField<'_> {
    /// The values that are not empty. A field without `<value/>` and one with an empty `<value/>`
    /// mean the same: the value is cleared.
    pub(super) fn values(self) -> impl Iterator<Item = String> {
        let values = self.0.elements().filter(|child| child.is("value", DATA));
        values.map(Element::own_text).filter(|value| !value.is_empty())
    }

    /// The only value; empty if there is none.
    ///
    /// # Errors
    /// `not-acceptable` if there are several values.
    pub(super) fn text(self) -> Result<String, StanzaError> {
        let mut values = self.values();
        let value = values.next().unwrap_or_default();
        match values.next() {
            None => Ok(value),
            Some(_) => Err(invalid_form("a field for one value has several")),
        }
    }

    /// The value of a boolean field (§3.3).
    ///
    /// # Errors
    /// `not-acceptable` for any other value. That includes an empty one: taken as false, it would
    /// open a room or delete the items of a PEP node.
    pub(super) fn boolean(self) -> Result<bool, StanzaError> {
        match self.text()?.trim() {
            "1" | "true" => Ok(true),
            "0" | "false" => Ok(false),
            _ => Err(invalid_form("a boolean field must be 1, true, 0 or false")),
        }
    }
}
