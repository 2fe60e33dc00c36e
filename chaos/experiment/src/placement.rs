//! The hosts of each service before the first fault. They determine which calls a partition affects.

use std::collections::{BTreeMap, BTreeSet};

use starling_admin::{Client, ClientError};
use starling_routes::Links;

#[derive(Debug, Default)]
pub(crate) struct Placement {
    /// The zone of each host.
    pub(crate) zones: BTreeMap<String, String>,
    /// The hosts of each service.
    pub(crate) hosts: BTreeMap<String, BTreeSet<String>>,
}

impl Placement {
    pub(crate) async fn read(client: &Client) -> Result<Self, ClientError> {
        let zones = client.members().await?.into_iter().map(|member| (member.name, member.zone)).collect();

        let mut hosts = BTreeMap::new();
        for service in client.services().await? {
            let endpoints = match client.endpoints(&service.name).await {
                Err(ClientError::NotFound(_)) => continue,
                endpoints => endpoints?,
            };
            hosts.insert(service.name.to_string(), endpoints.into_iter().map(|endpoint| endpoint.node).collect());
        }
        Ok(Self { zones, hosts })
    }

    /// Whether a service has an instance on the other side of a fault from its caller.
    pub(crate) fn is_across(&self, links: &Links, caller: &str, service: &str) -> bool {
        if service.parse().is_ok_and(|service| links.cuts_import(&service)) {
            return true;
        }

        let zone = |host: &str| self.zones.get(host).map_or("", String::as_str);
        let mut hosts = self.hosts.get(service).into_iter().flatten();
        hosts.any(|host| links.separates((caller, zone(caller)), (host, zone(host))))
    }
}
