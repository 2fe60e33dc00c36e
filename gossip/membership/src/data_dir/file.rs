//! Files of the data directory: bounded reads, unwritable disks, and append-only logs that survive a crash.

use std::fs;
use std::io;
use std::path::Path;

use aws_lc_rs::digest::{self, SHA256};

/// Returns true for a read-only or full file system: the node runs without persistence then.
pub(crate) fn is_unwritable(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | ReadOnlyFilesystem | QuotaExceeded)
}

/// `Ok(None)` if the file system is read-only or full.
pub(crate) fn if_writable<T>(written: io::Result<T>) -> io::Result<Option<T>> {
    match written {
        Err(error) if is_unwritable(&error) => Ok(None),
        written => written.map(Some),
    }
}

/// Reads a file. Empty if it does not exist, or if it is longer than `limit` bytes and therefore not written by a node.
pub(crate) fn read_limited(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.len() > limit => Ok(Vec::new()),
        Ok(_) => fs::read(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

const RECORD_HEADER_LEN: usize = 4 + 8;
/// Maximum size of a payload, in bytes.
const MAX_PAYLOAD: usize = 64 * 1024;

/// An append-only log of records on disk. A crash during a write loses only that record.
///
/// ```text
/// | length: u32 BE | first 8 bytes of SHA-256 of the payload | payload |
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Log<'a> {
    /// Payloads of the complete records, oldest first.
    pub(super) payloads: Vec<&'a [u8]>,
    /// Length of the valid part, in bytes. The rest is damaged or incomplete and must be truncated before anything is
    /// appended.
    pub(super) whole: usize,
}

/// Encodes a record. `None` if the payload is larger than [`MAX_PAYLOAD`].
pub(super) fn log_record(payload: &[u8]) -> Option<Vec<u8>> {
    if payload.len() > MAX_PAYLOAD {
        return None;
    }

    let len = u32::try_from(payload.len()).ok()?;
    Some([&len.to_be_bytes()[..], &checksum(payload), payload].concat())
}

/// Reads a log up to the first damaged or incomplete record.
pub(super) fn read_log(log: &[u8]) -> Log<'_> {
    let mut payloads = Vec::new();
    let mut whole = 0;
    while let Some(payload) = first_payload(&log[whole..]) {
        payloads.push(payload);
        whole += RECORD_HEADER_LEN + payload.len();
    }
    Log { payloads, whole }
}

fn checksum(payload: &[u8]) -> [u8; 8] {
    let mut sum = [0; 8];
    sum.copy_from_slice(&digest::digest(&SHA256, payload).as_ref()[..8]);
    sum
}

fn first_payload(log: &[u8]) -> Option<&[u8]> {
    let (header, rest) = log.split_at_checked(RECORD_HEADER_LEN)?;
    let len = u32::from_be_bytes(header[..4].try_into().ok()?) as usize;
    if len > MAX_PAYLOAD {
        return None;
    }

    let payload = rest.get(..len)?;
    (header[4..] == checksum(payload)).then_some(payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn log_ends_at_first_damaged_record() {
        let first = log_record(b"one").unwrap();
        let second = log_record(b"").unwrap();
        let log = [first.clone(), second].concat();
        assert_eq!(read_log(&log), Log { payloads: vec![b"one", b""], whole: log.len() });
        for end in 0..log.len() {
            let payloads: Vec<&[u8]> = if end < first.len() { vec![] } else { vec![b"one"] };
            let whole = if end < first.len() { 0 } else { first.len() };
            assert_eq!(read_log(&log[..end]), Log { payloads, whole }, "cut at {end}");
        }
        for at in first.len()..log.len() {
            let mut damaged = log.clone();
            damaged[at] ^= 1;
            assert_eq!(read_log(&damaged).payloads, [b"one"], "byte {at}");
        }
    }

    #[test]
    fn payload_above_the_maximum_size_is_refused() {
        assert!(log_record(&vec![0; MAX_PAYLOAD]).is_some());
        assert_eq!(log_record(&vec![0; MAX_PAYLOAD + 1]), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(read_log(&bytes).whole <= bytes.len());
        }
    }
}
