//! Virtual IPs: the addresses of services and instances, and the file that keeps them over restarts.

mod instances;
mod migrate;
mod on_demand;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use ipnet::Ipv4Net;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_proto::{MeshName, ServiceName, Services, is_large_mesh};
use starling_proto::{atomic_file, clock};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::VirtualIpRange;

/// Maximum number of services, which limits the file and the memory of the table (about 2 MB when full).
pub(super) const MAX_SERVICES: usize = 16_384;

/// Time for which the name of a vanished service or instance still resolves: the mesh forgets a dead member after a day.
const RETENTION: Duration = Duration::from_hours(24);

/// Time for which an address counts as used after the last lookup or connection. Some programs look up a name only at
/// their start.
const IN_USE: Duration = Duration::from_hours(7 * 24);

/// Minimum interval between updates of the time of use, to limit disk writes.
const USE_INTERVAL: Duration = Duration::from_hours(1);

/// Minimum interval between disk writes.
const PERSIST_INTERVAL: Duration = Duration::from_millis(500);

/// Minimum interval between disk writes for each service in the table, since the whole table is written.
const PERSIST_INTERVAL_PER_SERVICE: Duration = Duration::from_millis(2);

/// Maximum size of the file in bytes; a full table takes up to 6 MB.
const MAX_FILE: u64 = 8 << 20;

/// Mapping of services and instances to virtual IPs.
///
/// Addresses are chosen by a hash of the name, so that nodes usually agree, and persisted, so that they
/// survive restarts. Lock-free for readers; writers ([`VirtualIpTable::observe`]) take turns.
pub struct VirtualIpTable {
    range: VirtualIpRange,
    max_services: usize,
    path: Option<PathBuf>,
    vips: ArcSwap<Vips>,
    /// Services of the mesh. Not persisted.
    services: ArcSwap<Services>,
    writing: Mutex<()>,
    changed: Notify,
    on_first_lookup: OnceLock<Box<dyn Fn() + Send + Sync>>,
    complete: AtomicBool,
    is_joining: AtomicBool,
    /// All services get addresses, even in a large mesh.
    is_eager: AtomicBool,
}

impl VirtualIpTable {
    /// Name of the table's file in `node.data_dir`.
    pub const FILE: &str = "vips.json";

    /// An empty table without a file.
    pub fn in_memory(range: VirtualIpRange) -> Self {
        Self::with(range, None, Vips::default())
    }

    /// Loads the table from this file; blocking. A missing or damaged file, or one for another
    /// range, only costs the stability of addresses: the error is logged, and usable entries are kept.
    ///
    /// `is_resolver`: the agent serves DNS on port 53, so that local programs may know the addresses in a file of 0.1.0.
    pub fn open(range: VirtualIpRange, path: PathBuf, is_resolver: bool) -> Self {
        let vips = load(&path, range, MAX_SERVICES, is_resolver);
        Self::with(range, Some(path), vips)
    }

    fn with(range: VirtualIpRange, path: Option<PathBuf>, vips: Vips) -> Self {
        let max_services = MAX_SERVICES.min(range.capacity());
        Self {
            range,
            max_services,
            path,
            vips: ArcSwap::from_pointee(vips),
            services: ArcSwap::default(),
            writing: Mutex::new(()),
            changed: Notify::new(),
            on_first_lookup: OnceLock::new(),
            complete: AtomicBool::new(true),
            is_joining: AtomicBool::new(false),
            is_eager: AtomicBool::new(false),
        }
    }

    /// Sets whether the start of the node is over, with or without a join.
    pub fn set_complete(&self, complete: bool) {
        self.complete.store(complete, Ordering::Relaxed);
    }

