//! Configuration of nodes (XEP-0060 §16.4.4) and its forms. No I/O.
//!
//! A row has the fields that serde writes, then two optional groups of later options. Behind these
//! may follow the creator's mark in eight bytes, two times of eight bytes that hide expired items
//! (`lapse`), and up to seven bytes for the request that has created the node and for the rules of
//! subscriptions. The access model `authorize` is stored as `whitelist` with a later field, so a
//! version without it admits fewer users.
//!
//! With `subscribe = false`, users cannot subscribe themselves; existing subscriptions stay, and an
//! owner can still subscribe people. `presence_based_delivery` does not apply to subscribers on other
//! servers, whose presence is unknown. An item that passes `item_expire` disappears without an event.
//! Unknown fields of a configuration form are ignored.

use std::collections::BTreeSet;

use jabiru_accounts::access_model::AccessModel;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_store::merge::fields::creations::CreationRules;
use jabiru_store::merge::fields::{FieldValues, without_field_times};
use jabiru_util::compact::CompactCollect;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{
    FORM_TYPE, Field, FieldType, Form, SubmittedField, SubmittedForm, unchecked_fields,
};
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::{DATA, PUBSUB_OWNER};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::creator_mark::CreatorMark;

/// `FORM_TYPE` of the configuration form.
pub const NODE_CONFIG: &str = "http://jabber.org/protocol/pubsub#node_config";

/// `FORM_TYPE` of publish options (XEP-0060 §7.1.5).
pub const PUBLISH_OPTIONS: &str = "http://jabber.org/protocol/pubsub#publish-options";

/// The text of the error for a form that cannot be applied.
pub(super) const UNSUPPORTED: &str =
    "an option is unknown or repeated, or has a value that is not supported";

/// Maximum size in bytes of a node's title, and of its payload type. This is an unmeasured
/// default. It is small because the server reads the node configurations of all of a user's
/// contacts whenever that user comes online.
const TEXT_BYTES_MAX: usize = 255;
/// Maximum total size in bytes of the names of the roster groups that may read a node.
const GROUPS_BYTES_MAX: usize = 1_023;

/// Maximum size in bytes of a node's description. This is an unmeasured default.
const DESCRIPTION_BYTES_MAX: usize = 1_023;

/// Boolean options with a fixed value. A form with another value for one of them is refused.
const FIXED_FLAGS: [(&str, bool); 2] = [("purge_offline", false), ("tempsub", false)];

/// Other options with a fixed value. Empty: the option is not set.
const FIXED_TEXTS: [(&str, &str); 7] = [
    ("body_xslt", ""),
    ("children", ""),
    ("collection", ""),
    ("dataform_xslt", ""),
    ("language", ""),
    ("node_type", "leaf"),
    ("publish_node_full", "retract-oldest"),
];

const ITEM_REPLIES: [&str; 2] = ["owner", "publisher"];
/// A service has no roster, and offers only the first three.
const ACCESS_MODELS: [&str; 5] = ["open", "authorize", "whitelist", "presence", "roster"];
const PUBLISH_MODELS: [&str; 3] = ["publishers", "subscribers", "open"];
const NOTIFICATION_TYPES: [&str; 2] = ["headline", "normal"];
const SEND_LAST_VALUES: [&str; 3] = ["never", "on_sub", "on_sub_and_presence"];

