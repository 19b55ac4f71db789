//! Command `export`: accounts with all their data, in the format of XEP-0227.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{OpenOptions, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;

use clap::Args;

use crate::admin::control_protocol::{ControlRequest, ControlResponse};
use crate::admin::import::PIE;
use crate::cli::Exit;
use crate::cli::control_socket::{SocketArgs, print_response, send_request};
use crate::config::Config;
use crate::xml::escape::escape_attribute;

/// Arguments of `jabiru export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The accounts and chat rooms to export. Default: all.
    accounts: Vec<String>,
    /// Export only this domain.
    #[arg(long, value_name = "DOMAIN", conflicts_with = "accounts")]
    domain: Option<String>,
    /// The file to write. The command makes it readable only by its owner. Default: standard
    /// output.
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// Why an export ended early.
enum ExportError {
    /// A request to the node has failed, or an account address on the command line is malformed.
    /// The error has already been printed, and the command ends with this exit code.
    Node(Exit),
    /// The output cannot be written.
    Write(io::Error),
}

impl From<io::Error> for ExportError {
    fn from(error: io::Error) -> Self {
        Self::Write(error)
    }
}

/// Exports accounts and chat rooms.
pub fn export(args: &ExportArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    match try_export(args, &load) {
        Ok(()) => Exit::Done,
        Err(ExportError::Node(exit)) => exit,
        // the reader has closed the pipe, for example `head`
        Err(ExportError::Write(error)) if error.kind() == io::ErrorKind::BrokenPipe => Exit::Done,
        Err(ExportError::Write(error)) => {
            eprintln!("jabiru: the export is incomplete: {error}");
            Exit::Failed
        }
    }
}

fn try_export(
    args: &ExportArgs,
    load: &dyn Fn() -> Result<Config, Exit>,
) -> Result<(), ExportError> {
    let mut hosts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let names = match args.accounts.is_empty() {
        false => args.accounts.clone(),
        true => {
            let mut all = fetch_names(args, load, |from| ControlRequest::UserList {
                from,
                domain: None,
                inactive: None,
                without_scram_sha_512: false,
            })?;
            all.extend(fetch_names(args, load, |from| ControlRequest::RoomList { from })?);
            all
        }
    };
    for jid in names {
        let Some((name, domain)) = jid.split_once('@') else {
            eprintln!("jabiru: {jid:?} is not an account");
            return Err(ExportError::Node(Exit::Usage));
        };
        if args.domain.as_deref().is_none_or(|wanted| wanted == domain) {
            hosts.entry(domain.to_owned()).or_default().insert(name.to_owned());
        }
    }
    let mut out: Box<dyn Write> = match &args.output {
        None => Box::new(BufWriter::new(io::stdout().lock())),
        Some(path) => {
            let mut options = OpenOptions::new();
            let file = options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
            // the mode above applies only to a new file
            if file.metadata()?.is_file() {
                file.set_permissions(Permissions::from_mode(0o600))?;
            }
            Box::new(BufWriter::new(file))
        }
    };
    writeln!(out, "<?xml version='1.0' encoding='UTF-8'?>\n<server-data xmlns='{PIE}'>")?;
    for (domain, names) in hosts {
        writeln!(out, "<host jid='{}'>", escaped(&domain))?;
        for name in names {
            export_account(args, load, (&name, &domain), &mut *out)?;
        }
        writeln!(out, "</host>")?;
    }
    writeln!(out, "</server-data>")?;
    Ok(out.flush()?)
}

/// Fetches the addresses of all accounts or chat rooms, page by page.
///
/// `request` builds the request for one page. Its argument is the address at which the page starts,
/// or an empty string for the first page.
fn fetch_names(
    args: &ExportArgs,
    load: &dyn Fn() -> Result<Config, Exit>,
    request: impl Fn(String) -> ControlRequest,
) -> Result<Vec<String>, ExportError> {
    let (mut all, mut from) = (Vec::new(), String::new());
    loop {
        match send_request(&args.socket, load, &request(from)).map_err(ExportError::Node)? {
            ControlResponse::Users { accounts, next } => {
                all.extend(accounts);
                match next {
                    Some(next) => from = next,
                    None => return Ok(all),
                }
            }
            other => return Err(ExportError::Node(print_response(other))),
        }
    }
}

fn export_account(
    args: &ExportArgs,
    load: &dyn Fn() -> Result<Config, Exit>,
    (name, domain): (&str, &str),
    out: &mut dyn Write,
) -> Result<(), ExportError> {
    let mut from = None;
    let mut has_begun = false;
    loop {
        let request = ControlRequest::Export { account: format!("{name}@{domain}"), from };
        let (elements, next) =
            match send_request(&args.socket, load, &request).map_err(ExportError::Node)? {
                ControlResponse::Exported { elements, next } => (elements, next),
                // the account was removed since the list was made
                ControlResponse::Failed { .. } if !has_begun && args.accounts.is_empty() => {
                    return Ok(());
                }
                other => return Err(ExportError::Node(print_response(other))),
            };
        if !has_begun {
            writeln!(out, "<user name='{}'>", escaped(name))?;
            has_begun = true;
        }
        for element in elements {
            writeln!(out, "{element}")?;
        }
        match next {
            Some(next) => from = Some(next),
            None => return Ok(writeln!(out, "</user>")?),
        }
    }
}

fn escaped(text: &str) -> String {
    let mut out = Vec::new();
    escape_attribute(text, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}
