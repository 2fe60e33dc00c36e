//! The file with catalog values of other nodes: a log of signed values and removed keys. After a restart a value counts
//! only if its owner is up and has not restarted.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::mem;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use starling_proto::mesh::v1::SignedValue;
use starling_proto::{NodeId, atomic_file};

use super::file::{if_writable, log_record, read_limited, read_log};

/// Maximum size in bytes. A longer file was not written by a node; the values of 500 nodes use less than half.
const MAX_FILE: u64 = 80 << 20;
/// Minimum size of stale records that is worth a new file, in bytes.
const MIN_STALE_BYTES: u64 = 64 << 10;

type RecordId = (NodeId, String);

/// A record of the log. In protobuf, so that later versions can add fields.
#[derive(Clone, PartialEq, Message)]
struct StoredRecord {
    #[prost(message, optional, tag = "1")]
    value: Option<SignedValue>,
    /// The owner and key of a removed value, if `value` is not set.
    #[prost(bytes = "bytes", tag = "2")]
    owner: Bytes,
    #[prost(string, tag = "3")]
    key: String,
}

#[derive(Debug)]
pub(super) struct RecordsFile {
    path: PathBuf,
    /// `None` after a failed write: the next one replaces the file.
    file: Option<File>,
    /// Signature and record length of each value on disk. The signature shows whether a value changed.
    written: BTreeMap<RecordId, (Bytes, u64)>,
    length: u64,
}

impl RecordsFile {
    /// Opens or creates the file. Returns its values. An incomplete last record is removed.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Vec<SignedValue>)> {
        let bytes = read_limited(path, MAX_FILE)?;
        let stored = read_log(&bytes);
        let mut values: BTreeMap<RecordId, SignedValue> = BTreeMap::new();
        for stored in stored.payloads.iter().filter_map(|payload| StoredRecord::decode(*payload).ok()) {
            match stored.value {
                Some(value) => drop(id_of(&value).map(|name| values.insert(name, value))),
                None => drop(NodeId::try_from(&stored.owner[..]).ok().map(|owner| values.remove(&(owner, stored.key)))),
            }
        }
        let values: Vec<SignedValue> = values.into_values().collect();
        let file = if_writable(OpenOptions::new().create(true).append(true).open(path))?;
        let length = file.as_ref().map_or(Ok(bytes.len() as u64), |file| file.metadata().map(|about| about.len()))?;
        let written = values
            .iter()
            .filter_map(|value| Some((id_of(value)?, signature_and_length(value, &record(value)))))
            .collect();
        let mut this = Self { path: path.to_owned(), file, written, length };
        if stored.whole as u64 != length || this.is_stale() {
            if_writable(this.rewrite(&values))?;
        }
        Ok((this, values))
    }

    /// Appends changed values. Not synced: values lost in a crash are received again.
    pub(super) fn update(&mut self, values: &[SignedValue]) -> io::Result<()> {
        let mut lines = Vec::new();
        let mut before = mem::take(&mut self.written);
        for value in values {
            let Some(name) = id_of(value) else { continue };
            let same = before.remove(&name).filter(|(signature, _)| *signature == value.signature);
            self.written.insert(
                name,
                same.unwrap_or_else(|| {
                    let record = record(value);
                    lines.extend(&record);
                    signature_and_length(value, &record)
                }),
            );
        }
        for (owner, key) in before.into_keys() {
            let gone = StoredRecord { value: None, owner: owner.to_bytes(), key };
            lines.extend(log_record(&gone.encode_to_vec()).unwrap_or_default());
        }
        self.length += lines.len() as u64;
        let Some(mut file) = self.file.take().filter(|_| !self.is_stale()) else { return self.rewrite(values) };
        if !lines.is_empty() {
            // After an error the file may end with a part of a record, so it is replaced.
            file.write_all(&lines)?;
        }
        self.file = Some(file);
        Ok(())
    }

    /// Returns true if more than half of the file is stale.
    fn is_stale(&self) -> bool {
        let live: u64 = self.written.values().map(|(_, length)| length).sum();
        self.length > 2 * live + MIN_STALE_BYTES
    }

    fn rewrite(&mut self, values: &[SignedValue]) -> io::Result<()> {
        self.file = None;
        let bytes: Vec<u8> = values.iter().flat_map(record).collect();
        atomic_file::replace(&self.path, &bytes, atomic_file::PUBLIC)?;
        self.file = Some(OpenOptions::new().append(true).open(&self.path)?);
        self.length = bytes.len() as u64;
        Ok(())
    }
}

