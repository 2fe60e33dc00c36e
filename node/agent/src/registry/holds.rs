//! Applies the decisions of [`Established`] to the instances of this node, and keeps them over restarts.
//!
//! A database is *established* once its data has served the service. A new instance with other data is *held*: it gets a
//! label that keeps the calls to the service away from it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_proto::{HELD_LABEL, NodeId, REPLICATED_LABEL, ServiceName, Services, atomic_file};

use super::established::{Established, Server, Serving};
use super::{Instance, InstanceSource, Registry, Update};

const FILE: &str = "databases.json";
const OPTIONS: Options = Options {
    mode: atomic_file::PUBLIC,
    is_indented: true,
    ..Options::new(Durability::WithSpare, "this node must ask other members which databases are new")
};
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a failed write, or a query that has found no member, is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of members that are asked about a service.
const MAX_ASKED: usize = 3;

pub(crate) struct Holds {
    file: StateFile<Decisions>,
    /// The decisions of this node. Other members query them too.
    stored: Arc<Mutex<Decisions>>,
    /// The services that other members were asked about.
    asked: BTreeSet<ServiceName>,
    /// The file was lost, so a service that this node knows may have further established data, including its own.
    is_incomplete: bool,
    /// The last instances of each source that has a database, with the label of those that are held.
    instances: BTreeMap<InstanceSource, Vec<Instance>>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Decisions {
    /// When this node was upgraded from a version that held no instances.
    upgraded: Option<Timestamp>,
    services: Established,
}

impl Holds {
    /// `has_run`: an agent has used this directory before.
    pub(crate) fn load(data_dir: &Path, has_run: bool, damaged: &DamagedFiles) -> Self {
        let (file, stored) = StateFile::open(data_dir.join(FILE), OPTIONS, damaged);
        let is_incomplete = matches!(stored, Stored::Damaged(_));

        let decisions = match stored {
            Stored::Found(decisions) => decisions,
            // A deleted file would have left its spare copy. So if an agent has run here, it was a version without holds.
            Stored::Missing => Decisions { upgraded: has_run.then(Timestamp::now), ..Decisions::default() },
            Stored::Damaged(_) => Decisions::default(),
        };

        let stored = Arc::new(Mutex::new(decisions));
        Self { file, stored, asked: BTreeSet::new(), is_incomplete, instances: BTreeMap::new() }
    }

    pub(super) fn upgraded(&self) -> Option<Timestamp> {
        self.stored.lock().upgraded
    }

    /// Labels the held instances of an update. The result also includes any other source in which an instance has
    /// gained or lost that label.
    pub(super) async fn mark(&mut self, registry: &Registry, update: &Update) -> Update {
        let mut marked = update.clone();
        let is_database = |instance: &Instance| instance.data_set(&registry.node.name).is_some();
        for (source, instances) in update {
            if instances.iter().any(is_database) {
                self.instances.insert(*source, instances.clone());
            } else {
                self.instances.remove(source);
            }
        }

        // Most nodes have no database, and their updates are frequent.
        if update.is_empty() || !self.instances.is_empty() {
            let changed = self.decide(registry);
            marked.extend(changed.into_iter().map(|source| (source, self.instances[&source].clone())));
            self.save().await;
        }
        marked
    }

