//! Parser of scenarios: what a client sends, and what it must receive to continue. `README.md` in
//! this folder describes the format.

use super::programs::DisplayKind;
use crate::tree::Tree;

/// The titles of sections, in the order in which they run.
pub const TITLES: [&str; 12] = [
    "log in",
    "resume",
    "discover",
    "chat",
    "keys",
    "avatar",
    "bookmarks",
    "upload",
    "room",
    "encrypt",
    "moderate",
    "call",
];

/// The scenario of one client.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// The name of its file, without the extension.
    pub file: String,
    /// The sessions; the first is the client, the others are its peers.
    pub participants: Vec<Participant>,
    /// Pairs of accounts that see each other's presence.
    pub friends: Vec<(ParticipantIndex, ParticipantIndex)>,
    pub sections: Vec<ScenarioSection>,
}

/// Index in [`Scenario::participants`].
pub type ParticipantIndex = usize;

/// A session.
#[derive(Debug, Clone)]
pub struct Participant {
    pub name: String,
    /// Its full JID.
    pub jid: String,
    /// Its identity in service discovery: category, type and name.
    pub identity: [String; 3],
    /// The features that it announces.
    pub features: Vec<String>,
}

/// One thing that the client does. Sections with the same title are variants of it.
#[derive(Debug, Clone)]
pub struct ScenarioSection {
    pub title: String,
    pub lines: Vec<ScenarioLine>,
}

#[derive(Debug, Clone)]
pub struct ScenarioLine {
    /// Line number in the file, from 1.
    pub number: usize,
    pub participant: ParticipantIndex,
    pub step: ScenarioStep,
}

/// How a client connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// Without TLS, which is started later.
    StartTls,
    /// With TLS from the first byte.
    Tls,
    WebSocket,
}

/// What a session does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScenarioStep {
    Connect(Transport),
    /// Waits for `<proceed/>`, then starts TLS.
    StartTls,
    /// The next read returns exactly one of these texts.
    ReadOneOf(Vec<String>),
    Send(String),
    Expect(Vec<String>),
    /// Something is, or is not, in the last stream features.
    ExpectFeature {
        feature: String,
        is_offered: bool,
    },
    /// Stores the first of `choices` that is in the stream features as `name`.
    PickOffered {
        name: String,
        choices: Vec<String>,
    },
    Authenticate(LoginStep),
    /// Sends this request to each item of the last disco#items.
    QueryItems(String),
    /// Stores the address of the first service whose disco#info has all of `wanted` as `name`.
    /// `is_only`: it has a single identity.
    FindService {
        name: String,
        among_items: bool,
        is_only: bool,
        wanted: Vec<String>,
    },
    /// Fills in the last form, with these values.
    FillForm(Vec<(String, String)>),
    /// Uploads a file by HTTP.
    Upload {
        bytes: usize,
        url: String,
        headers: Vec<String>,
    },
    /// Downloads the file that was uploaded last, and compares it.
    Download(String),
    /// Closes the socket without closing the stream.
    Disconnect,
    /// Kills the node of the real client, and starts it again.
    KillNode,
    /// The real client resumes its session, and no other session sees it leave.
    ExpectResumption,
    /// Logs in and sends available presence, unless it is online.
    GoOnline,
    /// Starts a real client with the script of this name.
    StartProgram(String, DisplayKind),
    /// Types a line into the real client.
    TypeLine(String),
    /// Clicks at this point of the real client's screen: `X Y`.
    Click(String),
    /// The terminal of the real client contains this text, or the title of one of its windows.
    ExpectShown(String),
}

/// How a client authenticates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginStep {
    /// In order of preference.
    pub mechanisms: Vec<String>,
    /// Whether it tries the next mechanism if one is refused.
    pub tries_all: bool,
    /// Whether it uses the features of an earlier connection, without waiting for new ones.
    pub is_early: bool,
    /// Name of the secret, if it is not the password.
    pub secret: Option<String>,
    /// The element with the first message.
    pub first: String,
    /// The element with each later message.
    pub next: String,
}

/// Line number, and what is wrong there.
pub type ParseError = (usize, String);

