//! The life of a client's stream in one session, as a state machine without I/O.
//!
//! A resumable stream (XEP-0198 §5) can pass through several sessions on several nodes. Its
//! [`StreamFacts`] go with it, and the [`Role`] says what one session may do with it. Only
//! [`StreamLife::apply`] changes either. `docs/internals/streams.md` has the table of states.

mod copy_phase;
mod facts;
#[cfg(test)]
mod tests;
pub mod whereabouts;
mod wire;

use std::time::{Duration, Instant};

pub use self::copy_phase::CopyPhase;
pub use self::facts::{
    AdoptedFrom, Attachment, Epoch, Fork, Since, StreamFacts, StreamRank, Suspension,
};

/// What a session may do with its stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// The session has the stream, and no other session is about to take it.
    #[default]
    Owner,
    /// The session has the stream, but has exchanged its counts with another session, which might take the
    /// stream. So the client cannot resume in this session: a new connection gets a successor.
    Offered,
    /// This node is finding out whether a later session continues the same stream.
    Contested,
    /// The session's node drains or stops, and another node is to keep the stream for the client.
    Leaving,
    /// The session passes its stanzas to a successor. It is closed when the successor's row arrives.
    HandedOver(Successor),
    /// The session was handed over, and then closed.
    Succeeded(Successor),
    /// The session has ended, and its client was asked to log in at another node.
    Redirected,
    /// The session was replaced, kicked or banned. Its client is not woken by a push notification.
    Dismissed,
}

/// Where the successor of a session is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Successor {
    /// On this node.
    Local,
    /// On another node.
    Remote,
}

/// The state of a session that waits for the stanzas of its predecessor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inheritance {
    /// Distinguishes this wait from a later one.
    pub since: Instant,
    /// Whether the domain services, such as rooms, were told that this session continues the stream.
    pub is_announced: bool,
    /// Which part of the stream arrives during the wait.
    pub part: InheritedPart,
}

/// Which stanzas a session is getting from its predecessor. A node that is lost during a handover leaves a
/// gap in the stream, and the stanzas of the gap come by another route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InheritedPart {
    /// The next stanzas of the stream.
    Next,
    /// The stanzas that follow a gap. They are older than the new stanzas that the session holds back.
    BehindGap,
    /// The stanzas of the gap itself. They come from the merge that `StreamEvent::DemandMerge` has asked for.
    Gap,
}

/// Whether a session has merged its queue with that of another session of the same stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum MergePhase {
    #[default]
    None,
    /// Since this time, the session has lacked stanzas that the other session has.
    Awaited(Instant),
    /// The merge took place at this time. A `DemandMerge` that this merge has already met is refused.
    Done(Instant),
}

/// What happens to a stream.
#[derive(Debug, Clone)]
pub enum StreamEvent {
    /// The session gets a resumable stream: a new one, or that of its predecessor.
    Begin(Box<StreamFacts>),
    /// The connection has ended.
    Suspend {
        /// Number of stanzas that were written to the client.
        sent: u32,
        /// The present moment.
        now: Since,
    },
    /// The client resumes the stream in the same session. The value is the number of earlier resumptions.
    Resume(Epoch),
    /// A push notification was sent to the client.
    Push(Since),
    /// A durable record says that the client must be woken if the stream is lost.
    Record,
    /// A backup node gets a new copy.
    Copy,
    /// The backup node has fallen silent, and may adopt its copy.
    Fork {
        /// The client's last count.
        acknowledged: u32,
        /// The client's count once it has received the first stanza that the copy cannot have.
        marker: u32,
        /// Whether the session is marked as disconnected.
        is_asleep: bool,
    },
    /// The session has won its contest against a session that the client has not used. That ends the fork.
    EndFork,
    /// The client has acknowledged this many stanzas, which may end a [`Fork`].
    Acknowledge(u32),
    /// The session was made from a copy, and lacks what was on its way to the lost node.
    Adopt,
    /// The adopted session has got the stanzas that it lacked, so it can be resumed, or adopted again.
    EndAdoption,
    /// The session must be merged with another session of its stream. The fields are the present moment, and
    /// how long the other session has existed. Refused if a merge has taken place within that time.
    DemandMerge(Instant, Duration),
    /// The session has taken the queue of another session of its stream, or has given its own queue to that
    /// session.
    Merge(Instant),
    /// The session stops waiting for a demanded merge, because the wait has timed out.
    ForgoMerge,
    /// The session tells its counts or its rank to another session, which may then take the stream.
    Offer,
    /// A later session with the same full JID may continue the stream.
    Contest,
    /// The node of the later session has answered the contest, or the request has failed.
    EndContest,
    /// This node drains or stops, and looks for another node to keep the stream.
    Leave,
    /// Another session takes the stream.
    HandOver(Successor),
    /// From the given moment on, the session waits for the stanzas of a predecessor.
    Inherit(Instant),
    /// See [`Inheritance::is_announced`].
    Announce,
    /// See [`InheritedPart::BehindGap`].
    SkipGap,
    /// The session has the stanzas of its predecessor, or will not get them.
    EndInheritance,
    /// The client is asked to log in at another node.
    Redirect,
    /// The server closes the session.
    Dismiss,
    /// Earlier stanzas for the client may be in another session.
    OpenGap,
    /// Ends one [`Self::OpenGap`].
    CloseGap,
    /// From the given moment on, the session waits for the messages of a round of catching up.
    AwaitRound(Instant),
    /// Ends the wait for a round. Refused if the wait began after the given moment: it is for a later round.
    EndRound(Instant),
    /// The session has ended, so no round will serve it.
    Release,
}

