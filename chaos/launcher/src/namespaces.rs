//! Network, mount, IPC and UTS namespaces without names. A holder process keeps them, and cleans up when a pipe closes, so that
//! even SIGKILL of their creator leaves nothing behind.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::wait_until;

const ENTRY_TIMEOUT: Duration = Duration::from_mins(1);
/// Script of the holder process. It prints `ready` and waits for the end of its input. Then it kills all processes in its network
/// namespace, and removes the directory `$2`. It refuses to run in `$1`, the namespace of the machine.
///
/// It ignores SIGHUP, which the kernel sends to a stopped process group that becomes orphaned.
const HOLDER: &str = r#"
trap '' HUP
mine=$(readlink /proc/self/ns/net)
[ -n "$mine" ] && [ "$mine" != "$1" ] || exit 1
echo ready
read -r _
for round in 1 2 3 4 5; do
  left=
  for pid in $(find /proc/[0-9]*/ns/net -maxdepth 0 -printf '%l %p\n' 2>/dev/null |
    while IFS=' /' read -r net _ pid _; do [ "$net" != "$mine" ] || echo "$pid"; done); do
    [ "$pid" = $$ ] || ! kill -9 "$pid" 2>/dev/null || left=1
  done
  [ -n "$left" ] || break
done
case "$2" in */starling-*) for round in 1 2 3 4 5; do rm -rf "$2" && break; sleep 0.2; done;; esac
"#;

/// Error in the setup of hosts.
#[derive(Debug, thiserror::Error)]
pub enum HostsError {
    /// A program is missing.
    #[error("'{program}' is missing: install {package}")]
    Missing {
        /// Name of the program.
        program: &'static str,
        /// Debian package that has it.
        package: &'static str,
    },
    /// Namespaces are available neither as root nor in a user namespace.
    #[error(
        "this machine allows no network namespaces ({0}): run as root with CAP_SYS_ADMIN, or allow user namespaces \
         (sysctl kernel.unprivileged_userns_clone=1, kernel.apparmor_restrict_unprivileged_userns=0)"
    )]
    NoNamespaces(String),
    /// A setup step failed.
    #[error("{step} failed: {reason}")]
    Step {
        /// The step.
        step: String,
        /// The step's error output.
        reason: String,
    },
    /// The number of hosts is out of range.
    #[error("a network has 1 to {1} hosts, not {0}")]
    Count(usize, usize),
}

/// The address of namespaces, with which any process of their owner can enter them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NamespaceId {
    holder: u32,
    /// Such as `net:[4026532281]`.
    network: PathBuf,
}

impl NamespaceId {
    /// The directory of the holder below `/proc`.
    pub fn proc_directory(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}", self.holder))
    }

    /// Name of the network namespace, as [`namespace_of`] gives it.
    pub fn network(&self) -> &Path {
        &self.network
    }

    /// Whether this process is in the network namespace. False once it has exited.
    pub fn contains(&self, pid: u32) -> bool {
        namespace_of(pid, "net").as_ref() == Some(&self.network)
    }

    /// Whether the holder still runs.
    pub fn exists(&self) -> bool {
        self.contains(self.holder)
    }

    /// A command in the namespaces. `nsenter` execs the program, so the child's id is the program's.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.holder.to_string(), "--net", "--mount", "--ipc", "--uts"]);
        if namespace_of(self.holder, "user") != namespace_of(std::process::id(), "user") {
            command.args(["--user", "--preserve-credentials"]);
        }
        // A virtual host has its own agent, whichever cluster the user works with.
        command.env_remove("STARLING_KUBE").env("PATH", system_path()).arg("--").arg(program);
        command
    }

    /// Waits until a child of [`Self::command`] is in the namespaces, or has exited. Before that, the holder would not find it.
    pub fn wait_for_entry(&self, pid: u32) {
        // The program may go on into a namespace of its own, and this process may be on the same host.
        let own = namespace_of(std::process::id(), "net");
        wait_until(ENTRY_TIMEOUT, "the program enters its namespaces", || {
            namespace_of(pid, "net").is_none_or(|network| network == self.network || Some(network) != own)
        });
    }

    /// All processes in the network namespace except the holder.
    pub(crate) fn processes(&self) -> Vec<Pid> {
        let is_inside = |pid: &u32| self.exists() && *pid != self.holder && self.contains(*pid);
        let inside = process_ids().filter(is_inside);
        inside.map(|pid| Pid::from_raw(pid.cast_signed())).collect()
    }

    /// Sends SIGKILL to all processes except the holder.
    pub(crate) fn kill_all(&self) {
        for _round in 0..5 {
            let processes = self.processes();
            if processes.is_empty() {
                return;
            }
            for process in processes {
                // The process may have exited meanwhile.
                let _gone = kill(process, Signal::SIGKILL);
            }
        }
    }
}

/// The `PATH` of this process, followed by the directories of `nft` and many servers, which an ordinary user's `PATH` lacks.
pub fn system_path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
    path.push(":/usr/local/sbin:/usr/sbin:/sbin");
    path
}

