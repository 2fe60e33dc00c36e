//! Virtual IPs of instances. A mesh has many instances and few are called by name, so each gets its address at the first lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::SystemTime;

use starling_proto::{Endpoint, MeshName, ServiceName, Services};

use super::{IN_USE, USE_INTERVAL, Vip, Vips, VirtualIpTable, unix};
use crate::dns::VirtualIpRange;

/// Keeps a full table within [`MAX_FILE`](super::MAX_FILE).
const MAX_INSTANCES: usize = 8192;

/// Maximum number of instances with an address.
pub(super) fn budget(range: VirtualIpRange) -> usize {
    MAX_INSTANCES.min(range.capacity() / 2)
}

impl VirtualIpTable {
    /// Sets the endpoints of the mesh. Missing instances keep their addresses.
    pub fn set_services(&self, services: Arc<Services>, now: SystemTime) {
        let _turn = self.writing.lock();
        let before = self.vips.load();
        let changed = before.instances_that_came_or_went(&services);
        self.services.store(services);
        if changed.is_empty() {
            return;
        }

        let mut vips = Vips::clone(&before);
        for name in changed {
            if let Some(vip) = vips.get_mut(name) {
                // Toggles the mark: a present instance has gone, or a missing one has returned.
                vip.absent_since = vip.absent_since.is_none().then_some(unix(now));
            }
        }

        self.vips.store(Arc::new(vips));
        self.changed.notify_one();
    }

    /// The addresses of the instances whose names resolve.
    pub fn instances(&self, now: SystemTime) -> BTreeMap<MeshName, Ipv4Addr> {
        let vips = self.vips.load();
        let resolvable = vips.of_instance.iter().filter(|(_, vip)| vip.is_resolvable(unix(now)));
        resolvable.map(|(name, vip)| (name.clone(), vip.address)).collect()
    }

    /// Sets the one callback that runs at the first lookup of a name, before the client learns its address. It may only read
    /// the table.
    pub fn on_first_lookup(&self, callback: impl Fn() + Send + Sync + 'static) {
        self.on_first_lookup.get_or_init(|| Box::new(callback));
    }

    /// The default endpoint of each instance of a service.
    pub(in crate::dns) fn instances_of(&self, service: &ServiceName) -> Arc<[Endpoint]> {
        self.services.load().get(service).cloned().unwrap_or_default()
    }

    /// Whether a name resolves. An instance with an address does so for a day after it has vanished, like a service: cluster
    /// members look up peers whose hosts are down.
    pub(in crate::dns) fn has_name(&self, name: &MeshName, now: SystemTime) -> bool {
        self.vips.load().get(name).is_some_and(|vip| vip.is_resolvable(unix(now)))
            || self
                .instances_of(&name.service)
                .iter()
                .any(|endpoint| Some(&endpoint.instance) == name.instance.as_ref())
    }

    /// The address of an instance, assigned now if it has none. `None` if it does not exist, or no address is left.
    pub(in crate::dns) fn look_up_instance(&self, name: &MeshName, now: SystemTime) -> Option<Ipv4Addr> {
        let _turn = self.writing.lock();
        if !self.has_name(name, now) {
            return None;
        }

        let now = unix(now);
        let before = self.vips.load();
        let is_idle = |vip: &Vip| vip.absent_since.is_some() || now >= vip.last_use().saturating_add(IN_USE.as_secs());
        let is_full =
            before.of_instance.len() >= budget(self.range) || before.by_address.len() >= self.range.capacity();
        match before.get(name) {
            Some(vip) if now.abs_diff(vip.last_use()) < USE_INTERVAL.as_secs() => return Some(vip.address),
            // No address is taken from an instance in use: a client that still has it would reach another instance.
            None if is_full && !before.of_instance.values().any(is_idle) => return None,
            _ => {}
        }

        let mut vips = Vips::clone(&before);
        let is_new = before.get(name).is_none();
        if is_new {
            if is_full {
                vips.evict_instance(is_idle)?;
            }
            vips.assign(self.range, name.clone())?;
        }
        vips.get_mut(name)?.looked_up_at = Some(now);

        self.vips.store(Arc::new(vips));
        self.changed.notify_one();
        if is_new && let Some(callback) = self.on_first_lookup.get() {
            callback();
        }
        self.address_of_name(name)
    }
}

