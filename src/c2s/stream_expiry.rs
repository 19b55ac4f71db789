//! What happens to a stream while it waits to be resumed: it is marked as disconnected, and ends if its
//! client does not resume in time. A client that can be woken by push gets much more time than other clients.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jabiru_cluster::node::NodeState;
use jabiru_net::connections::resumption_table::ResumptionEntry;
use jabiru_net::outbox::OutboxItem;
use jabiru_router::extension::StreamEnd;
use jabiru_router::resumption::DISCONNECTED_AFTER;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::{BoundSession, CONTINUED};
use jabiru_session_manager::stream_life::whereabouts::StreamExit;
use jabiru_session_manager::stream_life::{Role, StreamEvent, StreamFacts};
use jabiru_session_manager::written_stanza::is_temporary_message_error;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::supervision::catch_panic;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::listener::C2sListener;
use crate::suspended_stream::SuspendedC2sStream;

/// How long a session stays disconnected before it forgets the deduplication ids of delivered messages. This
/// is far longer than any node takes to send a message again.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// How often a disconnected session checks that its client can still be woken by a push notification. The
/// client may have moved its push registration to another session. This is an unmeasured default.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);

impl C2sListener {
    /// Keeps a stream without a connection until it is resumed or expires.
    pub(super) fn keep_suspended(
        self: &Arc<Self>,
        entry: ResumptionEntry<BareJid, SuspendedC2sStream>,
        suspended: SuspendedC2sStream,
        mut drain: ShutdownWatch,
    ) {
        let (listener, session) = (Arc::clone(self), Arc::clone(&suspended.session));
        // the node's shutdown waits for this clone of `drain`, which is held until the stream has ended
        let unfinished = Arc::new(Mutex::new(Some(drain.clone())));
        let at_end = (Arc::clone(self), Arc::clone(&unfinished));
        // boxed, or the task that runs this future would reserve memory for it twice
        let expiry = Box::pin(async move {
            let shutdown = async {
                drain.started().await;
                if listener.draining.is_left_to_backup(&session) {
                    drop((drain, unfinished.lock().take()));
                    pending::<()>().await;
                }
            };
            tokio::select! {
                () = listener.wait_for_expiry(&session) => {}
                () = session.ended() => {}
                () = shutdown => {}
            }
        });
        entry.store_state(suspended, expiry, move |suspended| {
            let (listener, _unfinished) = at_end;
            listener.expire(suspended);
        });
    }

    async fn wait_for_expiry(&self, session: &BoundSession) {
        // boxed, so that the memory of this future is freed once the session is marked as disconnected
        Box::pin(self.fall_asleep(session)).await;
        let mut interval = FORGET_AFTER;
        loop {
            let was_pushed =
                session.stream.suspension().is_some_and(|state| state.pushed.is_some());
            let pause = self.time_left(session).min(interval);
            if pause.is_zero() {
                return;
            }
            let pushed = session.stream.wait_for(move |life| {
                life.facts().and_then(|facts| facts.suspension()?.pushed).is_some() != was_pushed
            });
            if timeout(pause, pushed).await.is_err() && pause == interval {
                session.forget_delivered_ids();
                interval = RECHECK_INTERVAL;
            }
        }
    }

    fn time_left(&self, session: &BoundSession) -> Duration {
        let usual = self.config.resume_time_max.get();
        let longest = match self.router.hooks.can_wake(&session.jid) {
            true => self.config.resume_time_with_push_max.get(),
            false => usual,
        };
        session.stream.facts(|facts| facts.time_left(usual, longest)).unwrap_or_default()
    }

    async fn fall_asleep(&self, session: &BoundSession) {
        let hooks = &self.router.hooks;
        // the client cannot resume during a handover, so its time to reconnect starts after the handover
        self.router.resumption.wait_for_handover(session.number).await;
        let was_asleep = session.is_asleep();
        if !was_asleep {
            sleep(self.config.resume_time_max.get().min(DISCONNECTED_AFTER)).await;
        }
        let Some(facts) = session.stream.facts(Clone::clone) else { return };
        let waking = self.resumption_table.change_state(&facts.id, |suspended| {
            // Store the queued messages in the mailbox too, unless another device is connected. If the
            // session was adopted, ignore devices that logged in after `since`, when this client stopped
            // answering. Such devices can lack the older messages.
            let since = facts.adoption().and(lost_at(session).checked_sub(suspended.silence));
            self.router.offline.handle_lost_connection(
                &suspended.session,
                &mut suspended.window,
                since,
            )
        });
        let Some(waking) = waking else { return };
        if facts.suspension().is_some_and(|suspension| suspension.pushed.is_none()) {
            // catch a panic in a hook, because this task must still expire the stream
            catch_panic(|| {
                // cancel any pending push notification; skip that if the session was asleep when it came here
                if !was_asleep {
                    hooks.report_connected_client(session);
                }
                hooks.report_messages_of_session(session, &waking);
            });
        }
        if hooks.can_wake(&session.jid) {
            session.stream.apply(StreamEvent::Record);
            hooks.report_sleeping_stream(&session.jid);
        }
    }

