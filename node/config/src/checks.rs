//! Checks that involve several keys, after all keys have been read: duplicates, references and port conflicts.

use std::net::{IpAddr, SocketAddr};

use starling_proto::{Protocol, Seed, ServiceName, SplitBy, SplitKey, TransportMode};

use super::agent::Listen;
use super::config::Config;
use super::default::GOSSIP_PORT;
use super::ingress::prefix_of_pattern;
use super::problem::{Key, SetValue};
use super::schema::Diagnostics;
use super::service::Service;
use super::suggest::did_you_mean;
use super::{acme, hosts_entry, ports};

pub(crate) fn check(config: &Config, diagnostics: &Diagnostics<'_>) {
    check_seeds(config, diagnostics);
    check_pod(config, diagnostics);
    check_addresses(config, diagnostics);
    check_services(config, diagnostics);
    check_ingresses(config, diagnostics);
    acme::check(config, diagnostics);
    check_egresses(config, diagnostics);
    check_namespaces(config, diagnostics);

    for (path, address) in config.mesh.connection_addresses() {
        if config.mesh.carriers != TransportMode::Quic && config.capture.shut.contains(&address.port()) {
            let cause = format!("{} is {path}, which other nodes need", address.port());
            diagnostics.report(diagnostics.key("capture.shut").problem(cause, "write ports of programs only"));
        }
    }

    if config.telemetry.otlp_protocol == crate::OtlpProtocol::Http
        && config.telemetry.otlp.as_ref().and_then(http::Uri::port_u16) == Some(4317)
    {
        let cause = "port 4317 is usually OTLP over gRPC, and this node sends OTLP over HTTP";
        diagnostics.warn(
            diagnostics.key("telemetry.otlp").problem(cause, "did you mean port 4318, or otlp_protocol = \"grpc\"?"),
        );
    }

    if config.dns.resolv_conf.is_some() && config.dns.listen.is_none_or(|listen| listen.address.port() != 53) {
        let hint = "write dns.listen = \"127.0.0.1:53\"";
        diagnostics.report(diagnostics.key("dns.resolv_conf").problem("needs a DNS server at port 53", hint));
    }

    check_references(config, diagnostics);
    check_ports(config, diagnostics);
}

/// Refuses a service name that ends in the DNS suffix.
///
/// Clients call the service `orders` as `orders.mesh`. As a service name, that would mean `orders` in the namespace `mesh`.
fn check_suffix(config: &Config, diagnostics: &Diagnostics<'_>, key: &Key, service: &ServiceName) {
    let name = service.name();
    let suffix = &config.dns.suffix;
    if service.namespace() == suffix {
        let cause = format!("'{service}' would be service {name} in a namespace called {suffix}");
        let hint = format!("did you mean \"{name}\"? .{suffix} is dns.suffix, for callers to append");
        diagnostics.report(key.problem(cause, hint));
    }
}

/// Checks the services that listeners, routes, ingresses and namespaces name.
fn check_references(config: &Config, diagnostics: &Diagnostics<'_>) {
    for SetValue { key, value } in diagnostics.values() {
        let is_service =
            key.path.ends_with(".service") || (key.path.ends_with(".source") && !key.path.starts_with("ingress"));
        if is_service && let Some(Ok(service)) = value.as_str().map(str::parse) {
            check_suffix(config, diagnostics, &key, &service);
        }
    }
}

/// Warns of seeds that are probably wrong: an address written as a DNS name, or the gossip port, which Consul and Serf take
/// here.
///
/// The port is not an error, because another node may have other ports.
fn check_seeds(config: &Config, diagnostics: &Diagnostics<'_>) {
    let quic = config.mesh.quic_port;
    let gossip = config.mesh.gossip_port;
    for seed in &config.mesh.seeds {
        let (meant, port) = match seed {
            Seed::Addr(at) => (SocketAddr::new(at.ip(), quic).to_string(), at.port()),
            Seed::Dns { name, port } => (format!("dns:{name}:{quic}"), *port),
        };
        if let Seed::Dns { name, .. } = seed
            && name.parse::<IpAddr>().is_ok()
        {
            let cause = format!("the seed {seed} is looked up as a name, and {name} is an address");
            diagnostics.warn(diagnostics.key("mesh.seeds").problem(cause, format!("did you mean \"{name}:{port}\"?")));
        }
        if port != quic && (port == gossip || port == GOSSIP_PORT) {
            let cause = format!("the seed {seed} has the gossip port; seeds use mesh.quic_port, {quic}");
            diagnostics.warn(diagnostics.key("mesh.seeds").problem(cause, did_you_mean(&meant)));
        }
    }
}

