//! Meshes with gateways. All have the same name, and so do their nodes.

use std::net::SocketAddr;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use starling_documents::Hash;

use crate::data_plane::client::{FullResponse, call};
use crate::data_plane::nodes::{NodeBuilder, TestMesh, TestNode, eventually};

pub(super) const LINK_PORT: u16 = 7948;
/// The name of west's `orders` in east.
pub(super) const IMPORT: &str = "orders.default-at-west";
pub(super) const EXPORTS: &str = "exports: [{ service: orders, from: [web] }]";
pub(super) const IMPORTS: &str = "imports: [orders]";

/// A mesh with a node for programs, and gateways.
pub(super) struct Site {
    pub(super) host: TestNode,
    pub(super) gateways: Vec<TestNode>,
    pub(super) mesh: TestMesh,
}

impl Site {
    pub(super) async fn new(gateways: usize, configure: impl FnOnce(NodeBuilder<'_>) -> NodeBuilder<'_>) -> Self {
        let mesh = TestMesh::new();
        let host = configure(mesh.node("host")).start();
        // The first document gives the mesh its fingerprint.
        mesh.apply(&host, "none", None).await;

        let gateway = |name: &&'static str| {
            mesh.node(name).may_run("*/*").with(&format!("[mesh]\nlink_port = {LINK_PORT}\n")).start()
        };
        Self { host, gateways: ["gw-1", "gw-2"][..gateways].iter().map(gateway).collect(), mesh }
    }

    /// Its host calls [`IMPORT`] as `web`.
    pub(super) async fn calling(gateways: usize) -> Self {
        Self::new(gateways, |host| as_web(host, IMPORT)).await
    }

    pub(super) fn fingerprint(&self) -> Hash {
        self.host.membership.documents().load().fingerprint().unwrap()
    }

    pub(super) fn link_address(&self, gateway: usize) -> SocketAddr {
        SocketAddr::new(self.gateways[gateway].setup().ip, LINK_PORT)
    }

    /// The key `dial` for its gateways.
    pub(super) fn dial(&self) -> String {
        let addresses: Vec<_> = (0..self.gateways.len()).map(|index| self.link_address(index).to_string()).collect();
        format!("dial: {addresses:?}")
    }

    /// Applies a link. `keys`: the rest of its spec.
    pub(super) async fn link(&self, name: &str, other: &Self, keys: &str) {
        self.apply(&document(name, other.fingerprint(), keys)).await;
    }

    /// Applies documents, and waits until the gateways have them.
    pub(super) async fn apply(&self, text: &str) {
        self.mesh.apply_text(&self.host, text).await.succeeds();

        let hash = |node: &TestNode| node.membership.documents().load().hash();
        eventually("the documents spread", || self.gateways.iter().all(|gateway| hash(gateway) == hash(&self.host)))
            .await;
    }

    pub(super) async fn signed(&self, command: &str) {
        self.mesh.signed(&self.host, command).await.succeeds();
    }

    /// Calls [`IMPORT`].
    pub(super) async fn call(&self, request: Request<Full<Bytes>>) -> FullResponse {
        call(self.host.listener(IMPORT), request).await
    }
}

pub(super) fn document(name: &str, fingerprint: Hash, keys: &str) -> String {
    format!(
        "apiVersion: starling/v1\nkind: MeshLink\nmetadata: {{ name: {name} }}\n\
         spec: {{ fingerprint: '{fingerprint}', gateways: ['gw-*'], {keys} }}\n"
    )
}

/// Adds a listener whose clients call as `web`.
pub(super) fn as_web<'m>(node: NodeBuilder<'m>, service: &'static str) -> NodeBuilder<'m> {
    node.may_run("web").with_listener(service).with("source = 'web'\n")
}

/// Lets `web` of east call `orders` of west. East dials.
pub(super) async fn connect(west: &Site, east: &Site) {
    west.link("east", east, EXPORTS).await;
    east.link("west", west, &format!("{IMPORTS}, {}", west.dial())).await;
    east.host.wait_for_endpoints(IMPORT, east.gateways.len()).await;
}

/// West and east with this number of gateways each, after [`connect`].
pub(super) async fn linked(gateways: usize, orders: SocketAddr, protocol: &str) -> (Site, Site) {
    let west = Site::new(gateways, |host| host.offers_protocol("orders", orders, protocol)).await;
    let east = Site::calling(gateways).await;
    connect(&west, &east).await;
    (west, east)
}
