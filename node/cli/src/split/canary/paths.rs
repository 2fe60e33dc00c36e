//! Polls the attempts of both versions by path. Members do not share paths, so the key that signs the release reads them.

use std::collections::{BTreeMap, BTreeSet};

use starling_admin::MeshSearch;
use starling_apply::{Canary, InstanceSet};
use starling_history::{Missing, PathCounts};
use starling_proto::Finding;

use super::evidence::Endpoints;
use crate::output;

pub(super) struct Paths {
    search: MeshSearch,
    /// The hosts that a warning has named.
    reported: BTreeSet<String>,
}

impl Paths {
    pub(super) const fn new(search: MeshSearch) -> Self {
        Self { search, reported: BTreeSet::new() }
    }

    /// The paths of the canary and of the old version in the last seconds, on the hosts of these endpoints.
    pub(super) async fn poll(&mut self, canary: &Canary, endpoints: &Endpoints, seconds: u64) -> [PathCounts; 2] {
        let nodes = endpoints.iter().flatten().map(|endpoint| endpoint.node.as_str()).collect();
        let services: BTreeSet<_> = canary.old.iter().chain([&canary.new]).map(|set| &set.service).collect();

        let mut tables = BTreeMap::new();
        for service in services {
            // An error is ignored here, because the poll of the totals already reports an agent that does not respond.
            let Ok(found) = self.search.version_paths(service, seconds, &nodes).await else { continue };
            found.missing.into_iter().for_each(|missing| self.warn(missing));
            tables.insert(service, found.items);
        }

        let sum = |sets: &[InstanceSet]| {
            let mut sums = PathCounts::new();
            for set in sets {
                let tables = tables.get(&set.service).into_iter().flatten();
                let of_set = tables.filter(|table| set.version.is_none() || table.version == set.version);
                for (path, counts) in of_set.flat_map(|table| &table.paths) {
                    sums.entry(path.clone()).or_default().add(counts);
                }
            }
            sums
        };
        [sum(std::slice::from_ref(&canary.new)), sum(&canary.old)]
    }

    fn warn(&mut self, Missing { node, reason }: Missing) {
        let warning = format!("host {node} does not report its paths, so only its totals are compared: {reason}");
        if self.reported.insert(node) {
            output::report(&Finding::warning(warning));
        }
    }
}
