//! Counts messages. Each has a number within its pair and direction, so the receiver knows what is
//! missing, duplicated or out of order.

/// The messages that one client has received from another, which numbers them from 1.
#[derive(Debug, Default)]
pub struct Received {
    /// The highest number that has arrived.
    pub last: u64,
    /// Numbers below `last` that have not arrived.
    missing: Vec<u64>,
    /// Number of messages, without duplicates.
    pub count: u64,
    /// Number of duplicates.
    pub doubled: u64,
    /// Number of messages that arrived after a later one.
    pub overtaken: u64,
}

impl Received {
    /// Counts a received message with this number.
    pub fn record(&mut self, number: u64) {
        if number > self.last {
            self.missing.extend(self.last + 1..number);
            self.last = number;
            self.count += 1;
        } else if let Some(at) = self.missing.iter().position(|one| *one == number) {
            self.missing.swap_remove(at);
            self.overtaken += 1;
            self.count += 1;
        } else {
            self.doubled += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_doubled_or_overtaken_is_counted() {
        let mut received = Received::default();
        [1, 2, 5, 3, 5, 2, 6].into_iter().for_each(|number| received.record(number));
        assert_eq!((received.count, received.doubled, received.overtaken), (5, 2, 1));
    }
}
