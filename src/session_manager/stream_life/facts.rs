//! The state of a resumable stream (XEP-0198 §5) that moves with the stream from session to session.

use std::time::{Duration, Instant};

use jabiru_cluster::node::NodeId;
use serde::{Deserialize, Serialize};

/// After a node is killed, a client may have received more stanzas than its session's copy shows. The server
/// believes up to this many extra stanzas. This is an unmeasured default: about as many stanzas as a client
/// can leave unacknowledged with the default `outbox_bytes_max`.
const UNMIRRORED_MAX: u32 = 8_192;

/// A moment in the past. It is sent to other nodes as an age, because their clocks may differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Since {
    /// The age at the time `at`.
    millis: u64,
    #[serde(skip, default = "Instant::now")]
    at: Instant,
}

impl Since {
    /// This moment.
    pub fn now() -> Self {
        Self { millis: 0, at: Instant::now() }
    }

    /// The age of the moment.
    pub fn elapsed(self) -> Duration {
        Duration::from_millis(self.millis).saturating_add(self.at.elapsed())
    }

    fn older_by(self, time: Duration) -> Self {
        let millis = self.elapsed().saturating_add(time).as_millis();
        Self { millis: u64::try_from(millis).unwrap_or(u64::MAX), at: Instant::now() }
    }
}

/// The state of a stream without a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// Number of stanzas that were written to the client.
    pub sent: u32,
    /// `false` if `sent` comes from the copy of a killed node, which may have written more stanzas.
    pub is_exact: bool,
    /// When the connection was found to be lost.
    pub lost: Since,
    /// When the client was first sent a push notification after it lost the connection.
    pub pushed: Option<Since>,
}

impl Suspension {
    /// A client resumes with the count `h`, and its previous count was `acknowledged`. Returns how many more
    /// of the written stanzas it has received, or `None` if `h` is impossible.
    pub fn received_count(&self, acknowledged: u32, h: u32) -> Option<u32> {
        let (more, written) = (h.wrapping_sub(acknowledged), self.sent.wrapping_sub(acknowledged));
        let unknown_max = if self.is_exact { 0 } else { UNMIRRORED_MAX };
        (more <= written.saturating_add(unknown_max)).then_some(more.min(written))
    }
}

/// The origin of an adopted stream. It is kept until the client resumes the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedFrom {
    /// The lost node, which may still run the stream.
    pub node: NodeId,
    /// How many queued stanzas came from the copy. They are first in the queue; the lost node had them too.
    pub known_count: u32,
    /// Whether the lost node might have gone on serving the client, because it only fell silent, or because
    /// the adopting node had a standstill.
    pub is_silent: bool,
    /// Whether a merge has given the adopted session the queue of another session, possibly of the original.
    /// Serde skips this field: a message that carries `StreamFacts` appends the value at its own end.
    #[serde(skip)]
    pub has_merged: bool,
}

/// A stream has a fork while a silent node might have a second session of it. The client might resume at that
/// node, and then come back with a count that includes stanzas which this node has not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// Up to this count of the client, both nodes have sent it the same stanzas.
    pub common: u32,
    /// The count that the client has after receiving the marker, a ping that only this node sends.
    pub marker: u32,
}

impl Fork {
    /// Whether the fork's other node might have served a client that resumes here with the count `h`.
    /// `acknowledged` is the last count that the client has reported to this node.
    pub fn is_possible(self, acknowledged: u32, h: u32) -> bool {
        !self.is_over(acknowledged) && is_above(h, acknowledged) && is_above(h, self.common)
    }

    /// Whether the count `h` includes the marker. If so, the fork is over: the other node refuses the client.
    pub fn is_over(self, h: u32) -> bool {
        !is_above(self.marker, h)
    }

    /// Returns one fork that covers both: it has the earlier start (`common`) and the later end (`marker`).
    pub(super) fn joined(self, other: Self) -> Self {
        Self {
            common: if is_above(self.common, other.common) { other.common } else { self.common },
            marker: if is_above(self.marker, other.marker) { self.marker } else { other.marker },
        }
    }
}

/// Whether the count `one` is greater than `other`, allowing for wrap-around.
fn is_above(one: u32, other: u32) -> bool {
    other.wrapping_sub(one) > u32::MAX / 2
}

/// How often the client has resumed its stream. Of two sessions, the one with the higher epoch owns the
/// stream.
pub type Epoch = u32;

