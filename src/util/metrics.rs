//! The names and descriptions of the server's metrics. The metrics of features (the modules that
//! implement XMPP extensions) are not listed here: a feature defines each of its own as a
//! [`Metric`].
//!
//! `admin::http` exports the metrics. Each value of a label creates a separate time series, so
//! labels have few values, and never contain addresses of clients or servers.

use std::time::Duration;

/// Gossip datagrams that were discarded, by reason.
pub const GOSSIP_REFUSED: &str = "jabiru_cluster_gossip_refused_total";
/// Connections between nodes that were refused, for example because the peer has another version,
/// or did not prove that it knows the cluster's shared secret (the cookie).
pub const MESH_REFUSED: &str = "jabiru_cluster_mesh_refused_total";
/// Bytes of gossip datagrams that were sent, after encryption.
pub const GOSSIP_BYTES: &str = "jabiru_cluster_gossip_bytes_total";
/// Bytes that were written to connections between nodes, not counting the overhead of TLS.
pub const MESH_BYTES: &str = "jabiru_cluster_mesh_bytes_total";
/// Number of other nodes that are not acknowledging this node's envelopes. A node is counted when
/// the oldest envelope in the queue for it has waited for at least `blocked_after` (see
/// `cluster::config::core_settings`).
pub const QUEUES_BLOCKED: &str = "jabiru_cluster_queues_blocked";
/// Messages to other nodes of the cluster that were not sent, because they exceed the maximum size
/// of such a message.
pub const ENVELOPES_TOO_LARGE: &str = "jabiru_cluster_too_large_total";
/// Sessions on this node. They are counted when the metrics are read.
pub const SESSIONS: &str = "jabiru_session_manager_sessions";
/// Sessions that were bound on this node since its start.
pub const SESSIONS_BOUND: &str = "jabiru_session_manager_bound_total";
/// Sessions of lost nodes that this node has adopted since its start.
pub const SESSIONS_ADOPTED: &str = "jabiru_session_manager_adopted_total";
/// Sessions of other nodes of which this node has a copy. They are counted when the metrics are read.
pub const SESSION_COPIES: &str = "jabiru_session_manager_copies";
/// Connected nodes of the cluster, this one included.
pub const NODES: &str = "jabiru_cluster_nodes";
/// Number of nodes that are registered in the cluster, but that this node does not see as live
/// members.
pub const NODES_GONE: &str = "jabiru_cluster_nodes_gone";
/// Number of problems with this node's certificates, which `jabiru status` lists.
pub const CERTIFICATE_FAULTS: &str = "jabiru_certificate_faults";
/// Nodes whose clock differs from that of this node by more than five seconds.
pub const CLOCKS_OFF: &str = "jabiru_cluster_clocks_off";
/// Number of addresses in this node's `seeds` setting at which no other node answers.
pub const SEEDS_SILENT: &str = "jabiru_cluster_seeds_silent";
/// Stanzas that this node has received from clients.
pub const STANZAS_IN: &str = "jabiru_c2s_stanzas_in_total";
/// Stanzas that this node has queued for sending to its clients.
pub const STANZAS_OUT: &str = "jabiru_session_manager_stanzas_out_total";
/// Client connections that were refused, by reason.
pub const CLIENTS_REFUSED: &str = "jabiru_c2s_refused_total";
/// Logins of clients that succeeded.
pub const LOGINS: &str = "jabiru_c2s_logins_total";
/// Failed logins of clients, by reason (`FailedLogin::reason`).
pub const LOGINS_FAILED: &str = "jabiru_c2s_logins_failed_total";
/// Failed logins that may be attempts to guess a password (`SaslFailure::counts_as_attempt`).
/// [`LOGINS_FAILED`] counts them as well.
pub const AUTHENTICATION_FAILED: &str = "jabiru_c2s_authentication_failed_total";
/// Answers of the authentication services configured in `[[auth]]`, labelled by the kind of answer.
/// The label value `cached` counts answers that came from this node's cache instead of the service.
pub const AUTH_ANSWERS: &str = "jabiru_auth_answers_total";
/// Number of routes to the components that are connected to this node. Each connection of a
/// component has one route for each domain that it serves.
pub const COMPONENTS: &str = "jabiru_component_routes";
/// Stanzas that this node has received from components.
pub const COMPONENT_STANZAS_IN: &str = "jabiru_component_stanzas_in_total";
/// Component connections that were refused, by reason.
pub const COMPONENTS_REFUSED: &str = "jabiru_component_refused_total";
/// Connections from other servers that were refused, by reason.
pub const S2S_REFUSED: &str = "jabiru_s2s_refused_total";
/// Failed attempts of other servers to authenticate.
pub const S2S_AUTHENTICATION_FAILED: &str = "jabiru_s2s_proof_failed_total";
/// Incoming server-to-server streams that this node has closed with a stream error. The label is
/// the error's condition.
pub const S2S_CLOSED: &str = "jabiru_s2s_closed_total";
/// Stanzas that this node has received from other servers.
pub const S2S_STANZAS_IN: &str = "jabiru_s2s_stanzas_in_total";
/// Connections to other servers that were established, by the method of authentication.
pub const LINKS_OPENED: &str = "jabiru_s2s_manager_links_opened_total";
/// Connections to other servers that could not be established, by reason.
pub const LINKS_FAILED: &str = "jabiru_s2s_manager_links_failed_total";
/// Stanzas for other servers that were returned to their senders as errors, by reason.
pub const S2S_RETURNED: &str = "jabiru_s2s_manager_returned_total";
/// How often a rate limit has paused the traffic with another server. The label is the direction:
/// `incoming` or `outgoing`.
pub const S2S_THROTTLED: &str = "jabiru_s2s_manager_held_total";

