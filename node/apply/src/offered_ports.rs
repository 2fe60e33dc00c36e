//! Asks the agent for the ports of all services.

use starling_admin::{Client, ClientError, InstancePortReport, ServiceReport};
use starling_policy::ServedPort;
use starling_routes::{OfferedEndpoint, OfferedPorts};

/// Loads the ports of services and pods. Also works with older agents that report no ports.
pub async fn load(client: &Client) -> Result<OfferedPorts, ClientError> {
    let mut offered = declared_ports(client).await?;
    let pods = match client.pods().await {
        Err(ClientError::NotFound(_)) => Vec::new(),
        result => result?,
    };

    for pod in pods {
        offered.add_pod(pod.instance, pod.services.into_iter().collect());
    }
    Ok(offered)
}

async fn declared_ports(client: &Client) -> Result<OfferedPorts, ClientError> {
    match client.ports().await {
        Ok(ports) => {
            let private = ports.iter().filter(|port| port.private).map(|port| port.service.clone()).collect();
            let mut offered: OfferedPorts = ports.into_iter().map(endpoint).collect();
            offered.private = private;
            Ok(offered)
        }
        // Older agents know one port for each service, and no siblings.
        Err(ClientError::NotFound(_)) => Ok(client.services().await?.into_iter().map(only_port).collect()),
        Err(error) => Err(error),
    }
}

fn endpoint(report: InstancePortReport) -> OfferedEndpoint {
    let further_name = (!report.default).then(|| report.name.into());
    let port = ServedPort { service: report.service, number: report.port, protocol: report.protocol, further_name };
    OfferedEndpoint { port, node: report.node, instance: Some(report.instance), target: report.target }
}

fn only_port(service: ServiceReport) -> OfferedEndpoint {
    ServedPort { service: service.name, number: service.port, protocol: service.protocol, further_name: None }.into()
}
