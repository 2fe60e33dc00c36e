//! Reads blocks in an order that the reader defines, and opens only the files that it reaches.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use crate::block::{Block, Summary};
use crate::{Segment, Store};

/// The blocks of a store, the highest rank first. Blocks that are appended meanwhile are not visited.
pub struct Scan<'a, K, R> {
    store: &'a Store,
    rank: R,
    /// The second part of the key keeps equal ranks apart.
    queue: BTreeMap<(K, usize), Pending<'a>>,
    added: usize,
}

enum Pending<'a> {
    File(Segment),
    Stored { file: u64, block: Block },
    InMemory(&'a [u8]),
}

impl<'a, K: Ord, R: Fn(&Summary) -> Option<K>> Scan<'a, K, R> {
    /// `rank` gets files and blocks, and returns `None` to skip one. A file must not rank below any of its blocks.
    pub fn new(store: &'a Store, rank: R) -> Self {
        let mut scan = Self { store, rank, queue: BTreeMap::new(), added: 0 };
        for segment in store.segments() {
            scan.enqueue(&segment.summary, Pending::File(segment));
        }
        scan
    }

    /// Adds a block that is not in the store.
    pub fn include(&mut self, rank: K, data: &'a [u8]) {
        self.insert(rank, Pending::InMemory(data));
    }

    /// Decompresses the block with the highest rank. `None` if no block is left, or if `is_wanted` returns false for that
    /// rank.
    pub fn next_if(&mut self, mut is_wanted: impl FnMut(&K) -> bool) -> Option<Cow<'a, [u8]>> {
        loop {
            let next = self.queue.last_entry().filter(|entry| is_wanted(&entry.key().0))?;
            match next.remove() {
                Pending::InMemory(data) => return Some(data.into()),
                Pending::Stored { file, block } => {
                    if let Some(data) = self.store.decompress(file, &block) {
                        return Some(data.into());
                    }
                }
                Pending::File(segment) => {
                    for block in self.store.blocks(&segment) {
                        self.enqueue(&block.summary, Pending::Stored { file: segment.number, block });
                    }
                }
            }
        }
    }

    fn enqueue(&mut self, summary: &Summary, pending: Pending<'a>) {
        if let Some(rank) = (self.rank)(summary) {
            self.insert(rank, pending);
        }
    }

    fn insert(&mut self, rank: K, pending: Pending<'a>) {
        self.added += 1;
        self.queue.insert((rank, self.added), pending);
    }
}

impl<K, R> fmt::Debug for Scan<'_, K, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").field("pending", &self.queue.len()).finish_non_exhaustive()
    }
}
