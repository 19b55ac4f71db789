//! Errors that prevent the server from starting or force it to stop. Their messages are written for
//! the operator.

use std::path::PathBuf;

use jabiru_cluster::cookie::CookieError;
use jabiru_cluster::driver;
use jabiru_cluster::node::NodeNameError;
use jabiru_cluster::proof::AdmissionVerdict;

use crate::server::cluster_events;

/// An error that prevents the server from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerStartError {
    /// There is no valid cookie, the secret that all nodes of the cluster share.
    #[error(transparent)]
    Cookie(#[from] CookieError),
    /// A certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] jabiru_net::pem::TlsError),
    /// A file named in the `[acme]` section cannot be used.
    #[error("{0}")]
    Acme(String),
    /// A feature cannot start, or cannot use a file that its configuration names.
    #[error(transparent)]
    Feature(jabiru_feature_base::setup::SetupError),
    /// TLS cannot be set up.
    #[error("TLS cannot be set up")]
    Rustls(#[from] rustls::Error),
    /// A port for clients, other servers or components cannot be bound.
    #[error(transparent)]
    Listen(#[from] jabiru_net::listener::ListenError),
    /// The trusted certificate authorities cannot be read.
    #[error(transparent)]
    Roots(#[from] jabiru_net::peer_certificate::RootsError),
    /// The certificate authorities for client certificates cannot be read.
    #[error(transparent)]
    ClientAuthorities(#[from] jabiru_c2s::client_certificates::ClientAuthoritiesError),
    /// The DNS resolver for finding other servers cannot be set up: the system has no DNS servers
    /// configured, or the file in `[s2s_manager] dane_anchors` cannot be read.
    #[error("cannot set up the DNS resolver for other servers")]
    Resolver(#[source] hickory_resolver::net::NetError),
    /// A port for HTTP, or the control socket, cannot be bound.
    #[error("cannot listen on {address}")]
    Bind {
        /// The address of the port, or the path of the control socket.
        address: String,
        /// The error that the operating system has returned.
        source: std::io::Error,
    },
    /// The ports for other nodes cannot be opened.
    #[error(transparent)]
    Cluster(#[from] driver::ClusterStartError),
    /// The database cannot be opened.
    #[error(transparent)]
    Store(#[from] jabiru_store::engine::embedded::StoreOpenError),
    /// The durable tables, the replicated data on this node's disk, cannot be read.
    #[error(transparent)]
    Durable(#[from] jabiru_store::DurableError),
    /// The database of `[database]` cannot be used.
    #[error("cannot use the database")]
    Database(#[from] jabiru_store::database::DatabaseError),
    /// The data directory cannot be used.
    #[error("cannot use the data directory {path}")]
    DataDirectory {
        /// The path of the data directory.
        path: PathBuf,
        /// The error that the operating system has returned.
        source: std::io::Error,
    },
    /// The host name is not a valid node name.
    #[error("the host name is not a valid node name; set `[cluster] name`")]
    NodeName(#[source] NodeNameError),
    /// Another node refuses to let this node into the cluster.
    #[error("{by} does not admit this node: {verdict}{}", advice(*verdict))]
    Refused {
        /// The address of the other node.
        by: std::net::SocketAddr,
        /// Why the other node refuses.
        verdict: AdmissionVerdict,
    },
    /// The database cannot be read.
    #[error(transparent)]
    StoreRead(#[from] jabiru_store::engine::StoreError),
    /// The secret of a component cannot be read.
    #[error("component.domains: the secret of {domain} {what}")]
    Secret {
        /// The domain of the component.
        domain: String,
        /// What is wrong with the secret, phrased to complete the error message, such as "is
        /// empty".
        what: String,
    },
    /// An external authentication service cannot be used.
    #[error("[[auth]]: {0}")]
    AuthService(#[from] jabiru_accounts::auth::ServiceError),
    /// A running node must stop, for this reason.
    #[error(transparent)]
    End(#[from] cluster_events::ProcessExitReason),
    /// Signal handlers cannot be installed.
    #[error("cannot handle signals")]
    Signal(#[source] std::io::Error),
}

/// Returns advice for the operator when another node refuses to let this node into the cluster. The
/// text is appended to the error message. It is empty if there is no advice for `verdict`.
fn advice(verdict: AdmissionVerdict) -> &'static str {
    match verdict {
        AdmissionVerdict::NameTaken => {
            "; `[cluster] name` gives this node another name, and if its data directory is a copy, it needs an empty one"
        }
        AdmissionVerdict::Admitted
        | AdmissionVerdict::Removed
        | AdmissionVerdict::NormaliserDiffers
        | AdmissionVerdict::TooOld
        | AdmissionVerdict::SameNode
        | AdmissionVerdict::UsesDatabase
        | AdmissionVerdict::ReturnNotStored => "",
    }
}
