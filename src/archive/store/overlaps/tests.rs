//! Simulates archives that two home nodes write, and clients that catch up at any time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jabiru_util::wire_format::WireFormatTest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::store::record::ArchiveRecord;
use crate::store::sequence::{check_archive, has_hole, new_overlap, renewed_overlap};

/// The messages that one side of a split has, with their sequence numbers.
#[derive(Clone, Default)]
struct Side(BTreeMap<ArchiveId, u64>);

fn entry((id, number): (&ArchiveId, &u64)) -> ArchiveEntry {
    ArchiveEntry { id: *id, record: ArchiveRecord::new(*number, 0, "a@b".into(), Bytes::new()) }
}

impl ArchiveEntries for Side {
    fn after(
        &self,
        after: Option<ArchiveId>,
        limit: usize,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        Ok(self.0.iter().filter(|(id, _)| Some(**id) > after).take(limit).map(entry).collect())
    }

    fn before(
        &self,
        before: Option<ArchiveId>,
        limit: usize,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        let earlier = self.0.iter().rev().filter(|(id, _)| **id < before.unwrap_or(LAST_ID));
        Ok(earlier.take(limit).map(entry).collect())
    }
}

impl Side {
    fn add(&mut self, micros: u64) {
        let number = self.0.values().max().map_or(1, |last| last + 1);
        self.0.insert(ArchiveId { micros, suffix: micros }, number);
    }
}

/// A client that pages with `<last/>`, and may stop after any page.
#[derive(Default)]
struct Client {
    messages: BTreeSet<ArchiveId>,
    last: Option<String>,
}

impl Client {
    /// Reads a page, and returns whether it is the last.
    fn read(&mut self, side: &Side, overlaps: &[Overlap], max: usize) -> bool {
        let cursor = self.last.as_ref().and_then(|last| last.parse::<PageCursor>().ok());
        let after = cursor.map(|cursor| cursor.seen).or_else(|| self.last.as_ref()?.parse().ok());
        let page = after.map_or(RsmPosition::First, RsmPosition::After);
        let query = ArchiveQuery { page, max, ..ArchiveQuery::default() };
        let origin = QueryOrigin { cursor, known: None, is_estimated: cursor.is_some() };
        let page = select_unseen(side, &query, origin, overlaps).expect("a page");
        assert!(page.entries.is_sorted_by_key(|entry| entry.id));
        self.messages.extend(page.entries.iter().map(|entry| entry.id));
        let last = page.cursor.or(page.entries.last().map(ArchiveEntry::public_id));
        self.last = last.or(self.last.take());
        page.is_last
    }
}

/// Returns whether every client has every message in the end.
fn simulate(seed: u64, are_overlaps_noted: bool) -> bool {
    let mut random = StdRng::seed_from_u64(seed);
    let mut clients: [Client; 4] = Default::default();
    let (mut whole, mut overlaps, mut now) = (Side::default(), Vec::new(), 0);
    for _ in 0..random.random_range(1..6) {
        let mut sides = vec![whole.clone(); random.random_range(1..=3)];
        let side_of: Vec<usize> =
            clients.iter().map(|_| random.random_range(0..sides.len())).collect();
        for _ in 0..random.random_range(0..20) {
            now += 1;
            let (side, client) = (random.random_range(0..sides.len()), random.random_range(0..4));
            sides[side].add(now);
            clients[client].read(&sides[side_of[client]], &overlaps, random.random_range(1..5));
        }
        whole.0.extend(sides.into_iter().flat_map(|side| side.0));
        let messages: Vec<NumberedPlace> = whole.0.clone().into_iter().collect();
        for stretch in find_stretches(&messages).into_iter().filter(|_| are_overlaps_noted) {
            let (first, last) = stretch.into_inner();
            let is_known = |known: &Overlap| known.includes(&Overlap { first, last, until: last });
            if !overlaps.iter().any(is_known) {
                overlaps.push(Overlap { first, last, until: messages[messages.len() - 1].0 });
            }
        }
    }
    clients.iter_mut().all(|client| {
        assert!((0..500).any(|_| client.read(&whole, &overlaps, 2)), "{seed}: paging never ends");
        let count = client.messages.len();
        client.messages.clear();
        client.read(&whole, &overlaps, 2);
        assert!(client.messages.is_empty(), "{seed}: the last page is followed by more");
        count == whole.0.len()
    })
}

#[test]
fn simulated_clients_miss_no_message_of_another_home_node() {
    assert_eq!((0..2_000).find(|seed| !simulate(*seed, true)), None);
    assert!((0..20).any(|seed| !simulate(seed, false)), "the simulation can fail");
}

