//! What a node is doing: rates of stanzas and logins, lengths of queues, and resources of the
//! machine. Also records the number of sessions on each node of the cluster.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_router::UnfinishedWork;
use jabiru_util::compact::CompactCollect;
use jabiru_util::metrics;
use jabiru_util::unix_time::now_millis;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval};

use crate::Admin;
use crate::status::alarms::MachineAlarmLog;
use crate::status::node_report::{Activity, WITH_HISTORY, request_reports};
use crate::status::session_history::SessionHistory;

/// Interval between two samples of this node's counters of stanzas and logins.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between two counts of the sessions on each node, as a multiple of `SAMPLE_INTERVAL`.
const SESSION_COUNT_EVERY: u32 = 2;

/// Maximum number of samples in memory. They span one minute: 13 samples have 12 intervals.
const SAMPLES_MAX: usize = 13;

/// History of activity. It holds this node's counters of stanzas and logins for the last minute,
/// and each node's number of sessions for the last day.
#[derive(Debug, Default)]
pub struct ActivityHistory {
    samples: Mutex<VecDeque<Sample>>,
    session_history: Mutex<SessionHistory>,
}

/// Values of this node's counters at one time. The counters start at 0 with the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sample {
    at: Instant,
    stanzas_in: u64,
    stanzas_out: u64,
    logins: u64,
    logins_failed: u64,
}

impl Sample {
    /// Reads the counters from `text`, this node's metrics in the text format of Prometheus. The
    /// metrics library has no other way to read their values.
    fn read(text: &str, at: Instant) -> Self {
        let total = |name: &str| {
            let value = |line: &str| {
                let rest = line.strip_prefix(name).filter(|rest| rest.starts_with([' ', '{']))?;
                rest.rsplit_once(' ')?.1.parse::<u64>().ok()
            };
            text.lines().filter_map(value).sum()
        };
        Self {
            at,
            stanzas_in: total(metrics::STANZAS_IN),
            stanzas_out: total(metrics::STANZAS_OUT),
            logins: total(metrics::LOGINS),
            logins_failed: total(metrics::LOGINS_FAILED),
        }
    }
}

impl ActivityHistory {
    /// The number of sessions on each node over the last day.
    pub(crate) fn session_history(&self) -> SessionHistory {
        self.session_history.lock().clone()
    }

    fn add_sample(&self, sample: Sample) {
        let mut samples = self.samples.lock();
        samples.truncate(SAMPLES_MAX - 1);
        samples.push_front(sample);
    }

    /// Calculates the stanzas per second between the last two samples, and the logins of the last
    /// minute. The caller sets the other fields of the result.
    fn rates(&self) -> Activity {
        let samples = self.samples.lock();
        let (Some(last), Some(before), Some(first)) =
            (samples.front(), samples.get(1), samples.back())
        else {
            return Activity::default();
        };
        let millis = last.at.duration_since(before.at).as_millis().max(1);
        let rounded_rate = |count: u64, unit_millis: u128| {
            let rate = (u128::from(count) * unit_millis + millis / 2) / millis;
            u64::try_from(rate).unwrap_or(u64::MAX)
        };
        let count_in = last.stanzas_in.saturating_sub(before.stanzas_in);
        let count_out = last.stanzas_out.saturating_sub(before.stanzas_out);
        Activity {
            stanzas_in: rounded_rate(count_in, 1_000),
            stanzas_out: rounded_rate(count_out, 1_000),
            stanzas_in_per_minute: Some(rounded_rate(count_in, 60_000)),
            stanzas_out_per_minute: Some(rounded_rate(count_out, 60_000)),
            logins: last.logins.saturating_sub(first.logins),
            logins_failed: last.logins_failed.saturating_sub(first.logins_failed),
            ..Activity::default()
        }
    }
}

