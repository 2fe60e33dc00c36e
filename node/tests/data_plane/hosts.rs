//! Whole nodes from whole configurations, in this process, each with its threads and an address of its own in
//! 127/8.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use starling::admin::{DocumentsPart, EndpointReport, Source};
use starling::app::{Node, Unfinished};
use starling::config::{self, Host, Sources};
use starling_documents::{Document, DocumentName, PublicKey};
use starling_launcher::{Mesh, NodeConfig, QUIC_PORT, metric};
use starling_membership::Membership;
use starling_transport::ca::{self, Administrator};
use starling_transport::{Identity, Tls};
use tokio::sync::oneshot;

/// Longer than anything here takes on a slow machine.
pub(crate) const DEADLINE: Duration = Duration::from_mins(1);

const PROXY: u16 = 4140;
const FIRST_LISTENER: u16 = 9001;
/// Configuration with timeouts far longer than the tests': what is done at once is not done by one of them.
pub(crate) const PATIENT: &str = "[defaults]\ntimeout = \"3m\"\ntry_timeout = \"80s\"\n";
/// Configuration of a node that hardly waits for its clients.
pub(crate) const HASTY: &str = "[limits]\nheader_timeout = \"200ms\"\nbody_timeout = \"300ms\"\n";

/// One mesh: an authority, and the directories of its nodes.
pub(crate) struct World {
    mesh: Mesh,
}

/// A node to be.
pub(crate) struct Plan<'w> {
    world: &'w World,
    node: NodeConfig,
    listeners: Vec<&'static str>,
    /// Its services, its listeners and more.
    config: String,
}

/// A node of this process.
pub(crate) struct Running {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) membership: Membership,
    /// The one thread of its mesh side.
    pub(crate) runtime: tokio::runtime::Handle,
    place: Place,
    stop: Option<oneshot::Sender<oneshot::Sender<Result<(), Unfinished>>>>,
}

/// Where a node is.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) ip: IpAddr,
    pub(crate) dir: PathBuf,
    pub(crate) node: starling_launcher::Node,
    listeners: Vec<&'static str>,
}

/// A node that offers the service `orders` at this address, and one that reaches it, in this order behind their world.
pub(crate) async fn pair(orders: SocketAddr) -> (World, Running, Running) {
    pair_with(orders, "", "").await
}

/// The same, of a service that speaks this protocol.
pub(crate) async fn pair_speaking(orders: SocketAddr, protocol: &str) -> (World, Running, Running) {
    pair_with(orders, &format!("protocol = {protocol:?}\n"), "").await
}

/// The same, with more configuration of the service and of the node that reaches it.
pub(crate) async fn pair_with(orders: SocketAddr, service: &str, caller: &str) -> (World, Running, Running) {
    let world = World::new();
    let serving = world.node("orders-1").offers("orders", orders).with(service).start();
    let web = world.node("web-1").reaches("orders").with(caller).start();
    web.finds("orders", 1).await;
    (world, serving, web)
}

/// Two nodes that offer `orders`, each at its address, and one that reaches both, with more configuration of them.
pub(crate) async fn trio(orders: [SocketAddr; 2], service: &str, caller: &str) -> (World, [Running; 3]) {
    let world = World::new();
    let [one, two] = [("orders-1", orders[0]), ("orders-2", orders[1])]
        .map(|(name, address)| world.node(name).offers("orders", address).with(service).start());
    let web = world.node("web-1").reaches("orders").with(caller).start();
    web.finds("orders", 2).await;
    (world, [one, two, web])
}

impl World {
    pub(crate) fn new() -> Self {
        Self { mesh: Mesh::temporary(env!("CARGO_BIN_EXE_starling"), "test").unwrap() }
    }

