//! The format of a block: a skippable zstd frame with the header, optionally one with a label, and one zstd frame.
//!
//! The label counts as compressed data, so a reader that does not know labels skips it. `zstdcat` reads the files.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const COMPRESSION_LEVEL: i32 = 1;
const HEADER_BYTES: usize = 56;
const LABEL_BYTES: usize = 40;
/// Magic numbers and lengths of skippable frames (RFC 8878, section 3.1.2).
const HEADER_MAGIC: u64 = 0x184D_2A50 | (HEADER_BYTES as u64 - 8) << 32;
const LABEL_MAGIC: u64 = 0x184D_2A51 | (LABEL_BYTES as u64 - 8) << 32;

/// The partition of a block, and the numbers that the writer has given to its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Label {
    /// Each partition has its own files and a fair share of the budget.
    pub partition: u64,
    /// Lowest number of a record.
    pub first_number: u64,
    /// Highest number of a record.
    pub last_number: u64,
}

/// Facts about a block or a file that are known without decompressing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// Earliest time.
    pub first: u64,
    /// Latest time.
    pub last: u64,
    /// Number of records.
    pub records: u64,
    /// A file has a label if all its blocks have one with the same partition.
    pub label: Option<Label>,
}

impl Summary {
    /// Blocks without a label form one partition.
    pub fn partition(&self) -> Option<u64> {
        self.label.map(|label| label.partition)
    }

    /// Extends the summary to further records.
    pub fn add(&mut self, other: &Self) {
        self.first = self.first.min(other.first);
        self.last = self.last.max(other.last);
        self.records = self.records.saturating_add(other.records);

        match (&mut self.label, other.label) {
            (Some(label), Some(other)) if label.partition == other.partition => {
                label.first_number = label.first_number.min(other.first_number);
                label.last_number = label.last_number.max(other.last_number);
            }
            _ => self.label = None,
        }
    }
}

/// A block in a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Block {
    pub(crate) summary: Summary,
    offset: u64,
    plain_bytes: u64,
    compressed_bytes: u64,
}

impl Block {
    pub(crate) fn encode(summary: &Summary, data: &[u8]) -> io::Result<Vec<u8>> {
        let mut compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
        compressor.include_checksum(true)?;
        let compressed = compressor.compress(data)?;

        let label = match summary.label {
            Some(label) => encode_frame([LABEL_MAGIC, label.partition, label.first_number, label.last_number]),
            None => Vec::new(),
        };
        let Summary { first, last, records, .. } = *summary;
        let compressed_bytes = (label.len() + compressed.len()) as u64;
        let header = encode_frame([HEADER_MAGIC, first, last, records, data.len() as u64, compressed_bytes]);

        Ok([header, label, compressed].concat())
    }

    /// The complete blocks within the first `bytes` bytes of a file.
    pub(crate) fn list(file: &File, bytes: u64) -> Vec<Self> {
        let read = |offset| Self::read(file, offset).filter(|block| block.end() <= bytes);
        std::iter::successors(read(0), |block| read(block.end())).collect()
    }

    fn read(file: &File, offset: u64) -> Option<Self> {
        let mut bytes = [0; HEADER_BYTES + LABEL_BYTES];
        let length = file.read_at(&mut bytes, offset).ok()?;
        let (header, rest) = bytes[..length].split_at_checked(HEADER_BYTES)?;

        let [HEADER_MAGIC, first, last, records, plain_bytes, compressed_bytes] = decode_frame(header)? else {
            return None;
        };
        let label = match decode_frame(rest) {
            Some([LABEL_MAGIC, partition, first_number, last_number]) => {
                Some(Label { partition, first_number, last_number })
            }
            _ => None,
        };

        Some(Self { summary: Summary { first, last, records, label }, offset, plain_bytes, compressed_bytes })
    }

    /// Offset of the next block.
    pub(crate) fn end(&self) -> u64 {
        self.compressed_bytes.saturating_add(self.offset + HEADER_BYTES as u64)
    }

    pub(crate) fn decompress(&self, file: &File) -> Option<Vec<u8>> {
        let mut compressed = vec![0; self.compressed_bytes.try_into().ok()?];
        file.read_exact_at(&mut compressed, self.offset + HEADER_BYTES as u64).ok()?;
        zstd::bulk::decompress(&compressed, self.plain_bytes.try_into().ok()?).ok()
    }
}

fn encode_frame<const N: usize>(words: [u64; N]) -> Vec<u8> {
    let mut bytes = words.map(u64::to_le_bytes).concat();
    bytes.extend(checksum(&bytes).to_le_bytes());
    bytes
}

/// `None` unless `bytes` is exactly `N` words followed by their checksum.
fn decode_frame<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    let words = bytes.as_chunks().0.first_chunk::<N>()?.map(u64::from_le_bytes);
    (encode_frame(words) == bytes).then_some(words)
}

/// FNV-1a. The value is stored, so it must be the same in every version.
pub fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
