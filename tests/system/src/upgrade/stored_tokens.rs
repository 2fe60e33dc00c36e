//! The join tokens of format 2: spent and revoked tokens stay useless, and an unused one still admits hosts.

use std::net::SocketAddr;

use starling_launcher::QUIC_PORT;

use super::mesh::{CONVERGENCE_TIMEOUT, ENROLLERS, SERVERS, Upgrade, Version};
use crate::{Output, wait_until};

/// The host on which the tokens are used. The new identities get no agents.
const JOINING_HOST: usize = SERVERS[2];
/// The exit code of `starling join` if an enroller refuses the token.
const DENIED: i32 = 5;

pub(super) struct StoredTokens {
    spent: String,
    revoked: String,
    unused: String,
    /// Gives each join another name.
    joins: u32,
}

impl StoredTokens {
    /// Creates the tokens with the release.
    pub(super) fn create(upgrade: &Upgrade<'_>) -> Self {
        let ca = upgrade.mesh.ca();
        let seed = SocketAddr::from((upgrade.mesh.node(ENROLLERS[0]).ip, QUIC_PORT)).to_string();
        let create = |uses| {
            let token = ["token", "create", "--name=guest-*", "--service=guest", "--ttl=1h", "--uses", uses];
            let arguments = [&token[..], &["--seed", &seed, "--dir", &ca]].concat();
            upgrade.starling(Version::Old, ENROLLERS[0], &arguments).stdout.trim().to_owned()
        };
        let mut tokens = Self { spent: create("1"), revoked: create("1"), unused: create("100"), joins: 0 };

        upgrade.starling(Version::Old, ENROLLERS[0], &["token", "revoke", &tokens.revoked, "--dir", &ca]);
        join(upgrade, &tokens.spent, &mut tokens.joins).expect_success("the first join with a token");
        for enroller in ENROLLERS {
            wait_until(CONVERGENCE_TIMEOUT, &format!("node-{enroller} lists the spent token"), || {
                upgrade.mesh.json(enroller, &["token", "list"])[0]["node"] == "guest-1"
            });
        }
        tokens
    }

    /// Tries each token.
    pub(super) fn check(&mut self, upgrade: &Upgrade<'_>) {
        // An enroller that has just started may defer joins.
        wait_until(CONVERGENCE_TIMEOUT, "the unused token admits a host", || {
            join(upgrade, &self.unused, &mut self.joins).status.success()
        });

        for (state, token) in [("spent", &self.spent), ("revoked", &self.revoked)] {
            let output = join(upgrade, token, &mut self.joins);
            assert_eq!(output.status.code(), Some(DENIED), "the {state} token: {}{}", output.stdout, output.stderr);
        }
    }
}

fn join(upgrade: &Upgrade<'_>, token: &str, joins: &mut u32) -> Output {
    *joins += 1;
    let name = format!("guest-{joins}");
    let directory = upgrade.mesh.host(JOINING_HOST).directory().join(&name).display().to_string();

    upgrade.mesh.starling(JOINING_HOST, &["join", token, "--name", &name, "--dir", &directory])
}
