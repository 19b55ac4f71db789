//! The stream of a session: its state machine, the tasks that wait for a state, and the mirror that
//! keeps its copy current. `docs/internals/streams.md` describes the model.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::copy::mirror::SessionMirror;
use crate::copy::{SessionCopy, SessionStep};
use crate::delivery_token::Transit;
use crate::stream_life::{
    AdoptedFrom, Change, Epoch, InheritedPart, Role, StreamEvent, StreamFacts, StreamLife,
    Successor, Suspension,
};

/// The state machine of a session's stream, shared between tasks. Changes to the state that a resumption
/// needs go to the backup node.
#[derive(Debug, Default)]
pub struct SessionStream {
    /// No other lock is taken while this one is held.
    life: Mutex<StreamLife>,
    pub(super) life_changed: Notify,
    /// Keeps the session's copy current. Set only if the stream can be resumed.
    pub(super) mirror: OnceLock<Arc<SessionMirror>>,
}

impl SessionStream {
    pub(super) fn mirror(&self) -> Option<&Arc<SessionMirror>> {
        self.mirror.get()
    }

    /// Applies an event to the stream. Returns `false` if the present state refuses the event.
    pub fn apply(&self, event: StreamEvent) -> bool {
        let change = self.life.lock().apply(event);
        if let (Change::Facts, Some(mirror)) = (change, self.mirror()) {
            mirror.note_description_changed();
        }
        self.life_changed.notify_waiters();
        change != Change::Refused
    }

    /// Waits until `is_reached` returns `true` for the stream's state. `is_reached` must take no lock.
    pub async fn wait_for(&self, is_reached: impl Fn(&StreamLife) -> bool) {
        loop {
            let changed = self.life_changed.notified();
            if is_reached(&self.life.lock()) {
                return;
            }
            changed.await;
        }
    }

    /// Whether the session still waits for stanzas of its predecessor.
    pub fn awaits_predecessor(&self) -> bool {
        self.life.lock().inheritance().is_some()
    }

    /// Returns which part of the stream the predecessor is forwarding. `None` if the session awaits no part.
    pub fn inherited_part(&self) -> Option<InheritedPart> {
        self.life.lock().inheritance().map(|inheritance| inheritance.part)
    }

    /// Whether the predecessor's queue has a gap, and the stanzas after that gap are now arriving.
    pub fn is_behind_gap(&self) -> bool {
        self.inherited_part() == Some(InheritedPart::BehindGap)
    }

    /// See [`StreamLife::awaited_round`].
    pub fn awaited_round(&self) -> Option<Instant> {
        self.life.lock().awaited_round()
    }

    /// Whether the session lacks stanzas that only a merge can bring.
    pub fn awaits_merge(&self) -> bool {
        self.life.lock().awaited_merge().is_some()
    }

    /// See [`StreamLife::whole_queue_mark`].
    pub(crate) fn whole_queue_mark(&self) -> Option<u16> {
        self.life.lock().whole_queue_mark()
    }

    /// See [`StreamLife::undisputed_epoch`].
    pub fn undisputed_epoch(&self) -> Option<Epoch> {
        self.life.lock().undisputed_epoch()
    }

    /// Whether the stream has a [`Fork`](crate::stream_life::Fork) whose marker is not queued yet. No
    /// stanza may overtake the marker or the stanzas before it.
    pub fn lacks_marker(&self) -> bool {
        let fork = self.facts(|facts| facts.fork).flatten();
        let queued = |copy: &SessionCopy| copy.acknowledged.wrapping_add(copy.ready.len() as u32);
        fork.zip(self.mirror()).is_some_and(|(fork, mirror)| !fork.is_over(mirror.copy(queued)))
    }

    /// Whether the session was made from a copy, and still lacks the stanzas that were on their way to the
    /// lost node.
    pub fn is_being_adopted(&self) -> bool {
        self.life.lock().is_being_adopted()
    }

    /// What the session may do with its stream.
    pub fn role(&self) -> Role {
        self.life.lock().role()
    }

    /// See [`StreamLife::is_leaving`].
    pub fn is_leaving(&self) -> bool {
        self.life.lock().is_leaving()
    }

