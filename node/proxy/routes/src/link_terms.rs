//! The effect of the links to other meshes on a call, for `why`, `plan`, `apply` and `check`.

use std::collections::{BTreeMap, BTreeSet};

use starling_documents::{LinkDenial, MeshLink};
use starling_proto::{ServiceName, node_list};

use crate::authorizer::Gap;
use crate::table::{RouteTable, ServiceRoutes};

/// Finds the link that an import or a foreign caller comes from. Also returns the name that `local` has in the other mesh.
#[must_use]
pub fn origin<'l>(links: &'l [MeshLink], local: &ServiceName) -> Option<(&'l MeshLink, ServiceName)> {
    links.iter().find_map(|link| Some((link, link.name.foreign_name(local)?)))
}

/// Whether a call would cross a second link.
#[must_use]
pub fn is_transit(links: &[MeshLink], caller: Option<&ServiceName>, service: &ServiceName) -> bool {
    caller.is_some_and(|caller| origin(links, caller).is_some()) && origin(links, service).is_some()
}

/// A caller, if it was identified, and the service that it calls.
pub type CallEnds<'c> = (Option<&'c ServiceName>, &'c ServiceName);

/// The links of this mesh, and what their gateways have said about the exports of the other meshes.
#[derive(Debug, Clone, Default)]
pub struct LinkTerms {
    links: Vec<MeshLink>,
    /// Whether the export behind an import lists a caller.
    listed: BTreeMap<(Option<ServiceName>, ServiceName), bool>,
}

impl LinkTerms {
    /// Knows nothing about the other meshes yet.
    #[must_use]
    pub const fn new(links: Vec<MeshLink>) -> Self {
        Self { links, listed: BTreeMap::new() }
    }

    /// The links.
    #[must_use]
    pub fn links(&self) -> &[MeshLink] {
        &self.links
    }

    /// The same knowledge of the other meshes, with other documents of this one.
    #[must_use]
    pub fn with_links(&self, links: Vec<MeshLink>) -> Self {
        Self { links, listed: self.listed.clone() }
    }

    /// The callers of this mesh that call an import, or may be sent to one. The gateways must be asked about them.
    pub fn importing_callers<'c>(
        &self,
        routes: &RouteTable,
        calls: impl IntoIterator<Item = CallEnds<'c>>,
    ) -> BTreeSet<Option<&'c ServiceName>> {
        let may_cross = |&(caller, to): &CallEnds<'_>| {
            origin(&self.links, to).is_some() || !self.imported_backends(routes, (caller, to)).is_empty()
        };
        calls.into_iter().filter(may_cross).map(|(caller, _)| caller).collect()
    }

    /// Records what the gateways have said about `caller`: for each import, whether its export lists that caller.
    pub fn learn(&mut self, caller: Option<&ServiceName>, imports: impl IntoIterator<Item = (ServiceName, bool)>) {
        self.listed.extend(imports.into_iter().map(|(import, is_listed)| ((caller.cloned(), import), is_listed)));
    }

    /// Whether the export behind an import lists the caller; `None` if that is unknown.
    #[must_use]
    pub fn lists(&self, (caller, import): CallEnds<'_>) -> Option<bool> {
        self.listed.get(&(caller.cloned(), import.clone())).copied()
    }

    /// Why a link does not carry the call, whatever the policies say.
    #[must_use]
    pub fn denial(&self, (caller, to): CallEnds<'_>) -> Option<String> {
        if is_transit(&self.links, caller, to) {
            return Some("a call cannot cross a second link".to_owned());
        }
        if let Some((link, foreign)) = caller.and_then(|caller| origin(&self.links, caller)) {
            return link.admit(Some(&foreign), to).err().map(|denial| format!("link {}: {denial}", link.name));
        }

        let (link, foreign) = origin(&self.links, to)?;
        if !link.imports.contains_key(&foreign) {
            return Some(format!("link {}: {}", link.name, LinkDenial::NotImported(foreign)));
        }
        let is_listed = self.lists((caller, to))?;
        (!is_listed)
            .then(|| format!("link {}: the other mesh does not export {foreign} to {}", link.name, name(caller)))
    }

    /// The link that carries the call here, and that `after` no longer has.
    #[must_use]
    pub fn deleted_link(&self, after: &Self, (caller, to): CallEnds<'_>) -> Option<&MeshLink> {
        let ends = caller.into_iter().chain([to]);
        ends.filter(|end| origin(&after.links, end).is_none()).find_map(|end| Some(origin(&self.links, end)?.0))
    }

    /// The imports that a route has as backends or standbys, and that would refuse one of its callers.
    pub fn refusing_backends<'c>(
        &self,
        routes: &RouteTable,
        calls: impl IntoIterator<Item = CallEnds<'c>>,
    ) -> Vec<Gap> {
        let mut refused: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for (caller, parent) in calls {
            for import in self.imported_backends(routes, (caller, parent)) {
                if self.lists((caller, import)) == Some(false) {
                    refused.entry((parent, import)).or_default().insert(name(caller));
                }
            }
        }

        let gap = |((parent, import), callers): ((&ServiceName, &ServiceName), _)| Gap {
            protected: parent.clone(),
            bypass: import.clone(),
            cause: format!("the route of {parent} leads to {import}, which is not exported to {}", node_list(callers)),
            hint: "ask the other mesh's owner to list these callers in the export's from".to_owned(),
        };
        refused.into_iter().map(gap).collect()
    }

    /// Routes skip imports for a foreign caller.
    fn imported_backends<'r>(&self, routes: &'r RouteTable, (caller, to): CallEnds<'_>) -> BTreeSet<&'r ServiceName> {
        let rules = routes.service(to).into_iter().flat_map(ServiceRoutes::rules);
        let backends = rules.flat_map(|(_, _, rule)| &rule.backends);
        backends
            .filter(|backend| (backend.weight > 0 || backend.is_standby) && backend.is_for(caller))
            .map(|backend| &backend.service)
            .filter(|service| origin(&self.links, service).is_some() && !is_transit(&self.links, caller, service))
            .collect()
    }
}

fn name(caller: Option<&ServiceName>) -> String {
    caller.map_or_else(|| "unknown".to_owned(), ToString::to_string)
}
