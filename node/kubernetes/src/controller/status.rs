//! The `status` of a resource: Gateway API parent entries for routes, and kstatus conditions for the other kinds.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};
use starling_admin::{CheckReport, CheckState};
use starling_proto::Finding;

use super::resource::Resource;
use crate::api;

const CONTROLLER_NAME: &str = "starling.mesh/controller";
/// Maximum length of a message, in characters. The API server refuses more than 32,768 bytes.
const MAX_MESSAGE: usize = 4_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Reason {
    Accepted,
    Pending,
    NotAllowed,
    Invalid,
    TestFailed,
    Conflict,
    LimitExceeded,
    NoMatchingParent,
    ResolvedRefs,
    BackendNotFound,
    RefNotPermitted,
    InvalidKind,
}

/// The content of one condition.
#[derive(Debug, Clone)]
pub(super) struct Assessment {
    pub(super) reason: Reason,
    pub(super) message: String,
}

impl Assessment {
    pub(super) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    pub(super) fn add(&mut self, remark: &str) {
        self.message = format!("{}; {remark}", self.message);
    }

    fn short_message(&self) -> String {
        self.message.chars().take(MAX_MESSAGE).collect()
    }

    fn condition(&self, kind: &str, resource: &Resource, previous: &Value) -> Value {
        let status = match self.reason {
            Reason::Accepted | Reason::ResolvedRefs => "True",
            Reason::Pending => "Unknown",
            _ => "False",
        };
        let status = if kind == "Stalled" { "True" } else { status };

        let unchanged = list(&previous["conditions"]).iter().find(|old| old["type"] == kind && old["status"] == status);
        let since = match unchanged {
            Some(old) => old["lastTransitionTime"].clone(),
            None => format!("{:.0}", Timestamp::now()).into(),
        };

        json!({
            "type": kind,
            "status": status,
            "reason": self.reason,
            "message": self.short_message(),
            "lastTransitionTime": since,
            "observedGeneration": resource.generation,
        })
    }
}

/// The assessments of a resource. The maps are by the path of a route's parent, such as `spec.parentRefs[0]`.
pub(super) struct Verdict {
    pub(super) accepted: Assessment,
    /// The parents on which an accepted route has no effect.
    pub(super) unmatched: BTreeMap<String, Assessment>,
    pub(super) references: BTreeMap<String, Assessment>,
    /// The part of the message about direct callers, which also becomes a warning event.
    pub(super) direct_callers: Option<String>,
}

impl From<Assessment> for Verdict {
    fn from(accepted: Assessment) -> Self {
        Self { accepted, unmatched: BTreeMap::new(), references: BTreeMap::new(), direct_callers: None }
    }
}

impl Verdict {
    fn conditions(&self, resource: &Resource) -> Value {
        let kinds: &[&str] = match self.accepted.reason {
            Reason::Accepted | Reason::Pending => &["Accepted", "Ready"],
            _ => &["Accepted", "Ready", "Stalled"],
        };
        kinds.iter().map(|kind| self.accepted.condition(kind, resource, &resource.status)).collect()
    }

    fn parent_entry(&self, resource: &Resource, index: usize, parent: &Value) -> Value {
        let path = format!("spec.parentRefs[{index}]");
        let previous = own_entries(resource).find(|entry| entry["parentRef"] == *parent).unwrap_or(&Value::Null);

        let accepted = self.unmatched.get(&path).unwrap_or(&self.accepted);
        let mut conditions = vec![accepted.condition("Accepted", resource, previous)];
        if accepted.reason == Reason::Pending {
            // Argo CD takes a route for healthy unless a condition is false, or this one is not true.
            conditions.push(accepted.condition("Programmed", resource, previous));
        }
        conditions.extend(self.references.get(&path).map(|found| found.condition("ResolvedRefs", resource, previous)));
        json!({"parentRef": parent, "controllerName": CONTROLLER_NAME, "conditions": conditions})
    }
}

/// The fields of `status` to write; `None` if it is current. Without a verdict, a route loses this controller's entries.
pub(super) fn update(resource: &Resource, verdict: Option<&Verdict>) -> Option<Value> {
    if !resource.is_route() {
        let verdict = verdict?;
        let mut status = json!({"conditions": verdict.conditions(resource)});
        if verdict.accepted.reason != Reason::Pending {
            status["observedGeneration"] = resource.generation.clone();
        }
        return (status["conditions"] != resource.status["conditions"]).then_some(status);
    }

    let mut entries = Vec::new();
    if let Some(verdict) = verdict {
        entries.extend(resource.parents.iter().map(|(index, parent)| verdict.parent_entry(resource, *index, parent)));
    }

    // Other controllers may reorder the entries.
    if own_entries(resource).count() == entries.len() && own_entries(resource).all(|entry| entries.contains(entry)) {
        return None;
    }

    let others = list(&resource.status["parents"]).iter().filter(|entry| entry["controllerName"] != CONTROLLER_NAME);
    Some(json!({"parents": others.cloned().chain(entries).collect::<Vec<_>>()}))
}

/// Whether the status describes the current generation.
pub(super) fn is_observed(resource: &Resource) -> bool {
    let mut entries = own_entries(resource).chain([&resource.status]);
    entries.any(|entry| {
        let accepted = &entry["conditions"][0];
        accepted["observedGeneration"] == resource.generation && accepted["status"] != "Unknown"
    })
}

/// The event for direct callers that the status does not name yet.
pub(super) fn event(resource: &Resource, verdict: &Verdict) -> Option<Value> {
    let known = resource.status["conditions"][0]["message"].as_str().unwrap_or_default();
    let message = verdict.direct_callers.as_ref().filter(|message| !known.contains(*message))?;

    Some(warning_event(resource, "DirectCallers", message))
}

/// The event for a refusal that the status does not show yet.
pub(super) fn refusal_event(resource: &Resource, refusal: &Assessment) -> Option<Value> {
    let is_shown = own_entries(resource).chain([&resource.status]).any(|entry| {
        let accepted = &entry["conditions"][0];
        accepted["observedGeneration"] == resource.generation && accepted["reason"] == json!(refusal.reason)
    });
    if is_shown || refusal.reason == Reason::Pending {
        return None;
    }

    Some(warning_event(resource, &format!("{:?}", refusal.reason), &refusal.short_message()))
}

/// The result of `starling check` for a refused resource.
pub(super) fn refusal_check(resource: &Resource, refusal: &Assessment) -> Option<CheckReport> {
    let state = match refusal.reason {
        Reason::Pending => return None,
        // An administrator's override is deliberate, and is in effect.
        Reason::Conflict => CheckState::Warning,
        _ => CheckState::Failed,
    };

    let found = format!("{} is refused: {}", resource.name, refusal.short_message());
    Some(CheckReport::new("resources", state, found, "correct or delete the resource"))
}

fn warning_event(resource: &Resource, reason: &str, message: &str) -> Value {
    api::warning_event(&resource.reference, reason, message, &json!({"component": "starling-controller"}))
}

/// Formats problems for a message.
pub(super) fn describe(problems: &[Finding]) -> String {
    let describe = |problem: &Finding| {
        if problem.hint.is_empty() { problem.to_string() } else { format!("{problem} ({})", problem.hint) }
    };
    problems.iter().map(describe).collect::<Vec<_>>().join("; ")
}

fn own_entries(resource: &Resource) -> impl Iterator<Item = &Value> {
    list(&resource.status["parents"]).iter().filter(|entry| entry["controllerName"] == CONTROLLER_NAME)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
