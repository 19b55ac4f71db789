//! Corrects the presence that clients show, after nodes were apart. Each node keeps *notes* of the addresses
//! whose presence has changed (`recent`), and the nodes exchange them. Each session then gets the current
//! presence of those contacts that are in the notes, or of all its contacts if any notes are incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_session_manager::session::{BoundSession, CONTINUED, SentPresence};
use jabiru_util::supervision::for_each_caught;
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;

use super::recent::{ChangeTimes, Notes, side_of_all_clients};
use super::viewers::forget_told_viewers;
use crate::archive::period::Period;
use crate::extension::Separation;
use crate::extension::reach::Way;
use crate::im::presence::empty_presence;
use crate::presence::Presence;

/// Asks a node for the addresses whose presence it has seen change within the given past time.
const NOTES: Service<Duration, Notes> =
    Service::new(139, "recent changes of presence", Codec::POSTCARD, Codec::POSTCARD).repeatable();

/// Number of sessions whose probes are under way at a time. This is an unmeasured default.
const BATCH_SESSIONS: usize = 256;

/// Maximum size of the payloads of sent directed presence that a session keeps, to repeat them after a split.
/// If a payload was not kept, empty available presence is sent in its place. This is an unmeasured default.
const DIRECTED_BYTES_MAX: usize = 16 << 10;

/// By recipient, the contacts that it may no longer see, but that its client might still show as online.
type FormerContacts = BTreeMap<Jid, BTreeSet<Jid>>;

/// Whether a client uses `session`, and has sent presence or switched on a feature such as roster pushes.
fn has_client_with_state(session: &BoundSession) -> bool {
    let has_presence = {
        let sent = session.sent_presence();
        sent.last.is_some() || !sent.directed_to.is_empty()
    };
    session.stream.adoption().is_none() && (has_presence || session.row().flags != 0)
}

/// Whether contacts might show wrong presence for `session`: it changed while nodes were apart, or the nodes'
/// records of such changes are incomplete.
fn may_be_misreported(session: &BoundSession, separation: &Separation) -> bool {
    !separation.is_complete
        || separation.changed.get(&session.jid.bare()).is_some_and(|all| all.contains(&session.jid))
}

/// Whether the client of `session` has logged in after `at`. Always `false` for a session that has moved,
/// because its age is not the time since the login.
fn has_logged_in_after(session: &BoundSession, at: Instant) -> bool {
    session.row().flags & CONTINUED == 0 && at.elapsed() > session.age()
}

impl Presence {
    pub(in crate::presence) fn serve_notes(self: &Arc<Self>) {
        self.modules.cluster.serve_now(NOTES, self, |this, time| {
            let mut notes = this.recent.lock().of_last(time, Instant::now());
            notes.had_clients |=
                this.modules.sessions.all_local().iter().any(|it| has_client_with_state(it));
            notes
        });
    }

    /// Records that clients may have seen the presence of `from` change. `from` is a session or an occupant.
    pub fn note_change(&self, from: &Jid) {
        self.note(from, None);
    }

    pub(crate) fn note_lost_node(&self, node: NodeId) {
        self.recent.lock().insert_loss(node, Instant::now());
        self.take_over_omissions(node);
    }

    /// Records that this node sends a pubsub event. After a split, that counts as a sign that it had clients.
    pub fn note_event(&self) {
        if self.modules.sessions.may_have_to_catch_up() {
            self.recent.lock().client_left_at = Some(Instant::now());
        }
    }

    pub(in crate::presence) fn note_merge(&self, session: &BoundSession) {
        self.note(session.jid.as_jid(), Some(session.jid.as_jid()));
    }

    pub(in crate::presence) fn note_end(&self, session: &BoundSession) {
        if has_client_with_state(session) {
            self.recent.lock().client_left_at = Some(Instant::now());
        }
    }

    fn note(&self, from: &Jid, to: Option<&Jid>) {
        let are_needed = self.modules.sessions.may_have_to_catch_up();
        let is_crowded = are_needed && self.recent.lock().is_crowded();
        let is_stranger = |to| self.is_foreign(from) && !self.has_asked_for(to, from);
        if is_crowded && to.is_some_and(is_stranger) {
            self.recent.lock().skip(Instant::now());
        } else if are_needed || self.modules.cluster.members().count() > 1 {
            self.recent.lock().insert((from.clone(), to.cloned()), Instant::now(), are_needed);
        }
    }

