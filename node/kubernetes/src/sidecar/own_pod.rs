//! Keeps the instance of a sidecar in line with its pod's readiness, its network policies and the selector of its Service.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use starling_agent::{Instance, InstancePort, InstanceSource, Readiness, Registry, Target};
use starling_proto::release::PROTOCOL;
use starling_proto::{ONLY_PODS_LABEL, Protocol};
use tokio::sync::watch;

use super::ingress::SharedRules;
use super::protocol::{MAX_WAIT, PodEntry, Query, Selection};
use crate::objects::OfferedPort;

const RETRY_DELAY: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the last known readiness holds without the webhook. After that, only health checks count.
const READINESS_TTL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct OwnPod {
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) follows_readiness: bool,
    /// The ports of the pod that its Service may lead to. The webhook is not authenticated, so it cannot open others. Empty
    /// if the instance got the ports of its Service at the injection.
    pub(super) targets: Vec<u16>,
    /// The Service with its name selected other pods at the injection.
    pub(super) is_unselected: bool,
    pub(super) awaits_rules: bool,
}

impl OwnPod {
    pub(super) async fn follow(self, registry: Registry, webhook: String, mut rules: watch::Receiver<SharedRules>) {
        let configured = registry.instances_of(InstanceSource::Configuration);
        let mut entry = PodEntry { is_ready: false, selection: None };
        let mut known: Option<PodEntry> = None;
        let mut confirmed: Option<Instant> = None;

        loop {
            let ingress = rules.borrow_and_update().clone();
            let instances =
                configured.iter().filter_map(|instance| self.instance(instance, &entry, &ingress)).collect();
            registry.update(InstanceSource::Configuration, instances, |_| true).await;

            let timeout = if known.is_some() { MAX_WAIT + RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };
            let query = Query::Pod {
                namespace: self.namespace.clone(),
                uid: self.uid.clone(),
                known: known.clone(),
                protocol: PROTOCOL,
            };
            known = tokio::select! {
                response = query.send::<Option<PodEntry>>(&webhook, timeout) => response.ok().flatten(),
                Ok(()) = rules.changed() => continue,
            };

            if let Some(known) = &known {
                entry.clone_from(known);
                confirmed = Some(Instant::now());
                continue;
            }

            if self.follows_readiness && !entry.is_ready && confirmed.is_none_or(|at| at.elapsed() >= READINESS_TTL) {
                tracing::warn!(webhook, "the webhook does not report this pod's readiness; only health checks count");
                entry.is_ready = true;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// `None` while the instance must get no calls.
    fn instance(&self, configured: &Instance, entry: &PodEntry, ingress: &SharedRules) -> Option<Instance> {
        let mut instance = self.selected(configured, entry)?;
        let Some(ingress) = ingress else { return (!self.awaits_rules).then_some(instance) };

        if instance.default_port.address().is_some_and(|address| ingress.admit_only_pods(address.port())) {
            instance.labels.insert(ONLY_PODS_LABEL.to_owned(), "true".to_owned());
        }
        Some(instance)
    }

    /// `None` while its Service does not select the pod.
    fn selected(&self, configured: &Instance, entry: &PodEntry) -> Option<Instance> {
        let readiness = if entry.is_ready || !self.follows_readiness { Readiness::Ready } else { Readiness::NotReady };
        let mut instance = Instance { readiness, ..configured.clone() };

        let is_own = |selection: &&Selection| selection.service == configured.service.name();
        let Some(selection) = entry.selection.as_ref().filter(is_own) else {
            return (!self.is_unselected).then_some(instance);
        };
        let offer = selection.offer.as_ref()?;

        let port = |offered| self.port(&configured.default_port, offered);
        if let Some(default_port) = port(&offer.default_port) {
            instance.default_port = default_port;
            instance.further_ports = offer.further_ports.iter().filter_map(port).collect();
        }
        Some(instance)
    }

    /// The health check stays at the configured port, because readiness applies to the whole pod.
    fn port(&self, configured: &InstancePort, offered: &OfferedPort) -> Option<InstancePort> {
        let Target::Program { address, source } = configured.target else { return None };
        if !self.targets.contains(&offered.target) {
            return None;
        }

        let mut health = if offered.protocol == Protocol::Udp { None } else { configured.health.clone() };
        if let Some(health) = &mut health
            && offered.target != address.port()
        {
            health.port.get_or_insert(address.port());
        }

        Some(InstancePort {
            name: offered.port_name.clone(),
            number: offered.port,
            protocol: offered.protocol,
            target: Target::Program { address: SocketAddr::new(address.ip(), offered.target), source },
            health,
            ..configured.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The client ports and targets of `app`, which was configured with the port 8080.
    fn ports(targets: &[u16], selection: Value) -> Option<Vec<(u16, u16)>> {
        ports_of(&OwnPod { targets: targets.into(), ..OwnPod::default() }, selection)
    }

    fn ports_of(pod: &OwnPod, selection: Value) -> Option<Vec<(u16, u16)>> {
        let port = InstancePort::new(8080, Protocol::Detect, ([127, 0, 0, 1], 8080).into());
        let configured = Instance::new("app.shop".parse().unwrap(), "app-1".parse().unwrap(), port);

        let entry = PodEntry { is_ready: false, selection: serde_json::from_value(selection).unwrap() };
        let instance = pod.instance(&configured, &entry, &None)?;
        assert_eq!(instance.readiness, Readiness::Ready);

        let all = [instance.default_port].into_iter().chain(instance.further_ports);
        Some(all.map(|port| (port.number, port.address().unwrap().port())).collect())
    }

    #[test]
    fn pod_is_withdrawn_only_by_the_selector_of_its_own_service() {
        assert_eq!(ports(&[], json!({"service": "app"})), None);
        assert_eq!(ports(&[], json!({"service": "other"})), Some(vec![(8080, 8080)]));
        assert_eq!(ports(&[], Value::Null), Some(vec![(8080, 8080)]));
    }

    #[test]
    fn later_service_gives_its_ports_if_the_pod_declares_their_targets() {
        let further =
            [(90, 9090), (22, 22)].map(|(port, target)| json!({"port": port, "target": target, "protocol": "tcp"}));
        let offer = json!({
            "name": "app", "port": 80, "target": 8080, "protocol": "http", "further_ports": further, "ignores_readiness": false,
        });
        let selection = json!({"service": "app", "offer": offer});

        assert_eq!(ports(&[8080, 9090], selection.clone()), Some(vec![(80, 8080), (90, 9090)]));
        assert_eq!(ports(&[], selection), Some(vec![(8080, 8080)]));
    }

    #[test]
    fn worker_and_restricted_pod_offer_nothing_without_the_webhook() {
        assert_eq!(ports_of(&OwnPod { is_unselected: true, ..OwnPod::default() }, Value::Null), None);
        assert_eq!(ports_of(&OwnPod { awaits_rules: true, ..OwnPod::default() }, Value::Null), None);
    }
}
