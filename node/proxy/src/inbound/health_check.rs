//! Health checks of local applications.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::time::Duration;
use std::{fmt, io};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use prost::Message;
use starling_balancing::HealthCheckPolicy;
use starling_config::{Health, Probe, SourceAddress};
use starling_host::loopback::is_on_this_host;
use starling_host::sock_diag::{self, Transport};
use starling_http::http1::put_header;
use starling_proto::Protocol;

use super::application::{Application, LocalError, Resolver};
use super::http1_client::{ConnectionUser, Http1Pool, RequestWriter, ResponseExpectation};
use super::http2_client::Http2Pool;
use super::http2_sharing::Sharing;
use super::request_body::LocalBody;

/// Value of `User-Agent`.
const USER_AGENT: &str = concat!("starling/", env!("CARGO_PKG_VERSION"), " (health check)");

/// `grpc.health.v1.HealthCheckRequest` (the gRPC Health Checking Protocol).
#[derive(Clone, PartialEq, Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

/// `grpc.health.v1.HealthCheckResponse`.
#[derive(Clone, PartialEq, Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

const SERVING: i32 = 1;
/// Length of the prefix of a gRPC message: a compression flag and a 4-byte length.
const MESSAGE_PREFIX_LEN: usize = 5;

/// Why a health check failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HealthCheckError {
    /// A TCP port refused the connection.
    #[error("{reason}")]
    Refused {
        /// The address that refused. A check may use another port than the application.
        application: String,
        /// The whole message.
        reason: String,
    },
    /// The application could not be reached for another reason, or sent no response.
    #[error("{0}")]
    Failed(String),
    /// The application responded that it is unhealthy. It may still serve requests.
    #[error("{0}")]
    Unhealthy(String),
    /// The application did not respond in time.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
}

impl From<LocalError> for HealthCheckError {
    fn from(error: LocalError) -> Self {
        let reason = error.to_string();
        match error {
            LocalError::Connect { application, source } if source.kind() == io::ErrorKind::ConnectionRefused => {
                Self::Refused { application, reason }
            }
            _ => Self::Failed(reason),
        }
    }
}

fn failed(error: impl fmt::Display) -> HealthCheckError {
    HealthCheckError::Failed(error.to_string())
}

/// The health check of one port of an application.
#[derive(Debug)]
pub struct HealthCheck {
    pub(super) application: Application,
    pub(super) protocol: Protocol,
    /// `None`: only the port is checked, after it has refused connections.
    pub(super) settings: Option<Health>,
}

impl HealthCheck {
    /// Interval, timeout and thresholds.
    #[must_use]
    pub fn policy(&self) -> HealthCheckPolicy {
        self.settings.as_ref().map_or(HealthCheckPolicy::PASSIVE, |health| HealthCheckPolicy {
            active: true,
            interval: health.interval,
            timeout: health.timeout,
            healthy_after: health.healthy,
            unhealthy_after: health.unhealthy,
        })
    }

    /// Whether this node enforces the check.
    #[must_use]
    pub fn is_strict(&self) -> bool {
        self.settings.as_ref().is_some_and(|health| health.strict)
    }

    /// Runs the check once. Boxed, so that the HTTP clients are not compiled again into the calling crate.
    pub fn run<'a>(&'a self, resolver: &'a Resolver) -> BoxFuture<'a, Result<(), HealthCheckError>> {
        let timeout = self.policy().timeout;
        Box::pin(async move {
            let checking = Box::pin(self.check_ports(resolver));
            tokio::time::timeout(timeout, checking).await.unwrap_or(Err(HealthCheckError::TimedOut(timeout)))
        })
    }

