//! Command `import`: imports accounts of another server, with all their data.
//!
//! This process reads the files and sends their contents to the node, which stores them
//! (`admin::import`). Data that was already imported is skipped, so an interrupted import can be
//! started again.
//!
//! The data of an account is sent in one or more parts (`ImportPart`), each small enough for one
//! request. A request carries a batch of parts, and several worker threads send requests in
//! parallel. Chat rooms are sent in the same way as accounts.

mod account_list;
mod archived_message;
mod archives;
mod compressed_message;
mod ejabberd;
mod elements;
mod erlang;
pub mod files;
mod format;
mod input;
mod ledger;
mod list_layout;
mod list_lines;
mod lua;
mod mongooseim;
mod pie;
mod prosody;
mod prosody_sql;
mod source;
mod sql;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use crate::admin::control_protocol::{ControlRequest, ControlResponse, LINE_BYTES_MAX};
use crate::admin::import::{ImportOutcome, ImportPart, ImportResult, LastTimes, PIE_MAM};
use crate::cli::Exit;
use crate::cli::control_socket::{SocketArgs, send_request_within};
use crate::cli::import::source::{
    ImportFileError, ImportOrigin, ImportRecord, ImportSink, ReadOptions, SqlDialect,
};
use crate::cluster::hash::stable_hash;
use crate::config::Config;
use crate::xml::element::Element;

/// Number of requests that are sent to the node in parallel. Parallel requests speed up the import,
/// because the node combines their changes into one write to disk.
const WORKERS: usize = 8;

/// Approximate maximum size in bytes of the account data in one request.
///
/// Encoding the data as JSON may double its size, and the request must still fit in
/// [`LINE_BYTES_MAX`]. Using only a third of that limit leaves a margin.
const REQUEST_BYTES: usize = LINE_BYTES_MAX / 3;

/// Maximum size in bytes of a chat room's configuration and affiliations, as JSON.
///
/// They must be sent in a single request, which is limited to [`LINE_BYTES_MAX`]. Part of that
/// limit is left for the other fields of the request.
const ROOM_JSON_BYTES_MAX: usize = LINE_BYTES_MAX - (16 << 10);

/// Maximum number of bytes of an account's data that are held back until its SCRAM keys are read.
///
/// The first part of an account must contain the keys, but other data may precede them in the file.
/// If the data that is held back exceeds this limit, the first part is sent without the keys, and
/// the node refuses the account.
///
/// This is an unmeasured default, chosen to exceed the size of an account without its archive.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// Maximum number of accounts in one request. The node must hash the password of each account, so a
/// request with many accounts could time out.
const REQUEST_ACCOUNTS_MAX: usize = 64;

/// Maximum time that the node may take to answer one request.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(120);

/// Maximum number of messages about skipped data that are printed on the terminal. The file given
/// with `--report` receives all of them.
const SKIPPED_SHOWN_MAX: usize = 20;

/// Interval between two lines about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments of `jabiru import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// What to import: XEP-0227 files (from ejabberdctl export_piefxis); SQL dumps of ejabberd,
    /// Prosody or MongooseIM; SQLite databases of ejabberd or Prosody; or Prosody's data folder.
    /// A file may be compressed by gzip or zstd; - is standard input.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The domain of the accounts, for a SQL dump that does not contain it.
    #[arg(long, value_name = "DOMAIN")]
    domain: Option<String>,
    /// The database that a SQL dump is written for, if the dump does not show it.
    #[arg(long, value_enum)]
    dialect: Option<SqlDialect>,
    /// Change nothing; show what would be imported.
    #[arg(long)]
    dry_run: bool,
    /// Write a list of all skipped data into this file. Each entry gives the input file, the line
    /// and the reason.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

/// The contents of one request: parts of the data of one or more accounts.
///
/// `origins[i]` lists the file positions at which `parts[i]` was read: first the position of the
/// account, then the position of each element.
#[derive(Debug, Default)]
struct ImportBatch {
    parts: Vec<ImportPart>,
    origins: Vec<Vec<ImportOrigin>>,
    bytes: usize,
}

