//! Virtual IPs of services in a large mesh, which may have more services than addresses. Each gets one at its first lookup.

use std::cmp::Reverse;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use starling_proto::ServiceName;

use super::{IN_USE, USE_INTERVAL, Vip, Vips, VirtualIpTable, unix};

impl VirtualIpTable {
    /// Gives every service an address, for a node without a DNS server.
    pub fn assign_without_lookups(&self) {
        self.is_eager.store(true, Ordering::Relaxed);
    }

    /// Whether a node offers the service.
    pub(in crate::dns) fn is_offered(&self, service: &ServiceName) -> bool {
        self.services.load().contains_key(service)
    }

    /// The address that a service resolves to, assigned now if it has none. `None` if the service does not exist, or no
    /// address is left.
    pub fn look_up(&self, service: &ServiceName, now: SystemTime) -> Option<Ipv4Addr> {
        let seconds = unix(now);
        let is_offered = self.is_offered(service);
        let is_noted = |vip: &Vip| {
            (vip.absent_since.is_none() || !is_offered) && seconds.abs_diff(vip.last_use()) < USE_INTERVAL.as_secs()
        };
        let address = self.resolve(service, now);
        if self.vips.load().of_service.get(service).is_some_and(is_noted) || (!is_offered && address.is_none()) {
            return address;
        }

        let _turn = self.writing.lock();
        let before = self.vips.load();
        let needs_room = !before.of_service.contains_key(service)
            && (before.of_service.len() >= self.max_services || before.by_address.len() >= self.range.capacity());
        let evicted = if needs_room { Some(before.longest_idle_service(seconds)?) } else { None };

        let mut vips = Vips::clone(&before);
        if let Some(vip) = evicted.and_then(|name| vips.of_service.remove(name)) {
            vips.by_address.remove(&vip.address);
        }
        if !vips.of_service.contains_key(service) {
            vips.assign(self.range, service.clone().into())?;
        }

        let vip = vips.of_service.get_mut(service)?;
        let is_first = vip.last_use() == 0;
        vip.looked_up_at = Some(seconds);
        if is_offered {
            vip.absent_since = None;
        }

        self.vips.store(Arc::new(vips));
        self.changed.notify_one();
        if is_first && let Some(callback) = self.on_first_lookup.get() {
            callback();
        }
        self.address_of(service)
    }

    /// The services whose names resolve and were ever looked up, beginning with the latest lookup.
    pub fn looked_up_services(&self, now: SystemTime) -> Vec<(ServiceName, Ipv4Addr)> {
        let vips = self.vips.load();
        let is_looked_up = |vip: &Vip| vip.last_use() > 0 && vip.is_resolvable(unix(now));

        let mut services: Vec<_> = vips.of_service.iter().filter(|(_, vip)| is_looked_up(vip)).collect();
        services.sort_by_key(|(_, vip)| Reverse(vip.last_use()));
        services.into_iter().map(|(service, vip)| (service.clone(), vip.address)).collect()
    }
}

impl Vips {
    /// The service whose address is least likely to be in use. A client that still has it would reach another service.
    fn longest_idle_service(&self, now: u64) -> Option<&ServiceName> {
        let is_idle = |vip: &Vip| !vip.is_resolvable(now) || now >= vip.last_use().saturating_add(IN_USE.as_secs());
        let idle = self.of_service.iter().filter(|(_, vip)| is_idle(vip));
        idle.min_by_key(|(_, vip)| (vip.absent_since.is_none(), vip.last_use())).map(|(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::testing::endpoint;
    use starling_proto::{LARGE_MESH_INSTANCES, Services};

    use super::super::tests::{at, numbered};
    use super::*;
    use crate::dns::VirtualIpRange;

    const NOW: u64 = 1_800_000_000;

    fn set_large_mesh(table: &VirtualIpTable) -> Vec<ServiceName> {
        let offer = |name: ServiceName| (name.clone(), vec![endpoint(name.name(), 1)].into());
        let services: Arc<Services> = Arc::new(numbered(LARGE_MESH_INSTANCES + 1).into_iter().map(offer).collect());

        table.set_services(Arc::clone(&services), at(NOW));
        assert_eq!(table.observe(services.keys(), at(NOW)).refused, 0);
        services.keys().cloned().collect()
    }

    #[test]
    fn service_of_a_large_mesh_gets_its_address_at_the_first_lookup() {
        let table = VirtualIpTable::in_memory(VirtualIpRange::default());
        let names = set_large_mesh(&table);
        assert!(table.is_empty() && table.has_namespace("default", at(NOW)));

        let address = table.look_up(&names[7], at(NOW)).unwrap();
        assert_eq!(table.look_up(&"unknown".parse().unwrap(), at(NOW)), None);

        set_large_mesh(&table);
        assert_eq!(table.entries(), [(names[7].clone(), address)]);
    }

    #[test]
    fn node_without_dns_has_addresses_for_all_services() {
        let table = VirtualIpTable::in_memory(VirtualIpRange::default());
        table.assign_without_lookups();
        assert_eq!(set_large_mesh(&table).len(), table.len());
    }

    #[test]
    fn full_table_reuses_only_addresses_that_were_idle_for_a_week() {
        let range = VirtualIpRange::try_new("127.90.0.0/26".parse().unwrap()).unwrap();
        let table = VirtualIpTable::in_memory(range);
        let names = set_large_mesh(&table);

        let (fitting, rest) = names.split_at(range.capacity());
        assert!(fitting.iter().all(|name| table.look_up(name, at(NOW)).is_some()));
        assert_eq!(table.look_up(&rest[0], at(NOW + 1)), None);

        let later = at(NOW + IN_USE.as_secs());
        let kept = table.look_up(&fitting[0], later);
        assert!(table.look_up(&rest[0], later).is_some());
        assert_eq!([table.address_of(&fitting[0]), table.address_of(&fitting[1])], [kept, None]);
    }
}
