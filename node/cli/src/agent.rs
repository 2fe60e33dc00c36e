//! `starling agent`: runs the node as a process, with its log, its signals and its notifications to systemd.

use std::io::{self, IsTerminal};
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use clap::Args;
use sd_notify::NotifyState;
use starling_agent::{ConfigSource, Node, Programs, StartError, Unfinished};
use starling_config::{self as config, Config, ConfigError, Host, Loaded, Sources};
use starling_host::fd_limit;
use starling_identity::{Identity, IdentityFiles};
use tokio::signal::unix::{SignalKind, signal};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Level, Metadata};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::{Targets, dynamic_filter_fn};
use tracing_subscriber::layer::Context;
use tracing_subscriber::prelude::*;
use tracing_subscriber::reload;

use crate::args::Configuration;
use crate::failure::{Exit, Failure};
use crate::runtime::{ShutdownSignals, block_on};
use crate::{configuration, join};

/// Module that logs why a request over HTTP/2 is malformed. At most one line a second is written.
const H2_SERVER: &str = "h2::server";
/// Maximum number of diagnostic lines that wait to be written. More are dropped.
const MAX_QUEUED_LINES: usize = 4096;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    configuration: Configuration,
    /// Join with this token first, if the host has no identity yet; `-` reads it from stdin
    #[arg(long, value_name = "TOKEN", env = "STARLING_JOIN", hide_env_values = true)]
    join: Option<String>,
}

pub(super) fn run(Arguments { configuration, join }: Arguments) -> Result<(), Failure> {
    join::hide_token(join.as_deref());
    run_for(Programs::Host, configuration.sources(), join.as_deref())
}

/// Runs an agent, which first joins with `token` if it has no identity.
pub(super) fn run_for(programs: Programs, sources: Sources, token: Option<&str>) -> Result<(), Failure> {
    let host = Host::detect();
    let config = config::load(&sources, &host)?.config;
    let unwritten = block_on(join::before_start(&config, token))?;
    block_on(serve(programs, Prepared::new(sources, host, unwritten)?))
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

    /// Starts the node. The guard flushes the log when it is dropped.
    pub(super) async fn start(self, programs: Programs) -> Result<(Node, WorkerGuard), Failure> {
        let node = Box::pin(Node::start_for(programs, &self.loaded, self.identity)).await?;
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
async fn serve(programs: Programs, prepared: Prepared) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen()?;
    let mut hangup = signal(SignalKind::hangup())?;
    let (name, advertised) = (prepared.loaded.config.node.name.clone(), prepared.loaded.config.mesh.advertise);
    let (node, _log_writer) = prepared.start(programs).await?;
    let mut ready = false;
    let mut moved = pin!(node.moved());
    loop {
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
                break;
            }
        }
    }
    notify(&[NotifyState::Stopping]);
    tokio::select! {
        stopped = node.stop() => {
            tracing::info!(whole = stopped.is_ok(), "stopped");
            Ok(stopped?)
        }
        name = signals.next() => {
            Err(Failure::new(Exit::Failed, format!("ended at once by a second signal ({name}): requests were cut"), ""))
        }
    }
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

/// Logs to stderr; libraries only from `warn` up. A separate thread writes, so that a blocked log collector does not
/// block the node. Returns the guard of that thread, and a function that changes the level.
pub(super) fn start_log(level: LevelFilter) -> (WorkerGuard, impl Fn(LevelFilter) + Send + Sync + 'static) {
    let colour = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let levels =
        |level: LevelFilter| Targets::new().with_default(level.min(LevelFilter::WARN)).with_target("starling", level);
    let (filter, handle) = reload::Layer::new(levels(level));
    let (writer, thread) =
        NonBlockingBuilder::default().buffered_lines_limit(MAX_QUEUED_LINES).thread_name("log").finish(io::stderr());
    let malformed_writer = writer.clone();
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(colour).with_target(false);
    // `h2` rejects malformed requests by itself, and reports the reason only here.
    let malformed = tracing_subscriber::fmt::layer().with_writer(malformed_writer).with_ansi(colour).with_target(false);
    let (last, started) = (AtomicU64::new(0), Instant::now());
    // Decided once for each call site, so that other debug lines cost nothing.
    let interest = |metadata: &Metadata<'_>| {
        let is_reason = metadata.is_event() && metadata.target() == H2_SERVER && *metadata.level() == Level::DEBUG;
        if is_reason { Interest::sometimes() } else { Interest::never() }
    };
    let is_due = move |metadata: &Metadata<'_>, _: &Context<'_, _>| {
        let second = started.elapsed().as_secs() + 1;
        !interest(metadata).is_never() && last.swap(second, Relaxed) != second
    };
    let reasons = dynamic_filter_fn(is_due).with_callsite_filter(interest).with_max_level_hint(LevelFilter::DEBUG);
    tracing_subscriber::registry().with(lines.with_filter(filter)).with(malformed.with_filter(reasons)).init();
    let set_level = move |level| {
        if let Err(error) = handle.reload(levels(level)) {
            tracing::error!(%error, "log.level cannot be changed");
        }
    };
    (thread, set_level)
}