    /// A node of this name, which joins the first one that was started.
    pub(crate) fn node(&self, name: &'static str) -> Plan<'_> {
        let mut node = self.mesh.loopback_node(name).unwrap();
        let (proxy, access_log) = (format!("{}:{PROXY}", node.ip()), self.path(name).join("access.log"));
        node.set("proxy.http", proxy).set("log.access", access_log.to_str().unwrap());
        // No test connects to other hosts.
        node.set("capture.unknown", "refuse");
        Plan { world: self, node, listeners: Vec::new(), config: String::new() }
    }

    /// Signs an authorization policy of the namespace `default` and gives it to a node; without `spec`, deletes it.
    pub(crate) async fn apply(&self, node: &Running, name: &str, spec: Option<&str>) {
        let administrator = Administrator::open(&self.mesh.ca()).unwrap();
        let known = node.source.documents(DocumentsPart::Signed).signed.join("\n");
        let known = starling_documents::parse(&known, administrator.trust_domain()).0;
        let (store, _) = ca::open_store(&administrator, known).unwrap();
        let name = DocumentName {
            kind: starling_policy::KIND.to_owned(),
            namespace: "default".to_owned(),
            name: name.to_owned(),
        };
        let draft =
            store.draft(PublicKey(administrator.public_key()), name, spec.map(|spec| spec.as_bytes().to_vec()), 0);
        let signed = Document::sign(draft, store.domain(), &administrator).unwrap();
        let text = starling_documents::to_text(store.mesh_documents().chain([&signed]));
        node.source.add_documents(&text, DocumentsPart::Spread).await.unwrap();
    }

    /// The files of a node whose certificate names these services.
    pub(crate) fn identity(&self, name: &str, services: &[&str]) -> Identity {
        let out = self.path(name).join("identity");
        self.mesh.issue(name, services, &out).unwrap();
        Identity::load(&out).unwrap()
    }

    /// Starts a node that was stopped, as it was.
    pub(crate) fn restart(place: &Place) -> Running {
        Running::start(place.clone(), Identity::load(&place.dir.join("identity")).unwrap())
    }

    pub(crate) fn tls(&self, name: &str, services: &[&str]) -> Tls {
        Tls::try_new(&self.identity(name, services)).unwrap()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.mesh.path(name)
    }

    pub(crate) fn seed(&self) -> SocketAddr {
        self.mesh.seed().unwrap()
    }
}

impl Plan<'_> {
    /// It offers an HTTP service.
    pub(crate) fn offers(self, service: &'static str, address: SocketAddr) -> Self {
        let config = format!("[[service]]\nname = {service:?}\naddress = \"{address}\"\nport = 80\n");
        self.may_run(service).with(&config)
    }

    /// It offers a service that speaks this protocol.
    pub(crate) fn offers_speaking(self, service: &'static str, address: SocketAddr, protocol: &str) -> Self {
        self.offers(service, address).with(&format!("protocol = {protocol:?}\n"))
    }

    /// It has a listener that leads to this service.
    pub(crate) fn reaches(mut self, service: &'static str) -> Self {
        let port = listener_port(self.listeners.len());
        self.listeners.push(service);
        self.with(&format!("[[listener]]\naddress = \"<ip>:{port}\"\nservice = {service:?}\n"))
    }

    /// More of its configuration, in which `<ip>` stands for its address. Keys without a section belong to the last one.
    pub(crate) fn with(mut self, text: &str) -> Self {
        self.config.push_str(text);
        self
    }

    /// Its certificate names this service as well.
    pub(crate) fn may_run(mut self, service: &'static str) -> Self {
        self.node.may_run(service);
        self
    }

    /// Its proxy leads to hosts outside the mesh, too.
    pub(crate) fn passes(mut self) -> Self {
        self.node.set("capture.unknown", "pass");
        self
    }

    /// It dials others over this: `quic` or `tcp`.
    pub(crate) fn over(mut self, carrier: &'static str) -> Self {
        self.node.set("mesh.carrier", carrier);
        self
    }

    /// It stands in this zone.
    pub(crate) fn in_zone(mut self, zone: &'static str) -> Self {
        self.node.set("node.zone", zone);
        self
    }

    pub(crate) fn write(&self) -> (Place, Identity) {
        let (mut config, ip) = (self.node.clone(), self.node.ip());
        config.merge(&self.config.replace("<ip>", &ip.to_string())).unwrap();
        let node = self.world.mesh.add(&config).unwrap();
        let place = Place { ip: ip.into(), dir: node.dir.clone(), node, listeners: self.listeners.clone() };
        (place, Identity::load(&config.identity()).unwrap())
    }

    /// Starts it in this process.
    pub(crate) fn start(self) -> Running {
        let (place, identity) = self.write();
        Running::start(place, identity)
    }
}

/// The port of the nth listener of a node.
fn listener_port(index: usize) -> u16 {
    FIRST_LISTENER + u16::try_from(index).unwrap()
}

