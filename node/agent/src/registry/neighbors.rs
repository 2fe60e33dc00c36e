//! Finds the containers that would use a held copy on their host (decision 97). No I/O.
//!
//! A held copy still serves the calls to its Compose name. Requests that reach its callers through the mesh would thus write
//! to the wrong data, so those callers are held too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_containers::Container;
use starling_proto::{Hold, MeshName, PUBLIC_LABEL, ServiceName};
use tokio::time::Instant;

use super::holds::Review;
use super::instance::Instance;

/// The networks that all containers get by default. They have no DNS names, so sharing one says nothing.
const DEFAULT_NETWORKS: [&str; 2] = ["bridge", "podman"];
/// Time for which the callers of a copy stay held after its end, because its name still leads to its address. Longer than the
/// interval of reviews.
const RELEASE_DELAY: Duration = Duration::from_secs(4);

/// The position of a container among those of its host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Neighborhood {
    /// The Compose project and service.
    compose: Option<(String, String)>,
    /// The Compose services in `depends_on`.
    dependencies: BTreeSet<String>,
    networks: BTreeSet<String>,
    /// The project calls the service by another Compose name, as it calls `db` and not `db-restore`.
    pub(crate) is_second_name: bool,
    /// The service of a container in `depends_on` that a declared home excludes, and that runs or is about to.
    pub(crate) excluded_dependency: Option<ServiceName>,
}

impl Neighborhood {
    pub(crate) fn of(container: &Container) -> Self {
        let networks = container.networks.iter().filter(|network| !network.is_isolated);
        let networks = networks.filter(|network| !DEFAULT_NETWORKS.contains(&network.name.as_str()));

        Self {
            compose: container.compose_service().map(|(project, name)| (project.to_owned(), name.to_owned())),
            dependencies: container.dependencies().map(str::to_owned).collect(),
            networks: networks.map(|network| network.name.clone()).collect(),
            is_second_name: false,
            excluded_dependency: None,
        }
    }

    fn shares_project_with(&self, other: &Self) -> bool {
        self.compose.as_ref().zip(other.compose.as_ref()).is_some_and(|((own, _), (other, _))| own == other)
    }

    fn depends_on(&self, other: &Self) -> bool {
        self.shares_project_with(other)
            && other.compose.as_ref().is_some_and(|(_, name)| self.dependencies.contains(name))
    }
}

/// A container with the facts that decide whether it uses another one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Neighbor<'n> {
    pub(crate) service: &'n ServiceName,
    pub(crate) position: &'n Neighborhood,
    pub(crate) is_public: bool,
    pub(crate) has_storage: bool,
    /// Its service gets TCP connections that are not HTTP.
    pub(crate) has_connections: bool,
}

impl<'n> Neighbor<'n> {
    /// `None` unless the instance is a container.
    pub(super) fn of(instance: &'n Instance, has_connections: bool) -> Option<Self> {
        Some(Self {
            service: &instance.service,
            position: instance.neighborhood.as_ref()?,
            is_public: instance.labels.contains_key(PUBLIC_LABEL),
            has_storage: instance.has_storage,
            has_connections,
        })
    }

    /// Whether this container may call `copy` at its address or Compose name.
    pub(crate) fn may_use(&self, copy: &Self) -> bool {
        if self.service == copy.service || self.position.networks.is_disjoint(&copy.position.networks) {
            return false;
        }
        if self.position.depends_on(copy.position) {
            return true;
        }

        // A held web container must not take the real database with it.
        let is_database = self.has_storage && self.has_connections && !self.is_public;
        if is_database || copy.position.is_second_name || copy.position.depends_on(self.position) {
            return false;
        }

        // Sites of different projects share a network only with their reverse proxy, and do not call each other.
        self.position.shares_project_with(copy.position) || copy.has_connections
    }
}

/// The containers that are held because they may use a held copy.
#[derive(Debug, Default)]
pub(super) struct Callers(BTreeMap<MeshName, Cause>);

#[derive(Debug)]
struct Cause {
    copy: ServiceName,
    last_seen: Instant,
}

impl Callers {
    /// Each container with the service of its copy.
    pub(super) fn all(&self) -> impl Iterator<Item = (&MeshName, &ServiceName)> {
        self.0.iter().map(|(name, cause)| (name, &cause.copy))
    }

