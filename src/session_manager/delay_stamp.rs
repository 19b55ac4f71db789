//! Adds a "stamp" to a late message: a `<delay/>` with the time at which it was sent (XEP-0203). Without a
//! stamp, a client shows the message as new and after later messages, or rings for a call that is over. An
//! archived message gets the same stamp whichever route it takes.
//!
//! Messages that are not late get no stamp, because clients treat a stamped message as history. This has a
//! price. A device sorts stamped messages by their stamps, and others by their arrival. So it can show a late
//! message before an unstamped one that was sent a moment earlier, but was still on its way.
//!
//! Stamps are as exact as the clocks. An archive keeps messages in the order of their arrival, so their
//! stamps need not ascend.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jabiru_util::unix_time::system_time;
use jabiru_xml::element::Element;
use jabiru_xml::escape::may_hold;
use jabiru_xml::head::Raw;
use jabiru_xml::pieces::pieces;
use jabiru_xmpp::date::{self, utc_millis};
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::namespaces::{CLIENT, DELAY};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem::{self, Finder};

use crate::dedup::DedupId;
use crate::written_stanza::{behind_tag, written_attribute};

/// A message is late if it has waited at least this long. Shorter waits are normal when a client changes its
/// network or its node. This is an unmeasured default.
const DELAY_MIN: Duration = Duration::from_secs(1);

const END: &[u8] = b"</message>";

/// The first and last bytes of the payload of a carbon copy (XEP-0280), as this server serialises it.
const CARBON_TAGS: [(&str, &str); 2] = [
    ("<received xmlns='urn:xmpp:carbons:2'>", "</message></forwarded></received>"),
    ("<sent xmlns='urn:xmpp:carbons:2'>", "</message></forwarded></sent>"),
];

/// How many bytes at the end of a message are searched for its `<stanza-id/>`. Enough for the longest JID.
const TAIL_BYTES: usize = 2_560;

/// Finds the namespace of `<delay/>`. Built once, because every message is searched for it.
static NAMESPACE: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(DELAY));

/// Reads the last `<stanza-id/>` in `xml`, and returns the archive's JID and the time in the id. `xml` is a
/// message, its payload or its carbon copy. Our archive ids consist of a time and the deduplication id. If
/// the id does not end with `dedup_id`, for example because another server made it, returns `None`.
fn archive_entry(xml: &[u8], dedup_id: Option<DedupId>) -> Option<(&[u8], SystemTime)> {
    let forms = [dedup_id?, dedup_id?.carbon()].map(DedupId::bits);
    // `memmem::rfind` would prepare a searcher for each message
    let mut tags = memchr::memrchr_iter(b'<', xml).map(|at| &xml[at..]);
    let tag = tags.find(|tag| tag.starts_with(b"<stanza-id "))?;
    let id = str::from_utf8(written_attribute(tag, b" id='")).ok()?;
    let (micros, own) = id.split_at_checked(16)?;
    let time = system_time(Duration::from_micros(u64::from_str_radix(micros, 16).ok()?));
    let is_own = forms.contains(&u64::from_str_radix(own, 16).ok()?);
    is_own.then(|| (written_attribute(tag, b" by='"), time))
}

/// Returns when the message in `xml` was sent: the time in its archive id, or else its arrival time `came`.
pub fn sent_at(xml: &[u8], dedup_id: Option<DedupId>, came: SystemTime) -> SystemTime {
    // an id that was made while a clock was ahead can have a time in the future
    archive_entry(xml, dedup_id).map_or(came, |(_, time)| time.min(SystemTime::now()))
}

/// Whether a message is old enough to need a `<delay/>`.
pub(super) fn is_late(stanza: &[u8], dedup_id: Option<DedupId>, came: SystemTime) -> bool {
    sent_at(stanza, dedup_id, came).elapsed().is_ok_and(|age| age >= DELAY_MIN)
}

/// Whether an archived message is old enough to need a `<delay/>` at the cluster time `now_millis`.
pub(super) fn is_late_at(
    stanza: &[u8],
    dedup_id: Option<DedupId>,
    now_millis: impl Fn() -> u64,
) -> bool {
    let tail = stanza.rchunks(TAIL_BYTES).next().filter(|_| stanza.ends_with(END));
    tail.and_then(|tail| archive_entry(tail, dedup_id)).is_some_and(|(_, time)| {
        let now = system_time(Duration::from_millis(now_millis()));
        now.duration_since(time).is_ok_and(|age| age >= DELAY_MIN)
    })
}

/// The time in the last `<delay/>` of a message, in microseconds since 1970.
pub(super) fn stamp_micros(stanza: &[u8]) -> Option<u64> {
    let content = stanza.strip_suffix(END)?;
    let tag = content.get(memmem::rfind(content, b"<delay ")?..)?;
    date::parse(str::from_utf8(written_attribute(tag, b" stamp='")).ok()?)?.try_into().ok()
}

