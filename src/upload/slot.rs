//! Upload slots. A slot is the permission to upload one file and to download it (XEP-0363 §4). The
//! slot's URL contains a token that describes the slot, authenticated with the secret that all
//! nodes share. Any node can therefore accept the file without asking another node. No I/O.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jabiru_sasl::hash::HashFunction;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

/// Domain separator for the authentication code in a token. It ensures that codes made with the
/// cluster secret for other purposes are not valid for slots. It must be changed whenever the
/// format of the token changes.
const SEAL_CONTEXT: &[u8] = b"a slot for a file, 1";

/// Length of the authentication code in bytes. A code of 128 bits cannot be guessed.
const SEAL_BYTES: usize = 16;

/// URL path under which nodes serve files; the token of the slot and a file name follow.
pub const URL_PATH: &str = "/upload/";

/// Seconds within which an upload must begin after its slot was granted. This is an
/// unmeasured default; clients normally begin at once.
pub(super) const UPLOAD_START_SECONDS_MAX: u64 = 600;

/// Media type of a file for which the client gave none.
pub const UNKNOWN_MEDIA_TYPE: &str = "application/octet-stream";

/// Maximum length of a media type; a longer one is replaced by [`UNKNOWN_MEDIA_TYPE`]. For
/// comparison, some media types of office documents are 73 bytes long.
const MEDIA_TYPE_BYTES_MAX: usize = 100;

/// Maximum length of the file name in the URL. A longer name loses its beginning, so that the
/// extension is preserved. This is an unmeasured default, chosen to be below the 255 bytes that
/// file systems allow.
const NAME_BYTES_MAX: usize = 200;

/// The bit of [`FileId::stamp`] that marks profile files, such as avatars. The other bits hold the
/// time at which the slot was granted.
const PROFILE_BIT: u64 = 1 << 36;

/// The length of a [`FileId::span`], about 4.5 hours. All nodes must use the same.
const SPAN_SECONDS: u64 = 1 << 14;

/// What a file is for (XEP-0363 §5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FilePurpose {
    /// The file is sent in a message.
    Message,
    /// The file is a part of a profile, such as an avatar.
    Profile,
}

/// Identifies a file on all nodes. Must be kept secret: it is part of the file's URL, and any
/// client that knows the URL can download the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    /// When the slot was granted, in seconds since 1970. For a profile file, such as an avatar,
    /// [`PROFILE_BIT`] is added to that time.
    stamp: u64,
    seal: [u8; SEAL_BYTES],
}

/// The contents of a slot's URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadSlot {
    /// Identifies the file on all nodes.
    pub file: FileId,
    /// Size of the file.
    pub size: u64,
    /// The media type that the uploader specified.
    pub media_type: Box<str>,
}

/// The data in the token of a slot's URL, protected by an authentication code.
#[derive(Serialize, Deserialize)]
struct UploadSlotClaim<'a> {
    stamp: u64,
    size: u64,
    media_type: &'a str,
    /// Random, so that slots which are granted in the same second have different tokens.
    nonce: u32,
}

impl UploadSlot {
    /// Whether an upload may still begin at `now`, in seconds since 1970. A slot that appears to
    /// have been granted after `now` is accepted, because the clock of the granting node may be
    /// ahead.
    pub(super) fn is_open(&self, now: u64) -> bool {
        now.saturating_sub(self.file.granted_at()) <= UPLOAD_START_SECONDS_MAX
    }
}

impl FilePurpose {
    pub(super) const ALL: [Self; 2] = [Self::Message, Self::Profile];

    /// The [`FileId::index_time`]s of the slots that were granted in a range of seconds since 1970.
    pub(super) fn index_times(self, granted: std::ops::Range<u64>) -> std::ops::Range<u64> {
        self.stamp(granted.start) * 1_000..self.stamp(granted.end) * 1_000
    }

    /// Returns the `stamp` of a [`FileId`]: a number that encodes the time `now` and the file's
    /// purpose. `now` is when the slot is granted, in seconds since 1970.
    pub(super) fn stamp(self, now: u64) -> u64 {
        match self {
            Self::Message => now,
            Self::Profile => now | PROFILE_BIT,
        }
    }
}

impl FileId {
    /// Sorts before the id of every file.
    pub(super) const BEFORE_ALL: Self = Self { stamp: 0, seal: [0; SEAL_BYTES] };

    /// Sorts before the id of every file with this purpose.
    pub(super) fn before_all_of(purpose: FilePurpose) -> Self {
        Self::before_granted(purpose, 0)
    }

    /// Sorts before the files with this purpose whose slots were granted at `seconds` or later.
    pub(super) fn before_granted(purpose: FilePurpose, seconds: u64) -> Self {
        Self { stamp: purpose.stamp(seconds), ..Self::BEFORE_ALL }
    }

