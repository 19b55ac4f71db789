//! Answers requests from other nodes.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::node_request::NodeRequest;
use jabiru_session_manager::all_nodes::{self, Announcement};
use jabiru_session_manager::session::SessionRef;
use jabiru_session_manager::{account_commands, congestion, offline_copies};
use jabiru_util::supervision::for_each_caught;
use jabiru_util::warn;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

use crate::Router;
use crate::account_removal::announcement::is_account_end;
use crate::extension::Effect;
use crate::operator_stanzas;

impl Router {
    /// Answers a request from another node. Returns the request if its topic is unknown.
    pub fn answer_node_request(&self, request: NodeRequest) -> Option<NodeRequest> {
        match request.topic {
            account_commands::TOPIC => self.commands.queue_account_command(request),
            all_nodes::topic::KICK if is_account_end(&request) => {
                self.removal.answer_account_end(request)
            }
            all_nodes::topic::KICK => {
                let address = std::str::from_utf8(&request.body).ok();
                let ended = address.and_then(|text| Jid::parse(text).ok()).map_or(0, |address| {
                    let error =
                        StreamError::new(StreamCondition::PolicyViolation, "ended by the operator");
                    self.modules.sessions.end(&address.bare(), address.resource(), &error)
                });
                request.answer(all_nodes::encode_count(ended));
            }
            all_nodes::topic::ADDRESSES => {
                let address = |number| Some(self.modules.sessions.local(number)?.address);
                let addresses = all_nodes::answer_addresses(&request.body, address);
                request.answer(addresses);
            }
            all_nodes::topic::ANNOUNCE => self.handle_announcement(request),
            operator_stanzas::TOPIC => self.operator_stanzas.answer_refusal_report(request),
            offline_copies::TOPIC => self.offline.answer_offline_copy_request(request),
            congestion::topic::SESSION | congestion::topic::DOMAIN => {
                drop(self.modules.sessions.congestion.answer(request));
            }
            _ => {
                let request = self
                    .services()
                    .try_fold(request, |request, service| service.answer_node_request(request))?;
                return self.offline.answer_offline_request(request);
            }
        }
        None
    }

    /// Sends an operator's announcement to this node's available sessions in the domain that the
    /// announcement names. Answers `request` with the number of recipients.
    fn handle_announcement(&self, request: NodeRequest) {
        let Ok(announcement) = postcard::from_bytes::<Announcement>(&request.body) else {
            return warn!("cannot decode an announcement");
        };
        let router = self.shared();
        tokio::task::spawn_blocking(move || {
            let count = router.send_announcement_here(&announcement);
            request.answer(all_nodes::encode_count(count));
        });
    }

    fn send_announcement_here(self: &Arc<Self>, announcement: &Announcement) -> usize {
        let Ok(domain) = Jid::parse(&announcement.domain) else { return 0 };
        let payload = announcement_payload(announcement);
        let mut count = 0;
        for_each_caught(self.modules.sessions.all_local(), |session| {
            if session.jid.domain() != domain.as_str() || session.row().priority.is_none() {
                return;
            }
            let to = Some(session.jid.as_jid().clone());
            let kind = Kind::Message(MessageType::Headline);
            let message = Stanza::new(kind, Some(domain.clone()), to, payload.clone());
            let session_ref = SessionRef { owner: self.me(), number: session.number };
            self.apply_effects(vec![Effect::Write(vec![session_ref], message)]);
            count += 1;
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
