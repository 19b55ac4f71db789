//! The task that opens, serves and ends a link. A link is a connection that carries stanzas from
//! one local domain to one remote domain. This module also opens the short-lived streams that only
//! verify a dialback key.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use jabiru_cluster::ephemeral_rows::S2sLinkState;
use jabiru_net::ack::AckSupport;
use jabiru_net::ack_tracker::OutboxToken;
use jabiru_net::outbox::{Outbox, OutboxItem};
use jabiru_util::log::Instrument;
use jabiru_util::metrics;
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, debug_span, info};
use jabiru_xmpp::domain_pair::DomainPair;
use tokio::sync::mpsc;
use tokio::time::{Duration, sleep, timeout};

use crate::manager::connector::{NegotiatedS2sStream, NegotiationOutcome, S2sConnector};
use crate::manager::link::{S2sLink, S2sLinkProperties};
use crate::manager::link_error::S2sLinkError;
use crate::manager::link_writer::{S2sLinkEnd, S2sLinkTimeouts, S2sLinkWriter, STREAM_END};
use crate::manager::links::S2sLinks;
use crate::manager::received_stanza::{ReceivedS2sStanza, STANZAS_MAX};
use crate::manager::transit::TransitToken;
use crate::negotiation::incoming::DialbackRequest;
use crate::negotiation::outgoing::S2sPurpose;
use crate::negotiation::{DialbackResult, S2sEnvironment, S2sPolicy, S2sProof};

/// How long a link must last to count as healthy. If a link breaks earlier and still has stanzas to
/// send, this node pauses before reopening the link. This is an unmeasured default.
const LINK_LIFETIME_MIN: Duration = Duration::from_secs(10);

/// How long it may take to close a stream that was opened only to verify a dialback key. This is an
/// unmeasured default.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

/// How long the authoritative server of a domain may take to verify a dialback key. This is an
/// unmeasured default, shorter than the originating server usually waits for this server's answer.
const DIALBACK_TIME_MAX: Duration = Duration::from_secs(20);