/// Configuration of a node. The encoding on disk has no field names. Fields that serde skips
/// are stored after the others: see [`Self::encode`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeOptions {
    /// Who may read the node.
    pub access: AccessModel,
    /// Maximum number of items. The oldest items are removed first. If it is `None`, the server's
    /// limit applies.
    pub items_max: Option<u32>,
    /// Whether items are stored.
    pub is_persistent: bool,
    /// The occasions on which a client is sent the node's last item.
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
    /// How many seconds after its publication an item expires; `None`: never.
    #[serde(skip)]
    pub item_seconds: Option<u32>,
    /// Whether replies are meant for an item's publisher, whom the item therefore names.
    #[serde(skip)]
    pub names_publisher: bool,
    /// Whether the owners are notified when a user subscribes or unsubscribes.
    #[serde(skip)]
    pub notify_sub: bool,
    /// The node's description for users.
    #[serde(skip)]
    pub description: String,
    /// With [`AccessModel::Whitelist`]: those whose subscription an owner approves may read too.
    /// That is the access model `authorize`. A version that does not know it admits fewer.
    #[serde(skip)]
    pub needs_approval: bool,
    /// Who may publish.
    #[serde(skip)]
    pub publish_model: PublishModel,
    /// Whether and how events are sent.
    #[serde(skip)]
    pub delivery: Delivery,
    /// How a node of a service came to be; `None` for the node of an account.
    #[serde(skip)]
    pub origin: Option<Origin>,
    /// Who has created a node whose payer is the service: an operator, or a removed account.
    #[serde(skip)]
    pub creator: Option<CreatorMark>,
    /// Items that had expired when [`Self::item_seconds`] was raised, and are still stored.
    #[serde(skip)]
    pub lapse: Option<Lapse>,
    /// The request to create the node, if one has made it. From protocol 5 on.
    #[serde(skip)]
    pub creation: Option<RequestMark>,
    /// Who becomes a subscriber, and which subscribers get events.
    #[serde(skip)]
    pub subscriptions: SubscriptionRules,
}

/// The options about subscriptions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SubscriptionRules {
    /// Users cannot subscribe. Existing subscriptions stay, and owners can add further ones.
    pub is_closed: bool,
    /// Only subscribers who are available get events.
    pub is_presence_based: bool,
}

impl SubscriptionRules {
    fn to_byte(self) -> u8 {
        u8::from(self.is_closed) | u8::from(self.is_presence_based) << 1
    }

    fn from_byte(byte: u8) -> Self {
        Self { is_closed: byte & 1 != 0, is_presence_based: byte & 2 != 0 }
    }
}

/// Stands for a request to create a node: four bytes of its seed, and three of a hash of its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestMark(pub(crate) [u8; 7]);

impl RequestMark {
    /// The mark of the request with this seed, sender, `id` and configuration form.
    pub(crate) fn of(seed: u128, sender: &BareJid, id: &str, form: Option<&Element>) -> Self {
        let form = form.map(|form| form.to_bytes(DATA)).unwrap_or_default();
        let content = [sender.as_str().as_bytes(), id.as_bytes(), &form[..]].join(&0_u8);
        let bytes = (stable_hash(&content) << u32::BITS | u64::from(seed as u32)).to_le_bytes();
        Self(std::array::from_fn(|index| bytes[index]))
    }

    /// Whether both stand for the same request. A client that resumes may send new stanzas ahead of those
    /// that it repeats, which then get other seeds. The content alone counts only if `is_repeated`,
    /// because simple clients use an `id` again. Only the five bytes are compared that every row keeps.
    pub(crate) fn matches(self, other: Self, is_repeated: bool) -> bool {
        self.0[..3] == other.0[..3] || is_repeated && self.0[4..6] == other.0[4..6]
    }
}

/// An end of some items, whatever their lifetime. Times are in microseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lapse {
    /// It applies to the items that are earlier than this.
    pub before: u64,
    /// When they expire.
    pub at: u64,
}

/// Who may publish, besides owners and publishers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublishModel {
    /// Nobody.
    #[default]
    Publishers,
    /// Subscribers.
    Subscribers,
    /// Everyone who may read the node.
    Open,
}

/// The options about events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Whether events are sent at all.
    pub is_on: bool,
    /// Whether the event of a publication has the item's payload.
    pub has_payloads: bool,
    /// Whether a change of the configuration is an event.
    pub notify_config: bool,
    /// Whether events are messages of type `normal`, which wait for an absent subscriber.
    pub is_normal: bool,
}

impl Default for Delivery {
    fn default() -> Self {
        Self { is_on: true, has_payloads: true, notify_config: false, is_normal: false }
    }
}

/// How a node of a service came to be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Whose limits the node counts towards: at first its creator. The service itself has no limits.
    pub payer: BareJid,
    /// The time of the creation in microseconds since 1970.
    pub created: u64,
}

/// The first fields of [`NodeOptions`] that serde skips, in their order.
type LaterOptions = (Option<u32>, bool, bool, String);

/// The remaining ones.
type SharingOptions = (bool, PublishModel, Delivery, Option<Origin>);

/// The occasions on which a client is sent the last item of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SendLastItem {
    /// The last item is sent only at its publication.
    Never,
    /// The last item is sent at its publication. It is also sent to each user who newly subscribes
    /// to the node or to the account's presence.
    Subscribed,
    /// The last item is sent at its publication, and to each client that comes online. It is also
    /// sent to each user who newly subscribes to the node or to the account's presence.
    Online,
}

