//! Pairs of clients chat: in a closed loop, where every message is answered, or at a fixed rate.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt::Write as _;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use hdrhistogram::Histogram;
use jabiru::net::socket::Socket;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::{JoinSet, LocalSet, yield_now};

use crate::account::Received;
use crate::client::{Client, Dialer};
use crate::machine::{Usage, own_cpu_time, usage};
use crate::managed::ManagedClient;
use crate::phones::stanzas::{ENABLE_CARBONS, STORE, beside_body};
use crate::report::Report;
use crate::sessions::log_all_in;
use crate::{Target, scan};

/// Time limit for the last messages to arrive after the measurement.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// Pause of [`send_at_rate`] while no message is due. It limits the precision of the measured
/// delays, together with the kernel's timer, which adds about the same time.
const POLL_INTERVAL: Duration = Duration::from_micros(20);

/// Number of senders of [`send_at_rate`] that read their acknowledgements as they arrive. Looking
/// after all of them would delay the messages.
const WATCHED_SENDERS: usize = 10;

/// Number of idle sessions of each account.
const IDLE_RESOURCES: usize = 20;

/// Options of the measurement.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct Chat {
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 10)]
    pub seconds: u64,
    /// Duration of the load before the measurement, in seconds.
    #[arg(long, default_value_t = 2)]
    pub warm: u64,
    /// Number of messages in transit for each pair, in a closed loop.
    #[arg(long, default_value_t = 1)]
    pub window: usize,
    /// Length of the message text. With 300 characters, a message has about 470 bytes, like those
    /// of current clients.
    #[arg(long, default_value_t = 300)]
    pub body: usize,
    /// Messages have the further elements that current clients send: a request for a receipt, a
    /// marker, an id, a chat state and a hint.
    #[arg(long, conflicts_with = "bare")]
    pub real: bool,
    /// Each account has a second device, which gets carbons.
    #[arg(long, conflicts_with = "bare")]
    pub second_devices: bool,
    /// Number of additional idle sessions, 20 for each account. Their accounts follow those that
    /// chat.
    #[arg(long, default_value_t = 0)]
    pub idle: usize,
    /// Use stream management (XEP-0198), as current clients do.
    #[arg(long)]
    pub managed: bool,
    /// With `--managed`: do not ask for streams that can be resumed.
    #[arg(long, requires = "managed")]
    pub without_resumption: bool,
    /// Connect to `jabiru-load relay` instead of a server; with `--managed`, to `jabiru-load bare-node`.
    #[arg(long)]
    pub bare: bool,
}

/// State that all clients share.
pub struct Shared {
    pub started: Instant,
    pub is_measuring: Cell<bool>,
    pub is_over: Cell<bool>,
    /// See [`Chat::real`].
    is_real: Cell<bool>,
    /// Number of messages received during the measurement.
    pub received: Cell<u64>,
    /// Number of messages that a server has returned as errors.
    pub bounced: Cell<u64>,
    pub sent: Cell<u64>,
    /// Number of messages to second devices during the measurement.
    carbons: Cell<u64>,
    /// Number of messages received since the start, without duplicates.
    arrived: Cell<u64>,
    doubled: Cell<u64>,
    overtaken: Cell<u64>,
    latency: RefCell<Histogram<u64>>,
    /// The time that the acknowledgements of recipients take.
    ack_delay: Cell<Duration>,
    /// The time from a message to its acknowledgement.
    ack_latency: RefCell<Histogram<u64>>,
}

/// A client that writes to another client, and counts the messages that it receives.
pub struct ChatClient {
    pub socket: Socket,
    pub buffer: bytes::BytesMut,
    pub to: String,
    pub body: Rc<str>,
    pub shared: Rc<Shared>,
    pub sent: u64,
    pub received: Received,
    ack_state: Option<AckState>,
    out: String,
}

/// State of stream management (XEP-0198): the number of received stanzas, and whether the server
/// has requested an acknowledgement.
#[derive(Debug, Default)]
pub struct AckState {
    stanzas: u32,
    is_ack_requested: bool,
    acknowledged: u32,
    /// When each unacknowledged message was due.
    unacknowledged: VecDeque<u64>,
}

