//! Keeps the rules in the node's own network namespace current. A firewall reload may remove them.

use std::time::Instant;

use starling_host::capture::{Fingerprint, NodeRules};

use super::VERIFY_INTERVAL;

#[derive(Default)]
pub(super) struct InstalledNodeRules {
    rules: NodeRules,
    fingerprint: Option<Fingerprint>,
    verified: Option<Instant>,
    pub(super) problem: Option<String>,
}

impl InstalledNodeRules {
    pub(super) async fn update(&mut self, rules: NodeRules) {
        let is_unchanged = rules == self.rules;
        if is_unchanged && self.verified.is_some_and(|at| rules.pods.is_empty() || at.elapsed() < VERIFY_INTERVAL) {
            return;
        }

        let expected = self.fingerprint.take();
        self.rules.clone_from(&rules);
        let install = move || {
            if is_unchanged && expected.is_some_and(|installed| installed.is_current().unwrap_or(false)) {
                return Ok(expected);
            }
            rules.install().map_err(|error| error.to_string())
        };
        let result = tokio::task::spawn_blocking(install).await.map_err(|error| error.to_string()).flatten();

        self.problem = result.as_ref().err().map(|error| format!("NodePort traffic can bypass its policies: {error}"));
        self.fingerprint = result.unwrap_or_default();
        self.verified = Some(Instant::now());
    }
}
