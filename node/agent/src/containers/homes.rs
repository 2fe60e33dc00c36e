//! The containers that a declared home excludes, and where their Compose names lead (decision 97).
//!
//! A call to the Compose name of a running copy is meant for that copy, as in `pg_restore --clean -h db`. So the name leads
//! to the home only while none of its containers runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use starling_containers::{Container, Inventory, Project, as_label};
use starling_host::dns::AliasTarget;
use starling_proto::{Homes, Place, ServiceName};

use super::compose_names::compose_name;

/// The services whose declared home leaves this host out.
#[derive(Debug, Default)]
pub(super) struct Exclusions(BTreeSet<ServiceName>);

impl Exclusions {
    pub(super) fn new(homes: &Homes, node: &str) -> Self {
        let place = Place::Host(node.to_owned());
        let elsewhere = homes.iter().filter(|(_, home)| !home.contains(&place));
        Self(elsewhere.map(|(service, _)| service.clone()).collect())
    }

    pub(super) fn contains(&self, service: &ServiceName) -> bool {
        self.0.contains(service)
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.0.iter()
    }

    /// The targets of the excluded Compose names in the project of `caller`.
    ///
    /// The agent also resolves the name of a running copy, because the engine forgets the name sooner than the rules could
    /// change.
    pub(super) fn names_for(&self, caller: &Container, inventory: &Inventory) -> BTreeMap<String, AliasTarget> {
        let Some((project_name, _)) = caller.compose_service() else { return BTreeMap::new() };
        let Some(project) = inventory.projects.get(project_name) else { return BTreeMap::new() };

        let mut targets = BTreeMap::new();
        for (name, service) in self.names_in(project) {
            // Only the engine knows whether another container with that name runs.
            let mut other_names = caller.networks.iter().filter_map(|network| inventory.other_names.get(&network.name));
            if other_names.any(|names| names.contains(&name)) {
                continue;
            }

            let target = if leads_home(&name, &service, project_name, inventory) {
                AliasTarget::Name(service.into())
            } else {
                let copies = running(&name, project_name, inventory);
                AliasTarget::Addresses(copies.filter_map(|copy| address_for(caller, copy)).collect())
            };
            targets.insert(name, target);
        }
        targets
    }

    /// The excluded service in `depends_on` of `caller` whose Compose name does not lead to its home, because a copy runs or
    /// is about to. That is known before the copy is an instance.
    pub(super) fn started_dependency(&self, caller: &Container, inventory: &Inventory) -> Option<ServiceName> {
        let (project_name, _) = caller.compose_service()?;
        let mut names = self.names_in(inventory.projects.get(project_name)?).into_iter();

        let is_started = |(name, service): &(String, ServiceName)| {
            caller.dependencies().any(|dependency| dependency.eq_ignore_ascii_case(name))
                && !leads_home(name, service, project_name, inventory)
        };
        names.find(is_started).map(|(_, service)| service)
    }

    /// The Compose names of a project that lead to a home, and whose lookups the host can hold back without delaying those
    /// of another container.
    pub(super) fn names_to_hold(&self, project_name: &str, inventory: &Inventory) -> BTreeSet<String> {
        let Some(project) = inventory.projects.get(project_name) else { return BTreeSet::new() };
        let is_shared = |name: &String| {
            project.shared_names.contains(name) || inventory.other_names.values().any(|names| names.contains(name))
        };

        let mut names = self.names_in(project);
        names.retain(|name, service| leads_home(name, service, project_name, inventory) && !is_shared(name));
        names.into_keys().collect()
    }

    /// The Compose names of the excluded containers, each with its service.
    ///
    /// Only the name of the service itself counts. Another one, such as `db-restore`, means that very container, even on a
    /// host without a container named `db`.
    fn names_in(&self, project: &Project) -> BTreeMap<String, ServiceName> {
        if self.0.is_empty() {
            return BTreeMap::new();
        }

        let named =
            project.containers.iter().filter_map(|container| compose_name(container).zip(container.own_service()));
        named.filter(|(name, service)| self.contains(service) && as_label(name) == service.name()).collect()
    }
}

