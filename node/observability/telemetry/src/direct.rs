//! Metrics and log lines for connections that reach a pod around the mesh. They stay out of the history, whose calls are
//! all encrypted.

use starling_proto::{DirectResult, ErrorCode};

use crate::{Direction, RequestRecord, Telemetry};

impl Telemetry {
    /// Records `count` direct connections. If a policy concerns them, they share one line of the access log.
    pub fn on_direct(&self, mut record: RequestRecord, result: DirectResult, count: u64) {
        let labels = [("dst", record.dst.to_string()), ("result", result.as_str().to_owned())];
        self.with(|| metrics::counter!("starling_direct_connections_total", &labels).increment(count));

        let reason = format!("direct connection to port {}", record.port);
        match result {
            DirectResult::Allowed => return,
            DirectResult::WouldDeny => {
                self.edges.edge(Direction::Inbound, None, &record.dst).on_audited(false, count);
                record.policy = Some(format!("would be denied: {reason}").into());
            }
            DirectResult::Denied => {
                record.error = Some(ErrorCode::Denied);
                record.policy = Some(reason.into());
            }
        }

        if let Some(log) = &*self.access_log.load() {
            log.write(&record);
        }
    }
}
