//! One run of the relay in an agent's pod.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use kube::api::AttachedProcess;
use starling_admin::relay::RelayClient;
use starling_admin::{Session, TunnelError, TunnelErrorKind};
use tokio::io::{AsyncReadExt, DuplexStream};

use super::agents::AgentPod;
use super::api_server::ApiServer;

/// Maximum length of the relay's error message, in bytes.
const MAX_STDERR: u64 = 1024;
/// A relay that has ended has already written its error message. A running relay writes none.
const STDERR_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct PodSession {
    agent: AgentPod,
    relay: RelayClient,
    timeout: Duration,
    is_lost: AtomicBool,
    /// Dropping the process ends the relay.
    process: AttachedProcess,
}

impl PodSession {
    /// Starts the relay, and checks that it reaches the agent.
    pub(super) async fn open(server: &ApiServer, agent: AgentPod) -> Result<Self, TunnelError> {
        let mut process = server.exec(&agent.pod, agent.container, &["starling", "k8s", "relay"]).await?;
        let stdout = process.stdout().expect("stdout is attached");
        let stdin = process.stdin().expect("stdin is attached");

        let relay = RelayClient::start(tokio::io::join(stdout, stdin)).await;
        let relay = relay.map_err(|error| unreachable(&agent, &error.to_string()))?;
        let mut session = Self { agent, relay, timeout: server.timeout, is_lost: AtomicBool::new(false), process };

        match session.connect().await {
            Ok(_) => Ok(session),
            Err(error) => Err(session.exit_error().await.unwrap_or(error)),
        }
    }

    pub(super) const fn agent(&self) -> &AgentPod {
        &self.agent
    }

    /// The error with which the relay has ended, if it has.
    async fn exit_error(&mut self) -> Option<TunnelError> {
        let mut stderr = self.process.stderr()?.take(MAX_STDERR);
        let mut text = String::new();
        tokio::time::timeout(STDERR_TIMEOUT, stderr.read_to_string(&mut text)).await.ok()?.ok()?;

        if text.is_empty() {
            // The runtime could not start the relay.
            text = self.process.take_status()?.await?.message?;
        }
        Some(unreachable(&self.agent, text.trim_end()))
    }
}

#[async_trait]
impl Session for PodSession {
    fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// After an error, the session is lost.
    async fn connect(&self) -> Result<DuplexStream, TunnelError> {
        let cause = match tokio::time::timeout(self.timeout, self.relay.connect()).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {} s", self.timeout.as_secs_f64()),
        };

        self.is_lost.store(true, Ordering::Relaxed);
        Err(unreachable(&self.agent, &cause))
    }
}

fn unreachable(agent: &AgentPod, cause: &str) -> TunnelError {
    let hint = "try again, or choose another agent with --kube-node";
    TunnelErrorKind::Unreachable.error(format!("no agent responds in {agent}: {cause}"), hint)
}
