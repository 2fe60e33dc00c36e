//! Reads what the labels of a container ask for.

use starling_balancing::ConcurrencyLimit;
use starling_containers::{Container, LABEL_PREFIX};
use starling_proto::{MAX_VERSION_LENGTH, Protocol, PublicNames, ServiceName, SplitBy, SplitKey, TraceparentMode};

/// As for `service.split_by`.
const MAX_SPLIT_BY_BYTES: usize = 200;
const KEYS: [&str; 12] = [
    "enable",
    "service",
    "port",
    "protocol",
    "health",
    "version",
    "split-by",
    "traceparent",
    "limit",
    "public",
    "private",
    "replicated",
];

/// The mesh settings of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Labels {
    /// The service that it offers, and whose identity its calls have.
    pub(super) service: ServiceName,
    /// The default port comes first. Empty if it only calls.
    pub(super) ports: Vec<PortMapping>,
    /// As for `starling register --health`.
    pub(super) health: Option<String>,
    pub(super) version: Option<String>,
    /// The keys for session affinity.
    pub(super) split_by: Option<SplitBy>,
    pub(super) traceparent: Option<TraceparentMode>,
    /// Applies to each port.
    pub(super) limit: ConcurrencyLimit,
    pub(super) public: Option<PublicNames>,
    pub(super) reach: Reach,
    /// The container's volumes have the same data as those of the other instances.
    pub(super) is_replicated: bool,
    /// Why the container is only a client, although no label says so.
    pub(super) without_ports: Option<&'static str>,
}

/// Which calls of a container need no Allow rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    Mesh,
    /// The container serves only its own namespace.
    Private,
    /// The container serves and calls only its own namespace.
    Confined,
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
    /// Reads and validates the labels. Returns `None` for `starling.enable=false`. An error names the label.
    pub(super) fn of(container: &Container) -> Result<Option<Self>, String> {
        let label = |key: &str| container.label(key);
        let invalid = |key: &str, cause: String| format!("{LABEL_PREFIX}{key}: {cause}");

        let not_boolean = |key: &str| invalid(key, "write \"true\" or \"false\"".to_owned());
        let flag = |key: &str| {
            label(key).map(|text| text.to_ascii_lowercase().parse::<bool>()).transpose().map_err(|_| not_boolean(key))
        };

        if flag("enable") == Ok(Some(false)) {
            return Ok(None);
        }

        let mut keys = container.labels.keys().filter_map(|key| key.strip_prefix(LABEL_PREFIX));
        if let Some(unknown) = keys.find(|key| !KEYS.contains(key)) {
            return Err(invalid(unknown, format!("unknown label; the labels are {}", KEYS.join(", "))));
        }
        flag("enable")?.ok_or_else(|| not_boolean("enable"))?;

        let service = container.service().map_err(|cause| invalid("service", cause))?;

        let protocol = label("protocol").map_or(Ok(Protocol::Detect), str::parse);
        let protocol = protocol.map_err(|error| invalid("protocol", format!("{error}")))?;

        let public = label("public").map(str::parse::<PublicNames>).transpose();
        let public = public.map_err(|error| invalid("public", error.to_string()))?;

        let is_offered = label("port").is_some() || public.is_some();
        let is_internal = container.networks.iter().all(|network| network.is_internal);
        let is_isolated = !is_offered && container.networks.iter().all(|network| network.is_isolated);

        // The engine keeps other projects and hosts away from a container, so the mesh admits them only if a label says so.
        let reach = match flag("private")?.unwrap_or(public.is_none()) {
            true if is_internal => Reach::Confined,
            true => Reach::Private,
            false => Reach::Mesh,
        };

        let mut ports = match label("port") {
            Some("none") => Vec::new(),
            Some(list) => {
                let ports = list.split(',').map(|text| port_mapping(text.trim(), protocol));
                ports.collect::<Result<_, _>>().map_err(|cause| invalid("port", cause))?
            }
            None if is_isolated => Vec::new(),
            None => exposed_ports(container, protocol),
        };
        if public.is_some() {
            put_site_first(&mut ports, label("port").is_some()).map_err(|cause| invalid("public", cause.to_owned()))?;
        }

        let cause = if is_isolated { "its networks have enable_icc=false" } else { "it exposes no port" };
        let without_ports = (ports.is_empty() && !is_offered && !container.is_one_off()).then_some(cause);
        if container.is_one_off() {
            ports.clear();
        }

        let version = label("version").map(str::to_owned);
        if version.as_ref().is_some_and(|version| !(1..=MAX_VERSION_LENGTH).contains(&version.len())) {
            return Err(invalid("version", format!("write 1 to {MAX_VERSION_LENGTH} bytes")));
        }

        let split_by = label("split-by").map(|text| session_keys(text, ports.first())).transpose();
        let split_by = split_by.map_err(|cause| invalid("split-by", cause))?;

        let traceparent = label("traceparent").map(str::parse::<TraceparentMode>).transpose();
        let traceparent = traceparent.map_err(|error| invalid("traceparent", error.to_string()))?;

        let limit = label("limit").map_or(Ok(ConcurrencyLimit::Off), str::parse);
        let limit = limit.map_err(|error| invalid("limit", error.to_string()))?;

        Ok(Some(Self {
            service,
            ports,
            health: label("health").map(str::to_owned),
            version,
            split_by,
            traceparent,
            limit,
            public,
            reach,
            is_replicated: flag("replicated")?.unwrap_or(false),
            without_ports,
        }))
    }
}

