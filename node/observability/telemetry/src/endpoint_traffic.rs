//! The calls that one local endpoint receives. Edges count by service, so they cannot tell which of its endpoints fails.

use parking_lot::Mutex;
use starling_history::{EndpointHistory, Query, RouteReport};

use crate::{Direction, Edge, EdgeKey};

/// Counters and recent history of an endpoint. They are not exported as metrics.
#[derive(Debug)]
pub struct EndpointTraffic {
    pub(crate) counters: Edge,
    history: Mutex<EndpointHistory>,
}

impl Default for EndpointTraffic {
    fn default() -> Self {
        let counters = Edge::new(EdgeKey { direction: Direction::Inbound, src: None, dst: None });
        Self { counters, history: Mutex::default() }
    }
}

impl EndpointTraffic {
    /// Completes a second, on the clock of [`crate::Telemetry::tick`].
    pub fn tick(&self, second: u64) {
        self.history.lock().tick(second, self.counters.sample(second));
    }

    /// The endpoint's part of the response to a query.
    pub fn report(&self, query: &Query) -> RouteReport {
        self.history.lock().report(query)
    }
}
