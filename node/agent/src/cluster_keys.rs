//! The keys with which a Kubernetes cluster signs the tokens of its pods, for an enroller. Clusters replace them, some
//! every week, so they are downloaded when a pod joins.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use async_trait::async_trait;
use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST};
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use starling_config::Pods;
use starling_connection::edge::{EdgeClient, EdgeProtocol};
use starling_host::dial;
use starling_identity::ca;
use starling_membership::{PodRules, PodRulesSource};

/// Age at which downloaded keys are downloaded again, so that removed ones stop working.
const MAX_AGE: Duration = Duration::from_mins(5);
/// Minimum time between two downloads: everyone can send a token with an unknown key.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// A pod that joins waits for the download.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a key set, in bytes.
const MAX_SIZE: usize = 256 << 10;

/// `[identity.pods]`, with the last keys that were downloaded.
#[derive(Default)]
pub(crate) struct ClusterKeys {
    config: ArcSwapOption<Pods>,
    download: tokio::sync::Mutex<Option<Download>>,
}

struct Download {
    /// The configuration that was in effect for this download.
    config: Arc<Pods>,
    attempted: Instant,
    /// The last good result.
    key_set: Option<String>,
}

impl ClusterKeys {
    pub(crate) fn configure(&self, pods: Option<&Pods>) {
        if self.config.load().as_deref() != pods {
            self.config.store(pods.cloned().map(Arc::new));
        }
    }

    /// The last key set that was downloaded, after a new attempt if one is due. `is_outdated` makes it due after
    /// `MIN_INTERVAL` instead of `MAX_AGE`.
    async fn downloaded(&self, config: &Arc<Pods>, is_outdated: bool) -> Option<String> {
        let url = config.url.as_ref()?;
        let mut last = self.download.lock().await;
        last.take_if(|last| !Arc::ptr_eq(&last.config, config));

        let is_due = |last: &Download| {
            last.attempted.elapsed() >= if is_outdated || last.key_set.is_none() { MIN_INTERVAL } else { MAX_AGE }
        };
        if last.as_ref().is_none_or(is_due) {
            let result = tokio::time::timeout(
                TIMEOUT,
                download(url, config.url_ca.as_deref(), config.url_token_file.as_deref()),
            )
            .await;
            let key_set = result.unwrap_or_else(|_| Err("no response".into())).inspect_err(|error| {
                tracing::warn!(%url, %error, "cannot download the keys of the cluster; the known ones stay in use");
            });
            let key_set = key_set.ok().or_else(|| last.take()?.key_set);
            *last = Some(Download { config: Arc::clone(config), attempted: Instant::now(), key_set });
        }
        last.as_ref()?.key_set.clone()
    }
}

#[async_trait]
impl PodRulesSource for ClusterKeys {
    async fn rules(&self, is_outdated: bool) -> Option<PodRules> {
        let config = self.config.load_full()?;
        let from_file = || {
            let read = ca::read(config.jwks.as_ref()?);
            read.inspect_err(|error| tracing::error!(%error, "no pod can join")).ok()
        };
        let key_set = self.downloaded(&config, is_outdated).await.or_else(from_file).or_else(|| config.keys.clone());
        Some(pod_rules(&config, key_set))
    }

    fn rules_without_keys(&self) -> Option<PodRules> {
        self.config.load().as_deref().map(|config| pod_rules(config, None))
    }
}

fn pod_rules(config: &Pods, key_set: Option<String>) -> PodRules {
    let accounts = config.accounts.iter().map(|account| (account.name.clone(), account.services.clone()));
    PodRules { issuer: config.issuer.clone(), key_set, accounts: accounts.collect() }
}

/// Tries to download a cluster's keys without credentials. 403 counts as a success, because the chart grants the right.
///
/// # Errors
/// Why an enroller could not read this URL from here.
pub async fn check_key_url(url: &str, roots: Option<&str>) -> Result<(), String> {
    let url = url.parse::<Uri>().map_err(|error| error.to_string())?;
    match tokio::time::timeout(TIMEOUT, download(&url, roots, None)).await {
        Ok(Err(error)) if error.downcast_ref() != Some(&Refused(StatusCode::FORBIDDEN)) => Err(error.to_string()),
        Ok(_) => Ok(()),
        Err(_) => Err("no response".to_owned()),
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("status {0}")]
struct Refused(StatusCode);

async fn download(
    url: &Uri,
    roots: Option<&str>,
    token_file: Option<&Path>,
) -> Result<String, Box<dyn Error + Send + Sync>> {
    let authority = url.authority().ok_or("the URL has no host")?;
    let host = authority.host().trim_matches(['[', ']']);
    let tls = match roots {
        Some(roots) => EdgeClient::with_roots(host, roots, EdgeProtocol::Http1)?,
        None => EdgeClient::load(host, None, EdgeProtocol::Http1)?,
    };

    let mut request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()));
    if let Some(file) = token_file {
        request = request.header(AUTHORIZATION, format!("Bearer {}", ca::read(file)?.trim()));
    }
    let request = request.header(HOST, authority.as_str()).body(Empty::<Bytes>::new())?;

    let stream = tls.connect(dial::connect_local_by_name(host, url.port_u16().unwrap_or(443)).await?).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async move {
        let response = sender.send_request(request).await?;
        if !response.status().is_success() {
            return Err(Refused(response.status()).into());
        }
        let body = Limited::new(response.into_body(), MAX_SIZE).collect().await?.to_bytes();
        let key_set: serde_json::Value = serde_json::from_slice(&body)?;
        if key_set["keys"].is_array() { Ok(key_set.to_string()) } else { Err("the response is no JWKS".into()) }
    };
    tokio::join!(exchange, connection).0
}