    /// Whether the TCP port of the application refuses connections. A program of this host does not see the probe.
    pub async fn is_port_closed(&self) -> bool {
        let Some(address) = self.application.address() else { return false };
        if is_on_this_host(address) && has_listener(address, self.protocol) {
            return false;
        }

        let connecting = self.application.connect_to(address);
        match tokio::time::timeout(HealthCheckPolicy::PASSIVE.timeout, connecting).await {
            Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
            // The kernel chose the probed port as the source, so the probe connected to itself: the port is closed. Close
            // with a reset, because a socket in TIME_WAIT would keep the program from binding the port.
            Ok(Ok(stream)) if stream.local_addr().is_ok_and(|local| local == address) => {
                stream.set_zero_linger().is_ok()
            }
            Ok(Ok(_)) | Err(_) => false,
        }
    }

    /// Runs the configured probe. If the probe has a port of its own, the application's port must be open as well.
    async fn check_ports(&self, resolver: &Resolver) -> Result<(), HealthCheckError> {
        let Some(health) = &self.settings else { return self.connect(resolver).await };
        let ports = self.application.address().zip(health.port);
        let Some((own, port)) = ports.filter(|(own, port)| own.port() != *port) else {
            return probe(health, &self.application, self.protocol, resolver).await;
        };

        // Databases log connections that end without a login, and MySQL blocks their source. So ask the kernel if possible.
        let is_local = is_on_this_host(own);
        if is_local && !has_listener(own, self.protocol) {
            // A firewall rule may forward the port.
            self.connect(resolver).await?;
        }

        let mut address = own;
        address.set_port(port);
        let checked = Application::local(address).with_source(self.application.source());
        probe(health, &checked, Protocol::Http, resolver).await?;

        if is_local { Ok(()) } else { self.connect(resolver).await }
    }

    async fn connect(&self, resolver: &Resolver) -> Result<(), HealthCheckError> {
        if self.protocol == Protocol::Udp {
            check_udp(&self.application).await
        } else {
            check_tcp(&self.application, resolver).await
        }
    }
}

fn has_listener(address: SocketAddr, protocol: Protocol) -> bool {
    let transport = if protocol == Protocol::Udp { Transport::Udp } else { Transport::Tcp };
    sock_diag::receivers(transport).iter().any(|listener| {
        let ip = listener.address.ip().to_canonical();
        let is_wildcard = ip.is_unspecified() && (ip.is_ipv6() || address.is_ipv4());
        listener.address.port() == address.port() && (is_wildcard || ip == address.ip())
    })
}

async fn probe(
    health: &Health,
    application: &Application,
    protocol: Protocol,
    resolver: &Resolver,
) -> Result<(), HealthCheckError> {
    let response = match health.probe() {
        // MySQL blocks an address after 100 connections without a login, unless that is 127.0.0.1.
        Probe::Tcp if matches!(application.source(), Some(SourceAddress::Fixed(ip)) if ip.is_loopback()) => {
            return check_tcp(&application.clone().with_source(None), resolver).await;
        }
        Probe::Tcp => return check_tcp(application, resolver).await,
        Probe::Grpc(service) => grpc(health, application, resolver, &service).await,
        Probe::Http(path) if matches!(protocol, Protocol::Http2 | Protocol::Grpc) => {
            http2(health, application, resolver, &path).await.map(check_status)
        }
        Probe::Http(path) => http1(health, application, resolver, &path).await.map(check_status),
    };
    response?.map_err(HealthCheckError::Unhealthy)
}

async fn check_tcp(application: &Application, resolver: &Resolver) -> Result<(), HealthCheckError> {
    application.accepts_connection(resolver).await.map_err(HealthCheckError::from)
}

/// Timeout for the ICMP message that reports a closed UDP port. On this host it arrives at once.
const UDP_CHECK_TIMEOUT: Duration = Duration::from_millis(200);

/// Sends an empty datagram, to find out whether the UDP port is open.
async fn check_udp(application: &Application) -> Result<(), HealthCheckError> {
    let checking = async {
        let socket = application.connect_udp().await?;
        socket.send(&[]).await?;
        socket.recv(&mut [0; 1]).await
    };
    match tokio::time::timeout(UDP_CHECK_TIMEOUT, checking).await {
        Ok(Err(error)) => Err(failed(error)),
        Ok(Ok(_)) | Err(_) => Ok(()),
    }
}

