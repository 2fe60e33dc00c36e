//! Runs a probe, once or at a fixed rate, on a thread of its own. For a virtual host, that thread is in the host's network.

use std::error::Error;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use nix::sched::{CloneFlags, setns};
use parking_lot::{Mutex, MutexGuard};
use starling_admin::{Client, EndpointState, MemberState};
use starling_documents::shown;
use starling_history::Counts;
use starling_proto::{clock, duration};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use crate::scenario::{HttpProbe, MeshProbe, Probe};
use crate::series::CallSeries;
use crate::shell::run_to_end;
use crate::virtual_hosts::{VirtualHost, VirtualHosts};

/// Width of the slots of a probe's series, in milliseconds.
const SLOT_WIDTH: u64 = 100;
/// Maximum number of attempts in flight. Further ones fail at once. The usual limit of file descriptors is 1,024.
const MAX_IN_FLIGHT: u32 = 400;
/// `contains` searches this many bytes at the start of a response.
const MAX_SEARCHED_BYTES: usize = 1 << 20;
/// Period of `mesh.success`, in seconds.
const SUCCESS_SECONDS: u64 = 10;

/// A probe that is ready to run. A drop ends its attempts.
pub struct Prober {
    shared: Arc<Shared>,
    runtime: Handle,
    repetition: Mutex<Option<AbortOnDropHandle<()>>>,
    thread: Option<(DropGuard, std::thread::JoinHandle<()>)>,
}

struct Shared {
    probe: Probe,
    host: Option<(VirtualHosts, VirtualHost)>,
    directory: PathBuf,
    admin: Client,
    http: hyper_util::client::legacy::Client<HttpConnector, Full<Bytes>>,
    in_flight: Arc<Semaphore>,
    series: Mutex<CallSeries>,
}

impl Prober {
    /// `admin`: the agent of this host. Commands run in `directory`.
    pub fn new(probe: &Probe, admin: Client, hosts: Option<&VirtualHosts>, directory: &Path) -> io::Result<Self> {
        let host =
            hosts.zip(probe.host.as_ref()).and_then(|(hosts, name)| Some((hosts.clone(), hosts.host(name)?.clone())));
        let network =
            host.as_ref().map(|(_, host)| File::open(host.namespaces.proc_directory().join("ns/net"))).transpose()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (handle, stop) = (runtime.handle().clone(), CancellationToken::new());
        let (entered, has_entered) = std::sync::mpsc::channel();
        let stopped = stop.clone().cancelled_owned();
        let thread = std::thread::Builder::new().name("probe".to_owned()).spawn(move || {
            // The threads that look up names start from this one, and so are in the same network.
            let _ = entered.send(network.map_or(Ok(()), |network| setns(network, CloneFlags::CLONE_NEWNET)));
            runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        let thread = Some((stop.drop_guard(), thread));
        has_entered.recv().map_err(io::Error::other)??;
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let shared = Shared {
            probe: probe.clone(),
            admin: host.as_ref().map_or(admin, |(_, host)| host.client()),
            host,
            directory: directory.to_owned(),
            http: hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build(connector),
            in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT as usize)),
            series: Mutex::new(CallSeries::new(SLOT_WIDTH)),
        };
        Ok(Self { shared: Arc::new(shared), runtime: handle, repetition: Mutex::default(), thread })
    }

    /// The probe of the scenario.
    pub fn probe(&self) -> &Probe {
        &self.shared.probe
    }

    /// Runs the probe once, without recording it in the series. The error is the cause.
    pub async fn attempt(&self) -> Result<(), String> {
        let shared = Arc::clone(&self.shared);
        let attempt = AbortOnDropHandle::new(self.runtime.spawn(async move { shared.attempt().await }));
        attempt.await.unwrap_or_else(|error| Err(error.to_string()))
    }

    /// Starts or stops the attempts at the probe's rate.
    pub fn set_repeating(&self, is_repeating: bool) {
        let mut repetition = self.repetition.lock();
        let start = || AbortOnDropHandle::new(self.runtime.spawn(Arc::clone(&self.shared).repeat()));
        *repetition = is_repeating.then(|| repetition.take().unwrap_or_else(start));
    }

    /// Stops the attempts, and waits for those in flight.
    pub async fn drain(&self) {
        self.set_repeating(false);
        drop(self.shared.in_flight.acquire_many(MAX_IN_FLIGHT).await);
    }

