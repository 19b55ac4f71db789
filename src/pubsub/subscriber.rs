//! The addresses with which one user has subscribed to a node (XEP-0060 §6.1.6). No I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use jabiru_store::table::RowValue;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Jid};

/// Maximum number of a user's addresses in one node. A further one ends the subscription of another,
/// because clients with random resources never unsubscribe. This is an unmeasured default.
const ADDRESSES_MAX: usize = 32;

/// The addresses of one user, the latest first. A stored one has at least one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subscriber(pub(super) Vec<Jid>);

impl Subscriber {
    /// The subscriptions that are in force in the `<subscriptions/>` of an import, by user.
    pub fn in_list(list: &Element) -> BTreeMap<BareJid, Self> {
        let mut users = BTreeMap::<BareJid, Self>::new();
        for entry in list.elements() {
            // Prosody names the attribute after its value
            let state = entry.attribute("subscription").or(entry.attribute("subscribed"));
            if state == Some("subscribed")
                && let Some(Ok(jid)) = entry.attribute("jid").map(Jid::parse)
            {
                users.entry(jid.bare()).or_default().add(jid, |_| false);
            }
        }
        users
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether events reach `client`, by its own address or by its bare JID.
    pub(super) fn reaches(&self, client: &Jid) -> bool {
        self.0.iter().any(|jid| jid == client || jid.resource().is_none())
    }

    /// Adds an address. Returns the one that makes room for it: the oldest full JID that is not in
    /// use, or else the oldest full JID.
    pub(super) fn add(&mut self, jid: Jid, is_in_use: impl Fn(&Jid) -> bool) -> Option<Jid> {
        self.0.retain(|other| *other != jid);
        let mut ended = None;
        if self.0.len() >= ADDRESSES_MAX {
            let full = self.0.iter().enumerate().filter(|(_, jid)| jid.resource().is_some());
            let oldest = full.map(|(age, jid)| (!is_in_use(jid), age)).max();
            ended = oldest.map(|(_, age)| self.0.remove(age));
        }
        self.0.insert(0, jid);
        ended
    }

    /// Removes and returns `jid`. If that address has not subscribed, a bare JID stands for all of
    /// the user's, and a full JID for the bare one.
    pub(super) fn remove(&mut self, jid: &Jid) -> Vec<Jid> {
        if let Some(at) = self.0.iter().position(|other| other == jid) {
            return vec![self.0.remove(at)];
        }
        let is_meant = |other: &mut Jid| jid.resource().is_none() || other.resource().is_none();
        self.0.extract_if(.., is_meant).collect()
    }
}

/// The first address, and then the list of the others if there are any. Servers of protocol 4 read
/// only the first.
impl RowValue for Subscriber {
    fn to_row(&self) -> Bytes {
        let row = match self.0.as_slice() {
            [] => Ok(Vec::new()),
            [only] => postcard::to_vec(only),
            [first, others @ ..] => postcard::to_vec(&(first, others)),
        };
        row.expect("addresses are strings").into()
    }

    fn from_row(stored: Bytes) -> Option<Self> {
        let (first, rest) = postcard::take_from_bytes(&stored).ok()?;
        let mut all = vec![first];
        if !rest.is_empty() {
            all.extend(postcard::from_bytes::<Vec<Jid>>(rest).ok()?);
        }
        Some(Self(all))
    }
}
