//! Actions for federation with other XMPP servers. They list and close server-to-server streams,
//! and block and unblock servers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use jabiru_cluster::services::{Codec, Service};
use jabiru_features::abuse::AbuseFilter;
use jabiru_features::abuse::actions::{self as blocks, REASON_BYTES_MAX, duration_text};
use jabiru_features::abuse::block_table::BlockRow;
use jabiru_features::abuse::blocks::BlockTarget;
use jabiru_features::operator::catalog::Catalog;
use jabiru_features::operator::command::Printed;
use jabiru_features::operator::scope::Scope;
use jabiru_features::operator::text::{counted, format_duration, format_timestamp, or_dash, table};
use jabiru_features::operator::{ActionError, ActionResult, NoInput, done};
use jabiru_s2s::manager::incoming_streams::IncomingStreamEntry;
use jabiru_s2s::manager::link::{S2sLink, StreamInitiator};
use jabiru_s2s::manager::links::FailedS2sLink;
use jabiru_store::change::ChangeError;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::compact::{CompactCollect, CompactSort};
use jabiru_util::error_chain::error_chain;
use jabiru_util::terminal::single_line;
use jabiru_util::units::Span;
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::jid::Domain;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Admin;

/// Maximum number of streams that a node reports, because answers between nodes have a size limit.
/// Further streams are left out.
const STREAMS_MAX: usize = 2_000;

/// Interval at which a node checks for newly blocked servers. This is an unmeasured default.
const BLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Lists a node's streams from and to other servers.
const STREAMS: Service<(), Vec<S2sStreamInfo>> =
    Service::new(25, "streams of other servers", Codec::POSTCARD, Codec::JSON);

/// Closes a node's streams from and to the server with a domain, and counts them.
const CLOSE: Service<String, usize> =
    Service::new(26, "closing of streams", Codec::TEXT, Codec::JSON);

pub(super) fn serve(admin: &Arc<Admin>) {
    admin.cluster.serve_now(STREAMS, admin, |admin, ()| local_streams(admin));
    admin.cluster.serve_now(CLOSE, admin, |admin, domain| close_local(admin, &domain));
}

pub(super) fn declare(catalog: &mut Catalog) {
    catalog.subject("servers");
    catalog
        .action(list)
        .on_socket("servers list")
        .command("s2s", "Show the connections with other servers, on all nodes, or close some.");
    catalog.action(close).on_socket("servers close").command(
        "s2s close",
        "Close the connections from and to a domain, on all nodes, and forget earlier failures to \
         reach it. The next stanza opens a new connection.",
    );
    catalog.action(block).on_socket("servers block").command(
        "s2s block",
        "Block a domain on all nodes: close its connections and refuse new ones. The block \
         survives restarts; `unblock` lifts it.",
    );
    catalog
        .action(put_block)
        .http("block_server", "PUT /servers/blocked/{domain}", Scope::ServersWrite)
        .summary("Blocks a server on all nodes, and closes all streams from and to it.")
        .status(204, "blocked");
    catalog
        .action(unblock)
        .on_socket("servers unblock")
        .command("s2s unblock", "Lift a block that was set with the `block` command.")
        .http("unblock_server", "DELETE /servers/blocked/{domain}", Scope::ServersWrite)
        .summary("Unblocks a server.")
        .status(204, "unblocked")
        .status(404, "it was not blocked");
    catalog
        .action(list_blocked)
        .on_socket("servers blocked")
        .command("s2s blocked", "List the domains that were blocked with the `block` command.")
        .http("list_blocked_servers", "GET /servers/blocked", Scope::ServersRead)
        .summary(
            "Lists the servers that were blocked by a command or through this API. Servers blocked \
             in the configuration are not listed.",
        )
        .status(200, "the blocked servers");
}

/// A stream from or to another server, or a failed attempt to open one. Optional fields are `None`
/// if they do not apply, or are not known while the stream is opening.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct S2sStreamInfo {
    /// Remote domains; only an incoming stream can have more than one.
    pub theirs: Vec<String>,
    /// Local domain; `None` for an incoming stream, which may be for all local domains.
    pub ours: Option<String>,
    /// Name of the node that has the stream.
    pub node: String,
    /// The direction of the stream: `to` (outgoing) or `from` (incoming). A bidirectional stream is
    /// `to+from` if this server opened it, and `from+to` if the other server opened it.
    pub direction: String,
    /// `opening`, `open` or `failed`.
    pub state: String,
    /// How the server that opened the stream authenticated: `certificate` or `dialback`.
    pub proof: Option<String>,
    /// Whether the other server's certificate is valid for the remote domain. `None` if the stream
    /// is not open, or if `direction` is `from`. In the second case, `proof` says how the other
    /// server was authenticated.
    pub is_certain: Option<bool>,
    /// TLS version and cipher suite.
    pub tls: Option<String>,
    /// Remote address.
    pub address: Option<String>,
    /// Seconds for which the stream has been in its present state; 0 if it could not be opened.
    pub since: u64,
    /// Total number of stanzas on the stream so far, in both directions. An outgoing stanza counts
    /// as soon as it is queued.
    pub stanzas: u64,
    /// Bytes that wait to be sent.
    pub queue: usize,
    /// Whether this server is throttling the stream, because the other server exceeds its rate
    /// limit.
    #[serde(default)]
    pub is_held: bool,
    /// Why the stream could not be opened.
    pub error: Option<String>,
    /// Seconds until this server tries again to open the stream.
    pub next_try: Option<u64>,
}

