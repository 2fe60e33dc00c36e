//! The features of the pipeline: their documents, and the effect that each cell asserts.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};
use starling_launcher::{Node, metric};
use starling_proto::ServiceName;

use super::client::{Client, Reply};
use super::{FIRST_PORT, Protocol, Service, Way};
use crate::wait::eventually;

pub(super) struct Feature {
    pub(super) name: &'static str,
    pub(super) documents: &'static [fn(&Service) -> Value],
    pub(super) check: for<'c> fn(&'c Cell<'c>) -> LocalBoxFuture<'c, ()>,
    /// Why it does not apply to TCP.
    pub(super) not_for_tcp: Option<&'static str>,
}

const DELAY: Duration = Duration::from_millis(20);
const NO_ROUTES: Option<&str> = Some("`apply` refuses routes and aborts for TCP services");
const NO_HEADERS: Option<&str> = Some("TCP has no headers");

#[rustfmt::skip]
pub(super) static FEATURES: &[Feature] = &[
    Feature { name: "counts", documents: &[], check: |cell| Box::pin(cell.is_counted()), not_for_tcp: None },
    Feature { name: "headers", documents: &[], check: |cell| Box::pin(cell.is_sanitized()), not_for_tcp: NO_HEADERS },
    Feature { name: "policy", documents: &[policy], check: |cell| Box::pin(cell.is_denied("stable")), not_for_tcp: None },
    Feature { name: "quota", documents: &[quota], check: |cell| Box::pin(cell.is_limited("stable")), not_for_tcp: None },
    Feature { name: "fault", documents: &[fault], check: |cell| Box::pin(cell.is_aborted()), not_for_tcp: NO_ROUTES },
    Feature { name: "delay", documents: &[delay], check: |cell| Box::pin(cell.is_delayed()), not_for_tcp: None },
    Feature { name: "route", documents: &[route], check: |cell| Box::pin(cell.is_routed()), not_for_tcp: NO_ROUTES },
    Feature { name: "routed-policy", documents: &[route, policy], check: |cell| Box::pin(cell.is_denied("canary")), not_for_tcp: NO_ROUTES },
    Feature { name: "routed-quota", documents: &[route, quota], check: |cell| Box::pin(cell.is_limited("canary")), not_for_tcp: NO_ROUTES },
];

fn document(service: &Service, kind: &str, spec: &Value) -> Value {
    let version = if kind == "HTTPRoute" { "gateway.networking.k8s.io/v1" } else { "starling/v1" };
    json!({ "apiVersion": version, "kind": kind, "metadata": { "name": service.name }, "spec": spec })
}

fn policy(service: &Service) -> Value {
    let rule = json!({ "from": [{ "service": service.source }], "to": [{ "paths": ["/open"] }] });
    document(service, "AuthorizationPolicy", &json!({ "services": [service.name], "rules": [rule] }))
}

fn quota(service: &Service) -> Value {
    let limit = match service.protocol {
        Protocol::Tcp => json!({ "requests": 0, "per": "month" }),
        _ => json!({ "requests": 2, "per": "month", "by": "header:x-way" }),
    };
    document(service, "Quota", &json!({ "service": service.name, "limits": [limit] }))
}

fn fault(service: &Service) -> Value {
    document(service, "Fault", &json!({ "services": [service.name], "abort": { "status": 503 }, "for": "1h" }))
}

fn delay(service: &Service) -> Value {
    let delay = json!({ "by": format!("{}ms", DELAY.as_millis()) });
    document(
        service,
        "Fault",
        &json!({ "services": [service.name], "from": [{ "service": service.source }], "delay": delay, "for": "1h" }),
    )
}

fn route(service: &Service) -> Value {
    let parent = json!({ "group": "", "kind": "Service", "name": service.name });
    let backend = json!({ "name": format!("canary-{}", service.declared), "port": FIRST_PORT - 1 });
    document(service, "HTTPRoute", &json!({ "parentRefs": [parent], "rules": [{ "backendRefs": [backend] }] }))
}

/// One way in, one protocol and one feature.
pub(super) struct Cell<'c> {
    pub(super) way: &'c Way<'c>,
    pub(super) service: &'c Service,
    /// A connection that carried a request before the documents were applied.
    pub(super) older: RefCell<Option<Client<'c>>>,
    pub(super) caller: &'c Node,
    pub(super) server: &'c Node,
    /// The output of `starling why` for each path.
    pub(super) why_open: &'c Value,
    pub(super) why_secret: &'c Value,
}

