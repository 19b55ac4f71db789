//! The actions of operators on the nodes of services and of accounts. Changes are requests of
//! XEP-0060 with the rights of an owner, so they have the same checks and events as those of users.
//!
//! An API token that is limited to certain domains can subscribe only accounts of those domains.

use std::collections::BTreeMap;

use clap::Args;
use data_encoding::HEXLOWER;
use jabiru_feature_base::feature::ExportSink;
use jabiru_feature_base::operator::catalog::Catalog;
use jabiru_feature_base::operator::command::{ActionName, CommandResult, Printed, Terminal};
use jabiru_feature_base::operator::reach::Reach;
use jabiru_feature_base::operator::scope::Scope;
use jabiru_feature_base::operator::text::{
    counted_table, escape_xml, format_time, join_lines, or_dash, table,
};
use jabiru_feature_base::operator::{
    ActionError, ActionResult, LIST_LIMIT_MAX, check_names, check_text, done, parse_account,
    parse_limit,
};
use jabiru_router::extension::Modules;
use jabiru_util::compact::CompactCollect;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{Field, Form, unchecked_fields};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, PUBSUB, PUBSUB_OWNER};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::options::{NodeOptions, UNSUPPORTED};
use crate::pages::ANSWER_BYTES_MAX;
use crate::request::NODE_BYTES_MAX;
use crate::service::Pubsub;
use crate::store::{Item, OF_SERVICES, RowOwner};
use crate::transfer;

const LIST: ActionName<NodeListQuery, NodeList> = ActionName::new("pubsub list");
const EXPORT: ActionName<ItemListQuery, ExportPage> = ActionName::new("pubsub export");

const NO_NODE: &str = "there is no such service, account or node";
const REFUSED: &str = "XEP-0060 refuses the request; the message has its error";

pub(super) fn declare(catalog: &mut Catalog) {
    let (read, write) = (Scope::PubsubRead, Scope::PubsubWrite);
    catalog.subject("pubsub");
    catalog.command_group(
        "pubsub",
        "List and change the publish-subscribe nodes of services and of accounts.",
    );
    catalog.action(export_page).on_socket(EXPORT);
    catalog
        .action(list)
        .on_socket(LIST)
        .command("pubsub list", "List nodes, including closed ones.")
        .http("list_pubsub_nodes", "GET /pubsub", read)
        .checks_domains()
        .status(200, "a page of nodes");
    catalog
        .action(show)
        .command("pubsub show", "Show the options, affiliations and subscriptions of a node.")
        .http("get_pubsub_node", "GET /pubsub/{address}/nodes/{node}", read)
        .checks_domains()
        .status(200, "the node")
        .missing(NO_NODE);
    catalog
        .action(items)
        .command("pubsub items", "Show the items of a node, the oldest first.")
        .http("list_pubsub_items", "GET /pubsub/{address}/nodes/{node}/items", read)
        .checks_domains()
        .status(200, "a page of items")
        .missing(NO_NODE);
    catalog
        .action(add)
        .command("pubsub add", "Create a node.")
        .http("add_pubsub_node", "POST /pubsub/{address}/nodes", write)
        .checks_domains()
        .status(201, "created")
        .missing(NO_NODE)
        .status(409, REFUSED);
    catalog
        .action(set)
        .command("pubsub set", "Change options of a node.")
        .http("change_pubsub_node", "PUT /pubsub/{address}/nodes/{node}", write)
        .checks_domains()
        .status(204, "changed")
        .missing(NO_NODE)
        .status(409, REFUSED);
    catalog
        .action(remove)
        .command("pubsub remove", "Delete a node with its items.")
        .http("remove_pubsub_node", "DELETE /pubsub/{address}/nodes/{node}", write)
        .checks_domains()
        .status(204, "deleted")
        .missing(NO_NODE)
        .status(409, REFUSED);
    catalog
        .action(purge)
        .command("pubsub purge", "Remove all items of a node.")
        .http("purge_pubsub_node", "DELETE /pubsub/{address}/nodes/{node}/items", write)
        .checks_domains()
        .status(204, "removed")
        .missing(NO_NODE)
        .status(409, REFUSED);
    catalog
        .action(publish)
        .command("pubsub publish", "Publish an item.")
        .http("publish_pubsub_item", "PUT /pubsub/{address}/nodes/{node}/items/{id}", write)
        .checks_domains()
        .status(204, "published")
        .missing(NO_NODE)
        .status(409, REFUSED);
    catalog
        .action(retract)
        .command("pubsub retract", "Remove an item.")
        .http("retract_pubsub_item", "DELETE /pubsub/{address}/nodes/{node}/items/{id}", write)
        .checks_domains()
        .status(204, "removed")
        .missing(NO_NODE)
        .status(409, REFUSED);
    catalog
        .action(affiliate)
        .command("pubsub affiliate", "Change the affiliation of a user with a node.")
        .http(
            "set_pubsub_affiliation",
            "PUT /pubsub/{address}/nodes/{node}/affiliations/{user}",
            write,
        )
        .checks_domains()
        .status(204, "changed")
        .missing(NO_NODE)
        .status(409, REFUSED);
    catalog
        .action(subscribe)
        .command(
            "pubsub subscribe",
            "Subscribe a user to a node, or approve a pending subscription.",
        )
        .http(
            "add_pubsub_subscriber",
            "PUT /pubsub/{address}/nodes/{node}/subscribers/{user}",
            write,
        )
        .checks_domains()
        .status(204, "subscribed")
        .missing(NO_NODE)
        .status(409, REFUSED);
    catalog
        .action(unsubscribe)
        .command("pubsub unsubscribe", "End or deny a subscription.")
        .http(
            "remove_pubsub_subscriber",
            "DELETE /pubsub/{address}/nodes/{node}/subscribers/{user}",
            write,
        )
        .checks_domains()
        .status(204, "not subscribed")
        .missing(NO_NODE)
        .status(409, REFUSED);
}

