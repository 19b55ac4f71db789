//! Encodes the rows in requests and answers as byte strings. Without this module, serde would
//! handle each `Vec<u8>` byte by byte, which gives the same result but takes far longer.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::engine::StoredRows;

struct ByteString<'a>(&'a [u8]);

impl Serialize for ByteString<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// Encodes rows; for the attribute `#[serde(with)]`.
///
/// # Errors
/// Those of the serializer.
pub(crate) fn serialize<S: Serializer>(
    rows: &StoredRows,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(rows.iter().map(|(key, row)| (ByteString(key), ByteString(row))))
}

/// Decodes rows; for the attribute `#[serde(with)]`.
///
/// # Errors
/// Those of the deserializer.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<StoredRows, D::Error> {
    let rows = Vec::<(Bytes, Bytes)>::deserialize(deserializer)?;
    Ok(rows.into_iter().map(|(key, row)| (key.into(), row.into())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Encoded(#[serde(with = "super")] StoredRows);

    #[test]
    fn rows_are_encoded_as_without_this_module() {
        let rows: StoredRows =
            vec![(vec![1, 200], vec![7; 300]), (vec![], vec![]), (vec![0], vec![255])];
        let encoded = postcard::to_vec(&Encoded(rows.clone())).expect("plain data");
        assert_eq!(encoded, postcard::to_vec(&rows).expect("plain data"));
        assert_eq!(postcard::from_bytes(&encoded), Ok(Encoded(rows)));
        for length in 0..encoded.len() {
            assert!(postcard::from_bytes::<Encoded>(&encoded[..length]).is_err(), "{length}");
        }
    }
}
