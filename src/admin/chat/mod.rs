//! Actions with which an application chats: it sends messages and reads archives in the name of
//! accounts, and gets what their clients need.

pub(crate) mod archives;
mod delivery;
mod idempotency;
mod login_tokens;
pub(crate) mod presence;
mod send;
mod upload_slots;

use std::sync::Arc;

use jabiru_features::operator::catalog::Catalog;
use jabiru_features::operator::{ActionError, ActionResult, parse_account};
use jabiru_router::extension::Modules;
use jabiru_store::schema::TableSchema;
use jabiru_xmpp::error::{ErrorType, StanzaError};
use jabiru_xmpp::jid::BareJid;

use crate::Admin;
use crate::actions::account_lookup::look_up;
use crate::actions::accounts::parse_existing;
pub(crate) use crate::chat::delivery::Failure;
pub(crate) use crate::chat::send::send_stanza;

/// The durable tables of these actions.
pub(super) const TABLES: &[TableSchema] = &[idempotency::KEYS.schema()];

const NO_ACCOUNT: &str = "there is no such account";

pub(super) fn declare(catalog: &mut Catalog) {
    catalog.subject("messages");
    catalog.command_group("message", "Send messages in the name of accounts, and read archives.");
    send::declare(catalog);
    archives::declare(catalog);
    catalog.subject("accounts");
    presence::declare(catalog);
    upload_slots::declare(catalog);
    login_tokens::declare(catalog);
}

/// Begins to answer the requests of other nodes.
pub(super) fn serve(admin: &Arc<Admin>) {
    delivery::serve(admin);
    idempotency::serve(admin);
    archives::serve(admin);
    presence::serve(admin);
}

/// Parses the address of an account that exists here or in its directory, and loads its rows.
pub(crate) async fn load_account(modules: &Modules, address: &str) -> ActionResult<BareJid> {
    let account = parse_account(address)?;
    modules.durable.load(account.as_str()).await?;
    look_up(modules, account.as_str()).await?;
    parse_existing(modules, account.as_str())
}

/// Like [`load_account`], for an account in whose name the application acts.
async fn use_account(modules: &Modules, address: &str) -> ActionResult<BareJid> {
    load_account(modules, address).await.inspect(|account| modules.uses.note(account.as_str()))
}

/// The error of an action for what a client would get as `error`.
pub(crate) fn refusal(what: &str, error: StanzaError) -> ActionError {
    let text = error.text.map(|text| format!(" ({text})")).unwrap_or_default();
    let message = format!("{what} was refused: {}{text}", error.condition.word());
    match error.kind {
        ErrorType::Wait => ActionError::Unable(message),
        _ => ActionError::Refused(message),
    }
}
