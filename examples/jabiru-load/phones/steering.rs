//! Lets another program steer the load, so that it can run several load generators at once, and stop and
//! start servers under them.
//!
//! When all devices are online, the load generator prints `ready`. It then answers each line of input with a
//! line of JSON, and ends with its input.
//!
//! | command | effect |
//! |---|---|
//! | `traffic PERCENT` | The devices take this share of their actions. It is 0 at first. |
//! | `servers COUNT` | New connections go to the first so many servers. Counts the clients of the others. |
//! | `wait` | Waits until those clients are online at the first servers. Counts any that are not. |
//! | `report` | Gives the actions and the delays since the previous report. |
//! | `finish` | Ends the traffic, waits for all devices and messages, and gives the faults of the whole load. |

use std::time::Duration;

use anyhow::{bail, ensure};

use crate::day::read_line;
use crate::managed::wait_for_missing;
use crate::phones::{Counts, Crowd};
use crate::report::Report;

/// Time limit of the command `wait`.
const MOVE_TIME_MAX: Duration = Duration::from_secs(900);

/// Runs the commands of the standard input.
pub(super) async fn run_commands(crowd: &Crowd) -> anyhow::Result<()> {
    println!("ready");
    let mut reported = Counts::default();
    while let Some(line) = read_line().await? {
        let mut report = Report::default();
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["traffic", percent] => {
                let percent: u32 = percent.parse()?;
                ensure!(percent <= 100, "for more than 100 percent of the traffic, use --speed");
                crowd.traffic_percent.set(percent);
            }
            ["servers", count] => {
                crowd.use_servers(count.parse()?)?;
                report.count("clients", clients_of_other_servers(crowd));
            }
            ["wait"] => {
                let have_all_moved = |crowd: &Crowd| clients_of_other_servers(crowd) == 0;
                crowd.wait_for(MOVE_TIME_MAX, have_all_moved).await;
                report.count("clients", clients_of_other_servers(crowd));
            }
            ["report"] => reported = report_period(crowd, &reported, &mut report),
            ["finish"] => finish(crowd, &mut report).await?,
            _ => bail!("unknown command: {line:?}"),
        }
        report.print(true);
    }
    Ok(())
}

/// The number of devices that were last online at a server that takes no new connections.
fn clients_of_other_servers(crowd: &Crowd) -> u64 {
    let servers = crowd.servers.get();
    crowd.places.borrow().iter().flatten().filter(|server| **server >= servers).count() as u64
}

/// Reports what has happened since the counts were `first`, and returns the present ones.
fn report_period(crowd: &Crowd, first: &Counts, report: &mut Report) -> Counts {
    let last = *crowd.counts.borrow();
    last.report_since(first, report);
    report.count("forced_logins", last.forced_logins - first.forced_logins);
    report.count("failed_connections", last.failed_connections - first.failed_connections);
    crowd.report_delays(report);
    crowd.delays.borrow_mut().reset();
    last
}

async fn finish(crowd: &Crowd, report: &mut Report) -> anyhow::Result<()> {
    crowd.traffic_percent.set(0);
    let are_all_back = |crowd: &Crowd| crowd.places.borrow().iter().all(Option::is_some);
    crowd.wait_until_all_are_back(are_all_back).await?;
    wait_for_missing(|| crowd.ledger.borrow().missing).await;
    crowd.report_faults(report);
    let counts = *crowd.counts.borrow();
    counts.report_since(&Counts::default(), report);
    report.count("forced_logins", counts.forced_logins);
    report.count("failed_connections", counts.failed_connections);
    Ok(())
}
