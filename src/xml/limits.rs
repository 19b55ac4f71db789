//! Size limits that the framer, the validating parser of XML streams, applies to elements.

/// Limits of the framer. Exceeding one ends the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Size of a first-level element, or of the stream header, in bytes.
    pub stanza_bytes_max: usize,
    /// Nesting depth, including the first-level element.
    pub depth_max: u16,
    /// Attributes of a tag, without namespace declarations.
    pub attributes_max: u16,
    /// Namespace declarations of a tag.
    pub namespaces_max: u16,
    /// Elements of a stanza, including the stanza itself.
    pub elements_max: u32,
}

impl Limits {
    /// Limits for a peer that is not authenticated. The size limit leaves room for the longest SASL
    /// message that the server accepts (8 KiB) after base64 encoding. The limit on the number of
    /// elements is the same as in ejabberd.
    pub const fn unauthenticated() -> Self {
        Self { stanza_bytes_max: 16 * 1024, elements_max: 32, ..Self::client() }
    }

    /// Limits for an authenticated client. The size limit of 256 KiB is the same as in Prosody. The
    /// other limits are unmeasured defaults, well above what clients send.
    pub const fn client() -> Self {
        Self {
            stanza_bytes_max: 256 * 1024,
            depth_max: 64,
            attributes_max: 64,
            namespaces_max: 16,
            elements_max: 8192,
        }
    }

    /// Loose limits for input that is checked again later with the configured limits. Used for
    /// WebSocket and BOSH clients.
    ///
    /// The only limits are 256 attributes and 256 namespace declarations per tag. They apply to
    /// WebSocket messages and to the start tag of a BOSH request, even if the configured limits are
    /// higher. The caller must limit the size of the input.
    pub const fn checked_again() -> Self {
        Self { attributes_max: 256, namespaces_max: 256, ..Self::passed() }
    }

    /// Returns limits that allow everything. Use them for XML that a framer on this or another node
    /// has already accepted.
    pub const fn passed() -> Self {
        Self {
            stanza_bytes_max: usize::MAX,
            depth_max: u16::MAX,
            attributes_max: u16::MAX,
            namespaces_max: u16::MAX,
            elements_max: u32::MAX,
        }
    }
}
