//! The parts of a messenger together, under seeded faults: conversations, a group, devices, the filter,
//! search and removal. An application repeats each request until it is confirmed, and keeps a model
//! that all nodes must show at the end. Each step is printed, so a failure has those of its seed.
//!
//! At every node, conversations, archives, searches and wake-ups must match the model. A message to
//! a group arrives once. A filtered or removed text appears nowhere. An account gets nothing of a
//! removed account of its name, or of one in another domain. `JABIRU_SEEDS=0..50` runs more than
//! the usual 8 seeds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use jabiru_simulator::{network, seed, simulated};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::chat_api::{send_with_key, text};
use crate::conversations::{Site, lines};
use crate::domains::{exchange, has, iq, log_in};
use crate::filter::{CLEAN, FilterService, REPLACEMENT, bodies};
use crate::http_api::answer;
use crate::support::deadline::pause;
use crate::support::raw::Raw;
use crate::support::{Nodes, STEP_TIME_MAX, wait_for};
use crate::webhooks::Receiver;

const ACCOUNTS: [&str; 3] = ["juliet@localhost", "romeo@localhost", "nurse@localhost"];
const ROOM: &str = "hall@conference.localhost";

/// A member of the group that only listens, at a device that stays connected through a fault.
const LISTENER: &str = "friar@localhost";

/// A member of the group that is removed amid the first fault.
const LEAVER: &str = "tybalt@localhost";

/// Has the username of a member, and writes only to [`LEAVER`].
const NAMESAKE: &str = "juliet@other.localhost";

const EVENTS: &str =
    r#"events = ["message.sent", "message.offline", "room.message", "device.wake"]"#;

/// Each message has a word of its own, which is this and a number.
const STEM: &str = "verse";

/// A search that finds the messages 10 to 19.
const WORDS: &str = "VERSE1 verse";

const FAULTS: [Fault; 4] = [Fault::Kill, Fault::Freeze, Fault::Split, Fault::Stop];

/// The number of steps before the first fault, and during each.
const STEP_COUNT: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Freeze,
    Split,
    Stop,
}

/// A confirmed message.
struct Message {
    from: &'static str,
    to: &'static str,
    word: String,
    /// What the filter has left of it.
    text: String,
    /// In the archive of `to`.
    archive_id: String,
    is_removed: bool,
    read_by: BTreeSet<&'static str>,
    /// Its recipients that had not muted the conversation.
    may_wake: Vec<&'static str>,
}

/// The back end of a messenger, with its model of the cluster.
struct Messenger {
    ports: Vec<u16>,
    token: String,
    receiver: Arc<Receiver>,
    rng: StdRng,
    /// The node that has a fault. It gets no requests: each side of a split may send a repeated message.
    faulty_node: Option<usize>,
    sent_count: usize,
    messages: Vec<Message>,
    /// The words of the messages that the filter has rejected, dropped or replaced.
    filtered: Vec<String>,
    /// Accounts, each with the address that it has muted.
    mutes: BTreeSet<(&'static str, &'static str)>,
}

impl Message {
    /// The conversation of `account` that has this message.
    fn conversation_of(&self, account: &str) -> Option<&'static str> {
        if self.to == ROOM || self.from == account {
            Some(self.to)
        } else {
            (self.to == account).then_some(self.from)
        }
    }

    fn has_words(&self, words: &str) -> bool {
        words.split(' ').all(|word| self.text.contains(&word.to_lowercase()))
    }

    fn is_archived_by(&self, owner: &str) -> bool {
        self.to == owner || (self.from == owner && self.to != ROOM)
    }
}

impl Messenger {
    /// Creates the group, registers the devices, and gives [`LEAVER`] something to leave behind.
    fn start(ports: Vec<u16>, token: String, receiver: Arc<Receiver>) -> Self {
        let this = Self {
            ports,
            token,
            receiver,
            rng: StdRng::seed_from_u64(seed()),
            faulty_node: None,
            sent_count: 0,
            messages: Vec::new(),
            filtered: Vec::new(),
            mutes: BTreeSet::new(),
        };
        let [owner, first, second] = ACCOUNTS;
        let members = [first, second, LISTENER, LEAVER];
        let group = json!({ "room": ROOM, "owner": owner, "members": members });
        this.call(0, "POST /rooms", Some(group), 201);
        for account in ACCOUNTS.into_iter().chain([LEAVER, NAMESAKE]) {
            let line = format!("PUT /accounts/{account}/devices/phone");
            this.call(0, &line, Some(json!({ "service": "other" })), 200);
        }
        let aside = json!({ "from": NAMESAKE, "to": LEAVER, "body": "aside" });
        this.call(0, "POST /messages", Some(aside), 201);
        let mute = format!("PUT /accounts/{LEAVER}/conversations/{NAMESAKE}/mute");
        this.call(0, &mute, Some(json!({})), 204);
        this
    }

