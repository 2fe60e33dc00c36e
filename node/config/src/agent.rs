//! Sections that exist once, from `[node]` to `[limits]`: first their keys, then the readers of their values.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use ipnet::Ipv4Net;
use starling_host::dns::{VirtualIpRange, VirtualIpRangeError};
use starling_proto::{
    Finding, MAX_SHARDS, NodeAddress, Seed, ServiceName, ServiceNameError, ServicePattern, SpiffeId, TransportMode,
    TrustDomain, duration,
};
use tracing::level_filters::LevelFilter;

use super::default::{ADMIN_SOCKET, DATA_DIR, DNS_SUFFIX, GOSSIP_PORT, IDENTITY_DIR, QUIC_PORT};
use super::long_poll::{self, LongPoll};
use super::problem::Source;
use super::raw::{Raw, Value};
use super::read::{OFF, Read, invalid, is_off, text, unknown_word};
use super::schema::{Diagnostics, Field, Section, Type, keys};
use super::source_address::SourceAddress;
use super::suggest::did_you_mean;
use super::{otlp, read, schema, suggest};

/// Maximum of `limits.header_fields`.
pub const MAX_HEADER_FIELDS: usize = 256;
/// Values of `log.level`.
const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];

keys! {
    /// `[node]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Node {
        /// Name of the node. It must be the name in the certificate; in a pod, it has no effect.
        name: String = Type::new("string", |raw| text(raw).and_then(node_name))
            .or_else("name in the certificate", default_name).restart();
        /// Availability zone, such as `eu-1a`. Requests prefer endpoints of the same zone.
        zone: String = Type::new("string", read_zone).or_empty().restart();
        /// Persistent data of the agent. Each agent needs its own directory.
        data_dir: PathBuf = schema::path().default(DATA_DIR).restart();
        /// Number of worker threads that carry traffic.
        shards: NonZeroUsize = schema::integer(1..=MAX_SHARDS)
            .or_else("number of cores", |diagnostics| Some(diagnostics.host.cores.min(NonZeroUsize::new(MAX_SHARDS)?)))
            .restart();
        /// Time for which the previous process may finish its open calls after a takeover. It then cuts them.
        upgrade_grace: Duration = schema::duration().default("1h");
    }
}

keys! {
    /// `[mesh]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Mesh {
        /// Members through which this node joins: `"10.0.0.2:7947"`, `"[fd00::2]:7947"` or `"dns:NAME:7947"`. Name at least two.
        /// All nodes may have the same list. By default, the node uses the seeds of its join token, which are in the file `seeds` in `identity.dir`.
        seeds: Vec<Seed> = schema::list("list of strings", seed).or_empty();
        /// Address at which other nodes reach this node.
        advertise: IpAddr = Type::new("IP address", read_advertise)
            .or_else("source address of the route to the seeds", |diagnostics| default_advertise(diagnostics, seeds.as_deref()))
            .restart();
        /// Local address of the ports for other nodes. Set it if it differs from `mesh.advertise`, for example behind NAT.
        bind: IpAddr = Type::new("IP address", read::ip).or_else("`mesh.advertise`", |_| advertise).restart();
        /// UDP port of gossip. Open it between all nodes.
        gossip_port: u16 = schema::port().default(GOSSIP_PORT).restart();
        /// UDP and TCP port of connections between nodes. Open both between all nodes.
        quic_port: u16 = schema::port().default(QUIC_PORT).restart();
        /// UDP and TCP port at which the gateways of linked meshes reach this node, usually 7948. A gateway that only dials needs none.
        link_port: Option<u16> = schema::port().optional("closed").restart();
        /// Local address of connections with linked meshes. Set it if they use another interface than this mesh; `0.0.0.0` means all.
        link_bind: IpAddr = Type::new("IP address", read::ip).or_else("`mesh.bind`", |_| bind).restart();
        /// Transport protocol between nodes.
        carriers: TransportMode = schema::choice(
            &[("auto", TransportMode::Both), ("quic", TransportMode::Quic), ("tcp", TransportMode::Tcp)],
            "is not a carrier",
            "write \"auto\" (QUIC, and TCP where UDP is blocked), \"quic\" or \"tcp\"",
        ).default("auto").key("carrier").restart();
        /// Time for which requests and TCP connections wait for an unreachable node, at most `10m`. Set it on both nodes.
        outage_grace: Duration = Type::new("duration or `\"off\"`", read_outage_grace).default("30s").restart();
        /// Set by `starling chaos up`, whose network applies the faults of links in place of the agent. Leave it off on real hosts.
        virtual_network: bool = schema::boolean().default(false).restart();
    }
}

