//! `starling agent`: runs the node as a process, with its signals and its notifications to systemd.
//!
//! During a restart, the old process "parks" its open connections: it leaves the sockets in systemd's file descriptor store
//! as a `Parcel`, from which the new process resumes them.

use std::path::Path;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use sd_notify::NotifyState;
use starling_agent::{
    ConfigSource, Cut, Node, PARCEL_VERSION, Parcel, Programs, StartError, Stopped, Successor, Unfinished,
};
use starling_config::{self as config, Config, ConfigError, Host, Loaded, Sources};
use starling_host::fd_limit;
use starling_host::fd_store::FdStore;
use starling_identity::{Identity, IdentityFiles};
use starling_kubernetes::sidecar::SidecarOptions;
use starling_proto::NodeId;
use tokio::signal::unix::{SignalKind, signal};
use tracing_appender::non_blocking::WorkerGuard;

use crate::args::Configuration;
use crate::failure::{Exit, Failure};
use crate::log::start_log;
use crate::runtime::{ShutdownSignals, block_interrupt, block_on, unblock_interrupt, unblock_signals};
use crate::{configuration, join};

/// Time that systemd allows beyond the drain timeout, to leave the mesh and write the state.
const STOP_MARGIN: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    configuration: Configuration,
    /// Join with this token first, if the host has no identity yet; `-` reads it from stdin
    #[arg(long, value_name = "TOKEN", env = "STARLING_JOIN", hide_env_values = true)]
    join: Option<String>,
    #[command(flatten)]
    sidecar: SidecarOptions,
    /// Only tell by the exit code whether this binary resumes connections that were parked in this format
    #[arg(long, value_name = "FORMAT", hide = true)]
    resumes: Option<u32>,
}

pub(super) fn run(Arguments { configuration, join, sidecar, resumes }: Arguments) -> Result<(), Failure> {
    // `--resumes` is the query of `installed_successor`: only the exit code matters, and no agent starts.
    match resumes {
        Some(PARCEL_VERSION) => return Ok(()),
        Some(format) => return Err(Failure::new(Exit::Failed, format!("format {format} is unknown"), "")),
        None => {}
    }

    join::hide_token(join.as_deref());

    // Take the parked connections first, so that a failed start resets them. SIGINT announces another restart, and stays
    // blocked until this process can pass the connections on.
    block_interrupt();
    let parked = FdStore::take_parcel();
    if parked.is_none() {
        unblock_interrupt();
    }

    let start_sidecar = Box::new(|node: &Node| {
        sidecar.start(node.workloads());
        Ok(())
    });
    block_on(serve(Programs::Host, prepare(configuration.sources(), join.as_deref())?, start_sidecar, parked))
}

/// Starts the tasks that only some agents have.
pub(super) type OnStart = Box<dyn FnOnce(&Node) -> Result<(), Failure>>;

/// Runs an agent that serves no programs of its host.
pub(super) fn run_in_pod(sources: Sources, on_start: OnStart) -> Result<(), Failure> {
    block_on(serve(Programs::Pods, prepare(sources, None)?, on_start, None))
}

fn prepare(sources: Sources, token: Option<&str>) -> Result<Prepared, Failure> {
    let host = Host::detect();
    let config = config::load(&sources, &host)?.config;
    let unwritten = block_on(join::before_start(&config, token))?;
    Prepared::new(sources, host, unwritten)
}

/// A valid configuration with its identity. The log has started.
pub(super) struct Prepared {
    loaded: Loaded,
    identity: Identity,
    /// Files of the identity that are not on disk.
    unwritten: IdentityFiles,
    config_source: ConfigSource,
    log_writer: WorkerGuard,
}

impl Prepared {
    /// Validates first, so that an invalid file never causes a partial start. `host` is detected once, so that a reload
    /// only applies explicit changes.
    pub(super) fn new(sources: Sources, host: Host, unwritten: IdentityFiles) -> Result<Self, Failure> {
        let read = move |unwritten: &IdentityFiles| {
            let mut loaded = config::load(&sources, &host)?;
            let identity = configuration::load_identity(&mut loaded, unwritten)?;
            Ok::<_, ConfigError>((loaded, identity))
        };
        let (loaded, identity) = read(&unwritten)?;

        let (log_writer, set_log_level) = start_log(loaded.config.log.level);
        log_start(&loaded, &identity);
        fd_limit::raise_fd_limit();

        let config_source = ConfigSource { read: Box::new(read), set_log_level: Box::new(set_log_level) };
        Ok(Self { loaded, identity, unwritten, config_source, log_writer })
    }

    pub(super) const fn loaded(&self) -> &Loaded {
        &self.loaded
    }

    /// Reads the identity again, in case it was renewed since [`Prepared::new`].
    pub(super) fn update_identity(&mut self) {
        if let Ok((_, identity)) = (self.config_source.read)(&self.unwritten) {
            self.identity = identity;
        }
    }