    /// Records a presence stanza for the local user `to`, so that it can be corrected after a split. Only
    /// `unavailable`, `unsubscribed` and broadcasts from other domains are recorded.
    pub(crate) fn note_routed(&self, stanza: &Stanza, to: &Jid) {
        let (Kind::Presence(kind), Some(from)) = (stanza.kind, &stanza.from) else { return };
        self.keep_if_foreign(stanza, false);
        let is_local = self.modules.serves(from.domain());
        match kind {
            _ if !is_local && to.resource().is_some() => {}
            PresenceType::Unavailable | PresenceType::Unsubscribed => self.note(from, Some(to)),
            PresenceType::Available if !is_local => self.note(from.bare().as_jid(), Some(to)),
            _ => {}
        }
    }

    /// Keeps the content of directed presence to a local user, so that it can be repeated after a split.
    pub(in crate::presence) fn note_directed(
        &self,
        sent: &mut SentPresence,
        stanza: &Stanza,
        to: &Jid,
    ) {
        let kept = &mut sent.directed_content;
        kept.remove(to);
        let bytes: usize = kept.iter().map(|(to, content)| to.as_str().len() + content.len()).sum();
        if stanza.kind == Kind::Presence(PresenceType::Available)
            && self.modules.serves(to.domain())
            && bytes + stanza.payload.len() <= DIRECTED_BYTES_MAX
        {
            kept.insert(to.clone(), Bytes::copy_from_slice(&stanza.payload));
        }
    }

    /// A node that was away may have an outdated roster, and send presence that `to` is not allowed to see.
    /// During catching up, this records such presence, so that the correction withdraws it.
    pub(in crate::presence) fn note_if_unentitled(&self, from: &FullJid, to: &Jid) {
        if self.modules.sessions.is_catching_up.load(Ordering::Relaxed)
            && self.modules.durable.is_loaded(from.as_jid().bare_str())
            && !self.is_entitled(from, to)
        {
            self.note(from.as_jid(), Some(to));
        }
    }

    fn is_entitled(&self, from: &FullJid, to: &Jid) -> bool {
        let presence =
            empty_presence(PresenceType::Available, from.clone().into(), Some(to.clone()));
        self.modules.may_see(&from.bare(), to) != Ok(false) && self.modules.may_pass(&presence)
    }

    /// Sends `sessions` the current presence of their contacts. Returns what has changed, so that rooms and
    /// extensions can make their own corrections. Returns `None` after a failure.
    pub(crate) async fn correct(
        self: &Arc<Self>,
        period: Period,
        sessions: Vec<Arc<BoundSession>>,
    ) -> Option<Arc<Separation>> {
        let mut answers = Vec::new();
        for (node, answer) in self.modules.cluster.call_all(NOTES, &self.time_since(period)).await {
            answers.push((node.id, answer.ok()?));
        }
        let mut own_changes = self.recent.lock().change_times();
        for (_, notes) in answers.iter().filter(|(node, _)| *node != self.router.me()) {
            for (from, _) in notes.all.iter().filter(|(_, to)| to.is_none()) {
                own_changes.remove(from);
            }
        }
        self.correct_by(period, sessions, answers, own_changes).await
    }

    /// Asks the domain services and extensions to give sessions what they have missed of rooms and published
    /// items. Returns whether all succeed.
    pub(crate) async fn correct_rooms_and_items(&self, separation: &Arc<Separation>) -> bool {
        let handle = self.router.handle();
        let mut steps = Vec::from_iter(self.router.services().map(|it| it.catch_up(separation)));
        for hooks in self.router.local_router.presence_hooks() {
            steps.push(hooks.catch_up(&handle, separation));
        }
        let mut is_done = true;
        for step in steps {
            is_done &= step.await;
        }
        is_done
    }

    fn time_since(&self, period: Period) -> Duration {
        Duration::from_micros(self.modules.cluster_micros().saturating_sub(period.first))
    }

