//! Declares durable tables: their keys and values, who owns their rows, and what backups do with
//! them. A feature declares its tables as constants, and the server registers them at its start
//! (`schema`).
//!
//! ```text
//! const NOTES: OwnerTable<str, Note> = OwnerTable::of_accounts(64, "notes");
//!
//! durable.change([NOTES.put(account, "shopping", &note)]).await?;
//! let note = durable.load(account).await?.get(&NOTES, "shopping")?;
//! ```

pub(crate) mod arrivals;
pub(crate) mod row_announcement;
pub mod row_owners;
pub mod value_cache;
pub(crate) mod write_counters;

use std::marker::PhantomData;

use bytes::Bytes;
use jabiru_xmpp::jid::BareJid;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::change::DurableChange;
use crate::engine::StoreError;
use crate::merge::fields::creations::CreationRules;
use crate::merge::fields::{FieldCodec, FieldValues};
use crate::schema::{
    AccountEntries, Arrivals, BackupPolicy, GrantTest, Indexer, Need, OwnerKind, Place, RowDetails,
    TableSchema, key_names_account,
};

/// A table in which each row has an owner, such as an account or a chat room.
pub type OwnerTable<K, V> = DeclaredTable<Owned, K, V>;

/// A table of the whole cluster. All its rows have the same home node.
pub type GlobalTable<K, V> = DeclaredTable<Global, K, V>;

/// Marks an [`OwnerTable`], and the handle that reads it.
#[derive(Debug, Clone, Copy)]
pub enum Owned {}

/// Marks a [`GlobalTable`], and the handle that reads it.
#[derive(Debug, Clone, Copy)]
pub enum Global {}

/// A table with keys of type `K` and values of type `V`. `O` is [`Owned`] or [`Global`].
#[derive(Debug)]
pub struct DeclaredTable<O, K: ?Sized, V> {
    pub(super) schema: TableSchema,
    types: PhantomData<fn(O, &K) -> V>,
}

/// What tells the rows of one owner apart. Rows are ordered by the bytes of their keys.
pub trait RowKey {
    /// The key as reads return it.
    type Parsed: Send + 'static;

    /// `false` for `()`, the key of a table with one row for each owner.
    const IS_PRESENT: bool = true;

    /// Appends the bytes of the key.
    fn write(&self, out: &mut Vec<u8>);

    /// Parses the bytes of a key. Reads of several rows skip a row for which this returns `None`,
    /// because it belongs to another table with the same [`Place`].
    fn parse(bytes: &[u8]) -> Option<Self::Parsed>;
}

/// The value of a row. Nodes of other versions read it too, so it may only grow at its end.
pub trait RowValue: Sized + Send + 'static {
    /// The bytes that are stored.
    fn to_row(&self) -> Bytes;

    /// Parses what was stored. `None` makes the read fail.
    fn from_row(stored: Bytes) -> Option<Self>;
}

/// Marks a [`RowValue`] that is stored in postcard's encoding. Bytes after the value are ignored.
pub trait PostcardValue: Serialize + DeserializeOwned + Send + 'static {}

impl<K: RowKey + ?Sized, V: RowValue> OwnerTable<K, V> {
    /// Declares a table whose rows are removed with their account, and hidden from a later account
    /// of the same name. It may have rows of chat rooms too.
    pub const fn of_accounts(id: u8, name: &'static str) -> Self {
        Self::of(TableSchema::new(id, name, OwnerKind::Account, K::IS_PRESENT))
    }

    /// Declares a table whose rows stay until the feature removes them.
    pub const fn of_names(id: u8, name: &'static str) -> Self {
        Self::of(TableSchema::new(id, name, OwnerKind::Name, K::IS_PRESENT))
    }

    /// The change that writes a row.
    pub fn put(&self, owner: &str, key: &K, value: &V) -> DurableChange {
        DurableChange::of(self.stored_key(owner, key), Some(value.to_row()))
    }

    /// The change that removes a row.
    pub fn remove(&self, owner: &str, key: &K) -> DurableChange {
        DurableChange::of(self.stored_key(owner, key), None)
    }
}

impl<K: RowKey + ?Sized, V: RowValue> GlobalTable<K, V> {
    /// Declares a table of the whole cluster. A restore takes the accounts in its keys for accounts
    /// that the row grants something to ([`Self::granting`]).
    pub const fn global(id: u8, name: &'static str) -> Self {
        Self::of(TableSchema::new(id, name, OwnerKind::Cluster, K::IS_PRESENT))
            .granting(key_names_account)
    }

    /// The change that writes a row.
    pub fn put(&self, key: &K, value: &V) -> DurableChange {
        DurableChange::of(self.stored_key("", key), Some(value.to_row()))
    }

    /// The change that removes a row.
    pub fn remove(&self, key: &K) -> DurableChange {
        DurableChange::of(self.stored_key("", key), None)
    }
}

impl<O, K: RowKey + ?Sized, V: RowValue> DeclaredTable<O, K, V> {
    const fn of(schema: TableSchema) -> Self {
        Self { schema, types: PhantomData }
    }

