//! The model: the state that the last successful commands specify, on each side of a network partition.

use std::collections::{BTreeMap, BTreeSet};

use starling_documents::DefaultAction;
use starling_proto::NodeId;

use super::step::{CALLERS, POLICIES, PolicyName, Right, SERVICES, Signer};

/// A part of the state that commands change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fact {
    /// The body of a policy.
    Policy(PolicyName),
    /// The action for a request that no policy selects.
    Default,
    /// Whether an administrator has a right.
    May(Signer, Right),
    /// Whether the key of a host is revoked.
    Revoked(NodeId),
    /// Whether the certificate of a host is valid for its service.
    Certificate(NodeId),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Policy(Option<serde_json::Value>),
    Default(DefaultAction),
    Flag(bool),
}

/// The signer or authority of a change. The change is void if the other side of a partition removes it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Basis {
    Signer(Signer),
    Authority(String),
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Expected {
    /// The values that each fact may have: one, unless two sides of a partition contradict each other.
    pub(crate) facts: BTreeMap<Fact, Vec<Value>>,
    /// All changes.
    changes: Vec<(Fact, Basis)>,
    /// Signers and authorities that lost their rights.
    ended: Vec<Basis>,
}

impl Expected {
    pub(crate) fn set(&mut self, fact: Fact, value: Value, basis: Basis) {
        self.allow(fact, vec![value], basis);
    }

    /// Allows several values for a fact.
    pub(crate) fn allow(&mut self, fact: Fact, values: Vec<Value>, basis: Basis) {
        self.facts.insert(fact, values);
        self.changes.push((fact, basis));
    }

    pub(crate) fn end(&mut self, basis: Basis) {
        self.ended.push(basis);
    }

    pub(crate) fn value(&self, fact: Fact) -> Option<&Value> {
        self.facts.get(&fact).map(|values| &values[0])
    }

    pub(crate) fn is_true(&self, fact: Fact) -> bool {
        self.value(fact) == Some(&Value::Flag(true))
    }

    pub(crate) fn may(&self, signer: Signer, right: Right) -> bool {
        signer == Signer::Owner || self.is_true(Fact::May(signer, right))
    }

    pub(crate) fn is_member(&self, host: NodeId) -> bool {
        self.is_true(Fact::Certificate(host)) && !self.is_true(Fact::Revoked(host))
    }

    pub(crate) fn is_excluded(&self, host: NodeId) -> bool {
        self.is_true(Fact::Revoked(host)) || self.value(Fact::Certificate(host)) == Some(&Value::Flag(false))
    }

    pub(crate) fn policy(&self, name: PolicyName) -> Option<&serde_json::Value> {
        match self.value(Fact::Policy(name)) {
            Some(Value::Policy(spec)) => spec.as_ref(),
            _ => None,
        }
    }

    /// The state after a partition that began at `base`, or after a file is applied that was signed at `base`. `is_lost`: the other
    /// side has excluded all hosts of this side. Also returns the conflicts that `starling get` shows: facts that both sides
    /// changed differently, with rights that still exist.
    pub(crate) fn merge(base: &Self, sides: [&Self; 2], is_lost: [bool; 2]) -> (Self, Vec<Fact>) {
        let (mut merged, mut conflicts) = (Self::default(), Vec::new());
        let facts: BTreeSet<Fact> = sides.iter().flat_map(|side| side.facts.keys()).copied().collect();
        for fact in facts {
            // A host that joined later has no fact in `base`.
            let before = base.facts.get(&fact).cloned().unwrap_or_else(|| vec![Value::Flag(false)]);
            let changed = |this: usize| {
                let (side, other) = (sides[this], sides[1 - this]);
                let changes = side.changes[base.changes.len()..].iter().filter(|(changed, _)| *changed == fact);
                let bases: Vec<&Basis> = changes.map(|(_, basis)| basis).collect();
                let is_ended = |basis: &&Basis| other.ended[base.ended.len()..].contains(basis);
                let is_void = is_lost[this] || bases.iter().any(is_ended);
                (!bases.is_empty()).then(|| (side.facts[&fact].clone(), is_void))
            };
            let values = match (changed(0), changed(1)) {
                (None, None) => before,
                (Some((values, false)), None) | (None, Some((values, false))) => values,
                (Some((values, true)), None) | (None, Some((values, true))) => [values, before].concat(),
                (Some((left, false)), Some((right, false))) => {
                    if left != right && matches!(fact, Fact::Policy(_)) {
                        conflicts.push(fact);
                    }
                    safer(fact, [left, right].concat())
                }
                (Some((left, _)), Some((right, _))) => [left, right, before].concat(),
            };
            merged.facts.insert(fact, values);
        }
        let new = |this: usize| sides[this].changes[base.changes.len()..].iter().cloned();
        merged.changes = base.changes.iter().cloned().chain(new(0)).chain(new(1)).collect();
        let new = |this: usize| sides[this].ended[base.ended.len()..].iter().cloned();
        merged.ended = base.ended.iter().cloned().chain(new(0)).chain(new(1)).collect();
        (merged, conflicts)
    }

    /// Whether a request is allowed.
    fn allows(&self, caller: &str, (service, namespace): (&str, &str)) -> bool {
        let selecting = POLICIES.iter().filter(|name| name.0 == namespace).filter_map(|name| self.policy(*name));
        let selecting = selecting.filter(|spec| spec["services"][0] == service || spec["services"][0] == "*");
        let (deny, allow): (Vec<_>, Vec<_>) = selecting.partition(|spec| spec["action"] == "Deny");
        let names = |spec: &&serde_json::Value| spec["rules"][0]["from"][0]["service"] == caller;
        if deny.iter().any(names) {
            return false;
        }
        if allow.is_empty() {
            self.value(Fact::Default) != Some(&Value::Default(DefaultAction::Deny))
        } else {
            allow.iter().any(names)
        }
    }

    /// Each caller and service, and whether requests are served.
    pub(crate) fn decisions(&self) -> impl Iterator<Item = (&'static str, (&'static str, &'static str), bool)> {
        let pairs = CALLERS.iter().flat_map(|caller| SERVICES.iter().map(|service| (*caller, *service)));
        pairs.map(|(caller, service)| (caller, service, self.allows(caller, service)))
    }
}

/// If two changes conflict, the more restrictive one applies.
fn safer(fact: Fact, values: Vec<Value>) -> Vec<Value> {
    let refusal = match fact {
        Fact::Policy(_) => return values,
        Fact::Default => Value::Default(DefaultAction::Deny),
        Fact::May(..) | Fact::Certificate(_) => Value::Flag(false),
        Fact::Revoked(_) => Value::Flag(true),
    };
    if values.contains(&refusal) { vec![refusal] } else { values }
}
