//! PubSub Server Information (XEP-0485): publishes an item that names the served domains and the
//! servers to which they are connected. Crawlers read it. Other servers are named only if they
//! announce support for XEP-0485 too.

mod consents;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use jabiru_cluster::ephemeral_rows::S2sLinkState;
use jabiru_router::extension::{
    Extension, ExtensionInfo, IqAddressee, IqContext, IqResult, RouterHandle,
};
use jabiru_util::supervision::spawn_critical;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{Field, Form};
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::jid::Domain;
use jabiru_xmpp::namespaces::{
    CLIENT, DISCO_INFO, DISCO_ITEMS, FEDERATION_INFO, PUBSUB, SERVER_INFO,
};
use jabiru_xmpp::stanza::Stanza;

use crate::server_info::consents::ServerInfoConsents;

/// `[xep] server_info`: whether this server publishes the domains that it serves, and the servers
/// with which it exchanges messages.
pub type IsPublished = bool;

/// Name of the PubSub node in which the server information is published.
const NODE: &str = "serverinfo";

/// Maximum number of remote-server entries in the published item. There is one entry for each
/// connected pair of a local domain and a remote server. Further entries are left out, because a
/// longer item might not fit into an answer.
const LISTED_MAX: usize = 4_000;

/// A remote domain, and the local domain that is connected to it.
type ConnectedPair = (Box<str>, Box<str>);

/// Publishes the server information, if the operator has enabled that.
#[derive(Debug)]
pub struct ServerInfo {
    /// The domain that hosts the PubSub node. `None` if nothing is published.
    domain: Option<Domain>,
    /// Other servers that allow publishing their names.
    consents: Arc<ServerInfoConsents>,
}

impl ServerInfo {
    /// Creates the extension, which publishes the information at `domain`. If `domain` is `None`,
    /// nothing is published.
    pub fn new(domain: Option<Domain>) -> Self {
        Self { domain, consents: Arc::default() }
    }
}

impl Extension for ServerInfo {
    fn about(&self) -> ExtensionInfo {
        let host_features: &[&str] = if self.domain.is_some() { &[FEDERATION_INFO] } else { &[] };
        let specification = "XEP-0485: PubSub Server Information";
        ExtensionInfo { specification, host_features, ..ExtensionInfo::default() }
    }

    fn start(&self, router: &Arc<dyn RouterHandle>) {
        let asking = Arc::clone(&self.consents).ask(Arc::clone(router));
        spawn_critical("names of other servers", asking);
    }

    /// Announces the address of the pubsub node (§3).
    fn disco_form(&self) -> Option<Element> {
        let node = format!("xmpp:{}?;node={NODE}", self.domain.as_ref()?);
        let node = Field::text("serverinfo-pubsub-node", node);
        Some(Form::result().form_type(SERVER_INFO).field(node).into())
    }

    fn answer_disco_node(
        &self,
        cx: &IqContext<'_>,
        _: &Stanza,
        ns: &str,
        node: &str,
    ) -> Option<IqResult> {
        if self.domain.is_none() || cx.addressee != IqAddressee::Host || node != NODE {
            return None;
        }
        let query = Element::new("query", ns).attr("node", node);
        let answer = if ns == DISCO_ITEMS {
            query
        } else {
            let identity = Element::new("identity", DISCO_INFO);
            let identity = identity.attr("category", "pubsub").attr("type", "leaf");
            query.child(identity).child(Element::new("feature", DISCO_INFO).attr("var", PUBSUB))
        };
        Some(Ok(answer.to_bytes(CLIENT).into()))
    }

    fn published_item(&self, cx: &IqContext<'_>, node: &str) -> Option<Element> {
        if self.domain.is_none() || node != NODE {
            return None;
        }
        let mut streams = Vec::new();
        cx.modules.cluster.tables().s2s_links.for_each(|entry| {
            // chat rooms and components have connections too, but are not in the item
            if entry.row.state == S2sLinkState::Open && cx.modules.serves(&entry.row.ours) {
                streams.push((entry.row.theirs, entry.row.ours));
            }
        });
        let now = Instant::now();
        let remote = |((theirs, ours), count): (ConnectedPair, usize)| {
            let pair = DomainPair {
                ours: Domain::parse(&ours).ok()?,
                theirs: Domain::parse(&theirs).ok()?,
            };
            let mut remote = Element::new("remote-domain", FEDERATION_INFO);
            if self.consents.may_publish(&pair, now) {
                remote = remote.attr("name", pair.theirs.as_str());
            }
            let connections = (0..count).map(|_| Element::new("connection", FEDERATION_INFO));
            Some((ours, connections.fold(remote, Element::child)))
        };
        let remotes: Vec<_> = listed_pairs(streams).filter_map(remote).collect();
        let domain = |name: &str| {
            let own = remotes.iter().filter(|(ours, _)| **ours == *name);
            let federation = own
                .fold(Element::new("federation", FEDERATION_INFO), |federation, (_, remote)| {
                    federation.child(remote.clone())
                });
            Element::new("domain", FEDERATION_INFO).attr("name", name).child(federation)
        };
        let info = Element::new("serverinfo", FEDERATION_INFO);
        Some(cx.modules.domains.iter().map(|name| domain(name)).fold(info, Element::child))
    }
}

/// Counts the streams between each local domain and each remote domain. `streams` has one entry per
/// stream.
///
/// Returns at most [`LISTED_MAX`] pairs of domains, each with its count. They are sorted by remote
/// domain, so that cutting off the list omits the same remote servers for all local domains.
fn listed_pairs(streams: Vec<ConnectedPair>) -> impl Iterator<Item = (ConnectedPair, usize)> {
    let mut counts: BTreeMap<ConnectedPair, usize> = BTreeMap::new();
    for pair in streams {
        *counts.entry(pair).or_default() += 1;
    }
    counts.into_iter().take(LISTED_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_servers_are_listed_for_all_domains() {
        let streams = (0..LISTED_MAX).flat_map(|number| {
            ["a.example", "b.example", "b.example"]
                .map(|ours| (format!("{number:04}.example.net").into(), ours.into()))
        });
        let listed: Vec<_> = listed_pairs(streams.collect()).collect();
        let servers_of = |domain: &str, streams: usize| -> Vec<&str> {
            let own =
                listed.iter().filter(|((_, ours), count)| **ours == *domain && *count == streams);
            own.map(|((theirs, _), _)| &**theirs).collect()
        };
        assert_eq!(listed.len(), LISTED_MAX);
        assert_eq!(servers_of("a.example", 1).len(), LISTED_MAX / 2);
        assert_eq!(servers_of("a.example", 1), servers_of("b.example", 2));
    }
}
