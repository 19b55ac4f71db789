//! The control socket: a Unix socket on which the node receives the operator's commands.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jabiru_session_manager::all_nodes::AllNodesResult;
use jabiru_store::backup::BackupSummary;
use jabiru_store::restore::RestoreOptions;
use jabiru_util::supervision::spawn;
use jabiru_util::units::Span;
use jabiru_util::{debug, warn};
use rustix::cmsg_space;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use crate::actions::account_lookup::look_up;
use crate::actions::{self, ActionError};
use crate::api_tokens::Scope;
use crate::control_protocol::{
    ControlRequest, ControlResponse, LINE_BYTES_MAX, LINE_TOO_LONG, NO_SUCH_COMMAND,
};
use crate::http::check_ready;
use crate::report::ClusterStatus;
use crate::responses::{done, failed};
use crate::restore::{restore, row_count_text};
use crate::sessions::SessionListFilter;
use crate::{
    Admin, abuse, account_data, accounts, api_tokens, components, ctl, export, groups, import,
    import_files, invitations, lifecycle, logins, membership, messages, purge, servers, sessions,
};

/// Time limit for receiving a command, and for writing its response.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(10);

/// Size of the first read from a connection, in bytes. Most commands are shorter.
const FIRST_BYTES: usize = 4_096;

/// Maximum number of connections that wait to be accepted; further commands wait to connect.
const BACKLOG_MAX: i32 = 1_024;

/// Binds the control socket to `path`. Only the system user that runs the server can connect. The
/// permissions are set before the socket listens, because a connection that was made earlier would
/// stay open.
///
/// # Errors
///
/// The error of the operating system.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    // the socket is created under another name, restricted to its owner, then renamed
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(&temporary)?)?;
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG_MAX)?;
    socket.set_nonblocking(true)?;
    let listener = UnixListener::from_std(socket.into())?;
    fs::rename(&temporary, path)?;
    Ok(listener)
}

