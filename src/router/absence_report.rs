//! What a node that is back learns from one that took it for lost, and what that means for a session.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use jabiru_cluster::services::appended;
use jabiru_session_manager::session::{BoundSession, SessionNumber};
use serde::{Deserialize, Serialize};

/// Only `older_nodes` fills more than `adopted`, `time` and `logged_out`: `catch_up` brings the rest.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct MissedReport {
    /// By the hash of the account's name.
    pub(crate) by_account: HashMap<u64, Missed>,
    /// Sessions that have missed a stanza that was addressed to them.
    pub(crate) sessions: BTreeSet<SessionNumber>,
    /// Sessions that were adopted. Rooms have written to the adopted ones.
    pub(crate) adopted: BTreeSet<SessionNumber>,
    /// Whether they may have missed more.
    pub(crate) is_incomplete: bool,
    /// For how long the node was absent.
    pub(crate) time: Duration,
    /// Sessions whose clients have logged out of a later one, with their bind stamps. Nodes of 0.2.0 do not
    /// send it.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub(crate) logged_out: Option<BTreeMap<SessionNumber, u64>>,
}

/// What was sent to one account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Missed {
    pub(crate) kinds: u8,
    /// The hashes of the full JIDs whose sessions on this side have got all of it.
    pub(crate) served: Vec<u64>,
}

/// What becomes of a session that cannot simply go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consequence {
    /// The other side has a session with its address, whose queue has all that it has missed.
    NeedsMerge,
    /// Its client has to log in again, and catch up.
    Ends,
}

impl Consequence {
    /// For a session whose stream may have gone on at the other side.
    pub(crate) fn of_fork(session: &BoundSession) -> Self {
        if session.mirror().is_some() { Self::NeedsMerge } else { Self::Ends }
    }
}
