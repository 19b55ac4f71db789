//! The machine of a node: its address, its clock and its environment.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use super::JABIRU;

/// The environment in which a node runs.
#[derive(Clone, Debug)]
pub struct Placement {
    /// The address that it listens on.
    pub host: IpAddr,
    /// The program: this build, or another.
    pub program: String,
    /// A command, with arguments, that runs the program: in a network namespace, or with a limit.
    pub wrapper: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
}

impl Default for Placement {
    /// This build on loopback.
    fn default() -> Self {
        let host = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let program = JABIRU.to_owned();
        Self { host, program, wrapper: Vec::new(), environment: Vec::new() }
    }
}

/// Where Debian has libfaketime.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

impl Placement {
    /// Machines with addresses of their own, which the simulation can cut off or switch off.
    pub fn separate(count: usize) -> Vec<Self> {
        let hosts = (1..=u8::MAX).take(count).map(|last| IpAddr::from([127, 0, 1, last]));
        hosts.map(|host| Self { host, ..Self::default() }).collect()
    }

    /// Changes its time of day by a span such as `-3h`, but not how fast its clock runs.
    pub fn shift_clock(&mut self, by: &str) {
        self.set("FAKETIME", by);
        self.load_faketime();
    }

    /// Like [`Self::shift_clock`], by the span that `file` has at each moment. For real processes.
    pub fn shift_clock_by_file(&mut self, file: &Path) {
        self.set("FAKETIME_TIMESTAMP_FILE", &file.display().to_string());
        self.set("FAKETIME_NO_CACHE", "1");
        self.load_faketime();
    }

    fn load_faketime(&mut self) {
        if !jabiru_simulator::is_active() {
            assert!(
                Path::new(FAKETIME).exists(),
                "this test needs libfaketime: apt install faketime"
            );
            self.set("LD_PRELOAD", FAKETIME);
            self.set("DONT_FAKE_MONOTONIC", "1");
            // with this library, their timed waits end at once, and they keep a core busy
            self.set("_RJEM_MALLOC_CONF", "background_thread:false");
        }
    }

    /// The span of the last [`Self::shift_clock`].
    pub(super) fn clock_shift_millis(&self) -> i64 {
        let Some(span) = self.variable("FAKETIME") else { return 0 };
        let number = span.trim_end_matches(char::is_alphabetic);
        let unit_seconds = match &span[number.len()..] {
            "" | "s" => 1,
            "m" => 60,
            "h" => 3_600,
            "d" => 86_400,
            unit => panic!("unknown unit of time: {unit}"),
        };
        number.parse::<i64>().expect("a whole number") * unit_seconds * 1_000
    }

    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.environment.iter().rfind(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// Sets an environment variable.
    pub fn set(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }
}
