//! Actions that block other servers, accounts on other servers, and IP addresses of clients, either
//! temporarily or permanently.

use std::time::Duration;

use jabiru_features::abuse::AbuseFilter;
use jabiru_features::abuse::block_table::BlockRow;
use jabiru_features::abuse::blocks::{BlockError, BlockTarget};
use jabiru_router::extension::Modules;
use jabiru_session_manager::all_nodes;
use jabiru_session_manager::session::SessionRef;
use jabiru_store::change::ChangeError;

use crate::actions::ActionError;

/// Maximum size in bytes of the reason for a block. A longer reason is refused. The reason for
/// banning an account has the same limit.
const REASON_BYTES_MAX: usize = 1_023;

/// Maximum duration of a temporary block: ten years. Permanent blocks are not affected.
const BLOCK_TIME_MAX: Duration = Duration::from_secs(10 * 366 * 86_400);

/// Parses what is to be blocked or unblocked: the domain of a server, an account on another server,
/// an IP address or a network.
///
/// # Errors
///
/// [`ActionError::Argument`].
pub fn parse_target(text: &str) -> Result<BlockTarget, ActionError> {
    text.trim()
        .parse()
        .map_err(|error| ActionError::argument("target", format!("{text:?}: {error}")))
}

/// Blocks a target on all nodes, for `duration`, or until it is unblocked if `duration` is `None`.
/// Connections with a blocked server, and sessions from a blocked address, end within a second.
///
/// # Errors
///
/// [`ActionError`]. In particular, a block is refused if it would affect this XMPP service itself
/// or one of its administrators.
pub async fn block(
    modules: &Modules,
    target: &BlockTarget,
    reason: String,
    duration: Option<Duration>,
) -> Result<(), ActionError> {
    if reason.len() > REASON_BYTES_MAX {
        let message = format!("the reason may have at most {REASON_BYTES_MAX} bytes");
        return Err(ActionError::argument("reason", message));
    }
    if duration.is_some_and(|duration| duration.as_secs() == 0 || duration > BLOCK_TIME_MAX) {
        return Err(ActionError::argument("for", "a block lasts from 1 second to 10 years"));
    }
    if let Some(why) = reason_not_blockable(modules, target).await {
        return Err(ActionError::argument("target", why));
    }
    let blocked = AbuseFilter::of(modules).blocks.block(target, reason, duration).await;
    blocked.map(drop).map_err(|error| match error {
        BlockError::Full => ActionError::Refused(error.to_string()),
        BlockError::Change(_) => ActionError::Unable(error.to_string()),
    })
}

/// Unblocks a target. Returns `false` if it was not blocked.
///
/// # Errors
///
/// [`ActionError`].
pub async fn unblock(modules: &Modules, target: &BlockTarget) -> Result<bool, ActionError> {
    match AbuseFilter::of(modules).blocks.unblock(target).await {
        Ok(_) => Ok(true),
        Err(ChangeError::Missing) => Ok(false),
        Err(error) => Err(ActionError::Unable(error.to_string())),
    }
}

/// All blocks that operators have set and that have not expired, each with its target and its
/// stored row.
pub fn all(modules: &Modules) -> Vec<(BlockTarget, BlockRow)> {
    AbuseFilter::of(modules).blocks.all()
}

/// Returns the reason why `target` must not be blocked, or `None` if it may be blocked. A block
/// must not cut off this XMPP service itself or its administrators.
async fn reason_not_blockable(modules: &Modules, target: &BlockTarget) -> Option<String> {
    let own = &AbuseFilter::of(modules).local;
    match target {
        BlockTarget::Server(domain)
            if AbuseFilter::of(modules).is_local_domain(domain.as_str()) =>
        {
            Some(format!("{domain} is served by this cluster itself"))
        }
        BlockTarget::Account(account) if own.domains.contains(account.domain()) => {
            Some(format!("{account} is an account of this service: `jabiru ban` bans it"))
        }
        BlockTarget::Account(account)
            if AbuseFilter::of(modules).is_local_domain(account.domain()) =>
        {
            Some(format!("{account} belongs to this service"))
        }
        BlockTarget::Server(_) | BlockTarget::Account(_) => None,
        BlockTarget::Network(network) if network.is_huge() => {
            let largest = "/8 for IPv4, /16 for IPv6";
            Some(format!(
                "{network} is too large: the largest network that can be blocked is {largest}"
            ))
        }
        BlockTarget::Network(network) => {
            if let Some(proxy) = own.proxies.iter().find(|proxy| proxy.overlaps(network)) {
                return Some(format!(
                    "{network} contains load balancers ({proxy}), which connect for all clients"
                ));
            }
            let sessions = own.admins.iter().flat_map(|admin| modules.sessions.of(admin.as_str()));
            let session_refs =
                sessions.map(|session| SessionRef { owner: session.owner, number: session.number });
            let session_refs: Vec<SessionRef> = session_refs.collect();
            let addresses = all_nodes::client_addresses(&modules.cluster, session_refs).await;
            let mut addresses = addresses.values().map(|address| address.ip());
            let admin = addresses.find(|address| network.contains(*address))?;
            Some(format!("an administrator is connected from {admin}"))
        }
    }
}
