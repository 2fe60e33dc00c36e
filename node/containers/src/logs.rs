//! Copies the output of a container to a file that the agent follows. The engine's API works with every log driver that can be read,
//! and the file bridges a restart of the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use jiff::{SignedDuration, Timestamp};
use tokio_util::task::AbortOnDropHandle;

use crate::container::{Container, ContainerKey};
use crate::engine::{Engine, NotImplemented};
use crate::protocol::{log_directory, log_file};

/// Size in bytes at which the file is rotated. One older file is kept; both are in memory.
const MAX_FILE: u64 = 2 << 20;
/// Older output of a container that is new here is not copied.
const MAX_BACKFILL: SignedDuration = SignedDuration::from_mins(1);
/// Docker records the start of a container after its first output. The margin repeats no earlier run, because that run's
/// file is kept for at least one interval between sweeps.
const START_MARGIN: SignedDuration = SignedDuration::from_secs(10);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(2);
/// Size of the header of a frame: stream, three zeros, and the length as a big-endian number.
const FRAME_HEADER: usize = 8;
const STDERR: u8 = 2;
/// Docker splits longer lines, and gives each part the timestamp of the first.
const MAX_PART: usize = 16 << 10;

/// The running copies, by file. One copy follows a container through its restarts, so that no line is repeated.
#[derive(Debug, Default)]
pub(crate) struct LogCopies {
    copies: BTreeMap<PathBuf, AbortOnDropHandle<()>>,
    /// The files that had no container at the last sweep. The next sweep removes them, which gives the agent time to read
    /// their end.
    orphans: BTreeSet<PathBuf>,
}

impl LogCopies {
    /// Starts a copy unless one runs.
    pub(crate) fn copy(&mut self, engine: &Engine, container: &Container) {
        let file = log_file(&container.key());
        self.orphans.remove(&file);

        let start = || AbortOnDropHandle::new(tokio::spawn(copy(engine.clone(), container.clone())));
        self.copies.entry(file).or_insert_with(start);
    }

    /// Ends the copies of containers that have ended, and removes their files.
    pub(crate) fn sweep<'k>(&mut self, running: impl Iterator<Item = &'k ContainerKey>) {
        let in_use: BTreeSet<_> = running.map(log_file).collect();
        let files = fs::read_dir(log_directory()).into_iter().flatten().flatten().map(|entry| entry.path());
        let current = files.filter(|file| file.extension().is_some_and(|extension| extension == "log"));
        let orphans: BTreeSet<_> = current.filter(|file| !in_use.contains(file)).collect();

        for file in orphans.intersection(&self.orphans) {
            self.copies.remove(file);
            let _ = fs::remove_file(rotated(file));
            let _ = fs::remove_file(file);
        }
        self.orphans = orphans;
    }
}

async fn copy(engine: Engine, container: Container) {
    loop {
        if let Err(error) = copy_stream(&engine, &container).await {
            tracing::debug!(container = container.name, error = format!("{error:#}"), "cannot read its output");
            // Docker would log each further request as an error.
            if error.is::<NotImplemented>() {
                return;
            }
        }
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
}

async fn copy_stream(engine: &Engine, container: &Container) -> anyhow::Result<()> {
    let mut file = LogFile::open(log_file(&container.key()), backfill_start(container.started, Timestamp::now())?)?;

    let mut stream = engine.logs(&container.id, file.resume_at).await?;
    while stream.fill().await? {
        file.append(&mut stream.buffer)?;
    }
    Ok(())
}

/// The time of the oldest output to copy, in whole seconds.
fn backfill_start(started: Timestamp, now: Timestamp) -> Result<Timestamp, jiff::Error> {
    let start = started.saturating_sub(START_MARGIN)?.max(now - MAX_BACKFILL);
    Timestamp::from_second(start.as_second())
}

/// A file in the format of CRI runtimes: `TIME STREAM F|P TEXT`. `F` marks the end of a line, and `P` a part that
/// continues.
struct LogFile {
    path: PathBuf,
    file: File,
    /// The time of the last line that an earlier stream has written.
    resume_at: Timestamp,
    /// Number of lines with the time `resume_at` that are already in the file, and must be skipped. There may be many,
    /// because Podman 4 counts whole seconds.
    repeated: usize,
}

impl LogFile {
    fn open(path: PathBuf, start: Timestamp) -> io::Result<Self> {
        let file = open_for_agent(&path)?;

        let written = [fs::read(rotated(&path)).unwrap_or_default(), fs::read(&path)?].concat();
        let mut times = written.rsplit(|byte| *byte == b'\n').filter_map(|line| Some(split_time(line)?.0)).peekable();
        let resume_at = times.peek().copied().unwrap_or(start);

        let repeated = times.take_while(|time| *time == resume_at).count();
        Ok(Self { path, file, resume_at, repeated })
    }

    /// Moves all complete entries out of `buffer`.
    fn append(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        let mut lines = Vec::new();
        while let Some((stream, entry)) = next_entry(buffer) {
            let Some((time, text)) = split_time(&entry).filter(|(time, _)| *time >= self.resume_at) else { continue };

            for part in text.split_inclusive(|byte| *byte == b'\n') {
                if time == self.resume_at && self.repeated > 0 {
                    self.repeated -= 1;
                    continue;
                }

                let whole = part.strip_suffix(b"\n");
                write!(lines, "{time} {stream} {} ", if whole.is_some() { 'F' } else { 'P' })?;
                lines.extend_from_slice(whole.unwrap_or(part));
                lines.push(b'\n');
            }
        }

        if self.file.metadata()?.len() >= MAX_FILE {
            fs::rename(&self.path, rotated(&self.path))?;
            self.file = open_for_agent(&self.path)?;
        }
        self.file.write_all(&lines)
    }
}

/// The file gets the agent's group from its directory.
fn open_for_agent(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().append(true).create(true).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o640))?;
    Ok(file)
}

