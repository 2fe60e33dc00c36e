//! The names of virtual hosts and their programs, which are known before the hosts start.

use std::collections::BTreeSet;

use crate::hosts_file::{AGENT, ServiceSpec};
use crate::selection::{HostFilter, Selections};

/// All virtual hosts, by zone and number.
#[derive(Debug, Clone)]
pub struct Layout(pub(crate) Vec<PlannedHost>);

#[derive(Debug, Clone)]
pub(crate) struct PlannedHost {
    pub(crate) name: String,
    pub(crate) zone: String,
    /// The agent, and the services.
    pub(crate) programs: Vec<String>,
}

impl Layout {
    /// `hosts`: the name and the zone of each host.
    pub(crate) fn new(hosts: impl IntoIterator<Item = (String, String)>, services: &[ServiceSpec]) -> Self {
        let plan = |(name, zone): (String, String)| {
            let own = services.iter().filter(|service| service.runs_on(&name, &zone)).map(ServiceSpec::program_name);
            let programs = [AGENT.to_owned()].into_iter().chain(own).collect();
            PlannedHost { name, zone, programs }
        };
        Self(hosts.into_iter().map(plan).collect())
    }

    /// The names of all hosts and zones.
    pub(crate) fn places(&self) -> BTreeSet<&str> {
        self.0.iter().flat_map(|host| [&*host.name, &*host.zone]).collect()
    }

    /// The hosts that a filter includes before any `select` step has run.
    pub(crate) fn select(&self, filter: HostFilter<'_>) -> Vec<&PlannedHost> {
        self.0.iter().filter(|host| filter.includes((&host.name, &host.zone), &Selections::default())).collect()
    }
}
