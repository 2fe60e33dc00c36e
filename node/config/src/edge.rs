//! `[[ingress]]` and `[[egress]]`: connections from and to hosts outside the mesh.

use std::net::SocketAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use starling_balancing::ConcurrencyLimit;
use starling_proto::{Protocol, ServiceName, TraceparentMode, header_name};

use super::acme::{Acme, Claimant, hosts_type};
use super::ingress::{HostPattern, IngressRule, PathPrefix, RouteError};
use super::raw::{Raw, Value};
use super::read::{Read, invalid};
use super::schema::{Type, keys};
use super::service::{limit_type, traceparent_type, weight_type};
use super::suggest::did_you_mean;
use super::{read, schema};

const CERTIFICATE_HINT: &str = "write tls = [{ cert = \"shop.pem\", key = \"shop.key\" }]";
const TRUSTED_HINT: &str = "write the addresses of the load balancer, such as trusted = [\"10.0.0.2\"]";

keys! {
    /// `[[ingress]]`: a port for clients outside the mesh.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Ingress {
        /// Address where clients connect, such as `0.0.0.0:443`.
        address: SocketAddr = Type::new("address", public_address)
            .required("write the listen address, such as address = \"0.0.0.0:443\"");
        /// Certificates: `[{ cert = "shop.pem", key = "shop.key" }]`. The server name (SNI) selects one; clients without SNI get the first.
        tls: Vec<(PathBuf, PathBuf)> = schema::tables("plaintext").map(|files: Vec<CertificateFiles>| {
            files.into_iter().map(|CertificateFiles { cert, key }| (cert, key)).collect()
        });
        /// Serve the names that services claim, with certificates from an authority such as Let's Encrypt. See [Public sites](../guides/public-sites.md).
        acme: Option<Acme> = schema::table();
        /// Which services may claim which names, in the format of `acme.hosts`. The ingress serves these names, but orders no certificates for them.
        /// Use it [behind a load balancer](../guides/public-sites.md#behind-a-load-balancer).
        hosts: Vec<(HostPattern, Claimant)> = hosts_type().or_empty();
        /// `[[ingress.route]]`: routes by host and path.
        routes: Vec<IngressRule> = schema::tables("none").key("route");
        /// Service that gets all connections, instead of routes. HTTP is [detected](#protocols); other protocols are relayed.
        service: Option<ServiceName> = schema::service().optional("none").check(|section, service| {
            const HINT: &str = "write service = \"front\" for all connections, or [[ingress.route]] with host, path and service";
            match (service, routes.as_ref().is_none_or(Vec::is_empty)) {
                (Some(_), false) => section.report("service", "cannot be combined with [[ingress.route]]", HINT),
                (None, true) if !section.is_set("acme") && !section.is_set("hosts") => section.report("service", "is missing, and there is no route", HINT),
                _ => {}
            }
        });
        /// [Port](#serviceportsname) of `ingress.service`.
        port: Option<u16> = schema::port().optional("its default port").check(|section, port| {
            if port.is_some() && !section.is_set("service") {
                section.report("port", "has no effect without service", "set port in each [[ingress.route]]");
            }
        });
        /// Proxies in front of this ingress, whose [forwarding headers](headers-and-errors.md#forwarding-headers) are kept.
        trusted: Vec<IpNet> = Type::new("list of IP addresses and networks", networks).or_empty();
        /// The only forwarding headers that are kept from `trusted` addresses. List those that the proxies set: they pass on all others from their clients.
        trusted_headers: Vec<String> = Type::new("list of strings", forwarding_headers).default("X-Forwarded-For, X-Forwarded-Proto").check(|section, _| {
            if section.is_set("trusted_headers") && !section.is_set("trusted") {
                section.report("trusted_headers", "needs trusted", TRUSTED_HINT);
            }
        });
        /// Connections from `trusted` addresses must begin with a header of the PROXY protocol, version 1 or 2, which names the client.
        proxy_protocol: bool = schema::boolean().default(false).check(|section, is_on| {
            match trusted.as_deref() {
                Some([]) if *is_on => section.report("proxy_protocol", "needs trusted", TRUSTED_HINT),
                Some(all) if *is_on && all.iter().any(|network| network.prefix_len() == 0) => {
                    section.report("proxy_protocol", "would let every client choose its address, because all are trusted", TRUSTED_HINT);
                }
                _ => {}
            }
        });
        /// Path at which the ingress itself responds to the health checks of a load balancer, for any host: with 200, or with 503 if it reaches the host of none of its services.
        health_path: Option<String> = Type::new("string", read_health_path).optional("none");
        /// Header that programs get if a request has no trace context, unless their service sets this key. See [Trace context](observability.md#trace-context).
        traceparent: Option<TraceparentMode> = traceparent_type().optional("that of the mesh");
        /// Calling service of the requests. The certificate must name it.
        source: Option<ServiceName> = schema::service().optional("that of the node");
    }
}

