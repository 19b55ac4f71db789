//! The stored nodes of one account.

use std::ops::Deref;
use std::sync::Arc;

use jabiru_store::DurableTables;
use jabiru_xmpp::jid::BareJid;

use crate::store::NodeStore;

/// The PEP data of one account, as stored on this cluster node.
#[derive(Debug, Clone, Copy)]
pub struct PepStore<'a> {
    /// The account that has the nodes.
    pub account: &'a BareJid,
    nodes: NodeStore<'a>,
}

impl<'a> PepStore<'a> {
    /// The PEP data of `account`.
    pub fn of(durable: &'a Arc<DurableTables>, account: &'a BareJid) -> Self {
        Self { account, nodes: NodeStore::of_account(durable, account) }
    }
}

impl<'a> Deref for PepStore<'a> {
    type Target = NodeStore<'a>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}
