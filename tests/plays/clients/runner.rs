//! Runs the scenario of one client on one server, and returns the outcome of each section.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha1::{Digest, Sha1};

use super::connection::{ScenarioConnection, StepError, TIMEOUT, escape};
use super::http;
use super::programs::{self, ClientProgram};
use super::sasl::{self, LoginSecrets};
use super::scenario::{
    LoginStep, ParticipantIndex, Scenario, ScenarioLine, ScenarioSection, ScenarioStep, Transport,
};
use super::servers::TestServer;
use crate::matching::{Bindings, includes};
use crate::tree::Tree;

/// The password of all accounts.
pub const PASSWORD: &str = "wherefore";

const DISCO_INFO: &str = "http://jabber.org/protocol/disco#info";
const DISCO_ITEMS: &str = "http://jabber.org/protocol/disco#items";
const FORM: &str = "jabber:x:data";
const SASL: &str = "urn:ietf:params:xml:ns:xmpp-sasl";
const SASL2: &str = "urn:xmpp:sasl:2";

/// The file that a real client can upload, in its folder.
const FILE: &str = "letter.txt";
const FILE_BYTES: usize = 5_000;

/// Pictures in one colour, in Base64: some servers check avatars.
const PICTURES: [(&str, &str); 3] = [
    (
        "png",
        "iVBORw0KGgoAAAANSUhEUgAAAMAAAADAAQMAAABoEv5EAAAABlBMVEUAAAABAQHKudIvAAAAHElEQVR42u3BMQEA\
         AADCoPVPbQ0PoAAAAADg1wASwAABzDtabAAAAABJRU5ErkJggg==",
    ),
    ("webp", "UklGRiYAAABXRUJQVlA4TBkAAAAvv8AvAAdQlKIUpf8BIUHC//cmI/qf9r8/AA=="),
    (
        "jpeg",
        "/9j/4AAQSkZJRgABAQAAAQABAAD/2wBDAFA3PEY8MlBGQUZaVVBfeMiCeG5uePWvuZHI////////////////////\
         ////////////////////////////////wAALCABgAGABAREA/8QAFQABAQAAAAAAAAAAAAAAAAAAAAT/xAAUEAEA\
         AAAAAAAAAAAAAAAAAAAA/9oACAEBAAA/AJgAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAf/2Q==",
    ),
];

/// Outcome of a section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SectionOutcome {
    Succeeded,
    /// The line, and why it failed.
    Failed(String),
}

struct ScenarioRun<'a> {
    scenario: &'a Scenario,
    server: &'a TestServer,
    /// Distinguishes the accounts and rooms of scenarios that run on one server.
    number: usize,
    open_connections: BTreeMap<ParticipantIndex, ScenarioConnection>,
    programs: BTreeMap<ParticipantIndex, ClientProgram>,
    /// Values of the names in braces.
    known: Bindings,
    /// The answer to the last form.
    form: String,
    /// What the last `waits for` has received.
    last: Vec<Tree>,
    /// Information about services: address, whether it is an item of the server, its features.
    services: Vec<(String, bool, Tree)>,
    /// The last uploaded file.
    file: Vec<u8>,
    /// Chooses the node of the next connection.
    connection_count: usize,
}

/// Sections whose variants belong to different versions of a client: Jabiru must support all of
/// them. Variants of other sections are for servers where the first one is not possible.
const ALL_VARIANTS_REQUIRED: [&str; 2] = ["log in", "resume"];