/// The streams of all nodes.
#[derive(Serialize, Deserialize)]
struct StreamList {
    servers: Vec<S2sStreamInfo>,
}

impl Printed for StreamList {
    const TAG: &str = "servers";

    fn text(&self) -> String {
        let head = [
            "",
            "DOMAIN",
            "NODE",
            "STATE",
            "PROVED BY",
            "TLS",
            "ADDRESS",
            "SINCE",
            "STANZAS",
            "QUEUE",
        ];
        let mut text = table(head, self.servers.iter().map(stream_row));
        for stream in &self.servers {
            if let Some(error) = &stream.error {
                let error = single_line(error);
                text += &format!("\n{} on {}: {error}", stream.theirs.join(" "), stream.node);
            }
        }
        format!("{text}\n{}", counted(self.servers.len() as u64, "stream"))
    }

    fn json(&self) -> impl Serialize {
        &self.servers
    }
}

fn stream_row(stream: &S2sStreamInfo) -> [String; 10] {
    let state = match (&stream.error, stream.next_try) {
        (Some(_), Some(0) | None) => "failed".to_owned(),
        (Some(_), Some(next)) => {
            format!("failed, next try in {}", format_duration(Duration::from_secs(next)))
        }
        (None, _) if stream.is_held => format!("{}, held back", stream.state),
        (None, _) => stream.state.clone(),
    };
    let proof = match (&stream.proof, stream.is_certain) {
        (Some(proof), Some(false)) => format!("{proof}, theirs not valid"),
        (Some(proof), _) => proof.clone(),
        (None, _) => "-".into(),
    };
    [
        stream.direction.clone(),
        stream.theirs.join(" "),
        stream.node.clone(),
        state,
        proof,
        or_dash(stream.tls.as_ref()),
        or_dash(stream.address.as_ref()),
        format_duration(Duration::from_secs(stream.since)),
        stream.stanzas.to_string(),
        stream.queue.to_string(),
    ]
}

async fn list(admin: &Admin, _: NoInput) -> ActionResult<StreamList> {
    let answers = admin.cluster.call_all(STREAMS, &()).await.into_iter();
    let mut servers: Vec<_> =
        answers.flat_map(|(_, streams)| streams.unwrap_or_default()).collect();
    servers.compact_sort_by(|a, b| {
        (&a.theirs, &a.direction, &a.node).cmp(&(&b.theirs, &b.direction, &b.node))
    });
    Ok(StreamList { servers })
}

#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OfServer {
    /// The domain of the other server.
    domain: String,
}

async fn close(admin: &Admin, OfServer { domain }: OfServer) -> ActionResult {
    let domain = parse_domain(&domain)?;
    match close_everywhere(admin, &domain).await {
        0 => Err(ActionError::Missing(format!("{domain}: there is no stream from or to it"))),
        1 => done(format!("{domain}: 1 stream ends")),
        count => done(format!("{domain}: {count} streams end")),
    }
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NewServerBlock {
    /// The domain of the other server.
    domain: String,
    /// The reason, for the list of blocked domains.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// How long the block lasts, for example 2h or 7d. By default, it lasts until `unblock` is
    /// run.
    #[arg(long = "for", value_name = "TIME")]
    life: Option<Span>,
}

async fn block(
    admin: &Admin,
    NewServerBlock { domain, reason, life }: NewServerBlock,
) -> ActionResult {
    if reason.len() > REASON_BYTES_MAX {
        let message = format!("the reason may have at most {REASON_BYTES_MAX} bytes");
        return Err(ActionError::argument("reason", message));
    }
    let server = check_remote(admin, parse_domain(&domain)?)?;
    let target = BlockTarget::Server(server.clone());
    blocks::block(&admin.modules, &target, reason, life.map(Span::get)).await?;
    let time = duration_text(life);
    match close_everywhere(admin, &server).await {
        0 => done(format!("{domain} is blocked{time}")),
        count => done(format!("{domain} is blocked{time}; closed streams: {count}")),
    }
}

/// Why a block is set, and how long it lasts.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BlockTerms {
    /// The domain of the other server.
    domain: String,
    /// Reason; may be empty.
    #[serde(default)]
    #[schema(max_length = 1023)]
    reason: String,
    /// How long the block lasts: a whole number followed by `s`, `m`, `h` or `d`. If this field is
    /// omitted, the block lasts until it is removed.
    #[serde(default, rename = "for")]
    #[schema(value_type = Option<String>, example = "2h")]
    duration: Option<Span>,
}

