//! Builds the reports of the admin API on route settings, certificates, documents and group keys.

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use jiff::Timestamp;
use prost::Message as _;
use starling_admin::{
    CertificateReport, DocumentReport, DocumentsPart, DocumentsReport, HolderReport, IdentityReport, KeyReportLine,
    KeyState, KeyringReport, MemberState, SeenCertificateReport, SettingReport, TokenReport, TrialReport,
};
use starling_balancing::{Cluster, RoutePolicy};
use starling_config::{Defaults, status_codes};
use starling_documents::{Document, Hash, PublicKey, Store, TrialDocument};
use starling_gossip::{KeyReport, Member, State as GossipState, View};
use starling_membership::SeenCertificate;
use starling_proto::mesh::v1::{self, KeyringStatement};
use starling_proto::{Breaker, NodeId, RouteSettings, clock};

use crate::identity::{IdentityManager, renewal_time};
use crate::state::State;

pub(crate) const fn member_state(state: GossipState) -> MemberState {
    match state {
        GossipState::Alive => MemberState::Alive,
        GossipState::Suspect => MemberState::Suspect,
        GossipState::Down => MemberState::Down,
        GossipState::Left => MemberState::Left,
    }
}

/// The route settings for requests from this node to a service, each with its origin.
pub(crate) fn route_settings(cluster: &Cluster, defaults: &Defaults) -> Vec<SettingReport> {
    let policy = cluster.policy();
    let origin = |has: fn(&RouteSettings) -> bool| match cluster.declared_routes() {
        (local, _) if has(local) => "route",
        (_, declared) if has(declared) => "service",
        _ => "default",
    };
    let setting = |setting: &str, value: String, from: &str| SettingReport {
        setting: setting.to_owned(),
        value,
        from: from.to_owned(),
    };
    let time = |name: &str, value: Option<Duration>, default: Option<Duration>, has: fn(&RouteSettings) -> bool| {
        let from = if value.is_some() { origin(has) } else { "defaults" };
        setting(name, value.or(default).map_or_else(|| "unset".to_owned(), duration), from)
    };

    let RoutePolicy { retry, retry_percent, hedge, balance, breaker, slow_start, priority, .. } = policy;
    let mut settings = vec![
        time("timeout", policy.timeout, Some(defaults.timeout), |route| route.timeout.is_some()),
        time("try_timeout", policy.try_timeout, defaults.try_timeout, |route| route.try_timeout.is_some()),
        setting("retries", retry.retries.to_string(), origin(|route| route.retries.is_some())),
        setting("retry_on", status_codes(&retry.on), origin(|route| route.retry_on.is_some())),
        setting("repeatable", retry.repeatable.to_string(), origin(|route| route.repeatable.is_some())),
        setting("retry_budget", retry_percent.to_string(), origin(|route| route.retry_percent.is_some())),
        setting("hedge", hedge.to_string(), origin(|route| route.hedge.is_some())),
        setting("balance", balance.as_str().to_owned(), origin(|route| route.balance.is_some())),
        setting("breaker", breaker_text(*breaker), origin(|route| route.breaker.is_some())),
        setting("slow_start", duration(*slow_start), origin(|route| route.slow_start.is_some())),
        setting("priority", priority.as_str().to_owned(), origin(|route| route.priority.is_some())),
    ];
    if let Some(keys) = cluster.split_by() {
        settings.push(setting("split_by", keys.to_string(), "service"));
    }
    settings
}

/// Formats a duration in the syntax of the configuration.
fn duration(time: Duration) -> String {
    if time == RouteSettings::NO_TIMEOUT {
        return "off".to_owned();
    }

    match time.as_millis() {
        0 => "off".to_owned(),
        millis if millis.is_multiple_of(1_000) => format!("{}s", millis / 1_000),
        millis => format!("{millis}ms"),
    }
}

