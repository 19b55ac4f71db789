//! Carries out operators' commands for the sessions of this node: closes them, sends them an announcement, or
//! lists their addresses. `session_manager/all_nodes` sends these commands.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_session_manager::all_nodes::{
    ADDRESSES, ANNOUNCE, Announcement, COUNT, KICK, KICK_WITH_REASON,
};
use jabiru_session_manager::session::SessionRef;
use jabiru_util::supervision::for_each_caught;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

use crate::Router;
use crate::accounts::removal::announcement::AccountEndRequest;
use crate::extension::Effect;

/// Receives both [`KICK`] requests and `AccountEndRequest`s. They share one topic, so they arrive undecoded.
const KICK_OR_ACCOUNT_END: Service<Bytes, Bytes> =
    Service::new(KICK.topic(), "end of sessions or accounts", Codec::BYTES, Codec::BYTES);

impl Router {
    pub(super) fn serve_session_commands(self: &Arc<Self>) {
        let cluster = &self.modules.cluster;
        cluster.serve(KICK_OR_ACCOUNT_END, self, |router, request, reply| {
            match AccountEndRequest::decode(&request) {
                Some(request) => router.removal.answer_account_end(request, reply),
                None => reply
                    .send(&(COUNT.encode)(&router.kick_here(&request, "ended by the operator"))),
            }
        });
        cluster.serve_now(KICK_WITH_REASON, self, |router, (address, reason)| {
            router.kick_here(address.as_bytes(), &reason)
        });
        cluster.serve(ANNOUNCE, self, |router, announcement, reply| {
            spawn_blocking(move || reply.send(&router.send_announcement_here(&announcement)));
        });
        cluster.serve_now(ADDRESSES, &self.modules.sessions, |sessions, numbers| {
            let address = |number| Some((number, sessions.local(number)?.address()));
            numbers.into_iter().filter_map(address).collect()
        });
    }

    /// Closes the sessions of a bare or full JID, and returns how many they were.
    fn kick_here(&self, address: &[u8], reason: &str) -> u64 {
        let address = std::str::from_utf8(address).ok().and_then(|text| Jid::parse(text).ok());
        let Some(address) = address else { return 0 };
        let error = StreamError::new(StreamCondition::PolicyViolation, reason.to_owned());
        self.modules.sessions.end(&address.bare(), address.resource(), &error) as u64
    }

    /// Sends an operator's announcement to the available sessions in the domain that it names.
    /// Returns the number of recipients.
    fn send_announcement_here(&self, announcement: &Announcement) -> u64 {
        let Ok(domain) = Jid::parse(&announcement.domain) else { return 0 };
        let payload = announcement_payload(announcement);
        let mut count = 0;
        for_each_caught(self.modules.sessions.all_local(), |session| {
            if session.jid.domain() != domain.as_str() || session.row().priority.is_none() {
                return;
            }
            count += 1;
            if announcement.id.is_some_and(|id| session.known_id(id).is_some()) {
                return;
            }
            let to = Some(session.jid.as_jid().clone());
            let kind = Kind::Message(MessageType::Headline);
            let message = Stanza::new(kind, Some(domain.clone()), to, payload.clone());
            let session_ref = SessionRef { owner: self.me(), number: session.number };
            self.apply_effects(vec![Effect::Write(vec![session_ref], message)]);
            if let Some(id) = announcement.id {
                session.note_seen(id);
            }
        });
        count
    }
}

fn announcement_payload(announcement: &Announcement) -> Bytes {
    let mut payload = Vec::new();
    if !announcement.subject.is_empty() {
        Element::new("subject", CLIENT).text(&announcement.subject).write(CLIENT, &mut payload);
    }
    Element::new("body", CLIENT).text(&announcement.text).write(CLIENT, &mut payload);
    payload.into()
}
