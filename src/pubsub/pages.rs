//! Pages of long lists (XEP-0059). No I/O.

use std::ops::Range;

use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::namespaces::RESULT_SET;

/// Maximum total size in bytes of the entries in one answer. Clients can request the others
/// separately (XEP-0060 §6.5.4). The first entry is always included, whatever its size. The value is
/// half the default of `[c2s] outbox_bytes_max`.
pub const ANSWER_BYTES_MAX: usize = 512 << 10;

/// Precedes the ids in the `<set/>` of a list of items that was cut although the client has asked for
/// all. That list has the latest item first, and goes on so for a client that sends such an id back.
const LATEST_FIRST: &str = "latest-first:";

/// Begins the `<first/>` of a page that goes backwards, which names both ends of the page: the length
/// of the latest id, a colon, that id, and the earliest.
const BOTH_ENDS: &str = "page:";

/// The latest and the earliest id in such a `<first/>`.
fn both_ends(cursor: &str) -> Option<(&str, &str)> {
    let (length, ids) = cursor.strip_prefix(BOTH_ENDS)?.split_once(':')?;
    ids.split_at_checked(length.parse().ok()?)
}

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
    /// Whether only the entries around the page were read, so that the answer can have no position
    /// and no count.
    pub is_excerpt: bool,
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
            is_excerpt: false,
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
        let range = self.range(all, &id, bytes)?;
        let page = &all[range.clone()];
        let ends = page.first().zip(page.last()).map(|(first, last)| [first, last].map(&id));
        Ok((page, self.describe(ends.map(|ends| ends.map(str::to_owned)), range, all.len())))
    }

    /// As [`Self::select`] for the items of a node, which `all` has with the latest first.
    ///
    /// `<after/>` leads to later items, and `<before/>` to earlier ones. A page begins with the item
    /// next to that id, so its `<last/>` is where to go on in both directions, as Movim expects from
    /// ejabberd. Other clients go backwards from its `<first/>` (XEP-0059 §2.3), which leads to the
    /// same page. A request without a `<set/>` gets the latest items.
    pub(super) fn select_items<T>(
        &self,
        mut all: Vec<T>,
        id: impl Fn(&T) -> &str,
        bytes: impl Fn(&T) -> usize,
    ) -> Result<(Vec<T>, Option<Element>), StanzaCondition> {
        let mut request = self.clone();
        let mut is_latest_first = !self.is_explicit && self.max.is_none();
        for cursor in [&mut request.after, &mut request.before].into_iter().flatten() {
            if cursor.starts_with(LATEST_FIRST) && all.iter().all(|item| id(item) != *cursor) {
                cursor.replace_range(..LATEST_FIRST.len(), "");
                is_latest_first = true;
            }
        }
        if !is_latest_first {
            let is_no_id = |cursor: &&str| all.iter().all(|item| id(item) != *cursor);
            if let Some((latest, _)) = self.after.as_deref().filter(is_no_id).and_then(both_ends) {
                request.after = Some(latest.into());
            }
            if let Some((_, earliest)) = self.before.as_deref().filter(is_no_id).and_then(both_ends)
            {
                request.before = Some(earliest.into());
            }
            all.reverse();
            if !self.is_explicit {
                request.before = Some(String::new());
            }
        }
        let count = all.len();
        let mut range = request.range(&all, &id, bytes)?;
        let mut page = Vec::from_iter(all.drain(range.clone()));
        let goes_backwards = !is_latest_first && request.before.is_some();
        if goes_backwards {
            page.reverse();
            range = count - range.end..count - range.start;
        }
        let cursor = |item| [if is_latest_first { LATEST_FIRST } else { "" }, id(item)].concat();
        let mut ends = page.first().zip(page.last()).map(|(first, last)| [first, last].map(cursor));
        if let Some([first, last]) = &mut ends
            && goes_backwards
            && self.is_explicit
            && first != last
        {
            *first = format!("{BOTH_ENDS}{}:{first}{last}", first.len());
        }
        let set = self.describe(ends, range, count);
        Ok((page, set))
    }

    /// The positions of the requested entries.
    fn range<T>(
        &self,
        all: &[T],
        id: impl Fn(&T) -> &str,
        bytes: impl Fn(&T) -> usize,
    ) -> Result<Range<usize>, StanzaCondition> {
        let position = |wanted: &String| {
            all.iter().position(|entry| id(entry) == wanted).ok_or(StanzaCondition::ItemNotFound)
        };
        let after = self.after.as_ref().map(position).transpose()?;
        let before = self.before.as_ref().filter(|id| !id.is_empty()).map(position).transpose()?;
        let end = before.unwrap_or(all.len());
        let start = after.map_or(self.index.unwrap_or(0), |after| after + 1).min(end);
        let sizes = all[start..end].iter().map(bytes);
        Ok(if self.before.is_some() {
            end - self.fitting_count(sizes.rev())..end
        } else {
            start..start + self.fitting_count(sizes)
        })
    }

    /// The `<set/>` of a page, if it needs one. `ends` are the ids of its first and last entry.
    fn describe(
        &self,
        ends: Option<[String; 2]>,
        page: Range<usize>,
        count: usize,
    ) -> Option<Element> {
        // with a limit of 0, the client asks for the number of entries (XEP-0059 §2.7)
        if page.len() == count && self.max != Some(0) && !self.is_explicit {
            return None;
        }
        let part = |name, text: String| Element::new(name, RESULT_SET).text(text);
        let mut set = Element::new("set", RESULT_SET);
        if let Some([first, last]) = ends {
            let mut first = part("first", first);
            if !self.is_excerpt {
                first = first.attr("index", page.start.to_string());
            }
            set = set.child(first).child(part("last", last));
        }
        Some(if self.is_excerpt { set } else { set.child(part("count", count.to_string())) })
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