    #[track_caller]
    fn call(&self, node: usize, line: &str, body: Option<Value>, status: u16) -> Value {
        let body = body.map(|body| body.to_string());
        confirmed(line, status, || answer(self.ports[node], line, &self.token, body.as_deref()))
    }

    fn pick<T: Copy>(&mut self, among: &[T]) -> T {
        among[self.rng.random_range(0..among.len())]
    }

    fn pick_node(&mut self) -> usize {
        let nodes: Vec<usize> = (0..3).filter(|node| Some(*node) != self.faulty_node).collect();
        self.pick(&nodes)
    }

    /// Takes steps while one node has this fault, and some more when the cluster is whole again.
    fn go_through(&mut self, fault: Fault, nodes: &mut Nodes) {
        let at: usize = self.rng.random_range(0..3);
        println!("{fault:?} of n{at}");
        self.faulty_node = Some(at);
        let healthy = (at + 1) % 3;
        let mut listener = log_in(&nodes.list[healthy], LISTENER, "desk");
        listener.send(b"<presence/>");
        let received = listener.read_until("<presence");
        nodes.wait_until_all_agree();
        let first_heard = self.messages.len();
        match fault {
            Fault::Kill | Fault::Stop => {
                // so that the fault strikes amid a request
                let delay = Duration::from_micros(self.rng.random_range(0..20_000));
                let node = &mut nodes.list[at];
                thread::scope(|scope| {
                    scope.spawn(|| self.take_steps_amid_fault(healthy));
                    thread::sleep(delay);
                    if fault == Fault::Kill {
                        node.kill();
                    } else {
                        node.stop();
                    }
                    println!("n{at} has ended");
                });
                node.start();
            }
            Fault::Freeze => {
                nodes.list[at].signal("-STOP");
                self.take_steps_amid_fault(healthy);
                nodes.list[at].signal("-CONT");
            }
            Fault::Split => {
                let alone = nodes.list[at].placement.host;
                let hosts = nodes.list.iter().map(|node| node.placement.host);
                for other in hosts.filter(|host| *host != alone) {
                    network::cut(alone, other);
                    network::cut(other, alone);
                }
                self.take_steps_amid_fault(healthy);
                network::heal_all();
            }
        }
        println!("n{at} is back");
        nodes.wait_until_all_agree();
        self.faulty_node = None;
        self.take_steps(STEP_COUNT / 2);
        self.check_listener(listener, received, first_heard);
    }

    fn take_steps_amid_fault(&mut self, healthy: usize) {
        self.take_steps(STEP_COUNT / 2);
        println!("n{healthy}: {LEAVER} is removed");
        let line = format!("DELETE /accounts/{LEAVER}");
        // an earlier request may have removed it
        wait_for(&line, || {
            matches!(answer(self.ports[healthy], &line, &self.token, None).0, 204 | 404)
        });
        self.take_steps(STEP_COUNT / 2);
    }

    fn take_steps(&mut self, count: usize) {
        for _ in 0..count {
            let node = self.pick_node();
            let account = self.pick(&ACCOUNTS);
            let with =
                if self.rng.random_bool(0.25) { ROOM } else { self.pick(&partners(account)) };
            let kept: Vec<usize> =
                (0..self.messages.len()).filter(|at| !self.messages[*at].is_removed).collect();
            let message = if kept.is_empty() { None } else { Some(self.pick(&kept)) };
            let choice: u32 = self.rng.random_range(0..12);
            match (choice, message) {
                (0, _) => self.mute(node, account, with),
                (1 | 2, Some(at)) => self.read(node, account, at),
                (3 | 4, Some(at)) => self.remove(node, at),
                _ => self.send(node, account, with),
            }
        }
    }

