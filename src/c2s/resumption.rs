//! Resumption of a client's session on a new connection, at the same node or another (XEP-0198 §5).
//!
//! Resumption takes two steps, so that the state of the stream is not lost if one of the two nodes
//! fails. First, the old node sends only a description of the session, from which the new node
//! creates a new session. Then the old node hands over the state itself, with the undelivered
//! stanzas.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_net::ack;
use jabiru_net::connection::StreamConnection;
use jabiru_net::outbox::Outbox;
use jabiru_router::resumption::{DISCONNECTED_AFTER, SETTLE_TIME_MAX};
use jabiru_session_manager::client_tokens::ClientTokens;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::{BoundSession, SessionRef};
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::supervision::{catch_panic, spawn};
use jabiru_util::{debug, info};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::listener::C2sListener;
use crate::negotiation::ClientResumeRequest;
use crate::stream::C2sStream;
use crate::stream::stream_management::StreamManagementState;
use crate::suspended_stream::{StreamDescription, SuspendedC2sStream};

/// Asks the node that has a stream for its description, from which the asking node creates the new
/// session.
const DESCRIBE: Service<StreamClaim, Option<StreamDescription>> =
    Service::new(32, "description of a stream", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX.saturating_add(SETTLE_TIME_MAX));

/// Asks the node that has a stream to hand it over, with its undelivered stanzas, to a new session.
const HAND_OVER: Service<(StreamClaim, SessionRef), bool> =
    Service::new(33, "handover of a stream", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX);

/// Time limit for another node to answer a request about a stream. That node may first have to
/// close the client's old connection. This is an unmeasured default.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(6);

/// A client's request to resume a stream, in the form that is sent to the node that has the stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct StreamClaim {
    account: BareJid,
    id: Box<str>,
    /// How many stanzas of the stream the client has received from the server.
    h: u32,
}

/// The result of a successful resumption: the new session, and the state of the client's stream.
pub(super) struct ResumedSession {
    pub(super) session: Arc<BoundSession>,
    pub(super) stream_management: StreamManagementState,
    /// How many stanzas of the stream the client has received from the server.
    pub(super) h: u32,
    /// The `<resumed/>` element. It must be written before any stanzas that are queued for the
    /// client.
    pub(super) answer: Bytes,
}

impl C2sStream<'_> {
    /// Keeps the session for resumption after its connection was lost. Returns `false` if the
    /// client has not enabled resumption, or if the session has already ended.
    pub(super) fn suspend(
        &mut self,
        connection: &mut StreamConnection<DeliveryToken>,
        drain: &ShutdownWatch,
    ) -> bool {
        let (listener, session) = (self.listener, Arc::clone(&self.session));
        let Some(StreamManagementState { client_tokens, resumption_entry: Some(entry), .. }) =
            self.stream_management.take().map(|state| *state)
        else {
            return false;
        };
        // the session was removed from the session table
        if listener.sessions.local(session.number).is_none() {
            return false;
        }
        let silence = connection.time_without_ack();
        let window = connection.take_window().unwrap_or_default();
        session.put_back(connection.take_unwritten());
        let (session_end, mut drain, drain_guard) =
            (Arc::clone(&session), drain.clone(), drain.clone());
        let resume_time = listener.config.resume_time_max.get();
        let (resumption_table, id, router) = (
            Arc::clone(&listener.resumption_table),
            entry.id().to_owned(),
            Arc::clone(&listener.router),
        );
        let absence = async move {
            // the time counts from here, because a resumption may be waiting for the same event
            tokio::select! {
                () = router.resumption.wait_until_settled(session_end.number) => {}
                () = session_end.ended() => return,
            }
            if timeout(resume_time.min(DISCONNECTED_AFTER), session_end.ended()).await.is_ok() {
                return;
            }
            let only_here = resumption_table.change_state(&id, |suspended| {
                router.resumption.handle_lost_connection(&suspended.session, &mut suspended.window)
            });
            if let Some(only_here) = only_here {
                // the task that runs this must survive a panic
                catch_panic(|| {
                    router.resumption.notify_disconnected_client(&session_end, &only_here)
                });
            }
            let _ =
                timeout(resume_time.saturating_sub(DISCONNECTED_AFTER), session_end.ended()).await;
        };
        let expiry = async move {
            tokio::select! {
                () = absence => {}
                () = drain.started() => {}
            }
        };
        let (sessions, router) = (Arc::clone(&listener.sessions), Arc::clone(&listener.router));
        debug!(session = session.number, "a client lost its connection and can resume its session");
        let (handled, lost_at) = (client_tokens.received_count(), SystemTime::now());
        entry.store_state(
            SuspendedC2sStream { session, window, handled, lost_at, silence },
            expiry,
            move |suspended| {
                suspended.expire(&sessions, &router);
                // the shutdown of the node waits until this is dropped
                drop(drain_guard);
            },
        );
        true
    }
}

