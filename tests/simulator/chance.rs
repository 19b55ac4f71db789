//! All that follows from the seed: random numbers, and the hash of what has happened.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

static SEED: AtomicU64 = AtomicU64::new(0);
static TRACE: AtomicU64 = AtomicU64::new(0);
/// Decisions of the simulator and of the test.
static DECISIONS: SplitMix = SplitMix(AtomicU64::new(0));
/// What programs get from the kernel.
static ENTROPY: SplitMix = SplitMix(AtomicU64::new(0));

/// SplitMix64. It needs no lock, so the functions on which locks stand can use it.
struct SplitMix(AtomicU64);

impl SplitMix {
    fn next(&self) -> u64 {
        mix(self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Relaxed))
    }
}

fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

pub(crate) fn begin(seed: u64) {
    SEED.store(seed, Relaxed);
    DECISIONS.0.store(mix(!seed), Relaxed);
    ENTROPY.0.store(DECISIONS.next(), Relaxed);
}

/// The seed of this simulation.
pub fn seed() -> u64 {
    SEED.load(Relaxed)
}

/// A seeded number. An empty range gives its start.
pub fn random(range: Range<u64>) -> u64 {
    range.start + DECISIONS.next() % range.end.saturating_sub(range.start).max(1)
}

pub(crate) fn entropy() -> u8 {
    ENTROPY.next() as u8
}

/// Adds to the hash by which two runs are compared. It has each switch of threads, with its time.
pub fn trace(bytes: &[u8]) {
    for chunk in bytes.chunks(8) {
        trace_number(chunk.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));
    }
}

pub(crate) fn trace_number(number: u64) {
    TRACE.store(mix(!trace_hash() ^ number), Relaxed);
}

pub(crate) fn trace_hash() -> u64 {
    TRACE.load(Relaxed)
}