/// Results of the import, for the terminal and for the report file.
struct ImportRunReport {
    file: Option<BufWriter<File>>,
    skipped_shown: usize,
    skipped_count: usize,
    created_count: usize,
    existing_count: usize,
    /// Accounts that are not imported, because the node refuses them or their entry in the file is
    /// invalid. If an account has no address, its position in the file is stored instead.
    refused_accounts: HashSet<String>,
    /// Accounts that are skipped because no client could log in to them. The files contain data for
    /// such an account but no password, and the node has no external authentication service for it.
    unclaimed_accounts: HashSet<String>,
    /// Domains for which the summary gives no warning about missing passwords. That warning is
    /// meant for domains in which every account was skipped for lack of a password. A domain is
    /// added here as soon as one account has a different result, or if the node does not serve the
    /// domain.
    settled_domains: HashSet<String>,
    progress_shown_at: Instant,
}

/// Collects the data of one account at a time, and passes it to the worker thread that is
/// responsible for sending that account to the node.
struct ImportDispatcher<'a> {
    worker_queues: Vec<(SyncSender<ImportBatch>, ImportBatch)>,
    current_account: Option<(ImportPart, Vec<ImportOrigin>, usize)>,
    /// Elements of the current account that are held back for its later parts.
    ///
    /// The first part must contain the SCRAM keys, which may come late in the file. Until the keys
    /// have been read, the first part cannot be sent, even if it is full. No later part may be sent
    /// before it.
    waiting: Vec<ImportElement>,
    waiting_bytes: usize,
    /// All accounts and chat rooms that were read so far, each with the number of its archived
    /// messages. The map also tells whether newly read data belongs to an account that was seen
    /// before.
    archived_counts: HashMap<String, u64>,
    /// Accounts for which data has been read, but no password or SCRAM keys yet.
    without_password: HashSet<String>,
    /// Chat rooms whose archives are left out, because the rooms themselves are not in the files.
    missing_rooms: HashSet<String>,
    report: &'a Mutex<ImportRunReport>,
}

/// An XML element with data of an account.
struct ImportElement {
    origin: ImportOrigin,
    text: String,
    /// Whether the element is an archived message.
    is_archived: bool,
}

/// Reads one file and passes its records to the sink.
type ImportReader<'a> =
    &'a dyn Fn(&Path, ReadOptions<'_>, &mut ImportSink<'_>) -> Result<(), ImportFileError>;

/// Imports accounts of another server.
pub fn import(args: &ImportArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    run_import(args, &format::read_source, load)
}

/// Creates the accounts in the file `list`, which has their addresses and passwords. `domain` is
/// that of names without one.
pub fn import_list(
    socket: SocketArgs,
    list: PathBuf,
    (domain, dry_run): (Option<&crate::xmpp::jid::Domain>, bool),
    load: impl Fn() -> Result<Config, Exit>,
) -> Exit {
    let served = match account_list::served_domains(&socket, &load, domain) {
        Ok(served) => served,
        Err(exit) => return exit,
    };
    let files = vec![list];
    let args = ImportArgs { socket, files, domain: None, dialect: None, dry_run, report: None };
    run_import(&args, &|path, _, sink| account_list::read(path, &served, domain, sink), load)
}

