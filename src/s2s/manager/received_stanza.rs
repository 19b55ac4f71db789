//! Stanzas that other servers send on links opened by this node (XEP-0288). Each link has a
//! channel, from which `s2s/link_input` passes its stanzas to the router.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::net::throttled_domains::ThrottledDomains;
use crate::xml::limits::Limits;
use crate::xmpp::stanza::Stanza;

/// Maximum number of new links whose channels `s2s/link_input` has not accepted yet. Further links
/// wait before they read stanzas. Unmeasured default: `s2s/link_input` accepts each channel at
/// once.
pub const CHANNELS_MAX: usize = 64;

/// Maximum number of stanzas of one link that the router has not read yet. If there are more,
/// reading from the link pauses. Unmeasured default; small, because the router processes each at
/// once.
pub(super) const STANZAS_MAX: usize = 16;

/// What a link passes to the router when the other server has sent a stanza.
#[derive(Debug)]
pub enum ReceivedS2sStanza {
    /// A stanza for a domain of this server; its `from` is authenticated.
    Stanza(Stanza),
    /// An error reply for the other server, which has sent an invalid stanza.
    ErrorReply(Stanza),
}

/// What a link needs to receive stanzas and to pass them to the router.
#[derive(Debug)]
pub struct S2sStanzaSink {
    /// Each link sends the receiving end of its own channel here, for the router.
    pub channels: mpsc::Sender<ReceivedS2sStanzas>,
    /// The size limits for stanzas.
    pub limits: Limits,
    /// The domains from which this server reads slowly, because they send stanzas to recipients
    /// whose queues are full.
    pub slowed: Arc<ThrottledDomains>,
}

/// The receiving end of one link's channel, which is open until the link ends. The stanzas are
/// boxed, because a channel allocates space for 32 items whatever its limit.
pub type ReceivedS2sStanzas = mpsc::Receiver<Box<ReceivedS2sStanza>>;
