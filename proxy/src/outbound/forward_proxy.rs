//! Duties of the HTTP proxy that a client has chosen (`http_proxy`). All other ways into the mesh are transparent, and have
//! none of them: nginx, for example, does not compress responses to requests with `Via`.

use http::header::{ALLOW, MAX_FORWARDS, PROXY_AUTHORIZATION, VIA};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, Version};

use super::response_body::ResponseBody;

/// Changes the headers of a request that the proxy forwards (RFC 9110, section 7.6). Returns the response instead if the
/// request is for the proxy itself.
pub(super) fn prepare(parts: &mut Parts) -> Option<Response<ResponseBody>> {
    let is_counted = [Method::OPTIONS, Method::TRACE].contains(&parts.method);
    let forwards = parts.headers.get(MAX_FORWARDS).filter(|_| is_counted);
    match forwards.and_then(|value| value.to_str().ok()?.parse::<u64>().ok()) {
        Some(0) => {
            let mut response = Response::new(ResponseBody::Generated(None));
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("OPTIONS"));
            // A reflected request could show credentials to a script.
            if parts.method == Method::TRACE {
                *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
            }
            return Some(response);
        }
        Some(forwards) => drop(parts.headers.insert(MAX_FORWARDS, (forwards - 1).into())),
        None => {}
    }
    // The credentials were for this proxy.
    parts.headers.remove(PROXY_AUTHORIZATION);
    let via = match parts.version {
        Version::HTTP_10 => "1.0 starling",
        Version::HTTP_2 => "2 starling",
        _ => "1.1 starling",
    };
    parts.headers.append(VIA, HeaderValue::from_static(via));
    None
}