fn run_import(
    args: &ImportArgs,
    read: ImportReader<'_>,
    load: impl Fn() -> Result<Config, Exit>,
) -> Exit {
    let path = match args.socket.path(&load) {
        Ok(path) => path,
        Err(exit) => return exit,
    };
    for path in args.files.iter().filter(|path| *path != Path::new(input::STANDARD_INPUT)) {
        if let Err(error) = std::fs::metadata(path) {
            eprintln!("jabiru: {}: {error}", path.display());
            return Exit::Failed;
        }
    }
    let file = args.report.as_ref().map(File::create).transpose();
    let file = match file {
        Ok(file) => file.map(BufWriter::new),
        Err(error) => {
            eprintln!("jabiru: the report cannot be written: {error}");
            return Exit::Failed;
        }
    };
    let report = Mutex::new(ImportRunReport::new(file));
    let socket = SocketArgs::from_path(path);
    let result = thread::scope(|scope| {
        let mut worker_queues = Vec::new();
        let mut workers = Vec::new();
        for _ in 0..WORKERS {
            let (sender, batches) = sync_channel(1);
            let (socket, report) = (&socket, &report);
            workers.push(scope.spawn(move || send_batches(batches, socket, args.dry_run, report)));
            worker_queues.push((sender, ImportBatch::default()));
        }
        let mut dispatcher = ImportDispatcher::new(worker_queues, &report);
        let options = ReadOptions { domain: args.domain.as_deref(), dialect: args.dialect };
        let read = args.files.iter().try_for_each(|file| {
            let mut has_records = false;
            let read = read(file, options, &mut |origin, record| {
                has_records |= matches!(
                    record,
                    ImportRecord::Account { .. }
                        | ImportRecord::AccountData { .. }
                        | ImportRecord::RoomArchive { .. }
                );
                dispatcher.handle_record(origin, record)
            });
            if read.is_ok() {
                lock_report(&report).record_file(file, has_records);
            }
            // do not import half an account: the rest of the file cannot be read
            if read.is_err() {
                dispatcher.discard_current();
            }
            dispatcher.end_account().and(read)
        });
        let flushed = dispatcher.flush();
        drop(dispatcher);
        let ended = workers.into_iter().map(|worker| worker.join().unwrap_or(Exit::Failed));
        let worst = ended.filter(|exit| *exit != Exit::Done).last();
        match (read.and(flushed), worst) {
            (Err(ImportFileError::Stopped), Some(exit)) | (Ok(()), Some(exit)) => Err(exit),
            (Err(error), _) => {
                eprintln!("jabiru: {error}");
                Err(Exit::Failed)
            }
            (Ok(()), None) => Ok(()),
        }
    });
    let mut report = report.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    report.print_summary(args.dry_run, args.report.as_deref());
    let is_complete =
        report.refused_accounts.is_empty() && report.domains_without_passwords().is_empty();
    let has_accounts = report.created_count + report.existing_count > 0;
    match result {
        Ok(()) if is_complete && has_accounts => Exit::Done,
        Ok(()) => Exit::Failed,
        Err(exit) => {
            eprintln!(
                "jabiru: the import is incomplete: repair the cause, and run the same command again; \
                 accounts already imported are kept"
            );
            exit
        }
    }
}

/// Worker: sends batches to the node until there are no more, or until a request fails.
fn send_batches(
    batches: Receiver<ImportBatch>,
    socket: &SocketArgs,
    is_dry: bool,
    report: &Mutex<ImportRunReport>,
) -> Exit {
    let mut tickets = ImportTickets::new();
    for ImportBatch { parts, origins, .. } in batches {
        let (parts, origins) = parts_to_send(parts, origins, &tickets, |account| {
            lock_report(report).is_left_out(account)
        });
        if parts.is_empty() {
            continue;
        }
        let request = ControlRequest::Import { parts, is_dry };
        let load = || Err(Exit::Usage);
        let results = match send_request_within(socket, &load, &request, ANSWER_TIME_MAX) {
            Ok(ControlResponse::Imported { taken }) => taken,
            Ok(other) => return crate::cli::control_socket::print_response(other),
            Err(exit) => return exit,
        };
        let mut report = lock_report(report);
        for (result, origins) in results.into_iter().zip(origins) {
            if let Some(ticket) = &result.ticket {
                tickets.insert(result.account.clone(), (ticket.clone(), result.last_times));
            }
            report.record_result(result, &origins);
        }
    }
    Exit::Done
}

/// The values that the next part of each account must carry, by the account's address. They are
/// copied from the node's latest answer for that account:
///
/// - The ticket, which proves that this import may add more data to the account.
/// - The times of the last imported messages, which keep messages in order across parts.
type ImportTickets = HashMap<String, (String, LastTimes)>;

