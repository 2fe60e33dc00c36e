//! The file of `starling chaos up`: zones, and the programs of their hosts. `docs/reference/chaos.md` describes its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_documents::shown;
use starling_launcher::{MAX_HOSTS, NodeConfig};
use starling_proto::{Finding, InstanceName, Protocol, ServiceName};
use toml::Table;

use crate::{Layout, read_duration, unknown};

/// Name of the agent among the programs of a host.
pub(crate) const AGENT: &str = "agent";
const MAX_SERVICES: usize = 200;
const DEFAULT_START_TIMEOUT: Duration = Duration::from_mins(1);

/// A valid file of virtual hosts.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct HostsFile {
    /// The number of hosts of each zone.
    zones: BTreeMap<String, usize>,
    pub(crate) services: Vec<ServiceSpec>,
    /// A command that runs on the machine first, with its network.
    pub(crate) setup: Option<String>,
    /// Directories of which each host has its own, empty copy.
    pub(crate) private: Vec<PathBuf>,
    /// Configuration of every agent.
    config: Table,
    /// Files with documents.
    pub(crate) apply: Vec<String>,
    #[serde(deserialize_with = "read_duration")]
    start_timeout: Option<Duration>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ServiceSpec {
    pub(crate) name: ServiceName,
    pub(crate) instance: Option<InstanceName>,
    pub(crate) run: String,
    /// `None`: the program only calls others.
    pub(crate) address: Option<SocketAddr>,
    port: Option<u16>,
    protocol: Option<Protocol>,
    ports: Option<Table>,
    health: Option<Table>,
    /// Names of hosts or zones; `None`: all.
    hosts: Option<Vec<String>>,
    /// Texts, whole numbers and booleans.
    #[serde(default)]
    pub(crate) env: BTreeMap<String, Value>,
    /// The port of a listener on 127.0.0.1 for each called service.
    #[serde(default)]
    calls: BTreeMap<ServiceName, u16>,
    /// Further keys of the service's `[[service]]` table.
    #[serde(default)]
    config: Table,
}

impl HostsFile {
    /// Validates a file.
    pub fn read(file: &Value) -> Result<Self, Vec<Finding>> {
        let file: Self = crate::read_file(file)?;
        let count = file.zones.values().fold(0, |sum: usize, count| sum.saturating_add(*count));
        let is_label = |zone: &&String| ServiceName::try_new("default", &format!("{zone}-{MAX_HOSTS}")).is_ok();

        let problems = if !(1..=MAX_HOSTS).contains(&count) || file.zones.values().any(|count| *count == 0) {
            let cause = format!("a zone has at least 1 host, and all together at most {MAX_HOSTS}");
            vec![Finding::error_at("zones", cause, "write zones: { a: 2, b: 2 }")]
        } else if let Some(zone) = file.zones.keys().find(|zone| !is_label(zone)) {
            vec![Finding::error_at(
                "zones",
                format!("{} is no name", shown(zone)),
                "use lower-case letters, digits and -",
            )]
        } else if file.services.len() > MAX_SERVICES {
            vec![Finding::error_at("services", format!("the limit is {MAX_SERVICES}"), "")]
        } else if let Some(path) =
            file.private.iter().find(|path| !path.is_absolute() || !path.is_dir() || path.parent().is_none())
        {
            let cause = format!("{} is not the absolute path of a directory below /", shown(&path.to_string_lossy()));
            vec![Finding::error_at("private", cause, "write private: [/tmp, /run]")]
        } else {
            file.problems_of_services()
        };

        if problems.is_empty() { Ok(file) } else { Err(problems) }
    }

    /// Name and zone of each host: `a-1`, `a-2`, `b-1`.
    pub(crate) fn hosts(&self) -> Vec<(String, String)> {
        let of_zone = |(zone, count): (&String, &usize)| {
            (1..=*count).map(|number| (format!("{zone}-{number}"), zone.clone())).collect::<Vec<_>>()
        };
        self.zones.iter().flat_map(of_zone).collect()
    }

    /// The hosts and their programs.
    pub fn layout(&self) -> Layout {
        Layout::new(self.hosts(), &self.services)
    }

    /// Time that each program has until it listens.
    pub(crate) fn start_timeout(&self) -> Duration {
        self.start_timeout.unwrap_or(DEFAULT_START_TIMEOUT)
    }