/// Runs a scenario, and returns the outcome of each section in order. One variant of a section is
/// enough, unless `is_strict` is set: see [`ALL_VARIANTS_REQUIRED`].
pub fn run_scenario(
    scenario: &Scenario,
    server: &TestServer,
    number: usize,
    is_strict: bool,
) -> Vec<(String, SectionOutcome)> {
    let mut run = ScenarioRun {
        scenario,
        server,
        number,
        open_connections: BTreeMap::new(),
        programs: BTreeMap::new(),
        known: Bindings::new(),
        form: String::new(),
        last: Vec::new(),
        services: Vec::new(),
        file: Vec::new(),
        connection_count: number,
    };
    let mut outcomes: Vec<(String, SectionOutcome)> = Vec::new();
    if let Err(why) = run.prepare() {
        return vec![("log in".into(), SectionOutcome::Failed(format!("preparation: {why}")))];
    }
    // the other sections use the first variant of the login
    let mut login: Option<&ScenarioSection> = None;
    for section in &scenario.sections {
        let previous = outcomes.iter().position(|(title, _)| *title == section.title);
        let is_done = previous.is_some_and(|at| outcomes[at].1 == SectionOutcome::Succeeded);
        let is_wanted = match is_strict {
            true => previous.is_none() || ALL_VARIANTS_REQUIRED.contains(&section.title.as_str()),
            false => !is_done,
        };
        if !is_wanted {
            continue;
        }
        let mut result = Ok(());
        if section.title == "log in" {
            run.open_connections.remove(&0);
        } else if previous.is_some() || !run.is_logged_in() {
            // a new session for another variant, and after a failure
            let login = login.ok_or_else(|| "it cannot log in".to_owned());
            result = login.and_then(|login| run.run_section(login));
        }
        let result = result.and_then(|()| run.run_section(section));
        if result.is_err() || (section.title == "log in" && login.is_some()) {
            run.open_connections.remove(&0);
        } else if section.title == "log in" {
            login = Some(section);
        }
        let details = run.capture_display(&section.title);
        let result = result.map_err(|why| why + &details);
        let outcome = result.map_or_else(SectionOutcome::Failed, |()| SectionOutcome::Succeeded);
        match previous {
            None => outcomes.push((section.title.clone(), outcome)),
            Some(at) if outcome == SectionOutcome::Succeeded && !is_strict => {
                outcomes[at].1 = outcome
            }
            Some(at) => match (&mut outcomes[at].1, outcome) {
                (SectionOutcome::Failed(all), SectionOutcome::Failed(why)) => {
                    *all += &format!("\n{why}")
                }
                (one, failed @ SectionOutcome::Failed(_)) => *one = failed,
                _ => {}
            },
        }
    }
    outcomes
}

