//! Asks the agent for the ports of all services.

use starling_admin::{Client, ClientError, InstancePortReport};
use starling_policy::ServedPort;
use starling_routes::{OfferedEndpoint, OfferedPorts};

/// Loads the ports of services and pods.
pub async fn load(client: &Client) -> Result<OfferedPorts, ClientError> {
    let ports = client.ports().await?;
    let private = ports.iter().filter(|port| port.private).map(|port| port.service.clone()).collect();
    let mut offered: OfferedPorts = ports.into_iter().map(endpoint).collect();
    offered.private = private;

    for pod in client.pods().await? {
        offered.add_pod(pod.instance, pod.services.into_iter().collect());
    }
    Ok(offered)
}

fn endpoint(report: InstancePortReport) -> OfferedEndpoint {
    let further_name = (!report.default).then(|| report.name.into());
    let port = ServedPort { service: report.service, number: report.port, protocol: report.protocol, further_name };
    OfferedEndpoint { port, node: report.node, instance: Some(report.instance), target: report.target }
}
