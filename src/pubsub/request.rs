//! Parses requests to nodes (XEP-0060 §5 to §8); the published payload is not
//! parsed. No I/O.

use std::collections::HashSet;

use bytes::Bytes;
use jabiru_xml::element::Element;
use jabiru_xml::head::{Ns, Raw};
use jabiru_xml::pieces::children;
use jabiru_xmpp::data_form::SubmittedForm;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{DATA, PUBSUB, PUBSUB_ERRORS, PUBSUB_OWNER, RESULT_SET};

use crate::affiliation::Affiliation;
use crate::errors::unsupported;
use crate::pages::PageRequest;

/// Maximum number of affiliations or subscriptions that one request changes. This is an unmeasured
/// default.
const ENTRIES_MAX: usize = 1_000;

/// Maximum size of the address to which a deleted node refers its subscribers.
const REDIRECT_BYTES_MAX: usize = 4 << 10;

/// Maximum size of a node's name in bytes. A longer name is refused. This is an unmeasured
/// default, chosen to be above what clients use and far below the size limit for database keys.
pub const NODE_BYTES_MAX: usize = 1_023;

/// Maximum size of an item's id in bytes. A longer id is refused. The value is the maximum size of
/// a full JID (RFC 7622 §3.1), because clients use JIDs as ids (XEP-0402, XEP-0490).
pub const ID_BYTES_MAX: usize = 3_071;

/// Maximum size of the `<retract/>` elements in the event that one request causes, and of which
/// each subscriber gets a copy. This is an unmeasured default, enough for 250 UUIDs.
const RETRACTED_BYTES_MAX: usize = 16 << 10;

/// A PubSub request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PubsubRequest {
    /// Publish an item (§7.1).
    Publish {
        /// Name of the node. It is created if it does not exist.
        node: String,
        /// Id of the item; generated if absent.
        id: Option<String>,
        /// Payload of the item, unchanged; empty if it has none.
        payload: Bytes,
        /// Publish options (§7.1.5), if the client has sent any.
        options: Option<Element>,
    },
    /// Publish without an item (§4.3).
    Notify {
        /// Name of the node, which stores no items and delivers no payloads.
        node: String,
    },
    /// Remove items (§7.2).
    Retract {
        /// Name of the node that has the items.
        node: String,
        /// Ids of the items.
        ids: Vec<String>,
        /// Whether to notify subscribers even if the node is configured not to.
        notifies: bool,
    },
    /// Read items (§6.5).
    Items {
        /// Name of the node whose items are read.
        node: String,
        /// Only items with these ids; all if empty.
        ids: Vec<String>,
        /// Which of the items (`max_items` and XEP-0059).
        page: PageRequest,
    },
    /// Create a node (§8.1).
    Create {
        /// Name of the new node.
        node: String,
        /// Whether the server chooses the name: see [`PubsubRequest::with_names`].
        is_instant: bool,
        /// Form with the options that differ from the defaults. If it is `None`, all defaults
        /// apply.
        options: Option<Element>,
    },
    /// Read the configuration of a node (§8.2).
    Configuration {
        /// Name of the node whose configuration is read.
        node: String,
    },
    /// Configure a node (§8.2).
    Configure {
        /// Name of the node whose configuration is changed.
        node: String,
        /// Form with the new options. If it is `None`, the configuration stays as it is.
        options: Option<Element>,
    },
    /// Read the default configuration (§8.3).
    Default,
    /// Delete a node (§8.4).
    Delete {
        /// Name of the node to delete.
        node: String,
        /// URI of the node that replaces it.
        redirect: Option<String>,
    },
    /// Remove all items of a node (§8.5).
    Purge {
        /// Name of the node whose items are removed.
        node: String,
    },
    /// Subscribe to a node (§6.1), independently of the client's capabilities.
    Subscribe {
        /// Name of the node to subscribe to.
        node: String,
        /// Address that gets the notifications.
        jid: Jid,
    },
    /// Unsubscribe from a node (§6.2).
    Unsubscribe {
        /// Name of the node to unsubscribe from.
        node: String,
        /// Address whose subscription ends.
        jid: Jid,
    },
    /// List the subscriptions of the requesting user (§5.6).
    Subscriptions {
        /// Name of the node to which the list is restricted. If it is `None`, the list covers
        /// all nodes.
        node: Option<String>,
        /// Which part of the list.
        page: PageRequest,
    },
    /// List the affiliations of the requesting user (§5.7).
    Affiliations {
        /// Name of the node to which the list is restricted.
        node: Option<String>,
        /// Which part of the list.
        page: PageRequest,
    },
    /// List the subscriptions to a node (§8.8.1).
    Subscribers {
        /// Name of the node.
        node: String,
        /// Which part of the list.
        page: PageRequest,
    },
    /// Begin or end subscriptions of others (§8.8.2).
    SetSubscribers {
        /// Name of the node.
        node: String,
        /// Each address, and whether it is subscribed afterwards.
        entries: Vec<(Jid, bool)>,
    },
    /// List the affiliations with a node (§8.9.1).
    Affiliates {
        /// Name of the node.
        node: String,
        /// Which part of the list.
        page: PageRequest,
    },
    /// Change affiliations (§8.9.2).
    SetAffiliates {
        /// Name of the node.
        node: String,
        /// Each address with its new affiliation.
        entries: Vec<(BareJid, Affiliation)>,
    },
    /// Approve or deny a pending subscription (§8.6): see [`decision`].
    Decide {
        /// Name of the node.
        node: String,
        /// The address that waits.
        jid: Jid,
        /// Whether it is approved.
        allows: bool,
    },
    /// Have the forms for the pending subscriptions sent again (§8.7).
    Pending {
        /// Name of the node.
        node: String,
    },
}

