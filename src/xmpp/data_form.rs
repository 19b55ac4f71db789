//! Data forms (XEP-0004): [`Form`] writes one, [`SubmittedForm`] reads one that was filled in.
//!
//! Reading takes time in proportion to the form, whose size the framer limits.

use std::collections::HashSet;

use jabiru_xml::element::Element;

use crate::error::{StanzaCondition, StanzaError};
use crate::namespaces::DATA;

/// Name of the field that says what a form is for (XEP-0068).
pub const FORM_TYPE: &str = "FORM_TYPE";

/// Type of a field (§3.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldType {
    /// Yes or no.
    Boolean,
    /// A text that describes other fields.
    Fixed,
    /// A value that clients send back without showing it.
    Hidden,
    /// Several addresses.
    JidMulti,
    /// One address.
    JidSingle,
    /// Several of the field's options.
    ListMulti,
    /// One of the field's options.
    ListSingle,
    /// Several lines of text.
    TextMulti,
    /// One line that clients hide while it is typed.
    TextPrivate,
    /// One line of text.
    TextSingle,
}

impl FieldType {
    fn word(self) -> &'static str {
        match self {
            Self::Boolean => "boolean",
            Self::Fixed => "fixed",
            Self::Hidden => "hidden",
            Self::JidMulti => "jid-multi",
            Self::JidSingle => "jid-single",
            Self::ListMulti => "list-multi",
            Self::ListSingle => "list-single",
            Self::TextMulti => "text-multi",
            Self::TextPrivate => "text-private",
            Self::TextSingle => "text-single",
        }
    }
}

/// A form that is being written. Its parts stand in the order of the calls.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Form(Element);

impl Form {
    /// A form for the recipient to fill in.
    pub fn request() -> Self {
        Self::of_kind("form")
    }

    /// A form that is filled in.
    pub fn submission() -> Self {
        Self::of_kind("submit")
    }

    /// A form that only reports values.
    pub fn result() -> Self {
        Self::of_kind("result")
    }

    fn of_kind(kind: &str) -> Self {
        Self(Element::new("x", DATA).attr("type", kind))
    }

    /// Adds the title for users.
    pub fn title(self, title: &str) -> Self {
        Self(self.0.child(Element::new("title", DATA).text(title)))
    }

    /// Adds instructions for users.
    pub fn instructions(self, text: &str) -> Self {
        Self(self.0.child(Element::new("instructions", DATA).text(text)))
    }

    /// Adds the field [`FORM_TYPE`], which belongs before the other fields.
    pub fn form_type(self, form_type: &str) -> Self {
        self.field(Field::new(FORM_TYPE, FieldType::Hidden).value(form_type))
    }

    /// Adds a field.
    pub fn field(self, field: Field) -> Self {
        Self(self.0.child(field.0))
    }

    /// Adds fields. Takes an `Option` as well.
    pub fn fields(self, fields: impl IntoIterator<Item = Field>) -> Self {
        fields.into_iter().fold(self, Self::field)
    }
}

impl From<Form> for Element {
    fn from(form: Form) -> Self {
        form.0
    }
}

/// A field of a [`Form`]. Its parts stand in the order of the calls.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Field(Element);

impl Field {
    /// A field without a value.
    pub fn new(var: &str, kind: FieldType) -> Self {
        Self(Self::untyped(var).0.attr("type", kind.word()))
    }

    /// A field whose type the recipient knows, as in a submission.
    pub fn untyped(var: &str) -> Self {
        Self(Element::new("field", DATA).attr("var", var))
    }

    /// A field with one line of text.
    pub fn text(var: &str, text: impl Into<String>) -> Self {
        Self::new(var, FieldType::TextSingle).value(text)
    }

    /// A boolean field with the value `1` or `0`.
    pub fn boolean(var: &str, value: bool) -> Self {
        Self::new(var, FieldType::Boolean).value(if value { "1" } else { "0" })
    }

    /// Adds the label that clients show.
    pub fn label(self, label: &str) -> Self {
        Self(self.0.attr("label", label))
    }

    /// Adds a value.
    pub fn value(self, value: impl Into<String>) -> Self {
        self.child(Element::new("value", DATA).text(value))
    }

    /// Adds values. Takes an `Option` as well.
    pub fn values(self, values: impl IntoIterator<Item: Into<String>>) -> Self {
        values.into_iter().fold(self, Self::value)
    }

