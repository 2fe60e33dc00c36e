//! Service accounts as services: each account stands for the service of the same name.

use starling_proto::ServicePattern;

use super::spec::Source;

/// Service accounts; each part may have one `*` at its beginning or end.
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
        Self::exact(namespace, "any").map(|one| Self::new(one.namespace, "*"))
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

    /// Principals of the own domain that begin so.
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

    /// Principals that end so.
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

/// What two patterns have in common; `None` if it is nothing.
fn both<'t>(one: &'t str, other: &'t str) -> Result<Option<&'t str>, String> {
    let covers = |pattern: &str, text: &str| match (pattern.strip_suffix('*'), pattern.strip_prefix('*')) {
        (Some(prefix), _) => prefix.is_empty() || text.starts_with(prefix),
        (None, Some(suffix)) => text.ends_with(suffix),
        (None, None) => pattern == text,
    };
    if covers(one, other) {
        Ok(Some(other))
    } else if covers(other, one) {
        Ok(Some(one))
    } else if one.contains('*') && other.contains('*') {
        Err(format!("'{one}' and '{other}' together have no counterpart"))
    } else {
        Ok(None)
    }
}
