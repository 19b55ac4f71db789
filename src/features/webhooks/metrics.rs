//! Metrics of webhooks.

use jabiru_util::metrics::Metric;

pub(super) const REQUESTS: Metric = Metric {
    name: "jabiru_webhook_requests_total",
    description: "Requests to receivers of webhooks, by result.",
    reasons: &["delivered", "failed"],
};

pub(super) const DROPPED: Metric = Metric {
    name: "jabiru_webhook_events_dropped_total",
    description: "Events that their receiver will never get, by reason.",
    // "upgrade pending" is always 0, and stays for the queries that name it
    reasons: &["outbox full", "expired", "not stored", "upgrade pending", "other domain"],
};

pub(super) const OUTBOX_EVENTS: Metric = Metric {
    name: "jabiru_webhook_outbox_events",
    description: "Events that wait in the parts of outboxes which this node delivers.",
    reasons: &[],
};

pub(super) const OUTBOX_FILL: Metric = Metric {
    name: "jabiru_webhook_outbox_fill_percent",
    description: "How full the fullest part of an outbox is that this node delivers.",
    reasons: &[],
};

pub(super) const OUTBOX_AGE: Metric = Metric {
    name: "jabiru_webhook_outbox_age_seconds",
    description: "Age of the oldest event that this node has to deliver.",
    reasons: &[],
};

pub(super) const ALL: &[Metric] = &[REQUESTS, DROPPED, OUTBOX_EVENTS, OUTBOX_FILL, OUTBOX_AGE];

/// Counts events that are given up.
pub(super) fn count_dropped(reason: &'static str, events: usize) {
    ::metrics::counter!(DROPPED.name, "reason" => reason).increment(events as u64);
}