/// Whether a stream has its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attachment {
    /// The client is connected.
    Connected,
    /// The stream waits for its client to resume it.
    Suspended(Suspension),
    /// The session was made from the copy of a lost node's session. Until the client resumes the stream here,
    /// this session loses a contest against the original.
    Adopted(Suspension, AdoptedFrom),
}

/// The state of a resumable stream that moves with it from session to session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamFacts {
    /// The id with which the client resumes the stream.
    pub id: Box<str>,
    /// The number from which the deduplication ids of the client's messages are derived.
    pub seed: u64,
    /// How often the client has resumed the stream.
    pub epoch: Epoch,
    /// How often a new copy of the session was started. If two backup nodes adopt the session, this number
    /// tells which has the newer copy and so wins the contest.
    pub copies: u32,
    /// The longest time for which the client wants the stream to stay resumable, in seconds.
    pub seconds_max: Option<u32>,
    /// Whether the stream has slept, and the push extension was told to record that on disk. The record lets
    /// a node wake the client even if the stream is lost with its node.
    pub is_recorded: bool,
    /// Whether the server might have handled more of the client's stanzas than the server's count says. The
    /// client will send those stanzas again.
    pub may_repeat: bool,
    pub(super) attachment: Attachment,
    /// See [`Fork`].
    pub fork: Option<Fork>,
}

/// Decides a contest: the session with the greater rank stays. The fields, compared in this order, are the
/// epoch, "is not adopted", "is connected", and `StreamFacts::copies`.
pub type StreamRank = (Epoch, bool, bool, u32);

impl StreamFacts {
    /// Returns the state of a new stream.
    pub fn new(id: Box<str>, seed: u64, seconds_max: Option<u32>) -> Self {
        Self {
            id,
            seed,
            epoch: 0,
            copies: 0,
            seconds_max,
            is_recorded: false,
            may_repeat: false,
            attachment: Attachment::Connected,
            fork: None,
        }
    }

    /// Returns the stream's state after the client has resumed it.
    pub fn resumed(self) -> Self {
        let epoch = self.epoch.saturating_add(1);
        Self { epoch, may_repeat: false, attachment: Attachment::Connected, ..self }
    }

    /// Returns the stream's state for a session that is adopted from a copy. `acknowledged` is the client's
    /// count in that copy.
    pub fn adopted(self, from: AdoptedFrom, acknowledged: u32, now: Since) -> Self {
        let sent = acknowledged.wrapping_add(from.known_count);
        let unknown = Suspension { sent, is_exact: false, lost: now, pushed: None };
        let mut suspension = self.suspension().unwrap_or(unknown);
        if matches!(self.attachment, Attachment::Suspended(_)) && !from.is_silent {
            // the copy shows no connection, but the client might have resumed after the killed node's last
            // batch, and received more stanzas
            suspension = Suspension { sent, is_exact: false, ..suspension };
        }
        suspension.is_exact |= from.is_silent;
        // The killed node might itself have adopted the stream from an earlier node. Then remember that
        // earlier node, because it might come back, and the killed node cannot.
        let from = self.adoption().filter(|_| !from.is_silent).unwrap_or(from);
        Self { may_repeat: true, attachment: Attachment::Adopted(suspension, from), ..self }
    }

    /// `None` while the client is connected.
    pub fn suspension(&self) -> Option<Suspension> {
        match self.attachment {
            Attachment::Connected => None,
            Attachment::Suspended(suspension) | Attachment::Adopted(suspension, _) => {
                Some(suspension)
            }
        }
    }

    pub(super) fn suspension_mut(&mut self) -> Option<&mut Suspension> {
        match &mut self.attachment {
            Attachment::Connected => None,
            Attachment::Suspended(suspension) | Attachment::Adopted(suspension, _) => {
                Some(suspension)
            }
        }
    }

    /// See [`AdoptedFrom`].
    pub fn adoption(&self) -> Option<AdoptedFrom> {
        match self.attachment {
            Attachment::Adopted(_, from) => Some(from),
            Attachment::Connected | Attachment::Suspended(_) => None,
        }
    }

    /// See [`AdoptedFrom::has_merged`].
    pub fn has_merged(&self) -> bool {
        self.adoption().is_some_and(|from| from.has_merged)
    }

    /// Records whether this adopted session has taken another session's queue. Does nothing if not adopted.
    pub fn set_merged(&mut self, has_merged: bool) {
        if let Attachment::Adopted(_, from) = &mut self.attachment {
            from.has_merged = has_merged;
        }
    }

