//! Stores shared groups in the replicated database. These are the groups that operators define with
//! commands, and those that a node has read from an LDAP directory. Each member has a row of its
//! own, so that both sides of a network split can add members to the same group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeConfirmation, ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::schema::{Place, TableSchema};
use jabiru_store::table::GlobalTable;
use jabiru_util::compact::CompactCollect;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, Domain};
use serde::{Deserialize, Serialize};

use crate::shared_groups::definition::{GroupDefinition, GroupDefinitions, GroupMember};

/// Maximum number of rows that are written in one transaction. The keys of this many rows take less
/// than 300 KiB, which leaves room for the values within the size limit of a transaction
/// (`CHANGE_BYTES_MAX`).
const BATCH_ROWS_MAX: usize = 128;

/// A table of groups. A key consists of the group's name and, in a member's row, a NUL and the
/// member's address.
type GroupTable = GlobalTable<[u8], Bytes>;

/// The groups that operators define with commands.
pub(super) const COMMANDS: GroupTable =
    GlobalTable::global(29, "shared groups").stored_at(Place::settings("shared groups"));

/// The groups from the LDAP directory.
pub(super) const DIRECTORY: GroupTable = GlobalTable::global(30, "groups of the directory")
    .stored_at(Place::settings("groups of the directory"));

/// The time at which a node last read the LDAP directory.
const DIRECTORY_READ: GlobalTable<(), Bytes> = GlobalTable::global(31, "reading of the directory")
    .stored_at(Place::settings("reading of the directory"));

/// The tables of shared groups.
pub const TABLES: &[TableSchema] =
    &[COMMANDS.schema(), DIRECTORY.schema(), DIRECTORY_READ.schema()];

/// How long this node waits for the rest of an incomplete update of the LDAP groups. After that,
/// this node uses the rows that have arrived. This is an unmeasured default, chosen to be longer
/// than one transaction takes.
///
/// One node writes an update in several transactions, and marks the end with a
/// [`DirectoryReadRow`]. If the writing node stops halfway, the marker never arrives.
const READ_TIME_DELAY_MAX: Duration = Duration::from_secs(10);

/// The row of a group, without its members. Its host and its description follow, if it has any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct GroupRow {
    label: String,
    sees: Option<BTreeSet<String>>,
}

/// The row of a group's member. New fields are only ever added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct GroupMemberRow {
    name: String,
}

/// The row that records when the LDAP directory was most recently read. It is written after the
/// rows of the groups, and so marks an update as complete.
///
/// To keep the stored format compatible, add new fields only at the end of the struct.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DirectoryReadRow {
    /// When the node read the directory, in seconds since 1970.
    read_at: u64,
}

/// When a node last read the LDAP directory, in seconds since 1970. `None` if no node has.
///
/// # Errors
/// [`StoreError`] if the store cannot be read.
pub(super) fn directory_read_at(durable: &DurableTables) -> Result<Option<u64>, StoreError> {
    let row = durable.global().get(&DIRECTORY_READ, &())?;
    // a row that cannot be decoded counts as missing
    let decode = |row: &[u8]| postcard::take_from_bytes(row).ok().map(|(row, _)| row);
    let row: Option<DirectoryReadRow> = row.and_then(|row| decode(&row));
    Ok(row.map(|row| row.read_at))
}

/// A change that stores the time at which a node has read the LDAP directory. If `read_at` is
/// `None`, it removes the stored time, because the directory is no longer read.
pub(super) fn directory_read_change(read_at: Option<u64>) -> DurableChange {
    match read_at {
        Some(read_at) => DIRECTORY_READ.put(&(), &encode(&DirectoryReadRow { read_at }).into()),
        None => DIRECTORY_READ.remove(&()),
    }
}

/// The write counters of the rows that store the LDAP groups. If the counters are unchanged, the
/// rows are unchanged too.
#[derive(Debug, Clone, Copy)]
pub(super) struct DirectoryWriteCounts {
    /// Write counter of the [`DirectoryReadRow`].
    readings: u64,
    /// Write counter of the rows of groups and members.
    groups: u64,
}

impl DirectoryWriteCounts {
    /// Returns the current write counters of this node's store.
    pub(super) fn of(durable: &DurableTables) -> Self {
        // the order matters: if `readings` includes an update from the directory, `groups` must
        // include all rows of that update
        let readings = durable.global().write_count(&DIRECTORY_READ);
        let groups = durable.global().write_count(&DIRECTORY);
        Self { readings, groups }
    }
}

