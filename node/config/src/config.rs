//! All sections of a configuration.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use starling_proto::{RouteSettings, ServiceName};

use super::agent::{Admin, Capture, Defaults, Dns, Identity, Limits, Log, Mesh, Node, Proxy, Quota, Telemetry};
use super::edge::{Egress, Ingress};
use super::route;
use super::schema::{KeyChanges, Keys, Reload, Row, keys, section, tables};
use super::service::{Listener, Service};

keys! {
    /// The configuration of a node.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Config {
        /// `[node]`
        node: Node = section();
        /// `[mesh]`
        mesh: Mesh = section();
        /// `[identity]`
        identity: Identity = section();
        /// `[admin]`
        admin: Admin = section();
        /// `[dns]`
        dns: Dns = section();
        /// `[proxy]`
        proxy: Proxy = section();
        /// `[[service]]`
        services: Vec<Service> = tables("none").key("service");
        /// `[[listener]]`
        listeners: Vec<Listener> = tables("none").key("listener");
        /// `[[ingress]]`
        ingresses: Vec<Ingress> = tables("none").key("ingress");
        /// `[[egress]]`
        egresses: Vec<Egress> = tables("none").key("egress");
        /// `[[route]]`
        routes: BTreeMap<ServiceName, RouteSettings> = route::routes().key("route");
        /// `[capture]`
        capture: Capture = section();
        /// `[quota]`
        quota: Quota = section();
        /// `[log]`
        log: Log = section();
        /// `[telemetry]`
        telemetry: Telemetry = section();
        /// `[defaults]`
        defaults: Defaults = section();
        /// `[limits]`
        limits: Limits = section();
    }
}

/// The key table.
pub(crate) static SCHEMA: LazyLock<Vec<Row>> = LazyLock::new(Config::rows);