/// `FORM_TYPE` of the form with which an owner decides on a subscription.
pub(super) const AUTHORIZATION: &str = "http://jabber.org/protocol/pubsub#subscribe_authorization";

/// Turns the message with which an owner decides on a subscription into the `<pubsub/>` of a
/// request, so that it takes the way of requests. `None` for other messages.
pub fn decision(message_payload: &[u8]) -> Option<Element> {
    memchr::memmem::find(message_payload, AUTHORIZATION.as_bytes())?;
    let elements = Element::parse_all(message_payload, "").ok()?;
    let form =
        elements.iter().find(|x| x.is("x", DATA) && x.attribute("type") == Some("submit"))?;
    let form = SubmittedForm::read(form).ok()?;
    let text = |var| form.text(var).ok().flatten();
    text("FORM_TYPE").filter(|form_type| form_type == AUTHORIZATION)?;
    let decide = Element::new("decide", PUBSUB_OWNER)
        .attr("node", text("pubsub#node")?)
        .attr("jid", text("pubsub#subscriber_jid")?)
        .attr("allow", form.boolean("pubsub#allow").ok()??.to_string());
    Some(Element::new("pubsub", PUBSUB_OWNER).child(decide))
}

/// The error `bad-request` with the application condition `name` (§6 to §8).
fn pubsub_error(name: &'static str) -> StanzaError {
    StanzaError::from(StanzaCondition::BadRequest).with_application(name, PUBSUB_ERRORS)
}

