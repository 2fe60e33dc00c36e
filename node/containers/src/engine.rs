//! The few requests of the Docker Engine API that the connector needs. Podman serves the same API.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use crate::container::{Container, Inspection, NetworkNames, NetworkSettings, is_own_label, or_default};
use crate::systemd;

/// Timeout of a response head, and of a whole document.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a document or an event, in bytes.
const MAX_DOCUMENT: usize = 64 << 20;
/// Maximum number of past log lines to request. Without a limit, Docker decodes its whole log file to find the lines after
/// a time.
const MAX_BACKFILL_LINES: usize = 10_000;
/// The state in [`Engine::list`] of a container that has got its stop signal from Podman.
pub(crate) const STOPPING: &str = "stopping";
const ICC_OPTION: &str = "com.docker.network.bridge.enable_icc";

/// An engine that has responded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Engine {
    socket: PathBuf,
    /// The prefix of request paths, such as `/v1.44`. It is the engine's own API version, because Docker 20.10 and Docker
    /// 29 accept no common one.
    prefix: String,
    pub(crate) is_podman: bool,
}

/// An entry of `/containers/json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Summary {
    pub(crate) id: String,
    pub(crate) state: String,
    /// For users, such as `Up 5 minutes`.
    #[serde(default)]
    status: String,
    /// In seconds since the epoch.
    #[serde(default)]
    pub(crate) created: i64,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) names: Vec<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) network_settings: NetworkSettings,
}

impl Summary {
    /// Returns the id and the state. Since Podman 5.6, only `status` distinguishes a stopping container from a running one.
    fn into_state(self) -> (String, String) {
        let state = if self.status.starts_with("Stopping") { STOPPING.to_owned() } else { self.state };
        (self.id, state)
    }

    pub(crate) fn is_labelled(&self) -> bool {
        self.labels.keys().any(|key| is_own_label(key))
    }
}

/// The response of `/networks/NAME`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkInspection {
    internal: bool,
    #[serde(deserialize_with = "or_default")]
    options: BTreeMap<String, String>,
}

/// The engine cannot serve a request at all, such as one for the output of a container whose log driver is `none`.
#[derive(Debug)]
pub(crate) struct NotImplemented;

impl fmt::Display for NotImplemented {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not implemented")
    }
}

/// An entry of `/events`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Event {
    pub(crate) action: String,
    actor: Actor,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Attributes", deserialize_with = "or_default")]
    attributes: BTreeMap<String, String>,
}

impl Event {
    /// The id of the container that the event concerns. In Docker's network events, the actor is the network, and an
    /// attribute names the container.
    pub(crate) fn container_id(&self) -> &str {
        match self.actor.attributes.get("container") {
            Some(id) if self.action.ends_with("connect") => id,
            _ => &self.actor.id,
        }
    }

    /// Events of a container carry its labels.
    pub(crate) fn is_labelled(&self) -> bool {
        self.actor.attributes.keys().any(|key| is_own_label(key))
    }

    /// The container and its exit code, if this event reports the end of a labelled one. Podman has its own names for both.
    pub(crate) fn exit(&self) -> Option<(Container, i32)> {
        if !matches!(&*self.action, "die" | "died") || !self.is_labelled() {
            return None;
        }

        let Actor { id, attributes } = &self.actor;
        let code = attributes.get("exitCode").or_else(|| attributes.get("containerExitCode"))?.parse().ok()?;
        Some((Container::named(id, attributes.get("name")?, attributes.clone()), code))
    }

    /// The signal that Docker has sent. Podman names none.
    pub(crate) fn signal(&self) -> Option<i32> {
        if self.action != "kill" {
            return None;
        }
        self.actor.attributes.get("signal")?.parse().ok()
    }
}

impl Engine {
    pub(crate) async fn connect(socket: &Path) -> anyhow::Result<Self> {
        let mut engine = Self { socket: socket.to_owned(), prefix: String::new(), is_podman: false };
        let response = engine.get("/_ping").await?.context("it does not serve the Docker API")?;

        let version = response.headers().get("api-version").and_then(|version| version.to_str().ok());
        engine.prefix = version.map_or_default(|version| format!("/v{version}"));
        engine.is_podman = response.headers().contains_key("libpod-api-version");
        Ok(engine)
    }

    /// The state of each running container with a label of Starling, by id.
    pub(crate) async fn list(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let all: Vec<Summary> = self.document("/containers/json").await?.context("it lists no containers")?;

        let labelled = all.into_iter().filter(Summary::is_labelled);
        Ok(labelled.map(Summary::into_state).collect())
    }

