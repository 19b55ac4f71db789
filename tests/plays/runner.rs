//! Runs one scenario with one placement of its clients.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use super::client::{Client, StepError, Transport, condition};
use super::matching::{Bindings, compare, compare_skipping_id};
use super::parser::{FaultPhase, Line, Participant, ParticipantIndex, Scenario, Step};
use super::service::{Fault, PASSWORD, Rounds, Service};
use super::tree::Tree;

/// Number of rounds before another client does something: one for rows, one for the stanzas after
/// them.
const ROUNDS_BETWEEN: usize = 2;

/// How often home nodes are asked before the test concludes that no more stanzas arrive. A
/// subscription request goes from one home node to another, and an answer comes back.
const HOME_NODE_QUERIES: usize = 3;

/// On which nodes the clients are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    OneNode,
    SeparateNodes,
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Placement::OneNode => "all on one node",
            Placement::SeparateNodes => "each on another node",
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
    /// The client whose last stanzas may not have had their effect on all nodes yet.
    last_sender: Option<ParticipantIndex>,
    /// Whether a subscription stanza may still be on its way to the roster of its recipient.
    has_pending_subscription: bool,
    fault_phase: FaultPhase,
    /// The ids of the messages that each client has got from archives.
    archive_results: BTreeSet<(ParticipantIndex, String)>,
}

/// Runs a scenario.
pub fn run_scenario(
    scenario: &Scenario,
    number: usize,
    service: &Service,
    rounds: &mut Rounds,
) -> Result<(), String> {
    let mut run = ScenarioRun::begin(scenario, number, service, rounds)?;
    for line in &scenario.lines {
        run.run_line(line).map_err(|why| format!("line {}: {why}", line.number))?;
    }
    run.finish().map_err(|why| format!("at the end: {why}"))
}

impl<'a> ScenarioRun<'a> {
    /// Prepares a run, and creates its accounts.
    pub fn begin(
        scenario: &'a Scenario,
        number: usize,
        service: &'a Service,
        rounds: &'a mut Rounds,
    ) -> Result<Self, StepError> {
        let mut run = ScenarioRun {
            scenario,
            number,
            service,
            rounds,
            clients: BTreeMap::new(),
            passwords: BTreeMap::new(),
            known: Bindings::new(),
            last_sender: None,
            has_pending_subscription: false,
            fault_phase: FaultPhase::Before,
            archive_results: BTreeSet::new(),
        };
        run.create_accounts().map_err(|why| format!("preparation: {why}"))?;
        Ok(run)
    }

    /// Runs a last line that may fail. Returns whether its command succeeds, or its client gets
    /// acknowledgements and answers, and no error of type `wait`.
    pub fn is_confirmed(&mut self, line: &Line, time_max: Duration) -> Result<bool, StepError> {
        let Step::Send { who, xml, .. } = &line.step else {
            return Ok(self.run_line(line).is_ok());
        };
        let client = self.client(*who)?;
        client.received.clear();
        if client.is_bound {
            client.send("<enable xmlns='urn:xmpp:sm:3'/>");
        }
        self.run_line(line)?;
        let sent = Tree::parse_all(xml)?;
        let deadline = Instant::now() + time_max;
        if !self.client(*who)?.wait_for_receipts(&sent, deadline) {
            return Ok(false);
        }
        // an error can follow an acknowledgement, and presence is acknowledged when it is read
        if sent.iter().any(|tree| tree.is("presence")) || xml.contains("'remove'") {
            self.wait_for_effects()?;
        }
        self.run_rounds(ROUNDS_BETWEEN)?;
        let client = self.client(*who)?;
        if client.is_bound {
            // fails if the step has ended the stream
            let _ = client.ping();
        }
        let mut children = client.received.iter().flat_map(|stanza| &stanza.children);
        Ok(!children.any(|child| child.is("error") && child.attribute("type") == Some("wait")))
    }

    /// As [`Self::wait_until_idle`], after a step that may end streams.
    pub fn wait_for_effects(&mut self) -> Result<(), StepError> {
        // each failure has found a stream that has ended
        for _ in 0..self.clients.len() {
            if self.wait_until_idle().is_ok() {
                return Ok(());
            }
        }
        self.wait_until_idle()
    }

