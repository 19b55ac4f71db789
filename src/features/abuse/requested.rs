//! What an account has asked a stranger for is no spam: the messages of an archive, and the events
//! of a publish-subscribe node.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use jabiru_xml::element::Element;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, MAM, PUBSUB};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;

use crate::abuse::AbuseFilter;

/// A node remembers at least this many of the latest queries, and at most twice as many. This is an
/// unmeasured default.
const QUERIES_HALF_MAX: usize = 50_000;

/// The archives on other servers that sessions of this node have lately queried.
#[derive(Debug, Default)]
pub(super) struct QueriedArchives {
    hasher: RandomState,
    halves: Mutex<[HashSet<u64>; 2]>,
}

impl QueriedArchives {
    fn insert(&self, session: &Jid, archive: &Jid) {
        let [recent, older] = &mut *self.halves.lock();
        if recent.len() >= QUERIES_HALF_MAX {
            *older = std::mem::take(recent);
        }
        recent.insert(self.hasher.hash_one((session, archive)));
    }

    pub(super) fn contains(&self, session: &Jid, archive: &Jid) -> bool {
        let key = self.hasher.hash_one((session, archive));
        self.halves.lock().iter().any(|half| half.contains(&key))
    }
}

pub(super) fn names_archive(xml: &[u8]) -> bool {
    memchr::memmem::find(xml, MAM.as_bytes()).is_some()
}

pub(super) fn may_be_archive_result(stanza: &Stanza) -> bool {
    stanza.kind == Kind::Message(MessageType::Normal) && names_archive(&stanza.payload)
}

impl AbuseFilter {
    /// Whether a stanza has nothing but a result from an archive (XEP-0313), for a session that
    /// exists. The node of that session checks it.
    pub(super) fn is_archive_result_for_session(&self, stanza: &Stanza, to: &Jid) -> bool {
        may_be_archive_result(stanza)
            && self
                .tables
                .sessions
                .of(to.bare_str())
                .iter()
                .any(|entry| *entry.row.jid == *to.as_str())
            && stanza.elements().is_ok_and(|all| all.iter().all(|one| one.is("result", MAM)))
    }

    /// Notes a request of a session if messages from another server will answer it.
    pub(super) fn note_request(&self, request: &Stanza, from: &Jid, to: &Jid) {
        let subscribes = || {
            let pubsub = Element::parse(&request.payload, CLIENT);
            pubsub.is_ok_and(|pubsub| pubsub.find("subscribe", PUBSUB).is_some())
        };
        match request.child.as_ref().map(|child| &*child.ns) {
            _ if self.is_local_domain(to.domain()) => {}
            Some(MAM) => self.queried.insert(from, to),
            // clients subscribe to the keys of any account that writes to them
            Some(PUBSUB) if to.local().is_none() && subscribes() => self.contacted.record(from, to),
            _ => {}
        }
    }
}