    /// `None` if the container is gone, does not run, or has no label of Starling.
    pub(crate) async fn inspect(&self, id: &str) -> anyhow::Result<Option<(Container, NetworkNames)>> {
        let Some(inspection) = self.inspection(id).await? else { return Ok(None) };
        let names = inspection.names();
        let Some(mut container) = inspection.into_container() else { return Ok(None) };

        for network in &mut container.networks {
            let path = format!("/networks/{}", utf8_percent_encode(&network.name, NON_ALPHANUMERIC));
            if let Some(NetworkInspection { internal, options }) = self.document(&path).await? {
                network.is_internal = internal;
                network.is_isolated = options.get(ICC_OPTION).is_some_and(|value| value.starts_with(['0', 'f', 'F']));
            }
        }
        Ok(Some((container, names)))
    }

    /// Lists all containers, including stopped and unlabelled ones. Unlike an inspection, a listing does not wait for a
    /// container that is starting.
    pub(crate) async fn list_all(&self) -> anyhow::Result<Vec<Summary>> {
        self.document("/containers/json?all=1").await?.context("it lists no containers")
    }

    /// The names of any container.
    pub(crate) async fn names(&self, id: &str) -> anyhow::Result<NetworkNames> {
        Ok(self.inspection(id).await?.as_ref().map_or_default(Inspection::names))
    }

    async fn inspection(&self, id: &str) -> anyhow::Result<Option<Inspection>> {
        self.document(&format!("/containers/{id}/json")).await
    }

    pub(crate) async fn events(&self) -> anyhow::Result<Events> {
        let response = self.get("/events").await?.context("it reports no events")?;
        Ok(Events(Stream::new(response)))
    }

    /// The output of a container with timestamps, until it ends.
    pub(crate) async fn logs(&self, id: &str, since: Timestamp) -> anyhow::Result<Stream> {
        let tail = if self.is_podman { String::new() } else { format!("&tail={MAX_BACKFILL_LINES}") };
        let since = since.as_second();
        let path = format!("/containers/{id}/logs?follow=1&stdout=1&stderr=1&timestamps=1&since={since}{tail}");
        Ok(Stream::new(self.get(&path).await?.context("the container is gone")?))
    }

    async fn document<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<Option<T>> {
        let Some(response) = self.get(path).await? else { return Ok(None) };
        serde_json::from_slice(&read_body(response).await?).with_context(|| format!("the response to {path}"))
    }

    /// Sends a GET request on a new connection. Returns `None` for status 404.
    async fn get(&self, path: &str) -> anyhow::Result<Option<Response<Incoming>>> {
        let exchange = async {
            ensure!(!systemd::would_start_docker(&self.socket).await, "docker.service is stopped");
            let stream = UnixStream::connect(&self.socket).await?;
            let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);

            let request = Request::get(format!("{}{path}", self.prefix)).header(header::HOST, "engine");
            anyhow::Ok(sender.send_request(request.body(Empty::<Bytes>::new())?).await?)
        };
        let response = tokio::time::timeout(TIMEOUT, exchange).await.context("it does not respond")??;

        match response.status() {
            StatusCode::OK => Ok(Some(response)),
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::NOT_IMPLEMENTED => bail!(NotImplemented),
            status => bail!("{path}: {status}: {}", String::from_utf8_lossy(&read_body(response).await?).trim()),
        }
    }
}

async fn read_body(response: Response<Incoming>) -> anyhow::Result<Bytes> {
    let body = Limited::new(response.into_body(), MAX_DOCUMENT).collect();
    let body = tokio::time::timeout(TIMEOUT, body).await.context("its response does not end")?;
    Ok(body.map_err(anyhow::Error::from_boxed)?.to_bytes())
}

/// A response that has no end.
#[derive(Debug)]
pub(crate) struct Stream {
    body: Incoming,
    /// Received, and not consumed yet.
    pub(crate) buffer: BytesMut,
}

impl Stream {
    fn new(response: Response<Incoming>) -> Self {
        Self { body: response.into_body(), buffer: BytesMut::new() }
    }

    /// Appends to the buffer. Returns false at the end. Cancel-safe.
    pub(crate) async fn fill(&mut self) -> anyhow::Result<bool> {
        if self.buffer.len() > MAX_DOCUMENT {
            bail!("an entry exceeds {} MiB", MAX_DOCUMENT >> 20);
        }

        let Some(frame) = self.body.frame().await.transpose()? else { return Ok(false) };
        self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
        Ok(true)
    }
}

#[derive(Debug)]
pub(crate) struct Events(Stream);

impl Events {
    /// Cancel-safe.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Event> {
        let Self(stream) = self;
        loop {
            while let Some(end) = stream.buffer.iter().position(|byte| *byte == b'\n') {
                // The periodic listing makes up for an event that cannot be read.
                if let Ok(event) = serde_json::from_slice(&stream.buffer.split_to(end + 1)) {
                    return Ok(event);
                }
            }

            if !stream.fill().await? {
                bail!("it has ended its events");
            }
        }
    }
}