/// Tracks when this node must reload the LDAP groups from the store.
///
/// An update of the groups arrives in many transactions, and should not be used while it is
/// incomplete. So this node keeps the old groups until one of these things happens:
/// - The last row of the update, the `DirectoryReadRow`, arrives in this node's store.
/// - No further row has arrived for [`READ_TIME_DELAY_MAX`].
#[derive(Debug, Default)]
pub(super) struct RowsInUse {
    /// The store's write counters for the LDAP groups, as they were when this node last loaded the
    /// groups. `None` before the first load.
    counts: Option<DirectoryWriteCounts>,
    /// The progress of an update of the LDAP groups that is still arriving. `None` if this node has
    /// loaded all stored changes.
    ///
    /// The pair holds the write counter of the groups' rows, and the time at which this node first
    /// saw the counter's current value. Together they tell how long no further row has arrived.
    unused: Option<(u64, Instant)>,
}

impl RowsInUse {
    /// Whether this node must load the LDAP groups from the store again. `present` holds the
    /// current write counters of the groups' rows.
    pub(super) fn are_outdated(&mut self, present: DirectoryWriteCounts, now: Instant) -> bool {
        let Some(counts) = &mut self.counts else { return true };
        if counts.groups == present.groups {
            // the directory may have been read without a change
            (*counts, self.unused) = (present, None);
            return false;
        }
        let unused = self.unused.filter(|(groups, _)| *groups == present.groups);
        let (_, since) = *self.unused.insert(unused.unwrap_or((present.groups, now)));
        counts.readings != present.readings || now.duration_since(since) >= READ_TIME_DELAY_MAX
    }

    /// Records that this node has loaded the LDAP groups from the store.
    ///
    /// `counts` holds the write counters of the groups' rows from before the load began.
    /// `are_outdated` detects further writes by comparing with `counts`. If the caller took
    /// `counts` after the load, a write during the load could go unnoticed.
    pub(super) fn set_read(&mut self, counts: DirectoryWriteCounts) {
        *self = Self { counts: Some(counts), unused: None };
    }
}

/// The rows of a group that a command names. The other side of a split may have changed them.
#[derive(Debug, Clone, Copy)]
pub(super) enum StatedRows<'a> {
    Settings(&'a str),
    Members(&'a str, &'a [GroupMember]),
}

/// The stored groups of one source: those that commands define, or those of the directory.
#[derive(Debug)]
pub(super) struct StoredGroups {
    durable: Arc<DurableTables>,
    table: &'static GroupTable,
}

impl StoredGroups {
    pub(super) fn new(durable: Arc<DurableTables>, table: &'static GroupTable) -> Self {
        Self { durable, table }
    }

    /// A number that increases with each change of the groups' rows.
    pub(super) fn changes(&self) -> u64 {
        self.durable.global().write_count(self.table)
    }

    /// Reads the groups from the store: either those that commands define, or those of the LDAP
    /// directory. `self.owner` selects which.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub(super) fn read(&self) -> Result<GroupDefinitions, StoreError> {
        let mut groups = GroupDefinitions::new();
        for (key, row) in self.durable.global().all(self.table)? {
            if decode_row(&mut groups, &key, &row).is_none() {
                warn!("cannot decode a row of a shared group");
            }
        }
        Ok(groups)
    }

    /// Writes the rows in which the groups `before` and `after` differ, and the `stated` ones.
    ///
    /// # Errors
    /// [`ChangeError`]. Some of the rows may have been written nevertheless.
    pub(super) async fn save(
        &self,
        before: &GroupDefinitions,
        after: &GroupDefinitions,
        stated: Option<StatedRows<'_>>,
    ) -> Result<ChangeConfirmation, ChangeError> {
        let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect_set();
        let changes = names
            .into_iter()
            .flat_map(|name| row_changes(self.table, name, before.get(name), after.get(name)));
        let mut changes: Vec<DurableChange> = changes.collect();
        if let Some(stated) = stated.filter(|_| self.durable.may_be_stale()) {
            let (name, mut keys) = match stated {
                StatedRows::Settings(name) => (name, BTreeSet::from([name.as_bytes().to_vec()])),
                StatedRows::Members(name, members) => {
                    (name, members.iter().map(|one| member_key(name, &address(one))).collect_set())
                }
            };
            for (_, key) in changes.iter().filter_map(|change| self.table.row_of(change)) {
                keys.remove(&key);
            }
            let mut rows = row_changes(self.table, name, None, after.get(name));
            rows.retain(|row| self.table.row_of(row).is_some_and(|(_, key)| keys.contains(&key)));
            changes.extend(rows);
        }
        let nodes = self.durable.cluster().members().count();
        let mut confirmation =
            ChangeConfirmation { nodes: u32::try_from(nodes).unwrap_or(1), late: 0 };
        for batch in changes.chunks(BATCH_ROWS_MAX) {
            confirmation = self.durable.change(batch).await?;
        }
        Ok(confirmation)
    }
}

