//! Imports accounts and chat rooms of another server. `jabiru import` reads that server's files and
//! sends their content to the node in the format of XEP-0227. The data of one account or room is
//! sent in one or more pieces, called parts.
//!
//! The data is stored as rows of the durable tables. The import never overwrites an existing row,
//! and never restores a removed one. An interrupted import can therefore be repeated without
//! undoing what users have done in the meantime. The row of the account itself is written first,
//! because the other rows refer to it.
//!
//! Where an access restriction cannot be reproduced exactly, the import chooses the stricter result:
//! - An account with an unknown status is banned.
//! - A room with an unsupported restriction is members-only and hidden.
//! - A PEP or pubsub node with an unsupported access model is readable only by its owner and by users with
//!   an affiliation to it.
//! - PEP items without their node's options are private, except avatars, nicknames, vCards and public keys.
//! - A shared group's member who has no account is left out, so that a later account with that name does
//!   not join the group.
//! - The name of a deleted account cannot be taken for `[register] removed_names_kept`, and the name of a
//!   deleted room for 30 days.

pub(crate) mod converter;
mod domain_data;
mod hashing_queue;

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru_accounts::account_commands::{self, AccountCommand};
use jabiru_accounts::accounts::AccountBan;
use jabiru_accounts::accounts::sha512_keys::sha512_keys_change;
use jabiru_accounts::sha1_accounts::Sha1Accounts;
use jabiru_cluster::support::hash::stable_hash;
pub use jabiru_features::operator::import::ImportRemark;
use jabiru_features::operator::import::Remarks;
use jabiru_host::process::ProcessLocal;
use jabiru_rooms::parts::StoredRoom;
use jabiru_rooms::parts::closed_room;
use jabiru_rooms::rows::fields::ROOMS;
use jabiru_sasl::credentials::{Credentials, Iterations, ScramKeys, check_password};
use jabiru_sasl::hash::HashFunction;
use jabiru_store::change::{CHANGE_BYTES_MAX, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::merge::fields::without_field_times;
use jabiru_store::schema::{BackupPolicy, Place};
use jabiru_store::table::OwnerTable;
use jabiru_util::compact::CompactSort;
use jabiru_util::task::TaskSet;
use jabiru_util::unix_time::micros;
use jabiru_xml::element::Element;
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xml::limits::Limits;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::Admin;
use crate::import::converter::ImportConverter;
pub use crate::import::converter::LastTimes;
pub use crate::import::converter::archive_preferences::preferences_element;
use crate::import::domain_data::DomainConverter;
pub use crate::import_elements::PIE_JABIRU;

/// Namespace of XEP-0227.
pub const PIE: &str = "urn:xmpp:pie:0";
/// Namespace of the SCRAM keys in XEP-0227.
pub const PIE_SCRAM: &str = "urn:xmpp:pie:0#scram";
/// Namespace of the message archives in XEP-0227.
pub const PIE_MAM: &str = "urn:xmpp:pie:0#mam";

/// Maximum number of rows that are written in one batch.
const BATCH_ROWS_MAX: usize = 256;

/// Maximum total size of the rows that are written in one batch, in bytes. A row that exceeds this
/// size is written alone.
const BATCH_BYTES_MAX: usize = CHANGE_BYTES_MAX / 2;

/// The bans that imports have brought, by a hash of their time and reason. A repeated import does
/// not ban an account again that an operator has unbanned.
pub(crate) const IMPORTED_BANS: OwnerTable<str, ()> = OwnerTable::of_accounts(20, "imported bans")
    .stored_at(Place::shared(8, b"imported ban "))
    .with_backup(BackupPolicy::Excluded);

/// Number of levels that XEP-0227 puts around a stanza or the payload of an item.
const WRAPPER_DEPTH: u16 = 4;

const UNSUPPORTED_HASH: &str = "its password is hashed in a way that is not supported";

/// Hasher that computes an account's ticket ([`ImportPart::ticket`]) from the account's address. A
/// ticket proves that this node has accepted the first part of the account.
///
/// The hasher is seeded randomly, so tickets cannot be forged. They become invalid when this node
/// restarts.
static TICKET_HASHER: ProcessLocal<RandomState> = ProcessLocal::new(RandomState::new);

/// Settings that apply to all accounts of an import request.
struct ImportSettings {
    /// Whether this is a dry run, which writes nothing and only reports what would be done.
    is_dry: bool,
}

/// One account's handle to a barrier that all accounts of an import request share. The barrier
/// makes them wait for each other, so that they are written together. Otherwise each account would
/// be written as soon as its password is hashed, at the cost of a separate commit on every node.
struct WriteBarrier {
    accounts: Arc<watch::Sender<()>>,
    /// Guard that keeps the barrier shut. It is dropped once this handle's account is ready to be
    /// written or has been refused. Writing begins when the guards of all handles have been
    /// dropped.
    unready: Option<watch::Receiver<()>>,
}

/// One part of an import: an account or chat room with all or some of its data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportPart {
    /// Bare JID of the account or chat room; the domain if `is_domain_data` is set.
    pub account: String,
    /// Whether the elements belong to a domain and to no account, such as shared groups.
    #[serde(default)]
    pub is_domain_data: bool,
    /// For the data of a domain in a dry run: the accounts that it names and that the run would
    /// have created.
    #[serde(default)]
    pub planned_accounts: Vec<String>,
    /// The account's password, if the other server stored it as plain text.
    pub password: Option<String>,
    /// Data of the account or chat room: elements as XEP-0227 defines them.
    pub elements: Vec<String>,
    /// Whether the other server has data for the account, but no password. This happens if an
    /// external service checks the password, or if the account was removed.
    #[serde(default)]
    pub lacks_password: bool,
    /// Whether this part continues an account or chat room whose first part was sent earlier.
    pub is_continued: bool,
    /// Number of archived messages that the earlier parts of this account's import contained.
    pub archived: u64,
    /// Proof that the node has accepted this account's first part. Copy it from the result of an
    /// earlier part; it is `None` in the first part.
    ///
    /// The first part is refused if another person already has an account with the same name on
    /// this server. The later parts then have no ticket, so their data stays out of that person's
    /// account.
    #[serde(default)]
    pub ticket: Option<String>,
    /// Timestamps of the last archived message and the last offline message that were imported so
    /// far. They keep messages with equal timestamps in order across parts. Copy the value from the
    /// result of the previous part. In the first part, use the default value.
    #[serde(default)]
    pub last_times: LastTimes,
}

