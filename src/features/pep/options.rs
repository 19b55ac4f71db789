//! Configuration of PEP nodes (XEP-0060 §16.4.4) and its forms. No I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::session_manager::access_model::AccessModel;
use crate::xml::element::Element;
use crate::xmpp::namespaces::DATA;

/// `FORM_TYPE` of the configuration form.
const NODE_CONFIG: &str = "http://jabber.org/protocol/pubsub#node_config";

/// `FORM_TYPE` of publish options (XEP-0060 §7.1.5).
pub const PUBLISH_OPTIONS: &str = "http://jabber.org/protocol/pubsub#publish-options";

/// Maximum size in bytes of a PEP node's title, and of its payload type. This is an unmeasured
/// default. It is small because the server reads the node configurations of all of a user's
/// contacts whenever that user comes online.
const TEXT_BYTES_MAX: usize = 255;
/// Maximum total size in bytes of the names of the roster groups that may read a PEP node.
const GROUPS_BYTES_MAX: usize = 1_023;

/// Options with a fixed value. A form with another value for one of them is refused.
const FIXED: [(&str, &str); 3] =
    [("deliver_notifications", "1"), ("deliver_payloads", "1"), ("publish_model", "publishers")];

const ACCESS_MODELS: [&str; 4] = ["open", "presence", "roster", "whitelist"];
const SEND_LAST_VALUES: [&str; 3] = ["never", "on_sub", "on_sub_and_presence"];

/// Configuration of a PEP node. Add new struct fields only at the end, because the encoding on disk
/// has no field names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PepNodeOptions {
    /// Who may read the node.
    pub access: AccessModel,
    /// Maximum number of items. The oldest items are removed first. If it is `None`, the server's
    /// limit applies.
    pub items_max: Option<u32>,
    /// Whether items are stored.
    pub is_persistent: bool,
    /// The occasions on which a client is sent the PEP node's last item.
    pub send_last: SendLastItem,
    /// Whether subscribers are notified of removed items.
    pub notify_retract: bool,
    /// Whether subscribers are notified when the node is deleted.
    pub notify_delete: bool,
    /// The node's title for users.
    pub title: String,
    /// Type of the items' payloads, usually their namespace. The server does not check published
    /// items against this type.
    pub payload_type: String,
}

/// The occasions on which a client is sent the last item of a PEP node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SendLastItem {
    /// The last item is sent only at its publication.
    Never,
    /// The last item is sent at its publication. It is also sent to each user who newly subscribes
    /// to the PEP node or to the account's presence.
    Subscribed,
    /// The last item is sent at its publication, and to each client that comes online. It is also
    /// sent to each user who newly subscribes to the PEP node or to the account's presence.
    Online,
}

/// An invalid form, or one with unsupported values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidPepOptions;

/// Defaults of XEP-0163 §5.
impl Default for PepNodeOptions {
    fn default() -> Self {
        Self {
            access: AccessModel::Presence,
            items_max: Some(1),
            is_persistent: true,
            send_last: SendLastItem::Online,
            notify_retract: true,
            notify_delete: true,
            title: String::new(),
            payload_type: String::new(),
        }
    }
}

impl PepNodeOptions {
    /// Returns a copy of this configuration with the values from `form` applied. Options that are
    /// not in the form keep their value, and unknown fields are ignored.
    ///
    /// This method also serves to check publish options (XEP-0060 §7.1.5): they match a
    /// configuration if applying them leaves it unchanged.
    ///
    /// # Errors
    ///
    /// [`InvalidPepOptions`].
    pub fn apply(&self, form: &Element) -> Result<Self, InvalidPepOptions> {
        if !form.is("x", DATA) || form.attribute("type").is_some_and(|kind| kind != "submit") {
            return Err(InvalidPepOptions);
        }
        let mut options = self.clone();
        let (mut access, mut groups) = (self.access.word(), self.access.groups());
        let mut seen = BTreeSet::new();
        for field in form.elements().filter(|child| child.is("field", DATA)) {
            let var = field.attribute("var").ok_or(InvalidPepOptions)?;
            if !seen.insert(var) {
                return Err(InvalidPepOptions);
            }
            let values = field.elements().filter(|child| child.is("value", DATA));
            let values: Vec<String> = values.map(Element::own_text).collect();
            if var == "FORM_TYPE" {
                match values.as_slice() {
                    [kind] if [NODE_CONFIG, PUBLISH_OPTIONS].contains(&kind.as_str()) => continue,
                    _ => return Err(InvalidPepOptions),
                }
            }
            let Some(name) = var.strip_prefix("pubsub#") else { continue };
            match name {
                "access_model" => access = one_of(&ACCESS_MODELS, &values)?,
                "roster_groups_allowed" => groups = parse_groups(values)?,
                "max_items" => options.items_max = parse_items_max(&values)?,
                "persist_items" => options.is_persistent = parse_bool(&values)?,
                "send_last_published_item" => {
                    options.send_last = SendLastItem::read(one_of(&SEND_LAST_VALUES, &values)?)
                }
                "notify_retract" => options.notify_retract = parse_bool(&values)?,
                "notify_delete" => options.notify_delete = parse_bool(&values)?,
                "title" => options.title = parse_text(values)?,
                "type" => options.payload_type = parse_text(values)?,
                _ => check_fixed_option(name, &values)?,
            }
        }
        options.access = match access {
            "open" => AccessModel::Open,
            "roster" => AccessModel::Roster(groups),
            "whitelist" => AccessModel::Whitelist,
            _ => AccessModel::Presence,
        };
        Ok(options)
    }

