//! Policies of Istio and Linkerd as [`AuthorizationPolicy`] documents.
//!
//! The result never allows more than the original. Rules of an Allow policy that have no counterpart are left out. A
//! policy that cannot do without them, such as a Deny policy, is not converted.

mod istio;
mod linkerd;
mod manifest;

use std::collections::BTreeSet;
use std::fmt;

use manifest::{Gap, Resource, is_policy, list};
pub use manifest::{Operation, PolicySpec, Rule, Source};
use serde_json::Value;

use crate::authorization_policy::{AuthorizationPolicy, Effect as ProblemEffect};
use crate::authorize::Action;

/// Result of a conversion.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conversion {
    /// Documents without a [`PolicyDefect`](crate::PolicyDefect).
    pub documents: Vec<Converted>,
    /// All parts of the input that have no counterpart.
    pub notes: Vec<Note>,
    /// Namespaces and names of the documents.
    names: BTreeSet<(String, String)>,
}

/// A converted document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Converted {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// The body.
    pub spec: PolicySpec,
}

/// A part of the input without a counterpart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// Kind, namespace and name of the original.
    pub original: String,
    /// The field.
    pub field: String,
    /// Why it has no counterpart.
    pub reason: String,
    /// Consequence for the result.
    pub effect: Effect,
}

/// Consequence of a missing counterpart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The same calls are allowed.
    None,
    /// The part is left out, so less is allowed.
    AllowsLess,
    /// The whole original is missing in the result.
    NotConverted,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { original, field, reason, effect } = self;
        let effect = match effect {
            Effect::None => "",
            Effect::AllowsLess => "; left out, so less is allowed",
            Effect::NotConverted => "; not converted",
        };
        write!(f, "{original}: {field}: {reason}{effect}")
    }
}

impl Conversion {
    /// Is there an original without a result?
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.notes.iter().any(|note| note.effect == Effect::NotConverted)
    }

    fn note(&mut self, original: &impl fmt::Display, gap: Gap, effect: Effect) {
        let Gap { field, reason } = gap;
        self.notes.push(Note { original: original.to_string(), field, reason, effect });
    }

    /// Adds the document converted from `original`, unless it would allow more or refuse less than the original. Each gap
    /// becomes a note.
    fn add(&mut self, original: &Resource<'_>, converted: Result<PolicySpec, Gap>, mut gaps: Vec<Gap>) {
        let checked = match converted {
            // A Deny policy with gaps would refuse less than the original.
            Ok(spec) if spec.action != Action::Allow && !gaps.is_empty() => Ok(None),
            Ok(spec) => self.check(original, &spec).map(|()| Some(spec)),
            Err(gap) => Err(gap),
        };
        let spec = checked.unwrap_or_else(|gap| {
            gaps.push(gap);
            None
        });

        let effect = if spec.is_some() { Effect::AllowsLess } else { Effect::NotConverted };
        let mut noted = BTreeSet::new();
        for gap in gaps {
            if noted.insert(gap.clone()) {
                self.note(original, gap, effect);
            }
        }

        if let Some(spec) = spec {
            let namespace = original.namespace.to_owned();
            let name = original.name.to_owned();
            self.names.insert((namespace.clone(), name.clone()));
            self.documents.push(Converted { namespace, name, spec });
        }
    }

    fn check(&self, original: &Resource<'_>, spec: &PolicySpec) -> Result<(), Gap> {
        let Resource { namespace, name, .. } = original;
        original.check_names()?;
        if self.names.contains(&((*namespace).to_owned(), (*name).to_owned())) {
            return Err(Gap::new("metadata.name", "another policy of the input has this name"));
        }

        let body = serde_json::to_value(spec).map_err(|error| Gap::new("spec", error.to_string()))?;
        let policy = AuthorizationPolicy::new(namespace, name, "", &body);
        let problem = policy.problems().iter().find(|problem| problem.effect != ProblemEffect::Suspicious);
        problem.map_or(Ok(()), |problem| Err(Gap::new("spec", problem.to_string())))
    }
}