/// Prepares the parts of a batch for sending, and returns them with their `origins` (places in the
/// files).
///
/// `tickets` holds two values from the node's latest answer for each account. Both are copied into
/// the account's part:
///
/// - `ticket` proves that this import may add more data to the account.
/// - `last_times` keeps the account's messages in order across parts.
///
/// If the node has rejected an account (`is_left_out`), the account's later parts are dropped.
fn parts_to_send(
    parts: Vec<ImportPart>,
    origins: Vec<Vec<ImportOrigin>>,
    tickets: &ImportTickets,
    is_left_out: impl Fn(&str) -> bool,
) -> (Vec<ImportPart>, Vec<Vec<ImportOrigin>>) {
    let all = parts.into_iter().zip(origins);
    let admitted = all.filter(|(part, _)| !part.is_continued || !is_left_out(&part.account));
    let with_ticket = |(part, origins): (ImportPart, _)| {
        let (ticket, last_times) = tickets.get(&part.account).cloned().unzip();
        let last_times = last_times.unwrap_or_default();
        (ImportPart { ticket, last_times, ..part }, origins)
    };
    admitted.map(with_ticket).unzip()
}

fn lock_report(report: &Mutex<ImportRunReport>) -> std::sync::MutexGuard<'_, ImportRunReport> {
    report.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

impl<'a> ImportDispatcher<'a> {
    fn new(
        worker_queues: Vec<(SyncSender<ImportBatch>, ImportBatch)>,
        report: &'a Mutex<ImportRunReport>,
    ) -> Self {
        Self {
            worker_queues,
            current_account: None,
            waiting: Vec::new(),
            waiting_bytes: 0,
            archived_counts: HashMap::new(),
            without_password: HashSet::new(),
            missing_rooms: HashSet::new(),
            report,
        }
    }

    fn handle_record(
        &mut self,
        origin: ImportOrigin,
        record: ImportRecord,
    ) -> Result<(), ImportFileError> {
        match record {
            ImportRecord::Account { jid, password } => {
                // a record with a password may be another account of the same name: the node
                // compares the passwords
                let has_password = password.is_some() || self.without_password.remove(&jid);
                let is_continued = !has_password && self.archived_counts.contains_key(&jid);
                self.start_account(origin, jid, password, is_continued)?;
            }
            ImportRecord::AccountData { jid } => {
                let is_continued = self.archived_counts.contains_key(&jid);
                if !is_continued {
                    self.without_password.insert(jid.clone());
                }
                self.start_account(origin, jid, None, is_continued)?;
                if let Some((part, _, _)) = &mut self.current_account {
                    part.lacks_password = !is_continued;
                }
            }
            ImportRecord::RoomArchive { jid } if self.archived_counts.contains_key(&jid) => {
                self.start_account(origin, jid, None, true)?;
            }
            ImportRecord::RoomArchive { jid } => {
                // its messages, which follow, are ignored
                self.end_account()?;
                let what = format!("the archive of {jid}");
                if self.missing_rooms.insert(jid) {
                    let why = "there is no such persistent chat room in the files";
                    lock_report(self.report).report_skipped(&origin, &what, why);
                }
            }
            ImportRecord::Data(element) => self.handle_element(origin, &element)?,
            ImportRecord::AccountEnd => self.end_account()?,
            ImportRecord::AccountSkipped { account, why } => {
                let mut report = lock_report(self.report);
                report.report_skipped(&origin, &account, &why);
                // another line may have the account with its password
                if !self.archived_counts.contains_key(&account) {
                    let name = if account.is_empty() { origin.to_string() } else { account };
                    report.refused_accounts.insert(name);
                }
            }
            ImportRecord::DomainData { domain, element } => {
                lock_report(self.report).report_skipped(&origin, &domain, &element.name);
            }
            ImportRecord::Skipped { what, why } | ImportRecord::LeftOut { kind: what, why, .. } => {
                let account =
                    self.current_account.as_ref().map(|(part, _, _)| format!("{}: ", part.account));
                let what = format!("{}{what}", account.unwrap_or_default());
                lock_report(self.report).report_skipped(&origin, &what, &why);
            }
        }
        Ok(())
    }