    /// Whether the start of the node is over.
    pub fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Relaxed)
    }

    /// Sets whether the first join is still expected to bring services. With a slow seed, that outlasts the start.
    pub fn set_joining(&self, is_joining: bool) {
        self.is_joining.store(is_joining, Ordering::Relaxed);
    }

    /// Whether a name that is not in the table is known not to exist.
    pub fn has_all_names(&self) -> bool {
        self.is_complete() && !self.is_joining.load(Ordering::Relaxed)
    }

    /// Records that a local program uses the address of this name.
    pub fn note_use(&self, name: &MeshName, now: SystemTime) {
        let now = unix(now);
        let is_noted = |vip: &Vip| vip.used_at.is_some_and(|at| now.abs_diff(at) < USE_INTERVAL.as_secs());
        if self.vips.load().get(name).is_none_or(is_noted) {
            return;
        }

        let _turn = self.writing.lock();
        let mut vips = Vips::clone(&self.vips.load());
        if let Some(vip) = vips.get_mut(name) {
            vip.used_at = Some(now);
        }
        self.vips.store(Arc::new(vips));
        self.changed.notify_one();
    }

    /// Names whose addresses local programs used within the last week.
    pub fn in_use(&self, now: SystemTime) -> BTreeSet<MeshName> {
        let now = unix(now);
        let is_used = |vip: &Vip| {
            vip.is_resolvable(now) && vip.used_at.is_some_and(|at| now < at.saturating_add(IN_USE.as_secs()))
        };

        self.vips.load().matching(is_used).map(|(name, _)| name).collect()
    }

    /// Range of the addresses.
    pub const fn range(&self) -> VirtualIpRange {
        self.range
    }

    /// The address of a service, if it has one.
    pub fn address_of(&self, service: &ServiceName) -> Option<Ipv4Addr> {
        self.vips.load().of_service.get(service).map(|vip| vip.address)
    }

    /// The address of a service or an instance, if it has one.
    pub fn address_of_name(&self, name: &MeshName) -> Option<Ipv4Addr> {
        self.vips.load().get(name).map(|vip| vip.address)
    }

    /// All names with their addresses, services first.
    pub fn names(&self) -> Vec<(MeshName, Ipv4Addr)> {
        self.vips.load().iter().map(|(name, vip)| (name, vip.address)).collect()
    }

    /// The service or instance at an address. It may no longer exist; the client then gets the mesh's error.
    pub fn name_of(&self, address: Ipv4Addr) -> Option<MeshName> {
        self.vips.load().by_address.get(&address).cloned()
    }

    /// The address that a name resolves to: for services that exist, or did within the last day.
    pub fn resolve(&self, service: &ServiceName, now: SystemTime) -> Option<Ipv4Addr> {
        self.vips.load().of_service.get(service).filter(|vip| vip.is_resolvable(unix(now))).map(|vip| vip.address)
    }

    /// Whether any name in this namespace resolves.
    pub fn has_namespace(&self, namespace: &str, now: SystemTime) -> bool {
        let now = unix(now);
        let vips = self.vips.load();
        vips.of_service.iter().any(|(name, vip)| name.namespace() == namespace && vip.is_resolvable(now))
            || self.services.load().keys().any(|name| name.namespace() == namespace)
    }

    /// The services of this namespace whose names resolve.
    pub fn services_in(&self, namespace: &str, now: SystemTime) -> BTreeSet<ServiceName> {
        let vips = self.vips.load();
        let offered = self.services.load();
        let remembered = vips.of_service.iter().filter(|(_, vip)| vip.is_resolvable(unix(now))).map(|(name, _)| name);
        remembered.chain(offered.keys()).filter(|name| name.namespace() == namespace).cloned().collect()
    }

    /// Default ports of a service in ascending order; empty if nobody offers it.
    pub fn ports_of(&self, service: &ServiceName) -> Vec<u16> {
        let services = self.services.load();
        let ports: BTreeSet<u16> = services
            .get(service)
            .into_iter()
            .flat_map(|endpoints| endpoints.iter())
            .map(|endpoint| endpoint.port)
            .collect();
        ports.into_iter().collect()
    }

    /// Number of services with an address.
    pub fn len(&self) -> usize {
        self.vips.load().of_service.len()
    }

    /// Whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All services with their addresses.
    pub fn entries(&self) -> Vec<(ServiceName, Ipv4Addr)> {
        self.vips.load().of_service.iter().map(|(name, vip)| (name.clone(), vip.address)).collect()
    }

    /// Updates the set of existing services: new ones get an address, missing ones keep theirs. If the table is full,
    /// new services replace those that have been missing longest. In a large mesh, the services of
    /// [`Self::set_services`] get their addresses only when they are [looked up](Self::look_up).
    pub fn observe<'a>(&self, known: impl IntoIterator<Item = &'a ServiceName>, now: SystemTime) -> TableChanges {
        let _turn = self.writing.lock();
        let services = self.services.load();
        let is_on_demand = !self.is_eager.load(Ordering::Relaxed) && is_large_mesh(&services);
        let can_wait =
            |name: &ServiceName| is_on_demand && services.contains_key(name) && self.address_of(name).is_none();

        let known: BTreeSet<&ServiceName> = known.into_iter().filter(|name| !can_wait(name)).collect();
        if self.vips.load().knows_just(&known) {
            return TableChanges::default();
        }

        let mut vips = Vips::clone(&self.vips.load());
        let (new, changed) = vips.mark(&known, unix(now));
        let mut observed = TableChanges::default();
        for name in new {
            match vips.place(self.range, self.max_services, name) {
                Some(address) => observed.added.push((name.clone(), address)),
                None => observed.refused += 1,
            }
        }
        if changed || !observed.added.is_empty() {
            self.vips.store(Arc::new(vips));
            self.changed.notify_one();
        }
        observed
    }

    /// Writes the table to its file atomically; blocking. Does nothing without a file.
    pub fn persist(&self) -> io::Result<()> {
        let vips = self.vips.load_full();
        self.path.as_ref().map_or(Ok(()), |path| store(path, self.range, &vips))
    }

    /// Writes the table after each change, on another thread, and returns once the last change before `stop` is written.
    /// Errors are logged and retried at the next change.
    pub async fn keep_persisted(self: Arc<Self>, stop: CancellationToken) {
        loop {
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = stop.cancelled() => return,
            }

            let table = Arc::clone(&self);
            match tokio::task::spawn_blocking(move || table.persist()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, path = ?self.path, "the addresses of services were not saved"),
                Err(error) => tracing::error!(%error, "saving the addresses of services broke off"),
            }

            let by_size = PERSIST_INTERVAL_PER_SERVICE * u32::try_from(self.len()).unwrap_or(u32::MAX);
            stop.run_until_cancelled(tokio::time::sleep(PERSIST_INTERVAL.max(by_size))).await;
        }
    }
}

