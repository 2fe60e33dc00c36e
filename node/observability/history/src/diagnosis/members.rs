//! Hosts that are down, and certificates that end.

use std::collections::BTreeMap;

use super::Diagnosis;
use super::problem::{Cause, Evidence, Finding, MeshProblem};
use crate::mesh::{Member, MemberState, Mesh};
use crate::text::{duration, hosts};

/// Members that went down within this many seconds count as one outage.
const OUTAGE_SECONDS: u64 = 15;

impl<'m> Diagnosis<'m> {
    /// Finds the cause of the outage of each member that is down.
    pub(super) fn find_outages(&self) -> BTreeMap<&'m str, Finding> {
        let mesh = self.mesh;
        let down: Vec<_> = mesh.catalog.members.iter().filter(|(_, member)| member.is_down()).collect();

        let explain = |&(node, member): &(&'m String, &Member)| {
            (node.as_str(), self.or_injected(outage(mesh, node, member, &down), &mesh.catalog.node, node))
        };
        down.iter().map(explain).collect()
    }

    /// Hosts that are down and have no endpoint whose problem would name them, and expiring certificates.
    pub(super) fn of_members(&self) -> Vec<MeshProblem> {
        let problem = |node: &str, effect: &str, fault: Finding| {
            MeshProblem::without_service(format!("host {node}"), effect, fault)
        };

        let mut unnamed = self.outages.clone();
        for id in self.mesh.catalog.services.values().flat_map(|service| service.endpoints.keys()) {
            unnamed.remove(&*id.node);
        }
        let down = unnamed.into_iter().map(|(node, fault)| problem(node, "is down", fault));

        let ending = self.mesh.nodes.iter().filter(|(_, state)| !state.certificate_problem.is_empty());
        let ending = ending.map(|(node, state)| {
            let end = self.mesh.catalog.members.get(node).map_or(0, |member| member.certificate);
            let (kind, effect) = match end.checked_sub(self.mesh.now) {
                Some(left) => (Cause::CertificateEnds, format!("has a certificate that ends in {}", duration(left))),
                None => (Cause::CertificateExpired, "has no valid certificate".to_owned()),
            };
            let at = end.min(self.mesh.now);
            problem(
                node,
                &effect,
                Finding::new(kind, at, state.certificate_problem.clone(), Evidence::Member(node.to_owned())),
            )
        });

        down.chain(ending).collect()
    }
}

/// Explains why a member is down. A single member counts as crashed even if it is cut off, because both look the same from
/// here.
fn outage(mesh: &Mesh, node: &str, member: &Member, down: &[(&String, &Member)]) -> Finding {
    let this = &*mesh.catalog.node;
    let members = &mesh.catalog.members;

    let has_expired =
        |holder: &Member| holder.certificate > 0 && holder.certificate <= mesh.now.min(member.since + OUTAGE_SECONDS);
    let expired = [this, node].into_iter().find(|name| members.get(*name).is_some_and(has_expired));

    let together: Vec<_> =
        down.iter().filter(|(_, other)| other.since.abs_diff(member.since) <= OUTAGE_SECONDS).collect();

    let (kind, text) = match expired {
        Some(name) => (Cause::CertificateExpired, format!("the certificate of host {name} has expired")),
        None if together.len() < 2 => (Cause::HostDown, format!("host {node} does not respond")),
        None if is_isolated(&mesh.catalog) => {
            (Cause::Partition, format!("host {this} reaches no other member (network partition)"))
        }
        None if is_zone_down(&mesh.catalog, &member.zone)
            && together.iter().all(|(_, other)| other.zone == member.zone) =>
        {
            (Cause::Partition, format!("zone {} does not respond (network partition or outage)", member.zone))
        }
        None => {
            let hosts = hosts(together.iter().map(|(name, _)| &***name));
            (Cause::Partition, format!("{hosts} do not respond (network partition or outage)"))
        }
    };
    Finding::new(kind, member.since, text, Evidence::Member(expired.unwrap_or(node).to_owned()))
}

/// Whether all other members are down or have left.
fn is_isolated(catalog: &crate::Catalog) -> bool {
    catalog
        .members
        .iter()
        .all(|(name, member)| *name == catalog.node || member.is_down() || member.state == MemberState::Left)
}

/// Whether all members of a named zone are down or have left.
fn is_zone_down(catalog: &crate::Catalog, zone: &str) -> bool {
    let mut members =
        catalog.members.values().filter(|member| member.zone == zone && member.state != MemberState::Left);
    !zone.is_empty() && members.all(Member::is_down)
}
