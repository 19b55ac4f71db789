//! Runs `jabiru` as a process of the simulation, with a log and metrics of its own.

use std::net::IpAddr;
use std::sync::Once;

use jabiru_host::process::global;
use jabiru_simulator::program::{Child, Program};
use jabiru_simulator::{outside, timeless};
use metrics::{
    Counter, Gauge, Histogram, Key, KeyName, NoopRecorder, Recorder, SharedString, Unit,
};
use metrics_exporter_prometheus::PrometheusRecorder;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Dispatch, Event, Metadata, Subscriber};
use tracing_subscriber::util::SubscriberInitExt;

/// A variable of the test with a log filter, such as `info` or `info,jabiru::c2s=debug`. All nodes
/// then log that in addition to the level `info`, and the test prints their lines as they come.
pub const SHOW_LOG: &str = "JABIRU_SHOW_LOG";

/// Starts `jabiru ARGUMENTS` on the host with this name and address.
pub fn start(
    name: &str,
    address: IpAddr,
    arguments: &[&str],
    environment: &[(String, String)],
    input: &str,
) -> Child {
    start_as(Program {
        name: name.to_owned(),
        address,
        arguments: ["jabiru"].iter().chain(arguments).map(ToString::to_string).collect(),
        environment: environment.to_vec(),
        input: input.as_bytes().to_vec().into(),
        ..Program::default()
    })
}

/// Starts `jabiru` as described.
pub fn start_as(mut program: Program) -> Child {
    static PREPARED: Once = Once::new();
    PREPARED.call_once(|| {
        OfCurrentProcess.init();
        metrics::set_global_recorder(OfCurrentProcess).expect("the first recorder");
        // The recorder's clock calibrates itself once, in a loop whose length depends on the CPU.
        // No metric uses its readings.
        outside(quanta::Instant::now);
    });
    if let Ok(filter) = std::env::var(SHOW_LOG) {
        program.environment.push(("JABIRU_LOG__LEVEL".into(), at_least_info(&filter)));
        program.is_shown = true;
    }
    program.start(jabiru::cli::run)
}

/// Makes a filter keep all lines of the default level. A run would differ without them: tests wait
/// for such lines, and the computation of a line's fields may read the clock.
fn at_least_info(filter: &str) -> String {
    let mut directives = vec!["info".to_owned()];
    for directive in filter.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        let (target, level) = directive.split_at(directive.rfind('=').map_or(0, |at| at + 1));
        let is_quiet = level.parse::<LevelFilter>().is_ok_and(|level| level < LevelFilter::INFO);
        directives.push(if is_quiet { format!("{target}info") } else { directive.to_owned() });
    }
    directives.join(",")
}

/// The global subscriber and recorder: it hands each call to that of the calling process.
struct OfCurrentProcess;

/// Logging takes no virtual time, so a seed gives the same run at each level of the log. The fields
/// of a line are computed before this call: those of `debug!` and `trace!` must not read the clock.
fn with_log<T>(work: impl FnOnce(&Dispatch) -> T) -> Option<T> {
    timeless(|| global::<Dispatch>().map(work))
}

impl Subscriber for OfCurrentProcess {
    /// `tracing` also asks the subscribers of all processes. If one of them wants the call site, it
    /// calls `enabled` each time.
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::never()
    }

    /// Their hints raise this one.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        with_log(|log| log.enabled(metadata)).unwrap_or(false)
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        with_log(|log| log.new_span(span)).expect("a log has enabled the span")
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        with_log(|log| log.record(span, values));
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        with_log(|log| log.record_follows_from(span, follows));
    }

    fn event(&self, event: &Event<'_>) {
        with_log(|log| log.event(event));
    }

    fn enter(&self, span: &Id) {
        with_log(|log| log.enter(span));
    }

    fn exit(&self, span: &Id) {
        with_log(|log| log.exit(span));
    }

    fn clone_span(&self, span: &Id) -> Id {
        with_log(|log| log.clone_span(span)).expect("a span stays in its process")
    }

    fn try_close(&self, span: Id) -> bool {
        with_log(|log| log.try_close(span)).unwrap_or(false)
    }
}

fn recorder() -> &'static dyn Recorder {
    match global::<PrometheusRecorder>() {
        Some(recorder) => recorder,
        None => &NoopRecorder,
    }
}

impl Recorder for OfCurrentProcess {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, text: SharedString) {
        recorder().describe_counter(key, unit, text);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, text: SharedString) {
        recorder().describe_gauge(key, unit, text);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, text: SharedString) {
        recorder().describe_histogram(key, unit, text);
    }

    fn register_counter(&self, key: &Key, metadata: &metrics::Metadata<'_>) -> Counter {
        recorder().register_counter(key, metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &metrics::Metadata<'_>) -> Gauge {
        recorder().register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &metrics::Metadata<'_>) -> Histogram {
        recorder().register_histogram(key, metadata)
    }
}
