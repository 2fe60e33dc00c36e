//! Translates the errors beyond an importing gateway. Callers of all versions retry and fail over by the error code, and take each
//! code to be about the gateway itself.

use starling_proto::ErrorCode;
use starling_proto::error_code::Processed;

/// The code for the caller, in place of a response. `is_safe`: the call may run twice at the same time.
pub(crate) const fn before_response(code: ErrorCode, is_safe: bool) -> ErrorCode {
    match code {
        ErrorCode::BadRequest
        | ErrorCode::HeaderTooLarge
        | ErrorCode::Denied
        | ErrorCode::Quota
        | ErrorCode::Fault
        | ErrorCode::Overloaded
        | ErrorCode::NoRoute
        | ErrorCode::NoBackend
        | ErrorCode::UpstreamConnect
        | ErrorCode::UpstreamRefused
        | ErrorCode::UpstreamReset
        | ErrorCode::UpstreamProtocol
        | ErrorCode::TryTimeout
        | ErrorCode::Deadline => code,
        // `no-endpoint` would prevent a failover, and `draining` would retire the connection to this gateway.
        _ if matches!(code.processed(), Processed::No) => ErrorCode::NotServedHere,
        _ if is_safe => ErrorCode::ConnectionLost,
        // Callers would repeat a PUT that may still run. This code is final.
        _ => ErrorCode::Deadline,
    }
}

/// The code that resets a response which has begun.
pub(crate) const fn during_response(code: ErrorCode) -> ErrorCode {
    match code {
        ErrorCode::UpstreamReset | ErrorCode::UpstreamProtocol | ErrorCode::Deadline | ErrorCode::Cancelled => code,
        _ => ErrorCode::ConnectionLost,
    }
}

#[cfg(test)]
mod tests {
    use starling_balancing::Outcome;

    use super::*;

    #[test]
    fn translation_keeps_whether_a_request_may_have_run() {
        for &code in ErrorCode::ALL {
            for is_safe in [true, false] {
                assert_eq!(before_response(code, is_safe).processed(), code.processed(), "{code}");
            }
            assert_eq!(during_response(code).processed(), Processed::Maybe, "{code}");
        }
    }

    #[test]
    fn unavailable_mesh_lets_the_caller_fail_over() {
        for code in [ErrorCode::NoEndpoint, ErrorCode::NoSuchService, ErrorCode::Revoked, ErrorCode::Draining] {
            assert_eq!(before_response(code, false), ErrorCode::NotServedHere);
            assert_eq!(Outcome::from_error(before_response(code, false)), Outcome::Failure);
        }
    }

    #[test]
    fn lost_request_is_final_unless_it_is_safe() {
        assert_eq!(before_response(ErrorCode::ConnectionLost, true), ErrorCode::ConnectionLost);
        assert_eq!(before_response(ErrorCode::ConnectionLost, false), ErrorCode::Deadline);
    }
}
