//! Private XML storage (XEP-0049): stores XML elements for clients, unchanged. The exception is
//! chat room bookmarks, which `pep::bookmarks` converts to PEP items.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jabiru_pubsub::pep::bookmarks;
use jabiru_pubsub::pep::late_events::{ItemChange, in_cluster_time};
use jabiru_pubsub::pep::store::PepStore;
use jabiru_router::extension::{Answer, Extension, ExtensionInfo, IqContext, IqReply, IqResult};
use jabiru_store::change::DurableChange;
use jabiru_util::compact::CompactCollect;
use jabiru_util::units::Size;
use jabiru_xml::element::Element;
use jabiru_xml::head::{Ns, Raw};
use jabiru_xml::pieces::children;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{BOOKMARKS, CLIENT, OLD_BOOKMARKS, PRIVATE};
use jabiru_xmpp::stanza::{ChildName, Stanza};

use crate::account_tables::PRIVATE_XML;
use crate::config::limit;

limit!(
    /// Maximum total size of an account's private XML. This is an unmeasured default, chosen to be
    /// enough for the bookmarks and settings of several clients.
    PrivateBytesMax(Size),
    "xep.private_bytes_max",
    Size::kibibytes(256),
    1_024..=64 << 20
);

limit!(
    /// Maximum number of elements in an account's private XML. This is an unmeasured default.
    PrivateElementsMax(usize),
    "xep.private_elements_max",
    100,
    1..=10_000
);

/// Maximum combined size of an element's name and namespace, in bytes. Both become part of a
/// database key. This is an unmeasured default, higher than clients need and far below the maximum
/// key size.
const NAME_BYTES_MAX: usize = 1_023;

/// Stores and returns private XML.
#[derive(Debug)]
pub struct PrivateXmlStorage {
    /// Maximum total size of an account's elements in bytes.
    pub bytes_max: usize,
    /// Maximum number of an account's elements.
    pub elements_max: usize,
}

impl Extension for PrivateXmlStorage {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0049: Private XML Storage",
            host_features: &[PRIVATE],
            account_features: &[PRIVATE],
            requests: &[PRIVATE],
            ..ExtensionInfo::default()
        }
    }

    fn answer<'a>(
        &'a self,
        cx: &'a IqContext<'_>,
        request: &'a Stanza,
        child: &'a ChildName,
    ) -> Answer<'a> {
        Box::pin(async move {
            let account = cx.own_account(request)?;
            if &*child.name != "query" {
                return Err(StanzaCondition::BadRequest.into());
            }
            let query = jabiru_feature_base::child_of(request)?;
            let elements = children(&query).map_err(|_| StanzaCondition::BadRequest)?;
            match request.kind {
                Kind::Iq(IqType::Set) => self.set(cx, &account, &elements).await,
                _ => get(cx, &account, &elements).await,
            }
        })
    }
}

impl PrivateXmlStorage {
    /// Stores the elements of a request: all of them, or none if there is an error.
    async fn set(&self, cx: &IqContext<'_>, account: &BareJid, elements: &[Raw]) -> IqResult {
        if elements.is_empty() {
            return Err(StanzaCondition::NotAcceptable.into());
        }
        let cx = &in_cluster_time(cx);
        let stored = cx.modules.durable.load(account.as_str()).await?.all(&PRIVATE_XML)?;
        let mut sizes: BTreeMap<String, usize> =
            stored.into_iter().map(|(name, element)| (name, element.len())).collect_map();
        let (mut changes, mut effects_after) = (Vec::new(), Vec::new());
        let mut names = BTreeSet::new();
        let mut items = ItemChange::default();
        let store = PepStore::of(&cx.modules.durable, account);
        for element in elements {
            let name = element_key(element)?;
            if !names.insert(name.clone()) {
                // the same element twice
                return Err(StanzaCondition::BadRequest.into());
            }
            let (mut bytes, mut is_empty) = (element.bytes.clone(), is_blank(element));
            if is_bookmarks(element) {
                bookmarks::merge_old_list(&store).await?;
                let planned = bookmarks::plan_changes(&store, &bytes, cx.now)?;
                changes.extend(planned.changes);
                items = planned.items;
                effects_after.extend(planned.notifications);
                is_empty = planned.other_elements.elements().next().is_none();
                bytes = planned.other_elements.to_bytes(PRIVATE);
            }
            if is_empty {
                sizes.remove(&name);
                changes.push(PRIVATE_XML.remove(account.as_str(), &name));
            } else {
                changes.push(PRIVATE_XML.put(account.as_str(), &name, &bytes));
                sizes.insert(name, bytes.len());
            }
        }
        if sizes.len() > self.elements_max || sizes.values().sum::<usize>() > self.bytes_max {
            return Err(StanzaError::from(StanzaCondition::ResourceConstraint)
                .with_text("the account's storage limit is exceeded"));
        }
        let stored = cx.modules.durable.change(changes).await;
        stored.map_err(|error| items.failed(cx, (account, BOOKMARKS), error.into()))?;
        if elements.iter().any(is_bookmarks) {
            effects_after.push(bookmarks::old_notification(&store)?);
        }
        Ok(IqReply { effects_after, ..IqReply::default() })
    }
}

