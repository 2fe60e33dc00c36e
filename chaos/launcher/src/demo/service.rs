//! The sample HTTP service of the demo, and its client.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

const TRACE_HEADER: &str = "traceparent";
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(5);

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

    async fn respond(&self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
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
pub(super) async fn get(
    name: &str,
    address: SocketAddr,
    trace: Option<&HeaderValue>,
    timeout: Duration,
) -> anyhow::Result<Value> {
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