impl Mesh {
    /// The address that gossip announces.
    #[must_use]
    pub const fn address(&self) -> NodeAddress {
        NodeAddress { ip: self.advertise, gossip_port: self.gossip_port, quic_port: self.quic_port }
    }

    /// The local address of the link port, if that is open.
    #[must_use]
    pub fn link_address(&self) -> Option<SocketAddr> {
        self.link_port.map(|port| (self.link_bind, port).into())
    }

    /// The local addresses that accept QUIC and TLS connections, each with the key of its port.
    pub fn connection_addresses(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        let link = self.link_address().map(|address| ("mesh.link_port", address));
        [("mesh.quic_port", SocketAddr::new(self.bind, self.quic_port))].into_iter().chain(link)
    }

    /// Whether a seed may be another node.
    #[must_use]
    pub fn has_other_seeds(&self) -> bool {
        self.seeds.iter().any(|seed| *seed != Seed::Addr(self.address().quic()))
    }
}

keys! {
    /// `[identity]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Identity {
        /// Directory that `starling init`, `starling join` or `starling ca issue --out` has written. The certificate must name
        /// every `[[service]]` of this node.
        dir: PathBuf = schema::path().default(IDENTITY_DIR);
        /// If this node is an enroller: how long after its expiry a certificate can still be renewed, up to `365d`.
        renew_grace: Duration = Type::new("duration or `\"off\"`", read_renew_grace).default("30d").restart();
        /// Projected service account token of this pod, with the audience `starling:FINGERPRINT` or `starling`. The agent joins the mesh with it if `identity.dir` has no certificate.
        token_file: Option<PathBuf> = schema::path().optional("none");
        /// Fingerprint of the mesh that a pod joins, as `starling identity` shows it. `identity.token_file` requires it.
        fingerprint: Option<String> = Type::new("64 hexadecimal digits", read_fingerprint).optional("none");
        /// If this node is an enroller: pods that may join with their service account token.
        pods: Option<Pods> = schema::table();
    }
}

keys! {
    /// `[identity.pods]`: pods that an enroller admits.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Pods {
        /// Issuer of the service account tokens, as `issuer` in `kubectl get --raw /.well-known/openid-configuration`.
        issuer: String = Type::new("string", |raw| text(raw).map(str::to_owned))
            .required("write the issuer that `kubectl get --raw /.well-known/openid-configuration` shows");
        /// File with the output of `kubectl get --raw /openid/v1/jwks`. It is read again for each pod that joins.
        jwks: Option<PathBuf> = schema::path().optional("none");
        /// The same as text, in place of `jwks`.
        keys: Option<String> = Type::new("JSON", |raw| text(raw).map(str::to_owned)).optional("none");
        /// `https` URL of the current keys. They are downloaded when a pod joins, and replace `jwks` and `keys`.
        url: Option<http::Uri> = Type::new("URL", read_https_url).optional("none").check(check_key_sources);
        /// Root certificates for `url`, as PEM text.
        url_ca: Option<String> = Type::new("string", |raw| text(raw).map(str::to_owned)).optional("the roots of the system");
        /// File with a bearer token for `url`.
        url_token_file: Option<PathBuf> = schema::path().optional("none");
        /// Services that specific service accounts may run.
        accounts: Vec<Account> = schema::tables("none").key("account");
    }
}

keys! {
    /// `[[identity.pods.account]]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Account {
        /// Service accounts, as `NAMESPACE/NAME`; `*` stands for any part.
        name: ServicePattern = Type::new("string", |raw| service_account(text(raw)?))
            .required("write the service account, such as name = \"shop/web\"");
        /// Services that their pods may run, such as `web.shop` or `shop/*`. `[]`: they may not join.
        services: Vec<ServicePattern> = schema::list("list of strings", service_pattern)
            .required("write the services, such as services = [\"shop/web\", \"shop/api\"]");
    }
}

keys! {
    /// `[admin]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Admin {
        /// Unix socket of the full admin API, with mode 0600. At most 107 bytes long.
        socket: PathBuf = Type::path("path", read_socket_path).default(ADMIN_SOCKET).restart();
        /// TCP address of `/metrics`, `/live` and `/ready`. On loopback it also serves the read-only API.
        listen: Option<Listen> = listen_address("127.0.0.1:4191").restart();
    }
}

