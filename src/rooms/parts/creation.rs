//! Distinguishes two rooms that one user has created under the same name. Both have the same [`Founder`].

use jabiru_router::archive::rooms::Founder;

/// Tells apart rooms of one name and founder: a random number if nodes were absent when the room was created,
/// and otherwise 0. Of two rooms created without knowledge of each other, at least one has a random number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Creation(pub(crate) u32);

impl Creation {
    /// A value that matches none, not even itself. Used for a row whose fields might come from two separately
    /// created rooms, and for a room that has taken over the password of a namesake.
    pub(crate) const MIXED: Self = Self(u32::MAX);

    /// Whether both values certainly belong to the same room. Unrelated rooms can both be [`Self::MIXED`].
    pub(crate) fn is_same_as(self, other: Self) -> bool {
        self == other && self != Self::MIXED
    }

    pub(crate) fn random() -> Self {
        Self((rand::random::<u32>() >> 1).max(1))
    }

    /// Appends `self` and the founder to a postcard-encoded value. Appends nothing without a founder.
    pub(crate) fn append_to(self, value: Vec<u8>, founder: Founder) -> Vec<u8> {
        if founder == Founder::ANY {
            return value;
        }
        founder.append_to(Founder(self.0).append_to(value))
    }

    /// The reverse of [`Self::append_to`].
    pub(crate) fn split_off(stored: &[u8]) -> (&[u8], Self, Founder) {
        let (rest, founder) = Founder::split_off(stored);
        let (value, Founder(number)) = Founder::split_off(rest);
        (value, Self(number), founder)
    }
}
