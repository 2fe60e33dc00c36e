//! Applies the decisions of [`Established`] to the instances of this node, and keeps them over restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_proto::{HELD_LABEL, atomic_file};
use tokio::time::MissedTickBehavior;

use super::established::{Established, Serving};
use super::{Instance, InstanceSource, Registry, Update};

const FILE: &str = "databases.json";
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Holds {
    path: PathBuf,
    stored: Stored,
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
        Self { path, stored, written, instances: BTreeMap::new() }
    }

    pub(super) const fn upgraded(&self) -> Option<Timestamp> {
        self.stored.upgraded
    }

    /// Returns the update with the label on each held instance, and with the other sources whose labels have changed.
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

        // The catalog lags behind this node's own instances.
        let mut serving = Serving::new();
        let services = discovery.services();
        let endpoints = services.values().flat_map(|endpoints| endpoints.iter());
        for one in endpoints.filter(|one| one.key.node != view.this && one.may_be_database() && !one.is_held()) {
            let of_service = serving.entry(one.key.service.clone()).or_default();
            of_service.entry(one.data_set()).or_insert_with(|| one.spiffe.node().to_owned());
        }

        let all = self.instances.iter_mut().flat_map(|(source, all)| all.iter_mut().map(|one| (*source, one)));
        let mut databases: Vec<_> = all.filter_map(|(source, one)| Some((source, one.data_set(node)?, one))).collect();
        let services = &mut self.stored.services;
        let mut changed = BTreeSet::new();

        // Those that serve come first, so that they are rivals of the others.
        databases.sort_by_key(|(_, data, one)| one.may_be_held() && !services.contains(&one.service, data));
        let mut is_observed = false;
        let mut held = BTreeSet::new();
        for (source, data, instance) in &mut databases {
            let is_new = instance.may_be_held() && !services.contains(&instance.service, data);
            if is_new && !std::mem::replace(&mut is_observed, true) {
                services.observe(serving.clone(), &is_up);
            }

            let is_held = is_new && services.holds(&instance.service, data, has_catalog, &is_up);
            if is_held {
                held.insert(instance.service.clone());
            } else {
                serving.entry(instance.service.clone()).or_default().insert(data.clone(), node.clone());
                is_observed = false;
            }

            if is_held != instance.is_held() {
                set_label(instance, is_held);
                changed.insert(*source);
            }
        }

        services.observe(serving, &is_up);
        for (_, _, instance) in databases.iter().filter(|(_, _, one)| !held.contains(&one.service)) {
            services.release(&instance.service);
        }
        changed
    }

    /// Comes before the instances are offered, so that no crash loses a decision that has had an effect.
    async fn save(&mut self) {
        let text = serde_json::to_vec_pretty(&self.stored).unwrap_or_default();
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

fn set_label(instance: &mut Instance, is_held: bool) {
    if is_held {
        instance.labels.insert(HELD_LABEL.to_owned(), "true".to_owned());
    } else {
        instance.labels.remove(HELD_LABEL);
    }
}

/// Reviews the holds when the catalog changes. Runs as long as the node.
pub(crate) async fn follow(registry: Registry) {
    let discovery = &registry.proxy.discovery;
    let mut services = discovery.subscribe();
    let mut hours = crate::ticks::every(Duration::from_hours(1));
    hours.set_missed_tick_behavior(MissedTickBehavior::Delay);
    hours.reset();

    loop {
        // The end of the start notifies nobody.
        let has_catalog = discovery.vips.has_all_names();
        services.mark_unchanged();
        registry.apply(&Update::new(), |_| true).await;
        tokio::time::sleep(REVIEW_INTERVAL).await;

        if has_catalog {
            tokio::select! {
                _ = services.changed() => {}
                _ = hours.tick() => registry.saved.lock().await.holds.stored.services.age(),
            }
        }
    }
}
