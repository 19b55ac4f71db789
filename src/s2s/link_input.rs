//! Routes the stanzas that other servers send to this server on bidirectional links (XEP-0288). A
//! link here is a connection that this server has opened to another server. The stanzas are routed
//! in the same way as those on incoming streams.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_net::throttled_domains::THROTTLE_CHECK_INTERVAL;
use jabiru_router::Router;
use jabiru_router::cluster_backpressure::ClusterBackpressure;
use jabiru_router::external_stanzas::route_from_server;
use jabiru_session_manager::submission::Submission;
use jabiru_util::log::Instrument;
use jabiru_util::metrics;
use jabiru_util::supervision::{catch_panic, spawn};
use jabiru_util::{debug, debug_span};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::manager::federation_rules::FederationRules;
use crate::manager::received_stanza::{ReceivedS2sStanza, ReceivedS2sStanzas};

/// Longest pause that the routing task of a link makes after a stanza, to let other nodes catch up.
/// This is an unmeasured default, far longer than a healthy node needs.
///
/// If the pause were longer, the channel from the link to the routing task could fill up. The link
/// would then be blocked, and could not send its outgoing stanzas either.
const WAIT_TIME_MAX: Duration = Duration::from_millis(100);

/// Routes the stanzas from all links, until the process ends.
pub async fn route_links(router: Arc<Router>, mut channels: mpsc::Receiver<ReceivedS2sStanzas>) {
    while let Some(channel) = channels.recv().await {
        let task = route_link(Arc::clone(&router), channel);
        spawn(task.instrument(debug_span!("s2s_heard")));
    }
}

/// Routes a stanza from another server, unless the recipient's domain refuses that server. No stream
/// is accepted for such a pair, so this only happens while a reload closes one.
pub(crate) fn route_received(router: &Router, stanza: Stanza, receipt: Option<Arc<Submission>>) {
    let rules = router.modules.per_domain::<FederationRules>();
    let [ours, theirs] = [&stanza.to, &stanza.from].map(|jid| jid.as_ref().map_or("", Jid::domain));
    if rules.has_overrides() && !rules.get(ours).allows(theirs) {
        if let Some(receipt) = receipt {
            receipt.note_safe();
        }
        return debug!(
            ours,
            theirs, "stanza dropped: the domain does not federate with its sender"
        );
    }
    route_from_server(router, stanza, receipt);
}

/// Routes the stanzas that arrive on one link, until the link ends.
async fn route_link(router: Arc<Router>, mut channel: ReceivedS2sStanzas) {
    let stanzas = ::metrics::counter!(metrics::S2S_STANZAS_IN);
    let mut backpressure = ClusterBackpressure::default();
    while let Some(received) = channel.recv().await {
        router.modules.cluster.standstill.settled().await;
        if let ReceivedS2sStanza::Stanza(stanza, _) = &*received {
            backpressure.count(stanza.payload.len(), &router.congestion().cluster);
        }
        // a panic in one stanza must not stop the following ones
        catch_panic(|| match *received {
            ReceivedS2sStanza::Stanza(stanza, receipt) => {
                stanzas.increment(1);
                route_received(&router, stanza, receipt);
            }
            ReceivedS2sStanza::ErrorReply(stanza) => router.route(stanza),
        });
        let paused_at = Instant::now();
        while backpressure.must_pause() && paused_at.elapsed() < WAIT_TIME_MAX {
            sleep(THROTTLE_CHECK_INTERVAL).await;
        }
    }
    debug!("a link to another server has ended");
}
