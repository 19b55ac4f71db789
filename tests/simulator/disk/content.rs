//! The bytes of one file: as readers see them, and as the disk has them. Both share their pages, so
//! a sync costs only as much as has changed.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::failure;
use crate::random;

const PAGE_BYTES: u64 = 4_096;

/// What a disk writes whole or not at all.
const SECTOR_BYTES: usize = 512;

type Page = [u8; PAGE_BYTES as usize];

static ZEROS: Page = [0; _];

/// One state of a file. Missing pages, and the bytes behind its end, are zeros.
#[derive(Clone, Default)]
struct Image {
    pages: BTreeMap<u64, Arc<Page>>,
    len: u64,
}

impl Image {
    fn page(&self, number: u64) -> &Page {
        self.pages.get(&number).map_or(&ZEROS, |page| page)
    }

    fn page_mut(&mut self, number: u64) -> &mut Page {
        Arc::make_mut(self.pages.entry(number).or_insert_with(|| Arc::new(ZEROS)))
    }

    fn set_len(&mut self, len: u64) {
        self.pages.split_off(&len.div_ceil(PAGE_BYTES));
        if let Some(last) = self.pages.get_mut(&(len / PAGE_BYTES)) {
            Arc::make_mut(last)[(len % PAGE_BYTES) as usize..].fill(0);
        }
        self.len = len;
    }
}

#[derive(Default)]
pub(super) struct Content {
    cached: Image,
    synced: Image,
    /// The pages that wait for a sync, each with the number of the first one that covers it.
    dirty: BTreeMap<u64, u64>,
    /// Likewise the sizes to which the file was cut.
    truncations: BTreeMap<u64, u64>,
    syncs_begun: u64,
    /// A sync with a lower number has been overtaken.
    first_useful_sync: u64,
    /// So many pages at the start take space, also if they are missing.
    reserved_pages: u64,
}

/// What a sync under way will write: nothing that came after its start.
pub(super) struct PendingSync {
    number: u64,
    pages: Vec<(u64, Option<Arc<Page>>)>,
    len: u64,
}

impl Content {
    pub(super) fn len(&self) -> u64 {
        self.cached.len
    }

    pub(super) fn used_bytes(&self) -> u64 {
        let pages = &self.cached.pages;
        let further = pages.len() - pages.range(..self.reserved_pages).count();
        (self.reserved_pages + further as u64) * PAGE_BYTES
    }

    pub(super) fn read(&self, buffer: &mut [u8], offset: u64) -> usize {
        let length = self.len().saturating_sub(offset).min(buffer.len() as u64) as usize;
        let mut done = 0;
        for (number, range) in pieces(offset, length) {
            let piece = &self.cached.page(number)[range];
            buffer[done..][..piece.len()].copy_from_slice(piece);
            done += piece.len();
        }
        length
    }

    /// Writes as much as fits.
    pub(super) fn write(
        &mut self,
        bytes: &[u8],
        offset: u64,
        free_bytes: u64,
    ) -> io::Result<usize> {
        let mut free_pages = free_bytes / PAGE_BYTES;
        let mut done = 0;
        for (number, range) in pieces(offset, bytes.len()) {
            if number >= self.reserved_pages && !self.cached.pages.contains_key(&number) {
                if free_pages == 0 {
                    return if done == 0 { failure(libc::ENOSPC) } else { Ok(done) };
                }
                free_pages -= 1;
            }
            let piece = &bytes[done..][..range.len()];
            self.cached.page_mut(number)[range].copy_from_slice(piece);
            self.dirty.insert(number, self.syncs_begun);
            done += piece.len();
            self.cached.len = self.len().max(offset + done as u64);
        }
        Ok(done)
    }

    pub(super) fn set_len(&mut self, len: u64) {
        if len <= self.len() {
            let cut = self.cached.pages.range(len / PAGE_BYTES..);
            self.dirty.extend(cut.map(|(number, _)| (*number, self.syncs_begun)));
            self.truncations.insert(len, self.syncs_begun);
            self.reserved_pages = self.reserved_pages.min(len.div_ceil(PAGE_BYTES));
        }
        self.cached.set_len(len);
    }

    pub(super) fn reserve(&mut self, bytes: u64, free_bytes: u64) -> io::Result<()> {
        let pages = bytes.div_ceil(PAGE_BYTES);
        if pages > (self.used_bytes() + free_bytes) / PAGE_BYTES {
            return failure(libc::ENOSPC);
        }
        self.reserved_pages = self.reserved_pages.max(pages);
        Ok(())
    }

    pub(super) fn begin_sync(&mut self) -> PendingSync {
        let page = |number: &u64| (*number, self.cached.pages.get(number).cloned());
        let pages = self.dirty.keys().map(page).collect();
        self.syncs_begun += 1;
        PendingSync { number: self.syncs_begun - 1, pages, len: self.len() }
    }

    /// The pages count as clean even if they were not written.
    pub(super) fn end_sync(&mut self, sync: PendingSync, is_written: bool) {
        self.dirty.retain(|_, first_sync| *first_sync > sync.number);
        self.truncations.retain(|_, first_sync| *first_sync > sync.number);
        if !is_written || sync.number < self.first_useful_sync {
            return;
        }
        self.first_useful_sync = sync.number + 1;
        for (number, page) in sync.pages {
            match page {
                Some(page) => self.synced.pages.insert(number, page),
                None => self.synced.pages.remove(&number),
            };
        }
        self.synced.set_len(sync.len);
    }

    pub(super) fn sync(&mut self) {
        let sync = self.begin_sync();
        self.end_sync(sync, true);
    }

    /// `is_kept` decides on the new size, and on each truncation and sector that was not synced.
    pub(super) fn lose_power(&mut self, is_kept: &dyn Fn() -> bool) {
        for len in std::mem::take(&mut self.truncations).into_keys() {
            if len < self.synced.len && is_kept() {
                self.synced.set_len(len);
            }
        }
        for number in std::mem::take(&mut self.dirty).into_keys() {
            for start in (0..ZEROS.len()).step_by(SECTOR_BYTES) {
                // what was cut off goes only together with the old size
                let left = self.len().saturating_sub(number * PAGE_BYTES + start as u64);
                if left > 0 && is_kept() {
                    let sector = start..start + SECTOR_BYTES.min(left as usize);
                    let bytes = &self.cached.page(number)[sector.clone()];
                    self.synced.page_mut(number)[sector].copy_from_slice(bytes);
                }
            }
        }
        // the size on the disk grows with the pages that the kernel writes back
        let between = self.synced.len / PAGE_BYTES + 1..self.cached.len.div_ceil(PAGE_BYTES);
        let len = if !is_kept() {
            self.synced.len
        } else if between.is_empty() || is_kept() {
            self.cached.len
        } else {
            random(between) * PAGE_BYTES
        };
        self.synced.set_len(len);
        self.cached = self.synced.clone();
        self.first_useful_sync = self.syncs_begun;
    }
}

/// The pages that a range of bytes touches, each with the part of it.
fn pieces(mut offset: u64, length: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let end = offset + length as u64;
    std::iter::from_fn(move || {
        let number = offset / PAGE_BYTES;
        let start = offset % PAGE_BYTES;
        let bytes = (PAGE_BYTES - start).min(end - offset);
        offset += bytes;
        (bytes > 0).then_some((number, start as usize..(start + bytes) as usize))
    })
}
