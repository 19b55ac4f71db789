//! Rate limit for push notifications to one client. The first message causes a notification at
//! once. Later messages are combined: the next notification follows after a pause, and the pauses
//! grow until the client connects. No I/O.

use std::time::{Duration, Instant};

/// Pause between the first notification and the second. All messages that arrive during the pause
/// share the second notification. Prosody uses the same value.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Longest pause between two notifications. Each pause is twice as long as the previous one, up to
/// this limit.
///
/// This is an unmeasured default. A shorter pause lets a busy chat room ring a phone more often.
/// With a longer one, the phone shows an outdated number of messages for longer.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// How long notifications for a client may keep failing before its registration is removed. This is
/// an unmeasured default: XEP-0357 §7.1 lets the server decide how many errors to tolerate.
const FAILING_TIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// How long a failed notification is retried automatically, counted from the first failure. After
/// that, only a new message causes another attempt. This is an unmeasured default.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60 * 60);

/// Rate limiter for one client's notifications.
#[derive(Debug, Default)]
pub(super) struct PushRateLimiter {
    /// Number of messages that wait for the client.
    messages: usize,
    pause: Duration,
    /// Earliest time for the next notification. `None` if it may be sent at once.
    next_allowed: Option<Instant>,
    /// Whether a notification is scheduled and was not sent yet.
    is_pending: bool,
    /// Time of the first failure since the push service last accepted a notification. `None` if
    /// there has been no such failure.
    failing_since: Option<Instant>,
}

impl PushRateLimiter {
    /// Adds `messages` to the number of messages that wait for the client. Returns the delay after
    /// which the caller must send a notification, or `None` if one is already scheduled.
    pub(super) fn add_messages(&mut self, now: Instant, messages: usize) -> Option<Duration> {
        self.messages = self.messages.saturating_add(messages);
        let wait = self
            .next_allowed
            .map_or(Duration::ZERO, |next_allowed| next_allowed.saturating_duration_since(now));
        (!std::mem::replace(&mut self.is_pending, true)).then_some(wait)
    }

    /// Schedules the retry of a failed notification, and returns the delay after which the caller
    /// must send it. Returns `None` if another notification is already scheduled, if no messages
    /// are waiting, or if the service has been failing for `RETRY_TIME_MAX`.
    pub(super) fn schedule_retry(&mut self, now: Instant) -> Option<Duration> {
        let is_short = |since: Instant| now.duration_since(since) < RETRY_TIME_MAX;
        let is_worth_it = self.messages > 0 && self.failing_since.is_some_and(is_short);
        if is_worth_it { self.add_messages(now, 0) } else { None }
    }

    /// Records that the scheduled notification is being sent, and returns the number of messages to
    /// report in it. Returns `None` if the client has connected in the meantime, so that no
    /// notification is needed.
    pub(super) fn start_notification(&mut self, now: Instant) -> Option<usize> {
        if !std::mem::take(&mut self.is_pending) {
            return None;
        }
        self.pause = (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX);
        self.next_allowed = Some(now + self.pause);
        Some(self.messages)
    }

    /// Resets the message count and the pauses, and cancels a scheduled notification. The next
    /// message causes a notification at once.
    ///
    /// Called on each sign that the client has been connected: it fetches its stored messages,
    /// resumes its session, or has just lost its connection.
    pub(super) fn reset(&mut self) {
        *self = Self { failing_since: self.failing_since, ..Self::default() };
    }

    /// Whether the limiter can be removed: no messages wait for the client, and the push service is
    /// not failing.
    pub(super) fn is_idle(&self) -> bool {
        self.messages == 0 && self.failing_since.is_none()
    }

    pub(super) fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Records that the push service has accepted a notification.
    pub(super) fn note_accepted(&mut self) {
        self.failing_since = None;
    }

    /// Records that a notification has failed. Returns `true` if notifications have kept failing
    /// for [`FAILING_TIME_MAX`]. The caller must then remove the registration.
    pub(super) fn note_failed(&mut self, now: Instant) -> bool {
        now.duration_since(*self.failing_since.get_or_insert(now)) >= FAILING_TIME_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn first_message_is_notified_at_once_and_later_ones_together() {
        let (mut limiter, now) = (PushRateLimiter::default(), Instant::now());
        assert_eq!(limiter.add_messages(now, 1), Some(Duration::ZERO));
        assert_eq!(limiter.add_messages(now, 1), None, "a notification is pending");
        assert_eq!(limiter.start_notification(now), Some(2));
        assert_eq!(limiter.start_notification(now), None, "nothing is new");
        assert_eq!(limiter.add_messages(now, 1), Some(PAUSE_MIN));
        assert_eq!(limiter.add_messages(now, 3), None);
        assert_eq!(limiter.start_notification(now + SECOND), Some(6));
        assert_eq!(limiter.add_messages(now + 10 * SECOND, 1), Some(Duration::ZERO));
    }

    #[test]
    fn pauses_grow_while_the_client_is_away() {
        let (mut limiter, mut now) = (PushRateLimiter::default(), Instant::now());
        let mut pauses = Vec::new();
        for _ in 0..10 {
            let wait = limiter.add_messages(now, 1).expect("none is pending");
            pauses.push(wait.as_secs());
            now += wait;
            limiter.start_notification(now);
        }
        assert_eq!(pauses, [0, 1, 2, 4, 8, 16, 32, 60, 60, 60]);
        limiter.add_messages(now, 1);
        limiter.reset();
        assert_eq!(limiter.start_notification(now + PAUSE_MAX), None, "the client has connected");
        assert!(limiter.is_idle());
        assert_eq!(limiter.add_messages(now, 1), Some(Duration::ZERO));
        assert_eq!(limiter.start_notification(now), Some(1));
    }

    #[test]
    fn failed_notifications_are_retried_for_a_while() {
        let (mut limiter, now) = (PushRateLimiter::default(), Instant::now());
        limiter.add_messages(now, 1);
        limiter.start_notification(now);
        assert_eq!(limiter.schedule_retry(now), None, "it was accepted");
        limiter.note_failed(now);
        assert_eq!(limiter.schedule_retry(now), Some(PAUSE_MIN));
        assert_eq!(limiter.schedule_retry(now), None, "one is pending");
        assert_eq!(limiter.start_notification(now + SECOND), Some(1));
        assert_eq!(limiter.schedule_retry(now + RETRY_TIME_MAX), None);
        limiter.reset();
        assert_eq!(limiter.schedule_retry(now + SECOND), None, "its client is back");
    }

    #[test]
    fn push_service_is_given_up_after_failing_for_a_day() {
        let (mut limiter, now) = (PushRateLimiter::default(), Instant::now());
        let late = now + FAILING_TIME_MAX;
        assert!(!limiter.note_failed(now) && !limiter.note_failed(late - SECOND));
        limiter.reset();
        assert!(limiter.note_failed(late), "a reset does not restart the time");
        limiter.note_accepted();
        assert!(!limiter.note_failed(late));
    }
}