/// The ids of all processes.
pub fn process_ids() -> impl Iterator<Item = u32> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The namespace of a process, by its kind such as `net`.
pub fn namespace_of(pid: u32, kind: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok()
}

/// The pipe that is the standard input of all holders of a network. When its writer closes, they clean up and exit.
struct Lifeline {
    reader: PipeReader,
    writer: Mutex<Option<PipeWriter>>,
}

/// A network, a mount, an IPC and a UTS namespace, kept by a holder process. A drop also ends those of its siblings.
pub(crate) struct Namespaces {
    pub(crate) id: NamespaceId,
    holder: Child,
    lifeline: Arc<Lifeline>,
    /// True inside a user namespace, false as real root.
    rootless: bool,
}

impl Namespaces {
    /// Creates namespaces as root, or else in a new user namespace. The holder removes `directory` when it exits, because a killed
    /// creator cannot.
    pub(crate) fn first(directory: &Path) -> Result<Self, HostsError> {
        let (reader, writer) = std::io::pipe().map_err(|error| HostsError::NoNamespaces(error.to_string()))?;
        let lifeline = Arc::new(Lifeline { reader, writer: Mutex::new(Some(writer)) });
        let unshare = |flags: &[&str]| {
            let mut command = Command::new("unshare");
            command.args(flags);
            command
        };

        let as_root = || Self::hold(unshare(&[]), &lifeline, false, directory);
        let as_user = || Self::hold(unshare(&["--user", "--map-root-user"]), &lifeline, true, directory);
        if geteuid().is_root() { as_root().or_else(|refused| as_user().map_err(|_| refused)) } else { as_user() }
    }

    /// Creates further namespaces in the same user namespace.
    pub(crate) fn sibling(&self) -> Result<Self, HostsError> {
        Self::hold(self.id.command("unshare"), &self.lifeline, self.rootless, Path::new(""))
    }

    fn hold(
        mut unshare: Command,
        lifeline: &Arc<Lifeline>,
        rootless: bool,
        directory: &Path,
    ) -> Result<Self, HostsError> {
        let refused = |error: std::io::Error| HostsError::NoNamespaces(error.to_string());
        let outside = fs::read_link("/proc/self/ns/net").map_err(refused)?;
        unshare
            .args([
                "--net",
                "--mount",
                "--ipc",
                "--uts",
                "--propagation",
                "private",
                "--",
                "sh",
                "-c",
                HOLDER,
                "holder",
            ])
            .arg(outside)
            .arg(directory)
            .process_group(0)
            .stdin(lifeline.reader.try_clone().map_err(refused)?)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut holder = spawn(&mut unshare, "unshare", "util-linux")?;

        let mut line = String::new();
        let _read = holder.stdout.take().map(|out| BufReader::new(out).read_line(&mut line));
        if line == "ready\n"
            && let Some(network) = namespace_of(holder.id(), "net")
        {
            let id = NamespaceId { holder: holder.id(), network };
            return Ok(Self { id, holder, lifeline: Arc::clone(lifeline), rootless });
        }

        let output = holder.wait_with_output().map_err(refused)?;
        Err(HostsError::NoNamespaces(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }

    /// The holders of this and all sibling namespaces exit when the result is closed.
    pub(crate) fn take_lifeline(&self) -> Option<PipeWriter> {
        self.lifeline.writer.lock().take()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.holder.id()
    }

    pub(crate) const fn is_rootless(&self) -> bool {
        self.rootless
    }

    /// Runs a batch of ip(8) commands.
    pub(crate) fn batch(&self, lines: &str) -> Result<(), HostsError> {
        self.run_with_input("ip", &["-batch", "-"], lines)
    }

    pub(crate) fn run_with_input(
        &self,
        program: &'static str,
        arguments: &[&str],
        input: &str,
    ) -> Result<(), HostsError> {
        let mut command = self.id.command(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = spawn(&mut command, "nsenter", "util-linux")?;
        // An early exit shows in the exit status.
        let _sent = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));

        let step = || format!("{program} {}\n{input}", arguments.join(" "));
        let failed = |reason: String| HostsError::Step { step: step(), reason };
        let output = child.wait_with_output().map_err(|error| failed(error.to_string()))?;
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        if output.status.success() {
            return Ok(());
        }
        if stderr.contains("No such file or directory") && stderr.contains("failed to execute") {
            let package = if program == "nft" { "nftables" } else { "iproute2" };
            return Err(HostsError::Missing { program, package });
        }
        Err(failed(stderr))
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        drop(self.take_lifeline());
        if let Err(error) = self.holder.wait() {
            eprintln!("cannot release namespaces: {error}");
        }
    }
}

fn spawn(command: &mut Command, program: &'static str, package: &'static str) -> Result<Child, HostsError> {
    command.spawn().map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => HostsError::Missing { program, package },
        _ => HostsError::Step { step: program.to_owned(), reason: error.to_string() },
    })
}
