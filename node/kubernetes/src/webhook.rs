//! The admission webhook that adds sidecars to new pods, and keeps other labelled pods off nodes without an agent.
//!
//! Each replica makes a certificate of its own, and adds it to the `caBundle` of the webhook's configuration. So no key
//! leaves a pod, and the chart renders the same each time.

mod guard;
mod headroom;
mod ingress;
mod injection;
mod nodes;
mod placement;
mod queries;
mod retired_agents;
mod spread;
mod startup_taint;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::post;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use kube::api::{DynamicObject, PostParams};
use serde_json::Value;
use starling_connection::edge::{EdgeProtocol, EdgeServer};
use starling_host::accept::next_connection;
use starling_host::task::spawn;
use starling_identity::{ca, certificate_end};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};

use self::ingress::IngressSource;
use self::injection::Injector;
use self::placement::Placement;
use self::queries::QueryServer;
use crate::api::{self, Cluster, Kind, Mirror};
use crate::settings::Settings;
use crate::sidecar::{Sidecar, protocol};

const CONFIGURATION: Kind = ("admissionregistration.k8s.io", "v1", "MutatingWebhookConfiguration");
/// Name of the configuration and of the Service.
const NAME: &str = "starling-webhook";
const LIFETIME: Duration = Duration::from_hours(90 * 24);
const RENEW_AFTER: Duration = Duration::from_hours(30 * 24);
/// Maximum number of certificates in the bundle. A replica whose certificate is dropped adds it again.
const MAX_CERTIFICATES: usize = 16;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time for the API servers to read a new bundle.
const PROPAGATION_TIME: Duration = Duration::from_secs(1);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a request, in bytes. The API server accepts objects of 3 MiB.
const MAX_REQUEST: usize = 4 << 20;
const MAX_CONNECTIONS: usize = 256;

/// Serves until an error. The port opens when the API server can use it.
pub async fn run(sidecar: Sidecar, port: u16, settings: Settings, startup_taint: Option<String>) -> anyhow::Result<()> {
    let cluster = Cluster::connect()?;
    let mut services = api::mirror(cluster.api(api::SERVICE, None), "", "");
    let mut bundle = Bundle::new(&cluster);
    let (certificate, tls) = bundle.new_certificate().await?;
    services.wait_for(|services| services.objects.is_some()).await?;

    let ingress = Box::pin(IngressSource::start(&cluster, settings.network_policies)).await?;
    let injector = Arc::new(Injector { cluster: cluster.clone(), sidecar, services, ingress });
    let queries = QueryServer::new(Arc::clone(&injector), settings.capture_addresses).await?;
    let listener = crate::gateway::listen(protocol::PORT).await.context("cannot listen for sidecars")?;
    spawn(queries.run(listener));

    let placement = Placement::new(&cluster).await?;
    if let Some(key) = startup_taint {
        spawn(startup_taint::remove_from_ready_nodes(cluster.clone(), placement.clone(), key));
    }

    spawn(retired_agents::release(cluster.clone(), placement.agents.clone()));
    spawn(spread::keep_apart(cluster.clone()));

    let place = post(placement::review).with_state(placement);
    let router = Router::new()
        .route("/inject", post(injection::review))
        .route("/place", place)
        .route("/headroom", post(headroom::review).with_state(cluster.clone()))
        .layer(DefaultBodyLimit::max(MAX_REQUEST));
    let listener = crate::gateway::listen(port).await.with_context(|| format!("cannot listen on port {port}"))?;
    tracing::info!(port, "ready");
    spawn(guard::keep_armed(cluster.clone(), bundle.api.clone(), NAME));
    tokio::select! {
        () = accept(listener, &tls, router.with_state(injector)) => Ok(()),
        result = bundle.keep(certificate, &tls) => result,
    }
}

async fn accept(listener: TcpListener, tls: &EdgeServer, router: Router) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let stream = next_connection(&listener, "the webhook").await;
        let tls = tls.clone();
        let service = TowerToHyperService::new(router.clone());
        spawn(async move {
            if let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await {
                let mut server = hyper::server::conn::http1::Builder::new();
                let _ = server.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service).await;
            }
            drop(permit);
        });
    }
}

