//! A compact list of counts by period, in memory and in messages.

use std::collections::{BTreeMap, VecDeque};

use prost::Message as _;

use crate::Counts;

/// Period number (32 bits) and length of the encoded counts (16 bits), little-endian.
const HEAD_BYTES: usize = 6;
/// Size of a chunk, in bytes. Chunks of one size are reused; vectors that grow side by side fragment the heap.
const CHUNK_BYTES: usize = 1_024;

/// Counts by period number. Empty periods take no space, a busy one about 80 bytes. A number may occur several times.
#[derive(Debug, Clone, Default)]
pub(crate) struct Periods(VecDeque<Vec<u8>>);

impl Periods {
    pub(crate) fn push(&mut self, number: u64, counts: &Counts) {
        let length = counts.encoded_len();
        let (Ok(number), Ok(short)) = (u32::try_from(number), u16::try_from(length)) else { return };
        if self.0.back().is_none_or(|chunk| chunk.capacity() - chunk.len() < HEAD_BYTES + length) {
            self.0.push_back(Vec::with_capacity(CHUNK_BYTES.max(HEAD_BYTES + length)));
        }
        let chunk = self.0.back_mut().expect("a chunk has room");
        chunk.extend_from_slice(&number.to_le_bytes());
        chunk.extend_from_slice(&short.to_le_bytes());
        counts.encode(chunk).expect("a vector grows");
    }

    /// The sums of several lists, from the period `first` on.
    pub(crate) fn merge<'a>(lists: impl Iterator<Item = &'a Self>, first: u64) -> Self {
        let (mut sums, mut merged) = (BTreeMap::<u64, Counts>::new(), Self::default());
        lists
            .flat_map(|list| list.from(first))
            .for_each(|(number, counts)| sums.entry(number).or_default().add(&counts));
        for (number, counts) in sums {
            merged.push(number, &counts);
        }
        merged
    }

    /// The periods from `first` on.
    pub(crate) fn from(&self, first: u64) -> impl Iterator<Item = (u64, Counts)> {
        self.0.iter().flat_map(move |chunk| decode(chunk, first))
    }

    /// Sum of the periods from `first` on.
    pub(crate) fn sum(&self, first: u64) -> Counts {
        let mut sum = Counts::default();
        self.from(first).for_each(|(_, counts)| sum.add(&counts));
        sum
    }

    /// Removes the chunks whose periods are all before `first`.
    pub(crate) fn expire(&mut self, first: u64) {
        while self.0.front().is_some_and(|chunk| entries(chunk).all(|(number, _)| number < first)) {
            self.0.pop_front();
        }
    }

    pub(crate) fn memory(&self) -> usize {
        self.0.iter().map(Vec::capacity).sum()
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        Vec::from(self.0).concat()
    }
}

/// Adds the periods in the bytes of [`Periods`] to the sums with their numbers. Malformed ones are left out.
pub(crate) fn add_to(sums: &mut [Counts], bytes: &[u8]) {
    // The buffer is reused, so a period needs no allocation.
    let mut counts = Counts::default();
    for (number, encoded) in entries(bytes) {
        counts.clear();
        if let Some(sum) = usize::try_from(number).ok().and_then(|number| sums.get_mut(number))
            && counts.merge(encoded).is_ok()
        {
            sum.add(&counts);
        }
    }
}

/// The periods from `first` on in the bytes of [`Periods`]. Malformed ones are left out.
pub(crate) fn decode(bytes: &[u8], first: u64) -> impl Iterator<Item = (u64, Counts)> {
    let wanted = entries(bytes).filter(move |(number, _)| *number >= first);
    wanted.filter_map(|(number, counts)| Some((number, Counts::decode(counts).ok()?)))
}

fn entries(mut bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    std::iter::from_fn(move || {
        let (&[a, b, c, d, low, high], rest) = bytes.split_first_chunk::<HEAD_BYTES>()?;
        let (counts, rest) = rest.split_at_checked(u16::from_le_bytes([low, high]).into())?;
        bytes = rest;
        Some((u32::from_le_bytes([a, b, c, d]).into(), counts))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::requests;

    #[test]
    fn expired_periods_free_their_memory() {
        let mut periods = Periods::default();
        (1..=100).for_each(|number| periods.push(number, &requests(number, 5)));
        assert_eq!(periods.sum(99).requests, 199);
        periods.expire(100);
        assert_eq!(periods.from(100).collect::<Vec<_>>(), [(100, requests(100, 5))]);
        assert_eq!(periods.memory(), CHUNK_BYTES);
        periods.expire(101);
        assert_eq!(periods.memory(), 0);
    }

    #[test]
    fn truncated_list_keeps_its_whole_periods() {
        let mut periods = Periods::default();
        (1..=2).for_each(|number| periods.push(number, &requests(1, 5)));
        let bytes = periods.into_bytes();
        assert_eq!(decode(&bytes[..bytes.len() - 1], 0).count(), 1);
    }
}