    /// Returns the stream's [`Fork`], unless the client's count `h` shows that it has received the marker.
    pub fn open_fork(&self, h: u32) -> Option<Fork> {
        self.fork.filter(|fork| !fork.is_over(h))
    }

    /// If the stream was adopted from a silent node, returns the count that the client will have once it has
    /// received the fork's marker: one more than the number of stanzas that the copy shows as sent.
    pub fn marker_of_adopter(&self) -> Option<u32> {
        let suspension = self.adoption().filter(|from| from.is_silent).and(self.suspension())?;
        Some(suspension.sent.wrapping_add(1))
    }

    /// Returns how many stanzas at the start of the queue must not be dropped or reordered: those between the
    /// client's count `h` and a fork's marker. The silent node has the same stanzas. If the client resumes
    /// there, that node applies the client's count to its own queue, so the two queues must match.
    pub fn fixed_count(&self, h: u32) -> usize {
        let markers = self.marker_of_adopter().into_iter().chain(self.fork.map(|fork| fork.marker));
        let ahead = markers.filter(|marker| is_above(*marker, h));
        ahead.map(|marker| marker.wrapping_sub(h) as usize - 1).max().unwrap_or(0)
    }

    /// The rank for a contest. The session that the client has used last ranks highest, because its counts
    /// agree with the client's.
    pub fn rank(&self) -> StreamRank {
        (self.epoch, self.adoption().is_none(), self.suspension().is_none(), self.copies)
    }

    /// Brings the ages `lost` and `pushed` of a disconnected stream up to date, and adds `time` to both.
    /// Always call this before encoding `self`, if need be with zero, or the encoded ages are too low.
    pub fn add_age(&mut self, time: Duration) {
        if let Some(suspension) = self.suspension_mut() {
            suspension.lost = suspension.lost.older_by(time);
            suspension.pushed = suspension.pushed.map(|pushed| pushed.older_by(time));
        }
    }

    /// How much longer the disconnected stream can be resumed. It waits for `longest` (at least `usual`) from
    /// the loss of the connection. After a push notification, it waits at most for another `usual`.
    pub fn time_left(&self, usual: Duration, longest: Duration) -> Duration {
        let Some(Suspension { lost, pushed, .. }) = self.suspension() else { return usual };
        let after_push = pushed.map(|pushed| usual.saturating_sub(pushed.elapsed()));
        let left = self.granted(longest.max(usual)).saturating_sub(lost.elapsed());
        after_push.map_or(left, |after_push| after_push.min(left))
    }

    /// Limits `time` to the resumption time that the client has asked for, if it has asked for one.
    pub fn granted(&self, time: Duration) -> Duration {
        self.seconds_max.map_or(time, |seconds| time.min(Duration::from_secs(seconds.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_of_a_client_is_believed_only_if_the_node_was_lost() {
        let exact = Suspension { sent: 2, is_exact: true, lost: Since::now(), pushed: None };
        let counts = [u32::MAX - 1, u32::MAX, 2, 3].map(|h| exact.received_count(u32::MAX, h));
        assert_eq!(counts, [None, Some(0), Some(3), None]);
        let lost = Suspension { is_exact: false, ..exact };
        let counts = [u32::MAX - 1, 1, 50, 1_000_000].map(|h| lost.received_count(u32::MAX, h));
        assert_eq!(counts, [None, Some(2), Some(3), None]);
    }

    #[test]
    fn sleeping_stream_has_the_usual_time_after_a_push() {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let left = |seconds_max, asleep, pushed: Option<u64>| {
            let ago = |count| Since::now().older_by(minutes(count));
            let (lost, pushed) = (ago(asleep), pushed.map(ago));
            let attachment =
                Attachment::Suspended(Suspension { sent: 0, is_exact: true, lost, pushed });
            let facts = StreamFacts { attachment, ..StreamFacts::new("id".into(), 0, seconds_max) };
            (facts.time_left(minutes(5), minutes(72 * 60)).as_secs() + 30) / 60
        };
        assert_eq!(left(None, 60, None), 71 * 60);
        assert_eq!(left(None, 60, Some(2)), 3);
        assert_eq!(left(None, 72 * 60, Some(1)), 0);
        assert_eq!(left(Some(120), 1, None), 1);
    }
}
