//! When a lost node comes back, each node that had given it up sends it a report. The report has no stanzas:
//! `catch_up` brings those that the sessions have missed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jabiru_cluster::services::appended;
use jabiru_session_manager::session::SessionNumber;
use serde::{Deserialize, Serialize};

/// Tells a returning node what has become of its sessions while it was absent. The `unused_` fields are
/// always empty, and stay only because nodes of version 0.3.0 expect them in the encoding.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct MissedReport {
    pub(crate) unused_accounts: Vec<(u64, (u8, Vec<u64>))>,
    pub(crate) unused_sessions: Vec<SessionNumber>,
    /// The returning node's sessions that were adopted. Their rooms have switched to the adopted sessions.
    pub(crate) adopted: BTreeSet<SessionNumber>,
    pub(crate) unused_flag: bool,
    /// For how long the node was absent.
    pub(crate) time: Duration,
    /// Sessions of the returning node that have lost their clients: each client has moved to a later session,
    /// and has logged out there. The values are bind stamps. The field is not encoded if there are none.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub(crate) logged_out: Option<BTreeMap<SessionNumber, u64>>,
}