    /// Adds the settings of the file and the services of a host to its configuration.
    pub(crate) fn configure(&self, (name, zone): (&str, &str), config: &mut NodeConfig) -> Result<(), toml::de::Error> {
        config.merge(&self.config.to_string())?;
        for service in self.services.iter().filter(|service| service.runs_on(name, zone)) {
            let own = service.name.to_string();
            for (called, port) in &service.calls {
                let is_udp =
                    self.services.iter().any(|other| other.name == *called && other.protocol == Some(Protocol::Udp));
                let protocol = if is_udp { ", protocol = 'udp'" } else { "" };
                let listener =
                    format!("{{ address = '127.0.0.1:{port}', service = '{called}', source = '{own}'{protocol} }}");
                config.may_run(&own).merge(&format!("listener = [{listener}]"))?;
            }

            let Some(mut address) = service.address else { continue };
            if address.ip().is_unspecified() {
                address.set_ip(Ipv4Addr::LOCALHOST.into());
            }

            let entry = config.service(&own, &address.to_string());
            // The file itself says that these hosts run the service together.
            entry.set("replicated", true);

            let port = service.port.map(|port| ("port", toml::Value::from(i64::from(port))));
            let protocol = service.protocol.map(|protocol| ("protocol", protocol.to_string().into()));
            let instance = service.instance.as_ref().map(|instance| ("instance", instance.as_str().into()));
            let ports = service.ports.clone().map(|ports| ("ports", ports.into()));
            let health = service.health.clone().map(|health| ("health", health.into()));
            let further = service.config.iter().map(|(key, value)| (&**key, value.clone()));
            for (key, value) in further.chain([port, protocol, instance, ports, health].into_iter().flatten()) {
                entry.set(key, value);
            }
        }
        Ok(())
    }

    fn problems_of_services(&self) -> Vec<Finding> {
        let hosts = self.hosts();
        let mut problems = Vec::new();
        let mut names = BTreeSet::new();
        let mut ports = BTreeSet::new();

        for (index, service) in self.services.iter().enumerate() {
            let key = |key: &str| format!("services[{index}].{key}");
            let places = || hosts.iter().map(|(name, _)| &**name).chain(self.zones.keys().map(String::as_str));
            problems.extend(
                service.hosts.iter().flatten().filter_map(|name| unknown(key("hosts"), "host or zone", name, places())),
            );

            let offered: Vec<_> = self
                .services
                .iter()
                .filter(|other| other.address.is_some())
                .map(|other| other.name.to_string())
                .collect();
            let called = service.calls.keys().map(ToString::to_string);
            problems.extend(
                called.filter_map(|name| unknown(key("calls"), "service", &name, offered.iter().map(String::as_str))),
            );

            let mut own_hosts = hosts.iter().filter(|(name, zone)| service.runs_on(name, zone)).map(|(name, _)| name);
            let own_ports = || service.address.iter().map(SocketAddr::port).chain(service.calls.values().copied());

            let (at, cause) = if service.hosts.as_ref().is_some_and(Vec::is_empty) {
                ("hosts", "the list is empty".to_owned())
            } else if service.instance.is_some() && own_hosts.clone().count() > 1 {
                ("instance", "an instance runs on one host: name it in hosts".to_owned())
            } else if service.name.to_string() == AGENT {
                ("name", format!("the name '{AGENT}' is reserved for the agent"))
            } else if let Some(name) =
                service.env.iter().find(|(_, value)| text_of(value).is_none()).map(|(name, _)| name)
            {
                ("env", format!("put the value of {} in quotes", shown(name)))
            } else if let Some(host) =
                own_hosts.clone().find(|host| !names.insert((*host, &service.name, &service.instance)))
            {
                ("name", format!("{host} has this service twice"))
            } else if let Some((host, port)) =
                own_hosts.find_map(|host| Some((host, own_ports().find(|port| !ports.insert((host, *port)))?)))
            {
                ("address", format!("{host} uses the port {port} twice"))
            } else {
                continue;
            };
            problems.push(Finding::error_at(key(at), cause, ""));
        }
        problems
    }
}

impl ServiceSpec {
    /// Its name in process steps and logs.
    pub(crate) fn program_name(&self) -> String {
        match &self.instance {
            Some(instance) => format!("{}@{instance}", self.name),
            None => self.name.to_string(),
        }
    }

    pub(crate) fn runs_on(&self, host: &str, zone: &str) -> bool {
        self.hosts.as_ref().is_none_or(|names| names.iter().any(|name| name == host || name == zone))
    }
}

