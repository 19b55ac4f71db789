//! The addresses of guests: clients that have logged in with SASL ANONYMOUS, and have no account.
//! Every node recognises a guest by its address alone.

use jabiru_xmpp::jid::{BareJid, Domain};
use rand::Rng;

/// How the name of a guest begins.
pub const PREFIX: &str = "guest~";

/// Number of hexadecimal digits behind the prefix. They are random, so no name is used twice.
const DIGITS: usize = 24;

/// A new address of a guest of `domain`.
pub fn new_guest(domain: &Domain, random: &mut dyn Rng) -> Option<BareJid> {
    let name = format!("{PREFIX}{:016x}{:08x}", random.next_u64(), random.next_u32());
    BareJid::of_account(&name, domain).ok()
}

/// The id for resuming the stream of `guest`, made of the secret `id` of any stream. A guest has no
/// password, so this id alone says who it is.
pub fn stream_id(guest: &BareJid, id: &str) -> String {
    format!("{}.{id}", guest.local().unwrap_or_default())
}

/// The guest of `domain` that a [`stream_id`] names. Only a stream with the whole id proves that.
pub fn guest_of_stream(id: &str, domain: &str) -> Option<BareJid> {
    let guest = BareJid::parse(&format!("{}@{domain}", id.get(..PREFIX.len() + DIGITS)?)).ok();
    guest.filter(|guest| is_guest(guest.as_str()))
}

/// Whether a bare or full JID has the form that is reserved for guests.
#[inline]
pub fn is_guest(address: &str) -> bool {
    let rest = address.strip_prefix(PREFIX).and_then(|rest| rest.split_at_checked(DIGITS));
    rest.is_some_and(|(digits, rest)| {
        rest.starts_with('@') && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reserved_form_is_a_guest() {
        let domain = Domain::parse("example.org").unwrap();
        let guest = new_guest(&domain, &mut rand::rng()).unwrap();
        assert!(is_guest(guest.as_str()) && is_guest(&format!("{guest}/web")));
        let (short, long) = ("guest~0123@example.org", "guest~0123456789abcdef012345678@a.org");
        for other in ["guest@example.org", "guest~", short, long, "guest~ééééééééééééé@a.org"]
        {
            assert!(!is_guest(other), "{other}");
        }
    }
}
