//! Tells a service whose hosts are all down from one that does not exist.

use std::collections::BTreeSet;

use starling_admin::{Client, MemberState};
use starling_history::{EventKind, HOUR};
use starling_proto::{ServiceName, node_list};

use crate::failure::{Exit, Failure};

/// Explains a service that no node offers. Returns `None` if no member that is down had it within the last hour.
pub(super) async fn outage_of(client: &Client, service: &ServiceName) -> Option<Failure> {
    let members = client.members().await.ok()?;
    let down: BTreeSet<_> =
        members.iter().filter(|member| member.state == MemberState::Down).map(|member| &member.name).collect();
    if down.is_empty() {
        return None;
    }

    let events = client.mesh_events(HOUR).await.ok()?.events;
    let outages =
        events.iter().filter(|event| event.kind == EventKind::MemberDown.as_str() && down.contains(&event.node));
    let hosts: BTreeSet<_> =
        outages.filter(|event| event.services.contains(&service.to_string())).map(|event| &event.node).collect();
    if hosts.is_empty() {
        return None;
    }

    let message = format!("'{service}' runs only on hosts that are down or behind a partition: {}", node_list(hosts));
    Some(Failure::new(
        Exit::NotFound,
        message,
        "`starling events` shows since when, and `starling chaos list` any injected fault",
    ))
}
