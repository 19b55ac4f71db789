//! What the description of the API says of text fields that have the same name, and so the same
//! form, in many inputs.
//!
//! The formats `xmpp-account` and `xmpp-room` mean `name@domain`. An `xmpp-bare-address` may also be a
//! domain alone, and an `xmpp-address` may also end with `/resource`. A `time-span` is written like `90d`.

use serde_json::{Value, json};

/// Characters that XML allows.
const XML_TEXT: &str = r"^[^\u0000-\u0008\u000b\u000c\u000e-\u001f\ufffe\uffff]*$";

/// Adds the form to the schema of each text, or list of texts, in `input`, unless it has one.
pub(super) fn add_to(input: &mut Value) {
    let fields = input.get_mut("properties").and_then(Value::as_object_mut);
    for (name, field) in fields.into_iter().flatten() {
        let field = if field["type"] == "array" { &mut field["items"] } else { field };
        let is_text = field["type"] == "string" || field["type"][0] == "string";
        let has_form = ["format", "pattern", "maxLength"].iter().any(|key| !field[key].is_null());
        if let (Value::Object(field), Value::Object(form)) = (field, form_of(name))
            && is_text
            && !has_form
        {
            field.extend(form);
        }
    }
}

/// No pattern can say what RFC 7622 allows in an address, so those are formats.
fn form_of(name: &str) -> Value {
    match name {
        "account" | "accounts" | "author" | "contact" | "owner" => {
            json!({ "format": "xmpp-account" })
        }
        "room" => json!({ "format": "xmpp-room" }),
        "domain" => json!({ "format": "xmpp-domain" }),
        "address" => json!({ "format": "xmpp-bare-address" }),
        "to" | "user" | "with" => json!({ "format": "xmpp-address" }),
        "payload" | "stanza" => json!({ "format": "xml-element" }),
        "start" | "end" => json!({ "format": "date-time" }),
        "for" | "older_than" => json!({ "format": "time-span" }),
        "body" | "content_type" | "filename" | "id" | "nick" | "node" | "text" => {
            json!({ "pattern": XML_TEXT, "minLength": 1 })
        }
        "description" | "language" | "name" | "nickname" | "reason" | "subject" => {
            json!({ "pattern": XML_TEXT })
        }
        _ => Value::Null,
    }
}
