//! The bounded table of all edges.
//!
//! An edge has the counters of the traffic from one calling service to one called service, in one direction.

use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_history::{HangingCalls, MAX_HANGING_GROUPS};
use starling_proto::{ErrorCode, ServiceName};

use crate::{Direction, Edge, EdgeKey, RequestRecord};

/// Maximum number of separate edges. Further ones are counted together with destination `other`.
const MAX_EDGES: usize = 1_000;
/// Maximum number of edges to services that no node offers. Clients can invent any number of names.
const MAX_UNKNOWN_EDGES: usize = 50;

/// All edges of this node. Each request looks one up, so the list is replaced as a whole when an edge is added:
/// lookups need no lock and no copy.
#[derive(Debug, Default)]
pub struct Edges {
    /// Sorted as in [`position`].
    known: ArcSwap<Vec<Arc<Edge>>>,
    /// Edges that were created for a service that no node offered. Locked while `known` is replaced.
    unknown: Mutex<Vec<Weak<Edge>>>,
}

impl Edges {
    /// The edge of a request; created if new.
    #[must_use]
    pub fn edge(&self, direction: Direction, src: Option<&ServiceName>, dst: &ServiceName) -> Arc<Edge> {
        self.find_or_add(direction, src, dst, true)
    }

    /// The edge of a finished request.
    pub(crate) fn of_record(&self, record: &RequestRecord) -> Arc<Edge> {
        let is_offered = record.error != Some(ErrorCode::NoSuchService);
        self.find_or_add(record.direction, record.src.as_ref(), &record.dst, is_offered)
    }

    fn find_or_add(
        &self,
        direction: Direction,
        src: Option<&ServiceName>,
        dst: &ServiceName,
        is_offered: bool,
    ) -> Arc<Edge> {
        let known = self.known.load();
        match position(&known, direction, src, Some(dst)) {
            Ok(at) => known[at].clone(),
            Err(_) => self.add(EdgeKey { direction, src: src.cloned(), dst: Some(dst.clone()) }, is_offered),
        }
    }

    /// All edges.
    pub fn all(&self) -> Vec<Arc<Edge>> {
        self.known.load().to_vec()
    }

    pub(crate) fn hanging_calls(&self) -> Vec<HangingCalls> {
        let edges = self.all();
        let outbound = edges.iter().filter(|edge| edge.key.direction == Direction::Outbound);
        outbound.flat_map(|edge| edge.hanging_calls()).take(MAX_HANGING_GROUPS).collect()
    }

    /// Removes idle edges, but only once a limit is reached. Until then, counters are never reset.
    pub(crate) fn remove_idle(&self, is_idle: impl Fn(&Edge) -> bool) {
        let mut unknown = self.unknown.lock();
        let known = self.known.load();
        unknown.retain(|edge| edge.strong_count() > 0);

        let is_unknown = |edge: &Arc<Edge>| unknown.iter().any(|other| other.as_ptr() == Arc::as_ptr(edge));
        let is_removed = |edge: &Arc<Edge>| {
            (known.len() >= MAX_EDGES || (unknown.len() >= MAX_UNKNOWN_EDGES && is_unknown(edge))) && is_idle(edge)
        };
        if known.iter().any(is_removed) {
            self.known.store(Arc::new(known.iter().filter(|edge| !is_removed(edge)).cloned().collect()));
        }
    }

    #[cold]
    fn add(&self, mut key: EdgeKey, is_offered: bool) -> Arc<Edge> {
        let mut unknown = self.unknown.lock();
        let known = self.known.load();

        let mut found = position(&known, key.direction, key.src.as_ref(), key.dst.as_ref());
        if found.is_err() && (known.len() >= MAX_EDGES || (!is_offered && unknown.len() >= MAX_UNKNOWN_EDGES)) {
            key = EdgeKey { direction: key.direction, src: None, dst: None };
            found = position(&known, key.direction, None, None);
        }

        match found {
            Ok(at) => known[at].clone(),
            Err(at) => {
                let edge = Arc::new(Edge::new(key));
                if !is_offered && edge.key.dst.is_some() {
                    unknown.push(Arc::downgrade(&edge));
                }
                let mut edges = known.to_vec();
                edges.insert(at, edge.clone());
                self.known.store(Arc::new(edges));
                edge
            }
        }
    }
}

/// Position of an edge in the list, or where to insert it.
fn position(
    known: &[Arc<Edge>],
    direction: Direction,
    src: Option<&ServiceName>,
    dst: Option<&ServiceName>,
) -> Result<usize, usize> {
    known.binary_search_by(|edge| {
        let key = &edge.key;
        key.dst.as_ref().cmp(&dst).then_with(|| key.src.as_ref().cmp(&src)).then_with(|| key.direction.cmp(&direction))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::testing::record;

    fn service(name: &str) -> ServiceName {
        name.parse().unwrap()
    }

    #[test]
    fn edge_is_created_once() {
        let edges = Edges::default();
        let web = service("web");
        let orders = service("orders");
        let first = edges.edge(Direction::Outbound, Some(&web), &orders);
        assert!(Arc::ptr_eq(&first, &edges.edge(Direction::Outbound, Some(&web), &orders)));
        for (direction, src, dst) in [
            (Direction::Inbound, Some(&web), &orders),
            (Direction::Outbound, None, &orders),
            (Direction::Outbound, Some(&orders), &orders),
            (Direction::Outbound, Some(&web), &web),
        ] {
            assert!(!Arc::ptr_eq(&first, &edges.edge(direction, src, dst)));
        }
        assert_eq!(edges.all().len(), 5);
    }

    #[test]
    fn edges_over_the_limit_are_counted_together() {
        let edges = Edges::default();
        for n in 0..MAX_EDGES {
            _ = edges.edge(Direction::Outbound, None, &service(&format!("s{n}")));
        }
        let beyond = edges.edge(Direction::Outbound, None, &service("one-more"));
        assert_eq!((beyond.key.dst_label(), beyond.key.src_label()), ("other".into(), "unknown".into()));
        assert!(Arc::ptr_eq(&beyond, &edges.edge(Direction::Outbound, Some(&service("web")), &service("two-more"))));
        assert_eq!(edges.all().len(), MAX_EDGES + 1);
    }

    #[test]
    fn invented_names_leave_room_for_services() {
        let edges = Edges::default();
        let invented = |name: &str| {
            let record = RequestRecord { dst: service(name), error: Some(ErrorCode::NoSuchService), ..record() };
            edges.of_record(&record).key.dst_label()
        };
        let separate = (0..2 * MAX_EDGES).filter(|n| invented(&format!("s{n}")) != "other").count();
        assert_eq!(separate, MAX_UNKNOWN_EDGES);
        assert_eq!(edges.of_record(&record()).key.dst, Some(record().dst));
        // The next tick notices that they are gone.
        (0..2).for_each(|_| edges.remove_idle(|_| true));
        assert_eq!(edges.all().len(), 2, "the service and `other` stay");
        assert_eq!(invented("typo"), "typo");
    }

    #[test]
    fn idle_edges_make_room_at_the_limit() {
        let edges = Edges::default();
        let add = |n: usize| edges.edge(Direction::Outbound, None, &service(&format!("s{n}"))).key.dst_label();
        (1..MAX_EDGES).for_each(|n| drop(add(n)));
        edges.remove_idle(|_| true);
        add(0);
        assert_eq!(edges.all().len(), MAX_EDGES);
        edges.remove_idle(|edge| edge.key.dst_label() == "s7");
        assert_eq!([add(MAX_EDGES), add(MAX_EDGES + 1)], ["s1000", "other"]);
    }
}
