//! The routes of a service, and the choice of rule and backend for one request.

use std::sync::Arc;
use std::time::Instant;

use http::HeaderMap;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::json;
use starling_documents::DocumentName;
use starling_proto::testing::endpoint;
use starling_proto::{Endpoint, ServiceName};
use starling_routing::Clusters;
use starling_traffic::{ChoiceOptions, HTTP_ROUTE, Request, Rights, Route, RouteTable, Selection, StickyKey};

/// Routes for one service with two versions. Each rule has a prefix and a split.
#[derive(Debug)]
pub struct Routes {
    documents: Vec<(DocumentName, String)>,
    table: RouteTable,
    clusters: Clusters,
    service: ServiceName,
    path: String,
    headers: HeaderMap,
    rng: SmallRng,
    now: Instant,
}

impl Routes {
    /// With this many routes, and rules in each.
    #[must_use]
    pub fn new(routes: usize, rules: usize) -> Self {
        let backends = json!([{ "name": "orders-v1", "port": 80, "weight": 95 }, { "name": "orders-v2", "port": 80, "weight": 5 }]);
        let document = |route| {
            let rule = |rule| json!({ "matches": [{ "path": { "value": format!("/area-{route}/items-{rule}") } }], "backendRefs": backends });
            let spec = json!({ "parentRefs": [{ "kind": "Service", "name": "orders" }], "rules": (0..rules).map(rule).collect::<Vec<_>>() });
            let body = json!({ "apiVersion": "gateway.networking.k8s.io/v1", "created": "2026-01-01T00:00:00Z", "spec": spec });
            (
                DocumentName {
                    kind: HTTP_ROUTE.to_owned(),
                    namespace: "default".to_owned(),
                    name: format!("r{route}"),
                },
                body.to_string(),
            )
        };
        let instance = |n| Endpoint {
            labels: Arc::new([("version".to_owned(), format!("v{n}"))].into()),
            ..endpoint("orders", n)
        };
        let (service, now): (ServiceName, _) = ("orders".parse().expect("a valid name"), Instant::now());
        let mut this = Self {
            documents: (0..routes).map(document).collect(),
            table: RouteTable::default(),
            clusters: Clusters::new(now).rebuild(&[(service.clone(), [1, 2].map(instance).into())].into(), now),
            service,
            path: format!("/area-{}/items-{}/1?a=b", routes / 2, rules / 2),
            headers: HeaderMap::new(),
            rng: SmallRng::seed_from_u64(1),
            now,
        };
        this.table = this.read_all();
        assert!(this.choose().is_some());
        this
    }

    /// Reads all documents, as a node does at its start.
    #[must_use]
    pub fn read_all(&self) -> RouteTable {
        RouteTable::default().with(self.documents.iter().map(|(name, body)| {
            let body = serde_json::from_str(body).expect("a valid body");
            Arc::new(Route::read(name, &body, Rights::Owner, None).expect("a valid route"))
        }))
    }

    /// Indexes the routes again, as a node does after a change of one document.
    #[must_use]
    pub fn rebuild(&self) -> RouteTable {
        self.table.with([])
    }

    /// The backend for a sticky request that a rule in the middle matches.
    pub fn choose(&mut self) -> Option<usize> {
        let (target, headers) = (self.path.as_bytes(), &self.headers);
        let request = Request { caller: None, method: "GET", target, authority: None, headers, is_grpc: false };
        let Selection::Rule(route, index) = self.table.service(&self.service)?.select(&request, |_| true) else {
            return None;
        };
        let options = ChoiceOptions {
            parent: &self.service,
            caller: None,
            clusters: &self.clusters,
            parent_cluster: self.clusters.cluster(&self.service),
            is_unreachable: &|_| false,
            key: Some(StickyKey::User(b"alice")),
            version: None,
            is_idempotent: true,
            failed: None,
            now: self.now,
        };
        route.rules[index].choose(&options, &mut self.rng).ok().map(|choice| choice.index)
    }
}