    /// Decides for each local database whether it is held, and sets its label. Returns the sources whose labels have
    /// changed.
    fn decide(&mut self, registry: &Registry) -> BTreeSet<InstanceSource> {
        let node = &registry.node.name;
        let discovery = &registry.proxy.discovery;
        let has_catalog = discovery.has_all_services() && discovery.vips.has_all_names();
        let view = registry.membership.view().load_full();
        let is_up = |name: &str| view.members.values().any(|member| member.name == name && member.state.is_up());

        let all =
            self.instances.iter_mut().flat_map(|(source, all)| all.iter_mut().map(|instance| (*source, instance)));
        let databases = all.filter_map(|(source, instance)| Some((source, instance.data_set(node)?, instance)));
        let services = &mut self.stored.lock().services;
        let (new, known): (Vec<_>, Vec<_>) = databases
            .partition(|(_, data, instance)| instance.may_be_held() && !services.contains(&instance.service, data));

        // The catalog lags behind this node's own instances, so take only those of other nodes from it, and add the local
        // ones.
        let mut serving = serving_elsewhere(&discovery.services(), view.this);
        let add = |serving: &mut Serving, data, instance: &Instance| {
            let server = Server { node: node.clone(), is_replicated: instance.labels.contains_key(REPLICATED_LABEL) };
            serving.entry(instance.service.clone()).or_default().insert(data, server);
        };

        let mut changed = BTreeSet::new();
        for (source, data, instance) in known {
            add(&mut serving, data, instance);
            if set_label(instance, false) {
                changed.insert(source);
            }
        }
        services.observe(serving.clone(), &is_up);
        if has_catalog {
            services.forget_removed(|name, held| {
                new.iter().any(|(_, data, instance)| instance.service == *name && data == held)
            });
        }

        for (source, data, instance) in new {
            let is_known = services.knows(&instance.service) && !self.is_incomplete;
            let is_informed = has_catalog && (is_known || self.asked.contains(&instance.service));
            let is_held = services.holds(&instance.service, &data, is_informed, &is_up);
            if !is_held {
                add(&mut serving, data, instance);
                services.observe(serving.clone(), &is_up);
            }
            if set_label(instance, is_held) {
                changed.insert(source);
            }
        }
        changed
    }

    /// The services of held instances about which this node knows too little, and has not asked.
    fn unknown_services(&self) -> BTreeSet<ServiceName> {
        let held =
            self.instances.values().flatten().filter(|instance| instance.is_held()).map(|instance| &instance.service);
        let is_known = |name| self.stored.lock().services.knows(name) && !self.is_incomplete;
        held.filter(|name| !self.asked.contains(name) && !is_known(name)).cloned().collect()
    }

    /// Writes the decisions to disk. Call it before the instances are offered, so that no crash loses a decision that has
    /// had an effect.
    async fn save(&mut self) {
        // After a restart, a file without the responses of other members would pass for complete.
        if self.is_incomplete && !self.unknown_services().is_empty() {
            return;
        }

        let decisions = self.stored.lock().clone();
        // `follow` repeats a failed write.
        let _ = self.file.save(&decisions).await;
    }
}

fn serving_elsewhere(services: &Services, this: NodeId) -> Serving {
    let mut serving = Serving::new();
    let endpoints = services.values().flat_map(|endpoints| endpoints.iter());
    for endpoint in
        endpoints.filter(|endpoint| endpoint.key.node != this && endpoint.may_be_database() && !endpoint.is_held())
    {
        let server = || Server {
            node: endpoint.spiffe.node().to_owned(),
            is_replicated: endpoint.labels.contains_key(REPLICATED_LABEL),
        };
        serving.entry(endpoint.key.service.clone()).or_default().entry(endpoint.data_set()).or_insert_with(server);
    }
    serving
}

/// Returns whether the label has changed.
fn set_label(instance: &mut Instance, is_held: bool) -> bool {
    if is_held {
        instance.labels.insert(HELD_LABEL.to_owned(), "true".to_owned()).is_none()
    } else {
        instance.labels.remove(HELD_LABEL).is_some()
    }
}

/// Reviews the holds when the catalog changes. Runs as long as the node.
pub(crate) async fn follow(registry: Registry) {
    let stored = Arc::clone(&registry.saved.lock().await.holds.stored);
    let shared = Arc::clone(&stored);
    registry.membership.serve_established(Box::new(move |service| {
        service.parse().map(|name| shared.lock().services.export(&name)).unwrap_or_default().into()
    }));

    let discovery = &registry.proxy.discovery;
    let mut services = discovery.subscribe();
    let mut hours = crate::ticks::every(Duration::from_hours(1));
    hours.reset();

    loop {
        // Nothing signals that the catalog has become complete after a start, so the loop polls until then.
        let has_catalog = discovery.vips.has_all_names();
        services.mark_unchanged();
        if has_catalog {
            ask_members(&registry, &stored).await;
        }
        // An empty update only reviews the holds, and repeats failed writes.
        registry.apply(&Update::new(), |_| true).await;
        tokio::time::sleep(REVIEW_INTERVAL).await;

        if has_catalog {
            let must_retry = {
                let saved = registry.saved.lock().await;
                saved.numbers.is_outdated()
                    || saved.holds.file.is_outdated()
                    || !saved.holds.unknown_services().is_empty()
            };

            tokio::select! {
                _ = services.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if must_retry => {}
                _ = hours.tick() => stored.lock().services.age(),
            }
        }
    }
}

/// Asks other members which databases are established. A new node, such as the sidecar of a replaced pod, cannot see a
/// stopped database in the catalog.
///
/// The enrollers are asked, because they are trusted and long-lived. Other members are asked only if no enroller is up.
async fn ask_members(registry: &Registry, stored: &Mutex<Decisions>) {
    let Registry { membership, saved, .. } = registry;
    let unknown = saved.lock().await.holds.unknown_services();
    let must_reach_member = saved.lock().await.holds.is_incomplete && membership.has_previous_members();

    for service in unknown {
        let view = membership.view().load_full();
        let others = view.members.values().filter(|member| member.id != view.this && member.state.is_up());
        let (enrollers, others): (Vec<_>, Vec<_>) =
            others.partition(|member| membership.documents().is_enroller(member.id));

        let asked = if enrollers.is_empty() { others } else { enrollers };
        if asked.is_empty() && must_reach_member {
            return;
        }

        let requests = asked
            .iter()
            .take(MAX_ASKED)
            .map(|member| membership.established_at(member.address.quic(), service.to_string()));
        for list in join_all(requests).await.into_iter().flatten() {
            if stored.lock().services.adopt(&service, &list) {
                break;
            }
        }
        saved.lock().await.holds.asked.insert(service);
    }
}

#[cfg(test)]
mod tests {
    use starling_host::state_file::testing::Accident;
    use starling_proto::{CONTAINER_LABEL, DataSet};
    use tempfile::TempDir;

