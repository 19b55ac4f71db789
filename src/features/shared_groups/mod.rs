//! Shared groups: accounts that have each other in their rosters without a subscription request.
//! Groups come from the configuration, from commands, and from an LDAP directory. One group may
//! have members from all three sources.
//!
//! An account "sees" another account if it has that account in its roster and receives its
//! presence. This relation is not stored: the module `snapshot` computes it from the groups.
//! `ContactStore` merges the resulting contacts with each account's own contacts, so all modules
//! that read contacts get both. When groups change, the module `announcer` notifies the
//! clients.
//!
//! A whole domain can be a member of a group. All its accounts are then members, and an "account
//! search" scans the table of accounts to find them.

mod actions;
pub mod announced;
mod announcer;
pub mod config;
pub mod definition;
mod directory;
pub mod directory_reader;
mod distinguished_name;
mod import;
pub mod of_domain;
pub mod operations;
pub mod snapshot;
mod stored;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use jabiru_accounts::accounts::{ACCOUNTS, AccountStore};
use jabiru_accounts::contacts::ContactStore;
use jabiru_accounts::shared_contacts::DirectoryFault;
use jabiru_feature_base::setup::{Configuration, Setup, SetupError};
use jabiru_router::extension::{AccountEndFuture, AccountEndListener, EndedAccounts, Modules};
use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeConfirmation, ChangeError};
use jabiru_store::engine::StoreError;
use jabiru_util::compact::CompactCollect;
use jabiru_util::supervision::spawn_critical;
use jabiru_util::{error, warn};
use jabiru_xmpp::jid::BareJid;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::feature::Feature;
use crate::shared_groups::announced::AnnouncedGroups;
use crate::shared_groups::config::{DirectoryGroupsConfig, GroupConfig};
use crate::shared_groups::definition::{GroupDefinitions, GroupMember, MEMBERS_MAX};
use crate::shared_groups::snapshot::{DomainAccounts, GroupSnapshot, GroupView};
pub use crate::shared_groups::stored::TABLES;
use crate::shared_groups::stored::{
    COMMANDS, DIRECTORY, DirectoryWriteCounts, RowsInUse, StoredGroups,
};

pub(crate) const FEATURE: Feature = Feature {
    tables: TABLES,
    declare: actions::declare,
    create,
    attach: |router, attachments| {
        let listener = Arc::clone(SharedGroups::of(&router.modules));
        attachments.account_end_listeners.push(listener);
    },
    start: |router| {
        let groups = Arc::clone(SharedGroups::of(&router.modules));
        announcer::start(&router.handle());
        spawn_critical("groups of the directory", groups.follow_directory());
    },
    reload: Some(("group", reload)),
    importer: Some(("group", import::importer)),
    export: actions::export,
    ..Feature::NONE
};

/// Creates the groups, and the contacts of accounts, which include their members.
fn create(setup: &mut Setup<'_>) -> Result<(), SetupError> {
    let configured = config::definitions(setup.config.section::<Vec<GroupConfig>>());
    let directory = setup.config.section::<DirectoryGroupsConfig>().clone();
    let groups =
        SharedGroups::new(Arc::clone(setup.durable), Arc::clone(setup.accounts), configured);
    let groups = Arc::new(groups.with_directory(directory));
    setup.shared.insert(Arc::clone(&groups));
    setup.shared.insert(Arc::new(ContactStore::new(Arc::clone(setup.durable), groups)));
    Ok(())
}

fn reload(modules: &Modules, effective: &mut dyn Configuration, new: &dyn Configuration) {
    let groups = new.section::<Vec<GroupConfig>>();
    SharedGroups::of(modules).configure(config::definitions(groups));
    effective.set_section(groups.clone());
}

/// The pause after an account search is this many times as long as the search itself. So searches
/// take only 2 % of the time, even while an import keeps creating accounts.
const SEARCH_PAUSE_FACTOR: u32 = 50;