fn check_status(status: StatusCode) -> Result<(), String> {
    let is_healthy = status.is_success() || status.is_redirection();
    if is_healthy { Ok(()) } else { Err(format!("it answers {}", status.as_u16())) }
}

async fn http1(
    health: &Health,
    application: &Application,
    resolver: &Resolver,
    path: &str,
) -> Result<StatusCode, HealthCheckError> {
    let host = host(health, application);
    let mut head = BytesMut::from(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n").as_str());
    for (name, value) in &headers(health) {
        put_header(&mut head, name.as_ref(), value.as_bytes());
    }
    head.extend(b"connection: close\r\n\r\n");

    let request = RequestWriter::<LocalBody>::new(head, None);
    // Opens a new connection: one from the pool would not show whether the application still accepts connections.
    let exchange = Http1Pool::default()
        .send(application, resolver, ConnectionUser::Anybody, true, request, ResponseExpectation::default())
        .await;
    let mut exchange = exchange?;
    loop {
        let head = exchange.head().await.map_err(failed)?;
        if !head.status.is_informational() {
            return Ok(head.status);
        }
    }
}

async fn http2(
    health: &Health,
    application: &Application,
    resolver: &Resolver,
    path: &str,
) -> Result<StatusCode, HealthCheckError> {
    let request = request(health, application, "GET", path);
    let lease = Http2Pool::default().lease(application, resolver, Sharing::Shared).await?;
    let mut sender = lease.sender.clone().ready().await.map_err(failed)?;
    let (response, _) = sender.send_request(request.map_err(failed)?, true).map_err(failed)?;
    Ok(response.await.map_err(failed)?.status())
}

fn request(health: &Health, application: &Application, method: &str, path: &str) -> http::Result<Request<()>> {
    let uri = format!("http://{}{path}", host(health, application));
    let mut request = Request::builder().method(method).uri(uri).version(http::Version::HTTP_2).body(())?;
    *request.headers_mut() = headers(health);
    Ok(request)
}

fn host(health: &Health, application: &Application) -> String {
    health.host.clone().unwrap_or_else(|| application.to_string())
}

fn headers(health: &Health) -> HeaderMap {
    let mut headers: HeaderMap = health.headers.iter().cloned().collect();
    headers.entry(http::header::USER_AGENT).or_insert(HeaderValue::from_static(USER_AGENT));
    headers
}

/// Runs a gRPC health check. The outer error is a failed exchange, and the inner one an unhealthy response.
async fn grpc(
    health: &Health,
    application: &Application,
    resolver: &Resolver,
    service: &str,
) -> Result<Result<(), String>, HealthCheckError> {
    let lease = Http2Pool::default().lease(application, resolver, Sharing::Shared).await?;
    let mut sender = lease.sender.clone().ready().await.map_err(failed)?;

    let request = request(health, application, "POST", "/grpc.health.v1.Health/Check").map_err(failed)?;
    let (mut parts, ()) = request.into_parts();
    parts.headers.insert("content-type", HeaderValue::from_static("application/grpc"));
    parts.headers.insert("te", HeaderValue::from_static("trailers"));
    let (response, mut stream) = sender.send_request(Request::from_parts(parts, ()), false).map_err(failed)?;
    stream.send_data(encode_message(&HealthCheckRequest { service: service.to_owned() }), true).map_err(failed)?;

    let (parts, mut body) = response.await.map_err(failed)?.into_parts();
    let grpc_status = |headers: &HeaderMap| headers.get("grpc-status").map(|status| status.as_bytes().to_vec());
    let mut status = grpc_status(&parts.headers);
    let mut message = BytesMut::new();
    while let Some(data) = body.data().await {
        let data = data.map_err(failed)?;
        let _ = body.flow_control().release_capacity(data.len());
        if message.len() + data.len() > MAX_RESPONSE_BYTES {
            return Err(failed("its answer is no HealthCheckResponse"));
        }
        message.extend_from_slice(&data);
    }

    if let Some(trailers) = poll_fn(|cx| body.poll_trailers(cx)).await.map_err(failed)? {
        status = grpc_status(&trailers).or(status);
    }

    Ok(match status.as_deref() {
        Some(b"0") => check_serving_status(&message),
        Some(other) => Err(format!("it answers with grpc-status {}", String::from_utf8_lossy(other))),
        None => Err(format!("it answers {} without a grpc-status", parts.status.as_u16())),
    })
}

/// Maximum size of the response body, in bytes. A `HealthCheckResponse` has a few.
const MAX_RESPONSE_BYTES: usize = 1024;

fn encode_message(message: &impl Message) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(message.encoded_len()).unwrap_or(u32::MAX));
    bytes.extend_from_slice(&message.encode_to_vec());
    bytes.freeze()
}

