//! Decides which nodes get a certificate: hosts with a join token or their last certificate, and pods with their service
//! account token. No I/O.
//!
//! An enroller is a member that issues certificates. A grant is the signed content of a join token. A use records that a
//! gossip key has joined with a token, or with the UID of a pod.

use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use rustls_pki_types::CertificateDer;
use starling_documents::{Enroller, MeshLink, PublicKey, REVOCATION_KIND, Revocation, Store};
use starling_identity::ca::BACKDATE;
use starling_identity::certificate::{public_key, read_service_account, validity};
use starling_identity::enrollment::{Proof, VerifiedEnrollment};
use starling_identity::service_account::{self, AUDIENCE, Pod, PodTokenError, ServiceAccount};
use starling_identity::trust::{Role, unix_time};
use starling_identity::{Grant, PeerIdentity, RefusedCertificate, Trust};
use starling_proto::duration::{self, HOUR, MINUTE, SECOND};
use starling_proto::mesh::v1::TokenUse;
use starling_proto::{LinkName, NodeId, POD_SUFFIX, ServiceName, ServicePattern, account_label};

use super::Regrant;

/// Maximum difference between an enroller's clock and those of the members.
pub(crate) const MAX_CLOCK_OFFSET: Duration = Duration::from_mins(5);
/// A certificate cannot be renewed later than this after its expiry, even if no enroller ran in between. Revocations are
/// kept for only a year after the expiry.
const MAX_LATE: Duration = Duration::from_hours(360 * 24);

/// An interval in Unix seconds.
pub(crate) type Interval = (u64, u64);

/// The state of an enroller when a request arrives.
pub(crate) struct Context<'c> {
    pub(crate) store: &'c Store,
    pub(crate) trust: &'c Trust,
    /// This enroller's entry in the `Mesh` document.
    pub(crate) entry: &'c Enroller,
    pub(crate) now: SystemTime,
    /// How far this enroller's clock is ahead of the members' median, in seconds.
    pub(crate) clock_offset: f64,
    /// How long an expired certificate can be renewed.
    pub(crate) renew_grace: Duration,
    /// The intervals in which no enroller ran. This time does not count for `renew_grace`.
    pub(crate) off: &'c [Interval],
    /// Returns the id of the member that is up and has the given name.
    pub(crate) member: &'c (dyn Fn(&str) -> Option<NodeId> + Sync),
    /// Result of the check of a service account token.
    pub(crate) pod: &'c Result<PodGrant, Refused>,
    /// Current rules for service accounts; `None` if this enroller admits no pods.
    pub(crate) pod_rules: Option<&'c PodRules>,
    /// Gossip keys that have used the token or the pod's UID, earliest first.
    pub(crate) uses: &'c [PublicKey],
    /// The tokens that the requesting key has joined with.
    pub(crate) earlier_joins: &'c [TokenUse],
}

/// A certificate may be issued.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Admitted {
    pub(crate) name: String,
    pub(crate) services: Vec<ServicePattern>,
    /// Service account of a pod.
    pub(crate) account: Option<ServiceAccount>,
    /// Set for an ephemeral node.
    pub(crate) forget_after: Option<Duration>,
    pub(crate) basis: Basis,
}

/// The reason for which a node gets a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Basis {
    /// The token that the request uses up.
    Token(UsedToken),
    /// The certificate that is renewed.
    Certificate(PeerIdentity),
}

