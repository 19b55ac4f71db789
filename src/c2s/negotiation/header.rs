//! Checks the header of a client's stream (RFC 6120 §4.7).

use jabiru_xml::head::Header;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::{BareJid, Domain};
use jabiru_xmpp::namespaces;

use crate::negotiation::ClientStreamSettings;

/// Maximum length of a language tag in bytes; a header with a longer one is refused. Longer tags
/// are not in use (BCP 47).
const LANG_MAX: usize = 35;

/// The contents of a valid header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientHeader {
    /// The domain that the stream is for.
    pub domain: Domain,
    /// The account that the client claims in `from`, if the header has that attribute. The claim is
    /// not authenticated.
    pub from: Option<BareJid>,
    /// The default language of the client's stanzas.
    pub lang: Option<String>,
}

/// Checks the header of a client's stream, and returns its contents. `known_domain` is the domain
/// from an earlier header on this connection. It is used if this header has no `to`.
///
/// # Errors
/// The stream error for the client.
pub fn check(
    header: &Header,
    known_domain: Option<&str>,
    settings: &ClientStreamSettings,
) -> Result<ClientHeader, StreamError> {
    if header.name != "stream" {
        return Err(StreamCondition::InvalidXml.into());
    }
    match header.default_ns.as_str() {
        _ if header.ns != namespaces::STREAM => {
            return Err(StreamCondition::InvalidNamespace.into());
        }
        namespaces::CLIENT => {}
        namespaces::SERVER | namespaces::COMPONENT | "" => {
            return Err(StreamCondition::InvalidNamespace.into());
        }
        _ => return Err(StreamCondition::InvalidXml.into()),
    }
    if !header.version.as_deref().is_some_and(is_version_1) {
        return Err(StreamCondition::UnsupportedVersion.into());
    }
    if header.lang.as_ref().is_some_and(|lang| lang.len() > LANG_MAX) {
        return Err(StreamCondition::InvalidXml.into());
    }
    let to = header.to.as_deref().or(known_domain).ok_or(StreamCondition::ImproperAddressing)?;
    let domain = settings.find_domain(to).ok_or(StreamCondition::HostUnknown)?;
    let from = match &header.from {
        None => None,
        Some(from) => {
            let from = BareJid::parse(from).map_err(|_| StreamCondition::InvalidFrom)?;
            // no account of another domain can log in here (XEP-0388 §2.1)
            if from.domain() != domain.as_str() {
                return Err(StreamCondition::InvalidFrom.into());
            }
            Some(from)
        }
    };
    let lang = header.lang.clone().filter(|lang| !lang.is_empty());
    Ok(ClientHeader { domain: domain.clone(), from, lang })
}

/// Whether the version is `1.0` or later. The major and the minor version are separate integers:
/// `1.10` is later than `1.9` (RFC 6120 §4.7.5).
fn is_version_1(text: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    text.split_once('.')
        .is_some_and(|(major, minor)| is_number(major.trim_start_matches('0')) && is_number(minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        for good in ["1.0", "1.10", "01.0", "99.0", "99999999999999999999.0"] {
            assert!(is_version_1(good), "{good}");
        }
        for bad in ["", "1", "0.9", "00.9", "1.", ".0", "1.0.0", "-1.0", "one.0", "1.x"] {
            assert!(!is_version_1(bad), "{bad}");
        }
    }
}
