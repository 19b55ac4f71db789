//! The memory of sessions whose clients have registered for push, and have lost their connections.

use std::ops::Range;
use std::time::Duration;

use anyhow::ensure;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::sasl::hash::HashFunction;
use tokio::io::AsyncWriteExt;

use crate::Target;
use crate::client::Dialer;
use crate::machine::usage;
use crate::managed::{ManagedClient, attribute};
use crate::report::Report;
use crate::sessions::run_concurrently;

/// Pause before memory is measured: allocators return what is free after about ten seconds.
const SETTLE_TIME: Duration = Duration::from_secs(20);

/// One in this many sessions sleeps before the measurement, so that memory that all of them share is
/// not counted.
const WARM_UP_DIVISOR: usize = 20;

/// Number of addresses that a phone has sent directed presence to, as it does to enter rooms.
const DIRECTED: usize = 3;

/// The PEP nodes whose events a phone wants, in the order of XEP-0115 §5.1.
const PEP_NODES: [&str; 6] = [
    "eu.siacs.conversations.axolotl.devicelist",
    "http://jabber.org/protocol/nick",
    "urn:xmpp:avatar:metadata",
    "urn:xmpp:bookmarks:1",
    "urn:xmpp:mds:displayed:0",
    "urn:xmpp:omemo:2:devices",
];

/// Lets all clients fall asleep at the first server. Reports how much the memory of the first
/// process has grown for each, and that of the other processes together.
pub async fn sleep(target: &Target) -> anyhow::Result<()> {
    ensure!(!target.pid.is_empty(), "needs --pid");
    let mut dialer = Dialer::new(target)?;
    dialer.target.server.truncate(1);
    let visit_all = async |numbers: Range<usize>, sleeps: bool| {
        let visit = |at: usize| visit(dialer.clone(), numbers.start + at, sleeps);
        run_concurrently(numbers.len(), target.at_once, visit).await
    };
    let memory = async || {
        tokio::time::sleep(SETTLE_TIME).await;
        let (first, others) = target.pid.split_at(1);
        [usage(first).memory, usage(others).memory]
    };
    let first = target.users / WARM_UP_DIVISOR;
    // what accounts and their push registrations take does not depend on a session
    visit_all(first..target.users, false).await?;
    visit_all(0..first, true).await?;
    let before = memory().await;
    visit_all(first..target.users, true).await?;
    let after = memory().await;
    let each = |at: usize| (after[at] as f64 - before[at] as f64) / (target.users - first) as f64;
    let mut report = Report::default();
    report.count("sessions", target.users as u64);
    report.figure("bytes_each", each(0));
    report.figure("bytes_each_at_others", each(1));
    report.print(target.json);
    Ok(())
}

/// Does what a phone does after a login. Then loses the connection, or closes the stream.
async fn visit(dialer: Dialer, number: usize, sleeps: bool) -> anyhow::Result<()> {
    let mut phone = ManagedClient::enable(dialer.login(number).await?, true).await?;
    let features = PEP_NODES.map(|node| format!("{node}+notify"));
    let hashed = format!("client/phone//<{}<", features.join("<"));
    let hash = STANDARD.encode(HashFunction::Sha1.digest(hashed.as_bytes()));
    let caps = format!(
        "<c xmlns='http://jabber.org/protocol/caps' hash='sha-1' node='urn:example:phone' ver='{hash}'/>"
    );
    let (user, domain) = (dialer.user(number), &dialer.target.domain);
    let mut text = format!(
        "<iq type='set' id='carbons'><enable xmlns='urn:xmpp:carbons:2'/></iq>\
         <iq type='get' id='roster'><query xmlns='jabber:iq:roster'/></iq><presence>{caps}</presence>"
    );
    (0..DIRECTED).for_each(|at| text += &format!("<presence to='hall{at}@{domain}/{user}'/>"));
    let push = format!("<enable xmlns='urn:xmpp:push:0' jid='push.{domain}' node='{user}'/>");
    phone.client.send(&format!("{text}<iq type='set' id='push'>{push}</iq>")).await?;
    let is_request = |text: &str| attribute(text, "type") == Some("get");
    loop {
        let iq = phone.wait_for(|iq| is_request(iq) || attribute(iq, "id") == Some("push")).await?;
        if !is_request(&iq) {
            ensure!(attribute(&iq, "type") == Some("result"), "{iq}");
            break;
        }
        let [id, from] = ["id", "from"].map(|name| attribute(&iq, name).unwrap_or_default());
        let features: String =
            features.iter().map(|var| format!("<feature var='{var}'/>")).collect();
        let query = format!(
            "<query xmlns='http://jabber.org/protocol/disco#info' node='urn:example:phone#{hash}'>\
             <identity category='client' type='phone'/>{features}</query>"
        );
        phone.client.send(&format!("<iq type='result' id='{id}' to='{from}'>{query}</iq>")).await?;
    }
    phone.acknowledge().await?;
    match sleeps {
        true => phone.client.socket.shutdown().await?,
        false => phone.client.send("</stream:stream>").await?,
    }
    while phone.client.read().await.is_ok() {}
    Ok(())
}
