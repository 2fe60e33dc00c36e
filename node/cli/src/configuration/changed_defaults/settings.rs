//! The changed defaults that the configuration and the registrations show.

use std::collections::BTreeMap;
use std::iter::once;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::{fs, io};

use starling_admin::Registration;
use starling_config::{Config, Loaded, Service, ServicePort, SourceAddress, read_service};
use starling_host::capture::{self, node_sources};
use starling_host::container_bridge;
use starling_host::loopback::{default_route_addresses, is_on_this_host};
use starling_proto::{Finding, MeshName, ServiceName};

use crate::failure::Failure;

/// The first reload adds the route of the per-node addresses, without which calls fail.
pub(super) const RELOAD: &str = "systemctl reload starling-shut && systemctl reload starling";
const REGISTRATIONS_FILE: &str = "registered.json";
/// An address for documentation (RFC 5737), which stands for any other host.
const OTHER_HOST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 255);

/// The valid registrations of the running agent.
pub(super) fn registrations(config: &Config) -> Result<Vec<Service>, Failure> {
    let path = config.node.data_dir.join(REGISTRATIONS_FILE);
    let read = fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?));
    let all: BTreeMap<MeshName, Registration> = match read {
        Ok(all) => all,
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
        Err(error) => return Err(Failure::failed(format!("{} cannot be read: {error}", path.display()))),
    };

    let service = |(name, Registration(mut keys)): (MeshName, Registration)| {
        keys.retain(|_, value| !value.is_null());
        keys.insert("name".to_owned(), name.service.to_string().into());
        read_service(&keys.into(), config).ok()
    };
    Ok(all.into_iter().filter_map(service).collect())
}

pub(super) fn check(loaded: &Loaded, registered: &[Service]) -> Vec<Finding> {
    let mut findings = source_addresses(loaded, registered);
    findings.extend(missing_route(loaded.config.services.iter().chain(registered)));
    findings.extend(borrowed_identities(loaded, registered));
    findings.extend(forwarding_headers(loaded));
    findings
}

/// An error at a key of the configuration.
pub(super) fn at_key(loaded: &Loaded, path: &str, cause: String, hint: String) -> Finding {
    let key = loaded.key(path);
    Finding::error_at(format!("{}: {}", key.location, key.path), cause, hint)
}

fn source_addresses(loaded: &Loaded, registered: &[Service]) -> Vec<Finding> {
    let mut findings = Vec::new();

    for (index, service) in loaded.config.services.iter().enumerate() {
        if let Some((cause, port)) = source_problem(service) {
            let hint = source_hint(&loaded.config, &port, |source| {
                format!("write source_address = \"{source}\", and run `{RELOAD}`")
            });
            findings.push(at_key(loaded, &format!("service[{index}].address"), cause, hint));
        }
    }

    for service in registered {
        let Some((cause, port)) = source_problem(service) else { continue };

        let hint = source_hint(&loaded.config, &port, |source| {
            if source == SourceAddress::PerNode {
                // 0.5.0 accepts this value in a registration only if the configuration has it too.
                format!(
                    "write source_address = \"{source}\" in [defaults], run `{RELOAD}`, and register it without --source-address"
                )
            } else {
                format!("register it again with --source-address {source}")
            }
        });
        findings.push(Finding::error_at(format!("registration {}", service.name), cause, hint));
    }
    findings
}

fn missing_route<'s>(services: impl Iterator<Item = &'s Service>) -> Option<Finding> {
    let needs_route =
        services.flat_map(Service::all_ports).any(|port| port.source_address == Some(SourceAddress::PerNode));
    if !needs_route || node_sources::is_installed() {
        return None;
    }

    let cause =
        format!("calls with source_address = \"per-node\" fail, because {} has no local route", node_sources::RANGE);
    Some(Finding::error(cause).with_hint(format!("run `{RELOAD}`; without the package, `starling capture install`")))
}

/// The first port whose callers get another address, or one that `check` no longer accepts.
fn source_problem(service: &Service) -> Option<(String, ServicePort)> {
    let name = &service.name;
    service.all_ports().find_map(|port| {
        let cause = match port.source_address? {
            SourceAddress::Automatic { .. } if gets_another_source(port.address) => {
                format!("{name} will no longer see its callers as local, and may refuse them")
            }
            source if source.is_disguised_localhost() => {
                format!("{name} may trust all callers as localhost, because they come from {source}")
            }
            _ => return None,
        };
        Some((cause, port))
    })
}

