//! The state that outlasts a restart. Writes the state of this run, and keeps the state of the last run until its members
//! have returned or are given up.
//!
//! A previous member is a member of the last run. It is missing while it has neither returned nor been replaced. A value
//! is a record of the catalog.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::seq::SliceRandom;
use starling_gossip::catalog::Record;
use starling_gossip::{Engine, Input, Snapshot, View};
use starling_proto::mesh::v1::KeyringState;
use starling_proto::{Generation, NodeId, clock};

use super::requests;
use crate::counters::increment;
use crate::data_dir::{DataDir, DiskWriter, GenerationFile, MissingFile};
use crate::previous_members::PreviousMembers;
use crate::shared::Shared;

/// Minimum time for which the catalog of the last run stays whole.
const PREVIOUS_CATALOG_TTL: Duration = Duration::from_secs(15);
/// Members of the last run are forgotten if they were not seen for this time.
const PREVIOUS_MEMBERS_TTL: Duration = Duration::from_hours(24);
/// Interval of asking another member about the missing ones.
const QUERY_INTERVAL: Duration = Duration::from_mins(1);

pub(super) struct Persistence {
    shared: Arc<Shared>,
    disk_writer: Arc<DiskWriter>,
    generation: Arc<GenerationFile>,
    /// Hash of the catalog when it was last written to disk.
    saved_hash: u64,
    previous_members: PreviousMembers,
    forget_previous_members_at: Option<Instant>,
    trim_previous_catalog_at: Option<Instant>,
    /// When to forget each previous member that is ephemeral, unless it has returned.
    ephemeral: BTreeMap<NodeId, Instant>,
    missing_file: MissingFile,
    query_missing_at: Instant,
    /// The last snapshot of the engine.
    snapshot: Option<Snapshot>,
    /// The newest view was not checked for members of the last run.
    is_view_unchecked: bool,
}

impl Persistence {
    /// Starts the task that writes to `data`, the directory at `path`.
    pub(super) fn start(data: DataDir, path: &Path, previous_members: PreviousMembers, shared: &Arc<Shared>) -> Self {
        let generation = data.generation();
        let disk_writer = Arc::<DiskWriter>::default();
        shared.owners.spawn(Arc::clone(&disk_writer).run(
            data,
            Arc::clone(&shared.counters),
            shared.commands.stop.clone(),
        ));

        let now = Instant::now();
        let certificates = shared.certificates.latest();
        let deadline = |node| Some((node, now + certificates.get(&node)?.forget_after?.min(PREVIOUS_MEMBERS_TTL)));
        Self {
            ephemeral: previous_members.ids().filter_map(deadline).collect(),
            shared: Arc::clone(shared),
            disk_writer,
            generation,
            saved_hash: 0,
            previous_members,
            forget_previous_members_at: Some(now + PREVIOUS_MEMBERS_TTL),
            trim_previous_catalog_at: Some(now + PREVIOUS_CATALOG_TTL),
            missing_file: MissingFile::open(path),
            query_missing_at: now,
            snapshot: None,
            is_view_unchecked: false,
        }
    }

    pub(super) const fn previous_members(&self) -> &PreviousMembers {
        &self.previous_members
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        // Stored values are restored for one member per iteration of the driver, so request the next iteration at once.
        if self.is_view_unchecked { Some(Instant::now()) } else { self.forget_previous_members_at }
    }

    /// Blocks until the generation is on disk.
    pub(super) fn write_generation(&self, generation: Generation) {
        if let Err(error) = self.generation.raise(generation, 0) {
            increment(&self.shared.counters.unwritten);
            tracing::error!(%error, %generation, "cannot write the generation to node.data_dir");
        }
    }

    pub(super) fn write_keys(&self, keys: KeyringState) {
        self.disk_writer.write_keys(keys);
    }

    /// Writes the values of other nodes to disk if they have changed.
    pub(super) fn write_records(&mut self, engine: &Engine) {
        let hash = engine.catalog().hash();
        if std::mem::replace(&mut self.saved_hash, hash) == hash {
            return;
        }
        self.disk_writer.write_records(self.previous_members.merge_records(engine.catalog().records_of_others()));
    }