    /// Adds an option of a list, which clients show as `label`.
    pub fn option(self, label: &str, value: &str) -> Self {
        let value = Element::new("value", DATA).text(value);
        self.child(Element::new("option", DATA).attr("label", label).child(value))
    }

    /// Adds options of a list that have no labels.
    pub fn options(self, values: impl IntoIterator<Item: Into<String>>) -> Self {
        values.into_iter().fold(self, |field, value| {
            field.child(Element::new("option", DATA).child(Element::new("value", DATA).text(value)))
        })
    }

    /// Says that the field must be filled in.
    pub fn required(self) -> Self {
        self.child(Element::new("required", DATA))
    }

    /// Adds an element of an extension, such as `<validate/>` (XEP-0122).
    pub fn child(self, child: Element) -> Self {
        Self(self.0.child(child))
    }
}

/// The fields of a form that was filled in. A form that can be understood in more than one way is
/// refused, because its fields may decide who enters a room or reads a PEP node.
///
/// The caller decides about unknown fields: it ignores them (§3.2) by asking for the known ones by
/// name, or refuses them while it goes through [`Self::fields`].
#[derive(Debug)]
pub struct SubmittedForm<'a>(Vec<SubmittedField<'a>>);

/// A field of a form that another party has written.
#[derive(Debug, Clone, Copy)]
pub struct SubmittedField<'a>(&'a Element);

/// The error for a form with an invalid field.
pub fn invalid_form(text: &'static str) -> StanzaError {
    StanzaError::from(StanzaCondition::NotAcceptable).with_text(text)
}

/// The fields of `form` in their order, also repeated ones and those without a name.
/// [`SubmittedForm::read`] refuses these.
pub fn unchecked_fields(form: &Element) -> impl Iterator<Item = SubmittedField<'_>> {
    form.elements().filter(|child| child.is("field", DATA)).map(SubmittedField)
}

impl<'a> SubmittedForm<'a> {
    /// Collects the fields of `form`, except unnamed ones of the type `fixed`, which only describe
    /// others.
    ///
    /// # Errors
    /// `not-acceptable` if a field is repeated or has no name.
    pub fn read(form: &'a Element) -> Result<Self, StanzaError> {
        let (mut fields, mut names) = (Vec::new(), HashSet::new());
        for field in unchecked_fields(form) {
            match field.0.attribute("var") {
                Some(var) if names.insert(var) => fields.push(field),
                Some(_) => return Err(invalid_form("a field of the form is repeated")),
                None if field.0.attribute("type") == Some("fixed") => {}
                None => return Err(invalid_form("a field of the form has no name")),
            }
        }
        Ok(Self(fields))
    }

    /// All fields with their names, in their order.
    pub fn fields(&self) -> impl Iterator<Item = (&'a str, SubmittedField<'a>)> {
        self.0.iter().map(|field| (field.var(), *field))
    }

    /// The field `var`; `None` if the form lacks it.
    pub fn field(&self, var: &str) -> Option<SubmittedField<'a>> {
        self.0.iter().copied().find(|field| field.var() == var)
    }

    /// The text of the field `var`; `None` if the form lacks the field.
    ///
    /// # Errors
    /// As [`SubmittedField::text`].
    pub fn text(&self, var: &str) -> Result<Option<String>, StanzaError> {
        self.field(var).map(SubmittedField::text).transpose()
    }

    /// The value of the boolean field `var`; `None` if the form lacks the field.
    ///
    /// # Errors
    /// As [`SubmittedField::boolean`].
    pub fn boolean(&self, var: &str) -> Result<Option<bool>, StanzaError> {
        self.field(var).map(SubmittedField::boolean).transpose()
    }
}

