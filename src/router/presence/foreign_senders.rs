//! Keeps directed presence from other servers and components, such as that of their rooms, because no probe
//! can fetch it again. Two nodes keep the latest stanza of each sender and recipient: the node where it
//! enters, and the recipient's node. After a split, sessions get the kept stanzas that they have missed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_session_manager::session::{BoundSession, SessionRef};
use jabiru_util::compact::CompactSort;
use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::unix_time::now_millis;
use jabiru_util::warn;
use jabiru_xml::view::{Inspect, View};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::namespaces::MUC_USER;
use jabiru_xmpp::stanza::Stanza;

use super::Presence;
use super::separation::recent::KEPT_TIME_MIN;
use crate::extension::reach::Way;

/// Asks a node for the presence from other domains that it has recorded within the given past time, for
/// accounts with sessions on the calling node. Each stanza comes with its age.
const LATEST: Service<Duration, Vec<(Duration, Bytes)>> =
    Service::new(230, "latest presence from other domains", Codec::POSTCARD, Codec::POSTCARD)
        .repeatable();

/// Maximum size of the recorded presence from other domains. Further stanzas are not recorded until old ones
/// are forgotten. This is an unmeasured default.
const BYTES_MAX: usize = 16 << 20;

/// Once the record has this size, it takes only stanzas that their recipient has asked for (`has_asked_for`).
const CROWDED_BYTES: usize = BYTES_MAX / 2;

/// Estimated memory of a recorded presence stanza besides its bytes.
const OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Clone)]
pub(super) struct KeptPresence {
    at: Instant,
    stanza: Bytes,
    /// Whether this node has queued the stanza for a session.
    is_delivered: bool,
}

impl KeptPresence {
    fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.stanza.len()
    }
}

/// The latest presence from other domains, by recipient and then by sender.
pub(super) type LatestPresence = BTreeMap<Jid, BTreeMap<Jid, KeptPresence>>;

/// The latest presence from other domains that this node has seen.
#[derive(Debug)]
pub(super) struct ForeignSenders {
    latest: LatestPresence,
    bytes: usize,
    pruned_at: Instant,
    overflow_warning: LogRateLimiter,
}

impl ForeignSenders {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            latest: LatestPresence::new(),
            bytes: 0,
            pruned_at: now,
            overflow_warning: LogRateLimiter::default(),
        }
    }

    fn insert(
        &mut self,
        (from, to): (&Jid, &Jid),
        kept: KeptPresence,
        are_needed: bool,
        bytes_max: usize,
    ) {
        if (!are_needed || self.bytes >= BYTES_MAX) && self.pruned_at.elapsed() >= KEPT_TIME_MIN {
            self.prune();
        }
        if let Some(former) = self.latest.get_mut(to).and_then(|senders| senders.remove(from)) {
            self.bytes -= former.bytes();
        }
        if self.bytes < bytes_max {
            self.bytes += kept.bytes();
            self.latest.entry(to.clone()).or_default().insert(from.clone(), kept);
        } else if are_needed && let Some(stanzas) = self.overflow_warning.record_event() {
            warn!(stanzas, "too much presence from other servers to keep: absent nodes miss it");
        }
    }

    /// Forgets the presence of the occupants of `room`: the user `to` has left, and gets no more updates.
    fn forget_room(&mut self, room: &str, to: &Jid) {
        let Some(senders) = self.latest.get_mut(to) else { return };
        for (_, kept) in senders.extract_if(.., |from, _| from.bare_str() == room) {
            self.bytes -= kept.bytes();
        }
    }

    /// Forgets the stanzas that were older than `KEPT_TIME_MIN` at the previous call. Measuring from the
    /// previous call keeps a standstill of this process from expiring all stanzas at once.
    fn prune(&mut self) {
        let previous = std::mem::replace(&mut self.pruned_at, Instant::now());
        let Some(oldest) = previous.checked_sub(KEPT_TIME_MIN) else { return };
        self.latest.retain(|_, senders| {
            senders.retain(|_, kept| kept.at >= oldest);
            !senders.is_empty()
        });
        self.bytes = self.latest.values().flat_map(BTreeMap::values).map(KeptPresence::bytes).sum();
    }
}

/// Whether a room tells its occupant that it has left, and not only changed its nickname (XEP-0045 §7.14).
fn is_exit(presence: &Stanza) -> bool {
    if presence.kind != Kind::Presence(PresenceType::Unavailable) {
        return false;
    }
    let has_status = |children: &[View<'_>], code: &str| {
        let rooms = children.iter().filter(|child| child.is("x", MUC_USER));
        rooms
            .flat_map(|x| x.elements())
            .any(|status| status.attribute("code").as_deref() == Some(code))
    };
    presence.inspect(|children| has_status(children, "110") && !has_status(children, "303"))
        == Ok(true)
}

impl Presence {
    pub(super) fn serve_foreign_senders(self: &Arc<Self>) {
        self.modules.cluster.serve(LATEST, self, |this, time, reply| {
            let answer = this.latest_for(reply.from(), time);
            reply.send(&answer);
        });
    }

    fn latest_for(&self, node: NodeId, time: Duration) -> Vec<(Duration, Bytes)> {
        let now = Instant::now();
        let mut answer = Vec::new();
        for (to, senders) in &self.foreign_senders.lock().latest {
            let rows = self.modules.cluster.tables().sessions.find(to.bare_str());
            if rows.iter().any(|entry| entry.owner == node) {
                let all = senders.values().map(|it| (now.duration_since(it.at), it.stanza.clone()));
                answer.extend(all.filter(|(age, _)| *age <= time));
            }
        }
        answer
    }

