//! Reads what the labels of a container ask for.

use starling_balancing::ConcurrencyLimit;
use starling_containers::{Container, LABEL_PREFIX};
use starling_proto::{MAX_VERSION_LENGTH, Protocol, ServiceName, TraceparentMode};

const KEYS: [&str; 8] = ["enable", "service", "port", "protocol", "health", "version", "traceparent", "limit"];
const COMPOSE_PROJECT: &str = "com.docker.compose.project";
const COMPOSE_SERVICE: &str = "com.docker.compose.service";
const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";

/// The place of a container in the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Labels {
    /// The service that it offers, and whose identity its calls have.
    pub(super) service: ServiceName,
    /// The default port comes first. Empty if it only calls.
    pub(super) ports: Vec<PortMapping>,
    /// As for `starling register --health`.
    pub(super) health: Option<String>,
    pub(super) version: Option<String>,
    pub(super) traceparent: Option<TraceparentMode>,
    /// Applies to each port.
    pub(super) limit: ConcurrencyLimit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PortMapping {
    /// The port that callers use.
    pub(super) port: u16,
    /// The port of the program.
    pub(super) target: u16,
    pub(super) protocol: Protocol,
}

impl Labels {
    /// `None` if the container has opted out. The error names the label.
    pub(super) fn of(container: &Container) -> Result<Option<Self>, String> {
        let label = |key: &str| container.labels.get(&format!("{LABEL_PREFIX}{key}")).map(|value| value.trim());
        let invalid = |key: &str, cause: String| format!("{LABEL_PREFIX}{key}: {cause}");

        let enable = label("enable").map(str::to_ascii_lowercase);
        if enable.as_deref() == Some("false") {
            return Ok(None);
        }

        let mut keys = container.labels.keys().filter_map(|key| key.strip_prefix(LABEL_PREFIX));
        if let Some(unknown) = keys.find(|key| !KEYS.contains(key)) {
            return Err(invalid(unknown, format!("unknown label; the labels are {}", KEYS.join(", "))));
        }
        if enable.as_deref() != Some("true") {
            return Err(invalid("enable", "write \"true\" or \"false\"".to_owned()));
        }

        let service = match label("service") {
            Some(name) => name.parse().map_err(|error| invalid("service", format!("{error}")))?,
            None => {
                default_service(container).map_err(|error| invalid("service", format!("needed, because {error}")))?
            }
        };

        let protocol = label("protocol").map_or(Ok(Protocol::Detect), str::parse);
        let protocol = protocol.map_err(|error| invalid("protocol", format!("{error}")))?;

        let mut ports = match label("port") {
            Some("none") => Vec::new(),
            Some(list) => {
                let ports = list.split(',').map(|text| port_mapping(text.trim(), protocol));
                ports.collect::<Result<_, _>>().map_err(|cause| invalid("port", cause))?
            }
            None => exposed_ports(container, protocol),
        };

        // `docker compose run` starts another command with the labels of the service.
        if container.labels.get(COMPOSE_ONE_OFF).is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            ports.clear();
        }

        let version = label("version").map(str::to_owned);
        if version.as_ref().is_some_and(|version| !(1..=MAX_VERSION_LENGTH).contains(&version.len())) {
            return Err(invalid("version", format!("write 1 to {MAX_VERSION_LENGTH} bytes")));
        }

        let traceparent = label("traceparent").map(str::parse::<TraceparentMode>).transpose();
        let traceparent = traceparent.map_err(|error| invalid("traceparent", error.to_string()))?;

        let limit = label("limit").map_or(Ok(ConcurrencyLimit::Off), str::parse);
        let limit = limit.map_err(|error| invalid("limit", error.to_string()))?;

        Ok(Some(Self { service, ports, health: label("health").map(str::to_owned), version, traceparent, limit }))
    }
}

fn default_service(container: &Container) -> Result<ServiceName, String> {
    let as_label = |name: &str| name.to_ascii_lowercase().replace(['_', '.'], "-");

    let service = match (container.labels.get(COMPOSE_PROJECT), container.labels.get(COMPOSE_SERVICE)) {
        (Some(project), Some(service)) => ServiceName::try_new(&as_label(project), &as_label(service)),
        _ => as_label(&container.name).parse(),
    };
    service.map_err(|error| error.to_string())
}

