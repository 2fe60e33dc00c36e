//! The HTTP traffic of the demo: its sample service, its load generator, and statistics of the requests.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

const TRACE_HEADER: &str = "traceparent";
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// On an idle machine, only a request that was affected by a fault takes longer.
pub(crate) const SLOW_REQUEST: Duration = Duration::from_millis(150);

/// An HTTP service without any knowledge of the mesh. It responds with its name and host, and the response of its upstream.
#[derive(Debug, Clone)]
pub struct Service {
    /// Service name in responses.
    pub name: String,
    /// Host name in responses.
    pub host: String,
    /// The upstream service, and the local agent's listener for it.
    pub next: Option<(String, SocketAddr)>,
}

impl Service {
    /// Serves until the process ends.
    pub async fn run(self, listen: SocketAddr) -> std::io::Result<()> {
        let listener = TcpListener::bind(listen).await?;
        loop {
            let (stream, _) = listener.accept().await?;
            let service = self.clone();
            tokio::spawn(async move {
                let handler = service_fn(|request| service.respond(request));
                let _ =
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), handler).await;
            });
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
        let mut body = json!({ "service": self.name, "host": self.host });
        let mut status = StatusCode::OK;
        if let Some((name, address)) = &self.next {
            match get(name, *address, request.headers().get(TRACE_HEADER), UPSTREAM_TIMEOUT).await {
                Ok(upstream) => body["upstream"] = upstream,
                Err(error) => {
                    status = StatusCode::BAD_GATEWAY;
                    body["error"] = format!("{name}: {error}").into();
                }
            }
        }
        let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
        *response.status_mut() = status;
        Ok(response)
    }
}

/// Requests `http://<name>.mesh/` with the given trace context, and parses the response as JSON.
async fn get(name: &str, address: SocketAddr, trace: Option<&HeaderValue>, timeout: Duration) -> anyhow::Result<Value> {
    let exchange = async {
        let stream = TcpStream::connect(address).await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let mut request = Request::get("/").header("host", format!("{name}.mesh"));
        if let Some(trace) = trace {
            request = request.header(TRACE_HEADER, trace);
        }
        let (head, body) = sender.send_request(request.body(Empty::<Bytes>::new())?).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|error| anyhow!(error))?.to_bytes();
        ensure!(head.status.is_success(), "status {}: {}", head.status, String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    };
    tokio::time::timeout(timeout, exchange).await.map_err(|_| anyhow!("no response within {timeout:?}"))?
}

/// An open-loop load: requests are sent on schedule, without waiting for earlier ones. Stops on drop.
pub(crate) struct Load {
    samples: Arc<Mutex<Vec<Sample>>>,
    task: JoinHandle<()>,
}

impl Load {
    /// Sends `rate` requests per second to the service `web`.
    pub(crate) fn start(web: SocketAddr, rate: u32) -> Self {
        let samples = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&samples);
        let task = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
            loop {
                let (due, samples) = (ticks.tick().await.into_std(), Arc::clone(&shared));
                tokio::spawn(async move {
                    let result = get("web", web, None, CLIENT_TIMEOUT).await.map(Arc::new).map_err(drop);
                    samples.lock().push(Sample { due, latency: due.elapsed(), result });
                });
            }
        });
        Self { samples, task }
    }

    /// The completed requests, in the order of completion.
    pub(crate) fn samples(&self) -> Vec<Sample> {
        self.samples.lock().clone()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A completed request.
#[derive(Debug, Clone)]
pub(crate) struct Sample {
    /// Scheduled time of sending.
    pub(crate) due: Instant,
    /// From `due` to the end of the response.
    latency: Duration,
    /// Body of a successful response.
    pub(crate) result: Result<Arc<Value>, ()>,
}

impl Sample {
    /// Is this instance part of the call chain?
    pub(crate) fn was_served_by(&self, service: &str, host: &str) -> bool {
        let mut chain = std::iter::successors(self.result.as_deref().ok(), |body| body.get("upstream"));
        chain.any(|body| body["service"] == service && body["host"] == host)
    }
}

/// Counts and latency percentiles of requests.
#[derive(Debug)]
pub(crate) struct Stats {
    pub(crate) requests: usize,
    pub(crate) failed: usize,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
    pub(crate) max: Duration,
}

impl Stats {
    /// Statistics of the requests that were due from `start` on.
    pub(crate) fn since(samples: &[Sample], start: Instant) -> Self {
        let selected = || samples.iter().filter(|sample| sample.due >= start);
        let mut latencies: Vec<Duration> = selected().map(|sample| sample.latency).collect();
        latencies.sort_unstable();
        let percentile = |percent| latencies.get(latencies.len().saturating_sub(1) * percent / 100).copied();
        let [p50, p99, max] = [50, 99, 100].map(|percent: usize| percentile(percent).unwrap_or_default());
        let failed = selected().filter(|sample| sample.result.is_err()).count();
        Self { requests: latencies.len(), failed, p50, p99, max }
    }
}

/// Time from `fault` to the end of the last failed or slow request; zero if there was none.
pub(crate) fn failover_time(samples: &[Sample], fault: Instant) -> Duration {
    let affected = samples.iter().filter(|sample| sample.result.is_err() || sample.latency > SLOW_REQUEST);
    affected.map(|sample| (sample.due + sample.latency).saturating_duration_since(fault)).max().unwrap_or_default()
}

/// Has this instance served a request that was due from `start` on?
pub(crate) fn has_served(samples: &[Sample], service: &str, host: &str, start: Instant) -> bool {
    samples.iter().any(|sample| sample.due >= start && sample.was_served_by(service, host))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A request that `stock` on this host has served, or a failed one.
    fn sample(due: Instant, latency_ms: u32, host: Option<&str>) -> Sample {
        let body = |host| json!({ "service": "web", "host": "a", "upstream": { "service": "stock", "host": host } });
        Sample { due, latency: latency_ms * MS, result: host.map(body).map(Arc::new).ok_or(()) }
    }

    #[test]
    fn response_names_the_host_of_each_service() {
        let sample = sample(Instant::now(), 1, Some("c"));
        assert!(sample.was_served_by("web", "a") && sample.was_served_by("stock", "c"));
        assert!(!sample.was_served_by("web", "c") && !sample.was_served_by("stock", "a"));
    }

    #[test]
    fn stats_count_requests_from_the_start_of_the_phase() {
        let start = Instant::now();
        let samples: Vec<_> = (0..100).map(|i| sample(start + i * 10 * MS, i + 1, (i != 50).then_some("b"))).collect();
        let stats = Stats::since(&samples, start);
        assert_eq!((stats.requests, stats.failed), (100, 1));
        assert_eq!((stats.p50, stats.p99, stats.max), (50 * MS, 99 * MS, 100 * MS));
        assert_eq!(Stats::since(&samples, start + 900 * MS).requests, 10);
        assert_eq!(Stats::since(&[], start).requests, 0);
    }

    #[test]
    fn failover_ends_with_the_last_failed_or_slow_request() {
        let start = Instant::now();
        let samples = [(0, 5, Some("b")), (100, 210, Some("c")), (120, 50, None), (400, 5, Some("c"))];
        let samples = samples.map(|(due, latency, host)| sample(start + due * MS, latency, host));
        let fault = start + 90 * MS;
        assert_eq!(failover_time(&samples, fault), 220 * MS);
        assert_eq!(failover_time(&samples[3..], fault), Duration::ZERO);
        assert!(has_served(&samples, "stock", "b", start));
        assert!(!has_served(&samples, "stock", "b", fault));
    }
}
