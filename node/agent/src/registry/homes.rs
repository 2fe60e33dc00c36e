//! Applies the decisions of [`Holds`] to the instances of this node, stores them, and exchanges homes with other members.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use starling_documents::HomeDocument;
use starling_gossip::{Member, View};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, Hold, MeshName, Place, ServiceName, atomic_file, clock};
use tokio::time::Instant;

use super::Registry;
use super::admission::{Admitted, Entry};
use super::first_seen::{Epoch, FirstSeen};
use super::holds::{Candidate, Declarations, Holds, Question, Situation, StoredHomes};
use super::migrate;
use super::neighbors::{Callers, Neighbor};
use crate::home_reports;

const FILE: &str = "databases.json";
const OPTIONS: Options = Options {
    mode: atomic_file::PUBLIC,
    is_indented: true,
    ..Options::new(Durability::WithSpare, "this node must ask other members where its services live")
};
/// Minimum time between two reviews that the catalog causes.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time between two reviews. They also publish the calls of held instances, and repeat failed writes.
const MAX_REVIEW_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time before a question is repeated.
const QUESTION_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time for which a new instance waits for members that are up, but do not respond. That counts as a partition then.
const MAX_SILENCE: Duration = Duration::from_secs(30);
/// Maximum number of enrollers, and of other members, that are asked about a service.
const MAX_ASKED: usize = 3;
/// Maximum number of services that are asked about at a time.
const MAX_CONCURRENT_QUESTIONS: usize = 8;

/// The first-seen homes of this node. Other members and reports read them too.
#[derive(Clone)]
pub(crate) struct SharedHomes(Arc<Mutex<Holds>>);

impl SharedHomes {
    /// The services that have a first-seen home.
    pub(crate) fn services(&self) -> Vec<ServiceName> {
        let holds = self.0.lock();
        holds.stored.services.iter().filter(|(_, home)| home.exists()).map(|(service, _)| service.clone()).collect()
    }

    /// The places of a service's first-seen home, and whether the service has had TCP connections.
    pub(crate) fn places(&self, service: &ServiceName) -> Option<(BTreeSet<Place>, bool)> {
        let holds = self.0.lock();
        let home = holds.stored.services.get(service).filter(|home| home.exists())?;
        Some((home.places(service), home.has_connections))
    }

    /// Whether this node holds an instance of the service only until other members have responded.
    pub(crate) fn is_deciding(&self, service: &ServiceName) -> bool {
        self.0.lock().is_deciding(service)
    }

    /// The home in the record of a local instance.
    pub(super) fn record(&self, entry: &Entry, node: &str) -> v1::HomeRecord {
        let holds = self.0.lock();
        match holds.stored.services.get(&entry.instance.service) {
            Some(home) if entry.instance.may_have_home() => home.record(&entry.instance.data_set(node)),
            _ => v1::HomeRecord::default(),
        }
    }

    fn export(&self, service: &str) -> Option<Vec<u8>> {
        let holds = self.0.lock();
        let home = holds.stored.services.get(&service.parse().ok()?)?;
        serde_json::to_vec(home).ok()
    }
}

/// The first-seen homes with their file.
pub(super) struct SavedHomes {
    pub(super) shared: SharedHomes,
    file: StateFile<StoredHomes>,
    /// The declarations, and the hash of the documents that they were read from.
    declared: (Declarations, u64),
    /// The file was lost, so only other members can tell where this node's services live.
    is_lost: bool,
    questions: BTreeMap<ServiceName, Question>,
    callers: Callers,
    /// The part of `callers` that has no other cause for its hold.
    pub(super) held_with: BTreeMap<MeshName, ServiceName>,
}

impl SavedHomes {
    /// `has_run`: an agent has used this directory before.
    pub(super) fn load(data_dir: &Path, has_run: bool, damaged: &DamagedFiles) -> Self {
        let (file, stored) = StateFile::open(data_dir.join(FILE), OPTIONS, damaged);
        let is_lost = matches!(stored, Stored::Damaged(_));

        let holds = migrate::holds(stored, has_run);
        Self {
            shared: SharedHomes(Arc::new(holds.into())),
            file,
            declared: Default::default(),
            is_lost,
            questions: BTreeMap::new(),
            callers: Callers::default(),
            held_with: BTreeMap::new(),
        }
    }

