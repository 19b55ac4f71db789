//! Clients with stream management take turns to change their presence, or to write in their rooms.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use tokio::sync::Notify;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;

use crate::Target;
use crate::chat::add;
use crate::machine::usage;
use crate::managed::{ManagedClient, attribute, wait_until_quiet};
use crate::report::Report;
use crate::sessions::log_all_in;

/// Length of the text of a message, as in the command `chat`.
const BODY_BYTES: usize = 300;

/// Options of the measurement.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct Broadcast {
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of clients that wait for the echo of their own stanza at a time.
    #[arg(long, default_value_t = 8)]
    window: usize,
    /// The domain of the server's rooms. Without it, clients change their presence, which goes to
    /// the contacts that `befriend` has given them.
    #[arg(long)]
    rooms: Option<String>,
    /// Number of clients in each room.
    #[arg(long, default_value_t = 50)]
    occupants: usize,
    /// Do not ask for streams that can be resumed.
    #[arg(long)]
    without_resumption: bool,
}

/// What all clients share.
struct Turns {
    /// Tells each client to send.
    clients: Vec<Notify>,
    sent: Cell<u64>,
    received: Cell<u64>,
    is_over: Cell<bool>,
    /// Set when the results are printed: a turn may be given before the end and taken after it.
    is_closing: Cell<bool>,
}

impl Turns {
    /// Gives the turn to the next client.
    fn pass(&self) {
        if !self.is_over.get() {
            self.clients[self.sent.get() as usize % self.clients.len()].notify_one();
            add(&self.sent, 1);
        }
    }
}

/// Reports the server's CPU time for each stanza that a client receives.
pub async fn broadcast(target: &Target, options: &Broadcast) -> anyhow::Result<()> {
    ensure!((1..target.users).contains(&options.window), "--window must be below --users");
    let turns = Rc::new(Turns {
        clients: (0..target.users).map(|_| Notify::new()).collect(),
        sent: Cell::new(0),
        received: Cell::new(0),
        is_over: Cell::new(false),
        is_closing: Cell::new(false),
    });
    let run = async {
        let (mut clients, name) = (JoinSet::new(), rand::random::<u32>());
        let room_count = target.users.div_ceil(options.occupants.max(1));
        for (number, client) in log_all_in(target, target.users).await?.into_iter().enumerate() {
            let mut client = ManagedClient::enable(client, !options.without_resumption).await?;
            client.go_online().await?;
            let room = options
                .rooms
                .as_ref()
                .map(|rooms| format!("{name}-{}@{rooms}", number % room_count));
            if let Some(room) = &room {
                enter(&mut client, room, number, number < room_count).await?;
            }
            clients.spawn_local(take_turns(client, number, room, Rc::clone(&turns)));
        }
        tokio::select! {
            () = measure(target, options, &turns) => {}
            Some(ended) = clients.join_next() => return ended?,
        }
        // a session that waits to be resumed would disturb the next measurement
        turns.is_closing.set(true);
        turns.clients.iter().for_each(Notify::notify_one);
        while let Some(ended) = clients.join_next().await {
            ended??;
        }
        Ok(())
    };
    LocalSet::new().run_until(run).await
}

async fn measure(target: &Target, options: &Broadcast, turns: &Turns) {
    wait_until_quiet(&turns.received).await;
    let (received, before) = (turns.received.get(), usage(&target.pid));
    (0..options.window).for_each(|_| turns.pass());
    sleep(Duration::from_secs(options.seconds)).await;
    turns.is_over.set(true);
    wait_until_quiet(&turns.received).await;
    let received = turns.received.get() - received;
    let mut report = Report::default();
    report.count("sent", turns.sent.get());
    report.count("received", received);
    if !target.pid.is_empty() {
        let server_cpu = usage(&target.pid).cpu - before.cpu;
        report.figure("received_a_cpu_second", received as f64 / server_cpu.max(0.01));
    }
    report.print(target.json);
}

/// Enters a room. The first client creates it, with the default settings.
pub async fn enter(
    client: &mut ManagedClient,
    room: &str,
    number: usize,
    is_first: bool,
) -> anyhow::Result<()> {
    let muc = "http://jabber.org/protocol/muc";
    client
        .client
        .send(&format!("<presence to='{room}/{number}'><x xmlns='{muc}'/></presence>"))
        .await?;
    client.wait_for(|text| text.contains("<subject")).await?;
    if is_first {
        let query =
            format!("<query xmlns='{muc}#owner'><x xmlns='jabber:x:data' type='submit'/></query>");
        client.client.send(&format!("<iq type='set' id='open' to='{room}'>{query}</iq>")).await?;
        client.wait_for(|text| attribute(text, "id") == Some("open")).await?;
    }
    Ok(())
}

/// Sends a stanza at each turn, and passes the turn on when its echo has come. A turn after the end
/// of the measurement closes the stream.
async fn take_turns(
    mut client: ManagedClient,
    number: usize,
    room: Option<String>,
    turns: Rc<Turns>,
) -> anyhow::Result<()> {
    let own =
        room.as_ref().map_or_else(|| client.client.jid.clone(), |room| format!("{room}/{number}"));
    let (body, mut open_turns) = ("x".repeat(BODY_BYTES), 0);
    loop {
        tokio::select! {
            () = turns.clients[number].notified() => {
                if turns.is_closing.get() {
                    client.acknowledge().await?;
                    return client.client.send("</stream:stream>").await;
                }
                let id = turns.sent.get();
                let stanza = match &room {
                    Some(room) => format!(
                        "<message type='groupchat' id='{id}' to='{room}'><body>{body}</body></message>"
                    ),
                    None => format!("<presence><show>away</show><status>{id}</status></presence>"),
                };
                open_turns += 1;
                client.client.send(&format!("{stanza}<r xmlns='urn:xmpp:sm:3'/>")).await?;
            }
            element = client.next() => {
                let element = element?;
                ensure!(attribute(&element, "type") != Some("error"), "{element}");
                add(&turns.received, u64::from(!element.starts_with("<a ")));
                if open_turns > 0 && attribute(&element, "from") == Some(&own) {
                    open_turns -= 1;
                    turns.pass();
                }
            }
        }
    }
}
