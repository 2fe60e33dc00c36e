//! Complete nodes for tests, in this process or as child processes. Each has its own address in 127.0.0.0/8.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use starling_admin::{DocumentsPart, EndpointReport, EndpointState};
use starling_admin_server::Source;
use starling_agent::{Inheritance, Node, Parcel, Programs, Stopped, Successor, Unfinished};
use starling_config::{Host, Sources};
use starling_connection::Tls;
use starling_documents::{Document, DocumentName, PublicKey};
use starling_identity::Identity;
use starling_identity::ca::{self, Administrator};
use starling_launcher::{Mesh, NodeConfig, QUIC_PORT, metric};
use starling_membership::Membership;
use tokio::sync::oneshot;

use super::client::{FullResponse, call};
pub(crate) use crate::wait::{DEADLINE, eventually, wait_for};

const PROXY: u16 = 4140;
const FIRST_LISTENER: u16 = 9001;
/// Timeouts above [`DEADLINE`], so that no timeout can cause what a test waits for.
pub(crate) const LONG_TIMEOUTS: &str = "[defaults]\ntimeout = \"3m\"\ntry_timeout = \"80s\"\n";
/// Short timeouts for the headers and bodies of clients.
pub(crate) const SHORT_TIMEOUTS: &str = "[limits]\nheader_timeout = \"200ms\"\nbody_timeout = \"300ms\"\n";
pub(crate) const SHORT_DRAIN: &str = "[defaults]\ndrain_timeout = \"1s\"\n";

/// A CA and the directories of its nodes.
pub(crate) struct TestMesh(Mesh);

/// The configuration of a node that has not started yet.
pub(crate) struct NodeBuilder<'m> {
    mesh: &'m TestMesh,
    node: NodeConfig,
    listeners: Vec<&'static str>,
    /// TOML with services, listeners and further keys.
    config: String,
}

/// A node that runs in this process.
pub(crate) struct TestNode {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) membership: Membership,
    /// The runtime of the gossip thread.
    pub(crate) runtime: tokio::runtime::Handle,
    setup: NodeSetup,
    stop: Option<oneshot::Sender<(Successor, oneshot::Sender<Stopped>)>>,
}

/// A node between two processes.
pub(crate) struct ParkedNode {
    pub(crate) setup: NodeSetup,
    pub(crate) connections: Option<Parcel>,
}

impl ParkedNode {
    /// Replaces a text in its configuration.
    pub(crate) fn edit(self, before: &str, after: &str) -> Self {
        let config = std::fs::read_to_string(self.setup.node.config()).unwrap();
        assert!(config.contains(before), "{config}");

        std::fs::write(self.setup.node.config(), config.replace(before, after)).unwrap();
        self
    }

    pub(crate) fn resume(self) -> TestNode {
        let identity = Identity::load(&self.setup.dir.join("identity")).unwrap();
        TestNode::start(self.setup, identity, self.connections)
    }
}

