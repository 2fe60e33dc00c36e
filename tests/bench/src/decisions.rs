//! The decisions made for each request: routes, load balancing, limits, authorization and quotas.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::json;
use starling_balancing::{
    Cluster, Clusters, ConcurrencyLimit, ConcurrencyLimiter, Deadline, DownstreamRetryRate, LoadMeter, Outcome,
    Timeline,
};
use starling_documents::DocumentName;
use starling_policy::{AuthorizationPolicy, Caller, Policies, Request, ServicePolicy};
use starling_proto::mesh::v1::{self, SavedQuotas};
use starling_proto::path::comparable;
use starling_proto::{Endpoint, EndpointKey, HeaderList, NodeId, Priority, ServiceName, SpiffeId};
use starling_quota::{QUOTA_KIND, Quota, QuotaBody, Quotas, ServiceQuota};
use starling_routes::{ChoiceOptions, HTTP_ROUTE, Rights, Route, RouteTable, Selection, StickyKey};

/// A service, what its caller knows of it, and what the serving node knows of an instance.
#[derive(Debug)]
pub struct Resilience {
    clusters: Clusters,
    service: ServiceName,
    limiter: Arc<ConcurrencyLimiter>,
    meter: LoadMeter,
    rng: SmallRng,
    now: Instant,
}

fn endpoint(service: &ServiceName, number: u32) -> Endpoint {
    let mut node = [1; 16];
    node[..4].copy_from_slice(&number.to_be_bytes());
    let [_, b, c, d] = number.to_be_bytes();
    Endpoint {
        key: EndpointKey { node: NodeId::from_bytes(node), service: service.clone(), instance: 0 },
        spiffe: format!("spiffe://bench.example/node/n{number}").parse().expect("a name"),
        address: ([10, b, c, d], 7947).into(),
        ..starling_proto::testing::endpoint("orders", 1)
    }
}

impl Resilience {
    /// One service with so many endpoints, beside so many other services; each endpoint has answered once.
    ///
    /// # Panics
    /// If there is no endpoint.
    #[must_use]
    pub fn new(endpoints: u32, services: u32) -> Self {
        let now = Instant::now();
        let service: ServiceName = "orders".parse().expect("a name");
        let mut all: BTreeMap<ServiceName, Arc<[Endpoint]>> = BTreeMap::new();
        all.insert(service.clone(), (0..endpoints).map(|number| endpoint(&service, number)).collect());
        for number in 0..services {
            let name: ServiceName = format!("service-{number}").parse().expect("a name");
            all.insert(name.clone(), [endpoint(&name, number)].into());
        }
        let timeline = Timeline::starting(now);
        let mut resilience = Self {
            clusters: Clusters::new(now).rebuild(&all, now),
            service,
            limiter: Arc::new(ConcurrencyLimiter::new(ConcurrencyLimit::default(), timeline)),
            meter: LoadMeter::new(timeline),
            rng: SmallRng::seed_from_u64(1),
            now,
        };
        (0..endpoints * 2).for_each(|_| resilience.request());
        resilience
    }

    /// All that is decided and learnt for one request that succeeds, on both nodes.
    ///
    /// # Panics
    /// If it finds no endpoint.
    pub fn request(&mut self) {
        self.now += Duration::from_micros(500);
        let load = self.call();
        self.serve();
        std::hint::black_box(load);
    }

    /// The part of the caller's node.
    fn call(&mut self) -> Duration {
        let now = self.now;
        let cluster: &Arc<Cluster> = self.clusters.cluster(&self.service).expect("it is there");
        assert!(cluster.throttle(Priority::Normal).admit(&mut self.rng, now), "nothing is refused");
        cluster.budget().on_request(now);
        let deadline = Deadline::default_from(now);
        assert!(!deadline.cannot_finish(cluster.latency_min(now), now), "there is time");
        let mut pick = cluster.pick(&[], |_| false, &mut self.rng, now).expect("an endpoint");
        let until = cluster.attempt_deadline(deadline, None, now);
        let answered = now + Duration::from_micros(400);
        cluster.on_response(Duration::from_micros(400), answered);
        let told = v1::Load { in_flight: 2, latency_us: 300, limit: 0, epoch: 1, ..v1::Load::default() };
        pick.on_load(&told, answered);
        cluster.budget().on_downstream_report(DownstreamRetryRate::default(), answered);
        pick.on_outcome(Outcome::Success, answered);
        until.map_or(Duration::ZERO, |until| until - now)
    }

    /// That of the serving one.
    fn serve(&self) {
        let now = self.now;
        let place = self.limiter.try_begin(Priority::Normal, Duration::from_secs(15), now).expect("there is room");
        let found = self.meter.begin();
        let answered = now + Duration::from_micros(300);
        place.on_response(answered);
        self.meter.on_response(found, Duration::from_micros(300), answered);
        std::hint::black_box((self.meter.in_flight(), self.meter.latency_us(), self.limiter.limit()));
        self.meter.end();
    }
}

/// The policies of a service, and one of its callers.
#[derive(Debug)]
pub struct Authorization {
    policy: Option<ServicePolicy>,
    caller: ServiceName,
    path: String,
}

