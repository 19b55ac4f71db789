//! Metrics of push notifications.

use jabiru_util::metrics::Metric;

pub(super) const PUSH_NOTIFICATIONS: Metric = Metric {
    name: "jabiru_router_pushed_total",
    description: "Push notifications, by result. `taken`: accepted by the push service.",
    reasons: &["sent", "taken", "failed", "refused", "too many"],
};

pub(super) const ALL: &[Metric] = &[PUSH_NOTIFICATIONS];
