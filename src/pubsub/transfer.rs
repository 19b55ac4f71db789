//! The nodes of services in exports and imports. XEP-0227 has no place for them, so each part of a
//! node is in a `<pubsub-node/>`, in the form that XEP-0227 §4.10 has for the nodes of accounts.
//!
//! An import skips a node if one of the same name was created in Jabiru.

use std::collections::BTreeMap;

use jabiru_accounts::access_model::AccessModel;
use jabiru_feature_base::operator::import::{DomainImport, Importer, fields};
use jabiru_feature_base::operator::import_elements::PIE_JABIRU;
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_util::unix_time::now_millis;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{DATA, PUBSUB, PUBSUB_OWNER};

use crate::affiliation::Affiliation;
use crate::options::{NodeOptions, Origin};
use crate::request::{ID_BYTES_MAX, NODE_BYTES_MAX};
use crate::service::Pubsub;
use crate::service::spanning_tables::{LINKS, Link, directory_changes};
use crate::store::{Item, NodeStore, Publisher, RowOwner};
use crate::subscriber::Subscriber;

/// The name of the element.
pub const ELEMENT: &str = "pubsub-node";

/// Maximum number of users in one element, which is read whole.
const ENTRIES_MAX: usize = 100;

/// Maximum size of an imported payload, which must fit into a transaction.
const PAYLOAD_BYTES_MAX: usize = 480 << 10;

/// Wraps a `<configure/>`, `<affiliations/>`, `<subscriptions/>` or `<items/>` of a node.
pub fn part_of_node(service: &str, part: Element) -> Element {
    Element::new(ELEMENT, PIE_JABIRU).attr("service", service).child(part)
}

/// The configuration, the affiliations and the subscriptions of a node.
///
/// # Errors
/// [`StoreError`].
pub fn export_settings(
    store: &NodeStore<'_>,
    node: &str,
    options: &NodeOptions,
) -> Result<Vec<Element>, StoreError> {
    let list = |name| Element::new(name, PUBSUB_OWNER).attr("node", node);
    let entry = |name, jid: &str, word: &str| {
        Element::new(name, PUBSUB_OWNER).attr("jid", jid).attr(name, word)
    };
    let mut affiliations = Vec::new();
    for (_, jid, affiliation) in store.affiliations(Some(node))? {
        affiliations.push(entry("affiliation", jid.as_str(), affiliation.word()));
    }
    let subscribed = store.subscribers(node)?.into_iter().map(|jid| (jid, "subscribed"));
    let pending = store.all_pending(Some(node))?.into_iter().map(|(_, jid)| (jid, "pending"));
    let subscriptions =
        subscribed.chain(pending).map(|(jid, word)| entry("subscription", jid.as_str(), word));
    let mut parts = vec![list("configure").child(options.to_form())];
    for (name, entries) in
        [("affiliations", affiliations), ("subscriptions", subscriptions.collect())]
    {
        let size = if store.is_account() { usize::MAX } else { ENTRIES_MAX };
        let users = Vec::from_iter(entries.chunk_by(|one, next| user_of(one) == user_of(next)));
        parts.extend(
            users
                .chunks(size)
                .map(|chunk| chunk.concat().into_iter().fold(list(name), Element::child)),
        );
    }
    Ok(parts)
}

fn user_of(entry: &Element) -> Option<&str> {
    entry.attribute("jid")?.split('/').next()
}

/// An `<item/>` with its publisher and its payload.
pub fn export_item(id: &str, item: &Item) -> Element {
    let element = Element::new("item", PUBSUB).attr("id", id);
    let element =
        item.publisher.iter().fold(element, |it, by| it.attr("publisher", by.jid.as_str()));
    Element::parse(&item.payload, PUBSUB).into_iter().fold(element, Element::child)
}

/// The publisher that an imported `<item/>` names.
pub fn imported_publisher(item: &Element) -> Option<Publisher> {
    let jid = Jid::parse(item.attribute("publisher")?).ok()?.bare();
    Some(Publisher { jid, verified_millis: now_millis() })
}

pub(super) fn importer(import: &DomainImport<'_>) -> Result<Importer, StoreError> {
    let mut time = import.modules.durable.cluster_time_micros();
    Ok(Box::new(move |import, element| {
        let service = element.attribute("service").unwrap_or_default();
        let mut changes = Vec::new();
        for part in element.elements() {
            let node = part.attribute("node").unwrap_or_default();
            let rows = convert(import, (service, node), part, &mut time);
            changes.extend(rows.map_err(|why| format!("the node {node} of {service}: {why}"))?);
        }
        Ok(changes)
    }))
}