/// Whether all containers with this Compose name belong to `service`, and none of them runs or is about to.
fn leads_home(name: &str, service: &ServiceName, project_name: &str, inventory: &Inventory) -> bool {
    let Some(project) = inventory.projects.get(project_name) else { return false };

    let mut copies = project.containers.iter().filter(|container| has_name(container, name));
    copies.all(|copy| copy.own_service().as_ref() == Some(service) && !project.launching.contains(&copy.id))
        && running(name, project_name, inventory).next().is_none()
}

/// The running containers with this Compose name, in any state. They include those that are not in the mesh, and those
/// whose end the connector has not reported, because the engine may be restarting them.
fn running<'i>(name: &str, project_name: &str, inventory: &'i Inventory) -> impl Iterator<Item = &'i Container> {
    inventory.containers.values().filter(move |container| {
        container.compose_service().is_some_and(|(project, _)| project == project_name) && has_name(container, name)
    })
}

fn has_name(container: &Container, name: &str) -> bool {
    compose_name(container).is_some_and(|own| own == name)
}

fn address_for(caller: &Container, copy: &Container) -> Option<Ipv4Addr> {
    copy.networks_shared_with(caller).next().map(|network| network.address.addr())
}

#[cfg(test)]
mod tests {
    use starling_containers::{Lifecycle, Network};
    use starling_proto::Home;

    use super::*;

    /// The exclusions of host `a`.
    fn exclusions(home: Home) -> Exclusions {
        Exclusions::new(&[("db.shop".parse().unwrap(), home)].into(), "a")
    }

    fn home_on(host: &str) -> Exclusions {
        exclusions(Home::Places([host.parse().unwrap()].into()))
    }

    /// A container of the project `shop`, whose address ends in `number`.
    fn container(name: &str, number: u8, labels: &[(&str, &str)]) -> Container {
        let usual =
            [("starling.enable", "true"), ("com.docker.compose.project", "shop"), ("com.docker.compose.service", name)];
        let network = Network {
            name: "net".to_owned(),
            address: format!("10.0.0.{number}/24").parse().unwrap(),
            gateway: None,
            is_internal: false,
            is_isolated: false,
        };
        Container {
            id: number.to_string(),
            labels: usual.iter().chain(labels).map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            networks: vec![network],
            ..Container::default()
        }
    }

    fn db() -> Container {
        container("db", 2, &[])
    }

    fn inventory(running: &[Container], stopped: &[Container]) -> Inventory {
        let project = Project { containers: [running, stopped].concat(), ..Project::default() };
        Inventory {
            containers: running.iter().map(|container| (container.key(), container.clone())).collect(),
            projects: [("shop".to_owned(), project)].into(),
            ..Inventory::default()
        }
    }

    fn target(exclusions: &Exclusions, inventory: &Inventory, name: &str) -> Option<AliasTarget> {
        exclusions.names_for(&container("web", 9, &[]), inventory).remove(name)
    }

    fn home() -> AliasTarget {
        AliasTarget::Name("db.shop".parse().unwrap())
    }

    fn addresses(numbers: &[u8]) -> AliasTarget {
        AliasTarget::Addresses(numbers.iter().map(|number| Ipv4Addr::new(10, 0, 0, *number)).collect())
    }

    #[test]
    fn name_of_a_stopped_copy_leads_to_the_home_only_if_that_leaves_this_host_out() {
        let stopped = inventory(&[], &[db()]);

        for elsewhere in [home_on("b"), home_on("shop/db")] {
            assert_eq!(target(&elsewhere, &stopped, "db"), Some(home()));
            assert_eq!(Vec::from_iter(elsewhere.names_to_hold("shop", &stopped)), ["db"]);
        }
        for here in [home_on("a"), exclusions(Home::Anywhere), Exclusions::default()] {
            assert_eq!(target(&here, &stopped, "db"), None);
            assert!(here.names_to_hold("shop", &stopped).is_empty());
        }
    }