/// Minimum pause between two account searches: see [`SEARCH_PAUSE_FACTOR`].
const SEARCH_PAUSE_MIN: Duration = Duration::from_millis(100);

/// How long ordinary roster pushes carry no roster version after a change of the groups. Only
/// accounts in a shared group are affected. This is an unmeasured default, chosen to be enough for
/// announcing a change of a large group.
///
/// The roster version includes the group change at once, but clients are told of the change one
/// after another. If an unrelated push carried that version, a client could wrongly consider its
/// roster up to date.
const SETTLE_TIME: Duration = Duration::from_secs(60);

/// Where groups and their members are defined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupSource {
    /// In the sections `[[group]]` of the configuration.
    Configuration,
    /// By commands of operators.
    Command,
    /// In a company's directory (LDAP).
    Directory,
}

impl GroupSource {
    /// The name of the source in commands and in the HTTP API.
    pub fn word(self) -> &'static str {
        match self {
            Self::Configuration => "configuration",
            Self::Command => "command",
            Self::Directory => "directory",
        }
    }
}

/// The shared groups of this cluster, from all sources.
#[derive(Debug)]
pub struct SharedGroups {
    durable: Arc<DurableTables>,
    accounts: Arc<AccountStore>,
    command_groups: StoredGroups,
    directory_groups: StoredGroups,
    directory: DirectoryGroupsConfig,
    directory_fault: Mutex<Option<DirectoryFault>>,
    /// Tracks when this node must reload the LDAP groups from the store.
    directory_rows: Mutex<RowsInUse>,
    configured: RwLock<Arc<GroupDefinitions>>,
    /// Number of times that a reload of the configuration has replaced `configured`.
    configured_changes: AtomicU64,
    current: RwLock<CurrentGroups>,
    /// The value of [`SharedGroups::version`] at the last computation, if that computation found no
    /// groups. `u64::MAX` if there are groups, or before the first computation.
    ///
    /// While the current version equals `empty_at`, there are no groups, and lookups return at
    /// once. The shortcut exists because many installations have no groups.
    empty_at: AtomicU64,
    /// The result of the last account search. Locked while the groups are computed.
    search: Mutex<DomainMemberSearch>,
    announced: AnnouncedGroups,
}

/// The groups as they were last computed.
#[derive(Debug)]
struct CurrentGroups {
    /// The value of [`SharedGroups::version`] when the groups were computed.
    version: u64,
    snapshot: Arc<GroupSnapshot>,
    /// The LDAP groups as they were when `snapshot` was computed.
    directory_groups: Arc<GroupDefinitions>,
    changed_at: Option<Instant>,
}

/// The result of the last account search. For each domain that is a group member, the result lists
/// the domain's accounts.
#[derive(Debug, Default)]
struct DomainMemberSearch {
    domain_accounts: DomainAccounts,
    /// Domains with more than [`MEMBERS_MAX`] accounts, whose accounts are therefore missing from
    /// `domain_accounts`. They are recorded so that each domain is logged only once.
    large_domains: BTreeSet<Box<str>>,
    /// Number of writes to the table `accounts` at the time of the last search. If the number has
    /// changed, accounts may have been created or removed, and a new search is needed.
    account_changes: u64,
    next_search: Option<Instant>,
}

impl AccountEndListener for SharedGroups {
    fn begin(
        self: Arc<Self>,
        modules: Arc<Modules>,
        ended: Arc<EndedAccounts>,
    ) -> AccountEndFuture<Vec<BareJid>> {
        Box::pin(async move {
            for account in ended.unused(&modules, ended.accounts())? {
                self.remove_account(&account).await?;
            }
            Ok(Vec::new())
        })
    }
}

impl SharedGroups {
    /// Returns the groups that the server has stored in `modules` at its start.
    ///
    /// # Panics
    /// If they are not in [`Modules::shared`].
    pub fn of(modules: &Modules) -> &Arc<Self> {
        modules.shared.get().expect("the server adds the groups when it starts")
    }

