//! Classifies a finished request or connection by what its caller experienced.

use starling_balancing::Outcome;
use starling_proto::error_code::Processed;
use starling_proto::{ErrorCode, Protocol, labels};

use crate::{Delivery, RequestRecord};

labels! {
    /// The result of a request or connection.
    pub enum CallResult {
        /// The program responded, with any status below 500.
        Served = "served",
        /// A stream or a long poll that either side has ended.
        Stream = "stream",
        /// A server error, a response that broke off, or a connection that reached no program.
        Failed = "failed",
        /// The client gave up waiting. On the called node, this includes hedges that lost.
        Abandoned = "abandoned",
        /// A policy or a quota refused the call.
        Refused = "refused",
    }
}

impl CallResult {
    #[inline]
    pub(crate) fn of(record: &RequestRecord) -> Self {
        if let Some(error) = record.error {
            if is_refusal(error) {
                return Self::Refused;
            }
            if record.method.is_none() && has_reached_no_program(error) {
                return Self::Failed;
            }
        }
        if status(record) >= 500 {
            return Self::Failed;
        }

        let is_cancelled = record.error == Some(ErrorCode::Cancelled) && record.status == ErrorCode::Cancelled.status();
        match record.delivery {
            Delivery::Stream(_) | Delivery::LongPoll => Self::Stream,
            Delivery::Stalled => Self::Abandoned,
            Delivery::Ordinary if is_cancelled => Self::Abandoned,
            Delivery::Ordinary => Self::Served,
        }
    }

    pub(crate) const fn is_success(self) -> bool {
        matches!(self, Self::Served | Self::Stream)
    }
}

/// Records a gRPC stream that reached its deadline as cancelled, not as failed.
///
/// Clients limit a stream with a deadline. Whether client, mesh or server notices it first must not change the result.
pub(crate) fn end_stream_at_deadline(record: &mut RequestRecord) {
    let is_stream =
        record.protocol == Protocol::Grpc && matches!(record.delivery, Delivery::Stream(_) | Delivery::LongPoll);
    let is_deadline = record.error == Some(ErrorCode::Deadline)
        || record.grpc_status.map(Outcome::from_grpc_status) == Some(Outcome::TimedOut);

    if is_stream && is_deadline {
        record.error = Some(ErrorCode::Cancelled);
        record.grpc_status = None;
        record.status = record.status.min(ErrorCode::Cancelled.status());
    }
}

const fn is_refusal(error: ErrorCode) -> bool {
    matches!(error, ErrorCode::Denied | ErrorCode::Refused | ErrorCode::Quota)
}

fn has_reached_no_program(error: ErrorCode) -> bool {
    error.status() >= 500 && (error.processed() == Processed::No || error == ErrorCode::TryTimeout)
}

/// The status that metrics count. It differs from the status on the wire for a gRPC error and for a response that broke
/// off, which were both sent with a success status.
pub(crate) fn status(record: &RequestRecord) -> u16 {
    match (record.grpc_status, record.error) {
        (None | Some(1..), Some(error)) if (error.status() >= 500 || is_refusal(error)) && record.status >= 200 => {
            error.status()
        }
        (None | Some(0), _) => record.status,
        (Some(status), _) if Outcome::from_grpc_status(status).is_served() => 400,
        (Some(_), _) => 500,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::testing::record;

    #[test]
    fn result_is_what_the_caller_experienced() {
        use CallResult::{Abandoned, Failed, Refused, Served, Stream};
        use Delivery::{LongPoll, Ordinary, Stalled};
        use ErrorCode::{Cancelled, Denied, Fault, Quota, UpstreamReset};

        let streamed = Delivery::Stream(std::time::Duration::ZERO);
        for (delivery, status, error, expected) in [
            (Ordinary, 404, None, Served),
            (Ordinary, 429, None, Served),
            (streamed, 200, Some(Cancelled), Stream),
            (streamed, 101, Some(UpstreamReset), Stream),
            (LongPoll, Cancelled.status(), Some(Cancelled), Stream),
            (LongPoll, 503, None, Failed),
            (Ordinary, 503, None, Failed),
            (Ordinary, 429, Some(Fault), Failed),
            (Ordinary, 200, Some(UpstreamReset), Failed),
            (streamed, 200, Some(UpstreamReset), Failed),
            (Ordinary, Cancelled.status(), Some(Cancelled), Abandoned),
            (Stalled, 200, Some(Cancelled), Abandoned),
            (Ordinary, 429, Some(Quota), Refused),
            (Ordinary, 403, Some(Denied), Refused),
        ] {
            let record = RequestRecord { delivery, status, error, ..record() };
            assert_eq!(CallResult::of(&record), expected, "{delivery:?} {status} {error:?}");
        }
    }

    #[test]
    fn deadline_ends_a_grpc_stream_but_fails_a_unary_call() {
        for (delivery, expected) in [(Delivery::LongPoll, CallResult::Stream), (Delivery::Ordinary, CallResult::Failed)]
        {
            let mut record = RequestRecord {
                protocol: Protocol::Grpc,
                delivery,
                status: 504,
                error: Some(ErrorCode::Deadline),
                ..record()
            };
            end_stream_at_deadline(&mut record);

            assert_eq!(CallResult::of(&record), expected);
        }
    }
}
