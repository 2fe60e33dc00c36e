//! Requests to the API server with the user's credentials, and the messages for their errors.

use std::error::Error;
use std::io::IsTerminal;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::Request;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{AttachParams, AttachedProcess, ListParams};
use kube::client::{AuthError, Body, ClientBuilder, ConfigExt};
use kube::config::ExecInteractiveMode;
use serde_json::Value;
use starling_admin::{TunnelError, TunnelErrorKind};
use tower::BoxError;

use super::kubeconfig::KubeContext;
use crate::api::Cluster;
use crate::bootstrap::ClusterTrust;
use crate::preview::ClusterState;

/// Size of the buffers for the standard streams of a command in a pod, in bytes.
const STREAM_BUFFER: usize = 64 << 10;
const PEM_BYTES_PER_LINE: usize = 48;
const LOGIN_HINT: &str = "log in to the cluster again, or get a new kubeconfig";

pub(super) struct ApiServer {
    client: kube::Client,
    context: KubeContext,
    pub(super) namespace: String,
    pub(super) timeout: Duration,
}

impl ApiServer {
    /// Runs the credential plugin, if there is one. That has no timeout, because it may wait for the user.
    pub(super) async fn log_in(
        context: KubeContext,
        namespace: String,
        timeout: Duration,
    ) -> Result<Self, TunnelError> {
        let config = context.config.clone();
        let client = tokio::task::spawn_blocking(|| build_client(config)).await;
        let client = client.map_err(|error| TunnelErrorKind::Failed.error(error.to_string(), ""))?;

        let client = client.map_err(|error| match error {
            kube::Error::Auth(error) => credential_error(&context, &error),
            error => TunnelErrorKind::Failed.error(format!("context {}: {error}", context.name), LOGIN_HINT),
        })?;
        Ok(Self { client, context, namespace, timeout })
    }

    pub(super) fn context_name(&self) -> &str {
        &self.context.name
    }

    /// The pods of a namespace, or of the cluster.
    pub(super) async fn pods(&self, namespace: Option<&str>, query: &ListParams) -> Result<Vec<Value>, TunnelError> {
        let path =
            namespace.map_or_else(|| "/api/v1/pods".to_owned(), |name| format!("/api/v1/namespaces/{name}/pods"));
        let list = async {
            let request = kube::core::Request::new(path).list(query).map_err(kube::Error::BuildRequest)?;
            self.client.request::<Value>(request).await
        };

        let mut list = self.call("list pods", &self.pod_rights(), list).await?;
        Ok(list.get_mut("items").and_then(Value::as_array_mut).map_or_default(std::mem::take))
    }

    /// Starts a command in a container, with all three standard streams.
    pub(super) async fn exec(
        &self,
        pod: &str,
        container: &str,
        command: &[&str],
    ) -> Result<AttachedProcess, TunnelError> {
        let streams = AttachParams::default()
            .container(container)
            .stdin(true)
            .max_stdin_buf_size(STREAM_BUFFER)
            .max_stdout_buf_size(STREAM_BUFFER)
            .max_stderr_buf_size(STREAM_BUFFER);

        let pods = kube::Api::<Pod>::namespaced(self.client.clone(), &self.namespace);
        self.call(&format!("connect to pod {pod}"), &self.pod_rights(), pods.exec(pod, command.to_vec(), &streams))
            .await
    }

    pub(super) async fn secret(&self, name: &str, rights: &str) -> Result<Option<Value>, TunnelError> {
        let get = async {
            let request = Request::get(format!("/api/v1/namespaces/{}/secrets/{name}", self.namespace));
            match self.client.request(request.body(Vec::new()).map_err(kube::Error::HttpError)?).await {
                Err(kube::Error::Api(status)) if status.is_not_found() => Ok(None),
                result => result.map(Some),
            }
        };
        self.call(&format!("read the Secret {name}"), rights, get).await
    }

    pub(super) async fn trust(&self) -> Result<ClusterTrust, TunnelError> {
        let discovery = self.discover("/.well-known/openid-configuration").await?;
        let Some(issuer) = discovery["issuer"].as_str() else {
            return Err(TunnelErrorKind::Failed.error("the cluster names no issuer", ""));
        };

        let roots = self.context.config.root_cert.as_ref();
        Ok(ClusterTrust {
            issuer: issuer.to_owned(),
            keys: Some(self.discover("/openid/v1/jwks").await?.to_string()),
            url: format!("{}/openid/v1/jwks", self.url()),
            url_ca: roots.map(|roots| roots.iter().map(|der| certificate_pem(der)).collect()),
            url_token_file: None,
        })
    }

