//! A day in the life of a service: people with several devices chat with their contacts, write in
//! rooms, change their presence, and now and then log in anew and read their archives.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use hdrhistogram::Histogram;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinSet, LocalSet, spawn_blocking};
use tokio::time::{Instant, sleep_until};

use crate::Target;
use crate::broadcast::enter;
use crate::chat::add;
use crate::client::Dialer;
use crate::machine::{mebibytes_together, own_cpu_time};
use crate::managed::{ManagedClient, attribute, wait_for_missing, wait_until_quiet};
use crate::periods::measure_periods;
use crate::report::Report;

/// What a session does.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    Chat,
    WriteInRoom,
    ChangePresence,
    LogInAnew,
}

/// How often a session does each thing in an hour, on average. These are assumptions, not
/// measurements of a real service.
const PER_HOUR: [(Action, f64); 4] = [
    (Action::Chat, 10.0),
    (Action::WriteInRoom, 1.0),
    (Action::ChangePresence, 1.0),
    (Action::LogInAnew, 0.25),
];

/// How often a session writes to a contact in a second, at speed 1.
pub const CHATS_PER_SECOND: f64 = PER_HOUR[Action::Chat as usize].1 / 3_600.0;

/// The names of the counts of the actions in a report.
pub const ACTION_NAMES: [&str; PER_HOUR.len()] =
    ["chat_messages", "room_messages", "changes_of_presence", "logins"];

/// Number of sessions in each room.
pub const OCCUPANTS: usize = 20;

/// Length of the text of a message, as in the command `chat`.
const BODY_BYTES: usize = 300;

/// Options of the measurement.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct Day {
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 1_800)]
    seconds: u64,
    /// Number of equal periods of the measurement, each with figures of its own. By default there are
    /// six, and the memory is also read before the first.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// The domain of the server's rooms.
    #[arg(long, default_value = "conference.localhost")]
    rooms: String,
    /// Number of contacts that `befriend` has given each account.
    #[arg(long, default_value_t = 50)]
    contacts: usize,
    /// Each session acts this many times as often, so that few sessions make the traffic of many.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    speed: u32,
    /// For several load generators at once: when all clients are online, print `ready` and wait for
    /// a line of input. After the results, wait for another one.
    #[arg(long)]
    wait: bool,
}

/// What all sessions share.
struct Crowd {
    dialer: Dialer,
    options: Day,
    /// Limits the logins before the measurement.
    logins: Semaphore,
    /// Whether the measurement runs.
    is_running: watch::Sender<bool>,
    /// When each message was due that no device has got yet, by its id.
    under_way: RefCell<HashMap<String, Instant>>,
    delays: RefCell<Histogram<u64>>,
    /// How often each [`Action`] was taken.
    actions: [Cell<u64>; PER_HOUR.len()],
    received: Cell<u64>,
    bounced: Cell<u64>,
}

/// One device of a person.
struct Session {
    crowd: Rc<Crowd>,
    number: usize,
    room: String,
    random: StdRng,
}

/// Reports the server's CPU time and memory, and the delay of messages.
pub async fn day(target: &Target, options: &Day) -> anyhow::Result<()> {
    let accounts = target.users.div_ceil(target.resources.max(1));
    ensure!((2..accounts).contains(&options.contacts), "--contacts is too low or too high");
    let crowd = Rc::new(Crowd {
        dialer: Dialer::new(target)?,
        options: options.clone(),
        logins: Semaphore::new(target.at_once.max(1)),
        is_running: watch::Sender::new(false),
        under_way: RefCell::default(),
        delays: RefCell::new(Histogram::new_with_max(60_000_000, 3)?),
        actions: Default::default(),
        received: Cell::new(0),
        bounced: Cell::new(0),
    });
    let mut report = Report::default();
    report.figure("mebibytes_before", mebibytes_together(&target.pid));
    let run = async {
        let (mut sessions, name) = (JoinSet::new(), rand::random::<u32>());
        // the first session of each room creates it
        for are_first in [true, false] {
            let mut logins = JoinSet::new();
            for number in (0..target.users).filter(|at| at.is_multiple_of(OCCUPANTS) == are_first) {
                let room = format!("{name}-{}@{}", number / OCCUPANTS, options.rooms);
                let random = StdRng::seed_from_u64((target.first * OCCUPANTS + number) as u64);
                let session = Session { crowd: Rc::clone(&crowd), number, room, random };
                logins.spawn_local(async move {
                    let permit = session.crowd.logins.acquire().await?;
                    let client = session.log_in(are_first).await?;
                    drop(permit);
                    anyhow::Ok((session, client))
                });
            }
            while let Some(online) = logins.join_next().await {
                let (session, client) = online??;
                sessions.spawn_local(session.live(client));
            }
        }
        tokio::select! {
            measured = measure(target, &crowd, report) => measured,
            Some(ended) = sessions.join_next() => ended?,
        }
    };
    LocalSet::new().run_until(run).await
}