    /// Stores the other nodes' services, which the next start uses until it has reached the mesh. Their records are useless
    /// without their owners, so this does not wait for the engine's next snapshot.
    pub(super) fn write_all(&mut self, engine: &Engine) {
        self.on_snapshot(engine.snapshot());
        self.write_records(engine);
    }

    pub(super) fn on_snapshot(&mut self, snapshot: Snapshot) {
        self.snapshot = Some(snapshot);
        self.write_snapshot();
    }

    /// Stores the engine's last snapshot together with the previous members.
    fn write_snapshot(&mut self) {
        if let Some(snapshot) = self.snapshot.clone() {
            self.disk_writer.write_snapshot(self.previous_members.add_to(snapshot));
        }
    }

    pub(super) const fn on_view_changed(&mut self) {
        self.is_view_unchecked = true;
    }

    /// The stored values of one member that has returned since the last run. The engine verifies them like received values,
    /// which takes some milliseconds.
    pub(super) fn take_restored_values(&mut self, view: &View) -> Option<Vec<Input>> {
        if !std::mem::take(&mut self.is_view_unchecked) {
            return None;
        }

        let (owner, records) = self.previous_members.take_records(view)?;
        self.is_view_unchecked = true;

        let input = |record: &Record| Input::Value { owner, key: record.key().to_owned(), value: record.to_bytes() };
        Some(records.iter().map(input).collect())
    }

    /// Frees the previous services of the members that have returned, once their current ones are known.
    pub(super) fn trim_previous_catalog(&mut self, view: &View, now: Instant) {
        let is_joined = !self.shared.member_index.load().alive.is_empty() && !view.is_loading;
        if self.trim_previous_catalog_at.take_if(|due| *due <= now && is_joined).is_none() {
            return;
        }

        let previous = &self.shared.previous_catalog;
        previous.store(Arc::new(previous.load().of_owners(|owner| self.previous_members.has_records(owner))));
    }

    /// Forgets all previous members once [`PREVIOUS_MEMBERS_TTL`] has passed. Returns true if it did.
    pub(super) fn expire_previous_members(&mut self, now: Instant) -> bool {
        if self.forget_previous_members_at.take_if(|due| *due <= now).is_none() {
            return false;
        }

        self.previous_members.clear();
        // A node that is alone keeps the addresses for its next start.
        if !self.shared.member_index.load().alive.is_empty() {
            self.write_snapshot();
        }
        true
    }

    /// Returns the ephemeral ones among the previous members whose time is over.
    pub(super) fn take_vanished_members(&mut self, now: Instant) -> Vec<NodeId> {
        self.ephemeral.extract_if(.., |_, due| *due <= now).map(|(node, _)| node).collect()
    }

    /// Returns the previous members that will not return. Asks the member at `peer` about the missing members.
    pub(super) fn sweep_missing_members(&mut self, view: &View, peer: SocketAddr, now: Instant) -> Vec<NodeId> {
        let mut missing: Vec<NodeId> = self.previous_members.missing(view).map(|member| member.id).collect();
        let mut gone = self.previous_members.gone(view);
        let unix = clock::now_secs();
        for (node, since) in self.missing_file.update(&missing, unix) {
            if unix - since >= PREVIOUS_MEMBERS_TTL.as_secs() {
                gone.push(*node);
            }
        }

        if !missing.is_empty() && self.query_missing_at <= now {
            self.query_missing_at = now + QUERY_INTERVAL;
            let revoked = self.shared.documents.load().revocations();
            gone.extend(missing.iter().filter(|node| revoked.has_key(**node)));

            // One response may not have room for all ids, so their order is random.
            missing.shuffle(&mut rand::rng());
            requests::resolve_missing(&self.shared, peer, missing);
        }

        gone
    }

    pub(super) fn forget_previous_members(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.previous_members.forget(*node);
        }

        if !nodes.is_empty() {
            self.write_snapshot();
        }
    }
}
