//! The forms of ad-hoc commands: their fields, and the check of submitted values against them.

use std::collections::HashMap;

use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{FORM_TYPE, Field, FieldType, Form, unchecked_fields};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::namespaces::DATA;

/// Maximum number of values in a field. A form that exceeds it is invalid. This is an unmeasured
/// default.
const VALUES_MAX: usize = 1_000;

/// Type of a field (XEP-0004 §3.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormFieldType {
    /// One line of text.
    Text,
    /// Several entries, one on each line. Empty lines are left out.
    Lines,
    /// Text with several lines, some of which may be empty.
    LongText,
    /// One line that clients hide while it is typed.
    Secret,
    /// A JID.
    Jid,
    /// Several JIDs.
    Jids,
    /// Yes or no; no is the default.
    Flag,
    /// One of these options; the first one is the default.
    Choice(&'static [&'static str]),
}

/// One field of a form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormField {
    /// The field's name.
    pub var: &'static str,
    /// The field's type.
    pub kind: FormFieldType,
    /// The field's label, which clients show.
    pub label: &'static str,
    /// Whether the field must be filled in.
    pub is_required: bool,
}

/// A form to fill in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataForm {
    /// The form's `FORM_TYPE` (XEP-0068).
    pub form_type: &'static str,
    /// The form's title for users.
    pub title: &'static str,
    /// The form's fields.
    pub fields: Vec<FormField>,
}

/// Submitted values, by field name.
pub type FormValues = HashMap<&'static str, Vec<String>>;

/// The submitted form is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidDataForm;

impl FormFieldType {
    fn field_type(self) -> FieldType {
        match self {
            Self::Text => FieldType::TextSingle,
            Self::Lines | Self::LongText => FieldType::TextMulti,
            Self::Secret => FieldType::TextPrivate,
            Self::Jid => FieldType::JidSingle,
            Self::Jids => FieldType::JidMulti,
            Self::Flag => FieldType::Boolean,
            Self::Choice(_) => FieldType::ListSingle,
        }
    }

    /// Removes empty values, which clients send for fields that were not filled in. In a text with
    /// several lines, only the empty lines at the end are removed.
    fn without_blanks(self, mut values: Vec<String>) -> Vec<String> {
        match self {
            Self::LongText => {
                let last = values.iter().rposition(|line| !line.is_empty());
                values.truncate(last.map_or(0, |last| last + 1));
            }
            _ => values.retain(|value| !value.is_empty()),
        }
        values
    }

    fn accepts(self, values: &[String]) -> bool {
        let is_jid = |text: &String| Jid::parse(text).is_ok();
        match self {
            Self::Text | Self::Secret => values.len() <= 1,
            Self::Lines | Self::LongText => values.len() <= VALUES_MAX,
            Self::Jid => values.len() <= 1 && values.iter().all(is_jid),
            Self::Jids => values.len() <= VALUES_MAX && values.iter().all(is_jid),
            Self::Flag => {
                let is_flag = |text: &String| matches!(text.as_str(), "0" | "1" | "false" | "true");
                values.len() <= 1 && values.iter().all(is_flag)
            }
            Self::Choice(options) => {
                values.len() <= 1 && values.iter().all(|value| options.contains(&value.as_str()))
            }
        }
    }
}

impl DataForm {
    /// The form as XML.
    pub fn to_element(&self) -> Element {
        let fields = self.fields.iter().copied().map(FormField::to_field);
        Form::request().title(self.title).form_type(self.form_type).fields(fields).into()
    }

    /// Parses a submitted form. Unknown fields are ignored.
    ///
    /// # Errors
    ///
    /// [`InvalidDataForm`].
    pub fn read(&self, form: &Element) -> Result<FormValues, InvalidDataForm> {
        if !form.is("x", DATA) || form.attribute("type") != Some("submit") {
            return Err(InvalidDataForm);
        }
        let submitted = |var: &str| -> Result<Option<Vec<String>>, InvalidDataForm> {
            let mut found = unchecked_fields(form).filter(|field| field.var() == var);
            match (found.next(), found.next()) {
                (_, Some(_)) => Err(InvalidDataForm),
                (first, None) => Ok(first.map(|field| field.lines().collect())),
            }
        };
        if submitted(FORM_TYPE)?.is_some_and(|types| types != [self.form_type]) {
            return Err(InvalidDataForm);
        }
        let mut values = FormValues::new();
        for field in &self.fields {
            let filled = field.kind.without_blanks(submitted(field.var)?.unwrap_or_default());
            if (field.is_required && filled.is_empty()) || !field.kind.accepts(&filled) {
                return Err(InvalidDataForm);
            }
            values.insert(field.var, filled);
        }
        Ok(values)
    }
}