impl Admin {
    /// What this node is doing at present.
    pub(super) fn current_activity(&self) -> Activity {
        let waiting = queue_lengths(self).into_iter();
        Activity {
            waiting: waiting.map(|(queue, count)| (queue.to_owned(), count as u64)).collect_map(),
            machine: self.machine.last(),
            ..self.activity.rates()
        }
    }
}

/// Returns the name of each work queue on this node, with the number of unfinished items in that
/// queue.
pub(crate) fn queue_lengths(admin: &Admin) -> [(&'static str, usize); 6] {
    let UnfinishedWork {
        accounts,
        offline_deliveries,
        unacknowledged_envelopes,
        links,
        chat_rooms,
    } = admin.router.unfinished_work();
    [
        ("accounts", accounts),
        ("offline messages", offline_deliveries),
        ("other nodes", unacknowledged_envelopes),
        ("other servers", links),
        ("chat rooms", chat_rooms),
        ("clients", admin.router.intake.waiting_count()),
    ]
}

/// Background task that measures this node's activity. Never returns.
/// - Every `SAMPLE_INTERVAL`, it samples this node's counters.
/// - At a longer interval, it records the number of sessions on each node.
/// - It logs a warning when this machine is about to run out of disk space, memory or file
///   descriptors.
pub async fn take_samples(admin: Arc<Admin>, metrics: PrometheusHandle) {
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_adopted_history = false;
    let mut alarm_log = MachineAlarmLog::default();
    for turn in (0..SESSION_COUNT_EVERY).cycle() {
        ticks.tick().await;
        admin.activity.add_sample(Sample::read(&metrics.render(), Instant::now()));
        admin.machine.measure().await;
        alarm_log.update(admin.cluster.me().name.as_str(), &admin.machine.last());
        if turn > 0 {
            continue;
        }
        let members = admin.cluster.members();
        let counts = admin.cluster.tables().sessions.counts_by_owner();
        let counts = members.iter().map(|member| {
            let count = counts.get(&member.node.id).copied().unwrap_or(0);
            (member.node.name.to_string(), count)
        });
        admin.activity.session_history.lock().add_sample(now_millis(), counts);
        if !has_adopted_history && members.count() > 1 {
            has_adopted_history = adopt_longest_history(&admin).await;
        }
    }
}

/// Restores this node's history of session counts, which is lost in a restart. Asks the other nodes
/// for their histories, and copies the missing older samples from the one that reaches back
/// furthest. Returns whether any node answered.
async fn adopt_longest_history(admin: &Admin) -> bool {
    let first = |history: &SessionHistory| history.day.first().map_or(u64::MAX, |first| first.at);
    let reports = request_reports(admin, WITH_HISTORY).await;
    let has_answer = !reports.is_empty();
    let reports = reports.into_iter();
    let histories = reports.filter_map(|report| Some((report.report.history?, report.clock_off)));
    if let Some((longest, clock_off)) = histories.min_by_key(|(history, _)| first(history)) {
        admin.activity.session_history.lock().prepend_older(&longest, clock_off);
    }
    has_answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_come_from_the_counters_of_the_last_samples() {
        let (activities, begin) = (ActivityHistory::default(), Instant::now());
        for turn in 0..20_u64 {
            let text = format!(
                "# TYPE {in_} counter\n{in_} {}\n{in_}_more 9\n{failed}{{reason=\"a b\"}} {turn}\n{failed}{{reason=\"c\"}} {turn}\n",
                turn * 50,
                in_ = metrics::STANZAS_IN,
                failed = metrics::LOGINS_FAILED,
            );
            activities.add_sample(Sample::read(&text, begin + SAMPLE_INTERVAL * turn as u32));
        }
        let expected = Activity {
            stanzas_in: 10,
            stanzas_in_per_minute: Some(600),
            stanzas_out_per_minute: Some(0),
            logins_failed: 24,
            ..Activity::default()
        };
        assert_eq!(activities.rates(), expected);
    }
}
