//! The copy of a resumable session on its backup node, and the steps that keep it current. The session's own
//! node applies the same steps to a local copy, which it can send to a new backup node. Does no I/O.
//!
//! `mirror` makes the steps on the session's own node. `session_backups` chooses the backup node.

pub mod ended_copies;
mod erased_stanzas;
pub mod mirror;

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use jabiru_cluster::replicated::mirror::MirroredState;
use jabiru_net::ack_window::AckWindow;
use jabiru_net::outbox::OutboxItem;
use serde::{Deserialize, Serialize};

use crate::dedup::{DedupId, EncodedId, GROUP_SIZE, SEEN_MIN, encoded_id};

/// The part of a session's queue in which a stanza waits for the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueuePart {
    /// Written to the client, or about to be written. These stanzas are in the order of the stream.
    Ready,
    /// Held back until earlier stanzas are queued.
    Held,
    /// Held back while the client is inactive (XEP-0352).
    Deferred,
}

/// One change of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionStep {
    /// The payload is the session's encoded description.
    Describe,
    /// Sets the server's count: the client need not send this many of its stanzas again.
    Handled(u32),
    /// The payload is appended to a part of the queue.
    Queue(QueuePart, #[serde(with = "encoded_id")] Option<DedupId>),
    /// The stanza at this index is removed from the queue.
    Remove(QueuePart, usize),
    /// The stanzas in `QueuePart::Held` move to the end of `QueuePart::Ready`.
    Release,
    /// Empties `QueuePart::Deferred`. Earlier steps have already added its stanzas to another part.
    ClearDeferred,
    /// The client has received this many stanzas.
    Acknowledge(u32),
    /// Adds this deduplication id to `SessionCopy::seen`. `Seen(None)` encodes another step: see `KEEP_SEEN`.
    Seen(#[serde(with = "encoded_id")] Option<DedupId>),
    /// Forgets the deduplication ids of stanzas that have left the queue, because none can be repeated now.
    ForgetSeen,
    /// The client's stanza with this number is an IQ request. The payload is its id, a space and its `to`.
    Ask(u32),
    /// The client's IQ request at this index of `SessionCopy::requests` has been answered.
    Answer(usize),
    /// The payload replaces the stanza at this index. Only nodes with protocol version 6 or later know this.
    Replace(QueuePart, usize),
}

impl SessionStep {
    /// Sets how many deduplication ids the copy keeps beyond `SEEN_MIN`. The 4-byte payload has that number.
    pub(crate) const KEEP_SEEN: Self = Self::Seen(None);
}

/// A stanza for the client, and its deduplication id.
pub type CopiedStanza = (Bytes, Option<DedupId>);

/// What another node needs to go on with a session.
#[derive(Debug, Clone, Default)]
pub struct SessionCopy {
    /// An encoded `SessionDescription`. It is decoded only for an adoption.
    pub description: Bytes,
    /// When `description` arrived.
    pub described_at: Option<Instant>,
    /// The server's count: how many of the client's stanzas are safe.
    pub handled: u32,
    /// The client's count: the number of stanzas before the first one in `ready`.
    pub acknowledged: u32,
    /// See [`QueuePart::Ready`].
    pub ready: VecDeque<CopiedStanza>,
    /// See [`QueuePart::Held`].
    pub held: VecDeque<CopiedStanza>,
    /// See [`QueuePart::Deferred`].
    pub deferred: VecDeque<CopiedStanza>,
    /// The latest deduplication ids of stanzas that have left the queue.
    pub seen: VecDeque<DedupId>,
    /// How many ids `seen` keeps in addition to [`SEEN_MIN`].
    further_seen: u32,
    /// The client's unanswered IQ requests: the stanza's number, and a payload as in [`SessionStep::Ask`].
    pub requests: Vec<(u32, Bytes)>,
}

impl MirroredState for SessionCopy {
    type Step = SessionStep;

    fn apply_step(&mut self, step: SessionStep, payload: Bytes) {
        match step {
            SessionStep::Describe => {
                (self.description, self.described_at) = (payload, Some(Instant::now()));
            }
            SessionStep::Handled(handled) => self.handled = handled,
            SessionStep::Queue(part, dedup_id) => self.part(part).push_back((payload, dedup_id)),
            SessionStep::Remove(part, index) => drop(self.part(part).remove(index)),
            SessionStep::Release => self.ready.extend(std::mem::take(&mut self.held)),
            SessionStep::ClearDeferred => self.deferred = VecDeque::new(),
            SessionStep::Acknowledge(h) => {
                let count = h.wrapping_sub(std::mem::replace(&mut self.acknowledged, h));
                for _ in 0..count {
                    let Some((_, dedup_id)) = self.ready.pop_front() else { break };
                    self.remember(dedup_id);
                }
                if self.ready.is_empty() {
                    self.ready.shrink_to(4);
                }
            }
            SessionStep::KEEP_SEEN => {
                self.further_seen = payload[..].try_into().map_or(0, u32::from_be_bytes);
                self.seen.drain(..self.seen.len().saturating_sub(self.seen_max()));
                self.seen.shrink_to(self.seen_max());
            }
            SessionStep::Seen(dedup_id) => self.remember(dedup_id),
            SessionStep::ForgetSeen => self.seen = VecDeque::new(),
            SessionStep::Ask(number) => self.requests.push((number, payload)),
            SessionStep::Answer(index) if index < self.requests.len() => {
                self.requests.remove(index);
                if self.requests.is_empty() {
                    self.requests = Vec::new();
                }
            }
            SessionStep::Answer(_) => {}
            SessionStep::Replace(part, index) => {
                if let Some((stanza, _)) = self.part(part).get_mut(index) {
                    *stanza = payload;
                }
            }
        }
    }
}

impl SessionCopy {
    /// Creates the initial copy of a successor, with the ids of the messages that its predecessor delivered.
    pub fn of_successor(handled: u32, acknowledged: u32, dedup_ids: &[EncodedId]) -> Self {
        let further_seen = further_seen(dedup_ids.len() + GROUP_SIZE);
        let mut copy = Self { handled, acknowledged, further_seen, ..Self::default() };
        dedup_ids.iter().for_each(|dedup_id| copy.remember(dedup_id.decode()));
        copy
    }

    /// One part of the queue.
    pub fn part(&mut self, part: QueuePart) -> &mut VecDeque<CopiedStanza> {
        match part {
            QueuePart::Ready => &mut self.ready,
            QueuePart::Held => &mut self.held,
            QueuePart::Deferred => &mut self.deferred,
        }
    }

    /// All stanzas that the client has not acknowledged.
    pub fn stanzas(&self) -> impl Iterator<Item = &CopiedStanza> {
        self.ready.iter().chain(&self.held).chain(&self.deferred)
    }

    /// Passes to `visit` the steps that build this copy from an empty one, except `description` and
    /// `handled`.
    pub fn for_each_step(&self, mut visit: impl FnMut(SessionStep, Bytes)) {
        visit(SessionStep::Acknowledge(self.acknowledged), Bytes::new());
        if self.further_seen > 0 {
            visit(SessionStep::KEEP_SEEN, Bytes::copy_from_slice(&self.further_seen.to_be_bytes()));
        }
        self.seen.iter().for_each(|id| visit(SessionStep::Seen(Some(*id)), Bytes::new()));
        for (part, stanzas) in [
            (QueuePart::Ready, &self.ready),
            (QueuePart::Held, &self.held),
            (QueuePart::Deferred, &self.deferred),
        ] {
            for (stanza, dedup_id) in stanzas {
                visit(SessionStep::Queue(part, *dedup_id), stanza.clone());
            }
        }
        for (number, request) in &self.requests {
            visit(SessionStep::Ask(*number), request.clone());
        }
    }

    /// Builds the window of unacknowledged stanzas from `ready`. Calls `token` to make each stanza's token.
    pub fn window<T>(
        &self,
        token: impl Fn(&Bytes, Option<DedupId>) -> T,
    ) -> AckWindow<OutboxItem<T>> {
        let mut window = AckWindow::resumed(self.acknowledged);
        for (bytes, dedup_id) in &self.ready {
            let item = OutboxItem::new(bytes.clone(), token(bytes, *dedup_id));
            window.push(item, bytes.len());
        }
        window
    }

    /// Trims the copy, so that an adopted session can use it as its own local copy. Drops the description and
    /// the held-back stanzas, which that session gets in other ways. Also drops the requests beyond the
    /// server's count, because the client will send them again.
    pub fn keep_only_window(&mut self) {
        (self.description, self.held, self.deferred) = Default::default();
        let handled = self.handled;
        self.requests.retain(|(number, _)| handled.wrapping_sub(*number) < u32::MAX / 2);
    }

    /// Returns the payload for a [`SessionStep::KEEP_SEEN`], which sets the limit of `seen` to `count` ids,
    /// or to `SEEN_MIN` if that is more. Returns `None` if the copy has this limit already.
    pub(crate) fn change_of_seen_max(&self, count: usize) -> Option<Bytes> {
        let further = further_seen(count);
        (further != self.further_seen).then(|| Bytes::copy_from_slice(&further.to_be_bytes()))
    }

    fn seen_max(&self) -> usize {
        SEEN_MIN + self.further_seen as usize
    }

    fn remember(&mut self, dedup_id: Option<DedupId>) {
        if let Some(dedup_id) = dedup_id {
            if self.seen.len() >= self.seen_max() {
                self.seen.pop_front();
            }
            self.seen.push_back(dedup_id);
        }
    }
}

fn further_seen(count: usize) -> u32 {
    u32::try_from(count.saturating_sub(SEEN_MIN)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::node::NodeId;
    use jabiru_cluster::replicated::mirror::{CopyChange, MirrorLink};
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn steps_of_sessions_keep_their_wire_format() {
        let link = MirrorLink::<SessionCopy>::new(NodeId::new(1, 1), 2);
        let steps = [
            SessionStep::Describe,
            SessionStep::Handled(3),
            SessionStep::Queue(QueuePart::Ready, Some(DedupId::from_bits(4))),
            SessionStep::Remove(QueuePart::Deferred, 5),
            SessionStep::Release,
            SessionStep::ClearDeferred,
            SessionStep::Acknowledge(6),
            SessionStep::Seen(Some(DedupId::from_bits(7))),
            SessionStep::ForgetSeen,
            SessionStep::Ask(8),
            SessionStep::Answer(9),
        ];
        link.push(7, CopyChange::Begin, Bytes::new());
        for step in steps {
            link.push(7, CopyChange::Step(step), Bytes::from_static(b"<message/>"));
        }
        link.push(7, CopyChange::Complete, Bytes::new());
        link.push(7, CopyChange::End, Bytes::new());
        let mut wire_format = WireFormatTest::load("c2s", "copies of sessions");
        wire_format.check_encoding("a batch", &link.next_batch(&[]).expect("a batch").1);
        let payload = SessionCopy::default().change_of_seen_max(SEEN_MIN + 300).expect("a change");
        link.push(7, CopyChange::Step(SessionStep::KEEP_SEEN), payload);
        wire_format.check_encoding("further ids", &link.next_batch(&[]).expect("a batch").1);
        let replace = SessionStep::Replace(QueuePart::Held, 3);
        link.push(7, CopyChange::Step(replace), Bytes::from_static(b"<message/>"));
        wire_format.check_encoding("a replacement", &link.next_batch(&[]).expect("a batch").1);
        wire_format.finish();
    }
}
