//! `[[service]]` and `[[listener]]`: services of this node, and local ports that forward to services.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Component, Path, PathBuf};

use nix::unistd;
use starling_balancing::{ConcurrencyLimit, InvalidLimit};
use starling_logs::{Pattern, Source as LogSource};
use starling_proto::{
    Finding, InstanceName, POD_LABEL, Protocol, PublicNameError, PublicNames, RouteSettings, ServiceName, SplitBy,
    SplitByError, TraceparentMode,
};

use super::health::Health;
use super::ports::{self, ServicePort};
use super::raw::{Raw, Value};
use super::read::{Read, invalid, text};
use super::schema::{Type, keys};
use super::source_address::SourceAddress;
use super::suggest::did_you_mean;
use super::{read, schema, suggest};

/// Limits of `service.labels`, so that a record of the catalog stays below 4 KiB.
const MAX_LABELS: usize = 16;
const MAX_LABEL_BYTES: usize = 200;
/// Maximum of `service.limit`.
const MAX_LIMIT: usize = ConcurrencyLimit::MAX_FIXED as usize;

keys! {
    /// `[[service]]`: an instance of a service that this node offers.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Service {
        /// Name of the service. Repeat it with another `instance` for a second copy.
        name: ServiceName = schema::service().required("write the name that callers use, such as name = \"orders\"");
        /// Name of this instance, unique within its service. See [Instances](#instances).
        instance: Option<InstanceName> = Type::new("DNS label", read::label).optional("name of the node or pod");
        /// Address where the program listens, such as `127.0.0.1:8080`.
        address: SocketAddr = Type::new("address", read_local_address)
            .required("write the address of the program, such as address = \"127.0.0.1:8080\"");
        /// Address from which the agent connects to the program. See [Source addresses](#source-addresses).
        source_address: Option<SourceAddress> = SourceAddress::key_type().optional("`defaults.source_address`");
        /// Resolve the instance name to the program's address on this host, even without the agent. See [Hosts entry](#hosts-entry).
        hosts_entry: bool = schema::boolean().default(false);
        /// Protocol of the program. See [Protocols](#protocols).
        protocol: Protocol = protocol_type().default("http");
        /// Port that clients use.
        port: u16 = schema::port().or_else("port of `service.address`", |_| Some(address?.port()));
        /// Name of that port, for SRV records and Prometheus service discovery.
        port_name: Option<String> = Type::new("DNS label", ports::read_name).optional("none");
        /// Further ports by name: [`[service.ports.NAME]`](#serviceportsname).
        ports: Vec<(String, ServicePort)> = schema::named_tables(ports::HINT, ports::read_name);
        /// Labels, such as `{ version = "v1" }`. At most 16, each with up to 200 bytes including its value.
        labels: BTreeMap<String, String> = Type::new("table of strings", read_labels).or_empty();
        /// The instance has no data, or the same data as the service's other instances. Only such a `tcp` or `detect` instance
        /// gets connections outside the [home](homes.md) of its service.
        replicated: bool = schema::boolean().default(false);
        /// Host names for an ingress with `acme` to serve, such as `"shop.example.com"`. See [Public sites](../guides/public-sites.md).
        public: Option<PublicNames> = Type::new("host name, or list of them", read_public).optional("none");
        /// Session affinity: keep the requests of a user at one endpoint, by the cookie, header or caller that this names, such as
        /// `"cookie:session"`. See [Session affinity](#session-affinity).
        split_by: Option<SplitBy> = Type::new("list of keys", read_split_by).optional("none");
        /// Header that the program gets if a request has no trace context. See [Trace context](observability.md#trace-context).
        traceparent: Option<TraceparentMode> = traceparent_type().optional("that of the ingress or mesh");
        /// User that the program runs as, by name or number. See [Calling service](#calling-service).
        user: Option<User> = Type::new("string or integer", read_user).optional("none");
        /// Control group (version 2) of the program, such as `/system.slice/web.service`, including all groups below it.
        cgroup: Option<PathBuf> = Type::new("string", read_cgroup).optional("none");
        /// Log of the program: `"journal:orders.service"`, or files such as `"/var/log/orders/*.log"`; `"off"` for none. See [Logs](logs.md).
        log: Option<LogSource> = Type::new("string", read_log)
            .or_else("journal of the unit of `service.cgroup`", |_| Some(cgroup.as_ref()?.as_deref().and_then(LogSource::of_cgroup)));
        /// Regular expression with the groups `trace_id`, `level` or `message`, for lines that are neither JSON nor logfmt.
        log_pattern: Option<Pattern> = Type::new("string", |raw| text(raw)?.parse().map_err(Finding::from)).optional("none");
        /// Active health check: [`[service.health]`](#servicehealth).
        health: Option<Health> = schema::table();
        /// Capacity relative to other endpoints: one with 200 gets twice the requests.
        weight: u32 = weight_type().default(100);
        /// Failover priority. Endpoints of tier 1 get requests only if too few endpoints of tier 0 are healthy.
        tier: u8 = schema::integer(0..=255).default(0);
        /// Maximum number of concurrent requests to the program. See [Concurrency limit](#concurrency-limit).
        limit: ConcurrencyLimit = limit_type().default("off");
        /// Timeouts, retries and load balancing for this service: [`[service.route]`](#serviceroute).
        route: RouteSettings = schema::table().map(Option::unwrap_or_default);
    }
}