/// A node.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OfNode {
    /// The service, such as pubsub.example.org, or the account.
    #[schema(example = "pubsub.example.org")]
    address: String,
    /// The name of the node.
    #[schema(example = "news")]
    node: String,
}

/// A new node.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewNode {
    /// The service, such as pubsub.example.org, or the account.
    #[schema(example = "pubsub.example.org")]
    address: String,
    /// The name of the node.
    #[schema(example = "news")]
    node: String,
    /// The user who owns the node of a service, and towards whose limits it counts. Default: nobody.
    #[arg(long, value_name = "ACCOUNT")]
    owner: Option<String>,
    /// An option of XEP-0060 without `pubsub#`, such as access_model=whitelist.
    #[arg(long = "option", value_name = "NAME=VALUE")]
    #[serde(default)]
    options: Vec<String>,
}

/// New options of a node.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NodeChange {
    /// The service, such as pubsub.example.org, or the account.
    #[schema(example = "pubsub.example.org")]
    address: String,
    /// The name of the node.
    #[schema(example = "news")]
    node: String,
    /// An option of XEP-0060 without `pubsub#`, such as access_model=whitelist.
    #[arg(long = "option", value_name = "NAME=VALUE")]
    #[serde(default)]
    options: Vec<String>,
}

/// An item.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OfItem {
    /// The service, such as pubsub.example.org, or the account.
    #[schema(example = "pubsub.example.org")]
    address: String,
    /// The name of the node.
    #[schema(example = "news")]
    node: String,
    /// The id of the item.
    id: String,
}

/// A new item.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewItem {
    /// The service, such as pubsub.example.org, or the account.
    #[schema(example = "pubsub.example.org")]
    address: String,
    /// The name of the node.
    #[schema(example = "news")]
    node: String,
    /// The id of the item.
    id: String,
    /// The payload: one XML element with its namespace.
    payload: String,
}