impl ScenarioRun<'_> {
    /// Creates the accounts and their subscriptions.
    fn prepare(&mut self) -> Result<(), StepError> {
        let mut accounts: Vec<String> = Vec::new();
        for participant in 0..self.scenario.participants.len() {
            let user = self.user(participant);
            if !accounts.contains(&user) {
                self.server.create_account(&user, PASSWORD)?;
                accounts.push(user);
            }
        }
        for (one, other) in self.scenario.friends.clone() {
            self.subscribe_both(one, other)?;
        }
        Ok(())
    }

    fn run_section(&mut self, section: &ScenarioSection) -> Result<(), StepError> {
        // a section can run more than once: the names that it sets get new values
        self.known.retain(|name, _| {
            let whole = [format!("'{{{name}}}'"), format!(">{{{name}}}<")];
            !section.lines.iter().any(|line| match &line.step {
                ScenarioStep::Expect(all) => {
                    all.iter().any(|one| whole.iter().any(|name| one.contains(name)))
                }
                _ => false,
            })
        });
        section.lines.iter().try_for_each(|line| {
            self.run_step(line).map_err(|why| format!("line {}: {why}", line.number))
        })?;
        // a real client has its own connection: the scenario's only prepared its account
        let is_scripted = self.open_connections.contains_key(&0) && !self.programs.contains_key(&0);
        if section.title == "log in" && is_scripted {
            self.wait_until_routable(0)?;
        }
        Ok(())
    }

    /// Waits until the node that chooses the sessions for an account's messages knows that this
    /// session is available. The echo of its presence does not show that, because it comes from
    /// the session's own node. A message to itself passes both nodes, behind the presence.
    fn wait_until_routable(&mut self, participant: ParticipantIndex) -> Result<(), StepError> {
        let connection = self.connection(participant)?;
        let to = escape(&connection.jid);
        connection.queue(&format!("<message xmlns='jabber:client' to='{to}' id='routable'/>"));
        let is_back = |tree: &Tree| tree.attribute("id") == Some("routable");
        connection.wait_for("its message to itself", is_back).map(drop)
    }

    fn run_step(&mut self, line: &ScenarioLine) -> Result<(), StepError> {
        let participant = line.participant;
        let continues_text =
            matches!(line.step, ScenarioStep::Send(_) | ScenarioStep::Authenticate(_));
        for (other, connection) in &mut self.open_connections {
            if *other != participant || !continues_text {
                connection.flush();
            }
        }
        match &line.step {
            ScenarioStep::Connect(transport) => self.connect(participant, *transport),
            ScenarioStep::StartTls => self.connection(participant)?.start_tls(),
            ScenarioStep::ReadOneOf(choices) => {
                let read = self.connection(participant)?.read_once()?;
                match choices.contains(&read) {
                    true => Ok(()),
                    false => Err(format!("read {read:?}, and understands only {choices:?}")),
                }
            }
            ScenarioStep::Send(text) => {
                let text = self.fill(text, participant);
                self.connection(participant)?.queue(&text);
                Ok(())
            }
            ScenarioStep::Expect(wanted) => {
                self.last.clear();
                wanted.iter().try_for_each(|wanted| self.wait_for(participant, wanted))
            }
            ScenarioStep::ExpectFeature { feature, is_offered } => {
                self.check_feature(participant, feature, *is_offered)
            }
            ScenarioStep::PickOffered { name, choices } => {
                let features = self.connection(participant)?.wait_for_features()?.to_string();
                let offered = |one: &&String| features.contains(&format!(">{one}<"));
                let picked = choices.iter().find(offered);
                let picked = picked.ok_or(format!("none of {choices:?} is offered"))?;
                self.known.insert(name.clone(), picked.clone());
                Ok(())
            }
            ScenarioStep::Authenticate(login) => self.authenticate(participant, login),
            ScenarioStep::QueryItems(text) => self.query_items(participant, text),
            ScenarioStep::FindService { name, among_items, is_only, wanted } => {
                self.find_service(name, *among_items, *is_only, wanted)
            }
            ScenarioStep::FillForm(values) => self.fill_form(values),
            ScenarioStep::Upload { bytes, url, headers } => self.upload(*bytes, url, headers),
            ScenarioStep::Download(url) => {
                let url = self.server.url_at_other_node(&self.value(url)?);
                let (status, body) = http::request("GET", &url, &[], &[])?;
                match (status, body == self.file) {
                    (200, true) => Ok(()),
                    (200, false) => Err(format!("{url} is another file")),
                    _ => Err(format!("{url}: status {status}")),
                }
            }
            ScenarioStep::Disconnect => {
                let connection = self.connection(participant)?;
                connection.disconnect();
                Ok(())
            }
            ScenarioStep::KillNode => {
                let mut nodes = self.server.nodes()?;
                nodes.list[0].kill();
                nodes.list[0].start();
                nodes.wait_until_all_agree();
                Ok(())
            }
            ScenarioStep::ExpectResumption => self.check_resumption(participant),
            ScenarioStep::GoOnline
                if self
                    .open_connections
                    .get(&participant)
                    .is_some_and(ScenarioConnection::is_open) =>
            {
                Ok(())
            }
            ScenarioStep::GoOnline => self.go_online(participant, "online"),
            ScenarioStep::StartProgram(name, display) => {
                let account = format!("{}@localhost", self.user(participant));
                let program =
                    ClientProgram::start(name, *display, self.server, &account, PASSWORD)?;
                self.file = content(FILE_BYTES);
                program.write(FILE, &self.file)?;
                self.programs.insert(participant, program);
                Ok(())
            }
            ScenarioStep::TypeLine(text) => {
                self.program(participant)?.type_line(&self.fill(text, participant))
            }
            ScenarioStep::Click(point) => self.program(participant)?.click(point),
            ScenarioStep::ExpectShown(text) => {
                self.program(participant)?.wait_for(&self.fill(text, participant))
            }
        }
    }

    /// Connects, at another node than the connection before.
    fn connect(
        &mut self,
        participant: ParticipantIndex,
        transport: Transport,
    ) -> Result<(), StepError> {
        self.connection_count += 1;
        // the first node is that of real clients, and may be killed
        let all = &self.server.addresses[usize::from(self.scenario.starts_program())..];
        let addresses = &all[self.connection_count % all.len()];
        let mut connection = ScenarioConnection::connect(
            addresses,
            transport,
            &self.scenario.participants[participant],
            if self.scenario.starts_program() { programs::TIMEOUT } else { TIMEOUT },
        )?;
        if let Some(previous) = self.open_connections.remove(&participant) {
            connection.login_features = previous.login_features;
            connection.binding.offered = previous.binding.offered;
            (connection.jid, connection.previd) = (previous.jid, previous.previd);
            connection.handled = previous.handled;
        }
        self.open_connections.insert(participant, connection);
        Ok(())
    }

    fn wait_for(&mut self, participant: ParticipantIndex, wanted: &str) -> Result<(), StepError> {
        let wanted = self.fill(wanted, participant);
        let expected = Tree::parse_all(&wanted)?.remove(0);
        let own_jid = with_number(&self.scenario.participants[participant].jid, self.number);
        let mut known = self.known.clone();
        let id = expected.attribute("id").filter(|id| expected.is("iq") && *id != "*");
        let received = self.connection(participant)?.wait_for_match(&wanted, |received| {
            for (at, tree) in received.iter().enumerate() {
                match includes(&expected, tree, &own_jid, &mut known) {
                    Ok(()) => return Ok(Some(at)),
                    // a request has only one answer
                    Err(why) if id.is_some() && tree.is("iq") && tree.attribute("id") == id => {
                        return Err(format!("{why}\n    received {tree}"));
                    }
                    Err(_) => {}
                }
            }
            Ok(None)
        })?;
        self.known = known;
        if let (Some(from), Some(_)) = (received.attribute("from"), received.child(DISCO_INFO)) {
            self.services.push((from.to_owned(), false, received.clone()));
        }
        self.last.push(received);
        Ok(())
    }

    fn check_resumption(&mut self, participant: ParticipantIndex) -> Result<(), StepError> {
        let user = format!("{}@localhost/", self.user(participant));
        let deadline = Instant::now() + programs::TIMEOUT;
        loop {
            let log = self.server.nodes()?.list[0].log();
            let mut lines = log.rsplit("starting node").next().unwrap_or_default().lines();
            match lines.find(|line| line.contains(&user)) {
                Some(line) if line.contains("session resumed") => break,
                Some(line) => return Err(format!("it has not resumed its session: {line}")),
                None if Instant::now() > deadline => return Err("it has not come back".into()),
                None => std::thread::sleep(Duration::from_millis(100)),
            }
        }
        let has_left = |tree: &&Tree| tree.attribute("type") == Some("unavailable");
        for connection in self.open_connections.values_mut().filter(|one| one.is_open()) {
            connection.queue("<iq type='get' id='unnoticed'><ping xmlns='urn:xmpp:ping'/></iq>");
            connection.wait_for_match("an answer", |received| {
                // each scenario has begun with sessions of this resource
                let is_earlier = |tree: &&Tree| {
                    tree.attribute("from").is_some_and(|from| from.ends_with("/before"))
                };
                match received.iter().filter(has_left).find(|tree| !is_earlier(tree)) {
                    Some(presence) => Err(format!("another session has got {presence}")),
                    None => {
                        Ok(received.iter().position(|one| one.attribute("id") == Some("unnoticed")))
                    }
                }
            })?;
        }
        Ok(())
    }

    fn check_feature(
        &mut self,
        participant: ParticipantIndex,
        feature: &str,
        is_offered: bool,
    ) -> Result<(), StepError> {
        let wanted = Tree::parse_all(&self.fill(feature, participant))?.remove(0);
        let features = self.connection(participant)?.wait_for_features()?;
        let mut known = self.known.clone();
        let found =
            features.children.iter().any(|one| includes(&wanted, one, "", &mut known).is_ok());
        self.known = known;
        match found == is_offered {
            true => Ok(()),
            false => Err(format!("the features are {features}")),
        }
    }

    /// Logs in with the first mechanism that the server offers, or tries each in turn.
    fn authenticate(
        &mut self,
        participant: ParticipantIndex,
        login: &LoginStep,
    ) -> Result<(), StepError> {
        let LoginStep { mechanisms, first, next, .. } = login;
        let mechanisms: Vec<String> =
            mechanisms.iter().map(|one| self.fill(one, participant)).collect();
        let secret = match &login.secret {
            Some(secret) => self.value(secret)?,
            None => PASSWORD.to_owned(),
        };
        let user = self.user(participant);
        let connection = self.connection(participant)?;
        let features = match login.is_early {
            true => connection.login_features.clone().ok_or("it has not connected before")?,
            false => connection.wait_for_features()?,
        };
        let binding = connection.binding.clone();
        let ns = if first.contains(SASL2) { SASL2 } else { SASL };
        let list = features.child(ns).ok_or(format!("the server does not offer {ns}"))?.to_string();
        let offer = (ns == SASL2).then(|| sasl::offer(&features, ns));
        let secrets = LoginSecrets { user, secret, binding, offer };
        let usable = mechanisms.iter().filter(|one| {
            let name = one.split('/').next().unwrap_or_default();
            let is_possible = one.contains('/') || sasl::is_possible(name, &secrets.binding);
            is_possible && list.contains(&format!(">{name}<"))
        });
        let mut refusal = format!("none of {mechanisms:?} is offered");
        for mechanism in usable {
            let name = mechanism.split('/').next().unwrap_or_default();
            let (message, mut exchange) = sasl::begin(mechanism, &secrets)?;
            self.queue_sasl(participant, first, name, &message)?;
            loop {
                let received = self.connection(participant)?.wait_for_sasl()?;
                match received.name.1.as_str() {
                    "challenge" => {
                        let challenge = STANDARD.decode(received.text.trim());
                        let challenge = challenge.map_err(|error| error.to_string())?;
                        let answer = exchange.answer(&challenge)?;
                        self.queue_sasl(participant, next, name, &answer)?;
                    }
                    "success" => {
                        let inside = received.children.iter().find(|one| one.is("additional-data"));
                        let proof = inside.map_or(received.text.as_str(), |inside| &inside.text);
                        exchange.check(proof)?;
                        self.connection(participant)?.put_back(received);
                        return Ok(());
                    }
                    _ => {
                        refusal = format!("{name} is refused: {received}");
                        break;
                    }
                }
            }
            if !login.tries_all {
                break;
            }
        }
        Err(refusal)
    }

    fn queue_sasl(
        &mut self,
        participant: ParticipantIndex,
        text: &str,
        mechanism: &str,
        message: &[u8],
    ) -> Result<(), StepError> {
        let text = self.fill(text, participant);
        let text = text.replace("{mechanism}", mechanism);
        let text = text.replace("{message}", &STANDARD.encode(message));
        self.connection(participant)?.queue(&text);
        Ok(())
    }

    /// Asks each item of the server for its features, and waits for all answers.
    fn query_items(&mut self, participant: ParticipantIndex, text: &str) -> Result<(), StepError> {
        let query = self.last.iter().find_map(|tree| tree.child(DISCO_ITEMS));
        let items = query.ok_or("it has received no items")?.children.iter();
        let items: Vec<String> =
            items.filter_map(|item| item.attribute("jid")).map(str::to_owned).collect();
        let mut asked = Vec::new();
        for (at, item) in items.into_iter().enumerate() {
            let text = self.fill(text, participant).replace("{item}", &escape(&item));
            let text = text.replace("{n}", &at.to_string());
            let id = Tree::parse_all(&text)?[0].attribute("id").map(str::to_owned);
            self.connection(participant)?.queue(&text);
            asked.push((item, id.ok_or("the request has no id")?));
        }
        for (item, id) in asked {
            let received = self
                .connection(participant)?
                .wait_for(&format!("the features of {item}"), |tree| {
                    tree.attribute("id") == Some(&id)
                })?;
            self.services.push((item, true, received));
        }
        Ok(())
    }

    fn find_service(
        &mut self,
        name: &str,
        among_items: bool,
        is_only: bool,
        wanted: &[String],
    ) -> Result<(), StepError> {
        let wanted: Vec<Tree> = wanted
            .iter()
            .map(|text| {
                let query = format!("<query xmlns='{DISCO_INFO}'>{text}</query>");
                Ok(Tree::parse_all(&query)?.remove(0))
            })
            .collect::<Result<_, StepError>>()?;
        let has_all = |(_, is_item, received): &&(String, bool, Tree)| {
            let query = received.child(DISCO_INFO);
            let identities = query.iter().flat_map(|query| &query.children);
            let identities = identities.filter(|one| one.is("identity")).count();
            (*is_item || !among_items)
                && (!is_only || identities == 1)
                && query.is_some_and(|query| {
                    wanted.iter().all(|one| includes(one, query, "", &mut Bindings::new()).is_ok())
                })
        };
        let found = self.services.iter().find(has_all);
        let all: Vec<&String> = self.services.iter().map(|(address, ..)| address).collect();
        let found = found.ok_or_else(|| format!("no {name} among {all:?}"))?.0.clone();
        self.known.insert(name.to_owned(), found);
        Ok(())
    }

    /// Answers the last form with all its fields, some of them changed, as clients do that have no
    /// form of their own.
    fn fill_form(&mut self, values: &[(String, String)]) -> Result<(), StepError> {
        let form = self.last.iter().find_map(|tree| descendant(tree, FORM));
        let fields = form.ok_or("it has received no form")?.children.iter();
        let fields = fields.filter(|field| field.is("field")).map(|field| {
            let var = field.attribute("var").unwrap_or_default();
            let mut inside: Vec<String> = field
                .children
                .iter()
                .filter(|one| one.is("value"))
                .map(|one| one.text.clone())
                .collect();
            if let Some((_, value)) = values.iter().find(|(name, _)| name == var) {
                inside = vec![value.clone()];
            }
            let inside = inside.iter().map(|value| format!("<value>{}</value>", escape(value)));
            let inside: String = inside.collect();
            format!("<field var='{}'>{inside}</field>", escape(var))
        });
        self.form = fields.collect();
        Ok(())
    }

    fn upload(&mut self, bytes: usize, url: &str, headers: &[String]) -> Result<(), StepError> {
        let url = self.value(url)?;
        self.file = content(bytes);
        // the slot may name more headers (XEP-0363 §5)
        let put = self.last.iter().flat_map(|tree| &tree.children).flat_map(|slot| &slot.children);
        let wanted = put.filter(|put| put.is("put")).flat_map(|put| &put.children);
        let wanted =
            wanted.filter_map(|one| Some(format!("{}: {}", one.attribute("name")?, one.text)));
        let headers: Vec<String> = headers.iter().cloned().chain(wanted).collect();
        match http::request("PUT", &url, &headers, &self.file)? {
            (200 | 201, _) => Ok(()),
            (status, body) => {
                Err(format!("{url}: status {status}, {}", String::from_utf8_lossy(&body)))
            }
        }
    }

    /// Logs in with PLAIN, and sends available presence.
    fn go_online(&mut self, participant: ParticipantIndex, id: &str) -> Result<(), StepError> {
        self.connect(participant, Transport::Tls)?;
        let is_jabiru = self.server.nodes().is_ok();
        let jid = with_number(&self.scenario.participants[participant].jid, self.number);
        let resource = jid.split_once('/').map_or("", |(_, resource)| resource).to_owned();
        let plain = STANDARD.encode(format!("\0{}\0{PASSWORD}", self.user(participant)));
        let connection = self.connection(participant)?;
        connection.queue(crate::tree::HEADER);
        connection.wait_for_features()?;
        connection.queue(&format!("<auth xmlns='{SASL}' mechanism='PLAIN'>{plain}</auth>"));
        connection.wait_for("<success/>", |tree| tree.is("success"))?;
        connection.queue(crate::tree::HEADER);
        connection.wait_for_features()?;
        let bind = "urn:ietf:params:xml:ns:xmpp-bind";
        connection.queue(&format!(
            "<iq type='set' id='{id}1'><bind xmlns='{bind}'><resource>{resource}</resource></bind></iq>"
        ));
        let answers = |id: String| move |tree: &Tree| tree.attribute("id") == Some(&id);
        connection.wait_for("a session", answers(format!("{id}1")))?;
        connection
            .queue(&format!("<iq type='get' id='{id}2'><query xmlns='jabber:iq:roster'/></iq>"));
        connection.wait_for("a roster", answers(format!("{id}2")))?;
        let hash = connection.caps_hash();
        connection.queue(&format!(
            "<presence id='{id}3'><c xmlns='http://jabber.org/protocol/caps' hash='sha-1' \
             node='urn:example:any' ver='{hash}'/></presence>"
        ));
        connection.wait_for("its own presence", answers(format!("{id}3")))?;
        if is_jabiru {
            // requests come straight from any node, and this one answers from its own rows
            connection.queue(crate::client::CATCH_UP);
            connection.wait_for("its node to catch up", answers("play-catch-up".to_owned()))?;
        }
        self.wait_until_routable(participant)
    }

    /// Subscribes two accounts to each other's presence. The sessions are closed afterwards.
    fn subscribe_both(
        &mut self,
        one: ParticipantIndex,
        other: ParticipantIndex,
    ) -> Result<(), StepError> {
        let pair = [one, other];
        let jids = pair.map(|participant| {
            let jid = with_number(&self.scenario.participants[participant].jid, self.number);
            jid.split('/').next().unwrap_or_default().to_owned()
        });
        for participant in pair {
            self.go_online(participant, "before")?;
        }
        for (asks, answers) in [(0, 1), (1, 0)] {
            let request = format!("<presence type='subscribe' to='{}'/>", jids[answers]);
            let is = |kind: &'static str, from: String| {
                move |tree: &Tree| {
                    tree.is("presence")
                        && tree.attribute("type") == Some(kind)
                        && tree.attribute("from").is_some_and(|jid| jid.starts_with(&from))
                }
            };
            self.connection(pair[asks])?.queue(&request);
            self.connection(pair[asks])?.flush();
            let asked = is("subscribe", jids[asks].clone());
            self.connection(pair[answers])?.wait_for("a request", asked)?;
            let answer = format!("<presence type='subscribed' to='{}'/>", jids[asks]);
            self.connection(pair[answers])?.queue(&answer);
            self.connection(pair[answers])?.flush();
            let granted = is("subscribed", jids[answers].clone());
            self.connection(pair[asks])?.wait_for("an answer", granted)?;
        }
        for participant in pair {
            let connection = self.connection(participant)?;
            connection.queue("</stream:stream>");
            connection.wait_for_close()?;
            self.open_connections.remove(&participant);
        }
        Ok(())
    }

    /// Whether the client is logged in.
    fn is_logged_in(&self) -> bool {
        self.open_connections.contains_key(&0) || self.programs.contains_key(&0)
    }

    fn program(&self, participant: ParticipantIndex) -> Result<&ClientProgram, StepError> {
        let name = &self.scenario.participants[participant].name;
        self.programs.get(&participant).ok_or_else(|| format!("{name} does not run"))
    }

    /// Saves what a real client shows after a section, and returns the path and the end of its log.
    fn capture_display(&self, title: &str) -> String {
        let Some(program) = self.programs.get(&0) else { return String::new() };
        let capture =
            program.capture(&format!("{}-{}", self.scenario.file, title.replace(' ', "-")));
        let details = capture.map_or_else(|why| why, |path| path.display().to_string());
        format!("\n    {details}\n    {}", program.log())
    }

    fn connection(
        &mut self,
        participant: ParticipantIndex,
    ) -> Result<&mut ScenarioConnection, StepError> {
        let name = &self.scenario.participants[participant].name;
        self.open_connections
            .get_mut(&participant)
            .ok_or_else(|| format!("{name} is not connected"))
    }

    /// The localpart of an account.
    fn user(&self, participant: ParticipantIndex) -> String {
        let jid = with_number(&self.scenario.participants[participant].jid, self.number);
        jid.split('@').next().unwrap_or_default().to_owned()
    }

    /// The value of `{name}`.
    fn value(&self, placeholder: &str) -> Result<String, StepError> {
        let name = placeholder.trim_matches(['{', '}']);
        self.known.get(name).cloned().ok_or_else(|| format!("{placeholder} is not known"))
    }

    /// Replaces the names in braces by their values.
    fn fill(&self, text: &str, participant: ParticipantIndex) -> String {
        let mut text = with_number(text, self.number).replace("{form}", &self.form);
        for (name, encoded) in PICTURES {
            if !text.contains(&format!("{{{name}")) {
                continue;
            }
            let picture = STANDARD.decode(encoded).expect("valid Base64");
            text = text
                .replace(&format!("{{{name}}}"), encoded)
                .replace(
                    &format!("{{{name} hash}}"),
                    &data_encoding::HEXLOWER.encode(&Sha1::digest(&picture)),
                )
                .replace(&format!("{{{name} bytes}}"), &picture.len().to_string());
        }
        text = text.replace("{password}", PASSWORD);
        if let Some(client) = self.open_connections.get(&0) {
            text = text.replace("{jid}", &escape(&client.jid));
        }
        if let Some(connection) = self.open_connections.get(&participant) {
            text = text.replace("{ver}", &connection.caps_hash());
            text = text.replace("{previd}", &escape(&connection.previd));
            text = text.replace("{h}", &connection.handled.unwrap_or_default().to_string());
        }
        for (name, value) in &self.known {
            text = text.replace(&format!("{{{name}}}"), &escape(value));
        }
        text
    }
}

