//! The watcher and a simulated Docker, for other versions and for lost events. It follows the reference of the Engine API.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::Path as UrlPath;
use axum::http::StatusCode;
use axum::routing::get;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::sync::broadcast;

use super::*;
use crate::container::Lifecycle;

const ID: &str = "0123456789abcdef";

struct Docker {
    inspection: Arc<Mutex<Option<Value>>>,
    /// `None` ends the responses of `/events`.
    events: broadcast::Sender<Option<Value>>,
    snapshots: mpsc::Receiver<(PathBuf, EngineSnapshot)>,
    directory: TempDir,
}

fn running() -> Value {
    json!({
        "Id": ID,
        "Name": "/shop-orders-1",
        "State": { "Status": "running", "Pid": std::process::id(), "StartedAt": "2026-01-02T10:00:00.5Z" },
        "Config": {
            "Labels": { "starling.enable": "true", "com.docker.compose.service": "orders", "password": "secret" },
            "ExposedPorts": { "8080/tcp": {} },
            "StopSignal": "SIGQUIT",
        },
        "HostConfig": { "NetworkMode": "shop_default" },
        "NetworkSettings": {
            "Networks": { "shop_default": { "IPAddress": "172.18.0.2", "IPPrefixLen": 16, "Gateway": "172.18.0.1" } },
        },
    })
}

impl Docker {
    /// An engine that accepts only this version of the API, and runs one container.
    fn start(version: &'static str) -> Self {
        let inspection = Arc::new(Mutex::new(Some(running())));
        let events = broadcast::Sender::new(16);

        let listed = Arc::clone(&inspection);
        let list = async move || {
            let summary = |details: &Value| json!({ "Id": ID, "State": "running", "Status": details["ListedStatus"].as_str().unwrap_or("Up"), "Labels": details["Config"]["Labels"], "NetworkSettings": details["NetworkSettings"] });
            Json(
                listed
                    .lock()
                    .iter()
                    .map(summary)
                    .chain([json!({"Id": "other", "State": "running", "Labels": null})])
                    .collect::<Vec<_>>(),
            )
        };
        let inspected = Arc::clone(&inspection);
        let inspect = async move |UrlPath(id): UrlPath<String>| {
            assert_eq!(id, ID, "only labelled containers are inspected");
            inspected.lock().clone().map(Json).ok_or(StatusCode::NOT_FOUND)
        };
        let network =
            async |UrlPath(name): UrlPath<String>| Json(json!({ "Internal": name == "back", "Options": null }));
        let subscribed = events.clone();
        let stream = async move || {
            Body::from_stream(futures_util::stream::unfold(subscribed.subscribe(), async |mut events| {
                let event: Value = events.recv().await.ok()??;
                Some((Ok::<_, !>(format!("{event}\n")), events))
            }))
        };

        let router = axum::Router::new()
            .route("/_ping", get(async move || [("Api-Version", version)]))
            .route(&format!("/v{version}/containers/json"), get(list))
            .route(&format!("/v{version}/containers/{{id}}/json"), get(inspect))
            .route(&format!("/v{version}/networks/{{name}}"), get(network))
            .route(&format!("/v{version}/events"), get(stream))
            .fallback(async || StatusCode::BAD_REQUEST);

        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        tokio::spawn(axum::serve(UnixListener::bind(&socket).unwrap(), router).into_future());

        let (changes, snapshots) = mpsc::channel(1);
        tokio::spawn(Watcher::new(EngineSocket::named(socket), BTreeMap::new(), changes).run());
        Self { inspection, events, snapshots, directory }
    }

    fn emit(&self, action: &str, id: &str, attributes: Value) {
        let mut event = json!({ "Action": action, "Actor": { "ID": id } });
        event["Actor"]["Attributes"] = attributes;
        self.events.send(Some(event)).unwrap();
    }

    async fn next(&mut self) -> EngineSnapshot {
        self.snapshots.recv().await.unwrap().1
    }
}

#[tokio::test]
async fn old_and_new_engines_are_asked_in_their_own_version() {
    for version in ["1.41", "1.52"] {
        let snapshot = Docker::start(version).next().await;
        assert_eq!(snapshot.state, Some(EngineState::Connected));

        let container = &snapshot.containers[ID];
        assert_eq!((&*container.name, container.lifecycle), ("shop-orders-1", Lifecycle::Ready));
        assert_eq!(container.networks[0].address.to_string(), "172.18.0.2/16");
        assert!(!container.labels.contains_key("password"));
        assert_eq!(Vec::from_iter(&snapshot.names["shop_default"]), ["orders", "shop-orders-1"]);
        assert_eq!(Vec::from_iter(&snapshot.other_names["shop_default"]), ["shop-orders-1"]);
    }
}