    /// Says where released versions keep the rows of this table. A new table needs no place.
    #[must_use]
    pub const fn stored_at(self, place: Place) -> Self {
        Self::of(TableSchema { place, ..self.schema })
    }

    /// Sets what happens to rows that do not fit into a budget. The default is [`Need::Essential`].
    #[must_use]
    pub const fn with_need(self, need: Need) -> Self {
        Self::of(TableSchema { need, ..self.schema })
    }

    /// Sets what backups and restores do with the rows. The default is [`BackupPolicy::Restored`].
    #[must_use]
    pub const fn with_backup(self, backup: BackupPolicy) -> Self {
        Self::of(TableSchema { backup, ..self.schema })
    }

    /// Says which accounts a row grants something to, besides its owner. A restore leaves the row
    /// out if the name of such an account belongs to another person.
    #[must_use]
    pub const fn granting(self, grants_to: GrantTest) -> Self {
        Self::of(TableSchema { grants_to: Some(grants_to), ..self.schema })
    }

    /// Gives the rows labels or a time, by which the [index](crate::index) finds them.
    #[must_use]
    pub const fn indexed(self, indexer: Indexer) -> Self {
        Self::of(TableSchema { indexer: Some(indexer), ..self.schema })
    }

    /// Says that a value has entries of several accounts, which a restore treats one by one.
    #[must_use]
    pub const fn with_account_entries(self, entries: AccountEntries) -> Self {
        Self::of(TableSchema { account_entries: Some(entries), ..self.schema })
    }

    /// Makes nodes merge two versions of a row field by field: see [`FieldCodec`].
    #[must_use]
    pub const fn merged_by_fields(
        self,
        split: fn(&[u8]) -> Option<FieldValues>,
        join: fn(&FieldValues) -> Option<Vec<u8>>,
    ) -> Self {
        Self::of(TableSchema {
            fields: Some(FieldCodec { split, join, creations: None }),
            ..self.schema
        })
    }

    /// Says how rows are merged that both sides of a split have created.
    ///
    /// # Panics
    /// Unless it follows [`Self::merged_by_fields`].
    #[must_use]
    pub const fn merging_creations(self, rules: &'static CreationRules) -> Self {
        let codec = self.schema.fields.expect("the table is merged by fields");
        let fields = Some(FieldCodec { creations: Some(rules), ..codec });
        Self::of(TableSchema { fields, ..self.schema })
    }

    /// Makes the store report the rows that arrive from other nodes.
    #[must_use]
    pub const fn announcing(self, arrivals: Arrivals) -> Self {
        Self::of(TableSchema { arrivals: Some(arrivals), ..self.schema })
    }

    /// Says what the views of a database show of a row.
    #[must_use]
    pub const fn with_details(self, details: RowDetails) -> Self {
        Self::of(TableSchema { details: Some(details), ..self.schema })
    }

    /// The declaration without its types, as it is registered.
    pub const fn schema(&self) -> TableSchema {
        self.schema
    }

    /// The owner and the key of the changed row, or `None` if it is a row of another table.
    pub fn row_of<'a>(&self, change: &'a DurableChange) -> Option<(&'a str, K::Parsed)> {
        let (owner, key) = self.schema.split(change.stored_key())?;
        Some((str::from_utf8(owner).ok()?, K::parse(key)?))
    }

    pub(super) fn stored_key(&self, owner: &str, key: &K) -> Vec<u8> {
        let mut stored_key = self.schema.key_prefix(owner);
        key.write(&mut stored_key);
        stored_key
    }

    pub(super) fn decode(&self, stored: Bytes) -> Result<V, StoreError> {
        V::from_row(stored).ok_or_else(|| StoreError {
            place: self.schema.name.into(),
            reason: "a row cannot be decoded".into(),
        })
    }
}

impl RowKey for () {
    type Parsed = ();

    const IS_PRESENT: bool = false;

    fn write(&self, _: &mut Vec<u8>) {}

    fn parse(_: &[u8]) -> Option<()> {
        Some(())
    }
}

impl RowKey for [u8] {
    type Parsed = Vec<u8>;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn parse(bytes: &[u8]) -> Option<Vec<u8>> {
        Some(bytes.to_vec())
    }
}

impl RowKey for str {
    type Parsed = String;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.as_bytes());
    }

    fn parse(bytes: &[u8]) -> Option<String> {
        str::from_utf8(bytes).ok().map(String::from)
    }
}

impl RowKey for BareJid {
    type Parsed = Self;

    fn write(&self, out: &mut Vec<u8>) {
        self.as_str().write(out);
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        Self::parse(str::from_utf8(bytes).ok()?).ok()
    }
}

impl RowValue for Bytes {
    fn to_row(&self) -> Bytes {
        self.clone()
    }

    fn from_row(stored: Bytes) -> Option<Self> {
        Some(stored)
    }
}

impl<T: PostcardValue> RowValue for T {
    fn to_row(&self) -> Bytes {
        postcard::to_vec(self).expect("a value has only fields that postcard knows").into()
    }

    fn from_row(stored: Bytes) -> Option<Self> {
        postcard::from_bytes(&stored).ok()
    }
}

/// The value of a row whose key says everything.
impl PostcardValue for () {}

impl PostcardValue for u64 {}