/// A subscriber.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OfSubscriber {
    /// The service, such as pubsub.example.org, or the account.
    #[schema(example = "pubsub.example.org")]
    address: String,
    /// The name of the node.
    #[schema(example = "news")]
    node: String,
    /// The address of the user, here or on another server.
    user: String,
}

/// The new affiliation of a user.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewNodeAffiliation {
    /// The service, such as pubsub.example.org, or the account.
    #[schema(example = "pubsub.example.org")]
    address: String,
    /// The name of the node.
    #[schema(example = "news")]
    node: String,
    /// The address of the user, here or on another server.
    user: String,
    /// One of owner, publisher, publish-only, member, none and outcast.
    #[schema(pattern = "^(owner|publisher|publish-only|member|none|outcast)$")]
    affiliation: String,
}

/// Selects a page of items.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ItemListQuery {
    /// The service, such as pubsub.example.org, or the account.
    #[schema(example = "pubsub.example.org")]
    address: String,
    /// The name of the node.
    #[schema(example = "news")]
    node: String,
    /// Where the page starts: the value of `next` from the previous page.
    #[schema(pattern = "^[0-9]{1,19} ")]
    #[arg(skip)]
    from: Option<String>,
    /// Maximum number of items on the page. A page of large items has fewer.
    #[arg(skip = Some(LIST_LIMIT_MAX))]
    #[schema(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
}

/// Selects the nodes to list.
#[derive(Default, Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NodeListQuery {
    /// The service or the account. Default: all services.
    address: Option<String>,
    /// Where the page starts: the value of `next` from the previous page.
    #[arg(skip)]
    #[schema(pattern = "^([0-9a-f]{2})*$")]
    from: Option<String>,
    /// Maximum number of nodes on a page of the nodes of services. A page may have fewer even if it
    /// is not the last.
    #[arg(skip)]
    #[schema(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
}

/// A page of nodes.
#[derive(Serialize, Deserialize, ToSchema)]
struct NodeList {
    nodes: Vec<NodeSummary>,
    /// Where the next page starts; null on the last page.
    next: Option<String>,
}

/// A node in a list.
#[derive(Serialize, Deserialize, ToSchema)]
struct NodeSummary {
    /// The service or the account.
    address: String,
    node: String,
    title: String,
    access_model: String,
    owners: Vec<String>,
}

impl Printed for NodeList {
    fn text(&self) -> String {
        let row = |it: &NodeSummary| {
            [
                it.address.clone(),
                it.node.clone(),
                it.access_model.clone(),
                it.owners.join(" "),
                it.title.clone(),
            ]
        };
        counted_table(
            ["address", "node", "access", "owners", "title"],
            self.nodes.iter().map(row),
            "node",
        )
    }
}

/// A node without its items.
#[derive(Serialize, Deserialize, ToSchema)]
struct NodeDetails {
    /// By their names in XEP-0060, without `pubsub#`.
    options: BTreeMap<String, String>,
    /// By address.
    affiliations: BTreeMap<String, String>,
    /// `subscribed` or `pending`, by address.
    subscriptions: BTreeMap<String, String>,
}

impl Printed for NodeDetails {
    fn text(&self) -> String {
        let part = |head, rows: &BTreeMap<String, String>| {
            table(head, rows.iter().map(|(name, value)| [name.clone(), value.clone()]))
        };
        [
            part(["option", "value"], &self.options),
            part(["user", "affiliation"], &self.affiliations),
            part(["user", "subscription"], &self.subscriptions),
        ]
        .join("\n")
    }
}

/// A page of items.
#[derive(Serialize, Deserialize, ToSchema)]
struct PublishedItemList {
    items: Vec<PublishedItem>,
    /// Where the next page starts; null on the last page.
    next: Option<String>,
}

/// An item of a node.
#[derive(Serialize, Deserialize, ToSchema)]
struct PublishedItem {
    id: String,
    /// The time of publication in milliseconds since 1970.
    published: u64,
    /// Null if an operator, or the account that has the node, has published the item.
    publisher: Option<String>,
    /// XML.
    payload: String,
}