impl C2sListener {
    /// Resumes a session on a new connection. The session's state may be on any node. Returns
    /// `None` if the session cannot be resumed. `address` and `outbox` belong to the new
    /// connection.
    pub(super) async fn resume(
        &self,
        account: BareJid,
        previous: ClientResumeRequest,
        (address, outbox): (SocketAddr, &Arc<Outbox<DeliveryToken>>),
    ) -> Option<ResumedSession> {
        let ClientResumeRequest { id, h } = previous;
        let claim = StreamClaim { account, id: id.into(), h };
        let me = self.cluster.me().id;
        let entries = self.sessions.of(claim.account.as_str());
        // the session table may still name this node as the owner of a stream that was resumed at
        // another node
        let current_owner = self.moved_streams.find(&claim.id).unwrap_or(me);
        let owner = |owner: NodeId| if owner == me { current_owner } else { owner };
        let mut owners: Vec<NodeId> = entries.iter().map(|entry| owner(entry.owner)).collect();
        // this node first, because that needs no request
        owners.sort_unstable_by_key(|owner| (*owner != me, *owner));
        owners.dedup();
        for owner in owners {
            let Some(StreamDescription { handled, session_state }) =
                self.request_description(owner, &claim).await
            else {
                continue;
            };
            let session = self.sessions.resume(session_state, address, Arc::clone(outbox));
            self.router.resumption.wait_for_predecessor(&session, owner);
            let session_ref = SessionRef { owner: me, number: session.number };
            // must happen before the node that hands over the state redirects requests to this node
            self.moved_streams.remove(&claim.id);
            if !self.request_handover(owner, &claim, session_ref).await
                || self.accounts.may_be_used(&claim.account) != Ok(true)
            {
                self.sessions.release(&session);
                self.router.reroute_unwritten(session.take_waiting());
                return None;
            }
            let answer = ack::resumed(&claim.id, handled);
            self.router.resumption.note_handed_over(&session);
            self.sessions.publish(&session);
            self.router.resumption.report_resumed_session(&session);
            info!(jid = %session.jid, session = session.number, %address, "session resumed");
            let entry = self.resumption_table.insert(claim.id.into(), claim.account);
            if let Some(entry) = &entry {
                outbox.set_resumable(Arc::clone(&entry.takeover));
            }
            let client_tokens =
                ClientTokens::new(handled, outbox, self.counted_client(&session, None));
            return Some(ResumedSession {
                session,
                stream_management: StreamManagementState::new(client_tokens, entry),
                h,
                answer,
            });
        }
        None
    }

    async fn request_description(
        &self,
        owner: NodeId,
        claim: &StreamClaim,
    ) -> Option<StreamDescription> {
        if owner == self.cluster.me().id {
            return self.describe_stream(claim).await;
        }
        self.cluster.call(DESCRIBE, owner, claim).await.ok()?
    }

    async fn request_handover(&self, owner: NodeId, claim: &StreamClaim, to: SessionRef) -> bool {
        if owner == self.cluster.me().id {
            return self.hand_over_stream(claim, to).await;
        }
        self.cluster.call(HAND_OVER, owner, &(claim.clone(), to)).await == Ok(true)
    }

