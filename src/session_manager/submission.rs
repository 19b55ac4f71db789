//! A message that an application has submitted, and whose fate it awaits. The delivery token of the
//! message leads here, so the node that routes it can tell what has happened.

use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;
use tokio::sync::SetOnce;

/// What this node knows of a submitted message.
#[derive(Debug, Default)]
pub struct Submission {
    safe: SetOnce<()>,
    refusal: Mutex<Option<StanzaError>>,
    /// The accounts that have archived the message on this node, each with the id.
    archive_ids: Mutex<Vec<(BareJid, String)>>,
}

impl Submission {
    /// Notes that a client would get the acknowledgement of the message now.
    pub(super) fn note_safe(&self) {
        let _ = self.safe.set(());
    }

    pub(super) fn is_safe(&self) -> bool {
        self.safe.initialized()
    }

    /// Notes that the message is returned to its sender with this error.
    pub fn note_refusal(&self, error: StanzaError) {
        *self.refusal.lock() = Some(error);
    }

    /// The error with which the message was returned.
    pub fn refusal(&self) -> Option<StanzaError> {
        *self.refusal.lock()
    }

    /// Notes the id that the message has in the archive of `account`.
    pub fn note_archived(&self, account: &BareJid, id: String) {
        self.archive_ids.lock().push((account.clone(), id));
    }

    /// Waits until the message is safe. Returns its id in the archive of `account`, if this node
    /// has given it one.
    ///
    /// # Errors
    /// The error with which the message was returned.
    pub async fn outcome(&self, account: &BareJid) -> Result<Option<String>, StanzaError> {
        self.safe.wait().await;
        if let Some(error) = self.refusal() {
            return Err(error);
        }
        let ids = self.archive_ids.lock();
        Ok(ids.iter().find(|(owner, _)| owner == account).map(|(_, id)| id.clone()))
    }
}
