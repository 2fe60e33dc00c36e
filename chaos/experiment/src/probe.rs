//! Runs a probe, once or at a fixed rate, on a thread of its own. For a virtual host, that thread is in the host's network.

use std::error::Error;
use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use nix::sched::{CloneFlags, setns};
use parking_lot::{Mutex, MutexGuard};
use starling_admin::{Client, EndpointState, MemberState};
use starling_documents::shown;
use starling_proto::clock;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use crate::note::{Note, NoteKind, NoteSource};
use crate::scenario::{CLIENTS_PER_HOST, HttpProbe, MeshProbe, Probe};
use crate::series::{CallSeries, Subject};
use crate::shell::{Capture, one_line, within};
use crate::virtual_hosts::VirtualHost;
use crate::workload::Workload;
use crate::workplace::Workplace;

/// Maximum length of a shown output, in characters.
const MAX_SHOWN_CHARACTERS: usize = 200;
/// Maximum number of changes of a shown output that are kept. After that, the last one is replaced.
const MAX_SHOWN_CHANGES: usize = 300;
/// Maximum number of attempts in flight. Further ones fail at once.
const MAX_IN_FLIGHT: u32 = 400;
/// `contains` searches this many bytes at the start of a response.
const MAX_SEARCHED_BYTES: usize = 1 << 20;
/// Period of `mesh.success`, in seconds.
const SUCCESS_SECONDS: u64 = 10;

/// A probe that is ready to run. A drop ends its attempts.
pub(crate) struct Prober {
    shared: Arc<Shared>,
    runtime: Handle,
    repetition: Mutex<Option<AbortOnDropHandle<()>>>,
    thread: Option<(DropGuard, std::thread::JoinHandle<()>)>,
}

struct Shared {
    probe: Probe,
    host: Option<VirtualHost>,
    workplace: Arc<Workplace>,
    admin: Client,
    http: hyper_util::client::legacy::Client<HttpConnector, Full<Bytes>>,
    in_flight: Arc<Semaphore>,
    series: Mutex<CallSeries>,
    shown: Mutex<ShownOutput>,
    workload: Arc<Workload>,
}

/// The changes of the output of a probe with `show`.
#[derive(Default)]
struct ShownOutput {
    changes: Vec<Note>,
    /// The start of the latest attempt that has ended.
    latest_start: u64,
}

/// The result of one run of a probe.
#[derive(Debug, Default)]
pub(crate) struct Attempt {
    /// The output of the command, or the start of a response that the probe shows.
    pub(crate) output: String,
    /// `None` if the attempt has passed.
    pub(crate) failure: Option<String>,
}

impl Attempt {
    fn failed(cause: impl Into<String>) -> Self {
        Self { output: String::new(), failure: Some(cause.into()) }
    }
}

