//! The tasks that an agent runs only as a sidecar.

use clap::Args;
use starling_agent::Workloads;
use starling_documents::PublicKey;
use starling_host::task::spawn;
use tokio::sync::watch;

use super::ingress::Ingress;
use super::names::ServiceNames;
use super::own_pod::OwnPod;

// No doc comment: clap would show it as the description of the command.
#[allow(missing_docs, clippy::struct_excessive_bools)]
#[derive(Debug, Default, Args)]
pub struct SidecarOptions {
    /// Full DNS name of the Helm chart's webhook
    #[arg(long, hide = true)]
    webhook: Option<String>,
    /// Ports that the programs of the pod may bind
    #[arg(long, hide = true, value_delimiter = ',')]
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
    /// Offer the service only once the webhook reports that its Service selects the pod
    #[arg(long, hide = true, requires = "pod")]
    unselected: bool,
    /// Apply the network policies that the webhook signs with this key
    #[arg(long, hide = true, requires = "pod", value_parser = |text: &str| PublicKey::try_from(text.to_owned()))]
    rules_key: Option<PublicKey>,
    /// Take no calls before those policies are known
    #[arg(long, hide = true, requires = "rules_key")]
    await_rules: bool,
}

impl SidecarOptions {
    /// Starts the tasks. Most need a webhook.
    pub fn start(self, workloads: &Workloads) {
        if !self.pod_ports.is_empty() {
            workloads.reserve_ports(self.pod_ports.clone());
        }

        let Some(webhook) = self.webhook else { return };
        let webhook = format!("{}.", webhook.trim_end_matches('.').to_ascii_lowercase());

        if let Ok([namespace, uid]) = <[String; 2]>::try_from(self.pod) {
            let awaits_rules = self.await_rules;
            let ingress = self.rules_key.map(|key| Ingress {
                namespace: namespace.clone(),
                uid: uid.clone(),
                webhook: webhook.clone(),
                key,
                awaits_rules,
            });
            let rules = ingress.map_or_else(|| watch::channel(None).1, |ingress| ingress.start(workloads));

            let pod = OwnPod {
                namespace,
                uid,
                follows_readiness: self.follow_readiness,
                targets: if self.follow_ports { self.pod_ports } else { Vec::new() },
                is_unselected: self.unselected,
                awaits_rules,
            };
            spawn(pod.follow(workloads.registry().clone(), webhook.clone(), rules));
        }
        ServiceNames::serve(workloads, webhook);
    }
}