fn breaker_text(breaker: Breaker) -> String {
    let Breaker::On { failures, success_percent, open, open_max } = breaker else { return "off".to_owned() };
    let fields = [
        failures.map(|failures| format!("failures = {failures}")),
        success_percent.map(|percent| format!("success = {percent}")),
        open.map(|open| format!("open = {:?}", duration(open))),
        open_max.map(|open| format!("open_max = {:?}", duration(open))),
    ];
    let fields: Vec<_> = fields.into_iter().flatten().collect();
    if fields.is_empty() { "on".to_owned() } else { format!("{{ {} }}", fields.join(", ")) }
}

fn timestamp(unix: u64) -> Timestamp {
    Timestamp::from_second(i64::try_from(unix).unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX)
}

pub(crate) fn timestamp_of(time: SystemTime) -> Timestamp {
    timestamp(clock::since_epoch(time).as_secs())
}

pub(crate) fn identity(state: &State, manager: &IdentityManager) -> IdentityReport {
    let (problem, failure) = manager.problems();
    let identity = state.proxy.identity.load_full();
    let store = state.membership.documents().load();
    let mesh = store.mesh().map(|mesh| &mesh.spec);
    let is_own = |key: NodeId| key == identity.node_id();
    let fingerprint = store.fingerprint().map(|fingerprint| fingerprint.to_string());
    IdentityReport {
        spiffe: identity.spiffe().to_string(),
        id: identity.node_id(),
        services: identity.services().to_vec(),
        issuer: identity.issuer().to_string(),
        not_after: timestamp_of(identity.not_after()),
        renews: renewal_time(&identity, mesh).map(timestamp_of),
        problem: problem.or_else(|| Some(format!("not renewed: {}", failure?.error))),
        ephemeral_seconds: identity.as_peer().forget_after.map(|time| time.as_secs()),
        enroller: mesh.is_some_and(|mesh| mesh.enrollers().any(|(_, entry)| is_own(entry.gossip_key.id()))),
        mesh: fingerprint.clone(),
        fingerprint,
    }
}

/// The certificate of a member. The view lacks that of this node.
pub(crate) fn certificate(state: &State, member: &Member) -> Option<CertificateReport> {
    let is_own = member.id == state.membership.id();
    let certificate = member.certificate.clone().or_else(|| is_own.then(|| state.own_certificate()))?;
    let seen = state.membership.certificates().in_use_since(&certificate.fingerprint);
    Some(CertificateReport {
        issuer: certificate.issuer.to_string(),
        not_after: timestamp(certificate.not_after),
        sha256: Hash(certificate.fingerprint).to_string(),
        seen: seen.map_or_else(Timestamp::now, timestamp),
        services: certificate.services.to_vec(),
        ephemeral_seconds: certificate.forget_after.map(|time| time.as_secs()),
    })
}

/// Bytes of JSON for a certificate, without its names.
const CERTIFICATE_REPORT_SIZE: usize = 320;
/// A response to another node may have 8 MiB.
const MAX_CERTIFICATES_RESPONSE: usize = 7 << 20;

/// The certificates that this node has seen. If there are too many, only those that are needed longest.
pub(crate) fn seen_certificates(state: &State) -> Vec<SeenCertificateReport> {
    let report = |certificate: SeenCertificate| SeenCertificateReport {
        name: certificate.name,
        id: certificate.node,
        issuer: certificate.issuer,
        not_after: timestamp(certificate.not_after),
        sha256: Hash(certificate.fingerprint).to_string(),
        seen: timestamp(certificate.seen),
        authority: certificate.authority,
        admitted: certificate.is_admission,
    };

    let mut size = 0;
    let fits = |certificate: &SeenCertificate| {
        size += CERTIFICATE_REPORT_SIZE + certificate.name.len() + certificate.issuer.len();
        size <= MAX_CERTIFICATES_RESPONSE
    };
    state.membership.certificates().all().into_iter().take_while(fits).map(report).collect()
}