/// Requires the fingerprint and the seeds in a pod. A host gets both from its join token, but a pod has none.
fn check_pod(config: &Config, diagnostics: &Diagnostics<'_>) {
    if config.identity.token_file.is_none() {
        return;
    }
    let key = diagnostics.key("identity.token_file");
    if config.identity.fingerprint.is_none() && !diagnostics.is_reported("identity.fingerprint") {
        let hint = "set identity.fingerprint to what `starling identity` shows as 'mesh' on any node";
        diagnostics.report(key.problem("needs the fingerprint of the mesh", hint));
    }
    if config.mesh.seeds.is_empty() && !diagnostics.is_reported("mesh.seeds") {
        diagnostics.report(key.problem("needs a node to join through", "set mesh.seeds"));
    }
}

fn check_addresses(config: &Config, diagnostics: &Diagnostics<'_>) {
    let advertise = config.mesh.advertise;
    let bind = config.mesh.bind;
    if diagnostics.is_reported("mesh.advertise") {
        return;
    }
    if bind.is_ipv4() != advertise.is_ipv4() {
        let cause = format!("{bind} is not of the same family as mesh.advertise, {advertise}");
        diagnostics.report(diagnostics.key("mesh.bind").problem(cause, "write both as IPv4 or both as IPv6"));
    }

    let remote = config.mesh.seeds.iter().find(|seed| matches!(seed, Seed::Addr(at) if !at.ip().is_loopback()));
    if advertise.is_loopback()
        && let Some(seed) = remote
    {
        let cause = format!("the seed {seed} is another host, which cannot reach {advertise}");
        let hint = "write the address at which other nodes reach this node";
        diagnostics.report(diagnostics.key("mesh.advertise").problem(cause, hint));
    }
}

pub(crate) fn check_services(config: &Config, diagnostics: &Diagnostics<'_>) {
    let key = |index: usize| diagnostics.key(&format!("service[{index}].name"));
    for (index, service) in config.services.iter().enumerate() {
        check_suffix(config, diagnostics, &key(index), &service.name);
        let reads_requests = |split_by: &SplitBy| split_by.keys().iter().any(|key| *key != SplitKey::Caller);
        if matches!(service.protocol, Protocol::Tcp | Protocol::Udp)
            && service.split_by.as_ref().is_some_and(reads_requests)
        {
            let cause = format!("a {} service has no headers or cookies", service.protocol);
            diagnostics
                .report(diagnostics.key(&format!("service[{index}].split_by")).problem(cause, "write \"caller\""));
        }

        let section = format!("service[{index}]");
        ports::check(service, &section, diagnostics);
        hosts_entry::check(service, &section, diagnostics);
        check_copy(service, &config.services[..index], diagnostics);
    }
}

/// Compares a `[[service]]` with the earlier ones of the same name.
fn check_copy(service: &Service, earlier: &[Service], diagnostics: &Diagnostics<'_>) {
    let key = |index: usize, name: &str| diagnostics.key(&format!("service[{index}].{name}"));
    let copies = || earlier.iter().enumerate().filter(|(_, other)| other.name == service.name);

    if let Some((first, _)) = copies().find(|(_, other)| other.instance == service.instance) {
        let name = if service.instance.is_some() { "instance" } else { "name" };
        let first = key(first, name);
        let instance = service.instance.as_ref().map_or_else(String::new, |name| format!("instance '{name}' of "));
        let cause = format!("{instance}'{}' is already offered by {} ({})", service.name, first.path, first.location);
        let hint = "give each copy its own instance = \"NAME\"; a further port of one program belongs in ports.NAME";
        diagnostics.report(key(earlier.len(), name).problem(cause, hint));
    }

    if service.log_pattern.is_some()
        && let Some((first, other)) = copies().find(|(_, other)| other.log_pattern.is_some())
        && other.log_pattern != service.log_pattern
    {
        let first = key(first, "log_pattern");
        let cause = format!("differs from {} ({})", first.path, first.location);
        diagnostics
            .report(key(earlier.len(), "log_pattern").problem(cause, "the copies of a service share one pattern"));
    }
}

