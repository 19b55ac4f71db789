//! The log of a run. Its text takes time, so it is written only if it will be read.

use std::fmt::Arguments;

/// `None`: nothing is written.
#[derive(Debug)]
pub struct Trace(Option<Vec<String>>);

/// A run that `JABIRU_SEED` has selected is traced.
impl Default for Trace {
    fn default() -> Self {
        Self(std::env::var_os("JABIRU_SEED").map(|_| Vec::new()))
    }
}

impl Trace {
    pub fn turn_on(&mut self) {
        self.0.get_or_insert_default();
    }

    pub fn push(&mut self, line: Arguments<'_>) {
        if let Some(lines) = &mut self.0 {
            lines.push(line.to_string());
        }
    }

    pub fn take(&mut self) -> Vec<String> {
        self.0.take().expect("it was turned on")
    }
}

/// If the run fails, prints what happened.
impl Drop for Trace {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for line in self.0.iter().flatten() {
                eprintln!("{line}");
            }
        }
    }
}
