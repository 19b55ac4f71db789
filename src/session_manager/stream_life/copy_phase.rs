//! How far the copy of a session on its backup node has come.

/// The state of a session's copy, as its own node knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyPhase {
    /// No other node can keep a copy.
    Missing,
    /// The session's state is being sent to a backup node.
    Begun,
    /// All steps that the backup node needs to adopt the session were sent.
    Complete,
    /// The backup node has confirmed that it has all steps that it needs to adopt the session.
    Confirmed,
    /// The session needs no copy any more.
    Ended,
}

impl CopyPhase {
    /// Goes to the phase `next`. Returns `false`, and does nothing, if `next` cannot follow the present
    /// phase.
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

    /// Whether a step that is sent now reaches a copy that can be adopted.
    pub fn is_complete(self) -> bool {
        matches!(self, Self::Complete | Self::Confirmed)
    }

    /// Whether a copy is on its way.
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Begun | Self::Complete)
    }
}