/// Result of the import of one part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportResult {
    /// Bare JID of the account or chat room.
    pub account: String,
    /// What was done with the account or chat room.
    pub outcome: ImportOutcome,
    /// Whether the account or chat room belongs to a domain that this cluster does not serve.
    #[serde(default)]
    pub is_foreign: bool,
    /// Whether it is a chat room.
    #[serde(default)]
    pub is_room: bool,
    /// Whether an account that is [`ImportOutcome::Unclaimed`] exists here.
    #[serde(default)]
    pub is_here: bool,
    /// What was left out of elements that were imported.
    #[serde(default)]
    pub remarks: Vec<ImportRemark>,
    /// Advice for the operator.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Elements that were not imported. Each entry is the element's index in
    /// [`ImportPart::elements`] and the reason.
    pub left: Vec<(usize, String)>,
    /// Proof that this import may add more data to the account. Later parts of the account must
    /// carry it in [`ImportPart::ticket`]. It is valid until this node restarts. `None` if nothing
    /// was imported.
    #[serde(default)]
    pub ticket: Option<String>,
    /// Timestamps of the last imported messages. The account's next part must carry them in
    /// [`ImportPart::last_times`], so that its messages stay in order.
    #[serde(default)]
    pub last_times: LastTimes,
}

/// What the import of one part has found, also if the part is refused.
#[derive(Default)]
struct PartFindings {
    left: Vec<(usize, String)>,
    remarks: Remarks,
    last_times: LastTimes,
}

/// What was done with an account or chat room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImportOutcome {
    /// The account or chat room was created.
    Made,
    /// This server already knew the account or chat room. There are two cases:
    /// - It exists and matches the imported one. Any missing data was added.
    /// - It is a room that was destroyed on this server. The room was not restored.
    ///
    /// Accounts match if they have the same password, or if an external service checks the
    /// password. Rooms match if they share an owner. A mismatch gives `Refused`.
    Known,
    /// The part was not the first one of the account or chat room, and its data was added.
    Continued,
    /// Nothing was imported, because it would be impossible to log in to the account. The other
    /// server has no password for the account, and this server has no external authentication
    /// service for it.
    Unclaimed,
    /// Nothing was imported; the text says why.
    Refused(String),
}