    /// Decides which of the `admitted` instances are held, and tells the proxy. Call it before they are offered.
    pub(super) async fn review(&mut self, registry: &Registry, admitted: &Admitted) {
        let holds = self.decide(registry, admitted);
        // Written first, so that no crash loses a decision that has had an effect.
        self.save().await;
        registry.proxy.inbound.services.set_holds(holds, self.callers.all().map(|(name, _)| name.clone()).collect());
    }

    fn decide(&mut self, registry: &Registry, admitted: &Admitted) -> BTreeMap<MeshName, Hold> {
        let Registry { proxy, membership, node, .. } = registry;
        let discovery = &proxy.discovery;
        let view = membership.view().load_full();
        let up_members = view.members.values().filter(|member| member.state.is_up());

        let store = membership.documents().load();
        if self.declared.1 != store.hash() {
            let valid =
                HomeDocument::all(&store).filter_map(|(document, read)| Some((read.ok()?, document.revision())));
            self.declared =
                (valid.map(|(read, revision)| (read.service, (read.home, revision))).collect(), store.hash());
        }

        let situation = Situation {
            node: &node.name,
            this: view.this,
            services: &discovery.services(),
            restarting: &|service| discovery.restarted_instances(service),
            may_return: &|service| discovery.may_appear(&service.clone().into()),
            declared: &self.declared.0,
            up_nodes: &up_members.map(|member| member.name.as_str()).collect(),
            has_catalog: discovery.has_all_services() && discovery.vips.has_all_names(),
            is_enroller: membership.documents().is_enroller(view.this),
            is_ephemeral: proxy.identity.load().as_peer().forget_after.is_some(),
            now_ms: clock::now_millis(),
        };
        let candidate = |entry: &Arc<Entry>| {
            let has_connections = registry.endpoints_of(entry).any(|endpoint| endpoint.has_connections());
            entry.instance.candidate(&node.name, has_connections)
        };
        let candidates: Vec<_> =
            admitted.entries.values().filter(|entry| entry.instance.may_have_home()).map(candidate).collect();

        let review = self.shared.0.lock().review(&candidates, &situation);
        if situation.is_ephemeral {
            for service in &review.founded {
                tracing::warn!(
                    "{service} now lives on this ephemeral host, and other hosts will get none of its connections; if any \
                     instance may serve, mark it as replicated, or run `starling home {service} --anywhere --dir CA`"
                );
            }
        }

        let hold = |name: &MeshName| review.held.get(name).copied().unwrap_or_default();
        let container = |candidate: &Candidate| {
            let has_connections =
                candidate.has_connections || self.shared.0.lock().has_connections(&candidate.name.service);
            Some((candidate.name.clone(), Neighbor::of(&admitted.entries[&candidate.name].instance, has_connections)?))
        };
        let containers: Vec<_> = candidates.iter().filter_map(container).collect();

        let before = registry.admitted.load();
        self.callers.update(&containers, &review, |name| before.entries.contains_key(name), Instant::now());
        let held_with = self.callers.all().filter(|(name, _)| hold(name) < Hold::Service);
        self.held_with = held_with.map(|(name, copy)| (name.clone(), copy.clone())).collect();

        let holds = admitted.entries.keys().map(|name| (name.clone(), hold(name))).collect();
        self.questions = review.questions;
        holds
    }

    async fn save(&mut self) {
        let stored = {
            let mut holds = self.shared.0.lock();
            // After a restart, a file without the responses of other members would pass for complete.
            let is_incomplete = self.is_lost && holds.is_waiting();
            if is_incomplete || !(holds.is_unsaved || self.file.is_outdated()) {
                return;
            }

            holds.is_unsaved = false;
            holds.stored.clone()
        };

        // The next review repeats a failed write.
        let _ = self.file.save(&stored).await;
    }
}

/// Reviews the holds when the catalog changes. Runs as long as the node.
pub(crate) async fn follow(registry: Registry) {
    let homes = registry.homes.clone();
    registry.membership.serve_homes(Box::new(move |service| homes.export(service).unwrap_or_default().into()));

    tokio::join!(review_continually(&registry), ask_continually(&registry));
}