/// Subscription requests that were ignored because their recipient has too many unanswered ones.
pub const SUBSCRIPTION_REQUESTS_REFUSED: &str = "jabiru_im_requests_refused_total";
/// Messages that were stored for offline accounts.
pub const OFFLINE_STORED: &str = "jabiru_session_manager_offline_stored_total";
/// Messages for offline accounts that were returned to their senders, because the offline store was
/// full or had failed.
pub const OFFLINE_REFUSED: &str = "jabiru_session_manager_offline_refused_total";

/// Messages and requests whose handling stopped before it was finished, for example because of a
/// panic. Such a message is retried a few times at most. Despite its name, the label `reason` gives
/// the kind of message or request, not the cause.
pub const DELIVERIES_ABANDONED: &str = "jabiru_delivery_abandoned_total";
/// Seconds until the certificate in a file expires. Negative after that.
pub const CERTIFICATE_SECONDS_LEFT: &str = "jabiru_certificate_seconds_left";
/// Certificate orders that this node has placed through ACME, by result.
pub const ACME_ORDERS: &str = "jabiru_acme_orders_total";
/// Certificates whose last ACME order has failed. All nodes report the same number.
pub const ACME_FAILING: &str = "jabiru_acme_failing";
/// 1 if load balancers should send clients to this node, else 0. `/readyz` gives the reason for 0.
pub const READY: &str = "jabiru_ready";
/// Free space on the file system of `data_dir`, for the user that the node runs as.
pub const DISK_FREE: &str = "jabiru_disk_free_bytes";
/// Size of the file system of `data_dir`, without what is reserved for the superuser.
pub const DISK_SIZE: &str = "jabiru_disk_size_bytes";
/// Failures of the store on this node's disk. Each has caused changes to be refused.
pub const STORE_ERRORS: &str = "jabiru_store_errors_total";
/// 1 if the store is failing at present, else 0.
pub const STORE_FAILING: &str = "jabiru_store_failing";
/// Time that the store needs to write changes to the disk.
pub const COMMIT_TIME: &str = "jabiru_store_commit_seconds";
/// Number of rows in the durable tables on this node.
pub const ROWS: &str = "jabiru_store_rows";
/// Time from receiving a client's message until the message is safe from loss, that is, delivered,
/// stored, or held in the memory of two nodes (see `session_manager::client_tokens`). Measured only
/// for clients that use stream management.
pub const DELIVERY_TIME: &str = "jabiru_delivery_seconds";
/// Amount of unfinished work on this node, by kind. For example, one kind counts the accounts with
/// queued jobs. Another counts the messages that other nodes have not acknowledged. `queue_lengths`
/// in `admin::status::activity` lists all kinds.
pub const WORK_IN_PROGRESS: &str = "jabiru_waiting";
/// Estimated CPU time of each long-lived task (`task_time`). It is a gauge, because counters have
/// whole numbers only.
pub const TASK_CPU: &str = "jabiru_task_cpu_seconds";
/// Resident memory of the process. Like [`DESCRIPTORS`] and [`DESCRIPTORS_MAX`], this metric has
/// the standard name that Prometheus client libraries use.
pub const MEMORY: &str = "process_resident_memory_bytes";
/// Memory that is still available to processes on the machine, or in the container.
pub const MEMORY_AVAILABLE: &str = "jabiru_memory_available_bytes";
/// Total memory of the machine, or the container's memory limit if that is lower.
pub const MEMORY_SIZE: &str = "jabiru_memory_size_bytes";
/// Open file descriptors of the process. Most are connections.
pub const DESCRIPTORS: &str = "process_open_fds";
/// Maximum number of file descriptors that the process may have open.
pub const DESCRIPTORS_MAX: &str = "process_max_fds";
/// Number of panics. Each has ended a connection or a task.
pub const PANICS: &str = "jabiru_panics_total";

