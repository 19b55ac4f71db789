//! Pauses that grow between attempts. It reads no clock and no random numbers, so logic without I/O
//! can use it.

use std::time::Duration;

/// A series of pauses, each twice as long as the one before, up to a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    failures: u32,
}

impl Backoff {
    /// A series that begins with `first`. No pause is longer than `longest`, not even the first.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, failures: 0 }
    }

    /// Counts a failure, and returns the pause before the next attempt.
    pub fn next_pause(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.pause_after(self.failures)
    }

    /// Begins the series again, as after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// The pause after `failures` failures in a row, for callers that count them themselves. 0
    /// counts as 1.
    pub fn pause_after(&self, failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        self.first.saturating_mul(factor).min(self.longest)
    }
}

/// A random change of a pause, so that nodes which failed together do not try again together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Jitter {
    /// Up to half of the pause is taken off. For pauses whose maximum is promised.
    Shorten,
    /// Up to half of the pause is added. For pauses whose minimum is promised.
    Lengthen,
}

impl Jitter {
    /// Changes `pause` by the share `random`, a number from 0 to 1, of its half.
    pub fn apply(self, pause: Duration, random: f64) -> Duration {
        let change = (pause / 2).mul_f64(random.clamp(0.0, 1.0));
        match self {
            Self::Shorten => pause.saturating_sub(change),
            Self::Lengthen => pause.saturating_add(change),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

    #[test]
    fn pauses_double_up_to_the_limit_and_begin_again() {
        let mut backoff = BACKOFF;
        let pauses = [(); 8].map(|()| backoff.next_pause().as_secs());
        assert_eq!(pauses, [5, 10, 20, 40, 80, 160, 300, 300]);
        backoff.reset();
        assert_eq!(backoff.next_pause().as_secs(), 5);
    }

    #[test]
    fn any_number_of_failures_has_a_pause_within_the_limit() {
        let pauses = [0, 1, 32, 33, u32::MAX].map(|count| BACKOFF.pause_after(count).as_secs());
        assert_eq!(pauses, [5, 5, 300, 300, 300]);
        let second = Duration::from_secs(1);
        assert_eq!(Backoff::new(Duration::MAX, second).pause_after(1), second);
    }

    #[test]
    fn jitter_changes_a_pause_by_at_most_a_half() {
        let seconds = |jitter: Jitter| {
            [0.0, 0.5, 1.0, 7.0]
                .map(|random| jitter.apply(Duration::from_secs(8), random).as_secs())
        };
        assert_eq!(seconds(Jitter::Shorten), [8, 6, 4, 4]);
        assert_eq!(seconds(Jitter::Lengthen), [8, 10, 12, 12]);
    }
}