impl AckState {
    fn record(&mut self, element: &scan::Element<'_>, shared: &Shared) {
        match element.name {
            b"message" | b"presence" | b"iq" => self.stanzas = self.stanzas.wrapping_add(1),
            b"r" => self.is_ack_requested = true,
            b"a" => {
                let h = element.attribute("h").and_then(|h| h.parse().ok());
                while h.is_some_and(|h: u32| h > self.acknowledged)
                    && let Some(due) = self.unacknowledged.pop_front()
                {
                    self.acknowledged += 1;
                    if shared.is_measuring.get() {
                        let took = shared.micros().saturating_sub(due);
                        shared.ack_latency.borrow_mut().saturating_record(took);
                    }
                }
            }
            _ => {}
        }
    }
}

impl Shared {
    pub fn new() -> anyhow::Result<Rc<Shared>> {
        Ok(Rc::new(Shared {
            started: Instant::now(),
            is_measuring: Cell::new(false),
            is_over: Cell::new(false),
            is_real: Cell::new(false),
            received: Cell::new(0),
            bounced: Cell::new(0),
            sent: Cell::new(0),
            carbons: Cell::new(0),
            arrived: Cell::new(0),
            doubled: Cell::new(0),
            overtaken: Cell::new(0),
            ack_delay: Cell::default(),
            // up to a minute, in microseconds
            latency: RefCell::new(Histogram::new_with_max(60_000_000, 3)?),
            ack_latency: RefCell::new(Histogram::new_with_max(60_000_000, 3)?),
        }))
    }

    pub fn micros(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub fn record(&self, received: &mut Received, id: &str) {
        let Some((number, time)) = id.split_once('.') else { return };
        let (Ok(number), Ok(time)) = (number.parse(), time.parse::<u64>()) else { return };
        let before = (received.count, received.doubled, received.overtaken);
        received.record(number);
        add(&self.arrived, received.count - before.0);
        add(&self.doubled, received.doubled - before.1);
        add(&self.overtaken, received.overtaken - before.2);
        if self.is_measuring.get() {
            add(&self.received, 1);
            let took = self.micros().saturating_sub(time);
            // longer than a minute counts as a minute
            self.latency.borrow_mut().saturating_record(took);
        }
    }
}

pub fn add(cell: &Cell<u64>, count: u64) {
    cell.set(cell.get() + count);
}

impl ChatClient {
    pub fn new(client: Client, to: String, body: &Rc<str>, shared: &Rc<Shared>) -> ChatClient {
        let Client { socket, buffer, is_managed, .. } = client;
        ChatClient {
            socket,
            buffer,
            ack_state: is_managed.then(AckState::default),
            to,
            body: Rc::clone(body),
            shared: Rc::clone(shared),
            sent: 0,
            received: Received::default(),
            out: String::new(),
        }
    }

    /// Adds a message to the output. `due`: the time at which it should be sent, in microseconds
    /// since the start.
    fn queue_message(&mut self, due: u64) {
        self.sent += 1;
        add(&self.shared.sent, 1);
        self.ack_state.iter_mut().for_each(|state| state.unacknowledged.push_back(due));
        let (number, to, body) = (self.sent, &self.to, &self.body);
        // writing to a String cannot fail
        let _ = write!(
            self.out,
            "<message type='chat' id='{number}.{due}' to='{to}'><body>{body}</body>"
        );
        if self.shared.is_real.get() {
            self.out += &beside_body(&format!("{number}.{due}"), true);
            self.out += STORE;
        }
        self.out += "</message>";
    }

    async fn write(&mut self) -> anyhow::Result<()> {
        if let Some(ack_state) = &mut self.ack_state {
            if !self.out.is_empty() {
                self.out.push_str("<r xmlns='urn:xmpp:sm:3'/>");
            }
            if std::mem::take(&mut ack_state.is_ack_requested) {
                let _ = write!(self.out, "<a xmlns='urn:xmpp:sm:3' h='{}'/>", ack_state.stanzas);
            }
        }
        if !self.out.is_empty() {
            self.socket.write_all(self.out.as_bytes()).await?;
            self.socket.flush().await?;
            self.out.clear();
        }
        Ok(())
    }

