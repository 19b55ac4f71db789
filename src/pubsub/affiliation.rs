//! The long-lived relations of users to a node (XEP-0060 §4.1). No I/O.

use serde::{Deserialize, Serialize};

/// What a user is to a node. Rows store the position of the variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Affiliation {
    /// Has the rights that the access model and the publish model give.
    None,
    /// May do everything.
    Owner,
    /// May read and publish.
    Publisher,
    /// May publish, but not read.
    PublishOnly,
    /// May read.
    Member,
    /// May do nothing.
    Outcast,
}

impl Affiliation {
    /// The affiliation with this name.
    pub fn read(word: &str) -> Option<Self> {
        [Self::None, Self::Owner, Self::Publisher, Self::PublishOnly, Self::Member, Self::Outcast]
            .into_iter()
            .find(|affiliation| affiliation.word() == word)
    }

    /// The name in XEP-0060.
    pub fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Owner => "owner",
            Self::Publisher => "publisher",
            Self::PublishOnly => "publish-only",
            Self::Member => "member",
            Self::Outcast => "outcast",
        }
    }

    /// Whether the user may read the node; `None` if the access model decides.
    pub fn may_read(self) -> Option<bool> {
        match self {
            Self::None => None,
            Self::Owner | Self::Publisher | Self::Member => Some(true),
            Self::PublishOnly | Self::Outcast => Some(false),
        }
    }
}
