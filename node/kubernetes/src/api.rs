//! The API server, as a pod reaches it. Objects are untyped here: the types of `k8s-openapi` add megabytes to the program.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::StreamExt;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::runtime::watcher::{self, Event, ListSemantic};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use starling_host::task::spawn;
use starling_proto::size_factor;
use tokio::sync::{OnceCell, watch};

/// Duration of one watch request, in seconds. A connection to a server that has lost power shows no error before its end.
const WATCH_SECONDS: u32 = 20;
/// A read times out this long after a watch should have ended.
const READ_MARGIN: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a node agent's single requests. The agent starts and stops without the API server.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(2);
/// Short, because a new pod waits until its node agent sees it.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum retry delay for cluster-wide lists, which all nodes request at once when the API server returns.
const MAX_BACKOFF: Duration = Duration::from_secs(16);

/// Group, version and name of a kind of objects.
pub(crate) type Kind = (&'static str, &'static str, &'static str);

pub(crate) const POD: Kind = ("", "v1", "Pod");
pub(crate) const NODE: Kind = ("", "v1", "Node");
pub(crate) const SERVICE: Kind = ("", "v1", "Service");
pub(crate) const ENDPOINT_SLICE: Kind = ("discovery.k8s.io", "v1", "EndpointSlice");
pub(crate) const NETWORK_POLICY: Kind = ("networking.k8s.io", "v1", "NetworkPolicy");
pub(crate) const CONFIG_MAP: Kind = ("", "v1", "ConfigMap");
pub(crate) const SECRET: Kind = ("", "v1", "Secret");
pub(crate) const NAMESPACE: Kind = ("", "v1", "Namespace");
pub(crate) const EVENT: Kind = ("", "v1", "Event");
pub(crate) const DAEMON_SET: Kind = ("apps", "v1", "DaemonSet");

/// The `DaemonSet` of the node agents.
pub(crate) const DAEMON_SET_NAME: &str = "starling-node";

/// Objects by namespace and name.
pub(crate) type Objects<T> = BTreeMap<(String, String), T>;

/// The objects of a namespace.
pub(crate) fn in_namespace<'o, T>(objects: &'o Objects<T>, namespace: &'o str) -> impl Iterator<Item = &'o T> {
    let from = objects.range((namespace.to_owned(), String::new())..);
    from.take_while(move |(key, _)| key.0 == namespace).map(|(_, object)| object)
}

/// The manifest of a warning event about `object`. `source` has the fields `component` and, optionally, `host`.
pub(crate) fn warning_event(object: &Value, reason: &str, message: &str, source: &Value) -> Value {
    let now = format!("{:.0}", jiff::Timestamp::now());
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"generateName": "starling-"},
        "involvedObject": object,
        "type": "Warning",
        "reason": reason,
        "message": message,
        "source": source,
        "firstTimestamp": now,
        "lastTimestamp": now,
        "count": 1,
    })
}

/// A client of the API server, and the namespace of the installation.
#[derive(Clone)]
pub(crate) struct Cluster {
    client: kube::Client,
    namespace: String,
    /// The client for watches of the whole cluster, and their duration in seconds.
    long_watches: Arc<OnceCell<(kube::Client, u32)>>,
}

impl Cluster {
    pub(crate) fn new(client: kube::Client, namespace: String) -> Self {
        Self { client, namespace, long_watches: Arc::default() }
    }

    /// Uses the service account of this pod. Sends no request.
    pub(crate) fn connect() -> anyhow::Result<Self> {
        Self::connect_for_watches(WATCH_SECONDS)
    }

    fn connect_for_watches(seconds: u32) -> anyhow::Result<Self> {
        let mut config = kube::Config::incluster().context("this command runs in a pod of the Helm chart")?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.read_timeout = Some(Duration::from_secs(seconds.into()) + READ_MARGIN);
        let namespace = config.default_namespace.clone();
        Ok(Self::new(config.try_into()?, namespace))
    }

    /// With over 500 node agents, their watches last longer, so that the API server gets no more requests.
    async fn for_long_watches(self) -> (Self, u32) {
        let connect = || async {
            let agents = self.node_agents().await.unwrap_or_default()["status"]["desiredNumberScheduled"].as_u64();
            let seconds = WATCH_SECONDS * size_factor(agents.and_then(|count| count.try_into().ok()).unwrap_or(0));
            if seconds > WATCH_SECONDS
                && let Ok(cluster) = Self::connect_for_watches(seconds)
            {
                return (cluster.client, seconds);
            }
            (self.client.clone(), WATCH_SECONDS)
        };

        let (client, seconds) = self.long_watches.get_or_init(connect).await.clone();
        (Self { client, ..self }, seconds)
    }

