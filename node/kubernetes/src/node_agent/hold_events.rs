//! Describes the holds of this node's pods in warning events of their Services, so that kubectl explains them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kube::api::PostParams;
use serde_json::json;
use starling_admin::{HeldReport, HomeReport, HomeSource};
use starling_agent::Workloads;
use starling_proto::{Endpoint, Finding, Place, ServiceName, Severity};
use tokio::task::JoinSet;

use super::watches::Watches;
use crate::api::{self, API_TIMEOUT, Cluster};
use crate::objects::Offer;
use crate::plan::{Plan, Workload};
use crate::pods::instance_name;

const REASON: &str = "Held";
/// A node writes at most one event in this time.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between two events about one hold.
const MIN_EVENT_INTERVAL: Duration = Duration::from_secs(10);
/// By default, the API server deletes an event after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_mins(30);
/// The limit of the API `events.k8s.io`.
const MAX_MESSAGE_BYTES: usize = 1024;

/// One hold of the pods of a Kubernetes Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    /// The Kubernetes Service.
    service: ServiceName,
    /// A recreated Service does not show the events of its predecessor.
    uid: String,
    /// The mesh service whose home causes the hold.
    home_of: ServiceName,
}

pub(super) struct HoldEvents {
    workloads: Workloads,
    cluster: Cluster,
    node_name: String,
    polled: Instant,
    schedule: Schedule,
    /// Each request returns its subject if it must be repeated soon.
    requests: JoinSet<Option<Subject>>,
}

impl HoldEvents {
    pub(super) fn new(workloads: Workloads, cluster: Cluster, node_name: String) -> Self {
        Self {
            workloads,
            cluster,
            node_name,
            polled: Instant::now(),
            schedule: Schedule::default(),
            requests: JoinSet::new(),
        }
    }

    /// Starts the request for an event that is due, and does not wait for it.
    pub(super) fn on_tick(&mut self, plan: &Plan, watches: &Watches) {
        while let Some(result) = self.requests.try_join_next() {
            if let Ok(Some(subject)) = result {
                self.schedule.on_failure(&subject);
            }
        }

        if self.polled.elapsed() < POLL_INTERVAL || !self.requests.is_empty() {
            return;
        }
        self.polled = Instant::now();

        // The reports cover the whole mesh, and most nodes have no use for them.
        let reports = if self.may_have_holds(plan) { self.workloads.home_reports() } else { Vec::new() };
        let messages = messages(&reports, plan, &self.node_name, |service| watches.service_uid(service));
        if let Some((subject, message)) = self.schedule.next(messages, self.polled) {
            self.requests.spawn(write(self.cluster.clone(), self.node_name.clone(), subject, message));
        }
    }

    fn may_have_holds(&self, plan: &Plan) -> bool {
        plan.offered()
            .iter()
            .any(|(_, service)| self.workloads.instances_of(service).iter().any(Endpoint::is_held_for_tcp))
    }
}

/// Returns the subject if the failure may pass soon.
async fn write(cluster: Cluster, node_name: String, subject: Subject, message: String) -> Option<Subject> {
    let service = &subject.service;
    let object = json!({"apiVersion": "v1", "kind": "Service", "namespace": service.namespace(), "name": service.name(), "uid": subject.uid});
    let source = json!({"component": "starling-node", "host": node_name});
    let event = serde_json::from_value(api::warning_event(&object, REASON, &message, &source)).ok()?;

    let events = cluster.api(api::EVENT, Some(service.namespace()));
    match tokio::time::timeout(API_TIMEOUT, events.create(&PostParams::default(), &event)).await {
        Ok(Ok(_)) => None,
        // A missing right does not pass by itself.
        Ok(Err(kube::Error::Api(status))) if status.code == 403 => {
            tracing::warn!(%service, cause = %status.message, "cannot write the event about a hold");
            None
        }
        // The watches report an API server that does not respond.
        Ok(Err(_)) | Err(_) => Some(subject),
    }
}

