//! The commands `jabiru status`, `sessions`, `user`, `kick`, `backup` and `restore`.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use jabiru_admin::control_protocol::{ControlRequest, ControlResponse, InvitationsRequest};
use jabiru_store::backup;
use jabiru_util::units::Span;
use jabiru_xmpp::jid::Domain;

use crate::cli::control_socket::{
    LONG_REQUEST_TIME_MAX, LoadConfig, SocketArgs, fetch_all_pages, print_json, print_response,
    send_request, send_request_with_file,
};
use crate::cli::output::clear_screen;
use crate::cli::reset_identity::{ResetIdentityArgs, reset_identity};
use crate::cli::user_status::UserStatusArgs;
use crate::cli::{Exit, import, invitations, table, user_status};
use crate::config::Config;

/// The path that `jabiru backup` sends to the node when the backup goes to standard output. The
/// path is deliberately invalid.
///
/// A current node ignores the path, and writes to the file descriptor that comes with the request.
/// A node of an older version opens the path instead. The invalid path makes that node report an
/// error, rather than write the backup to the wrong place.
const STANDARD_OUTPUT: &str = "/dev/stdout/-";

/// How many sessions `jabiru sessions` shows without `--limit`.
const SESSIONS_SHOWN: usize = 1_000;

/// Part of the help text of `jabiru status`: the meaning of its columns.
const STATUS_COLUMNS: &str = "\
Columns:
  NODE        the name of the node; * is the one that answers
  STATE       joining, serving, draining or leaving; silent: the node does not answer;
              gone: the node does not run, or cannot be reached
  ADDRESS     its address for other nodes
  VERSION     the version of its program
  UPTIME      how long it has been running
  SESSIONS    clients that are connected to it
  ROUTES      components that are connected to it, counted once for each of their domains
  ROWS        accounts, rosters, messages and other rows on its disk; the same on all nodes
  HEARD       time since the answering node last received anything from it
  ROUND TRIP  time that its answer took
  LAG         changes of its sessions and routes that the answering node does not have yet
  LATE        changes that it wrote to its disk late, and was sent again; hidden if none";

/// Arguments of `jabiru status`.
#[derive(Debug, Args)]
#[command(after_help = STATUS_COLUMNS)]
pub struct StatusArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    /// Refresh every second.
    #[arg(long, conflicts_with = "json")]
    watch: bool,
}

/// Arguments of `jabiru sessions`.
#[derive(Debug, Args)]
pub struct SessionsArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// Show only the sessions of this account.
    account: Option<String>,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    /// Show at most this many sessions.
    #[arg(long, default_value_t = SESSIONS_SHOWN)]
    limit: usize,
}

/// Arguments of `jabiru kick`.
#[derive(Debug, Args)]
pub struct KickArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// A bare JID for all sessions of an account, a full JID for one session.
    address: String,
}

/// Arguments of `jabiru backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The file to write, which only you can read. An existing file is replaced when the new one is
    /// complete. Use - for standard output.
    file: PathBuf,
}

/// Arguments of `jabiru restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The backup file. Use - for standard input.
    file: PathBuf,
    /// Also replace data that has changed since the backup: the newer values are lost.
    #[arg(long)]
    overwrite: bool,
    /// Restore everything: also the backup's offline messages, and data that was deleted after the
    /// backup.
    #[arg(long)]
    all: bool,
    /// Restore only this account, with all its data, even if it was removed. If another account has
    /// the name by now, that account gets the data. May be repeated.
    #[arg(long = "account", value_name = "NAME", value_parser = jabiru_xmpp::jid::BareJid::parse)]
    accounts: Vec<jabiru_xmpp::jid::BareJid>,
}

