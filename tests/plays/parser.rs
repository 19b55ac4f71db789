//! Parser of scenarios. `README.md` in this folder describes the format.

use super::tree::Tree;

/// A scenario.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// Name of the file, without its extension.
    pub file: String,
    pub title: String,
    pub participants: Vec<Participant>,
    pub lines: Vec<Line>,
    /// What the scenario needs in the configuration: pairs of a section and a line.
    pub config: Vec<(String, String)>,
    /// Whether the scenario runs only on several nodes.
    pub needs_several_nodes: bool,
    /// Whether a message may have a `stanza-id` only if its line has one.
    pub names_each_stanza_id: bool,
}

/// A client of a scenario. It may connect several times.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Participant {
    pub name: String,
    /// Its full JID.
    pub jid: String,
}

#[derive(Debug, Clone)]
pub struct Line {
    /// Number of the line in the file, beginning with 1.
    pub number: usize,
    pub step: Step,
    pub alternative: Option<Alternative>,
}

/// What a client may hear instead of the last stanza of a line, because of a fault.
#[derive(Debug, Clone)]
pub struct Alternative {
    pub phases: &'static [FaultPhase],
    pub stanza: Tree,
}

/// Where a run is in relation to the fault of a home node. A run without one stays before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultPhase {
    Before,
    During,
    After,
}

/// Index of a client in the scenario.
pub type ParticipantIndex = usize;

/// A step of a scenario.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Two accounts are subscribed to each other's presence, or only the first one to the second.
    Subscribe {
        one: ParticipantIndex,
        other: ParticipantIndex,
        both: bool,
    },
    /// The client connects, and does not log in.
    OpenStream(ParticipantIndex),
    /// The client connects, authenticates and binds a resource.
    LogIn {
        who: ParticipantIndex,
        password: Option<String>,
    },
    /// As `LogIn`; the client also fetches the roster and becomes available.
    GoOnline(ParticipantIndex),
    /// Authentication fails.
    ExpectLoginFailure {
        who: ParticipantIndex,
        password: Option<String>,
        condition: String,
    },
    /// `at_once`: without waiting until earlier stanzas have had their effect.
    Send {
        who: ParticipantIndex,
        xml: String,
        at_once: bool,
    },
    Expect {
        who: ParticipantIndex,
        stanzas: Vec<Tree>,
        in_order: bool,
    },
    ExpectNothing(ParticipantIndex),
    /// Whether the last stream features contain an element.
    ExpectFeature {
        who: ParticipantIndex,
        feature: Tree,
        is_offered: bool,
    },
    /// The client closes its stream.
    CloseStream(ParticipantIndex),
    /// The client loses its connection.
    Disconnect(ParticipantIndex),
    /// The server closes the client's stream with an error.
    ExpectStreamError {
        who: ParticipantIndex,
        condition: String,
    },
    RunCommand {
        args: Vec<String>,
        fails: bool,
    },
    /// The node of the client is killed.
    KillNode(ParticipantIndex),
    /// Two names stand for different values.
    ExpectDifferent {
        one: String,
        other: String,
    },
}

/// Line number, and what is wrong there.
pub type ParseError = (usize, String);

/// Reads all scenarios of a file. Clients that are defined before the first title are in all of
/// them.
pub fn parse(file: &str, text: &str) -> Result<Vec<Scenario>, ParseError> {
    let mut scenarios: Vec<Scenario> = Vec::new();
    let mut common = Scenario::new(file, "");
    for (number, line) in lines(text) {
        if let Some(title) = line.strip_prefix("===") {
            scenarios.push(Scenario { title: title.trim().to_owned(), ..common.clone() });
            continue;
        }
        let scenario = scenarios.last_mut().unwrap_or(&mut common);
        scenario.parse_line(number, &line).map_err(|why| (number, why))?;
    }
    if let Some(line) = common.lines.first() {
        return Err((line.number, "this is in no scenario: titles begin with ===".into()));
    }
    match scenarios.iter().find(|scenario| scenario.lines.is_empty()) {
        Some(empty) => Err((0, format!("nothing happens in {:?}", empty.title))),
        None => Ok(scenarios),
    }
}

