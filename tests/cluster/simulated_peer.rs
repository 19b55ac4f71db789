//! A real node, and another one that the test simulates: it joins the cluster, and sends and
//! receives only what the test wants. This makes events certain that are rare between real nodes.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use jabiru::cluster::config::Config;
use jabiru::cluster::driver::ClusterThread;
use jabiru::cluster::ephemeral_rows::{EphemeralRow, SessionRow};
use jabiru::cluster::events::{ClusterEvent, ClusterEvents};
use jabiru::cluster::handle::Cluster;
use jabiru::cluster::keyring::Keyring;
use jabiru::cluster::node::{ClusterNode, NodeId};
use jabiru::router::envelope::{EnvelopeCommand, EnvelopeHeader};
use jabiru::xmpp::jid::Jid;

use crate::driver::start_at_free_port;
use crate::support::raw::{Raw, greet};
use crate::support::{DOMAIN, Nodes, SOON, wait_for};

/// The simulated node. It has no clients and no store, and does not answer requests.
struct SimulatedPeer {
    cluster: Arc<Cluster>,
    events: ClusterEvents,
    _running: ClusterThread,
}

impl SimulatedPeer {
    /// Starts it, and waits until it and the real node see each other.
    fn beside(nodes: &Nodes) -> Self {
        let real = &nodes.list[0];
        let config = Config {
            listen: "127.0.0.1:0".parse().expect("an address"),
            seeds: vec![format!("{}:{}", real.place.host, real.ports.mesh)],
            ..Config::default()
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
        let id = NodeId::new(now.as_millis() as u64, rand::random());
        let me = ClusterNode { id, name: "stand-in".parse().expect("a name") };
        let ring = Keyring::read(&nodes.folder.path().join("cookie")).expect("a cookie");
        let (cluster, events, running) = start_at_free_port(&config, &ring, &me);
        wait_for("the stand-in sees a node", || cluster.members().count() == 2);
        wait_for("the stand-in is seen", || {
            let status = real.status().expect("it answers");
            status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 2)
        });
        Self { cluster, events, _running: running }
    }

    /// The command with the next presence of `from`, if it comes in time.
    async fn presence_of(&mut self, from: &str) -> Option<EnvelopeCommand> {
        let told = async {
            while let Some(event) = self.events.next().await {
                let ClusterEvent::Delivery { body, ack_duty: receipt, .. } = event else {
                    continue;
                };
                receipt.acknowledge();
                let (label, stanza) = EnvelopeHeader::unpack(&body).expect("a parcel");
                let stanza = String::from_utf8_lossy(&stanza).into_owned();
                let is_presence =
                    stanza.starts_with("<presence") && !stanza.contains("type='probe'");
                if is_presence && stanza.contains(&format!("from='{from}'")) {
                    return Some(label.command);
                }
            }
            None
        };
        tokio::time::timeout(SOON, told).await.unwrap_or_default()
    }

    /// Publishes the row of an old session of juliet.
    fn show_session(&self) {
        let jid = format!("juliet@{DOMAIN}/balcony").into_boxed_str();
        let row = SessionRow { jid, priority: Some(0), flags: 0, bound: 1 };
        self.cluster.put_row(1, EphemeralRow::Session(row));
    }
}

fn log_in(nodes: &Nodes, user: &str, resource: &str) -> Raw {
    let mut raw = Raw::direct(&nodes.list[0]);
    raw.bind(user, "secret", resource);
    raw
}

/// A node at which the phone of juliet is online, and the simulated one beside it.
fn with_phone_online() -> (Nodes, SimulatedPeer, Raw) {
    let nodes = Nodes::start(1);
    nodes.account("juliet", "secret");
    let stand_in = SimulatedPeer::beside(&nodes);
    let mut phone = log_in(&nodes, "juliet", "phone");
    phone.say(b"<presence/>");
    // the phone gets its own presence after all sessions that the node knows
    phone.hear("<presence");
    (nodes, stand_in, phone)
}

#[tokio::test(flavor = "multi_thread")]
async fn presence_reaches_a_session_whose_row_arrives_late() {
    let (_nodes, mut stand_in, _phone) = with_phone_online();
    // an old session sends no probe, and its node no longer checks its presence
    stand_in.show_session();
    let account = Jid::parse(&format!("juliet@{DOMAIN}")).expect("an address");
    match stand_in.presence_of(&format!("juliet@{DOMAIN}/phone")).await {
        Some(EnvelopeCommand::Presence(accounts)) => assert_eq!(accounts, [account]),
        other => panic!("its account is not told: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn presence_is_sent_once_to_a_session_whose_probe_arrives_late() {
    let (_nodes, mut stand_in, _phone) = with_phone_online();
    // The node looks for missing presence 0.5 s after the phone has come online, and again 0.5 s
    // later (`router/presence_repair.rs`). Neither can be seen from outside, so there is no state to
    // wait for. The other session appears between them, late because the first may be late, and its
    // probe takes 0.3 s to arrive
    tokio::time::sleep(Duration::from_millis(900)).await;
    stand_in.show_session();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let probe = format!("<presence from='juliet@{DOMAIN}/balcony' type='probe'/>");
    let account = Jid::parse(&format!("juliet@{DOMAIN}")).expect("an address");
    let header = EnvelopeHeader::new(EnvelopeCommand::AnswerProbe(vec![account]), 1);
    let node = stand_in.cluster.members().others().next().expect("the real one").node.id;
    stand_in.cluster.deliver(node, header.pack(&probe.into()));
    let first = stand_in.presence_of(&format!("juliet@{DOMAIN}/phone")).await;
    assert!(matches!(first, Some(EnvelopeCommand::Sessions(_))), "not the answer: {first:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_whose_rows_never_arrive_delays_one_login_only() {
    let nodes = Nodes::start(1);
    let users = ["romeo", "juliet", "nurse"];
    users.iter().for_each(|user| nodes.account(user, "secret"));
    let mut romeo = log_in(&nodes, "romeo", "garden");
    for user in ["juliet", "nurse"] {
        let to = format!("{user}@{DOMAIN}");
        romeo.say(format!("<message to='{to}' id='1'><body>here!</body></message>").as_bytes());
    }
    romeo.say(b"</stream:stream>");
    romeo.rest();
    let _stand_in = SimulatedPeer::beside(&nodes);
    let fetch = |user| {
        let mut raw = log_in(&nodes, user, "r");
        let begin = Instant::now();
        raw.say(b"<presence/>");
        raw.hear("here!");
        begin.elapsed()
    };
    let first = fetch("juliet");
    let took = fetch("nurse");
    assert!(took < first / 2, "the first took {first:?}, the second {took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_node_that_joins_slowly_go_to_another() {
    let mut nodes = Nodes::prepare(2, "");
    let address = format!("127.0.0.1:{}", nodes.list[0].ports.plain);
    nodes.list[0].configure("[c2s]", &format!("[c2s]\npublic_address = \"{address}\""));
    nodes.list[0].start();
    nodes.wait_until_those_agree(&[0]);
    // the new node waits for its rows
    let _stand_in = SimulatedPeer::beside(&nodes);
    nodes.list[1].start();
    let heard = greet(Raw::direct(&nodes.list[1]));
    assert!(heard.contains(&format!(">{address}</see-other-host>")), "{heard}");
}