/// An invalid form, or one with unsupported values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidOptions;

impl From<StanzaError> for InvalidOptions {
    fn from(_: StanzaError) -> Self {
        Self
    }
}

/// Defaults of XEP-0163 §5.
impl Default for NodeOptions {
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
            item_seconds: None,
            names_publisher: false,
            notify_sub: false,
            description: String::new(),
            needs_approval: false,
            publish_model: PublishModel::Publishers,
            delivery: Delivery::default(),
            origin: None,
            creator: None,
            lapse: None,
            creation: None,
            subscriptions: SubscriptionRules::default(),
        }
    }
}

impl NodeOptions {
    /// The defaults for a node of a service.
    pub fn of_service(origin: Origin) -> Self {
        Self {
            access: AccessModel::Open,
            items_max: None,
            send_last: SendLastItem::Subscribed,
            names_publisher: true,
            origin: Some(origin),
            ..Self::default()
        }
    }

    /// The name of the access model.
    pub fn access_word(&self) -> &'static str {
        if self.needs_approval { "authorize" } else { self.access.word() }
    }

    /// Returns a copy of this configuration with the values from `form` applied. Options that are
    /// not in the form keep their value, and a form with an unknown field is refused.
    ///
    /// This method also serves to check publish options (XEP-0060 §7.1.5): they match a
    /// configuration if applying them leaves it unchanged.
    ///
    /// # Errors
    ///
    /// [`InvalidOptions`].
    pub fn apply(&self, form: &Element) -> Result<Self, InvalidOptions> {
        self.apply_fields(form, Err(InvalidOptions))
    }

    /// As [`Self::apply`] for a configuration form, whose unknown fields are ignored (XEP-0004
    /// §3.1).
    ///
    /// # Errors
    ///
    /// [`InvalidOptions`].
    pub fn configure(&self, form: &Element) -> Result<Self, InvalidOptions> {
        self.apply_fields(form, Ok(()))
    }

    /// `unknown` is the result of a field that names no option.
    fn apply_fields(
        &self,
        form: &Element,
        unknown: Result<(), InvalidOptions>,
    ) -> Result<Self, InvalidOptions> {
        if !form.is("x", DATA) || form.attribute("type").is_some_and(|kind| kind != "submit") {
            return Err(InvalidOptions);
        }
        let mut options = self.clone();
        let (mut access, mut groups) = (self.access_word(), self.access.groups());
        // Asterisk sends two types, of which the first is the namespace of owners
        for field in unchecked_fields(form).filter(|field| field.var() == FORM_TYPE) {
            field.one_of(&[NODE_CONFIG, PUBLISH_OPTIONS, PUBSUB_OWNER])?;
        }
        let others = form.elements().filter(|field| field.attribute("var") != Some(FORM_TYPE));
        let form = others.cloned().fold(Element::new("x", DATA), Element::child);
        for (var, field) in SubmittedForm::read(&form)?.fields() {
            match var.strip_prefix("pubsub#").unwrap_or_default() {
                // Converse.js sends back without a value each list that it does not mean to change
                "send_last_published_item"
                | "itemreply"
                | "publish_model"
                | "notification_type"
                    if field.values().next().is_none() => {}
                "access_model" => access = field.one_of(&ACCESS_MODELS)?,
                "roster_groups_allowed" => groups = parse_groups(field)?,
                // Libervia's word for no limit
                "max_items" if field.text()? == "-1" => options.items_max = None,
                "max_items" => options.items_max = parse_limit(&field.text()?)?,
                "item_expire" => {
                    options.item_seconds = match field.text()?.as_str() {
                        "" => None,
                        seconds => parse_limit(seconds)?,
                    }
                }
                "persist_items" => options.is_persistent = field.boolean()?,
                "send_last_published_item" => {
                    options.send_last = SendLastItem::read(field.one_of(&SEND_LAST_VALUES)?)
                }
                "itemreply" => {
                    // `none` is ejabberd's name for items that name no publisher
                    let reply = field.one_of(&["none", "owner", "publisher"])?;
                    options.names_publisher = reply == "publisher";
                }
                "notify_retract" => options.notify_retract = field.boolean()?,
                "notify_delete" => options.notify_delete = field.boolean()?,
                "notify_sub" => options.notify_sub = field.boolean()?,
                "notify_config" => options.delivery.notify_config = field.boolean()?,
                "deliver_notifications" => options.delivery.is_on = field.boolean()?,
                "deliver_payloads" => options.delivery.has_payloads = field.boolean()?,
                "notification_type" => {
                    options.delivery.is_normal = field.one_of(&NOTIFICATION_TYPES)? == "normal"
                }
                "publish_model" => {
                    options.publish_model = PublishModel::read(field.one_of(&PUBLISH_MODELS)?)
                }
                "subscribe" => options.subscriptions.is_closed = !field.boolean()?,
                "presence_based_delivery" => {
                    options.subscriptions.is_presence_based = field.boolean()?;
                }
                "title" => options.title = field.text_within(TEXT_BYTES_MAX)?,
                "description" => options.description = field.text_within(DESCRIPTION_BYTES_MAX)?,
                "type" => options.payload_type = field.text_within(TEXT_BYTES_MAX)?,
                name => check_fixed_option(name, field).unwrap_or(unknown)?,
            }
        }
        options.needs_approval = access == "authorize";
        options.access = match access {
            "open" => AccessModel::Open,
            "roster" => AccessModel::Roster(groups),
            "whitelist" | "authorize" => AccessModel::Whitelist,
            _ => AccessModel::Presence,
        };
        Ok(options)
    }

    /// The configuration form for an owner's client (§8.2.2). `server_max` is the server's limit of items.
    ///
    /// Smack can set only the fields that a form has, and reads `max_items` as a number. The node of an
    /// account has `max` only if its client has asked for that.
    pub(crate) fn to_owner_form(&self, server_max: usize) -> Element {
        let server_max = u32::try_from(server_max).ok().filter(|_| self.origin.is_some());
        let shown = Self { items_max: self.items_max.or(server_max), ..self.clone() };
        let mut fields = shown.fields();
        fields.extend([
            Field::boolean("pubsub#purge_offline", false),
            Field::new("pubsub#node_type", FieldType::ListSingle).options(["leaf"]).value("leaf"),
        ]);
        Form::request().form_type(NODE_CONFIG).fields(fields).into()
    }

    /// A form with the options that can be changed, and their stored values.
    pub fn to_form(&self) -> Element {
        Form::request().form_type(NODE_CONFIG).fields(self.fields()).into()
    }

    /// The fields of the configuration form.
    pub(super) fn fields(&self) -> Vec<Field> {
        let limit = |limit: Option<u32>| limit.map_or("max".to_owned(), |limit| limit.to_string());
        let choice = |var, options: &[&str], value: &str| {
            Field::new(var, FieldType::ListSingle).options(options.iter().copied()).value(value)
        };
        let item_reply = if self.names_publisher { "publisher" } else { "owner" };
        let kind = if self.delivery.is_normal { "normal" } else { "headline" };
        let models = if self.origin.is_some() { &ACCESS_MODELS[..3] } else { &ACCESS_MODELS };
        let mut fields = vec![
            Field::text("pubsub#title", &self.title),
            Field::text("pubsub#description", &self.description),
            Field::text("pubsub#type", &self.payload_type),
            choice("pubsub#access_model", models, self.access_word()),
        ];
        if self.origin.is_none() {
            let groups = self.access.groups();
            let allowed = Field::new("pubsub#roster_groups_allowed", FieldType::ListMulti);
            fields.push(allowed.options(&groups).values(&groups));
        }
        fields.extend([
            Field::boolean("pubsub#persist_items", self.is_persistent),
            Field::text("pubsub#max_items", limit(self.items_max)),
            Field::text("pubsub#item_expire", limit(self.item_seconds)),
            choice("pubsub#itemreply", &ITEM_REPLIES, item_reply),
            choice("pubsub#send_last_published_item", &SEND_LAST_VALUES, self.send_last.word()),
            Field::boolean("pubsub#notify_retract", self.notify_retract),
            Field::boolean("pubsub#notify_delete", self.notify_delete),
            Field::boolean("pubsub#notify_sub", self.notify_sub),
            Field::boolean("pubsub#notify_config", self.delivery.notify_config),
            choice("pubsub#publish_model", &PUBLISH_MODELS, self.publish_model.word()),
            Field::boolean("pubsub#deliver_notifications", self.delivery.is_on),
            Field::boolean("pubsub#deliver_payloads", self.delivery.has_payloads),
            choice("pubsub#notification_type", &NOTIFICATION_TYPES, kind),
            Field::boolean("pubsub#subscribe", !self.subscriptions.is_closed),
            Field::boolean("pubsub#presence_based_delivery", self.subscriptions.is_presence_based),
        ]);
        fields
    }

    /// Encodes the configuration as the value of a row. The fields that serde skips follow
    /// only if one of them is set.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(true)
    }

    /// Omits no defaults, so that 0.2.0 does not read the field times that follow as options.
    pub(super) fn encode_whole(&self) -> Vec<u8> {
        self.encode_with(false)
    }

    fn encode_with(&self, omits_defaults: bool) -> Vec<u8> {
        let later: LaterOptions =
            (self.item_seconds, self.names_publisher, self.notify_sub, self.description.clone());
        let sharing: SharingOptions =
            (self.needs_approval, self.publish_model, self.delivery, self.origin.clone());
        let end = self.encode_end();
        let has_tail = self.lapse.is_some() || !end.is_empty();
        match (
            later == LaterOptions::default(),
            omits_defaults && sharing == SharingOptions::default() && !has_tail,
        ) {
            (true, true) => encode(self),
            (false, true) => encode(&(self, later)),
            (_, false) => {
                let mut row = encode(&(self, later, sharing));
                row.extend(self.creator.iter().flat_map(|mark| mark.0));
                let times = self.lapse.iter().flat_map(|lapse| [lapse.before, lapse.at]);
                row.extend(times.flat_map(u64::to_le_bytes));
                row.extend(end);
                row
            }
        }
    }

    /// The last bytes of a row. 0.3.0 takes eight bytes for a creator or a time, reads seven as
    /// [`Self::creation`], and ignores fewer. So the byte of [`Self::subscriptions`], if they are not the
    /// default, leaves room for only five bytes of the creation.
    fn encode_end(&self) -> Vec<u8> {
        match (self.creation.map(|mark| mark.0), self.subscriptions.to_byte()) {
            (None, 0) => Vec::new(),
            (Some(mark), 0) => mark.to_vec(),
            (None, rules) => vec![rules],
            (Some(mark), rules) => [&mark[..3], &mark[4..6], &[rules]].concat(),
        }
    }

    /// The reverse of [`Self::encode_end`].
    fn decode_end(end: &[u8]) -> (Option<RequestMark>, SubscriptionRules) {
        let (mark, rules) = match *end {
            [rules] => (None, rules),
            [first, second, third, fifth, sixth, rules] => {
                (Some([first, second, third, 0, fifth, sixth, 0]), rules)
            }
            _ => (end.try_into().ok(), 0),
        };
        (mark.map(RequestMark), SubscriptionRules::from_byte(rules))
    }

    /// Decodes the value of a row; `None` if it is invalid.
    pub fn decode(row: &[u8]) -> Option<Self> {
        let (options, rest) = Self::decode_start(without_field_times(row))?;
        let (words, remainder) = rest.as_chunks::<8>();
        // one word for the creator, two for the lapse, and less than one for the creation
        let creator = words.first().copied().filter(|_| words.len() != 2).map(CreatorMark);
        let times = words.last_chunk::<2>().map(|times| times.map(u64::from_le_bytes));
        let lapse = times.map(|[before, at]| Lapse { before, at });
        let (creation, subscriptions) = Self::decode_end(remainder);
        Some(Self { creator, lapse, creation, subscriptions, ..options })
    }

    /// Also returns the bytes from [`Self::creator`] on, which all versions merge as one part.
    fn decode_start(row: &[u8]) -> Option<(Self, &[u8])> {
        let (mut it, mut rest) = postcard::take_from_bytes::<Self>(row).ok()?;
        if !rest.is_empty() {
            ((it.item_seconds, it.names_publisher, it.notify_sub, it.description), rest) =
                postcard::take_from_bytes::<LaterOptions>(rest).ok()?;
        }
        if !rest.is_empty() {
            ((it.needs_approval, it.publish_model, it.delivery, it.origin), rest) =
                postcard::take_from_bytes::<SharingOptions>(rest).ok()?;
        }
        Some((it, rest))
    }

    /// Splits the row of a node into the parts that are merged separately, so that a new
    /// title on one side of a network split does not open a node that the other side has closed.
    pub(super) fn split(row: &[u8]) -> Option<FieldValues> {
        let (it, rest) = Self::decode_start(row)?;
        let events =
            (it.send_last, it.notify_retract, it.notify_delete, it.notify_sub, it.delivery);
        let parts = [
            (b"a", encode(&(it.access, it.needs_approval))),
            (b"d", encode(&it.description)),
            (b"e", encode(&events)),
            (b"i", encode(&(it.items_max, it.is_persistent, it.item_seconds))),
            (b"n", encode(&it.names_publisher)),
            (b"o", encode(&it.origin)),
            (b"p", encode(&it.publish_model)),
            (b"t", encode(&it.title)),
            (b"y", encode(&it.payload_type)),
            (b"z", rest.to_vec()),
        ];
        Some(parts.into_iter().map(|(name, value)| (name.to_vec(), value)).collect_map())
    }

    /// The nodes of different creators need no standing: `creator_mark` keeps their rows apart.
    pub(super) const CREATIONS: CreationRules = CreationRules {
        creator: |parts| {
            let origin = parts.get(&b"o"[..]).and_then(|part| postcard::from_bytes(part).ok()?);
            origin.map(|origin: Origin| encode(&origin.payer)).unwrap_or_default()
        },
        keeps_earlier: |name, earlier, later| match name {
            b"a" => strictness(earlier) > strictness(later),
            b"i" => {
                let default = Self::default();
                later == encode(&(default.items_max, default.is_persistent, default.item_seconds))
            }
            b"p" => {
                earlier == encode(&PublishModel::Publishers) || later == encode(&PublishModel::Open)
            }
            b"d" | b"t" | b"y" => later == encode(&""),
            _ => false,
        },
        standing: None,
    };

    /// The parts of [`Self::split`] that a submitted form sets.
    pub(super) fn parts_named_in(form: &Element) -> Vec<Vec<u8>> {
        let part = |var: &str| {
            Some(match var.strip_prefix("pubsub#")? {
                "access_model" | "roster_groups_allowed" => b"a",
                "description" => b"d",
                "send_last_published_item" | "notification_type" => b"e",
                name if name.starts_with("notify_") || name.starts_with("deliver_") => b"e",
                "max_items" | "persist_items" | "item_expire" => b"i",
                "itemreply" => b"n",
                "publish_model" => b"p",
                "title" => b"t",
                "type" => b"y",
                "subscribe" | "presence_based_delivery" => b"z",
                _ => return None,
            })
        };
        unchecked_fields(form).filter_map(|field| Some(part(field.var())?.to_vec())).collect()
    }

    /// The reverse of [`Self::split`].
    pub(super) fn join(parts: &FieldValues) -> Option<Vec<u8>> {
        fn part<T: DeserializeOwned>(parts: &FieldValues, name: &[u8]) -> Option<T> {
            postcard::from_bytes(parts.get(name)?).ok()
        }
        let mut it = Self::default();
        (it.access, it.needs_approval) = part(parts, b"a")?;
        (it.send_last, it.notify_retract, it.notify_delete, it.notify_sub, it.delivery) =
            part(parts, b"e")?;
        (it.items_max, it.is_persistent, it.item_seconds) = part(parts, b"i")?;
        (it.description, it.names_publisher) = (part(parts, b"d")?, part(parts, b"n")?);
        (it.origin, it.publish_model) = (part(parts, b"o")?, part(parts, b"p")?);
        (it.title, it.payload_type) = (part(parts, b"t")?, part(parts, b"y")?);
        let mut row = it.encode_whole();
        row.extend(parts.get(b"z".as_slice()).into_iter().flatten());
        Some(row)
    }

    /// Whether any items expire.
    pub(super) fn has_expiry(&self) -> bool {
        self.item_seconds.is_some() || self.lapse.is_some()
    }

    /// The time of the oldest item that has not expired at `now`.
    pub(super) fn live_since(&self, now: u64) -> u64 {
        let by_age = self.item_micros().map(|lifetime| (now + 1).saturating_sub(lifetime));
        let by_lapse = self.lapse.filter(|lapse| lapse.at <= now).map(|lapse| lapse.before);
        by_age.max(by_lapse).unwrap_or(0)
    }

    /// [`Self::item_seconds`] in microseconds, the unit of an item's time.
    pub fn item_micros(&self) -> Option<u64> {
        self.item_seconds.map(|seconds| u64::from(seconds) * 1_000_000)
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

/// Ranks the part of a row that has the access model.
fn strictness(part: &[u8]) -> Option<u8> {
    Some(match postcard::from_bytes::<(AccessModel, bool)>(part).ok()? {
        (AccessModel::Open, _) => 0,
        (AccessModel::Presence, _) => 1,
        (AccessModel::Roster(_), _) => 2,
        (AccessModel::Whitelist, true) => 3,
        (AccessModel::Whitelist, false) => 4,
    })
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("it has only fields that postcard knows")
}

impl PublishModel {
    fn read(word: &str) -> Self {
        match word {
            "open" => Self::Open,
            "subscribers" => Self::Subscribers,
            _ => Self::Publishers,
        }
    }

    /// The value of `pubsub#publish_model`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Publishers => "publishers",
            Self::Subscribers => "subscribers",
            Self::Open => "open",
        }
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

/// Parses a positive number, or `max` for no limit of the node's own.
fn parse_limit(text: &str) -> Result<Option<u32>, InvalidOptions> {
    match text {
        "max" => Ok(None),
        number => match number.parse() {
            Ok(0) | Err(_) => Err(InvalidOptions),
            Ok(number) => Ok(Some(number)),
        },
    }
}

fn parse_groups(field: SubmittedField<'_>) -> Result<BTreeSet<String>, InvalidOptions> {
    let groups: BTreeSet<String> = field.values().collect_set();
    match groups.iter().map(String::len).sum::<usize>() <= GROUPS_BYTES_MAX {
        true => Ok(groups),
        false => Err(InvalidOptions),
    }
}

/// Accepts an option that cannot be changed, if the field has the value that always applies.
/// `None` if there is no such option.
fn check_fixed_option(name: &str, field: SubmittedField<'_>) -> Option<Result<(), InvalidOptions>> {
    let is_fixed_value = match FIXED_FLAGS.iter().find(|(known, _)| *known == name) {
        Some((_, fixed)) => field.boolean().is_ok_and(|value| value == *fixed),
        None => {
            let (_, fixed) = FIXED_TEXTS.iter().find(|(known, _)| *known == name)?;
            field.text().is_ok_and(|value| value == *fixed)
        }
    };
    Some(if is_fixed_value { Ok(()) } else { Err(InvalidOptions) })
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
                let value = |value: &&str| Element::new("value", DATA).text(*value);
                let field = Element::new("field", DATA).attr("var", var);
                form.child(values.iter().map(value).fold(field, Element::child))
            },
        )
    }

    /// Applies the form `words` to the default configuration, and checks that the form `expected`
    /// has the same result. `Err`: `words` is invalid.
    #[track_caller]
    fn check(words: &str, expected: Result<&str, InvalidOptions>) {
        let options = NodeOptions::default().apply(&form(words));
        let expected = expected.map(|words| NodeOptions::default().apply(&form(words)));
        assert_eq!(options, expected.and_then(|options| options), "{words}");
        if let Ok(options) = options {
            // a client may send back the form that it received
            let fields = options.to_owner_form(100).into_elements();
            let filled =
                fields.fold(Element::new("x", DATA).attr("type", "submit"), Element::child);
            assert_eq!(NodeOptions::default().apply(&filled), Ok(options), "{words}");
        }
    }

    #[test]
    fn form_changes_only_its_fields() {
        let options = NodeOptions::default().apply(&form(
            "access_model=roster roster_groups_allowed=A,B max_items=max persist_items=false \
             send_last_published_item=never notify_retract=0 notify_delete=0 title=T type=urn:t \
             item_expire=86400 itemreply=publisher notify_sub=true description=D",
        ));
        let groups = ["A".to_owned(), "B".to_owned()].into();
        let expected = NodeOptions {
            access: AccessModel::Roster(groups),
            items_max: None,
            is_persistent: false,
            send_last: SendLastItem::Never,
            notify_retract: false,
            notify_delete: false,
            title: "T".into(),
            payload_type: "urn:t".into(),
            item_seconds: Some(86_400),
            names_publisher: true,
            notify_sub: true,
            description: "D".into(),
            ..NodeOptions::default()
        };
        assert_eq!(options, Ok(expected));
        check("", Ok(""));
        check("max_items=-1", Ok("max_items=max"));
        let shared = "access_model=authorize publish_model=open deliver_payloads=0 notify_config=1 \
                      notification_type=normal deliver_notifications=0 subscribe=0 \
                      presence_based_delivery=1";
        check(shared, Ok(shared));
        check("max_items=1 access_model=presence", Ok(""));
        check("access_model=open persist_items=true", Ok("persist_items=1 access_model=open"));
        check("max_items=4294967295", Ok("max_items=4294967295"));
        check("deliver_payloads=true publish_model=publishers notify_config=false", Ok(""));
        check("notification_type=headline node_type=leaf collection= item_expire=", Ok(""));
        check("item_expire=max itemreply=owner title= description=", Ok(""));
        let movim = "persist_items=true max_items=max itemreply=publisher notify_sub=true \
                     notify_retract=true access_model=presence item_expire=86400";
        check(movim, Ok("max_items=max itemreply=publisher notify_sub=1 item_expire=86400"));
        check(&format!("FORM_TYPE={NODE_CONFIG}"), Ok(""));
        check(&format!("FORM_TYPE={PUBLISH_OPTIONS} max_items=2"), Ok("max_items=2"));
    }

    #[test]
    fn invalid_form_is_rejected() {
        for words in [
            "access_model=secret",
            "access_model=",
            "access_model=open,presence",
            "access_model=open access_model=open",
            "max_items=0",
            "max_items=-2",
            "max_items=4294967296",
            "persist_items=yes",
            "send_last_published_item=always",
            "publish_model=all",
            "deliver_payloads=no",
            "persist_items=",
            "notification_type=chat",
            "node_type=collection",
            "purge_offline=1",
            "max_payload_size=10",
            "unheard_of=1",
            "item_expire=0",
            "item_expire=soon",
            "itemreply=all",
            "title=a,b",
            "FORM_TYPE=urn:other",
        ] {
            check(words, Err(InvalidOptions));
        }
        let long = "x".repeat(TEXT_BYTES_MAX + 1);
        check(&format!("title={long}"), Err(InvalidOptions));
        let many: Vec<String> = (0..GROUPS_BYTES_MAX).map(|number| number.to_string()).collect();
        check(&format!("roster_groups_allowed={}", many.join(",")), Err(InvalidOptions));
        let cancelled = Element::new("x", DATA).attr("type", "cancel");
        assert_eq!(NodeOptions::default().apply(&cancelled), Err(InvalidOptions));
    }

    #[test]
    fn parts_of_a_row_are_joined_with_the_options_of_later_versions() {
        let origin = Origin { payer: BareJid::parse("a@b").expect("an address"), created: 7 };
        let changes = form("access_model=authorize title=T description=D item_expire=5");
        let options = NodeOptions::of_service(origin).apply(&changes).expect("fine");
        let row = [options.encode(), vec![1, 2, 3]].concat();
        assert_eq!(NodeOptions::decode(&row), Some(options));
        assert_eq!(NodeOptions::split(&row).and_then(|parts| NodeOptions::join(&parts)), Some(row));
    }

    #[test]
    fn request_with_another_seed_matches_only_as_a_repetition_with_the_same_content() {
        let mark = |seed, sender, id, words| {
            let sender = BareJid::parse(sender).expect("an address");
            RequestMark::of(seed, &sender, id, Some(&form(words)))
        };
        let first = mark(1, "a@b", "1", "title=T");
        assert!(first.matches(first, false));
        assert!(first.matches(mark(2, "a@b", "1", "title=T"), true));
        assert!(!first.matches(mark(2, "a@b", "1", "title=T"), false));
        assert!(!first.matches(mark(2, "c@b", "1", "title=T"), true));
        assert!(!first.matches(mark(2, "a@b", "2", "title=T"), true));
        assert!(!first.matches(mark(2, "a@b", "1", "title=U"), true));
    }

    #[test]
    fn stored_items_are_limited_by_node_and_server() {
        let stored =
            |words| NodeOptions::default().apply(&form(words)).expect("fine").stored_items_max(100);
        assert_eq!((stored(""), stored("max_items=7"), stored("max_items=101")), (1, 7, 100));
        assert_eq!((stored("max_items=max"), stored("max_items=7 persist_items=0")), (100, 0));
    }
}