const DESCRIPTIONS: &[(&str, &str)] = &[
    (GOSSIP_REFUSED, "Gossip datagrams that were discarded, by reason."),
    (MESH_REFUSED, "Connections between nodes that were refused, by reason."),
    (GOSSIP_BYTES, "Bytes of gossip datagrams that were sent, after encryption."),
    (MESH_BYTES, "Bytes that were written to connections between nodes, before TLS."),
    (QUEUES_BLOCKED, "Number of other nodes that do not acknowledge what this node sends them."),
    (
        ENVELOPES_TOO_LARGE,
        "Messages to other nodes of the cluster that were not sent, because they are too large.",
    ),
    (SESSIONS, "Sessions of clients on this node."),
    (SESSIONS_BOUND, "Sessions that were bound on this node since its start."),
    (SESSIONS_ADOPTED, "Sessions of lost nodes that this node has adopted since its start."),
    (SESSION_COPIES, "Sessions of other nodes of which this node has a copy."),
    (NODES, "Connected nodes of the cluster, this one included."),
    (NODES_GONE, "Nodes that belong to the cluster but are not connected to it."),
    (
        CERTIFICATE_FAULTS,
        "Number of problems with this node's certificates, which `jabiru status` lists.",
    ),
    (CLOCKS_OFF, "Nodes whose clock differs from that of this node by more than five seconds."),
    (SEEDS_SILENT, "Addresses in the setting `seeds` of this node at which no node answers."),
    (STANZAS_IN, "Stanzas that this node has received from clients."),
    (STANZAS_OUT, "Stanzas that this node has put into the queues of its clients' sessions."),
    (CLIENTS_REFUSED, "Client connections that were refused, by reason."),
    (LOGINS, "Logins of clients that succeeded."),
    (LOGINS_FAILED, "Failed logins of clients, by reason."),
    (AUTHENTICATION_FAILED, "Failed logins that may be attempts to guess a password."),
    (
        AUTH_ANSWERS,
        "Answers of the authentication services in [[auth]], by answer. `cached`: from this node's cache, without asking the service.",
    ),
    (
        COMPONENTS,
        "Routes to components that are connected to this node: one for each domain of each connection.",
    ),
    (COMPONENT_STANZAS_IN, "Stanzas that this node has received from components."),
    (COMPONENTS_REFUSED, "Component connections that were refused, by reason."),
    (S2S_REFUSED, "Connections from other servers that were refused, by reason."),
    (S2S_AUTHENTICATION_FAILED, "Failed attempts of other servers to authenticate."),
    (S2S_CLOSED, "Streams from other servers that this server has closed, by stream error."),
    (S2S_STANZAS_IN, "Stanzas that this node has received from other servers."),
    (
        LINKS_OPENED,
        "Connections to other servers that were established, by the method of authentication.",
    ),
    (LINKS_FAILED, "Connections to other servers that could not be established, by reason."),
    (
        S2S_RETURNED,
        "Stanzas for other servers that were returned to their senders as errors, by reason.",
    ),
    (
        S2S_THROTTLED,
        "How often a rate limit has paused the traffic with another server, by direction.",
    ),
    (
        SUBSCRIPTION_REQUESTS_REFUSED,
        "Subscription requests that were ignored because their recipient has too many unanswered ones.",
    ),
    (OFFLINE_STORED, "Messages that were stored for offline accounts."),
    (
        OFFLINE_REFUSED,
        "Messages for offline accounts that were returned to their senders, because the offline store was full or had failed.",
    ),
    (
        DELIVERIES_ABANDONED,
        "Messages and requests whose handling was abandoned, for example because of a panic. `reason` says where they came from: `delivery` from another node, `said` from a client, `stored` from the offline store, `waiting` from a queue of this node, `request` counts the requests.",
    ),
    (
        CERTIFICATE_SECONDS_LEFT,
        "Seconds until the certificate in a file expires. Negative after that.",
    ),
    (ACME_ORDERS, "Orders of certificates by ACME that this node has made, by result."),
    (
        ACME_FAILING,
        "Certificates whose last order by ACME has failed; `jabiru status` lists them. All nodes report the same number.",
    ),
    (
        READY,
        "1 if load balancers should send clients to this node, else 0. `/readyz` gives the reason for 0.",
    ),
    (DISK_FREE, "Free space on the file system of `data_dir`, for the user that the node runs as."),
    (
        DISK_SIZE,
        "Size of the file system of `data_dir`, without what is reserved for the superuser.",
    ),
    (
        STORE_ERRORS,
        "Failures of the store on this node's disk. Each has caused changes to be refused.",
    ),
    (STORE_FAILING, "1 if the store on this node's disk is failing at present, else 0."),
    (COMMIT_TIME, "Time that the store needs to write changes to the disk, in seconds."),
    (ROWS, "Number of rows in the durable tables on this node."),
    (
        DELIVERY_TIME,
        "Seconds from the receipt of a client's message until it is delivered, stored, or in the memory of two nodes. Only for clients with stream management.",
    ),
    (
        WORK_IN_PROGRESS,
        "Unfinished work of this node, by kind, for example messages that other nodes have not acknowledged.",
    ),
    (
        TASK_CPU,
        "CPU time of each long-lived task since the start, estimated from a sample. A task uses one core at most.",
    ),
    (MEMORY, "Resident memory of the process, in bytes."),
    (MEMORY_AVAILABLE, "Memory that processes on the machine, or in the container, can still get."),
    (MEMORY_SIZE, "Memory of the machine, or of the container if that is limited to less."),
    (DESCRIPTORS, "Open file descriptors of the process. Most are connections."),
    (DESCRIPTORS_MAX, "Maximum number of file descriptors that the process may have open."),
    (PANICS, "Number of panics. Each has ended a connection or a task."),
];

