//! Builds the responses to operators' commands, so that all commands use the same wording for the
//! same outcome.

use jabiru_cluster::handle::Cluster;
use jabiru_session_manager::account_commands::AccountCommandResult;
use jabiru_store::change::ChangeConfirmation;
use jabiru_xmpp::jid::{BareJid, Jid};

use crate::actions::accounts;
use crate::control_protocol::ControlResponse;

/// Parses the bare JID of an account.
///
/// # Errors
///
/// A response that says what is wrong with `account`.
pub fn parse_bare_jid(account: &str) -> Result<BareJid, ControlResponse> {
    accounts::parse_account(account).map_err(failed)
}

/// Parses a JID.
///
/// # Errors
///
/// A response that says what is wrong with `text`.
pub fn parse_jid(text: &str) -> Result<Jid, ControlResponse> {
    Jid::parse(text).map_err(|_| failed(format!("{text:?} is not an address")))
}

/// Builds the response to a command that changes the account `jid`. On success, the text has the
/// form "alice@example.org has a new password (on 3 nodes)". `what` supplies the words after the
/// address, here "has a new password".
pub fn command_response(
    result: AccountCommandResult,
    jid: &BareJid,
    what: &str,
) -> ControlResponse {
    match result {
        Ok(outcome) => done(format!("{jid} {what} ({})", stored_on(outcome.confirmation))),
        Err(error) => failed(format!("{jid}: {error}")),
    }
}

/// Returns a text that says how many nodes have stored a change, for example "on 3 nodes". If other
/// nodes will get the change later, the text also gives their number.
pub fn stored_on(ChangeConfirmation { nodes, late }: ChangeConfirmation) -> String {
    let on = match nodes {
        1 => "on 1 node".to_owned(),
        nodes => format!("on {nodes} nodes"),
    };
    match late {
        0 => on,
        late => format!("{on}, {late} late: they will catch up"),
    }
}

/// Adds a warning to a successful `response` if some nodes still run the first version of the
/// server. The warning names those nodes.
///
/// Call it after a change that the first version stores but ignores, such as blocking an IP address
/// or creating a shared group.
pub fn name_older_nodes(cluster: &Cluster, response: ControlResponse) -> ControlResponse {
    let older_nodes = cluster.first_release_nodes();
    match response {
        ControlResponse::Done { message } if !older_nodes.is_empty() => {
            let names: Vec<String> = older_nodes.iter().map(|node| node.name.to_string()).collect();
            let names = names.join(", ");
            done(format!("{message}; nodes with an older version do not apply this: {names}"))
        }
        response => response,
    }
}

/// Response of a command that has succeeded. `message` describes the result to the operator.
pub fn done(message: impl ToString) -> ControlResponse {
    ControlResponse::Done { message: message.to_string() }
}

/// Response of a command that has failed. `message` says why.
pub fn failed(message: impl ToString) -> ControlResponse {
    ControlResponse::Failed { message: message.to_string() }
}
