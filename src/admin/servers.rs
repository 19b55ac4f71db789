//! Operators' commands for federation with other XMPP servers. They list and close server-to-server
//! streams, and block and unblock servers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::node_request::NodeRequest;
use jabiru_features::abuse::block_table::BlockRow;
use jabiru_features::abuse::blocks::BlockTarget;
use jabiru_s2s::manager::incoming_streams::IncomingStreamEntry;
use jabiru_s2s::manager::link::{S2sLink, StreamInitiator};
use jabiru_s2s::manager::links::FailedS2sLink;
use jabiru_store::change::ChangeError;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::error_chain::error_chain;
use jabiru_util::units::Span;
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::jid::Domain;
use tokio::task::JoinSet;

use crate::abuse::duration_text;
use crate::actions::{ActionError, blocks};
use crate::api_tokens::format_timestamp;
use crate::control_protocol::{ControlResponse, S2sStreamInfo, ServerBlockInfo, ServersRequest};
use crate::responses::{done, failed, name_older_nodes};
use crate::{ANSWER_TIME_MAX, Admin, topic};

/// Maximum number of streams that a node reports, because answers between nodes have a size limit.
/// Further streams are left out.
const STREAMS_MAX: usize = 2_000;

/// Interval at which a node checks for newly blocked servers. This is an unmeasured default.
const BLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum length, in bytes, of the reason for blocking a server; the same as for banning an
/// account.
const REASON_BYTES_MAX: usize = 1_023;

/// Why a server cannot be blocked or unblocked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServersError {
    /// The text is not a domain.
    #[error("{0:?} is not a domain")]
    Domain(String),
    /// The domain belongs to this cluster. Only other servers can be blocked.
    #[error("{0} is served by this cluster itself")]
    Ours(Domain),
    /// The reason that the operator gives for the block is too long.
    #[error("the reason may have at most {REASON_BYTES_MAX} bytes")]
    Reason,
    /// There is no block to remove: no command has blocked this server. The configuration may block
    /// it nevertheless.
    #[error("{0} was not blocked by a command; the configuration may block it")]
    NotBlocked(Domain),
    /// The cluster could not store the removal of the block.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The block could not be set.
    #[error(transparent)]
    Action(#[from] ActionError),
}

/// Runs an operator's command about other servers, and returns the response for the operator.
pub async fn run(admin: &Admin, request: ServersRequest) -> ControlResponse {
    match request {
        ServersRequest::List => list(admin).await,
        ServersRequest::Close { domain } => match Domain::parse(&domain) {
            Ok(domain) => close(admin, &domain).await,
            Err(_) => failed(format!("{domain:?} is not a domain")),
        },
        ServersRequest::Block { domain, reason, life } => {
            let time = duration_text(life);
            let response = match block(admin, &domain, reason, life).await {
                Ok(0) => done(format!("{domain} is blocked{time}")),
                Ok(count) => done(format!("{domain} is blocked{time}; closed streams: {count}")),
                Err(error) => failed(error),
            };
            name_older_nodes(&admin.cluster, response)
        }
        ServersRequest::Unblock { domain } => match unblock(admin, &domain).await {
            Ok(()) => done(format!("{domain} is unblocked")),
            Err(error) => failed(error),
        },
        ServersRequest::Blocked => ControlResponse::Blocked { servers: list_blocked(admin) },
    }
}

/// Returns the servers that are blocked by a command or through the API. Expired blocks are left
/// out.
pub fn list_blocked(admin: &Admin) -> Vec<ServerBlockInfo> {
    let all = admin.s2s_links.trust().blocked_servers.as_ref().map(|blocked| blocked.all());
    let all = all.iter().flat_map(|all| all.iter());
    let info = |(domain, block): (&String, &BlockRow)| ServerBlockInfo {
        domain: domain.clone(),
        since: format_timestamp(block.since),
        until: block.until.map(format_timestamp),
        reason: block.reason.clone(),
    };
    all.filter(|(_, block)| block.is_in_force(now_seconds())).map(info).collect()
}

/// Blocks a server on all nodes, and closes all streams from and to it. Returns the number of
/// closed streams. The block lasts for `duration`. If that is `None`, it lasts until the server is
/// unblocked.
///
/// # Errors
///
/// [`ServersError`].
pub async fn block(
    admin: &Admin,
    domain: &str,
    reason: String,
    duration: Option<Span>,
) -> Result<usize, ServersError> {
    if reason.len() > REASON_BYTES_MAX {
        return Err(ServersError::Reason);
    }
    let domain = parse_remote_domain(admin, domain)?;
    let target = BlockTarget::Server(domain.clone());
    blocks::block(&admin.modules, &target, reason, duration.map(Span::get)).await?;
    Ok(close_everywhere(admin, &domain).await)
}