    /// Follows the holds of a review. `was_offered`: whether a container is older than this review.
    pub(super) fn update(
        &mut self,
        containers: &[(MeshName, Neighbor<'_>)],
        review: &Review,
        was_offered: impl Fn(&MeshName) -> bool,
        now: Instant,
    ) {
        let mut before = std::mem::take(&mut self.0);
        let is_held = |(name, copy): &&(MeshName, Neighbor<'_>)| {
            review.held.get(name).is_some_and(|hold| *hold > Hold::Connections || copy.has_connections)
        };
        let copies: Vec<_> = containers.iter().filter(is_held).collect();

        for (name, container) in containers {
            // Most new containers with a volume are released at once, so they interrupt no container that serves.
            let is_serving = was_offered(name) && !before.contains_key(name);
            let used = copies.iter().find(|(copy_name, copy)| {
                container.may_use(copy) && !(is_serving && review.preliminary.contains(copy_name))
            });

            let copy = used.map(|(_, copy)| copy.service).or(container.position.excluded_dependency.as_ref());
            let has_just_ended = |cause: &Cause| {
                now < cause.last_seen + RELEASE_DELAY && containers.iter().all(|(other, _)| other.service != cause.copy)
            };
            let cause = match copy {
                Some(copy) => Some(Cause { copy: copy.clone(), last_seen: now }),
                None => before.remove(name).filter(has_just_ended),
            };

            if let Some(cause) = cause {
                tracing::debug!(instance = %name, copy = %cause.copy, "holding a container with the copy that it may use");
                self.0.insert(name.clone(), cause);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Case {
        service: ServiceName,
        position: Neighborhood,
        is_database: bool,
    }

    /// `name` is `PROJECT/SERVICE`. The services `db` and `cache` have a volume and get TCP connections.
    fn container(name: &str, network: &str, dependencies: &[&str]) -> Case {
        let (project, name) = name.split_once('/').unwrap();
        let position = Neighborhood {
            compose: Some((project.to_owned(), name.to_owned())),
            dependencies: dependencies.iter().map(|name| (*name).to_owned()).collect(),
            networks: [network.to_owned()].into(),
            is_second_name: name == "db-restore",
            excluded_dependency: None,
        };
        let service = format!("{name}.{project}").parse().unwrap();
        Case { service, position, is_database: ["db", "cache"].contains(&name) }
    }

    fn neighbor(case: &Case) -> Neighbor<'_> {
        let Case { service, position, is_database } = case;
        Neighbor { service, position, is_public: false, has_storage: *is_database, has_connections: *is_database }
    }

    #[test]
    fn preliminary_hold_of_a_copy_withdraws_no_container_that_serves() {
        let cases = [container("shop/db", "shop", &[]), container("shop/web", "shop", &["db"])];
        let containers = cases.each_ref().map(|case| (MeshName::from(case.service.clone()), neighbor(case)));
        let copy = &containers[0].0;

        for (is_preliminary, is_serving, is_held) in [(true, true, false), (true, false, true), (false, true, true)] {
            let mut review = Review { held: [(copy.clone(), Hold::Service)].into(), ..Review::default() };
            if is_preliminary {
                review.preliminary.insert(copy.clone());
            }

            let mut callers = Callers::default();
            callers.update(&containers, &review, |_| is_serving, Instant::now());
            assert_eq!(callers.all().count() == 1, is_held);
        }
    }

    #[test]
    fn caller_is_released_with_its_copy_at_once_and_after_its_end_a_moment_later() {
        let cases = [container("shop/db", "shop", &[]), container("shop/web", "shop", &["db"])];
        let containers = cases.each_ref().map(|case| (MeshName::from(case.service.clone()), neighbor(case)));
        let held = Review { held: [(containers[0].0.clone(), Hold::Service)].into(), ..Review::default() };
        let start = Instant::now();

        for (running, delay, is_held) in [
            (&containers[..], Duration::ZERO, false),
            (&containers[1..], Duration::ZERO, true),
            (&containers[1..], RELEASE_DELAY, false),
        ] {
            let mut callers = Callers::default();
            callers.update(&containers, &held, |_| true, start);
            callers.update(running, &Review::default(), |_| true, start + delay);
            assert_eq!(callers.all().count() == 1, is_held, "{delay:?}");
        }
    }

    #[test]
    fn only_possible_callers_of_a_copy_are_held_with_it() {
        let db = || container("shop/db", "shop", &[]);

        for (caller, copy, expected) in [
            (container("shop/web", "shop", &["db"]), db(), true),
            (container("shop/nginx", "shop", &["web"]), db(), true),
            (container("shop/nginx", "front", &[]), db(), false),
            (container("blog/web", "shop", &[]), db(), true),
            (container("shop/cache", "shop", &[]), db(), false),
            (container("shop/cache", "shop", &["db"]), db(), true),
            (db(), container("shop/web", "shop", &[]), false),
            (container("shop/api", "shop", &[]), container("shop/web", "shop", &["api"]), false),
            (container("shop/api", "shop", &[]), container("shop/wiki", "shop", &[]), true),
            (container("blog/web", "proxy", &[]), container("shop/web", "proxy", &[]), false),
            (container("shop/web", "shop", &["db"]), container("shop/db-restore", "shop", &[]), false),
            (db(), db(), false),
        ] {
            assert_eq!(neighbor(&caller).may_use(&neighbor(&copy)), expected, "{} {}", caller.service, copy.service);
        }
    }
}