    #[test]
    fn name_stays_with_a_running_copy_in_any_state() {
        let stopped_replica = [container("db", 3, &[])];

        for (copy, expected) in [
            (db(), addresses(&[2])),
            (Container { lifecycle: Lifecycle::NotReady, ..db() }, addresses(&[2])),
            (Container { lifecycle: Lifecycle::Stopping, ..db() }, addresses(&[2])),
            (container("db", 2, &[("starling.port", "typo")]), addresses(&[2])),
            (container("db", 2, &[("starling.service", "Typo")]), addresses(&[2])),
            (container("db", 2, &[("starling.enable", "false")]), addresses(&[2])),
            (Container { networks: Vec::new(), ..db() }, addresses(&[])),
        ] {
            let inventory = inventory(&[copy], &stopped_replica);

            assert_eq!(target(&home_on("b"), &inventory, "db"), Some(expected), "{inventory:?}");
            assert!(home_on("b").names_to_hold("shop", &inventory).is_empty());
        }
    }

    #[test]
    fn name_of_a_copy_that_is_about_to_run_leads_nowhere() {
        let mut inventory = inventory(&[], &[db()]);
        inventory.projects.get_mut("shop").unwrap().launching.insert(db().id);

        assert_eq!(target(&home_on("b"), &inventory, "db"), Some(addresses(&[])));
    }

    #[test]
    fn dependency_holds_its_caller_as_soon_as_it_is_about_to_run() {
        let web = container("web", 9, &[("com.docker.compose.depends_on", "db:service_started:false")]);
        let mut inventory = inventory(&[], &[db()]);
        assert_eq!(home_on("b").started_dependency(&web, &inventory), None);

        inventory.projects.get_mut("shop").unwrap().launching.insert(db().id);
        assert_eq!(home_on("b").started_dependency(&web, &inventory), "db.shop".parse().ok());
        assert_eq!(home_on("a").started_dependency(&web, &inventory), None);
    }

    #[test]
    fn one_off_container_and_another_project_do_not_keep_the_name() {
        let one_off = container("db", 3, &[("com.docker.compose.oneoff", "True")]);
        let of_blog = container("db", 4, &[("com.docker.compose.project", "blog")]);
        let mut inventory = inventory(&[one_off], &[db()]);
        inventory.containers.insert(of_blog.key(), of_blog);

        assert_eq!(target(&home_on("b"), &inventory, "db"), Some(home()));
    }

    #[test]
    fn second_name_never_leads_to_the_home() {
        let restore = container("db-restore", 3, &[("starling.service", "db.shop")]);

        for stopped in [vec![restore.clone(), db()], vec![restore]] {
            let inventory = inventory(&[], &stopped);

            assert_eq!(target(&home_on("b"), &inventory, "db-restore"), None);
            assert!(!home_on("b").names_to_hold("shop", &inventory).contains("db-restore"));
        }
    }

    #[test]
    fn name_that_another_container_has_as_its_alias_is_left_to_the_engine() {
        let mut inventory = inventory(&[], &[db()]);
        inventory.other_names.insert("net".to_owned(), ["db".to_owned()].into());

        assert_eq!(target(&home_on("b"), &inventory, "db"), None);
        assert!(home_on("b").names_to_hold("shop", &inventory).is_empty());
    }

    #[test]
    fn lookups_of_a_name_that_another_project_shares_are_not_held() {
        let mut inventory = inventory(&[], &[db()]);
        inventory.projects.get_mut("shop").unwrap().shared_names.insert("db".to_owned());

        assert_eq!(target(&home_on("b"), &inventory, "db"), Some(home()));
        assert!(home_on("b").names_to_hold("shop", &inventory).is_empty());
    }
}