/// Closes this node's streams from and to newly blocked servers. This enforces blocks that an
/// operator has entered on another node of the cluster. Checks for new blocks every
/// `BLOCK_CHECK_INTERVAL`. Never returns.
pub async fn watch_blocked(admin: Arc<Admin>) {
    let mut known = Arc::default();
    loop {
        aligned_sleep(BLOCK_CHECK_INTERVAL).await;
        let blocked = admin.s2s_links.trust().blocked_servers.as_ref().map(|blocked| blocked.all());
        let Some(blocked) = blocked.filter(|blocked| *blocked != known) else { continue };
        close_refused(&admin);
        known = blocked;
    }
}

/// Unblocks a server.
///
/// # Errors
///
/// [`ServersError`].
pub async fn unblock(admin: &Admin, domain: &str) -> Result<(), ServersError> {
    let domain = parse_remote_domain(admin, domain)?;
    let Some(blocked) = &admin.s2s_links.trust().blocked_servers else { return Ok(()) };
    match blocked.unblock(domain.as_str()).await {
        Err(ChangeError::Missing) => Err(ServersError::NotBlocked(domain)),
        unblocked => Ok(unblocked.map(drop)?),
    }
}

/// Parses the domain of another server. The domains of this cluster are refused.
fn parse_remote_domain(admin: &Admin, text: &str) -> Result<Domain, ServersError> {
    let domain = Domain::parse(text).map_err(|_| ServersError::Domain(text.to_owned()))?;
    match admin.s2s_links.trust().serves(domain.as_str()) {
        true => Err(ServersError::Ours(domain)),
        false => Ok(domain),
    }
}

async fn list(admin: &Admin) -> ControlResponse {
    let answers = ask_other_nodes(admin, topic::SERVERS, Bytes::new()).await;
    let mut servers = local_streams(admin);
    for answer in answers {
        servers.extend(serde_json::from_slice::<Vec<S2sStreamInfo>>(&answer).unwrap_or_default());
    }
    servers.sort_by(|a, b| {
        (&a.theirs, &a.direction, &a.node).cmp(&(&b.theirs, &b.direction, &b.node))
    });
    ControlResponse::Servers { servers }
}

async fn close(admin: &Admin, domain: &Domain) -> ControlResponse {
    match close_everywhere(admin, domain).await {
        0 => failed(format!("{domain}: there is no stream from or to it")),
        1 => done(format!("{domain}: 1 stream ends")),
        count => done(format!("{domain}: {count} streams end")),
    }
}

/// On all nodes, closes the streams from and to the server `domain`. Returns the number of closed
/// streams.
async fn close_everywhere(admin: &Admin, domain: &Domain) -> usize {
    let body = Bytes::from(domain.as_str().to_owned());
    let mut count = close_local(admin, domain.as_str());
    for answer in ask_other_nodes(admin, topic::CLOSE_SERVER, body).await {
        count += serde_json::from_slice::<usize>(&answer).unwrap_or_default();
    }
    count
}

/// Sends a request to all other nodes, and returns the answers that arrive within
/// `ANSWER_TIME_MAX`.
async fn ask_other_nodes(admin: &Admin, topic: u8, body: Bytes) -> Vec<Bytes> {
    let mut requests = JoinSet::new();
    for member in admin.cluster.members().others() {
        let (cluster, node) = (Arc::clone(&admin.cluster), member.node.id);
        let body = body.clone();
        requests
            .spawn(async move { cluster.request(node, topic, body, ANSWER_TIME_MAX).await.ok() });
    }
    let mut answers = Vec::new();
    while let Some(answer) = requests.join_next().await {
        answers.extend(answer.ok().flatten());
    }
    answers
}

/// Encodes the list of this node's server-to-server streams as JSON, in answer to another node's
/// request.
pub(super) fn encode_streams(admin: &Admin) -> Bytes {
    serde_json::to_vec(&local_streams(admin)).unwrap_or_default().into()
}

/// Handles another node's request to close all streams from and to one remote server. The request
/// body is that server's domain. The answer is the number of streams that this node closed.
pub(super) fn answer_close_request(admin: &Admin, request: NodeRequest) {
    let domain = String::from_utf8_lossy(&request.body).into_owned();
    let count = close_local(admin, &domain);
    request.answer(count.to_string().into());
}

fn close_local(admin: &Admin, domain: &str) -> usize {
    admin.s2s_links.close_links_to(domain) + admin.incoming_s2s.close_streams_from(domain)
}

