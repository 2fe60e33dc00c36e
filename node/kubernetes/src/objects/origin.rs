//! Decides whether the pods of a Service share calls with other instances. That depends on their data, and on a second
//! name from `also-serves` (decision 97).

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_proto::{REPLICATED_LABEL, ServiceName, is_database_port, may_be_database};

use super::{Metadata, Namespace, Offer, Offers, Pod, Service};
use crate::api::Objects;

/// Annotation of a Service: a further service of the mesh that its pods offer.
const ALSO_SERVES: &str = "starling.mesh/also-serves";
/// Annotation of a namespace: the namespaces whose Services may name its services in [`ALSO_SERVES`].
const SERVED_FROM: &str = "starling.mesh/served-from";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OfferOrigin {
    /// Creation time of the offer's Service; the epoch if there is no Service.
    created: Timestamp,
    pub(crate) is_replicated: bool,
    /// The offer is a database with storage, which must not join an established database.
    pub(crate) has_own_data: bool,
    pub(crate) also_serves: Option<ServiceName>,
}

impl Metadata {
    fn is_replicated(&self) -> bool {
        self.annotation(REPLICATED_LABEL).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    fn created(&self) -> Timestamp {
        self.creation_timestamp.as_ref().and_then(|text| text.parse().ok()).unwrap_or_default()
    }
}

impl Service {
    /// Whether this Service is a new database, whose calls stay in the cluster even before it has a pod.
    /// [`Offers::mark_databases`] explains `pooled_before`.
    pub(crate) fn is_new_database(&self, pooled_before: Timestamp) -> bool {
        let mut ports = self.ports().filter(|port| !port.mesh_protocol().is_http());
        let is_new = !self.metadata.is_replicated() && self.metadata.created() >= pooled_before;
        is_new && !self.spec.selector.is_empty() && ports.any(|port| is_database_port(port.port))
    }
}

impl Offer {
    fn ports(&self) -> impl Iterator<Item = u16> {
        [&self.default_port].into_iter().chain(&self.further_ports).map(|port| port.port)
    }

    pub(crate) fn may_be_database(&self) -> bool {
        may_be_database(self.default_port.protocol, self.ports())
    }

    /// The offer's names in the mesh, if its pod is in this namespace.
    pub(crate) fn services(&self, namespace: &str) -> impl Iterator<Item = ServiceName> + use<> {
        ServiceName::try_new(namespace, &self.name).into_iter().chain(self.origin.also_serves.clone())
    }
}

impl Offers {
    /// Reads the annotations of an offer's pod and Service.
    pub(super) fn origin(&mut self, offer: &Offer, pod: Option<&Pod>, service: Option<&Service>) -> OfferOrigin {
        let of_service = service.map(|service| &service.metadata);
        let text = if offer.is_alias { None } else { of_service.and_then(|metadata| metadata.annotation(ALSO_SERVES)) };
        let also_serves = text.and_then(|text| {
            let parsed = text.parse::<ServiceName>();
            parsed.map_err(|error| self.warnings.push(format!("{ALSO_SERVES} of {}: {error}", offer.name))).ok()
        });

        OfferOrigin {
            created: of_service.map(Metadata::created).unwrap_or_default(),
            is_replicated: of_service.into_iter().chain(pod.map(|pod| &pod.metadata)).any(Metadata::is_replicated),
            has_own_data: false,
            also_serves,
        }
    }

    /// Marks the offers that have data of their own. Services created before `pooled_before` are exempt, because they
    /// may already share calls with other instances.
    ///
    /// A pod at a usual database port counts even without a volume, because it then stores data in its container.
    pub(crate) fn mark_databases(&mut self, has_volume: bool, pooled_before: Timestamp) {
        for offer in &mut self.services {
            let has_storage = has_volume || offer.ports().any(is_database_port);
            let is_new = offer.origin.created >= pooled_before || offer.origin.also_serves.is_some();
            offer.origin.has_own_data = offer.may_be_database() && has_storage && is_new;
        }
    }

