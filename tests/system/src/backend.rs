//! HTTP/1.1 backends with a known capacity and injectable faults.
//!
//! A backend waits instead of using CPU time, and counts its requests in a file. Each is a process of its own, so that it can be
//! killed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::{File, OpenOptions};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use anyhow::Context;
use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode, Uri};
use http_body_util::{Empty, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::graceful::GracefulShutdown;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::load::{Client, get};
use crate::{Host, Process, Program, binary};

/// Health checks are neither queued nor counted.
const HEALTH_PATH: &str = "/health";
const FORWARDED_HEADER_PREFIXES: [&str; 3] = ["starling-", "traceparent", "tracestate"];

/// Capacity of a backend.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Capacity {
    /// Concurrent requests.
    pub workers: usize,
    /// Mean service time.
    pub mean: Duration,
}

/// Controls the process of a backend on a host.
#[derive(Debug)]
pub struct Backend {
    program: Program,
    tally: PathBuf,
    control: PathBuf,
    process: Option<Process>,
    host: usize,
}

impl Backend {
    /// Starts `starling-testbed backend` with `more` arguments. Does not wait until it listens.
    #[track_caller]
    pub fn start_on(host: &Host, listen: &str, capacity: Capacity, seed: u64, more: &[&str]) -> Self {
        let (tally, control) = (host.next_file("tally"), host.next_file("mood.sock"));
        let mut program = Program::new(binary::starling_testbed());
        let mean = (capacity.mean.as_secs_f64() * 1000.0).to_string();
        program.args(["backend", "--listen", listen, "--workers", &capacity.workers.to_string(), "--mean-ms", &mean]);
        program.args(["--seed", &seed.to_string()]).arg("--tally").arg(&tally).arg("--control").arg(&control);
        program.args(more);
        let mut backend = Self { program, tally, control, process: None, host: host.number() };
        backend.restart(host);
        backend
    }

    /// Starts a new process, and kills the old one if it still runs.
    #[track_caller]
    pub fn restart(&mut self, host: &Host) {
        assert_eq!(host.number(), self.host, "a backend stays on its host");
        self.process = None;
        self.process = Some(host.spawn(&self.program));
    }

    /// Number of the host.
    pub const fn host(&self) -> usize {
        self.host
    }

    /// Injects or ends a fault. Panics if the backend does not run.
    #[track_caller]
    pub fn set_behavior(&self, behavior: Behavior) {
        let sent =
            UnixDatagram::unbound().and_then(|socket| socket.send_to(behavior.to_string().as_bytes(), &self.control));
        sent.unwrap_or_else(|error| panic!("cannot send '{behavior}' to a backend: {error}"));
    }

    /// Requests received, including those before restarts.
    pub fn reached(&self) -> u64 {
        read_count(&self.tally)
    }

    /// Sends SIGKILL.
    pub fn kill9(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM.
    pub fn terminate(&mut self) {
        if let Some(process) = &mut self.process {
            process.terminate();
        }
    }

    /// True if no process runs.
    pub fn has_ended(&mut self) -> bool {
        self.process.as_mut().is_none_or(|process| !process.is_running())
    }
}

/// The fault that a backend simulates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Behavior {
    /// No fault.
    #[default]
    Healthy,
    /// Accepts connections and requests, but never responds, not even to health checks.
    Hang,
    /// Multiplies the service time by this factor. Health checks are not delayed.
    Slow(u32),
    /// Responds immediately with this status, also to health checks.
    Fail(u16),
    /// Responds to every nth request with 500. Health checks pass.
    Grey(u32),
}

impl fmt::Display for Behavior {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Healthy => f.write_str("well"),
            Self::Hang => f.write_str("hang"),
            Self::Slow(times) => write!(f, "slow {times}"),
            Self::Fail(status) => write!(f, "fail {status}"),
            Self::Grey(one_of) => write!(f, "grey {one_of}"),
        }
    }
}