/// Closes this node's streams from and to remote domains that are no longer allowed. Called after a
/// server is blocked or the configuration changes.
pub fn close_refused(admin: &Admin) {
    let links = admin.s2s_links.all();
    let incoming = admin.incoming_s2s.all();
    let authenticated =
        incoming.iter().flat_map(|stream| stream.authenticated_domains()).map(|(domain, _)| domain);
    let theirs = links.iter().map(|link| link.pair.theirs.clone()).chain(authenticated);
    let refused = |domain: &Domain| admin.s2s_links.trust().policy(domain).is_none();
    for domain in theirs.filter(refused).collect::<BTreeSet<Domain>>() {
        close_local(admin, domain.as_str());
    }
}

fn local_streams(admin: &Admin) -> Vec<S2sStreamInfo> {
    let node = admin.cluster.me().name.to_string();
    let outgoing = admin.s2s_links.all();
    let failed = admin.s2s_links.failed_links();
    let incoming = admin.incoming_s2s.all();
    let links = outgoing.iter().map(|link| link_info(&node, link));
    let not_open = |pair: &DomainPair| !outgoing.iter().any(|link| link.pair == *pair);
    let failed = failed.iter().filter(|(pair, _)| not_open(pair));
    let failed = failed.map(|(pair, failed)| failed_info(&node, pair, failed));
    // `links` already contains each bidirectional stream once. It is listed a second time, as
    // incoming, only if it is authenticated for more than one domain
    let is_other = |stream: &&Arc<IncomingStreamEntry>| {
        !stream.is_bidirectional() || stream.authenticated_domains().len() > 1
    };
    let incoming = incoming.iter().filter(is_other).map(|stream| incoming_info(&node, stream));
    links.chain(failed).chain(incoming).take(STREAMS_MAX).collect()
}

fn empty_info(node: &str, direction: &str, state: &str) -> S2sStreamInfo {
    S2sStreamInfo {
        theirs: Vec::new(),
        ours: None,
        node: node.to_owned(),
        direction: direction.to_owned(),
        state: state.to_owned(),
        proof: None,
        is_certain: None,
        tls: None,
        address: None,
        since: 0,
        stanzas: 0,
        queue: 0,
        is_held: false,
        error: None,
        next_try: None,
    }
}

fn link_info<T>(node: &str, link: &S2sLink<T>) -> S2sStreamInfo {
    let properties = link.properties();
    let state = if properties.is_some() { "open" } else { "opening" };
    let since = properties.as_ref().map_or(link.age(), |properties| properties.since.elapsed());
    let direction = match (
        link.initiator,
        properties.as_ref().is_some_and(|properties| properties.is_bidirectional),
    ) {
        (StreamInitiator::Peer, _) => "from+to",
        (StreamInitiator::ThisNode, true) => "to+from",
        (StreamInitiator::ThisNode, false) => "to",
    };
    S2sStreamInfo {
        theirs: vec![link.pair.theirs.to_string()],
        ours: Some(link.pair.ours.to_string()),
        proof: properties.as_ref().map(|properties| properties.proof.word().to_owned()),
        is_certain: properties.as_ref().map(|properties| properties.has_valid_certificate),
        tls: properties.as_ref().and_then(|properties| properties.tls).map(tls_text),
        address: properties.as_ref().map(|properties| properties.address.to_string()),
        since: since.as_secs(),
        stanzas: link.stanzas(),
        queue: link.outbox.len(),
        is_held: link.is_rate_limited(),
        ..empty_info(node, direction, state)
    }
}

fn failed_info(node: &str, pair: &DomainPair, failed: &FailedS2sLink) -> S2sStreamInfo {
    let wait = failed.retry_at.saturating_duration_since(Instant::now());
    S2sStreamInfo {
        theirs: vec![pair.theirs.to_string()],
        ours: Some(pair.ours.to_string()),
        error: Some(error_chain(&failed.error)),
        next_try: Some(wait.as_secs() + u64::from(wait > Duration::ZERO)),
        ..empty_info(node, "to", "failed")
    }
}

fn incoming_info(node: &str, stream: &IncomingStreamEntry) -> S2sStreamInfo {
    let authenticated = stream.authenticated_domains();
    S2sStreamInfo {
        theirs: authenticated.iter().map(|(domain, _)| domain.to_string()).collect(),
        proof: authenticated.first().map(|(_, proof)| proof.word().to_owned()),
        tls: stream.tls.map(tls_text),
        address: Some(stream.address.to_string()),
        since: stream.since.elapsed().as_secs(),
        stanzas: stream.stanzas(),
        is_held: stream.is_paused(),
        ..empty_info(node, "from", "open")
    }
}

fn tls_text((version, cipher): (&'static str, &'static str)) -> String {
    format!("{version} {cipher}")
}
