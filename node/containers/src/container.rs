//! A running container, and how it is read from the inspection of an engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::{fmt, fs};

use ipnet::Ipv4Net;
use jiff::Timestamp;
use nix::sys::signal::Signal;
use serde::{Deserialize, Deserializer, Serialize};
use starling_host::capture::InboundRules;
use starling_host::loopback::source_address;

use crate::mounts::Mount;

/// The start of Starling's labels.
pub const LABEL_PREFIX: &str = "starling.";
const COMPOSE_LABEL_PREFIX: &str = "com.docker.compose.";
/// Characters of an id that tell containers apart, as in `docker ps`.
const SHORT_ID: usize = 12;
/// The number that Docker uses for this signal.
const SIGRTMIN: i32 = 34;

/// The names that the engine's DNS server knows in each network, in lower case. Stopped containers keep theirs.
pub type NetworkNames = BTreeMap<String, BTreeSet<String>>;

/// One run of a container. After a restart it has another key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContainerKey(String);

impl ContainerKey {
    /// The part that all runs of a container share. By default, that is its host name.
    pub fn short_id(&self) -> &str {
        self.0.split('-').next().unwrap_or_default()
    }
}

impl fmt::Display for ContainerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A running container with a label of Starling.
///
/// The connector stores it across its own upgrade, so the fields that were added after 0.2c have defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The engine's id.
    pub id: String,
    /// Container name, such as `shop-orders-1`.
    pub name: String,
    /// Pid of the main process.
    pub pid: i32,
    /// Start of the main process, in clock ticks since boot. Distinguishes it from a later process with the same pid.
    pub start_ticks: Option<u64>,
    /// When the container was created. A restart does not change it.
    #[serde(default)]
    pub created: Timestamp,
    /// When the main process started.
    pub started: Timestamp,
    /// The labels of Starling and of Compose. Others may contain secrets.
    pub labels: BTreeMap<String, String>,
    /// The ports that the container exposes, such as `8080/tcp`.
    pub exposed_ports: Vec<String>,
    /// Whether it takes requests.
    pub lifecycle: Lifecycle,
    /// The container is not ready only because its health check has no result yet.
    #[serde(default)]
    pub is_unchecked: bool,
    /// `HostConfig.NetworkMode`, such as `bridge`, `host` or `container:ID`.
    pub network_mode: String,
    /// The networks in which it has an IPv4 address, sorted by name.
    pub networks: Vec<Network>,
    /// The number of the signal that stops it.
    pub stop_signal: i32,
    /// The host's paths of the volumes and directories that it may write to.
    #[serde(default)]
    pub volumes: BTreeSet<String>,
    /// Whether it has a volume, or a writable directory of the host. `None` for a container that was not inspected,
    /// and in stored data of 0.4.0 or earlier.
    pub storage: Option<bool>,
}

/// The state of a container whose process runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifecycle {
    /// The container passes its health check, or has none.
    #[default]
    Ready,
    /// The container does not pass its health check, or is paused.
    NotReady,
    /// The container has received its stop signal.
    Stopping,
}

/// The end of a container's main process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// Only its id, name and labels are known.
    pub container: Container,
    /// The exit code.
    pub code: i32,
    /// The container had received its stop signal.
    pub was_stopped: bool,
    /// The kernel has killed one of its processes for lack of memory.
    pub is_out_of_memory: bool,
}

/// The address of a container in one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Name of the network.
    pub name: String,
    /// The container's address, with the prefix length of the network.
    pub address: Ipv4Net,
    /// Missing in some internal networks.
    pub gateway: Option<Ipv4Addr>,
    /// The network has no route to other networks.
    #[serde(default)]
    pub is_internal: bool,
    /// Containers in the network may not call each other (`enable_icc=false`).
    #[serde(default)]
    pub is_isolated: bool,
}

impl Network {
    /// The address of this host in the network, if it has one.
    pub fn host_address(&self) -> Option<Ipv4Addr> {
        match source_address((self.address.addr(), 9).into())? {
            IpAddr::V4(source) if self.address.contains(&source) => Some(source),
            _ => None,
        }
    }
}

impl Container {
    /// A container known only from a listing or an event. It may not be running.
    pub(crate) fn named(id: &str, name: &str, mut labels: BTreeMap<String, String>) -> Self {
        labels.retain(|key, _| is_own_label(key) || key.starts_with(COMPOSE_LABEL_PREFIX));
        Self { id: id.to_owned(), name: name.trim_start_matches('/').to_owned(), labels, ..Self::default() }
    }

