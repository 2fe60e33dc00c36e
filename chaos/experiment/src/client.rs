//! A long-lived client of a store: a user's program that reads requests from its standard input, and prints the answers.

mod protocol;

use std::fs::File;
use std::io::{self, Write as _};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use starling_proto::duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) use self::protocol::Answer;
use crate::scenario::Probe;
use crate::shell::{Group, MAX_PARSED_MIB, file_name, last_lines, tail};
use crate::virtual_hosts::VirtualHost;
use crate::workplace::Workplace;

/// Minimum timeout of the first request of a process, which has yet to start and connect.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum timeout of a `list` request.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// A client that exits this often before its first answer is broken.
const MAX_EXITS_BEFORE_ANSWER: usize = 3;
/// A client that prints an ordinary line such as `1 row` must not be taken to answer a request.
const FIRST_REQUEST_NUMBER: u64 = 10_001;
/// An error is taken from this many bytes at the end of the log.
const LOG_TAIL_BYTES: u64 = 4 << 10;

/// The first fault of a client that makes its probe useless.
#[derive(Default)]
pub(crate) struct ClientFailure {
    cause: OnceLock<String>,
    is_set: CancellationToken,
}

impl ClientFailure {
    pub(crate) fn set(&self, cause: String) {
        self.cause.get_or_init(|| cause);
        self.is_set.cancel();
    }

    pub(crate) async fn wait(&self) -> String {
        self.is_set.cancelled().await;
        self.cause.get().cloned().unwrap_or_default()
    }
}

/// One copy of a probe's `client` command. Its process starts with the first request, and again after it has ended.
pub(crate) struct Client {
    /// Position among all clients of the probe.
    pub(crate) index: usize,
    /// The host and the number of the copy, such as `a-1/2`.
    pub(crate) name: String,
    pub(crate) host: Option<VirtualHost>,
    probe: Probe,
    workplace: Arc<Workplace>,
    failure: Arc<ClientFailure>,
    /// Gets the standard error, and each line of the standard output that answers no request.
    log: File,
    state: Mutex<State>,
    /// Processes that have exited by themselves.
    pub(crate) exits: AtomicUsize,
    /// Processes that were killed, because they did not answer in time.
    pub(crate) timeouts: AtomicUsize,
}

struct State {
    /// A request takes the process out while it waits, so a cancelled request ends it.
    process: Option<Process>,
    next_start: Instant,
    next_number: u64,
    has_answered: bool,
}

struct Process {
    _group: Option<Group>,
    _child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

/// The exclusive use of a client for one request.
pub(crate) struct Connection<'c> {
    client: &'c Client,
    state: MutexGuard<'c, State>,
}

impl Client {
    /// `copy`: the number of the client on its host, from 1.
    pub(crate) fn new(
        probe: &Probe,
        host: Option<&VirtualHost>,
        copy: usize,
        index: usize,
        workplace: &Arc<Workplace>,
        failure: &Arc<ClientFailure>,
    ) -> io::Result<Self> {
        let log = match host {
            Some(host) => {
                let path = host.directory.join(format!("client-{}-{copy}.log", file_name(&probe.name)));
                File::options().create(true).read(true).append(true).open(path)?
            }
            None => tempfile::tempfile()?,
        };

        let state =
            State { process: None, next_start: Instant::now(), next_number: FIRST_REQUEST_NUMBER, has_answered: false };
        Ok(Self {
            index,
            name: format!("{}/{copy}", host.map_or("local", |host| &host.name)),
            host: host.cloned(),
            probe: probe.clone(),
            workplace: Arc::clone(workplace),
            failure: Arc::clone(failure),
            log,
            state: Mutex::new(state),
            exits: AtomicUsize::new(0),
            timeouts: AtomicUsize::new(0),
        })
    }

    pub(crate) fn host_name(&self) -> Option<String> {
        self.host.as_ref().map(|host| host.name.clone())
    }