/// Adds the sections of another scenario to one that contains `A is otherwise like other.client`,
/// except those whose titles it has itself. `read` returns the text of a file.
pub fn with_inherited_sections(text: &str, read: impl Fn(&str) -> String) -> String {
    let Some((before, after)) = text.split_once(" is otherwise like ") else {
        return text.to_owned();
    };
    let (head, name) = before.rsplit_once('\n').unwrap_or(("", before));
    let (file, rest) = after.split_once('\n').unwrap_or((after, ""));
    let other = read(file.trim());
    let other_name =
        other.lines().find_map(|line| line.split_once(" is ").filter(|_| !line.starts_with('#')));
    let other_name = other_name.map_or("", |(name, _)| name);
    // the line is kept, so that the numbers of the others remain right
    let mut whole = format!("{head}\n# like {file}\n{rest}");
    for section in other.split("\n=== ").skip(1) {
        let title = section.lines().next().unwrap_or_default();
        if !rest.contains(&format!("=== {title}\n")) {
            whole += &format!("\n=== {}", section.replace(other_name, name));
        }
    }
    whole
}

/// Reads the scenario of one client.
pub fn parse(file: &str, text: &str) -> Result<Scenario, ParseError> {
    let mut scenario = Scenario {
        file: file.to_owned(),
        participants: Vec::new(),
        friends: Vec::new(),
        sections: Vec::new(),
    };
    for (number, text) in joined_lines(text) {
        scenario.parse_line(number, &text).map_err(|why| (number, why))?;
    }
    // inherited sections are at the end of the text
    scenario
        .sections
        .sort_by_key(|section| TITLES.iter().position(|title| *title == section.title));
    if scenario.participants.is_empty()
        || scenario.sections.first().is_none_or(|one| one.title != "log in")
    {
        return Err((0, "expected a client, and a section \"log in\"".into()));
    }
    match scenario.sections.iter().find(|section| section.lines.is_empty()) {
        Some(empty) => Err((0, format!("the section {:?} is empty", empty.title))),
        None => Ok(scenario),
    }
}

/// Joins indented lines to the line above. Elements follow each other without a space, as most
/// clients send them.
fn joined_lines(text: &str) -> Vec<(usize, String)> {
    let mut found: Vec<(usize, String)> = Vec::new();
    for (at, line) in text.lines().enumerate() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        match found.last_mut() {
            Some((_, text)) if line.starts_with(' ') => {
                let line = line.trim();
                if !text.ends_with(['>', '}']) || !line.starts_with(['<', '{']) {
                    text.push(' ');
                }
                text.push_str(line);
            }
            _ => found.push((at + 1, line.trim().to_owned())),
        }
    }
    found
}

impl Scenario {
    /// Whether the scenario operates a real client.
    pub fn starts_program(&self) -> bool {
        let mut lines = self.sections.iter().flat_map(|section| &section.lines);
        lines.any(|line| matches!(line.step, ScenarioStep::StartProgram(..)))
    }

    fn parse_line(&mut self, number: usize, text: &str) -> Result<(), String> {
        if let Some(title) = text.strip_prefix("===") {
            let title = title.trim().to_owned();
            if !TITLES.contains(&title.as_str()) {
                return Err(format!("a title is one of {TITLES:?}"));
            }
            self.sections.push(ScenarioSection { title, lines: Vec::new() });
            return Ok(());
        }
        if let Some((name, jid)) = text.split_once(" is ").filter(|(_, jid)| jid.contains('@')) {
            let (jid, identity) = match jid.split_once(", ") {
                Some((jid, identity)) => (jid, identity),
                None => (jid, "client/pc"),
            };
            if !jid.contains('/')
                || self.participants.iter().any(|participant| participant.name == name)
            {
                return Err(format!("{name} must be one full JID"));
            }
            let (category, kind) = identity.split_once('/').ok_or("expected category/type")?;
            let identity = [category, kind, name].map(str::to_owned);
            let (name, jid) = (name.to_owned(), jid.to_owned());
            self.participants.push(Participant { name, jid, identity, features: Vec::new() });
            return Ok(());
        }
        if let Some((one, other)) =
            text.strip_suffix(" are friends").and_then(|pair| pair.split_once(" and "))
        {
            self.friends.push((self.participant(one)?, self.participant(other)?));
            return Ok(());
        }
        let (name, verb) = text.split_once(' ').ok_or("expected NAME and what it does")?;
        let participant = self.participant(name)?;
        if let (Some(features), Some(participant)) =
            (verb.strip_prefix("can:"), self.participants.get_mut(participant))
        {
            participant.features = split_list(features);
            return Ok(());
        }
        let step = parse_step(verb)?;
        let section = self.sections.last_mut().ok_or("titles begin with ===")?;
        section.lines.push(ScenarioLine { number, participant, step });
        Ok(())
    }

