//! `starling chaos up`, `down` and `exec`: virtual hosts on this machine.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::Serialize;
use starling_documents::RefusalKind;
use starling_experiment::{HostsFile, HostsKeeper, HostsOptions, VirtualHost, VirtualHosts};
use starling_manifest::{read_one, refuse_file};
use starling_proto::{Finding, duration, joined};

use crate::args::{Global, duration, path};
use crate::failure::{Exit, Failure};
use crate::output::{self, Listing, column};
use crate::runtime::ShutdownSignals;

/// Time that the command of `--exec` has to write its report after a signal.
const EXEC_STOP_TIMEOUT: Duration = Duration::from_secs(40);
/// Polling interval for the end of the `--exec` processes. They are not children of this process, so `wait` does not work.
const EXEC_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub(crate) struct UpArguments {
    /// Zones and services, in YAML or JSON
    #[arg(value_parser = path())]
    file: PathBuf,
    /// Run this shell command on the first host, end the hosts, and exit with its status
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,
    /// Time after which the hosts end by themselves
    #[arg(long = "for", value_name = "TIME", value_parser = duration, default_value = "1h")]
    lifetime: Duration,
    /// Copy the logs of all programs to this directory after the command; if it fails, also their data
    #[arg(long, value_name = "DIR", value_parser = path(), requires = "exec")]
    logs: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct DownArguments {
    /// Copy the logs of all programs to this directory before the hosts end
    #[arg(long, value_name = "DIR", value_parser = path())]
    logs: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct ExecArguments {
    /// Name of the host [default: the first]
    #[arg(long)]
    host: Option<String>,
    /// Program and arguments, or one shell command in quotes
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Serialize)]
struct HostRow {
    name: String,
    zone: String,
    address: Ipv4Addr,
    services: Vec<String>,
}

const HOSTS: Listing<HostRow> = Listing {
    columns: &[
        column("HOST", |host| host.name.clone()),
        column("ZONE", |host| host.zone.clone()),
        column("ADDRESS", |host| host.address.to_string()),
        column("SERVICES", |host| joined(&host.services)),
    ],
    name: |host| host.name.clone(),
    empty: "no hosts",
};

pub(super) async fn up(global: &Global, arguments: &UpArguments) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen_with_hangup()?;
    let file = read_hosts_file(&arguments.file)?;
    let base = directory_of(&arguments.file)?;
    let options = HostsOptions {
        base: &base,
        lifetime: arguments.lifetime,
        is_standing: arguments.exec.is_none(),
        needed_paths: &[],
    };

    let keeper = unless_signalled(&mut signals, HostsKeeper::create(&file, options)).await?;
    let started = unless_signalled(&mut signals, keeper.start(&file)).await;
    let result = match (started, &arguments.exec) {
        (Err(failure), _) => Err(failure),
        (Ok(()), Some(script)) => {
            let command =
                VirtualHosts::shell(Some((&keeper.hosts, &keeper.hosts.all()[0])), &std::env::current_dir()?, script);
            execute(&keeper.hosts, command, arguments.lifetime, &mut signals).await
        }
        (Ok(()), None) => {
            let row = |host: &VirtualHost| HostRow {
                name: host.name.clone(),
                zone: host.zone.clone(),
                address: host.address,
                services: keeper.hosts.services_of(host),
            };
            let rows: Vec<_> = keeper.hosts.all().iter().map(row).collect();
            keeper.detach()?;
            HOSTS.print(global.output, &rows)?;
            eprintln!(
                "the hosts run for {}, or until `starling chaos down`",
                duration::format_compound(arguments.lifetime)
            );
            return Ok(());
        }
    };

    if let Some(directory) = &arguments.logs
        && !matches!(result, Ok(0))
    {
        save_evidence(&keeper.hosts, directory).await;
    } else if let Err(failure) = copy_logs(&keeper.hosts, arguments.logs.as_deref()) {
        output::report_multiline(&Finding::warning(failure.message()));
    }
    drop(keeper);
    match result? {
        0 => Ok(()),
        status => std::process::exit(status),
    }
}

pub(super) fn read_hosts_file(path: &Path) -> Result<HostsFile, Failure> {
    let document = read_one(path)?;
    Ok(HostsFile::read(&document.to_value())
        .map_err(|problems| refuse_file(path, &document, RefusalKind::Invalid, problems))?)
}