/// Reads `[PORT:]TARGET[/PROTOCOL]`.
fn port_mapping(text: &str, default_protocol: Protocol) -> Result<PortMapping, String> {
    let (numbers, protocol) = match text.split_once('/') {
        Some((numbers, protocol)) => (numbers, protocol.parse().map_err(|error| format!("{error}"))?),
        None => (text, default_protocol),
    };

    let (port, target) = numbers.split_once(':').unwrap_or((numbers, numbers));
    let number = |digits: &str| {
        let number = digits.parse().ok().filter(|number| *number != 0);
        number.ok_or_else(|| format!("'{text}' is not a port; write 8080, 80:8080 or 80:8080/http, or none"))
    };
    Ok(PortMapping { port: number(port)?, target: number(target)?, protocol })
}

/// TCP before UDP, and each in ascending order.
fn exposed_ports(container: &Container, protocol: Protocol) -> Vec<PortMapping> {
    let ports = container.exposed_ports.iter().map(|text| port_mapping(text.trim_end_matches("/tcp"), protocol));

    let mut ports: Vec<_> = ports.flatten().collect();
    ports.sort_by_key(|mapping| (mapping.protocol == Protocol::Udp, mapping.port));
    ports.dedup();
    ports
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The service and the ports of a container that exposes three ports.
    fn read(labels: &[(&str, &str)]) -> Result<String, String> {
        let labels = [("starling.enable", "true")].iter().chain(labels);
        let container = Container {
            name: "Old_Shop.1".to_owned(),
            labels: labels.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            exposed_ports: ["53/udp", "15672/tcp", "5672/tcp", "9/sctp"].map(str::to_owned).into(),
            ..Container::default()
        };

        let Some(Labels { service, ports, .. }) = Labels::of(&container)? else { return Ok("off".to_owned()) };
        let ports = ports.iter().map(|mapping| format!(" {}:{}/{}", mapping.port, mapping.target, mapping.protocol));
        Ok(format!("{service}{}", ports.collect::<String>()))
    }

    #[test]
    fn defaults_come_from_compose_and_the_exposed_ports() {
        assert_eq!(read(&[]).unwrap(), "old-shop-1 5672:5672/detect 15672:15672/detect 53:53/udp");

        let compose = [(COMPOSE_PROJECT, "my_shop"), (COMPOSE_SERVICE, "orders"), ("starling.port", "80:8080")];
        assert_eq!(read(&compose).unwrap(), "orders.my-shop 80:8080/detect");
        assert_eq!(read(&[&compose[..], &[(COMPOSE_ONE_OFF, "True")]].concat()).unwrap(), "orders.my-shop");
    }

    #[test]
    fn labels_override_the_defaults() {
        let labels =
            [("starling.service", "db.shop"), ("starling.protocol", "tcp"), ("starling.port", "5432, 80:9187/http")];
        assert_eq!(read(&labels).unwrap(), "db.shop 5432:5432/tcp 80:9187/http");
        assert_eq!(read(&[("starling.port", "none")]).unwrap(), "old-shop-1");
        assert_eq!(read(&[("starling.enable", "False"), ("starling.port", "wrong")]).unwrap(), "off");
    }

    #[test]
    fn error_names_the_wrong_label() {
        for (key, value) in [
            ("starling.enable", "yes"),
            ("starling.ports", "80"),
            ("starling.port", "80:"),
            ("starling.port", "0"),
            ("starling.port", "70000"),
            ("starling.port", "80/smtp"),
            ("starling.protocol", "https"),
            ("starling.service", "Orders"),
            ("starling.traceparent", "on"),
            ("starling.limit", "0"),
            ("starling.version", ""),
            ("starling.version", &"1".repeat(64)),
        ] {
            let error = read(&[(key, value)]).unwrap_err();
            assert!(error.starts_with(&format!("{key}: ")), "{key}={value}: {error}");
        }
    }

    #[test]
    fn limit_is_off_without_its_label() {
        let labels = [("starling.enable".to_owned(), "true".to_owned())].into();
        let mut container = Container { name: "shop".to_owned(), labels, ..Container::default() };
        assert_eq!(Labels::of(&container).unwrap().unwrap().limit, ConcurrencyLimit::Off);

        container.labels.insert("starling.limit".to_owned(), "adaptive".to_owned());
        assert_eq!(Labels::of(&container).unwrap().unwrap().limit, ConcurrencyLimit::ADAPTIVE);
    }
}