/// Changes of one call of [`VirtualIpTable::observe`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TableChanges {
    /// Services with a new address.
    pub added: Vec<(ServiceName, Ipv4Addr)>,
    /// Number of services without an address, because the range is full.
    pub refused: usize,
}

#[derive(Clone, Default)]
struct Vips {
    of_service: BTreeMap<ServiceName, Vip>,
    of_instance: BTreeMap<MeshName, Vip>,
    by_address: BTreeMap<Ipv4Addr, MeshName>,
}

impl Vips {
    fn get(&self, name: &MeshName) -> Option<&Vip> {
        if name.instance.is_some() { self.of_instance.get(name) } else { self.of_service.get(&name.service) }
    }

    fn get_mut(&mut self, name: &MeshName) -> Option<&mut Vip> {
        if name.instance.is_some() { self.of_instance.get_mut(name) } else { self.of_service.get_mut(&name.service) }
    }

    fn iter(&self) -> impl Iterator<Item = (MeshName, &Vip)> {
        self.matching(|_| true)
    }

    /// Copies only the names of the entries that match.
    fn matching(&self, is_match: impl Fn(&Vip) -> bool + Copy) -> impl Iterator<Item = (MeshName, &Vip)> {
        let services = self.of_service.iter().filter(move |(_, vip)| is_match(vip));
        let instances = self.of_instance.iter().filter(move |(_, vip)| is_match(vip));

        let services = services.map(|(service, vip)| (MeshName::from(service.clone()), vip));
        services.chain(instances.map(|(name, vip)| (name.clone(), vip)))
    }

    fn insert(&mut self, name: MeshName, vip: Vip) {
        self.by_address.insert(vip.address, name.clone());
        if name.instance.is_some() {
            self.of_instance.insert(name, vip);
        } else {
            self.of_service.insert(name.service, vip);
        }
    }

    /// Whether each known service has an address, and every other service is marked as missing.
    fn knows_just(&self, known: &BTreeSet<&ServiceName>) -> bool {
        let present = self.of_service.iter().filter(|(_, vip)| vip.absent_since.is_none()).map(|(name, _)| name);
        present.eq(known.iter().copied())
    }

