//! Changes of a room by an operator of the server, who needs no affiliation with the room.

use std::slice;

use jabiru_session_manager::dedup::DedupId;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;

use crate::muc::affiliation::Affiliation;
use crate::muc::handler::finish_step;
use crate::muc::merge::apply_merged_changes;
use crate::muc::room_parts::{AffiliationEntry, Occupant};
use crate::muc::stanzas::{self, PresenceDetails};
use crate::muc::state::RoomState;
use crate::muc::step::{RoomChange, RoomOutput, RoomRecipients, RoomStep};

/// Changes the affiliation of an account, and informs the occupants.
///
/// # Errors
/// `conflict` if the room would lose its last owner, `resource-constraint` if the room would exceed
/// its size limits. After an error, the room is unchanged.
pub fn set_affiliation(
    state: &mut RoomState,
    account: &BareJid,
    affiliation: Affiliation,
    dedup_id: DedupId,
) -> Result<RoomStep, StanzaError> {
    let is_owner = |entry: &AffiliationEntry| entry.affiliation == Affiliation::Owner;
    let entries = &state.stored.affiliations;
    let has_other_owner = entries.iter().any(|(jid, entry)| jid != account && is_owner(entry));
    let before = entries.get(account);
    if affiliation != Affiliation::Owner && before.is_some_and(is_owner) && !has_other_owner {
        let text = "this is the only owner of the room: make another account its owner first";
        return Err(StanzaError::from(StanzaCondition::Conflict).with_text(text));
    }
    let nick =
        before.filter(|_| affiliation >= Affiliation::Member).map(|entry| entry.nick.clone());
    let entry =
        AffiliationEntry { affiliation, nick: nick.unwrap_or_default(), reason: Box::default() };
    let entry = (affiliation != Affiliation::None).then_some(entry);
    let change = RoomChange::Affiliation(account.clone(), entry);
    state.check_size_limits(slice::from_ref(&change))?;
    let was_persistent = state.stored.settings.is_persistent;
    let sees_addresses = |state: &RoomState| {
        let seeing = state.occupants().filter(|occupant| state.may_see_addresses(occupant));
        seeing.map(|occupant| occupant.id.clone()).collect::<Vec<_>>()
    };
    let seeing_before = sees_addresses(state);
    let mut step = RoomStep { dedup_id, ..RoomStep::default() };
    apply_merged_changes(state, vec![change], &mut step);
    let is_new_moderator = |occupant: &&Occupant| {
        state.may_see_addresses(occupant) && !seeing_before.contains(&occupant.id)
    };
    for moderator in state.occupants().filter(is_new_moderator) {
        for other in state.occupants().filter(|other| other.address != moderator.address) {
            let details = PresenceDetails::default();
            let presence = stanzas::presence(state, other, &details, (true, false)).write();
            let recipients = RoomRecipients::Addresses(moderator.jids());
            step.outputs.push(RoomOutput::Stanza(recipients, presence));
        }
    }
    Ok(finish_step(state, step, was_persistent))
}
