//! Pages of long lists (XEP-0059). No I/O.

use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::namespaces::RESULT_SET;

/// Maximum total size in bytes of the entries in one answer. Clients can request the others
/// separately (XEP-0060 §6.5.4). The first entry is always included, whatever its size. The value is
/// half the default of `[c2s] outbox_bytes_max`.
pub const ANSWER_BYTES_MAX: usize = 512 << 10;

/// The part of a list that a client asks for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PageRequest {
    /// Maximum number of entries.
    pub max: Option<usize>,
    /// Id of the entry just before the page.
    pub after: Option<String>,
    /// Id of the entry just after the page. An empty id stands for the end of the list. If this
    /// field is set and not all entries fit into the page, those at the start are left out.
    pub before: Option<String>,
    /// Position of the page's first entry.
    pub index: Option<usize>,
    /// Whether the request has a `<set/>`, and so gets one even with the whole list.
    pub is_explicit: bool,
}

impl PageRequest {
    /// Reads a `<set/>`.
    ///
    /// # Errors
    /// `bad-request` for an invalid number.
    pub fn read(set: &Element) -> Result<Self, StanzaError> {
        let text = |name| set.find(name, RESULT_SET).map(Element::own_text);
        let number = |name| {
            text(name).map(|text| text.parse()).transpose().map_err(|_| StanzaCondition::BadRequest)
        };
        Ok(Self {
            max: number("max")?,
            after: text("after").filter(|after| !after.is_empty()),
            before: text("before"),
            index: number("index")?,
            is_explicit: true,
        })
    }

    /// Reads the `<set/>` in `query`, if there is one.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn within(query: &Element) -> Result<Self, StanzaError> {
        query.find("set", RESULT_SET).map_or_else(|| Ok(Self::default()), Self::read)
    }

    /// Returns the requested entries of `all`, and the `<set/>` of the answer if it needs one.
    /// `bytes` is the size of an entry in the answer.
    ///
    /// # Errors
    /// `item-not-found` if the request refers to an entry that does not exist, for example because
    /// it was removed after the client fetched the previous page (XEP-0059 §2.4).
    pub fn select<'a, T>(
        &self,
        all: &'a [T],
        id: impl Fn(&T) -> &str,
        bytes: impl Fn(&T) -> usize,
    ) -> Result<(&'a [T], Option<Element>), StanzaCondition> {
        let position = |wanted: &String| {
            all.iter().position(|entry| id(entry) == wanted).ok_or(StanzaCondition::ItemNotFound)
        };
        let after = self.after.as_ref().map(position).transpose()?;
        let before = self.before.as_ref().filter(|id| !id.is_empty()).map(position).transpose()?;
        let mut from = after.map_or(self.index.unwrap_or(0), |after| after + 1);
        let wanted = all.get(from..before.unwrap_or(all.len())).unwrap_or_default();
        let page = if self.before.is_some() {
            let left_out = wanted.len() - self.fitting_count(wanted.iter().rev().map(bytes));
            from += left_out;
            &wanted[left_out..]
        } else {
            &wanted[..self.fitting_count(wanted.iter().map(bytes))]
        };
        // with a limit of 0, the client asks for the number of entries (XEP-0059 §2.7)
        if page.len() == all.len() && self.max != Some(0) && !self.is_explicit {
            return Ok((page, None));
        }
        let part = |name, text: &str| Element::new(name, RESULT_SET).text(text);
        let mut set = Element::new("set", RESULT_SET);
        if let (Some(first), Some(last)) = (page.first(), page.last()) {
            set = set
                .child(part("first", id(first)).attr("index", from.to_string()))
                .child(part("last", id(last)));
        }
        Ok((page, Some(set.child(part("count", &all.len().to_string())))))
    }

    /// Adds to `list` the requested ones of `entries`, each of which has its id. Also returns the
    /// `<set/>`.
    ///
    /// # Errors
    /// As [`Self::select`].
    pub fn fill(
        &self,
        list: Element,
        entries: &[(String, Element)],
    ) -> Result<(Element, Option<Element>), StanzaCondition> {
        let bytes = |(_, entry): &(String, Element)| entry.to_bytes(&entry.ns).len();
        let (page, set) = self.select(entries, |(id, _)| id, bytes)?;
        Ok((page.iter().map(|(_, entry)| entry.clone()).fold(list, Element::child), set))
    }

    /// How many entries with these sizes fit into one answer.
    fn fitting_count(&self, sizes: impl Iterator<Item = usize>) -> usize {
        let mut total = 0;
        let fits = |(index, bytes): &(usize, usize)| {
            total += bytes;
            *index == 0 || total <= ANSWER_BYTES_MAX
        };
        sizes.take(self.max.unwrap_or(usize::MAX)).enumerate().take_while(fits).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks which of the entries `a` to `e` a page has if each has this size.
    #[track_caller]
    fn check(size: usize, set: &str, expected: Option<&str>) {
        let set = format!("<set xmlns='{RESULT_SET}'>{set}</set>");
        let request = PageRequest::read(&Element::parse(set.as_bytes(), "").expect("an element"));
        let page = request.expect("valid").select(&["a", "b", "c", "d", "e"], |id| id, |_| size);
        assert_eq!(page.as_ref().ok().map(|(page, _)| page.concat()).as_deref(), expected, "{set}");
        if let Ok((_, set)) = page {
            let count = set.as_ref().and_then(|set| set.find("count", RESULT_SET));
            assert_eq!(count.map(Element::own_text).as_deref(), Some("5"));
        }
    }

    #[test]
    fn pages_are_limited() {
        check(1, "", Some("abcde"));
        check(1, "<max>2</max>", Some("ab"));
        check(1, "<max>2</max><after>b</after>", Some("cd"));
        check(1, "<max>2</max><index>3</index>", Some("de"));
        check(1, "<index>9</index>", Some(""));
        check(1, "<after>e</after>", Some(""));
        check(1, "<max>0</max>", Some(""));
        check(200 << 10, "", Some("ab"));
        check(200 << 10, "<after>b</after>", Some("cd"));
        check(ANSWER_BYTES_MAX + 1, "", Some("a"));
        check(1, "<after>x</after>", None);
    }

    #[test]
    fn pages_go_backwards() {
        check(1, "<max>2</max><before/>", Some("de"));
        check(1, "<max>2</max><before>d</before>", Some("bc"));
        check(1, "<max>2</max><before>b</before>", Some("a"));
        check(1, "<max>1</max><after>a</after><before>d</before>", Some("c"));
        check(1, "<after>d</after><before>b</before>", Some(""));
        check(200 << 10, "<before/>", Some("de"));
        check(1, "<before>x</before>", None);
    }

    #[test]
    fn whole_list_needs_no_description() {
        let page = PageRequest::default().select(&["a"], |id| id, |_| 1);
        assert_eq!(page, Ok((["a"].as_slice(), None)));
    }
}
