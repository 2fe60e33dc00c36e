//! The pipeline matrix: every way in, times every protocol, times every feature.
//!
//! A new feature is a row of [`FEATURES`]. A new way in is a [`Way`] in `data_plane/pipeline.rs`, or in `system/pipeline.rs` if it
//! needs root. `deploy/kubernetes/test/pipeline.py` has the rows for pods and the gateway.

#[path = "matrix/client.rs"]
mod client;
#[path = "matrix/features.rs"]
mod features;
#[path = "matrix/server.rs"]
mod server;

use std::collections::HashMap;
use std::net::{IpAddr, TcpListener};
use std::path::Path;

use futures_util::future::LocalBoxFuture;
use serde_json::Value;
use starling_launcher::{Node, NodeConfig};

use self::client::Client;
pub(crate) use self::client::Connection;
use self::features::{Cell, FEATURES, Feature};
use crate::wait::eventually;

const FIRST_PORT: u16 = 18_000;
/// The client's protocol, and the one that the service declares.
const PROTOCOLS: [(Protocol, &str); 5] = [
    (Protocol::Http1, "http"),
    (Protocol::Http2, "http2"),
    (Protocol::Grpc, "grpc"),
    (Protocol::Tcp, "tcp"),
    (Protocol::Http1, "detect"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Http1,
    Http2,
    Grpc,
    Tcp,
}

pub(crate) trait Connect {
    fn to(&self, service: Service) -> LocalBoxFuture<'_, Connection>;
}

impl<F: AsyncFn(Service) -> Connection> Connect for F {
    fn to(&self, service: Service) -> LocalBoxFuture<'_, Connection> {
        Box::pin(async move { self(service).await })
    }
}

/// A way into the proxy.
pub(crate) struct Way<'w> {
    pub(crate) name: &'static str,
    pub(crate) connect: Box<dyn Connect + 'w>,
    /// Its clients are outside the mesh.
    pub(crate) is_ingress: bool,
    /// Each request names its destination, so it cannot carry TCP.
    pub(crate) reads_destination: bool,
}

impl<'w> Way<'w> {
    pub(crate) fn new<F: Future<Output = Connection> + 'w>(
        name: &'static str,
        connect: impl Fn(Service) -> F + 'w,
    ) -> Self {
        Self {
            name,
            connect: Box::new(async move |service: Service| connect(service).await),
            is_ingress: false,
            reads_destination: false,
        }
    }
}

/// The service for one protocol and one feature.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) name: String,
    /// Unique, and below `FIRST_PORT + 100`.
    pub(crate) port: u16,
    protocol: Protocol,
    declared: &'static str,
    feature: &'static Feature,
    /// The service in whose name clients call it.
    source: &'static str,
}

impl Service {
    pub(crate) fn all() -> Vec<Self> {
        let pairs = FEATURES.iter().flat_map(|feature| PROTOCOLS.map(|protocol| (protocol, feature)));
        (FIRST_PORT..)
            .zip(pairs)
            .map(|(port, ((protocol, declared), feature))| Self {
                name: format!("{declared}-{}", feature.name),
                port,
                protocol,
                declared,
                feature,
                source: "web",
            })
            .collect()
    }

    /// Its virtual IP on a node.
    pub(crate) fn vip(&self, node: &Node) -> IpAddr {
        let services = services(node);
        let service = services.iter().find(|service| service["name"] == self.name).unwrap();
        service["vip"].as_str().unwrap().parse().unwrap()
    }

    /// Why its feature does not apply to its protocol.
    fn exemption(&self) -> Option<&'static str> {
        if self.protocol == Protocol::Tcp { self.feature.not_for_tcp } else { None }
    }
}

pub(crate) fn services(node: &Node) -> Vec<Value> {
    serde_json::from_str(&node.get("/v1/services").unwrap_or_default()).unwrap_or_default()
}

/// Starts the programs on sockets from `bind`, and adds their services to a node.
pub(crate) fn offer(config: &mut NodeConfig, bind: impl Fn() -> TcpListener) {
    for (protocol, declared) in PROTOCOLS {
        let canary = server::start(bind(), protocol, "canary");
        config.service(&format!("canary-{declared}"), &canary).protocol(declared).port(FIRST_PORT - 1);

        for service in Service::all().iter().filter(|service| service.declared == declared) {
            // Services at one address would share their policies.
            let stable = server::start(bind(), protocol, "stable");
            config.service(&service.name, &stable).protocol(declared).port(service.port);
        }
    }
}

/// Checks all cells of these ways into `caller`, whose clients must call as `source`.
pub(crate) async fn run(ca: &Path, caller: &Node, server: &Node, source: &'static str, ways: &[Way<'_>]) {
    let all: Vec<_> = Service::all().into_iter().map(|service| Service { source, ..service }).collect();
    eventually("all services", || {
        let known = services(caller);
        let canaries = PROTOCOLS.map(|(_, declared)| format!("canary-{declared}"));
        all.iter()
            .map(|service| &service.name)
            .chain(&canaries)
            .all(|name| known.iter().any(|known| known["name"] == *name))
    })
    .await;

    let mut clients = open_connections(&all, ways).await;

    let applicable = all.iter().filter(|service| service.exemption().is_none());
    let documents = applicable.flat_map(|service| service.feature.documents.iter().map(|document| document(service)));
    let file = caller.dir.join("matrix.yaml");
    std::fs::write(&file, documents.map(|document| document.to_string()).collect::<Vec<_>>().join("\n---\n")).unwrap();

    let applied = caller.command(&["apply", "-f"]).arg(file).arg("--dir").arg(ca).output().unwrap();
    assert!(applied.status.success(), "{applied:?}");

    for service in &all {
        let why = ["/open", "/secret"].map(|path| {
            let request = if service.protocol == Protocol::Tcp { &[][..] } else { &["POST", path] };
            caller.json(&[&["why", &service.name, "--from", source], request].concat())
        });

        for way in ways {
            let needs_requests = way.reads_destination && service.protocol == Protocol::Tcp;
            if let Some(reason) = service.exemption().or(needs_requests.then_some("this way in reads requests")) {
                println!("{}, {}: does not apply, because {reason}", way.name, service.name);
                continue;
            }

            println!("{}, {}", way.name, service.name);
            let older = clients.remove(&(way.name, service.port)).into();
            let cell = Cell { way, service, older, caller, server, why_open: &why[0], why_secret: &why[1] };
            (service.feature.check)(&cell).await;
        }
    }
}

/// Opens an HTTP connection for each cell that has documents, and sends a request. The documents must then apply to its next one.
async fn open_connections<'c>(
    services: &'c [Service],
    ways: &'c [Way<'c>],
) -> HashMap<(&'static str, u16), Client<'c>> {
    let is_changed = |service: &&Service| service.protocol != Protocol::Tcp && !service.feature.documents.is_empty();
    let mut clients = HashMap::new();

    for service in services.iter().filter(is_changed) {
        for way in ways {
            let mut client = Client::connect(way, service).await;
            assert_eq!(client.send("/secret").await.outcome, "stable", "{}, {}", way.name, service.name);
            clients.insert((way.name, service.port), client);
        }
    }
    clients
}