/// The `from` of each `<delay/>` in a stanza that this server has serialised.
pub(super) fn stampers(stanza: &[u8]) -> impl Iterator<Item = &[u8]> {
    // Cut each match at the next `<`. Otherwise a CDATA section with thousands of `<delay ` would be slow,
    // because each match would be scanned up to the same distant `>`.
    let tags = memmem::find_iter(stanza, b"<delay ")
        .filter_map(|at| stanza.get(at + 1..)?.split(|byte| *byte == b'<').next());
    tags.map(|tag| written_attribute(tag, b" from='"))
}

/// Adds a `<delay/>` from `domain` to a message that this server has serialised. Returns `None` for other
/// stanzas, and for a message that already has one, as from a room's history. In a carbon copy, the forwarded
/// message gets the `<delay/>` too, because some clients read only the inner one.
pub fn stamped(
    stanza: &[u8],
    dedup_id: Option<DedupId>,
    domain: &str,
    came: SystemTime,
) -> Option<Bytes> {
    let open = stanza.strip_suffix(END)?;
    let entry = archive_entry(open, dedup_id);
    // Usually any `<delay/>` is enough. But an archived message needs one from the server or the archive,
    // because not every client trusts a `<delay/>` from the sender.
    let is_of_server =
        |from: &[u8]| from == domain.as_bytes() || entry.is_none_or(|(by, _)| by == from);
    if stampers(open).any(is_of_server) {
        return None;
    }
    let stamp = utc_millis(entry.map_or(came, |(_, time)| time.min(SystemTime::now())));
    let element = Element::new("delay", DELAY).attr("from", domain).attr("stamp", stamp);
    let mut delay = Vec::with_capacity(128);
    element.write(CLIENT, &mut delay);
    Some(Bytes::from(match split_carbon_copy(open) {
        Some((inner, end_tags)) => [inner, &delay[..], end_tags, &delay[..], END].concat(),
        None => [open, &delay[..], END].concat(),
    }))
}

/// Stamps a pubsub event that is kept for an absent node, because the event can arrive after later ones. The
/// `<delay/>` is from `domain`, and has the present time. A `<delay/>` inside the item does not count.
pub fn stamped_event(event: &Bytes, domain: &str) -> Bytes {
    let (content, rest) = event.split_at(memmem::rfind(event, b"</event>").unwrap_or(0));
    stamped(rest, None, domain, SystemTime::now())
        .map_or_else(|| event.clone(), |rest| [content, &rest].concat().into())
}

/// Splits a carbon copy just before the end tag of the forwarded message. `open` is the carbon copy without
/// its own end tag. Returns `None` for other messages. A genuine carbon copy goes from an account's bare JID
/// to one of its sessions, and only this server can send that.
fn split_carbon_copy(open: &[u8]) -> Option<(&[u8], &[u8])> {
    let (start, end) = CARBON_TAGS.into_iter().find(|(_, end)| open.ends_with(end.as_bytes()))?;
    let from = written_attribute(open, b" from='");
    let resource = written_attribute(open, b" to='").strip_prefix(from)?;
    let is_copy = resource.starts_with(b"/") && behind_tag(open).starts_with(start.as_bytes());
    is_copy.then(|| open.split_at(open.len() - end.len()))
}

/// Adds a `<delay/>` to an archived message that [is old enough](is_late). Returns whether it is that old.
pub(super) fn stamp_if_late(stanza: &mut Bytes, dedup_id: Option<DedupId>, domain: &str) -> bool {
    let now = SystemTime::now();
    let needs_stamp = is_late(stanza, dedup_id, now);
    if needs_stamp && let Some(bytes) = stamped(stanza, dedup_id, domain, now) {
        *stanza = bytes;
    }
    needs_stamp
}

/// Returns a client's `message` without its `<delay/>` elements, which the client might add when it sends the
/// message again. Returns `None` if there are none. `payload` is the content of `message`.
pub(super) fn unstamped(message: &[u8], payload: &Bytes) -> Option<Vec<u8>> {
    memmem::find(payload, DELAY.as_bytes())?;
    let mut kept = Vec::with_capacity(message.len());
    let mut rest = message;
    for child in pieces(payload).ok()? {
        let (before, from_child) = rest.split_at_checked(memmem::find(rest, &child.bytes)?)?;
        rest = from_child.get(child.bytes.len()..)?;
        kept.extend_from_slice(before);
        if !child.is("delay", DELAY, CLIENT) {
            kept.extend_from_slice(&child.bytes);
        }
    }
    kept.extend_from_slice(rest);
    Some(kept)
}