    /// The `DaemonSet` of the node agents, if it can be read soon.
    pub(crate) async fn node_agents(&self) -> Option<Value> {
        let daemon_sets = self.api(DAEMON_SET, Some(&self.namespace));
        let agents = tokio::time::timeout(CONNECT_TIMEOUT, daemon_sets.get(DAEMON_SET_NAME)).await.ok()?.ok()?;
        Some(agents.data)
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The duration of a watch of the whole cluster. Polls of all nodes use it as their interval.
    pub(crate) async fn watch_duration(&self) -> Duration {
        Duration::from_secs(self.clone().for_long_watches().await.1.into())
    }

    pub(crate) const fn client(&self) -> &kube::Client {
        &self.client
    }

    /// The objects of a kind: of one namespace, or of the cluster.
    pub(crate) fn api(&self, kind: Kind, namespace: Option<&str>) -> kube::Api<DynamicObject> {
        let resource = resource_of(kind);
        match namespace {
            Some(namespace) => kube::Api::namespaced_with(self.client.clone(), namespace, &resource),
            None => kube::Api::all_with(self.client.clone(), &resource),
        }
    }
}

fn resource_of((group, version, kind): Kind) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind))
}

/// A copy of objects that follows the API server, and stays unchanged while the server is unreachable.
#[derive(Debug)]
pub(crate) struct Mirror<T> {
    /// `None` before the first complete list.
    pub(crate) objects: Option<Objects<T>>,
    /// The error of the last request.
    pub(crate) error: Option<String>,
    /// The highest resource version seen so far. Its change causes no notification.
    pub(crate) revision: u64,
}

/// Lists must be consistent reads. `ListSemantic::Any` and kube's streaming lists both request version 0, which a lagging
/// API server may serve with older policies and pods than the stored ones. Pages limit the memory of a list.
fn watch_config() -> watcher::Config {
    watcher::Config::default().list_semantic(ListSemantic::MostRecent)
}

/// Watches objects until the receiver is dropped. `fields` and `labels` are selectors, and empty ones match all. A change of
/// a field that `T` lacks causes no notification.
pub(crate) fn mirror<T>(api: kube::Api<DynamicObject>, fields: &str, labels: &str) -> watch::Receiver<Mirror<T>>
where
    T: DeserializeOwned + PartialEq + Send + Sync + 'static,
{
    let config = watch_config().fields(fields).labels(labels).timeout(WATCH_SECONDS);
    follow(async { (api, config) }, RETRY_DELAY)
}

/// Like [`mirror`], for the objects of the whole cluster that every node watches.
pub(crate) fn mirror_with_backoff<T>(cluster: &Cluster, kind: Kind, labels: &str) -> watch::Receiver<Mirror<T>>
where
    T: DeserializeOwned + PartialEq + Send + Sync + 'static,
{
    mirror_resource(cluster, resource_of(kind), labels)
}

/// Like [`mirror_with_backoff`], for a kind whose version the API server has reported.
pub(crate) fn mirror_resource<T>(cluster: &Cluster, resource: ApiResource, labels: &str) -> watch::Receiver<Mirror<T>>
where
    T: DeserializeOwned + PartialEq + Send + Sync + 'static,
{
    let config = watch_config().labels(labels);
    let connect = cluster.clone().for_long_watches();
    let watch = async move {
        let (cluster, seconds) = connect.await;
        (kube::Api::all_with(cluster.client, &resource), config.timeout(seconds))
    };
    follow(watch, MAX_BACKOFF)
}

/// Reads objects once.
pub(crate) async fn list<T: DeserializeOwned>(api: kube::Api<DynamicObject>) -> kube::Result<Objects<T>> {
    let objects = api.list(&ListParams::default()).await?;
    Ok(objects.iter().filter_map(|object| Some((key(object), parse(object)?))).collect())
}

/// The delay before the next request: it doubles with each failure, and its second half is random.
fn backoff(failures: u32, max_delay: Duration) -> Duration {
    let delay = RETRY_DELAY.saturating_mul(2_u32.saturating_pow(failures)).min(max_delay);
    delay.mul_f64(rand::random_range(0.5..=1.0))
}