/// The content of a file.
fn content(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

fn descendant<'a>(tree: &'a Tree, ns: &str) -> Option<&'a Tree> {
    let inside =
        |child: &'a Tree| if child.name.0 == ns { Some(child) } else { descendant(child, ns) };
    tree.children.iter().find_map(inside)
}

/// `romeo@localhost` of the scenario is `romeo.17@localhost` of the server, and `hall@{muc}` is
/// `hall.17@{muc}`: scenarios share a server.
fn with_number(text: &str, number: usize) -> String {
    let mut out = String::new();
    for (at, part) in text.split('@').enumerate() {
        let is_address = part.starts_with("localhost") || part.starts_with('{');
        if at > 0 {
            if is_address && out.ends_with(|c: char| c.is_alphanumeric()) {
                out.push_str(&format!(".{number}"));
            }
            out.push('@');
        }
        out.push_str(part);
    }
    out.replace("</username>", &format!(".{number}</username>"))
}

#[test]
fn accounts_and_rooms_of_a_scenario_are_its_own() {
    let text = "<a to='romeo@localhost/x' from='@{muc}'>hall@{muc}/a@b</a>";
    let expected = "<a to='romeo.7@localhost/x' from='@{muc}'>hall.7@{muc}/a@b</a>";
    assert_eq!(with_number(text, 7), expected);
}
