//! The parts of a conversion that Istio and Linkerd share: fields of unchecked manifests, label selectors and service
//! accounts as names of services, and the converted policy.

use std::fmt;

use serde::Serialize;
use serde_json::Value;
use starling_proto::{ServiceName, ServicePattern};

use crate::authorize::{Action, Mode};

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
        if let Some((field, _)) = misplaced
            && is_policy(group, kind)
        {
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

/// Whether a resource of this kind may restrict calls.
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

/// All fields, or an error if one is empty. An empty field mostly comes from a template whose variable is empty, and
/// would match everything.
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
    let mut converted = Vec::new();
    let mut last_gap = None;
    for (index, entry) in list(value, place)?.iter().enumerate() {
        match convert(entry, &format!("{place}[{index}]"), gaps) {
            Ok(alternative) => converted.push(alternative),
            Err(gap) => gaps.extend(last_gap.replace(gap)),
        }
    }

    match last_gap {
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
    let mut intersect = |names: Vec<String>| {
        let both = |before: Vec<String>| before.into_iter().filter(|name| names.contains(name)).collect();
        selected = Some(selected.take().map_or_else(|| names.clone(), both));
    };

    if !selector["matchLabels"].is_null() {
        let place = format!("{place}.matchLabels");
        let labels = selector["matchLabels"].as_object().ok_or_else(|| Gap::new(&place, "an object is expected"))?;
        for (label, value) in labels {
            let place = format!("{place}.{label}");
            intersect(vec![named_by(namespace, label, value, &place)?]);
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
        intersect(values.map(|value| named_by(namespace, label, value, &place)).collect::<Result<_, _>>()?);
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

/// Fields of the document, in the order of the reference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PolicySpec {
    /// Services of the document's namespace; patterns allowed.
    pub services: Vec<String>,
    /// Effect of a matching rule.
    pub action: Action,
    /// Enforcement mode of the policy.
    pub mode: Mode,
    /// Rules, of which one must match.
    pub rules: Vec<Rule>,
}

/// Conditions that must all hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Rule {
    /// Callers; any if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<Source>,
    /// Requests; any if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<Operation>,
}

/// A caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Source {
    /// `web`, `batch/*` or `orders.shop`; without a namespace: that of the document.
    pub service: String,
}

/// Requests. All lists that are not empty must contain the request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Operation {
    /// HTTP methods.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub methods: Vec<String>,
    /// Patterns of paths.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
}

/// Service accounts, each for the service of the same name. Each part may have one `*` at its beginning or end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Accounts {
    namespace: String,
    name: String,
}

/// Trust domain of Istio's policies for callers of the same mesh.
const OWN_DOMAIN: &str = "cluster.local";
/// End of Linkerd's identities, after `ACCOUNT.NAMESPACE`.
const LINKERD_DOMAIN: &str = ".serviceaccount.identity.linkerd.cluster.local";

impl Accounts {
    fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// One account.
    pub(super) fn exact(namespace: &str, name: &str) -> Result<Self, String> {
        if namespace.contains('*') || name.contains('*') {
            return Err(format!("'{namespace}/{name}': '*' is not allowed here"));
        }
        Ok(Self::new(namespace, name))
    }

    /// All accounts of a namespace.
    pub(super) fn of_namespace(namespace: &str) -> Result<Self, String> {
        Self::exact(namespace, "any").map(|accounts| Self::new(accounts.namespace, "*"))
    }

    /// Istio's `namespaces`: exact, `PREFIX*`, `*SUFFIX` or `*`.
    pub(super) fn of_namespaces(text: &str) -> Result<Self, String> {
        let fixed = text.strip_suffix('*').or_else(|| text.strip_prefix('*')).unwrap_or(text);
        if fixed.contains(['*', '/']) { Err(pattern(text)) } else { Ok(Self::new(text, "*")) }
    }

    /// Istio's `serviceAccounts`: `ACCOUNT` or `NAMESPACE/ACCOUNT`.
    pub(super) fn of_service_account(own_namespace: &str, text: &str) -> Result<Self, String> {
        let (namespace, name) = text.split_once('/').unwrap_or((own_namespace, text));
        Self::exact(namespace, name)
    }

