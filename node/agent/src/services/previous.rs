//! Bridges a restart with the services that this node knew before.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use starling_gossip::{Services, View};
use starling_proto::departure::{STORED_ENDPOINT_TTL, STORED_MEMBER_TTL};
use starling_proto::{Endpoint, NodeId, ServiceName};

/// Services that other hosts offered before this node restarted. They are used until their hosts are seen again.
#[derive(Debug)]
pub(super) struct PreviousServices {
    services: Arc<Services>,
    /// When each member was seen for the first time since the start. The time in which the catalog loads does not count.
    seen: BTreeMap<NodeId, Instant>,
    has_loaded: bool,
    /// The last result, and the services of the view that it was made from.
    last: Option<(Arc<Services>, Arc<Services>)>,
}

impl PreviousServices {
    pub(super) const fn new(services: Arc<Services>) -> Self {
        Self { services, seen: BTreeMap::new(), has_loaded: false, last: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// The services of the view, and those of members that have not returned yet.
    pub(super) fn merge(&mut self, view: &View, now: Instant) -> Arc<Services> {
        if self.services.is_empty() {
            return Arc::clone(&view.services);
        }

        for (node, member) in &view.members {
            if *node != view.this {
                let seen = self.seen.entry(*node).or_insert(now);
                if view.is_loading && !self.has_loaded {
                    *seen = now;
                }
                // A member that left or is down offers nothing. Backdate it, so that its stored endpoints expire now.
                if !member.state.is_up() {
                    *seen = now.checked_sub(STORED_ENDPOINT_TTL).unwrap_or(now);
                }
            }
        }
        self.has_loaded |= !self.seen.is_empty() && !view.is_loading;

        let is_in_view = |endpoint: &Endpoint| {
            let known = view.services.get(&endpoint.key.service);
            known.is_some_and(|known| known.binary_search_by(|other| other.key.cmp(&endpoint.key)).is_ok())
        };
        // Once the first other member has been known for `STORED_MEMBER_TTL`, all stored endpoints are dropped.
        let has_mesh = self.seen.values().min().is_some_and(|first| now >= *first + STORED_MEMBER_TTL);
        let is_missing = |endpoint: &&Endpoint| {
            // An outdated node gets no policies, and would serve calls that a later one denies.
            if view.outdated.contains_key(&endpoint.key.node) {
                return false;
            }

            let seen = self.seen.get(&endpoint.key.node);
            !has_mesh && !is_in_view(endpoint) && seen.is_none_or(|seen| now < *seen + STORED_ENDPOINT_TTL)
        };
        let missing_endpoints = |(name, endpoints): (&ServiceName, &Arc<[Endpoint]>)| {
            let missing: Arc<[Endpoint]> = if endpoints.iter().all(|endpoint| is_missing(&endpoint)) {
                Arc::clone(endpoints)
            } else {
                endpoints.iter().filter(is_missing).cloned().collect()
            };
            (!missing.is_empty()).then(|| (name.clone(), missing))
        };
        let missing: Services = self.services.iter().filter_map(missing_endpoints).collect();

        // Reuse the last result if neither of its inputs has changed.
        if let Some((result, from)) = &self.last
            && missing == *self.services
            && Arc::ptr_eq(from, &view.services)
        {
            return Arc::clone(result);
        }

        let mut services = Services::clone(&view.services);
        for (name, endpoints) in &missing {
            let all = services.get(name).map(|known| known.iter().chain(endpoints.iter()).cloned().collect());
            services.insert(name.clone(), all.unwrap_or_else(|| Arc::clone(endpoints)));
        }
        let services = if missing.is_empty() { Arc::clone(&view.services) } else { Arc::new(services) };

        self.services = Arc::new(missing);
        self.last = (!self.is_empty()).then(|| (Arc::clone(&services), Arc::clone(&view.services)));
        services
    }
}