    /// Processes the complete stanzas in the buffer. Returns the number of messages among them.
    fn process_input(&mut self) -> u64 {
        let mut count = 0;
        while let Some((element, end)) = scan::next(&self.buffer) {
            if let Some(ack_state) = &mut self.ack_state {
                ack_state.record(&element, &self.shared);
            }
            if element.is("message") && element.is_error() {
                add(&self.shared.bounced, 1);
            } else if element.is("message")
                && let Some(id) = element.attribute("id")
            {
                self.shared.record(&mut self.received, id);
                count += 1;
            }
            let _ = self.buffer.split_to(end);
        }
        count
    }

    async fn read(&mut self) -> anyhow::Result<()> {
        self.buffer.reserve(8_192);
        match self.socket.read_buf(&mut self.buffer).await? {
            0 => anyhow::bail!("the server has closed the stream"),
            _ => Ok(()),
        }
    }

    /// Processes what has arrived, if an acknowledgement is due.
    fn look_for_ack(&mut self) -> anyhow::Result<()> {
        if self.ack_state.as_ref().is_some_and(|state| !state.unacknowledged.is_empty()) {
            let read = pin!(self.read()).poll(&mut Context::from_waker(Waker::noop()));
            if let Poll::Ready(read) = read {
                read?;
                self.process_input();
            }
        }
        Ok(())
    }

    /// Sends `first` messages, and answers each received message with another one until the
    /// measurement is over. After that, only receives.
    pub async fn send_and_reply(mut self, first: usize) -> anyhow::Result<()> {
        for _ in 0..first {
            let now = self.shared.micros();
            self.queue_message(now);
        }
        self.write().await?;
        loop {
            self.read().await?;
            let message_count = self.process_input();
            if !self.shared.is_over.get() {
                let now = self.shared.micros();
                (0..message_count).for_each(|_| self.queue_message(now));
            }
            self.write().await?;
        }
    }

    /// Like [`Self::receive`], but each acknowledgement takes its time to reach the server.
    async fn receive_far_away(mut self) -> anyhow::Result<()> {
        let mut answers = VecDeque::<(Instant, u32)>::new();
        loop {
            let (due, count) = answers.front().copied().unwrap_or((Instant::now(), 0));
            tokio::select! {
                read = self.read() => read?,
                () = tokio::time::sleep_until(due.into()), if !answers.is_empty() => {
                    answers.pop_front();
                    let answer = format!("<a xmlns='urn:xmpp:sm:3' h='{count}'/>");
                    self.socket.write_all(answer.as_bytes()).await?;
                    self.socket.flush().await?;
                }
            }
            self.process_input();
            if let Some(state) = &mut self.ack_state
                && std::mem::take(&mut state.is_ack_requested)
            {
                answers.push_back((Instant::now() + self.shared.ack_delay.get(), state.stanzas));
            }
        }
    }

