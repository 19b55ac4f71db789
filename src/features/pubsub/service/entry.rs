//! Takes a stanza for the service on the cluster node at which it has entered. Answers what is not
//! about one node, and passes the rest to `home`.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_router::Router;
use jabiru_router::extension::Modules;
use jabiru_router::route_context::RouteContext;
use jabiru_session_manager::access_model::AccessModel;
use jabiru_util::debug;
use jabiru_util::supervision::spawn;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{Field, FieldType, Form};
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, MessageType, PresenceType};
use jabiru_xmpp::namespaces::{CLIENT, COMMANDS, DISCO_INFO, DISCO_ITEMS, RESULT_SET};
use jabiru_xmpp::stanza::Stanza;

use crate::pubsub::affiliation::Affiliation;
use crate::pubsub::node::{default_answer, own_affiliations, own_subscriptions};
use crate::pubsub::options::{NodeOptions, Origin, SendLastItem};
use crate::pubsub::pages::PageRequest;
use crate::pubsub::request::{AUTHORIZATION, PubsubRequest};
use crate::pubsub::service::bursts::QueuedStanza;
use crate::pubsub::service::home::{self, GET_PENDING, Job, Purpose};
use crate::pubsub::service::ledger::Link;
use crate::pubsub::service::{Pubsub, ledger};
use crate::pubsub::store::RowOwner;
use crate::pubsub::{access, node_features, xml};

const FEATURES: &[&str] = node_features!["auto-create", "get-pending"];

/// Maximum number of nodes on a page of the list of nodes, each of which is read. This is an
/// unmeasured default.
const LISTED_MAX: usize = 1_000;

/// Queues a stanza behind the earlier ones of its sender.
pub(super) fn accept(router: &Router, stanza: Stanza, context: RouteContext) {
    let Some(from) = &stanza.from else { return context.token.returned() };
    let queue = format!("pubsub {from}");
    let queued = Pubsub::of(&router.modules).bursts.push(&queue, stanza.clone());
    router.run_in_account_queue(&queue.clone(), stanza, context, |router, stanza| async move {
        let Some(followers) = Pubsub::of(&router.modules).bursts.begin_turn(&queue, &queued) else {
            return;
        };
        let name = stanza.to.as_ref().map_or("", Jid::domain);
        if !Pubsub::of(&router.modules).is_own(&router, name).await {
            return router.route(stanza);
        }
        match handle(&router, &stanza, &followers).await {
            Ok(Some(payload)) => stanza.result(payload).into_iter().for_each(|it| router.route(it)),
            Ok(None) => {}
            Err(error) => router.bounce(&stanza, error),
        }
    });
}

