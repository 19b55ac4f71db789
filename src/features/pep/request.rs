//! Parses requests to an account's PEP nodes (XEP-0060 §6 to §8); the published payload is not
//! parsed. No I/O.

use std::collections::HashSet;

use bytes::Bytes;
use jabiru_xml::element::Element;
use jabiru_xml::head::{Ns, Raw};
use jabiru_xml::pieces::children;
use jabiru_xmpp::data_form::SubmittedForm;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{DATA, PUBSUB, PUBSUB_ERRORS, PUBSUB_OWNER, RESULT_SET};

/// Maximum size of a PEP node's name in bytes. A longer name is refused. This is an unmeasured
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
        /// Name of the node, which is created if it does not exist.
        node: String,
        /// Id of the item; generated if absent.
        id: Option<String>,
        /// Payload of the item, unchanged.
        payload: Bytes,
        /// Publish options (§7.1.5), if the client has sent any.
        options: Option<Element>,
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
        /// Name of the PEP node whose items are read.
        node: String,
        /// Only items with these ids; all if empty.
        ids: Vec<String>,
        /// Maximum number of items in the answer, if the client has set a limit.
        items_max: Option<usize>,
        /// Which page of the items (XEP-0059).
        page: ItemPage,
    },
    /// Create a node (§8.1).
    Create {
        /// Name of the new PEP node.
        node: String,
        /// Form with the options that differ from the defaults. If it is `None`, all defaults
        /// apply.
        options: Option<Element>,
    },
    /// Read the configuration of a node (§8.2).
    Configuration {
        /// Name of the PEP node whose configuration is read.
        node: String,
    },
    /// Configure a node (§8.2).
    Configure {
        /// Name of the PEP node whose configuration is changed.
        node: String,
        /// Form with the new options. If it is `None`, the configuration stays as it is.
        options: Option<Element>,
    },
    /// Read the default configuration (§8.3).
    Default,
    /// Delete a node (§8.4).
    Delete {
        /// Name of the PEP node to delete.
        node: String,
    },
    /// Remove all items of a node (§8.5).
    Purge {
        /// Name of the PEP node whose items are removed.
        node: String,
    },
    /// Subscribe to a node (§6.1), independently of the client's capabilities.
    Subscribe {
        /// Name of the PEP node to subscribe to.
        node: String,
        /// Address that gets the notifications.
        jid: Jid,
    },
    /// Unsubscribe from a node (§6.2).
    Unsubscribe {
        /// Name of the PEP node to unsubscribe from.
        node: String,
        /// Address whose subscription ends.
        jid: Jid,
    },
    /// List the subscriptions of the requesting user (§5.6).
    Subscriptions {
        /// Name of the PEP node to which the list is restricted. If it is `None`, the list covers
        /// all PEP nodes of the account.
        node: Option<String>,
    },
}

/// The bounds of the page that a client requests from a list of items (XEP-0059 §2). The maximum
/// number of items is given separately.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ItemPage {
    /// Id of the item just before the page. With `None`, the page has no lower bound.
    pub after: Option<String>,
    /// Id of the item just after the page. An empty id stands for the end of the list. If this
    /// field is set and not all items fit into the page, those at the start are left out.
    pub before: Option<String>,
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
    /// - `not-acceptable` if a PEP node's name or an item's id is too long.
    /// - `feature-not-implemented` for an unsupported feature, such as affiliations or the owner's
    ///   management of subscriptions.
    pub fn read(kind: Kind, pubsub: &Raw) -> Result<Self, StanzaError> {
        let ns = pubsub.ns("");
        let outside = "a prefix must be declared where it is used";
        let foreign = |_| StanzaError::from(StanzaCondition::BadRequest).with_text(outside);
        let parts = children(pubsub).map_err(foreign)?;
        let first = parts.first().ok_or(StanzaCondition::BadRequest)?;
        if pubsub.name() != "pubsub" || first.ns(&ns) != ns {
            return Err(StanzaCondition::BadRequest.into());
        }
        let node = || node(first);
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
                Ok(Self::Create { node: node()?, options: child_form(&parts, "configure")? })
            }
            (PUBSUB, false, "items") => items(first, node()?, &parts),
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
                let node = first.attribute("node").is_some().then(node).transpose()?;
                Ok(Self::Subscriptions { node })
            }
            (PUBSUB_OWNER, false, "default") => Ok(Self::Default),
            (PUBSUB_OWNER, false, "configure") => Ok(Self::Configuration { node: node()? }),
            (PUBSUB_OWNER, true, "configure") => {
                Ok(Self::Configure { node: node()?, options: form(first)? })
            }
            (PUBSUB_OWNER, true, "delete") => Ok(Self::Delete { node: node()? }),
            (PUBSUB_OWNER, true, "purge") => Ok(Self::Purge { node: node()? }),
            _ => Err(StanzaCondition::FeatureNotImplemented.into()),
        }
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
            | Self::Delete { node }
            | Self::Purge { node }
            | Self::Subscribe { node, .. }
            | Self::Unsubscribe { node, .. } => Some(node),
            Self::Subscriptions { node } => node.as_deref(),
            Self::Default => None,
        }
    }
}