/// The steps, each with the indented lines that continue it.
fn lines(text: &str) -> Vec<(usize, String)> {
    let mut found: Vec<(usize, String)> = Vec::new();
    for (at, line) in text.lines().enumerate() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        match found.last_mut() {
            Some((_, joined)) if line.starts_with(' ') => {
                joined.push('\n');
                joined.push_str(line.trim());
            }
            _ => found.push((at + 1, line.trim().to_owned())),
        }
    }
    found
}

impl Scenario {
    fn new(file: &str, title: &str) -> Scenario {
        Scenario {
            file: file.to_owned(),
            title: title.to_owned(),
            participants: Vec::new(),
            lines: Vec::new(),
            config: Vec::new(),
            needs_several_nodes: false,
            names_each_stanza_id: false,
        }
    }

    /// Whether the scenario needs nodes of its own.
    pub fn needs_own_nodes(&self) -> bool {
        let kills = |line: &Line| matches!(line.step, Step::KillNode(_));
        !self.config.is_empty() || self.lines.iter().any(kills)
    }

    fn parse_line(&mut self, number: usize, text: &str) -> Result<(), String> {
        if text == "only on several nodes" {
            self.needs_several_nodes = true;
            return Ok(());
        }
        if text == "each stanza-id is written" {
            self.names_each_stanza_id = true;
            return Ok(());
        }
        if let Some(config) = text.strip_prefix("the service has [") {
            let (section, line) =
                config.split_once("] ").ok_or("expected [section] key = value")?;
            self.config.push((section.to_owned(), line.to_owned()));
            return Ok(());
        }
        if let Some(alternative) = text.strip_prefix("or ") {
            return self.parse_alternative(alternative);
        }
        if let Some((name, jid)) = text.split_once(" is ").filter(|(_, jid)| jid.contains('@')) {
            if !jid.contains('/')
                || self.participants.iter().any(|participant| participant.name == name)
            {
                return Err(format!("{name} must be one full JID"));
            }
            self.participants.push(Participant { name: name.to_owned(), jid: jid.to_owned() });
            return Ok(());
        }
        let step = self.parse_step(text)?;
        self.lines.push(Line { number, step, alternative: None });
        Ok(())
    }