    fn participant(&self, name: &str) -> Result<ParticipantIndex, String> {
        let index = self.participants.iter().position(|participant| participant.name == name);
        index.ok_or_else(|| format!("unknown name {name}"))
    }
}

fn parse_step(text: &str) -> Result<ScenarioStep, String> {
    let (verb, rest) = match text.split_once(':') {
        Some((verb, rest)) => (verb, Some(rest.trim())),
        None => (text, None),
    };
    let step = match (verb, rest) {
        ("connects by STARTTLS", None) => ScenarioStep::Connect(Transport::StartTls),
        ("connects by TLS", None) => ScenarioStep::Connect(Transport::Tls),
        ("connects by WebSocket", None) => ScenarioStep::Connect(Transport::WebSocket),
        ("starts TLS", None) => ScenarioStep::StartTls,
        ("is cut off", None) => ScenarioStep::Disconnect,
        ("loses its node", None) => ScenarioStep::KillNode,
        ("resumes unnoticed", None) => ScenarioStep::ExpectResumption,
        ("comes online", None) => ScenarioStep::GoOnline,
        ("types", Some(text)) => ScenarioStep::TypeLine(text.to_owned()),
        ("clicks", Some(point)) => ScenarioStep::Click(point.to_owned()),
        ("shows", Some(text)) => ScenarioStep::ExpectShown(text.to_owned()),
        ("says", Some(text)) => {
            // a stream header or closing tag cannot be parsed by itself
            if !["<stream:stream", "<?xml", "</stream"].iter().any(|open| text.contains(open)) {
                Tree::parse_all(text)?;
            }
            ScenarioStep::Send(text.replace("{newline}", "\n"))
        }
        ("waits for", Some(text)) => ScenarioStep::Expect(elements(text)?),
        ("reads at once", Some(text)) => {
            ScenarioStep::ReadOneOf(text.split(" or ").map(str::to_owned).collect())
        }
        ("is offered", Some(text)) => {
            ScenarioStep::ExpectFeature { feature: elements(text)?.remove(0), is_offered: true }
        }
        ("is not offered", Some(text)) => {
            ScenarioStep::ExpectFeature { feature: elements(text)?.remove(0), is_offered: false }
        }
        ("asks each item", Some(text)) => ScenarioStep::QueryItems(elements(text)?.remove(0)),
        ("fills in the form", Some(text)) => ScenarioStep::FillForm(
            split_list(text)
                .iter()
                .map(|one| one.split_once('=').map(|(var, value)| (var.into(), value.into())))
                .collect::<Option<_>>()
                .ok_or("expected var=value")?,
        ),
        (verb, rest) => return parse_step_with_parameters(verb, rest),
    };
    Ok(step)
}