/// The address in a request to subscribe or unsubscribe.
fn subscriber(element: &Raw) -> Result<Jid, StanzaError> {
    let jid = element.attribute("jid").and_then(|jid| Jid::parse(&jid).ok());
    jid.ok_or_else(|| pubsub_error("invalid-jid"))
}

fn publish(
    publish: &Raw,
    node: String,
    options: Option<Element>,
) -> Result<PubsubRequest, StanzaError> {
    let items = children(publish).map_err(|_| pubsub_error("invalid-payload"))?;
    let [item] = items.as_slice() else {
        return Err(pubsub_error(if items.is_empty() {
            "item-required"
        } else {
            "invalid-payload"
        }));
    };
    if item.name() != "item" {
        return Err(pubsub_error("item-required"));
    }
    let id = item.attribute("id").filter(|id| !id.is_empty()).map(checked_id).transpose()?;
    let payload = children(item).map_err(|_| pubsub_error("invalid-payload"))?;
    match payload.as_slice() {
        [] => Err(pubsub_error("payload-required")),
        // with its own namespace declaration, the payload keeps its meaning inside an event
        [element] if matches!(element.head.ns, Ns::Declared(_)) => {
            Ok(PubsubRequest::Publish { node, id, payload: element.bytes.clone(), options })
        }
        _ => Err(pubsub_error("invalid-payload")),
    }
}

fn items(items: &Raw, node: String, parts: &[Raw]) -> Result<PubsubRequest, StanzaError> {
    let count = |text: &str| text.parse().map_err(|_| StanzaCondition::BadRequest);
    let mut items_max =
        items.attribute("max_items").map(|items_max| count(&items_max)).transpose()?;
    let mut page = ItemPage::default();
    if let Some(set) = parts.iter().find(|part| part.is("set", RESULT_SET, PUBSUB)) {
        let set = parse_element(set)?;
        let text = |name| set.find(name, RESULT_SET).map(Element::own_text);
        if text("index").is_some() {
            return Err(StanzaCondition::FeatureNotImplemented.into());
        }
        items_max = text("max").map(|items_max| count(&items_max)).transpose()?.or(items_max);
        page.after = text("after").filter(|after| !after.is_empty());
        page.before = text("before");
    }
    Ok(PubsubRequest::Items { node, ids: ids(items)?, items_max, page })
}

/// The name of the PEP node, from the attribute `node` of an element.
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
        false => Err(StanzaError::from(StanzaCondition::FeatureNotImplemented)
            .with_text("subscriptions have no options")),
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
            ("<publish node='n'/>", "item-required"),
            ("<publish node='n'><a xmlns='u'/></publish>", "item-required"),
            ("<publish node='n'><item/></publish>", "payload-required"),
            ("<publish node='n'><item><a/></item></publish>", "invalid-payload"),
            ("<publish node='n'><item>text</item></publish>", "invalid-payload"),
            (
                "<publish node='n'><item><a xmlns='u'/><a xmlns='u'/></item></publish>",
                "invalid-payload",
            ),
            ("<publish node='n'><item/><item/></publish>", "invalid-payload"),
            ("<retract node='n'/>", "item-required"),
            ("<retract node='n'><item/></retract>", "item-required"),
            ("<create/>", "nodeid-required"),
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
        check_error(PUBSUB, "<options node='n' jid='a@b'/>", other, None);
        check_error(PUBSUB_OWNER, "<affiliations node='n'/>", other, None);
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
        check_error(PUBSUB, &subscribe, StanzaCondition::FeatureNotImplemented, None);
    }

    #[test]
    fn read_requests_are_parsed() {
        let page = |ids: &[&str], items_max, after: Option<&str>, before: Option<&str>| {
            let ids = ids.iter().map(|id| (*id).to_owned()).collect();
            let page = ItemPage { after: after.map(Into::into), before: before.map(Into::into) };
            Ok(PubsubRequest::Items { node: "n".into(), ids, items_max, page })
        };
        let items = |ids: &[&str], items_max| page(ids, items_max, None, None);
        let get = |inside: &str| read(IqType::Get, PUBSUB, inside);
        assert_eq!(get("<items node='n'/>"), items(&[], None));
        assert_eq!(get("<items node='n' max_items='3'/>"), items(&[], Some(3)));
        let two = "<items node='n'><item id='a'/><item id='b'/></items>";
        assert_eq!(get(two), items(&["a", "b"], None));
        let set = |inside: &str| {
            get(&format!("<items node='n'/><set xmlns='{RESULT_SET}'>{inside}</set>"))
        };
        assert_eq!(set("<max>5</max><after>a</after>"), page(&[], Some(5), Some("a"), None));
        assert_eq!(set("<max>5</max><before/>"), page(&[], Some(5), None, Some("")));
        assert_eq!(set("<before>b</before>"), page(&[], None, None, Some("b")));
        let unsupported = set("<index>2</index>").expect_err("pages have no numbers");
        assert_eq!(unsupported.condition, StanzaCondition::FeatureNotImplemented);
        assert!(get("<items node='n' max_items='x'/>").is_err());
        assert_eq!(get("<subscriptions/>"), Ok(PubsubRequest::Subscriptions { node: None }));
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