impl FromStr for Behavior {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("'{text}' is not one of well, hang, slow TIMES, fail STATUS, grey ONE_OF");
        let (word, number) = text.split_once(' ').unwrap_or((text, ""));
        let count = || number.parse().ok().filter(|count| *count > 0).ok_or_else(invalid);
        match (word, number) {
            ("well", "") => Ok(Self::Healthy),
            ("hang", "") => Ok(Self::Hang),
            ("slow", _) => count().map(Self::Slow),
            ("grey", _) => count().map(Self::Grey),
            ("fail", status) => {
                let status = status.parse().ok().filter(|status| (400..600).contains(status));
                status.map(Self::Fail).ok_or_else(invalid)
            }
            _ => Err(invalid()),
        }
    }
}

/// Options of `starling-testbed backend`.
#[derive(Debug, Clone, clap::Args)]
pub struct BackendOptions {
    /// Listen address.
    #[arg(long)]
    pub listen: SocketAddr,
    /// Concurrent requests; further ones are queued.
    #[arg(long, default_value_t = 2)]
    pub workers: usize,
    /// Mean service time, in milliseconds.
    #[arg(long, default_value_t = 20.0)]
    pub mean_ms: f64,
    /// Standard deviation of the logarithm of the service time.
    #[arg(long, default_value_t = 0.6)]
    pub sigma: f64,
    /// Seed of the service times.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// File that counts the requests.
    #[arg(long)]
    pub tally: PathBuf,
    /// Unix datagram socket for commands: `well`, `hang`, `slow FACTOR`, `fail STATUS`, `grey N`.
    #[arg(long)]
    pub control: PathBuf,
    /// Upstream URL to call for each request; the response is 503 if that call fails.
    #[arg(long)]
    pub next: Option<Uri>,
    /// Forward the trace and `starling-*` headers to the upstream.
    #[arg(long)]
    pub forward: bool,
}

struct Server {
    time: ServiceTime,
    next: Option<Upstream>,
    state: Mutex<State>,
}

struct State {
    behavior: Behavior,
    queue: Queue,
    tally: RequestCounter,
    rng: StdRng,
}

enum Reaction {
    Never,
    Now(StatusCode),
    At(Instant),
}

/// Serves until SIGTERM, then shuts down gracefully.
pub fn serve(options: &BackendOptions) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run(options))
}

async fn run(options: &BackendOptions) -> anyhow::Result<()> {
    let BackendOptions { listen, workers, mean_ms, sigma, seed, tally, control, next, forward } = options;
    let time = ServiceTime { mean: Duration::from_secs_f64(mean_ms / 1000.0), sigma: *sigma };
    let tally = RequestCounter::open(tally).with_context(|| tally.display().to_string())?;
    let queue = Queue::new(*workers, Instant::now());
    let state = State { behavior: Behavior::Healthy, queue, tally, rng: StdRng::seed_from_u64(*seed) };
    let next = next.clone().map(|url| Upstream::new(url, *forward));
    let server = Arc::new(Server { time, next, state: Mutex::new(state) });
    // A killed process leaves its socket behind.
    let _stale = std::fs::remove_file(control);
    let socket = tokio::net::UnixDatagram::bind(control).with_context(|| control.display().to_string())?;
    tokio::spawn(receive_commands(socket, Arc::clone(&server)));
    let mut end = signal(SignalKind::terminate())?;
    let listener = TcpListener::bind(listen).await.with_context(|| listen.to_string())?;
    let connections = GracefulShutdown::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = end.recv() => break,
        };
        // Accepting fails if the client is gone already.
        if let Ok((stream, _)) = accepted {
            spawn_connection(stream, Arc::clone(&server), &connections);
        }
    }
    drop(listener);
    connections.shutdown().await;
    Ok(())
}

fn spawn_connection(stream: TcpStream, server: Arc<Server>, connections: &GracefulShutdown) {
    let _ = stream.set_nodelay(true);
    let service = service_fn(move |request: Request<Incoming>| {
        let server = Arc::clone(&server);
        async move { Ok::<_, !>(server.respond(&request).await) }
    });
    let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    let watched = connections.watch(connection);
    tokio::spawn(async move {
        // Clients that disconnect are expected.
        let _ended = watched.await;
    });
}