    /// When the slot was granted, in seconds since 1970.
    pub(super) fn granted_at(&self) -> u64 {
        self.stamp & !PROFILE_BIT
    }

    /// The number of the span of time in which the slot was granted. Each purpose has its own spans.
    pub(super) fn span(&self) -> u64 {
        self.stamp / SPAN_SECONDS
    }

    /// Sorts before the files of a span, and belongs to it.
    pub(super) fn before_span(span: u64) -> Self {
        Self { stamp: span.saturating_mul(SPAN_SECONDS), ..Self::BEFORE_ALL }
    }

    /// The file's time in the index, where each purpose has a range of its own.
    pub(super) fn index_time(&self) -> u64 {
        self.stamp.saturating_mul(1_000)
    }

    /// What the file is for.
    pub(super) fn purpose(&self) -> FilePurpose {
        match self.stamp & PROFILE_BIT {
            0 => FilePurpose::Message,
            _ => FilePurpose::Profile,
        }
    }

    /// File name on disk. The names sort by age, the oldest first, except that profile files such
    /// as avatars follow all other files.
    pub(super) fn file_name(&self) -> String {
        format!("{:010x}{:032x}", self.stamp, u128::from_be_bytes(self.seal))
    }

    /// Parses a file name on disk. Returns `None` if it is not the name of an uploaded file.
    pub(super) fn from_file_name(name: &str) -> Option<Self> {
        let (stamp, seal) = name.split_at_checked(10).filter(|_| name.len() == 42)?;
        let stamp = u64::from_str_radix(stamp, 16).ok()?;
        let seal = u128::from_str_radix(seal, 16).ok()?.to_be_bytes();
        Some(Self { stamp, seal })
    }
}

/// Makes the token for the URL of a slot. The token describes the slot, and is authenticated with
/// the cluster's `secret`.
///
/// `stamp` encodes the time at which the slot was granted, and the file's purpose (see
/// [`FilePurpose::stamp`]). `nonce` is a random number.
pub(super) fn seal(secret: &[u8], stamp: u64, size: u64, media_type: &str, nonce: u32) -> String {
    let claim = UploadSlotClaim { stamp, size, media_type, nonce };
    let claim = postcard::to_vec(&claim).expect("postcard can serialize all its fields");
    URL_SAFE_NO_PAD.encode([&authentication_code(secret, &claim)[..], &claim].concat())
}

/// Reads a token from a URL; `None` if it was not made by a node of this cluster.
pub(super) fn open(secret: &[u8], token: &str) -> Option<UploadSlot> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let (seal, claim) = bytes.split_first_chunk::<SEAL_BYTES>()?;
    if !bool::from(authentication_code(secret, claim).ct_eq(seal)) {
        return None;
    }
    let UploadSlotClaim { stamp, size, media_type, .. } = postcard::from_bytes(claim).ok()?;
    // an earlier version may have sealed an invalid media type
    Some(UploadSlot {
        file: FileId { stamp, seal: *seal },
        size,
        media_type: valid_media_type(media_type).into(),
    })
}

fn authentication_code(secret: &[u8], claim: &[u8]) -> [u8; SEAL_BYTES] {
    let mac = HashFunction::Sha256.hmac(secret, &[SEAL_CONTEXT, claim].concat());
    *mac.first_chunk().expect("SHA-256 has 32 bytes")
}

/// Returns `text` if it is a single valid media type (RFC 9110 §8.3.1), and [`UNKNOWN_MEDIA_TYPE`]
/// otherwise. A list of types is rejected, because browsers would use the last type in the list.
pub(super) fn valid_media_type(text: &str) -> &str {
    let is_concrete = |part: mime::Name<'_>| part != mime::STAR && !part.as_str().is_empty();
    let media_type = text.parse::<mime::Mime>();
    let is_valid = media_type.is_ok_and(|media_type| {
        is_concrete(media_type.type_()) && is_concrete(media_type.subtype())
    });
    if is_valid && text.len() <= MEDIA_TYPE_BYTES_MAX { text } else { UNKNOWN_MEDIA_TYPE }
}

/// Converts the client's file name into the last path segment of the file's URL. Nodes ignore this
/// segment. It exists for users, and for programs that look at the file extension.
pub fn url_file_name(name: &str) -> String {
    let last = name.rsplit(['/', '\\']).next().unwrap_or_default();
    let mut pieces: Vec<String> = Vec::new();
    let mut length = 0;
    for character in last.chars().rev().filter(|character| !character.is_control()) {
        let piece = percent_encoded(character);
        length += piece.len();
        if length > NAME_BYTES_MAX {
            break;
        }
        pieces.push(piece);
    }
    let name: String = pieces.into_iter().rev().collect();
    // "." and ".." would change the path
    if name.bytes().all(|byte| byte == b'.') { "file".into() } else { name }
}