impl Printed for PublishedItemList {
    fn text(&self) -> String {
        join_lines(self.items.iter().map(|item| {
            let (id, by) = (escape_xml(&item.id), or_dash(item.publisher.as_ref()));
            format!("{id}  {}  {by}  {}", format_time(item.published), escape_xml(&item.payload))
        }))
    }
}

/// Elements of an export.
#[derive(Serialize, Deserialize)]
struct ExportPage {
    elements: Vec<String>,
    next: Option<String>,
}

impl Printed for ExportPage {
    fn text(&self) -> String {
        self.elements.concat()
    }
}

fn parse_address(address: &str) -> ActionResult<BareJid> {
    BareJid::parse(address).map_err(|error| ActionError::argument("address", error))
}

fn checked(name: &'static str, text: &str) -> ActionResult<String> {
    check_text(text).map_err(|error| ActionError::argument(name, error))?;
    Ok(text.to_owned())
}

/// The owner of the rows of a node, which need not exist.
fn row_owner(address: &str, node: &str) -> ActionResult<RowOwner> {
    let address = parse_address(address)?;
    Reach::current().check_represent(address.as_str())?;
    if checked("node", node)?.len() > NODE_BYTES_MAX {
        return Err(ActionError::argument("node", "it is too long"));
    }
    Ok(match address.local() {
        Some(_) => RowOwner::of_account(&address),
        None => RowOwner::of_node(&address, node),
    })
}

/// Waits until this cluster node reads what has been stored on others.
async fn catch_up(modules: &Modules) {
    modules.cluster.barrier().await;
    modules.durable.flush().await;
}

async fn find(
    modules: &Modules,
    address: &str,
    node: &str,
) -> ActionResult<(RowOwner, NodeOptions)> {
    let owner = row_owner(address, node)?;
    catch_up(modules).await;
    let options = Pubsub::load_node(modules, &owner, node).await?;
    let missing = || ActionError::Missing(format!("{address} has no node {node}"));
    Ok((owner.clone(), options.ok_or_else(missing)?))
}

async fn list(modules: &Modules, query: NodeListQuery) -> ActionResult<NodeList> {
    let (address, limit) =
        (query.address.as_deref().map(parse_address).transpose()?, parse_limit(query.limit)?);
    let reach = Reach::current();
    address.iter().try_for_each(|address| reach.check_represent(address.as_str()))?;
    // the start of the next page would name a node of another domain
    if reach.is_limited() && address.is_none() {
        return Err(ActionError::argument(
            "address",
            "a caller that is limited to domains must give it",
        ));
    }
    let from = HEXLOWER.decode(query.from.unwrap_or_default().as_bytes());
    let from = from.map_err(|error| ActionError::argument("from", error))?;
    catch_up(modules).await;
    let (owners, next) = match &address {
        Some(account) if account.local().is_some() => (vec![RowOwner::of_account(account)], None),
        _ => {
            let start = address.iter().map(|service| format!("{service}/")).collect::<String>();
            let from = from.max(start.clone().into_bytes());
            let page = modules.durable.scan_owners(&OF_SERVICES.nodes, &from, limit).await?;
            let next = page.next.filter(|next| next.starts_with(start.as_bytes()));
            (page.rows.iter().filter_map(|name| RowOwner::parse(name)).collect(), next)
        }
    };
    let mut nodes = Vec::new();
    for owner in
        owners.iter().filter(|it| address.as_ref().is_none_or(|address| address == it.address()))
    {
        Pubsub::load_node(modules, owner, owner.node()).await?;
        let store = owner.store(&modules.durable);
        for (node, options) in store.nodes()? {
            nodes.push(NodeSummary {
                address: owner.address().to_string(),
                owners: store.owners(&node)?.iter().map(ToString::to_string).collect(),
                node,
                access_model: options.access_word().into(),
                title: options.title,
            });
        }
    }
    Ok(NodeList { nodes, next: next.map(|next| HEXLOWER.encode(&next)) })
}