    /// Creates the accounts of all clients.
    fn create_accounts(&mut self) -> Result<(), StepError> {
        for participant in &self.scenario.participants {
            let bare = self.bare_jid(participant);
            let is_created = self.passwords.contains_key(&bare);
            if is_created || !self.has_account(&bare) {
                continue;
            }
            self.service.create_account(&bare)?;
            self.passwords.insert(bare, PASSWORD.to_owned());
        }
        Ok(())
    }

    /// Whether the account exists. A client whose first step is to open a stream may create it
    /// itself.
    fn has_account(&self, bare: &str) -> bool {
        let is_one =
            |who: ParticipantIndex| self.bare_jid(&self.scenario.participants[who]) == bare;
        let first = self.scenario.lines.iter().find_map(|line| match &line.step {
            Step::OpenStream(who) if is_one(*who) => Some(false),
            Step::LogIn { who, .. } | Step::GoOnline(who) if is_one(*who) => Some(true),
            Step::Subscribe { one, other, .. } if is_one(*one) || is_one(*other) => Some(true),
            _ => None,
        });
        first.unwrap_or(false)
    }

    pub fn run_line(&mut self, line: &Line) -> Result<(), StepError> {
        match &line.step {
            Step::Subscribe { one, other, both } => self.subscribe(*one, *other, *both),
            Step::OpenStream(who) => self.open(*who),
            Step::LogIn { who, password } => self.log_in(*who, password.as_deref()),
            Step::GoOnline(who) => self.go_online(*who),
            Step::ExpectLoginFailure { who, password, condition } => {
                self.settle(None)?;
                self.open(*who)?;
                match self.authenticate(*who, password.as_deref())? {
                    Err(found) if found == *condition => {
                        self.clients.remove(who);
                        Ok(())
                    }
                    other => Err(format!("authentication ended with {other:?}")),
                }
            }
            Step::Send { who, xml, at_once } => self.send_stanzas(*who, xml, *at_once),
            Step::Expect { who, stanzas, in_order } => {
                let alternative =
                    line.alternative.as_ref().filter(|it| it.phases.contains(&self.fault_phase));
                self.expect_stanzas(*who, stanzas, *in_order, alternative.map(|it| &it.stanza))
            }
            Step::ExpectNothing(who) => self.expect_nothing(*who),
            Step::ExpectFeature { who, feature, is_offered } => {
                self.check_feature(*who, feature, *is_offered)
            }
            Step::CloseStream(who) => {
                let mut client = self.take_client(*who)?;
                client.close()?;
                self.wait_for_session_end(*who)
            }
            Step::Disconnect(who) => {
                // the connection is closed without a TLS alert
                drop(self.take_client(*who)?);
                self.wait_for_session_end(*who)
            }
            Step::ExpectStreamError { who, condition } => self.expect_stream_error(*who, condition),
            Step::RunCommand { args, fails } => self.run_command(args, *fails),
            Step::KillNode(who) => self.kill(*who),
            Step::ExpectDifferent { one, other } => {
                let value = |name| self.known.get(name).ok_or(format!("{name} has no value"));
                match value(one)? != value(other)? {
                    true => Ok(()),
                    false => Err(format!("both are {}", self.known[one])),
                }
            }
        }
    }

