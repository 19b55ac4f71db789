//! Tells each `AccountEndListener` on all nodes that accounts were removed, and waits until it has cleaned
//! up. A "holder" is an account whose rows refer to a removed account.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{CallError, Codec, Reply, Service};
use jabiru_session_manager::all_nodes::KICK;
use jabiru_store::change::ChangeError;
use jabiru_store::nodes::node_registry::NodeRegistry;
use jabiru_util::compact::{CompactCollect, CompactSort};
use jabiru_util::supervision::spawn;
use jabiru_util::task::TaskSet;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use super::AccountRemoval;
use crate::account_end::{AccountEndListener, EndedAccounts};

/// The first byte of an [`AccountEndRequest`]. It distinguishes the request from a [`KICK`], which has the
/// same topic and begins with an address. No address begins with this byte.
const MARK: u8 = 0xFF;

/// Maximum number of removed accounts in one request, and also of the accounts that refer to them. An address
/// has at most 2 KiB, so a request fits into one frame.
pub(super) const ADDRESSES_MAX: usize = 250;

/// Asks a node to clean up after removed accounts. The cleanup goes on after the deadline, so a repeated
/// request finds less to do. The deadline is shorter than that of account commands.
const ACCOUNT_END: Service<AccountEndRequest, Result<(), ChangeError>> = Service::new(
    KICK.topic(),
    "end of accounts",
    Codec {
        encode: |request| AccountEndRequest::encode(request).into(),
        decode: |body| AccountEndRequest::decode(&body),
    },
    ANSWER,
)
.deadline(Duration::from_secs(8));

const ANSWER: Codec<Result<(), ChangeError>> = Codec::POSTCARD;

/// Asks a node to call [`AccountEndListener::on_each_node`]. Fields may be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccountEndRequest {
    ended: EndedAccounts,
    holders: Vec<BareJid>,
}

impl AccountEndRequest {
    fn encode(&self) -> Vec<u8> {
        postcard::serialize_with_flavor(self, vec![MARK])
            .expect("it has only fields that postcard knows")
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body.strip_prefix(&[MARK])?).ok()
    }
}

impl AccountRemoval {
    /// Registers the extensions' listeners for account removals, and `others`. Called once, at the start.
    ///
    /// # Panics
    /// If it is called a second time.
    pub fn attach_listeners(&self, others: Vec<Arc<dyn AccountEndListener>>) {
        let extensions = self.router.local_router.extensions().iter();
        let listeners =
            extensions.filter_map(|one| one.account_end_listener()).chain(others).collect();
        assert!(self.listeners.set(listeners).is_ok(), "the router has listeners");
    }

    fn listeners(&self) -> Vec<Arc<dyn AccountEndListener>> {
        self.listeners.get().cloned().unwrap_or_default()
    }

    /// Has all nodes clean up after the removed accounts. Returns `false` if a row that refers to one may
    /// have been missed: a node is away, this node may lack another node's rows, or the membership has
    /// changed.
    pub(super) async fn announce_end(&self, ended: EndedAccounts) -> Result<bool, ChangeError> {
        let (ended, members) = (Arc::new(ended), self.modules.cluster.members());
        let has_all_rows = self.is_synced_with_all();
        // the cleanup searches this node's disk, so wait until all received rows are written
        self.modules.durable.flush().await;
        let mut by_node: BTreeMap<NodeId, Vec<BareJid>> =
            members.iter().map(|member| (member.node.id, Vec::new())).collect_map();
        for listener in self.listeners() {
            for holder in listener.begin(Arc::clone(&self.modules), Arc::clone(&ended)).await? {
                let home = members.home_node(holder.as_str().as_bytes());
                by_node.entry(home).or_default().push(holder);
            }
        }
        let mut requests = TaskSet::new();
        for (node, mut holders) in by_node {
            let (this, ended) = (Arc::clone(&self.router.removal), Arc::clone(&ended));
            holders.compact_sort();
            holders.dedup();
            requests.spawn(async move { this.tell_node(node, ended, holders).await });
        }
        requests.join_all().await.into_iter().collect::<Result<(), _>>()?;
        // a room that has moved in the meantime may have been missed by both its old and its new node
        let is_stable = self.modules.cluster.members() == members;
        Ok(has_all_rows && is_stable && NodeRegistry::are_all_members(&self.modules.durable)?)
    }

    async fn tell_node(
        self: Arc<Self>,
        node: NodeId,
        ended: Arc<EndedAccounts>,
        mut holders: Vec<BareJid>,
    ) -> Result<(), ChangeError> {
        loop {
            let part = holders.split_off(holders.len().saturating_sub(ADDRESSES_MAX));
            let request = AccountEndRequest { ended: EndedAccounts::clone(&ended), holders: part };
            let answer = self.modules.cluster.call(ACCOUNT_END, node, &request).await;
            let silent = |error: CallError| ChangeError::Store(format!("{node}: {error}"));
            answer.map_err(silent)??;
            if holders.is_empty() {
                return Ok(());
            }
        }
    }

    pub(crate) fn answer_account_end(
        self: &Arc<Self>,
        request: AccountEndRequest,
        reply: Reply<Bytes>,
    ) {
        // An outdated request gets no answer, and its caller repeats it. While it waited, the accounts to
        // clean up might have had another home node, so their rows here might be outdated.
        if reply.is_outdated() {
            return;
        }
        let this = Arc::clone(self);
        spawn(async move {
            let result = this.call_listeners(Arc::new(request.ended), request.holders).await;
            reply.send(&(ANSWER.encode)(&result));
        });
    }

    async fn call_listeners(
        self: Arc<Self>,
        ended: Arc<EndedAccounts>,
        holders: Vec<BareJid>,
    ) -> Result<(), ChangeError> {
        // the rows that `AccountEndListener::begin` has written may still be on their way to disk
        self.modules.durable.flush().await;
        let mut result = self.router.erasures.hear_of_ended(&ended.0).await;
        for listener in self.listeners() {
            let done =
                listener.on_each_node(self.router.handle(), Arc::clone(&ended), holders.clone());
            result = result.and(done.await);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn account_end_keeps_its_wire_format() {
        let mut wire_format = WireFormatTest::load("account_end", "request");
        let jid = |text| BareJid::parse(text).expect("an address");
        let ended = EndedAccounts([(jid("a@im"), 300)].into());
        let request = AccountEndRequest { ended, holders: vec![jid("b@im")] };
        let (encode, decode) = (AccountEndRequest::encode, AccountEndRequest::decode);
        wire_format.check_codec("an end", &request, encode, decode);
        wire_format.finish();
    }
}