keys! {
    /// `[[ingress.tls]]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    struct CertificateFiles {
        /// Certificate chain in PEM, leaf first.
        cert: PathBuf = schema::path().required(CERTIFICATE_HINT);
        /// Private key in PEM.
        key: PathBuf = schema::path().required(CERTIFICATE_HINT);
    }
}

keys! {
    IngressRule {
        /// `shop.example`, or `*.shop.example` for all names one label below.
        host: HostPattern = Type::new("string", |raw| {
            read::text(raw)?.parse().map_err(|error: RouteError| invalid(error.to_string(), "write a host name such as \"shop.example\""))
        }).or_else("any", |_| Some(HostPattern::Any));
        /// Path prefix: `/api` matches `/api` and `/api/x`, not `/apis`. Patterns such as `/api/*` match nothing, and `validate` warns of them.
        path: PathPrefix = Type::new("string", |raw| {
            read::text(raw)?.parse().map_err(|error: RouteError| invalid(error.to_string(), "write a path such as \"/api\""))
        }).or_else("any", |_| Some(PathPrefix::default()));
        /// Service that gets the matching requests.
        service: ServiceName = schema::service().required("write the destination service, such as service = \"orders\"");
        /// [Port of the service](#serviceportsname).
        port: Option<u16> = schema::port().optional("its default port");
    }
}

/// A port alone probably means all addresses of the host.
fn public_address(raw: &Raw) -> Read<SocketAddr> {
    let port = match &raw.value {
        Value::Integer(port) => u16::try_from(*port).ok(),
        Value::Text(text) => text.trim().trim_start_matches(':').parse().ok(),
        _ => None,
    };
    read::address(raw).map_err(|invalid| match port {
        Some(port) => invalid.with_hint(format!("did you mean \"0.0.0.0:{port}\"?")),
        None => invalid,
    })
}

fn read_health_path(raw: &Raw) -> Read<String> {
    let text = read::text(raw)?;
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#".contains(&byte));
    if text.len() < 2 || !text.starts_with('/') || !is_plain {
        return Err(invalid(
            format!("'{text}' is not a path of its own"),
            "write one that no site uses, such as \"/.health\"",
        ));
    }
    Ok(text.to_owned())
}

fn networks(raw: &Raw) -> Read<Vec<IpNet>> {
    let network = |text: &str| {
        let network = text.parse().or_else(|_| text.parse::<std::net::IpAddr>().map(IpNet::from));
        network
            .map_err(|_| invalid(format!("'{text}' is not a network"), "write addresses or networks: [\"10.0.0.0/8\"]"))
    };
    read::list(raw)?.into_iter().map(network).collect()
}

/// Returns the names in lower case. `baggage` counts, because it can choose a version.
fn forwarding_headers(raw: &Raw) -> Read<Vec<String>> {
    let header = |text: &str| {
        let name = text.to_ascii_lowercase();
        if header_name::folded(&name) == name && (header_name::is_proxy_header(&name) || name == "baggage") {
            return Ok(name);
        }

        let hint = "list those that the load balancer sets, such as [\"X-Forwarded-For\", \"X-Forwarded-Proto\"]";
        Err(invalid(format!("'{text}' is not a forwarding header"), hint))
    };
    read::list(raw)?.into_iter().map(header).collect()
}