    /// Istio's `principals`: `cluster.local/ns/NAMESPACE/sa/ACCOUNT`, `PREFIX*`, `*SUFFIX` or `*`.
    pub(super) fn of_principal(text: &str) -> Result<Self, String> {
        if text == "*" {
            return Ok(Self::new("*", "*"));
        }
        if let Some(suffix) = text.strip_prefix('*') {
            return Self::ending(suffix).ok_or_else(|| pattern(text));
        }

        let Some(rest) = text.strip_prefix(OWN_DOMAIN).and_then(|rest| rest.strip_prefix('/')) else {
            return Err(format!("'{text}': only callers of {OWN_DOMAIN}, the own mesh, have a counterpart"));
        };
        if let Some(prefix) = rest.strip_suffix('*') {
            return Self::beginning(prefix).ok_or_else(|| pattern(text));
        }
        let parts = rest.strip_prefix("ns/").and_then(|rest| rest.split_once("/sa/"));
        let (namespace, name) = parts.ok_or_else(|| pattern(text))?;
        Self::exact(namespace, name)
    }

    /// Principals of the mesh's own trust domain that begin with `prefix`.
    fn beginning(prefix: &str) -> Option<Self> {
        if prefix.contains('*') {
            return None;
        }
        if prefix.is_empty() {
            return Some(Self::new("*", "*"));
        }
        let rest = prefix.strip_prefix("ns/")?;
        match rest.split_once('/') {
            None => Some(Self::new(format!("{rest}*"), "*")),
            Some((namespace, "" | "sa/")) => Some(Self::new(namespace, "*")),
            Some((namespace, rest)) => Some(Self::new(namespace, format!("{}*", rest.strip_prefix("sa/")?))),
        }
    }

    /// Principals that end with `suffix`.
    fn ending(suffix: &str) -> Option<Self> {
        if suffix.contains('*') {
            return None;
        }
        match suffix.rsplit_once("/sa/") {
            None if suffix.contains('/') => None,
            None => Some(Self::new("*", format!("*{suffix}"))),
            Some(("", name)) => Some(Self::new("*", name)),
            Some((start, name)) => match start.strip_prefix("/ns/") {
                Some(namespace) => Some(Self::new(namespace, name)),
                None if start.contains('/') => None,
                None => Some(Self::new(format!("*{start}"), name)),
            },
        }
    }

    /// Linkerd's identities: `ACCOUNT.NAMESPACE.serviceaccount.identity.linkerd.cluster.local`, `*.` before any part of it,
    /// or `*`.
    pub(super) fn of_identity(text: &str) -> Result<Self, String> {
        if text == "*" || text.strip_prefix('*') == Some(LINKERD_DOMAIN) {
            return Ok(Self::new("*", "*"));
        }
        let account = text.strip_suffix(LINKERD_DOMAIN).and_then(|account| account.rsplit_once('.'));
        match account {
            Some(("*", namespace)) => Self::of_namespace(namespace),
            Some((name, namespace)) => Self::exact(namespace, name),
            None => Err(format!("'{text}': only ACCOUNT.NAMESPACE{LINKERD_DOMAIN} has a counterpart")),
        }
    }

    /// Accounts that both contain; `None` if there are none.
    ///
    /// # Errors
    /// If no single pattern describes them.
    pub(super) fn and(&self, other: &Self) -> Result<Option<Self>, String> {
        let parts = both(&self.namespace, &other.namespace)?.zip(both(&self.name, &other.name)?);
        Ok(parts.map(|(namespace, name)| Self::new(namespace, name)))
    }

    /// The services as a condition of a document in `own_namespace`.
    pub(super) fn condition(&self, own_namespace: &str) -> Result<Source, String> {
        let Self { namespace, name } = self;
        if name == "default" {
            return Err(format!(
                "service account 'default' of namespace '{namespace}' may be that of any service there: name the services"
            ));
        }
        let whole = format!("{namespace}/{name}");
        whole.parse::<ServicePattern>().map_err(|error| error.to_string())?;
        Ok(Source { service: if namespace == own_namespace { name.clone() } else { whole } })
    }
}

fn pattern(text: &str) -> String {
    format!("'{text}': this pattern has no counterpart")
}

/// The intersection of two patterns; `None` if it is empty.
fn both<'t>(first: &'t str, second: &'t str) -> Result<Option<&'t str>, String> {
    let covers = |pattern: &str, text: &str| match (pattern.strip_suffix('*'), pattern.strip_prefix('*')) {
        (Some(prefix), _) => prefix.is_empty() || text.starts_with(prefix),
        (None, Some(suffix)) => text.ends_with(suffix),
        (None, None) => pattern == text,
    };
    if covers(first, second) {
        Ok(Some(second))
    } else if covers(second, first) {
        Ok(Some(first))
    } else if first.contains('*') && second.contains('*') {
        Err(format!("'{first}' and '{second}' together have no counterpart"))
    } else {
        Ok(None)
    }
}