/// Returns the content of the result, unless none is due or the home node has sent it.
async fn handle(
    router: &Arc<Router>,
    stanza: &Stanza,
    followers: &[Arc<QueuedStanza>],
) -> Result<Option<Bytes>, StanzaError> {
    let (Some(from), Some(to), modules) = (&stanza.from, &stanza.to, &*router.modules) else {
        return Ok(None);
    };
    let (user, service) = (from.bare(), to.bare());
    match stanza.kind {
        Kind::Presence(PresenceType::Available) => {
            return send_last_items(modules, from, Some(&service)).await.map(|()| None);
        }
        Kind::Iq(IqType::Get | IqType::Set)
        | Kind::Message(MessageType::Normal | MessageType::Chat) => {}
        _ => return Ok(None),
    }
    if to.as_str() != to.domain() {
        return Err(StanzaCondition::ServiceUnavailable.into());
    }
    let seed = rand::random();
    let job = Job::read(stanza, seed)?;
    let payload = match &job {
        Job::Request(PubsubRequest::Default) => {
            default_answer(&NodeOptions::of_service(Origin { payer: user, created: 0 }))
        }
        Job::Request(
            PubsubRequest::Subscriptions { node, page }
            | PubsubRequest::Affiliations { node, page },
        ) => {
            let mut owners = own_nodes(modules, &user, &service).await?;
            owners.retain(|owner| node.as_ref().is_none_or(|node| node == owner.node()));
            let nodes: Vec<_> =
                owners.iter().map(|it| (it.store(&modules.durable), it.node())).collect();
            match job {
                Job::Request(PubsubRequest::Subscriptions { .. }) => {
                    own_subscriptions(&nodes, &user, page)?
                }
                _ => own_affiliations(&nodes, &user, page)?,
            }
        }
        Job::Discover(query) if job.node().is_none() => match query.ns.as_str() {
            DISCO_INFO => info(query),
            _ if query.attribute("node") == Some(COMMANDS) => commands(&service),
            _ => list_nodes(modules, &user, &service, &PageRequest::within(query)?).await?,
        }
        .to_bytes(CLIENT),
        Job::GetPending { node: None, command } => {
            pending_form(modules, &user, &service, command).await?
        }
        _ => {
            let owner = RowOwner::of_node(&service, job.node().unwrap_or_default());
            let is_publication = |other: &Job| {
                matches!(other, Job::Request(PubsubRequest::Publish { .. }))
                    && other.node() == job.node()
            };
            let count = followers.iter().take_while(|next| {
                is_publication(&job)
                    && Job::read(&next.stanza, 0).is_ok_and(|it| is_publication(&it))
            });
            let followers = &followers[..count.count()];
            let further: Vec<&Stanza> = followers.iter().map(|next| &next.stanza).collect();
            let result = home::call(modules, &owner, (stanza, Purpose::User), seed, &further).await;
            followers.iter().for_each(|next| next.note_handled());
            if let Err(error) = result {
                [stanza].into_iter().chain(further).for_each(|one| router.bounce(one, error));
            }
            return Ok(None);
        }
    };
    Ok(Some(payload))
}

/// The nodes of `service` in which `user` may have an affiliation or a subscription, including
/// those of the requests that have been answered.
async fn own_nodes(
    modules: &Modules,
    user: &BareJid,
    service: &BareJid,
) -> Result<Vec<RowOwner>, StanzaError> {
    modules.cluster.barrier().await;
    modules.durable.flush().await;
    let nodes = ledger::linked_nodes(modules, user, Some(service), None).await?;
    Ok(nodes.into_iter().map(|(owner, _)| owner).collect())
}

fn info(query: &Element) -> Element {
    let identity = |category, kind, name| {
        Element::new("identity", DISCO_INFO)
            .attr("category", category)
            .attr("type", kind)
            .attr("name", name)
    };
    let (answer, features) = (Element::new("query", DISCO_INFO), FEATURES.iter());
    let feature = |var: &&str| Element::new("feature", DISCO_INFO).attr("var", *var);
    if let Some(node) = query.attribute("node").filter(|node| !node.is_empty()) {
        let kind = if node == COMMANDS { "command-list" } else { "command-node" };
        let identity = identity("automation", kind, "Get pending subscriptions");
        return answer.attr("node", node).child(identity).child(feature(&COMMANDS));
    }
    let features = [DISCO_INFO, DISCO_ITEMS, COMMANDS, RESULT_SET].iter().chain(features);
    let answer = answer.child(identity("pubsub", "service", "Publish-subscribe"));
    features.map(feature).fold(answer, Element::child)
}

fn commands(service: &BareJid) -> Element {
    let item = Element::new("item", DISCO_ITEMS).attr("jid", service.as_str());
    let item = item.attr("node", GET_PENDING).attr("name", "Get pending subscriptions");
    Element::new("query", DISCO_ITEMS).attr("node", COMMANDS).child(item)
}

