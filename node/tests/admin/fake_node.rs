//! A [`Source`] with fixed reports.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use starling_admin::{
    CallsReport, CheckReport, DocumentsPart, DocumentsReport, EndpointReport, ForceLeaveError, Found, GroupKeyReport,
    IdentityReport, KeyringError, KeyringReport, LogLine, LogsQuery, MemberReport, MemberState, MembersReport,
    RefusedDocument, ReloadError, ReloadReport, RemoteError, RemoteNonce, RemoteRequest, RemoteResponse, RenewalError,
    RequestsQuery, RouteStatReport, SeenCertificateReport, ServiceReport, StatusReport, TokenReport, WhyReport,
};
use starling_admin_server::{Inventory, Members, MeshView, Source};
use starling_history::{Catalog, Span};
use starling_proto::{NodeId, ServiceName};
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct FakeNode {
    pub(crate) unready: AtomicBool,
    pub(crate) blocked: AtomicBool,
    pub(crate) dismissed: Mutex<Vec<(String, bool)>>,
    pub(crate) checks: AtomicUsize,
    pub(crate) changed: Notify,
}

fn report<T: DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).unwrap()
}

pub(crate) fn services() -> Value {
    json!([{
        "name": "orders", "vip": "127.77.0.4", "port": 80, "protocol": "http", "endpoints": 3, "usable": 2, "ports": [],
    }])
}

pub(crate) fn endpoints() -> Value {
    json!([{
        "node": "web-2", "zone": "eu-1a", "address": "10.0.0.2:7947", "state": "ready", "load": 3, "chosen": true,
        "why": "least loaded of two", "latency": 0.0042, "labels": { "version": "v1" }, "accusers": 1,
        "told": { "in_flight": 5, "latency": 0.004, "limit": 64, "age": 0.2 }, "slow_start": 0.5, "tier": 0,
        "instance": "web-2", "port": 80, "port_name": "", "protocol": "http", "strict": false, "standby": false,
        "place": "web-2", "knows_homes": true, "further_ports": [],
    }])
}

pub(crate) fn routes() -> Value {
    json!([{
        "direction": "outbound", "src": "web", "dst": "orders", "requests": 200, "success": 0.995, "rps": 20.0,
        "p50": 0.0011, "p99": 0.0123, "retries": 2, "connections": 90, "open_connections": 3,
        "recent": { "seconds": 300, "requests": 40, "success": 0.95, "retries": 1, "connections": 20 },
    }])
}

fn nothing<T>() -> Found<T> {
    Found { now: Timestamp::UNIX_EPOCH, ..Found::complete(Vec::new()) }
}

/// A mesh without members.
struct NoMembers;

#[async_trait]
impl Members for NoMembers {
    fn now(&self) -> u64 {
        0
    }

    fn catalog(&self) -> Catalog {
        Catalog::default()
    }

    async fn query(&self, node: &str, _: Bytes) -> Result<Bytes, String> {
        Err(format!("{node} is no member"))
    }
}

#[async_trait]
impl Source for FakeNode {
    fn mesh_view(&self) -> Arc<MeshView> {
        Arc::new(MeshView::new(Arc::new(NoMembers)))
    }

    async fn requests(&self, _: RequestsQuery) -> Found<Span> {
        nothing()
    }

    async fn logs(&self, _: LogsQuery) -> Found<LogLine> {
        nothing()
    }

    fn status(&self) -> StatusReport {
        report(json!({
            "node": {
                "name": "web-1", "id": "07".repeat(16), "address": "10.0.0.1:7947", "gossip_port": 7946, "zone": "eu-1a",
                "version": "0.1.0",
            },
            "mesh": "demo.example", "generation": 9, "uptime": 312, "members": { "alive": 2, "down": 1 },
            "services": { "offered": ["web"], "known": 3, "endpoints": 5 }, "shards": 2,
            "ways": [{ "name": "dns", "address": "127.0.0.1:5391", "state": "bound" }],
            "gossip": { "sent": 11, "dropped": 0 }, "quic": { "streams": 4 }, "rejected": { "replay": 3, "signature": 0 },
            "hop": { "connections": { "quic": 6, "tcp": 1 }, "by_tcp": ["web-2"] },
            "certificate_expires": "2100-01-01T00:00:00.5Z", "ports": [7946, 7947],
        }))
    }

    fn members(&self) -> Vec<MemberReport> {
        let member = |name: &str, id: &str, state: &str| {
            json!({
                "name": name, "id": id.repeat(16), "address": "10.0.0.1:7947", "zone": "eu-1a", "state": state,
                "generation": 9, "since": "2026-01-02T03:04:05.678Z", "version": "0.1.0", "this": name == "web-1",
                "flaky": false,
                "load": { "in_flight": 3, "cpu_permille": 250, "overload": 0, "unhealthy": 0 },
            })
        };
        report(json!([member("web-1", "07", "alive"), member("web-2", "08", "down")]))
    }

    fn identity(&self) -> IdentityReport {
        report(json!({
            "spiffe": "spiffe://demo.example/node/web-1", "id": "07".repeat(16), "services": ["web"], "issuer": "a",
            "not_after": "2100-01-01T00:00:00Z", "enroller": false,
        }))
    }

    async fn renew(&self) -> Result<IdentityReport, RenewalError> {
        Err(RenewalError("the mesh has no enroller that is up".to_owned()))
    }

    async fn tokens(&self) -> Vec<TokenReport> {
        Vec::new()
    }

    fn documents(&self, _: DocumentsPart) -> DocumentsReport {
        let mesh = "demo.example".to_owned();
        let behind = vec!["b".to_owned()];
        let (documents, trials) = (Vec::new(), Vec::new());
        DocumentsReport { mesh, documents, signed: vec![], behind, unsupported: vec![], unreachable: vec![], trials }
    }

