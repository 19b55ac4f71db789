//! One device of a person: the phone, which sleeps half of the time, or the computer, which reads each text.

mod steered;

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep_until};

use crate::client::RESPONSE_TIME_MAX;
use crate::day::{Action, OCCUPANTS, next_action, random_contact};
use crate::managed::attribute;
use crate::phones::ledger::{Entry, Recipient, Way, id_in};
use crate::phones::stream::Stream;
use crate::phones::{Crowd, DEVICES, Phase, stanzas};
use crate::scan;

/// How long a phone sleeps, and then stays awake, in seconds at speed 1. This is an assumption, below the
/// five minutes for which servers keep a session.
pub const SLEEP_SECONDS: Range<f64> = 120.0..280.0;

/// How long a device is away before it logs in anew, in seconds at speed 1.
const AWAY_SECONDS: Range<f64> = 30.0..90.0;

/// How often a device looks whether the phase has changed.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// So many messages that come twice are printed, to help find the cause.
const PRINTED_REPEATS_MAX: u64 = 10;

pub struct Device {
    crowd: Rc<Crowd>,
    number: usize,
    random: StdRng,
    stream: Stream,
    /// The index of the server of the latest connection, or of the latest attempt at one.
    server: usize,
    /// The id in its account's archive up to which the device has all messages.
    archive_id: Option<String>,
    /// When the present connection was ready for live messages. `None` during a login.
    ready_at: Option<Instant>,
    /// How long the last resumption took. The next sleep is shorter by this time: at a high speed, a phone
    /// would otherwise wake noticeably less often than planned.
    resumption_time: Duration,
}

impl Device {
    /// The first login. The first device of a room creates it, and that of an account publishes its devices.
    pub async fn start(crowd: Rc<Crowd>, number: usize) -> anyhow::Result<Self> {
        let server = number % crowd.servers.get();
        let client = crowd.dialer.login_after(number, crowd.skips(number, server)).await?;
        let stream = Stream::enable(client).await?;
        // the devices of several load generators must not act at the same times
        let random = StdRng::seed_from_u64((crowd.dialer.target.first * DEVICES + number) as u64);
        let mut device = Self {
            crowd,
            number,
            random,
            stream,
            server,
            archive_id: None,
            ready_at: None,
            resumption_time: Duration::ZERO,
        };
        device.go_online().await?;
        if number.is_multiple_of(OCCUPANTS) {
            device.ask(stanzas::room_opening(&device.room())).await?;
        }
        if device.is_phone() && !device.crowd.options.only_logins {
            device.ask(stanzas::device_list()).await?;
        }
        Ok(device)
    }

    /// Ends only by an error.
    pub async fn live(&mut self) -> anyhow::Result<()> {
        if self.crowd.options.steered.is_some() {
            return self.live_steered().await;
        }
        self.receive_while(|phase| phase == Phase::Starting).await?;
        self.act().await?;
        self.crowd.counts.borrow_mut().finished_devices += 1;
        let number = self.number;
        let is_its_turn = |phase| matches!(phase, Phase::LoggingIn { below } if number < below);
        self.receive_while(|phase| !is_its_turn(phase) && phase != Phase::LoggingOut).await?;
        if is_its_turn(self.crowd.phase.get()) {
            let crowd = Rc::clone(&self.crowd);
            let _permit = crowd.logins.acquire().await?;
            self.stream.close().await?;
            self.log_in_anew().await?;
        }
        self.receive_while(|phase| phase != Phase::LoggingOut).await?;
        self.stream.close().await?;
        self.crowd.counts.borrow_mut().logouts += 1;
        std::future::pending().await
    }

    fn is_phone(&self) -> bool {
        self.number.is_multiple_of(DEVICES)
    }

    fn room(&self) -> String {
        self.crowd.room(self.number / OCCUPANTS)
    }

    fn draw_time(&mut self, seconds: Range<f64>) -> Duration {
        Duration::from_secs_f64(self.random.random_range(seconds)) / self.crowd.options.speed
    }

    /// The server that a balancer chooses, as the number of servers to skip.
    fn draw_server(&mut self) -> usize {
        self.server = self.random.random_range(0..self.crowd.servers.get());
        self.crowd.skips(self.number, self.server)
    }

    fn note_ready(&mut self) {
        self.ready_at = Some(Instant::now());
        self.crowd.places.borrow_mut()[self.number] = Some(self.server);
    }

    async fn receive_while(&mut self, goes_on: impl Fn(Phase) -> bool) -> anyhow::Result<()> {
        while goes_on(self.crowd.phase.get()) {
            self.receive_until(Instant::now() + LOOK_INTERVAL).await?;
        }
        Ok(())
    }