keys! {
    /// `[dns]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Dns {
        /// Address of the DNS server, over UDP and TCP. If it is not a loopback address, other hosts can look up the names of the mesh, too.
        /// The server also listens on port 14, for [captured](#capture) queries.
        listen: Option<Listen> = listen_address("127.0.0.1:5391").restart();
        /// File that the agent writes for containers that share its network: `/etc/resolv.conf` with `dns.listen`, at port 53, as the only server.
        resolv_conf: Option<PathBuf> = schema::path().optional("none").restart();
        /// DNS suffix of services: `orders.mesh`, `orders.shop.mesh`.
        suffix: String = Type::new("string", read_suffix).default(DNS_SUFFIX).restart();
        /// Range of the virtual IP addresses of services, from /8 to /26. It must be unused, and not public.
        /// `starling init` and `starling join` set `240.77.0.0/16` on new hosts, because a container cannot reach the host's loopback addresses.
        /// After a change and a restart, the package's units install the rules for the new range.
        vip_range: VirtualIpRange = Type::new("IPv4 network", read_vip_range).default(VirtualIpRange::default()).restart();
        /// External domains whose names may resolve to the address of a service.
        /// For all other domains, the DNS server strips such addresses to prevent [DNS rebinding](#dns-rebinding).
        private_domains: Vec<String> = schema::list("list of strings", domain).or_empty().restart();
    }
}

keys! {
    /// `[proxy]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Proxy {
        /// Address of the HTTP proxy with CONNECT, such as `127.0.0.1:4140` for `http_proxy=http://127.0.0.1:4140`.
        http: Option<Listen> = listen_address("off");
        /// Address of the SOCKS5 proxy, such as `127.0.0.1:4141` for `ALL_PROXY=socks5h://127.0.0.1:4141`. CONNECT only, without authentication.
        socks5: Option<Listen> = listen_address("off");
    }
}

keys! {
    /// `[quota]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Quota {
        /// Address of [Envoy's rate limit service](quotas.md#gateways), such as `127.0.0.1:8081`. Its clients are not authenticated.
        listen: Option<Listen> = listen_address("off").restart();
    }
}

keys! {
    /// `[capture]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Capture {
        /// Network namespaces that belong to one service each.
        namespaces: Vec<Namespace> = schema::tables("none").key("namespace").restart();
        /// Port for captured connections, if the agent may not use [port 16](#capture). The agent also listens on `[::1]` with the same port, for IPv6.
        listen: Option<Listen> = listen_address("127.0.0.1:4150").restart();
        /// Handling of captured connections and proxy requests to destinations outside the mesh: forward them, or reset them.
        unknown: UnknownDestination = schema::choice(
            &[("pass", UnknownDestination::Pass), ("refuse", UnknownDestination::Refuse)],
            "is not a valid value",
            "write \"pass\" or \"refuse\"",
        ).default("pass");
        /// Ports of programs that reject TCP and UDP traffic from other hosts, so that these must use the mesh. See [Shut ports](cli.md#shut-ports).
        shut: BTreeSet<u16> = Type::new("list of ports", read_ports).or_empty();
    }
}

keys! {
    /// `[[capture.namespace]]`: a network namespace whose programs are one service.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Namespace {
        /// Path of the namespace, such as `/run/netns/web`. Its loopback interface must be up. If it is missing when the agent starts, it is skipped with a warning.
        path: PathBuf = Type::path("path", read_namespace)
            .required("write the path of the namespace, such as path = \"/run/netns/web\"");
        /// Calling service of its programs. The certificate must name it.
        source: ServiceName = schema::service().required("write the service that runs in the namespace, such as source = \"web\"");
    }
}

impl Namespace {
    /// Whether the namespace does not exist, as after its container has stopped. The node then runs without it.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.path.try_exists().is_ok_and(|exists| !exists)
    }
}

keys! {
    /// `[log]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Log {
        /// Level of the log on stderr. `trace` shows the same as `debug`.
        level: LevelFilter = Type::new(schema::listed(LEVELS), read_level).default("info");
        /// [Access log](observability.md#access-log): one JSON line for each request.
        access: Option<AccessLog> = Type::path("`\"stdout\"`, `\"off\"` or path", read_access_log).default("off");
    }
}

