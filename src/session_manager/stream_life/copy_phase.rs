//! Tracks the progress of copying a session to its backup node.

/// The state of a session's copy, as the session's own node knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyPhase {
    /// No other node can keep a copy.
    Missing,
    /// The session's state is being sent to a backup node.
    Begun,
    /// All that the backup node needs to adopt the session was sent, but is not confirmed yet.
    Complete,
    /// The backup node has confirmed that it has all that it needs to adopt the session.
    Confirmed,
    /// The session needs no copy any more.
    Ended,
}

impl CopyPhase {
    /// Goes to the phase `next`. Returns `false`, and does nothing, if `next` cannot follow this phase.
    pub fn advance(&mut self, next: Self) -> bool {
        let follows = match next {
            Self::Missing | Self::Begun | Self::Ended => *self != Self::Ended,
            Self::Complete => *self == Self::Begun,
            Self::Confirmed => *self == Self::Complete,
        };
        if follows {
            *self = next;
        }
        follows
    }

    /// Whether the whole session was sent to the backup node, so that it could adopt the copy.
    pub fn is_complete(self) -> bool {
        matches!(self, Self::Complete | Self::Confirmed)
    }

    /// Whether a copy was begun, and the backup node has not confirmed it yet.
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Begun | Self::Complete)
    }
}