    /// Starts the node. The guard flushes the log when it is dropped.
    pub(super) async fn start(
        self,
        programs: Programs,
        parked: Option<Parcel>,
    ) -> Result<(Node, WorkerGuard), Failure> {
        let node = Node::start(programs, &self.loaded, self.identity, parked).await?;
        node.reload_with(self.config_source);
        if !self.unwritten.is_empty() {
            node.write_identity(self.unwritten);
        }
        Ok((node, self.log_writer))
    }
}

/// Logs names and addresses first: they explain most problems, and waiting for seeds can take seconds.
fn log_start(loaded: &Loaded, identity: &Identity) {
    loaded.log_warnings();
    let Config { node, mesh, .. } = &loaded.config;
    let seeds = mesh.seeds.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let seeds = if seeds.is_empty() { "none" } else { &seeds };
    tracing::info!(
        node = node.name,
        mesh = %identity.trust_domain(),
        address = %mesh.address().quic(),
        gossip_port = mesh.gossip_port,
        seeds,
        "starting"
    );
}

/// Runs the node until SIGTERM or SIGINT. A second signal aborts the drain.
async fn serve(
    programs: Programs,
    prepared: Prepared,
    on_start: OnStart,
    parked: Option<Parcel>,
) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen()?;
    let mut hangup = signal(SignalKind::hangup())?;
    unblock_signals();

    let name = prepared.loaded.config.node.name.clone();
    let advertised = prepared.loaded.config.mesh.advertise;
    let identity_dir = prepared.loaded.config.identity.dir.clone();
    let key = prepared.identity.node_id();
    let (node, _log_writer) = prepared.start(programs, parked).await?;
    on_start(&node)?;

    let mut ready = false;
    let mut moved = pin!(node.moved());
    let signal = loop {
        tokio::select! {
            () = node.ready(), if !ready => {
                ready = true;
                notify(&[NotifyState::Ready]);
                tracing::info!(node = name, "ready");
                if node.is_alone() {
                    tracing::warn!("no seed has responded: this node is alone until one does; starling check shows details");
                }
            }
            _ = hangup.recv() => node.reload(),
            address = &mut moved => return Err(Failure::new(
                Exit::Failed,
                format!("the address of this host has changed from {advertised} to {address}: the agent has to start again"),
                "systemd restarts it (Restart=always)",
            )),
            name = signals.next() => {
                tracing::info!(signal = name, "stopping: no new requests, open ones may finish");
                break name;
            }
        }
    };

    // systemd announces a restart with SIGINT (`RestartKillSignal`).
    let is_restart = signal == "SIGINT" && std::env::var_os("NOTIFY_SOCKET").is_some();
    let successor = if is_restart { installed_successor(&identity_dir, key).await } else { Successor::Unknown };

    // `NotifyState::ExtendTimeoutUsec` has 32 bits, which hold only 71 minutes.
    let extension = format!(
        "EXTEND_TIMEOUT_USEC={}",
        (node.drain_timeout() + starling_agent::MAX_OVERTIME + STOP_MARGIN).as_micros()
    );
    notify(&[NotifyState::Stopping, NotifyState::Custom(&extension)]);

    tokio::select! {
        Stopped { parked, drained } = node.stop(successor, async |_| {}) => {
            if let Some(parcel) = parked {
                FdStore::keep_parcel(&parcel);
            }
            tracing::info!(whole = drained.is_ok(), "stopped");

            match drained {
                // Streams and long polls never finish, and must not make each routine restart fail.
                Err(unfinished) if unfinished.cut == Cut::Streams || is_restart => {
                    tracing::warn!("{unfinished}");
                    Ok(())
                }
                drained => Ok(drained?),
            }
        }
        name = signals.next() => {
            Err(Failure::new(Exit::Failed, format!("ended at once by a second signal ({name}): requests were cut"), ""))
        }
    }
}

/// The next process must resume the parked connections. An older binary, or one with another key, would leave them hanging.
async fn installed_successor(identity_dir: &Path, key: NodeId) -> Successor {
    if Identity::load(identity_dir).is_ok_and(|next| next.node_id() != key) {
        tracing::warn!("this host has a new key, which cannot resume open connections: they will be reset");
        return Successor::Unknown;
    }

    let mut installed = Command::new(std::env::args_os().next().unwrap_or_default());
    installed.args(["agent", "--resumes", &PARCEL_VERSION.to_string()]).stderr(Stdio::null());
    if matches!(tokio::task::spawn_blocking(move || installed.status()).await, Ok(Ok(status)) if status.success()) {
        return Successor::Restart;
    }

    tracing::warn!("the installed version cannot resume open connections: they will be reset");
    Successor::Unknown
}

/// Notifies systemd, if it started this process.
fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Config(error) => error.into(),
            other => Self::failed(other),
        }
    }
}

impl From<Unfinished> for Failure {
    fn from(error: Unfinished) -> Self {
        Self::failed(error)
    }
}