    /// Marks unknown services as missing, and only those. Returns services without an address, and whether any mark
    /// changed.
    fn mark<'a>(&mut self, known: &BTreeSet<&'a ServiceName>, now: u64) -> (Vec<&'a ServiceName>, bool) {
        let mut new = Vec::new();
        let mut changed = false;

        // `known` and the table are both sorted by name.
        let mut addressed = self.of_service.iter_mut().peekable();
        for service in known {
            while let Some((_, vip)) = addressed.next_if(|(name, _)| name < service) {
                changed |= vip.miss(now);
            }
            match addressed.next_if(|(name, _)| name == service) {
                Some((_, vip)) => changed |= vip.absent_since.take().is_some(),
                None => new.push(*service),
            }
        }
        for (_, vip) in addressed {
            changed |= vip.miss(now);
        }
        (new, changed)
    }

    /// Gives a service an address, and evicts another name if the table is full. `None` if no name can be evicted.
    fn place(&mut self, range: VirtualIpRange, max_services: usize, name: &ServiceName) -> Option<Ipv4Addr> {
        if self.of_service.len() >= max_services {
            self.evict_longest_missing()?;
        } else if self.by_address.len() >= range.capacity() {
            self.evict_longest_missing().or_else(|| self.evict_instance(|_| true))?;
        }

        self.assign(range, name.clone().into())
    }

    /// Takes the first free address, starting at the hash of the name. `None` if the range is full.
    fn assign(&mut self, range: VirtualIpRange, name: MeshName) -> Option<Ipv4Addr> {
        let start = hash(&name);
        let size = range.size();
        let address = (0..size)
            .map(|step| range.address_at(start.wrapping_add(step) % size))
            .find(|address| range.is_assignable(*address) && !self.by_address.contains_key(address))?;

        self.insert(name, Vip { address, absent_since: None, used_at: None, looked_up_at: None });
        Some(address)
    }

    fn evict_longest_missing(&mut self) -> Option<()> {
        let missing = self.of_service.iter().filter_map(|(name, vip)| Some((vip.absent_since?, name)));
        let name = missing.min()?.1.clone();
        let vip = self.of_service.remove(&name)?;
        self.by_address.remove(&vip.address);
        Some(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Vip {
    address: Ipv4Addr,
    /// Unix seconds since which the name is missing; `None` while it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    absent_since: Option<u64>,
    /// Unix seconds of the last lookup or connection by a local program, to the hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    used_at: Option<u64>,
    /// Unix seconds of the last lookup by any client, to the hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    looked_up_at: Option<u64>,
}

impl Vip {
    /// Marks the entry as missing since `now`; false if it was already missing.
    fn miss(&mut self, now: u64) -> bool {
        let was_known = self.absent_since.is_none();
        self.absent_since.get_or_insert(now);
        was_known
    }

    fn is_resolvable(&self, now: u64) -> bool {
        self.absent_since.is_none_or(|since| now < since.saturating_add(RETENTION.as_secs()))
    }
}

fn hash(name: &MeshName) -> u32 {
    let instance = name.instance.iter().flat_map(|instance| "/".bytes().chain(instance.as_str().bytes()));
    crate::stable_hash::of(name.service.path().bytes().chain(instance))
}

fn unix(now: SystemTime) -> u64 {
    clock::since_epoch(now).as_secs()
}

#[derive(Serialize, Deserialize)]
struct Stored {
    range: Ipv4Net,
    services: BTreeMap<ServiceName, Vip>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    instances: BTreeMap<MeshName, Vip>,
    /// Whether the file records the use of addresses. False in stored data of 0.1.0.
    #[serde(default)]
    has_uses: bool,
}

/// Loads valid entries: at most `max_services` services, each with a unique address in the range.
fn load(path: &Path, range: VirtualIpRange, max_services: usize, is_resolver: bool) -> Vips {
    let mut stored = match read(path) {
        Ok(Some(stored)) => stored,
        Ok(None) => return Vips::default(),
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "services get new addresses: their file can't be read");
            return Vips::default();
        }
    };

    migrate::add_uses(&mut stored, is_resolver);

    let mut vips = Vips::default();
    let count = stored.services.len() + stored.instances.len();

    let services = stored.services.into_iter().take(max_services).map(|(service, vip)| (MeshName::from(service), vip));
    let instances = stored.instances.into_iter().filter(|(name, _)| name.instance.is_some());
    for (name, vip) in services.chain(instances.take(instances::budget(range))) {
        if range.is_assignable(vip.address) && !vips.by_address.contains_key(&vip.address) {
            vips.insert(name, vip);
        }
    }

    let unusable = count - vips.by_address.len();
    if unusable > 0 {
        tracing::warn!(unusable, path = %path.display(), stored_range = %stored.range, %range, "some services get new addresses");
    }
    vips
}

fn read(path: &Path) -> io::Result<Option<Stored>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut text = Vec::new();
    file.take(MAX_FILE).read_to_end(&mut text)?;
    Ok(Some(serde_json::from_slice(&text)?))
}