    async fn describe_stream(&self, claim: &StreamClaim) -> Option<StreamDescription> {
        let table = &self.resumption_table;
        let number =
            table.read_state(&claim.id, &claim.account, |suspended| suspended.session.number);
        if let Some(number) = number.await {
            self.router.resumption.wait_until_resumable(number).await;
        }
        let description = table
            .read_state(&claim.id, &claim.account, |suspended| suspended.describe(claim.h))
            .await;
        match (description, self.moved_streams.find(&claim.id)) {
            (None, Some(owner)) => self.cluster.call(DESCRIBE, owner, claim).await.ok()?,
            (description, _) => description?,
        }
    }

    async fn hand_over_stream(&self, claim: &StreamClaim, to: SessionRef) -> bool {
        let Some(mut suspended) = self.resumption_table.take_state(&claim.id, &claim.account).await
        else {
            let Some(owner) = self.moved_streams.find(&claim.id) else { return false };
            return self.cluster.call(HAND_OVER, owner, &(claim.clone(), to)).await == Ok(true);
        };
        if to.owner != self.cluster.me().id {
            self.moved_streams.insert(&claim.id, to.owner, Instant::now());
        }
        // `describe_stream` has checked that the client does not acknowledge more stanzas than were
        // sent
        let acknowledged = suspended.window.acknowledge(claim.h).unwrap_or_default();
        acknowledged.into_iter().for_each(|item| item.token.delivered());
        self.router.resumption.begin_handover(&suspended.session, suspended.window.take_all(), to);
        let router = Arc::clone(&self.router);
        spawn(async move { router.resumption.finish_former_session(&suspended.session, to).await });
        true
    }

    pub(super) fn serve_resumption(self: &Arc<Self>) {
        self.cluster.serve_async(DESCRIBE, self, async |listener, claim| {
            listener.describe_stream(&claim).await
        });
        self.cluster.serve_async(HAND_OVER, self, async |listener, (claim, to)| {
            listener.hand_over_stream(&claim, to).await
        });
    }
}

#[cfg(test)]
mod tests {
    use jabiru_session_manager::session_handover::SessionHandover;
    use jabiru_util::wire_format::WireFormatTest;
    use jabiru_xmpp::jid::{FullJid, Jid};

    use super::*;

    #[test]
    fn resumption_requests_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("c2s", "resuming");
        let full_jid = |text| FullJid::parse(text).expect("an address");
        let account = BareJid::parse("romeo@example.org").expect("an address");
        let claim = StreamClaim { account, id: "id".into(), h: 300 };
        wire_format.check_codec("show", &claim, as_bytes, |bytes| postcard::from_bytes(bytes).ok());
        let owner = NodeId { generation: 300, random: 2 };
        let handover = (claim, SessionRef { owner, number: 7 });
        wire_format
            .check_codec("give", &handover, as_bytes, |bytes| postcard::from_bytes(bytes).ok());
        let session_state = SessionHandover {
            jid: full_jid("romeo@example.org/garden"),
            priority: Some(-1),
            flags: 3,
            presence: "<presence/>".into(),
            directed_to: [Jid::parse("room@example.net/me").expect("an address")].into(),
            directed_from: [full_jid("juliet@example.org/balcony")].into(),
            lost_sessions: [full_jid("nurse@example.org/hall")].into(),
            dedup_ids: vec![300, 7],
        };
        let description = Some(StreamDescription { handled: 300, session_state });
        wire_format
            .check_codec("shown", &description, as_bytes, |bytes| postcard::from_bytes(bytes).ok());
        wire_format.check_codec("given", &true, as_bytes, |bytes| postcard::from_bytes(bytes).ok());
        wire_format.finish();
    }

    fn as_bytes<T: Serialize>(value: &T) -> Vec<u8> {
        postcard::to_stdvec(value).expect("postcard knows all fields")
    }
}