    fn parse_alternative(&mut self, text: &str) -> Result<(), String> {
        let (when, xml) = text.split_once(':').ok_or("expected: or WHEN: STANZA")?;
        let phases: &'static [FaultPhase] = match when {
            "during a fault" => &[FaultPhase::During],
            "after a fault" => &[FaultPhase::After],
            "during or after a fault" => &[FaultPhase::During, FaultPhase::After],
            _ => return Err(format!("when is {when:?}?")),
        };
        let line = self.lines.last_mut().filter(|line| matches!(line.step, Step::Expect { .. }));
        let line = line.ok_or("an alternative must follow what a client hears")?;
        line.alternative = Some(Alternative { phases, stanza: trees(xml)?.remove(0) });
        Ok(())
    }

    fn parse_step(&self, text: &str) -> Result<Step, String> {
        if let Some(command) = text.strip_prefix("the operator: ") {
            return Ok(Step::RunCommand { args: split(command), fails: false });
        }
        if let Some(command) = text.strip_prefix("the operator fails: ") {
            return Ok(Step::RunCommand { args: split(command), fails: true });
        }
        if let Some(name) = text.strip_prefix("the node of ") {
            let name =
                name.strip_suffix(" is killed").ok_or("expected: the node of NAME is killed")?;
            return Ok(Step::KillNode(self.participant(name)?));
        }
        if text.starts_with('{') {
            let names = text.strip_suffix(" differ").and_then(|names| names.split_once(" and "));
            let (one, other) = names.ok_or("expected: {x} and {y} differ")?;
            let name = |name: &str| name.trim_matches(['{', '}']).to_owned();
            return Ok(Step::ExpectDifferent { one: name(one), other: name(other) });
        }
        if let Some((one, other)) =
            text.strip_suffix(" are friends").and_then(|pair| pair.split_once(" and "))
        {
            return Ok(Step::Subscribe {
                one: self.participant(one)?,
                other: self.participant(other)?,
                both: true,
            });
        }
        let (name, verb) = text.split_once(' ').ok_or("expected NAME and what it does")?;
        self.parse_client_step(self.participant(name)?, verb)
    }

    /// Parses what a client does.
    fn parse_client_step(&self, who: ParticipantIndex, verb: &str) -> Result<Step, String> {
        let (verb, xml) = match verb.split_once(':') {
            Some((verb, xml)) => (verb, Some(xml.trim())),
            None => (verb, None),
        };
        match (verb, xml) {
            ("opens a stream", None) => Ok(Step::OpenStream(who)),
            ("comes", None) => Ok(Step::LogIn { who, password: None }),
            ("comes online", None) => Ok(Step::GoOnline(who)),
            ("goes", None) => Ok(Step::CloseStream(who)),
            ("is cut off", None) => Ok(Step::Disconnect(who)),
            ("hears nothing", None) => Ok(Step::ExpectNothing(who)),
            ("says" | "says at once", Some(xml)) => {
                // the stanzas must be well-formed already before names are replaced by values
                trees(xml)?;
                let at_once = verb.ends_with("at once");
                Ok(Step::Send { who, xml: xml.to_owned(), at_once })
            }
            ("hears", Some(xml)) => Ok(Step::Expect { who, stanzas: trees(xml)?, in_order: true }),
            ("hears in any order", Some(xml)) => {
                Ok(Step::Expect { who, stanzas: trees(xml)?, in_order: false })
            }
            ("is offered", Some(xml)) => {
                Ok(Step::ExpectFeature { who, feature: trees(xml)?.remove(0), is_offered: true })
            }
            ("is not offered", Some(xml)) => {
                Ok(Step::ExpectFeature { who, feature: trees(xml)?.remove(0), is_offered: false })
            }
            ("is thrown out", Some(condition)) => {
                Ok(Step::ExpectStreamError { who, condition: condition.to_owned() })
            }
            ("cannot come", Some(condition)) => Ok(Step::ExpectLoginFailure {
                who,
                password: None,
                condition: condition.to_owned(),
            }),
            (verb, xml) => self.parse_step_with_parameters(who, verb, xml),
        }
    }

    /// Parses steps that have a parameter before the colon, such as a password.
    fn parse_step_with_parameters(
        &self,
        who: ParticipantIndex,
        verb: &str,
        xml: Option<&str>,
    ) -> Result<Step, String> {
        if let Some(other) = verb.strip_prefix("sees ") {
            return Ok(Step::Subscribe { one: who, other: self.participant(other)?, both: false });
        }
        let of = |start: &str| verb.strip_prefix(start).map(str::to_owned);
        match (of("comes with the password "), of("cannot come with the password "), xml) {
            (password @ Some(_), _, None) => Ok(Step::LogIn { who, password }),
            (_, password @ Some(_), Some(condition)) => {
                Ok(Step::ExpectLoginFailure { who, password, condition: condition.to_owned() })
            }
            _ => Err(format!("nobody can {verb:?}")),
        }
    }

    fn participant(&self, name: &str) -> Result<ParticipantIndex, String> {
        let index = self.participants.iter().position(|participant| participant.name == name);
        index.ok_or_else(|| format!("who is {name}?"))
    }
}

fn split(command: &str) -> Vec<String> {
    command.split_whitespace().map(str::to_owned).collect()
}

/// The stanzas in a text; at least one.
fn trees(text: &str) -> Result<Vec<Tree>, String> {
    let trees = Tree::parse_all(&expand_errors(text)?)?;
    if trees.is_empty() { Err("there is no stanza".into()) } else { Ok(trees) }
}

