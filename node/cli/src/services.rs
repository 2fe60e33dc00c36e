//! `starling services` and `starling endpoints`.

use std::collections::BTreeSet;

use clap::Args;
use starling_admin::{ClientError, EndpointReport, ServiceReport};
use starling_config::default;
use starling_proto::ServiceName;

use crate::args::{Global, service};
use crate::failure::Failure;
use crate::holds;
use crate::output::{Format, Listing, column, filter_by_names, millis, wide_column, yes_no};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Show only these services, such as orders, or orders.shop for the namespace shop
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

const SERVICES: Listing<ServiceReport> = Listing {
    columns: &[
        column("NAME", |service| service.name.to_string()),
        column("PROTOCOL", |service| service.protocol.to_string()),
        column("PORT", |service| service.port.to_string()),
        column("USABLE", |service| format!("{}/{}", service.usable, service.endpoints)),
        column("VIP", |service| service.vip.map_or_else(String::new, |vip| vip.to_string())),
        column("OTHER PORTS", further_ports),
        wide_column("NAMESPACE", |service| service.name.namespace().to_owned()),
        wide_column("OTHER NAMES", sibling_names),
        wide_column("ROUTED TO", backend_names),
    ],
    name: |service| service.name.to_string(),
    empty: "no services",
};

/// `metrics:9187`, or only the number.
fn port_text(name: &str, number: u16) -> String {
    if name.is_empty() { number.to_string() } else { format!("{name}:{number}") }
}

fn further_ports(service: &ServiceReport) -> String {
    let further = service.ports.iter().filter(|port| !port.default);
    further.map(|port| format!("{}/{}", port_text(&port.name, port.port), port.protocol)).collect::<Vec<_>>().join(",")
}

fn sibling_names(service: &ServiceReport) -> String {
    let siblings = service.ports.iter().flat_map(|port| &port.siblings);
    let names: BTreeSet<_> = siblings.map(|sibling| sibling.service.to_string()).collect();
    Vec::from_iter(names).join(",")
}

fn backend_names(service: &ServiceReport) -> String {
    service.routed_to.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let services = global.client().services_with_routed().await?;
    let services =
        filter_by_names(services, &arguments.services, "service", |service, name| is_named(&service.name, name))?;
    SERVICES.print(global.output, &services)?;
    holds::print_effective(global, &services.iter().map(|service| &service.name).collect::<Vec<_>>()).await;
    Ok(())
}

/// Whether `name` is this service, with or without the DNS suffix.
pub(super) fn is_named(service: &impl ToString, name: &str) -> bool {
    let service = service.to_string();
    service == name || name.strip_suffix(".mesh").is_some_and(|name| service == name)
}

#[derive(Debug, Args)]
pub(super) struct EndpointsArguments {
    /// Service, such as orders, or orders.shop for the namespace shop
    #[arg(value_parser = service)]
    service: ServiceName,
}

const ENDPOINTS: Listing<EndpointReport> = Listing {
    columns: &[
        column("NODE", |endpoint| endpoint.node.clone()),
        column("ZONE", |endpoint| endpoint.zone.clone()),
        column("ADDRESS", |endpoint| endpoint.address.to_string()),
        column("STATE", |endpoint| endpoint.state_text().to_owned()),
        column("LOAD", |endpoint| endpoint.load.to_string()),
        column("CHOSEN", |endpoint| yes_no(endpoint.chosen)),
        column("INSTANCE", |endpoint| endpoint.instance.to_string()),
        column("PORT", |endpoint| port_text(&endpoint.port_name, endpoint.port)),
        column("WHY", |endpoint| endpoint.why.clone()),
        wide_column("LATENCY", |endpoint| millis(endpoint.latency)),
        wide_column("REPORTED", reported_load),
        wide_column("REMOTE TRIPS", |endpoint| endpoint.accusers.to_string()),
        wide_column("SHARE", |endpoint| format!("{:.0}%", endpoint.slow_start * 100.0)),
        wide_column("TIER", |endpoint| endpoint.tier.to_string()),
        wide_column("LABELS", labels),
    ],
    name: |endpoint| endpoint.node.clone(),
    empty: "no endpoints",
};

/// The endpoint's last load report: requests in flight, their limit, latency and age.
fn reported_load(endpoint: &EndpointReport) -> String {
    let Some(load) = endpoint.told else { return String::new() };
    let limit = if load.limit > 0 { format!("/{}", load.limit) } else { String::new() };
    format!("{}{limit} at {}, {} ago", load.in_flight, millis(Some(load.latency)), millis(Some(load.age)))
}

fn labels(endpoint: &EndpointReport) -> String {
    endpoint.labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

pub(super) async fn endpoints(global: &Global, arguments: &EndpointsArguments) -> Result<(), Failure> {
    let client = global.client();
    let find = async |service: &ServiceName| client.endpoints(service).await.map(|found| (service.clone(), found));
    let (service, endpoints) = look_up(&arguments.service, find).await?;

    print_endpoints(global.output, &endpoints)?;
    holds::print(&holds::load(global, &[&service]).await);
    Ok(())
}

/// Tables have a row for each port. The other formats have an element for each instance.
pub(super) fn print_endpoints(format: Format, instances: &[EndpointReport]) -> Result<(), Failure> {
    if !matches!(format, Format::Table | Format::Wide) {
        return ENDPOINTS.print(format, instances);
    }

    let rows: Vec<_> = instances.iter().flat_map(EndpointReport::all_ports).cloned().collect();
    ENDPOINTS.print(format, &rows)
}

/// Calls `request` for a service. `orders.mesh` means `orders` in the namespace `mesh` if that exists, else the DNS
/// name of `orders`.
pub(super) async fn look_up<T>(
    service: &ServiceName,
    request: impl AsyncFn(&ServiceName) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let has_dns_suffix = service.namespace() == default::DNS_SUFFIX;
    let plain = if has_dns_suffix { service.name().parse::<ServiceName>().ok() } else { None };

    match (request(service).await, plain) {
        (Err(ClientError::NotFound(response)), Some(plain)) => match request(&plain).await {
            Err(ClientError::NotFound(_)) => Err(ClientError::NotFound(response)),
            other => other,
        },
        (response, _) => response,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_admin::ErrorResponse;

    #[tokio::test]
    async fn service_is_found_by_its_dns_name() {
        let orders: ServiceName = "orders".parse().unwrap();
        let request = async |name: &ServiceName| {
            let response = ErrorResponse { error: String::new(), hint: String::new() };
            if *name == orders { Ok(()) } else { Err(ClientError::NotFound(response)) }
        };
        for (text, found) in [("orders", true), ("orders.mesh", true), ("orders.shop", false), ("stock.mesh", false)] {
            assert_eq!(look_up(&text.parse().unwrap(), &request).await.is_ok(), found, "{text}");
        }
    }
}