/// Address, directory and listeners of a node. They outlive a restart.
#[derive(Clone)]
pub(crate) struct NodeSetup {
    pub(crate) ip: IpAddr,
    pub(crate) dir: PathBuf,
    pub(crate) node: starling_launcher::Node,
    listeners: Vec<&'static str>,
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandOutput {
    #[track_caller]
    pub(crate) fn succeeds(self) -> Self {
        assert_eq!(self.code, Some(0), "{}", self.stderr);
        self
    }

    #[track_caller]
    pub(crate) fn fails(&self, code: i32, message: &str) {
        assert!(self.code == Some(code) && self.stderr.contains(message), "{self:?}");
    }

    #[track_caller]
    pub(crate) fn json(self) -> serde_json::Value {
        serde_json::from_str(&self.succeeds().stdout).unwrap()
    }
}

/// A mesh of two nodes: the first offers `orders` at this address, the second has a listener for it.
pub(crate) async fn pair(orders: SocketAddr) -> (TestMesh, TestNode, TestNode) {
    pair_with(orders, "", "").await
}

/// Like [`pair`], with the protocol of the service.
pub(crate) async fn pair_with_protocol(orders: SocketAddr, protocol: &str) -> (TestMesh, TestNode, TestNode) {
    pair_with(orders, &format!("protocol = {protocol:?}\n"), "").await
}

/// Like [`pair`], with further TOML for the service and for the calling node.
pub(crate) async fn pair_with(orders: SocketAddr, service: &str, caller: &str) -> (TestMesh, TestNode, TestNode) {
    let mesh = TestMesh::new();
    let server = mesh.node("orders-1").offers("orders", orders).with(service).start();
    let web = mesh.node("web-1").with_listener("orders").with(caller).start();
    web.wait_for_endpoints("orders", 1).await;
    (mesh, server, web)
}

/// Like [`pair_with`], with two nodes that offer `orders`.
pub(crate) async fn trio(orders: [SocketAddr; 2], service: &str, caller: &str) -> (TestMesh, [TestNode; 3]) {
    let mesh = TestMesh::new();
    let [one, two] = [("orders-1", orders[0]), ("orders-2", orders[1])]
        .map(|(name, address)| mesh.node(name).offers("orders", address).with(service).start());
    let web = mesh.node("web-1").with_listener("orders").with(caller).start();
    web.wait_for_endpoints("orders", 2).await;
    wait_until_all_know(&[&one, &two, &web], "orders", 2).await;
    (mesh, [one, two, web])
}

/// Waits until each node knows all others, and this many endpoints of a service. Commands and quotas use the view of their
/// own node, which may lag behind that of the caller.
pub(crate) async fn wait_until_all_know(nodes: &[&TestNode], service: &str, endpoints: usize) {
    let knows_all =
        |node: &&TestNode| node.source.members().len() == nodes.len() && node.endpoints(service).len() == endpoints;
    eventually("all nodes know each other", || nodes.iter().all(knows_all)).await;
}

impl TestMesh {
    pub(crate) fn new() -> Self {
        // The nodes of all tests share the file descriptors of this process, and the usual soft limit is 1,024.
        let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).unwrap();

        Self(Mesh::open(env!("CARGO_BIN_EXE_starling").as_ref(), &super::scratch::directory()).unwrap())
    }