async fn show(modules: &Modules, OfNode { address, node }: OfNode) -> ActionResult<NodeDetails> {
    let (owner, options) = find(modules, &address, &node).await?;
    let (store, form) = (owner.store(&modules.durable), options.to_form());
    let options = unchecked_fields(&form).filter_map(|field| {
        Some((
            field.var().strip_prefix("pubsub#")?.to_owned(),
            field.values().collect::<Vec<_>>().join(","),
        ))
    });
    let affiliations = store.affiliations(Some(&node))?.into_iter();
    let subscribed = store.subscribers(&node)?.into_iter().map(|jid| (jid, "subscribed"));
    let pending = store.all_pending(Some(&node))?.into_iter().map(|(_, jid)| (jid, "pending"));
    Ok(NodeDetails {
        options: options.collect_map(),
        affiliations: affiliations
            .map(|(_, jid, it)| (jid.to_string(), it.word().into()))
            .collect_map(),
        subscriptions: pending
            .chain(subscribed)
            .map(|(jid, it)| (jid.to_string(), it.into()))
            .collect_map(),
    })
}

/// Items with their ids, and where the next page starts.
type ItemPage = (Vec<(String, Item)>, Option<String>);

/// A page of items, the oldest first. `from` has the form `TIME ID`.
async fn item_page(
    modules: &Modules,
    (owner, node): (&RowOwner, &str),
    from: Option<&str>,
    limit: Option<usize>,
) -> ActionResult<ItemPage> {
    let limit = parse_limit(limit)?;
    let from =
        from.unwrap_or("0 ").split_once(' ').and_then(|(time, id)| Some((time.parse().ok()?, id)));
    let from: (u64, &str) =
        from.ok_or_else(|| ActionError::argument("from", "it is not the start of a page"))?;
    let (mut page, mut bytes) = (Vec::new(), 0);
    let store = owner.store(&modules.durable);
    let from = (from.0, from.1.to_owned());
    let places = Pubsub::item_places(modules, (owner, node), from, limit + 1).await?;
    for (count, (time, id)) in places.into_iter().enumerate() {
        if bytes >= ANSWER_BYTES_MAX || count == limit {
            return Ok((page, Some(format!("{time} {id}"))));
        }
        let Some(item) = store.item(node, &id)? else { continue };
        bytes += store.item_bytes(node, &id, &item.payload);
        page.push((id, item));
    }
    Ok((page, None))
}

async fn items(
    modules: &Modules,
    ItemListQuery { address, node, from, limit }: ItemListQuery,
) -> ActionResult<PublishedItemList> {
    let (owner, _) = find(modules, &address, &node).await?;
    let (items, next) = item_page(modules, (&owner, &node), from.as_deref(), limit).await?;
    let item = |(id, item): (String, Item)| PublishedItem {
        id,
        published: item.time / 1_000,
        publisher: item.publisher.map(|publisher| publisher.jid.to_string()),
        payload: String::from_utf8_lossy(&item.payload).into_owned(),
    };
    Ok(PublishedItemList { items: items.into_iter().map(item).collect(), next })
}

/// The first page also has the settings. A node that was deleted meanwhile has no elements.
async fn export_page(
    modules: &Modules,
    ItemListQuery { address, node, from, limit }: ItemListQuery,
) -> ActionResult<ExportPage> {
    let (owner, options) = match find(modules, &address, &node).await {
        Err(ActionError::Missing(_)) => return Ok(ExportPage { elements: Vec::new(), next: None }),
        found => found?,
    };
    let store = owner.store(&modules.durable);
    let mut parts = if from.is_none() {
        transfer::export_settings(&store, &node, &options)?
    } else {
        Vec::new()
    };
    let (items, next) = item_page(modules, (&owner, &node), from.as_deref(), limit).await?;
    parts.extend(items.iter().map(|(id, item)| {
        let item = transfer::export_item(id, item).attr("time", item.time.to_string());
        Element::new("items", PUBSUB).attr("node", node.as_str()).child(item)
    }));
    let text = |part| {
        String::from_utf8_lossy(&transfer::part_of_node(&address, part).to_bytes("")).into_owned()
    };
    Ok(ExportPage { elements: parts.into_iter().map(text).collect(), next })
}