fn rotated(path: &Path) -> PathBuf {
    path.with_added_extension("1")
}

/// The stream and the content of the next frame. A container with a terminal has lines instead, which begin with a digit.
fn next_entry(buffer: &mut BytesMut) -> Option<(&'static str, BytesMut)> {
    if buffer.first()?.is_ascii_digit() {
        let end = buffer.iter().position(|byte| *byte == b'\n')?;
        return Some(("stdout", join_parts(buffer.split_to(end + 1))));
    }

    let &[stream, _, _, _, length @ ..] = buffer.first_chunk::<FRAME_HEADER>()?;
    let length = u32::from_be_bytes(length) as usize;
    if buffer.len() < FRAME_HEADER + length {
        return None;
    }

    buffer.advance(FRAME_HEADER);
    Some((if stream == STDERR { "stderr" } else { "stdout" }, buffer.split_to(length)))
}

/// Removes the repeated timestamps from a long line of a terminal.
fn join_parts(mut line: BytesMut) -> BytesMut {
    let prefix_length = line.iter().position(|byte| *byte == b' ').map_or(0, |space| space + 1);
    let mut joined = line.split_to(prefix_length);

    while !line.is_empty() {
        joined.extend_from_slice(&line.split_to(line.len().min(MAX_PART)));
        if line.starts_with(&joined[..prefix_length]) {
            line.advance(prefix_length);
        }
    }
    joined
}

fn split_time(entry: &[u8]) -> Option<(Timestamp, &[u8])> {
    let space = entry.iter().position(|byte| *byte == b' ')?;
    Some((str::from_utf8(&entry[..space]).ok()?.parse().ok()?, &entry[space + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &str = "2026-01-02T10:00:00Z";

    fn frames(entries: &[(u8, &str)]) -> BytesMut {
        let frame = |(stream, text): &(u8, &str)| {
            let entry = format!("{TIME} {text}");
            [&[*stream, 0, 0, 0], &u32::try_from(entry.len()).unwrap().to_be_bytes(), entry.as_bytes()].concat()
        };
        entries.iter().flat_map(frame).collect()
    }

    #[test]
    fn frames_become_lines_however_they_are_split() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.log");
        let mut file = LogFile::open(path.clone(), Timestamp::UNIX_EPOCH).unwrap();

        let mut input = frames(&[(1, "long "), (1, "line\n"), (STDERR, "error\n")]);
        input.extend_from_slice(format!("{TIME} terminal\n").as_bytes());
        let mut buffer = BytesMut::new();
        for byte in input {
            buffer.extend_from_slice(&[byte]);
            file.append(&mut buffer).unwrap();
        }

        let expected = ["stdout P long ", "stdout F line", "stderr F error", "stdout F terminal"];
        assert_eq!(fs::read_to_string(path).unwrap(), expected.map(|line| format!("{TIME} {line}\n")).concat());
    }

    #[test]
    fn long_line_of_a_terminal_has_one_timestamp() {
        let part = "x".repeat(MAX_PART);
        let mut buffer = BytesMut::from(&*format!("{TIME} {part}{TIME} {part}{TIME} end\n"));

        let (_, line) = next_entry(&mut buffer).unwrap();
        assert!(line == format!("{TIME} {part}{part}end\n"));
    }

    #[test]
    fn line_from_just_before_the_recorded_start_is_copied() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.log");
        let started = "2026-01-02T10:00:01.02Z".parse().unwrap();

        let mut file = LogFile::open(path.clone(), backfill_start(started, started).unwrap()).unwrap();
        file.append(&mut frames(&[(1, "ready\n")])).unwrap();

        assert_eq!(fs::read_to_string(path).unwrap(), format!("{TIME} stdout F ready\n"));
    }

    #[test]
    fn new_stream_neither_repeats_nor_skips_lines_of_the_same_second() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.log");
        let entries = [(1, "one\n"), (1, "two\n"), (1, "three\n")];

        for count in [2, 3] {
            LogFile::open(path.clone(), Timestamp::UNIX_EPOCH).unwrap().append(&mut frames(&entries[..count])).unwrap();
        }

        let written = fs::read_to_string(path).unwrap();
        assert_eq!(written, entries.map(|(_, text)| format!("{TIME} stdout F {text}")).concat());
    }
}