impl Prober {
    /// `host`: one of the probe's senders. `admin`: the agent of this host. `workload`: shared by all hosts of the probe.
    pub(crate) fn new(
        host: Option<&VirtualHost>,
        admin: Client,
        workplace: &Arc<Workplace>,
        workload: &Arc<Workload>,
    ) -> io::Result<Self> {
        let network = host.map(|host| File::open(host.namespaces.proc_directory().join("ns/net"))).transpose()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let stop = CancellationToken::new();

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
            probe: workload.probe.clone(),
            host: host.cloned(),
            workplace: Arc::clone(workplace),
            admin: host.map_or(admin, VirtualHost::client),
            http: hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build(connector),
            in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT as usize)),
            series: Mutex::new(CallSeries::of_probe()),
            shown: Mutex::default(),
            workload: Arc::clone(workload),
        };
        Ok(Self { shared: Arc::new(shared), runtime: handle, repetition: Mutex::default(), thread })
    }

    /// The probe of the scenario.
    pub(crate) fn probe(&self) -> &Probe {
        &self.shared.probe
    }

    /// The virtual host that sends the probe, if the probe names one.
    pub(crate) fn host(&self) -> Option<&VirtualHost> {
        self.shared.host.as_ref()
    }

    /// The owner of its series.
    pub(crate) fn subject(&self) -> Subject {
        Subject::Probe(self.probe().name_on(self.host().map(|host| &*host.name)))
    }

    /// The source of a note with its output.
    pub(crate) fn source(&self, kind: NoteKind) -> NoteSource {
        self.shared.source(kind)
    }

    /// The changes of its output, if the probe has `show`.
    pub(crate) fn shown(&self) -> Vec<Note> {
        self.shared.shown.lock().changes.clone()
    }

    /// Runs the probe once, without recording it in the series.
    pub(crate) async fn attempt(&self) -> Attempt {
        let shared = Arc::clone(&self.shared);
        let attempt = AbortOnDropHandle::new(self.runtime.spawn(async move { shared.attempt().await }));
        attempt.await.unwrap_or_else(|error| Attempt::failed(error.to_string()))
    }

    /// Runs each probe once. Returns their outputs if all pass, or else the first cause.
    pub(crate) async fn attempt_all(probers: &[&Self]) -> Result<Vec<String>, String> {
        let attempt = async |prober: &&Self| {
            let Attempt { output, failure } = prober.attempt().await;
            failure.map_or(Ok(output), |cause| Err(format!("{} fails ({cause})", prober.subject())))
        };
        try_join_all(probers.iter().map(attempt)).await
    }

    /// Starts or stops the attempts at the probe's rate.
    pub(crate) fn set_repeating(&self, is_repeating: bool) {
        let mut repetition = self.repetition.lock();
        if !is_repeating {
            *repetition = None;
        } else if repetition.is_none() {
            *repetition = Some(AbortOnDropHandle::new(self.runtime.spawn(Arc::clone(&self.shared).repeat())));
        }
    }

    /// Stops the attempts, and waits for those in flight.
    pub(crate) async fn drain(&self) {
        self.set_repeating(false);
        drop(self.shared.in_flight.acquire_many(MAX_IN_FLIGHT).await);
    }

    /// The attempts that have ended.
    pub(crate) fn series(&self) -> MutexGuard<'_, CallSeries> {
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
    /// Starts attempts at the probe's rate. A slow response does not delay the next attempt, so the figures match what
    /// users see.
    async fn repeat(self: Arc<Self>) {
        if self.probe.client.is_some() {
            join_all((0..CLIENTS_PER_HOST).map(|copy| self.drive_client(copy))).await;
            return;
        }

        let mut ticks = tokio::time::interval(self.probe.interval());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        loop {
            ticks.tick().await;
            let this = Arc::clone(&self);
            let permit = Arc::clone(&self.in_flight).try_acquire_owned();
            tokio::spawn(async move {
                let start = clock::now_millis();
                let timer = Instant::now();
                let (attempt, latency) = match &permit {
                    Ok(_) => (this.attempt().await, timer.elapsed()),
                    Err(_) => {
                        (Attempt::failed(format!("{MAX_IN_FLIGHT} attempts are in flight")), this.probe.timeout())
                    }
                };

                if this.probe.show {
                    this.show(start, &attempt);
                }
                this.series.lock().add_attempt(start, latency, attempt.failure);
            });
        }
    }

    /// Sends the requests of one client, one at a time. Random gaps keep the clients from running in step.
    async fn drive_client(self: &Arc<Self>, copy: usize) {
        while let Ok(permit) = Arc::clone(&self.in_flight).acquire_owned().await {
            let next_start = Instant::now() + self.probe.interval().mul_f64(rand::random_range(0.0..2.0));
            let this = Arc::clone(self);

            // In a task of its own, the request is completed even if the repetition stops.
            let request = tokio::spawn(async move {
                let start = clock::now_millis();
                let timer = Instant::now();
                if let Some(result) = this.workload.operate(this.host.as_ref(), copy).await {
                    this.series.lock().add_attempt(start, timer.elapsed(), result.err());
                }
                drop(permit);
            });
            let _ = request.await;
            tokio::time::sleep_until(next_start).await;
        }
    }

    async fn attempt(&self) -> Attempt {
        let timeout = self.probe.timeout();
        let mut output = String::new();

        let result = match &self.probe {
            Probe { http: Some(http), .. } => within(timeout, self.request(http)).await.map(|start| output = start),
            Probe { mesh: Some(mesh), .. } => {
                within(timeout, async { self.compare(mesh).await.map_err(|error| error.to_string()) }).await
            }
            Probe { run: Some(script), .. } => self.run(script, &mut output).await,
            _ => self.workload.attempt(self.host.as_ref()).await,
        };
        Attempt { output, failure: result.err() }
    }

    /// Sets `output` also if the command fails or times out.
    async fn run(&self, script: &str, output: &mut String) -> Result<(), String> {
        let capture = Capture::new()?;
        let result = within(self.probe.timeout(), capture.run(self.workplace.shell(self.host.as_ref(), script))).await;
        *output = capture.output();
        result
    }

    /// Records the output of an attempt if it differs from the last. Failures in a row are one change, whatever their cause.
    fn show(&self, start: u64, attempt: &Attempt) {
        let text = one_line(attempt.failure.as_ref().unwrap_or(&attempt.output));
        let text =
            if text.is_empty() { "passed".to_owned() } else { text.chars().take(MAX_SHOWN_CHARACTERS).collect() };
        let note = self.source(NoteKind::Shown).note(clock::now_millis(), &text, attempt.failure.is_some());

        let ShownOutput { changes, latest_start } = &mut *self.shown.lock();
        let is_same = |last: &Note| last.failed == note.failed && (note.failed || last.text == note.text);
        if start >= *latest_start && !changes.last().is_some_and(is_same) {
            changes.truncate(MAX_SHOWN_CHANGES - 1);
            changes.push(note);
        }
        *latest_start = start.max(*latest_start);
    }

    fn source(&self, kind: NoteKind) -> NoteSource {
        NoteSource::new(kind, &self.probe.name, self.host.as_ref().map(|host| &*host.name))
    }

    /// Returns the start of the response, if the probe shows it.
    async fn request(&self, probe: &HttpProbe) -> Result<String, String> {
        let request = probe.request()?.map(|()| Full::from(probe.body.clone()));
        let (head, mut body) = self.http.request(request).await.map_err(|error| root_cause(&error))?.into_parts();
        let mut start = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(|error| root_cause(&error))?.into_data().unwrap_or_default();
            if (self.probe.show || !probe.contains.is_empty()) && start.len() < MAX_SEARCHED_BYTES {
                start.extend_from_slice(&data);
            }
        }

        let status = head.status.as_u16();
        if !(probe.status.contains(&status) || (probe.status.is_empty() && head.status.is_success())) {
            let of_mesh = head.headers.get("starling-error").and_then(|code| code.to_str().ok());
            return Err(format!("status {status}{}", of_mesh.map_or_default(|code| format!(" ({code:.40})"))));
        }

        let text = String::from_utf8_lossy(&start);
        if !text.contains(&probe.contains) {
            return Err(format!("the response does not contain {}", shown(&probe.contains)));
        }
        Ok(text.chars().take(if self.probe.show { MAX_SHOWN_CHARACTERS } else { 0 }).collect())
    }

    /// Fails if the members, ready endpoints or success rate of the mesh are below the probe's minimums.
    async fn compare(&self, probe: &MeshProbe) -> anyhow::Result<()> {
        if let Some(minimum) = probe.members {
            let alive = self.admin.members().await?.iter().filter(|member| member.state == MemberState::Alive).count();
            anyhow::ensure!(alive >= minimum, "{alive} members are alive, fewer than {minimum}");
        }

        let Some(service) = &probe.service else { return Ok(()) };
        if let Some(minimum) = probe.endpoints {
            let endpoints = self.admin.endpoints(service).await?;
            let ready = endpoints.iter().filter(|endpoint| endpoint.state == EndpointState::Ready).count();
            anyhow::ensure!(ready >= minimum, "{ready} endpoints of {service} are ready, fewer than {minimum}");
        }

        if let Some(minimum) = probe.success {
            let report = self.admin.mesh_timeline(SUCCESS_SECONDS, &[service.to_string()], &[]).await?;
            let mut series = CallSeries::of_service();
            let seconds =
                report.nodes.values().flat_map(|node| node.services.values()).flat_map(|by_second| by_second.values());
            seconds.for_each(|counts| series.add(0, counts));

            let success = series.figures(&(0..series.width)).success;
            let success = success.ok_or_else(|| anyhow::anyhow!("nobody calls {service}"))?;
            anyhow::ensure!(success >= minimum, "{:.2}% of the calls to {service} succeed", success * 100.0);
        }
        Ok(())
    }
}

/// The innermost cause of an error. The HTTP client's own errors name only the phase, such as `client error (Connect)`.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string()
}