impl PubsubRequest {
    /// Parses a request.
    ///
    /// # Errors
    ///
    /// - `bad-request` for an invalid request.
    /// - `not-acceptable` if a node's name or an item's id is too long.
    /// - `feature-not-implemented` for an unsupported feature, which the error names.
    pub fn read(kind: Kind, pubsub: &Raw) -> Result<Self, StanzaError> {
        let ns = pubsub.ns("");
        let outside = "a prefix must be declared where it is used";
        let foreign = |_| StanzaError::from(StanzaCondition::BadRequest).with_text(outside);
        let parts = children(pubsub).map_err(foreign)?;
        // Movim puts the page before the request
        let is_page = |part: &&Raw| part.is("set", RESULT_SET, &ns);
        let first = parts.iter().find(|part| !is_page(part)).ok_or(StanzaCondition::BadRequest)?;
        let page = || match parts.iter().find(is_page) {
            Some(set) => PageRequest::read(&parse_element(set)?),
            None => Ok(PageRequest::default()),
        };
        if pubsub.name() != "pubsub" || first.ns(&ns) != ns {
            return Err(StanzaCondition::BadRequest.into());
        }
        let node = || node(first);
        let optional_node = || first.attribute("node").is_some().then(node).transpose();
        let is_set = kind == Kind::Iq(IqType::Set);
        match (&*ns, is_set, first.name()) {
            (PUBSUB, true, "publish") => {
                publish(first, node()?, child_form(&parts, "publish-options")?)
            }
            (PUBSUB, true, "retract") => {
                let notifies = match first.attribute("notify").as_deref() {
                    Some("1" | "true") => true,
                    None | Some("0" | "false") => false,
                    Some(_) => return Err(StanzaCondition::BadRequest.into()),
                };
                let ids = retracted_ids(first)?;
                Ok(Self::Retract { node: node()?, ids, notifies })
            }
            (PUBSUB, true, "create") => {
                let (node, options) = (optional_node()?, child_form(&parts, "configure")?);
                Ok(Self::Create {
                    is_instant: node.is_none(),
                    node: node.unwrap_or_default(),
                    options,
                })
            }
            (PUBSUB, false, "items") => items(first, node()?, page()?),
            (PUBSUB, true, "subscribe") => {
                if let Some(options) = child_form(&parts, "options")? {
                    check_subscription_options(&options)?;
                }
                Ok(Self::Subscribe { node: node()?, jid: subscriber(first)? })
            }
            (PUBSUB, true, "unsubscribe") => {
                Ok(Self::Unsubscribe { node: node()?, jid: subscriber(first)? })
            }
            (PUBSUB, false, "subscriptions") => {
                Ok(Self::Subscriptions { node: optional_node()?, page: page()? })
            }
            (PUBSUB, false, "affiliations") => {
                Ok(Self::Affiliations { node: optional_node()?, page: page()? })
            }
            (PUBSUB, _, "options" | "default") => Err(unsupported!("subscription-options")),
            (PUBSUB_OWNER, _, "collection") => Err(unsupported!("collections")),
            (PUBSUB_OWNER, false, "subscriptions") => {
                Ok(Self::Subscribers { node: node()?, page: page()? })
            }
            (PUBSUB_OWNER, true, "subscriptions") => {
                let read = |word: &str| match word {
                    "subscribed" => Some(true),
                    "none" => Some(false),
                    _ => None,
                };
                Ok(Self::SetSubscribers {
                    node: node()?,
                    entries: entries(first, "subscription", read)?,
                })
            }
            (PUBSUB_OWNER, false, "affiliations") => {
                Ok(Self::Affiliates { node: node()?, page: page()? })
            }
            (PUBSUB_OWNER, true, "affiliations") => {
                let entries = entries(first, "affiliation", Affiliation::read)?.into_iter();
                let entries = entries.map(|(jid, affiliation)| (jid.bare(), affiliation)).collect();
                Ok(Self::SetAffiliates { node: node()?, entries })
            }
            (PUBSUB_OWNER, true, "decide") => {
                let allows = first.attribute("allow").as_deref() == Some("true");
                Ok(Self::Decide { node: node()?, jid: subscriber(first)?, allows })
            }
            (PUBSUB_OWNER, true, "pending") => Ok(Self::Pending { node: node()? }),
            (PUBSUB_OWNER, false, "default") => Ok(Self::Default),
            (PUBSUB_OWNER, false, "configure") => Ok(Self::Configuration { node: node()? }),
            (PUBSUB_OWNER, true, "configure") => {
                Ok(Self::Configure { node: node()?, options: form(first)? })
            }
            (PUBSUB_OWNER, true, "delete") => {
                Ok(Self::Delete { node: node()?, redirect: redirect(first)? })
            }
            (PUBSUB_OWNER, true, "purge") => Ok(Self::Purge { node: node()? }),
            _ => Err(StanzaCondition::FeatureNotImplemented.into()),
        }
    }

    /// Gives an instant node or an item without an id the name that is made from `seed`. A request
    /// that is repeated with the same seed has the same effect.
    #[must_use]
    pub fn with_names(mut self, seed: u128) -> Self {
        match &mut self {
            Self::Create { node, is_instant: true, .. } => *node = format!("{seed:032x}"),
            Self::Publish { id: id @ None, .. } => *id = Some(format!("{seed:032x}")),
            _ => {}
        }
        self
    }

