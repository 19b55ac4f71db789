//! A client that behaves like those of phones and desktops, and records what happens to it.
//!
//! It resumes its stream if it can. Only on a new session does it ask for its roster, by version,
//! and for the messages after the last one that it has. It enters the room again when it learns
//! that it is not in it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jabiru::xml::element::Element;
use jabiru::xmpp::date;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::history::{
    DeviceHistory, DeviceKind, Interruption, Passage, Publication, ROOM, Receipt, Seen, Sent,
    Setback, SetbackKind, Stay,
};
use super::timeline;
use crate::support::wire::{Wire, attribute, trust};

pub const USERS: [&str; 3] = ["ann", "bob", "cyd"];

/// The nickname of visitors in the room.
pub const GUEST: &str = "guest";

/// Ends the text of a message that has no `id`.
const WITHOUT_ID: &str = "-without-id";

pub const PUBSUB: &str = "http://jabber.org/protocol/pubsub";
const EVENT: &str = "http://jabber.org/protocol/pubsub#event";
const CLIENT: &str = "jabber:client";
const MAM: &str = "urn:xmpp:mam:2";
const RSM: &str = "http://jabber.org/protocol/rsm";
const ROSTER: &str = "jabber:iq:roster";
const SM: &str = "urn:xmpp:sm:3";

/// The time between two actions of a device.
const TICK: Duration = Duration::from_millis(150);

/// Time after which a login is tried at another node.
const LOGIN_TIME_MAX: Duration = Duration::from_secs(3);

/// Time after which an unanswered request is repeated. It is longer than a fault, so that a laptop
/// sits that out.
const PATIENCE: Duration = Duration::from_secs(8);

/// What a run asks of all devices, so that a fault finds work under way.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Cue {
    #[default]
    Write,
    /// Phones change their node.
    Roam,
}

/// What all devices of a run share.
#[derive(Default)]
pub struct World {
    /// The addresses of the nodes, whether they run or not.
    pub addresses: Mutex<Vec<SocketAddr>>,
    /// Whether devices send messages, change their status and lose their connections.
    pub is_busy: AtomicBool,
    pub do_phones_roam: bool,
    /// Whether the messages of laptops have no `id`.
    pub lacks_ids: bool,
    /// Three accounts that are contacts, instead of [`USERS`].
    pub users: Vec<String>,
    /// The time between two actions of a device, instead of [`TICK`].
    pub tick: Option<Duration>,
    /// Whether devices also publish items, whether laptops behave like Gajim, and whether
    /// roaming phones stay away for seconds or lose a connection that they have just resumed.
    pub is_demanding: bool,
    /// Whether laptops stay without a connection.
    pub do_laptops_sleep: AtomicBool,
    pub cues: watch::Sender<Cue>,
    /// The former and the new node of the latest request to resume a stream.
    pub resumptions: watch::Sender<Vec<SocketAddr>>,
}

/// How far a device has read an archive.
#[derive(Default)]
struct Bookmark {
    last: Option<String>,
    /// Whether messages after `last` may be missing, so that new ones must not move it.
    is_behind: bool,
    /// The id of the running query, and when it was sent.
    query: Option<(String, Instant)>,
}

pub struct Device {
    world: Arc<World>,
    history: Arc<Mutex<DeviceHistory>>,
    random: StdRng,
    /// The node for the next connection, as an index into the addresses.
    node: usize,
    /// The node that has its session.
    session_address: Option<SocketAddr>,
    resumption_id: Option<String>,
    /// Where its stream has been.
    stays: Vec<Stay>,
    sessions: usize,
    connections: usize,
    available_at: SystemTime,
    entered_at: SystemTime,
    received: u32,
    acknowledged: u32,
    /// The unacknowledged stanzas, each with its index among the sent messages if it is one.
    unacknowledged: VecDeque<(String, Option<usize>)>,
    /// The index of the last message that was unacknowledged after a resumption.
    last_to_resend: Option<usize>,
    output: String,
    bookmarks: BTreeMap<String, Bookmark>,
    roster_version: String,
    /// When the roster was requested, until it has arrived.
    roster_request: Option<Instant>,
    is_in_room: bool,
    entry_request: Option<Instant>,
    requests: usize,
}