/// Ends the programs, and copies the files of the hosts. An error is only a warning, so that it does not hide the verdict.
pub(super) async fn save_evidence(hosts: &VirtualHosts, directory: &Path) {
    if let Err(error) = hosts.save_evidence(directory).await {
        let message = format!("the files of the hosts were not copied to {}: {error:#}", directory.display());
        output::report_multiline(&Finding::warning(message));
    }
}

pub(super) async fn unless_signalled<T>(
    signals: &mut ShutdownSignals,
    task: impl Future<Output = anyhow::Result<T>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        signal = signals.next() => Err(Failure::ended_by(signal, "; the virtual hosts have ended")),
        result = task => result.map_err(|error| Failure::from(error).with_exit(Exit::NotTested)),
    }
}

/// Runs a command of the first host. Returns its exit status, as a shell gives it.
pub(super) async fn execute(
    hosts: &VirtualHosts,
    mut command: Command,
    lifetime: Duration,
    signals: &mut ShutdownSignals,
) -> Result<i32, Failure> {
    command.process_group(0).stdin(Stdio::null());
    let mut child = tokio::process::Command::from(command).spawn()?;
    let group = child.id().map(|id| Pid::from_raw(id.cast_signed())).expect("nobody has waited for it");

    let failure = tokio::select! {
        // As in a shell, a process that a signal has ended gets the status 128 plus the number of the signal.
        status = child.wait() => return Ok(status.map(|status| status.code().unwrap_or(128 + status.signal().unwrap_or(0)))?),
        signal = signals.next() => Failure::ended_by(signal, "; the virtual hosts have ended"),
        () = tokio::time::sleep(lifetime) => {
            let message = format!("the command runs longer than {}", duration::format_compound(lifetime));
            Failure::new(Exit::TimedOut, message, "raise --for")
        }
    };

    let _ = killpg(group, Signal::SIGTERM);
    // The shell exits at once, and its children may need longer.
    let ended = async {
        let _ = child.wait().await;
        while hosts.all()[0].has_process_group(group) {
            tokio::time::sleep(EXEC_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(EXEC_STOP_TIMEOUT, ended).await;
    Err(failure)
}

pub(super) async fn down(arguments: &DownArguments) -> Result<(), Failure> {
    if let Ok(Some(hosts)) = VirtualHosts::find() {
        copy_logs(&hosts, arguments.logs.as_deref())?;
    }
    eprintln!(
        "{}",
        if VirtualHosts::down().await? {
            "the virtual hosts have ended"
        } else {
            "this directory has no virtual hosts"
        }
    );
    Ok(())
}

pub(super) fn exec(ExecArguments { host, command }: &ExecArguments) -> Result<(), Failure> {
    let Some(hosts) = VirtualHosts::find()? else {
        let hint = "`starling chaos up FILE` starts them";
        return Err(Failure::new(Exit::NotFound, "this directory has no virtual hosts", hint));
    };

    let name = host.as_ref().unwrap_or(&hosts.all()[0].name);
    let Some(host) = hosts.host(name) else {
        let hint = format!("known: {}", joined(hosts.all().iter().map(|host| &host.name)));
        return Err(Failure::new(Exit::NotFound, format!("there is no host '{name}'"), hint));
    };

    // A single argument with a space is a shell command, unless a file has that name.
    let is_script = matches!(&command[..], [word] if word.to_string_lossy().contains(' ') && !Path::new(word).exists());
    let shell: &[&str] = if is_script { &["sh", "-c"] } else { &[] };
    replace_process(&hosts, host, shell.iter().map(OsString::from).chain(command.iter().cloned()))
}

/// Runs a command line on a host, in place of this process.
pub(super) fn replace_process(
    hosts: &VirtualHosts,
    host: &VirtualHost,
    words: impl Iterator<Item = OsString>,
) -> Result<(), Failure> {
    Err(Failure::failed(format!("nsenter: {}", hosts.command(host, &std::env::current_dir()?).args(words).exec())))
}

/// The directory in which the commands of a file run: its own, or for stdin the working directory.
pub(super) fn directory_of(file: &Path) -> Result<PathBuf, Failure> {
    Ok(std::path::absolute(file)?.parent().map_or_default(Path::to_owned))
}

fn copy_logs(hosts: &VirtualHosts, directory: Option<&Path>) -> Result<(), Failure> {
    let Some(directory) = directory else { return Ok(()) };
    let failed = |error| Failure::failed(format!("the logs were not copied to {}: {error}", directory.display()));
    hosts.copy_logs(directory).map_err(failed)
}
