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
use std::time::Duration;

use jabiru::xml::element::Element;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::history::{DeviceHistory, DeviceKind, ROOM, Seen, Sent};
use crate::support::wire::{Wire, attribute, trust};

pub const USERS: [&str; 3] = ["ann", "bob", "cyd"];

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

/// What all devices of a run share.
#[derive(Default)]
pub struct World {
    /// The addresses of the nodes, whether they run or not.
    pub addresses: Mutex<Vec<SocketAddr>>,
    /// Whether devices send messages, change their status and lose their connections.
    pub is_busy: AtomicBool,
    pub do_phones_roam: bool,
    /// Three accounts that are contacts, instead of [`USERS`].
    pub users: Vec<String>,
    /// The time between two actions of a device, instead of [`TICK`].
    pub tick: Option<Duration>,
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
    resumption_id: Option<String>,
    sessions: usize,
    received: u32,
    acknowledged: u32,
    /// The unacknowledged stanzas, each with its index among the sent messages if it is one.
    unacknowledged: VecDeque<(String, Option<usize>)>,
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

/// The `<last/>` of the answer to an archive query, and whether that is the last page.
pub fn page_end(answer: &Element) -> Option<(Option<String>, bool)> {
    let fin = answer.find("fin", MAM)?;
    let last = fin.find("set", RSM).and_then(|set| set.find("last", RSM)).map(Element::own_text);
    Some((last, fin.attribute("complete") == Some("true")))
}

/// The text that a message brings to `user`, and whether it comes from an archive.
pub fn seen_in(outer: &Element, user: &str) -> Option<(Seen, bool)> {
    let is_wrapper = |child: &&Element| child.find("forwarded", "urn:xmpp:forward:0").is_some();
    let wrapper = outer.elements().find(is_wrapper);
    let inner = wrapper.and_then(|wrapper| wrapper.find("forwarded", "urn:xmpp:forward:0"));
    let message = inner.map_or(Some(outer), |inner| inner.find("message", CLIENT))?;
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
            resumption_id: None,
            sessions: 0,
            received: 0,
            acknowledged: 0,
            unacknowledged: VecDeque::new(),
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

    /// Runs until its task is aborted.
    pub async fn run(mut self) {
        loop {
            if let Ok(Ok(mut wire)) = timeout(LOGIN_TIME_MAX, self.connect()).await {
                // any error means that the connection is lost
                let _ = self.converse(&mut wire).await;
            }
            self.node = self.random.random_range(0..60);
            sleep(TICK).await;
        }
    }

    async fn connect(&mut self) -> io::Result<Wire> {
        let addresses = self.world.addresses.lock().expect("no panic").clone();
        let user = self.history().user.clone();
        Wire::authenticate(&trust(), addresses[self.node % addresses.len()], &user).await
    }

    /// Resumes the session, or begins a new one.
    async fn begin(&mut self, wire: &mut Wire) -> io::Result<()> {
        self.output.clear();
        if let Some(id) = &self.resumption_id {
            wire.send(&format!("<resume xmlns='{SM}' previd='{id}' h='{}'/>", self.received))
                .await?;
            let answer = wire.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            self.note_acknowledgement(&answer);
            if answer.starts_with("<resumed") {
                self.output = self.unacknowledged.iter().map(|(xml, _)| xml.as_str()).collect();
                for index in self.unacknowledged.iter().filter_map(|(_, index)| *index) {
                    self.history().sent[index].is_resent = true;
                }
                return Ok(());
            } else if !answer.starts_with("<failed") {
                return Err(io::Error::other(answer));
            }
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
        if self.sessions > 1 {
            self.history().interruptions.push("a new session".to_owned());
        }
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

    async fn converse(&mut self, wire: &mut Wire) -> io::Result<()> {
        timeout(PATIENCE, self.begin(wire)).await??;
        let (mut next_tick, mut heard) = (Instant::now(), Instant::now());
        while heard.elapsed() < PATIENCE {
            wire.send(&std::mem::take(&mut self.output)).await?;
            if let Ok(element) = timeout_at(next_tick, wire.next()).await {
                heard = Instant::now();
                self.receive(&element?.ok_or(io::ErrorKind::UnexpectedEof)?);
                continue;
            }
            next_tick = Instant::now() + self.world.tick.unwrap_or(TICK);
            let is_busy = self.world.is_busy.load(Ordering::Relaxed);
            let kind = self.history().kind;
            let roams = kind == DeviceKind::Phone && self.world.do_phones_roam;
            if is_busy && roams && self.random.random_ratio(1, 25) {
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
        let history = self.history();
        format!("{ROOM}/{}-{}", history.user, history.resource())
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
                let query = format!("<query xmlns='{ROSTER}'><item jid='{contact}'/></query>");
                return self.send(format!("<iq type='set' id='{contact}'>{query}</iq>"));
            }
            2..6 if self.is_in_room => (ROOM, ROOM.to_owned(), "groupchat"),
            choice => (others[choice % 2], format!("{}@localhost", others[choice % 2]), "chat"),
        };
        let text = self.new_name(&user);
        let xml = format!(
            "<message to='{address}' type='{kind}' id='{text}'><body>{text}</body></message>"
        );
        let index = self.history().sent.len();
        let sent = Sent { text, to: to.to_owned(), session: self.sessions, ..Sent::default() };
        self.history().sent.push(sent);
        self.output += &xml;
        self.unacknowledged.push_back((xml, Some(index)));
    }

    fn note_acknowledgement(&mut self, element: &str) {
        let Some(count) = attribute(element, "h").and_then(|h| h.parse::<u32>().ok()) else {
            return;
        };
        while self.acknowledged < count {
            self.acknowledged += 1;
            if let Some((_, Some(index))) = self.unacknowledged.pop_front() {
                self.history().sent[index].is_acknowledged = true;
            }
        }
    }

    fn receive(&mut self, xml: &str) {
        let Some(element) = parse(xml) else { return };
        let name = ["message", "presence", "iq"].into_iter().find(|name| element.is(name, CLIENT));
        self.received += u32::from(name.is_some());
        match name {
            Some("message") => self.receive_message(&element),
            Some("presence") => self.receive_presence(&element),
            Some(_) => self.receive_iq(&element, xml),
            None if element.is("a", SM) => self.note_acknowledgement(xml),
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
            self.history().interruptions.push("a new entry into the room".to_owned());
        }
    }

    fn receive_message(&mut self, message: &Element) {
        if message.attribute("type") == Some("error") {
            let is_meant = |sent: &&mut Sent| Some(sent.text.as_str()) == message.attribute("id");
            self.history().sent.iter_mut().filter(is_meant).for_each(|sent| sent.is_refused = true);
            if message.attribute("from") == Some(ROOM) {
                self.leave_room();
            }
            return;
        }
        let Some((seen, is_archived)) = seen_in(message, &self.history().user) else { return };
        let bookmark = self.bookmarks.entry(seen.archive.clone()).or_default();
        if !is_archived && !bookmark.is_behind && seen.id.is_some() {
            bookmark.last.clone_from(&seen.id);
        }
        self.history().seen.push(seen);
    }

    fn receive_presence(&mut self, presence: &Element) {
        let (from, kind) =
            (presence.attribute("from").unwrap_or_default(), presence.attribute("type"));
        if from == self.occupant() {
            match kind {
                None => self.is_in_room = true,
                Some(_) => self.leave_room(),
            }
        } else if !from.starts_with(ROOM) {
            let mut history = self.history();
            let status = presence.find("status", CLIENT).map(Element::own_text).unwrap_or_default();
            if kind.is_none() {
                history.statuses.insert(from.to_owned(), status);
            } else if kind == Some("unavailable") && history.statuses.remove(from).is_some() {
                history.interruptions.push(format!("{from} is unavailable"));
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