keys! {
    /// `[telemetry]`
    #[derive(Debug, Clone, PartialEq)]
    pub struct Telemetry {
        /// URL of an OTLP collector, such as `http://127.0.0.1:4318`, with or without `/v1/traces`. Without it, the [`OTEL_*` variables](observability.md#variables) apply.
        otlp: Option<http::Uri> = Type::new("URL", otlp::url).optional("none").restart();
        /// Transport to the collector.
        otlp_protocol: otlp::OtlpProtocol = Type::new(schema::listed(otlp::PROTOCOLS.iter().map(|(word, _)| *word)), otlp::protocol).default("http/protobuf").restart();
        /// Data that is exported: `"traces"`, `"metrics"`, `"logs"`. With `OTEL_*` variables, the default is all three.
        otlp_signals: Option<Vec<otlp::Signal>> = schema::list("list of signals", otlp::signal).optional("`[\"traces\"]`").restart();
        /// Headers of requests to the collector, such as `"authorization=Bearer TOKEN"`.
        otlp_headers: Vec<(http::HeaderName, http::HeaderValue)> = schema::list("list of `NAME=VALUE`", otlp::header).secret().or_empty().restart();
        /// Attributes of the resource, such as `"deployment.environment.name=production"`.
        otlp_attributes: Vec<(String, String)> = schema::list("list of `NAME=VALUE`", otlp::attribute).or_empty().restart();
        /// PEM file with the roots for a collector with `https`.
        otlp_ca: Option<PathBuf> = schema::path().optional("the roots of the system").restart();
        /// Maximum time for one request to the collector.
        otlp_timeout: Duration = schema::duration().default("5s").restart();
        /// Interval at which metrics are exported.
        otlp_interval: Duration = schema::duration().default("60s").restart();
        /// Share of requests that are traced if the client has made no sampling decision.
        sampling: f64 = Type::new("0.0 to 1.0", read::fraction).default(0.01).restart();
        /// Paths, and query parameters of GET requests, that mark [long polls](observability.md#streams-and-long-polls). Their wait is no latency, and cancelling them is no timeout.
        long_polls: Vec<LongPoll> = schema::list("list of patterns", LongPoll::read).default(long_poll::DEFAULTS).restart();
        /// Let other members read the counts, latencies and events of this node. Paths, traces and log lines always need an auditor's key.
        share: bool = schema::boolean().default(true);
        /// Memory for the history of the last hour and for recent requests. Pairs of services that do not fit are merged into `other`.
        memory: u64 = Type::new("size, 2MiB to 16GiB", |raw| read::size(raw, &(2 << 20..=16 << 30))).default("32MiB").restart();
        /// Disk space below `node.data_dir` for the history, traces and log lines of the last hour. With `"off"`, none is stored.
        disk: u64 = Type::new("size, 8MiB to 1024GiB, or `\"off\"`", read_disk).default("256MiB").restart();
    }
}

impl Default for Telemetry {
    fn default() -> Self {
        schema::defaults().expect("every key of [telemetry] has a default")
    }
}

fn read_disk(raw: &Raw) -> Read<u64> {
    read::or_off(raw, 0, "is not a size", |raw| read::size(raw, &(8 << 20..=1 << 40)))
}

keys! {
    /// `[defaults]`: settings of requests, unless the service, the route or a header overrides them.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Defaults {
        /// Maximum time from the request to the headers of its response, measured from the end of the request. `starling-timeout` overrides it.
        // Long polls, event streams and gRPC subscriptions would fail with a default timeout. Linkerd, Istio and Traefik have none, either.
        timeout: Duration = schema::timeout().default("off");
        /// A safe request without a response after this time is sent to another endpoint as well. See [Timeouts](#timeouts).
        try_timeout: Option<Duration> = schema::timeout().optional("only if its host falls silent");
        /// Time for each round trip of a dial to another node. Raise it for round trips over 700 ms.
        connect_timeout: Duration = schema::duration().default("1s");
        /// Maximum time that requests and active connections may delay the shutdown of the agent. See [Shutdown](#shutdown).
        // The agent needs up to 3 s more. systemd kills it after 90 s, Kubernetes after 30 s.
        drain_timeout: Duration = schema::duration().default("25s");
        /// Address from which the agent connects to the programs that it can reach. See [Source addresses](#source-addresses).
        source_address: Option<SourceAddress> = SourceAddress::key_type().optional("not a loopback address");
    }
}

