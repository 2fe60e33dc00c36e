//! The tasks that an agent runs only as a sidecar.

use clap::Args;
use starling_agent::Workloads;

use super::names::ServiceNames;
use super::own_pod::OwnPod;

// No doc comment: clap would show it as the description of the command.
#[allow(missing_docs)]
#[derive(Debug, Default, Args)]
pub struct SidecarOptions {
    /// Full DNS name of the Helm chart's webhook
    #[arg(long, hide = true)]
    webhook: Option<String>,
    /// Ports that the programs of the pod may bind
    #[arg(long, hide = true, requires = "webhook", value_delimiter = ',')]
    pod_ports: Vec<u16>,
    /// Offer the service only while its Service selects this pod
    #[arg(long, hide = true, requires = "webhook", num_args = 2, value_names = ["NAMESPACE", "UID"])]
    pod: Vec<String>,
    /// Follow the readiness of the pod
    #[arg(long, hide = true, requires = "pod")]
    follow_readiness: bool,
    /// Take the ports from the Service, once that selects the pod
    #[arg(long, hide = true, requires = "pod")]
    follow_ports: bool,
}

impl SidecarOptions {
    /// Starts the tasks, if the agent has a webhook.
    pub fn start(self, workloads: &Workloads) {
        let Some(webhook) = self.webhook else { return };
        let webhook = format!("{}.", webhook.trim_end_matches('.').to_ascii_lowercase());

        if let Ok([namespace, uid]) = <[String; 2]>::try_from(self.pod) {
            let targets = if self.follow_ports { self.pod_ports.clone() } else { Vec::new() };
            let pod = OwnPod { namespace, uid, follows_readiness: self.follow_readiness, targets };
            tokio::spawn(pod.follow(workloads.registry().clone(), webhook.clone()));
        }
        ServiceNames::serve(workloads, webhook, self.pod_ports);
    }
}
