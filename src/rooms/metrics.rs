//! Metrics of chat rooms.

use jabiru_util::metrics::Metric;

pub(super) const MUC_ROOMS: Metric = Metric {
    name: "jabiru_muc_rooms",
    description: "Chat rooms that this node manages. Each room is managed by one node of the cluster.",
    reasons: &[],
};

pub(super) const MUC_LIMITED: Metric = Metric {
    name: "jabiru_muc_limited_total",
    description: "Stanzas that chat rooms have not passed on because their senders were too fast.",
    reasons: &["flood", "slow mode"],
};

/// All metrics of chat rooms.
pub const ALL: &[Metric] = &[MUC_ROOMS, MUC_LIMITED];