keys! {
    /// `[limits]`: limits for clients of this node.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Limits {
        /// Maximum size of the request headers, in bytes. Larger requests get 431.
        // nginx allows 32 KiB, Envoy 60 KiB. Connections between nodes carry no more than the maximum.
        header_bytes: usize = schema::integer(1..=65_536).default(65_536);
        /// Maximum number of request headers. More get 431.
        // Browsers send about 20. Apache has the same default.
        header_fields: usize = schema::integer(1..=MAX_HEADER_FIELDS).default(100);
        /// Maximum time to receive the headers of a request, or to complete a TLS handshake. Enforced within twice the time.
        header_timeout: Duration = schema::duration().default("10s");
        /// Maximum time without new data of a request body (HTTP/1.1). HTTP/2 streams may be silent for longer.
        // The default of nginx (client_body_timeout).
        body_timeout: Duration = schema::timeout().default("60s");
        /// Maximum time in which a client reads nothing of its response. The connection (HTTP/1.1) or stream (HTTP/2) is then closed.
        // The default of Envoy for an idle stream. A shorter one ends paused downloads.
        send_timeout: Duration = schema::timeout().default("5m");
        /// Maximum idle time of a client connection, also of an `[[ingress]]`.
        // Longer than clients and load balancers (Google Cloud: 10 minutes) keep connections: they close them first, so that no request meets
        // a closed connection.
        idle_timeout: Duration = schema::timeout().default("15m");
        /// Maximum number of concurrent requests on one HTTP/2 connection. The client holds back further ones.
        streams: Option<u32> = schema::integer(1..=65_535).optional("4096, and 256 at an `[[ingress]]`");
        /// Maximum number of UDP flows of one address in one worker thread. A further flow evicts the one that has been idle longest.
        // Each flow holds a stream and a queue; the default takes some tens of MB.
        flows: usize = schema::integer(1..=1 << 20).default(4096);
        /// A UDP flow ends after this time without a datagram. RFC 4787 requires at least 2 minutes of a NAT.
        flow_timeout: Duration = schema::duration().default("2m");
    }
}

impl Default for Limits {
    fn default() -> Self {
        schema::defaults().expect("every key of [limits] has a default")
    }
}

fn service_account(text: &str) -> Read<ServicePattern> {
    let valid = text.rsplit_once('/').and_then(|(namespace, name)| {
        let is_literal = !name.contains('*') && !name.ends_with(['-', '.']);
        let name = if is_literal { starling_proto::account_label(name) } else { name.to_owned() };
        format!("{namespace}/{name}").parse().ok()
    });
    valid.ok_or_else(|| {
        invalid(format!("'{text}' is not a service account"), "write NAMESPACE/NAME, such as \"shop/web\"")
    })
}

fn service_pattern(text: &str) -> Read<ServicePattern> {
    text.parse().map_err(|error: ServiceNameError| invalid(error.to_string(), "write \"web.shop\" or \"shop/*\""))
}

/// An address that the agent listens on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listen {
    /// The address to bind.
    pub address: SocketAddr,
    /// Set explicitly: it must be free. If a default is taken, the agent logs a warning and starts without it.
    pub explicit: bool,
}

/// Handling of a connection to a destination outside the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownDestination {
    /// Forward the connection.
    Pass,
    /// Reset the connection.
    Refuse,
}

/// Destination of the access log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessLog {
    /// Standard output of the process.
    Stdout,
    /// A file that is appended to.
    File(PathBuf),
}

/// A name that is valid in a certificate.
fn node_name(name: &str) -> Read<String> {
    // Only the node name is validated, so any trust domain will do.
    let any: TrustDomain = "a".parse().map_err(|_| invalid("", ""))?;
    match SpiffeId::try_new(any, name) {
        Ok(_) => Ok(name.to_owned()),
        Err(error) => Err(invalid(error.to_string(), "set node.name to the name that the certificate was issued for")),
    }
}

/// The host name, as the default of `node.name`.
#[allow(clippy::unnecessary_wraps, reason = "defaults of keys may be missing")]
fn default_name(diagnostics: &Diagnostics<'_>) -> Option<String> {
    let key = diagnostics.key("node.name");
    let problem = match diagnostics.host.name.as_deref().map(node_name) {
        Some(Ok(name)) => return Some(name),
        // An invalid value has been reported.
        _ if diagnostics.is_set("node.name") => return Some(String::new()),
        Some(Err(Finding { message, hint, .. })) => {
            key.problem(format!("is missing, and the host name is not a valid node name: {message}"), hint)
        }
        None => key.problem("is missing, and this host has no name", "write name = \"web-1\""),
    };
    diagnostics.report(problem);
    Some(String::new())
}

