//! Normalisation of the three parts of an address.
//!
//! The server uses Stringprep (RFC 6122), as all other deployed servers still do, not PRECIS
//! (RFC 7622). If two servers normalised an address differently, the address could name two
//! accounts. If two nodes of a cluster did so, they would disagree on which node manages the
//! account. Nearly all input is ASCII, which takes a fast path without Unicode tables.

use std::borrow::Cow;
use std::net::{Ipv4Addr, Ipv6Addr};

use jabiru_xml::characters::is_character;
use stringprep::{nodeprep, resourceprep, tables};

/// Why a text is not a valid address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JidError {
    /// The part before the `@` is invalid.
    #[error("the local part is invalid")]
    Local,
    /// The domain is invalid.
    #[error("the domain is invalid")]
    Domain,
    /// The part after the `/` is invalid.
    #[error("the resource is invalid")]
    Resource,
    /// The address lacks a part that its type requires, or has a part that its type forbids. For
    /// example, a full JID must have a resource, and a bare JID must not.
    #[error("the local part or the resource is missing, or not allowed here")]
    Form,
}

/// Maximum length of a part after normalisation, in bytes (RFC 7622 §3.1).
pub const PART_BYTES_MAX: usize = 1023;

/// Maximum size of a part before it is normalised, which takes time and can make it 11 times as
/// large. Normalisation turns four bytes into one at best, unless it deletes invisible characters.
const UNPREPARED_BYTES_MAX: usize = 4 * PART_BYTES_MAX;

/// Maximum length of a label of a domain, in bytes (RFC 1035 §2.3.4).
pub(super) const LABEL_BYTES_MAX: usize = 63;

/// Normalises the part before the `@`.
///
/// # Errors
/// [`JidError::Local`] if no account can have this name.
pub fn local(text: &str) -> Result<Cow<'_, str>, JidError> {
    let prepared = if text.is_ascii() {
        lowercase(text)
    } else {
        normalise_once(text, |text| nodeprep(text).ok().map(|done| Cow::Owned(done.into_owned())))
            .ok_or(JidError::Local)?
    };
    let allowed = |c: char| c > ' ' && c != '\u{7f}' && !"\"&'/:<>@".contains(c);
    check_length(prepared, JidError::Local)
        .and_then(|done| if done.chars().all(allowed) { Ok(done) } else { Err(JidError::Local) })
}

/// Normalises the resource, the part after the `/`, with Stringprep. Stringprep only knows Unicode
/// 3.2, but users of other servers have resources with newer characters. So a text that Stringprep
/// rejects is returned unchanged, unless it has one of the errors below.
///
/// # Errors
/// [`JidError::Resource`] if the resource is empty or too long, or has control characters or
/// characters that XML forbids.
pub fn resource(text: &str) -> Result<Cow<'_, str>, JidError> {
    let prepared = if text.is_ascii() {
        if text.bytes().any(|byte| byte < b' ' || byte == 0x7f) {
            return Err(JidError::Resource);
        }
        Cow::Borrowed(text)
    } else {
        let prepared = normalise_once(text, |text| {
            resourceprep(text).ok().map(|done| Cow::Owned(done.into_owned()))
        });
        match prepared {
            Some(prepared) => prepared,
            None if text.chars().all(|c| is_character(c) && !c.is_control()) => Cow::Borrowed(text),
            None => return Err(JidError::Resource),
        }
    };
    check_length(prepared, JidError::Resource)
}

/// Normalises a resource that a local client chooses. Characters that are invisible or change how
/// the address is displayed are rejected (RFC 3920 §B.5).
///
/// # Errors
/// [`JidError::Resource`].
pub fn chosen_resource(text: &str) -> Result<Cow<'_, str>, JidError> {
    let is_odd = |c: char| {
        tables::private_use(c)
            || tables::inappropriate_for_plain_text(c)
            || tables::inappropriate_for_canonical_representation(c)
            || tables::change_display_properties_or_deprecated(c)
            || tables::tagging_character(c)
    };
    let prepared = resource(text)?;
    match !prepared.is_ascii() && prepared.chars().any(is_odd) {
        true => Err(JidError::Resource),
        false => Ok(prepared),
    }
}

/// Normalises the domain: a name, an IPv4 address, or an IPv6 address in brackets. One trailing dot
/// is removed (RFC 7622 §3.2).
///
/// # Errors
/// [`JidError::Domain`] if the text is not a valid name or IP address.
pub fn domain(text: &str) -> Result<Cow<'_, str>, JidError> {
    let text = text.strip_suffix('.').unwrap_or(text);
    if let Some(address) = text.strip_prefix('[') {
        let address = address.strip_suffix(']').ok_or(JidError::Domain)?;
        let address: Ipv6Addr = address.parse().map_err(|_| JidError::Domain)?;
        return Ok(Cow::Owned(format!("[{address}]")));
    }
    let name = if text.is_ascii() && !has_a_label(text) {
        lowercase(text)
    } else {
        normalise_once(text, to_unicode).ok_or(JidError::Domain)?
    };
    let name = check_length(name, JidError::Domain)?;
    if name.parse::<Ipv4Addr>().is_ok() || name.split('.').all(is_label) {
        Ok(name)
    } else {
        Err(JidError::Domain)
    }
}

/// Converts A-labels such as `xn--bcher-kva` to U-labels such as `bücher`, applying the mapping and
/// validation of IDNA. Returns `None` if IDNA rejects a label.
fn to_unicode(text: &str) -> Option<Cow<'_, str>> {
    let (name, checked) = idna::domain_to_unicode(text);
    checked.ok().map(|()| Cow::Owned(name))
}

fn has_a_label(text: &str) -> bool {
    let is_a_label = |label: &str| label.get(..4).is_some_and(|p| p.eq_ignore_ascii_case("xn--"));
    text.split('.').any(is_a_label)
}

/// Whether `label` is a valid label of a host name. `_` is accepted, because deployed servers use
/// it.
fn is_label(label: &str) -> bool {
    let ends = !label.starts_with('-') && !label.ends_with('-');
    let known = |c: char| !c.is_ascii() || c.is_ascii_alphanumeric() || c == '-' || c == '_';
    !label.is_empty() && label.len() <= LABEL_BYTES_MAX && ends && label.chars().all(known)
}

fn lowercase(text: &str) -> Cow<'_, str> {
    if text.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Cow::Owned(text.to_ascii_lowercase())
    } else {
        Cow::Borrowed(text)
    }
}

/// Normalises `text` with `prepare`. Returns `None` if the text is invalid, or if normalising the
/// result again would change it. Such an address could name different users, depending on how often
/// it was normalised on its way.
fn normalise_once<'a>(
    text: &'a str,
    prepare: impl Fn(&str) -> Option<Cow<'_, str>>,
) -> Option<Cow<'a, str>> {
    if text.len() > UNPREPARED_BYTES_MAX {
        return None;
    }
    let once = prepare(text)?.into_owned();
    let again = prepare(&once)?;
    (again == once).then_some(Cow::Owned(once))
}

fn check_length(part: Cow<'_, str>, error: JidError) -> Result<Cow<'_, str>, JidError> {
    if part.is_empty() || part.len() > PART_BYTES_MAX { Err(error) } else { Ok(part) }
}
