//! Many phones sleep in their rooms while all nodes are restarted, one after the other. They are no
//! members of the rooms, so only their sessions make the rooms reach them. `JABIRU_CLIENTS` changes
//! their number.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use futures::{StreamExt, stream};
use tokio::runtime::Runtime;

use crate::support::component::Component;
use crate::support::crowds::{enter_room, import_accounts, open_room, room_message, size};
use crate::support::raw::Raw;
use crate::support::resumption::SM;
use crate::support::wire::{Wire, attribute, trust};
use crate::support::{Nodes, wait_for};

const SERVICE: &str = "push.localhost";
const OCCUPANTS: usize = 20;

/// Number of rooms that fill at a time.
const AT_ONCE: usize = 16;

/// What a phone needs to resume its stream.
struct Phone {
    user: String,
    id: String,
    received: usize,
}

fn room(number: usize) -> String {
    format!("hall{number}@conference.localhost")
}

#[track_caller]
fn check_no_push(nodes: &Nodes) {
    for node in &nodes.list {
        assert_eq!(node.metric("jabiru_router_pushed_total"), 0.0, "a phone was disturbed");
    }
}

impl Phone {
    /// Sends `xml`, and counts stanzas up to the one that contains `end`.
    async fn ask(&mut self, wire: &mut Wire, xml: &str, end: &str) -> io::Result<()> {
        wire.send(xml).await?;
        loop {
            let element = wire.expect("<").await?;
            self.received += usize::from(!element.starts_with("<r "));
            if element.contains(end) {
                return Ok(());
            }
        }
    }

    /// Logs in, registers for push, enters `room`, and loses its connection.
    async fn fall_asleep(
        node: SocketAddr,
        user: &str,
        room: &str,
        opens: bool,
    ) -> io::Result<Self> {
        let mut wire = Wire::open(&trust(), node, user, "phone").await?;
        wire.send(&format!("<enable xmlns='{SM}' resume='true'/>")).await?;
        let id = attribute(&wire.expect("<enabled").await?, "id").expect("an id").to_owned();
        let mut phone = Phone { user: user.to_owned(), id, received: 0 };
        let push = format!("<enable xmlns='urn:xmpp:push:0' jid='{SERVICE}' node='{user}'/>");
        let push = format!("<presence/><iq type='set' id='push'>{push}</iq>");
        phone.ask(&mut wire, &push, "id='push' type='result'").await?;
        phone.ask(&mut wire, &enter_room(room, user), "<subject").await?;
        if opens {
            phone.ask(&mut wire, &open_room(room), "id='open'").await?;
        }
        Ok(phone)
    }

    /// Resumes the stream, and returns all that arrives up to the first text.
    async fn wake_up(&self, node: SocketAddr) -> io::Result<String> {
        let mut wire = Wire::authenticate(&trust(), node, &self.user).await?;
        let Self { id, received, .. } = self;
        wire.send(&format!("<resume xmlns='{SM}' previd='{id}' h='{received}'/>")).await?;
        let mut all = wire.expect("<").await?;
        while all.starts_with("<resumed") && !all.contains("<body>") {
            all += &wire.expect("<").await?;
        }
        Ok(all)
    }
}

#[test]
#[ignore = "takes minutes: scripts/test --long"]
fn rolling_restart_keeps_sleeping_phones_in_their_rooms() {
    let config =
        format!("[archive]\nenabled = true\n[component.domains.\"{SERVICE}\"]\nsecret = \"s\"");
    let mut nodes = Nodes::start_with(3, &config);
    let count = size("JABIRU_CLIENTS", 10_000);
    let users: Vec<String> = (0..count).map(|at| format!("user{at}")).collect();
    import_accounts(&nodes, &users, |_| Vec::new());
    nodes.account("juliet", "juliet");
    let addresses: Vec<SocketAddr> =
        nodes.list.iter().map(|node| (node.placement.host, node.ports.direct).into()).collect();
    let fill_room = async |(number, users): (usize, &[String])| {
        let mut phones = Vec::new();
        for (at, user) in users.iter().enumerate() {
            let node = addresses[(number + at) % addresses.len()];
            phones.push(Phone::fall_asleep(node, user, &room(number), at == 0).await.expect(user));
        }
        phones
    };
    let runtime = Runtime::new().expect("a runtime");
    let rooms = stream::iter(users.chunks(OCCUPANTS).enumerate()).map(fill_room);
    let rooms: Vec<Vec<Phone>> = runtime.block_on(rooms.buffered(AT_ONCE).collect());

    for at in 0..nodes.list.len() {
        check_no_push(&nodes);
        let begin = Instant::now();
        let output = nodes.list[at].jabiru(&["stop"], "");
        eprintln!("after {:.1?}: {}", begin.elapsed(), output.trim());
        assert!(!output.contains("ended") && !output.contains("again"), "{output}");
        assert_eq!(nodes.list[at].wait(), Some(0));
        nodes.list[at].start();
        nodes.wait_until_all_agree();
    }
    wait_for("all sessions are there", || nodes.list[0].sessions().len() == count);
    check_no_push(&nodes);

    let mut service = Component::online(&nodes.list[0], SERVICE, "s");
    let mut juliet = Raw::direct(&nodes.list[1]);
    juliet.bind("juliet", "juliet", "balcony");
    let begin = Instant::now();
    for room in (0..rooms.len()).map(room) {
        let leave = format!("<presence to='{room}/juliet' type='unavailable'/>");
        juliet.send(
            (enter_room(&room, "juliet") + &room_message(&room, "wake up") + &leave).as_bytes(),
        );
        juliet.read_until("type='unavailable'");
    }
    let mut asleep: BTreeSet<&str> = users.iter().map(String::as_str).collect();
    while !asleep.is_empty() {
        service.read_until("<publish node='");
        let node = service.read_until("'");
        assert!(asleep.remove(node.trim_end_matches('\'')), "{node} is woken twice");
    }
    eprintln!("{count} phones are woken after {:.1?}", begin.elapsed());

    for (number, phones) in rooms.iter().enumerate() {
        let woken = phones[number % phones.len()].wake_up(addresses[number % addresses.len()]);
        let received = runtime.block_on(woken).expect("a connection");
        assert!(received.contains("wake up") && !received.contains("unavailable"), "{received}");
    }
}