/// Converts manifests. Lists, as `kubectl get -o yaml` prints them, are read as their items.
#[must_use]
pub fn convert(manifests: &[Value]) -> Conversion {
    let mut conversion = Conversion::default();
    let mut resources = Vec::new();
    for (index, manifest) in manifests.iter().enumerate() {
        read(manifest, None, &format!("document {}", index + 1), &mut resources, &mut conversion);
    }

    for resource in &resources {
        convert_one(resource, &mut conversion);
    }
    for linkerd::Outcome { original, converted, gaps } in linkerd::convert(&resources) {
        conversion.add(&original, converted, gaps);
    }
    conversion
}

/// Adds a manifest, or each item of a list, to `resources`. `listed_as`: the `apiVersion` and `kind` that a typed list
/// gives its items.
fn read<'v>(
    manifest: &'v Value,
    listed_as: Option<(&'v str, &'v str)>,
    place: &str,
    resources: &mut Vec<Resource<'v>>,
    conversion: &mut Conversion,
) {
    if manifest.is_null() {
        return;
    }

    let api_version = manifest["apiVersion"].as_str();
    let kind = manifest["kind"].as_str();
    let Some(item_kind) = kind.and_then(|kind| kind.strip_suffix("List")) else {
        match Resource::read(manifest, listed_as) {
            Ok(resource) => resources.push(resource),
            Err(gap) => conversion.note(&place, gap, Effect::NotConverted),
        }
        return;
    };

    let listed_as = api_version.zip(Some(item_kind)).filter(|(_, kind)| !kind.is_empty());
    match list(&manifest["items"], "items") {
        Ok(items) => {
            for (index, item) in items.iter().enumerate() {
                read(item, listed_as, &format!("{place}, items[{index}]"), resources, conversion);
            }
        }
        Err(gap) => conversion.note(&place, gap, Effect::NotConverted),
    }
}

/// Converts a policy of Istio, and reports what is neither that nor a resource of Linkerd.
fn convert_one(resource: &Resource<'_>, conversion: &mut Conversion) {
    let Resource { group, version, kind, .. } = resource;
    let is_istio_policy = (*group, *kind) == ("security.istio.io", "AuthorizationPolicy");
    if is_istio_policy && matches!(*version, "v1" | "v1beta1") {
        return convert_istio_policy(resource, conversion);
    }

    if linkerd::is_route(resource) && linkerd::servers(resource).next().is_none() {
        let gap = Gap::new("spec.parentRefs", "it belongs to no Server; ignored");
        return conversion.note(resource, gap, Effect::None);
    }
    // Linkerd's resources refer to each other, so they are converted together afterwards.
    if linkerd::is_known(resource) {
        return;
    }

    if *group == "starling" {
        let gap = Gap::new("apiVersion", "this is a document of Starling already");
        conversion.note(resource, gap, Effect::NotConverted);
    } else if is_policy(group, kind) {
        let reason = format!("{group}/{version} {kind} has no counterpart");
        conversion.note(resource, Gap::new("apiVersion", reason), Effect::NotConverted);
    } else {
        conversion.note(resource, Gap::new("kind", "no policy; ignored"), Effect::None);
    }
}

fn convert_istio_policy(policy: &Resource<'_>, conversion: &mut Conversion) {
    if istio::is_audit(policy) {
        let gap = Gap::new("spec.action", "AUDIT only marks requests for the log");
        return conversion.note(policy, gap, Effect::None);
    }
    if istio::denies_nothing(policy) {
        let gap = Gap::new("spec.rules", "a DENY policy without rules refuses nothing; ignored");
        return conversion.note(policy, gap, Effect::None);
    }

    let mut gaps = Vec::new();
    let converted = istio::convert(policy, &mut gaps);
    conversion.add(policy, converted, gaps);
}