fn id_of(value: &SignedValue) -> Option<RecordId> {
    Some((NodeId::try_from(&value.owner[..]).ok()?, value.key.clone()))
}

/// Signature and record length. The signature is copied, because a slice would keep the whole received message in
/// memory.
fn signature_and_length(value: &SignedValue, record: &[u8]) -> (Bytes, u64) {
    (Bytes::copy_from_slice(&value.signature), record.len() as u64)
}

fn record(value: &SignedValue) -> Vec<u8> {
    let stored = StoredRecord { value: Some(value.clone()), ..StoredRecord::default() };
    log_record(&stored.encode_to_vec()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn value(owner: u8, key: &str, sequence: u64) -> SignedValue {
        SignedValue {
            owner: NodeId::from_bytes([owner; 16]).to_bytes(),
            generation: 1,
            key: key.to_owned(),
            version: sequence,
            sequence,
            withdrawn: false,
            body: vec![owner; 50].into(),
            signature: sequence.to_be_bytes().repeat(8).into(),
        }
    }

    fn open(path: &Path) -> (RecordsFile, Vec<SignedValue>) {
        RecordsFile::open(path).unwrap()
    }

    #[test]
    fn values_are_restored_and_only_changes_are_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        let length = || fs::metadata(&path).unwrap().len();
        let (mut file, stored) = open(&path);
        assert_eq!(stored, []);
        file.update(&[value(1, "a", 1), value(1, "b", 2), value(2, "a", 1)]).unwrap();
        let before = length();
        file.update(&[value(1, "a", 1), value(1, "b", 2), value(2, "a", 1)]).unwrap();
        assert_eq!(length(), before);
        file.update(&[value(1, "b", 3), value(2, "a", 1)]).unwrap();
        assert!(length() < before * 2);
        assert_eq!(open(&path).1, [value(1, "b", 3), value(2, "a", 1)]);
    }

    #[test]
    fn file_truncated_at_any_byte_can_be_read_and_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        let mut file = open(&path).0;
        file.update(&[value(1, "a", 1)]).unwrap();
        let first = fs::read(&path).unwrap().len();
        file.update(&[value(1, "a", 2), value(2, "a", 1)]).unwrap();
        let second = first + record(&value(1, "a", 2)).len();
        let whole = fs::read(&path).unwrap();
        for cut in 0..=whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let (mut file, stored) = open(&path);
            let expected = match cut {
                cut if cut < first => vec![],
                cut if cut < second => vec![value(1, "a", 1)],
                cut if cut < whole.len() => vec![value(1, "a", 2)],
                _ => vec![value(1, "a", 2), value(2, "a", 1)],
            };
            assert_eq!(stored, expected, "cut at {cut}");
            file.update(&[value(3, "c", 1)]).unwrap();
            assert_eq!(open(&path).1, [value(3, "c", 1)], "cut at {cut}");
        }
    }

    #[test]
    fn file_with_mostly_stale_values_is_compacted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        let mut file = open(&path).0;
        for sequence in 0..2_000 {
            file.update(&[value(1, "a", sequence)]).unwrap();
            assert!(fs::metadata(&path).unwrap().len() < MIN_STALE_BYTES + 1_000);
        }
        assert_eq!(open(&path).1, [value(1, "a", 1_999)]);
    }

    #[test]
    fn invalid_records_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        let odd = StoredRecord {
            value: Some(SignedValue { owner: vec![1, 2].into(), ..value(1, "a", 1) }),
            ..StoredRecord::default()
        };
        let good = record(&value(1, "a", 1));
        let log = [log_record(&odd.encode_to_vec()).unwrap(), log_record(b"\xff").unwrap(), good].concat();
        fs::write(&path, [&log, &b"\xff\xff\xff\xff and more"[..]].concat()).unwrap();
        assert_eq!(open(&path).1, [value(1, "a", 1)]);
    }
}