/// The source address of the route to the seeds, as the default of `mesh.advertise`.
#[allow(clippy::unnecessary_wraps, reason = "defaults of keys may be missing")]
fn default_advertise(diagnostics: &Diagnostics<'_>, seeds: Option<&[Seed]>) -> Option<IpAddr> {
    let path = "mesh.advertise";
    // An invalid value has been reported.
    if !diagnostics.is_set(path) {
        if let Some(address) = diagnostics.host.address_for(seeds.unwrap_or_default()) {
            return Some(address);
        }
        let cause = "is missing, and this host has no route to a seed and no default route to take the address from";
        let hint = "write the address at which other nodes reach this node, such as advertise = \"10.0.0.1\"";
        diagnostics.report(diagnostics.key(path).problem(cause, hint));
    }

    // An error has been reported. This placeholder lets the checks of the other keys continue.
    Some(Ipv4Addr::LOCALHOST.into())
}

fn read_zone(raw: &Raw) -> Read<String> {
    let text = text(raw)?;
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b".-_".contains(&b);
    if text.len() <= 63 && text.bytes().all(allowed) {
        return Ok(text.to_owned());
    }
    Err(invalid(
        format!("'{text}' is not a zone"),
        "write up to 63 of a-z, A-Z, 0-9, '.', '-' and '_', such as \"eu-1a\"",
    ))
}

fn read_advertise(raw: &Raw) -> Read<IpAddr> {
    let ip = read::ip(raw)?;
    if ip.is_unspecified() || ip.is_multicast() || ip == IpAddr::from([255; 4]) {
        return Err(invalid(
            format!("{ip} is not a unicast address"),
            "write an address of this host; to listen on all of them set mesh.bind",
        ));
    }
    Ok(ip)
}

/// A duration up to a year, or zero for `"off"`.
fn read_renew_grace(raw: &Raw) -> Read<Duration> {
    const MAX: Duration = Duration::from_hours(365 * 24);
    let text = text(raw)?;
    if text == "off" {
        return Ok(Duration::ZERO);
    }

    match duration::parse(text) {
        Some(duration) if duration <= MAX => Ok(duration),
        _ => {
            Err(invalid(format!("'{text}' is not a valid grace period"), "write \"30d\", at most \"365d\", or \"off\""))
        }
    }
}

fn read_outage_grace(raw: &Raw) -> Read<Duration> {
    const MAX: Duration = Duration::from_mins(10);

    let text = text(raw)?;
    if text == "off" {
        return Ok(Duration::ZERO);
    }

    match duration::parse(text) {
        Some(duration) if duration <= MAX => Ok(duration),
        _ => {
            Err(invalid(format!("'{text}' is not a valid grace period"), "write \"30s\", at most \"10m\", or \"off\""))
        }
    }
}

pub(crate) fn read_https_url(raw: &Raw) -> Read<http::Uri> {
    let text = text(raw)?;
    let url = text.parse().ok().filter(|url: &http::Uri| url.scheme_str() == Some("https"));
    url.ok_or_else(|| invalid(format!("'{text}' is not an https URL"), "`starling k8s trust` writes this section"))
}

/// Checks that `[identity.pods]` has keys. Runs at `url`, which is read last.
#[allow(clippy::ref_option, reason = "checks of keys take a reference")]
fn check_key_sources(section: &Section<'_>, _: &Option<http::Uri>) {
    if !["jwks", "keys", "url"].into_iter().any(|key| section.is_set(key)) {
        section.report("jwks", "is missing, and so are keys and url", "`starling k8s trust` writes this section");
    }
}

/// A SHA-256 hash, in lower case.
fn read_fingerprint(raw: &Raw) -> Read<String> {
    let text = text(raw)?.trim();
    if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(text.to_ascii_lowercase());
    }
    Err(invalid(format!("'{text}' is not a mesh fingerprint"), "`starling identity` on any node shows it as 'mesh'"))
}

/// Parses a seed, such as `10.0.0.2:7947`. The error has a hint.
pub fn parse_seed(text: &str) -> Result<Seed, String> {
    seed(text).map_err(|Finding { message, hint, .. }| format!("{message}; {}", hint.replace('"', "")))
}

