//! Checks a `MeshLink` against the mesh and its other links.
//!
//! A link connects this mesh with another one. Its gateways are the nodes that carry the calls. Imports are services of the
//! other mesh that this mesh may call, and exports are the reverse.

mod references;

use std::collections::BTreeSet;

use starling_admin::{MemberReport, MemberState};
use starling_documents::{MeshLink, Store};
use starling_manifest::Manifest;
use starling_proto::{Finding, MAX_OFFERS, ServiceName, joined, node_list};
use starling_routes::origin;

pub use self::references::LinkReferences;

/// The valid links after these documents are applied.
pub fn links_of(store: Option<&Store>, manifests: &[Manifest]) -> Vec<MeshLink> {
    let new = || manifests.iter().filter_map(Manifest::link);
    let stored = store.into_iter().flat_map(MeshLink::all).filter_map(|(_, link)| link.ok());
    stored.filter(|old| new().all(|link| link.name != old.name)).chain(new().cloned()).collect()
}

/// The mesh that links are applied to.
pub struct LinkReview<'r> {
    /// The documents before the change, without those that it deletes.
    pub store: &'r Store,
    /// All links after the change.
    pub links: Vec<MeshLink>,
    /// The members of the mesh; empty without an agent.
    pub members: Vec<MemberReport>,
    /// The service and the node of each instance that is no import.
    pub instances: Vec<(ServiceName, String)>,
    /// The services that routes define.
    pub routed: BTreeSet<ServiceName>,
}

impl LinkReview<'_> {
    /// Refuses a new or changed link that cannot work, or that takes over local names.
    pub fn check(&self, link: &MeshLink) -> Result<(), Finding> {
        let before = links_of(Some(self.store), &[]).into_iter().find(|old| old.name == link.name);
        if before.as_ref() == Some(link) {
            return Ok(());
        }

        if self.store.has_fingerprint(link.fingerprint) {
            let hint = "run `starling identity --fingerprint` in the other mesh";
            return Err(Finding::error_at("spec.fingerprint", "this is the mesh's own fingerprint", hint));
        }

        if let Some(other) =
            self.links.iter().find(|other| other.fingerprint == link.fingerprint && other.name != link.name)
        {
            let cause = format!("the link {} leads to the same mesh", other.name);
            return Err(Finding::error_at(
                "spec.fingerprint",
                cause,
                "list all imports and exports in one link; to rename it, delete it first",
            ));
        }

        if let Some(service) = link.exports.keys().find(|service| origin(&self.links, service).is_some()) {
            let hint = "a call cannot cross a second link: link those two meshes directly";
            return Err(Finding::error_at("spec.exports", format!("{service} belongs to a linked mesh"), hint));
        }

        let services = self.instances.iter().map(|(service, _)| service);
        let taken: BTreeSet<_> = services.filter(|service| link.name.foreign_name(service).is_some()).collect();
        if before.is_none() && !taken.is_empty() {
            let cause = format!("the link's namespaces are in use by {}", node_list(taken));
            return Err(Finding::error_at("metadata.name", cause, "give the link another name"));
        }

        self.check_room(link)
    }

    /// Refuses a link that would put a gateway over [`MAX_OFFERS`].
    ///
    /// The patterns in `link.gateways` are checked like node names, to cover gateways that have not joined yet.
    fn check_room(&self, link: &MeshLink) -> Result<(), Finding> {
        for node in self.listed(link).map(|member| &member.name).chain(&link.gateways) {
            let imports: usize =
                self.links.iter().filter(|other| other.lists_gateway(node)).map(|other| other.imports.len()).sum();
            let count = imports + self.instances.iter().filter(|(_, host)| host == node).count();

            if count > MAX_OFFERS {
                let cause = format!("{node} would have {count} imports and instances; the limit is {MAX_OFFERS}");
                return Err(Finding::error_at("spec.imports", cause, "import fewer services, or use other gateways"));
            }
        }
        Ok(())
    }

    /// Another fingerprint than before, and gateways and exports that the mesh does not have yet.
    pub fn warnings(&self, link: &MeshLink) -> Vec<Finding> {
        let mut found = Vec::new();
        let stored = links_of(Some(self.store), &[]);
        if let Some(old) = stored.iter().find(|old| old.name == link.name && old.fingerprint != link.fingerprint) {
            let cause = format!("{} now names another mesh, so its connections and imports end", link.name);
            let hint = format!("a mesh keeps its fingerprint for life; until now, this link had {}", old.fingerprint);
            found.push(Finding::warning_at("spec.fingerprint", cause, hint));
        }
        if self.members.is_empty() {
            return found;
        }

        if self.listed(link).next().is_none() {
            let cause = format!("no member matches {}", joined(&link.gateways));
            found.push(Finding::warning_at("spec.gateways", cause, "`starling members` lists all"));
        }

        let is_uncovered = |member: &&MemberReport| {
            member
                .certificate
                .as_ref()
                .is_some_and(|certificate| !link.is_gateway(&member.name, &certificate.services.clone().into()))
        };
        let uncovered = node_list(self.listed(link).filter(is_uncovered).map(|member| &member.name));
        if !uncovered.is_empty() {
            let cause = format!("the certificate of {uncovered} does not cover {}", link.name.pattern().short());
            found.push(Finding::warning_at(
                "spec.gateways",
                cause,
                "a gateway needs a certificate with that service pattern",
            ));
        }

        let is_known = |service: &ServiceName| {
            self.routed.contains(service) || self.instances.iter().any(|(offered, _)| offered == service)
        };
        let unknown = node_list(link.exports.keys().filter(|service| !is_known(service)));
        if !unknown.is_empty() {
            found.push(Finding::warning_at(
                "spec.exports",
                format!("no node offers {unknown}"),
                "`starling services` lists all",
            ));
        }
        found
    }

    /// The members that the link lists as gateways, except those that have left.
    fn listed(&self, link: &MeshLink) -> impl Iterator<Item = &MemberReport> {
        self.members.iter().filter(|member| member.state != MemberState::Left && link.lists_gateway(&member.name))
    }
}
