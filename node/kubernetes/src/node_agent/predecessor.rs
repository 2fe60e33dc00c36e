//! Stops an upgrade that skips a release, while the previous agent still serves.
//!
//! The previous agent's admin socket is private to its pod, so this reads its admin port in the node's network.

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, anyhow};
use axum::body::Body;
use bytes::Bytes;
use hyper::client::conn::http1;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use starling_admin::{MemberRelease, Outdated, check_releases};
use starling_host::task::spawn;
use starling_proto::release::PREVIOUS_RELEASE;
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(10);
/// In bytes.
const MAX_RESPONSE: usize = 64 << 20;

/// Fails if the agent at this admin port, or a member that it sees up, is older than the previous release.
///
/// A timeout is a failure too. An agent that hangs is ended by its liveness probe, which frees the node.
pub(super) async fn check_versions(admin_port: u16) -> anyhow::Result<()> {
    let members =
        tokio::time::timeout(TIMEOUT, members(admin_port)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let members =
        members.with_context(|| format!("cannot read the version of the running agent at port {admin_port}"))?;

    check_releases(&members).map_err(|outdated| match outdated {
        Outdated::Agent(_) => anyhow!("{outdated}; upgrade the chart to {PREVIOUS_RELEASE} first"),
        Outdated::Members(_) => anyhow!(
            "{outdated}; upgrade all members to {PREVIOUS_RELEASE} first, and replace the pods that have older sidecars"
        ),
    })
}

/// The metrics of the agent at this admin port. Empty if no agent listens there.
pub(super) async fn metrics(admin_port: u16) -> anyhow::Result<String> {
    let metrics = tokio::time::timeout(TIMEOUT, get(admin_port, "/metrics")).await??.unwrap_or_default();
    Ok(String::from_utf8_lossy(&metrics).into_owned())
}

/// Empty if no agent listens on the port.
async fn members(port: u16) -> anyhow::Result<Vec<MemberRelease>> {
    if let Some(json) = get(port, "/v1/members").await? {
        return Ok(serde_json::from_slice(&json)?);
    }

    // An agent that listens beyond loopback serves only its metrics, which name no other member.
    let metrics = metrics(port).await?;
    let build_info = metrics.lines().find(|line| line.starts_with("starling_build_info{"));
    let version = build_info.and_then(|line| line.split_once("version=\"")?.1.split('"').next());
    Ok(version.map(MemberRelease::of_agent).into_iter().collect())
}

/// `None` if the port is closed, or if the response is an error.
async fn get(port: u16, path: &str) -> anyhow::Result<Option<Bytes>> {
    let stream = match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(None),
        connected => connected?,
    };
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    spawn(async move {
        // The request reports the errors of its connection.
        let _ = connection.await;
    });

    let request = Request::get(path).header(header::HOST, "localhost").body(Body::empty())?;
    let response = sender.send_request(request).await?;
    if !response.status().is_success() {
        return Ok(None);
    }
    Ok(Some(axum::body::to_bytes(Body::new(response.into_body()), MAX_RESPONSE).await?))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use hyper::StatusCode;
    use hyper_util::service::TowerToHyperService;
    use serde_json::{Value, json};
    use tokio::net::TcpListener;

    use super::*;

    /// The error of the check against an agent with these routes.
    async fn error_with(routes: Router) -> Option<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = TowerToHyperService::new(routes.clone());
                let _ =
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
            }
        });

        check_versions(port).await.err().map(|error| format!("{error:#}"))
    }

    async fn error_with_members(members: &[Value]) -> Option<String> {
        let body = json!(members).to_string();
        error_with(Router::new().route("/v1/members", get(body))).await
    }

    fn member(name: &str, state: &str, version: &str) -> Value {
        json!({"name": name, "state": state, "version": version, "this": name == "node1", "zone": ""})
    }

    fn first_step() -> String {
        format!("the running agent is 0.4.0; upgrade the chart to {PREVIOUS_RELEASE} first")
    }

    #[tokio::test]
    async fn agent_before_the_previous_release_is_refused_with_the_step() {
        let members = [member("node1", "alive", "0.4.0"), member("node2", "alive", "0.4.0")];

        assert_eq!(error_with_members(&members).await, Some(first_step()));
    }

    #[tokio::test]
    async fn previous_release_and_all_later_ones_pass() {
        for version in [PREVIOUS_RELEASE, env!("CARGO_PKG_VERSION"), "0.99.1", "1.0.0-rc.1"] {
            assert_eq!(error_with_members(&[member("node1", "alive", version)]).await, None, "{version}");
        }
    }

    #[tokio::test]
    async fn only_old_members_that_are_up_are_named() {
        let members = [
            member("node1", "alive", PREVIOUS_RELEASE),
            member("db-0.shop.pod", "alive", "0.4.0"),
            member("vm1", "suspect", "0.3.0"),
            member("vm2", "down", "0.3.0"),
            member("vm3", "alive", ""),
        ];

        let error = error_with_members(&members).await.unwrap();
        assert!(error.starts_with("db-0.shop.pod runs 0.4.0, vm1 runs 0.3.0; upgrade all members"), "{error}");
    }

    #[tokio::test]
    async fn metrics_give_the_version_of_an_agent_that_listens_beyond_loopback() {
        for (version, expected) in [("0.4.0", Some(first_step())), (PREVIOUS_RELEASE, None)] {
            let metrics = format!("# TYPE starling_build_info gauge\nstarling_build_info{{version=\"{version}\"}} 1\n");
            let routes = Router::new().route("/v1/members", get(StatusCode::FORBIDDEN)).route("/metrics", get(metrics));

            assert_eq!(error_with(routes).await, expected);
        }
    }

    #[tokio::test]
    async fn port_of_another_program_passes() {
        assert_eq!(error_with(Router::new()).await, None);
    }

    #[test]
    fn chart_requires_the_previous_release() {
        let template = include_str!("../../../../deploy/kubernetes/chart/templates/previous-release.yaml");

        assert!(template.contains(&format!("$previous := \"{PREVIOUS_RELEASE}\"")), "update the template");
    }
}
