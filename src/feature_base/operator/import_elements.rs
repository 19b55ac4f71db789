//! Builds the elements for data that XEP-0227 has no element for. `jabiru export` writes the same
//! elements. Times are in seconds since 1970, and 0 if they are unknown.

use jabiru_xml::element::Element;
use jabiru_xmpp::namespaces::{PUBSUB_OWNER, PUSH};

/// Namespace of the data that XEP-0227 has no element for, such as bans and shared groups.
pub const PIE_JABIRU: &str = "urn:jabiru:pie:0";

/// An invitation that was not used yet (XEP-0379, XEP-0401).
#[derive(Debug, Default)]
pub struct Invitation<'a> {
    /// The secret in its link.
    pub token: &'a str,
    /// The account that becomes a contact of the invited person; empty if there is none.
    pub inviter: &'a str,
    /// Whether it allows the creation of an account.
    pub allows_registration: bool,
    /// The local part that the new account must have; empty if any is allowed.
    pub username: &'a str,
    /// Whether it can be used several times.
    pub is_reusable: bool,
    /// When it was created.
    pub created_at: u64,
    /// When it expires.
    pub expires_at: u64,
}

/// The ban of an account.
pub fn ban(reason: &str, since: u64) -> Element {
    Element::new("ban", PIE_JABIRU).attr("since", since.to_string()).text(reason)
}

/// When an account was last online, and its status text (XEP-0012).
pub fn last_activity(at: u64, status: &str) -> Element {
    Element::new("last-activity", PIE_JABIRU).attr("at", at.to_string()).text(status)
}

/// A registration with a push service (XEP-0357 §5). `client` is the resource of the client, or
/// empty. `options` is the form with the publish options.
pub fn push_registration(
    service: &str,
    node: &str,
    client: &str,
    at: u64,
    options: Option<Element>,
) -> Element {
    let enable = Element::new("enable", PUSH).attr("jid", service).attr("node", node);
    let push = Element::new("push", PIE_JABIRU).attr("client", client).attr("at", at.to_string());
    push.child(options.into_iter().fold(enable, Element::child))
}

/// A shared group. Its members have the members of the groups `sees` in their rosters. A member is
/// an account, or a domain with all its accounts.
pub fn shared_group(
    name: &str,
    label: &str,
    sees: impl IntoIterator<Item = impl Into<String>>,
    members: impl IntoIterator<Item = impl Into<String>>,
) -> Element {
    let group = || Element::new("group", PIE_JABIRU);
    let sees = sees.into_iter().map(|name| group().attr("name", name));
    let sees = sees.fold(Element::new("sees", PIE_JABIRU), Element::child);
    let members =
        members.into_iter().map(|jid| Element::new("member", PIE_JABIRU).attr("jid", jid));
    members.fold(group().attr("name", name).attr("label", label).child(sees), Element::child)
}

/// The element for an invitation.
pub fn invitation(invitation: &Invitation<'_>) -> Element {
    Element::new("invitation", PIE_JABIRU)
        .attr("token", invitation.token)
        .attr("inviter", invitation.inviter)
        .attr("registers", invitation.allows_registration.to_string())
        .attr("username", invitation.username)
        .attr("reusable", invitation.is_reusable.to_string())
        .attr("created", invitation.created_at.to_string())
        .attr("expires", invitation.expires_at.to_string())
}

/// The mark that keeps the local part `name` of a removed account or a destroyed room from being
/// used again. `reason` and `new_address` may be empty.
pub fn tombstone(name: &str, at: u64, reason: &str, new_address: &str) -> Element {
    let tombstone = Element::new("tombstone", PIE_JABIRU).attr("name", name);
    tombstone.attr("at", at.to_string()).attr("moved-to", new_address).text(reason)
}

/// Marks a `<room/>` whose protection is not understood: it is imported as members-only and
/// hidden, and the report says `why`.
pub fn close_room(room: Element, why: &str) -> Element {
    room.child(Element::new("restricted", PIE_JABIRU).text(why))
}

/// The affiliations with a PEP node, as pairs of an address and a word of XEP-0060 §4.1.
pub fn pep_affiliations<'a>(
    node: &str,
    entries: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Element {
    pep_list("affiliation", node, entries)
}

/// The subscriptions to a PEP node, as pairs of an address and a word of XEP-0060 §4.2.
pub fn pep_subscriptions<'a>(
    node: &str,
    entries: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Element {
    pep_list("subscription", node, entries)
}

fn pep_list<'a>(
    kind: &str,
    node: &str,
    entries: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Element {
    let entry = |(jid, word)| Element::new(kind, PUBSUB_OWNER).attr("jid", jid).attr(kind, word);
    let list = Element::new(&format!("{kind}s"), PUBSUB_OWNER).attr("node", node);
    let list = entries.into_iter().map(entry).fold(list, Element::child);
    Element::new("pubsub", PUBSUB_OWNER).child(list)
}
