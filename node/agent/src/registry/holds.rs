//! Applies the decisions of [`Established`] to the instances of this node, and keeps them over restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_proto::{HELD_LABEL, NodeId, REPLICATED_LABEL, ServiceName, Services, atomic_file};

use super::established::{Established, Server, Serving};
use super::{Instance, InstanceSource, Registry, Update};

const FILE: &str = "databases.json";
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of members that are asked about a service.
const MAX_ASKED: usize = 3;

pub(crate) struct Holds {
    path: PathBuf,
    /// Other members read it, too.
    stored: Arc<Mutex<Stored>>,
    /// The services that other members were asked about.
    asked: BTreeSet<ServiceName>,
    /// The content of the file.
    written: Vec<u8>,
    /// The last instances of each source that has a database, with the label of those that are held.
    instances: BTreeMap<InstanceSource, Vec<Instance>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    /// When this node was upgraded from a version that held no instances.
    upgraded: Option<Timestamp>,
    services: Established,
}

impl Holds {
    /// Call it before the membership starts, which would make a new node look like an upgraded one.
    pub(crate) fn load(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let written = fs::read(&path).unwrap_or_default();
        let stored = serde_json::from_slice(&written).unwrap_or_else(|_| Stored {
            upgraded: starling_membership::has_run(data_dir).then(Timestamp::now),
            services: Established::default(),
        });
        Self { path, stored: Arc::new(Mutex::new(stored)), asked: BTreeSet::new(), written, instances: BTreeMap::new() }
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

    /// Returns the sources whose labels have changed.
    fn decide(&mut self, registry: &Registry) -> BTreeSet<InstanceSource> {
        let node = &registry.node.name;
        let discovery = &registry.proxy.discovery;
        let has_catalog = discovery.has_all_services() && discovery.vips.has_all_names();
        let view = registry.membership.view().load_full();
        let is_up = |name: &str| view.members.values().any(|member| member.name == name && member.state.is_up());

        let all = self.instances.iter_mut().flat_map(|(source, all)| all.iter_mut().map(|one| (*source, one)));
        let databases = all.filter_map(|(source, one)| Some((source, one.data_set(node)?, one)));
        let services = &mut self.stored.lock().services;
        let (new, known): (Vec<_>, Vec<_>) =
            databases.partition(|(_, data, one)| one.may_be_held() && !services.contains(&one.service, data));

        // The catalog lags behind this node's own instances.
        let mut serving = serving_elsewhere(&discovery.services(), view.this);
        let add = |serving: &mut Serving, data, instance: &Instance| {
            let server = Server { node: node.clone(), is_replicated: instance.labels.contains_key(REPLICATED_LABEL) };
            serving.entry(instance.service.clone()).or_default().insert(data, server);
        };

        let mut changed = BTreeSet::new();
        for (source, data, instance) in known {
            add(&mut serving, data, instance);
            changed.extend(set_label(instance, false).then_some(source));
        }
        services.observe(serving.clone(), &is_up);
        if has_catalog {
            services.forget_removed(|name, held| new.iter().any(|(_, data, one)| one.service == *name && data == held));
        }

        for (source, data, instance) in new {
            let is_informed =
                has_catalog && (services.knows(&instance.service) || self.asked.contains(&instance.service));
            let is_held = services.holds(&instance.service, &data, is_informed, &is_up);
            if !is_held {
                add(&mut serving, data, instance);
                services.observe(serving.clone(), &is_up);
            }
            changed.extend(set_label(instance, is_held).then_some(source));
        }
        changed
    }

    /// The services of held instances about which this node knows nothing, and has not asked.
    fn unknown_services(&self) -> BTreeSet<ServiceName> {
        let held = self.instances.values().flatten().filter(|one| one.is_held()).map(|one| &one.service);
        held.filter(|name| !self.asked.contains(name) && !self.stored.lock().services.knows(name)).cloned().collect()
    }

    /// Comes before the instances are offered, so that no crash loses a decision that has had an effect.
    async fn save(&mut self) {
        let text = serde_json::to_vec_pretty(&*self.stored.lock()).unwrap_or_default();
        if text == self.written {
            return;
        }

        self.written.clone_from(&text);
        let path = self.path.clone();
        let writing = tokio::task::spawn_blocking(move || atomic_file::replace(&path, &text, atomic_file::PUBLIC));
        if let Ok(Err(error)) = writing.await {
            tracing::warn!(path = %self.path.display(), %error, "a restart will forget which databases are new");
        }
    }
}

fn serving_elsewhere(services: &Services, this: NodeId) -> Serving {
    let mut serving = Serving::new();
    let endpoints = services.values().flat_map(|endpoints| endpoints.iter());
    for one in endpoints.filter(|one| one.key.node != this && one.may_be_database() && !one.is_held()) {
        let server =
            || Server { node: one.spiffe.node().to_owned(), is_replicated: one.labels.contains_key(REPLICATED_LABEL) };
        serving.entry(one.key.service.clone()).or_default().entry(one.data_set()).or_insert_with(server);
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
        // The end of the start notifies nobody.
        let has_catalog = discovery.vips.has_all_names();
        services.mark_unchanged();
        if has_catalog {
            ask_members(&registry, &stored).await;
        }
        registry.apply(&Update::new(), |_| true).await;
        tokio::time::sleep(REVIEW_INTERVAL).await;

        if has_catalog {
            tokio::select! {
                _ = services.changed() => {}
                _ = hours.tick() => stored.lock().services.age(),
            }
        }
    }
}

/// Asks other members which databases are established. A new node, such as the sidecar of a replaced pod, cannot see a
/// stopped database in the catalog.
///
/// It asks the enrollers, because they are trusted and long-lived. Other members are asked only if no enroller is up.
async fn ask_members(registry: &Registry, stored: &Mutex<Stored>) {
    let Registry { membership, saved, .. } = registry;
    let unknown = saved.lock().await.holds.unknown_services();

    for service in unknown {
        let view = membership.view().load_full();
        let others = view.members.values().filter(|member| member.id != view.this && member.state.is_up());
        let (enrollers, others): (Vec<_>, Vec<_>) =
            others.partition(|member| membership.documents().is_enroller(member.id));

        let asked = if enrollers.is_empty() { others } else { enrollers };
        let requests = asked
            .iter()
            .take(MAX_ASKED)
            .map(|member| membership.established_at(member.address.quic(), service.to_string()));
        for list in join_all(requests).await.into_iter().flatten() {
            stored.lock().services.adopt(&service, &list);
        }
        saved.lock().await.holds.asked.insert(service);
    }
}
