//! Finds the accounts for which a message waits while their sessions are being adopted, so that they are
//! adopted first, like accounts whose clients wait (`waiting_clients`). An adopted session causes no push
//! notification until its adoption has ended, so in a long adoption (`turns`) the notification would be late.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_host::thread::spawn_blocking;
use jabiru_session_manager::session::{BoundSession, may_wake};
use jabiru_session_manager::written_stanza::written_attribute;
use jabiru_util::supervision::spawn;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::turns::{TURN_SESSIONS, Turns};
use super::waiting_clients::PARKED;
use super::{Adoption, Loss};
use crate::envelope::{EnvelopeCommand, EnvelopeHeader};

/// Watches for messages to the accounts whose sessions this node is adopting from a lost node.
#[derive(Debug)]
pub(super) struct Addressees {
    without_message: Mutex<HashSet<Box<str>>>,
    /// Queues an account for early adoption when its first message arrives.
    with_message: mpsc::UnboundedSender<Box<str>>,
}

impl Addressees {
    fn note(&self, account: &str) {
        if let Some(account) = self.without_message.lock().take(account) {
            let _ = self.with_message.send(account);
        }
    }

    fn note_parked(&self, envelopes: &[Bytes]) {
        for envelope in envelopes {
            if let Ok((header, stanza)) = EnvelopeHeader::unpack(envelope)
                && matches!(header.command, EnvelopeCommand::Sessions(_))
                && is_urgent(&stanza)
                && let Ok(to) = str::from_utf8(written_attribute(&stanza, b" to='"))
            {
                self.note(to.split('/').next().unwrap_or_default());
            }
        }
    }
}

/// Whether the recipient of `stanza` should be adopted first. Messages of rooms do not count, because one
/// message of a large room would move all accounts to the front.
fn is_urgent(stanza: &[u8]) -> bool {
    may_wake(stanza) && !matches!(written_attribute(stanza, b" type='"), b"groupchat" | b"headline")
}

impl Adoption {
    /// Starts tasks that move an account to the front of `turns` when it gets a message. The caller must
    /// signal the returned channel after each batch of adoptions. Each signal starts a search for messages in
    /// the parked envelopes. If the channel is full, a search is already due.
    pub(super) fn watch_for_messages(
        self: &Arc<Self>,
        lost: NodeId,
        loss: &Loss,
        turns: &Turns,
    ) -> mpsc::Sender<()> {
        let (with_message, mut queue) = mpsc::unbounded_channel();
        let without_message = Mutex::new(turns.accounts());
        let addressees = Arc::new(Addressees { without_message, with_message });
        let _ = loss.addressees.set(Arc::clone(&addressees));
        let this = Arc::clone(self);
        // Moves at most one batch of accounts to the front at a time, so that a client that asks to resume
        // waits for at most one batch. The channel closes when the adoption is complete.
        spawn(async move {
            let mut accounts: Vec<Box<str>> = Vec::new();
            while queue.recv_many(&mut accounts, TURN_SESSIONS).await > 0 {
                let wishes = Vec::from_iter(accounts.iter().map(|it| this.adopt_first(it)));
                accounts.clear();
                for wish in wishes {
                    wish.await;
                }
            }
        });
        let (turn_end, turn_ends) = mpsc::channel(1);
        spawn(Arc::clone(self).search_parked(lost, addressees, turn_ends));
        turn_end
    }

    /// After each batch of adoptions, reads the newly parked envelopes of all nodes and notes the recipients.
    async fn search_parked(
        self: Arc<Self>,
        lost: NodeId,
        addressees: Arc<Addressees>,
        mut turn_ends: mpsc::Receiver<()>,
    ) {
        let cluster = &self.modules.cluster;
        let mut read_counts: Vec<(NodeId, usize)> =
            cluster.members().iter().map(|member| (member.node.id, 0)).collect();
        while turn_ends.recv().await.is_some() {
            for (node, count) in std::mem::take(&mut read_counts) {
                let call = cluster.call(PARKED, node, &(lost, count));
                // a node that fails is not asked again
                let Ok((_, envelopes)) = call.await else { continue };
                read_counts.push((node, count + envelopes.len()));
                let addressees = Arc::clone(&addressees);
                let _ = spawn_blocking(move || addressees.note_parked(&envelopes)).await;
            }
        }
    }

    /// Call for each stanza to `session`. An urgent message moves the account to the front of the adoption.
    pub(crate) fn note_new_stanza(&self, session: &BoundSession, stanza: &[u8]) {
        if session.stream.is_being_adopted() && is_urgent(stanza) {
            for addressees in self.losses.lock().values().filter_map(|loss| loss.addressees.get()) {
                addressees.note(session.jid.as_jid().bare_str());
            }
        }
    }
}