/// Arguments of `jabiru user`.
#[derive(Debug, Args)]
pub struct UserArgs {
    #[command(flatten)]
    socket: SocketArgs,
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Create an account, or all accounts that are listed in a file.
    Add(UserAddArgs),
    /// Remove an account with all its data, and end its sessions.
    Remove {
        /// The account, as user@domain.
        account: String,
    },
    /// Change the password of an account.
    Password(PasswordArgs),
    /// Show whether an account can log in, and if not, why. Also lists its recent failed logins.
    Status(UserStatusArgs),
    /// List all accounts, those of a domain, or those that are no longer used.
    List {
        #[command(flatten)]
        filter: UserFilterArgs,
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// List the registrations that wait for approval.
    Requests {
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Count all accounts, those of a domain, or those that are no longer used.
    Count {
        #[command(flatten)]
        filter: UserFilterArgs,
    },
    /// Show when an account was created and last online, and whether it is banned.
    Show {
        /// The account, as user@domain.
        account: String,
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Accept a registration: the account can be used from now on.
    Accept {
        /// The account, as user@domain.
        account: String,
    },
    /// Refuse a registration.
    Refuse {
        /// The account, as user@domain.
        account: String,
    },
    /// Check whether a given password is accepted for an account.
    Check(PasswordArgs),
    /// Forget for whom the signed tokens (JWT) of an account are issued. The next person with a
    /// valid token for the name gets the account, with all its data.
    ResetIdentity(ResetIdentityArgs),
}

/// Which accounts `jabiru user list` and `jabiru user count` include.
#[derive(Debug, Args)]
struct UserFilterArgs {
    /// Only accounts of this domain.
    #[arg(long)]
    domain: Option<String>,
    /// Only accounts that have not been online for at least this long, for example 90d.
    #[arg(long, value_name = "TIME")]
    inactive: Option<Span>,
    /// Only accounts that cannot log in with SCRAM-SHA-512 yet.
    #[arg(long)]
    without_scram_sha_512: bool,
}

#[derive(Debug, Args)]
struct UserAddArgs {
    /// The account, as user@domain.
    #[arg(required_unless_present = "list")]
    account: Option<String>,
    /// A file with the password in its first line. Without this option, the command prompts for the
    /// password, or reads it from standard input if standard input is not a terminal.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// A file with one account and its password per line, for example CSV from a spreadsheet.
    /// More than two columns need a header with "account" and "password". Existing accounts are
    /// not changed.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["account", "password_file"])]
    list: Option<PathBuf>,
    /// With --list: the domain of names that have none.
    #[arg(long, requires = "list", conflicts_with = "account")]
    domain: Option<Domain>,
    /// With --list: change nothing; show what would be done.
    #[arg(long, requires = "list", conflicts_with = "account")]
    dry_run: bool,
}

/// An account, and where its password comes from.
#[derive(Debug, Args)]
pub struct PasswordArgs {
    /// The account, as user@domain.
    pub(super) account: String,
    /// A file with the password in its first line. Without this option, the command prompts for the
    /// password, or reads it from standard input if standard input is not a terminal.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

/// Shows the state of all nodes. Returns [`Exit::Failed`] if anything is wrong with the cluster.
pub fn status(args: &StatusArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    loop {
        let response = send_request(&args.socket, &load, &ControlRequest::Status);
        let exit = match response {
            Ok(ControlResponse::Status(status)) => {
                if args.watch {
                    clear_screen();
                }
                if args.json {
                    print_json(&status);
                } else {
                    println!("{}", table::status(&status));
                }
                if status.is_well { Exit::Done } else { Exit::Failed }
            }
            Ok(other) => print_response(other),
            Err(exit) => exit,
        };
        if !args.watch || exit == Exit::NoNode || io::stdout().flush().is_err() {
            return exit;
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// Shows the sessions of clients.
pub fn sessions(args: &SessionsArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = ControlRequest::Sessions { account: args.account.clone(), limit: args.limit };
    match send_request(&args.socket, &load, &request) {
        Ok(ControlResponse::Sessions { sessions, .. }) if args.json => print_json(&sessions),
        Ok(ControlResponse::Sessions { sessions, count }) => {
            println!("{}", table::sessions(&sessions, count));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

/// Creates, changes, removes and lists accounts.
pub fn user(args: &UserArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = match &args.command {
        UserCommand::Remove { account } => ControlRequest::UserRemove { account: account.clone() },
        UserCommand::Requests { json } => {
            let request = InvitationsRequest::Registrations;
            return invitations::request_and_show(&args.socket, load, request, *json);
        }
        UserCommand::Accept { account } => {
            ControlRequest::Invitations(InvitationsRequest::Accept { account: account.clone() })
        }
        UserCommand::Refuse { account } => {
            ControlRequest::Invitations(InvitationsRequest::Refuse { account: account.clone() })
        }
        UserCommand::ResetIdentity(reset) => {
            return reset_identity(reset, &args.socket, &load).err().unwrap_or(Exit::Done);
        }
        UserCommand::Status(status) => {
            return user_status::user_status(status, &args.socket, &load);
        }
        UserCommand::List { filter, json } => {
            return list_accounts(&args.socket, &load, filter, *json);
        }
        UserCommand::Count { filter } => ControlRequest::UserCount {
            domain: filter.domain.clone(),
            inactive: filter.inactive,
            without_scram_sha_512: filter.without_scram_sha_512,
        },
        UserCommand::Show { account, .. } => ControlRequest::UserShow { account: account.clone() },
        UserCommand::Check(password_args) => match read_password(password_args, false) {
            Ok(password) => {
                ControlRequest::UserCheck { account: password_args.account.clone(), password }
            }
            Err(exit) => return exit,
        },
        UserCommand::Add(UserAddArgs { list: Some(list), domain, dry_run, .. }) => {
            let options = (domain.as_ref(), *dry_run);
            return match args.socket.path(&load) {
                Ok(path) => {
                    import::import_list(SocketArgs::from_path(path), list.clone(), options, load)
                }
                Err(exit) => exit,
            };
        }
        UserCommand::Add(UserAddArgs { account, password_file, .. }) => {
            let account = account.clone().unwrap_or_default();
            let password_file = password_file.clone();
            match read_password(&PasswordArgs { account: account.clone(), password_file }, true) {
                Ok(password) => ControlRequest::UserAdd { account, password },
                Err(exit) => return exit,
            }
        }
        UserCommand::Password(new) => match read_password(new, true) {
            Ok(password) => ControlRequest::UserPassword { account: new.account.clone(), password },
            Err(exit) => return exit,
        },
    };
    let as_json = matches!(args.command, UserCommand::Show { json: true, .. });
    match send_request(&args.socket, &load, &request) {
        Ok(ControlResponse::Count { count }) => {
            println!("{count}");
            Exit::Done
        }
        Ok(ControlResponse::User(user)) if as_json => print_json(&user),
        Ok(ControlResponse::User(user)) => {
            println!("{}", table::user(&user));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

/// Ends all sessions of an account, or one of them.
pub fn kick(args: &KickArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = ControlRequest::Kick { address: args.address.clone() };
    send_request(&args.socket, &load, &request).map_or_else(|exit| exit, print_response)
}

/// Writes a backup of the cluster's data to a file or to standard output.
pub fn backup(args: &BackupArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let is_standard_output = args.file.as_os_str() == "-";
    let file = if is_standard_output { Path::new(STANDARD_OUTPUT) } else { args.file.as_path() };
    let Ok(path) = std::path::absolute(file) else { return Exit::Usage };
    let request = ControlRequest::Backup { file: path.clone() };
    let write = |file: BorrowedFd<'_>| match send_request_with_file(
        &args.socket,
        &load,
        &request,
        LONG_REQUEST_TIME_MAX,
        Some(file),
    )? {
        ControlResponse::Done { message } => Ok(message),
        ControlResponse::Failed { message }
            if is_standard_output && message.contains("Not a directory") =>
        {
            eprintln!(
                "jabiru: the node runs an older version, which cannot write a backup to standard output: name a file"
            );
            Err(Exit::Failed)
        }
        other => Err(print_response(other)),
    };
    if is_standard_output {
        return write(io::stdout().as_fd()).map_or_else(
            |exit| exit,
            |message| {
                eprintln!("{message}");
                Exit::Done
            },
        );
    }
    // a node of an older version creates a file at the path itself, and writes nothing into the
    // open file that comes with the request
    match backup::replace_file(
        &path,
        |error| report_file_error(&path, &error),
        |file| write(file.as_fd()),
    ) {
        Ok(message) => print_response(ControlResponse::Done { message }),
        Err(exit) => exit,
    }
}

/// Restores a backup.
pub fn restore(args: &RestoreArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let Ok(path) = std::path::absolute(&args.file) else { return Exit::Usage };
    let opened = match args.file.as_os_str() == "-" {
        true => standard_input(),
        false => File::open(&path),
    };
    let file = match opened {
        Ok(file) => file,
        Err(error) => return report_file_error(&args.file, &error),
    };
    let request = ControlRequest::Restore {
        file: path,
        overwrite: args.overwrite,
        everything: args.all,
        accounts: args.accounts.clone(),
    };
    send_request_with_file(&args.socket, &load, &request, LONG_REQUEST_TIME_MAX, Some(file.as_fd()))
        .map_or_else(|exit| exit, print_response)
}

/// Copies a backup from standard input into an unnamed temporary file. The copy is needed because
/// the node reads a backup twice, which a pipe does not allow.
fn standard_input() -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("jabiru-{}", std::process::id()));
    let mut options = File::options();
    let mut file = options.read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    std::fs::remove_file(&path)?;
    io::copy(&mut io::stdin().lock(), &mut file)?;
    Ok(file)
}

fn report_file_error(path: &Path, error: &io::Error) -> Exit {
    eprintln!("jabiru: {}: {error}", path.display());
    Exit::Failed
}

fn list_accounts(
    socket: &SocketArgs,
    load: LoadConfig<'_>,
    filter: &UserFilterArgs,
    as_json: bool,
) -> Exit {
    let accounts = fetch_all_pages(|from| {
        let (domain, inactive) = (filter.domain.clone(), filter.inactive);
        let without_scram_sha_512 = filter.without_scram_sha_512;
        let request = ControlRequest::UserList { from, domain, inactive, without_scram_sha_512 };
        match send_request(socket, load, &request)? {
            ControlResponse::Users { accounts, next } => Ok((accounts, next)),
            other => Err(print_response(other)),
        }
    });
    match accounts {
        Ok(accounts) if as_json => print_json(&accounts),
        Ok(accounts) => {
            print!("{}", accounts.iter().map(|account| format!("{account}\n")).collect::<String>());
            Exit::Done
        }
        Err(exit) => exit,
    }
}

/// Reads the password from a file, a pipe or the keyboard. If `is_new` is true, a password entered
/// at the keyboard must be typed twice. The password is never a command-line argument, because
/// other users of the machine can see the arguments of a process.
fn read_password(args: &PasswordArgs, is_new: bool) -> Result<String, Exit> {
    let read = || -> io::Result<String> {
        if let Some(path) = &args.password_file {
            return first_line(std::fs::File::open(path)?);
        }
        if !io::stdin().is_terminal() {
            return first_line(io::stdin());
        }
        let first = rpassword::prompt_password(format!("password of {}: ", args.account))?;
        if !is_new {
            return Ok(first);
        }
        let again = rpassword::prompt_password("once more: ")?;
        if first == again { Ok(first) } else { Err(io::Error::other("the passwords differ")) }
    };
    read().map_err(|error| {
        eprintln!("jabiru: no password: {error}");
        Exit::Failed
    })
}

impl PasswordArgs {
    /// Reads an existing password, which is typed once.
    pub(super) fn read_existing_password(&self) -> Result<String, Exit> {
        read_password(self, false)
    }
}

fn first_line(from: impl Read) -> io::Result<String> {
    let mut line = String::new();
    BufReader::new(from.take(4_096)).read_line(&mut line)?;
    Ok(line.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned())
}
