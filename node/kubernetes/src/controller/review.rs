//! Compares a published resource with the services of the mesh. Nothing here blocks it: its Services may come later.

use starling_apply::managed::controller_name;
use starling_apply::{Instances, authorizer};
use starling_documents::{Problem, PublicKey, Store};
use starling_manifest::Manifest;
use starling_proto::ServiceName;
use starling_routes::{Authorizer, Gap, Parent, Route, Rule};

use super::ownership::Ownership;
use super::status::{Finding, Reason, Verdict, describe};

pub(super) struct Review<'m> {
    store: &'m Store,
    instances: &'m Instances,
    authorizer: Authorizer,
    gaps: Vec<Gap>,
}

impl<'m> Review<'m> {
    pub(super) fn new(store: &'m Store, instances: &'m Instances) -> Self {
        let authorizer = authorizer(Some(store), &[], instances.offered.clone());
        let gaps = [authorizer.unequal_backends(), authorizer.open_siblings()].concat();
        Self { store, instances, authorizer, gaps }
    }

    pub(super) fn verdict(&self, manifest: &Manifest, key: PublicKey) -> Verdict {
        let name = manifest.document_name();
        let message = format!("revision {} is in effect", self.store.ordinary(&name).revision);
        let mut verdict = Verdict::from(Finding::new(Reason::Accepted, message));

        let ownership = Ownership { store: self.store, name: &name, key };
        for version in ownership.shared_versions() {
            let signer = controller_name(self.store, version.signer()).unwrap_or_default();
            verdict.accepted.add(&format!("{signer} also has this resource"));
        }

        let mut warnings = manifest.warnings();
        if let Some(route) = self.authorizer.routes().routes().find(|route| route.name == name) {
            for parent in &route.parents {
                warnings.extend(self.instances.missing_service(&parent.key, &parent.service));
                warnings.extend(self.gaps_of(&parent.key, |service| *service == parent.service));
                verdict.unmatched.extend(self.unmatched(route, parent).map(|finding| (parent.key.clone(), finding)));
                verdict.references.insert(parent.key.clone(), self.references(route, parent));
            }
        }
        if let Some(policy) = manifest.policy() {
            for (key, pattern) in policy.services() {
                warnings.extend(pattern.service().and_then(|service| self.instances.missing_service(&key, &service)));
                warnings.extend(self.gaps_of(&key, |service| pattern.matches(service)));
            }
        }
        warnings
            .extend(manifest.quota().and_then(|quota| self.instances.missing_service("spec.service", &quota.service)));

        if !warnings.is_empty() {
            verdict.accepted.add(&format!("warning: {}", describe(&warnings)));
        }
        verdict
    }

    fn gaps_of(&self, key: &str, is_named: impl Fn(&ServiceName) -> bool) -> Vec<Problem> {
        let gaps = self.gaps.iter().filter(|gap| is_named(&gap.protected));
        gaps.map(|gap| Problem::new(key, &gap.cause, &gap.hint)).collect()
    }

    fn unmatched(&self, route: &Route, parent: &Parent) -> Option<Finding> {
        if let Some(problem) = self.instances.missing_port(parent) {
            return Some(Finding::new(Reason::NoMatchingParent, problem.cause));
        }

        let problem = self.instances.check_protocols(route, parent).err()?;
        Some(Finding::new(Reason::Invalid, describe(&[problem])))
    }

    fn references(&self, route: &Route, parent: &Parent) -> Finding {
        for backend in route.rules.iter().flat_map(Rule::destinations) {
            let name = &backend.service;
            if !backend.is_service {
                return Finding::new(Reason::InvalidKind, format!("{}: only a Service can be a backend", backend.key));
            }

            // A route for a parent in another namespace applies only to its own callers anyway.
            if let Some(namespace) = &backend.only_for
                && parent.service.namespace() == namespace.as_str()
            {
                let message = format!(
                    "only callers of {namespace} are sent to {name}; for all callers, run `starling --kube k8s allow \
                     {namespace} --backend-namespace {} --dir CA`",
                    name.namespace()
                );
                return Finding::new(Reason::RefNotPermitted, message);
            }

            if let Some(problem) = self.instances.missing_instances(parent, backend) {
                return Finding::new(Reason::BackendNotFound, problem.cause);
            }
        }
        Finding::new(Reason::ResolvedRefs, "all backends with a weight have instances")
    }
}