/// Whether the automatic source differs from the one that the kernel chooses.
fn gets_another_source(program: SocketAddr) -> bool {
    program.ip().to_canonical().is_loopback()
        || (program.is_ipv4() && is_on_this_host(program) && capture::is_installed())
}

/// Suggests the address that the new default would choose, or else localhost. `set` says how to choose an address.
fn source_hint(config: &Config, port: &ServicePort, set: impl Fn(SourceAddress) -> String) -> String {
    if !port.address.ip().to_canonical().is_loopback() {
        let keep = set(SourceAddress::Fixed(port.address.ip()));
        return format!("{keep}; undo that after the upgrade, once the program admits {}", node_sources::RANGE);
    }

    let localhost = if port.address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { port.address.ip() };
    let trust_all = format!("if it may trust all callers, {}", set(SourceAddress::Fixed(localhost)));

    if port.address.is_ipv4() && capture::is_installed() {
        return format!(
            "let the program admit {}, and {}; or, {trust_all}",
            node_sources::RANGE,
            set(SourceAddress::PerNode)
        );
    }

    let is_usable = |ip: &IpAddr| ip.is_ipv4() == port.address.is_ipv4() && !ip.is_unspecified() && !ip.is_loopback();
    match once(config.mesh.bind).chain(default_route_addresses()).find(is_usable) {
        Some(ip) => format!("let the program admit {ip}, and {}; or, {trust_all}", set(SourceAddress::Fixed(ip))),
        None => format!("let the program listen on another address; or, {trust_all}"),
    }
}

/// Entry points whose clients on other hosts call as the node's only service.
fn borrowed_identities(loaded: &Loaded, registered: &[Service]) -> Vec<Finding> {
    let config = &loaded.config;
    let mut findings = Vec::new();
    let cause = |service| format!("its clients will no longer call as {service}, so policies may refuse them");

    if let Some(service) = only_service(&config.services) {
        let ingresses = config.ingresses.iter().enumerate().filter(|(_, ingress)| ingress.source.is_none());
        let listeners = config.listeners.iter().enumerate();
        let listeners = listeners.filter(|(_, listener)| listener.source.is_none() && is_open(listener.address));

        let ingresses = ingresses.map(|(index, _)| format!("ingress[{index}].address"));
        for key in ingresses.chain(listeners.map(|(index, _)| format!("listener[{index}].address"))) {
            let hint = format!("write source = \"{service}\" to keep that, or name a service for these clients");
            findings.push(at_key(loaded, &key, cause(service), hint));
        }
    }

    let services = if config.services.is_empty() { registered } else { &config.services };
    for (key, proxy) in [("proxy.http", config.proxy.http), ("proxy.socks5", config.proxy.socks5)] {
        if let Some(service) = only_service(services)
            && proxy.is_some_and(|proxy| is_open(proxy.address))
        {
            let hint = format!(
                "give the clients on other hosts a [[listener]] with source = \"{service}\", and move the proxy to loopback"
            );
            findings.push(at_key(loaded, key, cause(service), hint));
        }
    }
    findings
}

/// The service of all callers that the node cannot tell apart.
fn only_service(services: &[Service]) -> Option<&ServiceName> {
    let name = &services.first()?.name;
    let is_only = |service: &Service| service.name == *name && service.user.is_none() && service.cgroup.is_none();
    services.iter().all(is_only).then_some(name)
}

/// Whether other hosts can use a listener at this address.
fn is_open(address: SocketAddr) -> bool {
    !address.ip().is_loopback() && container_bridge::admits(address.ip(), OTHER_HOST.into())
}

fn forwarding_headers(loaded: &Loaded) -> Vec<Finding> {
    let mut findings = Vec::new();

    for (index, ingress) in loaded.config.ingresses.iter().enumerate() {
        let is_listed = loaded.is_set(&format!("ingress[{index}].trusted_headers"));
        if ingress.trusted.is_empty() || ingress.proxy_protocol || is_listed {
            continue;
        }

        let cause = "of the load balancer's headers, programs will get only X-Forwarded-For and X-Forwarded-Proto";
        let hint =
            "write trusted_headers = [\"X-Forwarded-For\", \"X-Forwarded-Proto\"], and add the others that it sets";
        findings.push(at_key(loaded, &format!("ingress[{index}].trusted"), cause.to_owned(), hint.to_owned()));
    }
    findings
}
