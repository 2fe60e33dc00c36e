//! Kubernetes manifests: their fields, whose schema nobody has checked, and label selectors as names of services.

use std::fmt;

use serde_json::Value;
use starling_proto::ServiceName;

/// Labels whose value is the name of the service, by convention.
const NAME_LABELS: [&str; 2] = ["app", "app.kubernetes.io/name"];

/// A Kubernetes manifest.
#[derive(Debug, Clone, Copy)]
pub(super) struct Resource<'v> {
    pub(super) group: &'v str,
    pub(super) version: &'v str,
    pub(super) kind: &'v str,
    pub(super) namespace: &'v str,
    pub(super) name: &'v str,
    pub(super) metadata: &'v Value,
    pub(super) spec: &'v Value,
}

impl<'v> Resource<'v> {
    /// Reads a manifest. Entries of a typed list need neither `apiVersion` nor `kind`.
    pub(super) fn read(value: &'v Value, listed_as: Option<(&'v str, &'v str)>) -> Result<Self, Gap> {
        let or_listed = |field: &str, listed: Option<&'v str>| match (&value[field], listed) {
            (Value::Null, Some(listed)) => Ok(listed),
            (value, _) => text(value, field),
        };
        let api_version = or_listed("apiVersion", listed_as.map(|listed| listed.0))?;
        let kind = or_listed("kind", listed_as.map(|listed| listed.1))?;
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let known = ["apiVersion", "kind", "metadata", "spec", "status"];
        let misplaced = value.as_object().into_iter().flatten().find(|(field, _)| !known.contains(&field.as_str()));
        if let Some((field, _)) = misplaced.filter(|_| is_policy(group, kind)) {
            return Err(Gap::new(field, "this field has no place beside spec"));
        }
        let metadata = &value["metadata"];
        let name = text(&metadata["name"], "metadata.name")?;
        let namespace = text_or(&metadata["namespace"], "default", "metadata.namespace")?;
        Ok(Self { group, version, kind, namespace, name, metadata, spec: &value["spec"] })
    }

    /// Checks the names, which the converted document takes over.
    pub(super) fn check_names(&self) -> Result<(), Gap> {
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if self.name.is_empty() || !self.name.chars().all(is_name) {
            return Err(Gap::new("metadata.name", "letters, digits, '-', '.' and '_' are allowed"));
        }
        let namespace = ServiceName::try_new(self.namespace, "any");
        namespace.map(drop).map_err(|error| Gap::new("metadata.namespace", error.to_string()))
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}

/// May it limit who calls whom?
pub(super) fn is_policy(group: &str, kind: &str) -> bool {
    let is_of_mesh = matches!(group, "security.istio.io" | "policy.linkerd.io");
    is_of_mesh || ["Policy", "Permission", "Intentions"].iter().any(|end| kind.ends_with(end))
}

/// A part of a manifest that cannot be converted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gap {
    pub(super) field: String,
    pub(super) reason: String,
}

impl Gap {
    pub(super) fn new(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { field: field.into(), reason: reason.into() }
    }
}

/// The fields that are set. `null` and an empty list are the same as no field; an empty object is not.
pub(super) fn fields<'v>(value: &'v Value, place: &str) -> Result<Vec<(&'v str, &'v Value)>, Gap> {
    let object = value.as_object().ok_or_else(|| Gap::new(place, "an object is expected"))?;
    let is_set = |value: &Value| !value.is_null() && value.as_array().is_none_or(|list| !list.is_empty());
    Ok(object.iter().filter(|(_, value)| is_set(value)).map(|(field, value)| (field.as_str(), value)).collect())
}

/// All fields. An empty one mostly comes from a template whose variable is empty, and would match everything.
pub(super) fn filled<'v>(value: &'v Value, place: &str) -> Result<Vec<(&'v str, &'v Value)>, Gap> {
    let set = fields(value, place)?;
    let is_set = |field: &String| set.iter().any(|(known, _)| known == field);
    match value.as_object().into_iter().flatten().find(|(field, _)| !is_set(field)) {
        Some((field, _)) => Err(Gap::new(format!("{place}.{field}"), "it is empty: write its entries, or remove it")),
        None => Ok(set),
    }
}

