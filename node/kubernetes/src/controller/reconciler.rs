//! The leader's loop: publishes changes and deletions, and writes the status of each resource.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use jiff::Timestamp;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use starling_admin::{CheckReport, CheckState, Client};
use starling_apply::{Instances, merge_checked};
use starling_documents::{Document, DocumentName, HOME_KIND, Store};
use starling_proto::ServiceName;
use starling_routes::RouteTable;
use tokio::time::{Instant, sleep};

use super::changes::{Changes, NamespaceEditor};
use super::direct_callers::DirectCallers;
use super::homes::HomeFacts;
use super::inventory::{self, Inventory};
use super::keys::Keys;
use super::member::{Member, Snapshot};
use super::ownership::Ownership;
use super::resource::Resource;
use super::review::Review;
use super::status::{self, Assessment, Reason, Verdict};
use super::watches::Watches;
use crate::api::{Cluster, EVENT};
use crate::{refused_resources, route_backends};

/// A round waits until no resource has changed for this long, so that those of one `kubectl apply` take effect together.
const QUIET_PERIOD: Duration = Duration::from_millis(250);
const MAX_BATCH_DELAY: Duration = Duration::from_secs(2);
/// Changes in the mesh, such as new rights or instances, are noticed at this interval.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_NAMED_MEMBERS: usize = 10;

pub(super) struct Reconciler {
    cluster: Cluster,
    watches: Watches,
    /// The stored inventory; `None` before it is read, and after a failed write.
    inventory: Option<Inventory>,
    /// The members that have not confirmed a document since it was published.
    late: BTreeMap<DocumentName, BTreeSet<String>>,
    /// The stored route backends; `None` before the first write.
    route_backends: Option<BTreeSet<ServiceName>>,
    /// The stored refusals; `None` before the first write.
    refusals: Option<Vec<CheckReport>>,
    direct_callers: DirectCallers,
}