fn check_ingresses(config: &Config, diagnostics: &Diagnostics<'_>) {
    for (index, ingress) in config.ingresses.iter().enumerate() {
        for (route, prefix) in ingress.routes.iter().map(|route| &route.path).enumerate() {
            let path = prefix.to_string();
            let path = path.trim_end_matches('/');
            // Only warnings, because an error would stop agents whose configuration 0.5.0 accepts.
            let (cause, hint) = if let Some(prefix) = prefix_of_pattern(path) {
                let cause = format!("'{path}' is a pattern, and matches no request: a path is a prefix");
                (cause, format!("write \"{prefix}\" for all paths below it"))
            } else if prefix.is_ambiguous() {
                let cause = format!("'{path}' matches no request, because programs interpret it differently");
                (cause, "write the path without `//`, `;`, `\\`, dot segments and encoded slashes".to_owned())
            } else {
                continue;
            };
            let key = diagnostics.key(&format!("ingress[{index}].route[{route}].path"));
            let key = Key { path: "ingress.route.path".to_owned(), ..key };
            diagnostics.warn(key.problem(cause, hint));
        }
    }
}

fn check_egresses(config: &Config, diagnostics: &Diagnostics<'_>) {
    for (index, egress) in config.egresses.iter().enumerate() {
        let key = diagnostics.key(&format!("egress[{index}].name"));
        check_suffix(config, diagnostics, &key, &egress.name);
        let is_taken = config.services.iter().any(|service| service.name == egress.name)
            || config.egresses[..index].iter().any(|other| other.name == egress.name);
        if is_taken {
            let cause = format!("'{}' is already offered by this node", egress.name);
            diagnostics.report(key.problem(cause, "give it another name"));
        }
    }
}

