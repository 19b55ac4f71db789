//! Finds accounts of an external service that have not logged in yet, and so are not stored here.

use jabiru_features::operator::ActionError;
use jabiru_router::extension::Modules;
use jabiru_xmpp::jid::Jid;

/// Asks the external service about the account of `address`, if one manages it and it is not stored
/// here. If the service has the account, it exists here afterwards. Any other address, also an
/// invalid one, is left to the action that follows.
///
/// # Errors
///
/// [`ActionError::Unable`] if the service does not answer.
pub async fn look_up(modules: &Modules, address: &str) -> Result<(), ActionError> {
    let account =
        Jid::parse(address).ok().filter(|jid| jid.local().is_some()).map(|jid| jid.bare());
    let Some(account) = account.filter(|account| modules.accounts.needs_lookup(account)) else {
        return Ok(());
    };
    let found = modules.accounts.look_up(&account).await;
    found.map(drop).map_err(|error| ActionError::Unable(format!("{account}: {error}")))
}
