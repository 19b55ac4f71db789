//! Runs one scenario with one placement of its clients.

use std::collections::BTreeMap;
use std::fmt;

use super::client::{Client, Fault, Transport, condition};
use super::matching::{Bindings, compare};
use super::parser::{Line, Participant, ParticipantIndex, Scenario, Step};
use super::service::{PASSWORD, Rounds, Service};
use super::tree::Tree;

/// Number of rounds before another client does something: one for rows, one for the stanzas after
/// them.
const ROUNDS_BETWEEN: usize = 2;

/// How often home nodes are asked before the test concludes that nothing more comes. A subscription
/// request goes from one home node to another, and an answer comes back.
const TIMES_TO_SILENCE: usize = 3;

/// On which nodes the clients are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    OneNode,
    EachOnAnother,
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Placement::OneNode => "all on one node",
            Placement::EachOnAnother => "each on another node",
        })
    }
}

/// A running scenario. `number` makes the names of its accounts unique.
pub struct ScenarioRun<'a> {
    scenario: &'a Scenario,
    number: usize,
    service: &'a Service,
    rounds: &'a mut Rounds,
    /// The connected clients.
    clients: BTreeMap<ParticipantIndex, Client>,
    passwords: BTreeMap<String, String>,
    known: Bindings,
    /// The client that has done something whose effect may not have reached all nodes yet.
    restless: Option<ParticipantIndex>,
}

/// Runs a scenario.
pub fn run_scenario(
    scenario: &Scenario,
    number: usize,
    service: &Service,
    rounds: &mut Rounds,
) -> Result<(), String> {
    let mut run = ScenarioRun {
        scenario,
        number,
        service,
        rounds,
        clients: BTreeMap::new(),
        passwords: BTreeMap::new(),
        known: Bindings::new(),
        restless: None,
    };
    run.accounts().map_err(|why| format!("before it begins: {why}"))?;
    for line in &scenario.lines {
        run.line(line).map_err(|why| format!("line {}: {why}", line.number))?;
    }
    run.end().map_err(|why| format!("at the end: {why}"))
}