    fn handle_element(
        &mut self,
        origin: ImportOrigin,
        element: &Element,
    ) -> Result<(), ImportFileError> {
        let Some((part, _, bytes)) = &self.current_account else { return Ok(()) };
        let text = String::from_utf8_lossy(&element.to_bytes("")).into_owned();
        let (size, size_max) = match element.name == "room" && text.len() > REQUEST_BYTES {
            true => (
                serde_json::to_vec(&text).map_or(usize::MAX, |json| json.len()),
                ROOM_JSON_BYTES_MAX,
            ),
            false => (text.len(), REQUEST_BYTES),
        };
        if size > size_max {
            let what = format!("{}: <{}/>", part.account, element.name);
            let why = format!("it has more than {size_max} bytes");
            lock_report(self.report).report_skipped(&origin, &what, &why);
            return Ok(());
        }
        let is_keys = |text: &String| text.starts_with("<scram-credentials");
        let takes_keys = !part.is_continued && !part.lacks_password && part.password.is_none();
        let is_full = bytes + text.len() > REQUEST_BYTES || !self.waiting.is_empty();
        let must_wait = takes_keys && is_full && !part.elements.iter().any(is_keys);
        let element = ImportElement { origin, is_archived: element.is("archive", PIE_MAM), text };
        if takes_keys && is_keys(&element.text) {
            // the data goes on waiting: keys for other hash functions may follow
            self.add_element(element);
            return Ok(());
        }
        if must_wait && self.waiting_bytes < WAITING_BYTES_MAX {
            self.waiting_bytes += element.text.len();
            self.waiting.push(element);
            return Ok(());
        }
        self.add_waiting()?;
        self.add_or_continue(element)
    }

    /// Moves the elements that were held back in `waiting` into the parts of the current account.
    fn add_waiting(&mut self) -> Result<(), ImportFileError> {
        self.waiting_bytes = 0;
        std::mem::take(&mut self.waiting)
            .into_iter()
            .try_for_each(|element| self.add_or_continue(element))
    }

    /// Adds an element to the current part of the account's data, or to a new part if the current
    /// one is full.
    fn add_or_continue(&mut self, element: ImportElement) -> Result<(), ImportFileError> {
        let bytes = self.current_account.as_ref().map_or(0, |(_, _, bytes)| *bytes);
        // a large room must be in the first part of its data
        if bytes > 0 && bytes + element.text.len() > REQUEST_BYTES {
            self.continue_account()?;
        }
        self.add_element(element);
        Ok(())
    }

    fn add_element(&mut self, element: ImportElement) {
        let Some((part, origins, bytes)) = &mut self.current_account else { return };
        if element.is_archived {
            *self.archived_counts.entry(part.account.clone()).or_default() += 1;
        }
        *bytes += element.text.len();
        part.elements.push(element.text);
        origins.push(element.origin);
    }

    fn start_account(
        &mut self,
        origin: ImportOrigin,
        account: String,
        password: Option<String>,
        is_continued: bool,
    ) -> Result<(), ImportFileError> {
        self.end_account()?;
        let archived = *self.archived_counts.entry(account.clone()).or_default();
        let part = ImportPart {
            account,
            password,
            elements: Vec::new(),
            lacks_password: false,
            is_continued,
            archived,
            ticket: None,
            last_times: LastTimes::default(),
        };
        self.current_account = Some((part, vec![origin], 0));
        Ok(())
    }

    /// Ends the current part of an account's data, and begins the next part.
    fn continue_account(&mut self) -> Result<(), ImportFileError> {
        let Some((part, origins, _)) = &self.current_account else { return Ok(()) };
        let (account, origin) = (part.account.clone(), origins.first().cloned());
        let Some(origin) = origin else { return Ok(()) };
        self.start_account(origin, account, None, true)
    }

    fn discard_current(&mut self) {
        self.waiting.clear();
        if let Some((part, origins, _)) = self.current_account.take()
            && let Some(origin) = origins.first()
        {
            lock_report(self.report).report_skipped(
                origin,
                &part.account,
                "the file ends in the middle of its data",
            );
        }
    }

    fn end_account(&mut self) -> Result<(), ImportFileError> {
        self.add_waiting()?;
        let Some((part, origins, bytes)) = self.current_account.take() else { return Ok(()) };
        // the same worker for all parts of an account keeps them in order
        let worker =
            usize::try_from(stable_hash(part.account.as_bytes()) % WORKERS as u64).unwrap_or(0);
        let Some((sender, batch)) = self.worker_queues.get_mut(worker) else { return Ok(()) };
        let is_full =
            batch.bytes + bytes > REQUEST_BYTES || batch.parts.len() >= REQUEST_ACCOUNTS_MAX;
        if is_full && !batch.parts.is_empty() {
            sender.send(std::mem::take(batch)).map_err(|_| ImportFileError::Stopped)?;
        }
        batch.parts.push(part);
        batch.origins.push(origins);
        batch.bytes += bytes;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), ImportFileError> {
        for (sender, batch) in &mut self.worker_queues {
            if !batch.parts.is_empty() {
                sender.send(std::mem::take(batch)).map_err(|_| ImportFileError::Stopped)?;
            }
        }
        Ok(())
    }
}