    pub(super) async fn cluster_state(&self, namespace: &str) -> Result<Option<ClusterState>, TunnelError> {
        let cluster = Cluster::new(self.client.clone(), self.namespace.clone());
        let rights = "you need `list` on namespaces, pods, services and networkpolicies, as in the ClusterRole view";
        self.call("read the cluster", rights, Box::pin(ClusterState::read(&cluster, namespace))).await
    }

    async fn discover(&self, path: &str) -> Result<Value, TunnelError> {
        let get =
            async { self.client.request(Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?).await };
        self.call(&format!("read {path}"), "you need the ClusterRole system:service-account-issuer-discovery", get)
            .await
    }

    fn pod_rights(&self) -> String {
        format!(
            "you need `list` on pods, and `get` and `create` on pods/exec, in the namespace {}; --kube-namespace names another one",
            self.namespace
        )
    }

    fn url(&self) -> String {
        self.context.config.cluster_url.to_string().trim_end_matches('/').to_owned()
    }

    /// Awaits a request with a timeout, and explains its error. `rights` is the hint if the request is forbidden.
    async fn call<T>(
        &self,
        action: &str,
        rights: &str,
        request: impl Future<Output = kube::Result<T>>,
    ) -> Result<T, TunnelError> {
        let message =
            |cause: &str| format!("cannot {action} at {} (context {}): {cause}", self.url(), self.context.name);

        let Ok(result) = tokio::time::timeout(self.timeout, request).await else {
            let cause = format!("no response within {} s", self.timeout.as_secs_f64());
            return Err(TunnelErrorKind::Unreachable.error(message(&cause), "check the network, or raise --timeout"));
        };

        result.map_err(|error| match error {
            kube::Error::Api(status) => match status.code {
                401 => TunnelErrorKind::Denied.error(message("the credentials are invalid or expired"), LOGIN_HINT),
                403 => TunnelErrorKind::Denied.error(message(&status.message), rights),
                _ => TunnelErrorKind::Unreachable.error(message(&status.message), "check the cluster, and try again"),
            },
            kube::Error::UpgradeConnection(error) => {
                TunnelErrorKind::Failed.error(message(&error.to_string()), "a proxy on the way must allow WebSockets")
            }
            error => {
                let mut cause: &(dyn Error + 'static) = &error;
                while let Some(source) = cause.source() {
                    if let Some(error) = source.downcast_ref::<AuthError>() {
                        return credential_error(&self.context, error);
                    }
                    cause = source;
                }

                let hint = "check the network and the kubeconfig; --context names another cluster";
                TunnelErrorKind::Unreachable.error(message(&cause.to_string()), hint)
            }
        })
    }
}

fn build_client(mut config: kube::Config) -> kube::Result<kube::Client> {
    // Retries would hide the server's message behind a timeout.
    config.default_retry = false;

    // A plugin must not read the input of `starling apply -f -`.
    if let Some(plugin) = &mut config.auth_info.exec
        && !std::io::stdin().is_terminal()
    {
        plugin.interactive_mode = Some(ExecInteractiveMode::Never);
    }

    // kube's own builder runs a plugin three times. For a token, once is enough.
    let Some(authorization) = config.auth_layer()? else { return config.try_into() };
    config.auth_info.exec = None;
    let inner = kube::Client::try_from(config)?;
    let service = tower::service_fn(move |request: Request<Body>| {
        let inner = inner.clone();
        async move { inner.send(request).await.map_err(BoxError::from) }
    });
    Ok(ClientBuilder::new(service, "default").with_layer(&authorization).build())
}

/// Leaves out the plugin's stdout, which may hold a token.
fn credential_error(context: &KubeContext, error: &AuthError) -> TunnelError {
    let plugin = context.config.auth_info.exec.as_ref().and_then(|exec| exec.command.as_deref()).unwrap_or_default();
    let denied = |cause: &str, hint| TunnelErrorKind::Denied.error(format!("context {}: {cause}", context.name), hint);

    match error {
        AuthError::AuthExecStart(error) => {
            denied(&format!("cannot run the credential plugin {plugin}: {error}"), "install it on this machine")
        }
        AuthError::AuthExecRun { out, .. } => {
            let stderr = String::from_utf8_lossy(&out.stderr).replace('\n', " ");
            denied(format!("the credential plugin {plugin} failed ({}) {stderr}", out.status).trim_end(), LOGIN_HINT)
        }
        AuthError::AuthExecParse(_) => {
            denied(&format!("the credential plugin {plugin} printed no ExecCredential"), LOGIN_HINT)
        }
        error => denied(&error.to_string(), LOGIN_HINT),
    }
}

fn certificate_pem(der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(PEM_BYTES_PER_LINE).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}