/// What an event has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Nothing: the event does not apply in this state.
    Refused,
    /// State that only this node has.
    Local,
    /// The stream's `StreamFacts`, which the backup node must get.
    Facts,
}

/// The state of a stream in one session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamLife {
    role: Role,
    /// `None` if the stream cannot be resumed.
    facts: Option<Box<StreamFacts>>,
    gap_count: u16,
    is_being_adopted: bool,
    is_leaving: bool,
    is_released: bool,
    merge: MergePhase,
    inheritance: Option<Inheritance>,
    /// How many times the session has begun to wait for a merge or a predecessor. It wraps around.
    wait_count: u16,
    awaited_round: Option<Instant>,
}

impl Role {
    /// Whether the session still has its stream.
    pub fn has_stream(self) -> bool {
        matches!(self, Self::Owner | Self::Offered | Self::Contested | Self::Leaving)
    }

    /// The session that has taken the stream.
    pub fn successor(self) -> Option<Successor> {
        match self {
            Self::HandedOver(successor) | Self::Succeeded(successor) => Some(successor),
            _ => None,
        }
    }
}

impl StreamLife {
    /// What the session may do with the stream.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Whether the session has ever had [`Role::Leaving`]. The handover goes on even if a contest ends that
    /// role.
    pub fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// `None` if the stream cannot be resumed.
    pub fn facts(&self) -> Option<&StreamFacts> {
        self.facts.as_deref()
    }

    /// Whether earlier stanzas for the client may be in another session.
    pub fn has_gap(&self) -> bool {
        self.gap_count > 0 || self.role.successor().is_some()
    }

    /// Since when the session lacks stanzas that only a merge can bring.
    pub fn awaited_merge(&self) -> Option<Instant> {
        match self.merge {
            MergePhase::Awaited(since) => Some(since),
            MergePhase::None | MergePhase::Done(_) => None,
        }
    }

    /// A number that changes whenever the session begins to wait for a predecessor or a merge. `None` during
    /// such a wait. Two equal numbers show that the session had its whole queue in between.
    pub fn whole_queue_mark(&self) -> Option<u16> {
        (self.inheritance.is_none() && self.awaited_merge().is_none()).then_some(self.wait_count)
    }

    /// The time of the latest [`StreamEvent::AwaitRound`], until its round has ended.
    pub fn awaited_round(&self) -> Option<Instant> {
        self.awaited_round
    }

    /// Whether a round has yet to bring this session its missed messages. An ended session gets none, but
    /// keeps its [`Self::awaited_round`], which stands for a hold of its outbox.
    pub fn expects_missed_messages(&self) -> bool {
        self.awaited_round.is_some() && !self.is_released
    }

    /// See [`Inheritance`].
    pub fn inheritance(&self) -> Option<Inheritance> {
        self.inheritance
    }

    /// See [`StreamEvent::Adopt`].
    pub fn is_being_adopted(&self) -> bool {
        self.is_being_adopted
    }

    /// The number of resumptions so far, for [`StreamEvent::Resume`]. `None` if a resumption needs a
    /// successor, because another session might have, or be about to take, a part of the stream.
    pub fn undisputed_epoch(&self) -> Option<Epoch> {
        let facts = self.facts()?;
        (self.role == Role::Owner && !self.has_gap() && facts.fork.is_none()).then_some(facts.epoch)
    }