impl<T: OutboxToken + Unpin + Send + Sync + 'static> S2sLinks<T> {
    /// Opens a link and serves it until it ends.
    pub(super) async fn run_link(
        self: Arc<Self>,
        link: Arc<S2sLink<TransitToken<T>>>,
        policy: S2sPolicy,
    ) {
        let span = debug_span!("s2s", ours = %link.pair.ours, theirs = %link.pair.theirs);
        async {
            let started_at = Instant::now();
            self.active_count.fetch_add(1, Ordering::Relaxed);
            // boxed, so that the memory for opening the link is freed, and an idle link is small
            let result = Box::pin(self.open_link(&link, policy)).await;
            match result {
                Ok(Some(established)) => {
                    Box::pin(self.serve_link(&link, established, started_at)).await;
                }
                // the link was ended while it was being opened
                Ok(None) => {
                    self.remove_link(&link, Vec::new());
                }
                Err(error) => self.fail_link(&link, error, Vec::new()),
            }
            self.active_count.fetch_sub(1, Ordering::Relaxed);
        }
        .instrument(span)
        .await;
    }

    async fn open_link(
        &self,
        link: &Arc<S2sLink<TransitToken<T>>>,
        policy: S2sPolicy,
    ) -> Result<Option<Box<NegotiatedS2sStream<TransitToken<T>>>>, S2sLinkError> {
        let mut connector = self.connector(link.pair.clone(), policy, S2sPurpose::Stanzas);
        connector.resume = link.resume.as_ref().map(|resume| resume.params.clone());
        let opened = timeout(self.trust.config.queue_time_max.get(), async {
            let _permit = self.open_permits.acquire().await;
            connector.connect::<TransitToken<T>>().await
        });
        tokio::select! {
            () = link.close_signal.notified() => Ok(None),
            opened = opened => match opened {
                Ok(opened) => opened.map(|established| Some(Box::new(established))),
                Err(_) => Err(S2sLinkError::Timeout),
            },
        }
    }

    fn connector(&self, pair: DomainPair, policy: S2sPolicy, purpose: S2sPurpose) -> S2sConnector {
        let (trust, resolver) = (Arc::clone(&self.trust), Arc::clone(&self.resolver));
        S2sConnector { trust, resolver, pair, policy, purpose, resume: None, steps: None }
    }

    async fn serve_link(
        self: &Arc<Self>,
        link: &Arc<S2sLink<TransitToken<T>>>,
        mut established: Box<NegotiatedS2sStream<TransitToken<T>>>,
        started_at: Instant,
    ) {
        let NegotiationOutcome::Authenticated(proof, acks) = established.outcome else { return };
        let properties = link_properties(&established, link, proof);
        info!(
            theirs = %link.pair.theirs,
            address = %properties.address,
            proof = proof.word(),
            is_certain = properties.has_valid_certificate,
            is_both_ways = properties.is_bidirectional,
            milliseconds = started_at.elapsed().as_millis(),
            "link to a server opened"
        );
        if let AckSupport::Resumed(_) = acks {
            info!(theirs = %link.pair.theirs, "stream to a server resumed");
        }
        metrics::count(metrics::LINKS_OPENED, proof.word());
        let certificate_expiry = properties
            .has_valid_certificate
            .then(|| established.peer_trust.certificate_expiry())
            .flatten();
        link.note_open(properties);
        self.note_success(&link.pair);
        self.publish_open(link);
        // another node may have opened a link at the same time
        self.close_if_redundant(link);
        let opened_at = Instant::now();
        let config = &self.trust.config;
        let (idle, ack) = (config.idle_timeout.get(), config.write_timeout.get());
        let is_bidirectional = established.machine.is_bidirectional();
        let to_router = match is_bidirectional {
            true => {
                established.framer.set_limits(self.received_sink.limits);
                self.open_receive_channel().await
            }
            false => None,
        };
        let timeouts = S2sLinkTimeouts { idle, ack, certificate_expiry };
        let mut writer =
            Box::new(S2sLinkWriter::new(self, link, *established, to_router, timeouts));
        let end = writer.run(acks).await;
        if matches!(end, S2sLinkEnd::Requested) {
            // further stanzas wait for the end of this link
            self.lock().drain(link);
        }
        let (unwritten, resume) = Box::pin(writer.finish(&end)).await;
        let error = match end {
            S2sLinkEnd::Requested => None,
            S2sLinkEnd::ClosedByPeer | S2sLinkEnd::ConnectionLost => {
                Some(S2sLinkError::ConnectionLost)
            }
            S2sLinkEnd::ProtocolError(_, error) => Some(error.into()),
        };
        let has_more = !unwritten.is_empty() || !link.outbox.is_empty();
        // a resumed link that ends at once is not resumed again, to prevent a loop
        let resume =
            resume.filter(|_| link.resume.is_none() || opened_at.elapsed() >= LINK_LIFETIME_MIN);
        match error {
            Some(error) if resume.is_some() && (has_more || is_bidirectional) => {
                debug!(%error, "lost the connection to another server: resuming its stream");
                self.reopen_link(link, unwritten, resume);
            }
            // reopening a link that ended so soon could cause a loop
            Some(error) if has_more && opened_at.elapsed() < LINK_LIFETIME_MIN => {
                self.fail_link(link, error, unwritten);
            }
            error => {
                let error = error.as_ref().map(jabiru_util::log::field::display);
                debug!(error, "link to a server ended");
                self.reopen_link(link, unwritten, None);
            }
        }
    }

    /// Opens the channel for stanzas that the other server sends on this link. Returns `None` if
    /// the router no longer accepts such channels.
    async fn open_receive_channel(&self) -> Option<mpsc::Sender<Box<ReceivedS2sStanza>>> {
        let (sender, receiver) = mpsc::channel(STANZAS_MAX);
        self.received_sink.channels.send(receiver).await.ok().map(|()| sender)
    }

    /// Ends a link that has failed: publishes the failure to all nodes, and reroutes the waiting
    /// stanzas. This node does not open the link again until a pause is over.
    fn fail_link(
        &self,
        link: &Arc<S2sLink<TransitToken<T>>>,
        error: S2sLinkError,
        unwritten: Vec<OutboxItem<TransitToken<T>>>,
    ) {
        let kind = error.kind();
        info!(
            theirs = %link.pair.theirs,
            error = &error as &dyn std::error::Error,
            "cannot open a link to another server"
        );
        metrics::count(metrics::LINKS_FAILED, kind.word());
        let pause = self.note_failure(link, error);
        self.publish_state(link, S2sLinkState::Failed(kind.code()));
        self.return_stanzas(link, unwritten);
        let (cluster, number) = (Arc::clone(&self.cluster), link.number);
        spawn(async move {
            sleep(pause).await;
            cluster.remove_row(number);
        });
    }

    /// Asks the authoritative server of a domain whether a dialback key is valid (XEP-0220 §2.1.2).
    /// Returns `Unknown` if that server cannot be asked.
    pub async fn verify_dialback_key(&self, request: DialbackRequest) -> DialbackResult {
        let Some(policy) = self.trust.policy(&request.pair.theirs) else {
            return DialbackResult::Unknown;
        };
        let pair = request.pair.clone();
        let connector = self.connector(pair.clone(), policy, S2sPurpose::VerifyKey(request));
        let verification = timeout(DIALBACK_TIME_MAX, async {
            let _permit = self.dialback_permits.acquire().await;
            connector.connect::<()>().await
        });
        match verification.await {
            Ok(Ok(NegotiatedS2sStream {
                outcome: NegotiationOutcome::KeyVerified(verdict),
                mut connection,
                ..
            })) => {
                let outbox = Outbox::new(0);
                outbox.finish(STREAM_END);
                spawn(async move {
                    let _ = timeout(CLOSE_TIME_MAX, connection.write_to_end(&outbox)).await;
                    connection.shutdown().await;
                });
                verdict
            }
            Ok(Ok(_)) => DialbackResult::Unknown,
            Ok(Err(error)) => {
                debug!(theirs = %pair.theirs, %error, "cannot verify a dialback key");
                DialbackResult::Unknown
            }
            Err(_) => DialbackResult::Unknown,
        }
    }
}