/// The metrics that are histograms. `admin::http` recognises them by the suffix `_seconds`, and
/// sets their buckets.
const HISTOGRAMS: [&str; 2] = [COMMIT_TIME, DELIVERY_TIME];

/// Gauges with a label. [`describe`] does not start them at 0, because their label values are not
/// known in advance.
const LABELLED_GAUGES: [&str; 3] = [CERTIFICATE_SECONDS_LEFT, WORK_IN_PROGRESS, TASK_CPU];

/// All stream error conditions (RFC 6120 §4.9.3). They are the values of the label `reason` of
/// [`S2S_CLOSED`].
const STREAM_ERRORS: &[&str] = &[
    "bad-format",
    "bad-namespace-prefix",
    "conflict",
    "connection-timeout",
    "host-gone",
    "host-unknown",
    "improper-addressing",
    "internal-server-error",
    "invalid-from",
    "invalid-namespace",
    "invalid-xml",
    "not-authorized",
    "not-well-formed",
    "policy-violation",
    "remote-connection-failed",
    "reset",
    "resource-constraint",
    "restricted-xml",
    "see-other-host",
    "system-shutdown",
    "undefined-condition",
    "unsupported-encoding",
    "unsupported-feature",
    "unsupported-stanza-type",
    "unsupported-version",
];

/// Values of the label `reason` of [`LINKS_FAILED`] and [`S2S_RETURNED`]: why another server cannot
/// be reached or does not accept a stanza.
const LINK_FAULTS: &[&str] =
    &["not-found", "unreachable", "refused", "forbidden", "full", "too-large"];

/// The values of the label `reason`, for each counter that has it. All series start at 0, because
/// Prometheus misses the first increase of a series that did not exist before.
const REASONS: &[(&str, &[&str])] = &[
    (GOSSIP_REFUSED, &["foreign", "forged", "replayed"]),
    (
        MESH_REFUSED,
        &["connection", "late", "foreign", "normaliser", "turned away", "cookie", "frame"],
    ),
    (
        CLIENTS_REFUSED,
        &["connections", "attempts", "blocked", "untrusted", "no-proxy-header", "lost", "overload"],
    ),
    (
        LOGINS_FAILED,
        &[
            "aborted",
            "account-disabled",
            "channel-binding",
            "credentials-expired",
            "encryption-required",
            "incorrect-encoding",
            "invalid-authzid",
            "invalid-mechanism",
            "malformed-request",
            "no-such-account",
            "not-authorized",
            "temporary-auth-failure",
        ],
    ),
    (AUTH_ANSWERS, &["yes", "no", "unknown", "unsupported", "failed", "cached"]),
    (
        COMPONENTS_REFUSED,
        &["connections", "attempts", "secret", "untrusted", "no-proxy-header", "lost"],
    ),
    (S2S_REFUSED, &["address", "untrusted", "no-proxy-header", "lost"]),
    (S2S_CLOSED, STREAM_ERRORS),
    (LINKS_OPENED, &["certificate", "dialback"]),
    (LINKS_FAILED, LINK_FAULTS),
    (S2S_RETURNED, LINK_FAULTS),
    (S2S_THROTTLED, &["incoming", "outgoing"]),
    (ACME_ORDERS, &["issued", "failed"]),
    (DELIVERIES_ABANDONED, &["delivery", "said", "stored", "waiting", "request"]),
];