/// The description of each hold that applies to a pod of this node. `uid_of` finds the UID of a Kubernetes Service.
fn messages(
    reports: &[HomeReport],
    plan: &Plan,
    node_name: &str,
    uid_of: impl Fn(&ServiceName) -> Option<String>,
) -> BTreeMap<Subject, String> {
    let mut messages = BTreeMap::new();
    for report in reports.iter().filter(|report| report.source != HomeSource::None) {
        let Some(hold) = report.hold().filter(|hold| hold.severity != Severity::Note) else { continue };

        for pod in plan.workloads.values() {
            for offer in pod.offers.iter().filter(|offer| !offer.is_alias) {
                if report.held.iter().any(|held| is_offer(report, held, pod, offer, node_name))
                    && let Ok(service) = ServiceName::try_new(&pod.namespace, &offer.name)
                    && let Some(uid) = uid_of(&service)
                {
                    messages.insert(Subject { service, uid, home_of: report.service.clone() }, message(&hold));
                }
            }
        }
    }
    messages
}

/// Whether the held instance is this offer, or leads to its port under another name.
fn is_offer(report: &HomeReport, held: &HeldReport, pod: &Workload, offer: &Offer, node_name: &str) -> bool {
    let has_name = |service: ServiceName| service == report.service || held.other_names.contains(&service);

    matches!(held.place, Place::Pods { cluster, .. } if cluster == pod.cluster_id())
        && held.instance == instance_name(pod, node_name).as_str()
        && offer.services(&pod.namespace).any(has_name)
}