async fn review_continually(registry: &Registry) {
    let discovery = &registry.proxy.discovery;
    let mut services = discovery.subscribe();
    let mut logged = BTreeSet::new();

    loop {
        registry.review().await;
        logged = log_new_holds(registry, &logged);
        tokio::time::sleep(REVIEW_INTERVAL).await;

        // Nothing signals that the catalog has become complete after a start, so the loop polls until then.
        if discovery.vips.has_all_names() {
            let _ = tokio::time::timeout(MAX_REVIEW_INTERVAL, services.changed()).await;
        }
        services.mark_unchanged();
    }
}

/// Logs the holds of local instances, unless their text is in `logged`. Returns all their texts.
fn log_new_holds(registry: &Registry, logged: &BTreeSet<String>) -> BTreeSet<String> {
    let local = registry.proxy.inbound.services.all();
    let held = local.iter().filter(|endpoint| endpoint.hold() != Hold::None);
    let services: BTreeSet<_> = held.map(|endpoint| &endpoint.service).collect();

    let reports = home_reports::of_services(registry, services.into_iter());
    let mut texts = BTreeSet::new();
    for hold in reports.iter().filter_map(home_reports::effective_hold) {
        if !logged.contains(&hold.message) {
            tracing::warn!("{}", home_reports::in_one_line(&hold));
        }
        texts.insert(hold.message);
    }
    texts
}

/// Asks the questions that the reviews raise.
async fn ask_continually(registry: &Registry) {
    let mut not_before: BTreeMap<ServiceName, Instant> = BTreeMap::new();
    let mut silent_since: BTreeMap<ServiceName, Instant> = BTreeMap::new();

    loop {
        tokio::time::sleep(REVIEW_INTERVAL).await;
        not_before.retain(|_, time| *time > Instant::now());
        silent_since.retain(|_, time| time.elapsed() < 2 * MAX_SILENCE);

        let (mut questions, is_lost) = {
            let homes = &mut registry.saved.lock().await.homes;
            (std::mem::take(&mut homes.questions), homes.is_lost)
        };
        questions.retain(|service, _| !not_before.contains_key(service));
        if questions.is_empty() {
            continue;
        }

        let must_reach_member = is_lost && registry.membership.has_previous_members();
        let asking = stream::iter(questions).map(async |(service, question)| {
            let responses = ask(registry, &service, &question).await;
            (service, question, responses)
        });
        let mut asking = asking.buffer_unordered(MAX_CONCURRENT_QUESTIONS);

        while let Some((service, question, responses)) = asking.next().await {
            let Responses { homes, is_conclusive } = responses;
            let is_awaited = !is_conclusive
                && question == Question::Home
                && silent_since.entry(service.clone()).or_insert_with(Instant::now).elapsed() < MAX_SILENCE;

            let is_unanswered = is_awaited || (homes.is_empty() && must_reach_member);
            tracing::debug!(%service, ?question, responses = homes.len(), is_unanswered, "asked where a service lives");
            if is_unanswered || question != Question::Home {
                not_before.insert(service.clone(), Instant::now() + QUESTION_INTERVAL);
            }
            if !is_unanswered {
                silent_since.remove(&service);
                registry.homes.0.lock().on_responses(&service, homes);
            }
        }
        registry.review().await;
    }
}

/// The responses that have arrived.
struct Responses {
    homes: Vec<FirstSeen>,
    /// False if only members that did not respond may know a home.
    is_conclusive: bool,
}

/// Asks other members about a service. A new node, such as the sidecar of a replaced pod, cannot see a stopped
/// database in the catalog.
async fn ask(registry: &Registry, service: &ServiceName, question: &Question) -> Responses {
    let membership = &registry.membership;
    let view = membership.view().load_full();

    let asked = members_to_ask(registry, &view, service, question);
    let responses = join_all(asked.iter().map(|member| membership.home_at(member.address.quic(), service))).await;

    let is_enroller = |member: &Member| membership.documents().is_enroller(member.id);
    let has_enroller = asked.iter().any(|member| is_enroller(member));
    let mut responders = asked.iter().zip(&responses).filter(|(_, response)| response.is_some());
    let has_authority = asked.is_empty() || responders.any(|(member, _)| !has_enroller || is_enroller(member));

    // A member that does not know the service responds with nothing.
    let homes: Vec<FirstSeen> =
        responses.into_iter().flatten().map(|json| serde_json::from_slice(&json).unwrap_or_default()).collect();
    Responses { is_conclusive: has_authority || homes.iter().any(FirstSeen::exists), homes }
}