impl ScenarioRun<'_> {
    /// Creates the accounts of all clients.
    fn accounts(&mut self) -> Result<(), Fault> {
        for participant in &self.scenario.participants {
            let bare = self.bare(participant);
            let is_made = self.passwords.contains_key(&bare);
            if is_made || !self.has_account(&bare) {
                continue;
            }
            self.service.account(&bare)?;
            self.passwords.insert(bare, PASSWORD.to_owned());
        }
        Ok(())
    }

    /// Whether the account exists. A client whose first step is to open a stream may create it
    /// itself.
    fn has_account(&self, bare: &str) -> bool {
        let is_one = |who: ParticipantIndex| self.bare(&self.scenario.participants[who]) == bare;
        let first = self.scenario.lines.iter().find_map(|line| match &line.step {
            Step::Opens(who) if is_one(*who) => Some(false),
            Step::Comes { who, .. } | Step::ComesOnline(who) if is_one(*who) => Some(true),
            Step::Contacts { one, other, .. } if is_one(*one) || is_one(*other) => Some(true),
            _ => None,
        });
        first.unwrap_or(false)
    }

    fn line(&mut self, line: &Line) -> Result<(), Fault> {
        match &line.step {
            Step::Contacts { one, other, both } => self.contacts(*one, *other, *both),
            Step::Opens(who) => self.open(*who),
            Step::Comes { who, password } => self.come(*who, password.as_deref()),
            Step::ComesOnline(who) => self.come_online(*who),
            Step::CannotCome { who, password, condition } => {
                self.calm(None)?;
                self.open(*who)?;
                match self.authenticate(*who, password.as_deref())? {
                    Err(found) if found == *condition => {
                        self.clients.remove(who);
                        Ok(())
                    }
                    other => Err(format!("authentication said {other:?}")),
                }
            }
            Step::Says { who, words, at_once } => self.say(*who, words, *at_once),
            Step::Hears { who, stanzas, in_order } => self.hear(*who, stanzas, *in_order),
            Step::HearsNothing(who) => self.silence(*who),
            Step::Offered { who, feature, is_there } => self.offered(*who, feature, *is_there),
            Step::Goes(who) => {
                let mut client = self.leaving(*who)?;
                client.close()?;
                self.gone(*who)
            }
            Step::IsCutOff(who) => {
                // the connection is closed without a TLS alert
                drop(self.leaving(*who)?);
                self.gone(*who)
            }
            Step::IsThrownOut { who, condition } => self.thrown_out(*who, condition),
            Step::Operator { words, fails } => self.operate(words, *fails),
            Step::NodeIsKilled(who) => self.kill(*who),
            Step::Differ { one, other } => {
                let value = |name| self.known.get(name).ok_or(format!("who knows {name}?"));
                match value(one)? != value(other)? {
                    true => Ok(()),
                    false => Err(format!("both are {}", self.known[one])),
                }
            }
        }
    }

    fn open(&mut self, who: ParticipantIndex) -> Result<(), Fault> {
        if self.clients.contains_key(&who) {
            return Err(format!("{} is there already", self.scenario.participants[who].name));
        }
        let number = self.number;
        let node = self.node(who);
        // clients on every second node use WebSocket
        let transport = if node % 2 == 1 { Transport::Web } else { Transport::Direct };
        let unmap = Box::new(move |text: &str| unmap(text, number));
        let client = self.service.open(node, transport, unmap)?;
        self.clients.insert(who, client);
        Ok(())
    }

    fn authenticate(
        &mut self,
        who: ParticipantIndex,
        password: Option<&str>,
    ) -> Result<Result<(), String>, Fault> {
        let bare = self.bare(&self.scenario.participants[who]);
        let known = self.passwords.get(&bare).cloned().unwrap_or(PASSWORD.to_owned());
        let user = bare.split('@').next().unwrap_or_default();
        let user = user.to_owned();
        self.client(who)?.authenticate(&user, password.unwrap_or(&known))
    }

    fn come(&mut self, who: ParticipantIndex, password: Option<&str>) -> Result<(), Fault> {
        self.calm(None)?;
        self.open(who)?;
        self.authenticate(who, password)?.map_err(|why| format!("authentication: {why}"))?;
        let jid = self.full(&self.scenario.participants[who]);
        let resource = jid.split_once('/').map_or("", |(_, resource)| resource);
        self.client(who)?.bind(resource)?;
        // from then on, all nodes send it stanzas
        self.service.wait_for_session(&jid, true)
    }

    fn come_online(&mut self, who: ParticipantIndex) -> Result<(), Fault> {
        self.come(who, None)?;
        let own = self.scenario.participants[who].jid.clone();
        let client = self.client(who)?;
        client.ask("<iq type='get' id='play-roster'><query xmlns='jabber:iq:roster'/></iq>")?;
        client.say("<presence/>");
        client.find("its own presence", |tree| {
            tree.is("presence") && tree.attribute("from") == Some(&own)
        })?;
        self.restless = Some(who);
        Ok(())
    }

    fn say(&mut self, who: ParticipantIndex, words: &str, at_once: bool) -> Result<(), Fault> {
        if !at_once {
            self.calm(Some(who))?;
        }
        let mut words = map(words, self.number);
        for (name, value) in &self.known {
            words = words.replace(&format!("{{{name}}}"), &map(value, self.number));
        }
        self.client(who)?.say(&words);
        self.restless = Some(who);
        Ok(())
    }

    fn hear(
        &mut self,
        who: ParticipantIndex,
        stanzas: &[Tree],
        in_order: bool,
    ) -> Result<(), Fault> {
        let me = self.scenario.participants[who].jid.clone();
        let mut awaited: Vec<&Tree> = stanzas.iter().collect();
        let mut heard = Vec::new();
        while !awaited.is_empty() {
            let next = self.client(who)?.next().map_err(|why| {
                report(&format!("{} {why}", self.scenario.participants[who].name), &heard, &awaited)
            })?;
            let candidates = if in_order { 1 } else { awaited.len() };
            let mut reasons = Vec::new();
            let place = awaited.iter().take(candidates).position(|expected| {
                compare(expected, &next, &me, &mut self.known)
                    .map_err(|why| reasons.push(why))
                    .is_ok()
            });
            heard.push(next.to_string());
            match place {
                Some(place) => drop(awaited.remove(place)),
                None => return Err(report(&reasons.join("; "), &heard, &awaited)),
            }
        }
        Ok(())
    }

    fn silence(&mut self, who: ParticipantIndex) -> Result<(), Fault> {
        self.quiet()?;
        let client = self.client(who)?;
        client.ping()?;
        nothing_left(client)
    }

    fn offered(
        &mut self,
        who: ParticipantIndex,
        feature: &Tree,
        is_there: bool,
    ) -> Result<(), Fault> {
        let me = self.scenario.participants[who].jid.clone();
        let features = self.client(who)?.features.clone().ok_or("no features were heard")?;
        let mut known = self.known.clone();
        let fits = |child: &Tree| compare(feature, child, &me, &mut known).is_ok();
        match features.children.iter().any(fits) == is_there {
            true => Ok(()),
            false => Err(format!("the features are {features}")),
        }
    }

    /// Removes a client that is about to disconnect, and checks that it has received nothing
    /// unexpected.
    fn leaving(&mut self, who: ParticipantIndex) -> Result<Client, Fault> {
        self.calm(None)?;
        if self.client(who)?.is_bound {
            self.client(who)?.ping()?;
        }
        let client = self.clients.remove(&who).ok_or("it is not there")?;
        nothing_left(&client)?;
        Ok(client)
    }

    /// Waits until all nodes have noticed the end of a session.
    fn gone(&mut self, who: ParticipantIndex) -> Result<(), Fault> {
        let jid = self.full(&self.scenario.participants[who]);
        self.service.wait_for_session(&jid, false)?;
        self.rounds(ROUNDS_BETWEEN)
    }

    fn thrown_out(&mut self, who: ParticipantIndex, wanted: &str) -> Result<(), Fault> {
        let mut client = self.clients.remove(&who).ok_or("it is not there")?;
        let error = client.next()?;
        if condition(&error) != Some(wanted) {
            return Err(report("this is not the end", &[error.to_string()], &[]));
        }
        client.ends()?;
        nothing_left(&client)
    }

    fn operate(&mut self, words: &[String], fails: bool) -> Result<(), Fault> {
        self.calm(None)?;
        let words: Vec<String> = words.iter().map(|word| map(word, self.number)).collect();
        let output = self.service.operate(&words)?;
        if output.status.success() == fails {
            let said = [output.stdout, output.stderr].concat();
            return Err(format!("{words:?}: {}", String::from_utf8_lossy(&said)));
        }
        Ok(())
    }

    fn kill(&mut self, who: ParticipantIndex) -> Result<(), Fault> {
        self.quiet()?;
        let node = self.node(who);
        self.service.kill(node);
        self.rounds.forget(node);
        let lost: Vec<ParticipantIndex> =
            self.clients.keys().copied().filter(|who| self.node(*who) == node).collect();
        for who in lost {
            self.clients.remove(&who);
            let jid = self.full(&self.scenario.participants[who]);
            self.service.wait_for_session(&jid, false)?;
        }
        Ok(())
    }

    /// Makes two accounts contacts of each other, by sessions that end afterwards.
    fn contacts(
        &mut self,
        one: ParticipantIndex,
        other: ParticipantIndex,
        both: bool,
    ) -> Result<(), Fault> {
        let participants = &self.scenario.participants;
        let pair = [self.bare(&participants[one]), self.bare(&participants[other])];
        let mut clients = Vec::new();
        for jid in &pair {
            let mut client = self.service.open(0, Transport::Direct, Box::new(str::to_owned))?;
            let user = jid.split('@').next().unwrap_or_default();
            client.authenticate(user, PASSWORD)?.map_err(|why| format!("{jid}: {why}"))?;
            client.bind("before")?;
            client.ask("<iq type='get' id='play-r'><query xmlns='jabber:iq:roster'/></iq>")?;
            client.say("<presence/>");
            client.find("its own presence", |tree| {
                tree.attribute("from").is_some_and(|from| from.starts_with(jid.as_str()))
            })?;
            clients.push(client);
        }
        for (asks, answers) in [(0, 1), (1, 0)].into_iter().take(if both { 2 } else { 1 }) {
            let (asking, answering) = (&pair[asks], &pair[answers]);
            clients[asks].say(&format!("<presence type='subscribe' to='{answering}'/>"));
            clients[answers].find("a request", |tree| {
                tree.attribute("type") == Some("subscribe")
                    && tree.attribute("from") == Some(asking)
            })?;
            clients[answers].say(&format!("<presence type='subscribed' to='{asking}'/>"));
            clients[asks].find("a contact in the roster", |tree| is_granted(tree, answering))?;
        }
        for (client, jid) in clients.iter_mut().zip(&pair) {
            client.close()?;
            self.service.wait_for_session(&format!("{jid}/before"), false)?;
        }
        self.quiet()
    }

    /// Waits until earlier steps have had their effect, unless `next` is the client that has done
    /// them.
    fn calm(&mut self, next: Option<ParticipantIndex>) -> Result<(), Fault> {
        if self.restless.is_none() || self.restless == next {
            return Ok(());
        }
        if let Some(client) = self.restless.take().and_then(|who| self.clients.get_mut(&who)) {
            // if its stream has ended, a later step says so
            if client.is_bound && client.ping().is_err() && !client.is_over {
                return Err("the server does not answer a ping".into());
            }
        }
        self.rounds(ROUNDS_BETWEEN)
    }

    /// Waits until everything that was sent has had its effect: see [`Rounds`].
    fn quiet(&mut self) -> Result<(), Fault> {
        self.calm(None)?;
        for _ in 0..TIMES_TO_SILENCE {
            for client in self.clients.values_mut() {
                if client.is_bound && !client.is_over {
                    client.ask_home()?;
                }
            }
            self.rounds(ROUNDS_BETWEEN)?;
        }
        Ok(())
    }

    fn rounds(&mut self, count: usize) -> Result<(), Fault> {
        (0..count).try_for_each(|_| self.rounds.go())
    }

    /// Checks that no client has received anything unexpected.
    fn end(&mut self) -> Result<(), Fault> {
        self.quiet()?;
        for (who, client) in &mut self.clients {
            let name = &self.scenario.participants[*who].name;
            if !client.is_over && client.is_bound {
                client.ping().map_err(|why| format!("{name} {why}"))?;
            }
            nothing_left(client).map_err(|why| format!("{name}: {why}"))?;
        }
        Ok(())
    }

    fn client(&mut self, who: ParticipantIndex) -> Result<&mut Client, Fault> {
        let name = &self.scenario.participants[who].name;
        self.clients.get_mut(&who).ok_or_else(|| format!("{name} is not there"))
    }

    fn node(&self, who: ParticipantIndex) -> usize {
        who % self.service.count()
    }

    fn full(&self, participant: &Participant) -> String {
        map(&participant.jid, self.number)
    }

    fn bare(&self, participant: &Participant) -> String {
        self.full(participant).split('/').next().unwrap_or_default().to_owned()
    }
}

