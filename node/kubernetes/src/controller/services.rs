//! The Kubernetes Services that routes name.

use std::collections::{BTreeMap, BTreeSet};

use starling_proto::ServiceName;
use starling_routes::{Route, Rule};

use crate::api::Objects;
use crate::objects::{IMPORT, Service};

/// The kind of backend behind a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ServiceKind {
    Pods,
    /// The name of a service of the mesh, as annotated.
    Import(String),
    /// Addresses of its own, or an external name.
    Other,
}

#[derive(Debug, Default)]
pub(super) struct Services(pub(super) BTreeMap<ServiceName, ServiceKind>);

impl Services {
    pub(super) fn new(objects: &Objects<Service>) -> Self {
        let kind = |service: &Service| {
            if !service.spec.selector.is_empty() {
                return ServiceKind::Pods;
            }
            service.metadata.annotation(IMPORT).map_or(ServiceKind::Other, |name| ServiceKind::Import(name.to_owned()))
        };
        Self(objects.values().filter_map(|service| Some((service.name()?, kind(service)))).collect())
    }

    /// The Services with pods that these routes lead to. A route must not expose a Service of a namespace where its signer has
    /// no rights.
    pub(super) fn route_backends<'r>(&self, routes: impl Iterator<Item = &'r Route>) -> BTreeSet<ServiceName> {
        let backends = routes.flat_map(|route| &route.rules).flat_map(Rule::destinations);
        let permitted = backends.filter(|backend| backend.is_service && backend.only_for.is_none());
        let names = permitted.map(|backend| &backend.service);
        names.filter(|name| self.0.get(name) == Some(&ServiceKind::Pods)).cloned().collect()
    }
}