async fn measure(target: &Target, crowd: &Crowd, mut report: Report) -> anyhow::Result<()> {
    wait_until_quiet(&crowd.received).await;
    if crowd.options.wait {
        println!("ready");
        read_line().await?;
    }
    let (received, own_before) = (crowd.received.get(), own_cpu_time());
    let duration = Duration::from_secs(crowd.options.seconds);
    crowd.is_running.send_replace(true);
    if crowd.options.rounds.is_none() && !target.pid.is_empty() {
        report.push("mebibytes", mebibytes_together(&target.pid));
    }
    let rounds = crowd.options.rounds.unwrap_or(6);
    // one reading of the memory in each period: that of many sessions holds up the clients
    measure_periods(&target.pid, duration, rounds, 1, &mut report).await;
    crowd.is_running.send_replace(false);
    let own_cpu = own_cpu_time() - own_before;
    wait_for_missing(|| crowd.under_way.borrow().len() as u64).await;
    for (name, count) in ACTION_NAMES.into_iter().zip(&crowd.actions) {
        report.count(name, count.get());
    }
    report.count("received", crowd.received.get() - received);
    report.count("lost", crowd.under_way.borrow().len() as u64);
    report.count("bounced", crowd.bounced.get());
    for (name, quantile) in [("p50_milliseconds", 0.5), ("p99_milliseconds", 0.99)] {
        report.figure(name, crowd.delays.borrow().value_at_quantile(quantile) as f64 / 1_000.0);
    }
    report.figure("own_cpu_share", own_cpu / duration.as_secs_f64());
    report.print(target.json);
    if crowd.options.wait {
        // the logouts would disturb the other load generators
        read_line().await?;
    }
    Ok(())
}

/// Each kind of action is a Poisson process. Returns the first action after `last`.
pub fn next_action(random: &mut StdRng, speed: u32, last: Instant) -> (Action, Instant) {
    let draws = PER_HOUR.map(|(action, rate)| {
        let hours = -(1.0 - random.random::<f64>()).ln() / (rate * f64::from(speed));
        (action, last + Duration::from_secs_f64(hours * 3_600.0))
    });
    draws.into_iter().min_by_key(|(_, due)| *due).unwrap_or(draws[0])
}

/// The number and the address of one of a session's neighbours in the ring of all accounts.
pub fn random_contact(
    random: &mut StdRng,
    dialer: &Dialer,
    session: usize,
    contacts: usize,
) -> (usize, String) {
    let resources = dialer.target.resources.max(1);
    let accounts = dialer.target.users.div_ceil(resources);
    let step = random.random_range(1..=contacts / 2);
    let step = if random.random() { step } else { accounts - step };
    let contact = (session / resources + step) % accounts;
    (contact, format!("{}@{}", dialer.user(contact * resources), dialer.target.domain))
}

/// Waits for a line of input. Returns `None` at its end.
pub async fn read_line() -> anyhow::Result<Option<String>> {
    Ok(spawn_blocking(|| std::io::stdin().lines().next()).await?.transpose()?)
}