    async fn receive_until(&mut self, until: Instant) -> anyhow::Result<()> {
        while let Some(stanza) = self.stream.next(until).await? {
            self.handle(&stanza);
        }
        Ok(())
    }

    /// Acts at random times while the measurement runs.
    async fn act(&mut self) -> anyhow::Result<()> {
        let Phase::Acting { end } = self.crowd.phase.get() else { return Ok(()) };
        // each phone begins somewhere in its cycle
        let part = self.draw_time(SLEEP_SECONDS).mul_f64(self.random.random());
        let mut bedtime = if self.is_phone() { Instant::now() + part } else { end };
        if self.is_phone() && self.random.random() {
            bedtime = self.sleep(bedtime.min(end)).await?;
        }
        while Instant::now() < end {
            let speed = self.crowd.options.speed;
            let (action, due) = next_action(&mut self.random, speed, Instant::now());
            self.receive_until(due.min(bedtime).min(end)).await?;
            if due < bedtime.min(end) {
                // boxed, because a login needs far more memory than the rest of this task
                Box::pin(self.take_action(action, due)).await?;
            } else if bedtime < end {
                let night = self.draw_time(SLEEP_SECONDS).saturating_sub(self.resumption_time);
                let morning = Instant::now() + night;
                // all phones wake soon after the measurement
                bedtime = self.sleep(morning.min(end + LOOK_INTERVAL)).await?;
            }
        }
        self.receive_while(|phase| phase == Phase::Acting { end }).await
    }

    /// Loses the connection, and resumes at `morning`. Returns the time of the next sleep.
    async fn sleep(&mut self, morning: Instant) -> anyhow::Result<Instant> {
        self.stream.lose_connection();
        sleep_until(morning).await;
        let is_resumed = Box::pin(self.resume()).await?;
        ensure!(is_resumed, "the server refuses to resume the stream");
        self.resumption_time = morning.elapsed();
        Ok(Instant::now() + self.draw_time(SLEEP_SECONDS))
    }

    /// Resumes the stream at any server. Returns `false` if the server refuses.
    async fn resume(&mut self) -> anyhow::Result<bool> {
        let server = self.draw_server();
        let client = self.crowd.dialer.authenticate(self.number, server).await?;
        let is_resumed = self.stream.resume(client).await?;
        if is_resumed {
            self.note_ready();
            self.crowd.counts.borrow_mut().resumptions += 1;
        } else {
            // a refused client must not ask for that stream again
            self.ready_at = None;
        }
        Ok(is_resumed)
    }

    async fn take_action(&mut self, action: Action, due: Instant) -> anyhow::Result<()> {
        self.crowd.counts.borrow_mut().actions[action as usize] += 1;
        let (recipient, to) = match action {
            Action::Chat => {
                let Crowd { dialer, options, .. } = &*self.crowd;
                let (account, address) =
                    random_contact(&mut self.random, dialer, self.number, options.contacts);
                (Recipient::Account(account), address)
            }
            Action::WriteInRoom => (Recipient::Room(self.number / OCCUPANTS), self.room()),
            Action::ChangePresence => {
                self.stream.send(stanzas::presence(&self.random.random::<u32>().to_string()));
                return Ok(());
            }
            Action::LogInAnew => {
                self.stream.close().await?;
                // a steered device comes back and repeats them; in any other load they count as missing
                let must_repeat = self.crowd.options.steered.is_some()
                    && self.stream.has_unacknowledged_messages();
                ensure!(!must_repeat, "the connection has failed during the logout");
                self.crowd.places.borrow_mut()[self.number] = None;
                sleep_until(Instant::now() + self.draw_time(AWAY_SECONDS)).await;
                return self.log_in_anew().await;
            }
        };
        let id = self.new_id(recipient, Some(due));
        let is_for_room = matches!(recipient, Recipient::Room(_));
        self.stream.send(stanzas::text(is_for_room, &to, &id, &mut self.random));
        Ok(())
    }

    fn new_id(&self, recipient: Recipient, due: Option<Instant>) -> String {
        self.crowd.ledger.borrow_mut().add(Entry { sender: self.number, recipient, due })
    }

    async fn log_in_anew(&mut self) -> anyhow::Result<()> {
        self.ready_at = None;
        let server = self.draw_server();
        let client = self.crowd.dialer.login_after(self.number, server).await?;
        self.stream = Stream::enable(client).await?;
        self.go_online().await?;
        self.crowd.counts.borrow_mut().finished_logins += 1;
        Ok(())
    }