    fn seen_certificates(&self) -> Vec<SeenCertificateReport> {
        Vec::new()
    }

    async fn add_documents(&self, text: &str, _: DocumentsPart) -> Result<DocumentsReport, RefusedDocument> {
        Err(RefusedDocument { document: text.to_owned(), reason: "no Base64".to_owned() })
    }

    fn calls(&self) -> CallsReport {
        CallsReport {
            since: Timestamp::UNIX_EPOCH,
            incomplete: false,
            calls: Vec::new(),
            direct: starling_admin::DirectCallsReport::default(),
        }
    }

    async fn read_remote(&self, member: &str, request: RemoteRequest) -> Result<RemoteResponse, RemoteError> {
        match &*request.signature {
            "" => {
                Ok(RemoteResponse::Nonce(RemoteNonce { nonce: "AAAA".to_owned(), node: NodeId::from_bytes([1; 16]) }))
            }
            _ if member == "b" => {
                Ok(RemoteResponse::Body(200, r#"{"since":"2026-12-24T18:00:00Z","incomplete":true,"calls":[],"direct":{"incomplete":false,"calls":[]}}"#.into()))
            }
            _ => Err(RemoteError::Refused { node: member.to_owned(), reason: "this key may not read here".to_owned() }),
        }
    }

    async fn group_keys(&self) -> Result<Vec<GroupKeyReport>, KeyringError> {
        Ok(Vec::new())
    }

    fn services(&self) -> Vec<ServiceReport> {
        report(services())
    }

    fn endpoints(&self, service: &ServiceName) -> Option<Vec<EndpointReport>> {
        (service.name() == "orders").then(|| report(endpoints()))
    }

    async fn inventory(&self) -> Result<Inventory, String> {
        Ok(Inventory::default())
    }

    fn why(&self, service: &ServiceName) -> Option<WhyReport> {
        let endpoints = self.endpoints(service)?;
        Some(report(json!({
            "service": service, "settings": [{ "setting": "timeout", "value": "2s", "from": "service" }],
            "requests": 50, "retries_left": 20, "panics": false, "endpoints": endpoints,
        })))
    }

    fn routes(&self) -> Vec<RouteStatReport> {
        report(routes())
    }

    fn metrics(&self, _: bool) -> String {
        "# TYPE starling_members gauge\nstarling_members{state=\"alive\"} 2\n".to_owned()
    }

    async fn members_after(&self, after: Option<u64>) -> MembersReport {
        if after.is_some() {
            self.changed.notified().await;
        }
        let mut members = self.members();
        if after.is_some() {
            members[1].state = MemberState::Alive;
        }
        MembersReport { version: after.map_or(7, |after| after + 1), members }
    }

    async fn check(&self) -> Vec<CheckReport> {
        self.checks.fetch_add(1, Ordering::Relaxed);
        let ready = if self.unready.load(Ordering::Relaxed) {
            json!({ "state": "failed", "check": "ready", "found": "no seed has answered yet", "hint": "is one of them up?" })
        } else {
            json!({ "state": "ok", "check": "ready", "found": "yes" })
        };
        report(json!([{ "state": "ok", "check": "loop", "found": "turns" }, ready]))
    }

    async fn force_leave(&self, member: &str, prune: bool) -> Result<MemberReport, ForceLeaveError> {
        let Some(mut report) = self.members().into_iter().find(|known| known.name == member) else {
            return Err(ForceLeaveError::Unknown(member.to_owned()));
        };
        if report.state == MemberState::Alive {
            return Err(ForceLeaveError::Up { name: report.name, state: report.state });
        }
        self.dismissed.lock().push((report.name.clone(), prune));
        report.state = MemberState::Left;
        Ok(report)
    }

    async fn keyring(&self) -> Result<KeyringReport, KeyringError> {
        let (id, digest) = ("07".repeat(16), "ab".repeat(32));
        Ok(report(json!({
            "mesh": "demo.example", "revision": 4, "in_use": 1,
            "keys": [
                { "epoch": 1, "state": "in-use", "since": 3, "digest": digest, "missing": [] },
                { "epoch": 2, "state": "accepted", "since": 3, "digest": digest, "missing": ["web-2"] },
            ],
            "members": [
                { "name": "web-1", "id": id, "revision": 4, "current": true },
                { "name": "web-2", "id": id, "revision": 3, "current": false },
            ],
        })))
    }

    async fn change_keyring(&self, state: Bytes) -> Result<KeyringReport, KeyringError> {
        if state.is_empty() { Err(KeyringError::Malformed) } else { Err(KeyringError::Stale(4)) }
    }

    async fn change_services(&self, _: starling_admin::ServiceChange) -> Result<ReloadReport, ReloadError> {
        self.reload().await
    }

    async fn reload(&self) -> Result<ReloadReport, ReloadError> {
        if self.unready.load(Ordering::Relaxed) {
            return Err(ReloadError::Refused("the configuration has 1 error\nstarling.toml:2: node.nmae".to_owned()));
        }
        Ok(report(json!({
            "changes": [{ "change": "added", "what": "service stock" }], "restart": ["node.shards"],
            "warnings": ["a.toml: is not read"],
        })))
    }

    fn live(&self) -> Result<(), String> {
        if self.blocked.load(Ordering::Relaxed) { Err("the loop is blocked".to_owned()) } else { Ok(()) }
    }

    fn ready(&self) -> Result<(), String> {
        if self.unready.load(Ordering::Relaxed) { Err("no seed has answered yet".to_owned()) } else { Ok(()) }
    }
}