/// A join token, or the UID of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UsedToken {
    pub(crate) id: NodeId,
    /// Number of nodes that may join with it.
    pub(crate) max_uses: usize,
    /// Time until which no other node may join with it, in Unix seconds.
    pub(crate) expires: u64,
    /// Namespace of the pod; `None` for a join token.
    pub(crate) namespace: Option<String>,
    /// Signer of the join token.
    pub(crate) signer: Option<PublicKey>,
    /// Start of the pod's token, in Unix seconds; 0 for a join token.
    pub(crate) issued: u64,
}

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refused {
    #[error("the token's signer {0} may not sign join tokens")]
    Signer(PublicKey),
    #[error("the token is for the mesh '{0}'")]
    OtherMesh(String),
    #[error("the token ended {0} ago by this enroller's clock; `starling token create` makes another one")]
    TokenExpired(String),
    #[error("the token is revoked")]
    TokenRevoked,
    #[error("the node with the id {0} joined with the token and is revoked now, so nobody can join with it any more")]
    HolderRevoked(NodeId),
    #[error("the token was signed before '{0}' was revoked")]
    OlderThanRevocation(String),
    #[error("names like '{0}' are those of pods")]
    PodName(String),
    #[error("the token was used already, by the node with the id {0}")]
    Spent(NodeId),
    #[error("the token is for '{allowed}', not for '{name}'")]
    OtherName { allowed: String, name: String },
    #[error("the member '{name}' has another key, with the id {key}")]
    NameTaken { name: String, key: NodeId },
    #[error("this enroller may not grant the service {0}")]
    Service(ServicePattern),
    #[error("this enroller's clock is {0} seconds off the clocks of the members")]
    Clock(i64),
    #[error("{0}")]
    Certificate(#[from] RefusedCertificate),
    #[error("the certificate ended more than {0} days ago: the host must join again")]
    TooLate(u64),
    #[error("the certificate of this ephemeral host ended before an enroller was removed: the host must join again")]
    ForgottenOrigin,
    #[error("the request is not signed by the key of the last certificate")]
    OtherKey,
    #[error("this enroller accepts no service account tokens")]
    ServiceAccount,
    #[error("this enroller has no [identity.pods] with the issuer '{0}', so it cannot renew this pod's certificate")]
    OtherCluster(String),
    #[error("this enroller cannot read the keys of the cluster; its log says more")]
    NoKeySet,
    #[error("{0}")]
    PodToken(#[from] PodTokenError),
    #[error("the pods of the service account '{0}' may not join")]
    Account(String),
    #[error("the namespace {0} is reserved for a linked mesh: use another namespace")]
    LinkNamespace(String),
    #[error("this pod has joined already with another key, as the node with the id {0}")]
    PodSpent(NodeId),
    #[error("the pod of this node has joined again with another key")]
    Replaced,
}

impl Refused {
    /// Stable name for the client.
    pub(crate) const fn code(&self) -> &'static str {
        match self {
            Self::Signer(_) | Self::OtherMesh(_) | Self::OtherKey => "forged",
            Self::TokenExpired(_) | Self::TooLate(_) | Self::ForgottenOrigin => "expired",
            Self::TokenRevoked | Self::HolderRevoked(_) | Self::OlderThanRevocation(_) => "revoked",
            Self::Spent(_) => "spent",
            Self::PodSpent(_) | Self::Replaced => "pod-spent",
            Self::OtherName { .. } | Self::NameTaken { .. } | Self::PodName(_) => "name-taken",
            Self::Service(_) | Self::Account(_) | Self::LinkNamespace(_) => "services",
            Self::Clock(_) => "clock",
            Self::Certificate(_) => "certificate",
            Self::ServiceAccount | Self::OtherCluster(_) => "unsupported",
            Self::NoKeySet => "internal",
            Self::PodToken(_) => "pod-token",
        }
    }
}

/// Decides on a request with valid signatures.
pub(crate) fn decide(request: &VerifiedEnrollment, context: &Context<'_>) -> Result<Admitted, Refused> {
    if context.clock_offset.abs() > MAX_CLOCK_OFFSET.as_secs_f64() {
        #[allow(clippy::cast_possible_truncation, reason = "seconds are exact enough")]
        return Err(Refused::Clock(context.clock_offset as i64));
    }

    let key = request.gossip_key.id();
    if context.trust.is_key_revoked(key) {
        return Err(RefusedCertificate::revoked(&request.name).into());
    }

    let admitted = match &request.proof {
        Proof::Grant(grant) => join(request, grant, context)?,
        Proof::Certificate { certificate, signature } => {
            let signature = signature.as_ref().map(|(signature, signed)| (&signature[..], &signed[..]));
            renew(request, certificate, signature, context)?
        }
        Proof::ServiceAccount(_) => join_pod(request, context.pod.as_ref().map_err(Clone::clone)?, context)?,
    };

    if let Some(account) = &admitted.account {
        check_namespace(&account.namespace, context.store)?;
    }
    if let Some(other) = (context.member)(&admitted.name).filter(|other| *other != key) {
        return Err(Refused::NameTaken { name: admitted.name, key: other });
    }

    let may_grant = |service: &&ServicePattern| context.entry.services.iter().any(|allowed| allowed.covers(service));
    match admitted.services.iter().find(|service| !may_grant(service)) {
        Some(service) => Err(Refused::Service(service.clone())),
        None => Ok(admitted),
    }
}

/// Refuses a namespace that is reserved for a linked mesh. Anyone who may create the Kubernetes namespace `shop-at-west`
/// could otherwise run and call as the services of that mesh.
fn check_namespace(namespace: &str, store: &Store) -> Result<(), Refused> {
    let exists = |link: &str| MeshLink::all(store).any(|(document, _)| document.name().name == link);
    if LinkName::in_namespace(namespace).is_some_and(exists) {
        return Err(Refused::LinkNamespace(namespace.to_owned()));
    }
    Ok(())
}

fn join(request: &VerifiedEnrollment, grant: &Grant, context: &Context<'_>) -> Result<Admitted, Refused> {
    if !context.store.mesh().is_some_and(|mesh| mesh.spec.may_sign_tokens(grant.signer)) {
        return Err(Refused::Signer(grant.signer));
    }
    if grant.mesh != *context.store.domain() {
        return Err(Refused::OtherMesh(grant.mesh.to_string()));
    }

    let now = unix_time(context.now).as_secs();
    if grant.expires <= now {
        let ago = Duration::from_secs(now - grant.expires);
        return Err(Refused::TokenExpired(duration::in_units(ago, &[HOUR, MINUTE, SECOND])));
    }
    if context.trust.is_key_revoked(grant.id()) {
        return Err(Refused::TokenRevoked);
    }

    if !grant.allows_name(&request.name) {
        return Err(Refused::OtherName { allowed: grant.name.clone(), name: request.name.clone() });
    }
    if request.name.ends_with(POD_SUFFIX) {
        return Err(Refused::PodName(request.name.clone()));
    }

    check_revocations(grant, context)?;
    let max_uses = grant.uses as usize;
    check_uses(request, max_uses, context.uses).map_err(Refused::Spent)?;

    let expires = grant.expires;
    let signer = Some(grant.signer);
    let token = UsedToken { id: grant.id(), max_uses, expires, namespace: None, signer, issued: 0 };
    Ok(Admitted {
        name: request.name.clone(),
        services: grant.services.clone(),
        account: None,
        forget_after: grant.forget_after,
        basis: Basis::Token(token),
    })
}

/// Refuses a token that a revoked key has used, or that was signed before a name that it allows was revoked. A revoked
/// host may still have older tokens.
fn check_revocations(grant: &Grant, context: &Context<'_>) -> Result<(), Refused> {
    let mut holders = context.uses.iter().map(PublicKey::id);
    if let Some(revoked) = holders.find(|holder| context.trust.is_key_revoked(*holder)) {
        return Err(Refused::HolderRevoked(revoked));
    }

    if grant.created == 0 {
        return Ok(());
    }

    for found in context.store.effective_of(REVOCATION_KIND) {
        let is_later = u64::try_from(found.document.signed_at()).is_ok_and(|revoked| revoked > grant.created);
        let revocation = Revocation::read(found.document).ok().flatten();
        // Skip the revocations of join tokens, which have the name `token:NAME`.
        let covers = |node: &String| !node.contains(':') && grant.allows_name(node);
        if let Some(node) = revocation.map(|revocation| revocation.node).filter(|node| is_later && covers(node)) {
            return Err(Refused::OlderThanRevocation(node));
        }
    }
    Ok(())
}

fn join_pod(request: &VerifiedEnrollment, grant: &PodGrant, context: &Context<'_>) -> Result<Admitted, Refused> {
    let PodGrant { pod, account, services } = grant;
    if services.is_empty() {
        return Err(Refused::Account(format!("{}/{}", pod.namespace, pod.account)));
    }
    if context.trust.is_key_revoked(pod.id) {
        return Err(Refused::TokenRevoked);
    }
    check_uses(request, 1, context.uses).map_err(Refused::PodSpent)?;

    // A pod gets new tokens for as long as it runs. So its UID stays used until its certificate ends.
    let expires = pod.expires.max(unix_time(context.now).as_secs() + context.entry.max_lifetime_seconds);
    let namespace = Some(pod.namespace.clone());
    let issued = pod.issued;
    let token = UsedToken { id: pod.id, max_uses: 1, expires, namespace, signer: None, issued };
    Ok(Admitted {
        name: name_of_pod(request, pod),
        services: services.clone(),
        account: Some(account.clone()),
        forget_after: None,
        basis: Basis::Token(token),
    })
}

/// The node name for a pod. A node agent outlives its pod, so it may ask for the name of its Kubernetes node.
fn name_of_pod(request: &VerifiedEnrollment, pod: &Pod) -> String {
    pod.node_agent_name().filter(|name| *name == request.name).unwrap_or_else(|| pod.node_name())
}

/// Checks that a token has a use left. A node that has joined with it may ask again, because the response may have been
/// lost. `uses` lists gossip keys, earliest first. The error is the last other node that was admitted.
pub(crate) fn check_uses(request: &VerifiedEnrollment, max_uses: usize, uses: &[PublicKey]) -> Result<(), NodeId> {
    match uses.get(..max_uses) {
        Some(admitted) if !admitted.contains(&request.gossip_key) => {
            Err(admitted.last().map_or_else(|| request.gossip_key.id(), PublicKey::id))
        }
        _ => Ok(()),
    }
}

fn renew(
    request: &VerifiedEnrollment,
    certificate: &[u8],
    signature: Option<(&[u8], &[u8])>,
    context: &Context<'_>,
) -> Result<Admitted, Refused> {
    let (not_before, not_after) = validity(certificate).unwrap_or((context.now, context.now));
    let last_valid = not_after.checked_sub(Duration::from_secs(1)).unwrap_or(not_after).max(not_before);
    let is_late = context.now >= not_after;
    // The time at which the certificate is verified. An expired one is verified at its last valid second.
    let at = match not_before.duration_since(context.now) {
        // Not valid yet, because it was issued while clocks were wrong. Verify it at its start.
        Ok(early) if early <= context.renew_grace => not_before,
        Ok(_) => context.now,
        Err(_) => context.now.min(last_valid),
    };

    let der = CertificateDer::from(certificate);
    let peer = context.trust.check(&der, &[], unix_time(at), Role::Client)?;

    let late = context.now.duration_since(not_after).unwrap_or_default();
    let off = seconds_off(context.off, unix_time(not_after).as_secs(), unix_time(context.now).as_secs());
    if late.saturating_sub(Duration::from_secs(off)) > context.renew_grace || late > MAX_LATE.max(context.renew_grace) {
        return Err(Refused::TooLate(context.renew_grace.as_secs() / 86_400));
    }
    // The mesh forgets an ephemeral node's origin with its certificate, so a revocation after a theft has missed this key.
    if peer.forget_after.is_some() && has_lost_enroller_since(not_after, context.store) {
        return Err(Refused::ForgottenOrigin);
    }
    check_key(request, &peer, certificate, signature, is_late)?;

    let account = read_service_account(certificate)?;
    let name = peer.spiffe.node();
    let services = if let Some(account) = &account {
        current_services(account, context.pod_rules)?
    } else {
        let issued = unix_time(not_before + BACKDATE).as_secs();
        let regrant = Regrant::latest(context.earlier_joins, request.gossip_key.id(), name);
        regrant.and_then(|regrant| regrant.narrow(&peer.services, issued)).unwrap_or_else(|| peer.services.to_vec())
    };
    Ok(Admitted {
        name: name.to_owned(),
        services,
        account,
        forget_after: peer.forget_after,
        basis: Basis::Certificate(peer),
    })
}

/// Whether an enroller was removed after this time.
fn has_lost_enroller_since(time: SystemTime, store: &Store) -> bool {
    let authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
    let enrollers = authorities.filter(|authority| authority.enroller.is_some());
    enrollers.filter_map(|authority| authority.removed.as_ref()).any(|removed| removed.at >= unix_time(time).as_secs())
}

/// The services that a new pod of this account would get.
fn current_services(account: &ServiceAccount, rules: Option<&PodRules>) -> Result<Vec<ServicePattern>, Refused> {
    let Some(rules) = rules.filter(|rules| rules.issuer == account.issuer) else {
        return Err(Refused::OtherCluster(account.issuer.clone()));
    };

    let services = rules.services(account);
    if services.is_empty() {
        return Err(Refused::Account(format!("{}/{}", account.namespace, account.name)));
    }
    Ok(services)
}

/// Checks that the request comes from the owner of the last certificate.
fn check_key(
    request: &VerifiedEnrollment,
    peer: &PeerIdentity,
    certificate: &[u8],
    signature: Option<(&[u8], &[u8])>,
    is_late: bool,
) -> Result<(), Refused> {
    match peer.key {
        Some(key) if key == request.gossip_key.id() => Ok(()),
        Some(_) => Err(Refused::OtherKey),
        // Certificates of 0.1.0 name no gossip key, so their own key must sign, too.
        None if is_late => Err(Refused::TooLate(0)),
        None => {
            let own = public_key(certificate).map(PublicKey);
            let is_signed = own.zip(signature).is_some_and(|(own, (signature, signed))| own.verify(signed, signature));
            if is_signed { Ok(()) } else { Err(Refused::OtherKey) }
        }
    }
}

/// Seconds of `off` between two times.
fn seconds_off(off: &[Interval], from: u64, until: u64) -> u64 {
    off.iter().map(|(start, end)| until.min(*end).saturating_sub(from.max(*start))).sum()
}

/// A pod with a valid token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PodGrant {
    pub(crate) pod: Pod,
    pub(crate) account: ServiceAccount,
    /// Services of the pod's service account. If empty, the pod may not join.
    pub(crate) services: Vec<ServicePattern>,
}

