//! Writes `docs/reference/clients.md` from the outcomes of the scenarios.

use super::ScenarioResults;
use super::runner::SectionOutcome;
use super::scenario::{Scenario, TITLES};
use super::servers::TestServer;

/// The whole page.
pub fn page(scenarios: &[Scenario], servers: &[TestServer], results: &ScenarioResults) -> String {
    let names: Vec<&str> = servers.iter().map(|server| server.name).collect();
    let mut page = String::from(
        "# Clients\n\n\
         The table shows which tasks of each client work on Jabiru and, for comparison, on two other servers.\n\
         A test replays the requests that the client sends for a task, and checks the server's answers.\n\
         The test does not run the clients themselves.\n\n\
         Jabiru ran as three nodes. The other servers were ejabberd 23.01 and Prosody 0.12, from Debian 12.\n\
         [The test's description](../../tests/plays/clients/README.md) says how to repeat the test, and where\n\
         to find each client's version.\n\n\
         A cell has a letter for each server on which the task works. `-` means that the task was not tested\n\
         for that client. The task \"keys\" is publishing encryption keys, and \"encrypt\" is an encrypted room.\n\n",
    );
    let letters = names.iter().map(|name| format!("{} = {name}", letter(name)));
    page += &format!("{}\n\n", letters.collect::<Vec<_>>().join(", "));
    page += &format!("| |{}|\n|---|{}\n", TITLES.join("|"), "---|".repeat(TITLES.len()));
    for (at, scenario) in scenarios.iter().enumerate() {
        let cells = TITLES.map(|title| cell(at, title, servers, results));
        page += &format!("| {} | {} |\n", scenario.participants[0].name, cells.join(" | "));
    }
    page
}

fn letter(name: &str) -> String {
    name.chars().take(1).flat_map(char::to_uppercase).collect()
}

fn cell(scenario: usize, title: &str, servers: &[TestServer], results: &ScenarioResults) -> String {
    let outcome = |server: usize| {
        let all = results.iter().find(|(one, other, _)| (*one, *other) == (scenario, server));
        let all = all.map(|(_, _, outcomes)| &outcomes[..]).unwrap_or_default();
        all.iter().find(|(one, _)| one == title).map(|(_, outcome)| outcome)
    };
    if (0..servers.len()).all(|server| outcome(server).is_none()) {
        return "-".into();
    }
    let succeeded = servers.iter().enumerate().filter(|(server, _)| {
        outcome(*server).is_some_and(|outcome| *outcome == SectionOutcome::Succeeded)
    });
    succeeded.map(|(_, server)| letter(server.name)).collect::<Vec<_>>().join(" ")
}

/// The reason of each failure, for the output of the test.
pub fn failure_reasons(
    scenarios: &[Scenario],
    servers: &[TestServer],
    results: &ScenarioResults,
) -> String {
    let mut out = String::new();
    for (scenario, server, outcomes) in results {
        for (title, outcome) in outcomes {
            if let SectionOutcome::Failed(why) = outcome {
                let (scenario, server) = (&scenarios[*scenario].file, servers[*server].name);
                out += &format!("{scenario}, {title}, {server}: {why}\n\n");
            }
        }
    }
    out
}
