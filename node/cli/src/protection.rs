//! Policies and quotas together with routes, as they will be after a change.
//!
//! A `Gap` is a way to reach a protected service that escapes its policy or quota, for example through a backend of a route.

use std::collections::BTreeSet;

use starling_admin::{ClientError, MemberReport};
use starling_apply::links::links_of;
use starling_apply::{authorizer, offered_ports};
use starling_documents::{DocumentName, Store};
use starling_manifest::{KnownNames, Manifest, test_all};
use starling_policy::{Access, Policies};
use starling_proto::{Finding, ServiceName, joined, node_list};
use starling_quota::{QUOTA_KIND, Quota};
use starling_routes::{Authorizer, Gap, OfferedPorts};

use crate::args::Global;
use crate::documents::file::warn;
use crate::failure::{Exit, Failure};
use crate::output::{self, sanitize};

/// The mesh before and after a change of its documents.
pub(crate) struct Proposal<'p> {
    /// `None` without an agent.
    pub(crate) store: Option<&'p Store>,
    pub(crate) manifests: &'p [Manifest],
    /// Documents that the change deletes.
    pub(crate) pruned: Vec<DocumentName>,
    /// Whether the change includes a setting of the whole mesh, and so concerns all namespaces.
    changes_mesh: bool,
    pub(crate) members: Vec<MemberReport>,
    pub(crate) before: Authorizer,
    pub(crate) after: Authorizer,
}

impl<'p> Proposal<'p> {
    /// Asks the agent for services and members, if one runs here.
    pub(crate) async fn load(global: &Global, store: Option<&'p Store>, manifests: &'p [Manifest]) -> Self {
        Self::try_load(global, store, manifests).await.unwrap_or_else(|error| {
            if !matches!(error, ClientError::Unreachable { .. }) {
                output::report(&Finding::warning(format!("names and backends are not checked: {error}")));
            }
            Self::new(store, manifests, OfferedPorts::default(), Vec::new())
        })
    }

    /// Fails without an agent.
    pub(crate) async fn try_load(
        global: &Global,
        store: Option<&'p Store>,
        manifests: &'p [Manifest],
    ) -> Result<Self, ClientError> {
        let client = global.client();
        Ok(Self::new(store, manifests, offered_ports::load(&client).await?, client.members().await?))
    }

    fn new(
        store: Option<&'p Store>,
        manifests: &'p [Manifest],
        offered: OfferedPorts,
        members: Vec<MemberReport>,
    ) -> Self {
        let before = authorizer(store, &[], offered.clone());
        let after = authorizer(store, manifests, offered);
        Self { store, manifests, pruned: Vec::new(), changes_mesh: false, members, before, after }
    }

    /// Also deletes documents. Prints them, and the services that the change opens or closes.
    pub(crate) fn with_pruned(self, pruned: Vec<DocumentName>) -> Self {
        if pruned.is_empty() {
            return self;
        }
        let Some(store) = self.store else { return self };
        let after = authorizer(Some(&store.without(&pruned)), self.manifests, self.after.offered().clone());

        for name in &pruned {
            eprintln!("{name}: no longer in the files, to be deleted");
        }
        warn_of_access(self.before.policies(), after.policies(), after.offered());
        Self { pruned, after, ..self }
    }

    /// Also changes a setting of the whole mesh.
    pub(crate) fn with_setting(self, change: impl FnOnce(Policies) -> Policies) -> Self {
        let policies = change(self.after.policies().clone());
        Self { changes_mesh: true, after: self.after.with_policies(policies), ..self }
    }

    /// Runs the tests of the policies. Returns their number.
    pub(crate) fn test(&self) -> Result<usize, Failure> {
        Ok(test_all(&self.before, &self.after, self.manifests)?)
    }

    /// Warns of callers, services and ports that the mesh does not have: such a rule never matches. Needs an agent.
    pub(crate) fn warn_of_unknown_names(&self) {
        let certificates = self.members.iter().filter_map(|member| member.certificate.clone());
        let offered = self.after.offered();
        let mut known = KnownNames {
            offered: offered.services().map(|service| (service.clone(), offered.numbers(service))).collect(),
            named: certificates.flat_map(|certificate| certificate.services).collect(),
            links: links_of(self.store, self.manifests),
        };

        // Without an agent, no names are known.
        if known.named.is_empty() {
            return;
        }

        // A service that only a route defines can have policies too.
        for (service, routes) in self.after.routes().services().filter(|(_, routes)| routes.has_own_routes()) {
            known.offered.entry(service.clone()).or_insert_with(|| routes.ports());
        }

        for manifest in self.manifests {
            for warning in known.unknown(manifest) {
                warn(manifest, &warning);
            }
        }
    }

    /// Refuses to give a share of a service's requests to a backend that denies them all.
    pub(crate) fn check_shares(&self) -> Result<(), Failure> {
        let known = self.before.denied_shares();
        let new = self.after.denied_shares().into_iter().find(|gap| !known.contains(gap));
        new.map_or(Ok(()), |gap| {
            Err(Failure::new(Exit::Denied, sanitize(&gap.cause), format!("{}; --force applies it", gap.hint)))
        })
    }

    /// Warns of backends, names and ports that escape a policy or a quota, in the namespaces of the change.
    pub(crate) async fn warn_of_gaps(&self, global: &Global) {
        let changed = self.manifests.iter().filter(|manifest| manifest.fault().is_none());
        let names = changed.map(Manifest::document_name).chain(self.pruned.iter().cloned());
        let namespaces: BTreeSet<_> = names.map(|name| name.namespace).collect();
        let is_changed = |service: &ServiceName| self.changes_mesh || namespaces.contains(service.namespace());

        let mut gaps = self.after.unequal_backends();
        gaps.extend(self.after.open_siblings());
        gaps.extend(self.uncounted_backends(global).await);

        for gap in gaps.iter().filter(|gap| is_changed(&gap.protected) || is_changed(&gap.bypass)) {
            output::report(&Finding::warning(&gap.cause).with_hint(&gap.hint));
        }

        let audited = joined(self.after.audited_ports().into_iter().filter(|service| is_changed(service)));
        if !audited.is_empty() {
            let message =
                format!("the further ports of {audited} stay open under other names and at the addresses of pods");
            output::report(&Finding::warning(message).with_hint("`starling policy ports enforce` closes them"));
        }
    }

    /// Finds backends whose requests escape the quota of the route's parent, because their node's certificate lacks that
    /// parent.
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
                gaps.push(Gap::uncounted(parent, backend, &node_list(members.iter().map(|member| &member.name))));
            }
        }
        gaps
    }
}

/// Like [`warn_of_access`], for a deletion or a removal.
pub(crate) async fn warn_of_ended_policies(global: &Global, before: &Store, after: &Store) {
    let offered = offered_ports::load(&global.client()).await.unwrap_or_default();
    warn_of_access(&Policies::of_store(before), &Policies::of_store(after), &offered);
}

/// Names each service that a change of the policies opens or closes.
fn warn_of_access(before: &Policies, after: &Policies, offered: &OfferedPorts) {
    for (service, access) in before.access_changes(after, offered.services().cloned()) {
        let state = match access {
            Access::Closed => "closed to all callers",
            Access::AllowList => "limited to the callers of its Allow rules",
            Access::DenyList => "open to all callers that no Deny rule matches",
            Access::Open => "open to all callers",
        };
        output::report(&Finding::warning(format!("the service {service} becomes {state}")));
    }
}

fn may_run(member: &MemberReport, service: &ServiceName) -> bool {
    member.certificate.iter().flat_map(|certificate| &certificate.services).any(|pattern| pattern.matches(service))
}
