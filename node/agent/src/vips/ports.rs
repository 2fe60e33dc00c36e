//! The ports at the virtual IP of a service or an instance.

use std::collections::BTreeMap;

use starling_proto::{MeshName, Port, Services};

/// The order in which ports get a socket if there are not enough for all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// A default port of a service.
    Default,
    /// A further port of a service.
    Further,
    /// Any port of an instance.
    Instance,
    /// A port of an instance that is not in the catalog now.
    MissingInstance,
}

pub(super) type Ports = BTreeMap<Port, Priority>;

/// Empty if nobody offers the name.
pub(super) fn offered(services: &Services, name: &MeshName) -> Ports {
    let mut ports = Ports::new();
    for default in services.get(&name.service).into_iter().flat_map(|endpoints| endpoints.iter()) {
        match &name.instance {
            Some(instance) if *instance == default.instance => {
                ports.extend(default.all_ports().map(|endpoint| (endpoint.client_port(), Priority::Instance)));
            }
            Some(_) => {}
            None => {
                ports.insert(default.client_port(), Priority::Default);
                for further in &*default.further_ports {
                    ports.entry(further.client_port()).or_insert(Priority::Further);
                }
            }
        }
    }
    ports
}
