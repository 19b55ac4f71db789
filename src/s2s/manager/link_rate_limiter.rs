//! Applies the rate limits for another server to a link, which is a connection for sending stanzas
//! to that server. Writing is limited, and on a bidirectional link so is reading. Outgoing stanzas
//! that exceed the rate wait in the link's queue, subject to the queue's limits. Incoming stanzas
//! that exceed the rate wait unread in the kernel.

use std::collections::VecDeque;
use std::time::Instant;

use jabiru_net::outbox::OutboxItem;
use jabiru_net::rate_limit::TrafficRateLimit;
use jabiru_net::traffic_meters::{StreamRateLimiter, TrafficMeters};

use crate::manager::link::S2sLink;

/// The rate limiter for one direction of a link.
#[derive(Debug, Default)]
pub struct S2sLinkRateLimiter {
    rate: TrafficRateLimit,
    limiter: StreamRateLimiter,
}

impl S2sLinkRateLimiter {
    /// Creates a limiter that applies the limit `rate`.
    pub fn new(rate: TrafficRateLimit) -> Self {
        Self { rate, limiter: StreamRateLimiter::default() }
    }

    /// Returns the time until which the rate limit pauses sending, or `None` if there is no pause.
    /// Also records in `link` whether the pause is holding back any queued stanzas.
    pub fn write_paused_until<T>(&self, link: &S2sLink<T>) -> Option<Instant> {
        let paused_until = self.paused_until();
        if !self.rate.is_unlimited() {
            link.note_write_paused(paused_until.is_some() && !link.outbox.is_empty());
        }
        paused_until
    }

    /// Returns the time until which this limiter pauses traffic, or `None` if there is no pause.
    pub fn paused_until(&self) -> Option<Instant> {
        if self.rate.is_unlimited() { None } else { self.limiter.next_allowed_at() }
    }

    /// How many stanzas may be taken from the link's queue at once. With a rate limit it is one, so
    /// that the rate is checked after each stanza. Otherwise there is no limit.
    pub fn stanzas_max(&self) -> usize {
        if self.rate.is_unlimited() { usize::MAX } else { 1 }
    }

    /// Counts outgoing stanzas towards the rate limit of the domain `theirs`. `rates` holds one
    /// traffic counter per domain, shared by all streams of that domain.
    pub fn count_stanzas<T>(
        &mut self,
        rates: &TrafficMeters,
        theirs: &str,
        stanzas: &VecDeque<OutboxItem<T>>,
    ) {
        if stanzas.is_empty() {
            return;
        }
        let bytes = stanzas.iter().map(|item| item.bytes.len()).sum();
        self.count_traffic(rates, theirs, bytes, u32::try_from(stanzas.len()).unwrap_or(u32::MAX));
    }

    /// Counts sent or received traffic towards the rate limit of the domain `theirs`. `rates` holds
    /// one traffic counter per domain, shared by all streams of that domain.
    pub fn count_traffic(
        &mut self,
        rates: &TrafficMeters,
        theirs: &str,
        bytes: usize,
        stanzas: u32,
    ) {
        if !self.rate.is_unlimited() {
            self.limiter.count(rates, (theirs, self.rate), (bytes, stanzas));
        }
    }
}
