//! Follows the notifications that call a client back after the end of its stream.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use jabiru_router::extension::{EndedAccounts, StreamEnd};
use jabiru_xmpp::jid::{BareJid, FullJid};
use parking_lot::Mutex;

/// Within this time, a second report that a client's stream is lost is about the same stream.
const SAME_LOSS_TIME: Duration = Duration::from_secs(60);

/// Maximum number of clients whose notification this node follows. Beyond it they are forgotten:
/// their records stay, so each may get one notification more. This is an unmeasured default.
const WAKING_MAX: usize = 250_000;

/// The clients that are being woken, and since when, until a push service has accepted that.
#[derive(Debug, Default)]
pub(super) struct WakingClients(Mutex<HashMap<FullJid, Instant>>);

impl WakingClients {
    /// Returns `false` if the client is being woken for the same end of a stream.
    pub(super) fn insert(&self, client: &FullJid, end: StreamEnd) -> bool {
        let mut all = self.0.lock();
        if all.len() >= WAKING_MAX {
            all.clear();
        }
        let before = all.insert(client.clone(), Instant::now());
        end != StreamEnd::Lost || before.is_none_or(|since| since.elapsed() > SAME_LOSS_TIME)
    }

    pub(super) fn forget(&self, ended: &EndedAccounts) {
        self.0.lock().retain(|client, _| !ended.contains(&client.bare()));
    }

    pub(super) fn remove(&self, account: &BareJid, resource: &str) -> Option<FullJid> {
        let client = account.with_resource(resource).ok()?;
        self.0.lock().remove(&client).map(|_| client)
    }
}