    fn send(&mut self, node: usize, from: &'static str, to: &'static str) {
        self.sent_count += 1;
        let word = format!("{STEM}{:02}", self.sent_count);
        let refused = if self.sent_count.is_multiple_of(2) { "REJECT " } else { "DROP " };
        let prefix = self.pick(&[refused, "BAD ", "", "", "", ""]);
        let body = format!("{prefix}{word}");
        println!("n{node}: {from} sends {body:?} to {to}");
        let request = text(from, to, &body);
        let status = if prefix == refused { 409 } else { 201 };
        let post = |port: u16, token: &str| {
            confirmed(&request, status, || send_with_key(port, token, &word, &request))
        };
        let sent = post(self.ports[node], &self.token);
        if self.rng.random_bool(0.25) {
            let next = self.pick_node();
            println!("n{next}: the request is repeated, as if its answer was lost");
            let again = post(self.ports[next], &self.token);
            assert_eq!(again["archive_id"], sent["archive_id"]);
        }
        if !prefix.is_empty() {
            self.filtered.push(word.clone());
        }
        if status == 201 {
            let with = if to == ROOM { ROOM } else { from };
            let may_wake = ACCOUNTS
                .into_iter()
                .filter(|account| *account != from && (to == ROOM || to == *account))
                .filter(|account| !self.mutes.contains(&(*account, with)))
                .collect();
            self.messages.push(Message {
                from,
                to,
                word,
                text: if prefix.is_empty() { body } else { REPLACEMENT.to_owned() },
                archive_id: sent["archive_id"].as_str().expect("an archive id").to_owned(),
                is_removed: false,
                read_by: BTreeSet::new(),
                may_wake,
            });
            self.note_read(from, to, self.messages.len() - 1);
        }
    }

    /// The recipient reads up to a message. In the group, `member` does.
    fn read(&mut self, node: usize, member: &'static str, at: usize) {
        let message = &self.messages[at];
        let (reader, with) =
            if message.to == ROOM { (member, ROOM) } else { (message.to, message.from) };
        println!("n{node}: {reader} reads {with} up to {}", message.word);
        let line = format!("PUT /accounts/{reader}/conversations/{with}/read");
        self.call(node, &line, Some(json!({ "archive_id": message.archive_id })), 204);
        self.note_read(reader, with, at);
    }

    fn note_read(&mut self, reader: &'static str, with: &'static str, last: usize) {
        for message in &mut self.messages[..=last] {
            if message.conversation_of(reader) == Some(with) {
                message.read_by.insert(reader);
            }
        }
    }

    fn mute(&mut self, node: usize, account: &'static str, with: &'static str) {
        println!("n{node}: {account} mutes {with}");
        // a mute may end a wake-up that still waits
        self.wait_until_woken(account, with);
        let line = format!("PUT /accounts/{account}/conversations/{with}/mute");
        self.call(node, &line, Some(json!({})), 204);
        self.mutes.insert((account, with));
    }

    fn remove(&mut self, node: usize, at: usize) {
        let message = &self.messages[at];
        println!("n{node}: {} is removed", message.word);
        let line = format!("DELETE {}/{}", archive_path(message.to), message.archive_id);
        self.call(node, &line, None, 204);
        self.messages[at].is_removed = true;
    }

    fn kept(&self) -> impl Iterator<Item = &Message> {
        self.messages.iter().filter(|message| !message.is_removed)
    }

    /// A line for each filtered or removed word in an answer.
    fn leaks(&self, answer: &str) -> Vec<String> {
        let removed = self.messages.iter().filter(|one| one.is_removed).map(|one| &one.word);
        let leaked = removed.chain(&self.filtered).filter(|word| answer.contains(word.as_str()));
        leaked.map(|word| format!("a leak of {word}")).collect()
    }

    /// The data of the events `device.wake` of an account.
    fn wakes(&self, account: &str) -> Vec<Value> {
        let events = self.receiver.events_of(account).into_iter();
        let wakes = events.filter(|event| event["type"] == "device.wake");
        wakes.map(|event| event["data"].clone()).collect()
    }

    /// A pause merges the wake-ups of a conversation, so only that for its newest message is certain.
    fn wait_until_woken(&self, account: &'static str, with: &'static str) {
        if self.mutes.contains(&(account, with)) {
            return;
        }
        let all = self.messages.iter().filter(|one| one.conversation_of(account) == Some(with));
        let received: Vec<&Message> = all.filter(|one| one.from != account).collect();
        let Some(newest) = received.iter().rposition(|one| !one.is_removed) else { return };
        wait_for(&format!("{account} is woken for {}", received[newest].word), || {
            let wakes = self.wakes(account);
            let is_for = |one: &Message, wake: &Value| {
                let is_erased = one.is_removed && wake["text"].is_null();
                wake["text"] == one.text || is_erased && wake["archive_id"] == one.archive_id
            };
            received[newest..].iter().any(|one| wakes.iter().any(|wake| is_for(one, wake)))
        });
    }

