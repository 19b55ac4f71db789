//! Delivery rules for stanzas that are addressed to an account. They implement the table in RFC
//! 6121 §8.5 as one pure function.
//!
//! This module knows nothing of nodes, sockets and the offline store.

use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::kind::{IqType, Kind, MessageType, PresenceType};
use smallvec::{SmallVec, smallvec};

/// The properties of a session that decide whether it gets a stanza.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeliveryCandidate<'a> {
    /// The resource of the session's full JID.
    pub resource: &'a str,
    /// The session's priority. `None` if the session is not available.
    pub priority: Option<i8>,
    /// Whether the session has lost its connection and is waiting for the client to resume it.
    pub is_disconnected: bool,
}

/// What happens to a stanza that is addressed to an account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryPlan {
    /// Deliver the stanza to these sessions: their indexes in the `candidates` of [`plan`].
    Sessions(SmallVec<[usize; 2]>),
    /// No session can receive the stanza. It goes to the account's home node, which stores or answers it.
    HomeNode,
    /// The server answers on behalf of the account.
    Account,
    /// Return an error to the sender.
    Bounce(StanzaError),
    /// Drop the stanza silently, as the RFC requires.
    Ignore,
}

/// Decides what happens to a stanza for an existing account. `resource` is the resource in the
/// stanza's `to` address. `candidates` are all sessions of the account, the latest first.
///
/// A chat message to the bare JID goes to every session with a non-negative priority, because
/// people with several devices expect that. A message of type `normal` goes only to the session
/// that `most_available` selects (RFC 6121 §8.5.2.1.1 leaves the choice to the server).
pub fn plan(
    kind: Kind,
    resource: Option<&str>,
    candidates: &[DeliveryCandidate<'_>],
) -> DeliveryPlan {
    let Some(resource) = resource else {
        return to_bare(kind, candidates);
    };
    match candidates.iter().position(|candidate| candidate.resource == resource) {
        Some(_) if is_for_account(kind) => DeliveryPlan::Account,
        Some(index) => DeliveryPlan::Sessions(smallvec![index]),
        None => to_missing_session(kind, candidates),
    }
}

/// Whether the server handles this kind of stanza on behalf of the account, even if the stanza is
/// addressed to a session. True for subscription stanzas and presence probes (RFC 6121 §3, §4.3).
fn is_for_account(kind: Kind) -> bool {
    kind == Kind::Presence(PresenceType::Probe) || kind.is_subscription()
}

/// Plans the delivery of a stanza to the bare JID (RFC 6121 §8.5.2).
fn to_bare(kind: Kind, candidates: &[DeliveryCandidate<'_>]) -> DeliveryPlan {
    match kind {
        Kind::Message(MessageType::Chat) => {
            all_non_negative(candidates).unwrap_or(DeliveryPlan::HomeNode)
        }
        Kind::Message(MessageType::Normal) => {
            most_available(candidates).unwrap_or(DeliveryPlan::HomeNode)
        }
        Kind::Message(MessageType::Headline) => {
            all_non_negative(candidates).unwrap_or(DeliveryPlan::Ignore)
        }
        Kind::Message(MessageType::Groupchat) => unavailable(),
        Kind::Message(MessageType::Error) => DeliveryPlan::Ignore,
        // presence of type `error` is delivered, because it can answer the account's subscription request
        Kind::Presence(
            PresenceType::Available | PresenceType::Unavailable | PresenceType::Error,
        ) => all_available(candidates),
        Kind::Presence(_) => DeliveryPlan::Account,
        Kind::Iq(IqType::Get | IqType::Set) => DeliveryPlan::Account,
        Kind::Iq(IqType::Result | IqType::Error) => DeliveryPlan::Ignore,
    }
}

/// Plans the delivery of a stanza to a full JID that no session has (RFC 6121 §8.5.3.2). Like other
/// servers, this server treats a message of type `normal` as `chat` here. The reason is that many
/// clients and bots omit the type.
fn to_missing_session(kind: Kind, candidates: &[DeliveryCandidate<'_>]) -> DeliveryPlan {
    match kind {
        Kind::Message(MessageType::Chat | MessageType::Normal) => {
            to_bare(Kind::Message(MessageType::Chat), candidates)
        }
        Kind::Message(MessageType::Groupchat) => unavailable(),
        Kind::Message(MessageType::Headline | MessageType::Error) => DeliveryPlan::Ignore,
        Kind::Presence(PresenceType::Subscribe) => DeliveryPlan::Account,
        Kind::Presence(_) => DeliveryPlan::Ignore,
        Kind::Iq(IqType::Get | IqType::Set) => unavailable(),
        Kind::Iq(IqType::Result | IqType::Error) => DeliveryPlan::Ignore,
    }
}

fn unavailable() -> DeliveryPlan {
    DeliveryPlan::Bounce(StanzaCondition::ServiceUnavailable.into())
}

/// All sessions whose priority is not negative. `None` if there are none.
fn all_non_negative(candidates: &[DeliveryCandidate<'_>]) -> Option<DeliveryPlan> {
    select(candidates, |candidate| candidate.priority.is_some_and(|priority| priority >= 0))
}

fn all_available(candidates: &[DeliveryCandidate<'_>]) -> DeliveryPlan {
    select(candidates, |candidate| candidate.priority.is_some()).unwrap_or(DeliveryPlan::Ignore)
}

/// Selects the best session for a message, among the available sessions with a non-negative
/// priority. Returns `None` if no session qualifies.
///
/// A connected session is preferred to one that has lost its connection and waits for resumption.
/// Next, the highest priority wins, and then the session that was bound last.
fn most_available(candidates: &[DeliveryCandidate<'_>]) -> Option<DeliveryPlan> {
    let rank = |candidate: &DeliveryCandidate<'_>| {
        Some((!candidate.is_disconnected, candidate.priority.filter(|p| *p >= 0)?))
    };
    let highest = candidates.iter().filter_map(rank).max()?;
    let index = candidates.iter().position(|candidate| rank(candidate) == Some(highest))?;
    Some(DeliveryPlan::Sessions(smallvec![index]))
}

fn select(
    candidates: &[DeliveryCandidate<'_>],
    is_selected: impl Fn(&DeliveryCandidate<'_>) -> bool,
) -> Option<DeliveryPlan> {
    let indices: SmallVec<[usize; 2]> = (0..candidates.len())
        .filter(|index| candidates.get(*index).is_some_and(&is_selected))
        .collect();
    if indices.is_empty() { None } else { Some(DeliveryPlan::Sessions(indices)) }
}

#[cfg(test)]
mod tests {
    use MessageType::{Chat, Groupchat, Headline, Normal};

    use super::*;

    /// Checks who gets a stanza. `sessions` are written as `name:priority`, the latest first. A
    /// priority of `?` means that the session is not available yet, and `~` after it that the
    /// connection is lost. `expected` names the sessions that get the stanza, or what else happens.
    #[track_caller]
    fn check(kind: Kind, to: &str, sessions: &str, expected: &str) {
        let resource = to.split_once('/').map(|(_, resource)| resource);
        let candidates: Vec<_> = sessions
            .split_whitespace()
            .map(|word| {
                let (resource, priority) = word.split_once(':').expect("name:priority");
                let (priority, is_disconnected) = match priority.strip_suffix('~') {
                    Some(priority) => (priority, true),
                    None => (priority, false),
                };
                DeliveryCandidate { resource, priority: priority.parse().ok(), is_disconnected }
            })
            .collect();
        let result = match plan(kind, resource, &candidates) {
            DeliveryPlan::Sessions(indices) => {
                let names: Vec<_> =
                    indices.iter().map(|index| candidates[*index].resource).collect();
                names.join(" ")
            }
            DeliveryPlan::HomeNode => "home".into(),
            DeliveryPlan::Account => "account".into(),
            DeliveryPlan::Ignore => "-".into(),
            DeliveryPlan::Bounce(error) => error.condition.word().into(),
        };
        assert_eq!(result, expected, "{kind:?} to {to} with {sessions:?}");
    }

    /// Checks one row of RFC 6121's table 1. `expected` has the results for messages of the types
    /// normal, chat, groupchat and headline.
    #[track_caller]
    fn row(to: &str, sessions: &str, expected: [&str; 4]) {
        for (kind, expected) in [Normal, Chat, Groupchat, Headline].into_iter().zip(expected) {
            check(Kind::Message(kind), to, sessions, expected);
        }
    }

    const NO: &str = "service-unavailable";

    #[test]
    fn messages_are_delivered_by_table_1_of_rfc_6121() {
        row("j@im", "", ["home", "home", NO, "-"]);
        row("j@im/gone", "", ["home", "home", NO, "-"]);
        row("j@im", "mute:-1", ["home", "home", NO, "-"]);
        row("j@im/mute", "mute:-1", ["mute"; 4]);
        row("j@im/gone", "mute:-1", ["home", "home", NO, "-"]);
        row("j@im", "phone:0", ["phone", "phone", NO, "phone"]);
        row("j@im/phone", "phone:0", ["phone"; 4]);
        row("j@im/gone", "phone:0", ["phone", "phone", NO, "-"]);
        row("j@im", "desk:1 phone:5", ["phone", "desk phone", NO, "desk phone"]);
        row("j@im/desk", "desk:1 phone:5", ["desk"; 4]);
        row("j@im/gone", "desk:1 phone:5", ["desk phone", "desk phone", NO, "-"]);
        row("j@im", "desk:5 mute:-1 phone:5", ["desk", "desk phone", NO, "desk phone"]);
        row("j@im", "new:?", ["home", "home", NO, "-"]);
        row("j@im/new", "new:?", ["new"; 4]);
        row("j@im", "new:? phone:0", ["phone", "phone", NO, "phone"]);
    }

    #[test]
    fn messages_prefer_connected_sessions() {
        row("j@im", "phone:5~ desk:1", ["desk", "phone desk", NO, "phone desk"]);
        row("j@im", "phone:5~ mute:-1", ["phone", "phone", NO, "phone"]);
        row("j@im/phone", "phone:5~ desk:1", ["phone"; 4]);
    }

    #[test]
    fn error_messages_reach_only_the_addressed_session() {
        let error = Kind::Message(MessageType::Error);
        check(error, "j@im", "phone:0", "-");
        check(error, "j@im/phone", "phone:0", "phone");
        check(error, "j@im/gone", "phone:0", "-");
    }

    #[test]
    fn iq_requests_to_the_bare_jid_are_answered_by_the_server() {
        for kind in [IqType::Get, IqType::Set] {
            check(Kind::Iq(kind), "j@im", "phone:0", "account");
            check(Kind::Iq(kind), "j@im", "", "account");
            check(Kind::Iq(kind), "j@im/phone", "phone:-5", "phone");
            check(Kind::Iq(kind), "j@im/gone", "phone:0", NO);
        }
        for kind in [IqType::Result, IqType::Error] {
            check(Kind::Iq(kind), "j@im", "phone:0", "-");
            check(Kind::Iq(kind), "j@im/phone", "phone:0", "phone");
            check(Kind::Iq(kind), "j@im/gone", "phone:0", "-");
        }
    }

    #[test]
    fn presence_reaches_available_sessions() {
        let presence = |kind| Kind::Presence(kind);
        check(presence(PresenceType::Available), "j@im", "a:0 b:-1 c:?", "a b");
        check(presence(PresenceType::Unavailable), "j@im", "", "-");
        check(presence(PresenceType::Error), "j@im", "a:0 b:-1 c:?", "a b");
        check(presence(PresenceType::Error), "j@im/x", "a:0", "-");
        check(presence(PresenceType::Available), "j@im/b", "a:0 b:-1", "b");
        check(presence(PresenceType::Available), "j@im/x", "a:0", "-");
        check(presence(PresenceType::Subscribe), "j@im", "a:0", "account");
        check(presence(PresenceType::Subscribe), "j@im/x", "a:0", "account");
        check(presence(PresenceType::Unsubscribed), "j@im/x", "a:0", "-");
        check(presence(PresenceType::Probe), "j@im", "a:0", "account");
        check(presence(PresenceType::Probe), "j@im/a", "a:0", "account");
        check(presence(PresenceType::Probe), "j@im/x", "a:0", "-");
        check(presence(PresenceType::Subscribe), "j@im/a", "a:0", "account");
        check(presence(PresenceType::Subscribed), "j@im/a", "a:0", "account");
    }
}
