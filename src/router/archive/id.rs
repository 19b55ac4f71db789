//! The id of a message in an archive (XEP-0359). It consists of the time when the message was
//! received and a random number, the message's deduplication id. Ids cannot be guessed, are never
//! used twice, and locate the message without an index.

use std::fmt;
use std::str::FromStr;

use jabiru_session_manager::dedup::DedupId;
use jabiru_store::table::RowKey;

/// Number of hexadecimal digits in each half of an id's text: first the time, then the deduplication id.
const DIGITS: usize = 16;

/// Upper bound for the time in a real archive id (year 2255). An id that this server has not made can have
/// the same format, and is mostly recognised by a time beyond this bound.
pub const ID_MICROS_MAX: u64 = 1 << 53;

/// The id of an archived message. Ids sort in the order of the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ArchiveId {
    /// When the message was archived, in microseconds since 1970. Always greater than for the
    /// previous message in the archive, even if the clock goes back.
    pub micros: u64,
    /// The bits of the message's [deduplication id](Self::dedup_id). An id that only bounds a range
    /// may have any number here.
    pub suffix: u64,
}

/// Error: the text does not have the format of an archive id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidArchiveId;

impl ArchiveId {
    /// Creates the id of the message with the deduplication id `dedup_id`, archived at the time `micros`.
    pub fn new(micros: u64, dedup_id: DedupId) -> Self {
        Self { micros, suffix: dedup_id.bits() }
    }

    /// The deduplication id of the message. If a failure causes the message to be sent again, it keeps
    /// this id, so that the duplicate can be recognised.
    pub fn dedup_id(self) -> DedupId {
        DedupId::from_bits(self.suffix)
    }

    /// Encodes this id for use in a database key. The key of an archived message consists of the
    /// name of the account or room, followed by these bytes.
    pub fn key(self) -> Vec<u8> {
        [self.micros.to_be_bytes(), self.suffix.to_be_bytes()].concat()
    }

    /// The text of the id.
    pub(crate) fn digits(self) -> [u8; 2 * DIGITS] {
        std::array::from_fn(|at| {
            let half = if at < DIGITS { self.micros } else { self.suffix };
            let digit = (half >> (4 * (DIGITS - 1 - at % DIGITS))) & 0xF;
            b"0123456789abcdef"[digit as usize]
        })
    }

    /// Returns the greatest id that is less than this one, or `None` if there is none. The returned
    /// id need not belong to a message.
    pub fn previous(self) -> Option<Self> {
        let same_time = self.suffix.checked_sub(1).map(|suffix| Self { suffix, ..self });
        same_time.or_else(|| Some(Self { micros: self.micros.checked_sub(1)?, suffix: u64::MAX }))
    }

    /// Returns the least id that is greater than this one, or `None` if there is none. The returned
    /// id need not belong to a message.
    pub fn next(self) -> Option<Self> {
        let same_time = self.suffix.checked_add(1).map(|suffix| Self { suffix, ..self });
        same_time.or_else(|| Some(Self { micros: self.micros.checked_add(1)?, suffix: 0 }))
    }

    /// Decodes an id that [`Self::key`] has encoded. Returns `None` if `key` has the wrong length.
    pub fn of_key(key: &[u8]) -> Option<Self> {
        let (micros, suffix) = key.split_first_chunk::<8>()?;
        let suffix = suffix.try_into().ok()?;
        Some(Self { micros: u64::from_be_bytes(*micros), suffix: u64::from_be_bytes(suffix) })
    }
}

impl RowKey for ArchiveId {
    type Parsed = Self;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.key());
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        Self::of_key(bytes)
    }
}

impl fmt::Display for ArchiveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(str::from_utf8(&self.digits()).map_err(|_| fmt::Error)?)
    }
}

impl FromStr for ArchiveId {
    type Err = InvalidArchiveId;

    fn from_str(text: &str) -> Result<Self, InvalidArchiveId> {
        let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        if text.len() != 2 * DIGITS || !text.bytes().all(is_digit) {
            return Err(InvalidArchiveId);
        }
        let (micros, suffix) = text.split_at(DIGITS);
        let number = |digits| u64::from_str_radix(digits, 16).map_err(|_| InvalidArchiveId);
        Ok(Self { micros: number(micros)?, suffix: number(suffix)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_id_text_is_parsed_strictly() {
        for id in [
            ArchiveId { micros: 0, suffix: u64::MAX },
            ArchiveId { micros: 1_790_000_000_000_000, suffix: 7 },
        ] {
            let text = id.to_string();
            assert_eq!(text.parse(), Ok(id));
            assert_eq!(
                text.to_uppercase().parse::<ArchiveId>().is_ok(),
                text == text.to_uppercase()
            );
            assert_eq!(ArchiveId::of_key(&id.key()), Some(id));
        }
        let long = "0".repeat(33);
        for text in
            ["", "7", "+0000000000000000000000000000000", "ä000000000000000000000000000000", &long]
        {
            assert_eq!(text.parse::<ArchiveId>(), Err(InvalidArchiveId), "{text}");
        }
        assert!(
            ArchiveId { micros: 1, suffix: 9 }.key() < ArchiveId { micros: 256, suffix: 0 }.key()
        );
        assert_eq!(ArchiveId::of_key(&[0; 15]), None);
        let (last, first) =
            (ArchiveId { micros: 1, suffix: u64::MAX }, ArchiveId { micros: 2, suffix: 0 });
        assert_eq!((last.next(), first.previous()), (Some(first), Some(last)));
        assert_eq!(ArchiveId { micros: 0, suffix: 0 }.previous(), None);
        assert_eq!(ArchiveId { micros: u64::MAX, suffix: u64::MAX }.next(), None);
    }
}