/// The enrollers, which are trusted and long-lived, and members that may run the service. No other node may move its home.
fn members_to_ask<'v>(
    registry: &Registry,
    view: &'v View,
    service: &ServiceName,
    question: &Question,
) -> Vec<&'v Member> {
    let is_enroller = |member: &&Member| registry.membership.documents().is_enroller(member.id);
    let may_run = |member: &&Member| member.certificate.as_ref().is_some_and(|found| found.services.matches(service));
    let up = view.members.values().filter(|member| member.id != view.this && member.state.is_up());

    if let Question::Removal(node) = question {
        return up.filter(|member| member.name == *node).filter(may_run).collect();
    }

    let (mut asked, mut others): (Vec<_>, Vec<_>) = up.partition(is_enroller);
    asked.truncate(MAX_ASKED);

    // The best source is a node with an instance that has the highest epoch, and knows its members.
    let rank = |instance: &Endpoint| (Epoch::of(instance), instance.home.knows_members);
    let instances = view.services.get(service).into_iter().flat_map(|instances| instances.iter());
    let ranks: BTreeMap<_, _> = instances.map(|instance| (instance.key.node, rank(instance))).collect();
    others.retain(|member| may_run(member) && (asked.is_empty() || ranks.contains_key(&member.id)));
    others.sort_by_key(|member| std::cmp::Reverse(ranks.get(&member.id).copied()));

    asked.extend(others.into_iter().take(MAX_ASKED));
    asked
}

#[cfg(test)]
mod tests {
    use starling_host::state_file::testing::Accident;
    use tempfile::TempDir;

    use super::*;
    use crate::registry::holds::Start;

    /// The file of a node of 0.4.0 that has seen `db` on host `a`, and holds it on host `b`.
    const FILE_OF_0_4: &str = r#"{"upgraded": null, "services": {"db":
        {"established": {"containers/a": {"node": "a", "absent_hours": 3}}, "held": ["containers/b"]}}}"#;

    fn home_of_db(homes: &SavedHomes) -> Option<Vec<String>> {
        let (places, _) = homes.shared.places(&"db".parse().unwrap())?;
        Some(places.iter().map(Place::to_string).collect())
    }

    async fn upgraded_directory() -> TempDir {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(FILE), FILE_OF_0_4).unwrap();

        let mut homes = SavedHomes::load(directory.path(), true, &DamagedFiles::default());
        assert!(matches!(homes.shared.0.lock().start, Start::Upgrade(_)));
        homes.save().await;
        directory
    }

    #[tokio::test]
    async fn file_has_the_fields_that_a_rollback_reads() {
        let directory = upgraded_directory().await;

        let file: serde_json::Value =
            serde_json::from_slice(&std::fs::read(directory.path().join(FILE)).unwrap()).unwrap();
        let db = &file["services"]["db"];
        assert_eq!(db["established"]["containers/a"]["node"], "a");
        assert_eq!(db["established"]["containers/a"]["knows_homes"], false);
        assert_eq!(file["knows_homes"], true);
        assert_eq!(db["held"], serde_json::json!(["containers/b"]));
    }

    #[tokio::test]
    async fn accident_to_the_file_changes_no_home() {
        for accident in Accident::ALL {
            let directory = upgraded_directory().await;
            accident.hit(&directory.path().join(FILE));

            let damaged = DamagedFiles::default();
            let homes = SavedHomes::load(directory.path(), true, &damaged);

            assert_eq!(homes.shared.0.lock().start, Start::Restart, "{accident:?}");
            assert_eq!(home_of_db(&homes).unwrap(), ["a"], "{accident:?}");
            assert_eq!(damaged.list().len(), 1);
        }
    }

    #[tokio::test]
    async fn damage_to_file_and_spare_is_no_upgrade() {
        for accident in Accident::DAMAGING {
            let directory = upgraded_directory().await;
            accident.hit_with_spare(&directory.path().join(FILE));

            let homes = SavedHomes::load(directory.path(), true, &DamagedFiles::default());

            assert!(homes.is_lost && homes.shared.0.lock().start == Start::Empty, "{accident:?}");
        }
    }
}
