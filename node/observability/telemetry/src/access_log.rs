//! Access log: one line of JSON for each request, written by a separate thread.

mod line;

use std::array::from_fn;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{JoinHandle, Thread, park_timeout};
use std::time::{Duration, Instant};
use std::{fmt, io};

use parking_lot::Mutex;

use self::line::Clock;
use super::RequestRecord;
use crate::config;
use crate::request_log::{BUFFER_INDEX, MAX_BUFFERS};

/// Maximum time to write the remaining lines when the node stops.
const MAX_FINAL_WRITE: Duration = Duration::from_secs(2);
const FINAL_WRITE_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum size of a buffer in bytes: about 0.1 s at 20,000 requests per second.
const MAX_BUFFERED: usize = 512 * 1024;

/// Interval between batches under load: long enough for efficient writes, short enough for `tail -f`.
const FLUSH_INTERVAL: Duration = Duration::from_millis(20);
/// Interval while idle.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Time without lines after which the writer is idle.
const IDLE_AFTER: Duration = Duration::from_millis(200);

/// The access log of a node.
///
/// Request handling appends lines to a buffer of its thread, without system calls or allocations; a separate thread
/// writes the buffers. If it is too slow, lines are dropped and counted, so that a slow disk never delays a request.
#[derive(Debug)]
pub struct AccessLog {
    thread: Option<JoinHandle<()>>,
    writer: Thread,
    shared: Arc<Shared>,
}

/// State shared with the writer thread.
#[derive(Debug, Default)]
struct Shared {
    line_buffers: LineBuffers,
    /// The writer is idle and sleeps longer: wake it.
    idle: AtomicBool,
    reopen: AtomicBool,
    stop: AtomicBool,
    written: AtomicU64,
    dropped_full: AtomicU64,
    dropped_write: AtomicU64,
    /// The current write error.
    failure: Mutex<Option<String>>,
}

/// Counters of lines since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AccessLogCounts {
    /// Written lines.
    pub written: u64,
    /// Lines dropped because a buffer was full.
    pub dropped_full: u64,
    /// Lines dropped because of write errors.
    pub dropped_write: u64,
}

impl AccessLog {
    /// Opens the log and starts its thread.
    ///
    /// # Errors
    /// If the file can't be opened for appending, or the thread can't be started.
    pub fn try_open(target: &config::AccessLog) -> io::Result<Self> {
        Self::try_start(Writer::try_open(target)?)
    }

    fn try_start(writer: Writer) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let writer_shared = shared.clone();
        let thread = std::thread::Builder::new()
            .name("access-log".to_owned())
            .stack_size(256 * 1024)
            .spawn(move || writer.run(&writer_shared))?;
        Ok(Self { writer: thread.thread().clone(), thread: Some(thread), shared })
    }

    /// Appends a line, or drops and counts it if the buffer is full.
    pub fn write(&self, record: &RequestRecord) {
        if !self.shared.line_buffers.write(record) {
            self.shared.dropped_full.fetch_add(1, Relaxed);
        }

        // Wakes the writer after idle time. If that is missed, it checks by itself within a second.
        if self.shared.idle.load(Relaxed) && self.shared.idle.swap(false, Relaxed) {
            self.writer.unpark();
        }
    }

    /// Reopens the file after it was renamed (SIGHUP). Earlier lines are written to the old file.
    pub fn reopen(&self) {
        self.shared.reopen.store(true, Release);
        self.writer.unpark();
    }

    /// The current write error, with the number of lost lines; `None` without errors.
    pub(super) fn failure(&self) -> Option<String> {
        let failure = self.shared.failure.lock().clone()?;
        Some(format!("{failure}; {} lines are lost", self.counts().dropped_write))
    }

    /// Counters of lines.
    #[must_use]
    pub fn counts(&self) -> AccessLogCounts {
        AccessLogCounts {
            written: self.shared.written.load(Relaxed),
            dropped_full: self.shared.dropped_full.load(Relaxed),
            dropped_write: self.shared.dropped_write.load(Relaxed),
        }
    }
}

