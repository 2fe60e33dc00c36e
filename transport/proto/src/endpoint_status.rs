//! The flags for health and drain that an endpoint has from its record. `condition` interprets them.

use crate::mesh::v1;

/// Whether new requests should use other endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drain {
    /// The endpoint does not drain.
    No,
    /// Only the agent restarts, so the endpoint keeps its sessions.
    Restarting,
    /// The instance or its node is going away.
    Leaving,
}

impl Drain {
    /// Decodes `ServiceRecord.drain`. A value of a later version counts as leaving.
    #[must_use]
    pub fn of_record(value: i32) -> Self {
        match v1::Drain::try_from(value) {
            Ok(v1::Drain::None) => Self::No,
            Ok(v1::Drain::Restarting) => Self::Restarting,
            Ok(v1::Drain::Leaving) | Err(_) => Self::Leaving,
        }
    }
}

/// The flags of an [`Endpoint`](crate::Endpoint), which its methods interpret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndpointStatus {
    pub(crate) is_healthy: bool,
    pub(crate) is_strict: bool,
    pub(crate) drain: Drain,
}

impl EndpointStatus {
    /// Healthy, without a strict health check, and not draining.
    pub const READY: Self = Self { is_healthy: true, is_strict: false, drain: Drain::No };

    /// Replaces the result of the health check.
    #[must_use]
    pub const fn with_health(self, is_healthy: bool) -> Self {
        Self { is_healthy, ..self }
    }

    /// Sets whether the endpoint's node refuses calls while the endpoint is unhealthy; see [`Endpoint::is_strict`](crate::Endpoint::is_strict).
    #[must_use]
    pub const fn with_strict(self, is_strict: bool) -> Self {
        Self { is_strict, ..self }
    }

    /// Replaces the drain.
    #[must_use]
    pub const fn with_drain(self, drain: Drain) -> Self {
        Self { drain, ..self }
    }
}