/// Adds 1 to a counter that has the label `reason`. `REASONS` must contain this reason.
pub fn count(name: &'static str, reason: &'static str) {
    debug_assert!(
        REASONS.iter().any(|(counter, reasons)| *counter == name && reasons.contains(&reason)),
        "{name} has no reason {reason:?}"
    );
    metrics::counter!(name, "reason" => reason).increment(1);
}

/// Adds `value` to a counter without labels.
pub fn add(name: &'static str, value: usize) {
    metrics::counter!(name).increment(value as u64);
}

/// Adds a duration to a histogram.
pub fn record(name: &'static str, time: Duration) {
    metrics::histogram!(name).record(time);
}

/// Sets a gauge without labels to a number of bytes. Unlike [`set`], this function also takes
/// numbers above `u32::MAX`.
pub fn set_bytes(name: &'static str, bytes: u64) {
    // gauges are floating-point numbers, exact up to 2^53
    metrics::gauge!(name).set(bytes as f64);
}

/// Sets a gauge without labels. Numbers above `u32::MAX` are set as `u32::MAX`.
pub fn set(name: &'static str, value: usize) {
    metrics::gauge!(name).set(u32::try_from(value).unwrap_or(u32::MAX));
}

/// Sets a gauge that has a label, for one value of this label.
pub fn set_labelled(
    name: &'static str,
    label: &'static str,
    label_value: impl Into<String>,
    value: f64,
) {
    metrics::gauge!(name, label => label_value.into()).set(value);
}

/// The names of the metrics of this file.
#[cfg(feature = "testing")]
pub fn names() -> impl Iterator<Item = &'static str> {
    DESCRIPTIONS.iter().map(|(name, _)| *name)
}

/// Describes the metrics of this file to the exporter, and starts them at 0.
pub fn describe() {
    for &(name, description) in DESCRIPTIONS {
        let reasons = REASONS.iter().find(|(counter, _)| *counter == name);
        Metric { name, description, reasons: reasons.map_or(&[], |(_, reasons)| reasons) }
            .describe();
    }
}

/// Definition of a metric. The metric is a counter if its name ends in `_total`, a histogram if
/// `HISTOGRAMS` lists it, and otherwise a gauge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    /// The name that Prometheus gets.
    pub name: &'static str,
    /// The help text that Prometheus gets.
    pub description: &'static str,
    /// The values that the label named `reason` can have. Only counters use this label. Empty if
    /// the metric has no label.
    pub reasons: &'static [&'static str],
}

impl Metric {
    /// Registers the metric's description with the exporter, and initialises the metric to 0. Call
    /// this before a gauge is first set, because it resets gauges that have no label. Other metrics
    /// keep their values.
    pub fn describe(&self) {
        let Self { name, description, reasons } = *self;
        if name.ends_with("_total") {
            metrics::describe_counter!(name, description);
            if reasons.is_empty() {
                add(name, 0);
            }
            for reason in reasons {
                metrics::counter!(name, "reason" => *reason).increment(0);
            }
        } else if HISTOGRAMS.contains(&name) {
            metrics::describe_histogram!(name, description);
            let _ = metrics::histogram!(name);
        } else {
            metrics::describe_gauge!(name, description);
            if !LABELLED_GAUGES.contains(&name) {
                set(name, 0);
            }
        }
    }

    /// Adds 1 to this counter. `reason` is the value of the counter's label, and must be one of
    /// [`Self::reasons`].
    pub fn count(&self, reason: &'static str) {
        debug_assert!(self.reasons.contains(&reason), "{} has no reason {reason:?}", self.name);
        metrics::counter!(self.name, "reason" => reason).increment(1);
    }

    /// Adds `value` to this counter, which must have no label.
    pub fn add(&self, value: usize) {
        add(self.name, value);
    }

    /// Sets a gauge. Numbers above `u32::MAX` are set as `u32::MAX`.
    pub fn set(&self, value: usize) {
        set(self.name, value);
    }

    /// Sets a gauge to a number of bytes, which may be above `u32::MAX`.
    pub fn set_bytes(&self, bytes: u64) {
        set_bytes(self.name, bytes);
    }
}