/// `time` is that of the last item that had none.
fn convert(
    import: &mut DomainImport<'_>,
    (service, node): (&str, &str),
    part: &Element,
    time: &mut u64,
) -> Result<Vec<DurableChange>, String> {
    let modules = import.modules;
    let service =
        BareJid::parse(service).ok().filter(|it| Pubsub::of(modules).serves(modules, it.as_str()));
    let service = service.ok_or("there is no such service here: see `[pubsub] domains`")?;
    if node.is_empty() || node.len() > NODE_BYTES_MAX {
        return Err("its name is not valid".into());
    }
    let owner = RowOwner::of_node(&service, node);
    let (store, text) = (owner.store(&modules.durable), |error: StoreError| error.to_string());
    // An imported node has no time of creation, and counts towards nobody's limits. Parts are added
    // to no other node: they could give its items to strangers, or theirs to its readers.
    let origin = Origin { payer: service.clone(), created: 0 };
    match store.node(node).map_err(text)? {
        Some(stored) if stored.origin.as_ref() != Some(&origin) => {
            return Err("a node of this name was created here".into());
        }
        None if store.was_deleted(node).map_err(text)? => return Err("it was deleted here".into()),
        _ => {}
    }
    let mut changes = Vec::new();
    match part.name.as_str() {
        "configure" => {
            let options = read_options(import, node, NodeOptions::of_service(origin), part);
            changes.push(store.put_node(node, &options));
            changes.extend(directory_changes(modules, &owner, Some(&options)).map_err(text)?);
        }
        "affiliations" | "subscriptions" => {
            let mut subscribers = Subscriber::in_list(part);
            for entry in part.elements() {
                changes.extend(convert_user(import, &owner, entry, &mut subscribers)?);
            }
        }
        "items" => {
            for entry in part.elements() {
                let id = entry.attribute("id").filter(|id| (1..=ID_BYTES_MAX).contains(&id.len()));
                let payload = entry.elements().next().map(|it| it.to_bytes("")).unwrap_or_default();
                if payload.len() > PAYLOAD_BYTES_MAX {
                    return Err("an item is too large".into());
                }
                *time += 1;
                let time =
                    entry.attribute("time").and_then(|time| time.parse().ok()).unwrap_or(*time);
                let item = Item { time, payload, publisher: imported_publisher(entry) };
                changes.push(store.put_item(node, id.ok_or("an item has no valid id")?, &item));
            }
        }
        name => return Err(format!("<{name}/> is not supported")),
    }
    Ok(changes)
}

fn read_options(
    import: &mut DomainImport<'_>,
    node: &str,
    mut options: NodeOptions,
    configure: &Element,
) -> NodeOptions {
    let own_form = options.to_form();
    let all = configure.find("x", DATA).into_iter().flat_map(fields);
    for field in all.filter(|field| field.find("value", DATA).is_some()) {
        let name = field.attribute("var").unwrap_or_default();
        let form = Element::new("x", DATA).attr("type", "submit").child(field.clone());
        let is_known = fields(&own_form).any(|own| own.attribute("var") == Some(name));
        match options.apply(&form) {
            Ok(changed) if matches!(changed.access, AccessModel::Open | AccessModel::Whitelist) => {
                options = changed
            }
            _ if name == "pubsub#access_model" => {
                options.access = AccessModel::Whitelist;
                let why = format!("the node {node}: only its affiliates may read it from now on");
                import.remarks.add("access models of pubsub nodes", why);
            }
            _ if is_known || matches!(name, "pubsub#collection" | "pubsub#node_type") => {
                let why = format!("the node {node}: the value of {name} is not supported");
                import.remarks.add(&format!("pubsub option {name}"), why);
            }
            _ => import.remarks.warn(format!("pubsub nodes have no option {name}")),
        }
    }
    options
}

/// Converts an `<affiliation/>` or a `<subscription/>`. A user's first subscription takes all its
/// addresses out of `subscribers`.
fn convert_user(
    import: &DomainImport<'_>,
    owner: &RowOwner,
    entry: &Element,
    subscribers: &mut BTreeMap<BareJid, Subscriber>,
) -> Result<Vec<DurableChange>, String> {
    let (store, node) = (owner.store(&import.modules.durable), owner.node());
    let address = entry.attribute("jid").unwrap_or_default();
    let jid = Jid::parse(address).map_err(|_| format!("{address} is not a valid address"))?;
    let (user, word) = (jid.bare(), entry.attribute(&entry.name).unwrap_or_default());
    let affiliation = Affiliation::read(word).unwrap_or(Affiliation::Outcast);
    let change = match (entry.name.as_str(), word) {
        (_, "none") => return Ok(Vec::new()),
        ("affiliation", _) => store.set_affiliation(node, &user, affiliation),
        (_, "subscribed") => match subscribers.remove(&user) {
            Some(addresses) => store.put_subscriber(node, &user, addresses),
            None => return Ok(Vec::new()),
        },
        _ => store.put_pending(node, &jid),
    };
    // as with a request, a ban takes none of the links of its user
    if entry.name == "affiliation" && affiliation == Affiliation::Outcast {
        return Ok(vec![change]);
    }
    // otherwise whoever registers the name would get the rights
    if import.modules.serves(user.domain()) && user.local().is_some() {
        import.existing_account(user.as_str())?;
    }
    Ok(vec![LINKS.put(user.as_str(), owner.name(), &Link::ByUser), change])
}
