//! Turns changes of members, documents, weights and faults into events.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_documents::{Document, DocumentName, Hash, MESH_KIND, Store, Trial, TrialDocument};
use starling_gossip::{State as GossipState, View};
use starling_history::EventKind;
use starling_membership::Membership;
use starling_proto::joined;
use starling_routes::{FAULT_KIND, Fault, Route, RouteTable, Rule};

use super::Recorder;

/// With more changed documents at once, one event gives their number.
const MAX_DOCUMENT_EVENTS: usize = 10;

/// The state of the mesh at the last tick.
pub(super) struct MeshWatcher {
    view: Arc<View>,
    documents_hash: u64,
    documents: BTreeMap<DocumentName, Hash>,
    /// The routes in effect on this node, including those on trial.
    routes: Vec<Arc<Route>>,
    faults: Vec<Arc<Fault>>,
}

impl MeshWatcher {
    pub(super) fn new(membership: &Membership, table: &RouteTable) -> Self {
        let mut watcher = Self {
            view: membership.view().load_full(),
            documents_hash: 0,
            documents: BTreeMap::new(),
            routes: table.routes().cloned().collect(),
            faults: Vec::new(),
        };
        watcher.changed_documents(&membership.documents().load());
        watcher
    }

    pub(super) fn tick(&mut self, membership: &Membership, table: &RouteTable, recorder: &Recorder) {
        let store = membership.documents().load();
        self.record_members(membership, recorder);

        let changes = self.changed_documents(&store);
        if changes.len() > MAX_DOCUMENT_EVENTS {
            recorder.add_event(EventKind::Policy, "", "", format!("{} documents change", changes.len()));
        } else {
            for text in changes {
                recorder.add_event(EventKind::Policy, "", "", text);
            }
        }

        self.record_weights(table, membership, recorder);
        self.record_faults(table, recorder);
    }

    fn record_members(&mut self, membership: &Membership, recorder: &Recorder) {
        let before = std::mem::replace(&mut self.view, membership.view().load_full());
        if before.version == self.view.version {
            return;
        }

        for member in self.view.members.values() {
            let Some(was) = before.members.get(&member.id).map(|previous| previous.state) else { continue };
            let (kind, text) = match member.state {
                GossipState::Down if was.is_up() => (EventKind::MemberDown, "stops responding"),
                GossipState::Left if was != GossipState::Left => (EventKind::MemberLeft, "leaves the mesh"),
                state if state.is_up() && !was.is_up() => (EventKind::MemberUp, "is back"),
                _ => continue,
            };
            recorder.add_member_event(kind, member, &before, format!("host {} {text}", member.name));
        }
    }

    /// Returns an event text for each document that has changed since the last call. Every member may read events, so the
    /// texts omit the content.
    fn changed_documents(&mut self, store: &Store) -> Vec<String> {
        if std::mem::replace(&mut self.documents_hash, store.hash()) == store.hash() {
            return Vec::new();
        }

        let before = std::mem::take(&mut self.documents);
        let mut texts = Vec::new();
        // Faults have events of their own.
        for (document, _) in store.effective_with_mesh().filter(|(document, _)| document.name().kind != FAULT_KIND) {
            let name = document.name();
            let hash = content_hash(document);
            self.documents.insert(name.clone(), hash);

            if before.get(name) != Some(&hash) {
                let name = if name.kind == MESH_KIND { "the Mesh document".to_owned() } else { name.to_string() };
                let signer = store.signer_name(document.signer());
                texts.push(format!("{name} changes to revision {}, signed by {signer}", document.revision()));
            }
        }

        let deleted = before.keys().filter(|name| !self.documents.contains_key(name));
        texts.extend(deleted.map(|name| match store.effective(name) {
            Some(deletion) => format!("{name} is deleted, signed by {}", store.signer_name(deletion.document.signer())),
            None => format!("{name} is deleted"),
        }));
        texts
    }

    fn record_weights(&mut self, table: &RouteTable, membership: &Membership, recorder: &Recorder) {
        if table.routes().map(Arc::as_ptr).eq(self.routes.iter().map(Arc::as_ptr)) {
            return;
        }

        let before = std::mem::replace(&mut self.routes, table.routes().cloned().collect());
        // For each route name: the route, its old weights, and its new weights.
        let mut changes: BTreeMap<_, _> =
            before.iter().map(|route| (&route.name, (route, weights(route), None))).collect();
        for route in &self.routes {
            changes.entry(&route.name).or_insert((route, None, None)).2 = weights(route);
        }

        let changed = changes.into_values().filter(|(_, old, new)| old != new);
        for (route, _, new) in changed.take(MAX_DOCUMENT_EVENTS) {
            let services: Vec<_> = route.parents.iter().map(|parent| parent.service.to_string()).collect();
            let weights = new.as_deref().unwrap_or("no weights");
            let text = format!("{} has {weights}: {}", route.name, origin(&route.name, membership));
            recorder.add_event(EventKind::Split, "", &services.join(" "), text);
        }
    }

    fn record_faults(&mut self, table: &RouteTable, recorder: &Recorder) {
        let before = std::mem::replace(&mut self.faults, table.running_faults().cloned().collect());
        for (these, others, change) in [(&before, &self.faults, "ends"), (&self.faults, &before, "is injected")] {
            let changed = these.iter().filter(|fault| others.iter().all(|other| other.name != fault.name));
            for fault in changed.take(MAX_DOCUMENT_EVENTS) {
                let services: Vec<_> = fault.services.iter().map(ToString::to_string).collect();
                let text = format!("fault {} {change}: {fault}", Fault::label(&fault.name));
                recorder.add_event(EventKind::Fault, "", &services.join(" "), text);
            }
        }
    }
}

/// A hash of the document that ignores the end time of a trial. A guarded release extends its trial every few seconds,
/// which must not count as a change.
fn content_hash(document: &Document) -> Hash {
    match TrialDocument::read(document) {
        Some(TrialDocument { trial, .. }) => {
            Hash::of(&serde_json::to_vec(&Trial { until: 0, ..trial }).unwrap_or_default())
        }
        None => document.hash(),
    }
}

/// Such as `orders-v1 95%, orders-v2 5%`, for each rule with backends. The dashboard shows these to every member too.
fn weights(route: &Route) -> Option<String> {
    let of_rule = |rule: &Rule| {
        let weighted = rule.backends.iter().filter(|backend| rule.share(backend) > 0.0);
        joined(weighted.map(|backend| format!("{backend} {}%", (rule.share(backend) * 1e3).round() / 1e1)))
    };

    let rules: Vec<_> = route.rules.iter().map(of_rule).filter(|text| !text.is_empty()).collect();
    (!rules.is_empty()).then(|| rules.join("; "))
}

/// The signer or the trial that put the current version of a route into effect.
fn origin(route: &DocumentName, membership: &Membership) -> String {
    let store = membership.documents().load();
    let signer = |document: &Document| store.signer_name(document.signer());
    let permanent = store.versions(route).max_by_key(|document| document.revision());

    match store.trial_of(route) {
        Some(trial) if membership.documents().trials().is_running(trial.id) => {
            format!("a trial by {}", signer(&trial.document))
        }
        Some(trial) if trial.is_open(&store) => format!("the trial by {} has expired", signer(&trial.document)),
        trial => {
            let latest =
                trial.iter().map(|trial| &trial.document).chain(permanent).max_by_key(|document| document.signed_at());
            latest
                .map_or_else(|| "its signer was removed".to_owned(), |document| format!("set by {}", signer(document)))
        }
    }
}
