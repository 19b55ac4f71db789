//! Gives each account contacts: its neighbours in a ring of all accounts.

use anyhow::ensure;

use crate::Target;
use crate::client::Dialer;
use crate::managed::attribute;
use crate::report::Report;
use crate::sessions::run_concurrently;

/// How often an account approves its contacts before it gives up. An approval that overtakes the
/// request has no effect.
const ROUNDS_MAX: usize = 10;

/// Subscribes each account and `contacts` others to each other's presence.
pub async fn befriend(target: &Target, contacts: usize) -> anyhow::Result<()> {
    let accounts = target.users.div_ceil(target.resources.max(1));
    ensure!(contacts.is_multiple_of(2) && contacts < accounts, "--contacts is odd or too high");
    let dialer = Dialer::new(&Target { resources: 1, ..target.clone() })?;
    // returns the number of complete subscriptions
    let send_all = async |kind: &'static str| {
        let send = |number: usize| {
            let dialer = dialer.clone();
            async move {
                let mut client = dialer.login(number).await?;
                let steps = (1..=contacts / 2).flat_map(|step| [step, accounts - step]);
                let mut text = String::new();
                for user in steps.map(|step| dialer.user((number + step) % accounts)) {
                    text +=
                        &format!("<presence type='{kind}' to='{user}@{}'/>", dialer.target.domain);
                }
                text += "<iq type='get' id='roster'><query xmlns='jabber:iq:roster'/></iq>";
                client.send(&text).await?;
                let mut roster = String::new();
                // roster pushes may come first
                while attribute(&roster, "id") != Some("roster") {
                    roster = client.read_until("iq").await?;
                }
                client.send("</stream:stream>").await?;
                Ok(roster.replace('"', "'").matches("subscription='both'").count())
            }
        };
        let counts = run_concurrently(accounts, target.at_once, send).await?;
        anyhow::Ok(counts.into_iter().sum::<usize>())
    };
    let (mut complete, mut rounds) = (send_all("subscribe").await?, 0);
    while complete < accounts * contacts {
        rounds += 1;
        ensure!(rounds <= ROUNDS_MAX, "only {complete} subscriptions are complete");
        complete = send_all("subscribed").await?;
    }
    let mut report = Report::default();
    report.count("subscriptions", complete as u64);
    report.print(target.json);
    Ok(())
}
