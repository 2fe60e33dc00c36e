//! Policies and quotas together with routes, as they will be after a change.

use std::collections::BTreeSet;

use starling_admin::MemberReport;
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

/// The documents of the mesh, and a change of them.
#[derive(Clone, Copy)]
pub(crate) struct Proposal<'p> {
    /// `None` without an agent.
    pub(crate) store: Option<&'p Store>,
    pub(crate) manifests: &'p [Manifest],
    pub(crate) default: Option<DefaultAction>,
}

impl<'p> Proposal<'p> {
    pub(crate) const fn new(store: Option<&'p Store>, manifests: &'p [Manifest]) -> Self {
        Self { store, manifests, default: None }
    }

    /// The decisions of the mesh without the change.
    pub(crate) async fn before(self, global: &Global) -> Authorizer {
        Self::new(self.store, &[]).after(global).await
    }

    /// The decisions of the mesh with the change.
    pub(crate) async fn after(self, global: &Global) -> Authorizer {
        let mut policies = self.store.map(Policies::of_store).unwrap_or_default();
        for policy in self.manifests.iter().filter_map(Manifest::policy) {
            policies = policies.with(policy.clone());
        }
        if let Some(default) = self.default {
            policies = policies.with_default(default);
        }

        let routes = self.store.map_or_else(RouteTable::default, |store| {
            table_of(store).with(self.manifests.iter().filter_map(|manifest| manifest.route(store, None)))
        });

        let services = global.client().services().await.unwrap_or_default();
        let services = services.into_iter().map(|service| (service.name, (service.port, service.protocol)));
        Authorizer::new(policies, routes, services.collect())
    }

    /// Runs the tests of the policies. Returns their number.
    pub(crate) async fn test(self, global: &Global) -> Result<usize, Failure> {
        Ok(test_all(&self.before(global).await, &self.after(global).await, self.manifests)?)
    }

    /// Warns of callers, services and ports that the mesh does not have: such a rule never matches. Needs an agent.
    pub(crate) async fn warn_of_unknown_names(self, global: &Global) {
        let client = global.client();
        let (Ok(services), Ok(members)) = (client.services().await, client.members().await) else { return };
        let certificates = members.into_iter().filter_map(|member| member.certificate);
        let mut known = KnownNames {
            offered: services.into_iter().map(|service| (service.name, service.port)).collect(),
            named: certificates.flat_map(|certificate| certificate.services).collect(),
        };
        // Older agents do not report the services of certificates.
        if known.named.is_empty() {
            return;
        }

        // A service that only a route defines can have policies too.
        let routed = self.after(global).await;
        known.offered.extend(routed.routes().names().map(|service| (service.clone(), routed.port(service))));

        for manifest in self.manifests {
            for Problem { key, cause, hint } in known.unknown(manifest) {
                warn(manifest, &key, &cause, &hint);
            }
        }
    }

    /// Warns of backends that escape the policies or the quota of their parent, in the namespaces of the change.
    pub(crate) async fn warn_of_gaps(self, global: &Global) {
        let changed = self.manifests.iter().filter(|manifest| manifest.fault().is_none());
        let namespaces: BTreeSet<_> = changed.map(|manifest| manifest.document_name().namespace).collect();
        let is_changed = |service: &ServiceName| self.default.is_some() || namespaces.contains(service.namespace());

        let authorizer = self.after(global).await;
        let mut gaps = authorizer.open_backends();
        gaps.extend(self.uncounted_backends(global, &authorizer).await);

        for gap in gaps.iter().filter(|gap| is_changed(&gap.parent) || is_changed(&gap.backend)) {
            eprintln!("warning: {}\n  hint: {}", sanitize(&gap.cause), gap.hint);
        }
    }

    async fn uncounted_backends(self, global: &Global, authorizer: &Authorizer) -> Vec<Gap> {
        let stored = self.store.into_iter().flat_map(|store| store.effective_of(QUOTA_KIND));
        let mut limited: BTreeSet<_> =
            stored.filter_map(|found| Some(Quota::of_document(found.document)?.ok()?.service)).collect();
        limited.extend(self.manifests.iter().filter_map(Manifest::quota).map(|quota| quota.service.clone()));

        let client = global.client();
        let mut gaps = Vec::new();
        for (parent, backend) in authorizer.backends().filter(|(parent, _)| limited.contains(*parent)) {
            let endpoints = client.endpoints(backend).await.unwrap_or_default();
            let mut members = client.members().await.unwrap_or_default();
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