    /// Creates the shared groups from those that are stored in `durable` and those in the
    /// configuration.
    pub fn new(
        durable: Arc<DurableTables>,
        accounts: Arc<AccountStore>,
        configured: GroupDefinitions,
    ) -> Self {
        let stored = |table| StoredGroups::new(Arc::clone(&durable), table);
        Self {
            accounts,
            command_groups: stored(&COMMANDS),
            directory_groups: stored(&DIRECTORY),
            directory: DirectoryGroupsConfig::default(),
            directory_fault: Mutex::default(),
            directory_rows: Mutex::default(),
            durable,
            configured: RwLock::new(Arc::new(configured)),
            configured_changes: AtomicU64::new(0),
            current: RwLock::new(CurrentGroups {
                version: u64::MAX,
                snapshot: Arc::default(),
                directory_groups: Arc::default(),
                changed_at: None,
            }),
            empty_at: AtomicU64::new(u64::MAX),
            search: Mutex::default(),
            announced: AnnouncedGroups::default(),
        }
    }

    /// Adds the groups of an LDAP directory, which [`Self::follow_directory`] reads.
    #[must_use]
    pub fn with_directory(self, directory: DirectoryGroupsConfig) -> Self {
        Self { directory, ..self }
    }

    /// Uses `configured` in place of the groups that came from the configuration file. Called after
    /// a reload of the configuration.
    pub fn configure(&self, configured: GroupDefinitions) {
        *self.configured.write() = Arc::new(configured);
        self.configured_changes.fetch_add(1, Ordering::AcqRel);
    }

    /// The groups of the configuration, which commands cannot change.
    pub fn configured(&self) -> Arc<GroupDefinitions> {
        Arc::clone(&self.configured.read())
    }

