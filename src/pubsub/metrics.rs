//! The metrics of the publish-subscribe service.

use jabiru_util::metrics::Metric;

pub(super) const EVENTS_RECEIVED: Metric = Metric {
    name: "jabiru_pubsub_events_total",
    description: "Events of the publish-subscribe service that this node got for delivery. An \
                  event counts once, however many subscribers the node has.",
    reasons: &[],
};

pub(super) const NOTIFICATIONS: Metric = Metric {
    name: "jabiru_pubsub_notifications_total",
    description: "Copies that this node made of events of the publish-subscribe service.",
    reasons: &[],
};

pub(super) const ALL: &[Metric] = &[EVENTS_RECEIVED, NOTIFICATIONS];
