//! The outcome of a message that an application, an operator or another server has submitted. The submitter
//! waits for this outcome, and the message's delivery token reports it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;
use tokio::sync::SetOnce;

/// The outcome, so far, of a message that an application, an operator or another server has submitted.
#[derive(Debug, Default)]
pub struct Submission {
    safe: SetOnce<()>,
    waits_only_for_stores: bool,
    is_withdrawn: AtomicBool,
    refusal: Mutex<Option<StanzaError>>,
    /// The ids that this node has given the message in archives, each with the archive's account.
    archive_ids: Mutex<Vec<(BareJid, String)>>,
}

impl Submission {
    /// A submission that waits for archives, the offline store and webhooks, but not for the
    /// recipient's client.
    pub fn until_stored() -> Arc<Self> {
        Arc::new(Self { waits_only_for_stores: true, ..Self::default() })
    }

    /// Whether the submitter waits only for stores and webhooks, and not for the recipient's client.
    pub fn waits_only_for_stores(&self) -> bool {
        self.waits_only_for_stores
    }

    /// Waits until the message is safe or refused.
    pub async fn wait_until_safe(&self) {
        self.safe.wait().await;
    }

    /// Ends the submitter's wait. Call this when the message is refused, or need not be sent again.
    pub fn note_safe(&self) {
        let _ = self.safe.set(());
    }

    /// Whether the outcome is known. Despite the name, this is also true for a refused message.
    pub fn is_safe(&self) -> bool {
        self.safe.initialized()
    }

    /// Cancels the routing of the message if that has not begun. Called when the sending server resumes its
    /// stream, because that server will then send the message again.
    pub fn withdraw(&self) {
        self.is_withdrawn.store(true, Ordering::SeqCst);
    }

    /// Whether [`Self::withdraw`] was called.
    pub fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::SeqCst)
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
