//! Responses that a filter or a fault gives in place of a backend.

use http::header::{CONTENT_LENGTH, LOCATION};
use http::{HeaderMap, HeaderValue};
use starling_http::Failure;
use starling_http::error_response::ErrorFormat;
use starling_telemetry::RequestObserver;

use crate::outbound::call::Call;
use crate::outbound::response::{ClientResponse, ProxyResponse};

pub(super) enum OwnResponse {
    Error(Failure),
    /// An error with the status of a fault.
    Abort(Failure, http::StatusCode),
    Redirect(http::StatusCode, HeaderValue),
    Reset(Failure),
}

impl OwnResponse {
    pub(super) fn respond(self, call: &Call<'_>, mut observer: RequestObserver) -> ProxyResponse {
        match self {
            Self::Error(failure) => call.fail(observer, &failure),
            Self::Abort(failure, _) if call.error_format == ErrorFormat::Grpc => call.fail(observer, &failure),
            Self::Abort(failure, status) => {
                observer.on_status(status);
                let mut response = call.fail(observer, &failure);
                if let ProxyResponse::Complete(response) = &mut response {
                    response.head.status = status;
                }
                response
            }
            Self::Redirect(status, location) => {
                observer.on_status(status);
                observer.on_done();
                let headers = HeaderMap::from_iter([(LOCATION, location), (CONTENT_LENGTH, 0.into())]);
                ProxyResponse::Complete(ClientResponse::generated(status, &headers, None))
            }
            Self::Reset(failure) => {
                observer.fail(failure.code, &failure);
                ProxyResponse::Reset
            }
        }
    }
}
