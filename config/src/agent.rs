//! Sections that exist once: the agent itself, its ports and its limits.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use starling_host::dns::VirtualIpRange;
use starling_proto::{MAX_SHARDS, NodeAddress, Seed, ServiceName, TransportMode};
use tracing::level_filters::LevelFilter;

use super::agent_values::{self as values, AccessLog, Listen, UnknownDestination};
use super::default::{ADMIN_SOCKET, DATA_DIR, DNS_SUFFIX, GOSSIP_PORT, QUIC_PORT};
use super::keys::keys;
use super::pods::Pods;
use super::read;
use super::types::{self, Field, Type};

/// Maximum of `limits.header_fields`.
pub const MAX_HEADER_FIELDS: usize = 256;

keys! {
    /// `[node]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Node {
        /// Name of the node. Any other name than that of the certificate is an error; in a pod, it has no effect.
        name: String = Type::new("string", |raw| read::text(raw).and_then(values::node_name))
            .or_else("name in the certificate", values::host_name).restart();
        /// Availability zone, such as `eu-1a`. Requests prefer endpoints of the same zone.
        zone: String = Type::new("string", values::zone).or_else("none", |_| Some(String::new())).restart();
        /// Persistent data of the agent. Each agent needs a directory of its own.
        data_dir: PathBuf = types::path().default(DATA_DIR).restart();
        /// Number of worker threads that carry traffic.
        shards: NonZeroUsize = types::integer(1..=MAX_SHARDS)
            .or_else("number of cores", |diagnostics| Some(diagnostics.host.cores.min(NonZeroUsize::new(MAX_SHARDS)?)))
            .restart();
    }
}

keys! {
    /// `[mesh]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Mesh {
        /// Nodes to join: `"10.0.0.2:7947"`, `"[fd00::2]:7947"` or `"dns:NAME:7947"`. Name at least two; all nodes may have the same list.
        seeds: Vec<Seed> = types::list("list of strings", values::seed).or_else("none", |_| Some(Vec::new()));
        /// Address at which other nodes reach this node.
        advertise: IpAddr = Type::new("IP address", values::reachable)
            .or_else("address that leads to the seeds", |diagnostics| values::own_address(diagnostics, seeds.as_deref()))
            .restart();
        /// Local address of the ports for other nodes. Set it if it differs from `mesh.advertise`, for example behind NAT.
        bind: IpAddr = Type::new("IP address", read::ip).or_else("`mesh.advertise`", |_| advertise).restart();
        /// UDP port of gossip. Open it between all nodes.
        gossip_port: u16 = types::port().default(GOSSIP_PORT).restart();
        /// UDP and TCP port of connections between nodes. Open both between all nodes.
        quic_port: u16 = types::port().default(QUIC_PORT).restart();
        /// Transport protocol between nodes.
        carriers: TransportMode = types::choice(
            &[("auto", TransportMode::Both), ("quic", TransportMode::Quic), ("tcp", TransportMode::Tcp)],
            "is no carrier",
            "write \"auto\" (QUIC, and TCP where UDP does not pass), \"quic\" or \"tcp\"",
        ).default("auto").key("carrier").restart();
    }
}

impl Mesh {
    /// The address that gossip announces.
    #[must_use]
    pub const fn address(&self) -> NodeAddress {
        NodeAddress { ip: self.advertise, gossip_port: self.gossip_port, quic_port: self.quic_port }
    }
}

keys! {
    /// `[identity]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Identity {
        /// Directory that `starling ca issue --out` has written. The certificate must name every `[[service]]` of this node.
        dir: PathBuf = types::path().default("/etc/starling/identity");
        /// If this node is an enroller: how long after its end a certificate can still be renewed, up to `365d`.
        renew_grace: Duration = Type::new("duration or `\"off\"`", values::renew_grace).default("30d").restart();
        /// Projected service account token of this pod, with the audience `starling:FINGERPRINT` or `starling`. The agent joins the mesh with it if `identity.dir` has no certificate.
        token_file: Option<PathBuf> = types::path().optional("none");
        /// Fingerprint of the mesh that a pod joins, as `starling identity` shows it. `identity.token_file` requires it.
        fingerprint: Option<String> = Type::new("64 hexadecimal digits", values::fingerprint).optional("none");
        /// If this node is an enroller: pods that may join with their service account token.
        pods: Option<Pods> = types::table().restart();
    }
}

