//! An append-only log of records on disk. A crash during a write loses only that record.
//!
//! ```text
//! | length: u32 BE | first 8 bytes of SHA-256 of the payload | payload |
//! ```

use aws_lc_rs::digest::{self, SHA256};

const HEADER: usize = 4 + 8;
/// Maximum size of a payload, in bytes.
pub const MAX_PAYLOAD: usize = 64 * 1024;

/// The contents of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log<'a> {
    /// Payloads of the complete records, oldest first.
    pub payloads: Vec<&'a [u8]>,
    /// Length of the valid part, in bytes. The rest is damaged or incomplete and must be truncated before anything is
    /// appended.
    pub whole: usize,
}

/// Encodes a record. `None` if the payload is larger than [`MAX_PAYLOAD`].
#[must_use]
pub fn record(payload: &[u8]) -> Option<Vec<u8>> {
    let len = u32::try_from(payload.len()).ok().filter(|_| payload.len() <= MAX_PAYLOAD)?;
    Some([&len.to_be_bytes()[..], &checksum(payload), payload].concat())
}

/// Reads a log up to the first damaged or incomplete record.
#[must_use]
pub fn read(log: &[u8]) -> Log<'_> {
    let (mut payloads, mut whole) = (Vec::new(), 0);
    while let Some(payload) = first(&log[whole..]) {
        payloads.push(payload);
        whole += HEADER + payload.len();
    }
    Log { payloads, whole }
}

fn checksum(payload: &[u8]) -> [u8; 8] {
    let mut sum = [0; 8];
    sum.copy_from_slice(&digest::digest(&SHA256, payload).as_ref()[..8]);
    sum
}

fn first(log: &[u8]) -> Option<&[u8]> {
    let (header, rest) = log.split_at_checked(HEADER)?;
    let len = u32::from_be_bytes(header[..4].try_into().ok()?) as usize;
    let payload = rest.get(..len).filter(|_| len <= MAX_PAYLOAD)?;
    (header[4..] == checksum(payload)).then_some(payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn log_ends_at_first_damaged_record() {
        let (one, two) = (record(b"one").unwrap(), record(b"").unwrap());
        let log = [one.clone(), two].concat();
        assert_eq!(read(&log), Log { payloads: vec![b"one", b""], whole: log.len() });
        for end in 0..log.len() {
            let payloads: Vec<&[u8]> = if end < one.len() { vec![] } else { vec![b"one"] };
            let whole = if end < one.len() { 0 } else { one.len() };
            assert_eq!(read(&log[..end]), Log { payloads, whole }, "cut at {end}");
        }
        for at in one.len()..log.len() {
            let mut damaged = log.clone();
            damaged[at] ^= 1;
            assert_eq!(read(&damaged).payloads, [b"one"], "byte {at}");
        }
    }

    #[test]
    fn payload_above_the_maximum_size_is_refused() {
        assert!(record(&vec![0; MAX_PAYLOAD]).is_some());
        assert_eq!(record(&vec![0; MAX_PAYLOAD + 1]), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(read(&bytes).whole <= bytes.len());
        }
    }
}