fn check_namespaces(config: &Config, diagnostics: &Diagnostics<'_>) {
    let namespaces = &config.capture.namespaces;
    let key = |index: usize| diagnostics.key(&format!("capture.namespace[{index}].path"));
    for (index, namespace) in namespaces.iter().enumerate() {
        if let Some(first) = namespaces[..index].iter().position(|other| other.path == namespace.path) {
            let cause = format!("'{}' is already used by {}", namespace.path.display(), key(first).path);
            diagnostics.report(key(index).problem(cause, "a namespace belongs to one service"));
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layer {
    Tcp,
    Udp,
}

/// A socket that the agent binds.
struct Socket {
    key: Key,
    address: SocketAddr,
    layer: Layer,
    is_default: bool,
}

/// Reports port conflicts between two sockets of the agent, and between the agent and the program of a service.
pub(crate) fn check_ports(config: &Config, diagnostics: &Diagnostics<'_>) {
    let sockets = sockets(config, diagnostics);
    for (index, later) in sockets.iter().enumerate() {
        let earlier = sockets[..index].iter().find(|earlier| earlier.layer == later.layer && collide(earlier, later));
        if let Some(earlier) = earlier {
            // Report the key that the user has set, not the one with a default.
            let (reported, other) = if later.is_default { (earlier, later) } else { (later, earlier) };
            let default = if other.is_default { ", by default" } else { "" };
            let layer = if reported.layer == Layer::Tcp { "TCP" } else { "UDP" };
            let cause = format!(
                "{} over {layer} is taken by {}{default} ({})",
                reported.address, other.key.path, other.key.location
            );
            diagnostics.report(reported.key.problem(cause, "choose another port for one of them"));
        }
        if later.layer == Layer::Tcp {
            check_vip_range(config, diagnostics, &later.key, later.address);
        }
    }

    let check_program = |path: &str, address: SocketAddr, layer: Layer| {
        let key = diagnostics.key(path);
        check_vip_range(config, diagnostics, &key, address);
        if let Some(own) = sockets.iter().find(|own| own.layer == layer && reaches(address, own.address)) {
            let cause = format!("{address} is {} of this node, not the address of a program", own.key.path);
            diagnostics.report(key.problem(cause, "write the address that the program listens on"));
        }
    };
    for (index, service) in config.services.iter().enumerate() {
        check_program(&format!("service[{index}].address"), service.address, Layer::Tcp);
        for (name, port) in &service.ports {
            let layer = if port.protocol == Protocol::Udp { Layer::Udp } else { Layer::Tcp };
            check_program(&format!("service[{index}].ports.{name}.address"), port.address, layer);
        }
    }
}

fn sockets(config: &Config, diagnostics: &Diagnostics<'_>) -> Vec<Socket> {
    let mut sockets = Vec::new();
    let mut add = |path: &str, address, layer| {
        let is_default = !diagnostics.is_set(path);
        sockets.push(Socket { key: diagnostics.key(path), address, layer, is_default });
    };
    let mesh = &config.mesh;
    add("mesh.gossip_port", SocketAddr::new(mesh.bind, mesh.gossip_port), Layer::Udp);
    for (path, address) in mesh.connection_addresses() {
        add(path, address, Layer::Udp);
        if mesh.carriers != TransportMode::Quic {
            add(path, address, Layer::Tcp);
        }
    }
    for (path, listen, layer) in [
        ("admin.listen", config.admin.listen, Layer::Tcp),
        ("dns.listen", config.dns.listen, Layer::Udp),
        ("dns.listen", config.dns.listen, Layer::Tcp),
        ("proxy.http", config.proxy.http, Layer::Tcp),
        ("proxy.socks5", config.proxy.socks5, Layer::Tcp),
        ("capture.listen", config.capture.listen, Layer::Tcp),
        ("quota.listen", config.quota.listen, Layer::Tcp),
    ] {
        // A key that is set but not `explicit` was invalid, and has fallen back to its default. Skip it: a conflict of that
        // default would be misleading.
        if let Some(Listen { address, explicit }) = listen
            && (explicit || !diagnostics.is_set(path))
        {
            add(path, address, layer);
        }
    }
    for (index, listener) in config.listeners.iter().enumerate() {
        let layer = if listener.protocol == Some(Protocol::Udp) { Layer::Udp } else { Layer::Tcp };
        add(&format!("listener[{index}].address"), listener.address, layer);
    }
    for (index, ingress) in config.ingresses.iter().enumerate() {
        add(&format!("ingress[{index}].address"), ingress.address, Layer::Tcp);
        if let Some(address) = config.redirect_address(ingress) {
            add(&format!("ingress[{index}].acme"), address, Layer::Tcp);
        }
    }
    sockets
}

fn collide(a: &Socket, b: &Socket) -> bool {
    let has_wildcard = a.address.ip().is_unspecified() || b.address.ip().is_unspecified();
    a.address.port() == b.address.port() && (a.address.ip() == b.address.ip() || has_wildcard)
}

/// Whether a connection to `target` arrives at a socket bound to `bound`.
fn reaches(target: SocketAddr, bound: SocketAddr) -> bool {
    bound.port() == target.port()
        && (bound.ip() == target.ip() || (bound.ip().is_unspecified() && target.ip().is_loopback()))
}

fn check_vip_range(config: &Config, diagnostics: &Diagnostics<'_>, key: &Key, address: SocketAddr) {
    let range = config.dns.vip_range;
    if matches!(address.ip(), IpAddr::V4(ip) if range.contains(ip)) {
        let cause = format!("{address} is in dns.vip_range, {range}, which is reserved for services");
        diagnostics.report(key.problem(cause, "write an address outside of it, such as 127.0.0.1"));
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::Files;

    #[test]
    fn copies_need_different_instance_names_across_files() {
        let copy = |name: &str| format!("[[service]]\nname = 'web'\naddress = '127.0.0.1:1'\ninstance = '{name}'");
        let files = Files::new(&copy("blue")).with("conf.d/a.toml", &copy("green"));
        assert_eq!(files.load().unwrap().config.services.len(), 2);

        let errors = files.with("conf.d/b.toml", &copy("blue")).errors();
        let expected = "conf.d/b.toml:4: service[0].instance: instance 'blue' of 'web' is already offered by \
                        service[0].instance (starling.toml:4)";
        assert!(errors.starts_with(expected), "{errors}");
    }

    #[test]
    fn seed_with_the_gossip_port_causes_a_warning() {
        let warnings = Files::new("[mesh]\nseeds = ['10.0.0.1:7946', 'dns:seeds:7947']\n").warnings(&[]);
        assert_eq!(
            warnings,
            [
                "starling.toml:2: mesh.seeds: the seed 10.0.0.1:7946 has the gossip port; seeds use mesh.quic_port, 7947  hint: did \
          you mean \"10.0.0.1:7947\"?"
            ]
        );
        assert!(
            Files::new("[mesh]\nquic_port = 7946\ngossip_port = 7947\nseeds = ['10.0.0.1:7946']\n")
                .warnings(&[])
                .is_empty()
        );
    }

    #[test]
    fn pattern_in_an_ingress_path_causes_a_warning() {
        let text = "[[ingress]]\naddress = '127.0.0.1:1'\n[[ingress.route]]\npath = '/api/*'\nservice = 'a'";
        let expected = "starling.toml:4: ingress.route.path: '/api/*' is a pattern, and matches no request: a path is a prefix  \
                    hint: write \"/api\" for all paths below it";
        assert_eq!(Files::new(text).warnings(&[]), [expected]);
        let found = Files::new(&text.replace("/api/*", "/api//v1")).warnings(&[]);
        assert!(found.len() == 1 && found[0].contains("'/api//v1' matches no request"), "{found:?}");
    }
}
