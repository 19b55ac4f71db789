//! Keeps the copy of an ended session on its backup node until the messages that the client has not
//! acknowledged are safe elsewhere. If this node dies meanwhile, the backup node routes those messages.
//!
//! The copy is deleted when its last holder is dropped. The first holder is the session, which exists until
//! its stanzas are routed again. After that, the delivery tokens of its messages are the holders.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use dashmap::DashMap;
use jabiru_cluster::replicated::mirror::CopyChange;
use jabiru_xmpp::kind::StanzaClass;

use crate::copy::mirror::BackupLink;
use crate::delivery_token::Transit;
use crate::session_ref::SessionNumber;
use crate::written_stanza::written_attribute;

/// This node's ended sessions whose copies are still kept on their backup nodes, by account.
#[derive(Debug, Default)]
pub struct EndedCopies(DashMap<Box<[u8]>, Vec<Weak<EndedCopy>>>);

/// A guard that deletes the copy of one ended session from the backup node when it is dropped.
#[derive(Debug)]
pub(crate) struct EndedCopy {
    all: Arc<EndedCopies>,
    account: Box<[u8]>,
    link: Arc<BackupLink>,
    number: SessionNumber,
}

impl EndedCopies {
    pub(crate) fn add(
        self: &Arc<Self>,
        account: &str,
        link: Arc<BackupLink>,
        number: SessionNumber,
    ) -> Arc<EndedCopy> {
        let account: Box<[u8]> = account.as_bytes().into();
        let copy = Arc::new(EndedCopy { all: Arc::clone(self), account, link, number });
        self.0.entry(copy.account.clone()).or_default().push(Arc::downgrade(&copy));
        copy
    }

    /// Finds the ended sessions of the account to which `stanza` is addressed, and returns a guard that keeps
    /// their copies from being deleted. `None` if the account has no such copies, or if `stanza` is no
    /// message.
    pub fn hold_for(&self, stanza: &[u8]) -> Option<Transit> {
        if !StanzaClass::of(stanza).is_message() {
            return None;
        }
        let account = written_attribute(stanza, b" to='").split(|byte| *byte == b'/').next()?;
        let copies: Vec<_> = self.0.get(account)?.iter().filter_map(Weak::upgrade).collect();
        Some(Transit::of(copies))
    }
}

impl Drop for EndedCopy {
    fn drop(&mut self) {
        self.link.push(self.number, CopyChange::End, Bytes::new());
        self.all.0.remove_if_mut(&self.account, |_, copies| {
            copies.retain(|copy| copy.strong_count() > 0);
            copies.is_empty()
        });
    }
}
