//! Limits that a growing mesh reaches: NAT tunnels, the kernel's neighbor table, and the memory limit.

use std::collections::BTreeSet;
use std::net::IpAddr;

use starling_admin::CheckReport;
use starling_gossip::View;
use starling_host::memory;
use starling_host::neighbors::NeighborTable;
use starling_proto::{BASE_MESH_SIZE, is_large_mesh};

const CHECK: &str = "size";
/// Each tunnel is a connection that stays open.
const MAX_TUNNELS: usize = 500;
/// A restart holds two catalogs for a while, which takes up to twice the memory of a running node.
const RESTART_MEMORY_FACTOR: u64 = 2;

pub(super) fn check(view: &View, tunnels: usize) -> Vec<CheckReport> {
    let up: Vec<_> = view.members.values().filter(|member| member.state.is_up()).collect();
    let addresses = up.iter().map(|member| member.address.ip).collect();
    let table = view.members.get(&view.this).and_then(|this| NeighborTable::of(this.address.ip));
    // In a small mesh, traffic takes most of the memory, and a restart frees that.
    let is_large = up.len() > BASE_MESH_SIZE || is_large_mesh(&view.services);
    let memory = if is_large { memory::anonymous().zip(memory::limit()) } else { None };

    let reports = [
        many_tunnels(tunnels),
        table.and_then(|table| full_neighbor_table(&table, &addresses)),
        memory.and_then(|(used, limit)| low_memory(used, limit)),
    ];
    reports.into_iter().flatten().collect()
}

fn many_tunnels(tunnels: usize) -> Option<CheckReport> {
    (tunnels > MAX_TUNNELS).then(|| {
        let found = format!("{tunnels} members are on the other side of a NAT, and each needs a tunnel");
        CheckReport::warning(CHECK, found, "route the addresses of the members, or use node agents instead of sidecars")
    })
}

/// Warns if the members in this subnet fill over three quarters of the kernel's neighbor table.
///
/// A join contacts all members. When the table is full, the packets of other programs are lost too.
fn full_neighbor_table(table: &NeighborTable, addresses: &BTreeSet<IpAddr>) -> Option<CheckReport> {
    let NeighborTable { subnet, size, setting } = table;
    let neighbors = addresses.iter().filter(|address| subnet.contains(*address)).count();

    (neighbors > size * 3 / 4).then(|| {
        let found =
            format!("{neighbors} members are in {subnet}, and the kernel's neighbor table holds {size} addresses");
        let wanted = (4 * neighbors).next_power_of_two();
        CheckReport::warning(
            CHECK,
            found,
            format!("run `sysctl -w {setting}={wanted}` on each host, and add it to /etc/sysctl.d"),
        )
    })
}

/// Warns if a restart may exceed the memory limit. `used` and `limit` are in bytes.
fn low_memory(used: u64, limit: u64) -> Option<CheckReport> {
    let needed = RESTART_MEMORY_FACTOR * used;

    (needed > limit).then(|| {
        let [used, limit, needed] = [used, limit, needed].map(|bytes| bytes >> 20);
        let found = format!(
            "the agent uses {used} MiB of its memory limit of {limit} MiB, and a restart may need {needed} MiB"
        );
        CheckReport::warning(
            CHECK,
            found,
            "raise the limit; in Kubernetes, with `webhook.sidecar`, `nodeAgent.resources`, `enroller.resources` or \
             `linkGateway.resources`",
        )
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn only_members_in_the_subnet_count_for_the_neighbor_table() {
        let addresses = (0..1_500).map(|host| Ipv4Addr::from(0x0a00_0000_u32 + host).into()).collect();
        let check = |subnet: &str, size| {
            let table = NeighborTable { subnet: subnet.parse().unwrap(), size, setting: "gc_thresh3" };
            full_neighbor_table(&table, &addresses)
        };

        assert!(check("10.0.0.0/23", 1_024).is_none());
        assert!(check("10.0.0.0/16", 4_096).is_none());
        assert!(format!("{:?}", check("10.0.0.0/16", 1_024)).contains("gc_thresh3=8192"));
    }

    #[test]
    fn memory_limit_must_leave_room_for_a_restart() {
        assert!(format!("{:?}", low_memory(180 << 20, 256 << 20)).contains("`enroller.resources`"));
        assert!(low_memory(180 << 20, 512 << 20).is_none());
    }
}
