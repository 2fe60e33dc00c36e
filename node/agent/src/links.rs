//! Keeps the link gateway current, and offers its imports as instances of this node.

use std::sync::Arc;
use std::time::Duration;

use starling_balancing::ConcurrencyLimit;
use starling_link::{Gateway, ImportedService};
use starling_membership::Membership;
use starling_proto::{InstanceName, LINK_LABEL, OfferedPort};
use starling_proxy::ProxyState;
use starling_proxy::inbound::HealthState;
use starling_proxy::links::Import;

use crate::registry::{Instance, InstancePort, InstanceSource, Registry, Target};

/// Minimum time between two updates, which limits the changes that a linked mesh can cause in the catalog.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a gateway counts the others.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct LinkUpdater {
    gateway: Arc<Gateway>,
    proxy: Arc<ProxyState>,
    membership: Membership,
    registry: Registry,
    imports: Vec<ImportedService>,
}

impl LinkUpdater {
    /// Offers the stored imports, which peers may still know from the last run.
    pub(crate) async fn start(
        gateway: &Arc<Gateway>,
        proxy: &Arc<ProxyState>,
        membership: &Membership,
        registry: &Registry,
    ) -> Self {
        let mut this = Self {
            gateway: Arc::clone(gateway),
            proxy: Arc::clone(proxy),
            membership: membership.clone(),
            registry: registry.clone(),
            imports: Vec::new(),
        };
        gateway.update_links().await;
        this.update().await;
        this
    }

    /// Runs until the membership ends.
    pub(crate) async fn run(mut self) {
        let mut documents = self.membership.documents().subscribe();
        let mut identities = self.proxy.identity.subscribe();
        let mut services = self.proxy.discovery.subscribe();
        let mut drain = self.proxy.drain.clone();
        let mut is_draining = false;
        documents.mark_changed();

        loop {
            let is_gateway = !self.gateway.links().is_empty();
            let other_change = async {
                tokio::time::sleep(MIN_UPDATE_INTERVAL).await;
                tokio::select! {
                    () = self.gateway.changed() => {}
                    _ = services.changed() => {}
                    () = tokio::time::sleep(RECOUNT_INTERVAL) => {}
                }
            };

            tokio::select! {
                changed = documents.changed() => match changed {
                    Ok(()) => self.gateway.update_links().await,
                    Err(_) => return,
                },
                Ok(()) = identities.changed() => self.gateway.update_links().await,
                () = drain.started(), if !is_draining => is_draining = true,
                () = other_change, if is_gateway => {}
            }
            self.update().await;
        }
    }

    async fn update(&mut self) {
        self.gateway.update_exports(&self.membership.view().load());

        // The end of this process closes the links. If the imports became unhealthy through that, callers would not wait for
        // the next process.
        if self.proxy.drain.is_started() {
            return;
        }

        let imports = self.gateway.update_imports().await;
        if imports != self.imports {
            let name = InstanceName::default_for(self.proxy.identity.load().spiffe().node(), None);
            let instances = imports.iter().map(|import| instance(import, &name)).collect();
            // `starling check` reports the refusals.
            self.registry.update(InstanceSource::Links, instances, |_| false).await;
            self.imports = imports;
        }

        let links = self.proxy.links.served.load_full();
        for endpoint in self.proxy.inbound.services.all() {
            let Some(import) = endpoint.application.import() else { continue };
            let is_healthy =
                links.get(&import.link).is_some_and(|link| link.is_healthy(&import.service, endpoint.port));

            let state = if is_healthy { HealthState::Healthy } else { HealthState::Unhealthy { responds: false } };
            if endpoint.status.set(state).is_some() {
                self.registry.publish(&endpoint.service, endpoint.number).await;
            }
        }
    }
}

fn instance(import: &ImportedService, name: &InstanceName) -> Instance {
    let port = |port: &OfferedPort| InstancePort {
        name: port.name.clone(),
        number: port.number,
        protocol: port.protocol,
        target: Target::Import(Import {
            link: import.link.clone(),
            service: import.foreign.clone(),
            is_repeatable: port.route.repeatable == Some(true),
        }),
        health: None,
        // The serving nodes of the other mesh have their own limits.
        limit: ConcurrencyLimit::Off,
        route: port.route.clone(),
    };

    Instance {
        labels: [(LINK_LABEL.to_owned(), import.link.to_string())].into(),
        further_ports: import.offer.ports[1..].iter().map(port).collect(),
        ..Instance::new(import.local.clone(), name.clone(), port(&import.offer.ports[0]))
    }
}