/// Pods that an enroller admits.
#[derive(Debug, Clone)]
pub struct PodRules {
    /// Issuer of the pods' tokens.
    pub issuer: String,
    /// JWKS of the issuer; `None` if it is not available.
    pub key_set: Option<String>,
    /// Service accounts with the services of their pods. The first match counts.
    pub accounts: Vec<(ServicePattern, Vec<ServicePattern>)>,
}

/// Provides the current [`PodRules`] for each pod that joins, because clusters replace their keys.
#[async_trait]
pub trait PodRulesSource: Send + Sync {
    /// `None` if this node admits no pods. `is_outdated`: the last rules lack the key of a token.
    async fn rules(&self, is_outdated: bool) -> Option<PodRules>;

    /// The rules without the key set, which a renewal does not need.
    fn rules_without_keys(&self) -> Option<PodRules>;
}

impl PodRules {
    /// Verifies a service account token. Its audience must be the general one, or name a fingerprint of this mesh.
    pub(crate) fn verify(&self, token: &str, store: &Store) -> Result<PodGrant, Refused> {
        let key_set = self.key_set.as_ref().ok_or(Refused::NoKeySet)?;
        let fingerprints = store.mesh_documents().map(|version| format!("{AUDIENCE}:{}", version.hash()));
        let audiences: Vec<_> = fingerprints.chain([AUDIENCE.to_owned()]).collect();
        let pod = service_account::verify(token, &self.issuer, &audiences, key_set)?;

        let account =
            ServiceAccount { issuer: self.issuer.clone(), namespace: pod.namespace.clone(), name: pod.account.clone() };
        Ok(PodGrant { services: self.services(&account), account, pod })
    }