    /// Configures a node. The first node of a mesh is the seed.
    pub(crate) fn node(&self, name: &'static str) -> NodeBuilder<'_> {
        let mut node = self.0.loopback_node(name).unwrap();
        let (proxy, access_log) = (format!("{}:{PROXY}", node.ip()), self.path(name).join("access.log"));
        node.set("proxy.http", proxy).set("log.access", access_log.to_str().unwrap());
        // No test connects to other hosts.
        node.set("capture.unknown", "refuse");
        NodeBuilder { mesh: self, node, listeners: Vec::new(), config: String::new() }
    }

    /// Signs an authorization policy of the namespace `default` and gives it to a node; without `spec`, deletes it.
    pub(crate) async fn apply(&self, node: &TestNode, name: &str, spec: Option<&str>) {
        let administrator = Administrator::open(&self.0.ca()).unwrap();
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

    /// Runs a command that signs, with the key of the owner.
    pub(crate) async fn signed(&self, node: &TestNode, command: &str) -> CommandOutput {
        node.starling(&format!("{command} --dir {}", self.0.ca().display())).await
    }

    /// Runs `starling apply` for a file with this text.
    pub(crate) async fn apply_text(&self, node: &TestNode, text: &str) -> CommandOutput {
        self.signed(node, &format!("apply -f {}", self.file(text))).await
    }

    /// Writes a file, and returns its path.
    pub(crate) fn file(&self, text: &str) -> String {
        let file = self.path("documents.yaml");
        std::fs::write(&file, text).unwrap();
        file.display().to_string()
    }

    /// Issues a certificate for these services.
    pub(crate) fn identity(&self, name: &str, services: &[&str]) -> Identity {
        let out = self.path(name).join("identity");
        self.0.issue(name, services, &out).unwrap();
        Identity::load(&out).unwrap()
    }

    /// Starts a node from its existing files.
    pub(crate) fn restart(setup: &NodeSetup) -> TestNode {
        ParkedNode { setup: setup.clone(), connections: None }.resume()
    }

    pub(crate) fn tls(&self, name: &str, services: &[&str]) -> Tls {
        Tls::try_new(&self.identity(name, services)).unwrap()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path(name)
    }

    pub(crate) fn seed(&self) -> SocketAddr {
        self.0.seed().unwrap()
    }
}

impl NodeBuilder<'_> {
    /// Adds an HTTP service.
    pub(crate) fn offers(self, service: &'static str, address: SocketAddr) -> Self {
        let config = format!("[[service]]\nname = {service:?}\naddress = \"{address}\"\nport = 80\n");
        self.may_run(service).with(&config)
    }

    /// Adds a service with this protocol, whose instances all serve.
    pub(crate) fn offers_protocol(self, service: &'static str, address: SocketAddr, protocol: &str) -> Self {
        let replicated = if matches!(protocol, "tcp" | "detect") { "replicated = true\n" } else { "" };
        self.offers_data(service, address, protocol).with(replicated)
    }

    /// Adds a service with this protocol, which may get a home.
    pub(crate) fn offers_data(self, service: &'static str, address: SocketAddr, protocol: &str) -> Self {
        self.offers(service, address).with(&format!("protocol = {protocol:?}\n"))
    }

    /// Adds a listener for this service.
    pub(crate) fn with_listener(mut self, service: &'static str) -> Self {
        let port = listener_port(self.listeners.len());
        self.listeners.push(service);
        self.with(&format!("[[listener]]\naddress = \"<ip>:{port}\"\nservice = {service:?}\n"))
    }

    /// Appends TOML, in which `<ip>` is the address of the node. Keys without a section belong to the previous section.
    pub(crate) fn with(mut self, text: &str) -> Self {
        self.config.push_str(text);
        self
    }

    /// Adds a service to the certificate.
    pub(crate) fn may_run(mut self, service: &'static str) -> Self {
        self.node.may_run(service);
        self
    }

    /// Lets the HTTP proxy connect to hosts outside the mesh.
    pub(crate) fn allow_external(mut self) -> Self {
        self.node.set("capture.unknown", "pass");
        self
    }

    /// Sets `mesh.carrier`.
    pub(crate) fn carrier(mut self, carrier: &'static str) -> Self {
        self.node.set("mesh.carrier", carrier);
        self
    }

    pub(crate) fn in_zone(mut self, zone: &'static str) -> Self {
        self.node.set("node.zone", zone);
        self
    }

    pub(crate) fn write(&self) -> (NodeSetup, Identity) {
        let (mut config, ip) = (self.node.clone(), self.node.ip());
        config.merge(&self.config.replace("<ip>", &ip.to_string())).unwrap();
        let node = self.mesh.0.add(&config).unwrap();
        let setup = NodeSetup { ip: ip.into(), dir: node.dir.clone(), node, listeners: self.listeners.clone() };
        (setup, Identity::load(&config.identity()).unwrap())
    }

    /// Starts the node in this process.
    pub(crate) fn start(self) -> TestNode {
        let (setup, identity) = self.write();
        TestNode::start(setup, identity, None)
    }
}

fn listener_port(index: usize) -> u16 {
    FIRST_LISTENER + u16::try_from(index).unwrap()
}

impl NodeSetup {
    pub(crate) fn listener(&self, service: &str) -> SocketAddr {
        let index = self.listeners.iter().position(|name| *name == service).unwrap();
        SocketAddr::new(self.ip, listener_port(index))
    }