    /// A connected member gets each message of the group from `first` on once, and no other text.
    fn check_listener(&self, mut listener: Raw, mut received: String, first: usize) {
        let count_in = |received: &str, text: &str| {
            let texts = bodies(received).into_iter();
            texts.filter(|body| body.replace(CLEAN, REPLACEMENT) == text).count()
        };
        // a removal may overtake a message that is late
        let due: Vec<&Message> =
            self.messages[first..].iter().filter(|one| one.to == ROOM && !one.is_removed).collect();
        for message in &due {
            let count = due.iter().filter(|one| one.text == message.text).count();
            wait_for(&format!("{LISTENER} hears {}", message.word), || {
                received += &exchange(&mut listener, "");
                count_in(&received, &message.text) >= count
            });
        }
        received += &exchange(&mut listener, "");
        for message in &self.messages {
            let said = self.messages.iter().filter(|one| one.to == ROOM);
            let count = said.filter(|one| one.text == message.text).count();
            let heard = count_in(&received, &message.text);
            assert!(heard <= count, "{LISTENER} hears {} {heard} times: {received}", message.word);
        }
        for word in &self.filtered {
            assert!(!received.contains(word.as_str()), "{LISTENER} hears {word}: {received}");
        }
    }

    fn check_events(&self) {
        for account in ACCOUNTS {
            for with in partners(account) {
                self.wait_until_woken(account, with);
            }
        }
        for message in self.kept() {
            let owner = if message.to == ROOM { ROOM } else { message.from };
            wait_for(&format!("{} is an event", message.word), || {
                let events = self.receiver.events_of(owner);
                events.iter().any(|event| event["data"]["body"] == message.text)
            });
        }
        for owner in ACCOUNTS.into_iter().chain([ROOM]) {
            let events = Value::from(self.receiver.events_of(owner)).to_string();
            for word in &self.filtered {
                assert!(!events.contains(word.as_str()), "{word} is in the events: {events}");
            }
        }
        for account in ACCOUNTS {
            for wake in self.wakes(account) {
                let mut own = self.messages.iter().filter(|one| one.from == account);
                let is_own = wake["sender"] == account || own.any(|one| wake["text"] == one.word);
                assert!(!is_own, "{account} is woken for its own message: {wake}");
                let mut due = self.messages.iter().filter(|one| one.may_wake.contains(&account));
                let is_due = !wake["text"].as_str().is_some_and(is_of_a_step)
                    || due.any(|one| wake["text"] == one.text);
                assert!(is_due, "{account} is woken for a muted or foreign conversation: {wake}");
            }
        }
    }

    /// The conversations of an account in the form of [`lines`], sorted.
    fn list_of(&self, account: &'static str) -> Vec<String> {
        let mut list = Vec::new();
        for with in partners(account) {
            let messages: Vec<&Message> =
                self.kept().filter(|one| one.conversation_of(account) == Some(with)).collect();
            if messages.is_empty() && with != ROOM {
                continue;
            }
            let name = with.split('@').next().expect("a name");
            let unread = messages.iter().filter(|one| !one.read_by.contains(account)).count();
            let newest = messages.last().map_or("-", |one| one.text.as_str());
            let muted = if self.mutes.contains(&(account, with)) { " muted" } else { "" };
            list.push(format!("{name} {unread} {newest}{muted}"));
        }
        list.sort();
        list
    }

    fn check_list(&self, node: usize, account: &'static str) {
        let line = format!("GET /accounts/{account}/conversations");
        wait_until_equal(&format!("n{node}: {line}"), &self.list_of(account), || {
            let page = self.call(node, &line, None, 200);
            let mut found = lines(&page);
            found.sort();
            found.extend(self.leaks(&page.to_string()));
            found
        });
        let badge = &self.call(node, &line, None, 200)["unread"];
        assert_eq!(*badge, self.unread_count(account), "n{node}: {line}");
    }

    fn unread_count(&self, account: &str) -> usize {
        let own = self.kept().filter(|one| one.conversation_of(account).is_some());
        own.filter(|one| !one.read_by.contains(account)).count()
    }

