//! Checks archives after a fault: each accepted message is in them once, both in the archive of its
//! sender and in that of its recipient.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio_rustls::TlsConnector;

use super::history::{History, MessageId};
use super::invariants::is_accepted;
use crate::support::wire::{Wire, trust};
use crate::support::{DOMAIN, Nodes, STEP_TIME_MAX};

/// The messages that each user's archive must contain.
type Archives = BTreeMap<usize, BTreeSet<MessageId>>;

fn expected(history: &History) -> Archives {
    let bounced: BTreeSet<MessageId> = history.bounced.iter().map(|(id, _)| *id).collect();
    let mut archives = Archives::new();
    for sent in history.sent.iter().filter(|sent| is_accepted(history, sent)) {
        if !bounced.contains(&sent.id) {
            let from = history.sessions[sent.id.session].user;
            archives.entry(from).or_default().insert(sent.id);
            archives.entry(sent.to).or_default().insert(sent.id);
        }
    }
    archives
}

/// The messages in the archive of a user, in order.
async fn read_archive(
    trust: &TlsConnector,
    address: SocketAddr,
    user: usize,
) -> io::Result<Vec<MessageId>> {
    let mut wire = Wire::open(trust, address, &format!("u{user}"), "reader").await?;
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let rsm = "http://jabber.org/protocol/rsm";
        let set = format!("<set xmlns='{rsm}'><max>250</max>{after}</set>");
        let query = format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>");
        wire.send(&format!("<iq type='set' id='a'>{query}</iq>")).await?;
        let fin = loop {
            let element = wire.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            if element.starts_with("<iq") {
                break element;
            }
            let body = element.split("<body>").nth(1).and_then(|rest| rest.split('<').next());
            all.extend(body.and_then(MessageId::parse));
        };
        if fin.contains("complete='true'") {
            return Ok(all);
        }
        let last = fin.split("<last>").nth(1).and_then(|rest| rest.split('<').next());
        let last = last.ok_or_else(|| io::Error::other(fin.clone()))?;
        after = format!("<after>{last}</after>");
    }
}

/// Whether the service has archives. `scripts/without-features` removes them.
async fn has_archives(trust: &TlsConnector, address: SocketAddr, user: usize) -> io::Result<bool> {
    let mut wire = Wire::open(trust, address, &format!("u{user}"), "reader").await?;
    let disco = "http://jabber.org/protocol/disco#info";
    let to = format!("u{user}@{DOMAIN}");
    wire.send(&format!("<iq type='get' id='d' to='{to}'><query xmlns='{disco}'/></iq>")).await?;
    let info = wire.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(info.contains("urn:xmpp:mam:2"))
}

/// The messages that archives lack or have twice. After a fault, nodes may still exchange messages,
/// so this waits for up to [`STEP_TIME_MAX`].
pub async fn archive_violations(history: &History, nodes: &Nodes) -> Vec<String> {
    let (archives, trust, begin) = (expected(history), trust(), Instant::now());
    let first = &nodes.list[0];
    let address = SocketAddr::new(first.placement.host, first.ports.direct);
    if !has_archives(&trust, address, 0).await.expect("the node serves") {
        return Vec::new();
    }
    loop {
        let mut violations = Vec::new();
        for (user, expected) in &archives {
            let node = &nodes.list[user % nodes.list.len()];
            let address = SocketAddr::new(node.placement.host, node.ports.direct);
            let stored = match read_archive(&trust, address, *user).await {
                Ok(stored) => stored,
                Err(error) => {
                    violations.push(format!("the archive of u{user} at {}: {error}", node.name));
                    continue;
                }
            };
            let mut known = BTreeSet::new();
            let duplicates = stored.iter().filter(|id| !known.insert(**id)).count();
            let missing: Vec<&MessageId> = expected.difference(&known).collect();
            if let Some(first) = missing.first() {
                let (count, all) = (missing.len(), expected.len());
                violations.push(format!(
                    "{count} of {all} messages of u{user} are not archived: {first}"
                ));
            }
            if duplicates > 0 {
                violations
                    .push(format!("{duplicates} messages are twice in the archive of u{user}"));
            }
        }
        if violations.is_empty() || begin.elapsed() > STEP_TIME_MAX {
            let count: usize = archives.values().map(BTreeSet::len).sum();
            eprintln!("    {count} archived messages, all there after {:?}", begin.elapsed());
            return violations;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