    /// Name of the node that the request is for; `None` if it names none.
    pub fn node(&self) -> Option<&str> {
        match self {
            Self::Publish { node, .. }
            | Self::Retract { node, .. }
            | Self::Items { node, .. }
            | Self::Create { node, .. }
            | Self::Configuration { node }
            | Self::Configure { node, .. }
            | Self::Delete { node, .. }
            | Self::Notify { node }
            | Self::Subscribers { node, .. }
            | Self::SetSubscribers { node, .. }
            | Self::Affiliates { node, .. }
            | Self::SetAffiliates { node, .. }
            | Self::Decide { node, .. }
            | Self::Pending { node }
            | Self::Purge { node }
            | Self::Subscribe { node, .. }
            | Self::Unsubscribe { node, .. } => Some(node),
            Self::Subscriptions { node, .. } | Self::Affiliations { node, .. } => node.as_deref(),
            Self::Default => None,
        }
    }
}

/// The address in a request to subscribe or unsubscribe.
fn subscriber(element: &Raw) -> Result<Jid, StanzaError> {
    let jid = element.attribute("jid").and_then(|jid| Jid::parse(&jid).ok());
    jid.ok_or_else(|| pubsub_error("invalid-jid"))
}

/// The entries of an owner's list. `name` is the name of an entry and of the attribute that `read`
/// parses. An entry without that attribute changes nothing (§8.8.2.1, §8.9.2.1).
fn entries<T>(
    list: &Raw,
    name: &str,
    read: impl Fn(&str) -> Option<T>,
) -> Result<Vec<(Jid, T)>, StanzaError> {
    let refusal = |text| StanzaError::from(StanzaCondition::NotAcceptable).with_text(text);
    let (mut entries, mut seen) = (Vec::new(), HashSet::new());
    for entry in parse_element(list)?.elements().filter(|entry| entry.name == name) {
        let jid = entry.attribute("jid").and_then(|jid| Jid::parse(jid).ok());
        let jid = jid.ok_or_else(|| refusal("an entry has no valid address"))?;
        let Some(word) = entry.attribute(name) else { continue };
        let value = read(word).ok_or_else(|| refusal("an entry has a value that cannot be set"))?;
        let address = if name == "subscription" { jid.as_str() } else { jid.bare_str() };
        if !seen.insert(address.to_owned()) {
            return Err(refusal("two entries are for the same address"));
        }
        entries.push((jid, value));
    }
    match entries.len() <= ENTRIES_MAX {
        true => Ok(entries),
        false => Err(refusal("one request changes at most 1,000 entries")),
    }
}

fn redirect(delete: &Raw) -> Result<Option<String>, StanzaError> {
    let delete = parse_element(delete)?;
    let redirect = delete.elements().find(|child| child.name == "redirect");
    match redirect.and_then(|redirect| redirect.attribute("uri")) {
        Some(uri) if uri.len() > REDIRECT_BYTES_MAX => Err(StanzaCondition::NotAcceptable.into()),
        uri => Ok(uri.map(str::to_owned)),
    }
}

fn publish(
    publish: &Raw,
    node: String,
    options: Option<Element>,
) -> Result<PubsubRequest, StanzaError> {
    let items = children(publish).map_err(|_| pubsub_error("invalid-payload"))?;
    let item = match items.as_slice() {
        [] => return Ok(PubsubRequest::Notify { node }),
        [item] => item,
        _ => return Err(pubsub_error("invalid-payload")),
    };
    if item.name() != "item" {
        return Err(pubsub_error("item-required"));
    }
    let id = item.attribute("id").filter(|id| !id.is_empty()).map(checked_id).transpose()?;
    let payload = children(item).map_err(|_| pubsub_error("invalid-payload"))?;
    match payload.as_slice() {
        [] => Ok(PubsubRequest::Publish { node, id, payload: Bytes::new(), options }),
        // a payload without a namespace stays without one; other prefixes belong to the stream
        [element] if matches!(element.head.ns, Ns::Declared(_) | Ns::Inherited) => {
            Ok(PubsubRequest::Publish { node, id, payload: element.bytes.clone(), options })
        }
        _ => Err(pubsub_error("invalid-payload")),
    }
}