fn follow<T>(
    watch: impl Future<Output = (kube::Api<DynamicObject>, watcher::Config)> + Send + 'static,
    max_delay: Duration,
) -> watch::Receiver<Mirror<T>>
where
    T: DeserializeOwned + PartialEq + Send + Sync + 'static,
{
    let (sender, receiver) = watch::channel(Mirror { objects: None, error: None, revision: 0 });
    let follow = async move {
        let (api, config) = watch.await;
        let mut events = pin!(watcher::watcher(api, config));
        let mut listed = Objects::new();
        let mut failures = 0;
        loop {
            // A watch that reconnects sends no event, and one that fails sends an error within this time. So a timeout
            // (`None`) means that the watch works.
            let next = tokio::time::timeout(CONNECT_TIMEOUT + 2 * RETRY_DELAY, events.next());
            let event = tokio::select! {
                event = next => event.ok().flatten(),
                () = sender.closed() => return,
            };

            let has_failed = matches!(event, Some(Err(_)));
            if matches!(event, None | Some(Ok(Event::InitDone | Event::Apply(_) | Event::Delete(_)))) {
                failures = 0;
            }
            sender.send_if_modified(|mirror| mirror.apply(event, &mut listed));

            if has_failed {
                tokio::time::sleep(backoff(failures, max_delay)).await;
                failures += 1;
            }
        }
    };
    spawn(follow);
    receiver
}

impl<T: DeserializeOwned + PartialEq> Mirror<T> {
    /// Returns whether anything has changed. `listed` collects a list until it is complete.
    fn apply(&mut self, event: Option<watcher::Result<Event<DynamicObject>>>, listed: &mut Objects<T>) -> bool {
        let event = match event {
            Some(Err(error)) => {
                let is_new = self.error.replace(error.to_string()).is_none();
                if is_new {
                    tracing::warn!(%error, "cannot watch the API server; the last known state stays in use");
                }
                return is_new;
            }
            Some(Ok(event)) => event,
            None => return self.error.take().is_some(),
        };

        if let Event::InitApply(object) | Event::Apply(object) | Event::Delete(object) = &event {
            let version = object.metadata.resource_version.as_ref().and_then(|version| version.parse().ok());
            self.revision = self.revision.max(version.unwrap_or(0));
        }

        let has_recovered = !matches!(event, Event::Init) && self.error.take().is_some();
        let has_changed = match (event, &mut self.objects) {
            (Event::Init, _) => {
                listed.clear();
                false
            }
            (Event::InitApply(object), _) => {
                listed.extend(parse(&object).map(|parsed| (key(&object), parsed)));
                false
            }
            (Event::InitDone, objects) => {
                *objects = Some(std::mem::take(listed));
                true
            }
            (Event::Apply(object), Some(objects)) => parse(&object).is_some_and(|parsed| {
                let is_changed = objects.get(&key(&object)) != Some(&parsed);
                if is_changed {
                    objects.insert(key(&object), parsed);
                }
                is_changed
            }),
            (Event::Delete(object), Some(objects)) => objects.remove(&key(&object)).is_some(),
            (Event::Apply(_) | Event::Delete(_), None) => false,
        };
        has_recovered || has_changed
    }
}

fn key(object: &DynamicObject) -> (String, String) {
    (object.metadata.namespace.clone().unwrap_or_default(), object.metadata.name.clone().unwrap_or_default())
}

fn parse<T: DeserializeOwned>(object: &DynamicObject) -> Option<T> {
    let parsed = serde_json::to_value(object).and_then(serde_json::from_value);
    parsed.inspect_err(|error| tracing::warn!(name = object.metadata.name, %error, "an object is ignored")).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn lists_are_consistent_and_paged() {
        let config = watch_config();

        assert_eq!(config.list_semantic, ListSemantic::MostRecent);
        assert_eq!(config.initial_list_strategy, watcher::InitialListStrategy::ListWatch);
        assert!(config.page_size.is_some());
    }

    #[test]
    fn deletion_advances_the_revision() {
        let object = |version: &str| serde_json::from_value(json!({"metadata": {"resourceVersion": version}})).unwrap();
        let mut mirror = Mirror::<Value> { objects: Some(Objects::new()), error: None, revision: 0 };

        for event in [Event::Apply(object("7")), Event::Delete(object("12"))] {
            mirror.apply(Some(Ok(event)), &mut Objects::new());
        }
        assert_eq!(mirror.revision, 12);
    }

    #[test]
    fn nodes_retry_later_and_at_different_times() {
        assert!(backoff(0, MAX_BACKOFF) <= RETRY_DELAY);

        let delays: BTreeSet<_> = (0..10).map(|_| backoff(u32::MAX, MAX_BACKOFF)).collect();
        assert!(delays.len() > 1 && delays.iter().all(|delay| (MAX_BACKOFF / 2..=MAX_BACKOFF).contains(delay)));
    }
}