impl<'a> SubmittedField<'a> {
    /// The field's name; empty if it has none.
    pub fn var(self) -> &'a str {
        self.0.attribute("var").unwrap_or_default()
    }

    /// All values, also empty ones, which are lines in a text.
    pub fn lines(self) -> impl Iterator<Item = String> {
        self.0.elements().filter(|child| child.is("value", DATA)).map(Element::own_text)
    }

    /// The values that are not empty. A field without `<value/>` and one with an empty `<value/>`
    /// mean the same: the value is cleared.
    pub fn values(self) -> impl Iterator<Item = String> {
        self.lines().filter(|value| !value.is_empty())
    }

    /// The only value; empty if there is none.
    ///
    /// # Errors
    /// `not-acceptable` if there are several values.
    pub fn text(self) -> Result<String, StanzaError> {
        let mut values = self.values();
        let value = values.next().unwrap_or_default();
        match values.next() {
            None => Ok(value),
            Some(_) => Err(invalid_form("a field for one value has several")),
        }
    }

    /// As [`Self::text`], for a text of at most `bytes_max` bytes.
    ///
    /// # Errors
    /// `not-acceptable` if there are several values, or the text is longer.
    pub fn text_within(self, bytes_max: usize) -> Result<String, StanzaError> {
        let text = Some(self.text()?).filter(|text| text.len() <= bytes_max);
        text.ok_or_else(|| invalid_form("the text of a field is too long"))
    }

    /// The value of a boolean field (§3.3).
    ///
    /// # Errors
    /// `not-acceptable` for any other value. That includes an empty one: taken as false, it would
    /// open a room or delete the items of a PEP node.
    pub fn boolean(self) -> Result<bool, StanzaError> {
        match self.text()?.trim() {
            "1" | "true" => Ok(true),
            "0" | "false" => Ok(false),
            _ => Err(invalid_form("a boolean field must be 1, true, 0 or false")),
        }
    }

    /// The one of `options` that the field has as its value.
    ///
    /// # Errors
    /// `not-acceptable` for any other value.
    pub fn one_of<'o>(self, options: &[&'o str]) -> Result<&'o str, StanzaError> {
        let value = self.text()?;
        let option = options.iter().copied().find(|option| *option == value);
        option.ok_or_else(|| invalid_form("the value of a field is none of its options"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(fields: &str) -> Element {
        let text = format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>");
        Element::parse(text.as_bytes(), "").expect("one element")
    }

    #[test]
    fn parts_are_written_in_the_order_of_the_calls() {
        let list = Field::new("l", FieldType::ListSingle).label("L").value("<a");
        let form = Form::request().title("T").form_type("urn:x").fields([
            list.option("A", "a").options(["b"]).required(),
            Field::boolean("b", true),
            Field::untyped("u").values(["1", "2"]),
        ]);
        assert_eq!(
            Element::from(form).to_bytes(""),
            "<x xmlns='jabber:x:data' type='form'><title>T</title>\
             <field var='FORM_TYPE' type='hidden'><value>urn:x</value></field>\
             <field var='l' type='list-single' label='L'><value>&lt;a</value>\
             <option label='A'><value>a</value></option><option><value>b</value></option>\
             <required/></field><field var='b' type='boolean'><value>1</value></field>\
             <field var='u'><value>1</value><value>2</value></field></x>"
        );
    }

    #[test]
    fn ambiguous_forms_are_refused() {
        for (fields, reason) in [
            ("<field var='a'/><field var='b'/><field var='a'/>", "a field of the form is repeated"),
            ("<field><value>a</value></field>", "a field of the form has no name"),
        ] {
            assert_eq!(SubmittedForm::read(&form(fields)).err(), Some(invalid_form(reason)));
        }
        let described = form("<field var='b'/><field type='fixed'/><field var='a'/>");
        let read = SubmittedForm::read(&described).expect("a form");
        assert_eq!(read.fields().map(|(var, _)| var).collect::<Vec<_>>(), ["b", "a"]);
        assert_eq!(unchecked_fields(&described).count(), 3);
    }

    #[test]
    fn values_are_checked_by_their_type() {
        let form = form(
            "<field var='one'><value/><value> true </value></field><field var='none'/>\
             <field var='two'><value>a</value><value/><value>b</value></field>\
             <field var='word'><value>\u{e9}t\u{e9}</value></field>",
        );
        let form = SubmittedForm::read(&form).expect("a form");
        let field = |var| form.field(var).expect("a field");
        assert_eq!((form.boolean("one"), form.boolean("missing")), (Ok(Some(true)), Ok(None)));
        assert!(form.boolean("none").is_err() && form.boolean("word").is_err());
        assert_eq!(form.text("none"), Ok(Some(String::new())));
        assert!(form.text("two").is_err());
        assert_eq!(field("two").lines().collect::<Vec<_>>(), ["a", "", "b"]);
        assert_eq!(field("two").values().collect::<Vec<_>>(), ["a", "b"]);
        assert!(field("word").text_within(5).is_ok() && field("word").text_within(4).is_err());
        assert_eq!(field("word").one_of(&["a", "\u{e9}t\u{e9}"]), Ok("\u{e9}t\u{e9}"));
        assert!(field("none").one_of(&["a"]).is_err());
    }
}