pub fn parse(xml: &str) -> Option<Element> {
    Element::parse(xml.as_bytes(), CLIENT).ok()
}

/// A query for the page of `archive` after an id.
pub fn archive_query(id: &str, archive: &str, after: Option<&str>) -> String {
    let to = if archive == ROOM { format!(" to='{ROOM}'") } else { String::new() };
    let after = after.map(|after| format!("<after>{after}</after>")).unwrap_or_default();
    let set = format!("<set xmlns='{RSM}'><max>40</max>{after}</set>");
    format!("<iq type='set' id='{id}'{to}><query xmlns='{MAM}'>{set}</query></iq>")
}

/// A request to the publish-subscribe service.
pub fn pubsub_request(kind: &str, id: &str, content: &str) -> String {
    let pubsub = format!("<pubsub xmlns='{PUBSUB}'>{content}</pubsub>");
    format!("<iq type='{kind}' id='{id}' to='pubsub.localhost'>{pubsub}</iq>")
}

/// The ids of the items in a notification or a result.
pub fn items_in(stanza: &Element) -> Vec<String> {
    let lists = stanza
        .elements()
        .filter_map(|child| child.find("items", EVENT).or(child.find("items", PUBSUB)));
    let ids = lists.flat_map(Element::elements).filter_map(|item| item.attribute("id"));
    ids.map(str::to_owned).collect()
}

/// The `<last/>` of the answer to an archive query, and whether that is the last page.
pub fn page_end(answer: &Element) -> Option<(Option<String>, bool)> {
    let fin = answer.find("fin", MAM)?;
    let last = fin.find("set", RSM).and_then(|set| set.find("last", RSM)).map(Element::own_text);
    Some((last, fin.attribute("complete") == Some("true")))
}

/// The `<forwarded/>` of a carbon copy or an archive result.
fn forwarded_in(outer: &Element) -> Option<&Element> {
    outer.elements().find_map(|child| child.find("forwarded", "urn:xmpp:forward:0"))
}

fn unwrapped(outer: &Element) -> Option<&Element> {
    forwarded_in(outer).map_or(Some(outer), |forwarded| forwarded.find("message", CLIENT))
}

/// The earliest time with which the server has stamped a message. The stamp of a sender has no `from`.
fn stamp_in(outer: &Element) -> Option<SystemTime> {
    let children = outer.elements().chain(unwrapped(outer)?.elements());
    let of_server = children.filter(|child| child.attribute("from").is_some());
    let all = of_server.chain(forwarded_in(outer).into_iter().flat_map(Element::elements));
    let delays = all.filter(|child| child.is("delay", "urn:xmpp:delay"));
    let micros = delays.filter_map(|delay| date::parse(delay.attribute("stamp")?)).min()?;
    Some(UNIX_EPOCH + Duration::from_micros(micros.unsigned_abs()))
}

/// The text that a message brings to `user`, and whether it comes from an archive.
pub fn seen_in(outer: &Element, user: &str) -> Option<(Seen, bool)> {
    let message = unwrapped(outer)?;
    let archive = if message.attribute("type") == Some("groupchat") { ROOM } else { user };
    let result = outer.find("result", MAM);
    let id = result.or_else(|| message.find("stanza-id", "urn:xmpp:sid:0"));
    let id = id.and_then(|id| id.attribute("id")).map(str::to_owned);
    let text = message.find("body", CLIENT)?.own_text();
    Some((Seen { archive: archive.to_owned(), id, text }, result.is_some()))
}

/// The addresses in a roster or a roster push, with the roster's version.
pub fn roster_in(iq: &Element) -> Option<(Vec<String>, &str)> {
    let query = iq.find("query", ROSTER)?;
    let contacts = query.elements().filter_map(|item| item.attribute("jid")).map(str::to_owned);
    Some((contacts.collect(), query.attribute("ver").unwrap_or_default()))
}