fn is_granted(tree: &Tree, contact: &str) -> bool {
    let item = tree.child("jabber:iq:roster").and_then(|query| query.child("jabber:iq:roster"));
    item.is_some_and(|item| {
        item.attribute("jid") == Some(contact)
            && matches!(item.attribute("subscription"), Some("to" | "both"))
    })
}

fn nothing_left(client: &Client) -> Result<(), Fault> {
    if client.heard.is_empty() {
        return Ok(());
    }
    let heard: Vec<String> = client.heard.iter().map(Tree::to_string).collect();
    Err(report("nobody expects this", &heard, &[]))
}

fn report(why: &str, heard: &[String], awaited: &[&Tree]) -> String {
    let mut out = why.to_owned();
    for stanza in heard {
        out.push_str(&format!("\n    heard   {stanza}"));
    }
    for stanza in awaited {
        out.push_str(&format!("\n    awaited {stanza}"));
    }
    out
}

/// Replaces the accounts in a configuration by those of this run.
pub fn mapped(config: &[(String, String)], number: usize) -> Vec<(String, String)> {
    config.iter().map(|(section, line)| (section.clone(), map(line, number))).collect()
}

/// Replaces `romeo@localhost` of the scenario by `romeo.17@localhost`, the account of run 17.
fn map(text: &str, number: usize) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(place) = rest.to_ascii_lowercase().find("@localhost") {
        let (before, after) = rest.split_at(place);
        out.push_str(before);
        if before.ends_with(|c: char| c.is_alphanumeric() || c == '-' || c == '_') {
            out.push_str(&format!(".{number}"));
        }
        let (domain, after) = after.split_at("@localhost".len());
        out.push_str(domain);
        rest = after;
    }
    out.push_str(rest);
    out.replace("</username>", &format!(".{number}</username>"))
}

fn unmap(text: &str, number: usize) -> String {
    let own = format!(".{number}");
    match text.strip_suffix(&own) {
        // the text of `<username/>`
        Some(name) if !name.contains(|c: char| !c.is_ascii_lowercase()) => name.to_owned(),
        _ => text.replace(&format!("{own}@localhost"), "@localhost"),
    }
}

#[test]
fn each_run_has_its_own_accounts() {
    let mapped = map("<a to='romeo@localhost/x' from='@localhost'>j-1@LOCALHOST</a>", 7);
    assert_eq!(mapped, "<a to='romeo.7@localhost/x' from='@localhost'>j-1.7@LOCALHOST</a>");
    assert_eq!(unmap("romeo.7@localhost/x", 7), "romeo@localhost/x");
    assert_eq!(unmap("romeo.17@localhost", 7), "romeo.17@localhost");
    assert_eq!(unmap("romeo.7", 7), "romeo");
    assert_eq!(unmap("2.7", 7), "2.7");
}
