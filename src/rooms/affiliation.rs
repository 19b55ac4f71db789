//! Affiliations, which are permanent, and roles, which end when an occupant leaves (XEP-0045 §5).

use serde::{Deserialize, Serialize};

pub use crate::actions::RoomAffiliation as Affiliation;

/// The present rights of an occupant, ordered from the fewest rights to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// Not in the room.
    None,
    /// May read.
    Visitor,
    /// May read and write.
    Participant,
    /// May read and write, kick occupants, and grant or revoke their voice.
    Moderator,
}

impl Role {
    /// The name of the role in XEP-0045, such as `visitor`.
    pub fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Visitor => "visitor",
            Self::Participant => "participant",
            Self::Moderator => "moderator",
        }
    }

    /// The role with this name in XEP-0045. Returns `Option::None` if the name is unknown.
    pub fn read(word: &str) -> Option<Self> {
        let all = [Self::None, Self::Visitor, Self::Participant, Self::Moderator];
        all.into_iter().find(|role| role.word() == word)
    }

    /// The role of an occupant on entering (§5.1.2).
    pub fn initial(affiliation: Affiliation, is_moderated: bool) -> Self {
        match affiliation {
            Affiliation::Outcast => Self::None,
            Affiliation::None if is_moderated => Self::Visitor,
            Affiliation::None | Affiliation::Member => Self::Participant,
            Affiliation::Admin | Affiliation::Owner => Self::Moderator,
        }
    }

    /// Returns an occupant's new role after a change of its affiliation. `self` is the current
    /// role, `from` the old affiliation and `to` the new one.
    ///
    /// If the affiliation was lowered, the result is the initial role of the new affiliation.
    /// Otherwise it is the higher of that role and the current role. For example, a moderator
    /// without an affiliation remains a moderator after becoming a member.
    pub fn after_affiliation_change(
        self,
        from: Affiliation,
        to: Affiliation,
        is_moderated: bool,
    ) -> Self {
        let initial = Self::initial(to, is_moderated);
        if to >= from { initial.max(self) } else { initial }
    }
}

/// Whether a moderator may kick an occupant, or revoke the occupant's voice or moderator role
/// (§8.2, §8.4, §9.7). `actor` is the moderator's affiliation, and `other` is the occupant's.
///
/// If the occupant is an admin or owner, the moderator must be an owner. Otherwise the moderator's
/// affiliation must be at least as high as the occupant's.
pub fn may_demote(actor: Affiliation, other: Affiliation) -> bool {
    match other {
        Affiliation::Admin | Affiliation::Owner => actor == Affiliation::Owner,
        _ => actor >= other,
    }
}

/// Whether an account may change another account's affiliation (§5.2.2). `actor` is the affiliation
/// of the account that makes the change. `from` and `to` are the other account's old and new
/// affiliation.
pub fn may_affiliate(actor: Affiliation, from: Affiliation, to: Affiliation) -> bool {
    match actor {
        Affiliation::Owner => true,
        Affiliation::Admin => from < Affiliation::Admin && to < Affiliation::Admin,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_role_follows_the_affiliation() {
        for (affiliation, moderated, open) in [
            ("outcast", "none", "none"),
            ("none", "visitor", "participant"),
            ("member", "participant", "participant"),
            ("admin", "moderator", "moderator"),
            ("owner", "moderator", "moderator"),
        ] {
            let affiliation = Affiliation::read(affiliation).expect("a word");
            assert_eq!(Role::initial(affiliation, true).word(), moderated, "{affiliation:?}");
            assert_eq!(Role::initial(affiliation, false).word(), open, "{affiliation:?}");
        }
    }

    #[test]
    fn only_a_lower_affiliation_takes_rights_away() {
        use Affiliation::{Admin, Member, None};
        for (role, from, to, expected) in [
            (Role::Moderator, None, Member, Role::Moderator),
            (Role::Visitor, None, Member, Role::Participant),
            (Role::Participant, Member, Admin, Role::Moderator),
            (Role::Moderator, Admin, Member, Role::Participant),
            (Role::Participant, Member, None, Role::Visitor),
        ] {
            let new = role.after_affiliation_change(from, to, true);
            assert_eq!(new, expected, "{role:?}: {from:?} to {to:?}");
        }
    }

    #[test]
    fn demotion_needs_a_sufficient_affiliation() {
        let words = ["none", "member", "admin", "owner"];
        let read = |word: &str| Affiliation::read(word).expect("a word");
        let table = ["y...", "yy..", "yy..", "yyyy"];
        for (actor, row) in words.into_iter().zip(table) {
            for (other, expected) in words.into_iter().zip(row.chars()) {
                let may = may_demote(read(actor), read(other));
                assert_eq!(may, expected == 'y', "{actor} {other}");
            }
        }
    }

    #[test]
    fn admins_change_only_lower_affiliations() {
        use Affiliation::{Admin, Member, None, Outcast, Owner};
        for (actor, from, to, may) in [
            (Owner, Owner, Outcast, true),
            (Admin, None, Outcast, true),
            (Admin, Outcast, Member, true),
            (Admin, Member, Admin, false),
            (Admin, Admin, None, false),
            (Admin, Owner, Outcast, false),
            (Member, None, Member, false),
        ] {
            assert_eq!(may_affiliate(actor, from, to), may, "{actor:?} {from:?} {to:?}");
        }
    }
}