fn seed(text: &str) -> Read<Seed> {
    const HINT: &str = "write \"10.0.0.2:7947\", \"[fd00::2]:7947\" or \"dns:NAME:7947\" (the QUIC port of a node)";
    if let Some(rest) = text.strip_prefix("dns://") {
        return Err(invalid(format!("'{text}' is not a seed"), format!("did you mean \"dns:{rest}\"?")));
    }

    if let Some(name) = text.strip_prefix("dns:") {
        let (host, port) = name
            .rsplit_once(':')
            .ok_or_else(|| invalid(format!("'{text}' has no port"), format!("did you mean \"{text}:{QUIC_PORT}\"?")))?;
        let is_valid_host = !host.is_empty() && host.len() <= 253 && !host.contains([':', '/', ' ']);
        return match port.parse::<u16>() {
            Ok(port) if port != 0 && is_valid_host => Ok(Seed::Dns { name: host.to_owned(), port }),
            _ => Err(invalid(format!("'{text}' is not a seed"), HINT)),
        };
    }

    match SocketAddr::from_str(text) {
        Ok(address) if address.port() == 0 || address.ip().is_unspecified() || address.ip().is_multicast() => {
            Err(invalid(format!("'{text}' is not a reachable address"), HINT))
        }
        Ok(address) => Ok(Seed::Addr(address)),
        Err(_) => Err(invalid(format!("'{text}' is not a seed"), seed_hint(text).unwrap_or_else(|| HINT.to_owned()))),
    }
}

/// A specific hint for a seed that is neither an address nor `dns:NAME:PORT`, if the mistake is a known one.
fn seed_hint(text: &str) -> Option<String> {
    if text.contains([',', ' ']) {
        return Some("quote each seed separately: [\"…\", \"…\"]".to_owned());
    }

    let bare = text.trim_matches(['[', ']']);
    if Ipv4Addr::from_str(bare).is_ok() {
        return Some(format!("did you mean \"{bare}:{QUIC_PORT}\"?"));
    }
    if text.contains("://") || text.contains("::") {
        return match suggest::address(text, Ipv4Addr::UNSPECIFIED) {
            Some(meant) => Some(did_you_mean(&meant)),
            None if Ipv6Addr::from_str(bare).is_ok() => Some(format!("did you mean \"[{bare}]:{QUIC_PORT}\"?")),
            None => None,
        };
    }

    let is_name = |host: &str| !host.is_empty() && !host.contains([':', '/', ' ', '?']);
    match text.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() && is_name(host) => {
            Some(format!("a DNS name needs the prefix 'dns:'; did you mean \"dns:{text}\"?"))
        }
        None if is_name(text) => Some(format!("did you mean \"dns:{text}:{QUIC_PORT}\"?")),
        _ => None,
    }
}

/// A DNS domain in lower case, without dots at its ends.
fn read_suffix(raw: &Raw) -> Read<String> {
    let text = text(raw)?;
    let label = |part: &str| ServiceName::try_new("a", part).is_ok();
    let hint = match text.trim_matches('.').to_ascii_lowercase() {
        same if same == text => "write a DNS domain, such as \"mesh\" or \"mesh.example\"".to_owned(),
        better => did_you_mean(&better),
    };
    if text == "localhost" || text.len() > 120 || !text.split('.').all(label) {
        return Err(invalid(format!("'{text}' is not usable as a suffix"), hint));
    }
    Ok(text.to_owned())
}

/// A DNS domain, in lower case.
fn domain(text: &str) -> Read<String> {
    let domain = text.trim_matches('.').to_ascii_lowercase();
    let label = |part: &str| ServiceName::try_new("a", part).is_ok();
    if domain.len() > 253 || !domain.split('.').all(label) {
        return Err(invalid(format!("'{text}' is not a domain"), "write a DNS domain, such as \"corp.example\""));
    }
    Ok(domain)
}

/// Numbers in a file, or text with commas in a variable or flag.
fn read_ports(raw: &Raw) -> Read<BTreeSet<u16>> {
    let port = |raw: &Raw| read::integer(raw, &(1..=65_535)).map(|port| u16::try_from(port).unwrap_or(u16::MAX));
    match &raw.value {
        Value::List(list) => list.iter().map(port).collect(),
        Value::Text(joined) if raw.location.is_text() => {
            let part = |part: &str| port(&Raw { value: Value::Text(part.to_owned()), ..raw.clone() });
            joined.split(',').filter(|part| !part.trim().is_empty()).map(part).collect()
        }
        other => Err(invalid(format!("expected a list, found {}", other.kind()), "write the ports as [8080, 9090]")),
    }
}

