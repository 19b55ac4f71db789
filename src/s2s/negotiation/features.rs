//! The stream features that servers offer each other (RFC 6120 §4.3.2), written and parsed.

use bytes::Bytes;
use jabiru_net::stanza_limit;
use jabiru_xml::element::Element;
use jabiru_xml::head::Raw;
use jabiru_xmpp::namespaces::{
    BIDI_FEATURE, DIALBACK_FEATURE, SASL, SERVER, STREAM, STREAM_MANAGEMENT, TLS,
};

/// The stream features that a server offers to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct S2sFeatures {
    /// STARTTLS.
    pub tls: bool,
    /// STARTTLS is required.
    pub is_tls_required: bool,
    /// SASL EXTERNAL: authentication by certificate.
    pub external: bool,
    /// Whether dialback is offered. This server's offer also announces that dialback errors are
    /// reported without ending the stream (XEP-0220 §2.4).
    pub dialback: bool,
    /// Bidirectional streams.
    pub bidi: bool,
    /// Stream management.
    pub acks: bool,
    /// The largest stanza that the offering server accepts, in bytes (XEP-0478). It is `None` if
    /// the server announces no limit.
    pub stanza_bytes_max: Option<usize>,
}

impl S2sFeatures {
    /// The `<stream:features/>` element.
    pub fn write(self) -> Bytes {
        let mut out = String::from("<stream:features>");
        match (self.tls, self.is_tls_required) {
            (true, true) => out += &format!("<starttls xmlns='{TLS}'><required/></starttls>"),
            (true, false) => out += &format!("<starttls xmlns='{TLS}'/>"),
            (false, _) => {}
        }
        if self.external {
            out +=
                &format!("<mechanisms xmlns='{SASL}'><mechanism>EXTERNAL</mechanism></mechanisms>");
        }
        if self.dialback {
            out += &format!("<dialback xmlns='{DIALBACK_FEATURE}'><errors/></dialback>");
        }
        if self.bidi {
            out += &format!("<bidi xmlns='{BIDI_FEATURE}'/>");
        }
        if self.acks {
            out += &format!("<sm xmlns='{STREAM_MANAGEMENT}'><optional/></sm>");
        }
        if let Some(bytes) = self.stanza_bytes_max {
            out += &stanza_limit::write(bytes);
        }
        out += "</stream:features>";
        out.into()
    }

    /// Parses `<stream:features/>`; `None` for any other element.
    pub fn read(raw: &Raw) -> Option<Self> {
        if !raw.is("features", STREAM, SERVER) {
            return None;
        }
        let offered = Element::parse_all(&raw.content(), SERVER).ok()?;
        let find = |name, ns| offered.iter().find(|element| element.is(name, ns));
        let tls = find("starttls", TLS);
        let is_external = |element: &Element| {
            element.is("mechanism", SASL)
                && element.own_text().trim().eq_ignore_ascii_case("EXTERNAL")
        };
        let mechanisms = find("mechanisms", SASL);
        Some(Self {
            tls: tls.is_some(),
            is_tls_required: tls.is_some_and(|tls| tls.find("required", TLS).is_some()),
            external: mechanisms.is_some_and(|mechanisms| mechanisms.elements().any(is_external)),
            dialback: find("dialback", DIALBACK_FEATURE).is_some(),
            bidi: find("bidi", BIDI_FEATURE).is_some(),
            acks: find("sm", STREAM_MANAGEMENT).is_some(),
            stanza_bytes_max: stanza_limit::read(offered.iter()),
        })
    }
}