impl Service {
    /// The name of the service's instance on the node with this name.
    #[must_use]
    pub fn instance_name(&self, node: &str) -> InstanceName {
        let pod = self.labels.get(POD_LABEL).map(String::as_str);
        self.instance.clone().unwrap_or_else(|| InstanceName::default_for(node, pod))
    }
}

keys! {
    /// `[[listener]]`: a local port that forwards to a service.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Listener {
        /// Address where programs of this host connect, such as `127.0.0.1:9001`.
        address: SocketAddr = Type::new("address", read::address)
            .required("write the listen address, such as address = \"127.0.0.1:9001\"");
        /// Service that the port forwards to.
        service: ServiceName = schema::service().required("write the destination service, such as service = \"orders\"");
        /// [Port of the service](#serviceportsname).
        port: Option<u16> = schema::port().optional("its default port");
        /// Protocol of the clients. Required for `udp`.
        protocol: Option<Protocol> = protocol_type().optional("that of the service");
        /// Calling service of all connections to this port. The certificate must name it.
        source: Option<ServiceName> = schema::service().optional("determined");
    }
}

/// A user of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum User {
    /// User id.
    Id(u32),
    /// User name, looked up when the node starts.
    Name(String),
}

impl User {
    /// The user id on this host; `None` if there is not a user of that name.
    #[must_use]
    pub fn uid(&self) -> Option<u32> {
        match self {
            Self::Id(id) => Some(*id),
            Self::Name(name) => unistd::User::from_name(name).ok().flatten().map(|user| user.uid.as_raw()),
        }
    }
}

pub(crate) fn protocol_type() -> Type<Protocol> {
    Type::new(schema::listed(Protocol::ALL.iter().map(|protocol| protocol.as_str())), read::protocol)
}

pub(crate) fn traceparent_type() -> Type<TraceparentMode> {
    Type::new(schema::listed(TraceparentMode::ALL.iter().map(|mode| mode.as_str())), |raw| {
        let text = text(raw)?;
        text.parse::<TraceparentMode>().map_err(|error| invalid(format!("'{text}' is not a mode"), error.to_string()))
    })
}

pub(crate) fn weight_type() -> Type<u32> {
    schema::integer(1..=10_000)
}

pub(crate) fn limit_type() -> Type<ConcurrencyLimit> {
    Type::new(format!("`\"off\"`, `\"adaptive\"`, duration or 1 to {MAX_LIMIT}"), read_limit)
}

/// An address that a client can connect to.
pub(crate) fn read_local_address(raw: &Raw) -> Read<SocketAddr> {
    let address = read::address_or(raw, Ipv4Addr::LOCALHOST)?;
    if address.ip().is_unspecified() {
        let ip = if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
        let meant = SocketAddr::new(ip, address.port());
        return Err(invalid(format!("{address} is not an address to connect to"), did_you_mean(&meant)));
    }
    Ok(address)
}