impl Reconciler {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self {
            watches: Watches::start(cluster.clone()),
            cluster,
            inventory: None,
            late: BTreeMap::new(),
            route_backends: None,
            refusals: None,
            direct_callers: DirectCallers::default(),
        }
    }

    pub(super) async fn run(mut self, member: &mut Member) {
        let mut last_error = String::new();
        loop {
            let resources = self.watches.resources();
            let delay = match Box::pin(self.round(&resources, member)).await {
                Ok(delay) => {
                    last_error.clear();
                    delay
                }
                Err(error) => {
                    let error = error.to_string();
                    if error != last_error {
                        tracing::warn!("changes are delayed: {error}");
                    }
                    self.report_pending(&resources, &error).await;
                    last_error = error;
                    RETRY_DELAY
                }
            };
            self.wait_for_change(delay).await;
        }
    }

    async fn wait_for_change(&mut self, limit: Duration) {
        let started = Instant::now();
        while !self.watches.refresh() && started.elapsed() < limit {
            sleep(QUIET_PERIOD).await;
        }

        let changed = Instant::now();
        sleep(QUIET_PERIOD).await;
        while self.watches.refresh() && changed.elapsed() < MAX_BATCH_DELAY {
            sleep(QUIET_PERIOD).await;
        }
    }

    /// Returns the time until the next round.
    async fn round(&mut self, all: &[Resource], member: &mut Member) -> anyhow::Result<Duration> {
        let keys = Keys::load(&self.cluster).await?;
        let services = self.watches.services().unwrap_or_default();
        let mut inventory = match &self.inventory {
            Some(inventory) => inventory.clone(),
            None => self.inventory.insert(inventory::load(&self.cluster).await?).clone(),
        };

        let (resources, gateway_routes): (Vec<_>, Vec<_>) = all.iter().partition(|resource| resource.is_for_mesh());
        for route in gateway_routes {
            self.write_status(route, None).await;
        }
        if resources.is_empty() && inventory.is_empty() {
            self.save_refusals(Vec::new()).await;
            return Ok(RESYNC_INTERVAL);
        }

        let Snapshot { store, late } = member.snapshot().await?;
        self.late.retain(|_, members| {
            members.retain(|name| late.contains(name));
            !members.is_empty()
        });

        let routes: Vec<_> =
            resources.iter().filter_map(|resource| resource.manifest.as_ref().ok()?.route(&store, None)).collect();
        let instances = Instances::load(&member.client, routes.iter().map(|route| &**route)).await;
        let instances = instances.context("the controller's agent does not respond")?;
        let homes = HomeFacts::load(&member.client, &resources, &instances, self.watches.cluster_id()).await?;

        let mut changes = changes(&resources, &store, &instances, &homes, &keys);
        changes.add_deletions(&store, self.deletions(&resources, &mut inventory, &store, &keys).await?);

        // The inventory is written first, so that no crash leaves a document that it lacks.
        for resource in resources.iter().filter(|resource| !changes.rejected.contains_key(&resource.name)) {
            let uid = self.watches.definition_uid(&resource.name).unwrap_or_default();
            inventory.insert(resource.name.clone(), uid.to_owned());
        }
        if self.inventory.take().as_ref() != Some(&inventory) {
            inventory::save(&self.cluster, &inventory).await?;
        }
        self.offer_backends(&merge_checked(&store, &changes.signed)?, &inventory).await;
        self.inventory = Some(inventory);

        if !changes.signed.is_empty() {
            self.publish(&member.client, &store, &changes.signed).await?;
        }

        let accepted = resources.iter().filter(|resource| !changes.rejected.contains_key(&resource.name));
        let guarded = accepted
            .filter(|resource| !resource.is_route() && resource.name.kind != HOME_KIND)
            .map(|resource| &*resource.name.namespace);
        self.direct_callers.refresh(&member.client, &keys, &guarded.collect()).await;

        // The next round reports the new versions, once it finds them in the mesh.
        let direct_calls = self.direct_callers.recent(Timestamp::now());
        let review = Review::new(&store, &instances, &services, &direct_calls);
        let signed: BTreeSet<_> = changes.signed.iter().map(Document::name).collect();
        let mut refusals = Vec::new();
        for resource in resources.iter().filter(|resource| !signed.contains(&resource.name)) {
            if let Some(assessment) = changes.rejected.remove(&resource.name) {
                refusals.extend(self.report_rejected(resource, assessment, &store, &instances).await);
            } else if let Ok(manifest) = &resource.manifest {
                self.report_accepted(resource, review.verdict(manifest, keys.public_key(&resource.name.namespace)))
                    .await;
            }
        }
        self.save_refusals(refusals).await;
        Ok(if signed.is_empty() { RESYNC_INTERVAL } else { Duration::ZERO })
    }

    /// Lets `starling check` report the refused resources. A failed write is repeated in the next round.
    async fn save_refusals(&mut self, mut refusals: Vec<CheckReport>) {
        // The list is cut off, and must not lose a failure to warnings.
        refusals.sort_by_key(|refusal| refusal.state != CheckState::Failed);

        if self.refusals.as_ref() != Some(&refusals) {
            match refused_resources::save(&self.cluster, &refusals).await {
                Ok(()) => self.refusals = Some(refusals),
                Err(error) => tracing::warn!(%error, "`starling check` cannot report refused resources"),
            }
        }
    }

    /// Lets the node agents offer the Services that this cluster's routes lead to. `store` has the versions about to be published.
    async fn offer_backends(&mut self, store: &Store, inventory: &Inventory) {
        let Some(services) = self.watches.services() else { return };
        let table = RouteTable::default().updated(store, |_| false);
        let own = table.routes().filter(|route| inventory.contains_key(&route.name));
        let backends = services.route_backends(own.map(|route| &**route));

        if self.route_backends.as_ref() != Some(&backends) {
            match route_backends::save(&self.cluster, &backends).await {
                Ok(()) => self.route_backends = Some(backends),
                Err(error) => tracing::warn!(%error, "routes cannot lead to pods outside the mesh"),
            }
        }
    }

    /// Signs the deletion of each document whose resource was deleted, and forgets those that are gone.
    async fn deletions(
        &self,
        resources: &[&Resource],
        inventory: &mut Inventory,
        store: &Store,
        keys: &Keys,
    ) -> anyhow::Result<Vec<Document>> {
        let present: BTreeSet<_> = resources.iter().map(|resource| &resource.name).collect();
        let missing: Vec<_> = inventory.keys().filter(|name| !present.contains(name)).cloned().collect();

        let mut signed = Vec::new();
        for name in &missing {
            let Some(uid) = self.watches.definition_uid(name) else { continue };
            let ownership = Ownership { store, name, key: keys.public_key(&name.namespace) };
            let Some(draft) = ownership.deletion() else {
                inventory.remove(name);
                continue;
            };

            if inventory[name] != uid {
                tracing::warn!("{name} was deleted with its CRD, and stays in effect; `starling delete` removes it");
                inventory.remove(name);
            } else if self.watches.confirm_deletion(name).await? {
                signed.push(Document::sign(draft, store.domain(), &keys.signing_key(&name.namespace))?);
            }
        }
        Ok(signed)
    }

    async fn publish(&mut self, client: &Client, store: &Store, signed: &[Document]) -> anyhow::Result<()> {
        let after = merge_checked(store, signed)?;
        let report = starling_apply::send(client, starling_documents::to_text(signed)).await?;
        let late: BTreeSet<_> = [report.behind, report.unreachable].into_iter().flatten().collect();

        for document in signed {
            let name = document.name();
            tracing::info!(
                revision = document.revision(),
                deleted = after.ordinary(name).body.is_none(),
                "published {name}"
            );
            self.late.insert(name.clone(), late.clone());
        }
        Ok(())
    }

    async fn report_accepted(&self, resource: &Resource, mut verdict: Verdict) {
        if let Some(members) = self.late.get(&resource.name) {
            let names: Vec<_> = members.iter().take(MAX_NAMED_MEMBERS).map(String::as_str).collect();
            let more = if members.len() > names.len() { " and others" } else { "" };
            verdict.accepted.add(&format!("not yet known to {}{more}", names.join(", ")));
        }
        self.write_status(resource, Some(&verdict)).await;
        self.write_event(resource, status::event(resource, &verdict)).await;
    }

    async fn write_event(&self, resource: &Resource, event: Option<Value>) {
        if let Some(event) = event.and_then(|event| serde_json::from_value(event).ok()) {
            let events = self.cluster.api(EVENT, Some(&resource.name.namespace));
            if let Err(error) = events.create(&PostParams::default(), &event).await {
                tracing::warn!(%error, "cannot write an event for {}", resource.name);
            }
        }
    }

    /// Returns the result for `starling check`.
    async fn report_rejected(
        &self,
        resource: &Resource,
        mut assessment: Assessment,
        store: &Store,
        instances: &Instances,
    ) -> Option<CheckReport> {
        if assessment.reason == Reason::NotAllowed && self.may_be_foreign(resource, instances) {
            self.write_status(resource, None).await;
            return None;
        }

        let current = store.ordinary(&resource.name);
        if current.body.is_some() {
            assessment.add(&format!("revision {} stays in effect", current.revision));
        } else {
            assessment.add("no version is in effect");
        }

        self.write_status(resource, Some(&assessment.clone().into())).await;
        self.write_event(resource, status::refusal_event(resource, &assessment)).await;
        status::refusal_check(resource, &assessment)
    }

    async fn report_pending(&self, resources: &[Resource], cause: &str) {
        let verdict = Verdict::from(Assessment::new(Reason::Pending, cause));
        for resource in resources {
            let is_known = self.inventory.as_ref().is_some_and(|inventory| inventory.contains_key(&resource.name));
            if !status::is_observed(resource) && (is_known || !self.may_be_foreign(resource, &Instances::default())) {
                self.write_status(resource, Some(&verdict)).await;
            }
        }
    }

    /// Whether a route may be meant for another mesh. A failed condition would make it unhealthy in Argo CD.
    fn may_be_foreign(&self, resource: &Resource, instances: &Instances) -> bool {
        let is_offered = |parent: &Value| {
            let namespace = parent["namespace"].as_str().unwrap_or(&resource.name.namespace);
            let service = ServiceName::try_new(namespace, parent["name"].as_str().unwrap_or_default());
            service.is_ok_and(|service| instances.is_offered(&service))
        };

        resource.is_route()
            && !self.watches.is_labelled(&resource.name.namespace)
            && !resource.parents.iter().any(|(_, parent)| is_offered(parent))
    }

    async fn write_status(&self, resource: &Resource, verdict: Option<&Verdict>) {
        let Some(status) = status::update(resource, verdict) else { return };
        let Some(api) = self.watches.api(&resource.name) else { return };

        // The version protects the entries of other controllers. After a conflict, the watch starts another round.
        let patch = json!({"metadata": {"resourceVersion": resource.version}, "status": status});
        match api.patch_status(&resource.name.name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Ok(_) => {}
            Err(kube::Error::Api(response)) if response.is_conflict() || response.is_not_found() => {}
            Err(error) => tracing::warn!(%error, "cannot write the status of {}", resource.name),
        }
    }
}

fn changes(resources: &[&Resource], store: &Store, instances: &Instances, homes: &HomeFacts, keys: &Keys) -> Changes {
    let mut by_namespace: BTreeMap<&str, Vec<&Resource>> = BTreeMap::new();
    for resource in resources {
        by_namespace.entry(&resource.name.namespace).or_default().push(resource);
    }

    let mut all = Changes::default();
    for (namespace, resources) in by_namespace {
        let changes = NamespaceEditor { store, instances, homes, key: keys.signing_key(namespace) }.changes(&resources);
        all.signed.extend(changes.signed);
        all.rejected.extend(changes.rejected);
    }
    all
}
