//! Signals, as in `tokio::signal::unix`.

use std::io;

use tokio::signal::unix;
pub use tokio::signal::unix::SignalKind;
use tokio::sync::watch;

use super::system::simulated;

/// Receives the signals of one kind.
#[derive(Debug)]
pub struct Signal(Source);

#[derive(Debug)]
enum Source {
    Real(unix::Signal),
    Simulated(watch::Receiver<()>),
}

/// Catches a signal: from here on, it does not end the process. Must be called in a runtime.
pub fn signal(kind: SignalKind) -> io::Result<Signal> {
    Ok(Signal(match simulated() {
        Some(system) => Source::Simulated(system.catch(kind)),
        None => Source::Real(unix::signal(kind)?),
    }))
}

impl Signal {
    /// Waits for a signal. All that came since the last call count as one. Cancel safe.
    pub async fn recv(&mut self) -> Option<()> {
        match &mut self.0 {
            Source::Real(signal) => signal.recv().await,
            Source::Simulated(receiver) => receiver.changed().await.ok(),
        }
    }
}
