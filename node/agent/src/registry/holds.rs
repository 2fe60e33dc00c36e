//! Decides which instances of this node are outside the first-seen home of their service. No I/O.
//!
//! A node may have missed changes of a home. So it asks other members before it founds or changes one, and before it holds
//! an instance that serves. Until they have responded, a new instance that may need a home is held.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_proto::{DataSet, Endpoint, Hold, Home, LINK_LABEL, MeshName, NodeId, Protocol, ServiceName, Services};

use super::first_seen::{Epoch, FirstSeen, Local, Offers};
use super::migrate::{self, Upgrade};

/// Maximum number of services whose homes a node remembers. Beyond it, those without instances are forgotten.
const MAX_SERVICES: usize = 50_000;

/// The content of the state file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredHomes {
    /// False in stored data of 0.4.0. Always written as true.
    pub(super) knows_homes: bool,
    /// False in stored data of 0.5.0 and earlier. Always written as true.
    pub(super) holds_programs: bool,
    pub(super) services: BTreeMap<ServiceName, FirstSeen>,
}

/// The declared homes, each with the revision of its document.
pub(super) type Declarations = BTreeMap<ServiceName, (Home, u64)>;

/// What this node had when it started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Start {
    /// Its own homes.
    Restart,
    /// The data directory of an earlier release.
    Upgrade(Upgrade),
    /// Nothing, because the node is new or its file was damaged.
    Empty,
}

/// An instance of this node that is no import.
#[derive(Debug, Clone)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Candidate {
    pub(super) name: MeshName,
    pub(super) data: DataSet,
    pub(super) has_storage: bool,
    /// See [`Local::is_exempt`].
    pub(super) is_exempt: bool,
    pub(super) predates_agent: bool,
    /// The protocol of its default port.
    pub(super) protocol: Protocol,
    /// It has a `tcp` or `detect` port.
    pub(super) may_be_database: bool,
    /// It has a `tcp` port, or has had TCP connections that were not HTTP.
    pub(super) has_connections: bool,
}

/// The mesh as this node sees it.
pub(super) struct Situation<'s> {
    pub(super) node: &'s str,
    pub(super) this: NodeId,
    pub(super) services: &'s Services,
    /// The instances of a service that are away because their agents restart.
    pub(super) restarting: &'s dyn Fn(&ServiceName) -> Vec<Endpoint>,
    /// Whether a service has just lost instances that may return.
    pub(super) may_return: &'s dyn Fn(&ServiceName) -> bool,
    pub(super) declared: &'s Declarations,
    /// The names of the members that are up.
    pub(super) up_nodes: &'s BTreeSet<&'s str>,
    /// False shortly after the start, when services may still be missing.
    pub(super) has_catalog: bool,
    pub(super) is_enroller: bool,
    pub(super) is_ephemeral: bool,
    pub(super) now_ms: u64,
}

/// Why this node has to ask other members about a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Question {
    /// A local instance waits for the response.
    Home,
    /// The responses have lacked members that another node knows.
    Members,
    /// The configured instance of the node with this name is missing, and that node knows whether it was removed.
    Removal(String),
}

/// The result of [`Holds::review`].
#[derive(Debug, Default)]
pub(super) struct Review {
    pub(super) held: BTreeMap<MeshName, Hold>,
    /// The held instances whose node is still asking.
    pub(super) preliminary: BTreeSet<MeshName>,
    pub(super) questions: BTreeMap<ServiceName, Question>,
    /// The services whose home an undeclared instance with TCP connections has just founded.
    pub(super) founded: Vec<ServiceName>,
}

pub(super) struct Holds {
    pub(super) stored: StoredHomes,
    /// `stored` has changed since it was written.
    pub(super) is_unsaved: bool,
    pub(super) start: Start,
    /// For each service with a local instance: its epoch after other members were asked.
    asked: BTreeMap<ServiceName, Epoch>,
    /// The local instances that have served since the last review. `false`: they were held.
    serving: BTreeMap<MeshName, bool>,
    /// The services without a local instance that need no review while they have these instances.
    reviewed: BTreeMap<ServiceName, Option<Arc<[Endpoint]>>>,
}

impl Holds {
    pub(super) const fn new(stored: StoredHomes, start: Start) -> Self {
        Self {
            stored,
            is_unsaved: true,
            start,
            asked: BTreeMap::new(),
            serving: BTreeMap::new(),
            reviewed: BTreeMap::new(),
        }
    }

    /// Adds the responses of the members that were asked about a service.
    pub(super) fn on_responses(&mut self, service: &ServiceName, responses: Vec<FirstSeen>) {
        let home = self.stored.services.entry(service.clone()).or_default();
        let before = home.clone();
        for mut response in responses {
            migrate::split_programs(&mut response);
            home.merge(response);
        }

        if home.has_moved_since(before.epoch) {
            for (_, is_serving) in self.serving.iter_mut().filter(|(name, _)| name.service == *service) {
                *is_serving = false;
            }
        }
        self.is_unsaved |= *home != before;
        self.asked.insert(service.clone(), home.epoch);
        self.reviewed.remove(service);
    }

