//! Commands `send` and `announce`.

use std::io::{self, Read};
use std::path::PathBuf;

use clap::Args;
use jabiru_admin::control_protocol::{ControlRequest, LINE_BYTES_MAX, TextMessageType};

use crate::cli::Exit;
use crate::cli::control_socket::{SocketArgs, print_response, send_request};
use crate::config::Config;

/// Arguments of `jabiru send`.
#[derive(Debug, Args)]
pub struct SendArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The sender: a domain of this server, or an account on such a domain.
    #[arg(required_unless_present = "stanza")]
    from: Option<String>,
    /// The recipient: an account, one of its sessions, or a domain, also of another server. Or a
    /// chat room of this server: the room then says the text to its occupants, under its own
    /// address.
    #[arg(required_unless_present = "stanza")]
    to: Option<String>,
    /// The text of the message.
    #[arg(required_unless_present = "stanza")]
    text: Option<String>,
    /// The type of the message.
    #[arg(long = "type", value_enum, default_value_t = TextMessageType::Chat)]
    kind: TextMessageType,
    /// Send the stanza in this file instead of a text message. Use - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "to", "text", "kind"])]
    stanza: Option<PathBuf>,
}

/// Arguments of `jabiru announce`.
#[derive(Debug, Args)]
pub struct AnnounceArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// Send only to the users of this domain.
    #[arg(long)]
    domain: Option<String>,
    /// The subject of the message.
    #[arg(long, value_name = "TEXT")]
    subject: Option<String>,
    /// The text of the message.
    text: String,
}

/// Sends a message or a stanza.
pub fn send(args: &SendArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = match (&args.stanza, &args.from, &args.to, &args.text) {
        (Some(file), ..) => match read_stanza(file) {
            Ok(stanza) => ControlRequest::SendStanza { stanza },
            Err(error) => {
                eprintln!("jabiru: {}: {error}", file.display());
                return Exit::Failed;
            }
        },
        (None, Some(from), Some(to), Some(text)) => ControlRequest::Send {
            from: from.clone(),
            to: to.clone(),
            kind: args.kind,
            text: text.clone(),
        },
        _ => return Exit::Usage,
    };
    send_request(&args.socket, &load, &request).map_or_else(|exit| exit, print_response)
}

/// Sends a message to all users who are online.
pub fn announce(args: &AnnounceArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = ControlRequest::Announce {
        domain: args.domain.clone(),
        subject: args.subject.clone(),
        text: args.text.clone(),
    };
    send_request(&args.socket, &load, &request).map_or_else(|exit| exit, print_response)
}

fn read_stanza(file: &PathBuf) -> io::Result<String> {
    let mut text = String::new();
    let bytes_max = LINE_BYTES_MAX as u64;
    match file.as_os_str() == "-" {
        true => io::stdin().take(bytes_max).read_to_string(&mut text)?,
        false => std::fs::File::open(file)?.take(bytes_max).read_to_string(&mut text)?,
    };
    Ok(text)
}