/// Replaces `{error TYPE CONDITION}` by a stanza error. The server may add a text to the error, and
/// return the child elements of the request (RFC 6120 §8.3.1).
fn expand_errors(text: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{error ") {
        let (args, after) = after.split_once('}').ok_or("an {error is not closed")?;
        let (kind, condition) = args.split_once(' ').ok_or("expected {error TYPE CONDITION}")?;
        let ns = "urn:ietf:params:xml:ns:xmpp-stanzas";
        out.push_str(before);
        out.push_str(&format!(
            "<error type='{kind}' code='?' by='?'><{condition} xmlns='{ns}'/>...</error>..."
        ));
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTICIPANTS: &str =
        "Romeo is romeo@localhost/garden\nJuliet is juliet@localhost/balcony\n";

    #[track_caller]
    fn step(line: &str) -> Step {
        let scenarios = parse("x", &format!("{PARTICIPANTS}=== One\n{line}")).expect("a scenario");
        scenarios[0].lines[0].step.clone()
    }

    #[track_caller]
    fn assert_parse_error(text: &str, line: usize, why: &str) {
        let failure = parse("x", text).expect_err("a syntax error");
        assert_eq!((failure.0, failure.1.as_str()), (line, why));
    }

    #[test]
    fn steps_are_parsed() {
        assert_eq!(step("Romeo comes"), Step::LogIn { who: 0, password: None });
        assert_eq!(step("Juliet comes online"), Step::GoOnline(1));
        let password = Some("new".to_owned());
        assert_eq!(step("Romeo comes with the password new"), Step::LogIn { who: 0, password });
        assert_eq!(step("Juliet is cut off"), Step::Disconnect(1));
        let friends = Step::Subscribe { one: 1, other: 0, both: true };
        assert_eq!(step("Juliet and Romeo are friends"), friends);
        assert_eq!(
            step("Romeo says: <message\n  to='juliet@localhost'/>"),
            Step::Send { who: 0, xml: "<message\nto='juliet@localhost'/>".into(), at_once: false }
        );
        let Step::Expect { stanzas, in_order, .. } =
            step("Romeo hears in any order:\n  <presence/>\n\n  # a remark\n  <iq/>")
        else {
            panic!("not an Expect step");
        };
        assert_eq!((stanzas.len(), in_order), (2, false));
        let args = ["user", "remove", "juliet@localhost"].map(str::to_owned).to_vec();
        let operator = Step::RunCommand { args, fails: false };
        assert_eq!(step("the operator: user remove juliet@localhost"), operator);
        let differ = Step::ExpectDifferent { one: "a".into(), other: "b".into() };
        assert_eq!(step("{a} and {b} differ"), differ);
    }

    #[test]
    fn syntax_errors_have_line_and_reason() {
        assert_parse_error("=== One\nRomeo comes", 2, "who is Romeo?");
        assert_parse_error(
            &format!("{PARTICIPANTS}=== One\nRomeo sings"),
            4,
            "nobody can \"sings\"",
        );
        assert_parse_error(
            &format!("{PARTICIPANTS}Romeo comes"),
            3,
            "this is in no scenario: titles begin with ===",
        );
        assert_parse_error(&format!("{PARTICIPANTS}=== One"), 0, "nothing happens in \"One\"");
        assert_parse_error("Romeo is romeo@localhost", 1, "Romeo must be one full JID");
        let open = format!("{PARTICIPANTS}=== One\nRomeo says: <message>");
        assert_eq!(parse("x", &open).expect_err("not closed").0, 4);
        assert_parse_error(
            &format!("{PARTICIPANTS}=== One\nRomeo hears: x"),
            4,
            "there is no stanza",
        );
    }

    #[test]
    fn error_shorthand_expands_to_a_stanza_error() {
        let Step::Expect { stanzas, .. } = step("Romeo hears: <iq>{error cancel conflict}</iq>")
        else {
            panic!("not an Expect step");
        };
        let error = &stanzas[0].children[0];
        assert_eq!(error.attribute("type"), Some("cancel"));
        assert!(
            error.child("urn:ietf:params:xml:ns:xmpp-stanzas").expect("a condition").is("conflict")
        );
        assert!(stanzas[0].text.contains("..."));
    }
}
