//! The body of a converted policy.

use serde::Serialize;

use crate::decision::{Action, Mode};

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
