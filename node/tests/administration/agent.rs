//! The admin API of a host in a [`Mesh`].

use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;
use prost::Message as _;
use starling_admin::{
    CallsReport, CheckReport, DocumentsPart, DocumentsReport, EndpointReport, ForceLeaveError, Found, GroupKeyReport,
    HolderReport, IdentityReport, KeyReportLine, KeyState, KeyringError, KeyringReport, LogLine, LogsQuery,
    MemberReport, MembersReport, RefusedDocument, ReloadError, ReloadReport, RemoteError, RemoteNonce, RemoteRequest,
    RemoteResponse, RenewalError, RequestsQuery, RouteStatReport, SeenCertificateReport, ServiceReport, StatusReport,
    TokenReport, WhyReport,
};
use starling_admin_server::{Inventory, MeshView, Source};
use starling_history::Span;
use starling_proto::mesh::v1::KeyringState;
use starling_proto::{NodeId, ServiceName};

use super::mesh::{Host, Mesh};

/// Commands of this test do not need the rest of the API.
const UNUSED: &str = "no command of this test reads it";

pub(crate) struct Agent {
    pub(crate) mesh: Arc<Mutex<Mesh>>,
    pub(crate) id: NodeId,
}

fn names<'h>(hosts: impl Iterator<Item = &'h Host>) -> Vec<String> {
    hosts.map(|host| host.name.clone()).collect()
}

fn member(host: &Host, state: &str, this: bool) -> MemberReport {
    let report = serde_json::json!({
        "name": host.name, "id": host.id, "address": "127.0.0.1:7947", "zone": "", "state": state, "generation": 1,
        "since": Timestamp::UNIX_EPOCH, "version": "0.2.0", "this": this, "flaky": false,
        "load": { "in_flight": 0, "cpu_permille": 0, "overload": 0, "unhealthy": 0 },
    });
    serde_json::from_value(report).unwrap()
}

impl Agent {
    fn read<T>(&self, read: impl FnOnce(&Mesh, usize) -> T) -> T {
        let mesh = self.mesh.lock();
        let this = mesh.hosts.iter().position(|host| host.id == self.id).unwrap();
        read(&mesh, this)
    }

    fn seen_by(host: &Host) -> Vec<SeenCertificateReport> {
        host.seen.values().cloned().collect()
    }
}

#[async_trait]
impl Source for Agent {
    fn mesh_view(&self) -> Arc<MeshView> {
        unreachable!("no administrator's command reads it")
    }

    async fn requests(&self, _: RequestsQuery) -> Found<Span> {
        unreachable!("no administrator's command reads it")
    }

    async fn logs(&self, _: LogsQuery) -> Found<LogLine> {
        unreachable!("no administrator's command reads it")
    }

    fn members(&self) -> Vec<MemberReport> {
        self.read(|mesh, this| {
            let up = mesh.peers(this).map(|host| member(host, "alive", false));
            let down = mesh.cut_off(this).map(|host| member(host, "down", false));
            [member(&mesh.hosts[this], "alive", true)].into_iter().chain(up).chain(down).collect()
        })
    }

    fn documents(&self, part: DocumentsPart) -> DocumentsReport {
        self.read(|mesh, this| {
            let store = &mesh.hosts[this].store;
            let signed = || store.documents().map(|one| BASE64_STANDARD.encode(one.signed().encode_to_vec())).collect();
            DocumentsReport {
                mesh: store.domain().to_string(),
                documents: Vec::new(),
                signed: if part == DocumentsPart::Signed { signed() } else { Vec::new() },
                behind: names(mesh.peers(this).filter(|peer| peer.store.hash() != store.hash())),
                unsupported: Vec::new(),
                unreachable: names(mesh.cut_off(this)),
                trials: Vec::new(),
            }
        })
    }

    async fn add_documents(&self, text: &str, part: DocumentsPart) -> Result<DocumentsReport, RefusedDocument> {
        let refused = {
            let mut mesh = self.mesh.lock();
            let host = mesh.hosts.iter_mut().find(|host| host.id == self.id).unwrap();
            let (documents, errors) = starling_documents::parse(text, host.store.domain());
            assert!(errors.is_empty(), "{errors:?}");
            let merged = host.merge(documents);
            mesh.settle();
            merged.refused
        };
        match refused.into_iter().next() {
            None => Ok(self.documents(part)),
            Some((name, error)) => Err(RefusedDocument { document: name.to_string(), reason: error.to_string() }),
        }
    }

    fn seen_certificates(&self) -> Vec<SeenCertificateReport> {
        self.read(|mesh, this| Self::seen_by(&mesh.hosts[this]))
    }

