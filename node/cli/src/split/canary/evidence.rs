//! Polls the attempts that the instances of both versions have received.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use starling_admin::{Client, ClientError};
use starling_apply::{Canary, InstanceSet};
use starling_history::EndpointAttempts;
use tokio::time::Instant;

use crate::failure::{Exit, Failure};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The endpoints of the canary, and those of the old version.
pub(super) type Endpoints = [Vec<EndpointAttempts>; 2];

pub(super) struct Evidence<'c> {
    client: Client,
    canary: &'c Canary,
    /// The end of the last poll. Nodes count in whole seconds, so each poll leaves a fraction out rather than count it twice.
    counted_until: Instant,
}

impl<'c> Evidence<'c> {
    /// Also returns the present endpoints.
    pub(super) async fn open(client: Client, canary: &'c Canary) -> Result<(Self, Endpoints), Failure> {
        let evidence = Self { client, canary, counted_until: Instant::now() };

        match evidence.poll(1).await {
            Ok(endpoints) => Ok((evidence, endpoints)),
            Err(ClientError::NotFound(_)) => {
                let hint = "upgrade it, or run the command on another host";
                Err(Failure::new(Exit::Failed, "the version of this agent cannot compare versions", hint))
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn skip_to_now(&mut self) {
        self.counted_until = Instant::now();
    }

    /// Waits, and returns the attempts since the last call; `None` if the agent does not respond.
    pub(super) async fn next(&mut self) -> Option<Endpoints> {
        tokio::time::sleep_until(self.counted_until + POLL_INTERVAL).await;

        let endpoints = self.poll(self.counted_until.elapsed().as_secs()).await;
        self.skip_to_now();
        endpoints.inspect_err(|error| eprintln!("warning: {error}")).ok()
    }

    async fn poll(&self, seconds: u64) -> Result<Endpoints, ClientError> {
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
        Ok([endpoints_of(new), old.iter().flat_map(endpoints_of).collect()])
    }
}