    /// The services that the pods of an account may run. Without a matching rule, that is the service with the name and
    /// namespace of the account.
    fn services(&self, account: &ServiceAccount) -> Vec<ServicePattern> {
        let Ok(service) = ServiceName::try_new(&account.namespace, &account_label(&account.name)) else {
            return Vec::new();
        };

        let rule = self.accounts.iter().find(|(accounts, _)| accounts.matches_account(&service, &account.name));
        rule.map_or_else(|| vec![ServicePattern::from(&service)], |(_, services)| services.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use starling_documents::{Document, DocumentName, LINK_KIND, PublicKey, Revocation, Revocations, Signer};
    use starling_identity::ca::{EnrollerRequest, IssueRequest};
    use starling_identity::service_account::Pod;
    use starling_identity::{
        CertificateRequest, Enroller as Issuer, Identity, JoinToken, SigningKey, TokenRequest, ca,
    };
    use starling_proto::{NodeId, SpiffeId};
    use tempfile::TempDir;

    use super::*;

    const DAY: Duration = Duration::from_hours(24);
    const GRACE: Duration = Duration::from_hours(30 * 24);

    /// A mesh with one enroller, which may grant services of the namespace `shop`.
    struct Mesh {
        dir: TempDir,
        store: Store,
        trust: Trust,
        administrator: ca::Administrator,
    }

    impl Mesh {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let authority = dir.path().join("ca");
            ca::init(&authority, &"demo.example".parse().unwrap()).unwrap();
            let request = EnrollerRequest {
                dir: authority.clone(),
                name: "a".to_owned(),
                services: vec!["shop/*".parse().unwrap()],
                lifetime: Some(7 * DAY),
                out: dir.path().join("a"),
                force: false,
            };
            let store = ca::enroller(&request, Vec::new()).unwrap().1.store;
            let trust = trust(&store, Revocations::default());
            Self { store, trust, administrator: ca::Administrator::open(&authority).unwrap(), dir }
        }

        fn token(&self, services: &[&str], uses: u32) -> JoinToken {
            let services = services.iter().map(|service| service.parse().unwrap()).collect();
            let expires = unix_time(SystemTime::now()).as_secs() + 600;
            let request = TokenRequest {
                name: "web-*".to_owned(),
                services,
                uses,
                expires,
                seeds: Vec::new(),
                forget_after: None,
            };
            JoinToken::create(request, &self.store, &self.administrator).unwrap()
        }

        /// A certificate that the enroller issued.
        fn certificate(&self) -> Vec<u8> {
            self.certificate_with(None, None)
        }

        fn certificate_with(&self, account: Option<&ServiceAccount>, forget_after: Option<Duration>) -> Vec<u8> {
            let request = CertificateRequest {
                spiffe: SpiffeId::try_new(self.store.domain().clone(), "web-1").unwrap(),
                services: vec!["shop/web".parse().unwrap()],
                gossip_key: key(1),
                key: key(2),
                lifetime: 7 * DAY,
                account: account.cloned(),
                forget_after,
            };
            Issuer::load(&self.dir.path().join("a")).unwrap().unwrap().issue(&request).unwrap()
        }

        fn decide<'c>(
            &'c self,
            request: &VerifiedEnrollment,
            change: impl FnOnce(&mut Context<'c>),
        ) -> Result<Admitted, Refused> {
            let mut context = self.context();
            change(&mut context);
            decide(request, &context)
        }

        fn context(&self) -> Context<'_> {
            let entry = self.store.mesh().unwrap().spec.enrollers().next().unwrap().1;
            Context {
                store: &self.store,
                trust: &self.trust,
                entry,
                now: SystemTime::now(),
                clock_offset: 0.0,
                renew_grace: GRACE,
                off: &[],
                member: &|_| None,
                pod: &Err(Refused::ServiceAccount),
                pod_rules: None,
                uses: &[],
                earlier_joins: &[],
            }
        }
    }