    /// Whether an address belongs neither to an account nor to a room of this server.
    pub(super) fn is_foreign(&self, jid: &Jid) -> bool {
        !self.modules.serves(jid.domain()) && !self.modules.muc_domains.contains(jid.domain())
    }

    /// Whether the local user `to` is subscribed to `from`, or has sent it directed presence, as to a room.
    pub(super) fn has_asked_for(&self, to: &Jid, from: &Jid) -> bool {
        let is_shown = |session| self.foreign_recipients.lock().has(session, from);
        to.to_full().is_some_and(is_shown)
            || self.modules.durable.is_loaded(to.bare_str()) && self.is_subscribed(to, from)
    }

    fn is_subscribed(&self, user: &Jid, contact: &Jid) -> bool {
        let contact = self.modules.contacts.contact(&user.bare(), &contact.bare());
        contact.is_ok_and(|contact| contact.is_subscribed_to())
    }

    /// Records presence from another domain for a local user, so that it can be repeated after a split.
    pub(super) fn keep_if_foreign(&self, presence: &Stanza, is_delivered: bool) {
        let (Some(from), Some(to)) = (&presence.from, &presence.to) else { return };
        let is_state = matches!(
            presence.kind,
            Kind::Presence(PresenceType::Available | PresenceType::Unavailable)
        );
        if !is_state || !self.is_foreign(from) {
            return;
        }
        let are_needed =
            self.modules.sessions.may_have_to_catch_up() || !self.modules.unread.is_empty();
        if !are_needed && self.modules.sessions.of(to.bare_str()).is_empty() {
            return;
        }
        let stanza = presence.write();
        let has_left = is_exit(presence);
        let is_crowded = self.foreign_senders.lock().bytes >= CROWDED_BYTES;
        let bytes_max =
            if is_crowded && !self.has_asked_for(to, from) { CROWDED_BYTES } else { BYTES_MAX };
        let mut senders = self.foreign_senders.lock();
        if has_left {
            senders.forget_room(from.bare_str(), to);
        }
        let kept = KeptPresence { at: Instant::now(), stanza, is_delivered };
        senders.insert((from, to), kept, are_needed, bytes_max);
    }

    /// Collects from all nodes the presence that other domains have sent to this node's users in the last
    /// `time`. Returns the latest stanza per sender and recipient, or `None` if a node does not answer.
    pub(super) async fn fetch_foreign_presence(&self, time: Duration) -> Option<LatestPresence> {
        // ages count from the request, so that no stanza looks newer than it is and undoes a later one
        let asked_at = Instant::now();
        let mut latest = LatestPresence::new();
        for (_, answer) in self.modules.cluster.call_all(LATEST, &time).await {
            for (age, stanza) in answer.ok()? {
                let Ok(Stanza { from: Some(from), to: Some(to), .. }) =
                    Stanza::parse_bytes(stanza.clone())
                else {
                    continue;
                };
                let Some(at) = asked_at.checked_sub(age) else { continue };
                let senders = latest.entry(to).or_default();
                if senders.get(&from).is_none_or(|other| other.at < at) {
                    senders.insert(from, KeptPresence { at, stanza, is_delivered: false });
                }
            }
        }
        Some(latest)
    }

    /// Writes to `session` the stanzas in `latest` that it has not received. After a merge (`is_merged`),
    /// writes the others too, because the merge may have overwritten them at the client with older presence.
    pub(super) fn deliver_foreign_presence(
        &self,
        session: &BoundSession,
        latest: &LatestPresence,
        is_merged: bool,
    ) {
        let account = session.jid.bare();
        let login_age = Duration::from_millis(now_millis().saturating_sub(session.login_millis()));
        let mut due = Vec::new();
        for to in [session.jid.as_jid(), account.as_jid()] {
            for (from, kept) in latest.get(to).into_iter().flatten() {
                let is_meant = to.resource().is_some()
                    || session.is_available() && !self.is_subscribed(to, from);
                if is_meant && kept.at.elapsed() <= login_age {
                    due.push((from, to, kept));
                }
            }
        }
        due.compact_sort_by_key(|(_, _, kept)| kept.at);
        let session_ref = SessionRef { owner: self.router.me(), number: session.number };
        for (from, to, kept) in due {
            let is_allowed = Stanza::parse_bytes(kept.stanza.clone())
                .is_ok_and(|stanza| self.modules.may_reach(Way::ToAccount(&stanza)).is_pass())
                && self.modules.may_reach(Way::ToSession(session_ref, &kept.stanza)).is_pass();
            if !is_allowed {
                continue;
            }
            let is_known = self.has_asked_for(to, from);
            // the lock is held during the write, so that newly arriving presence comes after this stanza
            let mut senders = self.foreign_senders.lock();
            let own = senders.latest.get(to).and_then(|senders| senders.get(from));
            let own = own.filter(|own| own.at >= kept.at || own.stanza == kept.stanza);
            let newest = own.unwrap_or(kept).clone();
            // for a bare JID, `is_delivered` does not say which session got the stanza, so it is ignored
            if !newest.is_delivered || is_merged || to.resource().is_none() {
                self.router.write_to_session(session, newest.stanza.clone());
                // unknown senders get the lower limit, so that they cannot fill this node's memory
                let bytes_max = if is_known { BYTES_MAX } else { CROWDED_BYTES };
                let delivered = KeptPresence { is_delivered: true, ..newest };
                senders.insert((from, to), delivered, true, bytes_max);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn presence_from_other_domains_keeps_its_wire_format() {
        let answer = vec![(Duration::from_secs(1), Bytes::from_static(b"p"))];
        let mut wire_format = WireFormatTest::load("router", "presence from other domains");
        wire_format.check_encoding("latest", &LATEST.sample(&Duration::from_secs(2), &answer));
        wire_format.finish();
    }
}
