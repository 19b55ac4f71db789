//! Measures a long load in consecutive periods, which share one wave of logins.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::machine::{mebibytes_together, usage};
use crate::report::Report;

/// Waits for `duration`, and reports the CPU time and the memory of the processes `pids` in each of
/// `periods` equal parts. The memory is the mean of `samples` readings, the last at the end of the period.
pub async fn measure_periods(
    pids: &[u32],
    duration: Duration,
    periods: u32,
    samples: u32,
    report: &mut Report,
) {
    if pids.is_empty() {
        return sleep(duration).await;
    }
    let period = duration / periods;
    let mut due = Instant::now();
    let first = usage(pids);
    let mut last = first;
    let mut mebibytes_max = 0.0_f64;
    for _ in 0..periods {
        let mut sum = 0.0;
        for _ in 0..samples {
            due += period / samples;
            sleep_until(due).await;
            let mebibytes = mebibytes_together(pids);
            sum += mebibytes;
            mebibytes_max = mebibytes_max.max(mebibytes);
        }
        let before = std::mem::replace(&mut last, usage(pids));
        let used = last.since(before);
        report.push("percent_of_a_core", 100.0 * used.cpu / period.as_secs_f64());
        report.push("kernel_percent", used.kernel_percent());
        report.push("mebibytes", sum / f64::from(samples));
    }
    report.figure("cpu_seconds", last.since(first).cpu);
    report.figure("mebibytes_max", mebibytes_max);
}
