//! Metrics of chat rooms.

use crate::util::metrics::Metric;

pub(super) const MUC_ROOMS: Metric = Metric {
    name: "jabiru_muc_rooms",
    description: "Chat rooms that this node manages. Each room is managed by one node of the cluster.",
    reasons: &[],
};

pub(in crate::features) const ALL: &[Metric] = &[MUC_ROOMS];