    /// The key of this run.
    pub fn key(&self) -> ContainerKey {
        let id: String = self.id.chars().filter(char::is_ascii_alphanumeric).take(SHORT_ID).collect();
        ContainerKey(format!("{id}-{}", self.pid))
    }

    /// The Compose project and service.
    pub fn compose_service(&self) -> Option<(&str, &str)> {
        compose_label(&self.labels, "project").zip(compose_label(&self.labels, "service"))
    }

    /// The Compose services that it names in `depends_on`.
    pub fn dependencies(&self) -> impl Iterator<Item = &str> {
        // The label has the form `db:service_healthy:false,cache:service_started:false`.
        let entries = compose_label(&self.labels, "depends_on").unwrap_or_default().split(',');
        entries.filter_map(|entry| entry.split(':').next()).filter(|name| !name.is_empty())
    }

    /// Whether `docker compose run` has started it, with another command than that of its service.
    pub fn is_one_off(&self) -> bool {
        is_one_off(&self.labels)
    }

    /// Whether it keeps data when it is replaced. If that is unknown, any volume counts.
    pub fn has_storage(&self) -> bool {
        self.storage.unwrap_or(!self.volumes.is_empty())
    }

    /// The networks in which `caller` may reach this container.
    pub fn networks_shared_with(&self, caller: &Self) -> impl Iterator<Item = &Network> {
        self.networks.iter().filter(|network| caller.is_on(network) && !network.is_isolated)
    }

    fn is_on(&self, network: &Network) -> bool {
        self.networks.iter().any(|own| own.name == network.name && own.address.contains(&network.address.addr()))
    }

    /// Builds the rules that block these ports for everyone except the agent.
    pub fn inbound_rules(&self, shut_ports: BTreeSet<u16>) -> InboundRules {
        InboundRules {
            shut_ports,
            node: self.networks.iter().filter_map(Network::host_address).map(IpAddr::V4).collect(),
            networks: self.networks.iter().map(|network| network.address.trunc()).collect(),
            ..InboundRules::default()
        }
    }

    /// Whether this signal asks the container to stop.
    ///
    /// `SIGTERM` and `SIGINT` always count, because `docker stop --signal` may send another signal than the configured one.
    /// Signals that also have other uses do not count.
    pub(crate) fn is_stopped_by(&self, signal: i32) -> bool {
        [self.stop_signal, Signal::SIGTERM as i32, Signal::SIGINT as i32].contains(&signal)
    }

    /// Applies the stop signal. A container that fails its health check stays as it is, so that it never counts as healthy.
    pub(crate) fn drain(&mut self) {
        if self.lifecycle == Lifecycle::Ready || self.is_unchecked {
            self.lifecycle = Lifecycle::Stopping;
        }
    }

    /// Keeps a run ready that has passed its health check. After a restart with live restore, Docker forgets the result.
    pub(crate) fn keep_passed_check(&mut self, before: &Self) {
        if self.is_unchecked && before.lifecycle == Lifecycle::Ready && before.started == self.started {
            self.is_unchecked = false;
            self.lifecycle = Lifecycle::Ready;
        }
    }

    /// Whether its main process still exists.
    pub(crate) fn is_running(&self) -> bool {
        self.start_ticks.is_some() && self.start_ticks == start_ticks(self.pid)
    }
}

pub(crate) fn compose_label<'l>(labels: &'l BTreeMap<String, String>, key: &str) -> Option<&'l str> {
    labels.get(&format!("{COMPOSE_LABEL_PREFIX}{key}")).map(String::as_str)
}

/// The name of its Compose service, unless it is a one-off container, which does not get that name.
pub(crate) fn service_alias(labels: &BTreeMap<String, String>) -> Option<&str> {
    if is_one_off(labels) { None } else { compose_label(labels, "service") }
}

fn is_one_off(labels: &BTreeMap<String, String>) -> bool {
    compose_label(labels, "oneoff").is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// The start time of a process in clock ticks since boot: field 22 in `proc_pid_stat(5)`.
///
/// Field 2, the name, may contain spaces and parentheses. So the fields are counted from field 3, after the last `)`.
fn start_ticks(pid: i32) -> Option<u64> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    str::from_utf8(after_name).ok()?.split_ascii_whitespace().nth(22 - 3)?.parse().ok()
}

/// Whether this is a container label of Starling. Labels with a slash, such as `starling.mesh/inject`, belong to
/// Kubernetes.
pub(crate) fn is_own_label(key: &str) -> bool {
    key.starts_with(LABEL_PREFIX) && !key.contains('/')
}

