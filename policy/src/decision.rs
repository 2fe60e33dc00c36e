//! Result of an authorization, and the action and mode of the rule that gave it.

use std::fmt;
use std::sync::Arc;

use serde::Serialize;

/// Whether a request is served, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// Is it served?
    pub allowed: bool,
    /// Why.
    pub reason: Reason,
    /// The other result that documents with the mode Audit, or the default Audit, would give.
    pub audited: Option<Reason>,
}

/// What decided about a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// This rule matches.
    Rule(Arc<RuleName>),
    /// Allow documents select the service, and none of their rules matches.
    NoRule(Arc<str>),
    /// No document decides: the default of the mesh.
    Default,
}

/// Names a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleName {
    /// Namespace and name of the document.
    pub document: String,
    /// Number of the rule, from 1.
    pub rule: usize,
    /// What it does.
    pub action: Action,
    /// Public key of the document's signer.
    pub signer: String,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rule(name) => {
                let RuleName { document, rule, action, signer } = &**name;
                write!(f, "{action:?} rule {rule} of {document}")?;
                if signer.is_empty() { Ok(()) } else { write!(f, ", signed by {signer}") }
            }
            Self::NoRule(documents) => write!(f, "no Allow rule of {documents} matches"),
            Self::Default => f.write_str("the default of the mesh"),
        }
    }
}

/// What a matching rule does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub enum Action {
    /// The request is served, unless a Deny rule matches.
    #[default]
    Allow,
    /// The request is refused.
    Deny,
}

/// Whether a document counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub enum Mode {
    /// It counts.
    #[default]
    Enforce,
    /// It does not: what it would change is counted and logged.
    Audit,
}
