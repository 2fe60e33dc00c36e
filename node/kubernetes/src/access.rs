//! Access to an agent from a machine that has only a kubeconfig. The API server runs a [relay](starling_admin::relay) in the agent's pod.

mod agents;
mod api_server;
mod kubeconfig;
mod session;

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use parking_lot::Mutex;
use starling_admin::{SharedSession, Tunnel, TunnelError, TunnelErrorKind};
use tokio::io::DuplexStream;
use tokio::time::Instant;

use self::agents::AgentPod;
use self::api_server::ApiServer;
use self::kubeconfig::KubeContext;
pub use self::kubeconfig::has_kubeconfig;
use self::session::PodSession;
use crate::bootstrap::ClusterTrust;
use crate::preview::ClusterState;

/// Maximum number of pods that are tried. A pod stays ready for a while after its node has failed.
const MAX_TRIED_PODS: usize = 3;
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// Selects a cluster and one of its agents.
#[derive(Debug, Clone)]
pub struct AccessOptions {
    /// The default is `KUBECONFIG`, or else `~/.kube/config`.
    pub kubeconfig: Option<PathBuf>,
    /// The default is the current context.
    pub context: Option<String>,
    /// Namespace of the Helm release, or of pods with a sidecar.
    pub namespace: String,
    /// Name of a Kubernetes node or a pod. The default is any ready agent.
    pub node: Option<String>,
    /// Maximum time for each request to the API server, and for the replacement of a lost agent.
    pub timeout: Duration,
}

impl AccessOptions {
    /// Reads a Secret of the namespace. `hint` applies if that is forbidden.
    pub async fn secret(&self, name: &str, hint: &str) -> Result<Option<serde_json::Value>, TunnelError> {
        self.log_in(self.load_context()?).await?.secret(name, hint).await
    }

    /// Reads the issuer and the keys of the cluster's pod tokens.
    pub async fn trust(&self) -> Result<ClusterTrust, TunnelError> {
        self.log_in(self.load_context()?).await?.trust().await
    }

    /// Reads the objects for a preview of labelling this namespace; `None` if there is no such namespace.
    pub async fn cluster_state(&self, namespace: &str) -> Result<Option<ClusterState>, TunnelError> {
        self.log_in(self.load_context()?).await?.cluster_state(namespace).await
    }

    fn load_context(&self) -> Result<KubeContext, TunnelError> {
        KubeContext::load(self.kubeconfig.clone(), self.context.clone())
    }

    async fn log_in(&self, context: KubeContext) -> Result<ApiServer, TunnelError> {
        ApiServer::log_in(context, self.namespace.clone(), self.timeout).await
    }
}

/// A tunnel to an agent of a cluster. It connects on first use, and again after it has lost the agent.
pub struct ClusterTunnel {
    dialer: Arc<Dialer>,
    session: SharedSession<PodSession>,
}

struct Dialer {
    options: AccessOptions,
    /// Read once, so that `kubectl config use-context` cannot move a running command to another cluster.
    context: OnceLock<Result<KubeContext, TunnelError>>,
    last_agent: Mutex<Option<AgentPod>>,
    announce: fn(&str),
}

impl ClusterTunnel {
    /// `announce` gets a description of the agent at the first connection, and after each move to another node.
    pub fn new(options: AccessOptions, announce: fn(&str)) -> Self {
        let dialer = Arc::new(Dialer { options, context: OnceLock::new(), last_agent: Mutex::default(), announce });
        Self { dialer: Arc::clone(&dialer), session: SharedSession::new(move || Arc::clone(&dialer).dial().boxed()) }
    }

    /// The seeds of the installation. They last longer than the address of the agent's pod or node.
    pub async fn seeds(&self) -> Result<Vec<String>, TunnelError> {
        Ok(self.session.get().await?.agent().seeds.clone())
    }
}

#[async_trait]
impl Tunnel for ClusterTunnel {
    async fn connect(&self) -> Result<DuplexStream, TunnelError> {
        self.session.connect().await
    }

    fn agent(&self) -> String {
        self.dialer.last_agent.lock().as_ref().map_or_default(ToString::to_string)
    }
}

impl fmt::Debug for ClusterTunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.dialer.options.fmt(f)
    }
}

impl Dialer {
    async fn dial(self: Arc<Self>) -> Result<Arc<PodSession>, TunnelError> {
        let context = self.context.get_or_init(|| self.options.load_context()).clone()?;
        let server = self.options.log_in(context).await?;

        let previous = self.last_agent.lock().as_ref().map(|agent| agent.name().to_owned());
        let session = match &previous {
            Some(name) => self.reconnect(&server, name).await?,
            None => open(&server, self.options.node.as_deref()).await?,
        };

        let agent = session.agent();
        if previous.as_deref() != Some(agent.name()) {
            (self.announce)(&format!("{agent}, context {}", server.context_name()));
        }
        *self.last_agent.lock() = Some(agent.clone());
        Ok(Arc::new(session))
    }

    /// Waits for the successor on the same node, because `tap` and `logs` follow the requests of that node.
    async fn reconnect(&self, server: &ApiServer, name: &str) -> Result<PodSession, TunnelError> {
        let started = Instant::now();
        while started.elapsed() < self.options.timeout {
            match open(server, Some(name)).await {
                Ok(session) => return Ok(session),
                Err(error) if error.kind == TunnelErrorKind::Unreachable => tokio::time::sleep(RECONNECT_DELAY).await,
                Err(_) => break,
            }
        }

        open(server, self.options.node.as_deref()).await
    }
}

/// A session with the first suitable agent that responds.
async fn open(server: &ApiServer, name: Option<&str>) -> Result<PodSession, TunnelError> {
    let mut candidates = agents::find(server, name).await?.into_iter().take(MAX_TRIED_PODS).peekable();
    loop {
        let agent = candidates.next().expect("`find` returns at least one agent");
        match PodSession::open(server, agent).await {
            Err(_) if candidates.peek().is_some() => {}
            result => return result,
        }
    }
}