#[test]
fn message_that_comes_into_a_known_overlap_reaches_a_client_with_a_cursor() {
    let id = |micros| ArchiveId { micros, suffix: micros };
    let find = |side: &Side, first| check_archive(side, first, |_| Ok(false)).expect("in memory").0;
    // the former home node has written 2 and 3, and its last batch is still on its way
    let mut side = Side([(id(1), 1), (id(2), 2), (id(4), 2)].into());
    let known = [new_overlap(find(&side, id(2))[0], &[], 4).expect("the first")];
    let mut client = Client::default();
    assert!(client.read(&side, &known, 9));

    side.0.insert(id(3), 3);
    let found = find(&side, id(3))[0];
    assert_eq!(new_overlap(found, &known, 4), None);
    let renewed = [renewed_overlap(found, &known).expect("it is known")];
    assert!(client.read(&side, &renewed, 9));
    assert!(client.messages.contains(&id(3)));
}

#[test]
fn page_within_an_overlap_counts_the_earlier_pages_too() {
    let id = |micros| ArchiveId { micros, suffix: micros };
    let side = Side((1..=5).map(|number| (id(number), number)).collect());
    let overlaps = [Overlap { first: id(3), last: id(4), until: id(9) }];
    let query = ArchiveQuery { page: RsmPosition::After(id(4)), max: 9, ..ArchiveQuery::default() };
    let page = select_unseen(&side, &query, QueryOrigin::default(), &overlaps).expect("a page");
    assert_eq!((page.entries.len(), page.count), (2, Some(5)));
}

#[test]
fn id_of_a_resent_message_leads_back_only_across_other_messages() {
    let id = |micros| ArchiveId { micros, suffix: micros };
    let side = Side([(id(3), 1), (id(6), 2)].into());
    let leads_back = |sent, is_in_overlap| {
        let mut resent = entry((&id(6), &2));
        resent.record.set_known_id(id(sent), true);
        id_leads_back(&side, &resent, |_| is_in_overlap).expect("in memory")
    };
    assert!(!leads_back(4, false));
    assert!(leads_back(4, true), "it was sent in an overlap");
    assert!(leads_back(2, false), "another message has passed it");
    assert!(leads_back(7, false), "a clock was wrong");
}

#[test]
fn page_across_a_missing_number_has_a_hole() {
    let has_hole_after = |numbers: &[u64], after: u64| {
        let ids = (1..).map(|micros| ArchiveId { micros, suffix: 0 });
        let archive = Side(ids.zip(numbers.iter().copied()).collect());
        let page = RsmPosition::After(ArchiveId { micros: after, suffix: 0 });
        let query = ArchiveQuery { page, max: 2, ..ArchiveQuery::default() };
        let page = select_unseen(&archive, &query, QueryOrigin::default(), &[]).expect("a page");
        has_hole(&archive, &page, |_, _, _| Ok(false)).expect("in memory")
    };
    assert!(has_hole_after(&[1, 2, 5, 6], 2), "at the beginning of the page");
    assert!(has_hole_after(&[1, 2, 5, 6], 1), "within the page");
    assert!(!has_hole_after(&[1, 2, 5, 6], 3), "before the client's last message");
    assert!(!has_hole_after(&[1, 2, 3, 6], 1), "behind the page");
    assert!(!has_hole_after(&[7, 8, 9, 8, 10], 4), "two home nodes, and expired messages");
    let archive = Side([(ArchiveId { micros: 1, suffix: 0 }, 2)].into());
    let query = ArchiveQuery { max: 2, ..ArchiveQuery::default() };
    let page = select_unseen(&archive, &query, QueryOrigin::default(), &[]).expect("a page");
    assert_eq!(
        has_hole(&archive, &page, |_, _, _| Ok(false)),
        Ok(true),
        "before the first message"
    );
}

#[test]
fn removal_explains_only_one_missing_number() {
    let has_hole_with = |removed| {
        let ids = (1..).map(|micros| ArchiveId { micros, suffix: 0 });
        let archive = Side(ids.zip([1, 2, 5]).collect());
        let query = ArchiveQuery { max: 9, ..ArchiveQuery::default() };
        let page = select_unseen(&archive, &query, QueryOrigin::default(), &[]).expect("a page");
        has_hole(&archive, &page, |_, _, left_out| Ok(left_out <= removed)).expect("in memory")
    };
    assert_eq!([1, 2].map(has_hole_with), [true, false]);
}

#[test]
fn copies_of_a_message_are_found_in_pairs() {
    let id = |micros, suffix| ArchiveId { micros, suffix };
    let ids = [id(1, 7), id(2, 8), id(3, 7), id(4, 7), id(3 + RESENT_MICROS_MAX, 8)];
    assert_eq!(
        find_duplicates(&ids.map(|id| (id, 1))),
        [[id(1, 7), id(3, 7)], [id(3, 7), id(4, 7)]]
    );
}

#[test]
fn overlaps_keep_their_wire_format() {
    let mut wire_format = WireFormatTest::load("archive", "overlaps");
    let id = |micros| ArchiveId { micros, suffix: 300 };
    let overlap = Overlap { first: id(1), last: id(2), until: id(3) };
    wire_format.check_codec("an overlap", &overlap, Overlap::key, Overlap::of_key);
    wire_format.finish();
}