pub(crate) fn documents(state: &State, part: DocumentsPart) -> DocumentsReport {
    let store = state.membership.documents().load();
    let view = state.membership.view().load_full();
    // Revoked members get no documents.
    let revoked = store.revocations();
    let names = |filter: &dyn Fn(&Member) -> bool| {
        let others = view
            .members
            .values()
            .filter(|member| member.id != view.this && !revoked.has_key(member.id) && filter(member));
        let mut names: Vec<String> = others.map(|member| member.name.clone()).collect();
        names.sort();
        names
    };
    let mut unreachable = names(&|member| member.state == GossipState::Down);
    let outdated = view.outdated.iter().filter(|(id, _)| !revoked.has_key(**id));
    unreachable.extend(outdated.map(|(_, node)| node.name.clone()));

    let signed =
        || store.documents().map(|document| BASE64_STANDARD.encode(document.signed().encode_to_vec())).collect();
    DocumentsReport {
        mesh: store.domain().to_string(),
        documents: if part == DocumentsPart::All { in_effect(&store) } else { Vec::new() },
        signed: if matches!(part, DocumentsPart::All | DocumentsPart::Signed) { signed() } else { Vec::new() },
        behind: names(&|member| member.may_lack_documents(store.hash())),
        unsupported: Vec::new(),
        unreachable,
        trials: trials(state, &store),
    }
}

pub(crate) fn tokens(uses: Vec<v1::TokenUse>) -> Vec<TokenReport> {
    let report = |token_use: v1::TokenUse| {
        Some(TokenReport {
            token: NodeId::try_from(&token_use.token[..]).ok()?,
            node: token_use.name,
            id: NodeId::from_public_key(&token_use.gossip_key),
            expires: timestamp(token_use.expires),
            joined: (token_use.order > 0).then(|| timestamp(token_use.order / 1_000)),
            signer: token_use.signer[..].try_into().map_or_else(|_| String::new(), |key| PublicKey(key).to_string()),
        })
    };
    let mut reports: Vec<_> = uses.into_iter().filter_map(report).collect();
    // Several enrollers may have extended a pod's token: keep the latest expiry.
    reports.sort_by(|a, b| (&a.node, a.id, a.token, b.expires).cmp(&(&b.node, b.id, b.token, a.expires)));
    reports.dedup_by_key(|report| (report.id, report.token));
    reports
}

fn in_effect(store: &Store) -> Vec<DocumentReport> {
    let report = |document: &Document, conflicts, spec| {
        let name = document.name().clone();
        Some(DocumentReport {
            kind: name.kind,
            namespace: name.namespace,
            name: name.name,
            revision: document.revision(),
            signer: document.signer().to_string(),
            signed_at: Timestamp::from_second(document.signed_at()).unwrap_or_default(),
            conflicts,
            source: document.source().map(str::to_owned),
            spec,
        })
    };

    let mesh = store.mesh().and_then(|mesh| {
        let spec = serde_json::to_value(&mesh.spec).ok()?;
        report(&mesh.document, store.mesh_conflicts(), spec)
    });
    let others = store.effective_all().filter_map(|found| {
        let spec = serde_json::from_slice(found.document.body()?).ok()?;
        report(found.document, found.conflicts.len(), spec)
    });
    mesh.into_iter().chain(others).collect()
}

/// The last trial of each document.
fn trials(state: &State, store: &Store) -> Vec<TrialReport> {
    let trials = state.membership.documents().trials();
    let identity = state.proxy.identity.load();
    let report = |change: TrialDocument| {
        let running = trials.is_running(change.id);
        let here = running && change.is_for(identity.spiffe().node());
        TrialReport {
            id: change.id.to_string(),
            kind: change.tried.kind,
            namespace: change.tried.namespace,
            name: change.tried.name,
            running,
            here,
            until: Timestamp::from_millisecond(change.trial.until.cast_signed()).unwrap_or(Timestamp::MAX),
            hosts: change.trial.hosts,
            signer: change.document.signer().to_string(),
            requests: if here { trials.requests(change.id).load(Ordering::Relaxed) } else { 0 },
            spec: change.trial.content,
        }
    };
    store.trials().map(report).collect()
}