/// Fetches the nodes of all services, a page at a time.
pub(super) fn export(terminal: &Terminal<'_>, write: ExportSink<'_>) -> CommandResult {
    let mut list = Some(NodeListQuery::default());
    while let Some(query) = list {
        let NodeList { nodes, next } = terminal.call(LIST, &query)?;
        for NodeSummary { address, node, .. } in nodes {
            let mut items =
                Some(ItemListQuery { address, node, from: None, limit: Some(LIST_LIMIT_MAX) });
            while let Some(query) = items {
                let page = terminal.call(EXPORT, &query)?;
                let parse = |text: &String| Element::parse(text.as_bytes(), "").ok();
                page.elements.iter().filter_map(parse).try_for_each(&mut *write)?;
                items = page.next.map(|next| ItemListQuery { from: Some(next), ..query });
            }
        }
        list = next.map(|next| NodeListQuery { from: Some(next), ..query });
    }
    Ok(())
}

/// Sends the request that consists of `action`, with the attribute `node` added, and `more`.
async fn request(
    modules: &Modules,
    (address, node): (&str, &str),
    (action, more): (Element, Option<Element>),
    creator: Option<BareJid>,
) -> ActionResult {
    let (owner, pubsub) = (row_owner(address, node)?, Pubsub::of(modules));
    let content = Element::new("pubsub", &action.ns).child(action.attr("node", node));
    let (content, to) =
        (more.into_iter().fold(content, Element::child), Jid::from(owner.address().clone()));
    let stanza = Stanza::new(
        Kind::Iq(IqType::Set),
        Some(to.clone()),
        Some(to.clone()),
        content.to_bytes(CLIENT),
    );
    let stanza = Stanza::parse_bytes(Stanza { id: Some("operator".into()), ..stanza }.write());
    let stanza = stanza.map_err(|error| ActionError::Refused(error.to_string()))?;
    let answer = match (to.local(), pubsub.router()) {
        (None, _) if pubsub.serves(modules, to.as_str()) => {
            Pubsub::operate(modules, &owner, &stanza, creator).await.ok().flatten()
        }
        (Some(_), Some(router)) if modules.serves(to.domain()) && router.account_exists(&to)? => {
            modules.uses.note(to.as_str());
            router.outbound_iqs.send(stanza).await
        }
        _ => {
            return Err(ActionError::Missing(format!(
                "there is no service or account {address} here"
            )));
        }
    };
    let answer = answer
        .ok_or_else(|| ActionError::Unable("the cluster node in charge has not answered".into()))?;
    if answer.kind == Kind::Iq(IqType::Result) {
        return done(format!("the node {node} of {address}: done"));
    }
    let error =
        answer.elements().unwrap_or_default().into_iter().find(|element| element.name == "error");
    let is_passing = error
        .as_ref()
        .is_some_and(|error| error.elements().any(|it| it.name == "internal-server-error"));
    let words = error.into_iter().flat_map(Element::into_elements);
    let words: Vec<String> =
        words.map(|it| if it.name == "text" { it.own_text() } else { it.name }).collect();
    let message = format!("the node {node} of {address}: {}", words.join(": "));
    Err(match words.first().map(String::as_str) {
        Some("item-not-found") => ActionError::Missing(message),
        _ if is_passing => ActionError::Unable(message),
        _ => ActionError::Refused(message),
    })
}

/// The form with these options. Unlike a client's, it must not have unknown ones.
fn form(options: &[String]) -> ActionResult<Element> {
    let mut form = Form::submission();
    for option in options {
        let option = checked("options", option)?;
        let (name, value) = option
            .split_once('=')
            .ok_or_else(|| ActionError::argument("options", "write NAME=VALUE"))?;
        let field = Field::untyped(&format!("pubsub#{name}"));
        form = form.field(if name == "roster_groups_allowed" {
            field.values(value.split(','))
        } else {
            field.value(value)
        });
    }
    let form = form.into();
    let invalid = |_| ActionError::argument("options", UNSUPPORTED);
    NodeOptions::default().apply(&form).map_err(invalid)?;
    Ok(form)
}

