//! Short sessions beside the devices: senders who leave, and changes of accounts and rooms.
//!
//! A subject is changed twice at most, so that no later change hides the loss of an earlier one.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use jabiru_host::net::UnixStream;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::device::{USERS, World, parse, seen_in};
use super::history::{Change, ErrandHistory, ROOM, Sent, State, Subject, SubjectKind};
use super::timeline;
use crate::support::STEP_TIME_MAX;
use crate::support::wire::{Wire, attribute, trust};

/// Accounts that log in only at the end of a run.
pub const ABSENT: [&str; 2] = ["dot", "eve"];

const MUC: &str = "http://jabber.org/protocol/muc";

/// Number of senders at a time.
const SENDERS: usize = 4;

/// The mean pause between two errands of one task.
const PAUSE: Duration = Duration::from_millis(800);

pub struct Errands {
    pub world: Arc<World>,
    /// The control sockets of the nodes.
    pub sockets: Mutex<Vec<String>>,
    pub history: Mutex<ErrandHistory>,
}

async fn next(wire: &mut Wire) -> io::Result<String> {
    timeout(STEP_TIME_MAX, wire.next()).await??.ok_or(io::ErrorKind::UnexpectedEof.into())
}

/// Sends a request, and returns its answer.
async fn ask(wire: &mut Wire, attributes: &str, payload: &str) -> io::Result<String> {
    wire.send(&format!("<iq id='errand' {attributes}>{payload}</iq>")).await?;
    loop {
        let answer = next(wire).await?;
        if attribute(&answer, "id") == Some("errand") {
            return Ok(answer);
        }
    }
}

impl Subject {
    fn name(self) -> String {
        format!("{:?}{}", self.kind, self.number).to_lowercase()
    }

    /// The account that makes the changes.
    fn user(self) -> &'static str {
        if self.kind == SubjectKind::Affiliation {
            USERS[0]
        } else {
            USERS[self.number % USERS.len()]
        }
    }

    fn jid(self) -> String {
        let host = if self.kind == SubjectKind::Room { "conference" } else { "other" };
        format!("{}@{host}.localhost", self.name())
    }
}

fn affiliation(state: State) -> &'static str {
    match state {
        State::First => "member",
        State::Second => "outcast",
        State::Absent => "none",
    }
}