/// An address of the agent's own, or `"off"`.
fn own_address(default: &str) -> Field<'static, Option<Listen>> {
    Type::new("address or `\"off\"`", values::listen).default(default)
}

keys! {
    /// `[admin]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Admin {
        /// Unix socket of the full admin API, with mode 0600. At most 107 bytes long.
        socket: PathBuf = Type::path("path", values::socket_path).default(ADMIN_SOCKET).restart();
        /// TCP address of `/metrics`, `/live` and `/ready`. On loopback it also serves the read-only API.
        listen: Option<Listen> = own_address("127.0.0.1:4191").restart();
    }
}

keys! {
    /// `[dns]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Dns {
        /// Address of the DNS server, over UDP and TCP. It also listens on port 14: see [capture](#capture).
        listen: Option<Listen> = own_address("127.0.0.1:5391").restart();
        /// DNS suffix of services: `orders.mesh`, `orders.shop.mesh`.
        suffix: String = Type::new("string", values::suffix).default(DNS_SUFFIX).restart();
        /// Range of virtual IP addresses of services. Within 127.0.0.0/8, outside 127.0.0.0/24, prefix /26 or shorter.
        vip_range: VirtualIpRange = Type::new("IPv4 network", values::vip_range).default(VirtualIpRange::default()).restart();
        /// Domains outside the mesh whose names may have addresses of services. The DNS server removes such addresses from other responses. See [DNS rebinding](#dns-rebinding).
        private_domains: Vec<String> = types::list("list of strings", values::domain).or_else("none", |_| Some(Vec::new())).restart();
    }
}

keys! {
    /// `[proxy]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Proxy {
        /// HTTP proxy with CONNECT, for `http_proxy=http://127.0.0.1:4140`.
        http: Option<Listen> = own_address("127.0.0.1:4140");
        /// SOCKS5 proxy, for `ALL_PROXY=socks5h://127.0.0.1:4141`. CONNECT only, without authentication.
        socks5: Option<Listen> = own_address("127.0.0.1:4141");
    }
}

keys! {
    /// `[capture]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Capture {
        /// Network namespaces that belong to one service each.
        namespaces: Vec<Namespace> = types::tables("none").key("namespace").restart();
        /// Port for captured connections, if the agent may not use [port 16](#capture). The agent also listens on `[::1]` with the same port, for IPv6.
        listen: Option<Listen> = own_address("127.0.0.1:4150").restart();
        /// Handling of captured connections and proxy requests to destinations outside the mesh: forward them, or reset them.
        unknown: UnknownDestination = types::choice(
            &[("pass", UnknownDestination::Pass), ("refuse", UnknownDestination::Refuse)],
            "is neither of the two words",
            "write \"pass\" or \"refuse\"",
        ).default("pass");
        /// TCP ports of programs that reject connections of other hosts, so that these must use the mesh. See [Shut ports](cli.md#shut-ports).
        shut: BTreeSet<u16> = Type::new("list of ports", values::ports).or_else("none", |_| Some(BTreeSet::new()));
    }
}

keys! {
    /// `[[capture.namespace]]`: a network namespace whose programs are one service.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Namespace {
        /// Path of the namespace, such as `/run/netns/web`. It must exist when the agent starts, with its loopback interface up.
        path: PathBuf = Type::path("path", values::namespace)
            .required("write where it is, such as path = \"/run/netns/web\"");
        /// Calling service of its programs. The certificate must name it.
        source: ServiceName = types::service().required("write whose programs run there, such as source = \"web\"");
    }
}

