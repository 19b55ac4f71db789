//! Pages of lists whose source has no order. The names are collected and sorted once, and kept for
//! the request for the next page. The entries themselves are read for each page, so a later page
//! lacks only those that are newer than the listing.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_util::compact::CompactSort;
use jabiru_util::supervision::spawn;
use parking_lot::Mutex;
use tokio::time::sleep;

/// A listing is made again at this age. Unmeasured default.
const AGE_MAX: Duration = Duration::from_secs(30);

/// Maximum number of kept listings. A further one replaces the oldest. Unmeasured default.
const KEPT_MAX: usize = 8;

/// The same for their names together, unless one listing alone has more.
const NAMES_MAX: usize = 1 << 20;

/// The sorted names of a list, each once.
#[derive(Debug)]
pub struct Listing {
    names: Vec<Box<str>>,
    made: Instant,
}

impl Listing {
    /// Sorts `names`.
    pub fn new(mut names: Vec<Box<str>>) -> Self {
        names.compact_sort();
        names.dedup();
        Self { names, made: Instant::now() }
    }

    /// All names.
    pub fn names(&self) -> &[Box<str>] {
        &self.names
    }

    /// The names before `name`, and the others.
    pub fn split_at(&self, name: &str) -> (&[Box<str>], &[Box<str>]) {
        self.names.split_at(self.names.partition_point(|other| **other < *name))
    }
}

/// Listings by the request that continues them.
#[derive(Debug)]
pub struct Listings<K>(Arc<Mutex<KeptListings<K>>>);

#[derive(Debug)]
struct KeptListings<K> {
    all: VecDeque<(K, Listing)>,
    has_sweeper: bool,
}

impl<K> Default for Listings<K> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(KeptListings { all: VecDeque::new(), has_sweeper: false })))
    }
}

impl<K: PartialEq + Send + 'static> Listings<K> {
    /// Removes and returns the listing that was kept for `request`.
    pub fn take(&self, request: &K) -> Option<Listing> {
        let mut kept = self.0.lock();
        let at = kept.all.iter().position(|(next, _)| next == request)?;
        let (_, listing) = kept.all.remove(at)?;
        (listing.made.elapsed() < AGE_MAX).then_some(listing)
    }

    /// Keeps a listing for the request `next`, unless a newer one is there.
    pub fn keep(&self, next: K, listing: Listing) {
        let listing = self.take(&next).filter(|other| other.made > listing.made).unwrap_or(listing);
        let mut kept = self.0.lock();
        kept.all.push_back((next, listing));
        while kept.all.len() > KEPT_MAX
            || kept.all.len() > 1
                && kept.all.iter().map(|(_, it)| it.names.len()).sum::<usize>() > NAMES_MAX
        {
            kept.all.pop_front();
        }
        if !std::mem::replace(&mut kept.has_sweeper, true) {
            spawn(sweep(Arc::clone(&self.0)));
        }
    }
}

/// Frees the listings that are not continued, until none is left.
async fn sweep<K>(shared: Arc<Mutex<KeptListings<K>>>) {
    loop {
        sleep(AGE_MAX).await;
        let mut kept = shared.lock();
        kept.all.retain(|(_, listing)| listing.made.elapsed() < AGE_MAX);
        if kept.all.is_empty() {
            kept.has_sweeper = false;
            return;
        }
    }
}