impl Errands {
    pub fn history(&self) -> MutexGuard<'_, ErrandHistory> {
        self.history.lock().expect("no panic")
    }

    pub fn start(self: &Arc<Self>, tasks: &mut JoinSet<()>, random: &mut StdRng) {
        for kind in SubjectKind::ALL {
            tasks.spawn(Arc::clone(self).keep_changing(kind, StdRng::from_rng(random)));
        }
        for _ in 0..SENDERS {
            tasks.spawn(Arc::clone(self).keep_sending(StdRng::from_rng(random)));
        }
    }

    async fn wait_for_turn(&self, random: &mut StdRng) {
        // logins would take most of the CPU time of a simulation
        let pause = if jabiru_simulator::is_active() { 2 * PAUSE } else { PAUSE };
        sleep(pause.mul_f64(random.random_range(0.5..1.5))).await;
        while !self.world.is_busy.load(std::sync::atomic::Ordering::Relaxed) {
            sleep(PAUSE).await;
        }
    }

    async fn log_in(&self, user: &str, random: &mut StdRng) -> io::Result<Wire> {
        let address =
            *self.world.addresses.lock().expect("no panic").choose(random).expect("a node");
        Wire::open(&trust(), address, user, &format!("errand-{}", random.random::<u32>())).await
    }

    /// Whether a command of `jabiru ctl` succeeds.
    async fn ctl(&self, words: &[&str], random: &mut StdRng) -> io::Result<bool> {
        let path = self.sockets.lock().expect("no panic").choose(random).expect("a node").clone();
        let mut socket = UnixStream::connect(path).await?;
        let request = json!({ "do": "ctl", "words": words });
        socket.write_all(format!("{request}\n").as_bytes()).await?;
        let mut line = String::new();
        timeout(STEP_TIME_MAX, BufReader::new(socket).read_line(&mut line)).await??;
        let answer: Value = serde_json::from_str(&line)?;
        answer["is_done"].as_bool().ok_or_else(|| io::Error::other(line))
    }

    async fn keep_sending(self: Arc<Self>, mut random: StdRng) {
        loop {
            self.wait_for_turn(&mut random).await;
            let to = ABSENT.choose(&mut random).expect("an account").to_string();
            let text = format!("left-{:016x}", random.random::<u64>());
            let mut sent = Sent { text, to, ..Sent::default() };
            // what has happened up to an error counts
            let _ = self.send_and_leave(&mut sent, &mut random).await;
            timeline::note_stanza("errand", "has left after", &sent.text);
            self.history().sent.push(sent);
        }
    }

    /// Logs out as soon as the message is acknowledged, or sometimes without waiting for that.
    async fn send_and_leave(&self, sent: &mut Sent, random: &mut StdRng) -> io::Result<()> {
        let user = USERS.choose(random).expect("an account");
        let mut wire = self.log_in(user, random).await?;
        let Sent { text, to, .. } = sent.clone();
        let mut has_left = random.random_ratio(1, 3);
        let end = "</stream:stream>";
        let message = format!(
            "<message to='{to}@localhost' type='chat' id='{text}'><body>{text}</body></message>"
        );
        wire.send(&format!("<enable xmlns='urn:xmpp:sm:3'/>{message}")).await?;
        wire.send(if has_left { end } else { "<r xmlns='urn:xmpp:sm:3'/>" }).await?;
        loop {
            let element = next(&mut wire).await?;
            sent.is_refused |= attribute(&element, "type") == Some("error");
            sent.is_acknowledged |= attribute(&element, "h") == Some("1");
            if element == end {
                return Ok(());
            } else if sent.is_acknowledged && !has_left {
                has_left = true;
                wire.send(end).await?;
            } else if element.starts_with("<a ") && !has_left {
                sleep(PAUSE / 4).await;
                wire.send("<r xmlns='urn:xmpp:sm:3'/>").await?;
            }
        }
    }

    async fn keep_changing(self: Arc<Self>, kind: SubjectKind, mut random: StdRng) {
        let mut created = VecDeque::new();
        for number in 0..=usize::MAX {
            self.wait_for_turn(&mut random).await;
            let (subject, state) = match random.random_ratio(2, 5).then(|| created.pop_front()) {
                Some(Some(old)) if kind == SubjectKind::Block || random.random_ratio(1, 3) => {
                    (old, State::Absent)
                }
                Some(Some(old)) => (old, State::Second),
                _ => (Subject { kind, number }, State::First),
            };
            let at = {
                let changes = &mut self.history().changes;
                changes.push(Change { subject, state, is_confirmed: false });
                changes.len() - 1
            };
            if self.change(subject, state, &mut random).await.unwrap_or(false) {
                self.history().changes[at].is_confirmed = true;
                timeline::note("errand", &format!("has made {} {state:?}", subject.name()));
                created.extend((state == State::First).then_some(subject));
            }
        }
    }

    /// Returns whether the change is confirmed.
    async fn change(
        &self,
        subject: Subject,
        state: State,
        random: &mut StdRng,
    ) -> io::Result<bool> {
        let name = subject.name();
        let jid = subject.jid();
        let owner = |content: &str| format!("<query xmlns='{MUC}#owner'>{content}</query>");
        let (to, payload) = match (subject.kind, state) {
            (SubjectKind::Account, State::Absent) => {
                return self.ctl(&["unregister", &name, "localhost"], random).await;
            }
            (SubjectKind::Account, _) => {
                let command = if state == State::First { "register" } else { "change_password" };
                return self
                    .ctl(&[command, &name, "localhost", &format!("{state:?}")], random)
                    .await;
            }
            (SubjectKind::Block, _) => {
                let verb = if state == State::Absent { "unblock" } else { "block" };
                let item = format!("<item jid='{jid}'/>");
                (String::new(), format!("<{verb} xmlns='urn:xmpp:blocking'>{item}</{verb}>"))
            }
            (SubjectKind::Affiliation, _) => {
                let item = format!("<item jid='{jid}' affiliation='{}'/>", affiliation(state));
                (format!("to='{ROOM}'"), format!("<query xmlns='{MUC}#admin'>{item}</query>"))
            }
            (SubjectKind::Room, State::Absent) => (format!("to='{jid}'"), owner("<destroy/>")),
            (SubjectKind::Room, _) => {
                let form = format!(
                    "<x xmlns='jabber:x:data' type='submit'>\
                     <field var='muc#roomconfig_persistentroom'><value>1</value></field>\
                     <field var='muc#roomconfig_roomname'><value>{state:?}</value></field></x>"
                );
                (format!("to='{jid}'"), owner(&form))
            }
        };
        let mut wire = self.log_in(subject.user(), random).await?;
        if (subject.kind, state) == (SubjectKind::Room, State::First) {
            wire.send(&format!("<presence to='{jid}/owner'><x xmlns='{MUC}'/></presence>")).await?;
        }
        let answer = ask(&mut wire, &format!("type='set' {to}"), &payload).await?;
        Ok(attribute(&answer, "type") == Some("result"))
    }

    /// The state of each subject of `changes`.
    pub async fn read_states(
        &self,
        changes: &[Change],
        random: &mut StdRng,
    ) -> BTreeMap<Subject, State> {
        let mut wires = BTreeMap::new();
        for user in USERS {
            wires.insert(user, self.log_in(user, random).await.expect("a login"));
        }
        let mut states = BTreeMap::new();
        for subject in changes.iter().filter(|one| one.is_confirmed).map(|one| one.subject) {
            let wire = wires.get_mut(subject.user()).expect("logged in");
            states.insert(subject, State::Absent);
            for state in [State::First, State::Second] {
                if self.has_state(wire, subject, state, random).await.expect("an answer") {
                    states.insert(subject, state);
                    break;
                }
            }
        }
        states
    }

    async fn has_state(
        &self,
        wire: &mut Wire,
        subject: Subject,
        state: State,
        random: &mut StdRng,
    ) -> io::Result<bool> {
        let jid = subject.jid();
        let word = format!("{state:?}");
        let (to, query, wanted) = match subject.kind {
            SubjectKind::Account => {
                return self
                    .ctl(&["check_password", &subject.name(), "localhost", &word], random)
                    .await;
            }
            SubjectKind::Block => {
                (String::new(), "<blocklist xmlns='urn:xmpp:blocking'/>".into(), jid)
            }
            SubjectKind::Affiliation => {
                let item = format!("<item affiliation='{}'/>", affiliation(state));
                (format!("to='{ROOM}'"), format!("<query xmlns='{MUC}#admin'>{item}</query>"), jid)
            }
            SubjectKind::Room => {
                let query = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
                (format!("to='{jid}'"), query.into(), word)
            }
        };
        Ok(ask(wire, &format!("type='get' {to}"), &query).await?.contains(&format!("'{wanted}'")))
    }

    /// Logs in to an absent account, and returns the texts that have waited for it.
    pub async fn fetch_offline(&self, user: &str, random: &mut StdRng) -> io::Result<Vec<String>> {
        let mut wire = self.log_in(user, random).await?;
        // it is stored behind all others
        let last =
            format!("<message to='{user}@localhost' type='chat'><body>last</body></message>");
        wire.send(&format!("{last}<presence/>")).await?;
        let mut texts = Vec::new();
        loop {
            match parse(&next(&mut wire).await?).and_then(|stanza| seen_in(&stanza, user)) {
                Some((seen, _)) if seen.text == "last" => return Ok(texts),
                seen => texts.extend(seen.map(|(seen, _)| seen.text)),
            }
        }
    }
}
