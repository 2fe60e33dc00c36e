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

/// The port as the policies see it.
#[must_use]
pub fn served(report: &InstancePortReport) -> ServedPort {
    let further_name = (!report.default).then(|| report.name.as_str().into());
    ServedPort { service: report.service.clone(), number: report.port, protocol: report.protocol, further_name }
}

fn endpoint(report: InstancePortReport) -> OfferedEndpoint {
    OfferedEndpoint { port: served(&report), node: report.node, instance: Some(report.instance), target: report.target }
}
