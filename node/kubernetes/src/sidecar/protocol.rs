//! Queries of a sidecar to the webhook, which watches the API server for it. A TCP connection carries one query and one
//! response, each a line of JSON. Sidecars outlive upgrades, so fields are only ever added.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_proto::ServiceName;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::objects::Offer;

pub(crate) const PORT: u16 = 4190;
/// Maximum time for which the webhook waits for a change.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(10);
/// In bytes.
const MAX_RESPONSE: u64 = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Query {
    /// The response is a [`ServiceEntry`], or `null` if calls must stay direct.
    Service(ServiceName),
    /// The response is a [`PodEntry`], as soon as that differs from `known`. It is `null` for an unknown pod.
    Pod { namespace: String, uid: String, known: Option<PodEntry> },
}

/// A pod with a sidecar.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PodEntry {
    pub(crate) is_ready: bool,
    /// `None` unless a Service with a selector has the name under which the pod is offered.
    pub(crate) selection: Option<Selection>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Selection {
    pub(crate) service: String,
    /// `None` if the Service does not lead to the pod.
    pub(crate) offer: Option<Offer>,
}

/// A Service whose calls may go through the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceEntry {
    pub(crate) target: ServiceName,
    pub(crate) ports: Vec<u16>,
    /// The pods that kube-proxy sends connections to.
    pub(crate) ready_pods: BTreeSet<IpAddr>,
    /// Pods with a sidecar that it does not select. They may still offer it, because they do not follow its selector.
    pub(crate) other_pods: BTreeSet<IpAddr>,
}

impl Query {
    pub(super) async fn send<T: DeserializeOwned>(&self, webhook: &str, timeout: Duration) -> io::Result<T> {
        let exchange = async {
            let mut stream = TcpStream::connect((webhook, PORT)).await?;
            write_line(&mut stream, serde_json::to_vec(self)?).await?;
            read_line(&mut stream, MAX_RESPONSE).await
        };
        tokio::time::timeout(timeout, exchange).await?
    }
}

pub(crate) async fn read_line<T: DeserializeOwned>(stream: &mut TcpStream, max_bytes: u64) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(stream.take(max_bytes)).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}

pub(crate) async fn write_line(stream: &mut TcpStream, mut json: Vec<u8>) -> io::Result<()> {
    json.push(b'\n');
    stream.write_all(&json).await
}