    /// Whether an instance is held about whose service no other member has been asked.
    pub(super) fn is_waiting(&self) -> bool {
        self.serving.iter().any(|(name, is_serving)| !is_serving && !self.asked.contains_key(&name.service))
    }

    /// Whether an instance of this service is held, and no other member has been asked since it appeared.
    pub(super) fn is_deciding(&self, service: &ServiceName) -> bool {
        !self.asked.contains_key(service)
            && self.serving.iter().any(|(name, is_serving)| name.service == *service && !is_serving)
    }

    /// Whether the service is known to get TCP connections that are not HTTP.
    pub(super) fn has_connections(&self, service: &ServiceName) -> bool {
        self.stored.services.get(service).is_some_and(|home| home.has_connections)
    }

    /// Updates the homes from the catalog and the local instances, and decides which of those are held.
    pub(super) fn review(&mut self, candidates: &[Candidate], situation: &Situation<'_>) -> Review {
        let mut by_service: BTreeMap<&ServiceName, Vec<&Candidate>> = BTreeMap::new();
        for candidate in candidates {
            by_service.entry(&candidate.name.service).or_default().push(candidate);
        }
        // A service is asked about again when its next instance appears.
        self.asked.retain(|service, _| by_service.contains_key(service));

        let changed = self.changed_services(situation);
        for service in &changed {
            by_service.entry(service).or_default();
        }

        let mut review = Review::default();
        for (service, candidates) in by_service {
            let before = self.stored.services.remove(service);
            let mut home = before.clone().unwrap_or_default();
            self.reviewed.remove(service);
            match situation.declared.get(service) {
                Some(declared) => {
                    self.follow_declaration(service, &mut home, declared, &candidates, situation, &mut review);
                }
                None => self.review_service(service, &mut home, &candidates, situation, &mut review),
            }

            let is_running = !candidates.is_empty() || situation.services.contains_key(service);
            let is_blank = home.members.is_empty() && home.epoch == Epoch::default();
            let after = (!is_blank && (is_running || self.stored.services.len() < MAX_SERVICES)).then_some(home);
            self.is_unsaved |= after != before;
            self.stored.services.extend(after.map(|home| (service.clone(), home)));
        }
        self.reviewed.retain(|service, _| {
            situation.services.contains_key(service) || self.stored.services.contains_key(service)
        });

        let is_serving = |candidate: &Candidate| (candidate.name.clone(), !review.held.contains_key(&candidate.name));
        self.serving = candidates.iter().map(is_serving).collect();
        review
    }

    /// The services that need a review even without a local instance. A large mesh has thousands, of which few change.
    fn changed_services(&self, situation: &Situation<'_>) -> Vec<ServiceName> {
        let address = |instances: Option<&Arc<[Endpoint]>>| instances.map(|instances| instances.as_ptr());
        let has_changed = |service: &&ServiceName| {
            let known = self.reviewed.get(service);
            known.is_none_or(|known| address(known.as_ref()) != address(situation.services.get(service)))
        };

        let known = situation.services.keys().chain(self.stored.services.keys());
        known.filter(has_changed).chain(situation.declared.keys()).cloned().collect()
    }

    /// The proxy enforces a declaration. These holds take over without a gap if its document is deleted.
    fn follow_declaration(
        &mut self,
        service: &ServiceName,
        home: &mut FirstSeen,
        (declared, revision): &(Home, u64),
        candidates: &[&Candidate],
        situation: &Situation<'_>,
        review: &mut Review,
    ) {
        home.declare(service, declared, *revision);
        self.asked.insert(service.clone(), home.epoch);

        for candidate in candidates {
            home.has_connections |= candidate.has_connections;
            if !declared.contains(&candidate.data.place(service, situation.node)) {
                home.on_held(candidate.data.clone());
                review.held.insert(candidate.name.clone(), Hold::Service);
            }
        }
    }