/// Returns the rows of an imported group, as if commands had defined it: first the row of the
/// group, then those of its members.
pub(super) fn import_changes(name: &str, group: &GroupDefinition) -> Vec<DurableChange> {
    row_changes(&COMMANDS, name, None, Some(group))
}

/// Returns the row changes that turn the group `before` into `after`. `None` stands for a group
/// that does not exist. `owner` is the key prefix: [`COMMANDS`] or [`DIRECTORY`]. When a group is
/// removed, the rows of its members are removed before the group's own row, so that an interrupted
/// removal can be repeated.
fn row_changes(
    table: &GroupTable,
    name: &str,
    before: Option<&GroupDefinition>,
    after: Option<&GroupDefinition>,
) -> Vec<DurableChange> {
    let mut changes = Vec::new();
    let members = |definition: Option<&GroupDefinition>| -> BTreeSet<GroupMember> {
        definition.into_iter().flat_map(GroupDefinition::members).collect_set()
    };
    let (old, new) = (members(before), members(after));
    let group_key = name.as_bytes();
    let group_row = |definition: &GroupDefinition| {
        let GroupDefinition { label, sees, host, description, .. } = definition;
        let mut row = encode(&GroupRow { label: label.clone(), sees: sees.clone() });
        if !host.is_empty() || !description.is_empty() {
            row.extend(encode(&(host, description)));
        }
        row
    };
    let (old_row, new_row) = (before.map(group_row), after.map(group_row));
    if let Some(row) = new_row.clone().filter(|_| old_row != new_row) {
        changes.push(table.put(group_key, &row.into()));
    }
    let addresses = |members: &BTreeSet<GroupMember>| -> BTreeSet<String> {
        members.iter().map(address).collect_set()
    };
    let (old_addresses, new_addresses) = (addresses(&old), addresses(&new));
    for removed in old_addresses.difference(&new_addresses) {
        changes.push(table.remove(&member_key(name, removed)));
    }
    for member in new.difference(&old) {
        let row = match member {
            GroupMember::Account(_, name) => GroupMemberRow { name: name.clone() },
            GroupMember::Domain(_) => GroupMemberRow { name: String::new() },
        };
        let key = member_key(name, &address(member));
        changes.push(table.put(&key, &encode(&row).into()));
    }
    if old_row.is_some() && new_row.is_none() {
        changes.push(table.remove(group_key));
    }
    changes
}

pub(super) fn address(member: &GroupMember) -> String {
    match member {
        GroupMember::Account(jid, _) => jid.to_string(),
        GroupMember::Domain(domain) => domain.to_string(),
    }
}

pub(super) fn member_key(group: &str, member: &str) -> Vec<u8> {
    format!("{group}\0{member}").into_bytes()
}

/// Decodes the row of a group or of a member, and adds its content to `groups`. Returns `None` if
/// the row cannot be decoded.
///
/// A member's row is enough to create its group. The group's own row may be missing after a network
/// split, if one side removed the group while the other added the member.
fn decode_row(groups: &mut GroupDefinitions, key: &[u8], row: &[u8]) -> Option<()> {
    let key = std::str::from_utf8(key).ok()?;
    let (name, member) = match key.split_once('\0') {
        Some((name, member)) => (name, Some(member)),
        None => (key, None),
    };
    let group = groups.entry(name.to_owned()).or_default();
    match member {
        None => {
            let (group_row, rest): (GroupRow, _) = postcard::take_from_bytes(row).ok()?;
            (group.label, group.sees) = (group_row.label, group_row.sees);
            (group.host, group.description) = postcard::from_bytes(rest).unwrap_or_default();
        }
        Some(member) if member.contains('@') => {
            let (member_row, _): (GroupMemberRow, _) = postcard::take_from_bytes(row).ok()?;
            group.accounts.insert(BareJid::parse(member).ok()?, member_row.name);
        }
        Some(member) => drop(group.domains.insert(Domain::parse(member).ok()?)),
    }
    Some(())
}

