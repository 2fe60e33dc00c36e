//! The attempts that each endpoint of a service has received. Unlike the results of callers, they include those that a retry hid.

use serde::{Deserialize, Serialize};

use crate::mesh::{Endpoint, Member, MemberState, Mesh, Missing, Service};
use crate::{Counts, EndpointId};

/// Time after its start in which a member may still lack endpoints, in seconds.
const START_SECONDS: u64 = 10;

/// The response of `GET /v1/mesh/attempts/SERVICE`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptsReport {
    /// Each port of each instance.
    pub endpoints: Vec<EndpointAttempts>,
    /// Members whose agent was stopped, or has just started. Their endpoints are absent for that reason alone.
    pub restarting: Vec<String>,
    /// Nodes of the service that have not reported.
    pub missing: Vec<Missing>,
}

/// The state and the traffic of one endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointAttempts {
    /// The [`EndpointId`] as text.
    pub name: String,
    /// Name of the endpoint's node.
    pub node: String,
    /// Name of a further port, or else its number. Empty for the default port.
    pub port: String,
    /// The `version` label.
    pub version: Option<String>,
    /// The endpoint can receive requests.
    pub is_ready: bool,
    /// The endpoint is being stopped on purpose.
    pub is_draining: bool,
    /// Restarts of the program since its agent started.
    pub restarts: u64,
    /// Requests that are open now.
    pub open: u64,
    /// Finished attempts; `None` if the node has not reported them.
    pub counts: Option<Counts>,
}

impl Mesh {
    /// The attempts at a service within the window.
    pub fn attempts(&self, service: &str) -> AttemptsReport {
        let absent = Service::default();
        let offered = self.catalog.services.get(service).unwrap_or(&absent);

        let report = |(id, state): (&EndpointId, &Endpoint)| {
            let program = self.program(service, id).filter(|program| !program.is_shared);
            EndpointAttempts {
                name: id.to_string(),
                node: id.node.clone(),
                port: id.port.clone(),
                version: offered.versions.get(id).cloned(),
                is_ready: *state == Endpoint::Ready,
                is_draining: *state == Endpoint::Draining,
                restarts: program.map_or(0, |program| program.instance.restarts),
                open: program.map_or(0, |program| program.traffic.open),
                counts: program.map(|program| program.traffic.window.clone()),
            }
        };

        let is_restarting = |member: &Member| match member.state {
            MemberState::Left => true,
            MemberState::Alive => member.since + START_SECONDS > self.now,
            _ => false,
        };
        let restarting = self.catalog.members.iter().filter(|(_, member)| is_restarting(member));

        AttemptsReport {
            endpoints: offered.endpoints.iter().map(report).collect(),
            restarting: restarting.map(|(name, _)| name.clone()).collect(),
            missing: self.missing.clone(),
        }
    }
}
