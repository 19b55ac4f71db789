//! The same full JID logs in on both sides of a split, and the same roster is changed on both.
//! After the split there is one session, and a roster with all changes.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::timeout;

use super::scenario::{Scenario, run_admin_command};
use crate::support::wire::{Wire, trust};
use crate::support::{DOMAIN, STEP_TIME_MAX};

/// An account that no other client uses.
pub const SPARE_USER: &str = "twin";

/// Two sessions with the same full JID, on two sides of a split.
pub struct DuplicateSessions([Wire; 2]);

impl DuplicateSessions {
    /// Logs in at both nodes.
    pub async fn log_in(scenario: &Scenario, nodes: [usize; 2]) -> DuplicateSessions {
        let trust = trust();
        let mut wires = Vec::new();
        for at in nodes {
            let node = &scenario.nodes.list[at];
            let address = SocketAddr::new(node.placement.host, node.ports.direct);
            let mut wire = Wire::open(&trust, address, SPARE_USER, "x").await.expect("a login");
            wire.send("<presence/>").await.expect("an open connection");
            wires.push(wire);
        }
        let second = wires.pop().expect("two sessions");
        DuplicateSessions([wires.pop().expect("two sessions"), second])
    }

    /// Waits until one session has ended with `conflict`, and all nodes see only the other.
    pub async fn wait_for_conflict(self, scenario: &mut Scenario) {
        let address = format!("{SPARE_USER}@{DOMAIN}/x");
        scenario
            .wait("all nodes see one of the two sessions", |scenario| {
                let count = |node: &crate::support::Node| {
                    node.sessions().iter().filter(|jid| **jid == address).count()
                };
                scenario.is_fully_connected()
                    && scenario.nodes.list.iter().all(|node| count(node) == 1)
            })
            .await;
        let mut conflicts = 0;
        for mut wire in self.0 {
            wire.send("<iq type='get' id='end'><ping xmlns='urn:xmpp:ping'/></iq>")
                .await
                .unwrap_or_default();
            let outcome =
                timeout(STEP_TIME_MAX, read_outcome(&mut wire)).await.expect("a response in time");
            match outcome.as_str() {
                "end" => {}
                error if error.contains("<conflict") => conflicts += 1,
                other => panic!("a session received {other:?}"),
            }
            // the server removes the session only when the stream has ended
            wire.send("</stream:stream>").await.unwrap_or_default();
            let closed = async { while let Ok(Some(_)) = wire.next().await {} };
            timeout(Duration::from_secs(5), closed).await.expect("the stream closes");
        }
        assert_eq!(conflicts, 1, "exactly one session ends with a conflict");
    }
}

/// The answer to the last request, or the reason why there is none.
async fn read_outcome(wire: &mut Wire) -> String {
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

/// Adds a contact to the roster of the account `SPARE_USER`, at one node.
pub fn add_contact(scenario: &Scenario, at: usize, contact: &str) {
    let (account, contact) = (format!("{SPARE_USER}@{DOMAIN}"), format!("{contact}@{DOMAIN}"));
    run_admin_command(&scenario.nodes.list[at], &["roster", &account, "add", &contact], "");
}

/// Waits until this roster has all these contacts on all nodes.
pub async fn wait_for_contacts(scenario: &mut Scenario, contacts: &[&str]) {
    let account = format!("{SPARE_USER}@{DOMAIN}");
    scenario
        .wait("all nodes have the same roster", |scenario| {
            scenario.nodes.list.iter().all(|node| {
                let roster = run_admin_command(node, &["roster", &account, "list"], "");
                contacts.iter().all(|contact| roster.contains(&format!("{contact}@{DOMAIN}")))
            })
        })
        .await;
}
