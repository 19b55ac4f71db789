//! `[component]`: the listeners for components, the list of components, and what each may do.
//! Several streams may serve the same component: each of them is an instance.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;

use jabiru_net::connections::config::{self, ProxyProtocol};
use jabiru_net::network::Network;
use jabiru_util::compact::CompactCollect;
use jabiru_util::units::{SecretText, Size, Span};
use jabiru_xmpp::jid::Domain;
use serde::{Deserialize, Serialize};

use crate::privilege::Privileges;

/// The section `[component]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Addresses for streams without TLS. If no component is configured, the node does not listen.
    #[serde(deserialize_with = "jabiru_net::listen_address::all")]
    pub listen: Vec<SocketAddr>,
    /// Addresses for streams with TLS from the first byte.
    #[serde(deserialize_with = "jabiru_net::listen_address::all")]
    pub direct_tls_listen: Vec<SocketAddr>,
    /// Time limit for a component to complete its handshake, counted from when the connection is
    /// accepted.
    pub negotiation_timeout: Span,
    /// Maximum number of connections on this node; further ones wait in the kernel.
    pub connections_max: usize,
    /// Maximum size of a component's stanza.
    pub stanza_bytes_max: Size,
    /// Maximum amount of data that is queued for a component that is not reading. If the limit is
    /// exceeded, the stream is closed with `resource-constraint`, and the queued stanzas go to
    /// another instance or are returned to their senders.
    ///
    /// The server also keeps the requests that the component has not answered, so that it can send
    /// them to another instance if the stream ends. These requests have a separate size limit,
    /// which is twice this value.
    pub outbox_bytes_max: Size,
    /// How long a write to a component may make no progress before the connection counts as lost.
    pub write_timeout: Span,
    /// Maximum number of stanzas per second that are read from one stream. Further stanzas are
    /// delayed. 0 means no limit.
    pub stanzas_per_second_max: u32,
    /// Listeners for load balancers that use the PROXY protocol.
    pub proxy_protocol: ProxyProtocol,
    /// Limits for the connections from one IP address.
    pub per_address: ComponentPerAddressLimits,
    /// The components by domain.
    pub domains: BTreeMap<Domain, Component>,
}

/// The section `[component.per_address]`: limits for the connections from one IP address. Each node
/// counts separately. An IPv6 /64 network counts as one address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ComponentPerAddressLimits {
    /// Maximum number of connections at a time.
    pub connections_max: u32,
    /// Maximum number of connection attempts per second. Unused allowance is saved for up to ten
    /// seconds, which permits bursts. A wrong secret counts as ten attempts.
    pub attempts_max: u32,
    /// Networks to which these limits do not apply. By default not even local addresses are exempt,
    /// because an attacker who guesses secrets may be on the same machine or network as the
    /// components.
    pub exempt: Vec<Network>,
}

/// The settings of one component: a section `[component.domains."…"]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Component {
    /// The shared secret of the component.
    pub secret: Option<SecretText>,
    /// A file with the secret. If the file has several lines, each line is accepted as the secret.
    pub secret_file: Option<PathBuf>,
    /// An environment variable with the secret.
    pub secret_env: Option<String>,
    /// Further domains of the component. Its streams serve them as well.
    pub also: Vec<Domain>,
    /// Whether the `from` of each stanza must have one of the component's own domains. If off, the
    /// component may use any sender, including accounts of this server.
    pub check_from: bool,
    /// Domains that may send stanzas to the component. If the list is empty, all domains may.
    pub reachable_from: BTreeSet<Domain>,
    /// The weight of each instance, by instance name. A weight is from 1 to 10, and is 1 if the
    /// instance is not listed. An instance with weight 2 gets twice as much traffic as one with
    /// weight 1.
    pub weights: BTreeMap<String, u8>,
    /// Namespaces that are delegated to the component (XEP-0355). When a request in such a
    /// namespace is addressed to this server or to one of its accounts, the component answers it.
    pub delegation: BTreeSet<String>,
    /// What the component may do on behalf of accounts of this server.
    pub privileges: Privileges,
}

/// Maximum weight of an instance. Weights are limited because each unit of weight costs one more
/// hash when an instance is chosen. This is an unmeasured default.
pub const WEIGHT_MAX: u8 = 10;

impl Default for ComponentPerAddressLimits {
    fn default() -> Self {
        // unmeasured defaults
        Self { connections_max: 1_000, attempts_max: 50, exempt: Vec::new() }
    }
}

impl From<&ComponentPerAddressLimits> for config::PerAddressLimits {
    fn from(limits: &ComponentPerAddressLimits) -> Self {
        let ComponentPerAddressLimits { connections_max, attempts_max, exempt } = limits.clone();
        Self { connections_max, attempts_max, exempt, ..Self::default() }
    }
}

impl Default for Component {
    fn default() -> Self {
        Self {
            secret: None,
            secret_file: None,
            secret_env: None,
            also: Vec::new(),
            check_from: true,
            reachable_from: BTreeSet::new(),
            weights: BTreeMap::new(),
            delegation: BTreeSet::new(),
            privileges: Privileges::default(),
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: vec![SocketAddr::from(([127, 0, 0, 1], 5347))],
            direct_tls_listen: Vec::new(),
            negotiation_timeout: Span::seconds(30),
            connections_max: 1_000,
            stanza_bytes_max: Size::kibibytes(512),
            outbox_bytes_max: Size::kibibytes(16 << 10),
            write_timeout: Span::seconds(60),
            stanzas_per_second_max: 0,
            proxy_protocol: ProxyProtocol::default(),
            per_address: ComponentPerAddressLimits::default(),
            domains: BTreeMap::new(),
        }
    }
}

impl Config {
    /// Whether any component is configured.
    pub fn has_components(&self) -> bool {
        !self.domains.is_empty()
    }

    /// Returns every domain that a component serves, together with the component's settings. This
    /// includes a component's further domains, which its setting `also` lists.
    pub fn all_domains(&self) -> impl Iterator<Item = (&Domain, &Component)> {
        self.domains.iter().flat_map(|(domain, component)| {
            std::iter::once(domain).chain(&component.also).map(move |domain| (domain, component))
        })
    }

    /// [`Privileges::domains`] for each domain of a component.
    pub fn reach(&self) -> BTreeMap<Box<str>, BTreeSet<Domain>> {
        self.all_domains()
            .map(|(domain, one)| (domain.as_str().into(), one.privileges.domains.clone()))
            .collect_map()
    }

    /// The domains of the components that may upload files.
    pub fn uploading_domains(&self) -> BTreeSet<Box<str>> {
        let uploading = self.all_domains().filter(|(_, component)| component.privileges.upload);
        uploading.map(|(domain, _)| domain.as_str().into()).collect_set()
    }
}
