//! The same full JID logs in on both sides of a split, and the same roster is changed on both.
//! After the split there is one session, and a roster with all changes.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::timeout;

use super::scenario::{Scenario, operate};
use crate::support::wire::{Wire, trust};
use crate::support::{DOMAIN, SOON};

/// An account that no other client uses.
pub const TWIN: &str = "twin";

/// Two sessions with the same full JID, on two sides of a split.
pub struct Twins([Wire; 2]);

impl Twins {
    /// Logs in at both nodes.
    pub async fn log_in(scenario: &Scenario, nodes: [usize; 2]) -> Twins {
        let trust = trust();
        let mut wires = Vec::new();
        for at in nodes {
            let node = &scenario.nodes.list[at];
            let address = SocketAddr::new(node.place.host, node.ports.direct);
            let mut wire = Wire::open(&trust, address, TWIN, "x").await.expect("a login");
            wire.say("<presence/>").await.expect("it listens");
            wires.push(wire);
        }
        let second = wires.pop().expect("two");
        Twins([wires.pop().expect("two"), second])
    }

    /// Waits until one session has ended with `conflict`, and all nodes see only the other.
    pub async fn one_stays(self, scenario: &mut Scenario) {
        let address = format!("{TWIN}@{DOMAIN}/x");
        scenario
            .wait("all nodes see one twin", |scenario| {
                let count = |node: &crate::support::Node| {
                    node.sessions().iter().filter(|jid| **jid == address).count()
                };
                scenario.is_whole() && scenario.nodes.list.iter().all(|node| count(node) == 1)
            })
            .await;
        let mut told = 0;
        for mut wire in self.0 {
            wire.say("<iq type='get' id='end'><ping xmlns='urn:xmpp:ping'/></iq>")
                .await
                .unwrap_or_default();
            let last = timeout(SOON, last(&mut wire)).await.expect("a word in time");
            match last.as_str() {
                "end" => {}
                error if error.contains("<conflict") => told += 1,
                other => panic!("a twin heard {other:?}"),
            }
            // the server removes the session only when the stream has ended
            wire.say("</stream:stream>").await.unwrap_or_default();
            let closed = async { while let Ok(Some(_)) = wire.next().await {} };
            timeout(Duration::from_secs(5), closed).await.expect("it closes");
        }
        assert_eq!(told, 1, "one twin is told that it lost");
    }
}

/// The answer to the last request, or the reason why there is none.
async fn last(wire: &mut Wire) -> String {
    loop {
        match wire.next().await {
            Ok(Some(element)) if element.contains("id='end'") => return "end".into(),
            Ok(Some(element)) if element.starts_with("<stream:error") => return element,
            Ok(Some(_)) => {}
            Ok(None) => return "the end of the stream".into(),
            Err(error) => return error.to_string(),
        }
    }
}

/// Adds a contact to the roster of the account `TWIN`, at one node.
pub fn befriend(scenario: &Scenario, at: usize, contact: &str) {
    let (account, contact) = (format!("{TWIN}@{DOMAIN}"), format!("{contact}@{DOMAIN}"));
    operate(&scenario.nodes.list[at], &["roster", &account, "add", &contact], "");
}

/// Waits until this roster has all these contacts on all nodes.
pub async fn all_know(scenario: &mut Scenario, contacts: &[&str]) {
    let account = format!("{TWIN}@{DOMAIN}");
    scenario
        .wait("all nodes have the same roster", |scenario| {
            scenario.nodes.list.iter().all(|node| {
                let said = operate(node, &["roster", &account, "list"], "");
                contacts.iter().all(|contact| said.contains(&format!("{contact}@{DOMAIN}")))
            })
        })
        .await;
}