fn store(path: &Path, range: VirtualIpRange, vips: &Vips) -> io::Result<()> {
    let text = serde_json::to_vec(&Stored {
        range: range.net(),
        services: vips.of_service.clone(),
        instances: vips.of_instance.clone(),
        has_uses: true,
    })?;
    atomic_file::replace(path, &text, atomic_file::PUBLIC)
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;

    use proptest::prelude::*;
    use starling_proto::testing::endpoint;
    use starling_proto::{Endpoint, Protocol};

    use super::*;

    /// These services, each offered on these ports by separate nodes.
    pub(in crate::dns) fn offered(services: &[(&str, &[u16])]) -> Arc<Services> {
        let service = |(name, ports): &(&str, &[u16])| {
            let endpoint =
                |(n, port): (u8, &u16)| Endpoint { port: *port, protocol: Protocol::Tcp, ..endpoint(name, n) };
            (name.parse().unwrap(), (1..).zip(*ports).map(endpoint).collect())
        };
        Arc::new(services.iter().map(service).collect())
    }

    pub(super) fn at(seconds: u64) -> SystemTime {
        std::time::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn names(text: &[&str]) -> BTreeSet<ServiceName> {
        text.iter().map(|name| name.parse().unwrap()).collect()
    }

    pub(super) fn numbered(count: usize) -> BTreeSet<ServiceName> {
        (0..count).map(|n| format!("s{n}").parse().unwrap()).collect()
    }

    /// Path of a file that does not exist yet.
    pub(super) fn file() -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("vips.json");
        (directory, path)
    }

    #[test]
    fn nodes_choose_the_same_address() {
        let first = VirtualIpTable::in_memory(VirtualIpRange::default());
        let other = VirtualIpTable::in_memory(VirtualIpRange::default());
        first.observe(&names(&["orders", "stock", "web.shop"]), at(0));
        other.observe(&names(&["orders"]), at(5));
        let orders = "orders".parse().unwrap();
        assert!(first.address_of(&orders).is_some());
        assert_eq!(first.address_of(&orders), other.address_of(&orders));
        assert_eq!(first.name_of(first.address_of(&orders).unwrap()), Some(orders.into()));
    }

    #[test]
    fn each_port_is_listed_once() {
        let table = VirtualIpTable::in_memory(VirtualIpRange::default());
        table.observe(&names(&["a", "orders", "web.shop"]), at(0));
        table.set_services(offered(&[("b", &[1]), ("orders", &[80, 80, 8]), ("web.shop", &[2])]), at(0));
        assert_eq!(table.ports_of(&"orders".parse().unwrap()), [8, 80]);
        assert_eq!(table.ports_of(&"a".parse().unwrap()), [0; 0], "nobody offers it now");
    }

    #[test]
    fn address_is_the_same_in_every_release() {
        let table = VirtualIpTable::in_memory(VirtualIpRange::default());
        table.observe(&names(&["orders", "orders.shop"]), at(0));
        let placed: Vec<String> = table.entries().iter().map(|(name, vip)| format!("{name} {vip}")).collect();
        assert_eq!(placed, ["orders 127.77.180.59", "orders.shop 127.77.71.166"]);
    }

    #[test]
    fn missing_service_keeps_its_address_and_resolves_for_a_day() {
        let table = VirtualIpTable::in_memory(VirtualIpRange::default());
        let orders = "orders".parse().unwrap();
        table.observe(&names(&["orders"]), at(100));
        let vip = table.address_of(&orders);
        assert_eq!(table.observe(&names(&[]), at(200)), TableChanges::default());
        assert_eq!(table.resolve(&orders, at(200 + 86_399)), vip);
        assert_eq!(table.resolve(&orders, at(200 + 86_400)), None);
        assert_eq!(table.address_of(&orders), vip);
        table.observe(&names(&["orders"]), at(500_000));
        assert_eq!(table.resolve(&orders, at(900_000)), vip);
    }

    #[test]
    fn addresses_survive_a_restart() {
        let (_directory, path) = file();
        let table = VirtualIpTable::open(VirtualIpRange::default(), path.clone(), false);
        table.observe(&numbered(50), at(1));
        table.observe(&numbered(40), at(2));
        table.persist().unwrap();
        let again = VirtualIpTable::open(VirtualIpRange::default(), path, false);
        assert_eq!(again.entries(), table.entries());
        assert_eq!(again.resolve(&"s49".parse().unwrap(), at(2 + 86_400)), None);
        assert_eq!(again.resolve(&"s1".parse().unwrap(), at(2 + 86_400)), table.address_of(&"s1".parse().unwrap()));
    }

    #[test]
    fn damaged_or_foreign_file_is_ignored() {
        let (_directory, path) = file();
        fs::write(&path, b"{\"range\":").unwrap();
        assert!(VirtualIpTable::open(VirtualIpRange::default(), path.clone(), false).is_empty());
        let table = VirtualIpTable::open(VirtualIpRange::default(), path.clone(), false);
        table.observe(&names(&["orders"]), at(1));
        table.persist().unwrap();
        let other = VirtualIpRange::try_new("127.90.0.0/24".parse().unwrap()).unwrap();
        assert!(VirtualIpTable::open(other, path.clone(), false).is_empty());
        fs::write(
        &path,
        br#"{"range":"127.77.0.0/16","services":{"a":{"address":"127.77.0.9"},"b":{"address":"127.77.0.9"},"c":{"address":"127.77.0.53"}}}"#,
    )
    .unwrap();
        assert_eq!(
            VirtualIpTable::open(VirtualIpRange::default(), path, false).entries(),
            [("a".parse().unwrap(), "127.77.0.9".parse().unwrap())]
        );
    }

    #[test]
    fn full_range_refuses_new_services() {
        let range = VirtualIpRange::try_new("127.90.0.0/26".parse().unwrap()).unwrap();
        let table = VirtualIpTable::in_memory(range);
        assert_eq!(table.observe(&numbered(62), at(1)).refused, 2);
        assert_eq!(table.len(), range.capacity());
        let known: BTreeSet<_> = table.entries().into_iter().map(|(name, _)| name).skip(1).collect();
        table.observe(&known, at(2));
        let mut grown = known.clone();
        grown.insert("late".parse().unwrap());
        assert_eq!(table.observe(&grown, at(3)).added.len(), 1);
        assert_eq!(table.observe(&numbered(70), at(4)).refused, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn change_is_persisted() {
        let (_directory, path) = file();
        let table = Arc::new(VirtualIpTable::open(VirtualIpRange::default(), path.clone(), false));
        let stop = CancellationToken::new();
        let keeper = tokio::spawn(Arc::clone(&table).keep_persisted(stop.clone()));
        table.observe(&names(&["orders"]), at(1));
        tokio::time::timeout(Duration::from_secs(10), async {
            while !path.exists() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await
        .expect("the file appears");

        table.observe(&names(&["orders", "late"]), at(2));
        stop.cancel();
        keeper.await.unwrap();
        assert_eq!(
            VirtualIpTable::open(VirtualIpRange::default(), path, false).len(),
            2,
            "a change just before the stop"
        );
    }

    proptest! {
        #[test]
        fn addresses_are_unique_and_stable(
            steps in prop::collection::vec(prop::collection::btree_set(0_usize..90, 0..50), 1..20)
        ) {
            let range = VirtualIpRange::try_new("127.90.0.0/25".parse().unwrap()).unwrap();
            let table = VirtualIpTable::in_memory(range);
            let mut placed: BTreeMap<ServiceName, Ipv4Addr> = BTreeMap::new();
            for (step, numbers) in steps.iter().enumerate() {
                let known: BTreeSet<ServiceName> = numbers.iter().map(|n| format!("s{n}").parse().unwrap()).collect();
                prop_assert_eq!(table.observe(&known, at(step as u64)).refused, 0);
                for (name, vip) in table.entries() {
                    prop_assert!(range.is_assignable(vip));
                    prop_assert_eq!(*placed.entry(name.clone()).or_insert(vip), vip);
                    prop_assert_eq!(table.name_of(vip), Some(name.into()));
                }
                let distinct: BTreeSet<_> = placed.values().collect();
                prop_assert_eq!(distinct.len(), placed.len());
            }
        }
    }

    #[test]
    fn address_is_in_use_for_a_week_after_a_lookup() {
        let (_directory, path) = file();
        let table = VirtualIpTable::open(VirtualIpRange::default(), path.clone(), false);
        let orders: MeshName = "orders".parse().unwrap();
        table.observe(&names(&["orders", "web"]), at(0));
        assert!(table.in_use(at(0)).is_empty());
        table.note_use(&orders, at(10));
        table.persist().unwrap();
        let table = VirtualIpTable::open(VirtualIpRange::default(), path, true);
        assert_eq!(table.in_use(at(20)), [orders].into());
        assert!(table.in_use(at(8 * 24 * 3600)).is_empty());
    }
}