    /// Waits until the client can take a request.
    pub(crate) async fn connect(&self) -> Connection<'_> {
        let state = self.state.lock().await;
        if state.process.is_none() {
            sleep_until(state.next_start).await;
        }
        Connection { client: self, state }
    }

    fn spawn(&self) -> io::Result<Process> {
        let script = self.probe.client.as_deref().unwrap_or_default();
        let mut command = tokio::process::Command::from(self.workplace.shell(self.host.as_ref(), script));
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(self.log.try_clone()?);

        let mut child = command.spawn()?;
        let (input, output) = child.stdin.take().zip(child.stdout.take()).expect("both are pipes");
        Ok(Process { _group: Group::of(&child), _child: child, input, output: BufReader::new(output) })
    }

    /// Sends a request, and reads up to its answer. Returns `None` if the process has exited.
    async fn exchange(&self, process: &mut Process, number: u64, request: &str) -> Option<Answer> {
        process.input.write_all(format!("{number} {request}\n").as_bytes()).await.ok()?;

        loop {
            let mut line = Vec::new();
            let length = (&mut process.output).take(MAX_PARSED_MIB << 20).read_until(b'\n', &mut line).await.ok()?;
            if length as u64 == MAX_PARSED_MIB << 20 {
                return Some(self.give_up(&format!("prints a line of more than {MAX_PARSED_MIB} MiB")));
            }

            // A process that is killed may leave half a line, which would look like another answer.
            if line.last() == Some(&b'\n') {
                match Answer::parse(&String::from_utf8_lossy(&line), number, request) {
                    Ok(Some(answer)) => return Some(answer),
                    Ok(None) => {}
                    Err(malformed) => return Some(self.give_up(&malformed.to_string())),
                }
            }

            // The log is only evidence, so a full disk does not end the run.
            let _ = (&self.log).write_all(&line);
            if length == 0 {
                return None;
            }
        }
    }

    /// Ends the run, because the client is broken.
    fn give_up(&self, problem: &str) -> Answer {
        let cause = format!("client {} of probe {} {problem}", self.name, self.probe.name);
        self.failure.set(cause.clone());
        Answer::Unknown(cause)
    }
}

impl Connection<'_> {
    /// Sends a request without its number, such as `read KEY`.
    pub(crate) async fn request(&mut self, request: &str) -> Answer {
        let client = self.client;
        let number = self.state.next_number;
        self.state.next_number += 1;

        let mut limit = client.probe.timeout();
        if request.starts_with("list ") {
            limit = limit.max(LIST_TIMEOUT);
        }
        let mut process = if let Some(process) = self.state.process.take() {
            process
        } else {
            limit = limit.max(FIRST_REQUEST_TIMEOUT);
            match client.spawn() {
                Ok(process) => process,
                Err(error) => return client.give_up(&format!("cannot be started: {error}")),
            }
        };

        match timeout(limit, client.exchange(&mut process, number, request)).await {
            Ok(Some(answer)) => {
                self.state.process = Some(process);
                self.state.has_answered = true;
                answer
            }
            Ok(None) => self.on_exit(),
            Err(_) => {
                client.timeouts.fetch_add(1, Relaxed);
                let hint = if self.state.has_answered { "" } else { "; does the client flush its output?" };
                Answer::Unknown(format!("no answer within {}{hint}", duration::format_compound(limit)))
            }
        }
    }

    fn on_exit(&mut self) -> Answer {
        let client = self.client;
        self.state.next_start = Instant::now() + RESTART_DELAY;
        let exits = client.exits.fetch_add(1, Relaxed) + 1;

        let output = last_lines(&tail(&client.log, LOG_TAIL_BYTES).unwrap_or_default());
        let output = if output.is_empty() { output } else { format!(": {output}") };
        if exits >= MAX_EXITS_BEFORE_ANSWER && !self.state.has_answered {
            return client.give_up(&format!("has exited {exits} times before its first answer{output}"));
        }
        Answer::Unknown(format!("the client has exited{output}"))
    }
}
