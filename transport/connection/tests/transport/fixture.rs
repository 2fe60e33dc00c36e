//! A mesh on disk with its nodes, and timeouts.

use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use starling_connection::{Alpn, Connection, Dialer, Incoming, Limits, Listener, RecvHalf, SendHalf, Tls};
use starling_identity::{Identity, ca};
use starling_proto::{ServicePattern, SpiffeId, TransportMode};
use tempfile::TempDir;

/// Far above any expected time; only a bug waits this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const CONNECT: Duration = Duration::from_secs(5);
pub(crate) const DOMAIN: &str = "demo.example";

/// Fails the test if `future` takes too long.
pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future).await.unwrap_or_else(|_| panic!("too long: {what}"))
}

/// Polls a condition until it holds.
pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    soon(what, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// A certificate authority in a temporary directory.
pub(crate) struct Mesh {
    dir: TempDir,
}

impl Mesh {
    pub(crate) fn new() -> Self {
        Self::of(DOMAIN)
    }

    pub(crate) fn of(domain: &str) -> Self {
        let dir = TempDir::new().unwrap();
        ca::init(&dir.path().join("ca"), &domain.parse().unwrap()).unwrap();
        Self { dir }
    }

    pub(crate) fn authority(&self) -> PathBuf {
        self.dir.path().join("ca")
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The request that `starling ca issue` makes for a node.
    pub(crate) fn request(&self, name: &str, services: &[&str]) -> ca::IssueRequest {
        ca::IssueRequest {
            dir: self.authority(),
            name: name.to_owned(),
            services: services.iter().map(|text| text.parse::<ServicePattern>().unwrap()).collect(),
            ttl: Duration::from_hours(1),
            out: self.dir.path().join(name),
            force: false,
        }
    }

    pub(crate) fn identity(&self, name: &str, services: &[&str]) -> Identity {
        let request = self.request(name, services);
        if !request.out.exists() {
            ca::issue(&request).unwrap();
        }
        Identity::load(&request.out).unwrap()
    }

    pub(crate) fn tls(&self, name: &str) -> Tls {
        Tls::try_new(&self.identity(name, &["web", "shop/*"])).unwrap()
    }

    pub(crate) fn listener(&self, name: &str) -> Listener {
        listener(&self.tls(name), &Limits::default())
    }

    /// Starts a node that responds `here` to each request; returns its address.
    pub(crate) fn start_node(&self, name: &str) -> SocketAddr {
        start_node(&self.tls(name), &Limits::default())
    }

    pub(crate) fn dialer(&self, name: &str) -> Dialer {
        self.dialer_over(name, TransportMode::Both)
    }

    pub(crate) fn dialer_over(&self, name: &str, carriers: TransportMode) -> Dialer {
        let limits = Limits { mode: carriers, ..Limits::default() };
        Dialer::bind("127.0.0.1".parse().unwrap(), &self.tls(name), &limits).unwrap()
    }

    pub(crate) fn spiffe(name: &str) -> SpiffeId {
        format!("spiffe://{DOMAIN}/node/{name}").parse().unwrap()
    }
}

pub(crate) fn listener(tls: &Tls, limits: &Limits) -> Listener {
    Listener::bind("127.0.0.1:0".parse().unwrap(), tls, limits).unwrap()
}

/// Starts a node that responds `here` to each request; returns its address.
pub(crate) fn start_node(tls: &Tls, limits: &Limits) -> SocketAddr {
    let listener = listener(tls, limits);
    let address = listener.local_addr();
    tokio::spawn(serve(listener, || b"here".to_vec()));
    address
}

/// Dials `web-1` at this address and accepts the connection; returns both ends.
pub(crate) async fn connect(
    dialer: &Dialer,
    address: SocketAddr,
    alpn: Alpn,
    listener: &mut Listener,
) -> (Connection, Incoming) {
    let expected = Mesh::spiffe("web-1");
    let dial = dialer.connect(address, Some(&expected), alpn, CONNECT);
    let (near, far) = soon("a connection", async { tokio::join!(dial, listener.accept()) }).await;
    (near.unwrap(), far.unwrap())
}

/// Both ends of a data connection.
pub(crate) struct Pair {
    pub(crate) near: Connection,
    pub(crate) far: Connection,
    pub(crate) dialer: Dialer,
    /// Not accepting any more, but its endpoint must live.
    _listener: Listener,
}

impl Pair {
    pub(crate) async fn new(over: TransportMode) -> Self {
        let mesh = Mesh::new();
        let mut listener = mesh.listener("web-1");
        let dialer = mesh.dialer_over("web-2", over);
        let address = listener.local_addr();
        let (near, Incoming::Data(far)) = connect(&dialer, address, Alpn::Data, &mut listener).await else {
            panic!("no data connection")
        };
        Self { near, far, dialer, _listener: listener }
    }

    /// A stream, both ends of it, after the first message `hello`.
    pub(crate) async fn stream(&self) -> ((SendHalf, RecvHalf), (SendHalf, RecvHalf)) {
        let mut near = self.near.open().await.unwrap();
        near.0.write_raw(bytes::Bytes::from_static(b"hello")).await.unwrap();
        let mut far = soon("a stream", self.far.accept()).await.unwrap();
        assert_eq!(far.1.read_raw(5).await.unwrap().unwrap(), "hello");
        (near, far)
    }
}

/// Serves all streams of all connections: reads each to its end and responds with the raw bytes of `answer`.
pub(crate) async fn serve(mut listener: Listener, answer: impl Fn() -> Vec<u8> + Clone + Send + 'static) {
    while let Some(incoming) = listener.accept().await {
        let (Incoming::Data(connection) | Incoming::Control(connection) | Incoming::Enroll(connection)) = incoming;
        let answer = answer.clone();
        tokio::spawn(async move {
            while let Some((mut send, mut recv)) = connection.accept().await {
                let answer = answer();
                tokio::spawn(async move {
                    while let Ok(Some(_)) = recv.read_raw(usize::MAX).await {}
                    send.write_raw(answer.into()).await?;
                    send.finish()
                });
            }
        });
    }
}

/// Sends one request to [`serve`] and returns the response.
pub(crate) async fn ask(connection: &Connection) -> Result<Vec<u8>, starling_connection::StreamError> {
    let (mut send, mut recv) = connection.open().await?;
    send.write_raw(bytes::Bytes::from_static(b"?")).await?;
    send.finish()?;
    let mut answer = Vec::new();
    while let Some(bytes) = recv.read_raw(usize::MAX).await? {
        answer.extend_from_slice(&bytes);
    }
    Ok(answer)
}