/// Makes the port of a public site the default one. `is_ordered`: a label has listed the ports.
fn put_site_first(ports: &mut [PortMapping], is_ordered: bool) -> Result<(), &'static str> {
    if !is_ordered && ports.iter().filter(|mapping| mapping.protocol.may_be_http()).count() > 1 {
        let web = ports.iter().position(|mapping| mapping.port == 80);
        let web = web.ok_or("several ports are exposed; name them with starling.port, HTTP first")?;
        ports[..=web].rotate_right(1);
    }

    match ports.first() {
        Some(default) if default.protocol.may_be_http() => Ok(()),
        _ => Err("the first port must speak HTTP; name it with starling.port"),
    }
}

/// Reads the keys for session affinity, which must suit the protocol of the default port.
fn session_keys(text: &str, default_port: Option<&PortMapping>) -> Result<SplitBy, String> {
    if text.len() > MAX_SPLIT_BY_BYTES {
        return Err(format!("write at most {MAX_SPLIT_BY_BYTES} bytes"));
    }

    let hint = "write cookie:NAME, header:NAME or caller, or several with commas";
    let split_by: SplitBy = text.parse().map_err(|error| format!("{error}; {hint}"))?;

    if let Some(PortMapping { protocol, .. }) = default_port
        && !protocol.may_be_http()
        && split_by.keys().iter().any(|key| *key != SplitKey::Caller)
    {
        return Err(format!("a {protocol} service has no headers or cookies; write caller"));
    }
    Ok(split_by)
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
    use starling_containers::Network;

    use super::*;

    const COMPOSE_PROJECT: &str = "com.docker.compose.project";
    const COMPOSE_SERVICE: &str = "com.docker.compose.service";
    const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";

    fn network(is_internal: bool, is_isolated: bool) -> Network {
        Network {
            name: "net".to_owned(),
            address: "10.0.0.2/24".parse().unwrap(),
            gateway: None,
            is_internal,
            is_isolated,
        }
    }

    /// A container that exposes three usable ports.
    fn container(labels: &[(&str, &str)], networks: &[Network]) -> Container {
        let labels = [("starling.enable", "true")].iter().chain(labels);
        Container {
            name: "Old_Shop.1".to_owned(),
            labels: labels.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            exposed_ports: ["53/udp", "15672/tcp", "5672/tcp", "9/sctp"].map(str::to_owned).into(),
            networks: networks.to_vec(),
            ..Container::default()
        }
    }

    /// The service and the ports.
    fn read(labels: &[(&str, &str)]) -> Result<String, String> {
        let container = container(labels, &[network(false, false)]);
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
    fn container_is_private_unless_a_label_opens_it() {
        let routed = network(false, false);
        let internal = network(true, false);
        let isolated = network(false, true);
        let private = ("starling.private", "true");
        let port = ("starling.port", "80");

        for (labels, networks, expected) in [
            (&[][..], vec![internal.clone()], (Reach::Confined, 3)),
            (&[], vec![internal.clone(), routed.clone()], (Reach::Private, 3)),
            (&[port], vec![internal.clone()], (Reach::Confined, 1)),
            (&[port], vec![routed.clone()], (Reach::Private, 1)),
            (&[("starling.private", "false")], vec![internal.clone()], (Reach::Mesh, 3)),
            (&[("starling.public", "a.example"), port], vec![internal], (Reach::Mesh, 1)),
            (&[("starling.public", "a.example"), port, private], vec![routed], (Reach::Private, 1)),
            (&[], vec![isolated.clone()], (Reach::Private, 0)),
            (&[port], vec![isolated], (Reach::Private, 1)),
        ] {
            let read = Labels::of(&container(labels, &networks)).unwrap().unwrap();
            assert_eq!((read.reach, read.ports.len()), expected, "{labels:?} {networks:?}");
        }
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
            ("starling.split-by", ""),
            ("starling.split-by", "PHPSESSID"),
            ("starling.split-by", &format!("cookie:{}", "a".repeat(200))),
            ("starling.split_by", "caller"),
            ("starling.private", "yes"),
            ("starling.public", "https://shop.example"),
            ("starling.public", "which-port.example"),
            ("starling.version", ""),
            ("starling.version", &"1".repeat(64)),
        ] {
            let error = read(&[(key, value)]).unwrap_err();
            assert!(error.starts_with(&format!("{key}: ")), "{key}={value}: {error}");
        }
    }

    #[test]
    fn tcp_service_keeps_sessions_only_by_caller() {
        let tcp = ("starling.protocol", "tcp");
        let cookie = ("starling.split-by", "caller, cookie:sid");

        assert!(read(&[cookie]).is_ok());
        assert!(read(&[tcp, ("starling.split-by", "caller")]).is_ok());
        assert_eq!(
            read(&[tcp, cookie]).unwrap_err(),
            "starling.split-by: a tcp service has no headers or cookies; write caller"
        );
    }

    #[test]
    fn project_name_in_the_service_label_is_spelled_like_its_namespace() {
        let read_service = |name| {
            let compose = [(COMPOSE_PROJECT, "my_shop"), (COMPOSE_SERVICE, "web-next")];
            read(&[&compose[..], &[("starling.service", name), ("starling.port", "none")]].concat())
        };

        assert_eq!(read_service("web.my_shop").unwrap(), "web.my-shop");
        assert!(read_service("web.other_shop").is_err());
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
