//! Records which state of the shared groups each client of this node knows. Shared groups are
//! server-defined groups whose members are contacts automatically. A state is a numbered
//! `GroupSnapshot`. When the groups change, the module `announcer` announces the change to one
//! client after another, so for a while clients know different states.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use dashmap::DashMap;
use jabiru_accounts::shared_contacts::{DirectoryFault, SharedContactView, SharedContacts};
use jabiru_host::hash::DefaultHashBuilder;
use jabiru_util::compact::CompactCollect;
use jabiru_xmpp::jid::BareJid;
use parking_lot::{Mutex, RwLock};

use crate::shared_groups::snapshot::{GroupSnapshot, GroupSnapshotDiff};
use crate::shared_groups::{SETTLE_TIME, SharedGroups};

/// The state of the shared groups that each client of this node knows.
#[derive(Debug, Default)]
pub struct AnnouncedGroups {
    /// The latest state that every client of this node knows.
    known_to_all: RwLock<Arc<GroupSnapshot>>,
    /// For each session, the state that the groups had when the session last fetched its roster. A
    /// session is listed only if that state is newer than `known_to_all`.
    roster_snapshots: SessionGroupSnapshots,
    /// For each session, the state that was last used to choose the recipients of the session's
    /// presence. A session is listed only if that state is newer than `known_to_all`.
    presence_snapshots: SessionGroupSnapshots,
}

/// A state of the shared groups for each session. The key is the session's number.
type SessionGroupSnapshots = DashMap<u64, Arc<GroupSnapshot>, DefaultHashBuilder>;

/// A change of the groups that is being announced to clients.
#[derive(Debug)]
pub struct GroupUpdate {
    old: Arc<GroupSnapshot>,
    /// The state after the change.
    pub new: Arc<GroupSnapshot>,
    /// Cached differences between `new` and earlier states that sessions know. The key is the
    /// number of the earlier state.
    diffs: Mutex<HashMap<u64, Arc<GroupSnapshotDiff>>>,
}

impl GroupUpdate {
    /// Creates the update that leads from the state `old` to the state `new`.
    pub fn new(old: Arc<GroupSnapshot>, new: Arc<GroupSnapshot>) -> Self {
        Self { old, new, diffs: Mutex::default() }
    }

    /// Returns the changes that a session does not know yet, or `None` if there are none.
    ///
    /// Normally a session knows the state before this update, `self.old`. `later` lists the
    /// exceptions: the sessions that know a later state, each with that state.
    fn diff_for_session(
        &self,
        later: &SessionGroupSnapshots,
        session: u64,
    ) -> Option<Arc<GroupSnapshotDiff>> {
        let known = later.get(&session).map(|known| Arc::clone(&known));
        let known = known.unwrap_or_else(|| Arc::clone(&self.old));
        (known.number() < self.new.number()).then(|| {
            let mut diffs = self.diffs.lock();
            let diff = diffs.entry(known.number()).or_insert_with(|| {
                Arc::new(GroupSnapshotDiff::between(Arc::clone(&known), Arc::clone(&self.new)))
            });
            Arc::clone(diff)
        })
    }
}

impl AnnouncedGroups {
    /// The latest state that every client of this node knows.
    pub fn known_to_all(&self) -> Arc<GroupSnapshot> {
        Arc::clone(&self.known_to_all.read())
    }

    /// Records that all clients know this state of the groups.
    pub fn set_known_to_all(&self, known: Arc<GroupSnapshot>) {
        let number = known.number();
        *self.known_to_all.write() = known;
        self.roster_snapshots.retain(|_, later| later.number() > number);
        self.presence_snapshots.retain(|_, later| later.number() > number);
    }

    /// Returns the changes in `update` that the session's client does not have in its roster yet,
    /// or `None` if there are none.
    pub fn roster_diff(
        &self,
        update: &GroupUpdate,
        session: u64,
    ) -> Option<Arc<GroupSnapshotDiff>> {
        update.diff_for_session(&self.roster_snapshots, session)
    }

    /// Returns the difference between two states of the groups, to find out who starts or stops
    /// receiving the session's presence. The old state is the one that was last used to choose the
    /// recipients. The new state is `update.new`. Returns `None` if the session is already up to
    /// date.
    pub fn presence_diff(
        &self,
        update: &GroupUpdate,
        session: u64,
    ) -> Option<Arc<GroupSnapshotDiff>> {
        update.diff_for_session(&self.presence_snapshots, session)
    }

    /// Records `groups` as the state that was used to choose the recipients of the session's
    /// presence.
    pub fn note_presence(&self, session: u64, groups: Arc<GroupSnapshot>) {
        self.presence_snapshots.insert(session, groups);
    }
}

impl SharedGroups {
    /// Returns the record that tracks, for each client of this node, the state of the groups that
    /// the client knows.
    pub fn announced(&self) -> &AnnouncedGroups {
        &self.announced
    }

    /// The current groups. `None` if all clients of this node already know them.
    fn unannounced(&self) -> Option<Arc<GroupSnapshot>> {
        let now = self.snapshot();
        (now.number() != self.announced.known_to_all().number()).then_some(now)
    }
}

impl SharedContacts for SharedGroups {
    fn of_account(&self, account: &BareJid) -> Option<Arc<dyn SharedContactView>> {
        Some(Arc::new(self.view(account)?))
    }

    fn announced_of_account(&self, account: &BareJid) -> (u64, Option<Arc<dyn SharedContactView>>) {
        let known = self.announced.known_to_all();
        (known.number(), known.view(account).map(|view| Arc::new(view) as _))
    }

    fn is_empty(&self) -> bool {
        self.snapshot().is_empty()
    }

    fn are_changing(&self) -> bool {
        let current = self.current.read();
        current.changed_at.is_some_and(|changed| changed.elapsed() < SETTLE_TIME)
    }

    fn note_roster_request(&self, session: u64) {
        if let Some(groups) = self.unannounced() {
            self.announced.roster_snapshots.insert(session, groups);
        }
    }

    fn note_first_presence(&self, session: u64) {
        if let Some(groups) = self.unannounced() {
            self.announced.note_presence(session, groups);
        }
    }

    fn directory_fault(&self) -> Option<DirectoryFault> {
        self.directory_fault.lock().clone()
    }

    fn former_watchers(
        &self,
        session: u64,
        account: &BareJid,
        current: &[BareJid],
    ) -> Vec<BareJid> {
        let Some(groups) = self.unannounced() else { return Vec::new() };
        let known = self.announced.presence_snapshots.get(&session).map(|known| Arc::clone(&known));
        let known = known.unwrap_or_else(|| self.announced.known_to_all());
        if known.number() >= groups.number() {
            return Vec::new();
        }
        let current: BTreeSet<&BareJid> = current.iter().collect_set();
        let former_view = known.view(account);
        let former = former_view.iter().flat_map(|view| view.watchers());
        former.filter(|jid| !current.contains(jid)).cloned().collect()
    }
}
