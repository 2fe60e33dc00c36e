//! The data of format 3: the release stores history, logs and quota counts, and the new version must keep them.

use std::fs;

use super::mesh::{CALLERS, CONVERGENCE_TIMEOUT, ROUTE, SERVERS, Upgrade, Version, status};
use crate::goodput::testbed::PROXY_ADDRESS;
use crate::wait_until;

/// A service that calls only before the upgrade, so that only the stored history can name it.
pub(super) const EARLY_CALLER: &str = "early-bird";
pub(super) const EARLY_LISTENER: &str = "127.0.0.1:9003";
/// The log of `orders`, in the directory of each server.
pub(super) const LOG_FILE: &str = "orders.log";

const LOG_LINE: &str = "written before the upgrade";
const COUNTED_REQUESTS: u64 = 12;
const QUOTA: &str = "
apiVersion: starling/v1
kind: Quota
metadata: { name: orders }
spec: { service: orders, limits: [{ requests: 100000, per: month, to: [{ paths: [/counted/1] }] }] }
";

pub(super) struct StoredData {
    /// Seconds until the quota's month ends, before any request was counted.
    resets_in: u64,
}

impl StoredData {
    /// Creates the data with the release.
    pub(super) fn create(upgrade: &Upgrade<'_>) -> Self {
        let mesh = &upgrade.mesh;
        upgrade.apply_as_editor(Version::Old, ROUTE);
        upgrade.apply_as_editor(Version::Old, QUOTA);
        let stored = Self { resets_in: Usage::read(upgrade).resets_in };

        for _ in 0..COUNTED_REQUESTS {
            assert_eq!(status(mesh, CALLERS[0], &PROXY_ADDRESS.to_string(), "/counted/1"), "200");
        }
        assert_eq!(status(mesh, CALLERS[0], EARLY_LISTENER, "/1"), "403");

        let log = mesh.host(SERVERS[0]).directory().join(LOG_FILE);
        fs::write(&log, format!("{LOG_LINE}\n")).expect("the host's directory is writable");
        stored.check(upgrade);

        // From now on, only the agent has the line.
        fs::remove_file(&log).expect("the log was just written");
        stored
    }

    /// Checks that the mesh still has the data, and that each command line shows it.
    pub(super) fn check(&self, upgrade: &Upgrade<'_>) {
        for &version in upgrade.versions {
            let output = |arguments: &[&str]| upgrade.starling(version, SERVERS[0], arguments).stdout;

            wait_until(CONVERGENCE_TIMEOUT, "the history has the early call", || {
                output(&["edges"]).contains(EARLY_CALLER)
            });
            wait_until(CONVERGENCE_TIMEOUT, "the log has the line once", || {
                output(&["logs", "orders", "--only", "program"]).matches(LOG_LINE).count() == 1
            });
        }

        wait_until(CONVERGENCE_TIMEOUT, "the quota has counted the requests", || {
            let usage = Usage::read(upgrade);
            let is_new_month = usage.resets_in > self.resets_in;
            usage.used == COUNTED_REQUESTS || is_new_month
        });

        for caller in CALLERS {
            assert!(upgrade.is_routed(caller), "node-{caller} does not apply the route");
        }
    }
}

struct Usage {
    used: u64,
    resets_in: u64,
}

impl Usage {
    fn read(upgrade: &Upgrade<'_>) -> Self {
        let report = upgrade.mesh.json(SERVERS[0], &["usage", "orders"]);
        let limit = &report["limits"][0];

        Self {
            used: limit["keys"][0]["used"].as_u64().unwrap_or(0),
            resets_in: limit["resets_in"].as_u64().expect("a monthly limit resets"),
        }
    }
}
