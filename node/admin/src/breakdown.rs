//! Requests for the breakdowns of a service.

use serde::{Deserialize, Serialize};
use starling_history::Dimension;
use starling_proto::ServiceName;

/// Path of the breakdowns of the whole mesh, except that by path.
pub const BREAKDOWN_PATH: &str = "/v1/mesh/breakdown";
/// Path of one node's breakdown by path. Only administrators may read it.
pub const PATHS_PATH: &str = "/v1/paths";

/// The query string of both routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BreakdownQuery {
    /// Called service.
    pub service: ServiceName,
    /// The dimension.
    pub by: Dimension,
    /// Length of the period, in seconds; 30 by default.
    pub since: Option<u64>,
}