impl Authorization {
    /// With this number of rules. The caller has called before.
    ///
    /// # Panics
    /// Never: the names are valid.
    #[must_use]
    pub fn new(rules: usize) -> Self {
        let mut policies = Policies::default();
        for document in 0..rules.div_ceil(100) {
            let mut body = r#"{"services": ["orders"], "rules": ["#.to_owned();
            for rule in 0..100 {
                let comma = if rule == 0 { "" } else { "," };
                let path = format!("/area-{document}/items-{rule}/*");
                _ = write!(
                    body,
                    r#"{comma}{{"from": [{{"service": "web"}}], "to": [{{"methods": ["GET"], "paths": ["{path}"]}}]}}"#
                );
            }
            body.push_str("]}");
            let body = serde_json::from_str(&body).expect("a valid body");
            policies = policies.with(AuthorizationPolicy::new("default", &format!("p{document}"), "", &body));
        }
        let service = "orders".parse().expect("a valid name");
        let path = format!("/area-{}/items-50/1?a=b", rules.div_ceil(100) / 2);
        let this = Self { policy: policies.for_service(&service), caller: "web".parse().expect("a valid name"), path };
        this.decide();
        this
    }

    /// Decides on a request that a rule in the middle allows. Returns whether it is allowed.
    pub fn decide(&self) -> bool {
        let http = Some(("GET", comparable(self.path.as_bytes())));
        let request = Request { caller: Caller::Service(&self.caller), http, port: 80 };
        self.policy.as_ref().is_none_or(|policy| policy.decide(&request).allowed)
    }
}

/// A service with one rate limit, which has had a request.
pub struct RateLimit {
    quota: Arc<ServiceQuota>,
    caller: ServiceName,
    node: SpiffeId,
    now: Instant,
}

impl RateLimit {
    /// A limit of each caller, or of all together.
    pub fn new(is_by_caller: bool) -> Self {
        let mut spec = json!({ "service": "orders", "limits": [{ "requests": 1_000_000_000, "per": "second" }] });
        if is_by_caller {
            spec["limits"][0]["by"] = json!("caller");
        }
        let name =
            DocumentName { kind: QUOTA_KIND.to_owned(), namespace: "shop".to_owned(), name: "orders".to_owned() };
        let quota =
            Quota::read(&name, &QuotaBody { api_version: String::new(), secret: [0; 16], spec }).expect("it is valid");
        let (service, now) = (quota.service.clone(), Instant::now());
        let quotas = Quotas::new(NodeId::from_bytes([0; 16]), 0, SavedQuotas::default(), now, Duration::ZERO);
        quotas.set_documents([(name, Ok(quota))], |_| false, now);
        let node = SpiffeId::try_new("demo.example".parse().expect("a domain"), "web-1").expect("a name");
        let this = Self { quota: quotas.service(&service), caller: "web.shop".parse().expect("a name"), node, now };
        assert!(this.admit());
        this
    }

    /// Checks and counts a request.
    pub fn admit(&self) -> bool {
        let caller = Caller::Service(&self.caller);
        let request = starling_quota::Request {
            caller,
            node: &self.node,
            method: b"GET",
            target: b"/",
            authority: b"",
            headers: HeaderList::EMPTY,
            port: 80,
            routed_from: None,
            is_mirrored: false,
            is_charged: false,
            can_wait: false,
        };
        self.quota.check(&request, self.now).is_ok_and(|admission| admission.commit().audited.is_none())
    }
}

/// Routes for one service with two versions. Each rule has a prefix and a split.
#[derive(Debug)]
pub struct Routes {
    documents: Vec<(DocumentName, String)>,
    table: RouteTable,
    clusters: Clusters,
    service: ServiceName,
    path: String,
    headers: HeaderList,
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
            labels: [("version", &*format!("v{n}"))].into_iter().collect(),
            ..starling_proto::testing::endpoint("orders", n)
        };
        let (service, now): (ServiceName, _) = ("orders".parse().expect("a valid name"), Instant::now());
        let mut this = Self {
            documents: (0..routes).map(document).collect(),
            table: RouteTable::default(),
            clusters: Clusters::new(now).rebuild(&[(service.clone(), [1, 2].map(instance).into())].into(), now),
            service,
            path: format!("/area-{}/items-{}/1?a=b", routes / 2, rules / 2),
            headers: HeaderList::default(),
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
        let request =
            starling_routes::Request { caller: None, method: "GET", target, authority: None, headers, is_grpc: false };
        let Selection::Rule(route, index) = self.table.service(&self.service)?.select(&request, |_| true) else {
            return None;
        };
        let options = ChoiceOptions {
            is_transit: &|_| false,
            parent: &self.service,
            caller: None,
            clusters: &self.clusters,
            parent_cluster: self.clusters.cluster(&self.service),
            is_unreachable: &|_| false,
            key: Some(StickyKey::User(starling_balancing::KeyHash::of(b"alice"))),
            version: None,
            is_safe: true,
            failed: None,
            now: self.now,
        };
        route.rules[index].choose(&options, &mut self.rng).ok().map(|choice| choice.index)
    }
}