    /// The configuration form with the current values (§8.2.2).
    pub fn to_form(&self) -> Element {
        let flag = |value: bool| if value { "1" } else { "0" };
        let items_max =
            self.items_max.map_or_else(|| "max".to_owned(), |items_max| items_max.to_string());
        let groups = self.access.groups();
        let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
        let kind = [NODE_CONFIG];
        let fields = [
            field("FORM_TYPE", "hidden", &kind, &[]),
            field("pubsub#title", "text-single", &[&self.title], &[]),
            field("pubsub#type", "text-single", &[&self.payload_type], &[]),
            field("pubsub#access_model", "list-single", &[self.access.word()], &ACCESS_MODELS),
            field("pubsub#roster_groups_allowed", "list-multi", &groups, &groups),
            field("pubsub#persist_items", "boolean", &[flag(self.is_persistent)], &[]),
            field("pubsub#max_items", "text-single", &[&items_max], &[]),
            field(
                "pubsub#send_last_published_item",
                "list-single",
                &[self.send_last.word()],
                &SEND_LAST_VALUES,
            ),
            field("pubsub#notify_retract", "boolean", &[flag(self.notify_retract)], &[]),
            field("pubsub#notify_delete", "boolean", &[flag(self.notify_delete)], &[]),
        ];
        fields.into_iter().fold(Element::new("x", DATA).attr("type", "form"), Element::child)
    }

    /// Maximum number of items that are stored; 0 if the node does not store items. `server_max` is
    /// the server's limit.
    pub fn stored_items_max(&self, server_max: usize) -> usize {
        let wanted = self
            .items_max
            .map_or(server_max, |wanted| usize::try_from(wanted).unwrap_or(server_max));
        if self.is_persistent { wanted.min(server_max) } else { 0 }
    }
}

impl SendLastItem {
    fn read(word: &str) -> Self {
        match word {
            "never" => Self::Never,
            "on_sub" => Self::Subscribed,
            _ => Self::Online,
        }
    }

    fn word(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::Subscribed => "on_sub",
            Self::Online => "on_sub_and_presence",
        }
    }
}

fn field(var: &str, kind: &str, values: &[&str], known: &[&str]) -> Element {
    let value = |text: &&str| Element::new("value", DATA).text(*text);
    let option = |text: &&str| Element::new("option", DATA).child(value(text));
    let field = Element::new("field", DATA).attr("var", var).attr("type", kind);
    let field = known.iter().map(option).fold(field, Element::child);
    values.iter().map(value).fold(field, Element::child)
}

fn single_value(values: &[String]) -> Result<&str, InvalidPepOptions> {
    match values {
        [value] => Ok(value),
        _ => Err(InvalidPepOptions),
    }
}

