//! The attempts that each endpoint of a service has received. Unlike the results of callers, they include those that a retry hid.

use serde::{Deserialize, Serialize};

use crate::mesh::{Endpoint, Mesh, Missing};
use crate::{Counts, EndpointId};

/// The response of `GET /v1/mesh/attempts/SERVICE`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptsReport {
    /// Each port of each instance.
    pub endpoints: Vec<EndpointAttempts>,
    /// Nodes of the service that have not reported.
    pub missing: Vec<Missing>,
}

/// The state and the traffic of one endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointAttempts {
    /// The [`EndpointId`] as text.
    pub name: String,
    /// See [`EndpointId::port`].
    pub port: String,
    /// Its label `version`.
    pub version: Option<String>,
    /// It can get requests.
    pub is_ready: bool,
    /// It is being stopped on purpose.
    pub is_draining: bool,
    /// Restarts of its program since the start of its agent.
    pub restarts: u64,
    /// Requests that are open now.
    pub open: u64,
    /// The finished ones; `None` if its node has not reported them.
    pub counts: Option<Counts>,
}

impl Mesh {
    /// The attempts at a service within the window.
    pub fn attempts(&self, service: &str) -> AttemptsReport {
        let Some(offered) = self.catalog.services.get(service) else { return AttemptsReport::default() };

        let report = |(id, state): (&EndpointId, &Endpoint)| {
            let program = self.program(service, id).filter(|program| program.is_comparable());
            EndpointAttempts {
                name: id.to_string(),
                port: id.port.clone(),
                version: offered.versions.get(id).cloned(),
                is_ready: *state == Endpoint::Ready,
                is_draining: *state == Endpoint::Draining,
                restarts: program.map_or(0, |program| program.instance.restarts),
                open: program.map_or(0, |program| program.traffic.open),
                counts: program.map(|program| program.traffic.window.clone()),
            }
        };
        AttemptsReport { endpoints: offered.endpoints.iter().map(report).collect(), missing: self.missing.clone() }
    }
}
