//! Stanzas that other servers send to this server on links opened by this node (XEP-0288). A link
//! is a connection to another server. Each link has its own channel, from which `s2s/link_input`
//! passes the stanzas to the router.

use std::sync::Arc;

use jabiru_net::throttled_domains::ThrottledDomains;
use jabiru_session_manager::submission::Submission;
use jabiru_xml::limits::Limits;
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::mpsc;

/// Maximum number of new channels that wait for `s2s/link_input` to take them over. Each
/// bidirectional link creates one channel when it opens. At the limit, a new link waits before it
/// sends or reads stanzas. This is an unmeasured default; `s2s/link_input` takes each channel
/// immediately.
pub const CHANNELS_MAX: usize = 64;

/// Capacity of one link's channel to the router, in stanzas. While the channel is full, reading
/// from the link pauses. This is an unmeasured default. It is small because the router processes
/// each stanza immediately.
pub(super) const STANZAS_MAX: usize = 16;

/// What a link passes to the router when the other server has sent a stanza.
#[derive(Debug)]
pub enum ReceivedS2sStanza {
    /// A stanza for a domain of this server; its `from` is authenticated. Its acknowledgement
    /// waits for the receipt.
    Stanza(Stanza, Option<Arc<Submission>>),
    /// An error reply to be sent to the other server, in answer to an invalid stanza.
    ErrorReply(Stanza),
}

/// What a link needs to receive stanzas and to pass them to the router.
#[derive(Debug)]
pub struct S2sStanzaSink {
    /// The queue through which links register with the router. Each bidirectional link creates a
    /// channel for its stanzas, and puts the receiving end into this queue.
    pub channels: mpsc::Sender<ReceivedS2sStanzas>,
    /// The size limits for stanzas.
    pub limits: Limits,
    /// The domains from which this server reads slowly, because they send stanzas to recipients
    /// whose queues are full.
    pub slowed: Arc<ThrottledDomains>,
}

/// The receiving end of one link's channel, which is open until the link ends. The stanzas are
/// boxed, because a channel allocates space for 32 items even if its capacity is smaller.
pub type ReceivedS2sStanzas = mpsc::Receiver<Box<ReceivedS2sStanza>>;
