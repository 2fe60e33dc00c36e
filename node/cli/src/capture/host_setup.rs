//! Host settings that need root, and that services use even while the agent is stopped: hosts entries and source addresses.

use std::{fs, io};

use serde::Serialize;
use starling_config::Config;
use starling_host::capture::node_sources;
use starling_host::hosts_file;
use starling_identity::ca::name::NODE_CERTIFICATE;
use starling_identity::certificate_name;

use crate::failure::{Exit, Failure};

/// The result of [`install`].
#[derive(Default, Serialize)]
pub(super) struct HostSetup {
    hosts_entries: Vec<String>,
    source_range: Option<String>,
    /// The steps that failed. They are not errors, because the other services of the host need the capture regardless.
    warnings: Vec<String>,
}

impl HostSetup {
    pub(super) fn lines(&self) -> impl Iterator<Item = (&'static str, String)> {
        let entries = self.hosts_entries.iter().map(|name| ("hosts", format!("{name} is in {}", hosts_file::PATH)));
        let range = self.source_range.iter().map(|range| ("sources", format!("{range} is routed to this host")));
        entries.chain(range).chain(self.warnings.iter().map(|warning| ("warning", warning.clone())))
    }
}

/// `config` is `None` on a host without a configuration.
pub(super) fn install(config: Option<Config>) -> HostSetup {
    let mut setup = HostSetup::default();
    match config.map_or_else(|| Ok(Vec::new()), write_hosts_entries) {
        Ok(names) => setup.hosts_entries = names,
        Err(error) => setup.warnings.push(format!("{} cannot be updated: {error}", hosts_file::PATH)),
    }

    // The route does not depend on the configuration, because services are also registered later.
    match node_sources::install() {
        Ok(()) => setup.source_range = Some(node_sources::RANGE.to_string()),
        Err(error) => setup.warnings.push(format!("the agent's source addresses cannot be routed: {error}")),
    }
    setup
}

/// Returns the names of the entries.
fn write_hosts_entries(mut config: Config) -> io::Result<Vec<String>> {
    // The certificate is not verified, because the clock may not be set this early at boot.
    let certificate = fs::read_to_string(config.identity.dir.join(NODE_CERTIFICATE)).unwrap_or_default();
    if let Some(name) = certificate_name(&certificate) {
        config.node.name = name;
    }

    let entries = config.hosts_entries();
    hosts_file::update(hosts_file::PATH.as_ref(), &entries)?;
    Ok(entries.into_iter().map(|entry| entry.name).collect())
}

/// Removes the hosts entries and the route of the source addresses. Attempts both, even if one fails.
pub(super) fn remove() -> Result<(), Failure> {
    let failed =
        |what: &str, error: io::Error| Failure::new(Exit::Failed, format!("cannot remove {what}: {error}"), "");

    let entries = hosts_file::update(hosts_file::PATH.as_ref(), &[]);
    node_sources::remove().map_err(|error| failed("the route of the source addresses", error))?;
    entries.map_err(|error| failed("the entries in /etc/hosts", error))
}