    fn account(namespace: &str, name: &str) -> ServiceAccount {
        ServiceAccount { issuer: "issuer".to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    fn pod(services: &[&str]) -> PodGrant {
        let pod = Pod {
            id: NodeId::from_bytes([5; 16]),
            name: "web-0".to_owned(),
            namespace: "shop".to_owned(),
            account: "web".to_owned(),
            expires: unix_time(SystemTime::now()).as_secs() + 600,
            issued: 0,
            host: Some("worker-1".to_owned()),
        };
        PodGrant {
            pod,
            account: account("shop", "web"),
            services: services.iter().map(|service| service.parse().unwrap()).collect(),
        }
    }

    fn trust(store: &Store, revocations: Revocations) -> Trust {
        Trust::from_mesh(store.domain().clone(), &store.mesh().unwrap().spec, revocations).unwrap()
    }

    fn key(seed: u8) -> PublicKey {
        SigningKey::from_seed(&[seed; 32]).public_key()
    }

    fn request(name: &str, proof: Proof) -> VerifiedEnrollment {
        VerifiedEnrollment { name: name.to_owned(), gossip_key: key(1), certificate_key: key(2), proof }
    }

    fn joining(name: &str, token: &JoinToken) -> VerifiedEnrollment {
        request(name, Proof::Grant(token.grant().clone()))
    }

    fn renewing(certificate: &[u8]) -> VerifiedEnrollment {
        request("ignored", Proof::Certificate { certificate: certificate.to_vec().into(), signature: None })
    }

    #[test]
    fn token_admits_its_node_with_its_services() {
        let mesh = Mesh::new();
        let admitted = mesh.decide(&joining("web-1", &mesh.token(&["shop/web"], 1)), |_| {}).unwrap();
        assert_eq!((&*admitted.name, admitted.services.len()), ("web-1", 1));
    }

    #[test]
    fn each_misuse_of_a_token_is_refused_with_its_reason() {
        let own = [key(1)];
        let mesh = Mesh::new();
        let token = mesh.token(&["shop/web"], 1);
        let code = |name: &str, token: &JoinToken, change: &dyn Fn(&mut Context<'_>)| {
            mesh.decide(&joining(name, token), change).map_or_else(|refused| refused.code(), |_| "admitted")
        };
        assert_eq!(code("db-1", &token, &|_| {}), "name-taken");
        assert_eq!(code("web-1", &mesh.token(&["bank/web"], 1), &|_| {}), "services");
        assert_eq!(code("web-1", &token, &|context| context.now += DAY), "expired");
        assert_eq!(code("web-1", &token, &|context| context.uses = &[PublicKey([9; 32])]), "spent");
        assert_eq!(code("web-1", &mesh.token(&[], 2), &|context| context.uses = &[PublicKey([9; 32])]), "admitted");
        assert_eq!(
            code("web-1", &token, &|context| context.member = &|_| Some(NodeId::from_bytes([9; 16]))),
            "name-taken"
        );
        assert_eq!(code("web-1", &token, &|context| context.clock_offset = -301.0), "clock");
        let again = mesh.decide(&joining("web-1", &token), |context| context.uses = &own);
        assert!(again.is_ok(), "whoever joined with it may ask again");
    }

    #[test]
    fn only_the_first_keys_have_used_a_token() {
        let mesh = Mesh::new();
        let token = mesh.token(&["shop/web"], 2);
        let code = |uses: &[PublicKey]| {
            let decided = mesh.decide(&joining("web-1", &token), |context| context.uses = uses);
            decided.map_or_else(|refused| refused.code(), |_| "admitted")
        };
        // The last ones were refused elsewhere.
        assert_eq!(code(&[key(8), key(1), key(9)]), "admitted");
        assert_eq!(code(&[key(8), key(9), key(1)]), "spent");
    }

    #[test]
    fn revoked_host_joins_again_only_with_a_token_signed_later() {
        let mut mesh = Mesh::new();
        let old = mesh.token(&["shop/web"], 20);
        let other = {
            let request = TokenRequest {
                name: "db-*".to_owned(),
                services: Vec::new(),
                uses: 1,
                expires: u64::MAX,
                seeds: Vec::new(),
                forget_after: None,
            };
            JoinToken::create(request, &mesh.store, &mesh.administrator).unwrap()
        };
        let body = Some(format!(r#"{{"node":"web-1","expires":{}}}"#, u64::MAX).into_bytes());
        let later = i64::try_from(unix_time(SystemTime::now()).as_secs()).unwrap() + 1;
        let draft =
            mesh.store.draft(PublicKey(mesh.administrator.public_key()), Revocation::name(key(9).id()), body, later);
        let signed = Document::sign(draft, mesh.store.domain(), &mesh.administrator).unwrap();
        assert!(mesh.store.merge(vec![signed], 0).changed);
        mesh.trust = trust(&mesh.store, mesh.store.revocations());

        // With the same name or another one, and with a token that nobody has used yet.
        for name in ["web-1", "web-2"] {
            let refused = mesh.decide(&joining(name, &old), |_| {}).unwrap_err();
            assert_eq!(refused, Refused::OlderThanRevocation("web-1".to_owned()));
        }
        let uses = [key(9)];
        let mut used = joining("db-1", &other);
        assert_eq!(mesh.decide(&used, |context| context.uses = &uses), Err(Refused::HolderRevoked(key(9).id())));
        assert!(mesh.decide(&used, |_| {}).is_ok(), "it has never admitted the revoked host, and never could");
        let Proof::Grant(grant) = &mut used.proof else { panic!() };
        grant.name = "web-1".to_owned();
        grant.created += 2;
        used.name = "web-1".to_owned();
        assert!(mesh.decide(&used, |_| {}).is_ok(), "it was signed after the revocation");
    }

    #[test]
    fn node_of_a_pod_has_a_name_that_no_host_can_have() {
        let mesh = Mesh::new();
        let pod = Ok(pod(&["shop/web"]));
        for asked in ["db", "web-0", "web-0.shop.pod"] {
            let request = request(asked, Proof::ServiceAccount(String::new()));
            let context = Context { pod: &pod, uses: &[], ..mesh.context() };
            assert_eq!(decide(&request, &context).unwrap().name, "web-0.shop.pod");
        }

        let request = TokenRequest {
            name: "*".to_owned(),
            services: Vec::new(),
            uses: 1,
            expires: u64::MAX,
            seeds: Vec::new(),
            forget_after: None,
        };
        let token = JoinToken::create(request, &mesh.store, &mesh.administrator).unwrap();
        let refused = mesh.decide(&joining("web-0.shop.pod", &token), |_| {});
        assert_eq!(refused, Err(Refused::PodName("web-0.shop.pod".to_owned())));
    }

    #[test]
    fn pod_joins_with_one_key_until_its_certificate_ends() {
        let mesh = Mesh::new();
        let pod = Ok(pod(&["shop/web"]));
        let request = request("web-0", Proof::ServiceAccount(String::new()));
        let admitted = mesh.decide(&request, |context| context.pod = &pod).unwrap();
        let Basis::Token(token) = admitted.basis else { panic!("a pod uses up its UID") };
        assert_eq!((token.id, token.namespace.as_deref()), (NodeId::from_bytes([5; 16]), Some("shop")));
        assert!(token.expires > unix_time(SystemTime::now() + 6 * DAY).as_secs(), "new tokens of the pod are useless");
        let own = [key(1)];
        let again = mesh.decide(&request, |context| {
            context.pod = &pod;
            context.uses = &own;
        });
        assert!(again.is_ok(), "the response may have been lost");
    }

    #[test]
    fn each_misuse_of_a_pods_token_is_refused_with_its_reason() {
        let mut mesh = Mesh::new();
        let request = request("web-0", Proof::ServiceAccount(String::new()));
        let other = [key(9)];
        let web = Ok(pod(&["shop/web"]));
        let expired = Err(Refused::PodToken(PodTokenError::Expired));
        let clock = mesh.decide(&request, |context| {
            context.pod = &expired;
            context.clock_offset = 3_600.0;
        });
        assert_eq!(clock.unwrap_err().code(), "clock", "the cause, not its effect");
        let spent = mesh.decide(&request, |context| {
            context.pod = &web;
            context.uses = &other;
        });
        assert_eq!(spent, Err(Refused::PodSpent(key(9).id())));
        let taken = mesh.decide(&request, |context| {
            context.pod = &web;
            context.member = &|_| Some(NodeId::from_bytes([9; 16]));
        });
        assert_eq!(taken.unwrap_err().code(), "name-taken");
        assert_eq!(mesh.decide(&request, |_| {}), Err(Refused::ServiceAccount));
        let bank = Ok(pod(&["bank/web"]));
        let none = Ok(pod(&[]));
        assert_eq!(mesh.decide(&request, |context| context.pod = &bank).unwrap_err().code(), "services");
        assert_eq!(mesh.decide(&request, |context| context.pod = &none), Err(Refused::Account("shop/web".to_owned())));
        let revocation = Revocation { node: "token:web".to_owned(), reason: String::new(), expires: u64::MAX };
        mesh.trust = trust(&mesh.store, [(NodeId::from_bytes([5; 16]), revocation)].into_iter().collect());
        assert_eq!(mesh.decide(&request, |context| context.pod = &web), Err(Refused::TokenRevoked));
    }

    #[test]
    fn token_of_somebody_without_the_right_is_refused() {
        let mesh = Mesh::new();
        let request = TokenRequest {
            name: "web-1".to_owned(),
            services: Vec::new(),
            uses: 1,
            expires: u64::MAX,
            seeds: Vec::new(),
            forget_after: None,
        };
        let stranger = JoinToken::create(request, &mesh.store, &SigningKey::from_seed(&[7; 32])).unwrap();
        assert_eq!(mesh.decide(&joining("web-1", &stranger), |_| {}), Err(Refused::Signer(key(7))));
    }

    #[test]
    fn certificate_is_renewed_until_the_grace_time_ends() {
        let mesh = Mesh::new();
        let certificate = mesh.certificate();
        let after = |days: u32| mesh.decide(&renewing(&certificate), |context| context.now += DAY * days);
        assert_eq!(after(3).unwrap().name, "web-1");
        assert!(after(7 + 29).is_ok());
        assert_eq!(after(7 + 31), Err(Refused::TooLate(30)));
        let off = mesh.decide(&renewing(&certificate), |context| {
            context.now += DAY * 8;
            context.renew_grace = Duration::ZERO;
        });
        assert_eq!(off, Err(Refused::TooLate(0)));
        let mut thief = renewing(&certificate);
        thief.gossip_key = key(8);
        assert_eq!(mesh.decide(&thief, |_| {}), Err(Refused::OtherKey));
    }

    #[test]
    fn expired_certificate_of_an_ephemeral_node_is_not_renewed_after_the_removal_of_an_enroller() {
        let mut mesh = Mesh::new();
        let time = Some(Duration::from_mins(5));
        let renewal = renewing(&mesh.certificate_with(None, time));
        let late = |mesh: &Mesh| {
            mesh.decide(&renewal, |context| context.now += DAY * 10).map(|admitted| admitted.forget_after)
        };

        for (day_of_removal, expected) in [(6, Ok(time)), (8, Err(Refused::ForgottenOrigin))] {
            let at = unix_time(SystemTime::now() + DAY * day_of_removal).as_secs();
            let change = ca::change_mesh(&mesh.administrator, Vec::new(), |spec| {
                let mut other = spec.enrollers().next().unwrap().0.clone();
                other.certificate.push(u8::try_from(day_of_removal).unwrap());
                other.removed = Some(starling_documents::Removed { at, valid: Vec::new() });
                spec.authorities.push(other);
                Ok(())
            });
            mesh.store = change.unwrap().store;
            assert_eq!(late(&mesh), expected);
        }
    }

    #[test]
    fn time_in_which_no_enroller_ran_does_not_count_for_the_grace_time() {
        let mesh = Mesh::new();
        let certificate = mesh.certificate();
        let now = unix_time(SystemTime::now()).as_secs();
        let day = |day: u64| now + day * DAY.as_secs();
        // From the second day on.
        for (off_until, days, is_renewed) in
            [(100, 101, true), (100, 129, true), (100, 131, false), (10, 39, true), (10, 101, false), (500, 501, false)]
        {
            let off = [(day(2), day(off_until))];
            let request = renewing(&certificate);
            let decided = mesh.decide(&request, |context| {
                context.now += DAY * days;
                context.off = &off;
            });
            assert_eq!(decided.is_ok(), is_renewed, "off until day {off_until}, back on day {days}");
        }
    }

    #[test]
    fn certificate_of_a_clock_that_was_ahead_is_renewed() {
        let mesh = Mesh::new();
        let certificate = mesh.certificate();
        let before = |days: u32| mesh.decide(&renewing(&certificate), |context| context.now -= DAY * days);
        assert!(before(2).is_ok());
        assert!(before(31).unwrap_err().to_string().contains("the certificate begins in 30 days"));
    }

    #[test]
    fn revoked_node_renews_no_certificate() {
        let revocation = Revocation { node: "web-1".to_owned(), reason: String::new(), expires: u64::MAX };
        let revocations = [(key(1).id(), revocation)].into_iter().collect();
        let mut mesh = Mesh::new();
        mesh.trust = trust(&mesh.store, revocations);
        let refused = mesh.decide(&renewing(&mesh.certificate()), |_| {}).unwrap_err();
        assert!(refused.to_string().contains("revoked"), "{refused}");
    }

    #[test]
    fn enroller_renews_only_services_that_it_may_grant() {
        let mesh = Mesh::new();
        let out = mesh.dir.path().join("b");
        let issue = |service: &str| {
            let services = vec![service.parse().unwrap()];
            let dir = mesh.dir.path().join("ca");
            let request = IssueRequest { dir, name: "b".into(), services, ttl: DAY, out: out.clone(), force: true };
            ca::issue(&request).unwrap();
            let identity = Identity::load(&out).unwrap();
            let certificate = identity.certificate().to_vec();
            let gossip = SigningKey::from_seed(identity.gossip_seed()).public_key();
            let mut request = renewing(&certificate);
            request.gossip_key = gossip;
            mesh.decide(&request, |_| {}).map(|admitted| admitted.name)
        };
        assert_eq!(issue("shop/orders"), Ok("b".to_owned()));
        assert_eq!(issue("bank/orders").unwrap_err().code(), "services");
    }

    #[test]
    fn only_the_part_of_an_absence_in_the_asked_time_counts() {
        let off = [(10, 20), (30, 100)];
        for (from, until, seconds) in [(0, 5, 0), (0, 15, 5), (12, 18, 6), (15, 40, 15), (0, 200, 80), (100, 200, 0)] {
            assert_eq!(seconds_off(&off, from, until), seconds, "{from} to {until}");
        }
    }

    fn rules(accounts: &[(&str, &[&str])]) -> PodRules {
        let pattern = |text: &&str| text.parse().unwrap();
        let accounts = accounts.iter().map(|(name, services)| (pattern(name), services.iter().map(pattern).collect()));
        PodRules { issuer: "issuer".to_owned(), key_set: None, accounts: accounts.collect() }
    }

    #[test]
    fn service_account_maps_to_the_service_of_its_name_unless_a_rule_matches() {
        let rules = rules(&[("shop/web", &["shop/web", "shop/api"]), ("ci/*", &[])]);
        let services = |namespace: &str, name: &str| {
            rules.services(&account(namespace, name)).iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(services("shop", "orders"), ["ns/shop/svc/orders"]);
        assert_eq!(services("shop", "web"), ["ns/shop/svc/web", "ns/shop/svc/api"]);
        assert!(services("ci", "runner").is_empty());
    }

    #[test]
    fn account_with_a_dot_gets_nothing_of_its_namesake_with_a_hyphen() {
        let rules = rules(&[("shop/app-worker", &["shop/a"]), ("shop/app-*", &["shop/b"]), ("ci/*worker", &[])]);
        let own: ServicePattern = format!("shop/{}", account_label("app.worker")).parse().unwrap();

        assert_eq!(rules.services(&account("shop", "app.worker")), [own]);
        assert!(rules.services(&account("ci", "app.worker")).is_empty());
    }

    #[test]
    fn pod_in_the_namespace_of_a_link_neither_joins_nor_renews() {
        let mut mesh = Mesh::new();
        let name = DocumentName::cluster_wide(LINK_KIND, "west");
        let draft = mesh.store.draft(PublicKey(mesh.administrator.public_key()), name, Some(b"{}".to_vec()), 1);
        let link = Document::sign(draft, mesh.store.domain(), &mesh.administrator).unwrap();
        assert!(mesh.store.merge(vec![link], 0).changed);

        let rules = rules(&[("*/web", &["shop/web"])]);
        let refusals = |namespace: &str| {
            let account = account(namespace, "web");
            let renewal = renewing(&mesh.certificate_with(Some(&account), None));
            let pod = Ok(PodGrant { account, ..pod(&["shop/web"]) });
            let context = Context { pod: &pod, pod_rules: Some(&rules), ..mesh.context() };
            [request("web-0", Proof::ServiceAccount(String::new())), renewal]
                .map(|enrollment| decide(&enrollment, &context).err())
        };

        let refused = Some(Refused::LinkNamespace("shop-at-west".to_owned()));
        assert_eq!(refusals("shop-at-west"), [refused.clone(), refused]);
        assert_eq!(refusals("work-at-home"), [None, None]);
    }

    #[test]
    fn no_pod_joins_without_the_key_set() {
        let store = Store::new("demo.example".parse().unwrap(), Vec::new(), None);
        assert_eq!(rules(&[]).verify("a.b.c", &store), Err(Refused::NoKeySet));
    }

    #[test]
    fn pod_renews_with_the_current_services_of_its_account() {
        let mesh = Mesh::new();
        let web = account("shop", "web");
        let request = renewing(&mesh.certificate_with(Some(&web), None));
        let renew = |pod_rules: Option<&PodRules>| decide(&request, &Context { pod_rules, ..mesh.context() });

        let admitted = renew(Some(&rules(&[("shop/web", &["shop/api"])]))).unwrap();
        assert_eq!(admitted.services, ["shop/api".parse::<ServicePattern>().unwrap()]);
        assert_eq!(admitted.account, Some(web), "the next renewal is checked too");
        assert_eq!(renew(Some(&rules(&[("shop/*", &[])]))), Err(Refused::Account("shop/web".to_owned())));

        let other_cluster = PodRules { issuer: "other".to_owned(), ..rules(&[]) };
        for pod_rules in [None, Some(&other_cluster)] {
            assert_eq!(renew(pod_rules), Err(Refused::OtherCluster("issuer".to_owned())));
        }
    }
}
