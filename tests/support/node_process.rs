//! The process of a node, on the real host or in the simulation.

use std::fs;
use std::process::{Command, ExitStatus, Stdio};

use jabiru_host::process::SignalKind;
use jabiru_simulator::network;
use jabiru_simulator::program::Child;

use super::deadline::{self, END_TIME_MAX};
use super::{JABIRU, Node, program, require_real_host, tls, wait_for, wait_within};

/// A process of `jabiru serve`. It is killed at the latest when this is dropped.
pub enum NodeProcess {
    Real(std::process::Child),
    Simulated(Child),
}

impl NodeProcess {
    pub(super) fn start(node: &Node) -> Self {
        let placement = &node.placement;
        let config = node.folder.join("jabiru.toml");
        let args = ["serve", "-c", config.to_str().expect("text")];
        let mut argv = placement.wrapper.iter().chain([&placement.program]);
        let first = argv.next().expect("a command");
        if first != JABIRU {
            require_real_host(first);
        }
        if let Some(library) = placement.variable("LD_PRELOAD") {
            require_real_host(library);
        }
        if jabiru_simulator::is_active() {
            network::power_on(placement.host);
            // real nodes inherit this variable from `.cargo/config.toml`
            let authorities = ("SSL_CERT_FILE".into(), tls().join("ca.pem").display().to_string());
            let mut environment = placement.environment.clone();
            if placement.variable("SSL_CERT_FILE").is_none() {
                environment.push(authorities);
            }
            let child = program::start(&node.name, placement.host, &args, &environment, "");
            child.process().shift_clock(placement.clock_shift_millis());
            return Self::Simulated(child);
        }
        let log = fs::File::options().create(true).append(true).open(node.folder.join("log"));
        let child = Command::new(first)
            .args(argv)
            .args(args)
            .envs(placement.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.expect("writable"))
            .spawn();
        Self::Real(child.expect("the process starts"))
    }

    pub(super) fn simulated(&self) -> Option<&Child> {
        match self {
            Self::Real(_) => None,
            Self::Simulated(child) => Some(child),
        }
    }

    pub(super) fn id(&self) -> u32 {
        match self {
            Self::Real(child) => child.id(),
            Self::Simulated(child) => child.process().id(),
        }
    }

    fn exit_status(&mut self) -> Option<ExitStatus> {
        match self {
            Self::Real(child) => child.try_wait().expect("a child process"),
            Self::Simulated(child) => child.try_wait(),
        }
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.exit_status().is_some()
    }

    /// Waits until it has ended by itself.
    pub(super) fn wait(&mut self) -> ExitStatus {
        wait_within(END_TIME_MAX, "the node ends", || self.has_ended());
        self.exit_status().expect("it has ended")
    }

    /// Kills the process, as a crash would. It may have ended already.
    pub fn kill(&mut self) {
        match self {
            Self::Real(child) => {
                child.kill().expect("a child process");
                child.wait().expect("an exit status");
            }
            Self::Simulated(child) => child.kill(),
        }
    }

    /// Sends a signal, which is named as for the command `kill`.
    #[track_caller]
    pub(super) fn signal(&self, signal: &str) {
        let Self::Simulated(child) = self else {
            deadline::succeed(Command::new("kill").args([signal, &self.id().to_string()]), "");
            if signal == "-STOP" {
                wait_for("the node is frozen", || self.is_frozen_or_ended());
            }
            return;
        };
        match signal {
            "-STOP" => child.process().freeze(),
            "-CONT" => child.process().thaw(),
            "-KILL" => child.kill(),
            "-HUP" => child.signal(SignalKind::hangup()),
            "-INT" => child.signal(SignalKind::interrupt()),
            "-TERM" => child.signal(SignalKind::terminate()),
            _ => require_real_host(&format!("kill {signal}")),
        }
    }

    /// One thread takes SIGSTOP, and stops the others. They go on until it gets a CPU.
    fn is_frozen_or_ended(&self) -> bool {
        let Ok(threads) = fs::read_dir(format!("/proc/{}/task", self.id())) else { return true };
        threads.flatten().any(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            let state = stat.rsplit_once(") ").map_or("", |(_, state)| state);
            // any other thread is a zombie for a moment when it ends
            let is_main = stat.starts_with(&format!("{} ", self.id()));
            state.starts_with(['T', 't']) || (is_main && state.starts_with('Z'))
        })
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