keys! {
    /// `[log]`
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Log {
        /// Level of the log on stderr.
        level: LevelFilter = Type::new(types::listed(values::LEVELS), values::level).default("info");
        /// [Access log](../guides/observability.md#access-log): one JSON line for each request.
        access: Option<AccessLog> = Type::path("`\"stdout\"`, `\"off\"` or path", values::access).default("off");
    }
}

keys! {
    /// `[telemetry]`
    #[derive(Debug, Clone, PartialEq)]
    pub struct Telemetry {
        /// OTLP collector over HTTP, such as `http://127.0.0.1:4318`, with or without `/v1/traces`.
        otlp: Option<http::Uri> = Type::new("URL", values::url).optional("none").restart();
        /// Share of requests that are traced if the client has made no sampling decision.
        sampling: f64 = Type::new("0.0 to 1.0", read::fraction).default(0.01).restart();
    }
}

keys! {
    /// `[defaults]`: for requests whose service, route and headers say nothing else.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Defaults {
        /// Maximum time from the request to the headers of its response, measured from the end of the request. `starling-timeout` overrides it.
        // Long polls, event streams and gRPC subscriptions would fail with one. Linkerd, Istio and Traefik have none, either.
        timeout: Duration = types::timeout().default("off");
        /// A safe request without a response after this time is sent to another endpoint as well. See [Timeouts](#timeouts).
        try_timeout: Duration = types::timeout().default("2s");
        /// Maximum time to connect to another node: two round trips, three over TCP. Raise it for round trips of 250 ms and more.
        connect_timeout: Duration = types::duration().default("1s");
        /// Maximum time that requests and active connections may delay the end of the agent. See [Shutdown](#shutdown).
        // The agent needs up to 3 s more. systemd kills it after 90 s, Kubernetes after 30 s.
        drain_timeout: Duration = types::duration().default("25s");
    }
}

keys! {
    /// `[limits]`: for clients of this node.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Limits {
        /// Maximum size of the request headers, in bytes. Larger requests get 431.
        // nginx allows 32 KiB, Envoy 60 KiB. Connections between nodes carry no more than the maximum.
        header_bytes: usize = types::integer(1..=65_536).default(65_536);
        /// Maximum number of request headers. More get 431.
        // Browsers send about 20. Apache has the same default.
        header_fields: usize = types::integer(1..=MAX_HEADER_FIELDS).default(100);
        /// Maximum time to receive the headers of a request, or to complete a TLS handshake. Enforced within twice the time.
        header_timeout: Duration = types::duration().default("10s");
        /// Maximum time without new data of a request body (HTTP/1.1). HTTP/2 streams may be silent for longer.
        // The default of nginx (client_body_timeout).
        body_timeout: Duration = types::timeout().default("60s");
        /// Maximum time in which a client reads nothing of its response. The connection (HTTP/1.1) or stream (HTTP/2) is then closed.
        // The default of Envoy for an idle stream. A shorter one ends paused downloads.
        send_timeout: Duration = types::timeout().default("5m");
        /// Maximum idle time of a client connection, also of an `[[ingress]]`.
        // Longer than clients and load balancers (Google Cloud: 10 minutes) keep connections: they close them first, so that no request meets
        // a closed connection.
        idle_timeout: Duration = types::timeout().default("15m");
        /// Maximum number of concurrent requests on one HTTP/2 connection. RFC 9113 recommends at least 100.
        streams: u32 = types::integer(1..=65_535).default(256);
        /// Maximum number of UDP flows of one address in one worker thread. Further flows end those that have been idle for longest.
        // Each flow holds a stream and a queue: some tens of MB in all.
        flows: usize = types::integer(1..=1 << 20).default(4096);
        /// A UDP flow ends after this time without a datagram. RFC 4787 requires at least 2 minutes of a NAT.
        flow_timeout: Duration = types::duration().default("2m");
    }
}

impl Default for Limits {
    fn default() -> Self {
        crate::section::defaults().expect("every key of [limits] has a default")
    }
}