impl Drop for AccessLog {
    /// Writes all remaining lines and stops the thread. A thread that cannot write, because nobody reads its output, ends
    /// with the process.
    fn drop(&mut self) {
        self.shared.stop.store(true, Release);
        self.writer.unpark();

        let Some(thread) = self.thread.take() else { return };
        let started = Instant::now();
        while !thread.is_finished() && started.elapsed() < MAX_FINAL_WRITE {
            std::thread::park_timeout(FINAL_WRITE_CHECK_INTERVAL);
        }
        if thread.is_finished() {
            // A panic of the writer was already reported.
            let _ = thread.join();
        }
    }
}

/// Lines waiting to be written, in a buffer for each thread, so that threads do not wait for one another. The writer
/// locks a buffer only to take its content.
#[derive(Debug)]
struct LineBuffers([Mutex<LineBuffer>; MAX_BUFFERS]);

#[derive(Debug, Default)]
struct LineBuffer {
    waiting: BufferedLines,
    clock: Clock,
}

/// Complete lines.
#[derive(Debug, Default)]
struct BufferedLines {
    text: Vec<u8>,
    lines: u64,
}

impl Default for LineBuffers {
    fn default() -> Self {
        Self(from_fn(|_| Mutex::default()))
    }
}

impl LineBuffers {
    /// Appends a line; false if the buffer is full.
    fn write(&self, record: &RequestRecord) -> bool {
        let LineBuffer { waiting, clock } = &mut *self.0[BUFFER_INDEX.with(|lane| *lane)].lock();
        if waiting.text.len() >= MAX_BUFFERED {
            return false;
        }
        line::write(&mut waiting.text, clock, record);
        waiting.lines += 1;
        true
    }

    /// Swaps the content of the buffer with index `lane` with `taken`, which is empty.
    fn take(&self, lane: usize, taken: &mut BufferedLines) {
        std::mem::swap(&mut self.0[lane].lock().waiting, taken);
    }

    /// Frees the memory of the buffers that are empty.
    fn shrink(&self) {
        for lane in &self.0 {
            let mut lane = lane.lock();
            if lane.waiting.lines == 0 {
                lane.waiting = BufferedLines::default();
            }
        }
    }
}

enum Sink {
    Stdout,
    File {
        path: PathBuf,
        file: File,
    },
    #[cfg(test)]
    Test(Box<dyn Write + Send>),
}

/// Writer thread of the access log.
struct Writer {
    sink: Sink,
    /// Swapped with a buffer, to avoid allocations.
    taken: BufferedLines,
    /// The last write ended within a line.
    is_torn: bool,
    idle_interval: Duration,
}

impl Writer {
    fn try_open(target: &config::AccessLog) -> io::Result<Self> {
        let sink = match target {
            config::AccessLog::Stdout => Sink::Stdout,
            config::AccessLog::File(path) => Sink::File { path: path.clone(), file: open(path)? },
        };
        Ok(Self::new(sink))
    }

    fn new(sink: Sink) -> Self {
        Self { sink, taken: BufferedLines::default(), is_torn: false, idle_interval: IDLE_INTERVAL }
    }

    /// Runs until it is stopped and everything is written.
    fn run(mut self, shared: &Shared) {
        let mut last_line = Instant::now();
        loop {
            // Read before the buffers, so that earlier lines are written before stopping or reopening.
            let stop = shared.stop.load(Acquire);
            let reopen = shared.reopen.swap(false, Acquire);
            if self.drain(shared) {
                last_line = Instant::now();
            }

            if reopen {
                self.reopen();
            }
            if stop {
                return;
            }

            if last_line.elapsed() < IDLE_AFTER {
                park_timeout(FLUSH_INTERVAL);
            } else {
                self.shrink(shared);
                shared.idle.store(true, Relaxed);
                park_timeout(self.idle_interval);
                shared.idle.store(false, Relaxed);
            }
        }
    }