impl Place {
    pub(crate) fn way(&self, service: &str) -> SocketAddr {
        let index = self.listeners.iter().position(|name| *name == service).unwrap();
        SocketAddr::new(self.ip, listener_port(index))
    }
}

impl Running {
    fn start(place: Place, identity: Identity) -> Self {
        let sources = Sources { file: Some(place.node.config().to_owned()), ..Sources::default() };
        let loaded = config::load(&sources, &Host::detect()).unwrap();
        let (started, start) = std::sync::mpsc::channel();
        let (stop, stopped) = oneshot::channel::<oneshot::Sender<_>>();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let ended = runtime.block_on(async move {
                let node = match Node::start(&loaded, identity).await {
                    Ok(node) => node,
                    Err(error) => {
                        started.send(Err(error)).unwrap();
                        return None;
                    }
                };
                let runtime = tokio::runtime::Handle::current();
                started.send(Ok((node.source(), node.membership().clone(), runtime))).unwrap();
                let told = stopped.await;
                let outcome = node.stop().await;
                told.ok().map(|told| (told, outcome))
            });
            // As when a process ends: only then is its data directory free for the next one.
            drop(runtime);
            if let Some((told, outcome)) = ended {
                let _ = told.send(outcome);
            }
        });
        let (source, membership, runtime) =
            start.recv().unwrap().unwrap_or_else(|error| panic!("{}: {error}", place.dir.display()));
        Self { source, membership, runtime, place, stop: Some(stop) }
    }

    /// The listener that leads to this service.
    pub(crate) fn way(&self, service: &str) -> SocketAddr {
        self.place.way(service)
    }

    pub(crate) fn proxy(&self) -> SocketAddr {
        SocketAddr::new(self.place.ip, PROXY)
    }

    /// Where other nodes reach it.
    pub(crate) fn quic(&self) -> SocketAddr {
        SocketAddr::new(self.place.ip, QUIC_PORT)
    }

    pub(crate) fn place(&self) -> &Place {
        &self.place
    }

    /// The endpoints of a service, as far as this node knows them.
    pub(crate) fn endpoints(&self, service: &str) -> Vec<EndpointReport> {
        self.source.endpoints(&service.parse().unwrap()).unwrap_or_default()
    }

    /// The state of the first of them.
    pub(crate) fn endpoint_state(&self, service: &str) -> Option<String> {
        self.endpoints(service).into_iter().next().map(|endpoint| endpoint.state)
    }

    /// Waits until all of them drain.
    pub(crate) async fn hears_that_drains(&self, service: &str) {
        let is_draining = |endpoint: EndpointReport| endpoint.state == "draining";
        eventually("its endpoints drain", || self.endpoints(service).into_iter().all(is_draining)).await;
    }

    /// Waits until requests of this node may go to so many endpoints of the service.
    pub(crate) async fn finds(&self, service: &str, endpoints: usize) {
        eventually(&format!("{endpoints} endpoints of {service}"), || {
            self.endpoints(service).iter().filter(|endpoint| endpoint.state == "ready").count() == endpoints
        })
        .await;
    }

    /// Stops it as SIGTERM would.
    pub(crate) async fn stop(mut self) -> Result<(), Unfinished> {
        let (told, outcome) = oneshot::channel();
        self.stop.take().unwrap().send(told).ok();
        outcome.await.unwrap()
    }

    /// The sum of all series of a metric whose labels contain all of `labels`.
    pub(crate) fn metric(&self, name: &str, labels: &[&str]) -> u64 {
        sum(&self.source.metrics(), name, labels)
    }
}

pub(crate) fn sum(metrics: &str, name: &str, labels: &[&str]) -> u64 {
    metric(metrics, name, labels).unwrap_or(0)
}

/// Waits until something holds that nobody tells of.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let check = async {
        let mut tick = tokio::time::interval(Duration::from_millis(5));
        while !condition() {
            tick.tick().await;
        }
    };
    assert!(tokio::time::timeout(DEADLINE, check).await.is_ok(), "not within {DEADLINE:?}: {what}");
}

/// What `work` gives, or a failed test.
pub(crate) async fn soon<T>(what: &str, work: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(DEADLINE, work).await;
    done.unwrap_or_else(|_| panic!("not within {DEADLINE:?}: {what}"))
}