fn items(items: &Raw, node: String, mut page: PageRequest) -> Result<PubsubRequest, StanzaError> {
    let items_max = items.attribute("max_items").map(|count| count.parse());
    page.max = page.max.or(items_max.transpose().map_err(|_| StanzaCondition::BadRequest)?);
    Ok(PubsubRequest::Items { node, ids: ids(items)?, page })
}

/// The name of the node, from the attribute `node` of an element.
fn node(element: &Raw) -> Result<String, StanzaError> {
    match element.attribute("node") {
        Some(node) if node.len() > NODE_BYTES_MAX => {
            Err(StanzaError::from(StanzaCondition::NotAcceptable)
                .with_text("the name of the node is too long"))
        }
        Some(node) if !node.is_empty() => Ok(node.into_owned()),
        _ => Err(pubsub_error("nodeid-required")),
    }
}

fn checked_id(id: impl Into<String>) -> Result<String, StanzaError> {
    let id = id.into();
    match id.len() <= ID_BYTES_MAX {
        true => Ok(id),
        false => Err(StanzaError::from(StanzaCondition::NotAcceptable)
            .with_text("the id of the item is too long")),
    }
}

/// Accepts the options of a subscription (XEP-0060 §6.3.7) if they ask for what the server does
/// anyway.
fn check_subscription_options(form: &Element) -> Result<(), StanzaError> {
    let is_usual = SubmittedForm::read(form)?.fields().all(|(var, field)| match var {
        "FORM_TYPE" => true,
        "pubsub#deliver" => field.boolean().is_ok_and(|is_on| is_on),
        "pubsub#digest" | "pubsub#include_body" => field.boolean().is_ok_and(|is_on| !is_on),
        "pubsub#subscription_type" => field.text().is_ok_and(|kind| kind == "items"),
        _ => false,
    });
    match is_usual {
        true => Ok(()),
        false => Err(unsupported!("subscription-options")),
    }
}

/// The ids in a request to retract items.
fn retracted_ids(retract: &Raw) -> Result<Vec<String>, StanzaError> {
    let ids = ids(retract)?;
    let bytes = ids.iter().map(|id| id.len() + "<retract id=''></retract>".len());
    match bytes.sum::<usize>() {
        0 => Err(pubsub_error("item-required")),
        1..=RETRACTED_BYTES_MAX => Ok(ids),
        _ => Err(StanzaError::from(StanzaCondition::NotAcceptable)
            .with_text("one request retracts items whose ids have at most 16 KiB together")),
    }
}

/// The ids of the `<item/>` elements inside `element`, each of them once.
fn ids(element: &Raw) -> Result<Vec<String>, StanzaError> {
    let items = parse_element(element)?.into_elements().filter(|child| child.name == "item");
    let id = |item: Element| {
        let id = item.attribute("id").filter(|id| !id.is_empty());
        checked_id(id.ok_or_else(|| pubsub_error("item-required"))?)
    };
    let mut ids = items.map(id).collect::<Result<Vec<_>, _>>()?;
    let mut seen = HashSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    Ok(ids)
}

/// The form inside the element `name` of a request; `None` if there is none, or if the client has
/// cancelled the form.
fn child_form(parts: &[Raw], name: &str) -> Result<Option<Element>, StanzaError> {
    let part = at_most_one(parts.iter().filter(|part| part.is(name, PUBSUB, PUBSUB)))?;
    Ok(part.map(form).transpose()?.flatten())
}

/// The form that an element contains; `None` if there is none, or if the client has cancelled the
/// form (§8.2.4).
fn form(part: &Raw) -> Result<Option<Element>, StanzaError> {
    let form = at_most_one(parse_element(part)?.into_elements().filter(|x| x.is("x", DATA)))?;
    Ok(form.filter(|form| form.attribute("type") != Some("cancel")))
}

/// Refuses repeated options: if the first were taken, a restriction in the second would be lost.
fn at_most_one<T>(mut found: impl Iterator<Item = T>) -> Result<Option<T>, StanzaError> {
    match (found.next(), found.next()) {
        (first, None) => Ok(first),
        _ => Err(StanzaCondition::BadRequest.into()),
    }
}