    /// Gets the roster and the keys, becomes available, enters the room, and catches up.
    async fn go_online(&mut self) -> anyhow::Result<()> {
        let mut after = self.archive_id.clone();
        for request in stanzas::first_requests() {
            self.stream.send(request);
        }
        self.wait_for(|stanza| attribute(stanza, "id") == Some("roster")).await?;
        self.stream.send(stanzas::presence(""));
        self.stream.send(stanzas::room_entry(&format!("{}/{}", self.room(), self.number)));
        self.wait_for(|stanza| stanza.contains("<subject")).await?;
        loop {
            let end = self.ask(stanzas::archive_query(after.as_deref())).await?;
            let last = end.split_once("<last>").and_then(|(_, rest)| rest.split_once('<'));
            let Some((last, _)) = last else { break };
            after = Some(last.to_owned());
            if inner_attribute(&end, "<fin ", "complete") == Some("true") {
                break;
            }
        }
        self.note_ready();
        Ok(())
    }

    /// Returns the result of a request.
    async fn ask(&mut self, request: String) -> anyhow::Result<String> {
        let id = attribute(&request, "id").map(str::to_owned);
        self.stream.send(request);
        let answer = self.wait_for(|stanza| attribute(stanza, "id") == id.as_deref()).await?;
        ensure!(attribute(&answer, "type") == Some("result"), "{answer}");
        Ok(answer)
    }

    async fn wait_for(&mut self, is_wanted: impl Fn(&str) -> bool) -> anyhow::Result<String> {
        let deadline = Instant::now() + RESPONSE_TIME_MAX;
        loop {
            let stanza = self.stream.next(deadline).await?.context("the server does not answer")?;
            self.handle(&stanza);
            if is_wanted(&stanza) {
                return Ok(stanza);
            }
        }
    }

    fn handle(&mut self, stanza: &str) {
        let crowd = Rc::clone(&self.crowd);
        crowd.received.set(crowd.received.get() + 1);
        match (stanza.starts_with("<message"), attribute(stanza, "type")) {
            (true, Some("error")) => crowd.counts.borrow_mut().bounced += 1,
            (true, Some("headline")) => crowd.counts.borrow_mut().device_lists += 1,
            (true, kind) => self.handle_message(stanza, kind == Some("groupchat")),
            (false, Some("get" | "set")) => {
                let id = attribute(stanza, "id").unwrap_or_default();
                self.stream.send(stanzas::result(stanza, id, attribute(stanza, "from")));
            }
            (false, _) => {}
        }
    }

    fn handle_message(&mut self, message: &str, is_of_room: bool) {
        let Some(id) = id_in(message) else { return };
        let result_id = inner_attribute(message, "<result ", "id");
        let archive_id = result_id.or_else(|| inner_attribute(message, "<stanza-id ", "id"));
        // a live message during a login is ahead of the catching up, which may yet fail
        let has_earlier_ones = result_id.is_some() || self.ready_at.is_some();
        if let Some(archive_id) = archive_id.filter(|_| has_earlier_ones && !is_of_room) {
            self.archive_id = Some(archive_id.to_owned());
        }
        // what a resumed stream repeats may have a delay too, but must be in order and come once
        let is_old =
            result_id.is_some() || (self.ready_at.is_none() && message.contains("<delay "));
        let way = if is_old {
            Way::CatchingUp
        } else if message.contains("urn:xmpp:carbons:2") {
            Way::Carbon
        } else {
            Way::Live
        };
        let doubled = self.crowd.ledger.borrow().doubled;
        let new = self.crowd.ledger.borrow_mut().note_arrival(id, self.number, way);
        if doubled < PRINTED_REPEATS_MAX && self.crowd.ledger.borrow().doubled > doubled {
            eprintln!("{} has got this twice: {message:?}", self.crowd.dialer.jid(self.number));
        }
        let Some(Entry { sender, recipient, due: Some(due) }) = new else { return };
        if self.ready_at.is_some_and(|ready_at| ready_at <= due) {
            let micros = u64::try_from(due.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.crowd.delays.borrow_mut().saturating_record(micros);
        }
        if recipient == Recipient::Account(self.number / DEVICES) {
            let author = Recipient::Account(sender / DEVICES);
            let to = self.crowd.dialer.jid(sender);
            self.stream.send(stanzas::receipt(&to, &self.new_id(author, None), id));
            if !self.is_phone() {
                self.stream.send(stanzas::marker(&to, &self.new_id(author, None), id));
            }
        }
    }
}

/// An attribute of the first element in `xml` whose tag has this beginning.
fn inner_attribute<'a>(xml: &'a str, beginning: &str, name: &str) -> Option<&'a str> {
    let text = xml.as_bytes().get(memchr::memmem::find(xml.as_bytes(), beginning.as_bytes())?..)?;
    scan::Element { text, name: &[] }.attribute(name)
}