    /// A client's inbox has the same newest messages and the same badge as the list.
    fn check_inbox(&self, client: &mut Raw, account: &'static str) {
        let newest = partners(account).into_iter().filter_map(|with| {
            self.kept().filter(|one| one.conversation_of(account) == Some(with)).last()
        });
        let mut wanted: Vec<String> = newest.map(|one| one.text.clone()).collect();
        wanted.sort();
        let inbox = iq(client, "type='set'", "<inbox xmlns='erlang-solutions.com:xmpp:inbox:0'/>");
        assert_eq!(self.texts_in(&inbox), wanted, "the inbox of {account}: {inbox}");
        has(&inbox, &[format!("<unread-messages>{}<", self.unread_count(account)).as_str()], &[]);
    }

    /// The sorted texts of steps in what a client has received, and then its [`Self::leaks`].
    fn texts_in(&self, received: &str) -> Vec<String> {
        let texts = bodies(received).into_iter();
        let mut found: Vec<String> = texts.map(|body| body.replace(CLEAN, REPLACEMENT)).collect();
        found.retain(|body| is_of_a_step(body));
        found.sort();
        found.extend(self.leaks(received));
        found
    }

    /// Searches an archive by the API. Without `words`, it reads all of it.
    fn check_archive(&self, node: usize, owner: &str, words: &str) {
        let query = if words.is_empty() { "" } else { "?search=" };
        let line = format!("GET {}{query}{}", archive_path(owner), words.replace(' ', "+"));
        let wanted = self.kept().filter(|one| one.is_archived_by(owner) && one.has_words(words));
        let wanted: Vec<String> = wanted.map(|one| one.text.clone()).collect();
        wait_until_equal(&format!("n{node}: {line}"), &wanted, || {
            let page = self.call(node, &line, None, 200);
            let messages = page["messages"].as_array().expect("messages");
            let texts = messages.iter().filter_map(|one| one["body"].as_str());
            let mut found: Vec<String> = texts.map(str::to_owned).collect();
            found.retain(|body| is_of_a_step(body));
            found.extend(self.leaks(&page.to_string()));
            found
        });
    }

    /// A client's query of its own archive has each message of its chats and of the group once, if it
    /// has the `words`.
    fn check_query(&self, client: &mut Raw, account: &str, words: &str) {
        let own = self.kept().filter(|one| one.conversation_of(account).is_some());
        let mut wanted: Vec<String> =
            own.filter(|one| one.has_words(words)).map(|one| one.text.clone()).collect();
        wanted.sort();
        let search = format!(
            "<x xmlns='jabber:x:data' type='submit'>\
             <field var='FORM_TYPE'><value>urn:xmpp:mam:2</value></field>\
             <field var='{{urn:xmpp:fulltext:0}}fulltext'><value>{words}</value></field></x>"
        );
        let form = if words.is_empty() { "" } else { search.as_str() };
        let query = format!(
            "<query xmlns='urn:xmpp:mam:2'>{form}\
             <set xmlns='http://jabber.org/protocol/rsm'><max>100</max></set></query>"
        );
        wait_until_equal(&format!("the query of {account} for {words:?}"), &wanted, || {
            self.texts_in(&iq(client, "type='set'", &query))
        });
    }

    /// Creates an account, as soon as its name is free.
    fn create_account(&self, account: &str) {
        let body = json!({ "account": account, "password": "secret" }).to_string();
        wait_for(&format!("{account} is created"), || {
            answer(self.ports[0], "POST /accounts", &self.token, Some(&body)).0 == 201
        });
    }

    /// A new account with the name of the removed one has nothing of it.
    fn check_successor(&self, node: usize) {
        for list in ["conversations", "subscriptions", "devices", "messages"] {
            let line = format!("GET /accounts/{LEAVER}/{list}");
            wait_until_equal(&format!("n{node}: {line}"), &[], || {
                let page = self.call(node, &line, None, 200);
                page[list].as_array().expect("a list").iter().map(Value::to_string).collect()
            });
        }
    }

    /// The mute of the removed account would show only with a new message.
    fn check_no_mute_is_inherited(&self) {
        let again = json!({ "from": NAMESAKE, "to": LEAVER, "body": "again" });
        self.call(0, "POST /messages", Some(again), 201);
        let line = format!("GET /accounts/{LEAVER}/conversations");
        let wanted = [format!("{NAMESAKE} 1 again")];
        wait_until_equal(&line, &wanted, || lines(&self.call(0, &line, None, 200)));
    }

