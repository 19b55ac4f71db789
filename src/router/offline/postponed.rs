//! Offline messages that the store has failed to write. A sender that is still connected gets an error. A
//! sender that has left would never see the error, so its message stays in memory until the store works.

use std::collections::HashMap;
use std::time::Duration;

use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::stanza::Stanza;

use crate::route_context::RouteContext;

/// The pause before a failed write is tried again. The error for the sender also waits this long, because
/// this node may not know yet that the sender has left.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How many bytes of messages may wait for one account, and on the node. Further ones are returned
/// to their senders. Unmeasured defaults.
const ACCOUNT_BYTES_MAX: usize = 2 << 20;
const NODE_BYTES_MAX: usize = 32 << 20;

/// Estimated memory of a message besides its content.
const OVERHEAD_BYTES: usize = 1 << 10;

/// Messages of one account that wait to be stored, with their route contexts.
pub(super) type UnstoredMessages = Vec<(Stanza, RouteContext)>;

/// The messages whose write to the mailbox has failed and will be tried again, by account.
#[derive(Debug, Default)]
pub(super) struct PostponedMessages {
    accounts: HashMap<BareJid, UnstoredMessages>,
    bytes: usize,
}

/// An upper bound for the size of a message, in memory and as a row.
pub(super) fn bytes_of(stanza: &Stanza) -> usize {
    OVERHEAD_BYTES + stanza.write().len()
}

impl PostponedMessages {
    /// Keeps `messages` for another attempt to store them. Returns the messages that exceed the size limits.
    pub(super) fn keep(
        &mut self,
        account: &BareJid,
        mut messages: UnstoredMessages,
    ) -> UnstoredMessages {
        let bytes_max = NODE_BYTES_MAX.min(self.bytes + ACCOUNT_BYTES_MAX);
        let is_surplus = |(stanza, _): &mut (Stanza, RouteContext)| {
            let bytes = self.bytes + bytes_of(stanza);
            if bytes <= bytes_max {
                self.bytes = bytes;
            }
            bytes > bytes_max
        };
        let surplus = messages.extract_if(.., is_surplus).collect();
        self.accounts.entry(account.clone()).or_default().extend(messages);
        surplus
    }

    /// Removes the messages of an account.
    pub(super) fn take(&mut self, account: &BareJid) -> UnstoredMessages {
        let Some(messages) = self.accounts.remove(account) else { return Vec::new() };
        self.bytes -= messages.iter().map(|(stanza, _)| bytes_of(stanza)).sum::<usize>();
        messages
    }

    /// Whether another attempt to store messages for `account` is pending.
    pub(super) fn has(&self, account: &BareJid) -> bool {
        self.accounts.contains_key(account)
    }

    pub(super) fn count(&self) -> usize {
        self.accounts.len()
    }
}