impl ImportRunReport {
    fn new(file: Option<BufWriter<File>>) -> Self {
        Self {
            file,
            skipped_shown: 0,
            skipped_count: 0,
            created_count: 0,
            existing_count: 0,
            refused_accounts: HashSet::new(),
            unclaimed_accounts: HashSet::new(),
            settled_domains: HashSet::new(),
            progress_shown_at: Instant::now(),
        }
    }

    /// Whether the node has rejected an earlier part of this account. If so, the account's
    /// remaining parts are not sent.
    fn is_left_out(&self, account: &str) -> bool {
        self.refused_accounts.contains(account) || self.unclaimed_accounts.contains(account)
    }

    /// Records the node's result for one part of an account. The first entry of `origins` is the
    /// file position of the account. The remaining entries are the positions of the part's
    /// elements.
    fn record_result(&mut self, result: ImportResult, origins: &[ImportOrigin]) {
        let Some((first, element_origins)) = origins.split_first() else { return };
        if result.outcome != ImportOutcome::Unclaimed || result.is_foreign {
            self.settled_domains.insert(domain_of(&result.account).to_owned());
        }
        match &result.outcome {
            ImportOutcome::Made | ImportOutcome::Known => {
                self.refused_accounts.remove(&result.account);
                self.unclaimed_accounts.remove(&result.account);
                let is_made = result.outcome == ImportOutcome::Made;
                *(if is_made { &mut self.created_count } else { &mut self.existing_count }) += 1;
            }
            ImportOutcome::Continued => {}
            ImportOutcome::Unclaimed => {
                if self.unclaimed_accounts.insert(result.account.clone()) {
                    let what = format!("what belongs to {}", result.account);
                    let why = match result.is_foreign {
                        true => "its domain is not served here",
                        false => "there is no such account in the files",
                    };
                    self.report_skipped(first, &what, why);
                }
            }
            ImportOutcome::Refused(why) => {
                if self.refused_accounts.insert(result.account.clone()) {
                    self.report_skipped(first, &result.account, why);
                }
            }
        }
        for (index, why) in &result.left {
            let origin = element_origins.get(*index).unwrap_or(first);
            self.report_skipped(origin, &result.account, why);
        }
        if self.progress_shown_at.elapsed() > PROGRESS_INTERVAL {
            self.progress_shown_at = Instant::now();
            let end = if io::stderr().is_terminal() { "\r" } else { "\n" };
            eprint!("{} accounts so far{end}", self.created_count + self.existing_count);
        }
    }

    /// Returns the domains for which the files contain accounts but no password at all. The old
    /// server probably used an external authentication service for them, so the operator is told to
    /// configure that service here too.
    fn domains_without_passwords(&self) -> BTreeSet<&str> {
        let domains = self.unclaimed_accounts.iter().map(|account| domain_of(account));
        domains.filter(|domain| !self.settled_domains.contains(*domain)).collect()
    }

    /// Warns if the file at `path` contains nothing to import. The warning is printed and added to
    /// the report file. Call this after the file has been read completely.
    fn record_file(&mut self, path: &Path, has_records: bool) {
        if !has_records {
            let line = format!("{}: no accounts, chat rooms or data of them", path.display());
            eprintln!("{line}");
            if let Some(file) = &mut self.file {
                // errors are reported by `print_summary`
                let _ = writeln!(file, "{line}");
            }
        }
    }

    fn report_skipped(&mut self, origin: &ImportOrigin, what: &str, why: &str) {
        self.skipped_count += 1;
        if let Some(file) = &mut self.file {
            // errors are reported by `print_summary`
            let _ = writeln!(file, "{origin}: {what}: {why}");
        }
        if self.skipped_shown < SKIPPED_SHOWN_MAX {
            self.skipped_shown += 1;
            eprintln!("{origin}: {what}: {why}");
        }
    }