    /// An account of another domain has nothing of the member with its username.
    fn check_namesake(&self, node: usize) {
        let mut shown = Value::from(self.receiver.events_of(NAMESAKE)).to_string();
        for list in ["conversations", "subscriptions", "messages", "messages?search=verse"] {
            let line = format!("GET /accounts/{NAMESAKE}/{list}");
            shown += &self.call(node, &line, None, 200).to_string();
        }
        has(&shown, &["aside"], &[STEM, REPLACEMENT, ROOM]);
    }
}

/// The addresses with which an account can have a conversation.
fn partners(account: &str) -> Vec<&'static str> {
    ACCOUNTS.into_iter().filter(|other| *other != account).chain([ROOM]).collect()
}

fn archive_path(owner: &str) -> String {
    let kind = if owner == ROOM { "rooms" } else { "accounts" };
    format!("/{kind}/{owner}/messages")
}

/// Whether a step has sent this body. Invitations and retractions may have others.
fn is_of_a_step(body: &str) -> bool {
    body.contains(STEM) || body == REPLACEMENT
}

/// Repeats a request until its outcome is known, which must be `status`. Returns the answer's body.
#[track_caller]
fn confirmed(what: &str, status: u16, request: impl Fn() -> (u16, Value)) -> Value {
    let mut last = (0, Value::Null);
    wait_for(what, || {
        last = request();
        last.0 != 503
    });
    assert_eq!(last.0, status, "{what}: {}", last.1);
    last.1
}

#[track_caller]
fn wait_until_equal(what: &str, wanted: &[String], mut read: impl FnMut() -> Vec<String>) {
    let begin = Instant::now();
    loop {
        let found = read();
        if found == wanted {
            return;
        }
        assert!(begin.elapsed() < STEP_TIME_MAX, "{what}: {found:?} instead of {wanted:?}");
        pause(begin);
    }
}

#[test]
fn all_nodes_show_what_was_confirmed_amid_faults() {
    simulated!(0..8);
    run_schedule();
}

#[test]
fn newest_text_wakes_a_device_when_its_home_node_returns() {
    simulated!(18..19);
    run_schedule();
}

#[test]
fn newest_text_wakes_a_device_when_the_home_node_of_its_group_returns() {
    simulated!(30..31);
    run_schedule();
}

fn run_schedule() {
    let filter = FilterService::start();
    let (receiver, webhook, _secret) = Receiver::listen(EVENTS);
    let sections = format!("{}{webhook}", filter.section(""));
    let Site { mut nodes, ports, token } = Site::start(3, &sections);
    for account in [LISTENER, LEAVER, NAMESAKE] {
        let added = nodes.list[0].jabiru(&["user", "add", account], "secret");
        nodes.wait_for_account(account, &added);
    }
    let mut messenger = Messenger::start(ports, token, receiver);
    nodes.wait_until_all_agree();

    // of eight seeds in a row, two begin with each fault, and one of these has a second
    let mut faults = vec![FAULTS[seed() as usize % 4]];
    if seed() % 8 >= 4 {
        faults.push(messenger.pick(&FAULTS));
    }
    messenger.take_steps(STEP_COUNT);
    for fault in faults {
        messenger.go_through(fault, &mut nodes);
    }
    messenger.create_account(LEAVER);
    nodes.wait_until_all_agree();

    // first, while no account with a device has a client
    messenger.check_events();
    for (at, node) in nodes.list.iter().enumerate() {
        for account in ACCOUNTS {
            messenger.check_list(at, account);
        }
        for owner in ACCOUNTS.into_iter().chain([ROOM]) {
            for words in ["", STEM, WORDS, "clean"] {
                messenger.check_archive(at, owner, words);
            }
        }
        let account = ACCOUNTS[at];
        println!("n{at}: a client of {account} asks");
        let mut client = log_in(node, account, "desk");
        for words in ["", WORDS] {
            messenger.check_query(&mut client, account, words);
        }
        messenger.check_inbox(&mut client, account);
        messenger.check_successor(at);
        messenger.check_namesake(at);
    }
    messenger.check_no_mute_is_inherited();
    for (at, message) in messenger.messages.iter().enumerate() {
        messenger.check_archive(at % 3, message.to, &message.word);
    }
}
