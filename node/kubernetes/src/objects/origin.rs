//! The facts that decide whether the pods of a Service share calls with other instances: the annotation for replicas, and a
//! second name from `also-serves` (decision 97).

use serde::{Deserialize, Serialize};
use starling_proto::{REPLICATED_LABEL, ServiceName};

use super::{EXPORT, Metadata, Namespace, Offer, Offers, Pod, Service};
use crate::api::Objects;

/// Annotation of a Service: a further service of the mesh that its pods offer.
const ALSO_SERVES: &str = "starling.mesh/also-serves";
/// Annotation of a namespace: the namespaces whose Services may name its services in [`ALSO_SERVES`].
const SERVED_FROM: &str = "starling.mesh/served-from";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OfferOrigin {
    pub(crate) is_replicated: bool,
    /// Set only in a stored plan of 0.4.0, and read only by its migration.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_own_data: bool,
    pub(crate) also_serves: Option<ServiceName>,
}

impl Metadata {
    pub(crate) fn is_replicated(&self) -> bool {
        self.annotation(REPLICATED_LABEL).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }
}

impl Service {
    /// Whether its pods may have other data than the service's instances elsewhere.
    pub(crate) fn may_have_data(&self) -> bool {
        !self.spec.selector.is_empty() && !self.metadata.is_replicated()
    }

    /// The valid name in its annotation `also-serves`.
    pub(crate) fn second_name(&self) -> Option<ServiceName> {
        self.metadata.annotation(ALSO_SERVES)?.parse().ok()
    }

    pub(crate) fn has_second_name(&self) -> bool {
        self.metadata.annotation(ALSO_SERVES).is_some()
    }

    /// Its annotations that only node agents follow.
    pub(crate) fn agent_annotations(&self) -> Vec<&'static str> {
        let annotations = [self.has_second_name().then_some(ALSO_SERVES), self.is_exported().then_some(EXPORT)];
        annotations.into_iter().flatten().collect()
    }
}

impl Offer {
    /// Whether a first-seen home applies to the offer.
    pub(crate) fn may_be_database(&self) -> bool {
        [&self.default_port].into_iter().chain(&self.further_ports).any(|port| port.protocol.may_be_opaque())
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
            is_replicated: of_service.into_iter().chain(pod.map(|pod| &pod.metadata)).any(Metadata::is_replicated),
            has_own_data: false,
            also_serves,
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

    fn service(port: &Value, annotations: &Value) -> Service {
        let metadata = json!({"name": "db", "namespace": "shop", "annotations": annotations});
        let service = json!({"metadata": metadata, "spec": {"selector": {"app": "db"}, "ports": [port]}});
        from_manifest(&service).unwrap()
    }

    fn offers(port: &Value, annotations: &Value) -> Offers {
        let service = service(port, annotations);
        let pod = from_manifest(&json!({"metadata": {"labels": {"app": "db"}}})).unwrap();
        NamespaceServices::new(vec![&service], &DefaultPorts::default()).offers_of(&pod).unwrap()
    }

    #[test]
    fn only_an_unreplicated_service_with_a_selector_may_have_data() {
        let port = json!({"port": 27017});
        let mut database = service(&port, &Value::Null);
        assert!(database.may_have_data());
        assert!(!service(&port, &json!({REPLICATED_LABEL: "true"})).may_have_data());

        database.spec.selector.clear();
        assert!(!database.may_have_data());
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