    /// See [`TestNode::starling`].
    pub(crate) async fn starling(&self, command: &str) -> CommandOutput {
        let mut command = self.node.command(&command.split(' ').collect::<Vec<_>>());
        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        CommandOutput { code: output.status.code(), stdout, stderr }
    }
}

impl TestNode {
    fn start(setup: NodeSetup, identity: Identity, parked: Option<Parcel>) -> Self {
        let sources = Sources { file: Some(setup.node.config().to_owned()), ..Sources::default() };
        let loaded = starling_config::load(&sources, &Host::detect()).unwrap();
        let (started, start) = std::sync::mpsc::channel();
        let (stop, stopped) = oneshot::channel::<(_, oneshot::Sender<_>)>();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let exit = runtime.block_on(async move {
                let node =
                    match Node::start(Programs::Host, &loaded, identity, Inheritance::default().with_parked(parked))
                        .await
                    {
                        Ok(node) => node,
                        Err(error) => {
                            started.send(Err(error)).unwrap();
                            return None;
                        }
                    };
                let runtime = tokio::runtime::Handle::current();
                started.send(Ok((node.source(), node.membership().clone(), runtime))).unwrap();
                let (successor, reply) = stopped.await.ok().unzip();
                let outcome = node.stop(successor.unwrap_or(Successor::Unknown), async || {}).await;
                reply.map(|reply| (reply, outcome))
            });
            // Releases the lock of the data directory, as the exit of a process does.
            drop(runtime);
            if let Some((reply, outcome)) = exit {
                let _ = reply.send(outcome);
            }
        });
        let (source, membership, runtime) =
            start.recv().unwrap().unwrap_or_else(|error| panic!("{}: {error}", setup.dir.display()));
        Self { source, membership, runtime, setup, stop: Some(stop) }
    }

    /// The address of the listener for this service.
    pub(crate) fn listener(&self, service: &str) -> SocketAddr {
        self.setup.listener(service)
    }

    /// Runs a command at this node. Its arguments are separated by spaces.
    pub(crate) async fn starling(&self, command: &str) -> CommandOutput {
        self.setup.starling(command).await
    }

    /// Sends a request to the listener for `orders`.
    pub(crate) fn call(&self, request: Request<Full<Bytes>>) -> impl Future<Output = FullResponse> + use<> {
        call(self.listener("orders"), request)
    }

    /// Like [`Self::call`], for a request with a short deadline. Repeats it if the nodes did not connect within that deadline.
    pub(crate) async fn call_when_connected(&self, request: Request<Full<Bytes>>) -> FullResponse {
        let attempts = async {
            loop {
                let response = self.call(request.clone()).await;
                if response.error() != (504, "connect-timeout") {
                    return response;
                }
            }
        };
        wait_for("a connection between the nodes", attempts).await
    }

    pub(crate) fn proxy(&self) -> SocketAddr {
        SocketAddr::new(self.setup.ip, PROXY)
    }

    /// The address for connections from other nodes.
    pub(crate) fn quic(&self) -> SocketAddr {
        SocketAddr::new(self.setup.ip, QUIC_PORT)
    }

    pub(crate) fn setup(&self) -> &NodeSetup {
        &self.setup
    }

    /// The endpoints of a service, as far as this node knows them.
    pub(crate) fn endpoints(&self, service: &str) -> Vec<EndpointReport> {
        self.source.endpoints(&service.parse().unwrap()).unwrap_or_default()
    }

    /// The state of the first endpoint of a service.
    pub(crate) fn endpoint_state(&self, service: &str) -> Option<String> {
        self.endpoints(service).into_iter().next().map(|endpoint| endpoint.state.to_string())
    }

    /// Waits until all endpoints of a service are draining.
    pub(crate) async fn wait_for_drain(&self, service: &str) {
        let is_draining = |endpoint: EndpointReport| endpoint.state == EndpointState::Draining;
        eventually("the endpoints drain", || self.endpoints(service).into_iter().all(is_draining)).await;
    }

    /// Waits until this many endpoints of the service are ready.
    pub(crate) async fn wait_for_endpoints(&self, service: &str, endpoints: usize) {
        eventually(&format!("{endpoints} endpoints of {service}"), || {
            self.endpoints(service).iter().filter(|endpoint| endpoint.state == EndpointState::Ready).count()
                == endpoints
        })
        .await;
    }

    /// Lets time pass: waits for this many gossip probes, of which a node sends two a second.
    pub(crate) async fn wait_for_probes(&self, count: u64) {
        let probes = || self.metric("starling_gossip_probes_total", &[]);
        let before = probes();
        eventually("gossip probes", || probes() >= before + count).await;
    }

    /// Stops the node as SIGTERM does.
    pub(crate) async fn stop(mut self) -> Result<(), Unfinished> {
        self.stop_for(Successor::Unknown).await.drained
    }

    /// Stops the node as `systemctl restart` does.
    pub(crate) async fn park(mut self) -> ParkedNode {
        let stopped = self.stop_for(Successor::Restart).await;
        assert_eq!(stopped.drained, Ok(()));
        ParkedNode { setup: self.setup, connections: stopped.parked }
    }

    async fn stop_for(&mut self, successor: Successor) -> Stopped {
        let (reply, outcome) = oneshot::channel();
        self.stop.take().unwrap().send((successor, reply)).ok();
        outcome.await.unwrap()
    }

    /// The sum of all series of a metric whose labels contain all of `labels`.
    pub(crate) fn metric(&self, name: &str, labels: &[&str]) -> u64 {
        sum(&self.source.metrics(false), name, labels)
    }
}

