//! A timer that tells when the answer of a peer is overdue. It costs little if nearly all answers
//! arrive in time.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::spares;

/// Longest interval between two answers for which a connection still counts as busy. This is an
/// unmeasured default.
///
/// A busy connection reuses its running Tokio timer (`AnswerTimer::sleep`), because setting or
/// removing a timer takes a lock that all connections share. A quiet connection removes the timer
/// after each answer, so that the timer does not wake an idle process.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

/// Memory for a Tokio timer. It is empty only while it is one of the [`spares`].
type SleepSlot = Pin<Box<Option<Sleep>>>;

/// Tells when the answer of a peer is overdue.
#[derive(Debug, Default)]
pub struct AnswerTimer {
    /// The underlying Tokio timer, or `None` if none is running.
    ///
    /// On a busy connection, resetting the timer for each answer would be slow. So the timer may
    /// still be set for an earlier answer, and fire too early. `poll` then sets it for the answer
    /// that is awaited.
    sleep: Option<SleepSlot>,
    /// When the last answer arrived.
    answered_at: Option<Instant>,
}

impl AnswerTimer {
    /// Ready at `deadline`, when the answer becomes overdue.
    pub fn poll(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        loop {
            let new_slot = || spares::take::<SleepSlot>().unwrap_or_else(|| Box::pin(None));
            let slot = self.sleep.get_or_insert_with(new_slot);
            let running = slot.as_mut().as_pin_mut().filter(|sleep| sleep.deadline() <= deadline);
            let Some(mut sleep) = running else {
                slot.set(Some(sleep_until(deadline)));
                continue;
            };
            ready!(sleep.as_mut().poll(cx));
            let is_overdue = sleep.deadline() == deadline;
            self.remove_sleep();
            if is_overdue {
                return Poll::Ready(());
            }
        }
    }

    /// Records that the peer has answered. If the previous answer arrived at most `BUSY_INTERVAL`
    /// ago, the underlying Tokio timer keeps running for reuse. Otherwise the Tokio timer is
    /// removed.
    pub fn note_answer(&mut self) {
        let now = Instant::now();
        let last = self.answered_at.replace(now);
        if last.is_none_or(|last| now.duration_since(last) > BUSY_INTERVAL) {
            self.remove_sleep();
        }
    }

    fn remove_sleep(&mut self) {
        if let Some(mut slot) = self.sleep.take() {
            slot.set(None);
            spares::keep(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timer_stays_set_while_answers_arrive_quickly() {
        let (mut timer, mut cx) = (AnswerTimer::default(), Context::from_waker(Waker::noop()));
        let second = Duration::from_secs(1);
        for (pause, is_kept) in [(0, false), (1, true), (1, true), (20, false)] {
            sleep(Duration::from_millis(pause)).await;
            assert!(timer.poll(&mut cx, Instant::now() + second).is_pending());
            timer.note_answer();
            assert_eq!(timer.sleep.is_some(), is_kept, "{pause} ms after the last answer");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn timer_of_an_earlier_answer_does_not_end_the_wait() {
        let (mut timer, mut cx) = (AnswerTimer::default(), Context::from_waker(Waker::noop()));
        let (begin, second) = (Instant::now(), Duration::from_secs(1));
        timer.note_answer();
        assert!(timer.poll(&mut cx, begin + second).is_pending());
        timer.note_answer();
        sleep(second).await;
        assert!(timer.poll(&mut cx, begin + second * 2).is_pending());
        sleep(second).await;
        assert!(timer.poll(&mut cx, begin + second * 2).is_ready());
    }
}