impl Cell<'_> {
    /// Sends requests for these paths on one connection.
    async fn send(&self, paths: &[&str]) -> Vec<Reply> {
        let mut client = match self.older.take() {
            Some(client) => client,
            None => Client::connect(self.way, self.service).await,
        };

        let mut replies = Vec::new();
        for path in paths {
            replies.push(client.send(path).await);
        }
        replies
    }

    async fn outcomes(&self, paths: &[&str]) -> Vec<String> {
        self.send(paths).await.into_iter().map(|reply| reply.outcome).collect()
    }

    fn count(&self, node: &Node, name: &str, label: &str) -> u64 {
        let destination = format!("dst=\"{}\"", self.service.name);
        let source = format!("src=\"{}\"", self.service.source);
        metric(&node.get("/metrics").unwrap(), name, &[&source, &destination, label]).unwrap_or(0)
    }

    /// A refused connection carries no reason, but the caller's metrics do.
    async fn connection_fails(&self, error: &str) {
        let errors = || self.count(self.caller, "starling_errors_total", &format!("error=\"{error}\""));
        let before = errors();

        assert_eq!(self.outcomes(&["/"]).await, ["closed"]);
        eventually("the refusal is counted", || errors() == before + 1).await;
    }

    async fn is_counted(&self) {
        let (name, calls) = match self.service.protocol {
            Protocol::Tcp => ("starling_tcp_connections_total", 1),
            _ => ("starling_requests_total", 3),
        };
        let counts = || [self.count(self.caller, name, "outbound"), self.count(self.server, name, "inbound")];
        let expected = counts().map(|count| count + calls);

        assert_eq!(self.outcomes(&["/open"; 3]).await, ["stable"; 3]);
        eventually("both nodes count the calls", || counts() == expected).await;
        assert_eq!(self.why_open["allowed"], true);
    }

    async fn is_sanitized(&self) {
        let source: ServiceName = self.service.source.parse().unwrap();
        for Reply { received, .. } in self.send(&["/open"; 2]).await {
            assert!(received.contains(&format!(r#""starling-source": "{}""#, source.path())), "{received}");
            assert!(!received.contains("billing"), "{received}");
            // Services of the mesh may be proxies themselves.
            assert_eq!(received.contains("192.0.2.1"), !self.way.is_ingress, "{received}");
        }
    }

    async fn is_denied(&self, program: &str) {
        assert_eq!(self.why_secret["allowed"], false);
        if self.service.protocol == Protocol::Tcp {
            return self.connection_fails("denied").await;
        }

        assert_eq!(self.outcomes(&["/open", "/secret", "/open"]).await, [program, "denied", program]);
        assert_eq!(self.why_open["allowed"], true);
    }

    async fn is_limited(&self, program: &str) {
        assert_eq!(self.why_open["quotas"].as_array().map(Vec::len), Some(1));
        if self.service.protocol == Protocol::Tcp {
            return self.connection_fails("quota").await;
        }

        assert_eq!(self.outcomes(&["/open"; 3]).await, [program, program, "quota"]);
    }

    async fn is_aborted(&self) {
        assert_eq!(self.outcomes(&["/open"; 2]).await, ["fault"; 2]);
        assert_eq!(self.why_open["faults"].as_array().map(Vec::len), Some(1));
    }

    async fn is_delayed(&self) {
        let label = format!("/{}\"", self.service.name);
        let hits =
            || metric(&self.caller.get("/metrics").unwrap(), "starling_fault_hits_total", &[&label]).unwrap_or(0);
        let hits_before = hits();
        let began = Instant::now();

        assert_eq!(self.outcomes(&["/open"; 2]).await, ["stable"; 2]);
        assert!(began.elapsed() >= 2 * DELAY && hits() >= hits_before + 2);
    }

    async fn is_routed(&self) {
        assert_eq!(self.outcomes(&["/open"; 2]).await, ["canary"; 2]);
        assert_eq!(self.why_open["route"]["backends"][0]["name"], format!("canary-{}", self.service.declared));
    }
}