    /// Writes all buffers. True if there was anything.
    fn drain(&mut self, shared: &Shared) -> bool {
        let before = shared.written.load(Relaxed) + shared.dropped_write.load(Relaxed);
        for lane in 0..MAX_BUFFERS {
            shared.line_buffers.take(lane, &mut self.taken);
            self.flush(shared);
        }
        before != shared.written.load(Relaxed) + shared.dropped_write.load(Relaxed)
    }

    fn flush(&mut self, shared: &Shared) {
        let BufferedLines { text, lines } = &mut self.taken;
        if *lines == 0 {
            return;
        }

        let is_torn = self.is_torn;
        let (written, result) = match &mut self.sink {
            Sink::Stdout => write(&mut io::stdout().lock(), text, is_torn),
            Sink::File { file, .. } => write(file, text, is_torn),
            #[cfg(test)]
            Sink::Test(test) => write(test, text, is_torn),
        };

        let complete_lines =
            if result.is_ok() { *lines } else { text[..written].split(|byte| *byte == b'\n').count() as u64 - 1 };
        shared.written.fetch_add(complete_lines, Relaxed);
        shared.dropped_write.fetch_add(*lines - complete_lines, Relaxed);
        self.is_torn = if written == 0 { is_torn } else { text[written - 1] != b'\n' };

        text.clear();
        *lines = 0;
        self.log_result(shared, result);
    }

    /// Logs once when writing fails, and once when it works again.
    fn log_result(&self, shared: &Shared, result: io::Result<()>) {
        let mut failure = shared.failure.lock();
        match result {
            Ok(()) if failure.is_none() => {}
            Ok(()) => {
                *failure = None;
                tracing::info!(log = %self.sink, "the access log is written again");
            }
            Err(error) => {
                if failure.is_none() {
                    tracing::warn!(log = %self.sink, %error, "the access log cannot be written: its lines are lost");
                }
                *failure = Some(format!("{}: {error}", self.sink));
            }
        }
    }

    /// Frees memory after high load.
    fn shrink(&mut self, shared: &Shared) {
        self.taken = BufferedLines::default();
        shared.line_buffers.shrink();
    }

    fn reopen(&mut self) {
        if let Sink::File { path, file } = &mut self.sink {
            match open(path) {
                Ok(new) => *file = new,
                Err(error) => tracing::warn!(path = %path.display(), %error, "the access log stays in its old file"),
            }
        }
    }
}

impl fmt::Display for Sink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stdout => f.write_str("stdout"),
            Self::File { path, .. } => path.display().fmt(f),
            #[cfg(test)]
            Self::Test(_) => f.write_str("test"),
        }
    }
}