    /// Ends a session that the client has not resumed in time, and routes its undelivered stanzas again.
    pub(super) fn expire(
        &self,
        SuspendedC2sStream { session, mut window, silence }: SuspendedC2sStream,
    ) {
        self.note_stream_end(&session, true);
        let mut unwritten = window.take_all();
        unwritten.extend(session.close());
        let (from_rooms, others): (Vec<_>, Vec<_>) =
            session.leftovers(unwritten).into_iter().partition(is_from_room);
        let (router, since) = (&self.router, (lost_at(&session), silence));
        router.resumption.handle_expiry(&session, others, since);
        // Send the presence only after the queued messages were routed again. A contact that sees the client
        // go offline may write at once, and its new message must not overtake the queued ones.
        router.presence.send_unavailable(&session);
        // Messages from rooms go back to their rooms as errors, so they are handled after the
        // presence. If a room got an error first, it would tell the other occupants that it has
        // removed the client because of the error.
        router.resumption.handle_expiry(&session, from_rooms, since);
    }

    /// Unregisters the session when a resumable stream ends, and remembers the server's count in case the
    /// client tries to resume. If the server has ended the stream, the client is also woken by push.
    pub(super) fn note_stream_end(&self, session: &BoundSession, was_suspended: bool) {
        let Some(mirror) = session.mirror() else { return };
        let Some(facts) = session.stream.facts(Clone::clone) else { return };
        let acknowledged = mirror.copy(|copy| copy.acknowledged);
        // a message can still be refused after the end, and the count must then stop before that message
        if (!was_suspended || mirror.client_tokens.try_close())
            && !may_miss_error(session)
            && !self.may_have_gone_on_elsewhere(session, &facts, acknowledged)
        {
            let exit = StreamExit::ended(&mirror.client_tokens);
            self.whereabouts.note_exit(&facts.id, session.jid.bare(), exit);
        }
        // remove the session's row first, because a client that still has a session is not woken
        self.sessions.release(session);
        let (hooks, client) = (&self.router.hooks, &session.jid);
        let is_by_server =
            (was_suspended || session.stream.is_moving()) && !session.stream.is_dismissed();
        if is_by_server && hooks.can_wake(client) {
            // First let the push extension record that this client must be woken. This node might stop before
            // the push service answers, and another node then wakes the client.
            hooks.report_sleeping_stream(client);
            if self.cluster.members().iter().any(|member| member.state != NodeState::Leaving) {
                let end = if was_suspended { StreamEnd::Expired } else { StreamEnd::Lost };
                hooks.report_stream_end(client, end);
            }
        } else if facts.is_recorded {
            hooks.report_stream_end(client, StreamEnd::Known);
        }
    }

    /// Whether another session of the stream might have acknowledged more stanzas to the client than this
    /// one.
    fn may_have_gone_on_elsewhere(
        &self,
        session: &BoundSession,
        facts: &StreamFacts,
        acknowledged: u32,
    ) -> bool {
        let has_silent_side = facts.open_fork(acknowledged).is_some()
            || facts.adoption().is_some_and(|from| from.is_silent);
        // The other nodes may have given this node up, and adopted the session. That records no fork here.
        let may_have_rival = self.cluster.standstill.is_unsettled()
            || session.stream.awaits_merge()
            || self.sessions.successor_of(session).is_some_and(|row| row.flags & CONTINUED != 0);
        let has_shared_stream = facts.adoption().is_some()
            || matches!(session.stream.role(), Role::Offered | Role::Contested);
        // Otherwise, a second session of the stream can be ahead only if the server has closed `session`.
        // `sessions.local` tells the cases apart: it does not find a closed session, but still finds one that
        // has expired or whose client has left.
        has_silent_side
            || may_have_rival
            || has_shared_stream && self.sessions.local(session.number).is_none()
    }
}

/// Whether the queue of `session` has a temporary error for a message. If so, a refusal to resume must not
/// have the server's count: that includes the refused message, so the client would not send it again. A lower
/// count will not do, because the client may know the higher one.
pub(super) fn may_miss_error(session: &BoundSession) -> bool {
    let Some(mirror) = session.mirror() else { return false };
    mirror.copy(|copy| copy.stanzas().any(|(bytes, _)| is_temporary_message_error(bytes)))
}

/// The time at which the server noticed that `session` had lost its connection. Now, if it is connected.
pub(super) fn lost_at(session: &BoundSession) -> SystemTime {
    let suspension = session.stream.suspension();
    let now = SystemTime::now();
    suspension.and_then(|suspension| now.checked_sub(suspension.lost.elapsed())).unwrap_or(now)
}

/// Whether a stanza is a message of a chat room to its occupants.
fn is_from_room(item: &OutboxItem<DeliveryToken>) -> bool {
    let stanza = Stanza::parse_bytes(item.bytes.clone());
    stanza.is_ok_and(|stanza| stanza.kind == Kind::Message(MessageType::Groupchat))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn only_messages_to_all_occupants_are_from_a_room() {
        for (stanza, expected) in [
            ("<message from='hall@r.d/R' type='groupchat'><body>hi</body></message>", true),
            ("<message from='hall@r.d/R' type='chat'><body>hi</body></message>", false),
            ("<presence from='hall@r.d/R'/>", false),
            ("<message><body>type='groupchat'</body></message>", false),
        ] {
            let bytes = Bytes::from_static(stanza.as_bytes());
            let item = OutboxItem::from(bytes);
            assert_eq!(is_from_room(&item), expected, "{stanza}");
        }
    }
}
