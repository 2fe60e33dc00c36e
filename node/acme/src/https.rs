//! The HTTP client of one order.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{HOST, RETRY_AFTER};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use parking_lot::Mutex;
use starling_connection::edge::{EdgeClient, EdgeProtocol};
use starling_host::dial;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response, in bytes.
const MAX_BODY: usize = 1 << 20;
/// Upper limit for `Retry-After`: the period of the longest rate limit of Let's Encrypt.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(7 * 24);

#[derive(Clone)]
pub(crate) struct Https {
    /// File with the trusted root certificates; `None` for the system roots.
    roots: Option<PathBuf>,
    /// `Retry-After` of the last response. The errors of `instant_acme` lack this header.
    retry_after: Arc<Mutex<Option<Duration>>>,
    /// Whether the last response had status 429 or 5xx. The errors of `instant_acme` lack the status, unless the body
    /// repeats it.
    was_unavailable: Arc<AtomicBool>,
}

impl Https {
    pub(crate) fn new(roots: Option<PathBuf>) -> Self {
        Self { roots, retry_after: Arc::default(), was_unavailable: Arc::default() }
    }

    /// The wait that the last response has asked for.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        *self.retry_after.lock()
    }

    /// Whether the last response had status 429 or 5xx, which says nothing about the request.
    pub(crate) fn was_unavailable(&self) -> bool {
        self.was_unavailable.load(Relaxed)
    }

    async fn send(self, mut request: Request<BodyWrapper<Bytes>>) -> anyhow::Result<Response<Full<Bytes>>> {
        let url = request.uri().clone();
        ensure!(url.scheme_str() == Some("https"), "it is not an HTTPS URL");
        let authority = url.authority().context("it has no host")?;
        request.headers_mut().insert(HOST, authority.as_str().parse()?);
        *request.uri_mut() = url.path_and_query().cloned().map_or_default(Uri::from);

        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let stream = dial::connect_local_by_name(&host, url.port_u16().unwrap_or(443)).await?;
        let roots = self.roots;
        let tls = tokio::task::spawn_blocking(move || EdgeClient::load(&host, roots.as_deref(), EdgeProtocol::Http1));
        let stream = tls.await??.connect(stream).await?;

        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let exchange = async move {
            let (head, body) = sender.send_request(request).await?.into_parts();
            let header = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok());
            *self.retry_after.lock() = header.and_then(|text| read_retry_after(text, SystemTime::now()));
            let is_unavailable = head.status == StatusCode::TOO_MANY_REQUESTS || head.status.is_server_error();
            self.was_unavailable.store(is_unavailable, Relaxed);

            let body = Limited::new(body, MAX_BODY).collect().await.map_err(anyhow::Error::from_boxed)?;
            Ok(Response::from_parts(head, Full::new(body.to_bytes())))
        };
        tokio::join!(exchange, connection).0
    }
}

impl HttpClient for Https {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let url = request.uri().clone();
        let sending = tokio::time::timeout(REQUEST_TIMEOUT, self.clone().send(request));

        Box::pin(async move {
            match sending.await.unwrap_or_else(|_| Err(anyhow!("no response"))) {
                Ok(response) => Ok(response.into()),
                Err(error) => Err(Error::Other(format!("{url}: {error:#}").into())),
            }
        })
    }
}

/// Reads seconds or a date (RFC 9110, section 10.2.3).
fn read_retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    let wait = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(now).ok()?,
    };
    Some(wait.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_or_a_date() {
        let read = |text| read_retry_after(text, SystemTime::UNIX_EPOCH);

        assert_eq!(read("120"), Some(Duration::from_mins(2)));
        assert_eq!(read("Thu, 01 Jan 1970 01:00:00 GMT"), Some(Duration::from_hours(1)));
        assert_eq!(read("99999999999"), Some(MAX_RETRY_AFTER));
        assert_eq!(read("soon"), None);
    }
}