    async fn read_remote(&self, member: &str, request: RemoteRequest) -> Result<RemoteResponse, RemoteError> {
        self.read(|mesh, this| {
            let named = mesh.peers(this).find(|host| host.name == member);
            let host = named.ok_or_else(|| RemoteError::Unknown(member.to_owned()))?;
            if request.signature.is_empty() {
                return Ok(RemoteResponse::Nonce(RemoteNonce { nonce: "AAAA".to_owned(), node: host.id }));
            }
            let spec = &host.store.mesh().unwrap().spec;
            let administrators = spec.administrators.iter().map(|one| one.key).chain([spec.owner]);
            let reader = administrators.into_iter().find(|key| key.to_string() == request.key);
            if !reader.is_some_and(|key| spec.may_read(key, &request.path)) {
                return Err(RemoteError::Refused { node: member.to_owned(), reason: "no right".to_owned() });
            }
            Ok(RemoteResponse::Body(200, serde_json::to_vec(&Self::seen_by(host)).unwrap().into()))
        })
    }

    async fn keyring(&self) -> Result<KeyringReport, KeyringError> {
        let report = |mesh: &Mesh, this: usize| {
            let (host, keys) = (&mesh.hosts[this], &mesh.hosts[this].keys);
            let holder = |one: &Host| HolderReport {
                name: one.name.clone(),
                id: one.id,
                revision: Some(one.keys.revision()),
                current: one.keys.revision() == keys.revision(),
            };
            KeyringReport {
                mesh: host.store.domain().to_string(),
                revision: keys.revision(),
                issued_at: None,
                in_use: keys.in_use(),
                keys: keys
                    .stated()
                    .into_iter()
                    .map(|key| KeyReportLine {
                        epoch: key.epoch,
                        state: if key.epoch == keys.in_use() { KeyState::InUse } else { KeyState::Accepted },
                        since: key.since,
                        digest: hex::encode(key.digest),
                        missing: Vec::new(),
                    })
                    .collect(),
                members: mesh.peers(this).chain([host]).map(holder).collect(),
                signed: keys.signed().map(|signed| hex::encode(signed.encode_to_vec())),
            }
        };
        Ok(self.read(report))
    }

    async fn group_keys(&self) -> Result<Vec<GroupKeyReport>, KeyringError> {
        let known = self.read(|mesh, this| mesh.hosts[this].group_keys());
        Ok(known.into_iter().map(|(epoch, key)| GroupKeyReport { epoch, key: hex::encode(key) }).collect())
    }

    async fn change_keyring(&self, state: Bytes) -> Result<KeyringReport, KeyringError> {
        let state = KeyringState::decode(state).map_err(|_| KeyringError::Malformed)?;
        {
            let mut mesh = self.mesh.lock();
            let host = mesh.hosts.iter_mut().find(|host| host.id == self.id).unwrap();
            if !host.keys.adopt(&state, Instant::now())? && host.keys.signed() != state.signed.as_ref() {
                return Err(KeyringError::Stale(host.keys.revision()));
            }
            mesh.settle();
        }
        self.keyring().await
    }

    fn identity(&self) -> IdentityReport {
        unreachable!("{UNUSED}")
    }

    async fn renew(&self) -> Result<IdentityReport, RenewalError> {
        unreachable!("{UNUSED}")
    }

    async fn tokens(&self) -> Vec<TokenReport> {
        Vec::new()
    }

    fn status(&self) -> StatusReport {
        unreachable!("{UNUSED}")
    }

    async fn members_after(&self, _: Option<u64>) -> MembersReport {
        unreachable!("{UNUSED}")
    }

    fn services(&self) -> Vec<ServiceReport> {
        Vec::new()
    }

    async fn inventory(&self) -> Result<Inventory, String> {
        unreachable!("{UNUSED}")
    }

    fn why(&self, _: &ServiceName) -> Option<WhyReport> {
        unreachable!("{UNUSED}")
    }

    fn endpoints(&self, _: &ServiceName) -> Option<Vec<EndpointReport>> {
        unreachable!("{UNUSED}")
    }

    fn routes(&self) -> Vec<RouteStatReport> {
        unreachable!("{UNUSED}")
    }

    fn calls(&self) -> CallsReport {
        unreachable!("{UNUSED}")
    }

    fn metrics(&self, _: bool) -> String {
        unreachable!("{UNUSED}")
    }

    async fn check(&self) -> Vec<CheckReport> {
        unreachable!("{UNUSED}")
    }

    async fn force_leave(&self, _: &str, _: bool) -> Result<MemberReport, ForceLeaveError> {
        unreachable!("{UNUSED}")
    }

    async fn reload(&self) -> Result<ReloadReport, ReloadError> {
        unreachable!("{UNUSED}")
    }

    async fn change_services(&self, _: starling_admin::ServiceChange) -> Result<ReloadReport, ReloadError> {
        unreachable!("{UNUSED}")
    }

    fn live(&self) -> Result<(), String> {
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        unreachable!("{UNUSED}")
    }
}
