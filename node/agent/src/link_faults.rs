//! Applies link faults to the transport and to gossip.
//!
//! A link fault is an injected fault of the network between zones or hosts, such as a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use rand::seq::IteratorRandom;
use starling_connection::{LinkFault, LinkFaults};
use starling_documents::Store;
use starling_gossip::{Member, View};
use starling_membership::Membership;
use starling_proto::{LinkEffect, clock};
use starling_proxy::Discovery;
use starling_routes::Fault;
use tokio::sync::watch;

/// Number of members on the other side to which each node brings the deletion of a fault. They pass it on.
const MAX_NOTIFIED_MEMBERS: usize = 3;

/// Keeps `links` current with the faults in `documents` and with the members. Runs until the membership ends.
///
/// Turns the faults of links, which name zones and hosts, into addresses for the transport and gossip.
/// `is_virtual`: the network of virtual hosts applies the faults, so the node only counts the calls that they hit.
pub(crate) async fn follow_link_faults(
    discovery: Arc<Discovery>,
    links: Arc<LinkFaults>,
    membership: Membership,
    mut documents: watch::Receiver<Arc<Store>>,
    is_virtual: bool,
) {
    // The effects in force: each has its fault, the peer's address, and the effect on packets to that address.
    let mut applied: Vec<(Arc<Fault>, IpAddr, Option<LinkEffect>)> = Vec::new();
    let mut views = membership.subscribe();

    loop {
        documents.mark_unchanged();
        let start = |fault: &Arc<Fault>| (Arc::clone(fault), fault.start(Instant::now(), clock::now_millis()));
        let running =
            |(fault, is_running): (&Arc<Fault>, bool)| (is_running && fault.links.is_some()).then(|| start(fault));
        let faults: Vec<_> = discovery.routes.load().faults().filter_map(running).collect();

        let view = Arc::clone(&views.borrow_and_update());
        let now = Instant::now();
        let begun = faults.iter().filter(|(_, start)| *start <= now);
        let effects: Vec<_> = begun
            .flat_map(|(fault, _)| effects(fault, &view).map(move |(to, effect)| (Arc::clone(fault), to, effect)))
            .collect();

        // Apply the effects only if their faults or addresses have changed. Most views change only the load of members, and
        // must not reset the bandwidth limits.
        let key = |(fault, to, _): &(Arc<Fault>, IpAddr, Option<LinkEffect>)| (Arc::as_ptr(fault).addr(), *to);
        if !effects.iter().map(key).eq(applied.iter().map(key)) {
            let mut by_address: BTreeMap<IpAddr, Vec<LinkFault>> = BTreeMap::new();
            for (fault, to, effect) in &effects {
                let effect = if is_virtual { None } else { *effect };
                let link_fault = LinkFault::new(effect, Arc::clone(&fault.hits), Arc::clone(&fault.link_calls));
                by_address.entry(*to).or_default().push(link_fault);
            }
            links.set(by_address);

            let table = discovery.routes.load();
            let is_deleted = |fault: &Fault| table.faults().all(|(known, _)| known.name != fault.name);
            let reopened: BTreeSet<_> =
                applied.iter().filter(|(fault, ..)| is_deleted(fault)).map(|(_, to, _)| *to).collect();
            let others = view.members.values().filter(|member| reopened.contains(&member.address.ip.to_canonical()));
            for member in others.sample(&mut rand::rng(), MAX_NOTIFIED_MEMBERS) {
                membership.end_partition_at(member.address.quic());
            }
            applied = effects;
        }

        let next_start = faults.iter().map(|(_, start)| *start).filter(|start| *start > now).min();
        let changed = tokio::select! {
            changed = documents.changed() => changed,
            changed = views.changed(), if !faults.is_empty() => changed,
            () = tokio::time::sleep_until(next_start.unwrap_or(now).into()), if next_start.is_some() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// The addresses on the other side of a fault, each with the effect on what this node sends there.
fn effects<'v>(fault: &'v Fault, view: &'v View) -> impl Iterator<Item = (IpAddr, Option<LinkEffect>)> + 'v {
    let host = |member: &'v Member| (&*member.name, &*member.zone);
    let this = view.members.get(&view.this);
    view.members.values().filter_map(move |peer| {
        let this = this?;
        if peer.address.ip == this.address.ip {
            return None;
        }

        let links = fault.links.as_ref().filter(|links| links.separates(host(this), host(peer)))?;
        Some((peer.address.ip.to_canonical(), links.effect(host(this), host(peer))))
    })
}
