//! The HTTP server and its routes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, ORIGIN, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::Error;
use crate::proxy::{Listener, Proxies};

/// The release of Toxiproxy that `/version` reports. Clients choose request methods by it.
const API_VERSION: &str = "2.11.0";
const MAX_BODY_BYTES: usize = 1 << 20;
/// Also limits the time that a kept-alive connection stays idle.
const HEADER_TIMEOUT: Duration = Duration::from_mins(1);

/// The Toxiproxy API and its proxies.
pub struct Server {
    listener: Listener,
    /// An asynchronous lock: it is held while a proxy binds or releases its port.
    proxies: Arc<Mutex<Proxies>>,
}

impl Server {
    /// Binds the address of the API. The error for a port in use names the process that has it.
    pub async fn bind(address: SocketAddr) -> Result<Self, Error> {
        Ok(Self { listener: Listener::bind(address).await?, proxies: Arc::default() })
    }

    /// The bound address, with the chosen port if port 0 was given.
    pub fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Starts the proxies of a JSON array, as in `POST /populate` and the file of `toxiproxy-server -config`.
    pub async fn populate(&self, json: &[u8]) -> Result<(), Error> {
        self.proxies.lock().await.populate(parse(json)?).await.map(drop)
    }

    /// Serves the API and never returns. Dropping the future closes all listeners and connections.
    pub async fn run(self) {
        let Self { listener, proxies } = self;
        let serve = listener.serve(move |stream| {
            let proxies = proxies.clone();
            let service = service_fn(move |request| respond(proxies.clone(), request));
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .half_close(true)
                .serve_connection(TokioIo::new(stream), service)
        });
        serve.await;
    }
}

async fn respond(proxies: Arc<Mutex<Proxies>>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
    let (status, body) = route(&proxies, request).await.unwrap_or_else(|error| {
        (error.status(), json!({ "error": error.to_string(), "status": error.status().as_u16() }))
    });

    let mut response = Response::new(Full::default());
    *response.status_mut() = status;
    if status != StatusCode::NO_CONTENT {
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        *response.body_mut() = body.to_string().into();
    }
    Ok(response)
}

async fn route(proxies: &Mutex<Proxies>, request: Request<Incoming>) -> Result<(StatusCode, Value), Error> {
    let (head, body) = request.into_parts();
    if is_from_browser(&head.headers) {
        return Err(Error::Browser);
    }

    // Clients send JSON with any Content-Type, and curl's default is that of a form.
    let body = match Limited::new(body, MAX_BODY_BYTES).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => return Err(Error::BodyTooLarge(MAX_BODY_BYTES)),
        Err(error) => return Err(Error::BadBody(error.to_string())),
    };

    let segments = head.uri.path().split('/').filter(|segment| !segment.is_empty());
    let segments: Vec<_> = segments.map(|segment| percent_decode_str(segment).decode_utf8_lossy()).collect();
    let path: Vec<&str> = segments.iter().map(AsRef::as_ref).collect();

    let ok = |body| (StatusCode::OK, body);
    let created = |body| (StatusCode::CREATED, body);
    let no_content = |()| (StatusCode::NO_CONTENT, Value::Null);
    let mut proxies = proxies.lock().await;
    Ok(match (head.method.as_str(), &path[..]) {
        ("GET", ["version"]) => ok(json!({ "version": API_VERSION })),
        ("POST", ["reset"]) => no_content(proxies.reset().await?),
        ("POST", ["populate"]) => created(json!({ "proxies": proxies.populate(parse(&body)?).await? })),
        ("GET", ["proxies"]) => ok(proxies.describe()),
        ("POST", ["proxies"]) => created(proxies.create(parse(&body)?).await?.describe()),
        ("GET", ["proxies", proxy]) => ok(proxies.get(proxy)?.describe()),
        ("POST" | "PATCH", ["proxies", proxy]) => ok(proxies.get(proxy)?.update(parse(&body)?).await?.describe()),
        ("DELETE", ["proxies", proxy]) => no_content(proxies.delete(proxy).await?),
        ("GET", ["proxies", proxy, "toxics"]) => ok(json!(proxies.get(proxy)?.toxics())),
        ("POST", ["proxies", proxy, "toxics"]) => ok(json!(proxies.get(proxy)?.add_toxic(parse(&body)?)?)),
        ("GET", ["proxies", proxy, "toxics", toxic]) => ok(json!(proxies.get(proxy)?.toxic(toxic)?)),
        ("POST" | "PATCH", ["proxies", proxy, "toxics", toxic]) => {
            ok(json!(proxies.get(proxy)?.update_toxic(toxic, parse(&body)?)?))
        }
        ("DELETE", ["proxies", proxy, "toxics", toxic]) => no_content(proxies.get(proxy)?.delete_toxic(toxic)?),
        (
            _,
            ["version" | "reset" | "populate" | "proxies"]
            | ["proxies", _]
            | ["proxies", _, "toxics"]
            | ["proxies", _, "toxics", _],
        ) => return Err(Error::MethodNotAllowed),
        _ => return Err(Error::RouteNotFound),
    })
}

/// Whether a browser sent the request. The API has no login, so it refuses browsers: any web page could otherwise open a
/// proxy into the user's network.
fn is_from_browser(headers: &HeaderMap) -> bool {
    headers.contains_key(ORIGIN) || headers.get(USER_AGENT).is_some_and(|name| name.as_bytes().starts_with(b"Mozilla/"))
}

/// Parses `body` by the rules of Go's decoder, which Toxiproxy's clients rely on: keys match in any case, and `null` is
/// the same as an absent key.
fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    Ok(serde_json::from_value(normalize(serde_json::from_slice(body)?))?)
}

/// Puts keys in lower case and removes `null` fields. The recursion is bounded, because the parser limits the depth to 128.
fn normalize(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(normalize).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| (key.to_ascii_lowercase(), normalize(value)))
            .collect(),
        scalar => scalar,
    }
}
