//! Removes erased texts from the message previews that push notifications carry.

use std::sync::Arc;
use std::time::SystemTime;

use jabiru_util::unix_time::micros;
use jabiru_xmpp::jid::BareJid;

use super::{ErasureSet, Erasures, TextCopy};
use crate::preview::Preview;

impl ErasureSet {
    /// Clears the text of `preview` if this set erases its message. Use this only for a preview that existed
    /// before the erasures arrived.
    pub fn erase_preview(&self, account: &BareJid, preview: &mut Arc<Preview>) {
        self.erase_kept_since(account, preview, 0);
    }

    fn erase_kept_since(&self, account: &BareJid, preview: &mut Arc<Preview>, micros: u64) {
        let Some(from) = preview.from.as_ref().filter(|_| preview.text.is_some()) else { return };
        let (owner, party) = match preview.is_groupchat {
            true => (from.bare_str(), None),
            false => (account.as_str(), Some(from.bare_str())),
        };
        let copy = || TextCopy::of_text(owner, party, preview.archive_id.as_deref());
        if (self.has_owner(owner) || self.has_owner(account.as_str()))
            && self.covers(&copy().kept_for(account.as_str()).kept_since(micros))
        {
            Arc::make_mut(preview).text = None;
        }
    }
}

impl Erasures {
    /// Applies the recent erasures to previews for `account` that have just arrived. Their messages may have
    /// been erased while the previews were on their way.
    pub fn check_previews<'a>(
        &self,
        account: &BareJid,
        previews: impl IntoIterator<Item = &'a mut Arc<Preview>>,
    ) {
        let Some(recent) = self.recent() else { return };
        let now = micros(SystemTime::now());
        previews.into_iter().for_each(|preview| recent.erase_kept_since(account, preview, now));
    }
}