#[tokio::test]
async fn only_the_stop_signal_drains_a_container() {
    let mut docker = Docker::start("1.44");
    docker.next().await;

    docker.emit("kill", ID, json!({ "signal": "1" }));
    docker.inspection.lock().as_mut().unwrap()["NetworkSettings"]["Networks"]["back"] =
        json!({ "IPAddress": "172.19.0.2", "IPPrefixLen": 16, "Gateway": "" });
    docker.emit("connect", "id-of-the-network", json!({ "container": ID }));
    let container = &docker.next().await.containers[ID];
    assert_eq!((container.lifecycle, container.networks.len()), (Lifecycle::Ready, 2));
    assert!(container.networks.iter().all(|network| network.is_internal == (network.name == "back")));

    docker.emit("kill", ID, json!({ "signal": "3" }));
    assert_eq!(docker.next().await.containers[ID].lifecycle, Lifecycle::Stopping);
}

#[tokio::test]
async fn stop_with_another_terminating_signal_drains_a_container() {
    let mut docker = Docker::start("1.44");
    docker.next().await;

    docker.emit("kill", ID, json!({ "signal": "2" }));
    assert_eq!(docker.next().await.containers[ID].lifecycle, Lifecycle::Stopping);
}

#[tokio::test]
async fn container_whose_event_is_lost_is_removed_by_the_next_listing() {
    let mut docker = Docker::start("1.44");
    docker.next().await;
    *docker.inspection.lock() = None;

    tokio::time::pause();
    tokio::time::advance(LIST_INTERVAL).await;
    tokio::time::resume();

    let snapshot = docker.next().await;
    assert_eq!((snapshot.state, snapshot.containers.len()), (Some(EngineState::Connected), 0));
}

#[tokio::test]
async fn containers_stay_while_the_engine_restarts() {
    let mut docker = Docker::start("1.44");
    docker.next().await;

    docker.events.send(None).unwrap();
    let snapshot = docker.next().await;
    assert!(matches!(snapshot.state, Some(EngineState::Failed(_))) && snapshot.containers.contains_key(ID));

    assert_eq!(docker.next().await.state, Some(EngineState::Connected));
}

#[tokio::test]
async fn stop_signal_and_exit_are_reported_while_the_engine_accepts_no_requests() {
    let mut docker = Docker::start("1.41");
    docker.next().await;
    std::fs::remove_file(docker.directory.path().join("docker.sock")).unwrap();

    docker.emit("kill", ID, json!({ "signal": "15" }));
    assert_eq!(docker.next().await.containers[ID].lifecycle, Lifecycle::Stopping);

    // Another container ends first, and the requests that this causes fail.
    docker.emit("die", "other", json!({}));
    assert!(matches!(docker.next().await.state, Some(EngineState::Failed(_))));

    docker.emit("die", ID, json!({ "starling.enable": "true", "name": "shop-orders-1", "exitCode": "0" }));
    assert!(docker.next().await.exits[0].was_stopped);
}

#[tokio::test]
async fn passed_health_check_outlasts_a_restart_of_the_engine_but_not_of_the_container() {
    let mut docker = Docker::start("1.44");
    docker.next().await;

    docker.inspection.lock().as_mut().unwrap()["State"]["Health"] = json!({ "Status": "starting" });
    docker.events.send(None).unwrap();
    docker.next().await;
    let snapshot = docker.next().await;
    assert_eq!(snapshot.state, Some(EngineState::Connected));
    assert!(!snapshot.containers[ID].is_unchecked);

    docker.inspection.lock().as_mut().unwrap()["State"]["StartedAt"] = json!("2026-01-02T11:00:00Z");
    docker.emit("start", ID, json!({}));
    assert!(docker.next().await.containers[ID].is_unchecked);
}

#[tokio::test]
async fn exit_has_its_code_and_says_whether_the_container_was_stopped() {
    for (before, attribute, was_stopped, is_out_of_memory) in [
        (("kill", "15"), "exitCode", true, false),
        (("kill", "9"), "exitCode", false, false),
        (("oom", ""), "containerExitCode", false, true),
    ] {
        let mut docker = Docker::start("1.41");
        docker.next().await;

        let (action, signal) = before;
        docker.emit(action, ID, json!({ "starling.enable": "true", "signal": signal }));
        docker.emit(
            "die",
            ID,
            json!({ "starling.enable": "true", "name": "shop-orders-1", attribute: "137", "password": "x" }),
        );
        let exit = loop {
            if let Some(exit) = docker.next().await.exits.pop() {
                break exit;
            }
        };

        let container = Container::named(ID, "shop-orders-1", [("starling.enable".into(), "true".into())].into());
        assert_eq!(exit, Exit { container, code: 137, was_stopped, is_out_of_memory });
    }
}

#[tokio::test]
async fn container_that_only_the_listing_shows_as_stopping_takes_no_requests() {
    let mut docker = Docker::start("1.44");
    docker.next().await;

    docker.inspection.lock().as_mut().unwrap()["ListedStatus"] = json!("Stopping");
    // A new connection begins with a listing.
    docker.events.send(None).unwrap();

    let snapshot = loop {
        let snapshot = docker.next().await;
        if snapshot.state == Some(EngineState::Connected) {
            break snapshot;
        }
    };
    assert_eq!(snapshot.containers[ID].lifecycle, Lifecycle::Stopping);
}
