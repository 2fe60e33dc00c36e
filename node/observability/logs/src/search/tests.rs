//! Searches in a store on disk: budgets, continuation and context.

use std::fs;
use std::path::Path;

use starling_store::{Store, checksum};
use tempfile::tempdir;

use super::*;
use crate::line::Level;
use crate::records::Sink;

const NOW: u64 = 1_800_000_000_000;
const BUDGET: u64 = 256 << 10;
const NO_TIMEOUT: Duration = Duration::from_hours(1);

fn open(directory: &Path, run: u64) -> Records {
    Records::new(Store::open(directory, BUDGET), run * 1_000_000, None)
}

fn write(records: &Records, service: &str, age: u64, texts: &[&str]) {
    let mut sink = Sink::new(records, service, NOW, 0);
    for text in texts {
        sink.push(NOW - age, 6, text.as_bytes());
    }
}

fn find(records: &Records, query: &Query) -> Found {
    search(records, query, NOW, NO_TIMEOUT)
}

fn texts(lines: &BTreeMap<Position, Line>) -> Vec<&str> {
    lines.values().map(|line| &*line.text).collect()
}

fn of_service(service: &str) -> Query {
    Query { service: Some(service.into()), limit: usize::MAX, ..Query::default() }
}

fn errors_with_context(before_context: usize, after_context: usize) -> Query {
    Query { level: Some(Level::Error), before_context, after_context, ..Query::default() }
}

#[test]
fn noisy_service_evicts_only_its_own_lines_also_after_a_restart() {
    let directory = tempdir().unwrap();

    for run in 1..=2 {
        let records = open(directory.path(), run);
        write(&records, "quiet", 9, &["declined"]);
        records.flush();
        while records.store.status().evicted_records < 20_000 {
            write(&records, "noisy", 5, &[&checksum(&records.cursor().to_le_bytes()).to_string()]);
        }

        let quiet = find(&records, &of_service("quiet"));
        assert_eq!((quiet.lines.len() as u64, quiet.evicted_until), (run, None));

        let noisy = find(&records, &Query { grep: Some("declined".into()), ..of_service("noisy") });
        assert_eq!(noisy.evicted_until, Some(NOW - 5));
        assert!(records.store.status().bytes <= BUDGET);
    }
}

#[test]
fn search_for_one_service_reads_no_file_of_another() {
    let directory = tempdir().unwrap();
    let records = open(directory.path(), 1);
    for service in ["a", "b"] {
        write(&records, service, 0, &[service]);
        records.flush();
    }
    fs::write(directory.path().join("0000000000.zst"), "noticed by any read").unwrap();

    assert_eq!(texts(&find(&records, &of_service("b")).lines), ["b"]);
    assert_eq!(records.store.status().damaged_files, 0);

    find(&records, &Query::default());
    assert_eq!(records.store.status().damaged_files, 1);
}

#[test]
fn file_with_the_lines_of_several_services_is_read_whole() {
    // Data format 3, encoded without the code under test.
    let mut data = 7_u64.to_le_bytes().to_vec();
    for record in [b"aone", b"btwo", b"asix"] {
        data.extend([&NOW.to_le_bytes()[..], &[6, 1, 3, 0, 0, 0], record].concat());
    }
    let frame = zstd::bulk::compress(&data, 1).unwrap();
    let header = [0x30_184D_2A50, NOW, NOW, 3, data.len() as u64, frame.len() as u64].map(u64::to_le_bytes).concat();
    let directory = tempdir().unwrap();
    let file = [&header[..], &checksum(&header).to_le_bytes(), &frame].concat();
    fs::write(directory.path().join("0000000000.zst"), file).unwrap();

    let records = open(directory.path(), 1);
    write(&records, "a", 0, &["ERROR new"]);
    records.flush();

    let records = open(directory.path(), 2);
    assert_eq!(texts(&find(&records, &Query::default()).lines), ["one", "two", "six", "ERROR new"]);
    assert_eq!(texts(&find(&records, &of_service("b")).lines), ["two"]);
    assert_eq!(texts(&find(&records, &errors_with_context(2, 0)).context), ["one", "six"]);
    assert_eq!(texts(&find(&records, &Query { after: Some(9), ..Query::default() }).lines), ["six", "ERROR new"]);
    assert_eq!(records.store.status().damaged_files, 0);
}

#[test]
fn continued_search_loses_no_line_with_equal_or_unordered_times() {
    let directory = tempdir().unwrap();
    let records = open(directory.path(), 1);
    for index in 0..200_u64 {
        let age = checksum(&index.to_le_bytes()) % 3 + (200 - index) / 50;
        write(&records, &format!("s{}", index % 3), age, &[&index.to_string()]);
        if index % 17 == 0 {
            records.flush();
        }
    }

    for (limit, timeout) in [(7, NO_TIMEOUT), (1000, Duration::ZERO), (7, Duration::ZERO)] {
        let mut lines = BTreeMap::new();
        let mut next = Some(Position::MAX);
        while let Some(until) = next {
            let found = search(&records, &Query { until, limit, ..Query::default() }, NOW, timeout);
            assert!(found.stopped_at < Some(until) && found.lines.len() < 200);
            assert!(timeout.is_zero() || found.lines.keys().all(|position| !lines.contains_key(position)));

            next = found.stopped_at;
            lines.extend(found.lines);
        }
        assert_eq!(lines.len(), 200);
    }
}

#[test]
fn context_is_of_the_same_service_and_spans_blocks() {
    let directory = tempdir().unwrap();
    let records = open(directory.path(), 1);
    for block in [&["1", "2"][..], &["3", "ERROR 4"], &["ERROR 5"], &["6", "7", "8", "9", "ERROR 10"]] {
        records.flush();
        for text in block {
            write(&records, "a", 0, &[text]);
            write(&records, "b", 0, &["other"]);
        }
    }

    let found = find(&records, &errors_with_context(2, 1));
    assert_eq!(texts(&found.lines), ["ERROR 4", "ERROR 5", "ERROR 10"]);
    assert_eq!(texts(&found.context), ["2", "3", "6", "8", "9"]);
}

#[test]
fn reader_that_follows_gets_context_that_is_written_after_the_match() {
    let directory = tempdir().unwrap();
    let records = open(directory.path(), 1);
    let mut query = errors_with_context(0, 2);

    for (text, context) in [("ERROR 1", &[][..]), ("2", &["2"]), ("3", &["3"]), ("4", &[])] {
        write(&records, "b", 0, &["other"]);
        write(&records, "a", 0, &[text]);

        let found = find(&records, &query);
        assert_eq!(texts(&found.context), context);
        query.after = Some(found.cursor);
    }
}
