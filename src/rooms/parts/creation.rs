//! If one user creates a room twice under one name, both rooms have the same [`Founder`]. A `Creation` tells
//! them apart.

use jabiru_router::archive::rooms::Founder;

/// A number that a room gets when it is created: usually 0, but random if nodes are absent at that time. So
/// if both sides of a split create the room, at least one of the two numbers is random, and they differ.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Creation(pub(crate) u32);

impl Creation {
    /// Marks a mix of two rooms: a row whose fields might come from both, or a room that has taken over the
    /// password of a namesake. `is_same_as` is always `false` for this value.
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
