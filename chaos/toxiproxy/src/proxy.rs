//! The proxies of a server: their settings, listening sockets, toxics and connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use socket2::SockRef;
use starling_host::accept::next_connection;
use starling_host::loopback::listen_hint;
use starling_host::sock_diag::find_port_owner;
use tokio::io::AsyncWriteExt;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::Error;
use crate::link::{Abort, Link};
use crate::toxic::{Stream, Toxic, ToxicFields};

const MAX_PROXIES: usize = 1024;
const MAX_TOXICS_PER_PROXY: usize = 64;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the rest of a request is read after the response of the `http` toxic.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Body of a request that creates or updates a proxy.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ProxyFields {
    name: String,
    listen: Option<String>,
    upstream: Option<String>,
    enabled: Option<bool>,
}

impl ProxyFields {
    fn missing(&self) -> Option<&'static str> {
        if self.name.is_empty() {
            return Some("name");
        }
        self.upstream.as_deref().is_none_or(str::is_empty).then_some("upstream")
    }
}

#[derive(Default)]
pub(crate) struct Proxies(BTreeMap<String, Proxy>);

impl Proxies {
    pub(crate) fn describe(&self) -> Value {
        self.0.iter().map(|(name, proxy)| (name, proxy.describe())).collect()
    }

    pub(crate) fn get(&mut self, name: &str) -> Result<&mut Proxy, Error> {
        self.0.get_mut(name).ok_or(Error::ProxyNotFound)
    }

    pub(crate) async fn create(&mut self, fields: ProxyFields) -> Result<&Proxy, Error> {
        if let Some(field) = fields.missing() {
            return Err(Error::MissingField(field.into()));
        }
        if self.0.contains_key(&fields.name) {
            return Err(Error::ProxyExists);
        }
        if self.0.len() >= MAX_PROXIES {
            return Err(Error::TooManyProxies(MAX_PROXIES));
        }

        let proxy = Proxy::new(fields).await?;
        Ok(self.0.entry(proxy.name.clone()).or_insert(proxy))
    }

    pub(crate) async fn delete(&mut self, name: &str) -> Result<(), Error> {
        self.0.remove(name).ok_or(Error::ProxyNotFound)?.disable().await;
        Ok(())
    }

    /// Creates each proxy, or replaces it if its addresses differ. An unchanged proxy keeps toxics and connections.
    pub(crate) async fn populate(&mut self, list: Vec<ProxyFields>) -> Result<Vec<Value>, Error> {
        for (number, fields) in (1..).zip(&list) {
            if let Some(field) = fields.missing() {
                return Err(Error::MissingField(format!("{field} at proxy {number}")));
            }
        }
        if list.len() > MAX_PROXIES {
            return Err(Error::TooManyProxies(MAX_PROXIES));
        }

        let mut described = Vec::new();
        for fields in list {
            let Some(proxy) = self.0.get_mut(&fields.name) else {
                described.push(self.create(fields).await?.describe());
                continue;
            };

            if proxy.differs(&fields).await? {
                // The replacement may need the same port. If it cannot listen, the old proxy stays, disabled.
                proxy.disable().await;
                *proxy = Proxy::new(fields).await?;
            }
            described.push(proxy.describe());
        }
        Ok(described)
    }

    /// Removes all toxics and enables all proxies. A proxy that cannot listen does not hold up the others.
    pub(crate) async fn reset(&mut self) -> Result<(), Error> {
        let mut result = Ok(());
        for proxy in self.0.values_mut() {
            proxy.toxics.send_modify(Vec::clear);
            result = result.and(proxy.enable().await);
        }
        result
    }
}

pub(crate) struct Proxy {
    name: String,
    /// The bound address once the proxy was enabled, so that port 0 is chosen only once.
    listen: String,
    upstream: String,
    toxics: watch::Sender<Vec<Toxic>>,
    accepted: Arc<AtomicU64>,
    /// Owns the listener and the connections while the proxy is enabled.
    task: Option<AbortOnDropHandle<()>>,
}

impl Proxy {
    async fn new(fields: ProxyFields) -> Result<Self, Error> {
        let mut proxy = Self {
            name: fields.name,
            listen: fields.listen.unwrap_or_default(),
            upstream: fields.upstream.unwrap_or_default(),
            toxics: watch::Sender::default(),
            accepted: Arc::default(),
            task: None,
        };

        if fields.enabled.unwrap_or(true) {
            proxy.enable().await?;
        }
        Ok(proxy)
    }