/// Lists the open nodes, and those that `user` may read by an affiliation or a subscription (§5.2).
async fn list_nodes(
    modules: &Modules,
    user: &BareJid,
    service: &BareJid,
    page: &PageRequest,
) -> Result<Element, StanzaError> {
    let mut own = BTreeSet::new();
    for owner in own_nodes(modules, user, service).await? {
        let (store, node) = (owner.store(&modules.durable), owner.node());
        if let Some(options) = store.node(node)?
            && options.access != AccessModel::Open
            && access::may_read(modules, &store, (node, &options), user)?
        {
            own.insert(node.to_owned());
        }
    }
    let rows = modules.durable.load(service.as_str()).await?;
    let read = || Ok(rows.all(&ledger::DIRECTORY)?.into_iter().map(|(node, ())| node).collect());
    let writes = rows.write_count(&ledger::DIRECTORY);
    let open = Pubsub::of(modules).directories.get(service.as_str(), writes, read)?;
    let mut names: Vec<&String> = open.iter().filter(|node| !node.is_empty()).chain(&own).collect();
    names.sort();
    names.dedup();
    let max = page
        .max
        .or((names.len() > LISTED_MAX).then_some(LISTED_MAX))
        .map(|max| max.min(LISTED_MAX));
    // with room for a title
    let bytes = |node: &&String| xml::escaped_bytes(node) + service.as_str().len() + 300;
    let (names, set) = PageRequest { max, ..page.clone() }.select(&names, |node| node, bytes)?;
    let mut query = Element::new("query", DISCO_ITEMS);
    for node in names {
        let owner = RowOwner::of_node(service, node);
        let _rows = modules.durable.load(owner.name()).await?;
        let options = owner.store(&modules.durable).node(node)?;
        if let Some(options) =
            options.filter(|it| it.access == AccessModel::Open || own.contains(*node))
        {
            query = query.child(xml::disco_item(service, node, &options));
        }
    }
    Ok(set.into_iter().fold(query, Element::child))
}

/// The first step of the command of §8.7: the user's nodes that have pending subscriptions.
async fn pending_form(
    modules: &Modules,
    user: &BareJid,
    service: &BareJid,
    command: &Element,
) -> Result<Bytes, StanzaError> {
    if command.attribute("action") == Some("cancel") {
        return Ok(home::command_answer(command, "canceled").to_bytes(CLIENT));
    }
    let mut nodes = Vec::new();
    for owner in own_nodes(modules, user, service).await? {
        let (store, node) = (owner.store(&modules.durable), owner.node());
        if store.own_affiliation(node, user)? == Affiliation::Owner
            && !store.all_pending(Some(node))?.is_empty()
        {
            nodes.push(node.to_owned());
        }
    }
    let form = Form::request().form_type(AUTHORIZATION);
    let form = form.field(Field::new("pubsub#node", FieldType::ListSingle).options(nodes));
    Ok(home::command_answer(command, "executing").child(form.into()).to_bytes(CLIENT))
}

/// Sends a client that has come online the last items of the nodes that ask for that.
async fn send_last_items(
    modules: &Modules,
    client: &Jid,
    service: Option<&BareJid>,
) -> Result<(), StanzaError> {
    for (owner, options) in
        ledger::linked_nodes(modules, &client.bare(), service, Some(Link::ByUser)).await?
    {
        if options.send_last == SendLastItem::Online
            && Pubsub::of(modules).serves(modules, owner.address().as_str())
        {
            let (kind, to) =
                (Kind::Presence(PresenceType::Available), owner.address().clone().into());
            let presence = Stanza::new(kind, Some(client.clone()), Some(to), Bytes::new());
            home::call(modules, &owner, (&presence, Purpose::LastItem), rand::random(), &[])
                .await?;
        }
    }
    Ok(())
}

impl Pubsub {
    /// A client of this server has sent its first presence.
    pub(in crate::pubsub) fn client_online(&self, client: &Jid) {
        let Some(router) = self.router() else {
            return;
        };
        let client = client.clone();
        spawn(async move {
            if let Err(error) = send_last_items(&router.modules, &client, None).await {
                debug!(?error, %client, "cannot send the last items of pubsub nodes");
            }
        });
    }

    /// Carries out the request `pubsub` to a node of `service` for an operator, and returns the
    /// answer.
    pub(in crate::pubsub) async fn operate(
        modules: &Modules,
        node: &RowOwner,
        request: &Stanza,
        creator: Option<BareJid>,
    ) -> Result<Option<Stanza>, StanzaError> {
        let answer = home::call(
            modules,
            node,
            (request, Purpose::Operator { creator }),
            rand::random(),
            &[],
        )
        .await?;
        Ok(answer.and_then(|answer| Stanza::parse_bytes(answer).ok()))
    }
}