/// Host name or IP address, and port, of a service outside the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    /// A DNS name in lower case, or an IP address.
    pub host: String,
    /// The port.
    pub port: u16,
}

keys! {
    /// `[[egress]]`: an external service, offered to the mesh by this node.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Egress {
        /// Name in the mesh: `payments` is called as `http://payments.mesh/`. The certificate of this node must name it.
        name: ServiceName = schema::service().required("write the name that callers use, such as name = \"payments\"");
        /// External host name and port, such as `api.example.com:443`. The name is looked up again when its DNS record expires.
        address: HostPort = Type::new("string", host_port)
            .required("write its name and port, such as address = \"api.example.com:443\"");
        /// Use TLS and verify the certificate against the host name.
        tls: bool = schema::boolean().or_else("`true` for port 443", |_| Some(address.as_ref()?.port == 443));
        /// Root certificates in PEM.
        ca: Option<PathBuf> = schema::path().optional("roots of the system");
        /// Protocol of the service.
        protocol: Protocol = Type::new(schema::listed(["http", "http2", "grpc", "tcp", "detect"]), egress_protocol).default("http");
        /// Port that clients use.
        port: u16 = schema::port().or_else("`80` for HTTP, else that of `egress.address`", |_| {
            Some(if protocol?.is_http() { 80 } else { address.as_ref()?.port })
        });
        /// Capacity relative to other nodes that offer the same service.
        weight: u32 = weight_type().default(100);
        /// Failover priority among nodes that offer the same service.
        tier: u8 = schema::integer(0..=255).default(0);
        /// Maximum number of concurrent requests of this node to the service.
        limit: ConcurrencyLimit = limit_type().default("off");
        /// Timeouts, retries and load balancing for this service.
        route: starling_proto::RouteSettings = schema::table().map(Option::unwrap_or_default);
    }
}

impl Egress {
    /// The authority of requests: with the port, unless it is the default of the scheme.
    #[must_use]
    pub fn authority(&self) -> String {
        let HostPort { host, port } = &self.address;
        let default = if self.tls { 443 } else { 80 };
        let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
        if *port == default { host } else { format!("{host}:{port}") }
    }
}

/// `https` and `grpcs` are refused, because TLS has its own key.
fn egress_protocol(raw: &Raw) -> Read<Protocol> {
    let text = read::text(raw)?;
    let plain = [("https", "http"), ("grpcs", "grpc")].into_iter().find(|(name, _)| text.eq_ignore_ascii_case(name));
    match plain {
        Some((_, plain)) => {
            Err(invalid(format!("'{text}' is not a protocol"), format!("did you mean \"{plain}\", with tls = true?")))
        }
        None => match read::protocol(raw)? {
            Protocol::Udp => Err(invalid("an egress does not support UDP", "write http, http2, grpc or tcp")),
            protocol => Ok(protocol),
        },
    }
}

/// `https://api.example.com/v1` or `api.example.com`, as host and port.
fn host_port_of_url(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("https", text));
    let authority = rest.split('/').next().filter(|host| !host.is_empty() && !host.contains([' ', '@']))?;
    let default_port = if scheme == "http" { 80 } else { 443 };
    Some(if authority.contains(':') { authority.to_owned() } else { format!("{authority}:{default_port}") })
}

fn host_port(raw: &Raw) -> Read<HostPort> {
    let text = read::text(raw)?;
    let error = || {
        let hint = match host_port_of_url(text).filter(|meant| meant != text) {
            Some(meant) => did_you_mean(&meant),
            None => "write HOST:PORT, such as \"api.example.com:443\"".to_owned(),
        };
        invalid(format!("'{text}' is not a host with a port"), hint)
    };

    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(HostPort { host: address.ip().to_string(), port: address.port() });
    }

    let (host, port) = text.rsplit_once(':').ok_or_else(error)?;
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let port: u16 = port.parse().map_err(|_| error())?;
    if port == 0 || !host.trim_end_matches('.').split('.').all(is_label) {
        return Err(error());
    }
    Ok(HostPort { host: host.trim_end_matches('.').to_ascii_lowercase(), port })
}
