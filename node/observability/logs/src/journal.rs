//! Follows one systemd unit through a `journalctl` child process.

use std::io::{self, Read};
use std::mem::take;
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use serde::{Deserialize, Serialize};
use starling_proto::Finding;

use crate::access::join_group_hint;
use crate::line::RawLine;
use crate::records::{Loss, RETENTION, Sink, extend_line};

/// Capacity of the pipe. It limits what `journalctl` can write between two polls, and thereby its CPU time.
const PIPE_BYTES: i32 = 1 << 20;
const MAX_STDERR_BYTES: u64 = 4096;
/// Bytes in one poll that mean a backlog, and the number of such polls in a row after which the delay is checked.
const BACKLOG_BYTES: usize = 48 << 10;
const MAX_BACKLOG_POLLS: u32 = 150;
/// Delay in milliseconds above which a lasting backlog is skipped.
const MAX_DELAY: u64 = 10_000;
/// Maximum number of polls between two starts of a failing `journalctl`, and between two checks of an unknown unit.
const MAX_RETRY_POLLS: u32 = 150;

/// Command lines of the programs of systemd.
#[derive(Debug, Clone)]
pub(crate) struct Programs {
    pub(crate) journalctl: Vec<String>,
    pub(crate) systemctl: Vec<String>,
}

impl Default for Programs {
    fn default() -> Self {
        Self { journalctl: vec!["journalctl".into()], systemctl: vec!["systemctl".into()] }
    }
}

/// A child process with non-blocking pipes. It is killed on drop.
struct Process(Child);

