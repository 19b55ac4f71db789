//! The beat on which a busy node sends its batches. It follows the system clock, so the batches of
//! all tasks share their writes, and those of all nodes their disk syncs. Clocks that differ only
//! make that less efficient.

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use crate::supervision::spawn;

/// The time between two beats. An acknowledgement to a client waits for up to two of them: for the
/// archive, and for the session's backup node.
///
/// In measurements with the load of phones, 20 or 40 ms saved a tenth or a fifth of the CPU time. They
/// are not used, because they delay each acknowledgement and each call of the API.
pub const BEAT: Duration = Duration::from_millis(10);

/// How late a task may wake for a beat. Timers of Tokio count milliseconds.
const LATE_MAX: Duration = Duration::from_micros(1_200);

/// After this time without a batch, the next one does not wait.
const IDLE_AFTER: Duration = BEAT.saturating_mul(3);

/// [`BeatWakes`] rests for one beat after this many tasks. If each writes to a socket, they then take
/// about a twentieth of a core.
const WAKES_PER_BEAT: usize = 64;

/// The longest rest of [`BeatWakes`], in beats: too short for people to notice.
const BEATS_MAX: usize = 5;

/// Says when a task may begin its next batch.
#[derive(Debug)]
pub struct Pace {
    period: Duration,
    offset: Duration,
    last: Option<Instant>,
}

impl Default for Pace {
    /// One batch on each beat.
    fn default() -> Self {
        Self::behind_beat(Duration::ZERO, BEAT)
    }
}

impl Pace {
    /// Batches begin `offset` after the beat, and then every `period`, which divides a second.
    pub const fn behind_beat(offset: Duration, period: Duration) -> Self {
        Self { period, offset, last: None }
    }

    /// How long the task, which has work now, has to wait before it begins a batch.
    pub fn pause(&mut self) -> Duration {
        self.pause_at(Instant::now(), system_time())
    }

    /// Sleeps for [`Self::pause`].
    pub async fn wait(&mut self) {
        let pause = self.pause();
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }

    fn pause_at(&mut self, now: Instant, time: Duration) -> Duration {
        let pause = match self.last.is_some_and(|last| now.duration_since(last) < IDLE_AFTER) {
            true => self.period - phase(time.saturating_sub(self.offset), self.period),
            false => Duration::ZERO,
        };
        self.last = Some(now + pause);
        pause
    }
}

/// Wakes tasks on the beat, so that each does the work of a whole beat at once. After many tasks it
/// leaves out some beats. It keeps wakers for `BEATS_MAX` beats at most.
#[derive(Debug, Default)]
pub struct BeatWakes(Arc<Mutex<PlannedWakes>>);

#[derive(Debug, Default)]
struct PlannedWakes {
    wakers: Vec<Waker>,
    pace: Pace,
    rest_until: Option<Instant>,
}

impl BeatWakes {
    /// Wakes a task soon; after a quiet time, without a pause. Needs a runtime.
    pub fn wake(&self, waker: Waker) {
        let pause = {
            let mut planned = self.0.lock();
            planned.wakers.push(waker);
            (planned.wakers.len() == 1).then(|| planned.pause_at(Instant::now(), system_time()))
        };
        let Some(pause) = pause else { return };
        let planned = Arc::clone(&self.0);
        spawn(async move {
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            let wakers = planned.lock().take(Instant::now());
            wakers.into_iter().for_each(Waker::wake);
        });
    }
}

impl PlannedWakes {
    fn pause_at(&mut self, now: Instant, time: Duration) -> Duration {
        let rest = self.rest_until.map_or(Duration::ZERO, |end| end.saturating_duration_since(now));
        rest + self.pace.pause_at(now + rest, time + rest)
    }

    fn take(&mut self, now: Instant) -> Vec<Waker> {
        let beats = (self.wakers.len() / WAKES_PER_BEAT).min(BEATS_MAX);
        self.rest_until = Some(now + BEAT * beats as u32);
        std::mem::take(&mut self.wakers)
    }
}

/// Whether other tasks may be about to send their batches.
pub fn is_on_beat() -> bool {
    phase(system_time(), BEAT) < LATE_MAX
}

fn system_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

fn phase(time: Duration, period: Duration) -> Duration {
    Duration::new(0, time.subsec_nanos() % period.subsec_nanos().max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The milliseconds at which batches begin for work that comes at `times`.
    fn batches(mut pace: Pace, times: &[u64]) -> Vec<u128> {
        let start = Instant::now();
        let times = times.iter().copied().map(Duration::from_millis);
        times.map(|time| (time + pace.pause_at(start + time, time)).as_millis()).collect()
    }

    #[test]
    fn busy_tasks_meet_on_the_beat_and_idle_ones_do_not_wait() {
        assert_eq!(
            batches(Pace::default(), &[1_003, 1_004, 1_010, 1_500]),
            [1_003, 1_010, 1_020, 1_500]
        );
        assert_eq!(batches(Pace::default(), &[991, 1_009]), [991, 1_010]);
    }

    #[test]
    fn wakes_of_many_tasks_are_followed_by_a_rest() {
        let (start, millis) = (Instant::now(), Duration::from_millis);
        for (count, next) in [(1, 10), (63, 10), (64, 20), (200, 30), (320, 50), (100_000, 50)] {
            let mut planned = PlannedWakes::default();
            assert_eq!(planned.pause_at(start, millis(1_000)), Duration::ZERO);
            planned.wakers.resize(count, Waker::noop().clone());
            assert_eq!(planned.take(start).len(), count);
            let pause = planned.pause_at(start + millis(1), millis(1_001));
            assert_eq!(millis(1) + pause, millis(next), "after {count} tasks");
        }
    }

    #[test]
    fn offset_lets_the_batches_of_a_beat_arrive() {
        let pace = Pace::behind_beat(Duration::from_millis(2), BEAT / 2);
        assert_eq!(batches(pace, &[1_000, 1_010, 1_013]), [1_000, 1_012, 1_017]);
    }
}