/// The value of an environment variable.
pub(crate) fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        // The text of a fraction is lost: `1.10` would become `1.1`.
        Value::Number(_) | Value::Bool(_) if !value.is_f64() => Some(value.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn listener_for_a_udp_service_is_one_for_udp() {
        let dns = json!({"name": "dns", "run": "dns", "address": "0.0.0.0:5353", "protocol": "udp"});
        let services = json!([dns, {"name": "web", "run": "web", "calls": {"dns": 9003}}]);
        let mut config = NodeConfig::new("a-1", "/".as_ref(), Ipv4Addr::LOCALHOST, &[]);
        HostsFile::read(&json!({"zones": {"a": 1}, "services": services}))
            .unwrap()
            .configure(("a-1", "a"), &mut config)
            .unwrap();
        let written: Table = config.to_toml().parse().unwrap();
        assert_eq!(written["listener"][0]["protocol"].as_str(), Some("udp"));
        assert_eq!(written["service"][0]["address"].as_str(), Some("127.0.0.1:5353"));
    }

    #[test]
    fn copies_on_one_host_get_their_names_ports_and_checks() {
        let blue = json!({"name": "web", "run": "web", "address": "127.0.0.1:80"});
        let mut green = json!({"name": "web", "run": "web", "address": "127.0.0.1:81", "instance": "green"});
        green["ports"] = json!({"metrics": {"address": "127.0.0.1:82"}});
        green["health"] = json!({"http": "/"});
        let read = |hosts: u8| HostsFile::read(&json!({"zones": {"a": hosts}, "services": [blue, green]}));
        assert!(read(2).unwrap_err()[0].to_string().starts_with("services[1].instance"));

        let mut config = NodeConfig::new("a-1", "/".as_ref(), Ipv4Addr::LOCALHOST, &[]);
        read(1).unwrap().configure(("a-1", "a"), &mut config).unwrap();
        let written = json!(config.to_toml().parse::<Table>().unwrap());
        for key in ["instance", "ports", "health"] {
            assert_eq!(written["service"][1][key], green[key]);
        }
    }

    #[test]
    fn invalid_files_are_refused_with_key_and_cause() {
        let web = json!({"name": "web", "run": "web", "address": "127.0.0.1:80", "hosts": ["a"]});
        let with = |service: Value| json!({"zones": {"a": 2, "b": 1}, "services": [web, service]});
        for (file, expected) in [
            (json!({"services": []}), "zones: a zone has at least 1 host"),
            (json!({"zones": {"a": 150, "b": 51}}), "zones: a zone has at least 1 host, and all together at most 200"),
            (json!({"zones": {"../a": 1}}), "zones: '../a' is no name"),
            (
                with(json!({"name": "db", "run": "db", "hosts": ["c-1"]})),
                "services[1].hosts: there is no host or zone 'c-1'",
            ),
            (
                with(json!({"name": "db", "run": "db", "env": {"V": 1.10}})),
                "services[1].env: put the value of 'V' in quotes",
            ),
            (with(json!({"name": "db", "run": "db", "hosts": []})), "services[1].hosts: the list is empty"),
            (
                with(json!({"name": "db", "run": "db", "calls": {"wbe": 9000}})),
                "services[1].calls: there is no service 'wbe'",
            ),
            (
                with(json!({"name": "db", "run": "db", "address": "0.0.0.0:80"})),
                "services[1].address: a-1 uses the port 80 twice",
            ),
            (
                with(json!({"name": "web", "run": "web", "hosts": ["a-2"]})),
                "services[1].name: a-2 has this service twice",
            ),
        ] {
            let error = HostsFile::read(&file).unwrap_err()[0].to_string();
            assert!(error.starts_with(expected), "{error}");
        }
        let file = HostsFile::read(&with(json!({"name": "web", "run": "web --v2", "hosts": ["b-1"]}))).unwrap();
        assert_eq!(file.hosts().into_iter().map(|(name, _)| name).collect::<Vec<_>>(), ["a-1", "a-2", "b-1"]);
    }

    #[test]
    fn quoted_numbers_are_read() {
        let web =
            json!({"name": "web", "run": "true", "address": "127.0.0.1:8080", "port": "80", "calls": {"web": "9000"}});
        let file = HostsFile::read(&json!({"zones": {"a": "2"}, "services": [web]})).unwrap();

        assert_eq!(file.hosts().len(), 2);
        assert_eq!(file.services[0].port, Some(80));
    }
}