/// Returns the payload of `message` without forged `<delay/>` elements, or `None` if it has none. A
/// `<delay/>` is forged if `is_forged` returns `true` for its `from`.
///
/// # Errors
/// `not-acceptable` if a forged `<delay/>` cannot be removed, for example because there is text between the
/// elements.
pub fn without_forged_stamps(
    message: &Stanza,
    is_forged: impl Fn(&Jid) -> bool,
) -> Result<Option<Bytes>, StanzaError> {
    if !may_hold(&message.payload, &NAMESPACE) && !may_hold(&message.extra, &NAMESPACE) {
        return Ok(None);
    }
    let is_forged_from = |from: Option<&str>| {
        from.and_then(|from| Jid::parse(from).ok()).is_some_and(|from| is_forged(&from))
    };
    let Ok(children) = pieces(&message.payload) else {
        let elements = message.elements().unwrap_or_default();
        let has_forged = elements
            .iter()
            .any(|child| child.is("delay", DELAY) && is_forged_from(child.attribute("from")));
        return if has_forged { Err(StanzaCondition::NotAcceptable.into()) } else { Ok(None) };
    };
    let is_forged_stamp = |child: &Raw| {
        child.is("delay", DELAY, CLIENT) && is_forged_from(child.attribute("from").as_deref())
    };
    let others = children.iter().filter(|child| !is_forged_stamp(child));
    let others: Vec<&[u8]> = others.map(|child| &child.bytes[..]).collect();
    Ok((others.len() < children.len()).then(|| Bytes::from(others.concat())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_message_gets_the_time_of_its_own_archive_id_once() {
        let is_stamped = |content: &str, bits: u64| {
            let id = format!("<stanza-id by='room@muc' id='{:016x}{:016x}'/>", 1_500_000, 7);
            let mut message = Bytes::from(format!("<message>{content}{id}</message>"));
            stamp_if_late(&mut message, Some(DedupId::from_bits(bits)), "im");
            message.ends_with(b"from='im' stamp='1970-01-01T00:00:01.500Z'/></message>")
        };
        assert!(is_stamped("", 7) && is_stamped("", !7) && is_stamped("<delay stamp='1'/>", 7));
        assert!(!is_stamped("", 8), "the id is of another server");
        assert!(!is_stamped("<delay from='im'/>", 7) && !is_stamped("<delay from='room@muc'/>", 7));
    }

    #[test]
    fn forged_stamps_are_removed_in_any_spelling() {
        let cleaned = |content: &str| {
            let xml = Bytes::from(format!("<message xmlns:p='{DELAY}'>{content}</message>"));
            let message = Stanza::parse_bytes(xml).expect("a stanza");
            without_forged_stamps(&message, |from| from.as_str() == "im").ok()
        };
        for forged in [
            "<delay xmlns='urn:xmpp:delay' from='im'/>",
            "<delay xmlns='urn:xmpp&#58;delay' from='I&#77;'/>",
            "<p:delay from='im'/>",
        ] {
            assert_eq!(cleaned(&format!("{forged}<a/>")), Some(Some(Bytes::from("<a/>"))));
            assert_eq!(cleaned(&format!("{forged}text<a/>")), None);
            assert_eq!(cleaned(&format!("<a>{forged}</a>")), Some(None));
        }
        assert_eq!(cleaned("<p:delay/><p:delay from='a@im'/>"), Some(None));
    }

    #[test]
    fn only_a_carbon_copy_of_the_server_is_stamped_inside() {
        let stamp_count = |from: &str, ns: &str| {
            let forwarded = "<forwarded><message><body/></message></forwarded>";
            let content = format!("<sent xmlns='{ns}'>{forwarded}</sent>");
            let copy = format!("<message from='{from}' to='a@im/phone'>{content}</message>");
            let late = stamped(copy.as_bytes(), None, "im", SystemTime::now()).expect("a stamp");
            assert_eq!(stamped(&late, None, "im", SystemTime::now()), None);
            stampers(&late).count()
        };
        assert_eq!(stamp_count("a@im", "urn:xmpp:carbons:2"), 2);
        assert_eq!(stamp_count("a@im", "urn:example"), 1);
        for from in ["b@im", "a@i", "a@im/desk", "a@im/phone"] {
            assert_eq!(stamp_count(from, "urn:xmpp:carbons:2"), 1, "{from}");
        }
    }

    #[test]
    fn event_gets_one_stamp_also_if_its_item_has_one() {
        let event = Bytes::from_static(b"<message><event><delay from='a'/></event></message>");
        let late = stamped_event(&event, "im");
        assert_eq!(Vec::from_iter(stampers(&late)), ["a", "im"].map(str::as_bytes));
        assert_eq!(stamped_event(&late, "im"), late);
    }

    #[test]
    fn search_for_stamps_reads_no_text_twice() {
        let found: Vec<&[u8]> = stampers(b"<![CDATA[<delay <delay from='im']]>").collect();
        assert_eq!(found, ["", "im"].map(str::as_bytes));
    }

    #[test]
    fn only_the_delays_of_the_message_itself_are_removed() {
        let delay = "<delay xmlns='urn:xmpp:delay' stamp='2027-01-01T00:00:00Z'/>";
        let message = |content: &str| format!("<message to='a@b'>{content}</message>");
        let forwarded = format!("<forwarded xmlns='f'>{delay}</forwarded>");
        for (payload, expected) in [
            ("<body>hi</body>".to_owned(), None),
            (format!("{delay}<body>hi</body>{delay}"), Some("<body>hi</body>")),
            (format!("{forwarded}{delay}"), Some(forwarded.as_str())),
        ] {
            let kept = unstamped(message(&payload).as_bytes(), &payload.into());
            assert_eq!(kept, expected.map(|content| message(content).into_bytes()));
        }
    }
}