    /// Drops each `also-serves` name that the target namespace has not granted. Otherwise any namespace could take the
    /// calls of another.
    pub(crate) fn check_second_names(&mut self, namespace: &str, namespaces: &Objects<Namespace>) {
        let is_granted = |other: &str| {
            let granting = namespaces.get(&(String::new(), other.to_owned()));
            let list = granting.and_then(|granting| granting.metadata.annotation(SERVED_FROM)).unwrap_or_default();
            other == namespace || list.split(',').any(|granted| granted.trim() == namespace)
        };

        for offer in &mut self.services {
            let also_serves = &mut offer.origin.also_serves;
            also_serves.take_if(|other| other.namespace() == namespace && other.name() == offer.name);

            if let Some(other) = also_serves.take_if(|other| !is_granted(other.namespace())) {
                let remedy = if namespaces.contains_key(&(String::new(), other.namespace().to_owned())) {
                    format!("annotate the namespace {} with {SERVED_FROM}={namespace}", other.namespace())
                } else {
                    format!("the cluster has no namespace {}; write NAME or NAME.NAMESPACE", other.namespace())
                };
                self.warnings.push(format!("Service {}: it does not serve {other}; {remedy}", offer.name));
            }
        }
    }

    /// A sidecar's certificate names only its own service.
    pub(crate) fn drop_second_names(&mut self) {
        for offer in &mut self.services {
            if offer.origin.also_serves.take().is_some() {
                self.warnings.push(format!("{ALSO_SERVES} of {} is ignored: it needs a node agent", offer.name));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::{DefaultPorts, NamespaceServices, from_manifest};

    const CREATED: &str = "2026-06-01T00:00:00Z";

    fn offers(port: &Value, annotations: &Value) -> Offers {
        let metadata =
            json!({"name": "db", "namespace": "shop", "creationTimestamp": CREATED, "annotations": annotations});
        let service = json!({"metadata": metadata, "spec": {"selector": {"app": "db"}, "ports": [port]}});
        let service = from_manifest(&service).unwrap();
        let pod = from_manifest(&json!({"metadata": {"labels": {"app": "db"}}})).unwrap();
        NamespaceServices::new(vec![&service], &DefaultPorts::default()).offers_of(&pod).unwrap()
    }

    #[test]
    fn database_has_its_own_data_unless_it_is_older_than_the_upgrade() {
        let cases = [
            (json!({"port": 5432}), false, Timestamp::UNIX_EPOCH, true),
            (json!({"port": 5432}), true, Timestamp::MAX, false),
            (json!({"name": "tcp", "port": 7000}), true, Timestamp::UNIX_EPOCH, true),
            (json!({"name": "tcp", "port": 7000}), false, Timestamp::UNIX_EPOCH, false),
            (json!({"port": 8080}), true, Timestamp::UNIX_EPOCH, false),
        ];

        for (port, has_volume, pooled_before, expected) in cases {
            let mut offers = offers(&port, &Value::Null);
            offers.mark_databases(has_volume, pooled_before);
            assert_eq!(offers.services[0].origin.has_own_data, expected, "{port} {has_volume} {pooled_before}");
        }
    }

    #[test]
    fn second_name_needs_the_grant_of_its_namespace() {
        let names = |granted: &str| {
            let namespace = from_manifest(&json!({"metadata": {"annotations": {SERVED_FROM: granted}}})).unwrap();
            let mut offers = offers(&json!({"port": 5432}), &json!({ALSO_SERVES: "db"}));
            offers.check_second_names("shop", &[((String::new(), "default".to_owned()), namespace)].into());

            let names: Vec<_> = offers.services[0].services("shop").map(|name| name.to_string()).collect();
            (names.join(" "), offers.warnings.len())
        };

        assert_eq!(names("bank, shop"), ("db.shop db".to_owned(), 0));
        assert_eq!(names("shopping"), ("db.shop".to_owned(), 1));
    }
}
