//! Creates small [`Bytes`] with one allocation. Those made from a `Vec` or by
//! [`Bytes::copy_from_slice`] allocate their reference count apart, at the first clone at the latest.

use std::cell::Cell;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

/// Longest content that shares an allocation with its reference count.
const SMALL_BYTES_MAX: usize = 2_040;

thread_local! {
    /// The empty buffer of [`encode`].
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Copies `bytes`. Cloning or slicing a small result allocates nothing.
fn copy(bytes: &[u8]) -> Bytes {
    // with the 8 bytes of the count, these are size classes of jemalloc
    match bytes.len() {
        0 => Bytes::new(),
        1..=24 => copy_to_array::<24>(bytes),
        25..=56 => copy_to_array::<56>(bytes),
        57..=88 => copy_to_array::<88>(bytes),
        89..=120 => copy_to_array::<120>(bytes),
        121..=184 => copy_to_array::<184>(bytes),
        185..=248 => copy_to_array::<248>(bytes),
        249..=312 => copy_to_array::<312>(bytes),
        313..=376 => copy_to_array::<376>(bytes),
        377..=440 => copy_to_array::<440>(bytes),
        441..=504 => copy_to_array::<504>(bytes),
        505..=632 => copy_to_array::<632>(bytes),
        633..=760 => copy_to_array::<760>(bytes),
        761..=888 => copy_to_array::<888>(bytes),
        889..=1016 => copy_to_array::<1016>(bytes),
        1017..=1272 => copy_to_array::<1272>(bytes),
        1273..=1528 => copy_to_array::<1528>(bytes),
        1529..=1784 => copy_to_array::<1784>(bytes),
        1785..=SMALL_BYTES_MAX => copy_to_array::<SMALL_BYTES_MAX>(bytes),
        _ => Bytes::copy_from_slice(bytes),
    }
}

/// `bytes` must not be longer than `N`.
fn copy_to_array<const N: usize>(bytes: &[u8]) -> Bytes {
    let mut array = [0_u8; N];
    array[..bytes.len()].copy_from_slice(bytes);
    let mut shared = Bytes::from_owner(array);
    shared.truncate(bytes.len());
    shared
}

/// Encodes `value` with postcard.
///
/// # Panics
/// If postcard cannot encode the type.
pub(crate) fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut buffer = take_buffer();
    postcard::to_extend(value, &mut buffer).expect("postcard can encode all fields");
    finish(buffer)
}

fn take_buffer() -> Vec<u8> {
    let mut buffer = BUFFER.take();
    buffer.reserve(SMALL_BYTES_MAX);
    buffer
}

fn finish(mut buffer: Vec<u8>) -> Bytes {
    if buffer.len() > SMALL_BYTES_MAX {
        return buffer.into();
    }
    let bytes = copy(&buffer);
    buffer.clear();
    BUFFER.set(buffer);
    bytes
}

/// Decodes a field of type [`Bytes`] by [`copy`]. The format must lend its input, as postcard does.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    <&[u8]>::deserialize(deserializer).map(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_of_each_length_is_kept() {
        let text: Vec<u8> = (1..=u8::MAX).cycle().take(SMALL_BYTES_MAX + 10).collect();
        for length in (0..=text.len()).rev() {
            let bytes = copy(&text[..length]);
            assert_eq!(bytes, text[..length]);
            assert_eq!(encode(&bytes), postcard::to_vec(&bytes).unwrap());
        }
    }
}