async fn add(modules: &Modules, new: NewNode) -> ActionResult {
    let owner = new.owner.as_deref().map(parse_account).transpose();
    let owner = owner.map_err(|error| ActionError::argument("owner", error))?;
    owner.iter().try_for_each(|owner| Reach::current().check_represent(owner.as_str()))?;
    if owner.is_some() && new.address.contains('@') {
        return Err(ActionError::argument("owner", "an account owns its nodes itself"));
    }
    let configure = Element::new("configure", PUBSUB).child(form(&new.options)?);
    request(
        modules,
        (&new.address, &new.node),
        (Element::new("create", PUBSUB), Some(configure)),
        owner,
    )
    .await
}

async fn set(modules: &Modules, change: NodeChange) -> ActionResult {
    let configure = Element::new("configure", PUBSUB_OWNER).child(form(&change.options)?);
    request(modules, (&change.address, &change.node), (configure, None), None).await
}

async fn remove(modules: &Modules, OfNode { address, node }: OfNode) -> ActionResult {
    request(modules, (&address, &node), (Element::new("delete", PUBSUB_OWNER), None), None).await
}

async fn purge(modules: &Modules, OfNode { address, node }: OfNode) -> ActionResult {
    request(modules, (&address, &node), (Element::new("purge", PUBSUB_OWNER), None), None).await
}

async fn publish(modules: &Modules, new: NewItem) -> ActionResult {
    let payload = Element::parse(new.payload.as_bytes(), PUBSUB);
    let payload =
        payload.map_err(|_| ActionError::argument("payload", "it is not one XML element"))?;
    check_names("payload", &payload.to_bytes(PUBSUB))?;
    let item = Element::new("item", PUBSUB).attr("id", checked("id", &new.id)?).child(payload);
    request(
        modules,
        (&new.address, &new.node),
        (Element::new("publish", PUBSUB).child(item), None),
        None,
    )
    .await
}

async fn retract(modules: &Modules, OfItem { address, node, id }: OfItem) -> ActionResult {
    let item = Element::new("item", PUBSUB).attr("id", checked("id", &id)?);
    request(modules, (&address, &node), (Element::new("retract", PUBSUB).child(item), None), None)
        .await
}

/// An owner's list of affiliations or of subscriptions with one entry.
fn one_entry(name: &str, user: &str, word: &str) -> ActionResult<Element> {
    let user = Jid::parse(user).map_err(|error| ActionError::argument("user", error))?;
    let entry = Element::new(name, PUBSUB_OWNER).attr("jid", user.as_str()).attr(name, word);
    Ok(Element::new(&format!("{name}s"), PUBSUB_OWNER).child(entry))
}

async fn affiliate(modules: &Modules, new: NewNodeAffiliation) -> ActionResult {
    let list = one_entry("affiliation", &new.user, &checked("affiliation", &new.affiliation)?)?;
    request(modules, (&new.address, &new.node), (list, None), None).await
}

async fn subscribe(
    modules: &Modules,
    OfSubscriber { address, node, user }: OfSubscriber,
) -> ActionResult {
    if let Some(account) = Jid::parse(&user).ok().filter(|user| modules.serves(user.domain())) {
        Reach::current().check(account.bare_str())?;
    }
    request(
        modules,
        (&address, &node),
        (one_entry("subscription", &user, "subscribed")?, None),
        None,
    )
    .await
}

async fn unsubscribe(
    modules: &Modules,
    OfSubscriber { address, node, user }: OfSubscriber,
) -> ActionResult {
    request(modules, (&address, &node), (one_entry("subscription", &user, "none")?, None), None)
        .await
}
