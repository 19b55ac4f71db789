//! Presence: one account changes it, and all others receive the changes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::Target;
use crate::client::Client;
use crate::machine::{own_cpu_time, usage};
use crate::report::Report;
use crate::sessions::log_all_in;

/// Time limit for a change of presence to reach a contact.
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(60);

/// Maximum number of unanswered subscription requests to the first account. Servers store only a
/// limited number of them.
const REQUESTS_MAX: usize = 50;

/// Makes all accounts contacts of the first one, which then changes its presence `changes` times.
/// Reports how many presence stanzas per second the contacts receive.
pub async fn presence(target: &Target, changes: usize, pause: Duration) -> anyhow::Result<()> {
    let mut clients = log_all_in(target, target.users).await?;
    let mut publisher = clients.remove(0);
    let count = clients.len();
    publisher.send("<presence/>").await?;
    publisher.read_until("presence").await?;
    let bare_jid = publisher.jid.split('/').next().unwrap_or_default().to_owned();
    let mut contacts = JoinSet::new();
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    for mut client in clients {
        let (bare_jid, permits) = (bare_jid.clone(), Arc::clone(&permits));
        contacts.spawn(async move {
            let _permit = permits.acquire().await?;
            client
                .send(&format!("<presence/><presence type='subscribe' to='{bare_jid}'/>"))
                .await?;
            wait_for_presence(&mut client, &bare_jid, "").await?;
            Ok(client)
        });
    }
    let clients: Vec<Client> = approve_subscriptions(&mut publisher, contacts).await?;
    let (before, own_before, begin) = (usage(&target.pid), own_cpu_time(), Instant::now());
    let mut watching = JoinSet::new();
    for mut client in clients {
        let bare_jid = bare_jid.clone();
        watching.spawn(async move {
            for change in 0..changes {
                wait_for_presence(&mut client, &bare_jid, &format!("<status>{change}<")).await?;
            }
            anyhow::Ok(client)
        });
    }
    for change in 0..changes {
        publisher.send(&format!("<presence><status>{change}</status></presence>")).await?;
        publisher.read_until("presence").await?;
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
    // they stay connected, because their logouts would count as the cost of presence
    let mut contacts = Vec::new();
    let all = async {
        while let Some(joined) = watching.join_next().await {
            contacts.push(joined??);
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(DELIVERY_TIME_MAX, all).await.context("not all changes were seen")??;
    let seconds = begin.elapsed().as_secs_f64();
    let seen = (changes * count) as f64;
    let mut report = Report::default();
    report.count("contacts", count as u64);
    report.figure("seen_a_second", seen / seconds);
    if !target.pid.is_empty() {
        let used = usage(&target.pid).since(before);
        report.figure("seen_a_cpu_second", seen / used.cpu.max(0.01));
        report.figure("kernel_percent", used.kernel_percent());
    }
    report.figure("own_cpu_share", (own_cpu_time() - own_before) / seconds);
    report.print(target.json);
    Ok(())
}

/// Approves the subscription requests of all contacts. Returns the clients of the contacts when
/// each has received the presence of `publisher`.
async fn approve_subscriptions(
    publisher: &mut Client,
    mut contacts: JoinSet<anyhow::Result<Client>>,
) -> anyhow::Result<Vec<Client>> {
    let mut subscribers = Vec::new();
    loop {
        tokio::select! {
            stanza = publisher.read_until("presence") => {
                let stanza = stanza?;
                let text = stanza.as_bytes();
                let element = crate::scan::next(text).map(|(element, _)| element);
                let Some(element) = element.filter(|element| element.attribute("type") == Some("subscribe"))
                else { continue };
                let from = element.attribute("from").unwrap_or_default();
                publisher.send(&format!("<presence type='subscribed' to='{from}'/>")).await?;
            }
            subscriber = contacts.join_next() => match subscriber {
                Some(subscriber) => subscribers.push(subscriber??),
                None => return Ok(subscribers),
            },
        }
    }
}

/// Waits until the client receives a presence from the account `bare_jid` that contains `text`.
async fn wait_for_presence(client: &mut Client, bare_jid: &str, text: &str) -> anyhow::Result<()> {
    let search = async {
        loop {
            let presence = client.read_until("presence").await?;
            let is_from_account = presence.contains(&format!("from='{bare_jid}/"))
                || presence.contains(&format!("from=\"{bare_jid}/"));
            if is_from_account && presence.contains(text) {
                return anyhow::Ok(());
            }
        }
    };
    tokio::time::timeout(DELIVERY_TIME_MAX, search).await.context("a presence is not seen")?
}