    pub(crate) fn describe(&self) -> Value {
        let Self { name, listen, upstream, .. } = self;
        let enabled = self.task.is_some();
        json!({ "name": name, "listen": listen, "upstream": upstream, "enabled": enabled, "toxics": self.toxics() })
    }

    /// A new address closes all connections. Absent fields keep their value.
    pub(crate) async fn update(&mut self, fields: ProxyFields) -> Result<&Self, Error> {
        let enabled = fields.enabled.unwrap_or(self.task.is_some());
        if self.differs(&fields).await? {
            self.disable().await;
            self.listen = fields.listen.unwrap_or_else(|| self.listen.clone());
            self.upstream = fields.upstream.unwrap_or_else(|| self.upstream.clone());
        }

        if enabled {
            self.enable().await?;
        } else {
            self.disable().await;
        }
        Ok(self)
    }

    async fn differs(&self, fields: &ProxyFields) -> Result<bool, Error> {
        let listen_differs = match &fields.listen {
            Some(listen) if *listen != self.listen => resolve(listen).await?.to_string() != self.listen,
            _ => false,
        };
        Ok(listen_differs || fields.upstream.as_ref().is_some_and(|upstream| *upstream != self.upstream))
    }

    async fn enable(&mut self) -> Result<(), Error> {
        if self.task.is_some() {
            return Ok(());
        }
        let listener = Listener::bind(resolve(&self.listen).await?).await?;
        self.listen = listener.address().to_string();

        let name = self.name.clone();
        let upstream = with_default_host(&self.upstream, Ipv4Addr::LOCALHOST);
        let toxics = self.toxics.subscribe();
        let accepted = self.accepted.clone();
        let serve = listener.serve(move |client| {
            let proxy = name.clone();
            let upstream = upstream.clone();
            let toxics = toxics.clone();
            let number = accepted.fetch_add(1, Ordering::Relaxed);

            async move {
                match connect(&upstream).await {
                    Ok(server) => {
                        if let Err(error) = relay(client, server, number, toxics).await {
                            tracing::warn!(proxy, upstream, %error, "cannot relay a connection");
                        }
                    }
                    Err(error) => tracing::warn!(proxy, upstream, %error, "cannot connect to the upstream"),
                }
            }
        });

        self.task = Some(AbortOnDropHandle::new(tokio::spawn(serve)));
        Ok(())
    }

    /// Returns when the port is free.
    async fn disable(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            task.await.ok();
        }
    }

    /// Upstream toxics come first, as in Toxiproxy.
    pub(crate) fn toxics(&self) -> Vec<Toxic> {
        let mut toxics = self.toxics.borrow().clone();
        toxics.sort_by_key(Toxic::stream);
        toxics
    }

    fn position(&self, name: &str) -> Result<usize, Error> {
        self.toxics.borrow().iter().position(|toxic| toxic.name == name).ok_or(Error::ToxicNotFound)
    }

    pub(crate) fn toxic(&self, name: &str) -> Result<Toxic, Error> {
        let position = self.position(name)?;
        Ok(self.toxics.borrow()[position].clone())
    }

    pub(crate) fn add_toxic(&mut self, fields: ToxicFields) -> Result<Toxic, Error> {
        let toxic = Toxic::new(fields, self.accepted.load(Ordering::Relaxed))?;
        if self.position(&toxic.name).is_ok() {
            return Err(Error::ToxicExists);
        }
        if self.toxics.borrow().len() >= MAX_TOXICS_PER_PROXY {
            return Err(Error::TooManyToxics(MAX_TOXICS_PER_PROXY));
        }
        self.toxics.send_modify(|toxics| toxics.push(toxic.clone()));
        Ok(toxic)
    }

    pub(crate) fn update_toxic(&mut self, name: &str, fields: ToxicFields) -> Result<Toxic, Error> {
        let position = self.position(name)?;
        let toxic = self.toxic(name)?.updated(fields)?;
        self.toxics.send_modify(|toxics| toxics[position] = toxic.clone());
        Ok(toxic)
    }

    pub(crate) fn delete_toxic(&mut self, name: &str) -> Result<(), Error> {
        let position = self.position(name)?;
        self.toxics.send_modify(|toxics| {
            toxics.remove(position);
        });
        Ok(())
    }
}