fn link_properties<T>(
    established: &NegotiatedS2sStream<T>,
    link: &S2sLink<T>,
    proof: S2sProof,
) -> S2sLinkProperties {
    let tls = established.peer_trust.tls_info().map(|tls| (tls.version, tls.cipher));
    let has_valid_certificate = established.peer_trust.has_valid_certificate(&link.pair.theirs);
    let is_bidirectional = established.machine.is_bidirectional();
    let stanza_bytes_max = established.machine.stanza_bytes_max();
    let address = established.address;
    S2sLinkProperties {
        since: Instant::now(),
        address,
        proof,
        has_valid_certificate,
        tls,
        is_bidirectional,
        stanza_bytes_max,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of the future that a function with three arguments returns, in bytes.
    fn future_bytes<A, B, C, F>(_: impl Fn(A, B, C) -> F) -> usize {
        size_of::<F>()
    }

    /// The size of the future that a function with four arguments returns, in bytes.
    fn future_bytes_of_four<A, B, C, D, F>(_: impl Fn(A, B, C, D) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn idle_link_uses_little_memory() {
        let run_link = future_bytes(S2sLinks::<()>::run_link);
        let serve_link = future_bytes_of_four(S2sLinks::<()>::serve_link);
        let writer = size_of::<S2sLinkWriter<'_, ()>>();
        let total = run_link + serve_link + writer;
        assert!(total <= 4_096, "{run_link} + {serve_link} + {writer} bytes");
    }
}
