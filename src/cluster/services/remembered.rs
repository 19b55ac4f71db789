//! The answers that this node has given for [remembered](super::Service::remembered) services.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use jabiru_host::hash::HashMap;
use parking_lot::Mutex;

use crate::node::NodeId;

/// Maximum number of remembered requests. Above it, the oldest is forgotten.
const REQUESTS_MAX: usize = 65_536;

/// The calling node, and its number of the request.
pub(super) type RequestId = (NodeId, u64);

/// An answer or a refusal as it was sent: its channel and its encoding.
pub(super) type SentAnswer = (u8, Bytes);

/// What is known of a request that has arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Arrival {
    First,
    /// The handler has it, and will answer.
    Running,
    Answered(SentAnswer),
}

/// See the top of this file.
#[derive(Debug, Default)]
pub(crate) struct RememberedAnswers(Mutex<Remembered>);

#[derive(Debug, Default)]
struct Remembered {
    /// Until when each request counts as known, and its answer.
    answers: HashMap<RequestId, (Instant, Option<SentAnswer>)>,
    /// The same times, in the order of arrival.
    ends: VecDeque<(Instant, RequestId)>,
}

impl RememberedAnswers {
    /// Notes a request, which is to be known until `end`.
    pub(super) fn arrive(&self, id: RequestId, now: Instant, end: Instant) -> Arrival {
        let Remembered { answers, ends } = &mut *self.0.lock();
        if let Some((_, answer)) = answers.get(&id).filter(|(end, _)| now < *end) {
            return answer.clone().map_or(Arrival::Running, Arrival::Answered);
        }
        if ends.len() >= REQUESTS_MAX
            && let Some((_, oldest)) = ends.pop_front()
        {
            answers.remove(&oldest);
        }
        answers.insert(id, (end, None));
        ends.push_back((end, id));
        Arrival::First
    }

    /// Keeps the answer to a request that has arrived.
    pub(super) fn keep(&self, id: RequestId, answer: SentAnswer) {
        if let Some((_, place)) = self.0.lock().answers.get_mut(&id) {
            *place = Some(answer);
        }
    }

    /// Forgets the oldest requests, as far as their time is over.
    pub(crate) fn remove_old(&self, now: Instant) {
        let mut remembered = self.0.lock();
        while let Some((_, id)) = remembered.ends.pop_front_if(|(end, _)| *end <= now) {
            remembered.answers.remove(&id);
        }
        if remembered.ends.is_empty() {
            // a burst must not leave its memory behind
            *remembered = Remembered::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn requests_are_forgotten_after_their_time_and_above_the_limit() {
        let (remembered, now) = (RememberedAnswers::default(), Instant::now());
        let end = now + Duration::from_secs(2);
        let id = |number: usize| (NodeId::new(1, 1), number as u64);
        let arrive = |number| remembered.arrive(id(number), now, end);
        assert_eq!([arrive(0), arrive(0)], [Arrival::First, Arrival::Running]);
        remembered.keep(id(0), (1, "yes".into()));
        remembered.remove_old(now);
        assert_eq!(arrive(0), Arrival::Answered((1, "yes".into())));
        assert_eq!(remembered.arrive(id(0), end, end), Arrival::First);
        remembered.remove_old(end);
        assert!(remembered.0.lock().answers.is_empty());
        assert!((0..=REQUESTS_MAX).all(|number| arrive(number) == Arrival::First));
        assert_eq!([arrive(1), arrive(0)], [Arrival::Running, Arrival::First]);
    }
}
