//! Signs and publishes the routes, policies and quotas that are Kubernetes resources, and writes their status.
//!
//! Each round compares all resources with the documents of the mesh, so a missed event changes nothing.

mod changes;
mod inventory;
mod keys;
mod lease;
mod member;
mod ownership;
mod reconciler;
mod resource;
mod review;
mod status;
#[cfg(test)]
mod tests;
mod watches;

use starling_admin::Client;
use tokio::process::Command;

pub use self::keys::Keys;
use self::lease::Lease;
use self::member::Member;
use self::reconciler::Reconciler;
use crate::api::Cluster;

/// Runs until `stop`. The command `agent` starts a member of the mesh, which `client` reaches.
pub async fn run(pod: String, agent: Command, client: Client, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    let cluster = Cluster::connect()?;
    let mut lease = Lease::new(&cluster, pod);
    let mut member = Member::new(agent, client);

    let lead = async {
        loop {
            lease.acquire().await;
            tracing::info!("this replica is the leader");

            tokio::select! {
                () = lease.hold() => tracing::warn!("the Lease is lost; changes wait for the next leader"),
                () = Box::pin(Reconciler::new(cluster.clone()).run(&mut member)) => {}
            }
        }
    };
    tokio::select! {
        () = Box::pin(lead) => {}
        () = stop => {}
    }

    tokio::join!(lease.release(), member.stop());
    Ok(())
}
