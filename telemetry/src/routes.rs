use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_proto::{ErrorCode, ServiceName};

use super::RequestRecord;
use super::route::{Direction, Route, RouteKey};

/// Maximum number of separate routes. Further ones are counted together with destination `other`.
pub(crate) const MAX_ROUTES: usize = 1_000;
/// Maximum number of routes to services that no node offers. Clients can invent any number of names.
const MAX_UNKNOWN_ROUTES: usize = 50;

/// All routes of this node. Each request looks one up, so the list is replaced as a whole when a route is added:
/// lookups need no lock and no copy.
#[derive(Debug, Default)]
pub struct Routes {
    /// Sorted as in [`place`].
    known: ArcSwap<Vec<Arc<Route>>>,
    /// Routes that were created for a service that no node offered. Locked while `known` is replaced.
    unknown: Mutex<Vec<Weak<Route>>>,
}

impl Routes {
    /// The route of a request; created if new.
    #[must_use]
    pub fn route(&self, direction: Direction, src: Option<&ServiceName>, dst: &ServiceName) -> Arc<Route> {
        self.find_or_add(direction, src, dst, true)
    }

    /// The route of a finished request.
    pub(crate) fn of_record(&self, record: &RequestRecord) -> Arc<Route> {
        let is_offered = record.error != Some(ErrorCode::NoSuchService);
        self.find_or_add(record.direction, record.src.as_ref(), &record.dst, is_offered)
    }

    fn find_or_add(
        &self,
        direction: Direction,
        src: Option<&ServiceName>,
        dst: &ServiceName,
        is_offered: bool,
    ) -> Arc<Route> {
        let known = self.known.load();
        match place(&known, direction, src, Some(dst)) {
            Ok(at) => known[at].clone(),
            Err(_) => self.add(RouteKey { direction, src: src.cloned(), dst: Some(dst.clone()) }, is_offered),
        }
    }

    /// All routes.
    pub fn all(&self) -> Vec<Arc<Route>> {
        self.known.load().to_vec()
    }

    /// Makes room for new routes once a limit is reached. Before that, counters are never reset.
    pub(crate) fn remove_idle(&self, is_idle: impl Fn(&Route) -> bool) {
        let mut unknown = self.unknown.lock();
        let known = self.known.load();
        unknown.retain(|route| route.strong_count() > 0);
        let is_unknown = |route: &Arc<Route>| unknown.iter().any(|other| other.as_ptr() == Arc::as_ptr(route));
        let is_removed = |route: &Arc<Route>| {
            (known.len() >= MAX_ROUTES || (unknown.len() >= MAX_UNKNOWN_ROUTES && is_unknown(route))) && is_idle(route)
        };
        if known.iter().any(is_removed) {
            self.known.store(Arc::new(known.iter().filter(|route| !is_removed(route)).cloned().collect()));
        }
    }

    #[cold]
    fn add(&self, mut key: RouteKey, is_offered: bool) -> Arc<Route> {
        let mut unknown = self.unknown.lock();
        let known = self.known.load();
        let mut found = place(&known, key.direction, key.src.as_ref(), key.dst.as_ref());
        if found.is_err() && (known.len() >= MAX_ROUTES || (!is_offered && unknown.len() >= MAX_UNKNOWN_ROUTES)) {
            key = RouteKey { direction: key.direction, src: None, dst: None };
            found = place(&known, key.direction, None, None);
        }
        match found {
            Ok(at) => known[at].clone(),
            Err(at) => {
                let route = Arc::new(Route::new(key));
                if !is_offered && route.key.dst.is_some() {
                    unknown.push(Arc::downgrade(&route));
                }
                let mut routes = known.to_vec();
                routes.insert(at, route.clone());
                self.known.store(Arc::new(routes));
                route
            }
        }
    }
}

/// Position of a route in the list, or where to insert it.
fn place(
    known: &[Arc<Route>],
    direction: Direction,
    src: Option<&ServiceName>,
    dst: Option<&ServiceName>,
) -> Result<usize, usize> {
    known.binary_search_by(|route| {
        let key = &route.key;
        key.dst.as_ref().cmp(&dst).then_with(|| key.src.as_ref().cmp(&src)).then_with(|| key.direction.cmp(&direction))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::record;

    fn service(name: &str) -> ServiceName {
        name.parse().unwrap()
    }

    #[test]
    fn route_is_created_once() {
        let routes = Routes::default();
        let (web, orders) = (service("web"), service("orders"));
        let first = routes.route(Direction::Outbound, Some(&web), &orders);
        assert!(Arc::ptr_eq(&first, &routes.route(Direction::Outbound, Some(&web), &orders)));
        for (direction, src, dst) in [
            (Direction::Inbound, Some(&web), &orders),
            (Direction::Outbound, None, &orders),
            (Direction::Outbound, Some(&orders), &orders),
            (Direction::Outbound, Some(&web), &web),
        ] {
            assert!(!Arc::ptr_eq(&first, &routes.route(direction, src, dst)));
        }
        assert_eq!(routes.all().len(), 5);
    }

    #[test]
    fn routes_over_the_limit_are_counted_together() {
        let routes = Routes::default();
        for n in 0..MAX_ROUTES {
            _ = routes.route(Direction::Outbound, None, &service(&format!("s{n}")));
        }
        let beyond = routes.route(Direction::Outbound, None, &service("one-more"));
        assert_eq!((beyond.key.dst_label(), beyond.key.src_label()), ("other".into(), "unknown".into()));
        assert!(Arc::ptr_eq(&beyond, &routes.route(Direction::Outbound, Some(&service("web")), &service("two-more"))));
        assert_eq!(routes.all().len(), MAX_ROUTES + 1);
    }

    #[test]
    fn invented_names_leave_room_for_services() {
        let routes = Routes::default();
        let invented = |name: &str| {
            let record = RequestRecord { dst: service(name), error: Some(ErrorCode::NoSuchService), ..record() };
            routes.of_record(&record).key.dst_label()
        };
        let separate = (0..2 * MAX_ROUTES).filter(|n| invented(&format!("s{n}")) != "other").count();
        assert_eq!(separate, MAX_UNKNOWN_ROUTES);
        assert_eq!(routes.of_record(&record()).key.dst, Some(record().dst));
        // The next tick notices that they are gone.
        (0..2).for_each(|_| routes.remove_idle(|_| true));
        assert_eq!(routes.all().len(), 2, "the service and `other` stay");
        assert_eq!(invented("typo"), "typo");
    }

    #[test]
    fn idle_routes_make_room_at_the_limit() {
        let routes = Routes::default();
        let add = |n: usize| routes.route(Direction::Outbound, None, &service(&format!("s{n}"))).key.dst_label();
        (1..MAX_ROUTES).for_each(|n| drop(add(n)));
        routes.remove_idle(|_| true);
        add(0);
        assert_eq!(routes.all().len(), MAX_ROUTES);
        routes.remove_idle(|route| route.key.dst_label() == "s7");
        assert_eq!([add(MAX_ROUTES), add(MAX_ROUTES + 1)], ["s1000", "other"]);
    }
}