/// Answers a request to read private XML. `elements` are the children of the request's `<query/>`,
/// and there must be exactly one. The answer contains the stored element with the same name and
/// namespace as that child, or an empty element if none is stored.
async fn get(cx: &IqContext<'_>, account: &BareJid, elements: &[Raw]) -> IqResult {
    let [element] = elements else { return Err(StanzaCondition::BadRequest.into()) };
    let key = element_key(element)?;
    let mut stored = cx.modules.durable.load(account.as_str()).await?.get(&PRIVATE_XML, &key)?;
    if is_bookmarks(element) {
        let store = PepStore::of(&cx.modules.durable, account);
        stored = Some(bookmarks::old_list(&store)?.to_bytes(PRIVATE));
    }
    let stored = stored
        .unwrap_or_else(|| Element::new(element.name(), &element.ns(CLIENT)).to_bytes(PRIVATE));
    let open = format!("<query xmlns='{PRIVATE}'>");
    Ok(Bytes::from([open.as_bytes(), &stored, b"</query>"].concat()).into())
}

/// Returns the database change that stores an element imported from another server. Returns `None`
/// if the element has no namespace of its own, or if its name is too long.
pub fn import_change(account: &BareJid, element: &Element) -> Option<DurableChange> {
    let name = format!("{}\0{}", element.ns, element.name);
    let is_own = ![CLIENT, PRIVATE, ""].contains(&element.ns.as_str());
    (is_own && name.len() <= NAME_BYTES_MAX)
        .then(|| PRIVATE_XML.put(account.as_str(), &name, &element.to_bytes("")))
}

fn is_bookmarks(element: &Raw) -> bool {
    element.is("storage", OLD_BOOKMARKS, CLIENT)
}

/// Returns the storage key of an element, which consists of its namespace and name. Fails if the
/// element does not declare a namespace of its own, or if its name is too long.
fn element_key(element: &Raw) -> Result<String, StanzaError> {
    let ns = element.ns(CLIENT);
    let is_own = matches!(element.head.ns, Ns::Declared(_)) && ns != PRIVATE;
    let name = format!("{ns}\0{}", element.name());
    match is_own && name.len() <= NAME_BYTES_MAX {
        true => Ok(name),
        false => Err(StanzaCondition::NotAcceptable.into()),
    }
}

/// Whether an element is empty. An empty element need not be stored: a client that requests an
/// element that is not stored gets an empty one.
fn is_blank(element: &Raw) -> bool {
    element.content().is_empty() && element.attributes().all(|(name, _)| name.starts_with("xmlns"))
}

#[cfg(test)]
mod tests {
    use jabiru_xml::pieces::pieces;

    use super::*;

    #[track_caller]
    fn check(element: &'static str, expected: Option<&str>) {
        let pieces = pieces(&Bytes::from_static(element.as_bytes())).expect("an element");
        let name = element_key(&pieces[0]).ok();
        let name = name.map(|name| name.replace('\0', " "));
        assert_eq!(name.as_deref(), expected, "{element}");
    }

    #[test]
    fn element_key_is_its_namespace_and_name() {
        check("<storage xmlns='storage:bookmarks'/>", Some("storage:bookmarks storage"));
        check("<s:storage xmlns:s='storage:bookmarks'/>", Some("storage:bookmarks storage"));
        check("<storage/>", None);
        check("<storage xmlns='jabber:iq:private'/>", None);
        check("<xml:storage/>", None);
    }

    #[test]
    fn blank_elements_are_recognized() {
        let has_content = |text: &'static str| {
            let pieces = pieces(&Bytes::from_static(text.as_bytes())).expect("an element");
            !is_blank(&pieces[0])
        };
        assert!(!has_content("<a xmlns='u'/>") && !has_content("<p:a xmlns:p='u'></p:a>"));
        assert!(has_content("<a xmlns='u' b='1'/>") && has_content("<a xmlns='u'> </a>"));
        assert!(has_content("<a xmlns='u'><b/></a>"));
    }
}