impl WriteBarrier {
    /// Creates one account's handle to the barrier. The parameter `accounts` is the channel that
    /// connects the handles: pass the same one for the whole import request. No account is written
    /// until every handle has called `wait` or has been dropped.
    fn new(accounts: &Arc<watch::Sender<()>>) -> Self {
        Self { accounts: Arc::clone(accounts), unready: Some(accounts.subscribe()) }
    }

    /// Marks this handle's account as ready to be written. Then waits until all other accounts of
    /// the import request are ready or refused, so that they can be written together.
    async fn wait(&mut self) {
        self.unready = None;
        self.accounts.closed().await;
    }
}

/// Imports `parts`, and returns one result for each, in the same order. Different accounts are
/// imported concurrently, while the parts of one account are imported in order. If `is_dry` is set,
/// nothing is written, and the results say what would be done.
///
/// # Errors
/// If the import of an account panics, the import of the other accounts is cancelled, and the
/// error is a message for the operator.
pub async fn import(
    admin: &Arc<Admin>,
    parts: Vec<ImportPart>,
    is_dry: bool,
) -> Result<Vec<ImportResult>, String> {
    let count = parts.len();
    let mut accounts: BTreeMap<String, Vec<(usize, ImportPart)>> = BTreeMap::new();
    for (at, part) in parts.into_iter().enumerate() {
        accounts.entry(part.account.clone()).or_default().push((at, part));
    }
    let settings = Arc::new(ImportSettings { is_dry });
    let mut running = TaskSet::new();
    let (accounts_sender, unstarted) = watch::channel(());
    let accounts_sender = Arc::new(accounts_sender);
    for parts in accounts.into_values() {
        let (admin, settings) = (Arc::clone(admin), Arc::clone(&settings));
        let mut barrier = WriteBarrier::new(&accounts_sender);
        running.spawn(async move {
            let mut results: Vec<(usize, ImportResult)> = Vec::new();
            for (at, mut part) in parts {
                if let Some((_, earlier)) = results.last() {
                    part.ticket.clone_from(&earlier.ticket);
                    part.last_times = earlier.last_times;
                }
                results.push((at, import_part(&admin, part, &settings, &mut barrier).await));
            }
            results
        });
    }
    // no account is written before all have started
    drop(unstarted);
    let mut results: Vec<(usize, ImportResult)> = Vec::with_capacity(count);
    while let Some(part_results) = running.join_next().await {
        match part_results {
            Ok(part_results) => results.extend(part_results),
            Err(error) => {
                return Err(format!("the import was aborted: {error}"));
            }
        }
    }
    results.compact_sort_by_key(|(at, _)| *at);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

async fn import_part(
    admin: &Arc<Admin>,
    part: ImportPart,
    settings: &ImportSettings,
    barrier: &mut WriteBarrier,
) -> ImportResult {
    let (account, jid) = (part.account.clone(), BareJid::parse(&part.account).ok());
    let is_foreign = jid.as_ref().is_some_and(|jid| !is_served(admin, jid));
    let is_room = jid.as_ref().is_some_and(|jid| admin.modules.muc_domains.contains(jid.domain()));
    let mut found = PartFindings { last_times: part.last_times, ..PartFindings::default() };
    let imported = match part.is_domain_data {
        true => {
            barrier.unready = None;
            import_domain_data(admin, &part, settings, &mut found).await
        }
        false => try_import_part(admin, part, settings, barrier, &mut found).await,
    };
    let (outcome, ticket) = match imported {
        Ok(ImportOutcome::Unclaimed) => (ImportOutcome::Unclaimed, None),
        Ok(outcome) => (outcome, Some(ticket_for(&account))),
        Err(why) => (ImportOutcome::Refused(why), None),
    };
    let is_here = outcome == ImportOutcome::Unclaimed
        && jid.is_some_and(|jid| admin.modules.accounts.exists(&jid).is_ok_and(|exists| exists));
    let PartFindings { left, remarks: Remarks { all: remarks, warnings, .. }, last_times } = found;
    ImportResult {
        account,
        outcome,
        is_foreign,
        is_room,
        is_here,
        remarks,
        warnings,
        left,
        ticket,
        last_times,
    }
}

/// Parses an element of a part. What is stored is later sent to clients unchecked, so the element
/// must be XML that a client could have sent.
fn parse_element(text: &str) -> Result<Element, String> {
    let client = Limits::client();
    let limits = Limits {
        stanza_bytes_max: usize::MAX,
        depth_max: client.depth_max + WRAPPER_DEPTH,
        // a room has an element for each affiliation
        elements_max: if text.starts_with("<room") { u32::MAX } else { client.elements_max },
        ..client
    };
    match Framer::inside(limits).next(&mut text.as_bytes().into()) {
        Ok(Some(Frame::Element(_))) => {
            Element::parse(text.as_bytes(), "").map_err(|_| "it cannot be read".into())
        }
        Ok(_) => Err("it cannot be read".into()),
        Err(error) => Err(format!("clients could not read its XML: {error}")),
    }
}

async fn import_domain_data(
    admin: &Admin,
    part: &ImportPart,
    settings: &ImportSettings,
    found: &mut PartFindings,
) -> Result<ImportOutcome, String> {
    let converter = DomainConverter::new(admin, &part.account, &part.planned_accounts);
    let mut converter = converter.map_err(|error| error.to_string())?;
    let mut changes = Vec::new();
    for (at, text) in part.elements.iter().enumerate() {
        converter.import.remarks.element = at;
        match parse_element(text).and_then(|element| converter.convert(&element)) {
            Ok(rows) => changes.extend(rows),
            Err(why) => found.left.push((at, why)),
        }
    }
    found.remarks = converter.import.remarks;
    if !settings.is_dry {
        write_changes(admin, new_rows(admin, changes).await?).await?;
    }
    Ok(ImportOutcome::Continued)
}

/// The first change for each key, if this cluster has never had a row with that key.
async fn new_rows(
    admin: &Admin,
    changes: Vec<DurableChange>,
) -> Result<Vec<DurableChange>, String> {
    let (mut seen, mut new) = (HashSet::new(), Vec::new());
    for change in changes {
        let replaced =
            admin.durable.load_replaced(&change).await.map_err(|error| error.to_string())?;
        if replaced.is_none() && seen.insert(change.stored_key().to_vec()) {
            new.push(change);
        }
    }
    Ok(new)
}

/// The change that marks a ban as imported.
fn imported_ban_mark(account: &str, since: SystemTime, reason: &str) -> DurableChange {
    let hash = stable_hash(format!("{} {reason}", micros(since)).as_bytes());
    IMPORTED_BANS.put(account, &format!("{hash:x}"), &())
}

/// Bans an account that is not banned yet, unless an earlier import has brought this ban.
async fn import_ban(admin: &Admin, jid: &BareJid, ban: AccountBan) -> Result<(), String> {
    let mark = imported_ban_mark(jid.as_str(), ban.since(), &ban.reason);
    let mark = new_rows(admin, vec![mark]).await?;
    let is_banned = admin.modules.accounts.ban(jid).map_err(|error| error.to_string())?.is_some();
    if !mark.is_empty() && !is_banned {
        let banned =
            account_commands::send(&admin.durable, jid, &AccountCommand::Ban(ban.reason)).await;
        banned.map_err(|error| format!("it cannot be banned: {error}"))?;
    }
    write_changes(admin, mark).await
}

/// Whether the domain of `jid` is one that this cluster serves, for accounts or for chat rooms.
fn is_served(admin: &Admin, jid: &BareJid) -> bool {
    admin.modules.muc_domains.contains(jid.domain()) || admin.modules.serves(jid.domain())
}

fn ticket_for(account: &str) -> String {
    format!("{:x}", TICKET_HASHER.hash_one(account))
}

async fn try_import_part(
    admin: &Arc<Admin>,
    mut part: ImportPart,
    settings: &ImportSettings,
    barrier: &mut WriteBarrier,
    found: &mut PartFindings,
) -> Result<ImportOutcome, String> {
    let jid =
        BareJid::parse(&part.account).map_err(|_| "its name is not a valid address".to_owned())?;
    let has_service = admin.modules.accounts.auth_service(&jid).is_some();
    if part.lacks_password && !(has_service && is_served(admin, &jid)) {
        return Ok(ImportOutcome::Unclaimed);
    }
    if !is_served(admin, &jid) {
        return Err(format!("{} is not served here", jid.domain()));
    }
    let is_room = admin.modules.muc_domains.contains(jid.domain());
    let is_closed = is_room && is_closed_room(admin, &jid).map_err(|error| error.to_string())?;
    if part.is_continued && part.ticket != Some(ticket_for(&part.account)) {
        return Err("the account itself was not imported".into());
    }
    let PartFindings { left, remarks, last_times } = found;
    let mut converter = ImportConverter::new(admin, &jid, part.archived, part.last_times);
    let mut keys = Vec::new();
    for (at, text) in std::mem::take(&mut part.elements).into_iter().enumerate() {
        converter.remarks.element = at;
        let result = match parse_element(&text) {
            Ok(element) if element.name.ends_with("-credentials") && part.is_continued => {
                Err("the account has its password from an earlier entry".into())
            }
            Ok(element) if element.name == "scram-credentials" => {
                let usable = parse_scram_keys(&element).map(drop).map_err(str::to_owned);
                keys.push(element);
                usable
            }
            // Tigase writes a password as text in this element
            Ok(element) if element.name == "plain-credentials" => {
                let password = element.find("password", &element.ns).map(Element::own_text);
                let password = password.and_then(|text| STANDARD.decode(text.trim()).ok());
                let password = password.and_then(|bytes| String::from_utf8(bytes).ok());
                let is_valid = password.is_some();
                part.password = part.password.take().or(password);
                if is_valid { Ok(()) } else { Err("its password is not valid base64".into()) }
            }
            Ok(element) if is_closed && element.name == "archive" => {
                Err("the room was closed here".into())
            }
            Ok(element) => converter.convert(&element),
            Err(why) => Err(why),
        };
        if let Err(why) = result {
            left.push((at, why));
        }
    }
    *last_times = converter.last_times();
    *remarks = std::mem::take(&mut converter.remarks);
    let ban = converter.ban.take();
    let (first, outcome) = match (is_room, converter.converted_room()) {
        (true, _) if part.is_continued => (Vec::new(), ImportOutcome::Continued),
        (true, Some(room)) => (Vec::new(), room_outcome(admin, &jid, room)?),
        // the reason why the element was left out becomes the reason of the refusal, and is not
        // reported twice
        (true, None) if !left.is_empty() => return Err(left.remove(0).1),
        (true, None) => return Err("it has no configuration".into()),
        (false, _) => account_outcome(admin, &jid, &part, (&keys, ban.as_ref()), settings).await?,
    };
    // rows that refer to a new account are written after the row of the account
    let (mut missing, first): (Vec<_>, Vec<_>) =
        first.into_iter().partition(|change| change.space().belongs_to_accounts());
    let changes = converter.into_changes();
    barrier.wait().await;
    if !settings.is_dry && !first.is_empty() {
        let events = &admin.modules.sessions.events;
        events
            .creation(&jid, write_changes(admin, first))
            .await
            .map_err(|error| error.to_string())??;
        // this node must have read the new account before it writes rows that refer to it
        admin.durable.flush().await;
    }
    if !settings.is_dry {
        if let Some(ban) = ban {
            import_ban(admin, &jid, ban).await?;
        }
        missing.extend(new_rows(admin, changes).await?);
        // a client that enters a room without a row creates a new one, whose archive is emptied
        let (rooms, others) =
            missing.into_iter().partition(|change| ROOMS.row_of(change).is_some());
        write_changes(admin, rooms).await?;
        let others = admin.router.archive().store_imported(&jid, others).await;
        write_changes(admin, others.map_err(|error| error.to_string())?).await?;
    }
    Ok(outcome)
}

/// Predicts the outcome of a chat room's import. Writes nothing.
///
/// - `Made`: the room is new to this server.
/// - `Known`: the room exists here and shares an owner with `room`, or it was destroyed here.
/// - An error: the room is refused, and the text says why.
fn room_outcome(admin: &Admin, jid: &BareJid, room: &StoredRoom) -> Result<ImportOutcome, String> {
    let text = |error: StoreError| error.to_string();
    match stored_room(admin, jid).map_err(text)? {
        Some(existing) if !existing.has_common_owner(room) => {
            Err("there is such a room with other owners".into())
        }
        None if !is_closed_room(admin, jid).map_err(text)? => Ok(ImportOutcome::Made),
        _ => Ok(ImportOutcome::Known),
    }
}

/// Reads the persistent room with this address, if there is one.
fn stored_room(admin: &Admin, jid: &BareJid) -> Result<Option<StoredRoom>, StoreError> {
    let row = admin.durable.loaded(jid.as_str())?.get(&ROOMS, &())?;
    Ok(row.and_then(|row| closed_room::persistent_room(without_field_times(&row))))
}

/// Whether a persistent room with this address was closed (destroyed) on this server.
fn is_closed_room(admin: &Admin, jid: &BareJid) -> Result<bool, StoreError> {
    let had_room = admin.durable.loaded(jid.as_str())?.stored_row(&ROOMS, &())?.is_some();
    Ok(had_room && stored_room(admin, jid)?.is_none())
}

/// Decides what the import does with an account. Returns the rows that create the account, and the
/// outcome to report. If the account already exists, the list of rows is empty. If the account is
/// refused, the error says why.
async fn account_outcome(
    admin: &Arc<Admin>,
    jid: &BareJid,
    part: &ImportPart,
    (keys, ban): (&[Element], Option<&AccountBan>),
    settings: &ImportSettings,
) -> Result<(Vec<DurableChange>, ImportOutcome), String> {
    let accounts = &admin.modules.accounts;
    let creation = |credentials| accounts.creation_change_with_ban(jid, credentials, ban.cloned());
    if accounts.auth_service(jid).is_some() && !part.is_continued {
        // an external service checks the passwords, so none is imported
        return Ok(match accounts.exists(jid).map_err(|error| error.to_string())? {
            true => (Vec::new(), ImportOutcome::Known),
            false => (vec![creation(Credentials::without_keys())], ImportOutcome::Made),
        });
    }
    let known = accounts.credentials(jid).map_err(|error| error.to_string())?;
    if part.is_continued {
        return match known {
            Some(_) => Ok((Vec::new(), ImportOutcome::Continued)),
            None if settings.is_dry => Ok((Vec::new(), ImportOutcome::Continued)),
            None => Err("the account itself was not imported".into()),
        };
    }
    let imported = match parse_credentials(keys) {
        Err(_) if part.password.is_some() || ban.is_some() => None,
        imported => imported?,
    };
    let has_keys = |known: &Credentials| known.shares_keys_with(known);
    match (known, imported, &part.password) {
        (Some(known), Some(imported), _) if known.shares_keys_with(&imported) => {
            Ok((Vec::new(), ImportOutcome::Known))
        }
        (Some(known), None, Some(password)) => {
            let password = Zeroizing::new(password.clone());
            match hashing_queue::run(move || known.matches(&password)).await {
                Some(true) => Ok((Vec::new(), ImportOutcome::Known)),
                _ => Err("there is such an account with another password".into()),
            }
        }
        (Some(known), None, None) if ban.is_some() && !has_keys(&known) => {
            Ok((Vec::new(), ImportOutcome::Known))
        }
        (Some(_), ..) => Err("there is such an account with another password".into()),
        (None, Some(imported), _) => {
            let has_only_sha1 = imported.keys(HashFunction::Sha256).is_none();
            let sha1_mark = has_only_sha1.then(|| Sha1Accounts::mark_change(jid));
            let sha512_keys = sha512_keys_change(jid, &imported);
            let account = creation(imported);
            let others = sha1_mark.into_iter().chain(sha512_keys);
            Ok((std::iter::once(account).chain(others).collect(), ImportOutcome::Made))
        }
        (None, None, Some(password)) if settings.is_dry => {
            check_password(password).map_err(|error| error.to_string())?;
            Ok((Vec::new(), ImportOutcome::Made))
        }
        (None, None, Some(password)) => {
            let (hasher, password) = (Arc::clone(accounts), Zeroizing::new(password.clone()));
            let hashed = hashing_queue::run(move || hasher.hash_blocking(&password)).await;
            let hashed = hashed.ok_or("its password could not be hashed")?;
            let hashed = hashed.map_err(|error| error.to_string())?;
            let sha512_keys = sha512_keys_change(jid, &hashed);
            let account = creation(hashed);
            Ok((std::iter::once(account).chain(sha512_keys).collect(), ImportOutcome::Made))
        }
        // the account keeps its name from being registered again
        (None, None, None) if ban.is_some() => {
            Ok((vec![creation(Credentials::without_keys())], ImportOutcome::Made))
        }
        (None, None, None) => Err("it has no password that can be imported".into()),
    }
}

/// Parses the SCRAM keys of an account (XEP-0227 §4.3). Returns `None` if `elements` is empty.
///
/// # Errors
///
/// If none of the keys is usable, returns the reason.
fn parse_credentials(elements: &[Element]) -> Result<Option<Credentials>, String> {
    let mut error = None;
    let keys = elements.iter().filter_map(|element| {
        parse_scram_keys(element).inspect_err(|why| error = Some((*why).to_owned())).ok()
    });
    match Credentials::from_keys(keys.collect::<Vec<_>>()) {
        // SCRAM-SHA-512 keys are usable only together with keys for another hash function
        None if !elements.is_empty() => Err(error.unwrap_or_else(|| UNSUPPORTED_HASH.into())),
        credentials => Ok(credentials),
    }
}

fn parse_scram_keys(element: &Element) -> Result<(HashFunction, ScramKeys), &'static str> {
    let text = |name: &str| {
        let child = element.elements().find(|child| child.name == name);
        child.map(Element::own_text).unwrap_or_default().trim().to_owned()
    };
    let decoded =
        |name: &str| STANDARD.decode(text(name)).map_err(|_| "its keys are not valid base64");
    let (mut stored_key, mut server_key) = (decoded("stored-key")?, decoded("server-key")?);
    let mut salt = decoded("salt")?;
    let hash_of = |key: &[u8]| {
        [HashFunction::Sha1, HashFunction::Sha256, HashFunction::Sha512]
            .into_iter()
            .find(|hash| hash.length() == key.len())
    };
    // ejabberd's export encodes stored Base64 a second time
    if hash_of(&stored_key).is_none()
        && let (Ok(stored), Ok(server), Ok(salted)) =
            (STANDARD.decode(&stored_key), STANDARD.decode(&server_key), STANDARD.decode(&salt))
    {
        (stored_key, server_key, salt) = (stored, server, salted);
    }
    let hash = hash_of(&stored_key).ok_or(UNSUPPORTED_HASH)?;
    let iterations = text("iter-count").parse::<u32>().ok();
    let iterations = iterations.and_then(|number| Iterations::try_from(number).ok());
    let iterations =
        iterations.ok_or("the iteration count of its password hash is below 4096, or too high")?;
    match server_key.len() == hash.length() && !salt.is_empty() {
        true => Ok((hash, ScramKeys { salt, iterations, stored_key, server_key })),
        false => Err("its SCRAM keys are incomplete"),
    }
}

