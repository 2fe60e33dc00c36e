//! Nodes that run another release: those that are refused, and members that are not upgraded yet.

use starling_admin::{CheckReport, CheckState};
use starling_gossip::{Member, OutdatedNode, View};
use starling_proto::release::{PREVIOUS_RELEASE, PROTOCOL};

use crate::name_list::list;

const CHECK: &str = "releases";

pub(super) fn check(view: &View) -> impl Iterator<Item = CheckReport> {
    refused(view).into_iter().chain(not_upgraded(view))
}

/// No warning, so that an upgrade raises no alert.
fn not_upgraded(view: &View) -> Option<CheckReport> {
    let is_previous = |member: &&Member| member.state.is_up() && member.protocol_version == PROTOCOL - 1;
    let mut names: Vec<_> = view.members.values().filter(is_previous).map(|member| member.name.clone()).collect();
    if names.is_empty() {
        return None;
    }
    names.sort();

    let found = format!("members that still run the previous release: {}", list(&names));
    Some(CheckReport::new(CHECK, CheckState::Ok, found, "upgrade them before you use new features"))
}

fn refused(view: &View) -> Option<CheckReport> {
    if view.outdated.is_empty() {
        return None;
    }

    let describe = |node: &OutdatedNode| format!("{} ({}) runs {}", node.name, node.identity.address.ip, node.version);
    let mut nodes: Vec<_> = view.outdated.values().map(describe).collect();
    nodes.sort();

    let found = format!("nodes with an old release are refused, and their services are missing: {}", list(&nodes));
    let step = "run `systemctl stop starling`, install this release, and start the agent";

    // Only a warning while the other members work.
    if view.members.values().any(|member| member.id != view.this && member.state.is_up()) {
        let hint = format!("upgrade them to {PREVIOUS_RELEASE} or later: on each, {step}");
        return Some(CheckReport::warning(CHECK, found, hint));
    }

    let hint = format!(
        "go back to {PREVIOUS_RELEASE} on this host, and upgrade the others to {PREVIOUS_RELEASE} first; or on each of them, {step}"
    );
    Some(CheckReport::failed(CHECK, found + "; this node is alone", hint))
}