/// Refuses fields that are not listed: each could be a condition.
pub(super) fn only(value: &Value, known: &[&str], place: &str) -> Result<(), Gap> {
    match fields(value, place)?.iter().find(|(field, _)| !known.contains(field)) {
        Some((field, _)) => Err(Gap::new(format!("{place}.{field}"), "this field has no counterpart")),
        None => Ok(()),
    }
}

/// A list; empty if the field is not set.
pub(super) fn list<'v>(value: &'v Value, place: &str) -> Result<&'v [Value], Gap> {
    match value {
        Value::Null => Ok(&[]),
        Value::Array(list) => Ok(list),
        _ => Err(Gap::new(place, "a list is expected")),
    }
}

pub(super) fn text<'v>(value: &'v Value, place: &str) -> Result<&'v str, Gap> {
    value.as_str().ok_or_else(|| Gap::new(place, "a string is expected"))
}

pub(super) fn text_or<'v>(value: &'v Value, default: &'v str, place: &str) -> Result<&'v str, Gap> {
    if value.is_null() { Ok(default) } else { text(value, place) }
}

/// Converts the entries of a list of alternatives. Entries that fail are left out and reported; if none remains, the
/// last failure is returned, because an empty list would match everything.
pub(super) fn alternatives<'v, T>(
    value: &'v Value,
    place: &str,
    gaps: &mut Vec<Gap>,
    mut convert: impl FnMut(&'v Value, &str, &mut Vec<Gap>) -> Result<T, Gap>,
) -> Result<Vec<T>, Gap> {
    let (mut converted, mut last) = (Vec::new(), None);
    for (index, entry) in list(value, place)?.iter().enumerate() {
        match convert(entry, &format!("{place}[{index}]"), gaps) {
            Ok(one) => converted.push(one),
            Err(gap) => gaps.extend(last.replace(gap)),
        }
    }
    match last {
        Some(gap) if converted.is_empty() => Err(gap),
        last => {
            gaps.extend(last);
            Ok(converted)
        }
    }
}

/// Services that a selector selects: all of the namespace if it is empty.
pub(super) fn selected_services(namespace: &str, selector: &Value, place: &str) -> Result<Vec<String>, Gap> {
    if selector.is_null() {
        return Ok(vec!["*".to_owned()]);
    }
    only(selector, &["matchLabels", "matchExpressions"], place)?;
    let mut selected: Option<Vec<String>> = None;
    let mut and = |names: Vec<String>| {
        let both = |before: Vec<String>| before.into_iter().filter(|name| names.contains(name)).collect();
        selected = Some(selected.take().map_or_else(|| names.clone(), both));
    };
    if !selector["matchLabels"].is_null() {
        let place = format!("{place}.matchLabels");
        let labels = selector["matchLabels"].as_object().ok_or_else(|| Gap::new(&place, "an object is expected"))?;
        for (label, value) in labels {
            let place = format!("{place}.{label}");
            and(vec![named_by(namespace, label, value, &place)?]);
        }
    }
    let place = format!("{place}.matchExpressions");
    for (index, expression) in list(&selector["matchExpressions"], &place)?.iter().enumerate() {
        let place = format!("{place}[{index}]");
        if expression["operator"] != "In" {
            return Err(Gap::new(place, "only the operator In has a counterpart"));
        }
        let label = text(&expression["key"], &place)?;
        let values = list(&expression["values"], &place)?.iter();
        and(values.map(|value| named_by(namespace, label, value, &place)).collect::<Result<_, _>>()?);
    }
    match selected {
        Some(names) if names.is_empty() => Err(Gap::new(place, "it selects nothing")),
        selected => Ok(selected.unwrap_or_else(|| vec!["*".to_owned()])),
    }
}

fn named_by(namespace: &str, label: &str, value: &Value, place: &str) -> Result<String, Gap> {
    if !NAME_LABELS.contains(&label) {
        let [first, second] = NAME_LABELS;
        return Err(Gap::new(
            place,
            format!("services are selected by name: only the labels {first} and {second} tell it"),
        ));
    }
    service_name(namespace, text(value, place)?, place)
}

/// A name of a service, not a pattern.
pub(super) fn service_name(namespace: &str, name: &str, place: &str) -> Result<String, Gap> {
    let parsed = ServiceName::try_new(namespace, name).map_err(|error| Gap::new(place, error.to_string()))?;
    Ok(parsed.name().to_owned())
}