fn parse_element(part: &Raw) -> Result<Element, StanzaError> {
    Ok(Element::parse(&part.bytes, PUBSUB).map_err(|_| StanzaCondition::BadRequest)?)
}

#[cfg(test)]
mod tests {
    use jabiru_xml::pieces::pieces;
    use jabiru_xmpp::application::Application;

    use super::*;

    const NO_OPTIONS: &str = "unsupported feature='subscription-options'";

    fn read(kind: IqType, ns: &str, inside: &str) -> Result<PubsubRequest, StanzaError> {
        let text = Bytes::from(format!("<pubsub xmlns='{ns}'>{inside}</pubsub>"));
        PubsubRequest::read(Kind::Iq(kind), &pieces(&text).expect("an element")[0])
    }

    /// Parses an invalid request of type `set`, and checks the condition and the application
    /// condition of the error.
    #[track_caller]
    fn check_error(ns: &str, inside: &str, condition: StanzaCondition, name: Option<&str>) {
        let error = read(IqType::Set, ns, inside).expect_err(inside);
        let found = error.application.and_then(|application| match application {
            Application::Named(name, _) => Some(name),
            _ => None,
        });
        assert_eq!((error.condition, found), (condition, name), "{inside}");
    }

    #[test]
    fn publish_request_keeps_the_payload() {
        let payload = "<p:a xmlns:p='u' b=\"&lt;'\"> <p:c/><![CDATA[x]]></p:a>";
        let options = "<publish-options><x xmlns='jabber:x:data'/></publish-options>";
        let inside = format!("<publish node='n'><item id='1'>{payload}</item></publish>{options}");
        let expected = PubsubRequest::Publish {
            node: "n".into(),
            id: Some("1".into()),
            payload: payload.into(),
            options: Some(Element::new("x", DATA)),
        };
        assert_eq!(read(IqType::Set, PUBSUB, &inside), Ok(expected));
        let expected = PubsubRequest::Publish {
            node: "n".into(),
            id: None,
            payload: "<a xmlns='u'/>".into(),
            options: None,
        };
        let inside = "<publish node='n'><item><a xmlns='u'/></item></publish>";
        assert_eq!(read(IqType::Set, PUBSUB, inside), Ok(expected));
    }

    #[test]
    fn invalid_requests_name_their_error() {
        let bad = StanzaCondition::BadRequest;
        for (inside, name) in [
            ("<publish><item><a xmlns='u'/></item></publish>", "nodeid-required"),
            ("<publish node=''><item><a xmlns='u'/></item></publish>", "nodeid-required"),
            ("<publish node='n'><a xmlns='u'/></publish>", "item-required"),
            ("<publish node='n'><item><xml:a/></item></publish>", "invalid-payload"),
            ("<publish node='n'><item>text</item></publish>", "invalid-payload"),
            (
                "<publish node='n'><item><a xmlns='u'/><a xmlns='u'/></item></publish>",
                "invalid-payload",
            ),
            ("<publish node='n'><item/><item/></publish>", "invalid-payload"),
            ("<retract node='n'/>", "item-required"),
            ("<retract node='n'><item/></retract>", "item-required"),
            ("<create node=''/>", "nodeid-required"),
            ("<subscribe jid='a@b'/>", "nodeid-required"),
            ("<subscribe node='n'/>", "invalid-jid"),
            ("<unsubscribe node='n' jid='@'/>", "invalid-jid"),
        ] {
            check_error(PUBSUB, inside, bad, Some(name));
        }
        check_error(PUBSUB, "", bad, None);
        check_error(PUBSUB, "<publish xmlns='u' node='n'/>", bad, None);
        let long = "x".repeat(ID_BYTES_MAX + 1);
        let inside = format!("<publish node='{long}'/>");
        check_error(PUBSUB, &inside, StanzaCondition::NotAcceptable, None);
        let inside = format!("<retract node='n'><item id='{long}'/></retract>");
        check_error(PUBSUB, &inside, StanzaCondition::NotAcceptable, None);
        let other = StanzaCondition::FeatureNotImplemented;
        check_error(PUBSUB, "<options node='n' jid='a@b'/>", other, Some(NO_OPTIONS));
        for entries in [
            "<affiliation jid='@' affiliation='member'/>",
            "<affiliation jid='a@b' affiliation='king'/>",
            "<affiliation jid='a@b' affiliation='member'/><affiliation jid='a@b/c' affiliation='none'/>",
        ] {
            let inside = format!("<affiliations node='n'>{entries}</affiliations>");
            check_error(PUBSUB_OWNER, &inside, StanzaCondition::NotAcceptable, None);
        }
        check_error(PUBSUB_OWNER, "<publish node='n'/>", other, None);
    }

