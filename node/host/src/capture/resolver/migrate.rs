//! Removes the files of 0.1.0 that made the agent a global server of systemd-resolved. They outlast a reboot.

use super::{ResolverError, ResolverPaths, remove};

const DROP_IN: &str = "starling.conf";
const TRUST_ANCHOR: &str = "starling.negative";

pub(super) fn has_drop_in(paths: &ResolverPaths) -> bool {
    paths.resolved_drop_ins.join(DROP_IN).exists()
}

/// Returns whether a file existed, so that systemd-resolved needs a restart.
pub(super) fn remove_drop_ins(paths: &ResolverPaths) -> Result<bool, ResolverError> {
    let had_drop_in = remove(&paths.resolved_drop_ins.join(DROP_IN))?;
    let had_trust_anchor = remove(&paths.trust_anchors.join(TRUST_ANCHOR))?;
    Ok(had_drop_in || had_trust_anchor)
}
