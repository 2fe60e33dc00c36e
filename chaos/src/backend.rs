//! Backends whose capacity is known: HTTP/1.1 servers that take time without using the processor, count what reaches them,
//! and fail as they are told. Each is a process of its own, so that it can be killed.

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::Duration;

use crate::binary;
use crate::{Host, Process, Program};

mod mood;
mod next;
mod queue;
mod server;
mod tally;

pub use mood::Mood;
pub use server::{BackendOptions, serve};

/// What a backend can do.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Capacity {
    /// Requests that it works on at a time.
    pub workers: usize,
    /// What a request takes, on average.
    pub mean: Duration,
}

/// A backend of a host, running or not.
#[derive(Debug)]
pub struct Backend {
    program: Program,
    tally: PathBuf,
    control: PathBuf,
    process: Option<Process>,
    host: usize,
}

impl Backend {
    /// Starts one on a host, listening there, such as at `127.0.0.1:9000`, with more arguments of `starling-chaos backend`. It
    /// need not listen yet when this returns.
    #[track_caller]
    pub fn start_on(host: &Host, listen: &str, capacity: Capacity, seed: u64, more: &[&str]) -> Self {
        let (tally, control) = (host.next_file("tally"), host.next_file("mood.sock"));
        let mut program = Program::new(binary::starling_chaos());
        let mean = (capacity.mean.as_secs_f64() * 1000.0).to_string();
        program.args(["backend", "--listen", listen, "--workers", &capacity.workers.to_string(), "--mean-ms", &mean]);
        program.args(["--seed", &seed.to_string()]).arg("--tally").arg(&tally).arg("--control").arg(&control);
        program.args(more);
        let mut backend = Self { program, tally, control, process: None, host: host.number() };
        backend.start_again(host);
        backend
    }

    /// Starts it, again if it was killed.
    #[track_caller]
    pub fn start_again(&mut self, host: &Host) {
        assert_eq!(host.number(), self.host, "a backend stays on its host");
        self.process = None;
        self.process = Some(host.spawn(&self.program));
    }

    /// The number of its host.
    pub const fn host(&self) -> usize {
        self.host
    }

    /// Tells it what is the matter with it. Panics if it does not run.
    #[track_caller]
    pub fn tell(&self, mood: Mood) {
        let told =
            UnixDatagram::unbound().and_then(|socket| socket.send_to(mood.to_string().as_bytes(), &self.control));
        told.unwrap_or_else(|error| panic!("a backend was not told '{mood}': {error}"));
    }

    /// Requests that reached it, of all its lives.
    pub fn reached(&self) -> u64 {
        tally::look(&self.tally)
    }

    /// Ends it at once.
    pub fn kill9(&mut self) {
        self.process = None;
    }

    /// Asks it to end.
    pub fn terminate(&mut self) {
        if let Some(process) = &mut self.process {
            process.terminate();
        }
    }

    /// Has it ended by itself?
    pub fn has_ended(&mut self) -> bool {
        self.process.as_mut().is_none_or(|process| !process.is_running())
    }
}
