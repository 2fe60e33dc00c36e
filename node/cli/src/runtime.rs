//! The async runtime of a command, and the signals that end it.

use std::io;

use futures_util::future::LocalBoxFuture;
use nix::sys::signal::{SIGHUP, SIGINT, SigSet};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// Runs an async command on a single-threaded runtime.
pub(super) fn block_on<T>(task: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    // Without `dyn`, the runtime would be compiled once for each command.
    let task: LocalBoxFuture<'_, _> = Box::pin(task);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(task)
}

/// Keeps SIGHUP pending until [`unblock_signals`]. Call it before any thread starts.
pub(super) fn block_hangup() {
    // Fails only for an invalid argument.
    let _ = SigSet::from(SIGHUP).thread_block();
}

/// Keeps SIGINT pending until [`unblock_signals`]. Call it before any thread starts.
pub(super) fn block_interrupt() {
    let _ = SigSet::from(SIGINT).thread_block();
}

pub(super) fn unblock_interrupt() {
    let _ = SigSet::from(SIGINT).thread_unblock();
}

/// Delivers SIGHUP and SIGINT again, including those that are pending.
pub(super) fn unblock_signals() {
    let _ = (SIGHUP | SIGINT).thread_unblock();
}

/// SIGTERM and SIGINT.
pub(super) struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Option<Signal>,
}

impl ShutdownSignals {
    pub(super) fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: None,
        })
    }

    /// Also SIGHUP, for a command that must clean up when its terminal closes. Under `nohup` that signal stays ignored.
    pub(super) fn listen_with_hangup() -> io::Result<Self> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored =
            status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        // `SigIgn` is the mask of ignored signals. Its lowest bit is SIGHUP.
        let hangup = ignored.is_none_or(|mask| mask & 1 == 0).then(|| signal(SignalKind::hangup())).transpose()?;
        Ok(Self { hangup, ..Self::listen()? })
    }

    /// Waits for a signal and returns its name.
    pub(super) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            Some(()) = async { self.hangup.as_mut()?.recv().await } => "SIGHUP",
        }
    }
}
