//! The tasks that an agent runs only as a sidecar.

use std::time::{Duration, Instant};

use clap::Args;
use starling_agent::{InstanceSource, Readiness, Workloads};

use super::names::ServiceNames;
use super::protocol::{MAX_WAIT, Query};

const RETRY_DELAY: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the last known readiness holds without the webhook. After that, only health checks count.
const READINESS_TTL: Duration = Duration::from_secs(30);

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
    /// Follow the readiness of this pod
    #[arg(long, hide = true, requires = "webhook", num_args = 2, value_names = ["NAMESPACE", "UID"])]
    readiness_of: Vec<String>,
}

impl SidecarOptions {
    /// Starts the tasks, if the agent has a webhook.
    pub fn start(self, workloads: &Workloads) {
        let Some(webhook) = self.webhook else { return };
        let webhook = format!("{}.", webhook.trim_end_matches('.').to_ascii_lowercase());

        if let Ok([namespace, uid]) = <[String; 2]>::try_from(self.readiness_of) {
            tokio::spawn(follow_readiness(workloads.clone(), webhook.clone(), namespace, uid));
        }
        ServiceNames::serve(workloads, webhook, self.pod_ports);
    }
}

async fn follow_readiness(workloads: Workloads, webhook: String, namespace: String, uid: String) {
    let mut known = None;
    let mut is_ready = false;
    let mut confirmed: Option<Instant> = None;

    loop {
        let readiness = if is_ready { Readiness::Ready } else { Readiness::NotReady };
        workloads.registry().set_readiness(InstanceSource::Configuration, readiness).await;

        let query = Query::Readiness { namespace: namespace.clone(), uid: uid.clone(), known };
        let timeout = known.map_or(RESPONSE_TIMEOUT, |_| MAX_WAIT + RESPONSE_TIMEOUT);
        known = query.send::<Option<bool>>(&webhook, timeout).await.ok().flatten();

        if let Some(known) = known {
            is_ready = known;
            confirmed = Some(Instant::now());
            continue;
        }

        if !is_ready && confirmed.is_none_or(|at| at.elapsed() >= READINESS_TTL) {
            tracing::warn!(webhook, "the webhook does not report this pod's readiness; only health checks count");
            is_ready = true;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