/// The `caBundle` of the configuration.
struct Bundle {
    api: kube::Api<DynamicObject>,
    changes: watch::Receiver<Mirror<Value>>,
    host: String,
}

impl Bundle {
    fn new(cluster: &Cluster) -> Self {
        let api = cluster.api(CONFIGURATION, None);
        let changes = api::mirror(api.clone(), &format!("metadata.name={NAME}"), "");
        Self { api, changes, host: format!("{NAME}.{}.svc", cluster.namespace()) }
    }

    /// Returns when the API server trusts the certificate.
    async fn new_certificate(&mut self) -> anyhow::Result<(String, EdgeServer)> {
        let (certificate, key) = ca::self_signed(&self.host, LIFETIME)?;
        let dir = tempfile::tempdir()?;
        let files = (dir.path().join("tls.crt"), dir.path().join("tls.key"));
        std::fs::write(&files.0, &certificate).and_then(|()| std::fs::write(&files.1, key))?;
        let server = EdgeServer::load(&[files], EdgeProtocol::Http1)?;

        self.add(&certificate).await;
        tokio::time::sleep(PROPAGATION_TIME).await;
        Ok((certificate, server))
    }

    /// Renews the certificate, and adds it again when a deployment tool has replaced the configuration.
    async fn keep(mut self, mut certificate: String, tls: &EdgeServer) -> anyhow::Result<()> {
        let mut renewals = tokio::time::interval_at(tokio::time::Instant::now() + RENEW_AFTER, RENEW_AFTER);
        loop {
            tokio::select! {
                Ok(()) = self.changes.changed() => self.add(&certificate).await,
                _ = renewals.tick() => {
                    let renewed;
                    (certificate, renewed) = self.new_certificate().await?;
                    tls.adopt(&renewed);
                }
            }
        }
    }

    async fn add(&self, certificate: &str) {
        // A conflict means that another replica has written first.
        while let Err(error) = self.try_add(certificate).await {
            tracing::warn!(%error, "cannot add the certificate to the MutatingWebhookConfiguration {NAME} yet");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn try_add(&self, certificate: &str) -> kube::Result<()> {
        let mut configuration = self.api.get(NAME).await?;
        let mut has_changed = false;
        for webhook in configuration.data["webhooks"].as_array_mut().into_iter().flatten() {
            let bundle = &mut webhook["clientConfig"]["caBundle"];
            let text = BASE64_STANDARD.decode(bundle.as_str().unwrap_or_default()).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            if !text.contains(certificate) {
                *bundle = BASE64_STANDARD.encode(with_certificate(&text, certificate)).into();
                has_changed = true;
            }
        }
        if has_changed {
            self.api.replace(NAME, &PostParams::default(), &configuration).await?;
        }
        Ok(())
    }
}

/// The newest certificates of a bundle that have not expired, and one more.
fn with_certificate(bundle: &str, certificate: &str) -> String {
    let is_valid = |pem: &&str| certificate_end(pem).is_some_and(|end| end > SystemTime::now());
    let valid: Vec<_> = bundle.split_inclusive("-----END CERTIFICATE-----\n").filter(is_valid).collect();
    valid[valid.len().saturating_sub(MAX_CERTIFICATES - 1)..].concat() + certificate
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_keeps_the_newest_valid_certificates() {
        let new = |lifetime| ca::self_signed("webhook.svc", lifetime).unwrap().0;
        let valid: Vec<_> = (0..=MAX_CERTIFICATES).map(|_| new(LIFETIME)).collect();
        assert_eq!(with_certificate(&(new(Duration::ZERO) + &valid[0]), &valid[1]), valid[..2].concat());
        let (last, earlier) = valid.split_last().unwrap();
        assert_eq!(with_certificate(&earlier.concat(), last), valid[1..].concat());
    }
}
