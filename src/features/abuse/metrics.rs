//! Metrics of the rules against abuse.

use jabiru_util::metrics::Metric;

pub(super) const ABUSE_REFUSED: Metric = Metric {
    name: "jabiru_abuse_refused_total",
    description: "Stanzas that were refused to protect accounts from spam, by reason.",
    reasons: &[
        "blocked",
        "listed",
        "unanswered",
        "links",
        "files",
        "accounts",
        "strangers",
        "unreadable",
    ],
};

pub(super) const ABUSE_REPORTS: Metric = Metric {
    name: "jabiru_abuse_reports_total",
    description: "Abuse reports that users have sent, by reason. `too many`: the report was not stored.",
    reasons: &["spam", "abuse", "other", "too many"],
};

pub(super) const ALL: &[Metric] = &[ABUSE_REFUSED, ABUSE_REPORTS];
