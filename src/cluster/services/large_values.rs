//! Requests and answers that do not fit into one message. The sender keeps such a value and sends an
//! [`Offer`] instead. The receiver fetches one part after the other, so heartbeats and envelopes
//! never wait behind more than one part, and a change of the path loses nothing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::{CallError, Codec, Service};
use crate::handle::Cluster;
use crate::node::NodeId;

/// Maximum size of an encoded request or answer. Unmeasured default.
pub const VALUE_BYTES_MAX: usize = 64 << 20;

/// Maximum total size of the values that this node offers, and of those that it fetches. A further
/// offer fails with [`CallError::TooLong`]; a further fetch waits.
const TOTAL_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

/// Size of a part. A gigabit link sends it in 4 ms.
const PART_BYTES: usize = 512 << 10;

/// How much each part of a request adds to its deadline. Enough for a link of 5 Mbit/s.
const PART_TIME: Duration = Duration::from_secs(1);

/// An offer is withdrawn if no part of it was fetched for this long.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);

/// Asks for the part of an offer that begins at an offset. An offset at the end withdraws the offer.
/// The answer is empty if there is no such offer.
const PART: Service<(u64, usize), Bytes> =
    Service::new(101, "part of a large value", Codec::POSTCARD, Codec::BYTES)
        .deadline(Duration::from_secs(10))
        .long_answer();

/// Names a value that its sender keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) number: u64,
    pub(crate) bytes: usize,
}

impl Offer {
    /// Time allowed for the transfer.
    pub(super) fn transfer_time(self) -> Duration {
        PART_TIME * self.bytes.div_ceil(PART_BYTES) as u32
    }
}

/// The values that this node offers, and the memory for those that it fetches.
pub(crate) struct LargeValues {
    offered: Mutex<OfferedValues>,
    fetched_bytes: Semaphore,
}

#[derive(Default)]
struct OfferedValues {
    last_number: u64,
    /// Each value, with the time of its last use.
    values: HashMap<u64, (Bytes, Instant)>,
}

impl Default for LargeValues {
    fn default() -> Self {
        Self { offered: Mutex::default(), fetched_bytes: Semaphore::new(TOTAL_BYTES_MAX) }
    }
}

impl LargeValues {
    /// Keeps `value` for another node. Returns `None` if it exceeds a limit.
    pub(super) fn offer(&self, value: Bytes) -> Option<Offer> {
        let mut offered = self.offered.lock();
        let total: usize = offered.values.values().map(|(value, _)| value.len()).sum();
        if value.len() > VALUE_BYTES_MAX || total + value.len() > TOTAL_BYTES_MAX {
            return None;
        }
        offered.last_number += 1;
        let offer = Offer { number: offered.last_number, bytes: value.len() };
        offered.values.insert(offer.number, (value, Instant::now()));
        Some(offer)
    }

    /// Withdraws the offers that their receivers have not fetched.
    pub(crate) fn remove_idle(&self) {
        self.offered.lock().values.retain(|_, (_, used)| used.elapsed() < IDLE_TIME_MAX);
    }

    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.offered.lock().values.is_empty()
    }

    fn part(&self, number: u64, offset: usize) -> Bytes {
        let mut offered = self.offered.lock();
        match offered.values.get_mut(&number) {
            Some((value, used)) if offset < value.len() => {
                *used = Instant::now();
                value.slice(offset..value.len().min(offset + PART_BYTES))
            }
            _ => {
                offered.values.remove(&number);
                Bytes::new()
            }
        }
    }
}

pub(super) fn serve(cluster: &Arc<Cluster>) {
    cluster.serve_now(PART, cluster, |cluster, (number, offset)| {
        cluster.services.large_values.part(number, offset)
    });
}

/// Fetches the value that the node `from` has offered. The future is boxed because it awaits
/// answers, whose futures contain this one.
pub(super) fn fetch(
    cluster: Arc<Cluster>,
    from: NodeId,
    offer: Offer,
) -> std::pin::Pin<Box<dyn Future<Output = Result<Bytes, CallError>> + Send>> {
    Box::pin(async move {
        if offer.bytes > VALUE_BYTES_MAX {
            return Err(CallError::TooLong);
        }
        let memory = &cluster.services.large_values.fetched_bytes;
        let _memory = memory.acquire_many(offer.bytes as u32).await;
        let mut value = Vec::with_capacity(offer.bytes);
        while value.len() < offer.bytes {
            let part = cluster.call(PART, from, &(offer.number, value.len())).await?;
            if part.is_empty() {
                return Err(CallError::TimedOut);
            }
            value.extend_from_slice(&part);
        }
        cluster.send_notice(PART, from, &(offer.number, offer.bytes));
        Ok(value.into())
    })
}
