//! Commands that list and drain the external components of all nodes. An instance is one connection
//! of a component, and several instances can serve the same domain. While an instance is being
//! drained, new traffic goes to the other instances.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use jabiru_cluster::ephemeral_rows::ComponentRow;
use jabiru_cluster::ephemeral_table::TableEntry;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::node_request::NodeRequest;
use jabiru_component::instance::InstanceNumber;
use jabiru_session_manager::session::SessionRef;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::control_protocol::{ComponentInstanceDetails, ComponentInstanceInfo, ControlResponse};
use crate::responses::{done, failed};
use crate::{ANSWER_TIME_MAX, Admin, topic};

/// Request to another node about the component instances that are connected there. Encoded as JSON,
/// so that later versions can add variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
enum ComponentNodeRequest {
    /// List the instances that are connected to the receiver of the request.
    List,
    /// Start draining the instance `number`, or stop draining it if `drains` is `false`. `number`
    /// is local to the node that receives the request. The answer is `false` if the instance is no
    /// longer connected.
    Drain { number: InstanceNumber, drains: bool },
}

/// Lists the component instances of all nodes. An instance with several domains is listed once for
/// each domain.
pub async fn list(admin: &Arc<Admin>) -> ControlResponse {
    let request = encode_request(&ComponentNodeRequest::List);
    let mut requests = JoinSet::new();
    let members = admin.cluster.members();
    for member in members.others() {
        let (cluster, node, request) =
            (Arc::clone(&admin.cluster), member.node.clone(), request.clone());
        requests.spawn(async move {
            let answer =
                cluster.request(node.id, topic::COMPONENTS, request, ANSWER_TIME_MAX).await;
            let details = answer.ok().and_then(|answer| serde_json::from_slice(&answer).ok());
            (node, details)
        });
    }
    let (mut details, mut silent) =
        (vec![(admin.cluster.me().id, admin.local_instance_details())], Vec::new());
    while let Some(answer) = requests.join_next().await {
        match answer {
            Ok((node, Some(answer))) => details.push((node.id, answer)),
            Ok((node, None)) => silent.push(node.name.to_string()),
            Err(_) => {}
        }
    }
    let mut components = Vec::new();
    admin
        .cluster
        .tables()
        .components
        .for_each(|entry| components.push(admin.instance_info(entry, &details)));
    components
        .sort_by(|one, other| (&one.domain, &one.instance).cmp(&(&other.domain, &other.instance)));
    ControlResponse::Components { components, silent }
}

/// Starts draining an instance, or stops if `drains` is `false`. While an instance drains, new
/// traffic goes to the other instances of its domains.
pub async fn drain(
    admin: &Arc<Admin>,
    domain: &str,
    instance: &str,
    drains: bool,
) -> ControlResponse {
    let entries = admin.cluster.tables().components.find(domain);
    let Some(entry) = entries.iter().find(|entry| &*entry.row.instance == instance) else {
        return failed(format!(
            "{domain} has no instance {instance}; `jabiru components` lists all"
        ));
    };
    let is_done = if entry.owner == admin.cluster.me().id {
        admin.set_draining(entry.number, drains)
    } else {
        let request = encode_request(&ComponentNodeRequest::Drain { number: entry.number, drains });
        let answer =
            admin.cluster.request(entry.owner, topic::COMPONENTS, request, ANSWER_TIME_MAX).await;
        match answer.map(|answer| serde_json::from_slice(&answer).unwrap_or(false)) {
            Ok(is_done) => is_done,
            Err(error) => return failed(error),
        }
    };
    // two nodes may use the same number, because each node numbers its own instances
    let key = |entry: &TableEntry<ComponentRow>| (entry.owner, entry.number);
    let others = entries.iter().any(|other| !other.row.is_draining && key(other) != key(entry));
    match (is_done, drains) {
        (false, _) => failed(format!("{instance} of {domain} has just disconnected")),
        (true, false) => done(format!("{instance} of {domain} serves again")),
        (true, true) if others => {
            done(format!("{instance} of {domain} drains: the others get new traffic"))
        }
        (true, true) => done(format!(
            "{instance} of {domain} drains, but there is no other: it gets new traffic until another connects"
        )),
    }
}

impl Admin {
    /// Handles another node's request about the component instances on this node. The request
    /// either asks for a list of the instances, or starts or ends the drain of one instance.
    pub(super) fn answer_component_request(&self, request: NodeRequest) {
        let answer = match serde_json::from_slice(&request.body) {
            Ok(ComponentNodeRequest::List) => serde_json::to_vec(&self.local_instance_details()),
            Ok(ComponentNodeRequest::Drain { number, drains }) => {
                serde_json::to_vec(&self.set_draining(number, drains))
            }
            // The request comes from a newer version. It gets no answer, so the other node reports
            // this node as not answering.
            Err(_) => return,
        };
        request.answer(answer.unwrap_or_default().into());
    }

    fn set_draining(&self, number: InstanceNumber, drains: bool) -> bool {
        let Some(instance) = self.components.local_instance(number) else { return false };
        if instance.update_properties(|properties| properties.is_draining = drains) {
            self.components.publish(&instance);
        }
        true
    }

    fn local_instance_details(&self) -> Vec<ComponentInstanceDetails> {
        let instances = self.components.local_instances();
        let details_by_number = instances.iter().flat_map(|instance| {
            let features = instance.properties().features.into_iter().map(Into::into).collect();
            let details = ComponentInstanceDetails {
                number: 0,
                address: instance.address.to_string(),
                got: instance.received.load(Ordering::Relaxed),
                sent: instance.sent.load(Ordering::Relaxed),
                waiting_bytes: instance.queued_bytes(),
                features,
            };
            let numbers = instance.domains.iter().map(|(_, number)| *number);
            numbers.map(move |number| ComponentInstanceDetails { number, ..details.clone() })
        });
        details_by_number.collect()
    }

    fn instance_info(
        &self,
        entry: TableEntry<ComponentRow>,
        details: &[(NodeId, Vec<ComponentInstanceDetails>)],
    ) -> ComponentInstanceInfo {
        let TableEntry { owner, number, row } = entry;
        let members = self.cluster.members();
        let node = members.get(owner).map(|member| member.node.name.to_string());
        let balance = self.components.balance(&row.domain);
        let buckets = balance.and_then(|balance| balance.buckets_of(SessionRef { owner, number }));
        let state = match (row.is_draining, buckets) {
            (true, _) => "draining",
            (false, Some(0)) => "standing by",
            (false, _) => "serving",
        };
        let mut known =
            details.iter().filter(|(node, _)| *node == owner).flat_map(|(_, details)| details);
        ComponentInstanceInfo {
            domain: row.domain.into(),
            instance: row.instance.into(),
            node: node.unwrap_or_default(),
            title: row.title.into(),
            state: state.into(),
            since: row.since / 1_000,
            weight: row.weight,
            buckets,
            busy: known.find(|details| details.number == number).cloned(),
        }
    }
}

fn encode_request(request: &ComponentNodeRequest) -> Bytes {
    serde_json::to_vec(request).unwrap_or_default().into()
}
