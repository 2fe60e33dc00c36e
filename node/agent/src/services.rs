//! Passes the services of each view to the proxy and to DNS.

mod previous;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use starling_balancing::Clusters;
use starling_documents::Store;
use starling_gossip::{State, View};
use starling_membership::Membership;
use starling_proto::{NodeId, clock};
use starling_proxy::{Discovery, Presence};
use tokio::sync::watch;

use self::previous::PreviousServices;

/// Interval at which the services of the previous process are checked for expiry.
const PREVIOUS_SERVICES_INTERVAL: Duration = Duration::from_millis(500);
/// Time after the start in which a node that has not reached its seeds denies no name.
const SEED_TIMEOUT: Duration = Duration::from_mins(1);

/// Updates clusters and DNS names from each new view, and from the routes in `documents`. Runs until the membership ends.
pub(crate) async fn follow_services(
    discovery: Arc<Discovery>,
    membership: Membership,
    mut documents: watch::Receiver<Arc<Store>>,
    has_other_seeds: bool,
) {
    let mut views = membership.subscribe();
    let mut previous = PreviousServices::new(Arc::clone(&membership.previous_catalog().services));
    drop(membership);

    let mut sweeps = crate::ticks::every(Clusters::SWEEP_INTERVAL);
    sweeps.reset();
    let mut has_loaded = false;
    let seed_deadline = discovery.started + SEED_TIMEOUT;
    let mut last_view = Arc::clone(&views.borrow());
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        discovery.update(previous.merge(&view, Instant::now()), &|node| presence(&last_view, &view, node));
        last_view = Arc::clone(&view);

        has_loaded |= view.members.len() > 1 && !view.is_loading;
        let is_loading = view.is_loading && !has_loaded;
        let awaits_seed = has_other_seeds && !has_loaded && Instant::now() < seed_deadline;
        discovery.vips.set_joining(is_loading || awaits_seed);
        discovery.set_loading(is_loading, view.size_factor);

        let up_nodes = view.members.values().filter(|member| member.state.is_up()).map(|member| member.id);
        discovery.pods.set_listed(&view.pods, up_nodes.collect());
        discovery.pods.refresh(&discovery.clusters, Instant::now());

        let recheck = async {
            if previous.is_empty() {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(PREVIOUS_SERVICES_INTERVAL).await;
        };
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            Ok(()) = documents.changed() => discovery.on_new_routes(),
            _ = sweeps.tick() => {
                discovery.clusters.rcu(|clusters| clusters.swept());
            }
            () = recheck => {}
            () = tokio::time::sleep_until(seed_deadline.into()), if awaits_seed => {}
        }
    }
}

fn presence(last_view: &View, view: &View, node: NodeId) -> Presence {
    let Some(member) = view.members.get(&node) else { return Presence::Gone };
    let Some(certificate) = &member.certificate else { return Presence::Gone };
    let is_valid = certificate.not_after > clock::since_epoch(SystemTime::now()).as_secs();
    let has_restarted = last_view.members.get(&node).is_some_and(|last| last.generation != member.generation);

    match member.state {
        State::Alive | State::Suspect if has_restarted => Presence::Restarted,
        State::Alive | State::Suspect => Presence::Up,
        State::Down | State::Left if !is_valid => Presence::Gone,
        State::Down => Presence::Down,
        State::Left => Presence::Left,
    }
}