    fn review_service(
        &mut self,
        service: &ServiceName,
        home: &mut FirstSeen,
        candidates: &[&Candidate],
        situation: &Situation<'_>,
        review: &mut Review,
    ) {
        // The catalog lags behind this node's own instances, so only those of other nodes are taken from it.
        let listed = situation.services.get(service);
        let restarting = (situation.restarting)(service);
        let others = listed.into_iter().flat_map(|instances| instances.iter()).chain(&restarting);
        let others: Vec<_> =
            others.filter(|other| other.key.node != situation.this && !other.labels.contains_key(LINK_LABEL)).collect();
        home.has_connections |= candidates.iter().any(|candidate| candidate.has_connections);
        let mut local: Vec<_> = candidates.iter().map(|candidate| self.local(candidate, home)).collect();

        let epoch = home.epoch;
        home.observe(Offers { node: situation.node, node_id: situation.this, local: &local, others: &others });
        for local in &mut local {
            local.is_inherited &= home.epoch.continues(epoch);
            // An old copy must not serve while this node asks where the home is now.
            local.was_serving &= !home.has_moved_since(epoch);
        }

        let offers = Offers { node: situation.node, node_id: situation.this, local: &local, others: &others };
        if situation.is_ephemeral {
            home.remove_predecessor(offers);
        }
        home.add_own(offers);
        let is_informed = situation.has_catalog && self.asked.get(service) == Some(&home.epoch);
        let removal = if situation.has_catalog { review_removal(service, home, offers, situation) } else { None };
        if is_informed {
            let had_home = home.exists();
            home.decide(offers, situation.now_ms);
            if !had_home && home.exists() && home.has_connections && local.iter().any(|local| !local.is_exempt) {
                review.founded.push(service.clone());
            }
            self.asked.insert(service.clone(), home.epoch);
        }

        // An instance that serves without a home shows that the service has none. That saves most questions.
        let may_be_stopped = others.iter().all(|endpoint| endpoint.is_outside_home());
        let may_have_missed = self.start == Start::Empty && (!situation.has_catalog || may_be_stopped);
        let mut is_any_outside = false;
        for (candidate, local) in candidates.iter().zip(&local) {
            if local.is_exempt || home.contains(&local.data) {
                continue;
            }

            is_any_outside = true;
            let hold =
                if is_informed { final_hold(local, home) } else { preliminary_hold(local, home, may_have_missed) };
            if hold != Hold::None {
                tracing::debug!(instance = %candidate.name, ?hold, is_informed, "holding an instance");
                review.held.insert(candidate.name.clone(), hold);
                if !is_informed && !home.has_held(&local.data) {
                    review.preliminary.insert(candidate.name.clone());
                }
            }
        }

        let may_have_home = home.exists() || may_be_stopped || local.iter().any(|local| home.needs_home(local));
        let question = if situation.has_catalog && !is_informed && !local.is_empty() && may_have_home {
            Some(Question::Home)
        } else if is_any_outside && !home.knows_members && others.iter().any(|endpoint| home.is_known_at(endpoint)) {
            Some(Question::Members)
        } else if is_any_outside || situation.is_enroller {
            removal.map(Question::Removal)
        } else {
            None
        };
        review.questions.extend(question.map(|question| (service.clone(), question)));

        if candidates.is_empty() && restarting.is_empty() && !home.may_end(offers) {
            self.reviewed.insert(service.clone(), listed.cloned());
        }
    }

    fn local(&self, candidate: &Candidate, home: &FirstSeen) -> Local {
        let has_run = candidate.predates_agent && !home.has_held(&candidate.data);
        let is_inherited = matches!(&self.start, Start::Upgrade(upgrade) if upgrade.has_served(candidate, home));

        // After a restart, a container with storage may have been created while the agent was away.
        let has_served_before = has_run && self.start == Start::Restart && !home.exists() && !candidate.has_storage;
        Local {
            data: candidate.data.clone(),
            has_storage: candidate.has_storage,
            protocol: candidate.protocol,
            may_be_database: candidate.may_be_database,
            is_exempt: candidate.is_exempt,
            was_serving: self.serving.get(&candidate.name).copied().unwrap_or(is_inherited || has_served_before),
            is_inherited,
        }
    }
}

/// The hold of an instance that is no member, after its node has asked.
fn final_hold(local: &Local, home: &mut FirstSeen) -> Hold {
    // An instance that serves may be among the members that this node has not learned yet.
    if !home.exists() || (local.was_serving && !home.knows_members) {
        return Hold::None;
    }

    let hold = home.hold(local);
    if hold != Hold::None {
        home.on_held(local.data.clone());
    }
    hold
}

/// The hold of an instance that is no known member, while its node asks. `may_have_missed`: the service may have a home that
/// this node has never seen.
fn preliminary_hold(local: &Local, home: &FirstSeen, may_have_missed: bool) -> Hold {
    if local.was_serving {
        return Hold::None;
    }
    if home.has_held(&local.data) {
        return home.hold(local);
    }

    // A member that this node has not learned yet may have a volume, so HTTP requests are held too.
    if home.exists() && !home.knows_members && local.may_be_database {
        return Hold::Service;
    }
    if home.exists() || home.needs_home(local) || may_have_missed { home.hold(local) } else { Hold::None }
}

/// Ends a home whose last configured instance was removed. Returns the node to ask if only that node can tell.
fn review_removal(
    service: &ServiceName,
    home: &mut FirstSeen,
    offers: Offers<'_>,
    situation: &Situation<'_>,
) -> Option<String> {
    if !offers.local.iter().any(|local| local.data.is_of_programs()) {
        home.on_removed(situation.node);
    }
    if !home.may_end(offers) {
        return None;
    }

    let unremoved: Vec<_> = home.unremoved_programs().collect();
    if !unremoved.is_empty() {
        if unremoved.iter().any(|(node, _)| !situation.up_nodes.contains(node)) || (situation.may_return)(service) {
            return None;
        }
        if let Some((node, _)) = unremoved.iter().find(|(_, reports_removal)| *reports_removal) {
            return Some((*node).to_owned());
        }
    }

    home.end(offers);
    None
}

#[cfg(test)]
mod tests;