/// Writes `changes` in their order, in batches of at most `BATCH_ROWS_MAX` rows and
/// `BATCH_BYTES_MAX` bytes.
async fn write_changes(admin: &Admin, changes: Vec<DurableChange>) -> Result<(), String> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for change in changes {
        let size = change.size_bytes();
        if batch.len() >= BATCH_ROWS_MAX || bytes > 0 && bytes + size > BATCH_BYTES_MAX {
            let full_batch = std::mem::take(&mut batch);
            admin.durable.change(full_batch).await.map_err(|error| error.to_string())?;
            bytes = 0;
        }
        bytes += size;
        batch.push(change);
    }
    if !batch.is_empty() {
        admin.durable.change(batch).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use jabiru_util::wire_format::WireFormatTest;

    use super::imported_ban_mark;

    /// With another key, a repeated import would renew the bans that were lifted here.
    #[test]
    fn marks_of_imported_bans_keep_their_wire_format() {
        let key = |seconds, reason| {
            let since = UNIX_EPOCH + Duration::from_secs(seconds);
            imported_ban_mark("romeo@example.org", since, reason).stored_key()[1..].to_vec()
        };
        let mut wire_format = WireFormatTest::load("admin", "imported bans");
        wire_format.check_encoding("a key", &key(300, "spam"));
        wire_format.check_encoding("a key without time and reason", &key(0, ""));
        wire_format.finish();
    }
}