async fn put_block(admin: &Admin, terms: BlockTerms) -> ActionResult {
    let BlockTerms { domain, reason, duration: life } = terms;
    block(admin, NewServerBlock { domain, reason, life }).await
}

async fn unblock(admin: &Admin, OfServer { domain }: OfServer) -> ActionResult {
    // an invalid domain gets the same status as a domain that is not blocked
    let server = parse_domain(&domain).map_err(|error| ActionError::Missing(error.to_string()))?;
    let server = check_remote(admin, server)?;
    match AbuseFilter::of(&admin.modules).blocks.servers.unblock(server.as_str()).await {
        Ok(_) => done(format!("{domain} is unblocked")),
        Err(ChangeError::Missing) => Err(ActionError::Missing(format!(
            "{server} was not blocked by a command; the configuration may block it"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// A server that was blocked by a command or through the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
struct ServerBlockInfo {
    /// Domain of the server.
    domain: String,
    /// When the server was blocked (XEP-0082).
    since: String,
    /// When the block ends. It is null if the block is permanent.
    #[serde(default)]
    until: Option<String>,
    /// Reason; may be empty.
    reason: String,
}

/// The blocked servers.
#[derive(Serialize, Deserialize, ToSchema)]
struct BlockedServerList {
    servers: Vec<ServerBlockInfo>,
}

impl Printed for BlockedServerList {
    const TAG: &str = "blocked";

    fn text(&self) -> String {
        let row = |server: ServerBlockInfo| {
            [server.domain, server.since, or_dash(server.until), server.reason]
        };
        table(["DOMAIN", "SINCE", "UNTIL", "REASON"], self.servers.iter().cloned().map(row))
    }

    fn json(&self) -> impl Serialize {
        &self.servers
    }
}

async fn list_blocked(filter: &AbuseFilter, _: NoInput) -> ActionResult<BlockedServerList> {
    let info = |(domain, block): (&String, &BlockRow)| ServerBlockInfo {
        domain: domain.clone(),
        since: format_timestamp(block.since),
        until: block.until.map(format_timestamp),
        reason: block.reason.clone(),
    };
    let all = filter.blocks.servers.current()?;
    let in_force = all.iter().filter(|(_, block)| block.is_in_force(now_seconds()));
    Ok(BlockedServerList { servers: in_force.map(info).collect() })
}

/// Closes this node's streams from and to newly blocked servers. This enforces blocks that an
/// operator has entered on another node of the cluster. Checks for new blocks every
/// `BLOCK_CHECK_INTERVAL`. Never returns.
pub async fn watch_blocked(admin: Arc<Admin>) {
    let mut known = Arc::default();
    loop {
        aligned_sleep(BLOCK_CHECK_INTERVAL).await;
        let blocked = AbuseFilter::of(&admin.modules).blocks.servers.all();
        if blocked != known {
            close_refused(&admin);
            known = blocked;
        }
    }
}

fn parse_domain(text: &str) -> ActionResult<Domain> {
    Domain::parse(text)
        .map_err(|_| ActionError::argument("domain", format!("{text:?} is not a domain")))
}

/// Refuses the domains of this cluster: only other servers can be blocked.
fn check_remote(admin: &Admin, domain: Domain) -> ActionResult<Domain> {
    match admin.s2s_links.trust().serves(domain.as_str()) {
        true => Err(ActionError::argument(
            "domain",
            format!("{domain} is served by this cluster itself"),
        )),
        false => Ok(domain),
    }
}

/// On all nodes, closes the streams from and to the server `domain`. Returns the number of closed
/// streams.
async fn close_everywhere(admin: &Admin, domain: &Domain) -> usize {
    let answers = admin.cluster.call_all(CLOSE, &domain.to_string()).await;
    answers.into_iter().filter_map(|(_, count)| count.ok()).sum()
}

fn close_local(admin: &Admin, domain: &str) -> usize {
    admin.s2s_links.close_links_to(domain) + admin.incoming_s2s.close_streams_from(domain)
}

/// Closes this node's streams from and to remote domains that are no longer allowed. Called after a
/// server is blocked or the configuration changes.
pub fn close_refused(admin: &Admin) {
    close_where(admin, |domain| admin.s2s_links.trust().policy(domain).is_none());
}

/// Closes this node's streams from and to the remote domains that `refused` selects.
pub fn close_where(admin: &Admin, refused: impl Fn(&Domain) -> bool) {
    let links = admin.s2s_links.all();
    let incoming = admin.incoming_s2s.all();
    let authenticated =
        incoming.iter().flat_map(|stream| stream.authenticated_domains()).map(|(domain, _)| domain);
    let theirs = links.iter().map(|link| link.pair.theirs.clone()).chain(authenticated);
    for domain in theirs.filter(refused).collect_set() {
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