    fn print_summary(&mut self, is_dry: bool, path: Option<&Path>) {
        let hidden = self.skipped_count - self.skipped_shown;
        if hidden > 0 {
            match path {
                Some(path) => eprintln!("{hidden} more things left out: {}", path.display()),
                None => eprintln!("{hidden} more things left out: --report FILE has all of them"),
            }
        }
        if let Some(file) = &mut self.file
            && let Err(error) = file.flush()
        {
            eprintln!("jabiru: the report is incomplete: {error}");
        }
        let what = if is_dry { "would be taken over" } else { "taken over" };
        let accounts = if self.created_count == 1 { "account" } else { "accounts" };
        print!("{} {accounts} {what}", self.created_count);
        if self.existing_count > 0 {
            let were = if self.existing_count == 1 { "was" } else { "were" };
            print!(", {} {were} here already", self.existing_count);
        }
        if !self.refused_accounts.is_empty() {
            print!(", {} left out", self.refused_accounts.len());
        }
        println!();
        for domain in self.domains_without_passwords() {
            eprintln!(
                "jabiru: {domain}: the files have no password of any account: if another service checks \
                 them, set up [[auth]] first, and import again"
            );
        }
    }
}

/// The domain in the address of an account or a chat room.
fn domain_of(account: &str) -> &str {
    account.split_once('@').map_or(account, |(_, domain)| domain)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the parts of accounts in which these records are sent to the node. For each part:
    /// whether it continues an earlier part of the same account, and the names of its elements.
    fn sent_parts(records: Vec<ImportRecord>) -> Vec<(bool, String)> {
        let report = Mutex::new(ImportRunReport::new(None));
        let (sender, batches) = sync_channel(9);
        let queue = || (sender.clone(), ImportBatch::default());
        let worker_queues = std::iter::repeat_with(queue).take(WORKERS).collect();
        let mut dispatcher = ImportDispatcher::new(worker_queues, &report);
        for record in records {
            let origin = ImportOrigin { file: Path::new("a").into(), line: 1 };
            dispatcher.handle_record(origin, record).expect("the queues have room");
        }
        dispatcher.flush().expect("the queues have room");
        drop((dispatcher, sender));
        let parts = batches.into_iter().flat_map(|batch| batch.parts);
        let name = |text: &String| text.split(['<', '>']).nth(1).map(str::to_owned);
        let names = parts.map(|part| {
            (part.is_continued, part.elements.iter().filter_map(name).collect::<Vec<_>>().join(" "))
        });
        names.collect()
    }

    fn element(name: &str, size: usize) -> ImportRecord {
        ImportRecord::Data(Element::new(name, "").text("x".repeat(size)))
    }

    #[test]
    fn keys_are_in_the_first_part_of_an_account() {
        let mut records = vec![ImportRecord::Account { jid: "a@b".into(), password: None }];
        for name in ["one", "two", "three", "scram-credentials", "scram-credentials", "four"] {
            let size = if name.starts_with("scram") { 0 } else { REQUEST_BYTES / 2 };
            records.push(element(name, size));
        }
        records.push(ImportRecord::AccountEnd);
        let first = (false, "one scram-credentials scram-credentials");
        let expected = [first, (true, "two"), (true, "three"), (true, "four")];
        assert_eq!(sent_parts(records), expected.map(|(is, names)| (is, names.to_owned())));
    }

    #[test]
    fn large_room_is_in_the_first_part() {
        let records = vec![
            ImportRecord::Account { jid: "hall@b".into(), password: None },
            element("room", 2 * REQUEST_BYTES),
            element("vCard", 1),
            ImportRecord::AccountEnd,
            ImportRecord::Account { jid: "full@b".into(), password: None },
            element("room", LINE_BYTES_MAX),
            ImportRecord::AccountEnd,
        ];
        let mut parts = sent_parts(records);
        parts.sort();
        let expected = [(false, ""), (false, "room"), (true, "vCard")];
        assert_eq!(parts, expected.map(|(is, names)| (is, names.to_owned())));
    }
}