    /// The attempts that have ended.
    pub fn series(&self) -> MutexGuard<'_, CallSeries> {
        self.shared.series.lock()
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        // The commands of the probe are killed when the thread drops its tasks.
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

impl Shared {
    /// A slow response does not delay the next attempt, so that the figures show what users would feel.
    async fn repeat(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(self.probe.interval());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let (this, permit) = (Arc::clone(&self), Arc::clone(&self.in_flight).try_acquire_owned());
            tokio::spawn(async move {
                let slot = clock::now_millis() / SLOT_WIDTH * SLOT_WIDTH;
                let start = Instant::now();
                let (failure, latency) = match &permit {
                    Ok(_) => (this.attempt().await.err(), start.elapsed()),
                    Err(_) => (Some(format!("{MAX_IN_FLIGHT} attempts are in flight")), this.probe.timeout()),
                };
                this.series.lock().add(slot, &Counts::of_request(latency, failure.is_some()), failure);
            });
        }
    }

    async fn attempt(&self) -> Result<(), String> {
        let attempt = async {
            match &self.probe {
                Probe { http: Some(http), .. } => self.request(http).await,
                Probe { mesh: Some(mesh), .. } => self.compare(mesh).await.map_err(|error| error.to_string()),
                Probe { run, .. } => run_to_end(self.command(run.as_deref().unwrap_or_default())).await,
            }
        };
        let timeout: Duration = self.probe.timeout();
        let result = tokio::time::timeout(timeout, attempt).await;
        result.unwrap_or_else(|_| Err(format!("no response within {}", duration::format_compound(timeout))))
    }

    fn command(&self, script: &str) -> Command {
        let host = self.host.as_ref().map(|(hosts, host)| (hosts, host));
        VirtualHosts::shell(host, &self.directory, script)
    }

    async fn request(&self, probe: &HttpProbe) -> Result<(), String> {
        let request = probe.request()?.map(|()| Full::from(probe.body.clone()));
        let (head, mut body) = self.http.request(request).await.map_err(|error| root_cause(&error))?.into_parts();
        let mut start = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(|error| root_cause(&error))?.into_data().unwrap_or_default();
            if !probe.contains.is_empty() && start.len() < MAX_SEARCHED_BYTES {
                start.extend_from_slice(&data);
            }
        }
        let status = head.status.as_u16();
        if !(probe.status.contains(&status) || (probe.status.is_empty() && head.status.is_success())) {
            let of_mesh = head.headers.get("starling-error").and_then(|code| code.to_str().ok());
            return Err(format!("status {status}{}", of_mesh.map(|code| format!(" ({code:.40})")).unwrap_or_default()));
        }
        if !String::from_utf8_lossy(&start).contains(&probe.contains) {
            return Err(format!("the response does not contain {}", shown(&probe.contains)));
        }
        Ok(())
    }

    async fn compare(&self, probe: &MeshProbe) -> anyhow::Result<()> {
        if let Some(minimum) = probe.members {
            let alive = self.admin.members().await?.iter().filter(|member| member.state == MemberState::Alive).count();
            anyhow::ensure!(alive >= minimum, "{alive} members are alive, fewer than {minimum}");
        }
        let Some(service) = &probe.service else { return Ok(()) };
        if let Some(minimum) = probe.endpoints {
            let ready = self
                .admin
                .endpoints(service)
                .await?
                .iter()
                .filter(|endpoint| endpoint.state == EndpointState::Ready)
                .count();
            anyhow::ensure!(ready >= minimum, "{ready} endpoints of {service} are ready, fewer than {minimum}");
        }
        if let Some(minimum) = probe.success {
            let (report, mut series) =
                (self.admin.mesh_timeline(SUCCESS_SECONDS, &[service.to_string()], &[]).await?, CallSeries::new(1));
            let seconds = report.nodes.values().flat_map(|node| node.services.values()).flat_map(|all| all.values());
            seconds.for_each(|counts| series.add(0, counts, None));
            let success = series.figures(&(0..1)).success.ok_or_else(|| anyhow::anyhow!("nobody calls {service}"))?;
            anyhow::ensure!(success >= minimum, "{:.2}% of the calls to {service} succeed", success * 100.0);
        }
        Ok(())
    }
}

/// The errors of the client name only the phase, such as `client error (Connect)`.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string()
}
