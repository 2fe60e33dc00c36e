//! The client of the admin API.

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Method, Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use starling_documents::{CALLS_PATH, CERTIFICATES_PATH, Signer, TRIALS_PATH};
use starling_history::{
    AttemptsReport, BreakdownReport, CallersReport, EventsReport, FaultsReport, LinkReport, StatsReport,
    TimelineReport, UsageReport,
};
use starling_proto::ServiceName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

use crate::breakdown::{BREAKDOWN_PATH, BreakdownQuery};
use crate::report::exposure::ExposureReport;
use crate::report::home::HomeReport;
use crate::report::identity::{
    DocumentsReport, EnrollerReport, GroupKeyReport, IdentityReport, KeyringReport, MissingMemberReport,
    SeenCertificateReport, TokenReport, TrialReport,
};
use crate::report::service::{EndpointReport, InstancePortReport, PodReport, ServiceReport};
use crate::report::{
    CallsReport, CheckReport, ErrorResponse, MemberReport, MembersReport, Registration, ReloadReport, RemoteNonce,
    RemoteRequest, RouteStatReport, ServiceChange, StatusReport, WhyReport,
};
use crate::tunnel::{Tunnel, TunnelError, TunnelErrorKind};

/// Maximum size of a response, in bytes. The ports of 55,000 instances take less than a tenth of it.
const MAX_RESPONSE: usize = 256 << 20;
const DOCUMENTS_PATH: &str = "/v1/documents";

/// Why a request to the agent failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No agent listens on the socket.
    #[error("no agent answers at {}: {reason}", path.display())]
    Unreachable {
        /// The socket.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The permissions of the socket deny access.
    #[error("{} may not be opened by this user", path.display())]
    Denied {
        /// The socket.
        path: PathBuf,
    },
    /// The tunnel reaches no agent. Unlike with [`Self::Unreachable`], a command must not go on as if none existed.
    #[error(transparent)]
    Tunnel(#[from] TunnelError),
    /// The request timed out.
    #[error("the agent did not respond within {} s", .0.as_secs_f64())]
    TimedOut(Duration),
    /// The response exceeds the limit.
    #[error("the response of the agent exceeds the limit of {} MiB", MAX_RESPONSE >> 20)]
    TooLarge,
    /// The requested object does not exist.
    #[error("{}", .0.error)]
    NotFound(ErrorResponse),
    /// The agent returned an error.
    #[error("the agent refused: {}", response.error)]
    Refused {
        /// HTTP status.
        status: StatusCode,
        /// Body of the response.
        response: ErrorResponse,
    },
    /// Other nodes can only be read.
    #[error("{0} can only be read from here")]
    ReadOnly(String),
    /// The response comes from another program, or from an agent of an incompatible release.
    #[error("cannot read the response of the agent at {}: {reason}", path.display())]
    Malformed {
        /// The socket.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
}

impl ClientError {
    /// Whether the agent is away, as during a restart.
    pub const fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Tunnel(TunnelError { kind: TunnelErrorKind::Unreachable, .. }))
    }
}

/// Sends requests to an agent over its Unix socket, each on a new connection.
#[derive(Clone)]
pub struct Client {
    transport: Transport,
    timeout: Duration,
    /// Another node to read from, and the administrator's key for it.
    remote: Option<(String, SharedSigner)>,
}

#[derive(Clone)]
enum Transport {
    Socket(PathBuf),
    Tunnel(Arc<dyn Tunnel>),
}

/// Key of an administrator.
pub type SharedSigner = Arc<dyn Signer + Send + Sync>;