impl Crowd {
    fn note_received(&self, element: &str) {
        if element.starts_with("<a ") {
            return;
        }
        add(&self.received, 1);
        if !element.starts_with("<message") || element.contains("<sent ") {
            return;
        }
        let due = attribute(element, "id").and_then(|id| self.under_way.borrow_mut().remove(id));
        match due {
            _ if attribute(element, "type") == Some("error") => add(&self.bounced, 1),
            Some(due) => {
                let micros = u64::try_from(due.elapsed().as_micros()).unwrap_or(u64::MAX);
                self.delays.borrow_mut().saturating_record(micros);
            }
            None => {}
        }
    }
}

impl Session {
    /// Does what the client of a phone does at its start.
    async fn log_in(&self, creates_room: bool) -> anyhow::Result<ManagedClient> {
        let client = self.crowd.dialer.login(self.number).await?;
        let mut client = ManagedClient::enable(client, true).await?;
        let carbons = "<iq type='set' id='carbons'><enable xmlns='urn:xmpp:carbons:2'/></iq>";
        client.client.send(carbons).await?;
        client.go_online().await?;
        enter(&mut client, &self.room, self.number, creates_room).await?;
        let last_page = "<iq type='set' id='archive'><query xmlns='urn:xmpp:mam:2'>\
            <set xmlns='http://jabber.org/protocol/rsm'><max>50</max><before/></set></query></iq>";
        client.client.send(last_page).await?;
        let answer = client.wait_for(|text| attribute(text, "id") == Some("archive")).await?;
        ensure!(attribute(&answer, "type") == Some("result"), "{answer}");
        Ok(client)
    }

    /// Receives stanzas, and acts at random times while the measurement runs. Ends only by an error.
    async fn live(mut self, mut client: ManagedClient) -> anyhow::Result<()> {
        let mut is_running = self.crowd.is_running.subscribe();
        is_running.mark_changed();
        let mut next = None;
        loop {
            let (action, due) = next.unwrap_or((Action::Chat, Instant::now()));
            tokio::select! {
                _ = is_running.changed() => {
                    next = is_running.borrow().then(|| self.next_action(Instant::now()));
                }
                () = sleep_until(due), if next.is_some() => {
                    // boxed, because a login needs far more memory than the rest of this task
                    Box::pin(self.act(&mut client, action, due)).await?;
                    next = Some(self.next_action(due));
                }
                element = client.next() => {
                    let element = element.with_context(|| self.crowd.dialer.jid(self.number))?;
                    self.crowd.note_received(&element);
                }
            }
        }
    }

    fn next_action(&mut self, last: Instant) -> (Action, Instant) {
        next_action(&mut self.random, self.crowd.options.speed, last)
    }

    async fn act(
        &mut self,
        client: &mut ManagedClient,
        action: Action,
        due: Instant,
    ) -> anyhow::Result<()> {
        let count = &self.crowd.actions[action as usize];
        add(count, 1);
        let id = format!("{action:?}-{}", count.get());
        let stanza = match action {
            Action::Chat => {
                let Crowd { dialer, options, .. } = &*self.crowd;
                let (_, contact) =
                    random_contact(&mut self.random, dialer, self.number, options.contacts);
                self.message("chat", &contact, id, due)
            }
            Action::WriteInRoom => self.message("groupchat", &self.room, id, due),
            Action::ChangePresence => format!("<presence><status>{id}</status></presence>"),
            Action::LogInAnew => {
                client.acknowledge().await?;
                client.client.send("</stream:stream>").await?;
                // until the server has ended the session
                while client.client.read().await.is_ok() {}
                *client = self.log_in(false).await?;
                return Ok(());
            }
        };
        client.client.send(&format!("{stanza}<r xmlns='urn:xmpp:sm:3'/>")).await
    }

    fn message(&self, kind: &str, to: &str, id: String, due: Instant) -> String {
        let body = "x".repeat(BODY_BYTES);
        let xml =
            format!("<message type='{kind}' id='{id}' to='{to}'><body>{body}</body></message>");
        self.crowd.under_way.borrow_mut().insert(id, due);
        xml
    }
}
