//! Classifies a finished request or connection by what its caller experienced.

use starling_balancing::Outcome;
use starling_proto::ErrorCode;
use starling_proto::error_code::Processed;

use crate::{Direction, RequestRecord};

/// What became of a request or connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallResult {
    /// The program responded, with any status below 500. Includes streams that the client ended.
    Served,
    /// A server error, a response that broke off, or a connection that reached no program.
    Failed,
    /// The client gave up before the response began.
    Abandoned,
    /// The calling node withdrew an attempt. It may be a hedge that lost, so only that node knows the result.
    Withdrawn,
    /// A policy or a quota refused it.
    Refused,
}

impl CallResult {
    #[inline]
    pub(crate) fn of(record: &RequestRecord) -> Self {
        match record.error {
            Some(ErrorCode::Denied | ErrorCode::Refused | ErrorCode::Quota) => Self::Refused,
            Some(ErrorCode::Cancelled) if record.status == ErrorCode::Cancelled.status() => match record.direction {
                Direction::Outbound => Self::Abandoned,
                Direction::Inbound => Self::Withdrawn,
            },
            Some(error) if record.method.is_none() && has_reached_no_program(error) => Self::Failed,
            _ if status(record) >= 500 => Self::Failed,
            _ => Self::Served,
        }
    }
}

fn has_reached_no_program(error: ErrorCode) -> bool {
    error.status() >= 500 && (error.processed() == Processed::No || error == ErrorCode::TryTimeout)
}

/// Status for metrics. A gRPC error and a response that breaks off have already been sent as a success.
pub(crate) fn status(record: &RequestRecord) -> u16 {
    match (record.grpc_status, record.error) {
        (None, Some(error)) if error.status() >= 500 && record.status >= 200 => error.status(),
        (None | Some(0), _) => record.status,
        (Some(status), _) if Outcome::from_grpc_status(status) == Outcome::Success => 400,
        (Some(_), _) => 500,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::testing::record;

    #[test]
    fn result_is_what_the_caller_experienced() {
        use CallResult::{Abandoned, Failed, Refused, Served, Withdrawn};
        use Direction::{Inbound, Outbound};
        use ErrorCode::{Cancelled, Denied, Quota, UpstreamReset};

        for (direction, status, error, expected) in [
            (Outbound, 404, None, Served),
            (Outbound, 429, None, Served),
            (Outbound, 200, Some(Cancelled), Served),
            (Outbound, 101, Some(UpstreamReset), Served),
            (Outbound, 503, None, Failed),
            (Outbound, 200, Some(UpstreamReset), Failed),
            (Outbound, Cancelled.status(), Some(Cancelled), Abandoned),
            (Inbound, Cancelled.status(), Some(Cancelled), Withdrawn),
            (Outbound, 429, Some(Quota), Refused),
            (Inbound, 403, Some(Denied), Refused),
        ] {
            let record = RequestRecord { direction, status, error, ..record() };
            assert_eq!(CallResult::of(&record), expected, "{status} {error:?}");
        }
    }
}