    #[test]
    fn repeated_parts_count_once_or_are_refused() {
        let retract = |items: &str| format!("<retract node='n'>{items}</retract>");
        let repeated = retract(&"<item id='a'/><item id='b'/>".repeat(1_000));
        let ids = vec!["a".to_owned(), "b".to_owned()];
        let expected = PubsubRequest::Retract { node: "n".into(), ids, notifies: false };
        assert_eq!(read(IqType::Set, PUBSUB, &repeated), Ok(expected));
        let many: String = (0..1_000).map(|number| format!("<item id='{number}'/>")).collect();
        check_error(PUBSUB, &retract(&many), StanzaCondition::NotAcceptable, None);
        let form = "<x xmlns='jabber:x:data' type='submit'><field var='pubsub#digest'/></x>";
        for inside in [
            format!("<create node='n'/><configure>{form}{form}</configure>"),
            format!("<create node='n'/><configure/><configure>{form}</configure>"),
            "<retract node='n' notify='yes'><item id='a'/></retract>".to_owned(),
        ] {
            check_error(PUBSUB, &inside, StanzaCondition::BadRequest, None);
        }
        let subscribe = format!("<subscribe node='n' jid='a@b'/><options>{form}</options>");
        check_error(PUBSUB, &subscribe, StanzaCondition::FeatureNotImplemented, Some(NO_OPTIONS));
    }

    #[test]
    fn read_requests_are_parsed() {
        let items = |ids: &[&str], page| {
            let ids = ids.iter().map(|id| (*id).to_owned()).collect();
            Ok(PubsubRequest::Items { node: "n".into(), ids, page })
        };
        let (get, all) = (|inside: &str| read(IqType::Get, PUBSUB, inside), PageRequest::default);
        assert_eq!(get("<items node='n'/>"), items(&[], all()));
        let three = PageRequest { max: Some(3), ..all() };
        assert_eq!(get("<items node='n' max_items='3'/>"), items(&[], three.clone()));
        let two = "<items node='n'><item id='a'/><item id='b'/></items>";
        assert_eq!(get(two), items(&["a", "b"], all()));
        let set = format!("<set xmlns='{RESULT_SET}'><max>3</max><after>a</after></set>");
        let page = PageRequest { after: Some("a".into()), is_explicit: true, ..three };
        assert_eq!(get(&format!("<items node='n'/>{set}")), items(&[], page.clone()));
        assert_eq!(get(&format!("{set}<items node='n'/>")), items(&[], page));
        assert!(get("<items node='n' max_items='x'/>").is_err());
        assert_eq!(
            get("<subscriptions/>"),
            Ok(PubsubRequest::Subscriptions { node: None, page: all() })
        );
        let node = "n".to_owned();
        let jid = Jid::parse("a@b/c").expect("an address");
        let subscribe = read(IqType::Set, PUBSUB, "<subscribe node='n' jid='a@b/c'/><options/>");
        assert_eq!(subscribe, Ok(PubsubRequest::Subscribe { node: node.clone(), jid }));
        let owner = |kind, inside| read(kind, PUBSUB_OWNER, inside);
        assert_eq!(owner(IqType::Get, "<default/>"), Ok(PubsubRequest::Default));
        assert_eq!(
            owner(IqType::Get, "<configure node='n'/>"),
            Ok(PubsubRequest::Configuration { node: node.clone() })
        );
        assert_eq!(owner(IqType::Set, "<purge node='n'/>"), Ok(PubsubRequest::Purge { node }));
    }
}