impl FormField {
    /// A field that must be filled in.
    pub const fn required(var: &'static str, kind: FormFieldType, label: &'static str) -> Self {
        Self { var, kind, label, is_required: true }
    }

    /// A field that may stay empty.
    pub const fn optional(var: &'static str, kind: FormFieldType, label: &'static str) -> Self {
        Self { var, kind, label, is_required: false }
    }

    fn to_field(self) -> Field {
        let mut field = Field::new(self.var, self.kind.field_type()).label(self.label);
        if let FormFieldType::Choice(options) = self.kind {
            field = field.values(options.first().copied());
            field = options.iter().fold(field, |field, option| field.option(option, option));
        }
        if self.is_required { field.required() } else { field }
    }
}

/// Builds a form that has a text but no input fields. The user submits it to continue.
/// It hides the `values` of the fields of `form`, so it is a valid submission of that form.
pub fn notice(form: &DataForm, text: &str, values: &FormValues) -> Element {
    let text = Field::new("text", FieldType::Fixed).value(text);
    let hidden = |field: &FormField| {
        Field::new(field.var, FieldType::Hidden).values(values_of(values, field.var))
    };
    let notice = Form::request().title(form.title).form_type(form.form_type).field(text);
    notice.fields(form.fields.iter().map(hidden)).into()
}

/// Builds a form of type `result`. `fields` contains the name, the type and the values of each
/// field.
pub fn result(form_type: &str, fields: &[(&str, FormFieldType, Vec<String>)]) -> Element {
    let fields =
        fields.iter().map(|(var, kind, values)| Field::new(var, kind.field_type()).values(values));
    Form::result().form_type(form_type).fields(fields).into()
}

/// The submitted values of a field; empty if there are none.
pub fn values_of<'a>(values: &'a FormValues, var: &str) -> &'a [String] {
    values.get(var).map_or(&[], Vec::as_slice)
}

/// The first submitted value of a field; empty if there is none.
pub fn value_of<'a>(values: &'a FormValues, var: &str) -> &'a str {
    values_of(values, var).first().map_or("", String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form() -> DataForm {
        DataForm {
            form_type: "urn:x",
            title: "T",
            fields: vec![
                FormField { var: "who", kind: FormFieldType::Jids, label: "W", is_required: true },
                FormField {
                    var: "many",
                    kind: FormFieldType::Choice(&["25", "50"]),
                    label: "M",
                    is_required: false,
                },
                FormField {
                    var: "text",
                    kind: FormFieldType::Text,
                    label: "X",
                    is_required: false,
                },
                FormField {
                    var: "long",
                    kind: FormFieldType::LongText,
                    label: "L",
                    is_required: false,
                },
            ],
        }
    }

    fn read(fields: &str) -> Result<FormValues, InvalidDataForm> {
        let text = format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>");
        form().read(&Element::parse(text.as_bytes(), "").expect("one element"))
    }

    #[test]
    fn form_is_written() {
        let text = String::from_utf8(form().to_element().to_bytes("").to_vec()).expect("text");
        for part in [
            "<x xmlns='jabber:x:data' type='form'>",
            "<field var='FORM_TYPE' type='hidden'><value>urn:x</value></field>",
            "<field var='who' type='jid-multi' label='W'><required/></field>",
            "<value>25</value><option label='25'><value>25</value></option>",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn submitted_values_are_checked() {
        let who = "<field var='who'><value>a@b</value></field>";
        let good = read(&format!("{who}<field var='other'><value>x</value></field>"));
        assert_eq!(good.expect("fine")["who"], ["a@b"]);
        let lines = "<value>a</value><value/><value>b</value><value/>";
        let long = read(&format!("{who}<field var='long'>{lines}</field>")).expect("fine");
        assert_eq!(long["long"], ["a", "", "b"], "empty lines between paragraphs stay");
        let twice = format!("{who}{who}");
        let type_and = format!("<field var='FORM_TYPE'><value>urn:y</value></field>{who}");
        let many = format!("{who}<field var='many'><value>26</value></field>");
        let two = format!("{who}<field var='text'><value>a</value><value>b</value></field>");
        for wrong in [
            "",
            "<field var='who'/>",
            "<field var='who'><value/></field>",
            "<field var='who'><value>@</value></field>",
            "<field var='who'><value>a@b</value><value>@</value></field>",
            &twice,
            &type_and,
            &many,
            &two,
        ] {
            assert_eq!(read(wrong), Err(InvalidDataForm), "{wrong}");
        }
        let cancel = Element::new("x", DATA).attr("type", "cancel");
        assert_eq!(form().read(&cancel), Err(InvalidDataForm));
    }
}
