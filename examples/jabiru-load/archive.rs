//! Message archives (XEP-0313): a client reads the last page of its archive again and again.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use hdrhistogram::Histogram;
use tokio::time::timeout;

use crate::client::{Client, Dialer, RESPONSE_TIME_MAX};
use crate::machine::{own_cpu_time, usage};
use crate::report::Report;
use crate::{Target, scan};

/// Number of messages in transit while an archive is filled.
const WINDOW: usize = 50;

/// The id of each query.
const QUERY_ID: &str = "page";

/// Options of the measurement.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct Page {
    /// Number of messages that the first account gets from the second one before the measurement.
    /// With 0, its archive must have messages already.
    #[arg(long, default_value_t = 1_000)]
    messages: usize,
    /// Length of the text of these messages.
    #[arg(long, default_value_t = 300)]
    body: usize,
    /// Maximum number of messages on a page.
    #[arg(long, default_value_t = 50)]
    max: usize,
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

/// Fills the archive of the first account, and reads its last page.
pub async fn read_pages(target: &Target, page: &Page) -> anyhow::Result<()> {
    let dialer = Dialer::new(target)?;
    let (mut reader, mut writer) = (dialer.login(0).await?, dialer.login(1).await?);
    reader.send("<presence/>").await?;
    reader.read_until("presence").await?;
    fill(&mut reader, &mut writer, page).await?;
    let mut latency: Histogram<u64> = Histogram::new_with_max(60_000_000, 3)?;
    let mut messages = 0;
    let (before, own_before, begin) = (usage(&target.pid), own_cpu_time(), Instant::now());
    while begin.elapsed() < Duration::from_secs(page.seconds) {
        let sent_at = Instant::now();
        let read = timeout(RESPONSE_TIME_MAX, read_page(&mut reader, page.max)).await;
        messages = read.context("a page takes too long")??;
        latency.saturating_record(u64::try_from(sent_at.elapsed().as_micros()).unwrap_or(u64::MAX));
    }
    let (seconds, pages) = (begin.elapsed().as_secs_f64(), latency.len());
    let mut report = Report::default();
    report.count("pages", pages);
    report.count("messages_a_page", messages);
    report.figure("pages_a_second", pages as f64 / seconds);
    if !target.pid.is_empty() {
        let server_cpu = usage(&target.pid).cpu - before.cpu;
        report.figure("pages_a_cpu_second", pages as f64 / server_cpu.max(0.01));
    }
    report.figure("own_cpu_share", (own_cpu_time() - own_before) / seconds);
    report.figure("p50_milliseconds", latency.value_at_quantile(0.5) as f64 / 1_000.0);
    report.figure("p99_milliseconds", latency.value_at_quantile(0.99) as f64 / 1_000.0);
    report.print(target.json);
    Ok(())
}

/// Sends messages, and waits until they have arrived.
async fn fill(reader: &mut Client, writer: &mut Client, page: &Page) -> anyhow::Result<()> {
    let (to, body) = (reader.jid.clone(), "x".repeat(page.body));
    for first in (0..page.messages).step_by(WINDOW) {
        let numbers = first..page.messages.min(first + WINDOW);
        let message = |number| {
            format!("<message type='chat' id='{number}' to='{to}'><body>{body}</body></message>")
        };
        writer.send(&numbers.clone().map(message).collect::<String>()).await?;
        let arrive = async {
            for _ in numbers {
                reader.read_until("message").await?;
            }
            anyhow::Ok(())
        };
        timeout(RESPONSE_TIME_MAX, arrive).await.context("messages do not arrive")??;
    }
    Ok(())
}

/// Reads the last page. Returns the number of messages on it.
async fn read_page(client: &mut Client, max: usize) -> anyhow::Result<u64> {
    client
        .send(&format!(
            "<iq type='set' id='{QUERY_ID}'><query xmlns='urn:xmpp:mam:2'>\
             <set xmlns='http://jabber.org/protocol/rsm'><max>{max}</max><before/></set>\
             </query></iq>"
        ))
        .await?;
    let mut messages = 0;
    loop {
        while let Some((element, end)) = scan::next(&client.buffer) {
            let is_answer = element.is("iq") && element.attribute("id") == Some(QUERY_ID);
            ensure!(
                !(is_answer && element.is_error()),
                "the archive cannot be read: {}",
                String::from_utf8_lossy(element.text)
            );
            messages += u64::from(element.is("message"));
            let _ = client.buffer.split_to(end);
            if is_answer {
                ensure!(messages > 0, "the archive is empty");
                return Ok(messages);
            }
        }
        client.read().await?;
    }
}