/// Writes as much of `text` as possible and returns the number of bytes. After a partial line, a new line is started
/// first.
fn write(sink: &mut impl Write, text: &[u8], is_torn: bool) -> (usize, io::Result<()>) {
    if is_torn && let Err(error) = sink.write_all(b"\n") {
        return (0, Err(error));
    }
    let mut at = 0;
    while at < text.len() {
        match sink.write(&text[at..]) {
            Ok(0) => return (at, Err(io::ErrorKind::WriteZero.into())),
            Ok(written) => at += written,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return (at, Err(error)),
        }
    }
    (at, sink.flush())
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).open(path)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::mpsc::{Receiver, Sender, channel};
    use std::time::{Duration, Instant};

    use tempfile::TempDir;

    use super::{MAX_BUFFERED, Sink, *};
    use crate::record::testing::record;

    /// Waits for another thread.
    fn until(what: &str, mut done: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(40);
        while !done() {
            assert!(Instant::now() < deadline, "{what}: not within 40 s");
            std::thread::yield_now();
        }
    }

    fn open() -> (TempDir, PathBuf, AccessLog) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.log");
        let log = AccessLog::try_open(&config::AccessLog::File(path.clone())).unwrap();
        (dir, path, log)
    }

    fn lines(path: &std::path::Path) -> usize {
        std::fs::read_to_string(path).unwrap().lines().count()
    }

    #[test]
    fn lines_are_written_before_the_log_closes() {
        let (_dir, path, log) = open();
        (0..1_000).for_each(|_| log.write(&record()));
        let shared = log.shared.clone();
        drop(log);
        assert_eq!(lines(&path), 1_000);
        assert_eq!((shared.written.load(Relaxed), shared.dropped_full.load(Relaxed)), (1_000, 0));
    }

    #[test]
    fn idle_log_wakes_up() {
        let writer = Writer::new(Sink::Test(Box::new(io::sink())));
        let log = AccessLog::try_start(Writer { idle_interval: Duration::from_hours(1), ..writer }).unwrap();
        until("idle", || log.shared.idle.load(Relaxed));

        log.write(&record());
        until("written", || log.counts().written == 1);
    }

    #[test]
    fn reopened_log_writes_to_a_new_file() {
        let (dir, path, log) = open();
        let moved = dir.path().join("access.log.1");
        log.write(&record());
        until("written", || log.counts().written == 1);
        std::fs::rename(&path, &moved).unwrap();
        log.write(&record());
        log.reopen();
        until("reopened", || path.exists());
        log.write(&record());
        drop(log);
        assert_eq!((lines(&moved), lines(&path)), (2, 1));
    }

    #[test]
    fn unopenable_file_is_an_error_at_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("no/such/directory");
        assert!(AccessLog::try_open(&config::AccessLog::File(path)).is_err());
    }

    /// A disk that blocks until released, and may fail.
    struct Disk {
        entered: Sender<()>,
        go_on: Receiver<io::Result<()>>,
    }

    impl io::Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.entered.send(()).expect("the test waits");
            self.go_on.recv().expect("the test says so")?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn blocked_disk_drops_lines_without_delaying_requests() {
        let (entered, is_entered) = channel();
        let (go, go_on) = channel();
        let log = AccessLog::try_start(Writer::new(Sink::Test(Box::new(Disk { entered, go_on })))).unwrap();
        log.write(&record());
        is_entered.recv().unwrap();
        let mut fit = 0;
        while log.counts().dropped_full == 0 {
            log.write(&record());
            fit += 1;
        }
        fit -= 1;
        let line_bytes = MAX_BUFFERED / fit;
        assert!((100..1_000).contains(&line_bytes), "lines of {line_bytes} bytes");
        assert_eq!(log.counts(), AccessLogCounts { written: 0, dropped_full: 1, dropped_write: 0 });
        assert_eq!(log.failure(), None);
        go.send(Err(io::Error::other("disk full"))).unwrap();
        until("the first line is lost", || log.counts().dropped_write == 1);
        until("it is told", || log.failure().as_deref() == Some("test: disk full; 1 lines are lost"));
        until("the rest is written", || {
            while is_entered.try_recv().is_ok() {
                go.send(Ok(())).unwrap();
            }
            log.counts().written == fit as u64
        });
        until("it is well again", || log.failure().is_none());
    }

    /// Accepts a limited number of bytes.
    struct Full(Vec<u8>, usize);

    impl io::Write for Full {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let fits = bytes.len().min(self.1 - self.0.len());
            self.0.extend_from_slice(&bytes[..fits]);
            if fits == 0 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(fits) }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn partial_line_on_a_full_disk_is_terminated() {
        let mut disk = Full(Vec::new(), 7);
        let (written, result) = write(&mut disk, b"one\ntwo\nthree\n", false);
        assert_eq!((written, result.unwrap_err().kind()), (7, io::ErrorKind::StorageFull));
        disk.1 = 100;
        assert_eq!(write(&mut disk, b"four\n", true).0, 5);
        assert_eq!(disk.0, b"one\ntwo\nfour\n");
    }
}