fn encode(row: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(row).expect("it has only fields that postcard knows")
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    fn definition(label: &str, sees: Option<&str>, members: &[&str]) -> GroupDefinition {
        let sees = sees.map(|name| BTreeSet::from([name.to_owned()]));
        let mut definition =
            GroupDefinition { label: label.into(), sees, ..GroupDefinition::default() };
        members.iter().for_each(|member| definition.add(member.parse().expect("a member")));
        definition
    }

    #[test]
    fn host_and_description_follow_the_row_of_a_group() {
        let mut groups = GroupDefinitions::new();
        decode_row(&mut groups, b"old", b"\x01L\x00").expect("a row");
        decode_row(&mut groups, b"new", b"\x01L\x00\x01h\x01d").expect("a row");
        let read = |name: &str| [&*groups[name].host, &*groups[name].description];
        assert_eq!([read("old"), read("new")], [["", ""], ["h", "d"]]);
    }

    #[test]
    fn group_rows_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("session_manager", "groups");
        wire_format.check_encoding("a group's key", &COMMANDS.remove(b"Staff").stored_key()[1..]);
        wire_format.check_encoding(
            "a member's key",
            &COMMANDS.remove(&member_key("Staff", "romeo@example.org")).stored_key()[1..],
        );
        wire_format.check_encoding(
            "a key of the directory",
            &DIRECTORY.remove(b"Staff").stored_key()[1..],
        );
        let group_row =
            GroupRow { label: "Our staff".into(), sees: Some(["Bots".to_owned()].into()) };
        let decode = |bytes: &[u8]| postcard::take_from_bytes(bytes).ok().map(|(row, _)| row);
        wire_format.check_codec("a group", &group_row, encode, decode);
        let decode = |bytes: &[u8]| postcard::take_from_bytes(bytes).ok().map(|(row, _)| row);
        wire_format.check_codec(
            "a member",
            &GroupMemberRow { name: "Romeo".into() },
            encode,
            decode,
        );
        wire_format.check_encoding(
            "the key of the last reading",
            &DIRECTORY_READ.remove(&()).stored_key()[1..],
        );
        let decode = |bytes: &[u8]| postcard::take_from_bytes(bytes).ok().map(|(row, _)| row);
        let read_row = DirectoryReadRow { read_at: 1_790_000_000 };
        wire_format.check_codec("the last reading", &read_row, encode, decode);
        wire_format.finish();
    }

    #[test]
    fn groups_of_the_directory_are_used_once_they_are_all_stored() {
        let (mut rows, begin) = (RowsInUse::default(), Instant::now());
        let mut check = |readings, groups, seconds, expected| {
            let counts = DirectoryWriteCounts { readings, groups };
            let is_outdated = rows.are_outdated(counts, begin + Duration::from_secs(seconds));
            assert_eq!(is_outdated, expected, "{counts:?} after {seconds} s");
            if is_outdated {
                rows.set_read(counts);
            }
        };
        check(0, 0, 0, true);
        // a reading without a change, and one that is stored in two parts
        check(1, 0, 1, false);
        check(1, 128, 2, false);
        check(1, 200, 11, false);
        check(2, 200, 12, true);
        // a row that arrives after the time of the reading
        check(2, 201, 13, false);
        check(2, 201, 22, false);
        check(2, 201, 23, true);
        check(2, 201, 60, false);
    }

    /// Applies changes to `rows`, the stored rows as keys and values.
    fn apply(rows: &mut std::collections::BTreeMap<Vec<u8>, Vec<u8>>, changes: &[DurableChange]) {
        for change in changes {
            let (_, key) = COMMANDS.row_of(change).expect("a row of this table");
            match change.value() {
                None => assert!(rows.remove(&key).is_some(), "a missing row is removed"),
                Some(row) => drop(rows.insert(key, row.to_vec())),
            }
        }
    }

    #[test]
    fn group_change_writes_only_rows_that_differ() {
        let mut rows = std::collections::BTreeMap::new();
        let steps = [
            (Some(definition("", None, &["R <r@im>", "im"])), 3),
            (Some(definition("", None, &["Romeo <r@im>", "j@im", "im"])), 2),
            (Some(definition("", Some("Bots"), &["j@im", "im"])), 2),
            (Some(definition("", Some("Bots"), &["j@im", "im"])), 0),
            (None, 3),
        ];
        let mut before = None;
        for (after, count) in steps {
            let changes = row_changes(&COMMANDS, "Staff", before.as_ref(), after.as_ref());
            assert_eq!(changes.len(), count, "{changes:?}");
            apply(&mut rows, &changes);
            let mut groups = GroupDefinitions::new();
            for (key, row) in &rows {
                decode_row(&mut groups, key, row).expect("it was written here");
            }
            assert_eq!(groups.remove("Staff"), after);
            before = after;
        }
        assert!(rows.is_empty());
    }

    #[test]
    fn group_of_a_host_keeps_its_wire_format() {
        let mut wire_format = WireFormatTest::load("session_manager", "groups of hosts");
        let group = GroupDefinition {
            label: "L".into(),
            host: "h".into(),
            description: "d".into(),
            ..GroupDefinition::default()
        };
        let rows = row_changes(&COMMANDS, "g", None, Some(&group));
        wire_format.check_encoding("with a description", rows[0].value().expect("a value"));
        wire_format.finish();
    }
}