/// Deserializes `null` as the default value, because engines write `null` for an empty list or map.
pub(crate) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(input: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

/// The response of `/containers/ID/json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Inspection {
    id: String,
    name: String,
    #[serde(default)]
    created: String,
    state: State,
    config: Config,
    host_config: HostConfig,
    network_settings: NetworkSettings,
    #[serde(default, deserialize_with = "or_default")]
    mounts: Vec<Mount>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    status: String,
    pid: i32,
    started_at: String,
    #[serde(default, deserialize_with = "or_default")]
    health: Health,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Health {
    status: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    exposed_ports: serde_json::Map<String, serde_json::Value>,
    stop_signal: serde_json::Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    network_mode: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NetworkSettings {
    #[serde(deserialize_with = "or_default")]
    pub(crate) networks: BTreeMap<String, Attachment>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Attachment {
    #[serde(rename = "IPAddress")]
    address: String,
    #[serde(rename = "IPPrefixLen")]
    prefix_len: u8,
    #[serde(rename = "Gateway")]
    gateway: String,
    #[serde(rename = "Aliases", deserialize_with = "or_default")]
    aliases: Vec<String>,
}

impl NetworkSettings {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.networks.values().filter_map(|attachment| attachment.address.parse().ok())
    }
}

impl Inspection {
    pub(crate) fn names(&self) -> NetworkNames {
        let service = service_alias(&self.config.labels);
        let own = [self.name.trim_start_matches('/')].into_iter().chain(service);

        let names = |attachment: &Attachment| {
            own.clone().chain(attachment.aliases.iter().map(String::as_str)).map(str::to_ascii_lowercase).collect()
        };
        self.network_settings
            .networks
            .iter()
            .map(|(network, attachment)| (network.clone(), names(attachment)))
            .collect()
    }

    /// Returns `None` if the container does not run, or has no label of Starling. Its networks count as internal until they
    /// are inspected.
    pub(crate) fn into_container(self) -> Option<Container> {
        let Self { id, name, created, state, config, host_config, network_settings, mounts } = self;
        if state.pid <= 0 || !config.labels.keys().any(|key| is_own_label(key)) {
            return None;
        }

        let lifecycle = match (&*state.status, &*state.health.status) {
            ("running", "starting" | "unhealthy") | ("paused", _) => Lifecycle::NotReady,
            ("running", _) => Lifecycle::Ready,
            ("stopping", _) => Lifecycle::Stopping,
            _ => return None,
        };

        let networks = network_settings.networks.into_iter().filter_map(|(name, attachment)| {
            let address = Ipv4Net::new(attachment.address.parse().ok()?, attachment.prefix_len).ok()?;
            Some(Network {
                name,
                address,
                gateway: attachment.gateway.parse().ok(),
                is_internal: true,
                is_isolated: false,
            })
        });

        Some(Container {
            pid: state.pid,
            start_ticks: start_ticks(state.pid),
            created: created.parse().unwrap_or_default(),
            started: state.started_at.parse().unwrap_or_default(),
            exposed_ports: config.exposed_ports.keys().cloned().collect(),
            lifecycle,
            is_unchecked: state.status == "running" && state.health.status == "starting",
            network_mode: host_config.network_mode,
            networks: networks.collect(),
            stop_signal: signal_number(config.stop_signal.as_str().unwrap_or_default()),
            volumes: mounts.iter().filter_map(Mount::writable_directory).map(str::to_owned).collect(),
            storage: Some(mounts.iter().any(Mount::is_storage)),
            ..Container::named(&id, &name, config.labels)
        })
    }
}

/// Reads `3`, `QUIT`, `SIGQUIT` or `SIGRTMIN+3`.
fn signal_number(text: &str) -> i32 {
    let name = format!("SIG{}", text.to_ascii_uppercase().trim_start_matches("SIG"));
    if let Some(offset) = name.strip_prefix("SIGRTMIN") {
        return SIGRTMIN + i32::from(offset.parse::<u8>().unwrap_or(0));
    }
    text.parse().unwrap_or_else(|_| name.parse().unwrap_or(Signal::SIGTERM) as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_signal_is_a_number_or_a_name() {
        assert_eq!(["", "3", "quit", "SIGQUIT", "SIGRTMIN+3"].map(signal_number), [15, 3, 3, 3, 37]);
    }

    #[test]
    fn any_volume_is_storage_in_stored_data_of_0_4() {
        let volumes = ["/var/lib/docker/volumes/3f/_data".to_owned()].into();
        let mut stored = serde_json::to_value(Container { volumes, ..Container::default() }).unwrap();
        stored.as_object_mut().unwrap().remove("storage").unwrap();
        assert!(Container::deserialize(stored).unwrap().has_storage());
        assert!(!Container::default().has_storage());
    }
}
