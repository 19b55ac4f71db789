//! The command `jabiru user reset-identity`.

use clap::Args;
use jabiru_admin::control_protocol::{ControlRequest, ControlResponse};

use crate::cli::Exit;
use crate::cli::control_socket::{
    LoadConfig, SocketArgs, fetch_all_pages, print_response, send_request,
};

/// Arguments of `jabiru user reset-identity`.
#[derive(Debug, Args)]
pub(super) struct ResetIdentityArgs {
    /// The account, as user@domain.
    #[arg(required_unless_present = "domain")]
    account: Option<String>,
    /// All accounts of this domain, after a change of the issuer.
    #[arg(long, conflicts_with = "account")]
    domain: Option<String>,
}

/// Makes the cluster forget the issuer and subject of one account, or of all accounts of a domain.
pub(super) fn reset_identity(
    args: &ResetIdentityArgs,
    socket: &SocketArgs,
    load: LoadConfig<'_>,
) -> Result<(), Exit> {
    let accounts = match &args.account {
        Some(account) => vec![account.clone()],
        None => fetch_all_pages(|from| {
            let (domain, inactive, without_scram_sha_512) = (args.domain.clone(), None, false);
            let request =
                ControlRequest::UserList { from, domain, inactive, without_scram_sha_512 };
            match send_request(socket, load, &request)? {
                ControlResponse::Users { accounts, next } => Ok((accounts, next)),
                other => Err(print_response(other)),
            }
        })?,
    };
    let mut total = 0;
    for account in accounts {
        match send_request(socket, load, &ControlRequest::UserResetIdentity { account })? {
            ControlResponse::Count { count } => total += count,
            other => return Err(print_response(other)),
        }
    }
    match total {
        0 => println!("no issuer and subject were remembered"),
        1 => println!("issuer and subject of 1 account are forgotten: its next login sets them"),
        _ => println!(
            "issuer and subject of {total} accounts are forgotten: the next login of each sets them"
        ),
    }
    Ok(())
}
