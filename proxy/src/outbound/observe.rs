use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::Version;
use http::request::Parts;
use http::uri::PathAndQuery;
use starling_http::error_response::ErrorFormat;
use starling_proto::{Protocol, ServiceName};
use starling_telemetry::{Direction, Peer, RequestObserver, RequestRecord, Telemetry};

use super::Caller;

/// Observes an HTTP request of a local program.
pub(super) fn request(
    telemetry: &Arc<Telemetry>,
    to: &ServiceName,
    parts: &Parts,
    caller: &Caller,
    started: Instant,
) -> RequestObserver {
    let protocol = match (ErrorFormat::from_headers(&parts.headers), parts.version) {
        (ErrorFormat::Grpc, _) => Protocol::Grpc,
        (ErrorFormat::Http, Version::HTTP_2) => Protocol::Http2,
        (ErrorFormat::Http, _) => Protocol::Http,
    };
    let target = parts.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let record = RequestRecord {
        method: Some(parts.method.clone()),
        target: Bytes::copy_from_slice(target.as_bytes()),
        ..record(to, caller, protocol)
    };
    RequestObserver::new(telemetry, record, started)
}

/// A request or connection of a local program, without results.
pub(super) fn record(to: &ServiceName, caller: &Caller, protocol: Protocol) -> RequestRecord {
    RequestRecord {
        peer: caller.peer.map_or(Peer::Unknown, Peer::Local),
        ..RequestRecord::new(Direction::Outbound, protocol, caller.source.clone(), to.clone())
    }
}