/// Parses steps that have parameters before the colon.
fn parse_step_with_parameters(verb: &str, rest: Option<&str>) -> Result<ScenarioStep, String> {
    let name = |word: &str| word.trim().trim_matches(['{', '}']).to_owned();
    if let Some(text) = verb.strip_prefix("authenticates ") {
        let (text, is_early) = match text.strip_prefix("at once ") {
            Some(text) => (text, true),
            None => (text, false),
        };
        let text = text.strip_prefix("by ").ok_or("expected by: and its mechanisms")?;
        let (text, secret) = match text.split_once(" with ") {
            Some((text, secret)) => (text, Some(secret.trim().to_owned())),
            None => (text, None),
        };
        let (text, tries_all) = match text.strip_prefix("each of ") {
            Some(text) => (text, true),
            None => (text, false),
        };
        let rest = rest.ok_or("expected its messages")?;
        let mut messages = elements(&rest.replace("{newline}", ""))?;
        if rest.contains("{newline}") {
            messages.iter_mut().for_each(|message| message.push('\n'));
        }
        let [first, next] =
            <[String; 2]>::try_from(messages).map_err(|_| "expected two elements")?;
        let mechanisms = split_list(text);
        let login = LoginStep { mechanisms, tries_all, is_early, secret, first, next };
        return Ok(ScenarioStep::Authenticate(login));
    }
    if let Some(text) = verb.strip_prefix("picks ") {
        let choices = split_list(rest.ok_or("expected names")?);
        return Ok(ScenarioStep::PickOffered { name: name(text), choices });
    }
    if let Some(text) = verb.strip_prefix("finds ") {
        let text = text.strip_suffix(" by").ok_or("expected by: and what it looks for")?;
        let (text, among_items) = match text.strip_suffix(" among the items") {
            Some(text) => (text, true),
            None => (text, false),
        };
        let rest = rest.ok_or("expected what it looks for")?;
        let (rest, is_only) = match rest.strip_prefix("only ") {
            Some(rest) => (rest, true),
            None => (rest, false),
        };
        let (name, wanted) = (name(text), elements(rest)?);
        return Ok(ScenarioStep::FindService { name, among_items, is_only, wanted });
    }
    if let Some((bytes, url)) = verb.strip_prefix("uploads ").and_then(|w| w.split_once(" to ")) {
        let bytes = bytes.strip_suffix(" bytes").and_then(|bytes| bytes.parse().ok());
        let headers = rest.into_iter().flat_map(|rest| rest.split(" | "));
        return Ok(ScenarioStep::Upload {
            bytes: bytes.ok_or("expected a number of bytes")?,
            url: url.trim().to_owned(),
            headers: headers.map(str::to_owned).collect(),
        });
    }
    if let Some(text) = verb.strip_prefix("starts ") {
        let terminal =
            text.strip_suffix(" in a terminal").map(|name| (name, DisplayKind::Terminal));
        let screen = text.strip_suffix(" on a screen").map(|name| (name, DisplayKind::Screen));
        let (name, display) =
            terminal.or(screen).ok_or("expected in a terminal, or on a screen")?;
        return Ok(ScenarioStep::StartProgram(name.to_owned(), display));
    }
    match verb.strip_prefix("downloads ") {
        Some(url) => Ok(ScenarioStep::Download(url.trim().to_owned())),
        None => Err(format!("unknown step {verb:?}")),
    }
}

fn split_list(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Splits a text into its elements.
fn elements(text: &str) -> Result<Vec<String>, String> {
    Tree::parse_all(text)?;
    let mut found = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let end =
            crate::support::wire::element_end(rest.as_bytes()).ok_or("an element is not closed")?;
        let (one, more) = rest.split_at(end);
        found.push(one.trim().to_owned());
        rest = more.trim();
    }
    if found.is_empty() { Err("there is no element".into()) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTICIPANT: &str = "Dino is romeo@localhost/dino, client/phone\n=== log in\n";

    #[track_caller]
    fn step_of(line: &str) -> ScenarioStep {
        let scenario = parse("x", &format!("{PARTICIPANT}{line}")).expect("a scenario");
        scenario.sections[0].lines[0].step.clone()
    }

    #[test]
    fn steps_are_parsed() {
        assert_eq!(step_of("Dino connects by TLS"), ScenarioStep::Connect(Transport::Tls));
        assert_eq!(
            step_of("Dino says: <a/>\n  <b c='1'\n  d='2'/>{newline}\n  <c/>"),
            ScenarioStep::Send("<a/><b c='1' d='2'/>\n<c/>".into())
        );
        assert_eq!(
            step_of("Dino waits for: <a>x<b/></a>\n  <c/>"),
            ScenarioStep::Expect(vec!["<a>x<b/></a>".into(), "<c/>".into()])
        );
        assert_eq!(
            step_of(
                "Dino authenticates at once by each of X Y with {t}: <auth>{message}</auth> <r/>"
            ),
            ScenarioStep::Authenticate(LoginStep {
                mechanisms: vec!["X".into(), "Y".into()],
                tries_all: true,
                is_early: true,
                secret: Some("{t}".into()),
                first: "<auth>{message}</auth>".into(),
                next: "<r/>".into(),
            })
        );
        assert_eq!(
            step_of("Dino uploads 7 bytes to {put}: A: b | C: d"),
            ScenarioStep::Upload {
                bytes: 7,
                url: "{put}".into(),
                headers: vec!["A: b".into(), "C: d".into()]
            }
        );
    }

    #[test]
    fn syntax_errors_have_line_and_reason() {
        let why = |text: &str| parse("x", text).expect_err("a syntax error");
        assert_eq!(why(&format!("{PARTICIPANT}Dino sings")), (3, "unknown step \"sings\"".into()));
        assert_eq!(why(&format!("{PARTICIPANT}Gajim sings")), (3, "unknown name Gajim".into()));
        assert_eq!(why(&format!("{PARTICIPANT}Dino says: <a>")).0, 3);
        assert_eq!(why(PARTICIPANT), (0, "the section \"log in\" is empty".into()));
    }
}