fn read_vip_range(raw: &Raw) -> Read<VirtualIpRange> {
    const HINT: &str = "write a range that no program or network uses, such as \"240.77.0.0/16\"";
    let text = text(raw)?;
    let net: Ipv4Net = text.parse().map_err(|_| invalid(format!("'{text}' is not an IPv4 range"), HINT))?;
    if net.trunc() != net {
        let meant = net.trunc();
        return Err(invalid(format!("'{text}' has host bits set"), did_you_mean(&meant)));
    }
    VirtualIpRange::try_new(net).map_err(|error| {
        let cause = match error {
            VirtualIpRangeError::Public(_) => "has public addresses: this host could no longer reach them",
            VirtualIpRangeError::TooLarge(_) => "is too large: a prefix of at least /8 is needed",
            VirtualIpRangeError::HoldsLocalhost(_) => "includes 127.0.0.0/24, which the host itself uses",
            VirtualIpRangeError::TooSmall(_) => "is too small: a prefix of at most /26 is needed",
        };
        invalid(format!("'{text}' {cause}"), HINT)
    })
}

fn read_level(raw: &Raw) -> Read<LevelFilter> {
    let text = text(raw)?;
    if let Some(Ok(level)) = LEVELS.contains(&text).then(|| text.parse()) {
        return Ok(level);
    }

    let meant = match text.to_ascii_lowercase().as_str() {
        "err" | "fatal" | "critical" | "crit" => "error",
        "warning" => "warn",
        "notice" => "info",
        "verbose" | "all" => "debug",
        "none" | "silent" | "quiet" => "off",
        _ => text,
    };
    Err(Finding {
        message: format!("'{text}' is not a level"),
        ..unknown_word("", meant, &LEVELS, &format!("write one of {}", LEVELS.join(", ")))
    })
}

/// Words that probably mean `off` or `stdout` are not used as file names.
fn read_access_log(raw: &Raw) -> Read<Option<AccessLog>> {
    const HINT: &str = "write \"stdout\", \"off\" or the path of a file";
    if let Value::Bool(_) = raw.value {
        let meant = if is_off(raw) { OFF } else { "stdout" };
        return Err(invalid("expected text, found true or false", did_you_mean(&meant)));
    }

    let text = text(raw)?;
    let lower = text.trim().to_ascii_lowercase();
    let meant = match (text, lower.as_str()) {
        (OFF, _) => return Ok(None),
        ("stdout", _) => return Ok(Some(AccessLog::Stdout)),
        (_, "stdout" | "stderr" | "-" | "console" | "json" | "text" | "syslog" | "journal" | "journald") => "stdout",
        (path, _) if path.ends_with('/') => {
            return Err(invalid(format!("'{path}' is a directory"), format!("did you mean \"{path}access.log\"?")));
        }
        (_, lower) => match suggest::boolean(lower) {
            Some(true) => "stdout",
            Some(false) => OFF,
            None => return read::path(raw).map(|path| Some(AccessLog::File(path))),
        },
    };
    Err(invalid(format!("'{text}' is not a file"), format!("did you mean \"{meant}\"? {HINT}")))
}

/// A listen address of the agent, or `"off"`.
fn listen_address(default: &str) -> Field<'static, Option<Listen>> {
    Type::new("address or `\"off\"`", read_listen).default(default)
}

fn read_listen(raw: &Raw) -> Read<Option<Listen>> {
    let explicit = raw.location.source != Source::Default;
    Ok(read::address_or_off(raw)?.map(|address| Listen { address, explicit }))
}

fn read_socket_path(raw: &Raw) -> Read<PathBuf> {
    let path = read::path(raw)?;
    match path.as_os_str().len() {
        0..=107 => Ok(path),
        length => {
            let cause = format!("'{}' has {length} bytes; the limit for a socket path is 107", path.display());
            Err(invalid(cause, "choose a shorter path"))
        }
    }
}

fn read_namespace(raw: &Raw) -> Read<PathBuf> {
    match text(raw)? {
        name if !name.contains('/') => {
            Err(invalid(format!("'{name}' is a name, not a path"), format!("did you mean \"/run/netns/{name}\"?")))
        }
        _ => read::path(raw),
    }
}