fn one_of(known: &[&'static str], values: &[String]) -> Result<&'static str, InvalidPepOptions> {
    let value = single_value(values)?;
    known.iter().copied().find(|word| *word == value).ok_or(InvalidPepOptions)
}

fn parse_bool(values: &[String]) -> Result<bool, InvalidPepOptions> {
    match single_value(values)? {
        "1" | "true" => Ok(true),
        "0" | "false" => Ok(false),
        _ => Err(InvalidPepOptions),
    }
}

fn parse_items_max(values: &[String]) -> Result<Option<u32>, InvalidPepOptions> {
    match single_value(values)? {
        "max" => Ok(None),
        number => match number.parse() {
            Ok(0) | Err(_) => Err(InvalidPepOptions),
            Ok(number) => Ok(Some(number)),
        },
    }
}

fn parse_text(mut values: Vec<String>) -> Result<String, InvalidPepOptions> {
    let value = values.pop().unwrap_or_default();
    match values.is_empty() && value.len() <= TEXT_BYTES_MAX {
        true => Ok(value),
        false => Err(InvalidPepOptions),
    }
}

fn parse_groups(values: Vec<String>) -> Result<BTreeSet<String>, InvalidPepOptions> {
    let groups: BTreeSet<String> = values.into_iter().collect();
    match groups.iter().map(|group| group.len().max(1)).sum::<usize>() <= GROUPS_BYTES_MAX {
        true => Ok(groups),
        false => Err(InvalidPepOptions),
    }
}

fn check_fixed_option(name: &str, values: &[String]) -> Result<(), InvalidPepOptions> {
    let Some((_, fixed)) = FIXED.iter().find(|(known, _)| *known == name) else { return Ok(()) };
    let value = single_value(values)?;
    let matches = value == *fixed || (*fixed == "1" && parse_bool(values)?);
    if matches { Ok(()) } else { Err(InvalidPepOptions) }
}

/// Names of access models in forms.
impl AccessModel {
    fn word(&self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Presence => "presence",
            Self::Roster(_) => "roster",
            Self::Whitelist => "whitelist",
        }
    }

    fn groups(&self) -> BTreeSet<String> {
        match self {
            Self::Roster(groups) => groups.clone(),
            _ => BTreeSet::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A submitted form with the fields in `words`: `name=value`, or `name=` for a field without a
    /// value.
    fn form(words: &str) -> Element {
        words.split_whitespace().fold(
            Element::new("x", DATA).attr("type", "submit"),
            |form, word| {
                let (name, values) = word.split_once('=').expect("name=value");
                let values: Vec<&str> = values.split_terminator(',').collect();
                let var = if name == "FORM_TYPE" { name.into() } else { format!("pubsub#{name}") };
                form.child(field(&var, "text-single", &values, &[]))
            },
        )
    }

    /// Applies the form `words` to the default configuration, and checks that the form `expected`
    /// has the same result. `Err`: `words` is invalid.
    #[track_caller]
    fn check(words: &str, expected: Result<&str, InvalidPepOptions>) {
        let options = PepNodeOptions::default().apply(&form(words));
        let expected = expected.map(|words| PepNodeOptions::default().apply(&form(words)));
        assert_eq!(options, expected.and_then(|options| options), "{words}");
        if let Ok(options) = options {
            // a client may send back the form that it received
            let fields = options.to_form().into_elements();
            let filled =
                fields.fold(Element::new("x", DATA).attr("type", "submit"), Element::child);
            assert_eq!(PepNodeOptions::default().apply(&filled), Ok(options), "{words}");
        }
    }

    #[test]
    fn form_changes_only_its_fields() {
        let options = PepNodeOptions::default().apply(&form(
            "access_model=roster roster_groups_allowed=A,B max_items=max persist_items=false \
             send_last_published_item=never notify_retract=0 notify_delete=0 title=T type=urn:t",
        ));
        let groups = ["A".to_owned(), "B".to_owned()].into();
        let expected = PepNodeOptions {
            access: AccessModel::Roster(groups),
            items_max: None,
            is_persistent: false,
            send_last: SendLastItem::Never,
            notify_retract: false,
            notify_delete: false,
            title: "T".into(),
            payload_type: "urn:t".into(),
        };
        assert_eq!(options, Ok(expected));
        check("", Ok(""));
        check("max_items=1 access_model=presence", Ok(""));
        check("access_model=open persist_items=true", Ok("persist_items=1 access_model=open"));
        check("max_items=4294967295", Ok("max_items=4294967295"));
        check("unheard_of=1 deliver_payloads=true publish_model=publishers", Ok(""));
        check(&format!("FORM_TYPE={NODE_CONFIG}"), Ok(""));
        check(&format!("FORM_TYPE={PUBLISH_OPTIONS} max_items=2"), Ok("max_items=2"));
    }

    #[test]
    fn invalid_form_is_rejected() {
        for words in [
            "access_model=authorize",
            "access_model=",
            "access_model=open,presence",
            "access_model=open access_model=open",
            "max_items=0",
            "max_items=-1",
            "max_items=4294967296",
            "persist_items=yes",
            "send_last_published_item=always",
            "publish_model=open",
            "deliver_payloads=0",
            "title=a,b",
            "FORM_TYPE=urn:other",
        ] {
            check(words, Err(InvalidPepOptions));
        }
        let long = "x".repeat(TEXT_BYTES_MAX + 1);
        check(&format!("title={long}"), Err(InvalidPepOptions));
        let many: Vec<String> = (0..GROUPS_BYTES_MAX).map(|number| number.to_string()).collect();
        check(&format!("roster_groups_allowed={}", many.join(",")), Err(InvalidPepOptions));
        let cancelled = Element::new("x", DATA).attr("type", "cancel");
        assert_eq!(PepNodeOptions::default().apply(&cancelled), Err(InvalidPepOptions));
    }

    #[test]
    fn stored_items_are_limited_by_node_and_server() {
        let stored = |words| {
            PepNodeOptions::default().apply(&form(words)).expect("fine").stored_items_max(100)
        };
        assert_eq!((stored(""), stored("max_items=7"), stored("max_items=101")), (1, 7, 100));
        assert_eq!((stored("max_items=max"), stored("max_items=7 persist_items=0")), (100, 0));
    }
}