    fn open(&mut self, who: ParticipantIndex) -> Result<(), StepError> {
        if self.clients.contains_key(&who) {
            return Err(format!("{} is already connected", self.scenario.participants[who].name));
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
    ) -> Result<Result<(), String>, StepError> {
        let bare = self.bare_jid(&self.scenario.participants[who]);
        let known = self.passwords.get(&bare).cloned().unwrap_or(PASSWORD.to_owned());
        let user = bare.split('@').next().unwrap_or_default();
        let user = user.to_owned();
        self.client(who)?.authenticate(&user, password.unwrap_or(&known))
    }

    fn log_in(&mut self, who: ParticipantIndex, password: Option<&str>) -> Result<(), StepError> {
        self.settle(None)?;
        if self.has_pending_subscription {
            // its sender hears nothing when an account without a session has stored it
            self.wait_until_idle()?;
        }
        self.open(who)?;
        self.authenticate(who, password)?.map_err(|why| format!("authentication: {why}"))?;
        let jid = self.full_jid(&self.scenario.participants[who]);
        let resource = jid.split_once('/').map_or("", |(_, resource)| resource);
        self.client(who)?.bind(resource)?;
        // from then on, all nodes send it stanzas
        self.service.wait_for_session(&jid, true)
    }

    fn go_online(&mut self, who: ParticipantIndex) -> Result<(), StepError> {
        self.log_in(who, None)?;
        let own = self.scenario.participants[who].jid.clone();
        let client = self.client(who)?;
        client.request("<iq type='get' id='play-roster'><query xmlns='jabber:iq:roster'/></iq>")?;
        client.send("<presence/>");
        client.find("its own presence", |tree| {
            tree.is("presence") && tree.attribute("from") == Some(&own)
        })?;
        self.last_sender = Some(who);
        Ok(())
    }

    fn send_stanzas(
        &mut self,
        who: ParticipantIndex,
        xml: &str,
        at_once: bool,
    ) -> Result<(), StepError> {
        if !at_once {
            self.settle(Some(who))?;
        }
        let mut xml = map(xml, self.number);
        for (name, value) in &self.known {
            xml = xml.replace(&format!("{{{name}}}"), &map(value, self.number));
        }
        let client = self.client(who)?;
        client.send(&xml);
        if xml.contains("urn:xmpp:csi:0") {
            client.is_inactive = xml.contains("<inactive");
        }
        self.has_pending_subscription |= xml.contains("<presence") && xml.contains("subscribe");
        self.last_sender = Some(who);
        Ok(())
    }

    fn expect_stanzas(
        &mut self,
        who: ParticipantIndex,
        stanzas: &[Tree],
        in_order: bool,
        alternative: Option<&Tree>,
    ) -> Result<(), StepError> {
        let me = self.scenario.participants[who].jid.clone();
        let mut awaited: Vec<&Tree> = stanzas.iter().collect();
        let mut received = Vec::new();
        while !awaited.is_empty() {
            let next = self.client(who)?.next().map_err(|why| {
                report(
                    &format!("{} {why}", self.scenario.participants[who].name),
                    &received,
                    &awaited,
                )
            })?;
            let compare =
                if self.scenario.names_each_stanza_id { compare } else { compare_skipping_id };
            let candidates = if in_order { 1 } else { awaited.len() };
            let mut reasons = Vec::new();
            let index = awaited.iter().take(candidates).position(|expected| {
                let other = alternative.filter(|_| stanzas.last() == Some(*expected));
                std::iter::once(*expected).chain(other).any(|wanted| {
                    compare(wanted, &next, &me, &mut self.known)
                        .map_err(|why| reasons.push(why))
                        .is_ok()
                })
            });
            received.push(next.to_string());
            let result = next.child("urn:xmpp:mam:2").and_then(|result| result.attribute("id"));
            let is_repeated =
                result.is_some_and(|id| !self.archive_results.insert((who, id.to_owned())));
            match index {
                Some(index) => drop(awaited.remove(index)),
                None if is_repeated && alternative.is_some() => {}
                None => return Err(report(&reasons.join("; "), &received, &awaited)),
            }
        }
        Ok(())
    }

    fn expect_nothing(&mut self, who: ParticipantIndex) -> Result<(), StepError> {
        self.wait_until_idle()?;
        let client = self.client(who)?;
        client.ping()?;
        check_nothing_left(client)
    }

    fn check_feature(
        &mut self,
        who: ParticipantIndex,
        feature: &Tree,
        is_offered: bool,
    ) -> Result<(), StepError> {
        let me = self.scenario.participants[who].jid.clone();
        let features = self.client(who)?.features.clone().ok_or("no features were received")?;
        let mut known = self.known.clone();
        let fits = |child: &Tree| compare(feature, child, &me, &mut known).is_ok();
        match features.children.iter().any(fits) == is_offered {
            true => Ok(()),
            false => Err(format!("the features are {features}")),
        }
    }

    /// Removes a client that is about to disconnect, and checks that it has received nothing
    /// unexpected.
    fn take_client(&mut self, who: ParticipantIndex) -> Result<Client, StepError> {
        self.settle(None)?;
        if self.client(who)?.is_bound {
            self.client(who)?.ping()?;
        }
        let client = self.clients.remove(&who).ok_or("the client is not connected")?;
        check_nothing_left(&client)?;
        Ok(client)
    }

    /// Waits until all nodes have noticed the end of a session.
    fn wait_for_session_end(&mut self, who: ParticipantIndex) -> Result<(), StepError> {
        let jid = self.full_jid(&self.scenario.participants[who]);
        self.service.wait_for_session(&jid, false)?;
        self.run_rounds(ROUNDS_BETWEEN)?;
        // the last activity goes to the home node's disk, and from that node to the others
        self.rounds.wait_for_rows()?;
        self.rounds.wait_for_rows()
    }

    fn expect_stream_error(
        &mut self,
        who: ParticipantIndex,
        wanted: &str,
    ) -> Result<(), StepError> {
        let mut client = self.clients.remove(&who).ok_or("the client is not connected")?;
        let error = client.next()?;
        if condition(&error) != Some(wanted) {
            return Err(report("not the expected stream error", &[error.to_string()], &[]));
        }
        client.wait_for_close()?;
        check_nothing_left(&client)
    }

    fn run_command(&mut self, args: &[String], fails: bool) -> Result<(), StepError> {
        self.settle(None)?;
        let args: Vec<String> = args.iter().map(|arg| map(arg, self.number)).collect();
        let output = self.service.run_command(&args)?;
        if output.status.success() == fails {
            let printed = [output.stdout, output.stderr].concat();
            return Err(format!("{args:?}: {}", String::from_utf8_lossy(&printed)));
        }
        self.rounds.wait_for_rows()
    }

    fn kill(&mut self, who: ParticipantIndex) -> Result<(), StepError> {
        // these clients ask for no acknowledgements, so a stanza that waits in the node is lost
        self.settle(None)?;
        self.service.wait_for_empty_queues();
        self.wait_until_idle()?;
        let node = self.node(who);
        self.service.kill(node);
        self.rounds.forget(node);
        let lost: Vec<ParticipantIndex> =
            self.clients.keys().copied().filter(|who| self.node(*who) == node).collect();
        for who in lost {
            self.clients.remove(&who);
            let jid = self.full_jid(&self.scenario.participants[who]);
            self.service.wait_for_session(&jid, false)?;
        }
        Ok(())
    }

    /// Begins or ends a fault, when all earlier lines have had their effect.
    pub fn set_fault(&mut self, fault: Fault, is_on: bool) -> Result<(), StepError> {
        self.wait_for_effects()?;
        self.service.set_fault(fault, is_on);
        self.fault_phase = if is_on { FaultPhase::During } else { FaultPhase::After };
        match is_on {
            true => self.rounds.forget(self.service.count()),
            false => *self.rounds = Rounds::start(self.service, "later")?,
        }
        Ok(())
    }

    /// Makes two accounts contacts of each other, by sessions that end afterwards.
    fn subscribe(
        &mut self,
        one: ParticipantIndex,
        other: ParticipantIndex,
        both: bool,
    ) -> Result<(), StepError> {
        let participants = &self.scenario.participants;
        let pair = [self.bare_jid(&participants[one]), self.bare_jid(&participants[other])];
        let mut clients = Vec::new();
        for jid in &pair {
            let mut client = self.service.open(0, Transport::Direct, Box::new(str::to_owned))?;
            let user = jid.split('@').next().unwrap_or_default();
            client.authenticate(user, PASSWORD)?.map_err(|why| format!("{jid}: {why}"))?;
            client.bind("before")?;
            client.request("<iq type='get' id='play-r'><query xmlns='jabber:iq:roster'/></iq>")?;
            client.send("<presence/>");
            client.find("its own presence", |tree| {
                tree.attribute("from").is_some_and(|from| from.starts_with(jid.as_str()))
            })?;
            clients.push(client);
        }
        for (asks, answers) in [(0, 1), (1, 0)].into_iter().take(if both { 2 } else { 1 }) {
            let (asking, answering) = (&pair[asks], &pair[answers]);
            clients[asks].send(&format!("<presence type='subscribe' to='{answering}'/>"));
            clients[answers].find("a request", |tree| {
                tree.attribute("type") == Some("subscribe")
                    && tree.attribute("from") == Some(asking)
            })?;
            clients[answers].send(&format!("<presence type='subscribed' to='{asking}'/>"));
            clients[asks].find("a contact in the roster", |tree| is_granted(tree, answering))?;
        }
        for (client, jid) in clients.iter_mut().zip(&pair) {
            client.close()?;
            self.service.wait_for_session(&format!("{jid}/before"), false)?;
        }
        self.wait_until_idle()
    }

    /// Waits until earlier steps have had their effect, unless `next` is the client that has done
    /// them.
    fn settle(&mut self, next: Option<ParticipantIndex>) -> Result<(), StepError> {
        if self.last_sender.is_none() || self.last_sender == next {
            return Ok(());
        }
        if let Some(client) = self.last_sender.take().and_then(|who| self.clients.get_mut(&who)) {
            // if its stream has ended, a later step reports that
            if client.is_bound && client.ping().is_err() && !client.is_closed {
                return Err("the server does not answer a ping".into());
            }
        }
        self.run_rounds(ROUNDS_BETWEEN)?;
        self.rounds.wait_for_rows()
    }

    /// Waits until everything that was sent has had its effect: see [`Rounds`].
    fn wait_until_idle(&mut self) -> Result<(), StepError> {
        self.settle(None)?;
        for _ in 0..HOME_NODE_QUERIES {
            self.query_home_nodes()?;
            self.run_rounds(ROUNDS_BETWEEN)?;
        }
        self.has_pending_subscription = false;
        self.rounds.wait_for_rows()
    }

    /// Waits for the jobs that the home nodes have for the accounts of this run.
    fn query_home_nodes(&mut self) -> Result<(), StepError> {
        let mut asked = Vec::new();
        for (who, client) in &mut self.clients {
            if client.is_bound && !client.is_closed && !client.is_inactive {
                client.query_home_node()?;
                asked.push(&self.scenario.participants[*who]);
            }
        }
        for account in self.passwords.keys() {
            if !asked.iter().any(|participant| self.bare_jid(participant) == *account) {
                self.service.query_home_node(account)?;
            }
        }
        Ok(())
    }

    fn run_rounds(&mut self, count: usize) -> Result<(), StepError> {
        (0..count).try_for_each(|_| self.rounds.run_once())
    }

    /// Checks that no client has received anything unexpected.
    pub fn finish(&mut self) -> Result<(), StepError> {
        self.wait_until_idle()?;
        for (who, client) in &mut self.clients {
            let name = &self.scenario.participants[*who].name;
            if !client.is_closed && client.is_bound {
                client.ping().map_err(|why| format!("{name} {why}"))?;
            }
            check_nothing_left(client).map_err(|why| format!("{name}: {why}"))?;
        }
        Ok(())
    }

    fn client(&mut self, who: ParticipantIndex) -> Result<&mut Client, StepError> {
        let name = &self.scenario.participants[who].name;
        self.clients.get_mut(&who).ok_or_else(|| format!("{name} is not connected"))
    }

    fn node(&self, who: ParticipantIndex) -> usize {
        who % self.service.count()
    }

    fn full_jid(&self, participant: &Participant) -> String {
        map(&participant.jid, self.number)
    }

    fn bare_jid(&self, participant: &Participant) -> String {
        self.full_jid(participant).split('/').next().unwrap_or_default().to_owned()
    }
}

fn is_granted(tree: &Tree, contact: &str) -> bool {
    let item = tree.child("jabber:iq:roster").and_then(|query| query.child("jabber:iq:roster"));
    item.is_some_and(|item| {
        item.attribute("jid") == Some(contact)
            && matches!(item.attribute("subscription"), Some("to" | "both"))
    })
}

fn check_nothing_left(client: &Client) -> Result<(), StepError> {
    if client.received.is_empty() {
        return Ok(());
    }
    let received: Vec<String> = client.received.iter().map(Tree::to_string).collect();
    Err(report("nobody expects this", &received, &[]))
}

fn report(why: &str, received: &[String], awaited: &[&Tree]) -> String {
    let mut out = why.to_owned();
    for stanza in received {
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
pub fn map(text: &str, number: usize) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(index) = rest.to_ascii_lowercase().find("@localhost") {
        let (before, after) = rest.split_at(index);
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