    /// Receives messages and sends none.
    pub async fn receive(mut self) -> anyhow::Result<()> {
        loop {
            self.read().await?;
            self.process_input();
            self.write().await?;
        }
    }
}

/// Sends one message per `interval`, regardless of what arrives. The senders take turns.
/// The first message is due at `begin`.
pub async fn send_at_rate(
    mut senders: Vec<ChatClient>,
    begin: Duration,
    interval: Duration,
) -> anyhow::Result<()> {
    let Some(shared) = senders.first().map(|sender| Rc::clone(&sender.shared)) else {
        return Ok(());
    };
    let (mut due, mut turn) = (begin, 0);
    while !shared.is_over.get() {
        if shared.started.elapsed() < due {
            // the timer of the runtime can be a millisecond late, and a loop without any pause
            // would keep the kernel from its own work
            std::thread::sleep(POLL_INTERVAL);
            yield_now().await;
            senders.iter_mut().take(WATCHED_SENDERS).try_for_each(ChatClient::look_for_ack)?;
            continue;
        }
        let sender = &mut senders[turn];
        sender.queue_message(u64::try_from(due.as_micros()).unwrap_or(u64::MAX));
        sender.write().await?;
        due += interval;
        turn = (turn + 1) % senders.len();
    }
    let mut receivers = JoinSet::new();
    // the senders still receive messages that the server returns as errors
    senders.into_iter().for_each(|sender| drop(receivers.spawn_local(sender.receive())));
    match receivers.join_next().await {
        Some(ended) => ended?,
        None => Ok(()),
    }
}

/// Connects all clients of a chat, and makes them available. With `--bare`, the clients only
/// connect to the relay or the bare nodes.
pub async fn connect_clients(target: &Target, chat: &Chat) -> anyhow::Result<Vec<Client>> {
    let count = target.users / 2 * 2;
    if !chat.bare {
        let mut clients = log_all_in(target, count).await?;
        for client in &mut clients {
            client.send("<presence/>").await?;
            client.read_until("presence").await?;
            if chat.managed {
                client.enable_stream_management(!chat.without_resumption).await?;
            }
        }
        return Ok(clients);
    }
    let dialer = Dialer::new(target)?;
    let mut clients = Vec::new();
    for number in 0..count {
        let mut tcp = dialer.dial(number, 0).await?;
        // the relay wants to know the pair
        tcp.write_u64(if chat.managed { number } else { number / 2 } as u64).await?;
        let (jid, is_managed) = (dialer.jid(number), chat.managed);
        let mut client = Client { jid, is_managed, ..Client::new(Socket::Plain(tcp)) };
        if is_managed {
            client.read_until("ready").await?;
        }
        clients.push(client);
    }
    Ok(clients)
}

/// Logs in the additional idle sessions (`--idle`).
async fn log_in_idle(target: &Target, count: usize) -> anyhow::Result<Vec<Client>> {
    let first = target.first + target.users;
    let others = Target { first, users: count, resources: IDLE_RESOURCES, ..target.clone() };
    log_all_in(&others, count).await
}

/// Logs in a further device of each account, at another server than the first.
async fn log_in_second_devices(target: &Target) -> anyhow::Result<Vec<ManagedClient>> {
    let dialer = Dialer::new(target)?;
    let mut devices = Vec::new();
    for number in 0..target.users {
        let mut client = dialer.authenticate(number, 1).await?;
        dialer.bind(&mut client, target.users + number).await?;
        let mut device = ManagedClient::enable(client, true).await?;
        device.client.send(&format!("{ENABLE_CARBONS}<presence/>")).await?;
        device.wait_for(|stanza| stanza.starts_with("<presence")).await?;
        devices.push(device);
    }
    Ok(devices)
}

async fn count_carbons(mut device: ManagedClient, shared: Rc<Shared>) -> anyhow::Result<()> {
    loop {
        let is_message = device.next().await?.starts_with("<message");
        add(&shared.carbons, u64::from(is_message && shared.is_measuring.get()));
    }
}

pub fn body(chat: &Chat) -> Rc<str> {
    "x".repeat(chat.body).into()
}

/// Runs the command `chat`: each message is answered with another one.
pub async fn run_closed_loop(target: &Target, chat: &Chat) -> anyhow::Result<()> {
    let shared = Shared::new()?;
    let _idle = log_in_idle(target, chat.idle).await?;
    let clients = connect_clients(target, chat).await?;
    let jids: Vec<String> = clients.iter().map(|client| client.jid.clone()).collect();
    let mut chat_clients = Vec::new();
    for (number, client) in clients.into_iter().enumerate() {
        chat_clients.push(ChatClient::new(client, jids[number ^ 1].clone(), &body(chat), &shared));
    }
    let window = chat.window;
    let tasks = chat_clients.into_iter().enumerate().map(|(number, chat_client)| {
        chat_client.send_and_reply(if number % 2 == 0 { window } else { 0 })
    });
    measure(target, chat, &shared, tasks).await
}

/// Runs the command `rate`: messages are sent at a fixed rate.
pub async fn run_fixed_rate(
    target: &Target,
    chat: &Chat,
    rate: u64,
    ack_delay: Duration,
) -> anyhow::Result<()> {
    let shared = Shared::new()?;
    let clients = connect_clients(target, chat).await?;
    let jids: Vec<String> = clients.iter().map(|client| client.jid.clone()).collect();
    shared.ack_delay.set(ack_delay);
    let interval = Duration::from_secs(1) / u32::try_from(rate.max(1))?;
    let (mut senders, mut tasks) = (Vec::new(), Vec::<ClientTask>::new());
    for (number, client) in clients.into_iter().enumerate() {
        let chat_client = ChatClient::new(client, jids[number ^ 1].clone(), &body(chat), &shared);
        match number % 2 {
            0 => senders.push(chat_client),
            _ if !ack_delay.is_zero() && number / 2 >= WATCHED_SENDERS => {
                tasks.push(Box::pin(chat_client.receive_far_away()));
            }
            _ => tasks.push(Box::pin(chat_client.receive())),
        }
    }
    tasks.push(Box::pin(send_at_rate(senders, shared.started.elapsed(), interval)));
    measure(target, chat, &shared, tasks.into_iter()).await
}

/// The work of one or several clients during a measurement.
pub type ClientTask = Pin<Box<dyn Future<Output = anyhow::Result<()>>>>;

/// Runs `tasks`, measures after a warm-up, waits for the last messages, and prints the results.
pub async fn measure<T>(
    target: &Target,
    chat: &Chat,
    shared: &Rc<Shared>,
    tasks: impl Iterator<Item = T>,
) -> anyhow::Result<()>
where
    T: Future<Output = anyhow::Result<()>> + 'static,
{
    let local = LocalSet::new();
    let mut running = JoinSet::new();
    shared.is_real.set(chat.real);
    if chat.second_devices {
        for device in log_in_second_devices(target).await? {
            running.spawn_local_on(count_carbons(device, Rc::clone(shared)), &local);
        }
    }
    tasks.for_each(|task| drop(running.spawn_local_on(task, &local)));
    let (seconds, used, own_cpu) = local
        .run_until(async {
            let sleep = |seconds: u64| tokio::time::sleep(Duration::from_secs(seconds));
            wait_while_running(&mut running, sleep(chat.warm)).await?;
            let (before, own_before) = (usage(&target.pid), own_cpu_time());
            let begin = Instant::now();
            shared.is_measuring.set(true);
            wait_while_running(&mut running, sleep(chat.seconds)).await?;
            shared.is_measuring.set(false);
            let seconds = begin.elapsed().as_secs_f64();
            let (used, own_cpu) = (usage(&target.pid).since(before), own_cpu_time() - own_before);
            shared.is_over.set(true);
            let drain = async {
                while shared.arrived.get() + shared.bounced.get() < shared.sent.get() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                // duplicates arrive late, and a server stores what is unacknowledged at the end
                tokio::time::sleep(Duration::from_millis(200) + 3 * shared.ack_delay.get()).await;
            };
            let _ =
                tokio::time::timeout(DRAIN_TIME_MAX, wait_while_running(&mut running, drain)).await;
            anyhow::Ok((seconds, used, own_cpu))
        })
        .await?;
    print_report(target, shared, seconds, used, own_cpu);
    Ok(())
}

/// Waits for `wait`. Fails if a client ends before that.
async fn wait_while_running(
    running: &mut JoinSet<anyhow::Result<()>>,
    wait: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    tokio::select! {
        () = wait => Ok(()),
        Some(ended) = running.join_next() => {
            ended?.context("a client")?;
            anyhow::bail!("a client has ended");
        }
    }
}

fn print_report(target: &Target, shared: &Shared, seconds: f64, used: Usage, own_cpu: f64) {
    let messages = shared.received.get();
    let mut report = Report::default();
    report.count("messages", messages);
    report.count("carbons", shared.carbons.get());
    report.figure("messages_a_second", messages as f64 / seconds);
    if !target.pid.is_empty() {
        report.figure("cpu_seconds", used.cpu);
        report.figure("messages_a_cpu_second", messages as f64 / used.cpu.max(0.01));
        report.figure("kernel_percent", used.kernel_percent());
    }
    report.figure("own_cpu_share", own_cpu / seconds);
    let latency = shared.latency.borrow();
    for (name, quantile) in [
        ("p50_milliseconds", 0.5),
        ("p99_milliseconds", 0.99),
        ("p99_9_milliseconds", 0.999),
        ("worst_milliseconds", 1.0),
    ] {
        report.figure(name, latency.value_at_quantile(quantile) as f64 / 1_000.0);
    }
    let ack_latency = shared.ack_latency.borrow();
    if !ack_latency.is_empty() {
        report.figure("ack_p50_milliseconds", ack_latency.value_at_quantile(0.5) as f64 / 1_000.0);
        report.figure("ack_p99_milliseconds", ack_latency.value_at_quantile(0.99) as f64 / 1_000.0);
    }
    let accounted_for = shared.arrived.get() + shared.bounced.get();
    report.count("lost", shared.sent.get().saturating_sub(accounted_for));
    report.count("bounced", shared.bounced.get());
    report.count("doubled", shared.doubled.get());
    report.count("overtaken", shared.overtaken.get());
    report.print(target.json);
}
