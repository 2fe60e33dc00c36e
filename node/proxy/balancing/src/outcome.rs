use starling_proto::ErrorCode;

/// Result of one attempt, as far as it concerns the endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The endpoint responded: the latency counts, and consecutive failures are reset.
    Success,
    /// The endpoint rejected the request, as with 404. That is no failure, but says nothing about its speed.
    ClientError,
    /// The endpoint failed: counts as a penalty latency and towards ejection.
    Failure,
    /// No response within the caller's timeout. The wait may raise the latency estimate; it counts as a failure only if
    /// it was many times the usual latency, or if the endpoint responded to no other request either.
    TimedOut,
    /// No response yet when the response to the hedged duplicate arrived. The endpoint must be stalled for longer than
    /// with [`Self::TimedOut`] to be avoided, since 5 % of requests exceed the p95 anywhere.
    LostHedge,
    /// A request without a deadline was cancelled, such as a long poll. Counts only if the endpoint responded to no
    /// other request meanwhile.
    Abandoned,
    /// Not the endpoint's fault: an error of the caller or of the mesh.
    Neutral,
}

impl Outcome {
    /// Whether the program has responded without a failure of its own.
    #[must_use]
    pub const fn is_served(self) -> bool {
        matches!(self, Self::Success | Self::ClientError)
    }

    /// By HTTP status: 5xx is a failure, except 501 and 505, which concern the request.
    #[must_use]
    pub const fn from_http_status(status: u16) -> Self {
        match status {
            400..=499 => Self::ClientError,
            501 | 505 => Self::Neutral,
            500..=599 => Self::Failure,
            _ => Self::Success,
        }
    }

    /// By gRPC status, if the response has one, else by HTTP status.
    #[must_use]
    pub fn from_response(status: u16, of_grpc: Option<u16>) -> Self {
        of_grpc.map_or_else(|| Self::from_http_status(status), Self::from_grpc_status)
    }

    /// By gRPC status.
    #[must_use]
    pub const fn from_grpc_status(status: u16) -> Self {
        const OK: u16 = 0;
        const UNKNOWN: u16 = 2;
        const DEADLINE_EXCEEDED: u16 = 4;
        const INTERNAL: u16 = 13;
        const UNAVAILABLE: u16 = 14;
        const DATA_LOSS: u16 = 15;
        match status {
            UNKNOWN | INTERNAL | UNAVAILABLE | DATA_LOSS => Self::Failure,
            DEADLINE_EXCEEDED => Self::TimedOut,
            OK => Self::Success,
            _ => Self::ClientError,
        }
    }

    /// By error code of the mesh.
    #[must_use]
    pub const fn from_error(error: ErrorCode) -> Self {
        if is_same_at_every_endpoint(error) {
            return Self::Neutral;
        }

        match error {
            // A busy endpoint is not failing: its load report shows the limit.
            ErrorCode::Overloaded | ErrorCode::Internal => Self::Neutral,
            ErrorCode::Deadline | ErrorCode::Cancelled => Self::TimedOut,
            _ => Self::Failure,
        }
    }
}

/// Whether the error concerns the request, its caller or the mesh as a whole.
pub(crate) const fn is_same_at_every_endpoint(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::BadRequest
            | ErrorCode::HeaderTooLarge
            | ErrorCode::NotAMeshName
            | ErrorCode::NoRoute
            | ErrorCode::NoBackend
            | ErrorCode::Fault
            | ErrorCode::NoSuchService
            | ErrorCode::NoEndpoint
            | ErrorCode::Refused
            | ErrorCode::Denied
            | ErrorCode::Quota
            | ErrorCode::Revoked
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_status_decides_whether_the_endpoint_failed() {
        for (status, outcome) in [
            (0, Outcome::Success),
            (200, Outcome::Success),
            (304, Outcome::Success),
            (404, Outcome::ClientError),
            (429, Outcome::ClientError),
            (500, Outcome::Failure),
            (501, Outcome::Neutral),
            (503, Outcome::Failure),
            (505, Outcome::Neutral),
            (599, Outcome::Failure),
            (600, Outcome::Success),
        ] {
            assert_eq!(Outcome::from_http_status(status), outcome, "{status}");
        }
    }

    #[test]
    fn grpc_status_decides_whether_the_endpoint_failed() {
        for (status, outcome) in [
            (0, Outcome::Success),
            (2, Outcome::Failure),
            (4, Outcome::TimedOut),
            (5, Outcome::ClientError),
            (7, Outcome::ClientError),
            (12, Outcome::ClientError),
            (14, Outcome::Failure),
            (99, Outcome::ClientError),
        ] {
            assert_eq!(Outcome::from_grpc_status(status), outcome, "{status}");
        }
    }

    #[test]
    fn caller_errors_do_not_count_against_the_endpoint() {
        use ErrorCode as E;
        let unrelated = [
            E::BadRequest,
            E::HeaderTooLarge,
            E::NotAMeshName,
            E::NoRoute,
            E::NoSuchService,
            E::NoEndpoint,
            E::Refused,
            E::Denied,
            E::Quota,
            E::Revoked,
            E::NoBackend,
            E::Fault,
            E::Overloaded,
            E::Internal,
        ];
        for error in ErrorCode::ALL {
            let expected = match error {
                E::Deadline | E::Cancelled => Outcome::TimedOut,
                error if unrelated.contains(error) => Outcome::Neutral,
                _ => Outcome::Failure,
            };
            assert_eq!(Outcome::from_error(*error), expected, "{error}");
        }
    }
}
