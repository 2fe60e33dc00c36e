//! Polls the attempts that the instances of both versions have received.
//!
//! An attempt is one try of a request, so each retry counts. In each pair, the canary comes first and the old version
//! second.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use starling_admin::{Client, ClientError};
use starling_apply::{Canary, InstanceSet};
use starling_history::{EndpointAttempts, PathCounts};
use starling_proto::Finding;
use tokio::time::Instant;

use super::paths::Paths;
use crate::failure::Failure;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The endpoints of the canary, and those of the old version.
pub(super) type Endpoints = [Vec<EndpointAttempts>; 2];

pub(super) struct Evidence<'c> {
    client: Client,
    canary: &'c Canary,
    /// The end of the last poll. Nodes count in whole seconds, so each poll leaves a fraction out rather than count it twice.
    counted_until: Instant,
    /// The result of the last poll.
    last: Endpoints,
}

impl<'c> Evidence<'c> {
    pub(super) async fn open(client: Client, canary: &'c Canary) -> Result<Self, Failure> {
        let mut evidence = Self { client, canary, counted_until: Instant::now(), last: Endpoints::default() };

        evidence.poll(1).await?;
        Ok(evidence)
    }

    /// The endpoints before the first step. Waits one poll, so that their nodes have noticed the restart that deployed the canary.
    pub(super) async fn baseline(&mut self, paths: &mut Paths) -> &Endpoints {
        self.next(paths).await;
        &self.last
    }

    /// Leaves the attempts up to now out of the next poll.
    pub(super) fn skip_to_now(&mut self) {
        self.counted_until = Instant::now();
    }

    /// Waits, and returns the attempts since the last call, also by path; `None` if the agent does not respond.
    pub(super) async fn next(&mut self, paths: &mut Paths) -> Option<(Endpoints, [PathCounts; 2])> {
        tokio::time::sleep_until(self.counted_until + POLL_INTERVAL).await;

        let seconds = self.counted_until.elapsed().as_secs();
        let canary = self.canary;
        let known = self.last.clone();
        let (endpoints, paths) = tokio::join!(self.poll(seconds), paths.poll(canary, &known, seconds));
        self.skip_to_now();

        match endpoints {
            Ok(endpoints) => Some((endpoints, paths)),
            Err(error) => {
                output::report_multiline(&Finding::warning(error.to_string()));
                None
            }
        }
    }

    async fn poll(&mut self, seconds: u64) -> Result<Endpoints, ClientError> {
        let Canary { new, old, .. } = self.canary;

        let mut reports = BTreeMap::new();
        for set in old.iter().chain([new]) {
            if let Entry::Vacant(entry) = reports.entry(&set.service) {
                entry.insert(self.client.mesh_attempts(&set.service, seconds).await?);
            }
        }

        let endpoints_of = |set: &InstanceSet| -> Vec<_> {
            let is_member = |endpoint: &&EndpointAttempts| {
                endpoint.port == set.port && (set.version.is_none() || endpoint.version == set.version)
            };
            reports[&set.service].endpoints.iter().filter(is_member).cloned().collect()
        };
        let mut current = [endpoints_of(new), old.iter().flat_map(endpoints_of).collect()];

        // A restart of an agent takes its endpoints out of the catalog. Keep them as draining, so that this does not look
        // like a crash of their programs.
        let is_restarting = |node: &String| reports.values().any(|report| report.restarting.contains(node));
        for (now, before) in current.iter_mut().zip(std::mem::take(&mut self.last)) {
            for endpoint in before.into_iter().filter(|endpoint| is_restarting(&endpoint.node)) {
                if now.iter().all(|other| other.name != endpoint.name) {
                    now.push(EndpointAttempts {
                        is_ready: false,
                        is_draining: true,
                        open: 0,
                        counts: None,
                        ..endpoint
                    });
                }
            }
        }

        self.last.clone_from(&current);
        Ok(current)
    }
}