    /// The groups that operators have defined by commands.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn read_command_groups(&self) -> Result<GroupDefinitions, StoreError> {
        self.command_groups.read()
    }

    /// Stores changes to the command-defined groups, by writing the differences between `before`
    /// and `after`. `before` must be the result of [`Self::read_command_groups`].
    ///
    /// # Errors
    /// [`ChangeError`]. Some of the groups may have been changed nevertheless.
    async fn save_command_groups(
        &self,
        before: &GroupDefinitions,
        after: &GroupDefinitions,
        stated: Option<stored::StatedRows<'_>>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        self.command_groups.save(before, after, stated).await
    }

    /// All groups, with the members from all sources.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn all(&self) -> Result<GroupDefinitions, StoreError> {
        self.by_source().map(merge_sources)
    }

    /// Returns the groups of each source separately, in order of precedence. If several sources
    /// define the same property of a group, [`merge_sources`] uses the value from the earliest
    /// source in this list.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn by_source(&self) -> Result<[(GroupSource, GroupDefinitions); 3], StoreError> {
        if self.directory.is_on() {
            // the first snapshot reads the groups of the directory from the store
            drop(self.snapshot());
        }
        let current = self.current.read();
        let directory_groups = Arc::clone(&current.directory_groups);
        drop(current);
        self.with_directory_groups(&directory_groups)
    }

    /// Returns the groups of each source separately, in order of precedence: configuration,
    /// commands, LDAP directory. The caller supplies the LDAP groups in `directory_groups`.
    fn with_directory_groups(
        &self,
        directory_groups: &GroupDefinitions,
    ) -> Result<[(GroupSource, GroupDefinitions); 3], StoreError> {
        Ok([
            (GroupSource::Configuration, GroupDefinitions::clone(&self.configured())),
            (GroupSource::Command, self.command_groups.read()?),
            (GroupSource::Directory, directory_groups.clone()),
        ])
    }

    /// The groups as an account sees them. `None` if the account is in no group.
    pub fn view(&self, account: &BareJid) -> Option<GroupView> {
        (self.empty_at.load(Ordering::Acquire) != self.version())
            .then(|| self.snapshot())?
            .view(account)
    }

    /// The current groups. They are computed anew if the configuration or a command has changed
    /// them.
    pub fn snapshot(&self) -> Arc<GroupSnapshot> {
        let current = self.current.read();
        if current.version == self.version() {
            return Arc::clone(&current.snapshot);
        }
        drop(current);
        let mut search = self.search.lock();
        // another thread may have computed the groups by now
        let current = self.current.read();
        if current.version == self.version() {
            return Arc::clone(&current.snapshot);
        }
        drop(current);
        self.compute(&mut search)
    }

    /// Returns the current groups. Unlike [`Self::snapshot`], this function also reloads changed
    /// LDAP groups from the store, and runs an account search if one is due. Both can be slow, so
    /// call it on a thread that may block.
    pub fn snapshot_with_accounts(&self) -> Arc<GroupSnapshot> {
        let snapshot = self.snapshot();
        let mut search = self.search.lock();
        let begun = Instant::now();
        let is_search_due = self.is_due(&search, begun);
        let needs_search = is_search_due && !snapshot.is_empty();
        if !needs_search && self.new_directory_rows().is_none() {
            return snapshot;
        }
        if !is_search_due {
            // the accounts that the last search has found are used again
            return self.compute(&mut search);
        }
        search.account_changes = self.durable.table_write_count(&ACCOUNTS);
        search.domain_accounts.clear();
        let snapshot = self.compute(&mut search);
        let pause = begun.elapsed().saturating_mul(SEARCH_PAUSE_FACTOR).max(SEARCH_PAUSE_MIN);
        search.next_search = Some(Instant::now() + pause);
        snapshot
    }

    /// Whether [`Self::snapshot_with_accounts`] may return a newer snapshot than the one with this
    /// number.
    pub fn is_outdated(&self, number: u64) -> bool {
        let is_current = {
            let current = self.current.read();
            current.version == self.version() && current.snapshot.number() == number
        };
        let is_empty = self.empty_at.load(Ordering::Acquire) == self.version();
        // if the lock is taken, another thread is computing the groups already
        let search = || self.search.try_lock();
        let is_due = || search().is_some_and(|search| self.is_due(&search, Instant::now()));
        !is_current || self.new_directory_rows().is_some() || (!is_empty && is_due())
    }

    /// Returns a receiver that is notified after each commit to the database, because any commit
    /// may have changed the groups. The value in the channel has no meaning. Changes of the
    /// configuration are not reported.
    pub fn watch_commits(&self) -> watch::Receiver<u64> {
        self.durable.watch_commits()
    }

    /// Removes a deleted account from all groups to which commands have added it. Otherwise a new
    /// account with the same name would be a member of these groups.
    ///
    /// # Errors
    /// [`ChangeError`] if the change cannot be stored.
    async fn remove_account(&self, account: &BareJid) -> Result<(), ChangeError> {
        let before = self.command_groups.read()?;
        let mut after = before.clone();
        let member = GroupMember::Account(account.clone(), String::new());
        for group in after.values_mut() {
            group.remove(&member);
        }
        if before != after {
            self.command_groups.save(&before, &after, None).await?;
        }
        Ok(())
    }

    fn is_due(&self, search: &DomainMemberSearch, now: Instant) -> bool {
        search.account_changes != self.durable.table_write_count(&ACCOUNTS)
            && search.next_search.is_none_or(|time| time <= now)
    }

    /// A counter that increases when the configuration or a command changes a group.
    /// [`Self::snapshot`] recomputes the groups when the counter has changed.
    ///
    /// The counter ignores LDAP groups. Otherwise a change of these groups would make `snapshot`
    /// reload them, which can be slow. [`Self::snapshot_with_accounts`] reloads them instead.
    fn version(&self) -> u64 {
        let configured = self.configured_changes.load(Ordering::Acquire);
        self.command_groups.changes().wrapping_add(configured)
    }

    /// Checks whether the LDAP groups must be reloaded from the store. If so, returns the current
    /// write counters of their rows.
    ///
    /// After reloading, the caller passes the result to [`RowsInUse::set_read`]. Then only later
    /// writes cause another reload.
    fn new_directory_rows(&self) -> Option<DirectoryWriteCounts> {
        let mut rows = self.directory_rows.lock();
        let counts = DirectoryWriteCounts::of(&self.durable);
        (self.directory.is_on() && rows.are_outdated(counts, Instant::now())).then_some(counts)
    }

    /// Computes the groups anew. If the sources cannot be read, returns the previous groups.
    fn compute(&self, search: &mut DomainMemberSearch) -> Arc<GroupSnapshot> {
        // read the version before the groups, so that a change in the meantime causes another
        // computation
        let version = self.version();
        let current = self.current.read();
        let previous = Arc::clone(&current.snapshot);
        let directory_groups = Arc::clone(&current.directory_groups);
        drop(current);
        let new_rows = self.new_directory_rows();
        let directory_groups = match new_rows {
            Some(_) => self.directory_groups.read().map(Arc::new),
            None => Ok(directory_groups),
        };
        let definitions = directory_groups.and_then(|directory_groups| {
            let definitions = merge_sources(self.with_directory_groups(&directory_groups)?);
            self.search_domains(&definitions, search)?;
            Ok((definitions, directory_groups))
        });
        let (definitions, directory_groups) = match definitions {
            Ok(definitions) => definitions,
            Err(error) => {
                warn!(%error, "cannot read the shared groups; they stay as they are");
                return previous;
            }
        };
        // accounts of a directory have no row in the table of accounts before their first login
        let in_directory: HashSet<&BareJid> =
            directory_groups.values().flat_map(|group| group.accounts.keys()).collect();
        let exists =
            |jid: &BareJid| in_directory.contains(jid) || self.accounts.exists(jid).unwrap_or(true);
        let snapshot = GroupSnapshot::new(&definitions, &search.domain_accounts, exists);
        let is_changed = !snapshot.is_equivalent(&previous);
        if let Some(counts) = new_rows {
            let mut rows = self.directory_rows.lock();
            rows.set_read(counts);
        }
        let mut current = self.current.write();
        if is_changed {
            current.snapshot = Arc::new(snapshot.with_number(previous.number() + 1));
            current.changed_at = Some(Instant::now());
        }
        current.version = version;
        current.directory_groups = Arc::clone(&directory_groups);
        let empty_at = if current.snapshot.is_empty() { version } else { u64::MAX };
        self.empty_at.store(empty_at, Ordering::Release);
        Arc::clone(&current.snapshot)
    }

    /// Finds the accounts of each domain that is a member of one of `groups`, and adds them to
    /// `search`. Skips domains that are already in `search`.
    fn search_domains(
        &self,
        groups: &GroupDefinitions,
        search: &mut DomainMemberSearch,
    ) -> Result<(), StoreError> {
        let domains =
            groups.values().flat_map(|group| &group.domains).map(|domain| domain.as_str());
        let domains: BTreeSet<&str> =
            domains.filter(|domain| !search.domain_accounts.contains_key(*domain)).collect_set();
        for domain in domains {
            let mut members = self.accounts.of_domain(domain, MEMBERS_MAX + 1)?;
            if members.len() <= MEMBERS_MAX {
                search.large_domains.remove(domain);
            } else {
                members.clear();
                if search.large_domains.insert(domain.into()) {
                    error!(
                        domain,
                        "the domain has more than {MEMBERS_MAX} accounts: they are left out of its shared groups"
                    );
                }
            }
            search.domain_accounts.insert(domain.into(), members.into());
        }
        Ok(())
    }
}

/// Merges the groups of all sources. Each resulting group has the members from all sources. Its
/// `label` and `sees` fields each come from the first source that sets them.
pub fn merge_sources(sources: [(GroupSource, GroupDefinitions); 3]) -> GroupDefinitions {
    let mut all = GroupDefinitions::new();
    for (name, definition) in sources.into_iter().flat_map(|(_, groups)| groups) {
        all.entry(name).or_default().merge(definition);
    }
    all
}