impl Device {
    pub fn new(
        world: Arc<World>,
        history: Arc<Mutex<DeviceHistory>>,
        node: usize,
        seed: u64,
    ) -> Self {
        Self {
            world,
            history,
            random: StdRng::seed_from_u64(seed),
            node,
            session_address: None,
            resumption_id: None,
            stays: Vec::new(),
            sessions: 0,
            connections: 0,
            available_at: UNIX_EPOCH,
            entered_at: UNIX_EPOCH,
            received: 0,
            acknowledged: 0,
            unacknowledged: VecDeque::new(),
            last_to_resend: None,
            output: String::new(),
            bookmarks: BTreeMap::new(),
            roster_version: String::new(),
            roster_request: None,
            is_in_room: false,
            entry_request: None,
            requests: 0,
        }
    }

    fn history(&self) -> MutexGuard<'_, DeviceHistory> {
        self.history.lock().expect("no panic")
    }

    fn note(&self, what: &str) {
        timeline::note(&self.history().nickname(), what);
    }

    fn note_stanza(&self, verb: &str, name: &str) {
        timeline::note_stanza(&self.history().nickname(), verb, name);
    }

    fn passage(&self) -> Passage {
        Passage { node: self.session_address.expect("a connection").ip(), at: SystemTime::now() }
    }

    fn interrupt(&self, what: String) {
        let jid = self.history().jid();
        self.notice(jid, what);
    }

    /// Records an interruption of the device `jid`.
    fn notice(&self, jid: String, what: String) {
        self.note(&format!("notices: {what}"));
        self.history().interruptions.push(Interruption { jid, at: SystemTime::now(), what });
    }

    fn record_setback(&self, kind: SetbackKind) {
        let setback = Setback { kind, at: SystemTime::now(), stays: self.stays.clone() };
        self.history().setbacks.push(setback);
    }

    fn is_roaming(&self) -> bool {
        self.world.do_phones_roam
            && self.world.is_busy.load(Ordering::Relaxed)
            && self.history().kind == DeviceKind::Phone
    }

    /// Whether it stamps what it sends again, and takes a stream error for the end of its session.
    fn is_like_gajim(&self) -> bool {
        self.world.is_demanding && self.history().kind == DeviceKind::Laptop
    }

    fn has_bad_reception(&mut self) -> bool {
        self.world.is_demanding && self.is_roaming() && self.random.random_ratio(1, 4)
    }

    /// Whether it loses the connection on which it was about to send messages again. That happens
    /// at most once for a message.
    fn fails_to_resend(&mut self) -> bool {
        let last = self.unacknowledged.iter().filter_map(|(_, index)| *index).max();
        let is_new = last > self.last_to_resend;
        self.last_to_resend = self.last_to_resend.max(last);
        is_new
            && self.world.is_demanding
            && self.world.do_phones_roam
            && self.random.random_ratio(2, 3)
    }

    fn is_asleep(&self) -> bool {
        self.world.do_laptops_sleep.load(Ordering::Relaxed)
            && self.history().kind == DeviceKind::Laptop
    }

    /// Runs until its task is aborted.
    pub async fn run(mut self) {
        let user = self.history().user.clone();
        loop {
            let addresses = self.world.addresses.lock().expect("no panic").clone();
            let address = addresses[self.node % addresses.len()];
            if let Ok(Ok(mut wire)) =
                timeout(LOGIN_TIME_MAX, Wire::authenticate(&trust(), address, &user)).await
            {
                match self.converse(&mut wire, address).await {
                    Ok(()) => self.note("drops its connection"),
                    Err(error) => {
                        self.note(&format!("loses its connection: {}", error.kind()));
                        self.record_setback(SetbackKind::Disconnection);
                    }
                }
            }
            self.node = self.random.random_range(0..60);
            let ticks = if self.has_bad_reception() { self.random.random_range(2..14) } else { 1 };
            sleep(ticks * TICK).await;
            while self.is_asleep() {
                sleep(TICK).await;
            }
        }
    }

    /// Resumes the session, or begins a new one.
    async fn begin(&mut self, wire: &mut Wire, address: SocketAddr) -> io::Result<()> {
        let node = timeline::node_at(address);
        self.output.clear();
        let earlier_stays = self.stays.len();
        self.stays.push(Stay { node: address.ip(), since: SystemTime::now(), until: None });
        if let Some(id) = &self.resumption_id {
            wire.send(&format!("<resume xmlns='{SM}' previd='{id}' h='{}'/>", self.received))
                .await?;
            self.note(&format!("asks {node} to resume"));
            self.world
                .resumptions
                .send_replace(self.session_address.into_iter().chain([address]).collect());
            let answer = wire.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            self.note_acknowledgement(&answer);
            if answer.starts_with("<resumed") {
                for stay in &mut self.stays[..earlier_stays] {
                    stay.until.get_or_insert_with(SystemTime::now);
                }
                self.output = self.unacknowledged.iter().map(|(xml, _)| xml.as_str()).collect();
                self.note(&format!(
                    "has resumed, and sends {} stanzas again",
                    self.unacknowledged.len()
                ));
                if self.is_like_gajim() {
                    let stamped =
                        "</body><delay xmlns='urn:xmpp:delay' stamp='2027-01-01T00:00:00Z'/>";
                    self.output = self.output.replace("</body>", stamped);
                }
                for index in self.unacknowledged.iter().filter_map(|(_, index)| *index) {
                    self.history().sent[index].is_resent = true;
                }
                return Ok(());
            } else if !answer.starts_with("<failed") {
                return Err(io::Error::other(answer));
            }
            self.note(&format!("is refused: {answer}"));
            self.resumption_id = None;
        }
        let (user, resource, kind) = {
            let history = self.history();
            (history.user.clone(), history.resource(), history.kind)
        };
        wire.bind(&resource).await?;
        wire.send(&format!("<enable xmlns='{SM}' resume='true'/>")).await?;
        let enabled = wire.expect("<enabled").await?;
        self.resumption_id = attribute(&enabled, "id").map(str::to_owned);
        (self.received, self.acknowledged, self.sessions) = (0, 0, self.sessions + 1);
        // as its user would see, these were not sent
        self.unacknowledged.clear();
        (self.is_in_room, self.entry_request) = (false, None);
        self.fall_behind(&user);
        self.fall_behind(ROOM);
        self.history().available_since = None;
        (self.available_at, self.entered_at) = (SystemTime::now(), SystemTime::now());
        self.history().occupants.clear();
        self.note(&format!("has logged in at {node}"));
        if self.sessions > 1 {
            self.interrupt("a new session".to_owned());
            self.record_setback(SetbackKind::Login);
        }
        self.stays.drain(..earlier_stays);
        if kind != DeviceKind::Reader {
            self.history().statuses.clear();
            self.send(
                "<iq type='set' id='carbons'><enable xmlns='urn:xmpp:carbons:2'/></iq>".into(),
            );
            self.request_roster();
            self.send_status();
        }
        Ok(())
    }

    async fn converse(&mut self, wire: &mut Wire, address: SocketAddr) -> io::Result<()> {
        timeout(PATIENCE, self.begin(wire, address)).await??;
        self.session_address = Some(address);
        self.connections += 1;
        if self.fails_to_resend() || self.has_bad_reception() {
            return Ok(());
        }
        for index in self.unacknowledged.iter().filter_map(|(_, index)| *index) {
            self.history().sent[index].writes.push(self.passage());
        }
        let kind = self.history().kind;
        let mut cues = self.world.cues.subscribe();
        let (mut next_tick, mut heard) = (Instant::now(), Instant::now());
        while !self.is_asleep() {
            if heard.elapsed() >= PATIENCE {
                return Err(io::ErrorKind::TimedOut.into());
            }
            if !self.output.is_empty() {
                wire.send(&std::mem::take(&mut self.output)).await?;
            }
            tokio::select! {
                biased;
                element = wire.next() => {
                    heard = Instant::now();
                    self.receive(&element?.ok_or(io::ErrorKind::UnexpectedEof)?);
                    continue;
                }
                _ = cues.changed() => {
                    if *cues.borrow() == Cue::Roam && kind == DeviceKind::Phone {
                        break;
                    }
                }
                () = sleep_until(next_tick) => {}
            }
            let tick = self.world.tick.unwrap_or(TICK);
            let spread =
                if self.world.is_demanding { self.random.random_range(0.5..1.5) } else { 1.0 };
            next_tick = Instant::now() + tick.mul_f64(spread);
            let is_busy = self.world.is_busy.load(Ordering::Relaxed);
            let ticks_per_connection = if self.world.is_demanding { 8 } else { 25 };
            if self.is_roaming() && self.random.random_ratio(1, ticks_per_connection) {
                break;
            }
            self.repeat_requests(kind);
            if is_busy && kind != DeviceKind::Reader {
                self.act();
            }
            self.output += &format!("<r xmlns='{SM}'/>");
        }
        Ok(())
    }

    fn send(&mut self, xml: String) {
        self.output += &xml;
        self.unacknowledged.push_back((xml, None));
    }

    fn new_name(&mut self, prefix: &str) -> String {
        self.requests += 1;
        format!("{prefix}-{}-{}", self.history().resource(), self.requests)
    }

    fn fall_behind(&mut self, archive: &str) {
        let bookmark = self.bookmarks.entry(archive.to_owned()).or_default();
        (bookmark.is_behind, bookmark.query) = (true, None);
        self.history().is_catching_up = true;
    }

    fn request_roster(&mut self) {
        self.roster_request = Some(Instant::now());
        let query = format!("<query xmlns='{ROSTER}' ver='{}'/>", self.roster_version);
        self.send(format!("<iq type='get' id='roster'>{query}</iq>"));
    }

    fn send_status(&mut self) {
        let status = self.new_name("status");
        self.send(format!("<presence><status>{status}</status></presence>"));
        self.note_stanza("shows", &status);
        self.history().status = status;
    }

    /// Sends the requests that are due, or that have got no answer.
    fn repeat_requests(&mut self, kind: DeviceKind) {
        let is_overdue = |since: Instant| since.elapsed() > PATIENCE;
        let is_reader = kind == DeviceKind::Reader;
        if !is_reader && !self.is_in_room && self.entry_request.is_none_or(is_overdue) {
            self.entry_request = Some(Instant::now());
            let x = "<x xmlns='http://jabber.org/protocol/muc'><history maxstanzas='0'/></x>";
            self.send(format!("<presence to='{}'>{x}</presence>", self.occupant()));
        }
        if self.roster_request.is_some_and(is_overdue) {
            self.request_roster();
        }
        for archive in self.bookmarks.keys().cloned().collect::<Vec<_>>() {
            let Bookmark { last, is_behind, query } = &self.bookmarks[&archive];
            let is_wanted = match is_reader {
                true => *is_behind || self.random.random_ratio(1, 3),
                false => *is_behind && (archive != ROOM || self.is_in_room),
            };
            if is_wanted && query.as_ref().is_none_or(|(_, since)| is_overdue(*since)) {
                let last = last.clone();
                let id = self.new_name("query");
                self.send(archive_query(&id, &archive, last.as_deref()));
                self.bookmarks.entry(archive).or_default().query = Some((id, Instant::now()));
            }
        }
    }

    fn occupant(&self) -> String {
        format!("{ROOM}/{}", self.history().nickname())
    }

    fn publish(&mut self, user: &str) {
        let id = self.new_name(&format!("item-{user}"));
        let item = format!("<item id='{id}'><entry xmlns='urn:example'/></item>");
        self.send(pubsub_request("set", &id, &format!("<publish node='news'>{item}</publish>")));
        self.note_stanza("publishes", &id);
        let sent_at = Instant::now().into_std();
        self.history().published.push(Publication { id, sent_at, is_confirmed: false });
    }

    /// Does what a user does.
    fn act(&mut self) {
        let user = self.history().user.clone();
        let world = Arc::clone(&self.world);
        let users = world.users.iter().map(String::as_str).chain(USERS).take(USERS.len());
        let others: Vec<&str> = users.filter(|other| *other != user).collect();
        let (to, address, kind) = match self.random.random_range(0..20) {
            0 => return self.send_status(),
            1 => {
                let contact = format!("{}@other.localhost", self.new_name("contact"));
                self.note_stanza("adds", &contact);
                let query = format!("<query xmlns='{ROSTER}'><item jid='{contact}'/></query>");
                return self.send(format!("<iq type='set' id='{contact}'>{query}</iq>"));
            }
            2..6 if self.is_in_room => (ROOM, ROOM.to_owned(), "groupchat"),
            6..8 if world.is_demanding => return self.publish(&user),
            choice => (others[choice % 2], format!("{}@localhost", others[choice % 2]), "chat"),
        };
        let lacks_id = world.lacks_ids && self.history().kind == DeviceKind::Laptop;
        let text = self.new_name(&user) + if lacks_id { WITHOUT_ID } else { "" };
        let id = if lacks_id { String::new() } else { format!(" id='{text}'") };
        let xml =
            format!("<message to='{address}' type='{kind}'{id}><body>{text}</body></message>");
        self.note_stanza(&format!("writes to {to}:"), &text);
        let index = self.history().sent.len();
        let sent = Sent {
            text,
            to: to.to_owned(),
            session: self.sessions,
            writes: vec![self.passage()],
            ..Sent::default()
        };
        self.history().sent.push(sent);
        self.output += &xml;
        self.unacknowledged.push_back((xml, Some(index)));
    }

    fn note_acknowledgement(&mut self, element: &str) {
        let Some(count) = attribute(element, "h").and_then(|h| h.parse::<u32>().ok()) else {
            return;
        };
        if count < self.acknowledged {
            let what =
                format!("the server's count goes back from {}: {element}", self.acknowledged);
            self.history().lower_counts.push(what.clone());
            self.interrupt(what);
            // as Conversations does, it counts on from there
            if element.starts_with("<resumed") {
                self.acknowledged = count;
            }
        }
        while self.acknowledged < count {
            self.acknowledged += 1;
            if let Some((_, Some(index))) = self.unacknowledged.pop_front() {
                self.history().sent[index].is_acknowledged = true;
                let text = self.history().sent[index].text.clone();
                self.note_stanza("has the acknowledgement of", &text);
            }
        }
    }

    fn receive(&mut self, xml: &str) {
        timeline::note_input(&self.history(), xml);
        if self.is_like_gajim() && xml.starts_with("<stream:error") {
            self.resumption_id = None;
        }
        let Some(element) = parse(xml) else { return };
        let name = ["message", "presence", "iq"].into_iter().find(|name| element.is(name, CLIENT));
        self.received += u32::from(name.is_some());
        match name {
            Some("message") => self.receive_message(&element),
            Some("presence") => self.receive_presence(&element),
            Some(_) => self.receive_iq(&element, xml),
            None if element.is("a", SM) => {
                self.history().acknowledgement_count += 1;
                self.note_acknowledgement(xml);
            }
            None if element.is("r", SM) => {
                self.output += &format!("<a xmlns='{SM}' h='{}'/>", self.received)
            }
            None => {}
        }
    }

    fn leave_room(&mut self) {
        if std::mem::take(&mut self.is_in_room) {
            self.entry_request = None;
            self.fall_behind(ROOM);
            self.history().occupants.clear();
            self.interrupt("a new entry into the room".to_owned());
        }
    }

    fn receive_message(&mut self, message: &Element) {
        if message.attribute("type") == Some("error") {
            let id = message.attribute("id");
            self.note_stanza("gets an error for", id.unwrap_or_default());
            let from = message.attribute("from").unwrap_or_default();
            // an error without an id may mean any message to its sender
            let is_meant = |sent: &&mut Sent| match id {
                Some(id) => sent.text == id,
                None => sent.text.ends_with(WITHOUT_ID) && from.starts_with(&sent.to),
            };
            self.history().sent.iter_mut().filter(is_meant).for_each(|sent| sent.is_refused = true);
            if message.attribute("from") == Some(ROOM) {
                self.leave_room();
            }
            return;
        }
        for id in items_in(message) {
            self.note_stanza("is notified of", &id);
            self.history().events.insert(id);
        }
        let Some((seen, is_archived)) = seen_in(message, &self.history().user) else { return };
        let bookmark = self.bookmarks.entry(seen.archive.clone()).or_default();
        if !is_archived && !bookmark.is_behind && seen.id.is_some() {
            bookmark.last.clone_from(&seen.id);
        }
        let stamp = stamp_in(message);
        let verb = if is_archived { "fetches" } else { "gets" };
        let age = stamp.map(|stamp| stamp.elapsed().unwrap_or_default().as_secs_f64());
        let age = age.map(|age| format!(", stamped {age:.3} s ago,")).unwrap_or_default();
        self.note_stanza(&format!("{verb}{age}"), &seen.text);
        let receipt = Receipt {
            seen: seen.clone(),
            passage: self.passage(),
            origin_id: unwrapped(message)
                .and_then(|inner| inner.attribute("id"))
                .map(str::to_owned),
            stamp,
            is_fetched: is_archived,
            is_stored: false,
            session: self.sessions,
            connection: self.connections,
            listens_since: if seen.archive == ROOM { self.entered_at } else { self.available_at },
        };
        self.history().receipts.push(receipt);
        self.history().seen.push(seen);
    }

    fn receive_presence(&mut self, presence: &Element) {
        let (from, kind) =
            (presence.attribute("from").unwrap_or_default(), presence.attribute("type"));
        if let Some((ROOM, nickname)) = from.split_once('/')
            && nickname != GUEST
        {
            self.note_stanza(if kind.is_none() { "lists" } else { "no longer lists" }, nickname);
            let occupants = &mut self.history().occupants;
            if kind.is_none() {
                occupants.insert(nickname.to_owned());
            } else {
                occupants.remove(nickname);
            }
        }
        let is_own = from == self.history().jid();
        if is_own && self.history().available_since.is_none() {
            self.available_at = SystemTime::now();
        }
        if from == self.occupant() {
            match kind {
                None if self.is_in_room => {}
                None => (self.is_in_room, self.entered_at) = (true, SystemTime::now()),
                Some(_) => self.leave_room(),
            }
        } else if !from.starts_with(ROOM) {
            let mut history = self.history();
            let status = presence.find("status", CLIENT).map(Element::own_text).unwrap_or_default();
            if kind.is_none() {
                if is_own {
                    history.available_since.get_or_insert_with(std::time::Instant::now);
                }
                history.statuses.insert(from.to_owned(), status);
            } else if kind == Some("unavailable") && history.statuses.remove(from).is_some() {
                drop(history);
                self.notice(from.to_owned(), format!("{from} is unavailable"));
            }
        }
    }

    fn receive_iq(&mut self, iq: &Element, xml: &str) {
        let (id, kind) = (iq.attribute("id").unwrap_or_default(), iq.attribute("type"));
        let is_result = kind == Some("result");
        if let Some((contacts, version)) = roster_in(iq).filter(|_| kind != Some("error")) {
            if is_result {
                self.history().roster.clear();
            }
            self.history().roster.extend(contacts);
            version.clone_into(&mut self.roster_version);
        }
        if matches!(kind, Some("get" | "set")) {
            let to = iq.attribute("from").map(|from| format!(" to='{from}'")).unwrap_or_default();
            return self.send(format!("<iq type='result' id='{id}'{to}/>"));
        } else if is_result && id == "roster" {
            self.roster_request = None;
        } else if is_result && id.starts_with("contact-") {
            self.history().added.insert(id.to_owned());
        } else if is_result
            && let Some(item) = self.history().published.iter_mut().find(|item| item.id == id)
        {
            item.is_confirmed = true;
        }
        let is_asked = |bookmark: &&mut Bookmark| {
            bookmark.query.as_ref().is_some_and(|(asked, _)| asked == id)
        };
        let Some(bookmark) = self.bookmarks.values_mut().find(is_asked) else { return };
        bookmark.query = None;
        if let Some((last, is_complete)) = page_end(iq) {
            bookmark.last = last.or(bookmark.last.take());
            bookmark.is_behind = !is_complete;
            self.history().is_catching_up = self.bookmarks.values().any(|one| one.is_behind);
        } else if xml.contains("<item-not-found") {
            let void = bookmark.last.take();
            self.history().void_ids.extend(void);
        }
    }
}
