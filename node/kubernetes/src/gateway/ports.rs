//! Gives each import a port of the gateway. A port must never pass from one import to another: kube-proxy learns of the
//! change later, and would send calls to the wrong service.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use starling_proto::NodeId;

use super::{Import, Slice, slice_key};
use crate::api::Objects;

/// Below the ports that Linux gives to outgoing connections.
const PORTS: Range<u16> = 10_000..30_000;

/// Returns the imports by port. An import keeps the port in its `written` slice, or else its `previous` one. If two replicas
/// have written one port for two imports, neither keeps it.
pub(super) fn assign(
    imports: Vec<Import>,
    written: &Objects<Slice>,
    previous: &BTreeMap<u16, Import>,
) -> BTreeMap<u16, Import> {
    let mut published = BTreeSet::new();
    let mut contested = BTreeSet::new();
    for entry in written.values().flat_map(|slice| slice.ports.iter().flatten()) {
        if !published.insert(entry.port) {
            contested.insert(entry.port);
        }
    }

    let mut assigned = BTreeMap::new();
    for import in imports {
        let is_free = |port: &u16| !published.contains(port) && !assigned.contains_key(port);
        let port = written_port(&import, written)
            .filter(|port| PORTS.contains(port) && !contested.contains(port))
            .or_else(|| previous.iter().find(|(_, known)| **known == import).map(|(port, _)| *port).filter(is_free))
            .or_else(|| candidates(&import).find(|port| is_free(port) && !previous.contains_key(port)));

        if let Some(port) = port {
            assigned.insert(port, import);
        } else {
            tracing::warn!(namespace = import.service.0, service = import.service.1, "the gateway has no port left");
        }
    }
    assigned
}

fn written_port(import: &Import, written: &Objects<Slice>) -> Option<u16> {
    let ports = written.get(&slice_key(&import.service))?.ports.as_ref()?;
    ports.iter().find(|entry| entry.name == import.port_name).map(|entry| entry.port)
}

/// All ports, from one that depends on the import's name, so that the replicas choose alike.
fn candidates(import: &Import) -> impl Iterator<Item = u16> {
    let (namespace, service) = &import.service;
    let hash = NodeId::from_public_key(format!("{namespace}/{service}/{}", import.port_name).as_bytes());
    let start = usize::from(u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]])) % PORTS.len();
    PORTS.cycle().skip(start).take(PORTS.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::wanted_slices;

    /// These imports have the same first candidate port.
    const COLLIDING: [&str; 2] = ["billing-137", "web"];

    fn import(name: &str) -> Import {
        Import {
            service: ("default".to_owned(), name.to_owned()),
            port_name: String::new(),
            target: (name.to_owned(), 80),
        }
    }

    fn slices(assigned: &BTreeMap<u16, Import>) -> Objects<Slice> {
        let replicas = Objects::from([((String::new(), String::new()), Slice::default())]);
        wanted_slices(assigned, &replicas).into_iter().map(|(service, slice)| (slice_key(&service), slice)).collect()
    }

    fn alone(name: &str) -> BTreeMap<u16, Import> {
        assign(vec![import(name)], &Objects::new(), &BTreeMap::new())
    }

    #[test]
    fn import_keeps_its_port_when_a_colliding_one_comes_or_goes() {
        let before = alone("web");
        let port = *before.keys().next().unwrap();
        assert!(alone("billing-137").contains_key(&port));

        let mut both = assign(COLLIDING.map(import).into(), &slices(&before), &BTreeMap::new());
        assert_eq!(both, assign(COLLIDING.map(import).into(), &Objects::new(), &before), "the watch lags");

        let after = assign(vec![import("billing-137")], &slices(&both), &BTreeMap::new());
        assert_eq!(both.remove(&port), Some(import("web")));
        assert_eq!(after, both);
    }

    #[test]
    fn port_in_two_slices_serves_neither_import() {
        let written = COLLIDING.iter().flat_map(|name| slices(&alone(name))).collect();
        let [first, second] = COLLIDING.map(|name| assign(COLLIDING.map(import).into(), &written, &alone(name)));

        assert_eq!(first, second);
        assert_eq!(first.len(), 2);
        assert!(alone("web").keys().all(|port| !first.contains_key(port)));
    }
}