impl Client {
    /// `path`: the agent's `admin.socket`. `timeout` applies to each request.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>, timeout: Duration) -> Self {
        Self { transport: Transport::Socket(path.into()), timeout, remote: None }
    }

    /// A client of an agent on another machine.
    #[must_use]
    pub fn through(tunnel: Arc<dyn Tunnel>, timeout: Duration) -> Self {
        Self { transport: Transport::Tunnel(tunnel), timeout, remote: None }
    }

    /// Reads from another node instead, by its name or id.
    #[must_use]
    pub fn at(mut self, member: &str, key: SharedSigner) -> Self {
        self.remote = Some((member.to_owned(), key));
        self
    }

    /// The socket, or the agent at the end of the tunnel.
    pub(crate) fn location(&self) -> String {
        match &self.transport {
            Transport::Socket(path) => path.display().to_string(),
            Transport::Tunnel(tunnel) => tunnel.agent(),
        }
    }

    /// Summary of the node and its mesh.
    pub async fn status(&self) -> Result<StatusReport, ClientError> {
        self.get("/v1/status").await
    }

    /// All members including this node, sorted by name.
    pub async fn members(&self) -> Result<Vec<MemberReport>, ClientError> {
        self.get("/v1/members").await
    }

    /// Waits until the version of the member list differs from `after`, or for a timeout. Then returns the list.
    pub async fn members_after(&self, after: Option<u64>) -> Result<MembersReport, ClientError> {
        match after {
            Some(after) => self.get(&format!("/v1/members/watch?after={after}")).await,
            None => self.get("/v1/members/watch").await,
        }
    }

    /// All services that have instances, sorted by name.
    pub async fn services(&self) -> Result<Vec<ServiceReport>, ClientError> {
        self.get("/v1/services").await
    }

    /// Like [`Self::services`], but also with the services that only a route defines.
    pub async fn services_with_routed(&self) -> Result<Vec<ServiceReport>, ClientError> {
        self.get("/v1/services?routed=true").await
    }

    /// All ports of all instances.
    pub async fn ports(&self) -> Result<Vec<InstancePortReport>, ClientError> {
        self.get("/v1/ports").await
    }

    /// The pods that are served at all their ports.
    pub async fn pods(&self) -> Result<Vec<PodReport>, ClientError> {
        self.get("/v1/pods").await
    }

    /// Route settings and endpoints of a service.
    pub async fn why(&self, service: &ServiceName) -> Result<WhyReport, ClientError> {
        self.get(&format!("/v1/why/{service}")).await
    }

    /// The endpoints of a service.
    pub async fn endpoints(&self, service: &ServiceName) -> Result<Vec<EndpointReport>, ClientError> {
        self.get(&format!("/v1/endpoints/{service}")).await
    }

    /// Statistics of the traffic through this node.
    pub async fn routes(&self) -> Result<Vec<RouteStatReport>, ClientError> {
        self.get("/v1/stat").await
    }

    /// Checks host, node and mesh. Probes other nodes, which takes a few seconds.
    pub async fn check(&self) -> Result<Vec<CheckReport>, ClientError> {
        self.get("/v1/check").await
    }

    /// The members of the agent's last run that have not returned since its start.
    pub async fn missing_members(&self) -> Result<Vec<MissingMemberReport>, ClientError> {
        self.get("/v1/members/missing").await
    }

    /// Announces that a down member will not return. It then counts as left, or with `prune` is removed from the list.
    /// `member` is its name or id.
    /// A name that no member can have is not found.
    pub async fn force_leave(&self, member: &str, prune: bool) -> Result<MemberReport, ClientError> {
        if !is_plain(member) {
            return Err(unknown_member(member));
        }
        self.request(Method::POST, &format!("/v1/force-leave/{member}?prune={prune}"), Bytes::new()).await
    }

    /// The group keys, and which members have them.
    pub async fn keyring(&self) -> Result<KeyringReport, ClientError> {
        self.get("/v1/keyring").await
    }

    /// The secret group keys with their epochs. Only for clients that may read the node's files.
    pub async fn group_keys(&self) -> Result<Vec<GroupKeyReport>, ClientError> {
        self.get("/v1/keyring/keys").await
    }

    /// Applies and publishes a change of the group keys, an encoded `mesh.v1.KeyringState`.
    pub async fn change_keyring(&self, state: Bytes) -> Result<KeyringReport, ClientError> {
        self.request(Method::POST, "/v1/keyring", state).await
    }

    /// The certificate of this node.
    pub async fn identity(&self) -> Result<IdentityReport, ClientError> {
        self.get("/v1/identity").await
    }

    /// Renews the certificate now. After an error, the current one stays in use.
    pub async fn renew(&self) -> Result<IdentityReport, ClientError> {
        self.request(Method::POST, "/v1/identity/renew", Bytes::new()).await
    }

    /// Creates the key of an enroller on this node, unless it has one. The key has no rights until the `Mesh` document names it.
    pub async fn prepare_enroller(&self) -> Result<EnrollerReport, ClientError> {
        self.request(Method::POST, "/v1/identity/enroller", Bytes::new()).await
    }

    /// The gaps in the mesh's protection on this host.
    pub async fn exposure(&self) -> Result<ExposureReport, ClientError> {
        self.get("/v1/exposure").await
    }

    /// The homes of the services, and their held instances.
    pub async fn homes(&self) -> Result<Vec<HomeReport>, ClientError> {
        self.get("/v1/homes").await
    }

    /// Used join tokens, as all enrollers report them.
    pub async fn tokens(&self) -> Result<Vec<TokenReport>, ClientError> {
        self.get("/v1/tokens").await
    }

    /// The signed documents.
    pub async fn documents(&self) -> Result<DocumentsReport, ClientError> {
        self.get(DOCUMENTS_PATH).await
    }

    /// The signed versions of the documents.
    pub async fn signed_documents(&self) -> Result<DocumentsReport, ClientError> {
        self.get(&format!("{DOCUMENTS_PATH}?part=signed")).await
    }

    /// Which members have the same documents as the node.
    pub async fn documents_spread(&self) -> Result<DocumentsReport, ClientError> {
        self.get(&format!("{DOCUMENTS_PATH}?part=spread")).await
    }

    /// Adds signed documents, one per line in Base64. They are in effect here on return, and propagate to the other
    /// members. If one is refused, the others are still added.
    /// Returns which members have them.
    pub async fn add_documents(&self, text: String) -> Result<DocumentsReport, ClientError> {
        self.request(Method::POST, &format!("{DOCUMENTS_PATH}?part=spread"), text.into()).await
    }

    /// The last trial of each document, without its content.
    pub async fn trials(&self) -> Result<Vec<TrialReport>, ClientError> {
        self.get(TRIALS_PATH).await
    }

    /// Certificates of members, also of former ones.
    pub async fn seen_certificates(&self) -> Result<Vec<SeenCertificateReport>, ClientError> {
        self.get(CERTIFICATES_PATH).await
    }

    /// Reloads the configuration, and returns once it is in effect. An error changes nothing.
    pub async fn reload(&self) -> Result<ReloadReport, ClientError> {
        self.request(Method::POST, "/v1/reload", Bytes::new()).await
    }

    /// Changes the services of this node, and returns once its own programs see the change.
    pub async fn change_services(&self, change: &ServiceChange) -> Result<ReloadReport, ClientError> {
        match change {
            ServiceChange::Register(name, keys) => {
                let body = serde_json::to_vec(keys).map_err(|error| self.malformed(&error))?;
                let client =
                    Self { timeout: self.timeout.saturating_add(Registration::MAX_CHECK_WAIT), ..self.clone() };
                client.request(Method::PUT, &format!("/v1/services/{name}"), body.into()).await
            }
            ServiceChange::Deregister(name) => {
                self.request(Method::DELETE, &format!("/v1/services/{name}"), Bytes::new()).await
            }
            ServiceChange::Drain => self.request(Method::POST, "/v1/drain", Bytes::new()).await,
        }
    }

    /// Calls of the last hour.
    pub async fn calls(&self) -> Result<CallsReport, ClientError> {
        self.get(CALLS_PATH).await
    }

    /// The use of the quotas of a service on all nodes: of the keys with these names, or else of the busiest.
    pub async fn usage(&self, service: &ServiceName, keys: &[String]) -> Result<UsageReport, ClientError> {
        let query = serde_urlencoded::to_string(keys.iter().map(|key| ("key", key)).collect::<Vec<_>>());
        self.get(&format!("/v1/usage/{service}?{}", query.unwrap_or_default())).await
    }

    /// The calls to a service in the last hour, by caller.
    pub async fn callers(&self, service: &ServiceName) -> Result<CallersReport, ClientError> {
        self.get(&format!("/v1/mesh/callers/{service}")).await
    }

    /// The calls of the whole mesh in the last `seconds`.
    pub async fn mesh_stats(&self, seconds: u64) -> Result<StatsReport, ClientError> {
        self.get(&format!("/v1/mesh/stat?since={seconds}")).await
    }

    /// The requests to a service in the whole mesh, by any dimension but the path.
    pub async fn mesh_breakdown(&self, query: &BreakdownQuery) -> Result<BreakdownReport, ClientError> {
        self.get(&path(BREAKDOWN_PATH, query)).await
    }

    /// The attempts at each endpoint of a service in the last `seconds`.
    pub async fn mesh_attempts(&self, service: &ServiceName, seconds: u64) -> Result<AttemptsReport, ClientError> {
        self.get(&format!("/v1/mesh/attempts/{service}?since={seconds}")).await
    }

    /// The faults on all members.
    pub async fn mesh_faults(&self) -> Result<FaultsReport, ClientError> {
        self.get("/v1/mesh/faults").await
    }

    /// The links to other meshes, on all their gateways.
    pub async fn mesh_links(&self) -> Result<Vec<LinkReport>, ClientError> {
        self.get("/v1/mesh/links").await
    }

    /// Like [`Self::mesh_links`], and says for each import whether the other mesh lists this caller.
    pub async fn links_for(&self, caller: &ServiceName) -> Result<Vec<LinkReport>, ClientError> {
        self.get(&format!("/v1/links/{caller}")).await
    }

    /// The faults on one member.
    pub async fn member_faults(&self, node: &str) -> Result<FaultsReport, ClientError> {
        let query = serde_urlencoded::to_string([("node", node)]).unwrap_or_default();
        self.get(&format!("/v1/mesh/faults?{query}")).await
    }

    /// The calls to these services in each of the last `seconds`, on these members. An empty list means all.
    pub async fn mesh_timeline(
        &self,
        seconds: u64,
        services: &[String],
        nodes: &[String],
    ) -> Result<TimelineReport, ClientError> {
        let names = services.iter().map(|name| ("service", name)).chain(nodes.iter().map(|name| ("node", name)));
        let query = serde_urlencoded::to_string(names.collect::<Vec<_>>()).unwrap_or_default();
        self.get(&format!("/v1/mesh/timeline?since={seconds}&{query}")).await
    }

    /// The events of the whole mesh in the last `seconds`.
    pub async fn mesh_events(&self, seconds: u64) -> Result<EventsReport, ClientError> {
        self.get(&format!("/v1/mesh/events?since={seconds}")).await
    }

    /// Status and body of any route of the local agent.
    pub async fn get_raw(&self, target: &str) -> Result<(StatusCode, Bytes), ClientError> {
        self.exchange(Method::GET, target, Bytes::new()).await
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, target: &str) -> Result<T, ClientError> {
        let Some((member, signer)) = &self.remote else { return self.send(Method::GET, target, Bytes::new()).await };
        if !is_plain(member) {
            return Err(unknown_member(member));
        }

        let remote_path = format!("/v1/remote/{member}");
        let encode = |request: &RemoteRequest| serde_json::to_vec(request).map_err(|error| self.malformed(&error));

        // An unsigned request returns the nonce that the signed request must contain.
        let unsigned = RemoteRequest { path: target.to_owned(), ..RemoteRequest::default() };
        let nonce: RemoteNonce = self.send(Method::POST, &remote_path, encode(&unsigned)?.into()).await?;

        let signed = RemoteRequest::sign(target, &nonce, &**signer);
        let signed = signed.ok_or_else(|| self.malformed(&"the nonce is invalid"))?;
        self.send(Method::POST, &remote_path, encode(&signed)?.into()).await
    }

    async fn request<T: DeserializeOwned>(&self, method: Method, target: &str, body: Bytes) -> Result<T, ClientError> {
        if let Some((member, _)) = &self.remote {
            return Err(ClientError::ReadOnly(member.clone()));
        }
        self.send(method, target, body).await
    }

    async fn send<T: DeserializeOwned>(&self, method: Method, target: &str, body: Bytes) -> Result<T, ClientError> {
        let response = self.fetch(method, target, body).await?;
        serde_json::from_slice(&response).map_err(|error| self.malformed(&error))
    }

    /// The body of a successful response. Separate from [`Self::send`], which is compiled once for each type.
    async fn fetch(&self, method: Method, target: &str, body: Bytes) -> Result<Bytes, ClientError> {
        let (status, body) = self.exchange(method, target, body).await?;
        if status == StatusCode::OK {
            return Ok(body);
        }
        let response: ErrorResponse = serde_json::from_slice(&body).map_err(|error| self.malformed(&error))?;
        match status {
            StatusCode::NOT_FOUND => Err(ClientError::NotFound(response)),
            status => Err(ClientError::Refused { status, response }),
        }
    }

    async fn exchange(&self, method: Method, target: &str, body: Bytes) -> Result<(StatusCode, Bytes), ClientError> {
        let tunnel = match &self.transport {
            Transport::Socket(path) => return self.round_trip(self.connect(path).await?, method, target, body).await,
            Transport::Tunnel(tunnel) => tunnel,
        };

        // A tunnel breaks when its agent is replaced, and then leads to the next one.
        match self.round_trip(tunnel.connect().await?, method.clone(), target, body.clone()).await {
            Err(error) if error.is_unreachable() && method == Method::GET => {
                self.round_trip(tunnel.connect().await?, method, target, body).await
            }
            result => result,
        }
    }

    /// Does not wait: the kernel refuses the connection if the backlog is full.
    async fn connect(&self, path: &Path) -> Result<UnixStream, ClientError> {
        let is_socket = || std::fs::metadata(path).is_ok_and(|file| file.file_type().is_socket());

        UnixStream::connect(path).await.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => ClientError::Denied { path: path.to_owned() },
            ErrorKind::NotFound => self.unreachable(&"there is no such socket"),
            ErrorKind::ConnectionRefused if !is_socket() => self.unreachable(&"it is not a socket"),
            ErrorKind::ConnectionRefused => self.unreachable(&"the socket is stale: no process listens"),
            _ => self.unreachable(&error),
        })
    }

    async fn round_trip(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        method: Method,
        target: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), ClientError> {
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| self.unreachable(&error))?;
        let request = Request::builder()
            .method(method)
            .uri(target)
            .header(header::HOST, "localhost")
            .body(Full::new(body))
            .map_err(|error| self.malformed(&error))?;

        let result = async move {
            let response = sender.send_request(request).await.map_err(|error| self.unreachable(&error))?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_RESPONSE).collect().await;
            let body = body.map_err(|error| {
                if error.is::<LengthLimitError>() {
                    ClientError::TooLarge
                } else if matches!(self.transport, Transport::Tunnel(_)) && error.is::<hyper::Error>() {
                    self.unreachable(&error)
                } else {
                    self.malformed(&error)
                }
            })?;
            Ok((status, body.to_bytes()))
        };

        // The connection drives the exchange and ends when `sender` is dropped. Its errors show in the result.
        let exchange = Box::pin(async { tokio::join!(result, connection).0 });
        tokio::time::timeout(self.timeout, exchange).await.map_err(|_| ClientError::TimedOut(self.timeout))?
    }

    fn unreachable(&self, reason: &impl ToString) -> ClientError {
        let reason = reason.to_string();
        match &self.transport {
            Transport::Socket(path) => ClientError::Unreachable { path: path.clone(), reason },
            Transport::Tunnel(tunnel) => {
                let message = format!("the connection to {} broke: {reason}", tunnel.agent());
                TunnelErrorKind::Unreachable.error(message, "run the command again").into()
            }
        }
    }

    fn malformed(&self, reason: &impl ToString) -> ClientError {
        ClientError::Malformed { path: self.location().into(), reason: reason.to_string() }
    }
}

/// Whether this can be a member's name or id, and is safe in a path.
fn is_plain(member: &str) -> bool {
    !member.is_empty() && member.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

fn unknown_member(member: &str) -> ClientError {
    let error = format!("no member is called '{}'", member.escape_default());
    ClientError::NotFound(ErrorResponse { error, hint: String::new() })
}

pub(crate) fn path(route: &str, query: &impl serde::Serialize) -> String {
    format!("{route}?{}", serde_urlencoded::to_string(query).expect("a query is flat"))
}
