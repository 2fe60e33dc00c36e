//! Translates the errors beyond an importing gateway. Callers retry and fail over by the error code, and take each
//! code to be about the gateway itself.

use starling_proto::ErrorCode;
use starling_proto::error_code::Processed;

/// The code for a request that was sent, and may still run in the other mesh.
pub(crate) fn for_lost_request(method: &str, is_repeatable: bool) -> ErrorCode {
    // After `ConnectionLost`, a caller of 0.5.0 would repeat a PUT or DELETE that may still be running, so those get the
    // final code `Deadline`. Other calls must not get it, because gRPC clients do not reconnect after that code.
    let may_overtake_itself = matches!(method, "PUT" | "DELETE") && !is_repeatable;
    if may_overtake_itself { ErrorCode::Deadline } else { ErrorCode::ConnectionLost }
}
starling_proto::until_protocol!(
    6,
    "replace `for_lost_request` with `ConnectionLost`, and delete `Import::is_repeatable`"
);

/// Translates an error that the other mesh sent in place of a response. `if_lost`, from [`for_lost_request`], replaces the
/// other codes after which the request may have been processed.
pub(crate) const fn before_response(code: ErrorCode, if_lost: ErrorCode) -> ErrorCode {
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
        _ => if_lost,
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
            for method in ["GET", "PUT"] {
                assert_eq!(
                    before_response(code, for_lost_request(method, false)).processed(),
                    code.processed(),
                    "{code}"
                );
            }
            assert_eq!(during_response(code).processed(), Processed::Maybe, "{code}");
        }
    }

    #[test]
    fn unavailable_mesh_lets_the_caller_fail_over() {
        for code in [ErrorCode::NoEndpoint, ErrorCode::NoSuchService, ErrorCode::Revoked, ErrorCode::Draining] {
            assert_eq!(before_response(code, ErrorCode::Deadline), ErrorCode::NotServedHere);
            assert_eq!(Outcome::from_error(before_response(code, ErrorCode::Deadline)), Outcome::Failure);
        }
    }

    #[test]
    fn lost_request_gets_a_final_code_only_if_its_caller_would_repeat_it_too_early() {
        for method in ["GET", "POST", "PATCH"] {
            assert_eq!(for_lost_request(method, false), ErrorCode::ConnectionLost, "{method}");
        }
        for method in ["PUT", "DELETE"] {
            assert_eq!(for_lost_request(method, false), ErrorCode::Deadline, "{method}");
            assert_eq!(for_lost_request(method, true), ErrorCode::ConnectionLost, "{method}");
        }
    }
}
