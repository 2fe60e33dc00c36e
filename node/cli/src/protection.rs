//! Policies and quotas together with routes, as they will be after a change.

use std::collections::BTreeSet;

use starling_admin::{ClientError, MemberReport, ServiceReport};
use starling_documents::{DefaultAction, Problem, Store};
use starling_manifest::{KnownNames, Manifest, test_all};
use starling_policy::Policies;
use starling_proto::ServiceName;
use starling_quota::{QUOTA_KIND, Quota};
use starling_routes::{Authorizer, Gap, RouteTable};

use crate::args::Global;
use crate::documents::file::warn;
use crate::failure::Failure;
use crate::output::{joined, sanitize};
use crate::routes::table_of;

/// The mesh before and after a change of its documents.
pub(crate) struct Proposal<'p> {
    /// `None` without an agent.
    store: Option<&'p Store>,
    pub(crate) manifests: &'p [Manifest],
    changes_default: bool,
    services: Vec<ServiceReport>,
    members: Vec<MemberReport>,
    pub(crate) before: Authorizer,
    pub(crate) after: Authorizer,
}

/// The decisions of the mesh with these documents added.
pub(crate) fn authorizer(store: Option<&Store>, manifests: &[Manifest], services: &[ServiceReport]) -> Authorizer {
    let mut policies = store.map(Policies::of_store).unwrap_or_default();
    for policy in manifests.iter().filter_map(Manifest::policy) {
        policies = policies.with(policy.clone());
    }

    let routes = store.map_or_else(RouteTable::default, |store| {
        table_of(store).with(manifests.iter().filter_map(|manifest| manifest.route(store, None)))
    });

    let services = services.iter().map(|service| (service.name.clone(), (service.port, service.protocol)));
    Authorizer::new(policies, routes, services.collect())
}

impl<'p> Proposal<'p> {
    /// Asks the agent for services and members, if one runs here.
    pub(crate) async fn load(global: &Global, store: Option<&'p Store>, manifests: &'p [Manifest]) -> Self {
        let client = global.client();
        let catalog = async { Ok::<_, ClientError>((client.services().await?, client.members().await?)) };
        let (services, members) = catalog.await.unwrap_or_else(|error| {
            if !matches!(error, ClientError::Unreachable { .. }) {
                eprintln!("warning: names and backends are not checked: {}", sanitize(&error.to_string()));
            }
            Default::default()
        });

        let before = authorizer(store, &[], &services);
        let after = authorizer(store, manifests, &services);
        Self { store, manifests, changes_default: false, services, members, before, after }
    }

    /// Also changes the default of the mesh.
    pub(crate) fn with_default(self, default: DefaultAction) -> Self {
        let policies = self.after.policies().clone().with_default(default);
        Self { changes_default: true, after: self.after.with_policies(policies), ..self }
    }

    /// Runs the tests of the policies. Returns their number.
    pub(crate) fn test(&self) -> Result<usize, Failure> {
        Ok(test_all(&self.before, &self.after, self.manifests)?)
    }

    /// Warns of callers, services and ports that the mesh does not have: such a rule never matches. Needs an agent.
    pub(crate) fn warn_of_unknown_names(&self) {
        let certificates = self.members.iter().filter_map(|member| member.certificate.clone());
        let mut known = KnownNames {
            offered: self.services.iter().map(|service| (service.name.clone(), service.port)).collect(),
            named: certificates.flat_map(|certificate| certificate.services).collect(),
        };
        // Older agents do not report the services of certificates.
        if known.named.is_empty() {
            return;
        }

        // A service that only a route defines can have policies too.
        let routed = &self.after;
        known.offered.extend(routed.routes().names().map(|service| (service.clone(), routed.port(service))));

        for manifest in self.manifests {
            for Problem { key, cause, hint } in known.unknown(manifest) {
                warn(manifest, &key, &cause, &hint);
            }
        }
    }

    /// Warns of backends that escape the policies or the quota of their parent, in the namespaces of the change.
    pub(crate) async fn warn_of_gaps(&self, global: &Global) {
        let changed = self.manifests.iter().filter(|manifest| manifest.fault().is_none());
        let namespaces: BTreeSet<_> = changed.map(|manifest| manifest.document_name().namespace).collect();
        let is_changed = |service: &ServiceName| self.changes_default || namespaces.contains(service.namespace());

        let mut gaps = self.after.open_backends();
        gaps.extend(self.uncounted_backends(global).await);

        for gap in gaps.iter().filter(|gap| is_changed(&gap.parent) || is_changed(&gap.backend)) {
            eprintln!("warning: {}\n  hint: {}", sanitize(&gap.cause), gap.hint);
        }
    }

    async fn uncounted_backends(&self, global: &Global) -> Vec<Gap> {
        let stored = self.store.into_iter().flat_map(|store| store.effective_of(QUOTA_KIND));
        let mut limited: BTreeSet<_> =
            stored.filter_map(|found| Some(Quota::of_document(found.document)?.ok()?.service)).collect();
        limited.extend(self.manifests.iter().filter_map(Manifest::quota).map(|quota| quota.service.clone()));

        let client = global.client();
        let mut gaps = Vec::new();
        for (parent, backend) in self.after.backends().filter(|(parent, _)| limited.contains(*parent)) {
            let endpoints = client.endpoints(backend).await.unwrap_or_default();
            let mut members: Vec<_> = self.members.iter().collect();
            members.retain(|member| {
                endpoints.iter().any(|endpoint| endpoint.node == member.name) && !may_run(member, parent)
            });

            if !members.is_empty() {
                gaps.push(Gap::uncounted(parent, backend, &joined(members.iter().map(|member| &member.name))));
            }
        }
        gaps
    }
}

fn may_run(member: &MemberReport, service: &ServiceName) -> bool {
    member.certificate.iter().flat_map(|certificate| &certificate.services).any(|pattern| pattern.matches(service))
}
