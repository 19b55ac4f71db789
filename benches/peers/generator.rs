//! A load generator that runs beside others, and is steered by lines of input.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Command, Stdio};

use serde_json::Value;

use crate::KillOnDrop;

/// The process is killed when this value is dropped.
pub struct Generator {
    process: KillOnDrop,
    output: BufReader<ChildStdout>,
}

impl Generator {
    pub fn start(load: &mut Command) -> Generator {
        let child = load.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = KillOnDrop(child.expect("the process starts"));
        let output = BufReader::new(process.0.stdout.take().expect("a pipe"));
        Generator { process, output }
    }

    pub fn id(&self) -> u32 {
        self.process.0.id()
    }

    /// Waits until all its clients are online at the service of this name.
    pub fn wait_until_ready(&mut self, service: &str) {
        assert_eq!(self.read_line(), "ready\n", "the load on {service} has failed");
    }

    pub fn send(&mut self, line: &str) {
        writeln!(self.process.0.stdin.as_ref().expect("a pipe"), "{line}").expect("the load runs");
    }

    /// Waits for its next results. `None` if it has ended with an error.
    pub fn results(&mut self) -> Option<Value> {
        serde_json::from_str(&self.read_line()).ok()
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("text");
        line
    }
}

/// The sum of a figure in the `results` of several load generators.
pub fn sum(results: &[Value], key: &str) -> f64 {
    results.iter().map(|one| one[key].as_f64().expect("a figure")).sum()
}

/// The highest figure of this name in the `results` of several load generators.
pub fn highest(results: &[Value], key: &str) -> f64 {
    results.iter().map(|one| one[key].as_f64().expect("a figure")).fold(0.0, f64::max)
}