impl Process {
    fn start(program: &[String], arguments: &[&str]) -> io::Result<Self> {
        let mut command = Command::new(&program[0]);
        // Messages must be in English, and the child must not see the agent's NOTIFY_SOCKET.
        command
            .args(&program[1..])
            .args(arguments)
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        let process = Self(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?);
        for pipe in process.0.stdout.iter().map(AsFd::as_fd).chain(process.0.stderr.iter().map(AsFd::as_fd)) {
            fcntl(pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }
        Ok(process)
    }

    fn has_ended(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The text that is waiting in a pipe.
fn waiting_text(pipe: Option<impl Read>) -> String {
    let mut bytes = Vec::new();
    // The bytes before `WouldBlock` are kept.
    let _ = pipe.map(|pipe| pipe.take(MAX_STDERR_BYTES).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The cursor and time of the last stored entry. Before the first entry: no cursor, and the time at which the unit was
/// configured.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct JournalPosition {
    cursor: String,
    micros: u64,
}

impl JournalPosition {
    /// Entries of all units between this one and `next`, by the sequence numbers in the cursors; 1 if unknown.
    fn entries_until(&self, next: &Self) -> u64 {
        let sequence = |cursor: &str| {
            let (id, rest) = cursor.split_once(";i=")?;
            Some((id.to_owned(), u64::from_str_radix(rest.split(';').next()?, 16).ok()?))
        };
        match (sequence(&self.cursor), sequence(&next.cursor)) {
            (Some((id, from)), Some((next_id, to))) if id == next_id => to.saturating_sub(from).saturating_sub(1),
            _ => 1,
        }
    }
}

#[derive(Default)]
pub(crate) struct Entry {
    position: JournalPosition,
    priority: Option<u8>,
    pub(crate) message: Vec<u8>,
}

/// Parser of the journal export format: fields as `NAME=text\n` or as `NAME\n`, length, bytes, `\n`.
#[derive(Default)]
pub(crate) struct Export {
    entry: Entry,
    field: Vec<u8>,
    state: FieldState,
}

#[derive(Default)]
enum FieldState {
    #[default]
    Text,
    Length(Vec<u8>),
    /// Remaining bytes.
    Binary(usize),
}

impl Export {
    /// Consumes `bytes` up to the end of the next entry.
    pub(crate) fn next_entry(&mut self, bytes: &mut &[u8]) -> Option<Entry> {
        while !bytes.is_empty() {
            match &mut self.state {
                FieldState::Length(length) => {
                    length.push(*bytes.split_off_first()?);
                    if let Ok(length) = length[..].try_into() {
                        self.state = FieldState::Binary(u64::from_le_bytes(length).try_into().unwrap_or(usize::MAX));
                    }
                }
                FieldState::Binary(0) => self.state = FieldState::Text,
                FieldState::Binary(remaining) => {
                    let part = bytes.split_off(..bytes.len().min(*remaining))?;
                    *remaining -= part.len();
                    extend_line(&mut self.field, part);
                }
                FieldState::Text => {
                    let end = memchr::memchr(b'\n', bytes).unwrap_or(bytes.len());
                    extend_line(&mut self.field, bytes.split_off(..end)?);
                    bytes.split_off_first()?;
                    if self.field.is_empty() {
                        return Some(take(&mut self.entry));
                    }
                    self.end_field();
                }
            }
        }
        None
    }

    fn end_field(&mut self) {
        // A name without `=` begins a binary field, whose length follows.
        if self.field.iter().all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_')) {
            self.field.push(b'=');
            self.state = FieldState::Length(Vec::new());
            return;
        }

        let text = |name: &[u8]| str::from_utf8(self.field.strip_prefix(name)?).ok();
        if let Some(message) = self.field.strip_prefix(b"MESSAGE=") {
            self.entry.message = message.into();
        } else if let Some(cursor) = text(b"__CURSOR=") {
            self.entry.position.cursor = cursor.into();
        } else if let Some(micros) = text(b"__REALTIME_TIMESTAMP=") {
            self.entry.position.micros = micros.parse().unwrap_or(0);
        } else if let Some(priority) = text(b"PRIORITY=") {
            self.entry.priority = priority.parse().ok();
        }
        self.field.clear();
    }
}

/// Follows one unit.
pub(crate) struct Journal {
    unit: String,
    programs: Programs,
    position: JournalPosition,
    reader: Option<(Process, Export)>,
    stderr: String,
    /// Set until a restarted `journalctl` delivers its first entry. If that is not the last stored entry, the entries
    /// between the two count as lost for this reason.
    gap: Option<Loss>,
    /// Time in microseconds at which the next process starts, instead of the cursor.
    skip_to: Option<u64>,
    /// Ends of `journalctl` since the last new entry.
    failures: u32,
    /// Polls until `journalctl` is started again. While it runs: polls until the last problem is cleared.
    polls_until_start: u32,
    backlog_polls: u32,
    unit_check: Option<Process>,
    polls_until_unit_check: Option<u32>,
    is_unit_unknown: bool,
    problem: Option<Finding>,
}

impl Journal {
    pub(crate) fn new(unit: &str, programs: Programs, saved: Option<JournalPosition>, now: u64) -> Self {
        Self {
            unit: unit.into(),
            programs,
            position: saved.unwrap_or(JournalPosition { cursor: String::new(), micros: now * 1000 }),
            reader: None,
            stderr: String::new(),
            gap: None,
            skip_to: None,
            failures: 0,
            polls_until_start: 0,
            backlog_polls: 0,
            unit_check: None,
            polls_until_unit_check: Some(0),
            is_unit_unknown: false,
            problem: None,
        }
    }

    pub(crate) fn position(&self) -> JournalPosition {
        self.position.clone()
    }

    pub(crate) fn problem(&self) -> Option<Finding> {
        if self.problem.is_some() || !self.is_unit_unknown {
            return self.problem.clone();
        }

        let hint = "find its name with `systemctl list-units --all`";
        Some(Finding::warning(format!("systemd has no unit {}", self.unit)).with_hint(hint))
    }

    pub(crate) fn poll(&mut self, sink: &mut Sink<'_>) {
        self.check_unit();
        let Some((mut process, mut export)) = self.reader.take() else { return self.start(sink.now) };

        let mut buffer = [0; 16 << 10];
        let mut bytes = 0;
        let mut has_ended = false;
        while sink.cost < sink.max_cost && !has_ended {
            let Some(Ok(length)) = process.0.stdout.as_mut().map(|pipe| pipe.read(&mut buffer)) else { break };
            has_ended = length == 0;
            bytes += length;
            sink.cost += length;
            let mut rest = &buffer[..length];
            while let Some(entry) = export.next_entry(&mut rest) {
                self.store(entry, sink);
            }
        }

        let message = waiting_text(process.0.stderr.as_mut());
        if !message.is_empty() {
            self.stderr = message;
            self.problem = self.problem.take().or_else(|| self.access_problem());
        }

        self.backlog_polls = if bytes >= BACKLOG_BYTES { self.backlog_polls.saturating_add(1) } else { 0 };
        if has_ended {
            self.plan_restart(sink.now);
        } else if self.backlog_polls > MAX_BACKLOG_POLLS && self.position.micros / 1000 + MAX_DELAY < sink.now {
            self.skip_to = Some(sink.now * 1000);
            self.gap = Some(Loss::RateLimit);
            self.backlog_polls = 0;
        } else {
            if self.stderr.is_empty() && self.polls_until_start == 0 {
                self.problem = None;
            }
            self.polls_until_start = self.polls_until_start.saturating_sub(1);
            self.reader = Some((process, export));
        }
    }

    fn start(&mut self, now: u64) {
        if self.polls_until_start > 0 {
            self.polls_until_start -= 1;
            return;
        }

        let oldest = now.saturating_sub(RETENTION) * 1000;
        let is_recent = self.position.micros >= oldest;
        let has_cursor = is_recent && !self.position.cursor.is_empty();
        // With a unit, `--after-cursor` skips one entry too many if that of the cursor is gone (systemd issue 30288).
        let from = if has_cursor && self.skip_to.is_none() {
            format!("--cursor={}", self.position.cursor)
        } else {
            let micros = self.skip_to.unwrap_or(self.position.micros).max(oldest);
            format!("--since=@{}.{:06}", micros / 1_000_000, micros % 1_000_000)
        };
        self.gap = self.gap.or(has_cursor.then_some(Loss::JournalGap));
        self.stderr.clear();

        // `--follow` alone shows the last ten entries of the current boot.
        let follow = ["--follow", "--no-tail", "--boot=all"];
        let output = ["--all", "--output=export", "--output-fields=MESSAGE,PRIORITY"];
        let unit = format!("--unit={}", self.unit);
        match Process::start(&self.programs.journalctl, &[follow.as_slice(), &output, &[&unit, &from]].concat()) {
            Ok(process) => {
                // A smaller pipe only lowers the maximum rate.
                let _ = process.0.stdout.as_ref().map(|pipe| fcntl(pipe, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES)));
                self.reader = Some((process, Export::default()));
                // The last problem stays until this process has run for some polls.
                self.polls_until_start = if self.problem.is_some() { 10 } else { 0 };
            }
            Err(error) => {
                let hint = "install systemd's journalctl, or set `log` to the path of the program's log files";
                self.problem = Some(Finding::warning(format!("cannot run journalctl: {error}")).with_hint(hint));
                self.polls_until_start = MAX_RETRY_POLLS;
            }
        }
    }

    fn store(&mut self, entry: Entry, sink: &mut Sink<'_>) {
        if entry.position.cursor.is_empty() {
            return;
        }

        let gap = self.gap.take();
        if entry.position.cursor == self.position.cursor {
            return;
        }

        if let Some(loss) = gap {
            sink.count(loss, self.position.entries_until(&entry.position));
        }

        let message = entry.message.strip_suffix(b"\n").unwrap_or(&entry.message);
        sink.push(entry.position.micros / 1000, entry.priority.unwrap_or(RawLine::DEFAULT_PRIORITY), message);
        sink.has_moved = true;
        self.position = entry.position;
        // A new entry shows that `journalctl` works, and that the unit exists.
        self.skip_to = None;
        self.failures = 0;
        self.problem = None;
        self.is_unit_unknown = false;
        self.polls_until_unit_check = None;
        self.unit_check = None;
    }

    fn plan_restart(&mut self, now: u64) {
        self.failures = self.failures.saturating_add(1);
        self.polls_until_start = (2_u32.saturating_pow(self.failures - 1) - 1).min(MAX_RETRY_POLLS);
        self.problem = self.access_problem();
        if self.failures == 1 || self.problem.is_some() {
            return;
        }

        let cause = self.stderr.lines().last().unwrap_or("no message");
        self.problem =
            Some(Finding::warning(format!("journalctl ended: {cause}")).with_hint("run `journalctl --verify`"));
        // The entry after the cursor is unreadable. Start after it: by 1 ms at first, ten times as far at each failure.
        if cause.contains("Bad message") || cause.contains("cursor") {
            let step = 10_u64.saturating_pow(self.failures.saturating_add(1));
            self.skip_to = Some(self.position.micros.saturating_add(step).min(now * 1000));
        }
    }

    /// Without rights, `journalctl` may keep running and show only the entries of the agent's own user.
    fn access_problem(&self) -> Option<Finding> {
        if ["insufficient permissions", "not seeing messages", "Permission denied"]
            .iter()
            .any(|text| self.stderr.contains(text))
        {
            let text =
                format!("cannot read the journal of {}: the agent is not in the group systemd-journal", self.unit);
            return Some(Finding::warning(text).with_hint(join_group_hint("systemd-journal")));
        }

        let hint = "check `Storage=` in journald.conf; in a container, mount /var/log/journal and /etc/machine-id";
        self.stderr
            .contains("No journal files were found")
            .then(|| Finding::warning("there are no journal files").with_hint(hint))
    }

    /// Queries systemd for the unit until the unit is known or has written an entry.
    fn check_unit(&mut self) {
        if let Some(mut check) = self.unit_check.take_if(Process::has_ended) {
            self.is_unit_unknown = waiting_text(check.0.stdout.as_mut()).trim() == "LoadState=not-found";
            self.polls_until_unit_check = self.is_unit_unknown.then_some(MAX_RETRY_POLLS);
        }
        if self.polls_until_unit_check == Some(0) {
            let arguments = ["show", "--property=LoadState", "--", &self.unit];
            self.unit_check = Process::start(&self.programs.systemctl, &arguments).ok();
        }
        self.polls_until_unit_check = self.polls_until_unit_check.and_then(|polls| polls.checked_sub(1));
    }
}