pub(crate) fn keyring(keys: &KeyReport, view: &View, domain: &str) -> KeyringReport {
    let name = |id| view.members.get(id).map_or_else(String::new, |member| member.name.clone());
    let missing = |epoch| {
        let lacking = keys.peers.iter().filter(|(_, peer)| !peer.accepts.contains(&epoch));
        let mut names: Vec<String> = lacking.map(|(id, _)| name(id)).collect();
        names.sort();
        names
    };

    let accepted = keys.keys.iter().map(|key| KeyReportLine {
        epoch: key.epoch,
        state: if key.epoch == keys.in_use { KeyState::InUse } else { KeyState::Accepted },
        since: key.since,
        digest: hex::encode(key.digest),
        missing: missing(key.epoch),
    });
    let removed = keys.retired.iter().map(|epoch| KeyReportLine {
        epoch: *epoch,
        state: KeyState::Removed,
        since: 0,
        digest: String::new(),
        missing: Vec::new(),
    });

    let this = HolderReport { name: name(&view.this), id: view.this, revision: Some(keys.revision), current: true };
    let others = keys.peers.iter().map(|(id, peer)| HolderReport {
        name: name(id),
        id: *id,
        revision: peer.revision,
        current: peer.current,
    });
    let mut members: Vec<HolderReport> = others.chain([this]).collect();
    members.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));

    let statement = keys.signed.as_ref().and_then(|signed| KeyringStatement::decode(signed.statement.clone()).ok());
    let issued_at = statement.and_then(|statement| i64::try_from(statement.issued_at).ok());
    KeyringReport {
        mesh: domain.to_owned(),
        revision: keys.revision,
        issued_at: issued_at.and_then(|at| Timestamp::from_second(at).ok()),
        in_use: keys.in_use,
        keys: accepted.chain(removed).collect(),
        members,
        signed: keys.signed.as_ref().map(|signed| hex::encode(signed.encode_to_vec())),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use starling_gossip::{KeyEntry, PeerKeys};
    use starling_proto::RetryOn;

    use super::*;

    #[test]
    fn settings_are_formatted_as_in_the_configuration() {
        assert_eq!(duration(Duration::from_secs(90)), "90s");
        assert_eq!(duration(Duration::from_millis(1_500)), "1500ms");
        assert_eq!([Duration::ZERO, RouteSettings::NO_TIMEOUT].map(duration), ["off", "off"]);
        assert_eq!(status_codes(&RetryOn::try_new([503, 500], [14]).unwrap()), "[500, 503, \"unavailable\"]");
        let breaker = Breaker::On {
            failures: Some(3),
            success_percent: None,
            open: Some(Duration::from_secs(1)),
            open_max: None,
        };
        assert_eq!(breaker_text(breaker), "{ failures = 3, open = \"1s\" }");
        assert_eq!(breaker_text(Breaker::Off), "off");
    }

    #[test]
    fn members_without_a_key_are_listed() {
        let [this, there, unknown] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 16]));
        let key = |epoch, since| KeyEntry { epoch, digest: [0xab; 32], since };
        let peer = |revision, accepts: &[u32]| PeerKeys { revision, current: false, accepts: accepts.to_vec() };
        let keys = KeyReport {
            revision: 3,
            in_use: 4,
            keys: vec![key(4, 0), key(5, 3)],
            retired: vec![2],
            signed: None,
            peers: [(there, peer(Some(2), &[4])), (unknown, peer(None, &[]))].into(),
        };
        let view = View {
            version: 1,
            this,
            members: BTreeMap::new(),
            services: std::sync::Arc::default(),
            pods: std::sync::Arc::default(),
            is_loading: false,
            size_factor: 1,
            outdated: BTreeMap::new(),
        };
        let report = keyring(&keys, &view, "demo.example");
        let lines: Vec<_> = report.keys.iter().map(|key| (key.epoch, key.state.as_str(), key.missing.len())).collect();
        assert_eq!(lines, [(4, "in-use", 1), (5, "accepted", 2), (2, "removed", 0)]);
        let revisions: Vec<_> = report.members.iter().map(|member| (member.id, member.revision)).collect();
        assert_eq!(revisions, [(this, Some(3)), (there, Some(2)), (unknown, None)]);
        assert_eq!(report.keys[0].digest, "ab".repeat(32));
    }
}
