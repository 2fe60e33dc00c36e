//! `starling k8s link-gateway`: the agent of a pod that connects this mesh to others.

use std::time::Duration;

use clap::Args;
use starling_config::{self as config, Config, Host};
use starling_identity::Identity;
use starling_proto::{LinkName, ServicePatterns};

use crate::args::Configuration;
use crate::failure::{Exit, Failure};
use crate::output;
use crate::runtime::{ShutdownSignals, block_on};
use crate::{agent, join};

/// Pause between two requests for a certificate.
const RETRY_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    configuration: Configuration,
    /// Link that the certificate must cover; repeatable
    #[arg(long = "link", value_name = "NAME", required = true)]
    links: Vec<LinkName>,
}

pub(super) fn run(Arguments { configuration, links }: Arguments) -> Result<(), Failure> {
    let sources = super::without_listeners(configuration);
    let config = config::load(&sources, &Host::detect())?.config;

    let has_certificate = block_on(async {
        let mut signals = ShutdownSignals::listen()?;
        tokio::select! {
            result = Box::pin(wait_for_certificate(&config, &links)) => result.map(|()| true),
            _ = signals.next() => Ok(false),
        }
    })?;

    if has_certificate { agent::run_in_pod(sources, Box::new(|_| Ok(()))) } else { Ok(()) }
}

/// Waits until the certificate covers all links. Enrollers may learn of a link only after this pod has started. With an
/// earlier certificate, the pod would become ready and replace a working gateway, although it cannot serve the link.
async fn wait_for_certificate(config: &Config, links: &[LinkName]) -> Result<(), Failure> {
    let uncovered = |services: &ServicePatterns| links.iter().find(|link| !services.covers(&link.pattern()));
    if Identity::load(&config.identity.dir).is_ok_and(|stored| uncovered(stored.services()).is_none()) {
        return Ok(());
    }

    loop {
        match join::join_as_pod(config, false).await {
            Ok(joined) => {
                let Some(link) = uncovered(&joined.peer.services) else { return Ok(()) };
                eprintln!("waiting for a certificate that covers {}", link.pattern().short());
                let hint = format!("on enrollers outside the cluster, repeat `starling k8s trust` with --link {link}");
                output::report_hint(&hint);
            }
            Err(error) if error.exit() == Exit::Unreachable => eprintln!("{error}"),
            Err(error) => return Err(error),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