pub(crate) fn sum(metrics: &str, name: &str, labels: &[&str]) -> u64 {
    metric(metrics, name, labels).unwrap_or(0)
}

/// A node in a process of its own. Killed when dropped.
pub(crate) struct Process {
    pub(crate) agent: starling_launcher::Process,
    pub(crate) setup: NodeSetup,
}

impl NodeBuilder<'_> {
    /// Starts the node as a process.
    pub(crate) fn spawn(self) -> Process {
        self.spawn_under(&[])
    }

    /// Starts the node as a process with a limit of file descriptors.
    pub(crate) fn spawn_with(self, descriptors: u32) -> Process {
        self.spawn_under(&["sh", "-c", &format!("ulimit -n {descriptors} && exec \"$@\""), "sh"])
    }

    /// Starts the node as the child of a command, such as `env`.
    pub(crate) fn spawn_under(self, wrapper: &[&str]) -> Process {
        let (setup, _) = self.write();
        Process { agent: setup.node.start(wrapper).unwrap(), setup }
    }
}

impl Process {
    /// The address of the listener for this service.
    pub(crate) fn listener(&self, service: &str) -> SocketAddr {
        self.setup.listener(service)
    }

    /// Resident memory, in bytes.
    pub(crate) fn memory(&self) -> u64 {
        self.agent.resident()
    }

    /// Sum of a metric's series with this label; `None` if the agent does not respond.
    async fn metric(&self, name: &str, label: &str) -> Option<u64> {
        let node = self.setup.node.clone();
        let text = tokio::task::spawn_blocking(move || node.get("/metrics")).await.unwrap().ok()?;
        Some(sum(&text, name, &[label]))
    }

    /// Waits until a metric's series with this label add up to `at_least`.
    pub(crate) async fn wait_for_count(&self, name: &str, label: &str, at_least: u64) {
        let mut last = None;
        let counting = async {
            let mut tick = tokio::time::interval(Duration::from_millis(20));
            while last.is_none_or(|count| count < at_least) {
                tick.tick().await;
                last = self.metric(name, label).await;
            }
        };
        let counted = tokio::time::timeout(DEADLINE, counting).await;
        assert!(counted.is_ok(), "{name} with {label} is {last:?}, expected {at_least}\n{}", self.agent.log_tail(10));
    }

    /// Waits until the node has this many endpoints of the service.
    pub(crate) async fn wait_for_endpoints(&self, service: &str, endpoints: u64) {
        self.wait_for_count("starling_endpoints", &format!("dst=\"{service}\""), endpoints).await;
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.agent.kill9();
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&mut self) {
        self.agent.terminate();
    }

    /// Waits for the exit.
    pub(crate) async fn exit(&mut self) -> ExitStatus {
        eventually("the process exits", || !self.agent.is_running()).await;
        self.agent.exit_status().unwrap()
    }
}