    /// Calls `read` on the stream's facts, the state that each session of the stream passes on to the next.
    /// Returns `None` if the stream is not resumable. `read` must take no lock.
    pub fn facts<T>(&self, read: impl FnOnce(&StreamFacts) -> T) -> Option<T> {
        self.life.lock().facts().map(read)
    }

    /// `None` while the client is connected.
    pub fn suspension(&self) -> Option<Suspension> {
        self.facts(StreamFacts::suspension)?
    }

    /// Whether the client was sent a push notification since it lost its connection. If so, extensions are
    /// not told of the whole queue again when the stream moves, so the caller must report each new message.
    pub fn was_notified(&self) -> bool {
        self.suspension().is_some_and(|suspension| suspension.pushed.is_some())
    }

    /// For an adopted session, returns the lost node that it comes from. `None` once the client has resumed.
    pub fn adoption(&self) -> Option<AdoptedFrom> {
        self.facts(StreamFacts::adoption)?
    }

    /// Whether a successor has taken the stream.
    pub fn is_handed_over(&self) -> bool {
        self.role().successor().is_some()
    }

    /// Whether the session was [dismissed](super::BoundSession::dismiss).
    pub fn is_dismissed(&self) -> bool {
        matches!(self.role(), Role::Dismissed | Role::Succeeded(_))
    }

    /// Whether the client was asked to reconnect to another node.
    pub fn is_moving(&self) -> bool {
        self.role() == Role::Redirected
    }

    /// Whether another session might still have earlier stanzas for the client. If so, this session holds
    /// back not only new messages, but also presence and IQs.
    pub fn is_in_handover(&self) -> bool {
        self.life.lock().has_gap()
    }

    /// Whether the ended session keeps its row in the session table until its handover to another node is
    /// over. Otherwise a third node might learn of the row's removal before it learns of the successor.
    pub(crate) fn keeps_row(&self) -> bool {
        self.role().successor() == Some(Successor::Remote)
    }

    /// Until the returned guard is dropped, the session's copy does not count the client's latest stanza. If
    /// this node is lost meanwhile, the client sends that stanza again. Only for resumable streams.
    pub fn hold_latest_stanza(&self) -> Transit {
        self.mirror().map(|mirror| mirror.client_tokens.hold_latest()).unwrap_or_default()
    }

    /// Whether the client's latest stanza may be one that it sends again after a resumption.
    pub fn is_resending(&self) -> bool {
        self.mirror().is_some_and(|mirror| mirror.client_tokens.is_resending())
    }

    /// Deletes the copy of the session, unless it is [kept](super::BoundSession::keep_copy).
    pub fn end_mirror(&self) {
        if let Some(mirror) = self.mirror() {
            mirror.end();
        }
    }

    pub(super) fn record(&self, step: SessionStep) {
        if let Some(mirror) = self.mirror() {
            mirror.record(step, Bytes::new());
        }
    }

    pub(super) fn described<'a, T>(&'a self, part: &'a Mutex<T>) -> DescribedPart<'a, T> {
        DescribedPart { guard: part.lock(), mirror: self.mirror() }
    }
}

/// Lock guard for a field that the session's copy includes. Changes made through it go to the backup node.
#[derive(Debug)]
pub struct DescribedPart<'a, T> {
    guard: MutexGuard<'a, T>,
    mirror: Option<&'a Arc<SessionMirror>>,
}

impl<T> Deref for DescribedPart<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for DescribedPart<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        // The caller has yet to change the field. But the mirror cannot read it before the guard is dropped.
        self.mirror.take().into_iter().for_each(|mirror| mirror.note_description_changed());
        &mut self.guard
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn event_ends_the_wait_for_its_state_and_applies_once() {
        let stream = SessionStream::default();
        let mut wait = pin!(stream.wait_for(|life| life.role() == Role::Dismissed));
        let mut context = Context::from_waker(Waker::noop());
        assert!(wait.as_mut().poll(&mut context).is_pending());
        assert!(stream.apply(StreamEvent::Dismiss) && stream.is_dismissed());
        assert!(wait.as_mut().poll(&mut context).is_ready());
        assert!(!stream.apply(StreamEvent::Dismiss));
    }
}