async fn receive_commands(socket: tokio::net::UnixDatagram, server: Arc<Server>) {
    let mut buffer = [0; 64];
    while let Ok(length) = socket.recv(&mut buffer).await {
        match String::from_utf8_lossy(&buffer[..length]).parse() {
            Ok(behavior) => server.state.lock().behavior = behavior,
            Err(error) => eprintln!("{error}"),
        }
    }
}

impl Server {
    async fn respond(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let path = request.uri().path();
        let reaction = self.state.lock().reaction(path == HEALTH_PATH, self.time, Instant::now());
        let status = match reaction {
            Reaction::Never => std::future::pending().await,
            Reaction::Now(status) => status,
            Reaction::At(done) => self.work(done, request.headers()).await,
        };
        let mut response = Response::new(Full::new(Bytes::copy_from_slice(path.as_bytes())));
        *response.status_mut() = status;
        response
    }

    /// Waits until the request is done, then calls the upstream.
    async fn work(&self, done: Instant, headers: &HeaderMap) -> StatusCode {
        tokio::time::sleep_until(done.into()).await;
        if self.state.lock().behavior == Behavior::Hang {
            std::future::pending::<()>().await;
        }
        match &self.next {
            Some(next) if !next.call(headers).await => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::OK,
        }
    }
}

impl State {
    fn reaction(&mut self, health: bool, time: ServiceTime, now: Instant) -> Reaction {
        let number =
            if health { 0 } else { self.tally.add().unwrap_or_else(|error| panic!("cannot count requests: {error}")) };
        match self.behavior {
            Behavior::Hang => Reaction::Never,
            Behavior::Fail(status) => {
                Reaction::Now(StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR))
            }
            _ if health => Reaction::Now(StatusCode::OK),
            Behavior::Grey(one_of) if number.is_multiple_of(one_of.into()) => {
                Reaction::Now(StatusCode::INTERNAL_SERVER_ERROR)
            }
            Behavior::Slow(times) => Reaction::At(self.queue.admit(time.sample(&mut self.rng) * times, now)),
            Behavior::Healthy | Behavior::Grey(_) => Reaction::At(self.queue.admit(time.sample(&mut self.rng), now)),
        }
    }
}

/// A worker pool with an unbounded FIFO queue.
///
/// The completion time of a request is computed on arrival, so a late timer delays the response but does not reduce the capacity.
/// Cancelled requests still occupy a worker.
#[derive(Debug)]
struct Queue {
    /// Time at which each worker becomes idle.
    free: BinaryHeap<Reverse<Instant>>,
}

impl Queue {
    fn new(workers: usize, now: Instant) -> Self {
        Self { free: vec![Reverse(now); workers.max(1)].into() }
    }

    /// Queues a request, and returns its completion time.
    fn admit(&mut self, service_time: Duration, now: Instant) -> Instant {
        let free = self.free.pop().map_or(now, |Reverse(free)| free);
        let done = free.max(now) + service_time;
        self.free.push(Reverse(done));
        done
    }
}

/// Log-normal distribution of service times.
#[derive(Debug, Clone, Copy, PartialEq)]
struct ServiceTime {
    mean: Duration,
    /// Standard deviation of the logarithm. At 0.6, p99 is 3.4 times the mean.
    sigma: f64,
}

impl ServiceTime {
    /// At most 100 times the mean.
    fn sample(self, rng: &mut impl Rng) -> Duration {
        // Box-Muller transform; 1 - u is never 0.
        let radius = (-2.0 * (1.0 - rng.random::<f64>()).ln()).sqrt();
        let normal = radius * (std::f64::consts::TAU * rng.random::<f64>()).cos();
        let factor = (self.sigma * normal - self.sigma * self.sigma / 2.0).exp();
        self.mean.mul_f64(factor.min(100.0))
    }
}