    use super::*;

    fn data(host: &str) -> DataSet {
        DataSet::of(host, |key| (key == CONTAINER_LABEL).then_some("db-1"))
    }

    fn holds_data_of(holds: &Holds, host: &str) -> bool {
        holds.stored.lock().services.holds(&"db".parse().unwrap(), &data(host), true, &|_| true)
    }

    /// The directory of a node that has seen `db` on host `a`, and holds it on host `b`.
    async fn directory_with_a_hold() -> TempDir {
        let directory = tempfile::tempdir().unwrap();
        let mut holds = Holds::load(directory.path(), false, &DamagedFiles::default());

        let server = Server { node: "a".to_owned(), is_replicated: false };
        let serving = [("db".parse().unwrap(), [(data("a"), server)].into())].into();
        holds.stored.lock().services.observe(serving, &|_| true);
        assert!(holds_data_of(&holds, "b"));

        holds.save().await;
        directory
    }

    #[tokio::test]
    async fn accident_to_the_file_changes_no_decision() {
        for accident in Accident::ALL {
            let directory = directory_with_a_hold().await;
            accident.hit(&directory.path().join(FILE));

            let damaged = DamagedFiles::default();
            let holds = Holds::load(directory.path(), true, &damaged);

            assert_eq!(holds.upgraded(), None, "{accident:?}");
            assert!(holds_data_of(&holds, "b") && !holds_data_of(&holds, "a"), "{accident:?}");
            assert_eq!(damaged.list().len(), 1);
        }
    }

    #[tokio::test]
    async fn damage_to_file_and_spare_is_no_upgrade() {
        for accident in Accident::DAMAGING {
            let directory = directory_with_a_hold().await;
            accident.hit_with_spare(&directory.path().join(FILE));

            let holds = Holds::load(directory.path(), true, &DamagedFiles::default());

            assert!(holds.upgraded().is_none() && holds.is_incomplete, "{accident:?}");
        }
    }

    #[tokio::test]
    async fn directory_of_a_version_without_holds_is_an_upgrade_whose_time_survives_accidents() {
        for accident in Accident::ALL {
            let directory = tempfile::tempdir().unwrap();
            let mut upgraded = Holds::load(directory.path(), true, &DamagedFiles::default());
            assert!(upgraded.upgraded().is_some() && !upgraded.is_incomplete);

            upgraded.save().await;
            accident.hit(&directory.path().join(FILE));

            assert_eq!(Holds::load(directory.path(), true, &DamagedFiles::default()).upgraded(), upgraded.upgraded());
        }
    }
}
