//! The CPU time of messages to phones that have lost their connections, and resume afterwards.

use std::time::Duration;

use anyhow::{bail, ensure};
use tokio::io::AsyncWriteExt;
use tokio::task::LocalSet;
use tokio::time::sleep;

use crate::Target;
use crate::chat::{Chat, ChatClient, Shared, body, send_at_rate};
use crate::client::Dialer;
use crate::machine::usage;
use crate::managed::{ManagedClient, attribute};
use crate::report::Report;
use crate::sessions::log_all_in;

/// A server has done all its work when it takes less than a tenth of a core for this long.
const SETTLE_STEP: Duration = Duration::from_secs(1);
const SETTLE_STEPS_MAX: usize = 30;

/// Fails unless each phone gets all of its messages in order.
pub async fn run(target: &Target, chat: &Chat, rate: u32) -> anyhow::Result<()> {
    ensure!(!target.pid.is_empty() && target.users >= 2, "needs --pid, and two users");
    let dialer = Dialer::new(target)?;
    let shared = Shared::new()?;
    let mut senders = Vec::new();
    let mut phones = Vec::new();
    let mut clients = log_all_in(target, target.users).await?.into_iter();
    while let (Some(mut sender), Some(phone)) = (clients.next(), clients.next()) {
        if chat.managed {
            sender.enable_stream_management(!chat.without_resumption).await?;
        }
        senders.push(ChatClient::new(sender, phone.jid.clone(), &body(chat), &shared));
        let mut phone = ManagedClient::enable(phone, true).await?;
        phone.go_online().await?;
        phone.acknowledge().await?;
        phone.client.socket.shutdown().await?;
        phones.push(phone);
    }
    let settled_cpu = async || {
        for _ in 0..SETTLE_STEPS_MAX {
            let before = usage(&target.pid).cpu;
            sleep(SETTLE_STEP).await;
            if usage(&target.pid).cpu - before < SETTLE_STEP.as_secs_f64() / 10.0 {
                break;
            }
        }
        usage(&target.pid).cpu
    };

    let asleep = settled_cpu().await;
    let interval = Duration::from_secs(1) / rate.max(1);
    let local = LocalSet::new();
    let sending = local.run_until(send_at_rate(senders, shared.started.elapsed(), interval));
    let measuring = async {
        sleep(Duration::from_secs(chat.seconds)).await;
        shared.is_over.set(true);
        settled_cpu().await
    };
    let stored = tokio::select! {
        cpu = measuring => cpu,
        ended = sending => bail!("a sender has ended: {ended:?}"),
    };
    ensure!(shared.bounced.get() == 0, "{} messages were refused", shared.bounced.get());

    let sent = shared.sent.get();
    let pairs = phones.len();
    for (pair, phone) in phones.iter_mut().enumerate() {
        let client = dialer.authenticate(2 * pair + 1, 0).await?;
        ensure!(phone.resume(client).await?.is_some(), "a phone has lost its session");
        for number in 1..=(pair as u64..sent).step_by(pairs).count() {
            let message = phone.wait_for(|text| text.starts_with("<message")).await?;
            let id = attribute(&message, "id").unwrap_or_default();
            ensure!(id.starts_with(&format!("{number}.")), "{id} is not message {number}");
        }
        phone.acknowledge().await?;
    }
    let delivered = settled_cpu().await;

    let mut report = Report::default();
    report.count("messages", sent);
    report.figure("messages_a_cpu_second", sent as f64 / (stored - asleep));
    report.figure("delivered_a_cpu_second", sent as f64 / (delivered - asleep));
    report.print(target.json);
    Ok(())
}