    /// Like [`Self::correct`], but the caller has collected the notes of all nodes in `answers`.
    /// `own_changes` has the changes that no other node has noted.
    pub(in crate::presence) async fn correct_by(
        self: &Arc<Self>,
        period: Period,
        mut sessions: Vec<Arc<BoundSession>>,
        answers: Vec<(NodeId, Notes)>,
        own_changes: ChangeTimes,
    ) -> Option<Arc<Separation>> {
        let mut is_complete = !self.router.adoption.absences.is_recording();
        let mut changed = BTreeMap::<BareJid, BTreeSet<FullJid>>::new();
        let mut former = FormerContacts::new();
        let mut foreign = FormerContacts::new();
        let mut withdrawn = BTreeMap::<Jid, BTreeSet<Jid>>::new();
        for (_, notes) in &answers {
            is_complete &= notes.is_complete;
            for (from, to) in notes.all.iter().cloned() {
                match to {
                    Some(to) if self.modules.serves(from.domain()) => {
                        withdrawn.entry(from.clone()).or_default().insert(to.clone());
                        former.entry(to).or_default().insert(from);
                    }
                    Some(to) => {
                        foreign.entry(to).or_default().insert(from);
                    }
                    None => changed.entry(from.bare()).or_default().extend(from.to_full()),
                }
            }
        }
        let all_sessions = sessions.clone();
        let merged = former.iter().filter(|(jid, senders)| senders.contains(*jid));
        let merged: BTreeSet<Jid> = merged.map(|(jid, _)| jid.clone()).collect();
        let time = self.time_since(period);
        let side = side_of_all_clients(&answers);
        if side.is_some() {
            // The node that was away had no clients, so most sessions have missed nothing. Merged and moved
            // sessions may have: a session can have moved from that node, or before that node's rows arrived.
            let has_moved = |it: &BoundSession| it.row().flags & CONTINUED != 0 && it.age() <= time;
            sessions.retain(|session| merged.contains(session.jid.as_jid()) || has_moved(session));
        }
        let separation = Arc::new(Separation { period, sessions, changed, is_complete });
        let shared = Arc::clone(&separation);
        self.correct_each(&separation.sessions, move |this, session| {
            if session.is_available() {
                this.correct_contacts(session, &shared, &own_changes);
                this.withdraw_former_contacts(session, &shared, &former);
            }
            this.direct_again(session, &shared, withdrawn.get(session.jid.as_jid()));
        })
        .await?;
        // covers all sessions, because even a node without clients can have got presence from other servers
        let shared = Arc::clone(&separation);
        let latest = self.fetch_foreign_presence(self.time_since(period)).await?;
        self.correct_each(&all_sessions, move |this, session| {
            let is_merged = merged.contains(session.jid.as_jid());
            this.correct_other_domains(session, &shared, &foreign);
            this.deliver_foreign_presence(session, &latest, is_merged);
            if let Some(side) = side.as_ref().filter(|_| !is_merged) {
                forget_told_viewers(session, side);
            }
        })
        .await?;
        // A session cannot be corrected while its account's rows are unreadable. `unread` keeps what
        // `omissions` needs to correct it later: the start of the period, and the notes.
        self.modules.unread.reach_back(period.first);
        let farewells = answers.into_iter().flat_map(|(_, notes)| notes.all);
        self.modules.unread.keep_farewells_for(&all_sessions, farewells);
        Some(separation)
    }

    async fn correct_each(
        self: &Arc<Self>,
        sessions: &[Arc<BoundSession>],
        correct: impl Fn(&Self, &BoundSession) + Send + Sync + 'static,
    ) -> Option<()> {
        let correct = Arc::new(correct);
        for batch in sessions.chunks(BATCH_SESSIONS) {
            let batch = batch.to_vec();
            let this = Arc::clone(self);
            let correct = Arc::clone(&correct);
            let run = move || for_each_caught(batch, |session| correct(&this, &session));
            spawn_blocking(run).await.ok()?;
            self.modules.cluster.barrier().await;
        }
        Some(())
    }

    fn route_if_allowed(&self, stanza: Stanza) {
        if self.may_send(&stanza) {
            self.router.route(stanza);
        }
    }

    /// Repeats the directed presence of `session` to local users who do not get its broadcasts. `withdrawn`
    /// lists users who may have lost the right to see the session. They get unavailable presence, unless the
    /// session has directed available presence to them since.
    fn direct_again(
        &self,
        session: &BoundSession,
        separation: &Separation,
        withdrawn: Option<&BTreeSet<Jid>>,
    ) {
        // the lock keeps the session's next presence behind the stanzas that are sent here
        let sent = session.sent_presence();
        let is_stranger = |to: &&Jid| {
            self.modules.serves(to.domain())
                && to.bare_str() != session.jid.as_jid().bare_str()
                && (sent.last.is_none() || !self.is_entitled(&session.jid, to))
        };
        let presence =
            |kind, to: &Jid| empty_presence(kind, session.jid.clone().into(), Some(to.clone()));
        for to in withdrawn.into_iter().flatten().filter(is_stranger) {
            if !sent.directed_to.contains(to) {
                self.route_if_allowed(presence(PresenceType::Unavailable, to));
            }
        }
        for to in sent.directed_to.iter().filter(is_stranger) {
            let content = sent.directed_content.get(to).cloned();
            if content.is_some() || may_be_misreported(session, separation) {
                let payload = content.unwrap_or_default();
                self.route_if_allowed(Stanza { payload, ..presence(PresenceType::Available, to) });
            }
        }
    }