/// The message and the commands that fit. A part of a command could do something else.
fn message(hold: &Finding) -> String {
    let mut message = hold.message[..hold.message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned();
    for command in hold.hint.lines() {
        if message.len() + 1 + command.len() <= MAX_MESSAGE_BYTES {
            message.push('\n');
            message.push_str(command);
        }
    }
    message
}

/// The last event about each hold.
#[derive(Default)]
struct Schedule(BTreeMap<Subject, LastEvent>);

struct LastEvent {
    /// `None` if the request has failed.
    message: Option<String>,
    at: Instant,
}

impl Schedule {
    /// Chooses the due event that has waited longest, and counts it as written.
    fn next(&mut self, messages: BTreeMap<Subject, String>, now: Instant) -> Option<(Subject, String)> {
        self.0
            .retain(|subject, last| messages.contains_key(subject) || now.duration_since(last.at) < MIN_EVENT_INTERVAL);

        let due = messages
            .into_iter()
            .filter(|(subject, message)| self.0.get(subject).is_none_or(|last| last.is_due(message, now)));
        let (subject, message) = due.min_by_key(|(subject, _)| self.0.get(subject).map(|last| last.at))?;

        self.0.insert(subject.clone(), LastEvent { message: Some(message.clone()), at: now });
        Some((subject, message))
    }

    fn on_failure(&mut self, subject: &Subject) {
        if let Some(last) = self.0.get_mut(subject) {
            last.message = None;
        }
    }
}

impl LastEvent {
    fn is_due(&self, message: &str, now: Instant) -> bool {
        let interval = if self.message.as_deref() == Some(message) { REPEAT_INTERVAL } else { MIN_EVENT_INTERVAL };
        now.duration_since(self.at) >= interval
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pod `db-0` in cluster 1, with the Services `db` and `db-rw`. The latter also serves `ledger`.
    fn plan() -> Plan {
        let offer = |name: &str, also_serves: Option<&str>| {
            let origin = json!({"also_serves": also_serves});
            json!({"name": name, "port": 1, "target": 1, "protocol": "tcp", "ignores_readiness": false, "origin": origin})
        };
        let offers = [offer("db", None), offer("db-rw", Some("ledger"))];
        let pod = json!({"namespace": "shop", "name": "db-0", "cluster": 1_u64 << 32, "offers": offers});
        serde_json::from_value(json!({"workloads": {"db-0": pod}})).unwrap()
    }

    fn report(service: &str, place: &str, instance: &str) -> HomeReport {
        let held = HeldReport {
            place: place.parse().unwrap(),
            instance: instance.to_owned(),
            container: None,
            local_callers: false,
            other_names: Vec::new(),
            all_protocols: false,
            held_with: Vec::new(),
        };
        HomeReport {
            service: service.parse().unwrap(),
            source: HomeSource::FirstSeen,
            places: vec!["vm".parse().unwrap()],
            down: false,
            tcp: true,
            undeclared_storage: false,
            deciding: false,
            held: vec![held],
            pooled: Vec::new(),
        }
    }

    fn own_report() -> HomeReport {
        report("db.shop", "shop/db@1", "db-0")
    }

    fn messages_of(report: HomeReport) -> BTreeMap<Subject, String> {
        messages(&[report], &plan(), "node1", |service| Some(service.to_string()))
    }

    fn services(report: HomeReport) -> Vec<String> {
        messages_of(report).into_keys().map(|subject| subject.service.name().to_owned()).collect()
    }

    #[test]
    fn event_has_the_message_and_the_commands_of_the_hold() {
        let hold = own_report().hold().unwrap();

        assert_eq!(
            messages_of(own_report()).into_values().collect::<Vec<_>>(),
            [format!("{}\n{}", hold.message, hold.hint)]
        );
    }

    #[test]
    fn event_belongs_to_each_service_of_a_held_local_pod() {
        assert_eq!(services(own_report()), ["db"]);
        assert_eq!(services(report("ledger", "shop/db-rw@1", "db-0")), ["db-rw"]);

        let mut with_other_name = own_report();
        with_other_name.held[0].other_names.push("db-rw.shop".parse().unwrap());
        let mut names = services(with_other_name);
        names.sort();
        assert_eq!(names, ["db", "db-rw"]);
    }

    #[test]
    fn hold_elsewhere_or_without_an_effect_has_no_event() {
        for report in [
            report("db.shop", "shop/db@1", "db-1"),
            report("db.shop", "shop/db@2", "db-0"),
            report("db.shop", "b", "db-0"),
            HomeReport { tcp: false, ..own_report() },
            HomeReport { source: HomeSource::None, ..own_report() },
        ] {
            assert!(messages_of(report.clone()).is_empty(), "{report:?}");
        }
    }

    #[test]
    fn long_message_keeps_only_whole_commands() {
        let text = "a".repeat(MAX_MESSAGE_BYTES - 10);
        assert_eq!(message(&Finding::warning(&text).with_hint("first\nsecond")), format!("{text}\nfirst"));

        assert_eq!(message(&Finding::warning(text.repeat(2))).len(), MAX_MESSAGE_BYTES);
    }

    #[test]
    fn event_is_written_for_a_new_text_and_before_it_expires() {
        let down = || HomeReport { down: true, ..own_report() };
        let mut schedule = Schedule::default();
        let mut now = Instant::now();

        for (wait, report, is_written) in [
            (Duration::ZERO, own_report(), true),
            (POLL_INTERVAL, down(), false),
            (MIN_EVENT_INTERVAL, down(), true),
            (MIN_EVENT_INTERVAL, down(), false),
            (REPEAT_INTERVAL, down(), true),
        ] {
            now += wait;
            assert_eq!(schedule.next(messages_of(report), now).is_some(), is_written, "{wait:?}");
        }
    }

    #[test]
    fn failed_event_is_repeated_after_the_others() {
        let mut messages = messages_of(own_report());
        messages.extend(messages_of(report("ledger", "shop/db-rw@1", "db-0")));
        let mut schedule = Schedule::default();
        let start = Instant::now();

        let (failed, _) = schedule.next(messages.clone(), start).unwrap();
        schedule.on_failure(&failed);

        let later = start + MIN_EVENT_INTERVAL;
        assert_ne!(schedule.next(messages.clone(), later).unwrap().0, failed);
        assert_eq!(schedule.next(messages.clone(), later).unwrap().0, failed);
        assert_eq!(schedule.next(messages, later), None);
    }
}