fn read_limit(raw: &Raw) -> Read<ConcurrencyLimit> {
    read::or_off(raw, ConcurrencyLimit::Off, "is not a limit", |raw| match &raw.value {
        Value::Text(text) if let Ok(limit @ ConcurrencyLimit::Adaptive { .. }) = text.parse() => Ok(limit),
        Value::Integer(_) => {
            let limit = read::integer(raw, &(1..=MAX_LIMIT))?;
            Ok(ConcurrencyLimit::Fixed(u32::try_from(limit).unwrap_or(u32::MAX)))
        }
        Value::Text(text) if suggest::count(text).is_some_and(|count| count > 0) => {
            let meant = suggest::count(text).unwrap_or_default();
            Err(invalid("is not a limit", format!("did you mean {meant}, without quotes?")))
        }
        _ => Err(invalid("is not a limit", InvalidLimit.to_string())),
    })
}

fn read_split_by(raw: &Raw) -> Read<SplitBy> {
    const HINT: &str = "write \"cookie:NAME\", \"header:NAME\" or \"caller\", or a list of them";
    let keys = match &raw.value {
        Value::List(keys) if keys.is_empty() => return Err(invalid("is empty", "remove the key to get the default")),
        Value::List(_) => read::list(raw)?.join(","),
        _ => text(raw)?.to_owned(),
    };

    if keys.len() > MAX_LABEL_BYTES {
        return Err(invalid(format!("has {} bytes", keys.len()), format!("write at most {MAX_LABEL_BYTES}")));
    }
    keys.parse().map_err(|error: SplitByError| invalid(error.to_string(), HINT))
}

fn read_public(raw: &Raw) -> Read<PublicNames> {
    let names = if matches!(raw.value, Value::List(_)) { read::list(raw)?.join(",") } else { text(raw)?.to_owned() };
    names.parse().map_err(|error: PublicNameError| invalid(error.to_string(), "write public = \"shop.example.com\""))
}

fn read_labels(raw: &Raw) -> Read<BTreeMap<String, String>> {
    const HINT: &str = "write labels = { version = \"v1\" }";
    let Value::Table(table) = &raw.value else {
        return Err(invalid(format!("expected a table, found {}", raw.value.kind()), HINT));
    };
    if table.len() > MAX_LABELS {
        return Err(invalid(format!("has {} labels", table.len()), format!("the limit is {MAX_LABELS}")));
    }
    let label = |(key, raw): (&String, &Raw)| {
        let value = text(raw).map_err(|error| invalid(format!("'{key}': {error}"), HINT))?;
        if key.len() + value.len() > MAX_LABEL_BYTES || key.chars().chain(value.chars()).any(char::is_control) {
            let cause = format!("'{key}' is too long or has control characters");
            return Err(invalid(cause, format!("a label has at most {MAX_LABEL_BYTES} bytes with its value")));
        }
        Ok((key.clone(), value.to_owned()))
    };
    table.iter().map(label).collect()
}

fn read_user(raw: &Raw) -> Read<User> {
    let number = match &raw.value {
        Value::Integer(number) => Some(*number),
        _ => text(raw)?.parse().ok(),
    };
    match number {
        // The system uses the highest id for "no user".
        Some(id) => match u32::try_from(id) {
            Ok(id) if id != u32::MAX => Ok(User::Id(id)),
            _ => Err(invalid(format!("{id} is not a user"), "write a user name or ID, such as \"web\" or 1000")),
        },
        None => Ok(User::Name(text(raw)?.to_owned())),
    }
}

/// A path within the hierarchy of control groups.
fn read_cgroup(raw: &Raw) -> Read<PathBuf> {
    const HINT: &str = "write it as `systemctl show -p ControlGroup UNIT` does, such as \"/system.slice/web.service\"";
    let text = text(raw)?;
    let path = Path::new(text);
    let is_normal = path.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    if text.starts_with("/sys/fs/cgroup") {
        let within = text.trim_start_matches("/sys/fs/cgroup");
        return Err(invalid(format!("'{text}' is a file system path"), did_you_mean(&within)));
    }
    if !path.is_absolute() || !is_normal || path.components().count() < 2 {
        return Err(invalid(format!("'{text}' is not a control group"), HINT));
    }
    Ok(path.components().collect())
}

fn read_log(raw: &Raw) -> Read<Option<LogSource>> {
    read::or_off(raw, None, "is not a log", |raw| text(raw)?.parse().map(Some).map_err(Finding::from))
}