impl Vips {
    fn instances_that_came_or_went(&self, services: &Services) -> Vec<&MeshName> {
        let mut offered: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        let mut changed = Vec::new();
        for (name, vip) in &self.of_instance {
            let endpoints = services.get(&name.service).into_iter().flat_map(|endpoints| endpoints.iter());
            let instances =
                offered.entry(&name.service).or_insert_with(|| endpoints.map(|endpoint| &endpoint.instance).collect());

            let is_offered = name.instance.as_ref().is_some_and(|instance| instances.contains(instance));
            if is_offered == vip.absent_since.is_some() {
                changed.push(name);
            }
        }
        changed
    }

    /// Frees the address of the least recently used instance, a missing one if possible.
    pub(super) fn evict_instance(&mut self, may_evict: impl Fn(&Vip) -> bool) -> Option<()> {
        let candidates = self.of_instance.values().filter(|vip| may_evict(vip));
        let address = candidates.min_by_key(|vip| (vip.absent_since.is_none(), vip.last_use()))?.address;

        let name = self.by_address.remove(&address)?;
        self.of_instance.remove(&name);
        Some(())
    }
}

impl Vip {
    pub(super) fn last_use(&self) -> u64 {
        self.looked_up_at.max(self.used_at).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::virtual_ip::tests::{at, file, numbered, offered};

    const DAY: u64 = 86_400;

    fn look_up(table: &VirtualIpTable, instance: u8, seconds: u64) -> Option<Ipv4Addr> {
        table.look_up_instance(&format!("n{instance}.db.default").parse().unwrap(), at(seconds))
    }

    /// 60 addresses. Instances 11 to 40 have used up the budget.
    fn exhausted() -> VirtualIpTable {
        let table = VirtualIpTable::in_memory(VirtualIpRange::try_new("127.90.0.0/26".parse().unwrap()).unwrap());
        table.set_services(offered(&[("db", &[1; 40])]), at(0));

        let addresses: BTreeSet<_> = (11..=40).filter_map(|instance| look_up(&table, instance, 0)).collect();
        assert_eq!(addresses.len(), 30);
        table
    }

    #[test]
    fn address_survives_a_restart_and_a_day_of_absence() {
        let (_directory, path) = file();
        let table = VirtualIpTable::open(VirtualIpRange::default(), path.clone(), false);
        table.set_services(offered(&[("db", &[1, 1])]), at(0));
        assert!(table.names().is_empty());
        let address = look_up(&table, 1, 0).unwrap();
        table.persist().unwrap();

        let table = VirtualIpTable::open(VirtualIpRange::default(), path, false);
        table.set_services(offered(&[]), at(10));
        table.set_services(offered(&[]), at(20));
        assert_eq!(table.name_of(address).unwrap().to_string(), "n1.db.default");
        assert_eq!(look_up(&table, 1, DAY + 9), Some(address));
        assert_eq!(look_up(&table, 1, DAY + 10), None);

        table.set_services(offered(&[("db", &[1])]), at(3 * DAY));
        table.set_services(offered(&[]), at(4 * DAY));
        assert_eq!(look_up(&table, 1, 4 * DAY), Some(address));
    }

    #[test]
    fn new_instance_replaces_only_a_missing_or_idle_one() {
        let table = exhausted();
        assert_eq!(look_up(&table, 1, 1), None);

        table.set_services(offered(&[("db", &[1; 39])]), at(2));
        assert!(look_up(&table, 1, 3).is_some());
        assert_eq!(look_up(&table, 2, 3), None);

        let used = look_up(&table, 11, 6 * DAY).unwrap();
        assert!(look_up(&table, 2, 7 * DAY).is_some());
        assert_eq!(table.name_of(used).unwrap().to_string(), "n11.db.default");
    }

    #[test]
    fn instances_never_displace_services() {
        let table = exhausted();
        assert_eq!(table.observe(&numbered(60), at(1)).refused, 0);

        table.observe(&numbered(1), at(2));
        assert_eq!(look_up(&table, 11, 30 * DAY), None);
        assert_eq!(table.len(), 60);
    }
}