    /// Exchanges presence again with contacts at other servers and at components.
    fn correct_other_domains(
        &self,
        session: &BoundSession,
        separation: &Separation,
        foreign: &FormerContacts,
    ) {
        let account = session.jid.bare();
        let senders = foreign.get(account.as_jid());
        let is_doubtful = may_be_misreported(session, separation);
        if !session.is_available() || senders.is_none() && !is_doubtful {
            return;
        }
        let contacts = self.contacts(&account);
        let is_foreign = |contact: &BareJid| !self.modules.serves(contact.domain());
        let watched: BTreeSet<BareJid> =
            contacts.watched(&account, |_| false).into_iter().filter(is_foreign).collect();
        let mut probed = if separation.is_complete { BTreeSet::new() } else { watched.clone() };
        for sender in senders.into_iter().flatten().filter(|it| watched.contains(&it.bare())) {
            // shows the resource as unavailable first: the probe below reports only available resources
            if let Some(gone) = sender.to_full() {
                self.write_farewell(session, &gone);
            }
            probed.insert(sender.bare());
        }
        for contact in probed {
            let from = account.clone().into();
            self.route_if_allowed(empty_presence(PresenceType::Probe, from, Some(contact.into())));
        }
        let sent = session.sent_presence();
        let Some(last) = sent.last.as_ref().filter(|_| is_doubtful) else { return };
        for contact in contacts.watchers(&account, |_| false).into_iter().filter(is_foreign) {
            self.route_if_allowed(Stanza { to: Some(contact.into()), ..last.clone() });
        }
    }

    fn correct_contacts(
        &self,
        session: &BoundSession,
        separation: &Separation,
        own_changes: &ChangeTimes,
    ) {
        let account = session.jid.bare();
        let viewer = session.jid.as_jid();
        let is_doubtful = |contact: &BareJid| {
            separation.changed.contains_key(contact)
                || !separation.is_complete && self.modules.is_online(contact)
        };
        let mut probed = BTreeMap::<NodeId, Vec<Jid>>::new();
        for contact in self.contacts(&account).watched(&account, is_doubtful) {
            if !self.modules.serves(contact.domain()) || !is_doubtful(&contact) {
                continue;
            }
            // the lock makes newly arriving presence wait until the unavailable presence below is written
            let _order = session.directed_from();
            for jid in separation.changed.get(&contact).into_iter().flatten() {
                let is_before_login = own_changes
                    .get(jid.as_jid())
                    .is_some_and(|at| has_logged_in_after(session, *at));
                if !is_before_login && !self.is_available(jid) && self.is_entitled(jid, viewer) {
                    self.write_farewell(session, jid);
                }
            }
            for owner in self.nodes_with_sessions(&contact) {
                probed.entry(owner).or_default().push(contact.clone().into());
            }
        }
        self.send_probes(viewer, probed);
    }

    fn withdraw_former_contacts(
        &self,
        session: &BoundSession,
        separation: &Separation,
        former: &FormerContacts,
    ) {
        let viewer = session.jid.as_jid();
        let mut senders = BTreeSet::new();
        for from in
            [former.get(viewer), former.get(viewer.bare().as_jid())].into_iter().flatten().flatten()
        {
            if let Some(jid) = from.to_full() {
                senders.insert(jid);
            } else if self.modules.accounts.exists(&from.bare()) == Ok(false) {
                // the account was removed while its sessions were out of reach
                senders.extend(separation.changed.get(&from.bare()).into_iter().flatten().cloned());
            }
        }
        let directed_from = session.directed_from();
        for jid in senders {
            let is_viewer = directed_from.contains(&jid) || self.is_entitled(&jid, viewer);
            if !is_viewer || !self.is_available(&jid) {
                self.write_farewell(session, &jid);
            }
        }
    }

    fn write_farewell(&self, session: &BoundSession, from: &FullJid) {
        let to = Some(session.jid.bare().into());
        let farewell = empty_presence(PresenceType::Unavailable, from.clone().into(), to);
        let was_told = session.lost_sessions().contains(from);
        if !was_told && self.modules.may_reach(Way::ToAccount(&farewell)).is_pass() {
            self.router.write_to_session(session, farewell.write());
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn notes_of_presence_keep_their_wire_format() {
        let [from, to] = ["a@b/c", "d@e"].map(|jid| Jid::parse(jid).expect("an address"));
        let notes = Notes { all: vec![(from, Some(to))], is_complete: true, ..Notes::default() };
        let mut wire_format = WireFormatTest::load("router", "recent presence");
        wire_format.check_encoding("notes", &NOTES.sample(&Duration::from_secs(2), &notes));
        wire_format.finish();
    }
}
