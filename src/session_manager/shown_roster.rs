//! Remembers hashes of the roster and the roster pushes that a session's client was sent. A round of catching
//! up uses them to push only those contacts for which the client might have outdated data.

use jabiru_cluster::support::hash::stable_hash;

use crate::written_stanza::{behind_tag, written_attribute};

/// Number of contacts for which a session remembers the latest roster push. For further contacts, catching up
/// might repeat a push that the client already has. This is an unmeasured default.
const PUSHES_MAX: usize = 16;

/// Hashes of the roster and the pushes that a client was sent. Known only to the session's node.
#[derive(Debug, Clone, Default)]
pub struct ShownRoster {
    /// The hash of the items in the last complete roster that the client was sent. `None` after a push.
    whole: Option<u64>,
    /// The latest push for each contact since the last complete roster, oldest first. An entry is the hash of
    /// the contact's address and the hash of its item.
    pushed: Vec<(u64, u64)>,
    /// Set permanently if the hashes cannot be trusted: the client might have got the roster and its pushes
    /// in another order, or ignored one of them.
    is_unknown: bool,
}

impl ShownRoster {
    /// Whether `iq`, as written by this server, is a roster or a roster push for [`Self::note`] to record.
    pub(super) fn is_changed_by(iq: &[u8]) -> bool {
        behind_tag(iq).starts_with(b"<query xmlns='jabber:iq:roster'")
    }

    /// Records that the client is sent `iq`, a roster or a roster push. `account` is the client's own
    /// account. `may_wait` is true if the session might hold the IQ back, so that later IQs overtake it.
    pub(super) fn note(&mut self, iq: &[u8], account: &str, may_wait: bool) {
        let from = written_attribute(iq, b" from='");
        let is_certain = !may_wait && (from.is_empty() || from == account.as_bytes());
        let items = items_of(behind_tag(iq));
        match written_attribute(iq, b" type='") {
            b"result" if is_certain => {
                self.whole = Some(stable_hash(items));
                self.pushed.clear();
            }
            b"set" if is_certain => {
                let contact = stable_hash(written_attribute(items, b" jid='"));
                self.whole = None;
                self.pushed.retain(|(known, _)| *known != contact);
                if self.pushed.len() == PUSHES_MAX {
                    self.pushed.remove(0);
                }
                self.pushed.push((contact, stable_hash(items)));
            }
            _ => self.is_unknown = true,
        }
    }

    /// Whether the client already has the current roster. `query` returns that roster as a `<query/>`, and is
    /// called only if the hash of the client's whole roster is known.
    pub fn has_roster<Q: AsRef<[u8]>>(&self, query: impl FnOnce() -> Option<Q>) -> bool {
        !self.is_unknown
            && self.whole.is_some()
            && self.whole == query().map(|query| stable_hash(items_of(query.as_ref())))
    }

    /// Whether a push of `query` would only repeat the last push that the client got for that contact.
    pub fn has_push(&self, query: &[u8]) -> bool {
        let item = stable_hash(items_of(query));
        !self.is_unknown && self.pushed.iter().any(|(_, known)| *known == item)
    }
}

/// Returns the content of a `<query/>` element. The input may end with an additional `</iq>`.
fn items_of(query: &[u8]) -> &[u8] {
    let content = behind_tag(query);
    let content = content.strip_suffix(b"</iq>").unwrap_or(content);
    content.strip_suffix(b"</query>").unwrap_or(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "<query xmlns='jabber:iq:roster'><item jid='b@d' name='1'/></query>";
    const NEW: &str = "<query xmlns='jabber:iq:roster'><item jid='b@d' name='2'/></query>";

    fn show(shown: &mut ShownRoster, from: &str, kind: &str, query: &str) {
        let query = query.replace("roster'", "roster' ver='v'");
        let iq = format!("<iq from='{from}' id='1' type='{kind}'>{query}</iq>");
        assert!(ShownRoster::is_changed_by(iq.as_bytes()));
        shown.note(iq.as_bytes(), "a@d", false);
    }

    #[test]
    fn only_the_latest_state_counts() {
        let mut shown = ShownRoster::default();
        show(&mut shown, "a@d", "result", OLD);
        assert!(shown.has_roster(|| Some(OLD)) && !shown.has_roster(|| Some(NEW)));
        show(&mut shown, "a@d", "set", NEW);
        assert!(shown.has_push(NEW.as_bytes()) && !shown.has_roster(|| Some(OLD)));
        show(&mut shown, "a@d", "set", OLD);
        assert!(shown.has_push(OLD.as_bytes()) && !shown.has_push(NEW.as_bytes()));
        show(&mut shown, "a@d", "result", NEW);
        assert!(!shown.has_push(OLD.as_bytes()));
    }

    #[test]
    fn push_from_another_account_replaces_none() {
        let mut shown = ShownRoster::default();
        show(&mut shown, "b@d", "set", NEW);
        assert!(!shown.has_push(NEW.as_bytes()));
    }
}