/// The character as it is written in a URL: ASCII letters, digits, `-`, `.` and `_` are unchanged,
/// and all other characters are percent-encoded (RFC 3986 §2.1).
fn percent_encoded(character: char) -> String {
    if character.is_ascii_alphanumeric() || "-._".contains(character) {
        return character.into();
    }
    character.encode_utf8(&mut [0; 4]).bytes().fold(String::new(), |mut escaped, byte| {
        let _ = write!(escaped, "%{byte:02X}");
        escaped
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "kKkLIWKCQM9rji7tSGCPlICkp9oGrAIJaW1hZ2UvcG5nBw";

    #[test]
    fn slot_token_format_is_stable() {
        assert_eq!(seal(b"secret", 1_800_000_000, 300, "image/png", 7), TOKEN);
        let slot = open(b"secret", TOKEN).expect("a valid token");
        assert_eq!(
            (slot.file.granted_at(), slot.size, &*slot.media_type),
            (1_800_000_000, 300, "image/png")
        );
        assert_eq!(FileId::from_file_name(&slot.file.file_name()), Some(slot.file));
    }

    #[test]
    fn file_of_a_profile_is_marked_on_disk() {
        for purpose in [FilePurpose::Message, FilePurpose::Profile] {
            let token = seal(b"secret", purpose.stamp(1_800_000_000), 300, "image/png", 7);
            let file = open(b"secret", &token).expect("a valid token").file;
            assert_eq!(FileId::from_file_name(&file.file_name()), Some(file));
            assert_eq!((file.purpose(), file.granted_at()), (purpose, 1_800_000_000));
        }
    }

    #[test]
    fn slot_is_open_for_a_limited_time() {
        let slot = open(b"secret", TOKEN).expect("a valid token");
        for (now, is_open) in [(0, true), (1_800_000_600, true), (1_800_000_601, false)] {
            assert_eq!(slot.is_open(now), is_open, "{now}");
        }
    }

    #[test]
    fn forged_slot_token_is_refused() {
        assert_eq!(open(b"Secret", TOKEN), None);
        for index in 0..TOKEN.len() {
            let other = if TOKEN.as_bytes()[index] == b'A' { "B" } else { "A" };
            let mut forged = TOKEN.to_owned();
            forged.replace_range(index..=index, other);
            assert_eq!(open(b"secret", &forged), None, "{forged}");
        }
        for text in ["", "A", "..", &TOKEN[1..], &TOKEN[..TOKEN.len() - 2], &format!("{TOKEN}=")] {
            assert_eq!(open(b"secret", text), None, "{text}");
        }
    }

    #[test]
    fn only_names_of_uploaded_files_are_read() {
        for name in ["", "half", "é", &"0".repeat(41), &"x".repeat(42), &"é".repeat(21)] {
            assert_eq!(FileId::from_file_name(name), None, "{name}");
        }
    }

    #[test]
    fn url_file_name_cannot_change_the_path() {
        let check =
            |name: &str, expected: &str| assert_eq!(url_file_name(name), expected, "{name}");
        check("très cool.jpg", "tr%C3%A8s%20cool.jpg");
        check("a'\"<>&?#%;=.png", "a%27%22%3C%3E%26%3F%23%25%3B%3D.png");
        check("../../etc/passwd", "passwd");
        check("C:\\photos\\a.jpg", "a.jpg");
        check("a\r\nb\0.jpg", "ab.jpg");
        for nothing in ["", ".", "..", "a/", "a/..", "\n"] {
            check(nothing, "file");
        }
        let long = url_file_name(&format!("{}.jpg", "é".repeat(300)));
        assert!(long.len() <= NAME_BYTES_MAX && long.starts_with("%C3%A9"), "{long}");
        assert!(long.ends_with("%C3%A9.jpg"), "{long}");
    }

    #[test]
    fn media_type_is_valid_or_unknown() {
        for media_type in ["image/jpeg", "audio/ogg; codecs=opus", "text/plain;charset=\"utf-8\""] {
            assert_eq!(valid_media_type(media_type), media_type);
        }
        let long = format!("a/{}", "b".repeat(MEDIA_TYPE_BYTES_MAX));
        for text in [
            "",
            "image",
            "/",
            "image/",
            "/png",
            "a/b\r\nset-cookie: c",
            "a/é",
            "*/*",
            "image/*",
            "image/png, text/html",
            "image/png text/html",
            &long,
        ] {
            assert_eq!(valid_media_type(text), UNKNOWN_MEDIA_TYPE, "{text}");
        }
    }
}