    /// Carries out an event.
    pub fn apply(&mut self, event: StreamEvent) -> Change {
        use {Role as R, StreamEvent as E};
        let undisputed_epoch = self.undisputed_epoch();
        let change = match event {
            E::Begin(_) | E::Suspend { .. } | E::Resume(_) | E::Push(_) => Change::Facts,
            E::Record | E::Copy | E::Fork { .. } | E::EndFork => Change::Facts,
            E::Acknowledge(_) | E::Adopt | E::EndAdoption => Change::Facts,
            E::Offer | E::Contest | E::EndContest | E::Leave | E::HandOver(_) => Change::Local,
            E::DemandMerge(..) | E::Merge(_) | E::ForgoMerge => Change::Local,
            E::Inherit(_) | E::Announce | E::SkipGap | E::EndInheritance => Change::Local,
            E::AwaitRound(_) | E::EndRound(_) | E::Release => Change::Local,
            E::Redirect | E::Dismiss | E::OpenGap | E::CloseGap => Change::Local,
        };
        match (event, self.role, self.facts.as_deref_mut()) {
            (E::Begin(facts), role, None) => {
                if role == R::Owner && facts.suspension().is_some() {
                    self.role = R::Offered;
                }
                self.facts = Some(facts);
            }
            (E::Suspend { sent, now }, _, Some(facts)) if facts.suspension().is_none() => {
                let suspension = Suspension { sent, is_exact: true, lost: now, pushed: None };
                facts.attachment = Attachment::Suspended(suspension);
            }
            (E::Resume(epoch), _, Some(facts))
                if undisputed_epoch == Some(epoch) && facts.suspension().is_some() =>
            {
                *facts = facts.clone().resumed();
            }
            (E::Push(now), _, Some(facts)) => match facts.suspension_mut() {
                Some(Suspension { pushed: pushed @ None, .. }) => *pushed = Some(now),
                _ => return Change::Refused,
            },
            (E::Record, _, Some(facts)) if !facts.is_recorded => facts.is_recorded = true,
            (E::Copy, _, Some(facts)) => facts.copies = facts.copies.saturating_add(1),
            (E::Fork { acknowledged, marker, is_asleep }, _, Some(facts)) => {
                let asleep = facts.suspension().filter(|_| is_asleep);
                let common = asleep.map_or(acknowledged, |suspension| suspension.sent);
                let fork = Fork { common, marker };
                let earlier = facts.open_fork(acknowledged);
                facts.fork = Some(earlier.map_or(fork, |earlier| earlier.joined(fork)));
            }
            (E::Acknowledge(h), _, Some(facts))
                if facts.fork.is_some_and(|fork| fork.is_over(h)) =>
            {
                facts.fork = None;
            }
            (E::Adopt, _, Some(facts)) if facts.adoption().is_some() => {
                self.is_being_adopted = true
            }
            (E::EndAdoption, ..) if self.is_being_adopted => self.is_being_adopted = false,
            (E::DemandMerge(now, time), _, Some(_)) => match self.merge {
                MergePhase::Awaited(_) => return Change::Refused,
                MergePhase::Done(at) if now.duration_since(at) <= time => return Change::Refused,
                MergePhase::None | MergePhase::Done(_) => {
                    self.merge = MergePhase::Awaited(now);
                    self.wait_count = self.wait_count.wrapping_add(1);
                }
            },
            (E::EndFork, _, Some(facts)) => facts.fork = None,
            (E::Merge(now), role, facts) => {
                self.merge = MergePhase::Done(now);
                if let Some(facts) = facts.filter(|it| role.has_stream() && it.adoption().is_some())
                {
                    facts.set_merged(true);
                    return Change::Facts;
                }
            }
            (E::ForgoMerge, ..) if matches!(self.merge, MergePhase::Awaited(_)) => {
                self.merge = MergePhase::None
            }
            (E::Offer, R::Owner, Some(_)) | (E::EndContest, R::Contested, _) => {
                self.role = R::Offered
            }
            (E::Contest, R::Owner | R::Offered | R::Leaving, Some(_)) => self.role = R::Contested,
            (E::Leave, R::Owner | R::Offered | R::Contested, Some(_)) => {
                self.role = R::Leaving;
                self.is_leaving = true;
            }
            // another thread can end the session after its queue was taken
            (E::HandOver(to), R::Dismissed, Some(_)) | (E::Dismiss, R::HandedOver(to), _) => {
                self.role = R::Succeeded(to);
            }
            (E::HandOver(to), role, Some(_)) if role.successor().is_none() => {
                self.role = R::HandedOver(to);
            }
            (E::Redirect, role, _) if role.has_stream() => self.role = R::Redirected,
            (E::Dismiss, R::Owner | R::Offered | R::Contested | R::Leaving | R::Redirected, _) => {
                self.role = R::Dismissed;
            }
            (E::Inherit(since), ..) => {
                let is_demanded = matches!(self.merge, MergePhase::Awaited(_));
                let part = if is_demanded { InheritedPart::Gap } else { InheritedPart::Next };
                self.inheritance = Some(Inheritance { since, is_announced: false, part });
                self.wait_count = self.wait_count.wrapping_add(1);
            }
            (E::SkipGap, ..) => match &mut self.inheritance {
                Some(inheritance) => inheritance.part = InheritedPart::BehindGap,
                None => return Change::Refused,
            },
            (E::Announce, ..) => match &mut self.inheritance {
                Some(inheritance) => inheritance.is_announced = true,
                None => return Change::Refused,
            },
            (E::EndInheritance, ..) if self.inheritance.is_some() => self.inheritance = None,
            (E::AwaitRound(now), ..) => self.awaited_round = self.awaited_round.max(Some(now)),
            (E::EndRound(begin), ..) if self.awaited_round.is_some_and(|since| since <= begin) => {
                self.awaited_round = None;
            }
            (E::Release, ..) => self.is_released = true,
            (E::OpenGap, ..) => self.gap_count = self.gap_count.saturating_add(1),
            (E::CloseGap, ..) if self.gap_count > 0 => self.gap_count -= 1,
            _ => return Change::Refused,
        }
        change
    }
}
