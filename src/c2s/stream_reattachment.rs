//! Resumes a stream in its existing session, if the client reconnects to the same node. The session keeps its
//! number and its row, so no other node is asked.
//!
//! The stream needs a successor instead if the client's last stanzas cannot be acknowledged yet, if the queue
//! has overflowed or may lack stanzas, or if a silent node may continue the stream too.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_session_manager::copy::SessionStep;
use jabiru_session_manager::csi::CsiState;
use jabiru_session_manager::session::{BoundSession, DISCONNECTED, SessionWriteError};
use jabiru_session_manager::stream_life::StreamEvent;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::stanza::is_stanza;

use crate::listener::C2sListener;
use crate::resumption::ResumedSession;
use crate::stream::stream_management::StreamManagementState;
use crate::stream_expiry::lost_at;
use crate::suspended_stream::SuspendedC2sStream;

impl C2sListener {
    /// Resumes the stream `id` in its existing session. `address` is the client's new address, and `h` its
    /// count of received stanzas. On `None`, the caller searches for the stream as for one on another node.
    pub(super) async fn reattach(
        &self,
        account: &BareJid,
        id: &str,
        h: u32,
        address: SocketAddr,
    ) -> Option<ResumedSession> {
        let session = self.session_of_stream(account, id)?;
        let mirror = Arc::clone(session.mirror()?);
        session.stream.apply(StreamEvent::Acknowledge(mirror.copy(|copy| copy.acknowledged)));
        let epoch = session.stream.undisputed_epoch()?;
        // check `h` before the old connection is closed, so that a wrong `h` cannot disconnect the client
        if mirror.copy(|copy| h.wrapping_sub(copy.acknowledged) as usize > copy.ready.len())
            || self.router.adoption.absences.unreported_nodes(session.number) != Some(Vec::new())
        {
            return None;
        }
        self.resumption_table.read_state(id, account, |_| ()).await?;
        self.accounts.may_go_on(account).ok().filter(|may_go_on| *may_go_on)?;
        let _arriving = self.whereabouts.begin_arrival(id)?;
        let lost = lost_at(&session);
        let resume = |suspended: &SuspendedC2sStream| {
            suspended.session.number == session.number
                && suspended.window.is_valid_ack(h)
                && self.has_whole_queue(&session)
                && mirror.client_tokens.acknowledge_all()
                && session.stream.apply(StreamEvent::Resume(epoch))
        };
        let mut window = self.resumption_table.take_state_if(id, account, resume).await?.window;
        for item in window.acknowledge(h).unwrap_or_default() {
            item.token.delivered();
        }
        mirror.record(SessionStep::Acknowledge(h), Bytes::new());
        let mut items = window.take_all();
        items.extend(session.outbox().take_ready());
        items.retain(|item| is_stanza(&item.bytes));
        mirror.add_delays(&mut items, session.jid.domain(), lost);
        if session.is_asleep() {
            items.iter_mut().for_each(|item| self.router.offline.mark_uncertain(&session, item));
        }
        session.put_back(items);
        session.set_address(address);
        let entry = self.make_resumable(&session, id.to_owned());
        if let Err(SessionWriteError::Overflow(items)) = session.set_csi_state(CsiState::Active) {
            self.sessions.release(&session);
            self.router.reroute_unwritten(items);
        }
        self.sessions.set_flag(&session, DISCONNECTED, false);
        self.router.hooks.report_connected_client(&session);
        Some((session, StreamManagementState::new(Arc::clone(&mirror.client_tokens), entry)))
    }

    /// Whether the session still exists, and its outbox has not overflowed.
    fn has_whole_queue(&self, session: &BoundSession) -> bool {
        self.sessions.local(session.number).is_some() && !session.outbox().is_overrun()
    }
}
