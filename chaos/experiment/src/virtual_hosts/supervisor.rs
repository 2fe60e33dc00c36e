//! The parent process of each program on a virtual host. It adopts the processes that leave their session or outlive
//! their parent, so that all of them are its descendants. And it records how the program has ended.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fmt};

use anyhow::Context;
use nix::errno::Errno;
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, wait};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use starling_proto::clock;

use super::host::PRIVATE_DIRECTORY;
use super::process_tree;
use crate::shell::tail;

/// Variable with the [`Supervised`] program. If it were an argument, `pkill -f` in a step would also hit the supervisor.
const PROGRAM_VARIABLE: &str = "CHAOS_SUPERVISED";
/// An error shows this many lines of the log of a program, out of this many bytes.
const LOG_TAIL_LINES: usize = 15;
const LOG_TAIL_BYTES: u64 = 8 << 10;

/// The files of a program in the directory of its host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ProgramFiles {
    pub(super) directory: PathBuf,
    pub(super) name: String,
}

impl ProgramFiles {
    pub(super) fn log(&self) -> PathBuf {
        self.directory.join(format!("{}.log", self.name))
    }

    /// The file with the id of the program's first process.
    pub(super) fn pid(&self) -> PathBuf {
        self.path("pid")
    }

    /// The file with the id of the supervisor.
    pub(super) fn supervisor(&self) -> PathBuf {
        self.path("supervisor")
    }

    /// Exists while a step ends the program.
    pub(super) fn stop_marker(&self) -> PathBuf {
        self.path("stops")
    }

    /// The exits that no step has caused, oldest first.
    pub(super) fn exits(&self) -> Vec<Exit> {
        let lines = fs::read_to_string(self.path("exits")).unwrap_or_default();
        lines.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    pub(super) fn log_tail(&self) -> String {
        let log = File::open(self.log()).and_then(|log| tail(&log, LOG_TAIL_BYTES)).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    fn record_exit(&self, pid: Pid, status: ExitStatus) -> anyhow::Result<()> {
        let exit = Exit { at: clock::now_millis(), pid: pid.as_raw(), status, log: self.log_tail() };
        let mut exits = File::options().create(true).append(true).open(self.path("exits"))?;
        Ok(exits.write_all(format!("{}\n", serde_json::to_string(&exit)?).as_bytes())?)
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.directory.join(PRIVATE_DIRECTORY).join(format!("{}.{extension}", self.name))
    }
}

/// An exit of a program that no step has caused.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Exit {
    /// In Unix milliseconds.
    pub(crate) at: u64,
    /// The id of the program's first process, which tells its starts apart.
    pub(super) pid: i32,
    pub(crate) status: ExitStatus,
    /// The last lines of its log.
    pub(crate) log: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ExitStatus {
    Code(i32),
    Signal(i32),
}

impl ExitStatus {
    pub(crate) const SUCCESS: Self = Self::Code(0);

    /// Whether a command such as `kill` or `shutdown` ends a program like this. A shell adds 128 to the signal.
    pub(crate) fn may_be_requested(self) -> bool {
        let signal = match self {
            Self::SUCCESS => return true,
            Self::Code(code) => code - 128,
            Self::Signal(signal) => signal,
        };
        matches!(Signal::try_from(signal), Ok(Signal::SIGKILL | Signal::SIGTERM | Signal::SIGINT))
    }
}

impl fmt::Display for ExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Code(code) => write!(f, "exit status: {code}"),
            Self::Signal(number) => match Signal::try_from(number) {
                Ok(signal) => write!(f, "{signal}"),
                Err(_) => write!(f, "signal {number}"),
            },
        }
    }
}

/// The program that a supervisor runs.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Supervised {
    pub(super) files: ProgramFiles,
    pub(super) program: String,
    pub(super) arguments: Vec<String>,
}

impl Supervised {
    /// Hands the program to the command that starts the supervisor.
    pub(super) fn pass_to(&self, command: &mut Command) -> serde_json::Result<()> {
        command.env(PROGRAM_VARIABLE, serde_json::to_string(self)?);
        Ok(())
    }
}

/// Runs the program that the environment names, and returns when all its processes have ended.
pub(super) fn supervise() -> anyhow::Result<()> {
    let Supervised { files, program, arguments } = serde_json::from_str(&env::var(PROGRAM_VARIABLE)?)?;
    set_child_subreaper(true)?;

    let mut command = Command::new(&program);
    command.args(arguments).env_remove(PROGRAM_VARIABLE).process_group(0);
    let first = Pid::from_raw(command.spawn().context(program)?.id().cast_signed());
    fs::write(files.pid(), first.to_string())?;

    // A first process that exits with 0 may have left a daemon. The last process then gives the result.
    let mut result = ExitStatus::SUCCESS;
    let mut has_crashed = false;
    loop {
        let (process, status) = match wait() {
            Ok(WaitStatus::Exited(process, code)) => (process, ExitStatus::Code(code)),
            Ok(WaitStatus::Signaled(process, signal, _)) => (process, ExitStatus::Signal(signal as i32)),
            Err(Errno::ECHILD) => break,
            Ok(_) | Err(_) => continue,
        };

        result = status;
        if process == first && status != ExitStatus::SUCCESS && !files.stop_marker().exists() {
            files.record_exit(first, status)?;
            has_crashed = true;
        }

        // Processes that a crashed program leaves behind would hold its ports at the next start.
        if has_crashed {
            process_tree::signal_all(Pid::this(), Signal::SIGKILL);
        }
    }

    if has_crashed || files.stop_marker().exists() { Ok(()) } else { files.record_exit(first, result) }
}