async fn connect(upstream: &str) -> io::Result<TcpStream> {
    timeout(CONNECT_TIMEOUT, TcpStream::connect(upstream)).await?
}

/// Runs both links of a connection.
async fn relay(
    mut client: TcpStream,
    mut server: TcpStream,
    number: u64,
    toxics: watch::Receiver<Vec<Toxic>>,
) -> io::Result<()> {
    // Nagle's algorithm would join the slices of `slicer`, and add delays of its own.
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let one_ended = AtomicBool::new(false);
    let run = async |stream, mut source: ReadHalf<'_>, sink: WriteHalf<'_>| {
        Link::new(stream, number).run(&mut source, sink, toxics.clone()).await?;
        if one_ended.swap(true, Ordering::Relaxed) {
            return Err(Abort::Close);
        }

        // Discard further input until the other link ends. Otherwise the peer could block in a write, and would never read
        // the data that the other link still holds.
        tokio::io::copy(&mut source, &mut tokio::io::sink()).await.ok();
        Ok(())
    };

    let ended = tokio::try_join!(
        run(Stream::Upstream, from_client, to_server),
        run(Stream::Downstream, from_server, to_client)
    );
    match ended {
        Ok(_) | Err(Abort::Close) => {}
        Err(Abort::Reset) => {
            SockRef::from(&client).set_linger(Some(Duration::ZERO))?;
            SockRef::from(&server).set_linger(Some(Duration::ZERO))?;
        }
        Err(Abort::Respond { status }) => {
            drop(server);
            timeout(DRAIN_TIMEOUT, respond(client, status)).await.ok();
        }
    }
    Ok(())
}

async fn respond(mut client: TcpStream, status: u16) -> io::Result<u64> {
    let reason = StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason()).unwrap_or_default();
    let response = format!("HTTP/1.1 {status} {reason}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
    client.write_all(response.as_bytes()).await?;
    client.shutdown().await?;
    // A close with unread data sends a reset, which can hide the response (RFC 9112, section 9.6).
    tokio::io::copy(&mut client, &mut tokio::io::sink()).await
}

const MAX_BACKLOG: u32 = 4096;

pub(crate) struct Listener {
    socket: TcpListener,
    address: SocketAddr,
}

impl Listener {
    /// The error for a port in use names the process that has it.
    pub(crate) async fn bind(address: SocketAddr) -> Result<Self, Error> {
        let error = match Self::open(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => error,
        };

        let mut cause = error.to_string();
        if error.kind() == io::ErrorKind::AddrInUse
            && let Ok(Some(owner)) = spawn_blocking(move || find_port_owner(address)).await
        {
            cause = format!("address already in use by {owner}");
        }
        Err(Error::Bind { address, cause, hint: listen_hint(address, &error) })
    }

    fn open(address: SocketAddr) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self { address: socket.local_addr()?, socket: socket.listen(MAX_BACKLOG)? })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Runs `handle` as a task for each connection. Dropping the future aborts these tasks.
    pub(crate) async fn serve<F>(self, mut handle: impl FnMut(TcpStream) -> F)
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                stream = next_connection(&self.socket, "a proxy") => {
                    connections.spawn(handle(stream));
                }
            }
        }
    }
}

/// Resolves the `listen` field of a proxy. IPv4 is preferred: clients split the result at the colon.
pub(crate) async fn resolve(listen: &str) -> Result<SocketAddr, Error> {
    if listen.is_empty() {
        return Ok((Ipv4Addr::LOCALHOST, 0).into());
    }
    let found = lookup_host(with_default_host(listen, Ipv4Addr::UNSPECIFIED)).await;
    found
        .and_then(|addresses| addresses.min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::NotFound.into()))
        .map_err(|cause| Error::Resolve { address: listen.to_owned(), cause })
}

/// Completes an address of the form `:PORT`.
pub(crate) fn with_default_host(address: &str, host: Ipv4Addr) -> String {
    if address.starts_with(':') { format!("{host}{address}") } else { address.to_owned() }
}
