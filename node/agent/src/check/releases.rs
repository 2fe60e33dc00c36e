//! Nodes that run another release: those that are refused, and members that are not upgraded yet.

use starling_admin::{CheckReport, CheckState};
use starling_gossip::{Member, OutdatedNode, View};
use starling_proto::release::{PREVIOUS_RELEASE, PROTOCOL};

use crate::name_list::list;

const CHECK: &str = "releases";

pub(super) fn check(view: &View, outdated: &[OutdatedNode]) -> impl Iterator<Item = CheckReport> {
    refused(outdated).into_iter().chain(not_upgraded(view))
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

/// Only a warning, because the members work. A node that is alone also fails the check `seeds`.
fn refused(outdated: &[OutdatedNode]) -> Option<CheckReport> {
    if outdated.is_empty() {
        return None;
    }

    let describe = |node: &OutdatedNode| format!("{} ({}) runs {}", node.name, node.identity.address.ip, node.version);
    let mut nodes: Vec<_> = outdated.iter().map(describe).collect();
    nodes.sort();

    let found = format!("nodes with an old release are refused, and their services are missing: {}", list(&nodes));
    let hint = format!(
        "upgrade them to {PREVIOUS_RELEASE} or later: on each, run `systemctl stop starling`, install this release, and start the agent"
    );
    Some(CheckReport::warning(CHECK, found, hint))
}
