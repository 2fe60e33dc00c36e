//! Ends the wait for members of the last run that will not return.

use std::time::{Duration, Instant};

use rand::seq::IndexedRandom;
use starling_proto::{NodeId, clock};

use super::{Driver, PREVIOUS_MEMBERS_TTL};
use crate::command::Command;

/// Interval of asking another member about the missing ones.
const QUERY_INTERVAL: Duration = Duration::from_mins(1);

impl Driver {
    pub(super) fn sweep_missing_members(&mut self, now: Instant) {
        // A node that is alone may be the one that is cut off, and needs every address.
        let Some(&(_, address)) = self.shared.member_index.load().alive.choose(&mut rand::rng()) else { return };

        let view = self.engine.view();
        let missing: Vec<NodeId> = self.previous_members.missing(&view).map(|member| member.id).collect();
        let mut gone = self.previous_members.gone(&view);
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

            self.shared.peers.spawn(|peers| async move {
                match peers.resolve(address, &missing).await {
                    Ok(states) => peers.report(Command::MissingResolved(states)).await,
                    Err(error) => tracing::debug!(%address, %error, "no states of missing members"),
                }
            });
        }

        self.forget_previous_members(&gone);
    }

    pub(super) fn forget_previous_members(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.previous_members.forget(*node);
        }

        self.joins.retain_hints(self.previous_members.addresses());
        if !nodes.is_empty() {
            self.write_snapshot();
        }
    }

    /// Stores the engine's last snapshot together with the previous members.
    pub(super) fn write_snapshot(&mut self) {
        if let Some(snapshot) = self.snapshot.clone() {
            self.disk_writer.write_snapshot(self.previous_members.add_to(snapshot));
        }
    }
}
