//! Flow control for clients. The server stops reading from a client while the account exceeds its rate limit,
//! or while too many of the client's stanzas wait here or at other nodes. It reads slowly while the
//! recipients' queues are full, or the cluster lags. Unread data waits in the kernel, and writing goes on.

use std::sync::Arc;
use std::time::Instant;

use jabiru_accounts::guests::is_guest;
use jabiru_features::guests::Guests;
use jabiru_net::read_pause::ReadPause;
use jabiru_net::throttled_domains::THROTTLE_CHECK_INTERVAL;
use jabiru_net::traffic_meters::SharedTrafficMeter;
use jabiru_router::cluster_backpressure::ClusterBackpressure;
use jabiru_xmpp::jid::BareJid;
use tokio::time::sleep_until;

use crate::listener::C2sListener;
use crate::stream::C2sStream;
use crate::stream::stream_management::ACK_DELAY_MAX;

/// Counts what the server reads from one client, to decide when it must pause reading.
#[derive(Debug, Default)]
pub struct ClientFlowControl {
    /// Measures the account's traffic against its rate limit. `None` if the account has no rate limit.
    meter: Option<Arc<SharedTrafficMeter>>,
    backpressure: ClusterBackpressure,
}

impl C2sListener {
    /// Creates the flow control for a client of this account.
    pub(crate) fn flow_control(&self, account: &BareJid) -> ClientFlowControl {
        let config = &self.config.per_account;
        let is_exempt = config.exempt.contains(account);
        let rate = match is_guest(account.as_str()) {
            true => Guests::of(&self.router.modules).rate(),
            false => config.rate(),
        };
        let meter = if is_exempt { None } else { self.rates.meter(account.as_str(), rate) };
        ClientFlowControl { meter, backpressure: ClusterBackpressure::default() }
    }
}

impl C2sStream<'_> {
    /// Records how much was read from the client. The amount counts towards two limits: the
    /// account's rate limit, and the limit on data that other nodes have not processed yet.
    pub(crate) fn count_read(&mut self, bytes: usize, stanzas: u32) {
        if bytes == 0 {
            return;
        }
        if let Some(meter) = &self.flow_control.meter {
            meter.count(bytes, stanzas);
        }
        self.flow_control.backpressure.count(bytes, &self.listener.cluster);
        self.listener.cluster_lag.count(stanzas, &self.listener.cluster);
        self.flow_control.backpressure.count_elements(stanzas, self.listener.cluster_lag.get());
    }

    /// Returns a timer if the server must pause reading from the client, or `None` if it may read.
    /// When the timer fires, the caller must call this function again.
    pub(crate) fn read_pause(&self) -> ReadPause {
        let is_congested = || self.listener.sessions.congestion.must_wait(self.session.number);
        let backpressure = &self.flow_control.backpressure;
        let must_pause = backpressure.must_pause()
            || backpressure.has_used_share(self.listener.cluster_lag.get())
            || is_congested();
        let next_check = must_pause.then(|| Instant::now() + THROTTLE_CHECK_INTERVAL);
        // the stream is woken when this queue moves, so it need not look often
        let is_full = self.undecided.as_ref().is_some_and(|input| input.is_full());
        let next_check = next_check.max(is_full.then(|| Instant::now() + ACK_DELAY_MAX));
        let next_allowed =
            self.flow_control.meter.as_ref().and_then(|meter| meter.next_allowed_at());
        let until = next_check.max(next_allowed);
        until.map(|until| Box::pin(sleep_until(until.into())))
    }
}
