//! The scenarios while the home node of one of their rooms, nodes or accounts has a fault, from one
//! seeded line to another. Users must not notice it.

use crate::cases::{self, Case, Choices};
use crate::parser::{Line, Scenario, Step};
use crate::runner::{ScenarioRun, map, mapped};
use crate::service::{Fault, Rounds, Service};
use crate::{NODES, scenarios};

struct HomeFault {
    scenario: Scenario,
    fault: Fault,
}

/// The rooms and nodes of a service that the scenario addresses, or else the accounts that log in.
fn subjects(scenario: &Scenario) -> Vec<String> {
    let value =
        |xml: &str, name: &str| Some(xml.split(name).nth(1)?.split('\'').next()?.to_owned());
    let addressed = scenario.lines.iter().filter_map(|line| {
        let Step::Send { xml, .. } = &line.step else { return None };
        let to = value(xml, " to='")?;
        match to.split('/').next()? {
            "pubsub.localhost" => Some(format!("{to}/{}", value(xml, " node='")?)),
            room => room.ends_with("@conference.localhost").then(|| room.to_owned()),
        }
    });
    let addressed: Vec<String> = addressed.collect();
    if !addressed.is_empty() {
        return addressed;
    }
    let accounts = scenario.lines.iter().filter_map(|line| match line.step {
        Step::LogIn { who, .. } | Step::GoOnline(who) | Step::OpenStream(who) => {
            scenario.participants[who].jid.split('/').next()
        }
        _ => None,
    });
    accounts.map(|account| map(account, 0)).collect()
}

/// Whether a client or the operator acts in this line, and not in a race with the line before.
fn is_action(line: &Line) -> bool {
    matches!(
        line.step,
        Step::OpenStream(_)
            | Step::LogIn { .. }
            | Step::GoOnline(_)
            | Step::ExpectLoginFailure { .. }
            | Step::Send { at_once: false, .. }
            | Step::CloseStream(_)
            | Step::Disconnect(_)
            | Step::RunCommand { .. }
    )
}

fn is_room_presence(line: &Line) -> bool {
    matches!(&line.step, Step::Send { xml, .. }
        if xml.starts_with("<presence") && xml.contains("@conference.localhost"))
}

impl HomeFault {
    /// Whether a client may enter or leave a room in this line.
    fn changes_occupants(&self, line: &Line) -> bool {
        let ends_session = matches!(line.step, Step::CloseStream(_) | Step::Disconnect(_));
        is_room_presence(line) || ends_session && self.scenario.lines.iter().any(is_room_presence)
    }

    /// The numbers of the lines before which the fault begins, and ends if it does.
    fn choose_lines(&self, choices: &mut Choices) -> (usize, Option<usize>) {
        let actions = || self.scenario.lines.iter().filter(|line| is_action(line));
        // at the moment of the loss, a client that is refused entry is also told that it is not in the
        // room, and one whose session ends is reported as lost (status 333)
        let begins: Vec<&Line> = actions().filter(|line| !self.changes_occupants(line)).collect();
        let begin = choices.pick(&begins).expect("a client connects").number;
        let mut ends = Vec::new();
        for line in actions().filter(|line| line.number > begin) {
            ends.push(Some(line.number));
            // a merge would announce again those who have entered a room meanwhile
            if matches!(self.fault, Fault::Freeze | Fault::Split) && self.changes_occupants(line) {
                break;
            }
        }
        ends.push(None);
        (begin, choices.pick(&ends).copied().flatten())
    }

    fn play_between(&self, subject: &str, begin: usize, end: Option<usize>) -> Result<(), String> {
        let Self { scenario, fault } = self;
        let count = NODES + usize::from(scenario.needs_several_nodes);
        let service = Service::start(count, &mapped(&scenario.config, 0)).with_victim(subject);
        let mut rounds = Rounds::start(&service, "rounds")?;
        let mut run = ScenarioRun::begin(scenario, 0, &service, &mut rounds)?;
        for line in &scenario.lines {
            let number = line.number;
            if number == begin || Some(number) == end {
                let changed = run.set_fault(*fault, number == begin);
                changed.map_err(|why| format!("before line {number}: {why}"))?;
            }
            run.run_line(line).map_err(|why| format!("line {number}: {why}"))?;
        }
        run.finish().map_err(|why| format!("at the end: {why}"))
    }
}

impl Case for HomeFault {
    fn name(&self) -> String {
        format!("{}: {} ({:?})", self.scenario.file, self.scenario.title, self.fault)
    }

    fn play(&self, choices: &mut Choices) -> Result<String, String> {
        let subject = choices.pick(&subjects(&self.scenario)).cloned().unwrap_or_default();
        let (begin, end) = self.choose_lines(choices);
        let until = end.map_or("the end".into(), |end| format!("line {end}"));
        let plan = format!("home node of {subject}, from line {begin} until {until}");
        self.play_between(&subject, begin, end).map_err(|why| format!("{plan}; {why}"))?;
        Ok(plan)
    }
}

fn home_faults() -> Vec<HomeFault> {
    let mut all = Vec::new();
    for scenario in scenarios() {
        all.extend(Fault::ALL.map(|fault| HomeFault { scenario: scenario.clone(), fault }));
    }
    all.retain(|case| !(case.fault.needs_simulation() && cases::is_on_real_host()));
    all
}

#[test]
fn sample_goes_unnoticed() {
    // a prime step takes the faults in turn
    cases::check(37, home_faults);
}

#[test]
fn archive_is_paged_around_a_fault() {
    let is_paging = |case: &HomeFault| case.scenario.title.starts_with("A new device pages");
    cases::check(1, || home_faults().into_iter().filter(is_paging).collect());
}

#[test]
fn second_creation_of_a_node_gets_a_conflict_around_a_fault() {
    let titles = ["slidge: a member of the node for read markers", "The service is listed, and"];
    let creates_twice =
        |case: &HomeFault| titles.iter().any(|title| case.scenario.title.starts_with(*title));
    cases::check(1, || home_faults().into_iter().filter(creates_twice).collect());
}

#[test]
#[ignore = "starts a cluster for each scenario and fault"]
fn all_go_unnoticed() {
    cases::check(1, home_faults);
}
