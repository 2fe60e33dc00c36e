//! The store: order, budget, expiry and damage.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use starling_store::{Label, Scan, Store, Summary};
use tempfile::tempdir;

fn read(store: &Store, since: u64) -> String {
    String::from_utf8(store.read(since).flatten().collect()).unwrap()
}

fn all(store: &Store) -> String {
    read(store, 0)
}

fn append_to(store: &Store, partition: u64, time: u64, data: &[u8]) {
    let label = Label { partition, first_number: time, last_number: time };
    store.append_block(&Summary { first: time, last: time, records: 1, label: Some(label) }, data);
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

#[test]
fn blocks_are_private_and_read_by_time_after_reopening() {
    let top = tempdir().unwrap();
    let directory = top.path().join("store");
    Store::open(&directory, 0).append(1..=1, 1, b"x");
    let store = Store::open(&directory, 1 << 20);
    assert!(!directory.exists());
    for (time, block) in [(20, "a"), (10, "b"), (9_000_000, "c")] {
        store.append(time..=time + 5, 1, block.as_bytes());
    }
    let store = Store::open(&directory, 1 << 20);
    assert_eq!((&*all(&store), &*read(&store, 16)), ("abc", "ac"));
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
    assert_eq!((mode(&directory), mode(&files(&directory)[0])), (0o700, 0o600));
    assert_eq!(zstd::decode_all(&*fs::read(&files(&directory)[0]).unwrap()).unwrap(), b"ab");
    store.expire(26);
    assert_eq!((&*all(&store), store.status().evicted_records), ("c", 0));
}

#[test]
fn budget_is_never_exceeded_and_evictions_are_counted() {
    let directory = tempdir().unwrap();
    let store = Store::open(directory.path(), 4000);
    for time in 0..200 {
        store.append(time..=time, 1, b"x");
        let bytes: u64 = files(directory.path()).iter().map(|file| fs::metadata(file).unwrap().len()).sum();
        assert!(store.status().bytes == bytes && bytes <= 4000);
    }
    assert_eq!(all(&store).len() as u64 + store.status().evicted_records, 200);
}

#[test]
fn damaged_files_are_set_aside_or_cut_and_the_rest_is_used() {
    let directory = tempdir().unwrap();
    let store = Store::open(directory.path(), 1 << 20);
    for (index, block) in (0..).zip(b"abcdefghij") {
        store.append(index / 2 * 1_000_000..=index / 2 * 1_000_000, 1, &[*block]);
    }
    let paths = files(directory.path());
    let open = |index: usize| fs::OpenOptions::new().write(true).open(&paths[index]).unwrap();
    let size = fs::metadata(&paths[0]).unwrap().len();
    open(0).set_len(0).unwrap();
    fs::write(&paths[1], [0; 500]).unwrap();
    open(2).set_len(size - 3).unwrap();
    open(3).write_all_at(&[0; 6], size / 2 - 6).unwrap();
    open(4).write_all_at(&[0; 6], size - 6).unwrap();
    let store = Store::open(directory.path(), 1 << 20);
    store.append(4_000_000..=4_000_000, 1, b"k");
    assert_eq!((&*all(&store), &*all(&store)), ("ehik", "ehik"));
    assert_eq!(store.status().damaged_files, 5);
    assert!(store.status().problem.is_some());
    assert_eq!(Store::open(directory.path(), 1 << 20).status().damaged_files, 0);
}

#[test]
fn write_error_is_counted_and_ends_by_itself() {
    let top = tempdir().unwrap();
    let directory = top.path().join("store");
    fs::write(&directory, "not a directory").unwrap();
    let store = Store::open(&directory, 1 << 20);
    store.append(1..=1, 7, b"a");
    assert!(store.status().unwritten_records == 7 && store.status().problem.is_some());
    fs::remove_file(&directory).unwrap();
    store.append(2..=2, 1, b"b");
    assert_eq!((&*all(&store), store.status().problem), ("b", None));
}

#[test]
fn reader_does_not_block_appends() {
    let directory = tempdir().unwrap();
    let store = Store::open(directory.path(), 1 << 20);
    store.append(1..=1, 1, b"a");
    store.read(0).for_each(|_| store.append(2..=2, 1, b"b"));
    assert_eq!(all(&store), "ab");
}

#[test]
fn noisy_partitions_evict_only_themselves_while_others_come_and_go_across_restarts() {
    const BUDGET: u64 = 40_000;
    let directory = tempdir().unwrap();

    for run in 0..100 {
        let store = Store::open(directory.path(), BUDGET);
        append_to(&store, 1000 + run, run, b"q");
        for _ in 0..30 {
            append_to(&store, run / 4, run, b"n");
        }

        let bytes: u64 = files(directory.path()).iter().map(|file| fs::metadata(file).unwrap().len()).sum();
        assert!(bytes <= BUDGET);
    }

    assert_eq!(all(&Store::open(directory.path(), BUDGET / 2)).matches('q').count(), 100);
}

#[test]
fn scan_merges_partitions_and_memory_by_rank() {
    let directory = tempdir().unwrap();
    let store = Store::open(directory.path(), 1 << 20);
    for (partition, time, data) in [(1, 5, b"e"), (2, 4, b"d"), (1, 2, b"b"), (2, 1, b"a")] {
        append_to(&store, partition, time, data);
    }

    let mut scan = Scan::new(&store, |summary| Some(summary.last));
    scan.include(3, b"c");
    let blocks: Vec<_> = std::iter::from_fn(|| scan.next_if(|time| *time > 1)).collect();
    assert_eq!(blocks.concat(), b"edcb");
    assert_eq!(zstd::decode_all(&*fs::read(&files(directory.path())[0]).unwrap()).unwrap(), b"eb");
}