fn check_serving_status(response: &[u8]) -> Result<(), String> {
    let message = match response.get(MESSAGE_PREFIX_LEN..) {
        // The first byte is the compression flag.
        Some(message) if response[0] == 0 => message,
        _ => &[],
    };
    match HealthCheckResponse::decode(message) {
        Ok(response) if response.status == SERVING => Ok(()),
        Ok(response) => Err(format!("it answers with the serving status {}", response.status)),
        Err(_) => Err("its answer is no HealthCheckResponse".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    /// Starts an application that reads once from each connection and sends this response.
    async fn application_with_response(response: &'static [u8]) -> Application {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let _ = stream.read(&mut [0; 1024]).await;
                    let _ = stream.write_all(response).await;
                });
            }
        });
        Application::local(address)
    }

    /// Starts an HTTP/2 application. `response` returns the status, the serving status and the gRPC status for a path.
    async fn http2_application(response: fn(&str) -> (StatusCode, Option<i32>, &'static str)) -> Application {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut connection = h2::server::handshake(stream).await.unwrap();
                    while let Some(Ok((request, mut respond))) = connection.accept().await {
                        let (status, serving, grpc_status) = response(request.uri().path());
                        let head = http::Response::builder().status(status).body(()).unwrap();
                        let mut stream = respond.send_response(head, false).unwrap();
                        if let Some(status) = serving {
                            stream.send_data(encode_message(&HealthCheckResponse { status }), false).unwrap();
                        }
                        let trailers = [("grpc-status".parse().unwrap(), grpc_status.parse().unwrap())];
                        stream.send_trailers(HeaderMap::from_iter(trailers)).unwrap();
                    }
                });
            }
        });
        Application::local(address)
    }

    fn settings(probe: &Probe) -> Health {
        Health {
            http: if let Probe::Http(path) = probe { Some(path.clone()) } else { None },
            grpc: if let Probe::Grpc(service) = probe { Some(service.clone()) } else { None },
            tcp: None,
            port: None,
            host: None,
            headers: Vec::new(),
            strict: false,
            interval: TEST_TIMEOUT,
            timeout: TEST_TIMEOUT,
            healthy: 1,
            unhealthy: 1,
        }
    }

    async fn run(health: Health, application: &Application, protocol: Protocol) -> Result<(), HealthCheckError> {
        let check = HealthCheck { application: application.clone(), protocol, settings: Some(health) };
        check.run(&Resolver::default()).await
    }

    async fn run_check(probe: &Probe, application: &Application, protocol: Protocol) -> Result<(), String> {
        run(settings(probe), application, protocol).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn check_on_another_port_needs_the_own_port_but_does_not_connect_to_it() {
        let role = application_with_response(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
        let health = Health { port: Some(role.address().unwrap().port()), ..settings(&Probe::Http("/".to_owned())) };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let database = Application::local(listener.local_addr().unwrap());

        assert_eq!(run(health.clone(), &database, Protocol::Grpc).await, Ok(()));
        assert_eq!(listener.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);

        drop(listener);
        assert!(matches!(run(health, &database, Protocol::Grpc).await, Err(HealthCheckError::Refused { .. })));
    }

    #[tokio::test]
    async fn http_check_accepts_status_2xx_and_3xx() {
        let healthz = Probe::Http("/healthz".to_owned());
        for (response, result) in [
            (&b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"[..], Ok(())),
            (b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n", Ok(())),
            (b"HTTP/1.1 302 Found\r\nlocation: /\r\n\r\n", Ok(())),
            (b"HTTP/1.1 503 Service Unavailable\r\n\r\n", Err("it answers 503".to_owned())),
        ] {
            assert_eq!(run_check(&healthz, &application_with_response(response).await, Protocol::Http).await, result);
        }
        assert!(run_check(&healthz, &application_with_response(b"").await, Protocol::Http).await.is_err());
        assert!(run_check(&healthz, &application_with_response(b"SSH-2.0\r\n").await, Protocol::Http).await.is_err());
    }

    #[tokio::test]
    async fn http_check_uses_http2_for_http2_services() {
        let program = http2_application(|path| {
            let status = if path == "/healthz" { StatusCode::OK } else { StatusCode::NOT_FOUND };
            (status, None, "0")
        })
        .await;
        assert_eq!(run_check(&Probe::Http("/healthz".to_owned()), &program, Protocol::Http2).await, Ok(()));
        let not_found = run_check(&Probe::Http("/".to_owned()), &program, Protocol::Http2).await;
        assert_eq!(not_found, Err("it answers 404".to_owned()));
    }

    #[tokio::test]
    async fn grpc_check_requires_status_serving() {
        let grpc = Probe::Grpc("shop.Orders".to_owned());
        let serving = http2_application(|_| (StatusCode::OK, Some(SERVING), "0")).await;
        assert_eq!(run_check(&grpc, &serving, Protocol::Grpc).await, Ok(()));
        let not_serving = http2_application(|_| (StatusCode::OK, Some(2), "0")).await;
        let result = run_check(&grpc, &not_serving, Protocol::Grpc).await;
        assert_eq!(result, Err("it answers with the serving status 2".to_owned()));
        let unknown = http2_application(|_| (StatusCode::OK, None, "12")).await;
        assert_eq!(run_check(&grpc, &unknown, Protocol::Grpc).await, Err("it answers with grpc-status 12".to_owned()));
    }

    #[tokio::test]
    async fn tcp_check_requires_an_open_port() {
        assert_eq!(run_check(&Probe::Tcp, &application_with_response(b"").await, Protocol::Tcp).await, Ok(()));
        let closed = {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            Application::local(listener.local_addr().unwrap())
        };
        assert!(run_check(&Probe::Tcp, &closed, Protocol::Tcp).await.is_err());
    }

    #[tokio::test]
    async fn udp_check_requires_an_open_port() {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let application = Application::local(socket.local_addr().unwrap());
        assert_eq!(check_udp(&application).await, Ok(()));
        drop(socket);
        assert!(matches!(check_udp(&application).await, Err(HealthCheckError::Failed(_))));
    }

    #[tokio::test]
    async fn check_without_response_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let unresponsive = Application::local(listener.local_addr().unwrap());
        let timeout = Duration::from_millis(50);
        let health = Health { timeout, ..settings(&Probe::Http("/".to_owned())) };
        let result = run(health, &unresponsive, Protocol::Http).await;
        assert_eq!(result, Err(HealthCheckError::TimedOut(timeout)));
        assert_eq!(result.unwrap_err().to_string(), "no answer within 50ms");
    }
}
