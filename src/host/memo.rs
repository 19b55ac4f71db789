//! Spares a simulation the repetition of slow, pure computations. They take no virtual time, so a
//! run stays the same.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

/// The result of `compute`, which must follow from `inputs` alone. A real host keeps nothing. A
/// simulation keeps each result until it ends, for all of its nodes.
#[inline]
pub fn remembered(inputs: &[&[u8]], compute: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    static RESULTS: Mutex<BTreeMap<Vec<Vec<u8>>, Vec<u8>>> = Mutex::new(BTreeMap::new());
    if !crate::is_simulated() {
        return compute();
    }
    let key = inputs.iter().map(|input| input.to_vec()).collect();
    let mut results = RESULTS.lock().unwrap_or_else(PoisonError::into_inner);
    results.entry(key).or_insert_with(compute).clone()
}
