//! The stored vCards of rooms. `rooms::iq::vcard` decides who may change them.

use bytes::Bytes;
use jabiru_accounts::vcards::VCARDS;
use jabiru_router::archive::rooms::Founder;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_util::warn;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;

use crate::handler::RoomInput;
use crate::iq::vcard::announce_vcard;
use crate::merge::namesakes::{VCARD_MARK, own_vcard};
use crate::rows::granted::Granted;
use crate::rows::tables::{DETAILS, Detail};
use crate::service::MucService;
use crate::state::step::RoomStep;

impl MucService {
    pub(super) async fn read_vcard(
        &self,
        name: &BareJid,
        founder: Founder,
    ) -> Result<Option<Bytes>, StoreError> {
        let rows = self.modules.durable.load(name.as_str()).await;
        let vcard = rows.and_then(|rows| own_vcard(&rows, founder));
        vcard.inspect_err(|error| warn!(%error, room = %name, "cannot read the vCard of a room"))
    }

    /// Stores the vCard that a room's owner has sent in `request`, or removes the old one if
    /// `vcard` is empty. Returns the stanzas to send: the reply to the owner, and the notifications
    /// for the occupants.
    ///
    /// # Errors
    /// Returns the error for the owner if the vCard could not be stored.
    pub(super) async fn change_vcard(
        &self,
        name: &BareJid,
        request: &RoomInput,
        vcard: &Bytes,
    ) -> Result<RoomStep, StanzaError> {
        self.wait_for_store(name, self.store_vcard(name, vcard)).await?;
        let step = self.update_room(name, |state| announce_vcard(state, request, vcard));
        step.ok_or_else(|| StanzaCondition::ItemNotFound.into())
    }

    async fn store_vcard(&self, name: &BareJid, vcard: &Bytes) -> Result<(), ChangeError> {
        let room = name.as_str();
        let changes = if vcard.is_empty() {
            // `VCARD_MARK` says which room owns the vCard. If it stayed, a vCard that a namesake stores would
            // count as this room's.
            vec![VCARDS.remove(room, &()), DETAILS.remove(room, VCARD_MARK)]
        } else {
            let mark = Granted(Detail(String::new()), self.founder_of(name).await?);
            vec![VCARDS.put(room, &(), vcard), DETAILS.put(room, VCARD_MARK, &mark)]
        };
        let result = self.modules.durable.change(self.with_notes(name, changes).await?).await;
        result
            .map(drop)
            .inspect_err(|error| warn!(%error, room = %name, "cannot store the vCard of a room"))
    }

    /// Deletes a room's vCard, unless it belongs to a namesake with another founder. Called when a room is
    /// removed, and before one is created, because an earlier room of that name may have left data behind.
    pub(super) async fn clear_vcard(
        &self,
        name: &BareJid,
        founder: Founder,
    ) -> Result<(), ChangeError> {
        if !matches!(self.read_vcard(name, founder).await, Ok(None)) {
            self.store_vcard(name, &Bytes::new()).await?;
        }
        Ok(())
    }
}