impl Config {
    /// Reverts the changes that need a restart. Returns all keys of `[node]`, `[mesh]` and so on that differ from `running`.
    pub fn keep_restart_keys(&mut self, running: &Self) -> KeyChanges {
        let mut changes = KeyChanges::default();
        self.node.compare(&running.node, "node", &mut changes);
        self.mesh.compare(&running.mesh, "mesh", &mut changes);
        self.identity.compare(&running.identity, "identity", &mut changes);
        self.admin.compare(&running.admin, "admin", &mut changes);
        self.dns.compare(&running.dns, "dns", &mut changes);
        self.capture.compare(&running.capture, "capture", &mut changes);
        self.quota.compare(&running.quota, "quota", &mut changes);
        self.log.compare(&running.log, "log", &mut changes);
        self.telemetry.compare(&running.telemetry, "telemetry", &mut changes);
        self.defaults.compare(&running.defaults, "defaults", &mut changes);
        self.limits.compare(&running.limits, "limits", &mut changes);
        changes
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fmt::Write;
    use std::path::PathBuf;
    use std::time::Duration;

    use starling_balancing::ConcurrencyLimit;
    use starling_proto::{Balance, Breaker, Priority, Protocol, RetryOn, Seed, TransportMode};
    use tracing::level_filters::LevelFilter;

    use super::*;
    use crate::schema::{SectionRows, names, sections};
    use crate::tests::{Files, host};
    use crate::{AccessLog, Health, Listen, Namespace, Probe, Sources, UnknownDestination, User, load};

    #[test]
    fn empty_file_gives_the_defaults() {
        let config = Files::new("").load().unwrap().config;
        assert_eq!(config.node.name, "this-host");
        assert_eq!(config.node.shards.get(), 4);
        assert_eq!(config.node.data_dir, PathBuf::from("/var/lib/starling"));
        assert_eq!(config.mesh.address().quic().to_string(), "10.0.0.9:7947");
        assert_eq!(config.mesh.bind, config.mesh.advertise);
        assert_eq!(config.mesh.carriers, TransportMode::Both);
        assert_eq!(config.admin.socket, PathBuf::from("/run/starling/admin.sock"));
        assert_eq!(config.admin.listen, Some(Listen { address: "127.0.0.1:4191".parse().unwrap(), explicit: false }));
        assert_eq!((config.dns.suffix.as_str(), config.dns.vip_range.to_string().as_str()), ("mesh", "127.77.0.0/16"));
        assert_eq!((config.proxy.http, config.proxy.socks5), (None, None));
        assert_eq!(config.log.access, None);
        assert_eq!(config.defaults.timeout, RouteSettings::NO_TIMEOUT);
        // Kubernetes kills after 30 s, and leaving the mesh takes up to 3 s more.
        assert_eq!(config.defaults.drain_timeout, Duration::from_secs(25));
        // Load balancers keep idle connections for up to 10 minutes.
        assert_eq!(config.limits.idle_timeout, Duration::from_mins(15));
    }

    #[test]
    fn timeouts_can_be_switched_off() {
        let text = "[defaults]\ntimeout = 'off'\ntry_timeout = 'off'\n[limits]\nbody_timeout = 'off'\nsend_timeout = 'off'\n\
                idle_timeout = 'off'\n[[route]]\nservice = 'events'\ntimeout = 'off'\ntry_timeout = 'off'\n";
        let config = Files::new(text).load().unwrap().config;
        let defaults = &config.defaults;
        let limits = &config.limits;
        let route = &config.routes[&"events".parse().unwrap()];
        let all = [
            defaults.timeout,
            defaults.try_timeout.unwrap(),
            limits.body_timeout,
            limits.send_timeout,
            limits.idle_timeout,
        ];
        assert_eq!(all, [RouteSettings::NO_TIMEOUT; 5]);
        assert_eq!([route.timeout, route.try_timeout], [Some(RouteSettings::NO_TIMEOUT); 2]);
    }

    const EVERY_KEY: &str = r#"
[node]
name = "web-1"
zone = "eu-1a"
data_dir = "data"
shards = 2
upgrade_grace = "10m"
[mesh]
advertise = "10.0.0.1"
bind = "0.0.0.0"
gossip_port = 1
quic_port = 2
link_port = 7948
link_bind = "0.0.0.0"
carrier = "tcp"
outage_grace = "1m"
virtual_network = true
seeds = ["10.0.0.2:7947", "dns:starling-seeds:7947", "[fd00::2]:7947"]
[identity]
dir = "/id"
renew_grace = "1d"
token_file = "token"
fingerprint = "00112233445566778899AABBCCDDEEFF00112233445566778899aabbccddeeff"
[identity.pods]
issuer = "https://kubernetes.default.svc.cluster.local"
jwks = "jwks.json"
[[identity.pods.account]]
name = "shop/*"
services = ["shop/orders", "shop/web-*"]
[admin]
socket = "admin.sock"
listen = "127.0.0.1:3"
[dns]
listen = "off"
suffix = "mesh.example"
vip_range = "127.78.0.0/20"
private_domains = ["corp.example"]
[proxy]
http = "127.0.0.1:4"
socks5 = "127.0.0.1:6"
[quota]
listen = "127.0.0.1:8081"
[[service]]
name = "orders.shop"
address = "127.0.0.1:8080"
source_address = "127.0.0.7"
hosts_entry = false
protocol = "tcp"
port = 80
labels = { version = "v1" }
replicated = true
split_by = "caller"
traceparent = "start"
user = "web"
cgroup = "/system.slice/web.service/"
log = "journal:web.service"
log_pattern = "(?<message>.*)"
[[listener]]
address = "127.0.0.1:9001"
service = "orders"
protocol = "http"
source = "web"
[capture]
listen = "127.0.0.1:5"
unknown = "refuse"
shut = [8080]
[[capture.namespace]]
path = "/run/netns/web"
source = "web"
[log]
level = "debug"
access = "access.log"
[telemetry]
otlp = "http://127.0.0.1:4318"
otlp_protocol = "grpc"
otlp_signals = ["traces", "logs"]
otlp_headers = ["tenant=shop"]
otlp_attributes = ["team=shop"]
otlp_ca = "ca.pem"
otlp_timeout = "1s"
otlp_interval = "10s"
sampling = 1
share = false
long_polls = ["/jobs/*/next"]
memory = "8MiB"
disk = "off"
[limits]
header_bytes = 8192
header_fields = 50
header_timeout = "5s"
body_timeout = "30s"
send_timeout = "2m"
idle_timeout = "1m"
streams = 100
flows = 10
flow_timeout = "1m"
[[ingress]]
address = "127.0.0.1:7"
trusted = ["10.0.0.0/8", "127.0.0.1"]
trusted_headers = ["X-Forwarded-For"]
proxy_protocol = true
health_path = "/.health"
traceparent = "off"
source = "web"
[[ingress.tls]]
cert = "shop.pem"
key = "shop.key"
[[ingress.route]]
host = "*.shop.example"
path = "/api"
service = "orders"
[[egress]]
name = "payments"
address = "api.example.com:443"
tls = true
ca = "roots.pem"
protocol = "http2"
port = 80
tier = 1
limit = 20
[egress.route]
retries = 0
[egress.route.breaker]
failures = 3
[defaults]
source_address = "127.0.0.6"
timeout = "30s"
try_timeout = "250ms"
connect_timeout = "2s"
drain_timeout = "1m"
"#;

    /// Keys that exclude some of [`EVERY_KEY`].
    const ALTERNATIVE_KEYS: &str = r#"
[identity.pods]
issuer = "https://cluster.example"
keys = '{"keys": []}'
url = "https://cluster.example/openid/v1/jwks"
url_ca = "PEM"
url_token_file = "token"
[dns]
listen = "127.0.0.1:53"
resolv_conf = "resolv.conf"
[[service]]
name = "db"
instance = "pg-1"
address = "127.0.0.1:5432"
port_name = "sql"
public = ["DB.example.com", "example.com"]
[service.ports.admin]
address = "127.0.0.1:8008"
[service.ports.admin.health]
http = "/"
headers = { a = "b" }
strict = true
[service.ports.admin.route]
timeout = "2s"
[service.ports.admin.route.breaker]
failures = 3
[[ingress]]
address = "0.0.0.0:443"
source = "public"
[ingress.acme]
email = "ops@example.com"
hosts = { "*.example.com" = "shop", "db.example.com" = "db.default" }
peers = ["a", "b"]
directory = "https://ca.example/directory"
directory_ca = "ca.pem"
http = "0.0.0.0:8080"
"#;

    #[test]
    fn alternative_keys_are_read() {
        let files = Files::new(ALTERNATIVE_KEYS);
        let config = files.load().unwrap().config;
        assert_eq!(config.dns.resolv_conf, Some(files.path("resolv.conf")));
        assert!(config.services[0].ports[0].1.health.as_ref().unwrap().strict);
        assert_eq!(config.services[0].public.as_ref().unwrap().to_string(), "db.example.com,example.com");

        let ingress = config.public_ingress().unwrap();
        assert_eq!(config.redirect_address(ingress), "0.0.0.0:8080".parse().ok());
        assert_eq!(ingress.claimant("db.example.com"), Some(&crate::Claimant::Service("db".parse().unwrap())));
        assert_eq!(ingress.claimant("www.example.com"), Some(&crate::Claimant::Namespace("shop".to_owned())));
        assert_eq!(ingress.claimant("example.com"), None);

        let pods = config.identity.pods.unwrap();
        assert_eq!((pods.keys.as_deref(), pods.url_ca.as_deref()), (Some(r#"{"keys": []}"#), Some("PEM")));
        assert_eq!((pods.url.unwrap().path(), pods.url_token_file), ("/openid/v1/jwks", Some(files.path("token"))));
    }

    #[test]
    fn every_key_of_the_schema_is_read() {
        let files = Files::new(EVERY_KEY);
        let every_key = format!("{EVERY_KEY}{EVERY_ROUTE_KEY}{ALTERNATIVE_KEYS}").replace(".ports.admin", ".ports");
        for section in sections("", &SCHEMA) {
            assert!(every_key.contains(&format!("[{}]", section.name)), "{}", section.name);
            for key in names(section.rows) {
                let forms = ["[[", "["].map(|open| format!("{open}{}.{key}]", section.name));
                let is_set = forms.iter().chain([&format!("{key} = ")]).any(|text| every_key.contains(text));
                assert!(is_set, "{}.{key} is missing in this test", section.name);
            }
        }
        let config = files.load().unwrap().config;
        assert_eq!(config.node.data_dir, files.path("data"));
        assert_eq!(config.admin.socket, files.path("admin.sock"));
        assert_eq!(
            config.mesh.seeds,
            [
                Seed::Addr("10.0.0.2:7947".parse().unwrap()),
                Seed::Dns { name: "starling-seeds".to_owned(), port: 7947 },
                Seed::Addr("[fd00::2]:7947".parse().unwrap()),
            ]
        );
        assert_eq!(config.mesh.carriers, TransportMode::Tcp);
        let pods = config.identity.pods.unwrap();
        assert_eq!((config.identity.token_file, pods.jwks), (Some(files.path("token")), Some(files.path("jwks.json"))));
        assert!(config.identity.fingerprint.unwrap().starts_with("00112233445566778899aabb"));
        assert_eq!(pods.accounts[0].services.len(), 2);
        assert_eq!(config.dns.listen, None);
        assert_eq!(config.proxy.http, Some(Listen { address: "127.0.0.1:4".parse().unwrap(), explicit: true }));
        assert_eq!(
            config.services,
            [Service {
                instance: None,
                port_name: None,
                ports: Vec::new(),
                source_address: "127.0.0.7".parse().ok(),
                hosts_entry: false,
                name: "orders.shop".parse().unwrap(),
                address: "127.0.0.1:8080".parse().unwrap(),
                protocol: Protocol::Tcp,
                port: 80,
                labels: BTreeMap::from([("version".to_owned(), "v1".to_owned())]),
                replicated: true,
                public: None,
                split_by: Some("caller".parse().unwrap()),
                traceparent: Some("start".parse().unwrap()),
                user: Some(User::Name("web".to_owned())),
                log: starling_logs::Source::of_cgroup("/system.slice/web.service".as_ref()),
                log_pattern: "(?<message>.*)".parse().ok(),
                cgroup: Some("/system.slice/web.service".into()),
                weight: 100,
                tier: 0,
                limit: ConcurrencyLimit::default(),
                health: None,
                route: RouteSettings::default(),
            }]
        );
        let web: ServiceName = "web".parse().unwrap();
        assert_eq!(config.listeners[0].source, Some(web.clone()));
        assert_eq!(config.capture.unknown, UnknownDestination::Refuse);
        assert_eq!(config.capture.namespaces, [Namespace { path: "/run/netns/web".into(), source: web }]);
        assert_eq!(config.listeners[0].protocol, Some(Protocol::Http));
        assert_eq!(config.log.access, Some(AccessLog::File(files.path("access.log"))));
        assert_eq!(config.log.level, LevelFilter::DEBUG);
        assert_eq!((config.telemetry.share, config.telemetry.memory, config.telemetry.disk), (false, 8 << 20, 0));
        assert!((config.telemetry.sampling - 1.0).abs() < f64::EPSILON);
        assert_eq!(config.defaults.try_timeout, Some(Duration::from_millis(250)));
        assert_eq!(config.defaults.drain_timeout, Duration::from_mins(1));
        assert_eq!(config.defaults.source_address, "127.0.0.6".parse().ok());
        assert_eq!((config.limits.header_bytes, config.limits.streams), (8192, Some(100)));
        assert_eq!(config.limits.idle_timeout, Duration::from_mins(1));
        let ingress = &config.ingresses[0];
        assert_eq!(ingress.tls, [(files.path("shop.pem"), files.path("shop.key"))]);
        assert_eq!(ingress.trusted, ["10.0.0.0/8".parse().unwrap(), "127.0.0.1/32".parse().unwrap()]);
        assert_eq!((ingress.proxy_protocol, ingress.health_path.as_deref()), (true, Some("/.health")));
        let routes = &ingress.routes;
        let route = (routes[0].host.to_string(), routes[0].path.to_string(), routes[0].service.to_string());
        assert_eq!(route, ("*.shop.example".to_owned(), "/api/".to_owned(), "orders".to_owned()));
        let egress = &config.egresses[0];
        assert_eq!(
            (egress.address.host.as_str(), egress.address.port, egress.tls, egress.port),
            ("api.example.com", 443, true, 80)
        );
        assert_eq!((egress.protocol, egress.authority()), (Protocol::Http2, "api.example.com".to_owned()));
        assert_eq!((egress.tier, egress.limit, egress.route.retries), (1, ConcurrencyLimit::Fixed(20), Some(0)));
    }

    #[test]
    fn every_error_code_is_documented_with_its_status() {
        let page = include_str!("../../../docs/reference/headers-and-errors.md");
        for code in starling_proto::ErrorCode::ALL {
            let row = format!("| `{code}` | {} |", code.status());
            assert!(page.contains(&row), "docs/reference/headers-and-errors.md lacks {code}");
        }
    }

    /// Every key of `[service.route]`, `[service.health]` and `[[route]]`.
    const EVERY_ROUTE_KEY: &str = r#"
[[service]]
name = "orders"
address = "127.0.0.1:8080"
weight = 200
tier = 1
limit = 64
[service.health]
http = "/healthz"
interval = "5s"
timeout = "500ms"
healthy = 1
unhealthy = 5
[service.route]
timeout = "2s"
retry_on = [503, "unavailable"]
priority = "high"
[service.route.breaker]
failures = 3
open = "500ms"

[[service]]
name = "users"
address = "127.0.0.1:8081"
health = { grpc = "users.Users" }
[[service]]
name = "cache"
address = "127.0.0.1:8082"
health = { tcp = true }

[[route]]
service = "stock"
try_timeout = "300ms"
retries = 0
repeatable = true
retry_budget = 5
hedge = true
balance = "least-request"
breaker = "off"
slow_start = "off"

[[route]]
service = "orders"
[route.breaker]
success = 50
open_max = "10s"
"#;

    #[test]
    fn routes_of_services_and_of_callers_are_read() {
        let config = Files::new(EVERY_ROUTE_KEY).load().unwrap().config;
        let [orders, users, cache] = &config.services[..] else { panic!("{:?}", config.services) };
        assert_eq!((orders.weight, orders.tier, orders.limit), (200, 1, ConcurrencyLimit::Fixed(64)));
        let health = Health {
            port: None,
            host: None,
            headers: Vec::new(),
            strict: false,
            http: Some("/healthz".to_owned()),
            grpc: None,
            tcp: None,
            interval: Duration::from_secs(5),
            timeout: Duration::from_millis(500),
            healthy: 1,
            unhealthy: 5,
        };
        assert_eq!(orders.health, Some(health));
        let probes = [users, cache].map(|service| service.health.as_ref().unwrap().probe());
        assert_eq!(probes, [Probe::Grpc("users.Users".to_owned()), Probe::Tcp]);
        let breaker = Breaker::On {
            failures: Some(3),
            success_percent: None,
            open: Some(Duration::from_millis(500)),
            open_max: None,
        };
        let route = RouteSettings {
            timeout: Some(Duration::from_secs(2)),
            retry_on: Some(RetryOn::try_new([503], [14]).unwrap()),
            breaker: Some(breaker),
            priority: Some(Priority::High),
            ..RouteSettings::default()
        };
        assert_eq!(orders.route, route);
        let of_stock = RouteSettings {
            try_timeout: Some(Duration::from_millis(300)),
            retries: Some(0),
            repeatable: Some(true),
            retry_percent: Some(5),
            hedge: Some(true),
            balance: Some(Balance::LeastRequest),
            breaker: Some(Breaker::Off),
            slow_start: Some(Duration::ZERO),
            ..RouteSettings::default()
        };
        let of_orders = RouteSettings {
            breaker: Some(Breaker::On {
                failures: None,
                success_percent: Some(50),
                open: None,
                open_max: Some(Duration::from_secs(10)),
            }),
            ..RouteSettings::default()
        };
        let routes = [("stock", of_stock), ("orders", of_orders)].map(|(name, route)| (name.parse().unwrap(), route));
        assert_eq!(config.routes, BTreeMap::from(routes));
    }

    #[test]
    fn unset_keys_of_a_service_use_the_defaults() {
        let config = Files::new("[[service]]\nname = 'a'\naddress = '127.0.0.1:1'").load().unwrap().config;
        let a = &config.services[0];
        assert_eq!((a.weight, a.tier, a.limit, a.health.clone()), (100, 0, ConcurrencyLimit::default(), None));
        assert!(a.route.is_empty() && config.routes.is_empty());
        let grpc = "[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\nhealth = { grpc = '' }\nlimit = 'off'";
        let config = Files::new(grpc).load().unwrap().config;
        assert_eq!(config.services[0].health.as_ref().unwrap().probe(), Probe::Grpc(String::new()));
        assert_eq!(config.services[0].limit, ConcurrencyLimit::Off);
    }

    const START: &str = "<!-- keys: ";
    const END: &str = "<!-- end of keys -->";

    /// The table of a section for `docs/reference/configuration.md`, with the keys of the sections in it except
    /// those in `separate`. `[[route]]` has the keys of `[service.route]`, which are not repeated. `None`: there is no section `name`.
    fn reference(name: &str, separate: &[&str]) -> Option<String> {
        fn add(prefix: &str, rows: &[Row], separate: &[&str], table: &mut String) {
            for Row { key, kind, default, text, keys, .. } in rows {
                let path = format!("{prefix}.{key}");
                // Writing into a string does not fail.
                let _ = writeln!(table, "| `{path}` | {kind} | {default} | {text} |");
                if !separate.contains(&&*path) {
                    add(&path, keys, separate, table);
                }
            }
        }
        let SectionRows { rows, .. } = sections("", &SCHEMA).into_iter().find(|section| section.name == name)?;
        let mut table = "| key | type | default | description |\n| --- | --- | --- | --- |\n".to_owned();
        add(name, if name == "route" { &rows[..1] } else { rows }, separate, &mut table);
        Some(table.replace("| `service.ports.", "| `service.ports.NAME."))
    }

    /// `UPDATE_REFERENCE=1 cargo test -p starling-config reference` writes the tables.
    #[test]
    fn reference_has_the_tables_of_all_sections() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");
        let page = std::fs::read_to_string(path).unwrap();
        let names = page.split(START).skip(1).map(|rest| rest.split_once(" -->").unwrap().0);
        let names: Vec<&str> = names.collect();
        let mut parts = page.split(START);
        let mut expected = parts.next().unwrap().to_owned();
        for (part, name) in parts.zip(&names) {
            let table = reference(
                name,
                &[&names[..], &["egress.route", "service.ports.health", "service.ports.route"]].concat(),
            )
            .unwrap_or_else(|| panic!("no section is called {name}"));
            let (_, after) = part.split_once(END).unwrap_or_else(|| panic!("{END} is missing after {name}"));
            expected += &[START, name, " -->\n", &table, END, after].concat();
        }
        if std::env::var_os("UPDATE_REFERENCE").is_some() {
            std::fs::write(path, &expected).unwrap();
        } else if let Some((old, new)) = page.lines().zip(expected.lines()).find(|(old, new)| old != new) {
            panic!(
                "{path} differs from the key table:\n- {old}\n+ {new}\nrun: UPDATE_REFERENCE=1 cargo test -p starling-config reference"
            );
        }
        let missing: BTreeSet<_> = SCHEMA.iter().map(|row| row.key).filter(|key| !names.contains(key)).collect();
        assert!(missing.is_empty(), "{path} has no table of {missing:?}");
    }

    fn read(set: &[&str]) -> Config {
        let set = ["node.name=web-1"].iter().chain(set).map(ToString::to_string).collect();
        load(&Sources { set, ..Sources::default() }, &host()).unwrap().config
    }

    #[test]
    fn keys_that_need_a_restart_are_named_and_keep_their_values() {
        let running = read(&[]);
        let mut config = read(&["node.shards=7", "mesh.quic_port=9", "mesh.seeds=10.0.0.2:1", "log.level=debug"]);
        let changes = config.keep_restart_keys(&running);
        assert_eq!(changes.restart, ["node.shards", "mesh.quic_port"]);
        assert_eq!(changes.applied, ["mesh.seeds", "log.level"]);
        assert_eq!((&config.node, config.mesh.quic_port), (&running.node, running.mesh.quic_port));
    }

    #[test]
    fn ports_are_a_list_of_numbers_or_text_with_commas() {
        assert!(read(&[]).capture.shut.is_empty());
        assert_eq!(read(&["capture.shut=8080, 9090"]).capture.shut, [8080, 9090].into());
        assert_eq!(read(&["dns.private_domains=Corp.example.,lan"]).dns.private_domains, ["corp.example", "lan"]);
    }

    #[test]
    fn reference_names_the_keys_that_need_a_restart() {
        let page = include_str!("../../../docs/reference/configuration.md");
        let section = page.split("\n## ").find(|section| section.starts_with("Reload")).unwrap();
        for SectionRows { name, rows, .. } in sections("", &SCHEMA) {
            for row in rows {
                let key = format!("`{name}.{}`", row.key);
                assert_eq!(section.contains(&key), row.restart || key == "`identity.dir`", "{key}");
            }
        }
    }

    #[test]
    fn split_by_is_a_list_or_text_with_commas() {
        for keys in ["['header:x-user', 'cookie:io']", "'header:x-user, cookie:io'"] {
            let files = Files::new(&format!("[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\nsplit_by = {keys}"));
            let config = files.load().unwrap().config;

            assert_eq!(config.services[0].split_by, Some("header:x-user,cookie:io".parse().unwrap()));
        }
    }
}