/// Carries out the commands that arrive on the control socket. Never returns.
pub async fn serve(admin: Arc<Admin>, listener: UnixListener) {
    let permits = admin.process_stop.command_permits();
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, _)) => {
                let admin = Arc::clone(&admin);
                spawn(async move {
                    if let Err(error) = handle_connection(&admin, stream).await {
                        debug!(%error, "connection of a command ended with an error");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                warn!(%error, "cannot accept a connection for commands");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn handle_connection(admin: &Arc<Admin>, stream: UnixStream) -> io::Result<()> {
    let (request, file, mut writing) = receive(stream).await?;
    let response = match request {
        Ok(request) => run(admin, request, file).await,
        Err(response) => response,
    };
    respond(&mut writing, &response).await
}

/// What [`receive`] returns:
///
/// - the command, or the error response if the command is invalid;
/// - the open file that the client has passed, if any;
/// - the half of the connection to which the response is written.
pub type ReceivedCommand = (Result<ControlRequest, ControlResponse>, Option<File>, OwnedWriteHalf);

/// Reads one command.
///
/// # Errors
///
/// The error of the operating system, or a timeout.
pub async fn receive(stream: UnixStream) -> io::Result<ReceivedCommand> {
    let (mut line, file) = timeout(COMMAND_TIME_MAX, receive_first_bytes(&stream)).await??;
    let (reading, writing) = stream.into_split();
    match line.iter().position(|byte| *byte == b'\n') {
        Some(end) => line.truncate(end),
        None => {
            let mut reading = BufReader::new(reading.take((LINE_BYTES_MAX - line.len()) as u64));
            timeout(COMMAND_TIME_MAX, reading.read_until(b'\n', &mut line)).await??;
        }
    }
    let request = match line.len() {
        LINE_BYTES_MAX.. if !line.ends_with(b"\n") => Err(failed(LINE_TOO_LONG)),
        _ => serde_json::from_slice(&line)
            .map_err(|error| failed(format!("{NO_SUCH_COMMAND}: {error}"))),
    };
    Ok((request, file, writing))
}

/// Reads the first bytes of a command, and the open file that may come with them. This process may
/// lack the permission to open a file that a command needs. The client therefore opens the file,
/// and sends its descriptor over the socket.
async fn receive_first_bytes(stream: &UnixStream) -> io::Result<(Vec<u8>, Option<File>)> {
    let mut bytes = vec![0; FIRST_BYTES];
    loop {
        stream.readable().await?;
        let received = stream.try_io(Interest::READABLE, || {
            let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
            let mut ancillary = RecvAncillaryBuffer::new(&mut space);
            let buffers = &mut [IoSliceMut::new(&mut bytes)];
            let count = recvmsg(stream, buffers, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?.bytes;
            let file = ancillary.drain().find_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut files) => files.next().map(File::from),
                _ => None,
            });
            Ok((count, file))
        });
        match received {
            Ok((count, file)) => {
                bytes.truncate(count);
                return Ok((bytes, file));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Writes the response to a command, and closes the connection for writing.
///
/// # Errors
///
/// The error of the operating system, or a timeout.
pub async fn respond(writing: &mut OwnedWriteHalf, response: &ControlResponse) -> io::Result<()> {
    let mut text = serde_json::to_vec(response)?;
    text.push(b'\n');
    timeout(COMMAND_TIME_MAX, writing.write_all(&text)).await??;
    writing.shutdown().await
}

async fn run(admin: &Arc<Admin>, request: ControlRequest, file: Option<File>) -> ControlResponse {
    if let Err(error) = look_up_accounts(admin, &request).await {
        return failed(error);
    }
    match request {
        ControlRequest::Status => {
            ControlResponse::Status(Box::new(ClusterStatus::collect(admin).await))
        }
        ControlRequest::Sessions { account, limit } => list_sessions(admin, account, limit).await,
        ControlRequest::UserAdd { account, password } => {
            accounts::add(admin, &account, &password).await
        }
        ControlRequest::UserPassword { account, password } => {
            accounts::set_password(admin, &account, &password).await
        }
        ControlRequest::UserRemove { account } => accounts::remove(admin, &account).await,
        ControlRequest::UserStatus { account } => match logins::report(admin, &account).await {
            Ok(report) => ControlResponse::UserStatus(Box::new(report)),
            Err(error) => failed(error),
        },
        ControlRequest::UserList { from, domain, inactive, without_scram_sha_512 } => {
            accounts::list(admin, from, domain, inactive, without_scram_sha_512).await
        }
        ControlRequest::UserCount { domain, inactive, without_scram_sha_512 } => {
            accounts::count(admin, domain, inactive, without_scram_sha_512).await
        }
        ControlRequest::UserShow { account } => accounts::show(admin, &account),
        ControlRequest::UserCheck { account, password } => {
            accounts::check_password(admin, &account, &password).await
        }
        ControlRequest::UserResetIdentity { account } => {
            accounts::reset_identity(admin, &account).await
        }
        ControlRequest::Ban { account, reason } => accounts::ban(admin, &account, reason).await,
        ControlRequest::Unban { account } => accounts::unban(admin, &account).await,
        ControlRequest::Bans { from } => accounts::list_banned(admin, &from),
        ControlRequest::Roster { account } => account_data::list_roster(admin, &account),
        ControlRequest::RosterAdd { account, contact, place } => {
            account_data::add_contact(admin, &account, &contact, place).await
        }
        ControlRequest::RosterRemove { account, contact } => {
            account_data::remove_contact(admin, &account, &contact).await
        }
        ControlRequest::Offline { account } => account_data::list_offline(admin, &account),
        ControlRequest::OfflineClear { account } => {
            account_data::clear_offline(admin, &account).await
        }
        ControlRequest::Vcard { account } => account_data::show_vcard(admin, &account),
        ControlRequest::VcardSet { account, vcard } => {
            account_data::set_vcard(admin, &account, &vcard).await
        }
        ControlRequest::Send { from, to, kind, text } => {
            messages::send(admin, (&from, &to), kind, "", &text).await
        }
        ControlRequest::SendStanza { stanza } => messages::send_stanza(admin, stanza).await,
        ControlRequest::Announce { domain, subject, text } => {
            messages::announce(admin, domain, subject, text).await
        }
        ControlRequest::Kick { address } => kick(admin, &address).await,
        ControlRequest::Backup { file: path } => {
            let archived = Arc::clone(admin.router.archive()).backup_rows();
            match admin.durable.back_up(path, file, archived).await {
                Ok(BackupSummary { rows, damaged: 0 }) => {
                    done(format!("{} backed up", row_count_text(rows)))
                }
                Ok(BackupSummary { rows, damaged }) => done(format!(
                    "{} backed up, without {} that are damaged on this disk: try another node",
                    row_count_text(rows),
                    row_count_text(damaged)
                )),
                Err(error) => failed(error),
            }
        }
        ControlRequest::Restore { file: path, overwrite, everything, accounts } => {
            let accounts = accounts.iter().map(ToString::to_string).collect();
            let options = RestoreOptions { overwrite, everything, accounts };
            match restore(admin, (path, file), options).await {
                Ok(text) => done(text),
                Err(error) => failed(error),
            }
        }
        ControlRequest::Join { seed } => membership::join(admin, &seed).await,
        ControlRequest::Bootstrap => membership::bootstrap(admin).await,
        ControlRequest::Leave { node } => membership::leave(admin, node.as_deref()).await,
        ControlRequest::Nodes => membership::nodes(admin).await,
        ControlRequest::Events { limit } => membership::events(admin, limit).await,
        ControlRequest::Servers(request) => servers::run(admin, request).await,
        ControlRequest::Invitations(request) => invitations::run(admin, request).await,
        ControlRequest::Group(request) => groups::run(admin, request).await,
        ControlRequest::Purge(request) => purge::run(admin, request).await,
        ControlRequest::Abuse(request) => abuse::run(admin, request).await,
        ControlRequest::Drain { deadline } => lifecycle::drain(admin, deadline).await,
        ControlRequest::Undrain => lifecycle::undrain(admin),
        ControlRequest::Components => components::list(admin).await,
        ControlRequest::ComponentDrain { domain, instance, drains } => {
            components::drain(admin, &domain, &instance, drains).await
        }
        ControlRequest::Ready => {
            check_ready(admin).map_or_else(failed, |()| done("ready".to_owned()))
        }
        ControlRequest::Stop => lifecycle::stop(admin).await,
        ControlRequest::Reload => admin.reload_queue.request().await,
        ControlRequest::Export { account, from } => export::export(admin, &account, from).await,
        ControlRequest::RoomList { from } => export::list_rooms(admin, &from),
        ControlRequest::Import { parts, is_dry } => {
            match import::import(admin, parts, is_dry).await {
                Ok(taken) => ControlResponse::Imported { taken },
                Err(error) => failed(error),
            }
        }
        ControlRequest::ImportFile { file: imported, is_dry, pending_bytes } => {
            import_files::import_file(admin, &imported, file, (is_dry, pending_bytes)).await
        }
        ControlRequest::AcmeRenew { domain } => renew_certificates(admin, domain.as_deref()).await,
        ControlRequest::Ctl { words } => ctl::run(admin, &words).await,
        ControlRequest::TokenAdd { name, scopes, life } => {
            add_token(admin, &name, &scopes, life).await
        }
        ControlRequest::Tokens => match api_tokens::list(admin) {
            Ok(tokens) => ControlResponse::Tokens { tokens },
            Err(error) => failed(error),
        },
        ControlRequest::TokenRemove { id } => remove_token(admin, &id).await,
    }
}

/// Looks up the accounts whose data a request reads or changes: see [`look_up`].
async fn look_up_accounts(admin: &Admin, request: &ControlRequest) -> Result<(), ActionError> {
    match request {
        ControlRequest::RosterAdd { account, contact, .. } => {
            look_up(&admin.modules, account).await?;
            look_up(&admin.modules, contact).await
        }
        ControlRequest::Roster { account }
        | ControlRequest::Offline { account }
        | ControlRequest::UserShow { account }
        | ControlRequest::Vcard { account }
        | ControlRequest::VcardSet { account, .. } => look_up(&admin.modules, account).await,
        _ => Ok(()),
    }
}

async fn kick(admin: &Admin, address: &str) -> ControlResponse {
    match actions::sessions::kick(&admin.modules, address).await {
        Err(error) => failed(error),
        Ok(AllNodesResult { silent_nodes: 1.., sessions }) => {
            failed(format!("{sessions} sessions of {address} ended, but not every node answered"))
        }
        Ok(AllNodesResult { sessions: 0, .. }) => failed(format!("{address} has no session")),
        Ok(AllNodesResult { sessions: 1, .. }) => done(format!("1 session of {address} ended")),
        Ok(AllNodesResult { sessions, .. }) => {
            done(format!("{sessions} sessions of {address} ended"))
        }
    }
}

async fn list_sessions(admin: &Admin, account: Option<String>, limit: usize) -> ControlResponse {
    let filter = SessionListFilter { account, ..SessionListFilter::default() };
    match sessions::list(admin, &filter, limit).await {
        Ok((sessions, _, count)) => ControlResponse::Sessions { sessions, count },
        Err(error) => failed(error),
    }
}

/// Starts ordering a new certificate for `domain` by ACME. If `domain` is `None`, new certificates
/// are ordered for all domains.
async fn renew_certificates(admin: &Admin, domain: Option<&str>) -> ControlResponse {
    match admin.acme.renew(domain).await {
        Ok(domains) => done(format!(
            "ordering certificates of {}; `jabiru status` shows the result",
            domains.join(", ")
        )),
        Err(error) => failed(error),
    }
}

async fn add_token(
    admin: &Admin,
    name: &str,
    scopes: &BTreeSet<Scope>,
    lifetime: Span,
) -> ControlResponse {
    api_tokens::add(admin, name, scopes, lifetime.get()).await.map_or_else(failed, done)
}

async fn remove_token(admin: &Admin, id: &str) -> ControlResponse {
    match api_tokens::remove(admin, id).await {
        Ok(()) => done(format!("the token {id} is removed")),
        Err(error) => failed(error),
    }
}