/// A counter in a file, which survives restarts of the process.
#[derive(Debug)]
struct RequestCounter {
    file: File,
    count: u64,
}

impl RequestCounter {
    fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        Ok(Self { count: read(&file), file })
    }

    /// Increments the counter, and returns the new value.
    fn add(&mut self) -> io::Result<u64> {
        self.count += 1;
        self.file.write_all_at(&self.count.to_le_bytes(), 0)?;
        Ok(self.count)
    }
}

/// Value of a [`RequestCounter`]; 0 if the file does not exist yet.
fn read_count(path: &Path) -> u64 {
    File::open(path).map_or(0, |file| read(&file))
}

fn read(file: &File) -> u64 {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, 0).map_or(0, |()| u64::from_le_bytes(bytes))
}

/// The next service in a call chain.
struct Upstream {
    url: Uri,
    /// Forward the headers of [`FORWARDED_HEADER_PREFIXES`].
    forward: bool,
    client: Client,
}

impl Upstream {
    fn new(url: Uri, forward: bool) -> Self {
        Self { client: Client::of(&url), url, forward }
    }

    /// Returns whether the status was 2xx.
    async fn call(&self, headers: &HeaderMap) -> bool {
        let mut request = get(&self.url);
        for (name, value) in headers {
            if self.forward && FORWARDED_HEADER_PREFIXES.iter().any(|start| name.as_str().starts_with(start)) {
                request = request.header(name, value);
            }
        }
        let Ok(request) = request.body(Empty::new()) else { return false };
        self.client.send(request, true).await.is_ok_and(|response| response.status().is_success())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn behavior_round_trips_and_invalid_text_is_refused() {
        for behavior in [Behavior::Healthy, Behavior::Hang, Behavior::Slow(10), Behavior::Fail(503), Behavior::Grey(10)]
        {
            assert_eq!(behavior.to_string().parse(), Ok(behavior));
        }
        for text in ["", "well 1", "slow", "slow 0", "fail 200", "grey -1", "sad"] {
            assert!(
                text.parse::<Behavior>().is_err_and(|error| error.starts_with(&format!("'{text}' is not one of"))),
                "{text}"
            );
        }
    }

    #[test]
    fn queue_serves_two_requests_at_a_time_in_arrival_order() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let mut queue = Queue::new(2, start);
        let done: Vec<Duration> = (0..5).map(|_| queue.admit(ms(10), start) - start).collect();
        assert_eq!(done, [10, 10, 20, 20, 30].map(ms));
        assert_eq!(queue.admit(ms(10), start + ms(100)) - start, ms(110), "an idle worker starts immediately");
    }

    #[test]
    fn service_times_have_the_configured_mean() {
        let mut rng = StdRng::seed_from_u64(7);
        let time = ServiceTime { mean: Duration::from_millis(20), sigma: 0.6 };
        let mut samples: Vec<f64> = (0..100_000).map(|_| time.sample(&mut rng).as_secs_f64() * 1000.0).collect();
        let mean = samples.iter().sum::<f64>() / 100_000.0;
        assert!((mean - 20.0).abs() < 0.2, "{mean}");
        samples.sort_by(f64::total_cmp);
        // exp(0.6 * 2.326 - 0.18) = 3.37
        assert!((samples[99_000] / 20.0 - 3.37).abs() < 0.15, "{}", samples[99_000]);
        let constant = ServiceTime { mean: Duration::from_millis(20), sigma: 0.0 };
        assert_eq!(constant.sample(&mut rng), Duration::from_millis(20));
    }

    #[test]
    fn request_counter_survives_a_restart() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("tally");
        assert_eq!(read_count(&path), 0);
        for expected in 1..=3 {
            let mut tally = RequestCounter::open(&path).expect("a tally");
            assert_eq!(tally.add().expect("it counts"), expected);
        }
        assert_eq!(read_count(&path), 3);
    }
}
