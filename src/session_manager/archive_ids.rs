//! A webhook event reports a message together with its archive ids. These types let it wait for the ids.

use jabiru_xmpp::jid::BareJid;
use tokio::sync::watch;

/// Travels with a message to one archive, and reports the message's id there. Dropping it without a report
/// means that the message is not archived.
#[derive(Debug)]
pub struct ArchiveIdSender(watch::Sender<Option<String>>);

/// A handle with which a webhook event waits for a message's id in one archive.
#[derive(Debug, Clone)]
pub struct AwaitedArchiveId(watch::Receiver<Option<String>>);

/// The awaited ids of one message: one for each archive that it goes to, with that archive's owner.
#[derive(Debug, Default)]
pub struct AwaitedArchiveIds(Vec<(BareJid, AwaitedArchiveId)>);

impl ArchiveIdSender {
    /// Whether a webhook event waits for the message's archive id.
    pub fn is_awaited(&self) -> bool {
        !self.0.is_closed()
    }

    /// Reports that the message is stored under `id`.
    pub fn send(self, id: String) {
        self.0.send_replace(Some(id));
    }
}

impl AwaitedArchiveId {
    /// Waits until the message is stored. `None` if it is not archived.
    pub async fn get(mut self) -> Option<String> {
        self.0.wait_for(Option::is_some).await.ok()?.clone()
    }
}

impl AwaitedArchiveIds {
    /// Adds the archive of `account`.
    pub fn expect(&mut self, account: BareJid) -> ArchiveIdSender {
        let (sender, receiver) = watch::channel(None);
        self.0.push((account, AwaitedArchiveId(receiver)));
        ArchiveIdSender(sender)
    }

    /// Returns the handle for the message's id in the archive of `account`, if the message goes there.
    pub fn of(&self, account: &str) -> Option<AwaitedArchiveId> {
        self.0.iter().find(|(owner, _)| owner.as_str() == account).map(|(_, id)| id.clone())
    }
}
