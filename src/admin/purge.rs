//! Command that deletes old messages or unused accounts.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::Admin;
use crate::actions::purge::{self, PurgeOptions};
use crate::control_protocol::{ControlResponse, PurgeRequest};
use crate::responses::failed;

/// Deletes the messages or accounts that `request` selects, or only counts them in a dry run.
pub async fn run(admin: &Admin, request: PurgeRequest) -> ControlResponse {
    let PurgeRequest { messages, age, domain, is_dry, from } = request;
    let before = SystemTime::now().checked_sub(age.get()).unwrap_or(UNIX_EPOCH);
    let options = PurgeOptions { before, domain, is_dry_run: is_dry, from };
    let purged = match messages {
        None => purge::purge_accounts(&admin.modules, options, &admin.administrators).await,
        Some(kind) => {
            purge::purge_messages(&admin.modules, &**admin.router.archive(), kind, options).await
        }
    };
    purged.map_or_else(failed, ControlResponse::Purged)
}
